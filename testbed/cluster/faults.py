"""Defines the matrix of faults of the reference cluster: what can go wrong, how strongly, when, and what names it.

A `Case` is one cell of the matrix with a seed. The seed draws the cluster, the exact strength, the tick at which the
fault begins, and the nodes that it hits. `runs.py` runs a case, and `verdicts.py` judges it.
"""

import itertools
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

SIZES = (10, 50, 200)
COMMANDS = ("run", "govern")
STRENGTHS = ("weak", "strong")
NO_FAULT = "none"
NOISY_SENSORS = "some noisy sensors"
BIASED_SENSORS = "some biased sensors"
DURATION_TICKS = 100  # of a fault that ends


class Time(StrEnum):
    """When a fault begins."""

    PHASE_I = "PHASE_I"
    PHASE_II = "PHASE_II"
    PHASE_III = "PHASE_III"
    GOVERNING = "GOVERNING"
    AFTER_HEALING = "after healing"  # while governing, soon after a drift that was healed has ended


class Part(StrEnum):
    """What a fault hits, and so what IACE can do about it."""

    NODES = "nodes"  # isolate them
    CLUSTER = "cluster"  # name it
    SENSORS = "sensors"  # do not act on their readings, and name them
    ENVIRONMENT = "environment"  # tune the parameters
    PARAMETERS = "parameters"  # tune them
    LEDGER = "ledger"  # name the damage
    TRADES = "trades"  # name them


Range = tuple[float, float]
Fields = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault.

    Attributes:
        part: what it hits.
        weak, strong: the ranges from which its strength is drawn.
        fields: makes the fault's fields, as in a scenario file, from the strength.
        named_by: a regular expression; a sentence that names this fault contains it, or a node that it has hit.
    """

    part: Part
    weak: Range
    strong: Range
    fields: Callable[[float], Fields]
    named_by: str = ""


def _magnitude(kind: str, **fields: object) -> Callable[[float], Fields]:
    return lambda strength: {"kind": kind, "magnitude": strength, **fields}


def _fraction(kind: str) -> Callable[[float], Fields]:
    return lambda strength: {"kind": kind, "fraction": strength}


def _count(kind: str) -> Callable[[float], Fields]:
    return lambda strength: {"kind": kind, "magnitude": round(strength)}


def _drift(channel: str) -> Callable[[float], Fields]:
    return lambda strength: {"kind": "drift", "channels": {channel: strength}}


def _set(*parameters: str, **fixed_values: float) -> Callable[[float], Fields]:
    return lambda strength: {"kind": "misconfigured", "parameters": dict.fromkeys(parameters, strength) | fixed_values}


_SENSORS = "sensor"
KINDS: Mapping[str, Kind] = {
    "detuned": Kind(Part.NODES, (0.3, 0.45), (0.6, 1.2), _magnitude("detuned")),
    "byzantine": Kind(Part.NODES, (0.3, 1.0), (1.5, 3.0), _magnitude("byzantine")),
    "stealth": Kind(Part.NODES, (0.3, 1.0), (1.5, 3.0), _magnitude("stealth")),
    "slow": Kind(Part.NODES, (0.4, 0.6), (0.05, 0.3), _magnitude("slow")),
    "silent": Kind(Part.NODES, (0.001, 0.002), (0.1, 0.2), _fraction("silent")),
    "flapping": Kind(Part.NODES, (0.001, 0.002), (0.1, 0.2), _fraction("flapping")),
    "cluster": Kind(Part.CLUSTER, (0.1, 0.2), (0.25, 0.6), _magnitude("cluster"), "frequencies of the clusters"),
    "sensor noise": Kind(Part.SENSORS, (0.1, 0.3), (0.5, 1.2), _magnitude("sensor-noise"), _SENSORS),
    "sensor errors": Kind(Part.SENSORS, (0.1, 0.3), (0.5, 1.2), _magnitude("sensor-static"), _SENSORS),
    "sensor bias": Kind(Part.SENSORS, (0.1, 0.4), (0.8, 2.0), _magnitude("sensor-bias"), _SENSORS),
    "frequencies of nodes": Kind(Part.ENVIRONMENT, (0.1, 0.15), (0.17, 0.3), _drift("omega"), "frequenc"),
    "frequencies of clusters": Kind(Part.ENVIRONMENT, (0.03, 0.07), (0.1, 0.2), _drift("omega_cluster"), "frequenc"),
    "common frequency": Kind(Part.ENVIRONMENT, (0.03, 0.06), (0.08, 0.2), _drift("w0"), "frequenc"),
    "coupling noise": Kind(Part.ENVIRONMENT, (0.4, 0.7), (0.9, 1.5), _drift("sigma_m"), "nois"),
    "price": Kind(Part.ENVIRONMENT, (1.5, 3.0), (4.0, 10.0), _drift("kappa"), "synchronisation"),
    "surge": Kind(Part.ENVIRONMENT, (1.15, 1.45), (1.6, 2.5), _magnitude("surge"), "demand"),
    "weak couplings": Kind(Part.PARAMETERS, (0.15, 0.22), (0.02, 0.1), _set("lambda1", "lambda2"), "λ"),
    "strong couplings": Kind(Part.PARAMETERS, (0.6, 0.8), (0.9, 1.0), _set("lambda1", "lambda2"), "λ"),
    "low α": Kind(Part.PARAMETERS, (0.3, 0.6), (0.0, 0.1), _set("alpha"), "α|supply"),
    "high α": Kind(Part.PARAMETERS, (1.3, 1.6), (1.9, 2.0), _set("alpha"), "α|supply"),
    "tight I_lim": Kind(Part.PARAMETERS, (0.006, 0.009), (0.001, 0.004), _set("action_cost_limit"), "I_lim"),
    "tampering": Kind(Part.LEDGER, (1, 1), (1, 1), lambda _: {"kind": "tampering"}, "root|hash"),
    "fork": Kind(Part.LEDGER, (1, 1), (2, 5), _count("fork"), "fork|tips"),
    "inflation": Kind(Part.LEDGER, (1, 10), (1e4, 1e6), _count("inflation"), "supply"),
    "wash trades": Kind(Part.TRADES, (2.0, 5.0), (10.0, 20.0), _magnitude("entropy-spike"), "wash trades|entropy"),
    NOISY_SENSORS: Kind(Part.SENSORS, (0.1, 0.3), (0.5, 1.2), _magnitude("sensor-noise", fraction=0.1), _SENSORS),
    BIASED_SENSORS: Kind(Part.SENSORS, (0.1, 0.4), (0.8, 2.0), _magnitude("sensor-bias", fraction=0.1), _SENSORS),
}

# The drift before a fault "after healing". IACE heals it by stronger couplings, and then it ends.
EARLIER_DRIFT: Fields = {"id": "earlier", "kind": "drift", "channels": {"omega": 0.15}, "duration_ticks": 90}
_ONSETS: Mapping[Time, tuple[int, int]] = {  # the first and last tick of the phase in which a fault may begin
    Time.PHASE_I: (6, 60),
    Time.PHASE_II: (0, 30),
    Time.PHASE_III: (0, 55),
    Time.GOVERNING: (0, 30),
    Time.AFTER_HEALING: (100, 170),
}


@dataclass(frozen=True, slots=True)
class Case:
    """One run of the matrix; `command` is `run` or `govern`."""

    kind: str
    strength: str
    time: str
    nodes: int
    command: str
    seed: int
    beside: str = ""  # the kind of another fault, which begins with governing
    ends: bool = False

    def __str__(self) -> str:
        """The case in a line."""
        return f"{self.description}, seed {self.seed}"

    @property
    def description(self) -> str:
        """Its fault, cluster and command."""
        return f"{self.title}, {self.strength}, {self.time}, {self.nodes} nodes, iace {self.command}"

    @property
    def title(self) -> str:
        """The kinds of its faults."""
        kind = f"{self.kind} for {DURATION_TICKS} ticks" if self.ends else self.kind
        return f"{self.beside}, then {kind}" if self.beside else kind

    @property
    def earlier_fault(self) -> Fields | None:
        """The fault that begins with governing, if there is one."""
        if self.beside:
            other = replace(self, kind=self.beside, seed=self.seed + 1, ends=False)  # with a strength of its own
            return {**(other.fault or {}), "id": "earlier"}
        return EARLIER_DRIFT if self.time == Time.AFTER_HEALING else None

    @property
    def phase(self) -> str:
        """The controller's phase in which the fault begins."""
        return Time.GOVERNING if self.time == Time.AFTER_HEALING else self.time

    @property
    def onset(self) -> int:
        """The tick of that phase after which the fault begins."""
        return random.Random(f"onset {self.seed}").randint(*_ONSETS[Time(self.time)])

    @property
    def fault(self) -> Fields | None:
        """The fault, as in a scenario file; None for a run without one."""
        if self.kind == NO_FAULT:
            return None
        kind = KINDS[self.kind]
        strength = random.Random(f"strength {self.seed}").uniform(*getattr(kind, self.strength))
        duration = {"duration_ticks": DURATION_TICKS} if self.ends else {}
        return {"id": "fault", **kind.fields(round(strength, 4)), **duration}


def matrix(first_seed: int, rounds: int) -> Iterator[Case]:
    """In each round, one run of each kind and strength, and two without a fault; each run has its own seed.

    Times, sizes and commands take turns, so that 15 rounds have each time at each size, and 30 the whole matrix.
    """
    rows = list(itertools.product((NO_FAULT, *KINDS), STRENGTHS))
    times = list(Time)
    for number, (row, (kind, strength)) in itertools.product(range(rounds), enumerate(rows)):
        turn = first_seed + number + 7 * row  # 5, 3 and 2 have no common divisor, and 7 none with them
        time = Time.GOVERNING if kind == NO_FAULT else times[turn % len(times)]
        seed = first_seed + number * len(rows) + row
        yield Case(kind, strength, time.value, SIZES[turn % len(SIZES)], COMMANDS[turn % len(COMMANDS)], seed)
