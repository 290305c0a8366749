"""Counts the daemon's queries and work for each scrape, so that a step in its cost shows without a clock.

Each limit is about 15 % above the present count. If a change needs more, measure the daemon's CPU time before you raise
the limit.
"""

import gzip
import itertools
import re
import sys
import threading
from pathlib import Path
from typing import NamedTuple

import pytest
from governed_fleet import SIZE, GoverningFleet
from steady_estate import SCRAPE_S, SteadyEstate
from virtual_fleet import ServerFault

import controller
from testbed.real.waiting import until

QUERIES_MAX, LINES_MAX = 17, 51_000  # in one scrape interval
BYTES_A_SERVER_MAX, LINES_A_SERVER_MAX = 1250, 90  # more for each further healthy server

SERVICES = (12, 36)  # of ten servers; both have more than the hundred servers that get their own metrics
SECONDS = 60  # everything that is done regularly happens in this time
PACKAGES = tuple(str(Path(controller.__file__).parents[1] / name) for name in ("controller", "metrics", "state"))
THREADS = ("MainThread", "iace-plant", "iace-prometheus")  # the others write files, at their own pace


class Cost(NamedTuple):
    """The work of the daemon in one scrape interval."""

    queries: float
    received_bytes: float
    lines: float  # of IACE's Python code that were run; each turn of a loop counts again


class LineCounter:
    """A function for `sys.settrace` that counts lines while `counts` is set."""

    def __init__(self):
        self.counts, self.numbers = False, itertools.count()  # which threads can share

    def __call__(self, frame, _event, _argument):
        is_ours = self.counts and frame.f_code.co_filename.startswith(PACKAGES)
        return self._line if is_ours and threading.current_thread().name.startswith(THREADS) else None

    def _line(self, _frame, event, _argument):
        if event == "line":
            next(self.numbers)
        return self._line


def measured(directory, services, failing):
    """The cost of governing so many services, of which the first ones have a server that fails."""
    counter, tracers = LineCounter(), (sys.gettrace(), threading.gettrace())
    with pytest.MonkeyPatch.context() as monkeypatch:
        threading.settrace(counter)
        estate = SteadyEstate(directory, monkeypatch, services)
        try:
            estate.run(4 * SCRAPE_S)
            estate.fail(estate.names[: 10 * failing : 10])
            estate.run(4 * SCRAPE_S)
            assert estate.daemon.state()["out"] == failing
            estate.queries, estate.received, counter.counts = [], 0, True
            sys.settrace(counter)
            estate.run(SECONDS)
        finally:
            counter.counts = False
            sys.settrace(tracers[0])
            threading.settrace(tracers[1])
            estate.close()
    queries = sum(query != "time()" for query in estate.queries)
    return Cost(*(count * SCRAPE_S / SECONDS for count in (queries, estate.received, next(counter.numbers))))


def test_healthy_servers_cost_little(tmp_path):
    """A further healthy server adds no query, and few bytes and lines, also while others are bad and isolated."""
    small, large = (measured(tmp_path / str(services), services, failing=2) for services in SERVICES)
    added = Cost(*((more - less) / (10 * (SERVICES[1] - SERVICES[0])) for less, more in zip(small, large, strict=True)))
    assert large.queries <= QUERIES_MAX
    assert small.lines <= LINES_MAX
    assert added.received_bytes <= BYTES_A_SERVER_MAX
    assert added.lines <= LINES_A_SERVER_MAX


def lines_in_an_outage(directory, services):
    """The lines of a tick and of a status, while all servers of so many services fail."""
    names, counter, tracer = [f"shop{number}" for number in range(services)], LineCounter(), sys.gettrace()
    servers = [f"{name}/web-{number + 1}" for name in names for number in range(SIZE)]
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 0.0)  # which is real time
        fleet = GoverningFleet(directory, monkeypatch, names, faults=[ServerFault(15, 900, "errors", servers, 0.9)])
        try:
            fleet.governing()
            counter.counts = True
            sys.settrace(counter)
            fleet.ticks(1)
            assert len(fleet.daemon.state()["problems"]) >= services
        finally:
            sys.settrace(tracer)
            fleet.die()
            fleet.lease.__exit__(None, None, None)
    return next(counter.numbers)


@pytest.mark.proof
def test_a_shared_outage_costs_the_same_for_each_service(tmp_path):
    """Four times the services take at most four times the work: none examines the failures of the others."""
    few, many = (lines_in_an_outage(tmp_path / str(services), services) for services in (15, 60))
    assert many <= 4 * few


def test_an_incident_has_only_its_own_service(tmp_path, monkeypatch):
    """The file with the counts before a decision does not grow with the number of other services."""
    estate = SteadyEstate(tmp_path, monkeypatch, services=3)
    try:
        estate.run(4 * SCRAPE_S)
        estate.fail(["s0001-0"])
        estate.run(4 * SCRAPE_S)
        until(lambda: any(tmp_path.rglob("*.json.gz")))
    finally:
        estate.close()
    content = gzip.decompress(min(tmp_path.rglob("*.json.gz")).read_bytes()).decode()
    assert set(re.findall(r"s000\d", content)) == {"s0001"}
