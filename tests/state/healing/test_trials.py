"""Parameter trials: proposed, kept, rolled back, and always verified."""

import math
from dataclasses import replace

import pytest
from governor_stage import governing

from metrics.observation import Capability
from metrics.parameters import Parameters
from state.action import ApplyParameters, DecideProposal, Reply
from state.exit_codes import ExitCode, Outcome
from state.governor_inputs import CorrectionsOpened, Ended, InvariantBroken, ProposalWritten, WindowClosing, WindowEnded
from state.healing.delay import response_ticks_max
from state.healing.pending_writes import LATE_MAX_S
from state.healing.strategies.search.blocks import BLOCK_S
from state.healing.window import Effect, Window, compare, t_quantile
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard
from state.qecs.declarations import ClusterLimits, ClusterPolicy

DEFAULT = Parameters()
BOTH_UP = Parameters(lambda1=0.45, lambda2=0.525)
FIRST_STEP = Parameters(lambda1=0.367)  # of the search, which is small for a slight violation
QUICK = ClusterPolicy(settle_ticks=2, measure_ticks=5, holdoff_s=0.0, trials_max=3)
LATEST = response_ticks_max(ClusterPolicy())  # for which a trial waits while the system shows no response
BREACH = InvariantBroken("quorum_holds", "c0 keeps 2")


def ailing(*shape, healing=None, **options):
    """A governed plant whose action cost is too high, with its baseline window full."""
    stage = governing(*(shape or (50, 7)), healing=healing, **options)
    stage.kpis["action_cost"] = 0.08
    stage.tick(59)
    stage.unhealthy = ("action_cost",)
    return stage


def on_trial(healing=None, **options):
    """The same with a trial that is applied and read back."""
    stage = ailing(healing=healing, **options)
    stage.until(E.TRIAL_APPLIED)
    return stage


def approve(stage, name="p-1"):
    """Approve a trial of a single step, which is compared with the time before it."""
    values = {"parameters": BOTH_UP.as_dict(), "previous": DEFAULT.as_dict(), "direction": "search"}
    stage.submit(ProposalWritten(name, "00" * 32, **values))
    assert stage.command(DecideProposal(name, approve=True)).accepted


def on_approved_trial(healing=None):
    """An ailing plant with an approved step that is applied and read back."""
    stage = ailing(healing=healing, daemon=True)
    stage.unhealthy = ()
    approve(stage)
    stage.until(E.TRIAL_APPLIED)
    return stage


def respond(stage, cost, kind):
    """Let the action cost approach this one as λ1 moves, until there is such an event."""
    earlier = stage.state.trial.previous if stage.state.trial else stage.plant.parameters.as_dict()
    usual = stage.kpis["action_cost"]
    for _ in range(900):
        distance = abs(math.log(stage.plant.parameters.lambda1 / earlier["lambda1"]))
        stage.kpis["action_cost"] = usual + (cost - usual) * math.tanh(3.0 * distance)
        if any(event.kind is kind for event in stage.tick()):
            return
    pytest.fail(f"no {kind}; events: {stage.kinds()}")


def with_cost(stage, cost, kind):
    """Show this action cost until there is such an event; in how many ticks."""
    stage.kpis["action_cost"] = cost
    return stage.until(kind)


def reason_of(stage, kind=E.ROLLBACK_INTENDED):
    return stage.of(kind)[-1].data["reason"]


def test_a_trial_is_proposed_journaled_applied_and_read_back():
    """Persistently unhealthy KPIs lead to a trial whose last good value is journaled before it begins."""
    stage = ailing()
    stage.tick()
    assert stage.phase is Phase.HEALING
    assert stage.actions == [ApplyParameters("apply-1", FIRST_STEP)]
    started = stage.of(E.TRIAL_STARTED)[0].data
    assert (started["from"], started["to"], started["direction"]) == (DEFAULT.as_dict(), FIRST_STEP.as_dict(), "search")
    assert started["baseline"]["violation"] == pytest.approx(0.03)
    assert [event.kind for event in stage.tick()] == [E.TRIAL_APPLIED]


@pytest.mark.parametrize(("nodes", "clusters", "delay_s"), [(50, 7, 60.0), (200, 20, 1.0)])
def test_an_isolation_delays_trials_in_small_plants(nodes, clusters, delay_s):
    """KPIs are means: one of 50 nodes affects them, so its isolation must settle first; one of 200 does not."""
    stage = ailing(nodes, clusters, healing=ClusterPolicy(holdoff_s=60.0))
    stage.unhealthy = ()
    stage.isolate("n3")
    since_s = stage.now_s
    stage.unhealthy = ("action_cost",)
    stage.until(E.TRIAL_STARTED)
    assert delay_s <= stage.now_s - since_s <= max(delay_s, BLOCK_S)  # the search decides after each block
    assert stage.guards("heal") == ({"holdoff"} if delay_s > 1 else set())


def test_an_improvement_is_kept_after_settling_and_measuring():
    """It settles until its response has shown, in 4 ticks of the mean, and is measured for 40; then it is kept."""
    stage = on_approved_trial()
    stage.kpis["action_cost"] = 0.12
    stage.tick(10)
    stage.unhealthy = ()
    assert with_cost(stage, 0.02, E.TRIAL_KEPT) == 4 + 40
    assert (stage.phase, stage.plant.parameters) == (Phase.GOVERNING, BOTH_UP)
    assert stage.of(E.TRIAL_KEPT)[0].data["measured"]["action_cost"] == pytest.approx(0.02)


def test_a_trial_that_does_not_help_is_rolled_back():
    """More cost than before: back to the last good value, which is verified before GOVERNING continues."""
    stage = on_approved_trial()
    assert with_cost(stage, 0.09, E.ROLLBACK_INTENDED) == LATEST + 40
    assert stage.phase is Phase.HEALING
    assert stage.actions[-1] == ApplyParameters("rollback-2", DEFAULT)
    assert reason_of(stage) == "the trial made things worse"
    assert [event.kind for event in stage.tick()] == [E.TRIAL_ROLLED_BACK]
    assert (stage.phase, stage.plant.parameters) == (Phase.GOVERNING, DEFAULT)


@pytest.mark.parametrize(
    ("cost", "settling", "ticks", "reason"),
    [
        (0.08, LATEST, 40 + 40, "no improvement beyond the noise"),
        (0.2, 10, 5, "it was stopped early: limits violated by more than 0.150 for 5 ticks"),
    ],
)
def test_a_trial_ends_when_it_is_decided(cost, settling, ticks, reason):
    """An unclear result is measured once more; five ticks outside the hard limit end a settled trial."""
    stage = on_approved_trial()
    assert with_cost(stage, cost, E.ROLLBACK_INTENDED) == settling + ticks
    assert (reason_of(stage), stage.of(E.ROLLBACK_INTENDED)[0].data["measured"]["ticks"]) == (reason, ticks)


def test_an_extended_trial_may_still_be_kept():
    """An effect that shows only in the second window counts as well."""
    stage = on_approved_trial()
    stage.tick(LATEST + 41)
    assert with_cost(stage, 0.02, E.TRIAL_KEPT) == 39
    data = stage.of(E.TRIAL_KEPT)[0].data
    assert (data["healed"], data["measured"]["ticks"]) == (True, 80)
    assert data["comparison"]["fall"] == pytest.approx(0.03)


def test_the_effect_of_a_failed_trial_is_not_in_the_next_baseline():
    """KPIs are averages: 20 ticks pass before the next baseline of 10 ticks begins."""
    stage = on_approved_trial()
    with_cost(stage, 0.14, E.TRIAL_ROLLED_BACK)
    approve(stage, "p-2")
    stage.tick(20)
    assert "baseline" in stage.guards("heal")
    assert with_cost(stage, 0.08, E.TRIAL_STARTED) == 10
    assert stage.of(E.TRIAL_STARTED)[1].data["baseline"]["violation"] == pytest.approx(0.03)


def test_parameters_set_by_others_are_kept():
    """A trial whose values were replaced cannot be judged, and the new values are not overwritten."""
    stage = on_trial()
    stage.tick(12)
    stage.kpis["action_cost"] = 0.02
    stage.unhealthy = ()
    other_parameters = stage.plant.parameters = Parameters(lambda1=0.9, lambda2=0.9)
    assert stage.until(E.TRIAL_KEPT) == 2
    data = stage.of(E.TRIAL_KEPT)[0].data
    assert (data["replaced"], data["healed"], data["improved"]) == (True, False, False)
    assert (stage.state.failed_trials, stage.state.trust) == (0, 1.0)
    stage.tick(100)
    assert stage.plant.parameters == other_parameters


def exhaust(stage):
    """Fail as many trials in a row as it takes."""
    stage.plant.replies = [Reply.REFUSED] * 100
    stage.until(E.HEALING_EXHAUSTED)
    return stage


def test_repeated_failures_stop_healing():
    """They are reported once, and no trial starts for ten minutes, also after a restart; the next time for twenty."""
    stage = exhaust(ailing(healing=QUICK))
    since_s = stage.now_s
    stage.tick(100)
    assert (stage.state.trials, stage.phase) == (3, Phase.GOVERNING)
    assert stage.guards("heal") == {"baseline", "exhausted"}
    [exhausted] = stage.of(E.HEALING_EXHAUSTED)
    assert (exhausted.data["failed"], exhausted.data["until_s"]) == (3, since_s + 600.0)
    stage.restart()
    stage.until(E.TRIAL_STARTED, ticks_max=700)
    assert stage.now_s - since_s == 600.0
    exhaust(stage)
    assert (stage.state.exhaustions, stage.state.exhausted_until_s - stage.now_s) == (2, 1200.0)


def test_refused_steps_are_tried_again_after_the_pause():
    """Until then the search tries only other ones."""
    stage = exhaust(ailing(healing=replace(QUICK, trials_max=9, backoff_base_s=20.0)))
    steps = [Parameters.of(event.data["to"]) for event in stage.of(E.TRIAL_STARTED)]
    assert len(set(steps)) == len(steps)
    stage.plant.replies = []
    stage.until(E.TRIAL_APPLIED, 30)


def test_a_healed_cluster_forgets_its_failures():
    """Only a trial that restores health resets the consecutive failures; a mere improvement does not."""
    stage = ailing(healing=QUICK)
    stage.plant.replies = [Reply.REFUSED]
    stage.until(E.TRIAL_ROLLED_BACK)
    respond(stage, 0.07, E.TRIAL_KEPT)
    assert stage.state.failed_trials == 1
    stage.plant.parameters = Parameters(lambda1=0.5)
    stage.restart()
    respond(stage, 0.04, E.TRIAL_KEPT)
    assert stage.state.failed_trials == 0


def test_trials_are_rationed():
    """When the bucket of trials is empty the next one waits until there is one in it."""
    stage = on_trial(ClusterPolicy(settle_ticks=2, measure_ticks=5, holdoff_s=0.0, burst=1.0, per_hour=36.0))
    first_s = stage.of(E.TRIAL_STARTED)[0].at_s
    stage.restart()
    stage.until(E.TRIAL_STARTED)
    assert (stage.now_s - first_s, stage.guards("heal")) == (100.0, {Guard.RATE})


# --- what the plant shows


@pytest.mark.parametrize("reply", [Reply.UNKNOWN, Reply.APPLIED])
def test_a_change_that_does_not_show_is_rolled_back(reply):
    """After two minutes without the new parameters the trial ends in the last good value."""
    stage = ailing()
    stage.plant.obeys, stage.plant.replies = False, [reply]
    stage.until(E.TRIAL_STARTED)
    assert stage.until(E.ROLLBACK_INTENDED) == LATE_MAX_S + 1
    assert stage.until(E.TRIAL_ROLLED_BACK) == 1


@pytest.mark.parametrize(("late_s", "ticks"), [(0.0, 1), (5.0, 6)])
def test_a_lost_answer_whose_change_shows_is_a_trial(late_s, ticks):
    """What the plant shows counts, not what it said; an observation from before the reply proves nothing."""
    stage = ailing()
    stage.plant.replies = [Reply.UNKNOWN]
    stage.until(E.TRIAL_STARTED)
    stage.late_s = late_s
    assert stage.until(E.TRIAL_APPLIED) == ticks


@pytest.mark.parametrize("lambda2", [0.4, 0.9, 0.2])
def test_a_change_after_the_first_step_has_shown_stays(lambda2):
    """It is somebody else's, however near the step it is, and even if no tick has shown the step."""
    stage = ailing()
    stage.until(E.TRIAL_STARTED)
    stage.plant.parameters = Parameters(lambda1=FIRST_STEP.lambda1, lambda2=lambda2)
    stage.unhealthy = ()
    stage.until(E.TRIAL_KEPT)
    assert stage.plant.parameters.lambda2 == lambda2


def test_a_refused_change_ends_in_the_last_good_value():
    """A plant that refuses a change was never changed: even if it refuses the rollback too, nothing has failed."""
    stage = ailing()
    stage.plant.replies = [Reply.REFUSED, Reply.REFUSED]
    stage.tick()
    assert stage.kinds()[-4:] == [E.TRIAL_STARTED, E.ACTION_REFUSED, E.ROLLBACK_INTENDED, E.ACTION_REFUSED]
    assert stage.until(E.TRIAL_ROLLED_BACK) == 1
    assert stage.phase is Phase.GOVERNING


@pytest.mark.parametrize("reply", [Reply.APPLIED, Reply.UNKNOWN, Reply.REFUSED])
def test_a_rollback_that_does_not_show_holds(reply):
    """Ten seconds without the last good value: SAFE_MODE, until an operator ends it."""
    stage = on_approved_trial()
    stage.kpis["action_cost"] = 0.2
    stage.plant.obeys, stage.plant.replies = False, [reply]
    stage.until(E.ROLLBACK_INTENDED)
    assert stage.until(E.ROLLBACK_FAILED) == 11
    stage.tick(300)
    assert (stage.phase, stage.state.trial) == (Phase.SAFE_MODE, None)
    cause = "; refused by the test" if reply is Reply.REFUSED else ""
    assert stage.state.safe_mode == f"a rollback failed: the last good value was not seen within 10 s{cause}"


def test_unknown_parameters_fail_a_trial_in_time():
    """A plant that stops showing its parameters cannot keep a trial open."""
    stage = ailing()
    stage.until(E.TRIAL_STARTED)
    stage.shows_parameters = False
    assert [stage.until(E.ROLLBACK_INTENDED), stage.until(E.ROLLBACK_FAILED)] == [11, 11]


@pytest.mark.parametrize("known_ticks", [0, 7, response_ticks_max(QUICK) + 5])
def test_unknown_kpis_end_a_trial_in_time(known_ticks):
    """It is rolled back after 8 s, also if a window was full and had been judged without a result."""
    stage = on_approved_trial(QUICK)
    stage.tick(known_ticks)
    assert stage.of(E.ROLLBACK_INTENDED) == []
    stage.kpis["coherence"] = float("nan")
    assert stage.until(E.ROLLBACK_INTENDED) == 8
    assert reason_of(stage) == "coherence vanished"


# --- when nothing is tried


@pytest.mark.parametrize(
    ("options", "shown", "guard"),
    [
        ({}, {"unhealthy": ()}, None),
        ({"healing": ClusterPolicy(enabled=False)}, {}, None),
        ({"dry_run": True}, {}, Guard.DRY_RUN),
        ({"capabilities": frozenset({Capability.NODES, Capability.ISOLATE})}, {}, Guard.CAPABILITY),
        ({}, {"shows_parameters": False}, Guard.CAPABILITY),
        ({}, {"disagreement": 0.1}, Guard.SENSORS),
        ({}, {"plant_safe_mode": True}, "plant_safe_mode"),
    ],
)
def test_a_forbidden_trial_is_refused(options, shown, guard):
    """The refusal names the guard."""
    stage = ailing(**options)
    for name, value in shown.items():
        setattr(stage, name, value)
    stage.tick(20)
    assert stage.of(E.TRIAL_STARTED) == []
    assert stage.guards("heal") == (set() if guard is None else {guard})


def test_no_trial_starts_while_the_window_closes():
    """It could not end in time."""
    stage = ailing()
    stage.submit(WindowClosing())
    stage.tick(80)
    assert stage.of(E.TRIAL_STARTED) == []
    assert Guard.CLOSING in stage.guards("heal")


def test_a_trial_needs_a_baseline():
    """It needs a full window of known ticks."""
    stage = governing(50, 7)
    stage.unhealthy = ("action_cost",)
    stage.kpis["coherence"] = float("nan")
    stage.tick(200)
    assert stage.of(E.TRIAL_STARTED) == []


def test_the_plants_own_safe_mode_forbids_no_isolation():
    """It blocks tuning alone."""
    stage = ailing()
    stage.plant_safe_mode = True
    stage.make_bad("n0")
    stage.tick(3)
    assert stage.isolated() == ["n0"]


def test_suspect_nodes_delay_trials():
    """A node above three quarters of the critical gravity may be the cause: trials wait, except in a drift."""
    stage = ailing()
    stage.make_bad("n0", gravity=1.3)
    stage.tick(60)
    assert (stage.of(E.TRIAL_STARTED), stage.guards("heal")) == ([], {"suspect_node"})
    stage.make_good("n0")
    stage.until(E.TRIAL_STARTED)
    stage = ailing()
    stage.spread = 1.3
    stage.make_bad("n0", gravity=1.3)
    assert stage.until(E.TRIAL_STARTED) == 1


# --- what interrupts a trial


def test_a_well_rolls_the_trial_back_first_then_isolates():
    """A confirmed well during HEALING: rollback, read-back, and only then the isolation; that is no failure."""
    stage = on_trial()
    stage.make_bad("n0", gravity=4.0)
    stage.tick(3)
    assert stage.kinds()[-3:] == [E.GRAVITY_WELL_CONFIRMED, E.ROLLBACK_INTENDED, E.ACTION_APPLIED]
    assert (stage.guards(), stage.isolated()) == ({Guard.TRIAL_OPEN}, [])
    stage.tick(2)
    assert stage.kinds()[-3:] == [E.TRIAL_ROLLED_BACK, E.ISOLATION_INTENDED, E.ACTION_APPLIED]
    assert (stage.phase, stage.plant.parameters, stage.state.failed_trials) == (Phase.ISOLATING, DEFAULT, 0)
    stage.until(E.TRIAL_STARTED)
    assert [event.data["direction"] for event in stage.of(E.TRIAL_STARTED)] == ["search", "search"]


def test_suspect_evidence_rolls_a_trial_back():
    """A storm ends a trial at once, and doubted sensors do once the cost has not fallen. Neither is a failure."""
    stage = on_trial().storm(1)
    assert stage.phase is Phase.HEALING
    assert stage.kinds()[-2:] == [E.ROLLBACK_INTENDED, E.ACTION_APPLIED]
    stage.until(E.STORM_DETECTED)
    assert stage.kinds()[-2:] == [E.TRIAL_ROLLED_BACK, E.STORM_DETECTED]
    assert stage.plant.parameters == DEFAULT
    stage = on_trial()
    stage.disagreement = 0.1
    assert [stage.until(E.ROLLBACK_INTENDED), stage.until(E.TRIAL_ROLLED_BACK)] == [9, 1]
    assert (stage.state.failed_trials, stage.state.trust) == (0, 1.0)
    assert stage.until(E.SENSORS_DOUBTED) == 20


def test_the_windows_end_rolls_a_trial_back():
    """Its values are not kept without a result."""
    stage = on_trial()
    stage.submit(WindowClosing())
    stage.submit(WindowEnded())
    stage.tick()
    assert stage.phase is Phase.GOVERNING
    stage.submit(WindowEnded())
    assert (stage.phase, stage.plant.parameters) == (Phase.PHASE_IV, DEFAULT)


@pytest.mark.parametrize(("obeys", "end"), [(True, E.TRIAL_ROLLED_BACK), (False, E.ROLLBACK_FAILED)])
def test_a_breach_rolls_a_trial_back_in_safe_mode(obeys, end):
    """The last good value is restored and read back; the breach remains the cause of SAFE_MODE if that fails."""
    stage = on_trial(daemon=True)
    stage.plant.obeys = obeys
    stage.submit(BREACH)
    stage.tick(100)
    assert (len(stage.of(end)), stage.phase, stage.state.trial) == (1, Phase.SAFE_MODE, None)
    assert stage.state.safe_mode == "invariant quorum_holds does not hold"
    assert (stage.plant.parameters == DEFAULT) is obeys


@pytest.mark.parametrize("rolling_back", [False, True])
def test_a_restart_in_a_trial_ends_in_the_last_good_value(rolling_back):
    """A controller that died in a trial, or in its rollback, rolls back and verifies.

    What the plant shows first proves nothing: it may be from before the trial.
    """
    stage = on_approved_trial()
    if rolling_back:
        stage.kpis["action_cost"] = 0.2
        stage.plant.obeys = False
        stage.until(E.ROLLBACK_INTENDED)
        stage.plant.obeys = True
    stage.restart()
    stage.unhealthy = ()
    assert stage.until(E.TRIAL_ROLLED_BACK) == 2
    assert stage.plant.parameters == DEFAULT
    assert len({action.key for action in stage.actions}) == 2


@pytest.mark.parametrize(("refusals", "repeated"), [(0, 1), (2, 3), (30, 11)])
def test_a_rollback_is_repeated_until_the_plant_knows_the_epoch(refusals, repeated):
    """The change of a crashed controller may still arrive after the rollback."""
    stage = ailing()
    stage.plant.obeys, stage.plant.replies = False, [Reply.UNKNOWN]
    stage.until(E.TRIAL_STARTED)
    actions_before = len(stage.actions)
    stage.plant.replies = [Reply.REFUSED] * refusals
    stage.restart()
    stage.until(E.TRIAL_ROLLED_BACK)
    sent = stage.actions[actions_before:]
    assert len(sent) == repeated
    assert {(action.key, action.parameters) for action in sent} == {("rollback-2", DEFAULT)}


# --- Phase IV


def in_phase_iv(*, opened=True, **options):
    stage = ailing(**options)
    stage.unhealthy = ()
    stage.submit(WindowClosing())
    stage.submit(WindowEnded())
    stage.unhealthy = ("action_cost",)
    if opened:
        stage.submit(CorrectionsOpened())
    return stage


def test_phase_iv_corrects_only_when_opened():
    """Corrections begin when the phase opens them, and come back to Phase IV."""
    stage = in_phase_iv(opened=False)
    stage.tick(20)
    assert stage.of(E.TRIAL_STARTED) == []
    stage.submit(CorrectionsOpened())
    stage.until(E.TRIAL_APPLIED)
    stage.unhealthy = ()
    respond(stage, 0.02, E.TRIAL_KEPT)
    assert stage.phase is Phase.PHASE_IV
    stage.submit(Ended(Outcome(ExitCode.COHERENT_LOCK, ("fine",))))
    assert stage.phase is Phase.COHERENT_LOCK


def test_phase_iv_makes_no_corrections_without_auto_apply():
    """Without `auto_apply` opening changes nothing."""
    stage = in_phase_iv(auto_apply=False)
    stage.tick(100)
    assert stage.of(E.TRIAL_STARTED) == []


@pytest.mark.parametrize("bad", [1, 30])
def test_bad_nodes_end_a_correction(bad):
    """A bad node is only reported, because Phase IV isolates none; a storm also forbids the next correction."""
    stage = in_phase_iv(healing=QUICK)
    stage.until(E.TRIAL_APPLIED)
    stage.make_bad(*stage.topology.nodes[:bad])
    stage.until(E.TRIAL_ROLLED_BACK)
    stage.tick(50)
    assert (stage.phase, stage.isolated(), stage.state.trials) == (Phase.PHASE_IV, [], 1)
    assert stage.guards("heal") == ({Guard.STORM} if bad > 1 else {"gravity_well", "suspect_node"})
    assert stage.state.wells == (set() if bad > 1 else {"n0"})


# --- the windows and their comparison

LIMITS = ClusterLimits()
GOOD = {"coherence": 0.95, "gas": 0.97, "action_cost": 0.03, "delta_entropy": 0.0}


def measured(objective=0.10, violation=0.03, *, error=0.0, ticks=40):
    figures = {"objective": objective, "violation": violation, "objective_se": error, "violation_se": error}
    return {"ticks": ticks, **figures}


BASELINE = measured(ticks=10) | {"objective_se": 0.005, "violation_se": 0.004}


def test_a_window_measures_its_latest_known_ticks():
    """Means and errors of J without ΔΛ, of the violation and of the KPIs; unknown values are no sample."""
    window = Window(2, LIMITS)
    for unknown in (GOOD | {"gas": float("nan")}, GOOD | {"action_cost": float("inf")}, {"coherence": 0.95}):
        window.add(unknown, LIMITS.judged)
    window.add(GOOD | {"delta_entropy": -0.002}, LIMITS.judged)
    assert (len(window), window.measure(2)) == (1, None)
    window.add({"coherence": 0.85, "gas": 0.93, "action_cost": 0.09, "delta_entropy": 0.0}, LIMITS.judged)
    result = window.measure(2)
    assert result["objective"] == pytest.approx((0.03 + 0.01 + 0.09 + 0.05 + 0.02) / 2)
    assert result["violation"] == pytest.approx((0.05 + 0.02 + 0.04) / 2)
    # The standard deviation of 0.04 and 0.16 is 0.0849, over √2.
    errors = [result[f"{name}_se"] for name in ("objective", "violation", "coherence", "gas")]
    assert errors == pytest.approx([0.06, 0.055, 0.05, 0.02])
    assert window.measure(1)["coherence"] == pytest.approx(0.85)
    window.add({}, LIMITS.judged)
    window.add({}, LIMITS.judged)
    assert window.measure(2) is not None
    window.add({}, LIMITS.judged)
    assert window.measure(2) is None  # at most as many ticks may be unknown as are known


@pytest.mark.parametrize(
    ("objective", "violation", "expected"),
    [
        (0.05, 0.0, Effect.HEALED),  # the limits hold
        (0.05, 0.002, Effect.IMPROVED),  # a limit is still broken
        (0.09, 0.012, Effect.IMPROVED),  # less by 0.018; noise alone passes 0.0097 once in twenty times
        (0.09, 0.021, Effect.INCONCLUSIVE),  # less by 0.009, which may be noise
        (0.10, 0.039, Effect.INCONCLUSIVE),
        (0.10, 0.042, Effect.WORSE),
    ],
)
def test_effects_must_exceed_the_noise(objective, violation, expected):
    """A change of the violation counts if it exceeds the minimum effect and the noise, by the t-test."""
    assert compare(BASELINE, measured(objective, violation), ClusterPolicy()).effect is expected


@pytest.mark.parametrize(
    ("violation", "ticks", "policy", "expected"),
    [
        (0.020, 40, {"level": 0.1}, Effect.IMPROVED),
        (0.020, 40, {"level": 0.02}, Effect.INCONCLUSIVE),  # a lower level needs a larger effect
        (0.020, 40, {"level": 0.1, "min_effect": 0.015}, Effect.INCONCLUSIVE),
        (0.021, 120, {}, Effect.IMPROVED),  # more ticks are more samples
    ],
)
def test_significance_depends_on_level_and_samples(violation, ticks, policy, expected):
    """The same figures may be significant or not."""
    assert compare(BASELINE, measured(0.09, violation, ticks=ticks), ClusterPolicy(**policy)).effect is expected


@pytest.mark.parametrize(
    ("objective", "violation", "effect", "if_saving"),
    [
        (0.030, 0.0, Effect.HEALED, Effect.HEALED),
        (0.039, 0.0, Effect.HEALED, Effect.INCONCLUSIVE),
        (0.041, 0.0, Effect.HEALED, Effect.INCONCLUSIVE),
        (0.050, 0.0, Effect.WORSE, Effect.WORSE),
        (0.030, 0.01, Effect.WORSE, Effect.WORSE),
    ],
)
def test_higher_cost_within_the_limits_is_worse(objective, violation, effect, if_saving):
    """If nothing was violated, the objective must not rise, and for a saving it must fall by more than the noise."""
    before, after = measured(0.040, 0.0, error=0.001), measured(objective, violation, error=0.001)
    assert compare(before, after, ClusterPolicy()).effect is effect
    assert compare(before, after, ClusterPolicy(), "objective").effect is if_saving


@pytest.mark.parametrize(
    ("level", "freedom", "value"),
    [(0.05, 2, 2.920), (0.05, 5, 2.015), (0.1, 2, 1.886), (0.02, 2, 4.849), (0.025, 3, 3.182), (0.05, 1e9, 1.645)],
)
def test_quantiles_of_students_t(level, freedom, value):
    """Values of the printed tables, within 4 %."""
    assert t_quantile(level, freedom) == pytest.approx(value, rel=0.04)
