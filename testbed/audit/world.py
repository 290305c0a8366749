"""Simulates a situation: the servers of `queueing_servers.py`, with sessions, people, and clients who keep records."""

import random
from collections import Counter
from dataclasses import replace

from controller.balancers.kind import BalancerRefusedError, HeldByOthersError, Member
from metrics.observation import Count
from testbed.audit.record import Result, Results
from testbed.audit.situations import CLIENT_SHARE, SERVER_FAULTS, Affinity, Change, Kind, Setup, Situation, session_of
from testbed.simulated.logging_servers import LoggingServers
from testbed.simulated.queueing_servers import HEALTHY, Client, Fault

CHECK_S = 4.0  # until a health check takes a stopped server out
PERSONS_WEIGHT = 70
SLOW_CLIENT_WORK_S = 3.0
SLOW_CLIENT_LOAD = 0.6  # of the workers of one server
VISITORS = 120  # at any time
VISIT_S = 600.0
WITHHELD_SHARE = 0.45  # of the highest weight


class World(LoggingServers):
    """One situation. With a `shuffle`, chance differs a little, as in `QueueingServers`.

    Attributes:
        withheld_s, undone: as in `Record`.
        in_maintenance: the servers that IACE has closed to their sessions.
    """

    def __init__(self, situation: Situation, shuffle: int = 0, *, is_governed: bool = True) -> None:
        super().__init__(situation.service)
        self.situation = situation
        self.withheld_s = Counter()
        self.undone = set()
        self.in_maintenance = set()
        self._shuffle = random.Random(shuffle) if shuffle else None
        self._results: list[Result] = []
        self._cookies = {}  # by session, once it has moved
        self._refusals = []  # that wait for a command
        self._relabelled = set()
        self._reweighted = set()
        self._served_s = dict.fromkeys(self.named, 0.0)
        self._shares = dict.fromkeys(self.named, 1.0)
        self._has_log = is_governed and situation.setup in (Setup.NGINX, Setup.HAPROXY_WITH_LOG)
        for change in situation.changes:
            self._plan(change)

    def results(self) -> Results:
        """Let all requests end, and return the clients' records."""
        self._has_log = False
        while self.now_s < self._service.settled_s:
            super().advance_to(self.now_s + 1.0)
        return Results(self._results)

    def give_share(self, name: str, share: float) -> None:
        """Give a server a share of its configured weight, as the oracle does; 0 drains it."""
        self.named[name].drained = not share
        self._shares[name] = share or 1.0
        self.in_maintenance.discard(name)

    def advance_to(self, until_s: float) -> None:
        while self.now_s < until_s:  # the balancer follows health checks and people once a second
            super().advance_to(min(self.now_s + 1.0, until_s))
        highest = max(weight.value for weight in self.table.values())
        for name, server in self.named.items():
            if not server.drained and self.table[name].value >= WITHHELD_SHARE * highest:
                self._served_s[name] = self.now_s
            self.withheld_s[name] = max(self.withheld_s[name], self.now_s - self._served_s[name])
            if name in self._reweighted and self.table[name].original != PERSONS_WEIGHT:
                self.undone.add(f"the weight of {name} is {self.table[name].original}")

    # What happens

    def _plan(self, change: Change) -> None:
        name = change.servers[0]
        match change.kind:
            case Kind.FAULT | Kind.BACKEND:
                self.schedule(change.from_s, SERVER_FAULTS[change.fault], *change.servers)
                self.schedule(change.until_s, HEALTHY, *change.servers)
            case Kind.CLIENT:
                rate = CLIENT_SHARE * self._service.rate * self._service.servers
                client = Client(rate, status=500, server=name if self._service.is_sticky else "")
                self.add_client(client, change.from_s, change.until_s)
            case Kind.SLOW_CLIENT:
                rate = SLOW_CLIENT_LOAD * self._service.workers / SLOW_CLIENT_WORK_S
                client = Client(rate, SLOW_CLIENT_WORK_S, server=name if self._service.is_sticky else "")
                self.add_client(client, change.from_s, change.until_s)
            case Kind.REFUSAL:
                self._at(change.from_s, self._refusals.append, change)
            case Kind.RESTART:
                self.schedule(change.from_s, Fault(refuses=True), name)
                self.schedule(change.from_s + CHECK_S, Fault(refuses=True, is_down=True), name)
                self.schedule(change.until_s, HEALTHY, name)
            case Kind.MAINTENANCE:
                self._at(change.from_s, self._hold, name)
                self._at(change.until_s, setattr, self.named[name], "held", False)  # noqa: FBT003 - a value
            case Kind.WEIGHT:
                self._at(change.from_s, self._reweigh, name)
            case Kind.LABEL:
                self._at(change.from_s, self._relabelled.add, name)

    def _hold(self, name: str) -> None:
        self.named[name].held = True
        self.named[name].drained = False
        self.in_maintenance.discard(name)

    def _reweigh(self, name: str) -> None:
        if self.table[name].value != PERSONS_WEIGHT:
            self.table[name] = replace(self.table[name], value=PERSONS_WEIGHT)
            self._reweighted.add(name)

    # The balancer

    def _serving(self):
        return [
            server for server in self.servers if server.serves or (server.drained and server.name in self._relabelled)
        ]

    def _weight(self, server) -> float:
        return super()._weight(server) * self._shares[server.name]

    def _choose(self, request):
        situation = self.situation
        session = session_of(situation, request.luck, request.client.server if request.client else "")
        if session is None:
            return super()._choose(request)
        if situation.affinity is Affinity.VISIT and not request.client:
            session = self._visit(request)
        server = self._cookies.get(session) or self.servers[session % len(self.servers)]
        if situation.affinity is Affinity.HASH:
            server = self._by_hash(session, server)
        elif server.held or not server.passes_check or server.name in self.in_maintenance:
            server = self._by_turn(request)
            if situation.affinity is not Affinity.FIXED_COOKIE:
                self._cookies[session] = server
        if self._shuffle and self._shuffle.random() < 0.02:
            server = self._by_turn(request)
        self._server_of[request] = server
        return server

    def _visit(self, request) -> int:
        """The session of a visitor, who keeps it for a second try. A new visitor gets the cookie of the next server."""
        slot = session_of(self.situation, request.first_luck or request.luck) % VISITORS
        earlier_visitors = int(self.now_s / VISIT_S + slot / VISITORS)
        session = slot - VISITORS * earlier_visitors
        if earlier_visitors and session not in self._cookies:
            self._cookies[session] = self._by_turn(request)
        return session

    def _by_turn(self, request):
        """The server that a request without a session would get."""
        return super()._choose(replace(request, client=None))

    def _by_hash(self, session: int, first):
        """As by a consistent hash: a server keeps a part of its sessions that follows its weight."""
        weights = dict(self._weights)
        highest = max(weights.values(), default=0.0)
        if not weights or weights.get(first, 0.0) > highest * (session * 0.618034 % 1):
            return first if weights else None
        heaviest = [server for server, weight in weights.items() if weight == highest]
        return heaviest[session // len(self.servers) % len(heaviest)]

    def _end(self, request, *, is_good):
        if request.has_user:
            self._results.append(Result(request.at_s, self.now_s, not is_good))
        server = self._server_of.get(request)
        if server is not None and request.is_open and self.situation.setup is not Setup.HAPROXY:
            request.is_open = False  # the balancer notices that the user has left
            server.open -= 1
            server.counts[Count.GIVEN_UP] += 1
            self._count_for_service(is_failed=True)
        super()._end(request, is_good=is_good)

    def log(self, *details, **keywords):
        if self._has_log:
            super().log(*details, **keywords)

    # What IACE sees and does

    def _address(self, name: str) -> str:
        site = self.situation.site
        return f"{name}.{site}:{8000 + self._service.seed % 1000}" if site else super()._address(name)

    def balancer_state(self) -> object:
        return super().balancer_state(), set(self.in_maintenance)

    def nodes(self, *details):
        members = super(LoggingServers, self).nodes(*details)
        if not self.situation.setup.is_haproxy:
            return members
        return [self._with_sessions(member) if member.drained and not member.held else member for member in members]

    def _with_sessions(self, member: Member) -> Member:
        is_closed = member.name in self.in_maintenance
        return replace(member, keeps_sessions=not is_closed, is_in_maintenance=is_closed)

    def isolate(self, node: str, *_) -> None:
        if self.named[node].held:
            raise HeldByOthersError(f"to isolate {node}", "a person has taken it out")
        self._refuse_if_planned(f"to isolate {node}")
        super().isolate(node)

    def _write(self, weights, ends_s: float) -> None:
        self._refuse_if_planned("to set weights")
        super()._write(weights, ends_s)

    def _refuse_if_planned(self, request: str) -> None:
        if self._refusals:
            self._refusals.pop()
            raise BalancerRefusedError(request, "it is busy")

    def move_sessions(self, node: str, *_) -> None:
        self.in_maintenance.add(node)

    def restore(self, node: str, *_) -> None:
        if self.named[node].held:
            self.undone.add(f"IACE tried to end the maintenance of {node}")
        self.in_maintenance.discard(node)
        super().restore(node)
