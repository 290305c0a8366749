"""Runs each row of the table of situations with each source that can show it."""

import math
from functools import cache
from pathlib import Path
from runpy import run_path

import pytest

from testbed.simulated.situation import Change, Source, Want
from testbed.simulated.situation_runs import outcomes

TABLE = run_path(str(Path(__file__).with_name("table.py")))
SITUATIONS = TABLE["SITUATIONS"]
WORSE_OFF = 1.1  # factor of the users' cost without IACE, beyond chance
SAME_SIGNAL = dict.fromkeys(("slow requests", "latency_ms"), "slow")  # names differ by source


def is_quick(situation, source):
    return situation.is_quick and source is not Source.PROMETHEUS


def case(situation, source):
    """Rows that run together stay with one worker."""
    speed = "quick" if is_quick(situation, source) else "proof"
    marks = [getattr(pytest.mark, speed), pytest.mark.xdist_group(f"situations-{source}-{speed}")]
    name = f"{source}-{situation.risk}-{situation.name}".replace(" ", "_")
    return pytest.param(situation, source, marks=marks, id=name)


@pytest.fixture(scope="module")
def outcome_of(request):
    """Returns the outcome of a row; the first call for a source runs all of its selected rows together."""
    items = [item for item in request.session.items if getattr(item, "function", None) is test_situation]
    selected = [(item.callspec.params["situation"], item.callspec.params["source"]) for item in items]

    @cache
    def run(source, quick):
        rows = [row for row, own in selected if own is source and is_quick(row, own) == quick]
        return dict(zip((row.name for row in rows), outcomes(rows, source), strict=True))

    return lambda situation, source: run(source, is_quick(situation, source))[situation.name]


def bad_since_s(situation, number):
    """When a server becomes bad: with the first change of bad servers alone that includes it."""
    changes = [change for change in situation.changes if isinstance(change, Change) and number in change.servers]
    return min((change.from_s for change in changes if set(change.servers) <= set(situation.bad)), default=math.inf)


@pytest.mark.parametrize(
    ("situation", "source"), [case(row, source) for source in Source for row in SITUATIONS if source in row.seconds]
)
def test_situation(situation, source, outcome_of):
    """IACE does no harm, and does in time what the row wants, unless that is a known limit."""
    outcome = outcome_of(situation, source)
    named_s = outcome.first_s[Want.NAMED]
    assert not {number: at_s for number, at_s in named_s.items() if at_s < bad_since_s(situation, number)}, "harm"
    assert outcome.first_s[Want.RELIEVED].keys().isdisjoint(situation.keeps), "harm"
    assert outcome.cost_s <= WORSE_OFF * outcome.cost_without_s, "harm"
    if source in situation.excuse:
        assert situation.excuse[source] in outcome.excuses
    if situation.want is None:
        return
    met_s = max(outcome.first_s[situation.want].get(number, math.inf) for number in situation.bad)
    if situation.is_missed(source):
        assert met_s > situation.seconds[source], "IACE meets this row now: delete its limit"
        return
    assert met_s <= situation.seconds[source]
    if situation.signal:
        signal = outcome.signals[situation.bad[0]]
        assert SAME_SIGNAL.get(signal, signal) == situation.signal


def test_rows_have_unique_names_and_limits_are_sentences_about_misses():
    """A harm is never a known limit."""
    assert len({row.name for row in SITUATIONS}) == len(SITUATIONS)
    assert all(row.risk == "miss" and row.want for row in SITUATIONS if row.limit)
    limits = TABLE["known_limits"]()
    assert {limit.sentence for limit in limits} == {row.limit for row in SITUATIONS} - {""}
    assert all(limit.sources and limit.sentence.endswith(".") for limit in limits)
