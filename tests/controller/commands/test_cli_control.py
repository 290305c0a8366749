"""The commands that speak to a running daemon: what they print, what they send, and the codes they end in."""

import argparse
import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import fake_port
import pytest

from controller.cli import main
from controller.commands.client import client_of
from controller.commands.doctor import governed_plant
from controller.commands.preparation import CHECKS
from controller.commands.screens import watch
from controller.config import loader as configuration
from controller.config.settings import ApiSettings
from controller.views.api.client import ApiClient
from controller.views.api.port import AmbiguousNameError
from controller.views.api.server import ApiServer
from controller.views.api.tokens import FILE, OWNER_FILE, Role, TokenFile
from metrics.errors import NotPermittedError
from state.governor_inputs import Answer
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from state.nodes.guards.guards import Guard
from testbed.real.served import AnswersServer

pytestmark = pytest.mark.usefixtures("daemon")


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    """A fake daemon behind its API, which the commands find by IACE_API."""
    port = fake_port.FakePort(tmp_path)
    port.fill(3)
    server = ApiServer(port, ApiSettings(rate_per_s=1e6, burst=1e6), tmp_path)
    monkeypatch.setenv("IACE_API", f"http://127.0.0.1:{server.start(0)}")
    monkeypatch.setenv("COLUMNS", "160")
    monkeypatch.delenv("IACE_TOKEN", raising=False)
    yield port
    server.stop()


@pytest.fixture
def token(tmp_path, capsys):
    """Call it with a role for a token's file, made by the command."""

    def make(role, name="alice"):
        assert main(["token", "create", name, "--role", role, "--data-dir", str(tmp_path)]) == 0
        file = tmp_path / f"{name}.token"
        file.write_text(capsys.readouterr().out)
        return str(file)

    return make


def out(capsys, *arguments, code=0):
    assert main(list(arguments)) == code
    return capsys.readouterr().out


def change(daemon, **fields):
    """Let the daemon's state have these fields as well."""
    state = {**daemon.state(), **fields}
    daemon.state = lambda: state


def test_status_tells_where_it_stands(daemon, capsys):
    """Phase, plant, nodes and wells; with a hold its reason and the way out."""
    text = out(capsys, "status")
    assert "GOVERNING: gravity-well daemon" in text
    assert "node-0004" in text
    change(daemon, phase="SAFE_MODE", safe_mode={"reason": "storm\x1b[2J", "way_out": "wait"})
    text = out(capsys, "status")
    assert "storm" in text
    assert "wait" in text
    assert "\x1b" not in text
    assert json.loads(out(capsys, "status", "--format", "json"))["phase"] == "SAFE_MODE"


EXEMPTION = {"node": "n1", "kind": "veto", "owner": "ada", "reason": "mine", "from_s": 60.0, "until_s": 90.0}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"waiting": [{"proposal": "p-1", "waits_for": "the trials before it"}]}, "p-1 waits for the trials before it"),
        ({"exemptions": [EXEMPTION]}, "n1 (veto, 60 s to 90 s) by ada: mine"),
        ({"connected": False}, "IACE judges no server and changes nothing"),
        ({"dry_run": True}, "dry run: IACE judges the nodes, but isolates none"),
        ({"held_by": "iace on host2"}, "another one governs these nodes (iace on host2)"),
        ({}, "nothing is wrong that IACE can see"),
        ({"unknown": ["rsi"]}, "nothing is wrong that IACE can see; not known: rsi"),
        ({"system": "program", "unknown": ["wait_ms"]}, "IACE does not know yet whether these limits hold: wait_ms"),
        ({"phase": "PHASE_II"}, "IACE does not know yet"),
        ({"tick": None}, "IACE does not know yet"),
        ({"nodes": 12, "out": 1, "unseen": {"count": 11, "nodes": []}}, "IACE does not know yet"),
    ],
)
def test_status_shows_what_is_special(daemon, capsys, fields, expected):
    """Each reason not to act, each exemption, what a proposal waits for; and nothing unknown is called healthy."""
    change(daemon, problems=[], **fields)
    text = out(capsys, "status")
    assert expected in text
    assert ("nothing is wrong" in text) is not expected.startswith(("IACE does not know", "IACE judges no server"))


def test_status_does_not_call_a_cluster_with_a_bad_node_healthy(daemon, capsys):
    """A node can look bad before any alert fires."""
    change(daemon, problems=[], worst_cluster={**daemon.clusters()[0], "bad": 1})
    text = out(capsys, "status")
    assert "not all nodes look healthy" in text
    assert "nothing is wrong" not in text


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"bad": 1}, "1 worse than their peers: n3; highest gravity of a node 2.5, limit 1.5"),
        ({"unseen": 1}, "1 without measurements: n3"),
        ({"out": 1}, "1 out of service: n3"),
        ({"out": 1, "at_fault": True}, "1 out of service: n3; gravity of the cluster 0.25, limit 1.5"),
    ],
)
def test_status_states_the_gravity_of_what_is_bad(daemon, capsys, fields, expected):
    """The gravity of the whole cluster says nothing about the nodes that are named."""
    cluster = {"cluster": "c0", "nodes": 8, "gravity": 0.25, "worst_gravity": 2.5, "limit": 1.5, "worst_nodes": ["n3"]}
    change(daemon, worst_cluster=cluster | fields)
    (line,) = (line for line in out(capsys, "status").splitlines() if "worst cluster" in line)
    assert line.rstrip().endswith(expected)


def test_status_calls_the_nodes_of_a_starting_cluster_nodes(daemon, capsys):
    """Only a fleet has servers."""
    change(daemon, phase="PHASE_I")
    assert "it isolates no node yet" in out(capsys, "status")


def test_status_has_the_daemons_sentence_on_a_trial(daemon, capsys):
    """`test_owners_program.py` has that sentence for each stage of a trial."""
    change(daemon, in_force="Trial 1 is open")
    assert "Trial 1 is open" in map(str.strip, out(capsys, "status").splitlines())


def test_status_names_each_kpi_of_a_refusal_once(daemon, capsys):
    """Refusals for overlapping sets of KPIs share a line."""
    change(daemon, held_back=[{"rule": "heal", "subjects": ["gas", "coherence,gas"], "because": "it is too early"}])
    assert "no parameters changed for gas, coherence: it is too early" in out(capsys, "status")


def test_nodes_are_a_table_with_gravity_status_and_why(capsys):
    """The worst first; chosen by status and number; what is not known says so."""
    lines = out(capsys, "nodes").splitlines()
    rows = [line.split() for line in lines if line.strip().startswith("node-")]
    assert [row[0] for row in rows] == ["node-0004", "node-0002", "node-0001", "node-0000", "node-0003"]
    assert (rows[0][1:4], rows[-1][2]) == (["c0", "2.00", "isolated"], "unknown")
    assert "isolated by policy" in lines[3]
    assert "and 3 more" in out(capsys, "nodes", "--limit", "2")
    assert json.loads(out(capsys, "nodes", "--status", "isolated", "--format", "json"))["total"] == 1


def test_explain_tells_why(capsys):
    """`iace explain` accepts the name of a node or the number of an event; the exit code is 1 for unknown ones."""
    assert "isolated by policy" in out(capsys, "explain", "node-0004")
    assert "event 3 at 3 s: SEEN" in out(capsys, "explain", "3")
    assert main(["explain", "a/b?c"]) == 1
    assert "there is no such server, service, cluster, KPI, alert, proposal or event" in capsys.readouterr().err


def test_a_name_that_is_nearly_right_is_answered(capsys):
    """A misspelt name gives the right one with its explanation, and exit code 1."""
    assert main(["explain", "Node4"]) == 1
    captured = capsys.readouterr()
    assert "did you mean node-0004?" in captured.err
    assert "isolated by policy" in captured.out
    assert json.loads(out(capsys, "explain", "Node4", "--format", "json", code=1))["suggestions"] == ["node-0004"]


def test_a_misspelt_cluster_is_no_cluster_in_which_all_is_well(capsys):
    """An unknown cluster is an error with exit code 1 and a suggestion, as for `iace explain`."""
    assert main(["nodes", "--cluster", "C-0", "--format", "json"]) == 1
    captured = capsys.readouterr()
    assert json.loads(captured.out)["suggestions"] == ["c0"]
    assert captured.err == "iace: there is no cluster or group C-0; did you mean c0?\n"


def test_a_misspelt_node_is_not_guessed_by_what_acts(daemon, token, capsys):
    """A command that is refused names the node that was meant, and does nothing to it."""
    daemon.answer = Answer(accepted=False, text="there is no node node-4")
    assert main(["isolate", "node-4", "--reason", "r", "--token-file", token("operator")]) == 1
    assert "there is no node node-4; did you mean node-0004?" in capsys.readouterr().err
    assert [done.command["node"] for done in daemon.commands] == ["node-4"]


def test_clusters_are_ranked(capsys):
    """Clusters are listed with their isolated and worst nodes, the worst cluster first."""
    lines = out(capsys, "clusters").splitlines()
    assert [line.split()[0] for line in lines if line.strip().startswith("c") and "cluster" not in line] == ["c0", "c1"]
    assert [cluster["out"] for cluster in json.loads(out(capsys, "clusters", "--format", "json"))] == [1, 0]


PROBLEM = {
    "alert": "IaceRsiUnhealthy",
    "severity": "warning",
    "subject": "rsi",
    "what": "rsi is 0.4, lastingly below its healthy limit of 0.65",
    "headline": "rsi is 0.4, lastingly below its healthy limit of 0.65",
    "since": "2026-01-01T00:10:00.000+00:00",
    "until": None,
    "does": "isolates nodes",
    "did": [{"seq": 7, "at": "2026-01-01T00:11:00.000+00:00", "text": "isolating node-0004"}],
    "does_not": "it does not act on a single step",
    "held_back": [{"rule": "restore", "guard": "backoff", "because": "it is too early", "subjects": ["node-0004"]}],
    "to_do": "Wait for 60 ticks",
}


def test_status_and_explain_give_the_five_answers(daemon, capsys):
    """What is wrong, since when by the clock, what was done, what was not and why, and what to do now."""
    event = {"seq": 3, "at": "2026-01-01T00:05:00.000+00:00", "text": "ann: pause"}
    out_node = {"node": "node-0004", "cluster": "c0", "status": "isolated", "why": "it lies", "since": event["at"]}
    out_node["by"] = "policy"
    lists = {"problems": [PROBLEM], "changes": [event, *PROBLEM["did"]], "held_back": PROBLEM["held_back"]}
    change(daemon, **lists, out_nodes=[out_node], worst_cluster=daemon.clusters()[0])
    text = " ".join(out(capsys, "status").split())
    for expected in (
        "node-0004 is isolated by IACE since 2026-01-01 00:05:00Z",
        "worst cluster c0: 3 nodes, 1 out",
        "below its healthy limit of 0.65 (since 2026-01-01 00:10:00Z",
        "node-0004 not readmitted: it is too early",
        "to do now Wait for 60 ticks",
        "latest events 2026-01-01 00:05:00Z ann: pause 2026-01-01 00:11:00Z isolating",
    ):
        assert expected in text
    daemon.explain = lambda subject: {
        "subject": subject,
        "alert": {"alert": subject, "holds": True},
        "problems": [{**PROBLEM, "at_least": True}],  # as after a restart of the controller
    }
    text = " ".join(out(capsys, "explain", "IaceRsiUnhealthy").split())
    assert "warning at least since 2026-01-01 00:10:00Z" in text
    for expected in ("IACE isolates nodes", "so far 2026-01-01 00:11:00Z isolating", "note it does not act"):
        assert expected in text


def test_many_who_are_out_or_held_leave_room_for_what_to_do(daemon, capsys):
    """The first ones in full, the others by their number and the command that lists them."""
    nodes = [{"node": f"node-{number:04}", "cluster": "c0", "status": "isolated", "why": "bad"} for number in range(40)]
    wells = [node["node"] for node in nodes]
    change(daemon, out=40, out_nodes=nodes, wells=wells, problems=[PROBLEM])
    text = out(capsys, "status")
    assert len(text.splitlines()) <= 40
    assert "and 35 more: iace nodes --status out" in text
    assert "Wait for 60 ticks" in text


def test_a_daemon_that_has_ended_is_told_from_its_journal(tmp_path, monkeypatch, capsys):
    """When and how it ended and what to do, on standard error; the code is still that of no answer."""
    directory = tmp_path / "ended"
    with closing(Journal(directory / "govern" / "journal.db")) as journal:
        events = [Event(EventKind.STOPPED, 9.0, {"exit_code": 74, "reason": "the disk is full"})]
        journal.append(events, epoch=1, wall_time="2026-01-01T00:05:00+00:00")
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:1")
    for command in (["status"], ["status", "shop"], ["explain", "IaceControllerAbsent"]):
        assert main([*command, "--data-dir", str(directory)]) == 69
        error = capsys.readouterr().err
        assert "ends at 2026-01-01 00:05:00Z: stopped: the disk is full (exit code 74)" in error
        assert "to do: Free space" in error


def test_an_alert_is_explained_where_no_daemon_answers(tmp_path, monkeypatch, capsys):
    """Without a daemon, an alert is explained in general, with what to do."""
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:1")
    lines = out(capsys, "explain", "IaceStorm", "--data-dir", str(tmp_path), code=69).splitlines()
    assert lines[0] == "IaceStorm: Too many servers look bad at the same time, so none is isolated."
    assert lines[-1].startswith("to do: ")
    assert out(capsys, "explain", "node-0001", "--data-dir", str(tmp_path), code=69) == ""


def test_the_alert_on_a_run_is_explained_without_a_daemon(tmp_path, monkeypatch, capsys):
    """How the latest run ended, what came before, and what to do."""
    with closing(Journal(tmp_path / "runs" / "1" / "journal.db")) as journal:
        events = [
            Event(EventKind.PHASE_FAILED, 8.0, {"phase": "PHASE_II", "checks": {"ledger.supply": "failed"}}),
            Event(EventKind.RUN_ENDED, 9.0, {"exit_code": 20, "name": "PHASE_II_FAILED"}),
        ]
        journal.append(events, epoch=1, wall_time="2026-01-01T00:05:00+00:00")
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:1")
    text = out(capsys, "explain", "IaceRunFailed", "--data-dir", str(tmp_path))
    assert "run ended: PHASE_II_FAILED (exit code 20)" in text
    assert "ledger.supply failed" in text
    assert "to do: Do not trust this ledger." in text


def test_proposals_are_listed_and_shown(capsys):
    """Proposals are listed, filtered by status, and shown in full; the exit code is 1 for an unknown one."""
    assert "p-0123456789ab" in out(capsys, "proposals", "list")
    assert "no proposals" in out(capsys, "proposals", "list", "--status", "applied")
    assert "Raise the budget" in out(capsys, "proposals", "show", "p-0123456789ab")
    assert main(["proposals", "show", "p-nope"]) == 1


def test_the_commands_of_a_proposal_are_shown_as_they_are_typed(daemon, monkeypatch, capsys):
    """Commands are printed on one line each, unchanged, even on a narrow terminal."""
    monkeypatch.setenv("COLUMNS", "40")
    command = f"iace run --scenario 'two  troubles.toml' --report={'x' * 120}-again"
    daemon.told_proposals[0]["commands"] = [{"command": command, "does": "runs again with it, and " + "so on " * 20}]
    lines = out(capsys, "proposals", "show", "p-0123456789ab").splitlines()
    assert lines[-1] == command
    assert lines[-2].startswith("# runs again with it")


SENT = {
    "isolate node-0001 --for 10m": {"command": "isolate", "node": "node-0001", "for_s": 600.0},
    "restore node-0001": {"command": "restore", "node": "node-0001"},
    "exempt node-0001 --kind maintenance --for 2h --in 1h": {
        "command": "exempt",
        "node": "node-0001",
        "kind": "maintenance",
        "for_s": 7200.0,
        "in_s": 3600.0,
    },
    "exempt node-0001 --end": {"command": "exempt end", "node": "node-0001"},
    "pause --for 30m": {"command": "pause", "for_s": 1800.0},
    "pause shop --for 30m": {"command": "pause", "for_s": 1800.0, "service": "shop"},
    "resume": {"command": "resume"},
    "resume shop": {"command": "resume", "service": "shop"},
    "deploy-started shop --for 10m": {"command": "deploy start", "service": "shop", "for_s": 600.0},
    "deploy-ended shop": {"command": "deploy end", "service": "shop"},
    "approve shop/web-3": {"command": "approve", "node": "shop/web-3"},
    "safe-mode clear": {"command": "safe-mode clear"},
    "proposals new": {"command": "propose"},
    "proposals approve p-0123456789ab": {"command": "proposal decide", "proposal": "p-0123456789ab", "approve": True},
    "proposals reject p-0123456789ab": {"command": "proposal decide", "proposal": "p-0123456789ab", "approve": False},
}


def test_commands_are_sent_with_reason_and_key(daemon, token, capsys):
    """Each control command sends one command to the daemon, with the token's owner and a new key."""
    common = ["--reason", "a test", "--token-file", token("operator")]
    for number, command in enumerate(SENT, start=11):
        assert out(capsys, *command.split(), *common) == f"it will be done (journal event {number})\n"
    assert [done.command for done in daemon.commands] == list(SENT.values())
    assert {(done.by, done.reason) for done in daemon.commands} == {("alice", "a test")}
    assert len({done.key for done in daemon.commands}) == len(SENT)
    assert out(capsys, "reload", *common) == "it will be done\n"
    assert daemon.reloads == ["alice (a test)"]
    assert out(capsys, "step-down", *common) == "another controller leads\n"
    assert daemon.steps_down == [("alice", "a test")]


def test_refusals_are_explained_in_words(daemon, token, capsys):
    """The text has the reason, JSON the daemon's answer; an unknown proposal does not count as refused."""
    common = ["--token-file", token("operator")]
    isolate = ["isolate", "node-0001", *common]
    budget = "guard budget_cluster forbids it: 0.429, limit 0.333 of 7 nodes"
    for answer, command, code, expected in (
        (("guard quorum forbids it", Guard.QUORUM), isolate, 1, "refused: too few servers would stay in service"),
        (("guard dry_run forbids it", Guard.DRY_RUN), isolate, 1, "refused: this is a dry run\n"),
        (
            (budget, Guard.BUDGET_CLUSTER),
            isolate,
            1,
            "refused: 3 of 7 servers of its group would be out of service, but only 2 may be",
        ),
        (("", None), ["resume", "--reason", "", *common], 2, "refused: reason: must not be empty\n"),
        (("", None), ["proposals", "show", "p-nope", *common], 1, "there is no such proposal"),
    ):
        daemon.answer = Answer(accepted=False, text=answer[0], guard=answer[1])
        assert main(command) == code
        assert capsys.readouterr().err.startswith(f"iace: {expected}")
    daemon.answer = Answer(accepted=False, text=budget, guard=Guard.BUDGET_CLUSTER)
    assert json.loads(out(capsys, *isolate, "--format", "json", code=1))["guard"] == "budget_cluster"


def test_all_who_are_out_are_asked_for_by_one_word(daemon, capsys):
    """`--status out` lists servers that are out of service for any reason; without any, a sentence says so."""
    theirs = {**daemon.nodes()[0], "node": "node-0009", "status": "out, not by us", "active": False}
    nodes = [*daemon.nodes(), theirs]
    daemon.standings = lambda: nodes
    daemon.nodes = lambda names: [node for node in nodes if node["node"] in names]
    listed = json.loads(out(capsys, "nodes", "--status", "out", "--format", "json"))["nodes"]
    assert {node["node"] for node in listed} == {"node-0004", "node-0009"}
    assert out(capsys, "nodes", "--status", "probation") == "no nodes to show\n"


def test_tables_keep_names_whole_in_a_narrow_terminal(daemon, monkeypatch, capsys):
    """A name that is broken can be neither read nor copied; an empty column takes no space from it."""
    ranked = [{**cluster, "cluster": f"cluster-0{number}"} for number, cluster in enumerate(daemon.clusters())]
    daemon.clusters = lambda: ranked
    monkeypatch.setenv("COLUMNS", "60")
    text = out(capsys, "clusters")
    assert "cluster-00" in text
    assert "why" not in text
    lines = out(capsys, "nodes").splitlines()
    assert max(map(len, lines)) <= 60
    assert "until 2026-01-01 00:15:00Z" in " ".join(line[lines[1].index("why") :].strip() for line in lines)


@pytest.mark.parametrize(
    "command", ["status", "nodes", "watch --ticks 1", "explain node-0001", "proposals list", "proposals show p"]
)
def test_a_refused_question_ends_in_1(tmp_path, monkeypatch, capsys, command):
    """An error of the API is printed as text, and as its answer with --format json."""
    server = ApiServer(fake_port.FakePort(tmp_path), ApiSettings(rate_per_s=1e-6, burst=1), tmp_path)
    monkeypatch.setenv("IACE_API", f"http://127.0.0.1:{server.start(0)}")
    try:
        assert main(["status"]) == 0
        capsys.readouterr()
        assert main(command.split()) == 1
        assert capsys.readouterr().err.startswith("iace: refused: too many requests")
        assert json.loads(out(capsys, *command.split(), "--format", "json", code=1))["status"] == "error"
    finally:
        server.stop()


@pytest.mark.parametrize("command", [["nodes", "--limit"], ["watch", "--ticks"]], ids=" ".join)
@pytest.mark.parametrize("number", ["0", "-1", "many", "1.5"])
def test_a_number_below_1_is_a_wrong_command_line(capsys, command, number):
    """Nothing is asked for by it."""
    with pytest.raises(SystemExit, match="2"):
        main([*command, number])
    assert f"{command[1]}: expected a positive integer, got '{number}'" in capsys.readouterr().err


def test_without_permission_it_is_77(daemon, token, monkeypatch, capsys, tmp_path):
    """No token, a viewer's or a revoked one ends in 77 with the remedy, and changes nothing; no token is printed."""
    command = ["pause", "--for", "30m", "--reason", "r"]
    (tmp_path / OWNER_FILE).unlink()  # as for another account, which cannot read it
    assert main(command) == 77
    assert "iace token create NAME --role operator makes one" in capsys.readouterr().err
    monkeypatch.setenv("IACE_TOKEN", Path(token("viewer", "bob")).read_text().strip())
    assert main(command) == 77
    error = capsys.readouterr().err
    assert "bob is a viewer; this needs the role operator" in error
    assert "iace_" not in error.replace("IACE_TOKEN", "")
    assert main(["status"]) == 0
    assert daemon.commands == []


def test_where_nothing_answers_it_is_69(capsys):
    """No daemon, or something else that listens there, is 69 with what to do; an invalid address is 78."""
    assert main(["status", "--api", "ftp://somewhere"]) == 78
    assert main(["status", "--api", "http://127.0.0.1:1"]) == 69
    assert "start iace govern" in capsys.readouterr().err
    with AnswersServer() as other:
        for body, expected in ((b"hello", "its answer is not JSON"), (b"{}", "the answer lacks data")):
            other.body = body
            assert main(["status", "--api", other.url]) == 69
            assert expected in capsys.readouterr().err


def test_a_daemon_of_another_version_is_not_called_dead(capsys, monkeypatch):
    monkeypatch.setattr("controller.commands.release.daemon_end", lambda _: ["IACE does not answer"])
    with AnswersServer() as other:
        other.body = b"{}"
        assert main(["status", "--api", other.url]) == 69
    assert "does not answer" not in capsys.readouterr().err


def test_accepting_findings_without_an_audit_asks_for_its_directory(capsys, monkeypatch, tmp_path):
    monkeypatch.delenv("IACE_API", raising=False)
    monkeypatch.setenv("IACE_API__PORT", "0")
    assert main(["ledger", "accept", "--reason", "ticket 7", "--data-dir", str(tmp_path / "empty")]) == 69
    assert "has no audit of a ledger" in capsys.readouterr().err


def test_a_token_is_not_sent_in_clear_to_another_machine():
    """Plain http is for this machine alone."""
    with pytest.raises(NotPermittedError, match="use https"):
        ApiClient("http://iace.example:8470", "iace_secret")
    assert ApiClient("https://iace.example", "iace_secret").url == "https://iace.example:443"


def test_watch_prints_a_line_for_each_tick(capsys):
    """Without a terminal one line a tick, or one object; it ends when it is asked to."""
    line = out(capsys, "watch", "--ticks", "1")
    assert "2026-01-01 00:00:03Z  tick 3  GOVERNING  STABLE  coherence 0.96" in line
    assert json.loads(out(capsys, "watch", "--ticks", "1", "--format", "json"))["tick"] == 3


def test_watch_takes_a_broken_stream_up_again(monkeypatch, capsys):
    """An interrupted stream continues after the last tick; with a limit of ticks, the attempts are limited too."""
    requested = []

    def events(last_id):
        requested.append(last_id)
        if len(requested) <= 2:
            yield str(len(requested)), {"tick": len(requested)}

    monkeypatch.setattr(watch, "RETRY_S", 0.0)
    client = SimpleNamespace(url="http://127.0.0.1:1", events=events)
    with pytest.raises(watch.ApiUnreachableError, match="keeps ending"):
        watch.watch(client, ticks=3, as_json=True)
    assert requested[:3] == [None, "1", "2"]
    assert [json.loads(line)["tick"] for line in capsys.readouterr().out.splitlines()] == [1, 2]


def test_tokens_are_created_listed_and_revoked(token, tmp_path, capsys):
    """The token is shown once, the list shows everything else, a revoked one says so."""
    secret = Path(token("operator")).read_text().strip()
    listed = json.loads(out(capsys, "token", "list", "--format", "json", "--data-dir", str(tmp_path)))
    assert [(entry["name"], entry["role"], entry["standing"]) for entry in listed] == [("alice", "operator", "valid")]
    assert secret not in json.dumps(listed)
    assert main(["token", "revoke", "alice", "--data-dir", str(tmp_path)]) == 0
    assert "revoked" in out(capsys, "token", "list", "--data-dir", str(tmp_path))
    assert main(["token", "revoke", "alice", "--data-dir", str(tmp_path)]) == 65
    assert main(["token", "create", "a b", "--data-dir", str(tmp_path)]) == 65
    with pytest.raises(SystemExit, match="2"):
        main(["token", "create", "c", "--expires-in", "never", "--data-dir", str(tmp_path)])


def test_the_first_token_says_whom_it_locks_out(tmp_path, capsys):
    """The first token ends reading without one; `iace token create` warns of this once, and says how to keep it."""
    assert main(["status"]) == 0
    capsys.readouterr()
    assert main(["token", "create", "ann", "--data-dir", str(tmp_path)]) == 0
    assert "reading needs one as well" in capsys.readouterr().err
    assert main(["status"]) == 0  # the daemon's own account
    (tmp_path / OWNER_FILE).unlink()
    assert main(["status"]) == 77
    assert main(["token", "create", "bob", "--data-dir", str(tmp_path)]) == 0
    assert "reading needs one as well" not in capsys.readouterr().err


def findings(capsys, tmp_path, *arguments, code):
    text = out(capsys, "doctor", "--format", "json", "--data-dir", str(tmp_path), *arguments, code=code)
    return {item["name"]: item for item in json.loads(text)}


def test_the_doctor_finds_nothing_wrong_where_nothing_is(tmp_path, monkeypatch, capsys):
    """A sound set-up ends in 0, with what was skipped and why."""
    monkeypatch.chdir(tmp_path)
    results = findings(capsys, tmp_path, code=0)
    expected = dict.fromkeys(CHECKS, "skipped") | dict.fromkeys(("permissions", "plant", "api", "tokens"), "ok")
    assert {name: item["standing"] for name, item in results.items()} == expected
    assert "passed" in out(capsys, "doctor", "--data-dir", str(tmp_path))


def test_the_doctor_says_how_to_mend_each(token, tmp_path, monkeypatch, capsys):
    """All problems are reported together, each with its remedy, and the exit code is 1."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:1")
    monkeypatch.setenv("IACE_INFLUXDB__URL", "http://127.0.0.1:1")
    monkeypatch.setenv("IACE_PLANT__KIND", "http")
    monkeypatch.setenv("IACE_PLANT__URL", "http://127.0.0.1:1")
    token("viewer")
    servers = ["--prometheus", "http://127.0.0.1:1", "--grafana", "nonsense"]
    results = findings(capsys, tmp_path, *servers, code=1)
    wrong = {name: item["mend"] for name, item in results.items() if item["standing"] == "finding"}
    assert set(wrong) == {"plant", "api", "tokens", "influxdb", "prometheus", "grafana"}
    assert all(wrong.values())
    assert wrong["tokens"] == "iace token create NAME --role operator"
    assert findings(capsys, tmp_path, "--skip", "api", code=1)["api"]["standing"] == "skipped"


@pytest.mark.parametrize(
    ("last_event", "standing"), [(None, "skipped"), (EventKind.STOPPED, "skipped"), (EventKind.RESTARTED, "finding")]
)
def test_the_doctor_misses_only_a_daemon_that_should_run(last_event, standing, tmp_path, monkeypatch, capsys):
    """Before the first start and after a stop nothing is wrong; after a crash it is."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("IACE_API", raising=False)
    monkeypatch.setenv("IACE_API__PORT", "1")
    if last_event:
        (tmp_path / "govern").mkdir()
        with closing(Journal(tmp_path / "govern" / "journal.db")) as journal:
            journal.append([Event(last_event, 1.0, {})], epoch=1, wall_time="2026-01-31T12:00:00.000+00:00")
    assert findings(capsys, tmp_path, code=int(standing == "finding"))["api"]["standing"] == standing


def test_the_doctor_asks_the_plant_that_the_daemon_was_started_with(daemon, tmp_path, monkeypatch, capsys):
    """Where the configuration names none: it may stand on the daemon's command line alone."""
    monkeypatch.chdir(tmp_path)
    change(daemon, plant="http://127.0.0.1:1")
    plant = findings(capsys, tmp_path, code=1)["plant"]
    assert plant["standing"] == "finding"
    assert "http://127.0.0.1:1" in plant["text"]


def test_the_doctor_sees_a_daemon_that_does_not_govern_and_files_of_others(
    daemon, token, tmp_path, monkeypatch, capsys
):
    """Alive and not ready is a finding; so is a token file that others may read."""
    monkeypatch.chdir(tmp_path)
    token("operator")
    (tmp_path / "tokens.json").chmod(0o644)
    daemon.missing = ["PHASE_I is not over"]
    results = findings(capsys, tmp_path, code=1)
    assert "PHASE_I is not over" in results["api"]["text"]
    assert results["tokens"]["mend"].startswith("chmod 600 ")


@pytest.fixture
def operator(daemon, tmp_path, monkeypatch):
    """The daemon, for which the commands have an operator's token."""
    monkeypatch.setenv("IACE_TOKEN", TokenFile(tmp_path / FILE).create("ann", Role.OPERATOR))
    return daemon


def test_what_waits_for_approval_is_listed(operator, capsys):
    """With the reason, when it expires, and the command that approves it."""
    assert main(["approve"]) == 0
    output = capsys.readouterr().out
    assert "errors: 30 %" in output
    assert "2030-01-01 00:15:00Z" in output
    assert "iace approve shop/web-3" in output
    assert main(["approve", "--format", "json"]) == 0
    assert json.loads(capsys.readouterr().out) == operator.told_approvals


@pytest.mark.usefixtures("operator")
def test_a_service_can_be_looked_at_alone(capsys):
    """Its status and its report; a name that is none ends in 1, with what was meant."""
    assert main(["status", "shop"]) == 0
    assert "shop: 2 of 3 servers in service" in capsys.readouterr().out
    assert main(["report", "--service", "shop", "--last", "1h"]) == 0
    assert "IACE drained no server" in capsys.readouterr().out
    assert main(["report", "shop"]) == 0
    assert "shop" in capsys.readouterr().out
    assert main(["report"]) == 0
    output = capsys.readouterr().out
    assert "shop, since" in output
    assert "At present: web-3 is out" in output
    for arguments in (
        ["status", "shpo"],
        ["report", "--service", "shpo"],
        ["report", "shpo"],
        ["nodes", "--service", "shpo"],
    ):
        assert main(arguments) == 1
        assert "there is no service shpo; did you mean shop?" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["pause {} --for 1m", "resume {}", "deploy-started {} --for 1m", "deploy-ended {}"])
@pytest.mark.parametrize(("name", "expected"), [("shpo", "did you mean shop?"), ("checkout", "there are shop")])
def test_commands_for_an_unknown_service_name_existing_ones(operator, capsys, command, name, expected):
    """Similar ones, or else all; a typing error must not look like a service that is not paused."""
    operator.answer = Answer(accepted=False, text=f"{name} is not paused")
    assert main(command.format(name).split()) == 1
    assert f"there is no service {name}; {expected}" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["status", "explain", "nodes --service", "nodes --group", "resume", "approve"])
def test_an_empty_name_is_refused(operator, capsys, command):
    """As from an unset variable of a script, which must not mean everything."""
    with pytest.raises(SystemExit, match="2"):
        main([*command.split(), ""])
    assert "the name is empty" in capsys.readouterr().err
    assert operator.commands == []


def test_a_server_that_several_services_have_is_not_guessed(operator, capsys):
    """The error has the full names, for commands and questions."""

    def refuse(*_, **__):
        raise AmbiguousNameError("web-3", ["api/web-3", "shop/web-3"])

    operator.command = operator.explain = refuse
    for arguments in (["isolate", "web-3", "--reason", "r"], ["explain", "web-3"]):
        assert main(arguments) == 1
        assert "api/web-3, shop/web-3" in capsys.readouterr().err


DEFAULT = "http://127.0.0.1:8470"


@pytest.fixture
def configured_url(tmp_path, monkeypatch):
    """Call it with the text of `iace.toml`, and perhaps --api, for the address that a command asks."""
    monkeypatch.chdir(tmp_path)
    for name in ("IACE_API", "IACE_CONFIG", "IACE_API__PORT"):
        monkeypatch.delenv(name, raising=False)

    def url(text=None, api=None):
        if text is not None:
            (tmp_path / "iace.toml").write_text(text)
        return client_of(argparse.Namespace(api=api, token_file=None)).url

    return url


@pytest.mark.parametrize(
    ("text", "url"),
    [
        (None, DEFAULT),
        ("", DEFAULT),
        ("[api]\nport = 9000", "http://127.0.0.1:9000"),
        ('[api]\nhost = "0.0.0.0"\nport = 9000', "http://127.0.0.1:9000"),
        ('[api]\nhost = "::"', "http://[::1]:8470"),
        ('[api]\nhost = "iace.example"', "http://iace.example:8470"),
        ('[api]\ntls_cert_file = "a.pem"\ntls_key_file = "a.key"', "https://127.0.0.1:8470"),
        ("[api]\nport = 0", "http://127.0.0.1:0"),  # the default address may be another daemon's
        ("[api]\nport = 'none'", DEFAULT),
    ],
)
def test_the_address_is_that_of_the_configuration(configured_url, text, url):
    """Where it names none, or cannot be read, the default counts; a question needs no valid configuration."""
    assert configured_url(text) == url


def test_who_names_an_address_is_heard(configured_url, monkeypatch):
    """--api comes before IACE_API, and both before the configuration."""
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:7000\n")
    text = "[api]\nport = 9000"
    assert configured_url(text) == "http://127.0.0.1:7000"
    assert configured_url(text, "http://127.0.0.1:6000") == "http://127.0.0.1:6000"


@pytest.mark.parametrize(
    ("state", "sockets"),
    [
        ({"system": "fleet", "plant": "/a.sock, /b.sock"}, ("/a.sock", "/b.sock")),
        ({"system": "fleet", "plant": "http://127.0.0.1:1"}, ()),
        ({"system": "qecs", "plant": "embedded"}, ()),
    ],
)
def test_the_balancers_of_a_running_daemon_are_checked(state, sockets):
    """`iace doctor` needs no flags if `iace govern --haproxy SOCKET` runs."""
    client = SimpleNamespace(get=lambda *_: {"data": state})
    config = configuration.load(None, governed_plant(client))
    assert getattr(config.fleet.actuator.balancer, "sockets", ()) == sockets


def test_anomalies_are_printed_as_a_table_or_as_json(daemon, capsys):
    """The filters are passed on, and the table says how many it leaves out."""
    answer = json.loads(out(capsys, "anomalies", "--kpi", "emission", "--format", "json"))
    assert answer["anomalies"] == daemon.found_anomalies[1:]
    table = out(capsys, "anomalies", "--limit", "1")
    assert "coherence is unusual" in table
    assert "1 more" in table
