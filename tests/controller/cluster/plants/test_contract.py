"""The manual's smallest answers, the OpenAPI document and the doctor agree on what a cluster must serve."""

import json
import re
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest

from controller.cluster.doctor import check_plant
from controller.config import loader
from controller.runtime.doctor_findings import CheckFailedError

DOCS = Path(__file__).parents[4] / "docs" / "qecs"
EXAMPLE = re.compile(r"^`GET (/[^`?]+)[^`]*`(?:.+\n)+\n```json\n([^`]+)```", re.MULTILINE)
CURVATURE = "/field/curvature_metrics"
SIGNALS = ("/observations", "observations", 0, "signals")


def manual_answers(ledger="ledger"):
    """The manual's answer for each path, with all steps and this kind of ledger announced."""
    examples = EXAMPLE.findall((DOCS / "connecting.md").read_text(encoding="utf-8"))
    answers = {path: json.loads(text) for path, text in examples}
    answers["/capabilities"]["capabilities"].append(ledger)
    unused = ("/ledger/",) if ledger == "transactions" else ("/transactions", "/wallets")
    return {path: answer for path, answer in answers.items() if not path.startswith(unused)}


def fields_of(value, path):
    """The path of each field, except single KPIs, isolated nodes, and the body that a ledger may prune."""
    members = enumerate(value) if isinstance(value, list) else value.items() if isinstance(value, dict) else ()
    for name, member in members:
        if isinstance(name, str) and name not in ("cs", "gas", "rsi", "n3", "body"):
            yield (*path, name)
        yield from fields_of(member, (*path, name))


@pytest.fixture
def examine(start_fake_qecs):
    """Call it with answers by path for the doctor's text."""
    server = start_fake_qecs()
    config = loader.load(None, {"plant": {"kind": "http", "url": server.url, "connect_s": 60.0}})

    def check(answers, *, reads_queries=True):
        def get(target):
            path, _, query = target.partition("?")
            if path not in answers:
                return 404, {}
            is_past_end = reads_queries and query.startswith(("after=42&", "from=1&"))
            return 200, answers[path] | ({"observations": [], "blocks": []} if is_past_end else {})

        server.get = get
        return check_plant(config)

    yield check
    assert {method for method, _ in server.requests} == {"GET"}


def test_the_manuals_answers_are_enough(examine):
    """The doctor promises each step, and names the signals that would add more."""
    promise, advice = examine(manual_answers()).split("\n", 1)
    assert all(feature in promise for feature in ("forecasts", "healing", "isolation", "audit"))
    assert "phase, retries" in advice


def test_the_manuals_list_is_enough_and_has_nothing_to_spare(examine):
    """The doctor promises the audit, and names each field that is left out."""
    assert "audit" in examine(manual_answers("transactions")).split("\n")[0]
    fields = [
        ("/wallets", "n1", "balance"),
        *fields_of(manual_answers("transactions")["/transactions"], ("/transactions",)),
    ]
    for *parents, name in fields:
        answers = manual_answers("transactions")
        del reduce(getitem, parents, answers)[name]
        with pytest.raises(CheckFailedError, match=rf"GET {parents[0]}.*\b{name} is missing"):
            examine(answers)


def test_the_doctor_names_each_missing_field(examine):
    """So the manual's answers are the smallest ones."""
    fields = [field for path, answer in manual_answers().items() for field in fields_of(answer, (path,))]
    assert len(fields) > 40
    for *parents, name in fields:
        answers = manual_answers()
        del reduce(getitem, parents, answers)[name]
        if parents == [CURVATURE]:
            del answers["/capabilities"]
        with pytest.raises(CheckFailedError, match=rf"GET {parents[0]}.*\b{name} is missing"):
            examine(answers)


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ((CURVATURE, "gas"), "0.97", "gas should be a number or null, got '0.97'"),
        ((CURVATURE, "timestamp"), 1798990617000, "timestamp should be a time, in seconds"),
        (("/system/status", "system_metrics"), {"action_cost": "0.02"}, "system_metrics.action_cost should be a"),
        (("/parameters", "parameters", "lambda1"), 7, "lambda1 = 7 is outside its range of 0.01 to 1"),
        (("/parameters", "parameters", "alpha"), "1", "alpha is missing"),
        ((*SIGNALS, "commits", 1), "17", "signals.commits should be a list with a number"),
        ((*SIGNALS, "commits"), [None] * 5, "no number in signals.commits"),
        ((*SIGNALS, "arrivals"), [1], "signals.arrivals should have an entry for each of the 5 nodes"),
        (("/observations", "observations", 0, "kpis"), {"GAS": 0.97}, "no KPI"),
        (("/observations", "observations"), [], "lacks the tick"),
        (("/nodes", "clusters"), ["a", "b"], "cluster_of should have an index"),
        (("/ledger/blocks", "blocks", 0, "hash"), "00", "block 0: its hash does not match"),
    ],
)
def test_the_doctor_names_a_wrong_value(examine, field, value, message):
    """That includes values that the daemon would only take as unknown."""
    answers = manual_answers()
    reduce(getitem, field[:-1], answers)[field[-1]] = value
    if field[0] in (CURVATURE, "/system/status", "/parameters"):
        del answers["/capabilities"]
    with pytest.raises(CheckFailedError, match=re.escape(message)):
        examine(answers)


def test_the_doctor_names_all_problems_at_once(examine):
    """Here a route is announced but missing, a cluster is too small, and the queries are ignored."""
    answers = manual_answers()
    del answers["/isolations"]
    answers["/observations"] |= {"clusters": ["a", "b"], "cluster_of": [0, 0, 0, 1, 1]}
    with pytest.raises(CheckFailedError, match=r"too few nodes.*`after`.*no route GET /isolations.*states height 0"):
        examine(answers, reads_queries=False)


def test_the_doctor_finds_a_route_that_is_not_announced(examine):
    """It promises nothing for that route."""
    answers = manual_answers()
    answers["/capabilities"]["capabilities"].remove("parameters")
    promise, advice = examine(answers).split("\n", 1)
    assert "healing" not in promise
    assert 'GET /capabilities lists "parameters"' in advice


@pytest.mark.proof
def test_the_openapi_document_is_valid():
    """It requires only three signals."""
    from openapi_spec_validator import validate  # noqa: PLC0415 - slow to import

    document = json.loads((DOCS / "openapi.json").read_text(encoding="utf-8"))
    validate(document)
    assert document["components"]["schemas"]["Signals"]["required"] == ["active", "arrivals", "commits"]


def test_the_reference_cluster_keeps_the_contract(start_qecs):
    """It has every route and signal, so there is no advice."""
    config = loader.load(None, {"plant": {"kind": "http", "url": start_qecs().url, "connect_s": 60.0}})
    (promise,) = check_plant(config).splitlines()
    assert "the test of isolation" in promise
