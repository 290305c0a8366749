"""The estimate of spared requests follows the run without IACE, and reports begin with it."""

import io
import json
import math
from collections import Counter
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console

from controller.commands import tables
from controller.views.history.history import History
from controller.views.report.request_totals import stored_totals, totals_fields
from metrics.fleet.spared.estimate import SparedRequests
from metrics.kpi import SLOW_RATIO
from metrics.observation import Counted, ProvenFaults, ServiceRequests, Traffic
from metrics.spared_estimate import RequestTotals
from metrics.store.rollups import NS_PER_S, Point
from metrics.store.sqlite import SqliteStore
from state.journal.incidents import RELAPSE_S
from state.machine.event import EventKind
from testbed.real.fleet_nodes import WINDOWS_S, errors, seen
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.logging_servers import LoggingServers, governed_by_log
from testbed.simulated.queueing_servers import Fault, QueueingServers, idle
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import VirtualDaemon, virtual_machine

NOON = 1_796_299_200.0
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
        self._estimate = SparedRequests(RELAPSE_S)
        self._history = History()

    def run(self, until_s):
        governed = self.governed
        while governed.servers.now_s < until_s:
            earlier = len(governed.events)
            governed.tick()
            latest = governed.latest
            points = self._estimate.tick(latest.plant_time_s, latest.topology, latest.servers, latest.findings)
            self.sums.update({series.removeprefix("node.web1."): value for series, value in points.items()})
            self.sums["avoided"] = self.sums["avoided_failed"] + self.sums["avoided_slow"]
            for event in governed.events[earlier:]:
                if isolation := self._history.apply(event).isolation:
                    self._estimate.note(isolation.outcome)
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


class Scripted:
    """Four servers with 40 requests a second together, of which the peers answer each in 100 ms."""

    def __init__(self, *, by_load=False, errors_wait=False):
        self.estimate = SparedRequests(RELAPSE_S)
        self.second = 0
        self.spared = 0.0
        self.sums = Counter()
        self._by_load = by_load
        self._errors_wait = errors_wait

    def run(self, seconds, *, rate=0.0, failing=0.0, took_ms=100.0, open_requests=0.0, looks_bad=False, peers_ms=100.0):
        """The first server gets this `rate`, and is drained without one. It answers nothing if `took_ms` is NaN."""
        rates = np.array([rate, *[(40.0 - rate) / 3.0] * 3])
        failed = np.array([failing * rate, 0.0, 0.0, 0.0])
        lengths_s = np.array(WINDOWS_S)[:, None]
        signal = replace(errors([0] * 4, [0] * 4), bad=failed * lengths_s, of=rates * lengths_s)
        answers = rates * lengths_s * [not math.isnan(took_ms), 1, 1, 1]
        times_ms = np.nan_to_num([took_ms, peers_ms, peers_ms, peers_ms])
        durations = np.stack([answers, answers * times_ms], axis=1)
        traffic = Traffic(5.0, rates, rates, failed, np.array([open_requests, 1, 1, 1]), durations=durations)
        users = ServiceRequests(WINDOWS_S, 40.0 * lengths_s, failed[0] * lengths_s, np.zeros(1), failed[0] * lengths_s)
        is_slow = np.array([took_ms > 2.0 * peers_ms, 0, 0, 0])
        slow = replace(signal, name="slow", kpi=SLOW_RATIO, counted=Counted.TIME, bad=is_slow * lengths_s)
        slow = replace(slow, of=np.ones(4) * lengths_s)
        signals = [signal, slow]
        if self._errors_wait:
            proven = ProvenFaults(2.0 * (failed > 0.0), 5.0 * failed, failing * (failed > 0.0), np.zeros(4), np.ones(4))
            signals.append(replace(signal, name="unanswered", is_waiting=True, proven=proven))
        observation = seen(*signals)
        topology = observation.topology
        is_in = rates > 0.0
        fleet = observation.fleet.with_counts(traffic=traffic, service_requests=users).with_servers(
            admitted=is_in, serving=is_in, chosen_by_load=frozenset(topology.nodes if self._by_load else ())
        )
        score = np.array([2.0 * looks_bad, 0.0, 0.0, 0.0])
        findings = SimpleNamespace(counts=fleet.counts, score=score, critical=1.0, account=lambda *_: None)
        for _ in range(seconds):
            self.second += 1
            points = self.estimate.tick(float(self.second), topology, fleet.servers, findings)
            self.spared += sum(value for series, value in points.items() if ".avoided_" in series)
            self.sums.update({series.rpartition(".")[2]: value for series, value in points.items()})


@pytest.mark.parametrize(("open_requests", "least", "most"), [(5.0, 1.0, 10.0), (0.0, 300.0, 2000.0)])
def test_a_silent_server_with_open_requests_hangs(open_requests, least, most):
    """`leastconn` would avoid it. One that refuses its requests at once has none open, and would attract more."""
    service = Scripted(by_load=True)
    service.run(3, rate=1.0, failing=1.0, took_ms=math.nan, open_requests=open_requests, looks_bad=True)
    service.run(100)
    assert least < service.spared < most


def test_a_hang_counts_from_the_tick_that_finds_it():
    """Its few answers are quick, but `leastconn` would avoid a server whose other requests wait for their timeout."""
    service = Scripted(by_load=True, errors_wait=True)
    service.run(2, rate=10.0)
    service.run(1, rate=2.0, failing=0.5, looks_bad=True)
    service.run(100)
    assert 0.0 < service.spared < 10.0


@pytest.mark.parametrize(("peers_ms", "share"), [(100.0, 0.74), (130.0, 0.52)], ids=["idle peers", "busy peers"])
def test_requests_that_become_slow_at_the_peers_are_subtracted(peers_ms, share):
    """The server is five times as slow, and has lacked 3,000 requests."""
    service = Scripted()
    service.run(3, rate=10.0, took_ms=500.0, looks_bad=True)
    service.run(300, peers_ms=peers_ms)
    service.run(1, rate=10.0, took_ms=500.0, looks_bad=True, peers_ms=peers_ms)
    assert service.spared == pytest.approx(3000 * share, rel=0.1)


def test_the_lower_end_has_only_the_time_between_two_findings():
    """The server lacks 1,000 requests in each drain. Its fault may have ended just after the second one began."""
    service = Scripted()
    for _ in range(2):
        service.run(3, rate=10.0, failing=1.0, looks_bad=True)
        service.run(100)
    assert service.sums["least_failed"] == pytest.approx(1000, rel=0.05)


def test_the_lower_end_of_a_hang_allows_for_any_timeout():
    """With `leastconn`, the server would have got a request whenever one had timed out."""
    service = Scripted(by_load=True)
    for _ in range(2):
        service.run(3, rate=0.01, failing=1.0, took_ms=math.nan, open_requests=5.0, looks_bad=True)
        service.run(600)
    lacking = service.sums["avoided_failed"] / 0.75  # half of the second drain counts
    assert service.sums["least_failed"] == pytest.approx(lacking / 2 / 10, rel=0.1)


def test_a_server_that_resets_connections_is_not_slow():
    """Its last answers happened to be slow, but `leastconn` would send it most requests now."""
    service = Scripted(by_load=True)
    service.run(1, rate=10.0, took_ms=400.0, looks_bad=True)
    service.run(30, rate=30.0, failing=1.0, took_ms=math.nan, looks_bad=True)
    earlier = service.spared
    service.run(100)
    assert service.spared - earlier > 0.5 * 100 * 40 / 3


def test_a_server_still_hangs_when_its_requests_have_just_timed_out():
    """None is open then, but it has ended far fewer than a server that resets connections would have."""
    service = Scripted(by_load=True)
    service.run(3, rate=0.4, failing=1.0, took_ms=math.nan, open_requests=2.0, looks_bad=True)
    service.run(1, rate=0.4, failing=1.0, took_ms=math.nan, looks_bad=True)
    service.run(100)
    assert service.spared < 10.0


def test_a_fault_that_has_paused_does_not_raise_the_lower_end():
    """The server answers well after its drain, and fails again later."""
    service = Scripted()
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    service.run(100)
    service.run(20, rate=10.0)
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    assert service.sums["least_failed"] == 0.0


def test_a_relapse_is_not_diluted_by_the_good_requests_before_it():
    """The server fails all requests, is healthy for five minutes, and fails all requests again."""
    service = Scripted()
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    service.run(100)
    first = service.sums.copy()
    service.run(300, rate=10.0)
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    service.run(100)
    assert service.sums["avoided_failed"] == pytest.approx(2 * first["avoided_failed"], rel=0.1)


def test_mean_durations_give_no_lower_end_for_slow_requests():
    """A few requests that pile up raise a mean as much as many slow ones do."""
    service = Scripted()
    service.run(3, rate=10.0, took_ms=500.0, looks_bad=True)
    service.run(100)
    service.run(1, rate=10.0, took_ms=500.0, looks_bad=True)
    assert service.sums["least_slow"] == 0.0
    assert service.sums["avoided_slow"] > 0.0


def test_a_slow_second_of_a_server_that_only_has_errors_is_chance():
    """Only its errors count."""
    service = Scripted()
    service.run(10, rate=10.0, failing=0.05, looks_bad=True)
    service.run(1, rate=10.0, failing=0.05, took_ms=400.0, looks_bad=True)
    service.run(100)
    assert service.spared == pytest.approx(25, rel=0.1)


def test_a_short_probation_shows_that_a_server_has_become_slower():
    """It leaks during its drain, from twice to ten times its peers' response time."""
    service = Scripted()
    service.run(10, rate=10.0, took_ms=210.0, looks_bad=True)
    service.run(200)
    service.run(2, rate=1.0, took_ms=1000.0, looks_bad=True)
    earlier = service.spared
    service.run(100)
    assert service.spared - earlier == pytest.approx(0.95 * 500, rel=0.1)


def test_a_rare_fault_keeps_its_share_when_a_probation_fails_early():
    """One request in 20 fails. Six of 20 in a probation are bad luck."""
    service = Scripted()
    service.run(60, rate=10.0, failing=0.05, looks_bad=True)
    service.run(2, rate=10.0, failing=0.3, looks_bad=True)
    service.run(100)
    assert service.spared == pytest.approx(25, rel=1 / 3)


@pytest.mark.parametrize(
    ("downtime_s", "unstored_s", "spared"),
    [(0.0, 0, 1000), (200.0, 0, 3000), (220.0, 20, 600), (3600.0, 0, 250)],
    ids=["no downtime", "a downtime", "a crash", "a long downtime"],
)
def test_the_next_process_continues_the_estimate(downtime_s, unstored_s, spared):
    """It counts a short downtime. After a crash, nothing counts that may have been counted already."""
    service = Scripted()
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    service.run(50 if downtime_s > 1000.0 else 100)
    stored = service.estimate.stored(NOON, is_final=not unstored_s)
    service.run(unstored_s)
    service.estimate = SparedRequests(RELAPSE_S)
    service.estimate.resume(stored, NOON + downtime_s)
    service.run(1)
    service.run(1, rate=10.0, failing=1.0, looks_bad=True)
    assert service.spared == pytest.approx(spared, rel=0.05)


@pytest.mark.parametrize(
    "damage",
    [{"version": 3}, {"until_s": None}, {"faults": []}, {"faults": {"a": {"noticed_s": "x"}}}],
    ids=json.dumps,
)
def test_an_estimate_that_cannot_be_read_is_ignored(damage):
    """The next process begins without one."""
    service = Scripted()
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    estimate = SparedRequests(RELAPSE_S)
    estimate.resume(json.dumps(json.loads(service.estimate.stored(NOON, is_final=True)) | damage), NOON)
    assert estimate.stored(NOON, is_final=True) == ""


def test_an_estimate_in_format_1_is_continued():
    """Its upper end is dropped."""
    service = Scripted()
    service.run(3, rate=10.0, failing=1.0, looks_bad=True)
    note = json.loads(service.estimate.stored(NOON, is_final=True))
    faults = {server: fault | {"_unproven_most": 9.0} for server, fault in note["faults"].items()}
    estimate = SparedRequests(RELAPSE_S)
    estimate.resume(json.dumps(note | {"version": 1, "faults": faults}), NOON)
    assert json.loads(estimate.stored(NOON, is_final=True)) == note


def test_a_daemon_reports_what_a_drain_has_spared_across_its_restart(tmp_path):
    """The server has lacked ten requests a second for a minute, of which half count so far."""
    servers = Backends(replace(SERVICE, fault="only errors", fault_s=(12.0, 1000.0)), "shop")
    with virtual_machine(lambda: servers.now_s, RuntimeApi([servers]), lambda _: None):
        for seconds in (range(1, 36), range(65, 75)):
            servers.advance_to(seconds[0] - 1.0)
            with VirtualDaemon(tmp_path, {}) as daemon:
                for second in seconds:
                    servers.advance_to(float(second))
                    daemon.run_jobs(second)
        with VirtualDaemon(tmp_path, {}) as daemon:
            daemon.run_jobs(75)
            assert daemon.port.service_report("shop", 100.0)["avoided_requests"] == pytest.approx(300, rel=1 / 3)


def test_stored_totals_are_those_of_the_period(tmp_path):
    """The series of an earlier release is not counted."""
    with closing(SqliteStore(tmp_path / "telemetry.sqlite")) as store:
        for second in range(100):
            points = RequestTotals(2.0, 1.0, 0.5).points("shop/10.0.0.1:80") | {"node.old.avoided": 9.0}
            store.write(Point(series, second * NS_PER_S, value) for series, value in points.items())
        assert stored_totals(store, "shop/10.0.0.1:80", 50.0, 200.0) == RequestTotals(100.0, 50.0, 25.0, 0.0)
        assert stored_totals(store, "old", 0.0, 200.0).spared == 0.0


def report_text(*documents):
    console = Console(file=io.StringIO(), width=200)
    common = {"mode": "act", "since": None, "isolated": [], "would_isolate": [], "totals": totals_fields(0, {}, [])}
    console.print(tables.reports([common | document for document in documents], len(documents)))
    return " ".join(console.file.getvalue().split())


def test_the_report_begins_with_the_totals_of_all_services():
    """A drained server without an estimate is named."""
    shop = totals_fields(2, {"web1": RequestTotals(1500.0, 0.0, 50.0, 0.0, 1500.0)}, ["web1", "web2"])
    api = totals_fields(1, {"api1": RequestTotals(50.0, 30.0, 0.0, 4.0, 50.0, 30.0)}, ["api1"])
    text = report_text({"service": "shop", "totals": shop}, {"service": "api", "totals": api})
    assert text.startswith("3 incidents in 2 services")
    assert (
        "failed requests 50 at least 1,600 at least 1,550 failed or slow requests 54 at least 1,634 at least 1,580"
        in text
    )
    assert "IACE cannot tell what taking requests from web2 has spared" in text


@pytest.mark.parametrize(
    ("totals", "row"),
    [
        (RequestTotals(31.0, failed=16.0), "failed requests 16 at least 16 unknown"),  # an earlier release's guess
        (RequestTotals(400.0, failed=16.0, least_failed=200.0), "failed requests 16 at least 216 at least 200"),
        (RequestTotals(spared_slow=400.0, slow=16.0), "failed or slow requests 16 at least 16 unknown"),
    ],
)
def test_the_report_states_spared_requests_as_a_lower_bound(totals, row):
    """The guess is only in JSON."""
    text = report_text({"service": "shop", "totals": totals_fields(1, {"web1": totals}, ["web1"])})
    assert row in text
    assert "400" not in text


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
