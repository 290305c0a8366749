"""Plugs a QECS cluster into healing: its strategies, and what its nodes and sensors mean for a trial.

Undoing harmful values comes first, then broken limits, then a supply that runs away, then the return to the usual
values. Preventive healing also restores margins, saves cost, and brings the supply back to its start.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from metrics.cluster_diagnosis import DISAGREEMENT_NAMED, are_phases_unreliable, likely_cause, remedy
from metrics.parameters import Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing.before_healing import Tuning
from state.healing.strategies.restore import Undo
from state.healing.strategies.submitted import Submitted
from state.healing.strategy import Need, Plan, Strategy
from state.healing.system import Check, Disturbance, Ending, HealedSystem
from state.journal.records import ALPHA, GRAY_BOX, DurableState, Trial
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.nodes.guards.guards import Guard
from state.qecs.declarations import ClusterPolicy
from state.qecs.diagnosis import diagnose
from state.qecs.gate import DISTURBING_SHARE
from state.qecs.knowledge import ClusterKnowledge
from state.qecs.service_record import ServiceRecord
from state.qecs.strategies.preventive import Forecast, Improvement
from state.qecs.strategies.returns import ClusterReturn
from state.qecs.strategies.search import ClusterSearch
from state.qecs.strategies.steering import ModelValues, Steering
from state.qecs.strategies.supply import SupplyRestoring, SupplySteering

SUSPECT = "the evidence is suspect"
WORKS = "the sensors are in doubt, but commits and retries show that the new values work"


class ClusterHealing(HealedSystem):
    """One QECS cluster; `gravity_critical` is the |g| from which a node is a gravity well."""

    def __init__(self, policy: ClusterPolicy, gravity_critical: float) -> None:
        super().__init__(policy)
        self._gravity_critical = gravity_critical
        self._cluster = ClusterKnowledge(policy, gravity_critical, self.before)
        self._gate = self._cluster.gate
        self._service = ServiceRecord(policy.limits)
        self._nodes_in_service = 0
        self._is_doubted = False
        self._known_wells: frozenset[str] = frozenset()  # at the start of the trial; they could not be isolated
        self._returns = ClusterReturn(self._cluster)

    @cached_property
    def search(self) -> ClusterSearch:
        """The search, where the model ends."""
        return ClusterSearch(self._cluster)

    @cached_property
    def strategies(self) -> Sequence[Strategy]:
        """All strategies, the most urgent first."""
        cluster = self._cluster
        steering = Steering(cluster, self.allowed_part)
        return (
            Undo(self.policy, self.restorable_values),
            steering,
            self.search,
            SupplySteering(cluster),
            self._returns,
            Improvement(cluster, steering),
            SupplyRestoring(cluster),
            ModelValues(cluster),
            Forecast(),
            Submitted(),
        )

    def count(self, tick: Assessed, *, doubted: bool, trial: Trial | None) -> None:
        """Add one tick; nothing is learned from a `doubted` one."""
        assessment = tick.assessment
        in_service = 0 if assessment.active is None else int(assessment.active.sum())
        have_nodes_changed = abs(in_service - self._nodes_in_service) > DISTURBING_SHARE * in_service
        if have_nodes_changed and not (trial is not None and trial.is_search):
            self.search.restart()  # the KPIs change with the nodes
        self._nodes_in_service = in_service
        self._is_doubted = doubted
        super().count(tick, doubted=doubted, trial=trial)
        if doubted:
            self._returns.interrupt()
        self._service.count(assessment)
        are_sensors_in_doubt = doubted or are_phases_unreliable(assessment)
        self._cluster.works_despite_doubt = are_sensors_in_doubt and self._service.has_improved
        self._cluster.count(tick, doubted=doubted)

    def note(self, event: Event, state: DurableState) -> None:
        """Follow the trials."""
        if event.kind is EventKind.TRIAL_STARTED:
            self._service.note_trial()
            self._known_wells = frozenset(state.wells)
        elif event.kind is EventKind.TRIAL_APPLIED:
            self._cluster.supply.note_change()
        super().note(event, state)

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note which isolations were refused in this tick, because those that only wait come before healing."""
        self._gate.note_refusals(refusals)

    def need(self, tick: Assessed) -> Need | None:
        """Why the couplings should be steered, or None."""
        return self._gate.need(tick)

    def plan(self, state: DurableState, tick: Assessed) -> Plan | None:
        """What the next trial should do. The usual values return only after a time in which no KPI needs one."""
        plan = super().plan(state, tick)
        if (plan is not None and plan.need.breached) or self.need(tick) is not None:
            self._returns.interrupt()
        return plan

    def approved_need(self, tick: Assessed, proposal: str, strategy: Strategy) -> Need:
        """Why an approved trial is needed, and whether the model explains that."""
        return replace(
            super().approved_need(tick, proposal, strategy), modelled=self._gate.predicted_violation(tick) > 0
        )

    def forbid(self, state: DurableState, tick: Assessed, forbidden_by: Guard | None, need: Need) -> Refusal | None:
        """The first guard that forbids a trial now; the last is that the model must fit."""
        return super().forbid(state, tick, forbidden_by, need) or self._gate.contradiction(tick, need)

    def tuning(self, state: DurableState, present: Parameters) -> Tuning:
        """The present parameters beside the usual ones, and what the model expects of those."""
        tuning = super().tuning(state, present)
        is_steered = GRAY_BOX in (state.last_direction, state.trial and state.trial.direction)
        if tuning.is_tuned and (is_steered or self.has_model):
            return tuning._replace(predicted=self._cluster.expectations.predicted_violation(tuning.usual))
        return tuning

    def restorable_values(self, state: DurableState, parameters: Parameters) -> dict[str, float]:
        """The usual value of each parameter that IACE has changed for the KPIs; α may follow the supply instead."""
        usual = super().restorable_values(state, parameters)
        return {name: value for name, value in usual.items() if name != ALPHA or not self._cluster.supply.is_known}

    @property
    def has_model(self) -> bool:
        """Whether there is a model that the measurements do not refute."""
        return self._cluster.expectations.has_model

    @property
    def works_despite_doubt(self) -> bool:
        """Whether the model may be misled, but commits and retries support the latest trial."""
        return self._cluster.works_despite_doubt

    @property
    def has_members(self) -> bool:
        """Whether the cluster shows its nodes."""
        return self._nodes_in_service > 0

    def disturbance(self, tick: Assessed) -> Disturbance | None:
        """Wrong sensors, or a node that is to be isolated."""
        service = self._service
        if tick.assessment.disagreement > DISAGREEMENT_NAMED and (service.is_pending or service.has_improved):
            # Commits and retries need no sensors, so they can show that the values work while the KPIs are wrong.
            return Disturbance(Ending.WAIT) if service.is_pending else Disturbance(Ending.KEEP, WORKS)
        if tick.assessment.sensors_doubted and not self._cluster.expectations.is_measured:
            return Disturbance(Ending.ROLL_BACK, SUSPECT)  # the same sensors may have caused the trial
        if self._is_doubted:
            return Disturbance(Ending.INTERRUPT, SUSPECT)
        # Isolation comes first, but a well that was there before the trial does not end it.
        waiting = {node for node, guard in self._gate.awaiting_isolation.items() if guard == Guard.TRIAL_OPEN}
        return (
            Disturbance(Ending.INTERRUPT, "a gravity well is to be isolated") if waiting - self._known_wells else None
        )

    def diagnosis(self, tick: Assessed, need: Need) -> Mapping[str, object]:
        """The cause, the parameters that can help, and the evidence."""
        return diagnose(tick.assessment, need, tick.parameters)

    def explanation(self, tick: Assessed) -> ev.Advice:
        """The likely cause by the nodes and the environment, and its remedy."""
        facts = (tick.assessment, tick.parameters, self._gravity_critical)
        return {"cause": likely_cause(*facts), "remedy": remedy(*facts)}

    def _slow_every_s(self) -> float:
        """A calculated step against a runaway supply, or a lack of money, does not wait."""
        return 0.0 if self._cluster.supply.is_known else self.policy.slow_every_s

    def _disturbances(self, state: DurableState, tick: Assessed, need: Need) -> Iterator[Check]:
        return self._gate.checks(state, tick.assessment, need)
