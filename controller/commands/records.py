"""The commands that read stored data: `iace history`, `journal` and `influxdb`; and `iace diagram`."""

import argparse
import shutil
import sys
import textwrap
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from controller.commands import parser as cli
from controller.runtime.data_dir import (
    DAEMON,
    INFLUXDB,
    JOURNAL,
    TELEMETRY,
    command_options,
    has_journal,
    journal_path,
    run_numbers,
)
from controller.runtime.own_files import require_replaceable
from controller.runtime.terminal import wrapped
from metrics.errors import BadDataError, IaceError
from metrics.shell_text import harmless

if TYPE_CHECKING:
    from controller.views.past.events import PastEvent
    from controller.views.report.plant_calendar import PlantCalendar
    from controller.views.telemetry.history import History
    from metrics.store.rollups import Reader
    from state.journal.journal import Entry, Journal

_WIDTH_MIN = 40  # a narrower terminal breaks the lines itself
_REASONS_SHOWN = _EVENTS_SHOWN = 10


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    history = cli.add_command(commands, "history", _history)
    metric = "error_ratio, slow_ratio, bad_servers, or a metric of a QECS cluster; without one, all of them"
    cli.add_argument(history, "metric METRIC", metric, nargs="?")
    cli.add_argument(
        history, "--from", "read from InfluxDB instead: influxdb, or influxdb:NAME for one of several systems"
    )
    cli.add_argument(history, "--config", "configuration file that names the InfluxDB server")
    last, step = "only the last 90s, 15m, 24h, ...", "aggregate over each 10s, 1m, ..."
    cli.add_argument(history, "--last DURATION", last, type=cli.unless_empty(cli.duration))
    cli.add_argument(history, "--step DURATION", step, type=cli.unless_empty(cli.duration))
    aggregate = "how the values of a step are aggregated (default %(default)s)"
    cli.add_argument(history, "--aggregate {mean,min,max,last,count}", aggregate, default="mean")
    cli.add_argument(history, "--format {sparkline,table,csv,json,png}", default="sparkline")
    cli.add_argument(history, "--output FILE", "file for the PNG (default METRIC.png)")
    cli.add_options(history, "--run", "--data-dir")

    description = "Read the journal: every decision of IACE in order, protected against changes by a hash chain."
    actions = cli.add_group(commands, "journal", "show, export or verify the record of all decisions", description)
    cli.add_command(actions, "verify", _verify, "--run", "--data-dir")
    show = cli.add_command(actions, "show", _show, "--run", "--data-dir")
    cli.add_argument(show, "--server SERVER", "only events about this server")
    cli.add_argument(show, "--since TIME", "only from this time on: 03:00 (UTC), yesterday, '2h ago'", type=cli.period)
    cli.add_argument(show, "--until TIME", "only up to this time, which is included", type=cli.period)
    cli.add_command(actions, "export", _export, "--run", "--data-dir")
    copy = cli.add_command(actions, "copy", _copy)
    cli.add_argument(copy, "direction {to-database,to-file}", "direction of the copy")
    cli.add_argument(copy, "--config", "configuration file that names the database (default iace.toml)")
    cli.add_argument(copy, "--data-dir")
    cli.add_command(commands, "diagram", _diagram)

    description = "Points that InfluxDB rejects are kept in DATA-DIR/influxdb with the reason."
    actions = cli.add_group(commands, "influxdb", "send points again that InfluxDB had refused", description)
    resend = cli.add_command(actions, "resend", _resend)
    cli.add_argument(resend, "--dry-run", "only count the rejected points by reason")
    cli.add_options(resend, "--config", "--data-dir")


def _history(options: argparse.Namespace) -> int:
    """Show errors and slow responses over time, and the latest isolations.

    Show what happened under `iace govern` or `iace run`, whichever was active last: as an overview, or as a table, CSV,
    JSON or PNG.

    Examples:
      iace history
      iace history error_ratio --last 2h --step 1m --format csv >errors.csv
      iace history slow_ratio --format png --output slow.png
      iace history error_ratio --from influxdb --last 24h --step 10m
      iace history coherence    # of a QECS cluster
    """
    from controller.views.telemetry import history
    from metrics.store.rollups import Aggregate
    from metrics.store.sqlite import SqliteStore

    if options.source is not None and options.source.partition(":")[0] != "influxdb":
        expected = f"expected influxdb or influxdb:PLANT, got {options.source!r}"
        return cli.usage_error("history", f"--from: {expected}; to choose a run, use --run")
    if options.metric is None and options.format == "png":
        return cli.usage_error("history", f"--format {options.format} needs a METRIC; `iace history` lists them")
    aggregate, axis = Aggregate(options.aggregate), history.UNIX_TIME if options.source else history.PLANT_TIME
    with ExitStack() as stack:
        store, calendar = (_of_influx if options.source else _of_run)(options, stack)
        metrics = [options.metric] if options.metric else store.series("kpi.")
        is_raw = options.step is None
        if isinstance(store, SqliteStore) and is_raw and metrics and options.format == "csv":
            pages = history.read_pages(store, metrics, options.last)
            history.write_csv(([replace(series, calendar=calendar) for series in page] for page in pages), sys.stdout)
            return 0
        if isinstance(store, SqliteStore) and is_raw and options.format in ("sparkline", "png"):
            is_plot = options.format == "png"
            histories = [history.read_curve(store, metric, last_s=options.last, is_plot=is_plot) for metric in metrics]
        else:
            histories = [
                history.read(store, metric, last_s=options.last, step_s=options.step, aggregate=aggregate, axis=axis)
                for metric in metrics
            ]
    return _show_histories(options, [replace(series, calendar=calendar) for series in histories], calendar)


def _show_histories(options: argparse.Namespace, histories: list[History], calendar: PlantCalendar | None) -> int:
    from controller.views.report.report_files import writing
    from controller.views.telemetry import history

    if not histories or (options.metric is None and options.format == "sparkline"):
        events = "" if calendar is None else _latest_events(options, calendar)
        return cli.output(wrapped(history.as_overview(histories) + events))
    if options.format == "json":  # one line for each metric
        return cli.output("".join(map(history.as_json, histories)))
    if options.format == "csv":
        history.write_csv([histories], sys.stdout)
        return 0
    if options.format == "table":
        return cli.output(history.as_table(*histories))
    if options.format == "sparkline":
        return cli.output(wrapped(history.as_sparkline(histories[0])))
    target = options.output or Path(f"{histories[0].series}.png")
    if target.is_file():  # a device, such as /dev/stdout, is written to, and not replaced
        require_replaceable(target, "--output")
    with writing(target, "--output"):
        history.as_png(histories[0], target)
    return cli.output(f"{target}\n")


def _of_run(options: argparse.Namespace, stack: ExitStack) -> tuple[Reader, PlantCalendar | None]:
    """The telemetry of a run, open until `stack` is closed, and the times of day if its journal has them."""
    from controller.runtime.leadership.journal_access import open_stored
    from controller.views.report.plant_calendar import calendar_of
    from metrics.store.sqlite import SqliteStore

    _choose_latest(options)
    journal = chosen_journal(options)
    path = journal.with_name(TELEMETRY)
    if not path.exists():
        raise BadDataError(f"no telemetry at {path}: this run stored none")
    store = stack.enter_context(closing(SqliteStore(path)))
    with suppress(IaceError):
        return store, calendar_of(journal, open_stored(journal))
    return store, None


def _choose_latest(options: argparse.Namespace) -> None:
    """Set `--run`, unless it was given, to the daemon or the run that was active last."""
    if options.run is None:
        runs: list[int | str] = [*run_numbers(options.data_dir)[-1:], DAEMON]
        options.run = max(runs, key=lambda run: _last_written_s(journal_path(options.data_dir, run).parent))
        if not journal_path(options.data_dir, options.run).parent.exists():
            raise BadDataError(f"no history in {options.data_dir}: start iace govern or iace run, or name --data-dir")


def _last_written_s(directory: Path) -> float:
    """When the telemetry in a directory was last changed, Unix time; 0 if there is none."""
    files = (directory / TELEMETRY, directory / f"{TELEMETRY}-wal")  # a reader creates an empty log
    return max((file.stat().st_mtime for file in files if file.exists() and file.stat().st_size), default=0.0)


def _latest_events(options: argparse.Namespace, calendar: PlantCalendar) -> str:
    """The latest events that IACE prints while it governs, below a title; "" if there are none."""
    from controller.views.report.event_text import shown_kind, texts

    kinds = set(texts()["milestones"]) - {"PROPOSAL_WRITTEN"}
    lines = deque[str]()
    with suppress(IaceError), _opened(options) as journal:
        entries = (entry for entry in journal.latest() if shown_kind(entry.event) in kinds)
        for entry in islice(entries, _EVENTS_SHOWN):
            at = calendar.event_text(entry.event, entry.wall_time)
            lines.appendleft(f"  {at}  {calendar.sentence(entry.event)}\n")
    everything = f"iace journal show {command_options(options.data_dir, options.run)}"
    return f"latest events (all: {everything})\n{''.join(lines)}" if lines else ""


def _of_influx(options: argparse.Namespace, stack: ExitStack) -> tuple[Reader, None]:
    from controller.config.loader import load
    from controller.recordings.plant import plant_of
    from controller.views.telemetry.sinks import influx_history

    config = load(options.config)
    return stack.enter_context(influx_history(config, plant_of(options.source, config))), None


def chosen_journal(options: argparse.Namespace) -> Path:
    """The journal to read; says which one it is if both a run and the daemon have one, and none was named."""
    numbers = run_numbers(options.data_dir) if options.run is None else []
    if numbers and has_journal(options.data_dir / DAEMON / JOURNAL):
        sys.stderr.write(f"iace: this is run {numbers[-1]}; the daemon's is read with --run {DAEMON}\n")
    return journal_path(options.data_dir, options.run)


def _opened(options: argparse.Namespace) -> closing[Journal]:
    from controller.runtime.leadership.journal_access import open_stored

    return closing(open_stored(chosen_journal(options)))


def _verify(options: argparse.Namespace) -> int:
    """Verify the hash chain; exit code 65 and the event's number if it is broken."""
    with _opened(options) as journal:
        count = sum(1 for _ in journal.entries())
        sys.stdout.write(f"{journal.path}: {count} events, no gaps, chain intact, tip {journal.tip.hash}\n")
        if journal.first_seq > 1:
            pruned = f"events 1 to {journal.first_seq - 1} have been pruned by journal.snapshots_kept"
            sys.stdout.write(f"{pruned}, so they cannot be verified\n")
    return 0


def _show(options: argparse.Namespace) -> int:
    """Print the events as text, of the daemon or the run that was active last.

    Print the events as text, of the daemon or the run that was active last.

    Example:
      iace journal show --server web3 --since 03:00 --until 04:00
    """
    since, until = options.since, options.until
    if since and until and since.since_start == until.since_start and since.start_s >= until.end_s:
        return cli.usage_error("journal show", f"--since {since} is after --until {until}: add a date to both")
    _choose_latest(options)
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    with _opened(options) as journal:
        for past in _selected(journal, options):
            entry, calendar = past.entry, past.calendar
            kind = "" if calendar.system == "fleet" else f" ({entry.event.kind})"  # their names are those of QECS
            line = f"{entry.seq:5d}  {_written(entry, calendar)}  {calendar.sentence(entry.event)}{kind}"
            if 0 < width < len(line):
                line = textwrap.fill(line, max(width, _WIDTH_MIN), subsequent_indent=" " * 7, break_on_hyphens=False)
            sys.stdout.write(f"{line}\n")
    return 0


def _selected(journal: Journal, options: argparse.Namespace) -> Iterator[PastEvent]:
    """The events that match --server, --since and --until."""
    from controller.runtime.suggestions import did_you_mean, nearest
    from controller.views.past.events import full_name, past_events
    from controller.views.past.selection import events_about

    server, since, until = options.server, options.since, options.until
    events: Iterable[PastEvent] = past_events(journal)
    if server is not None:
        events = events_about(journal, server)
        server = full_name(server, {past.server for past in events})
        if all(past.server != server for past in events):
            event_servers = {past.server for past in past_events(journal)}
            sys.stderr.write(
                harmless(f"iace: no event names {server}{did_you_mean(nearest(server, event_servers))}") + "\n"
            )
    for past in events:
        is_early = since is not None and past.time_for(since) < since.start_s
        is_late = until is not None and past.time_for(until) >= until.end_s
        if server in (None, past.server) and not is_early and not is_late:
            yield past


def _export(options: argparse.Namespace) -> int:
    """Print the events as canonical JSON lines."""
    with _opened(options) as journal:
        for entry, calendar in _dated(journal):
            sys.stdout.write(entry.line(calendar.event_iso(entry.event, entry.wall_time)) + "\n")
    return 0


def _copy(options: argparse.Namespace) -> int:
    """Copy the daemon's journal into the shared database of [journal], or back into a file.

    Copy the journal of iace govern with all events, their hash chain and the notes on them. Stop all controllers first.
    The target must not contain any events yet.
    """
    from controller.config.loader import load
    from controller.loop.lifecycle.journal_copy import copy_to_database, copy_to_file

    copy = copy_to_database if options.direction == "to-database" else copy_to_file
    source, target, count = copy(load(options.config), options.data_dir)
    return cli.output(f"{count} events copied from {source} to {target}; the original is unchanged\n")


def _dated(journal: Journal) -> Iterator[tuple[Entry, PlantCalendar]]:
    """The events, each with the calendar as of that event."""
    from controller.views.report.plant_calendar import PlantCalendar

    calendar = PlantCalendar()
    for entry in journal.entries():
        calendar.add(entry.event, entry.wall_time)
        yield entry, calendar


def _written(entry: Entry, calendar: PlantCalendar) -> str:
    """The time of an event; in virtual time both the time of day and the time since the start of the run."""
    from metrics.time_text import date_time, unix_time

    event_time = calendar.event_text(entry.event, entry.wall_time)
    with suppress(ValueError):  # the time is not part of the hash, so it may have been changed
        return f"{date_time(unix_time(entry.wall_time))} {event_time:<12}" if event_time[0] == "+" else event_time
    return event_time


def _diagram(_options: argparse.Namespace) -> int:
    """Print the state machine as a Mermaid diagram."""
    from state.machine.state_machine import mermaid

    return cli.output(mermaid())


def _resend(options: argparse.Namespace) -> int:
    """Send the rejected points again, once the cause is fixed.

    Send the rejected points again; the daemon may be running. If some are rejected again, they are kept with the new
    reason, and the exit code is 1.

    Example:
      iace influxdb resend --dry-run     # how many there are, and why
      iace influxdb resend
    """
    from controller.config.loader import load
    from controller.views.report.event_text import printable
    from controller.views.telemetry.sinks import target
    from metrics.store.influx import InfluxClient
    from metrics.store.spool import refused_lines, resend

    directory = options.data_dir / INFLUXDB
    if options.dry_run:
        left = list(refused_lines(directory))
        outcome = f"{len(left)} points were refused"
    else:
        with closing(InfluxClient(target(load(options.config)))) as client:
            written, refused = resend(directory, client.send)
        left = list(refused)
        outcome = f"{written} points written, {len(left)} refused again"
    reasons = Counter(line.reason for line in left).most_common(_REASONS_SHOWN)
    sys.stdout.write("\n".join([outcome, *(f"{count:8}  {printable(reason)}" for reason, count in reasons)]) + "\n")
    return int(bool(left) and not options.dry_run)
