"""The MCP server, tested with the SDK's client: its tools, answers, actions and refusals."""

import json
import re
import sqlite3
import sys
from contextlib import closing

import anyio
import fake_port
import pytest
from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client

from controller.cli import main
from controller.commands.agents import tools as agent_tools
from controller.commands.agents.server import create_server
from controller.commands.agents.tools import BacktestSource, ToolError
from controller.config.loader import fingerprint
from controller.config.settings import ApiSettings, Config
from controller.proposals.builder import digest, id_of
from controller.recordings.notation import parsed
from controller.views.api.client import ApiClient
from controller.views.api.server import ApiServer
from controller.views.api.tokens import FILE, OWNER_FILE, Role, TokenFile
from metrics.store.rollups import Point
from metrics.store.sqlite import SqliteStore
from state.governor_inputs import Answer
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from state.nodes.guards.guards import Guard
from testbed.real.waiting import until

READ = {"state", "kpis", "history", "nodes", "clusters", "explain", "proposals", "proposal", "verify_proposal"}
READ |= {"journal", "backtest_change", "services", "service_report", "anomalies"}
HARMLESS = {"reject_proposal", "resume", "end_deployment"}
DESTRUCTIVE = {
    "try_parameters",
    "approve_proposal",
    "pause",
    "isolate",
    "restore",
    "approve_isolation",
    "start_deployment",
}
ACT = HARMLESS | DESTRUCTIVE
PROPOSAL = "p-0123456789ab"
NS = 1_000_000_000


@pytest.fixture
def daemon(tmp_path):
    """A fake daemon behind its real API: `.url` and `.port`."""
    port = fake_port.FakePort(tmp_path)
    port.fill(3)
    server = ApiServer(port, ApiSettings(rate_per_s=1e6, burst=1e6), tmp_path)
    port.url = f"http://127.0.0.1:{server.start(0)}"
    yield port
    server.stop()


@pytest.fixture
def token(tmp_path):
    """A function that returns a new token with the given role."""
    return lambda role: TokenFile(tmp_path / FILE).create(f"agent-{role}", role)


@pytest.fixture
def agent(daemon, tmp_path):
    """A function that starts an agent with `token=`, `act=`, ... and returns a function that calls one tool."""

    def connect(*, url=daemon.url, token=None, act=False, source=None, reading=(), mode="auto"):
        bench = BacktestSource(None, tmp_path, source, parsed(reading))
        server = create_server(ApiClient(url, token, deadline_s=5.0), bench, act=act)

        def call(name, /, **arguments):
            async def talk():
                async with Client(server, mode=mode) as client:
                    return await client.call_tool(name, arguments)

            return anyio.run(talk)

        call.server = server
        return call

    return connect


def answer(result):
    """A tool's answer, which the SDK's client has validated with the tool's output schema."""
    assert not result.is_error, result.content[0].text
    return result.structured_content


def error(result):
    """A tool's error message: one text without structured content or traceback."""
    assert result.is_error
    assert result.structured_content is None
    (block,) = result.content
    assert "Traceback" not in block.text
    return block.text


def listed(server):
    async def talk():
        async with Client(server) as client:
            return {tool.name: tool for tool in (await client.list_tools()).tools}

    return anyio.run(talk)


def test_by_default_there_are_only_reading_tools(agent, token):
    """Each has a description, strict arguments and a structured answer."""
    tools = listed(agent(token=token(Role.OPERATOR)).server)
    assert tools.keys() == READ
    for tool in tools.values():
        assert tool.annotations.read_only_hint is True
        assert tool.annotations.destructive_hint is False
        assert len(tool.description) > 100
        assert tool.input_schema["additionalProperties"] is False
        assert tool.output_schema["type"] == "object"
        assert "\n    " not in tool.description


def test_acting_tools_need_the_flag(agent, token):
    """None of them is read-only; each needs a reason, and accepts an idempotency key."""
    tools = listed(agent(token=token(Role.OPERATOR), act=True).server)
    assert tools.keys() == READ | ACT
    for name in ACT:
        assert tools[name].annotations.read_only_hint is False
        assert "reason" in tools[name].input_schema["required"]
        assert "idempotency_key" in tools[name].input_schema["properties"]
        assert "idempotency_key" not in tools[name].input_schema["required"]
    assert {name for name in ACT if tools[name].annotations.destructive_hint} == DESTRUCTIVE
    assert {name for name in ACT if not tools[name].annotations.idempotent_hint} == {"pause", "start_deployment"}


@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_state_has_the_controllers_state(agent, mode):
    """It has phase, plant, wells and journal, also with an older version of the protocol."""
    reply = answer(agent(mode=mode)("state"))
    assert (reply["phase"], reply["plant"], reply["wells"]) == ("GOVERNING", "embedded", ["node-0004"])
    assert (reply["safe_mode"], reply["journal"]["seq"], reply["omitted"]) == (None, 9, {})


def test_long_answers_are_cut(agent, daemon):
    """A thousand wells are cut to a hundred, a long text to its start, and `omitted` has the places and numbers."""
    plain = daemon.state()
    daemon.state = lambda: {**plain, "wells": [f"n{i}" for i in range(1000)], "meaning": "x" * 3000}
    reply = answer(agent()("state"))
    assert (reply["wells"][:2], len(reply["wells"]), len(reply["meaning"])) == (["n0", "n1"], 100, 2000)
    assert reply["omitted"] == {"wells": 900, "meaning": 1000}


def test_a_long_state_has_all_required_fields(agent, daemon):
    """Long reasons or names displace neither the journal's state nor the blocked wells."""
    plain = daemon.state()
    exempt = [{"node": f"rack-{i:04d}", "owner": "ops", "reason": "x" * 1900} for i in range(60)]
    daemon.state = lambda: {**plain, "exemptions": exempt}
    reply = answer(agent()("state"))
    assert (reply["phase"], reply["journal"]["seq"], reply["wells"]) == ("GOVERNING", 9, ["node-0004"])
    assert 20 < len(reply["exemptions"]) < 40
    assert reply["omitted"]["exemptions"] == 60 - len(reply["exemptions"])
    assert len(json.dumps(reply)) < 70_000
    daemon.state = lambda: {**plain, "wells": ["w" * 1999] * 50, "blocked": [{"subject": "b", "guard": "quorum"}]}
    reply = answer(agent()("state"))
    assert (reply["journal"]["seq"], reply["blocked"]) == (9, [{"subject": "b", "guard": "quorum"}])
    assert len(json.dumps(reply)) < 70_000


def test_long_lists_are_returned_in_pages(agent, daemon):
    """Only complete items are returned, with the number of the others and the next page."""
    node = daemon.told_nodes[0]
    daemon.told_nodes = [{**node, "why": "w" * 1900} for _ in range(90)]
    reply = answer(agent()("nodes", limit=90))
    count = len(reply["nodes"])
    assert 20 < count < 40
    assert (reply["total"], reply["omitted"]) == (90, {"nodes": 90 - count})
    assert all(len(node["why"]) == 1900 for node in reply["nodes"])
    all_events = daemon.journal
    daemon.journal = lambda after, limit: (
        [{**event, "data": {"x": "y" * 1900}} for event in all_events(after, limit)] * 10
    )
    reply = answer(agent()("journal"))
    assert (reply["next_after"], reply["omitted"].keys()) == (reply["events"][-1]["seq"], {"events"})


def test_kpis_have_limits_and_status(agent, daemon):
    """The KPI outside its critical limit comes first, an unknown one is null; the parameters are included."""
    daemon.telemetry.publish(fake_port.frame(8, action_cost=0.2))
    reply = answer(agent()("kpis"))
    assert (reply["tick"], reply["system_health"], reply["parameters"]) == (8, "CRITICAL", {"lambda1": 0.3})
    first = reply["kpis"][0]
    assert (first["name"], first["value"], first["status"]) == ("action_cost", 0.2, "critical")
    assert (first["side"], first["healthy"], first["critical"], first["unit"]) == ("at_most", 0.05, 0.1, "1")
    by_name = {kpi["name"]: kpi for kpi in reply["kpis"]}
    assert by_name["coherence"]["status"] == "healthy"
    assert (by_name["entropy"]["value"], by_name["entropy"]["status"]) == (None, "unknown")
    assert by_name["transaction_rate"]["status"] == "no limit"


def test_a_long_history_is_aggregated(agent, daemon):
    """A short history is returned as measured, a long one in at most 200 steps, with their length."""
    reply = answer(agent()("history", metric="coherence", last="2s"))
    assert [sample["value"] for sample in reply["samples"]] == [pytest.approx(1 / 3), pytest.approx(2 / 3)]
    assert (reply["step_s"], reply["least"], reply["last"]) == (None, pytest.approx(1 / 3), pytest.approx(2 / 3))
    daemon.fill(1000)
    reply = answer(agent()("history", metric="coherence", last="15m", aggregate="max"))
    assert len(reply["samples"]) == 200
    assert (reply["step_s"], reply["aggregate"], reply["greatest"]) == (4.5, "max", 0.999)
    assert "not found: there is no metric 'nope'" in error(agent()("history", metric="nope"))
    assert "'soon' is not a duration" in error(agent()("history", metric="coherence", last="soon"))


def test_nodes_are_sorted_and_filtered(agent):
    """The worst come first, by status or cluster, with the number of all matches."""
    reply = answer(agent()("nodes", limit=2))
    assert [node["node"] for node in reply["nodes"]] == ["node-0004", "node-0002"]
    assert (reply["total"], reply["nodes"][0]["until"]) == (5, "2026-01-01T00:15:00.000+00:00")
    assert [cluster["cluster"] for cluster in answer(agent()("clusters"))["clusters"]] == ["c0", "c1"]
    reply = answer(agent()("nodes", status="isolated"))
    assert [(node["node"], node["why"]) for node in reply["nodes"]] == [("node-0004", "isolated by policy, offence 1")]
    assert answer(agent()("nodes", cluster="c1"))["total"] == 2


def test_explain_has_the_reason(agent):
    """It accepts a node's name or an event's sequence number; an unknown subject is an error."""
    assert answer(agent()("explain", subject="node-0004"))["explanation"]["node"]["status"] == "isolated"
    assert answer(agent()("explain", subject="3"))["explanation"]["event"]["text"] == "event 3"
    assert "not found: there is no such" in error(agent()("explain", subject="a/b?c"))


def test_proposals_are_listed_and_shown(agent):
    """The list can be filtered by status, and a single proposal has all its fields."""
    (line,) = answer(agent()("proposals"))["proposals"]
    assert line == {"id": PROPOSAL, "status": "proposed", "kind": "budget", "title": "Raise the budget", "summary": "s"}
    assert answer(agent()("proposals", status="applied")) == {"total": 0, "proposals": [], "omitted": {}}
    assert answer(agent()("proposal", proposal_id=PROPOSAL))["proposal"]["title"] == "Raise the budget"
    assert "not found: there is no such proposal" in error(agent()("proposal", proposal_id="p-nope"))


@pytest.fixture
def written(daemon, tmp_path):
    """A proposal in the daemon's journal, as the API returns it, and the journal's file."""
    file = tmp_path / "govern" / "journal.db"
    journal = Journal(file)
    (first,) = journal.append([Event(EventKind.RUN_STARTED, 0.0, {"epoch": 1})], epoch=1, wall_time="w")
    document = {"title": "Raise the budget", "kind": "budget", "summary": "s", "written_s": 604.0}
    document["anchor"] = {"seq": 1, "hash": first.hash}
    document = {"id": id_of(document), **document}
    data = {"id": document["id"], "sha256": digest(document)}
    journal.append([Event(EventKind.PROPOSAL_WRITTEN, 604.0, data)], epoch=1, wall_time="w")
    journal.close()
    status = {"status": "proposed", "by": "", "reason": "", "trial": None, "approved_by": "", "intact": True}
    daemon.told_proposals = [{**document, **status}]
    return document, file


def test_a_proposal_is_verified_against_the_journal(agent, written):
    """The proof has the hash, the event that records the proposal, its anchor, and the length of the whole chain."""
    document, _ = written
    proof = answer(agent()("verify_proposal", proposal_id=document["id"]))
    assert (proof["proven"], proof["chain_whole"], proof["problem"]) == (True, True, None)
    assert (proof["sha256"], proof["written_seq"], proof["anchor_seq"], proof["events"]) == (digest(document), 2, 1, 2)
    assert "not found: there is no such proposal" in error(agent()("verify_proposal", proposal_id="p-nope"))


def test_a_changed_proposal_is_not_verified(agent, daemon, written):
    """A changed title, a missing file, a broken chain and a missing journal each have their own message."""
    document, file = written
    (proposal,) = daemon.told_proposals
    daemon.told_proposals = [{**proposal, "title": "Trust me"}]
    proof = answer(agent()("verify_proposal", proposal_id=document["id"]))
    assert (proof["proven"], proof["chain_whole"], proof["sha256"]) == (False, True, None)
    assert "was changed: its content has the id p-" in proof["problem"]
    daemon.told_proposals = [{"id": document["id"], "title": "Its file is gone", "intact": False}]
    proof = answer(agent()("verify_proposal", proposal_id=document["id"]))
    assert (proof["proven"], proof["chain_whole"], proof["problem"]) == (False, True, "Its file is gone")
    daemon.told_proposals = [proposal]
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute("UPDATE journal SET body = replace(body, '604.0', '604.5') WHERE seq = 2")
    proof = answer(agent()("verify_proposal", proposal_id=document["id"]))
    assert (proof["proven"], proof["chain_whole"]) == (False, False)
    assert "event 2 has been altered" in proof["problem"]
    file.unlink()
    assert "no journal at" in error(agent()("verify_proposal", proposal_id=document["id"]))


def test_the_journal_is_returned_in_pages(agent):
    """Without `after` there are the newest events, with it the following ones and the start of the next page."""
    reply = answer(agent()("journal", limit=2))
    assert ([event["seq"] for event in reply["events"]], reply["tip_seq"]) == ([8, 9], 9)
    reply = answer(agent()("journal", after=3, limit=2))
    assert ([event["seq"] for event in reply["events"]], reply["next_after"]) == ([4, 5], 5)
    assert answer(agent()("journal", after=9))["next_after"] is None


DECIDED = {"command": "proposal decide", "proposal": PROPOSAL}
SENT = {
    "isolate": ({"node": "node-0002"}, {"command": "isolate", "node": "node-0002", "for_s": None}),
    "restore": ({"node": "node-0001"}, {"command": "restore", "node": "node-0001"}),
    "pause": ({"service": "shop", "duration": "10m"}, {"command": "pause", "for_s": 600.0, "service": "shop"}),
    "resume": ({}, {"command": "resume"}),
    "approve_proposal": ({"proposal_id": PROPOSAL}, {**DECIDED, "approve": True}),
    "reject_proposal": ({"proposal_id": PROPOSAL}, {**DECIDED, "approve": False}),
    "approve_isolation": ({"node": "shop/web-3"}, {"command": "approve", "node": "shop/web-3"}),
    "start_deployment": (
        {"service": "shop", "duration": "10m"},
        {"command": "deploy start", "service": "shop", "for_s": 600.0},
    ),
    "end_deployment": ({"service": "shop"}, {"command": "deploy end", "service": "shop"}),
    "try_parameters": ({"parameters": {"alpha": 0.8}}, {"command": "proposal try", "parameters": {"alpha": 0.8}}),
}


def test_each_acting_tool_sends_one_command(agent, daemon, token):
    """Its author is the token's owner, and the answer has its effect."""
    call = agent(token=token(Role.OPERATOR), act=True)
    result = answer(call("isolate", node="node-0001", reason="disk fails", duration="10m", idempotency_key="disk-1"))
    assert (result["text"], result["seq"], result["idempotency_key"]) == ("it will be done", 11, "disk-1")
    first = daemon.commands[0]
    assert first.command == {"command": "isolate", "node": "node-0001", "for_s": 600.0}
    assert (first.by, first.reason, first.key) == ("agent-operator", "disk fails", "agent-operator:disk-1")
    assert SENT.keys() == ACT
    for name, (arguments, _) in SENT.items():
        answer(call(name, **arguments, reason="r"))
    assert [sent.command for sent in daemon.commands[1:]] == [command for _, command in SENT.values()]
    assert len({sent.key for sent in daemon.commands}) == 1 + len(SENT)


def test_services_have_their_own_tools(agent):
    """They return problems, approvals and reports."""
    services = answer(agent()("services"))
    assert (services["total"], services["services"][0]["service"]) == (2, "shop")
    assert services["approvals"][0]["node"] == "shop/web-3"
    assert answer(agent()("service_report", service="shop", last="1h"))["report"]["avoidable_requests"] == 3600.0


@pytest.mark.parametrize(
    ("role", "message"),
    [(Role.VIEWER, "agent-viewer is a viewer; this needs the role operator"), (None, "bearer token")],
)
def test_acting_needs_an_operators_token(agent, daemon, token, role, message, tmp_path):
    """The API refuses a viewer's token, or none; nothing is done, and no token is in the message."""
    (tmp_path / OWNER_FILE).unlink()  # as for another account, which cannot read it
    secret = None if role is None else token(role)
    text = error(agent(token=secret, act=True)("pause", duration="1m", reason="r"))
    assert message in text
    assert secret is None or secret not in text
    assert daemon.commands == []


def test_a_refusal_names_its_guard(agent, daemon, token):
    """The error has the guard, its explanation, and the event if there is one."""
    call = agent(token=token(Role.OPERATOR), act=True)
    daemon.answer = Answer(accepted=False, text="3 of 7 would be out", guard=Guard.BUDGET_CLUSTER)
    text = error(call("isolate", node="node-0001", reason="r"))
    assert "refused by guard budget_cluster: 3 of 7 would be out. Nothing was done. It is journal event 11." in text
    daemon.answer = Answer(accepted=False, text="the controller is not paused")
    text = error(call("resume", reason="r"))
    assert "refused: the controller is not paused. Nothing was done." in text
    daemon.answer = Answer(accepted=False, text="key k was already used for another command", repeated=True)
    text = error(call("resume", reason="r", idempotency_key="k"))
    assert text.endswith("refused: key k was already used for another command. Nothing was done.")
    daemon.busy = True
    assert "not now: the daemon is busy, and nothing was done; try again" in error(call("resume", reason="r"))


@pytest.mark.proof
@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("isolate", {"node": "n"}, "reason\n  Field required"),
        ("isolate", {"node": "n", "reason": "r", "force": True}, "force\n  Extra inputs are not permitted"),
        ("pause", {"duration": "forever", "reason": "r"}, "'forever' is not a duration"),
        ("pause", {"duration": "99999h", "reason": "r"}, "bad arguments"),
        ("nodes", {"status": "bogus"}, "status\n  Input should be '', 'out', 'healthy', 'suspect', 'isolating'"),
        ("nodes", {"limit": 101}, "limit\n  Input should be less than or equal to 100"),
        ("nobody", {}, "Unknown tool: nobody"),
    ],
)
def test_invalid_arguments_are_refused(agent, daemon, token, name, arguments, message):
    """The message names the invalid argument without repeating its value, and no command is sent."""
    assert message in error(agent(token=token(Role.OPERATOR), act=True)(name, **arguments))
    assert daemon.commands == []


def test_without_a_daemon_every_tool_has_a_remedy(agent, token):
    """Commands also say that their outcome is unknown, with the key for a repetition."""
    call = agent(url="http://127.0.0.1:1", token=token(Role.OPERATOR), act=True)
    questions = {"history": {"metric": "gas"}, "explain": {"subject": "n"}, "proposal": {"proposal_id": "p"}}
    questions |= {"verify_proposal": {"proposal_id": "p"}, "service_report": {"service": "shop"}}
    for name in READ - {"backtest_change"}:
        text = error(call(name, **questions.get(name, {})))
        assert "the API at http://127.0.0.1:1 cannot be reached: nothing listens there; start iace govern" in text
    text = error(call("restore", node="n", reason="r"))
    assert re.search(r"is unknown whether .* idempotency_key '[0-9a-f-]{36}', which does not execute it twice", text)
    assert "idempotency_key 'mine'" in error(call("resume", reason="r", idempotency_key="mine"))


def test_another_version_of_the_daemon_is_detected(agent, daemon):
    """The message names the missing fields, with the remedy."""
    daemon.state = lambda: {"phase": "GOVERNING"}
    for name, lacking in (("state", "meaning"), ("journal", "journal")):
        text = error(agent()(name))
        assert f"the answer lacks {lacking}: it is not an IACE daemon, or one of another version" in text


@pytest.fixture
def recorded(tmp_path):
    """The daemon's telemetry: six nodes for 120 s, of which node-3 is at |g| 1.7 from 40 s to 100 s."""
    (tmp_path / "govern").mkdir()
    store = SqliteStore(tmp_path / "govern" / "telemetry.db")
    points = []
    for tick in range(120):
        points.append(Point("kpi.coherence", tick * NS, 0.95))
        for node in range(6):
            bad = node == 3 and 40 <= tick < 100
            points.append(Point(f"node.node-{node}.gravity", tick * NS, 1.7 if bad else 0.2))
    store.write(points)
    store.close()
    return tmp_path


@pytest.mark.usefixtures("recorded")
def test_a_backtest_has_the_changed_decisions(agent):
    """With a higher critical |g| the isolation is dropped, and the totals have the cost."""
    reply = answer(agent()("backtest_change", settings={"gravity.critical": 1.9}))
    recording = reply["recording"]
    assert [recording[name] for name in ("ticks", "first_s", "last_s", "nodes", "bad_rows")] == [120, 0.0, 119.0, 6, 0]
    assert (recording["used_share"], recording["notes"], recording["evidence"]) == (1.0, [], "recorded gravity")
    assert reply["changed"] == {"gravity.critical": {"before": 1.5, "after": 1.9}}
    assert (reply["totals_before"]["isolations"], reply["totals_after"]["isolations"]) == (1, 0)
    assert (reply["verdict"], reply["cost_node_s_after"]) == ("worse", 60.0)
    isolation = reply["only_before"][1]
    assert (isolation["at_s"], isolation["kind"], isolation["subject"]) == (42.0, "ISOLATION_INTENDED", "node-3")
    assert isolation["reason"] == "it is out of step with its peers"
    assert (reply["only_after"], reply["only_after_total"]) == ([], 0)
    assert reply["same_configuration_as_daemon"] is None
    assert reply["not_applied"]
    shorter = answer(agent()("backtest_change", settings={"gravity.critical": 1.9}, last="15s"))
    assert (shorter["recording"]["ticks"], shorter["verdict"]) == (15, "as good")
    longest = answer(agent()("backtest_change", settings={"gravity.critical": 1.9}, last="9" * 30 + "h"))
    assert longest["recording"]["ticks"] == 120


@pytest.mark.usefixtures("recorded")
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"plant.url": "http://elsewhere"}, "'plant.url' is not a setting that a backtest can change"),
        ({"gravity.critcal": 1.9}, "did you mean critical? (from `settings`)"),
        ({"gravity.critical": -1}, "gravity.critical: should be greater than"),
        ({"gravity.critical": 1.5}, "these settings already apply"),
        ({}, "settings\n  Dictionary should have at least 1 item"),
    ],
)
def test_a_backtest_accepts_only_settings_of_the_policy(agent, settings, message):
    """Files, addresses, unknown settings, values out of range and settings without effect are refused."""
    assert message in error(agent()("backtest_change", settings=settings))


def test_a_backtest_can_use_a_recording(agent, tmp_path):
    """A recording named on the command line replaces the daemon's telemetry."""
    rows = [f"{tick},,coherence,0.95" for tick in range(30)]
    rows += [f"{tick},n{node},gravity,0.2" for tick in range(30) for node in range(5)]
    path = tmp_path / "recorded.csv"
    path.write_text("time,node,metric,value\n" + "\n".join(rows) + "\n")
    reply = answer(agent(source=str(path))("backtest_change", settings={"kpi.coherence.healthy": 0.97}))
    assert reply["changed"] == {"kpi.coherence.healthy": {"before": 0.9, "after": 0.97}}
    assert (reply["recording"]["source"], reply["recording"]["nodes"]) == (str(path), 5)
    assert "no.csv cannot be read" in error(
        agent(source="no.csv")("backtest_change", settings={"gravity.critical": 1.9})
    )


def test_an_ambiguous_recording_can_be_explained(agent, tmp_path, monkeypatch):
    """The options of `iace backtest` resolve ambiguities of a file; with too little usable data there is no verdict."""
    path = tmp_path / "pods.csv"
    rows = [f"{tick},süd-{node},{node},0.2" for tick in range(30) for node in range(5)]
    path.write_text("\n".join(["time,pod,zone,gravity", *rows, "x,süd-1,1,9"]) + "\n", encoding="cp1252")
    change = {"gravity.critical": 1.9}
    assert "--as encoding=cp1252" in error(agent(source=str(path))("backtest_change", settings=change))
    connected = agent(source=str(path), reading=["encoding=cp1252", "node=pod"])
    recording = answer(connected("backtest_change", settings=change))["recording"]
    assert (recording["nodes"], recording["bad_rows"], recording["notes"][-1]) == (5, 1, "line 152: not a time: 'x'")
    monkeypatch.setattr("controller.commands.agents.tools.VALUES_MAX", 50)
    assert "use a shorter `last`" in error(connected("backtest_change", settings=change))
    path.write_text("time,node,gravity\n1,a,0.2\n2,a,0.2\n" + "x,a,0.2\n" * 8, encoding="utf-8")
    assert "no verdict: only 20 % of the recording could be used" in error(
        agent(source=str(path))("backtest_change", settings=change)
    )


def test_options_for_a_recording_need_a_recording(capsys):
    """`--as` is checked before the server starts."""
    assert main(["mcp", "--as", "node=pod"]) == 2
    assert "name it with --from" in capsys.readouterr().err
    assert main(["mcp", "--from", "some.csv", "--as", "colour=red"]) == 2
    assert "expected KEY=VALUE" in capsys.readouterr().err


def test_backtests_are_limited(agent, recorded, monkeypatch):
    """Too much of the past is refused before it is read, and so is a second backtest at the same time."""
    change = {"gravity.critical": 1.9}
    monkeypatch.setattr(agent_tools, "TICKS_MAX", 100)
    assert "120 ticks are more than 100" in error(agent()("backtest_change", settings=change))
    tool = agent_tools.Tools(None, BacktestSource(None, recorded, None))
    with tool._backtesting, pytest.raises(ToolError, match="another backtest is running"):
        tool.backtest_change(change, None)
    (recorded / "govern" / "telemetry.db").unlink()
    assert "start iace mcp with the --data-dir of the daemon" in error(agent()("backtest_change", settings=change))


def test_a_backtest_reports_its_progress(agent, recorded):
    """A client that requests progress receives it during the backtest."""
    reports = []

    async def talk():
        async def hear(completed, total, _message):
            reports.append((completed, total))

        async with Client(agent().server) as client:
            change = {"settings": {"gravity.critical": 1.9}}
            return await client.call_tool("backtest_change", change, progress_callback=hear)

    assert recorded
    answer(anyio.run(talk))
    assert reports == [(100, 360), (200, 360), (300, 360)]


def test_a_backtest_compares_its_configuration_with_the_daemons(agent, recorded):
    """The daemon's journal shows whether it runs with the configuration that a backtest starts from."""
    journal = Journal(recorded / "govern" / "journal.db")
    for kind, data, matches in (
        (EventKind.RUN_STARTED, {"epoch": 1, "config_sha256": fingerprint(Config())}, True),
        (EventKind.CONFIG_RELOADED, {"sha256": "ab" * 32, "changed": [], "by": "SIGHUP"}, False),
    ):
        journal.append([Event(kind, 0.0, data)], epoch=1, wall_time="2026-01-01T00:00:00Z")
        reply = answer(agent()("backtest_change", settings={"gravity.critical": 1.9}))
        assert reply["same_configuration_as_daemon"] is matches
    journal.close()


def test_documentation_can_be_read(agent):
    """There are a glossary, the project's pages with all runbooks, and a prompt that changes nothing."""
    server = agent().server

    async def talk():
        async with Client(server) as client:
            resources = {resource.uri: resource for resource in (await client.list_resources()).resources}
            texts = {}
            for uri in ("iace://glossary", "iace://docs/runbooks/IaceStorm.md", "iace://docs/proposal.schema.json"):
                (content,) = (await client.read_resource(uri)).contents
                texts[uri] = content.text
            prompt = await client.get_prompt("investigate", {"symptom": "coherence falls"})
            return resources, texts, prompt.messages[0].content.text, client.instructions

    resources, texts, prompt, instructions = anyio.run(talk)
    assert {
        "iace://docs/reference/model.md",
        "iace://docs/api.md",
        "iace://docs/report.schema.json",
    } <= resources.keys()
    assert resources["iace://docs/runbooks/IaceStorm.md"].mime_type == "text/markdown"
    assert "- SAFE_MODE: observes and alerts, but starts no action" in texts["iace://glossary"]
    assert "- `action_cost` (1): I_eff" in texts["iace://glossary"]
    assert texts["iace://docs/runbooks/IaceStorm.md"].startswith("# IaceStorm")
    assert json.loads(texts["iace://docs/proposal.schema.json"])["title"] == "IACE improvement proposal"
    assert "Investigate this symptom of the cluster that IACE governs: coherence falls" in prompt
    assert "Never guess" in instructions


def test_acting_needs_a_token_from_the_start(monkeypatch, tmp_path, capsys):
    """`--allow-act` without a token ends in 77 with the remedy; an empty token file in 78."""
    monkeypatch.delenv("IACE_TOKEN", raising=False)
    assert main(["mcp", "--allow-act"]) == 77
    reply = capsys.readouterr()
    assert "--allow-act needs an operator's token: give its file with --token-file" in reply.err
    assert reply.out == ""
    (tmp_path / "empty").touch()
    assert main(["mcp", "--allow-act", "--token-file", str(tmp_path / "empty")]) == 78
    assert "expected a file with one token and nothing else" in capsys.readouterr().err


def test_a_missing_library_is_reported(monkeypatch, capsys):
    """If the extra is not installed there is a message and 78, no traceback."""
    for name in [name for name in sys.modules if name.startswith("controller.commands.agents")]:
        monkeypatch.delitem(sys.modules, name)
    for name in [name for name in sys.modules if name.partition(".")[0] == "mcp"]:
        monkeypatch.setitem(sys.modules, name, None)
    assert main(["mcp"]) == 78
    reply = capsys.readouterr().err
    assert "the package mcp is not installed" in reply
    assert "pip install '.[agents]' in a checkout" in reply
    assert "pip install 'iace[agents]'" not in reply  # on the index that name is another's


@pytest.mark.process
def test_an_agent_and_a_daemon_over_standard_input_and_output(governing, tmp_path):
    """The real command with a real daemon: queries, actions, repetitions, refusals; standard error shows no token."""
    secret = TokenFile(tmp_path / FILE).create("agent", Role.OPERATOR)
    file = tmp_path / "agent.token"
    file.write_text(secret)
    command = f"-m controller mcp --api {governing} --allow-act --data-dir {tmp_path} --token-file {file}"
    parameters = StdioServerParameters(
        command=sys.executable, args=command.split(), cwd=tmp_path, env={"PYTHONWARNINGS": "error"}
    )

    async def talk():
        with (tmp_path / "log").open("w") as log:
            async with Client(stdio_client(parameters, errlog=log)) as client:

                async def ask(name, **arguments):
                    return await client.call_tool(name, arguments)

                results = {"nodes": await ask("nodes", limit=3), "kpis": await ask("kpis")}
                for name in ("nobody", "nobody again"):
                    results[name] = await ask("isolate", node="nobody", reason="a test", idempotency_key="k1")
                results["unpaused"] = await ask("resume", reason="a test")
                results["journal"] = await ask("journal", limit=100)
                return results

    until(lambda: ApiClient(governing, secret).get("api", "nodes")["nodes"])  # from its first tick on
    results = anyio.run(talk)
    assert len(answer(results["nodes"])["nodes"]) == 3
    assert {"coherence", "gas", "rsi"} <= {kpi["name"] for kpi in answer(results["kpis"])["kpis"]}
    assert "refused: there is no node nobody" in error(results["nobody"])
    assert error(results["nobody again"]).split(".")[0] == error(results["nobody"]).split(".")[0]
    assert "refused" in error(results["unpaused"])
    refused = [e["data"] for e in answer(results["journal"])["events"] if e["kind"] == "COMMAND_REFUSED"]
    assert [(data["asked"]["command"], data["by"]) for data in refused] == [("isolate", "agent"), ("resume", "agent")]
    assert secret not in (tmp_path / "log").read_text()
    assert not [text for text in map(str, results.values()) if secret in text]


def test_anomalies_are_listed_with_their_fields(agent, daemon):
    """The tool passes its filters on, and says whether anomalies can be found at present."""
    assert answer(agent()("anomalies"))["anomalies"] == daemon.found_anomalies
    daemon.outdated_because = "no answer"
    selected = answer(agent()("anomalies", severity="critical", last="1h"))
    assert (selected["anomalies"], selected["outdated"]) == (daemon.found_anomalies[:1], "no answer")
