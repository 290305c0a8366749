"""Lets the real daemon govern and repair simulated servers with queues, in virtual time."""

from dataclasses import replace

from controller.config import loader
from controller.fleet.plant import FleetPlant
from controller.loop.lifecycle import plant_connection
from controller.runtime.clock import SteadyClock, SystemClock
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.services import Services
from state.action import Readiness
from state.governor_inputs import ProgramEnded
from state.machine.event import EventKind
from testbed.real.governing import Governing
from testbed.simulated.governed_queues import BY_COUNTERS
from testbed.simulated.loop_stage import DEADLINE_S
from testbed.simulated.queueing_servers import HEALTHY, Service, SimulatedHAProxy
from testbed.simulated.simulated_programs import SimulatedPrograms

QUIET = Service(servers=6, workers=8, load=0.05, rate=10.0, work="steady", length_s=500.0)
PROGRAM_S = 3.0
EPOCH_S = 1_900_000_000.0


class Servers(SimulatedHAProxy):
    """The servers as their balancer reports them.

    Attributes:
        down: those that fail their health check, but that the balancer has not taken out yet.
        streams: the number of requests at a server that never end.
        fields: the fields of a server's `Member` that have other values than usual.
    """

    reports_open_requests = True

    def __init__(self, service):
        super().__init__(service)
        self.down, self.streams, self.fields = set(), {}, {}
        self._stopped_until_s = {}

    def stop_briefly(self, name):
        """Let a server refuse probes while a program restarts it; its health check misses that."""
        self._stopped_until_s[name] = self.now_s + PROGRAM_S

    def readiness(self, name):
        """What a probe of a server finds."""
        if name in self.down or self.now_s < self._stopped_until_s.get(name, 0.0):
            return Readiness.REFUSES
        return Readiness.FAILS if self.named[name].fault.errors else Readiness.ANSWERS

    def nodes(self, *_):
        return [
            replace(
                member,
                **self.fields.get(member.name, {}),
                passes_check=member.passes_check and member.name not in self.down,
                open_requests=(server.open + self.streams.get(member.name, 0)) * member.drained,
            )
            for member, server in zip(super().nodes(), self.servers, strict=True)
        ]


class RepairedFleet(Governing):
    """A daemon with the repair program `restart`, which takes three seconds.

    Args:
        directory, monkeypatch: of the test.
        service: what is simulated.
        settings: further sections of the configuration.
        knows_durations: whether it has governed for the minute that it needs to judge slowness.
        repair: further settings of [repair].

    Attributes:
        effects: what each program does to the server that it gets; by default `restart` cures it.
        not_started: the programs that do not start, with further fields of their `ProgramEnded`.
        calls: the program and the server of each call, with whether the server was drained then.
    """

    def __init__(self, directory, monkeypatch, service=QUIET, settings=None, *, knows_durations=True, **repair):
        self.servers, self.calls, self._running = Servers(replace(service, fault="", fault_s=(0.0, 0.0))), [], []
        self.effects, self.not_started = {"restart": self.cure}, {}
        repair = {"command": ["restart"], "restart_stopped": True, **repair}  # these servers have no supervisor
        self.settings = {**BY_COUNTERS, "repair": repair, **(settings or {})}
        self.servers.advance_to(1.0)
        monkeypatch.setattr(SystemClock, "monotonic_s", lambda _: self.servers.now_s)
        monkeypatch.setattr(SteadyClock, "now_s", lambda _: EPOCH_S + self.servers.now_s)
        monkeypatch.setattr(plant_connection, "make_plant", self._make_plant)
        monkeypatch.setattr(plant_connection, "make_lease_keeper", lambda *_: None)
        monkeypatch.setattr("controller.fleet.repair.programs.RepairPrograms", self._make_programs)
        monkeypatch.setattr("controller.fleet.readmission.ReadmissionProcess", lambda *_, **__: None)
        super().__init__(directory)
        self.governing()
        if knows_durations:
            self.ticks(45)

    def load(self):
        return loader.load(None, self.settings)

    def _make_plant(self, config, *_, **__):
        evidence = BalancerEvidence(self.servers, Services(config.fleet), now_s=lambda: self.servers.now_s + 0.5)
        return FleetPlant(
            evidence, config.fleet, self.servers, deadline_s=DEADLINE_S, monotonic_s=lambda: self.servers.now_s
        )

    def cure(self, server):
        """End the fault of a server."""
        self.servers.suffer(HEALTHY, server)

    def ticks(self, count):
        for _ in range(count):
            self.servers.advance_to(self.servers.now_s + 1.0)
            super().ticks(1)

    def of(self, kind):
        """The events of a kind so far."""
        return [entry.event for entry in self.journal.entries() if entry.event.kind is kind]

    def until_event(self, kind, seconds=300):
        """Tick until the next event of this kind, and return it."""
        for _ in range(seconds):
            first = self.journal.tip.seq + 1
            self.ticks(1)
            for entry in self.journal.entries(first):
                if entry.event.kind is kind:
                    return entry.event
        events = [f"{e.event.at_s:.0f} {e.event.kind} {str(e.event.data)[:160]}" for e in self.journal.entries()]
        raise AssertionError("\n".join([f"no {kind} within {seconds} s", *events[-40:]]))

    def repair_guards(self):
        """The guards that have refused a repair so far."""
        return [event.data["guard"] for event in self.of(EventKind.REPAIR_BLOCKED)]

    def _make_programs(self, _directory):
        return SimulatedPrograms(lambda: self.servers.now_s, self._run_program, self.servers.readiness)

    def _run_program(self, program):
        name = program.command[0]
        if name in self.not_started:
            return ProgramEnded(program.key, has_run=False, **self.not_started[name])
        self.calls.append((name, program.node, self.servers.named[program.node].drained))
        if program.key.startswith("repair"):
            self.servers.stop_briefly(program.node)
        self.effects.get(name, lambda _: None)(program.node)
        return ProgramEnded(program.key, 0, PROGRAM_S, output=f"{name} is done")
