"""Reports about a fleet use groups and requests, and no terms of a QECS cluster."""

import io
import re
from dataclasses import replace

import numpy as np
import pytest
from rich.console import Console
from server_records import with_isolations
from statuses import durable_state, status_of
from virtual_fleet import VirtualFleet

from controller.commands import tables
from controller.commands.screens.explanation import explanation as explanation_screen
from controller.commands.screens.services import one_service
from controller.commands.screens.status import status as status_screen
from controller.config.loader import load
from controller.config.settings import PrometheusSettings
from controller.fleet.readmission import describe_returns
from controller.loop.lifecycle import plant_connection
from controller.loop.run import Job, execute
from controller.proposals.expected_effects import NotReplayedError, SettingsReplay
from controller.runtime.clock import VirtualClock
from controller.views.report.event_text import plain_reason, vocabulary
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import Recorded, RunRecord
from controller.views.status import servers
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.groups import explained_cluster
from controller.views.status.services import services
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.prometheus_snapshot import snapshot
from metrics.export.exporter import Exporter
from metrics.fleet.assessor import FleetAssessor
from metrics.kpi import FLEET_CATALOGUE
from metrics.observation import BalancerNote
from state.action import ExemptionKind, Refusal
from state.journal.journal import restored
from state.journal.records import DurableState, Exemption, IsolationRequest, NodeRecord, ZoneShift
from state.machine.event import Event, EventKind, Phase
from state.machine.state_machine import PhaseMachine
from state.nodes.guards.guards import Guard
from testbed.real.fleet_nodes import with_servers

SETTINGS = {
    "plant": {"kind": "fleet", "url": "http://127.0.0.1:9"},
    "fleet": {
        "group": ["proxy"],
        "signals": {
            "errors": {"bad": 'answers_total{code="5xx"}', "of": "answers_total"},
            "slow": {"histogram": "took_seconds"},
        },
        "quiet_check_s": 0,
    },
}
FOREIGN = re.compile(
    r"\|g\||\\\|g\\\||cluster(?!_)|coheren|gravity.well|phase|ledger|\btick|epoch|dissonance|seed|scenario",
    re.IGNORECASE,
)
SLOW = (5, 1000, "slow", ["s3"], 0.98)


@pytest.fixture(scope="module")
def config():
    return load(None, SETTINGS)


def assessment_after(ticks, **fleet):
    """The last assessment after so many ticks of a fleet of eight."""
    plant, assessor = VirtualFleet(VirtualClock(), ["shop"], 8, **fleet), FleetAssessor()
    for _ in range(ticks):
        (observation,) = plant.observe()
        assessment = assessor.assess(observation)
    return assessment


def state_of(assessment, nodes=None, wells=(), **fields):
    """The state after a turn of the daemon; `nodes` has the fields of their records."""
    stored = restored(durable_state().as_plain() | {"nodes": nodes or {}}, daemon=True)
    state = durable_state(nodes=stored.nodes, stages=stored.stages, wells=set(wells), **fields)
    durable = replace(state, machine=PhaseMachine(daemon=True, phase=Phase.GOVERNING))
    record = RunRecord(
        "run", "fleet", "fleet", 8, 1, 0, "none", 0, dry_run=False, catalogue=FLEET_CATALOGUE, wall_started=""
    )
    return DaemonStatus(record=record, decided=status_of(state, assessment), durable=durable, assessment=assessment)


def drawn(renderable):
    console = Console(file=io.StringIO(), width=200)
    console.print(renderable)
    return console.file.getvalue()


def finish(config, directory, *, dry_run):
    """Run on a fleet with a slow server, and return the run, its output and its report."""
    output = io.StringIO()
    settings = {**SETTINGS, "schedule": {"ticks": 60}}
    with (
        pytest.MonkeyPatch.context() as patch,
        RunConsole(config.catalogue(), system="fleet", stream=output) as console,
    ):
        faults = [(45, 1000, "slow", ["s3"], 0.98)]
        fleet = lambda _, clock, **_options: VirtualFleet(clock, ["shop"], 8, faults)  # noqa: E731 - used once
        patch.setattr(plant_connection, "make_plant", fleet)
        finished = execute(
            Job(load(None, settings), None, directory / "data", directory / "report", dry_run=dry_run), console
        )
    return finished, output.getvalue(), (directory / "report" / "report.md").read_text(encoding="utf-8")


def test_report_and_console_use_the_terms_of_a_fleet(config, tmp_path):
    """The slow server is named with its figures, without terms of a QECS cluster."""
    finished, output, page = finish(config, tmp_path, dry_run=False)
    assert finished.outcome.code == 0
    (isolation,) = finished.document["isolations"]
    assert (isolation["node"], isolation["cluster"]) == ("s3", "shop")
    assert re.search(r"\| s3 \| shop \| slow: \d+ % of requests over 100 ms, peers 0.4 %; it helped \(slow: ", page)
    assert "the isolation of s3 helped (slow: " in output
    assert "8 servers in 1 group" in page
    assert "error_ratio (errors that servers report)" in page
    assert "s3 was isolated from " in output
    assert FOREIGN.findall(output) == []
    assert FOREIGN.findall(page) == []


def test_a_dry_run_reports_what_it_would_have_isolated(config, tmp_path):
    """The report has the reason, and does not claim that an isolation had no effect."""
    finished, output, page = finish(config, tmp_path, dry_run=True)
    assert finished.outcome.code == 50
    for text in (" ".join(output.split()), page):
        assert re.search(r"s3 would have been isolated: slow: \d+ % of requests", text)
        assert re.search(r"at the end \d+ % of requests were slow, above the limit of 10 %", text)
        assert "To let IACE isolate it, start " in text
        assert "did not end it" not in text
        assert FOREIGN.findall(text) == []
    assert "s3 looks bad" in finished.outcome.causes[-1]
    (proposal,) = finished.document["proposals"]
    assert "slow_ratio ended outside limits, and s3 was still clearly worse than its peers." in proposal["summary"]


def test_nodes_have_their_reason_as_a_sentence():
    """A bad node has the reason, a node without evidence too, and each signal is shown with the peers' value."""
    state = state_of(assessment_after(40, faults=[SLOW, (5, 1000, "silent", ["s5"], None)], held=[("s7", 3)]))
    by_name = {node["node"]: node for node in servers.nodes(state)}
    assert by_name["s3"]["why"] == "slow: 98 % of requests over 100 ms, peers 0.4 %; IACE drains it if this lasts"
    assert by_name["s5"]["why"] == "no data: no requests"
    assert by_name["s7"]["why"] == "drained, not by IACE"
    assert by_name["s1"]["why"] == "like its peers"
    assert by_name["s3"]["signals"][1] == {
        "signal": "slow",
        "own": pytest.approx(0.98),
        "peers": pytest.approx(0.004, abs=0.001),
        "text": "98 % of requests over 100 ms, peers 0.4 %",
        "everyone": pytest.approx((0.98 + 5 * 0.004) / 6),
        "without": pytest.approx(0.004),
        "effect": "17 % of all requests, and 0.4 % without it",
    }
    assert by_name["s1"]["signals"][0]["effect"] == ""
    state = state_of(state.assessment, blocked={"s3": "quorum"})
    text = drawn(explanation_screen(servers.explained(state, "s3")))
    assert "s3 not drained: too few servers would stay in service (isolation.quorum)" in text
    assert "errors: 0.4 % of requests answered with an error, peers 0.4 %" in text
    assert "peers 0.4 %; whole service 17 %, and 0.4 % without it" in " ".join(text.split())
    group = {"cluster": explained_cluster(state, "shop"), "system": "fleet"}
    assert "shop: 8 servers, 1 out" in drawn(explanation_screen(group))
    assert FOREIGN.findall(text + drawn(tables.nodes(list(by_name.values()), 8, "fleet"))) == []


def test_the_explanation_of_a_probation_has_the_share_of_requests():
    """It is mentioned only while the node is in service."""
    assessment = assessment_after(40)
    reduced = np.array([name in ("s1", "s2") for name in assessment.topology.nodes])
    assessment = with_servers(assessment, partly=reduced)
    record = {
        "status": "probation",
        "since_s": 1035.0,
        "until_s": 0.0,
        "offences": 1,
        "flapping": False,
        "by": "policy",
    }
    state = state_of(assessment, nodes={"s1": record, "s3": record})
    why = {node["node"]: node["why"] for node in servers.nodes(state)}
    assert why["s1"] == f"{why['s3']}, with a part of its requests"
    assert why["s3"].startswith("readmitted, on probation since ")


def test_the_balancers_note_on_a_node_has_a_remedy():
    """`iace restore` is recommended only for IACE's own isolations; requests to drained nodes are reported."""
    assessment = assessment_after(40, held=[("s6", 3), ("s7", 3)])
    notes = {
        "s6": BalancerNote("in maintenance at HAProxy, not by IACE", "Enable s6 there"),
        "s7": BalancerNote("still gets requests as api/s7", "Drain api/s7"),
    }
    assessment = with_servers(assessment, notes=notes)
    record = {"status": "isolated", "since_s": 1.0, "until_s": 9.0, "offences": 1, "flapping": False, "by": "policy"}
    record |= {"isolated_s": 1.0, "backoff_s": 60.0}
    state = state_of(assessment, nodes={"s7": record})
    by_others, by_iace = (servers.explained(state, name)["node"] for name in ("s6", "s7"))
    assert (by_others["why"], by_others["balancer_note"]["to_do"]) == (notes["s6"].text, notes["s6"].to_do)
    assert by_others["to_do"] == notes["s6"].to_do
    assert "iace restore s7" in by_iace["to_do"]
    assert by_iace["why"].startswith("drained by IACE")
    for text in (notes["s7"].text, notes["s7"].to_do):
        assert text in drawn(explanation_screen({"node": by_iace, "system": "fleet"}))
        assert text in drawn(status_screen({"out_nodes": [by_others, by_iace]}))


ISOLATED = {"status": "isolated", "since_s": 1.0, "until_s": 9.0, "offences": 1, "flapping": False, "by": "policy"}
ISOLATED |= {"isolated_s": 1.0, "backoff_s": 60.0}


@pytest.mark.parametrize(("new", "is_named"), [(["s5", "s6", "s7"], True), (["s5", "s6"], False)])
def test_rollout_is_named_if_only_its_servers_are_bad(new, is_named):
    """Otherwise the advice is about an isolated server, and not about one that is out for another reason."""
    assessment = assessment_after(40, held=[("s5", 3), ("s6", 3), ("s7", 3)])
    assessment = with_servers(assessment, rollbacks=dict.fromkeys(new, "kubectl rollout undo"))
    (service,) = services(state_of(assessment, nodes={"s6": ISOLATED, "s7": ISOLATED}))
    assert ("kubectl rollout undo" in service["to_do"], "Repair s6" in service["to_do"]) == (is_named, not is_named)


@pytest.mark.parametrize(("new", "is_named"), [(["s7"], True), (["s4", "s5", "s6", "s7"], False)])
def test_rollout_is_named_at_its_first_bad_server(new, is_named):
    """One bad server among many healthy new ones has a fault of its own."""
    assessment = assessment_after(40, held=[("s7", 3)])
    assessment = with_servers(assessment, rollbacks=dict.fromkeys(new, "kubectl rollout undo"))
    (service,) = services(state_of(assessment, nodes={"s7": ISOLATED}))
    assert ("kubectl rollout undo" in service["to_do"]) is is_named


def test_server_that_will_be_deleted_is_not_said_to_return():
    """It is explained by its short name also after it is gone."""
    assessment = assessment_after(40, held=[("s7", 3)])
    assessment = with_servers(assessment, disposable=frozenset({"s7"}))
    state = state_of(assessment, nodes={"s7": ISOLATED})
    node = servers.explained(state, "s7")["node"]
    screen = drawn(status_screen({"out_nodes": [node]}))
    for text, words in ((node["why"], "being replaced"), (node["does"], "deletes it"), (screen, "does not return")):
        assert (words in text, "healthy" in text) == (True, False)
    refusal = {"rule": "restore", "because": "it can return in 46 s"}
    assert "can return" not in drawn(explanation_screen({"node": node, "not_done": [refusal]}))
    state.index.isolations["shop/gone"] = {"reason": "errors"}
    assert state.node("gone") == "shop/gone"


def test_a_cluster_is_described_in_its_own_terms():
    """A QECS cluster has clusters and |g|."""
    assert vocabulary("qecs 1.5").gravity == "gravity"
    assert vocabulary("qecs 1.5").sizes(50, 7) == "50 nodes in 7 clusters"
    assert vocabulary("fleet").sizes(8, 1) == "8 servers in 1 group"


def test_a_scrape_has_the_cause_of_each_drain(config):
    """The cause is the policy, an operator or something else, and each share comes with the peers' value."""
    assessment = assessment_after(40, faults=[SLOW], held=[("s6", 3), ("s7", 3), ("s8", 3)])
    record = RunRecord(
        "run", "fleet", "fleet", 8, 1, 0, "none", 0, dry_run=False, catalogue=FLEET_CATALOGUE, wall_started=""
    )
    state = DurableState(PhaseMachine(daemon=True))
    state.nodes = {"s7": NodeRecord(1.0), "s8": NodeRecord(1.0, by="ada")}
    with_isolations(state)
    for number, (node, by) in enumerate([("s7", "policy"), ("s8", "ada")]):
        data = {"node": node, "by": by, "components": {"errors": 0.1, "slow": 8.0}}
        record.events.append(Recorded(number, "", Event(EventKind.ISOLATION_INTENDED, 1.0, data)))
    figures = snapshot(
        Meter(config), record, config, state=state, status=status_of(state, assessment), assessment=assessment
    )
    exporter = Exporter()
    exporter.publish(figures)
    text = exporter.scrape().body.decode()
    assert re.findall(r"^iace_node_out\{(.*)\} 1.0$", text, re.MULTILINE) == [
        'by="others",cluster="shop",node="s6",reason=""',
        'by="policy",cluster="shop",node="s7",reason="slow"',
        'by="person",cluster="shop",node="s8",reason=""',
    ]
    own = re.compile(r'^iace_node_bad_ratio\{cluster="shop",node="s3",signal="(\w+)"\} (\S+)$', re.MULTILINE)
    shares = dict(own.findall(text))
    assert {name: float(share) for name, share in shares.items()} == pytest.approx({"errors": 0.004, "slow": 0.98})
    assert "iace_error_ratio 0.004" in text
    everyone = float(
        re.search(r'^iace_signal_bad_ratio\{kpi="slow_ratio",signal="slow"\} (\S+)$', text, re.MULTILINE)[1]
    )
    without_node = re.search(
        r'^iace_signal_bad_without_node_ratio\{.*node="s3",signal="slow"\} (\S+)$', text, re.MULTILINE
    )
    assert (everyone, float(without_node[1])) == pytest.approx(((0.98 + 4 * 0.004) / 5, 0.004))
    samples = [line for line in text.splitlines() if not line.startswith("#")]
    assert [line for line in samples if re.search(r"tokens|lambda1|coherence|direction", line)] == []
    assert 'iace_isolations_total{reason="slow"} 0.0' in samples


def test_only_the_worst_servers_have_separate_series(config):
    """The number of series is limited, whatever the size of the fleet."""
    assessment = assessment_after(40, faults=[SLOW])
    record = RunRecord(
        "run", "fleet", "fleet", 8, 1, 0, "none", 0, dry_run=False, catalogue=FLEET_CATALOGUE, wall_started=""
    )
    config = config.model_copy(update={"prometheus": PrometheusSettings(node_series_max=1)})
    figures = snapshot(Meter(config), record, config, status=status_of(None, assessment), assessment=assessment)
    assert [node.node for node in figures.node_samples] == ["s3"]
    assert np.isfinite(figures.node_samples[0].gravity)


def test_settings_of_a_fleet_are_not_replayed(config):
    """A run records no requests, so there is nothing to replay: the proposal has the reason, and the run continues."""
    rehearsal = SettingsReplay(lambda _: pytest.fail("nothing is read"), config, nodes=8, tick_s=1.0)
    with pytest.raises(NotReplayedError, match="use iace backtest"):
        rehearsal.compare({"isolation.quorum": 2})


REDUCED = ISOLATED | {"weight_share": 0.1}


def test_a_lower_weight_is_a_state_of_its_own():
    """The server is neither out of service nor bad and left alone, in the status, the explanation and the table."""
    state = state_of(assessment_after(40, faults=[SLOW]), nodes={"s3": REDUCED})
    explained, (service,) = servers.explained(state, "s3"), services(state)
    assert (explained["node"]["status"], service["out"], service["reduced"]) == ("reduced", 0, 1)
    assert (servers.out_nodes(state, 9), servers.bad_nodes(state)) == ([], [])
    status = {"system": "fleet", "services": [service], "service_counts": {"total": 1}}
    for view in (status_screen(status), explanation_screen(explained), one_service(service)):
        assert "s3 gets 10 % of its requests" in drawn(view)


def test_a_server_that_is_bad_on_probation_is_called_bad():
    """Its probation says less than its measurements."""
    state = state_of(assessment_after(40, faults=[SLOW]), nodes={"s3": ISOLATED | {"status": "probation"}})
    node = servers.explained(state, "s3")["node"]
    assert (node["why"][:10], node["to_do"][:10]) == ("slow: 98 %", "Repair s3.")


def with_three_out(**plain):
    """The state of a fleet in which s3 is slow, s5 and s6 are down, and s7 is drained."""
    assessment = assessment_after(40, faults=[SLOW], held=[("s5", 3), ("s6", 3), ("s7", 3)])
    notes = dict.fromkeys(("s5", "s6"), BalancerNote("down", "Repair it", fails_check=True))
    assessment = with_servers(assessment, notes=notes)
    return state_of(assessment, **plain)


@pytest.mark.parametrize("wells", [[], ["shop"]])
def test_each_kind_of_problem_has_its_step(wells):
    """A bad server that gets requests is named, also if its group is bad, and its figures are not called current."""
    (service,) = services(with_three_out(nodes={"s3": REDUCED, "s7": ISOLATED}, wells=wells))
    assert re.search(r"s3 gets 10 % of its requests \(.*, when it was found\)", service["problem"])
    assert wells or service["worst_nodes"][:2] == ["s3", "s7"]
    status = drawn(status_screen({"system": "fleet", "services": [service], "service_counts": {"total": 1}}))
    steps = [step.strip() for step in status.partition("to do now\n")[2].splitlines()[:3]]
    first = ["Look for ", "Repair s3"] if wells else ["Repair s3", "Repair s7"]
    assert [step[:9] for step in steps[:2]] == first
    assert steps[2] == "Start or repair s5, s6; the load balancer readmits them when their checks pass"


@pytest.mark.parametrize(("nodes", "which"), [({}, "no server"), ({"s7": ISOLATED}, "no further server")])
def test_a_bad_group_does_not_deny_an_earlier_isolation(nodes, which):
    """The line of a service says that IACE isolates none only if none is isolated."""
    (service,) = services(with_three_out(nodes=nodes, wells=["shop"]))
    assert f"IACE drains {which}, because" in service["problem"]


def test_a_server_is_not_called_healthy_while_most_requests_fail():
    """It is suspect even if its peers fail as well, and no isolation is announced."""
    failing = (5, 1000, "errors", [f"s{number}" for number in range(1, 9)], 0.8)
    node = servers.explained(state_of(assessment_after(40, faults=[failing])), "s3")["node"]
    assert node["status"] == "suspect"
    assert re.fullmatch(r"like its peers, but \d+ % of its requests fail", node["why"])
    assert node["does"].startswith("leaves it in service")


def test_no_isolation_is_announced_in_a_bad_group():
    """The service's line says that IACE isolates none."""
    why = servers.explained(with_three_out(wells=["shop"]), "s3")["node"]["why"]
    assert why.endswith("IACE leaves it in service: its group is bad as a whole")


@pytest.mark.parametrize(("owner", "expected"), [("policy", "weights, so it is exempt"), ("ann", "has exempted it")])
def test_an_automatic_exemption_has_its_reason(owner, expected):
    """An operator who has changed a weight has not asked for an exemption."""
    exemption = Exemption(ExemptionKind.VETO, owner, "an operator has changed the weights", 0.0, 3600.0)
    state = with_three_out(exemptions={"s3": exemption})
    refused = replace(state.decided.servers["s3"], refusal=Refusal("isolate", Guard.VETO, "s3", 0.0, 0.0, 0.0))
    state = replace(state, decided=replace(state.decided, servers={**state.decided.servers, "s3": refused}))
    assert expected in servers.explained(state, "s3")["node"]["why"]


def test_a_weight_that_returned_without_a_recovery_is_explained():
    """The server is not said to have been isolated either."""
    state = state_of(assessment_after(40), nodes={"s3": REDUCED | {"status": "probation"}})
    data = {"node": "s3", "reason": "others are busy", "outage": True, "still_bad": 0.4}
    vars(state)["changes"] = [(1.0, Recorded(1, "", Event(EventKind.RESTORATION_INTENDED, 1.0, data)))]
    node = servers.explained(state, "s3")["node"]
    assert node["why"].endswith("it got its full weight back while still bad: others are busy")
    assert "lowers its weight again" in node["does"]
    assert describe_returns({"s3": 0.0}, "iace release", ["s3"])[0].startswith("s3 still has a lower weight")


@pytest.mark.parametrize(("system", "outlook"), [("fleet", "with real requests"), ("qecs", "fault is still visible")])
def test_an_isolated_server_of_a_fleet_is_tried_again(system, outlook):
    """It gets no requests that could show its health, so its figures are old."""
    state = {"system": system, "alert": {}, "out_nodes": [{**ISOLATED, "node": "s3", "reason": "errors: 53 %"}]}
    text = drawn(explanation_screen(state))
    assert (outlook in text, "53 % (when it was found)" in text) == (True, system == "fleet")


@pytest.mark.parametrize(("name", "command"), [("requests", "iace approve shop"), ("zones", "iace restore shop")])
def test_a_bad_zone_has_its_command(name, command):
    """While it waits for approval, and while IACE moves its requests away."""
    records = {
        "requests": IsolationRequest("errors", 1.0, 61.0, "", "shop", servers=["s1"]),
        "zones": ZoneShift("", "policy", "errors", 1.0, "errors", 0.3),
    }
    state = state_of(assessment_after(40), **{name: {"shop": records[name]}})
    (service,) = services(state)
    assert "the zone shop" in service["problem"]
    assert service["to_do"].endswith(command)
    assert explained_cluster(state, "shop")["to_do"].endswith(command)


def test_the_log_says_why_a_lower_weight_ends_early(config):
    """Otherwise it would only say that the server gets all its requests again."""
    output, data = io.StringIO(), {"node": "s3", "reason": "others are busy", "weight_share": 0.1}
    with RunConsole(config.catalogue(), system="fleet", stream=output) as console:
        for facts in ({}, {"outage": True, "still_bad": 0.4}):
            console.event(Event(EventKind.RESTORATION_INTENDED, 1.0, data | facts))
    (line,) = output.getvalue().splitlines()
    assert line.endswith("restoring the weight of s3 although 40 % of its requests are still bad: others are busy")


def test_a_lower_weight_names_the_limit_behind_it():
    """Status and explanation say why the server is not isolated."""
    state = state_of(assessment_after(40, faults=[SLOW]), nodes={"s3": REDUCED})
    data = {"node": "s3", "reason": "slow", "instead_of": "quorum"}
    state.record.events.append(Recorded(1, "", Event(EventKind.ISOLATION_INTENDED, 0.0, data)))
    status = {"system": "fleet", "services": services(state), "service_counts": {"total": 1}}
    for view in (status_screen(status), explanation_screen(servers.explained(state, "s3"))):
        assert plain_reason("quorum") in drawn(view)
