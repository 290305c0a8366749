"""Describes what became of the last requests to one server, for an operator who looks for the cause."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple


class RouteResult(NamedTuple):
    """The requests of one route, and how many of them were bad."""

    route: str
    requests: int
    bad: int


class ExampleRequest(NamedTuple):
    """A request that ended at a Unix time. It has a route in place of its address, and no client."""

    at_s: float
    route: str
    status: str
    took_ms: float  # NaN if it is unknown


class RecentRequests(NamedTuple):
    """The last requests to a server, however long ago they were.

    Attributes:
        until_s: the Unix time of the last one.
        statuses: their number by status, such as "500", or by class, such as "4xx"; the most frequent first.
        meaning: what happened to the bad ones, worded to follow "5 requests"; "" without any, or without a log.
        routes: those with most bad requests, the worst first.
        examples: the last bad requests, the oldest first.
        are_connections: whether the balancer sees only connections, so that `statuses` says how they have ended.
    """

    until_s: float
    statuses: Mapping[str, int]
    meaning: str = ""
    routes: Sequence[RouteResult] = ()
    examples: Sequence[ExampleRequest] = ()
    are_connections: bool = False

    def shifted(self, by_s: float) -> RecentRequests:
        """The same requests by a clock that is so much ahead."""
        examples = tuple(example._replace(at_s=example.at_s + by_s) for example in self.examples)
        return self._replace(until_s=self.until_s + by_s, examples=examples)
