"""Proposes the parameters that are worth the next trial; only plants with parameters load it."""

import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from controller.config.policies import healing_policy
from controller.proposals.expected_effects import Confidence, Estimate, not_estimated
from controller.proposals.findings import Finding, Situation, changed_values
from controller.views.history.trials import TrialSummary
from controller.views.report.event_text import changes
from controller.views.report.run_record import RunRecord
from metrics.haru.plant_model import Environment
from metrics.parameters import Parameters
from state.governor import healed_system
from state.healing import Change
from state.healing.silence import Bounds
from state.healing.strategy import Outlook
from state.journal.records import APPROVED_SEARCH, FORECAST, SEARCH, GroupState
from state.qecs.declarations import ClusterPolicy
from state.qecs.expectations import Expectations

_SMALL_FACTOR = 1.42  # a change by at most this factor has a low risk
_DRIFTING = ("frequency_spread", "typical_spread", "cluster_spread", "drift", "sensing_noise", "load", "price")
_DRIFT_FACTORS = tuple(1.25**step for step in range(12))


def next_trial(
    record: RunRecord, trials: Sequence[TrialSummary], situation: Situation, parameters: Parameters
) -> Finding | None:
    """The change of the present `parameters` that healing would try next; None if none is expected to help."""
    change = _next_step(trials, situation, parameters)
    return None if change is None else _try(record, change, parameters, trials, situation)


def preventive_trial(
    record: RunRecord, trials: Sequence[TrialSummary], situation: Situation, parameters: Parameters
) -> Finding | None:
    """The parameters that would be best once the drift has broken a limit; None if none would help then."""
    policy = healing_policy(situation.config).with_approval()
    if situation.environment is None or not isinstance(policy, ClusterPolicy):
        return None
    for factor in _DRIFT_FACTORS:
        expectations = Expectations(policy)
        expectations.count(_drifted(situation.environment, factor), parameters, {})
        if not expectations.holds(parameters):
            break
    best = expectations.best()
    if expectations.penalty(parameters) - expectations.penalty(best) <= policy.min_effect:
        return None
    finding = _try(record, Change(FORECAST, best, "a forecast"), parameters, trials, situation)
    summary = (
        f"{'. '.join(map(str, situation.forecasts))}. By then, IACE's model expects better KPIs with "
        f"{changes(parameters.as_dict(), best.as_dict())}. Until then they may cost a little more. IACE tries "
        "the change, and keeps it if the limits hold."
    )
    return replace(finding, title=f"{finding.title} before a limit breaks", summary=summary)


def _drifted(environment: Environment, factor: float) -> Environment:
    """The environment if all that is worse than in a healthy cluster gets so many times as far from it."""
    values: dict[str, Any] = {}
    for name in _DRIFTING:
        present = getattr(environment, name)
        excess = max(0.0, abs(present) - getattr(Environment(), name))
        values[name] = present + math.copysign((factor - 1.0) * excess, present)
    return replace(environment, **values)


def _try(
    record: RunRecord, change: Change, parameters: Parameters, trials: Sequence[TrialSummary], situation: Situation
) -> Finding:
    old_values, new_values = parameters.as_dict(), change.parameters.as_dict()
    changed = changed_values(old_values, new_values)
    alike = [trial for trial in trials if trial.direction == change.direction]
    parameter_estimates: dict[str, Estimate] = {}
    unhealthy = f"{', '.join(situation.unhealthy)} ended outside limits."
    if change.direction == APPROVED_SEARCH:
        estimate = not_estimated("IACE has no model of this, and has not measured these values")
        policy = healing_policy(situation.config)
        first_step = changes(old_values, new_values, record.system, policy.notations)
        title = f"Search for better values, beginning with {first_step}"
        ranges = ", ".join(
            f"{axis.name} between {axis.notation.text(axis.low)} and {axis.notation.text(axis.high)}"
            for axis in policy.of_group(policy.group_of(changed)).with_approval().movable(parameters)
        )
        summary = (
            f"{unhealthy} IACE would take small steps and follow the KPIs, with {ranges}. "
            "It keeps only values that it proves better, and otherwise restores the present ones."
        )
    else:
        estimate = situation.predicted(record, parameters, change.parameters)
        parameter_estimates = {
            name: situation.predicted(record, parameters, parameters | {name: new})
            for name, (_, new) in changed.items()
        }
        title = f"Try {changes(old_values, new_values)}"
        summary = (
            f"{unhealthy} IACE's model expects the best KPIs with {changes(old_values, new_values)}. IACE tries "
            "these values, measures the KPIs, and rolls them back unless they help."
        )
    is_small = all(abs(new - old) <= (_SMALL_FACTOR - 1.0) * min(abs(old), abs(new)) for old, new in changed.values())
    return Finding(
        kind="parameters",
        title=title,
        summary=summary,
        parameters=changed,
        subjects=tuple(f"{name} {'up' if new > old else 'down'}" for name, (old, new) in changed.items()),
        estimate=estimate,
        each=parameter_estimates,
        risk=Confidence(
            "low" if is_small and change.direction != APPROVED_SEARCH else "medium",
            "the KPIs may be worse during the trial; it ends early if they are clearly worse",
        ),
        evidence={"unhealthy": list(situation.unhealthy), "trials": list(map(asdict, alike[-1:]))},
        conditions=parameters,
        direction=change.direction,
    )


def _next_step(trials: Sequence[TrialSummary], situation: Situation, parameters: Parameters) -> Change | None:
    """The parameters that the strategies of healing would try next, in the first group that needs a trial."""
    policy = healing_policy(situation.config)
    troubled = [group.name for group in policy.groups if not group.kpis.isdisjoint(situation.unhealthy)]
    for name in troubled if policy.groups else [""]:
        group, own_policy = situation.groups.get(name, GroupState()), policy.of_group(name)
        present = parameters.only(own_policy.known_names)
        searches = [trial for trial in trials if trial.direction in (SEARCH, APPROVED_SEARCH)]
        attempts = sum(present.as_dict() in (trial.before, trial.after) for trial in searches)
        bounds = Bounds.in_force(group.healing, situation.now_s)
        system = healed_system(own_policy, situation.config.gravity.critical)
        outlook = Outlook(present, situation.unhealthy, attempts, bounds, situation.environment)
        if group.trial is None and (change := system.suggest(outlook)):
            return replace(change, parameters=parameters | change.parameters)
    return None
