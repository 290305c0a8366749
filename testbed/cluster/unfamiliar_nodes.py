"""Simulates the nodes of an unfamiliar cluster, which share its demand and live as real ones do."""

import random
from collections import Counter, deque
from dataclasses import dataclass, field
from enum import StrEnum

GRAVITY_LIMIT = 0.05
RESTART_GAP_TICKS = 40  # between the stalls or restarts of two nodes
FAULT_AFTER_TICKS = 200  # after the first restart
BROKEN_SUCCESS = 0.3


class Habit(StrEnum):
    """What some nodes do."""

    NONE = "nothing"
    CATCH_UP = "stall once, and catch up after a return"
    NEW_NAMES = "restart under new names, and then one fails"
    DELAY = "commit late"
    BATCHES = "commit in batches"
    BURSTS = "exceed the cluster's own gravity limit in bursts"


@dataclass(frozen=True, slots=True)
class Life:
    """The habit of the first `nodes`. `ticks` is the length of a warm-up or a delay, or the period of the bursts."""

    habit: Habit = Habit.NONE
    first_tick: int = 200
    nodes: int = 1
    ticks: int = 10
    stall_ticks: int = 40
    cold_share: float = 0.25  # of its capacity, while a node catches up

    @classmethod
    def drawn(cls, seed: int) -> Life:
        """A random life; half of all clusters have none."""
        draw = random.Random(f"life of nodes {seed}")
        habit = draw.choices(list(Habit), (5, 1, 1, 1, 1, 1))[0]
        return cls(
            habit=habit,
            first_tick=draw.randint(100, 900),
            nodes=3 if habit is Habit.NEW_NAMES else draw.randint(1, 2),
            ticks=draw.randint(2, 10) if habit is Habit.BURSTS else draw.randint(3, 25),
            stall_ticks=draw.randint(20, 60),
            cold_share=draw.uniform(0.0, 0.3),
        )


@dataclass(slots=True)
class Node:
    """One name in the cluster's list, with its figures of the latest tick."""

    capacity: int
    isolated_until: float | None = None
    is_retired: bool = False
    is_bad: bool = False
    cold_until: int = 0
    backlog: deque[int] = field(default_factory=deque)  # the work of each tick that it has done, and not yet committed
    arrivals: int = 0
    commits: int = 0
    gravity: float = 0.0

    @property
    def is_active(self) -> bool:
        return self.isolated_until is None and not self.is_retired


class Nodes:
    """The nodes, with their own record.

    Attributes:
        listed: by their names.
        sound_ticks_out, bad_ticks_in: for each name, how long it was isolated without a fault, or served with one.
    """

    def __init__(self, capacities: tuple[int, ...], life: Life) -> None:
        self.life = life
        self.listed = {f"n{number}": Node(capacity) for number, capacity in enumerate(capacities)}
        self.sound_ticks_out = Counter[str]()
        self.bad_ticks_in = Counter[str]()

    def restore(self, name: str, tick: int) -> None:
        """End an isolation."""
        node = self.listed[name]
        if node.isolated_until is not None and self.life.habit is Habit.CATCH_UP:
            node.cold_until = tick + self.life.ticks
        node.isolated_until = None

    def step(self, tick: int, demand: float, noise: random.Random) -> int:
        """Share the demand evenly among the nodes in service, and return the work that is lost."""
        for name, node in self.listed.items():
            if node.isolated_until is not None and node.isolated_until <= tick:
                self.restore(name, tick)
        age = tick - self.life.first_tick
        self._restart_or_break(age)
        mean = demand / sum(node.is_active for node in self.listed.values())
        lost = 0
        for number, (name, node) in enumerate(self.listed.items()):
            offered = round(noise.gauss(mean, 1.0))
            node.arrivals = offered if node.is_active else 0
            has_habit = number < self.life.nodes and age >= 0
            is_stalled = has_habit and self._is_stalled(age - number * RESTART_GAP_TICKS)
            done = min(node.arrivals, self._capacity(node, tick, is_stalled=is_stalled))
            lost += node.arrivals - done
            node.commits = self._committed(node, done, age) if has_habit else done
            is_bursting = self.life.habit is Habit.BURSTS and node.is_bad and age % self.life.ticks == 0
            node.gravity = (1500.0 if is_bursting and node.is_active else 0.1) * GRAVITY_LIMIT
            self.sound_ticks_out[name] += node.isolated_until is not None and not (node.is_bad or is_stalled)
            self.bad_ticks_in[name] += node.is_active and node.is_bad
        return lost

    def _restart_or_break(self, age: int) -> None:
        life = self.life
        if life.habit is Habit.BURSTS and age == 0:
            self.listed["n0"].is_bad = True
        if life.habit is not Habit.NEW_NAMES:
            return
        number, since_restart = divmod(age, RESTART_GAP_TICKS)
        if since_restart == 0 and 0 <= number < life.nodes:
            old = self.listed[f"n{number}"]
            old.is_retired = True
            self.listed[f"n{number}-new"] = Node(old.capacity)
        if age == FAULT_AFTER_TICKS:
            self.listed[f"n{life.nodes}"].is_bad = True

    def _is_stalled(self, age: int) -> bool:
        return self.life.habit is Habit.CATCH_UP and 0 <= age < self.life.stall_ticks

    def _capacity(self, node: Node, tick: int, *, is_stalled: bool) -> int:
        if is_stalled:
            return 0
        if node.is_bad and self.life.habit is Habit.NEW_NAMES:
            return round(BROKEN_SUCCESS * node.arrivals)
        return round(self.life.cold_share * node.capacity) if tick < node.cold_until else node.capacity

    def _committed(self, node: Node, done: int, age: int) -> int:
        node.backlog.append(done)
        if self.life.habit is Habit.DELAY:
            return node.backlog.popleft() if len(node.backlog) > self.life.ticks else 0
        if self.life.habit is Habit.BATCHES and (age + 1) % self.life.ticks:
            return 0
        committed = sum(node.backlog)
        node.backlog.clear()
        return committed
