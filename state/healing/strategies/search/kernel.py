"""Defines the covariance function of the Gaussian process for the parameters' effects."""

from typing import NamedTuple

import numpy as np

from metrics.observation import Floats

SMOOTH_STEPS = 2.5  # settings within about this distance have a related effect
SLOPE, CURVE, ROUGH = 0.5, 3.0, 0.15  # the weights of the parts; a step of one parameter has a variance of about 1


class Kernel(NamedTuple):
    """Each parameter adds a slope, a Matérn 3/2 curve, and a rough part for cliffs. Only the last also interacts.

    Source: Rasmussen and Williams, Gaussian Processes for Machine Learning, 2006, section 4.2.
    """

    origin: Floats  # float64[D], the position at which the slopes add nothing

    def covariance(self, first: Floats, second: Floats) -> Floats:
        """float64[F, S], that of the effects at two sets of positions."""
        distances = np.abs(first[:, None] - second[None]) / SMOOTH_STEPS
        curves = ((1.0 + distances) * np.exp(-distances)).sum(axis=-1)
        slopes = (first - self.origin) @ (second - self.origin).T
        return np.asarray(SLOPE * slopes + CURVE * curves + ROUGH * np.exp(-distances.sum(axis=-1)))

    def relative(self, positions: Floats, anchor: Floats) -> Floats:
        """float64[P, P], the covariance of the effects' differences from that at the single position `anchor`."""
        shared = self.covariance(positions, anchor)
        return np.asarray(self.covariance(positions, positions) - shared - shared.T + self.covariance(anchor, anchor))

    def interpolation(self, known: Floats, positions: Floats) -> tuple[Floats, Floats]:
        """The weights of the known effects in that at each position, and the variance that they leave."""
        shared = self.covariance(known, positions)
        weights = np.linalg.solve(self.covariance(known, known) + 1e-8 * np.eye(len(known)), shared)
        variances = SLOPE * ((positions - self.origin) ** 2).sum(axis=1) + CURVE * len(self.origin) + ROUGH
        return weights, (variances - (weights * shared).sum(axis=0)).clip(0.0)
