"""Draws the life of a service: its daily curve of load, and episodes of routine and of trouble.

An episode says what happens, and its steps say how. The episodes of a service follow each other with a calm time in
between, so that each finding belongs to one. Reloads and IACE's restarts, in `sites.py`, come at any time.
"""

import math
import random
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.situations import SERVER_FAULTS
from testbed.audit.world import CHECK_S
from testbed.simulated.queueing_servers import HEALTHY, Client, Fault, Service
from testbed.simulated.random_fleets import with_random_users

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
NIGHT_LOAD = 0.1
PEAK_LOADS = (0.3, 0.45, 0.6, 0.6, 0.6, 0.8)
FIRST_EPISODE_S = 600.0
AFTERMATH_S = 960.0  # the calm time after an episode, in which a stranded server shows
MEAN_PAUSE_SHARE = 0.07  # of a day, or of a shorter life: the mean time between an aftermath and the next episode
TROUBLE_MIN_S = 60.0
# The ranges of an episode's length, with their frequencies.
LENGTHS_S = {(TROUBLE_MIN_S, 420.0): 7, (420.0, 1800.0): 7, (1800.0, 1.5 * HOUR_S): 5, (1.5 * HOUR_S, 6 * HOUR_S): 1}
ROLLOUTS_MAX_S = 720.0  # which a release and its rollback take together
SLOW_TIMES = 10.0  # the response time after a slow release or a leak, relative to the usual one
LEAK_STEPS = 60
FLAPPING_SHARE = 0.2  # of the faults of one server
CRAWL_STEP_S = 60.0
ACCEPTED_AFTER_S = 300.0  # a slow release, when an operator says that it is meant to be slower
BLUE = ""  # a colour ends the name of a backend
GREEN = "-green"
STOPPED = Fault(refuses=True, is_down=True)


class Kind(StrEnum):
    """What happens in an episode."""

    RELEASE = "a release"
    AUTOSCALING = "autoscaling"
    DOWN = "a health check takes a server down"
    CRAWLER = "a crawler fetches expensive pages"
    FAULT = "a fault of one server"
    NIGHTLY_JOB = "a nightly job at one server"
    LEAK = "a leak at one server"
    NOW_AND_THEN = "a server fails now and then"
    BAD_RELEASE = "a release that is slow or fails"
    ROLLBACK = "a slow release is accepted, and rolled back"
    SHARED_LEAK = "a leak at all servers"
    DATABASE = "a slow shared database"

    @property
    def is_trouble(self) -> bool:
        """Whether something is wrong; routine should cause nothing."""
        return self not in (Kind.RELEASE, Kind.AUTOSCALING, Kind.DOWN, Kind.CRAWLER)


FREQUENCIES = {
    Kind.RELEASE: 5,
    Kind.AUTOSCALING: 2,
    Kind.DOWN: 2,
    Kind.CRAWLER: 1,
    Kind.FAULT: 5,
    Kind.LEAK: 1,
    Kind.NOW_AND_THEN: 1,
    Kind.BAD_RELEASE: 1,
    Kind.ROLLBACK: 1,
    Kind.SHARED_LEAK: 1,
    Kind.DATABASE: 1,
}


class Rollout(StrEnum):
    """How a service is released."""

    ROLLING = "rolling"
    NEW_SERVERS = "blue/green with new servers"
    TWO_BACKENDS = "blue/green with two backends"


class Setup(StrEnum):
    """What IACE may do for a service, and what it sees."""

    ACTING = "acting"
    OBSERVING = "observing"
    APPROVING = "approving"  # nobody approves
    PAUSED = "paused"  # by an operator, before each trouble
    TCP = "TCP mode"  # the balancer sees no status

    @classmethod
    def of_seed(cls, seed: int) -> Setup:
        """Of forty services, one has each of the unusual setups."""
        return {24: cls.PAUSED, 29: cls.OBSERVING, 33: cls.APPROVING, 34: cls.TCP}.get(seed % 40, cls.ACTING)


class Verb(Enum):
    """What a step does."""

    SUFFER = auto()  # a server gets a fault, or becomes healthy
    ADD = auto()
    HOLD = auto()  # a script puts a server into maintenance
    REMOVE = auto()
    SWITCH = auto()  # all new requests go to a colour
    CRAWL = auto()  # a client sends its requests for `CRAWL_STEP_S`


class Step(NamedTuple):
    """A change of the simulation."""

    at_s: float
    verb: Verb
    server: str = ""
    fault: Fault = HEALTHY
    colour: str = BLUE
    client: Client | None = None


class Episode(NamedTuple):
    """Routine or trouble. `server` is the only bad one, or "" if none or all are bad."""

    kind: Kind
    from_s: float
    until_s: float
    detail: str = ""
    server: str = ""


@dataclass(frozen=True)
class Life:
    """A service, and all that happens to it. Times count from the first midnight.

    Attributes:
        service: its servers and users at the daily peak.
        peak_s: the time of day of that peak; services have their users in any time zone.
        announcements: the beginning and the end of each release that is announced to IACE.
        from_s: when its users begin to arrive.
        acceptances_s: the times at which an operator accepts its slowness.
        setup: what IACE may do for it.
    """

    service: Service
    peak_s: float = 0.0
    episodes: tuple[Episode, ...] = ()
    steps: tuple[Step, ...] = ()
    announcements: tuple[tuple[float, float], ...] = ()
    from_s: float = 0.0
    acceptances_s: tuple[float, ...] = ()
    setup: Setup = Setup.ACTING

    @property
    def name(self) -> str:
        """The name of its backend, without a colour."""
        return f"s{self.service.seed}"

    @property
    def troubles(self) -> list[Episode]:
        """The episodes in which something is wrong."""
        return [episode for episode in self.episodes if episode.kind.is_trouble]

    def load_at(self, times_s: Floats) -> Floats:
        """The share of the time for which its workers would be busy at these times, with its usual servers."""
        height = 0.5 + 0.5 * np.cos(2.0 * np.pi * (times_s - self.peak_s) / DAY_S)
        return NIGHT_LOAD + (self.service.load - NIGHT_LOAD) * height

    def episode_at(self, at_s: float) -> Episode | None:
        """The episode that lasts at this time, with its aftermath."""
        return next(
            (episode for episode in self.episodes if episode.from_s <= at_s < episode.until_s + AFTERMATH_S), None
        )

    def between(self, from_s: float, until_s: float) -> Life:
        """A part of this life, with the same requests."""
        episodes = tuple(episode for episode in self.episodes if episode.until_s > from_s and episode.from_s < until_s)
        return replace(self, service=replace(self.service, length_s=until_s), episodes=episodes, from_s=from_s)

    def __str__(self) -> str:
        service = self.service
        return (
            f"seed {service.seed}: {service.servers} servers with {service.workers} workers, {service.load:.0%} load "
            f"at {clock(self.peak_s)}, {service.work} {1000 * service.work_s:.0f} ms, {service.balance}, "
            f"patience {service.patience_s:.0f} s, {service.retry_share:.0%} retry, {self.setup}"
        )


def clock(at_s: float) -> str:
    """A time as text. The hours count on after the first day."""
    minutes, seconds = divmod(int(at_s), 60)
    return f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02}"


def draw_life(seed: int, length_s: float = DAY_S) -> Life:
    """The life of a seed. One that is shorter than a day has shorter pauses between its episodes."""
    chance = random.Random(f"life {seed}")
    servers = chance.choice((2, 3, 4, 4, 5, 6))
    service = Service(
        seed=seed,
        servers=servers,
        workers=chance.choice((1, 2, 2, 4)),
        load=chance.choice(PEAK_LOADS),
        rate=max(3.0, 14.0 / servers),
        work=chance.choice(("steady", "steady", "wide")),
        balance=chance.choice(("roundrobin", "roundrobin", "leastconn", "tuned")),
        faulty=0,
        length_s=length_s,
    )
    return _Planner(with_random_users(service), chance).life()


class _Planner:
    """Plans episodes in the order of their times, and follows which servers are in use."""

    def __init__(self, service: Service, chance: random.Random) -> None:
        self._service = service
        self._chance = chance
        self._rollout = list(Rollout)[service.seed % len(Rollout)]
        self._named = 0
        self._servers = self._new_names(service.servers)
        self._idle_servers: list[str] = []
        self._colour = BLUE
        self._episodes: list[Episode] = []
        self._steps: list[Step] = []
        self._announcements: list[tuple[float, float]] = []
        self._acceptances_s: list[float] = []

    def life(self) -> Life:
        chance = self._chance
        length_s = self._service.length_s
        peak_s = chance.randrange(24) * HOUR_S
        has_job = chance.random() < 0.5
        job_s = 60.0 * chance.randint(10, 60)
        job_fault = chance.choice(("five times as slow", "0.5 s late"))
        night_s = (peak_s + DAY_S / 2) % DAY_S + FIRST_EPISODE_S
        free_s = FIRST_EPISODE_S
        while has_job and night_s + job_s + AFTERMATH_S <= length_s:
            self._fill(free_s, night_s)
            self._suffer(night_s, night_s + job_s, SERVER_FAULTS[job_fault], self._servers[0])
            self._episodes.append(Episode(Kind.NIGHTLY_JOB, night_s, night_s + job_s, job_fault, self._servers[0]))
            free_s = night_s + job_s + AFTERMATH_S
            night_s += DAY_S
        self._fill(free_s, length_s)
        return Life(
            self._service,
            peak_s,
            tuple(self._episodes),
            tuple(self._steps),
            tuple(self._announcements),
            acceptances_s=tuple(self._acceptances_s),
            setup=Setup.of_seed(self._service.seed),
        )

    def _fill(self, from_s: float, until_s: float) -> None:
        """Plan episodes that end in this time, with their aftermath."""
        plans = {
            Kind.RELEASE: self._release,
            Kind.AUTOSCALING: self._autoscaling,
            Kind.DOWN: self._down,
            # With `maxconn`, a crawler's requests take the places of the visitors', so it would be no routine.
            Kind.CRAWLER: self._release if self._service.balance == "tuned" else self._crawler,
            Kind.FAULT: self._fault,
            Kind.LEAK: self._leak,
            Kind.NOW_AND_THEN: self._now_and_then,
            Kind.BAD_RELEASE: self._bad_release,
            Kind.ROLLBACK: self._rollback,
            Kind.SHARED_LEAK: self._shared_leak,
            Kind.DATABASE: self._database,
        }
        mean_pause_s = MEAN_PAUSE_SHARE * min(self._service.length_s, DAY_S)
        while True:
            from_s += round(self._chance.expovariate(1.0 / mean_pause_s))
            longest_s = until_s - from_s - AFTERMATH_S - ROLLOUTS_MAX_S
            if longest_s < TROUBLE_MIN_S:
                return
            (kind,) = self._chance.choices(list(FREQUENCIES), list(FREQUENCIES.values()))
            lasts_s = self._chance.uniform(*self._chance.choices(list(LENGTHS_S), list(LENGTHS_S.values()))[0])
            if kind is Kind.ROLLBACK and longest_s < ACCEPTED_AFTER_S + TROUBLE_MIN_S:
                kind = Kind.BAD_RELEASE
            episode = plans[kind](from_s, from_s + round(min(lasts_s, longest_s)))
            self._episodes.append(episode)
            from_s = episode.until_s + AFTERMATH_S

    # Routine

    def _release(self, from_s: float, _until_s: float) -> Episode:
        until_s = self._roll_out(from_s, HEALTHY)
        return Episode(Kind.RELEASE, from_s, until_s, self._maybe_announce(from_s, until_s))

    def _autoscaling(self, from_s: float, until_s: float) -> Episode:
        at_s = from_s
        names = []
        while at_s + TROUBLE_MIN_S <= until_s:
            names += self._new_names(1)
            self._steps.append(Step(at_s, Verb.ADD, names[-1], colour=self._colour))
            self._retire(min(at_s + self._chance.randint(300, 1800), until_s), names[-1])
            at_s += self._chance.randint(120, 1200)
        return Episode(Kind.AUTOSCALING, from_s, until_s + self._service.timeout_s, f"{len(names)} come and go")

    def _down(self, from_s: float, until_s: float) -> Episode:
        server = self._chance.choice(self._servers)
        until_s = min(until_s, from_s + self._chance.randint(20, 600))
        self._suffer(from_s, until_s, Fault(is_down=True), server)
        return Episode(Kind.DOWN, from_s, until_s, server)

    def _crawler(self, from_s: float, until_s: float) -> Episode:
        """Its pages wait for something that the visitors' pages do not need, and keep no worker busy."""
        client = Client(rate=self._chance.randint(3, 10), late_s=self._chance.choice((0.5, 1.0, 1.5)))
        starts_s = np.arange(from_s, until_s - CRAWL_STEP_S + 1.0, CRAWL_STEP_S).tolist()
        self._steps += [Step(at_s, Verb.CRAWL, client=client) for at_s in starts_s]
        detail = f"{client.rate} a second, which take {client.late_s:g} s"
        return Episode(Kind.CRAWLER, from_s, starts_s[-1] + CRAWL_STEP_S, detail)

    # Trouble

    def _fault(self, from_s: float, until_s: float) -> Episode:
        server = self._chance.choice(self._servers)
        names = sorted(SERVER_FAULTS)
        if self._service.workers == 1:  # the only one would keep working
            names.remove("most workers stuck")
        name = self._chance.choice(names)
        fault = SERVER_FAULTS[name]
        self._suffer(from_s, until_s, fault, server)
        if self._chance.random() < 0.2:
            down_s = from_s + self._chance.randint(30, min(600, int(until_s - from_s) - 10))
            self._steps.append(Step(down_s, Verb.SUFFER, server, fault._replace(is_down=True)))
            name += f", down from {clock(down_s)}"
        elif self._flap(from_s, until_s, fault, server):
            name += ", and its health check flaps"
        return Episode(Kind.FAULT, from_s, until_s, name, server)

    def _now_and_then(self, from_s: float, until_s: float) -> Episode:
        server = self._chance.choice(self._servers)
        name = self._chance.choice(("60 % errors", "only errors", "hangs"))
        at_s = from_s
        end_s = from_s
        while at_s < until_s:
            end_s = at_s + self._chance.randint(10, 60)
            self._suffer(at_s, end_s, SERVER_FAULTS[name], server)
            at_s = end_s + self._chance.randint(60, 480)
        return Episode(Kind.NOW_AND_THEN, from_s, end_s, name, server)

    def _leak(self, from_s: float, until_s: float) -> Episode:
        server = self._chance.choice(self._servers)
        self._slow_down(from_s, until_s, server)
        return Episode(Kind.LEAK, from_s, self._restart(until_s, server, HEALTHY), server=server)

    def _shared_leak(self, from_s: float, until_s: float) -> Episode:
        for server in self._servers:
            self._slow_down(from_s, until_s, server)
        return Episode(Kind.SHARED_LEAK, from_s, self._restart_in_turn(until_s, HEALTHY))

    def _bad_release(self, from_s: float, until_s: float) -> Episode:
        faults = {"ten times as slow": self._slower(SLOW_TIMES), "30 % errors": SERVER_FAULTS["30 % errors"]}
        name = self._chance.choice(list(faults))
        released_s = self._roll_out(from_s, faults[name])
        detail = f"{name}, {self._maybe_announce(from_s, released_s)}"
        return Episode(Kind.BAD_RELEASE, from_s, self._roll_out(max(until_s, released_s + 1.0), HEALTHY), detail)

    def _rollback(self, from_s: float, until_s: float) -> Episode:
        released_s = self._roll_out(from_s, self._slower(SLOW_TIMES))
        detail = self._maybe_announce(from_s, released_s)
        accepted_s = round(released_s + ACCEPTED_AFTER_S)
        self._acceptances_s.append(accepted_s)
        return Episode(Kind.ROLLBACK, from_s, self._roll_out(max(until_s, accepted_s + TROUBLE_MIN_S), HEALTHY), detail)

    def _database(self, from_s: float, until_s: float) -> Episode:
        times = self._chance.choice((5.0, SLOW_TIMES))
        for server in self._servers:
            self._suffer(from_s, until_s, self._slower(times), server)
        return Episode(Kind.DATABASE, from_s, until_s, f"{times:g} times as slow")

    # Steps; a method that returns a time returns that of its last step.

    def _roll_out(self, at_s: float, fault: Fault) -> float:
        if self._rollout is Rollout.ROLLING:
            return self._restart_in_turn(at_s, fault)
        if self._rollout is Rollout.NEW_SERVERS:
            return self._replace_servers(at_s, fault)
        return self._switch_colours(at_s, fault)

    def _restart_in_turn(self, at_s: float, fault: Fault) -> float:
        for server in self._servers:
            at_s = self._restart(at_s + self._chance.randint(5, 30), server, fault)
        return at_s

    def _restart(self, at_s: float, server: str, fault: Fault) -> float:
        """The server fails its health check before it stops, so that it loses no request."""
        started_s = at_s + CHECK_S + self._chance.randint(5, 20)
        self._steps.append(Step(at_s, Verb.SUFFER, server, Fault(is_down=True)))
        self._steps.append(Step(at_s + CHECK_S, Verb.SUFFER, server, STOPPED))
        self._steps.append(Step(started_s, Verb.SUFFER, server, fault))
        return started_s

    def _replace_servers(self, at_s: float, fault: Fault) -> float:
        for server in self._servers:
            self._retire(at_s + 1.0, server)
        self._servers = self._new_names(len(self._servers))
        self._steps += [Step(at_s, Verb.ADD, server, fault) for server in self._servers]
        return at_s + 1.0 + self._service.timeout_s

    def _switch_colours(self, at_s: float, fault: Fault) -> float:
        verb = Verb.SUFFER if self._idle_servers else Verb.ADD
        starting = self._idle_servers or self._new_names(len(self._servers))
        self._idle_servers = self._servers
        self._servers = starting
        self._colour = GREEN if self._colour == BLUE else BLUE
        switch_s = at_s + 20.0
        stop_s = switch_s + self._chance.choice((30.0, 120.0, 300.0))
        self._steps += [Step(at_s, verb, server, fault, self._colour) for server in starting]
        self._steps.append(Step(switch_s, Verb.SWITCH, colour=self._colour))
        self._steps += [Step(stop_s, Verb.SUFFER, server, STOPPED) for server in self._idle_servers]
        return stop_s

    def _flap(self, from_s: float, until_s: float, fault: Fault, server: str) -> bool:
        """Let some bad servers fail their health check for seconds, again and again; returns whether this one does."""
        chance = random.Random(f"health check {self._service.seed} {from_s}")
        if chance.random() >= FLAPPING_SHARE:
            return False
        down_s = from_s + chance.randint(5, 30)
        while (up_s := down_s + chance.randint(4, 10)) < until_s:
            self._steps.append(Step(down_s, Verb.SUFFER, server, fault._replace(is_down=True)))
            self._steps.append(Step(up_s, Verb.SUFFER, server, fault))
            down_s = up_s + chance.randint(10, 60)
        return True

    def _maybe_announce(self, from_s: float, until_s: float) -> str:
        """Announce half of the releases, and describe this one."""
        if self._chance.random() < 0.5:
            return self._rollout.value
        self._announcements.append((from_s, until_s))
        return f"{self._rollout}, announced"

    def _retire(self, at_s: float, server: str) -> None:
        self._steps.append(Step(at_s, Verb.HOLD, server))
        self._steps.append(Step(at_s + self._service.timeout_s, Verb.REMOVE, server))

    def _slow_down(self, from_s: float, until_s: float, server: str) -> None:
        for step in range(LEAK_STEPS):
            at_s = from_s + math.floor((until_s - from_s) * step / LEAK_STEPS)
            times = 1.0 + (SLOW_TIMES - 1.0) * (step + 1) / LEAK_STEPS
            self._steps.append(Step(at_s, Verb.SUFFER, server, self._slower(times)))

    def _suffer(self, from_s: float, until_s: float, fault: Fault, server: str) -> None:
        self._steps.append(Step(from_s, Verb.SUFFER, server, fault))
        self._steps.append(Step(until_s, Verb.SUFFER, server, HEALTHY))

    def _slower(self, times: float) -> Fault:
        """Answers take so many times as long. The wait occupies no worker, or the service would simply collapse."""
        return Fault(late_s=(times - 1.0) * self._service.work_s)

    def _new_names(self, count: int) -> list[str]:
        self._named += count
        return [f"web{number + 1}" for number in range(self._named - count, self._named)]
