"""Runs a system with its own KPIs and parameters alone, with IACE and with an oracle, and judges by its own record."""

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import NamedTuple

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from state.machine.event import EventKind
from testbed.cluster.own_systems import TICKS, OwnDesign, OwnSystem
from testbed.cluster.unfamiliar_runs import REACTION_TICKS
from testbed.simulated.loop_stage import LoopStage

VIOLATION_FLOOR = 0.01  # harm is a share of at least this mean violation


class OwnContest(NamedTuple):
    """The mean violation of one system under each method, and whether IACE has kept a useless change."""

    design: OwnDesign
    alone: float
    iace: float
    oracle: float
    has_kept_useless: bool

    def __str__(self) -> str:
        design = self.design
        return (
            f"seed {design.seed}, {design.trouble}, {len(design.knobs)} parameters, delay {design.delay}: violation "
            f"{self.alone:.3f} alone, {self.iace:.3f} with IACE, {self.oracle:.3f} with the oracle; "
            f"harm {self.harm:.0%}{', a useless change is kept' if self.has_kept_useless else ''}"
        )

    @property
    def harm(self) -> float:
        """The share by which IACE has raised the violation."""
        return (self.iace - self.alone) / max(self.alone, VIOLATION_FLOOR)


def own_contest(design: OwnDesign) -> OwnContest:
    """Run a system under each method."""
    alone = OwnSystem(design)
    with_oracle = OwnSystem(design)
    for tick in range(TICKS):
        alone.step()
        with_oracle.values = design.best_values(tick - REACTION_TICKS)
        with_oracle.step()
    governed = GovernedSystem(OwnSystem(design)).run(TICKS)
    violations = (fmean(system.violations) for system in (alone, governed.system, with_oracle))
    return OwnContest(design, *violations, governed.has_kept_useless())


class GovernedSystem(LoopStage):
    """A system under a daemon that has passed the first three phases; `sections` replace those of its declarations."""

    def __init__(self, system: OwnSystem, **sections: Mapping[str, object]) -> None:
        self.system = system
        plant = {"kind": "http", "url": "http://program.invalid", **sections.pop("plant", {})}
        config = loader.load(None, {"plant": plant, **system.design.declarations(), **sections}).as_program()
        settings = governor_settings(config, dry_run=False, daemon=True)
        super().__init__(_Adapter(system), settings, partial(assessor, config), lambda: float(system.tick))

    def run(self, until_tick: int) -> GovernedSystem:
        """Govern until this tick of the system."""
        self.tick(until_tick - self.system.tick)
        return self

    def has_kept_useless(self) -> bool:
        """Whether a kept trial has changed a useless parameter, or has values that were no better at any time in it."""
        design = self.system.design
        usual = design.best_values(0)
        started = {event.data["trial"]: event for event in self.of(EventKind.TRIAL_STARTED)}
        for kept in self.of(EventKind.TRIAL_KEPT):
            start = started[kept.data["trial"]]
            values = self.system.past_values[int(kept.at_s) - 1]
            if any(knob.kpi is None and values[knob.name] != usual[knob.name] for knob in design.knobs):
                return True
            gains = (
                design.violation(design.true_kpis(start.data["from"], tick))
                - design.violation(design.true_kpis(values, tick))
                for tick in (int(start.at_s), int(kept.at_s))
            )
            if (kept.data["healed"] or kept.data["improved"]) and max(gains) < 0.0:
                return True
        return False


class _Adapter(Plant):
    """Each observation advances the system by one tick."""

    def __init__(self, system: OwnSystem) -> None:
        self._system = system

    @property
    def info(self) -> PlantInfo:
        return PlantInfo("own", "qecs", frozenset({Capability.PARAMETERS}), None, real_time=False, interval_s=0.0)

    def epoch_seen(self, *_) -> int:
        return 0

    def observe(self, *_) -> list[Observation]:
        kpis = self._system.step()
        tick = self._system.tick
        return [Observation(tick, float(tick), float(tick), kpis, None, None, self.parameters())]

    def parameters(self) -> Parameters:
        return Parameters.of(self._system.values)

    def apply(self, parameters: Parameters, **_) -> None:
        self._system.values = self._system.values | parameters.as_dict()
