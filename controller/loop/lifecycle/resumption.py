"""Finds where a daemon continues after a restart: its recent events, its wall clock and the governor's time."""

from collections.abc import Iterable
from contextlib import suppress

from controller.loop.lifecycle.plant_connection import Job, new_record
from controller.loop.system_kind import system_of
from controller.runtime.clock import SteadyClock
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_record import Recorded, RunRecord
from metrics.errors import StoreDamagedError
from metrics.store.sqlite import SqliteStore
from metrics.store.writer import NS_PER_S
from metrics.time_text import unix_time
from state.journal.journal import Entry, Journal, Recovered

TRIM_TICKS = 3600  # what reports look back on
CLOCK_NOTE = "clock"


def resumed_record(job: Job, journal: Journal, latest: Iterable[Entry], store: SqliteStore) -> RunRecord:
    """The record for reports and queries, with the `latest` entries of the journal."""
    events = [Recorded(entry.seq, entry.hash, entry.event, entry.wall_time) for entry in latest]
    times: list[tuple[float, float]] = []
    with suppress(StoreDamagedError):  # the store has begun a new file
        times = store.times_of_day()
    dated = events if times else journal.entries()  # the telemetry of earlier versions is dated by the events alone
    return new_record(
        job.config,
        journal.noted("run_name") or "govern",
        dry_run=job.dry_run,
        system=system_of(job.config).name,
        events=events,
        calendar=PlantCalendar(((recorded.event, recorded.wall_time) for recorded in dated), times),
    )


def steady_clock(journal: Journal) -> SteadyClock:
    """The wall clock, which never goes back, even across restarts; its last value is stored with the journal."""
    least_s = 0.0
    for last in journal.entries(max(1, journal.tip.seq)):
        with suppress(ValueError):  # it is not hashed, so it may have been edited
            least_s = unix_time(last.wall_time)
    clock = SteadyClock(journal.noted(CLOCK_NOTE), least_s=least_s)
    journal.note(CLOCK_NOTE, clock.note)
    return clock


def resumed_s(recovered: Recovered, store: SqliteStore, kpis: Iterable[str]) -> float | None:
    """The governor's time at which to continue: that of the last event or of the newest telemetry."""
    times_s = [] if recovered.at_s is None else [recovered.at_s]
    with suppress(StoreDamagedError):  # the store has begun a new file
        for name in kpis:
            sample = store.latest(f"kpi.{name}")
            if sample is not None:
                times_s.append(sample.at_ns / NS_PER_S)
    return max(times_s, default=None)
