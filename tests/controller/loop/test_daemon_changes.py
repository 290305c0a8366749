"""What the daemon says about changes behind a simulated HAProxy, and when it pages. Time is virtual."""

import re

import pytest

from state.action import StartDeployment
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.queueing_servers import HEALTHY, Fault, idle
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import VirtualDaemon, virtual_machine

NAMES = ("web1", "web2", "web3")
GREEN = ("green1", "green2", "green3")
REFUSES = Fault(refuses=True)
STOPPED = Fault(refuses=True, is_down=True)
FAILS = Fault(errors=0.3)


class Site:
    """The backend `shop` with three servers, and its IACE."""

    def __init__(self, data_dir):
        self.second = 0
        self.servers = Backends(idle(20, servers=3, rate=4.0, length_s=1600.0, faulty=0), "shop")
        self.balancer = RuntimeApi([self.servers])
        self.messages = []
        self._data_dir = data_dir
        self._daemon = None

    @property
    def port(self):
        return self._daemon.port

    def start(self):
        self._daemon = VirtualDaemon(self._data_dir, {}).__enter__()

    def stop(self):
        self._daemon.__exit__()

    def govern(self, seconds, reload_every=0):
        for _ in range(seconds):
            self.second += 1
            if reload_every and self.second % reload_every == 0:
                self.servers.advance_to(self.second - 0.5)
                self.balancer.reload(has_state_file=False)
            self.servers.advance_to(float(self.second))
            self._daemon.run_jobs(self.second)

    def restart_in_turn(self, afterwards=HEALTHY, *, is_abrupt):
        """After an abrupt stop, a server gets requests until its health check has failed."""
        for name in NAMES:
            self.servers.suffer(REFUSES if is_abrupt else STOPPED, name)
            self.govern(4)
            self.servers.suffer(STOPPED, name)
            self.govern(5)
            self.servers.suffer(afterwards, name)
            self.govern(5)

    def switch_to_green(self, fault=HEALTHY):
        for name in GREEN:
            self.servers.add_server(name, "green", fault)
        self.govern(10)
        self.servers.live_backend = "green"

    def service(self, name="shop"):
        return next(service for service in self.port.services() if service["service"] == name)

    def changes(self):
        changes = self.port.connection.governor.status().changes
        return [(service, change.kind.value) for service in sorted(changes) for change in changes[service]]

    def pages(self):
        problems = (message for message in self.messages if message.fields["status"] == "problem")
        return [message.text for message in problems if message.fields["severity"] == "critical"]


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with virtual_machine(lambda: site.second, site.balancer, site.messages.append):
        site.start()
        site.govern(30)
        yield site
        site.stop()


@pytest.mark.parametrize("is_announced", [False, True])
def test_errors_during_restarts_name_the_stopped_servers(site, is_announced):
    """The advice is neither a rollback nor a search for a shared cause."""
    if is_announced:
        site.port.command(StartDeployment("shop", 600.0), by="pipeline", reason="a release", key=None)
    site.restart_in_turn(is_abrupt=True)
    site.restart_in_turn(is_abrupt=True)
    assert "web1, web2, web3 went down" in site.service()["problem"]
    problems = [message.text for message in site.messages if message.fields["status"] == "problem"]
    assert problems
    for text in problems:
        assert ("went down" in text, "roll" in text, "share" in text) == (True, False, False)


def test_a_bad_release_is_named_also_after_a_restart_of_iace(site):
    site.restart_in_turn(FAILS, is_abrupt=False)
    site.govern(60)
    assert "since a rolling restart at 00:00 UTC" in site.service()["problem"]
    (change,) = site.service()["changes"]
    assert change["text"] == "web1, web2, web3 were restarted between 2026-01-07 00:00:31Z and 00:01:08Z"
    assert any("a rolling restart" in page.partition("\n")[0] and "roll it back" in page for page in site.pages())
    site.stop()
    site.start()
    site.govern(40)
    assert "since a rolling restart at 00:00 UTC" in site.service()["problem"]
    problems = site.port.state()["problems"]
    assert {change["kind"] for problem in problems for change in problem["service_changes"]} == {"restarted"}
    # What an operator tries against the problem is not its cause.
    site.port.command(StartDeployment("shop", 600.0), by="pipeline", reason="a fix", key=None)
    site.govern(5)
    assert site.changes()[-1] == ("shop", "deployment_announced")
    assert "announced" not in site.service()["problem"]


def test_the_idle_colour_is_an_outage_only_once_it_gets_requests(site):
    """That also holds through reloads."""
    site.switch_to_green()
    site.govern(30)
    site.servers.suffer(STOPPED, *NAMES)
    site.govern(130, reload_every=20)
    state = site.port.state()
    assert (site.service()["problem"], site.service()["is_healthy"]) == (None, False)
    assert (site.messages, site.port.metrics().problems, state["idle_services"]) == ([], (), ["shop"])
    assert [problem["alert"] for problem in state["problems"] if problem["severity"] == "critical"] == []
    assert site.changes() == [("green", "requests_came"), ("shop", "requests_left"), ("shop", "went_down")]
    site.servers.live_backend = "shop"
    site.govern(70)
    (page,) = site.pages()
    assert "the requests moved here from green" in page
    assert [sample.alert for sample in site.port.metrics().problems] == ["IaceOutage"]


@pytest.mark.proof
def test_lasting_slowness_names_the_release(site):
    site.govern(900)
    site.restart_in_turn(Fault(late_s=0.4), is_abrupt=False)
    site.govern(600)
    problem = site.service()["problem"]
    assert re.match(r"it takes 4\d\d ms instead of 2\d ms, since a rolling restart at 00:15 UTC", problem), problem


def test_a_backend_that_stops_in_use_is_an_outage_although_its_requests_move(site):
    """A rule with `nbsrv` sends them to an error page."""
    site.servers.add_server("sorry1", "sorry", HEALTHY)
    site.servers.suffer(STOPPED, *NAMES)
    site.servers.live_backend = "sorry"
    site.govern(50)
    site.stop()
    site.start()
    site.govern(30)
    assert (len(site.pages()), site.service()["alert"]) == (1, "IaceOutage")


def test_a_bad_server_names_its_restart(site):
    site.servers.suffer(STOPPED, "web1")
    site.govern(10)
    site.servers.suffer(Fault(errors=0.6), "web1")
    site.govern(30)
    assert site.messages[0].lines[0].endswith(", since web1 was restarted at 00:00 UTC")
    assert [change["kind"] for change in site.service()["changes"]] == ["restarted"]


def test_a_bad_colour_names_the_switch(site):
    site.switch_to_green(FAILS)
    site.govern(50)
    assert "move the requests back" in site.service("green")["to_do"]
    assert "the requests moved here from shop" in site.pages()[0]


def test_routine_pages_nobody_and_is_in_the_log(site, monkeypatch):
    """A release, autoscaling, and servers that are down while the rest cope."""
    lines = []
    monkeypatch.setattr("controller.views.report.progress.RunConsole.say", lambda _, line: lines.append(line))
    site.servers.suffer(STOPPED, "web1", "web2")
    site.govern(60)
    site.servers.suffer(HEALTHY, "web1", "web2")
    site.servers.add_server("web4", "shop", HEALTHY)
    site.govern(20)
    site.servers.set_state("web4", "maint")
    site.govern(10)
    site.servers.remove_server("web4")
    site.govern(30)
    assert site.messages == []
    assert [line.partition(" at ")[0].partition(" between ")[0] for line in lines] == [
        "shop: web1, web2 went down",
        "shop: web4 came into service",
        "shop: web1, web2 were restarted",
        "shop: web4 left",
    ]


@pytest.mark.parametrize("reload_every", [3, 25])
def test_a_reload_is_no_change(site, reload_every):
    """Neither are the drains that it ends, and that IACE repeats."""
    site.servers.suffer(Fault(errors=0.6), "web1")
    site.govern(80, reload_every)
    assert site.port.metrics().isolations["errors"]
    assert site.changes() == []
