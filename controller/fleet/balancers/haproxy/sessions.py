"""Lists HAProxy's open connections and requests, and finds those in which the server has sent nothing yet."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from controller.fleet.balancers.backends import GovernedBackends
from controller.fleet.balancers.haproxy.runtime_api import in_batches

if TYPE_CHECKING:
    from controller.fleet.balancers.haproxy.runtime_api import StatsSocket

OPEN_MAX = 1000  # open sessions that are listed, which takes HAProxy 12 ms
EXAMINED_MAX = 100  # of them at each reading

_OPEN = re.compile(r"^(0x\w+): .*?src=(\S+) .*?be=(\S+) srv=(\S+) .*?age=(\w+) ", re.MULTILINE)
_AGE = re.compile(r"(\d{1,9})([dhms])")
_UNITS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_BYTES = re.compile(
    r"^(0x\w+): .*?^  req=0x\w+ \([^)]*total=(\d+)\).*?^  res=0x\w+ \([^)]*total=(\d+)\)", re.MULTILINE | re.DOTALL
)

SessionKey = tuple[str, str]
"""HAProxy's id of a session, which it uses again, and the client's address."""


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
    """The sessions of these servers; errors as for `StatsSocket.ask`."""
    sessions = {}
    for session, client, backend, server, age in _OPEN.findall(socket.ask("show sess", ends_s)):
        if backend in backends and (name := backends.node(backend, server)) in servers:
            age_s = sum(int(number) * _UNITS_S[unit] for number, unit in _AGE.findall(age))
            sessions[session, client] = Session(name, age_s)
    return sessions


def transferred(socket: StatsSocket, keys: Iterable[SessionKey], ends_s: float) -> dict[SessionKey, Transferred]:
    """The bytes of those sessions that are still open; errors as for `StatsSocket.ask`."""
    keys_by_id = {key[0]: key for key in keys}
    result = {}
    for batch in in_batches(list(keys_by_id)):
        # The last command makes HAProxy end the answer with an empty line.
        commands = [*(f"show sess {session}" for session in batch), "show cli level"]
        for session, by_client, by_server in _BYTES.findall(socket.ask("; ".join(commands), ends_s)):
            if session in keys_by_id:
                result[keys_by_id[session]] = Transferred(int(by_client), int(by_server))
    return result
