"""Defines `Requests`, a columnar table of single requests, the classes of HTTP status, and helpers to group rows."""

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.detector.interval import NO_ROUTE as NO_ROUTE  # noqa: PLC0414 - a value of `Requests.route`
from metrics.observation import Floats
from metrics.small_arrays import has_all, indices_of

Integers = NDArray[np.integer[Any]]
Indices = NDArray[np.intp]
Bools = NDArray[np.bool_]

NO_ANSWER = 0  # the status of a try that failed without one
CLIENT_GAVE_UP = 499  # as nginx logs it
UPGRADED = 101  # also stands for any other long-lived request that did not fail
UNKNOWN_CLIENT = 0
NETWORK_BITS = -1 << 32  # masks the bits of a client's number that name its network; they are 0 if that is unknown


class Answer(IntEnum):
    """The classes of HTTP status."""

    GOOD = 0
    NOT_MODIFIED = 1
    REDIRECT = 2
    NOT_FOUND = 3
    DENIED = 4
    LIMITED = 5
    REJECTED = 6  # any other 4xx
    GIVEN_UP = 7
    ERROR = 8
    UPGRADED = 9  # a WebSocket or a stream lasts for as long as its client likes


def _answers() -> NDArray[np.uint8]:
    answers = np.full(601, Answer.ERROR, np.uint8)
    answers[100:300] = Answer.GOOD
    answers[300:400] = Answer.REDIRECT
    answers[400:500] = Answer.REJECTED
    answers[[404, 410]] = Answer.NOT_FOUND
    answers[[401, 403]] = Answer.DENIED
    answers[[UPGRADED, 304, 429, CLIENT_GAVE_UP]] = (
        Answer.UPGRADED,
        Answer.NOT_MODIFIED,
        Answer.LIMITED,
        Answer.GIVEN_UP,
    )
    return answers


_ANSWERS = _answers()


def answers_of(status: Integers) -> NDArray[np.uint8]:
    """The `Answer` of each status; a number that is no status counts as an error."""
    return _ANSWERS.take(status, mode="clip")


def are_rejections(answers: NDArray[np.uint8]) -> Bools:
    """Whether each `Answer` is a 4xx."""
    return np.asarray((answers >= Answer.NOT_FOUND) & (answers <= Answer.REJECTED))


@dataclass(frozen=True, slots=True, eq=False)
class Columns:
    """A table whose columns are arrays of the same length; other fields apply to all rows."""

    def __getitem__(self, rows: Indices | Bools | slice) -> Self:
        if isinstance(rows, slice):
            return replace(self, **{name: column[rows] for name, column in self._columns().items()})
        indices = rows.nonzero()[0] if rows.dtype == np.bool_ else rows
        return replace(self, **{name: column[indices] for name, column in self._columns().items()})

    def followed_by(self, *later_tables: Self) -> Self:
        """The rows of this table, then those of the others."""
        tables = (self, *later_tables)
        columns = {name: np.concatenate([getattr(table, name) for table in tables]) for name in self._columns()}
        return replace(self, **columns)

    def _columns(self) -> dict[str, NDArray[Any]]:
        values = ((name, getattr(self, name)) for name in self.__dataclass_fields__)
        return {name: value for name, value in values if isinstance(value, np.ndarray)}


@dataclass(frozen=True, slots=True, eq=False)
class Requests(Columns):
    """Requests that have ended, in any order. A request that was tried at two servers has two rows.

    Attributes:
        at_s: when the request ended.
        server: the server's number, from 0.
        route: the route's number, from 0, or `NO_ROUTE`.
        status: the HTTP status, `NO_ANSWER` or `CLIENT_GAVE_UP`.
        took_ms: the duration; NaN if it is unknown.
        client: equal numbers for requests of the same client; `UNKNOWN_CLIENT` if the source does not say.
            See `NETWORK_BITS`.
        resolution_ms: the unit to which durations are rounded.
    """

    at_s: Floats
    server: Integers
    route: Integers
    status: Integers
    took_ms: NDArray[np.floating[Any]]
    client: Integers
    resolution_ms: float | Floats = 1.0

    def __len__(self) -> int:
        return len(self.at_s)

    def in_order(self) -> Indices | slice:
        """The row of each request, the oldest first."""
        is_sorted = bool(has_all(self.at_s[1:] >= self.at_s[:-1]))
        return slice(None) if is_sorted else np.argsort(self.at_s, kind="stable")


class ByServer(NamedTuple):
    """The rows of some requests, sorted by server; those of one server keep their order.

    Attributes:
        order, server: the row and the server at each place.
        counts, ends: intp[N], the number of each server's rows, and the place after its last one.
    """

    order: Indices
    server: Indices
    counts: Indices
    ends: Indices

    @classmethod
    def of(cls, requests: Requests, servers: int) -> ByServer:
        """Sort the requests of so many servers."""
        counts = np.bincount(requests.server, minlength=servers)
        return cls(stable_order(requests.server), np.arange(servers).repeat(counts), counts, counts.cumsum())

    def rows(self, server: int) -> Indices:
        """Return the rows of one server."""
        return self.order[self.ends[server] - self.counts[server] : self.ends[server]]


def stable_order(numbers: Integers) -> Indices:
    """The order that sorts numbers from 0 on, and keeps equal ones in their order."""
    smallest = np.min_scalar_type(numbers.max(initial=0))  # numpy sorts up to two bytes in a pass for each
    return np.argsort(numbers.astype(smallest, copy=False), kind="stable")


def shifted(values: NDArray[Any], first: Indices, before_first: NDArray[Any]) -> NDArray[Any]:
    """Return the value before each one in its run. The runs begin at `first`, and follow the values `before_first`."""
    previous = np.empty_like(values)
    previous[1:] = values[:-1]
    previous[first] = before_first
    return previous


def run_starts(*columns: NDArray[Any]) -> Indices:
    """The first row of each run of rows that are equal in all these columns."""
    is_first = np.zeros(len(columns[0]), np.bool_)
    is_first[:1] = True
    for column in columns:
        is_first[1:] |= column[1:] != column[:-1]
    return indices_of(is_first)
