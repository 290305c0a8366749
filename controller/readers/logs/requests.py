"""What is read from an access log: blocks of requests as columns, their names, and the count of lines.

Nothing here holds personal data, except `Requests.client`, which must not be stored, and the lines behind
`Requests.proof`, which come out masked.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.requests.table import NO_ANSWER, UPGRADED

NO_SERVER = -1


class Outcome(IntEnum):
    """How a request, or one try of it, ended."""

    ANSWERED = 0  # the server answered, with any status
    FAILED = 1  # the server gave no valid answer: no connection, a reset or a timeout. The status is a 5xx
    ABANDONED = 2  # the client gave up before the answer. The status is 499, the duration a lower bound
    REFUSED = 3  # the balancer answered with a 5xx, and tried no server
    LOCAL = 4  # the balancer answered by itself, without an error of its own: a file, a redirect, a denial
    BROKEN = 5  # the server broke off its answer, or stalled in it. The status is a 5xx
    UNKNOWN = 6  # the log cannot tell, so the try is no evidence


class Timing(IntEnum):
    """What the duration of a try says about its server."""

    OWN = 0  # it is the server's
    LONG_LIVED = 1  # nothing: it is that of a WebSocket, a stream, a long poll or an upload
    SHARED = 2  # nothing: it may include an earlier try at another server


class Server(NamedTuple):
    """A server as the log names it, such as web1 or 10.0.0.1:80; `service` is an index into `Names.services`."""

    service: int
    name: str


class Route(NamedTuple):
    """A kind of request: the method, and the path without identifiers and query. Either may be empty."""

    method: str
    path: str

    def __str__(self) -> str:
        return f"{self.method} {self.path}".strip()


UNKNOWN_ROUTE = Route("", "(unknown)")  # the log has the path of an error page in place of the client's


@dataclass(slots=True)
class Names:
    """What the indices in `Requests` stand for. The lists only grow, up to a limit, and all texts are printable."""

    services: list[str] = field(default_factory=list)  # "" if the log names none
    servers: list[Server] = field(default_factory=list)
    routes: list[Route] = field(default_factory=list)
    hosts: set[int] = field(default_factory=set)  # the services that are only named after what clients asked for
    requested_hosts: dict[int, str] = field(default_factory=dict)  # by server, the host name of a recent good request

    @property
    def unknown_route(self) -> int:
        """The index of `UNKNOWN_ROUTE`; -1 while no request has it."""
        return self.routes.index(UNKNOWN_ROUTE) if UNKNOWN_ROUTE in self.routes else -1


@dataclass(frozen=True, slots=True)
class Requests:
    """A row for each try of a request. Rows and blocks are only roughly in the order of time.

    A request that was tried again has a row for each try, and all but the last are `is_retried`. So the rows without
    that mark are what users got, and the rows with a server are what servers did.
    """

    names: Names  # shared by all blocks of one parser
    end_s: NDArray[np.float64]  # Unix time; some logs have only whole seconds
    service: NDArray[np.int32]  # index into `names.services`
    server: NDArray[np.int32]  # index into `names.servers`, or NO_SERVER
    route: NDArray[np.int32]  # index into `names.routes`
    status: NDArray[np.int16]  # the server's if it answered, else the balancer's; 0 if the log has none
    duration_ms: NDArray[np.float64]  # the server's time if the log has it, else the whole request's; NaN if unknown
    size_bytes: NDArray[np.float32]  # of the answer, in some logs with its headers; NaN if unknown
    outcome: NDArray[np.uint8]  # values of `Outcome`
    timing: NDArray[np.uint8]  # values of `Timing`
    is_retried: NDArray[np.bool_]
    client: NDArray[np.uint64]  # hashes of network and address, with a key from the log's first lines; 0 if unknown
    line: NDArray[np.int64]  # the argument of `masked_line`
    masked_line: Callable[[int], str]  # keeps the block's text in memory

    def __len__(self) -> int:
        return len(self.end_s)

    def proof(self, row: int) -> str:
        """The line of the log behind a row, without personal data and control characters."""
        return self.masked_line(int(self.line[row]))

    def evidence(self) -> Evidence:
        """What the tries say about their servers, in the terms of the model."""
        status = np.where(self.status == 0, np.int16(200), self.status)  # the log has no statuses
        status[self.outcome == Outcome.FAILED.value] = NO_ANSWER
        # A file or a cache hit is far quicker than a server, so a change in their share would look like slowness.
        is_timed = (self.timing == Timing.OWN.value) & (self.outcome != Outcome.LOCAL.value)
        if (rows := np.flatnonzero(self.timing == Timing.LONG_LIVED.value)).size:  # any end of a stream is a usual one
            has_ended = np.isin(self.outcome[rows], (Outcome.ABANDONED, Outcome.BROKEN))
            status[rows[has_ended | (status[rows] // 100 == 2)]] = UPGRADED  # noqa: PLR2004 - successes
        return Evidence(self.outcome != Outcome.UNKNOWN.value, status, np.where(is_timed, self.duration_ms, np.nan))

    def take(self, rows: NDArray[np.bool_] | NDArray[np.intp]) -> Self:
        """Some of the rows, by a mask or by indices."""
        return replace(self, **{name: getattr(self, name)[rows] for name in COLUMNS})


class Evidence(NamedTuple):
    """For each try: whether it counts, and its status and duration as `metrics.fleet.requests.table` defines them."""

    is_known: NDArray[np.bool_]
    status: NDArray[np.int16]
    took_ms: NDArray[np.float64]


COLUMNS = {
    "end_s": np.float64,
    "service": np.int32,
    "server": np.int32,
    "route": np.int32,
    "status": np.int16,
    "duration_ms": np.float64,
    "size_bytes": np.float32,
    "outcome": np.uint8,
    "timing": np.uint8,
    "is_retried": np.bool_,
    "client": np.uint64,
    "line": np.int64,
}


@dataclass(frozen=True, slots=True)
class Format:
    """A format that was found in a log.

    Attributes:
        name: its key in formats.toml, such as "haproxy".
        title: for people, such as "HAProxy".
        names_servers: if not, every row has NO_SERVER, and is ANSWERED or ABANDONED.
        has_durations: whether it has any duration.
        remedy: if it lacks servers or durations, a sentence on what to do, which leads to `lines_to_add`.
        lines_to_add: lines for the balancer's configuration.
        reading: the field of the log that has the "server", the "service", the "time" and the "duration", if any has.
        has_grpc_status: whether it shows the failed gRPC calls.
        advice: sentences on what it cannot show, each with the remedy.
    """

    name: str
    title: str
    names_servers: bool
    has_durations: bool
    remedy: str = ""
    lines_to_add: tuple[str, ...] = ()
    reading: Mapping[str, str] = field(default_factory=dict, compare=False)
    has_grpc_status: bool = False
    advice: tuple[str, ...] = ()


class UnreadLine(NamedTuple):
    """A line in no known format: its file ("" for a stream), its number there, and its masked text."""

    source: str
    number: int
    text: str


@dataclass(slots=True)
class LineCounts:
    """What became of the lines so far. Each line that is not blank is in one of the four counts."""

    read: int = 0
    duplicates: int = 0  # requests that a mesh logged on both sides
    ignored: int = 0  # known to be no requests, such as a header or "Server web1 is DOWN"
    unread: int = 0
    unknown: int = 0  # of the lines that were read, those that do not tell how the request ended
    unread_samples: list[UnreadLine] = field(default_factory=list)  # the first few
    formats: dict[Format, int] = field(default_factory=dict)  # with the number of lines
    notes: list[str] = field(default_factory=list)  # sentences on what was assumed or left out
    has_too_many_names: bool = False  # some lines are unread, since there is no room for their server or service

    @property
    def total(self) -> int:
        """All lines that are not blank."""
        return self.read + self.duplicates + self.ignored + self.unread


def joined(blocks: Sequence[Requests]) -> Requests:
    """Return the requests of at least one block, in the order of time."""
    order = np.concatenate([block.end_s for block in blocks]).argsort(kind="stable")
    columns = {name: np.concatenate([getattr(block, name) for block in blocks])[order] for name in COLUMNS}
    return replace(blocks[0], **columns)  # type: ignore[arg-type]  # only the arrays
