"""Heals a QECS cluster by changing its parameters. This module has the settings, and the interface to the governor.

`gate.py` says whether healing is needed and allowed. `steering.py` chooses the values by a model, and `search.py`
without one. `trials.py` applies and judges them, and `before_healing.py` judges all trials together. They are loaded
only for a plant that has parameters.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats, Parameters
from state.action import Refusal, Reply
from state.governor_inputs import Assessed, Draft
from state.nodes.guards.guards import Guard

SMOOTHING_TICKS = 15  # length of the KPIs' averages
HOUR_S = 3600.0

COUPLINGS = ("lambda1", "lambda2")
# The KPIs that parameters affect, with these parameters; the others follow from these, or from fixed values.
TUNABLE_KPIS: Mapping[str, tuple[str, ...]] = {
    "coherence": COUPLINGS,
    "gas": COUPLINGS,
    "action_cost": (*COUPLINGS, "action_cost_limit", "alpha"),
}
SUPPLY_KPI = "delta_entropy"  # it includes the change of the supply, which α alone controls
DELTA_ENTROPY_MAX = 0.002
ALPHA_MIN = 0.1  # IACE sets no lower α by itself, so the emission never stops


class Limits(NamedTuple):
    """The healthy limits of the KPIs that the couplings affect."""

    coherence: float = 0.90
    gas: float = 0.95
    action_cost: float = 0.05

    def with_margins(self) -> "Limits":
        """The stricter limits that healing aims at, so that noise does not break the real ones."""
        return Limits(self.coherence + 0.012, self.gas + 0.009, 0.9 * self.action_cost)

    def excess(self, kpi: str, values: float | Floats) -> Floats:
        """How far values of a KPI are outside its limit; 0 within it."""
        above = values - getattr(self, kpi)
        return np.asarray(np.maximum(above if kpi == "action_cost" else -above, 0.0))

    def violation(self, kpis: Mapping[str, float | Floats]) -> Floats:
        """The sum of the excesses of the three KPIs, elementwise; one that is absent has none."""
        return np.asarray(sum(self.excess(kpi, kpis[kpi]) for kpi in self._fields if kpi in kpis))


@dataclass(frozen=True, slots=True)
class HealingPolicy:
    """The settings of `[healing]`, which `controller/config/settings.py` describes, and the limits to hold."""

    enabled: bool = True
    step: float = 1.5
    trigger_ticks: int = 10
    baseline_ticks: int = 10
    settle_ticks: int = 10
    measure_ticks: int = 40
    level: float = 0.05
    min_effect: float = 0.002
    holdoff_s: float = 60.0
    holdoff_model_s: float = 10.0
    suspect_s: float = 60.0
    trials_max: int = 6
    backoff_base_s: float = 600.0
    backoff_max_s: float = 7200.0
    burst: float = 10.0
    per_hour: float = 30.0
    verify_s: float = 10.0
    supply_tolerance: float = 0.03
    alpha_step: float = 0.5
    alpha_every_s: float = 300.0
    urgent_alpha_every_s: float = 0.0  # for the calculated steps against a runaway supply, or a lack of money
    search_alpha: bool = False
    early_gain: float = 0.005
    improve_every_s: float = 120.0
    improve_gain: float = 0.05
    preventive: bool = True
    limits: Limits = field(default_factory=Limits)
    delta_entropy_max: float = DELTA_ENTROPY_MAX

    def backoff_s(self, exhaustions: int) -> float:
        """Length of healing's pause after so many consecutive series of failed trials."""
        doublings = min(max(exhaustions, 1) - 1, 60)
        return min(self.backoff_max_s, self.backoff_base_s * 2.0**doublings)

    def tokens(self, left: float | None, since_s: float) -> float:
        """Trials that are allowed now; `left` is None before the first, when the bucket is full."""
        return self.burst if left is None else min(self.burst, left + self.per_hour / HOUR_S * max(0.0, since_s))


@dataclass(frozen=True, slots=True)
class Change:
    """A change worth a trial: the rule or direction it comes from, and the reason."""

    direction: str
    parameters: Parameters
    reason: str


class Trials:
    """The trials of a plant without parameters: there are none. `TrialGovernance` has those of any other plant."""

    def count(self, tick: Assessed, *, doubted: bool = False) -> None:
        """Add the tick's KPIs; `doubted` ones are unknown."""

    def replied(self, draft: Draft, key: str, reply: Reply, reason: str, received_s: float) -> None:
        """Handle the plant's reply to a change of parameters."""

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trial by one tick."""

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin a trial that the KPIs or the supply need, or one back to the usual values, if no guard forbids it."""

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal once no guard forbids it."""

    def roll_back(self, draft: Draft, reason: str) -> None:
        """Return to the last good values, if a trial is open."""

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the open trial early: keep its values if the earlier ones would be worse, and otherwise roll it back."""

    def wind_up(self) -> None:
        """Let the open trial try no further values, because its time will soon be over."""

    def make_way(self, draft: Draft) -> None:
        """End the open trial for an operator's command on a node, if its values can stay."""

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note which isolations were refused in this tick, because those that only wait come before healing."""

    def reconcile(self, draft: Draft, now_received_s: float, cause: str) -> None:
        """After a restart, or another `cause`, roll an open trial back."""
