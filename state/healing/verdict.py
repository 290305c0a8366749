"""Judges a trial that has been measured."""

from collections.abc import Mapping
from typing import NamedTuple

from state.healing import HealingPolicy
from state.healing.declarations import DELTA_ENTROPY_MAX, SUPPLY_KPI
from state.healing.window import Comparison, Effect, compare, compare_supply, noise
from state.journal.records import ALPHA, FORECAST, IMPROVEMENT, RETURN, Trial

OWN_FALL_FACTOR = 1.5  # a gain must be this many times what the violation has lately fallen without a trial


class Verdict(NamedTuple):
    """Whether a trial is kept, and why; it has no comparison if no effect is claimed."""

    is_kept: bool
    reason: str
    comparison: Comparison | None = None


def judge(
    policy: HealingPolicy,
    trial: Trial,
    without: Mapping[str, float],
    measured: Mapping[str, float],
    *,
    model_agrees: bool,
) -> Verdict | None:
    """The verdict; None if the result is unclear, and another window should be measured.

    Args:
        policy: the settings.
        trial: the open one.
        without: the figures that the cluster would have without the trial.
        measured: the figures that it has with the trial.
        model_agrees: the model sees no reason to go back; that decides only where the measurements do not.
    """
    holds = measured["violation"] == 0.0
    if trial.direction == RETURN:  # the usual values may cost more than tuned ones, as long as the limits hold
        changes_alpha = trial.previous.get(ALPHA) != trial.proposed.get(ALPHA)
        if changes_alpha and _unbalances_supply(policy, without, measured):
            return Verdict(is_kept=False, reason="ΔH rises without healing")
        return Verdict(holds, "the limits hold without healing" if holds else "the limits do not hold without healing")
    if trial.direction == FORECAST and holds:  # its gain lies ahead, so it cannot be measured yet
        return Verdict(is_kept=True, reason="the limits still hold")
    is_saving = trial.direction == IMPROVEMENT
    is_needed = without["violation"] > 0.0
    is_supply_unbalanced = without.get(SUPPLY_KPI, 0.0) > DELTA_ENTROPY_MAX
    for_supply = trial.direction == ALPHA and not is_needed and is_supply_unbalanced
    if for_supply:
        comparison = compare_supply(without, measured, policy)
    else:
        comparison = compare(without, measured, policy, saving=is_saving)
    is_better = comparison.effect in (Effect.HEALED, Effect.IMPROVED)
    is_worse = comparison.effect is Effect.WORSE
    had_problem = is_needed or for_supply
    if is_better and not (had_problem or is_saving or trial.proposal):
        return Verdict(is_kept=True, reason="the limits still hold")  # nothing was broken, so no effect is claimed
    rules = (  # the first that applies: whether the trial is kept, and why
        (is_better and had_problem, True, str(comparison.effect)),
        (is_better, True, "less cost, and the limits hold" if is_saving else "the limits still hold"),
        (trial.direction == ALPHA, True, "the effect of α takes minutes to show"),
        (is_worse and not (holds and model_agrees), False, "the trial made things worse"),
        (model_agrees, True, "no better setting is known"),
        (measured["ticks"] > policy.measure_ticks, False, "no improvement beyond the noise"),
    )
    for applies, is_kept, reason in rules:
        if applies:
            return Verdict(is_kept, reason, comparison)
    return None


def judge_search(
    policy: HealingPolicy, without: Mapping[str, float], measured: Mapping[str, float], *, is_proven: bool
) -> Verdict:
    """The verdict on a search, which keeps only a setting that it has proven."""
    for_supply = without["violation"] == 0.0 and without.get(SUPPLY_KPI, 0.0) > policy.limits.delta_entropy
    figure = SUPPLY_KPI if for_supply and SUPPLY_KPI in measured else "violation"
    fall = without[figure] - measured[figure]
    if not is_proven or fall < 0.0:
        return Verdict(is_kept=False, reason="no improvement beyond the KPIs' own movement")
    if fall == 0.0:
        return Verdict(is_kept=True, reason="the limits hold with wider margins")
    holds = measured["violation"] == 0.0 and measured[figure] <= policy.limits.delta_entropy
    effect = Effect.HEALED if holds else Effect.IMPROVED
    comparison = Comparison(effect, fall, noise(without, measured, figure, policy.level))
    return Verdict(is_kept=True, reason=str(effect), comparison=comparison)


def without_chance_claim(verdict: Verdict, own_fall: float) -> Verdict:
    """Remove a verdict's claim of a gain, if the violation has lately fallen about as much without any trial."""
    comparison = verdict.comparison
    if comparison is None or verdict.reason not in (Effect.HEALED, Effect.IMPROVED):
        return verdict
    own_fall_max = max(comparison.fall / OWN_FALL_FACTOR, comparison.beyond)
    if own_fall <= own_fall_max:
        return verdict
    unproven = Comparison(Effect.INCONCLUSIVE, comparison.fall, OWN_FALL_FACTOR * own_fall)
    return Verdict(verdict.is_kept, "the cluster does better, but it has lately done that by itself too", unproven)


def _unbalances_supply(policy: HealingPolicy, without: Mapping[str, float], measured: Mapping[str, float]) -> bool:
    """Whether ΔH has left its limit, or has risen by more than its noise."""
    if SUPPLY_KPI not in without:
        return False
    tolerated = without[SUPPLY_KPI] + noise(without, measured, SUPPLY_KPI, policy.level)
    return measured[SUPPLY_KPI] > min(tolerated, policy.limits.delta_entropy)
