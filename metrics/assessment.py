"""Defines the verdict on one tick: the findings about its nodes, its KPIs, anomalies and forecasts.

`cluster_assessor.py` makes it for a QECS cluster, `fleet/assessor.py` for a fleet, and `controller/program/assessor.py`
for an owner's program. What follows from it is decided by the governor.

The nodes come first, because what is wrong with one of them can be decided without the KPIs, anomalies and forecasts.

A tick that was assessed before is no new evidence: its assessment is returned again, without anomalies and with no node
trusted. An earlier tick means that the plant was restarted, and all learned state is reset.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.watch import Anomaly
from metrics.findings import Findings
from metrics.kpi import KpiStatus, KpiVerdict
from metrics.observation import NO_SERVERS, Observation, Servers, Topology

if TYPE_CHECKING:  # fleets do not load the forecasts
    from metrics.cluster_work import ClusterWork
    from metrics.haru.autoregression import KpiForecast
    from metrics.haru.environment import CostShares
    from metrics.haru.plant_model import Environment
    from metrics.limit_forecast import LimitForecast

__all__ = ["Anomaly", "Assessment", "KpiVerdict", "PlantAssessor"]


UNKNOWN: Mapping[str, Any] = MappingProxyType({})  # in place of KPIs that have not been assessed yet


@dataclass(frozen=True, slots=True, eq=False)
class Assessment:
    """The verdict on one tick.

    Attributes:
        tick: the plant's tick.
        plant_time_s: the plant's time, s.
        received_s: the controller's monotonic time of receipt, s.
        kpis: a verdict for each KPI of the catalogue; none if only the nodes have been assessed.
        topology: None for a plant without nodes, and so for `findings` and `active`.
        findings: what the producer has found out about the nodes.
        active: bool[N], nodes that the plant does not hold isolated.
        disagreement: D, the disagreement between service and phase sensors; NaN while unknown.
        sensors_doubted: D exceeds 0.03: the gravity wells may be sensor errors.
        anomalies: anomalies that began in this tick.
        scores: the detector's score of each KPI, NaN while unknown.
        plant_safe_mode: the plant's own safe-mode flag; None if it reports none.
        environment: identified by HARU from the phases; None without phases or with too little evidence.
        costs: components of the action cost; None for a plant without nodes.
        forecasts: forecasts of the KPIs that depend on the couplings, by name; absent with too little evidence.
        limit_forecasts: the KPIs that drift towards their limits, the earliest first.
        unpublished: the KPIs that a cluster has never reported, not even as unknown.
        admitted: bool[N], nodes configured to take part, which is what an action changes; None if equal to `active`.
        held: bool[N], nodes drained by another party; None for plants where that is impossible.
        replaced: names that refer to another machine than before, so all earlier data on them is invalid.
        drifting: bool[N], nodes that are at most out of phase, while all nodes drift apart; None without such a drift.
        servers: what the balancers say of the nodes of a fleet.
        weak: nodes of a cluster that serve worse than the others, but too little to be isolated; the worst first.
        shedding: the node of a cluster that rejects more work than all others together, if there is one.
        is_out_of_lock: the phases of most nodes slip, so that the phase of a single one says nothing about it.
        common_sensor_error: by how much the median node's service differs from what its phase allows; NaN if unknown.
        bad_sensors: the nodes whose phase sensors are left out, because their own service contradicts them.
        corrected_kpis: coherence and GAS by the good sensors alone; empty while all sensors work.
        retry_share: of the valid attempts of all nodes in this tick; NaN if unknown.
        work: what the nodes of a QECS cluster have done in the latest ticks; None for any other plant.
        is_of_program: whether the plant is an owner's program, so that the names of its KPIs mean nothing.
    """

    tick: int
    plant_time_s: float
    received_s: float
    kpis: Mapping[str, KpiVerdict]
    topology: Topology | None
    findings: Findings | None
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
    weak: tuple[str, ...] = ()
    shedding: str | None = None
    common_sensor_error: float = math.nan
    is_out_of_lock: bool = False
    unpublished: frozenset[str] = frozenset()
    limit_forecasts: tuple[LimitForecast, ...] = ()
    bad_sensors: tuple[str, ...] = ()
    corrected_kpis: Mapping[str, KpiVerdict] = field(default_factory=dict)
    retry_share: float = math.nan
    work: ClusterWork | None = None
    is_of_program: bool = False

    @property
    def trusted_kpis(self) -> Mapping[str, KpiVerdict]:
        """The KPIs without the readings of bad sensors; healing follows these."""
        return {**self.kpis, **self.corrected_kpis} if self.corrected_kpis else self.kpis

    def unhealthy(self, *, trusted: bool = False) -> tuple[str, ...]:
        """Names of the KPIs that are persistently outside a limit: as published, or by the `trusted` sensors."""
        kpis = self.trusted_kpis if trusted else self.kpis
        outside_limits = (KpiStatus.WARNING, KpiStatus.CRITICAL)
        return tuple(name for name, verdict in kpis.items() if verdict.persistent in outside_limits)


class Life(Protocol):
    """The learned state of one plant between two restarts."""

    last: Assessment | None

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The verdict on the nodes in an observation of a later tick."""
        ...

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """Add KPIs, anomalies and forecasts to the assessment of the nodes."""
        ...


class PlantAssessor:
    """Turns observations of one plant, in order, into assessments.

    Args:
        start: creates the learned state, now and after each restart of the plant.
    """

    def __init__(self, start: Callable[[], Life]) -> None:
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


def _repeated(last: Assessment, observation: Observation) -> Assessment:
    """The last assessment again, marked as no new evidence: no trusted nodes, no anomalies."""
    findings = None if last.findings is None else last.findings.without_new_evidence()
    return replace(last, received_s=observation.received_s, findings=findings, anomalies=())
