"""Chooses α, the gain of the emission, from the supply and the balances of a cluster.

α moves balances, not phases, so it follows by feed-forward. It changes if the supply runs away, or if nodes lack the
money to serve. Once IACE has changed α, it corrects α until the supply is level, and sets the usual
value again as soon as that would keep it level.

Source: docs/reference/model.md section 6, step 6.
"""

import math
from collections import deque
from dataclasses import replace

from metrics.assessment import Assessment
from metrics.averages import Ewma
from metrics.haru import plant_model, tuning
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from state.healing import Change
from state.journal.records import ALPHA
from state.qecs.declarations import (
    ALPHA_MIN,
    DELTA_ENTROPY_MAX,
    SMOOTHING_TICKS,
    SUPPLY_KPI,
    TUNABLE_KPIS,
    ClusterPolicy,
)

SUPPLY_TICKS = 30.0
REWARD_MIN = 0.005  # excess of C over its target below which α mints next to nothing
ALPHA_STEP_MIN = 0.05
RELIEF_PULL = 15.0  # of the balances of nodes that shed: back within some five minutes, where the supply may take 35
RELIEF_SHORTAGE = 0.005  # below the first balances, from which the relief begins
RELIEF_SURPLUS = 0.01  # above the first balances, at which the relief ends
ENTROPY_TICKS = 10  # over which ΔH is taken
# Changes of the supply in a tick, as shares of it. ΔH includes them, so they are shares of its limit.
RUNAWAY_GROWTH = 0.5 * DELTA_ENTROPY_MAX / ENTROPY_TICKS
LEVEL_GROWTH = 0.2 * DELTA_ENTROPY_MAX / ENTROPY_TICKS
RUNAWAY_TICKS = 150  # for which the supply must run away while ΔH holds its limit; in small clusters it wanders
USUAL_ALPHA_DISTANCE = 0.2  # within which the usual α keeps the supply level, too


class SupplyBalance:
    """Smoothed figures of supply and balances, from which α follows; volatile."""

    def __init__(self, policy: ClusterPolicy) -> None:
        self._policy = policy
        self._burn, self._coherence = Ewma(SUPPLY_TICKS), Ewma(SUPPLY_TICKS)
        self._target = self._supply = self._genesis = math.nan
        self._growth = Ewma(SMOOTHING_TICKS)  # of the supply in a tick, as a share of it
        self._supplies: deque[float] = deque(maxlen=RUNAWAY_TICKS + 1)  # with these parameters, in a healthy cluster
        self._is_entropy_unhealthy = False

    def count(self, assessment: Assessment, *, has_alpha: bool = True) -> None:
        """Add one tick. Emission follows the published coherence, even if bad sensors distort that."""
        kpis = {name: verdict.value for name, verdict in assessment.kpis.items()}
        self._burn.update(kpis.get("burned", math.nan))
        self._coherence.update(kpis.get("coherence", math.nan))
        self._target = kpis.get("gas_target", math.nan) if has_alpha else math.nan
        self._supply = kpis.get("supply", math.nan)
        if assessment.topology is not None:
            self._genesis = float(len(assessment.topology.nodes) * plant_model.GENESIS_BALANCE)
        if self._supply > 0.0:
            self._growth.update((kpis.get("emission", math.nan) - kpis.get("burned", math.nan)) / self._supply)
            self._supplies.append(self._supply)
        if TUNABLE_KPIS.keys() & set(assessment.unhealthy(trusted=True)):
            self._supplies.clear()  # emission follows coherence, so α is not the cause now
        self._is_entropy_unhealthy = SUPPLY_KPI in assessment.unhealthy()

    @property
    def is_known(self) -> bool:
        """Whether the cluster shows all that the law of emission needs; otherwise only a search can find α."""
        return math.isfinite(self._growth.value + self._target + self._genesis)

    @property
    def _is_minting(self) -> bool:
        """Whether coherence is far enough above its target for α to matter."""
        return self._coherence.value - self._target > REWARD_MIN

    @property
    def is_draining(self) -> bool:
        """Whether the supply shrinks fast, and coherence is too low for any α to replace the burn."""
        highest = PARAMETER_BOUNDS[ALPHA][1]
        return (
            self._growth.value < 0.0 and self._is_running_away() and self._balancing_alpha(self._supply, 0.0) >= highest
        )

    def can_stay_level(self, coherence: float) -> bool:
        """Whether some α would replace the present burn at this coherence."""
        if not coherence - self._target > REWARD_MIN:
            return False
        return self._balancing_alpha(self._supply, 0.0, coherence) < PARAMETER_BOUNDS[ALPHA][1]

    def note_change(self) -> None:
        """Note that the parameters have changed, so that the earlier course of the supply says nothing about them."""
        self._supplies.clear()

    def stabilise(self, parameters: Parameters, usual_alpha: float | None = None) -> Change | None:
        """A step of α that keeps the supply level; None if none is needed, or if α cannot change the supply.

        Args:
            parameters: the current ones.
            usual_alpha: α before IACE changed it; None if it has not.
        """
        if not self._is_minting:
            return None
        # Without preventive healing the supply is only kept where it is, wherever that may be.
        target = self._balancing_alpha(self._supply, tuning.SUPPLY_PULL if self._policy.preventive else 0.0)
        is_restoring = (
            self._policy.preventive and abs(self._supply / self._genesis - 1.0) > self._policy.supply_tolerance
        )
        if usual_alpha is not None and not is_restoring and abs(target - usual_alpha) <= USUAL_ALPHA_DISTANCE:
            if abs(usual_alpha - parameters.alpha) <= self._policy.slow_step:
                reason = "the usual α keeps the supply level again"
                return Change(ALPHA, parameters | {ALPHA: usual_alpha}, reason)
        elif not (self._is_running_away() or (usual_alpha is not None and self._is_unbalanced())):
            return None
        growth = self._growth.value
        trend = f"the supply {'grows' if growth > 0.0 else 'shrinks'} by {60.0 * abs(growth):.1%} in 60 ticks"
        change = self._step(parameters, target, f"{trend}; α {target:.2f} would balance it")
        return None if change is None or (change.parameters.alpha - parameters.alpha) * growth > 0.0 else change

    def _is_running_away(self) -> bool:
        """Whether the supply changes fast, and has either driven ΔH out of its limit or gone far."""
        if not abs(self._growth.value) > RUNAWAY_GROWTH:
            return False
        return self._is_entropy_unhealthy or self._distance() > RUNAWAY_GROWTH * RUNAWAY_TICKS

    def _is_unbalanced(self) -> bool:
        """Whether the supply has not been level since the parameters were last changed, for a trial's time at least."""
        return self._distance() > LEVEL_GROWTH * max(len(self._supplies), self._policy.measure_ticks)

    def _distance(self) -> float:
        """The share by which the supply has lately moved in its present direction."""
        if not self._supplies:
            return 0.0
        return math.copysign(1.0, self._growth.value) * (self._supplies[-1] / self._supplies[0] - 1.0)

    def next_alpha(self, parameters: Parameters) -> Change | None:
        """A step of α that brings the supply back, or None if it is close enough or α cannot change it."""
        error = self._supply / self._genesis - 1.0
        if not (abs(error) > self._policy.supply_tolerance and self._is_minting):
            return None
        target = self._balancing_alpha(self._supply, tuning.SUPPLY_PULL)
        reason = f"the supply is {error:+.1%} off its start; α {target:.2f} would bring it back"
        change = self._step(parameters, target, reason)
        # After a burst of burning the step may point the wrong way; it is not taken then.
        return None if change is None or (change.parameters.alpha - parameters.alpha) * error > 0.0 else change

    def relieve(self, parameters: Parameters, change: Change | None, assessment: Assessment) -> Change | None:
        """`change`, with α a step higher if shed transactions are the largest cost.

        Nodes with falling balances serve less and shed more: if more is burned than minted, or if much of the supply is
        frozen with an isolated node. Without a change of couplings the step is a separate change.
        """
        target = self._balancing_alpha(self._active_supply(assessment), RELIEF_PULL)
        is_short = self._active_supply(assessment) < (1.0 - RELIEF_SHORTAGE) * self._genesis
        is_useful = self._is_minting and target - parameters.alpha >= USUAL_ALPHA_DISTANCE
        step = self._step(parameters, target, "the nodes lack the money to serve")
        if step is None or not (is_short and is_useful and sheds_most(assessment)):
            return change
        return (
            step if change is None else replace(change, parameters=change.parameters | {ALPHA: step.parameters.alpha})
        )

    def end_relief(self, parameters: Parameters, usual_alpha: float | None, assessment: Assessment) -> Change | None:
        """A step down from an α that IACE has raised, once the nodes have their money and the supply still grows.

        More money does not help against an overload, so the KPIs may still be outside their limits.
        """
        is_relieved = self._active_supply(assessment) > (1.0 + RELIEF_SURPLUS) * self._genesis
        if usual_alpha is None or not (is_relieved and self._is_minting and self._growth.value > LEVEL_GROWTH):
            return None
        target = max(self._balancing_alpha(self._supply, 0.0), usual_alpha)
        reason = "the nodes have enough money, and the supply still grows"
        return self._step(parameters, target, reason) if target < parameters.alpha else None

    def _active_supply(self, assessment: Assessment) -> float:
        """The supply if all nodes had the mean balance of those in service."""
        environment = assessment.environment
        return (
            self._supply if environment is None else environment.balance / plant_model.GENESIS_BALANCE * self._genesis
        )

    def _balancing_alpha(self, supply: float, pull: float, coherence: float | None = None) -> float:
        """The α that replaces the burn, and pulls `supply` back to its start; NaN while that is unknown."""
        if not math.isfinite(self._burn.value + self._genesis):
            return math.nan
        return tuning.balancing_alpha(
            burn=self._burn.value,
            supply=supply,
            supply_genesis=self._genesis,
            coherence=self._coherence.value if coherence is None else coherence,
            gas_target=self._target,
            pull=pull,
        )

    def _step(self, parameters: Parameters, target: float, reason: str) -> Change | None:
        """The first step of α towards `target`; None if it is too small, or the target is unknown."""
        distance = max(target, min(parameters.alpha, ALPHA_MIN)) - parameters.alpha
        if not abs(distance) >= ALPHA_STEP_MIN:
            return None
        step = min(self._policy.slow_step, max(-self._policy.slow_step, distance))
        return Change(ALPHA, parameters | {ALPHA: parameters.alpha + step}, reason)


def sheds_most(assessment: Assessment) -> bool:
    """Whether rejected transactions are the largest part of the action cost."""
    return assessment.costs is not None and assessment.costs.shed == max(assessment.costs.as_dict().values())
