"""Each guard of isolations, returns and the whole controller refuses just beyond its limit, and agrees just within it.

The checks are called directly, without a governor. The guards of repairs are tested with the other rules of repairs.
"""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from cookie_site import FAULT_S, cookie_site, session_guard
from governor_stage import topology_of
from server_records import in_stage, with_isolations

from controller.simulation.world import SimulatedServers, reading_of
from metrics.figures import Account
from metrics.observation import NO_SERVERS, MissingData
from state.action import ExemptionKind
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.cluster_records import ClusterFigures, ClusterHarm
from state.journal.records import (
    DurableState,
    Exemption,
    HealingRecord,
    IneffectiveIsolation,
    Intent,
    IntentKind,
    NodeRecord,
    PauseRecord,
    ServiceRecord,
)
from state.machine.event import Phase
from state.machine.server_machine import Stage
from state.machine.state_machine import PhaseMachine
from state.nodes.capacity.room import Limit
from state.nodes.capacity.watch import Choice
from state.nodes.evidence.bad_nodes import BadNodeDetector
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.failed_actions import FailedAction
from state.nodes.evidence.second_comparison import Comparison
from state.nodes.guards import guards
from state.nodes.guards.candidate import Candidate, Origin, ReturnCandidate, Situation, Turn
from state.nodes.guards.guards import Conditions, Guard
from state.nodes.isolation import IsolationPolicy, Mode, budget_state
from state.nodes.reduction import Recovery
from testbed.simulated.queueing_servers import Client

NOW_S = 1000.0
SINCE_A_MINUTE = PauseRecord("ops", "a release", NOW_S - 60, NOW_S + 60)


def isolation(
    *,
    origin=Origin.DETECTOR,
    servers=10,
    services=1,
    score=4.0,
    cluster_score=0.2,
    bad_ticks=3,
    up_s=math.inf,
    load=None,
    silent_peers=0,
    is_fleet=True,
    has_room=True,
    limit=Limit.QUEUES,
    is_settling=False,
    may_be_client=False,
    comparison=None,
    follows_peer=False,
    has_backup=False,
    replaces_first=False,
    loses_sessions=False,
    failed_ago_s=math.inf,
    stopped_by=None,
    commits=None,
    state=None,
    **settings,
):
    """The guard that refuses to drain n0, which has errors; None if all agree. `state` has durable records."""

    class Servers(SimulatedServers):
        def up_s(self, _node):
            return up_s

        def load(self):
            return load and np.array(load)

        @property
        def counts(self):
            silent = frozenset(f"n{number + 1}" for number in range(silent_peers))
            return replace(super().counts, missing_data=(MissingData(silent, "no answers", ""),))

        def server_account(self, _node, _window):
            return Account(window_s=5.0, good=0.0, bad=0.0)

        def latest_rates(self, _signal):
            return np.array([3.0]), np.array([10.0])

        def parts(self, _node):
            return {"errors": score}

        def figures(self, _node):
            return (SimpleNamespace(signal="errors", share=True, own=0.3, peers=0.0, kpi="error_ratio"),)

    count = servers * services
    topology = topology_of(count, services)
    if services > 1:
        topology = replace(topology, services=topology.clusters, service_of=topology.cluster_of)
    all_nodes = np.ones(count, bool)
    findings = reading_of(1, np.array([score] + [0.2] * (count - 1)), all_nodes, services)
    findings = replace(findings, cluster_gravity=np.full(services, cluster_score))
    if is_fleet:
        findings = Servers(**{name: getattr(findings, name) for name in findings.__match_args__})
    backups = replace(NO_SERVERS, has_backup=frozenset({"n0"} if has_backup else ()))
    reported = replace(backups, losing_sessions=frozenset({"n0"} if loses_sessions else ()))
    window = SimpleNamespace(commits=np.full((3, count), commits), invalid=np.zeros((3, count)))
    work = None if commits is None else SimpleNamespace(window=lambda _ticks: window)
    part = ServicePart(NodeView(topology, findings, all_nodes, NOW_S, servers=reported, work=work))

    policy = IsolationPolicy(**settings)
    evidence = Evidence(BadNodeDetector(policy))
    evidence.failed_actions.add(Intent("key", IntentKind.ISOLATE, "n0", 0.0, 0.0), "refused", NOW_S - failed_ago_s)
    evidence.comparisons = SimpleNamespace(compare=lambda *_: comparison)
    for _ in range(bad_ticks):
        evidence.detector.count(part.view)
    capacity = SimpleNamespace(
        best_share=lambda *_: Choice(0.0 if has_room else 1.0, limit, is_waiting=is_settling),
        may_serve_a_broken_client=lambda *_: may_be_client,
    )
    draft = Draft(with_isolations(DurableState(PhaseMachine(daemon=True), **(state or {}))), NOW_S)
    budget = budget_state(policy, draft.state, part, assessed=servers, at_s=NOW_S)
    situation = Situation(policy, draft, part, evidence, capacity, budget, stopped_by)
    refusal = guards.forbid(Candidate(situation, 0, origin, follows_peer=follows_peer, replaces_first=replaces_first))
    return refusal and refusal.guard


def flooded(for_s):
    """The guard that keeps a server with cookies in service, after a client has sent it broken requests for so long."""
    site = cookie_site("")
    site.servers.add_client(Client(20.0, status=500, server="web1"), FAULT_S, FAULT_S + for_s)
    server = site.run(FAULT_S + for_s).governor.status().servers["web1"]
    return None if site.state.out_of_service() else server.refusal.guard


def readmission(*, record=None, stopped_by=None, **facts):
    """The guard that refuses to readmit a server that has been out for a minute; None if all agree."""
    record = NodeRecord(NOW_S - 60, isolated_s=NOW_S - 60, **(record or {}))
    refusal = guards.forbid_return(ReturnCandidate("n0", record, IsolationPolicy(), NOW_S, stopped_by, **facts))
    return refusal and refusal.guard


def any_action(*, phase=Phase.GOVERNING, pause=None, sensors_doubted=False, **facts):
    """The first guard that forbids all actions; None if none does."""
    conditions = Conditions(
        SimpleNamespace(phase=phase, pause=pause),
        SimpleNamespace(sensors_doubted=sensors_doubted),
        is_governing=phase is Phase.GOVERNING,
        in_storm=False,
        is_stale=False,
        is_closing=False,
        can_isolate=True,
        is_dry_run=False,
    )
    return next(iter(guards.stopping_guards(replace(conditions, **facts))), None)


def confirmation(*, bad_ticks, is_drifting=True, is_out_of_lock=False):
    """`Guard.DRIFT` if the detector does not confirm a QECS node that has looked bad for so long; else None."""
    all_nodes = np.ones(5, bool)
    findings = reading_of(1, np.array([4.0, 0.2, 0.2, 0.2, 0.2]), all_nodes, 1)
    view = NodeView(topology_of(5, 1), findings, all_nodes, NOW_S)
    detector = BadNodeDetector(IsolationPolicy())
    for _ in range(bad_ticks):
        detector.count(view, drifting=all_nodes & is_drifting, is_out_of_lock=is_out_of_lock)
    assert detector.confirmed()[0] != detector.awaiting_healing()[0]
    return Guard.DRIFT if detector.awaiting_healing()[0] else None


def drained(count, *, first=1, ago_s=59.0):
    record = NodeRecord(NOW_S - ago_s, isolated_s=NOW_S - ago_s)
    return {"state": {"nodes": {f"n{first + number}": record for number in range(count)}}}


def on_probation(others):
    return {
        "state": {
            "nodes": {**others["state"]["nodes"], "n0": NodeRecord(NOW_S)},
            "stages": {"n0": in_stage(Stage.PROBATION)},
        }
    }


def in_flight(node):
    return {"state": {"intents": {"key": Intent("key", IntentKind.RESTORE, node, NOW_S, NOW_S + 10)}}}


def exempt(kind, *, begins_in_s=0.0, ends_in_s=1.0):
    return {"state": {"exemptions": {"n0": Exemption(kind, "ops", "", NOW_S + begins_in_s, NOW_S + ends_in_s)}}}


def ineffective(node="n0", *, signal="errors", group="c0"):
    earlier = IneffectiveIsolation(group, [signal], NOW_S - 9, NOW_S + 9, 0.1, 0.1, 0.01, back_s=NOW_S - 1)
    return {"state": {"spared": {node: earlier}}}


def needed(node="n0"):
    harm = ClusterHarm(ClusterFigures(260.0, 216.0, {}, {}), None, 14.0, 0.46)
    earlier = IneffectiveIsolation("c0", ["work"], NOW_S - 9, NOW_S + 9, 0.09, 0.17, 0.0, cluster_harm=harm)
    return {"state": {"spared": {node: earlier}}}


def rolled_back(acts_for_s):
    return {"commits": 5.0, "state": {"healing": HealingRecord(0.1, 0.0, acts_until_s=NOW_S + acts_for_s)}}


def tokens(count):
    return {"state": {"tokens": count, "tokens_at_s": NOW_S}}


def loads(value, *, missing=0):
    return {"load_max": 0.625, "load": [value] * (10 - missing) + [math.nan] * missing}


ORDERED = {"origin": Origin.OPERATOR}
APPROVED = {"origin": Origin.APPROVAL}
DEPLOYED = {"state": {"services": {"": ServiceRecord(deployment=SINCE_A_MINUTE)}}, "up_s": 59.0}
TO_BACKUP = {"origin": Origin.BACKUP, "has_backup": True, "servers": 2}
OUTDATED = {"comparison": Comparison("errors", 0.3, 0.3, holds=False)}
RECOVERED = {"recovery": Recovery(requests=5.0, share=0.1, limit=0.1)}
ITS_TURN = Turn(position=0, is_due=True, problems=1, problems_before=1)

# Each row has a guard, the question, the facts that make this guard refuse, and the change after which all agree.
CASES = [
    (Guard.NOT_BAD, isolation, {**APPROVED, "bad_ticks": 2}, {"bad_ticks": 3}),
    (Guard.NOT_BAD, isolation, APPROVED | drained(1, first=0), drained(1)),
    (Guard.IN_FLIGHT, isolation, in_flight("n0"), in_flight("n1")),
    (Guard.IN_FLIGHT, isolation, ORDERED | drained(1, first=0), drained(1)),
    (Guard.VETO, isolation, exempt(ExemptionKind.VETO), exempt(ExemptionKind.VETO, ends_in_s=0)),
    (Guard.VETO, isolation, ORDERED | exempt(ExemptionKind.VETO), {"state": None}),
    (
        Guard.MAINTENANCE,
        isolation,
        exempt(ExemptionKind.MAINTENANCE),
        exempt(ExemptionKind.MAINTENANCE, begins_in_s=0.5),
    ),
    (Guard.DEPLOYMENT, isolation, DEPLOYED, {"up_s": 60.0}),
    (Guard.DEPLOYMENT, isolation, DEPLOYED, ORDERED),
    (Guard.BOUND_REQUESTS, isolation, {"routes_by_key": True}, {"keys_may_move": True}),
    (Guard.BOUND_REQUESTS, isolation, {"routes_by_key": True}, ORDERED),
    (Guard.NO_HELP, isolation, ineffective(), ineffective(signal="slow")),
    (Guard.NO_HELP, isolation, ineffective("n1"), ineffective("n1", group="c1")),
    (Guard.NO_HELP, isolation, ineffective(), ORDERED),
    (Guard.NEEDED_NODE, isolation, needed(), needed("n1")),
    (Guard.NEEDED_NODE, isolation, needed(), ORDERED),
    (Guard.LATE_TRIAL, isolation, rolled_back(1.0), rolled_back(0.0)),
    (Guard.LATE_TRIAL, isolation, rolled_back(1.0), {"commits": 0.0}),
    (Guard.LATE_TRIAL, isolation, rolled_back(1.0), ORDERED),
    (Guard.OUTDATED, isolation, OUTDATED, {"comparison": Comparison("errors", 0.3, 0.1, holds=True)}),
    (Guard.OUTDATED, isolation, APPROVED | OUTDATED, ORDERED),
    (Guard.CLUSTER_WELL, isolation, {"is_fleet": False, "cluster_score": 1.6}, {"cluster_score": 1.5}),
    (Guard.CLUSTER_WELL, isolation, {"is_fleet": False, "cluster_score": 1.6}, {"is_fleet": True}),
    (Guard.BUDGET_CLUSTER, isolation, {"servers": 8, "fraction_max": 1.0, **drained(2)}, {"servers": 9}),
    (Guard.BUDGET_CLUSTER, isolation, ORDERED | drained(3), drained(2)),
    (Guard.BUDGET_FRACTION, isolation, {"servers": 9, **drained(2)}, {"servers": 10}),
    (Guard.BUDGET_ABSOLUTE, isolation, {"absolute_max": 1, **drained(1)}, {"absolute_max": 2}),
    (Guard.BUDGET_ABSOLUTE, isolation, {"absolute_max": 0}, {"absolute_max": None}),
    (Guard.QUORUM, isolation, {"quorum": 9, **drained(1)}, {"quorum": 8}),
    (Guard.EVIDENCE_NODES, isolation, {"servers": 4}, {"servers": 5}),
    (Guard.RATE, isolation, tokens(0.99), tokens(1.0)),
    (Guard.LOAD_UNKNOWN, isolation, loads(0.1, missing=5), loads(0.1, missing=4)),
    (Guard.LOAD, isolation, loads(0.57), loads(0.5625)),
    (Guard.LOAD, isolation, loads(0.57, missing=4), loads(0.5625, missing=4)),
    (Guard.ADDED_ERRORS, isolation, {"may_be_client": True}, {"may_be_client": False}),
    (Guard.SILENT_PEERS, isolation, {"silent_peers": 3}, {"silent_peers": 2}),
    (Guard.LOOK_AGAIN, isolation, {"follows_peer": True, "score": 3.0}, {"score": 3.01}),
    (Guard.CAPACITY_PENDING, isolation, {"has_room": False, "is_settling": True}, {"has_room": True}),
    (Guard.OBSERVE_ONLY, isolation, {"mode": Mode.OBSERVE}, ORDERED),
    (Guard.APPROVAL, isolation, {"mode": Mode.APPROVE}, APPROVED),
    (Guard.APPROVAL, isolation, TO_BACKUP, {"backup_mode": Mode.ACT}),
    (Guard.MINUTE_RATE, isolation, {"services": 2, **drained(10, first=10)}, drained(9, first=10)),
    (Guard.MINUTE_RATE, isolation, {"services": 2, **drained(10, first=10)}, drained(10, first=10, ago_s=60)),
    (Guard.MINUTE_RATE, isolation, {"services": 21, **drained(10, first=10)}, {"services": 22}),
    (Guard.MINUTE_RATE, isolation, {"services": 2, **drained(10, first=10)}, on_probation(drained(10, first=10))),
    (Guard.DRAIN_FAILED, isolation, {"failed_ago_s": 1.9}, {"failed_ago_s": 2.0}),
    (Guard.DRAIN_FAILED, isolation, {"failed_ago_s": 0.0}, ORDERED),
    (Guard.RETURN_FAILED, readmission, {"failure": FailedAction("refused", 1, NOW_S + 1)}, {"failure": None}),
    (Guard.RETURN_DEPLOYMENT, readmission, {"may_be_deployed": True}, {"may_be_deployed": False}),
    (Guard.STILL_DOWN, readmission, {"is_down": True}, {"is_down": False}),
    (Guard.TAKEOVER_HIDDEN, readmission, {"may_be_taken_over": True}, {"may_be_taken_over": False}),
    (Guard.BACKUP_SERVES, readmission, {"displaces_backup": True}, {"displaces_backup": False}),
    (Guard.NOT_PROBED, readmission, {"awaits_probe": True}, {"awaits_probe": False}),
    (Guard.HOST_TRIAL, readmission, {"untried_host": "10.0.0.1"}, {"untried_host": ""}),
    (Guard.PROBATION_UNSAFE, readmission, {"drain_obstacle": "no reload is left"}, {"drain_obstacle": ""}),
    (Guard.PROBATION_UNSAFE, readmission, {"spare_tokens": 0.99}, {"spare_tokens": 1.0}),
    (Guard.REPLACEMENTS, isolation, {"replaces_first": True, **drained(3)}, drained(2)),
    (Guard.CAPACITY, isolation, {"has_room": False}, {"replaces_first": True}),
    (Guard.BUDGET_ABSOLUTE, isolation, {"replaces_first": True, "absolute_max": 0}, {"absolute_max": 1}),
    (Guard.CAPACITY, isolation, {"has_room": False}, ORDERED),
    (Guard.CAPACITY, isolation, {**APPROVED, "has_room": False}, {"has_room": True}),
    (Guard.CAPACITY_UNKNOWN, isolation, {"has_room": False, "limit": Limit.UNKNOWN_LOAD}, {"has_room": True}),
    (Guard.CAPACITY_UNDONE, isolation, {"has_room": False, "limit": Limit.RECENT_UNDO}, {"has_room": True}),
    (Guard.PAUSED, isolation, {"stopped_by": Guard.PAUSED}, {"stopped_by": None}),
    (Guard.AWAITS_PROOF, flooded, {"for_s": 18.0}, {"for_s": 24.0}),
    (Guard.ENDS_SESSIONS, isolation, {"loses_sessions": True}, {"origin": Origin.OPERATOR}),
    (Guard.SESSION_PRICE, session_guard, {"session_price_s": 101.0}, {"session_price_s": 90.0}),
    (Guard.SESSIONS_KEPT, session_guard, {"moves_sessions": False}, {"moves_sessions": True}),
    (Guard.FAULT_UNPROVEN, session_guard, {"fault": "5 % errors", "session_price_s": 0.0}, {"fault": "60 % errors"}),
    (Guard.DRIFT, confirmation, {"bad_ticks": 3}, {"is_drifting": False}),
    (Guard.DRIFT, confirmation, {"bad_ticks": 89}, {"bad_ticks": 90}),
    (Guard.DRIFT, confirmation, {"bad_ticks": 90, "is_out_of_lock": True}, {"is_out_of_lock": False}),
    (Guard.UNDER_REPAIR, readmission, {"is_under_repair": True}, {"is_under_repair": False}),
    (Guard.FLAPPING, readmission, {"record": {"flapping": True}}, {"record": None}),
    (Guard.NOT_CLEAN, readmission, {"is_clean": False}, {"is_clean": True}),
    (Guard.EVIDENCE_TICKS, readmission, {"recovery": Recovery(requests=4.9, share=0.0, limit=0.1)}, RECOVERED),
    (Guard.ZONE_SHIFT, readmission, {**RECOVERED, "record": {"zone": "a"}}, {"record": None}),
    (Guard.STILL_BAD, readmission, {"recovery": Recovery(requests=5.0, share=0.11, limit=0.1)}, RECOVERED),
    (Guard.BACKOFF, readmission, {"isolated_min_s": 60.1}, {"isolated_min_s": 60.0}),
    (Guard.RETURN_RATE, readmission, {"turn": replace(ITS_TURN, position=1)}, {"turn": ITS_TURN}),
    (Guard.RETURN_RATE, readmission, {"turn": replace(ITS_TURN, is_due=False)}, {"turn": ITS_TURN}),
    (Guard.WORSE, readmission, {"turn": replace(ITS_TURN, problems=2)}, {"turn": ITS_TURN}),
    (Guard.PAUSED, readmission, {"stopped_by": Guard.PAUSED}, {"stopped_by": None}),
    (Guard.PAUSED, any_action, {"pause": SINCE_A_MINUTE}, {"pause": None}),
    (Guard.STATE, any_action, {"phase": Phase.SAFE_MODE}, {"phase": Phase.GOVERNING}),
    (Guard.STORM, any_action, {"in_storm": True}, {"in_storm": False}),
    (Guard.SENSORS, any_action, {"sensors_doubted": True}, {"assessment": None}),
    (Guard.STALE, any_action, {"is_stale": True}, {"is_stale": False}),
    (Guard.TRIAL_OPEN, any_action, {"phase": Phase.HEALING}, {"is_governing": True}),
    (Guard.CLOSING, any_action, {"is_closing": True}, {"is_closing": False}),
    (Guard.CAPABILITY, any_action, {"can_isolate": False}, {"can_isolate": True}),
    (Guard.DRY_RUN, any_action, {"is_dry_run": True}, {"is_dry_run": False}),
]


@pytest.mark.parametrize(("guard", "ask", "facts", "change"), CASES, ids=[case[0].value for case in CASES])
def test_a_guard_refuses_only_beyond_its_limit(guard, ask, facts, change):
    """It is the first guard that refuses, and after one small change none does."""
    assert ask(**facts) is guard
    assert ask(**facts | change) is None


def test_every_guard_has_a_case():
    """A new guard needs a row in `CASES`."""
    assert {guard for guard in Guard if guard.row.repair is None} <= {guard for guard, *_ in CASES}


@pytest.mark.parametrize(
    ("in_drift", "afterwards", "keeps_up", "is_confirmed"),
    [
        pytest.param([1.6], [1.4] * 30 + [1.6] * 5, True, False, id="it crosses the limit again by chance"),
        pytest.param([1.6], [1.0] * 30 + [2.0] * 100, True, False, id="it stays far out"),
        pytest.param([0.9] * 30, [1.7] * 5, True, False, id="it crosses the limit only after the drift"),
        pytest.param([1.6], [1.4] * 30 + [3.0] * 5, False, True, id="it serves worse"),
        pytest.param([1.6], [0.2] * 30 + [1.6] * 5, True, True, id="it was back in step"),
        pytest.param([0.9] * 5, [1.7] * 5, True, True, id="the drift did not last"),
    ],
)
def test_a_node_that_a_drift_has_moved_is_judged_by_its_service(in_drift, afterwards, keeps_up, is_confirmed):
    """The lists have its gravity in each tick."""
    all_nodes = np.ones(5, bool)
    detector = BadNodeDetector(IsolationPolicy())
    for gravities, drifting in ((in_drift, all_nodes), (afterwards, None)):
        for gravity in gravities:
            findings = reading_of(1, np.array([gravity, 0.2, 0.2, 0.2, 0.2]), all_nodes, 1)
            findings = replace(findings, keeps_up=all_nodes & keeps_up)
            detector.count(NodeView(topology_of(5, 1), findings, all_nodes, NOW_S), drifting=drifting)
    assert detector.confirmed()[0] == is_confirmed
