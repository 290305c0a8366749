"""Defines the figures behind findings: of one server, of a service, and of servers that fail together."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

SERVICE_COMPONENT = "k"  # the part of a QECS node's score that is about the work it does
# What a node does if this part of its score is the largest.
SYMPTOMS = {
    "h": "lowers the coherence of its cluster",
    "q": "is out of step with its peers",
    SERVICE_COMPONENT: "commits far less than its peers",
}

FAILURES_MIN = 5.0  # requests; fewer show nothing, as for `fleet.bad_min`
MANY_LATE = 0.1  # of the answers; fewer may be ordinary long requests


class BlindSpot(StrEnum):
    """Why an account may lack failures that users have met."""

    SERVERS_ONLY = "servers_only"  # a request that no server has answered is missing, and so is a user who has left
    SILENT_SERVER = "silent_server"  # besides that, a server in service reports hardly any requests
    LATE_ANSWERS = "late_answers"  # requests wait unusually long, and the source does not show whose user has left
    RELOADS = "reloads"  # the balancer is reloaded before a server ends most requests, so their results are not counted


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """What the requests of a service got in a window; `fleet/account.py` keeps it.

    Attributes:
        window_s: the length of the window.
        good, bad: the requests that were answered, and those that failed.
        waiting: the requests without an answer at the end of the window; NaN if the source cannot see them.
        overdue: those of them that have waited unusually long, and may still be answered.
        late: the good answers that came so late that their users may have left.
        too_late: those of them that came later than most users wait.
        has_unseen: whether reloads have lately hidden the results of many requests.
        past: the bad requests that were sent to a server before it went out of service.
        rejected: the good answers with a 4xx. They are usually the client's fault, but servers also shed load so.
        blind_spot: why users may have met more failures; None if the source sees what they got.
        measured_share: the part of the middle window between its first and last scrape; the rest is extrapolated.
        slow_share: the share of requests that were slow; NaN if no signal shows that.
        slow_samples: the requests or seconds that this share rests on.
        has_just_begun: whether IACE has counted for less than the shortest window.
        may_have_lost_users: whether enough requests were late in the window to change the share, even without a blind
            spot: a few in a small service, or those at a drained server. Screens say so, but no verdict waits.
        has_long_waits: whether answers take so long that users may leave unseen, even if that is usual. Screens say so.
        least_share: the lowest possible share of failures, if frequent reloads may have inflated `share`; else NaN.
            Screens state it instead.
    """

    window_s: float
    good: float
    bad: float
    waiting: float = math.nan
    overdue: float = 0.0
    late: float = 0.0
    too_late: float = 0.0
    past: float = 0.0
    rejected: float = 0.0
    blind_spot: BlindSpot | None = None
    measured_share: float = 1.0
    slow_share: float = math.nan
    slow_samples: float = 0.0
    has_just_begun: bool = False
    has_unseen: bool = False
    may_have_lost_users: bool = False
    has_long_waits: bool = False
    least_share: float = math.nan

    @property
    def requests(self) -> float:
        """The requests whose result is known."""
        return self.good + self.bad

    @property
    def sees_users(self) -> bool:
        """Whether it shows what users got. Only then may a service be called healthy, or an action helpful."""
        return self.blind_spot is None

    @property
    def lacks_requests(self) -> bool:
        """Whether some requests seem to be missing in it, or may have lost their users."""
        return self.blind_spot not in (None, BlindSpot.SERVERS_ONLY)

    @property
    def share(self) -> float:
        """The share of failed requests; NaN without requests.

        If some requests seem to be missing, it is also NaN in place of about 0, and in the first seconds of counting.
        """
        if not self.requests or (self.lacks_requests and (self.bad <= FAILURES_MIN or self.has_just_begun)):
            return math.nan
        # In the first seconds, a few failures may be timeouts of much older requests, and a backlog may hide many.
        if self.has_just_begun and (0.0 < self.bad <= FAILURES_MIN or self.waiting > self.requests):
            return math.nan
        return self.bad / self.requests

    @property
    def has_many_late(self) -> bool:
        """Whether so many answers are late that users may be failing, although no error is counted."""
        return self.late > FAILURES_MIN and self.late > MANY_LATE * self.requests

    @property
    def ongoing(self) -> float:
        """The bad requests, without those that have ended with a drain."""
        return self.bad - self.past

    @property
    def ongoing_share(self) -> float:
        """The share of failures that new requests meet; NaN without requests."""
        requests = self.good + self.ongoing
        return self.ongoing / requests if requests else math.nan


@dataclass(frozen=True, slots=True)
class NodeFigure:
    """One signal of a node, compared with its peers.

    Attributes:
        signal: its name.
        own, peers: the node's value and that of its peers.
        share: whether these are shares of bad requests, 0 to 1; otherwise they are in the gauge's unit.
        text: both values in words.
        everyone: share of bad requests of all nodes of the service, also drained ones; NaN for a gauge.
        without: the same without this node: what clients would meet if it were out.
        kpi: the KPI that this share belongs to; "" for a gauge.
        effect: both in words, where the node makes a difference; else "".
    """

    signal: str
    own: float
    peers: float
    share: bool
    text: str
    everyone: float = math.nan
    without: float = math.nan
    kpi: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class SharedFault:
    """Servers of a fleet that fail together.

    Attributes:
        servers: how many.
        share: the share of their requests that are bad.
        meaning: what makes a request bad, worded to follow a share.
        age_s: time since the first of them was started, s; infinite where it is no release.
        older_share: the share of the older servers; NaN where it is no release.
        service: the service that they belong to.
        busy: how many servers of the service get requests; 0 where it is a release.
        is_slow: whether the bad requests of an outage are slow ones, which have not failed.
    """

    servers: int
    share: float
    meaning: str
    age_s: float = math.inf
    older_share: float = math.nan
    service: str = ""
    busy: int = 0
    is_slow: bool = False

    @property
    def extent(self) -> str:
        """The failing servers of an outage: "all 8 servers", "7 of 8 servers" or "the only server"."""
        if self.busy == 1:
            return "the only server"
        return f"{f'all {self.busy}' if self.servers == self.busy else f'{self.servers} of {self.busy}'} servers"


@dataclass(frozen=True, slots=True)
class FleetFigure:
    """The requests of a service by one signal.

    Attributes:
        share: the share of bad requests of all nodes together, also drained ones.
        requests: how many there were.
        window_s: the time in which they were counted, s.
    """

    share: float
    requests: float
    window_s: float


@dataclass(frozen=True, slots=True)
class MoreRequests:
    """A rise in the requests of a service that came together with its slowness.

    Attributes:
        before_rate, rate: its requests a second before the slowness, and now.
        route: the route that has most of the additional work; "" if there is no such route, or no log.
        may_be_only_slow_ones: whether the usual requests may be as quick as ever. Counters cannot show that.
    """

    before_rate: float
    rate: float
    route: str = ""
    may_be_only_slow_ones: bool = False


@dataclass(frozen=True, slots=True)
class Slowdown:
    """A service that is slower than usual as a whole. Times are Unix times.

    Attributes:
        at_s, time_ms: the latest measurement, and the response time of its typical server then.
        since_s: since when it is known to be slow.
        before_ms, calm_until_s: the response time in its last calm minutes, and their end.
    """

    at_s: float
    time_ms: float
    since_s: float
    before_ms: float
    calm_until_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Usual:
    """What is usual for a service now; `fleet/usual/` remembers it.

    Attributes:
        time_ms: the response time of a typical server at the present load; NaN while that is unknown.
        measured_ms: the same without an allowance for more load than it has calmly had.
            It is NaN while it is a first impression.
        calm_ms: what such a server took in the last calm minutes; NaN in the first hours. Texts state this one,
            because what is usual is a judgement, and often differs from what users have had.
        allowed_ms: a longer one that is no problem now, as it recurs at this time or has just been accepted; else 0.
        carried_rate: the most good answers a second that such servers have each given in calm time; 0 if unknown.
        slowdown: None unless the service is slower than all of that.
        returned_at: the Unix time at which its old speed ended the latest acceptance of slowness; else 0.
        more_requests: None unless its requests and its response time have risen together, even without a slowdown.
        former_ms: the response time before slowness that was accepted within the last day; else NaN.
    """

    time_ms: float = math.nan
    measured_ms: float = math.nan
    calm_ms: float = math.nan
    allowed_ms: float = 0.0
    carried_rate: float = 0.0
    slowdown: Slowdown | None = None
    returned_at: float = 0.0
    more_requests: MoreRequests | None = None
    former_ms: float = math.nan


def symptom_of(gravity: float, parts: Mapping[str, float]) -> str:
    """What a node with this gravity and these parts of it does, as in `Findings.symptom`."""
    largest = max(filter(parts.__getitem__, parts), key=lambda name: abs(parts[name]), default="")
    return SYMPTOMS.get(largest, f"has a gravity of {gravity:.2f}")
