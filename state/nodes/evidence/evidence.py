"""Holds what is counted over several ticks for the nodes of all services together.

`Evidence` only bundles the trackers of this package, in memory. `ServingChanges` records when the set of serving nodes
last changed, by comparing each tick with the one before.

A restart or a failover forgets it: suspicions and the good requests of a probation are counted anew. Stages, weights,
back-offs, baselines, verdicts, repairs and budgets are in the journal, and stay. The servers' recent past is read again
from stored counts, the log or Prometheus. Without these, learning takes a minute.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field

import numpy as np

from metrics.observation import Bools, NodeId, ServiceId
from state.governor_inputs import NodeView, ServicePart
from state.nodes.evidence.added_errors import AddedErrors
from state.nodes.evidence.bad_nodes import BadNodeDetector
from state.nodes.evidence.failed_actions import FailedActions
from state.nodes.evidence.host_faults import HostFaults
from state.nodes.evidence.own_faults import OwnFaults
from state.nodes.evidence.second_comparison import SecondComparisons
from state.nodes.evidence.start_watch import StartWatch
from state.nodes.evidence.workload import MEMORY_MAX_S, Workload


class ServingChanges:
    """The latest change of each service, in plant time and by the controller's monotonic time of receipt.

    Error rates of two periods are comparable only if the same nodes served in both. Changes in one service do not
    affect the others.
    """

    def __init__(self) -> None:
        self._view: NodeView | None = None
        self._now = (0.0, 0.0)
        self._serving: dict[ServiceId, set[NodeId]] = {}
        self._changed: dict[ServiceId, tuple[float, float]] = {}
        self._came_s: dict[ServiceId, dict[NodeId, float]] = {}  # when each node began to serve, if that was observed
        self._left_s: dict[ServiceId, dict[NodeId, float]] = {}  # when nodes have stopped serving, if that is recent

    def update(self, view: NodeView, now_s: float) -> None:
        """Compare the nodes that serve at plant time `now_s` with those at the last call."""
        if now_s < self._now[0]:  # the plant's time was reset
            self._changed = {name: min(change, (now_s, view.received_s)) for name, change in self._changed.items()}
        self._now = (now_s, view.received_s)
        previous = self._view
        self._view = view
        if previous is not None:
            leaving = view.servers.disposable - view.servers.deleted  # they may serve until they are replaced
            moved = view.servers.in_maintenance - previous.servers.in_maintenance
            for node in (moved | leaving) & view.topology.index.keys():
                self._changed[view.topology.services[view.topology.service_of[view.topology.index[node]]]] = self._now
        if (
            previous is not None
            and previous.topology.same_as(view.topology)
            and np.array_equal(previous.active, view.active)
            and previous.servers.reduced == view.servers.reduced
        ):
            return
        before = self._serving
        self._serving = {service: set() for service in view.topology.services}
        for index in np.flatnonzero(view.active & ~view.reduced).tolist():
            service = view.topology.services[view.topology.service_of[index]]
            self._serving[service].add(view.topology.nodes[index])
        for service, serving in self._serving.items():
            served = before.get(service)
            if serving != served:
                self._changed[service] = self._now
                came_s = {node: at_s for node, at_s in self._came_s.get(service, {}).items() if node in serving}
                self._came_s[service] = came_s | dict.fromkeys(serving - served if served else (), now_s)
                left_s = self._left_s.get(service, {}) | dict.fromkeys((served or serving) - serving, now_s)
                self._left_s[service] = {node: at_s for node, at_s in left_s.items() if now_s - at_s < MEMORY_MAX_S}

    def recent_losses(self, service: ServiceId, within_s: float, ignoring: Collection[NodeId]) -> int:
        """By how many nodes a service has shrunk in the last `within_s`, not counting the nodes in `ignoring`."""
        left, came = (
            sum(self._now[0] - at_s < within_s for node, at_s in times.get(service, {}).items() if node not in ignoring)
            for times in (self._left_s, self._came_s)
        )
        return max(0, left - came)

    def quiet_s(self, service: ServiceId) -> float:
        """For how long the same nodes have served."""
        changed = self._changed.get(service, self._now)
        # The ticks of a backlog span many plant seconds but arrive together, and show the present set of active nodes.
        return min(self._now[0] - changed[0], self._now[1] - changed[1])

    def latest_arrival_s(self, service: ServiceId, ignoring: Collection[NodeId] = ()) -> float:
        """Plant time at which the latest node began to serve; -inf if that was never observed."""
        came_s = self._came_s.get(service, {})
        return max((at_s for node, at_s in came_s.items() if node not in ignoring), default=-math.inf)


@dataclass(slots=True)
class Evidence:
    """What is counted for the nodes of all services together; volatile.

    Attributes:
        detector: which nodes look bad, and for how long.
        changes: since when the same nodes serve.
        workload: how much work the nodes of a fleet have.
        added_errors: which servers may only look bad because of a client.
        renewals_due: isolated nodes whose remaining time is unknown.
        starts: which servers are down or starting.
        replaced: isolated nodes whose name now belongs to another machine.
        unhealthy_kpis: how many KPIs were persistently outside their limits in the latest tick whose KPIs are known.
        tick_s: length of a tick in plant time.
        failed_actions: the drains and readmissions that wait for their next attempt.
        hosts: which hosts are proven bad.
        comparisons: whether the proofs against servers still hold.
        own_faults: which faults are proven to be no client's.
    """

    detector: BadNodeDetector
    changes: ServingChanges = field(default_factory=ServingChanges)
    workload: Workload = field(default_factory=Workload)
    renewals_due: set[NodeId] = field(default_factory=set)
    unhealthy_kpis: int = 0
    tick_s: float = 1.0
    starts: StartWatch = field(default_factory=StartWatch)
    replaced: frozenset[NodeId] = frozenset()
    added_errors: AddedErrors = field(default_factory=AddedErrors)
    failed_actions: FailedActions = field(default_factory=FailedActions)
    hosts: HostFaults = field(default_factory=HostFaults)
    comparisons: SecondComparisons = field(default_factory=SecondComparisons)
    own_faults: OwnFaults = field(init=False)

    def __post_init__(self) -> None:
        """Create `own_faults`, which depends on two other fields."""
        self.own_faults = OwnFaults(self.starts, self.added_errors)

    def bad_clusters(self, part: ServicePart) -> list[int]:
        """The clusters of a service that are confirmed to be bad as a whole."""
        clusters = self.detector.confirmed_clusters()
        topology = part.view.topology
        if part.members is not None and clusters.size:
            own_nodes = np.bincount(topology.cluster_of[part.members], minlength=len(topology.clusters))
            clusters = clusters[own_nodes[clusters] > 0]
        return [int(cluster) for cluster in clusters]

    def in_bad_cluster(self, view: NodeView) -> Bools:
        """bool[N], the nodes of clusters that are confirmed to be bad as a whole."""
        is_bad = np.zeros(len(view.topology.clusters), np.bool_)
        is_bad[self.detector.confirmed_clusters()] = True
        return is_bad.take(view.topology.cluster_of)
