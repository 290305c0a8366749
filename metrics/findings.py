"""Defines what the governor is told about nodes: the findings of a producer.

There are two producers. `gravity/` computes the gravity field of a QECS cluster, and `fleet/` compares servers with
their peers. Each returns `Findings`, which keep all nodes in arrays. The `Finding` of one node is only made on demand,
so healthy nodes cost nothing.

A producer judges one tick, and so calls a node suspect at most. `state/nodes/bad_nodes.py` confirms that it is bad.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from metrics.errors import BadDataError


class Verdict(StrEnum):
    """What is known of a node."""

    HEALTHY = "healthy"
    SUSPECT = "suspect"  # it looks bad, which is not confirmed yet
    BAD = "bad"
    NO_DATA = "no_data"


class Check(StrEnum):
    """The test that gave a node its score."""

    WINDOW = "window"  # its share of bad requests in a window, against that of its peers
    SEQUENTIAL = "sequential"  # a sequential test of each reading has proven a fault
    ROUTES = "routes"  # as `WINDOW`, against peers that are given the node's mix of routes
    ONE_ROUTE = "one_route"  # its share of bad requests on a single route
    FAR_SLOWER = "far_slower"  # its share of requests that are too slow for a slower machine
    GAUGE = "gauge"  # a gauge, against the median of its peers
    GRAVITY = "gravity"  # the gravity field of a QECS cluster


class Excuse(StrEnum):
    """Why a node may look bad without a fault."""

    WARMING_UP = "warming_up"
    ALWAYS_SLOWER = "always_slower"
    COLD_CACHE = "cold_cache"
    OVERTAKEN = "overtaken"  # it is as fast as before, and its peers have become quicker
    ALWAYS_REJECTING = "always_rejecting"  # it has always answered with other statuses
    ONE_CLIENT = "one_client"  # a single client may cause its bad requests
    DRIFT = "drift"  # it is only out of phase, while all nodes of a QECS cluster drift apart


class Unjudged(StrEnum):
    """Why a node has no evidence, if the reason is known."""

    OUT = "out"  # of service, so it gets no requests
    LEAVING = "leaving"  # its health check has begun to fail
    STARTING = "starting"
    NO_REQUESTS = "no_requests"
    NO_ANSWERS = "no_answers"  # while its peers go on answering requests
    ONLY_SERVER = "only_server"  # of its service, without peers
    FEW_REQUESTS = "few_requests"
    NO_DATA = "no_data"


@dataclass(frozen=True, slots=True)
class Measured:
    """What a test measured of a node, or of its peers together.

    Attributes:
        value: the share of bad requests, 0 to 1, or the value of a gauge.
        bad, total: the counts behind a share, which may be estimates with fractions; None for a gauge.
    """

    value: float
    bad: float | None = None
    total: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """What is known of one node at one tick, and how it was found.

    Attributes:
        verdict: the result.
        score: as users see it, on the scale of the setting `gravity.critical`; None without data.
        signal: the name of the worst signal, such as "errors"; "" without data.
        test: the test that gave the score; None without data.
        own, peers: what that test measured; None without data, and in a QECS cluster.
        counted: what their counts are of, "requests" or "seconds"; "" without counts.
        window_s: the time over which they were counted; None without counts.
        route: the route that has most of the bad requests; "" if there is none.
        since_s: the plant time since which the node has looked bad without a break; None if it does not.
        excuse: why it may have no fault although it looks bad.
        no_data: why there is no data, if that is known.
        text: the evidence in words, for messages; "" if the score says everything.
    """

    verdict: Verdict
    score: float | None = None
    signal: str = ""
    test: Check | None = None
    own: Measured | None = None
    peers: Measured | None = None
    counted: str = ""
    window_s: float | None = None
    route: str = ""
    since_s: float | None = None
    excuse: Excuse | None = None
    no_data: Unjudged | None = None
    text: str = ""

    def to_json(self) -> dict[str, Any]:
        """The finding as a JSON object, without the fields that are empty."""
        document: dict[str, Any] = {}
        for name in _READERS:
            value = getattr(self, name)
            if isinstance(value, Measured):
                figures = {"value": value.value, "bad": value.bad, "total": value.total}
                document[name] = {key: figure for key, figure in figures.items() if figure is not None}
            elif isinstance(value, StrEnum):
                document[name] = value.value
            elif value not in (None, ""):
                document[name] = value
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Finding:
        """The finding that `to_json` has written; fields that a later release has added are ignored.

        Raises:
            BadDataError: the document is no finding.
        """
        try:
            return cls(**{name: read(document[name]) for name, read in _READERS.items() if name in document})
        except (AttributeError, KeyError, OverflowError, TypeError, ValueError) as error:
            raise BadDataError(f"expected the finding of a node, got {document!r:.200}: {error}") from error


def _finite(value: float) -> float:
    if not math.isfinite(value):
        raise ValueError(f"{value} is not a finite number")
    return float(value)


def _measured(document: Mapping[str, float]) -> Measured:
    counts = {name: _finite(document[name]) for name in ("bad", "total") if name in document}
    return Measured(_finite(document["value"]), **counts)


_READERS: Mapping[str, Any] = {
    "verdict": Verdict,
    "score": _finite,
    "signal": str,
    "test": Check,
    "own": _measured,
    "peers": _measured,
    "counted": str,
    "window_s": _finite,
    "route": str,
    "since_s": _finite,
    "excuse": Excuse,
    "no_data": Unjudged,
    "text": str,
}


class Findings(ABC):
    """The findings of one producer about all nodes at one tick."""

    __slots__ = ()

    @abstractmethod
    def finding(self, node: int, critical: float, /) -> Finding:
        """The finding of the node at this index: suspect above `critical`, the setting `gravity.critical`."""
