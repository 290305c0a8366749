"""Finds the services whose requests fail only at servers that are being stopped, as in restarts without a drain.

Such failures need neither a rollback nor a search for a shared cause. So the servers that run must be fine, and so must
each restarted one since its return. Otherwise a bad release, which also begins with restarts, would be excused.

The rule is a heuristic on the windows of counts. The stopped servers must have at least `STOPS_SHARE` of the service's
failures, and the running servers must not have been failing for longer than `NOTICED_S`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import numpy as np

from metrics.figures import FAILURES_MIN
from metrics.kpi import ERROR_RATIO
from metrics.observation import Floats, NodeId, RequestCounts, ServiceId
from metrics.small_arrays import has_any
from state.governor_inputs import NodeView

LATE_S = 4.0  # how long after a stop its failures may still be counted, as a balancer retries connections
NOTICED_S = 20.0  # how long a server may fail before its balancer shows that it has stopped
STOPS_SHARE = 0.6  # the lowest share of a service's failures that the stops must explain


@dataclass(slots=True)
class _Stop:
    """The latest stop of a server."""

    service: ServiceId
    at_s: float  # the latest time at which it was stopped
    failures: float = 0.0  # in the longest window that ended with the stop
    failures_gone: float = 0.0  # its failures before it left its service, which no window has any more


class StopFailures:
    """Compares the failures of stopped servers with those of the others.

    Attributes:
        explained: the services whose failures come from stops, each with these servers.
    """

    def __init__(self) -> None:
        self.explained: Mapping[ServiceId, tuple[NodeId, ...]] = {}
        self._stops: dict[NodeId, _Stop] = {}
        self._failing_since_s: dict[ServiceId, float] = {}  # of running servers, without a break
        self._refuted_s: dict[ServiceId, float] = {}  # the latest time at which they had failed for too long
        self._previous: NodeView | None = None

    def update(self, view: NodeView, stopped: Collection[NodeId], now_s: float, share_max: float) -> None:
        """Take in a tick; running servers are fine if they fail up to `share_max` of their requests."""
        signals = [counts for counts in view.findings.counts.requests if counts.kpi == ERROR_RATIO]
        signals = [counts for counts in signals if counts.windows_s == signals[0].windows_s]
        previous = self._previous
        self._previous = view
        if not signals:
            self.explained = {}
            return
        longest_s = signals[0].windows_s[-1]
        self._stops = {name: stop for name, stop in self._stops.items() if now_s - stop.at_s <= longest_s + LATE_S}
        self._note_stops(view, previous, stopped, now_s)
        self._refuted_s = {name: at_s for name, at_s in self._refuted_s.items() if now_s - at_s <= longest_s}
        if any(has_any(counts.bad[-1] > 0.0) for counts in signals) or any(
            stop.failures_gone for stop in self._stops.values()
        ):
            self.explained = self._explain(view, signals, now_s, share_max)
        else:
            self.explained = {}
            self._failing_since_s = {}

    def _note_stops(self, view: NodeView, previous: NodeView | None, stopped: Collection[NodeId], now_s: float) -> None:
        for server in stopped:
            server_view = view if server in view.topology.index else previous
            if server_view is None:
                continue
            topology = server_view.topology
            index = topology.index[server]
            stop = self._stops.setdefault(server, _Stop(topology.services[topology.service_of[index]], now_s))
            stop.at_s = now_s
            if server_view is previous and (account := server_view.findings.server_account(index, -1)):
                stop.failures_gone = account.bad

    def _explain(
        self, view: NodeView, signals: list[RequestCounts], now_s: float, share_max: float
    ) -> dict[ServiceId, tuple[NodeId, ...]]:
        topology = view.topology
        bad = np.fmax.reduce([np.fmax(counts.bad, 0.0) for counts in signals])
        total = np.fmax.reduce([np.fmax(counts.of, 0.0) for counts in signals])
        running_bad, running_total = self._while_running(view, np.array([bad, total]), signals[0].windows_s, now_s)
        by_service = dict[ServiceId, dict[NodeId, float]]()
        for server, stop in self._stops.items():
            if (position := topology.index.get(server)) is not None:
                before_return = float(bad[-1, position] - running_bad[position])
                stop.failures = before_return if now_s - stop.at_s <= LATE_S else min(stop.failures, before_return)
                running_bad[position] = bad[-1, position] - stop.failures
            if (server_failures := stop.failures_gone + (0.0 if position is None else stop.failures)) >= 1.0:
                by_service.setdefault(stop.service, {})[server] = server_failures
        failures, requests = (
            np.bincount(topology.service_of, counts, len(topology.services)) for counts in (running_bad, running_total)
        )
        are_failing = failures > np.maximum(FAILURES_MIN, share_max * requests)
        self._note_failing({topology.services[index] for index in np.flatnonzero(are_failing).tolist()}, now_s)
        if not by_service:
            return {}
        are_stopped = view.among(server for server, stop in self._stops.items() if stop.at_s == now_s)
        has_running = np.bincount(topology.service_of, view.active & ~are_stopped, len(topology.services)) > 0.0
        explained = {}
        for service in by_service.keys() & topology.services:
            index = topology.services.index(service)
            at_stops = sum(by_service[service].values())
            account = view.findings.account(index, -1)
            all_failures = max(at_stops + failures[index], 0.0 if account is None else account.bad)
            if service in self.explained:  # the next server may have stopped, and not be seen as down yet
                latest = max(by_service[service], key=lambda server: self._stops[server].at_s)
                all_failures -= running_bad[(topology.service_of == index) & ~view.among([latest])].max(initial=0.0)
            if at_stops >= STOPS_SHARE * all_failures and has_running[index] and service not in self._refuted_s:
                explained[service] = tuple(sorted(by_service[service]))
        return explained

    def _note_failing(self, services: Collection[ServiceId], now_s: float) -> None:
        """Note where running servers fail. If that lasts longer than it takes to notice a stop, it is no stop."""
        self._failing_since_s = {service: self._failing_since_s.get(service, now_s) for service in services}
        self._refuted_s |= {name: now_s for name, at_s in self._failing_since_s.items() if now_s - at_s > NOTICED_S}

    def _while_running(self, view: NodeView, counts: Floats, windows_s: tuple[float, ...], now_s: float) -> Floats:
        """float64[K, N], the counts of float64[K, W, N] in each server's longest window that has no stop."""
        running: Floats = counts[:, -1].copy()
        for server, stop in self._stops.items():
            if (index := view.topology.index.get(server)) is not None:
                windows = sum(window_s <= now_s - stop.at_s - LATE_S for window_s in windows_s)
                running[:, index] = counts[:, windows - 1, index] if windows else 0.0
        return running
