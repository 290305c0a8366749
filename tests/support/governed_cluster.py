"""The reference cluster under the real assessor and a daemon's governor, in virtual time and without any I/O."""

from dataclasses import replace

import numpy as np

from metrics.cluster_assessor import Assessor
from metrics.observation import SIGNAL_NAMES, Capability, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from qecs.cluster import Cluster
from qecs.faults import Fault
from qecs.parameters import Parameters as ClusterParameters
from state.action import ApplyParameters, IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, PhaseEnded, Replied, Started
from state.machine.event import Phase
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy


class GovernedCluster:
    """A cluster whose daemon has passed the first three phases.

    Attributes:
        events, refusals: all of them so far.
        snapshots: what the cluster has published at each tick.
        assessment: of the latest tick.
    """

    def __init__(self, nodes=50, seed=0, healing=None):
        self.cluster = Cluster(nodes, seed=seed)
        self.topology = Topology(self.cluster.node_ids, self.cluster.cluster_ids, self.cluster.cluster_of)
        self.governor = Governor(GovernorSettings(IsolationPolicy(), healing or ClusterPolicy(), daemon=True))
        self.events, self.snapshots, self.assessment = [], [], None
        self.refusals = []
        self._assessor = Assessor()
        self.governor.step(Started(1, frozenset({Capability.NODES, Capability.ISOLATE, Capability.PARAMETERS}), {}), 0)
        checks = (CheckResult("test", CheckStatus.PASSED, "assumed"),)
        for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            self.governor.step(PhaseEnded(PhaseResult(phase, checks)), 0.0)

    def inject(self, **fault):
        self.cluster.inject(Fault.from_dict({"id": fault["kind"], **fault}))

    def of_kind(self, kind):
        return [event for event in self.events if event.kind is kind]

    def run(self, ticks):
        for _ in range(ticks):
            self._tick()

    def _tick(self):
        snapshot, parameters = self.cluster.step(), Parameters(**self.cluster.parameters.to_dict())
        values = {name: np.asarray(snapshot.signals[name], np.float64) for name in SIGNAL_NAMES}
        signals, now_s = NodeSignals(**{**values, "active": snapshot.signals["active"]}), snapshot.time_s
        observation = Observation(snapshot.tick, now_s, now_s, snapshot.kpis, self.topology, signals, parameters)
        observation = replace(observation, doubted=self.governor.evidence_doubted, safe_mode=snapshot.safe_mode)
        self.snapshots.append(snapshot)
        self.assessment = self._assessor.assess(observation)
        decisions = [self.governor.step(Assessed(self.assessment, parameters), now_s)]
        while decisions:
            decision = decisions.pop()
            self.events += decision.events
            self.refusals += decision.refusals
            for action in decision.actions:
                self._apply(action)
                decisions.append(self.governor.step(Replied(action.key, Reply.APPLIED, "", now_s), now_s))

    def _apply(self, action):
        match action:
            case IsolateNode():
                self.cluster.isolate(action.node)
            case RestoreNode():
                self.cluster.restore(action.node)
            case ApplyParameters():
                self.cluster.apply(ClusterParameters(**action.parameters.as_dict()))
