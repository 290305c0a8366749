"""The HTTP servers in the pods, and users who keep their own records. All run in one event loop."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import closing, suppress
from enum import StrEnum

from testbed.audit.record import Result
from testbed.simulated.queueing_servers import PATIENCE_S

POD_PORT = 8080
GATEWAY_PORT = 8000
WORK_S = 0.02


class Fault(StrEnum):
    """What a bad pod does with every request, while its probes pass."""

    ERRORS = "errors"
    RESETS = "resets"


class PodServer:
    """Answers at the address of one pod; `fault` returns its present fault."""

    def __init__(self, ip: str, fault: Callable[[], Fault | None]) -> None:
        self._ip = ip
        self._fault = fault
        self._answers = {200: 0, 500: 0}
        self._writers: set[asyncio.StreamWriter] = set()

    async def run(self) -> None:
        """Serve until cancelled."""
        server = await asyncio.start_server(self._serve, self._ip, POD_PORT)
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            for writer in self._writers:
                writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            while answer := await self._answer(await reader.readuntil(b"\r\n\r\n")):
                status, body = answer
                head = f"HTTP/1.1 {status} X\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}"
                writer.write(f"{head}\r\n\r\n{body}".encode())
        self._writers.discard(writer)

    async def _answer(self, request: bytes) -> tuple[int, str] | None:
        if request.startswith(b"GET /metrics"):
            return 200, "".join(f'http_requests_total{{code="{code}"}} {n}\n' for code, n in self._answers.items())
        fault = self._fault()
        if fault is Fault.RESETS:
            return None
        await asyncio.sleep(WORK_S)
        status = 500 if fault else 200
        self._answers[status] += 1
        return status, ""


async def send_requests(host: str, rate: float, seed: int, results: list[Result]) -> None:
    """Send requests through the gateway until cancelled, from many addresses, and note each with its times of day."""
    chance = random.Random(seed)
    due_s = time.time()
    async with asyncio.TaskGroup() as requests:
        while True:
            due_s += chance.expovariate(rate)
            await asyncio.sleep(due_s - time.time())
            requests.create_task(_request(host, f"10.250.{chance.randrange(200)}.7", results))


async def _request(host: str, client: str, results: list[Result]) -> None:
    sent_s = time.time()
    head = b""
    with suppress(OSError, asyncio.IncompleteReadError):
        async with asyncio.timeout(PATIENCE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", GATEWAY_PORT, local_addr=(client, 0))
            with closing(writer):
                writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
                head = await reader.read()
    results.append(Result(sent_s, time.time(), not head.startswith(b"HTTP/1.1 200")))
