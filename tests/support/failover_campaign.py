"""Kills and suspends controllers that share a journal, cuts off their database, and measures the time to fail over.

    python tests/support/failover_campaign.py --rounds 300

Two real `iace govern` processes lead a busy plant in turn, with a real PostgreSQL. After each fault one of them must
govern again; at the end, all actions on the plant must follow from the journal. Exits with 1 otherwise.
"""

import argparse
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from http.client import HTTPException
from pathlib import Path

from controller.runtime.leadership.election import Database
from controller.runtime.leadership.shared_journal import SharedJournal
from state.journal.records import DurableState, NodeStatus
from state.journal.replay import apply
from state.machine.event import EventKind
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy
from testbed.real.real_servers import PostgresqlServer, free_port
from testbed.real.relays import TcpRelay
from testbed.real.served import served_qecs
from testbed.real.waiting import until

TICK_S, LEASE_S, DEADLINE_S = 0.2, 3.0, 1.0
PLANT = "busy"
PHASES = ("GOVERNING", "ISOLATING", "HEALING", "SAFE_MODE")


class Controller:
    """Successive `iace govern` processes in one data directory, with a separate relay to the database.

    Attributes:
        headers: of requests to it; with a token as soon as it has one.
    """

    def __init__(self, name, plant, database, directory, lease_s=LEASE_S):
        self.name, self.port, self.relay = name, free_port(), TcpRelay(database.port)
        self.directory = directory / name
        self.directory.mkdir()
        self.process, self.headers = None, {}
        url = database.url.replace(f"port={database.port}", f"port={self.relay.port}")
        self._environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith("IACE_")},
            **SETTINGS,
            **repair_settings(directory),
            "IACE_JOURNAL__URL": url,
            "IACE_JOURNAL__NAME": PLANT,
            "IACE_JOURNAL__LEASE_S": str(lease_s),
            "IACE_JOURNAL__DEADLINE_S": str(DEADLINE_S),
            "IACE_API__PORT": str(self.port),
        }
        self._arguments = ["govern", "--plant", "http", "--url", plant.url, "--interval", str(TICK_S)]

    def start(self):
        with (self.directory / "output").open("ab") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "controller", *self._arguments],
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def stop(self):
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()

    def governs(self):
        """Whether it leads, and is connected to the plant."""
        state = self.state()
        return (
            bool(state.get("connected"))
            and not state["undecided"]
            and state["phase"] in ("GOVERNING", "ISOLATING", "HEALING", "SAFE_MODE")
        )

    def ready(self):
        """Whether it governs, or could take over."""
        try:
            with self.ask("/readyz"):
                return True
        except OSError, HTTPException:
            return False

    def state(self):
        try:
            with self.ask("/api/control/state") as answer:
                return json.load(answer)["data"]
        except OSError, ValueError, HTTPException:  # the last: it was killed while it answered
            return {}

    def ask(self, route):
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{route}", headers=self.headers)
        return urllib.request.urlopen(request, timeout=10)

    def output(self):
        return (self.directory / "output").read_text()


class Campaign:
    """Rounds of faults against two controllers of one plant.

    A fault returns its start and, if it has already waited for it, the time at which a controller governed again.

    Attributes:
        times_s: seconds from each fault until a controller governed again, by kind of fault.
    """

    def __init__(self, plant, database, directory, seed):
        self.plant, self.database = plant, database
        self.controllers = [Controller(name, plant, database, Path(directory)) for name in ("a", "b")]
        self.times_s = defaultdict(list)
        self._directory = Path(directory)
        self._rng, self._known = random.Random(seed), []
        self.faults = {
            "killed": self.kill,
            "killed while an isolation was under way": self.kill_acting,
            "killed while a repair was under way": self.kill_repairing,
            "halted until its lease has expired": self.halt,
            "cut off from the database": self.cut_off,
            "the database restarts": self.restart_database,
            "the database is away for 6 s": self.lose_database,
        }

    def __enter__(self):
        self._stack = ExitStack()
        for controller in self.controllers:
            self._stack.enter_context(controller.relay)
            self._stack.callback(controller.stop)
            controller.start()
        self.leader()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def round(self, fault):
        """Cause a fault, and wait until a controller governs."""
        self.plant.break_node(self._rng) if len(self.plant.complete()) >= 2 else None
        time.sleep(self._rng.uniform(0.0, 1.0))
        self._acknowledged()
        self._both_ready()
        began_s, governed_s = self.faults[fault](self.leader())
        self.leader()
        self.times_s[fault].append((governed_s or time.monotonic()) - began_s)
        for controller in self.controllers:
            controller.relay.heal()
            if controller.process.poll() is not None:
                controller.start()
        self._acknowledged()

    def leader(self):
        """The controller that governs; waits until both controllers know it."""

        def only_leader():
            governing = [controller for controller in self.controllers if controller.governs()]
            return governing[0] if len(governing) == 1 else None

        return until(only_leader, self._outputs)

    def _both_ready(self):
        """Wait until one governs and the other one could take over."""
        until(lambda: all(controller.ready() for controller in self.controllers), self._outputs)

    def _outputs(self):
        return "\n".join(controller.output()[-2000:] for controller in self.controllers)

    def entries(self):
        with closing(SharedJournal(Database(self.database.url, 10.0), PLANT)) as journal:
            return list(journal.entries())

    def check(self):
        """Check that every action is journaled and within the limits; returns the entries."""
        for controller in self.controllers:
            controller.stop()
        self.plant.pause()
        self._acknowledged()
        entries = self.entries()
        check_limits(entries)
        check_effects(entries, self.plant)
        check_repairs(entries, self._directory)
        epochs = [entry.epoch for entry in entries]
        assert epochs == sorted(epochs)
        return entries

    def _acknowledged(self):
        """Check that no entry of the journal has disappeared."""
        hashes = [entry.hash for entry in self.entries()]
        assert hashes[: len(self._known)] == self._known, "acknowledged events are gone"
        self._known = hashes

    def kill(self, leader):
        leader.process.kill()
        leader.process.wait()
        return time.monotonic(), None

    def kill_acting(self, leader):
        self.plant.isolated.clear()
        self.plant.isolated.wait(10.0)  # where nothing can be isolated at the moment it is a kill like the others
        return self.kill(leader)

    def kill_repairing(self, leader):
        await_repair(self._directory)
        return self.kill(leader)

    def halt(self, leader):
        leader.process.send_signal(signal.SIGSTOP)
        times_s = self._until_another_governs(leader)
        leader.process.send_signal(signal.SIGCONT)
        return times_s

    def cut_off(self, leader):
        leader.relay.cut()
        return self._until_another_governs(leader)

    def restart_database(self, _leader):
        self.database.halt("fast")
        self.database.start()
        return time.monotonic(), None

    def lose_database(self, _leader):
        self.database.halt()
        time.sleep(6.0)
        self.database.start()
        return time.monotonic(), None

    def _until_another_governs(self, leader):
        """Return when the time without a leader began and ended, by the monotonic clock."""
        began_s = time.monotonic()
        other = next(item for item in self.controllers if item is not leader)
        until(other.governs, self._outputs)
        return began_s, time.monotonic()

    def table(self):
        """The results as a Markdown table."""
        lines = ["| fault | rounds | governed again after (median, longest) |", "|---|---|---|"]
        for fault, times_s in self.times_s.items():
            lines.append(f"| {fault} | {len(times_s)} | {statistics.median(times_s):.1f} s, {max(times_s):.1f} s |")
        return "\n".join(lines)


E = EventKind
NODES, SIZE = 24, 6  # in four clusters
NUMBERS = {"backoff_base_s": 20.0, "probation_ticks": 20, "flap_offences": 50, "verify_s": 120.0}
SETTINGS = {f"IACE_ISOLATION__{name.upper()}": str(value) for name, value in NUMBERS.items()}
INTENTS = {
    E.ISOLATION_INTENDED,
    E.RENEWAL_INTENDED,
    E.RESTORATION_INTENDED,
    E.TRIAL_STARTED,
    E.TRIAL_STEERED,
    E.ROLLBACK_INTENDED,
}


REPAIR = "import sys, time; print(sys.argv[2], file=open(sys.argv[1], 'a'), flush=True); time.sleep(0.5)"


def repair_settings(directory):
    """The environment with which a controller repairs nodes, by a program that only notes its calls."""
    (directory / "repairs").touch()
    command = json.dumps([sys.executable, "-S", "-c", REPAIR, str(directory / "repairs")])
    settings = {"COMMAND": command, "TIMEOUT_S": "2", "WARM_UP_S": "5", "SERVICE_PER_HOUR": "1000"}
    return {f"IACE_REPAIR__{name}": value for name, value in settings.items()}


def await_repair(directory, timeout_s=8.0):
    """Wait until a repair program has just begun; where none is due, the kill that follows is like the others."""
    before, deadline = (directory / "repairs").read_text(), time.monotonic() + timeout_s
    while (directory / "repairs").read_text() == before and time.monotonic() < deadline:
        time.sleep(0.02)


def check_repairs(entries, directory):
    """Check that each repair program was journaled, ran once at most, alone, and only while its node was isolated."""
    intended, state = Counter(), DurableState(PhaseMachine(daemon=True))
    for entry in entries:
        node = entry.event.data.get("node")
        if entry.event.kind is E.REPAIR_PROGRAM_INTENDED:
            assert state.status_of(node) is NodeStatus.ISOLATED
            assert (state.under_repair(), state.repairs[node].failed_steps) == ({node}, 0)
            intended[node] += 1
        elif entry.event.kind is E.RESTORATION_INTENDED:
            assert node not in state.under_repair()
        apply(state, entry.event)
    calls = Counter((directory / "repairs").read_text().split())
    assert calls
    assert calls <= intended


class BusyPlant:
    """A served cluster that records all actions.

    Attributes:
        url: where it answers.
        effects: how often the write of each idempotency key took effect.
        out_max: the most nodes that were ever out, of all and of one cluster.
        isolated: set when an isolation takes effect.
    """

    def __init__(self, served):
        self._host, self.url = served.host, served.url
        self.effects, self.out_max = Counter(), (0, 0)
        self.isolated = threading.Event()
        self._faults, self._illnesses = itertools.count(1), Counter()
        once = served.host.gate.once

        def remembered(key, epoch, content, act):
            def counted():
                answer = act()
                self.effects[key] += 1
                if content[0] == "isolate":
                    self._count_out()
                    if "isolate-" in key:  # a renewal isolates no further node
                        self.isolated.set()
                return answer

            return once(key, epoch, content, counted)

        served.host.gate.once = remembered

    def break_node(self, rng):
        """End the current faults and make one node in each of two complete clusters byzantine; return their names."""
        nodes = [self._next_of(cluster, rng) for cluster in rng.sample(self.complete(), 2)]
        self._illnesses.update(nodes)
        with self._host.lock:
            number = next(self._faults)
            self._host.cluster.clear(f"bad-{number - 1}")
            self._host.cluster.inject(fault_type(f"bad-{number}", "byzantine", nodes=tuple(nodes)))
        return nodes

    def pause(self):
        """Stop its time, so that no isolation reaches its time limit while the journal is compared with the plant."""
        self._host.interval_s = 3600.0

    def _next_of(self, cluster, rng):
        """One of the nodes of a cluster that have failed least often."""
        nodes = [f"node-{number:04d}" for number in range(SIZE * cluster, SIZE * (cluster + 1))]
        least = min(self._illnesses[node] for node in nodes)
        return rng.choice([node for node in nodes if self._illnesses[node] == least])

    def complete(self):
        """The clusters without an isolated node."""
        hit = {int(node.removeprefix("node-")) // SIZE for node in self.out()}
        return sorted(set(range(NODES // SIZE)) - hit)

    def out(self):
        with self._host.lock:
            return set(self._host.cluster.isolated())

    def _count_out(self):
        isolated = [int(node.removeprefix("node-")) for node in self._host.cluster.isolated()]
        in_one = max(Counter(node // SIZE for node in isolated).values())
        self.out_max = (max(self.out_max[0], len(isolated)), max(self.out_max[1], in_one))


def fault_type(name, kind, **options):
    from qecs.faults import Fault  # noqa: PLC0415 - the governed system is for this test's own plant alone

    return Fault(name, kind, **options)


def check_limits(entries):
    """Check back-offs and the rate limit across all restarts.

    Returns the number of restored nodes.
    """
    policy, state, served = IsolationPolicy(**NUMBERS), DurableState(PhaseMachine(daemon=True)), 0
    for entry in entries:
        data = entry.event.data
        record = state.nodes.get(data.get("node"))
        if entry.event.kind is E.ISOLATION_INTENDED:
            assert data["offence"] == (record.offences if record else 0) + 1
            assert data["backoff_s"] == policy.backoff_s(data["node"], data["offence"])
            tokens = policy.tokens(state.tokens, entry.event.at_s - state.tokens_at_s, NODES)
            assert data["tokens"] == tokens - 1 >= 0
        elif entry.event.kind is E.RESTORATION_INTENDED:
            repair = state.repairs.get(data["node"])
            is_repaired = repair is not None and repair.ends_isolation(record.isolated_s)
            assert is_repaired or entry.event.at_s - record.isolated_s >= record.backoff_s
            served += 1
        apply(state, entry.event)
    return served


def check_effects(entries, plant):
    """Check that each action was intended first, done once and within the budgets, and that no isolation is unknown."""
    assert {key: count for key, count in plant.effects.items() if count != 1} == {}
    intended = {entry.event.data["key"] for entry in entries if entry.event.kind in INTENTS}
    # A new leader also claims its epoch; the intent of that is the event with which it took up governing.
    epochs = (entry.event.data["epoch"] for entry in entries if entry.event.kind in (E.RUN_STARTED, E.RESTARTED))
    intended |= {f"{epoch}/claim" for epoch in epochs}
    intended |= {f"{key}/keep" for key in intended if key.startswith("apply-")}  # makes a kept trial permanent
    assert {key.partition("/")[2] for key in plant.effects} <= intended
    assert plant.out_max[0] <= 7  # 30 % of 24
    assert plant.out_max[1] <= 2  # a third of 6
    state = DurableState(PhaseMachine(daemon=True))
    for entry in entries:
        apply(state, entry.event)
    assert plant.out() <= state.out_of_service()
    in_flight = {intent.node for intent in state.intents.values()}
    isolated = {node for node, record in state.nodes.items() if state.is_isolated(node)}
    assert isolated - in_flight <= plant.out()


def main():
    parser = argparse.ArgumentParser(description="faults against two controllers that share a journal")
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="iace-failovers-"))
        database = stack.enter_context(PostgresqlServer())
        served = stack.enter_context(served_qecs(NODES, clusters=NODES // SIZE, interval_s=TICK_S, live=True))
        campaign = stack.enter_context(Campaign(BusyPlant(served), database, directory, options.seed))
        names = list(campaign.faults)
        for number in range(options.rounds):
            campaign.round(names[number % len(names)])
            sys.stderr.write(f"\r{number + 1} of {options.rounds} rounds")
        entries = campaign.check()
        sys.stdout.write(
            f"\n{campaign.table()}\n\n{len(entries)} events, {len(campaign.plant.effects)} effects at the plant: "
            "none lost, none without an intent, none twice, none under a stale epoch\n"
        )
        assert any(entry.event.kind is EventKind.ISOLATION_INTENDED for entry in entries)


if __name__ == "__main__":
    main()
