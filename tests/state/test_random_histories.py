"""Random histories of small plants: whatever plant, evidence, operators and crashes do, the governor keeps its rules.

`Stage` checks the invariants and the replay after every step. The rules below need a record of what has really
happened; their numbers are those of state/invariants.py. At the end of each history the plant recovers, and every node
must return to service.
"""

import os

import hypothesis
import numpy as np
import pytest
from governor_stage import FakePlant, Stage
from hypothesis import stateful, strategies as st
from night import at_night
from planted_bugs import BUGS, plant

from metrics.errors import InvariantBreachError
from state import action as cmd, governor_inputs as inputs
from state.action import ApplyParameters, ExemptionKind, Reply
from state.exit_codes import CheckStatus
from state.governor import DOUBTS
from state.healing.pending_writes import LATE_MAX_S
from state.journal.records import POLICY
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

HISTORIES = int(os.environ.get("HISTORIES", "60"))
# Everything happens within a few ticks, so that a short history meets it.
HASTY = IsolationPolicy(
    confirm_ticks=2,
    cluster_fraction_max=0.5,
    fraction_max=0.4,
    quorum=2,
    evidence_nodes_min=3,
    rate_per_minute=30.0,
    verify_s=2.0,
    backoff_base_s=4.0,
    backoff_max_s=8.0,
    forgive_s=10.0,
    flap_offences=3,
    ttl_s=20.0,
    probation_ticks=2,
    storm_cooldown_s=4.0,
    doubt_ticks=2,
)
HEALING = ClusterPolicy(
    trigger_ticks=2, baseline_ticks=2, settle_ticks=1, measure_ticks=2, holdoff_s=3.0, trials_max=2, verify_s=2.0
)
TRIAL_WITHIN_TICKS = 60  # the search first measures its baseline
STARTING = {E.ISOLATION_INTENDED, E.RESTORATION_INTENDED, E.TRIAL_STARTED}
ON_NODES = {E.ISOLATION_INTENDED, E.RESTORATION_INTENDED, E.RENEWAL_INTENDED}
UNKNOWN = float("nan")
REPLIES = [Reply.APPLIED, Reply.REFUSED, Reply.UNKNOWN, Reply.VOID]  # no obstacle defers an action at this plant
NODES = st.integers(0, 5)
RARELY = st.sampled_from([False, False, False, True])


class Balancer(FakePlant):
    """Keeps no time limits, and leaves nodes alone that an operator has drained."""

    def __init__(self, held):
        super().__init__()
        self.held = held

    def carry_out(self, action, now_s):
        if not isinstance(action, ApplyParameters) and action.node in self.held:
            return Reply.VOID
        return super().carry_out(action, now_s)

    def advance_to(self, now_s):
        """Restore no node."""


class Histories(stateful.RuleBasedStateMachine):
    """A governed plant, and the record of what has happened to it.

    Attributes:
        looking_bad: the nodes in service that look bad in this tick.
        bad_ticks: for how many ticks each node has looked bad without a good one in between.
        suspect: whether the latest evidence is suspect as a whole.
        failed: whether the plant has ever failed to carry out an action.
        held, down: the nodes that others had drained, and those that failed their health check, in the latest tick.
            The governor cannot know of a later change.
    """

    @stateful.initialize(shape=st.sampled_from([(4, 1), (5, 1), (6, 2)]), fleet=st.booleans(), in_phase=RARELY)
    def begin(self, shape, fleet, in_phase):
        self.stage = Stage(*shape, policy=HASTY, healing=HEALING, fleet=fleet, daemon=True)
        self.stage.reach(Phase.PHASE_III if in_phase else Phase.GOVERNING)
        self.fleet, self.suspect, self.failed, self.good_parameters = fleet, False, False, None
        self.bad_ticks = dict.fromkeys(self.stage.topology.nodes, 0)
        self.held = self.down = frozenset()
        if fleet:
            self.stage.plant = Balancer(self.stage.held)

    def node(self, number):
        return self.stage.topology.nodes[number % len(self.stage.topology.nodes)]

    def observe(self, gravity, *, doubted=False):
        """Advance by one tick in which the nodes have this |g|, and check what the governor decides."""
        stage = self.stage
        self.held = frozenset(stage.held)
        self.down = frozenset(stage.down)
        out = stage.held | stage.down | stage.plant.out.keys()
        stage.gravity = np.array(gravity[: len(stage.topology.nodes)])
        stage.trusted = np.isfinite(stage.gravity)
        if self.fleet:
            stage.trusted &= [node not in out for node in stage.topology.nodes]
        stage.disagreement = 0.1 if doubted else 0.0
        first = len(stage.events)
        self.looking_bad = self.count(doubted=doubted)
        self.check_tick(stage.tick())
        self.check_events(stage.events[first:])

    def count(self, *, doubted):
        """Count the bad ticks of each node as they may be counted at most; returns the nodes that look bad."""
        stage = self.stage
        expired = {} if self.fleet else {n for n, until_s in stage.plant.out.items() if until_s <= stage.now_s + 1.0}
        serving = {node for node in stage.topology.nodes if node not in stage.plant.out or node in expired}
        serving -= stage.held | stage.down
        seen = {node: value for node, value in zip(stage.topology.nodes, stage.gravity, strict=True) if value >= 0}
        bad = {node for node in serving & seen.keys() if seen[node] > 1.5}
        assessed = serving & seen.keys()
        in_storm = self.in_storms(assessed, bad)
        self.suspect = doubted or (bool(in_storm) and assessed <= in_storm)
        for node, value in seen.items():
            if not self.suspect and node not in in_storm and not (self.fleet and node not in serving):
                self.bad_ticks[node] = self.bad_ticks[node] + 1 if value > 1.5 else 0
        for node in stage.held:
            self.bad_ticks[node] = 0
        return bad

    def in_storms(self, assessed, bad):
        """The assessed nodes in a storm: in a fleet those of single clusters, and then all others together."""
        topology, in_storm = self.stage.topology, set()
        for cluster in range(len(topology.clusters)) if self.fleet else ():
            members = {node for node in assessed if topology.cluster_of[topology.index[node]] == cluster}
            if len(bad & members) >= max(2, HASTY.storm_fraction * len(members)):
                in_storm |= members
        others = assessed - in_storm
        is_storm = len(others) >= HASTY.evidence_nodes_min and len(bad & others) >= HASTY.storm_fraction * len(others)
        return assessed if is_storm and len(bad) >= 2 else in_storm

    def check_tick(self, events):
        """Check the rules about the whole tick."""
        stage = self.stage
        by_policy = [event for event in events if event.data.get("by", POLICY) == POLICY]
        kinds = [event.kind for event in by_policy]
        in_service = any(stage.assessment().active)
        assert not (self.suspect and STARTING & set(kinds) and in_service), "13: started on suspect evidence"
        assert stage.governor.evidence_doubted is self.suspect, "28: models learn from suspect evidence, or from none"
        assert kinds.count(E.RESTORATION_INTENDED) <= 1 or not in_service, "29: several nodes were restored in one tick"
        for event in by_policy:
            if event.kind is E.ISOLATION_INTENDED:
                node = event.data["node"]
                assert node in self.looking_bad, f"8: {node} did not look bad"
                assert self.bad_ticks[node] >= HASTY.confirm_ticks, (
                    f"8: {node} was bad for {self.bad_ticks[node]} ticks"
                )

    def check_events(self, events):
        """Check the rules about single events."""
        stage = self.stage
        for event in events:
            if event.kind is E.TRIAL_STARTED:
                self.good_parameters = event.data["from"]
            elif event.kind is E.TRIAL_ROLLED_BACK:
                assert stage.plant.parameters.as_dict() == self.good_parameters, "12: not the last good values"
            elif event.kind in (E.ISOLATION_FAILED, E.ROLLBACK_FAILED):
                assert self.failed, f"26: {event.data} counts as a failure of the plant"
            elif event.kind in ON_NODES:
                assert event.data["node"] not in self.held, f"25: {event.kind} of {event.data['node']}"
            if event.kind is E.ISOLATION_INTENDED and self.fleet:
                out = stage.state.out_of_service()
                able = set(stage.topology.nodes) - (self.held | self.down) | out
                assert len(out) <= HASTY.fraction_max * len(able), f"27: {len(out)} of {len(able)} nodes are out"

    @stateful.rule(
        gravity=st.lists(st.sampled_from([0.2, 0.2, 0.2, 0.2, 0.2, 1.0, 2.0, 4.0, UNKNOWN]), min_size=6, max_size=6),
        doubted=RARELY,
        cost=st.sampled_from([0.02, 0.02, 0.08, 0.3, UNKNOWN]),
        ticks=st.sampled_from([1, 2, 3, 5]),
    )
    def tick(self, gravity, doubted, cost, ticks):
        """Evidence of any kind for some ticks."""
        self.stage.kpis["action_cost"] = cost
        self.stage.unhealthy = ("action_cost",) if cost > 0.05 else ()
        for _ in range(ticks):
            self.observe(gravity, doubted=doubted)

    @stateful.rule(number=NODES, gravity=st.sampled_from([2.0, 4.0]), recovers=st.booleans())
    def one_bad_node(self, number, gravity, *, recovers=False):
        """A node is bad until it is isolated, and perhaps healthy until it returns."""
        for _ in range(4):
            self.observe([gravity if index == number else 0.2 for index in range(6)])
        if recovers:
            self.all_healthy(15)

    @stateful.rule(number=NODES)
    def doubt_begins_with_the_confirmation(self, number):
        """The sensors come into doubt in the very tick that would confirm a bad node."""
        gravity = [4.0 if index == number else 0.2 for index in range(6)]
        for tick in range(1, HASTY.confirm_ticks + 1):
            self.observe(gravity, doubted=tick == HASTY.confirm_ticks)

    @stateful.rule(ticks=st.sampled_from([1, 5, 20]), cost=st.sampled_from([0.02, 0.08]))
    def all_healthy(self, ticks, cost=0.02):
        """No node is bad; a high cost leads to a trial."""
        self.stage.kpis["action_cost"] = cost
        self.stage.unhealthy = ("action_cost",) if cost > 0.05 else ()
        for _ in range(ticks):
            self.observe([0.2] * 6)

    @stateful.rule(cost=st.sampled_from([0.08, 0.3]))
    def step_does_not_help(self, cost):
        """The cost stays high until the search takes a step, and for some ticks of its trial."""
        for _ in range(TRIAL_WITHIN_TICKS):
            if self.stage.state.trial is None:
                self.all_healthy(1, cost=0.08)
        self.all_healthy(10, cost=cost)

    @stateful.rule(number=NODES, replies=st.lists(st.sampled_from(REPLIES), max_size=2), obeys=st.booleans())
    def plant_fails(self, number, replies, obeys):
        """Some actions are refused, lost or ignored."""
        self.failed = True
        self.stage.plant.replies, self.stage.plant.obeys = replies, obeys
        self.one_bad_node(number, 4.0)
        self.stage.plant.replies, self.stage.plant.obeys = [], True

    @stateful.rule(number=NODES, answering=st.booleans(), away_s=st.sampled_from([0.0, 0.0, 60.0]))
    def crash(self, number, answering, away_s):
        """The controller restarts, perhaps before it has received the replies to its latest actions."""
        self.stage.answering = answering
        self.one_bad_node(number, 4.0)
        self.stage.now_s += away_s
        self.stage.plant.advance_to(self.stage.now_s)
        self.stage.answering = True
        self.stage.restart()
        self.bad_ticks = dict.fromkeys(self.bad_ticks, 0)

    @stateful.precondition(lambda self: self.fleet)
    @stateful.rule(number=NODES, drains=st.booleans(), ticks=st.sampled_from([0, 15]))
    def change_at_the_balancer(self, number, drains, ticks):
        """An operator drains or enables a node, and first of all those that the governor has isolated."""
        node = min(self.stage.plant.out, default=self.node(number))
        self.stage.plant.out.pop(node, None)
        (self.stage.held.add if drains else self.stage.held.discard)(node)
        self.all_healthy(ticks)

    @stateful.precondition(lambda self: self.fleet)
    @stateful.rule(number=NODES)
    def health_check_changes(self, number):
        self.stage.down ^= {self.node(number)}

    @stateful.precondition(lambda self: self.fleet)
    @stateful.rule(number=NODES)
    def bad_node_goes_down(self, number):
        """A node fails its health check after its isolation, so it gets no requests when it is readmitted."""
        self.one_bad_node(number, 4.0)
        self.stage.down.add(self.node(number))
        self.all_healthy(15)

    @stateful.rule(
        number=NODES,
        command=st.sampled_from(
            [
                cmd.Isolate,
                cmd.Restore,
                lambda node: cmd.Exempt(node, ExemptionKind.VETO, 10.0),
                cmd.EndExemption,
                lambda _: cmd.Pause(20.0),
                lambda _: cmd.Resume(),
                lambda _: cmd.ClearSafeMode(),
            ]
        ),
    )
    def operator(self, number, command):
        """Doubts about the evidence, and a SAFE_MODE due to them alone, do not bind operators."""
        state, given = self.stage.state, command(self.node(number))
        only_doubts = state.safe_mode_cause in DOUBTS and state.machine.came_from is Phase.GOVERNING
        first = len(self.stage.events)
        answer = self.stage.command(given)
        if isinstance(given, cmd.Isolate | cmd.Restore):
            assert answer.guard not in {*DOUBTS.values(), *([Guard.STATE] if only_doubts else [])}, "13: binds a person"
        self.check_events(self.stage.events[first:])

    @stateful.precondition(lambda self: self.stage.phase is Phase.PHASE_III)
    @stateful.rule(status=st.sampled_from([CheckStatus.PASSED, CheckStatus.FAILED]), number=NODES)
    def probe_and_end_phase(self, status, number):
        """Phase III breaks a node, which must be isolated, and ends."""
        node = self.node(number)
        self.stage.submit(inputs.ProbeIntended("p", {}, node))
        self.one_bad_node(self.stage.topology.index[node], 4.0)
        self.stage.submit(inputs.ProbeUndone("p"))
        self.all_healthy(2)
        self.stage.submit(inputs.ProbeEnded("p"))
        self.stage.end_phase(Phase.PHASE_III, status)

    def teardown(self):
        """When all faults have ended, every node returns to service."""
        if not hasattr(self, "stage"):
            return
        stage = self.stage
        stage.held.clear()
        stage.down.clear()
        for _ in range(20 + int(LATE_MAX_S) // 5):  # a write that never shows keeps its trial open for so long
            stage.command(cmd.Resume())
            stage.command(cmd.ClearSafeMode())
            for node, record in list(stage.state.nodes.items()):
                if stage.state.is_isolated(node) and (record.flapping or record.by != POLICY):
                    stage.command(cmd.Restore(node))
            if stage.phase is Phase.PHASE_III:
                stage.end_phase(Phase.PHASE_III)
            self.all_healthy(5)
            left = (stage.phase, stage.state.out_of_service(), stage.state.trial)
            if left == (Phase.GOVERNING, set(), None):
                return
        raise AssertionError(f"21: not everything has settled: {left}")


def play(**options):
    """Try random histories until one breaks a rule."""
    settings = hypothesis.settings(report_multiple_bugs=False, **options)
    stateful.run_state_machine_as_test(Histories, settings=settings)


def test_no_history_breaks_a_rule():
    """`make explore` tries many more."""
    play(max_examples=HISTORIES, stateful_step_count=30)


# Its search takes twice as long as all others together. CI plants the same bug in test_simulation.py.
SOON_MET = ("a pause is ignored", "a rollback is not sent", "the budget is counted before the action")


@pytest.mark.proof
@pytest.mark.parametrize("name", [name if name in SOON_MET else at_night(name) for name in BUGS])
def test_planted_bugs_are_found(name, monkeypatch):
    """Each bug breaks a rule within so many histories."""
    plant(name, monkeypatch)
    with pytest.raises((AssertionError, InvariantBreachError, ValueError)):
        play(max_examples=300, stateful_step_count=30, phases=[hypothesis.Phase.generate])
