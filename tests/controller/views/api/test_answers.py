"""The types of the answers declare what real daemons send, and mypy checks the code against them."""

import subprocess
import sys
from contextlib import closing
from functools import cache
from urllib.parse import quote

import fake_port
import jsonschema_rs
import pytest
from scenario_records import ScenarioRun
from scenarios import SCENARIOS, Qecs

from controller.config.settings import ApiSettings
from controller.views.api.server import create_app
from controller.views.api.tokens import FILE, Role, TokenFile
from state.action import Propose
from testbed.repository import ROOT

READ_EVERY_S = 20
ROUTES = (
    *("/api/control/state", "/api/nodes", "/api/clusters", "/api/services", "/api/approvals", "/api/anomalies"),
    *("/api/events", "/api/journal", "/api/proposals", "/api/tokens", "/api/telemetry/current"),
    *("/api/telemetry/status", "/api/telemetry/metrics?detail=1", "/api/problems"),
)


def reader(port, directory):
    """A function that returns the answer of the API to a path, with an operator's token."""
    tokens = TokenFile(directory / FILE)
    headers = {"Authorization": f"Bearer {tokens.create('ops', Role.OPERATOR)}"}
    client = create_app(port, ApiSettings(rate_per_s=1e6, burst=1e6), tokens).test_client()
    return lambda path: client.get(path, headers=headers).get_json()


@pytest.fixture(scope="module")
def document(tmp_path_factory):
    """The OpenAPI document, changed so that it allows only the fields that it declares."""
    directory = tmp_path_factory.mktemp("api")
    document = reader(fake_port.FakePort(directory), directory)("/openapi.json")
    for schema in document["components"]["schemas"].values():
        schema["additionalProperties"] = False
    return document


@pytest.fixture(scope="module")
def validator(document):
    """A function that returns the validator for the answers of a route."""

    @cache
    def validator(route):
        schema = document["paths"][route]["get"]["responses"]["200"]["content"]["application/json"]["schema"]
        return jsonschema_rs.Draft202012Validator({**schema, "components": document["components"]})

    return validator


def requests(daemon):
    """The route and the path of each request: all lists, and the explanation of a subject of each kind."""
    yield from ((path.partition("?")[0], path) for path in ROUTES)
    subjects = [daemon.nodes()[0]["node"], daemon.clusters()[0]["cluster"], next(iter(daemon.catalogue)), "HARU", "1"]
    subjects += [node["node"] for node in daemon.out_nodes()[:1]]
    subjects += [problem["alert"] for problem in daemon.state()["problems"][:1]]
    subjects += [proposal["id"] for proposal in daemon.proposals()[:1]]
    for service in (service["service"] for service in daemon.services()[:1] if service["service"]):
        subjects.append(service)
        yield "/api/services/{service}", f"/api/services/{service}"
        yield "/api/report", f"/api/report?service={service}"
    yield from (("/api/explain/{subject}", f"/api/explain/{quote(subject)}") for subject in subjects)


@pytest.mark.quick
@pytest.mark.parametrize("name", ["scraped-operator", "counted-zone", "qecs-exempt"])
def test_every_field_that_is_sent_is_declared(validator, name, tmp_path, monkeypatch):
    """The answers of a daemon for a fleet or for QECS have no field, and no value, that their types do not allow."""
    scenario = SCENARIOS[name]
    problems = set()
    with closing(ScenarioRun(scenario, tmp_path, monkeypatch)) as run:
        if isinstance(scenario, Qecs):
            run.governing()
            assert run.take_step(Propose()).accepted
        get = reader(run.daemon, tmp_path)
        while run.second < scenario.seconds:
            if step := scenario.steps.get(run.second):
                run.take_step(step)
            run.ticks(1)
            for route, path in requests(run.daemon) if run.second % READ_EVERY_S == 0 else ():
                problems |= {(path, error.message[:300]) for error in validator(route).iter_errors(get(path))}
    assert not problems, "\n".join(f"{path}: {message}" for path, message in sorted(problems))


def test_every_field_of_an_answer_has_a_description(document):
    """Only requests, and the frame of a server-sent event, may have fields without one."""
    missing = [
        f"{name}.{field}"
        for name, schema in document["components"]["schemas"].items()
        if not name.endswith(("Body", "Query", "Headers")) and name != "Event"
        for field, details in schema.get("properties", {}).items()
        if not details.get("description")
    ]
    assert missing == []


@pytest.mark.process
@pytest.mark.proof
def test_mypy_refuses_a_misspelt_key(tmp_path):
    """It does so where a field is produced, where it is read, and where it is read with `get`."""
    source = tmp_path / "screen.py"
    source.write_text(
        "from controller.views.answers.servers import NodeFields\n"
        'node: NodeFields = {"node": "", "cluster": "", "status": "", "why": "", "gard": None}\n'
        'print(node["statsu"])\n'
        'print(node.get("gravty"))\n'
        'print(node.get("gravity"))\n'
    )
    # Workers would write their status files into the checkout, which fails the tests that run meanwhile.
    command = [sys.executable, "-m", "mypy", "--num-workers=0", "--cache-dir", tmp_path / "cache", source]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert [line.split(":")[1] for line in output.splitlines() if ": error:" in line] == ["2", "3", "4"]
