"""Provides the evidence in live access logs, alone or beside the balancer's counters.

Alone, the log is counted as a balancer would count, which gives the windows, the stored history and the requests of
whole services. Beside counters, these come from the counters, which also see requests that are still open. In both
cases the detector decides by the log which server is bad, wherever the log has the requests in question.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import numpy as np

from controller.balancers.admission import Admission
from controller.balancers.kind import Member, ServerCounters
from controller.readers.logs.follower import LogProblem
from controller.readers.prometheus.prometheus_client import Span
from controller.runtime.clock import SteadyClock, correction_s
from controller.sources.detection.by_counters import BalancerEvidence, slower_by_ms
from controller.sources.detection.suspect_servers import SuspectReports
from controller.sources.evidence_source import EvidenceSource, Pace
from controller.sources.live_log.coverage import LogCoverage
from controller.sources.live_log.error_statuses import ErrorStatuses
from controller.sources.live_log.lines import REMEMBERED_S, LiveLogs, LogReading
from controller.sources.live_log.opening import open_logs
from controller.sources.live_log.passed_on import PassedOnTries
from controller.sources.live_log.settings import NAME_PREFIX
from controller.sources.live_log.strays import StrayFailures
from controller.sources.live_log.tries import Tries, TryFinder
from controller.sources.services import Services
from controller.sources.settings import FleetSettings
from metrics.errors import ConfigInvalidError
from metrics.excuses import Excuse
from metrics.fleet.activity import WINDOWS_S
from metrics.fleet.detector.proofs import since_return
from metrics.fleet.detector.references import PAST_S
from metrics.fleet.detector.signals import ERRORS, REJECTED, UNANSWERED
from metrics.fleet.difference import Difference
from metrics.fleet.excused_signals import apply_excuses, excused_differences
from metrics.fleet.logged.judge import LogJudge
from metrics.fleet.logged.recent import Tally, answers_promptly
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.requests.table import Bools
from metrics.fleet.usual.request_mix import RoutedRequests
from metrics.observation import (
    Activity,
    Count,
    Fleet,
    Floats,
    MissingData,
    MissingSource,
    Observation,
    RequestCounts,
    ServiceId,
    Topology,
    fleet_of,
)
from metrics.recent_requests import RecentRequests
from metrics.small_arrays import has_any
from metrics.store.activity_store import ActivityStore

_log = logging.getLogger(f"iace.{__name__}")

EARLIER_BYTES = 4 << 20  # of each file, which show at the start how the servers used to be
COVERED = 0.8  # share of the counted requests that a log must have
COVERED_BY_CHANCE = 5.0  # requests that it may lack in any case
WARNED_READINGS = 3
UNKNOWN_MIN = 10  # tries, from which a log that has only other servers is reported

_OTHER_SERVERS = LogProblem("its lines name none of the balancer's servers", "`iace doctor` shows both kinds of names")
_INCOMPLETE = LogProblem(
    "it lacks many of the requests that the balancer counts, so the counters alone decide",
    "Log all requests, without `option dontlog-normal` or sampling",
)
_MAY_HANG = "Check whether it hangs, or whether the balancer sends it no requests. `iace isolate` takes it out"


def with_logs(
    fleet: FleetSettings,
    services: Services,
    counters: EvidenceSource | None,
    store: ActivityStore | None,
    *,
    is_needed: bool,
) -> EvidenceSource | None:
    """The evidence of a fleet's logs, with that of its `counters`; the other arguments are those of `LogEvidence`.

    A balancer may have no log that IACE can use. Unless one `is_needed`, only the counters are returned then.

    Raises:
        ConfigInvalidError: a configured log is invalid, or one is needed and there is none.
        PlantError: the balancer does not say where its logs are.
    """
    try:
        logs = open_logs(fleet, earlier_bytes=EARLIER_BYTES)
    except ConfigInvalidError:
        if is_needed or fleet.log.sources:
            raise
        return counters
    return LogEvidence(logs, services, counters, store)


class _LogCounters(ServerCounters):
    """Hands over what was counted in a log."""

    counts_open_requests = False

    def __init__(self, name: str) -> None:
        self.name = name
        self.counts: Floats | None = None  # of the next reading; None if they are unknown
        self._at_s = math.inf

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        del ends_s
        counts = np.full((len(Count), len(servers)), np.nan) if self.counts is None else self.counts
        length_s, self._at_s, self.counts = max(at_s - self._at_s, 0.0), at_s, None
        return Activity(at_s, length_s, tuple(servers), counts.astype(np.float32))


class _LastReading(NamedTuple):
    at_s: float
    admission: Admission
    reading: LogReading
    tries: Tries


class LogEvidence(EvidenceSource):
    """The requests in access logs.

    Args:
        logs: follows them; closed with this object.
        services: has the limits of each service.
        counters: the evidence of the balancer's counters; None without these.
        store: stores the counts of a log without counters; None to store nothing.
        now_s: the clock, time of day in s; the default ignores clock changes.
        wall_s: the clock by which the lines are stamped.
    """

    def __init__(
        self,
        logs: LiveLogs,
        services: Services,
        counters: EvidenceSource | None = None,
        store: ActivityStore | None = None,
        *,
        now_s: Callable[[], float] | None = None,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self._logs = logs
        self._services = services
        self._clock_s, self._wall_s = now_s or SteadyClock().now_s, wall_s
        self._log_names = [f"{NAME_PREFIX}{log.name}" for log in logs.sources]
        self._own = _LogCounters(", ".join(self._log_names)) if counters is None else None
        if counters is None:
            assert self._own is not None  # noqa: S101 - by the line above
            counters = BalancerEvidence(self._own, services, store, now_s=self._clock_s, wall_s=wall_s, judges=False)
        self._counted, self.name = counters, counters.name
        self._finder, self._judge = TryFinder(services.naming), LogJudge()
        self._judging = threading.Lock()  # held while the judge takes in requests
        self._suspects = SuspectReports()
        self._coverage = LogCoverage()
        self._strays = StrayFailures()
        self._errors = ErrorStatuses()
        self._passed_on = PassedOnTries()
        self._last: _LastReading | None = None
        self._has_started = False
        self._gap_s = -math.inf  # the latest reading that lacked many lines
        self._arrived_s: dict[tuple[str, str | None], float] = {}  # when each server was first seen at its address
        self._unknown = 0  # tries at other servers since the latest one at a known server
        self._known_s = -math.inf
        self._latest_problems: Mapping[str, LogProblem] = {}
        self._readings: dict[tuple[str, str], int] = {}  # in a row with a problem, by log and remedy

    @property
    def other_names(self) -> frozenset[str]:
        """Those of the counters, and the name that the log would have alone."""
        return self._counted.other_names | {*self._log_names}

    @property
    def past_interval_s(self) -> float:
        """That of the stored counts."""
        return self._counted.past_interval_s

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Begin to follow the logs, and learn from their last minutes. A log that is missing is no error."""
        pace = self._counted.connect(members, ends_s)
        if members is not None and not self._has_started:
            self._has_started = True
            self._arrived_s = {(member.name, member.address): -math.inf for member in members}
            self._learn(members, (time.monotonic() + ends_s) / 2.0)
        return pace

    def now_s(self, ends_s: float) -> float:
        """The time of day, s."""
        return self._counted.now_s(ends_s)

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read the new lines, for the last tick of the span."""
        if admission is None or self._own is None:
            (observation,) = self._counted.latest(span, admission, ends_s)
            if admission is None:
                return [observation]
            reading, _ = self._read(admission)
        else:
            reading, tries = self._count(admission, self._own)
            (observation,) = self._counted.latest(span, admission, ends_s)
            observation = self._strays.added_to(observation, tries)
        return [replace(observation, fleet=self._judged(*fleet_of(observation), reading))]

    def read_ahead(self) -> bool:
        """Give only the detector the new lines, and return whether it now shows a fault without an excuse.

        That takes a quarter of the time of `latest`, which counts these lines later. It requires a log without
        counters, and servers that have not changed since the last call of `latest`.
        """
        if self._own is None or self._last is None:
            return True
        self._count(self._last.admission, self._own)
        return any(fault.excuse is None for fault in self._judge.faults())

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read the stored counts, which have no single requests."""
        return self._counted.past(span, members, ends_s)

    def skip(self) -> None:
        """Drop the new lines, which would otherwise seem late once there are servers."""
        self._logs.earlier()
        self._latest_problems = {}

    def accept_slowness(self, accepted_at: Mapping[ServiceId, float]) -> None:
        """Accept the slowness that these services had at these times of day as their new normal."""
        self._counted.accept_slowness(accepted_at)

    def logged_hosts(self, node: str) -> tuple[str, ...]:
        """The most frequent host names in the lines of this server's service."""
        return self._finder.requested_hosts(node)

    def recent_requests(self, node: str) -> RecentRequests | None:
        """The last logged requests to a server, or else the counted ones. Safe from any thread."""
        key = next((key for key in self._arrived_s if key[0] == node), None)
        with self._judging:
            sample = self._judge.sample(key)
        counted_requests = self._counted.recent_requests(node)
        if sample is None:
            return counted_requests
        logged_requests = sample.summary(self._finder.route_name).shifted(correction_s(self._clock_s(), self._wall_s()))
        # The log may have stopped, while the counters go on.
        if counted_requests is not None and counted_requests.until_s > logged_requests.until_s + WINDOWS_S[-1]:
            return counted_requests
        return logged_requests

    def publish_problems(self) -> None:
        """Show each lasting problem at the source of its log."""
        for log in self._logs.logs:
            problem = self._latest_problems.get(log.name)
            if problem is not None and self._readings[log.name, problem.to_do] >= WARNED_READINGS:
                log.report(problem)

    def close(self) -> None:
        """Stop following, and store the latest counts."""
        self._logs.close()
        self._counted.close()

    def _learn(self, members: Sequence[Member], ends_s: float) -> None:
        """Judge the existing lines of the last minutes, as far as that is possible by `ends_s` (monotonic time)."""
        now_s = self._clock_s()
        tries = self._finder.find(self._logs.earlier(), members, round(now_s - self._wall_s()))
        tries = tries.begun_after(now_s - np.array([min(member.unchanged_s, PAST_S) for member in members]))
        step = np.floor((now_s - tries.requests.at_s) / WINDOWS_S[0])
        for number in np.unique(step[step >= 0.0])[::-1].tolist():
            if time.monotonic() < ends_s:
                part = self._passed_on.add(members, self._services.of_members(members)[0], tries.take(step == number))
                self._judge_tries(now_s - number * WINDOWS_S[0], members, part, is_whole=False)

    def _count(self, admission: Admission, counters: _LogCounters) -> tuple[LogReading, Tries]:
        """Read the new lines and add them to the next reading of the counters, unless that has just been done."""
        now_s = self._clock_s()
        if self._last is None or self._last.at_s != now_s or counters.counts is None:
            reading, tries = self._read(admission)
            earlier = 0.0 if counters.counts is None else counters.counts
            counters.counts = None if self._coverage.is_gap else tries.counts() + earlier
            self._last = _LastReading(now_s, admission, reading, tries)
        return self._last.reading, self._last.tries

    def _read(self, admission: Admission) -> tuple[LogReading, Tries]:
        """Give the new requests to the judge."""
        members, now_s, wall_s = admission.members, self._clock_s(), self._wall_s()
        reading = self._logs.read(wall_s)
        tries = self._finder.find(reading.blocks, members, round(now_s - wall_s))
        self._coverage.add(now_s, reading, tries, members)
        tries = self._passed_on.add(members, self._services.of_members(members)[0], tries)
        self._unknown = 0 if len(tries.requests) else self._unknown + tries.unknown
        self._known_s = now_s if len(tries.requests) else self._known_s
        # An earlier request may have gone to another machine with the same address, or to the server before its repair.
        keys = [(member.name, member.address) for member in members]
        arrived_s = [self._arrived_s.get(key, now_s) for key in keys]
        self._arrived_s = dict(zip(keys, arrived_s, strict=True))
        tries = tries.begun_after(np.maximum(admission.since_s, arrived_s))
        if self._coverage.is_gap:
            self._gap_s = now_s
            self._judge.interrupt()
        self._judge.slower_by_ms = slower_by_ms(self._services, self._services.of_members(members)[0])
        is_whole = self._coverage.is_whole and self._own is not None  # counters see a hang themselves
        self._judge_tries(now_s, members, tries, is_whole=is_whole)
        self._errors.add(members, tries.requests)
        self._counted.note_requests(members, RoutedRequests(tries.with_all_durations(), self._finder.route_name))
        return reading, tries

    def _judge_tries(self, at_s: float, members: Sequence[Member], tries: Tries, *, is_whole: bool) -> None:
        """Give the judge the tries of all servers except waiting standbys, which do not count as serving."""
        is_waiting = self._passed_on.is_waiting
        servers = self._logged(members)
        if has_any(is_waiting):
            servers = servers._replace(serving=servers.serving & ~is_waiting)
            tries = tries.take(~is_waiting[tries.requests.server])
        with self._judging:
            self._judge.add(at_s, servers, tries.requests, tries.stream, tries.is_last, is_whole=is_whole)

    def _logged(self, members: Sequence[Member]) -> LoggedServers:
        topology, _ = self._services.of_members(members)
        return LoggedServers(
            [(member.name, member.address) for member in members],
            topology.cluster_of,
            np.array([member.serving for member in members], np.bool_),
            np.array([member.drained and not member.held for member in members], np.bool_),
            np.array([member.partly for member in members], np.bool_),
            np.array([member.keeps_clients for member in members], np.bool_),
            np.array([member.turns > 0.0 for member in members], np.bool_),
            np.array([member.weight for member in members], np.float64),
        )

    def _judged(self, fleet: Fleet, topology: Topology, reading: LogReading) -> Fleet:
        """The counted signals with the model's verdicts."""
        judge, is_alone = self._judge, self._own is not None
        if is_alone and fleet.counts.up_s is not None:
            fleet = fleet.with_counts(up_s=np.minimum(fleet.counts.up_s, judge.up_s))
        remaining_s = judge.note_starts(fleet.counts.up_s, fleet.counts.warm_up_s)
        if is_alone:  # else the counters have already shortened it
            fleet = fleet.with_counts(warm_up_s=remaining_s)
        signals = fleet.counts
        counts = {signal.name: signal for signal in signals.requests}
        is_covered = np.ones(len(topology.nodes), np.bool_) if is_alone else self._covered(counts[ERRORS], topology)
        by_model = dict.fromkeys([*counts, REJECTED], is_covered)
        if is_alone:
            counts[UNANSWERED] = judge.unanswered()
        else:
            # A log does not show the server of a try that HAProxy has repeated elsewhere, nor an open request.
            by_model[ERRORS] = is_covered & _has_most(judge.windows[1, Tally.ERRORS], counts[ERRORS].bad[1], 1.0)
            excused = [
                topology.index[node] for node, excusal in fleet.excuses.items() if excusal.excuse is Excuse.ONE_CLIENT
            ]
            by_model[UNANSWERED] = is_covered & np.isin(np.arange(len(is_covered)), excused)
        if (rejected := judge.rejected()) is not None:
            counted_rejections = counts.get(REJECTED, rejected)
            counts[REJECTED] = replace(
                counted_rejections,
                bad=np.minimum(np.fmax(rejected.bad, counted_rejections.bad), rejected.of),
                of=rejected.of,
            )
        slow = judge.slow_requests()
        counts[slow.name] = replace(slow, bad=slow.bad * is_covered, of=slow.of * is_covered)
        valid_s = np.where(is_covered, np.minimum(signals.evidence_s, self._clock_s() - self._gap_s), 0.0)
        judged_signals = tuple(
            since_return(
                judge.judged(signal, by_model.get(name, is_covered), valid_s, self._finder.route_name), signals
            )
            for name, signal in counts.items()
        )
        problems = self._problems(reading, is_covered)
        self._warn(problems)
        has_lines = judge.windows[0, Tally.TRIES].any() and self._clock_s() - self._gap_s >= WINDOWS_S[0]
        is_blind = is_alone and not has_lines
        # Servers without data are not reported during the start, which a log that has never worked would prolong.
        is_missing = not is_blind or self._known_s == -math.inf
        differences = [
            difference
            for difference in excused_differences(fleet, topology)
            if not is_covered[topology.index[difference.node]]
        ]
        differences += [
            Difference.of(topology.nodes[fault.server], fault.kind.signal, fault.excuse)
            for fault in judge.faults()
            if is_covered[fault.server]
        ]
        signs = {node: sign for node, sign in signals.early_signs.items() if not by_model[sign][topology.index[node]]}
        # A lower weight does not move the clients that stay with their server.
        sticky = signals.traits.with_own_clients if signals.traits else ()
        by_log = _by_best_source({}, judge.early_signs(), is_covered, topology)
        signs |= {node: sign for node, sign in by_log.items() if node not in sticky}
        missing = [MissingSource.because(name, problem.text) for name, problem in problems.items()]
        suspects = self._suspects.of(_by_best_source({}, judge.suspects(), is_covered, topology))
        traffic = judge.traffic(signals.evidence_s) if is_alone else signals.traffic
        if traffic is not None:
            traffic = replace(traffic, is_prompt=answers_promptly(judge.windows[0]) & is_covered)
        fleet = fleet.with_counts(
            requests=judged_signals,
            early_signs=signs,
            slower=_by_best_source(signals.slower, judge.slower_servers(), is_covered, topology),
            traffic=traffic,
            service_requests=judge.with_declined(signals.service_requests),
            missing=(*signals.missing, *(missing if is_missing else ())),
            missing_data=(
                *signals.missing_data,
                *suspects,
                *self._missing_data(topology, problems if is_alone else {}, is_blind=is_blind),
            ),
        )
        if servers := judge.hitting_many_clients():
            fleet = fleet.with_servers(hitting_many_clients=frozenset(topology.nodes[server] for server in servers))
        if self._passed_on.choices:
            fleet = fleet.with_servers(choices=self._passed_on.choices)
        return apply_excuses(self._errors.added_to(fleet), topology, differences)

    def _covered(self, errors: RequestCounts, topology: Topology) -> Bools:
        """bool[N], the servers of the services whose counted requests are in the log."""
        service_of, services = topology.service_of, len(topology.services)
        logged, counter_totals = (
            np.array([np.bincount(service_of, np.nan_to_num(window), services) for window in windows[:2]])
            for windows in (self._judge.windows[:, Tally.TRIES], errors.of - errors.bad)
        )
        is_covered = _has_most(logged, counter_totals, COVERED_BY_CHANCE).all(axis=0) & (logged[1] > 0.0)
        return np.asarray(is_covered[service_of] & (self._clock_s() - self._gap_s >= WINDOWS_S[0]))

    def _problems(self, reading: LogReading, is_covered: Bools) -> Mapping[str, LogProblem]:
        """Why lines are missing, by log."""
        configured_logs = {
            log.name for log in self._logs.sources
        }  # a gateway that IACE has found may serve only others
        problems = {
            log: problem
            for log, problem in reading.problems.items()
            if log in configured_logs or self._coverage.may_matter(log)
        }
        first = next((log.name for log in self._logs.logs), self.name)
        if self._unknown >= UNKNOWN_MIN and self._clock_s() - self._known_s >= 4 * REMEMBERED_S:
            to_do = ". ".join(filter(None, [_OTHER_SERVERS.to_do, self._logs.sources[0].remedies.no_server]))
            problems.setdefault(first, _OTHER_SERVERS._replace(to_do=to_do))
        elif not problems and not is_covered.any() and self._judge.windows[1, Tally.TRIES].any():
            problems[first] = _INCOMPLETE
        return problems

    def _warn(self, problems: Mapping[str, LogProblem]) -> None:
        """Log each problem once, when it has outlasted a rotation."""
        self._readings = {
            (name, problem.to_do): self._readings.get((name, problem.to_do), 0) + 1
            for name, problem in problems.items()
        }
        self._latest_problems = problems
        for name, problem in problems.items():
            if self._readings[name, problem.to_do] == WARNED_READINGS:
                _log.warning("access log %s: %s. %s", name, problem.text, problem.to_do)

    def _missing_data(
        self, topology: Topology, problems: Mapping[str, LogProblem], *, is_blind: bool
    ) -> Iterator[MissingData]:
        """The problems that leave services without evidence, or all if it `is_blind`, and the servers that may hang."""
        for name, problem in problems.items():
            tries = np.bincount(topology.service_of, self._judge.windows[0, Tally.TRIES])[topology.service_of]
            without_lines = self._coverage.servers_in(name).intersection(compress(topology.nodes, tries == 0))
            if nodes := frozenset(topology.nodes) if is_blind else without_lines:
                yield MissingData(nodes, f"no data in {name}: {problem.text}", problem.to_do)
        for silence in self._judge.hangs.unexplained:
            yield MissingData(frozenset({topology.nodes[silence.server]}), silence.text(), _MAY_HANG, may_hang=True)


def _by_best_source[Value](
    by_counters: Mapping[str, Value], logged: Mapping[int, Value], is_covered: Bools, topology: Topology
) -> dict[str, Value]:
    """What the log says of the servers that it covers, and what the counters say of the others."""
    uncovered = {node: value for node, value in by_counters.items() if not is_covered[topology.index[node]]}
    return uncovered | {topology.nodes[server]: value for server, value in logged.items() if is_covered[server]}


def _has_most(logged: Floats, counter_totals: Floats, by_chance: float) -> Bools:
    return np.asarray(logged >= COVERED * counter_totals - by_chance)
