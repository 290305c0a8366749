"""Learns how each KPI responds to the parameters, and draws what any setting would give.

The level of a KPI follows, late and gradually, the sum of an offset that drifts, a multiple of the load, and a smooth
function of the setting. That function is a Gaussian process, which a Kalman filter tracks at the settings that were
tried (Van Vaerenbergh et al., "Kernel recursive least-squares tracker for time-varying regression", 2012).

Nothing is fitted. One filter runs for each *hypothesis* on the delay, the lag, the noise, the drift and the size of the
effects, and each is weighted by how well it has predicted the blocks (multiple-model adaptive estimation, Magill 1965).
A block that surprises a filter is a change point, after which that filter trusts its past less.

Arrays have K KPIs, H hypotheses, N draws, S settings that were tried, C candidates, and D parameters.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple, Self

import numpy as np

from metrics.observation import Bools, Floats
from metrics.parameters import Parameters
from state.healing.declarations import LEVEL_MIN, Target
from state.healing.strategies.search.blocks import BLOCK_S, Block, Blocks
from state.healing.strategies.search.hypotheses import QUEUE, Hypotheses
from state.healing.strategies.search.kernel import Kernel
from state.healing.strategies.search.space import SearchSpace

LEARNED_BLOCKS = 12  # from before a search, which show how the KPIs move by themselves
HINTED_SLOPE = 0.25  # what a step is expected to do to a level, where the owner knows its direction
TREND_S = 50.0  # the time constant with which a trend fades
QUEUE_UNIT_S = 30.0  # in which a queue grows by its limit at an imbalance of 1
HORIZON_S = 120.0  # a setting is judged by the level after this time
CHANGE_CHANCE = 0.02  # of a change point in a block,
CHANGE_SIZE = 0.5  # whose jumps have a Cauchy distribution of this scale
FORGET_S = 2500.0  # after so long, the effects are as uncertain as before any measurement
TEMPERING = 0.7  # of the log likelihoods, because no hypothesis is quite true
WEIGHT_MEMORY = 0.99  # for each block
# A KPI above this level may be on a plateau. Untried settings may then gain about so much of the rest.
SATURATED_LEVEL, SATURATION = 1.0, 0.3
LOAD_MOVEMENT = 0.05  # by which the load may change until the search can respond
SETTINGS_MAX = 24
DRAWS = 128
LEVEL, TREND, OFFSET, LOAD, FIRST_SETTING = range(5)  # the state of a filter
EFFECTS = slice(FIRST_SETTING, None)


class ResponseModel:
    """The responses of all KPIs of one system, from the block `first` on.

    Attributes:
        settings: those that were tried.
    """

    def __init__(
        self, space: SearchSpace, blocks: Blocks, hypotheses: Hypotheses, slopes: Floats, first: Block
    ) -> None:
        self.settings: list[Parameters] = []
        self.blocks = blocks
        self._space = space
        self._hypotheses = hypotheses
        self._slopes = slopes  # float64[K, D], as expected before any measurement
        self._delays_s, self._delay_of = np.unique(hypotheses.delay_s, return_inverse=True)
        self._random = np.random.default_rng(0)  # so that decisions repeat
        self._kernel = Kernel(space.positions([blocks.present])[0])
        self._positions = np.empty((0, len(space.axes)))
        self._last = first
        self._aged_s = first.end_s
        self._first_load = first.load
        self._load = 0.0  # relative to the first
        shape = (len(slopes), len(hypotheses.delay_s))
        self._log_likelihood = np.zeros(shape)
        self._mean = np.zeros((*shape, FIRST_SETTING))
        self._mean[..., LEVEL] = first.levels[:, None]
        self._covariance = np.zeros((*shape, FIRST_SETTING, FIRST_SETTING))
        self._covariance[..., LEVEL, LEVEL] = hypotheses.noise**2
        self._covariance[..., OFFSET, OFFSET] = 4.0
        self._covariance[..., LOAD, LOAD] = 2.0

    @classmethod
    def of(
        cls, space: SearchSpace, blocks: Blocks, targets: Sequence[Target], anchor: Parameters, delay_s: float | None
    ) -> Self:
        """A model that has the latest blocks, what the owner knows, and a delay that was found before."""
        slopes = np.array([[kpi.sign * axis.affects.get(kpi.name, 0) for axis in space.axes] for kpi in targets])
        delays_s = {
            known_s for known_s in (delay_s, *(axis.responds_in_s for axis in space.axes)) if known_s is not None
        }
        latest = list(blocks.history)[-LEARNED_BLOCKS:]
        hypotheses = Hypotheses.of(blocks.length_s, len(targets), space.delay_max_s, delays_s)
        model = cls(space, blocks, hypotheses, HINTED_SLOPE * slopes, latest[0])
        for block in latest:
            model.update(block, anchor)
        return model

    def update(self, block: Block, anchor: Parameters) -> None:
        """Take in a block. Time and change points make the effects less sure, relative to that of `anchor`."""
        recent = (stay.setting for stay in self.blocks.stays if stay.start_s >= self._last.start_s)
        for setting in (self.blocks.setting_at(self._last.start_s), *recent, anchor):
            self._include(setting, anchor)
        elapsed_s = min(max(block.end_s - self._last.end_s, 1.0), HORIZON_S)
        relative = self._relative_kernel(anchor)
        self._let_time_pass(block, elapsed_s, relative)
        mean, covariance, noise = self._mean, self._covariance, self._hypotheses.noise**2
        transition = self._transition(block, elapsed_s)
        predicted = np.maximum(np.vecdot(transition, mean), LEVEL_MIN)
        surprise = block.levels[:, None] - predicted
        shared = np.matvec(covariance, transition)
        has_changed = self._weigh(surprise, np.vecdot(transition, shared) + noise)
        changed = self._after_change(has_changed, transition[has_changed], surprise[has_changed], relative)
        covariance[has_changed] = changed
        shared[has_changed] = np.matvec(changed, transition[has_changed])
        # The predicted level replaces the last one in the state, and is then corrected by the block.
        shared[..., LEVEL] = np.vecdot(transition, shared)
        covariance[..., LEVEL, :] = covariance[..., :, LEVEL] = shared
        mean[..., LEVEL] = predicted
        gain = shared / (shared[..., LEVEL] + noise)[..., None]
        mean += gain * surprise[..., None]
        covariance -= np.einsum("khi,khj->khij", gain, shared)
        self._last = block

    def doubt_effects(self, anchor: Parameters) -> None:
        """Make the effects unsure, because the KPIs have contradicted them."""
        self._covariance[..., EFFECTS, EFFECTS] += CHANGE_SIZE**2 * self._relative_kernel(anchor)

    def posterior(self) -> Posterior:
        """Draw hypotheses by their weights, and two opposite states from each."""
        log_weights = TEMPERING * self._log_likelihood + self._hypotheses.log_prior
        cumulative = np.exp(log_weights - log_weights.max(axis=1, keepdims=True)).cumsum(axis=1)
        quantiles = (np.arange(DRAWS // 2) + 0.5) / (DRAWS // 2)  # systematic resampling
        rows = np.array([self._random.permutation(np.searchsorted(sums, quantiles * sums[-1])) for sums in cumulative])
        kpis = np.arange(len(rows))[:, None]
        mean, covariance = self._mean[kpis, rows], self._covariance[kpis, rows]
        jitter = 1e-7 + 1e-11 * covariance.max(axis=(-1, -2), keepdims=True)
        root = np.linalg.cholesky(covariance + jitter * np.eye(mean.shape[-1]))
        deviations = np.matvec(root, self._random.standard_normal(mean.shape))
        states = np.concatenate([mean + deviations, mean - deviations], axis=1)
        drawn = Hypotheses(*(values[np.tile(rows, 2)] for values in self._hypotheses))
        drift = np.hypot(drawn.drift, 2.0 * drawn.bend) * math.sqrt(HORIZON_S / 2.0 / BLOCK_S)
        movement = np.hypot(drift, LOAD_MOVEMENT * states[..., LOAD])
        own_movement = movement * self._random.standard_normal(movement.shape)
        return Posterior(self, self._positions.copy(), states, drawn, own_movement)

    def forecast(self, posterior: Posterior, settings: Sequence[Parameters]) -> Floats:
        """float64[K, N, C], the level that each of these settings would give in each drawn state."""
        states, drawn, positions = posterior.states, posterior.drawn, self._space.positions(settings)
        weights, unexplained = self._kernel.interpolation(posterior.tried, positions)
        half = self._random.standard_normal((len(states), DRAWS // 2, len(settings))) * np.sqrt(unexplained)
        novelty = np.concatenate([half, -half], axis=1)
        settled = (states[..., EFFECTS] - self._expected(posterior.tried)[:, None]) @ weights
        settled += self._expected(positions)[:, None] + novelty * drawn.effect[..., None]
        settled += (states[..., OFFSET] + states[..., LOAD] * self._load)[..., None]
        level, lag_s = states[..., LEVEL, None], drawn.lag_s[..., None]
        lagged = settled + (level - settled) * np.exp(-HORIZON_S / lag_s)
        queued = np.log(np.maximum(np.exp(level) + settled * (HORIZON_S / QUEUE_UNIT_S), math.exp(LEVEL_MIN)))
        hidden = SATURATION * (self._last.levels - SATURATED_LEVEL).clip(0.0)
        return np.asarray(np.where(lag_s == QUEUE, queued, lagged) + hidden[:, None, None] * novelty.clip(max=0.0))

    def likeness(self, settings: Sequence[Parameters], anchor: Parameters) -> Floats:
        """float64[S, C], the share of a step from `anchor` to each setting that a step to a tried one reveals."""
        positions = np.vstack([self._positions, self._space.positions(settings)])
        kernel = self._kernel.relative(positions, self._space.positions([anchor]))
        count, variances = len(self.settings), kernel.diagonal() + 1e-9
        return np.asarray(kernel[:count, count:] ** 2 / np.outer(variances[:count], variances[count:]))

    def _let_time_pass(self, block: Block, elapsed_s: float, relative: Floats) -> None:
        """Let the offset follow its trend and drift, and let the effects age."""
        hypotheses, covariance = self._hypotheses, self._covariance
        if (age_s := block.end_s - self._aged_s) >= HORIZON_S:  # seldom, because it takes long
            covariance[..., EFFECTS, EFFECTS] += hypotheses.effect[:, None, None] ** 2 * (age_s / FORGET_S) * relative
            self._aged_s = block.end_s
        fading = math.exp(-elapsed_s / TREND_S)
        blocks = (1.0 - fading) * TREND_S / BLOCK_S
        covariance[..., TREND, TREND] += hypotheses.bend**2 * blocks
        for states in (self._mean, covariance, covariance.mT):
            states[..., OFFSET] += blocks * states[..., TREND]
            states[..., TREND] *= fading
        covariance[..., OFFSET, OFFSET] += hypotheses.drift**2 * (elapsed_s / BLOCK_S)

    def _weigh(self, surprise: Floats, variance: Floats) -> Bools:
        """Weigh the hypotheses by a block; returns those for which it is more likely a change point than not."""
        usual = (1.0 - CHANGE_CHANCE) * np.exp(-0.5 * surprise**2 / variance) / np.sqrt(math.tau * variance)
        spread = np.sqrt(variance + CHANGE_SIZE**2)
        changed = CHANGE_CHANCE / (math.pi * spread * (1.0 + (surprise / spread) ** 2))
        self._log_likelihood = WEIGHT_MEMORY * self._log_likelihood + np.log(usual + changed)
        return np.asarray(changed > usual)

    def _after_change(self, has_changed: Bools, transition: Floats, surprise: Floats, relative: Floats) -> Floats:
        """The covariances of the filters with a change point: the level has jumped, or a look has found a cliff."""
        covariance = self._covariance[has_changed]
        effect = self._hypotheses.effect[has_changed.nonzero()[1]]
        forgotten = 0.4 * (effect**2 + np.minimum(surprise**2, 1.0))
        # The effects that would explain the surprise by the settings of this block; none if that is the anchor.
        cliff = transition[:, EFFECTS] @ relative
        cliff *= (2.0 * surprise / (np.vecdot(cliff, transition[:, EFFECTS]) + 0.05))[:, None]
        covariance[:, EFFECTS, EFFECTS] += forgotten[:, None, None] * relative + cliff[:, :, None] * cliff[:, None, :]
        covariance[:, OFFSET, OFFSET] += surprise**2
        covariance[:, LEVEL, LEVEL] += np.sqrt(transition[:, LEVEL]) * surprise**2
        return np.asarray(covariance)

    def _transition(self, block: Block, elapsed_s: float) -> Floats:
        """float64[K, H, state], the share of each part of the state in the level of this block."""
        lag_s = self._hypotheses.lag_s
        if not math.isnan(block.load):
            self._first_load = block.load if math.isnan(self._first_load) else self._first_load
            self._load = block.load - self._first_load
        seconds = self.blocks.seconds(self.settings, block.start_s - self._delays_s, block.end_s - self._delays_s)
        seconds[:, 0] += 1e-9  # the first setting counts for those that the model has not got
        inputs = np.broadcast_to([0.0, 1.0, self._load], (len(seconds), 3))
        inputs = np.hstack([inputs, seconds / seconds.sum(axis=1, keepdims=True)])[self._delay_of]
        memory = np.exp(-elapsed_s / lag_s)
        # The level is a logarithm, so the same imbalance moves it the less, the longer the queue is.
        of_queue = elapsed_s / QUEUE_UNIT_S * np.exp(-(self._last.levels + block.levels) / 2.0)
        response = np.where(lag_s == QUEUE, of_queue[:, None], 1.0 - memory)
        return np.concatenate([np.broadcast_to(memory, response.shape)[..., None], response[..., None] * inputs], -1)

    def _include(self, setting: Parameters, anchor: Parameters) -> None:
        """Add the effect of a setting to the state. If that is full, it replaces the one that was used longest ago."""
        if setting in self.settings:
            return
        position = self._space.positions([setting])
        weights, unexplained = self._kernel.interpolation(self._positions, position)
        expected = self._expected(position) - self._expected(self._positions) @ weights
        weights = np.concatenate([np.zeros(FIRST_SETTING), weights[:, 0]])
        mean, shared = self._mean @ weights + expected, self._covariance @ weights
        variance = shared @ weights + unexplained * self._hypotheses.effect**2
        if len(self.settings) < SETTINGS_MAX:
            index = len(self.settings)
            self.settings.append(setting)
            self._positions = np.vstack([self._positions, position])
            self._mean = np.pad(self._mean, ((0, 0), (0, 0), (0, 1)))
            self._covariance = np.pad(self._covariance, ((0, 0), (0, 0), (0, 1), (0, 1)))
        else:
            used_s = {stay.setting: stay.start_s for stay in self.blocks.stays} | {anchor: math.inf}
            index = min(range(1, SETTINGS_MAX), key=lambda other: used_s.get(self.settings[other], -math.inf))
            self.settings[index] = setting
            self._positions[index] = position[0]
        row, known = FIRST_SETTING + index, slice(len(weights))
        self._mean[..., row] = mean
        self._covariance[..., row, known] = self._covariance[..., known, row] = shared
        self._covariance[..., row, row] = variance

    def _expected(self, positions: Floats) -> Floats:
        """float64[K, C], the effects before any measurement."""
        return np.asarray(self._slopes @ (positions - self._kernel.origin).T)

    def _relative_kernel(self, anchor: Parameters) -> Floats:
        return self._kernel.relative(self._positions, self._space.positions([anchor]))


class Posterior(NamedTuple):
    """Equally likely states of the model."""

    model: ResponseModel
    tried: Floats  # float64[S, D], the positions of the effects in `states`; the model may have taken in more since
    states: Floats  # float64[K, N, state]
    drawn: Hypotheses  # float64[K, N] each
    own_movement: Floats  # float64[K, N], by which a level may soon move whatever the setting is

    def levels(self, settings: Sequence[Parameters]) -> Floats:
        """float64[K, N, C], the level that each of these settings would give."""
        return self.model.forecast(self, settings)

    def delays_s(self, kpi: int, quantiles: Sequence[float]) -> list[float]:
        """Quantiles of the time before a step begins to show in a KPI."""
        return [float(delay_s) for delay_s in np.quantile(self.drawn.delay_s[kpi], quantiles)]

    def look_noise(self, kpi: int) -> Floats:
        """float64[N], the error with which a look of two blocks measures its effect on a KPI."""
        length_s = self.model.blocks.length_s
        lag_s = self.drawn.lag_s[kpi].clip(max=HORIZON_S)
        shown = np.expm1(-2.0 * length_s / lag_s) / np.expm1(-max(HORIZON_S, 2.0 * length_s) / lag_s)
        drift = np.hypot(self.drawn.drift[kpi], self.drawn.bend[kpi]) * math.sqrt(length_s / BLOCK_S)
        return np.asarray(np.hypot(self.drawn.noise[kpi], drift) / shown)

    def pending_blocks(self, kpi: int, settings: Sequence[Parameters]) -> Floats:
        """float64[N, C], the blocks that a KPI has yet to show of each step from the first setting, or a like one."""
        model, delays_s = self.model, self.drawn.delay_s[kpi]
        now_s = np.full(len(delays_s), model.blocks.history[-1].end_s)
        pending = model.blocks.seconds(model.settings, now_s - delays_s, now_s) / model.blocks.length_s
        return np.asarray(pending @ model.likeness(settings, settings[0]) ** 2)
