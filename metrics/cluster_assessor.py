"""Assesses a QECS cluster at one tick: KPIs against their limits, the gravity field, sensor checks and anomalies.

The `Assessor` combines the published KPIs and two of our own (gravity wells, stable clusters), their present and
persistent state, the gravity field, the cross-checks and a detector. HARU adds the identified environment and the
forecasts of the KPIs.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import cast

import numpy as np

from metrics.anomaly.detector import Detector, DetectorScores
from metrics.anomaly.watch import Anomaly, AnomalyWatch, IncidentDetector, Recomputation
from metrics.assessment import UNKNOWN, Assessment, Life, PlantAssessor
from metrics.averages import gap_weight
from metrics.cluster_work import SERVICE_KPIS, WorkHistory
from metrics.gravity import node_comparison as gravity
from metrics.gravity.bad_sensors import BadSensors
from metrics.gravity.common_drift import CommonDrift
from metrics.gravity.corrected_kpis import CorrectedKpis
from metrics.gravity.node_comparison import FieldReading
from metrics.gravity.reported_gravity import GravityBursts, with_reported_gravity, without_accused
from metrics.gravity.reported_signals import ReportedSignals
from metrics.gravity.sensor_check import SensorCrossCheck
from metrics.gravity.warm_ups import NodeWarmUps
from metrics.haru.autoregression import KpiAhead
from metrics.haru.environment import EnvironmentIdentifier
from metrics.kpi import CATALOGUE, PERSISTENCE_TICKS, Kpi, KpiStatus, KpiVerdict, Persistence, settling_kpis
from metrics.limit_forecast import LimitForecaster
from metrics.observation import ClusterId, Floats, NodeSignals, Observation, in_both
from metrics.sensor_limits import DISAGREEMENT_MAX
from metrics.weak_service import WeakServiceWatch
from metrics.well_defaults import EVIDENCE_TICKS, GRAVITY_CRITICAL, GRAVITY_UNIT, WARM_UP_S

STABLE_ORDER_MIN = 0.90  # order parameter from which a cluster counts as stable
STABLE_TAU_TICKS = 15.0
_FIELD_KPIS = ("gravity_wells", "stable_clusters")
_OUTSIDE = (KpiStatus.WARNING, KpiStatus.CRITICAL)


class Assessor(PlantAssessor):
    """Turns observations of one QECS cluster, in order, into assessments.

    Args:
        catalogue: the KPIs and their limits.
        gravity_critical: |g| above which a node is a gravity well, likewise for clusters.
        g0: base unit of g.
        evidence_ticks: ticks of evidence before a node is trusted.
        warm_up_s: for how long a node may do less work after it has returned or joined.
        persistence_ticks: number of values that determine the persistent status.
        detector: creates a detector for a given number of KPIs.
    """

    def __init__(
        self,
        catalogue: Mapping[str, Kpi] = CATALOGUE,
        *,
        gravity_critical: float = GRAVITY_CRITICAL,
        g0: float = GRAVITY_UNIT,
        evidence_ticks: int = EVIDENCE_TICKS,
        warm_up_s: float = WARM_UP_S,
        persistence_ticks: int = PERSISTENCE_TICKS,
        detector: Callable[[int], Detector] = IncidentDetector,
    ) -> None:
        def start() -> Life:
            field = gravity.GravityField(g0=g0, evidence_ticks=evidence_ticks)
            warm_ups = NodeWarmUps(warm_up_s)
            return _ClusterState(
                catalogue, field, warm_ups, detector(len(catalogue)), gravity_critical, persistence_ticks
            )

        super().__init__(start)


class _ClusterState:
    """The learned state of a QECS cluster between two restarts."""

    def __init__(
        self,
        catalogue: Mapping[str, Kpi],
        field: gravity.GravityField,
        warm_ups: NodeWarmUps,
        detector: Detector,
        gravity_critical: float,
        persistence_ticks: int,
    ) -> None:
        self.last: Assessment | None = None
        self._catalogue = catalogue
        self._field = field
        self._warm_ups = warm_ups
        self._bursts = GravityBursts()
        self._detector = detector
        self._gravity_critical = gravity_critical
        self._persistence = {name: Persistence(kpi, persistence_ticks) for name, kpi in catalogue.items()}
        self._reported_signals = ReportedSignals()
        self._sensors = SensorCrossCheck()
        self._bad_sensors = BadSensors()
        self._corrected_kpis = CorrectedKpis(catalogue, persistence_ticks)
        self._drift = CommonDrift(gravity_critical)
        self._weak_service = WeakServiceWatch()
        self._work = WorkHistory(catalogue)
        self._recomputation = Recomputation()
        self._anomaly_watch = AnomalyWatch(catalogue)
        self._identifier = EnvironmentIdentifier()
        self._kpi_forecaster = KpiAhead(catalogue)
        self._limit_forecaster = LimitForecaster(catalogue, persistence_ticks)
        self._unpublished = frozenset(catalogue)
        self._clusters: tuple[ClusterId, ...] = ()
        self._cluster_orders: Floats = np.zeros(0)  # smoothed R_c of each cluster; NaN before the first

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The gravity field, and whether its sensors are reliable."""
        self._reported_signals.update(observation)
        observation = self._reported_signals.for_comparison(observation)
        # A bad sensor would make a healthy node look like a well, so it counts only as far as service confirms.
        self._bad_sensors.update(observation)
        plausible = self._bad_sensors.with_plausible_phases(observation)
        reading = self._field.update(
            self._warm_ups.without_slowness(plausible), has_phases=self._reported_signals.has_phases
        )
        disagreement = self._sensors.update(observation, reading, self._bad_sensors.is_bad)
        drifting = self._drift.update(observation, reading, self._bad_sensors.is_bad)
        reported = self._bursts.bridged(observation)
        if reading is not None and reported is not None:
            reading = with_reported_gravity(reading, reported, self._gravity_critical)
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis=UNKNOWN,
            topology=observation.topology,
            findings=reading,
            active=None if observation.signals is None else observation.signals.active,
            disagreement=disagreement,
            sensors_doubted=disagreement > DISAGREEMENT_MAX,
            plant_safe_mode=observation.safe_mode,
            drifting=without_accused(drifting, reported),
            is_out_of_lock=self._drift.is_out_of_lock,
            bad_sensors=self._bad_sensors.names,
            retry_share=self._sensors.retry_share,
            work=self._work.update(observation),
        )

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The KPIs, anomalies and forecasts."""
        gap_ticks = 1 if self.last is None else observation.tick - self.last.tick
        fits_model = observation.parameters is None or observation.parameters.fit_model
        for_model = observation if fits_model else replace(observation, parameters=None)
        values = self._kpi_values(observation, cast("FieldReading | None", nodes.findings), gap_ticks)
        field_kpis = () if nodes.findings is None else _FIELD_KPIS
        self._unpublished = self._unpublished.difference(observation.kpis, field_kpis)
        # Some KPIs measure change, including IACE's own. Their limits do not apply for a while after an action.
        settling = settling_kpis(observation.own_changes)
        verdicts = {
            name: self._persistence[name].update(value, is_settling=name in settling) for name, value in values.items()
        }
        scores = self._detector.update(observation.plant_time_s, np.array(list(values.values())))
        self._identifier.update(for_model, self._bad_sensors.is_bad)
        anomalies = list(self._anomalies(for_model, nodes, verdicts, scores, gap_ticks))
        if nodes.findings is not None:
            # A well is isolated, and a cluster that is unhealthy is healed first.
            is_unhealthy = any(verdicts[name].status in _OUTSIDE for name in SERVICE_KPIS if name in verdicts)
            is_well = nodes.findings.score > self._gravity_critical
            weak_anomaly = self._weak_service.update(observation, is_well | is_unhealthy)
            if weak_anomaly is not None:
                anomalies.append(weak_anomaly)
        # Without these KPIs no measurement could refute the model, so healing searches instead of steering.
        can_check_model = fits_model and self._unpublished.isdisjoint(SERVICE_KPIS)
        self.last = replace(
            nodes,
            kpis=MappingProxyType(verdicts),
            corrected_kpis=self._corrected_kpis.update(observation, self._bad_sensors.is_bad, gap_ticks),
            anomalies=tuple(anomalies),
            weak=self._weak_service.weak,
            shedding=self._weak_service.shedding,
            common_sensor_error=self._sensors.common_error(),
            scores=MappingProxyType(dict(zip(values, scores.score.tolist(), strict=True))),
            environment=self._identifier.environment() if can_check_model else None,
            costs=self._identifier.costs(),
            forecasts=self._kpi_forecaster.update(for_model),
            limit_forecasts=self._limit_forecaster.update(observation, verdicts),
            unpublished=self._unpublished,
        )
        return self.last

    def _anomalies(
        self,
        observation: Observation,
        assessed: Assessment,
        verdicts: Mapping[str, KpiVerdict],
        scores: DetectorScores,
        gap_ticks: int,
    ) -> Iterator[Anomaly]:
        """The anomalies that begin in this tick: of KPIs, of sensors, and of single nodes."""
        watch = self._anomaly_watch
        at_s = observation.plant_time_s
        reading = cast("FieldReading | None", assessed.findings)
        watch.cluster_nodes = 0 if assessed.topology is None else len(assessed.topology.nodes)
        yield from watch.of_kpis(verdicts, scores, at_s, is_settling=bool(observation.own_changes))
        yield from watch.of_sensors(assessed.disagreement, at_s)
        if reading is not None and assessed.topology is not None and assessed.active is not None:
            is_well = assessed.active & reading.trusted & (reading.gravity > self._gravity_critical)
            yield from watch.of_wells(assessed.topology, reading, is_well, at_s)
            yield from self._recomputation.update(observation, reading, gap_ticks)
            yield from watch.of_nodes(assessed.topology, self._sensors.contradictions(), at_s)

    def _kpi_values(self, observation: Observation, reading: FieldReading | None, gap_ticks: int) -> dict[str, float]:
        """The published KPIs; gravity wells and stable clusters come from the field where there is one."""
        field_kpis: dict[str, float] = {}
        topology = observation.topology
        signals = observation.signals
        if reading is not None and topology is not None and signals is not None:
            wells, stable_clusters = self._count_wells_and_stable_clusters(
                reading, topology.clusters, signals, gap_ticks
            )
            field_kpis = {"gravity_wells": wells, "stable_clusters": stable_clusters}
        return {name: field_kpis.get(name, float(observation.kpis.get(name, math.nan))) for name in self._catalogue}

    def _count_wells_and_stable_clusters(
        self, reading: FieldReading, clusters: tuple[ClusterId, ...], signals: NodeSignals, gap_ticks: int
    ) -> tuple[float, float]:
        """Gravity wells and stable clusters; NaN before any active node is trusted."""
        orders = reading.cluster_order
        self._smooth_orders(orders, clusters, gap_ticks)
        assessed = signals.active & reading.trusted
        if not np.count_nonzero(assessed):
            return math.nan, math.nan
        wells = np.count_nonzero(assessed & (reading.gravity > self._gravity_critical))
        if not self._reported_signals.has_phases:
            return float(wells), math.nan
        in_order = (self._cluster_orders >= STABLE_ORDER_MIN) & ~np.isnan(orders)
        stable = np.count_nonzero(in_order & (reading.cluster_gravity < self._gravity_critical))
        return float(wells), float(stable)

    def _smooth_orders(self, orders: Floats, clusters: tuple[ClusterId, ...], gap_ticks: int) -> None:
        """Add this tick's order parameters to their averages, which follow the clusters by name."""
        if clusters != self._clusters:
            kept_orders = np.full(orders.shape, math.nan)
            source, target = in_both(self._clusters, clusters)
            kept_orders[target] = self._cluster_orders[source]
            self._clusters = clusters
            self._cluster_orders = kept_orders
        step = gap_weight(gap_ticks, STABLE_TAU_TICKS) * (orders - self._cluster_orders)
        moved = self._cluster_orders + step
        is_unknown = np.isnan(step)
        if np.count_nonzero(is_unknown):  # a cluster keeps its value, or gets its first one
            moved[is_unknown] = np.where(np.isnan(self._cluster_orders), orders, self._cluster_orders)[is_unknown]
        self._cluster_orders = moved
