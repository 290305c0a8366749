"""One fleet of a `FleetStack`, governed by IACE, and methods to inspect both.

HAProxy shows which servers are out of service, and IACE's journal which ones were ever isolated, and why.
"""

import json
import re
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, Self

import pytest
from disturbed_runs import IS_REPEATED
from virtual_fleet import VirtualFleet

from controller.config import loader as configuration
from controller.loop.lifecycle import plant_connection
from controller.runtime.clock import SystemClock
from controller.runtime.data_dir import journal_path
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from testbed.real.fleet_governor import iace_govern, iace_run
from testbed.real.fleet_servers import HEALTHY, Fault
from testbed.real.fleet_stack import (
    FleetStack,
)
from testbed.real.governing import Governing
from testbed.real.relays import SocketRelay

PATIENCE_S = 180.0  # for what takes 4 to 30 s on an idle machine
READY_S = 180.0
LOOK_EVERY_S = 0.2
# IACE begins soon, and a node is back soon. The deadlines are for a machine that is busy with all of these processes.
SETTINGS = {
    "schedule.persistence_ticks": 10,
    "isolation.backoff_base_s": 10,
    "isolation.probation_ticks": 5,
    "plant.deadline_s": 10,
    "plant.connect_s": 30,
}


class GovernedFleet:
    """A fleet, and an IACE for it that can be started, killed and started again; it is ended at the end of `with`.

    Args:
        stack: that the fleet belongs to.
        name: of the fleet.
        directory: for IACE's configuration and files.
        more: further lines of the configuration, which begin in the table of the balancer.
        settings: further settings of `iace govern`, such as `isolation__backoff_base_s=30`.

    Attributes:
        name: of the fleet.
        servers: their names.
        iace: the process of `iace govern`.
        relay: stands between IACE and HAProxy.
    """

    def __init__(self, stack: FleetStack, name: str, directory: Path, more: str = "", **settings: object) -> None:
        self.name = name
        self.servers = list(stack.addresses[name])
        self._stack = stack
        directory.mkdir()
        self.relay = SocketRelay(directory / "relay.sock", stack.socket)
        self._config = stack.write_config(name, directory / "iace.toml", more, socket=self.relay.path)
        self._data = directory / "iace" / "data"
        self.iace = iace_govern(self._config, stack.seconds, _with_defaults(settings))

    def __enter__(self) -> Self:
        self.relay.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self.iace.stop()
        self.relay.__exit__(*error)

    def govern(self) -> None:
        """Start IACE, and wait until it governs."""
        self.iace.start(READY_S)

    def run(self, *options: str, **settings: object) -> tuple[int, dict]:
        """Run `iace run` on this fleet, and return its exit code and report."""
        ended = iace_run(self._config, READY_S + PATIENCE_S, _with_defaults(settings), *options)
        return ended.returncode, json.loads(ended.stdout) if ended.stdout else {"output": ended.stderr}

    def suffer(self, fault: Fault, server: str | None = None) -> None:
        """Inject a fault into a server, or into all of them."""
        self._stack.suffer(fault, self.name, server)

    def recover(self) -> None:
        """Make all servers healthy."""
        self.suffer(HEALTHY)

    def set_state(self, server: str, state: str) -> None:
        """Set the state of a server by hand: "ready", "drain" or "maint"."""
        answer = self._stack.ask_haproxy(f"set server {self.name}/{server} state {state}")
        assert answer == "", answer

    def weight(self, server: str) -> int:
        """The current weight of a server in HAProxy; 100 is configured."""
        return int(self._stack.ask_haproxy(f"get weight {self.name}/{server}").split()[0])

    def weights_set(self, server: str) -> list[str]:
        """The weights that IACE has given a server, in order."""
        pattern = rf"set server {self.name}/{server} weight (\S+)"
        return [weight for command in self.relay.commands for weight in re.findall(pattern, command)]

    def states(self) -> dict[str, str]:
        """The servers that HAProxy was set to keep out of service: "drain" or "maint"."""
        return self._stack.kept_out(self.name)

    def until(self, reached: Callable[[], object], condition: str) -> None:
        """Wait for a condition; on a timeout, fail with a report of what has happened."""
        ends_s = time.monotonic() + PATIENCE_S
        while not reached():
            assert not self.iace.has_failed, f"{self.name}: IACE has ended: {self.output()}"
            assert time.monotonic() < ends_s, f"{self.name}: not {condition} within {PATIENCE_S:.0f} s: {self.output()}"
            time.sleep(LOOK_EVERY_S)

    def until_judged(self, ticks: int) -> None:
        """Wait for some ticks of IACE, to check that an event does not happen."""
        until_tick = self._ticks() + ticks
        time.sleep(ticks)  # a tick takes a second, and each look at the metrics takes processor time
        self.until(lambda: self._ticks() >= until_tick, f"{ticks} ticks further")

    def _ticks(self) -> int:
        url = re.findall(r"the API answers at (\S+)", (self._data.parent / "output").read_text(encoding="utf-8"))[-1]
        with urllib.request.urlopen(f"{url}/metrics", timeout=60) as answer:
            return int(re.search(rb"^iace_tick_duration_seconds_count (\d+)", answer.read(), re.MULTILINE)[1])

    def until_out(self, *servers: str) -> None:
        """Wait until exactly these servers are drained and all others are in service."""
        self.until(lambda: self.states() == dict.fromkeys(servers, "drain"), f"{', '.join(servers) or 'no server'} out")

    def until_event(self, kind: EventKind, count: int = 1) -> None:
        """Wait until the journal has so many events of this kind."""
        self.until(lambda: len(self.events(kind)) >= count, kind)

    def events(self, *kinds: EventKind) -> list[Event]:
        """The journaled events of these kinds."""
        journal = Journal(journal_path(self._data, "govern"), read_only=True)
        try:
            return [entry.event for entry in journal.entries() if entry.event.kind in kinds]
        finally:
            journal.close()

    def failed_actions(self) -> list[Event]:
        """The drains and readmissions that have failed, and that the daemon retries."""
        return [event for event in self.events(EventKind.ACTION_ABANDONED) if event.data.get("failed")]

    def isolated(self) -> list[str]:
        """All servers that IACE ever decided to isolate, in order."""
        return [str(event.data["node"]) for event in self.events(EventKind.ISOLATION_INTENDED)]

    def output(self) -> str:
        """A report for a failing test: the journal, the servers out of service, and the latest output of IACE."""
        events = [f"{event.at_s:.0f} {event.kind} {dict(event.data)}" for event in self.events(*EventKind)]
        return "\n".join([f"out: {self.states()}", *events[-40:], self.iace.output()])


def _with_defaults(settings: dict[str, object]) -> dict[str, object]:
    """`SETTINGS` with these changes."""
    return SETTINGS | {name.replace("__", "."): value for name, value in settings.items()}


SIGNALS = {
    "errors": {"bad": 'answers_total{code="5xx"}', "of": "answers_total"},
    "slow": {"histogram": "took_seconds"},
}
SIZE = 8  # servers of each service
STEP_MAX_S = 0.3


class _Clock(SystemClock):
    """The daemon's clock for a fleet that has its own time."""

    def advance_to(self, _now_s):
        """Does nothing, since the real clock is used."""


class PatientClock:
    """The monotonic clock, but a delay of the test counts for `STEP_MAX_S` at most.

    On a busy machine the evidence would otherwise be too old for an action.
    """

    def __init__(self):
        self._real_s = self._now_s = time.monotonic()

    def now_s(self):
        """The time, s."""
        before_s, self._real_s = self._real_s, time.monotonic()
        self._now_s += min(self._real_s - before_s, STEP_MAX_S)
        return self._now_s


class NamedFleet(VirtualFleet):
    """Its servers are called by their services: shop/web-1 to shop/web-8 where they have eight, or `nodes`."""

    def __init__(self, names, size=SIZE, nodes=(), **fleet):
        super().__init__(_Clock(), names, size, services=len(names) > 1, **fleet)
        prefixes = [f"{name}/" if len(names) > 1 else "" for name in names for _ in range(size)]
        nodes = nodes or tuple(f"{prefix}web-{number % size + 1}" for number, prefix in enumerate(prefixes))
        old = self._topology
        self._topology = type(old)(nodes, old.clusters, old.cluster_of, old.services, old.service_of)

    def follow_naming(self, naming):
        """Call a single service as its balancer does."""
        if len(self._topology.services) == 1:
            self._topology = self._topology.as_single_service(naming)


class GoverningFleet(Governing):
    """A daemon that governs services.

    Args:
        directory: for its files.
        monkeypatch: puts the fleet in the place of Prometheus, and replaces the clock.
        names: of the services.
        settings: what is configured, by section.
        fleet: what goes wrong, see `VirtualFleet`.
    """

    def __init__(self, directory, monkeypatch, names=("shop",), settings=None, **fleet):
        self.settings = {
            "plant": {"kind": "fleet", "url": "http://127.0.0.1:9"},
            "fleet": {"signals": SIGNALS, "quiet_check_s": 0},
            **(settings or {}),
        }
        clock = PatientClock()
        monkeypatch.setattr(SystemClock, "monotonic_s", lambda _clock: clock.now_s())
        self.fleet = NamedFleet(list(names), **fleet)
        self.fleet.follow_naming(self.load().fleet.naming)
        monkeypatch.setattr(plant_connection, "make_plant", lambda *_, **__: self.fleet)
        monkeypatch.setattr(plant_connection, "make_lease_keeper", lambda *_: None)
        super().__init__(directory)

    def load(self):
        return configuration.load(None, self.settings)


Test = Callable[[Any], None]


class SideBySide:
    """The tests of one module that run in parallel."""

    def __init__(self) -> None:
        self._tests: dict[str, Test] = {}
        self._running: Mapping[str, Future[None]] = {}

    def test(self, test: Test) -> Callable[..., None]:
        """Start this test together with the others; if it is repeated, it runs alone."""
        name = test.__name__
        self._tests[name] = test

        def waits(request: pytest.FixtureRequest) -> None:
            if request.node.stash.get(IS_REPEATED, default=False):
                wait(self._running.values())
                with request.getfixturevalue("start_tests")([name]) as running:
                    running[name].result()
            else:
                request.getfixturevalue("running")[name].result()

        waits.__name__, waits.__doc__ = name, test.__doc__
        return waits

    def selected(self, session: pytest.Session) -> list[str]:
        """The names of the selected tests, in order."""
        selected_names = {item.name for item in session.items}
        return [name for name in self._tests if name in selected_names]

    @contextmanager
    def begin(self, arguments: Mapping[str, AbstractContextManager[Any]]) -> Iterator[Mapping[str, Future[None]]]:
        """Start the tests in `arguments`, each with its context manager; at the end wait for all of them."""

        def run(name: str) -> None:
            with arguments[name] as argument:
                self._tests[name](argument)

        with ThreadPoolExecutor(max(1, len(arguments))) as threads:
            self._running = {name: threads.submit(run, name) for name in arguments}
            yield self._running
