"""Decides whether the KPIs need healing, and which guard forbids a trial now.

Healing is needed if a KPI is persistently outside its limit. It is needed sooner if the identified environment explains
the problem, which single bad nodes and noise seldom do, and at once if the cluster is about to collapse.

Isolation comes first, so a trial waits for a node that is about to be isolated. It does not wait for a node that a
guard keeps in service, or for a cluster that is out of step as a whole.
"""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

from metrics.assessment import Assessment
from metrics.cluster_diagnosis import DISAGREEMENT_NAMED
from metrics.haru import plant_model
from metrics.haru.autoregression import KpiForecasts
from metrics.kpi import KpiStatus
from metrics.observation import Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing import SMOOTHING_TICKS, TUNABLE_KPIS, HealingPolicy
from state.journal.records import DurableState
from state.nodes.evidence.bad_nodes import DRIFT_SPREAD
from state.nodes.guards.guards import Guard

CHANCE_VIOLATION = 0.3  # divided by the nodes: the noise of a healthy cluster can make the model predict as much
COLLAPSE_VIOLATION = 0.1  # predicted; from this on healing does not wait for `trigger_ticks`
# These guards delay an isolation that is otherwise allowed.
DELAYING_GUARDS = frozenset({Guard.TRIAL_OPEN, Guard.LOOK_AGAIN, Guard.RATE, Guard.MINUTE_RATE})
SUSPECT_SHARE = 0.75  # of the critical gravity, from which a node may be the cause before it is confirmed
DISTURBING_SHARE = 0.01  # of the nodes, if they left or returned; fewer move the mean KPIs by less than the noise
DRIFT_S = 60.0  # how long a drift of the environment is remembered, because the spread of the nodes fluctuates
PLANT_SAFE_MIN = {"gas": 0.90, "rsi": 0.65}  # below either, a QECS cluster reports its own safe mode
OUTSIDE = (KpiStatus.WARNING, KpiStatus.CRITICAL)


@dataclass(frozen=True, slots=True)
class Need:
    """Why a trial is needed.

    Attributes:
        breached: KPIs outside their limits.
        heading: KPIs close to their limits, or forecast to leave them.
        modelled: the identified environment explains it.
        proposal: the approved proposal that asks for it.
    """

    breached: tuple[str, ...] = ()
    heading: tuple[str, ...] = ()
    modelled: bool = False
    proposal: str | None = None

    @property
    def kpis(self) -> tuple[str, ...]:
        """All KPIs that need it."""
        return *self.breached, *self.heading

    @property
    def subject(self) -> str:
        """What needs it, for refusals."""
        return self.proposal or ",".join(self.kpis)


class TrialGate:
    """Follows the KPIs and the nodes of one cluster; volatile.

    Args:
        policy: the settings.
        gravity_critical: |g| from which a node is a gravity well.

    Attributes:
        awaiting_isolation: the bad nodes that will be isolated soon, each with the guard that delays it.
        is_model_checked: whether the model has ever been compared with a measurement.
    """

    def __init__(self, policy: HealingPolicy, gravity_critical: float) -> None:
        self.awaiting_isolation: dict[str, str] = {}
        self.is_model_checked = False
        self._policy = policy
        self._gravity_critical = gravity_critical
        self._broken: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._close: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._drifted_at_s = self._doubted_at_s = -math.inf
        self._suspect_since_s: float | None = None
        self._values: dict[str, float] = {}
        self._now_s = 0.0

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note the refused isolations of this tick."""
        self.awaiting_isolation = {
            refusal.subject: refusal.guard
            for refusal in refusals
            if refusal.rule == "isolate" and refusal.guard in DELAYING_GUARDS
        }

    def doubt(self, assessment: Assessment) -> None:
        """Add one tick whose evidence is doubted: it forbids trials for a while."""
        self._now_s = self._doubted_at_s = assessment.plant_time_s
        self._broken.clear()
        self._close.clear()

    def count(self, assessment: Assessment) -> None:
        """Add one tick."""
        self._now_s = now_s = assessment.plant_time_s
        tuned = {name: assessment.trusted_kpis[name] for name in TUNABLE_KPIS if name in assessment.trusted_kpis}
        if assessment.disagreement > DISAGREEMENT_NAMED:  # too little for SAFE_MODE, but enough to mislead the model
            self._doubted_at_s = now_s
        earlier = self._values
        self._values = {name: verdict.value for name, verdict in tuned.items()}
        # The KPIs are moving averages. One that only still contains a problem of the past needs no healing.
        latest = {
            name: value + (SMOOTHING_TICKS - 1) * (value - earlier.get(name, value))
            for name, value in self._values.items()
        }
        margins = self._policy.limits.with_margins()
        tuned = {name: verdict for name, verdict in tuned.items() if margins.excess(name, latest[name]) > 0.0}
        broken = frozenset(name for name, verdict in tuned.items() if verdict.status in OUTSIDE)
        self._broken.append(broken)
        self._close.append(broken | {name for name, kpi in tuned.items() if margins.excess(name, kpi.value) > 0.0})
        if assessment.findings is not None and assessment.findings.spread >= DRIFT_SPREAD:
            self._drifted_at_s = now_s  # the spread of all nodes exceeds that of healthy ones, not a single node
        has_drifted = now_s - self._drifted_at_s <= DRIFT_S
        if has_drifted or worst_gravity(assessment) <= SUSPECT_SHARE * self._gravity_critical:
            self._suspect_since_s = None
        elif self._suspect_since_s is None:
            self._suspect_since_s = now_s

    def need(self, tick: Assessed) -> Need | None:
        """Why the couplings should be steered, or None."""
        assessment = tick.assessment
        persistent = TUNABLE_KPIS.keys() & set(assessment.unhealthy(trusted=True))
        broken_now = self._broken[-1] if self._broken else frozenset()
        breached = _most(self._broken)
        heading = _most(self._close) | _drifting(assessment) if self._policy.preventive else set()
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
        findings, active = assessment.findings, assessment.active
        if findings is None or active is None:
            return False
        return int(np.count_nonzero(~active & findings.trusted & ~findings.above(self._gravity_critical))) > 1

    def forbid(self, state: DurableState, tick: Assessed, forbidden_by: Guard | None, need: Need) -> Refusal | None:
        """The first guard that forbids a trial now, or None if it may be made."""
        policy, now_s, assessment, parameters = self._policy, self._now_s, tick.assessment, tick.parameters
        holdoff_s = min(policy.holdoff_s, policy.holdoff_model_s) if need.modelled else policy.holdoff_s
        quiet_s = self._quiet_s(state, assessment)
        # The KPIs are averages: doubtful ticks affect them for as long as nodes that left or returned.
        undoubted_s = now_s - self._doubted_at_s
        suspect_s = policy.suspect_s if self._suspect_since_s is None else now_s - self._suspect_since_s
        tokens = policy.tokens(state.trial_tokens, now_s - state.trial_tokens_at_s)
        guards: tuple[tuple[bool, str, float, float], ...] = (
            (parameters is None, Guard.CAPABILITY, 0.0, 1.0),
            (forbidden_by is not None, forbidden_by or "", 0.0, 1.0),
            (assessment.disagreement > DISAGREEMENT_NAMED, Guard.SENSORS, assessment.disagreement, DISAGREEMENT_NAMED),
            (bool(self.awaiting_isolation), "gravity_well", len(self.awaiting_isolation), 0.0),
            (bool(state.intents), Guard.IN_FLIGHT, len(state.intents), 0.0),
            (_is_held_by_plant(assessment), "plant_safe_mode", 1.0, 0.0),
            (suspect_s < policy.suspect_s and not need.modelled, "suspect_node", suspect_s, policy.suspect_s),
            (quiet_s < holdoff_s, "holdoff", quiet_s, holdoff_s),
            (undoubted_s < policy.holdoff_s, "holdoff", undoubted_s, policy.holdoff_s),
            (tokens < 1.0, Guard.RATE, tokens, 1.0),
        )
        for forbids, guard, observed, limit in guards:
            if forbids:
                return Refusal("heal", guard, need.subject, observed, limit, now_s)
        # Steering corrects the model by measurements. Before the first one, and for a proposal, it must fit as it is.
        contradiction = contradicted(assessment, parameters) if need.proposal or not self.is_model_checked else None
        if contradiction is None:
            return None
        subject = need.proposal or contradiction.kpi
        return Refusal("heal", "model_contradicted", subject, contradiction.error, contradiction.tolerated, now_s)

    def _quiet_s(self, state: DurableState, assessment: Assessment) -> float:
        """Time since the last disturbance; nodes that left or returned count only if there are enough of them."""
        nodes = 1 if assessment.topology is None else len(assessment.topology.nodes)
        switched = [
            record.since_s
            for node, record in state.nodes.items()
            if state.is_isolated(node) or state.is_on_probation(node)
        ]
        recent = [at_s for at_s in switched if self._now_s - at_s < self._policy.holdoff_s]
        disturbed = bool(recent) and len(recent) >= DISTURBING_SHARE * nodes
        return self._now_s - max(state.last_disturbance_s, max(recent) if disturbed else 0.0)


def typical(environment: plant_model.Environment) -> plant_model.Environment:
    """The environment without the model's bias, whose cause is unknown, and without single unusual nodes."""
    spread = min(environment.frequency_spread, environment.typical_spread)
    return replace(environment, frequency_spread=spread, bias=plant_model.Bias())


def contradicted(assessment: Assessment, parameters: Parameters | None) -> plant_model.Contradiction | None:
    """What the identified environment does not explain of the present; None also without an environment.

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
    reading, active = assessment.findings, assessment.active
    if reading is None or active is None:
        return 0.0
    return reading.shown(reading.score.max(initial=0.0, where=active & reading.trusted & np.isfinite(reading.score)))


def _is_held_by_plant(assessment: Assessment) -> bool:
    """Whether the plant is in its own safe mode for another reason than bad KPIs, which a trial may correct."""
    values = {name: verdict.value for name, verdict in assessment.kpis.items()}  # the plant believes all its sensors
    is_explained = any(values.get(name, math.nan) < limit for name, limit in PLANT_SAFE_MIN.items())
    return bool(assessment.plant_safe_mode) and not is_explained


def _drifting(assessment: Assessment) -> set[str]:
    """Tuned KPIs within their limits now whose whole forecast interval is outside them."""
    if isinstance(assessment.forecasts, KpiForecasts) and assessment.forecasts.are_surely_healthy:
        return set()
    return {
        name
        for name, forecast in assessment.forecasts.items()
        if forecast.limit is not None
        and name in TUNABLE_KPIS
        and assessment.trusted_kpis[name].status is KpiStatus.HEALTHY
        and all(forecast.limit.status(value) in OUTSIDE for value in (forecast.low, forecast.high))
    }


def _most(ticks: deque[frozenset[str]]) -> set[str]:
    """The KPIs that are in more than half of the ticks of a full window."""
    names = [name for tick in ticks for name in tick]
    return {name for name in names if 2 * names.count(name) > (ticks.maxlen or 0)}
