"""Simulates clusters that IACE has never seen. They share no code with `qecs/` or the example.

One number, the *disorder*, sets all KPIs: GAS is 1 minus it, so 0.05 reaches the limit. It grows with the distance of
the couplings from their best values, with the load, and with lost work. A seed draws what goes wrong and when, how late
and how gradually the parameters act, the load, the noise, and the nodes. Nothing that is drawn depends on IACE, so the
runs of one seed differ only by what is done to the cluster.
"""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from testbed.cluster.unfamiliar_nodes import Habit, Life, Nodes

TICKS = 1800
OWNER_VALUES = {"lambda1": 0.3, "lambda2": 0.35, "alpha": 1.0, "action_cost_limit": 0.05}
HEALTHY_DISORDER = 0.022
DISORDER_MAX = 0.45
LARGE_CAPACITY = 30  # transactions of a node in a tick
CALM_DEMAND = 0.4  # as a share of what the nodes could do if all were large


class Trouble(StrEnum):
    """What goes wrong."""

    MOVED = "the best setting moves"
    MOVED_TWICE = "it moves twice, or back"
    ALREADY_BEST = "the best setting is already set"
    NO_EFFECT = "no parameter has an effect"
    RUSH = "a rush on unequal nodes"


class Load(StrEnum):
    """How the load moves."""

    STEADY = "steady"
    WAVE = "wave"
    SHIFTS = "on and off in a fixed rhythm"
    WANDERING = "wandering"
    BURSTS = "random bursts"


@dataclass(frozen=True, slots=True)
class Design:
    """One cluster, and what happens to it. All amounts are disorder, and all times are ticks."""

    seed: int = 0
    trouble: Trouble = Trouble.MOVED
    trouble_tick: int = 200
    severity: float = 0.06  # what the owner's values add once the best setting has moved
    outside_cause: float = 0.06  # what is added instead where no setting helps
    best: tuple[float, float] = (0.15, 0.18)  # λ1 and λ2 from `trouble_tick` on
    second_tick: int = TICKS
    second_best: tuple[float, float] = (0.3, 0.35)
    weights: tuple[float, float] | None = None  # of λ1 and λ2; None if only their sum matters
    power: float = 2.0  # of the distance from the best setting
    delay: int = 0
    lag: float = 6.0
    load: Load = Load.STEADY
    load_size: float = 0.0
    load_period: float = 120.0
    noise: float = 0.002
    has_cost: bool = False  # whether it publishes I_eff
    capacities: tuple[int, ...] = ()  # of its nodes; without any, it shows only KPIs
    rush_demand: float = CALM_DEMAND
    life: Life = Life()  # noqa: RUF009 - it is frozen
    restart_tick: int | None = None  # at which IACE is restarted

    @classmethod
    def drawn(cls, seed: int) -> Design:
        """A random cluster."""
        draw = random.Random(f"unfamiliar cluster {seed}")
        trouble = draw.choices(list(Trouble), (40, 15, 20, 15, 10))[0]
        owner = (OWNER_VALUES["lambda1"], OWNER_VALUES["lambda2"])
        weights = draw.choice((None, None, (1.0, 1.0), (1.0, 0.5), (0.5, 1.0), (1.0, 0.0), (0.0, 1.0)))

        def other_couplings() -> tuple[float, float]:
            first, second = (draw.uniform(1.5, 2.7) ** draw.choice((-1, 1)) for _ in range(2))
            return owner[0] * first, owner[1] * (first if weights is None else second)

        small_nodes = [draw.randint(12, 22) for _ in range(draw.randint(1, 3))]
        life = Life() if trouble is Trouble.RUSH else Life.drawn(seed)
        equal_nodes = () if life.habit is Habit.NONE else (LARGE_CAPACITY,) * (8 + seed % 5)
        return cls(
            seed=seed,
            life=life,
            trouble=trouble,
            trouble_tick=draw.randint(150, 350),
            severity=draw.uniform(0.04, 0.12),
            outside_cause=0.02 * 5.0 ** draw.random(),
            best=other_couplings(),
            second_tick=draw.randint(800, 1200) if trouble is Trouble.MOVED_TWICE else TICKS,
            second_best=draw.choice((owner, other_couplings())),
            weights=weights,
            power=draw.choice((1.0, 2.0, 2.0)),
            delay=draw.choice((0, draw.randint(0, 15), draw.randint(45, 180), draw.randint(16, 180))),
            lag=draw.choice((2.0, 6.0, 12.0, 25.0)),
            load=draw.choice(list(Load)),
            load_size=draw.uniform(0.003, 0.02),
            load_period=30.0 * 15.0 ** draw.random(),
            noise=draw.choice((0.0005, 0.002, 0.004)),
            has_cost=draw.random() < 0.5,
            capacities=(*[LARGE_CAPACITY] * draw.randint(6, 10), *small_nodes)
            if trouble is Trouble.RUSH
            else equal_nodes,
            rush_demand=draw.uniform(0.75, 0.98),
            restart_tick=draw.randint(300, 1200) if draw.random() < 0.2 else None,
        )

    def best_values(self, tick: int) -> dict[str, float]:
        """The parameters that an oracle would set."""
        if tick < self.trouble_tick or self.trouble not in (Trouble.MOVED, Trouble.MOVED_TWICE):
            return dict(OWNER_VALUES)
        lambda1, lambda2 = self.best if tick < self.second_tick else self.second_best
        return OWNER_VALUES | {"lambda1": lambda1, "lambda2": lambda2}

    def mistuning(self, values: Mapping[str, float], tick: int) -> float:
        """The disorder that these parameters add."""
        if self.trouble is Trouble.NO_EFFECT:
            return 0.0
        distance = self._distance(values, self.best_values(tick))
        owner_distance = self._distance(OWNER_VALUES, {"lambda1": self.best[0], "lambda2": self.best[1]})
        return float(self.severity * (distance / owner_distance) ** self.power)

    def _distance(self, values: Mapping[str, float], best: Mapping[str, float]) -> float:
        if self.weights is None:
            return abs(math.log((values["lambda1"] + values["lambda2"]) / (best["lambda1"] + best["lambda2"])))
        offsets = (math.log(values[name] / best[name]) for name in ("lambda1", "lambda2"))
        return math.hypot(*(weight * offset for weight, offset in zip(self.weights, offsets, strict=True)))


class UnfamiliarCluster:
    """A running cluster, which keeps its own record.

    Attributes:
        values: its parameters, which anyone may set.
        nodes: they keep their own record.
        past_values, violations: of every tick; the violation is the true one, without the noise of measuring.
        lost_work: the transactions that were not committed so far.
    """

    def __init__(self, design: Design) -> None:
        self.design = design
        self.values = dict(OWNER_VALUES)
        self.nodes = Nodes(design.capacities, design.life)
        self.past_values: list[Mapping[str, float]] = []
        self.violations: list[float] = []
        self.lost_work = 0
        self._random = random.Random(f"course of cluster {design.seed}")
        self._phase = self._random.random()
        self._load = 0.0
        self._disorder = HEALTHY_DISORDER

    @property
    def tick(self) -> int:
        """The number of ticks so far."""
        return len(self.violations)

    def step(self) -> dict[str, float]:
        """Advance by one tick, and return the published KPIs."""
        design, tick = self.design, self.tick
        self.past_values.append(self.values)
        acting = self.past_values[max(0, tick - design.delay)]
        has_outside_cause = design.trouble in (Trouble.ALREADY_BEST, Trouble.NO_EFFECT) and tick >= design.trouble_tick
        settled = HEALTHY_DISORDER + design.mistuning(acting, tick) + self._next_load() + 0.2 * self._lost_share()
        settled += design.outside_cause if has_outside_cause else 0.0
        self._disorder += (min(max(settled, 0.0), DISORDER_MAX) - self._disorder) / design.lag
        kpis = {"coherence": 1.0 - 1.6 * self._disorder, "gas": 1.0 - self._disorder}
        if design.has_cost:
            kpis["action_cost"] = 0.01 + 0.7 * self._disorder
        excesses = (0.9 - kpis["coherence"], 0.95 - kpis["gas"], kpis.get("action_cost", 0.0) - 0.05)
        self.violations.append(sum(max(excess, 0.0) for excess in excesses))
        return {name: min(max(self._random.gauss(value, design.noise), 0.0), 1.0) for name, value in kpis.items()}

    def _next_load(self) -> float:
        design = self.design
        wave = math.sin(math.tau * (self.tick / design.load_period + self._phase))
        if design.load is Load.WAVE:
            self._load = wave
        elif design.load is Load.SHIFTS:
            self._load = float(wave > 0.0)
        elif design.load is Load.WANDERING:
            self._load += self._random.gauss(-self._load / design.load_period, math.sqrt(1.0 / design.load_period))
        elif design.load is Load.BURSTS and self._random.random() < 2.0 / design.load_period:
            self._load = 1.0 - self._load
        return design.load_size * self._load

    def _lost_share(self) -> float:
        """Let the nodes work, and return the part of the demand that they cannot do."""
        design = self.design
        if not design.capacities:
            return 0.0
        is_rush = design.trouble is Trouble.RUSH and self.tick >= design.trouble_tick
        demand = (design.rush_demand if is_rush else CALM_DEMAND) * LARGE_CAPACITY * len(design.capacities)
        lost = self.nodes.step(self.tick, demand, self._random)
        self.lost_work += lost
        return lost / sum(node.arrivals for node in self.nodes.listed.values())
