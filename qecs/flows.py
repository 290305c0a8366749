"""Defines the flows of one tick: the totals per node that the ledger records and an audit recomputes.

Conservation, per node: `balance' = balance - paid + received + emitted`; over all nodes `sum(received) = sum(paid) -
sum(burned)`. Hence `supply' = supply + emission - burn`, exactly, in integers.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class EmissionInputs:
    """The inputs of a tick's emission, recorded so that it can be recomputed."""

    coherence_30: float  # C_30, the 30-tick moving average of coherence
    gas_target: float  # GT, the slow target of coherence
    supply_genesis: float  # S0, tokens
    alpha: float  # the CAF gain α
    carry: float  # fraction of a token wanted but not minted so far (before this tick)


@dataclass(frozen=True, slots=True)
class TickFlows:
    """Flows of one tick, one int64 entry a node."""

    tick: int  # the tick that produced them
    committed: NDArray[np.int64]  # transactions committed
    paid: NDArray[np.int64]  # tokens debited (1000 a commit)
    received: NDArray[np.int64]  # tokens credited as payments
    emitted: NDArray[np.int64]  # tokens minted by the CAF
    burned: NDArray[np.int64]  # tokens burned (5 a commit)
    inputs: EmissionInputs  # what the emission was computed from
