"""The HTTP API of a running daemon: its server, and the Flask application with the checks that all requests pass.

Every request passes the same checks in the same order: the client's rate limit, the access rule of the route, the
validation of its content. All answers have the same headers. Every error is JSON (`{"status": "error", "message": …}`)
without traceback and secrets. Refused requests are counted, and the daemon journals the counts. An embedded plant's
routes are added, so that the API answers like that plant's server; `/livez` is the daemon's own.

`stop` ends open streams first, then everything else, without waiting for clients.
"""

from __future__ import annotations

import errno
import gzip
import json
import logging
import socket
import ssl
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from flask import Blueprint, Flask, Response, g, request
from waitress.task import ThreadedTaskDispatcher, WSGITask
from werkzeug.exceptions import HTTPException, NotFound

from controller.config.settings import ApiSettings
from controller.system.files import RenewedFile
from controller.system.http_server import StrictChannel, StrictServer
from controller.system.suggestions import did_you_mean, nearest
from controller.views.api import routes as api_routes, telemetry
from controller.views.api.auth import FILE, READING, Access, ApiError, Role, TokenFile, TokenStatus, is_loopback
from controller.views.api.port import Port
from controller.views.api.routing import JOURNAL_STREAM, JSON_TYPE, PROBED, Routes, error
from controller.views.api.stream import StreamHub
from metrics.errors import AddressInUseError, ConfigInvalidError, NotPermittedError, StoreFailedError
from metrics.store.frame_stream import Frame

_log = logging.getLogger(f"iace.{__name__}")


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
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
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


CLIENTS_MAX = 10_000
COST_S = 0.002  # of processor time; about as much as a small request


class RateLimit:
    """Requests by client; safe to share between threads.

    The longest idle client is removed first; its bucket is full by then, unless there were more than `CLIENTS_MAX`
    others in the meantime.

    A request takes one token in advance, and afterwards more by its cost: one for each `COST_S` of computing. So a
    client with expensive requests may send fewer of them.

    Args:
        rate_per_s: requests per second on average.
        burst: number of requests without a pause.
        clock: monotonic seconds.
    """

    def __init__(self, rate_per_s: float, burst: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._rate_per_s = rate_per_s
        self._burst = burst
        self._clock = clock
        self._lock = threading.Lock()
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def wait_s(self, client: str) -> float:
        """Count a request and return 0 if it is allowed; else return the seconds to wait."""
        with self._lock:
            now_s = self._clock()
            tokens, at_s = self._buckets.pop(client, (self._burst, now_s))
            tokens = min(self._burst, tokens + (now_s - at_s) * self._rate_per_s)
            passes = tokens >= 1.0
            self._buckets[client] = (tokens - 1.0 if passes else tokens, now_s)
            if len(self._buckets) > CLIENTS_MAX:
                self._buckets.popitem(last=False)
            return 0.0 if passes else (1.0 - tokens) / self._rate_per_s

    def charge(self, client: str, computed_s: float) -> None:
        """Subtract the cost of a request above its first token; the debt is at most one burst."""
        with self._lock:
            tokens, at_s = self._buckets.get(client, (self._burst, self._clock()))
            self._buckets[client] = (max(-self._burst, tokens - max(0.0, computed_s / COST_S - 1.0)), at_s)


STREAM = "iace_stream"
_SECURE_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
}
_TLS_HEADERS = {"Strict-Transport-Security": "max-age=31536000"}
_CORS_HEADERS = {
    "Access-Control-Allow-Methods": "GET, POST",
    "Access-Control-Allow-Headers": "Authorization, Content-Type, Idempotency-Key, If-None-Match, Last-Event-ID",
    "Access-Control-Expose-Headers": "ETag",
    "Access-Control-Max-Age": "600",
}

_COMPRESSED_MIN_BYTES = 1024
_PATH_MAX = 80  # characters of a path that are compared with the routes


def create_app(port: Port, settings: ApiSettings, tokens: TokenFile, qecs_blueprint: Blueprint | None = None) -> Flask:
    """The application.

    Start and stop its event stream, `app.extensions[STREAM]`, with the server.

    Args:
        port: the running daemon.
        settings: the section [api] of the configuration.
        tokens: the clients' tokens with their roles.
        qecs_blueprint: the routes of an embedded plant.
    """
    app = Flask("iace", static_folder=None, template_folder=str(Path(__file__).parent))
    app.config["MAX_CONTENT_LENGTH"] = settings.body_max_bytes
    app.config["PROVIDE_AUTOMATIC_OPTIONS"] = False
    app.url_map.merge_slashes = False  # a redirect would repeat the request's content
    app.url_map.strict_slashes = False

    def encode(frame: Frame) -> str:
        data = telemetry.current(frame, port.catalogue, port.calendar)
        return json.dumps(data, separators=(",", ":"), allow_nan=False)

    hub = app.extensions[STREAM] = StreamHub(port.telemetry, encode, settings.streams_max)
    routes = Routes(app)
    access = Access(tokens, settings.anonymous_read)
    _add_limit(app, access, settings)
    _add_gates(app, routes, access, settings)
    _add_errors(app, port)
    app.after_request(_economical)
    api_routes.add_routes(routes, port, hub, access)
    if qecs_blueprint is not None:
        app.register_blueprint(qecs_blueprint)
    return app


def _add_limit(app: Flask, access: Access, settings: ApiSettings) -> None:
    """Limit each client's requests, by number and by cost."""
    limit = RateLimit(settings.rate_per_s, settings.burst)

    @app.before_request
    def count() -> None:
        if request.path in PROBED:
            return
        g.client, g.began_s = access.client(request.environ), time.thread_time()
        wait_s = limit.wait_s(g.client)
        if wait_s > 0:
            text = "too many requests, or too costly ones (api.rate_per_s, api.burst); slow down"
            raise ApiError(429, text, reason="rate limit", retry_after_s=int(wait_s) + 1)

    @app.teardown_request
    def charge(_error: BaseException | None) -> None:
        if "client" in g:
            limit.charge(g.client, time.thread_time() - g.began_s)


def _add_gates(app: Flask, routes: Routes, access: Access, settings: ApiSettings) -> None:
    origins = frozenset(settings.cors_origins)
    headers = _SECURE_HEADERS | (_TLS_HEADERS if settings.tls_cert_file is not None else {})

    @app.before_request
    def admit() -> Response | None:
        if request.method == "OPTIONS" and request.headers.get("Origin") in origins:
            return Response(status=HTTPStatus.NO_CONTENT)
        if request.routing_exception is None:
            rule = routes.rules.get(request.endpoint or "")
            g.principal = access.admit(rule, request.environ)
            g.admitted = partial(access.admits, rule, request.environ)
        return None

    @app.after_request
    def secure(response: Response) -> Response:
        for name, value in headers.items():
            response.headers.setdefault(name, value)
        origin = request.headers.get("Origin")
        if origins:
            response.headers.add("Vary", "Origin")
        if origin in origins:
            response.headers.update({"Access-Control-Allow-Origin": str(origin), **_CORS_HEADERS})
        return response


def _economical(response: Response) -> Response:
    """Answer 304 to a client that has this JSON already, and compress a long answer if the client accepts that."""
    if request.method not in READING or response.status_code != HTTPStatus.OK or response.mimetype != JSON_TYPE:
        return response
    response.add_etag(weak=True)  # the same for both encodings
    response.vary.add("Accept-Encoding")
    if request.if_none_match.contains_weak(response.get_etag()[0] or ""):
        response.status_code = HTTPStatus.NOT_MODIFIED
    elif request.accept_encodings["gzip"] and len(body := response.get_data()) >= _COMPRESSED_MIN_BYTES:
        response.set_data(gzip.compress(body, compresslevel=1))
        response.content_encoding = "gzip"
    return response


def _add_errors(app: Flask, port: Port) -> None:
    @app.errorhandler(ApiError)
    def refused(refusal: ApiError) -> Response:
        if refusal.counted is not None:
            port.refuse_request(refusal.counted)
        return error(refusal.status, refusal.message, refusal.fields, refusal.headers)

    @app.errorhandler(HTTPException)
    def wrong(exception: HTTPException) -> Response:
        status = exception.code or HTTPStatus.INTERNAL_SERVER_ERROR
        allowed = exception.get_response().headers.get("Allow") if status == HTTPStatus.METHOD_NOT_ALLOWED else None
        text = exception.description or exception.name
        if text == NotFound.description:
            paths = [rule.rule for rule in app.url_map.iter_rules() if not rule.arguments]
            suggestion = did_you_mean(nearest(request.path[:_PATH_MAX], paths)) or ";"
            text = f"there is no such route{suggestion} GET /docs lists all"
        return error(status, text, headers={"Allow": allowed} if allowed else None)

    @app.errorhandler(StoreFailedError)
    @app.errorhandler(NotPermittedError)
    def unreadable(failure: Exception) -> Response:
        _log.warning("%s %s: %s", request.method, request.path, failure)
        text = "the requested data cannot be read at the moment; the daemon's log says why"
        return error(HTTPStatus.SERVICE_UNAVAILABLE, text, headers={"Retry-After": "5"})

    @app.errorhandler(Exception)
    def unexpected(failure: Exception) -> Response:
        _log.error("%s %s failed", request.method, request.path, exc_info=failure)
        return error(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error; the daemon's log says more")


@runtime_checkable
class HasRoutes(Protocol):
    """A governed system in this process that has its own HTTP API."""

    def routes(self) -> Blueprint:
        """Return its routes."""


class ApiServer:
    """The API of one daemon.

    Args:
        port: the running daemon.
        settings: the section [api] of the configuration.
        data_dir: the directory with the tokens.
        host: the cluster behind an embedded plant, whose own routes are added.
    """

    def __init__(self, port: Port, settings: ApiSettings, data_dir: Path, host: object | None = None) -> None:
        self._settings = settings
        self._tokens = TokenFile(data_dir / FILE)
        routes = host.routes() if isinstance(host, HasRoutes) else None
        self._app = create_app(port, settings, self._tokens, routes)
        self._hub: StreamHub = self._app.extensions[STREAM]
        self._server: ConnectionServer | None = None
        self._thread: threading.Thread | None = None

    def start(self, port: int | None = None) -> int:
        """Bind the port and start answering; returns the port.

        Args:
            port: overrides the configured one; 0 chooses any free one.

        Raises:
            AddressInUseError: the address is not free, or not on this machine.
            ConfigInvalidError: it cannot be bound for another reason, or a TLS file cannot be used.
        """
        settings = self._settings
        requested = settings.port if port is None else port
        tls = tls_context(settings)
        try:
            self._server = ConnectionServer(self._app, settings, requested, self._tokens, tls)
        except (OSError, ValueError) as error:
            is_taken = isinstance(error, OSError) and error.errno in (errno.EADDRINUSE, errno.EADDRNOTAVAIL)
            raise (AddressInUseError if is_taken else ConfigInvalidError)(
                "configuration", [f"api.host, api.port: {settings.host}:{requested} cannot be bound: {error}"]
            ) from error
        self._warn()
        self._tokens.admit_owner(self._server.port)
        self._hub.start()
        self._thread = threading.Thread(target=self._server.run, name="iace-api", daemon=True)
        self._thread.start()
        return self._server.port

    @property
    def url(self) -> str:
        """The address of the running server."""
        if self._server is None:
            raise RuntimeError("the API has not been started")
        return self._settings.url_at(self._settings.host, self._server.port)

    def stop(self) -> None:
        """Stop the server within a second; may be called twice."""
        server, self._server = self._server, None
        if server is None or self._thread is None:
            return
        self._hub.stop()
        server.stop()
        server.abort_all()
        self._thread.join(timeout=1.0)

    def _warn(self) -> None:
        settings = self._settings
        if is_loopback(settings.host):
            return
        lacking = [
            text
            for lacks, text in (
                (settings.tls_cert_file is None, "TLS (api.tls_cert_file), so that tokens are sent unencrypted"),
                (not self._tokens.any(), "tokens (iace token create)"),
                (settings.anonymous_read is True, "authentication for reading (api.anonymous_read)"),
            )
            if lacks
        ]
        if lacking:
            _log.warning(
                "THE API IS OPEN TO THE NETWORK on %s WITHOUT %s", settings.host, " and without ".join(lacking)
            )
