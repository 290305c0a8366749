"""`iace report --html FILE` writes a page of what IACE did from the data directory, whether a daemon runs or not."""

import argparse
import json
import sys
import time
from contextlib import ExitStack, closing

from controller.commands import parser as cli
from controller.commands.progress import progress_bar
from controller.runtime.data_dir import DAEMON, SERVERS, TELEMETRY, USUAL, has_journal, journal_path, run_numbers
from controller.runtime.files import PRIVATE_MODE, PUBLIC_MODE
from controller.runtime.leadership.journal_access import open_stored
from controller.runtime.own_files import require_replaceable
from controller.runtime.suggestions import suggestion
from controller.runtime.terminal import wrapped
from controller.sources.usual_store import BY_BALANCER, UsualStore
from controller.views.past.review import review_of
from controller.views.past.review_page import headline, period_totals, review_html
from controller.views.past.selection import events_since
from controller.views.past.service_counts import StoredCounts
from controller.views.report.event_text import printable
from controller.views.report.plant_calendar import calendar_of
from controller.views.report.report_files import write_file
from metrics.errors import BadDataError, IaceError
from metrics.store.activity_store import ActivityStore
from metrics.store.sqlite import SqliteStore

NOT_FOUND = 1  # as `iace report` without --html


def write_page(options: argparse.Namespace, service: str | None) -> int:
    """Write the page about one service, or all, and print its headline; returns the exit code."""
    if options.html.resolve().is_relative_to(options.data_dir.resolve()) and options.html.suffix != ".html":
        raise BadDataError(f"--html {options.html} may replace a file of the data directory: end its name in .html")
    require_replaceable(options.html, "--html")
    run = _chosen_run(options)
    path = journal_path(options.data_dir, run)
    calendar = calendar_of(path, open_stored(path))
    now_s = time.time()
    with closing(open_stored(path)) as journal:
        events = events_since(journal, calendar.plant_s(now_s - options.last) or 0.0)
    if not events:
        raise BadDataError(f"the journal in {path.parent} has no events yet: IACE has not reached the servers")
    with ExitStack() as stack:
        telemetry = None
        problems = []
        try:
            if path.with_name(TELEMETRY).exists():
                telemetry = stack.enter_context(closing(SqliteStore(path.with_name(TELEMETRY))))
        except IaceError as error:
            problems.append(str(error))
        counters = ActivityStore(options.data_dir / SERVERS, retention_s=0.0)
        usual = UsualStore(options.data_dir / USUAL, BY_BALANCER)
        counts = StoredCounts(counters, telemetry, calendar, stack.enter_context(progress_bar(total=1.0)), usual)
        counts.problems += problems
        review = review_of(
            events, counts, calendar, (now_s - options.last, now_s), daemon=run == DAEMON, service=service
        )
        services = sorted(filter(None, review.services))
        if service is not None and services and service not in services:
            sys.stderr.write(
                printable(f"iace: the records have no service {service}{suggestion(service, services)}") + "\n"
            )
            return NOT_FOUND
        source = "iace govern" if run == DAEMON else f"run {run}"
        page = review_html(review, counts, f"{source}, service {service}" if service and services else source)
        totals = period_totals(review, counts)
    write_file(options.html, page.encode(), "--html", PRIVATE_MODE if run == DAEMON else PUBLIC_MODE)
    if options.format == "json":
        numbers = {
            "incidents": len(review.incidents),
            "disturbances": len(review.disturbances),
            "problems": len(review.problems),
        }
        document = {"totals": totals, "file": str(options.html), "headline": headline(review), **numbers}
        return cli.output(json.dumps(document) + "\n")
    return cli.output(wrapped(f"{headline(review)}\nThe page: {printable(str(options.html))}\n"))


def _chosen_run(options: argparse.Namespace) -> int | str:
    """The run of `--run`; or else the daemon, or without its journal the latest run."""
    chosen: int | str | None = options.run
    if chosen is not None:
        return chosen
    runs: list[int | str] = [DAEMON, *reversed(run_numbers(options.data_dir))]
    for run in runs:
        if has_journal(journal_path(options.data_dir, run)):
            return run
    raise BadDataError(f"no journal in {options.data_dir}: name the directory of `iace govern` with --data-dir")
