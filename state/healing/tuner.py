"""Decides whether a trial of other parameters is needed and may begin, and chooses the values.

If HARU has identified the environment, its model chooses the couplings; if it cannot (a plant that shows no phases),
the fixed-step rule does. `healing/supply.py` chooses α, and `trials.py` runs the trial.

Source: docs/qecs/model.md sections 2, 5 and 6.
"""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from metrics.assessment import Assessment
from metrics.haru import plant_model, tuning
from metrics.haru.autoregression import KpiForecasts
from metrics.haru.plant_model import Environment
from metrics.kpi import KpiStatus
from metrics.observation import PARAMETER_BOUNDS, Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing import COUPLINGS, SUPPLY_KPI, TUNABLE_KPIS, Change, HealingPolicy
from state.healing.supply import sheds_most
from state.healing.usual_values import typical
from state.journal.records import GRAY_BOX, IMPROVEMENT, DurableState, NodeStatus
from state.nodes.bad_nodes import DRIFT_SPREAD
from state.nodes.guards import Guard

COHERENCE_MIN = 0.90  # the constraints of J, fixed weights: docs/qecs/model.md section 2
GAS_MIN = 0.95
ACTION_COST_MAX = 0.05
DIGITS = 6  # significant digits of a proposed coupling, for readability


@dataclass(frozen=True, slots=True)
class Need:
    """Why a trial is needed.

    Attributes:
        breached: KPIs outside their limits.
        heading: KPIs close to their limits, or forecast to leave them.
        modelled: the identified environment explains it.
        proposal: the approved proposal that asks for it; an earlier exhaustion of healing does not forbid it.
        is_undo: it takes back a change of IACE's own; an exhaustion does not forbid that either.
    """

    breached: tuple[str, ...] = ()
    heading: tuple[str, ...] = ()
    modelled: bool = False
    proposal: str | None = None
    is_undo: bool = False

    @property
    def kpis(self) -> tuple[str, ...]:
        """All KPIs that need it."""
        return *self.breached, *self.heading

    @property
    def subject(self) -> str:
        """What needs it, for refusals."""
        return self.proposal or ",".join(self.kpis)


COST_NAMES = {
    "effort": "synchronisation",
    "retries": "retries",
    "shed": "rejected transactions",
    "invalid": "invalid transactions",
}
MOVED_FACTOR = 1.5  # a part of the environment is reported if it differs from the healthy one by this factor
MOVED_MIN = 0.01  # and by this amount


def diagnose(assessment: Assessment, need: Need, parameters: Parameters | None = None) -> dict[str, object]:
    """The diagnosis as JSON values for the journal: the cause, the parameters that can help, and the evidence.

    No parameter is changed for a node fault, because isolation comes first. Every other cause lies in the environment.
    """
    by_nodes = _is_fault_of_nodes(assessment, need)
    parameters_of = {**TUNABLE_KPIS, SUPPLY_KPI: ("alpha",)}
    if assessment.environment is not None and parameters and tuning.is_throttled(assessment.environment, parameters):
        parameters_of |= {name: (*names, "action_cost_limit") for name, names in TUNABLE_KPIS.items()}
    helping = set[str]().union(*(parameters_of[name] for name in need.kpis)) if not by_nodes else ()
    return {
        "cause": "nodes" if by_nodes else "environment" if need.kpis else "unknown",
        "breached": list(need.breached),
        "heading": list(need.heading),
        "parameters": sorted(helping),
        "costliest": _costliest(assessment, need),
        "evidence": {name: value for name, value in _evidence(assessment, need, parameters) if math.isfinite(value)},
        "moved": list(moved(assessment.environment)),
    }


def _summary(assessment: Assessment, need: Need) -> str:
    """The diagnosis in one line."""
    costliest = _costliest(assessment, need)
    parts = [f"{', '.join(need.breached)} outside limits"] if need.breached else []
    parts += [f"{', '.join(need.heading)} about to leave the limits"] if need.heading else []
    parts += [f"most of the cost comes from {COST_NAMES[costliest]}"] if costliest else []
    return "; ".join([*parts, *moved(assessment.environment)])


def _is_fault_of_nodes(assessment: Assessment, need: Need) -> bool:
    """Whether only the cost is too high, and invalid transactions are its largest part."""
    return need.breached == ("action_cost",) and _costliest(assessment, need) == "invalid"


def _costliest(assessment: Assessment, need: Need) -> str:
    """The largest component of the action cost if its budget is exceeded, else ""."""
    if assessment.costs is None or "action_cost" not in need.breached:
        return ""
    return max(assessment.costs.as_dict().items(), key=lambda item: item[1])[0]


def _evidence(assessment: Assessment, need: Need, parameters: Parameters | None) -> Iterator[tuple[str, float]]:
    for name in dict.fromkeys((*need.kpis, *TUNABLE_KPIS)):
        if name in assessment.kpis:
            yield name, assessment.kpis[name].value
        if name in need.kpis and name in assessment.forecasts:
            yield f"{name}_forecast", assessment.forecasts[name].mean
    if TUNABLE_KPIS.keys() & set(need.kpis) and assessment.environment is not None and parameters is not None:
        untuned = tuning.outlook(assessment.environment, parameters)
        yield from ((f"{name}_untuned", getattr(untuned, name)) for name in TUNABLE_KPIS)
    if assessment.findings is not None:
        yield "gravity_max", _worst(assessment)
        yield "spread", assessment.findings.spread
    if assessment.costs is not None:
        yield from ((f"cost_{name}", value) for name, value in assessment.costs.as_dict().items())
    if assessment.environment is not None:
        yield from ((f"environment_{name}", value) for name, value in _figures(assessment.environment).items())


def _figures(environment: Environment) -> dict[str, float]:
    """The identified environment in the units of docs/qecs/model.md section 1."""
    return {
        "omega_rad_s": environment.frequency_spread**0.5,
        "omega_cluster_rad_s": environment.cluster_spread**0.5,
        "w0_rad_s": environment.drift,
        "sigma": environment.phase_noise**0.5,
        "sigma_m": environment.sensing_noise**0.5,
        "load_per_s": environment.load,
        "kappa": environment.price,
    }


def moved(environment: Environment | None) -> Iterator[str]:
    """What in the environment differs from a healthy one, in words."""
    usual = _figures(Environment())
    for name, value in (_figures(environment) if environment is not None else {}).items():
        low, high = sorted((abs(value), usual[name]))
        if high > MOVED_FACTOR * low and high - low > MOVED_MIN:
            yield f"{name} {value:.3g} (usual {usual[name]:.3g})"


def _worst(assessment: Assessment) -> float:
    """Largest |g| of an active node with trusted evidence; 0 without one."""
    reading, active = assessment.findings, assessment.active
    if reading is None or active is None:
        return 0.0
    return reading.shown(reading.score.max(initial=0.0, where=active & reading.trusted & np.isfinite(reading.score)))


# In the order in which they are tried; exponents of the step for λ1 and λ2.
FIXED_STEPS: Mapping[str, tuple[int, int]] = {
    "both_up": (1, 1),
    "global_up": (0, 1),
    "local_up": (1, 0),
    "both_down": (-1, -1),
}
LIMITS = replace(
    tuning.DEFAULT_POLICY, coherence_min=COHERENCE_MIN, gas_min=GAS_MIN, action_cost_max=ACTION_COST_MAX
)  # without margins


def next_change(
    policy: HealingPolicy, state: DurableState, assessment: Assessment, parameters: Parameters, need: Need
) -> Change | None:
    """The couplings worth a trial, or None if nothing within reach is expected to help.

    The fixed-step rule strengthens the couplings while coherence or alignment is too low, and takes the next direction
    after one without success. Smaller steps recover later, larger ones come near the region in which the objective
    rises steeply; extremum seeking recovers fewer clusters.
    """
    environment = assessment.environment
    if _is_fault_of_nodes(assessment, need):
        return None
    if environment is None:
        last = state.last_direction
        return propose(policy, parameters, need.breached, last_direction=last, last_kept=state.last_kept)
    proposal = tuning.propose(environment, parameters, violating=bool(need.breached), trust=state.trust)
    if proposal is None:
        return None
    gained = proposal.present.objective - proposal.expected.objective
    if not need.breached and gained <= policy.early_gain / state.trust:
        return None
    throttled = "; effort is at I_lim" if tuning.is_throttled(environment, parameters) else ""
    return Change(GRAY_BOX, proposal.parameters, f"{_summary(assessment, need)}{throttled}; {proposal.reason}")


def propose(
    policy: HealingPolicy, parameters: Parameters, unhealthy: tuple[str, ...], *, last_direction: str, last_kept: bool
) -> Change | None:
    """The next fixed step, or None if no coupling can help or every bound is reached.

    Args:
        policy: the numbers.
        parameters: the current ones.
        unhealthy: KPIs persistently outside their limits.
        last_direction: direction of the latest closed trial, "" if there was none.
        last_kept: whether that trial was kept; the next step then goes the same way.
    """
    tunable = sorted(TUNABLE_KPIS.keys() & set(unhealthy))
    if not tunable:
        return None
    names = list(FIXED_STEPS)
    first = 0 if last_direction not in names else names.index(last_direction) + (0 if last_kept else 1)
    for offset in range(len(names)):
        direction = names[(first + offset) % len(names)]
        values = {}
        for name, exponent in zip(COUPLINGS, FIXED_STEPS[direction], strict=True):
            low, high = PARAMETER_BOUNDS[name]
            stepped = getattr(parameters, name) * policy.step**exponent
            values[name] = round(min(high, max(low, stepped)), DIGITS)
        changed = replace(parameters, **values)
        if changed != parameters:
            return Change(direction, changed, f"{', '.join(tunable)} outside limits; fixed step {direction}")
    return None


def restore_coupling(parameters: Parameters, need: Need) -> Change | None:
    """Stronger couplings for phases that have lost their lock; None if the KPIs do not point to that.

    The model assumes locked phases, and then misses the present, so this change uses none. Couplings that are too weak
    for any environment get their defaults. If each cluster is in step, but not with the others, λ2 is doubled.
    """
    breached = ", ".join(need.breached)
    gains = plant_model.limited_gains(Environment(), parameters)
    if breached and gains.k1 + gains.k2 < CONTRACTION_WEAK:
        defaults = Parameters().as_dict()
        raised = {name: max(getattr(parameters, name), defaults[name]) for name in (*COUPLINGS, "action_cost_limit")}
        reason = f"{breached} outside limits; the coupling is far too weak, so the defaults are tried"
        return Change("both_up", replace(parameters, **raised), reason)
    doubled = min(2.0 * parameters.lambda2, PARAMETER_BOUNDS["lambda2"][1])
    if "coherence" in need.breached and "gas" not in need.breached and doubled > parameters.lambda2:
        reason = f"{breached} outside limits; the clusters are out of step with each other, so λ2 is raised"
        return Change("global_up", replace(parameters, lambda2=doubled), reason)
    return None


def explained(assessment: Assessment, parameters: Parameters) -> bool:
    """Whether the identified environment alone explains a broken limit."""
    environment = assessment.environment
    return environment is not None and tuning.outlook(typical(environment), parameters, LIMITS).shortfall > 0.0


def contradicted(assessment: Assessment, parameters: Parameters | None) -> plant_model.Contradiction | None:
    """What the identified environment does not explain of the present; None also without an environment."""
    if assessment.environment is None or parameters is None:
        return None
    values = {name: verdict.value for name, verdict in assessment.kpis.items()}
    return plant_model.contradiction(assessment.environment, parameters, values)


def out_of_reach(assessment: Assessment) -> str:
    """Explain why no couplings within their bounds would hold the limits, and what would; "" if some might."""
    environment = assessment.environment
    if environment is None:
        return ""
    best = tuning.best_within_bounds(environment, LIMITS)
    if best.shortfall <= 0.0:
        return ""
    reason = (
        "no couplings within their bounds are expected to hold the limits: at best "
        f"coherence {best.coherence:.3f}, gas {best.gas:.3f}, action_cost {best.action_cost:.4f}"
    )
    if sheds_most(assessment):
        reason += f"; {environment.load:.3g} transactions per second and node need more capacity or less demand"
    return reason


LOOK_TICKS = 10  # between two evaluations
REMEMBERED = 60  # environments, one per evaluation
AVERAGED = 3  # latest of them, over which the expected gain is averaged


class ImprovementWatch:
    """Looks for improvements on one plant; its data is volatile.

    The model is evaluated every few ticks, and the expected gain is averaged over the last few environments, so that no
    decision depends on a single estimate. The new couplings are also checked against all environments of the last ten
    minutes: in none of them may they miss the margins by more than the current ones did at worst. So couplings that are
    needed periodically are not given up between two peaks. The model's recent errors are subtracted from a saving.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._environments: deque[Environment] = deque(maxlen=REMEMBERED)

    def count(self, assessment: Assessment) -> None:
        """Add one tick."""
        if assessment.environment is not None and assessment.tick % LOOK_TICKS == 0:
            self._environments.append(assessment.environment)

    def forget(self) -> None:
        """Discard all environments, because the evidence is doubted and the latest ones may be wrong, too."""
        self._environments.clear()

    def due(self, assessment: Assessment) -> bool:
        """Whether the model is evaluated in this tick."""
        return assessment.tick % LOOK_TICKS == 0 and len(self._environments) >= AVERAGED

    def next_change(
        self, state: DurableState, assessment: Assessment, parameters: Parameters, noise: float
    ) -> Change | None:
        """The change worth a trial, in a tick at which an evaluation is due; None if there is none.

        Args:
            state: durable, for the trust.
            assessment: the tick's, already included in the averages.
            parameters: the current ones.
            noise: saving that a trial could not distinguish from noise; infinite if it could detect none.
        """
        environment, policy = assessment.environment, self._policy
        if environment is None or (math.isinf(noise) and not self._mean("shortfall", parameters)):
            return None  # there is neither a margin to restore nor a saving that a trial could show
        proposal = tuning.propose(environment, parameters, violating=False, trust=state.trust)
        if proposal is None:
            return None
        restored, gained, saved = (
            self._mean(name, parameters) - self._mean(name, proposal.parameters)
            for name in ("shortfall", "objective", "action_cost")
        )
        saving_min = max(noise, policy.min_effect, policy.improve_gain * proposal.present.action_cost)
        if restored > policy.min_effect and gained > policy.early_gain / state.trust:
            direction, reason = GRAY_BOX, "the margins are being lost"
        elif restored >= 0.0 and saved - abs(environment.bias.action_cost) > saving_min:
            direction, reason = IMPROVEMENT, "all KPIs are healthy"
        else:
            return None
        worst = self._worst_shortfall(proposal.parameters)
        if worst > 0.0 and worst > self._worst_shortfall(parameters):
            return None
        return Change(direction, proposal.parameters, f"{reason}; {proposal.reason}")

    def _mean(self, figure: str, parameters: Parameters) -> float:
        """The mean prediction of a figure over the latest environments."""
        recent = list(self._environments)[-AVERAGED:]
        return float(np.mean([getattr(tuning.outlook(environment, parameters), figure) for environment in recent]))

    def _worst_shortfall(self, parameters: Parameters) -> float:
        return max(tuning.outlook(environment, parameters).shortfall for environment in self._environments)


SUSPECT_SHARE = 0.75  # of the critical gravity, from which a node may be the cause before it is confirmed
SWITCHED = frozenset({NodeStatus.ISOLATED, NodeStatus.PROBATION})
DISTURBING_SHARE = 0.01  # of the nodes, if they left or returned; fewer move the mean KPIs by less than the noise
DRIFT_S = 60.0  # how long a drift of the environment is remembered, because the spread of the nodes fluctuates
MODEL_CONTRADICTED = "model_contradicted"  # the guard where the model does not explain the present
CONTRACTION_WEAK = 0.35  # λ_opt, 1/s, below which weak coupling explains a cluster out of step; usual are 0.48
TAIL = 1.35  # times the critical gravity; a drift does not explain higher values
PLANT_SAFE_MIN = {"gas": 0.90, "rsi": 0.65}  # below either, a QECS cluster reports its own safe mode
OUTSIDE = (KpiStatus.WARNING, KpiStatus.CRITICAL)


class TrialGate:
    """Tracks, tick by tick, whether a trial is needed and what forbids it.

    A trial is needed if a KPI is persistently outside its limits. It is needed sooner if a KPI has been outside or
    close for a few ticks, or is forecast to leave its limits, and the identified environment alone explains that:
    single bad nodes and noise seldom produce such an environment. Waiting longer would lose nodes: in a drift those at
    the tail of the frequencies soon become wells.

    A trial is forbidden whenever the KPIs are no evidence about the parameters: while nodes are the cause or may soon
    prove to be, actions are in progress, or the evidence is doubted, and after trials that did not help. The plant's
    own safe mode forbids one only if bad KPIs do not explain it.

    In an environment that has drifted, nodes at the tail of the frequencies look like wells. A trial may correct that,
    so such a well, slightly above the critical gravity, neither forbids nor ends one. Nor do clusters if several are
    out of step together, or if the coupling is weak. Otherwise one has a fault of its own, which stronger
    couplings would only hide.

    Args:
        policy: the numbers.
        gravity_critical: |g| from which a node is a gravity well.
    """

    def __init__(self, policy: HealingPolicy, gravity_critical: float) -> None:
        self._policy = policy
        self._gravity_critical = gravity_critical
        self._broken: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._close: deque[frozenset[str]] = deque(maxlen=policy.trigger_ticks)
        self._drifted_at_s = self._clusters_drifted_at_s = self._doubted_at_s = -math.inf
        self._suspect_since_s: float | None = None
        self._now_s = 0.0

    def doubt(self, assessment: Assessment) -> None:
        """Add one tick whose evidence is doubted: it forbids trials for a while."""
        self._now_s = self._doubted_at_s = assessment.plant_time_s
        self._broken.clear()
        self._close.clear()

    def count(self, assessment: Assessment) -> None:
        """Add one tick."""
        self._now_s = now_s = assessment.plant_time_s
        tuned = {name: assessment.kpis[name] for name in TUNABLE_KPIS if name in assessment.kpis}
        broken = frozenset(name for name, verdict in tuned.items() if verdict.status in OUTSIDE)
        self._broken.append(broken)
        self._close.append(broken | {name for name, verdict in tuned.items() if _near(name, verdict.value)})
        if assessment.findings is not None and assessment.findings.spread >= DRIFT_SPREAD:
            self._drifted_at_s = now_s  # the spread of all nodes exceeds that of healthy ones, not a single node
        if assessment.findings is not None:
            is_apart = assessment.findings.cluster_score > assessment.findings.limit(self._gravity_critical)
            contraction = assessment.kpis.get("lambda_opt")
            is_loose = contraction is not None and contraction.value < CONTRACTION_WEAK
            if 1 < np.count_nonzero(is_apart) < len(is_apart) or (is_loose and is_apart.any()):
                self._clusters_drifted_at_s = now_s
        if self._drifted or _worst(assessment) <= SUSPECT_SHARE * self._gravity_critical:
            self._suspect_since_s = None
        elif self._suspect_since_s is None:
            self._suspect_since_s = now_s

    def need(self, tick: Assessed) -> Need | None:
        """Why a trial of the couplings is needed, or None."""
        assessment, parameters = tick.assessment, tick.parameters
        persistent = TUNABLE_KPIS.keys() & set(assessment.unhealthy())
        breached = persistent | _most(self._broken)
        heading = (_most(self._close) | _drifting(assessment)) - breached if self._policy.preventive else set()
        modelled = bool(breached or heading) and parameters is not None and explained(assessment, parameters)
        return Need(tuple(sorted(breached)), tuple(sorted(heading)), modelled) if persistent or modelled else None

    def wells_matter(self, state: DurableState, assessment: Assessment) -> bool:
        """Whether a confirmed well is not explained by a drift; a missing node never is, nor one that skips work."""
        findings, topology = assessment.findings, assessment.topology
        if findings is None or topology is None:
            return bool(state.wells)
        wells, index = state.wells, topology.index
        if self._now_s - self._clusters_drifted_at_s <= DRIFT_S:  # nor can the nodes of these clusters be isolated
            members = {
                well for well in wells & index.keys() if topology.clusters[topology.cluster_of[index[well]]] in wells
            }
            wells = wells - members - set(topology.clusters)
        if not self._drifted:
            return bool(wells)
        at_tail = findings.score <= findings.limit(TAIL * self._gravity_critical)
        if assessment.drifting is not None:
            at_tail &= assessment.drifting
        return any(well not in index or not at_tail[index[well]] for well in wells)

    def nodes_await_return(self, assessment: Assessment) -> bool:
        """Whether several isolated nodes look healthy again; a trial that can wait would hold back their capacity."""
        findings, active = assessment.findings, assessment.active
        if findings is None or active is None:
            return False
        return int(np.count_nonzero(~active & findings.trusted & ~findings.above(self._gravity_critical))) > 1

    def calm(self, state: DurableState, assessment: Assessment) -> bool:
        """Whether all KPIs are healthy without a recent trial, so that a trial may aim at saving cost."""
        since_s = self._now_s - state.trial_tokens_at_s
        return not assessment.unhealthy() and since_s >= self._policy.improve_every_s / state.trust

    def forbid(self, state: DurableState, tick: Assessed, forbidden_by: Guard | None, need: Need) -> Refusal | None:
        """The first guard that forbids a trial now, or None if it may be made."""
        policy, now_s, assessment, parameters = self._policy, self._now_s, tick.assessment, tick.parameters
        holdoff_s = min(policy.holdoff_s, policy.holdoff_model_s) if need.modelled else policy.holdoff_s
        quiet_s = self._quiet_s(state, assessment)
        # The KPIs are averages: doubtful ticks affect them for as long as nodes that left or returned.
        undoubted_s = now_s - self._doubted_at_s
        suspect_s = policy.suspect_s if self._suspect_since_s is None else now_s - self._suspect_since_s
        tokens = policy.tokens(state.trial_tokens, now_s - state.trial_tokens_at_s)
        is_exhausted = now_s < state.exhausted_until_s and not (need.proposal or need.is_undo)
        guards: tuple[tuple[bool, str, float, float], ...] = (
            (parameters is None, Guard.CAPABILITY, 0.0, 1.0),
            (forbidden_by is not None, forbidden_by or "", 0.0, 1.0),
            (self.wells_matter(state, assessment), "gravity_well", len(state.wells), 0.0),
            (bool(state.intents), Guard.IN_FLIGHT, len(state.intents), 0.0),
            (_is_held_by_plant(assessment), "plant_safe_mode", 1.0, 0.0),
            (suspect_s < policy.suspect_s and not need.modelled, "suspect_node", suspect_s, policy.suspect_s),
            (quiet_s < holdoff_s, "holdoff", quiet_s, holdoff_s),
            (undoubted_s < policy.holdoff_s, "holdoff", undoubted_s, policy.holdoff_s),
            (is_exhausted, "exhausted", now_s, state.exhausted_until_s),
            (tokens < 1.0, Guard.RATE, tokens, 1.0),
        )
        for forbids, guard, observed, limit in guards:
            if forbids:
                return Refusal("heal", guard, need.subject, observed, limit, now_s)
        contradiction = contradicted(assessment, parameters)
        if contradiction is None:
            return None
        observed, limit = contradiction.error, contradiction.tolerated
        return Refusal("heal", MODEL_CONTRADICTED, need.proposal or contradiction.kpi, observed, limit, now_s)

    def _quiet_s(self, state: DurableState, assessment: Assessment) -> float:
        """Time since the last disturbance; nodes that left or returned count only if there are enough of them."""
        nodes = 1 if assessment.topology is None else len(assessment.topology.nodes)
        switched = [record.since_s for record in state.nodes.values() if record.status in SWITCHED]
        recent = [at_s for at_s in switched if self._now_s - at_s < self._policy.holdoff_s]
        disturbed = bool(recent) and len(recent) >= DISTURBING_SHARE * nodes
        return self._now_s - max(state.last_disturbance_s, max(recent) if disturbed else 0.0)

    @property
    def _drifted(self) -> bool:
        return self._now_s - self._drifted_at_s <= DRIFT_S


def _is_held_by_plant(assessment: Assessment) -> bool:
    """Whether the plant is in its own safe mode for another reason than bad KPIs, which a trial may correct."""
    values = {name: verdict.value for name, verdict in assessment.kpis.items()}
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
        and assessment.kpis[name].status is KpiStatus.HEALTHY
        and all(forecast.limit.status(value) in OUTSIDE for value in (forecast.low, forecast.high))
    }


def _most(ticks: deque[frozenset[str]]) -> set[str]:
    """The KPIs that are in more than half of the ticks of a full window."""
    names = [name for tick in ticks for name in tick]
    return {name for name in names if 2 * names.count(name) > (ticks.maxlen or 0)}


def _near(kpi: str, value: float) -> bool:
    """Whether a tuned KPI is closer to its limit than the tuner's margin."""
    margins = tuning.DEFAULT_POLICY
    if kpi == "action_cost":
        return value > margins.action_cost_max
    return value < (margins.coherence_min if kpi == "coherence" else margins.gas_min)
