"""Remembers the KPIs under each setting of a search, and says what any setting would give now.

The answers are many equally likely *outcomes*, so that they also show how sure they are. Where the system responds
late, each sample counts for the setting that was in force so much earlier.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import groupby, islice, takewhile
from statistics import fmean, median_low
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.declarations import Role, Target
from state.healing.delay import DELAY_MAX, STAY_SAMPLES, sample_ticks
from state.healing.strategies.search.kpi_response import SAMPLES_MAX, Belief, KpiResponse, Samples
from state.healing.strategies.search.response_delay import PROMPT_DELAY_MAX, Response, find_response
from state.healing.strategies.search.small_steps import GRID_PARAMETERS_MAX, axes, positions

OUTCOMES = 400
SETTINGS_MAX = SAMPLES_MAX  # that are compared at once
PROMPT_SAMPLES = 80  # that are used while a search takes one step after the other; a slower one needs all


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
    """The latest samples of one system; volatile.

    Attributes:
        is_new: whether the latest tick has completed a sample.
        held_samples: those since the parameters last changed, whether or not the KPIs show that yet.
        response: how late the system responds; None while that is unknown.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._targets = policy.limits.judged
        self._plausible: Mapping[str, float] = {}
        self.is_new = False
        self.held_samples = 0
        self.response: Response | None = None
        self.sample_ticks = sample_ticks(policy)
        self._record: deque[_Sample] = deque(maxlen=SAMPLES_MAX + DELAY_MAX)  # of earlier situations too
        self._situation_samples = 0
        self._aligned: list[_Sample] | None = None
        self._samples_since_fit = 0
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
        latest = self._record[-1] if self._record else None
        if latest is not None and (latest.kpis.keys(), latest.setting.keys()) != (kpis.keys(), setting.keys()):
            self.forget()
            self._record.clear()
        if self._ticks and (self._ticks[-1].setting != setting or self._ticks[-1].kpis.keys() != kpis.keys()):
            self._ticks.clear()
        self._ticks.append(_Sample(setting, kpis))
        if len(self._ticks) == self.sample_ticks:
            means = {name: fmean(tick.kpis[name] for tick in self._ticks) for name in kpis}
            is_held = bool(self._record) and self._record[-1].setting == setting
            self.held_samples = self.held_samples + 1 if is_held else 1
            if self.held_samples == SAMPLES_MAX + DELAY_MAX:  # the system may respond otherwise the next time
                self.response = None
                self._drop_fit()
            self._record.append(_Sample(setting, means, is_step_back))
            self._situation_samples += 1
            self._samples_since_fit += 1
            self._ticks.clear()
            self.is_new = True
            self._aligned = None
            self._is_fitted = False

    def expect(self, plausible: Parameters) -> None:
        """Take this setting for the best one, until measurements say otherwise."""
        self._plausible = plausible
        self._is_fitted = False

    def forget(self, ticks_kept: int = 0) -> None:
        """Drop all but the latest ticks, because the earlier ones belong to another situation."""
        self._situation_samples = min(self._situation_samples, ticks_kept // self.sample_ticks)
        self.is_new = False
        self._drop_fit()

    def review_delay(self, kpis: Sequence[str]) -> None:
        """Find the delay anew by these KPIs, unless a sure one still fits, or no other is found."""
        losses, changes = self._log_losses(kpis), self._changes()
        earlier = self.response
        confirmed = None if earlier is None else find_response(losses, changes, earlier.delay)
        was_sure = earlier is not None and earlier.is_sure
        if was_sure and confirmed is not None:
            return
        response = find_response(losses, changes) or (earlier if was_sure else confirmed)
        late_samples = self.late_samples
        self.response = response
        if self.late_samples != late_samples:
            self._drop_fit()

    def bends(self, kpis: Sequence[str]) -> list[float]:
        """How much these KPIs have worsened where each of the `stays` begins, in standard errors; 0 if unknown."""
        losses = self._log_losses(kpis)
        response = self.response and find_response(losses, self._changes(), self.response.delay)
        bends = {} if response is None else response.bends
        first = len(losses) - len(self._samples) - self.late_samples
        return [bends.get(first + stay.samples.start, 0.0) for stay in self.stays]

    @property
    def late_samples(self) -> int:
        """The samples by which the settings are shifted; the fitted responses find the rest of the delay."""
        return 0 if self.response is None or self.response.delay <= PROMPT_DELAY_MAX else self.response.delay - 1

    @property
    def delay_ticks(self) -> int | None:
        """The ticks before a change of parameters begins to show; None until that is sure."""
        return self.response.delay * self.sample_ticks if self.response and self.response.is_sure else None

    @property
    def samples_to_wait(self) -> int:
        """The samples from a step until its result is known."""
        return (DELAY_MAX if self.response is None else self.response.delay) + STAY_SAMPLES

    @property
    def settings(self) -> list[Parameters]:
        """The settings that have been measured."""
        return list(dict.fromkeys(sample.setting for sample in self._samples))

    @property
    def ticks(self) -> int:
        """The number of ticks in all samples."""
        return len(self._samples) * self.sample_ticks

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

    def summed_losses(self) -> Floats:
        """float64[T], the weighted losses of all KPIs of the violation in each sample."""
        targets = self._policy.limits.targets.values()
        return np.asarray(sum(target.weight * _losses(self._samples, target) for target in targets))

    def delay(self) -> int:
        """The number of samples before a change begins to show in half of the KPIs."""
        return median_low(response.shape.delay for response in self._fitted().values())

    def outcomes(self, settings: Sequence[Parameters]) -> dict[str, Floats]:
        """float64[OUTCOMES, S] for each KPI, with each of these settings."""
        points = positions(self._policy, settings)
        responses = self._fitted().items()
        return {name: _outcomes(self._targets[name], response.belief(points)) for name, response in responses}

    def outcomes_by_stay(self) -> dict[str, Floats]:
        """float64[OUTCOMES, S] for each KPI, as each of the `stays` has shown by itself."""
        responses = self._fitted().items()
        return {name: _outcomes(self._targets[name], response.belief_by_stay()) for name, response in responses}

    @property
    def _samples(self) -> list[_Sample]:
        """The samples of the present situation, each with the setting that its KPIs show."""
        if self._aligned is None:
            record = list(self._record)
            count = min(self._situation_samples, SAMPLES_MAX if self._takes_long() else PROMPT_SAMPLES)
            self._aligned = [
                record[max(0, index - self.late_samples)]._replace(kpis=record[index].kpis)
                for index in range(len(record) - count, len(record))
            ]
        return self._aligned

    def _takes_long(self) -> bool:
        """Whether a search needs a long memory: the system is late, or has many parameters, or a slow one has moved."""
        settings = {sample.setting for sample in self._record}
        moved = [
            parameter
            for parameter in self._policy.parameters
            if len({setting.get(parameter.name) for setting in settings}) > 1
        ]
        is_slow = any(parameter.role is Role.SLOW for parameter in moved)
        return bool(self.late_samples) or is_slow or len(moved) > GRID_PARAMETERS_MAX

    def _latest_record(self) -> list[_Sample]:
        return list(islice(self._record, max(0, len(self._record) - SAMPLES_MAX), None))

    def _changes(self) -> list[int]:
        """The samples of the latest record that have another setting than the one before."""
        record = self._latest_record()
        return [index for index in range(1, len(record)) if record[index].setting != record[index - 1].setting]

    def _log_losses(self, kpis: Sequence[str]) -> Floats:
        record = self._latest_record()
        targets = [self._targets[kpi] for kpi in kpis]
        return np.asarray(np.log1p(np.mean([_losses(record, target) / target.loss_unit for target in targets], axis=0)))

    def _drop_fit(self) -> None:
        self._aligned = None
        self._responses.clear()
        self._is_fitted = False

    def _fitted(self) -> Mapping[str, KpiResponse]:
        if not self._is_fitted:
            is_stay_complete = self.samples_at(self._samples[-1].setting) % STAY_SAMPLES == 0
            is_due = not self._responses or is_stay_complete or self._samples_since_fit > 2 * STAY_SAMPLES
            if is_due:
                self._samples_since_fit = 0
            latest = self._samples[-1].setting
            in_force = positions(self._policy, (sample.setting for sample in self._samples))
            plausible = positions(self._policy, [(latest | self._plausible).only(latest)])[0]
            hunch = np.array([parameter.hunch for parameter in axes(self._policy, latest)])
            is_slow = np.array([parameter.role is Role.SLOW for parameter in axes(self._policy, latest)])
            for name in self._samples[-1].kpis:
                target = self._targets[name]
                values = np.log1p(_losses(self._samples, target) / target.loss_unit)
                samples = Samples(in_force, values, plausible, hunch, is_slow)
                self._responses[name] = KpiResponse(samples, self._responses.get(name))
                if is_due:
                    self._responses[name].fit()
            self._is_fitted = True
        return self._responses


def _losses(samples: Sequence[_Sample], target: Target) -> Floats:
    """float64[T], the loss of a KPI in each sample; 0 if the system does not publish it."""
    return np.array([target.loss(sample.kpis.get(target.name, target.ideal)) for sample in samples])


def _outcomes(target: Target, belief: Belief) -> Floats:
    """All KPIs get the same deviations, because they mostly move together and so are no independent evidence."""
    count = len(belief.mean)
    factor = np.linalg.cholesky(belief.covariance + 1e-8 * np.eye(count))
    values = belief.mean + _deviations()[:, :count] @ factor.T
    losses: Floats = target.loss_unit * np.expm1(np.clip(values, 0.0, np.log1p(target.loss_max / target.loss_unit)))
    return target.ideal + target.sign * losses


@cache
def _deviations() -> Floats:
    """float64[OUTCOMES, SETTINGS_MAX], a fixed table of standard normal values, so that decisions repeat."""
    half = np.random.default_rng(0).standard_normal((OUTCOMES // 2, SETTINGS_MAX))
    return np.concatenate([half, -half])
