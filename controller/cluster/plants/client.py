"""Sends requests to a QECS server, and turns its HTTP statuses into values or kinds of `PlantError`."""

import json
import time
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, urlencode

from controller.cluster.plants import contract, wire
from controller.cluster.plants.wire import excerpt, parse_object
from controller.runtime.endpoint import Headers, Token, parse_endpoint
from controller.runtime.http_client import Answer, Transport
from controller.runtime.plant import CommitAnswer
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError, UnsupportedError

_PERMISSION = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN})
_MISSING = frozenset({HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED})
_REFUSALS = frozenset(range(400, 500)) - {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
_SUCCESSES = range(200, 300)
_MESSAGE_CHARACTERS = 1000  # a server may list every problem of a refused request


class PermissionRefusedError(PlantRefusedError):
    """The server requires a token, or another one."""


class PrunedError(PlantRefusedError):
    """The ledger no longer has the part of its history that was requested."""


class Client:
    """Sends requests to one server; raises only `PlantError`.

    Every request has the monotonic time `ends_s` by which its call must end, whatever its number of requests.

    | answer | meaning |
    |---|---|
    | 2xx that keeps the contract | the value |
    | 404, 405 or 501 if only the route itself can be missing | `UnsupportedError` |
    | 408, 429, 1xx, 3xx, other 5xx, any other 2xx | `PlantUnavailableError`: the effect is unknown |
    | any other 4xx | `PlantRefusedError` with the server's message |

    The routes are defined in `contract.py`.

    Args:
        url: the server's URL.
        token, headers: see `Transport`.
        is_thorough: see `contract.THOROUGH`.
        missing_s: for how long a route that has never existed is not asked again, since each 404 fills a line of the
            server's log.

    Attributes:
        url, name: the server's address in its plain form, and with one spelling for this machine.
        transport: sends the requests.
    """

    def __init__(
        self, url: str, token: Token | None, headers: Headers, *, is_thorough: bool = False, missing_s: float = 0.0
    ) -> None:
        self._is_thorough = is_thorough
        self._missing_s = missing_s
        self._missing: dict[str, tuple[float, Answer]] = {}  # by route: until when its answer stands
        self._existing: set[str] = set()  # a proxy may answer 404 for these while the server restarts
        endpoint = parse_endpoint(url)
        self.url, self.name = endpoint.url, endpoint.name
        self.transport = Transport(endpoint, token=token, headers=headers)

    def ask[Model: contract.Message](
        self,
        route: contract.Route[Model],
        ends_s: float,
        body: Mapping[str, object] | None = None,
        arguments: Mapping[str, object] | None = None,
    ) -> Model:
        """Send a request that may be repeated, and return its answer.

        Args:
            route: says what the answer must have.
            ends_s: the call's deadline.
            body: JSON values; a write has an idempotency key.
            arguments: of the route's path or query.

        Raises:
            PlantUnavailableError: no intelligible answer in time.
            PlantRefusedError: the server refused the request.
            UnsupportedError: the route is missing.
        """
        target = _target(route, arguments or {})
        answer = self._send_unless_missing(route, target, ends_s, body)
        return self._value(route, answer, f"{route.method} {target}")

    def find[Model: contract.Message](self, route: contract.Route[Model], ends_s: float) -> Model | None:
        """Read an optional route: None if it is missing."""
        answer = self._send_unless_missing(route, route.path, ends_s, None)
        return None if answer.status in _MISSING else self._value(route, answer, str(route))

    def is_absent(self, route: contract.Route[contract.Message], ends_s: float, **arguments: object) -> bool:
        """Whether a route answers 404. Any other failure may pass, so it says nothing about the route."""
        try:
            answer = self._send(route.method, _target(route, arguments), ends_s, None, repeatable=True)
        except PlantError:
            return False
        return answer.status == HTTPStatus.NOT_FOUND

    def body(self, route: contract.Route[contract.Message], ends_s: float) -> bytes:
        """The answer of a route as it was sent; errors as for `ask`."""
        answer = self._send(route.method, route.path, ends_s, None, repeatable=True)
        if answer.status not in _SUCCESSES:
            raise self._error(answer, str(route), route.capability)
        return answer.body

    def forget_missing(self) -> None:
        """Ask every route again at its next use."""
        self._missing.clear()

    def invalid(self, route: contract.Route[contract.Message], problem: str) -> wire.InvalidAnswerError:
        """The error for an answer that contradicts its request, or another answer."""
        return wire.InvalidAnswerError(f"{route} at {self.url}", [problem])

    def epoch_seen(self, ends_s: float) -> int:
        """The highest epoch that the server has seen, 0 if it does not report it."""
        capabilities = self.find(contract.CAPABILITIES, ends_s)
        return 0 if capabilities is None else capabilities.epoch

    def commit(self, transaction: Mapping[str, object], ends_s: float) -> CommitAnswer:
        """Submit a transaction once only: probes test whether a server executes a repetition.

        A refusal of the transaction is an answer; a refusal to process it is an error.

        Raises:
            PlantUnavailableError: no intelligible answer in time; whether it was executed is unknown.
            PlantRefusedError: the server does not allow us to submit transactions.
            UnsupportedError: the route is missing.
        """
        route = contract.COMMIT
        answer = self._send(route.method, route.path, ends_s, transaction, repeatable=False)
        if answer.status in _REFUSALS - _PERMISSION - _MISSING:
            values = self._error_values(answer) or {"status": "REJECTED", "reason": excerpt(_text(answer))}
        elif answer.status in _SUCCESSES:  # the probes judge its fields
            values = parse_object(answer.body, f"{route} at {self.url}")
        else:
            raise self._error(answer, str(route), route.capability)
        status = values.get("status")
        return CommitAnswer(answer.status, status if isinstance(status, str) else "", values)

    def _send_unless_missing(
        self, route: contract.Route[contract.Message], target: str, ends_s: float, body: Mapping[str, object] | None
    ) -> Answer:
        name = str(route)
        if name in self._missing and time.monotonic() < self._missing[name][0]:
            return self._missing[name][1]
        answer = self._send(route.method, target, ends_s, body, repeatable=True)
        if answer.status in _SUCCESSES:
            self._existing.add(name)
        elif answer.status in _MISSING and self._missing_s and name not in self._existing:
            self._missing[name] = (time.monotonic() + self._missing_s, answer)
        return answer

    def _send(
        self, method: str, route: str, ends_s: float, body: Mapping[str, object] | None, *, repeatable: bool
    ) -> Answer:
        try:
            content = None if body is None else json.dumps(body, allow_nan=False).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise PlantRefusedError(route, f"the request cannot be written as JSON ({error})") from error
        left_s = max(0.0, ends_s - time.monotonic())
        return self.transport.request(method, route, deadline_s=left_s, body=content, repeatable=repeatable)

    def _value[Model: contract.Message](self, route: contract.Route[Model], answer: Answer, request: str) -> Model:
        if answer.status == HTTPStatus.GONE and route in contract.PRUNED_ROUTES:
            raise PrunedError(request, "it is gone (HTTP 410)")
        if answer.status not in _SUCCESSES:
            may_lack_subject = route in (contract.ACCOUNT, contract.FAULTS)  # such as the node of a fault
            capability = "leases" if route is contract.HOLD else route.capability
            raise self._error(answer, request, None if may_lack_subject else capability)
        source = f"{request} at {self.url}"
        is_bare_success = route.answer is contract.Message and not answer.body
        values = {} if is_bare_success else wire.parse_answer(route, answer.body, source)
        return wire.read(route.answer, values, source, is_thorough=self._is_thorough)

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
            return parse_object(answer.body, self.url)
        except PlantUnavailableError:
            return {}


def _target(route: contract.Route[contract.Message], arguments: Mapping[str, object]) -> str:
    """The path and the query of a request, percent-encoded."""
    if route.query:
        return f"{route.path}?{urlencode(arguments)}"
    return route.path.format_map({name: quote(str(value), safe="") for name, value in arguments.items()})


def _text(answer: Answer) -> str:
    return answer.body[:1000].decode("utf-8", "replace")
