"""Turns the requests of a live access log into each server's signals and faults, reading by reading.

Each reading goes to three places:

- `RequestModel` runs the detector, whose CUSUM tests *prove* that a server is worse than its peers.
- `Hangs` decides which of the servers without log lines hang.
- Sliding windows count each server's bad and total requests. A *signal* is one such pair of counts.

Only a proven fault makes a server bad. The windows show that a server is healthy, and whether an action has helped.
A *try* is one attempt of a request at one server.
"""

import math
from collections.abc import Callable, Hashable, Mapping
from dataclasses import replace

import numpy as np

from metrics.copies import changed
from metrics.fleet.activity import WINDOWS_S
from metrics.fleet.detector.early_signs import early_signs
from metrics.fleet.detector.signals import (
    ERRORS,
    ERRORS_WORSE_BY,
    PROBATION_SHARE,
    REJECTED,
    SLOW_REQUESTS,
    UNANSWERED,
    UNPROVEN_MAX,
    rejected_signal,
    response_times,
    signal_of,
    unusual_rejections,
)
from metrics.fleet.logged.hangs import Hangs
from metrics.fleet.logged.recent import SUMMED_S, OpenRequests, Tally, tally
from metrics.fleet.logged.recent_requests import RequestSample
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.logged.suspects import Suspect, suspects
from metrics.fleet.positions import previous_positions, rearranged
from metrics.fleet.probations import DURATION_MAX_WINDOWS
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.requests.faults import ALL_ROUTES, SLOW_WORSE_BY, Fault, FaultKind
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Bools, Integers, Requests, answers_of, are_rejections
from metrics.fleet.statistics import sum_of_others
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Floats, PerNode, ProvenFaults, RequestCounts, ServiceRequests, Traffic
from metrics.small_arrays import has_all, has_any

TAKEN_OVER = 0.75  # failing servers have displaced their peers once they get more than this share of a group's tries

_SIGNALS = {
    FaultKind.ERRORS: ERRORS,
    FaultKind.GIVEN_UP: UNANSWERED,
    FaultKind.SILENT: UNANSWERED,
    FaultKind.SLOW: SLOW_REQUESTS,
    FaultKind.SLOW_TAIL: SLOW_REQUESTS,
}  # all other kinds are rejections


class LogJudge:
    """The evidence in a live log. Servers have their indices in the latest `LoggedServers`.

    Attributes:
        windows: float64[len(WINDOWS_S), len(Tally), N], the counts in each window.
        hangs: the servers that hang, and those that may.
        slower_by_ms: by how much each server may always be slower than its peers; set before `add`.
    """

    def __init__(self) -> None:
        self.windows = np.zeros((len(WINDOWS_S), len(Tally), 0))
        self.hangs = Hangs()
        self._recent = RecentReadings(WINDOWS_S[-1], divides=True)
        self.slower_by_ms: PerNode = 0.0
        self._model = RequestModel()
        self._open = OpenRequests()
        nothing = np.zeros(0, np.bool_)
        self._servers = LoggedServers((), self._model.group, nothing, nothing, nothing, nothing, nothing, np.zeros(0))
        # When each server was last proven to reject requests, or was out or on probation for that.
        self._rejected_s = np.zeros(0)
        self._isolated_s = np.zeros(0)  # when each was last out or on probation
        self._faults: list[Fault] = []
        self._suspects: Mapping[int, Suspect] = {}
        self._streams_s: dict[int, float] = {}
        self._last_in_service: dict[int, RequestSample] = {}  # of the servers that are out of service
        self._is_displaced = nothing
        self._at_s = -math.inf

    def add(
        self,
        at_s: float,
        servers: LoggedServers,
        requests: Requests,
        streams: Integers,
        is_last: Bools,
        *,
        is_whole: bool,
    ) -> None:
        """Take in the requests that were logged since the last call.

        Args:
            at_s: the time of this reading, s.
            servers: the servers now.
            requests: their tries; none of them began before its server was last put into service.
            streams: the number of the file, socket or pod of each try.
            is_last: whether the result of each try was its client's.
            is_whole: False if lines may be missing.
        """
        length_s = at_s - self._at_s if -math.inf < self._at_s < at_s else 1.0
        if not is_whole:
            length_s = min(length_s, WINDOWS_S[0])
        self._at_s = at_s
        self._follow(servers)
        weights = servers.weight * servers.serving * np.where(servers.partly, PROBATION_SHARE, 1.0)
        in_order = requests[requests.in_order()]
        self._model.add(at_s - length_s, at_s, in_order, self.slower_by_ms, weights)
        counts = tally(in_order, self._model.was_slow, len(servers.keys), self._model.repeated)
        counts[Tally.QUICK] = np.bincount(in_order.server, self._model.was_quick, len(servers.keys))
        if not has_all(is_last):
            is_declined = ~is_last & are_rejections(answers_of(requests.status))
            counts[Tally.DECLINED] = np.bincount(requests.server, is_declined, len(servers.keys))
        self._open.add(at_s, requests)
        self.hangs.add(at_s, servers, counts, requests, streams)
        self._streams_s = {
            stream: last_s for stream, last_s in self._streams_s.items() if last_s > at_s - WINDOWS_S[-1]
        }
        for stream in np.flatnonzero(np.bincount(streams)).tolist():
            self._streams_s[stream] = float(requests.at_s[streams == stream].max())
        if is_whole:
            self.hangs.conclude(at_s, servers, self._model.silent(), self._recent, self._streams_s)
        else:
            self.hangs.interrupt()
        counts[Tally.MISSING] = self.hangs.missing(at_s, servers, counts[Tally.TRIES])
        self._recent.add(at_s, length_s, counts.astype(np.float32))
        self.windows = self._recent.totals(SUMMED_S)
        self._suspects = suspects(self._model, servers, self.windows)
        self._faults = [*self.hangs.faults.values(), *self._model.faults()]
        self._rejected_s[[fault.server for fault in self._faults if fault.kind not in _SIGNALS]] = at_s
        self._rejected_s[(servers.isolated | servers.partly) & self._has_rejected()] = at_s  # its probation needs them
        self._isolated_s[servers.isolated | servers.partly] = at_s
        self._is_displaced = self._displaced()
        self.hangs.unexplained = [
            silence for silence in self.hangs.unexplained if not self._is_displaced[silence.server]
        ]

    @property
    def up_s(self) -> Floats:
        """float64[N], the time since each server's latest restart that shows in the log, s; or infinite."""
        return self._model.pauses.starts.up_s

    def interrupt(self) -> None:
        """Note that so many lines are missing that the others are no evidence."""
        self._open.interrupt()
        self.hangs.faults.clear()

    def sample(self, key: Hashable) -> RequestSample | None:
        """The last requests that a server had in service; None without any."""
        if key not in self._servers.keys:
            return None
        server = self._servers.keys.index(key)
        sample = self._last_in_service.get(server) or self._latest_sample(server)
        return sample if len(sample.requests) else None

    def slow_requests(self) -> RequestCounts:
        """The requests that took clearly longer than the peers' on the same route."""
        slow, tries = (self.windows[:, row] for row in (Tally.SLOW, Tally.TRIES))
        meaning = "unusually slow"
        return RequestCounts(SLOW_REQUESTS, meaning, SLOW_RATIO, WINDOWS_S, slow, tries, SLOW_WORSE_BY, warms_up=True)

    def unanswered(self) -> RequestCounts:
        """The requests that clients gave up, and those that a server that hangs is estimated to have got."""
        given_up, missing, tries = (self.windows[:, row] for row in (Tally.GIVEN_UP, Tally.MISSING, Tally.TRIES))
        bad = given_up + missing
        total = tries + missing
        meaning = "without an answer"
        return RequestCounts(UNANSWERED, meaning, ERROR_RATIO, WINDOWS_S, bad, total, ERRORS_WORSE_BY, is_waiting=True)

    def rejected(self) -> RequestCounts | None:
        """The redirects and 4xx beyond the peers' share, of servers that were lately proven to have too many.

        None until there has been such a server.
        """
        if not has_any(self._rejected_s > -math.inf):
            return None
        rejected, tries = (self.windows[:, row] for row in (Tally.REJECTED, Tally.TRIES))
        bad = unusual_rejections(rejected, tries, self._servers.group.astype(np.intp)) * self._has_rejected()
        return rejected_signal(WINDOWS_S, bad, tries)

    def with_declined(self, users: ServiceRequests | None) -> ServiceRequests | None:
        """Add the tries that servers have declined, and that the balancer has passed on."""
        declined = self.windows[:, Tally.DECLINED]
        return replace(users, declined=declined) if users is not None and has_any(declined) else users

    def traffic(self, evidence_s: Floats) -> Traffic:
        """The work of each server in the shortest window. By Little's law, durations add up to open requests."""
        rates = self.windows[0] / np.where(evidence_s >= 1.0, WINDOWS_S[0], np.nan)
        hanging = self.hangs.waiting(self._servers)
        started = rates[Tally.TRIES] + rates[Tally.MISSING]
        ended = rates[Tally.TRIES] - rates[Tally.GIVEN_UP]
        is_open = np.maximum(rates[Tally.BUSY_S], hanging)
        waiting = self._open.delayed + hanging
        durations = self.windows.take([Tally.TRIES, Tally.BUSY_S], axis=1) * [[1.0], [1000.0]]
        return Traffic(WINDOWS_S[0], started, ended, rates[Tally.ERRORS], is_open, waiting, durations=durations)

    def judged(
        self, counts: RequestCounts, by_model: Bools, valid_s: Floats, route_name: Callable[[int], str]
    ) -> RequestCounts:
        """A signal with the model's faults of its kind.

        Args:
            counts: the signal.
            by_model: bool[N], the servers that nothing else in this signal may make bad.
            valid_s: float64[N], how far back the evidence of each server counts.
            route_name: returns the name of a route.
        """
        servers = len(by_model)
        proven = np.zeros((5, servers))
        if (proof := counts.proven) is not None:
            proven[:] = np.where(by_model, 0.0, [proof.excess, proof.bad, proof.share, proof.peers_share, proof.age_s])
        texts: dict[int, str] = {}
        for fault in self._faults:
            server = fault.server
            is_valid = fault.until_s > self._at_s - valid_s[server] and server not in texts
            if is_valid and _SIGNALS.get(fault.kind, REJECTED) == counts.name:
                age_s = min(self._at_s - fault.since_s, valid_s[server])
                proven[:, server] = fault.excess, fault.bad, fault.share, fault.peers_share, age_s
                texts[server] = fault.text("" if fault.route == ALL_ROUTES else route_name(fault.route))
        # A server with a part of its requests must show that it is healthy, which takes more than a lack of proof.
        suspicion = np.where(self._servers.partly, 1.0, self._model.detector.suspicion())
        if counts.in_doubt is not None:
            is_slow = self._servers.partly & self._model.detector.looks_slow_again()
            counts = changed(counts, in_doubt=np.where(by_model, is_slow, counts.in_doubt))
        return changed(
            _with_older_requests(self._without_single_clients(counts), self._is_displaced),
            proven=ProvenFaults(*proven) if has_any(proven) else None,
            excess_max=np.where(
                by_model, UNPROVEN_MAX * suspicion, np.inf if counts.excess_max is None else counts.excess_max
            ),
            descriptions={server: text for server, text in counts.descriptions.items() if not by_model[server]} | texts,
        )

    def suspects(self) -> Mapping[int, Suspect]:
        """The servers that may be bad, and have no proven fault."""
        proven = {fault.server for fault in self._faults}
        return {server: suspect for server, suspect in self._suspects.items() if server not in proven}

    def early_signs(self) -> dict[int, str]:
        """The servers with a clear sign of a fault in the latest reading, each with the name of the signal."""
        return {
            server: signal_of(symptom) for server, symptom in early_signs(self._model.detector, may_stall=True).items()
        }

    def slower_servers(self) -> dict[int, str]:
        """The figures of the servers that are slower than their peers beyond chance, even if that is no fault."""
        if not self._model.detector.recent_lags.may_have_slower:
            return {}
        sums = self.windows[-1, [Tally.BUSY_S, Tally.TRIES]]
        took_s, tries = (np.array([row, sum_of_others(row, self._servers.group)]) for row in sums)
        means_ms = 1000.0 * took_s / np.where(tries > 0.0, tries, np.nan)
        slower = self._model.detector.recent_lags.slower(*means_ms)
        return {server: response_times(*means_ms[:, server]) for server in slower}

    def note_starts(self, up_s: Floats | None, warm_up_s: PerNode) -> PerNode:
        """Note each server's uptime, as in `Counts`; returns the warm-up that its latest start gives it."""
        return self._model.detector.note_starts(up_s, warm_up_s, self._servers.serving)

    def faults(self) -> list[Fault]:
        """Return the faults that show now, each with its excuse."""
        return [*self.hangs.faults.values(), *self._model.faults()]

    def hitting_many_clients(self) -> set[int]:
        """Return the servers with a proven fault that the log shows at many clients."""
        latest = self._model.latest
        return {fault.server for fault in self._faults if fault.excuse is None and latest.hits_many_clients(fault)}

    def _follow(self, servers: LoggedServers) -> None:
        """Follow servers that came, went, or were taken out of service."""
        was_serving = self._servers.serving
        self._keep_last_requests(servers)
        if servers.keys != self._servers.keys or not np.array_equal(servers.group, self._servers.group):
            positions = previous_positions(self._servers.keys, servers.keys)
            self._model.rearrange(positions, servers.group)
            for part in (self._recent, self.hangs, self._open):
                part.rearrange(positions)
            self._rejected_s = rearranged(self._rejected_s, positions, -math.inf)
            self._isolated_s = rearranged(self._isolated_s, positions, -math.inf)
            was_serving = rearranged(was_serving, positions, new=False)
        # An isolated server's fault must not pass for its usual behaviour, even if it began before this process.
        self._model.detector.expect_alike(servers.isolated | servers.partly)
        self._model.acquit(np.flatnonzero(was_serving != servers.serving))
        self._model.pauses.starts.explain_pause(~was_serving | ~servers.serving | servers.partly)
        self._servers = servers

    def _keep_last_requests(self, servers: LoggedServers) -> None:
        """Keep the requests of the servers that leave the service, since the model forgets them."""
        earlier = self._servers
        if servers.keys == earlier.keys and np.array_equal(servers.serving, earlier.serving):
            return
        positions = previous_positions(earlier.keys, servers.keys)
        samples = {}
        for server in np.flatnonzero(~servers.serving & (positions >= 0)).tolist():
            position = positions.item(server)
            if earlier.serving[position]:
                samples[server] = self._latest_sample(position)
            elif position in self._last_in_service:
                samples[server] = self._last_in_service[position]
        self._last_in_service = samples

    def _latest_sample(self, server: int) -> RequestSample:
        fault = next((fault.kind for fault in self._faults if fault.server == server), None)
        return RequestSample(*self._model.latest.of_server(server), fault)

    def _without_single_clients(self, counts: RequestCounts) -> RequestCounts:
        """Subtract the bad requests of single clients at recently isolated servers, so none decides a probation."""
        by_client = self.windows[:, Tally.SLOW_BY_CLIENT if counts.kpi == SLOW_RATIO else Tally.FAILED_BY_CLIENT]
        on_probation = self._isolated_s >= self._at_s - DURATION_MAX_WINDOWS * WINDOWS_S[-1]
        return changed(counts, bad=np.maximum(counts.bad - by_client * on_probation, 0.0))

    def _has_rejected(self) -> Bools:
        return self._rejected_s > self._at_s - WINDOWS_S[-1]

    def _displaced(self) -> Bools:
        """bool[N], the servers whose requests a peer has attracted with its quick errors or rejections."""
        tries = self.windows[0, Tally.TRIES]
        group = self._servers.group
        is_failing = np.zeros(len(tries), np.bool_)
        if not self._faults:
            return is_failing
        is_failing[[fault.server for fault in self._faults if _SIGNALS.get(fault.kind, ERRORS) == ERRORS]] = True
        is_taken_over = np.bincount(group, tries * is_failing) > TAKEN_OVER * np.bincount(group, tries)
        return np.asarray(is_taken_over[group] & ~is_failing & self._servers.serving)


def _with_older_requests(counts: RequestCounts, servers: Bools) -> RequestCounts:
    """The counts in which each empty window of these servers has the requests of the next longer one."""
    if not (counts.counts_requests and has_any(servers)):
        return counts
    bad = counts.bad.copy()
    total = counts.of.copy()
    for window in reversed(range(len(total) - 1)):
        is_empty = servers & ~(total[window] > 0.0)
        bad[window, is_empty] = bad[window + 1, is_empty]
        total[window, is_empty] = total[window + 1, is_empty]
    return changed(counts, bad=bad, of=total)
