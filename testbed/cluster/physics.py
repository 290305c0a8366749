"""Gives the reference cluster other physics than IACE's model assumes, as a real cluster has."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from qecs import dynamics
from qecs.cluster import Cluster, Snapshot
from qecs.parameters import Parameters

DIFFERENCE_MAX = 0.4
DELAY_TICKS_MAX = 6


@dataclass(frozen=True, slots=True)
class Physics:
    """Factors on the constants of the reference cluster, and the ticks by which it applies parameters late.

    The cluster hides all of it: it shows new parameters at once, and its λ_opt is that of the nominal coupling.
    """

    coupling: float = 1.0
    noise: float = 1.0
    price1: float = 1.0
    price2: float = 1.0
    delay_ticks: int = 0

    @classmethod
    def drawn(cls, seed: int) -> Physics:
        """Physics with every constant up to 40 % off, and a delay."""
        generator = random.Random(f"physics {seed}")
        coupling, noise, price1, price2 = (1.0 + generator.uniform(-DIFFERENCE_MAX, DIFFERENCE_MAX) for _ in range(4))
        return cls(coupling, noise, price1, price2, generator.randint(1, DELAY_TICKS_MAX))

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Let every cluster of this process follow these physics."""
        advance = dynamics.PhaseField.advance
        step = Cluster.step

        def advance_differently(field: dynamics.PhaseField, *arguments: Any) -> None:
            tick, fields, gains, effects = arguments
            advance(
                field, tick, fields, replace(gains, k1=self.coupling * gains.k1, k2=self.coupling * gains.k2), effects
            )

        def step_late(cluster: Cluster) -> Snapshot:
            requested = cluster.parameters
            pending: list[Parameters] = vars(cluster).setdefault("pending", [requested] * self.delay_ticks)
            pending.append(requested)
            cluster.parameters = pending.pop(0)
            snapshot = step(cluster)
            cluster.parameters = requested
            return snapshot

        factors = {"_PHASE_NOISE": self.noise, "_EFFORT_LAMBDA1": self.price1, "_EFFORT_LAMBDA2": self.price2}
        with (
            mock.patch.dict(vars(dynamics), {name: factor * vars(dynamics)[name] for name, factor in factors.items()}),
            mock.patch.object(dynamics.PhaseField, "advance", advance_differently),
            mock.patch.object(Cluster, "step", step_late),
        ):
            yield
