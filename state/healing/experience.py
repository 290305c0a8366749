"""Remembers the KPIs under each setting of a search, and says what any setting would give now.

The answers are many equally likely *outcomes*, so that they also show how sure they are.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import groupby, takewhile
from statistics import fmean, median_low
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats, Parameters
from state.healing import DELTA_ENTROPY_MAX, SUPPLY_KPI, HealingPolicy
from state.healing.kpi_response import SAMPLES_MAX, Belief, KpiResponse, Samples
from state.healing.small_steps import positions

OUTCOMES = 400
SETTINGS_MAX = 2 * SAMPLES_MAX  # that are compared at once
STAY_SAMPLES = 3  # that show the effect of a setting, after the KPIs' delay
SETTLING_SAMPLES = 2  # in `settle_ticks`, so that all times grow with that setting
# A KPI's *loss* is its distance from its ideal. Losses above these sizes are compared by their ratio.
LOSS_UNITS = {"coherence": 0.1, "gas": 0.05, "action_cost": 0.05, SUPPLY_KPI: DELTA_ENTROPY_MAX}
SCORES = ("coherence", "gas")  # their ideal is 1, and that of the others 0
LOSS_MAX = 100.0


class _Sample(NamedTuple):
    """The mean KPIs of a few ticks with the same setting."""

    setting: Parameters
    kpis: Mapping[str, float]
    is_step_back: bool = False


class Stay(NamedTuple):
    """The samples in a row that have the same setting."""

    setting: Parameters
    samples: range
    is_step_back: bool  # it was reached by a check or a rollback, and not chosen for its promise


class Experience:
    """The latest samples of one cluster; volatile.

    Attributes:
        is_new: whether the latest tick has completed a sample.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._plausible = Parameters()
        self.is_new = False
        self._sample_ticks = max(1, policy.settle_ticks // SETTLING_SAMPLES)
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)
        self._ticks: list[_Sample] = []
        self._responses: dict[str, KpiResponse] = {}
        self._is_fitted = False

    def __len__(self) -> int:
        return len(self._samples)

    def count(self, setting: Parameters | None, kpis: Mapping[str, float], *, is_step_back: bool) -> None:
        """Add one tick, unless its setting or its KPIs are unknown."""
        self.is_new = False
        if setting is None or not kpis:
            return
        if self._samples and self._samples[-1].kpis.keys() != kpis.keys():
            self.forget()
        if self._ticks and (self._ticks[-1].setting != setting or self._ticks[-1].kpis.keys() != kpis.keys()):
            self._ticks.clear()
        self._ticks.append(_Sample(setting, kpis))
        if len(self._ticks) == self._sample_ticks:
            means = {name: fmean(tick.kpis[name] for tick in self._ticks) for name in kpis}
            self._samples.append(_Sample(setting, means, is_step_back))
            self._ticks.clear()
            self.is_new = True
            self._is_fitted = False

    def expect(self, plausible: Parameters) -> None:
        """Take this setting for the best one, until measurements say otherwise."""
        self._plausible = plausible
        self._is_fitted = False

    def forget(self, ticks_kept: int = 0) -> None:
        """Drop all but the latest ticks, because the earlier ones belong to another situation."""
        while len(self._samples) > ticks_kept // self._sample_ticks:
            self._samples.popleft()
        self._responses.clear()
        self.is_new = False
        self._is_fitted = False

    @property
    def settings(self) -> list[Parameters]:
        """The settings that have been measured."""
        return list(dict.fromkeys(sample.setting for sample in self._samples))

    @property
    def ticks(self) -> int:
        """The number of ticks in all samples."""
        return len(self._samples) * self._sample_ticks

    def samples_at(self, setting: Parameters) -> int:
        """The number of the latest samples in a row that have this setting."""
        return len(list(takewhile(lambda sample: sample.setting == setting, reversed(self._samples))))

    @property
    def stays(self) -> list[Stay]:
        """The stays, oldest first."""
        stays: list[Stay] = []
        for setting, group in groupby(self._samples, key=lambda sample: sample.setting):
            samples = list(group)
            start = stays[-1].samples.stop if stays else 0
            stays.append(Stay(setting, range(start, start + len(samples)), samples[0].is_step_back))
        return stays

    def losses(self, kpi: str) -> Floats:
        """float64[T], the loss of a KPI in each sample; 0 if the cluster does not publish it."""
        ideal = float(kpi in SCORES)
        return np.array([min(abs(sample.kpis.get(kpi, ideal) - ideal), LOSS_MAX) for sample in self._samples])

    def delay(self) -> int:
        """The number of samples before a change begins to show in half of the KPIs."""
        return median_low(response.shape.delay for response in self._fitted().values())

    def outcomes(self, settings: Sequence[Parameters]) -> dict[str, Floats]:
        """float64[OUTCOMES, S] for each KPI, with each of these settings."""
        asked = positions(settings)
        return {name: _outcomes(name, response.belief(asked)) for name, response in self._fitted().items()}

    def outcomes_by_stay(self) -> dict[str, Floats]:
        """float64[OUTCOMES, S] for each KPI, as each of the `stays` has shown by itself."""
        return {name: _outcomes(name, response.belief_by_stay()) for name, response in self._fitted().items()}

    def _fitted(self) -> Mapping[str, KpiResponse]:
        if not self._is_fitted:
            is_due = not self._responses or self.samples_at(self._samples[-1].setting) % STAY_SAMPLES == 0
            in_force = positions(sample.setting for sample in self._samples)
            for name in self._samples[-1].kpis:
                values = np.log1p(self.losses(name) / LOSS_UNITS[name])
                samples = Samples(in_force, values, positions([self._plausible])[0])
                self._responses[name] = KpiResponse(samples, self._responses.get(name))
                if is_due:
                    self._responses[name].fit()
            self._is_fitted = True
        return self._responses


def _outcomes(kpi: str, belief: Belief) -> Floats:
    """All KPIs get the same deviations, because they mostly move together and so are no independent evidence."""
    count = len(belief.mean)
    factor = np.linalg.cholesky(belief.covariance + 1e-8 * np.eye(count))
    values = belief.mean + _deviations()[:, :count] @ factor.T
    losses: Floats = LOSS_UNITS[kpi] * np.expm1(np.clip(values, 0.0, np.log1p(LOSS_MAX / LOSS_UNITS[kpi])))
    return np.maximum(1.0 - losses, 0.0) if kpi in SCORES else losses


@cache
def _deviations() -> Floats:
    """float64[OUTCOMES, SETTINGS_MAX], a fixed table of standard normal values, so that decisions repeat."""
    half = np.random.default_rng(0).standard_normal((OUTCOMES // 2, SETTINGS_MAX))
    return np.concatenate([half, -half])
