"""A program that rounds, dies, restarts and has other writers, under the real controller in virtual time."""

import math
import random
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.runtime.plant import Plant, PlantInfo
from metrics.errors import PlantUnavailableError
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from testbed.simulated.loop_stage import LoopStage

OWNERS = {"workers": 10.0, "cache": 100.0}
TROUBLE_S = 70
DECLARATIONS = {
    "plant": {"kind": "http", "url": "http://program.invalid"},
    "kpi": {"wait_ms": {"side": "at_most", "healthy": 100}, "refused": {"side": "at_most", "healthy": 0}},
    "parameters": {"workers": {"min": 2, "max": 64, "whole": True}, "cache": {"min": 50, "max": 400, "whole": True}},
}


@dataclass
class Program(Plant):
    """From `TROUBLE_S` on it needs `needed` workers.

    Attributes:
        multiple, cap: it rounds its workers up to a multiple, and has no more than `cap`.
        refuses_above, dies_above: with more workers it refuses requests, or has no KPIs.
        death: "null" for unknown KPIs, "silent" for no answer, and "mute" if it shows no parameters either.
        unknown: a KPI that it never publishes.
        takes_writes: False while its setter fails.
        dead_s: the seconds in which it was dead.
    """

    needed: float = 20.0
    multiple: int = 1
    cap: float = math.inf
    refuses_above: float = math.inf
    dies_above: float = math.inf
    death: str = "null"
    unknown: str = ""
    takes_writes: bool = True
    values: dict = field(default_factory=lambda: dict(OWNERS))
    now_s: int = 0
    dead_s: list = field(default_factory=list)
    past: list = field(default_factory=list)
    noise: random.Random = field(default_factory=lambda: random.Random(0))

    info = PlantInfo("program", "program", frozenset({Capability.PARAMETERS}), None, real_time=False, interval_s=0.0)

    @property
    def is_dead(self):
        return self.values["workers"] > self.dies_above

    @property
    def outages_s(self):
        """The length of each outage."""
        starts = [second for second in self.dead_s if second - 1 not in self.dead_s]
        ends = [second for second in self.dead_s if second + 1 not in self.dead_s]
        return [end - start + 1 for start, end in zip(starts, ends, strict=True)]

    def advance(self):
        self.now_s += 1
        self.past.append(dict(self.values))
        if self.is_dead:
            self.dead_s.append(self.now_s)

    def kpis(self):
        workers = self.values["workers"]
        needed = self.needed if self.now_s >= TROUBLE_S else 6.0
        wait_ms = 95.0 * needed / workers * self.noise.lognormvariate(0.0, 0.03)
        kpis = {"wait_ms": wait_ms, "refused": max(0.0, 1.0 - self.refuses_above / workers)}
        return {} if self.is_dead else {name: value for name, value in kpis.items() if name != self.unknown}

    def epoch_seen(self, *_):
        return 0

    def observe(self, *_):
        if self.is_dead and self.death != "null":
            raise PlantUnavailableError("503")
        return [
            Observation(self.now_s, float(self.now_s), float(self.now_s), self.kpis(), parameters=self.parameters())
        ]

    def parameters(self):
        if self.is_dead and self.death == "mute":
            raise PlantUnavailableError("503")
        return Parameters.of(self.values)

    def apply(self, parameters, **_):
        if not self.takes_writes:
            raise PlantUnavailableError("503")
        workers = min(math.ceil(parameters["workers"] / self.multiple) * self.multiple, self.cap)
        self.values = {**parameters, "workers": float(workers)}


class GovernedProgram(LoopStage):
    """A program under a daemon that has passed the first three phases."""

    def __init__(self, program, **sections):
        self.program = program
        config = loader.load(None, DECLARATIONS | sections).as_program()
        settings = governor_settings(config, dry_run=False, daemon=True)
        super().__init__(program, settings, partial(assessor, config), lambda: float(program.now_s))

    def decide(self):
        with suppress(PlantUnavailableError):
            super().decide()

    def _advance(self):
        self.program.advance()

    def _wait_for(self, plant):
        while plant.is_dead and plant.death != "null" and self.state.trial:
            self._controller.watch_trial(plant, self._clock, "test", lambda *_: None)
            plant.advance()

    def _reconnect(self, down_s):
        for _ in range(round(down_s)):
            self.program.advance()
        return self.program
