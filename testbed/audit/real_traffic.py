"""Runs the servers and clients of a situation on real sockets, in real time."""

import asyncio
import heapq
import math
import random
import re
import time
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from functools import partial

from testbed.audit.record import Result
from testbed.audit.situations import CLIENT_SHARE, SERVER_FAULTS, Affinity, Kind, Situation, session_of
from testbed.simulated.queueing_servers import HEALTHY, PATIENCE_S, Fault

_END = b"\r\n\r\n"
_BROKEN = (OSError, asyncio.IncompleteReadError)


class RealService:
    """The servers of a situation, and its clients. The path of a request tells the server its work and its luck.

    Attributes:
        addresses: of each server, once it listens.
        port: that of the balancer; set before `send_all`.
        started_at: the Unix time of second 0; set before `send_all`.
        results: the clients' records.
        withheld_s: the longest time for which each server got no request without a cookie.
    """

    def __init__(self, name: str, situation: Situation) -> None:
        self.name = name
        self.situation = situation
        self.addresses: dict[str, str] = {}
        self.port = 0
        self.started_at = math.inf
        self.results: list[Result] = []
        self.withheld_s = Counter()
        self._asked_s = dict.fromkeys(situation.names, 0.0)
        self._busy_until_s = {server: [] for server in situation.names}  # of each worker that has a request
        self._cookies: dict[int, str] = {}

    @property
    def now_s(self) -> float:
        return time.time() - self.started_at

    async def listen(self, stack: AsyncExitStack) -> None:
        """Start the servers on loopback; `stack` ends them."""
        for server in self.situation.names:
            listener = await asyncio.start_server(partial(self._serve, server), "127.0.0.1", 0)
            stack.callback(listener.close)
            self.addresses[server] = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

    async def send_all(self) -> None:
        """Send each request at its time, and wait for all results."""
        async with asyncio.TaskGroup() as requests:
            for at_s, work_s, luck, session in sorted(self._requests(), key=lambda request: request[0]):
                await asyncio.sleep(at_s - self.now_s)
                requests.create_task(self._ask(work_s, luck, session))
        for server in self.situation.names:
            self._note_request(server)

    # Clients

    def _requests(self):
        """The time, work, luck and session of each request. A failing client has negative luck."""
        situation, service = self.situation, self.situation.service
        for at_s, work_s, luck in service.requests():
            yield at_s, work_s, luck, session_of(situation, luck)
        chance = random.Random(service.seed)
        for change in (change for change in situation.changes if change.kind is Kind.CLIENT):
            session = session_of(situation, 0.0, change.servers[0]) if service.is_sticky else None
            for _ in range(round(CLIENT_SHARE * service.rate * service.servers * (change.until_s - change.from_s))):
                yield chance.uniform(change.from_s, change.until_s), 0.0, -1.0, session

    async def _ask(self, work_s: float, luck: float, session: int | None) -> None:
        head = f"GET /?{work_s:.4f}&{luck:.4f} HTTP/1.1\r\nHost: {self.name}\r\nConnection: close"
        if session is not None:
            names = self.situation.names
            head += f"\r\nCookie: server={self._cookies.get(session, names[session % len(names)])}"
        sent_s, answer = self.now_s, b""
        with suppress(*_BROKEN):  # which includes a timeout
            async with asyncio.timeout(PATIENCE_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
                with closing(writer):
                    writer.write(head.encode() + _END)
                    answer = await reader.readuntil(_END)
        self.results.append(Result(sent_s, self.now_s, not answer.startswith(b"HTTP/1.1 200")))
        if self.situation.affinity is Affinity.COOKIE and (cookie := re.search(rb"server=(\w+)", answer)):
            self._cookies[session] = cookie[1].decode()

    # Servers

    async def _serve(self, server: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(*_BROKEN, asyncio.CancelledError):
            while status := await self._status(server, await reader.readuntil(_END)):
                writer.write(f"HTTP/1.1 {status} X\r\nContent-Length: 0".encode() + _END)

    async def _status(self, server: str, request: bytes) -> int | None:
        """Work on a request, and return the status of the answer; None to close the connection without one."""
        fault, path = self._fault(server), request.split()[1]
        if path == b"/health":
            return None if fault.is_down else 200
        if b"server=" not in request:
            self._note_request(server)
        work_s, luck = map(float, path.removeprefix(b"/?").split(b"&"))
        if fault.refuses or luck < fault.errors:
            return None if fault.refuses else 500
        workers = math.ceil(self.situation.service.workers * (1.0 - fault.stuck))
        if not workers:
            await asyncio.sleep(6.0 * PATIENCE_S)
            return None
        begin_s, busy = self.now_s, self._busy_until_s[server]
        while len(busy) >= workers:
            begin_s = max(begin_s, heapq.heappop(busy))
        heapq.heappush(busy, end_s := begin_s + fault.times * work_s)
        await asyncio.sleep(end_s + fault.late_s - self.now_s)
        return 200

    def _fault(self, server: str) -> Fault:
        for change in self.situation.changes:
            if server in change.servers and change.from_s <= self.now_s < change.until_s:
                if change.kind is Kind.RESTART:
                    return Fault(refuses=True, is_down=True)
                if change.fault:
                    return SERVER_FAULTS[change.fault]
        return HEALTHY

    def _note_request(self, server: str) -> None:
        self.withheld_s[server] = max(self.withheld_s[server], self.now_s - self._asked_s[server])
        self._asked_s[server] = self.now_s
