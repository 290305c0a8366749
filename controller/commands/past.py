"""`iace explain SERVER --at TIME` answers from the data directory alone, whether a daemon runs or not."""

import argparse
import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from controller.commands import parser as cli
from controller.runtime.data_dir import DAEMON, SERVERS, has_journal, journal_path, run_numbers
from controller.runtime.leadership.journal_access import open_stored
from controller.runtime.suggestions import did_you_mean, nearest, suggestion
from controller.runtime.terminal import wrapped
from controller.views.past.documents import SavedIncident
from controller.views.past.episodes import Episode, closest, episodes_of
from controller.views.past.events import PastEvent, dated_events, full_name, past_events
from controller.views.past.explanation import as_text, explanation, saved_text
from controller.views.past.period import Period
from controller.views.past.selection import events_about
from controller.views.report.event_text import printable
from metrics.errors import BadDataError, IaceError
from metrics.store.activity_store import ActivityStore
from metrics.time_text import date_time

NOT_FOUND = 1  # as `iace explain` without --at
EVENTS_FOR_HINT = 2000  # in which similar names are searched


@dataclass(frozen=True, slots=True)
class ServerPast:
    """What one journal has about a server."""

    run: int | str
    server: str  # its full name
    events: list[PastEvent]  # those that concern it, and at least the first one
    episodes: list[Episode]


def explain_past(options: argparse.Namespace) -> int:
    """Print what IACE did with a server at the time of `--at`; returns the exit code."""
    period: Period = options.at
    if not period.since_start and period.start_s > time.time():
        return cli.usage_error("explain", f"--at: {period} is in the future; it is {date_time(time.time())} now")
    counted_servers = _counted_servers(options.data_dir, period)
    past = _best(list(_pasts(options, period, counted_servers)), period)
    if not past.episodes:
        event_servers = {event.server for event in past.events}
        if counted_servers and past.server not in counted_servers | event_servers:
            sys.stderr.write(
                printable(f"iace: there was no server {past.server}{suggestion(past.server, counted_servers)}") + "\n"
            )
            return NOT_FOUND
        if past.server not in counted_servers | event_servers:  # a healthy server leaves no trace in the journal
            hint = did_you_mean(nearest(past.server, event_servers | _lately_named(options.data_dir, past.run)))
            sys.stderr.write(printable(f"iace: no event names {past.server}, so check its spelling{hint}") + "\n")
    document = explanation(past.server, period, past.events, past.episodes)
    if options.format == "json":
        saved = {} if options.save is None else {"saved": _save(options, past, period)}
        return cli.output(json.dumps({**document, "run": past.run, **saved}, ensure_ascii=False) + "\n")
    if not document["is_at_that_time"] and time.localtime().tm_gmtoff and not period.since_start:
        sys.stderr.write(f"iace: times are in UTC; for this machine's time zone append {time.strftime('%z')}\n")
    cli.output(wrapped(as_text(document)))
    return 0 if options.save is None else cli.output(wrapped(saved_text(_save(options, past, period))))


def _save(options: argparse.Namespace, past: ServerPast, period: Period) -> SavedIncident:
    """Write the incident to the file of `--save`, and replay that file; returns what it has, and both decisions."""
    from controller.config.loader import load
    from controller.replay.incidents import export
    from controller.replay.incidents.incident import read_incident, write_incident
    from controller.replay.incidents.replay import replay
    from controller.runtime.files import PRIVATE_MODE
    from controller.runtime.own_files import require_replaceable
    from controller.views.report.report_files import writing

    if not past.events or past.events[-1].calendar.system != "fleet":
        raise BadDataError(f"--save is for servers; to replay a QECS cluster, use iace backtest --from {past.run}")
    if options.save.resolve().is_relative_to(options.data_dir.resolve()) and options.save.exists():
        raise BadDataError(f"--save {options.save} would replace a file of the data directory: choose another name")
    require_replaceable(options.save, "--save")
    episode = closest(past.episodes, period)
    decisive = None if episode is None else episode.decisive(period)
    store = ActivityStore(options.data_dir / SERVERS, retention_s=0.0)
    directory = journal_path(options.data_dir, past.run).parent
    recorded = None if decisive is None else export.recorded_before(decisive, past.events, directory)
    if decisive is None or recorded is None:
        end_s, ahead_s = export.end_of_counts(decisive, past.events, min(period.end_s, time.time()))
        incident = export.from_stored_counts(past.server, end_s, ahead_s, store, lambda: load(options.config))
    else:
        incident = export.with_earlier_counts(recorded, store, decisive)
    incident = export.completed(incident, past.server, decisive, past.events, daemon=past.run == DAEMON)
    with writing(options.save, "--save"):
        write_incident(options.save, incident, PRIVATE_MODE)
    expected, replayed = incident.expected, replay(read_incident(options.save))
    return {
        "file": str(options.save),
        "servers": len(incident.ticks[-1].topology.nodes),
        "span_s": incident.ticks[-1].at_s - incident.ticks[0].at_s,
        "was_recorded": recorded is not None,
        "expected": {"decision": expected.decision, "at_s": expected.at_s},
        "replayed": {"decision": replayed.decision, "at_s": replayed.at_s},
        "agrees": replayed.agrees_with(expected),
    }


def _counted_servers(data_dir: Path, period: Period) -> set[str]:
    """The servers whose counts are stored for that time; empty if there are none, or if they cannot be read."""
    store = ActivityStore(data_dir / SERVERS, retention_s=0.0)
    try:
        return {name for step in store.totals(period.start_s, period.end_s, 86_400.0) for name in step.servers}
    except IaceError:
        return set()


def _lately_named(data_dir: Path, run: int | str) -> set[str]:
    """The servers in the latest events of a journal."""
    with closing(open_stored(journal_path(data_dir, run))) as journal:
        return {past.server for past in dated_events(journal.entries(journal.tip.seq - EVENTS_FOR_HINT))}


def _pasts(options: argparse.Namespace, period: Period, counted_servers: set[str]) -> Iterator[ServerPast]:
    """The server's past in the journal of `--run`; or else in the daemon's, and in those of the runs since `period`."""
    if options.run is not None:
        yield _read(options, options.run, counted_servers)
        return
    runs = [run for run in run_numbers(options.data_dir) if has_journal(journal_path(options.data_dir, run))]
    if has_journal(journal_path(options.data_dir, DAEMON)) and not (period.since_start and runs):
        yield _read(options, DAEMON, counted_servers)
    elif not runs:
        raise BadDataError(f"no journal in {options.data_dir}: name the directory of `iace govern` with --data-dir")
    for run in reversed(runs):
        past = _read(options, run, counted_servers)
        yield past
        if past.events and past.events[0].time_for(period) <= period.start_s:
            return


def _read(options: argparse.Namespace, run: int | str, counted_servers: set[str]) -> ServerPast:
    with closing(open_stored(journal_path(options.data_dir, run))) as journal:
        # A saved incident also has what happened to the server's peers.
        events = events_about(journal, options.subject) if options.save is None else list(past_events(journal))
    server = full_name(options.subject, counted_servers | {past.server for past in events})
    return ServerPast(run, server, events, episodes_of(server, events, daemon=run == DAEMON))


def _best(pasts: list[ServerPast], period: Period) -> ServerPast:
    """The journal with the closest episode; without one, the first that had begun by that time."""

    def rank(past: ServerPast) -> tuple[float, bool]:
        episode = closest(past.episodes, period)
        has_begun = bool(past.events) and past.events[0].time_for(period) < period.end_s
        return float("inf") if episode is None else episode.distance_s(period), not has_begun

    return min(pasts, key=rank)
