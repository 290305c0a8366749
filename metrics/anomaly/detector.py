"""Scores how unusual each of many series is at every row: in which respect, how strongly, since when, and if it is new.

    >>> import numpy as np
    >>> rng = np.random.default_rng(1)
    >>> detector = StreamingDetector(series=2)
    >>> for minute in range(500):
    ...     scores = detector.update(60.0 * minute, rng.normal(10.0, 1.0, size=2))
    >>> scores = detector.update(60.0 * 500, np.array([10.0, 25.0]))
    >>> scores.onset
    array([False,  True])

Each of seven views of a value has an upper and a lower limit that few rows exceed, and the usual size of such an
excess. The evidence of a row is the sum of its excesses, in usual excesses. It is news if there was nothing as strong
within a day, and is compared with the usual news of its series. It counts for more if the latest rows resemble nothing
in the series' recent past.

Assumptions: rows come in time order, at any spacing; values, limits and forgetting count rows, cycles follow the clock.
A missing value (NaN, infinite or larger than ``VALUE_MAX``) is not learned and scores 0. Relations between series are
left to :mod:`metrics.anomaly.watch`.

Limits: a series has no evidence for `WARMUP_ROWS`, more false alarms in its first 1000 rows, and no daily habit in its
first days; the habit follows UTC. If `MEMORY_ROWS` are less than a day, a nightly job can alarm every night. A slow
drift is followed, and a sensor that freezes at a usual value raises no alarm.

The limits and excesses follow SPOT (Siffer et al., KDD 2017).
"""

import math
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from metrics.small_arrays import clipped

type Arrays = dict[str, NDArray[Any]]

STATE_VERSION = 1  # of the arrays that `Persistent.state` returns, for all classes; 0 is a state without a number
VERSION_KEY = "schema_version"


class StateMismatchError(ValueError):
    """A saved state does not fit the object that it is restored into.

    Attributes:
        field: name of the first array that does not fit.
    """

    def __init__(self, field: str, expected: str, got: str) -> None:
        super().__init__(
            f"saved state does not fit: {field!r} should be {expected}, got {got}; "
            "restore into a detector of the same number of series, or start afresh"
        )
        self.field = field


class NewerStateError(StateMismatchError):
    """A saved state comes from a newer release."""

    def __init__(self, version: str) -> None:
        super().__init__(VERSION_KEY, f"at most {STATE_VERSION}", version)
        self.args = (f"expected a saved state of version {STATE_VERSION} at most, got {version}: use a newer IACE",)


def state_version(state: Mapping[str, NDArray[Any]]) -> int:
    """The version of a saved state; 0 if it has none.

    Raises:
        NewerStateError: this release does not know it.
    """
    version = str(state.get(VERSION_KEY, 0))
    if not version.isdecimal() or int(version) > STATE_VERSION:
        raise NewerStateError(version)
    return int(version)


class Persistent:
    """Adds ``state()`` and ``restore()`` to a class, whose learned state is then plain named arrays.

    Everything that an object learns must be an array, or another object of this kind, in a public attribute; everything
    else must follow from its constructor's arguments.
    """

    def state(self) -> Arrays:
        """A copy of every learned array, nested ones under ``outer.inner``, and the version of their format."""
        return {name: array.copy() for name, array in self._arrays().items()} | {VERSION_KEY: np.array(STATE_VERSION)}

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Replaces the learned arrays by ``state``, so that results continue exactly as they would have.

        Raises:
            StateMismatchError: the state is of a newer release, or an array is missing, unknown, or of another shape
                or type; nothing is changed then.
        """
        state_version(state)
        arrays = self._arrays()
        for name in [*arrays, *(name for name in state if name != VERSION_KEY)]:
            expected, got = _describe(arrays.get(name)), _describe(state.get(name))
            if expected != got:
                raise StateMismatchError(name, expected, got)
        for name, array in arrays.items():
            array[...] = state[name]

    def _arrays(self) -> Arrays:
        arrays: Arrays = {}
        for name, value in vars(self).items():
            if isinstance(value, Persistent) and not name.startswith("_"):
                arrays |= {f"{name}.{inner}": array for inner, array in value._arrays().items()}  # noqa: SLF001 - the same family
            elif isinstance(value, np.ndarray) and not name.startswith("_"):
                arrays[name] = value
        return arrays


def _describe(array: ArrayLike | None) -> str:
    return "nothing" if array is None else f"{np.asarray(array).dtype}{np.shape(array)}"


Floats = NDArray[np.float64]
Bools = NDArray[np.bool_]
Indices = NDArray[np.intp]

MEMORY_S, MEMORY_ROWS = 90000.0, 300  # news is stronger than all within 25 hours, as far as 300 rows reach
_BLOCK_ROWS = 20  # of which the strongest is remembered
_NEWS_PRIOR, _NEWS_LEAST, _NEWS_RATE = 4.0, 0.5, 0.05  # usual news at first, its least size, its forgetting per news

GAP_ROWS = 10.0  # within the limits, after which an excursion is over
LASTING_ROWS = 40.0  # after which an excursion is a new level, if it was on one side
_ONE_SIDED = 0.75  # net share of its rows on that side


class Events(Persistent):
    """The strongest recent events of each series, its last alarm, and the usual strength of its news.

    Evidence is news when nothing as strong came within a day, as far as 300 rows reach. Only rows with evidence are
    passed in, in time order.
    """

    def __init__(self, series: int) -> None:
        self.peaks = np.zeros((series, 3, MEMORY_ROWS // _BLOCK_ROWS + 1))  # evidence, row and time of each block's
        self.alarmed = np.full(series, -np.inf)  # the row of the last alarm
        self.usual = np.full(series, np.log(_NEWS_PRIOR))

    def update(self, at: Indices, evidence: Floats, rows: Floats, t: Floats) -> tuple[Bools, Floats]:
        """Which of the series ``at`` have news, and how strong it is, in roots of their usual news.

        Takes their evidence, the rows that each has had, and the times; all arrays have shape ``(m,)``.
        """
        peak, row, time = self.peaks[at].swapaxes(0, 1)
        peak = peak * ((rows[:, None] - row <= MEMORY_ROWS) & (t[:, None] - time <= MEMORY_S))
        block = (rows // _BLOCK_ROWS % peak.shape[1]).astype(np.intp)
        higher = evidence > peak[np.arange(at.size), block]
        self.peaks[at[higher], :, block[higher]] = np.stack([evidence, rows, t], 1)[higher]
        news = evidence > peak.max(1)
        # With the root a series of strong events needs stronger ones, but not in proportion: that held on other series.
        strength = evidence / np.exp(0.5 * self.usual[at])
        self.usual[at] += _NEWS_RATE * news * (np.log(np.maximum(evidence, _NEWS_LEAST)) - self.usual[at])
        return news, strength

    def first_alarm(self, at: Indices, rows: Floats) -> Bools:
        """Which alarms of the series ``at`` follow no other within ``GAP_ROWS``: an event that grows is still one."""
        first: Bools = rows - self.alarmed[at] > GAP_ROWS
        self.alarmed[at[first]] = rows[first]
        return first


class Excursions(Persistent):
    """The time since which each series has been outside its limits, and whether that is an incident or a new level."""

    def __init__(self, series: int) -> None:
        self.since, self.side = np.full(series, np.nan), np.zeros(series)
        self.first_row, self.last_row = np.zeros(series), np.full(series, -np.inf)

    def update(self, at: Indices, sign: Floats, rows: Floats, t: Floats) -> None:
        """Begins or extends the excursions of the series ``at`` to one side, +1 or -1; all arrays are ``(m,)``."""
        begins = rows - self.last_row[at] > GAP_ROWS
        new = at[begins]
        self.since[new], self.first_row[new], self.side[new] = t[begins], rows[begins], 0.0
        self.side[at] += sign
        self.last_row[at] = rows

    def present(self, rows: Floats) -> tuple[Floats, Bools]:
        """Start of each series' excursion in seconds, NaN without one, and whether it is a new level."""
        outside = rows - self.last_row <= GAP_ROWS
        if not np.count_nonzero(outside):
            return np.full(len(outside), np.nan), outside
        age = self.last_row - self.first_row + 1.0
        shift = outside & (age >= LASTING_ROWS) & (np.abs(self.side) >= _ONE_SIDED * age)
        since = self.since.copy()
        since[~outside] = np.nan
        return since, shift


STRETCH_ROWS = 20
SAMPLES = 60  # stretches in each half of the past
STEP_ROWS = 6  # between them, less in a young series; neighbours differ too little to be worth their time
PAST_ROWS = 2 * SAMPLES * STEP_ROWS + STRETCH_ROWS
_BATCH = 128  # series at a time, so that an event in many needs little memory
_STRETCHES, _ROWS = np.arange(1 + 2 * SAMPLES), np.arange(STRETCH_ROWS)  # from the latest back


class RecentPast(Persistent):
    """The latest ``PAST_ROWS`` rows of each of ``series`` series, and how little the present resembles them.

    The latest `STRETCH_ROWS` rows are compared with earlier stretches of the same length. The distance to the most
    similar one alone has little meaning, since some series never repeat themselves. So the same distances are computed
    for stretches from the latest half of the past, which shows what is usual in this series. Only ranks count, so the
    result depends neither on the unit nor on the distribution of the values.
    """

    def __init__(self, series: int) -> None:
        self.values = np.zeros((PAST_ROWS, series))

    def add(self, at: Indices, rows: Floats, x: Floats) -> None:
        """Remembers one value ``x`` of each of the series ``at``, their ``rows``-th ones; all arrays are ``(m,)``."""
        self.values[(rows % PAST_ROWS).astype(np.intp), at] = x

    def unlikeness(self, at: Indices, rows: Floats) -> Floats:
        """Of the series ``at`` after so many rows, ``(m,)``: 1 if no recent time was as unlike its past, else less.

        In between it is the logarithm of how rare that is, as a share of the rarest; 0 is a present like any other. A
        series needs more than ``STRETCH_ROWS`` rows.
        """
        batches = range(0, at.size, _BATCH)
        values = [self._unlikeness(at[first : first + _BATCH], rows[first : first + _BATCH]) for first in batches]
        return np.concatenate([np.zeros(0), *values])

    def _unlikeness(self, at: Indices, rows: Floats) -> Floats:
        step = np.minimum(STEP_ROWS, (rows - STRETCH_ROWS - 1.0) / (2 * SAMPLES))
        ages = np.ceil(step[:, None] * _STRETCHES).astype(np.intp)[:, :, None] + _ROWS
        latest = (rows % PAST_ROWS).astype(np.intp)
        stretches = self.values[latest[:, None, None] - ages, at[:, None, None]]  # negative indices count from the end
        stretches -= stretches.mean((1, 2), keepdims=True)  # keeps small differences of large values
        # Values may be so large that their squares are infinite; their unit does not matter.
        stretches /= np.maximum(np.abs(stretches).max((1, 2), keepdims=True), np.finfo(float).tiny)
        recent, earlier = stretches[:, : 1 + SAMPLES], stretches[:, 1 + SAMPLES :]
        size = np.square(stretches).sum(2)
        apart = size[:, 1 + SAMPLES :, None] - 2.0 * earlier @ recent.swapaxes(1, 2)
        nearest = apart.min(1) + size[:, : 1 + SAMPLES]
        as_unlike = (nearest[:, 1:] >= nearest[:, :1]).sum(1)
        unlikeness: Floats = 1.0 - np.log1p(as_unlike) / math.log1p(SAMPLES)
        return unlikeness


class View(IntEnum):
    """The respect in which a value is unusual; `VIEWS` has those in use. Stored numbers never change their meaning."""

    LEVEL = 0
    SHORT_MEAN = 1
    JUMP = 2
    COMPRESSED_JUMP = 3
    DAY = 4
    """Against what is usual in this hour of the day."""
    DAY_FINE = 5
    WEEK = 6
    """Against what is usual in this hour of the week."""
    LONGER_MEAN = 7
    """The mean of about the last five rows: a weaker but repeated excess."""
    CHANGE = 8
    """Against the row before."""
    STEADY_MEAN = 9
    """The mean of about the last ten rows, in which a single spike counts for little: what persists among bursts."""
    RESTLESSNESS = 10
    """The size of about the last ten changes against the usual one: other noise, or none, at an unchanged level."""
    RELATIVE_CHANGE = 11
    """The change in relation to the value: what is large for a quiet hour."""


VIEWS = np.array(
    [
        *(View.LONGER_MEAN, View.CHANGE, View.DAY, View.WEEK, View.STEADY_MEAN),  # in the unit of the series
        *(View.RESTLESSNESS, View.RELATIVE_CHANGE),  # ratios
    ],
    np.int8,
)
_WITH_UNIT = 5  # views, the first ones
NO_VIEW = -1
_SIGNS = np.array([1.0, -1.0])  # of what is above and below

ONSET_SCORE = 0.83  # from which news is an alarm
_ALARM = 6.0  # the strength of such news: evidence in roots of the usual news, and what its unlikeness adds
_UNLIKENESS = 4.0  # what that adds at most
_SCORE_RATE = -np.log(1.0 - ONSET_SCORE) / _ALARM  # per strength
HOUR_S = 3600.0
VALUE_MAX = 1e100  # nothing measured is larger, and its square is finite
EVIDENCE_MAX = 50.0  # of one view: a tail is not known further than exp(-50)
WARMUP_ROWS = 50  # of a series before its first evidence
_YOUNG_ROWS = 30  # until then limits follow the spread, and nothing is clipped

TAIL_SHARE = 0.005  # of rows exceed a limit; fewer would take days to learn
CLIP = 10.0  # no row teaches more than this many mean deviations, or usual excesses
_EXCESS_RATE = 0.03  # forgetting of the usual excess, per excess
_LIMIT_STEP = 5.0  # mean deviations, times the rate below, by which a limit moves towards a row that exceeds it
# Rates of learning, per row: the last value, means of two, five and ten rows, limits, location and spread, deviation.
# They are repeated for each figure that learns, as numpy takes thrice as long to combine arrays of different shapes.
_RATES = np.repeat([1.0, 0.5, 0.2, 0.1, 0.01, 0.002, 0.001], [1, 1, 1, 2, len(VIEWS), len(VIEWS), 1])[:, None]
_MEANS, _LATELY, _LIMITS, _LOCATIONS = slice(3), slice(3, 5), slice(5, 5 + len(VIEWS)), slice(5 + len(VIEWS), -1)
_STEADY_CLIP = 5.0  # mean deviations, above which a value no longer counts in the steady mean
_PROFILE_RATES = np.array([[0.1], [0.3]])  # of the hour of the day and of the week, per row

CLEAR_EVIDENCE = 1.0  # from which a row belongs to an excursion


@dataclass(frozen=True, slots=True)
class Scores:
    """Scores of one row. All arrays have shape ``(series,)``.

    Attributes:
        score: 0 to 1, from the evidence in relation to the root of the series' usual news, and for news also from how
            little the latest rows resemble the recent past; 0 within all limits.
        news: the score where the evidence exceeds all that is remembered, else 0; also 0 where an alarm would follow
            another within ten rows, so that an event counts once.
        onset: ``news`` has reached the alarm threshold, ``ONSET_SCORE``.
        evidence: excesses over the limits, in multiples of the usual excess, summed over views.
        view: the :class:`View` with the strongest evidence, ``NO_VIEW`` without evidence.
        distance: signed excess of that view over its limit, in its usual excesses; 0 without evidence.
        deviation: signed deviation of the mean of two rows from the mean of a thousand, in standard deviations.
        since: start of the current excursion, in seconds since the epoch; NaN without one.
        shift: the excursion has stayed on one side long enough to count as a new level, not as an incident.
        seen: the value was not missing.
        unit: the standard deviation before this row, in which ``deviation`` is measured.
    """

    score: Floats
    news: Floats
    onset: Bools
    evidence: Floats
    view: NDArray[np.int8]
    distance: Floats
    deviation: Floats
    since: Floats
    shift: Bools
    seen: Bools
    unit: Floats = field(default_factory=lambda: np.ones(()))


class StreamingDetector(Persistent):
    """Detector for ``series`` series; ``state()`` and ``restore()`` preserve it exactly across a restart.

    Without ``news`` the scores' ``score``, ``news`` and ``onset`` stay 0, and it takes a quarter of the memory.
    """

    def __init__(self, series: int, *, news: bool = True) -> None:
        shape = (len(VIEWS), series)
        self.rows = np.zeros(series)
        self.means = np.zeros((3, series))  # the last value, means of about two and of about five
        self.lately = np.zeros((2, series))  # means of about ten: clipped distances from the location, sizes of changes
        self.hours = np.full((24 + 168, series), np.nan)  # what is usual in each hour of the day, then of the week
        self.location, self.spread = np.zeros(shape), np.zeros(shape)
        self.limit, self.excess = np.zeros((2, *shape)), np.zeros((2, *shape))  # above; below with the sign turned
        self.mean, self.variance = np.zeros(series), np.zeros(series)
        self.excursions = Excursions(series)
        self.events, self.past = Events(series * news), RecentPast(series * news)
        self._news = news
        self._column = np.arange(series)

    def update(self, t: ArrayLike, x: ArrayLike) -> Scores:
        """Scores one row, then learns from it.

        Args:
            t: seconds since the epoch, one time for all series or ``(series,)``; NaN counts as a missing value.
            x: values ``(series,)``; NaN, infinite or larger than ``VALUE_MAX`` if missing.

        Raises:
            ValueError: ``x`` is not ``(series,)``, or ``t`` is neither that nor a single number.
        """
        t, x = np.asarray(t, np.float64), np.asarray(x, np.float64)
        n = self.rows.size
        if x.shape != (n,) or t.shape not in {(), (n,)}:
            raise ValueError(f"expected values of shape {(n,)} and one time or as many, got {x.shape} and {t.shape}")
        valid = (np.abs(x) < VALUE_MAX) & np.isfinite(t)
        if np.count_nonzero(valid) < n:
            x, t = np.where(valid, x, self.means[0]), np.where(np.isfinite(t), t, 0.0)
        self.rows += valid
        young = valid & (self.rows <= _YOUNG_ROWS)
        if np.count_nonzero(young):
            first = young & (self.rows == 1.0)
            self.means[:, first] = self.mean[first] = x[first]
        if self._news:
            (at,) = valid.nonzero()
            self.past.add(at, self.rows[at], x[at])
        # Means begin as plain averages and end as forgetting ones.
        rates = np.maximum(_RATES, 1.0 / np.maximum(self.rows, 1.0))
        rates *= valid
        views = self._views(t, x, valid, rates)
        unit, error = self._unit(), self.means[1] - self.mean
        deviation = error / unit * valid
        self.mean += rates[-1] * error
        self.variance += rates[-1] * (error * error - self.variance)
        at, excess = self._beyond(views, valid, young, rates)
        return self._scores(t, valid, deviation, unit, at, excess)

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restores the learned state; a state of an earlier detector, whose figures differ, resets it instead.

        Reset series have no evidence for ``WARMUP_ROWS``, so there is no false alarm.

        Raises:
            StateMismatchError: the state is of other series, of a newer release, or of no detector; nothing is changed.
        """
        same_series = "rows" in state and np.shape(state["rows"]) == self.rows.shape
        same_views = "limit" in state and np.shape(state["limit"]) == self.limit.shape
        if not state_version(state) and same_series and not same_views:
            state = StreamingDetector(self.rows.size, news=self._news).state()
        super().restore(state)

    def deviations(self, x: Floats) -> Floats:
        """Signed deviation of values from the mean of about a thousand rows, in standard deviations; learns nothing.

        Mean and variance are not clipped, so a second burst soon after the first deviates less.
        """
        deviation: Floats = (x - self.mean) / self._unit()
        return deviation

    def _unit(self) -> Floats:
        """The standard deviation of each series; at least a thousandth of its mean, as a constant one has none."""
        unit: Floats = np.maximum(np.sqrt(self.variance), 1e-3 * np.abs(self.mean) + 1e-9)
        return unit

    def _views(self, t: Floats, x: Floats, valid: Bools, rates: Floats) -> Floats:
        """The views, and again with the sign turned, ``(2, VIEWS, series)``; learns means and what is usual by hour."""
        before = self.means.copy()
        last, longer = before[0], before[2]
        self.means += rates[_MEANS] * (x - before)
        hour = (t // HOUR_S).astype(np.intp) if t.ndim else int(t.item() // HOUR_S)
        phases = np.array([hour % 24, 24 + hour % 168])
        at = (phases, self._column) if t.ndim else phases  # one hour for all is the usual case, and quick
        usual_by_hour = self.hours[at]
        usual, new = usual_by_hour.copy(), np.isnan(usual_by_hour)
        if np.count_nonzero(new):
            usual[0, new[0]] = longer[new[0]]
            usual[1, new[1]] = usual[0, new[1]]
        residual = x - usual
        self.hours[at] = np.where(valid, usual + _PROFILE_RATES * residual, usual_by_hour)
        views = np.empty((2, len(VIEWS), x.size))
        views[0, 0], views[0, 1], views[0, 2:4] = self.means[2], x - last, residual
        self._lately(x, last, rates[_LATELY], out=views[0, 4:])
        np.negative(views[0], out=views[1])
        return views

    def _lately(self, x: Floats, last: Floats, rates: Floats, out: Floats) -> None:
        """The steady mean, the restlessness and the relative change, ``(3, series)``; learns the first two."""
        location, usual, change = self.location[0], self.spread[1], x - last
        reach = _STEADY_CLIP * self.spread[0]
        step = -self.lately
        step[0] += clipped(x - location, -reach, reach)
        step[1] += np.minimum(np.abs(change), CLIP * usual)
        step *= rates
        self.lately += step
        # Rounding errors are no restlessness, and a constant has none.
        dust = 1e-7 * np.abs(location) + 1e-12
        np.log((self.lately[1] + 0.01 * usual + dust) / (usual + dust), out=out[1])
        # The usual value keeps changes around zero from being infinitely large.
        value = np.abs(x) + np.abs(last) + 0.5 * np.abs(self.mean) + sys.float_info.min
        out[0], out[2] = self.lately[0], change / value

    def _beyond(self, views: Floats, valid: Bools, young: Bools, rates: Floats) -> tuple[Indices, Floats]:
        """Flat indices into ``(2, VIEWS, series)`` outside the limits, with excesses in usual ones; learns all."""
        some_young = np.count_nonzero(young) > 0
        if some_young:
            np.copyto(self.location, views[0], where=young & (self.rows == 1.0))
        excesses = views - self.limit
        step = _LIMIT_STEP * rates[_LIMITS] * self.spread
        (at,) = (excesses > 0.0).ravel().nonzero()
        if at.size:
            at = at[(valid & ~young)[at % valid.size]]
        excess = excesses.ravel()[at]
        if at.size:
            series = at % valid.size
            cell = at % step.size
            # Rounding errors are no anomalies: the usual excess has a floor.
            size = np.where(cell < _WITH_UNIT * valid.size, np.abs(self.location[0, series]), 1.0)
            floor = 0.05 * self.spread.ravel()[cell] + 1e-7 * size + 1e-12
            mean, limit = self.excess.reshape(-1), self.limit.reshape(-1)
            usual = mean[at] + floor
            mean[at] += _EXCESS_RATE * (np.minimum(excess, CLIP * usual) - mean[at])
            limit[at] += step.ravel()[cell]
            excess = np.minimum(excess / usual, EVIDENCE_MAX) * (self.rows[series] > WARMUP_ROWS)
        step *= TAIL_SHARE
        self.limit[0] -= step
        self.limit[1] -= step
        error = views[0] - self.location
        reach = CLIP * self.spread + 1e-12
        if some_young:
            reach[:, young] = np.inf
        error = clipped(error, -reach, reach)
        self.location += rates[_LOCATIONS] * error
        self.spread += rates[_LOCATIONS] * (np.abs(error) - self.spread)
        if some_young:
            np.copyto(self.limit, np.stack([self.location, -self.location]) + 3.0 * self.spread, where=young)
            np.copyto(self.excess, self.spread, where=young)
        return at, excess

    def _scores(self, t: Floats, valid: Bools, deviation: Floats, unit: Floats, at: Indices, excess: Floats) -> Scores:
        """Scores of a row from its excesses over the limits; remembers news and excursions."""
        n = valid.size
        view, distance, score, news = np.full(n, NO_VIEW, np.int8), np.zeros(n), np.zeros(n), np.zeros(n)
        evidence: Floats = np.bincount(at % n, excess, n).astype(np.float64, copy=False)
        if np.count_nonzero(excess):
            strongest_last = excess.argsort(kind="stable")
            sign, of_view, series = np.unravel_index(at[strongest_last], self.limit.shape)
            view[series] = VIEWS[of_view]
            distance[series] = excess[strongest_last] * _SIGNS[sign]
            (some,) = evidence.nonzero()
            strength, rows, now = evidence[some], self.rows[some], np.full(n, t)[some]
            if self._news:
                score[some], fresh = self._weighed(some, strength, rows, now)
                news[some] = score[some] * fresh
            clear = strength >= CLEAR_EVIDENCE
            self.excursions.update(some[clear], np.sign(deviation[some[clear]]), rows[clear], now[clear])
            view[evidence == 0.0] = NO_VIEW
        since, shift = self.excursions.present(self.rows)
        return Scores(score, news, news >= ONSET_SCORE, evidence, view, distance, deviation, since, shift, valid, unit)

    def _weighed(self, at: Indices, evidence: Floats, rows: Floats, t: Floats) -> tuple[Floats, Bools]:
        """The scores of the series ``at`` with this evidence, and which of them have news."""
        fresh, strength = self.events.update(at, evidence, rows, t)
        candidates = fresh & (strength >= _ALARM - _UNLIKENESS)  # less is no alarm, whatever the past was like
        if np.count_nonzero(candidates):
            strength[candidates] += _UNLIKENESS * self.past.unlikeness(at[candidates], rows[candidates])
        alarms = fresh & (strength >= _ALARM)
        fresh[alarms] = self.events.first_alarm(at[alarms], rows[alarms])
        score: Floats = -np.expm1(-_SCORE_RATE * strength)
        return score, fresh


class DetectorScores(Protocol):
    """Scores of one tick; a detector may add attributes."""

    @property
    def score(self) -> NDArray[np.float64]:
        """float64[K]: how unusual each value is, in the detector's own unit; NaN or 0 where that is unknown."""

    @property
    def onset(self) -> NDArray[np.bool_]:
        """bool[K]: an anomaly begins with this value; True once for each anomaly."""

    @property
    def usual(self) -> NDArray[np.float64]:
        """float64[K]: the usual value of each series."""

    def reason(self, index: int, /) -> str:
        """Describe in what respect and by how much the value of series `index` is unusual."""


class Detector(Protocol):
    """A streaming detector of K series, one value each per tick.

    It scores how far each is from what it has learned. It does not know limits: the KPI catalogue defines whether a
    value is *allowed*, the detector whether it is *unusual*.
    """

    def update(self, t: float, values: NDArray[np.float64], /) -> DetectorScores:
        """Score the values float64[K] of time `t` (s, increasing), then learn from them; NaN is a missing value."""
