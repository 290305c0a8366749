"""Nodes over a long time: flapping, forgiveness, exemptions, renewals, and a plant that changes."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from governor_stage import Stage, governing as governed

from metrics.observation import Capability, Topology
from state import action as cmd, governor_inputs as inputs
from state.action import ExemptionKind, IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckStatus
from state.journal.records import NodeStatus
from state.machine.event import EventKind as E, Phase
from state.nodes.evidence.confirmation import PATIENCE_TICKS, Confirmation
from state.nodes.evidence.doubts import suspect_nodes
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

QUICK = IsolationPolicy(
    probation_ticks=5, backoff_base_s=10.0, backoff_jitter=0.0, ttl_s=60.0, forgive_s=30.0, flap_offences=3
)
VETO, MAINTENANCE = ExemptionKind


def governing(*shape, policy=QUICK, **options):
    return governed(*(shape or (50, 7)), policy=policy, daemon=True, **options)


def relapsing(stage, times, node="n0"):
    """Isolate and restore a node several times, then isolate it again."""
    for _ in range(times):
        stage.isolate(node).make_good(node)
        stage.until(E.RESTORATION_VERIFIED)
    return stage.isolate(node)


# --- flapping and forgiveness


def test_only_an_operator_restores_a_flapping_node():
    """A node that was isolated three times stays isolated even if it is healthy, also after a restart."""
    stage = relapsing(governing(), 2)
    assert [event.data for event in stage.of(E.NODE_FLAPPING)] == [{"node": "n0", "offences": 3}]
    stage.make_good("n0")
    restorations = len(stage.of(E.RESTORATION_INTENDED))
    stage.tick(300)
    stage.restart()
    stage.tick(1200)
    assert len(stage.of(E.RESTORATION_INTENDED)) == restorations
    assert "n0" in stage.plant.out
    assert stage.guards("restore") == {Guard.NOT_CLEAN, Guard.BACKOFF, Guard.FLAPPING}
    # A restored node is on probation, keeps its offences, and flaps again after its next isolation.
    assert stage.command(cmd.Restore("n0")).accepted
    stage.until(E.NODE_READMITTED)
    assert (stage.state.nodes["n0"].flapping, len(stage.of(E.NODE_FLAPPING))) == (False, 1)
    stage.isolate()
    assert (stage.state.nodes["n0"].offences, len(stage.of(E.NODE_FLAPPING))) == (4, 2)


def test_a_failed_isolation_is_no_offence():
    """A failed isolation does not count towards flapping."""
    stage = relapsing(governing(), 1)
    stage.make_good("n0")
    stage.until(E.RESTORATION_VERIFIED)
    stage.plant.replies = [Reply.REFUSED]
    stage.make_bad("n0")
    stage.until(E.ACTION_ABANDONED)
    assert (stage.state.nodes["n0"].offences, stage.state.status_of("n0")) == (2, NodeStatus.PROBATION)
    assert stage.of(E.NODE_FLAPPING) == []


def test_offences_are_forgiven_by_evidence_not_by_time():
    """Thirty seconds of calm, trusted ticks remove one offence; a blackout removes none."""
    stage = relapsing(governing(), 1)
    stage.make_good("n0")
    stage.until(E.NODE_READMITTED)
    stage.trusted[:] = False
    stage.tick(300)
    assert stage.of(E.OFFENCE_FORGIVEN) == []
    stage.trusted[:] = True
    assert [stage.until(E.OFFENCE_FORGIVEN), stage.until(E.OFFENCE_FORGIVEN)] == [30, 30]
    assert stage.state.nodes == {}


def test_forgiveness_counts_seconds():
    """With ticks of 10 s three calm ticks are worth 30 s; a bad tick starts the count afresh."""
    stage = governing(tick_s=10.0).isolate()
    stage.make_good("n0")
    stage.until(E.NODE_READMITTED)
    stage.make_bad("n0")
    stage.tick()
    stage.make_good("n0")
    assert stage.until(E.OFFENCE_FORGIVEN) == 3


def test_offences_on_probation_are_not_forgiven():
    """Offences are forgiven only after the probation."""
    stage = governing(policy=replace(QUICK, probation_ticks=100)).isolate()
    stage.make_good("n0")
    stage.until(E.RESTORATION_VERIFIED)
    stage.tick(99)
    assert stage.of(E.OFFENCE_FORGIVEN) == []


# --- exemptions


def exempt(stage, kind, node="n0", for_s=6000.0):
    stage.tick()
    assert stage.command(cmd.Exempt(node, kind, for_s)).accepted
    return stage


@pytest.mark.parametrize(("kind", "guard"), [(VETO, Guard.VETO), (MAINTENANCE, Guard.MAINTENANCE)])
def test_an_exempted_node_is_not_isolated(kind, guard):
    """The refusal names the exemption at every tick; a node under maintenance is not confirmed as bad."""
    stage = exempt(governing(), kind)
    stage.make_bad("n0", gravity=9.0)
    stage.tick(100)
    assert (stage.actions, stage.guards(), stage.governor.blocked()) == ([], {guard}, ())
    assert bool(stage.of(E.GRAVITY_WELL_CONFIRMED)) is (kind is VETO)
    stage.make_bad("n1")  # in the same cluster
    stage.tick(3)
    assert stage.isolated() == ["n1"]


@pytest.mark.parametrize(("kind", "storms"), [(None, True), (VETO, True), (MAINTENANCE, False)])
def test_only_maintenance_takes_evidence_out_of_a_storm(kind, storms):
    """Eleven bad nodes of twenty are a storm, unless one of them is under maintenance; a veto changes nothing."""
    stage = governing(20, 2) if kind is None else exempt(governing(20, 2), kind)
    stage.make_bad(*stage.topology.nodes[:11])
    stage.tick(3)
    assert (stage.phase is Phase.SAFE_MODE) is storms


def test_evidence_of_a_node_under_maintenance_does_not_count():
    """With one of five nodes under maintenance, the others are too few to be judged."""
    stage = exempt(governing(5, 1), MAINTENANCE, "n4")
    stage.make_bad("n0", "n1", "n2", "n3")
    stage.tick(10)
    assert stage.actions == []
    assert Guard.EVIDENCE_NODES in stage.guards()


def test_a_node_is_judged_afresh_after_maintenance():
    """It is isolated after three bad ticks."""
    stage = exempt(governing(), MAINTENANCE, for_s=50.0)
    stage.make_bad("n0")
    stage.until(E.EXEMPTION_ENDED)
    assert stage.until(E.ISOLATION_INTENDED) == 2


# --- time limits where nothing else is done


def in_hold(stage):
    stage.submit(inputs.InvariantBroken("budgets_hold", "3 of 5 out"))
    return Phase.SAFE_MODE


def in_phase_iv(stage):
    stage.submit(inputs.WindowEnded())
    return Phase.PHASE_IV


def in_trial(stage):
    """An approved trial starts at once, whereas a search would first watch the KPIs until the node has returned."""
    previous = stage.plant.parameters.as_dict()
    values = {"parameters": previous | {"lambda1": 0.4}, "previous": previous, "direction": "search"}
    stage.submit(inputs.ProposalWritten("p-1", "00" * 32, **values))
    assert stage.command(cmd.DecideProposal("p-1", approve=True)).accepted
    stage.until(E.TRIAL_STARTED)
    return Phase.HEALING


def in_pause(stage):
    stage.command(cmd.Pause(5000.0))
    return Phase.PAUSED


@pytest.mark.parametrize("enter", [in_hold, in_phase_iv, in_trial, in_pause])
def test_isolated_nodes_stay_isolated_in_static_phases(enter):
    """Time limits are renewed with and without evidence, and no node returns."""
    healing = ClusterPolicy(holdoff_s=0.0, settle_ticks=200, measure_ticks=200)
    stage = governing(policy=IsolationPolicy(backoff_jitter=0.0, ttl_s=200.0), healing=healing).isolate()
    stage.make_good("n0")
    stage.tick(20)
    phase = enter(stage)
    stage.tick(200)
    stage.trusted[:] = False
    stage.tick(160)
    assert (stage.phase, "n0" in stage.plant.out, stage.of(E.RESTORATION_INTENDED)) == (phase, True, [])
    renewals = stage.of(E.RENEWAL_VERIFIED)
    assert len(renewals) >= 3
    assert all(later.at_s - earlier.at_s >= 80.0 for earlier, later in pairwise(renewals))


@pytest.mark.parametrize("guard", [Guard.DRY_RUN, Guard.CAPABILITY])
def test_without_permission_to_act_no_isolation_is_renewed(guard):
    """In a dry run, or if the plant cannot isolate any more, the refusal is reported and the time limit passes."""
    stage = governing().isolate()
    if guard is Guard.DRY_RUN:
        stage.settings = replace(stage.settings, dry_run=True)
        stage.restart()
    else:
        stage.submit(inputs.PlantLost("silence"))
        stage.submit(inputs.Restarted(2, frozenset({Capability.NODES}), stage.now_s, {}))
    actions = len(stage.actions)
    stage.until(E.ISOLATION_EXPIRED, 400)
    assert (len(stage.actions), stage.guards("renew")) == (actions, {guard})


def test_a_node_that_a_dry_run_would_isolate_is_no_longer_blocked():
    """A moment with too few measurements must not decide the exit code."""
    stage = governing(12, 1)
    stage.settings = replace(stage.settings, dry_run=True)
    stage.restart()
    stage.trusted[4:] = False
    stage.make_bad("n0")
    stage.tick(5)
    assert stage.governor.blocked() == ("n0 (evidence_nodes)",)
    stage.trusted[:] = True
    stage.tick(5)
    assert Guard.DRY_RUN in stage.guards()
    assert stage.governor.blocked() == ()


def test_an_open_trial_does_not_affect_a_dry_run():
    """The trial stays open, and the dry run still reports which nodes it would isolate."""
    stage = governing(12, 1)
    in_trial(stage)
    stage.settings = replace(stage.settings, dry_run=True)
    stage.restart()
    acted = len(stage.actions)
    stage.make_bad("n0")
    stage.tick(5)
    assert (stage.phase, stage.guards(), len(stage.actions)) == (Phase.HEALING, {Guard.DRY_RUN}, acted)


@pytest.mark.parametrize("reloads", [True, False])
def test_a_blocked_node_is_reported_again_after_a_reload(reloads):
    """The journal has the guard that applies with the new settings; a restart does the same."""
    stage = governing(5, 1).isolate()
    stage.make_bad("n1")
    stage.until(E.ISOLATION_BLOCKED)
    stage.settings = replace(stage.settings, isolation=replace(QUICK, cluster_fraction_max=0.25))
    if reloads:
        stage.governor.configure(stage.settings)
        stage.submit(inputs.ConfigReloaded("00" * 32, ("isolation.cluster_fraction_max",), "ada", stage.now_s))
    else:
        stage.restart()
    stage.tick(10)
    assert [event.data["limit"] for event in stage.of(E.ISOLATION_BLOCKED)] == [1 / 3, 0.25]


# --- nodes that leave and join


@pytest.mark.parametrize("kind", [E.ISOLATION_INTENDED, E.RENEWAL_INTENDED, E.RESTORATION_INTENDED])
def test_actions_on_a_node_that_leaves_are_abandoned(kind):
    """That is no failure, so governing continues."""
    stage = governing(12, 2)
    stage.make_bad("n11")
    if kind is E.RESTORATION_INTENDED:
        stage.until(E.ISOLATION_VERIFIED)
        stage.make_good("n11")
    stage.until(kind)
    stage.resize(10, 2)
    assert stage.until(E.ACTION_ABANDONED) == 11
    assert (stage.state.intents, stage.state.wells, stage.phase) == ({}, set(), Phase.GOVERNING)
    stage.isolate()


def test_the_isolation_of_a_removed_node_expires():
    """It ends with its time limit, like any other."""
    stage = governing(12, 2).isolate("n11")
    until_s = stage.state.nodes["n11"].until_s
    stage.resize(10, 2)
    stage.tick(5)
    assert stage.state.out_of_service() == {"n11"}
    stage.until(E.ISOLATION_EXPIRED, 300)
    assert (stage.now_s, stage.state.out_of_service()) == (until_s, set())
    assert stage.of(E.ISOLATION_EXPIRED)[0].data == {"node": "n11", "reason": "the node no longer exists"}


def test_the_record_of_a_removed_node_is_deleted():
    """It is deleted after the longest back-off, so that the state does not grow."""
    stage = governing(12, 2, policy=replace(QUICK, backoff_max_s=100.0)).isolate("n11")
    stage.make_good("n11")
    stage.until(E.NODE_READMITTED)
    stage.isolate("n10")
    stage.resize(10, 2)
    stage.tick(99)
    stage.resize(12, 2)
    stage.tick()
    assert {stage.state.nodes[node].offences for node in ("n10", "n11")} == {1}
    stage.resize(10, 2)
    stage.tick(200)
    assert {event.data["node"] for event in stage.of(E.NODE_FORGOTTEN)} == {"n10", "n11"}
    assert stage.state.nodes == {}


@pytest.mark.parametrize(("restored", "status"), [(False, NodeStatus.ISOLATED), (True, NodeStatus.PROBATION)])
def test_an_isolated_node_that_reappears_keeps_its_record(restored, status):
    """It is still isolated if the plant shows it so, and on probation otherwise."""
    stage = governing(12, 2).isolate("n11")
    stage.resize(10, 2)
    stage.tick(5)
    stage.resize(12, 2)
    if restored:
        stage.plant.out.clear()
    stage.tick()
    assert (stage.state.status_of("n11"), stage.state.nodes["n11"].offences) == (status, 1)


def test_a_plant_that_shrinks_may_exceed_its_budget():
    """That is no breach; no further node is isolated, and time limits are still renewed."""
    stage = governing(14, 2)
    stage.make_bad("n0", "n1", gravity=4.0)
    stage.tick(4)
    stage.resize(9, 2)
    stage.make_bad("n5", gravity=4.0)
    stage.until(E.RENEWAL_VERIFIED, 200)
    assert stage.isolated()[:2] == ["n0", "n1"]
    assert ("n5" in stage.isolated(), stage.phase) == (False, Phase.GOVERNING)


# --- what is too old, and what was never sent


def test_a_backlog_starts_no_action():
    """Old ticks are counted, but actions start only once the backlog has been processed."""
    stage = governing()
    stage.lag_s = 10.5
    stage.make_bad("n0")
    stage.tick(5)
    assert (stage.actions, stage.guards()) == ([], {Guard.STALE})
    stage.lag_s = 10.0
    stage.tick()
    assert stage.isolated() == ["n0"]


def test_an_action_that_is_not_sent_is_decided_again():
    """It is neither an offence nor a failure; a node that was to be restored stays isolated until then."""
    stage = governing()
    stage.plant.replies, stage.plant.obeys = [Reply.VOID], False
    stage.make_bad("n0")
    stage.tick(3)
    assert stage.of(E.ACTION_ABANDONED)[0].data == {"key": "isolate-1", "reason": "refused by the test"}
    assert (stage.state.intents, stage.state.nodes) == ({}, {})
    stage.plant.obeys = True
    stage.tick(2)
    assert [action.key for action in stage.actions] == ["isolate-1", "isolate-2"]
    stage.make_good("n0")
    stage.plant.replies, stage.plant.obeys = [Reply.VOID], False
    stage.until(E.ACTION_ABANDONED)
    assert stage.state.out_of_service() == {"n0"}
    stage.plant.obeys = True
    stage.until(E.RESTORATION_VERIFIED)
    assert stage.state.status_of("n0") is NodeStatus.PROBATION


@pytest.mark.parametrize("reply", [None, Reply.UNKNOWN, Reply.APPLIED])
def test_after_a_restart_an_action_without_an_effect_is_abandoned(reply):
    """It may never have been sent, or its time limit has passed, so it does not count as a failure of the plant."""
    stage = governing()
    stage.answering = reply is not None
    stage.plant.replies, stage.plant.obeys = [reply or Reply.UNKNOWN], reply is Reply.APPLIED
    stage.make_bad("n0")
    stage.tick(3)
    stage.answering = True
    stage.now_s += 1000.0 if reply is Reply.APPLIED else 0.0
    stage.restart()
    stage.make_good("n0")
    assert stage.until(E.ACTION_ABANDONED) == 11
    if reply is Reply.APPLIED:
        reason = stage.of(E.ACTION_ABANDONED)[0].data["reason"]
        assert reason == "its time limit passed before its effect was read back"
    assert (stage.phase, stage.state.nodes) == (Phase.GOVERNING, {})


# --- phases that are tried again


def test_a_daemon_retries_a_failed_phase_with_a_back_off():
    """The wait is 30 s, doubled each time up to ten minutes; a phase that passes resets it."""
    stage = Stage(daemon=True).reach(Phase.PHASE_II)
    waits = []
    for _ in range(7):
        stage.end_phase(Phase.PHASE_II, CheckStatus.FAILED)
        waits.append(stage.until(E.SAFE_MODE_LEFT, 700))
        assert stage.phase is Phase.PHASE_II
    assert waits == [30, 60, 120, 240, 480, 600, 600]
    stage.end_phase(Phase.PHASE_II)
    stage.end_phase(Phase.PHASE_III, CheckStatus.INCONCLUSIVE)
    assert stage.until(E.SAFE_MODE_LEFT) == 30


def test_a_phase_that_fails_in_a_storm_is_retried():
    """The failure replaces the storm as the cause of SAFE_MODE, and the retry returns to the phase."""
    stage = Stage(policy=QUICK, daemon=True).reach(Phase.PHASE_III)
    stage.submit(inputs.ProbeIntended("dissonance", {}, "n4"))
    stage.make_bad(*stage.topology.nodes)
    stage.tick(3)
    assert stage.phase is Phase.SAFE_MODE
    stage.submit(inputs.ProbeEnded("dissonance"))
    stage.end_phase(Phase.PHASE_III, CheckStatus.FAILED)
    stage.make_good()
    assert stage.state.safe_mode == "PHASE_III has not passed"
    assert stage.until(E.SAFE_MODE_LEFT) == 30
    assert stage.phase is Phase.PHASE_III


def test_a_probe_undone_in_a_pause_restores_no_node():
    """PAUSED allows no action except renewals."""
    stage = Stage(policy=QUICK, daemon=True).reach(Phase.PHASE_III)
    stage.tick()
    stage.command(cmd.Pause(600.0))
    stage.submit(inputs.ProbeIntended("dissonance", {}, "n4"))
    stage.plant.out["n4"] = 1e9
    stage.submit(inputs.ProbeUndone("dissonance"))
    assert not any(isinstance(action, IsolateNode | RestoreNode) for action in stage.actions)
    assert stage.phase is Phase.PAUSED


# --- counters

NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("ticks", "counts"),
    [
        ([1.6, 1.6, 1.6], (3, 0, 0)),
        ([1.6, 1.6, 0.2], (0, 1, 1)),
        ([0.2, 0.2, 1.0], (0, 3, 0)),
        ([0.2, 1.6], (1, 0, 0)),
        ([1.5], (0, 1, 0)),  # the limits themselves are neither bad nor clean
        ([0.75], (0, 1, 0)),
        ([1.6, 1.6, None, NAN, INF, -INF], (2, 0, 0)),  # missing evidence changes no counter
        ([0.2, None, NAN], (0, 1, 1)),
        ([1.6, 1.6, *[None] * 10, 1.6], (3, 0, 0)),  # a blackout of more than ten ticks resets them
        ([1.6, 1.6, *[None] * 11, 1.6], (1, 0, 0)),
        ([0.2, 0.2, *[NAN] * 11, 0.2], (0, 1, 1)),
    ],
)
def test_bad_calm_and_clean_ticks_in_a_row(ticks, counts):
    """Each tick is the |g| of one subject, or None for an untrusted 9.0."""
    assert PATIENCE_TICKS == 10
    counters = Confirmation(1)
    for value in ticks:
        score, trusted = np.array([9.0 if value is None else value]), np.array([value is not None])
        counters.update(score, trusted, critical=1.5, clean_below=0.75)
    assert (counters.bad[0], counters.calm[0], counters.clean[0]) == counts


# --- storms in groups

FLEET = IsolationPolicy(backoff_base_s=30.0, quorum=2)


def test_a_storm_in_one_group_does_not_affect_others():
    """A deployment breaks all servers of one group; a bad server of another group is still isolated."""
    stage = governing(20, 2, policy=FLEET, fleet=True)
    stage.make_bad(*stage.topology.nodes[:9], "n15")
    stage.tick(30)
    assert (stage.isolated(), stage.phase) == (["n15"], Phase.GOVERNING)
    left = {refusal.subject for refusal in stage.refusals if refusal.guard is Guard.STORM}
    assert left == set(stage.topology.nodes[:9])
    stage.make_bad(*stage.topology.nodes[10:18])
    stage.until(E.STORM_DETECTED)
    assert stage.isolated() == ["n15"]


@pytest.mark.parametrize(
    ("clusters", "bad", "suspect"),
    [
        ([0] * 5 + [1] * 5, [0, 1, 2], [0, 1, 2, 3, 4]),
        ([0] * 5 + [1] * 5, [0, 1], []),
        ([0] * 3 + [1] * 7, [0], []),
        ([0] * 5 + [1] * 5, [0, 1, 2, 5, 6, 7], range(10)),
        (range(10), range(6), range(10)),  # each in its own group, so only the whole service can show a storm
        (range(10), range(5), []),
    ],
)
def test_suspect_nodes(clusters, bad, suspect):
    """In a group with mostly bad nodes all are suspect, and everywhere if most of the remaining nodes are bad."""
    names = tuple(f"c{index}" for index in range(max(clusters) + 1))
    topology = Topology(tuple(f"n{index}" for index in range(10)), names, np.array(clusters, dtype=np.int32))
    looking_bad = np.isin(np.arange(10), list(bad))
    in_storm = suspect_nodes(FLEET, topology, looking_bad, np.ones(10, bool), by_cluster=True)
    assert np.flatnonzero(in_storm).tolist() == list(suspect)


@pytest.mark.parametrize("step_s", [0.0, 1e-12])
def test_a_clock_that_stands_still_does_not_shorten_the_ticks(step_s):
    """Waits are counted in ticks, so a storm in a tick without length would ask for endless ones."""
    stage = governed()
    stage.tick(3)
    stage.gravity[:] = 4.0
    stage.tick_s = step_s
    stage.tick()
    stage.tick_s = 1.0
    stage.gravity[1:] = 0.2
    assert stage.until(E.ISOLATION_INTENDED) >= IsolationPolicy().storm_cooldown_s
