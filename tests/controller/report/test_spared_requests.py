"""The estimate of spared requests follows the run without IACE, and reports begin with it."""

import io
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest
from rich.console import Console

from controller.commands import tables
from controller.views.report.isolation_history import IsolationHistory
from controller.views.report.request_totals import RequestTotals, stored_totals, totals_fields
from controller.views.telemetry.spared_requests import SparedRequests
from metrics.store.rollups import NS_PER_S, Point
from metrics.store.sqlite import SqliteStore
from state.machine.event import EventKind
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.logging_servers import LoggingServers, governed_by_log
from testbed.simulated.queueing_servers import Fault, QueueingServers, idle

SERVICE = idle(60.0, servers=4, rate=10.0, length_s=250.0, fault_s=(25.0, 1000.0), retry_share=0.0)


class Servers(LoggingServers):
    """Their balancer shows its method."""

    def nodes(self, *arguments):
        goes_by_load = self._service.balance != "roundrobin"
        return [replace(member, goes_by_load=goes_by_load) for member in super().nodes(*arguments)]


class Estimated:
    """A governed service, with the sums of the estimate's series for web1."""

    def __init__(self, governed):
        self.governed = governed
        self.sums = Counter()
        self._estimate = SparedRequests()
        self._history = IsolationHistory()

    def run(self, until_s):
        governed = self.governed
        while governed.servers.now_s < until_s:
            earlier = len(governed.events)
            governed.tick()
            latest = governed.latest
            points = self._estimate.tick(latest.plant_time_s, latest.topology, latest.servers, latest.findings)
            self.sums.update({series.removeprefix("node.web1."): value for series, value in points.items()})
            for event in governed.events[earlier:]:
                if isolation := self._history.apply(event):
                    self._estimate.note(isolation)
        return self.sums

    def run_to_relapse(self, service):
        """Govern until the first probation has failed; returns the same service after that time without IACE."""
        governed = self.governed
        while not governed.of(EventKind.RESTORATION_VERIFIED) or not governed.servers.servers[0].drained:
            assert governed.servers.now_s < SERVICE.length_s
            self.run(governed.servers.now_s + 1.0)
        alone = QueueingServers(service)
        alone.advance_to(governed.servers.now_s)
        return alone


@pytest.mark.parametrize(
    "changes",
    [
        {"fault": "only errors"},
        pytest.param({"fault": "30 % errors"}, marks=pytest.mark.proof),
        pytest.param({"fault": "only errors", "quiet_s": 70.0}, marks=pytest.mark.proof),
        pytest.param({"fault": "only errors", "balance": "leastconn"}, marks=pytest.mark.proof),
        pytest.param({"fault": "hangs"}, marks=pytest.mark.proof),
    ],
    ids=lambda changes: ", ".join(map(str, changes.values())),
)
def test_failed_requests_are_within_a_third(changes):
    """The estimate follows the load and the balancer's method."""
    service = replace(SERVICE, **changes)
    estimated = Estimated(GovernedQueues(service, simulate=Servers))
    alone = estimated.run_to_relapse(service)
    alone.end_traffic()
    estimated.governed.servers.end_traffic()
    spared = alone.result().failed - estimated.governed.servers.result().failed
    assert estimated.sums["avoided_failed"] == pytest.approx(spared, rel=1 / 3)


@pytest.mark.proof
def test_a_fault_that_ends_unseen_counts_for_half_of_the_drain():
    """The probation that the server passes adds nothing."""
    service = replace(SERVICE, fault="only errors", fault_s=(25.0, 58.0), length_s=150.0)
    estimated = Estimated(GovernedQueues(service))
    sums = estimated.run(service.length_s)
    spared = QueueingServers(service).result().failed - estimated.governed.servers.result().failed
    assert sums["avoided_failed"] == pytest.approx(spared, rel=0.2)


@pytest.mark.proof
@pytest.mark.parametrize("balance", ["roundrobin", "leastconn"])
@pytest.mark.parametrize("has_log", [False, True], ids=["counters", "log"])
def test_slow_requests_are_within_a_third(balance, has_log):
    """All answers of the server are late, and `leastconn` would have sent it fewer requests by itself."""
    service = replace(SERVICE, fault="0.5 s late", fault_s=(70.0, 1000.0), balance=balance)
    governed = governed_by_log(service, simulate=Servers) if has_log else GovernedQueues(service, simulate=Servers)
    estimated = Estimated(governed)
    alone = estimated.run_to_relapse(service)
    sums = estimated.sums
    spared = alone.servers[0].answered - governed.servers.servers[0].answered
    assert (sums["avoided_slow"], sums["avoided_failed"]) == (pytest.approx(spared, rel=1 / 3), pytest.approx(0, abs=5))


@pytest.mark.proof
def test_errors_that_the_balancer_hides_do_not_count():
    """Its retries would have answered them anyway."""
    estimated = Estimated(GovernedQueues(replace(SERVICE, fault="30 % errors", balance="tuned")))
    sums = estimated.run(60.0)
    assert estimated.governed.of(EventKind.GRAVITY_WELL_CONFIRMED)
    assert sums["failed"] + sums["avoided"] < 5.0


def test_nothing_is_spared_before_a_verdict_or_while_the_server_is_down():
    """Its balancer would have taken it out anyway."""
    estimated = Estimated(GovernedQueues(replace(SERVICE, fault="only errors")))
    assert estimated.run(32.0)["avoided"] == 0.0 < estimated.sums["failed"]
    estimated.run(60.0)
    estimated.governed.servers.suffer(Fault(is_down=True), "web1")
    until_down = estimated.run(63.0)["avoided"]
    assert until_down == pytest.approx(10.0 * 33.0, rel=0.2)
    assert estimated.run(80.0)["avoided"] == until_down


def test_stored_totals_are_those_of_the_period(tmp_path):
    """The series of an earlier release is not counted."""
    with closing(SqliteStore(tmp_path / "telemetry.sqlite")) as store:
        for second in range(100):
            points = RequestTotals(2.0, 1.0, 0.5).points("shop/10.0.0.1:80") | {"node.old.avoided": 9.0}
            store.write(Point(series, second * NS_PER_S, value) for series, value in points.items())
        assert stored_totals(store, "shop/10.0.0.1:80", 50.0, 200.0) == (100.0, 50.0, 25.0, 0.0)
        assert stored_totals(store, "old", 0.0, 200.0).spared == 0.0


def report_text(*documents):
    console = Console(file=io.StringIO(), width=200)
    common = {"mode": "act", "since": None, "isolated": [], "would_isolate": []}
    console.print(tables.reports([common | document for document in documents], len(documents)))
    return " ".join(console.file.getvalue().split())


def test_the_report_begins_with_the_totals_of_all_services():
    """A drained server without an estimate is named."""
    shop = totals_fields(2, {"web1": RequestTotals(1500.0, 0.0, 50.0)}, ["web1", "web2"])
    api = totals_fields(1, {"api1": RequestTotals(50.0, 30.0, 0.0, 4.0)}, ["api1"])
    text = report_text({"service": "shop", "totals": shop}, {"service": "api", "totals": api})
    assert text.startswith("3 incidents in 2 services")
    assert "failed requests 50 1,600 1,550 slow requests 4 34 30" in text
    assert "IACE cannot tell what taking requests from web2 has spared" in text


def test_a_repetition_replaces_the_lines_of_its_incidents():
    """A drain that did not help keeps its line."""
    isolations = [
        {"node": "web3", "at": None, "by": "policy", "reason": reason, "helped": helped, "weight_share": None}
        for reason, helped in (("first", True), ("second", True), ("third", False))
    ]
    incidents = [{"node": "web3", "until": None, "isolations": [place]} for place in range(3)]
    repetition = {"text": "web3 has failed 3 times in 1 h", "incidents": [0, 1, 2]}
    text = report_text({"service": "shop", "isolated": isolations, "incidents": incidents, "repetitions": [repetition]})
    assert [word in text for word in (repetition["text"], "first", "second", "third")] == [True, False, False, True]
