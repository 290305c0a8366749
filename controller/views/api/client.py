"""Sends the commands' requests to a running daemon's HTTP API, each with a total deadline.

Errors are named by the remedy: check the daemon (`ApiUnreachableError`, exit code 69), get another token
(`NotPermittedError`, 77), or read the reason of the refusal (`ApiRefusedError`, 1). The token is never shown, and never
sent over plain http to another machine. A standby controller names the leader, and the request is repeated there.
Without a token, a request to this machine is repeated with the token of the data directory's owner, if it was refused
or its answer is incomplete.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Never, cast
from urllib.parse import quote, unquote, urlencode

from controller.runtime.documents import load_json
from controller.runtime.endpoint import Token, parse_endpoint
from controller.runtime.http_client import Answer, NoAnswerError, StatusError, Transport
from controller.views.api.tokens import OWNER_HEADER, owner_token
from controller.views.report.event_text import printable
from metrics.errors import ConfigInvalidError, NotPermittedError, PlantUnavailableError, RequestRefusedError

if TYPE_CHECKING:
    from pathlib import Path

    from controller.views.answers.control import CommandAnswer, Error
    from controller.views.answers.telemetry import Current

DEFAULT_URL = "http://127.0.0.1:8470"
DEADLINE_S = 10.0  # a command may take up to 5 s to be processed
SILENCE_MAX_S = 45.0  # three heartbeats of an event stream
_FORBIDDEN = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN})
_LOOPBACK = ("127.0.0.1", "localhost", "::1")

Json = dict[str, Any]  # an answer as it arrives; callers give it its type from `controller.views.answers`


class ApiUnreachableError(PlantUnavailableError):
    """The API did not answer in time, or is not IACE's: start the daemon, or correct the address."""


class ApiRefusedError(RequestRefusedError):
    """The API refused the request: `status` is the HTTP status, `answer` the body."""

    def __init__(self, status: int, answer: Error) -> None:
        self.status = status
        self.answer = answer
        super().__init__(printable(str(answer.get("message", f"HTTP status {status}"))))


class _AnswerObject(dict[str, Any]):
    """An object of an answer; a missing field is an error that says what to do."""

    def __missing__(self, name: str) -> Never:
        from importlib.metadata import version  # noqa: PLC0415 - it is slow to import

        raise ApiUnreachableError(
            f"the answer lacks {name}: it is not an IACE daemon, or one of another version; this is iace "
            f"{version('iace')}, use the same version as the daemon"
        )


class ApiClient:
    """A client for one daemon; every request uses a new connection.

    Args:
        url: base address of the API.
        token: bearer token, or a function that returns it; None for no token.
        deadline_s: total time of one request.
        owner_file: the file with the owner's token, if the daemon may know it by another path, as in a container.

    Raises:
        ConfigInvalidError: the address or the token cannot be used.
        NotPermittedError: the token would be sent unencrypted over the network.
    """

    has_answered = False  # whether any request has succeeded

    def __init__(
        self, url: str, token: Token | None = None, deadline_s: float = DEADLINE_S, *, owner_file: Path | None = None
    ) -> None:
        self._endpoint = parse_endpoint(url, "--api")
        self._deadline_s = deadline_s
        self._token = token
        self._owner_path: object = None
        self._owner_file = owner_file
        self._owner_token: str | None = None
        self._followed = False
        if token is not None and self._endpoint.scheme == "http" and self._endpoint.host not in _LOOPBACK:
            raise NotPermittedError(f"the token is not sent unencrypted to {self._endpoint.url}: use https")
        try:
            self._transport()
        except ConfigInvalidError as invalid:
            raise ConfigInvalidError("--token-file", invalid.problems) from invalid

    @property
    def url(self) -> str:
        """The normalised address."""
        return self._endpoint.url

    def get(self, *path: str, **query: object) -> Json:
        """Send a GET request to the route `path`, given as its parts, and return the answer.

        Raises:
            ApiUnreachableError, NotPermittedError, ApiRefusedError: see the module's docstring.
        """
        parameters = {name: value for name, value in query.items() if value is not None}
        return self._asked("GET", _route(path) + (f"?{urlencode(parameters)}" if parameters else ""), None, None)

    def post(self, *path: str, body: Mapping[str, object], key: str) -> CommandAnswer:
        """Send a command with an idempotency key.

        Raises:
            ApiUnreachableError, NotPermittedError, ApiRefusedError: as for `get`.
        """
        fields = {name: value for name, value in body.items() if value is not None}
        answer = self._asked("POST", _route(path), json.dumps(fields).encode(), {"Idempotency-Key": key})
        return cast("CommandAnswer", answer)

    def events(self, last_id: str | None = None) -> Iterator[tuple[str, Current]]:
        """Yield every tick, as its id and its data, until the daemon ends the stream.

        Raises:
            ApiUnreachableError, NotPermittedError, ApiRefusedError: as for `get`.
        """
        headers = {"Accept": "text/event-stream"} | ({} if last_id is None else {"Last-Event-ID": last_id})
        fields: dict[str, str] = {}
        try:
            for line in self._transport().lines(
                "/api/telemetry/stream", deadline_s=self._deadline_s, silence_s=SILENCE_MAX_S, headers=headers
            ):
                text = line.decode("utf-8", "replace").rstrip("\n")
                if text:
                    name, _, value = text.partition(": ")
                    fields[name] = value
                elif "data" in fields:
                    yield fields.get("id", ""), cast("Current", self._parsed(fields["data"].encode()))
                    fields = {}
        except StatusError as other:
            if self._finds_owner_token(other.answer):
                yield from self.events(last_id)
            else:
                self._judged(other.answer)
        except NoAnswerError as error:
            raise self._unreachable(error) from error

    def _transport(self) -> Transport:
        return Transport(self._endpoint, token=self._token or self._owner_token, server="iace govern", address="--api")

    def _finds_owner_token(self, answer: Answer) -> bool:
        """Whether a request is worth repeating with the owner's token, which changes at each start."""
        if self._token is not None or self._endpoint.host not in _LOOPBACK:
            return False
        if answer.status == HTTPStatus.UNAUTHORIZED:
            self._owner_path = self._parsed(answer.body).get("owner_token_file", self._owner_path)
        elif path := answer.headers.get(OWNER_HEADER.lower()):
            self._owner_path = unquote(path)
        else:
            return False
        previous = self._owner_token
        port = self._endpoint.port
        self._owner_token = owner_token(self._owner_path, port) or owner_token(str(self._owner_file or ""), port)
        return self._owner_token not in (None, previous)

    def _asked(self, method: str, route: str, body: bytes | None, headers: Mapping[str, str] | None) -> Json:
        with closing(self._transport()) as transport:
            try:
                answer = transport.request(
                    method, route, deadline_s=self._deadline_s, body=body, repeatable=False, headers=headers
                )
            except NoAnswerError as error:
                raise self._unreachable(error) from error
        if self._finds_owner_token(answer):
            return self._asked(method, route, body, headers)
        try:
            return self._judged(answer)
        except ApiRefusedError as refused:
            leader = self._leader(refused)
            if leader is None:
                raise
        return leader._asked(method, route, body, headers)  # noqa: SLF001 - of the same class

    def _leader(self, refused: ApiRefusedError) -> ApiClient | None:
        """The client for the leading controller, if this one is a standby and names the leader."""
        leader = refused.answer.get("leader")
        url = leader.get("url") if isinstance(leader, dict) else None
        if refused.status != HTTPStatus.SERVICE_UNAVAILABLE or not isinstance(url, str) or self._followed:
            return None
        try:
            client = ApiClient(url, self._token, self._deadline_s)
        except NotPermittedError as clear:
            raise NotPermittedError(
                f"{refused}; your token is not sent there unencrypted: run the command on the leader's machine, or "
                "let the controllers serve their API by TLS (api.tls_cert_file)"
            ) from clear
        client._followed = True
        return client

    def _judged(self, answer: Answer) -> Json:
        """The object of a successful answer.

        Raises:
            NotPermittedError, ApiRefusedError: the request was refused.
        """
        parsed = self._parsed(answer.body)
        if answer.status in _FORBIDDEN:
            reason = printable(str(parsed.get("message", "not permitted")))
            owner = ". The account that runs IACE needs none" if "owner_token_file" in parsed else ""
            raise NotPermittedError(f"{reason}; name a token's file with --token-file, or set IACE_TOKEN{owner}")
        if answer.status != HTTPStatus.OK:
            raise ApiRefusedError(answer.status, cast("Error", parsed))
        self.has_answered = True
        return parsed

    def _parsed(self, raw: bytes) -> Json:
        try:
            answer = load_json(raw, object_hook=_AnswerObject)
        except ValueError:
            answer = None
        if not isinstance(answer, dict):
            raise ApiUnreachableError(f"the server at {self.url} is not an IACE daemon: its answer is not JSON")
        return answer

    def _unreachable(self, error: NoAnswerError) -> ApiUnreachableError:
        return ApiUnreachableError(f"the API at {self.url} cannot be reached: {error.cause}; {error.mend}")


class NoAddressClient(ApiClient):
    """The client for a daemon that chooses any free port, but has noted none in `data_dir`. It sends nothing."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir

    @property
    def url(self) -> str:
        """The address as it is configured."""
        return "http://127.0.0.1:0"

    def _transport(self) -> Never:
        raise ApiUnreachableError(
            f"api.port is 0, and no daemon has noted its port in {self._data_dir}: start iace govern, or name its "
            "directory with --data-dir"
        )


def _route(parts: tuple[str, ...]) -> str:
    return "".join(f"/{quote(part, safe='')}" for part in parts)
