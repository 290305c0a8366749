"""Runs waitress with a stricter request parser and with errors in JSON.

waitress accepts a request with both Content-Length and Transfer-Encoding, and one of HTTP/1.0 without Host. Both are
refused here, in the parser, since waitress removes the two framing headers before an application sees them. Requests
that waitress itself refuses (a body or header that is too large, an invalid request line) are answered in JSON too.
"""

import json
import logging
import socket
from contextlib import suppress
from threading import Event
from typing import Any

from waitress.adjustments import Adjustments
from waitress.channel import HTTPChannel
from waitress.parser import HTTPRequestParser
from waitress.server import TcpWSGIServer
from waitress.utilities import BadRequest
from waitress.wasyncore import close_all

BODY_BYTES_MAX = 1024 * 1024
_THREADS = 8
_POLL_S = 0.5

logging.getLogger("waitress.queue").setLevel(logging.ERROR)  # waiting for a thread is normal and not worth a log line


class _JsonError:
    """One of waitress's own errors, answered as JSON."""

    def __init__(self, error: Any) -> None:  # noqa: ANN401 # one of waitress's error classes, which have no types
        self.code: int = error.code
        self.reason: str = error.reason
        self.body: str = error.body

    def to_response(self, ident: str | None = None) -> tuple[str, list[tuple[str, str]], bytes]:
        """Return status line, headers and body; waitress calls it."""
        del ident
        text = json.dumps({"status": "error", "message": f"{self.reason}: {self.body}"})
        return f"{self.code} {self.reason}", [("Content-Type", "application/json")], text.encode()


class _StrictParser(HTTPRequestParser):  # type: ignore[misc] # waitress ships no types
    """Refuses ambiguous requests and turns refusals into JSON."""

    error: Any
    refusal: str | None = None

    def received(self, data: bytes) -> int:
        """Process bytes of a request; see waitress."""
        consumed: int = super().received(data)
        if self.error is None and self.refusal is not None:
            self.error = BadRequest(self.refusal)
            self.completed = True
        if self.error is not None and not isinstance(self.error, _JsonError):
            self.error = _JsonError(self.error)
        return consumed

    def parse_header(self, header_plus: bytes) -> None:
        """Parse and check the head of a request; see waitress, which also calls it outside of any handler."""
        super().parse_header(header_plus)
        if self.chunked and b"\r\ncontent-length:" in header_plus.lower():  # waitress has dropped that header
            self.refusal = "both Content-Length and Transfer-Encoding are given"
        elif "HOST" not in self.headers:
            self.refusal = "the Host header is missing"


class StrictChannel(HTTPChannel):  # type: ignore[misc] # waitress ships no types
    """A connection that reads with the strict parser."""

    parser_class = _StrictParser


class StrictServer(TcpWSGIServer):  # type: ignore[misc] # waitress ships no types
    """An HTTP server that is bound when it is created, serves in `run`, and can be stopped from any thread.

    Port 0 chooses a free one, a body has at most `body_bytes_max` bytes, and `adjustments` are further settings of
    waitress. Raises `OSError` if the address cannot be bound.
    """

    channel_class = StrictChannel

    def __init__(
        self,
        application: Any,  # noqa: ANN401 - a WSGI application, whose type Python has only for type checkers
        *,
        address: str,
        port: int,
        threads: int = _THREADS,
        body_bytes_max: int = BODY_BYTES_MAX,
        **adjustments: object,
    ) -> None:
        self._stop_wanted = Event()
        settings = Adjustments(
            host=address,
            port=port,
            threads=threads,
            max_request_body_size=body_bytes_max + 1,  # waitress refuses this size as well
            asyncore_use_poll=True,
            clear_untrusted_proxy_headers=False,  # they show that a request has come through a proxy
            ident=None,
            **adjustments,
        )
        try:
            super().__init__(application, adj=settings)
        except OSError:
            # waitress does not close its objects if the address is in use.
            self.task_dispatcher.shutdown()
            self.trigger.close()
            self.socket.close()
            raise

    def set_reuse_addr(self) -> None:
        """Prepare the socket; waitress calls it. On Windows, SO_REUSEADDR would let two processes bind one port."""
        exclusive = getattr(socket, "SO_EXCLUSIVEADDRUSE", None)
        if exclusive is None:
            super().set_reuse_addr()
        else:
            self.socket.setsockopt(socket.SOL_SOCKET, exclusive, 1)

    def bind_server_socket(self) -> None:
        """Bind the socket; waitress calls it. `::` means all addresses, those of IPv4 as well."""
        if self.sockinfo[3][0] == "::":
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().bind_server_socket()

    @property
    def port(self) -> int:
        """The bound TCP port."""
        return int(self.effective_port)

    def run(self) -> None:
        """Serve until `stop` is called; requests in progress may then remain unanswered."""
        while not self._stop_wanted.is_set():
            self.asyncore.loop(timeout=_POLL_S, map=self._map, use_poll=True, count=1)
        self.task_dispatcher.shutdown()
        close_all(self._map)

    def stop(self) -> None:
        """Let `run` return; may be called from any thread and from a signal handler."""
        self._stop_wanted.set()
        with suppress(OSError):  # `run` may have seen it already, and closed the trigger
            self.pull_trigger()
