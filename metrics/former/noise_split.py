"""Separates the nodes' own noise from the noise that their coupling adds.

The variance of a node's noise is σ² + g σm² with g = K1² + K2². At one setting of the couplings only the sum can be
observed; a Kalman filter with the two as states separates them at every change of g, and their uncertainty grows again
while g stays constant. Its prior is the healthy plant, with σm² more likely to change.

Assumptions: both change slowly, or occasionally by a step, which the filter detects by its own errors.
"""

from __future__ import annotations

import numpy as np

PRIOR = (0.18**2, 0.20**2)  # σ², σm² of the healthy plant
WANDER = (0.02, 0.10)  # process noise: standard deviation of each state's change per tick, relative to its prior
DOUBT = (0.5, 2.0)  # standard deviation of the prior, likewise relative
ERROR_TICKS = 5.0  # smoothing of the normalised squared error; a step raises it immediately
ERROR_USUAL = 2.0  # values up to this are noise

_WANDERED = tuple((share * prior) ** 2 for share, prior in zip(WANDER, PRIOR, strict=True))


class NoiseSplit:
    """Kalman filter of the two variances.

    Attributes:
        state: float64[2], σ² and σm², never negative.
    """

    def __init__(self) -> None:
        self.state = np.array(PRIOR)
        self._variances = tuple((share * prior) ** 2 for share, prior in zip(DOUBT, PRIOR, strict=True))
        self._covariance = 0.0
        self._error = 1.0

    def total(self, g: float) -> float:
        """Variance of a node's noise at g = K1² + K2²."""
        return float(self.state[0] + g * self.state[1])

    def learn(self, variance: float, g: float, freedom: float) -> None:
        """Update the filter with the variance of one tick, measured at `g` with `freedom` degrees of freedom.

        The variance is half the mean square of differences of successive ticks; as each tick takes part in two
        differences, it is worth a third of its degrees of freedom.
        """
        own_noise, coupled = self.state.tolist()
        faster = max(1.0, self._error / ERROR_USUAL) ** 2
        p_own, p_coupled = self._variances[0] + faster * _WANDERED[0], self._variances[1] + faster * _WANDERED[1]
        p_both = self._covariance
        # Covariances of the measurement, own + g · coupled, with the two states.
        with_own, with_coupled = p_own + g * p_both, p_both + g * p_coupled
        expected = own_noise + g * coupled
        noise = 3.0 * max(expected, 1e-6) ** 2 / freedom
        doubt = with_own + g * with_coupled + noise
        error = variance - expected
        self._error += (error**2 / doubt - self._error) / ERROR_TICKS
        gain_own, gain_coupled = with_own / doubt, with_coupled / doubt
        own_noise, coupled = own_noise + gain_own * error, coupled + gain_coupled * error
        # Joseph's form, (I − k hᵀ) P (I − k hᵀ)ᵀ + k kᵀ noise, stays positive definite whatever rounding does.
        left_own, left_both = p_own - gain_own * with_own, p_both - gain_own * with_coupled
        right_both, left_coupled = p_both - gain_coupled * with_own, p_coupled - gain_coupled * with_coupled
        of_own, of_coupled = left_own + g * left_both, right_both + g * left_coupled
        self._variances = (
            left_own - gain_own * of_own + gain_own**2 * noise,
            left_coupled - gain_coupled * of_coupled + gain_coupled**2 * noise,
        )
        self._covariance = left_both - gain_coupled * of_own + gain_own * gain_coupled * noise
        # Neither variance is negative. What one may not fall by concerns the other, as far as they are known together.
        var_own, var_coupled = self._variances
        if coupled < 0.0:
            own_noise, coupled = own_noise - self._covariance / var_coupled * coupled, 0.0
        if own_noise < 0.0:
            own_noise, coupled = 0.0, max(coupled - self._covariance / var_own * own_noise, 0.0)
        self.state = np.array([max(own_noise, 0.0), coupled])
