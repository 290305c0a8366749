"""One fault is one incident, in the journal's history and in the report."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rich.console import Console

from controller.commands import tables
from controller.views.history.history import History
from controller.views.report.request_totals import totals_fields
from state.journal.incidents import RELAPSE_S
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind as E
from state.nodes.evidence.departures import Departures

WEB1 = {"node": "web1"}


def precaution(at_s):
    return [Event(E.PRECAUTION_TAKEN, at_s, WEB1), Event(E.PRECAUTION_ENDED, at_s + 12, WEB1)]


def drained_and_tried(at_s):
    action = WEB1 | {"key": str(at_s), "by": "policy"}
    return [
        Event(E.GRAVITY_WELL_CONFIRMED, at_s, {"subject": "web1", "finding": {"signal": "slow"}}),
        Event(E.ISOLATION_INTENDED, at_s, action),
        Event(E.ISOLATION_VERIFIED, at_s + 1, action),
        Event(E.RESTORATION_INTENDED, at_s + 60, action),
        Event(E.RESTORATION_VERIFIED, at_s + 61, action),
    ]


def passed(at_s):
    return Event(E.NODE_READMITTED, at_s, WEB1)


FAULT = [*drained_and_tried(10), passed(200)]
CASES = {
    "from the first sign": ([precaution(8)[0], *FAULT], [(8, 200)]),
    "a sign alone": (precaution(8), []),
    "a sign afterwards": ([*FAULT, *precaution(250)], [(10, 200)]),
    "on probation": (drained_and_tried(10), [(10, None)]),
    "a late failure on probation": ([*drained_and_tried(10), *drained_and_tried(900), passed(1100)], [(10, 1100)]),
    "soon back": ([*FAULT, *drained_and_tried(200 + RELAPSE_S)], [(10, None)]),
    "another fault": ([*FAULT, *drained_and_tried(600)], [(10, 200), (600, None)]),
    "never isolated": ([FAULT[0], Event(E.GRAVITY_WELL_GONE, 90, {"subject": "web1"})], [(10, 90)]),
}


@pytest.mark.parametrize("case", CASES)
def test_an_incident_lasts_until_the_server_has_proved_healthy(case):
    """What IACE does in between begins no new one."""
    events, spans = CASES[case]
    incidents = History.of(events).incidents.all
    assert [(incident.start.at_s, incident.end and incident.end.at_s) for incident in incidents] == spans


@pytest.mark.parametrize(
    ("events", "faults"),
    [
        ([*drained_and_tried(10), *drained_and_tried(90), passed(300)], [(10, 300, None)]),
        ([*FAULT, *drained_and_tried(250)], [(10, 200, None), (250, None, None)]),
        ([*FAULT[:3], Event(E.NODE_LEFT, 18, WEB1)], [(10, None, 18)]),
        ([*FAULT[:3], Event(E.NODE_LEFT, 18, WEB1), *FAULT[3:]], [(10, 200, None)]),
    ],
)
def test_only_a_relapse_is_another_fault(events, faults):
    """A failed probation is none, and a server that comes back has not left."""
    (incident,) = History.of(events).incidents.all
    assert [(fault.since_s, fault.until_s, fault.left_s) for fault in incident.faults] == faults


def test_the_report_has_one_line_for_an_incident():
    """A drain with another verdict keeps its own line."""
    drain = WEB1 | {"at": None, "by": "policy", "reason": "slow", "helped": True, "weight_share": None}
    document = {
        "service": "shop",
        "mode": "act",
        "totals": totals_fields(1, {}, []),
        "would_isolate": [],
        "isolated": [drain, drain, drain | {"helped": None}, drain | {"helped": False}],
        "incidents": [WEB1 | {"at": None, "until": None, "isolations": [0, 1, 2, 3]}],
    }
    console = Console(width=200, record=True)
    console.print(tables.reports([document], 1))
    first, other = (line for line in console.export_text().splitlines() if "web1" in line)
    assert "one incident with 4 isolations" in first
    assert "did not help" in other


def test_only_a_listed_server_with_an_incident_leaves():
    """It is journaled once. A healthy server and a bad group are not."""
    draft = Mock(state=SimpleNamespace(stages={"web1": None}, wells={"shop"}))
    departures = Departures()
    for listed in (["web1", "web2"], [], []):
        departures.update(draft, SimpleNamespace(topology=SimpleNamespace(index=listed)))
    draft.record.assert_called_once_with(ev.NodeLeft, node="web1")
