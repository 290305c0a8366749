"""`iace govern`, killed repeatedly while it acts on a busy plant, loses and repeats no action.

The plant is the reference server over HTTP with twenty ticks a second. It runs in this process, so that the test can
read all actions that it received. Half of the kills come right after an isolation has taken effect, before its answer
has been journaled: the restarted process then has an action in flight and must check its outcome. Others come while a
repair program runs.
"""

import os
import random
import re
import signal
import time
from collections import Counter
from contextlib import closing

import pytest
from failover_campaign import (
    NODES,
    SETTINGS,
    SIZE,
    TICK_S,
    BusyPlant,
    Campaign,
    await_repair,
    check_effects,
    check_limits,
    check_repairs,
    repair_settings,
)
from operations_campaign import PROTECTED_S, run as run_campaign

from controller.views.report.event_text import printable, sentence
from controller.views.report.plant_calendar import PlantCalendar
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from testbed.real.waiting import until
from testbed.repository import DOCS

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]

E = EventKind
TICK_S_CRASH_GOVERN = 0.05
LIVES = int(os.environ.get("CRASH_LIVES", "1"))  # `make crashes` has 16, with 208 kills
# In a life. More would ruin nodes, since each isolation costs one half of its money, and a poor one serves badly.
KILLS = 13 if LIVES > 1 else 7
WALL = "2030-01-01T00:00:00Z"
VERIFIED_WITHIN_S = 200.0  # what a kill has left unknown is given up after verify_s by the clock


class Life:
    """Consecutive processes over one data directory."""

    def __init__(self, start_iace, plant, data):
        self.data, self.epoch = data, 1
        self._start_iace, self._plant = start_iace, plant
        self.running = None
        journal = Journal(data / "govern" / "journal.db")
        passed = [Event(E.PHASE_PASSED, 0.0, {"phase": f"PHASE_{n}", "checks": {}}) for n in ("I", "II", "III")]
        journal.append([Event(E.RUN_STARTED, 0.0, {"epoch": 1}), *passed], epoch=1, wall_time=WALL)
        journal.close()

    def start(self):
        self.epoch += 1
        self.running = self._start_iace(
            *("govern", "--plant", "http", "--url", self._plant.url, "--interval", TICK_S_CRASH_GOVERN),
            *("--no-api", "--data-dir", self.data),
            env=SETTINGS | repair_settings(self.data),
        )
        self.until(lambda: f"epoch {self.epoch}, " in self.output())

    def until(self, reached):
        until(lambda: self.running.poll() is not None or reached(), self.output, VERIFIED_WITHIN_S)
        assert self.running.poll() is None, self.output()

    def kill(self):
        self.running.kill()
        assert self.running.finish().code == -signal.SIGKILL, self.output()

    def output(self):
        return (self.running.cwd / "stderr").read_text()

    def entries(self):
        with closing(Journal(self.data / "govern" / "journal.db", read_only=True)) as journal:
            return list(journal.entries())


# What the console says besides events: of phases and their checks, of the plant and its limits, and of the API.
SAID = re.compile(r"\[[^]]+\] ( |[A-Z_]+[:, ]|governing |the API answers |a tick is due |limit (broken|holds again): )")


def lines(entries):
    """The journal's events as printed on the console, where they appear once they are durable."""
    calendar, printed = PlantCalendar(), set()
    for entry in entries:
        calendar.add(entry.event, entry.wall_time)
        time_text = calendar.event_text(entry.event, entry.wall_time)
        printed.add(printable(f"[{time_text}] {sentence(entry.event, calendar.text)}"))
    return printed


@pytest.mark.parametrize("seed", range(11, 11 + LIVES))
def test_a_killed_daemon_repeats_and_loses_no_action(seed, start_qecs, start_iace, tmp_path):
    """No acknowledged event is lost, each key has one effect, and budgets and back-offs are respected."""
    rng = random.Random(seed)
    plant = BusyPlant(start_qecs(NODES, clusters=NODES // SIZE, interval_s=TICK_S_CRASH_GOVERN, live=True))
    life = Life(start_iace, plant, tmp_path / "data")
    acknowledged = []
    for number in range(KILLS):
        life.start()
        hashes = [entry.hash for entry in life.entries()]
        assert hashes[: len(acknowledged)] == acknowledged
        life.until(lambda: len(plant.complete()) >= 2)
        plant.isolated.clear()
        plant.break_node(rng)
        if number % 2:
            life.until(plant.isolated.is_set)
            time.sleep(rng.uniform(0.0, 0.02))
        elif number % 6 == 0:
            await_repair(life.data)
        else:
            time.sleep(rng.uniform(0.0, 2.0))
        acknowledged = [entry.hash for entry in life.entries()]
        life.kill()
        entries_after = life.entries()  # it was durable before it was printed, so it must survive the kill
        assert {line for line in life.output().splitlines() if not SAID.match(line)} <= lines(entries_after)

    life.start()
    life.until(lambda: len(plant.complete()) >= 2)
    faulty = plant.break_node(rng)
    life.until(lambda: any(f"{node} is isolated (verified)" in life.output() for node in faulty))
    life.running.send_signal(signal.SIGTERM)
    assert life.running.finish().code == 143
    plant.pause()
    entries = life.entries()
    assert [entry.hash for entry in entries][: len(acknowledged)] == acknowledged

    kinds = Counter(entry.event.kind for entry in entries)
    assert kinds[E.RESTARTED] == KILLS + 1
    assert kinds[E.ISOLATION_INTENDED] > KILLS / 2
    assert check_limits(entries) > 0
    check_effects(entries, plant)
    check_repairs(entries, life.data)


def test_governing_continues_after_every_failure(start_qecs, postgresql, tmp_path):
    """With each kind of fault no event is lost, each key has one effect, and budgets are kept."""
    plant = BusyPlant(start_qecs(NODES, clusters=NODES // SIZE, interval_s=TICK_S, live=True))
    with Campaign(plant, postgresql, tmp_path, seed=7) as campaign:
        for name in campaign.faults:  # `make failovers` has 300 rounds
            campaign.round(name)
        campaign.check()
    assert campaign.times_s.keys() == campaign.faults.keys()


def test_protection_is_back_after_every_event(tmp_path, monkeypatch):
    """After each event a bad node is isolated in time; no node stays out, and no acknowledged event is lost."""
    assert f"**IACE protects your service again within {PROTECTED_S} s**" in (DOCS / "operation.md").read_text(
        encoding="utf-8"
    )
    monkeypatch.chdir(tmp_path)
    assert run_campaign(tmp_path, 900, seed=1, quiet_max_s=60) <= PROTECTED_S
