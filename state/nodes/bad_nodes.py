"""Confirms which nodes and clusters are bad: far worse than their peers for several ticks in a row.

Ticks whose evidence is suspect as a whole do not count. The counters are volatile: after a restart or SAFE_MODE every
node is confirmed again. Only the result, a node confirmed as bad or recovered, is a durable event. `node_governance.py`
decides what is done about it.

While all nodes of a QECS cluster drift apart, one that is only out of phase must look bad for much longer: stronger
coupling gets the first try. While they are out of lock, it is not confirmed at all.

Source: docs/qecs/model.md sections 3 and 5.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Excuse, Finding, Findings, Verdict
from metrics.observation import Bools, Floats, PerNode, Topology
from state.governor_inputs import Draft, NodeView, known
from state.machine.event import EventKind
from state.nodes.confirmation import Confirmation
from state.nodes.doubts import (
    suspect_nodes,
)
from state.nodes.isolation import IsolationPolicy, lasting_ticks
from state.nodes.usual_gravity import UsualGravity
from state.nodes.workload import has_errors

GONE_TICKS = 20  # length of the gravity field's averages
DRIFT_SPREAD = 1.15  # above it the environment has changed; a detuned cluster leaves the spread of the nodes at 1.0
PULLED_MAX = 2.0  # times the critical gravity, up to which one bad node may raise its healthy peers
DRIFT_TICKS = 60  # how long a drift is remembered, because isolating the worst nodes narrows the spread for a while
DRIFTING_CONFIRM_TICKS = 90  # a trial begins within some 30 ticks of a drift, and takes 50


class BadNodeDetector:
    """Finds the bad nodes and clusters of one plant.

    Attributes:
        nodes, clusters: for how many ticks each has looked bad, calm or clean.
        looking_bad: bool[N], active nodes that look bad in this tick.
        in_storm: bool[N], nodes with a storm among their peers in this tick.
        suspect: bool[N], nodes whose evidence does not count in this tick, because it is suspect as a whole.
        storm: numbers of bad and of assessed nodes if all of them are in a storm, else None.
        assessed_nodes: bool[N], active nodes with trusted evidence in this tick, except those under maintenance.
        drifting: bool[N], nodes that look bad, but have only been out of phase in a drift of all nodes since they do.
    """

    def __init__(self, policy: IsolationPolicy) -> None:
        self._policy = policy
        self._topology = Topology((), (), np.zeros(0, dtype=np.int32))
        self.nodes = Confirmation(0)
        self.clusters = Confirmation(0)
        self.looking_bad = np.zeros(0, dtype=np.bool_)
        self.in_storm = self.suspect = np.zeros(0, dtype=np.bool_)
        self.storm: tuple[int, int] | None = None
        self.assessed_nodes = np.zeros(0, dtype=np.bool_)
        self.drifting = np.zeros(0, dtype=np.bool_)
        self._findings: Findings | None = None
        self._bad_since_s: dict[str, float] = {}  # plant time, by node
        self._drift_ticks = 0
        self._is_out_of_lock = False
        self._may_be_queued: Bools | np.bool_ = np.False_
        self._usual = UsualGravity(policy, 0)

    def count(
        self,
        view: NodeView | None,
        maintained: frozenset[str] = frozenset(),
        *,
        now_s: float = 0.0,
        doubted: bool = False,
        extra_ticks: int = 0,
        drifting: Bools | None = None,
        is_out_of_lock: bool = False,
    ) -> None:
        """Count the tick's evidence.

        Args:
            view: the nodes in this tick; None if the plant shows none.
            maintained: nodes under maintenance, whose evidence does not count.
            now_s: the plant time of the tick.
            doubted: whether something else makes the whole tick suspect.
            extra_ticks: extra ticks before a node is confirmed that began to look bad in a suspect tick.
            drifting: bool[N], nodes that are at most out of phase in a drift of all; None without a drift.
            is_out_of_lock: whether the phases of most nodes slip.
        """
        self._is_out_of_lock = is_out_of_lock
        self.storm, self.assessed_nodes, self._may_be_queued = None, np.zeros(0, dtype=np.bool_), np.False_
        self._findings = None if view is None else view.findings
        if view is None:
            return
        if not self._topology.same_as(view.topology):
            self._update_topology(view)
        self._topology = view.topology
        findings, policy = view.findings, self._policy
        trusted, assessed = findings.trusted, view.assessed()
        if maintained:
            is_counted = ~view.among(maintained)
            trusted, assessed = trusted & is_counted, assessed & is_counted
        self.looking_bad = assessed & findings.above(policy.gravity_critical) & np.isfinite(findings.score)
        self.assessed_nodes = assessed
        by_cluster = findings.separates_clusters
        self.in_storm = suspect_nodes(policy, view.topology, self.looking_bad, assessed, by_cluster=by_cluster)
        if np.count_nonzero(self.in_storm) and not np.count_nonzero(assessed & ~self.in_storm):
            self.storm = (int(np.count_nonzero(self.looking_bad)), self.assessed)
        self.suspect = np.ones_like(self.in_storm) if doubted else self.in_storm
        self.drifting = self.looking_bad & (self.drifting if drifting is None else drifting)
        self._count_nodes(view, trusted, extra_ticks)
        self._note_beginnings(now_s)
        self._count_clusters(view, doubted=doubted or (self.storm is not None and not by_cluster))

    def _count_nodes(self, view: NodeView, trusted: Bools, extra_ticks: int) -> None:
        findings, policy = view.findings, self._policy
        suspect = self.suspect if np.count_nonzero(self.suspect) else None
        clean_below: PerNode = findings.limit(policy.readmit_gravity)
        if findings.sees_isolated:  # then a node returns by its score, and each has its own usual one
            # The averages of a node that has looked bad need some time to fall back.
            is_healthy = self.assessed_nodes & ~self.suspect & ~self.looking_bad & (self.nodes.calm >= GONE_TICKS)
            self._usual.learn(findings.score, is_healthy)
            clean_below = self._usual.clean_below()
        self.nodes.update(
            findings.score,
            trusted,
            critical=findings.limit(policy.gravity_critical),
            clean_below=clean_below,
            suspect=suspect,
            proven=findings.proven_nodes(),
        )
        if suspect is not None:
            unconfirmed = (self.nodes.bad >= 0) & (self.nodes.bad < policy.confirm_ticks)
            if findings.separates_clusters:  # slow peers cast no doubt on the errors of a single server
                fails, cluster_of = has_errors(view, policy.gravity_critical), view.topology.cluster_of
                unconfirmed &= ~(fails & (np.bincount(cluster_of, fails)[cluster_of] == 1))
            self.nodes.delay_confirmation(self.looking_bad & suspect & unconfirmed, extra_ticks)
        if view.held is not None:
            # Evidence from before a node is restored by hand does not count.
            self.nodes.restart(np.flatnonzero(view.held))

    def _count_clusters(self, view: NodeView, *, doubted: bool) -> None:
        """In a drift no cluster looks bad: it moves them apart, and is corrected by healing, not isolation."""
        findings = view.findings
        self._drift_ticks = DRIFT_TICKS if findings.spread >= DRIFT_SPREAD else max(0, self._drift_ticks - 1)
        self.clusters.update(
            np.zeros_like(findings.cluster_score) if self._drift_ticks else findings.cluster_score,
            _clusters_trusted(view),
            critical=findings.limit(self._policy.gravity_critical),
            clean_below=findings.limit(self._policy.readmit_gravity),
            suspect=np.ones(len(view.topology.clusters), dtype=np.bool_) if doubted else None,
        )

    def await_queues(self, ticks: Floats) -> None:
        """In this tick, confirm no node that has looked bad for fewer ticks than a busy period lasts; float64[N]."""
        self._may_be_queued = self.nodes.bad < ticks

    def maybe_queued(self) -> NDArray[np.bool_]:
        """bool[N], nodes that would be confirmed, unless a queue by chance might explain their fault."""
        return np.asarray(self.nodes.confirmed(self._policy.confirm_ticks) & self._may_be_queued)

    @property
    def assessed(self) -> int:
        """How many nodes give trusted evidence in this tick."""
        return int(np.count_nonzero(self.assessed_nodes))

    def confirmed(self) -> NDArray[np.bool_]:
        """bool[N], nodes that have looked bad for long enough, isolated ones among them."""
        return self.nodes.confirmed(self._policy.confirm_ticks) & ~self._may_be_queued & ~self.awaiting_healing()

    def finding(self, index: int) -> Finding:
        """The finding of the node at this index in the latest tick; a suspect one is bad once it is confirmed."""
        if self._findings is None:
            return Finding(verdict=Verdict.NO_DATA)
        finding = self._findings.finding(index, self._policy.gravity_critical)
        if finding.verdict is not Verdict.SUSPECT:
            return finding
        return replace(
            finding,
            verdict=Verdict.BAD if self.confirmed()[index] else Verdict.SUSPECT,
            since_s=self._bad_since_s.get(self._topology.nodes[index]),
            excuse=Excuse.DRIFT if self.awaiting_healing()[index] else finding.excuse,
        )

    def awaiting_healing(self) -> NDArray[np.bool_]:
        """bool[N], drifting nodes that are not confirmed yet, since a trial of the couplings may bring them back."""
        return np.asarray(self.drifting & (self._is_out_of_lock | (self.nodes.bad < DRIFTING_CONFIRM_TICKS)))

    def clean_below(self, index: int) -> float:
        """The score that users see, below which the node at this index counts as clean."""
        return float(self._usual.clean_below()[index])

    def confirmed_clusters(self) -> NDArray[np.intp]:
        """Indices of the clusters that have looked bad for long enough."""
        return self.clusters.confirmed(self._policy.confirm_ticks).nonzero()[0]

    def record(self, draft: Draft, view: NodeView, tick_s: float) -> None:
        """Record new bad nodes, the worst first, and those that have recovered; a tick lasts `tick_s`."""
        topology, findings = view.topology, view.findings
        (nodes,) = (self.confirmed() & view.active).nonzero()
        if nodes.size:
            nodes = nodes[np.argsort(-findings.score[nodes], kind="stable")]
        for index in nodes.tolist():
            if topology.nodes[index] not in draft.state.wells:
                draft.record(
                    EventKind.GRAVITY_WELL_CONFIRMED,
                    subject=topology.nodes[index],
                    gravity=findings.shown_score(index),
                    components=findings.parts(index),
                    ticks=int(self.nodes.bad[index]),
                    finding=self.finding(index).to_json(),
                    **known(reason=findings.reason(index)),
                )
        for index in self.confirmed_clusters().tolist():
            if topology.clusters[index] not in draft.state.wells:
                draft.record(
                    EventKind.GRAVITY_WELL_CONFIRMED,
                    subject=topology.clusters[index],
                    gravity=findings.shown_cluster_score(index),
                    components={},
                    ticks=int(self.clusters.bad[index]),
                    **known(reason=findings.cluster_reason(index), signal=findings.cluster_signal(index) or None),
                )
        for subject in sorted(draft.state.wells):
            if self._has_recovered(subject, view, lasting_ticks(GONE_TICKS, tick_s)):
                draft.record(EventKind.GRAVITY_WELL_GONE, subject=subject)

    def restart(self) -> None:
        """Reset all counters, so that every node and cluster must be confirmed again."""
        self.nodes.restart()
        self.clusters.restart()

    def restart_node(self, index: int) -> None:
        """Reset the counters of one node."""
        self.nodes.restart(np.array([index]))

    def confirm_again(self, view: NodeView, cluster: int, keep_above: float) -> None:
        """Reset the counters of a cluster's nodes, except those above the setting `keep_above`."""
        resettable = ~view.findings.above(keep_above)
        self.nodes.restart(np.flatnonzero(resettable & (view.topology.cluster_of == cluster)))

    def _note_beginnings(self, now_s: float) -> None:
        """Note since when each node has looked bad; a tick without evidence is no break."""
        nodes, since_s = self._topology.nodes, self._bad_since_s
        looks_bad = (self.looking_bad | self.nodes.bad.astype(np.bool_)).nonzero()[0].tolist()
        self._bad_since_s = {nodes[index]: since_s.get(nodes[index], now_s) for index in looks_bad}

    def _update_topology(self, view: NodeView) -> None:
        """Adapt to a change of membership: remaining nodes keep their counters, new ones start at 0.

        If a node that looked bad has left, the others of its cluster are confirmed again, as after an isolation.
        """
        before, current = self._topology, view.topology
        clusters_left = {
            before.clusters[before.cluster_of[index]]
            for index in np.flatnonzero(self.nodes.bad).tolist()
            if before.nodes[index] not in current.index
        }
        self.nodes = self.nodes.moved_to(before.nodes, current.nodes)
        self._usual = self._usual.moved_to(before.nodes, current.nodes)
        self.drifting = view.among([before.nodes[index] for index in np.flatnonzero(self.drifting).tolist()])
        self.clusters = self.clusters.moved_to(before.clusters, current.clusters)
        for cluster in clusters_left.intersection(current.clusters):
            self.confirm_again(view, current.clusters.index(cluster), PULLED_MAX * self._policy.gravity_critical)

    def _has_recovered(self, subject: str, view: NodeView, ticks: int) -> bool:
        """Whether a bad node is isolated or has been calm for long enough.

        If a node and a cluster share a name, both must have recovered.
        """
        index, clusters = view.topology.index.get(subject), view.topology.clusters
        if index is not None and view.active[index] and int(self.nodes.calm[index]) < ticks:
            return False
        return subject not in clusters or int(self.clusters.calm[clusters.index(subject)]) >= ticks


def _clusters_trusted(view: NodeView) -> NDArray[np.bool_]:
    """bool[M]: clusters that the tick judges; by default those with trusted evidence of half of their active nodes."""
    if (judged := view.findings.judged_clusters()) is not None:
        return judged
    topology = view.topology
    bins = len(topology.clusters)
    present = np.bincount(topology.cluster_of[view.active], minlength=bins)
    trusted = np.bincount(topology.cluster_of[view.assessed()], minlength=bins)
    has_evidence: NDArray[np.bool_] = (trusted > 0) & (2 * trusted >= present)
    return has_evidence
