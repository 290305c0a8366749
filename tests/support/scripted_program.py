"""A program with a command and a file, under the real controller and the real setters, in virtual time.

Only the commands are simulated. Each that changes the program can be slow, fail, or take effect after its end.
"""

import random
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from types import SimpleNamespace
from unittest import mock

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.program import parameter as parameter_module, parameters as parameters_module, writing
from controller.program.commands import Commands
from controller.program.errors import ParameterError
from controller.program.parameter import Parameter
from controller.program.parameters import DeclaredParameters
from controller.program.plant import ProgramPlant
from controller.program.stored_setters import from_stored
from controller.runtime.plant import KpiSource, PlantInfo
from metrics.observation import Observation
from testbed.simulated.loop_stage import LoopStage

CONTENT = "# the owner's\r\ncache = {}  # not too much\r\n"
MEGABYTE = 2**20
TROUBLE_S = 70


class Crash(BaseException):
    """The controller is killed while a command runs."""


class ScriptedProgram(KpiSource):
    """From `TROUBLE_S` on it needs 20 workers.

    Attributes:
        outcomes: of its next commands: "slow", "late", "failed", "failed late", "orphaned", or else success.
    """

    info = PlantInfo("program", "program", frozenset(), None, real_time=False, interval_s=0.0)

    def __init__(self, directory, has_get):
        self.has_get = has_get
        self.file = directory / "app.conf"
        self.file.write_bytes(CONTENT.format("1g").encode())
        self.values = {"workers": 10, "cache": 1024}
        self.outcomes = []
        self.is_readable = True
        self.outage = ""  # of its Prometheus
        self.now_s = 0
        self.due = []
        self._noise = random.Random(0)

    def advance(self):
        self.now_s += 1
        due, self.due = self.due, []
        for at_s, effect in due:
            if at_s <= self.now_s:
                effect()
            else:
                self.due.append((at_s, effect))

    def reload(self):
        text = self.file.read_text().split()[5]
        self.values["cache"] = int(text[:-1]) * (1024 if text.endswith("g") else 1)

    def observe(self, *_):
        if self.outage == "no answer":
            return []
        if self.outage:
            return [Observation(self.now_s, float(self.now_s), float(self.now_s), {}, blind=frozenset({"wait_ms"}))]
        needed = 20.0 if self.now_s >= TROUBLE_S else 6.0
        wait_ms = 95.0 * needed / self.values["workers"] * self._noise.lognormvariate(0.0, 0.03)
        return [Observation(self.now_s, float(self.now_s), float(self.now_s), {"wait_ms": wait_ms})]

    def get(self, command):
        if not self.is_readable:
            raise ParameterError("it hangs")
        name = command.arguments[1]
        return f"{self.values[name]}{'m' if name == 'cache' else ''}"

    def set(self, command, _locks):
        is_reload = command.arguments[0] == "reload"
        effect = self.reload if is_reload else partial(self.values.update, workers=int(command.arguments[1]))
        outcome = self.outcomes.pop(0) if self.outcomes else ""
        if outcome == "late" and is_reload and not self.has_get:  # nothing could show that
            outcome = ""
        if outcome in ("late", "failed late", "orphaned"):
            self.due.append((self.now_s + (6 if outcome == "late" else 40), effect))
        elif outcome != "failed":
            effect()
        if outcome == "orphaned":
            raise Crash
        if outcome.startswith("failed"):
            raise ParameterError("it has failed", may_have_acted=True)
        return ""


class GovernedScripts(LoopStage):
    """The daemon of such a program. Use it in `with`."""

    def __init__(self, directory, *, has_get=True, kind="http"):
        self._kind = kind
        self.program = program = ScriptedProgram(directory, has_get)
        setter = {"file": str(program.file), "line": "cache = {value}", "reload": ["reload"]}
        self.tables = {
            "workers": {"min": 2, "max": 64, "whole": True, "get": {"command": ["get", "workers"]}},
            "cache": {
                "min": "256m",
                "max": "4g",
                "set": setter,
                "get": {"command": ["get", "cache"]} if has_get else {},
            },
        }
        self.tables["workers"]["set"] = {"command": ["set", "{value}"]}
        self.has_crashed = False
        self._directory = directory
        self._plant = None
        self._patches = ExitStack()
        clock = SimpleNamespace(time=lambda: float(program.now_s), monotonic=lambda: float(program.now_s))
        for patch in (
            mock.patch.object(Commands, "read", staticmethod(program.get)),
            mock.patch.object(Commands, "change", staticmethod(program.set)),
            mock.patch.object(parameter_module, "time", clock),
            mock.patch.object(writing, "time", clock),
            mock.patch.object(parameters_module, "in_thread", self._in_virtual_time),
            mock.patch.object(parameters_module, "wait"),
        ):
            self._patches.enter_context(patch)
        self._writes = []
        plant = self._new_plant(lambda: self.state.names_on_trial())  # noqa: PLW0108 - there is no state yet
        super().__init__(plant, self.settings, lambda: assessor(self._config), clock.time)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._patches.close()

    def _new_plant(self, on_trial):
        declarations = {
            "plant": {"kind": self._kind, "url": "http://program.invalid"},
            "kpi": {
                "wait_ms": {"side": "at_most", "healthy": 100} | ({"query": "wait"} if self._kind == "program" else {})
            },
            "parameters": self.tables,
        }
        self._config = loader.load(None, declarations).as_program()
        self.settings = governor_settings(self._config, dry_run=False, daemon=True)
        records, commands = self._directory / "records", Commands(str(self._directory))
        stored = self._plant and self._plant.writer.stored()
        former = from_stored(stored, None, records) if stored else []
        declared = [Parameter(name, table, commands, None, records) for name, table in self._config.parameters.items()]
        self._plant = ProgramPlant(self.program, DeclaredParameters(declared, former, on_trial))
        return self._plant

    def _start(self, plant, state=None):
        super()._start(plant if state is None else self._new_plant(state.names_on_trial), state)

    def _in_virtual_time(self, work, *values, **named):
        future = Future()

        def run():
            with suppress(Crash):
                future.set_result(work(*values, **named))
            self.has_crashed |= not future.done()

        if len(values) == 1:  # a reading
            run()
        else:
            is_slow = self.program.outcomes[:1] == ["slow"]
            self._writes.append((self.program.now_s + (30 if is_slow else 0), run))
        return future

    def _advance(self):
        while self._writes and self._writes[0][0] <= self.program.now_s and not self.has_crashed:
            self._writes.pop(0)[1]()
        self.program.advance()

    def _reconnect(self, down_s):
        self._writes.clear()
        self.has_crashed = False
        for _ in range(round(down_s)):
            self.program.advance()
