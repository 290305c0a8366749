"""Reports each event of a tick once, as text: the KPI or node, the deviation, the start, and its importance.

Four things begin an event: an unusual KPI, a KPI that is now persistently outside a limit, nodes that became far worse
than their peers, and nodes (or all sensors) whose reports contradict their service. One fault moves many KPIs, so what
follows within an event is reported only if it is worse: a first limit is broken, or the first critical one. A node is
reported whenever it is new. An event ends after `QUIET_TICKS` without any sign of it. Published figures that differ
from those computed from the nodes are reported by themselves.

While a cluster settles after a change by the controller, unusual values are expected. They are reported afterwards if
they are then near a limit or outside it. Bad nodes, suspect sensors and persistent breaches do not wait.

Left out: the confirmation of bad nodes, which is up to the governor, and the response to anomalies.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.detector import CLEAR_EVIDENCE, EVIDENCE_MAX, DetectorScores, Scores, StreamingDetector, View
from metrics.averages import Ewma
from metrics.findings import Findings
from metrics.kpi import DEMAND_KPIS, Kpi, KpiStatus, KpiVerdict, Limit
from metrics.number_text import moment
from metrics.observation import Floats, NodeId, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from metrics.sensor_limits import COUNT_MAX, DISAGREEMENT_MAX, SENSOR_TAU_TICKS
from metrics.small_arrays import clipped

if TYPE_CHECKING:
    from metrics.gravity.node_comparison import FieldReading

CONTRADICTION_MAX = 0.30  # share of attempts; nodes that report correctly stay below .15 even when they fail
CONTRADICTION_END = 0.15
CONTRADICTIONS_MAX = 10  # reported per tick, so that the reports stay readable
BAD_TICKS = 3  # in a row before a node is reported; a healthy one can look bad for a tick
BAD_NODES_MAX = 3  # reported per event: with more of them the fault is not one of single nodes
QUIET_TICKS = 30  # as long as a KPI needs to be persistently within its limits again
EVENT_MAX_S = 900.0  # after which whatever begins is reported again, so that a KPI that stays bad hides nothing
HOVERING_S = 3600.0  # in which a KPI that hovers about its limit is reported once
HARMLESS_SCORE_MIN = 12.0  # a KPI within its limits must be as unusual as that: twice what begins an incident
# With fewer nodes, one node's chance excursion carries a KPI to its limit, so a warning needs that score too.
SMALL_CLUSTER_NODES = 20
NEAR = 0.75  # share of the way from the usual value to the limit, from which the limit is near
SMALL = 0.25  # share of that way below which a change is never reported, such as one failed request in a quiet fleet

WELLS = "gravity_wells"


class _Severity(IntEnum):
    """The effect of an event on the plant's users."""

    NONE = 0
    HARMLESS = 1
    WARNING = 2
    CRITICAL = 3


_SEVERITIES = {KpiStatus.WARNING: _Severity.WARNING, KpiStatus.CRITICAL: _Severity.CRITICAL}


@dataclass(frozen=True, slots=True)
class Anomaly:
    """An anomaly that began in this tick.

    Attributes:
        kpi: the figure that shows it.
        node: the node that shows it, None for the whole plant.
        score: its size: the detector's score, or the difference that was found.
        severity: "warning" or "critical".
        reason: description with the values.
        at_s: plant time, s.
        since_s: the plant time since which a KPI is unusual, which `reason` names; None if it names none.
    """

    kpi: str
    node: NodeId | None
    score: float
    severity: str
    reason: str
    at_s: float
    since_s: float | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Mismatch:
    """A figure that the plant publishes, and that has differed by more than `tolerance` from its recomputation."""

    kpi: str
    published: float
    recomputed: float
    tolerance: float

    def anomaly(self, at_s: float) -> Anomaly:
        """The report of this difference at a plant time."""
        reason = (
            f"published {self.kpi} {self.published:.4g}, recomputed {self.recomputed:.4g} "
            f"from the nodes' signals: they differ by more than {self.tolerance:.2g}"
        )
        return Anomaly(self.kpi, None, abs(self.published - self.recomputed), "warning", reason, at_s)


class AnomalyWatch:
    """Keeps track of the current event, so that it is reported once.

    Attributes:
        cluster_nodes: the size of a QECS cluster, which its assessor sets; 0 for other plants.
    """

    def __init__(self, catalogue: Mapping[str, Kpi]) -> None:
        self.cluster_nodes = 0
        self._catalogue = catalogue
        self._tick = 0
        self._severity = _Severity.NONE  # of the current event; `NONE` without one
        self._start_tick = self._latest_tick = 0  # of the event
        self._start_s = 0.0
        self._persistent: dict[str, _Severity] = {}  # by KPI, at the tick before
        self._reported_s: dict[str, float] = {}  # by KPI
        self._ignored_scores: dict[str, float] = {}  # of unusual KPIs that did not matter: they may get worse
        self._usual_before: dict[str, float] = {}  # of KPIs that became unusual while the cluster was settling
        self._waiting: tuple[_Severity, Anomaly] | None = None
        self._waiting_since = 0  # tick
        self._has_nodes = False
        self._bad_since: dict[NodeId, tuple[int, float]] = {}  # tick and time from which on a node was bad
        self._reported_nodes: set[NodeId] = set()
        self._reported_count = 0  # of nodes in the current event
        self._sensors_suspect = False
        self._contradicting: set[NodeId] = set()

    def of_kpis(
        self, verdicts: Mapping[str, KpiVerdict], scores: DetectorScores, at_s: float, *, is_settling: bool = False
    ) -> Iterator[Anomaly]:
        """The event that begins with this tick, or what makes the current one worse; to be called first in each tick.

        Of several KPIs that begin together, only the most important is reported. Unless it is critical, it waits
        for `BAD_TICKS` where nodes are known, since a bad node may be the reason and is then reported instead.
        `is_settling` says that the controller has just changed something.
        """
        self._tick += 1
        too_long = self._tick - self._start_tick > QUIET_TICKS and at_s - self._start_s > EVENT_MAX_S
        if too_long or self._tick - self._latest_tick > QUIET_TICKS:
            self._severity, self._reported_count = _Severity.NONE, 0
            self._reported_nodes &= self._bad_since.keys()  # a node that stays bad is not reported again
        if not self._waiting:
            self._waiting_since = self._tick
        candidates = [
            *([self._waiting] if self._waiting else []),
            *self._begun(verdicts, scores, at_s, is_settling=is_settling),
        ]
        self._waiting = None
        severity, worst = max(
            candidates, key=lambda candidate: (candidate[0], candidate[1].score), default=(_Severity.NONE, None)
        )
        if worst is None or severity <= self._severity:
            return
        if self._has_nodes and severity < _Severity.CRITICAL and self._tick - self._waiting_since < BAD_TICKS:
            self._waiting = severity, worst
            return
        self._extend_event(severity, at_s)
        self._reported_s[worst.kpi] = at_s
        yield worst

    def of_wells(self, topology: Topology, reading: Findings, bad: NDArray[np.bool_], at_s: float) -> Iterator[Anomaly]:
        """Nodes that are new in the event and have been `bad` for `BAD_TICKS`; none while all sensors are suspect.

        Args:
            topology: the nodes.
            reading: their comparison, which has the reason.
            bad: bool[N], judged and far worse than their peers.
            at_s: plant time.
        """
        self._has_nodes = True
        (worst,) = bad.nonzero()
        if not worst.size:
            self._bad_since = {}
            return
        worst = worst[np.argsort(-reading.score[worst], kind="stable")]
        index = {topology.nodes[i]: int(i) for i in worst}
        self._bad_since = {node: self._bad_since.get(node, (self._tick, at_s)) for node in index}
        if self._severity:
            self._latest_tick = self._tick
        new = [
            node
            for node, (tick, _) in self._bad_since.items()
            if self._tick - tick >= BAD_TICKS - 1 and node not in self._reported_nodes
        ]
        if not new or self._sensors_suspect or self._reported_count >= BAD_NODES_MAX:
            return
        self._reported_nodes.update(new)
        self._reported_count += len(new)
        self._extend_event(_Severity.WARNING, at_s)
        first, gravity = new[0], reading.shown_score(index[new[0]])
        description = reading.reason(index[first]) or f"it {reading.symptom(int(index[first]))}"
        reason = f"{first} is far worse than its peers since {moment(self._bad_since[first][1])}: {description}"
        if len(new) > 1:
            reason += f"; and so are {len(new) - 1} others"
        yield Anomaly(WELLS, first, gravity, "warning", reason, at_s)

    def of_figures(self, mismatches: Sequence[Mismatch], at_s: float) -> Iterator[Anomaly]:
        """Published figures that differ from those computed from the nodes' signals; they belong to no event."""
        return (mismatch.anomaly(at_s) for mismatch in mismatches)

    def of_sensors(self, disagreement: float, at_s: float) -> Iterator[Anomaly]:
        """Suspicion of all phase sensors while D exceeds its limit; it ends below half the limit (hysteresis)."""
        if disagreement > DISAGREEMENT_MAX and not self._sensors_suspect:
            reason = (
                f"nodes serve better than their reported phases allow, by {disagreement:.1%} of all attempts "
                f"(limit {DISAGREEMENT_MAX:.0%}): the phase sensors are suspect"
            )
            self._extend_event(_Severity.CRITICAL, at_s)
            yield Anomaly("coherence_service", None, disagreement, "critical", reason, at_s)
        self._sensors_suspect = disagreement > DISAGREEMENT_MAX / (2 if self._sensors_suspect else 1)

    def of_nodes(self, topology: Topology, contradictions: Floats, at_s: float) -> Iterator[Anomaly]:
        """Nodes whose service contradicts their reported phase, worst first; none while all sensors are suspect."""
        size, index = np.abs(contradictions), topology.index
        self._contradicting = {n for n in self._contradicting if n in index and size[index[n]] > CONTRADICTION_END}
        if self._sensors_suspect:
            return
        (contradicting,) = (size > CONTRADICTION_MAX).nonzero()
        if not contradicting.size:
            return
        worst = [topology.nodes[i] for i in contradicting[np.argsort(-size[contradicting], kind="stable")]]
        new = [node for node in worst if node not in self._contradicting | self._reported_nodes]
        for node in new[:CONTRADICTIONS_MAX]:
            share = float(contradictions[index[node]])
            direction, suspect = ("better", "its sensor") if share > 0 else ("worse", "its report")
            reason = (
                f"{node} serves {direction} than its reported phase allows, by {abs(share):.0%} of its attempts: "
                f"{suspect} is suspect"
            )
            self._contradicting.add(node)
            self._extend_event(_Severity.WARNING, at_s)
            yield Anomaly("coherence_service", node, abs(share), "warning", reason, at_s)

    def _extend_event(self, severity: _Severity, at_s: float) -> None:
        """Begin an event, or make the current one at least as severe as this."""
        if not self._severity:
            self._start_tick, self._start_s = self._tick, at_s
        self._severity = max(severity, self._severity)
        self._latest_tick = self._tick

    def _begun(
        self, verdicts: Mapping[str, KpiVerdict], scores: DetectorScores, at_s: float, *, is_settling: bool
    ) -> Iterator[tuple[_Severity, Anomaly]]:
        """KPIs whose persistent status became worse in this tick, or that became unusual."""
        rows = zip(verdicts.values(), scores.score.tolist(), scores.onset.tolist(), strict=True)
        for index, (verdict, score, onset) in enumerate(rows):
            name, persistent = verdict.name, _SEVERITIES.get(verdict.persistent, _Severity.NONE)
            if persistent and self._severity:
                self._latest_tick = self._tick
            if not score > self._ignored_scores.get(name, -math.inf) / 2.0:  # also where it is NaN
                self._ignored_scores.pop(name, None)
            unusual = onset or score >= self._ignored_scores.get(name, math.inf)
            if persistent > self._persistent.get(name, _Severity.NONE):
                yield self._persistently_bad(verdict, score, at_s)
            elif is_settling and self._catalogue[name].known_name not in DEMAND_KPIS:
                if unusual:
                    self._usual_before.setdefault(name, float(scores.usual[index]))
            elif name in self._usual_before:
                yield self._still_unusual(verdict, score, self._usual_before.pop(name), at_s)
            elif unusual and not (self._has_nodes and name == WELLS):
                yield self._unusual(verdict, scores, index, at_s)
            self._persistent[name] = persistent

    def _persistently_bad(self, verdict: KpiVerdict, score: float, at_s: float) -> tuple[_Severity, Anomaly]:
        """A KPI whose persistent status became worse."""
        name, status = verdict.name, verdict.persistent
        reason = (
            f"{name} = {verdict.value:.4g} and persistently outside its {status} limit ({self._catalogue[name].limit})"
        )
        severity = _SEVERITIES[status]
        if severity is _Severity.WARNING and at_s - self._reported_s.get(name, -HOVERING_S) < HOVERING_S:
            severity = _Severity.NONE
        return severity, Anomaly(name, None, score, status.value, reason, at_s)

    def _still_unusual(self, verdict: KpiVerdict, score: float, usual: float, at_s: float) -> tuple[_Severity, Anomaly]:
        """A KPI that left its `usual` value while the cluster was settling; it matters only near a limit."""
        limit = self._catalogue[verdict.name].limit
        severity, meaning = (_Severity.NONE, "") if limit is None else _meaning(limit, verdict, usual)
        if severity is _Severity.HARMLESS or verdict.persistent in _SEVERITIES:  # a breach was reported when it began
            severity = _Severity.NONE
        reason = f"{verdict.name} = {verdict.value:.4g} has not returned to its usual {usual:.4g}{meaning}"
        text = "critical" if severity is _Severity.CRITICAL else "warning"
        return severity, Anomaly(verdict.name, None, score, text, reason, at_s)

    def _unusual(
        self, verdict: KpiVerdict, scores: DetectorScores, index: int, at_s: float
    ) -> tuple[_Severity, Anomaly]:
        """A KPI that became unusual; its severity is `NONE` if it needs no attention."""
        name, score, limit = verdict.name, float(scores.score[index]), self._catalogue[verdict.name].limit
        severity, meaning = _Severity.HARMLESS, ""
        if limit is not None:
            severity, meaning = _meaning(limit, verdict, float(scores.usual[index]))
        is_small = 0 < self.cluster_nodes < SMALL_CLUSTER_NODES
        if severity <= (_Severity.WARNING if is_small else _Severity.HARMLESS) and score < HARMLESS_SCORE_MIN:
            severity = _Severity.NONE
        if severity is _Severity.NONE:
            self._ignored_scores[name] = score
        reason = f"{name} = {verdict.value:.4g} is unusual: {scores.reason(index)}{meaning}"
        text = "critical" if severity is _Severity.CRITICAL else "warning"
        since_s = float(scores.rows.since[index]) if isinstance(scores, IncidentScores) else np.nan
        return severity, Anomaly(name, None, score, text, reason, at_s, None if np.isnan(since_s) else since_s)


def _meaning(limit: Limit, verdict: KpiVerdict, usual: float) -> tuple[_Severity, str]:
    """How much it matters that a KPI is unusual, and why."""
    if verdict.status is KpiStatus.CRITICAL:
        return _Severity.CRITICAL, f"; outside its critical limit ({limit})"
    if verdict.status is KpiStatus.WARNING:
        return _Severity.WARNING, f"; outside its limit ({limit})"
    room = limit.healthy - usual
    is_healthy = room and limit.status(usual) is KpiStatus.HEALTHY
    share = (verdict.value - usual) / room if is_healthy else 0.0  # of the way to the limit
    if share >= NEAR:
        return _Severity.WARNING, f"; {share:.0%} of the way to its limit ({limit})"
    return _Severity.NONE if abs(share) < SMALL else _Severity.HARMLESS, f"; no limit is near ({limit})"


SETTLED_TICKS = 60  # by then the weight of values before the first observation is below 2 %
PERSISTENCE_TICKS = 15
COHERENCE_TOLERANCE = 0.03
COST_TOLERANCE = 0.01
COST_TOLERANCE_RATIO = 0.25
OFFERED_LOAD = 20.0  # transactions a node and tick
RETRY_COST = 0.15


class Recomputation:
    """Recomputes the figures of one plant from successive observations.

    Coherence is the length of the mean field of the reported phases; the action cost is the effort, retries, shed and
    invalid work per commit. A lasting difference means that the plant, or some of its nodes, reports something other
    than it measures: a stealthy node, for example, reports an aligned phase but lowers the coherence that the plant
    publishes.

    Assumptions: normal demand and cost of synchronisation, which no plant reports, so the tolerance on the cost is
    wide.

    Source: docs/reference/model.md sections 1 and 2.
    """

    def __init__(self) -> None:
        self._coherence, self._cost, self._commits = (Ewma(SENSOR_TAU_TICKS) for _ in range(3))
        self._ticks = 0
        self._differing_ticks = {"coherence": 0, "action_cost": 0}

    def update(self, observation: Observation, reading: FieldReading, gap_ticks: int) -> Iterator[Anomaly]:
        """Report the figures that have now differed for 15 observations in a row, each difference once."""
        signals, parameters = observation.signals, observation.parameters
        if signals is None:
            return
        self._ticks += 1
        values = {"coherence": self._coherence.update(abs(reading.mean_field), gap_ticks)}
        if parameters is not None:
            with np.errstate(over="ignore", invalid="ignore"):  # `_total` detects invalid counts
                cost = _cost(signals, parameters)
                commits = self._commits.update(_total(signals.commits), gap_ticks)
            values["action_cost"] = self._cost.update(cost, gap_ticks) / commits if commits > 0.0 else math.nan
        for kpi, recomputed in values.items():
            published, tolerance = observation.kpis.get(kpi, math.nan), COHERENCE_TOLERANCE
            if kpi == "action_cost":
                tolerance = COST_TOLERANCE + COST_TOLERANCE_RATIO * max(published, recomputed)
            differs = self._ticks > SETTLED_TICKS and abs(published - recomputed) > tolerance  # False where NaN
            self._differing_ticks[kpi] = self._differing_ticks[kpi] + 1 if differs else 0
            if self._differing_ticks[kpi] == PERSISTENCE_TICKS:
                yield Mismatch(kpi, published, recomputed, tolerance).anomaly(observation.plant_time_s)


def _cost(signals: NodeSignals, parameters: Parameters) -> float:
    """Transaction-equivalents of the tick: effort of synchronisation, retries, shed and invalid work; may be NaN."""
    nodes, active = len(signals.active), int(np.add.reduce(signals.active))
    price = 0.20 * parameters.lambda1 + 0.50 * parameters.lambda2
    budget = parameters.action_cost_limit * OFFERED_LOAD * nodes / max(active, 1)
    work = RETRY_COST * _total(signals.retries) + _total(signals.shed) + _total(signals.invalid)
    return min(price, budget) * active + work


def _total(counts: Floats) -> float:
    """The sum over all nodes; NaN, which the averages ignore, if it is not a valid count."""
    total = float(np.add.reduce(counts))
    return total if 0.0 <= total <= COUNT_MAX else math.nan


DEVIATION_MAX = 20.0  # standard deviations


@dataclass(frozen=True, slots=True)
class Reason:
    """One KPI's part in the verdict on a node.

    Attributes:
        kpi: its name.
        share: this KPI's share of the node's score in nats, 0 to 1.
        score: its score, 0 to 1.
        deviation: in standard deviations, signed.
        view: the view with the strongest evidence, None if all are within their limits.
        distance: how far outside, in mean excesses, signed.
        since: time in seconds at which its excursion began, None without one.
        shift: it is a level shift, not an incident.
    """

    kpi: str
    share: float
    score: float
    deviation: float
    view: View | None
    distance: float
    since: float | None
    shift: bool


@dataclass(frozen=True, slots=True)
class NodeVerdict:
    """One node's strength, in effective deviations, with its reasons, strongest first."""

    node: str
    strength: float
    reasons: tuple[Reason, ...]


def strangeness(scores: Scores, kpis: int) -> Floats:
    """Score in nats by node and KPI, ``(nodes, kpis)``; NaN where the value is missing.

    Raises:
        ValueError: the number of series is not a multiple of ``kpis``.
    """
    nats = np.minimum(np.abs(scores.deviation), DEVIATION_MAX) ** 2 / 2.0
    nats += np.minimum(scores.evidence, EVIDENCE_MAX)
    return np.where(scores.seen, nats, np.nan).reshape(-1, kpis)


def strength(nats: Floats) -> Floats:
    """Effective deviation of each node, ``(nodes,)``, from :func:`strangeness`; 0 for a node without values."""
    value_counts = np.maximum((~np.isnan(nats)).sum(1), 1)
    effective: Floats = np.sqrt(2.0 * np.nansum(nats, 1) / value_counts)
    return effective


def verdict(scores: Scores, nodes: Sequence[str], kpis: Sequence[str], *, reasons: int = 3) -> list[NodeVerdict]:
    """All nodes, the most anomalous first, each with its ``reasons`` strongest KPIs.

    The score of a KPI is in nats: half its squared deviation, as for a Gaussian, plus its evidence outside the limits.
    Both are capped, so that no single KPI decides for a whole node. The strength of a node is the root of twice the
    mean over its KPIs, an effective deviation: strength 3 corresponds to every KPI being three standard deviations out.

    Assumptions: series are ordered node by node; all nodes report the same KPIs. Leaves out: causes between nodes. A
    slow callee makes its callers slow, and they may look worse than it does.

    Source: Fisher's method of summing log tail probabilities (Statistical Methods for Research Workers, 1932), here as
    a ranking and not as a test, because KPIs of one node are dependent.

    Args:
        scores: of ``len(nodes) * len(kpis)`` series, node by node.
        nodes: names of the nodes.
        kpis: names of the KPIs.
        reasons: how many KPIs to give for each node.

    Raises:
        ValueError: the number of series is not nodes times KPIs.
    """
    if scores.score.size != len(nodes) * len(kpis):
        raise ValueError(f"expected {len(nodes)} x {len(kpis)} series, got {scores.score.size}")
    nats = strangeness(scores, len(kpis))
    effective = strength(nats)
    nats = np.nan_to_num(nats)
    verdicts = []
    for i in np.argsort(-effective, kind="stable"):
        strongest = [j for j in np.argsort(-nats[i], kind="stable")[:reasons] if nats[i, j] > 0.0]
        node_reasons = [_reason(scores, i * len(kpis) + j, kpis[j], nats[i, j] / nats[i].sum()) for j in strongest]
        verdicts.append(NodeVerdict(nodes[i], float(effective[i]), tuple(node_reasons)))
    return verdicts


def _reason(scores: Scores, at: int, kpi: str, share: float) -> Reason:
    figures = scores.score, scores.deviation, scores.distance, scores.since
    score, deviation, distance, since = (float(values[at]) for values in figures)
    view = View(scores.view[at]) if scores.evidence[at] > 0.0 else None
    start_s = None if np.isnan(since) else since
    return Reason(kpi, float(share), score, deviation, view, distance, start_s, shift=bool(scores.shift[at]))


BEGIN_DEVIATIONS = 6.0
END_DEVIATIONS = 3.0
WARM_UP_ROWS = 60
WITHHELD_ROWS = 60
DEVIATIONS_MAX = 100.0  # cap: a series that was constant has hardly any variance to compare with


@dataclass(frozen=True, slots=True, eq=False)
class IncidentScores:
    """Scores of one row; implements `metrics.anomaly.detector.DetectorScores`.

    Attributes:
        score: float64[K], standard deviations from the baseline, at most 100; NaN where either is missing.
        onset: bool[K], an incident begins.
        deviation: float64[K], the same as `score`, signed.
        rows: the streaming detector's scores of the row.
        usual: float64[K], the recent means; NaN if they are not given.
    """

    score: Floats
    onset: NDArray[np.bool_]
    deviation: Floats
    rows: Scores
    usual: Floats = field(default_factory=lambda: np.array(math.nan))

    def __post_init__(self) -> None:
        """Give each series an unknown mean if there are none."""
        if np.ndim(self.usual) == 0:
            object.__setattr__(self, "usual", np.full(np.shape(self.score), math.nan))

    def reason(self, index: int) -> str:
        """Describe how far series `index` is from its usual value, and since when."""
        deviation = float(self.deviation[index])
        direction = "above" if deviation > 0 else "below"
        far = f"{abs(deviation):.1f}" if abs(deviation) < DEVIATIONS_MAX else f"over {DEVIATIONS_MAX:g}"
        text = f"{far} standard deviations {direction} its recent mean"
        if not np.isnan(self.usual[index]):
            text += f" of {float(self.usual[index]):.4g}"
        since = float(self.rows.since[index])
        return text if np.isnan(since) else f"{text}, since {moment(since)}"


class IncidentDetector:
    """A `metrics.anomaly.detector.Detector` for `size` series.

    >>> rng = np.random.default_rng(1)
    >>> detector = IncidentDetector(2)
    >>> for t in range(200):
    ...     scores = detector.update(float(t), rng.normal(10.0, 1.0, 2))
    >>> detector.update(200.0, np.array([10.0, 25.0])).onset
    array([False,  True])
    >>> detector.update(201.0, np.array([10.0, 25.0])).onset
    array([False, False])

    The streaming detector reports every new event, which is too often on series of a few hundred rows. Here an incident
    begins when a value is far from its recent mean (`BEGIN_DEVIATIONS`) and outside the limits of at least one view,
    and ends when it is back (`END_DEVIATIONS`). It is reported once. Its values are not learned for the first
    `WITHHELD_ROWS`, so that one fault does not hide the next; after that a level that persists is learned as the new
    normal.

    Assumptions: rows come in time order; the normal range is known after `WARM_UP_ROWS`. Leaves out: whether a value is
    allowed, which the KPI catalogue defines.
    """

    def __init__(self, size: int) -> None:
        self._detector = StreamingDetector(size, news=False)
        self._active = np.zeros(size, dtype=np.bool_)  # series with an incident
        self._active_rows = np.zeros(size)

    def update(self, t: float, values: Floats, /) -> IncidentScores:
        """Score `values`, then learn from them, except during the first `WITHHELD_ROWS` of an incident."""
        present = np.isfinite(values)
        withheld = self._active & (self._active_rows < WITHHELD_ROWS)
        usual = self._detector.mean.copy()
        rows = self._detector.update(t, np.where(withheld, np.nan, values))
        row_deviation = (values - usual) / rows.unit
        # The detector's own deviation is that of a short mean, which still contains an incident that has just ended.
        deviation = np.where(withheld | (np.abs(row_deviation) < np.abs(rows.deviation)), row_deviation, rows.deviation)
        deviation = clipped(deviation, -DEVIATIONS_MAX, DEVIATIONS_MAX)
        score = np.abs(deviation)
        score[~present | (self._detector.rows <= WARM_UP_ROWS)] = np.nan
        # NaN compares False: an incident neither begins nor ends with a missing value.
        onset = ~self._active & (score >= BEGIN_DEVIATIONS) & (rows.evidence >= CLEAR_EVIDENCE)
        self._active_rows += self._active & present
        self._active = (self._active | onset) & ~(score < END_DEVIATIONS)
        self._active_rows[~self._active] = 0.0
        return IncidentScores(score, onset, deviation, rows, usual)
