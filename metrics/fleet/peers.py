"""Compares each server of a fleet with its peers by every signal, and produces the findings for the governor.

The servers of a group are assumed to be interchangeable. For each signal, a server's *excess* says how much worse it is
than the others. Its score is its largest excess, and it looks bad if that is above 1. The signals already cover windows
of time, so the very first comparison can be trusted.

A server is compared only if it is in service, and has been measured for at least the shortest window. Otherwise its
score is NaN, which is neither healthy nor bad. If a server lacks a signal that its peers have, its other signals can
show that it is bad, but not that it is healthy. For example, a server that hangs reports no errors.

`evidence.py` and `gauges.py` do the comparison for one signal, and `peer_findings.py` describes the result.
"""

import numpy as np
from numpy.typing import NDArray

from metrics.fleet import coverage
from metrics.fleet.account import Accounts
from metrics.fleet.comparison import SignalComparison
from metrics.fleet.detector.warm_ups import is_younger
from metrics.fleet.evidence import EXCESS_MIN, compare_counts, proven_excess
from metrics.fleet.gauges import compare_gauge
from metrics.fleet.group_failures import GroupFailures
from metrics.fleet.peer_findings import ComparedNodes, PeerFindings
from metrics.fleet.positions import previous_positions, rearranged
from metrics.fleet.service_totals import service_totals
from metrics.observation import (
    Bools,
    Counts,
    Fleet,
    Floats,
    Indices,
    Observation,
    RequestCounts,
    Topology,
    fleet_of,
)
from metrics.small_arrays import has_any


class PeerComparison:
    """Compares the nodes of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._nodes: tuple[str, ...] = ()
        self._samples: NDArray[np.int32] = np.zeros(0, dtype=np.int32)
        self._tick: int | None = None
        self._groups = GroupFailures()
        self._accounts: Accounts | None = None

    def update(self, observation: Observation) -> PeerFindings:
        """Compare the nodes of one observation.

        A repeated tick is no new evidence, so no node is trusted. An earlier tick means that the plant's time was
        reset, which resets the sample counts too. Nodes that remain keep their counts when others join or leave.

        Raises:
            BadDataError: the observation is not that of a fleet.
        """
        fleet, topology = fleet_of(observation)
        servers = fleet.servers
        counts = fleet.counts
        nodes = _compare_nodes(fleet, topology)
        _doubt_hanging_nodes(nodes.excess, counts, topology)
        is_new = observation.tick != self._tick
        if self._tick is None or observation.tick < self._tick:  # the first tick, or the plant's time was reset
            self._groups = GroupFailures()
        new_evidence = ~np.isnan(nodes.excess)
        if counts.repeated is not None:
            new_evidence &= ~counts.repeated
        trusted = self._count_samples(observation.tick, topology.nodes, new_evidence)
        takes_part = np.bincount(topology.cluster_of, servers.admitted & ~servers.held, len(topology.clusters))
        self._accounts = Accounts(fleet, topology, observation.plant_time_s, self._accounts)
        signal_names = [signal.name for signal in counts.requests]
        gauge_names = [gauge.name for gauge in counts.gauges]
        return PeerFindings(
            tick=observation.tick,
            trusted=trusted,
            samples=self._samples,
            names=(*signal_names, *gauge_names),
            topology=topology,
            fleet=fleet,
            nodes=nodes,
            proven=_has_proven_fault(counts, nodes.by_signal),
            groups=self._groups.update(fleet, topology, nodes.excess, observation.plant_time_s),
            groups_judged=(takes_part > 0) & is_new,
            by_service=service_totals(fleet, topology),
            accounts=self._accounts,
        )

    def _count_samples(self, tick: int, nodes: tuple[str, ...], has_evidence: Bools) -> Bools:
        """Count a tick of evidence, and return which nodes have new evidence: none if the tick is repeated."""
        previous = () if self._tick is None or tick < self._tick else self._nodes
        samples = self._samples
        if previous != nodes or not nodes:
            samples = rearranged(samples, previous_positions(previous, nodes))
        trusted = has_evidence & (tick != self._tick)
        self._tick = tick
        self._nodes = nodes
        self._samples = samples + trusted
        return trusted


def look_bad(fleet: Fleet, topology: Topology) -> Bools:
    """Return bool[N], the nodes that are clearly worse than their peers by at least one signal."""
    return _compare_nodes(fleet, topology).excess > 1.0


def _doubt_hanging_nodes(excess: Floats, counts: Counts, topology: Topology) -> None:
    """Set the excess of each node that may hang to NaN, in place, unless the node looks bad.

    The few requests that such a node answers do not show that it is healthy.
    """
    for missing in counts.missing_data:
        if not missing.may_hang:
            continue
        for node in missing.nodes:
            index = topology.index.get(node)
            if index is not None and not excess[index] > 1.0:
                excess[index] = np.nan


def _has_proven_fault(counts: Counts, by_signal: Floats) -> Bools:
    """Return bool[N], the nodes that look bad by a signal and have a proven, lasting fault of the same kind.

    The signal and the proof may come from different sources. For example, a balancer's counters prove that a server is
    slow, and the server's own histogram makes it look bad.
    """
    is_proven = np.zeros(len(by_signal), np.bool_)
    for signal in counts.requests:
        if signal.proven is not None:
            same_kind = [column for column, other in enumerate(counts.requests) if other.kpi == signal.kpi]
            looks_bad = (by_signal[:, same_kind] > 1.0).any(axis=1)
            is_proven |= looks_bad & (proven_excess(signal.proven, counts.evidence_s, counts.bad_min) > 1.0)
    for gauge in counts.gauges:
        if gauge.lasting is not None:
            is_proven |= gauge.lasting.excess > 1.0
    return is_proven


def _compare_nodes(fleet: Fleet, topology: Topology) -> ComparedNodes:
    """Compare each node with its group. A node without peers there is compared with the wider group, if any."""
    eligible = fleet.servers.active() & (fleet.counts.evidence_s >= coverage.evidence_min_s(fleet))
    group = topology.cluster_of.astype(np.intp)
    wider_group = fleet.counts.wider
    in_groups = _compare_groups(fleet, group, eligible)
    if wider_group is None:
        return in_groups
    group_sizes = np.bincount(group[eligible], minlength=len(topology.clusters))
    alone = eligible & (group_sizes[group] == 1)
    if not alone.any():
        return in_groups
    takes_part = eligible & np.isin(wider_group, wider_group[alone])
    widely = _compare_groups(fleet, wider_group.astype(np.intp), takes_part)
    pairs = zip(in_groups.comparisons, widely.comparisons, strict=True)
    return ComparedNodes(
        excess=np.where(alone, widely.excess, in_groups.excess),
        by_signal=np.where(alone[:, None], widely.by_signal, in_groups.by_signal),
        comparisons=[in_group.replaced(alone, in_wider) for in_group, in_wider in pairs],
        widely=alone,
    )


def _compare_groups(fleet: Fleet, group: Indices, eligible: Bools) -> ComparedNodes:
    """Compare the eligible nodes of each group by every signal."""
    counts = fleet.counts
    has_requests = coverage.requested(fleet)
    busy = (eligible & has_requests.any(axis=0)) if counts.requests and counts.gauges else eligible
    comparisons = [_compare_signal(signal, counts, group, eligible) for signal in counts.requests]
    comparisons += [compare_gauge(gauge, group, eligible, busy) for gauge in counts.gauges]
    by_signal = np.array([comparison.excess for comparison in comparisons]).reshape(len(comparisons), len(group))
    excess = np.fmax.reduce(by_signal, axis=0, initial=np.nan)

    # A node that lacks evidence can look bad, but not healthy. Signals that count seconds are not required,
    # because a node with few requests may have no value for them.
    lacks_evidence = coverage.starved(fleet)
    widely = np.zeros(len(group), np.bool_)
    if not (has_any(lacks_evidence) or has_any(np.isnan(by_signal))):
        return ComparedNodes(excess, by_signal.T, comparisons, widely)
    has_values = list(has_requests) + [np.isfinite(gauge.value) for gauge in counts.gauges]
    is_required = [signal.counts_requests for signal in counts.requests] + [True] * len(counts.gauges)
    for signal_excess, has_value, required in zip(by_signal, has_values, is_required, strict=True):
        if required and has_any(np.isnan(signal_excess)):
            lacks_evidence |= np.isnan(signal_excess) & _has_peer_among(eligible & has_value, group)
    excess[lacks_evidence & ~(excess > 1.0)] = np.nan
    by_signal[:, np.isnan(excess)] = np.nan
    return ComparedNodes(excess, by_signal.T, comparisons, widely)


def _has_peer_among(nodes: Bools, group: Indices) -> Bools:
    """Return bool[N], which is true for each node that has at least one peer in `nodes`."""
    return np.asarray(np.bincount(group, nodes)[group] > nodes)


def _compare_signal(signal: RequestCounts, counts: Counts, group: Indices, eligible: Bools) -> SignalComparison:
    """Compare the nodes by one signal. Requests during a warm-up can show that a node is healthy, but not a fault."""
    evidence_s = counts.evidence_s
    bad_min = counts.bad_min
    result = compare_counts(signal, group, eligible, evidence_s, bad_min=bad_min)
    if not signal.warms_up or counts.up_s is None:
        return result
    if not has_any(result.excess > EXCESS_MIN):
        return result
    warm_s = np.minimum(evidence_s, counts.up_s - counts.warm_up_s)
    doubted = (warm_s < signal.windows_s[-1]) & (result.excess > EXCESS_MIN)
    if has_any(doubted):
        # Servers that were started together are equally cold, so they are compared as usual.
        doubted &= is_younger(counts.up_s, group, eligible)
    if has_any(doubted):
        evidence_s = np.where(doubted, warm_s, evidence_s)
        after_warm_up = compare_counts(signal, group, eligible, evidence_s, bad_min=bad_min)
        result = result.replaced(doubted, after_warm_up)
    return result
