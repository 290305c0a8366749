"""Measures whether a daemon that governs a fleet grows: its memory over thirty days, day by day.

The real daemon runs with a tick every 15 s of virtual time: it measures, decides, journals, stores telemetry and trims
its memory as `iace govern` does after phases I to III. The fleet is simulated behind the plant's protocol, without
Prometheus and HAProxy: 10 to 50 servers depending on the time of day, each replaced after some hours by one with a new
name, as in autoscaling and releases. So a month has thousands of names. Every two hours a server fails for half an
hour, and every sixth of them is put into maintenance by an operator.

A snapshot of the journal is taken every `SNAPSHOT_EVENTS` events instead of every 10,000, so that its first ones are
deleted within days. The memory of the process (RSS) includes the simulated fleet. The first days, in which buffers and
caches fill, do not count as growth.

    python benchmarks/diagnostics/bench_fleet_month.py [--days 30]
"""

import argparse
import gc
import math
import resource
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import numpy as np

from controller.config import loader as configuration
from controller.config.settings import Config
from controller.loop import daemon as daemon_module
from controller.loop.daemon import Daemon, GovernJob
from controller.loop.lifecycle import plant_connection as connection
from controller.runtime.leadership.journal_access import DirectoryLease
from controller.runtime.plant import Plant, PlantInfo
from controller.views.report.progress import RunConsole
from metrics.observation import Capability, Counts, Fleet, NodeId, Observation, RequestCounts, Servers, Topology
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from state.machine.event import Event, EventKind, Phase

TICK_S = 15.0
DAY_S = 86_400.0
DAY_TICKS = int(DAY_S / TICK_S)
NODES_MIN, NODES_MAX = 10, 50
LIFE_S = 8 * 3600.0  # of a server, on average
REQUESTS_A_TICK = 300.0  # of each server
ERROR_SHARE, FAILING_ERROR_SHARE = 0.001, 0.3
FAILURE_EVERY_S, FAILURE_S = 7200.0, 1800.0
HELD_EVERY = 6  # one in so many failing servers is drained by an operator
WINDOWS_TICKS = (2, 4, 12)
SNAPSHOT_EVENTS = 300
HOUSEKEEPING_TICKS = 4  # once a minute
FILLING_DAYS = 10
GROWTH_KIB_A_DAY = 64.0  # below which a month adds less than 2 MiB
CONFIG = {
    "plant": {"kind": "fleet", "url": "http://127.0.0.1:9"},  # never contacted
    "fleet": {"signals": {"errors": {"bad": "errors", "of": "requests"}}},
}


@contextmanager
def governing(directory: Path) -> Iterator[tuple[Daemon, Journal]]:
    """A daemon and its journal in a directory; phases I to III count as passed."""

    def load() -> Config:
        return configuration.load(None, CONFIG, {})

    with DirectoryLease(directory) as lease:
        journal = Journal(directory / "govern" / "journal.db")
        phases = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)
        passed = [Event(EventKind.PHASE_PASSED, 0.0, {"phase": phase, "checks": {}}) for phase in phases]
        events = [Event(EventKind.RUN_STARTED, 0.0, {"epoch": 1}), *passed]
        journal.append(events, epoch=1, wall_time="2030-01-01T00:00:00Z")
        job = GovernJob(load(), None, directory, directory / "reports", dry_run=False, load_config=load)
        daemon = Daemon(job, lease, journal, RunConsole(load().catalogue()))
        try:
            yield daemon, journal
        finally:
            daemon.stop(ExitCode.TERMINATED, "measured")
            journal.close()


class Server:
    """One server of the simulated fleet.

    Attributes:
        name: a unique name.
        since_s: when it was started, or enabled again.
        ends_s: when it is removed.
        failing_until_s: end of the time in which it answers with errors.
        drained: drained by IACE.
        held: drained by an operator.
        counts: bad and all requests of each tick of the longest window.
    """

    def __init__(self, name: str, now_s: float, ends_s: float) -> None:
        self.name = name
        self.since_s = now_s
        self.ends_s = ends_s
        self.failing_until_s = -math.inf
        self.drained = self.held = False
        self.counts: deque[tuple[int, int]] = deque(maxlen=WINDOWS_TICKS[-1])

    def serve(self, now_s: float, chance: np.random.Generator) -> None:
        """Answer the requests of a tick."""
        requests = 0 if self.drained or self.held else int(chance.poisson(REQUESTS_A_TICK))
        failed = chance.binomial(requests, FAILING_ERROR_SHARE if now_s < self.failing_until_s else ERROR_SHARE)
        self.counts.append((int(failed), requests))


class SimulatedFleet(Plant):
    """Servers that are started and removed; each observation is the next tick.

    Attributes:
        names_seen: number of servers so far.
    """

    def __init__(self) -> None:
        self.names_seen = 0
        self._tick = 0
        self._chance = np.random.default_rng(1)
        self._numbers = count(1)
        self._servers: dict[NodeId, Server] = {}

    @property
    def info(self) -> PlantInfo:
        """Name and capabilities."""
        return PlantInfo(
            name="simulated fleet",
            system="fleet",
            capabilities=frozenset({Capability.NODES, Capability.ISOLATE}),
            seed=1,
            real_time=True,
            interval_s=TICK_S,
        )

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect, which always succeeds."""
        del deadline_s
        return self.info

    def epoch_seen(self, deadline_s: float) -> int:
        """Always 0, as for any fleet."""
        del deadline_s
        return 0

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """Advance by one tick, and return it."""
        del deadline_s
        self._tick += 1
        now_s = self._tick * TICK_S
        self._come_and_go(now_s)
        if now_s % FAILURE_EVERY_S == 0.0:
            self._start_failure(now_s)
        for server in self._servers.values():
            server.held = server.held and now_s < server.failing_until_s
            server.serve(now_s, self._chance)
        return [self._observation(now_s)]

    def isolated(self) -> frozenset[NodeId]:
        """The servers that IACE has drained."""
        return frozenset(server.name for server in self._servers.values() if server.drained)

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Drain a server."""
        del key, epoch, ttl_s, reason
        self._servers[node].drained = True

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Enable a server."""
        del key, epoch
        self._servers[node].drained, self._servers[node].since_s = False, self._tick * TICK_S

    def close(self) -> None:
        """There is nothing to close."""

    def _come_and_go(self, now_s: float) -> None:
        share = 0.5 - 0.5 * math.cos(2 * math.pi * now_s / DAY_S)
        target = round(NODES_MIN + share * (NODES_MAX - NODES_MIN))
        staying = [server for server in self._servers.values() if now_s < server.ends_s][-target:]
        while len(staying) < target:
            ends_s = now_s + LIFE_S * self._chance.uniform(0.5, 1.5)
            staying.append(Server(f"web-{next(self._numbers):06d}", now_s, ends_s))
            self.names_seen += 1
        self._servers = {server.name: server for server in staying}

    def _start_failure(self, now_s: float) -> None:
        server = list(self._servers.values())[int(self._chance.integers(len(self._servers)))]
        server.failing_until_s = now_s + FAILURE_S
        server.held = not server.drained and round(now_s / FAILURE_EVERY_S) % HELD_EVERY == 0

    def _observation(self, now_s: float) -> Observation:
        servers = list(self._servers.values())
        counts = np.array([list(_in_windows(server)) for server in servers], np.float64)  # N, W, 2
        windows_s = tuple(ticks * TICK_S for ticks in WINDOWS_TICKS)
        requests, failures = counts[:, :, 1].T, counts[:, :, 0].T
        drained = np.array([server.drained for server in servers])
        is_held = np.array([server.held for server in servers])
        errors = RequestCounts("errors", "answered with an error", "error_ratio", windows_s, failures, requests, 0.02)
        return Observation(
            tick=self._tick,
            plant_time_s=now_s,
            received_s=time.monotonic(),
            kpis={},
            topology=Topology(tuple(self._servers), ("all",), np.zeros(len(servers), np.int32)),
            fleet=Fleet(
                Servers(admitted=~drained & ~is_held, serving=~drained & ~is_held, held=is_held),
                Counts((errors,), gauges=(), evidence_s=np.array([now_s - server.since_s for server in servers])),
            ),
        )


def _in_windows(server: Server) -> Iterator[tuple[int, int]]:
    """Bad and all requests of a server in each window."""
    for ticks in WINDOWS_TICKS:
        failures, requests = zip(*list(server.counts)[-ticks:], strict=True)
        yield sum(failures), sum(requests)


def memory_kib() -> float:
    """The current memory of this process."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text("ascii").split()[1])
    return pages * resource.getpagesize() / 1024


def main() -> int:
    """Print the memory after each day, and its growth after the first ones; 1 if that is more than a little."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=int, default=30, help="number of days; fewer than 20 show little")
    days = parser.parse_args().days
    fleet = SimulatedFleet()
    vars(connection)["make_plant"] = lambda *_, **__: fleet
    vars(daemon_module)["SNAPSHOT_EVENTS"] = SNAPSHOT_EVENTS
    sizes_kib = []
    with tempfile.TemporaryDirectory() as folder, governing(Path(folder)) as (daemon, journal):
        for day in range(1, days + 1):
            for tick in range(1, DAY_TICKS + 1):
                daemon.tick()
                if tick % HOUSEKEEPING_TICKS == 0:
                    daemon.run_housekeeping()
                    daemon.flush()
                if daemon.error is not None:
                    raise daemon.error
            daemon.write_report(Path(folder))
            sizes_kib.append(memory_kib())
            print(
                f"day {day:3d}: {sizes_kib[-1]:,.0f} KiB, {fleet.names_seen:,d} servers and {journal.tip.seq:,d} "
                f"events so far, {daemon.state()['phase']}",
                flush=True,
            )
    later_kib = sizes_kib[min(FILLING_DAYS, days // 2) :]
    growth = float(np.polyfit(np.arange(len(later_kib)), later_kib, 1)[0]) if len(later_kib) > 1 else 0.0
    print(f"growth after the first days: {growth:+.1f} KiB a day, {'flat' if growth < GROWTH_KIB_A_DAY else 'GROWING'}")
    return int(growth >= GROWTH_KIB_A_DAY)


if __name__ == "__main__":
    sys.exit(main())
