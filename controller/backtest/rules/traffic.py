"""Collects the traffic of a past, on which the rules of balancers and alerts are replayed.

The periods in which a server was worse than its peers are the standard by which all rules are measured. They follow
from the requests alone, with hindsight, and not from IACE's verdicts. Only a signal without requests, such as a mean
duration, is judged as IACE does it.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from metrics.errors import BadDataError
from metrics.fleet.peer_findings import PeerFindings
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Bools, Floats, Indices, Observation, ServiceNaming, Topology, fleet_of
from metrics.time_text import duration

WINDOW_S = 180.0  # around a step, in which a server is compared; bad steps that are closer belong to one period
WORSE_BY = (0.01, 0.1)  # least share of failed requests above that of the peers, and of slow ones
DEVIATIONS = 4.0  # by which it must exceed chance
BAD_MIN = 4.0  # further bad requests in the window
STEP_MIN_S = 5.0  # the shortest window of a live fleet, so ticks in between add nothing
STEP_MAX_S, LONG_PAST_S = 3600.0, 31 * 86_400.0  # rules act within seconds: long steps are replayed on short pasts only

Counts = NDArray[np.float32]


@dataclass(frozen=True, eq=False)
class Traffic:
    """The requests of N servers in T steps; 0 where nothing is known."""

    nodes: Sequence[str]
    services: Sequence[str]  # the full name of each server's service
    edges_s: Floats  # float64[T + 1], the start of each step, and the end of the last one
    requests: Counts  # float32[N, T]
    errors: Counts  # float32[N, T]
    slow: Counts  # float32[N, T]
    slow_s: Floats  # float64[N], the duration above which a request counts as slow; 0 if that is unknown
    otherwise_bad: Bools  # bool[N, T], by a signal that counts no requests
    gaps: Sequence[int] = ()  # the steps between two measurements that are far apart, of which nothing is known
    naming: ServiceNaming = field(default_factory=ServiceNaming)  # has the short names, which reports contain

    @cached_property
    def lengths_s(self) -> Floats:
        """float64[T], the length of each step."""
        return np.diff(self.edges_s)

    @cached_property
    def step_s(self) -> float:
        """The usual length of a step."""
        return float(np.median(self._known_lengths_s[self._known_lengths_s > 0]))

    @cached_property
    def _known_lengths_s(self) -> Floats:
        lengths_s = self.lengths_s.astype(np.float64)
        lengths_s[list(self.gaps)] = 0.0
        return lengths_s

    @cached_property
    def _gaps_until_s(self) -> Floats:
        return np.concatenate([[0.0], np.cumsum(self.lengths_s - self._known_lengths_s)])

    def without_gaps(self, times_s: Floats) -> Floats:
        """These times on a clock that stands still in the gaps, so that their differences are the times with data."""
        return np.asarray(times_s - np.interp(times_s, self.edges_s, self._gaps_until_s))

    @cached_property
    def service_of(self) -> Indices:
        """intp[N], the same number for all servers of a service."""
        return np.unique(self.services, return_inverse=True)[1]

    @cached_property
    def sizes(self) -> Indices:
        """intp[services, T], the number of servers between their first request and their last."""
        sizes = np.zeros((self.service_of.max() + 1, len(self.edges_s) - 1), np.intp)
        for service, requests in zip(self.service_of, self.requests, strict=True):
            if (steps := np.flatnonzero(requests)).size:
                sizes[service, steps[0] : steps[-1] + 1] += 1
        return sizes

    @cached_property
    def excess(self) -> Counts:
        """float32[2, N, T], the failed and the slow requests above the peers' share, while a server was worse."""
        excess = np.zeros((2, *self.requests.shape), np.float32)
        for service in range(len(self.sizes)):
            servers = np.flatnonzero(self.service_of == service)
            for bad, kind_excess, worse_by in zip((self.errors, self.slow), excess, WORSE_BY, strict=True):
                self._compare(servers, bad, kind_excess, worse_by)
                if kind_excess[servers].any():  # the second time, bad servers are no peers
                    self._compare(servers, bad, kind_excess, worse_by)
        return excess

    def is_worse(self, server: int) -> Bools:
        """bool[T], the steps in which a server was worse than its peers."""
        return np.asarray(self.excess[:, server].any(axis=0) | self.otherwise_bad[server])

    def bad_periods(self, server: int) -> list[tuple[float, float]]:
        """The start and end of each period in which a server was worse than its peers."""
        periods: list[tuple[float, float]] = []
        for first, end in runs_of(self.is_worse(server)):
            is_near = periods and self.edges_s[first] - periods[-1][1] <= max(WINDOW_S, self.step_s)
            periods.append((periods.pop()[0] if is_near else float(self.edges_s[first]), float(self.edges_s[end])))
        return periods

    def between(self, values: Counts | Floats, from_s: Floats | float, until_s: Floats | float) -> Floats:
        """The sums of float[T] between these times; a step that is covered in part counts in part."""
        totals = np.concatenate([[0.0], np.cumsum(values, dtype=np.float64)])
        return np.asarray(np.interp(until_s, self.edges_s, totals) - np.interp(from_s, self.edges_s, totals))

    def intervals(self, interval_s: float) -> Iterator[tuple[float, Floats]]:
        """The end of each interval, with its requests and errors in whole numbers, float64[2, N].

        The intervals within a step without requests are skipped, however long it is.
        """
        before, previous = np.zeros((2, 2, len(self.nodes)))
        at_s = float(self.edges_s[0]) + interval_s
        for step, (start_s, end_s) in enumerate(zip(self.edges_s.tolist(), self.edges_s[1:].tolist(), strict=False)):
            counts = np.array([self.requests[:, step], self.errors[:, step]], np.float64)
            while at_s <= end_s:
                totals = np.rint(before + counts * ((at_s - start_s) / (end_s - start_s)))
                yield at_s, totals - previous
                previous, at_s = totals, at_s + interval_s
                if at_s <= end_s and not counts.any():
                    at_s += (end_s - at_s) // interval_s * interval_s + interval_s
            before += counts

    def _compare(self, servers: Indices, bad: Counts, excess: Counts, worse_by: float) -> None:
        """Fill `excess` for the servers of one service; steps in which a server has some already are left out."""
        all_bad, all_requests = (
            sum(values[server].astype(np.float64) * (excess[server] == 0) for server in servers)
            for values in (bad, self.requests)
        )
        middle_s, half_s = (self.edges_s[1:] + self.edges_s[:-1]) / 2, max(WINDOW_S, 3 * self.step_s) / 2
        for server in servers:
            requests, is_peer = self.requests[server], excess[server] == 0
            of_peers = np.maximum(all_requests - requests * is_peer, 0.0)
            expected = requests * share_of(all_bad - bad[server] * is_peer, of_peers)
            more = np.where(of_peers > 0, bad[server] - expected, 0.0)
            excess[server], steps = 0.0, np.flatnonzero(more > worse_by * requests)
            if not steps.size:
                continue
            above, usual, variance, total = (
                self.between(values, middle_s[steps] - half_s, middle_s[steps] + half_s)
                for values in (more, expected, expected * (1 + requests / np.maximum(of_peers, 1.0)), requests)
            )
            by_chance = DEVIATIONS * np.sqrt(np.abs(variance)) + BAD_MIN
            is_worse = (above > by_chance) & (above > worse_by * total) & (above > usual / 2)
            excess[server, steps] = more[steps] * is_worse


def share_of(part: Counts | Floats, total: Counts | Floats) -> Floats:
    """`part` divided by `total`, from 0 to 1; 0 where `total` is 0."""
    return np.divide(part, np.where(total > 0, total, np.inf)).clip(0.0, 1.0).astype(np.float64, copy=False)


def runs_of(flags: Bools) -> list[tuple[int, int]]:
    """The first index of each run of true values, and the one after its last."""
    changes = np.flatnonzero(np.diff(flags, prepend=False, append=False)).tolist()
    return list(zip(changes[::2], changes[1::2], strict=True))


class TrafficLog:
    """Collects the traffic of a past, tick by tick."""

    def __init__(self) -> None:
        self.naming: ServiceNaming | None = None  # for ticks that have only short names, as those of a recording
        self._servers: dict[str, int] = {}  # the position of each
        self._services: dict[str, str] = {}
        self._slow_s: dict[str, float] = {}  # by service
        self._topology: Topology | None = None
        self._positions: Indices = np.zeros(0, np.intp)
        self._edges_s: list[float] = []
        self._gaps: list[int] = []
        self._steps: list[tuple[int, Indices, Counts, Bools]] = []

    def add(self, observation: Observation, reading: PeerFindings, row: tuple[float, Floats] | None = None) -> None:
        """Add a tick; `row` has the length of a recording's row, and its requests and errors, float64[2, N]."""
        (fleet, topology), now_s = fleet_of(observation), observation.plant_time_s
        errors, slow = (
            next((signal for signal in fleet.counts.requests if signal.kpi == kpi), None)
            for kpi in (ERROR_RATIO, SLOW_RATIO)
        )
        passed_s = now_s - self._edges_s[-1] if self._edges_s else math.inf
        counts = np.zeros((3, len(topology.nodes)), np.float32)
        if row is not None:
            counts[:2] = row[1]
            self._add_step(now_s, passed_s, row[0])
        elif errors is not None and passed_s >= STEP_MIN_S:
            part = self._add_step(now_s, passed_s, errors.windows_s[0]) / errors.windows_s[0]
            counts[:2] = errors.of[0] * part, errors.bad[0] * part
        else:
            return
        if slow is not None:
            counts[2] = counts[0] * share_of(slow.bad[0], slow.of[0])
            self._slow_s |= slow.bounds_s
        count_names = [signal.name for signal in (errors, slow) if signal is not None]
        is_other = [name not in count_names for name in reading.names]
        is_bad = np.asarray((reading.signal_scores[:, is_other] > reading.critical).any(axis=1))
        counts = np.minimum(np.fmax(counts, 0.0), np.nan_to_num(counts[0]).clip(0.0))
        self._steps.append((len(self._edges_s) - 2, self._positions_of(topology), counts, is_bad))

    def traffic(self) -> Traffic:
        """All that was added, which the log then forgets; `BadDataError` if rules cannot be replayed on it."""
        counts = np.zeros((3, len(self._servers), max(len(self._edges_s) - 1, 0)), np.float32)
        is_bad = np.zeros(counts.shape[1:], np.bool_)
        while self._steps:
            step, positions, counts_then, is_bad_then = self._steps.pop()
            counts[:, positions, step], is_bad[positions, step] = counts_then, is_bad_then
        if not counts[0].any():
            raise BadDataError(
                "the rules of balancers count requests and errors, and this history does not have both for each "
                "server: record both, or add a signal with `bad` and `of` to [fleet.signals]"
            )
        services = [self._services[node] for node in self._servers]
        slow_s = np.array([self._slow_s.get(service, 0.0) for service in services])
        (requests, errors, slow), edges_s = counts, np.array(self._edges_s)
        naming = self.naming or (ServiceNaming() if self._topology is None else self._topology.naming)
        nodes, services = [*self._servers], list(map(naming.full, services))
        traffic = Traffic(nodes, services, edges_s, requests, errors, slow, slow_s, is_bad, self._gaps, naming)
        if traffic.step_s > STEP_MAX_S and np.ptp(traffic.without_gaps(edges_s)) > LONG_PAST_S:
            raise BadDataError(
                f"the rules of balancers act within seconds, and these rows are {duration(traffic.step_s)} apart: "
                f"export a row at least every {duration(STEP_MAX_S)}, or at most {duration(LONG_PAST_S)}"
            )
        return traffic

    def _add_step(self, now_s: float, passed_s: float, known_s: float) -> float:
        """End a step now and return its length; after a gap it covers only the time that is known."""
        if passed_s > 2 * known_s:
            self._gaps += [len(self._edges_s) - 1] if self._edges_s else []
            self._edges_s.append(now_s - known_s)
        self._edges_s.append(now_s)
        return now_s - self._edges_s[-2]

    def _positions_of(self, topology: Topology) -> Indices:
        if self._topology is None or not topology.same_as(self._topology):
            self._topology = topology
            self._positions = np.array([self._servers.setdefault(node, len(self._servers)) for node in topology.nodes])
            self._services |= zip(
                topology.nodes, np.array(topology.services)[topology.service_of].tolist(), strict=True
            )
        return self._positions
