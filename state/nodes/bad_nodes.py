"""Confirms which nodes and clusters are bad: far worse than their peers for several ticks in a row.

Ticks whose evidence is suspect as a whole do not count. The counters are volatile: after a restart or SAFE_MODE every
node is confirmed again. Only the result, a node confirmed as bad or recovered, is a durable event. `node_governance.py`
decides what is done about it.

While all nodes of a QECS cluster drift apart, one that is only out of phase must look bad for much longer: stronger
coupling gets the first try.

Source: docs/model.md sections 3 and 5.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Excuse, Finding, Findings, Verdict
from metrics.gravity.node_comparison import NO_FLEET, SILENT_TICKS, FieldReading, in_both
from metrics.observation import Floats, Topology
from state.governor_inputs import Draft, NodeView, known
from state.machine.event import EventKind
from state.nodes.isolation import ROUNDING, IsolationPolicy, lasting_ticks
from state.nodes.usual_gravity import UsualGravity

# Counts for how many consecutive ticks each node has looked bad, or clean.
#
# Only ticks with trusted evidence count. During untrusted ticks the counters keep their values, and after
# `PATIENCE_TICKS` of them in a row they are reset, because "consecutive" must not span a blackout. The counters are
# volatile on purpose: after a restart every node must be confirmed again.
#
# Evidence that is suspect as a whole leaves the counters unchanged. A node that began to look bad in such a tick needs
# extra ticks before its confirmation begins; its count is negative until then.


PATIENCE_TICKS = SILENT_TICKS
PROVEN_TICKS = 3  # that a proven fault counts for: all that the default requires, and a part of a longer confirmation


class Confirmation:
    """Counters of consecutive bad and clean ticks, vectorised over any number of subjects.

    Attributes:
        bad: int32[n], ticks in a row above the critical value; negative while extra ticks are required first.
        calm: int32[n], ticks in a row not above the critical value.
        clean: int32[n], ticks in a row below the re-admission value.
    """

    def __init__(self, subjects: int, *, critical: float, clean_below: float) -> None:
        self._critical = critical
        self._clean_below = clean_below
        self._counts: NDArray[np.int32] = np.zeros((3, subjects), dtype=np.int32)
        self.bad, self.calm, self.clean = self._counts  # its rows, which change with it
        self._blind: NDArray[np.int32] = np.zeros(subjects, dtype=np.int32)
        self._bad_now: NDArray[np.bool_] = np.zeros(subjects, dtype=np.bool_)

    def update(
        self,
        value: Floats,
        trusted: NDArray[np.bool_],
        *,
        suspect: NDArray[np.bool_] | None = None,
        proven: NDArray[np.bool_] | None = None,
        clean_below: Floats | None = None,
    ) -> NDArray[np.bool_]:
        """Count one tick; returns where it looked bad.

        Args:
            value: float64[n], |g|; NaN and infinity are never trusted.
            trusted: bool[n].
            suspect: bool[n], subjects whose counters stay unchanged in this tick; None if there are none.
            proven: bool[n], subjects whose fault has lasted before this tick, if they look bad; None if there are none.
            clean_below: float64[n], each subject's own re-admission value; None for the common one.
        """
        valid = trusted & np.isfinite(value)
        bad = valid & (value > self._critical)
        clean = valid & (value < (self._clean_below if clean_below is None else clean_below))
        increments = np.array((bad, valid ^ bad, clean), dtype=np.int32)
        if suspect is not None:
            saved_counts = self._counts[:, suspect], self._blind[suspect]
        self._counts += increments
        if np.count_nonzero(valid) == len(valid):  # nearly always
            self._blind.fill(0)
            self._counts *= increments
        else:
            self._blind += 1
            self._blind *= ~valid
            self._counts *= (self._blind <= PATIENCE_TICKS) & (increments | ~valid)
        if proven is not None:
            self.bad[proven & bad & (self.bad > 0) & (self.bad < PROVEN_TICKS)] = PROVEN_TICKS
        self._bad_now = bad
        if suspect is not None:
            self._counts[:, suspect], self._blind[suspect] = saved_counts
            self._bad_now = bad & ~suspect
        return bad

    def delay_confirmation(self, subjects: NDArray[np.bool_], ticks: int) -> None:
        """Require `ticks` extra bad ticks of the given subjects before their confirmation begins."""
        self.bad[subjects] = -ticks

    def moved_to(self, before: Sequence[str], now: Sequence[str]) -> Confirmation:
        """Counters for the subjects `now` instead of `before`: remaining ones keep theirs, new ones start at 0."""
        moved = Confirmation(len(now), critical=self._critical, clean_below=self._clean_below)
        source, target = in_both(before, now)
        moved._counts[:, target] = self._counts[:, source]
        moved._blind[target] = self._blind[source]
        return moved

    def confirmed(self, ticks: int) -> NDArray[np.bool_]:
        """bool[n], bad for at least `ticks` ticks in a row including the latest; stale evidence confirms nothing."""
        confirmed: NDArray[np.bool_] = self._bad_now & (self.bad >= ticks)
        return confirmed

    def restart(self, subjects: NDArray[np.intp] | None = None) -> None:
        """Reset the counters of the given subjects, or of all; required extra ticks remain."""
        chosen = slice(None) if subjects is None else subjects
        self.bad[chosen] = np.minimum(self.bad[chosen], 0)
        self._counts[1:, chosen] = 0
        self._blind[chosen] = 0


# Detects evidence that is suspect as a whole, and decides when it is a reason for SAFE_MODE and when it has cleared.
#
# A tick is suspect if too many nodes look bad together for all of them to be bad (a storm), or if the quality of
# service contradicts the phase sensors. No node is judged by such a tick. If nodes are compared only within their
# cluster, as in a fleet, a storm in one cluster does not affect the others; the remaining nodes of the service are then
# checked as a whole. The number of suspect ticks before SAFE_MODE is a setting. SAFE_MODE ends after enough clear
# evidence, which need not be free of noise.
#
# A clear tick cancels a suspect one, both before and during SAFE_MODE: suspect ticks that are too rare to start it
# cannot prolong it either.
#
# Source: the rule for storms follows Kubernetes' node-lifecycle controller.


Bools = NDArray[np.bool_]

BAD_MIN = 2  # nodes: a single bad one is no storm, however small its cluster
LOOKS_MIN = 4  # fewest clear ticks that end a doubt, however long they are


class EvidenceDoubts:
    """The doubts about the evidence on one plant; volatile."""

    def __init__(self, policy: IsolationPolicy) -> None:
        self._policy = policy
        self.restart()

    def restart(self) -> None:
        """Reset the counters; SAFE_MODE still needs the whole clear time to end."""
        self._storm = self._sensors = 0  # suspect ticks minus the clear ones since
        self._clear_s = 0.0
        self._suspect = False  # the latest tick

    def count(self, tick_s: float, *, storm: bool, sensors: bool, has_evidence: bool) -> None:
        """Count the tick.

        Args:
            tick_s: its length.
            storm: whether too many nodes look bad together.
            sensors: whether the quality of service contradicts the phase sensors.
            has_evidence: whether any node had evidence; a tick without evidence is not clear.
        """
        policy, suspect = self._policy, storm or sensors or not has_evidence
        self._storm = _moved(self._storm, policy.confirm_ticks, suspect=storm)
        self._sensors = _moved(self._sensors, policy.doubt_ticks, suspect=sensors)
        self._suspect = suspect
        clear_s = self._clear_s + (-1 if suspect else 1) * self._counted_s(tick_s)
        self._clear_s = min(policy.storm_cooldown_s, max(0.0, clear_s))

    def restart_clear_time(self) -> None:
        """Require the whole clear time from now on, since SAFE_MODE begins."""
        self._clear_s = 0.0

    @property
    def storm_confirmed(self) -> bool:
        """Whether a storm has lasted long enough for SAFE_MODE."""
        return self._storm >= self._policy.confirm_ticks

    @property
    def sensors_confirmed(self) -> bool:
        """Whether the phase sensors have been contradicted long enough for SAFE_MODE."""
        return self._sensors >= self._policy.doubt_ticks

    @property
    def has_cleared(self) -> bool:
        """Whether there has been enough clear evidence to leave SAFE_MODE."""
        return not self._suspect and self._clear_s >= self._policy.storm_cooldown_s

    def extra_ticks(self, tick_s: float) -> int:
        """Extra ticks of this length that a node must look bad if it began to do so in a suspect tick."""
        return math.ceil(self._policy.storm_cooldown_s / self._counted_s(tick_s))

    def _counted_s(self, tick_s: float) -> float:
        """The clear time that a tick of this length counts for."""
        return min(tick_s, self._policy.storm_cooldown_s / LOOKS_MIN) or 1.0


def suspect_nodes(policy: IsolationPolicy, topology: Topology, bad: Bools, assessed: Bools) -> Bools:
    """bool[N], nodes whose evidence does not count in this tick, because there is a storm among their peers.

    Args:
        policy: the share of bad nodes that makes a storm, and which nodes are peers.
        topology: which nodes there are.
        bad: bool[N], nodes that look bad.
        assessed: bool[N], nodes with evidence in this tick.
    """
    suspect = np.zeros(len(bad), dtype=np.bool_)
    if np.count_nonzero(bad) < BAD_MIN:
        return suspect
    if policy.storm_by_cluster:
        clusters = len(topology.clusters)
        all_here = np.bincount(topology.cluster_of[assessed], minlength=clusters)
        bad_here = np.bincount(topology.cluster_of[bad], minlength=clusters)
        storms = (bad_here >= BAD_MIN) & (bad_here >= policy.storm_fraction * all_here - ROUNDING)
        suspect |= storms[topology.cluster_of]
    remaining, services = assessed & ~suspect, len(topology.services)
    all_there = np.bincount(topology.service_of[remaining], minlength=services)
    bad_there = np.bincount(topology.service_of[bad & remaining], minlength=services)
    storms = (all_there >= policy.evidence_nodes_min) & (bad_there >= policy.storm_fraction * all_there - ROUNDING)
    return np.asarray(suspect | storms[topology.service_of])


def _moved(level: int, ticks: int, *, suspect: bool) -> int:
    return min(ticks, level + 1) if suspect else max(0, level - 1)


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
        self.nodes = Confirmation(0, critical=policy.gravity_critical, clean_below=policy.readmit_gravity)
        self.clusters = Confirmation(0, critical=policy.gravity_critical, clean_below=policy.readmit_gravity)
        self.looking_bad = np.zeros(0, dtype=np.bool_)
        self.in_storm = self.suspect = np.zeros(0, dtype=np.bool_)
        self.storm: tuple[int, int] | None = None
        self.assessed_nodes = np.zeros(0, dtype=np.bool_)
        self.drifting = np.zeros(0, dtype=np.bool_)
        self._findings: Findings | None = None
        self._bad_since_s: dict[str, float] = {}  # plant time, by node
        self._drift_ticks = 0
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
    ) -> None:
        """Count the tick's evidence.

        Args:
            view: the nodes in this tick; None if the plant shows none.
            maintained: nodes under maintenance, whose evidence does not count.
            now_s: the plant time of the tick.
            doubted: whether something else makes the whole tick suspect.
            extra_ticks: extra ticks before a node is confirmed that began to look bad in a suspect tick.
            drifting: bool[N], nodes that are at most out of phase in a drift of all; None without a drift.
        """
        self.storm, self.assessed_nodes, self._may_be_queued = None, np.zeros(0, dtype=np.bool_), np.False_
        self._findings = None if view is None else view.reading
        if view is None:
            return
        if not self._topology.same_as(view.topology):
            self._update_topology(view)
        self._topology = view.topology
        gravity, trusted, assessed = view.reading.gravity, view.reading.trusted, view.assessed()
        if maintained:
            indices = [view.topology.index[node] for node in maintained if node in view.topology.index]
            trusted, assessed = trusted.copy(), assessed.copy()
            trusted[indices] = assessed[indices] = False
        self.looking_bad = assessed & (gravity > self._policy.gravity_critical) & np.isfinite(gravity)
        self.assessed_nodes = assessed
        self.in_storm = self.suspect = suspect_nodes(self._policy, view.topology, self.looking_bad, assessed)
        if np.count_nonzero(self.in_storm) and not np.count_nonzero(assessed & ~self.in_storm):
            self.storm = (int(np.count_nonzero(self.looking_bad)), self.assessed)
        if doubted:
            self.suspect = np.ones_like(self.suspect)
        suspect = self.suspect if np.count_nonzero(self.suspect) else None
        clean_below = None
        if view.reading.signals is NO_FLEET:
            # The averages of a node that has looked bad need some time to fall back.
            self._usual.learn(gravity, assessed & ~self.suspect & ~self.looking_bad & (self.nodes.calm >= GONE_TICKS))
            clean_below = self._usual.clean_below()
            self.drifting = self.looking_bad & (self.drifting if drifting is None else drifting)
        self.nodes.update(gravity, trusted, suspect=suspect, proven=view.reading.proven, clean_below=clean_below)
        if suspect is not None:
            unconfirmed = (self.nodes.bad >= 0) & (self.nodes.bad < self._policy.confirm_ticks)
            self.nodes.delay_confirmation(self.looking_bad & suspect & unconfirmed, extra_ticks)
        self._note_beginnings(now_s)
        if view.held is not None:
            # Evidence from before a node is restored by hand does not count.
            self.nodes.restart(np.flatnonzero(view.held))
        self._drift_ticks = DRIFT_TICKS if view.reading.spread >= DRIFT_SPREAD else max(0, self._drift_ticks - 1)
        doubted = doubted or (self.storm is not None and not self._policy.storm_by_cluster)
        self.clusters.update(
            self._cluster_gravity(view.reading),
            _clusters_trusted(view),
            suspect=np.ones(len(view.topology.clusters), dtype=np.bool_) if doubted else None,
        )

    def await_queues(self, ticks: Floats) -> None:
        """In this tick, confirm no node that has looked bad for fewer ticks than a busy period lasts; float64[N]."""
        self._may_be_queued = self.nodes.bad < ticks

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
        return np.asarray(self.drifting & (self.nodes.bad < DRIFTING_CONFIRM_TICKS))

    def clean_below(self, index: int) -> float:
        """The |g| below which the node at this index counts as clean."""
        return float(self._usual.clean_below()[index])

    def confirmed_clusters(self) -> NDArray[np.intp]:
        """Indices of the clusters that have looked bad for long enough."""
        return self.clusters.confirmed(self._policy.confirm_ticks).nonzero()[0]

    def record(self, draft: Draft, view: NodeView, tick_s: float) -> None:
        """Record new bad nodes, the worst first, and those that have recovered; a tick lasts `tick_s`."""
        topology, reading = view.topology, view.reading
        (nodes,) = (self.confirmed() & view.active).nonzero()
        if nodes.size:
            nodes = nodes[np.argsort(-reading.gravity[nodes], kind="stable")]
        for index in nodes.tolist():
            if topology.nodes[index] in draft.state.wells:
                continue
            ticks, gravity = int(self.nodes.bad[index]), float(reading.gravity[index])
            _confirm(draft, topology.nodes[index], gravity, ticks, reading.parts(index), reading.reason(index))
        for index in self.confirmed_clusters():
            ticks, gravity = int(self.clusters.bad[index]), float(reading.cluster_gravity[index])
            _confirm(draft, topology.clusters[index], gravity, ticks, {}, reading.cluster_reason(int(index)))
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
        """Reset the counters of a cluster's nodes, except those with |g| above `keep_above`."""
        resettable = ~(view.reading.gravity > keep_above)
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

    def _cluster_gravity(self, reading: FieldReading) -> Floats:
        """float64[M], |g_c|; 0 in a drift, which moves clusters apart and is corrected by healing, not isolation."""
        return np.zeros_like(reading.cluster_gravity) if self._drift_ticks else reading.cluster_gravity

    def _has_recovered(self, subject: str, view: NodeView, ticks: int) -> bool:
        """Whether a bad node is isolated or has been calm for long enough.

        If a node and a cluster share a name, both must have recovered.
        """
        index, clusters = view.topology.index.get(subject), view.topology.clusters
        if index is not None and view.active[index] and int(self.nodes.calm[index]) < ticks:
            return False
        return subject not in clusters or int(self.clusters.calm[clusters.index(subject)]) >= ticks


def _confirm(
    draft: Draft, subject: str, gravity: float, ticks: int, components: dict[str, float], reason: str | None = None
) -> None:
    if subject not in draft.state.wells:
        figures = {"gravity": gravity, "components": components, "ticks": ticks}
        draft.record(EventKind.GRAVITY_WELL_CONFIRMED, subject=subject, **figures, **known(reason=reason))


def _clusters_trusted(view: NodeView) -> NDArray[np.bool_]:
    """bool[M]: clusters that the tick judges; by default those with trusted evidence of half of their active nodes."""
    if view.reading.clusters_judged is not None:
        return view.reading.clusters_judged
    topology = view.topology
    bins = len(topology.clusters)
    present = np.bincount(topology.cluster_of[view.active], minlength=bins)
    trusted = np.bincount(topology.cluster_of[view.assessed()], minlength=bins)
    has_evidence: NDArray[np.bool_] = (trusted > 0) & (2 * trusted >= present)
    return has_evidence
