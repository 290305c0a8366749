"""A small test bench for the governor: a plant that a test controls, and checks after every step.

After every step it checks the invariants, and that the journaled events, read back from their bytes, rebuild the live
state byte for byte.
"""

import math

import numpy as np

from controller.simulation.world import SimulatedServers
from metrics.assessment import Assessment
from metrics.errors import InvariantBreachError
from metrics.gravity.node_comparison import FieldReading
from metrics.kpi import KpiStatus, KpiVerdict
from metrics.observation import Capability, Topology
from metrics.parameters import Parameters
from state import invariants
from state.action import ApplyParameters, IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, Commanded, PhaseEnded, Replied, Restarted, Started
from state.journal.records import DurableState
from state.journal.replay import apply
from state.machine.event import EventKind, Phase
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy
from testbed.simulated.loop_stage import reread

HEALTHY_GRAVITY = 0.2
HEALTHY_KPIS = {"coherence": 0.96, "gas": 0.97, "action_cost": 0.02, "delta_entropy": 0.0005}


def topology_of(nodes, clusters):
    """Contiguous, near-equal clusters: n0, n1, ... in c0, c1, ..."""
    return Topology(
        tuple(f"n{i}" for i in range(nodes)),
        tuple(f"c{i}" for i in range(clusters)),
        (np.arange(nodes) * clusters // nodes).astype(np.int32),
    )


class FakePlant:
    """Applies every action, unless a test changes that.

    Attributes:
        replies: the replies to the next actions, in order; afterwards APPLIED.
        obeys: whether actions have an effect; refused ones never have.
    """

    def __init__(self):
        self.out = {}
        self.parameters = Parameters()
        self.replies = []
        self.obeys = True

    def carry_out(self, action, now_s):
        reply = self.replies.pop(0) if self.replies else Reply.APPLIED
        if reply is Reply.VOID and isinstance(action, ApplyParameters):
            reply = Reply.APPLIED  # the loop only withholds actions on nodes
        if self.obeys and reply is not Reply.REFUSED:
            match action:
                case IsolateNode():
                    self.out[action.node] = now_s + action.ttl_s
                case RestoreNode():
                    self.out.pop(action.node, None)
                case ApplyParameters():
                    self.parameters = action.applied_to(self.parameters)
        return reply

    def advance_to(self, now_s):
        for node in [node for node, until_s in self.out.items() if until_s <= now_s]:
            self.out.pop(node)


def governing(*shape, **options):
    """A stage in GOVERNING."""
    return Stage(*shape, **options).reach(Phase.GOVERNING)


class Stage:
    """A governor under test.

    Attributes:
        fleet: whether the nodes are servers behind a balancer.
        gravity, trusted: float64[N] and bool[N], the state of the nodes in the next ticks.
        cluster_gravity: float64[M], the same for the clusters.
        held, down: nodes of a fleet that a person has drained, and those that fail their health check.
        kpis, unhealthy: the values, and the names of those that are persistently outside their limits.
        events, actions, refusals: all of them so far.
    """

    def __init__(
        self,
        nodes=5,
        clusters=1,
        *,
        policy=None,
        healing=None,
        capabilities=frozenset(Capability),
        tick_s=1.0,
        fleet=False,
        **settings,
    ):
        self.fleet = fleet
        self.policy = policy or IsolationPolicy()
        self.settings = GovernorSettings(self.policy, healing or ClusterPolicy(), **settings)
        self.governor = Governor(self.settings)
        self.shadow = DurableState(PhaseMachine(daemon=self.settings.daemon))
        self.capabilities = capabilities
        self.topology = topology_of(nodes, clusters)
        self.gravity = np.full(nodes, HEALTHY_GRAVITY)
        self.trusted = np.ones(nodes, dtype=bool)
        self.cluster_gravity = np.full(clusters, HEALTHY_GRAVITY)
        self.disagreement = 0.0
        self.kpis = dict(HEALTHY_KPIS)
        self.unhealthy = ()
        self.plant_safe_mode = False
        self.breached = ()
        self.environment = None
        self.costs = None
        self.forecasts = {}
        self.spread = 1.0
        self.shows_parameters = True
        self.plant = FakePlant()
        self.held, self.down, self.replaced = set(), set(), set()
        self.tick_s = tick_s
        self.ticks = 0
        self.now_s = 0.0
        self.clock_s = None  # the time of day; a test sets it
        self.late_s = 0.0
        self.lag_s = 0.0
        self.answering = True
        self.events, self.actions, self.refusals = [], [], []

    @property
    def state(self):
        return self.governor.state

    @property
    def phase(self):
        return self.state.phase

    def submit(self, stimulus):
        """One step, its checks, and the answers to its actions."""
        return self.take(self.governor.step(stimulus, self.now_s, self.clock_s))

    def take(self, decision):
        """Journal a decision and execute its actions, like the loop."""
        self.events += decision.events
        self.actions += decision.actions
        self.refusals += decision.refusals
        for event in decision.events:
            apply(self.shadow, reread(event))
        if self.shadow.snapshot() != self.governor.snapshot():
            raise InvariantBreachError(
                "replay_gives_the_state", f"{self.shadow.snapshot()}, {self.governor.snapshot()}"
            )
        acting = any(event.kind is EventKind.ISOLATION_INTENDED for event in decision.events)
        invariants.check(self.state, self.governor.policies, self.topology, isolated=None if acting else ())
        for action in decision.actions:
            before = self.plant.parameters
            reply = self.plant.carry_out(action, self.now_s)
            if self.answering:
                reason = "" if reply is Reply.APPLIED else "refused by the test"
                is_step = self.state.trial is not None and action.key == self.state.trial.key
                is_read = is_step and reply is Reply.APPLIED and self.shows_parameters
                around_step = (before, self.plant.parameters) if is_read else None
                self.submit(Replied(action.key, reply, reason, self.now_s, around_step))
        return decision

    def tick(self, count=1):
        """Advance by some ticks and return their events."""
        first = len(self.events)
        for _ in range(count):
            self.ticks += 1
            self.now_s += self.tick_s
            self.plant.advance_to(self.now_s)
            parameters = self.plant.parameters if self.shows_parameters else None
            self.submit(Assessed(self.assessment(), parameters, self.lag_s))
        return self.events[first:]

    def until(self, kind, ticks_max=300):
        """Tick until an event of this kind, and return the number of ticks."""
        for waited in range(1, ticks_max + 1):
            if any(event.kind is kind for event in self.tick()):
                return waited
        raise AssertionError(f"no {kind} within {ticks_max} ticks; events: {self.kinds()}")

    def assessment(self):
        nodes = self.topology.nodes
        drained = np.array([node in self.held for node in nodes])
        admitted = np.array([node not in self.plant.out for node in nodes]) & ~drained
        active = admitted & np.array([node not in self.down for node in nodes])
        count = len(self.topology.nodes)
        reading = (SimulatedServers if self.fleet else FieldReading)(
            tick=self.ticks,
            gravity=self.gravity.copy(),
            components=np.stack([np.zeros(count), self.gravity, np.zeros(count)], axis=1),
            samples=np.full(count, 100, dtype=np.int32),
            trusted=self.trusted.copy(),
            cluster_gravity=self.cluster_gravity.copy(),
            cluster_order=np.full(len(self.topology.clusters), 0.97),
            mean_field=0.96 + 0j,
            unit=0.4,
            spread=self.spread,
        )
        verdicts = {
            name: KpiVerdict(
                name,
                value,
                KpiStatus.WARNING if name in self.breached else self.status(value),
                KpiStatus.WARNING if name in self.unhealthy else KpiStatus.HEALTHY,
            )
            for name, value in self.kpis.items()
        }
        return Assessment(
            tick=self.ticks,
            plant_time_s=self.now_s,
            received_s=self.now_s - self.late_s,
            kpis=verdicts,
            topology=self.topology,
            findings=reading,
            active=active,
            disagreement=self.disagreement,
            sensors_doubted=self.disagreement > 0.03,
            anomalies=(),
            scores={},
            plant_safe_mode=self.plant_safe_mode,
            environment=self.environment,
            costs=self.costs,
            forecasts=self.forecasts,
            admitted=admitted if self.fleet else None,
            held=drained if self.fleet else None,
            replaced=frozenset(self.replaced),
        )

    @staticmethod
    def status(value):
        return KpiStatus.HEALTHY if math.isfinite(value) else KpiStatus.UNKNOWN

    def start(self):
        self.submit(Started(1, self.capabilities, {"seed": 7}))
        return self

    def end_phase(self, phase, status=CheckStatus.PASSED):
        self.submit(PhaseEnded(PhaseResult(phase, (CheckResult("a.check", status, "it was tried"),))))

    def reach(self, phase):
        """Pass the phases before `phase`."""
        self.start()
        for passed in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            if self.phase is phase:
                break
            self.end_phase(passed)
        assert self.phase is phase
        return self

    def restart(self, recovered=None):
        """A new governor over the replayed journal, as after a crash; `recovered` makes the state in another way."""
        recovered = recovered or self.replayed
        self.governor, self.shadow = Governor(self.settings, recovered()), recovered()
        self.submit(Restarted(self.state.epoch + 1, self.capabilities, self.now_s, {}))

    def command(self, command, *, by="ada", reason="because", key=None):
        """Give an operator's command and return the answer."""
        return self.submit(Commanded(command, by, reason, key)).answer

    def replayed(self):
        """The state that the events give."""
        state = DurableState(PhaseMachine(daemon=self.settings.daemon))
        for event in self.events:
            apply(state, reread(event))
        return state

    def make_bad(self, *nodes, gravity=2.0):
        for node in nodes:
            self.gravity[self.topology.index[node]] = gravity

    def make_good(self, *nodes):
        """Make these nodes, or all of them, look healthy from now on."""
        self.make_bad(*(nodes or self.topology.nodes), gravity=HEALTHY_GRAVITY)

    def isolate(self, node="n0", gravity=2.0):
        """Make the governor isolate a node; returns the stage."""
        self.make_bad(node, gravity=gravity)
        self.until(EventKind.ISOLATION_VERIFIED)
        return self

    def storm(self, ticks=3):
        """Make the first 30 nodes look bad for some ticks; returns the stage."""
        self.make_bad(*self.topology.nodes[:30])
        self.tick(ticks)
        return self

    def resize(self, nodes, clusters=1):
        """Remove nodes from the plant, or add healthy ones."""
        kept = min(nodes, len(self.gravity))
        gravity, trusted = np.full(nodes, HEALTHY_GRAVITY), np.ones(nodes, dtype=bool)
        gravity[:kept], trusted[:kept] = self.gravity[:kept], self.trusted[:kept]
        self.topology, self.gravity, self.trusted = topology_of(nodes, clusters), gravity, trusted
        self.cluster_gravity = np.full(clusters, HEALTHY_GRAVITY)

    def kinds(self):
        return [event.kind for event in self.events]

    def of(self, kind):
        return [event for event in self.events if event.kind is kind]

    def isolated(self):
        return [action.node for action in self.actions if isinstance(action, IsolateNode)]

    def guards(self, rule="isolate"):
        return {refusal.guard for refusal in self.refusals if refusal.rule == rule}
