"""Notices that servers go down, are restarted, come or leave, in the same way at every balancer.

It compares each tick with the one before, by heuristic rules. The signs are a server's state at its balancer, refused
connections, a new address, and its uptime. A server that goes away gets an `_Absence`. That collects the signs until
the server is back, and they then decide the kind of change.

What IACE does itself is no change: its drains, its repairs and the replacements that it has ordered. Nor is a
balancer's reload, which resets the counters of all servers together, and may show a dead server as up until its next
health check.
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from metrics.fleet.detector.starts import PAUSE_S, REFUSED_MIN
from metrics.observation import Bools, Count, Floats, NodeId, ServiceId, Topology, columns_of
from metrics.small_arrays import has_any
from state.governor_inputs import NodeView
from state.journal.records import DurableState
from state.nodes.changes.change import Change, ChangeKind

UP_S = 15.0  # without an answer, a server is back once it has been in service for so long
AVOIDED_S = 5.0  # a server that has refused a connection is down once it has given no answer for this long
AVOIDED_ANSWERS = 5.0  # the fewest answers that an average server of its service must have given meanwhile
SAME_START_S = 10.0  # how much two readings of one start time may differ
RESTART_MAX_S = 600.0  # a server that was away for longer is not said to have been restarting all that time
OWN_S = 60.0  # a start within this time after IACE's own action is a part of that action
REPLACEMENT_S = 600.0  # a server that appears this soon after IACE ordered a replacement counts as that one

_Found = Iterator[tuple[ServiceId, Change]]


@dataclass(slots=True)
class _Absence:
    """A server that is out of service, or may be."""

    since_s: float  # minus infinity if it was away at the first tick
    is_certain: bool = False  # the signs are strong enough to report it
    is_held: bool = False  # it was taken out, and not by IACE
    is_new: bool = False  # it was added, and has not served yet
    has_stopped: bool = False  # its process has ended
    has_hung: bool = False  # its health check has timed out
    refusals: float = 0.0  # since its latest answer
    missed: float = 0.0  # the answers of an average server of its service since then
    back_s: float | None = None  # when it was in service again
    is_repair: bool = False  # IACE had found it bad before
    up_since_s: float | None = None  # if it was back while IACE still kept it drained


class ServerChanges:
    """Compares each tick with the one before.

    Attributes:
        stopped: the servers that are down in the latest tick, or that have just left.
    """

    def __init__(self) -> None:
        self.stopped: set[NodeId] = set()
        self._topology: Topology | None = None
        self._started_s: Floats = np.zeros(0)
        self._absences: dict[NodeId, _Absence] = {}
        self._explained_s: dict[NodeId, float] = {}  # when a start last had a known cause
        self._replaced: dict[NodeId, float] = {}  # by IACE, with the latest time at which that was so
        self._replacements = deque[tuple[float, ServiceId]](maxlen=1000)  # that are expected

    def update(self, view: NodeView, state: DurableState, now_s: float) -> list[tuple[ServiceId, Change]]:
        """Take in a tick, and return the changes since the one before, each with its service."""
        self.stopped = set()
        self._note_own_actions(view, state, now_s)
        changes = [*self._compare_members(view, now_s), *self._follow_absences(view, state, now_s)]
        changes += self._find_starts(view, now_s)
        self._topology = view.topology
        return changes

    def _note_own_actions(self, view: NodeView, state: DurableState, now_s: float) -> None:
        servers = view.servers
        for server in (servers.disposable - self._replaced.keys()) & view.topology.index.keys():
            self._replacements.append((now_s, _service_of(view.topology, server)))
        self._replaced = _recent(self._replaced, now_s) | dict.fromkeys(servers.disposable, now_s)
        acted_on = [*filter(state.is_withheld, state.nodes), *servers.repaired, *servers.disposable]
        if servers.partly is not None and has_any(servers.partly):
            acted_on += _names(view.topology, servers.partly)
        self._explained_s = _recent(self._explained_s, now_s) | dict.fromkeys(acted_on, now_s)

    def _compare_members(self, view: NodeView, now_s: float) -> _Found:
        before = self._topology
        topology = view.topology
        if before is None or before is topology or before.nodes == topology.nodes:
            return
        known_services = set(before.services)
        for server in topology.nodes:
            if server in before.index:
                continue
            self._explained_s[server] = now_s
            service = _service_of(topology, server)
            is_own = server in view.servers.repaired or self._is_replacement(service, now_s)
            if not view.active[topology.index[server]] and not is_own:  # it comes once it is up
                self._absences[server] = _Absence(now_s, is_certain=True, is_held=True, is_new=True)
            elif service in known_services and not is_own:
                yield service, Change(ChangeKind.CAME, now_s, now_s, (server,), 1)
        for server in before.nodes:
            if server in topology.index:
                continue
            absence = self._absences.pop(server, None)
            if server in self._replaced or server in view.servers.repaired or (absence and absence.is_held):
                continue
            self.stopped.add(server)
            yield _service_of(before, server), Change(ChangeKind.LEFT, now_s, now_s, (server,), 1)

    def _is_replacement(self, service: ServiceId, now_s: float) -> bool:
        for expected in self._replacements:
            if expected[1] == service and now_s - expected[0] <= REPLACEMENT_S:
                self._replacements.remove(expected)
                return True
        return False

    def _follow_absences(self, view: NodeView, state: DurableState, now_s: float) -> _Found:
        topology = view.topology
        servers = view.servers
        requests = _LatestRequests(view)
        notable = {*self._absences, *servers.stopped, *_names(topology, ~view.active | (requests.refused > 0.0))}
        for server in sorted(notable & topology.index.keys()):
            if server in servers.repaired or server in servers.disposable:
                self._absences.pop(server, None)
            elif change := self._follow(view, state, server, requests, now_s):
                yield _service_of(topology, server), change

    def _follow(
        self, view: NodeView, state: DurableState, server: NodeId, requests: _LatestRequests, now_s: float
    ) -> Change | None:
        """Follow a server that is out of service or was, and return the change once its absence begins or ends."""
        index = view.topology.index[server]
        servers = view.servers
        is_ours = state.is_out(server)
        is_held = bool(servers.held[index]) and not is_ours
        is_down = _is_down(view, server)
        # A balancer's counters have the connections that time out among the refused ones.
        is_hanging = server in servers.hanging_check
        refused = 0.0 if is_hanging else float(requests.refused[index])
        is_away = is_held or is_down or refused > 0.0 or server in servers.stopped
        if not is_away and server not in self._absences:
            return None  # drained by IACE, or ejected for its errors
        since_s = -math.inf if self._topology is None else now_s
        absence = self._absences.setdefault(server, _Absence(since_s, is_repair=state.is_withheld(server)))
        if is_ours and absence.up_since_s is None:  # it answers only after its readmission, which is no restart
            absence.up_since_s = now_s
        if is_away:
            absence.back_s = None
            absence.up_since_s = None
            absence.refusals += refused
            absence.has_hung |= is_hanging
            absence.has_stopped |= server in servers.stopped or absence.refusals >= REFUSED_MIN
        self._explained_s[server] = now_s
        if not is_away and view.active[index]:
            has_answered = requests.answers[index] > 0.0
            if absence.back_s is None or (absence.refusals and has_answered):
                absence.back_s = now_s
            absence.missed += requests.mean_answers(index) if absence.refusals else 0.0
            if has_answered or (now_s - absence.back_s >= UP_S and not absence.missed):
                return _return_of(server, self._absences.pop(server), now_s - view.findings.up_s(index))
        is_avoided = absence.missed >= AVOIDED_ANSWERS and now_s - absence.since_s >= AVOIDED_S
        is_certain = is_held or is_down or is_avoided or absence.refusals >= REFUSED_MIN
        if server in servers.stopped or (is_certain and (is_held or absence.has_stopped or not absence.has_hung)):
            self.stopped.add(server)
        is_news = is_certain and (not absence.is_certain or is_held > absence.is_held)
        absence.is_certain |= is_certain
        absence.is_held |= is_held
        at_s = now_s if is_held and self._topology is not None else absence.since_s
        if not is_news or math.isinf(at_s):
            return None
        return Change(ChangeKind.LEFT if is_held else ChangeKind.WENT_DOWN, at_s, at_s, (server,), 1)

    def _find_starts(self, view: NodeView, now_s: float) -> _Found:
        """The servers with a new address or a shorter uptime, which were not seen to be away."""
        topology = view.topology
        counts = view.findings.counts
        up_s = np.full(len(topology.nodes), np.inf) if counts.up_s is None else counts.up_s
        previous_s = self._started_s
        self._started_s = now_s - up_s
        if self._topology is None:
            return
        previous_s = columns_of(previous_s[None], self._topology.nodes, topology.nodes)[0]
        has_started = view.active & (self._started_s > np.maximum(previous_s + SAME_START_S, now_s - OWN_S))
        if has_any(has_started):
            has_started &= ~_have_new_counters(view, has_started)
        elif not view.replaced:
            return
        for server in sorted({*_names(topology, has_started), *view.replaced} - self._explained_s.keys()):
            self._explained_s[server] = now_s
            at_s = now_s if server in view.replaced else float(self._started_s[topology.index[server]])
            yield _service_of(topology, server), Change(ChangeKind.RESTARTED, at_s, at_s, (server,), 1)


class _LatestRequests:
    """The requests since the tick before, if a balancer's counters or its log show them.

    Attributes:
        answers: float64[N], the answers of each server, with any status.
        refused: float64[N], the connections that servers without an answer have refused.
    """

    def __init__(self, view: NodeView) -> None:
        self._topology = topology = view.topology
        activity = view.findings.counts.activity
        self.answers: Floats = np.zeros(len(topology.nodes))
        self.refused: Floats = self.answers
        self._means: Floats | None = None
        if activity is not None:
            counts = columns_of(activity.counts, activity.servers, topology.nodes)
            without_error = counts[Count.ENDED] - counts[Count.ERRORS]
            answers = np.fmax(without_error, counts[Count.ANSWERED])
            self.answers = np.fmax(answers, 0.0)
            self.refused = np.fmax(counts[Count.NOT_CONNECTED], 0.0) * (self.answers == 0.0)
            if (up_s := view.findings.counts.up_s) is not None and view.servers.unavailable:
                # Some logs have only a quick 502 for a refusal. The detector takes several in a row for a start.
                refuses = view.among(view.servers.unavailable) & (up_s <= activity.length_s)
                errors = np.fmax(counts[Count.ERRORS], 0.0)
                self.refused = np.where(refuses, errors, self.refused)
                self.answers = np.where(refuses, 0.0, self.answers)

    def mean_answers(self, server: int) -> float:
        """The answers of an average server in the service of this one."""
        service_of = self._topology.service_of
        if self._means is None:
            self._means = np.bincount(service_of, self.answers) / np.maximum(np.bincount(service_of), 1)
        return float(self._means[service_of[server]])


def _is_down(view: NodeView, server: NodeId) -> bool:
    """Whether a server gets no requests and fails its health check. One that is ejected for its errors still runs."""
    index = view.topology.index[server]
    servers = view.servers
    if servers.serving[index] or servers.held[index]:
        return False
    note = servers.notes.get(server)
    return server in servers.failing_check or (bool(servers.admitted[index]) and (note is None or note.fails_check))


def _return_of(server: NodeId, absence: _Absence, started_s: float) -> Change | None:
    """The change with which an absence ends; None if it was a single refusal or a failed check.

    `started_s` is the latest time at which the server may have started.
    """
    if absence.back_s is None or not (absence.is_certain or absence.has_stopped):
        return None
    if absence.is_new:
        return Change(ChangeKind.CAME, absence.back_s, absence.back_s, (server,), 1)
    back_s = absence.back_s if absence.up_since_s is None else min(absence.up_since_s, absence.back_s)
    from_s = absence.since_s if back_s - absence.since_s <= RESTART_MAX_S else back_s
    if absence.has_stopped:
        kind = ChangeKind.RESTARTED
    elif absence.is_held or absence.refusals or started_s >= absence.since_s > -math.inf:
        kind = ChangeKind.RETURNED
    else:
        kind = ChangeKind.FAILED_CHECK
    return Change(kind, from_s, back_s, (server,), 1, repaired=(server,) if absence.is_repair else ())


def _have_new_counters(view: NodeView, has_started: Bools) -> Bools:
    """bool[N], the servers whose uptime has only fallen because their source counts anew, as after a reload."""
    topology = view.topology
    activity = view.findings.counts.activity
    started, active = (np.bincount(topology.service_of, mask) for mask in (has_started, view.active))
    is_reset: Bools = ((started == active) & (started > 1))[topology.service_of]
    if activity is not None:
        counts = columns_of(activity.counts, activity.servers, topology.nodes)
        is_reset |= np.isnan(counts).any(axis=0) | (activity.length_s > PAUSE_S)
    return is_reset


def _recent(times_s: dict[NodeId, float], now_s: float) -> dict[NodeId, float]:
    return {server: at_s for server, at_s in times_s.items() if now_s - at_s <= OWN_S}


def _names(topology: Topology, selected: Bools) -> list[NodeId]:
    return [topology.nodes[index] for index in selected.nonzero()[0].tolist()]


def _service_of(topology: Topology, server: NodeId) -> ServiceId:
    return topology.services[int(topology.service_of[topology.index[server]])]
