"""Runs situations with repairs through the daemon's loop, and judges IACE by what the simulated processes know."""

import random
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import NamedTuple

from controller.config.policies import governor_settings
from state.machine.event import Event, EventKind
from testbed.audit.repair_situations import BEGIN_S, LENGTH_S, SETTINGS, SETUPS, Program, RepairSituation
from testbed.audit.repair_world import RepairWorld
from testbed.audit.simulated import AuditedEstate
from testbed.audit.situations import Setup
from testbed.simulated.governed_estate import INDEPENDENT, GovernedEstate, estate_by_counters
from testbed.simulated.logging_servers import by_log
from testbed.simulated.simulated_programs import SimulatedPrograms

RETURN_MAX_S = 120.0  # after which a server that a program has reached, and that is healthy, must be in service
FAILING = (Program.IS_MISSING, Program.IS_REFUSED, Program.HANGS, Program.ONLY_STOPS)


class Outcome(NamedTuple):
    """A situation after its end, and the journal's events about its servers."""

    world: RepairWorld
    events: list[Event]


def run(situations: Sequence[RepairSituation]) -> Iterator[Outcome]:
    """Govern the situations; those with the same setup are the services of one daemon, which restarts once."""
    for setup in SETUPS:
        plans = [plan for plan in situations if plan.base.setup is setup]
        if outcomes := {f"s{plan.base.service.seed}": Outcome(RepairWorld(plan), []) for plan in plans}:
            restart_s = BEGIN_S + random.Random(plans[0].base.service.seed).randrange(10, 120)
            with closing(_RepairingDaemon(outcomes, setup)) as daemon:
                while daemon.servers.now_s < LENGTH_S:
                    if daemon.servers.now_s == restart_s:
                        daemon.restart()
                    daemon.tick()
                    daemon.check_drains()
                daemon.check_problems()
            yield from outcomes.values()


class _RepairingDaemon(GovernedEstate):
    def __init__(self, outcomes: dict[str, Outcome], setup: Setup) -> None:
        self._outcomes = outcomes
        self._excused_s = {}  # when each server was last in service, or had a reason not to be
        estate = AuditedEstate({name: outcome.world for name, outcome in outcomes.items()}, setup)
        source = estate_by_counters if setup is Setup.HAPROXY else partial(by_log, with_counters=setup.is_haproxy)
        super().__init__(estate, partial(source, settings={**INDEPENDENT, "repair": SETTINGS}))
        self.settings = governor_settings(self.config, dry_run=False, daemon=True, repairs=True)
        self.governor.configure(self.settings)
        self.use_programs(
            SimulatedPrograms(
                lambda: estate.now_s, lambda program: outcomes[program.service].world.run(program), self._readiness
            )
        )

    def check_drains(self) -> None:
        """Note healthy servers that stay drained after a program."""
        for world, _ in self._outcomes.values():
            for name, server in world.named.items():
                if not world.runs or not server.drained or name in world.faulty | world.stopped | world.loading:
                    self._excused_s[server] = world.now_s
                elif world.now_s - self._excused_s[server] == RETURN_MAX_S:
                    world.note(f"the healthy {name} is still drained")

    def check_problems(self) -> None:
        """Note programs that have failed and are not a standing problem, and the reverse."""
        reported = {program.service for program in self.governor.status().failed_programs}
        for service, (world, events) in self._outcomes.items():
            has_ended = any(event.kind is EventKind.REPAIR_PROGRAM_ENDED for event in events)
            if (has_ended and world.plan.program in FAILING) != (service in reported):
                world.note(f"the status is wrong about a program that {world.plan.program}")

    def _record(self, events: Sequence[Event]) -> None:
        for event in events:
            service, _, server = str(event.data.get("node")).partition("/")
            if service not in self._outcomes:
                continue
            world, own_events = self._outcomes[service]
            own_events.append(Event(event.kind, world.now_s, event.data))
            if event.kind is EventKind.REPAIR_JUDGED and event.data["helped"] == (server in world.faulty):
                world.note(f"the verdict on {server} is untrue: {event.data['reason']}")
