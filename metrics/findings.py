"""Defines what the governor is told about nodes: the findings of a producer.

There are two producers. `gravity/` computes the gravity field of a QECS cluster, and `fleet/` compares servers with
their peers. Each returns `Findings`, which keep all nodes in arrays. The `Finding` of one node is only made on demand,
so healthy nodes cost nothing.

Each producer scores nodes in its own unit. Settings, events, the API and metrics have one scale for both, on which
`SHOWN_CRITICAL` is critical. Only `Findings` converts between the two.

A producer judges one tick, and so calls a node suspect at most. `state/nodes/evidence/bad_nodes.py` confirms that it is
bad.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self, TypeGuard

import numpy as np

from metrics.errors import BadDataError
from metrics.excuses import Excuse as Excuse  # noqa: PLC0414 - the type of a field of `Finding`
from metrics.figures import Account, FleetFigure, NodeFigure, SharedFault, symptom_of
from metrics.observation import (
    NO_COUNTS,
    BalancerNote,
    Bools,
    Counted,
    Counts,
    Floats,
    MissingData,
    MissingSource,
    NodeId,
)

SHOWN_CRITICAL = 1.5  # the critical score on the scale that users see: the default of the setting `gravity.critical`
SILENT_TICKS = 10  # without evidence before a node counts as silent: the last value stays valid over a few missed ticks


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
    # The next three only occur in stored findings.
    ROUTES = "routes"  # as `WINDOW`, against peers that are given the node's mix of routes
    ONE_ROUTE = "one_route"  # its share of bad requests on a single route
    FAR_SLOWER = "far_slower"  # its share of requests that are too slow for a slower machine
    TRIAL = "trial"  # its requests since it returned from a drain show the same kind of fault again
    GAUGE = "gauge"  # a gauge, against the median of its peers
    GRAVITY = "gravity"  # the gravity field of a QECS cluster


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


class ProbationResult(IntEnum):
    """What the requests of a server show since it returned from a drain; higher is better."""

    FAILED = 0  # it has its fault again
    DOUBTFUL = 1  # more speaks for a fault than against it
    OPEN = 2  # too few requests so far
    RARELY_BAD = 3  # a frequent fault is ruled out, but more speaks for a rare one than against it
    MOSTLY_GOOD = 4  # a frequent fault is ruled out
    PASSED = 5  # so is a rare one, or it has had too few requests for one to matter


class Probation(NamedTuple):
    """The probation of a server so far, and its requests in it; `was_down` if it had to wait for the server."""

    result: ProbationResult
    requests: float
    was_down: bool = False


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
        counted: what their counts are of; None without counts.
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
    counted: Counted | None = None
    window_s: float | None = None
    route: str = ""
    since_s: float | None = None
    excuse: Excuse | None = None
    no_data: Unjudged | None = None
    text: str = ""

    def to_json(self) -> dict[str, Any]:
        """The finding as a JSON object, without the fields that are empty, or that JSON cannot hold."""
        document: dict[str, Any] = {}
        for name in _READERS:
            value = getattr(self, name)
            if isinstance(value, Measured):
                figures = {"value": value.value, "bad": value.bad, "total": value.total}
                if math.isfinite(value.value):
                    document[name] = {key: float(figure) for key, figure in figures.items() if _is_finite(figure)}
            elif isinstance(value, float):
                if math.isfinite(value):
                    document[name] = float(value)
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


def _is_finite(value: float | None) -> TypeGuard[float]:
    return value is not None and math.isfinite(value)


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
    "counted": Counted,
    "window_s": _finite,
    "route": str,
    "since_s": _finite,
    "excuse": Excuse,
    "no_data": Unjudged,
    "text": str,
}


class Findings(ABC):
    """The findings of one producer about all nodes at one tick.

    A producer supplies the abstract members. The others describe requests, and have the answers of a plant that counts
    none.

    Attributes:
        critical: the score above which a node looks bad by default, in the producer's unit.
        sees_isolated: whether an isolated node still has evidence. A drained server gets no requests, and has none: its
            back-off alone decides when it returns, and it is judged on probation.
        separates_clusters: whether the nodes of a cluster are judged only by each other, and a bad one does not raise
            the scores of the others. Then a storm concerns a single cluster.
        tick: the plant's tick.
        trusted: bool[N], new evidence in this tick, and enough of it in total.
        names: of the signals, which are the columns of `signal_scores`.
    """

    __slots__ = ()

    critical: ClassVar[float]
    sees_isolated: ClassVar[bool]
    separates_clusters: ClassVar[bool]

    if TYPE_CHECKING:  # fields of each producer's dataclass

        @property
        def tick(self) -> int: ...  # noqa: D102 - see above
        @property
        def trusted(self) -> Bools: ...  # noqa: D102 - see above
        @property
        def names(self) -> tuple[str, ...]: ...  # noqa: D102 - see above

    @property
    @abstractmethod
    def score(self) -> Floats:
        """float64[N], how bad each node looks, in the producer's unit; meaningless where it is `unseen`."""

    @property
    @abstractmethod
    def cluster_score(self) -> Floats:
        """float64[M], the same for each cluster as a whole."""

    @property
    @abstractmethod
    def signal_scores(self) -> Floats:
        """float64[N, K], the same by each signal; NaN where it has no evidence."""

    @abstractmethod
    def unseen(self) -> Bools:
        """bool[N], nodes without enough evidence: their score shows neither health nor a fault."""

    @abstractmethod
    def finding(self, node: int, critical: float, /) -> Finding:
        """The finding of the node at this index: suspect above `critical`, the setting `gravity.critical`."""

    def without_new_evidence(self) -> Self:
        """The same findings for a tick that is repeated: no node is trusted."""
        trusted = np.zeros_like(self.trusted)
        trusted.setflags(write=False)
        return replace(self, trusted=trusted)  # type: ignore[type-var]  # each producer's findings are a dataclass

    def limit(self, setting: float) -> float:
        """A setting such as `gravity.critical`, in the producer's unit."""
        return setting / (SHOWN_CRITICAL / self.critical)

    def shown(self, score: float) -> float:
        """A score on the scale that users see."""
        return float(score) * (SHOWN_CRITICAL / self.critical)

    def above(self, setting: float) -> Bools:
        """bool[N], the nodes with a score above a setting such as `gravity.critical`."""
        return self.score > self.limit(setting)

    def shown_score(self, node: int) -> float:
        """The score of the node at this index, on the scale that users see."""
        return self.shown(self.score[node])

    def shown_cluster_score(self, cluster: int) -> float:
        """The score of the cluster at this index, on the scale that users see."""
        return self.shown(self.cluster_score[cluster])

    def shown_scores(self) -> Floats:
        """float64[N], all scores on the scale that users see; NaN where a node is unseen."""
        return np.where(self.unseen(), np.nan, self.score * self.shown(1.0))

    def parts(self, node: int) -> dict[str, float]:
        """The known scores of the node at this index by signal, on the scale that users see."""
        scores = zip(self.names, self.signal_scores[node].tolist(), strict=True)
        return {name: self.shown(score) for name, score in scores if math.isfinite(score)}

    def serving_as_peers(self) -> Bools:
        """Return bool[N], the nodes that are known to do their work as well as their peers, whatever their score."""
        return np.zeros(len(self.score), dtype=np.bool_)

    @property
    def spread(self) -> float:
        """How much all nodes differ from each other, as a multiple of the usual; it grows in a drift of all."""
        return 1.0

    def proven_nodes(self) -> Bools | None:
        """bool[N], nodes whose fault is known to last, so that no further tick must confirm it; None for no node."""
        return None

    def probation(self, _node: int, /) -> Probation | None:
        """The probation of the node at this index; None unless it was seen to return lately."""
        return None

    def judged_clusters(self) -> Bools | None:
        """bool[M], clusters about which this tick has evidence; None if that follows from their nodes."""
        return None

    def reason(self, _node: int, /) -> str | None:
        """Describe the problem of the node at this index; None if its score says everything."""
        return None

    def symptom(self, node: int, /) -> str:
        """What the node at this index does, by the largest part of its score; it follows "it" in a sentence."""
        return symptom_of(self.shown_score(node), self.parts(node))

    def reported_gravity(self, _node: int, /) -> float | None:
        """The gravity that a cluster gives the node at this index itself; None unless that is above its limit."""
        return None

    def cluster_reason(self, _cluster: int, /) -> str | None:
        """Describe the problem of the cluster at this index; None if its score says everything."""
        return None

    def cluster_signal(self, _cluster: int, /) -> str:
        """The signal by which the cluster at this index is worse than usual; "" if another measure is its worst."""
        return ""

    def watched_because(self, _node: int, /) -> str:
        """Why only operators may isolate the node at this index; "" if the controller may."""
        return ""

    def unjudged(self, _node: int, /) -> Unjudged | None:
        """Why the node at this index has no evidence; None if it has, or if that is not known."""
        return None

    def not_judged(self, _node: int, /) -> BalancerNote | None:
        """The faults of the node at this index that no signal shows, and which one would; None if there are none."""
        return None

    def incomparable(self) -> Bools:
        """bool[N], nodes without evidence because there is nothing to compare them with."""
        return np.zeros(len(self.score), np.bool_)

    def passed_over(self) -> Bools:
        """bool[N], nodes without evidence because their balancer prefers others, of which enough can be compared."""
        return np.zeros(len(self.score), np.bool_)

    def unmeasured(self) -> Bools:
        """bool[N], nodes without evidence that should have some."""
        return self.unseen() & ~self.incomparable()

    def is_quiet(self) -> bool:
        """Whether the nodes get so few requests that there is nothing to assess."""
        return False

    def missing_sources(self) -> Sequence[MissingSource]:
        """The sources of evidence that do not answer while others do, each with the reason."""
        return self.counts.missing

    def missing_data(self) -> list[MissingData]:
        """The data that is missing of all nodes, or of some that have no evidence without it."""
        return []

    def missing_data_of(self, node: NodeId) -> MissingData | None:
        """The data that is missing of a node without evidence, if the reason is known."""
        return next((missing for missing in self.counts.missing_data if node in missing.nodes), None)

    @property
    def counts(self) -> Counts:
        """The counts on which the findings rest. They show the effect of an action, and how busy the nodes are."""
        return NO_COUNTS

    def up_s(self, node: int) -> float:
        """For how long the node at this index has run; infinite where that is unknown."""
        return math.inf if self.counts.up_s is None else float(self.counts.up_s[node])

    def load(self) -> Floats | None:
        """float64[N], how busy each node is, NaN where unknown; None if it is not measured."""
        return self.counts.load

    def figures(self, _node: int, /) -> tuple[NodeFigure, ...]:
        """The signals of the node at this index, beside its peers'; empty if there is nothing to add to its score."""
        return ()

    def own_values(self, _signal: str, /) -> Floats:
        """float64[N], each node's share of bad requests by a signal, or its gauge value; NaN without evidence."""
        return np.full(len(self.score), np.nan)

    def failing_nodes(self) -> Mapping[int, float]:
        """The serving nodes that fail most of their requests, whatever their peers do; by index, with the share."""
        return {}

    def requests(self, signal: str, /, window: int | None = None) -> tuple[Floats, Floats]:
        """float64[N] each: bad and all requests of the serving nodes, in the middle window or the one at this index.

        Raises:
            KeyError: there is no such signal that counts requests.
        """
        del window
        raise KeyError(signal)

    def latest_rates(self, signal: str) -> tuple[Floats, Floats]:
        """float64[N] each: bad and all requests a second in the shortest window; raises as `requests`."""
        bad, total = self.requests(signal, 0)
        window_s = next(counts.windows_s[0] for counts in self.counts.requests if counts.name == signal)
        return bad / window_s, total / window_s

    def totals(self, service: int = 0) -> dict[str, FleetFigure]:
        """The requests of all nodes of a service together in the middle window, by signal."""
        del service
        return {}

    def shares(self) -> dict[tuple[str, str], float]:
        """The share of bad requests of all nodes together, by KPI and signal."""
        return {}

    def service_shares(self) -> dict[str, Floats] | None:
        """float64[S] by KPI: the share of bad requests of each service; None without a fleet."""
        return None

    def services_late(self, _share_min: float, /) -> Sequence[int]:
        """The services in which at least this share of the requests is late in every window."""
        return ()

    def services_failing(self, _share_max: float, /) -> Bools:
        """bool[S]: whether more than this share of a service's requests fails; one False without counts."""
        return np.zeros(1, np.bool_)

    def account(self, _service: int, /, window: int | None = None) -> Account | None:
        """What the users of a service got in the middle window or another; None if nothing counts failures."""
        del window
        return None

    def counted_slowness(self, _service: int, /) -> tuple[float, float]:
        """A service's share of slow requests and all its requests in the longest window, by a log or a histogram."""
        return math.nan, 0.0

    def server_account(self, _node: int, /, window: int | None = None) -> Account | None:
        """The tries at the node at this index, in service or not; None if nothing counts failures."""
        del window
        return None

    def remaining_requests(self, _node: int, /) -> Account | None:
        """The requests that still reach the node at this index although it is out; None if there are none."""
        return None

    def first_remaining_requests(self, _node: int, /) -> Account | None:
        """The requests that have reached the node at this index in the first seconds after its drain; else None."""
        return None

    def releases(self) -> Sequence[SharedFault]:
        """The latest release of each service whose new servers fail more than the older ones."""
        return ()

    def outages(self, _share_max: float, /) -> Sequence[SharedFault]:
        """The services of which most servers fail more than this share of their requests."""
        return ()
