"""Defines what the governor knows of healing: its settings, and what it asks of the trials.

`tuner.py`, `trials.py` and the modules of this folder do the healing, with the forecasts of `metrics.haru`. They are
loaded only for a plant that has parameters, and so not for a fleet.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from metrics.assessment import Assessment
from metrics.observation import Parameters
from state.action import Reply
from state.governor_inputs import Assessed, Draft
from state.nodes.guards import Guard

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


@dataclass(frozen=True, slots=True)
class HealingPolicy:
    """The settings of healing.

    Attributes:
        enabled: whether trials are made.
        step: factor by which the fixed-step rule changes a coupling.
        trigger_ticks: window in which more than half of the ticks must be outside a limit to start a trial, if the
            identified environment explains them; without a model the KPI must be persistently outside.
        baseline_ticks: window before a trial that serves as its baseline.
        settle_ticks, measure_ticks: waiting after a change, and the window measured then.
        level: significance level: probability that noise is mistaken for an effect.
        min_effect: smallest change of the violation that counts as an effect.
        holdoff_s: time without trials after 1 % of the nodes left or returned, because KPIs change with them.
        holdoff_model_s: the same if the identified environment explains the KPIs.
        suspect_s: how long single conspicuous but unconfirmed nodes delay trials.
        trials_max: consecutive trials without recovery after which healing pauses and an alert fires.
        backoff_base_s, backoff_max_s: length of that pause, doubled each consecutive time, and its upper limit.
        burst, per_hour: token bucket of trials: its size, and its refill.
        verify_s: how long a change may stay unverified.
        supply_tolerance: share by which the supply may differ from its start before α is adjusted.
        alpha_step: largest change of α at a time.
        alpha_every_s: minimum time between two changes of α.
        early_gain: expected decrease of the tuner's objective, including missed margins, that a trial needs while all
            KPIs are within their limits; divided by the trust.
        improve_every_s: minimum time between a trial and a trial that only saves cost, divided by the trust.
        improve_gain: expected saving, as a share of the action cost, that such a trial needs, besides `min_effect`.
        preventive: whether trials are made while all KPIs are within their limits.
    """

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
    early_gain: float = 0.005
    improve_every_s: float = 120.0
    improve_gain: float = 0.05
    preventive: bool = True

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

    def count(self, assessment: Assessment, *, doubted: bool = False) -> None:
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

    def yield_to_wells(self, draft: Draft, tick: Assessed) -> None:
        """End the open trial for a confirmed well."""

    def reconcile(self, draft: Draft, now_received_s: float, cause: str) -> None:
        """After a restart, or another `cause`, roll an open trial back."""
