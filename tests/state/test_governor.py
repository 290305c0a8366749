"""How the governor handles bad nodes, from the first bad tick to full trust after the probation."""

from dataclasses import replace

import numpy as np
import pytest
from governor_stage import Stage, governing

from metrics.errors import InvariantBreachError
from metrics.observation import Capability
from state import action as cmd, governor_inputs as inputs
from state.action import IsolateNode, Refusal, Reply, RestoreNode
from state.exit_codes import CheckStatus, ExitCode, Outcome
from state.journal.records import NodeStatus
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy

QUICK = IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, backoff_jitter=0.0, ttl_s=60.0, forgive_s=30.0)
EXACT = IsolationPolicy(backoff_jitter=0.0)
RARE = IsolationPolicy(rate_share=0.1)
CHECKED = [Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III]


def of_fifty(**options):
    """50 nodes in 7 clusters: n0 to n7 are c0 (8 nodes), n8 to n14 are c1 (7 nodes)."""
    return governing(50, 7, **options)


def after_storm(ticks=3, **options):
    """All nodes look healthy again."""
    stage = of_fifty(**options).storm(ticks)
    stage.make_good()
    return stage


# --- confirmation and isolation


def test_isolates_in_the_third_bad_tick():
    """A node above the critical gravity is isolated in its third bad tick, and the journal has its evidence."""
    stage = governing()
    stage.make_bad("n2")
    assert stage.tick(2) == []
    assert [event.kind for event in stage.tick()] == [E.GRAVITY_WELL_CONFIRMED, E.ISOLATION_INTENDED, E.ACTION_APPLIED]
    assert stage.phase is Phase.ISOLATING
    assert [event.kind for event in stage.tick()] == [E.ISOLATION_VERIFIED, E.ACTIONS_SETTLED]
    assert (stage.phase, stage.state.status_of("n2")) == (Phase.GOVERNING, NodeStatus.ISOLATED)
    assert stage.actions == [IsolateNode("isolate-1", "n2", 900.0)]
    assert stage.of(E.ISOLATION_INTENDED)[0].data == {
        "cause": "detector",
        "key": "isolate-1",
        "node": "n2",
        "cluster": "c0",
        "gravity": 2.0,
        "components": {"h": 0.0, "q": 2.0, "k": 0.0},
        "until_s": 903.0,
        "offence": 1,
        "backoff_s": 63.48479852472296,
        "by": "policy",
        "tokens": 4.0,
        "reason": "it is out of step with its peers",
        "finding": {"verdict": "bad", "score": 2.0, "signal": "q", "test": "gravity", "since_s": 1.0},
    }


@pytest.mark.parametrize("phase", [Phase.IDLE, *CHECKED])
def test_phases_before_the_daemon_only_count(phase):
    """Before GOVERNING, and without a probe, a bad node leads to no event and no action."""
    stage = Stage() if phase is Phase.IDLE else Stage().reach(phase)
    stage.make_bad("n0", gravity=4.0)
    assert (stage.tick(10), stage.phase) == ([], phase)


@pytest.mark.parametrize(("gravity", "trusted"), [(9.0, False), (np.nan, True)])
def test_missing_evidence_never_isolates(gravity, trusted):
    """NaN or untrusted gravity is not counted; a refusal explains why a node with a high |g| is not isolated."""
    stage = of_fifty()
    stage.gravity[0], stage.trusted[0] = gravity, trusted
    assert stage.tick(30) == []
    refusals = set() if trusted else {Refusal("isolate", Guard.EVIDENCE_TICKS, "n0", 9.0, 1.5, 5.0)}
    assert set(stage.refusals) == refusals


def test_a_confirmed_well_without_evidence_now_is_not_isolated():
    """Evidence that has become stale by the time of the action does not count."""
    stage = of_fifty()
    stage.make_bad("n0")
    stage.lag_s = 20.0
    stage.tick(5)
    stage.lag_s, stage.trusted[0] = 0.0, False
    stage.tick(5)
    assert stage.actions == []
    stage.trusted[0] = True
    stage.tick()
    assert stage.isolated() == ["n0"]


@pytest.mark.parametrize(
    ("shape", "gravity", "ticks", "isolated", "blocked"),
    [
        pytest.param((5, 1), {"n1": 1.8, "n3": 2.4}, 40, ["n3"], ["n1"], id="one of five"),
        pytest.param((50, 7), {"n8": 2.0, "n9": 2.0, "n10": 2.0}, 40, ["n8", "n9"], ["n10"], id="a third of seven"),
        pytest.param((50, 7), {"n0": 2.0, "n8": 2.0, "n15": 2.0}, 3, ["n0", "n8", "n15"], [], id="one of each cluster"),
        pytest.param(
            (50, 7), {"n8": 4.0, "n9": 3.1, "n0": 3.2, "n1": 3.0}, 3, ["n8", "n0", "n9"], [], id="twice the limit"
        ),
    ],
)
def test_isolates_the_worst_within_the_budgets(shape, gravity, ticks, isolated, blocked):
    """In one tick, one node of each cluster and all above 2 × G_CRIT are isolated, up to the cluster's budget."""
    stage = governing(*shape)
    for node, value in gravity.items():
        stage.make_bad(node, gravity=value)
    stage.tick(ticks)
    assert stage.isolated() == isolated
    assert stage.governor.blocked() == tuple(f"{node} (budget_cluster)" for node in blocked)
    assert len(stage.of(E.ISOLATION_BLOCKED)) == len(blocked)


@pytest.mark.parametrize(("gravity_after", "isolated"), [(0.2, ["n9"]), (1.7, ["n9", "n8"])])
def test_worst_first_then_look_again(gravity_after, isolated):
    """The next worst node of a cluster is confirmed again, since the worst may have raised its gravity."""
    stage = of_fifty()
    stage.make_bad("n8", gravity=1.7)
    stage.isolate("n9", gravity=2.5)
    assert stage.guards() == {Guard.LOOK_AGAIN}
    stage.make_bad("n8", gravity=gravity_after)
    assert stage.tick(2) == []
    stage.tick()
    assert stage.isolated() == isolated


@pytest.mark.parametrize("restarts", [False, True])
def test_the_rate_limit_holds_and_refills(restarts):
    """Five nodes are isolated together, then one every twelve seconds; a restart does not refill the bucket."""
    stage = of_fifty(policy=RARE)
    stage.make_bad("n0", "n8", "n15", "n22", "n29")
    stage.tick(4)
    if restarts:
        stage.restart()
    stage.make_bad("n36")
    stage.tick(10)
    assert (len(set(stage.isolated())), stage.guards()) == (5, {Guard.RATE})
    stage.tick()
    assert len(set(stage.isolated())) == 6
    assert stage.governor.blocked() == ()


def test_nodes_isolated_by_others_use_the_budget():
    """The controller does not restore them, and they are no longer reported as blocked."""
    stage = of_fifty(policy=QUICK)
    stage.plant.out = {"n9": 1e9, "n10": 1e9}
    stage.make_bad("n8")
    stage.tick(100)
    assert (stage.actions, stage.governor.blocked()) == ([], ("n8 (budget_cluster)",))
    stage.plant.out["n8"] = 1e9
    stage.tick()
    assert (stage.state.wells, stage.governor.blocked()) == (set(), ())


def test_a_bad_node_has_recovered_after_twenty_calm_ticks():
    """It stays a well while its |g| hovers around the critical value."""
    stage = governing(dry_run=True)
    stage.make_bad("n0")
    stage.tick(3)
    for _ in range(5):
        stage.make_good("n0")
        stage.tick(19)
        stage.make_bad("n0")
        stage.tick()
    assert stage.state.wells == {"n0"}
    stage.make_good("n0")
    assert stage.until(E.GRAVITY_WELL_GONE) == 20


def test_a_cluster_that_deviates_as_a_whole_is_not_isolated():
    """The guard is reported once; with evidence of less than half of its nodes, a cluster is not judged at all."""
    stage = of_fifty()
    stage.cluster_gravity[1:3] = 2.1
    stage.trusted[8:12] = False
    stage.tick(20)
    assert (stage.actions, stage.governor.blocked()) == ([], ("c2 (budget_cluster)",))
    assert len(stage.of(E.ISOLATION_BLOCKED)) == 1
    stage.cluster_gravity[:] = 0.3
    stage.tick(20)
    assert stage.governor.blocked() == ()


def test_a_dry_run_counts_its_isolations_for_the_budgets():
    """Of four bad nodes in a cluster of 8, two would be isolated; clean ones would return after their back-off."""
    stage = of_fifty(dry_run=True)
    stage.unhealthy = ("action_cost",)
    for number in range(4):
        stage.make_bad(f"n{number}", gravity=4.0 + number / 10)
    stage.tick(30)
    held = [(refusal.guard, refusal.subject) for refusal in stage.refusals if refusal.rule == "isolate"]
    assert [node for guard, node in held if guard is Guard.DRY_RUN] == ["n3", "n2"]
    assert {node for guard, node in held if guard is Guard.BUDGET_CLUSTER} == {"n0", "n1"}
    stage.make_good("n2", "n3")
    stage.tick(200)
    stage.make_good()
    stage.tick(200)
    stage.make_bad("n3")
    stage.tick(10)
    refused = [refusal.subject for refusal in stage.refusals if refusal.guard is Guard.DRY_RUN]
    assert (stage.actions, refused.count("n3"), "n1" in refused) == ([], 2, True)


def test_a_storm_refuses_every_isolation():
    """Each bad node has a refusal with value, threshold and guard in every tick of the storm."""
    stage = governing(20, 2)
    stage.make_bad(*stage.topology.nodes[:12], gravity=2.5)
    stage.tick(3)
    left = [refusal for refusal in stage.refusals if refusal.guard is Guard.STORM]
    assert sorted({refusal.subject for refusal in left}) == sorted(stage.topology.nodes[:12])
    assert len(left) == 36
    assert {(refusal.rule, refusal.observed, refusal.limit) for refusal in left} == {("isolate", 2.5, 1.5)}


def test_a_plant_without_isolation_is_only_observed():
    """Without the capability, bad nodes are reported and their isolation is refused."""
    stage = governing(capabilities=frozenset({Capability.NODES}))
    stage.make_bad("n0")
    stage.tick(5)
    assert (stage.actions, stage.guards()) == ([], {Guard.CAPABILITY})


def test_a_closing_window_starts_no_action():
    """Actions in flight are still verified, and Phase IV isolates no node."""
    stage = of_fifty()
    stage.make_bad("n0")
    stage.tick(3)
    stage.submit(inputs.WindowClosing())
    stage.make_bad("n8")
    stage.tick(10)
    assert (stage.isolated(), stage.guards(), stage.state.intents) == (["n0"], {Guard.CLOSING}, {})
    stage.submit(inputs.WindowEnded())
    assert stage.phase is Phase.PHASE_IV
    stage.make_bad("n15")
    stage.tick(5)
    assert "n15" in stage.state.wells
    assert (stage.isolated(), stage.guards()) == (["n0"], {Guard.CLOSING, Guard.STATE})


# --- read-back


def test_an_observation_from_before_the_reply_verifies_nothing():
    """Only an observation received after the reply can verify an action."""
    stage = governing()
    stage.make_bad("n0")
    stage.tick(3)
    stage.late_s = 5.0
    assert stage.until(E.ISOLATION_VERIFIED) == 6


def test_an_unanswered_action_stays_in_flight():
    """It has neither succeeded nor failed, and the window does not end; after a restart it is read back."""
    stage = governing()
    stage.answering = False
    stage.make_bad("n0")
    stage.tick(60)
    stage.submit(inputs.WindowEnded())
    assert (list(stage.state.intents), stage.phase) == (["isolate-1"], Phase.ISOLATING)
    stage.restart()
    stage.answering = True
    stage.tick()
    assert E.ISOLATION_VERIFIED in stage.kinds()
    assert [action.key for action in stage.actions] == ["isolate-1", "renew-2"]


def test_an_unknown_result_is_read_back():
    """An action without a reply is unknown until the plant shows its effect."""
    stage = governing()
    stage.plant.replies = [Reply.UNKNOWN]
    stage.make_bad("n0")
    stage.tick(3)
    assert (stage.kinds()[-1], stage.state.intents["isolate-1"].reply) == (E.ACTION_UNKNOWN, Reply.UNKNOWN)
    stage.tick()
    assert stage.kinds()[-2:] == [E.ISOLATION_VERIFIED, E.ACTIONS_SETTLED]


@pytest.mark.parametrize(
    ("reply", "ticks", "reason"),
    [(Reply.UNKNOWN, 11, "it had no effect within 10 s"), (Reply.REFUSED, 1, "refused by the test")],
)
def test_a_failed_isolation_leads_to_safe_mode(reply, ticks, reason):
    """A plant that refuses an isolation, or does not show it after ten seconds, is not under control."""
    stage = governing()
    stage.plant.replies, stage.plant.obeys = [reply], False
    stage.make_bad("n0")
    stage.tick(3)
    assert stage.until(E.ISOLATION_FAILED) == ticks
    assert "n0" not in stage.state.nodes
    stage.tick(500)
    assert (stage.phase, stage.state.safe_mode) == (Phase.SAFE_MODE, f"isolate of n0 failed: {reason}")


def test_time_limits_are_renewed_after_downtime():
    """The plant's time limits kept running, so every isolated node is renewed immediately."""
    stage = governing().isolate()
    stage.command(cmd.Pause(3600.0))
    stage.plant.out["n0"] -= 600.0
    stage.trusted[:] = False
    stage.restart()
    stage.tick(200)
    [renewal] = stage.of(E.RENEWAL_INTENDED)
    assert renewal.data["node"] == "n0"
    assert (stage.phase, "n0" in stage.plant.out) == (Phase.PAUSED, True)


def test_actions_in_flight_are_verified_in_safe_mode():
    """SAFE_MODE starts no action, but records the success or failure of earlier ones; a failure becomes its cause."""
    stage = of_fifty()
    stage.answering = False
    stage.make_bad("n0", "n8")
    stage.tick(3)
    stage.storm()
    assert stage.state.safe_mode_cause is E.STORM_DETECTED
    stage.plant.out.pop("n8")
    for key in list(stage.state.intents):
        stage.submit(inputs.Replied(key, Reply.APPLIED, "", stage.now_s))
    stage.tick(12)
    assert [event.kind for event in stage.events[-2:]] == [E.ISOLATION_VERIFIED, E.ISOLATION_FAILED]
    stage.make_good()
    stage.tick(200)
    assert (stage.phase, stage.state.safe_mode_cause) == (Phase.SAFE_MODE, E.ISOLATION_FAILED)


# --- re-admission


def test_readmission_needs_clean_ticks_and_back_off():
    """A node returns after 60 clean ticks and the back-off, and is on probation for 60 more."""
    stage = governing(policy=EXACT).isolate()
    stage.make_bad("n0", gravity=0.75)  # not clean
    stage.tick(300)
    stage.make_good("n0")
    assert stage.until(E.RESTORATION_INTENDED) == 60
    assert stage.actions[-1] == RestoreNode("restore-2", "n0")
    assert stage.until(E.RESTORATION_VERIFIED) == 1
    assert stage.state.status_of("n0") is NodeStatus.PROBATION
    assert stage.until(E.NODE_READMITTED) == 60
    assert stage.state.status_of("n0") is NodeStatus.HEALTHY


def test_back_off_grows_with_relapses_and_is_capped():
    """The second isolation lasts twice as long, the third three times, up to the cap; a restart changes nothing."""
    policy = IsolationPolicy(probation_ticks=5, backoff_base_s=20.0, backoff_max_s=50.0, backoff_jitter=0.0)
    stage = governing(policy=policy)
    times_out = []
    for _ in range(4):
        stage.isolate()
        since_s = stage.of(E.ISOLATION_INTENDED)[-1].at_s
        stage.make_good("n0")
        stage.restart()
        stage.until(E.RESTORATION_INTENDED)
        times_out.append(stage.now_s - since_s)
        stage.until(E.RESTORATION_VERIFIED)
    assert times_out == [20.0, 40.0, 50.0, 50.0]
    assert stage.state.nodes["n0"].offences == 4


def test_time_limit_is_renewed_on_evidence():
    """The isolation of a bad node is renewed 120 s before its limit; without evidence it runs out."""
    stage = governing().isolate()
    assert stage.until(E.RENEWAL_INTENDED, 900) == 780 - 1
    assert stage.actions[-1] == IsolateNode("renew-2", "n0", 900.0)
    stage.tick()
    assert stage.kinds()[-2:] == [E.RENEWAL_VERIFIED, E.ACTIONS_SETTLED]
    assert stage.state.nodes["n0"].until_s == 783.0 + 900.0
    stage.tick(2000)
    assert ("n0" in stage.plant.out, stage.of(E.ISOLATION_EXPIRED)) == (True, [])
    renewals = len(stage.of(E.RENEWAL_INTENDED))
    stage.trusted[0] = False
    stage.until(E.ISOLATION_EXPIRED, 1000)
    assert len(stage.of(E.RENEWAL_INTENDED)) == renewals
    assert stage.state.status_of("n0") is NodeStatus.PROBATION


@pytest.mark.parametrize("reply", [Reply.UNKNOWN, Reply.REFUSED])
def test_a_renewal_that_fails_is_retried(reply):
    """A new time limit is not visible, so a renewal needs a reply; the old limit applies, without SAFE_MODE."""
    stage = governing(policy=QUICK).isolate()
    until_s = stage.state.nodes["n0"].until_s
    stage.plant.replies = [reply]
    stage.until(E.RENEWAL_FAILED, 200)
    assert stage.state.status_of("n0") is NodeStatus.ISOLATED
    assert stage.state.nodes["n0"].until_s == until_s
    assert stage.until(E.RENEWAL_VERIFIED) == (1 if reply is Reply.UNKNOWN else 10)
    assert (stage.phase, stage.actions[-1].key) == (Phase.GOVERNING, "renew-3")


@pytest.mark.parametrize("has_evidence", [True, False])
@pytest.mark.parametrize(("ttl_s", "longest_s"), [(900.0, 900.0), (15.0, 240.0)])
def test_a_long_back_off_takes_renewals(ttl_s, longest_s, has_evidence):
    """No time limit grows with the back-off, and the node stays out for all of it."""
    stage = governing(policy=IsolationPolicy(ttl_s=ttl_s, backoff_base_s=1200.0, backoff_jitter=0.0)).isolate()
    stage.trusted[0] = has_evidence
    stage.tick(1195)
    assert ("n0" in stage.plant.out, stage.of(E.ISOLATION_EXPIRED)) == (True, [])
    assert max(action.ttl_s for action in stage.actions) == longest_s


def test_a_refused_restoration_leads_to_safe_mode():
    """The node still counts as isolated."""
    stage = governing(policy=QUICK).isolate()
    stage.make_good("n0")
    stage.plant.replies = [Reply.REFUSED]
    stage.until(E.ISOLATION_FAILED)
    assert (stage.phase, stage.state.out_of_service()) == (Phase.SAFE_MODE, {"n0"})


# --- storms and doubted sensors


@pytest.mark.parametrize(
    ("nodes", "bad", "storms"), [(20, 10, False), (20, 11, True), (100, 54, False), (100, 55, True)]
)
def test_storm_begins_at_exactly_55_percent(nodes, bad, storms):
    """55 of 100 and 11 of 20 bad nodes are a storm; one fewer is not."""
    stage = governing(nodes, 2)
    stage.make_bad(*stage.topology.nodes[:bad])
    stage.tick(2)
    assert stage.phase is Phase.GOVERNING
    stage.tick()
    assert (stage.phase is Phase.SAFE_MODE) is storms


def test_a_storm_isolates_no_node():
    """The sensors are suspected: one event, no well, and no action."""
    stage = of_fifty().storm(20)
    assert (stage.kinds()[4:], stage.actions) == ([E.STORM_DETECTED], [])
    assert stage.of(E.STORM_DETECTED)[0].data == {"bad": 30, "assessed": 50, "fraction": 0.6}
    assert stage.state.safe_mode == "storm: 30 of 50 nodes look bad at once"


@pytest.mark.parametrize(("bad", "disagreement", "doubted"), [(0, 0.0, False), (30, 0.0, True), (0, 0.1, True)])
def test_suspect_evidence_is_reported_as_doubted(bad, disagreement, doubted):
    """That includes every tick of a storm and of contradicted sensors, but not a single bad node."""
    stage = of_fifty()
    assert not stage.governor.evidence_doubted
    stage.make_bad("n0", *stage.topology.nodes[:bad])
    stage.disagreement = disagreement
    stage.tick()
    assert stage.governor.evidence_doubted is doubted
    stage.make_good()
    stage.disagreement = 0.0
    stage.tick()
    assert not stage.governor.evidence_doubted


@pytest.mark.parametrize(("tick_s", "ticks"), [(1.0, 60), (10.0, 6)])
def test_a_storm_ends_automatically(tick_s, ticks):
    """After 60 clear seconds governing continues, and earlier bad ticks do not count."""
    stage = after_storm(5, tick_s=tick_s)
    assert stage.until(E.SAFE_MODE_LEFT) == ticks
    assert (stage.phase, stage.state.safe_mode) == (Phase.GOVERNING, None)
    stage.make_bad("n0")
    stage.tick(2)
    assert stage.actions == []
    stage.tick()
    assert stage.isolated() == ["n0"]


def test_frequent_storms_prolong_safe_mode():
    """If there is no more clear evidence than suspect evidence, SAFE_MODE continues."""
    stage = of_fifty()
    for _ in range(10):
        stage.storm(20)
        stage.make_good()
        stage.tick(20)
        assert stage.phase is Phase.SAFE_MODE
    assert len(stage.of(E.STORM_DETECTED)) == 1


def with_noise(stage, ticks, every):
    """Some ticks, in one of so many of which most nodes look bad."""
    gravity = stage.gravity.copy()
    for tick in range(1, ticks + 1):
        if tick % every == 0:
            stage.make_bad(*stage.topology.nodes[:30])
        stage.tick()
        stage.gravity[:] = gravity


def test_rare_noise_does_not_delay_isolations():
    """Single noisy ticks lead neither to SAFE_MODE nor to the isolation of healthy nodes, and do not prolong it."""
    stage = of_fifty()
    with_noise(stage, 20, every=10)
    stage.make_bad("n49")
    with_noise(stage, 4, every=10)
    assert stage.isolated() == ["n49"]
    stage.storm(1)  # one of them stays bad, which looks like noise at first
    stage.make_good(*stage.topology.nodes[1:30])
    with_noise(stage, 80, every=10)
    assert (stage.isolated(), stage.of(E.STORM_DETECTED)) == (["n49", "n0"], [])
    stage = after_storm(5)
    with_noise(stage, 100, every=10)
    assert stage.phase is Phase.GOVERNING


def test_nodes_that_turn_bad_in_a_storm_need_extra_ticks():
    """Averages recover slowly after a storm, so only a node that stays bad is isolated."""
    stage = of_fifty()
    stage.tick(2)
    stage.storm(1)
    stage.make_good(*stage.topology.nodes[5:])
    stage.tick(40)
    assert stage.actions == []
    stage.make_good(*stage.topology.nodes[1:5])
    stage.tick(30)
    assert stage.isolated() == ["n0"]


def test_safe_mode_cleared_during_a_storm_isolates_no_node():
    """An operator clears it while most nodes still look bad."""
    stage = of_fifty()
    stage.tick(2)
    stage.storm(20)
    stage.make_good(*stage.topology.nodes[20:])
    stage.tick(5)
    assert stage.command(cmd.ClearSafeMode()).accepted
    stage.tick(20)
    stage.make_good()
    stage.tick(100)
    assert stage.actions == []


def test_a_blackout_does_not_end_safe_mode():
    """Ticks without evidence do not count as clear."""
    stage = after_storm()
    stage.trusted[:] = False
    stage.tick(300)
    assert stage.phase is Phase.SAFE_MODE
    stage.trusted[:] = True
    assert stage.until(E.SAFE_MODE_LEFT) == 60


@pytest.mark.parametrize("auto_clear", [True, False])
def test_safe_mode_that_does_not_end_automatically(auto_clear):
    """It lasts after the end of the window, and with `safe_mode_auto_clear` off."""
    stage = after_storm(policy=IsolationPolicy(safe_mode_auto_clear=auto_clear))
    if auto_clear:
        stage.submit(inputs.WindowClosing())
    stage.tick(200)
    stage.submit(inputs.WindowEnded())
    assert stage.phase is Phase.SAFE_MODE


def test_too_little_evidence_is_no_storm_and_no_isolation():
    """With four trusted nodes no node is judged."""
    stage = governing(10, 2)
    stage.trusted[4:] = False
    stage.make_bad("n0", "n1", "n2", "n3")
    stage.tick(5)
    assert (stage.phase, stage.actions, stage.guards()) == (Phase.GOVERNING, [], {Guard.EVIDENCE_NODES})


def test_doubted_sensors_forbid_isolations_and_lead_to_safe_mode():
    """Isolations are refused immediately, and SAFE_MODE begins after 30 ticks."""
    stage = of_fifty()
    stage.make_bad("n0")
    stage.disagreement = 0.05
    stage.tick(29)
    assert (stage.phase, stage.guards()) == (Phase.GOVERNING, {Guard.SENSORS})
    stage.tick()
    assert (stage.phase, stage.actions) == (Phase.SAFE_MODE, [])
    assert stage.of(E.SENSORS_DOUBTED)[0].data == {"disagreement": 0.05, "ticks": 30}
    assert stage.state.safe_mode == "sensors contradict service by 0.050"


def test_a_bad_node_is_isolated_after_doubted_sensors():
    """It must look bad for some extra ticks first."""
    stage = of_fifty()
    stage.tick(2)
    stage.make_bad("n0")
    stage.disagreement = 0.05
    stage.tick(10)
    stage.disagreement = 0.02
    assert stage.until(E.ISOLATION_INTENDED) == 63


@pytest.mark.parametrize(
    ("pattern", "held"), [((0.05, 0.05, 0.0), True), ((0.05, 0.0), False), ((float("nan"),), False)]
)
def test_frequent_doubts_lead_to_safe_mode(pattern, held):
    """Doubted sensors in two of three ticks do, in every other tick they do not, and unknown values are no doubt."""
    stage = of_fifty()
    for tick in range(200):
        stage.disagreement = pattern[tick % len(pattern)]
        stage.tick()
    assert bool(stage.of(E.SENSORS_DOUBTED)) is held


# --- probes in Phase III


def probing(policy=None, **options):
    stage = Stage(policy=policy, **options).reach(Phase.PHASE_III)
    stage.submit(inputs.ProbeIntended("dissonance", {"clear": "dissonance", "restore": "n4"}, "n4"))
    return stage


def test_a_probe_arms_the_policy_and_leaves_no_offence():
    """The probed node is isolated by the real policy, returns without a back-off, and has no offence."""
    stage = probing(QUICK).isolate("n4")
    stage.until(E.RENEWAL_VERIFIED, 100)
    assert stage.phase is Phase.PHASE_III
    stage.make_good("n4")
    stage.submit(inputs.ProbeUndone("dissonance"))
    assert stage.phase is Phase.ISOLATING
    stage.tick()
    assert stage.kinds()[-2:] == [E.RESTORATION_VERIFIED, E.ACTIONS_SETTLED]
    stage.submit(inputs.ProbeEnded("dissonance", {"isolated_after_ticks": 4}))
    assert (stage.state.nodes, stage.state.probes) == ({}, {})
    stage.end_phase(Phase.PHASE_III)
    assert stage.phase is Phase.GOVERNING


@pytest.mark.parametrize("probe", [inputs.ProbeIntended("overdraft", {}), inputs.ProbeEnded("dissonance")])
def test_phase_iii_isolates_only_during_a_probe_of_a_node(probe):
    """Neither a ledger probe nor a finished probe allows isolations."""
    stage = probing() if isinstance(probe, inputs.ProbeEnded) else Stage().reach(Phase.PHASE_III)
    stage.submit(probe)
    stage.make_bad("n4")
    assert stage.tick(10) == []


@pytest.mark.parametrize(("phase_ends", "then"), [(False, Phase.PHASE_III), (True, Phase.GOVERNING)])
def test_a_probe_that_ends_while_its_isolation_is_in_flight(phase_ends, then):
    """No second action starts, and the verified isolation is no offence."""
    stage = probing()
    stage.make_bad("n4")
    stage.tick(3)
    stage.submit(inputs.ProbeUndone("dissonance"))
    assert [action.key for action in stage.actions] == ["isolate-1"]
    assert stage.guards("restore") == {Guard.IN_FLIGHT}
    stage.submit(inputs.ProbeEnded("dissonance"))
    assert stage.state.nodes["n4"].offences == 0
    if phase_ends:
        stage.end_phase(Phase.PHASE_III)
        assert stage.phase is Phase.ISOLATING
    stage.tick()
    assert stage.kinds()[-2:] == [E.ISOLATION_VERIFIED, E.ACTIONS_SETTLED]
    assert stage.phase is then


@pytest.mark.parametrize("doubt", ["storm", "sensors"])
def test_safe_mode_in_phase_iii(doubt):
    """It restores no node after the probe, ends automatically, and a phase that passes in it leads to GOVERNING."""
    stage = probing().isolate("n4")
    stage.disagreement = 0.05 if doubt == "sensors" else 0.0
    if doubt == "storm":
        stage.make_bad(*stage.topology.nodes[:4])
        stage.plant.out.clear()
    stage.tick(30)
    assert stage.phase is Phase.SAFE_MODE
    actions = len(stage.actions)
    stage.submit(inputs.ProbeUndone("dissonance"))
    assert len(stage.actions) == actions
    if doubt == "sensors":
        assert stage.refusals[-1].guard is Guard.STATE
        stage.submit(inputs.ProbeEnded("dissonance"))
        assert stage.state.nodes["n4"].offences == 0
        stage.end_phase(Phase.PHASE_III)
    stage.make_good()
    stage.disagreement = 0.0
    stage.until(E.SAFE_MODE_LEFT)
    assert stage.phase is (Phase.GOVERNING if doubt == "sensors" else Phase.PHASE_III)


# --- ends, breaches and bad input


@pytest.mark.parametrize("status", [CheckStatus.FAILED, CheckStatus.INCONCLUSIVE, CheckStatus.ERROR])
@pytest.mark.parametrize("phase", CHECKED)
def test_a_phase_that_has_not_passed(phase, status):
    """A run ends; a daemon enters SAFE_MODE with the reason, and repeats the checks after 30 s."""
    run, daemon = Stage().reach(phase), Stage(daemon=True).reach(phase)
    run.end_phase(phase, status)
    daemon.end_phase(phase, status)
    assert (run.phase, daemon.phase) == (Phase.CRITICAL_DISSONANCE, Phase.SAFE_MODE)
    assert daemon.state.safe_mode == f"{phase} has not passed"
    assert daemon.until(E.SAFE_MODE_LEFT) == 30
    assert (daemon.phase, daemon.state.safe_mode) == (phase, None)


@pytest.mark.parametrize(("code", "phase"), [(0, Phase.COHERENT_LOCK), (50, Phase.CRITICAL_DISSONANCE)])
def test_a_run_ends_by_its_exit_code(code, phase):
    """Only exit code 0 leads to COHERENT_LOCK."""
    stage = governing()
    stage.submit(inputs.WindowEnded())
    stage.submit(inputs.Ended(Outcome(ExitCode(code), ("because",))))
    assert stage.phase is phase
    stage.make_bad("n0")
    assert stage.tick(20) == []


@pytest.mark.parametrize("phase", [*CHECKED, Phase.GOVERNING])
@pytest.mark.parametrize("fails", [False, True])
def test_an_invariant_breach_needs_an_operator(phase, fails):
    """The SAFE_MODE after a breach does not end automatically, also if a failed phase would be retried."""
    stage = Stage(daemon=True).reach(phase)
    if fails and phase is not Phase.GOVERNING:
        stage.end_phase(phase, CheckStatus.FAILED)
    stage.submit(inputs.InvariantBroken("budgets_hold", "3 of 5 out"))
    stage.tick(200)
    assert (stage.phase, stage.state.safe_mode) == (Phase.SAFE_MODE, "invariant budgets_hold does not hold")


def test_an_impossible_stimulus_is_a_bug():
    """An event that contradicts the state raises an invariant breach."""
    stage = governing()
    with pytest.raises(InvariantBreachError, match="RUN_STARTED is not allowed in GOVERNING"):
        stage.start()
    with pytest.raises(InvariantBreachError, match="lacks data: 'isolate-99'"):
        stage.submit(inputs.Replied("isolate-99", Reply.APPLIED, "", 0.0))
    assert stage.phase is Phase.GOVERNING


def test_a_plant_can_have_no_nodes():
    """Assessments without a gravity field isolate no node."""
    stage = governing()
    bare = replace(stage.assessment(), topology=None, findings=None, active=None)
    stage.assessment = lambda: bare
    assert stage.tick(100) == []
