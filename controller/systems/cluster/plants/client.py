"""Sends requests to a QECS server, and turns its HTTP statuses into values or kinds of `PlantError`."""

import json
import time
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from controller.plant import CommitAnswer
from controller.system.endpoint import Headers, Token, parse_endpoint
from controller.system.http_client import Answer, Transport
from controller.systems.cluster.plants.wire import Fields, excerpt, parse_fields
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError, UnsupportedError

_PERMISSION = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN})
_MISSING = frozenset({HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED})
_REFUSALS = frozenset(range(400, 500)) - {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
_SUCCESSES = range(200, 300)
_MESSAGE_CHARACTERS = 1000  # a server may list every problem of a refused request


class PermissionRefusedError(PlantRefusedError):
    """The server requires a token, or another one."""


class Client:
    """Sends requests to one server; raises only `PlantError`.

    Every request has the monotonic time `ends_s` by which its call must end, whatever its number of requests.

    | answer | meaning |
    |---|---|
    | 2xx with a JSON object | the value |
    | 404, 405 or 501 if only the route itself can be missing | `UnsupportedError` |
    | 408, 429, 1xx, 3xx, other 5xx, anything but a JSON object | `PlantUnavailableError`: the effect is unknown |
    | any other 4xx | `PlantRefusedError` with the server's message |

    The routes are defined in `http.py`.

    Args:
        url: the server's URL.
        token, headers: see `Transport`.

    Attributes:
        url, name: the server's address in its plain form, and with one spelling for this machine.
        transport: sends the requests.
    """

    def __init__(self, url: str, token: Token | None, headers: Headers) -> None:
        endpoint = parse_endpoint(url)
        self.url, self.name = endpoint.url, endpoint.name
        self.transport = Transport(endpoint, token=token, headers=headers)

    def ask(
        self,
        method: str,
        route: str,
        ends_s: float,
        body: Mapping[str, object] | None = None,
        *,
        offers: str | None = None,
    ) -> Fields:
        """Send a request that may be repeated, and return the JSON object of the answer.

        Args:
            method: of HTTP.
            route: path and query, percent-encoded.
            ends_s: the call's deadline.
            body: JSON values; a write has an idempotency key.
            offers: the capability that the route provides; None if 404 may also mean that the requested object is
            missing.

        Raises:
            PlantUnavailableError: no intelligible answer in time.
            PlantRefusedError: the server refused the request.
            UnsupportedError: the route is missing.
        """
        answer = self._send(method, route, ends_s, body, repeatable=True)
        return self._value(answer, f"{method} {route}", offers)

    def find(self, route: str, ends_s: float) -> Fields | None:
        """Read an optional route: None if it is missing."""
        answer = self._send("GET", route, ends_s, None, repeatable=True)
        return None if answer.status in _MISSING else self._value(answer, f"GET {route}", None)

    def epoch_seen(self, ends_s: float) -> int:
        """The highest epoch that the server has seen, 0 if it does not report it."""
        capabilities = self.find("/capabilities", ends_s)
        return capabilities.whole("epoch") if capabilities is not None and "epoch" in capabilities.values else 0

    def commit(self, route: str, transaction: Mapping[str, object], ends_s: float) -> CommitAnswer:
        """Submit a transaction once only: probes test whether a server executes a repetition.

        A refusal of the transaction is an answer; a refusal to process it is an error.

        Raises:
            PlantUnavailableError: no intelligible answer in time; whether it was executed is unknown.
            PlantRefusedError: the server does not allow us to submit transactions.
            UnsupportedError: the route is missing.
        """
        answer = self._send("POST", route, ends_s, transaction, repeatable=False)
        if answer.status in _REFUSALS - _PERMISSION - _MISSING:
            values = self._error_values(answer) or {"status": "REJECTED", "reason": excerpt(_text(answer))}
        else:
            values = self._value(answer, f"POST {route}", "commit").values
        status = values.get("status")
        return CommitAnswer(answer.status, status if isinstance(status, str) else "", values)

    def _send(
        self, method: str, route: str, ends_s: float, body: Mapping[str, object] | None, *, repeatable: bool
    ) -> Answer:
        try:
            content = None if body is None else json.dumps(body, allow_nan=False).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise PlantRefusedError(route, f"the request cannot be written as JSON ({error})") from error
        left_s = max(0.0, ends_s - time.monotonic())
        return self.transport.request(method, route, deadline_s=left_s, body=content, repeatable=repeatable)

    def _value(self, answer: Answer, request: str, offers: str | None) -> Fields:
        if answer.status in _SUCCESSES:
            return parse_fields(answer.body, f"{request} at {self.url}")
        raise self._error(answer, request, offers)

    def _error(self, answer: Answer, request: str, offers: str | None) -> PlantError:
        status = answer.status
        if status in _MISSING and offers is not None:
            return UnsupportedError(f"{offers} ({self.url} has no route {request})")
        values = self._error_values(answer)
        texts = [values.get(name) for name in ("message", "reason", "error")]
        reason = next((text for text in texts if isinstance(text, str) and text), _text(answer))
        message = excerpt(reason, _MESSAGE_CHARACTERS) or "nothing more"
        if status in _REFUSALS:
            kind = PermissionRefusedError if status in _PERMISSION else PlantRefusedError
            return kind(request, f"{message} (HTTP {status})")
        if "location" in answer.headers:
            target = excerpt(answer.headers["location"])
            message = f"a redirect to {target}, which is not followed; configure that URL if you trust it"
        return PlantUnavailableError(
            f"{request} at {self.url}: expected an answer, got HTTP {status} with the message: {message}"
        )

    def _error_values(self, answer: Answer) -> Mapping[str, Any]:
        """The JSON object in an error's body; empty without one."""
        try:
            return parse_fields(answer.body, self.url).values
        except PlantUnavailableError:
            return {}


def _text(answer: Answer) -> str:
    return answer.body[:1000].decode("utf-8", "replace")
