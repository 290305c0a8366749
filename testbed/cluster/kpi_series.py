"""Makes series of KPIs that drift, step or wander: from the reference cluster, and from formulas for other servers."""

import hashlib
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.random import Generator, default_rng

from metrics.kpi import CATALOGUE
from qecs.cluster import Cluster
from qecs.faults import Fault

Series = Mapping[str, np.ndarray]  # the values of each KPI, one for each tick

CALM_TICKS = 200  # before a drift or a step
AFTER_STEP_TICKS = 400
USUAL_COHERENCE = 0.96
MARGIN = 0.06  # from there to the limit
WANDERING_RANGE = (0.91, 0.995)
LIMITED_KPIS = tuple(name for name, kpi in CATALOGUE.items() if kpi.limit is not None)


class Channel(NamedTuple):
    """A part of the reference cluster's environment."""

    name: str
    drift_end: float
    step_range: tuple[float, float]  # most of these steps break no limit


CHANNELS = {
    "frequencies of nodes": Channel("omega", 0.16, (0.065, 0.09)),
    "frequencies of clusters": Channel("omega_cluster", 0.16, (0.03, 0.06)),
    "common frequency": Channel("w0", 0.12, (0.02, 0.05)),
    "coupling noise": Channel("sigma_m", 0.9, (0.3, 0.5)),
    "price": Channel("kappa", 5.0, (1.5, 2.8)),
    "demand": Channel("demand", 1.8, (1.1, 1.35)),
}
NOISES: Mapping[str, Callable[[Generator, np.ndarray], np.ndarray]] = {
    "white noise": lambda random, values: random.normal(values, 0.005),
    "correlated noise": lambda random, values: values + 0.003 * _correlated(random, len(values), 20),
    "two decimals": lambda random, values: random.normal(values, 0.001).round(2),
}
WANDERINGS: Mapping[str, Callable[[Generator, int], np.ndarray]] = {
    "random steps of 0.005": lambda random, ticks: _walk(random, ticks, 0.005),
    "random steps of 0.002": lambda random, ticks: _walk(random, ticks, 0.002),
    "random steps of 0.0005": lambda random, ticks: _walk(random, ticks, 0.0005),
    "random steps of 0.002, two decimals": lambda random, ticks: _walk(random, ticks, 0.002).round(2),
    "returns to its mean in 60 ticks": lambda random, ticks: USUAL_COHERENCE + 0.012 * _correlated(random, ticks, 60),
    "returns to its mean in 300 ticks": lambda random, ticks: USUAL_COHERENCE + 0.012 * _correlated(random, ticks, 300),
}


def cluster_drift(kind: str, ramp_ticks: int, nodes: int, seed: int, recordings: Path | None = None) -> Series:
    """A reference cluster until the end of a steady drift of its environment."""
    channel = CHANNELS[kind]
    fault = {"ramp_ticks": ramp_ticks, "channels": {channel.name: channel.drift_end}}
    return _cluster(fault, ramp_ticks, nodes, seed, recordings)


def cluster_step(kind: str, nodes: int, seed: int, recordings: Path | None = None) -> Series:
    """A reference cluster with one sudden change of its environment."""
    channel = CHANNELS[kind]
    fault = {"channels": {channel.name: default_rng(seed).uniform(*channel.step_range)}}
    return _cluster(fault, AFTER_STEP_TICKS, nodes, seed, recordings)


def straight_drift(noise: str, ramp_ticks: int, seed: int) -> Series:
    """A coherence that reaches its limit after `ramp_ticks`, and goes on."""
    elapsed = np.arange(-CALM_TICKS, 1.3 * ramp_ticks).clip(0)
    return {"coherence": NOISES[noise](default_rng(seed), USUAL_COHERENCE - MARGIN * elapsed / ramp_ticks)}


def step(noise: str, seed: int) -> Series:
    """A coherence that loses up to three quarters of its margin, at once or through a moving average."""
    random = default_rng(seed)
    elapsed = np.arange(-CALM_TICKS, AFTER_STEP_TICKS).clip(0)
    lost = random.uniform(0.2, 0.75) * (1.0 - np.exp(-elapsed / random.uniform(1, 30)))
    return {"coherence": NOISES[noise](random, USUAL_COHERENCE - MARGIN * lost)}


def wandering(kind: str, ticks: int, seed: int) -> Series:
    """Coherence, GAS and I_eff wander independently. The last two have half the margin, and move half as far."""
    random = default_rng(seed)
    coherence, gas, cost = (WANDERINGS[kind](random, ticks).clip(*WANDERING_RANGE) for _ in range(3))
    return {"coherence": coherence, "gas": (1.0 + gas) / 2, "action_cost": (1.0 - cost) / 2}


def _cluster(fault: Mapping[str, object], ticks: int, nodes: int, seed: int, recordings: Path | None) -> Series:
    """Run a cluster until so many ticks after its fault, unless `recordings` has that run."""
    key = hashlib.sha256(repr((fault, ticks, nodes, seed)).encode()).hexdigest()
    file = None if recordings is None else recordings / f"{key}.npy"
    if file is not None and file.exists():
        return dict(zip(LIMITED_KPIS, np.load(file), strict=True))
    cluster = Cluster(nodes, seed=seed, bodies_max=1)
    values = np.empty((len(LIMITED_KPIS), CALM_TICKS + ticks))
    for tick in range(CALM_TICKS + ticks):
        if tick == CALM_TICKS:
            cluster.inject(Fault.from_dict({"id": "fault", "kind": "drift", **fault}))
        kpis = cluster.step().kpis
        values[:, tick] = [kpis.get(name, math.nan) for name in LIMITED_KPIS]
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        np.save(file, values)
    return dict(zip(LIMITED_KPIS, values, strict=True))


def _correlated(random: Generator, ticks: int, memory_ticks: float) -> np.ndarray:
    """Autoregressive noise with a standard deviation of 1."""
    correlation = math.exp(-1 / memory_ticks)
    values = [random.normal()]
    for change in random.normal(0.0, math.sqrt(1 - correlation**2), ticks - 1).tolist():
        values.append(correlation * values[-1] + change)
    return np.array(values)


def _walk(random: Generator, ticks: int, step_size: float) -> np.ndarray:
    low, high = WANDERING_RANGE
    values = [USUAL_COHERENCE]
    for change in random.normal(0.0, step_size, ticks - 1).tolist():
        values.append(min(high, max(low, values[-1] + change)))
    return np.array(values)
