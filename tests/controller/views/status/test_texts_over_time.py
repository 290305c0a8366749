"""Screens, messages and reports say nothing of the present that was only true earlier, or of another service."""

import io
from contextlib import closing
from types import SimpleNamespace

import pytest
from rich.console import Console
from scenario_records import ScenarioRun
from scenarios import SCENARIOS, Scraped
from virtual_fleet import ServerFault

from controller.commands.screens.explanation import explanation
from controller.commands.screens.status import status
from controller.views.alerting.message_texts import Description, end_lines
from controller.views.answers.servers import OUT_ELSEWHERE
from controller.views.history.history import History
from controller.views.report.event_text import sentence
from state.machine.event import Event, EventKind
from state.problems.problem import Condition, SubjectKind
from state.problems.server_conditions import BLOCKED

pytestmark = pytest.mark.quick

KEYS = {"isolation": {"routes_by_key": True}}


def problems_in(recorded, present=()):
    problems = History.of(recorded).problems
    for event in present:
        problems.apply(event, is_recorded=False)
    return problems.all


def printed(screen):
    console = Console(file=io.StringIO(), width=500, color_system=None)
    console.print(screen)
    return console.file.getvalue()


def test_a_blocked_server_that_recovers_is_not_called_bad(tmp_path, monkeypatch):
    """Its figures follow the measurements while it is bad. Afterwards they still include the fault, and say so."""
    faults = [ServerFault(5, 25, "errors", ["web-3"], share=0.3), ServerFault(25, 45, "errors", ["web-3"], share=0.7)]
    scenario = Scraped(seconds=120, fleet={"faults": faults}, settings=KEYS)
    with closing(ScenarioRun(scenario, tmp_path, monkeypatch)) as run:
        run.ticks(24)
        first = run.daemon.explain("web-3")["node"]["reason"]
        run.ticks(20)
        assert run.daemon.explain("web-3")["node"]["reason"] != first
        run.until(lambda: run.daemon.explain("web-3")["node"]["status"] == "healthy")
        assert run.daemon.explain("web-3")["blocked_by"] == "bound_requests"
        recovering = "not clearly worse than its peers; recent figures for errors: "
        assert f"was bad a moment ago; now {recovering}" in run.daemon.services()[0]["problem"]
        text = printed(status(run.daemon.state()))
        assert recovering in text
        assert "is bad, and still in service" not in text


def test_the_alert_promises_no_drain_of_a_server_with_keys(tmp_path, monkeypatch):
    """It has the advice for that server, and lists no drain of another service."""
    faults = [ServerFault(5, 5000, "errors", ["rooms/web-3", "shop/web-2"], share=0.9)]
    settings = {"services": {"rooms": KEYS}}
    scenario = Scraped(seconds=60, services=("rooms", "shop"), fleet={"faults": faults}, settings=settings)
    with closing(ScenarioRun(scenario, tmp_path, monkeypatch)) as run:
        run.ticks(45)
        (blocked,) = run.daemon.explain(BLOCKED)["problems"]
        server = run.daemon.explain("rooms/web-3")["node"]
        assert (blocked["does"], blocked["to_do"], blocked["did"]) == (server["does"], server["to_do"], [])
        (drained,) = run.daemon.explain("IaceNodeIsolated")["problems"]
        assert "shop/web-2" in drained["did"][0]["text"]


@pytest.mark.parametrize(("node_status", "is_out"), [("healthy", False), (OUT_ELSEWHERE, True)])
def test_an_end_says_out_of_service_only_if_that_is_so(node_status, is_out):
    """The event does not record why a server no longer counts as bad, but the message can look."""
    gone = sentence(Event(EventKind.GRAVITY_WELL_GONE, 0.0, {"subject": "web2"}), system="fleet")
    condition = Condition(SubjectKind.SERVER, "web2", BLOCKED)
    explanation = {"node": {"status": node_status, "why": "drained, not by IACE"}}
    description = Description(condition, None, None, explanation, sentences=[gone])
    notice = SimpleNamespace(
        condition=condition, since_s=0.0, ended_s=60.0, sent_alerts=(BLOCKED,), page=None, is_only_page=False
    )
    lines = end_lines(SimpleNamespace(describe=lambda *_, **__: description), [notice])
    assert gone in lines
    assert any("out of service" in line for line in lines) is is_out


def test_a_report_dates_the_text_of_an_open_problem():
    """A node may be back long before its problem ends. A text that was made just now needs no such note."""
    data = {"problem": "server n7", "about": "n7", "about_kind": "server", "alert": "IaceNodeIsolated"}
    data |= {"severity": "warning", "since_clock_s": 10.0}
    opened = Event(EventKind.PROBLEM_OPENED, 0.0, {**data, "text": "n7 is out of service"})
    ended = Event(EventKind.PROBLEM_ENDED, 0.0, {**data, "until_clock_s": 90.0})
    cases = [([opened], [opened]), ([], [opened]), ([opened, ended], [])]
    assert [problems_in(*case)[0].to_json()["text"] for case in cases] == [
        "n7 is out of service (when it was reported)",
        "n7 is out of service",
        "n7 is out of service",
    ]


def test_a_report_adds_the_latest_change_of_an_open_problem():
    """A node that was in service when its problem began may have been isolated long ago."""
    data = {"problem": "server n3", "about": "n3", "about_kind": "server", "severity": "warning", "since_clock_s": 10.0}
    first = data | {"alert": "IaceGravityWell"}
    opened = Event(EventKind.PROBLEM_OPENED, 0.0, first | {"text": "n3 is in service"})
    changed = Event(EventKind.PROBLEM_CHANGED, 0.0, data | {"alert": "IaceNodeIsolated", "text": "n3 is out"})
    (problem,) = problems_in([opened, changed], [Event(EventKind.PROBLEM_OPENED, 0.0, first)])
    assert problem.to_json()["text"] == "n3 is in service (when it was reported); last reported: n3 is out"


def test_the_screens_of_a_cluster_with_a_bad_node(tmp_path, monkeypatch):
    """A critical KPI dates from its healthy limit, the advice follows the cause, and no word is doubled."""
    with closing(ScenarioRun(SCENARIOS["qecs-budget"], tmp_path, monkeypatch)) as run:
        run.governing()
        while run.second < run.scenario.seconds:
            if step := run.scenario.steps.get(run.second):
                run.take_step(step)
            run.ticks(1)
        state = run.daemon.state()
        action_cost = run.daemon.explain("action_cost")
    (problem,) = (problem for problem in action_cost["problems"] if problem["alert"] == "IaceActionCostCritical")
    assert problem["to_do"] == "Repair or replace the bad nodes"
    assert "critical, unhealthy " in printed(explanation(action_cost))
    state["worst_cluster"]["cluster"] = "cluster"
    text = printed(status(state))
    assert f"{problem['headline']} (unhealthy since " in text
    assert "cluster cluster" not in text
