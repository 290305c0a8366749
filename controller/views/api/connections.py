"""Accepts the API's connections, with or without TLS, and shares a few threads among their requests."""

import errno
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from waitress.task import ThreadedTaskDispatcher, WSGITask

from controller.config.settings import ApiSettings
from controller.runtime.files import RenewedFile
from controller.runtime.http_server import StrictChannel, StrictServer
from controller.views.api import routes as api_routes
from controller.views.api.routing import JOURNAL_STREAM, PROBED
from controller.views.api.tokens import Role, TokenFile, TokenStatus
from metrics.errors import ConfigInvalidError

READ_BYTES = 65_536  # more than a TLS record, so that no data remains where poll cannot see it


class _NothingYetError(Exception):
    """TLS needs more data."""


class TlsSocket(ssl.SSLSocket):
    """A non-blocking TLS socket that two threads may use.

    The handshake is part of the first reads, so that a client that never finishes it blocks nothing.
    """

    turn: threading.Lock  # OpenSSL forbids reading and writing one connection at the same time

    def recv(self, *args: Any) -> bytes:  # noqa: ANN401 - handed on unread
        """Like `socket.recv`; no OSError if there is no data yet, as waitress would close the connection."""
        try:
            with self.turn:
                return super().recv(*args)
        except ssl.SSLWantReadError:
            raise _NothingYetError from None

    def send(self, *args: Any) -> int:  # noqa: ANN401 - handed on unread
        """Like `socket.send`; BlockingIOError if nothing can be sent yet."""
        try:
            with self.turn:
                return super().send(*args)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError(errno.EWOULDBLOCK, "not yet") from None


def tls_context(settings: ApiSettings) -> Callable[[], ssl.SSLContext] | None:
    """A function that returns the context for a new connection, also after a renewal of the certificate; None for http.

    Raises:
        ConfigInvalidError: a file cannot be used.
    """
    if settings.tls_cert_file is None or settings.tls_key_file is None:
        return None
    cert_file, key_file = settings.tls_cert_file, settings.tls_key_file

    def load() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.sslsocket_class = TlsSocket
        try:
            # An encrypted key is refused, because OpenSSL would ask for its password in the terminal.
            context.load_cert_chain(cert_file, key_file, password="")
        except OSError as error:
            text = f"api.tls_cert_file, api.tls_key_file: {cert_file}, {key_file}: {error}"
            raise ConfigInvalidError("configuration", [text]) from error
        return context

    return RenewedFile(load, cert_file, key_file)


STREAM_PATHS = ("/api/telemetry/stream", JOURNAL_STREAM)
THREADS: Mapping[str, int] = {
    "probe": 2,
    "operator": 6,  # a command may take up to 5 s to be processed
    "stream": 1,  # in addition to one for each stream: one too many is refused immediately
    "reader": 1,
}


CONNECTIONS_APART = 200  # in addition to one for each event stream
IDLE_S = 60
REST_RATIO, REST_MAX_S = 3.0, 1.0  # pause of a reader's thread, relative to its work
BUFFERED_MAX_BYTES = 4 * 2**20  # of an answer, before its thread waits for the client


class _Task(WSGITask):  # type: ignore[misc] # waitress ships no types
    """Allows the application to break its connection, or to keep it open for long."""

    def get_environment(self) -> dict[str, Any]:
        environ: dict[str, Any] = super().get_environment()
        environ[api_routes.ABORT] = self.channel.abort
        environ[api_routes.LONG_LIVED] = self.channel.remove_deadlines
        return environ


class _Channel(StrictChannel):
    """A connection with deadlines."""

    task_class = _Task

    def __init__(self, server: ConnectionServer, sock: socket.socket, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401 - handed on unread
        self.rests = False  # a pause after its request leaves time for the ticks
        self.quiet_since_s = time.monotonic()
        self.long_lived = False
        self._arriving_s: float | None = None
        self._leaving_s: float | None = None
        super().__init__(server, sock, *args, **kwargs)

    @property
    def busy(self) -> bool:
        """Whether a request is complete and its answer not sent yet."""
        return bool(self.requests) or self.total_outbufs_len > 0

    def handle_read(self) -> None:
        """Read available data; waitress calls it."""
        with suppress(_NothingYetError):
            super().handle_read()

    def received(self, data: bytes) -> bool:
        """Add bytes to the current request; see waitress."""
        previous, self._leaving_s = self.request, None  # the sender has processed all of it
        taken: bool = super().received(data)
        if self.request is None:
            self._arriving_s = None
        elif self.request is not previous:
            self._arriving_s = time.monotonic()
        return taken

    def service(self) -> None:
        """Answer one request, in a thread of its group; see waitress."""
        rests, began_s = self.rests, time.monotonic()
        super().service()
        self.quiet_since_s = time.monotonic()
        if rests:
            time.sleep(min(REST_MAX_S, REST_RATIO * (time.monotonic() - began_s)))

    def remove_deadlines(self) -> None:
        """Exempt the connection from deadlines, for an event stream."""
        self.long_lived = True

    def abort(self) -> None:
        """Break the connection, from any thread, and release the thread that is writing to it."""
        self.will_close = True
        connection = self.socket  # None once the server's thread has closed it
        if connection is not None:
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        with suppress(OSError):  # the server may have closed its trigger
            self.server.pull_trigger()
        with self.outbuf_lock:
            self.connected = False
            self.outbuf_lock.notify_all()

    def enforce_deadline(self, now_s: float, deadline_s: float) -> None:
        """Break the connection if a request or an answer takes too long."""
        waiting = self.total_outbufs_len > 0 and not self.long_lived
        self._leaving_s = (self._leaving_s or now_s) if waiting else None
        for since_s in (self._arriving_s, self._leaving_s):
            if since_s is not None and now_s - since_s > deadline_s:
                self.abort()
                return


class _Dispatcher:
    """Passes each request to the threads of its group; replaces waitress' own dispatcher."""

    def __init__(self, readers: ThreadedTaskDispatcher, streams_max: int, tokens: TokenFile) -> None:
        self._tokens = tokens
        self._groups = {group: readers if group == "reader" else ThreadedTaskDispatcher() for group in THREADS}
        for group, threads in self._groups.items():
            threads.set_thread_count(THREADS[group] + (streams_max if group == "stream" else 0))

    def add_task(self, channel: _Channel) -> None:
        """Queue the next request of a connection."""
        request = channel.requests[0]
        path = getattr(request, "path", "")  # an invalid one has none
        if path in PROBED or path in STREAM_PATHS:
            group = "probe" if path in PROBED else "stream"
        else:
            match = self._tokens.find(request.headers.get("AUTHORIZATION", "").partition(" ")[2])
            is_operator = match and match[0].role is Role.OPERATOR and match[1] is TokenStatus.VALID
            group = "operator" if is_operator else "reader"
        channel.rests = group == "reader"
        self._groups[group].add_task(channel)

    def shutdown(self) -> None:
        """End all threads, after their current request."""
        for threads in self._groups.values():
            threads.set_thread_count(0)
        for threads in self._groups.values():
            threads.shutdown(timeout=1)


class ConnectionServer(StrictServer):
    """The server of the API.

    Ordinary readers share one thread, as their answers need computing time: more would only slow the ticks down.

    Every client gets a connection: if there are too many, the longest idle one is closed, first for the address with
    the most. A request must arrive, and an answer must be received, within a total deadline. Answers are buffered, so
    that a thread waits only for a client that lags several MiB behind. The hub drops slow readers of event streams.

    The thread that answers ordinary readers pauses for three times as long as it has worked, so that most of the time
    is available for the ticks, however many requests there are.

    Args:
        application: a WSGI application.
        settings: the section [api] of the configuration.
        port: TCP port, 0 for any free one.
        tokens: used to recognise operators.
        tls: returns the context for each new connection for https; None for http.

    Raises:
        OSError: the address cannot be bound.
    """

    channel_class = _Channel

    def __init__(
        self,
        application: Any,  # noqa: ANN401 - a WSGI application
        settings: ApiSettings,
        port: int,
        tokens: TokenFile,
        tls: Callable[[], ssl.SSLContext] | None,
    ) -> None:
        self._deadline_s = settings.request_deadline_s
        self._connections_max = settings.streams_max + CONNECTIONS_APART
        self._tls = tls
        super().__init__(
            application,
            address=settings.host,
            port=port,
            threads=THREADS["reader"],
            body_bytes_max=settings.body_max_bytes,
            connection_limit=2 * self._connections_max,  # never reached: waitress would refuse new clients
            channel_timeout=IDLE_S,
            cleanup_interval=1,
            outbuf_high_watermark=BUFFERED_MAX_BYTES,
            outbuf_overflow=2**30,  # disables buffering on disk
            recv_bytes=READ_BYTES,
            log_socket_errors=False,
            url_scheme="http" if tls is None else "https",
        )
        self.task_dispatcher: _Dispatcher = _Dispatcher(self.task_dispatcher, settings.streams_max, tokens)

    def maintenance(self, now: float) -> None:
        """Check all connections, about once a second; see waitress."""
        super().maintenance(now)
        now_s = time.monotonic()
        for channel in list(self.active_channels.values()):
            channel.enforce_deadline(now_s, self._deadline_s)

    def accept(self) -> tuple[socket.socket, Any] | None:
        """Accept a connection, over TLS if configured; see waitress."""
        accepted: tuple[socket.socket, Any] | None = super().accept()
        if accepted is None:
            return None
        self._make_room()
        if self._tls is None:
            return accepted
        plain, address = accepted
        plain.settimeout(0.0)
        connection = self._tls().wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
        connection.turn = threading.Lock()  # type: ignore[attr-defined] # the context creates a `TlsSocket`
        return connection, address

    def abort_all(self) -> None:
        """Break every connection."""
        for channel in list(self.active_channels.values()):
            channel.abort()

    def _make_room(self) -> None:
        """If there are too many connections, break one: not a busy one, of the address with the most."""
        if len(self.active_channels) < self._connections_max:
            return
        leaving = [
            channel for channel in self.active_channels.values() if not (channel.long_lived or channel.will_close)
        ]
        crowd = Counter(channel.addr[0] for channel in leaving)
        oldest = min(
            leaving, key=lambda channel: (channel.busy, -crowd[channel.addr[0]], channel.quiet_since_s), default=None
        )
        if oldest is not None:
            oldest.abort()
