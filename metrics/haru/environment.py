"""Identifies the plant's environment from the phases and flows of its nodes in the latest minute.

The phase movement that the known coupling does not explain, a node's *surplus* in rad/s, is split into the system's
mean, the clusters' means within it, and the rest. The steady part of each level is frequency, its fluctuation from tick
to tick noise, so a step of the frequencies affects a single tick only. The flows of transactions give the load, its
imbalance and the cost κ of synchronisation: what remains of I_eff after all other terms. While effort is at I_lim, the
plant's λ_opt shows how much coupling its limiter withholds; without that KPI, κ is underestimated by this amount.

Assumptions: reported phases are true, and the plant's coupling law and costs are those of docs/reference/model.md.
A tick after a gap, nodes without a finite phase and isolated nodes are not learned from. After the plant restarts, and
with other nodes, all begins anew. Doubted evidence is a gap, and the ticks shortly before it are forgotten, because a
doubt shows only in averages. After a step of frequencies or noise, only the ticks since then count.

Source: docs/reference/model.md section 6, steps 1 to 3.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from metrics.averages import gap_weight, mean, median
from metrics.haru import plant_model
from metrics.observation import Bools, Floats, NodeSignals, Observation, Topology, columns_of
from metrics.parameters import Parameters
from metrics.small_arrays import clipped

WINDOW_TICKS = 60
EVIDENCE_TICKS = 15  # pairs of ticks before the environment is reported
BACK_TICKS = 30  # forgotten before a doubt: twice the time constant of the averages in which it shows
SETTLED_TICKS = 45  # by then an average over 15 ticks holds less than 5 % of what was before
FLOW_TICKS = 15.0  # the plant smooths its I_eff likewise, so κ is exact and not only correct on average
LAMBDA_OPT_TICKS = 30.0  # time constant of the plant's λ_opt
AT_LIMIT_SHARE = 0.8  # of I_lim, from which the limiter may have been active in the average effort
SPENT_ERROR = 0.04  # of all costs: effort is what remains of them, so it has all their errors
SLOPE_ERRORS = 3.0  # times that error, from which the latest ticks count instead of the average
UNLIMITED_SHARE = 0.95  # of the couplings; a smaller shortage may be the noise of the reported phases
DEMAND_TICKS = 30.0  # time constant of a node's average arrivals: those of one tick are mostly noise
NOISE_TICKS = 20.0
TAU_MIN_TICKS = 8.0  # the shortest time constant of frequencies
TAU_MAX_TICKS = 30.0  # the longest
SPREAD_SHARPNESS = 67.0  # the time constant for m frequencies is this over √m: fewer are averaged longer
DRIFT_SHARPNESS = 1000.0  # that for the mean of m nodes is this over m
MAD_OF_NORMAL = 1.4826  # standard deviation of a normal distribution over its median absolute deviation
PHASE_MAX = 1e6  # rad; larger values are invalid, or too imprecise modulo 2π
COUNT_MAX = 1e12  # transactions of a node in a tick; larger counts are invalid
EVERY_TICKS = 5  # an estimate and its comparison with the plant cost more than all the rest of a tick
# A larger error means another regime (lost lock, a backlog), which would not persist under other couplings.
BIAS_LIMIT = 0.03
USUAL_TICKS = 300.0  # time constant of the usual error: a model that goes astray must not soon pass for a usual one
NOISE_PRIOR = np.array([0.18**2, 0.20**2])  # σ² and σm² of a healthy plant
NOISE_DOUBT = np.array([0.5, 2.0])  # standard deviation of this prior, relative to it
STEP_TICKS_MIN = 3  # after a step of the environment, before it can be distinguished from noise
STEP_SIGNIFICANCE = 10.0  # noise passes for a step at a given tick with a probability below e to the minus this
# Corrects an order parameter for the noise of the reported phases.
_UNSMEARED = math.exp(plant_model.REPORT_NOISE**2 / 2.0)
_HEALTHY = plant_model.Environment()
_bias_values = attrgetter("coherence", "gas", "action_cost")


@dataclass(frozen=True, slots=True)
class CostShares:
    """The components of I_eff, each per committed transaction; together they are the action cost."""

    effort: float  # synchronisation
    retries: float  # attempts that failed
    shed: float  # transactions dropped because the queue was full
    invalid: float  # invalid transactions

    def as_dict(self) -> dict[str, float]:
        """The components by name."""
        return {"effort": self.effort, "retries": self.retries, "shed": self.shed, "invalid": self.invalid}


class _CarriedOver(NamedTuple):
    """The parts of an `Environment` that each tick passes on to the next."""

    price: float = _HEALTHY.price
    balance: float = _HEALTHY.balance
    bias: plant_model.Bias = _HEALTHY.bias
    usual_error: plant_model.Bias = _HEALTHY.usual_error


class _Phases(NamedTuple):
    """The usable phases of one tick, with N nodes in M clusters."""

    phase: Floats  # float64[N]; NaN where it is not usable
    pull: Floats  # as in `_Tick`
    lengths: Floats  # float64[M], of the sum of each cluster's vectors
    counts: Floats  # float64[M], the usable nodes of each cluster; at least 1
    total: int  # the usable nodes of the system; at least 1
    system: complex  # their mean vector

    def order(self) -> tuple[float, float]:
        """Coherence and alignment."""
        return abs(self.system) * _UNSMEARED, float(np.add.reduce(self.lengths) / self.total) * _UNSMEARED

    def full_contraction(self, parameters: Parameters) -> float:
        """The λ_opt that these phases would have if the plant's limiter withheld no coupling."""
        local_part = parameters.lambda1 * float(np.add.reduce(self.lengths**2 / self.counts)) / self.total
        global_part = plant_model.GLOBAL_COUPLING * parameters.lambda2 * float(abs(self.system)) ** 2
        return float((local_part + global_part) * _UNSMEARED**2)


@dataclass(slots=True, eq=False, repr=False)
class _Tick:
    """What one tick has shown, with N nodes in M clusters; NaN where unknown."""

    tick: int
    phase: Floats  # float64[N]
    pull: Floats  # float64[2, N], on the next tick's phases by cluster and system, for couplings of 1
    order: tuple[float, float]  # coherence and alignment of these phases
    surplus: tuple[Floats, Floats, Floats]  # of each node in its cluster, of each cluster in the system, of the system
    gain: float  # g = K1² + K2², with which the coupling adds its own noise to that of the phases
    smear: float  # variance of the surplus that comes from the noise of reported phases
    arrivals: Floats  # float64[N]
    flows: Floats  # moving averages: arrivals, commits, retries, shed and invalid transactions of all; active nodes
    carried: _CarriedOver
    lambda_opt: float  # as the plant has published it
    strength: float  # share of the couplings that the plant's limiter has left; 1 where unknown
    budget: float  # effort that I_lim allows for all nodes
    effort: float  # of all nodes with the full couplings, at κ = 1
    spent: float = math.nan  # the average effort that the plant's I_eff implies


class EnvironmentIdentifier:
    """Identifies the environment of one plant from successive observations.

    >>> identifier = EnvironmentIdentifier()
    >>> identifier.update(Observation(tick=1, plant_time_s=1.0, received_s=0.0, kpis={}))
    >>> identifier.environment() is None
    True
    """

    def __init__(self) -> None:
        self._topology: Topology | None = None
        self._ticks: list[_Tick] = []
        self._settling_ticks = 0  # for how long κ is kept: the plant's I_eff averages over ticks that the flows lack
        self._costs: CostShares | None = None
        self._environment: plant_model.Environment | None = None

    def costs(self) -> CostShares | None:
        """Return the components of the action cost; None while it is unknown."""
        return self._costs

    def environment(self) -> plant_model.Environment | None:
        """Return the current estimate of the environment; None while there is too little evidence."""
        return self._environment

    def update(self, observation: Observation, bad_sensors: Bools | None = None) -> None:
        """Learn from one observation; it is ignored if its tick is repeated, or if it has no nodes or parameters.

        The parameters of an observation must be those that the plant used for its tick. The phases of `bad_sensors`,
        bool[N], are left out, and their earlier readings are forgotten.
        """
        topology = observation.topology
        signals = observation.signals
        parameters = observation.parameters
        if topology is None or signals is None or parameters is None:
            return
        if self._topology is None and not _has_flows(signals):
            return
        last_tick = self._ticks[-1].tick if self._ticks else -1
        has_restarted = observation.tick < last_tick
        if self._topology is None or has_restarted:
            self.__init__()  # type: ignore[misc]
        elif not topology.same_as(self._topology):
            self._ticks = [_for_topology(tick, self._topology, topology) for tick in self._ticks]
        self._topology = topology
        if observation.doubted:
            self._forget_before_doubt(observation.tick)
        elif observation.tick != last_tick:
            self._add_tick(observation, topology, signals, parameters, bad_sensors)
            self._learn_costs(observation.kpis.get("action_cost", math.nan))
            if self._environment is None or observation.tick % EVERY_TICKS == 0:
                self._environment = _estimate_environment(self._ticks)
                if self._environment is not None:
                    self._compare(self._environment, observation.kpis, parameters)

    def _forget_before_doubt(self, doubted_tick: int) -> None:
        """Drop the ticks shortly before a doubt: it shows only in averages, so they were probably false already."""
        earlier_ticks = [tick for tick in self._ticks if tick.tick <= doubted_tick - BACK_TICKS]
        if len(earlier_ticks) < len(self._ticks):
            self._environment = _estimate_environment(earlier_ticks)
            self._ticks = earlier_ticks
        self._settling_ticks = SETTLED_TICKS

    def _add_tick(
        self,
        observation: Observation,
        topology: Topology,
        signals: NodeSignals,
        parameters: Parameters,
        bad_sensors: Bools | None,
    ) -> None:
        """Add a new tick to the window, without the phases of `bad_sensors`."""
        last = self._ticks[-1] if self._ticks else None
        latest = _measure_tick(observation, topology, signals, parameters, last)
        if bad_sensors is not None and bad_sensors.any():
            self._forget_sensors(bad_sensors, topology)
            trusted = replace(signals, phase=np.where(bad_sensors, math.nan, signals.phase))
            # The strength follows from the plant's λ_opt, which includes the bad readings.
            latest = replace(_measure_tick(observation, topology, trusted, parameters, last), strength=latest.strength)
        self._ticks = [*self._ticks[1 - WINDOW_TICKS :], latest]
        if last is not None:
            latest.flows = last.flows + (latest.flows - last.flows) / min(len(self._ticks), FLOW_TICKS)

    def _forget_sensors(self, bad_sensors: Bools, topology: Topology) -> None:
        """Take the readings of sensors that have just turned out to be bad out of the earlier ticks."""
        if not self._ticks or np.isnan(self._ticks[-1].phase[bad_sensors]).all():
            return
        for tick in self._ticks[-BACK_TICKS:]:
            of_nodes, of_clusters, of_system = tick.surplus
            surplus = of_nodes + of_clusters[topology.cluster_of] + of_system
            tick.surplus = _by_level(np.where(bad_sensors, math.nan, surplus), topology)

    def _learn_costs(self, action_cost: float) -> None:
        """Learn κ and the components of the action cost."""
        _, commits, retries, shed, invalid, _ = self._ticks[-1].flows.tolist()
        spent = action_cost * commits - (plant_model.RETRY_COST * retries + shed + invalid)
        self._settling_ticks = max(0, self._settling_ticks - 1)
        if not math.isfinite(spent):
            return
        if not self._settling_ticks:
            self._ticks[-1].spent = spent
            price = _estimate_price(self._ticks, spent, error=SPENT_ERROR * action_cost * commits)
            if price > 0.0:
                self._carry_over(price=price)
        self._costs = CostShares(
            effort=max(spent, 0.0) / commits,
            retries=plant_model.RETRY_COST * retries / commits,
            shed=shed / commits,
            invalid=invalid / commits,
        )

    def _compare(self, environment: plant_model.Environment, kpis: Mapping[str, float], parameters: Parameters) -> None:
        """Update the errors of the model's prediction for the present; an unknown KPI changes nothing."""
        predicted = plant_model.predict(replace(environment, bias=plant_model.Bias()), parameters)
        actual = (*self._ticks[-1].order, kpis.get("action_cost", math.nan))
        error = np.array(actual) - [predicted.coherence, predicted.gas, predicted.action_cost]
        bias = np.array(_bias_values(environment.bias))
        usual = np.array(_bias_values(environment.usual_error))
        change = clipped(error, -BIAS_LIMIT, BIAS_LIMIT) - bias
        bias += gap_weight(EVERY_TICKS, FLOW_TICKS) * np.where(np.isnan(change), 0.0, change)
        usual += gap_weight(EVERY_TICKS, USUAL_TICKS) * np.nan_to_num(np.abs(error) - usual)
        self._carry_over(bias=plant_model.Bias(*bias.tolist()), usual_error=plant_model.Bias(*usual.tolist()))
        latest = self._ticks[-1].carried
        self._environment = replace(environment, bias=latest.bias, usual_error=latest.usual_error)

    def _carry_over(self, **changes: float | plant_model.Bias) -> None:
        """Store estimates with the latest tick, so that they are forgotten with it after a doubt."""
        last = self._ticks[-1]
        last.carried = last.carried._replace(**changes)  # type: ignore[arg-type]


def _has_flows(signals: NodeSignals) -> bool:
    """Whether the cluster reports all flows of transactions; without them the model cannot predict its cost."""
    flows = (signals.arrivals, signals.commits, signals.retries, signals.shed, signals.invalid)
    return not any(np.isnan(flow).all() for flow in flows)


def _measure_tick(
    observation: Observation, topology: Topology, signals: NodeSignals, parameters: Parameters, last: _Tick | None
) -> _Tick:
    """Measure a tick's order and flows, and the movement since `last` that the coupling does not explain."""
    lambda_opt = observation.kpis.get("lambda_opt", math.nan)
    phases = _measure_phases(signals, topology)
    phase = phases.phase

    figures = np.array([signals.arrivals, signals.commits, signals.retries, signals.shed, signals.invalid])
    valid = signals.active & (np.abs(figures) <= COUNT_MAX)
    sums = np.add.reduce(np.where(valid, figures, 0.0), axis=1).tolist()
    active = float(np.count_nonzero(signals.active))
    effort = active * (
        plant_model.EFFORT_LAMBDA1 * parameters.lambda1 + plant_model.EFFORT_LAMBDA2 * parameters.lambda2
    )
    carried = _CarriedOver() if last is None else last.carried
    holders = signals.active & (signals.balance >= 0.0) & (signals.balance <= COUNT_MAX)
    if np.count_nonzero(holders):
        carried = carried._replace(balance=mean(signals.balance[holders]))

    limit = parameters.action_cost_limit
    gains = plant_model.gains_at(
        parameters.lambda1, parameters.lambda2, price=carried.price, load=_HEALTHY.load, action_cost_limit=limit
    )
    k1 = float(gains.k1)
    k2 = float(gains.k2)
    smear = 0.0
    strength = 1.0
    if last is None or observation.tick != last.tick + 1:
        surplus = np.full(len(phase), math.nan)  # only two successive ticks show how the phases have moved
    else:
        surplus = phase - last.phase - k1 * last.pull[0] - k2 * last.pull[1]
        surplus -= 2.0 * math.pi * np.rint(surplus / (2.0 * math.pi))
        coherence, gas = last.order
        remaining = 1.0 - k1 * gas - k2 * 0.5 * (coherence + 1.0)  # of a deviation after a tick
        smear = 0.5 * plant_model.REPORT_NOISE**2 * (1.0 + (1.0 + remaining) ** 2 + remaining**2)
        # This tick's contraction, from the step of its average. The plant's limiter may have reduced it.
        realised = last.lambda_opt + LAMBDA_OPT_TICKS * (lambda_opt - last.lambda_opt)
        full = phases.full_contraction(parameters)
        if 0.0 < realised < UNLIMITED_SHARE * full:
            strength = realised / full
    return _Tick(
        tick=observation.tick,
        phase=phase,
        pull=phases.pull,
        order=phases.order(),
        surplus=_by_level(surplus, topology),
        gain=k1**2 + k2**2,
        smear=smear,
        arrivals=np.where(valid[0], signals.arrivals, math.nan),
        flows=np.maximum([*sums, active], 1e-9),
        carried=carried,
        lambda_opt=lambda_opt,
        strength=strength,
        budget=limit * sums[0],
        effort=effort,
    )


def _measure_phases(signals: NodeSignals, topology: Topology) -> _Phases:
    """Sum the phases by cluster, and compute their pull on each node. Isolated nodes and invalid values weigh 0."""
    cluster_of = topology.cluster_of
    size = len(topology.clusters)
    weight = signals.participation
    usable = signals.active & (np.abs(signals.phase) <= PHASE_MAX) & (weight >= 0.0) & (weight <= 1.0)
    usable_count = int(np.count_nonzero(usable))
    if usable_count == len(usable):
        phase = signals.phase.copy()
        angle = phase
    else:
        phase = np.where(usable, signals.phase, math.nan)
        angle = np.where(usable, signals.phase, 0.0)
        weight = np.where(usable, weight, 0.0)
    direction = np.exp(1j * angle)
    vectors = weight * direction
    counts = np.maximum(np.bincount(cluster_of, usable, size), 1.0)
    fields = np.bincount(cluster_of, vectors.real, size) + 1j * np.bincount(cluster_of, vectors.imag, size)
    total = max(usable_count, 1)
    system = np.add.reduce(fields) / total
    pull = np.empty((2, len(phase)), np.complex128)
    pull[0] = (fields / counts)[cluster_of]
    pull[1] = 0.5 * (system + 1.0)
    pull *= direction.conj()
    return _Phases(phase, pull.imag, np.abs(fields), counts, total, system)


def _by_level(surplus: Floats, topology: Topology) -> tuple[Floats, Floats, Floats]:
    """The surplus of each node within its cluster, of each cluster within the system, and of the system."""
    cluster_of = topology.cluster_of
    size = len(topology.clusters)
    moved = np.isfinite(surplus)
    with np.errstate(invalid="ignore"):
        of_cluster = np.bincount(cluster_of, np.where(moved, surplus, 0.0), size) / np.bincount(cluster_of, moved, size)
        of_system = np.array([np.add.reduce(surplus[moved]) / np.count_nonzero(moved)])
    return surplus - of_cluster[cluster_of], of_cluster - of_system, of_system


def _for_topology(tick: _Tick, before: Topology, now: Topology) -> _Tick:
    """An earlier tick for the present nodes and clusters; NaN for new ones."""
    of_nodes, of_clusters, of_system = tick.surplus
    by_node = np.stack([tick.phase, *tick.pull, of_nodes, tick.arrivals])
    phase, *pull, of_nodes, arrivals = columns_of(by_node, before.nodes, now.nodes)
    (of_clusters,) = columns_of(of_clusters[np.newaxis], before.clusters, now.clusters)
    surplus = of_nodes, of_clusters, of_system
    return replace(tick, phase=phase, pull=np.array(pull), surplus=surplus, arrivals=arrivals)


def _estimate_environment(ticks: Sequence[_Tick]) -> plant_model.Environment | None:
    """The environment in these ticks; None while there is too little evidence."""
    ticks = [tick for tick in ticks if math.isfinite(tick.surplus[-1][0])]
    if len(ticks) < EVIDENCE_TICKS:
        return None
    surpluses = [tick.surplus for tick in ticks]
    of_nodes, of_clusters, of_system = map(np.array, zip(*surpluses, strict=True))
    nodes = int(np.count_nonzero(np.isfinite(of_nodes[-1])))
    clusters = int(np.count_nonzero(np.isfinite(of_clusters[-1])))
    if nodes <= clusters:
        return None  # no node has a peer, so nothing shows its own noise
    frequencies, node_left, node_noise = _estimate_level(
        of_nodes, SPREAD_SHARPNESS / math.sqrt(nodes), nodes / (nodes - clusters)
    )
    cluster_frequencies, cluster_left, cluster_noise = _estimate_level(
        of_clusters, SPREAD_SHARPNESS / math.sqrt(clusters), clusters / max(clusters - 1, 1)
    )
    drift, _, system_noise = _estimate_level(of_system, DRIFT_SHARPNESS / nodes, 1.0)
    steady_ticks = _ticks_of_steady_noise(node_noise, ticks[1:], nodes - clusters)
    noise = _recent_mean(node_noise[-steady_ticks:])
    noise_of_clusters = _recent_mean(cluster_noise[-steady_ticks:])
    noise_of_system = _recent_mean(system_noise[-steady_ticks:])
    phase_noise, sensing_noise = _split_noise(node_noise[-steady_ticks:], ticks[-steady_ticks:], nodes - clusters)
    typical = (MAD_OF_NORMAL * median(np.abs(frequencies))) ** 2

    demand, demand_left = _column_averages(np.array([tick.arrivals for tick in ticks]), DEMAND_TICKS)
    load = mean(demand) if demand.size else 0.0
    # Arrivals are Poisson: their variance equals their mean, and averaging reduces it.
    load_spread = max(float(demand.var()) - load * demand_left, 0.0) / load**2 if load > 0.0 else 0.0
    arrivals, commits, _, _, invalid, active = ticks[-1].flows.tolist()
    return plant_model.Environment(
        **ticks[-1].carried._asdict(),
        nodes=nodes,
        clusters=clusters,
        phase_noise=phase_noise,
        sensing_noise=sensing_noise,
        frequency_spread=max(mean(np.square(frequencies)) - node_left * noise, 0.0),
        typical_spread=max(typical - node_left * noise, 0.0),
        cluster_noise=max(noise_of_clusters - noise * clusters / nodes, 0.0),
        cluster_spread=max(mean(np.square(cluster_frequencies)) - cluster_left * noise_of_clusters, 0.0),
        system_noise=max(noise_of_system - noise_of_clusters / clusters, 0.0),
        drift=float(drift[0]),
        load=arrivals / max(active, 1.0),
        load_spread=load_spread,
        invalid=invalid / commits,
    )


@lru_cache(maxsize=64)
def _weights(count: int, tau_ticks: float) -> Floats:
    """The weight of each tick in an exponential average; the latest is last."""
    weights: Floats = (1.0 - 1.0 / tau_ticks) ** np.arange(float(count))[::-1]
    weights /= weights.sum()
    weights.flags.writeable = False  # callers share it
    return weights


def _recent_mean(values: Floats) -> float:
    """The exponential average of one value per tick; the latest is last."""
    return float(values @ _weights(len(values), NOISE_TICKS))


def _estimate_price(ticks: Sequence[_Tick], spent: float, *, error: float) -> float:
    """κ, from the average effort `spent`, which is known to within `error`."""
    weights = _weights(len(ticks), FLOW_TICKS)
    budget, strength, full = np.array([(tick.budget, tick.strength, tick.effort) for tick in ticks]).T
    # The average takes half a minute to show a step of the price, but its slope shows it immediately.
    averages = np.array([tick.spent for tick in ticks[-EVERY_TICKS - 1 :]])
    lately = spent
    if len(ticks) > FLOW_TICKS:
        lately = mean(averages[1:]) + (FLOW_TICKS - 1.0) * (spent - averages[0]) / EVERY_TICKS
    if abs(lately - spent) > SLOPE_ERRORS * error:
        weights = np.repeat([0.0, 1.0 / EVERY_TICKS], [len(ticks) - EVERY_TICKS, EVERY_TICKS])
        spent = lately
    limited_from = AT_LIMIT_SHARE * min(float(weights @ budget), float(budget[-1]))
    may_be_limited = 0.0 < limited_from <= spent + error
    if not may_be_limited:
        # The limiter is idle, but the average may still contain ticks from before I_lim was raised.
        strength = np.where(ticks[-1].carried.price * full > AT_LIMIT_SHARE * budget, strength, 1.0)
    elif strength[-1] < 1.0:  # then the whole budget is spent, so that ticks before a change of κ need not count
        weights = weights * (strength < 1.0)
        spent = float(weights @ budget)
    return spent / max(float(weights @ (strength * full)), 1e-9)


def _column_averages(rows: Floats, tau_ticks: float) -> tuple[Floats, float]:
    """The average of each column whose last value is known, and the share of the noise that it still contains."""
    rows = rows[:, np.isfinite(rows[-1])]
    is_known = np.isfinite(rows)
    weights = _weights(len(rows), tau_ticks)[:, np.newaxis] * is_known
    weights /= weights.sum(axis=0)
    averages = (weights * np.where(is_known, rows, 0.0)).sum(axis=0)
    noise_share = mean(np.square(weights).sum(axis=0))
    return averages, noise_share


def _estimate_level(surplus: Floats, tau_ticks: float, scale: float) -> tuple[Floats, float, Floats]:
    """The members' frequencies, the share of noise in them, and the variance of the noise from tick to tick.

    `scale` corrects variances for the mean that was taken off the surplus.
    """
    changes = surplus[1:] - surplus[:-1]
    is_known = np.isfinite(changes)
    value_count = np.maximum(is_known.sum(axis=1), 1)
    squares = np.square(np.where(is_known, changes, 0.0)).sum(axis=1)
    variance = 0.5 * scale * squares / value_count
    steady_ticks = _ticks_since_step(surplus, max(mean(variance), mean(variance[-EVERY_TICKS:])))
    means, noise_share = _column_averages(surplus[-steady_ticks:], min(TAU_MAX_TICKS, max(TAU_MIN_TICKS, tau_ticks)))
    return means * math.sqrt(scale), noise_share, variance


def _ticks_since_step(rows: Floats, variance: float) -> int:
    """How many of the rows, float64[T, M], follow the clearest step of the columns' means; all if there is none.

    Without a step, the squared difference between the means before and after a tick is χ² with M degrees of freedom.
    The threshold is the usual bound on its tail, M + 2√(Mx) + 2x.
    """
    rows = rows[:, np.isfinite(rows).all(axis=0)]
    count, members = rows.shape
    before = np.arange(1, count - STEP_TICKS_MIN + 1)
    sums = np.cumsum(rows - rows.mean(axis=0), axis=0)[: len(before)]
    contrast = np.square(sums).sum(axis=1) * count / (before * (count - before))
    threshold = members + 2.0 * math.sqrt(members * STEP_SIGNIFICANCE) + 2.0 * STEP_SIGNIFICANCE
    has_step = contrast.max() > threshold * variance
    return int(count - before[contrast.argmax()] if has_step else count)


def _ticks_of_steady_noise(variance: Floats, ticks: Sequence[_Tick], freedom: int) -> int:
    """The number of ticks since a step of the nodes' noise that no change of the couplings explains."""
    phase_noise, sensing = _split_noise(variance, ticks, freedom)
    explained = np.array([phase_noise + sensing * tick.gain + tick.smear for tick in ticks])
    # The logarithm of a variance has a known noise. Each tick takes part in two differences, which adds half to it.
    return _ticks_since_step(np.log(np.maximum(variance, 1e-9) / explained)[:, np.newaxis], 3.0 / freedom)


def _split_noise(variance: Floats, ticks: Sequence[_Tick], freedom: int) -> Floats:
    """σ² and σm², which add up to a node's noise σ² + g σm²: a change of the couplings, and so of g, separates them.

    A regression on the noise of each tick, which begins with that of a healthy plant. As each tick takes part in two
    differences, it is worth a third of its degrees of freedom.
    """
    design = np.array([(1.0, tick.gain) for tick in ticks])
    variance = np.maximum(variance - [tick.smear for tick in ticks], 0.0)
    weights = _weights(len(ticks), NOISE_TICKS) * len(ticks) * freedom / (3.0 * max(_recent_mean(variance), 1e-6) ** 2)
    # Until the couplings change, much more noise than usual is blamed on them: weaker couplings are the safer mistake.
    excess = max(1.0, _recent_mean(variance) / _recent_mean(design @ NOISE_PRIOR))
    doubt = (NOISE_DOUBT * NOISE_PRIOR * [1.0, excess**2]) ** -2.0
    information = (design.T * weights) @ design + np.diag(doubt)
    evidence = design.T @ (weights * variance) + doubt * NOISE_PRIOR
    noise: Floats = np.linalg.solve(information, evidence)
    for low, other in ((1, 0), (0, 1)):  # neither is negative
        if noise[low] < 0.0:
            noise[low] = 0.0
            noise[other] = evidence[other] / information[other, other]
    return noise
