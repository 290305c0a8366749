"""Computes the cluster's own KPIs from the totals of each tick.

A KPI that averages over a window is NaN until the window has filled once (`WINDOW_TICKS`), because a half-filled one
would look like evidence. An exponential moving average counts as filled after its time constant. A KPI that is
undefined at the moment (a cost per commit without commits) is NaN as well.

Left out: KPIs that depend on the gravity field, which only the controller computes.
Source: docs/reference/model.md section 2.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from qecs.payments import SUCCESS_MAX

if TYPE_CHECKING:
    from qecs.chain import Ledger
    from qecs.parameters import Parameters


GAS_SAFE_MIN = 0.90
"""Below this GAS the plant reports its own safe mode."""
RSI_SAFE_MIN = 0.65
"""Below this RSI the plant reports its own safe mode."""

_SHORT_TICKS = 15
_LONG_TICKS = 30
_LAG_TICKS = 10
_RSI_TICKS = 60
_RSI_SCALE = 0.20
_RETRY_COST = 0.15
_COHERENCE_MIN = 0.90
_GAS_MIN = 0.95
_ENTROPY_WEIGHT = 5.0
_TINY = 1e-300

WINDOW_TICKS: Mapping[str, int] = {
    "coherence": _SHORT_TICKS,
    "gas": _SHORT_TICKS,
    "rsi": _RSI_TICKS,
    "action_cost": _SHORT_TICKS,
    "cost_effort": _SHORT_TICKS,
    "cost_retry": _SHORT_TICKS,
    "cost_shed": _SHORT_TICKS,
    "cost_invalid": _SHORT_TICKS,
    "lambda_opt": _LONG_TICKS,
    "delta_lambda": _LONG_TICKS + _LAG_TICKS,
    "entropy": _LONG_TICKS,
    "delta_entropy": _LONG_TICKS + _LAG_TICKS,
    "coherence_service": _SHORT_TICKS,
    "transaction_rate": _SHORT_TICKS,
    "governing_law": _LONG_TICKS + _LAG_TICKS,
    "objective": _LONG_TICKS + _LAG_TICKS,
    "gas_target": 1,
    "supply": 1,
    "emission": 1,
    "burned": 1,
    "committed": 1,
    "emission_total": 1,
    "burned_total": 1,
    "committed_total": 1,
}
"""Ticks after which each figure is first defined."""


@dataclass(frozen=True, slots=True)
class Totals:
    """The totals of one tick."""

    coherence: float  # raw C, as the phase sensors see it
    gas: float  # raw GAS, likewise
    contraction: float  # raw λ_opt, K1 Σ n_c R_c²/n + K2 C²
    effort: float  # Q·n, transaction-equivalents
    commits: int  # ΣY
    retries: int  # ΣF
    shed: int  # ΣX
    invalid: int  # ΣV
    entropy: float  # H


def shannon_entropy(activity: NDArray[np.float64], active: int) -> float:
    """Entropy of the shares of `activity` (not negative, shape (N,)), relative to that of `active` equal shares."""
    total = float(np.add.reduce(activity))
    if total <= 0.0 or active <= 1:
        return 0.0
    # x·ln x goes to 0 with x, where the bare formula would be 0·(−∞).
    terms = np.log(np.maximum(activity, _TINY))
    terms *= activity
    return (math.log(total) - float(np.add.reduce(terms)) / total) / math.log(active)


class KpiTracker:
    """Turns the totals of each tick into the published figures, in time that does not depend on the nodes."""

    def __init__(self) -> None:
        self._ticks = 0
        self._short: dict[str, float] = {}
        self._contraction = math.nan
        self._lambda_opt: deque[float] = deque(maxlen=_LAG_TICKS + 1)
        self._entropy: deque[float] = deque(maxlen=_LAG_TICKS + 1)
        self._coherence: deque[float] = deque(maxlen=_RSI_TICKS)

    def update(self, totals: Totals, ledger: Ledger, parameters: Parameters) -> dict[str, float]:
        """The figures after one more tick; keys are those of `WINDOW_TICKS`."""
        self._ticks += 1
        figures = self._short_averages(totals) | self._lagged(totals)
        self._coherence.append(totals.coherence)
        figures["rsi"] = _steadiness(self._coherence)
        figures["governing_law"] = (
            figures["action_cost"]
            + parameters.lambda1 * figures["delta_lambda"]
            + parameters.lambda2 * figures["delta_entropy"]
        )
        figures["objective"] = objective(figures)
        tick = ledger.latest_tick
        figures["gas_target"] = math.nan if tick is None or tick.inputs is None else tick.inputs.gas_target
        figures["supply"] = float(ledger.supply)
        figures["emission"] = 0.0 if tick is None else float(tick.emission)
        figures["burned"] = 0.0 if tick is None else float(tick.burn)
        figures["committed"] = float(totals.commits)
        figures["emission_total"] = float(ledger.emission)
        figures["burned_total"] = float(ledger.burned)
        figures["committed_total"] = float(ledger.committed)
        return {name: figures[name] if self._ticks >= window else math.nan for name, window in WINDOW_TICKS.items()}

    def _short_averages(self, totals: Totals) -> dict[str, float]:
        attempts = totals.commits + totals.retries
        served = totals.commits / attempts if attempts else 0.0
        raw = {
            "coherence": totals.coherence,
            "gas": totals.gas,
            "cost_effort": totals.effort,
            "cost_retry": _RETRY_COST * totals.retries,
            "cost_shed": float(totals.shed),
            "cost_invalid": float(totals.invalid),
            "coherence_service": 2.0 * (served / SUCCESS_MAX) ** (1.0 / 3.0) - 1.0,
            "transaction_rate": float(totals.commits),
        }
        last = self._short or raw
        self._short = {name: last[name] + (value - last[name]) / _SHORT_TICKS for name, value in raw.items()}
        figures = self._short.copy()
        cost = figures["cost_effort"] + figures["cost_retry"] + figures["cost_shed"] + figures["cost_invalid"]
        commits = figures["transaction_rate"]
        figures["action_cost"] = cost / commits if commits > 0.0 else math.nan
        return figures

    def _lagged(self, totals: Totals) -> dict[str, float]:
        """Slow figures and how far they moved within the lag."""
        if math.isnan(self._contraction):
            self._contraction = totals.contraction
        self._contraction += (totals.contraction - self._contraction) / _LONG_TICKS
        self._lambda_opt.append(self._contraction)
        self._entropy.append(totals.entropy)
        return {
            "lambda_opt": self._contraction,
            "delta_lambda": abs(self._lambda_opt[-1] - self._lambda_opt[0]),
            "entropy": totals.entropy,
            "delta_entropy": abs(self._entropy[-1] - self._entropy[0]),
        }


def objective(figures: Mapping[str, float]) -> float:
    """J, the objective for tuners; its weights are fixed, so that no tuner can change them."""
    return (
        figures["action_cost"]
        + figures["delta_lambda"]
        + _ENTROPY_WEIGHT * figures["delta_entropy"]
        + max(_COHERENCE_MIN - figures["coherence"], 0.0)
        + max(_GAS_MIN - figures["gas"], 0.0)
    )


def _steadiness(coherence: Sequence[float]) -> float:
    """RSI of up to 60 raw values of C: 1 minus spread and trend, floored at 0."""
    values = list(coherence)
    count, half = len(values), len(values) // 2
    mean = sum(values) / count
    spread = math.sqrt(sum([(value - mean) ** 2 for value in values]) / count)
    trend = abs(sum(values[half:]) / (count - half) - sum(values[:half]) / max(half, 1))
    return max(0.0, 1.0 - (spread + trend) / _RSI_SCALE)
