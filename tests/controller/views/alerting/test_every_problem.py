"""What was sent is also in the status, in Prometheus and in both reports, and it ends in all of them."""

import html
import io
import json
import sqlite3
import tarfile
import time
from contextlib import closing, redirect_stdout
from dataclasses import asdict, replace
from string import Formatter

import pytest
from governed_fleet import GoverningFleet
from problem_stage import ProblemClock, Scripted, of_server, of_service
from rich.console import Console

from controller import cli
from controller.commands import tables
from controller.commands.screens.status import status
from controller.config import loader
from controller.config.settings import ApiSettings
from controller.loop import problem_follower
from controller.views.alerting import notifications
from controller.views.alerting.alerts import Reader, Severity, by_name
from controller.views.alerting.messages import Delivery
from controller.views.api.server import ApiServer
from controller.views.status import controller_texts
from metrics.kpi import EVERY_KPI, OWN_KPI
from state.problems.controller_conditions import CHECKS, ControllerConditions
from state.problems.problem import Condition, SubjectKind, Wait
from state.problems.service_conditions import ServiceConditions
from state.problems.shared_causes import SharedCause
from testbed.real.governing import Governing
from testbed.repository import ROOT

NOTIFY = {"url": "http://webhook.invalid/"}
# Only Prometheus can find the alerts without a check, and a mere warning about a KPI is only logged.
SENT = [
    alert
    for alert in by_name().values()
    if alert.subject.is_exported
    or (alert.name in CHECKS and alert.needs)
    or ((alert.name in CHECKS or alert.kpi) and alert.severity is Severity.CRITICAL)
]
SERVERS = ("shop/web-1", "shop/web-2")
CAUSE = SharedCause(
    attribute="zone",
    value="a",
    chance=0.001,
    servers=SERVERS,
    all_bad=2,
    healthy=0,
    all_healthy=6,
    services={"shop": SERVERS},
    isolated=(),
    held_back=(),
    harms_users=True,
)


def condition_of(alert):
    """A condition with the alert, about the service shop or one of its servers where it can be."""
    if alert.subject is SubjectKind.SERVER:
        return of_server("shop/web-1", alert.name, figures={"share": 0.1, "action": "drain"})
    if alert.subject is SubjectKind.SERVICE:
        return of_service("shop", alert.name, figures={"case": "bad_host", "host": "h1", "reason": alert.name})
    if alert.subject is SubjectKind.CAUSE:
        return Condition(alert.subject, "a", alert.name, "shop", servers=SERVERS, figures={"cause": CAUSE})
    if kpi := {**EVERY_KPI, OWN_KPI.name: OWN_KPI}.get(alert.kpi):
        figures = {"kpi": kpi, "limit": kpi.limit, "is_critical": True, "now": 1.0}
        return Condition(alert.subject, kpi.name, alert.name, figures=figures)
    fields = {name: 1.0 for _, name, _, _ in Formatter().parse(alert.sentence) if name and "isolat" not in name}
    return Condition(alert.subject, "it", alert.name, topic=alert.name, figures=fields)


@pytest.fixture
def messages(monkeypatch):
    sent = []
    monkeypatch.setattr(
        notifications, "deliver", lambda _, message: sent.append(message) or Delivery(delivered=True, answer="200")
    )
    monkeypatch.setattr(notifications, "obstacle", lambda _: "")
    return sent


def printed(screen):
    console = Console(file=io.StringIO(), width=500)
    console.print(screen)
    return console.file.getvalue()


def prescribe(monkeypatch, present):
    """Let a daemon have the conditions in this list, and no others."""

    def about(*kinds):
        return lambda *_: [condition for condition in present if condition.kind in kinds]

    def by_service(_conditions):
        return {condition.service: condition for condition in about(SubjectKind.SERVICE)()}

    of_controller = about(SubjectKind.CONTROLLER, SubjectKind.KPI, SubjectKind.PROGRAM)
    monkeypatch.setattr(ControllerConditions, "find", of_controller)
    monkeypatch.setattr(controller_texts, "_WORDS", {})  # the figures are the values of each sentence
    monkeypatch.setattr(problem_follower, "server_conditions", about(SubjectKind.SERVER, SubjectKind.CAUSE))
    monkeypatch.setattr(problem_follower, "_unknown", lambda *_: set())
    monkeypatch.setattr(ServiceConditions, "_by_service", by_service)


def test_every_kind_of_problem_is_shown_and_ended_everywhere(tmp_path, monkeypatch, messages):
    """A daemon gets one condition after the other. Prometheus' rules judge the controller and KPIs by other metrics."""
    present = []
    clock = ProblemClock(monkeypatch, time.time())
    prescribe(monkeypatch, present)
    fleet = GoverningFleet(tmp_path, monkeypatch, ("shop", "api"), {"notify": NOTIFY}).governing()
    daemon = fleet.daemon

    def after(conditions, seconds):
        """The alerts of the status, and those of Prometheus."""
        present[:] = conditions
        fleet.ticks(1)
        samples = clock.reports(daemon, seconds)
        return [item["alert"] for item in daemon.state()["problems"]], [sample.alert for sample in samples]

    try:
        for number, alert in enumerate(SENT):
            name = alert.name
            is_exported = alert.subject.is_exported or name in ("IacePlantDown", "IaceStorm") or bool(alert.needs)
            assert after([condition_of(alert)], 40) == ([name], [name] * is_exported)
            if alert.subject is SubjectKind.SERVICE:
                assert name in printed(status(daemon.state()))
            reported = daemon.service_report("shop", 3600.0)["problems"][number]
            assert (reported["alerts"], reported["until"]) == ([name], None)
            assert after([], 70) == ([], [])
            begun, ended = (message.fields for message in messages[2 * number :])
            assert (begun["status"], ended["status"]) == ("problem", "resolved")
            assert all(begun[field] == ended[field] for field in ("alert", "severity", "service", "since"))
            reported = daemon.service_report("shop", 3600.0)["problems"][number]
            assert (begun["alert"], reported["at"], reported["until"]) == (name, ended["since"], ended["until"])
            clock.now_s += 1850.0  # so that the next one is no return
        report = daemon.service_report("shop", 3600.0)
        daemon.flush()
    finally:
        fleet.die()
        fleet.lease.__exit__(None, None, None)
    total = f"IACE reported {len(SENT)} problems, {sum(item.severity is Severity.CRITICAL for item in SENT)} critical"
    assert printed(tables.reports([report], 1)).count(total) == 2
    assert_page_lists(report["problems"], total, tmp_path)


def test_every_problem_of_a_cluster_is_in_both_reports(tmp_path, monkeypatch):
    """A QECS cluster has no services, so its report in the terminal is the list of its problems."""
    alerts = [alert for alert in SENT if Reader.QECS in alert.readers]
    present = []
    clock = ProblemClock(monkeypatch, time.time())
    prescribe(monkeypatch, present)
    cluster = Governing(tmp_path).governing()
    daemon = cluster.daemon
    server = ApiServer(daemon, ApiSettings(), tmp_path)
    monkeypatch.setenv("IACE_API", f"http://127.0.0.1:{server.start(0)}")
    monkeypatch.setenv("COLUMNS", "500")
    try:
        assert "IACE reported no problem" in report_of(tmp_path)
        for alert in alerts:
            for conditions, seconds in (([replace(condition_of(alert), service="")], 40), ([], 70)):
                present[:] = conditions
                cluster.ticks(1)
                clock.reports(daemon, seconds)
                if alert is alerts[0]:
                    assert ("not ended" in report_of(tmp_path)) == bool(conditions)
            clock.now_s += 1850.0
        listed = daemon.problem_report(3600.0)["problems"]
        text = report_of(tmp_path)
        assert json.loads(report_of(tmp_path, "--format", "json")) == []
        daemon.flush()
    finally:
        server.stop()
        cluster.die()
        cluster.lease.__exit__(None, None, None)
    assert [problem["alerts"] for problem in listed] == [[alert.name] for alert in alerts]
    critical = [problem for problem in listed if problem["severity"] == "critical"]
    total = f"IACE reported {len(alerts)} problems, {len(critical)} critical"
    assert total in text
    assert "not ended" not in text
    assert all(problem["text"] in text for problem in critical[-tables.PROBLEMS_LISTED :])
    assert_page_lists(listed, total, tmp_path)


def report_of(data_dir, *options):
    with redirect_stdout(io.StringIO()) as output:
        assert cli.main(["report", "--data-dir", str(data_dir), *options]) == 0
    return output.getvalue()


def assert_page_lists(ended_problems, total, data_dir):
    page = data_dir / "page.html"
    report_of(data_dir, "--html", str(page))
    text = html.unescape(page.read_text(encoding="utf-8"))
    assert total in text
    assert "has not ended" not in text
    assert "did not report" not in text
    assert all(f"<td>{problem['alert']}</td>" in text and problem["text"] in text for problem in ended_problems)


def test_only_the_controller_and_kpis_have_checks():
    """The condition of a service or a server belongs into state/problems, or the status would not show it."""
    assert [name for name in CHECKS if by_name()[name].subject.is_measured] == []
    assert all(alert.wait is not Wait.NEVER for alert in SENT)


@pytest.mark.parametrize(
    ("first_alert", "pause_s", "onset_s"),
    [("IaceErrorRatioUnhealthy", 0, None), ("IaceOutage", 30, None), ("IaceTrafficReduced", 0, 1600)],
)
def test_a_problem_sets_in_anew_when_it_spreads_to_the_requests(first_alert, pause_s, onset_s):
    """The changes before that time are its likely causes. A brief pause or a more urgent alert does not move it."""
    daemon = Scripted(lambda: loader.load(None, {}, {}).notify, conditions=[of_service("shop", first_alert)])
    daemon.update(*range(1000, 1600 - pause_s, 10))
    daemon.conditions = []
    daemon.update(*range(1600 - pause_s, 1600, 10))
    daemon.conditions = [of_service("shop")]
    (problem,) = daemon.update(1600, 1610).problems.by_key.values()
    assert (problem.since_s, problem.onset_s) == (1000, onset_s)


def test_a_problem_sets_in_anew_when_it_returns_before_its_end():
    """A server with relapses keeps its problem open for minutes, in which a new release may fail."""
    failing = [of_server("shop/web-1", relapses=1)]
    daemon = Scripted(lambda: loader.load(None, {}, {}).notify, conditions=failing).update(1000, 1010)
    daemon.conditions = []
    daemon.update(1020, 1100)
    daemon.conditions = failing
    (problem,) = daemon.update(1110).problems.by_key.values()
    assert (problem.since_s, problem.onset_s) == (1000, 1110)


def test_an_alert_holds_only_if_a_problem_has_it(tmp_path, monkeypatch):
    """`iace explain` says of a server that others have taken out what Prometheus says: it is out long after an hour."""
    clock = ProblemClock(monkeypatch, time.time())
    prescribe(monkeypatch, [of_server("web-1", "IaceNodeOutLong", wait=Wait.HOUR)])
    fleet = GoverningFleet(tmp_path, monkeypatch).governing()
    try:
        for seconds, holds in ((600, False), (3600, True)):
            assert bool(clock.reports(fleet.daemon, seconds)) == holds
            assert fleet.daemon.explain("IaceNodeOutLong")["alert"]["holds"] == holds
    finally:
        fleet.die()
        fleet.lease.__exit__(None, None, None)


def released_note(folder, tmp_path):
    with tarfile.open(ROOT / "tests/data/released/86561589/data.tar.gz") as archive:
        (member,) = [item for item in archive if item.name.endswith(f"{folder}-data/govern/journal.db")]
        (tmp_path / "journal.db").write_bytes(archive.extractfile(member).read())
    with closing(sqlite3.connect(tmp_path / "journal.db")) as database:
        return dict(database.execute("SELECT * FROM meta"))["notifications"]


@pytest.mark.parametrize(
    ("folder", "lasting", "ended_before"),
    [
        ("haproxy", [of_server("web/web3"), of_service("search")], ["api", "shop"]),
        ("upgraded", [of_server("web/web3")], []),
        ("failed", [Condition(SubjectKind.CONTROLLER, "", "IaceLedgerDamaged", topic="IaceLedgerDamaged")], []),
    ],
    ids=["haproxy", "upgraded", "failed"],
)
def test_an_upgrade_repeats_no_message_and_loses_no_end(tmp_path, messages, folder, lasting, ended_before):
    """Release 86561589 has stopped with these problems open, and with some ends unsent. Prometheus sees no change."""
    note = released_note(folder, tmp_path)
    stored = json.loads(note)
    start_s = max(notice["ended_s"] or notice["changed_s"] for notice in stored["notices"].values()) + 20.0
    daemon = Scripted(lambda: loader.load(None, {"notify": NOTIFY}, {}).notify, [note], lasting)
    daemon.update(*(start_s + second for second in range(0, 300, 10)))

    def ends():
        fields = [item for message in messages for item in (message.fields, *message.further_ends)]
        assert {item["status"] for item in fields} <= {"resolved"}
        return sorted((item["alert"], item["service"]) for item in fields)

    assert ends() == [("IaceOutage", service) for service in ended_before]
    kept = [report["sample"] for report in stored["reports"] if report["sample"]["service"] not in ended_before]
    assert [asdict(sample) for sample in daemon.notifier.reported] == kept
    daemon.conditions = []
    daemon.update(start_s + 400, start_s + 2400)
    sent = [(alert, notice["service"]) for notice in stored["notices"].values() for alert in notice["sent_alerts"]]
    assert (ends(), daemon.notifier.reported) == (sorted(sent), ())
