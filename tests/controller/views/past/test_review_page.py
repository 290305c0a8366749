"""`iace report --html` shows what IACE did and what users got, from the data directory alone."""

import json
import re
from dataclasses import replace
from html import unescape
from types import SimpleNamespace

import pytest
from fleet_stage import FleetStage
from governed_fleet import GoverningFleet, NamedFleet
from virtual_fleet import ServerFault

from controller.cli import main
from controller.runtime.data_dir import SERVERS
from controller.views.past.events import PastEvent
from controller.views.past.review import review_of
from controller.views.past.review_page import headline, review_html
from controller.views.past.service_counts import StoredCounts
from controller.views.report.plant_calendar import PlantCalendar
from metrics.observation import Activity, Count
from metrics.spared_estimate import RequestTotals
from metrics.store.activity_store import ActivityStore
from metrics.time_text import iso_time
from state.journal.journal import Entry
from state.journal.records import SEARCH, UNDO
from state.machine.event import Event, EventKind

START_S = 1_767_787_200.0
BAD = "<script>web-1"
NAMES = (BAD, *(f"web-{number}" for number in range(2, 9)))


def rows_of(page):
    """The cells of each row of the page's tables, by the first one."""
    rows = [re.findall(r"<td>(.*?)</td>", row) for row in re.findall(r"<tr>(.*?)</tr>", page)]
    return {unescape(row[0]): [unescape(cell).replace("\xa0", " ") for cell in row[1:]] for row in rows if row}


def reviewed(stage, store):
    """The review and the page of a stage's events, whose second 1000 is `START_S`."""
    calendar = PlantCalendar()
    events = []
    for seq, event in enumerate(stage.events, start=1):
        unix_s = START_S + max(event.at_s - 1000.0, 0.0)
        calendar.add(event, iso_time(unix_s))
        server = event.data.get("node") or event.data.get("subject") or ""
        events.append(PastEvent(Entry(seq, 1, "", event, iso_time(unix_s)), unix_s, server, calendar))
    counts = StoredCounts(store, None, calendar)
    review = review_of(events, counts, calendar, (START_S - 3600.0, START_S + 400.0), daemon=True)
    return review, review_html(review, counts, "test")


@pytest.fixture(scope="module")
def stage():
    """A server fails from second 100 to 130; IACE drains and readmits it."""
    stage = FleetStage(
        8, plant=NamedFleet(["shop"], nodes=NAMES, faults=[ServerFault(100, 130, "errors", [BAD], share=1.0)])
    )
    stage.until(EventKind.RESTORATION_VERIFIED)
    return stage


def test_the_page_has_the_incident_and_a_later_outage(stage, tmp_path):
    """The bad server explains its own errors, but not those of all servers from second 240 to 270."""
    drained_s = stage.of(EventKind.ISOLATION_VERIFIED)[0].at_s - 1000.0

    def counted(second, server):
        fails = 240 < second <= 270 or (server == BAD and 100 < second <= drained_s)
        return {Count.ENDED: 10, Count.ANSWERED: 10, Count.TOOK_MS: 200, Count.ERRORS: 10 * fails}

    store = ActivityStore(tmp_path / SERVERS, retention_s=3600.0)
    store.write(
        [Activity.of(START_S + at, 1.0, NAMES, {name: counted(at, name) for name in NAMES}) for at in range(1, 301)]
    )
    review, page = reviewed(stage, store)
    assert [(item.server, len(item.isolations)) for item in review.incidents] == [(BAD, 1)]
    assert [(item.start.unix_s - START_S, item.end.unix_s - START_S) for item in review.disturbances] == [(240, 270)]
    assert ("1 incident." in page, page.count('href="#incident-')) == (True, 2)
    # As in TCP mode, only the tries at the servers were counted.
    assert "failures that users met are unknown" in page
    assert "<th>4xx</th>" not in page
    rows = rows_of(page)
    assert [rows[name][3] == "0 %" for name in ("earlier", "before IACE acted", "after IACE acted")] == [
        True,
        False,
        True,
    ]
    assert rows["after IACE acted"][-1] == "20 ms"
    assert not re.search(r"<script|src=|href=\"[^#]|url\(", page)


def journal(*events):
    """A stage whose daemon has journaled these events, each as its second, kind and data."""
    return SimpleNamespace(
        events=[*FleetStage(8).events, *(Event(kind, 1000.0 + at, data) for at, kind, data in events)]
    )


def drain(from_s, until_s):
    """The events of one isolation of web-2."""
    out = {"node": "web-2", "key": f"isolate-{from_s}", "reason": "errors", "by": "policy"}
    back = out | {"key": f"restore-{until_s}"}
    decision = {
        "cluster": "all",
        "gravity": 4.0,
        "components": {},
        "until_s": 9e3,
        "offence": 1,
        "backoff_s": 20.0,
        "tokens": 4.0,
    }
    return [
        (from_s, EventKind.ISOLATION_INTENDED, out | decision),
        (from_s, EventKind.ISOLATION_VERIFIED, out),
        (from_s, EventKind.ACTIONS_SETTLED, {}),
        (until_s, EventKind.RESTORATION_INTENDED, back),
        (until_s, EventKind.RESTORATION_VERIFIED, back),
        (until_s, EventKind.ACTIONS_SETTLED, {}),
    ]


def outage(directory, from_s, until_s):
    """A store with 300 seconds, in which all requests have failed in that time."""
    store = ActivityStore(directory / SERVERS, retention_s=3600.0)
    counts = ({Count.SERVICE_REQUESTS: 10, Count.SERVICE_FAILED: 10 * (from_s < at <= until_s)} for at in range(301))
    store.write([Activity.of(START_S + at, 1.0, ["web-3"], {"web-3": row}) for at, row in enumerate(counts)])
    return store


@pytest.mark.parametrize(("returned_s", "was_out"), [(100, False), (160, True)])
def test_a_server_between_two_isolations_is_not_called_isolated(tmp_path, returned_s, was_out):
    """Nor do the failures of that time count against its first isolation."""
    _, page = reviewed(journal(*drain(80, returned_s), *drain(250, 280)), outage(tmp_path, 150, 180))
    assert ("this time: web-2" in page) is was_out
    assert (rows_of(page)["after IACE acted"][3] != "0 %") is was_out


@pytest.mark.parametrize(("failing_until_s", "is_contradicted"), [(80, False), (200, True)])
def test_a_verdict_is_checked_against_the_counts(tmp_path, failing_until_s, is_contradicted):
    """The page does not repeat without comment that an isolation helped, while users kept failing."""
    verdict = {"node": "web-2", "signal": "errors", "helped": True, "before": 0.025, "after": 0.0}
    events = sorted([*drain(80, 200), (100, EventKind.ISOLATION_JUDGED, verdict)], key=lambda event: event[0])
    _, page = reviewed(journal(*events), outage(tmp_path, 70, failing_until_s))
    assert ("do not confirm" in page) is is_contradicted


def test_a_repeated_refusal_is_listed_once(tmp_path):
    """Two guards take turns, with changing figures. Each has one row, with the number of repetitions."""
    refusals = [
        (
            100 + number,
            EventKind.ISOLATION_BLOCKED,
            {"subject": "web-2", "gravity": 3.0, "guard": guard, "observed": number, "limit": 3},
        )
        for number, guard in enumerate(["quorum", "load"] * 20)
    ]
    _, page = reviewed(journal(*refusals), outage(tmp_path, 0, 0))
    assert page.count("web-2 stays in service") == page.count("repeated 19 times") == 2


def test_missing_counts_are_not_shown_as_zeros(stage, tmp_path):
    """A damaged store leaves the incident with its evidence."""
    (tmp_path / SERVERS).write_text("not a database" * 100)
    review, page = reviewed(stage, ActivityStore(tmp_path / SERVERS, retention_s=0.0))
    assert (len(review.incidents), review.courses) == (1, {})
    assert ("verdict" in rows_of(page), "after IACE acted" in rows_of(page)) == (True, False)
    assert "could not be read" in page


def test_each_service_of_a_prometheus_has_its_own_figures(tmp_path, monkeypatch, capsys):
    """All servers of api fail meanwhile, which does not count against the isolation in shop; the daemon still runs."""
    faults = [
        ServerFault(70, 5000, "errors", ["shop/web-3"], share=0.5),
        ServerFault(60, 5000, "errors", [f"api/web-{number}" for number in range(1, 9)], share=0.9),
    ]
    fleet = GoverningFleet(tmp_path, monkeypatch, ("shop", "api", "search"), faults=faults)

    def report(*options):
        fleet.daemon.flush()
        capsys.readouterr()
        code = main(
            ["report", "--html", str(tmp_path / "a.html"), "--data-dir", str(tmp_path), "--format", "json", *options]
        )
        return code, json.loads(capsys.readouterr().out or "{}")

    try:
        fleet.ticks(20)
        assert report()[1]["incidents"] == 0
        fleet.ticks(90)
        # The test's minutes take the daemon no time, so its problem has not lasted.
        of_api = report("api")[1]
        assert (of_api["disturbances"], of_api["problems"]) == (1, 0)
        assert "1 disturbance that IACE did not report" in of_api["headline"]
        assert "was disturbed" not in of_api["headline"]
        assert report("shoq")[0] == 1
        assert report("shop")[1]["incidents"] == 1
    finally:
        fleet.die()
        fleet.lease.__exit__(None, None, None)
    page = (tmp_path / "a.html").read_text()
    assert "<th>failed</th>" not in page  # the servers' own metrics do not show what users got
    rows = rows_of(page)
    assert float(rows["after IACE acted"][2].removesuffix(" %")) < 1.0


def test_a_directory_without_a_journal_is_an_error(tmp_path):
    """No page claims that nothing happened."""
    assert main(["report", "--html", str(tmp_path / "a.html"), "--data-dir", str(tmp_path)]) == 65
    assert not (tmp_path / "a.html").exists()


def test_the_page_begins_with_totals_and_states_a_repetition_once(tmp_path, monkeypatch):
    """The incidents of a pattern are folded below its sentence."""
    faults = [ServerFault(at_s, at_s + 20, "errors", ["web-2"], share=1.0) for at_s in (50, 250, 450, 650)]
    stage = FleetStage(8, plant=NamedFleet(["shop"], nodes=NAMES, faults=faults))
    stage.tick(700)
    monkeypatch.setattr(StoredCounts, "totals", lambda *_: RequestTotals(1200.0, failed=30.0, least_failed=1200.0))
    review, page = reviewed(stage, ActivityStore(tmp_path / SERVERS, retention_s=3600.0))
    assert rows_of(page)["failed requests"] == ["30", "at least 1,230", "at least 1,200"]
    (repetition,) = review.repetitions
    assert page.index("balancer alone") < page.index(f"<details><summary>{repetition.text}")
    assert page.count('href="#incident-') == len(review.incidents)


def test_an_isolation_that_did_not_help_has_no_estimate(tmp_path):
    """Its verdict covers seconds, so the page does not claim that it has spared users nothing."""
    verdict = {"node": "web-2", "signal": "errors", "helped": False, "before": 0.125, "after": 0.125}
    verdict |= {"cluster": "all", "until_s": 9e3, "well_below": 0.01}
    events = sorted([*drain(80, 200), (100, EventKind.ISOLATION_JUDGED, verdict)], key=lambda event: event[0])
    store = outage(tmp_path, 70, 200)
    review, _ = reviewed(journal(*events), store)
    assert [isolation.helped for isolation in review.incidents[0].isolations] == [False]
    page = review_html(replace(review, system="fleet"), StoredCounts(store, None, PlantCalendar()), "test")
    assert "IACE cannot tell what taking requests from web-2 has spared" in page


def test_restoring_the_owners_values_is_no_kept_change(tmp_path):
    def trial(number, direction):
        step = {"key": f"apply-{number}", "from": {}, "to": {}, "reason": "", "baseline": {}}
        started = Event(EventKind.TRIAL_STARTED, 1000.0 + number, {"trial": number, "direction": direction, **step})
        return [started, Event(EventKind.TRIAL_KEPT, 1000.0 + number, {"trial": number})]

    stage = SimpleNamespace(events=[Event(EventKind.RUN_STARTED, 1000.0, {"epoch": 1})])
    review, _ = reviewed(stage, ActivityStore(tmp_path / SERVERS, retention_s=0.0))
    events = [SimpleNamespace(event=event) for event in (*trial(1, SEARCH), *trial(2, UNDO))]
    assert "tried 1 change of its parameters, and kept 1." in headline(replace(review, other_events=events))


def test_the_page_of_a_cluster_begins_with_its_healing_and_has_the_charts(tmp_path, monkeypatch):
    """IACE's self-test is no incident, and a parameter that has not changed has no chart."""
    monkeypatch.chdir(tmp_path)
    assert main(["run", "--scenario", "heal-lambda"]) == 0
    assert main(["report", "--html", "page.html"]) == 0
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    assert re.search(
        r'"lead">To heal the system, IACE tried \d changes? of its parameters, and kept \d\. IACE iso', page
    )
    assert re.findall(r"<h2>(.*?)<", page)[:2] == ["Healing", "KPIs and parameters"]
    labels = set(re.findall(r'text-anchor="end">(.*?)<', page))
    assert {"coherence", "GAS", "I_eff", "HARU λ1"} <= labels
    assert not any("CAF" in label for label in labels)
