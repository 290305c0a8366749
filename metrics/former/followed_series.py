"""Follows one series from tick to tick, in plain numbers, for an autoregression.

What concerns a single series alone is several times as fast in Python's numbers as in arrays of a few series, and a
comparison there is ten times as fast as `min` or `max`. Each function is pure.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

FAST_TICKS, SLOW_TICKS = 10.0, 200.0
OUTLIER = 6.0  # error from which a value is an outlier, in usual errors
HUBER = 2.0  # error from which a value is weighted down, likewise (Huber's weight)
PATIENCE = 3
WARM_UP_TICKS = 30
SKILL_TICKS = 500.0
OWN_MAX = 1e3  # cap: after a long constant stretch a jump is a huge multiple of the usual change
TINY = 1e-12
FEATURES_OWN = 6  # constant, distances to two means, three changes


class Course(NamedTuple):
    """What is known of one series: its last value, means, usual change and error, and latest changes."""

    last: float
    fast: float
    slow: float
    variance: float
    scale: float
    error: float
    odd: float
    rows: float
    square: float  # of the errors of late
    square_persisting: float  # and of those that persistence would have made
    change: float
    change_before: float
    change_long_before: float


class Step(NamedTuple):
    """The result of a tick for a series: its course, the value used, and what there is to learn."""

    course: Course
    value: float
    target: float = 0.0
    weight: float = 0.0


def own_features(course: Course) -> list[float]:
    """The constant, how far off both means are, and the last changes, in units of a usual change."""
    last, fast, slow, _, scale, _, _, _, _, _, *changes = course
    if math.isnan(last):
        return [0.0] * FEATURES_OWN
    unit = max(scale, TINY)
    parts = [part / unit for part in (fast - last, slow - last, *changes)]
    return [1.0, *[part if -OWN_MAX < part < OWN_MAX else math.copysign(OWN_MAX, part) for part in parts]]


def step(course: Course, value: float, predicted: float, *, excused: bool) -> Step:
    """One tick of one series.

    Args:
        course: so far.
        value: the new value, NaN if it is missing.
        predicted: the expected change, in units of a usual one.
        excused: whether nothing counts as an outlier now.
    """
    last, has_value = course.last, math.isfinite(value)
    if math.isnan(last):
        return Step(Course(value, value, value, *course[3:]), value) if has_value else Step(course, 0.0)
    expected = last + predicted * course.scale
    if not has_value:
        return Step(_bridged(course, expected, course.odd), expected)
    error = abs(value - expected)
    oddness = error / max(course.error, TINY)
    if excused:
        oddness = min(oddness, HUBER)
    warm = course.rows >= WARM_UP_TICKS
    outliers = course.odd + 1.0 if warm and oddness > OUTLIER else 0.0
    if 0.0 < outliers <= PATIENCE:
        return Step(_bridged(course, expected, outliers), expected)
    learnt = _learnt(course, value, error, outliers, warm=warm)
    if not warm:
        return Step(learnt, value)
    target = (value - last) / max(course.scale, TINY)
    return Step(learnt, value, min(max(target, -4.0 * OUTLIER), 4.0 * OUTLIER), 1.0 / max(oddness / HUBER, 1.0))


def _learnt(course: Course, value: float, error: float, outliers: float, *, warm: bool) -> Course:
    """The course one tick later, with the usual change and the usual error updated by an accepted value."""
    last, fast, slow, variance, scale, usual_error, _, rows, square, persisting, before, long_before, _ = course
    rows += 1.0
    rate = 1.0 / min(rows, SLOW_TICKS)
    change, off = value - last, value - slow
    size = abs(change)
    usual = min(size, 2.0 * OUTLIER * max(scale, TINY)) if warm else size
    floor = 0.01 * math.sqrt(variance) + 1e-9 * abs(last)
    skill = 1.0 / SKILL_TICKS if warm else 0.0
    return Course(
        value,
        fast + (value - fast) / FAST_TICKS,
        slow + rate * off,
        variance + rate * (off * off - variance),
        max(scale + rate * (1.25 * usual - scale), floor),
        max(usual_error + rate * (1.25 * error - usual_error), floor),
        outliers,
        rows,
        square + skill * (error * error - square),
        persisting + skill * (change * change - persisting),
        change,
        before,
        long_before,
    )


def _bridged(course: Course, expected: float, outliers: float) -> Course:
    """The course one tick later, gone on with the value that was expected, from which nothing is learnt."""
    last, fast, slow, variance, scale, error, _, rows, square, persisting, before, long_before, _ = course
    rate = 1.0 / min(max(rows, 1.0), SLOW_TICKS)
    return Course(
        expected,
        fast + (expected - fast) / FAST_TICKS,
        slow + rate * (expected - slow),
        variance,
        scale,
        error,
        outliers,
        rows,
        square,
        persisting,
        expected - last,
        before,
        long_before,
    )


def followed(drive: Sequence[float], own: Sequence[float], course: Course, low: float, high: float) -> list[float]:
    """Forecast one series recursively, tick by tick.

    Args:
        drive: for each tick, the change that does not depend on earlier values.
        own: coefficients of the distances to the fast and the slow mean, and of the last changes.
        course: so far.
        low: lower bound of the values, NaN if the last value is NaN.
        high: upper bound, likewise.
    """
    to_fast, to_slow, first, second, third = own
    last, fast, slow, _, _, _, _, _, _, _, change, before, long_before = course
    path = []
    for pushed in drive:
        pulled = to_fast * (fast - last) + to_slow * (slow - last)
        value = last + (pushed + pulled + first * change + second * before + third * long_before)
        if value < low:
            value = low
        elif value > high:
            value = high
        change, before, long_before = value - last, change, before
        fast += (value - fast) / FAST_TICKS
        slow += (value - slow) / SLOW_TICKS
        last = value
        path.append(value)
    return path
