"""Compares the servers of a fleet with the arguments and results that `metrics.anomaly` once offered.

The figures come from `metrics.fleet`.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import NamedTuple, cast

import numpy as np

from metrics.anomaly.detector import Bools, Floats, Indices
from metrics.figures import FleetFigure, NodeFigure
from metrics.fleet import coverage, evidence, gauges, group_failures, peers, service_totals, statistics
from metrics.former.fleet_signals import FleetSignals
from metrics.gravity.node_comparison import GRAVITY_CRITICAL, FieldReading
from metrics.number_text import percent
from metrics.observation import GaugeValues, Observation, RequestCounts, Topology

CLEAR_EFFECT = 0.001  # difference that a node makes to the share of all requests, from which on it is worth a word


@dataclass(frozen=True, slots=True, eq=False)
class Comparison:
    """Each node compared with its peers by one signal; float64[N] each, NaN without evidence.

    Attributes:
        excess: by how much a node is worse than its peers, 0 or more; 1 is critical.
        own: the node's share of bad requests in the window that `excess` is from, or its gauge value.
        peers: its peers' share in the same window, or their median.
    """

    excess: Floats
    own: Floats
    peers: Floats


def has_requests(bad: Floats, of: Floats) -> Bools:
    """Where there were requests and both counts are valid. A missing count of bad requests (NaN) means none."""
    return statistics.has_requests(bad, of)


def served(signals: FleetSignals, counts: RequestCounts) -> tuple[Floats, Floats]:
    """float64[N] each: bad and all requests of the nodes that serve, in the middle window."""
    return coverage.served(signals.split(), counts)


def requested(signals: FleetSignals) -> Bools:
    """bool[K, N], which nodes had requests in the shortest window, for each signal that counts them."""
    return coverage.requested(signals.split())


def starved(signals: FleetSignals) -> Bools:
    """bool[N], nodes with a part of their requests only, and so few that they could not look bad if all were."""
    return coverage.starved(signals.split())


def evidence_min_s(signals: FleetSignals) -> float:
    """Seconds that a node must have run to be judged."""
    return coverage.evidence_min_s(signals.split())


def compare_counts(
    counts: RequestCounts, group: Indices, able: Bools, evidence_s: Floats, *, bad_min: float
) -> Comparison:
    """Compare each node's share of bad requests with its peers'; see `metrics.fleet.evidence.compare_counts`."""
    return Comparison(*evidence.compare_counts(counts, group, able, evidence_s, bad_min=bad_min)[:3])


def compare_gauge(gauge: GaugeValues, group: Indices, able: Bools, busy: Bools) -> Comparison:
    """Compare each node's value with the median of the others; see `metrics.fleet.gauges.compare_gauge`."""
    return Comparison(*gauges.compare_gauge(gauge, group, able, busy)[:3])


def fleet_shares(signals: FleetSignals, topology: Topology) -> dict[str, float]:
    """Share of bad requests for each KPI; see `metrics.fleet.service_totals.fleet_shares`."""
    fleet = signals.split()
    return service_totals.fleet_shares(fleet, topology)


def shares_without(signals: FleetSignals) -> tuple[Floats, Floats]:
    """Shares of bad requests with and without each node: what its isolation would change for clients.

    Over all serving nodes and the middle window, for each signal that counts requests.

    Returns:
        float64[C], of all nodes; float64[N, C], of all but the node. NaN where there were no requests.
    """
    shape = (len(signals.serving), len(signals.counts))
    bad, requests = np.zeros(shape), np.zeros(shape)
    for column, counts in enumerate(signals.counts):
        bad[:, column], requests[:, column] = served(signals, counts)
    all_bad, all_of = bad.sum(axis=0), requests.sum(axis=0)
    with np.errstate(invalid="ignore", divide="ignore"):
        without = np.where(all_of - requests > 0.0, np.maximum(all_bad - bad, 0.0) / (all_of - requests), np.nan)
        return np.where(all_of > 0.0, all_bad / all_of, np.nan), without


class GroupFigure(NamedTuple):
    """How one group does: by how much it is worse than it should be (1 is critical), and that in words."""

    excess: float
    text: str


class GroupFailures:
    """Watches the groups of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._groups = group_failures.GroupFailures()

    def update(
        self, signals: FleetSignals, topology: Topology, gravity: Floats, at_s: float
    ) -> tuple[GroupFigure, ...]:
        """Judge every group at plant time `at_s`; `gravity`, float64[N], says how its nodes compare with each other."""
        return _each_group(self._groups.update(signals.split(), topology, gravity / GRAVITY_CRITICAL, at_s))


def judged(signals: FleetSignals, topology: Topology) -> Bools:
    """bool[M], groups about which a tick says anything: some node is to take part in them."""
    is_expected = signals.admitted & ~signals.held
    return np.asarray(np.bincount(topology.cluster_of[is_expected], minlength=len(topology.clusters)) > 0)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PeerReading(FieldReading):
    """Comparison of a fleet's nodes at one tick; every array is read-only.

    `components` has a column for each signal, counts first, and `gravity` is the worst of them; NaN without evidence.
    `samples` counts a node's ticks with evidence.

    Attributes:
        own: float64[N, K], the node's share of bad requests for each signal, or its gauge value.
        peers: float64[N, K], the share of the node's peers, or their median.
        widely: bool[N], compared with the wider group, because the node has no peers in its own.
        topology: the nodes and their groups.
        signals: the signals that were compared.
        groups: how each group does as a whole.
        everyone: float64[C], for each signal that counts requests the share of bad ones of all serving nodes.
        without: float64[N, C], the same without the node.
    """

    clusters_judged: Bools | None = field(default=None, kw_only=False)
    own: Floats
    peers: Floats
    widely: Bools
    topology: Topology
    signals: FleetSignals
    groups: tuple[GroupFigure, ...] = ()
    everyone: Floats | None = None
    without: Floats | None = None

    def known_gravity(self) -> Floats:
        """float64[N], the scores for display: NaN where a node is unseen."""
        return self.shown_scores()

    def cluster_reason(self, cluster: int) -> str | None:
        """Describe what is wrong with the group at this index."""
        return self.groups[cluster].text if self.groups else None

    def reason(self, node: int) -> str:
        """Describe the worst signal of the node at this index, or why there is no evidence."""
        if math.isnan(self.gravity[node]):
            return self._why_unknown(node)
        worst = self._figure(node, int(np.nanargmax(self.components[node])))
        return f"{worst.signal}: {worst.text}{self._compared_with(node) if self.widely[node] else ''}"

    def figures(self, node: int) -> tuple[NodeFigure, ...]:
        """The figures of the node at this index, one for each signal with evidence."""
        return tuple(
            self._figure(node, signal) for signal in np.flatnonzero(np.isfinite(self.components[node])).tolist()
        )

    def gets_part(self, node: int) -> bool:
        """Whether the node at this index gets only a part of its share of requests."""
        return self.signals.partly is not None and bool(self.signals.partly[node])

    def shares(self) -> dict[tuple[str, str], float]:
        """The share of bad requests of all serving nodes together, by KPI and signal."""
        everyone = () if self.everyone is None else self.everyone.tolist()
        pairs = zip(self.signals.counts, everyone, strict=False)
        return {(counts.kpi, counts.name): share for counts, share in pairs if math.isfinite(share)}

    def totals(self, service: int = 0) -> dict[str, FleetFigure]:
        """The requests of all serving nodes together in the middle window, by signal."""
        del service  # the whole fleet is one
        totals, everyone = {}, () if self.everyone is None else self.everyone.tolist()
        for counts, share in zip(self.signals.counts, everyone, strict=False):
            if math.isfinite(share):
                requests = float(served(self.signals, counts)[1].sum())
                totals[counts.name] = FleetFigure(share, requests, counts.windows_s[counts.middle])
        return totals

    def load(self) -> Floats | None:
        """float64[N], how busy each node is, NaN where unknown."""
        return self.signals.load

    def _figure(self, node: int, signal: int) -> NodeFigure:
        node_value, peers, counts = float(self.own[node, signal]), float(self.peers[node, signal]), self.signals.counts
        if share := signal < len(counts):
            text = f"{percent(node_value)} of requests {counts[signal].meaning}, peers {percent(peers)}"
        else:
            text = f"{_number(node_value)}, peers {_number(peers)}"
        if not share or self.everyone is None or self.without is None:
            return NodeFigure(self.names[signal], node_value, peers, share, text)
        everyone, without = float(self.everyone[signal]), float(self.without[node, signal])
        clear = everyone - without >= CLEAR_EFFECT
        effect = f"{percent(everyone)} of all requests, and {percent(without)} without it" if clear else ""
        return NodeFigure(
            self.names[signal], node_value, peers, share, text, everyone, without, counts[signal].kpi, effect
        )

    def _why_unknown(self, node: int) -> str:
        signals, evidence_s = self.signals, float(self.signals.evidence_s[node])
        reasons = (
            (signals.held[node], "drained, not by IACE"),
            (not signals.admitted[node], "drained"),
            (not signals.serving[node], "not serving"),
            (math.isnan(evidence_s), "its start time is unknown"),
            (evidence_s < evidence_min_s(signals), f"restarted {evidence_s:.0f} s ago"),
            (signals.counts and not requested(signals)[:, node].any(), "no requests"),
            (starved(signals)[node], "too few requests, as it gets a part of them"),
        )
        for holds, reason in reasons:
            if holds:
                return reason
        has_data = [*requested(signals)[:, node], *(math.isfinite(gauge.value[node]) for gauge in signals.gauges)]
        missing = [name for name, has in zip(self.names, has_data, strict=True) if not has]
        return f"{', '.join(missing)}: no data" if missing else "no peers"

    def _compared_with(self, node: int) -> str:
        """Name the wider group by the common beginning of its groups' names."""
        wider_group, topology = self.signals.wider, self.topology
        if wider_group is None:
            return ""
        groups = np.unique(topology.cluster_of[wider_group == wider_group[node]])
        name = _common_beginning([topology.clusters[group] for group in groups])
        return f" (compared with all of {name})" if name else " (compared with other groups)"


class PeerField:
    """Compares the nodes of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._field = peers.PeerComparison()

    def update(self, observation: Observation) -> PeerReading:
        """Compare the nodes of one observation; see `metrics.fleet.peers.PeerComparison.update`."""
        signals = cast("FleetSignals | None", observation.fleet)
        result = self._field.update(replace(observation, fleet=None if signals is None else signals.split()))
        assert signals is not None  # noqa: S101 - the comparison has refused any other observation
        everyone, without = shares_without(signals)
        scale, comparisons = result.shown(1.0), result.nodes.comparisons
        has_evidence = ~np.isnan(result.score)[:, None]
        shape = len(comparisons), len(result.score)
        return PeerReading(
            tick=result.tick,
            gravity=result.score * scale,
            components=result.signal_scores * scale,
            samples=result.samples,
            trusted=result.trusted,
            cluster_gravity=result.cluster_score * scale,
            cluster_order=np.full(len(result.cluster_score), np.nan),
            names=result.names,
            clusters_judged=result.groups_judged,
            own=np.where(has_evidence, np.reshape([comparison.own for comparison in comparisons], shape).T, np.nan),
            peers=np.where(has_evidence, np.reshape([comparison.peers for comparison in comparisons], shape).T, np.nan),
            widely=result.nodes.widely,
            topology=result.topology,
            signals=signals,
            groups=_each_group(result.groups),
            everyone=everyone,
            without=without,
        )


def _each_group(groups: group_failures.GroupFigures) -> tuple[GroupFigure, ...]:
    return tuple(GroupFigure(excess, groups.text(group)) for group, excess in enumerate(groups.excess.tolist()))


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000.0 else f"{value:.3g}"  # noqa: PLR2004 - from there on no fractions


def _common_beginning(names: Sequence[str]) -> str:
    """The words that all names begin with: `shop` of `shop/v1` and `shop/v2`."""
    token_columns = zip(*(re.split(r"(\W+)", name) for name in names), strict=False)
    return re.sub(r"\W+$", "", "".join(same[0] for same in takewhile(lambda word: len(set(word)) == 1, token_columns)))
