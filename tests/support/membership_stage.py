"""A reference cluster with changing members, governed in virtual time by the real assessment and policy."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import numpy as np

from metrics.assessment import Assessment
from metrics.cluster_assessor import Assessor
from metrics.observation import SIGNAL_NAMES, Capability, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from qecs.cluster import Cluster
from qecs.faults import Fault, FaultKind
from state.action import IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, PhaseEnded, Replied, Started
from state.machine.event import Event, EventKind, Phase
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

Members = Mapping[str, tuple[str, str]]
"""What each node of the cluster is called, and in which cluster it is shown; who is not in it is not shown."""


@dataclass
class MembershipStage:
    """Governs a cluster whose members change with time.

    Attributes:
        members: returns the members at a tick.
        mute: nodes of the cluster that send no data.
        events: all events so far.
        assessments: one per tick.
    """

    nodes: int
    seed: int
    members: Callable[[int, Members], Members]
    mute: set[str] = field(default_factory=set)
    events: list[Event] = field(default_factory=list)
    assessments: list[Assessment] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cluster = Cluster(self.nodes, seed=self.seed)
        clusters = [self.cluster.cluster_ids[c] for c in self.cluster.cluster_of.tolist()]
        pairs = zip(self.cluster.node_ids, clusters, strict=True)
        self.everybody: Members = {node: (node, cluster) for node, cluster in pairs}
        self.governor = Governor(GovernorSettings(IsolationPolicy(), ClusterPolicy()))
        self.assessor = Assessor()
        self.shown: dict[str, str] = {}
        self._lived = 0
        self._tell(Started(1, frozenset(Capability) - {Capability.PARAMETERS}, {}), 0.0)
        for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            self._tell(PhaseEnded(PhaseResult(phase, (CheckResult("a", CheckStatus.PASSED, ""),))), 0.0)

    def run(self, ticks: int) -> None:
        """Advance by this number of ticks."""
        for _ in range(ticks):
            observation = self._observe()
            self.assessments.append(self.assessor.assess(observation))
            self._tell(Assessed(self.assessments[-1], observation.parameters, 0.0), observation.plant_time_s)

    def break_node(self, node: str, kind: FaultKind = FaultKind.BYZANTINE) -> None:
        """Inject a fault into a node of the cluster."""
        self.cluster.inject(Fault("ill", kind, nodes=(node,)))

    def restart_plant(self) -> None:
        """Restart the whole cluster; its tick numbers continue, as with a real adapter."""
        self._lived += self.cluster.tick
        self.cluster = Cluster(self.nodes, seed=self.seed + 100)

    def isolated_at(self) -> dict[str, float]:
        """Return when each node was first decided to be isolated."""
        times: dict[str, float] = {}
        for event in self.events:
            if event.kind is EventKind.ISOLATION_INTENDED:
                times.setdefault(str(event.data["node"]), event.at_s)
        return times

    def _observe(self) -> Observation:
        snapshot = self.cluster.step()
        tick, now_s = snapshot.tick + self._lived, snapshot.time_s + self._lived
        members = self.members(tick, self.everybody)
        keep = [index for index, node in enumerate(self.cluster.node_ids) if node in members]
        names = [members[self.cluster.node_ids[index]] for index in keep]
        self.shown = {name: self.cluster.node_ids[index] for (name, _), index in zip(names, keep, strict=True)}
        clusters = tuple(sorted({cluster for _, cluster in names}))
        topology = Topology(
            tuple(name for name, _ in names),
            clusters,
            np.array([clusters.index(cluster) for _, cluster in names], dtype=np.int32),
        )
        signals = {name: np.asarray(snapshot.signals[name], dtype=np.float64)[keep] for name in SIGNAL_NAMES}
        silent = [self.cluster.node_ids[index] in self.mute for index in keep]
        for values in signals.values():
            values[silent] = np.nan
        signals["active"] = snapshot.signals["active"][keep]
        parameters = Parameters(**self.cluster.parameters.to_dict())
        return Observation(
            tick, now_s, now_s, snapshot.kpis, topology, NodeSignals(**signals), parameters, safe_mode=False
        )

    def _tell(self, stimulus: object, now_s: float) -> None:
        decision = self.governor.step(stimulus, now_s)  # type: ignore[arg-type]  # any stimulus will do
        self.events += decision.events
        for action in decision.actions:
            if isinstance(action, IsolateNode):
                self.cluster.isolate(self.shown[action.node])
            elif isinstance(action, RestoreNode):
                self.cluster.restore(self.shown[action.node])
            self._tell(Replied(action.key, Reply.APPLIED, "", now_s - 0.5), now_s)
