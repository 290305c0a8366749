"""Measures the effect of a wave of false evidence: this governor, a panic threshold and a fixed breaker.

All get the same 20 nodes, a tick a second, of which most look bad for a while although they are healthy. The evidence
of each fades with a time constant of 20 ticks, as moving averages do, from an individual height.

- IACE: the real governor with default settings.
- panic: isolates each node that looks bad for 3 ticks, for 30 s times the number of its ejections; while more than half
  are isolated all of them get traffic (Envoy's panic threshold with `max_ejection_percent` at 100).
- breaker: the same while at most 20 % look bad, and nothing above that (`maxUnhealthy` of a machine health check).

Printed for each wave: *frozen*, seconds from the last false tick until actions are possible again; *wrong*, isolations
of healthy nodes; *readmitted together*, the maximum of nodes readmitted in one tick; *bad out*, seconds from the start
of its fault until the only bad node is isolated, for the whole time of the fault.

    python benchmarks/bench_waves.py [--seeds 20] [--markdown]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from controller.simulation.world import reading_of
from metrics.assessment import Assessment
from metrics.observation import Capability, Topology
from state.action import IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, PhaseEnded, Replied, Started
from state.healing import HealingPolicy
from state.machine.event import Phase
from state.nodes.isolation import IsolationPolicy

NODES, TICKS, CRITICAL = 20, 1500, 1.5
FADES_TICKS = 20.0
BAD = 19  # the only bad node, if there is one
Bools, Floats = NDArray[np.bool_], NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Wave:
    """False evidence, and the true faults at that time.

    Attributes:
        false: ticks in which most nodes look bad.
        bad_from: tick from which `BAD` is really bad; None if it never is.
        faulty_before: nodes that are really bad from tick 100 to 250, long before the wave.
    """

    false: frozenset[int]
    bad_from: int | None = None
    faulty_before: int = 0


WAVES: Mapping[str, Wave] = {
    "two minutes": Wave(frozenset(range(300, 420))),
    "two minutes, one node bad since before": Wave(frozenset(range(300, 420)), bad_from=299),
    "two minutes, five nodes out when it comes": Wave(frozenset(range(300, 420)), faulty_before=5),
    "one tick in 55, one node bad": Wave(frozenset(range(55, TICKS, 55)), bad_from=400),
}


def governor_at_work(settings: GovernorSettings) -> Governor:
    """A governor for which the phases before governing count as passed."""
    governor = Governor(settings)
    governor.step(Started(1, frozenset({Capability.NODES, Capability.ISOLATE, Capability.PARAMETERS}), {}), 0.0)
    checks = (CheckResult("bench", CheckStatus.PASSED, "assumed"),)
    for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
        governor.step(PhaseEnded(PhaseResult(phase, checks)), 0.0)
    return governor


class Contestant(Protocol):
    """Decides which nodes are isolated."""

    def tick(self, tick: int, gravity: Floats) -> Bools:
        """bool[N], the nodes that are isolated from now on."""

    def frozen(self) -> bool:
        """Whether no actions are possible now."""


class Iace:
    """The governor with default settings; the plant follows it."""

    def __init__(self) -> None:
        self._governor = governor_at_work(
            GovernorSettings(IsolationPolicy(), HealingPolicy(enabled=False), daemon=True)
        )
        self._topology = Topology(tuple(f"n{i}" for i in range(NODES)), ("c0",), np.zeros(NODES, dtype=np.int32))
        self._out = np.zeros(NODES, dtype=np.bool_)

    def tick(self, tick: int, gravity: Floats) -> Bools:
        """Decide on a tick, and execute the decision."""
        now_s, trusted = float(tick), np.ones(NODES, dtype=np.bool_)
        reading = reading_of(tick, gravity, trusted, 1)
        assessment = Assessment(
            tick=tick,
            plant_time_s=now_s,
            received_s=now_s,
            kpis={},
            topology=self._topology,
            findings=reading,
            active=~self._out,
            disagreement=0.0,
            sensors_doubted=False,
            anomalies=(),
            scores={},
            plant_safe_mode=False,
        )
        for action in self._governor.step(Assessed(assessment, None), now_s).actions:
            if isinstance(action, IsolateNode | RestoreNode):
                self._out[self._topology.index[action.node]] = isinstance(action, IsolateNode)
                self._governor.step(Replied(action.key, Reply.APPLIED, "", now_s), now_s)
        return self._out.copy()

    def frozen(self) -> bool:
        """Whether it is in SAFE_MODE."""
        return self._governor.state.phase is Phase.SAFE_MODE


@dataclass
class Ejection:
    """Ejects each node that looks bad for 3 ticks, for a limited time.

    Attributes:
        breaker: share of bad-looking nodes above which nothing is ejected; 1 for none.
        panic: share of ejected nodes from which all get traffic; above 1 for never.
    """

    breaker: float = 1.0
    panic: float = 2.0
    bad: NDArray[np.int64] = field(default_factory=lambda: np.zeros(NODES, dtype=np.int64))
    times: NDArray[np.int64] = field(default_factory=lambda: np.zeros(NODES, dtype=np.int64))
    until: Floats = field(default_factory=lambda: np.zeros(NODES))
    stopped: bool = False

    def tick(self, tick: int, gravity: Floats) -> Bools:
        """Count bad ticks, eject nodes and readmit them."""
        looks_bad = gravity > CRITICAL
        self.bad = np.where(looks_bad, self.bad + 1, 0)
        ejected = self.until > tick
        self.stopped = float(looks_bad.mean()) > self.breaker
        if not self.stopped:
            for node in np.flatnonzero((self.bad >= 3) & ~ejected):
                self.times[node] += 1
                self.until[node] = tick + 30.0 * self.times[node]
        ejected = self.until > tick
        if ejected.mean() > self.panic:
            self.stopped = True
            return np.zeros(NODES, dtype=np.bool_)
        return np.asarray(ejected)

    def frozen(self) -> bool:
        """Whether the breaker is open, or it is in panic."""
        return self.stopped


CONTESTANTS: Mapping[str, Callable[[], Contestant]] = {
    "IACE": Iace,
    "panic": lambda: Ejection(panic=0.5),
    "breaker": lambda: Ejection(breaker=0.2),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run; see the module's docstring. NaN if there is nothing to measure."""

    frozen_s: float
    wrong: int
    at_once: int
    bad_out_s: float


def evidence(wave: Wave, seed: int) -> tuple[Floats, Bools]:
    """float64[T, N], the |g| that all contestants see, and bool[T, N], the bad nodes."""
    rng = np.random.default_rng(seed)
    bad = np.zeros((TICKS, NODES), dtype=np.bool_)
    for node in range(wave.faulty_before):
        bad[100 + 7 * node : 250, node] = True
    if wave.bad_from is not None:
        bad[wave.bad_from :, BAD] = True
    visible, height = np.empty((TICKS, NODES)), np.zeros(NODES)
    for tick in range(TICKS):
        if tick in wave.false:
            hit = rng.random(NODES) < 0.8
            height = np.where(hit, rng.uniform(1.6, 4.0, NODES), height)
        else:
            height *= np.exp(-1.0 / FADES_TICKS)
        quiet = rng.uniform(0.1, 0.4, NODES)
        visible[tick] = np.maximum(np.where(bad[tick], 3.5, quiet), height)
    return visible, bad


def live(make: Callable[[], Contestant], wave: Wave, seed: int) -> Outcome:
    """One run of a contestant."""
    contestant, (visible, bad) = make(), evidence(wave, seed)
    isolated, wrong_count, readmitted_max, bad_out_s = np.zeros(NODES, dtype=np.bool_), 0, 0, float("nan")
    last_false, thawed = max(wave.false), float("nan")
    for tick in range(TICKS):
        now = contestant.tick(tick, visible[tick])
        wrong_count += int(np.count_nonzero(now & ~isolated & ~bad[max(0, tick - 30) : tick + 1].any(axis=0)))
        readmitted_max = max(readmitted_max, int(np.count_nonzero(isolated & ~now)))
        isolated = now
        if wave.bad_from is not None and np.isnan(bad_out_s) and isolated[BAD] and tick >= wave.bad_from:
            bad_out_s = tick - wave.bad_from
        if tick > last_false and np.isnan(thawed) and not contestant.frozen():
            thawed = tick - last_false
    return Outcome(thawed, wrong_count, readmitted_max, bad_out_s)


def main() -> int:
    """Run all contestants, and print the medians."""
    parser = argparse.ArgumentParser(description="what comes after a wave of false evidence")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each (default 3)")
    parser.add_argument("--markdown", action="store_true", help="print the table of the documentation")
    options = parser.parse_args()
    columns = ("frozen, s", "wrong", "readmitted together", "bad out, s")
    head = ("wave", *columns)
    rows = []
    for name, wave in WAVES.items():
        runs = {who: [live(make, wave, seed) for seed in range(options.seeds)] for who, make in CONTESTANTS.items()}
        cells = []
        for part in ("frozen_s", "wrong", "at_once", "bad_out_s"):
            medians = [float(np.median([getattr(outcome, part) for outcome in of_one])) for of_one in runs.values()]
            cells.append("–" if all(np.isnan(medians)) else " / ".join(_text(median) for median in medians))
        rows.append((name, *cells))
    if options.markdown:
        table = [head, ("---",) * len(head), *rows]
        sys.stdout.write("".join(f"| {' | '.join(row)} |\n" for row in table))
    else:
        sys.stdout.write(f"{', '.join(CONTESTANTS)}; medians of {options.seeds} runs\n")
        for row in (head, *rows):
            sys.stdout.write(f"{row[0]:<42}" + "".join(f"{cell:>22}" for cell in row[1:]) + "\n")
    return 0


def _text(value: float) -> str:
    return "never" if np.isnan(value) else f"{value:g}"


if __name__ == "__main__":
    sys.exit(main())
