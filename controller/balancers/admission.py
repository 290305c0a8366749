"""Follows which nodes of a fleet are in service and since when, and notes why the others are not."""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from controller.balancers.absences import Absences
from controller.balancers.kind import Member
from metrics.number_text import counted
from metrics.observation import BalancerNote, Floats, NodeId, Obstacle, Prevented, RequestCounts

PATIENCE_S = 15.0  # how long a balancer may need to take a node out: 3 checks at intervals of 5 s
MEMORY_S = 60.0  # after which a check that fails again is a new failure
LOOP_STOPS = 3  # in a row, which show a crash loop; a release and its rollback are two

Bools = NDArray[np.bool_]

# Used if the balancer gives no reason.
_HELD = BalancerNote(
    "drained at its load balancer, not by IACE",
    "Nothing, if that is intended. Otherwise put it back into service at the load balancer",
    needs_action=False,
)
_DOWN = BalancerNote(
    "down: its health check fails", "Repair it; the load balancer readmits it automatically", fails_check=True
)
_FAILING = BalancerNote(
    "its health check has begun to fail, so its load balancer may take it out",
    "Nothing yet. If the check keeps failing, repair it",
    needs_action=False,
)


@dataclass(frozen=True, slots=True, eq=False)
class Admission:
    """Which nodes are in service, bool[N] each, as in `Servers`; and since when, float64[N], time of day, s.

    `let_in_s` is the same, but minus infinity for nodes that return from an isolation or an ejection, as they were
    not restarted. A health check that has only timed out leaves it as it was. `notes` has the balancers' notes on nodes
    out of service. `replaced` names nodes whose address has changed, and `restarted` those isolated by this controller
    that have stopped since, and pass their health check again. `members` are the balancers' servers, in the order of
    the arrays.

    A node whose health check has just begun to fail has no evidence, because its balancer is about to take it out.
    """

    admitted: Bools
    serving: Bools
    held: Bools
    partly: Bools
    since_s: Floats
    let_in_s: Floats
    notes: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    replaced: frozenset[NodeId] = frozenset()
    restarted: frozenset[NodeId] = frozenset()
    members: Sequence[Member] = ()
    still_running: frozenset[NodeId] = frozenset()  # out of service, and their return will be no start

    def later(self, by_s: float) -> Admission:
        """Return this admission with its times converted to a clock that is `by_s` seconds ahead."""
        return replace(self, since_s=self.since_s + by_s, let_in_s=self.let_in_s + by_s)


@dataclass(slots=True)
class _Stops:
    """The latest times at which a health check has found no process of a server; times of day, s."""

    stopped_s: float = -math.inf
    started_s: float = -math.inf  # when its check has passed again
    is_stopped: bool = False
    count: int = 0  # of stops in a row, with less than `MEMORY_S` of running between them

    def add(self, now_s: float, peers: Iterable[_Stops]) -> bool:
        """Note a stop, and return whether the server crashes in a loop.

        If most of its `peers` have stopped since its last stop, they are all being restarted in turn.
        """
        running_s = now_s - self.started_s
        is_repeated = running_s < MEMORY_S
        if is_repeated:
            have_stopped = [peer.stopped_s >= self.stopped_s for peer in peers]
            is_repeated = 2 * sum(have_stopped) <= len(have_stopped)
        self.count = self.count + 1 if is_repeated else 1
        self.stopped_s = now_s
        self.is_stopped = True
        return is_repeated and (running_s < PATIENCE_S or self.count >= LOOP_STOPS)

    def end(self, now_s: float) -> None:
        """Note that the server passes its check."""
        if self.is_stopped:
            self.started_s = now_s
            self.is_stopped = False


@dataclass(slots=True)
class _History:
    """What is remembered of a server; all times are times of day, s."""

    served: bool | None = None  # when last looked at
    since_s: float = -math.inf  # since when it has been in service, or out of it
    is_readmitted: bool = False  # by this controller or after an ejection, and without a restart
    # Its latest failure of a health check while it was in service or isolated; None without one.
    failed_s: float | None = None
    passed_s: float | None = None  # the end of that
    fails_again: bool = False  # its check keeps failing and passing, or it crashes in a loop
    has_stopped: bool = False  # a check of that failure has found no process
    has_restarted: bool = False  # it has stopped since it was isolated, and its check passes again
    stops: _Stops = field(default_factory=_Stops)
    may_be_starting: bool = False  # it is away for a reason that a start can have
    earlier_let_in_s: float | None = None  # while its latest absence is known to be no start
    # Its first and its latest return from such absences, while they keep coming.
    first_return_s: float = -math.inf
    latest_return_s: float = -math.inf

    def is_unchanged(self, member: Member) -> bool:
        """Whether the server is fully in service as before, and has nothing to note or to remember."""
        return (
            self.served is True
            and self.failed_s is None
            and self.earlier_let_in_s is None
            and not self.may_be_starting
            and member.serving
            and member.admitted
            and member.passes_check is not False
            and member.note is None
            and not (member.held or member.partly or self.is_readmitted or self.has_restarted)
        )

    def note_absence(self, member: Member, previous_let_in_s: float, *, is_new_process: bool) -> None:
        """Take in why the server is out of service, or about to be. Call this before `served` changes.

        The health check of an overloaded server times out, and passes again once its queue is empty. If that counted
        as a start, the server would get time to warm up in which nothing is held against it.
        """
        fails_check = member.passes_check is False
        goes_on_running = fails_check and (member.check_hangs or member.is_same_process)
        has_never_served = self.served is None and (fails_check or not member.serving)
        if is_new_process or member.held or has_never_served or (fails_check and not goes_on_running):
            self.may_be_starting = True
            self.earlier_let_in_s = None
        elif goes_on_running and not self.may_be_starting:
            self.earlier_let_in_s = previous_let_in_s
        elif member.serving and not fails_check:
            self.may_be_starting = False

    def flapping_since_s(self, member: Member, now_s: float) -> float:
        """Since when the server has been leaving and returning without a start; infinite if it has not.

        Such a server may never serve for long enough to be judged, so its evidence outlasts these absences. Call this
        before `served` changes.
        """
        if self.earlier_let_in_s is None or not member.admitted:
            self.latest_return_s = -math.inf
        elif member.serving and self.served is False:
            if now_s - self.latest_return_s >= MEMORY_S:
                self.first_return_s = now_s
            self.latest_return_s = now_s
        return self.first_return_s if now_s - self.latest_return_s < MEMORY_S else math.inf

    def check(self, member: Member, peers: Iterable[_Stops], *, is_isolated: bool, now_s: float) -> float:
        """Take the latest health check in, and return from which time on there is evidence of the server.

        A load balancer takes a node out after several failed checks in a row. Meanwhile a node that is being restarted
        refuses all requests, and would be isolated although its balancer is about to take it out, and to readmit it
        after the restart. So there is no evidence while the balancer may need time, and none from before the end of the
        failure. A check that fails repeatedly has no influence, because the balancer may never take that node out.
        Each stop is a new restart, whatever failed before, unless the node crashes in a loop.

        A node that `still_runs` is not being restarted: it hangs or is overloaded, and its check passes again as soon
        as it gets no requests. If its check hangs like its requests, and it has not stopped before, that is no reason
        to wait at all.
        """
        passes, still_runs = member.passes_check, member.still_runs
        passes = None if member.check_hangs and not self.has_stopped else passes
        if passes:
            self.stops.end(now_s)
        is_old = self.failed_s is not None and now_s - self.failed_s >= MEMORY_S
        if is_old and self.passed_s is not None and not self.stops.is_stopped:
            self.failed_s, self.passed_s, self.fails_again, self.has_stopped = None, None, False, False
        if passes is False and not still_runs and not self.stops.is_stopped:
            self.has_stopped = True
            self.fails_again = self.stops.add(now_s, peers)
            if not self.fails_again:
                self.failed_s, self.passed_s = None, None
        is_over = bool(passes) and self.failed_s is not None and self.passed_s is None
        self.has_restarted = is_isolated and (self.has_restarted or (is_over and self.has_stopped))
        if is_over:
            self.passed_s = now_s
        if passes is False:
            self.failed_s = now_s if self.failed_s is None else self.failed_s
            self.fails_again |= self.passed_s is not None
        if self.failed_s is None or self.fails_again:
            return -math.inf
        if self.passed_s is not None:
            return self.passed_s
        return now_s if now_s - self.failed_s < PATIENCE_S else -math.inf


class Admissions:
    """Remembers since when each server of a fleet has been in service.

    The balancers know this best: a server may have left and returned between two observations, and if all servers fail,
    the last one takes all requests. What a balancer does not report is remembered here.
    """

    def __init__(self) -> None:
        self._names: list[str] = []  # of the latest members
        self._in_order: list[_History] = []  # the history of each of these
        self._servers: dict[str, _History] = {}
        self._addresses: dict[str, str] = {}  # also of servers that have left lately
        self._absences = Absences()
        self._ours: frozenset[str] = frozenset()
        self._let_in_s: dict[str, float] = {}  # at the latest look

    def look(
        self, members: Sequence[Member], isolated_nodes: frozenset[str], now_s: float, repaired: Collection[str] = ()
    ) -> Admission:
        """Return which nodes are in service at `now_s` (time of day).

        `isolated_nodes` are the nodes that IACE has isolated. The return of `repaired` ones counts as a start, even if
        no health check has noticed one.
        """
        if (names := [member.name for member in members]) != self._names:
            self._names, self._servers = names, {name: self._servers.get(name) or _History() for name in names}
            self._in_order = [self._servers[name] for name in names]
            for name in self._absences.expired(self._addresses, self._servers.keys() | isolated_nodes, now_s):
                del self._addresses[name]
        notes, replaced = dict[NodeId, BalancerNote](), set[NodeId]()
        servers = self._in_order
        unchanged_s = np.array([member.unchanged_s for member in members], np.float64)
        since_s = np.maximum(np.array([server.since_s for server in servers], np.float64), now_s - unchanged_s)
        let_in_s, recently_ours, addresses = since_s.copy(), isolated_nodes | self._ours, self._addresses
        is_held = np.zeros(len(members), np.bool_)
        partly = is_held.copy()
        admitted = ~is_held
        serving = ~is_held
        for number, (member, server) in enumerate(zip(members, servers, strict=True)):
            name = member.name
            if server.is_unchanged(member) and name not in recently_ours and addresses.get(name) == member.address:
                continue  # as nearly all are
            is_isolated = name in isolated_nodes
            if member.address is not None:
                if self._addresses.get(name, member.address) != member.address:
                    replaced.add(name)
                self._addresses[name] = member.address
            previous_let_in_s = self._let_in_s.get(name, -math.inf)
            server.note_absence(member, previous_let_in_s, is_new_process=name in replaced or name in repaired)
            flapping_since_s = server.flapping_since_s(member, now_s)
            if name in replaced or server.served not in (None, member.serving):
                server.since_s = now_s
            server.served = member.serving
            server.is_readmitted |= name in self._ours and not is_isolated and not server.has_restarted
            is_paused = member.is_ejected and member.passes_check is not False
            server.is_readmitted |= is_paused
            server.is_readmitted &= name not in replaced and (member.serving or is_isolated or is_paused)
            server.is_readmitted &= name not in repaired
            measured_from_s = server.check(
                member, self._stops_of_peers(member, members), is_isolated=is_isolated, now_s=now_s
            )
            in_service_s = max(server.since_s, now_s - member.unchanged_s)
            since_s[number] = min(max(in_service_s, measured_from_s), flapping_since_s)
            started_s = in_service_s if server.earlier_let_in_s is None else server.earlier_let_in_s
            let_in_s[number] = -math.inf if server.is_readmitted else started_s
            if note := _note(member):
                notes[name] = note
            elif member.serving and not member.passes_check and measured_from_s == now_s:
                notes[name] = _FAILING
            # An isolation that only some balancers have carried out leaves the node admitted.
            admitted[number] = member.admitted or (is_isolated and not member.drained and not member.held)
            serving[number], is_held[number], partly[number] = member.serving, member.held, member.partly
        self._ours = isolated_nodes
        self._let_in_s = dict(zip(names, let_in_s.tolist(), strict=True))
        restarted = frozenset(name for name, server in self._servers.items() if server.has_restarted)
        away = (number for number in np.flatnonzero(~serving).tolist() if servers[number].earlier_let_in_s is not None)
        still_running = frozenset(names[number] for number in away)
        standing = admitted, serving, is_held, partly, since_s, let_in_s
        return Admission(*standing, notes, frozenset(replaced), restarted, members, still_running)

    def _stops_of_peers(self, member: Member, members: Sequence[Member]) -> Iterator[_Stops]:
        """The stops of the other servers that its service uses."""
        for peer, history in zip(members, self._in_order, strict=True):
            if peer is not member and peer.service == member.service and not (peer.waiting or peer.held):
                yield history.stops


def all_admitted(nodes: Sequence[Member] | int) -> Admission:
    """The values of servers, or of a number of nodes, that have always been in service."""
    members, count = ((), nodes) if isinstance(nodes, int) else (nodes, len(nodes))
    yes, always = np.ones(count, np.bool_), np.full(count, -np.inf)
    return Admission(yes, yes, ~yes, ~yes, always, always, members=members)


def within_evidence(counts: RequestCounts, evidence_s: Floats) -> RequestCounts:
    """The counts without windows that are longer than a server's evidence."""
    is_valid = np.array(counts.windows_s)[:, None] <= evidence_s
    return replace(counts, of=np.where(is_valid, counts.of, np.nan))


def _note(member: Member) -> BalancerNote | None:
    """The note on a member that is out of service; None if it serves, or if IACE has isolated it."""
    if member.held:
        return member.note or _HELD
    return member.note if member.serving or not member.admitted else member.note or _DOWN


def grouped_obstacles(prevents: Prevented, problems: Mapping[NodeId, str]) -> list[Obstacle]:
    """An obstacle for each of the problems that these servers have; "" is none."""
    servers_by_problem = dict[str, list[NodeId]]()
    for server, problem in problems.items():
        servers_by_problem.setdefault(problem, []).append(server)
    return [Obstacle(prevents, problem, tuple(servers)) for problem, servers in servers_by_problem.items() if problem]


def with_open_requests(
    notes: Mapping[NodeId, BalancerNote], counts: Mapping[NodeId, int]
) -> dict[NodeId, BalancerNote]:
    """These notes, to which the number of requests that are still open at each drained server is added."""
    result = dict(notes)
    for server, count in counts.items():
        text = f"it still has {counted(count, 'open connection')}, such as WebSockets or streams, which no drain ends"
        to_do = "To move these clients to other servers, close them at the server or restart it"
        if note := notes.get(server):
            result[server] = replace(note, text=f"{note.text}; {text}")
        else:
            result[server] = BalancerNote(text, to_do)
    return result
