"""Finds how late a system responds to its parameters, from the course of one loss.

A change of parameters bends the course a fixed time later, and the way back bends it the other way. Each possible delay
is scored by how much of the course such bends explain, beyond what the system does by itself: noise, drift, the onset
of a fault, and a rhythm. The changes come at uneven intervals, so no rhythm bends the course at all the right times.

Time is counted in samples.

Source: docs/reference/model.md section 6.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Floats
from state.healing.delay import DELAY_MAX

PROMPT_DELAY_MAX = 3
SAMPLES_MIN = 14
LAGS = (0.3, 1.2, 2.5, 5.5)  # the time constants that are considered
# Kinds of own movement: the frequencies below which a random walk, and a smooth drift, exceed the noise.
MOVEMENTS = ((0.1, 0.0), (0.4, 0.0), (1.2, 0.0), (5.0, 0.0), (0.2, 0.35), (0.5, 0.9), (2.0, 3.0))
PERIOD_MIN = 4.0
NOISE_MIN = 1e-3  # of a sample, so that a course without any noise has finite scores
FITTED_PARTS = 5  # the level, the trend, the onset, and two for the rhythm
# A delay's *evidence* is twice its log likelihood ratio, less these amounts:
EVIDENCE_PER_BEND = 4.0
EVIDENCE_FOR_LATENESS = 6.0  # there are many late delays, so one of them fits by chance more often
EVIDENCE_MIN = 8.0
SURE_EVIDENCE = 30.0
SURE_LEAD = 12.0  # over each delay that differs by more than this distance:
RIVAL_DISTANCE = 2
SURE_LATE_BENDS = 3  # a single burst of load gives two, and there are many delays at which it may fit
BEND_MIN = 3.0  # in standard errors
KNOWN_BEND_MIN = 2.0  # at a delay that was found before, whose evidence then need only be positive


class Response(NamedTuple):
    """A delay that the course supports."""

    delay: int
    bends: dict[int, float]  # for each change, the rise of the loss after that delay, in standard errors
    is_sure: bool


class _Fit(NamedTuple):
    """One explanation of the course for each of D delays, with C changes."""

    likelihood: Floats  # float64[D], twice its logarithm
    bends: Floats  # float64[D, C]


def find_response(losses: Floats, changes: Sequence[int], known_delay: int | None = None) -> Response | None:
    """The delay that explains the course best; None unless the loss has both risen and fallen with the parameters.

    Args:
        losses: float64[T], the logarithm of the loss in each sample.
        changes: the first sample with each new setting, in rising order.
        known_delay: the one that was found before, to examine only that.
    """
    if len(losses) < SAMPLES_MIN or len(changes) <= 1:
        return None
    delays = range(DELAY_MAX + 1) if known_delay is None else [known_delay]
    starts = np.minimum(np.add.outer(delays, changes), len(losses))
    fits, own_likelihoods = [], []
    for residuals, steps, spread in _whitened(losses, changes[0]):
        own_likelihoods.append(_likelihood(residuals @ residuals, len(losses), spread))
        fits += [_fit(residuals, of_lag, starts, spread) for of_lag in steps]
    evidence = np.array([fit.likelihood for fit in fits]) - max(own_likelihoods)
    evidence -= EVIDENCE_PER_BEND * (starts < len(losses)).sum(axis=1)
    evidence -= EVIDENCE_FOR_LATENESS * (np.array(delays) > PROMPT_DELAY_MAX)
    best_fit, best_delay = np.unravel_index(np.argmax(evidence), evidence.shape)
    bends = fits[best_fit].bends[best_delay]
    both_ways = min(bends.max(), -bends.min())
    is_found = evidence.max() >= EVIDENCE_MIN and both_ways >= BEND_MIN
    if not (is_found if known_delay is None else evidence.max() >= 0.0 and both_ways >= KNOWN_BEND_MIN):
        return None
    by_change = dict(zip(changes, bends.tolist(), strict=True))
    delay = delays[int(best_delay)]
    has_enough_bends = delay <= PROMPT_DELAY_MAX or np.count_nonzero(np.abs(bends) >= BEND_MIN) >= SURE_LATE_BENDS
    rival = evidence[:, np.abs(np.array(delays) - delay) > RIVAL_DISTANCE].max(initial=0.0)
    is_clear = evidence.max() >= max(SURE_EVIDENCE, rival + SURE_LEAD)
    return Response(delay, by_change, is_sure=bool(known_delay is None and has_enough_bends and is_clear))


def _whitened(losses: Floats, first_change: int) -> Iterator[tuple[Floats, Floats, float]]:
    """For each kind of own movement: the course, and the responses to a step at each sample, without that movement.

    Both are in the cosine basis, in which each kind is about independent noise of a known size. The third value is the
    sum of the logarithms of its variances.
    """
    count = len(losses)
    basis, all_steps, rhythms = _shapes(count)
    frequencies = 2.0 * np.sin(np.pi * np.arange(1, count) / (2 * count))
    for walk, drift in MOVEMENTS:
        variances = 1.0 + (walk / frequencies) ** 2 + (drift / frequencies) ** 4
        weights = variances**-0.5
        steps = all_steps * weights
        own_parts = [weights * (basis @ np.arange(count))]
        course = weights * (basis @ losses)
        onsets = steps[:, 1 : max(first_change, 2)].reshape(-1, 1, count - 1)
        for candidates in (onsets, rhythms * weights):
            own_parts.extend(_best_match(candidates, _without(course, own_parts)))
        yield _without(course, own_parts), _without(steps, own_parts), float(np.log(variances).sum())


def _best_match(candidates: Floats, course: Floats) -> Floats:
    """float64[P, F], the one of the float64[N, P, F] candidates whose parts explain most of the course."""
    explained = ((candidates @ course) ** 2 / (candidates**2).sum(axis=2)).sum(axis=1)
    return np.asarray(candidates[np.argmax(explained)])


def _without(values: Floats, parts: Sequence[Floats]) -> Floats:
    """What remains of the values once these parts are fitted to them."""
    directions = np.linalg.qr(np.transpose(parts)).Q
    return np.asarray(values - values @ directions @ directions.T)


def _fit(residuals: Floats, steps: Floats, starts: NDArray[np.int64], spread: float) -> _Fit:
    """Fit one step for each change by least squares; `starts` has its first sample for each delay."""
    count = len(residuals) + 1
    used, positions = np.unique(starts, return_inverse=True)
    positions = positions.reshape(starts.shape)
    products = (steps[used] @ steps[used].T)[positions[:, :, np.newaxis], positions[:, np.newaxis, :]]
    inverse = np.linalg.inv(products + 1e-9 * np.eye(starts.shape[1]))
    matches = (steps @ residuals)[starts]
    sizes = np.einsum("dij,dj->di", inverse, matches)
    unexplained = np.maximum(residuals @ residuals - (sizes * matches).sum(axis=1), 0.0)
    freedom = np.maximum(count - FITTED_PARTS - (starts < count).sum(axis=1), 1)
    variances = (unexplained / freedom + NOISE_MIN**2)[:, np.newaxis] * np.einsum("dii->di", inverse)
    return _Fit(_likelihood(unexplained, count, spread), sizes / np.sqrt(variances))


def _likelihood(unexplained: float | Floats, count: int, spread: float) -> Floats:
    """Twice the log likelihood of so many samples that leave this sum of squares, apart from a constant."""
    return np.asarray(-(count - FITTED_PARTS) * (np.log(unexplained / count + NOISE_MIN**2) + spread / (count - 1)))


@lru_cache(maxsize=1)
def _shapes(count: int) -> tuple[Floats, Floats, Floats]:
    """The cosine basis without its level, and in that basis the responses to steps and the rhythms.

    Returns:
        float64[F, T], the basis.
        float64[LAGS, T + 1, F], for a step at each sample; the last one has not begun.
        float64[R, 2, F], the sine and the cosine of each rhythm that fits twice into the samples.
    """
    times = np.arange(count)
    basis = np.sqrt(2.0 / count) * np.cos(np.pi * np.outer(times[1:], times + 0.5) / count)
    ages = times - np.arange(count + 1)[:, np.newaxis]
    steps = [np.where(ages >= 0, 1.0 - np.exp(-(np.abs(ages) + 0.5) / lag), 0.0) for lag in LAGS]
    angles = 2.0 * np.pi * np.outer(np.arange(2.0, count / PERIOD_MIN, 0.125), times) / count
    return basis, np.array(steps) @ basis.T, np.stack([np.sin(angles), np.cos(angles)], axis=1) @ basis.T
