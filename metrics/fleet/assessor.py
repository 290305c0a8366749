"""Assesses a fleet at one tick: which servers are worse than their peers, and which KPIs exceed their limits.

This file only connects the steps. `peers.py` scores each server and `probations.py` judges those that return from a
drain. Then the KPIs are computed, checked against their limits and passed to the anomaly detector.

The sources keep the history that an assessment needs, so the warm-up is only as long as the windows of the signals.
The names `gravity` and `wells` come from the QECS assessor, which has the same interface. Here they mean a server's
score and the outliers.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import cast

import numpy as np

from metrics.anomaly.watch import AnomalyWatch, IncidentDetector
from metrics.assessment import UNKNOWN, Assessment, PlantAssessor
from metrics.findings import SHOWN_CRITICAL
from metrics.fleet import coverage
from metrics.fleet.peer_findings import PeerFindings
from metrics.fleet.peers import PeerComparison
from metrics.fleet.probations import Probations
from metrics.fleet.service_totals import fleet_shares, reduced_nodes
from metrics.kpi import FLEET_CATALOGUE, PERSISTENCE_TICKS, Kpi, Persistence
from metrics.observation import Bools, Fleet, Observation, Topology, fleet_of
from metrics.small_arrays import has_any


class FleetAssessor(PlantAssessor):
    """Turns observations of one fleet, in order, into assessments.

    Args:
        catalogue: the KPIs and their limits.
        gravity_critical: the setting above which a node counts as far worse than its peers.
        persistence_ticks: number of values that determine the persistent status.
    """

    def __init__(
        self,
        catalogue: Mapping[str, Kpi] = FLEET_CATALOGUE,
        *,
        gravity_critical: float = SHOWN_CRITICAL,
        persistence_ticks: int = PERSISTENCE_TICKS,
    ) -> None:
        super().__init__(lambda: _FleetLife(catalogue, gravity_critical, persistence_ticks))


class _FleetLife:
    """The learned state of a fleet between two restarts."""

    def __init__(self, catalogue: Mapping[str, Kpi], gravity_critical: float, persistence_ticks: int) -> None:
        self.last: Assessment | None = None
        self._catalogue = catalogue
        self._gravity_critical = gravity_critical
        self._peers = PeerComparison()
        self._probations = Probations()
        self._persistence = {name: Persistence(kpi, persistence_ticks) for name, kpi in catalogue.items()}
        self._detector = IncidentDetector(len(catalogue))
        self._watch = AnomalyWatch(catalogue)

    def assess_nodes(self, observation: Observation) -> Assessment:
        """How much worse each node is than its peers.

        Raises:
            BadDataError: the observation is not that of a fleet.
        """
        fleet, topology = fleet_of(observation)
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis=UNKNOWN,
            topology=topology,
            findings=self._probations.update(self._peers.update(observation), observation.plant_time_s),
            active=fleet.servers.active(),
            admitted=fleet.servers.admitted,
            held=fleet.servers.held,
            replaced=fleet.servers.replaced,
            servers=fleet.servers,
        )

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The KPIs and anomalies."""
        fleet, topology = fleet_of(observation)
        at_s = observation.plant_time_s
        findings = cast("PeerFindings", nodes.findings)
        is_judged = fleet.servers.active() & _has_evidence(findings)
        is_bad = is_judged & findings.above(self._gravity_critical)
        current = {
            **observation.kpis,
            **fleet_shares(fleet, topology, findings.accounts),
            **_node_counts(fleet, topology, is_judged, is_bad),
        }
        values = {name: float(current.get(name, math.nan)) for name in self._catalogue}
        verdicts = {name: self._persistence[name].update(value) for name, value in values.items()}
        scores = self._detector.update(at_s, np.array(list(values.values())))
        self.last = replace(
            nodes,
            kpis=MappingProxyType(verdicts),
            anomalies=(
                *self._watch.of_kpis(verdicts, scores, at_s),
                *self._watch.of_wells(topology, findings, is_bad, at_s),
            ),
            scores=MappingProxyType(dict(zip(values, scores.score.tolist(), strict=True))),
        )
        return self.last


def _node_counts(fleet: Fleet, topology: Topology, is_judged: Bools, is_bad: Bools) -> dict[str, float]:
    """Number of nodes far worse than their peers, NaN if no node has evidence, and of nodes without evidence."""
    is_bad = is_bad.copy()
    for node in reduced_nodes(fleet, topology):
        is_bad[node] = False  # like an isolated node, it has been dealt with
    outliers = np.count_nonzero(is_bad) if has_any(is_judged) else math.nan
    unseen = fleet.servers.active() & ~is_judged
    if has_any(unseen):
        unseen &= ~coverage.incomparable(fleet, topology) & ~coverage.idle_by_chance(fleet, topology)
    return {"gravity_wells": float(outliers), "unseen_nodes": float(np.count_nonzero(unseen))}


def _has_evidence(findings: PeerFindings) -> Bools:
    """bool[N], the nodes that have a score from this tick's data or from a repeated scrape."""
    repeated = findings.counts.repeated
    return np.isfinite(findings.score) & (findings.trusted if repeated is None else findings.trusted | repeated)
