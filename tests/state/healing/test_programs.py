"""The search heals queues, caches and slow measurements, judged by the programs' own records."""

import math
import random
from itertools import islice
from statistics import fmean

import pytest

from controller.config import loader
from controller.config.policies import healing_policy
from controller.views.history.history import History
from metrics.errors import ConfigInvalidError
from metrics.kpi import Limit, Side
from metrics.parameters import Parameters
from state.healing.declarations import Target
from state.healing.strategies.search.space import SearchSpace
from state.machine.event import EventKind as E
from testbed.programs.cases import Case, Twist, need, with_fixed
from testbed.programs.models import Cache, Consumer, Pool, Program, Range
from testbed.programs.runs import GovernedCase, seconds_until_healed, without_method

MORE_LOAD, BEYOND_HELP = 0, 6  # a seed's remainder by 8 is its trouble, if there is one kind of program


def cases_of(kind, trouble=MORE_LOAD, *, is_scraped=False, twist=Twist.NONE):
    """The cases of this sort whose trouble begins at once."""
    cases = (Case((kind,), seed, twist) for seed in range(trouble, 800, 8))
    return (case for case in cases if case.is_scraped == is_scraped and case.ramp_s == 1)


def case_of(kind, trouble=MORE_LOAD, twist=Twist.NONE):
    return next(cases_of(kind, trouble, twist=twist))


class Threads(Program):
    """More threads help all the way to the end of their range, and not enough."""

    noise = 0.05

    def __init__(self, _dice):
        self.ranges = {"threads": Range(1, 6, 4)}
        self.limits = {"wait_ms": 100.0}
        self.affects = {"threads": {"wait_ms": "lowers"}}

    def step(self, values, load, _work):
        return {"wait_ms": 50.0 * load**3 * 4 / values["threads"]}


@pytest.mark.parametrize(("is_scraped", "share_max"), [(False, 0.1), (True, 0.2)], ids=["every second", "scraped"])
def test_it_heals_a_pool_a_cache_and_a_queue(is_scraped, share_max):
    """A cache gains only as it fills, and a queue still grows after a step that helps too little."""
    shares = []
    for kind in (Pool, Cache, Consumer):
        governed = [GovernedCase(case).run(2400).case for case in islice(cases_of(kind, is_scraped=is_scraped), 3)]
        alone = [with_fixed(case, {}) for case in islice(cases_of(kind, is_scraped=is_scraped), 3)]
        left, without = (sum(fmean(case.violations[1800:2400]) for case in cases) for cases in (governed, alone))
        shares.append(left / without)
    assert fmean(shares) < share_max
    assert max(shares) < 0.5


def test_values_that_have_healed_are_the_first_step_when_the_trouble_returns():
    """That also holds after a restart of IACE, and after the values have gone back to the owner's."""
    stage = GovernedCase(case_of(Pool, twist=Twist.RETURNING))
    case = stage.case
    first, second = case.troubled
    stage.run(second.start - 60)
    assert case.values == case.past_values[0]
    stage.restart()
    stage.run(second.start + 300)
    assert (
        "have helped before" in next(e for e in stage.of(E.TRIAL_STARTED) if e.at_s > second.start - 60).data["reason"]
    )
    assert seconds_until_healed(case, range(second.start, case.time_s)) < seconds_until_healed(case, first) / 2


def test_affects_keeps_the_search_from_the_wrong_direction():
    stage = GovernedCase(case_of(Threads), with_hints=True).run(1500)
    assert min(values["threads"] for values in stage.case.past_values) == 4


def test_measurements_outrank_a_wrong_affects():
    case = case_of(Threads)
    case.program.affects = {"threads": {"wait_ms": "raises"}}
    assert GovernedCase(case, with_hints=True).run(1800).case.values["threads"] == 6


class ManyQueues(Program):
    """Of twenty KPIs near their limits, one depends on the load."""

    noise = 0.05

    def __init__(self, _dice):
        self.ranges = {f"threads{number}": Range(1, 40, 4) for number in range(10)}  # a case adds two
        self.limits = {f"wait{number}_ms": 100.0 for number in range(20)}
        self.affects = {}

    def step(self, values, load, _work):
        return dict.fromkeys(self.limits, 85.0) | {"wait0_ms": min(50.0 * load**3 * 4 / values["threads0"], 140.0)}


def test_it_says_why_it_tries_nothing_if_every_step_is_too_risky():
    stage = GovernedCase(case_of(ManyQueues))
    reason = stage.until(E.HEALING_EXHAUSTED, 1200).data["reason"]
    assert stage.state.trials == 0
    assert "gain more than it risks; with `affects`" in reason


def test_it_says_what_it_has_seen_when_it_gives_up_and_gives_a_receipt():
    stage = GovernedCase(case_of(Threads))
    reason = stage.until(E.HEALING_EXHAUSTED, 2400).data["reason"]
    assert "wait_ms still improves at the end of the range of threads, 6" in reason
    receipt = stage.state.healing.receipt
    assert 0.0 <= receipt["cost"][0] <= receipt["cost"][1] < receipt["gain"][0] <= receipt["gain"][1] < 1.0
    kept, *_, rolled_back = History.of(stage.events).trials.all
    assert "steps added an estimated" in kept.result
    assert f"the search's {receipt['steps']} steps added an estimated" in rolled_back.rollback_reason


@pytest.mark.parametrize("seed", [BEYOND_HELP, BEYOND_HELP + 8])
def test_a_fruitless_search_adds_at_most_about_a_tenth(seed):
    violation = GovernedCase(Case((Cache,), seed)).run().case.violation()
    assert violation < 1.1 * without_method((Cache,), seed).violation()


def test_prefer_saves_while_the_limits_hold_and_gives_the_room_back():
    """The program has twice its need, until more load comes."""
    case = case_of(Pool, twist=Twist.OVERSIZED)
    least = need((Pool,), next(seed for seed in range(0, 800, 8) if Case((Pool,), seed).start_s == case.start_s))
    case.give("pool_size", 2 * least)
    stage = GovernedCase(case).run(1500)
    assert case.values["pool_size"] <= 1.3 * least
    case.trouble, case.factor, case.ramp_s, case.troubled = "more load", 1.6, 600, [range(1500, 3600)]
    stage.run(2400)
    assert case.values["pool_size"] > 1.3 * least
    assert fmean(violation > 0.0 for violation in case.violations) < 0.03


def test_without_prefer_nothing_changes_while_the_limits_hold():
    case = case_of(Pool, trouble=7)
    case.give("pool_size", 2 * case.values["pool_size"])
    assert GovernedCase(case).run(900).of(E.TRIAL_STARTED) == []


@pytest.mark.parametrize(
    ("side", "limit", "inside", "outside"),
    [
        (Side.AT_MOST, 200.0, 150.0, 900.0),
        (Side.AT_MOST, 0.0, 0.0, 0.001),
        (Side.AT_MOST, -5.0, -6.0, 3.0),
        (Side.AT_LEAST, 0.85, 0.9, 0.2),
        (Side.AT_LEAST, 99.9, 99.95, 98.0),
        (Side.AT_LEAST, 500.0, 800.0, 100.0),
        (Side.AT_LEAST, 0.0, 0.0, -4.0),
    ],
)
def test_a_level_is_above_zero_only_outside_the_limit(side, limit, inside, outside):
    """It also gives its value back, and stays finite for any reading."""
    target = Target.declared("kpi", Limit(side, limit))
    assert target.level(inside) < 0.0 < target.level(outside)
    assert [target.value(target.level(value)) for value in (inside, outside)] == pytest.approx([inside, outside])
    assert all(math.isfinite(target.level(value)) for value in (0.0, 1e15, -1e15))


class Wild(Program):
    """Twelve parameters and twenty KPIs, whose readings jump over many orders of magnitude."""

    def __init__(self, _dice):
        self.ranges = {f"p{number}": Range(number % 2, 1000, 30) for number in range(10)}
        self.limits = {f"k{number}": 10.0 for number in range(20)}
        self.random = random.Random(0)

    def step(self, _values, _load, _work):
        return {name: 10.0 ** self.random.choice((-9, 0, 1.2, 12)) for name in self.limits}


@pytest.mark.proof
def test_wild_readings_leave_the_model_sound_and_prove_nothing():
    stage = GovernedCase(case_of(Wild)).run(900)
    assert stage.of(E.TRIAL_STARTED)
    assert not any(event.data["healed"] for event in stage.of(E.TRIAL_KEPT))


def test_affects_names_only_declared_kpis():
    declarations = case_of(Threads).declarations()
    declarations["parameters"]["threads"]["affects"] = {"wait": "lowers"}
    with pytest.raises(ConfigInvalidError, match=r"threads\.affects: wait is no declared KPI.*wait_ms"):
        loader.load(None, declarations).as_program()


def test_a_proposed_search_never_begins_against_affects():
    """That also holds after earlier searches."""
    policy = healing_policy(loader.load(None, case_of(Threads).declarations(with_hints=True)).as_program())
    present = Parameters.of(case_of(Threads).values)
    steps = SearchSpace(policy, present).first_steps(policy.parameters, present, policy.limits.own)
    assert {step["threads"] >= present["threads"] for step in steps} == {True}
