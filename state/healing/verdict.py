"""Judges a trial by one comparison: its figures against those that the system would have without it."""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple, Self

from state.healing import HealingPolicy
from state.healing.declarations import Target
from state.healing.trial import OpenTrial
from state.healing.window import Comparison, Effect, Figures, compare, noise

OWN_FALL_FACTOR = 1.5  # a gain must be this many times what the violation has lately fallen without a trial
SURE_ERRORS = 2.0  # standard errors by which an estimate must be outside a limit
STILL_NEEDED = "the limits do not hold without healing"
STILL_HOLD = "the limits still hold"


class Aim(Enum):
    """What a trial is to achieve."""

    HEAL = auto()  # a lower violation
    SAVE = auto()  # a lower cost, while the limits hold
    PREVENT = auto()  # a gain that lies ahead, so it is enough that the limits hold
    RETURN = auto()  # that the limits hold with the usual values


class Support(Enum):
    """What a strategy knows about its values, besides the comparison of two windows."""

    NONE = auto()
    EXPECTED = auto()  # a model sees no reason to go back; that decides only where the measurements do not
    PROVEN = auto()  # the KPIs have followed the parameters both ways, which replaces the test against noise
    REFUTED = auto()  # it has looked for such a proof, and found none


@dataclass(frozen=True, slots=True)
class Claim:
    """What a strategy says about its trial.

    Attributes:
        moves_slow: whether it may affect the slow KPI, which then counts too.
        kept_for: why the values stay even without a measured gain; "" if they do not.
    """

    aim: Aim = Aim.HEAL
    support: Support = Support.NONE
    moves_slow: bool = False
    kept_for: str = ""

    def with_other_support(self) -> Self:
        """The claim if other evidence than the KPIs speaks for the values."""
        return replace(self, support=Support.EXPECTED) if self.support is Support.NONE else self


class Verdict(NamedTuple):
    """Whether a trial is kept, and why; it has no comparison if no effect is claimed."""

    is_kept: bool
    reason: str
    comparison: Comparison | None = None

    @property
    def claims_gain(self) -> bool:
        """Whether it says that a broken limit is better."""
        return self.reason in (Effect.HEALED, Effect.IMPROVED)


def judge(
    policy: HealingPolicy, trial: OpenTrial, claim: Claim, estimate: Figures | None, measured: Figures
) -> Verdict | None:
    """The verdict; None if the result is unclear, and another window should be measured.

    Args:
        policy: the settings.
        trial: the open one.
        claim: of its strategy.
        estimate: the figures that the system would have now without the trial; None to use the time before it.
        measured: the figures that it has with the trial.
    """
    without = estimate or trial.journaled.baseline
    holds = measured["violation"] == 0.0
    if claim.aim is Aim.RETURN:
        return Verdict(holds, "the limits hold without healing" if holds else STILL_NEEDED)
    if claim.aim is Aim.PREVENT and holds:
        return Verdict(is_kept=True, reason=STILL_HOLD)
    figure = _compared_figure(policy, claim, without, measured)
    if claim.support in (Support.PROVEN, Support.REFUTED):
        return _by_proof(policy, claim, figure, without, measured)
    verdict = _by_noise(policy, claim, figure, without, measured, is_approved=trial.journaled.proposal is not None)
    # If only the time before the trial is there to compare with, a fault that fades looks like a gain.
    return verdict if estimate or verdict is None else without_chance_claim(verdict, trial.own_fall)


def _by_noise(
    policy: HealingPolicy, claim: Claim, figure: str, without: Figures, measured: Figures, *, is_approved: bool
) -> Verdict | None:
    """The verdict on a trial by whether its figure has fallen by more than the noise."""
    holds = measured["violation"] == 0.0
    comparison = compare(without, measured, policy, figure)
    had_problem = without["violation"] > 0.0 or figure not in ("violation", "objective")
    is_better = comparison.effect in (Effect.HEALED, Effect.IMPROVED)
    is_saving = claim.aim is Aim.SAVE
    if is_better and not (had_problem or is_saving or is_approved):
        return Verdict(is_kept=True, reason=STILL_HOLD)  # nothing was broken, so no effect is claimed
    is_expected = claim.support is Support.EXPECTED
    rules = (  # the first that applies: whether the trial is kept, and why
        (is_better and had_problem, True, str(comparison.effect)),
        (is_better, True, "less cost, and the limits hold" if is_saving else STILL_HOLD),
        (bool(claim.kept_for), True, claim.kept_for),
        (comparison.effect is Effect.WORSE and not (holds and is_expected), False, "the trial made things worse"),
        (is_expected, True, "no better setting is known"),
        (measured["ticks"] > policy.measure_ticks, False, "no improvement beyond the noise"),
    )
    return next((Verdict(is_kept, reason, comparison) for applies, is_kept, reason in rules if applies), None)


def has_held(target: Target, baseline: Figures, estimate: Figures | None, measured: Figures) -> bool:
    """Whether a limit held before a trial, unless the `estimate` says that it would have broken without it too."""
    name = target.name
    if name not in baseline or target.excess(baseline[name]):
        return False
    if estimate is None or not target.excess(estimate[name]):
        return True
    error = estimate.get(f"{name}_se", 0.0)
    is_surely_broken = target.excess(estimate[name], -SURE_ERRORS * error)
    return not is_surely_broken and target.sign * (measured[name] - estimate[name]) > error


def without_chance_claim(verdict: Verdict, own_fall: float) -> Verdict:
    """Remove a verdict's claim of a gain, if the violation has lately fallen about as much without any trial."""
    comparison = verdict.comparison
    if comparison is None or not verdict.claims_gain:
        return verdict
    if own_fall <= max(comparison.fall / OWN_FALL_FACTOR, comparison.beyond):
        return verdict
    unproven = Comparison(Effect.INCONCLUSIVE, comparison.fall, OWN_FALL_FACTOR * own_fall)
    return Verdict(verdict.is_kept, "the system does better, but it has lately done that by itself too", unproven)


def _compared_figure(policy: HealingPolicy, claim: Claim, without: Figures, measured: Figures) -> str:
    """The figure that the trial is to lower. That is the slow KPI, if no other one is outside its limit."""
    slow = policy.limits.slow
    if claim.aim is Aim.SAVE:
        return "objective"
    if slow is None or not claim.moves_slow or without["violation"] > 0.0 or slow.name not in measured:
        return "violation"
    return slow.name if without.get(slow.name, 0.0) > slow.limit else "violation"


def _by_proof(policy: HealingPolicy, claim: Claim, figure: str, without: Figures, measured: Figures) -> Verdict:
    """The verdict on a trial that is kept only with a proof."""
    fall = without[figure] - measured[figure]
    if claim.support is Support.REFUTED and claim.kept_for:
        return Verdict(is_kept=True, reason=claim.kept_for)
    if claim.support is Support.REFUTED or fall < 0.0:
        return Verdict(is_kept=False, reason="no improvement beyond the KPIs' own movement")
    if fall == 0.0:
        return Verdict(is_kept=True, reason="the limits hold with wider margins")
    limit = 0.0 if figure == "violation" else policy.limits.judged[figure].limit
    effect = Effect.HEALED if measured["violation"] == 0.0 and measured[figure] <= limit else Effect.IMPROVED
    comparison = Comparison(effect, fall, noise(without, measured, figure, policy.level))
    return Verdict(is_kept=True, reason=str(effect), comparison=comparison)
