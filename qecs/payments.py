"""Simulates the transactions of a tick: arrivals, attempts, commits, retries, invalid and shed ones, and payments.

Transactions are only counted, in one integer queue per node. An attempt is more likely to commit the closer the node's
phase is to 0. All amounts are integers; what rounding down leaves over goes to one random node, so that nothing is
lost.

Source: docs/reference/model.md section 1. Arrivals are Poisson by inversion of a normal (M. Giles, "Algorithm 955",
ACM TOMS 42, 2016, first-order Cornish-Fisher terms): one normal for each node whatever its rate, which a rejection
sampler cannot offer. The total variation distance to the exact distribution is 2e-4 at rate 20 and
2e-3 at rate 5.
"""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from qecs.environment import OFFERED_LOAD
from qecs.flows import EmissionInputs
from qecs.noise import Noise, Stream
from qecs.parameters import BURNED

if TYPE_CHECKING:
    from qecs.faults import Effects
    from qecs.participation import Participation


AMOUNT = 1000
"""Tokens that a commit debits, its fee included."""
PAID_OUT = AMOUNT - BURNED
"""Tokens that each commit pays out."""
SUCCESS_MAX = 0.995
"""Probability that an attempt at phase 0 commits."""

ACTIVITY_TICKS = 30
"""Time constant of a node's activity, by which payments are shared out."""

_QUEUE_MAX = 108
_SPENDABLE_PERCENT = 7
_RATE_MIN = 1e-6
_SHARE_SCALE = 1.0 - 2.0**-46


@dataclass(frozen=True, slots=True)
class Trades:
    """The transactions of one tick, int64, shape (N,) each."""

    arrivals: NDArray[np.int64]  # newly offered
    commits: NDArray[np.int64]  # committed, Y
    retries: NDArray[np.int64]  # attempted, not committed, still queued: F
    invalid: NDArray[np.int64]  # attempted and refused permanently, V
    shed: NDArray[np.int64]  # dropped because the queue was full, X
    queue: NDArray[np.int64]  # left in the queue


class Transactions:
    """The queue and the recent activity of each node.

    Attributes:
        queue: int64, shape (N,): B.
        activity: float64, shape (N,): EWMA_30 of the commits.
        wash_activity: float64, shape (N,): the same of self-paid commits.
    """

    def __init__(self, nodes: int, noise: Noise) -> None:
        self.queue = np.zeros(nodes, dtype=np.int64)
        self.activity = np.zeros(nodes)
        self.wash_activity = np.zeros(nodes)
        self._noise = noise

    def step(
        self,
        tick: int,
        balances: NDArray[np.int64],
        cosine: NDArray[np.float64],
        standing: Participation,
        effects: Effects,
    ) -> Trades:
        """Processes one second of demand.

        Args:
            tick: names the noise.
            balances: int64, shape (N,), tokens; not changed here.
            cosine: float64, shape (N,): cos θ.
            standing: the active nodes, with their numbers of attempts.
            effects: for the demand, and the share of invalid attempts.
        """
        nodes = balances.size
        arrivals = self._arrivals(tick, effects.environment.demand, balances, standing)
        queue = self.queue + arrivals
        affordable = balances * _SPENDABLE_PERCENT // (100 * AMOUNT)
        attempts = np.minimum(np.minimum(affordable, standing.attempts_max), queue)
        # Attempts of bad nodes that can never commit. A node without them stays at zero, since U < 1.
        expected = attempts * effects.bad + self._noise.uniform(Stream.INVALID, tick, nodes)
        invalid = np.minimum(expected.astype(np.int64), attempts)
        attempts -= invalid
        half = 0.5 * cosine + 0.5
        expected = half * half * half * attempts * SUCCESS_MAX + self._noise.uniform(Stream.COMMITS, tick, nodes)
        commits = expected.astype(np.int64)
        queue -= commits + invalid
        shed = np.maximum(queue - _QUEUE_MAX, 0)
        self.queue = queue - shed
        if self.activity.any():
            self.activity += (commits - self.activity) / ACTIVITY_TICKS
        else:
            self.activity = commits.astype(np.float64)
        return Trades(arrivals, commits, attempts - commits, invalid, shed, queue=self.queue.copy())

    def wash(
        self, balances: NDArray[np.int64], commits: NDArray[np.int64], standing: Participation, effects: Effects
    ) -> NDArray[np.int64]:
        """Self-paid transactions of this tick, int64, shape (N,), within what each node can pay.

        They are valid transactions in addition to the demand: each pays its fee, so that supply, burn and emission stay
        exact. Wash trading shows in the entropy of the commits' shares. Its activity is counted separately, because it
        earns no payments: those go to nodes that serve others.
        """
        affordable = np.maximum(balances // AMOUNT - commits, 0)
        trades: NDArray[np.int64] = np.minimum((effects.wash * standing.active).astype(np.int64), affordable)
        self.wash_activity += (trades - self.wash_activity) / ACTIVITY_TICKS
        return trades

    def pay_out(self, tick: int, tokens: int, standing: Participation) -> NDArray[np.int64]:
        """Splits `tokens` among the eligible nodes in proportion to their activity, to the last token.

        Returns:
            int64, shape (N,): what each node receives. All zero if no node is eligible, which happens only without
            commits, and so without tokens to pay out.
        """
        shares = floor_shares(tokens, self.activity * standing.eligible)
        if standing.eligible_nodes.size:
            draw = self._noise.generator(Stream.REMAINDER, tick).random()
            lucky = standing.eligible_nodes[int(draw * standing.eligible_nodes.size)]
            shares[lucky] += tokens - int(np.add.reduce(shares))
        return shares

    def hand_over(self, node: int, peers: NDArray[np.int64]) -> None:
        """Moves the queue of `node` to its peers, as evenly as integers allow; without peers it waits."""
        if not peers.size:
            return
        share, rest = divmod(int(self.queue[node]), peers.size)
        self.queue[peers] += share
        self.queue[peers[:rest]] += 1
        self.queue[node] = 0

    def _arrivals(
        self, tick: int, demand: float, balances: NDArray[np.int64], standing: Participation
    ) -> NDArray[np.int64]:
        """Poisson arrivals, richer nodes being asked more often (between 0.5 and 1.5 of the mean)."""
        active = standing.active
        # A sum instead of a dot product: BLAS splits those over threads, which changes their last bits.
        mean = float(np.add.reduce(balances * active)) / max(standing.active_nodes, 1)
        relative_balances = balances * (1.0 / max(mean, 1.0))
        at_least_half = np.maximum(relative_balances, 0.5)
        rate = np.minimum(at_least_half, 1.5) * active
        total = float(np.add.reduce(rate))
        if total > 0.0:
            rate *= OFFERED_LOAD * demand * rate.size / total
        arrivals = _poisson(rate, self._noise.normal(Stream.ARRIVALS, tick, rate.size)) * active
        return arrivals.astype(np.int64)


def floor_shares(tokens: float, weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """⌊tokens · weight / Σ weights⌋ of each node, int64; all zero where no weight is positive.

    Shares are computed smaller by 2^-46, more than rounding can make them larger: they never sum to more than `tokens`.
    """
    total = float(np.add.reduce(weights))
    factor = tokens / total * _SHARE_SCALE if total > 0.0 else 0.0
    return (weights * factor).astype(np.int64)


def _poisson(rate: NDArray[np.float64], normal: NDArray[np.float64]) -> NDArray[np.float64]:
    """Poisson variates (whole numbers from 0 on) with mean `rate` from standard normals w.

    ⌊λ + √λ w + 1/3 + w²/6 − (w/36 + w³/72)/√λ⌋, by Horner's rule.
    """
    root = np.sqrt(np.maximum(rate, _RATE_MIN))
    inverse = (-1.0 / 72.0) / root
    cubic = ((inverse * normal + 1.0 / 6.0) * normal + root + 2.0 * inverse) * normal + rate + 1.0 / 3.0
    return np.maximum(np.floor(cubic), 0.0)


GOLDEN_RATIO = (1.0 + math.sqrt(5.0)) / 2.0
EMISSION_RATE = 0.0103
"""Share of the initial supply that a CAF of 1 mints in a second."""
TARGET_INITIAL = 0.935

_COHERENCE_TICKS = 30
_TARGET_TICKS = 300
_TARGET_MARGIN = 0.03
_TARGET_MIN = 0.90
_TARGET_MAX = 0.99


def wanted_emission(inputs: EmissionInputs) -> float:
    """Tokens that a tick should mint, the carry included; whole tokens of it are minted where nodes are eligible.

    Emission rewards coherence above a slow target. It is proportional to the *initial* supply, because in proportion to
    the present one it would grow exponentially. The fraction that rounding down leaves over is carried to the next
    tick.

    Source: docs/reference/model.md section 1.
    """
    if inputs.coherence_30 <= inputs.gas_target:
        return inputs.carry
    reward = inputs.alpha * math.log(inputs.coherence_30 / inputs.gas_target) / GOLDEN_RATIO
    return EMISSION_RATE * reward * inputs.supply_genesis + inputs.carry


class Emission:
    """The state of the CAF: smoothed coherence, target and carry.

    Args:
        supply_genesis: S0, tokens.
    """

    def __init__(self, supply_genesis: int) -> None:
        self._supply_genesis = supply_genesis
        self._coherence_30 = math.nan
        self._target = TARGET_INITIAL
        self._carry = 0.0

    def inputs(self, coherence: float, alpha: float) -> EmissionInputs:
        """The inputs of the emission in a tick with this raw coherence."""
        smoothed = coherence
        if not math.isnan(self._coherence_30):
            smoothed = self._coherence_30 + (coherence - self._coherence_30) / _COHERENCE_TICKS
        return EmissionInputs(
            coherence_30=smoothed,
            gas_target=self._target,
            supply_genesis=self._supply_genesis,
            alpha=alpha,
            carry=self._carry,
        )

    def record(self, inputs: EmissionInputs, minted: int) -> None:
        """Updates the state after a tick with these inputs that minted `minted` tokens."""
        self._coherence_30 = inputs.coherence_30
        goal = min(max(inputs.coherence_30 - _TARGET_MARGIN, _TARGET_MIN), _TARGET_MAX)
        self._target = inputs.gas_target + (goal - inputs.gas_target) / _TARGET_TICKS
        self._carry = wanted_emission(inputs) - minted
