"""Defines faults, and computes their effects over time.

Faults come from scenario files and over HTTP, so every field is checked strictly against the table `RULES`, and one
error lists all problems. `qecs.cluster` starts and ends them. Source: docs/reference/model.md section 5.
"""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import Enum, StrEnum
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from qecs.environment import OFFERED_LOAD, Environment
from qecs.errors import InvalidRequestError
from qecs.noise import Noise, Stream
from qecs.parameters import BOUNDS

if TYPE_CHECKING:
    from qecs.membership import Membership


class FaultKind(StrEnum):
    """The faults that the cluster knows."""

    DETUNED = "detuned"
    """The node's frequency is off by the magnitude (rad/s)."""
    BYZANTINE = "byzantine"
    """Holds its phase at the magnitude (rad) from its cluster's and makes half of its attempts invalid."""
    STEALTH = "stealth"
    """Byzantine, but reports a phase that is aligned."""
    SLOW = "slow"
    """Capacity and coupling scaled by the magnitude, participates and turns a little less."""
    SILENT = "silent"
    """Takes part in nothing and commits nothing."""
    FLAPPING = "flapping"
    """Silent for the first 10 of every 20 ticks."""
    CLUSTER = "cluster"
    """The frequency of a whole cluster is off by the magnitude (rad/s)."""
    SENSOR_NOISE = "sensor-noise"
    """Phase sensors read with fresh noise of this standard deviation (rad)."""
    SENSOR_STATIC = "sensor-static"
    """Phase sensors read with a fixed error each, of this standard deviation (rad)."""
    SENSOR_BIAS = "sensor-bias"
    """Phase sensors all read the magnitude (rad) too much."""
    DRIFT = "drift"
    """The environment moves to the values given in `channels`."""
    SURGE = "surge"
    """Demand rises to the magnitude (1 is normal)."""
    MISCONFIGURED = "misconfigured"
    """The cluster's `parameters` are set once; clearing the fault restores those that still have these values."""
    TAMPERING = "tampering"
    """A recorded block body is altered."""
    FORK = "fork"
    """Nodes hold another chain that parts this many blocks below the tip."""
    INFLATION = "inflation"
    """The supply grows by this many tokens without emission."""
    ENTROPY_SPIKE = "entropy-spike"
    """Wash trading: nodes pay themselves this many times the normal load, in valid transactions."""


class Targets(Enum):
    """What a kind of fault can be aimed at."""

    NODES = "nodes"
    CLUSTER = "cluster"
    ALL_NODES = "all nodes"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class KindRules:
    """The fields that a kind of fault allows, and their bounds."""

    targets: Targets  # what it can be aimed at. The default for `NODES` is one node, for `ALL_NODES` all.
    magnitude: float | None = None  # its default, or None if the kind has none
    low: float = 0.0  # smallest magnitude allowed
    high: float = 0.0  # largest magnitude allowed
    ramps: bool = False  # whether its strength can rise gradually
    lasting: bool = False  # whether it changes the ledger or the parameters once, so that it has no duration
    whole: bool = False  # whether the magnitude is a count, and so an integer
    fraction: float | None = None  # default share of the nodes that it hits, or None


RULES: Mapping[str, KindRules] = {
    FaultKind.DETUNED: KindRules(Targets.NODES, 0.4, -3.0, 3.0, ramps=True),
    FaultKind.BYZANTINE: KindRules(Targets.NODES, 2.0, -math.pi, math.pi),
    FaultKind.STEALTH: KindRules(Targets.NODES, 2.0, -math.pi, math.pi),
    FaultKind.SLOW: KindRules(Targets.NODES, 0.3, 0.0, 1.0),
    FaultKind.SILENT: KindRules(Targets.NODES),
    FaultKind.FLAPPING: KindRules(Targets.NODES),
    FaultKind.CLUSTER: KindRules(Targets.CLUSTER, 0.25, -3.0, 3.0, ramps=True),
    FaultKind.SENSOR_NOISE: KindRules(Targets.ALL_NODES, 0.8, 0.0, 10.0, ramps=True),
    FaultKind.SENSOR_STATIC: KindRules(Targets.ALL_NODES, 0.6, 0.0, 10.0, ramps=True),
    FaultKind.SENSOR_BIAS: KindRules(Targets.ALL_NODES, 0.8, -math.pi, math.pi, ramps=True),
    FaultKind.DRIFT: KindRules(Targets.NONE, ramps=True),
    FaultKind.SURGE: KindRules(Targets.NONE, 1.6, 0.25, 10.0, ramps=True),
    FaultKind.MISCONFIGURED: KindRules(Targets.NONE, lasting=True),
    FaultKind.TAMPERING: KindRules(Targets.NONE, lasting=True),
    FaultKind.FORK: KindRules(Targets.NODES, 3.0, 1.0, 1e6, lasting=True, whole=True),
    FaultKind.INFLATION: KindRules(Targets.NODES, 1000.0, 1.0, 1e12, lasting=True, whole=True),
    FaultKind.ENTROPY_SPIKE: KindRules(Targets.NODES, 15.0, 0.1, 20.0, fraction=0.02),
}

CHANNELS: Mapping[str, tuple[float, float]] = {
    "demand": (0.25, 10.0),
    "kappa": (0.01, 100.0),
    "sigma_m": (0.0, 3.0),
    "omega": (0.0, 1.0),
    "omega_cluster": (0.0, 1.0),
    "w0": (-1.0, 1.0),
}
"""Values that a drift may move the environment to, by the names of `qecs.environment.Environment`."""

FLAPPING_PERIOD_TICKS = 20
TICKS_MAX = 10**9

_FLAPPING_SILENT_TICKS = 10
_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_TARGET_KEYS = ("nodes", "count", "fraction", "cluster")
_RANGES = {"channels": CHANNELS, "parameters": BOUNDS}  # of the keys whose value is an object of numbers
_ALLOWED_TARGET_KEYS: Mapping[Targets, tuple[str, ...]] = {
    Targets.NODES: _TARGET_KEYS,
    Targets.ALL_NODES: _TARGET_KEYS,
    Targets.CLUSTER: ("cluster",),
    Targets.NONE: (),
}


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault of the cluster.

    At most one of `nodes`, `count`, `fraction` and `cluster` gives its targets. A count or fraction is drawn from the
    seed and the fault's id, over as many clusters as possible.

    Raises:
        InvalidRequestError: something in it contradicts the kind's rules; the message lists every problem.
    """

    id: str  # identifies it while it is active
    kind: str  # one of `FaultKind`
    nodes: tuple[str, ...] = ()  # ids of the nodes it hits
    count: int | None = None  # number of nodes it hits
    fraction: float | None = None  # share of the nodes it hits (at least one node)
    cluster: str | None = None  # id of the cluster it hits
    magnitude: float | None = None  # the strength, in the kind's unit; None for the kind's default
    channels: Mapping[str, float] = field(default_factory=dict, hash=False)  # for a drift, where each channel moves to
    duration_ticks: int = 0  # how long it lasts; 0 means until it is cleared
    ramp_ticks: int = 0  # how long it takes to reach its full strength
    parameters: Mapping[str, float] = field(default_factory=dict, hash=False)  # those that a misconfiguration sets

    def __post_init__(self) -> None:
        problems = fault_problems(self._stated())
        if problems:
            raise InvalidRequestError(f"fault {self.id!r}: " + "; ".join(problems))

    @property
    def strength(self) -> float:
        """The magnitude, or the kind's default where none is stated (0 where the kind has none)."""
        return self.magnitude if self.magnitude is not None else RULES[self.kind].magnitude or 0.0

    def level(self, age_ticks: int) -> float:
        """How much of its strength a fault of that age has, 0 to 1; its first tick is age 1."""
        if self.kind == FaultKind.FLAPPING:
            return float((age_ticks - 1) % FLAPPING_PERIOD_TICKS < _FLAPPING_SILENT_TICKS)
        return min(1.0, age_ticks / self.ramp_ticks) if self.ramp_ticks else 1.0

    def to_dict(self) -> dict[str, Any]:
        """The fault as a JSON object, without what is left at its default."""
        stated = self._stated()
        stated["kind"] = str(self.kind)
        if "nodes" in stated:
            stated["nodes"] = list(self.nodes)
        return stated

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Self:
        """The reverse of `to_dict`, strict: nothing is guessed or converted.

        Raises:
            InvalidRequestError: a key is unknown or missing, or a value is refused; the message lists every problem.
        """
        problems = fault_problems(data)
        if problems:
            raise InvalidRequestError(f"fault {data.get('id', '?')!r}: " + "; ".join(problems))
        values = dict(data)
        values["nodes"] = tuple(values.get("nodes", ()))
        return cls(**values)

    def _stated(self) -> dict[str, Any]:
        """The fields that differ from their defaults."""
        defaults: dict[str, object] = {spec.name: spec.default for spec in fields(self)}
        defaults |= {name: {} for name in _RANGES}
        return {
            name: dict(value) if name in _RANGES else value
            for name, default in defaults.items()
            if (value := getattr(self, name)) != default
        }


def fault_problems(data: Mapping[str, Any]) -> list[str]:
    """Everything that is wrong with a fault given as a JSON object; empty if it is fine."""
    names = {spec.name for spec in fields(Fault)}
    problems = [f"unknown key {key!r} (known are {', '.join(sorted(names))})" for key in data if key not in names]
    if not (isinstance(data.get("id"), str) and _ID.fullmatch(data["id"])):
        problems.append(f"id must be 1 to 64 letters, digits, '.', '_' or '-', not {data.get('id')!r}")
    kind = data.get("kind")
    if not isinstance(kind, str) or kind not in set(FaultKind):
        problems.append(f"kind must be one of {', '.join(FaultKind)}, not {kind!r}")
        return problems
    rules = RULES[kind]
    targets = [key for key in _TARGET_KEYS if key in data]
    if len(targets) > 1:
        problems.append(f"only one of {', '.join(targets)} can be given")
    if kind == FaultKind.DRIFT and not data.get("channels"):
        problems.append(f"channels ({', '.join(CHANNELS)}) are required for a drift")
    if kind == FaultKind.MISCONFIGURED and not data.get("parameters"):
        problems.append(f"parameters ({', '.join(BOUNDS)}) are required for a misconfiguration")
    allowed = {
        **dict.fromkeys(_TARGET_KEYS, False),
        **dict.fromkeys(_ALLOWED_TARGET_KEYS[rules.targets], True),
        "magnitude": rules.magnitude is not None,
        "channels": kind == FaultKind.DRIFT,
        "parameters": kind == FaultKind.MISCONFIGURED,
        "duration_ticks": not rules.lasting,
        "ramp_ticks": rules.ramps,
    }
    for key in [key for key in data if key in allowed]:
        if not allowed[key]:
            problems.append(f"{key} cannot be given for {kind}")
        elif (expected := _violated_rule(key, data[key], rules)) is not None:
            problems.append(f"{key} must be {expected}, not {data[key]!r}")
    return problems


def _violated_rule(key: str, value: Any, rules: KindRules) -> str | None:  # noqa: ANN401 - any JSON value
    """What the value of a key should be; None if it is that."""
    match key:
        case "nodes":
            is_list = isinstance(value, list | tuple) and all(isinstance(node, str) for node in value)
            fits, expected = is_list and 0 < len(value) == len(set(value)), "a list of different node ids"
        case "count":
            fits, expected = _is_whole(value) and value >= 1, "a positive integer"
        case "fraction":
            fits, expected = _is_number(value) and 0.0 < value <= 1.0, "above 0 and at most 1"
        case "cluster":
            fits, expected = isinstance(value, str), "a cluster id"
        case "magnitude":
            fits = _is_number(value) and rules.low <= value <= rules.high and not (rules.whole and value != int(value))
            expected = f"{'an integer ' if rules.whole else ''}between {rules.low:g} and {rules.high:g}"
        case "channels" | "parameters":
            bounds = _RANGES[key]
            fits = isinstance(value, Mapping) and all(
                name in bounds and _is_number(number) and bounds[name][0] <= number <= bounds[name][1]
                for name, number in value.items()
            )
            ranges = ", ".join(f"{name} from {low:g} to {high:g}" for name, (low, high) in bounds.items())
            expected = f"an object with {ranges}"
        case _:
            fits, expected = _is_whole(value) and 0 <= value <= TICKS_MAX, f"an integer from 0 to {TICKS_MAX}"
    return None if fits else expected


def _is_whole(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _is_number(value: object) -> bool:
    # An integer is finite, and isfinite would fail if it is too large for a float.
    return _is_whole(value) or (isinstance(value, float) and math.isfinite(value))


_BAD_SHARE = 0.5
_SLOW_PARTICIPATION = 0.8
_SLOW_SHIFT = -0.08


class Effects:
    """The combined effects of all faults at one moment on a cluster of `nodes` nodes, as arrays of shape (N,).

    Attributes:
        environment: with the drifts.
        participation: a.
        coupling: share of the fields' pull that a node follows.
        capacity: share of the normal attempts, cap.
        shift: additional frequency (rad/s), Δω.
        bad: share of attempts that are invalid.
        held: angle (rad) from its cluster's field at which a byzantine node holds its phase, NaN for the others.
        lying: bool, nodes that report the phase of their cluster's field instead of their own.
        sensor_offset: fixed error of the phase sensor (rad).
        sensor_noise: standard deviation of the phase sensor's fresh noise (rad).
        wash: self-paid transactions a second, in addition to the demand.
    """

    def __init__(self, nodes: int) -> None:
        self.environment = Environment()
        self.participation, self.coupling, self.capacity = np.ones((3, nodes))
        self.shift, self.bad, self.sensor_offset, self.sensor_noise, self.wash = np.zeros((5, nodes))
        self.held = np.full(nodes, np.nan)
        self.lying = np.zeros(nodes, dtype=np.bool_)


@dataclass(frozen=True, slots=True, eq=False)
class Placed:
    """An active fault."""

    fault: Fault  # what was asked for
    targets: NDArray[np.int64]  # int64, shape (k,): indices of the nodes it hits
    first_tick: int  # the first tick in which it has an effect

    def age(self, tick: int) -> int:
        """1 in its first tick."""
        return tick - self.first_tick + 1


def combined(faults: Iterable[tuple[Placed, float]], nodes: int, noise: Noise) -> Effects:
    """The effects of several faults, each at a share of its strength, on a cluster of `nodes` nodes.

    What adds up is added (frequencies, drifts, sensor errors), what scales is multiplied (participation, coupling,
    capacity).

    The nodes that a fault hits are drawn once, when it is injected.

    Source: docs/reference/model.md section 5.
    """
    effects = Effects(nodes)
    for placed, level in faults:
        fault, hit, strength = placed.fault, placed.targets, level * placed.fault.strength
        if level == 0.0:
            continue
        match fault.kind:
            case FaultKind.DETUNED | FaultKind.CLUSTER:
                effects.shift[hit] += strength
            case FaultKind.SLOW:
                effects.participation[hit] *= _SLOW_PARTICIPATION
                effects.coupling[hit] *= fault.strength
                effects.capacity[hit] *= fault.strength
                effects.shift[hit] += _SLOW_SHIFT
            case FaultKind.SILENT | FaultKind.FLAPPING:
                effects.participation[hit] = effects.coupling[hit] = effects.capacity[hit] = 0.0
            case FaultKind.BYZANTINE | FaultKind.STEALTH:
                effects.held[hit], effects.bad[hit] = fault.strength, _BAD_SHARE
                effects.lying[hit] |= fault.kind == FaultKind.STEALTH
            case FaultKind.ENTROPY_SPIKE:
                effects.wash[hit] += strength * OFFERED_LOAD
            case FaultKind.SENSOR_NOISE:
                effects.sensor_noise[hit] = np.hypot(effects.sensor_noise[hit], strength)
            case FaultKind.SENSOR_BIAS:
                effects.sensor_offset[hit] += strength
            case FaultKind.SENSOR_STATIC:
                effects.sensor_offset[hit] += (
                    strength * noise.normal(Stream.SENSOR_STATIC, fault_index(fault.id), nodes)[hit]
                )
            case FaultKind.DRIFT | FaultKind.SURGE:
                effects.environment = _drifted(effects.environment, fault, level)
            case _:  # What changes the ledger or the parameters has acted when it was injected.
                pass
    return effects


def fault_index(fault_id: str) -> int:
    """The index of a fault's random draws, the same in every run."""
    return int.from_bytes(sha256(fault_id.encode()).digest()[:8])


def _drifted(environment: Environment, fault: Fault, level: float) -> Environment:
    channels = {"demand": fault.strength} if fault.kind == FaultKind.SURGE else fault.channels
    base = Environment()
    moved = {}
    for name, value in channels.items():
        low, high = CHANNELS[name]
        change = level * (value - getattr(base, name))
        # Several drifts of one channel add up, but only to the maximum for a single one.
        moved[name] = min(max(getattr(environment, name) + change, low), high)
    return replace(environment, **moved)


class FaultPlan:
    """The faults of one cluster.

    Targets are drawn from the seed and the fault's id, so they are the same in every run and independent of all other
    random draws.
    """

    def __init__(self, membership: Membership, noise: Noise) -> None:
        self._membership = membership
        self._noise = noise
        self._entries: dict[str, Placed] = {}
        self._effects = Effects(membership.nodes)
        self._levels: list[tuple[Placed, float]] = []

    @property
    def active(self) -> tuple[Fault, ...]:
        """The faults that have not ended, in the order of their injection."""
        return tuple(entry.fault for entry in self._entries.values())

    def inject(self, fault: Fault, *, first_tick: int) -> NDArray[np.int64]:
        """Starts a fault at `first_tick` and returns the indices of the nodes that it hits, int64.

        Raises:
            InvalidRequestError: a fault of that id is active, or it asks for more nodes than there are.
            UnknownTargetError: it names a node or cluster that does not exist.
        """
        if fault.id in self._entries:
            raise InvalidRequestError(f"fault {fault.id!r} is already active: clear it first")
        targets = self._targets(fault)
        self._entries[fault.id] = Placed(fault, targets, first_tick)
        return targets

    def clear(self, fault_id: str) -> bool:
        """Ends a fault; returns whether it was active."""
        return self._entries.pop(fault_id, None) is not None

    def effects(self, tick: int) -> tuple[Effects, bool]:
        """The effects at a tick, and whether they differ from those of the tick before; ends what is over."""
        for entry in list(self._entries.values()):
            if 0 < entry.fault.duration_ticks < entry.age(tick):
                del self._entries[entry.fault.id]
        levels = [(entry, entry.fault.level(entry.age(tick))) for entry in self._entries.values()]
        if levels == self._levels:
            return self._effects, False
        self._effects = combined(levels, self._membership.nodes, self._noise)
        self._levels = levels
        return self._effects, True

    def _targets(self, fault: Fault) -> NDArray[np.int64]:
        nodes = self._membership.nodes
        rules = RULES[fault.kind]
        if fault.nodes:
            return np.array([self._membership.node(name) for name in fault.nodes], dtype=np.int64)
        if rules.targets is Targets.CLUSTER or fault.cluster is not None:
            return self._cluster_targets(fault)
        if fault.count is not None:
            if fault.count > nodes:
                raise InvalidRequestError(f"fault {fault.id!r}: expected at most {nodes} nodes, got {fault.count}")
            return self._drawn(fault, fault.count)
        fraction = fault.fraction if fault.fraction is not None else rules.fraction
        if fraction is not None:
            return self._drawn(fault, max(1, round(fraction * nodes)))
        if rules.targets is Targets.ALL_NODES:
            return np.arange(nodes, dtype=np.int64)
        return self._drawn(fault, 1 if rules.targets is Targets.NODES else 0)

    def _cluster_targets(self, fault: Fault) -> NDArray[np.int64]:
        if fault.cluster is not None:
            cluster = self._membership.cluster(fault.cluster)
        else:
            draw = self._noise.generator(Stream.TARGETS, fault_index(fault.id)).random()
            cluster = int(draw * self._membership.clusters)
        start, end = self._membership.bounds[cluster : cluster + 2]
        return np.arange(start, end, dtype=np.int64)

    def _drawn(self, fault: Fault, count: int) -> NDArray[np.int64]:
        """`count` nodes, one of each cluster before a second one of any."""
        membership = self._membership
        generator = self._noise.generator(Stream.TARGETS, fault_index(fault.id))
        cluster_key = generator.random(membership.clusters)
        node_key = generator.random(membership.nodes)
        shuffled = np.lexsort((node_key, membership.cluster_of))
        position = np.empty(membership.nodes, dtype=np.int64)
        position[shuffled] = np.arange(membership.nodes) - membership.bounds[membership.cluster_of[shuffled]]
        return np.sort(np.lexsort((cluster_key[membership.cluster_of], position))[:count])
