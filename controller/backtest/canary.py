"""Compares the servers of a new version with those of the old one at the same time, and says whether it is worse.

Of each measure, such as the share of failed requests, there are three possible results. The new version is *worse* if
its value exceeds the old one by more than a difference that users notice, *good* if such a difference is excluded, and
*unclear* otherwise. Both need evidence in nats, the log-likelihood ratio against the opposite assumption, of at least
ln(1 / error rate). `FALSE_ALARMS` and `FALSE_PASSES` are these error rates.

The variance by which the evidence is computed has three parts, so that more requests alone never give certainty:

- chance, as few requests have few errors;
- time: the difference between the versions varies from one block of time to the next. What happens to both versions at
  the same time has no effect;
- servers: those of one version differ from each other, which the old version shows.

The first third of the time, up to `WARM_UP_S`, does not count, as new processes have cold caches. In the remaining
time, a problem counts if it lasts until the end, also if it began late. A good version may need another quarter of that
time to warm up. Failed requests are an exception, as users notice them in a new process too: a waiting command sees
them at its first looks, and in a recording they count from the start.

A good version must also have done the same work as the old one, which `canary_work.py` checks.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from functools import partial
from itertools import count, takewhile
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.backtest.canary_work import Answers, differences
from metrics.fleet.routes import ROUTE_WORSE_BY
from metrics.number_text import percent, quantity
from metrics.observation import Floats
from metrics.time_text import duration

Bools = NDArray[np.bool_]

FALSE_ALARMS = 0.01  # of as many good versions, at most this part is called worse
FALSE_PASSES = 0.05  # of as many bad versions, at most this part is called good
WARM_UP_S = 300.0
LOOKS = 20  # how often a waiting command compares the versions, evenly spaced
ROWS_MIN = 10  # times with data of both versions that a result needs
BLOCKS = 20
WORSE_FROM = (0.0, 0.5, 0.75)  # where the parts of the time begin in which a version may be worse
GOOD_FROM = (0.0, 0.25)  # the same for good ones
BURST_PARTS = 4  # of the time, each of which must have a burst of errors
SPREAD = 0.03  # assumed difference between servers of one version, which counts as much as `SPREAD_SERVERS` servers
SPREAD_SERVERS = 4
RESTARTS_USUAL = 0.1  # of all new servers together, in addition to those of the old version
SILENT_STEPS = 3  # a server is silent after this many of its usual steps without data
SILENT_SHARE_MAX = 0.25  # of the time since its first value, in which a server may have been silent
FAILING_SHARE = 0.5  # of failed requests, from which on a version is not good, whatever the old one does
BAD_SHARE_MAX = 0.25  # of the old servers, which may be left out as bad
RISING_NATS = 1.0  # of a rise at the very end, which raises doubt about a version that is proven otherwise
SHOWN_SHARE = 0.8  # of the clearest difference, which a longer time must have to be reported in its place
TINY = 1e-24  # a variance


class Margins(NamedTuple):
    """Up to which difference users notice nothing: a part of the old value, plus a fixed amount."""

    share: float
    amount: float

    def above(self, old: float) -> float:
        """The highest value that is no worse than `old`."""
        return old * (1.0 + self.share) + self.amount


class Kind(Enum):
    """What is compared: the margin that shows a worse version, that of a good version, and the unit."""

    ERRORS = Margins(0.1, 0.005), Margins(0.25, 0.01), "share"
    CLIENT_ERRORS = Margins(0.5, 0.05), Margins(1.0, 0.1), "share"  # wide, since clients cause most of them
    DURATION = Margins(0.1, 0.005), Margins(0.25, 0.01), "s"
    SLOW = Margins(0.5, 0.005), Margins(1.0, 0.01), "slow_share"
    RESTARTS = Margins(0.0, 0.0), Margins(0.0, 0.0), "restarts"
    ERROR_COUNT = Margins(0.5, 0.0), Margins(0.5, 0.0), ""  # without the number of requests
    OTHER = Margins(0.15, 0.005), Margins(0.3, 0.01), ""  # a value of which the user says that more is worse

    def __init__(self, worse: Margins, good: Margins, unit: str) -> None:
        self.worse, self.good, self.unit = worse, good, unit

    def text(self, value: float) -> str:
        """A value with its unit."""
        return {"share": percent, "slow_share": percent, "s": duration_text}.get(self.unit, quantity)(value)


def duration_text(seconds: float) -> str:
    """The duration of a request."""
    return f"{quantity(seconds)} s" if seconds >= 1.0 else f"{quantity(1000.0 * seconds)} ms"


class Result(StrEnum):
    """The result of a comparison."""

    GOOD = "good"
    WORSE = "worse"
    UNCLEAR = "unclear"


@dataclass(frozen=True, slots=True, eq=False)
class Measure:
    """What was measured of each server over time; each value is the ratio of an amount to a count."""

    name: str
    kind: Kind
    amounts: Floats  # float64[T, N]: failed requests, seconds of all requests, restarts, or single values
    counts: Floats  # float64[T, N]: requests, or 1 for each single value; 0 or NaN without data
    counts_requests: bool  # whether `counts` are requests

    @property
    def has_data(self) -> Bools:
        """bool[T, N]."""
        has_data: Bools = np.nan_to_num(self.counts) > 0.0
        return has_data

    @property
    def is_by_chance(self) -> bool:
        """Whether the amounts are numbers of requests, so that their variance by chance is known."""
        return self.counts_requests and self.kind.unit.endswith("share")


@dataclass(frozen=True, slots=True, eq=False)
class Versions:
    """The servers and what was measured of them, at the same times."""

    times_s: Floats  # float64[T]
    servers: tuple[str, ...]
    is_new: Bools  # bool[N]; the others have the old version
    measures: Sequence[Measure]
    notes: tuple[str, ...] = ()  # how a file was read, for the user
    answers: Sequence[Answers] = ()

    def names(self, *, new: bool) -> list[str]:
        """The servers of one version."""
        return [name for name, is_new in zip(self.servers, self.is_new.tolist(), strict=True) if is_new == new]


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result for one measure."""

    measure: str
    result: Result
    reason: str  # as a sentence without full stop
    unit: str = ""
    old: float | None = None
    new: float | None = None
    limit: float | None = None  # the value from which on a new version is worse
    requests_old: int | None = None  # None if only single values were recorded
    requests_new: int | None = None


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether the new version may go on."""

    result: Result
    causes: tuple[str, ...]  # sentences without full stop, the most important first
    comparisons: tuple[Comparison, ...] = ()
    notes: tuple[str, ...] = ()  # those of the versions


def judge(versions: Versions, look: int | None = None, *, needs_proof: bool = True) -> Verdict:
    """Compare the versions once, or for the `look`-th of `LOOKS` times while the data grows.

    Unless it `needs_proof`, a version is good if its values are within the margins, however few they are.
    """
    # Each look may err, so they share the error rates: the last one has half of them, and the others the rest.
    looks = {None: 1, LOOKS: 2}.get(look, 2 * (LOOKS - 1))
    new, old = (versions.names(new=of_new) for of_new in (True, False))
    if not new or not old:
        problem = f"no server of the {'old' if new else 'new'} version has sent data"
        remedy = f"check that it runs, and that {'--new leaves some out' if new else 'the pattern of --new matches it'}"
        return Verdict(Result.UNCLEAR, (f"{problem}: {remedy}",), notes=versions.notes)
    measures = [measure for measure in versions.measures if _is_common(versions, measure)]
    measures.sort(key=lambda measure: list(Kind).index(measure.kind))
    compare = partial(_compare, needs_proof=needs_proof)
    compared = tuple(
        (_compare_restarts if item.kind is Kind.RESTARTS else compare)(versions, item, looks) for item in measures
    )
    compared = (*_other_work(versions, compared), *compared)
    reasons = {result: tuple(item.reason for item in compared if item.result is result) for result in Result}
    if reasons[Result.WORSE]:
        return Verdict(Result.WORSE, reasons[Result.WORSE], compared, versions.notes)
    of_requests = [measure for measure in measures if measure.kind is not Kind.RESTARTS]
    causes = (*dict.fromkeys(_missing_data(versions, of_requests)), *reasons[Result.UNCLEAR])
    if not of_requests:
        causes = ("neither errors nor durations of requests were recorded of both versions", *causes)
    return Verdict(Result.UNCLEAR if causes else Result.GOOD, causes or reasons[Result.GOOD], compared, versions.notes)


def is_final(verdict: Verdict, elapsed_s: float, within_s: float) -> bool:
    """Whether a result needs no more time; new processes are slow at first, but do not fail."""
    if elapsed_s >= min(WARM_UP_S, within_s / 3.0):
        return verdict.result is not Result.UNCLEAR
    slowness = (Kind.DURATION.unit, Kind.SLOW.unit)
    return any(item.result is Result.WORSE and item.unit not in slowness for item in verdict.comparisons)


def _other_work(versions: Versions, compared: Sequence[Comparison]) -> Iterator[Comparison]:
    """The differences in routes and answers, except those that repeat a result of the shares of all requests."""
    has_result = any(item.result is Result.WORSE for item in compared)
    by_reason = {
        difference.reason: difference  # several metrics may count the same requests
        for answers in versions.answers
        if len(answers.routes) > 1 or not has_result
        for difference in differences(answers, versions.is_new)
    }
    # As for all measures, the first seconds are not enough to condemn a version.
    rows = max((np.count_nonzero(own.counts.any(axis=(1, 2, 3))) for own in versions.answers), default=0)
    for item in by_reason.values():
        result = Result.WORSE if item.is_worse and rows >= ROWS_MIN // 2 else Result.UNCLEAR
        unit = "" if item.new is None else Kind.ERRORS.unit
        yield Comparison(
            item.name, result, item.reason, unit, item.old, item.new, None, item.requests_old, item.requests_new
        )


def _missing_data(versions: Versions, measures: Sequence[Measure]) -> Iterator[str]:
    """The new servers that lack data while others have some, and the same of the old version, each as a sentence."""
    by_measure = [measure.has_data for measure in measures]
    for server in np.flatnonzero(versions.is_new).tolist():
        with_data = [has_data for has_data in by_measure if has_data[:, server].any()]
        if measures and not with_data:
            yield f"{versions.servers[server]} has had no requests"
        for has_data in with_data:
            rows = has_data.any(axis=1)
            if silence := _silence(versions.times_s[rows], has_data[rows, server], may_end=False):
                yield f"{versions.servers[server]} {silence}"
                break
    for has_data in by_measure:
        rows, of_old = has_data.any(axis=1), np.asarray(has_data[:, ~versions.is_new].any(axis=1))
        if silence := _silence(versions.times_s[rows], of_old[rows], may_end=True):
            yield f"the old version {silence}"


def _silence(times_s: Floats, has_data: Bools, *, may_end: bool) -> str:
    """Describe a silence at the end, unless the data `may_end`, or for much of the time; "" without one."""
    rows = np.flatnonzero(has_data)
    if not len(rows):
        return "lacks a metric of errors: record 0 for servers without any"
    gaps, is_silence = _gaps(has_data)
    if is_silence[-1] and not may_end:
        return f"has had no requests or sent no data for the last {duration(float(times_s[-1] - times_s[rows[-1]]))}"
    share = float(gaps[is_silence].sum() / gaps.sum())
    return f"had no requests or sent no data for {percent(share)} of the time" if share > SILENT_SHARE_MAX else ""


def _gaps(has_data: Bools | np.bool_) -> tuple[NDArray[np.intp], Bools]:
    """The rows from each one with data to the next or to the end, and which of these gaps are unusually long."""
    gaps = np.diff(np.flatnonzero(has_data), append=np.size(has_data))
    return gaps, np.asarray(gaps > SILENT_STEPS * np.median(gaps[:-1] if len(gaps) > 1 else 1))


def _is_common(versions: Versions, measure: Measure) -> bool:
    """Whether a measure counts: both versions have it, or most old servers, or it is the new version's errors."""
    has_data = np.asarray(measure.has_data.any(axis=0))
    old, new = has_data[~versions.is_new], has_data[versions.is_new]
    is_needed = old.any() or measure.kind is Kind.ERRORS  # a query for errors omits the servers that have none
    return bool((new.any() and is_needed) or 2 * np.count_nonzero(old) >= len(old))


class _Part(NamedTuple):
    """The two versions in a part of the time."""

    rows: NDArray[np.intp]
    old: float
    new: float
    requests_old: float
    requests_new: float
    over_time: float  # the variance of the difference, by its blocks
    of_servers: float  # its variance by the difference between servers
    chance: float  # by what the old value is multiplied for its variance, if requests fail by chance
    freedom: float  # degrees of freedom of the first two variances together


def _compare(versions: Versions, measure: Measure, looks: int, *, needs_proof: bool) -> Comparison:
    has_data, is_new = measure.has_data, versions.is_new
    common = np.flatnonzero(has_data[:, is_new].any(axis=1) & has_data[:, ~is_new].any(axis=1))
    rows_min = ROWS_MIN // 2 if measure.counts_requests else ROWS_MIN  # as requests are evidence themselves
    alarm = math.log(looks * len(WORSE_FROM) * len(versions.measures) / FALSE_ALARMS)
    if failure := _failure_before_end(versions, measure, common, alarm):
        return failure
    if len(common) < rows_min:
        number = f"both versions were measured at the same time in only {len(common)} of {rows_min} required intervals"
        reason = f"{measure.name}: {number if has_data[:, is_new].any() else 'no data of the new version'}"
        return Comparison(measure.name, Result.UNCLEAR, reason, measure.kind.unit)
    times_s = versions.times_s[common]
    settled_s = times_s[0] + min(WARM_UP_S, (times_s[-1] - times_s[0]) / 3.0)
    rows = common[times_s >= settled_s]
    is_old = ~is_new & ~_bad_servers(measure, ~is_new, rows, alarm)
    parts = {
        share: _part(measure, is_new, is_old, rows[int(share * len(rows)) :]) for share in {*WORSE_FROM, *GOOD_FROM}
    }
    described = partial(_described, versions.times_s, measure)
    evidence = partial(_nats, measure, margins=measure.kind.worse)
    from_start = looks == 1 and measure.kind in {Kind.ERRORS, Kind.CLIENT_ERRORS}
    overall = _part(measure, is_new, is_old, common) if from_start else parts[0.0]
    suspect = list(takewhile(lambda part: evidence(part) > 0.0, (parts[share] for share in reversed(WORSE_FROM))))
    if from_start and evidence(overall) > 0.0:
        suspect.append(_part(measure, is_new, is_old, common[times_s < settled_s]))
    is_clear = any(evidence(part) >= alarm for part in suspect)
    if is_clear or (measure.kind is Kind.ERRORS and _nats_of_bursts(measure, is_new, is_old, rows) >= alarm):
        return described(_worse_part([*suspect, overall], evidence) if is_clear else parts[0.0], Result.WORSE)
    if measure.kind is Kind.ERRORS and parts[0.0].new >= FAILING_SHARE:
        return described(parts[0.0], Result.UNCLEAR, "and so many failures hide any difference")
    enough, rising = (math.log(looks * len(GOOD_FROM) / FALSE_PASSES), 0.0) if needs_proof else (0.0, RISING_NATS)
    is_rising = _nats(measure, parts[WORSE_FROM[-1]], measure.kind.good) > rising  # too lately to be sure
    has_failed = from_start and overall.new > measure.kind.good.above(overall.old)
    for part in [parts[share] for share in GOOD_FROM if not (is_rising or has_failed)]:
        # A server with fewer requests also has fewer errors, so their number alone never shows a good version.
        if measure.kind is not Kind.ERROR_COUNT and -_nats(measure, part, measure.kind.good) >= enough:
            return described(overall if from_start else part, Result.GOOD)
    doubt = "which is not enough to say whether users notice a difference"
    if measure.kind is Kind.ERROR_COUNT:
        doubt = "which says little, as the number of requests was not recorded"
    return described(overall, Result.UNCLEAR, doubt)


def _worse_part(parts: Sequence[_Part], evidence: Callable[[_Part], float]) -> _Part:
    """The longest part that is about as bad as the clearest one, so that a constant fault does not look brief."""
    clearest = max(parts, key=evidence)
    difference_min = SHOWN_SHARE * (clearest.new - clearest.old)
    alike = (part for part in parts if part.new - part.old >= difference_min and evidence(part) > 0.0)
    return max(alike, key=lambda part: len(part.rows), default=clearest)


def _failure_before_end(
    versions: Versions, measure: Measure, rows: NDArray[np.intp], alarm: float
) -> Comparison | None:
    """The result for a new version whose data ends after many failures: it will neither warm up nor send more."""
    if measure.kind not in {Kind.ERRORS, Kind.CLIENT_ERRORS} or len(rows) < (1 if measure.is_by_chance else 2):
        return None
    with_data = measure.has_data.any(axis=1)
    of_new = measure.has_data[with_data][:, versions.is_new].any(axis=1)
    if not _gaps(of_new)[1][-1]:
        return None
    part = _part(measure, versions.is_new, ~versions.is_new, rows)
    if part.new < part.old + ROUTE_WORSE_BY or _nats(measure, part, measure.kind.worse) < alarm:
        return None
    return _described(versions.times_s, measure, part, Result.WORSE, "after which its data ends")


def _nats_of_bursts(measure: Measure, is_new: Bools, is_old: Bools, rows: NDArray[np.intp]) -> float:
    """The evidence of errors that come again and again, in bursts that make the variance large.

    By Markov's inequality, a good version exceeds its limit k times in at most one of k parts of the time.
    """
    parts = [_part(measure, is_new, is_old, some) for some in np.array_split(rows, BURST_PARTS) if len(some)]
    times = min(part.new / measure.kind.worse.above(part.old) for part in parts)
    return len(parts) * math.log(max(times, 1.0))


def _bad_servers(measure: Measure, is_old: Bools, rows: NDArray[np.intp], alarm: float) -> Bools:
    """The few old servers that are worse than the others, as far as a new version would be; no reference for it."""
    counts = np.nan_to_num(measure.counts[rows]).sum(axis=0)
    values = np.nansum(measure.amounts[rows], axis=0) / np.where(counts > 0.0, counts, np.nan)
    is_bad = np.zeros(len(is_old), np.bool_)
    if np.isfinite(values[is_old]).any():
        suspects = np.flatnonzero(is_old & (values > measure.kind.worse.above(float(np.nanmedian(values[is_old])))))
        for server in suspects.tolist() if len(suspects) <= BAD_SHARE_MAX * np.count_nonzero(is_old) else ():
            alone = np.arange(len(is_old)) == server
            part = _part(measure, alone, is_old & ~alone, rows)
            is_bad[server] = _nats(measure, part, measure.kind.worse) >= alarm
    return is_bad


def _part(measure: Measure, is_new: Bools, is_old: Bools, rows: NDArray[np.intp]) -> _Part:
    """Compare the versions block by block, each weighted by the requests of the new version."""
    counts = np.nan_to_num(measure.counts[rows])
    amounts = np.where(counts > 0.0, np.nan_to_num(measure.amounts[rows]), 0.0)
    begins = np.unique(np.linspace(0, len(rows), min(BLOCKS, len(rows)), endpoint=False).astype(np.intp))
    sums = np.add.reduceat(np.stack([amounts, counts]), begins, axis=1)  # float64[2, blocks, N]
    old, new = (sums[:, :, servers].sum(axis=2) for servers in (is_old, is_new))
    both = (old[1] > 0.0) & (new[1] > 0.0)
    if not both.any():
        return _Part(rows, 0.0, 0.0, 0.0, 0.0, math.inf, 0.0, 0.0, 1.0)
    old, new = old[:, both], new[:, both]
    weights = new[1] / new[1].sum()
    old_values, new_values = old[0] / old[1], new[0] / new[1]
    differences = new_values - old_values
    difference = float(weights @ differences)
    freedom = max(len(weights) - 1, 1)
    over_time = float(weights**2 @ (differences - difference) ** 2) * (freedom + 1) / freedom
    old_value = float(weights @ old_values)
    sizes = [np.count_nonzero(counts[:, servers].any(axis=0)) for servers in (is_old, is_new)]
    of_servers = _server_variance(measure, sums[:, :, is_old].sum(axis=1), old_value)
    of_servers *= sum(1.0 / size for size in sizes)
    # As Welch and Satterthwaite combine two variances that are estimated from few values each.
    doubt = over_time**2 / freedom + of_servers**2 / (sizes[0] - 1 + SPREAD_SERVERS)
    return _Part(
        rows=rows,
        old=old_value,
        new=old_value + difference,
        requests_old=float(old[1].sum()),
        requests_new=float(new[1].sum()),
        over_time=over_time,
        of_servers=of_servers,
        chance=float(weights**2 @ (1.0 / old[1])),
        freedom=(over_time + of_servers) ** 2 / doubt if doubt > 0.0 else freedom,
    )


def _server_variance(measure: Measure, sums: Floats, usual: float) -> float:
    """The variance between servers of the old version that chance does not explain, from float64[2, servers]."""
    amounts, counts = sums[:, sums[1] > 0.0]
    values = amounts / counts
    squares = float(((values - values.mean()) ** 2).sum())
    if measure.is_by_chance:
        squares = max(0.0, squares - usual * float((1.0 / counts).sum()))
    return (squares + SPREAD_SERVERS * (SPREAD * usual) ** 2) / (len(values) - 1 + SPREAD_SERVERS)


def _nats(measure: Measure, part: _Part, margins: Margins) -> float:
    """The evidence that the new version is worse than these margins allow; negative if it is better than that."""
    limit = margins.above(part.old)
    if measure.is_by_chance:
        chance, chance_seen = (value / part.requests_new + part.old * part.chance for value in (limit, part.new))
        variance = chance + max(part.over_time - chance_seen, 0.0) + part.of_servers
        entropy = part.new * math.log(part.new / limit) if part.new > 0.0 else 0.0
        nats = (entropy - part.new + limit) * limit / variance
    else:
        squared = (part.new - limit) ** 2 / max(part.over_time + part.of_servers, TINY)
        nats = (part.freedom + 1.0) / 2.0 * math.log1p(squared / part.freedom)
    return math.copysign(nats, part.new - limit)


def _compare_restarts(versions: Versions, measure: Measure, looks: int) -> Comparison:
    """Compare the restarts of all servers of each version; a single one of a new server is no evidence for either."""
    old, new = (float(np.nansum(measure.amounts[:, versions.is_new == of_new])) for of_new in (False, True))
    usual = old * np.count_nonzero(versions.is_new) / np.count_nonzero(~versions.is_new)
    mean, alarm = usual + RESTARTS_USUAL, math.log(looks / FALSE_ALARMS)
    too_many = (
        number for number in count(math.ceil(mean)) if number * math.log(number / mean) - number + mean >= alarm
    )
    limit = next(too_many) - 1.0
    result = Result.GOOD if new <= usual else Result.UNCLEAR
    if new > limit:
        result = Result.WORSE
    restarts = "restart" if new == 1.0 else "restarts"
    reason = f"{new:.0f} {restarts} of the new version, {old:.0f} of the old one"
    return Comparison(measure.name, result, reason, measure.kind.unit, old, new, limit)


def _described(times_s: Floats, measure: Measure, part: _Part, result: Result, doubt: str = "") -> Comparison:
    kind, limit = measure.kind, measure.kind.worse.above(part.old)
    requests = [round(number) if measure.counts_requests else None for number in (part.requests_old, part.requests_new)]
    new, old = kind.text(part.new), kind.text(part.old)
    evidence = f"{part.requests_new:,.0f} {'requests' if measure.counts_requests else 'values'}"
    # A row has the requests since the row before it.
    begin, end = (duration(float(times_s[row] - times_s[0])) for row in (max(part.rows[0] - 1, 0), part.rows[-1]))
    evidence += f" of the new one, compared from {begin} to {end}"
    reason = f"{measure.name}: {new} with the new version, {old} with the old one ({evidence})"
    reason += f", {doubt}" if doubt else ""
    return Comparison(measure.name, result, reason, kind.unit, part.old, part.new, limit, *requests)
