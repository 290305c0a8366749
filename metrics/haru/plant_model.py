"""Predicts the KPIs at which the plant would settle in a given environment with candidate couplings.

It is a second, deliberately independent gray-box model of the governed system with three levels (node in its cluster,
cluster in the system, system against the beacon), each a noisy oscillator with a known contraction. Their stationary
variances give coherence, alignment and the probability of a commit, and from these follows the cost.

`contradiction` says whether the model explains the present. The model may have learned from false evidence, or the
plant may not follow its equations. Then it predicts KPIs that the plant does not have, and its predictions for other
parameters are useless. A plant that does better than predicted contradicts the model soon. A plant that does worse does
so later: after a step of the environment it has a backlog, which the model of a settled plant ignores, and which is a
reason to heal it.

Assumptions: phases are locked, frequencies are normally distributed, and the plant's coupling law and costs are those
of docs/reference/model.md section 1. Left out: transients, the ledger, single bad nodes, and whatever the smoothed
difference between prediction and measurement (`Bias`) does not carry over from the present couplings to the candidates.

Pure functions of values; any shape of candidates, elementwise. Source: docs/reference/model.md sections 1, 4 and 6.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from metrics.observation import Floats
from metrics.parameters import Parameters
from metrics.small_arrays import clipped

GLOBAL_COUPLING = 0.6  # K2 = 0.6 s λ2
EFFORT_LAMBDA1 = 0.20  # effort per unit of λ1 and λ2, transaction-equivalents per node and second
EFFORT_LAMBDA2 = 0.50
SUCCESS_MAX = 0.995  # probability that an attempt at phase 0 commits
ATTEMPTS_MAX = 36.0  # transactions that a node can attempt in a second
SPENDABLE = 0.07 / 1000.0  # attempts in a second for each token that a node holds
GENESIS_BALANCE = 500_000  # tokens that a node starts with
RETRY_COST = 0.15
LOAD_RANGE = (0.5, 1.5)  # of a node's load relative to the mean
REPORT_NOISE = 0.05  # rad, of a reported phase

_ROUNDS = 8  # of the fixed point between order parameters and contraction; it settles within 5
_LOCK_MAX = 0.98  # sine of the largest stable phase offset; with a larger one an oscillator loses lock
_TINY = 1e-9
_VARIANCE_MAX = 3.0  # rad²; with more variance a phase is practically uniform
# Eight equally likely values of a bell-shaped frequency of variance 1: the means of a normal's octiles.
_OCTILES = np.array([-1.647, -0.895, -0.492, -0.158, 0.158, 0.492, 0.895, 1.647]) / 0.9795
_UPPER_OCTILES = _OCTILES[4:]  # the others are their negatives
# Rows of an array of phases: nodes with the upper frequencies in their cluster, a cluster in the system, the system.
_NODES = slice(len(_UPPER_OCTILES))
_CLUSTER = len(_UPPER_OCTILES)
_SYSTEM = len(_UPPER_OCTILES) + 1
_LOADS = np.tile(_OCTILES, len(_OCTILES))  # the octiles of the load, repeated for each octile of the frequency


@dataclass(frozen=True, slots=True)
class Bias:
    """Prediction error of the model, by KPI: actual minus predicted."""

    coherence: float = 0.0
    gas: float = 0.0
    action_cost: float = 0.0


_NO_BIAS = Bias()


@dataclass(frozen=True, slots=True)
class Environment:
    """The identified environment of the plant; the defaults are a healthy plant of 50 nodes."""

    nodes: int = 50  # number of active nodes with usable phases
    clusters: int = 7  # number of clusters they belong to
    phase_noise: float = 0.18**2  # σ², rad²/s, of a node's own phase
    sensing_noise: float = 0.20**2  # σm², the part that grows with K1² + K2²
    frequency_spread: float = 0.0023  # variance of the nodes' frequencies within clusters, (rad/s)²
    # the same, estimated from the median absolute value, so that single bad nodes do not count
    typical_spread: float = 0.0023
    cluster_noise: float = 0.03**2  # variance of the noise common to a cluster's nodes, rad²/s
    cluster_spread: float = 0.0002 + 0.0023 * 7 / 50  # variance of the clusters' mean frequencies, (rad/s)²
    system_noise: float = 0.01**2  # variance of the noise common to all nodes, rad²/s
    drift: float = 0.0  # W0, mean frequency of the system, rad/s
    load: float = 20.0  # transactions offered per active node and second
    # variance of the nodes' loads relative to their mean squared; the most loaded nodes shed first
    load_spread: float = 0.125**2
    balance: float = GENESIS_BALANCE  # mean tokens of an active node; they limit its attempts
    price: float = 1.0  # κ, price of synchronisation relative to the normal one
    invalid: float = 0.0  # invalid transactions per commit
    bias: Bias = Bias()  # smoothed prediction error of the model, within limits
    usual_error: Bias = Bias()  # size of its error on average, without limits


@dataclass(frozen=True, slots=True, eq=False)
class Prediction:
    """Stationary KPIs, elementwise for candidates of any shape; the bias is added."""

    coherence: Floats  # C
    gas: Floats  # GAS
    action_cost: Floats  # I_eff; infinite where nothing would commit
    success: Floats = field(default_factory=lambda: np.array(math.nan))  # p, share of attempts that commit


@dataclass(frozen=True, slots=True, eq=False)
class Gains:
    """Coupling gains, and the effort they cost in transaction-equivalents per active node and second."""

    k1: Floats
    k2: Floats
    effort: Floats


def gains_at(lambda1: ArrayLike, lambda2: ArrayLike, *, price: float, load: float, action_cost_limit: float) -> Gains:
    """Compute the gains that the plant's limiter leaves, without an `Environment`; see `limited_gains`."""
    # [()] makes a number of an array without axes, which costs several times as much in every operation.
    lambda1 = np.asarray(lambda1, np.float64)[()]
    lambda2 = np.asarray(lambda2, np.float64)[()]
    effort = price * (EFFORT_LAMBDA1 * lambda1 + EFFORT_LAMBDA2 * lambda2)
    scale = np.minimum(action_cost_limit * load / np.maximum(effort, _TINY), 1.0)
    return Gains(scale * lambda1, scale * GLOBAL_COUPLING * lambda2, scale * effort)


def limited_gains(
    environment: Environment, parameters: Parameters, lambda1: ArrayLike | None = None, lambda2: ArrayLike | None = None
) -> Gains:
    """Gains after the plant's own limiter, which scales them down so that effort stays within its share of the load.

    Args:
        environment: has the price of synchronisation, and the load.
        parameters: I_lim, and the couplings that are not given as candidates.
        lambda1: candidates for λ1; None takes that of `parameters`.
        lambda2: likewise λ2, broadcast against `lambda1`.
    """
    return gains_at(
        parameters.lambda1 if lambda1 is None else lambda1,
        parameters.lambda2 if lambda2 is None else lambda2,
        price=environment.price,
        load=environment.load,
        action_cost_limit=parameters.action_cost_limit,
    )


def predict(
    environment: Environment, parameters: Parameters, lambda1: ArrayLike | None = None, lambda2: ArrayLike | None = None
) -> Prediction:
    """The KPIs at which the plant would settle.

    Args:
        environment: as identified.
        parameters: I_lim, and the couplings that are not given as candidates.
        lambda1: candidates for λ1; None takes that of `parameters`.
        lambda2: likewise λ2, broadcast against `lambda1`.
    """
    if lambda1 is None and lambda2 is None:
        prediction = _predict_current(replace(environment, bias=_NO_BIAS, usual_error=_NO_BIAS), parameters)
    else:
        prediction = _predict_unbiased(environment, limited_gains(environment, parameters, lambda1, lambda2))
    bias = environment.bias
    return Prediction(
        coherence=clipped(prediction.coherence + bias.coherence, 0.0, 1.0),
        gas=clipped(prediction.gas + bias.gas, 0.0, 1.0),
        action_cost=np.maximum(prediction.action_cost + bias.action_cost, 0.0),
        success=prediction.success,
    )


@lru_cache(maxsize=8)  # several parts ask the same within a tick, each with another bias
def _predict_current(environment: Environment, parameters: Parameters) -> Prediction:
    """The prediction for the current couplings, without a bias."""
    return _predict_unbiased(environment, limited_gains(environment, parameters))


def _predict_unbiased(environment: Environment, gains: Gains) -> Prediction:
    """Predict the KPIs without the bias.

    The order of the phases sets the pull on them, and the pull sets their order. So both are iterated to a fixed point,
    starting from perfect order. Variance v of a phase reduces the mean pull of a sine by the factor e^{−v/2}
    (statistical linearisation). The axes of the candidates come last.
    """
    clusters = environment.clusters
    per_cluster = environment.nodes / environment.clusters
    of_node = environment.phase_noise + (gains.k1**2 + gains.k2**2) * environment.sensing_noise
    of_cluster = environment.cluster_noise + of_node / per_cluster
    noise = np.empty((_SYSTEM + 1, *of_node.shape))  # variance of the noise that acts on each phase, rad²/s
    noise[_NODES] = of_node
    noise[_CLUSTER] = of_cluster if clusters > 1 else 0.0  # a single one is the system
    noise[_SYSTEM] = environment.system_noise + of_cluster / clusters
    frequency = np.zeros((_SYSTEM + 1, *[1] * of_node.ndim))  # rad/s; those of clusters count as noise
    frequency[_NODES].T[...] = np.sqrt(environment.frequency_spread) * _UPPER_OCTILES
    frequency[_SYSTEM] = abs(environment.drift)
    cluster_spread = environment.cluster_spread if clusters > 1 else 0.0
    k1 = np.maximum(gains.k1, _TINY)
    beacon = np.maximum(0.5 * gains.k2, _TINY)
    ones = beacon / beacon  # in the shape of the candidates
    gas = ones
    coherence = ones
    cosine_of_lag = ones
    free = np.empty(noise.shape)  # the pull without variance
    remaining = np.ones(noise.shape)  # the share of it that the variance leaves
    for _ in range(_ROUNDS):
        common = beacon * (coherence + cosine_of_lag)
        free[_NODES] = k1 * gas + common
        free[_CLUSTER] = common * gas
        free[_SYSTEM] = beacon * coherence
        pull = free * remaining
        sine = np.minimum(frequency / pull, _LOCK_MAX)
        cosine = np.sqrt(1.0 - sine * sine)
        cosine_of_lag = cosine[_SYSTEM]
        k = clipped(pull * cosine, 1e-3, 1.9)
        variance = noise / (2.0 * k - k * k)  # the stationary one of x ← (1 − k) x + noise
        variance[_CLUSTER] += cluster_spread / pull[_CLUSTER] ** 2
        variance = np.minimum(variance, _VARIANCE_MAX)
        remaining = np.exp(-0.5 * variance)
        gas = (np.add.reduce(cosine[_NODES] * remaining[_NODES]) / len(_UPPER_OCTILES)) ** (1.0 - 1.0 / per_cluster)
        coherence = gas * np.exp(-0.5 * variance[_CLUSTER] * (1.0 - 1.0 / clusters))

    # A cluster's frequency keeps its nodes off the beacon permanently, so that they shed work; noise averages out.
    steady = np.minimum(cluster_spread / pull[_CLUSTER] ** 2, variance[_CLUSTER]) * (1.0 - 1.0 / clusters)
    success = _commit_probability(np.arcsin(sine), variance, steady)
    return Prediction(coherence, gas, _action_cost(environment, gains, success), _mean_of_rows(success))


def _commit_probability(offset: Floats, variance: Floats, steady: Floats) -> Floats:
    """The probability that an attempt commits; the last axis has the octiles of the nodes' frequencies.

    It is the mean of 0.995 ((1 + cos θ)/2)³ for a normal θ, by ((1 + cos θ)/2)³ ≈ e^{−3θ²/4}.

    Args:
        offset: the mean offset of each row of phases, rad.
        variance: the variance of each row, rad².
        steady: the part of the clusters' variance that comes from their frequencies.
    """
    node_offset = np.sqrt(offset[_NODES] ** 2 + np.multiply.outer(_UPPER_OCTILES**2, steady))
    lag = offset[_SYSTEM]
    spread = 1.0 + 1.5 * (variance[_NODES] + variance[_CLUSTER] - steady + variance[_SYSTEM])
    # Only the upper octiles were computed. The lower ones mirror them around the system's lag.
    from_beacon = np.concatenate([lag - node_offset[::-1], lag + node_offset])
    spread = np.concatenate([spread[::-1], spread])
    return np.asarray(np.moveaxis(SUCCESS_MAX * np.exp(-0.75 * from_beacon**2 / spread) / np.sqrt(spread), 0, -1))


def _action_cost(environment: Environment, gains: Gains, success: Floats) -> Floats:
    """I_eff of nodes that retry failed transactions and shed those they cannot attempt in time.

    Load is independent of frequency, so every octile of the one is combined with every octile of the other. A node is
    offered load in proportion to its balance.
    """
    relative = clipped(1.0 + np.sqrt(environment.load_spread) * _LOADS, *LOAD_RANGE)
    load = environment.load * relative
    success = success.repeat(len(_OCTILES), axis=-1)
    attempts_max = np.minimum(ATTEMPTS_MAX, SPENDABLE * environment.balance * relative)
    attempts = np.minimum(load / np.maximum(success, _TINY), attempts_max)
    commits = attempts * success
    wasted = RETRY_COST * (attempts - commits) + np.maximum(load - commits, 0.0)
    cost: Floats = (gains.effort + _mean_of_rows(wasted)) / np.maximum(_mean_of_rows(commits), _TINY)
    return cost + environment.invalid


def _mean_of_rows(values: Floats) -> Floats:
    means: Floats = np.add.reduce(values, axis=-1) / values.shape[-1]
    return means


TIMES_USUAL = 5.0  # by so many usual errors a plant may do better than predicted
BETTER_MAX = 0.10  # but never by more


class Tolerance(NamedTuple):
    """What a KPI may differ by from its prediction."""

    sign: float  # 1.0 if a higher value is worse, else -1.0
    better: float  # by how much it may always be better
    worse: float  # by how much it may be worse


TOLERANCES: Mapping[str, Tolerance] = {
    "coherence": Tolerance(-1.0, better=0.05, worse=0.10),
    "gas": Tolerance(-1.0, better=0.05, worse=0.10),
    "action_cost": Tolerance(1.0, better=0.03, worse=math.inf),
}


@dataclass(frozen=True, slots=True)
class Contradiction:
    """A KPI that the model does not explain."""

    kpi: str  # its name
    predicted: float  # the model's prediction for the current parameters
    observed: float  # what the plant shows
    tolerated: float  # largest difference that would not count

    @property
    def error(self) -> float:
        """Size of the difference."""
        return abs(self.observed - self.predicted)

    def __str__(self) -> str:
        """The contradiction in one line."""
        return f"the model predicts {self.kpi} {self.predicted:.3f}, but it is {self.observed:.3f}"


def contradiction(
    environment: Environment, parameters: Parameters, observed: Mapping[str, float]
) -> Contradiction | None:
    """The first KPI that the model does not explain, or None if it explains all.

    Args:
        environment: as identified.
        parameters: the current ones.
        observed: the KPIs by name; missing or unknown ones are not compared.
    """
    # The bias follows the error, but only within its limits.
    prediction = predict(replace(environment, bias=Bias()), parameters)
    for kpi, allowed in TOLERANCES.items():
        expected = float(getattr(prediction, kpi))
        value = observed.get(kpi, math.nan)
        worse = allowed.sign * (value - expected)
        usual = TIMES_USUAL * float(getattr(environment.usual_error, kpi))
        tolerated = allowed.worse if worse > 0.0 else min(BETTER_MAX, max(allowed.better, usual))
        if abs(worse) > tolerated:
            return Contradiction(kpi, expected, value, tolerated)
    return None
