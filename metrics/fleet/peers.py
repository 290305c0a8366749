"""Computes how much worse each node of a fleet is than its peers, on the scale of |g|: 1.5 is critical.

`PeerField` is to a fleet what `metrics.gravity.node_comparison.GravityField` is to a QECS cluster, and the same
governor reads both. The nodes of a group do the same work, so each is compared with the others by every available
signal. A fleet needs no warm-up: the monitoring system has its history, so the first reading can be trusted.

Evidence comes only from nodes that are admitted, serving and not held, and that have run for at least the shortest
window. If a node lacks a signal that its peers have, its other signals can show that it is bad but not that it is
healthy: a node that hangs answers nothing, and an idle one has nothing in flight. A node without evidence has NaN,
which is neither healthy nor bad.

Assumptions: the nodes of a group are interchangeable. `evidence.py` has the mathematics of one comparison, and
`reading.py` its description.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import cast

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.watch import AnomalyWatch, IncidentDetector
from metrics.assessment import PERSISTENCE_TICKS, UNKNOWN, Assessment, Assessor
from metrics.errors import BadDataError
from metrics.fleet import evidence
from metrics.fleet.evidence import Bools, Indices
from metrics.fleet.reading import GroupFailures, PeerReading
from metrics.gravity.node_comparison import GRAVITY_CRITICAL, FieldReading, in_both
from metrics.kpi import ERROR_RATIO, FLEET_CATALOGUE, Kpi, Persistence
from metrics.observation import FleetSignals, Floats, Observation, RequestCounts, ServiceId, Topology

__all__ = ["PeerField", "PeerReading", "fleet_shares", "look_bad", "suspicious_services"]

SUSPICIOUS = 0.6  # share of the critical value from which requests are compared by route

DEVIATIONS = 3.0  # by which a service is better than its share of bad requests, in doubt
YOUNGER = 0.75  # a node with less than this part of its peers' uptime is younger; otherwise all are equally warm
SETTLE_S = 900.0  # after a start, in which a few slow requests may still be misses of a cache
OLDER_QUARTER = 0.75  # quantile of the peers' uptimes for that, so that the middle of a rolling restart is young too


class PeerField:
    """Compares the nodes of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._nodes: tuple[str, ...] = ()
        self._samples: NDArray[np.int32] = np.zeros(0, dtype=np.int32)
        self._tick: int | None = None
        self._groups = GroupFailures()

    def update(self, observation: Observation) -> PeerReading:
        """Compare the nodes of one observation.

        A repeated tick is no new evidence, so no node is trusted. An earlier tick means that the plant's time was
        reset, which resets the sample counts too. Nodes that remain keep their counts when others join or leave.

        Raises:
            BadDataError: the observation is not that of a fleet.
        """
        signals, topology = fleet_of(observation)
        gravity, table, widely = _compare_nodes(signals, topology)
        for node in (node for item in signals.missing_data if item.may_hang for node in item.nodes):
            if (index := topology.index.get(node)) is not None and not gravity[index] > GRAVITY_CRITICAL:
                gravity[index] = np.nan  # the few requests that it answers do not show that it is healthy
        new = observation.tick != self._tick
        if self._tick is None or observation.tick < self._tick:
            self._groups = GroupFailures()
        new_evidence = ~np.isnan(gravity)
        if signals.repeated is not None:
            new_evidence &= ~signals.repeated
        trusted = self._count(observation.tick, topology.nodes, new_evidence)
        components, own, peers = table
        groups = self._groups.update(signals, topology, gravity, observation.plant_time_s)
        requests_of, without = requests_by_service(signals, topology)
        takes_part = np.bincount(topology.cluster_of, signals.admitted & ~signals.held, len(topology.clusters))
        return PeerReading(
            tick=observation.tick,
            gravity=gravity,
            components=components.T,
            samples=self._samples,
            trusted=trusted,
            proven=_has_proven_fault(signals, components),
            cluster_gravity=groups.excess * GRAVITY_CRITICAL,
            cluster_order=np.full(len(groups.excess), np.nan),
            names=(*(counts.name for counts in signals.counts), *(gauge.name for gauge in signals.gauges)),
            own=own.T,
            peers=peers.T,
            widely=widely,
            topology=topology,
            signals=signals,
            groups=groups,
            requests_of=requests_of,
            without=without,
            clusters_judged=(takes_part > 0) & new,
        )

    def _count(self, tick: int, nodes: tuple[str, ...], has_evidence: Bools) -> Bools:
        """Count a tick of evidence, and return which nodes have new evidence: none if the tick is repeated."""
        previous = () if self._tick is None or tick < self._tick else self._nodes
        samples = np.zeros(len(nodes), dtype=np.int32)
        source, target = in_both(previous, nodes)
        samples[target] = self._samples[source]
        trusted = has_evidence & (tick != self._tick)
        self._tick, self._nodes, self._samples = tick, nodes, samples + trusted
        return trusted


def _has_proven_fault(signals: FleetSignals, components: Floats) -> Bools:
    """bool[N], the nodes that look bad by some signal, and of which a fault of that kind is known to last.

    The two may come from different sources: a balancer proves that a server is slow, and its histogram shows it.
    """
    is_proven = np.zeros(len(signals.serving), np.bool_)
    for counts in signals.counts:
        if counts.proven is not None:
            same_kind = [number for number, other in enumerate(signals.counts) if other.kpi == counts.kpi]
            looks_bad = (components[same_kind] > GRAVITY_CRITICAL).any(axis=0)
            is_proven |= looks_bad & (evidence.proven_excess(counts.proven, signals.evidence_s, signals.bad_min) > 1.0)
    return is_proven


def fleet_shares(signals: FleetSignals, topology: Topology) -> dict[str, float]:
    """Share of bad requests for each KPI, over all serving nodes of a service and the middle window.

    Of several services the worst counts, because the average would hide a failing one. To exclude chance, its share
    is reduced by three standard deviations. If several signals belong to a KPI, the worst counts as well. NaN
    without requests. What the balancer has counted of whole services is a further signal of failed requests.
    """
    requests, _ = requests_by_service(signals, topology)
    by_signal = [(counts.kpi, *requests[:, :, signal]) for signal, counts in enumerate(signals.counts)]
    if (of_clients := signals.service_requests) is not None:
        by_signal.append((ERROR_RATIO, *of_clients.present(signals.serving, topology.service_of)))
    shares: dict[str, float] = {}
    for kpi, bad, total in by_signal:
        share = math.nan
        if total.any():
            least = (bad - DEVIATIONS * np.sqrt(bad)) / np.maximum(total, 1.0)
            share = max(float(bad.sum() / total.sum()), float(least.max()))
        shares[kpi] = float(np.fmax(shares.get(kpi, math.nan), share))
    return shares


def requests_by_service(signals: FleetSignals, topology: Topology) -> tuple[Floats, Floats]:
    """Requests of each service, and its share of bad ones without each node: what an isolation changes for clients.

    As in `fleet_shares`, over all serving nodes and the middle window, but for each signal that counts requests.

    Returns:
        float64[2, S, C], bad and all requests; float64[N, C], the share without the node, NaN without requests.
    """
    service_of, services = topology.service_of, len(topology.services)
    requests = np.zeros((2, services, len(signals.counts)))
    without = np.empty((len(service_of), len(signals.counts)))
    for column, counts in enumerate(signals.counts):
        own = np.array(evidence.served(signals, counts))
        if counts.above_ms is not None:  # its seconds would count in full, although it gets few requests
            own[:, _reduced(signals, topology)] = 0.0
        for kind in (0, 1):
            requests[kind, :, column] = np.bincount(service_of, own[kind], services)
        peer_requests = np.maximum(requests[:, service_of, column] - own, 0.0)
        with np.errstate(invalid="ignore", divide="ignore"):
            without[:, column] = np.where(peer_requests[1] > 0.0, peer_requests[0] / peer_requests[1], np.nan)
    return requests, without


def _reduced(signals: FleetSignals, topology: Topology) -> list[int]:
    """The indices of the nodes whose weight IACE has lowered."""
    return [topology.index[node] for node in signals.reduced if node in topology.index]


def suspicious_services(observation: Observation, signal: str) -> frozenset[ServiceId]:
    """The services in which some node may be bad by this signal, and should be compared route by route."""
    topology, signals = observation.topology, observation.fleet
    own = () if signals is None else tuple(counts for counts in signals.counts if counts.name == signal)
    if topology is None or signals is None or not own:
        return frozenset()
    suspicious, may_exceed = possible_faults(signals, topology, own[0])
    if np.any(may_exceed & ~suspicious):
        gravity, _, _ = _compare_nodes(replace(signals, counts=own, gauges=()), topology)
        suspicious |= gravity > SUSPICIOUS * GRAVITY_CRITICAL
    return frozenset(topology.services[service] for service in np.unique(topology.service_of[suspicious]).tolist())


def possible_faults(signals: FleetSignals, topology: Topology, counts: RequestCounts) -> tuple[Bools, Bools]:
    """bool[N] each: the nodes that may fail on a route, and those that would be suspicious beside perfect peers."""
    able = signals.admitted & signals.serving & ~signals.held
    on_a_route = evidence.may_fail_on_a_route(counts, topology.cluster_of.astype(np.intp), able, signals.bad_min)
    is_over = counts.bad > SUSPICIOUS * np.maximum(counts.worse_by * counts.of, signals.bad_min)
    return on_a_route, np.asarray(is_over.any(axis=0))


def look_bad(signals: FleetSignals, topology: Topology) -> Bools:
    """bool[N], the nodes that are far worse than their peers by these signals."""
    return np.asarray(_compare_nodes(signals, topology)[0] > GRAVITY_CRITICAL)


def _compare_nodes(signals: FleetSignals, topology: Topology) -> tuple[Floats, Floats, Bools]:
    """Compare each node within its group, or within the wider one if it is alone.

    Returns:
        float64[N], the worst signal's value; float64[3, K, N], components, own values and peers' values; and bool[N],
        which nodes were compared within the wider group.
    """
    able = signals.admitted & signals.serving & ~signals.held & (signals.evidence_s >= evidence.evidence_min_s(signals))
    group = topology.cluster_of.astype(np.intp)
    gravity, table = _compare_groups(signals, group, able)
    alone = able & (np.bincount(group[able], minlength=len(topology.clusters))[group] == 1)
    if signals.wider is None or not alone.any():
        return gravity, table, np.zeros_like(alone)
    around = able & np.isin(signals.wider, signals.wider[alone])
    wider_gravity, wider_table = _compare_groups(signals, signals.wider.astype(np.intp), around)
    return np.where(alone, wider_gravity, gravity), np.where(alone, wider_table, table), alone


def _compare_groups(signals: FleetSignals, group: Indices, able: Bools) -> tuple[Floats, Floats]:
    """Compare the nodes `able` of each group by every signal."""
    requests = evidence.requested(signals)
    busy = able & requests.any(axis=0) if signals.counts else able
    compared = [_compare_signal(counts, signals, group, able) for counts in signals.counts]
    compared += [evidence.compare_gauge(gauge, group, able, busy) for gauge in signals.gauges]
    table = np.stack(compared, axis=1) if compared else np.empty((3, 0, len(group)))
    table[0] *= GRAVITY_CRITICAL
    gravity = np.fmax.reduce(table[0], axis=0, initial=np.nan)
    has_values = [*requests, *(np.isfinite(gauge.value) for gauge in signals.gauges)]
    for column, has_value in enumerate(has_values):
        if column < len(signals.counts) and signals.counts[column].above_ms is not None:
            continue  # a node with few requests lacks it, and is none the worse for it
        with_value = able & has_value
        peers_with_value = np.bincount(group[with_value], minlength=int(group.max(initial=0)) + 1)[group] - with_value
        gravity[np.isnan(table[0, column]) & ~(gravity > GRAVITY_CRITICAL) & (peers_with_value > 0)] = np.nan
    gravity[evidence.starved(signals) & ~(gravity > GRAVITY_CRITICAL)] = np.nan
    table[:, :, np.isnan(gravity)] = np.nan
    return gravity, table


def _compare_signal(counts: RequestCounts, signals: FleetSignals, group: Indices, able: Bools) -> Floats:
    """Compare the nodes by one signal. Requests during a warm-up can show that a node is healthy, but not a fault."""
    evidence_s, bad_min = signals.evidence_s, signals.bad_min
    if not counts.warms_up or signals.up_s is None:
        return evidence.compare_counts(counts, group, able, evidence_s, bad_min=bad_min)
    warm_s = np.minimum(evidence_s, signals.up_s - signals.warm_up_s)
    settled_s = np.minimum(warm_s, signals.up_s - SETTLE_S * (signals.warm_up_s > 0.0))
    result = evidence.compare_counts(counts, group, able, evidence_s, bad_min=bad_min, warm_s=settled_s)
    doubted = (warm_s < counts.windows_s[-1]) & (result[0] > evidence.NEGLIGIBLE)
    if doubted.any():
        older_s = evidence.group_quantile(np.where(able, signals.up_s, np.nan), group, OLDER_QUARTER)
        doubted &= signals.up_s < YOUNGER * older_s[group]
    if doubted.any():
        evidence_s = np.where(doubted, warm_s, evidence_s)
        after_warm_up = evidence.compare_counts(counts, group, able, evidence_s, bad_min=bad_min, warm_s=settled_s)
        result = np.where(doubted, after_warm_up, result)
    return result


# Assesses a fleet at one tick: its KPIs against their limits, and which nodes are worse than their peers.
#
# A fleet has no phases and no ledger, so the measures of a QECS cluster do not apply. Prometheus keeps the history that
# an assessment needs, so the warm-up is only as long as the windows of the signals.


class FleetAssessor(Assessor):
    """Turns observations of one fleet, in order, into assessments.

    Args:
        catalogue: the KPIs and their limits.
        gravity_critical: |g| above which a node counts as far worse than its peers.
        persistence_ticks: number of values that determine the persistent status.
    """

    def __init__(
        self,
        catalogue: Mapping[str, Kpi] = FLEET_CATALOGUE,
        *,
        gravity_critical: float = GRAVITY_CRITICAL,
        persistence_ticks: int = PERSISTENCE_TICKS,
    ) -> None:
        self._begin(lambda: _FleetLife(catalogue, gravity_critical, persistence_ticks))


class _FleetLife:
    """The learned state of a fleet between two restarts."""

    def __init__(self, catalogue: Mapping[str, Kpi], gravity_critical: float, persistence_ticks: int) -> None:
        self.last: Assessment | None = None
        self._catalogue = catalogue
        self._gravity_critical = gravity_critical
        self._peers = PeerField()
        self._persistence = {name: Persistence(kpi, persistence_ticks) for name, kpi in catalogue.items()}
        self._detector = IncidentDetector(len(catalogue))
        self._watch = AnomalyWatch(catalogue)

    def assess_nodes(self, observation: Observation) -> Assessment:
        """How much worse each node is than its peers.

        Raises:
            BadDataError: the observation is not that of a fleet.
        """
        signals, topology = fleet_of(observation)
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis=UNKNOWN,
            topology=topology,
            reading=self._peers.update(observation),
            active=signals.admitted & signals.serving & ~signals.held,
            admitted=signals.admitted,
            held=signals.held,
            replaced=signals.replaced,
        )

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The KPIs and anomalies."""
        signals, topology = fleet_of(observation)
        reading, active = cast("FieldReading", nodes.reading), cast("NDArray[np.bool_]", nodes.active)
        current = {**observation.kpis, **fleet_shares(signals, topology), **self._counts(signals, topology, reading)}
        values = {name: float(current.get(name, math.nan)) for name in self._catalogue}
        verdicts = {name: self._persistence[name].update(value) for name, value in values.items()}
        scores = self._detector.update(observation.plant_time_s, np.array(list(values.values())))
        at_s = observation.plant_time_s
        bad = active & _known(signals, reading) & (reading.gravity > self._gravity_critical)
        self.last = replace(
            nodes,
            kpis=MappingProxyType(verdicts),
            anomalies=(
                *self._watch.of_kpis(verdicts, scores, at_s),
                *self._watch.of_wells(topology, reading, bad, at_s),
            ),
            scores=MappingProxyType(dict(zip(values, scores.score.tolist(), strict=True))),
        )
        return self.last

    def _counts(self, signals: FleetSignals, topology: Topology, reading: FieldReading) -> dict[str, float]:
        """Number of nodes far worse than their peers, NaN if no node has evidence, and of nodes without evidence."""
        serving = signals.admitted & signals.serving & ~signals.held
        comparable = serving & _known(signals, reading)
        is_bad = comparable & (reading.gravity > self._gravity_critical)
        is_bad[_reduced(signals, topology)] = False  # like an isolated node, it has been dealt with
        outliers = np.count_nonzero(is_bad) if comparable.any() else math.nan
        unseen = serving & ~comparable & ~evidence.incomparable(signals, topology)
        unseen &= ~evidence.idle_by_chance(signals, topology)
        return {"gravity_wells": float(outliers), "unseen_nodes": float(np.count_nonzero(unseen))}


def _known(signals: FleetSignals, reading: FieldReading) -> NDArray[np.bool_]:
    """bool[N], nodes with evidence, new or not."""
    has_evidence = reading.trusted if signals.repeated is None else reading.trusted | signals.repeated
    return np.asarray(has_evidence & np.isfinite(reading.gravity))


def fleet_of(observation: Observation) -> tuple[FleetSignals, Topology]:
    """The signals and the nodes of an observation; `BadDataError` if it is not that of a fleet."""
    if observation.fleet is None or observation.topology is None:
        raise BadDataError(f"tick {observation.tick}: expected the signals of a fleet, got none")
    return observation.fleet, observation.topology
