"""The choice of the next trial: couplings by the model or by a search, α to balance the supply, or savings."""

from dataclasses import replace

import pytest
from governor_stage import Stage, governing

from metrics.haru.autoregression import KpiForecast
from metrics.haru.environment import CostShares
from metrics.haru.plant_model import Bias, Environment, predict
from metrics.kpi import CATALOGUE
from metrics.parameters import Parameters
from state.governor_inputs import Assessed
from state.healing.strategy import Need
from state.journal.records import ALPHA, GRAY_BOX, IMPROVEMENT
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterPolicy
from state.qecs.diagnosis import diagnose
from state.qecs.gate import TrialGate

POLICY = ClusterPolicy()
CALM = Environment()
DETUNED = replace(CALM, frequency_spread=0.15**2 + 0.0023, typical_spread=0.15**2 + 0.0023)
UNEVEN = replace(CALM, frequency_spread=0.12**2, typical_spread=0.12**2)
GENESIS = 50 * 500_000
SHEDDING = CostShares(effort=0.01, retries=0.01, shed=0.03, invalid=0.0)
LAVISH = Parameters(lambda1=0.8, lambda2=0.8)


def cluster(environment=None, costs=None, **kpis):
    """An assessment of a cluster in this environment."""
    stage = Stage(50, 7)
    stage.environment, stage.costs = environment, costs
    stage.kpis |= kpis
    return stage.assessment()


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        (None, False),
        (CALM, False),
        (DETUNED, True),
        (replace(CALM, bias=Bias(coherence=-0.03, gas=-0.03, action_cost=0.03)), False),
    ],
)
def test_what_the_environment_explains(environment, expected):
    """It explains a breach if its model predicts it; the bias, whatever its cause, does not."""
    assert (TrialGate(POLICY, 1.5).predicted_violation(Assessed(cluster(environment), Parameters())) > 0.0) is expected


def test_the_diagnosis_has_the_cause_and_the_figures_behind_it():
    """It names the parameters that can help, the largest cost, and what differs from a healthy environment."""
    costs = CostShares(effort=0.011, retries=0.03, shed=0.02, invalid=0.0)
    drifted = replace(CALM, frequency_spread=0.16**2, drift=0.05)
    diagnosis = diagnose(cluster(drifted, costs, coherence=float("nan")), Need(("action_cost",), ("coherence",)))
    assert (diagnosis["cause"], diagnosis["costliest"]) == ("environment", "retries")
    assert (diagnosis["breached"], diagnosis["heading"]) == (["action_cost"], ["coherence"])
    assert diagnosis["parameters"] == ["action_cost_limit", "alpha", "lambda1", "lambda2"]
    assert diagnosis["moved"] == [
        "spread of the nodes' frequencies 0.16 (usual 0.048)",
        "common frequency 0.05 (usual 0)",
    ]
    assert (diagnosis["evidence"]["cost_shed"], "coherence" in diagnosis["evidence"]) == (0.02, False)


def test_healing_pauses_longer_each_time():
    """Ten minutes after the first exhaustion, twice as long after each further one, two hours at most."""
    assert [POLICY.backoff_s(n) for n in (1, 2, 4, 5, 500)] == [600.0, 1200.0, 4800.0, 7200.0, 7200.0]
    # Ten trials without a pause, then one every two minutes; the bucket has at most ten.
    tokens = [POLICY.tokens(left, since_s) for left, since_s in ((None, 0.0), (0.0, 120.0), (9.5, 1e6), (3.0, -5.0))]
    assert tokens == pytest.approx([10.0, 1.0, 10.0, 3.0])


# --- on stage


def governed(healing=POLICY, environment=None, parameters=None, **kpis):
    stage = governing(50, 7, healing=healing)
    stage.environment, stage.plant.parameters = environment, parameters or Parameters()
    stage.kpis |= kpis
    return stage


@pytest.mark.parametrize(
    ("gas", "breached", "heading"), [(0.93, ["gas"], []), (0.955, [], ["gas"]), ("forecast", [], ["gas"])]
)
def test_a_young_problem_is_enough_where_the_environment_explains_it(gas, breached, heading):
    """More than half of the last ten ticks outside the limits or within the margins, or a forecast, start a trial."""
    stage = governed()
    stage.tick(40)
    stage.environment, stage.breached = DETUNED, tuple(breached)
    if gas == "forecast":  # counts if its whole interval is outside the limits
        stage.forecasts = {"gas": KpiForecast(0.945, 0.93, 0.96, CATALOGUE["gas"].limit)}
        stage.tick(9)
        assert stage.of(E.TRIAL_STARTED) == []
        stage.forecasts = {"gas": KpiForecast(0.9375, 0.93, 0.945, CATALOGUE["gas"].limit)}
    else:
        stage.kpis["gas"] = gas
    assert stage.until(E.TRIAL_STARTED) == (1 if gas == "forecast" else 6)
    started = stage.of(E.TRIAL_STARTED)[0].data
    assert (started["direction"], started["tokens"], started["diagnosis"]["cause"]) == (GRAY_BOX, 9.0, "environment")
    assert (started["diagnosis"]["breached"], started["diagnosis"]["heading"]) == (breached, heading)


SHORT_SUPPLY = {"burned": 9000.0, "gas_target": 0.935, "supply": 0.95 * GENESIS}


@pytest.mark.parametrize("need", [{"gas": 0.955}, SHORT_SUPPLY])
def test_without_preventive_healing_only_a_breach_leads_to_a_trial(need):
    """Lost margins and a changed supply cause no trial if healing is not preventive; a breach does."""
    stage = governed(replace(POLICY, preventive=False))
    stage.tick(40)
    stage.environment = DETUNED
    stage.kpis |= need
    stage.tick(400)
    assert stage.of(E.TRIAL_STARTED) == []
    stage.breached = ("gas",)
    stage.kpis["gas"] = 0.93
    assert stage.until(E.TRIAL_STARTED) == 6


def test_a_young_breach_alone_leads_to_no_trial():
    """Without an environment that explains it, the KPI must be persistently outside its limits."""
    stage = governed()
    stage.tick(40)
    stage.environment, stage.breached, stage.kpis["gas"] = CALM, ("gas",), 0.93
    stage.tick(40)
    assert stage.of(E.TRIAL_STARTED) == []


def on_trial():
    stage = governed(environment=DETUNED, gas=0.93)
    stage.unhealthy = ("gas",)
    stage.until(E.TRIAL_APPLIED)
    return stage


def test_trust_is_durable():
    """A rolled-back trial of the model halves the trust, a kept one restores it, and a restart forgets neither."""
    stage = governed(environment=CALM, parameters=LAVISH)
    stage.until(E.TRIAL_ROLLED_BACK)
    assert stage.state.trust == 0.5
    stage.restart()
    assert stage.state.trust == 0.5
    stage.plant.parameters = Parameters()
    stage.environment, stage.unhealthy, stage.kpis["gas"] = DETUNED, ("gas",), 0.93
    stage.until(E.TRIAL_APPLIED)
    stage.kpis["gas"] = 0.97
    stage.until(E.TRIAL_KEPT)
    assert stage.state.trust == 1.0


def test_a_lasting_breach_without_a_solution_is_reported_once():
    """If KPIs stay unhealthy and the model has no solution within reach, this is reported once."""
    stage = on_trial()
    stage.environment = replace(DETUNED, frequency_spread=0.5**2)
    while not stage.of(E.HEALING_EXHAUSTED):
        predicted = predict(stage.environment, stage.plant.parameters)  # the plant behaves like the model
        stage.kpis |= {name: float(getattr(predicted, name)) for name in ("coherence", "gas", "action_cost")}
        stage.tick()
    [event] = stage.of(E.HEALING_EXHAUSTED)
    assert event.data["reason"] == "IACE holds its best setting, with GAS outside limits"
    assert "frequencies of the nodes" in event.data["cause"]
    assert event.data["remedy"] == "adjust the clocks of the nodes"
    assert not stage.of(E.TRIAL_KEPT)[-1].data["healed"]
    stage.tick(100)
    assert len(stage.of(E.HEALING_EXHAUSTED)) == 1


def test_no_trial_rests_on_a_model_that_does_not_explain_the_present():
    """The gate names the KPI; once measurements have refuted the model, a search follows."""
    astray = Environment(phase_noise=1.0, sensing_noise=0.0)  # as false phases teach it
    stage = governed(environment=astray, gas=0.93)
    stage.unhealthy = ("gas",)
    stage.tick(20)
    assert stage.of(E.TRIAL_STARTED) == []
    [refused] = {refusal for refusal in stage.refusals if refusal.guard == "model_contradicted"}
    assert (refused.rule, refused.subject) == ("heal", "coherence")
    assert refused.observed > 0.5 > refused.limit
    stage.until(E.TRIAL_STARTED)
    assert stage.state.trial.direction == "search"
    stage = governed(environment=astray, gas=0.93)
    stage.unhealthy = ("gas",)
    stage.tick(20)
    stage.environment = DETUNED  # only a present error holds a trial back
    assert stage.until(E.TRIAL_STARTED) == 1


def test_doubted_evidence_delays_trials():
    """KPIs affected by doubted evidence lead to no trial for a minute after it."""
    stage = governed(gas=0.93)
    stage.tick(40)
    stage.environment, stage.unhealthy, stage.disagreement = DETUNED, ("gas",), 0.1
    stage.tick(5)
    stage.disagreement = 0.0
    assert stage.until(E.TRIAL_STARTED) == 60
    assert "holdoff" in stage.guards("heal")


# --- α


@pytest.mark.parametrize(
    ("figures", "alpha", "expected"),
    [
        ({}, 1.0, 1.5),  # 5 % of the supply is missing, and α does not cover the burn: it rises by its largest step
        ({}, 1.8, 2.0),  # its bound
        ({}, 2.0, None),
        ({"supply": 1.05 * GENESIS, "burned": 2000.0, "coherence": 0.97}, 1.0, 0.5),
        ({"supply": 0.98 * GENESIS}, 1.0, None),  # near enough
        ({"coherence": 0.93}, 1.0, None),  # below its target nothing is minted, whatever α is
        ({"burned": float("nan")}, 1.0, None),
        ({"supply": float("nan")}, 1.0, None),
        ({"burned": 1000.0}, 1.0, None),  # already led back, and by a smaller α still
        ({"rsi": 0.5}, 1.0, None),  # another KPI is outside its limits
    ],
)
def test_alpha_follows_the_supply(figures, alpha, expected):
    """α is changed in a trial of its own, towards the value that restores the supply, while all else is well."""
    stage = governed(parameters=Parameters(alpha=alpha), **{**SHORT_SUPPLY, **figures})
    stage.unhealthy = ("rsi",) if "rsi" in figures else ()
    stage.tick(100)
    started = [(event.data["direction"], event.data["to"]["alpha"]) for event in stage.of(E.TRIAL_STARTED)]
    assert started == ([] if expected is None else [(ALPHA, expected)])


def test_alpha_changes_seldom():
    """A trial of α is kept if it harms nothing, and the next one follows after five minutes."""
    stage = governed(**SHORT_SUPPLY)
    stage.until(E.TRIAL_STARTED)
    [started] = stage.of(E.TRIAL_STARTED)
    assert started.data["reason"] == "the supply is -5.0% off its start; α 2.00 would bring it back"
    stage.until(E.TRIAL_KEPT)
    stage.until(E.TRIAL_STARTED)
    assert stage.now_s - started.at_s == 300.0
    assert stage.state.failed_trials == 0


RUNAWAY_SUPPLY = {"burned": 0.0, "emission": 20_000.0, "gas_target": 0.935, "supply": GENESIS, "coherence": 0.97}


@pytest.mark.parametrize("every_s", [300.0, 86_400.0])
def test_a_runaway_supply_gets_its_steps_at_once_and_keeps_some_emission(every_s):
    """Nothing is burned, so only α 0 would balance it."""
    stage = governed(replace(POLICY, preventive=False, slow_every_s=every_s), **RUNAWAY_SUPPLY)
    stage.unhealthy = ("delta_entropy",)
    stage.tick(250)
    assert [event.data["to"]["alpha"] for event in stage.of(E.TRIAL_STARTED)] == pytest.approx([0.5, 0.1])


def test_couplings_have_priority_over_alpha():
    """KPIs that need other couplings end a trial of α, which stays without counting as a failure."""
    stage = governed(**SHORT_SUPPLY)
    stage.until(E.TRIAL_APPLIED)
    stage.environment, stage.breached, stage.kpis["gas"] = DETUNED, ("gas",), 0.93
    stage.until(E.TRIAL_STARTED, 10)
    assert stage.of(E.TRIAL_KEPT)[0].data["interrupted"]
    assert stage.of(E.TRIAL_STARTED)[-1].data["direction"] == GRAY_BOX
    assert (stage.state.failed_trials, stage.state.trust) == (0, 1.0)


@pytest.mark.parametrize(("environment", "alpha"), [(replace(CALM, balance=450_000.0), 1.5), (CALM, None)])
def test_alpha_rises_for_nodes_that_shed(environment, alpha):
    """If an isolated node has a tenth of the supply and the others shed, α rises; a harmless trial is kept."""
    stage = governed(environment=environment, burned=3000.0, gas_target=0.935, supply=GENESIS, action_cost=0.08)
    stage.costs, stage.unhealthy = SHEDDING, ("action_cost",)
    stage.tick(120)
    assert [event.data["to"]["alpha"] for event in stage.of(E.TRIAL_STARTED)][:1] == ([] if alpha is None else [alpha])
    assert all(event.data["reason"].startswith("the effect of α takes") for event in stage.of(E.TRIAL_KEPT))
    assert stage.state.failed_trials == 0


# --- savings and margins


def test_a_measured_saving_is_kept():
    """Couplings that are stronger than necessary lead to a trial two minutes after the start."""
    stage = governed(environment=CALM, parameters=LAVISH, coherence=0.975, gas=0.98, action_cost=0.03)
    assert stage.until(E.TRIAL_STARTED) == 120
    started = stage.of(E.TRIAL_STARTED)[0].data
    assert (started["direction"], started["baseline"]["ticks"]) == (IMPROVEMENT, 40)
    assert started["reason"].startswith("the limits can be held at a lower cost")
    stage.kpis["action_cost"] = 0.024
    stage.until(E.TRIAL_KEPT)
    assert stage.plant.parameters != LAVISH
    assert stage.of(E.TRIAL_KEPT)[0].data["reason"] == "less cost, and the limits hold"  # no limit was broken


def test_a_saving_that_is_not_measured_is_rolled_back():
    """Trust halves and the next one waits twice as long, but it does not count towards exhaustion."""
    stage = governed(environment=CALM, parameters=LAVISH)
    stage.until(E.TRIAL_APPLIED)
    stage.environment = replace(CALM, bias=Bias(action_cost=0.02))  # which prevents a rollback
    stage.until(E.TRIAL_ROLLED_BACK)
    assert stage.plant.parameters == LAVISH
    assert (stage.state.trust, stage.state.failed_trials) == (0.5, 0)
    stage.environment = CALM
    started_s = stage.of(E.TRIAL_STARTED)[0].at_s
    stage.until(E.TRIAL_STARTED)
    assert stage.of(E.TRIAL_STARTED)[1].at_s - started_s == 240.0


@pytest.mark.parametrize(
    "trouble",
    [
        {"unhealthy": ("rsi",)},
        {"disagreement": 0.1},
        {"shows_parameters": False},
        {"environment": replace(CALM, bias=Bias(action_cost=-0.012))},  # the model's error is as large as the saving
    ],
)
def test_problems_prevent_trials_for_savings(trouble):
    """An unhealthy KPI, doubted sensors, unknown parameters and errors of the model do."""
    stage = governed(environment=CALM, parameters=LAVISH, rsi=0.6)
    for name, value in trouble.items():
        setattr(stage, name, value)
    stage.tick(200)
    assert stage.of(E.TRIAL_STARTED) == []


def test_couplings_of_a_recent_storm_are_kept():
    """Couplings that the environment needed in the last ten minutes stay, although less would do now."""
    stage = governed(environment=DETUNED, parameters=Parameters(lambda1=0.6, lambda2=0.6))
    stage.tick(40)
    stage.environment = CALM
    stage.tick(260)
    assert stage.of(E.TRIAL_STARTED) == []


def test_lost_margins_lead_to_a_trial_before_a_limit_is_broken():
    """An environment that reduces the margins needs stronger couplings."""
    stage = governed(
        environment=replace(UNEVEN, typical_spread=CALM.typical_spread), coherence=0.93, gas=0.951, action_cost=0.049
    )
    stage.until(E.TRIAL_STARTED)
    started = stage.of(E.TRIAL_STARTED)[0].data
    assert (started["direction"], started["reason"]) == (GRAY_BOX, "the margins are too small")
