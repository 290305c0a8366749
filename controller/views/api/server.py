"""The HTTP API of a running daemon: its server, and the Flask application with the checks that all requests pass.

Every request passes the same checks in the same order: the client's rate limit, the access rule of the route, the
validation of its content. All answers have the same headers. Every error is JSON (`{"status": "error", "message": …}`)
without traceback and secrets. Refused requests are counted, and the daemon journals the counts. An embedded plant's
routes are added, so that the API answers like that plant's server; `/livez` is the daemon's own.

`stop` ends open streams first, then everything else, without waiting for clients.
"""

import errno
import gzip
import json
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Protocol, runtime_checkable
from urllib.parse import quote

from flask import Blueprint, Flask, Response, g, request
from werkzeug.exceptions import HTTPException, NotFound

from controller.config.settings import ApiSettings
from controller.runtime.suggestions import did_you_mean, nearest
from controller.views.api import routes as api_routes, telemetry
from controller.views.api.auth import READING, Access, ApiError, has_token, is_loopback
from controller.views.api.connections import ConnectionServer, tls_context
from controller.views.api.port import Port
from controller.views.api.routing import JSON_TYPE, PROBED, Json, Routes, error, success
from controller.views.api.stream import StreamHub
from controller.views.api.tokens import FILE, OWNER_HEADER, TokenFile
from metrics.errors import AddressInUseError, ConfigInvalidError, NotPermittedError, StoreFailedError
from metrics.store.frame_stream import Frame

_log = logging.getLogger(f"iace.{__name__}")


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
        data = telemetry.current(
            frame, port.catalogue, port.calendar, port.outdated(), is_damaged=port.is_ledger_damaged()
        )
        return json.dumps(data, separators=(",", ":"), allow_nan=False)

    hub = StreamHub(port.telemetry, encode, settings.streams_max, lambda: port.outdated() is not None)
    app.extensions[STREAM] = hub
    access = Access(tokens, settings.anonymous_read)
    routes = Routes(app, partial(_answer_query, port, access))
    _add_limit(app, access, settings)
    _add_gates(app, routes, access, settings)
    _add_errors(app, port)
    app.after_request(_economical)
    api_routes.add_routes(routes, port, hub, access)
    if qecs_blueprint is not None:
        app.register_blueprint(qecs_blueprint)
    return app


def _answer_query(port: Port, access: Access, answer: Json) -> Response:
    """Answer a client without a token with nothing personal, and say where the owner's commands find their token."""
    if has_token(request.environ):
        return success(answer)
    public_answer = port.personal_texts().hidden_in(answer)
    response = success(public_answer)
    if public_answer != answer and (path := access.owner_path(request.environ)):
        response.headers[OWNER_HEADER] = quote(str(path))
    return response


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
        self._tokens.admit_owner(self._server.port, settings.local_url(self._server.port))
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
