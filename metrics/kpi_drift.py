"""Tells a KPI's drift towards its limit from a step, and from wandering.

The history is a series of *excesses* over the limit, which are negative while the limit holds. Each is the mean of a
block of ticks. Least squares find the ramp and the step that explain it best, and `Drift` compares the two.
benchmarks/bench_forecasts.py measures the thresholds' effect.
"""

import math
from dataclasses import dataclass
from functools import cache
from itertools import product
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats

FITTED_BLOCKS = 480
CALM_BLOCKS_MIN = 16  # before a ramp; they show what is usual
BLOCKS_MIN = 30
RAMP_POWERS = (1, 2)  # a straight drift, and one that speeds up
STEP_LAGS_BLOCKS = (0.5, 3.0, 6.0)  # time constants; a moving average turns a step into a curve
RESIDUAL_BLOCKS_MIN = 12
NOISE_LAG_BLOCKS = 3
TINY = 1e-9  # keeps the quotients of a KPI without noise finite

# These are shares of the *margin*, which is the usual distance to the limit.
MOVED_MIN = 0.08  # a KPI that has moved less is not fitted, which saves time
VISIBLE_MIN = 0.15
LOST_MIN = 0.25
ERRATIC_NOISE = 0.085
RECORD_MIN = 0.1  # beyond the worst earlier value

SPREADS_MIN = 2.5
SPREADS_MIN_FOR_DAYS = 4.5  # in a long run, chance reaches the smaller multiple every few hours
WANDERING_FACTOR = 1.1
KNOWN_BLOCKS = 110  # a shorter history underestimates how far a KPI wanders
SHORT_HISTORY_POWER = 1.5
WALKS_MIN = 6.0  # standard deviations of a random walk
RECENT_RISE_MIN = 0.05  # of the whole rise; a straight drift gains 0.25 from one quarter to the next
SETTLED_BLOCKS = 60  # after which the level behind a step is the usual one
SETTLING_BLOCKS = 18
SAME_LEVEL_CHANGES = 3.0
STEADY_CHANGES_MAX = 1.4  # a wider spread around a step shows wandering, which must not be forgotten
STEP_NOISES_MIN = 6.0
FUTURE_POWER_MIN = 1.2  # most drifts that look straight speed up later
DISTANCE_NOISES_MIN = 0.8  # a KPI at its limit must get so much further to stay outside
ERRATIC_DISTANCE_NOISES = 3.0

# The advantage over a step that proves a drift. It falls as the drift lasts, and as it nears the limit.
DRIFT_BLOCKS_MIN = 15.0
ADVANTAGE_MIN = 55.0
RELIEF_PER_DOUBLING = 8.3
RELIEF_AT_LIMIT = 39.0


@dataclass(frozen=True, slots=True)
class Drift:
    """The ramp that explains a KPI's history best. It may be chance; `is_proven` decides."""

    blocks: int  # since it began
    power: int
    margin: float
    lost: float  # the share of the margin that the ramp has used up
    lost_now: float  # the share that the latest block has used up
    noise: float  # around the ramp, as a share of the margin
    advantage: float  # how much more of the history it explains than the best step, in variances of the noise
    surprise: float  # above 1, the KPI does not usually wander this far
    shortness: float  # how many times the history may underestimate that wandering
    goes_on: bool
    is_visible: bool  # it stands out enough to confirm or question the drift of another KPI

    def is_proven(self, surprise_min: float, doubt: float) -> bool:
        """Whether it is neither wandering nor a step; `doubt` is the further advantage that it needs."""
        blocks = _straight_blocks(self.blocks, self.power)
        if not self.goes_on or self.surprise < surprise_min or blocks <= DRIFT_BLOCKS_MIN:
            return False
        relief = RELIEF_PER_DOUBLING * math.log2(blocks / DRIFT_BLOCKS_MIN)
        relief += RELIEF_AT_LIMIT * min(max(2.0 * self.lost_now - 1.0, 0.0), 1.0)
        return self.advantage > ADVANTAGE_MIN - relief + doubt

    def blocks_to_limit(self, resolution: float) -> float:
        """The expected time until the KPI passes its limit; its values are rounded to multiples of `resolution`."""
        lost = max((self.lost + self.lost_now) / 2, MOVED_MIN)
        distance = max(1.0 - lost, DISTANCE_NOISES_MIN * self.noise) + resolution / 2 / self.margin
        return self.blocks * (math.pow(1.0 + distance / lost, 1 / max(self.power, FUTURE_POWER_MIN)) - 1.0)

    @property
    def is_erratic(self) -> bool:
        """Whether a burst of noise may break the limit long before the ramp does."""
        return self.noise > min(ERRATIC_NOISE, (1.0 - self.lost) / ERRATIC_DISTANCE_NOISES)


def find_drift(excesses: Floats) -> Drift | None:
    """The best ramp towards the limit; None if the history is short, or the KPI is no worse than usual."""
    if len(excesses) < BLOCKS_MIN or _moved(excesses) < MOVED_MIN:
        return None
    ramp = _ramps().fit(excesses, CALM_BLOCKS_MIN)
    margin = -float(excesses[: -ramp.blocks].mean())
    if margin <= 0.0 or ramp.rise <= 0.0 or ramp.end <= -margin:
        return None
    shares = 1.0 + excesses / margin
    lost = 1.0 + ramp.end / margin
    variance = float(np.mean(ramp.residuals[-max(ramp.blocks, RESIDUAL_BLOCKS_MIN) :] ** 2)) + TINY**2
    noise = math.sqrt(variance) / margin
    quarter = ramp.blocks // 4
    recent_rise = shares[-quarter:].mean() - shares[-2 * quarter : -quarter].mean()
    return Drift(
        blocks=ramp.blocks,
        power=int(ramp.form),
        margin=margin,
        lost=lost,
        lost_now=float(shares[-1]),
        noise=noise,
        advantage=(ramp.explained - _steps().fit(excesses).explained) / variance,
        surprise=_surprise(lost, noise, _straight_blocks(ramp.blocks, ramp.form), shares[: -ramp.blocks]),
        shortness=math.pow(max(1.0, KNOWN_BLOCKS / (len(shares) - ramp.blocks)), SHORT_HISTORY_POWER),
        is_visible=lost > max(VISIBLE_MIN, SPREADS_MIN * float(shares[: -ramp.blocks].std())),
        goes_on=bool(recent_rise > RECENT_RISE_MIN * lost),
    )


def since_last_step(excesses: Floats) -> Floats:
    """The history without the part before a clear and lasting step, which would hide a later drift."""
    if len(excesses) <= SETTLED_BLOCKS or abs(_moved(excesses)) < MOVED_MIN / 2:
        return excesses
    step = _steps().fit(excesses)
    if step.blocks < SETTLED_BLOCKS or abs(step.rise) < STEP_NOISES_MIN * step.residuals.std():
        return excesses
    is_steady = step.residuals.std() < STEADY_CHANGES_MAX * _usual_change(step.residuals)
    is_step = is_steady and step.explained > _ramps().fit(excesses).explained
    return excesses[SETTLING_BLOCKS - step.blocks :] if is_step else excesses


def is_same_level(excesses: Floats, excess: float) -> bool:
    """Whether a block after an interruption continues the history."""
    return len(excesses) >= CALM_BLOCKS_MIN and abs(excess - excesses[-1]) < SAME_LEVEL_CHANGES * _usual_change(
        excesses
    )


def _moved(excesses: Floats) -> float:
    """How much worse the latest block is than the mean, as a share of the margin."""
    mean = float(excesses.sum()) / len(excesses)
    return (float(excesses[-1]) - mean) / (abs(mean) + TINY)


def _straight_blocks(blocks: int, power: float) -> float:
    """The duration of a straight ramp with the same area, because a curved one hardly rises at first."""
    return 2 * blocks / (power + 1)


def _surprise(lost: float, noise: float, blocks: float, earlier: Floats) -> float:
    """How many times the loss exceeds what a KPI with these `earlier` shares may lose by chance."""
    spread = float(earlier.std()) + TINY
    if lost < max(LOST_MIN, SPREADS_MIN * spread):
        return 0.0
    # A drift that outruns a random walk needs no more proof. The rule below would miss it after an earlier incident.
    walk = max(noise, _usual_change(earlier[-SETTLED_BLOCKS:])) * math.sqrt(blocks / NOISE_LAG_BLOCKS)
    if lost > max(WALKS_MIN * walk, float(earlier.max()) + RECORD_MIN):
        return math.inf
    if len(earlier) > KNOWN_BLOCKS and lost < SPREADS_MIN_FOR_DAYS * spread:
        return 0.0
    # Small changes that add up to a wide spread show a long memory, and such a KPI will wander further than it has.
    memory = (spread / _usual_change(earlier)) ** 2
    # The loss is squared, so that a KPI needs less evidence as it nears its limit.
    return lost**2 / (WANDERING_FACTOR * spread * memory)


def _usual_change(shares: Floats) -> float:
    """The root mean square of the changes over a few blocks."""
    return math.sqrt(np.mean((shares[NOISE_LAG_BLOCKS:] - shares[:-NOISE_LAG_BLOCKS]) ** 2)) + TINY


class _Fit(NamedTuple):
    """A constant level that turns into a curve."""

    blocks: int  # since the curve began
    form: float  # the power of a ramp, or the time constant of a step
    rise: float
    end: float  # the fitted value of the latest block
    explained: float  # the sum of squares
    residuals: Floats


class _Curves:
    """Curves that rise from 0 towards 1. Each is a row of `values`, and `blocks` has their ages in ascending order."""

    def __init__(self, blocks: Floats, forms: Floats, values: Floats) -> None:
        self._blocks = blocks
        self._forms = forms
        self._values = values
        self._sums = values.sum(axis=1)
        self._squares = (values**2).sum(axis=1)

    def fit(self, history: Floats, calm_blocks: int = 4) -> _Fit:
        """The best of the curves that begin after the first `calm_blocks`."""
        recent = history[-FITTED_BLOCKS:]
        length = len(recent)
        count = int(self._blocks.searchsorted(length - calm_blocks, side="right"))
        mean = recent.sum() / length
        products = self._values[:count, -length:] @ (recent - mean)
        rises = products / (self._squares[:count] - self._sums[:count] ** 2 / length)
        best = int((rises * products).argmax())
        fitted = mean + rises[best] * (self._values[best, -length:] - self._sums[best] / length)
        return _Fit(
            blocks=int(self._blocks[best]),
            form=float(self._forms[best]),
            rise=float(rises[best]),
            end=float(fitted[-1]),
            explained=float(rises[best] * products[best]),
            residuals=recent - fitted,
        )


@cache
def _ramps() -> _Curves:
    blocks, powers, elapsed = _grid(np.geomspace(4, 400, 36), RAMP_POWERS)
    return _Curves(blocks, powers, (elapsed / blocks[:, None]) ** powers[:, None])


@cache
def _steps() -> _Curves:
    blocks, lags, elapsed = _grid(np.geomspace(1, 460, 200), STEP_LAGS_BLOCKS)
    return _Curves(blocks, lags, 1.0 - np.exp(-elapsed / lags[:, None]))


def _grid(ages: Floats, forms: tuple[float, ...]) -> tuple[Floats, Floats, Floats]:
    """The age and the form of every combination, and the time since its start in each fitted block."""
    blocks, row_forms = np.array(list(product(sorted(set(ages.round())), forms))).T
    return blocks, row_forms, np.maximum(blocks[:, None] - np.arange(FITTED_BLOCKS)[::-1], 0.0)
