"""Draws situations with repairs: slow starts, shared hosts, and programs that fail, hang or return early."""

import random
from dataclasses import dataclass
from enum import StrEnum

from testbed.audit.situations import Affinity, Setup, Situation
from testbed.simulated.queueing_servers import Service

SETUPS = (Setup.HAPROXY, Setup.NGINX, Setup.HAPROXY_WITH_LOG)
BEGIN_S = 70.0
LENGTH_S = 400.0
FAULTS = ("30 % errors", "60 % errors", "only errors", "0.5 s late", "hangs")
STEPS = ("restart", "reboot")
SETTINGS = {
    "command": [STEPS[0], "{{host}}"],
    "further_commands": [[STEPS[1], "{{host}}"]],
    "timeout_s": 30.0,
    "start_timeout_s": 90.0,
    "warm_up_s": 30.0,
}


class Cause(StrEnum):
    """Why requests fail at the server."""

    PROCESS = "a fault that a restart cures"
    MACHINE = "a fault that only a reboot cures"
    DISK = "a fault that nothing cures"
    CRASH = "a crash"
    START = "a restart by somebody else"
    CLIENT = "a failing client"


class Program(StrEnum):
    """What the program of the first step does."""

    WORKS = "works"
    RETURNS_EARLY = "returns before the restart"
    DOES_NOTHING = "does nothing, and reports success"
    IS_MISSING = "is missing"
    IS_REFUSED = "is refused"
    HANGS = "hangs"
    ONLY_STOPS = "fails after the stop"


class Sight(StrEnum):
    """What a health check or a probe can see."""

    NOTHING = "nothing"
    PORT = "the port"
    PAGE = "the application"


@dataclass(frozen=True)
class RepairSituation:
    """One service in which something happens to the server web1.

    Attributes:
        fault: a name in `SERVER_FAULTS`.
        per_host: the servers on each host, all of which a program restarts.
        stopped_s, loading_s: for how long a starting server refuses connections, and then answers 503.
        late_s: by which the restart follows a program that returns early.
    """

    base: Situation
    cause: Cause
    fault: str
    program: Program
    per_host: int
    stopped_s: float
    loading_s: float
    late_s: float
    check: Sight
    probe: Sight

    def __str__(self) -> str:
        return (
            f"{self.base}; {self.cause} ({self.fault}); the program {self.program}; {self.per_host} on a host; a start "
            f"takes {self.stopped_s:g} + {self.loading_s:g} s; checks see {self.check}, and probes {self.probe}"
        )


def draw(seed: int) -> RepairSituation:
    """The situation of a seed."""
    chance = random.Random(f"repair {seed}")
    setup = SETUPS[seed % len(SETUPS)]
    (cause,) = chance.choices(list(Cause), (6, 3, 1, 1, 2, 2))
    sticky = [Affinity.HASH, *([Affinity.COOKIE, Affinity.FIXED_COOKIE] if setup.is_haproxy else [])]
    affinity = chance.choice(sticky) if cause is Cause.CLIENT or chance.random() < 0.25 else Affinity.NONE
    service = Service(
        seed=seed,
        servers=chance.choice((4, 6, 8, 8)),
        load=chance.choice((0.05, 0.1, 0.1, 0.5)),
        rate=4.0,
        work="steady",
        faulty=0,
        length_s=LENGTH_S,
        is_sticky=affinity is not Affinity.NONE,
    )
    sticky_share = {Affinity.NONE: 0.0, Affinity.HASH: 1.0}.get(affinity, chance.choice((0.2, 0.5, 0.9)))
    check = chance.choice((Sight.PORT, Sight.PAGE)) if setup.is_haproxy else Sight.NOTHING
    probe = chance.choice((*Sight, Sight.PAGE, Sight.PAGE))
    if cause is Cause.START and check is Sight.NOTHING:
        probe = Sight.PAGE  # nothing else would show the start: see docs/repair.md
    return RepairSituation(
        Situation(setup, service, (), affinity, sticky_share),
        cause,
        chance.choice(FAULTS),
        chance.choices(list(Program), (8, 3, 1, 1, 1, 1, 1))[0],
        per_host=chance.choice((1, 1, 2)),
        stopped_s=chance.choice((2.0, 2.0, 10.0, 30.0)),
        loading_s=chance.choice((0.0, 8.0, 25.0, 45.0)),
        late_s=chance.choice((2.0, 5.0, 9.0)),
        check=check,
        probe=probe,
    )
