"""Fits linear regressions to many series together, row by row, with exponential forgetting and numerical stability.

The state is the normal equations in information form, R θ = b; each row adds to R and b, and older rows fade:

    R ← f R + φ φᵀ + (1 − f) R₀,   b ← f b + φ y,   f = 1 − 1/memory.

The regularisation R₀ is added again as fast as the data fade. So R never falls below R₀ in any direction, however long
there is no excitation, and nothing is ever subtracted: the equations stay solvable, and rounding errors fade like data.
In plain recursive least squares, by contrast, the covariance grows without bound while a regressor is constant
("wind-up"). Coefficients without supporting data fade to 0.

Source: L. Ljung, T. Söderström, "Theory and Practice of Recursive Identification", 1983, section 5.6 (regularisation);
R. M. Johnstone et al., "Exponential convergence of recursive least squares with exponential forgetting factor", 1982.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.detector import Persistent

Floats = NDArray[np.float64]


class ForgettingRegression(Persistent):
    """One regression for each of `series` series, all with the same number of features.

    Args:
        series: K.
        features: d.
        ridge: weight of the regularisation, as an equivalent number of rows with unit features.

    Attributes:
        information: float64[K, d, d], R.
        moment: float64[K, d], b.
        coefficients: float64[K, d], θ.

    >>> regression = ForgettingRegression(series=1, features=1, ridge=1e-6)
    >>> for x in (1.0, 2.0, 3.0):
    ...     regression.learn(np.array([[x]]), np.array([2.0 * x]), np.array([1.0]), np.array([100.0]))
    >>> regression.coefficients.round(3)
    array([[2.]])
    """

    def __init__(self, series: int, features: int, *, ridge: float) -> None:
        self._ridge = ridge * np.eye(features)
        self.information = np.repeat(self._ridge[np.newaxis], series, axis=0)
        self.moment = np.zeros((series, features))
        self.coefficients = np.zeros((series, features))

    def predict(self, features: Floats) -> Floats:
        """float64[K], φᵀθ for features float64[K, d]."""
        predicted: Floats = np.einsum("kd,kd->k", features, self.coefficients)
        return predicted

    def learn(self, features: Floats, target: Floats, weight: Floats, memory: Floats) -> None:
        """Update each series' regression with one row.

        Args:
            features: float64[K, d], φ.
            target: float64[K], y; finite.
            weight: float64[K], 0 to 1; a series of weight 0 neither learns nor forgets.
            memory: float64[K], rows after which the weight of a row has decayed to 1/e.
        """
        fade = (weight > 0.0) / memory
        weight_kept = 1.0 - fade
        weighted = weight[:, np.newaxis] * features
        self.information *= weight_kept[:, np.newaxis, np.newaxis]
        self.information += weighted[:, :, np.newaxis] * features[:, np.newaxis, :]
        self.information += fade[:, np.newaxis, np.newaxis] * self._ridge
        self.moment *= weight_kept[:, np.newaxis]
        self.moment += weighted * target[:, np.newaxis]
        self.coefficients[...] = np.linalg.solve(self.information, self.moment[:, :, np.newaxis])[:, :, 0]

    def forget(self, series: NDArray[np.intp], features: slice) -> None:
        """Reset the coefficients of `features` for some series, because the meaning of the features has changed."""
        for k in series:
            self.information[k, features, :] = 0.0
            self.information[k, :, features] = 0.0
            self.information[k, features, features] = self._ridge[features, features]
            self.moment[k, features] = 0.0
            self.coefficients[k, features] = 0.0
