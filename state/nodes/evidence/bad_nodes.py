"""Confirms that a node or cluster is bad once it has been clearly worse than its peers for several ticks in a row.

This module only debounces: it counts consecutive ticks above a threshold. `metrics/` has already given each node its
outlier score, the *gravity*, and `node_governance.py` decides what to do about a confirmed one. Behind a load balancer,
a node is a server and a cluster is a group of peers.

A tick does not count if the measurements themselves are in doubt. That happens in a *storm*, when most nodes look bad
at the same time. The counters are kept in memory only, so every node must be confirmed again after a restart or
SAFE_MODE. The journal records just the results: that a node was confirmed, and that it has recovered.

When all nodes of a QECS cluster drift apart, stronger coupling is a better remedy than isolation. So a node that is
only out of phase must then look bad for much longer. It is not confirmed at all while it serves as well as its peers,
or while the phases of most nodes slip.

Source: docs/reference/model.md sections 3 and 5.
"""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Excuse, Finding, Findings, Verdict
from metrics.observation import Bools, Floats, PerNode, Topology, columns_of
from state.governor_inputs import Draft, NodeView
from state.machine import event_fields as ev
from state.nodes.evidence.confirmation import Confirmation
from state.nodes.evidence.doubts import suspect_nodes
from state.nodes.evidence.usual_gravity import UsualGravity
from state.nodes.evidence.workload import has_errors
from state.nodes.isolation import IsolationPolicy, lasting_ticks

# A node has recovered after this many ticks without looking bad. Gravity is averaged over the same time.
GONE_TICKS = 20
# A wider spread of the nodes means that the environment has changed. One detuned cluster leaves the spread at 1.0.
DRIFT_SPREAD = 1.15
# One bad node can raise the gravity of its healthy peers up to this multiple of the critical gravity.
PULLED_MAX = 2.0
DRIFT_TICKS = 60  # how long a drift is remembered, because isolating the worst nodes narrows the spread for a while
DRIFTING_CONFIRM_TICKS = 90  # ticks to confirm a drifting node: a trial begins within some 30 ticks, and takes 50
LASTING_DRIFT_TICKS = 20  # ticks from which a drift counts as lasting; a new bad node can look like one for less
BACK_IN_STEP_SHARE = 0.5  # below this share of the critical gravity, a drift has left no trace on a node


class BadNodeDetector:
    """Finds the bad nodes and clusters of one plant.

    Attributes:
        nodes, clusters: for how many ticks each has looked bad, calm or clean.
        looking_bad: bool[N], active nodes that look bad in this tick.
        in_storm: bool[N], nodes that are part of a storm in this tick.
        doubted: bool[N], nodes whose evidence does not count in this tick, because of a storm or doubted sensors.
        storm: the number of bad nodes and the number of assessed nodes if a storm covers them all, otherwise None.
        assessed_nodes: bool[N], active nodes with trusted evidence in this tick, except those under maintenance.
        drifting: bool[N], nodes that look bad only because they are out of phase while all nodes drift apart.
    """

    def __init__(self, policy: IsolationPolicy) -> None:
        self._policy = policy
        self._topology = Topology((), (), np.zeros(0, dtype=np.int32))
        self.nodes = Confirmation(0)
        self.clusters = Confirmation(0)
        self.looking_bad = np.zeros(0, dtype=np.bool_)
        self.in_storm = np.zeros(0, dtype=np.bool_)
        self.doubted = np.zeros(0, dtype=np.bool_)
        self.storm: tuple[int, int] | None = None
        self.assessed_nodes = np.zeros(0, dtype=np.bool_)
        self.drifting = np.zeros(0, dtype=np.bool_)
        self._drifted_ticks: Floats = np.zeros(0)  # in drifts, since each node was last in step with its peers
        self._findings: Findings | None = None
        self._bad_since_s: dict[str, float] = {}  # plant time, by node
        self._drift_ticks_left = 0
        self._may_keep_drifting = np.zeros(0, dtype=np.bool_)  # nodes that may drift for any length of time
        self._may_be_queued: Bools | np.bool_ = np.False_
        self._usual_gravity = UsualGravity(policy, 0)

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
        """Update the counters with the findings of one tick.

        Args:
            view: the nodes in this tick; None if the plant shows none.
            maintained: nodes under maintenance, whose evidence does not count.
            now_s: the plant time of the tick.
            doubted: whether the caller distrusts all measurements of this tick.
            extra_ticks: how much longer a confirmation takes if the node began to look bad in a doubted tick.
            drifting: bool[N], nodes with no fault other than their phase; None unless all nodes drift apart.
            is_out_of_lock: whether the phases of most nodes slip.
        """
        self.storm = None
        self.assessed_nodes = np.zeros(0, dtype=np.bool_)
        self._may_be_queued = np.False_
        self._findings = None if view is None else view.findings
        if view is None:
            return
        if not self._topology.same_as(view.topology):
            self._update_topology(view)
        self._topology = view.topology
        findings = view.findings
        policy = self._policy
        trusted = findings.trusted
        assessed = view.assessed()
        if maintained:
            is_counted = ~view.among(maintained)
            trusted = trusted & is_counted
            assessed = assessed & is_counted
        self.looking_bad = assessed & findings.above(policy.gravity_critical) & np.isfinite(findings.score)
        self.assessed_nodes = assessed
        by_cluster = findings.separates_clusters
        self.in_storm = suspect_nodes(policy, view.topology, self.looking_bad, assessed, by_cluster=by_cluster)
        is_everywhere = np.count_nonzero(self.in_storm) and not np.count_nonzero(assessed & ~self.in_storm)
        # A service without requests has no storm, and must be governed as soon as it gets some.
        if is_everywhere and len(np.unique(view.topology.service_of[self.in_storm])) == len(view.topology.services):
            self.storm = (int(np.count_nonzero(self.looking_bad)), self.assessed)
        self.doubted = np.ones_like(self.in_storm) if doubted else self.in_storm
        self._note_drifting(view, drifting, is_out_of_lock=is_out_of_lock)
        self._count_nodes(view, trusted, extra_ticks)
        self._note_bad_since(now_s)
        are_clusters_doubted = doubted or (self.storm is not None and not by_cluster)
        self._count_clusters(view, doubted=are_clusters_doubted)

    def _note_drifting(self, view: NodeView, drifting: Bools | None, *, is_out_of_lock: bool) -> None:
        """Note which nodes look bad because of a drift.

        A drift can leave a node apart from its peers, so that it crosses the critical gravity later by chance. That is
        still the same deviation, until the node has been back in step or serves worse than they do.
        """
        serves_well = view.findings.serving_as_peers()
        if drifting is None:
            is_left_apart = (self._drifted_ticks >= LASTING_DRIFT_TICKS) & serves_well
            drifting = self.drifting | is_left_apart
        else:
            self._drifted_ticks += drifting
        self.drifting = self.looking_bad & drifting
        self._drifted_ticks[self.drifting] = LASTING_DRIFT_TICKS
        is_out_of_step = view.findings.above(BACK_IN_STEP_SHARE * self._policy.gravity_critical)
        self._drifted_ticks *= is_out_of_step  # a node that is back in step starts again at 0
        self._may_keep_drifting = serves_well | is_out_of_lock

    def _count_nodes(self, view: NodeView, trusted: Bools, extra_ticks: int) -> None:
        """Update the counters of the nodes. A node that begins to look bad in a doubted tick needs `extra_ticks`."""
        findings = view.findings
        policy = self._policy
        suspect = self.doubted if np.count_nonzero(self.doubted) else None
        clean_below: PerNode = findings.limit(policy.readmit_gravity)
        if findings.sees_isolated:  # an isolated node is still measured, and returns when its score is as usual
            # The averages of a node that has looked bad need some time to fall back.
            is_healthy = self.assessed_nodes & ~self.doubted & ~self.looking_bad & (self.nodes.calm >= GONE_TICKS)
            self._usual_gravity.learn(findings.score, is_healthy)
            clean_below = self._usual_gravity.clean_below()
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
                fails = has_errors(view, policy.gravity_critical)
                cluster_of = view.topology.cluster_of
                fails_alone = fails & (np.bincount(cluster_of, fails)[cluster_of] == 1)
                unconfirmed &= ~fails_alone
            self.nodes.delay_confirmation(self.looking_bad & suspect & unconfirmed, extra_ticks)
        if view.held is not None and np.count_nonzero(view.held):
            # Evidence from before a node is restored by hand does not count.
            self.nodes.restart(np.flatnonzero(view.held))

    def _count_clusters(self, view: NodeView, *, doubted: bool) -> None:
        """Update the counters of the clusters.

        No cluster counts as bad during a drift. A drift moves all clusters apart, and needs healing, not isolation.
        """
        findings = view.findings
        self._drift_ticks_left = DRIFT_TICKS if findings.spread >= DRIFT_SPREAD else max(0, self._drift_ticks_left - 1)
        self.clusters.update(
            np.zeros_like(findings.cluster_score) if self._drift_ticks_left else findings.cluster_score,
            _clusters_trusted(view),
            critical=findings.limit(self._policy.gravity_critical),
            clean_below=findings.limit(self._policy.readmit_gravity),
            suspect=np.ones(len(view.topology.clusters), dtype=np.bool_) if doubted else None,
        )

    def await_queues(self, ticks: Floats) -> None:
        """Delay the confirmation of nodes that may only have a temporary queue. This applies to the current tick.

        `ticks` is float64[N], and says how long such a queue can last at each node.
        """
        self._may_be_queued = self.nodes.bad < ticks

    def maybe_queued(self) -> NDArray[np.bool_]:
        """Return bool[N], the nodes that are unconfirmed only because a temporary queue could explain their fault."""
        return np.asarray(self.nodes.confirmed(self._policy.confirm_ticks) & self._may_be_queued)

    @property
    def assessed(self) -> int:
        """How many nodes give trusted evidence in this tick."""
        return int(np.count_nonzero(self.assessed_nodes))

    def confirmed(self) -> NDArray[np.bool_]:
        """Return bool[N], the nodes that have looked bad for long enough. This includes isolated nodes."""
        return self.nodes.confirmed(self._policy.confirm_ticks) & ~self._may_be_queued & ~self.awaiting_healing()

    def finding(self, index: int) -> Finding:
        """Return the latest finding about the node at this index, with the verdict BAD if it is confirmed."""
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
        """Return bool[N], the drifting nodes that stay unconfirmed because stronger couplings may bring them back."""
        return np.asarray(self.drifting & (self._may_keep_drifting | (self.nodes.bad < DRIFTING_CONFIRM_TICKS)))

    def clean_below(self, index: int) -> float:
        """Return the score below which the node at this index counts as healthy, on the scale that users see."""
        return float(self._usual_gravity.clean_below()[index])

    def confirmed_clusters(self) -> NDArray[np.intp]:
        """Return the indices of the clusters that have looked bad for long enough."""
        return self.clusters.confirmed(self._policy.confirm_ticks).nonzero()[0]

    def record(self, draft: Draft, view: NodeView, tick_s: float) -> None:
        """Record new bad nodes, the worst first, and those that have recovered; a tick lasts `tick_s`."""
        topology = view.topology
        findings = view.findings
        (nodes,) = (self.confirmed() & view.active).nonzero()
        if nodes.size:
            nodes = nodes[np.argsort(-findings.score[nodes], kind="stable")]
        for index in nodes.tolist():
            if topology.nodes[index] not in draft.state.wells:
                draft.record(
                    ev.GravityWellConfirmed,
                    subject=topology.nodes[index],
                    gravity=findings.shown_score(index),
                    components=findings.parts(index),
                    ticks=int(self.nodes.bad[index]),
                    finding=self.finding(index).to_json(),
                    reason=findings.reason(index),
                    service=_unnamed_service(topology, index),
                )
        for index in self.confirmed_clusters().tolist():
            if topology.clusters[index] not in draft.state.wells:
                draft.record(
                    ev.GravityWellConfirmed,
                    subject=topology.clusters[index],
                    gravity=findings.shown_cluster_score(index),
                    components={},
                    ticks=int(self.clusters.bad[index]),
                    reason=findings.cluster_reason(index),
                    signal=findings.cluster_signal(index) or None,
                )
        for subject in sorted(draft.state.wells):
            if self._has_recovered(subject, view, lasting_ticks(GONE_TICKS, tick_s)):
                draft.record(ev.GravityWellGone, subject=subject)

    def restart(self) -> None:
        """Reset all counters, so that every node and cluster must be confirmed again."""
        self.nodes.restart()
        self.clusters.restart()

    def restart_node(self, index: int) -> None:
        """Reset the counters of one node."""
        self.nodes.restart(np.array([index]))

    def confirm_again(self, view: NodeView, cluster: int, keep_above: float) -> None:
        """Reset the counters of a cluster's nodes. A node with a gravity above `keep_above` keeps its counters."""
        resettable = ~view.findings.above(keep_above)
        self.nodes.restart(np.flatnonzero(resettable & (view.topology.cluster_of == cluster)))

    def _note_bad_since(self, now_s: float) -> None:
        """Remember when each node began to look bad. A tick without evidence does not reset that time."""
        nodes = self._topology.nodes
        since_s = self._bad_since_s
        looks_bad = (self.looking_bad | self.nodes.bad.astype(np.bool_)).nonzero()[0].tolist()
        self._bad_since_s = {nodes[index]: since_s.get(nodes[index], now_s) for index in looks_bad}

    def _update_topology(self, view: NodeView) -> None:
        """Adapt to a change of membership: remaining nodes keep their counters, new ones start at 0.

        If a node that looked bad has left, the others of its cluster are confirmed again, as after an isolation.
        """
        before = self._topology
        current = view.topology
        clusters_left = set()
        for index in np.flatnonzero(self.nodes.bad).tolist():
            if before.nodes[index] not in current.index:
                clusters_left.add(before.clusters[before.cluster_of[index]])
        self.nodes = self.nodes.moved_to(before.nodes, current.nodes)
        self._usual_gravity = self._usual_gravity.moved_to(before.nodes, current.nodes)
        self.drifting = view.among([before.nodes[index] for index in np.flatnonzero(self.drifting).tolist()])
        self._drifted_ticks = np.nan_to_num(columns_of(self._drifted_ticks[None], before.nodes, current.nodes)[0])
        self.clusters = self.clusters.moved_to(before.clusters, current.clusters)
        for cluster in clusters_left.intersection(current.clusters):
            self.confirm_again(view, current.clusters.index(cluster), PULLED_MAX * self._policy.gravity_critical)

    def _has_recovered(self, subject: str, view: NodeView, ticks: int) -> bool:
        """Whether a bad node is isolated or has been calm for long enough.

        If a node and a cluster share a name, both must have recovered.
        """
        index = view.topology.index.get(subject)
        clusters = view.topology.clusters
        is_in_service = index is not None and view.active[index]
        if is_in_service and int(self.nodes.calm[index]) < ticks:
            return False
        return subject not in clusters or int(self.clusters.calm[clusters.index(subject)]) >= ticks


def _clusters_trusted(view: NodeView) -> NDArray[np.bool_]:
    """Return bool[M], the clusters that can be judged in this tick.

    Unless the findings list them, a cluster needs trusted evidence from at least half of its active nodes.
    """
    is_judged = view.findings.judged_clusters()
    if is_judged is not None:
        return is_judged
    topology = view.topology
    bins = len(topology.clusters)
    present = np.bincount(topology.cluster_of[view.active], minlength=bins)
    trusted = np.bincount(topology.cluster_of[view.assessed()], minlength=bins)
    has_evidence: NDArray[np.bool_] = (trusted > 0) & (2 * trusted >= present)
    return has_evidence


def _unnamed_service(topology: Topology, index: int) -> str | None:
    """The service of a server that is not named after it, such as a pod. Reports need it once the server has left."""
    service = topology.short_name(int(topology.service_of[index]))
    is_named_after_service = topology.nodes[index].startswith(f"{service}/")
    return service if service and not is_named_after_service else None
