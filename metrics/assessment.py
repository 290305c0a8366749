"""Assesses a QECS cluster at one tick: KPIs against their limits, the gravity field, sensor checks and anomalies.

The `Assessor` combines the published KPIs and two of our own (gravity wells, stable clusters), their present and
persistent state, the gravity field, the cross-checks and a detector. HARU adds the identified environment and the
forecasts of the KPIs. What follows from an assessment is decided by the governor.

The nodes come first, because what is wrong with one of them can be decided without the KPIs, anomalies and forecasts.

A tick that was assessed before is no new evidence: its assessment is returned again, without anomalies and with no node
trusted. An earlier tick means that the plant was restarted, and all learned state is reset.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.detector import Detector, DetectorScores
from metrics.anomaly.watch import Anomaly, AnomalyWatch, IncidentDetector, Recomputation
from metrics.averages import gap_weight
from metrics.findings import Findings
from metrics.gravity import node_comparison as gravity
from metrics.gravity.common_drift import CommonDrift
from metrics.gravity.node_comparison import FieldReading
from metrics.gravity.sensor_check import SensorCrossCheck
from metrics.haru.autoregression import KpiAhead, KpiForecast
from metrics.haru.environment import CostShares, EnvironmentIdentifier
from metrics.haru.plant_model import Environment
from metrics.kpi import CATALOGUE, Kpi, KpiStatus, KpiVerdict, Persistence
from metrics.observation import NO_SERVERS, ClusterId, Floats, NodeSignals, Observation, Servers, Topology, in_both
from metrics.sensor_limits import DISAGREEMENT_MAX

__all__ = ["Anomaly", "Assessment", "Assessor", "KpiVerdict"]

PERSISTENCE_TICKS = 30
STABLE_ORDER_MIN = 0.90  # order parameter from which a cluster counts as stable
STABLE_TAU_TICKS = 15.0
UNKNOWN: Mapping[str, Any] = MappingProxyType({})  # in place of KPIs that have not been assessed yet


@dataclass(frozen=True, slots=True, eq=False)
class Assessment:
    """The verdict on one tick.

    Attributes:
        tick: the plant's tick.
        plant_time_s: the plant's time, s.
        received_s: the controller's monotonic time of receipt, s.
        kpis: a verdict for each KPI of the catalogue; none if only the nodes have been assessed.
        topology: None for a plant without nodes, and so for `reading` and `active`.
        reading: what the producer has found out about the nodes.
        active: bool[N], nodes that the plant does not hold isolated.
        disagreement: D, the disagreement between service and phase sensors; NaN while unknown.
        sensors_doubted: D exceeds 0.03: the gravity wells may be sensor errors.
        anomalies: anomalies that began in this tick.
        scores: the detector's score of each KPI, NaN while unknown.
        plant_safe_mode: the plant's own safe-mode flag; None if it reports none.
        environment: identified by HARU from the phases; None without phases or with too little evidence.
        costs: components of the action cost; None for a plant without nodes.
        forecasts: forecasts of the KPIs that depend on the couplings, by name; absent with too little evidence.
        admitted: bool[N], nodes configured to take part, which is what an action changes; None if equal to `active`.
        held: bool[N], nodes drained by another party; None for plants where that is impossible.
        replaced: names that refer to another machine than before, so all earlier data on them is invalid.
        drifting: bool[N], nodes that are at most out of phase, while all nodes drift apart; None without such a drift.
        servers: what the balancers say of the nodes of a fleet.
    """

    tick: int
    plant_time_s: float
    received_s: float
    kpis: Mapping[str, KpiVerdict]
    topology: Topology | None
    reading: Findings | None
    active: NDArray[np.bool_] | None
    disagreement: float = math.nan
    sensors_doubted: bool = False
    anomalies: tuple[Anomaly, ...] = ()
    scores: Mapping[str, float] = field(default_factory=dict)
    plant_safe_mode: bool | None = None
    environment: Environment | None = None
    costs: CostShares | None = None
    forecasts: Mapping[str, KpiForecast] = field(default_factory=dict)
    admitted: NDArray[np.bool_] | None = None
    held: NDArray[np.bool_] | None = None
    replaced: frozenset[str] = frozenset()
    drifting: NDArray[np.bool_] | None = None
    servers: Servers = NO_SERVERS

    @property
    def findings(self) -> Findings | None:
        """What the governor is told about the nodes; None for a plant without nodes."""
        return self.reading

    def unhealthy(self) -> tuple[str, ...]:
        """Names of the KPIs that are persistently outside a limit."""
        outside_limits = (KpiStatus.WARNING, KpiStatus.CRITICAL)
        return tuple(name for name, verdict in self.kpis.items() if verdict.persistent in outside_limits)


class Life(Protocol):
    """The learned state of one plant between two restarts."""

    last: Assessment | None

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The verdict on the nodes in an observation of a later tick."""
        ...

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The same with KPIs, anomalies and forecasts."""
        ...


class Assessor:
    """Turns observations of one plant, in order, into assessments.

    Args:
        catalogue: the KPIs and their limits.
        gravity_critical: |g| above which a node is a gravity well, likewise for clusters.
        g0: base unit of g.
        evidence_ticks: ticks of evidence before a node is trusted.
        persistence_ticks: number of values that determine the persistent status.
        detector: creates a detector for a given number of KPIs.
    """

    def __init__(
        self,
        catalogue: Mapping[str, Kpi] = CATALOGUE,
        *,
        gravity_critical: float = gravity.GRAVITY_CRITICAL,
        g0: float = gravity.GRAVITY_UNIT,
        evidence_ticks: int = gravity.EVIDENCE_TICKS,
        persistence_ticks: int = PERSISTENCE_TICKS,
        detector: Callable[[int], Detector] = IncidentDetector,
    ) -> None:
        def start() -> Life:
            field = gravity.GravityField(g0=g0, evidence_ticks=evidence_ticks)
            return _Run(catalogue, field, detector(len(catalogue)), gravity_critical, persistence_ticks)

        self._begin(start)

    def _begin(self, start: Callable[[], Life]) -> None:
        """Start without learned state; `start` creates it, now and after each restart of the plant."""
        self._start = start
        self._run = start()

    def assess(self, observation: Observation, nodes: Assessment | None = None) -> Assessment:
        """The verdict on `observation`; `nodes` is what `assess_nodes` has returned for it, if it was asked."""
        nodes = nodes or self.assess_nodes(observation)
        last = self._run.last
        repeated = last is not None and observation.tick == last.tick
        return nodes if repeated else self._run.assess_rest(observation, nodes)

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The verdict on the nodes of `observation` alone: KPIs, anomalies and forecasts are missing."""
        last = self._run.last
        if last is not None and observation.tick == last.tick:
            return _repeated(last, observation)
        if last is not None and observation.tick < last.tick:
            self._run = self._start()
        return self._run.assess_nodes(observation)


class _Run:
    """The learned state of a QECS cluster between two restarts."""

    def __init__(
        self,
        catalogue: Mapping[str, Kpi],
        field: gravity.GravityField,
        detector: Detector,
        gravity_critical: float,
        persistence_ticks: int,
    ) -> None:
        self.last: Assessment | None = None
        self._catalogue = catalogue
        self._field = field
        self._detector = detector
        self._gravity_critical = gravity_critical
        self._persistence = {name: Persistence(kpi, persistence_ticks) for name, kpi in catalogue.items()}
        self._sensors = SensorCrossCheck()
        self._drift = CommonDrift(gravity_critical)
        self._recomputation = Recomputation()
        self._watch = AnomalyWatch(catalogue)
        self._identifier = EnvironmentIdentifier()
        self._ahead = KpiAhead(catalogue)
        self._clusters: tuple[ClusterId, ...] = ()
        self._orders: Floats = np.zeros(0)  # smoothed R_c of each cluster; NaN before the first

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The gravity field, and whether its sensors are reliable."""
        reading = self._field.update(observation)
        disagreement = self._sensors.update(observation, reading)
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis=UNKNOWN,
            topology=observation.topology,
            reading=reading,
            active=None if observation.signals is None else observation.signals.active,
            disagreement=disagreement,
            sensors_doubted=disagreement > DISAGREEMENT_MAX,
            plant_safe_mode=observation.safe_mode,
            drifting=self._drift.update(observation, reading),
        )

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The KPIs, anomalies and forecasts."""
        gap_ticks = 1 if self.last is None else observation.tick - self.last.tick
        values = self._values(observation, cast("FieldReading | None", nodes.reading), gap_ticks)
        verdicts = {name: self._persistence[name].update(value) for name, value in values.items()}
        scores = self._detector.update(observation.plant_time_s, np.array(list(values.values())))
        self._identifier.update(observation)
        self.last = replace(
            nodes,
            kpis=MappingProxyType(verdicts),
            anomalies=tuple(self._anomalies(observation, replace(nodes, kpis=verdicts), scores, gap_ticks)),
            scores=MappingProxyType(dict(zip(values, scores.score.tolist(), strict=True))),
            environment=self._identifier.environment(),
            costs=self._identifier.costs(),
            forecasts=self._ahead.update(observation),
        )
        return self.last

    def _anomalies(
        self, observation: Observation, assessed: Assessment, scores: DetectorScores, gap_ticks: int
    ) -> Iterator[Anomaly]:
        watch, at_s, reading = self._watch, observation.plant_time_s, cast("FieldReading | None", assessed.reading)
        yield from watch.of_kpis(assessed.kpis, scores, at_s)
        yield from watch.of_sensors(assessed.disagreement, at_s)
        if reading is not None and assessed.topology is not None and assessed.active is not None:
            bad = assessed.active & reading.trusted & (reading.gravity > self._gravity_critical)
            yield from watch.of_wells(assessed.topology, reading, bad, at_s)
            yield from self._recomputation.update(observation, reading, gap_ticks)
            yield from watch.of_nodes(assessed.topology, self._sensors.contradictions(), at_s)

    def _values(self, observation: Observation, reading: FieldReading | None, gap_ticks: int) -> dict[str, float]:
        """The published KPIs; gravity wells and stable clusters come from the field where there is one."""
        own: dict[str, float] = {}
        topology, signals = observation.topology, observation.signals
        if reading is not None and topology is not None and signals is not None:
            counts = self._counts(reading, topology.clusters, signals, gap_ticks)
            own["gravity_wells"], own["stable_clusters"] = counts
        return {name: own.get(name, float(observation.kpis.get(name, math.nan))) for name in self._catalogue}

    def _counts(
        self, reading: FieldReading, clusters: tuple[ClusterId, ...], signals: NodeSignals, gap_ticks: int
    ) -> tuple[float, float]:
        """Gravity wells and stable clusters; NaN before any active node is trusted."""
        orders = reading.cluster_order
        if clusters != self._clusters:
            same_clusters = np.full(orders.shape, math.nan)
            source, target = in_both(self._clusters, clusters)
            same_clusters[target] = self._orders[source]
            self._clusters, self._orders = clusters, same_clusters
        step = gap_weight(gap_ticks, STABLE_TAU_TICKS) * (orders - self._orders)
        moved = np.where(np.isnan(step), self._orders, self._orders + step)  # clusters without a value now keep theirs
        self._orders = np.where(np.isnan(self._orders), orders, moved)
        assessed = signals.active & reading.trusted
        if not np.count_nonzero(assessed):
            return math.nan, math.nan
        wells = np.count_nonzero(assessed & (reading.gravity > self._gravity_critical))
        in_order = (self._orders >= STABLE_ORDER_MIN) & ~np.isnan(orders)
        stable = np.count_nonzero(in_order & (reading.cluster_gravity < self._gravity_critical))
        return float(wells), float(stable)


def _repeated(last: Assessment, observation: Observation) -> Assessment:
    """The last assessment again, marked as no new evidence: no trusted nodes, no anomalies."""
    reading = last.reading
    if reading is not None:
        reading = reading.without_new_evidence()
    return replace(last, received_s=observation.received_s, reading=reading, anomalies=())
