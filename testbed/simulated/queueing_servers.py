"""Simulates servers with workers and queues behind a HAProxy, and users who give up and try again.

A server works on a request even if its user has left, as a gunicorn worker does. So an overloaded service collapses,
and a drain has a price. The requests follow from the seed alone: every run of a `Service` gets the same ones.
"""

import heapq
import math
import random
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from controller.balancers.haproxy.durations import SAMPLES, total_duration_ms
from controller.balancers.kind import Actuator, Member, ServerCounters, Weight, WeightTable
from controller.fleet.repair.probes import TIMEOUT_S as PROBE_TIMEOUT_S
from metrics.observation import Activity, Count
from state.action import Readiness

PATIENCE_S = 10.0  # after which a user gives up, by default
TIMEOUT_S = 30.0  # HAProxy's `timeout server` and `timeout queue`
FAILURE_S = 10.0  # what a failed request costs its user, in addition to the wait
WORK_MAX_S = 8.0  # so that a request that need not wait is answered in time
QUIET_LOAD, RAMP_S = 0.3, 30.0  # part of its load with which a service may begin, and how long the rise takes
PROBATION_SHARE = 0.1
WRONG_S = 0.002  # the work of a wrong answer
BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
# Every request needs these rows, and plain numbers are the quickest index.
_STARTED, _ENDED, _ERRORS, _ANSWERED = map(int, (Count.STARTED, Count.ENDED, Count.ERRORS, Count.ANSWERED))
_SERVICE_REQUESTS, _SERVICE_FAILED = map(int, (Count.SERVICE_REQUESTS, Count.SERVICE_FAILED))


class Fault(NamedTuple):
    """What is wrong with a server."""

    errors: float = 0.0  # share of the requests that it answers with 500 at once
    times: float = 1.0  # by which the work takes longer
    late_s: float = 0.0  # by which answers are late, without keeping a worker busy
    stuck: float = 0.0  # share of its workers that take no request
    late_share: float = 1.0  # of its answers, which are late
    slow_share: float = 1.0  # of its requests, to which `times` applies
    wrong: float = 0.0  # share of the requests that it answers at once with a short page
    status: int = 404  # of that page
    refuses: bool = False  # all connections, although it passes its health check
    is_down: bool = False  # it fails its health check, and gets no requests


class Client(NamedTuple):
    """A single client with unusual requests, in addition to those of the users."""

    rate: float  # requests a second
    work_s: float = WRONG_S
    status: int = 200
    server: str = ""  # with which it stays, or with the next one in service; "" if it goes to all
    returns: bool = True  # to that server when it is back, as by a hash; with a cookie it stays at the next one
    late_s: float = 0.0  # by which its answers are late, without keeping a worker busy
    path: str = "/"  # in a log


class Mix(NamedTuple):
    """A share of the requests with other work, which is evenly distributed between two durations."""

    share: float
    shortest_s: float
    longest_s: float


def late(ms: float, share: float = 1.0) -> Fault:
    """A fault by which this share of the answers is late."""
    return Fault(late_s=ms / 1000.0, late_share=share)


HEALTHY = Fault()
FAULTS = {
    "5 % errors": Fault(errors=0.05),
    "30 % errors": Fault(errors=0.3),
    "only errors": Fault(errors=1.0),
    "twice as slow": Fault(times=2.0),
    "five times as slow": Fault(times=5.0),
    "0.5 s late": Fault(late_s=0.5),
    "most workers stuck": Fault(stuck=0.75),
    "hangs": Fault(stuck=1.0),
}


@dataclass(frozen=True)
class Service:
    """A service, its traffic and its fault.

    Attributes:
        load: the share of the time for which workers are busy while all servers are healthy.
        rate: requests a second of each server at that load.
        work: "steady" and "wide" are log-normal durations; in "reports" a few long requests take most of the time.
        balance: "roundrobin"; "leastconn"; or "tuned", which is `leastconn` with `maxconn` and retries.
        quiet_s: until when it has only `QUIET_LOAD` of its requests.
        fault: a name in `FAULTS`, which the first `faulty` servers have from `fault_s[0]` until `fault_s[1]`.
        surge: the factor by which requests increase halfway through the time of the fault, until its end.
        mix: further kinds of requests; `load` does not include their work.
        status: of a usual answer.
        counts_statuses: whether the balancer counts 3xx and 4xx for each server; Envoy may not.
        is_sticky: whether clients stay with their server, as by a cookie. There are so many that shares are even.
        patience_s: after which a user gives up; timeouts and the longest work grow with it.
        retry_share: of the users, who repeat a failed request once.
    """

    seed: int = 0
    servers: int = 4
    workers: int = 4
    load: float = 0.85
    rate: float = 3.5
    work: str = "reports"
    balance: str = "roundrobin"
    has_weights: bool = True
    quiet_s: float = 0.0
    fault: str = ""
    faulty: int = 1
    fault_s: tuple[float, float] = (150.0, 350.0)
    surge: float = 1.0
    length_s: float = 420.0
    mix: tuple[Mix, ...] = ()
    status: int = 200
    counts_statuses: bool = True
    is_sticky: bool = False
    patience_s: float = PATIENCE_S
    retry_share: float = 0.3

    @property
    def timeout_s(self) -> float:
        """After which the balancer ends a request."""
        return TIMEOUT_S * self.patience_s / PATIENCE_S

    @property
    def settled_s(self) -> float:
        """The time at which the last user has an answer, or has given up twice."""
        return self.length_s + 2.0 * self.patience_s

    @property
    def work_s(self) -> float:
        """The mean time for which a request keeps a worker busy."""
        return self.load * self.workers / self.rate

    def requests(self) -> list[tuple[float, float, float]]:
        """Each request of a user: its time, its work, and a random number that decides on errors and retries."""
        draw, peak = np.random.default_rng([self.seed, 1]), self.servers * self.rate * self.surge
        at_s = np.sort(draw.uniform(0.0, self.length_s, draw.poisson(peak * self.length_s)))
        level = np.interp(at_s, [self.quiet_s - RAMP_S, self.quiet_s], [QUIET_LOAD, 1.0])
        level *= np.where((at_s > sum(self.fault_s) / 2) & (at_s < self.fault_s[1]), 1.0, 1.0 / self.surge)
        at_s = at_s[draw.random(len(at_s)) < level]
        work = draw.lognormal(0.0, {"steady": 0.4, "wide": 1.0, "reports": 0.8}[self.work], len(at_s))
        if self.work == "reports":
            work *= np.where(draw.random(len(at_s)) < 0.4, 30.0, 1.0)
        for _ in range(3):
            work = np.minimum(work * self.work_s / work.mean(), WORK_MAX_S * self.patience_s / PATIENCE_S)
        for kind in self.mix:
            other = draw.uniform(kind.shortest_s, kind.longest_s, len(at_s))
            work = np.where(draw.random(len(at_s)) < kind.share, other, work)
        return list(zip(at_s.tolist(), work.tolist(), draw.random(len(at_s)).tolist(), strict=True))


def idle(took_ms: float, servers: int = 6, rate: float = 8.0, **fields) -> Service:
    """Servers with so many workers that no request waits; each gets `rate` requests a second."""
    workers = 10_000
    load = took_ms / 1000.0 * rate / workers
    return replace(Service(1, servers, workers, load, rate, "steady", length_s=0.0), **fields)


class UserResult(NamedTuple):
    """What users got: their requests, those that failed in the end, and their time spent waiting."""

    requests: int
    failed: int
    waited_s: float

    @property
    def cost_s(self) -> float:
        """The mean waiting time, in which a failed request counts as `FAILURE_S` more."""
        return (self.waited_s + FAILURE_S * self.failed) / self.requests


@dataclass(slots=True, eq=False)
class _Request:
    at_s: float
    work_s: float
    luck: float
    is_second: bool = False  # the user's second try
    sent_s: float = 0.0  # to a server
    retried_from: _Server | None = None
    has_user: bool = True
    is_open: bool = True  # at the balancer
    client: Client | None = None
    status: int = 200  # of its answer, unless that is an error
    first_luck: float | None = None  # of the user's first try, if this is the second


@dataclass(slots=True, eq=False)
class _Server:
    name: str
    fault: Fault = HEALTHY
    drained: bool = False  # by IACE
    held: bool = False  # drained by an operator
    fails_check: bool = False  # whatever its fault
    on_probation: bool = False
    credit: float = 0.0  # of the weighted round robin
    busy: int = 0
    open: int = 0
    queue: deque[_Request] = field(default_factory=deque)
    counts: list[float] = field(default_factory=lambda: [0.0] * len(Count))
    answered: int = 0
    sum_ms: int = 0  # behind HAProxy's average
    # What its own metrics show since its start. They include the time in its queue.
    errors: int = 0
    took_s: float = 0.0
    by_bucket: list[int] = field(default_factory=lambda: [0] * (len(BUCKETS_S) + 1))
    by_status: Counter[int] = field(default_factory=Counter)
    started_s: float = -86_400.0

    @property
    def passes_check(self) -> bool:
        return not self.fails_check and not self.fault.is_down

    @property
    def serves(self) -> bool:
        return self.passes_check and not self.drained and not self.held


class QueueingServers(Actuator, ServerCounters):
    """The servers web1, web2 and so on, their balancer and their users.

    Args:
        service: what is simulated.
        shuffle: a seed by which the balancer passes over one turn in fifty; 0 for none. It shows the part of chance.

    Attributes:
        now_s: simulated time since the start.
        servers, named: all of them, in order and by name.
        table: their weights.
        weight_changes: how often their weights have changed, drains included.
        domain: follows a server's name in its address.
    """

    name = "a balancer"
    watched_only: Mapping[str, str] = {}
    domain = ""

    def __init__(self, service: Service, shuffle: int = 0) -> None:
        self.now_s = 0.0
        self.weight_changes = 0
        self.servers = [_Server(f"web{number + 1}") for number in range(service.servers)]
        self._service, self._shuffle = service, random.Random(shuffle) if shuffle else None
        self._timeout_s = service.timeout_s
        self.named = {server.name: server for server in self.servers}
        self.table = {server.name: Weight(100) for server in self.servers}
        self._weights: list[tuple[_Server, float]] = []
        self._arrivals = deque(self._first_requests())
        self._requests, self._failed, self._waited_s = len(self._arrivals), 0, 0.0
        self._costs_s = defaultdict(float)  # by the second in which requests were sent
        self._events, self._order = [], 0
        self._unanswered: deque[_Request] = deque()  # in the order in which their users give up
        self._sent: deque[tuple[_Request, _Server, float]] = deque()  # in the order in which they time out
        self._queue: deque[_Request] = deque()  # at the balancer
        self._read = np.zeros((2, service.servers))
        self._read_s = 0.0
        self._moved: dict[Client, str] = {}  # the server of each client that does not return
        self._at(service.fault_s[0], self._set_fault, FAULTS.get(service.fault, HEALTHY))
        self._at(service.fault_s[1], self._set_fault, HEALTHY)

    def advance_to(self, until_s: float) -> None:
        """Simulate the time until then."""
        self._follow_weights()
        arrivals, events = self._arrivals, self._events
        deadline_s = -math.inf  # before which no user gives up, and no request times out
        while True:
            arrival_s = arrivals[0][0] if arrivals else math.inf
            event_s = events[0][0] if events else math.inf
            next_s = arrival_s if arrival_s < event_s else event_s  # noqa: FURB136 - `min` is much slower
            if next_s > deadline_s:
                give_up_s, timeout_s = self._deadlines()
                deadline_s = min(give_up_s, timeout_s, self.now_s + self._service.patience_s)
                next_s = min(next_s, give_up_s, timeout_s)
            if next_s > until_s or next_s == math.inf:
                break
            self.now_s = next_s
            if next_s == event_s:
                _, _, handler, arguments = heapq.heappop(events)
                handler(*arguments)
            elif next_s == arrival_s:
                self._ask(_Request(*arrivals.popleft()))
            elif next_s == give_up_s:
                self._end(self._unanswered.popleft(), is_good=False)
            else:
                self._time_out(*self._sent.popleft()[:2])
        self.now_s = until_s

    def result(self) -> UserResult:
        """Let all requests end, and return what users got."""
        self.advance_to(math.inf)
        return UserResult(self._requests, self._failed, self._waited_s)

    def costs_s(self) -> np.ndarray:
        """Let all users finish, and return the part of `UserResult.cost_s` that the requests of each second caused."""
        self.advance_to(self._service.settled_s)
        return np.array([self._costs_s[second] for second in range(math.ceil(self.now_s))]) / self._requests

    def readiness(self, name: str) -> Readiness:
        """What a probe finds. It waits behind the server's queue, and no client's fault concerns it."""
        server = self.named[name]
        if server.fault.refuses or server.fault.is_down:
            return Readiness.REFUSES
        waited_s = self.now_s - server.queue[0].sent_s if server.queue else 0.0
        if server.fault.stuck == 1.0 or waited_s > PROBE_TIMEOUT_S:
            return Readiness.HANGS
        luck = random.Random(f"{self._service.seed}/{name}/{self.now_s}").random()
        return Readiness.FAILS if luck < server.fault.errors else Readiness.ANSWERS

    def give_share(self, name: str, share: float) -> None:
        """Set the weight of a server as an operator would; 0 drains it."""
        self.named[name].drained = not share
        self.table[name] = Weight(round(100 * share) or 100)

    def suffer(self, fault: Fault | str, *names: str) -> None:
        """Give servers a fault, or one of `FAULTS` by its name. One that was down or refusing starts anew."""
        for name in names:
            server = self.named[name]
            if server.fault.is_down or server.fault.refuses:
                server.started_s = self.now_s
            server.fault = FAULTS[fault] if isinstance(fault, str) else fault
            self._work(server)

    def schedule(self, at_s: float, fault: Fault, *names: str) -> None:
        """Give servers a fault at this time."""
        self._at(at_s, self.suffer, fault, *names)

    def add_client(self, client: Client, from_s: float, until_s: float) -> None:
        """Let a client send its requests in this time; it repeats none."""
        draw = random.Random(self._service.seed)
        for _ in range(round(client.rate * (until_s - from_s))):
            request = _Request(draw.uniform(from_s, until_s), client.work_s, draw.random(), True, client=client)  # noqa: FBT003
            self._at(request.at_s, self._ask, request)
            self._requests += 1

    def end_traffic(self) -> None:
        """Let no further user arrive."""
        self._requests -= len(self._arrivals)
        self._arrivals.clear()

    # Users

    def _first_requests(self) -> list[tuple[float, float, float]]:
        """The requests that are drawn at the start."""
        return self._service.requests()

    def _deadlines(self) -> tuple[float, float]:
        """When the next user gives up, and when the next request times out."""
        while self._unanswered and not self._unanswered[0].has_user:
            self._unanswered.popleft()
        while self._sent and not self._sent[0][0].is_open:
            self._sent.popleft()
        give_up_s = self._unanswered[0].at_s + self._service.patience_s if self._unanswered else math.inf
        return give_up_s, self._sent[0][2] if self._sent else math.inf

    def _ask(self, request: _Request) -> None:
        self._unanswered.append(request)
        self._queue.append(request)
        self._send_queued()

    def _end(self, request: _Request, *, is_good: bool) -> None:
        if not request.has_user:
            return
        request.has_user = False
        waited_s = self.now_s - request.at_s
        self._waited_s += waited_s
        self._costs_s[int(request.at_s)] += waited_s
        if is_good:
            return
        if not request.is_second and request.luck * 1000 % 1 < self._service.retry_share:
            self._ask(
                _Request(self.now_s, request.work_s, request.luck * 997 % 1, is_second=True, first_luck=request.luck)
            )
        else:
            self._failed += 1
            self._costs_s[int(request.at_s)] += FAILURE_S

    # The balancer

    def _follow_weights(self) -> None:
        weights = [(server, self._weight(server)) for server in self._serving()]
        self.weight_changes += bool(self._weights) and weights != self._weights
        self._weights = weights
        self._send_queued()

    def _serving(self) -> list[_Server]:
        return [server for server in self.servers if server.serves]

    def _weight(self, server: _Server) -> float:
        return self.table[server.name].value * (PROBATION_SHARE if server.on_probation else 1.0)

    def _send_queued(self) -> None:
        while self._queue:
            request = self._queue[0]
            if self.now_s - request.at_s < self._timeout_s:
                server = self._choose(request)
                if server is None:
                    return
                request.sent_s = self.now_s
                server.open += 1
                server.counts[_STARTED] += 1
                self._sent.append((request, server, self.now_s + self._timeout_s))
                server.queue.append(request)
                self._work(server)
            else:
                self._count_for_service(is_failed=True)
            self._queue.popleft()

    def _choose(self, request: _Request) -> _Server | None:
        choices, balance = self._weights, self._service.balance
        if (client := request.client) and client.server and choices:
            name = client.server if client.returns else self._moved.get(client, client.server)
            next_server = next((server for server, _ in choices if server.name >= name), choices[0][0])
            self._moved[client] = next_server.name
            return next_server
        if balance != "roundrobin":
            choices = self._least_busy(request)
        best, total = None, 0.0
        for server, weight in choices:
            server.credit += weight
            total += weight
            if best is None or server.credit > best.credit:
                best = server
        if best is not None:
            best.credit -= total
        return self._choose(request) if self._shuffle and self._shuffle.random() < 0.02 else best

    def _least_busy(self, request: _Request) -> list[tuple[_Server, float]]:
        """The servers among which `leastconn` takes turns, with their weights."""
        choices = self._weights
        if self._service.balance == "tuned":
            workers = self._service.workers
            choices = [choice for choice in choices if choice[0].open < workers]
            if request.retried_from is not None:
                choices = [choice for choice in choices if choice[0] is not request.retried_from] or choices
        least, least_busy = math.inf, []
        for choice in choices:
            server, weight = choice
            load = server.open and (server.open + 1) / weight
            if load < least:
                least, least_busy = load, [choice]
            elif load == least:
                least_busy.append(choice)
        return least_busy

    def _answer(self, request: _Request, server: _Server, is_error: bool) -> None:  # noqa: FBT001 - an event's argument
        took_s = self.now_s - request.sent_s
        is_refused = is_error and server.fault.refuses
        if not is_refused:
            server.errors += is_error
            server.took_s += took_s
            server.by_bucket[bisect_left(BUCKETS_S, took_s)] += 1
            server.by_status[500 if is_error else request.status] += 1
        if not request.is_open:
            return
        request.is_open, counts = False, server.counts
        server.open -= 1
        counts[_ENDED] += 1
        counts[_ERRORS] += is_error
        if is_error and self._service.balance == "tuned" and request.retried_from is None and request.has_user:
            self._retry(request, server)
        elif is_refused:
            counts[Count.NOT_CONNECTED] += 1
            self._count_for_service(is_failed=True)
            self._end(request, is_good=False)
        else:
            counts[_ANSWERED] += 1
            if request.status >= 300 and not is_error:
                row = Count.REJECTED if request.status >= 400 else Count.REDIRECTED
                counts[row if self._service.counts_statuses else Count.SERVICE_REJECTED] += 1
            self._count_for_service(is_failed=is_error)  # HAProxy does not notice that a user has left
            server.answered += 1
            faded = -(-server.sum_ms // int(SAMPLES)) if server.answered > SAMPLES else 0
            server.sum_ms += round(1000.0 * took_s) - faded
            self._end(request, is_good=not is_error)
        if self._queue:
            self._send_queued()

    def _retry(self, request: _Request, server: _Server) -> None:
        request.has_user = False
        again = replace(request, luck=request.luck * 991 % 1, retried_from=server, has_user=True, is_open=True)
        self._at(request.at_s + self._service.patience_s, partial(self._end, again, is_good=False))
        self._queue.appendleft(again)

    def _time_out(self, request: _Request, server: _Server) -> None:
        if request.is_open:
            request.is_open = False
            server.open -= 1
            server.counts[_ENDED] += 1
            server.counts[_ERRORS] += 1
            self._count_for_service(is_failed=True)
            self._send_queued()

    def _count_for_service(self, *, is_failed: bool) -> None:
        self.servers[0].counts[_SERVICE_REQUESTS] += 1
        self.servers[0].counts[_SERVICE_FAILED] += is_failed

    # Servers

    def _work(self, server: _Server) -> None:
        fault = server.fault
        while server.queue and server.busy < math.ceil(self._service.workers * (1.0 - fault.stuck)):
            request = server.queue.popleft()
            request.status = request.client.status if request.client else self._service.status
            is_error = request.luck < fault.errors or fault.refuses or request.status >= 500
            server.busy += 1
            work_s = request.work_s
            if is_error:
                work_s = 0.001
            elif fault.wrong and request.luck * 977 % 1 < fault.wrong:
                request.status, work_s = fault.status, WRONG_S
            elif fault.times != 1.0 and request.luck * 971 % 1 < fault.slow_share:
                work_s *= fault.times
            self._at(self.now_s + work_s, self._finish, request, server, is_error)

    def _finish(self, request: _Request, server: _Server, is_error: bool) -> None:  # noqa: FBT001 - the same
        server.busy -= 1
        if server.queue:
            self._work(server)
        late_s = request.client.late_s if request.client else 0.0
        if server.fault.late_s and request.luck * 983 % 1 < server.fault.late_share:
            late_s += server.fault.late_s
        if late_s:
            self._at(self.now_s + late_s, self._answer, request, server, is_error)
        else:
            self._answer(request, server, is_error)

    def _set_fault(self, fault: Fault) -> None:
        for server in self.servers[: self._service.faulty]:
            server.fault = fault
            self._work(server)

    def _at(self, at_s: float, handler, *arguments) -> None:
        self._order += 1
        heapq.heappush(self._events, (at_s, self._order, handler, arguments))

    # What IACE sees and does

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        """What HAProxy has counted since the last call."""
        del ends_s
        counts = np.array([server.counts for server in self.servers]).T
        answered, sum_ms = np.array([(server.answered, server.sum_ms) for server in self.servers], float).T
        average_ms = np.ceil(sum_ms / np.clip(answered, 1, SAMPLES))
        counts[Count.TOOK_MS] = total_duration_ms(self._read[0], answered, self._read[1], average_ms)
        counts[Count.SERVICE_QUEUED, 0] = len(self._queue)
        counts[Count.WAITING] = [server.open for server in self.servers]
        for server in self.servers:
            server.counts = [0.0] * len(Count)
        length_s, self._read_s, self._read = self.now_s - self._read_s, self.now_s, np.array([answered, average_ms])
        return Activity(at_s, length_s, tuple(servers), counts.astype(np.float32))

    @property
    def with_own_clients(self) -> frozenset[str]:
        """All servers, if their clients stay with them."""
        return frozenset(self.named if self._service.is_sticky else ())

    def _address(self, name: str) -> str:
        return f"{name}{self.domain}:80"

    def balancer_state(self) -> object:
        """A value that changes whenever the result of `nodes` or of `weights` does."""
        states = [(server.drained, server.held, server.on_probation, server.passes_check) for server in self.servers]
        return states, list(self.table.values())

    def nodes(self, *_) -> Sequence[Member]:
        """All servers."""
        return [
            Member(
                server.name,
                self._address(server.name),
                None,
                admitted=not server.drained and not server.held,
                serving=server.serves,
                held=server.held,
                drained=server.drained or server.held,
                partly=server.on_probation,
                passes_check=server.passes_check,
                has_weight=self._service.has_weights,
                keeps_clients=self._service.is_sticky,
                turns=0.0 if self._service.is_sticky else self._weight(server),
                request_limit=self._service.workers if self._service.balance == "tuned" else 0,
                goes_by_load=self._service.balance != "roundrobin",
            )
            for server in self.servers
        ]

    def isolate(self, node: str, *_) -> None:
        """Drain a server."""
        self.named[node].drained = True

    def restore(self, node: str, *_) -> None:
        """End a drain."""
        server = self.named[node]
        server.drained, server.on_probation = False, server.drained and self._service.has_weights

    def complete(self, on_probation: frozenset[str], *_, **__) -> None:
        """End the probation of all other servers."""
        for server in self.servers:
            server.on_probation &= server.name in on_probation

    def weights(self, *_) -> Sequence[WeightTable]:
        """The only table."""
        table = dict(self.table)
        for name, weight in table.items():
            if weight.serves == self.named[name].drained:
                table[name] = replace(weight, serves=not weight.serves)
        return [WeightTable(table, 256, self._write)] * self._service.has_weights

    def _write(self, weights: Mapping[str, Weight], _ends_s: float) -> None:
        self.table.update(weights)
        for name in weights:
            self.named[name].on_probation = False


class SimulatedHAProxy(QueueingServers):
    """Its weights are as cheap to change as those of a real one, so IACE takes precautions."""

    has_cheap_weights = True
