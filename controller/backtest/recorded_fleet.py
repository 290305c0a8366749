"""Backtests a recording of servers that do the same work, with the policy and the comparison of a live fleet.

The name of a metric shows which side of it is bad. The detector judges durations, and errors and statuses where
requests were recorded as well. Anything else is compared as a gauge: its latest value, and its mean over the longest
window, which shows a small difference that lasts. Servers are compared within their service.
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from controller.backtest import backtest
from controller.backtest.backtest import base_name, names_of_servers
from controller.backtest.documents import Description, NamedOutcome, SuspectsAt
from controller.backtest.fleet import BadNodes, FleetReplay
from controller.backtest.recorded_signals import (
    Meaning,
    RecordedSignal,
    as_share,
    counts_in,
    meaning_of,
    signals_in,
    sum_of_known,
    summed,
)
from controller.backtest.recorded_statuses import status_columns
from controller.backtest.recorded_verdicts import AnswerJudge, DurationJudge
from controller.backtest.traffic import TrafficLog
from controller.config import loader as configuration
from controller.config.settings import Config
from controller.config.sizes import SMALL, for_size
from controller.fleet.promql import windows_s
from controller.fleet.roles import ALIKE_TIMES, Levels, find_roles, name_pattern, usual_levels
from controller.fleet.services import WARM_UP_S
from controller.recordings.notation import Hints
from controller.recordings.recording import Recording
from controller.recordings.tables import HAPROXY_STATUSES
from controller.views.report.event_text import named
from controller.views.telemetry.counters import heaviest
from metrics.excuses import Excused
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.signals import rejected_signal, unusual_rejections
from metrics.fleet.evidence import LONGER_MAX
from metrics.fleet.model import limit_nats
from metrics.fleet.statistics import group_median
from metrics.kpi import ERROR_RATIO
from metrics.number_text import moment
from metrics.observation import (
    SIGNAL_NAMES,
    Counts,
    Fleet,
    Floats,
    GaugeValues,
    Indices,
    Observation,
    RequestCounts,
    Servers,
    ServiceNaming,
    Topology,
)
from metrics.time_text import duration

LASTING_ROWS = 5  # a mean counts only if most of these latest rows are as high
ROUNDED_DIGITS_MAX = 6
POSITIVE_MIN = 0.9  # share of the values without a name that must be above 0, for them to be compared like durations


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
    if np.isfinite(rows[-1]).all():
        return np.asarray(rows[-1])
    latest = np.where(np.isfinite(rows), np.arange(len(rows))[:, np.newaxis], 0).max(axis=0)
    values: Floats = rows[latest, np.arange(rows.shape[1])]
    return values


FLEET = "recording"  # the name of the group where all servers do the same work
ERRORS_WORSE_BY = 0.02  # as the live signal of errors has it
GAP_ROWS = 10  # without data of a server, from which on the gap is reported
GAPS_SHOWN = 5

_Reader = Callable[[Sequence[int], int], Sequence[RequestCounts | GaugeValues]]
"""Takes in the next row, given the first row of each window and their common end; returns its signals."""


def members_by_service(recording: Recording) -> dict[str, NDArray[np.intp]]:
    """The indices of the servers of each service; all under "" where they do the same work."""
    services = np.array(recording.services or [""] * len(recording.nodes))
    return {str(service): np.flatnonzero(services == service) for service in np.unique(services)}


def compared_values(values: Floats, signal: RecordedSignal) -> Floats:
    """float64[T, N], what servers are compared by, from the metrics float64[T, N, K]; NaN where that is not known."""
    if not signal.per:
        return summed(values, signal.bad)
    count = summed(values, signal.per)
    return summed(values, signal.bad) / np.where(count > 0.0, count, np.nan)


class RecordedFleet:
    """Converts the rows of a recording to observations, one after the other; of the metric `worse`, higher is worse."""

    def __init__(self, recording: Recording, worse: str | None = None) -> None:
        self._recording = recording
        self.members = list(members_by_service(recording).values())
        self._topology = _topology(recording)
        self._step_s = recording.step_s
        self._windows_s = windows_s(self._step_s)
        self._signals = signals_in(recording.metrics, worse)
        self._service_of = self._topology.cluster_of.astype(np.intp)
        self._has_data: NDArray[np.bool_] = np.any(np.isfinite(recording.values), axis=2)
        self._first_s = recording.times_s[self._has_data.argmax(axis=0)]
        self._joins = self._first_s > self._first_s.min() + self._windows_s[-1]

    def observations(self) -> Iterator[Observation]:
        """The rows of the recording, oldest first."""
        times_s, nodes = self._recording.times_s, self._topology.nodes
        all_nodes, statuses = np.ones(len(nodes), np.bool_), self._statuses()
        rejections = None if statuses is None else self._rejections(statuses)
        readers = [self._reader(signal, statuses) for signal in self._signals]
        for end, now_s in enumerate(times_s.tolist(), start=1):
            begins = times_s.searchsorted(now_s - np.array(self._windows_s), side="right").tolist()
            signals = [signal for read in readers for signal in read(begins, end)]
            rejected, excuses = rejections(begins, end) if rejections else ([], {})
            if not self._signals:
                is_known = self._has_data[begins[0] : end].any(axis=0)
                signals.append(GaugeValues("rows", np.where(is_known, 0.0, np.nan), 1.0, 1.0))
            counts = [signal for signal in signals if isinstance(signal, RequestCounts)]
            for own in (own.proven for own in counts if own.proven is not None):  # errors outweigh any excuse
                excuses = {node: text for node, text in excuses.items() if not own.excess[self._topology.index[node]]}
            gauges = tuple(signal for signal in signals if isinstance(signal, GaugeValues))
            evidence_s = np.full(len(nodes), max(now_s - times_s[0] + self._step_s, self._windows_s[0]))
            measured = Counts((*counts, *rejected), gauges, evidence_s)
            fleet = Fleet(Servers(all_nodes, all_nodes, ~all_nodes), measured, excuses)
            yield Observation(end, now_s, now_s, {}, self._topology, fleet=fleet)

    def requests_and_errors(self) -> tuple[Floats, Floats]:
        """The requests and the errors of each row, float64[T, N] each; zeros unless both were recorded."""
        recording, signals = self._recording, sorted(self._signals, key=lambda signal: not signal.requests)
        errors = next((signal for signal in signals if signal.meaning is Meaning.ERRORS), None)
        request_columns = [
            column for column, name in enumerate(recording.metrics) if meaning_of(name) is Meaning.REQUESTS
        ]
        if errors is None or not (columns := errors.requests or request_columns[:1]):
            return np.zeros(self._has_data.shape), np.zeros(self._has_data.shape)
        requests = counts_in(recording, columns)
        if errors.requests:
            return requests, counts_in(recording, errors.bad)
        return requests, requests * as_share(errors.name, summed(recording.values, errors.bad))

    def gaps(self) -> list[str]:
        """The times without data of a server, in words, up to a few."""
        texts, times_s = [], self._recording.times_s
        for node, rows in zip(self._topology.nodes, map(np.flatnonzero, self._has_data.T), strict=True):
            gaps = [times_s[rows[at : at + 2]].tolist() for at in np.flatnonzero(np.diff(rows) > GAP_ROWS)]
            texts += [f"no data of {node} from {moment(from_s)} to {moment(to_s)}" for from_s, to_s in gaps]
        more = [f"and {len(texts) - GAPS_SHOWN} more times without data of a server"]
        return texts[:GAPS_SHOWN] + (more if len(texts) > GAPS_SHOWN else [])

    def _columns(self, signal: RecordedSignal) -> list[Floats]:
        """float64[T, N] each: the values of a signal; then its bad and all requests, if it counts these."""
        recording, values = self._recording, compared_values(self._recording.values, signal)
        is_shared = np.count_nonzero(np.isfinite(values).any(axis=0)) != 1
        # If only one server has a metric from the start, the others may record it under another name.
        if signal.meaning is Meaning.ERRORS and (signal.requests or is_shared or np.isnan(values[0]).all()):
            for servers in self.members:
                values[:, servers] = _with_zero_errors(values[:, servers], self._has_data[:, servers])
        counted = (signal.bad, signal.requests) if signal.requests else ()
        return [values, *(counts_in(recording, columns, like=signal.bad) for columns in counted)]

    def _statuses(self) -> Floats | None:
        """float64[4, T, N], the sums of the `StatusColumns`; None unless 3xx or 4xx were recorded."""
        if (columns := status_columns(self._recording.metrics)) is None:
            return None
        none = np.zeros(self._has_data.shape)
        counts = [counts_in(self._recording, own, like=columns.answers) if own else none for own in columns]
        return np.asarray(np.minimum(np.fmax(counts, 0.0), np.fmax(counts[-1], 0.0)))

    def _reader(self, signal: RecordedSignal, statuses: Floats | None) -> _Reader:
        """What compares the servers by a signal."""
        values, *events = self._columns(signal)
        if events and not np.nansum(events[0]) > np.nansum(events[1]):  # otherwise their units differ
            return self._errors(signal.name, *events)
        rounding = np.zeros(len(self._service_of))
        if signal.meaning is not Meaning.ERRORS and not signal.per:
            for servers in self.members:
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
            bad, total = (_in_windows(own, begins, end) for own in (errors, requests))
            return [judge.judged(RequestCounts(*kind, bad, total, ERRORS_WORSE_BY))]

        return read

    def _durations(self, name: str, values: Floats, rounding: Floats, statuses: Floats | None) -> _Reader:
        judge, times_s = DurationJudge(self._service_of, self._step_s, self._joins, rounding), self._recording.times_s
        requests, bad = self.requests_and_errors() if statuses is None else (statuses[-1], statuses[:-1].sum(axis=0))
        requests = np.where(np.nansum(requests, axis=0) > 0.0, requests, np.nan)
        bad_share = np.fmin(np.fmax(bad / np.where(requests > 0.0, requests, np.nan), 0.0), 1.0)

        def read(begins: Sequence[int], end: int) -> list[GaugeValues]:
            judge.add(values[end - 1], requests[end - 1], bad_share[end - 1])
            is_warming_up = self._joins & (times_s[end - 1] < self._first_s + WARM_UP_S)
            return [judge.gauge(name, latest_values(values[begins[0] : end]), is_warming_up)]

        return read

    def _rejections(
        self, statuses: Floats
    ) -> Callable[[Sequence[int], int], tuple[list[RequestCounts], dict[str, Excused]]]:
        """Like a `_Reader`, with excuses. The signal is there from the first server on that is found to reject."""
        judge = AnswerJudge([Symptom.REDIRECTS, Symptom.REJECTED], self._service_of, self._step_s, self._joins)
        (redirects, rejections, _, answers), has_rejected = statuses, np.zeros(len(self._service_of), np.bool_)

        def read(begins: Sequence[int], end: int) -> tuple[list[RequestCounts], dict[str, Excused]]:
            judge.add(answers[end - 1], {Symptom.REDIRECTS: redirects[end - 1], Symptom.REJECTED: rejections[end - 1]})
            has_rejected[judge.has_fault()] = True
            if not has_rejected.any():
                return [], {}
            total = _in_windows(answers, begins, end)
            by_kind = (_in_windows(own, begins, end) for own in (redirects, rejections))
            bad = np.add(*(unusual_rejections(own, total, self._service_of) for own in by_kind)) * judge.has_fault()
            signal = rejected_signal(self._windows_s, bad, np.zeros_like(bad), total)
            return [judge.judged(signal)], judge.excuses(self._topology.nodes)

        return read


def _in_windows(rows: Floats, begins: Sequence[int], end: int) -> Floats:
    return np.stack([sum_of_known(rows[begin:end]) for begin in begins])


def _is_duration(signal: RecordedSignal, values: Floats) -> bool:
    """Whether a signal is a duration, or has no name and may be one; `values` are all metrics, float64[T, N, K]."""
    if signal.meaning is not Meaning.UNNAMED:
        return signal.meaning is Meaning.SLOWNESS
    own = compared_values(values, signal)
    return bool(np.count_nonzero(own > 0.0) >= POSITIVE_MIN * np.count_nonzero(np.isfinite(own)))


def _topology(recording: Recording) -> Topology:
    names, indices = np.unique(recording.services or [""] * len(recording.nodes), return_inverse=True)
    service_of = indices.astype(np.int32)
    if len(names) == 1:
        return Topology(recording.nodes, (FLEET,), service_of)
    services = tuple(name or FLEET for name in names.tolist())
    return Topology(recording.nodes, services, service_of, services, service_of)


def _with_zero_errors(values: Floats, has_data: NDArray[np.bool_]) -> Floats:
    """The errors, with 0 where most servers with data in a row have none: many tools omit zeros."""
    missing = has_data & np.isnan(values)
    is_usual = 2 * missing.sum(axis=1) > has_data.sum(axis=1)
    return np.where(missing & is_usual[:, np.newaxis], 0.0, values)


ALWAYS = 0.05  # quantile of a server's values that it has exceeded for the whole time, apart from single rows

_VERSION = re.compile(r"v\d[\w.+-]*|(?!\d+(?:\.\d+){3})\d+\.\d+[\w.+-]*|canary|stable|blue|green")  # no IP address


def with_roles(recording: Recording, worse: str | None = None) -> Recording:
    """The recording with a service for each kind of server, if they do different work; see `fleet/roles.py`.

    Of the metric `worse`, higher is worse.
    """
    levels = []
    for signal in signals_in(recording.metrics, worse):
        values, meaning = compared_values(recording.values, signal), signal.meaning
        kind = {"is_duration": meaning is Meaning.SLOWNESS, "is_errors": meaning is Meaning.ERRORS}
        levels.append(Levels(usual_levels(values), meaning.value, least=usual_levels(values, ALWAYS), **kind))
    services = list(recording.services or [""] * len(recording.nodes))
    for service, servers in members_by_service(recording).items():
        own = [signal.of(servers) for signal in levels]
        roles = find_roles([recording.nodes[server] for server in servers], own)
        for server, role in zip(servers, roles or (), strict=False):
            services[server] = f"{service} {role.removeprefix(f'{name_pattern(service)}/')}".strip()
    is_split = len(set(services)) > max(1, len(set(recording.services)))
    return replace(recording, services=tuple(services)) if is_split else recording


ALIKE_SHARE = 0.6  # of the servers, to which that applies

NOT_APPLIED = ("A recording cannot show how the other servers would have reacted to an isolation.",)


def is_fleet(recording: Recording, hints: Hints) -> bool:
    """Whether the nodes of a recording are servers that can be compared with each other.

    They are if most of them usually have about the same values as the others of their service. What was recorded of a
    QECS cluster is judged by |g|.
    """
    recording = with_roles(recording, hints.worse)
    services = [servers for servers in members_by_service(recording).values() if len(servers) > 1]
    if hints.compare == "history" or not services or recording.gravity is not None or recording.kpis:
        return False
    if set(SIGNAL_NAMES) - {"active"} <= set(recording.metrics):
        return False
    if hints.compare == "peers" or all(map(_VERSION.fullmatch, recording.nodes)):
        return True
    every_metric = [RecordedSignal(name, Meaning.UNKNOWN, (index,)) for index, name in enumerate(recording.metrics)]
    signals = signals_in(recording.metrics, hints.worse) or every_metric
    alike = [
        _are_alike(compared_values(recording.values[:, servers], signal)) for signal in signals for servers in services
    ]
    return 2 * sum(alike) >= len(alike)


def _are_alike(values: Floats) -> bool:
    """Whether most columns of float64[T, N] have about the same mean, up to what their rows differ by anyway."""
    measured = values[:, np.isfinite(values).any(axis=0)]
    if not measured.size:
        return False
    mean = np.nanmean(measured, axis=0)
    usual, noise = float(np.median(mean)), float(np.median(np.nanstd(measured, axis=0)))
    near = (mean >= usual / ALIKE_TIMES) & (mean <= usual * ALIKE_TIMES) | (np.abs(mean - usual) <= noise)
    return bool(near.mean() >= ALIKE_SHARE)


def judge(
    recording: Recording,
    configs: Mapping[str, Config],
    *,
    reference_g: float,
    at_s: Sequence[float] = (),
    worse: str | None = None,
    progress: Callable[[float], None] = lambda _at_s: None,
    traffic: TrafficLog | None = None,
) -> tuple[list[NamedOutcome], list[SuspectsAt], list[str]]:
    """Replay the recording under each configuration; returns the outcomes, the suspects at the times `at_s`, and notes.

    The first two are JSON values. A server counts as bad above |g| of `reference_g`, and of the metric `worse`, higher
    is worse. `progress` is given the time that has been reached, s, and `traffic` the requests of each row.
    """
    given_services = recording.services
    recording = with_roles(recording, worse)
    if traffic:
        traffic.naming = ServiceNaming(recording.only_service)
    fleet = RecordedFleet(recording, worse)
    sizes = [_usual_size(recording.values[:, servers]) for servers in fleet.members if len(servers) > 1]
    smallest = min(sizes, default=len(recording.nodes))
    fitted = [_of_fleet(config, smallest) for config in configs.values()]
    replay = FleetReplay(fitted, BadNodes(reference_g), at_s=at_s, skips_quiet=traffic is not None)
    rows, step_s = zip(*fleet.requests_and_errors() if traffic else (), strict=True), recording.step_s
    for observation in fleet.observations():
        reading = replay.take(observation)
        if traffic:
            traffic.add(observation, reading, (step_s, np.array(next(rows))))
        progress(observation.plant_time_s)
    alone, pairs = (
        [recording.nodes[server] for servers in fleet.members if len(servers) == size for server in servers]
        for size in (1, 2)
    )
    outcomes: list[NamedOutcome] = [
        {"name": name, **outcome, "fingerprint": configuration.fingerprint(config)}
        for (name, config), outcome in zip(configs.items(), replay.outcomes(), strict=True)
    ]
    for outcome in outcomes:
        outcome["unseen"] = [server for server in outcome["unseen"] if server["node"] not in alone]
        for decision in outcome["decisions"]:
            reason = str(decision["data"].get("reason", ""))
            if decision["kind"] in backtest.EXPLAINED and decision["subject"] in recording.nodes:
                decision["why"] = [{"kpi": heaviest(decision["data"].get("components")), "text": reason}]
    notes = []
    values = np.isfinite(recording.values).any(axis=2).sum(axis=0).tolist()
    needed = min(config.isolation.confirm_ticks for config in configs.values())
    few = [node for node, count in zip(recording.nodes, values, strict=True) if 0 < count < needed]
    if few:
        notes.append(f"not judged, as confirming a bad server takes {needed} values: {named(few)}")
    for outcome in outcomes:
        unseen = [server["node"] for server in outcome["unseen"]]
        reasons = {backtest.NO_DATA: unseen, f"fewer than {needed} values": few}
        reasons |= {"the only server of its service": alone, "one of two servers, either of which may be bad": pairs}
        outcome["no_verdict"] = {node: reason for reason, nodes in reasons.items() for node in nodes}
        judged = backtest.with_unread(outcome, recording, _compared_metrics(recording.metrics, worse))
        outcome["no_verdict"] = judged["no_verdict"]
        outcome["unread"] = judged["unread"]
    if all(map(_VERSION.fullmatch, recording.nodes)):
        notes.append("these are versions, not servers: `iace canary --new` compares them")
    if alone:
        notes.append(f"not compared, as the only server of its service: {named(sorted(alone))}")
    if pairs:
        notes.append(f"two servers do not show which of them is at fault, so none is isolated: {named(pairs)}")
    if recording.services != given_services:
        by_name = len(set(recording.services)) <= len(set(map(name_pattern, recording.nodes)))
        differing = "names and usual values" if by_name else "usual values"
        names = names_of_servers(recording.nodes, recording.services)
        notes.append(f"compared in groups, as their {differing} differ: {names}")
    return outcomes, replay.moments, [*notes, *fleet.gaps(), *_not_compared(recording.metrics, worse)]


def _usual_size(values: Floats) -> int:
    """How many servers of float64[T, N, K] there are at nearly all times, as some are removed and others added."""
    has_data: NDArray[np.bool_] = np.any(np.isfinite(values), axis=2)
    until_now, from_now = (np.logical_or.accumulate(rows, axis=0) for rows in (has_data, has_data[::-1]))
    return int(np.quantile((until_now & from_now[::-1]).sum(axis=1), 0.1))


def _compared_metrics(metrics: Sequence[str], worse: str | None) -> set[str]:
    """The metrics by which servers are judged."""
    signals = signals_in(metrics, worse)
    columns = [index for signal in signals for index in (*signal.bad, *signal.requests, *signal.per)]
    columns += [index for own in status_columns(metrics) or () for index in own]
    return {metrics[index] for index in columns}


def _not_compared(metrics: Sequence[str], worse: str | None) -> list[str]:
    """A note of the metrics by which no server is judged."""
    used = set(map(base_name, _compared_metrics(metrics, worse)))
    names = [name for name in dict.fromkeys(map(base_name, metrics)) if name not in {*used, *HAPROXY_STATUSES}]
    if not names:
        return []
    problem = "not compared:" if used else "no server can be judged by"
    choice = f"--as worse={names[0]} if more of it is worse"
    return [f"{problem} {named(names)}, as the name does not say which side is bad ({choice})"]


def describe(recording: Recording, worse: str | None = None) -> Description:
    """Describe the recording, what its servers are compared by, and the parts of the policy that cannot be applied."""
    description = backtest.describe(recording, backtest.PEERS, NOT_APPLIED)
    description["recording"]["compared_by"] = [signal.name for signal in signals_in(recording.metrics, worse)]
    return description


def _of_fleet(config: Config, nodes: int) -> Config:
    """The configuration as it would be for a fleet whose smallest service has so many nodes."""
    changes: dict[str, object] = {}
    if config.plant.kind != "fleet":
        changes = {"plant": config.plant.model_copy(update={"kind": "fleet"}), "kpi": {}}
    usual, fitted = type(config.isolation)(), for_size(nodes) if nodes <= SMALL else {}
    if fitted and all(getattr(config.isolation, key) == getattr(usual, key) for key in fitted):
        changes["isolation"] = config.isolation.model_copy(update=fitted)
    return config.model_copy(update=changes)
