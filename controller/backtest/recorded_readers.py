"""Turns the rows of a recording into the signals of a fleet, with the verdicts on its servers.

The name of a metric shows which side of it is bad. The detector judges durations, and errors and statuses where
requests were recorded as well. Anything else is compared as a gauge: its latest value, and its mean over the longest
window, which shows a small difference that lasts.
"""

import math
import re
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from controller.backtest.recorded_signals import (
    Meaning,
    RecordedSignal,
    as_share,
    compared_values,
    counts_in,
    duration_unit_s,
    meaning_of,
    sum_of_known,
    summed,
)
from controller.backtest.recorded_statuses import status_columns
from controller.backtest.recorded_verdicts import AnswerJudge, DurationJudge
from controller.readers.prometheus.promql import windows_s
from controller.recordings.recording import Recording
from controller.replay.settings import ReplaySettings
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.signals import rejected_signal, unusual_rejections
from metrics.fleet.difference import Difference
from metrics.fleet.evidence import LONGER_MAX
from metrics.fleet.model import limit_nats
from metrics.fleet.statistics import group_median
from metrics.kpi import ERROR_RATIO
from metrics.observation import (
    Counts,
    Floats,
    GaugeValues,
    Indices,
    RequestCounts,
    Topology,
    Traffic,
)
from metrics.small_arrays import has_all
from metrics.time_text import duration

ERRORS_WORSE_BY = 0.02  # as the live signal of errors has it
LASTING_ROWS = 5  # a mean counts only if most of these latest rows are as high
ROUNDED_DIGITS_MAX = 6
POSITIVE_MIN = 0.9  # share of the values without a name that must be above 0, for them to be compared like durations
_TAIL = re.compile(r"p[6-9]\d|0\.[6-9]|9\dth|max|percentile|quantile", re.IGNORECASE)  # overstates the open requests

_Reader = Callable[[Sequence[int], int], Sequence[RequestCounts | GaugeValues]]
"""Takes in the next row, given the first row of each window and their common end; returns its signals."""


class SignalReaders:
    """Reads these signals of a recording row by row; the servers of a cluster of the topology are peers."""

    def __init__(
        self, recording: Recording, signals: Sequence[RecordedSignal], topology: Topology, settings: ReplaySettings
    ) -> None:
        services = [settings.of_service(name) for name in recording.services or [""] * len(recording.nodes)]
        self._bad_min = np.array([service.bad_min for service in services])
        self._warm_up_s = np.array([service.warm_up_s for service in services])
        self._differences: list[Difference] = []  # of the latest row
        self._recording = recording
        self._signals = signals
        self._topology = topology
        self._step_s = recording.step_s
        self._windows_s = windows_s(self._step_s)
        self._service_of = topology.cluster_of.astype(np.intp)
        self._members = [np.flatnonzero(self._service_of == service) for service in np.unique(self._service_of)]
        self._has_data: NDArray[np.bool_] = np.any(np.isfinite(recording.values), axis=2)
        first_s = recording.times_s[self._has_data.argmax(axis=0)]
        self._joins = first_s > first_s.min() + self._windows_s[-1]
        statuses = self._statuses()
        self._read_rejections = None if statuses is None else self._rejections(statuses)
        self._readers = [self._reader(signal, statuses) for signal in signals]

    def read(self, end: int) -> tuple[Counts, list[Difference]]:
        """Take in a further row, which is the one before `end`; returns its signals, and what they prove."""
        times_s = self._recording.times_s
        now_s = float(times_s[end - 1])
        begins = times_s.searchsorted(now_s - np.array(self._windows_s), side="right").tolist()
        self._differences = []
        signals = [signal for read in self._readers for signal in read(begins, end)]
        signals += self._read_rejections(begins, end) if self._read_rejections else []
        if not self._signals:
            is_known = self._has_data[begins[0] : end].any(axis=0)
            signals.append(GaugeValues("rows", np.where(is_known, 0.0, np.nan), 1.0, 1.0))
        counts = [signal for signal in signals if isinstance(signal, RequestCounts)]
        gauges = tuple(signal for signal in signals if isinstance(signal, GaugeValues))
        evidence_s = np.full(len(self._service_of), max(now_s - times_s[0] + self._step_s, self._windows_s[0]))
        return Counts(tuple(counts), gauges, evidence_s, bad_min=self._bad_min), self._differences

    def _columns(self, signal: RecordedSignal) -> list[Floats]:
        """float64[T, N] each: the values of a signal; then its bad and all requests, if it counts these."""
        recording, values = self._recording, compared_values(self._recording.values, signal)
        is_shared = np.count_nonzero(np.isfinite(values).any(axis=0)) != 1
        # If only one server has a metric from the start, the others may record it under another name.
        if signal.meaning is Meaning.ERRORS and (signal.requests or is_shared or np.isnan(values[0]).all()):
            for servers in self._members:
                values[:, servers] = _with_zero_errors(values[:, servers], self._has_data[:, servers])
        count_columns = (signal.bad, signal.requests) if signal.requests else ()
        return [values, *(counts_in(recording, columns, like=signal.bad) for columns in count_columns)]

    def _statuses(self) -> Floats | None:
        """float64[4, T, N], the sums of the `StatusColumns`; None unless 3xx or 4xx were recorded."""
        if (columns := status_columns(self._recording.metrics)) is None:
            return None
        none = np.zeros(self._has_data.shape)
        counts = [counts_in(self._recording, group, like=columns.answers) if group else none for group in columns]
        known = np.fmax(counts, 0.0)
        limited: Floats = np.minimum(known, known[-1])
        return limited

    def _reader(self, signal: RecordedSignal, statuses: Floats | None) -> _Reader:
        """What compares the servers by a signal."""
        values, *events = self._columns(signal)
        if events and not np.nansum(events[0]) > np.nansum(events[1]):  # otherwise their units differ
            return self._errors(signal.name, *events)
        rounding = np.zeros(len(self._service_of))
        if signal.meaning is not Meaning.ERRORS and not signal.per:
            for servers in self._members:
                rounding[servers] = rounding_unit(self._recording.values[:, servers][:, :, signal.bad])
        if _is_duration(signal, self._recording.values):
            return self._durations(signal.name, values, rounding, statuses)
        level = UsualLevel(self._service_of, rounding, signal.meaning.value)
        names = (signal.name, f"{signal.name} over {duration(self._windows_s[-1])}")

        def read(begins: Sequence[int], end: int) -> list[GaugeValues]:
            latest, by_chance = level.gauges(values[begins[-1] : end], begins[0] - begins[-1])
            return [GaugeValues(name, latest[i], by_chance[i], signal.meaning.value) for i, name in enumerate(names)]

        return read

    def _errors(self, name: str, errors: Floats, requests: Floats) -> _Reader:
        judge = AnswerJudge([Symptom.ERRORS], self._service_of, self._step_s, self._joins)

        def read(begins: Sequence[int], end: int) -> list[RequestCounts]:
            judge.add(requests[end - 1], {Symptom.ERRORS: errors[end - 1]})
            kind = name, "answered with an error", ERROR_RATIO, self._windows_s
            bad, total = (_in_windows(counts, begins, end) for counts in (errors, requests))
            return [judge.judged(RequestCounts(*kind, bad, total, ERRORS_WORSE_BY))]

        return read

    def _durations(self, name: str, values: Floats, rounding: Floats, statuses: Floats | None) -> _Reader:
        judge = DurationJudge(self._service_of, self._step_s, self._joins, rounding, self._warm_up_s)
        requests, bad = (
            requests_and_errors(self._recording, self._signals)
            if statuses is None
            else (statuses[-1], statuses[:-1].sum(axis=0))
        )
        requests = np.where(np.nansum(requests, axis=0) > 0.0, requests, np.nan)
        divisor: Floats = np.where(requests > 0.0, requests, np.nan)
        bad_share: Floats = np.fmax(bad / divisor, 0.0)
        bad_share = np.fmin(bad_share, 1.0)

        def read(begins: Sequence[int], end: int) -> list[GaugeValues]:
            judge.add(values[end - 1], requests[end - 1], bad_share[end - 1])
            self._differences += judge.differences(self._topology.nodes, name)
            return [judge.gauge(name, latest_values(values[begins[0] : end]))]

        return read

    def _rejections(self, statuses: Floats) -> _Reader:
        """Return the reader of statuses. The signal is there from the first server on that is found to reject."""
        judge = AnswerJudge([Symptom.REDIRECTS, Symptom.REJECTED], self._service_of, self._step_s, self._joins)
        (redirects, rejections, _, answers), has_rejected = statuses, np.zeros(len(self._service_of), np.bool_)

        def read(begins: Sequence[int], end: int) -> list[RequestCounts]:
            judge.add(answers[end - 1], {Symptom.REDIRECTS: redirects[end - 1], Symptom.REJECTED: rejections[end - 1]})
            has_rejected[judge.has_fault()] = True
            if not has_rejected.any():
                return []
            total = _in_windows(answers, begins, end)
            by_kind = (_in_windows(counts, begins, end) for counts in (redirects, rejections))
            bad = (
                np.add(*(unusual_rejections(counts, total, self._service_of) for counts in by_kind)) * judge.has_fault()
            )
            signal = rejected_signal(self._windows_s, bad, total)
            self._differences += judge.differences(self._topology.nodes)
            return [judge.judged(signal)]

        return read


def requests_and_errors(recording: Recording, signals: Sequence[RecordedSignal]) -> tuple[Floats, Floats]:
    """The requests and the errors of each row, float64[T, N] each; zeros unless both are among the signals."""
    signals = sorted(signals, key=lambda signal: not signal.requests)
    errors = next((signal for signal in signals if signal.meaning is Meaning.ERRORS), None)
    request_columns = [column for column, name in enumerate(recording.metrics) if meaning_of(name) is Meaning.REQUESTS]
    if errors is None or not (columns := errors.requests or request_columns[:1]):
        return np.zeros(recording.values.shape[:2]), np.zeros(recording.values.shape[:2])
    requests = counts_in(recording, columns)
    if errors.requests:
        return requests, counts_in(recording, errors.bad)
    return requests, requests * as_share(errors.name, summed(recording.values, errors.bad))


def traffic_in(recording: Recording, signals: Sequence[RecordedSignal]) -> list[Traffic]:
    """The work of the servers in each row; empty unless their requests and their typical duration were recorded."""
    durations = [signal for signal in signals if signal.meaning is Meaning.SLOWNESS and not _TAIL.search(signal.name)]
    requests, errors = requests_and_errors(recording, signals)
    step_s = recording.step_s
    if not durations or not step_s:
        return []
    if not np.nansum(requests):  # no errors were recorded
        columns = [column for column, name in enumerate(recording.metrics) if meaning_of(name) is Meaning.REQUESTS]
        if not (durations[0].per or columns):
            return []
        requests = counts_in(recording, durations[0].per or columns[:1])
    values = compared_values(recording.values, durations[0])
    rates = requests / step_s
    open_requests = rates * values * duration_unit_s(durations[0].name, values)  # Little's law
    rows = zip(rates, np.nan_to_num(errors) / step_s, open_requests, strict=True)
    return [Traffic(step_s, rate, rate, error_rate, is_open) for rate, error_rate, is_open in rows]


class UsualLevel:
    """The usual values of one metric in each service, learned row by row.

    `service` has the number of each server's service, and `rounding` the unit to which its values are rounded. A server
    may have `times` the value of the others, and by chance more than that: one has three rare errors while the others
    have none. The variance of a series is assumed to be proportional to its mean, as for counted events.
    """

    def __init__(self, service: Indices, rounding: Floats, times: float) -> None:
        self._service, self._rounding = service, rounding
        sizes, members = np.bincount(service), len(service)
        self._nats = limit_nats(sizes)
        # By service and value: the service of each place, and whether that is among its lower three quarters.
        self._ordered_service = np.sort(service)
        rank = np.arange(members) - (np.cumsum(sizes) - sizes)[self._ordered_service]
        self._is_lower = rank <= (3 * sizes // 4)[self._ordered_service]
        self._tolerated = max(times - 1.0, 0.0)
        self._sum, self._squares, self._count = np.zeros(members), np.zeros(members), np.zeros(members)
        self._previous = np.full(members, np.nan)

    def gauges(self, rows: Floats, recent: int) -> tuple[Floats, Floats]:
        """The latest values and the means over `rows`, float64[rows, members], as float64[2, members].

        Also, in the same shape, by how much two servers may differ in each by chance. A server's latest value is
        looked for from the row `recent` on.
        """
        self._learn(rows[-1])
        latest = latest_values(rows[recent:])
        is_finite = np.isfinite(rows)
        finite_rows, counts = np.where(is_finite, rows, 0.0), is_finite.sum(axis=0)
        mean = np.where(counts > 0, finite_rows.sum(axis=0) / np.maximum(counts, 1), np.nan)
        usual = np.nan_to_num(group_median(mean, self._service))[self._service]
        middle = (min(len(rows), LASTING_ROWS) - 1) // 2
        newest = np.partition(finite_rows[-LASTING_ROWS:], middle, axis=0)[middle]
        mean_max = usual + LONGER_MAX * np.maximum(newest - usual, 0)
        mean = np.where(np.isfinite(latest), np.minimum(mean, mean_max), np.nan)
        event, level = self._event_and_level()
        # By how much a value exceeds its usual level so rarely that it counts as evidence: Bernstein's bound.
        nats = event * self._nats / np.array([[1], [len(rows)]])
        by_chance = np.maximum(nats / 3 + np.sqrt(nats**2 / 9 + 2 * nats * np.maximum(level, 0.0)), math.ulp(0.0))
        tolerated = np.maximum(by_chance[:, self._service] + self._tolerated * usual, self._rounding)
        return np.stack([latest, mean]), tolerated

    def _learn(self, row: Floats) -> None:
        is_finite = np.isfinite(row)
        self._sum[is_finite] += row[is_finite]
        self._count += is_finite
        steps = row - self._previous
        has_step = np.isfinite(steps)
        self._squares[has_step] += steps[has_step] ** 2 / 2
        self._previous[is_finite] = row[is_finite]

    def _event_and_level(self) -> tuple[Floats, Floats]:
        """For each service the size of one event, as the variance of healthy servers shows it, and their mean value."""
        service = self._service
        event = group_median(self._squares / np.where(self._sum > 0.0, self._sum, np.nan), service)
        means = self._sum / np.maximum(self._count, 1.0)
        lower, of_lower = means[np.lexsort((means, service))][self._is_lower], self._ordered_service[self._is_lower]
        level = np.bincount(of_lower, lower) / np.bincount(of_lower)
        level += event / np.maximum(np.bincount(service, self._count), 1.0)
        is_active = ~np.isnan(event)
        return np.where(is_active, event, 0.0), np.where(is_active, level, 0.0)


def rounding_unit(values: Floats) -> float:
    """The unit to which measured values are rounded: 1 ms and 2 ms may differ by very little. 0 if that is unclear."""
    finite = values[np.isfinite(values)]
    units = (10.0**-digits for digits in range(ROUNDED_DIGITS_MAX + 1))
    return next(
        (unit for unit in units if np.allclose(finite, np.rint(finite / unit) * unit, rtol=0, atol=unit / 1e3)), 0.0
    )


def latest_values(rows: Floats) -> Floats:
    """The last known value of each column."""
    if has_all(np.isfinite(rows[-1])):
        return np.asarray(rows[-1])
    latest = np.where(np.isfinite(rows), np.arange(len(rows))[:, np.newaxis], 0).max(axis=0)
    values: Floats = rows[latest, np.arange(rows.shape[1])]
    return values


def _in_windows(rows: Floats, begins: Sequence[int], end: int) -> Floats:
    return np.array([sum_of_known(rows[begin:end]) for begin in begins])


def _is_duration(signal: RecordedSignal, values: Floats) -> bool:
    """Whether a signal is a duration, or has no name and may be one; `values` are all metrics, float64[T, N, K]."""
    if signal.meaning is not Meaning.UNNAMED:
        return signal.meaning is Meaning.SLOWNESS
    signal_values = compared_values(values, signal)
    return bool(np.count_nonzero(signal_values > 0.0) >= POSITIVE_MIN * np.count_nonzero(np.isfinite(signal_values)))


def _with_zero_errors(values: Floats, has_data: NDArray[np.bool_]) -> Floats:
    """The errors, with 0 where most servers with data in a row have none: many tools omit zeros."""
    missing = has_data & np.isnan(values)
    is_usual = 2 * missing.sum(axis=1) > has_data.sum(axis=1)
    return np.where(missing & is_usual[:, np.newaxis], 0.0, values)
