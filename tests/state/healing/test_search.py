"""Healing by the KPIs alone, on toy servers whose own figures tell the truth."""

import math
import random
from dataclasses import replace

import pytest

from metrics.kpi import Limit, Side
from metrics.parameters import Parameters
from state.governor_inputs import WindowClosing
from state.healing import HealingPolicy
from state.healing.declarations import Target, Tunable
from state.healing.strategies.search.blocks import Blocks
from state.healing.strategies.search.moves import Permissions
from state.healing.strategies.search.remedies import Remedies
from state.healing.strategies.search.search import Search
from state.healing.strategies.search.space import SearchSpace
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterPolicy
from testbed.cluster.governed_kpis import GovernedKpis
from testbed.cluster.toy_servers import FAULT_TICK, Dynamics, ToyServer, Trouble

USUAL = Parameters()
POLICY = ClusterPolicy(preventive=False)
WITH_ALPHA = replace(POLICY, searches_slow=True, slow_every_s=0.0)
STRONGER = Dynamics(Parameters(0.6, 0.7), published=("gas",))
NO_EFFECT = replace(STRONGER, trouble=Trouble.LASTING)


def until(governed, kind, ticks_max=900):
    """Govern until there is a further event of this kind, and return its data."""
    count = len(governed.of(kind))
    for _ in range(ticks_max):
        governed.tick(1)
        if len(governed.of(kind)) > count:
            return governed.of(kind)[-1].data
    pytest.fail(f"no {kind}; events: {[event.kind for event in governed.events]}")


def governed_until(kind, dynamics=STRONGER, policy=POLICY):
    governed = GovernedKpis(ToyServer(dynamics), policy)
    until(governed, kind)
    return governed


def holds(governed):
    return governed.server.dynamics.badness_at(governed.server.parameters, len(governed.kpis)) < 1.0


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"optimum": Parameters(0.14, 0.16), "published": ("action_cost",)},
        {"optimum": Parameters(0.7, 0.15), "lag_ticks": 1.0},
        {"optimum": Parameters(alpha=1.6), "weights": (0.0, 0.0, 1.0)},
        {"delay_ticks": 15, "noise": 0.2, "drift": 0.2},
    ],
)
def test_it_finds_an_optimum_in_any_direction(changes):
    """The steps are small, and a lever without an effect ends as it was."""
    dynamics = replace(STRONGER, **changes)
    governed = governed_until(E.TRIAL_KEPT, dynamics, WITH_ALPHA if dynamics.weights[2] else POLICY)
    if not holds(governed):  # a trial ends whenever the search rests
        until(governed, E.TRIAL_KEPT)
    assert holds(governed)
    useless = ("lambda1", "lambda2") if dynamics.weights[2] else ("alpha",)
    assert governed.server.parameters.only(useless) == USUAL.only(useless)
    earlier = [USUAL]
    for setting in dict.fromkeys(governed.parameters):
        for name in ("lambda1", "lambda2"):
            assert min(abs(math.log(setting[name] / other[name])) for other in earlier) <= math.log(POLICY.step) + 1e-9
        earlier.append(setting)


def test_the_verdict_has_only_published_kpis_and_a_true_estimate():
    """Without the trial GAS would be 0.9."""
    [kept] = governed_until(E.TRIAL_KEPT).of(E.TRIAL_KEPT)
    assert (kept.data["healed"], "action_cost" in kept.data["measured"]) == (True, False)
    assert kept.data["without"]["gas"] == pytest.approx(0.9, abs=0.015)


@pytest.mark.parametrize(
    "changes", [{"drift": 0.5}, {"fault_ticks": 46}, {"fault_ticks": 62}, {"fault_ticks": 45, "fading_ticks": 60}]
)
def test_nothing_is_kept_for_what_the_kpis_do_by_themselves(changes):
    """That holds even if the fault ends just with a step."""
    governed = governed_until(E.TRIAL_ROLLED_BACK, replace(NO_EFFECT, **changes))
    assert (governed.of(E.TRIAL_KEPT), governed.server.parameters) == ([], USUAL)


def test_on_a_plateau_it_goes_further_in_untried_directions():
    """The first steps change nothing, but beyond them the limits hold."""
    server = ToyServer(STRONGER)
    noise = random.Random(0)

    def step():
        score = 0.98 if server.parameters.lambda2 > 0.7 else 0.3
        return {name: noise.gauss(score, 0.003) for name in ("coherence", "gas")}

    server.step = step
    assert until(GovernedKpis(server), E.TRIAL_KEPT)["healed"]


def test_a_brief_fault_starts_no_search():
    """A fault is watched for half a minute first."""
    governed = GovernedKpis(ToyServer(replace(STRONGER, fault_ticks=18, lag_ticks=1.0)))
    governed.tick(200)
    assert set(governed.parameters) == {USUAL}


def test_a_futile_search_pauses_until_there_is_a_new_problem():
    """A much larger violation ends the pause."""
    governed = governed_until(E.HEALING_EXHAUSTED, NO_EFFECT, replace(POLICY, trials_max=1))
    governed.tick(100)
    assert set(governed.parameters[-100:]) == {USUAL}
    governed.server.dynamics = replace(STRONGER, badness=10.0)
    until(governed, E.TRIAL_STARTED, 80)


def test_a_crash_takes_the_search_back_and_it_begins_anew():
    """The new controller cannot judge the old trial."""
    governed = governed_until(E.TRIAL_STEERED)
    governed.restart(down_s=0.0)
    until(governed, E.TRIAL_ROLLED_BACK, 5)
    assert governed.server.parameters == USUAL
    assert until(governed, E.TRIAL_KEPT)["healed"]


def test_unknown_kpis_take_the_search_back():
    """It takes no further step meanwhile."""
    governed = governed_until(E.TRIAL_APPLIED)
    governed.server.step = lambda: {"gas": math.nan}
    until(governed, E.TRIAL_ROLLED_BACK, 90)
    assert (governed.of(E.TRIAL_STEERED), governed.server.parameters) == ([], USUAL)


def test_a_closing_window_ends_the_search_in_time():
    """It tries nothing new, so that the trial ends in time."""
    governed = governed_until(E.TRIAL_APPLIED)
    first_step = governed.server.parameters
    governed.submit(WindowClosing())
    governed.tick(120)
    assert governed.state.trial is None
    assert set(governed.parameters) == {USUAL, first_step}


def test_it_heads_for_the_values_that_were_healthy():
    """Somebody has set others, which break a limit."""
    governed = GovernedKpis(ToyServer(replace(STRONGER, optimum=Parameters(0.12, 0.12))))
    governed.server.parameters = governed.server.dynamics.optimum
    governed.tick(FAULT_TICK)
    governed.server.parameters = USUAL
    assert until(governed, E.TRIAL_STARTED, 40)["to"] == Parameters(0.12, 0.12).as_dict()


@pytest.mark.parametrize("changes", [{}, {"optimum": Parameters(alpha=0.4), "weights": (0.0, 0.0, 1.0)}])
def test_the_usual_values_return_only_after_the_fault(changes):
    """An earlier attempt ends before the limit counts as broken, and a restart forgets nothing."""
    policy = replace(WITH_ALPHA, backoff_base_s=60.0, backoff_max_s=60.0)
    governed = governed_until(E.TRIAL_KEPT, replace(STRONGER, **changes), policy)
    healed_at = len(governed.kpis)
    until(governed, E.TRIAL_ROLLED_BACK)
    governed.tick(30)
    assert holds(governed)
    assert sum(kpis["gas"] < 0.95 for kpis in governed.kpis[healed_at:]) <= 15
    governed.restart(down_s=0.0)
    governed.server.dynamics = replace(governed.server.dynamics, fault_ticks=0)
    governed.tick(350)
    assert governed.server.parameters == USUAL


@pytest.mark.parametrize("start", [Parameters(0.01, 0.01, 0.0), Parameters(1.0, 1.0, 2.0), Parameters(0.5, 1.0, 1.0)])
def test_steps_stay_within_the_bounds(start):
    """There is a step of each parameter from anywhere."""
    space = SearchSpace(POLICY, start)
    for axis in space.axes:
        steps = space.steps(axis, start, [], is_bold=True)
        assert steps
        assert [axis.problem(step[axis.name]) for step in steps] == [""] * len(steps)


@pytest.mark.parametrize("alpha", [0.1, 0.3, 0.55])
def test_no_step_stops_the_emission(alpha):
    """No look takes α below a tenth."""
    start = Parameters(alpha=alpha)
    space = SearchSpace(POLICY, start)
    assert min(step.alpha for axis in space.axes for step in space.steps(axis, start, [start], is_bold=True)) == 0.1


def test_a_supply_problem_gets_alpha_at_its_pace():
    """ΔH is too high unless α is lower. α may not change often enough for a check, so no effect is claimed."""
    server = ToyServer(STRONGER)
    noise = random.Random(0)
    server.step = lambda: {"gas": 0.975, "delta_entropy": noise.gauss(0.003 * server.parameters.alpha, 0.0001)}
    governed = GovernedKpis(server)
    kept = until(governed, E.TRIAL_KEPT)
    assert (kept["healed"], kept["well"]) == (False, True)
    governed.tick(int(POLICY.slow_every_s) - 60)
    assert set(governed.parameters) == {USUAL, USUAL | {"alpha": 0.5}}
    assert server.parameters == USUAL | {"alpha": 0.5}


def test_a_trial_can_be_judged_between_a_block_and_the_next_decision():
    """The model has then taken in a setting that the latest decision did not know, as when a trial is interrupted."""
    stronger = USUAL | {"lambda1": 0.4}
    search = Search(POLICY, [Target.declared("wait_ms", Limit(Side.AT_MOST, 100.0))], USUAL, Remedies())
    for second in range(60):
        search.count(second, USUAL, {"wait_ms": 200.0}, math.nan)
    axes = search.space.axes
    search.next_move(Permissions(USUAL, axes, lambda _: True, may_look=True, may_relax=False, needs_budget=True))
    for second in range(60, 90):
        search.count(second, stronger, {"wait_ms": 150.0}, math.nan)
    [[median]] = search.evidence.objective.compare(USUAL).medians
    assert search.targets[0].value(median) == pytest.approx(200.0, rel=0.05)


POOL_TARGETS = [Target.declared(name, Limit(Side.AT_MOST, 100.0), window_s=60.0) for name in ("wait_ms", "query_ms")]
POOL = Parameters.of({"pool": 16})


@pytest.mark.parametrize(("query_effect", "is_long_step"), [(-1, True), (1, False)])
def test_a_trade_off_between_broken_kpis_gets_no_long_first_step(query_effect, is_long_step):
    """Both KPIs are far outside their limits, where a long step could leave a plateau."""
    pool = replace(Tunable.declared("pool", 2, 80, is_whole=True), affects={"wait_ms": -1, "query_ms": query_effect})
    search = Search(HealingPolicy(parameters=(pool,)), POOL_TARGETS, POOL, Remedies())
    for second in range(0, 200, 15):
        search.count(second, POOL, {"wait_ms": 900.0, "query_ms": 400.0}, math.nan)
    move = search.next_move(Permissions(POOL, [pool], lambda _: True, may_look=True, may_relax=False))
    assert (abs(math.log(move.setting["pool"] / 16)) > math.log(1.5) + 1e-9) is is_long_step


@pytest.mark.parametrize(("wait_ms", "ends_block"), [(650.0, False), (900.0, True)])
def test_a_step_that_makes_a_broken_kpi_far_worse_is_judged_at_once(wait_ms, ends_block):
    """The mean of a minute shows only a part of the harm at the first scrape."""
    blocks = Blocks(POOL_TARGETS)
    for second in range(0, 135, 15):
        blocks.add(second, POOL, {"wait_ms": 600.0, "query_ms": 50.0}, math.nan)
    block = blocks.add(135, POOL | {"pool": 24}, {"wait_ms": wait_ms, "query_ms": 50.0}, math.nan)
    assert (block is not None) is ends_block
