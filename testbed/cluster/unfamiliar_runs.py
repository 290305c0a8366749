"""Runs an unfamiliar cluster without IACE, with it, and with an oracle, and judges by the cluster's own record.

IACE is the daemon's controller with the defaults of a real cluster, in virtual time. The oracle knows the best setting,
and sets it ten ticks after it has moved. It must wait for the cluster's delay too. It isolates only nodes with a
lasting fault, at once.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import SIGNAL_NAMES, Capability, NodeSignals, Observation, ReportedGravity, Topology
from metrics.parameters import Parameters
from state.machine.event import EventKind
from testbed.cluster.unfamiliar import TICKS, Design, UnfamiliarCluster
from testbed.cluster.unfamiliar_nodes import GRAVITY_LIMIT, Habit
from testbed.simulated.loop_stage import LoopStage

REACTION_TICKS = 10
VIOLATION_FLOOR = 0.001  # harm is a share of at least this mean violation,
LOST_WORK_FLOOR = 1000  # and of at least so many transactions
REAL_CLUSTER_HEALING = {"preventive": False, "auto_apply": False}


class Outcome(NamedTuple):
    """The mean violation of a cluster's limits, the transactions that it has lost, and what became of its nodes."""

    violation: float
    lost_work: int
    sound_ticks_out: int  # the most that any node was isolated for without a fault
    bad_ticks_in: int  # for which its node with a lasting fault has served


class Contest(NamedTuple):
    """One cluster under the three methods, and how often IACE has claimed a gain for values that had none."""

    design: Design
    alone: Outcome
    iace: Outcome
    oracle: Outcome
    false_claims: int

    def __str__(self) -> str:
        design = self.design
        return (
            f"seed {design.seed}, {design.trouble}, delay {design.delay}: violation {self.alone.violation:.4f} alone, "
            f"{self.iace.violation:.4f} with IACE, {self.oracle.violation:.4f} with the oracle; "
            f"harm {self.harm:.0%}, false claims {self.false_claims}"
        )

    @property
    def harm(self) -> float:
        """The share by which IACE has raised the violation or the lost work, whichever is larger."""
        violation = (self.iace.violation - self.alone.violation) / max(self.alone.violation, VIOLATION_FLOOR)
        lost_work = (self.iace.lost_work - self.alone.lost_work) / max(self.alone.lost_work, LOST_WORK_FLOOR)
        return max(violation, lost_work)


def contest(design: Design) -> Contest:
    """Run a cluster under each method."""
    alone, with_oracle = UnfamiliarCluster(design), UnfamiliarCluster(design)
    for tick in range(TICKS):
        alone.step()
        with_oracle.values = design.best_values(tick - REACTION_TICKS)
        with_oracle.step()
        for node in with_oracle.nodes.listed.values():
            node.isolated_until = TICKS if node.is_bad else None
    governed = GovernedCluster(design)
    if design.restart_tick is not None:
        governed.run(design.restart_tick)
        governed.restart()
    governed.run(TICKS)
    return Contest(design, _outcome(alone), _outcome(governed.cluster), _outcome(with_oracle), governed.false_claims())


class GovernedCluster(LoopStage):
    """A cluster under a daemon that has passed the first three phases; `healing` has settings of that section."""

    def __init__(self, design: Design, healing: Mapping[str, object] | None = None) -> None:
        self.cluster = UnfamiliarCluster(design)
        config = loader.load(None, {"healing": {**REAL_CLUSTER_HEALING, **(healing or {})}})
        settings = governor_settings(config, dry_run=False, daemon=True)
        super().__init__(_Adapter(self.cluster), settings, partial(assessor, config), lambda: float(self.cluster.tick))

    def run(self, until_tick: int) -> GovernedCluster:
        """Govern until this tick of the cluster."""
        self.tick(until_tick - self.cluster.tick)
        return self

    def false_claims(self) -> int:
        """The trials that were kept as healed or improved, although their values were no better at any time in them."""
        design, count = self.cluster.design, 0
        started = {event.data["trial"]: event for event in self.of(EventKind.TRIAL_STARTED)}
        for kept_trial in self.of(EventKind.TRIAL_KEPT):
            start = started[kept_trial.data["trial"]]
            values = self.cluster.past_values[int(kept_trial.at_s) - 1]
            ticks = (int(start.at_s), int(kept_trial.at_s))
            has_helped = any(design.mistuning(values, at) < design.mistuning(start.data["from"], at) for at in ticks)
            count += (kept_trial.data["healed"] or kept_trial.data["improved"]) and not has_helped
        return count


class _Adapter(Plant):
    """Each observation advances the cluster by one tick. Its nodes report only their arrivals and commits."""

    def __init__(self, cluster: UnfamiliarCluster) -> None:
        self._cluster = cluster
        has_nodes = bool(cluster.design.capacities)
        capabilities = {Capability.PARAMETERS, *((Capability.NODES, Capability.ISOLATE) if has_nodes else ())}
        self._topology: Topology | None = None
        self._info = PlantInfo("unfamiliar", "qecs", frozenset(capabilities), None, real_time=False, interval_s=0.0)

    @property
    def info(self) -> PlantInfo:
        return self._info

    def epoch_seen(self, *_) -> int:
        return 0

    def observe(self, *_) -> list[Observation]:
        kpis = self._cluster.step()
        tick = self._cluster.tick
        listed = self._cluster.nodes.listed
        if listed and (self._topology is None or len(self._topology.nodes) != len(listed)):
            self._topology = Topology(tuple(listed), ("all",), np.zeros(len(listed), np.int32))
        observation = Observation(
            tick, float(tick), float(tick), kpis, self._topology, self._signals(), self.parameters()
        )
        if self._cluster.design.life.habit is Habit.BURSTS:
            gravity = ReportedGravity(np.array([node.gravity for node in listed.values()]), GRAVITY_LIMIT)
            return [replace(observation, reported_gravity=gravity)]
        return [observation]

    def parameters(self) -> Parameters:
        return Parameters(**self._cluster.values)

    def apply(self, parameters: Parameters, **_) -> None:
        self._cluster.values = self._cluster.values | parameters.as_dict()

    def isolated(self) -> frozenset[str]:
        return frozenset(name for name, node in self._cluster.nodes.listed.items() if node.isolated_until is not None)

    def isolate(self, node: str, *, ttl_s: float, **_) -> None:
        self._cluster.nodes.listed[node].isolated_until = self._cluster.tick + ttl_s

    def restore(self, node: str, **_) -> None:
        self._cluster.nodes.restore(node, self._cluster.tick)

    def _signals(self) -> NodeSignals | None:
        nodes = self._cluster.nodes.listed.values()
        if not nodes:
            return None
        signals: dict[str, Any] = dict.fromkeys(SIGNAL_NAMES, np.full(len(nodes), np.nan))
        signals["arrivals"] = np.array([node.arrivals for node in nodes], np.float64)
        signals["commits"] = np.array([node.commits for node in nodes], np.float64)
        signals["active"] = np.array([node.is_active for node in nodes])
        return NodeSignals(**signals)


def _outcome(cluster: UnfamiliarCluster) -> Outcome:
    sound_ticks_out = max(cluster.nodes.sound_ticks_out.values(), default=0)
    return Outcome(fmean(cluster.violations), cluster.lost_work, sound_ticks_out, cluster.nodes.bad_ticks_in.total())
