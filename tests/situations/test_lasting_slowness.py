"""A service that has become slow as a whole stays a problem, with figures, until that is accepted. Time is virtual."""

import re
from contextlib import closing
from functools import partial

import pytest

from controller.fleet.plant import FleetPlant
from controller.sources.detection.by_metrics import PrometheusEvidence
from state.action import Approve
from state.machine.event import EventKind
from state.problems import harm
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.logging_servers import governed_by_log
from testbed.simulated.queueing_servers import FAULTS, HEALTHY, Client, Fault, Service
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.scraped_service import FROM_S, ScrapingPrometheus, by_prometheus
from testbed.simulated.virtual_daemon import VirtualDaemon, virtual_machine

pytestmark = pytest.mark.proof

SERVICE = Service(1, 4, 2, 0.1, 5.0, "steady", faulty=0, length_s=3400.0)  # a request takes 40 ms
SLOW = Fault(late_s=0.36)
OLD = ("web1", "web2", "web3", "web4")


class Site:
    """Four servers behind a simulated HAProxy."""

    def __init__(self):
        self.second = 0
        self.servers = Backends(SERVICE, "shop")
        self.balancer = RuntimeApi([self.servers])
        self.messages = []

    def govern(self, daemon, seconds):
        """Return what the daemon then says of the backend that gets the requests."""
        for _ in range(seconds):
            self.second += 1
            self.servers.advance_to(float(self.second))
            daemon.run_jobs(self.second)
        return next(item for item in daemon.port.services() if item["service"] == self.servers.live_backend)

    def slow_database(self):
        self.servers.suffer(SLOW, *OLD)

    def new_servers(self):
        for name in OLD:
            self.servers.add_server(f"new-{name}", "shop", SLOW)
            self.servers.set_state(name, "maint")

    def other_backend(self):
        for name in OLD:
            self.servers.add_server(f"new-{name}", "green", SLOW)
        self.servers.live_backend = "green"


@pytest.fixture
def site():
    site = Site()
    with virtual_machine(lambda: site.second, site.balancer, site.messages.append):
        yield site


def assert_slow(service):
    """Check the figures in its problem, and its account."""
    now_ms, before_ms = map(int, re.search(r"takes (\d+) ms instead of (\d+) ms, since ", service["problem"]).groups())
    assert (now_ms, before_ms) == pytest.approx((400, 40), rel=0.25)
    assert service["account"]["slow"] > 0.9 * service["account"]["good"]
    assert not service["is_healthy"]


@pytest.mark.parametrize("change", [Site.slow_database, Site.new_servers, Site.other_backend])
def test_slowness_outlasts_its_servers_and_the_daemon(site, tmp_path, change):
    """Operators get one message about it, and no server is drained."""
    with VirtualDaemon(tmp_path, {}) as daemon:
        assert "usual_ms" not in site.govern(daemon, 120)
        change(site)
        assert_slow(site.govern(daemon, 45))
        assert_slow(site.govern(daemon, 700))
    with VirtualDaemon(tmp_path, {}) as daemon:
        assert_slow(site.govern(daemon, 45))
        assert_slow(site.govern(daemon, 90))
    assert [message.fields["status"] for message in site.messages] == ["problem"]
    assert not any(server.drained for server in site.servers.servers)


def test_slowness_at_the_first_start_is_not_called_usual(site, tmp_path):
    """Once the service has been quick for longer, the next slowdown is found."""
    site.slow_database()
    with VirtualDaemon(tmp_path, {}) as daemon:
        assert "usual_ms" not in site.govern(daemon, 120)
        site.servers.suffer(Fault(), *OLD)
        assert "usual_ms" not in site.govern(daemon, 180)
        site.slow_database()
        assert_slow(site.govern(daemon, 45))


def test_a_new_normal_is_said(site, tmp_path):
    """The status and the last message say who has accepted it."""
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 90)
        assert not daemon.port.command(Approve("shop"), by="ann", reason="too early", key=None).answer.accepted
        site.slow_database()
        assert "iace approve shop" in site.govern(daemon, 90)["to_do"]
        assert daemon.port.command(Approve("shop"), by="ann", reason="a new search", key=None).answer.accepted
        site.govern(daemon, 240)
    with VirtualDaemon(tmp_path, {}) as daemon:
        service = site.govern(daemon, 90)
    assert (service["problem"], service["is_healthy"], service["new_normal"]["by"]) == (None, True, "ann")
    assert "usual_ms" not in service
    assert len(site.messages) == 2
    assert service["new_normal"]["text"] in site.messages[-1].text
    assert "Resolved" not in site.messages[-1].text


def test_slowness_stops_paging_after_a_day_but_stays_a_problem(site, tmp_path, monkeypatch):
    """Nobody has accepted it, so only its page ends. Here a day lasts two minutes."""
    monkeypatch.setattr(harm, "DAY_S", 120.0)
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 90)
        site.slow_database()
        assert site.govern(daemon, 90)["alert"] == "IaceOutage"
        service = site.govern(daemon, 330)
        assert [sample.alert for sample in daemon.port.metrics().problems] == ["IaceSlowRatioUnhealthy"]
    assert_slow(service)
    sent = [(message.fields["status"], message.fields["alert"]) for message in site.messages]
    assert sent == [("problem", "IaceOutage"), ("resolved", "IaceOutage"), ("problem", "IaceSlowRatioUnhealthy")]
    assert "no longer critical" in site.messages[1].text


def test_a_rollback_ends_a_new_normal(site, tmp_path):
    """The daemon is restarted before and after it, and reports the next slowdown."""
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 90)
        site.slow_database()
        site.govern(daemon, 60)
        assert daemon.port.command(Approve("shop"), by="ann", reason="a new search", key=None).answer.accepted
        site.govern(daemon, 70)
    with VirtualDaemon(tmp_path, {}) as daemon:
        assert site.govern(daemon, 30)["new_normal"]
        site.servers.suffer(HEALTHY, *OLD)
        assert site.govern(daemon, 55)["new_normal"] is None
    with VirtualDaemon(tmp_path, {}) as daemon:
        assert site.govern(daemon, 30)["new_normal"] is None
        site.slow_database()
        assert_slow(site.govern(daemon, 60))


@pytest.mark.parametrize("fault", [FAULTS["30 % errors"]._replace(late_s=SLOW.late_s), Fault(late_s=2.0)])
def test_a_bad_server_is_drained_in_a_slow_service(site, tmp_path, fault):
    """It is judged beside its peers, and the service's problem ends when they recover."""
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 90)
        site.slow_database()
        site.govern(daemon, 600)
        site.servers.suffer(fault, "web1")
        site.govern(daemon, 50)
        assert [node["node"] for node in daemon.port.out_nodes()] == ["shop/web1"]
        site.servers.suffer(HEALTHY, *OLD)
        assert "takes" not in (site.govern(daemon, 45)["problem"] or "")


def assert_stays_slow(governed, from_s, lasts_s):
    governed.run(from_s)
    governed.servers.suffer(SLOW, *OLD)
    for until_s in (from_s + 100.0, from_s + lasts_s):
        findings = governed.run(until_s).latest.findings
        (usual,) = findings.counts.usual.values()
        assert (usual.slowdown.time_ms, usual.slowdown.before_ms) == pytest.approx((400, 40), rel=0.25)
        assert findings.account(0).slow_share > 0.9


def test_a_log_shows_lasting_slowness():
    """Its requests are all like those of their peers."""
    assert_stays_slow(governed_by_log(SERVICE), 100.0, 700.0)


@pytest.mark.process
def test_prometheus_shows_lasting_slowness(tmp_path):
    """That outlasts the bound for single servers. A new process learns it from Prometheus' past."""
    with WritablePrometheus(tmp_path) as server:
        governed = GovernedQueues(SERVICE, partial(by_prometheus, server, 0, 15.0))
        assert_stays_slow(governed, 900.0, 2400.0)
        source = PrometheusEvidence(
            ScrapingPrometheus(server, governed.servers, "fleet0", FROM_S + 1), governed.config.fleet
        )
        with closing(FleetPlant(source, governed.config.fleet, deadline_s=60.0)) as plant:
            plant.connect(60.0)
            (usual,) = plant.observe(60.0)[-1].fleet.counts.usual.values()
        governed.close()
    assert usual.slowdown.before_ms == pytest.approx(40, rel=0.25)


@pytest.mark.parametrize("with_counters", [False, True], ids=["log", "log and counters"])
@pytest.mark.parametrize(
    "crawler",
    [Client(12.0, late_s=1.0, path="/export/1"), Client(12.0, late_s=1.0), Client(2.0, late_s=5.0, path="/export/1")],
    ids=["a route of its own", "the visitors' route", "as long as a long poll"],
)
def test_a_log_shows_that_a_crawler_slows_no_visitor(crawler, with_counters):
    """The service is not slow, and no server is bad, until the visitors' requests take longer too."""
    governed = governed_by_log(SERVICE, with_counters=with_counters)
    governed.servers.add_client(crawler, 100.0, 300.0)
    findings = governed.run(230.0).latest.findings
    (usual,) = findings.counts.usual.values()
    assert (usual.slowdown, governed.of(EventKind.GRAVITY_WELL_CONFIRMED)) == (None, [])
    if crawler.path == "/":  # its requests are slow for that route, which is worth a warning
        assert (usual.more_requests.route, usual.more_requests.may_be_only_slow_ones) == ("GET /", True)
    else:
        assert findings.account(0).slow_share < 0.1
    governed.servers.suffer(SLOW, *OLD)
    (usual,) = governed.run(290.0).latest.findings.counts.usual.values()
    assert usual.slowdown.time_ms == pytest.approx(400, rel=0.3)


@pytest.mark.parametrize(
    ("visitors_fault", "severity"), [(HEALTHY, "warning"), (Fault(late_s=1.5), "critical")], ids=["crawler", "overload"]
)
def test_counters_name_a_rise_in_requests(site, tmp_path, visitors_fault, severity):
    """No rollback is advised. It only pages if the additional requests cannot be the only slow ones."""
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 90)
        site.servers.add_client(Client(12.0, late_s=1.0), 90.0, 300.0)
        site.servers.suffer(visitors_fault, *OLD)
        site.govern(daemon, 100)
    with VirtualDaemon(tmp_path, {}) as daemon:
        site.govern(daemon, 100)
    assert {message.fields["severity"] for message in site.messages} == {severity}
    rates = re.search(r"since its requests rose from (\d+) to (\d+) a second", site.messages[0].text).groups()
    assert list(map(int, rates)) == pytest.approx([20, 32], rel=0.15)
    assert "roll" not in site.messages[0].text
