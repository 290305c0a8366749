"""Random events, as in a year of operations, for a governing daemon in virtual time.

    python tests/support/operations_campaign.py --hours 1 --seed 0

A reference cluster in another thread ticks once per second of the campaign, and the daemon observes every tick. After
each event a node fails and must be isolated within `PROTECTED_S`. At the end every node must be in service, and the
journal must contain every event that it had acknowledged.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

from controller.runtime.clock import SystemClock
from controller.runtime.http_client import NoAnswerError, Transport
from controller.runtime.leadership.plant_lease import identify
from metrics.errors import ConfigInvalidError
from qecs.faults import Fault
from state.action import Pause
from state.exit_codes import ExitCode
from state.machine.event import Phase
from testbed.real.governing import Governing
from testbed.real.served import served_qecs

PROTECTED_S = 60  # after each event a bad node is isolated within this time: docs/operation.md promises it
RETURNED_S = 1200  # in which every healthy node is back
NODES = 40
REPLY_S = 60.0  # of real time, in place of the deadlines, which are too short for a busy machine
GIB = 2**30


class Daemon(Governing):
    """A daemon whose configuration can be broken; each `start` creates a new process."""

    broken = False

    def load(self):
        if self.broken:
            raise ConfigInvalidError("iace.toml", ["invalid TOML"])
        return super().load()

    def start(self):
        identify.cache_clear()
        super().start()


class Campaign:
    """One daemon, its cluster, and their time."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.now_s, self.wall_s, self.free_bytes, self.is_away = 1e6, time.time(), 100 * GIB, False
        self._directory, self._chance = directory, Random(seed)
        self._stack = ExitStack()
        self.slowest_s, self.acknowledged, self._turns = 0, {}, []
        self._offences = Counter()

    def __enter__(self):
        plant = self._stack.enter_context(served_qecs(NODES, seed=3))
        self.host = plant.host
        self.host.gate._monotonic_s = lambda: self.now_s
        self._stack.enter_context(self._virtual_time())
        self.daemon = Daemon(self._directory / "data", kind="http", url=plant.url)
        self.live_until(lambda: self.daemon.phase is Phase.GOVERNING, 600, "governs")
        return self

    def __exit__(self, *_):
        self._end(self.daemon)
        self._stack.close()

    def live(self, seconds: int) -> None:
        """Advance the time, with all jobs in the order of the daemon's scheduler."""
        for _ in range(seconds):
            self.now_s, self.wall_s = self.now_s + 1, self.wall_s + 1
            self.host.tick()
            self.daemon.daemon.tick()
            for every_s, job in ((2, "check_lease"), (5, "flush"), (60, "run_housekeeping")):
                if self.now_s % every_s == 0:
                    getattr(self.daemon.daemon, job)()
            assert self.daemon.daemon.error is None, self.daemon.daemon.error

    def live_until(self, is_reached: Callable[[], bool], seconds_max: int, condition: str) -> int:
        for second in range(seconds_max):
            if is_reached():
                return second
            self.live(1)
        raise AssertionError(f"not within {seconds_max} s: {condition}; {self.daemon.daemon.state()}")

    def protect(self, event: str) -> None:
        """Check that a failing node is isolated in time; afterwards it recovers."""
        node = self._healthy_node()
        with self.host.lock:
            self.host.cluster.inject(Fault.from_dict({"id": "ill", "kind": "byzantine", "nodes": [node]}))
        took_s = self.live_until(lambda: node in self.host.cluster.isolated(), PROTECTED_S + 1, f"{node} out, {event}")
        self.slowest_s = max(self.slowest_s, took_s)
        with self.host.lock:
            self.host.cluster.clear("ill")
        tip = self.daemon.journal.tip
        self.acknowledged[tip.seq] = tip.hash

    def settle(self) -> None:
        """Check that every node returns, and that no acknowledged event is lost."""
        self.live_until(lambda: not self.host.cluster.isolated(), RETURNED_S, "every node is back")
        hashes = {entry.seq: entry.hash for entry in self.daemon.journal.entries()}
        assert self.acknowledged.items() <= hashes.items()
        self.daemon.live_equals_journal()

    def happen(self) -> str:
        """Trigger a random event of those below."""
        if not self._turns:
            self._turns = self._chance.sample(EVENTS, len(EVENTS))
        event = self._turns.pop()
        event(self)
        return event.__name__

    def seconds(self, least: int, most: int) -> int:
        return self._chance.randint(least, most)

    def restart(self) -> None:
        self.daemon.restart()

    def stop(self) -> None:
        """Stop it as SIGTERM does."""
        self.daemon.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
        self.daemon.journal.close()

    @contextmanager
    def clone(self):
        """A daemon in a copy of the data directory, as on the clone of the machine."""
        copy = self._directory / "clone"
        shutil.copytree(self.daemon.directory, copy)
        clone = Daemon(copy, **self.daemon.overrides)
        yield clone.daemon
        self._end(clone)
        shutil.rmtree(copy)

    def _end(self, governing: Daemon) -> None:
        governing.daemon.stop(ExitCode.TERMINATED, "the end")
        governing.journal.close()
        governing.lease.__exit__(None, None, None)

    def _healthy_node(self) -> str:
        """A node that was not isolated recently, in a cluster without isolated nodes, so that no budget protects it."""
        cluster = self.host.cluster
        cluster_of = dict(zip(cluster.node_ids, cluster.cluster_of.tolist(), strict=True))
        affected = {cluster_of[node] for node in cluster.isolated()}
        healthy = [node for node in cluster.node_ids if cluster_of[node] not in affected]
        node = min(healthy, key=lambda node: (self._offences[node], self._chance.random()))
        self._offences[node] += 1
        return node

    @contextmanager
    def _virtual_time(self):
        request = Transport.request

        def answered(transport, method, route, **options):
            if self.is_away:
                raise NoAnswerError(f"{method} {route}: no answer", "no answer", "wait")
            return request(transport, method, route, **{**options, "deadline_s": REPLY_S})

        def since_boot_s():
            return self.now_s

        def monotonic_s(_clock):
            return self.now_s

        wall = SimpleNamespace(time=lambda: self.wall_s, sleep=time.sleep, monotonic=time.monotonic)
        disk = SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=self.free_bytes))
        with (
            mock.patch.object(SystemClock, "monotonic_s", monotonic_s),
            mock.patch("controller.runtime.clock._since_boot_s", since_boot_s),
            mock.patch("controller.runtime.clock.time", wall),
            mock.patch("controller.loop.daemon.time", wall),
            mock.patch("metrics.store.sqlite.shutil", disk),
            mock.patch.object(Transport, "request", answered),
        ):
            yield


def kill(campaign: Campaign) -> None:
    """Kill the process and restart it immediately."""
    campaign.restart()


def crash_again_and_again(campaign: Campaign) -> None:
    """Crash shortly after the start, three times."""
    for _ in range(3):
        campaign.live(campaign.seconds(0, 9))
        campaign.restart()


def stop_and_start(campaign: Campaign) -> None:
    """Shut down and start again later, as for an upgrade."""
    campaign.stop()
    campaign.now_s += campaign.seconds(1, 120)
    campaign.daemon.start()


def fill_the_disk(campaign: Campaign) -> None:
    """Another program fills the disk, and the daemon is stopped and started meanwhile."""
    campaign.free_bytes = 0
    campaign.live(campaign.seconds(1, 60))
    campaign.stop()
    campaign.daemon.start()


def free_the_disk(campaign: Campaign) -> None:
    """Free space on the disk."""
    campaign.free_bytes = 100 * GIB


def lose_the_plant(campaign: Campaign) -> None:
    """The plant does not answer for a while, as in a network failure."""
    campaign.is_away = True
    campaign.live(campaign.seconds(1, 90))
    campaign.is_away = False


def step_the_clock(campaign: Campaign) -> None:
    """The wall clock is set, forwards or back."""
    campaign.wall_s += campaign.seconds(-7200, 7200)


def suspend_the_machine(campaign: Campaign) -> None:
    """Controller and cluster stand still for some time."""
    passed_s = campaign.seconds(10, 3600)
    campaign.now_s, campaign.wall_s = campaign.now_s + passed_s, campaign.wall_s + passed_s


def break_the_configuration(campaign: Campaign) -> None:
    """A reload is refused, which is reported until the file is valid."""
    campaign.daemon.broken = True
    assert not campaign.daemon.daemon.reload(by="SIGHUP").accepted
    campaign.live(campaign.seconds(1, 90))
    assert campaign.daemon.daemon.metrics().config_refused
    campaign.daemon.broken = False
    campaign.live(61)
    assert not campaign.daemon.daemon.metrics().config_refused


def pause(campaign: Campaign) -> None:
    """A pause ends at the planned time, even if the clock is set forward and the daemon restarted."""
    pause_s = campaign.seconds(30, 120)
    assert campaign.daemon.submit(Pause(float(pause_s))).accepted
    campaign.wall_s += 3600
    campaign.restart()
    campaign.live(pause_s - 2)
    assert campaign.daemon.phase is Phase.PAUSED
    campaign.live(3)
    assert campaign.daemon.phase is not Phase.PAUSED


def clone_the_machine(campaign: Campaign) -> None:
    """A clone of the machine governs nothing while the original runs."""
    with campaign.clone() as clone:
        for _ in range(campaign.seconds(3, 30)):
            campaign.live(1)
            clone.tick()
            clone.check_lease()
        assert clone.state()["held_by"]


EVENTS = (
    kill,
    crash_again_and_again,
    stop_and_start,
    fill_the_disk,
    free_the_disk,
    lose_the_plant,
    step_the_clock,
    suspend_the_machine,
    break_the_configuration,
    pause,
    clone_the_machine,
)


def run(
    directory: Path, seconds: int, seed: int, say: Callable[[str], object] = lambda _: None, *, quiet_max_s: int = 300
) -> int:
    """Run a campaign with up to `quiet_max_s` between events; returns the longest time until an isolation, s."""
    with Campaign(directory, seed) as campaign:
        ends_s, events = campaign.now_s + seconds, 0
        while campaign.now_s < ends_s or events < len(EVENTS):
            campaign.live(campaign.seconds(30, quiet_max_s))
            event = campaign.happen()
            campaign.protect(event)
            events += 1
            say(f"{event}: isolated within {campaign.slowest_s} s at most so far")
        campaign.settle()
        return campaign.slowest_s


def main() -> None:
    """Run a campaign, and print its duration."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        slowest_s = run(Path(directory), round(3600 * options.hours), options.seed, print)
    sys.stdout.write(f"nothing lost, every node back, protection back within {slowest_s} s (promised: {PROTECTED_S})\n")


if __name__ == "__main__":
    main()
