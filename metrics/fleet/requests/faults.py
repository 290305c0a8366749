"""Defines `Fault`, the record of a fault that the detector has proven from logged requests, and formats it as text."""

import math
from dataclasses import dataclass
from enum import StrEnum

from metrics.excuses import Excuse
from metrics.fleet.detector.hypotheses import LATE_TIMES, SLOW_TIMES
from metrics.fleet.detector.interval import NO_ROUTE, Symptom
from metrics.fleet.detector.proofs import excess_of_fault
from metrics.fleet.detector.signals import ERRORS_WORSE_BY, REJECTED, REJECTED_WORSE_BY, SLOW, signal_of, stops_text
from metrics.fleet.requests.table import Answer
from metrics.number_text import percent, quantity
from metrics.time_text import duration

ALL_ROUTES = NO_ROUTE
SLOW_WORSE_BY = 0.1  # the tolerated share of slow requests, beyond the peers' share


class FaultKind(StrEnum):
    """What is wrong with a server."""

    ERRORS = "errors"
    NOT_FOUND = "not_found"
    DENIED = "denied"
    LIMITED = "limited"
    REJECTED = "rejected"
    REDIRECTS = "redirects"
    GIVEN_UP = "given_up"
    SLOW = "slow"
    SLOW_TAIL = "slow_tail"
    SILENT = "silent"

    @property
    def is_slowness(self) -> bool:
        """Whether a server that has just started may show this without a fault."""
        return self in (FaultKind.SLOW, FaultKind.SLOW_TAIL)

    @property
    def signal(self) -> str:
        """The kind of signal that shows it."""
        return _SIGNALS[self]

    @property
    def meaning(self) -> str:
        """What happened to a bad request, worded to follow "5 % of requests"."""
        return _MEANINGS[self]


_MEANINGS = {
    FaultKind.ERRORS: "failed",
    FaultKind.NOT_FOUND: "got 404 or 410",
    FaultKind.DENIED: "got 401 or 403",
    FaultKind.LIMITED: "got 429",
    FaultKind.REJECTED: "were rejected with 4xx",
    FaultKind.REDIRECTS: "were redirected",
    FaultKind.GIVEN_UP: "were given up by their clients",
    FaultKind.SLOW: "were slow",
    FaultKind.SLOW_TAIL: "were far slower than usual",
    FaultKind.SILENT: "got no answer",
}
KINDS = {
    **{symptom: FaultKind[symptom.name] for symptom in Symptom if symptom.name in FaultKind.__members__},
    Symptom.REFUSED: FaultKind.ERRORS,
    Symptom.LATE: FaultKind.SLOW_TAIL,
}
_SIGNALS = {kind: signal_of(symptom) for symptom, kind in KINDS.items()}
_WORSE_BY = {SLOW: SLOW_WORSE_BY, REJECTED: REJECTED_WORSE_BY}
BAD_ANSWERS = {
    Answer.ERROR: FaultKind.ERRORS,
    Answer.NOT_FOUND: FaultKind.NOT_FOUND,
    Answer.DENIED: FaultKind.DENIED,
    Answer.LIMITED: FaultKind.LIMITED,
    Answer.REJECTED: FaultKind.REJECTED,
    Answer.REDIRECT: FaultKind.REDIRECTS,
    Answer.GIVEN_UP: FaultKind.GIVEN_UP,
}


@dataclass(frozen=True, slots=True)
class Fault:
    """A proven fault of a server. Shares and durations are those at the time of the proof.

    Attributes:
        server: the server's number.
        kind: what is wrong.
        since_s, proven_s, until_s: its first bad request, its proof, and the latest request that showed it.
        requests, bad: all requests of the server from `since_s` to `until_s`, and the bad ones.
        share, peers_share: of bad requests.
        took_ms, peers_ms: the median duration, for a slow tail that of the slow requests; NaN if it is unknown.
        route: the route that has nearly all bad requests, to which shares and durations then refer; or `ALL_ROUTES`.
        excuse: why the difference from its peers may be no fault of the server; None if it is one.
        stop_s: the usual length of the server's stops, if these are the fault; else 0.
    """

    server: int
    kind: FaultKind
    since_s: float
    proven_s: float
    until_s: float
    requests: int = 0
    bad: int = 0
    share: float = math.nan
    peers_share: float = math.nan
    took_ms: float = math.nan
    peers_ms: float = math.nan
    route: int = ALL_ROUTES
    excuse: Excuse | None = None
    stop_s: float = 0.0

    @property
    def excess(self) -> float:
        """How far the server is beyond what its signal tolerates; 1 is critical."""
        surplus = 1.0 if self.kind is FaultKind.SILENT else self.share - self.peers_share
        return float(excess_of_fault(surplus, _WORSE_BY.get(self.kind.signal, ERRORS_WORSE_BY)))

    def slow_above(self) -> str | None:
        """What the bad requests took longer than; None if the fault is no slowness."""
        times = LATE_TIMES if self.kind is FaultKind.SLOW_TAIL else SLOW_TIMES
        return f"{times:g} times the peers' usual time" if self.kind.is_slowness else None

    def text(self, route_name: str = "") -> str:
        """The server beside its peers, as a sentence without a full stop; `route_name` is that of `route`."""
        for_route = f" for {route_name}" if route_name and self.route != ALL_ROUTES else ""
        if self.kind is FaultKind.SILENT:
            return f"no answer for {duration(self.until_s - self.since_s)}, while its peers answered"
        if self.stop_s:
            return f"{stops_text(self.stop_s)}: {percent(self.share)} of requests waited"
        took = milliseconds(self.took_ms)
        peers = milliseconds(self.peers_ms)
        if self.kind is FaultKind.SLOW:
            return f"median response time{for_route} {took}, peers {peers}"
        if self.kind is FaultKind.SLOW_TAIL and self.route != ALL_ROUTES:
            return f"slow requests{for_route} took about {took}, where peers usually take {peers}"
        shares = percent(self.share), percent(self.peers_share)
        if self.kind is FaultKind.SLOW_TAIL:
            return f"{shares[0]} of requests took about {took}, where peers usually take {peers}"
        return f"{shares[0]} of requests{for_route} {self.kind.meaning}, peers {shares[1]}"


def milliseconds(took_ms: float) -> str:
    """The duration of a request with its unit; "unknown" for NaN."""
    if math.isnan(took_ms):
        return "unknown"
    return f"{quantity(took_ms)} ms" if took_ms < 1000.0 else f"{quantity(took_ms / 1000.0)} s"  # noqa: PLR2004 - a second
