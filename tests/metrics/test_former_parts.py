"""The parts that earlier releases offered give their results at their old import paths."""

from dataclasses import replace
from importlib import import_module

import numpy as np
import pytest

from metrics.former.fleet_signals import FleetSignals
from testbed.real.fleet_nodes import errors, seen

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

ONE = np.ones(1)


def old(module):
    return import_module(f"metrics.{module}")


def test_the_regression_finds_a_slope():
    """Rows on a line give its slope, until the feature is forgotten."""
    regression = old("haru.regression").ForgettingRegression(1, 1, ridge=1e-9)
    for x in (1.0, 2.0, 3.0):
        regression.learn(np.array([[x]]), 2.0 * x * ONE, ONE, 100.0 * ONE)
    assert regression.predict(np.array([[5.0]])) == pytest.approx([10.0])
    regression.forget(np.array([0]), slice(1))
    assert regression.predict(np.array([[5.0]])).tolist() == [0.0]


def test_periods_are_found_in_waves_only():
    """A wave's period is confirmed by two evaluations; noise has none."""
    periods, random = old("haru.periods").Periods(2, 2), np.random.default_rng(1)
    for tick in range(1200):
        periods.update(np.array([np.sin(2 * np.pi * tick / 60), 0.0]) + random.normal(0, 0.2, 2))
    assert periods.found[:, 0] == pytest.approx([60, np.nan], rel=0.01, nan_ok=True)


def test_stored_forecasts_weight_the_model_and_size_the_interval():
    """A model that is right except for noise gets the whole weight, and an interval as wide as the noise."""
    promises, random = old("haru.promises").Promises(1, (1,), 0.9), np.random.default_rng(1)
    for tick in range(0, 6000, 15):
        promises.keep(tick, 0.0 * ONE, np.array([[10.0]]), ONE)
        promises.check(tick + 1, 10.0 + random.normal(size=1))
    assert promises.share(1).tolist() == [1.0]
    assert promises.width(1) == pytest.approx([1.645], rel=0.25)


def test_a_series_is_followed_past_an_outlier():
    """A single outlier is replaced by the expected value, and a forecast without coefficients stays there."""
    series = old("haru.followed_series")
    course = series.Course(np.nan, *[0.0] * 12)
    for value in [1.0, 1.1] * 30 + [50.0]:
        course = series.step(course, value, 0.0, excused=False).course
    assert series.own_features(course)[0] == 1.0
    assert series.followed([0.0, 0.0], [0.0] * 5, course, 0.0, 9.0) == [1.1, 1.1]


def test_checkpoints_return_an_old_enough_state():
    """After 55 ticks the state of tick 20 is the latest that is 30 ticks old."""
    checkpoints = old("haru.checkpoints").Checkpoints()
    for tick in range(1, 56):
        checkpoints.learned(lambda tick=tick: tick)
    assert checkpoints.before_doubt() == 20


def test_noise_is_split_by_the_coupling():
    """Variances at two couplings give the two parts of the noise."""
    split = old("haru.noise_split").NoiseSplit()
    for gain in [0.1, 0.6] * 200:
        split.learn(0.05 + 0.1 * gain, gain, 50.0)
    assert split.state == pytest.approx([0.05, 0.1], rel=0.05)


def test_the_parts_of_the_detector_find_a_jump():
    """A value far from its past has a large deviation, is beyond the tails, and shows in its views."""
    parts, random = old("anomaly.former_parts"), np.random.default_rng(1)
    deviation, tails, views = parts.Deviation(1), parts.Tails(np.array([False]), 1), parts.Views(1)
    for row, value in enumerate([*random.normal(size=300), -40.0], 1):
        rates = parts.Rates(row * ONE, np.array([True]))
        size, (_, evidence) = deviation.update(value * ONE, rates), tails.update(np.array([[value]]), ONE, rates)
        values, _ = views.update(np.float64(60.0 * row), value * ONE, rates)
    assert size < -30.0
    assert evidence < -10.0
    assert values[parts.View.LEVEL].tolist() == [-40.0]


def test_events_remember_the_day_before():
    """The evidence of an hour is found a day later, and not two days later."""
    events, at = old("anomaly.event_memory").Events(1), np.array([0])
    events.update(at, 7.0 * ONE, ONE, 3600.0 * ONE)
    assert [events.day_before(at, hour * 3600.0 * ONE).tolist() for hour in (25, 49)] == [[7.0], [0.0]]


def test_peers_are_compared_with_the_former_results():
    """One of four servers fails: the reading, the comparison and the shares have their old form."""
    counts = errors([50, 0, 0, 0], [100] * 4)
    serving = np.ones(4, np.bool_)
    fleet = FleetSignals((counts,), (), serving, serving, ~serving, np.full(4, 1e6))
    observation = replace(seen(counts), fleet=fleet)
    signals, topology = observation.fleet, observation.topology
    reading = old("anomaly.peers").PeerField().update(observation)
    assert isinstance(reading, old("anomaly.peers").PeerReading)
    assert (reading.gravity > 1.5).tolist() == [True, False, False, False]
    assert (reading.everyone.tolist(), reading.without[0].tolist()) == ([0.125], [0.0])
    assert reading.groups[0].excess < 1.0
    assert reading.figures(0)[0].own == 0.5
    assert reading.totals()["errors"].requests == counts.of[counts.middle].sum()
    compare = old("anomaly.peer_evidence").compare_counts
    comparison = compare(counts, np.zeros(4, np.intp), signals.serving, signals.evidence_s, bad_min=5.0)
    assert comparison.own.tolist() == [
        0.5,
        0,
        0,
        0,
    ]
    assert old("anomaly.group_failures").judged(signals, topology).tolist() == [True]
