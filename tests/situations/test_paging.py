"""One rule pages, by the harm that users have accumulated, and an incident has one page. The real daemon is tested."""

import re
import tempfile
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import Phase, example, given, settings, strategies as st

from controller.views.alerting.alerts import by_name
from metrics.errors import PlantUnavailableError, StoreFailedError
from metrics.store.sqlite import DiskSpace
from state.action import Exempt, ExemptionKind, Pause
from state.journal.journal import Journal
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.queueing_servers import HEALTHY, Fault, Service
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import MIDNIGHT_S, VirtualDaemon, virtual_machine

CALM_S = 45
OBSERVING = {"services": {"shop": {"mode": "observe"}}}
FAILING = Fault(errors=1.0)


class Site(RuntimeApi):
    """The service shop, whose users send 20 requests a second, with its balancer and the messages about it."""

    def __init__(self, servers=3, seed=1, service=None):
        service = service or Service(seed, servers, 2, 0.2, 20.0 / servers, "steady", faulty=0, length_s=2400.0)
        self.servers = Backends(service, "shop")
        super().__init__([self.servers])
        self.second = 0
        self.messages = []
        self.is_away = False

    def ask(self, line, _deadline=0.0):
        if self.is_away:
            raise PlantUnavailableError("the socket is gone")
        return super().ask(line)

    @contextmanager
    def governed(self, folder, config=None, *, dry_run=False):
        with (
            virtual_machine(lambda: self.second, self, lambda message: self.messages.append((self.second, message))),
            VirtualDaemon(Path(folder), config or {}, dry_run=dry_run) as self.daemon,
        ):
            yield self.daemon.port

    def run(self, seconds, fault=HEALTHY, names=("web1",)):
        """Let these servers have a fault for so long."""
        self.servers.suffer(fault, *names)
        for _ in range(seconds):
            self.second += 1
            self.servers.advance_to(float(self.second))
            self.daemon.run_jobs(self.second)
        self.servers.suffer(HEALTHY, *names)

    def sent(self, status):
        return [message for _, message in self.messages if message.fields["status"] == status]

    @property
    def pages(self):
        return [message for message in self.sent("problem") if message.fields["severity"] == "critical"]

    @property
    def open_pages(self):
        """The critical alerts that a receiver has got, and no end of."""
        received = [fields for _, message in self.messages for fields in (message.fields, *message.further_ends)]
        latest = {fields["alert"]: fields["status"] for fields in received if fields["severity"] == "critical"}
        return [alert for alert, status in latest.items() if status == "problem"]


def critical_alerts(port):
    """What Prometheus would page for."""
    return [sample.alert for sample in port.metrics().problems if by_name()[sample.alert].severity == "critical"]


GUARDS = ({}, {"quorum": 6}, {"fraction_max": 0.01}, {"confirm_ticks": 600})
COMMANDS = (None, Pause(3600.0), Pause(3600.0, "shop"), Exempt("shop/web1", ExemptionKind.VETO, 3600.0))
FAULTS = (FAILING, Fault(errors=0.7), Fault(refuses=True), Fault(stuck=1.0))


@pytest.mark.proof
@settings(max_examples=12, deadline=None, derandomize=True, phases=(Phase.explicit, Phase.generate))
@given(
    mode=st.sampled_from(("act", "approve", "observe", "dry run")),
    guard=st.sampled_from(GUARDS),
    command=st.sampled_from(COMMANDS),
    failing_store=st.sampled_from((None, "notes", "disk")),
    fault=st.sampled_from(FAULTS),
    servers=st.integers(2, 4),
    bad=st.integers(1, 4),
    seed=st.integers(1, 1000),
)
@example(mode="observe", guard={}, command=None, failing_store="disk", fault=FAILING, servers=3, bad=1, seed=1)
@example(mode="act", guard={}, command=None, failing_store="notes", fault=FAILING, servers=4, bad=4, seed=1)
def test_great_harm_ends_or_pages_once_within_a_minute(mode, guard, command, failing_store, fault, servers, bad, seed):
    """That holds under every mode, pause, guard and failing store, in the messages and for Prometheus."""
    site = Site(servers, seed)
    config = {"isolation": guard, "services": {"shop": {"mode": "act" if mode == "dry run" else mode}}}
    names = list(site.servers.named)[:bad]
    with tempfile.TemporaryDirectory() as folder, site.governed(folder, config, dry_run=mode == "dry run") as port:
        site.run(CALM_S)
        if command is not None:
            assert port.command(command, by="ann", reason="work", key=None).answer.accepted
        with ExitStack() as failures:
            if failing_store == "notes":
                failures.enter_context(mock.patch.object(Journal, "note", side_effect=StoreFailedError("it is full")))
            if failing_store == "disk":
                failures.enter_context(mock.patch.object(DiskSpace, "problem", "the disk is full"))
            site.run(60, fault, names)
            in_time = len(site.pages)
            has_ended = all(site.servers.named[name].drained for name in names)
            is_reduced = any(site.servers.table[name].value < 50 for name in names)
            site.run(40, fault, names)
            assert in_time == 1 or has_ended or is_reduced
            assert len(site.pages) == len(critical_alerts(port)) <= 1
            site.run(240)
            assert site.open_pages == critical_alerts(port) == []


@pytest.mark.proof
@settings(max_examples=4, deadline=None, derandomize=True, phases=(Phase.explicit, Phase.generate))
@given(
    guard=st.sampled_from(({}, {"quorum": 6}, {"fraction_max": 0.01})),
    errors=st.sampled_from((0.1, 0.9)),
    seed=st.integers(1, 1000),
)
@example(guard={}, errors=0.9, seed=1)
def test_each_outage_pages_while_a_server_stays_bad(guard, errors, seed):
    """A receiver and Prometheus have the same open pages, and the end of each states only its own harm."""
    site = Site(6, seed)
    peers = list(site.servers.named)[1:]
    with tempfile.TemporaryDirectory() as folder, site.governed(folder, {"isolation": guard}) as port:
        site.run(CALM_S)
        site.servers.suffer(Fault(errors=errors), "web1")
        site.run(20, names=())
        for _ in range(2):
            site.run(70, Fault(errors=0.5), peers)
            assert len(site.open_pages) == len(critical_alerts(port)) == 1
            site.run(200, names=())
            assert site.open_pages == critical_alerts(port)
        if errors == 0.1 or not guard:  # or else the server itself harms users all the time
            assert len(site.pages) == 2


@pytest.mark.parametrize(("config", "pages"), [({}, 0), (OBSERVING, 1)], ids=["drained", "observed"])
def test_a_failing_server_pages_only_if_it_stays(tmp_path, config, pages):
    """The page says why it stays."""
    site = Site()
    with site.governed(tmp_path, config):
        site.run(CALM_S)
        site.run(45, FAILING)
    assert [("only observes" in page.text) for page in site.pages] == [True] * pages


@pytest.mark.parametrize(("mode", "pages"), [("http", 0), ("tcp", 1)])
def test_a_bad_server_that_stays_pages_if_its_harm_cannot_be_seen(tmp_path, mode, pages):
    """Few requests are slow at one server of twelve. In TCP mode, all of its queries may be failing too."""
    site = Site(12)
    site.servers.mode = mode
    with site.governed(tmp_path, OBSERVING):
        site.run(CALM_S)
        site.run(75, Fault(late_s=2.0))
    assert (len(site.pages), len(site.sent("problem"))) == (pages, 1)


def test_no_response_time_is_stated_for_connections(tmp_path):
    """In TCP mode, the balancer times connections, and these may have any number of requests."""
    site = Site()
    site.servers.mode = "tcp"
    with site.governed(tmp_path) as port:
        site.run(CALM_S)
        (service,) = port.services()
    assert (service["counts_connections"], service["response_ms"]) == (True, None)


@pytest.mark.proof
def test_harm_that_comes_and_goes_adds_up_to_one_page(tmp_path):
    """No wave would page by itself. Later ones update the page, and its end has the whole incident."""
    site = Site()
    everywhere = list(site.servers.named)
    with site.governed(tmp_path) as port:
        site.run(CALM_S)
        for wave in range(5):
            site.run(20, Fault(errors=0.5), everywhere)
            site.run(90)
            assert len(site.pages) == len(critical_alerts(port)) == min(wave, 1)
        site.run(260)
    (page,) = site.pages
    end = site.sent("resolved")[-1]
    assert end.fields["alert"] == page.fields["alert"]
    assert {(update.fields["alert"], update.fields["severity"]) for update in site.sent("update")} == {
        (page.fields["alert"], "info")
    }
    assert seconds_of(end, "since") == pytest.approx(CALM_S, abs=15)
    assert seconds_of(end, "until") == pytest.approx(CALM_S + 4 * 110 + 20, abs=20)
    assert failures_in(end) == pytest.approx(site.servers.answers["shop", True], rel=0.2)


def seconds_of(message, field):
    return datetime.fromisoformat(message.fields[field]).timestamp() - MIDNIGHT_S


def failures_in(message):
    return int(re.search(r"about ([\d,]+) failed requests", message.text)[1].replace(",", ""))


@pytest.mark.proof
def test_an_outage_keeps_its_page_and_its_harm_across_a_restart(tmp_path):
    """Its storm gets no page of its own, neither beside it nor while it cools down."""
    site = Site(6)
    most = list(site.servers.named)[:4]
    with site.governed(tmp_path):
        site.run(CALM_S)
        site.run(80, FAILING, most)
    with site.governed(tmp_path) as port:
        site.run(80, FAILING, most)
        assert critical_alerts(port) == ["IaceOutage"]
        site.run(200)
    (end,) = site.sent("resolved")
    assert [message.fields["alert"] for message in (*site.pages, end)] == ["IaceOutage"] * 2
    assert seconds_of(end, "until") - seconds_of(end, "since") == pytest.approx(160, abs=25)
    assert failures_in(end) == pytest.approx(site.servers.answers["shop", True], rel=0.15)


@pytest.mark.proof
def test_a_new_cause_updates_the_page(tmp_path):
    """The failures of one server spread to all. Prometheus keeps its alert, with the new text."""
    site = Site()
    with site.governed(tmp_path, OBSERVING) as port:
        site.run(CALM_S)
        site.run(60, FAILING)
        site.run(90, FAILING, list(site.servers.named))
        (sample,) = [sample for sample in port.metrics().problems if sample.alert in critical_alerts(port)]
    (page,) = site.pages
    assert page.fields["alert"] == sample.alert == "IaceIsolationBlocked"
    assert "all 3 servers fail" in site.sent("update")[-1].text
    assert "all 3 servers fail" in sample.description


@pytest.mark.proof
@pytest.mark.parametrize(("away_s", "back_s", "pages"), [(40, 90, 2), (25, 15, 1)])
def test_a_socket_that_flaps_does_not_page_at_each_return(tmp_path, away_s, back_s, pages):
    """After its first return its end waits longer. Absences that are too brief for a page add up."""
    site = Site()
    with site.governed(tmp_path):
        site.run(CALM_S)
        for _ in range(5):
            site.is_away = True
            site.run(away_s)
            site.is_away = False
            site.run(back_s)
    assert [page.fields["alert"] for page in site.pages] == ["IacePlantDown"] * pages


def test_a_page_stays_open_while_a_queue_at_the_balancer_outlasts_its_cause(tmp_path):
    """Every server is quick again, and no request times out, but users wait for longer than they are willing to."""
    fields = {"balance": "tuned", "patience_s": 20.0, "retry_share": 0.8, "faulty": 0, "length_s": 1500.0}
    site = Site(service=Service(1, 5, 4, 0.52, 3.0, "wide", **fields))
    with site.governed(tmp_path, OBSERVING) as port:
        site.run(150)
        site.run(420, Fault(times=8.0), [f"web{number}" for number in range(1, 6)])
        site.run(240)
        assert port.service("shop")["account"]["blind_spot"] == "late_answers"
        assert (len(site.pages), site.sent("resolved")) == (1, [])
