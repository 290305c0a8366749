"""Small web servers that Prometheus can scrape, with faults that can be switched on and off at any time.

    python fleet_servers.py --port 8100 --seconds 600 shop=10

One process runs all of them, each at a free loopback port. A server answers any path after a random time, /database
also waits for a shared slow database, /metrics returns its counters, and /health returns 200 whatever the fault, which
makes it a grey failure. `--port` accepts one JSON object per line, {"fleet": "shop", "server": "s3", "fault":
{"delay_s": 0.15}}, and answers with the address of every server. Without a server the fault applies to the whole fleet,
and without a fault nothing changes.
"""

import argparse
import asyncio
import contextlib
import json
import math
import random
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics, generate_latest

SERVERS_MAX = 100
SECONDS_MAX = 7200.0
MEDIAN_S = 0.02  # of a healthy answer
SPREAD = 0.5  # standard deviation of its logarithm
ERROR_SHARE = 0.001  # every server has some errors
HANG_MAX_S = 30.0
DATABASE_S = 0.2  # duration of a database query


@dataclass(frozen=True, slots=True)
class Fault:
    """A server's fault.

    Attributes:
        delay_s: added to the duration of each answer.
        error_share: the share of requests that it answers immediately with 500.
        hangs: it does not answer until this ends, or for `HANG_MAX_S`.
        down: it refuses connections; afterwards its counters restart at 0.
    """

    delay_s: float = 0.0
    error_share: float = ERROR_SHARE
    hangs: bool = False
    down: bool = False


HEALTHY = Fault()
SLOW = Fault(delay_s=0.15)
SOME_ERRORS = Fault(error_share=0.05)
MANY_ERRORS = Fault(error_share=0.3)
ONLY_ERRORS = Fault(error_share=1.0)
HANGING = Fault(hangs=True)
DOWN = Fault(down=True)


class Metrics:
    """A server's counters since its start, with common names of metrics."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        self.requests = Counter("http_requests", "Requests by status.", ["code"], registry=self._registry)
        self.latency = Histogram("http_request_duration_seconds", "Time to an answer.", registry=self._registry)
        self.in_flight = Gauge("http_requests_in_flight", "Requests without an answer yet.", registry=self._registry)
        started = Gauge("process_start_time_seconds", "When the server was started.", registry=self._registry)
        started.set_to_current_time()

    def text(self) -> bytes:
        """The metrics in the format of Prometheus."""
        return generate_latest(self._registry)


class Server:
    """One server.

    Args:
        name: its name in the header X-Server.
        number: from 1 on; determines its random seed and its speed, since machines differ.

    Attributes:
        address: "127.0.0.1:port"; it stays the same over restarts.
    """

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self._random = random.Random(number)
        self._pace = 0.85 + 0.03 * (number % 10)
        self._fault = HEALTHY
        self._well = asyncio.Event()  # set unless it hangs
        self._well.set()
        self._metrics = Metrics()
        self._connections: set[asyncio.StreamWriter] = set()
        self._socket = reserve_port()
        self._port = self._socket.getsockname()[1]
        self.address = f"127.0.0.1:{self._port}"

    async def start(self) -> None:
        """Accept connections."""
        self._metrics = Metrics()
        self._listener = await asyncio.start_server(self._serve, sock=self._socket)

    def stop(self) -> None:
        """Refuse connections, and break those that are open."""
        self._listener.close()
        self._socket = reserve_port(self._port)
        for connection in self._connections:
            connection.transport.abort()

    async def suffer(self, fault: Fault) -> None:
        """Have this fault from now on, instead of the one before."""
        if fault.down and not self._fault.down:
            self.stop()
        elif self._fault.down and not fault.down:
            await self.start()
        self._fault = fault
        (self._well.clear if fault.hangs else self._well.set)()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        try:
            while request := await reader.readuntil(b"\r\n\r\n"):
                status, body = await self._answer(request.split()[1])
                head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\nX-Server: {self.name}\r\n"
                writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
                await writer.drain()
        except OSError, EOFError, IndexError, asyncio.LimitOverrunError:
            pass  # the client has disconnected, or does not speak HTTP
        finally:
            self._connections.discard(writer)
            writer.close()

    async def _answer(self, path: bytes) -> tuple[str, bytes]:
        if path == b"/health":
            return "200 OK", b"green\n"
        if path == b"/metrics":
            return "200 OK", self._metrics.text()
        metrics, began_s = self._metrics, time.monotonic()
        with metrics.in_flight.track_inprogress():
            failed = await self._work()
            if path == b"/database":
                await asyncio.sleep(DATABASE_S)
        metrics.latency.observe(time.monotonic() - began_s)
        metrics.requests.labels("500" if failed else "200").inc()
        return ("500 Internal Server Error", b"sorry\n") if failed else ("200 OK", b"hello\n")

    async def _work(self) -> bool:
        """Process a request; return whether it fails."""
        if self._fault.hangs:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._well.wait(), HANG_MAX_S)
        if self._random.random() < self._fault.error_share:
            return True
        await asyncio.sleep(self._pace * self._random.lognormvariate(math.log(MEDIAN_S), SPREAD) + self._fault.delay_s)
        return False


def reserve_port(port: int = 0) -> socket.socket:
    """Return a socket that reserves this loopback port, or a free one for 0, while it is open.

    It refuses connections. Linux does not assign the port to sockets that ask for any free port, but a server that asks
    for this one can listen on it.
    """
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", port))
    return reserved


async def serve(fleets: Mapping[str, int], port: int, seconds: float) -> None:
    """Run so many servers for each fleet, named s1, s2 and so on, for so long."""
    servers = {fleet: {f"s{n}": Server(f"s{n}", n) for n in range(1, count + 1)} for fleet, count in fleets.items()}
    for fleet in servers.values():
        for server in fleet.values():
            await server.start()

    async def control(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            while line := await reader.readline():
                order = json.loads(line)
                if "fault" in order:
                    fleet = servers[order["fleet"]]
                    for name in [order["server"]] if order.get("server") else fleet:
                        await fleet[name].suffer(Fault(**order["fault"]))
                addresses = {name: {s.name: s.address for s in fleet.values()} for name, fleet in servers.items()}
                writer.write(json.dumps(addresses).encode() + b"\n")
                await writer.drain()

    async with await asyncio.start_server(control, "127.0.0.1", port):
        await asyncio.sleep(seconds)


def main() -> None:
    """Run the servers given on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, required=True, help="where faults are switched")
    parser.add_argument("--seconds", type=float, required=True, help=f"how long, at most {SECONDS_MAX:.0f}")
    parser.add_argument("fleets", nargs="+", metavar="NAME=SERVERS", help=f"at most {SERVERS_MAX} servers in all")
    options = parser.parse_args()
    fleets = {name: int(count) for name, count in (fleet.split("=") for fleet in options.fleets)}
    if sum(fleets.values()) > SERVERS_MAX or not 0 < options.seconds <= SECONDS_MAX:
        parser.error(f"expected at most {SERVERS_MAX} servers for at most {SECONDS_MAX:.0f} s")
    disable_created_metrics()
    asyncio.run(serve(fleets, options.port, options.seconds))


if __name__ == "__main__":
    main()
