"""Estimates the offered load and its imbalance, the cost of synchronisation and the share of invalid work.

The cost κ is what remains of I_eff after all other terms. The flows are smoothed exactly as the plant smooths its
I_eff, so that the remainder is exact and not only correct on average. While the plant's own limiter is active, κ is
underestimated by the amount that the limiter withholds. Source: docs/qecs/model.md sections 1 and 2.
"""

from __future__ import annotations

import math
from copy import copy

import numpy as np
from numpy.typing import NDArray

from metrics.averages import Ewma, gap_weight
from metrics.haru.environment import COUNT_MAX, DEMAND_TICKS, SETTLED_TICKS, CostShares
from metrics.haru.plant_model import EFFORT_LAMBDA1, EFFORT_LAMBDA2, GENESIS_BALANCE, RETRY_COST
from metrics.observation import Observation, Topology, in_both

SMOOTHING_TICKS = 15.0
COUNTED = ("arrivals", "commits", "retries", "shed", "invalid")


class Costs:
    """Smoothed flows of one plant.

    Attributes:
        load: transactions offered per active node and second; NaN before the first observation.
        load_spread: variance of the nodes' loads relative to their mean squared, without the Poisson noise.
        balance: mean tokens of an active node; the initial balance while none is known.
        price: κ; 1 while it is unknown.
        invalid: invalid transactions per commit.
        shares: the components of the action cost; None while it is unknown.
    """

    def __init__(self) -> None:
        self.shares: CostShares | None = None
        self._flows = {name: Ewma(SMOOTHING_TICKS) for name in COUNTED}
        self._nodes = Ewma(SMOOTHING_TICKS)
        self._effort = Ewma(SMOOTHING_TICKS)
        self._topology: Topology | None = None
        self._demand: NDArray[np.float64] = np.zeros(0)  # arrivals of each node, NaN before its first
        self._demand_ticks: NDArray[np.int64] = np.zeros(0, dtype=np.int64)  # since it joined
        self.load = math.nan
        self.load_spread = 0.0
        self.balance = float(GENESIS_BALANCE)
        self.price = 1.0
        self.invalid = 0.0
        self._settling_ticks = 0

    def copied(self) -> Costs:
        """Return an independent copy."""
        same = Costs()
        vars(same).update(vars(self))
        same._flows = {name: copy(average) for name, average in self._flows.items()}
        same._nodes, same._effort = copy(self._nodes), copy(self._effort)
        return same

    def interrupt(self) -> None:
        """Keep κ for a while: the plant's I_eff averages over ticks that the flows here leave out."""
        self._settling_ticks = SETTLED_TICKS

    def update(self, observation: Observation, gap_ticks: int) -> None:
        """Update the flows with one observation; it is ignored without signals or parameters."""
        topology, signals, parameters = observation.topology, observation.signals, observation.parameters
        if topology is None or signals is None or parameters is None:
            return
        self._adopt(topology)
        nodes = float(np.count_nonzero(signals.active))
        effort = EFFORT_LAMBDA1 * parameters.lambda1 + EFFORT_LAMBDA2 * parameters.lambda2
        self._nodes.update(nodes, gap_ticks)
        self._effort.update(nodes * effort, gap_ticks)
        reported = np.array([*(getattr(signals, name) for name in COUNTED), signals.balance])
        valid = signals.active & (np.abs(reported) <= COUNT_MAX)
        valid[-1] &= signals.balance >= 0.0
        *flows, tokens = np.add.reduce(np.where(valid, reported, 0.0), axis=1).tolist()
        flow = {
            name: average.update(total, gap_ticks)
            for (name, average), total in zip(self._flows.items(), flows, strict=True)
        }
        commits = max(flow["commits"], 1e-9)
        self.load = flow["arrivals"] / max(self._nodes.value, 1.0)
        self.invalid = flow["invalid"] / commits
        holders = int(np.count_nonzero(valid[-1]))
        if holders:
            self.balance = tokens / holders
        self._follow_demand(signals.arrivals, valid[0], gap_ticks)
        wasted = RETRY_COST * flow["retries"] + flow["shed"] + flow["invalid"]
        spent = observation.kpis.get("action_cost", math.nan) * commits - wasted
        self._settling_ticks = max(0, self._settling_ticks - gap_ticks)
        if 0.0 < spent < math.inf and not self._settling_ticks:
            self.price = spent / self._effort.value
        if math.isfinite(spent):
            self.shares = CostShares(
                effort=max(spent, 0.0) / commits,
                retries=RETRY_COST * flow["retries"] / commits,
                shed=flow["shed"] / commits,
                invalid=self.invalid,
            )

    def _follow_demand(self, arrivals: NDArray[np.float64], is_counted: NDArray[np.bool_], gap_ticks: int) -> None:
        """Update the average arrivals of counted nodes (plain averages at first), and from all the spread of loads."""
        self._demand_ticks = self._demand_ticks + 1  # not in place: copies share it
        long_term, plain_weight = gap_weight(gap_ticks, DEMAND_TICKS), 1.0 / self._demand_ticks
        previous = self._demand
        moved = previous + np.maximum(long_term, plain_weight) * (arrivals - previous)
        new = np.isnan(previous)
        if np.count_nonzero(new):
            moved = np.where(new, arrivals, moved)
        self._demand = demand = np.where(is_counted, moved, previous)
        usable = is_counted & np.isfinite(demand)
        if np.count_nonzero(usable) < len(usable):
            demand, plain_weight = demand[usable], plain_weight[usable]
        mean = _mean(demand) if demand.size else 0.0
        if mean > 0.0 and np.maximum.reduce(self._demand_ticks) > 1:
            # Arrivals are Poisson: their variance equals their mean, and averaging reduces it.
            chance = mean * _mean(np.maximum(plain_weight, long_term / (2.0 - long_term)))
            self.load_spread = max(_mean(np.square(demand - mean)) - chance, 0.0) / mean**2

    def _adopt(self, topology: Topology) -> None:
        """Switch to `topology`; nodes that remain keep their averages."""
        if self._topology is not topology:
            demand, ticks = np.full(len(topology.nodes), math.nan), np.zeros(len(topology.nodes), dtype=np.int64)
            if self._topology is not None:
                source, target = in_both(self._topology.nodes, topology.nodes)
                demand[target], ticks[target] = self._demand[source], self._demand_ticks[source]
            self._topology, self._demand, self._demand_ticks = topology, demand, ticks


def _mean(values: NDArray[np.float64]) -> float:
    """The mean; `values.mean()` takes three times as long for a few nodes, `values.var()` eight times."""
    return float(np.add.reduce(values)) / values.size
