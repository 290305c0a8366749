"""The controller's only HTTP client: sends requests with a total deadline.

The deadline covers name resolution, connecting, TLS, the request and the whole answer, so a server that sends a byte a
second, or hangs in its headers, takes no more time than a silent server. Sockets only limit each single operation, so
every request runs in a thread, which is abandoned at the deadline. Answers are limited in size, and redirects are not
followed. The proxy of the environment is used, see `endpoint.py`.

One connection is kept open and reused. The server may close it just as a request is sent, and then it is unknown
whether the request was read: a repeatable request is sent again on a new connection, other requests are never sent on a
used connection. The caller says which requests are repeatable, and interprets the answers.
"""

import http.client
import os
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass

from controller.runtime.clock import left_s
from controller.runtime.endpoint import Endpoint, Headers, Token, checked_token, proxy_for
from metrics.errors import PlantUnavailableError
from metrics.time_text import duration
from metrics.tls_trust import trust_context

ANSWER_MAX_BYTES = 64 * 1024 * 1024
_LINE_MAX_BYTES = 1024 * 1024
_CLOSED_BY_SERVER = (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError)

_Request = tuple[str, str, bytes | None, Mapping[str, str]]  # method, path, body, headers


@dataclass(frozen=True, slots=True)
class Answer:
    """A server's answer: the HTTP status, the headers by lower-case name, and the body."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class NoAnswerError(PlantUnavailableError):
    """There was no complete answer, so the effect of the request is unknown.

    Attributes:
        problem: the message without the method and address of the `request`.
        cause, mend: the reason, and the remedy.
    """

    def __init__(self, message: str, cause: str, mend: str, *, request: str = "") -> None:
        self.problem = message
        self.cause = cause
        self.mend = mend
        super().__init__(f"{request}: {message}" if request else message)


class StatusError(Exception):
    """The answer to a request for a stream had another status than 200."""

    def __init__(self, answer: Answer) -> None:
        self.answer = answer
        super().__init__(f"status {answer.status}")


class Stream:
    """The body of an answer that goes on, over a connection of its own."""

    def __init__(
        self,
        connection: http.client.HTTPConnection,
        response: http.client.HTTPResponse,
        explained: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._connection, self._response, self._explained = connection, response, explained
        # A descriptor of its own, which another thread can use while the reading one closes the connection.
        self._socket = socket.socket(fileno=os.dup(response.fileno())) if not response.isclosed() else None
        self._lock = threading.Lock()

    def read(self) -> bytes:
        """The next bytes as soon as there are any; none at the end or after a silence. Raises `NoAnswerError`."""
        try:
            return self._response.read1(_LINE_MAX_BYTES)
        except TimeoutError:
            return b""
        except OSError, http.client.HTTPException, ValueError:
            with self._explained():
                raise

    def interrupt(self) -> None:
        """End a `read` of another thread."""
        with self._lock, suppress(OSError):
            if self._socket is not None:
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            self._response.close()
            self._connection.close()


class Transport:
    """Requests to one server over one persistent connection; safe to share between threads, one request at a time.

    Args:
        endpoint: the server's address.
        token: sent as a bearer token, and read before each request; never shown in a message.
        headers: returns further headers for each request, which may replace the token.
        content_type: the type of the request bodies.
        server, address: the names of the server, and of the setting with its address, in messages.
        trust: creates the TLS context with the trusted authorities and the client's certificate, for each connection
        anew, so that renewed certificates are read.
        authority: the advice in messages if the server's certificate is not trusted.

    Raises:
        ConfigInvalidError: the token is not valid in a header.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        *,
        token: Token | None = None,
        headers: Headers = dict,
        content_type: str = "application/json",
        server: str = "the server",
        address: str = "the URL",
        trust: Callable[[], ssl.SSLContext] = trust_context,
        authority: str = "set SSL_CERT_FILE to its authority's certificate",
    ) -> None:
        self.answer_max_bytes = ANSWER_MAX_BYTES  # longer answers are refused
        self.connections = 0  # that it has opened or tried; each may have reached another process
        self._content_type = content_type
        self._endpoint = endpoint
        self._headers = {"Accept": "application/json", "User-Agent": "iace"}
        self._token, self._further = token, headers
        self._authorization()
        self._called = {"server": server, "address": address, "authority": authority}
        self._trust = trust
        self._connection: http.client.HTTPConnection | None = None
        self._turn = threading.Lock()

    def request(
        self,
        method: str,
        route: str,
        *,
        deadline_s: float,
        body: bytes | None = None,
        repeatable: bool,
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """Send one request and read its whole answer, within `deadline_s` seconds.

        `route` is the path and query below the endpoint's prefix, percent-encoded. A request is `repeatable` if sending
        it twice has no further effect. Raises `NoAnswerError` without a whole answer; the effect is unknown then.
        """
        request_ = f"{method} {self._endpoint.url}{route}"
        typed = {} if body is None else {"Content-Type": self._content_type}
        end_time = time.monotonic() + deadline_s
        if not self._turn.acquire(timeout=max(0.0, deadline_s)):
            cause, mend = f"another request held the connection for all of {duration(deadline_s)}", "try again"
            raise NoAnswerError(cause, cause, mend, request=request_)
        try:
            with self._explained(request_, deadline_s):
                request = self._request(method, route, body, {**typed, **(headers or {})})
                connection, self._connection = self._connection, None  # after a failure its state is undefined
                answer = None
                if repeatable and connection is not None and _is_idle(connection):
                    with suppress(*_CLOSED_BY_SERVER):
                        answer = _ask(connection, request, self._answer, end_time)
                if answer is None:
                    if connection is not None:
                        connection.close()
                    connection = self._connect()
                    answer = _ask(connection, request, self._answer, end_time)
                self._connection = connection
                return answer
        finally:
            self._turn.release()

    def lines(self, route: str, *, deadline_s: float, silence_s: float, headers: Mapping[str, str]) -> Iterator[bytes]:
        """Yield each line of the answer to a GET as it arrives, over a separate connection.

        The answer must start within `deadline_s` seconds, and each line must arrive within `silence_s`, or else
        `NoAnswerError` is raised; `StatusError` if the status is not 200.
        """
        connection, response = self._open(route, deadline_s, silence_s, headers)
        with closing(connection), response, self._explained(f"GET {self._endpoint.url}{route}", silence_s):
            while line := response.readline(_LINE_MAX_BYTES):
                yield line

    def stream(self, route: str, *, deadline_s: float, silence_s: float, headers: Mapping[str, str]) -> Stream:
        """Start a GET whose answer is read in parts, and ends after `silence_s` without any; errors as for `lines`."""
        connection, response = self._open(route, deadline_s, silence_s, headers)
        return Stream(connection, response, lambda: self._explained(f"GET {self._endpoint.url}{route}", silence_s))

    def _open(
        self, route: str, deadline_s: float, silence_s: float, headers: Mapping[str, str]
    ) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
        """Send a GET over a separate connection, and wait for the start of its answer."""

        def checked(response: http.client.HTTPResponse) -> http.client.HTTPResponse:
            if response.status != http.client.OK:
                raise StatusError(self._answer(response))
            return response

        with self._explained(f"GET {self._endpoint.url}{route}", deadline_s):
            connection, request = self._connect(), self._request("GET", route, None, headers)
            return connection, _ask(connection, request, checked, time.monotonic() + deadline_s, silence_s)

    def close(self) -> None:
        """Close the connection; a later request opens a new one."""
        with self._turn:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    def _authorization(self) -> dict[str, str]:
        token = self._token() if callable(self._token) else self._token
        bearer = {} if token is None else {"Authorization": f"Bearer {checked_token(token)}"}
        return {**self._further(), **bearer}

    @contextmanager
    def _explained(self, request_: str, deadline_s: float) -> Iterator[None]:
        """Convert errors to a message with the cause and the remedy."""
        try:
            yield
        except (OSError, http.client.HTTPException, ValueError) as error:
            texts_ = next(texts for kind, *texts in _CAUSES if isinstance(error, kind))
            cause, mend = (text.format(error=error, **self._called) for text in texts_)
            expected = (
                f"an answer within {duration(deadline_s)}" if isinstance(error, TimeoutError) else "an HTTP answer"
            )
            raise NoAnswerError(f"expected {expected}, but {cause}; {mend}", cause, mend, request=request_) from error

    def _connect(self) -> http.client.HTTPConnection:
        """A new connection, which is opened by its first request."""
        self.connections += 1
        server = self._endpoint
        proxy = proxy_for(server.scheme, server.host, server.port)
        host, port = (server.host, server.port) if proxy is None else (proxy.host, proxy.port)
        if server.scheme == "http":
            return http.client.HTTPConnection(host, port)
        secured = http.client.HTTPSConnection(host, port, context=self._trust())
        if proxy is not None:
            secured.set_tunnel(server.host, server.port, proxy.headers)
        return secured

    def _request(self, method: str, route: str, body: bytes | None, headers: Mapping[str, str]) -> _Request:
        """The arguments of a request; a proxy for http gets the whole address."""
        server, all_headers = self._endpoint, {**self._headers, **self._authorization(), **headers}
        proxy = proxy_for(server.scheme, server.host, server.port) if server.scheme == "http" else None
        if proxy is None:
            return method, server.prefix + route, body, all_headers
        return method, server.url + route, body, {**all_headers, **proxy.headers}

    def _answer(self, response: http.client.HTTPResponse) -> Answer:
        """The whole answer, which is closed then."""
        limit = self.answer_max_bytes
        with response:
            if response.length is not None and response.length > limit:
                raise _TooLongError(f"{response.length} bytes long and at most {limit} are read")
            if len(body := response.read(limit + 1)) > limit:
                raise _TooLongError(f"longer than the {limit} bytes that are read")
            if response.length:
                raise http.client.IncompleteRead(body, response.length)
        return Answer(response.status, {name.lower(): value for name, value in response.getheaders()}, body)


def _ask[T](
    connection: http.client.HTTPConnection,
    request: _Request,
    read: Callable[[http.client.HTTPResponse], T],
    end_time: float,
    silence_s: float | None = None,
) -> T:
    """Send a request and return what `read` makes of the answer; `TimeoutError` at the end time.

    Each later read of the answer may take `silence_s`, by default the time that is left now.
    """
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            connection.timeout = left_s(end_time)
            if connection.sock is None:
                connection.connect()
            connection.sock.settimeout(silence_s or left_s(end_time))
            left_s(end_time)  # no request is sent after the deadline
            connection.request(*request)
            outcome.set_result(read(connection.getresponse()))
        except BaseException as error:  # noqa: BLE001 - raised again by `outcome`
            connection.close()
            outcome.set_exception(error)

    threading.Thread(target=run, name="iace-http", daemon=True).start()
    try:
        return outcome.result(max(0.0, end_time - time.monotonic()))
    finally:
        open_socket = connection.sock
        if open_socket is not None and not outcome.done():
            with suppress(OSError):
                open_socket.shutdown(socket.SHUT_RDWR)  # ends the thread, which alone may close the connection


def _is_idle(connection: http.client.HTTPConnection) -> bool:
    """Whether the connection is open, and the server has neither closed it nor sent unexpected data."""
    if connection.sock is None:
        return False
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return not selector.select(0)


class _TooLongError(http.client.HTTPException):
    """The answer is longer than the limit."""


# The causes of missing answers, and the remedies.
_CAUSES: tuple[tuple[type[Exception], str, str], ...] = (
    (TimeoutError, "it was not complete in time", "check whether {server} is overloaded, or allow it more time"),
    (ConnectionRefusedError, "nothing listens there", "start {server} or correct {address}"),
    (socket.gaierror, "the host's name cannot be resolved ({error})", "correct {address}"),
    (ssl.SSLCertVerificationError, "its certificate is not trusted ({error})", "{authority}"),
    (ssl.SSLError, "TLS failed ({error})", "check whether the server supports https"),
    (_TooLongError, "it is {error}", "ask for less"),
    (http.client.RemoteDisconnected, "the server closed the connection without one", "check the server's log"),
    (http.client.IncompleteRead, "it broke off before its end", "check the server's log"),
    (OSError, "the connection failed ({error})", "check whether {server} runs and can be reached"),
    (Exception, "the answer is not HTTP ({error!r})", "check what listens there, and whether it supports https"),
)
