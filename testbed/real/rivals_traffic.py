"""Plays the clients and the servers of `bench_rivals.py`, in one loop.

Each request is drawn beforehand, with the work that it takes and the luck of each try. So all setups get the same
requests, and differ only in the server that they choose. The loop uses epoll directly, since the load must leave the
processors to the balancers.
"""

import heapq
import itertools
import math
import select
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

SERVERS, BAD_SERVER = 6, 2
MEDIAN_S, SPREAD = 0.02, 0.5  # of a healthy answer; the spread is that of its logarithm
POST_SHARE, SEARCH_SHARE, USUAL_ERROR_SHARE = 0.2, 0.25, 0.001
REFUSAL_S = 0.001
SLOW_S = 0.15
TRIES_MAX = 3
IN_USE_S = 3.0
TICK_S = 0.002  # of the loop; waking a process costs more than a request
LAG_MAX_S = 1.0  # after which catching up would only flood the balancers
LATE_S = SLOW_S / 2  # a delay of the loop that can make a good request look slow


class OverloadError(Exception):
    """The machine cannot keep up with the requests."""


@dataclass(frozen=True, slots=True)
class Fault:
    """What the bad server does with a share of its requests: it delays them, or refuses them with a status."""

    title: str
    share: float = 1.0
    delay_s: float = 0.0
    status: int = 200
    is_search_only: bool = False

    def hits(self, luck: float, *, is_search: bool) -> bool:
        """Whether it changes a try; `luck` is uniform between 0 and 1."""
        return luck < self.share and (is_search or not self.is_search_only)

    def answer(self, work_s: float, luck: float, *, is_search: bool) -> tuple[float, int]:
        """The duration and the status of a try."""
        is_hit = self.hits(luck, is_search=is_search)
        if is_hit and self.status != 200:
            return REFUSAL_S, self.status
        return work_s + (self.delay_s if is_hit else 0.0), 500 if luck > 1.0 - USUAL_ERROR_SHARE else 200


FAULTS = {
    "none": Fault("none", share=0.0),
    "slower": Fault("150 ms slower", delay_s=0.15),
    "slow-tail": Fault("15 % take 1 s longer", share=0.15, delay_s=1.0),
    "slow-route": Fault("one route 400 ms slower", delay_s=0.4, is_search_only=True),
    "errors-5": Fault("5 % errors", share=0.05, status=500),
    "errors-30": Fault("30 % errors", share=0.3, status=500),
    "errors-100": Fault("only errors", status=500),
    "hangs": Fault("hangs", delay_s=math.inf),
    "all-404": Fault("only 404", status=404),
}


@dataclass(frozen=True, slots=True)
class Row:
    """One trial, which all setups get.

    Attributes:
        fault: a key of `FAULTS`.
        rate: requests a second for each server.
        fault_s: how long the fault lasts.
        workers: of each server; 0 for as many as there are requests.
        seed: of the requests.
    """

    fault: str
    rate: float
    fault_s: float
    workers: int
    seed: int


class Requests:
    """The requests of a row as parallel lists. Their times count from the start of the fault.

    They are drawn backwards from the end, so those of the fault do not depend on the length of the warm-up.
    """

    def __init__(self, row: Row, warm_up_s: float) -> None:
        random = np.random.default_rng([row.seed, [*FAULTS].index(row.fault)])
        times, methods, routes, work, luck = random.spawn(5)
        rate = row.rate * SERVERS
        at_s = row.fault_s - times.exponential(1.0 / rate, round(2 * rate * (warm_up_s + row.fault_s))).cumsum()
        self.at_s: list[float] = at_s[at_s >= -warm_up_s][::-1].tolist()
        count = len(self.at_s)
        self.is_post: list[bool] = (methods.random(count) < POST_SHARE)[::-1].tolist()
        self.is_search: list[bool] = (routes.random(count) < SEARCH_SHARE)[::-1].tolist()
        self.work_s: list[float] = work.lognormal(math.log(MEDIAN_S), SPREAD, count)[::-1].tolist()
        self.luck: list[list[float]] = luck.random((count, TRIES_MAX))[::-1].tolist()


class Workers:
    """The workers of a server, which take requests in the order of their arrival; 0 stands for no limit."""

    def __init__(self, count: int) -> None:
        self._free_at = [-math.inf] * count

    def end_time(self, now: float, duration_s: float) -> float:
        """Queue a request, and return when it is done."""
        if not self._free_at:
            return now + duration_s
        end = max(now, self._free_at[0]) + duration_s
        heapq.heapreplace(self._free_at, end)
        return end


class Loop:
    """Calls functions when their socket has data, or at their monotonic time."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._readers: dict[int, tuple[socket.socket, Callable[[], None]]] = {}
        self._timers: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = itertools.count()

    def call_at(self, due_s: float, function: Callable[..., None], *arguments: object) -> None:
        """Call a function once."""
        heapq.heappush(self._timers, (due_s, next(self._order), function, arguments))

    def watch(self, connection: socket.socket, read: Callable[[], None]) -> None:
        """Call `read` whenever the socket has data, until it is dropped."""
        connection.setblocking(False)  # noqa: FBT003 - it takes no keyword
        self._readers[connection.fileno()] = connection, read
        self._epoll.register(connection, select.EPOLLIN)

    def drop(self, connection: socket.socket) -> None:
        """Close a socket."""
        self._readers.pop(connection.fileno(), None)
        connection.close()

    def run_until(self, end_time: float) -> None:
        """Run all that is due until then."""
        timers, readers = self._timers, self._readers
        while (now := time.monotonic()) < end_time:
            time.sleep(-now % TICK_S)
            for number, _ in self._epoll.poll(0):
                readers[number][1]()
            now = time.monotonic()
            while timers and timers[0][0] <= now:
                _, _, function, arguments = heapq.heappop(timers)
                function(*arguments)

    def close(self) -> None:
        """Close all sockets."""
        for connection, _ in list(self._readers.values()):
            self.drop(connection)
        self._epoll.close()


class Service:
    """The servers and the clients of one setup in one row.

    Attributes:
        name: of its backend, and the host in its requests.
        addresses: "host:port" of each server; from the start of the fault on, the bad one is at `BAD_SERVER`.
        front: the balancer's port; set before the first request.
        status: of each request; 0 without an answer.
        took_s: the duration of each request; infinite without an answer.
        reached_bad: whether a try of each request went to the bad server.
        bad_answers: the tries that the fault has made slow, or fail.
    """

    def __init__(self, loop: Loop, name: str, row: Row, requests: Requests, warm_up_s: float) -> None:
        self.loop, self.name, self.requests, self.warm_up_s = loop, name, requests, warm_up_s
        self.front = self.bad_answers = 0
        self.idle: list[_Client] = []
        count = len(requests.at_s)
        self.status, self.took_s, self.reached_bad = [0] * count, [math.inf] * count, [False] * count
        self._tries, self._fault = [0] * count, FAULTS[row.fault]
        self._workers = [Workers(row.workers) for _ in range(SERVERS)]
        self._bad: int | None = None
        self._recent = [0] * SERVERS  # tries in the last `IN_USE_S` before the fault
        self.addresses = [self._listen(server) for server in range(SERVERS)]

    def send(self, number: int, message: bytes) -> None:
        """Send a request over an idle connection, or a new one."""
        with suppress(ConnectionError):  # it stays without an answer
            (self.idle.pop() if self.idle else _Client(self)).send(number, message)

    def work(self, server: int, number: int) -> tuple[float, int]:
        """Give a try to a server; returns the time of its answer, and the status."""
        requests, fault = self.requests, FAULTS["none"]
        if requests.at_s[number] < 0.0:
            self._recent[server] += requests.at_s[number] > -IN_USE_S
        elif server == self._bad_server():
            fault, self.reached_bad[number] = self._fault, True
        luck = requests.luck[number][self._tries[number] % TRIES_MAX]
        self._tries[number] += 1
        duration_s, status = fault.answer(requests.work_s[number], luck, is_search=requests.is_search[number])
        self.bad_answers += fault.hits(luck, is_search=requests.is_search[number])
        return self._workers[server].end_time(time.monotonic(), duration_s), status

    def _bad_server(self) -> int:
        """The server with the fault: `BAD_SERVER`, or the busiest one if that has had under half of its requests.

        A balancer that goes by response times leaves some servers idle by chance, and would win a row by that.
        """
        if self._bad is None:
            recent, addresses = self._recent, self.addresses
            is_used = 2 * SERVERS * recent[BAD_SERVER] >= sum(recent)
            self._bad = BAD_SERVER if is_used else recent.index(max(recent))
            addresses[BAD_SERVER], addresses[self._bad] = addresses[self._bad], addresses[BAD_SERVER]
        return self._bad

    def _listen(self, server: int) -> str:
        listener = socket.create_server(("127.0.0.1", 0), backlog=1024)

        def accept() -> None:
            with suppress(ConnectionError, BlockingIOError):  # the balancer has reset it
                _ServerConnection(self, server, listener.accept()[0])

        self.loop.watch(listener, accept)
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Load:
    """Sends the requests of a row to each of its services.

    Attributes:
        lag_s: by how much the loop was late for each request during the fault.
    """

    def __init__(self, loop: Loop, requests: Requests, services: Sequence[Service], fault_time: float) -> None:
        self._loop, self._requests, self._services, self._fault_time = loop, requests, services, fault_time
        self.lag_s: list[float] = []
        loop.call_at(fault_time + requests.at_s[0], self._send, 0)

    def _send(self, number: int) -> None:
        requests, services, at_s = self._requests, self._services, self._requests.at_s[number]
        lag_s = time.monotonic() - self._fault_time - at_s
        if lag_s > LAG_MAX_S:
            raise OverloadError(f"the loop was {lag_s:.1f} s late: choose fewer --rows, --jobs or --setups")
        if at_s >= 0.0:
            self.lag_s.append(lag_s)
        message = b"%b /%b?%d HTTP/1.1\r\nHost: %b\r\nContent-Length: 0\r\n\r\n" % (
            b"POST" if requests.is_post[number] else b"GET",
            b"search" if requests.is_search[number] else b"item",
            number,
            services[0].name.encode(),
        )
        first = number % len(services)  # so that no setup is always the last
        for service in (*services[first:], *services[:first]):
            if at_s >= -service.warm_up_s:
                service.send(number, message)
        if number + 1 < len(requests.at_s):
            self._loop.call_at(self._fault_time + requests.at_s[number + 1], self._send, number + 1)


def _receive(connection: socket.socket) -> bytes:
    """What has arrived; nothing if the other side has closed the connection."""
    try:
        return connection.recv(4096)
    except OSError:
        return b""


class _ServerConnection:
    """A server's end of a connection. A request without a number is a health check, which always passes."""

    def __init__(self, service: Service, server: int, connection: socket.socket) -> None:
        self._service, self._server, self._connection, self._received = service, server, connection, b""
        service.loop.watch(connection, self._read)

    def _read(self) -> None:
        if not (data := _receive(self._connection)):
            self._service.loop.drop(self._connection)
            return
        self._received += data
        if not self._received.endswith(b"\r\n\r\n"):
            return
        number, self._received = self._received.split(b" ", 2)[1].partition(b"?")[2], b""
        end_time, status = self._service.work(self._server, int(number)) if number else (0.0, 200)
        if end_time < math.inf:
            self._service.loop.call_at(end_time, self._answer, status)

    def _answer(self, status: int) -> None:
        with suppress(OSError):  # the balancer has given up
            self._connection.send(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)


class _Client:
    """A connection to the balancer. It is kept after an answer without a body, as all those of the servers are."""

    def __init__(self, service: Service) -> None:
        self._service, self._connection = service, socket.socket()
        self._number: int | None = None
        self._sent_at, self._received = 0.0, b""
        self._connection.connect(("127.0.0.1", service.front))
        service.loop.watch(self._connection, self._read)

    def send(self, number: int, message: bytes) -> None:
        self._number, self._sent_at, self._received = number, time.monotonic(), b""
        self._connection.send(message)

    def _read(self) -> None:
        service, data = self._service, _receive(self._connection)
        if data and self._number is not None:
            self._received += data.lower()
            if b"\r\n\r\n" not in self._received:
                return
            service.status[self._number] = int(self._received[9:12])
            service.took_s[self._number], self._number = time.monotonic() - self._sent_at, None
            if b"content-length: 0\r" in self._received and b"connection: close" not in self._received:
                service.idle.append(self)
                return
        if self in service.idle:
            service.idle.remove(self)
        service.loop.drop(self._connection)
