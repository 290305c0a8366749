"""The page of `iace report --html` agrees with the clients' own records, in the situations of the audit."""

import re
from dataclasses import replace
from html import unescape

import numpy as np
import pytest
from night import at_night

from controller.views.past.events import PastEvent
from controller.views.past.review import review_of
from controller.views.past.review_page import review_html
from controller.views.past.service_counts import StoredCounts
from controller.views.report.plant_calendar import PlantCalendar
from metrics.store.activity_store import ActivityStore
from metrics.time_text import duration_s, iso_time
from state.journal.journal import Entry
from testbed.audit.checks import LAG_S, OVERDUE_S, RELATIVE_TOLERANCE, TOLERANCE
from testbed.audit.simulated import AuditedDaemon, run
from testbed.audit.situations import Setup, draw

pytestmark = pytest.mark.proof
SETUPS = [setup for setup in Setup if not setup.is_scraped]  # of the others, the page shows only reported errors


def pages_of(situations, directory):
    """Govern the situations, and return the record of each with its page. Simulated time is Unix time."""
    store = ActivityStore(directory / "servers.db", retention_s=np.inf)
    pages = []

    class Daemon(AuditedDaemon):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.activities = []

        def note_claims(self, records):
            self.records = records
            self.activities.append(self.latest.findings.counts.activity)

        def close(self):
            super().close()
            store.path.unlink(missing_ok=True)
            store.write(self.activities)
            pages.extend((record, page_of(service, self.events, store)) for service, record in self.records.items())

    run(situations, stage=Daemon)
    return pages


def page_of(service, events, store):
    calendar = PlantCalendar()
    calendar.system = "fleet"
    past = []
    for seq, event in enumerate(events, start=1):
        server = event.data.get("node") or event.data.get("subject") or ""
        past.append(PastEvent(Entry(seq, 1, "", event, iso_time(event.at_s)), event.at_s, server, calendar))
    counts = StoredCounts(store, None, calendar)
    return review_html(review_of(past, counts, calendar, (0.0, 400.0), daemon=True, service=service), counts, "audit")


def failed_shares(page):
    """The start, the end and the text of each share of failed requests in the page's tables."""
    page = re.sub(r">\s+<", "><", unescape(page).replace("\xa0", " "))
    for table in re.findall(r"What users got</h3><div.*?</table>", page, re.DOTALL):
        header, *rows = (re.findall(r"<t[dh]>(.*?)</t[dh]>", row) for row in re.findall(r"<tr>(.*?)</tr>", table))
        for cells in (dict(zip(header, row, strict=True)) for row in rows):
            if cells.get("failed", "").endswith("%"):
                _, minutes, seconds = map(int, re.findall(r"\d+", cells["from"]))
                from_s = 60 * minutes + seconds
                yield from_s, from_s + duration_s(cells["for"].replace(" ", "")), cells["failed"]


@pytest.mark.parametrize("seeds", [range(7000, 7008), at_night(range(7100, 7125))], ids=["sample", "more"])
@pytest.mark.parametrize("setup", SETUPS, ids=lambda setup: setup.name)
def test_each_share_on_the_page_is_the_clients_share(setup, seeds, tmp_path):
    """It is within the tolerance of the audit, unless the page calls it unknown."""
    checked = 0
    untrue = []
    for record, page in pages_of([replace(draw(seed, setup), restarts_iace=False) for seed in seeds], tmp_path):
        for from_s, until_s, text in failed_shares(page):
            shifts_s = np.arange(-1.0, LAG_S + 1.0)
            failed, requests = record.results.ended(from_s - shifts_s, until_s - shifts_s)
            overdue = record.results.waiting(until_s, OVERDUE_S)
            least = (failed / np.maximum(requests, 1)).min()
            most = ((failed + overdue) / np.maximum(requests + overdue, 1)).max()
            shown = float(text.split()[-2]) / 100
            checked += 1
            if not (1 - RELATIVE_TOLERANCE) * least - TOLERANCE <= shown <= (1 + RELATIVE_TOLERANCE) * most + TOLERANCE:
                untrue.append(f"{from_s}-{until_s} s: {text}, not {least:.0%} to {most:.0%}; {record.situation}")
    assert checked
    assert not untrue, "\n".join(untrue)
