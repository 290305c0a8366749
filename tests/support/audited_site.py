"""The servers and clients of an ordinary site, which record what they did, for the audit of access logs.

Each path is one situation, such as /broken. Requests are numbered, and a fault hits the first try of each odd one. So
the records do not depend on the server that a balancer chooses. The few frames of HTTP/2 that gRPC needs are written
here, and a call says in its message what it is, so no header has to be decoded.
"""

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from testbed.real.real_servers import free_port
from testbed.real.waiting import PATIENCE_S

REQUESTS = 6  # of each path
LONG_S = 5.5  # of a WebSocket, a stream, a long poll and a slow upload
FAILED_TRY_S = 0.8  # of a try that the balancer repeats
TIMEOUT_S = 4  # the balancer's, only for /timeout and /stalled
HOST = "shop.example"
WEB, RPC, SORRY, AUTH, GONE = ("web1", "web2", "web3"), ("rpc1", "rpc2"), "sorry1", "auth1", "gone1"
GOOD, FAILED, BROKEN, CANCELLED = "good", "failed", "broken off", "cancelled"

DATA, HEADERS, RESET, SETTINGS, PING = 0, 1, 3, 4, 6
END_STREAM, ACK, END_HEADERS = 1, 1, 4
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
GRPC_STATUSES = {"/shop.Cart/Find": "5", "/shop.Cart/Get": "14", "/shop.Cart/List": "13"}  # of odd calls


@dataclass
class Try:
    """What a server did with a request; `outcome` is empty until it has ended."""

    path: str
    number: int
    server: str
    outcome: str = ""
    took_s: float = 0.0


@dataclass(frozen=True)
class Visit:
    """What a client got; the status is 0 if it has none, or was not decoded."""

    path: str
    number: int
    status: int
    took_s: float


class Site:
    """The servers at `addresses`, with their records in `tries`, and the clients, with theirs in `visits`."""

    def __init__(self):
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in (*WEB, *RPC, SORRY, AUTH, GONE)}
        self.tries: list[Try] = []
        self.visits: list[Visit] = []
        self._with_status = set()  # the path and number of each request whose answer has begun

    @asynccontextmanager
    async def serving(self):
        """Run the servers, except `GONE`, which refuses connections."""
        connections = set()

        async def serve(name, reader, writer):
            connections.add(asyncio.current_task())
            try:
                with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                    await (self._serve_calls if name in RPC else self._serve_request)(name, reader, writer)
            finally:
                writer.close()

        listeners = [
            await asyncio.start_server(partial(serve, name), *address.split(":"))
            for name, address in self.addresses.items()
            if name != GONE
        ]
        try:
            yield
        finally:
            for listener in listeners:
                listener.close()
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections)

    async def visit(self, paths, port, http2_port):
        """Request each path, and wait until the servers have finished too."""
        async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as clients:
            for number in range(REQUESTS, 3 * REQUESTS):  # the site has had ordinary requests before
                await self._visit("/page", number, port)
            for path in paths:
                clients.create_task(self._visit_path(path, http2_port if _needs_http2(path) else port))
        await _until(lambda: all(attempt.outcome for attempt in self.tries))

    async def _visit_path(self, path, port):
        if path in {"/cached", "/limited"}:  # the first request decides what the others get
            for number in range(REQUESTS):
                await self._visit(path, number, port)
        else:
            await asyncio.gather(*(self._visit(path, number, port) for number in range(REQUESTS)))

    async def _visit(self, path, number, port):
        start_time = time.monotonic()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            status = await (self._call if _needs_http2(path) else self._request)(path, number, reader, writer)
        finally:
            writer.close()
        self.visits.append(Visit(path, number, status, time.monotonic() - start_time))

    def _has_arrived(self, path, number):
        return any((attempt.path, attempt.number) == (path, number) for attempt in self.tries)

    async def _request(self, path, number, reader, writer):
        """Send a request of HTTP/1.1, and return the status of its answer."""
        method = "POST" if path.startswith("/upload") else "GET"
        head = f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nX-Visit: {path} {number}\r\n"
        if path == "/socket":
            head += "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            head += "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
        elif method == "POST":
            head += "Content-Length: 4\r\n"
        writer.write(f"{head}\r\n".encode())
        if method == "POST":
            writer.write(b"up")
        if path in {"/cancelled", "/upload-left"}:
            await _until(lambda: self._has_arrived(path, number))
            return 0
        if method == "POST":
            await asyncio.sleep(LONG_S)
            writer.write(b"ld")
        status = 0
        with suppress(ConnectionError, asyncio.IncompleteReadError):  # the answer was broken off
            first_line, headers = await _read_head(reader)
            status = int(first_line.split()[1])
            self._with_status.add((path, number))
            if path in {"/socket", "/stream-left"}:
                await asyncio.sleep(LONG_S)
            elif "content-length" in headers:
                await reader.readexactly(int(headers["content-length"]))
            else:
                await reader.readuntil(b"0\r\n\r\n")
        return status

    async def _call(self, path, number, reader, writer):
        """Send a request of HTTP/2, and wait for its end or cancel it."""
        is_grpc = path.startswith("/shop.")
        headers = {":method": "POST" if is_grpc else "GET", ":scheme": "http", ":path": path, ":authority": HOST}
        headers |= {"content-type": "application/grpc", "te": "trailers"} if is_grpc else {}
        headers["x-visit"] = f"{path} {number}"
        writer.write(PREFACE + _frame(SETTINGS, 0, 0) + _headers(1, headers, is_last=not is_grpc))
        if is_grpc:
            writer.write(_frame(DATA, END_STREAM, 1, _message(f"{path} {number}")))
        if path in {"/cancelled-http2", "/shop.Cart/Cancel"}:
            await _until(lambda: self._has_arrived(path, number))
            writer.write(_frame(RESET, 0, 1, (8).to_bytes(4)))  # CANCEL
            await _until(lambda: all(attempt.outcome for attempt in self.tries if attempt.path == path))
            return 0
        async for kind, flags, _, _ in _frames(reader, writer):
            if kind == RESET or (kind in {DATA, HEADERS} and flags & END_STREAM):
                break
        return 0

    async def _serve_request(self, server, reader, writer):
        _, headers = await _read_head(reader)
        if "x-visit" not in headers or server == AUTH:  # not a try of a page
            writer.write(_answer(200))
            return
        path, number = headers["x-visit"].split()
        is_faulty = int(number) % 2 == 1 and not self._has_arrived(path, int(number))
        attempt = Try(path, int(number), server)
        self.tries.append(attempt)
        start_time = time.monotonic()
        has_status = partial(self._with_status.__contains__, (path, int(number)))
        attempt.outcome = await _respond(path, reader, writer, has_status, is_faulty=is_faulty)
        attempt.took_s = time.monotonic() - start_time

    async def _serve_calls(self, server, reader, writer):
        await reader.readexactly(len(PREFACE))
        writer.write(_frame(SETTINGS, 0, 0))
        waiting = {}  # by stream, the calls that clients will cancel
        try:
            async for kind, _, stream, payload in _frames(reader, writer):
                if kind == RESET and stream in waiting:
                    waiting.pop(stream).outcome = CANCELLED
                elif kind == DATA and payload:
                    path, number = payload[5:].decode().split()
                    attempt = Try(path, int(number), server)
                    self.tries.append(attempt)
                    if path == "/shop.Cart/Cancel":
                        waiting[stream] = attempt
                    else:
                        attempt.outcome = _respond_to_call(attempt, stream, writer)
        finally:
            for attempt in waiting.values():
                attempt.outcome = CANCELLED


async def _respond(path, reader, writer, has_status, *, is_faulty):  # noqa: C901, PLR0911, PLR0912 - a case for each situation
    """Act as a web server does for this path, and return the outcome; `has_status` says if the client has that."""
    match path:
        case "/missing":
            writer.write(_answer(404))
        case "/cached":
            writer.write(_answer(200, "Cache-Control: public, max-age=3600\r\n"))
        case "/error" | "/error-page" | "/fallback" | "/protected" if is_faulty:
            writer.write(_answer(500))
            return FAILED
        case "/retried-error" if is_faulty:
            await asyncio.sleep(FAILED_TRY_S)
            writer.write(_answer(503))
            return FAILED
        case "/reset" | "/retried-reset" if is_faulty:
            await asyncio.sleep(FAILED_TRY_S)
            return FAILED
        case "/broken" | "/broken-stream" if is_faulty:
            writer.write(_STREAM + _EVENT if path == "/broken-stream" else _answer(200, size=100_000)[:-1000])
            await _until(has_status)
            return BROKEN
        case "/stalled":
            writer.write(_answer(200, size=100_000)[:-1000])
            await _closed(reader)
            return BROKEN
        case "/timeout":
            await _closed(reader)
            return FAILED
        case "/cancelled" | "/cancelled-http2" | "/upload-left":
            await _closed(reader)
            return CANCELLED
        case "/socket":
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
            writer.write(b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n")
            await _closed(reader)
        case "/stream":
            writer.write(_STREAM + _EVENT)
            await asyncio.sleep(LONG_S)
            writer.write(_EVENT + b"0\r\n\r\n")
        case "/stream-left":
            writer.write(_STREAM)
            client_left = asyncio.create_task(_closed(reader))
            while not client_left.done():  # some balancers notice a client's absence only when they write
                writer.write(_EVENT)
                await asyncio.wait([client_left], timeout=0.2)
        case "/poll":
            await asyncio.sleep(LONG_S)
            writer.write(_answer(200))
        case "/upload":
            await reader.readexactly(4)
            writer.write(_answer(200))
        case _:
            writer.write(_answer(200))
    return GOOD


def _respond_to_call(attempt, stream, writer):
    """Answer a call of gRPC, and return the outcome. Only List sends its error after a message."""
    status = GRPC_STATUSES[attempt.path] if attempt.number % 2 else "0"
    head = {":status": "200", "content-type": "application/grpc"}
    if status == "0" or attempt.path == "/shop.Cart/List":
        writer.write(_headers(stream, head, is_last=False) + _frame(DATA, 0, stream, _message("ok")))
        head = {}
    writer.write(_headers(stream, head | {"grpc-status": status}, is_last=True))
    return GOOD if status in {"0", "5"} else FAILED  # NOT_FOUND is the caller's mistake


_STREAM = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nX-Accel-Buffering: no\r\n"
    b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
)
_EVENT = b"9\r\ndata: x\n\n\r\n"


def _needs_http2(path):
    return path.startswith("/shop.") or path.endswith("-http2")


def _answer(status, headers="", size=2):
    date = time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime())
    head = f"HTTP/1.1 {status} X\r\nDate: {date}\r\nContent-Length: {size}\r\nConnection: close\r\n{headers}\r\n"
    return head.encode() + b"x" * size


async def _read_head(reader):
    first_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    return first_line, {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}


async def _closed(reader):
    with suppress(ConnectionError):
        await reader.read()


async def _until(is_reached):
    async with asyncio.timeout(PATIENCE_S):
        while not is_reached():  # noqa: ASYNC110 - the condition spans the records of several tasks
            await asyncio.sleep(0.02)


def _frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _headers(stream, headers, *, is_last):
    """A frame with each header as a literal of HPACK, without an index."""
    block = b"".join(
        bytes([0, len(name), *name.encode(), len(value), *value.encode()]) for name, value in headers.items()
    )
    return _frame(HEADERS, END_HEADERS | (END_STREAM if is_last else 0), stream, block)


def _message(text):
    return b"\0" + len(text).to_bytes(4) + text.encode()


async def _frames(reader, writer):
    """Yield the kind, flags, stream and payload of each frame, and acknowledge those that need it."""
    while True:
        head = await reader.readexactly(9)
        kind, flags = head[3:5]
        payload = await reader.readexactly(int.from_bytes(head[:3]))
        if kind in {SETTINGS, PING} and not flags & ACK:
            writer.write(_frame(kind, ACK, 0, payload if kind == PING else b""))
        yield kind, flags, int.from_bytes(head[5:]), payload
