"""Tracks what others change in each service, such as restarts and deployments, and says whether its users are harmed.

In each tick, `ServiceWatch` collects the changes from the other modules of this package in a `ChangeLog`, which can be
stored for the next process. Harm is a threshold rule: a service that users need has no server, all of its servers are
nearly full, or too many of its requests fail, are slow or are missing.
"""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import astuple, dataclass
from itertools import starmap
from typing import NamedTuple

import numpy as np

from metrics.figures import FAILURES_MIN, Account
from metrics.fleet.request_moves import RequestMoves
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi
from metrics.observation import ServiceId, Topology
from metrics.small_arrays import has_all, has_any
from metrics.stored_notes import read_note
from state.governor_inputs import NodeView
from state.journal.records import DurableState
from state.nodes.changes.change import Change, ChangeKind
from state.nodes.changes.change_log import ChangeLog
from state.nodes.changes.moved_requests import moved_requests
from state.nodes.changes.server_changes import ServerChanges
from state.nodes.changes.stop_failures import StopFailures

REMEMBERED_S = 60.0  # how long a lack of servers still counts, since the windows still have its failed requests
FULL_LOAD = 0.9  # users are about to be harmed if every remaining server has a higher load than this
CHANGES_NOTE = "service_changes"
STORED_VERSION = 3
_FormerRow = tuple[ChangeKind, float, float, tuple[str, ...], int, ServiceId]  # of format 1
_Row = tuple[ChangeKind, float, float, tuple[str, ...], int, ServiceId, bool, tuple[str, ...]]
_MOVES = (ChangeKind.REQUESTS_CAME, ChangeKind.REQUESTS_LEFT)


class HealthyShares(NamedTuple):
    """The shares of failed and of slow requests up to which the users of a service are fine."""

    errors: float = 0.02
    slow: float = 0.1

    @classmethod
    def of(cls, catalogue: Mapping[str, Kpi]) -> HealthyShares:
        """The healthy limits of a fleet's KPIs; no share is above a missing one."""
        limits = (catalogue[name].alert_limit if name in catalogue else None for name in (ERROR_RATIO, SLOW_RATIO))
        return cls(*(1.0 if limit is None else limit.healthy for limit in limits))


@dataclass(frozen=True, slots=True)
class _Stored:
    """The note with the changes; each is the row of its fields."""

    changes: dict[ServiceId, list[_Row | _FormerRow]]
    needed: list[ServiceId]


class ServiceWatch:
    """The changes of the services of a fleet. All times are seconds on the clock of the monitored system.

    Attributes:
        limits: the shares of failed and of slow requests that are still healthy.
        onsets_s: when the problem of each service has set in. The changes from just before are kept while it lasts.
        short_groups_s: the groups in which most servers are down or have just been, each with the latest such time.
        idle: the services whose servers are all down, and that no user needs.
    """

    def __init__(self) -> None:
        self.limits = HealthyShares()
        self.onsets_s: Mapping[ServiceId, float] = {}
        self.short_groups_s: dict[str, float] = {}
        self.idle: frozenset[ServiceId] = frozenset()
        self._log = ChangeLog()
        self._servers = ServerChanges()
        self._moves = RequestMoves()
        self._stops = StopFailures()
        self._needed_s: dict[ServiceId, float] = {}  # when a service last lacked servers, after a request for it
        self._deployments_s: Mapping[str, float] = {}  # when each began, by the short name of its service
        self._services: tuple[ServiceId, ...] = ()
        self._at_s = math.inf

    @property
    def changes(self) -> Mapping[ServiceId, tuple[Change, ...]]:
        """The latest changes of each service that has any, oldest first. It is replaced, and never changed."""
        return self._log.by_service

    @property
    def failing_at_stops(self) -> Mapping[ServiceId, tuple[str, ...]]:
        """The services whose requests fail only at servers that are being stopped, each with these servers."""
        return self._stops.explained

    def update(self, view: NodeView, state: DurableState, now_s: float) -> None:
        """Take in a tick."""
        topology = view.topology
        passed_s = max(0.0, now_s - self._at_s)
        self._at_s = now_s
        new = [*self._servers.update(view, state, now_s), *moved_requests(self._moves, view, now_s, passed_s)]
        self._log.add([*new, *self._announcements(topology, state)], self.onsets_s)
        if topology.services != self._services:
            self._services = topology.services
            self._log.forget_gone(set(topology.services))
        self._stops.update(view, self._servers.stopped, now_s, self.limits.errors)
        self._note_down_servers(view)

    def is_harmed(self, view: NodeView, service: int) -> bool:
        """Whether the users of the service at this index are harmed, or about to be. Missing data shows no health."""
        if view.topology.services[service] in self.idle:
            return False
        is_serving = view.active & (view.topology.service_of == service)
        load = view.findings.load()
        if not has_any(is_serving) or (load is not None and has_all(load[is_serving] > FULL_LOAD)):
            return True
        accounts = (view.findings.account(service, window) for window in (None, -1))
        return any(account is None or self._shows_harm(account) for account in accounts)

    def stored(self) -> str:
        """The changes as JSON, for the next process."""
        changes = {service: [astuple(change) for change in history] for service, history in self.changes.items()}
        return json.dumps({"version": STORED_VERSION, "changes": changes, "needed": sorted(self._needed_s)})

    def resume(self, text: str) -> None:
        """Continue with what `stored` has returned; any other text is discarded."""
        formats = {1: _Stored, 2: _Stored, STORED_VERSION: _Stored}
        stored = read_note(CHANGES_NOTE, text, formats, "earlier changes are not named as causes")
        if stored is not None:
            self._needed_s = dict.fromkeys(stored.needed, math.inf)
            self._log.by_service = {name: tuple(starmap(Change, rows)) for name, rows in stored.changes.items()}

    def _announcements(self, topology: Topology, state: DurableState) -> Iterator[tuple[ServiceId, Change]]:
        previous_s = self._deployments_s
        self._deployments_s = {
            name: record.deployment.since_s for name, record in state.services.items() if record.deployment
        }
        for name, since_s in self._deployments_s.items():
            if previous_s.get(name) != since_s:
                service = topology.naming.full(name)
                change = Change(ChangeKind.ANNOUNCED, since_s, since_s)
                if change not in self.changes.get(service, ()):  # an earlier process may have noted it
                    yield service, change

    def _shows_harm(self, account: Account) -> bool:
        if not account.requests:
            return not account.sees_users or account.waiting > FAILURES_MIN
        has_failures = account.bad + account.overdue > max(FAILURES_MIN, self.limits.errors * account.requests)
        is_slow = account.slow_share > self.limits.slow and account.slow_share * account.slow_samples > FAILURES_MIN
        return has_failures or is_slow or account.lacks_requests

    def _note_down_servers(self, view: NodeView) -> None:
        """Note the groups that lack most servers, and the services that are idle."""
        topology = view.topology
        servers = view.servers
        now_s = self._at_s
        from_s = now_s - REMEMBERED_S
        self.short_groups_s = {name: at_s for name, at_s in self.short_groups_s.items() if at_s >= from_s}
        self._needed_s = {name: min(at_s, now_s) for name, at_s in self._needed_s.items() if at_s >= from_s}
        if has_all(view.active):
            self.idle = frozenset()
            return
        is_down = servers.admitted & ~servers.held & ~servers.serving
        down = np.bincount(topology.cluster_of, is_down, len(topology.clusters))
        up = np.bincount(topology.cluster_of, view.active, len(topology.clusters))
        self.short_groups_s |= {topology.clusters[group]: now_s for group in np.flatnonzero(down > up).tolist()}
        serving = np.bincount(topology.service_of, view.active, len(topology.services))
        without_servers = np.flatnonzero(serving == 0).tolist()
        self.idle = frozenset(topology.services[index] for index in without_servers if self._is_idle(view, index))

    def _is_idle(self, view: NodeView, service: int) -> bool:
        """Whether no user needs a service that has no server.

        One that has stopped while it got requests stays needed, since its balancer may then send them to an error page.
        """
        name = view.topology.services[service]
        latest, recent, overall = (view.findings.account(service, window) for window in (0, None, -1))
        if latest is None or recent is None or overall is None:
            return False
        moves = [change.kind for change in self.changes.get(name, ()) if change.kind in _MOVES]
        has_moved = moves[-1:] == [ChangeKind.REQUESTS_LEFT]
        has_requests = overall.sees_users and (latest.requests > 0.0 or latest.waiting > 0.0)
        if name in self._needed_s or (has_requests and not has_moved):
            self._needed_s[name] = self._at_s
            return False
        # After a move, a monitor may still ask, and the stop cuts open connections.
        return not (recent.bad and overall.bad > FAILURES_MIN) if has_moved else overall.sees_users
