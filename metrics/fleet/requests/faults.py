"""Lists the faults that the model looks for, and describes one that it has proven."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

from metrics.fleet.requests.table import Answer
from metrics.number_text import percent, quantity
from metrics.time_text import duration

ALL_ROUTES = -1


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
BAD_ANSWERS = {
    Answer.ERROR: FaultKind.ERRORS,
    Answer.NOT_FOUND: FaultKind.NOT_FOUND,
    Answer.DENIED: FaultKind.DENIED,
    Answer.LIMITED: FaultKind.LIMITED,
    Answer.REJECTED: FaultKind.REJECTED,
    Answer.REDIRECT: FaultKind.REDIRECTS,
    Answer.GIVEN_UP: FaultKind.GIVEN_UP,
}
TIMES = (1.25, 1.6, 2.5, 5.0)  # a duration is divided by each of these before it is ranked among the peers'


@dataclass(frozen=True, slots=True)
class MoreBad:
    """The hypothesis that a server has more bad requests than its peers.

    Attributes:
        kind: the fault.
        added: the share of its otherwise good requests that the fault makes bad.
        lasts_s: for how long the fault must last.
        times, more: a healthy server has at most `times` its peers' share of bad requests, plus `more`.
        answer: the class of a bad request; None if that is a slow one.
        slower: a request is slow if it takes this multiple of the peers' median, and for a slow tail of what nine in
            ten take; one of `TIMES`.
    """

    kind: FaultKind
    added: float
    lasts_s: float
    times: float
    more: float
    answer: Answer | None = None
    slower: float = 0.0


@dataclass(frozen=True, slots=True)
class Slower:
    """The hypothesis that a server's requests rank higher among its peers' than chance explains.

    Attributes:
        slower: a healthy server takes at most this multiple of its peers' time; one of `TIMES`.
        power: with the fault, a request is like the slowest of so many requests of such a server.
        lasts_s: for how long the fault must last.
    """

    slower: float
    power: float
    lasts_s: float
    kind: FaultKind = FaultKind.SLOW


Hypothesis = MoreBad | Slower

# The smaller a difference, the longer it must last.
HYPOTHESES: tuple[Hypothesis, ...] = (
    MoreBad(FaultKind.ERRORS, added=0.3, lasts_s=1.25, times=1.25, more=0.01, answer=Answer.ERROR),
    MoreBad(FaultKind.ERRORS, added=0.04, lasts_s=15.0, times=1.25, more=0.006, answer=Answer.ERROR),
    *(
        MoreBad(kind, added=0.4, lasts_s=3.0, times=1.5, more=0.03, answer=answer)
        for answer, kind in BAD_ANSWERS.items()
        if answer is not Answer.ERROR
    ),
    Slower(2.5, power=5.0, lasts_s=3.0),
    # A balancer that goes by response times leaves a slow server so few requests that each must count for more.
    MoreBad(FaultKind.SLOW, added=0.9, lasts_s=15.0, times=1.3, more=0.01, slower=2.5),
    Slower(1.6, power=2.5, lasts_s=30.0),
    Slower(1.25, power=2.0, lasts_s=200.0),
    # Where durations differ widely, or some routes are too quick to matter, ranks hardly rise above the middle.
    MoreBad(FaultKind.SLOW, added=0.25, lasts_s=200.0, times=1.3, more=0.06, slower=1.6),
    MoreBad(FaultKind.SLOW_TAIL, added=0.06, lasts_s=30.0, times=2.0, more=0.008, slower=5.0),
    MoreBad(FaultKind.SLOW_TAIL, added=0.15, lasts_s=120.0, times=2.0, more=0.02, slower=1.6),
)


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
        hypothesis: the one by which requests were counted as `bad`; None for a silence.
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
    hypothesis: Hypothesis | None = None

    def slow_above(self) -> str | None:
        """What the bad requests took longer than; None if the fault is no slowness."""
        if self.hypothesis is None or not self.kind.is_slowness:
            return None
        statistic = "90th percentile" if self.hypothesis.kind is FaultKind.SLOW_TAIL else "median"
        return f"{self.hypothesis.slower:g} times the peers' {statistic}"

    def text(self, route_name: str = "") -> str:
        """The server beside its peers, as a sentence without a full stop; `route_name` is that of `route`."""
        where = f" for {route_name}" if route_name and self.route != ALL_ROUTES else ""
        if self.kind is FaultKind.SILENT:
            return f"no answer for {duration(self.until_s - self.since_s)}, while its peers answered"
        own, peers = milliseconds(self.took_ms), milliseconds(self.peers_ms)
        if self.kind is FaultKind.SLOW:
            return f"median response time{where} {own}, peers {peers}"
        if self.kind is FaultKind.SLOW_TAIL and self.route != ALL_ROUTES:
            return f"slow requests{where} took about {own}, where peers usually take {peers}"
        shares = percent(self.share), percent(self.peers_share)
        if self.kind is FaultKind.SLOW_TAIL:
            return f"{shares[0]} of requests took about {own}, where peers usually take {peers}"
        return f"{shares[0]} of requests{where} {self.kind.meaning}, peers {shares[1]}"


def milliseconds(took_ms: float) -> str:
    """The duration of a request with its unit; "unknown" for NaN."""
    if math.isnan(took_ms):
        return "unknown"
    return f"{quantity(took_ms)} ms" if took_ms < 1000.0 else f"{quantity(took_ms / 1000.0)} s"  # noqa: PLR2004 - a second
