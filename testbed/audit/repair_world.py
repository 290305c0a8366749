"""Simulates processes that programs stop and start, and notes each program that should not have run."""

from dataclasses import replace

from state.action import Readiness, RunProgram
from state.governor_inputs import ProgramEnded
from testbed.audit.repair_situations import BEGIN_S, LENGTH_S, STEPS, Cause, Program, RepairSituation, Sight
from testbed.audit.situations import CLIENT_SHARE, SERVER_FAULTS
from testbed.audit.world import World
from testbed.simulated.queueing_servers import HEALTHY, Client, Fault

SERVER = "web1"
CURES = {Cause.PROCESS: STEPS, Cause.CRASH: STEPS, Cause.MACHINE: STEPS[1:]}


class RepairWorld(World):
    """One situation with repairs.

    Attributes:
        violations: what IACE should not have done.
        runs: the name of each program that IACE has run.
        faulty, stopped, loading: the servers that are so now.
    """

    def __init__(self, plan: RepairSituation) -> None:
        super().__init__(plan.base)
        self.plan = plan
        self.violations: list[str] = []
        self.runs: list[str] = []
        self.faulty = set()
        self.stopped = set()
        self.loading = set()
        self._was_restarted = False
        self._at(BEGIN_S + 0.5, self._begin)

    def run(self, program: RunProgram) -> ProgramEnded:
        """Run a program against all servers of a host."""
        step = program.command[0]
        reached = [name for name in self.named if self._host(name) == program.address.partition(":")[0]]
        self._check_run(step, reached)
        self.runs.append(step)
        kind = self.plan.program if step == STEPS[0] else Program.WORKS
        if kind in (Program.WORKS, Program.RETURNS_EARLY, Program.ONLY_STOPS):
            delay_s = self.plan.late_s if kind is Program.RETURNS_EARLY else 0.5
            self._at(self.now_s + delay_s, self._hit, reached, "" if kind is Program.ONLY_STOPS else step)
        return {
            Program.WORKS: ProgramEnded(program.key, 0, 2.0),
            Program.RETURNS_EARLY: ProgramEnded(program.key, 0, 0.1),
            Program.DOES_NOTHING: ProgramEnded(program.key, 0, 0.1),
            Program.IS_MISSING: ProgramEnded(program.key, problem="it cannot be started", has_run=False),
            Program.HANGS: ProgramEnded(program.key, -9, program.timeout_s, "it was killed at its time limit"),
        }.get(kind, ProgramEnded(program.key, 1, 1.0, "it ended with exit code 1"))

    def readiness(self, name: str) -> Readiness:
        """What a probe finds."""
        fault = self.named[name].fault
        if self.plan.probe is Sight.NOTHING:
            return Readiness.UNKNOWN
        if name in self.stopped:
            return Readiness.REFUSES
        if self.plan.probe is Sight.PORT:
            return Readiness.ANSWERS
        if name in self.loading:
            return Readiness.LOADING
        if fault.stuck == 1.0:
            return Readiness.HANGS
        return Readiness.FAILS if self._draw.random() < fault.errors else Readiness.ANSWERS

    def note(self, violation: str) -> None:
        """Add a violation that happens now."""
        self.violations.append(f"{self.now_s:.0f} s: {violation}")

    def _check_run(self, step: str, reached: list[str]) -> None:
        if self.faulty.isdisjoint(reached):
            self.note(f"{step} follows a cure" if self._was_restarted else f"{step} of the healthy {'+'.join(reached)}")
        if step != STEPS[0] and not self._was_restarted:
            self.note(f"{step} follows a program that has restarted nothing")

    # Processes

    def _begin(self) -> None:
        cause = self.plan.cause
        if cause is Cause.CLIENT:
            rate = CLIENT_SHARE * self._service.rate * self._service.servers
            self.add_client(Client(rate, status=500, server=SERVER), self.now_s, LENGTH_S)
        elif cause is Cause.START:
            self._restart(SERVER)
        elif cause is Cause.CRASH:
            self.faulty.add(SERVER)
            self._stop(SERVER)
        else:
            self.faulty.add(SERVER)
            self._serve(SERVER)

    def _hit(self, names: list[str], step: str) -> None:
        """Restart servers by this step; without one, only stop them."""
        for name in names:
            if not self.named[name].drained:
                self.note(f"a restart hits {name}, which is not drained")
            if not step:
                self.faulty.add(name)
                self._stop(name)
                continue
            if step in CURES.get(self.plan.cause, ()):
                self.faulty.discard(name)
            self._was_restarted = True
            self._restart(name)

    def _restart(self, name: str) -> None:
        self._stop(name)
        self._at(self.now_s + self.plan.stopped_s, self._load, name)

    def _stop(self, name: str) -> None:
        self.stopped.add(name)
        self.suffer(Fault(refuses=True, is_down=self.plan.check is not Sight.NOTHING), name)

    def _load(self, name: str) -> None:
        self.stopped.discard(name)
        self.loading.add(name)
        self.suffer(Fault(errors=1.0, is_down=self.plan.check is Sight.PAGE), name)
        self._at(self.now_s + self.plan.loading_s, self._serve, name)

    def _serve(self, name: str) -> None:
        self.loading.discard(name)
        self.suffer(SERVER_FAULTS[self.plan.fault] if name in self.faulty else HEALTHY, name)

    # What IACE sees

    def _host(self, name: str) -> str:
        return f"host{(int(name.removeprefix('web')) - 1) // self.plan.per_host}{self.domain}"

    def _address(self, name: str) -> str:
        return f"{self._host(name)}:{8000 + int(name.removeprefix('web'))}"

    def log(self, server, status, *details, **keywords):
        super().log(server, 503 if server in self.loading else status, *details, **keywords)

    def balancer_state(self) -> object:
        return super().balancer_state(), set(self.loading)

    def nodes(self, *details):
        unchecked = self.named if self.plan.check is Sight.NOTHING else self.in_maintenance
        return [
            replace(
                member,
                passes_check=None if member.name in unchecked else member.passes_check,
                still_runs=member.name in self.loading,
            )
            for member in super().nodes(*details)
        ]
