"""Generates the faults of a run: some kinds are enabled, each with its own rate, and the rest are disabled.

Runs with all kinds of faults explore less than runs with a few frequent kinds, because faults hide the effects of each
other. Source: Groce et al., "Swarm testing", ISSTA 2012.
"""

import json
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np

from controller.runtime.documents import load_json, read_file
from metrics.errors import BadDataError
from state.nodes.isolation import IsolationPolicy

LIGHT, FULL = "light", "full"
TICK_S: Mapping[str, float] = {LIGHT: 30.0, FULL: 1.0}


class FaultKind(StrEnum):
    """The kinds of faults; `draw` generates them."""

    CRASH = "crash"
    PAUSE = "pause"
    STOP = "stop"
    DISK_FULL = "disk_full"
    PARTITION = "partition"
    LOSE = "lose"
    DELAY = "delay"
    DUPLICATE = "duplicate"
    REFUSE = "refuse"
    STALL = "stall"
    REPEAT = "repeat"
    WALL_STEP = "wall_step"
    PLANT_CLOCK = "plant_clock"
    PLANT_RESTART = "plant_restart"
    SICK = "sick"
    FLAP = "flap"
    MASS = "mass"
    BLIND = "blind"
    SENSORS = "sensors"
    STRESS = "stress"
    JOIN = "join"
    LEAVE = "leave"
    OUTSIDER = "outsider"
    COMMAND = "command"
    RELOAD = "reload"
    PHASE = "phase"
    HAND = "hand"
    HEALTH_CHECK = "health_check"
    NOISE = "noise"


@dataclass(frozen=True, slots=True)
class Fault:
    """One injected fault."""

    at_s: float  # true time at which it starts, or is armed
    kind: FaultKind  # what happens
    for_s: float = 0.0  # duration; 0 for a fault that happens once
    args: Mapping[str, Any] = field(default_factory=dict)  # the parameters of this kind of fault, as plain JSON values

    @property
    def until_s(self) -> float:
        """True time of its end."""
        return self.at_s + self.for_s


@dataclass(frozen=True, slots=True)
class Schedule:
    """One simulation.

    A schedule is plain data. It can be written to a file, run again, and shrunk by leaving faults out.
    """

    seed: int  # seed of the world and of the delays
    # nodes, clusters: the plant's size at the start
    nodes: int
    clusters: int
    storm_s: float  # true time at which all faults have ended
    calm_s: float  # duration of the part without faults after that
    world: str = LIGHT  # "light" or "full"
    # settings of the isolation policy that differ from the defaults
    policy: Mapping[str, Any] = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()  # in order of time
    fleet: bool = False  # whether the light world is a fleet behind a load balancer, which operators use as well

    @property
    def tick_s(self) -> float:
        """Time between the plant's ticks."""
        return TICK_S[self.world]

    @property
    def hours(self) -> float:
        """The total duration."""
        return (self.storm_s + self.calm_s) / 3600.0

    def only(self, faults: Sequence[Fault]) -> Schedule:
        """The same simulation with only these faults."""
        return replace(self, faults=tuple(faults))

    def isolation_policy(self, seed: int | None = None) -> IsolationPolicy:
        """The isolation policy at the start, or the one of a seed."""
        settings = self.policy if seed is None else policy(seed, self.world, self.nodes)
        return IsolationPolicy(**settings)

    def to_json(self) -> str:
        """The schedule as JSON."""
        return json.dumps(asdict(self), indent=1, allow_nan=False) + "\n"


def load(path: Path) -> Schedule:
    """Read a schedule from a file. Raises BadDataError if it is unreadable or invalid."""
    try:
        raw = load_json(read_file(path))
        faults = tuple(Fault(**{**fault, "kind": FaultKind(fault["kind"])}) for fault in raw.pop("faults"))
        schedule = Schedule(**raw, faults=faults)
        TICK_S[schedule.world]
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise BadDataError(f"{path} is not a schedule of a simulation: {error!r}") from error
    return schedule


_START = datetime(2026, 1, 1, tzinfo=UTC)


class SimClock:
    """Implements `controller.runtime.clock.Clock`.

    The monotonic clock shows true time. The wall clock can be stepped; no decision may depend on it.

    Attributes:
        now_s: true time.
        wall_offset_s: by how much the wall clock has been stepped.
        on_advance: called with the new time whenever time advances.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.wall_offset_s = 0.0
        self.on_advance: Callable[[float], None] = lambda _now_s: None

    def advance_to(self, now_s: float) -> None:
        """Move forward; a time in the past is ignored."""
        if now_s > self.now_s:
            self.now_s = now_s
            self.on_advance(now_s)

    def monotonic_s(self) -> float:
        """True time, s."""
        return self.now_s

    def wall_s(self) -> float:
        """Wall-clock time, s since the start."""
        return self.now_s + self.wall_offset_s

    def wall(self) -> str:
        """Wall-clock time, ISO 8601."""
        return (_START + timedelta(seconds=self.wall_s())).isoformat(timespec="milliseconds")


# Kinds that are armed at their time, and triggered by the first matching event.
ARMED = frozenset(map(FaultKind, ("crash", "pause", "lose", "delay", "duplicate", "refuse", "phase")))


class CrashedError(BaseException):
    """The simulated process has crashed; no handler of the controller may catch this."""

    def __init__(self, down_s: float) -> None:
        super().__init__(f"crashed, down for {down_s} s")
        self.down_s = down_s


class ActiveFaults:
    """The state of one schedule's faults.

    A fault either lasts for a while, or is armed at its time and triggered by the first matching event (the next write
    to the journal, say), or happens once at its time.

    Attributes:
        counts: how many faults of each kind have happened.
    """

    def __init__(self, faults: Sequence[Fault], clock: SimClock) -> None:
        self._ahead = sorted(faults, key=lambda fault: fault.at_s, reverse=True)
        self._clock = clock
        self._armed: list[Fault] = []
        self._places: Counter[str] = Counter()  # armed faults by the point of the process that triggers them
        self._first_end_s = math.inf
        self._lasting: dict[FaultKind, list[Fault]] = {}
        self._due: list[Fault] = []
        self.counts: dict[FaultKind, int] = {}

    def advance_to(self, now_s: float) -> None:
        """Start and end the faults that are due."""
        while self._ahead and self._ahead[-1].at_s <= now_s:
            fault = self._ahead.pop()
            self.counts[fault.kind] = self.counts.get(fault.kind, 0) + 1
            if fault.kind in ARMED:
                self._armed.append(fault)
                self._places[fault.args.get("where", "")] += 1
                continue
            self._due.append(fault)
            if fault.for_s > 0.0:
                self._lasting.setdefault(fault.kind, []).append(fault)
                self._first_end_s = min(self._first_end_s, fault.until_s)
        if self._first_end_s <= now_s:
            active = {kind: [f for f in faults if f.until_s > now_s] for kind, faults in self._lasting.items()}
            self._lasting = {kind: faults for kind, faults in active.items() if faults}
            ends_s = (fault.until_s for faults in self._lasting.values() for fault in faults)
            self._first_end_s = min(ends_s, default=math.inf)

    def due(self) -> list[Fault]:
        """The faults that have started since the last call, without those that are armed for an event."""
        due, self._due = self._due, []
        return due

    def active(self, kind: FaultKind) -> Sequence[Fault]:
        """The faults of this kind that are active."""
        return self._lasting.get(kind, ())

    def take(self, kind: FaultKind) -> Fault | None:
        """Use up and return the first armed fault of this kind."""
        for fault in self._armed:
            if fault.kind is kind:
                self._armed.remove(fault)
                self._places[fault.args.get("where", "")] -= 1
                return fault
        return None

    def point(self, *names: str) -> None:
        """A point, under one or more names, where the process may hang or crash. Raises CrashedError if it crashes."""
        if not any(self._places.get(name) for name in names):
            return
        for fault in list(self._armed):
            if fault.args.get("where") not in names:
                continue
            self._armed.remove(fault)
            self._places[fault.args["where"]] -= 1
            if fault.kind is FaultKind.CRASH:
                raise CrashedError(float(fault.args["down_s"]))
            self._clock.advance_to(self._clock.now_s + float(fault.args["pause_s"]))

    def disarm_all(self) -> None:
        """Drop all faults that are still armed."""
        self._armed.clear()
        self._places.clear()


def stream(seed: int, *names: object) -> np.random.Generator:
    """A separate random generator for the purpose `names`."""
    return np.random.default_rng(_hash(seed, names))


def share(seed: int, *names: object) -> float:
    """A number within [0, 1) for the purpose `names`."""
    return _hash(seed, names) / 2**64


def _hash(seed: int, names: tuple[object, ...]) -> int:
    text = "/".join(str(name) for name in (seed, *names))
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


HOUR_S = 3600.0
CALM_S = {LIGHT: 5 * HOUR_S, FULL: 2 * HOUR_S}
SHARE_ON = 0.6
LATE_S_MAX = 8.0  # a request of a live sender arrives before its timeout, or never: see `runner.py`
# Faults at the load balancer, which only fleets have.
FLEET_ONLY = frozenset({FaultKind.HAND, FaultKind.HEALTH_CHECK})
# Without sick nodes the controller does nothing that could go wrong, and some faults rarely find a matching event.
OFTEN = (FaultKind.SICK, FaultKind.BLIND, FaultKind.PAUSE, FaultKind.COMMAND, FaultKind.DELAY, *FLEET_ONLY)
SHARE_OFTEN, HASTE_OFTEN = 0.85, 4.0
MEAN_S_MIN = {LIGHT: 0.1 * HOUR_S, FULL: 120.0}
MEAN_S_MAX = {LIGHT: 2 * HOUR_S, FULL: 2 * HOUR_S}
# Points at which a process may crash or hang; "intent" are the journal writes before, or after, an action.
STEPS = ("before", "torn", "after")
PLACES = [f"{action}.{step}" for action in ("append", "intent") for step in STEPS]
PLACES += ["plant.before", "plant.after", "turn"]
COMMANDS = ("pause", "resume", "clear", "isolate", "restore", "exempt", "end_exemption", "proposal")
# Kinds that the full plant does not support.
LIGHT_ONLY = frozenset({FaultKind.JOIN, FaultKind.LEAVE, FaultKind.NOISE})
SHARE_FLEETS = 0.5  # share of the light simulations that have a fleet


class _Sampler:
    """Samples the parameters of one kind of fault."""

    def __init__(self, rng: np.random.Generator, world: str) -> None:
        self._rng = rng
        self._scale = 1.0 if world == LIGHT else 0.1

    def of(self, *choices: Any) -> Any:  # noqa: ANN401 - JSON values of any type
        return choices[int(self._rng.integers(len(choices)))]

    def chance(self, probability: float) -> bool:
        return bool(self._rng.random() < probability)

    def within(self, low: float, high: float) -> float:
        return round(float(self._rng.uniform(low, high)), 3)

    def duration(self, low_s: float, high_s: float) -> float:
        """A duration, sampled on a logarithmic scale; shorter for the full plant, which is simulated for less time."""
        duration_s = np.exp(self._rng.uniform(np.log(low_s), np.log(high_s)))
        return round(max(10.0, float(duration_s) * self._scale), 1)

    def argument(self, name: str, values: Any) -> Any:  # noqa: ANN401 - as above
        """One of a list, true with a probability, or a number within a range: a duration if its name ends in _s."""
        if isinstance(values, list):
            return self.of(*values)
        if isinstance(values, float):
            return self.chance(values)
        return self.duration(*values) if name.endswith("_s") else self.within(*values)

    def times(self, mean_s: float, end_s: float) -> Iterator[float]:
        at_s = float(self._rng.exponential(mean_s))
        while at_s < end_s:
            yield round(at_s, 1)
            at_s += float(self._rng.exponential(mean_s))


def draw(seed: int, hours: float, nodes: int, *, world: str = LIGHT, calm_s: float | None = None) -> Schedule:
    """The schedule of a seed: `hours` in total, the last `calm_s` without faults, by default enough to settle.

    Leaving a fault out of a schedule therefore does not change the others, so schedules can be shrunk.
    """
    rng = stream(seed, "swarm")
    calm_s = min(CALM_S[world], hours * HOUR_S / 2) if calm_s is None else calm_s
    storm_s = hours * HOUR_S - calm_s
    fleet = world == LIGHT and share(seed, "fleet") < SHARE_FLEETS
    faults: list[Fault] = []
    for kind in FaultKind:
        enabled = rng.random() < (SHARE_OFTEN if kind in OFTEN else SHARE_ON)
        mean_s = np.exp(rng.uniform(np.log(MEAN_S_MIN[world]), np.log(MEAN_S_MAX[world]))) / (
            HASTE_OFTEN if kind in OFTEN else 1.0
        )
        if not enabled or (world == FULL and kind in LIGHT_ONLY) or (not fleet and kind in FLEET_ONLY):
            continue
        sampler = _Sampler(stream(seed, "faults", kind), world)
        generated = [_fault(kind, at_s, sampler, storm_s) for at_s in sampler.times(float(mean_s), storm_s)]
        faults += [_shortened(fault) for fault in generated] if fleet and kind is FaultKind.DELAY else generated
    return Schedule(
        seed=seed,
        nodes=nodes,
        clusters=max(1, nodes // int(rng.integers(4, 13))),
        storm_s=storm_s,
        calm_s=calm_s,
        world=world,
        policy=policy(seed, world, nodes),
        faults=tuple(sorted(faults, key=lambda fault: (fault.at_s, fault.kind))),
        fleet=fleet,
    )


def policy(seed: int, world: str, nodes: int) -> Mapping[str, Any]:
    """Random but realistic settings of an isolation policy."""
    sampler = _Sampler(stream(seed, "policy"), LIGHT)
    ticks = (4, 60) if world == LIGHT else (30, 90)
    return {
        "confirm_ticks": sampler.of(1, 2, 3, 3, 5),
        "probation_ticks": int(sampler.within(*ticks)),
        "backoff_base_s": sampler.of(60.0, 60.0, 120.0, 300.0),
        # The full plant has too little time without faults for a long one to end.
        "backoff_max_s": sampler.of(600.0, 1800.0, 3600.0) if world == LIGHT else 600.0,
        "ttl_s": sampler.of(300.0, 900.0, 1800.0),
        "quorum": sampler.of(2, 3),
        "fraction_max": sampler.of(0.2, 0.3, 0.34),
        "absolute_max": sampler.of(None, None, 1, 3),
        "rate_per_minute": sampler.of(1.0, 5.0),
        "burst": sampler.of(1.0, 2.0, 5.0),
        "rate_share": sampler.of(0.0, 0.1),
        "flap_offences": sampler.of(3, 6),
        "forgive_s": sampler.of(600.0, 1800.0),
        "evidence_nodes_min": min(nodes, sampler.of(3, 5)),
        "storm_cooldown_s": sampler.of(60.0, 300.0),
        "doubt_ticks": sampler.of(5, 30),
    }


def _fault(kind: FaultKind, at_s: float, sampler: _Sampler, storm_s: float) -> Fault:
    duration_range, ranges = _RANGES.get(kind, (None, {}))
    for_s = sampler.duration(*duration_range) if duration_range else 0.0
    if kind is FaultKind.DELAY:
        args = _delay(sampler)
    elif kind is FaultKind.COMMAND:
        args = _command(sampler)
    else:
        args = {name: sampler.argument(name, values) for name, values in ranges.items()}
    return Fault(at_s, kind, round(min(for_s, storm_s - at_s), 1), args)


def _shortened(delay: Fault) -> Fault:
    """A delay at a balancer, whose connection ends with the process that opened it."""
    return replace(delay, args={**delay.args, "late_s": min(float(delay.args["late_s"]), LATE_S_MAX)})


def _delay(sampler: _Sampler) -> dict[str, Any]:
    """Late by seconds while the sender waits for the effect, or by minutes if the sender has crashed."""
    if sampler.chance(1 / 2):
        return {"late_s": sampler.duration(20.0, 1800.0), "down_s": sampler.duration(1.0, 60.0)}
    return {"late_s": sampler.within(1.0, LATE_S_MAX), "down_s": None}


def _command(sampler: _Sampler) -> dict[str, Any]:
    return {
        "name": sampler.of(*COMMANDS),
        "key": sampler.of(None, "a", "b", "c", "new", "new", "new"),
        "node": sampler.within(*ANY),
        "for_s": sampler.of(None, sampler.duration(60.0, 7200.0)),
        "kind": sampler.of("veto", "maintenance"),
        "in_s": sampler.of(0.0, 300.0),
        "twice": sampler.chance(1 / 3),
    }


RUN_HOURS = {"light": 30.0, "full": 5.0}
LEAST_HOURS = {"light": 4.0, "full": 1.0}  # half of them without faults, so that everything settles
NODES = {"light": (4, 64), "full": (5, 12)}


def schedules(seed: int, hours: float, nodes: int | None = None, world: str = LIGHT) -> Iterator[Schedule]:
    """Schedules of `hours` in total, for the seeds from `seed` on; without `nodes`, the size of the plant varies."""
    low, high = NODES[world]
    while hours > 0.0:
        length = RUN_HOURS[world] if hours >= RUN_HOURS[world] + LEAST_HOURS[world] else hours
        count = nodes if nodes is not None else low + int(share(seed, "nodes") * (high - low + 1))
        yield draw(seed, length, count, world=world)
        seed, hours = seed + 1, hours - length


# How long faults last, if they do, and their arguments, by `_Sampler.argument`.
ANY = (0, 0.999)  # a position among the nodes or clusters
_RANGES: Mapping[FaultKind, tuple[tuple[float, float] | None, Mapping[str, Any]]] = {
    FaultKind.CRASH: (None, {"where": PLACES, "down_s": (1.0, 900.0)}),
    FaultKind.PAUSE: (None, {"where": PLACES, "pause_s": (4.0, 300.0)}),
    FaultKind.STOP: (None, {"down_s": (1.0, 3600.0)}),
    FaultKind.DISK_FULL: ((30.0, 1800.0), {}),
    FaultKind.PARTITION: ((20.0, 1800.0), {"way": ["to", "from", "both"]}),
    FaultKind.LOSE: (None, {"what": ["request", "reply"]}),
    FaultKind.DUPLICATE: (None, {"late_s": (1.0, 1800.0)}),
    FaultKind.STALL: ((30.0, 1800.0), {}),
    FaultKind.REPEAT: ((30.0, 900.0), {}),
    FaultKind.WALL_STEP: (None, {"step_s": [-7200.0, 7200.0]}),
    FaultKind.PLANT_CLOCK: (None, {"ahead_s": [None, 7200.0]}),
    FaultKind.PLANT_RESTART: ((1.0, 600.0), {"forgets": 1 / 2}),
    FaultKind.SICK: ((120.0, 7200.0), {"node": ANY, "gravity": (1.6, 6.0)}),
    FaultKind.FLAP: ((3600.0, 20000.0), {"node": ANY, "gravity": (1.6, 4.0), "period_s": (240.0, 3600.0)}),
    FaultKind.MASS: ((60.0, 1800.0), {"share": (0.2, 1.0), "gravity": (1.6, 4.0)}),
    FaultKind.BLIND: ((30.0, 1800.0), {"share": [0.05, 0.1, 0.2, 1.0], "how": ["nan", "infinite", "untrusted"]}),
    FaultKind.SENSORS: ((60.0, 3600.0), {}),
    FaultKind.STRESS: ((1800.0, 14400.0), {"factor": (1.1, 2.2)}),
    FaultKind.JOIN: (None, {"count": [1, 2], "cluster": ANY}),
    FaultKind.LEAVE: (None, {"node": ANY}),
    FaultKind.OUTSIDER: (None, {"what": ["isolate", "restore"], "node": ANY, "ttl_s": (60.0, 3600.0)}),
    FaultKind.RELOAD: (None, {"policy": (0, 1e6)}),
    FaultKind.PHASE: (None, {"verdict": ["failed", "undecided"]}),
    FaultKind.HAND: (
        (30.0, 1800.0),
        {"what": ["isolate", "restore", "both"], "when": ["before", "after"], "ttl_s": (60.0, 3600.0)},
    ),
    FaultKind.HEALTH_CHECK: ((60.0, 7200.0), {"node": ANY, "when": ["now", "let_in"]}),
    FaultKind.NOISE: (
        (1800.0, 14400.0),
        {"share": (0.5, 1.0), "gravity": (1.6, 4.0), "every": [2, 3, 5, 20, 55]},
    ),
}
