"""Lists HAProxy's open connections and requests, and finds those in which the server has sent nothing yet."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from itertools import chain, islice, zip_longest
from typing import TYPE_CHECKING, NamedTuple

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.runtime_api import in_batches
from metrics.errors import PlantUnavailableError

if TYPE_CHECKING:
    from controller.balancers.haproxy.runtime_api import StatsSocket

OPEN_MAX = 10_000  # open sessions that are listed; HAProxy needs 12 ms for a thousand
EXAMINED_MAX = 100  # of them at each reading

_OPEN = re.compile(r"^(0x\w+): .*?src=(\S+) .*?be=(\S+) srv=(\S+) .*?age=(\w+) ", re.MULTILINE)
_AGE = re.compile(r"(\d{1,9})([dhms])")
_UNITS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_LISTED_FIELDS = ("src=", "be=", "srv=", "age=")
_OF_CLIENT = re.compile(r"^0x\w+: proto=(?:tcp|unix).*", re.MULTILINE)
_DETAILS = re.compile(r"^(0x\w+): (.*(?:\n .*)*)", re.MULTILINE)
# The bytes from the client, then those from the server: in the channels up to HAProxy 3.2, in the connectors since.
_BYTES = (
    re.compile(r"^  re[qs]=0x\w+ \([^)]*total=(\d+)", re.MULTILINE),
    re.compile(r"^  sc[fb]=0x.*? in=(\d+)", re.MULTILINE),
)

SessionKey = tuple[str, str]
"""HAProxy's id of a session, which it uses again, and the client's address."""


class MissingFieldError(PlantUnavailableError):
    """HAProxy's answer lacks a field that IACE relies on; the message names the command and the field."""


class Session(NamedTuple):
    """An open connection, or in HTTP mode a request."""

    server: str
    age_s: int  # rounded down


class Transferred(NamedTuple):
    """The bytes of a session so far."""

    by_client: int
    by_server: int


def open_sessions(
    socket: StatsSocket, backends: GovernedBackends, servers: Collection[str], ends_s: float
) -> dict[SessionKey, Session]:
    """The sessions of these servers; `MissingFieldError`, or errors as for `StatsSocket.ask`."""
    answer = socket.ask("show sess", ends_s)
    listed = _OPEN.findall(answer)
    if not listed and (line := _OF_CLIENT.search(answer)):
        missing = [field for field in _LISTED_FIELDS if f" {field}" not in line[0]]
        raise MissingFieldError(f"`show sess` lacks {', '.join(missing) or 'the usual order of its fields'}")
    sessions = {}
    for session, client, backend, server, age in listed:
        if backend in backends and (name := backends.node(backend, server)) in servers:
            sessions[session, client] = Session(name, _age_s(age))
    return sessions


@lru_cache(maxsize=4096)  # most sessions are a few seconds old
def _age_s(age: str) -> int:
    """The seconds in an age such as "2m5s"."""
    return sum(int(number) * _UNITS_S[unit] for number, unit in _AGE.findall(age))


def next_to_examine(waiting: Mapping[SessionKey, Session]) -> list[SessionKey]:
    """Choose up to `EXAMINED_MAX` sessions. Servers take turns, so that the streams of one delay no other."""
    by_server = defaultdict[str, list[SessionKey]](list)
    for key, session in waiting.items():
        by_server[session.server].append(key)
    turns = chain.from_iterable(zip_longest(*map(reversed, by_server.values())))  # HAProxy lists the newest last
    return list(islice(filter(None, turns), EXAMINED_MAX))


def transferred(socket: StatsSocket, keys: Iterable[SessionKey], ends_s: float) -> dict[SessionKey, Transferred]:
    """The bytes of those sessions that are still open; `MissingFieldError`, or errors as for `StatsSocket.ask`."""
    keys_by_id = {key[0]: key for key in keys}
    result = {}
    for batch in in_batches(list(keys_by_id)):
        # The last command makes HAProxy end the answer with an empty line.
        commands = [*(f"show sess {session}" for session in batch), "show cli level"]
        for session, details in _DETAILS.findall(socket.ask("; ".join(commands), ends_s)):
            if session in keys_by_id and "*** session terminated" not in details:
                result[keys_by_id[session]] = _transferred_in(details)
    return result


def _transferred_in(details: str) -> Transferred:
    for pattern in _BYTES:
        match pattern.findall(details):
            case [by_client, by_server]:
                return Transferred(int(by_client), int(by_server))
    raise MissingFieldError("`show sess` lacks the bytes of a session (total= or in=)")
