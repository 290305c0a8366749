"""Decides whether the KPIs need healing, and what in a QECS cluster forbids a trial now.

Healing is needed if a KPI is persistently outside its limit. It is needed sooner if the identified environment explains
the problem, which single bad nodes and noise seldom do, and immediately if the cluster is about to collapse.

Isolation comes first, so a trial waits for a node that is about to be isolated. It does not wait for a node that a
guard keeps in service, or for a cluster that is out of step as a whole.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain

import numpy as np

from metrics.assessment import Assessment
from metrics.cluster_diagnosis import DISAGREEMENT_NAMED
from metrics.haru import plant_model
from metrics.haru.autoregression import KpiForecasts
from metrics.kpi import KpiStatus
from metrics.parameters import Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing.strategy import Need
from state.healing.system import Check
from state.journal.records import DurableState
from state.nodes.evidence.bad_nodes import DRIFT_SPREAD
from state.nodes.guards.guards import Guard
from state.qecs.declarations import SMOOTHING_TICKS, TUNABLE_KPIS, ClusterPolicy

CHANCE_VIOLATION = 0.3  # divided by the nodes: the noise of a healthy cluster can make the model predict as much
COLLAPSE_VIOLATION = 0.1  # predicted; from this on healing does not wait for `trigger_ticks`
# These guards delay an isolation that is otherwise allowed.
DELAYING_GUARDS = frozenset({Guard.TRIAL_OPEN, Guard.LOOK_AGAIN, Guard.RATE, Guard.MINUTE_RATE})
SUSPECT_SHARE = 0.75  # of the critical gravity, from which a node may be the cause before it is confirmed
DISTURBING_SHARE = 0.01  # of the nodes, if they left or returned; fewer move the mean KPIs by less than the noise
DRIFT_S = 60.0  # how long a drift of the environment is remembered, because the spread of the nodes fluctuates
PLANT_SAFE_MIN = {"gas": 0.90, "rsi": 0.65}  # below either, a QECS cluster reports its own safe mode
OUTSIDE = (KpiStatus.WARNING, KpiStatus.CRITICAL)


class TrialGate:
    """Follows the KPIs and the nodes of one cluster. What it learns is not stored, so a restart loses it.

    Args:
        policy: the settings.
        gravity_critical: |g| from which a node is a gravity well.

    Attributes:
        awaiting_isolation: the bad nodes that will be isolated soon, each with the guard that delays it.
        is_model_checked: whether the model has ever been compared with a measurement.
    """

    def __init__(self, policy: ClusterPolicy, gravity_critical: float) -> None:
        self.awaiting_isolation: dict[str, str] = {}
        self.is_model_checked = False
        self._policy = policy
        self._gravity_critical = gravity_critical
        self._broken_by_tick: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._near_limit_by_tick: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._drifted_at_s = -math.inf
        self._doubted_at_s = -math.inf
        self._suspect_since_s: float | None = None
        self._kpi_values: dict[str, float] = {}
        self._now_s = 0.0

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note the refused isolations of this tick."""
        awaiting = {}
        for refusal in refusals:
            if refusal.rule == "isolate" and refusal.guard in DELAYING_GUARDS:
                awaiting[refusal.subject] = refusal.guard
        self.awaiting_isolation = awaiting

    def doubt(self, assessment: Assessment) -> None:
        """Add one tick whose evidence is doubted: it forbids trials for a while."""
        self._now_s = assessment.plant_time_s
        self._doubted_at_s = assessment.plant_time_s
        self._broken_by_tick.clear()
        self._near_limit_by_tick.clear()

    def count(self, assessment: Assessment) -> None:
        """Add one tick."""
        self._now_s = assessment.plant_time_s
        if assessment.disagreement > DISAGREEMENT_NAMED:  # too little for SAFE_MODE, but enough to mislead the model
            self._doubted_at_s = self._now_s
        self._count_kpis(assessment)
        self._watch_suspects(assessment)

    def _count_kpis(self, assessment: Assessment) -> None:
        """Note which tunable KPIs are outside their limits in this tick, and which are near them."""
        verdicts = assessment.trusted_kpis
        earlier_values = self._kpi_values
        self._kpi_values = {name: verdicts[name].value for name in TUNABLE_KPIS if name in verdicts}
        margins = self._policy.limits.with_margins
        broken = set()
        near_limit = set()
        for name, value in self._kpi_values.items():
            # The KPIs are moving averages. A KPI that is bad only because of a past problem needs no healing.
            unsmoothed = value + (SMOOTHING_TICKS - 1) * (value - earlier_values.get(name, value))
            if margins.excess(name, unsmoothed) > 0.0:
                if verdicts[name].status in OUTSIDE:
                    broken.add(name)
                if margins.excess(name, value) > 0.0:
                    near_limit.add(name)
        self._broken_by_tick.append(frozenset(broken))
        self._near_limit_by_tick.append(frozenset(broken | near_limit))

    def _watch_suspects(self, assessment: Assessment) -> None:
        """Note since when a single node may be the cause of bad KPIs."""
        now_s = self._now_s
        if assessment.findings is not None and assessment.findings.spread >= DRIFT_SPREAD:
            self._drifted_at_s = now_s  # the spread of all nodes exceeds that of healthy ones, not a single node
        # In a drift all nodes move apart, so a high gravity does not point to one of them.
        has_drifted = now_s - self._drifted_at_s <= DRIFT_S
        if has_drifted or worst_gravity(assessment) <= SUSPECT_SHARE * self._gravity_critical:
            self._suspect_since_s = None
        elif self._suspect_since_s is None:
            self._suspect_since_s = now_s

    def need(self, tick: Assessed) -> Need | None:
        """Why the couplings should be steered, or None."""
        assessment = tick.assessment
        persistent = self._policy.limits.targets.keys() & set(assessment.unhealthy(trusted=True))
        broken_now = self._broken_by_tick[-1] if self._broken_by_tick else frozenset()
        breached = _in_most_ticks(self._broken_by_tick)
        heading: set[str] = set()
        if self._policy.preventive:
            heading = _in_most_ticks(self._near_limit_by_tick) | _forecast_to_break(assessment)
        predicted = self.predicted_violation(tick) if breached or heading or broken_now else 0.0
        if predicted > COLLAPSE_VIOLATION:
            breached |= broken_now
        nodes = 1 if assessment.environment is None else assessment.environment.nodes
        by_chance = 0.0 if self._policy.preventive else CHANCE_VIOLATION / nodes
        modelled = bool(breached or heading) and predicted > by_chance
        if not (persistent or modelled):
            return None
        breached |= persistent
        return Need(tuple(sorted(breached)), tuple(sorted(heading - breached)), modelled)

    def predicted_violation(self, tick: Assessed) -> float:
        """The violation that the identified environment explains without single unusual nodes; 0 without one."""
        if tick.assessment.environment is None or tick.parameters is None:
            return 0.0
        prediction = plant_model.predict(typical(tick.assessment.environment), tick.parameters)
        return float(self._policy.limits.violation({name: getattr(prediction, name) for name in TUNABLE_KPIS}))

    def nodes_await_return(self, assessment: Assessment) -> bool:
        """Whether several isolated nodes look healthy again; a trial that can wait would hold back their capacity."""
        findings = assessment.findings
        active = assessment.active
        if findings is None or active is None:
            return False
        has_recovered = ~active & findings.trusted & ~findings.above(self._gravity_critical)
        return int(np.count_nonzero(has_recovered)) > 1

    def checks(self, state: DurableState, assessment: Assessment, need: Need) -> Iterator[Check]:
        """The guards against a trial whose KPIs the nodes or the sensors have disturbed."""
        policy = self._policy
        now_s = self._now_s
        disagreement = assessment.disagreement
        yield Check(disagreement > DISAGREEMENT_NAMED, Guard.SENSORS, disagreement, DISAGREEMENT_NAMED)
        yield Check(bool(self.awaiting_isolation), "gravity_well", len(self.awaiting_isolation), 0.0)
        yield Check(bool(state.intents), Guard.IN_FLIGHT, len(state.intents), 0.0)
        yield Check(_is_held_by_plant(assessment), "plant_safe_mode", 1.0, 0.0)
        suspect_s = policy.suspect_s if self._suspect_since_s is None else now_s - self._suspect_since_s
        yield Check(suspect_s < policy.suspect_s and not need.modelled, "suspect_node", suspect_s, policy.suspect_s)
        holdoff_s = min(policy.holdoff_s, policy.holdoff_model_s) if need.modelled else policy.holdoff_s
        quiet_s = self._quiet_s(state, assessment)
        yield Check(quiet_s < holdoff_s, "holdoff", quiet_s, holdoff_s)
        # The KPIs are averages: doubtful ticks affect them for as long as nodes that left or returned.
        undoubted_s = now_s - self._doubted_at_s
        yield Check(undoubted_s < policy.holdoff_s, "holdoff", undoubted_s, policy.holdoff_s)

    def contradiction(self, tick: Assessed, need: Need) -> Refusal | None:
        """The refusal of a trial whose values come from a model that does not explain the present."""
        # Steering corrects the model by measurements. Before the first one, and for a proposal, it must fit as it is.
        must_fit = need.is_by_model and (bool(need.proposal) or not self.is_model_checked)
        contradiction = contradicted(tick.assessment, tick.parameters) if must_fit else None
        if contradiction is None:
            return None
        subject = need.proposal or contradiction.kpi
        return Refusal("heal", "model_contradicted", subject, contradiction.error, contradiction.tolerated, self._now_s)

    def _quiet_s(self, state: DurableState, assessment: Assessment) -> float:
        """Time since the last disturbance; nodes that left or returned count only if there are enough of them."""
        nodes = 1 if assessment.topology is None else len(assessment.topology.nodes)
        switch_times = []
        for node, record in state.nodes.items():
            has_switched = state.is_isolated(node) or state.is_on_probation(node)
            if has_switched and self._now_s - record.since_s < self._policy.holdoff_s:
                switch_times.append(record.since_s)
        # The KPIs are means over the nodes: the isolation of one in 50 moves them, and that of one in 200 does not.
        is_disturbed = bool(switch_times) and len(switch_times) >= DISTURBING_SHARE * nodes
        switched_at_s = max(switch_times) if is_disturbed else 0.0
        return self._now_s - max(state.last_disturbance_s, switched_at_s)


def typical(environment: plant_model.Environment) -> plant_model.Environment:
    """The environment without the model's bias, whose cause is unknown, and without single unusual nodes."""
    spread = min(environment.frequency_spread, environment.typical_spread)
    return replace(environment, frequency_spread=spread, bias=plant_model.Bias())


def contradicted(assessment: Assessment, parameters: Parameters | None) -> plant_model.Contradiction | None:
    """The first KPI that differs too much from the model's prediction; None also without an environment.

    In a collapse the model misses the present, but still knows the couplings that would lock the phases.
    """
    is_critical = any(
        assessment.trusted_kpis[name].status is KpiStatus.CRITICAL
        for name in TUNABLE_KPIS.keys() & assessment.trusted_kpis
    )
    if assessment.environment is None or parameters is None or is_critical:
        return None
    values = {name: verdict.value for name, verdict in assessment.trusted_kpis.items()}
    return plant_model.contradiction(assessment.environment, parameters, values)


def worst_gravity(assessment: Assessment) -> float:
    """Largest |g| of an active node with trusted evidence; 0 without one."""
    reading = assessment.findings
    active = assessment.active
    if reading is None or active is None:
        return 0.0
    has_evidence = active & reading.trusted & np.isfinite(reading.score)
    return reading.shown(reading.score.max(initial=0.0, where=has_evidence))


def _is_held_by_plant(assessment: Assessment) -> bool:
    """Whether the plant is in its own safe mode for another reason than bad KPIs, which a trial may correct."""
    values = {name: verdict.value for name, verdict in assessment.kpis.items()}  # the plant believes all its sensors
    is_explained = any(values.get(name, math.nan) < limit for name, limit in PLANT_SAFE_MIN.items())
    return bool(assessment.plant_safe_mode) and not is_explained


def _forecast_to_break(assessment: Assessment) -> set[str]:
    """The tunable KPIs that are healthy now, but forecast to be outside their limits even in the best case."""
    if isinstance(assessment.forecasts, KpiForecasts) and assessment.forecasts.are_surely_healthy:
        return set()
    names = set()
    for name, forecast in assessment.forecasts.items():
        if forecast.limit is None or name not in TUNABLE_KPIS:
            continue
        if assessment.trusted_kpis[name].status is not KpiStatus.HEALTHY:
            continue
        if forecast.limit.status(forecast.low) in OUTSIDE and forecast.limit.status(forecast.high) in OUTSIDE:
            names.add(name)
    return names


def _in_most_ticks(ticks: deque[frozenset[str]]) -> set[str]:
    """The KPIs that are in more than half of the ticks of a full window."""
    names = list(chain.from_iterable(ticks))
    return {name for name in names if 2 * names.count(name) > (ticks.maxlen or 0)}
