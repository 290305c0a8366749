"""If IACE holds back while users fail, its status and its messages have the real reason."""

import io
from dataclasses import replace

import pytest
from governed_fleet import SIZE, GoverningFleet
from rich.console import Console
from virtual_fleet import ServerFault, on_hosts

from controller.commands.screens.status import status
from controller.runtime.clock import SystemClock
from metrics.errors import PlantRefusedError
from metrics.observation import BalancerNote

SERVICES = ("api", "cart", "search", "shop")
ON_ONE_HOST = [f"{service}/web-1" for service in SERVICES]


@pytest.fixture
def start(tmp_path, monkeypatch, problem_clock):
    """Starts a daemon whose `bad` servers begin to fail now."""
    started = []

    def governed(bad, *arguments, **fleet):
        faults = [ServerFault(31, 999, "errors", bad, 0.9)]
        started.append(GoverningFleet(tmp_path, monkeypatch, *arguments, faults=faults, **fleet))
        started[0].clock = problem_clock
        return started[0].governing()

    yield governed
    started[0].die()
    started[0].lease.__exit__(None, None, None)


def reports(fleet):
    """What is reported about the state after some ticks, once that has lasted."""
    fleet.ticks(14)
    return [str(sample) for sample in fleet.clock.reports(fleet.daemon, 40)]


def screen(fleet):
    console = Console(file=io.StringIO(), width=500)
    console.print(status(fleet.daemon.state()))
    return console.file.getvalue()


@pytest.mark.parametrize("is_limited", [False, True])
def test_a_bad_host_is_one_report(start, is_limited):
    """It names the setting that keeps one of its servers in service."""
    fleet = start(ON_ONE_HOST, SERVICES, {"services": {"shop": {"isolation": {"quorum": 8 if is_limited else 3}}}})
    on_hosts(fleet.fleet, SIZE)
    (report,) = reports(fleet)
    for text in (report, screen(fleet)):
        assert "the host 10.0.0.1" in text
        assert ("shop/web-1 is still in service" in text and "isolation.quorum" in text) is is_limited


def test_no_trial_is_promised_for_a_server_that_waits_for_a_person(start):
    """That is known from the drain on, if its balancer would hide an operator's command."""
    fleet = start(["web-1"], hiding_takeover=["web-1"])
    fleet.ticks(20)
    assert "until you readmit it" in screen(fleet)
    assert "tries it again" not in screen(fleet)


def test_an_obstacle_is_not_called_a_mode(start):
    """The report has the balancer's own reason."""
    servers = [f"web-{number + 1}" for number in range(SIZE)]
    fleet = start(["web-1"], watched_only=servers, not_drainable=servers)
    (report,) = reports(fleet)
    assert ("too little is known of it" in report, "observes" in report) == (True, False)
    assert fleet.daemon.services()[0]["mode"] == "act"


def test_a_drain_that_keeps_failing_is_reported(start):
    """The alert is critical, and has the balancer's answer."""

    def refuse(*_, **__):
        raise PlantRefusedError("the drain", "Permission denied")

    fleet = start(["web-1"])
    fleet.fleet.isolate = refuse
    (report,) = reports(fleet)
    assert all(text in report for text in ("IaceIsolationBlocked", "Permission denied", "iace doctor"))


def test_a_server_that_one_balancer_still_uses_is_not_out_of_service(start):
    """The status has the balancer's note."""
    fleet = start([], held=[("web-1", 0)])
    observe = fleet.fleet.observe

    def partly_out(tick):
        notes = {"web-1": BalancerNote("it still gets requests from south", "Disable it there")}
        return replace(tick, fleet=tick.fleet.with_servers(serving=tick.fleet.servers.admitted, notes=notes))

    fleet.fleet.observe = lambda *_: list(map(partly_out, observe()))
    fleet.ticks(2)
    assert "web-1 is only partly out: it still gets requests from south" in screen(fleet)
    assert "out of service" not in screen(fleet)
    assert {service["out"] for service in fleet.daemon.services()} == {0}


def test_a_late_status_says_so(start, monkeypatch):
    """The daemon stays ready, and the next tick ends it."""
    fleet = start([])
    daemon = fleet.daemon
    daemon.connection.meter.scheduled(daemon.tick, 1.0, daemon.connection.clock)
    clock = [SystemClock().monotonic_s() + 1.0]
    monkeypatch.setattr(SystemClock, "monotonic_s", lambda _: clock[0])
    fleet.ticks(1)
    clock[0] += 5.0
    assert screen(fleet).startswith("This status is late: the latest measurements are 5 s old")
    assert daemon.not_ready() == []
    fleet.ticks(1)
    assert daemon.state()["outdated"] is None
