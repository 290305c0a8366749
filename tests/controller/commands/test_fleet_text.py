"""`iace status` and `iace explain SERVER` never make a server look healthy that is not, or cannot be judged."""

import io
import time
from types import SimpleNamespace

import pytest
from rich.console import Console

from controller.commands import tables
from controller.commands.questions import _in_context
from controller.commands.screens.explanation import explanation as explanation_screen
from controller.commands.screens.server_table import figures
from controller.commands.screens.services import one_service
from controller.commands.screens.status import status as status_screen
from metrics.time_text import date_time

SERVICE = {"service": "shop", "nodes": 8, "mode": "act", "error_ratio": 0.0, "slow_ratio": 0.99, "worst_nodes": []}
SERVICE |= dict.fromkeys(("out", "bad", "unseen"), 0) | dict.fromkeys(("problem", "to_do")) | {"is_healthy": True}
STATE = {"version": "2", "system": "fleet", "phase": "GOVERNING", "connected": True, "nodes": 8, "problems": []}
STATE |= {"services": [SERVICE], "service_counts": {"total": 1, "healthy": 1, "unseen": 0}}
NODE = {"node": "s3", "cluster": "shop", "status": "healthy", "why": "like its peers", "to_do": "Nothing", "by": None}
SLOW = {"problem": "most servers are bad (slow: 99 %)", "to_do": "Look for a cause that they share"}
ALL_SLOW = {"services": [{**SERVICE, **SLOW}]}
LOST = {"connected": False, "time": 1767225600.0}


def text(view):
    console = Console(file=io.StringIO(), width=200)
    console.print(view)
    return " ".join(console.file.getvalue().split())


def explained(state, **node):
    """The output of `iace explain s3` for a daemon in this state."""
    client = SimpleNamespace(get=lambda *_: {"data": {**STATE, **state}})
    answer = {"subject": "s3", "system": "fleet", "node": {**NODE, **node}}
    return text(explanation_screen(_in_context(answer, client)))


def test_a_service_whose_servers_are_all_slow_is_not_healthy():
    """The status names the shared problem, and so does the explanation of each server."""
    status = text(status_screen({**STATE, **ALL_SLOW}))
    assert "most servers are bad (slow: 99 %)" in status
    assert "no server looks bad" not in status
    explanation = explained(ALL_SLOW)
    assert "most servers are bad" in explanation
    assert "to do Look for a cause that they share" in explanation


def test_faults_that_no_signal_shows_are_named():
    """A server that is like its peers may still fail in a way that only another signal would show."""
    note = {"text": "gRPC errors", "to_do": "Add a signal"}
    assert "like its peers not judged: gRPC errors. Add a signal" in explained({}, not_judged=note)
    assert "not judged: gRPC errors. Add a signal" in text(one_service({**SERVICE, "not_judged": note}))
    state = {**STATE, "not_judged": [{**note, "services": ["shop"], "count": 1}]}
    assert "no server looks bad not judged: gRPC errors. More: iace explain shop" in text(status_screen(state))


def test_a_failing_server_without_peers_is_not_reported_as_fine():
    """It cannot be compared, so only its service shows the failure."""
    problem = {"problem": "its only server fails (60 % of requests)", "to_do": "Repair it, or add a second server"}
    node = {"status": "unseen", "why": "no evidence: the only server of its service"}
    explanation = explained({"services": [{**SERVICE, **problem}]}, **node)
    assert "its only server fails" in explanation
    assert "to do Repair it" in explanation


def test_a_server_with_a_backup_is_explained_with_its_approval():
    """It has no peers, but IACE can drain it."""
    service = {**SERVICE, "nodes": 1, "worst_nodes": ["s1"], "problem": "it is bad", "to_do": "iace approve s1"}
    assert "to do iace approve s1" in explained({"services": [service]}, status="unseen", unjudged="only_server")


def test_without_a_connection_old_measurements_are_marked():
    """Neither command says that all is well while Prometheus does not answer."""
    for output in (text(status_screen({**STATE, **LOST})), explained(LOST)):
        assert "IACE judges no server and changes nothing: " in output
        assert "does not answer; what follows is from 2026-01-01" in output
        assert "no server looks bad" not in output
        assert "to do Nothing" not in output


def test_a_first_connection_that_fails_is_explained():
    """The status names the cause, and mentions neither services nor a measurement that never happened."""
    never = {"connected": False, "phase": "IDLE", "service_counts": None, "services": [], "nodes": 0, "tick": None}
    cause = "/run/haproxy.sock: no HAProxy listens there"
    status = text(status_screen({**STATE, **never, "time": 1767225600.0, "unreachable": cause}))
    assert status == (f"IACE judges no server and changes nothing: {cause} IACE 2 governs 0 servers, not measured yet")


@pytest.mark.parametrize(("minutes", "server", "is_problem"), [(0, "", False), (20, "", True), (0, "s3", True)])
def test_servers_that_have_just_started_are_no_problem(minutes, server, is_problem):
    """Missing measurements of some servers need attention only if they last, or if the reason is known."""
    since = date_time(time.time() - 60 * minutes)
    missing = {"alert": "IaceEvidenceMissing", "severity": "warning", "since": since, "headline": "no measurements"}
    missing["subject"] = server
    state = {**STATE, "services": [{**SERVICE, "unseen": 3}], "unseen": {"count": 3}, "problems": [missing]}
    status = text(status_screen(state))
    assert ("3 servers without enough data yet" in status) is (not server)
    assert ("no measurements" in status) is is_problem
    assert "to do Nothing: IACE judges it once it has warmed up" in explained(
        {}, status="unseen", unjudged="starting", why="no evidence: started 12 s ago"
    )


def test_a_server_is_explained_without_names_of_guards():
    """The reason for a refused readmission is given in words."""
    refused = {"rule": "restore", "guard": "backoff", "because": "it can return in 46 s", "lasts": True}
    node = {**NODE, "status": "isolated", "by": "policy", "reason": "errors: 30 % of requests", "offences": 2}
    output = text(explanation_screen({"system": "fleet", "node": node, "not_done": [refused]}))
    assert "s3 of shop: drained by IACE errors: 30 % of requests it has been drained at least 2 times" in output
    assert "s3 not readmitted: it can return in 46 s" in output
    assert "backoff" not in output
    earlier = {"rule": "isolate", "because": "40 % of its group would be out of service", "lasts": False}
    assert "not drained" not in text(explanation_screen({"system": "fleet", "node": node, "not_done": [earlier]}))


@pytest.mark.parametrize("status", ["probation", "healthy"])
@pytest.mark.parametrize(("last_s", "lasts", "is_shown"), [(90, False, False), (110, False, True), (90, True, True)])
def test_a_server_is_explained_by_the_refusals_of_its_present_state(status, last_s, lasts, is_shown):
    """It has returned at 100 s. What delayed its isolation before that says nothing about it now."""
    refused = {"rule": "isolate", "because": "40 % of its group would be out", "lasts": lasts, "last_s": last_s}
    answer = {"system": "fleet", "node": {**NODE, "status": status, "since_s": 100}, "not_done": [refused]}
    assert ("not drained" in text(explanation_screen(answer))) == is_shown


def test_a_shared_cause_is_named_once_instead_of_each_server():
    """The first line has the cause and its servers."""
    cause = {"text": "All 2 bad servers run on the host h1, none of the 6 healthy ones", "servers": ["s1", "s2"]}
    service = {**SERVICE, "out": 2, "worst_nodes": ["s1", "s2"], "problem": "s1 (errors); s2 (errors)", "to_do": "Fix"}
    out = [{"node": name, "status": "isolated", "reason": "errors"} for name in cause["servers"]]
    status = text(status_screen({**STATE, "causes": [cause], "services": [service], "out_nodes": out}))
    assert status.startswith(f"{cause['text']}: s1, s2")
    assert "errors" not in status


def test_advice_of_a_check_that_has_passed_comes_before_the_passed_checks():
    """It would be overlooked among them."""
    result = {"name": "fleet.balancer", "standing": "ok", "text": "level admin", "mend": "use roundrobin"}
    assert (
        text(tables.findings([result]))
        == "No problem found in 1 check. advice fleet.balancer use roundrobin passed fleet.balancer level admin"
    )


def test_slow_periods_are_not_called_slow_requests():
    """A balancer's counters only show for how much of the time the mean duration was high."""
    assert "99 % of requests were slow" in text(one_service({**SERVICE, "slow_share_of": "requests"}))
    assert "99 %" not in text(one_service({**SERVICE, "slow_share_of": "the time"}))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (
            {"response_ms": 352.0, "usual_ms": 48.2},
            "0 % of requests failed; requests take 352 ms, and took 48 ms before",
        ),
        ({"counts_connections": True}, "no connection broke, and failures within connections are unknown"),
        ({"response_ms": 1352.0, "slow_requests": 80}, "requests take 1,352 ms; 80 requests took far longer"),
        ({"account": {"good": 240, "bad": 0, "blind_spot": None}}, "0 % of requests failed (0 of 240)"),
    ],
)
def test_the_first_line_of_a_service_has_milliseconds_and_counts(fields, expected):
    """They are measured, whatever the source is."""
    assert expected in text(one_service({**SERVICE, "slow_share_of": "the time", **fields}))


def test_a_server_that_another_iace_has_isolated_is_not_called_drained_by_others():
    """After a takeover with separate journals the new controller knows of these isolations from the balancer."""
    note = {"text": "isolated by an earlier IACE, which is not in this journal", "to_do": "Nothing"}
    node = {**NODE, "status": "out, not by us", "why": note["text"], "balancer_note": note}
    for view in (explanation_screen({"system": "fleet", "node": node}), tables.nodes([node], 1, "fleet")):
        assert "not by IACE" not in text(view)
        assert note["text"] in text(view)


@pytest.mark.parametrize(
    ("standings", "verdict"),
    [
        (("ok", "ok"), "No problem found in 2 checks."),
        (("ok", "finding", "skipped"), "Something is wrong: 1 of 2 checks failed, and 1 did not run."),
    ],
)
def test_the_doctor_begins_with_its_verdict(standings, verdict):
    """It counts the checks that failed, and those that did not run."""
    results = [{"name": standing, "standing": standing, "text": "text", "mend": ""} for standing in standings]
    assert text(tables.findings(results)).startswith(verdict)


def test_the_table_has_the_figure_of_a_finding():
    """The latest window also has requests from before the fault, so its share is lower."""
    server = {"node": "web1", "requests_per_s": 4.0, "error_ratio": 0.59}
    assert figures(server)[1] == "59 %"
    assert figures({**server, "failures": {"bad": 19, "requests": 24, "share": 0.79}})[1] == "79 % (19 of 24)"
