"""A cluster of unequal nodes that reports only counts and GAS, under the real assessor and governor in virtual time."""

import json
import math
from collections import deque

import numpy as np

from metrics.cluster_assessor import Assessor
from metrics.observation import SIGNAL_NAMES, Capability, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from state.action import ApplyParameters, IsolateNode, Reply
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, PhaseEnded, Replied, Restarted, Started
from state.journal.records import DurableState
from state.journal.replay import replay
from state.machine.event import Event, EventKind, Phase
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

CAPABILITIES = frozenset({Capability.NODES, Capability.ISOLATE, Capability.PARAMETERS})


class UnevenCluster:
    """The nodes in service share the `demand` evenly, and each commits up to its capacity.

    Attributes:
        invalid: the invalid transactions that each node sends in a tick while it serves.
        disorder: returns 1 - GAS for the share of lost work and for the nodes in service; it shows `delay_ticks` late.
        lost: the share of lost work in each tick so far.
    """

    def __init__(self, capacities, demand=120.0, *, delay_ticks=0, heals=False):
        self.capacities = np.array(capacities, float)
        self.demand = demand
        self.invalid = np.zeros(len(capacities))
        self.active = np.ones(len(capacities), bool)
        self.disorder = lambda lost, _active: 0.025 + 0.2 * lost
        self.events = []
        self.lost = []
        self.parameters = Parameters()
        names = tuple(f"n{number}" for number in range(len(capacities)))
        self.topology = Topology(names, ("cluster",), np.zeros(len(names), np.int32))
        self._settings = GovernorSettings(IsolationPolicy(), ClusterPolicy(enabled=heals), daemon=True)
        self.governor = Governor(self._settings)
        self._assessor = Assessor()
        self._noise = np.random.default_rng(1)
        self._pending = deque([0.025] * delay_ticks)
        self._shown_disorder = 0.025
        self._step(Started(1, CAPABILITIES, {}))
        for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            self._step(PhaseEnded(PhaseResult(phase, (CheckResult("test", CheckStatus.PASSED, "assumed"),))))

    @property
    def now_s(self):
        return float(len(self.lost))

    def out(self):
        return [name for name, is_active in zip(self.topology.nodes, self.active, strict=True) if not is_active]

    def of_kind(self, kind):
        return [event for event in self.events if event.kind is kind]

    def verdicts(self):
        return [(event.data["node"], event.data["effect"]) for event in self.of_kind(EventKind.ISOLATION_JUDGED)]

    def isolations(self):
        return [event.data["node"] for event in self.of_kind(EventKind.ISOLATION_INTENDED)]

    def run(self, ticks, *, until=lambda: False):
        for _ in range(ticks):
            self._step(Assessed(self._assessor.assess(self.observe()), self.parameters))
            if until():
                return

    def restart(self):
        """Start a controller that knows only the journal."""
        stored = [Event(event.kind, event.at_s, json.loads(json.dumps(event.data))) for event in self.events]
        self.governor = Governor(self._settings, replay(DurableState(PhaseMachine(daemon=True)), stored))
        self._assessor = Assessor()
        self._step(Restarted(2, CAPABILITIES, self.now_s, {}))

    def observe(self):
        arrivals = self._noise.normal(self.demand / self.active.sum(), 1.0, len(self.active)).round() * self.active
        commits = np.minimum(arrivals, self.capacities)
        self.lost.append(1.0 - commits.sum() / arrivals.sum())
        self._pending.append(self.disorder(self.lost[-1], self.active))
        self._shown_disorder += (self._pending.popleft() - self._shown_disorder) / 8.0
        kpis = {"gas": self._noise.normal(1.0 - self._shown_disorder, 0.001)}
        columns = dict.fromkeys(SIGNAL_NAMES, np.full(len(self.active), math.nan))
        columns |= {"arrivals": arrivals, "commits": commits, "invalid": self.invalid * self.active}
        signals = NodeSignals(**{**columns, "active": self.active.copy()})
        return Observation(len(self.lost), self.now_s, self.now_s, kpis, self.topology, signals, self.parameters)

    def _step(self, stimulus):
        decision = self.governor.step(stimulus, self.now_s)
        self.events += decision.events
        for action in decision.actions:
            if isinstance(action, ApplyParameters):
                self.parameters = action.parameters
            else:
                self.active[self.topology.index[action.node]] = not isinstance(action, IsolateNode)
            self._step(Replied(action.key, Reply.APPLIED, "", self.now_s))
