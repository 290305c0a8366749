"""Converts the plant times of a journal to times of day, and back."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from controller.runtime.clock import utc_ns
from controller.runtime.data_dir import TELEMETRY
from controller.views.report.event_text import Vocabulary, printable, sentence
from metrics.errors import IaceError
from metrics.number_text import UNIX_FROM_S, moment
from metrics.time_text import date_time, duration, iso_time
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

if TYPE_CHECKING:
    from state.journal.journal import Entry, Journal


SLACK_S = 2.0  # the two clocks are read one after the other, and a plant's ticks arrive irregularly
ANCHORS_MAX = 20_000
LATEST_EVENTS = 1000  # that may be newer than the times that a daemon has stored
RESTART_S = 0.001  # between the last sample before a restart and the first one after it, which have the same plant time

# Plant times in JSON answers and reports. `since_s` is accompanied by `since`, its time of day.
_NAMES = ("at", "since", "from", "to", "until", "first", "last", "expires", "written", "started", "ended")
DATED = tuple(f"{name}_s" for name in _NAMES)


class PlantCalendar:
    """The times of day for one journal; events are added in its order, and any thread may read.

    The journal records plant seconds, which restart with the plant, stand still while the controller is down, and may
    be longer or shorter than real ones. With each event it also records the time of day, from which this module
    interpolates. There are two exceptions. A recording has its own dates. A simulated plant has no time of day, only
    its age: "+6 min 42 s" after its start, the same in every equal run.

    Args:
        events: the journal's, each with the time of day at which it was recorded.
        times: plant seconds with their Unix times, as `anchors` returned them earlier.

    Attributes:
        ahead_s: how far the clock for pauses and exemptions is ahead of the machine's, which may be set.
        system: the governed system, whose terms `sentence` uses.
    """

    def __init__(self, events: Iterable[tuple[Event, str]] = (), times: Iterable[tuple[float, float]] = ()) -> None:
        self.ahead_s = 0.0
        self.system = ""
        self._real = True  # the plant runs in real time
        self._anchors: tuple[list[float], list[float]] = ([], [])  # plant seconds, and the corresponding Unix times
        for event, wall_time in events:
            self.add(event, wall_time)
        if times := list(times):
            times, self._anchors = sorted([*times, *self.anchors]), ([], [])
            for at_s, unix_s in times:
                self.note(at_s, unix_s)

    @classmethod
    def of_recording(cls) -> Self:
        """The calendar of a recording, whose times are Unix times, or start anywhere."""
        calendar = cls()
        calendar._real = False
        return calendar

    def add(self, event: Event, wall_time: str) -> None:
        """Add an event with the time of day at which it was recorded; "" if that is unknown."""
        if is_a(event, ev.Beginning):
            self._real, self.system = _in_real_time(event), str(event.data.get("system", self.system))
        with suppress(ValueError):  # it is not part of the hash, so it may have been changed
            self.note(event.at_s, utc_ns(wall_time) / 1e9)

    @property
    def anchors(self) -> list[tuple[float, float]]:
        """Plant seconds with their Unix times, from which all others follow."""
        return list(zip(*self._anchors, strict=False))  # another thread may be adding one

    def note(self, at_s: float, unix_s: float) -> None:
        """Record that the plant's second `at_s` is now."""
        plant_s, ours_s = self._anchors
        if plant_s and (at_s < plant_s[-1] or abs(ours_s[-1] + at_s - plant_s[-1] - unix_s) <= SLACK_S):
            return
        if len(plant_s) >= ANCHORS_MAX:
            plant_s, ours_s = self._anchors = (plant_s[ANCHORS_MAX // 2 :], ours_s[ANCHORS_MAX // 2 :])
        ours_s.append(unix_s)
        plant_s.append(at_s)

    def unix_s(self, at_s: float) -> float | None:
        """Unix time of the plant's second `at_s`; None if it has none."""
        if not self._real:
            return at_s if at_s >= UNIX_FROM_S else None
        plant_s, ours_s = self._anchors
        if not plant_s:
            return None
        index = max(0, bisect_right(plant_s, at_s) - 1)
        if plant_s[index] < UNIX_FROM_S <= at_s:  # a fleet's time jumps from 0 to Unix time with its first measurement
            return at_s
        pace = _pace(plant_s, ours_s, index) if at_s >= plant_s[0] else 1.0
        return ours_s[index] + (at_s - plant_s[index]) / pace

    def sample_unix_s(self, at_s: float) -> float | None:
        """Return the Unix time of a stored sample. A sample in the second of a restart was taken before it."""
        unix_s = self.unix_s(at_s - RESTART_S)
        return None if unix_s is None else round(unix_s + RESTART_S, 6)

    def sample_s(self, at_s: float) -> float:
        """The plant second at which to store a new sample, so that `sample_unix_s` returns its time."""
        plant_s, _ = self._anchors
        return at_s + RESTART_S if plant_s and plant_s[-1] == at_s else at_s

    def plant_s(self, unix_s: float) -> float | None:
        """The plant's second at a Unix time; None if it has none."""
        plant_s, ours_s = self._anchors
        if not self._real or not plant_s:
            return None
        index = max(0, bisect_right(ours_s, unix_s) - 1)
        plant_time_s = plant_s[index] + (unix_s - ours_s[index]) * _pace(plant_s, ours_s, index)
        return min(plant_time_s, plant_s[index + 1]) if index + 1 < len(plant_s) else plant_time_s

    def written_s(self, event: Event, wall_time: str) -> float | None:
        """Unix time of an event, from its own record if possible; None if it has none."""
        if self._real:
            with suppress(ValueError):
                return utc_ns(wall_time) / 1e9
        return self.unix_s(event.at_s)

    def text(self, at_s: float) -> str:
        """The time for display: "2026-01-31 12:00:00Z", or "+6 min 42 s" after the start of a run in virtual time."""
        unix_s = self.unix_s(at_s)
        if unix_s is not None:
            return date_time(unix_s)
        return moment(at_s) if self._real else f"+{duration(at_s)}"

    def iso(self, at_s: float) -> str | None:
        """The time as ISO 8601 in UTC; None if there is none."""
        return _iso(self.unix_s(at_s))

    def event_iso(self, event: Event, wall_time: str) -> str | None:
        """The time of an event as ISO 8601."""
        return _iso(self.written_s(event, wall_time))

    def event_text(self, event: Event, wall_time: str) -> str:
        """The time of an event for display."""
        unix_s = self.written_s(event, wall_time)
        return self.text(event.at_s) if unix_s is None else date_time(unix_s)

    def sentence(self, event: Event, terms: Vocabulary | None = None) -> str:
        """An event as one line of text, with times of day."""
        return printable(sentence(event, self.text, self.system, terms))

    def dated(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """`fields` with the time of day added to each of its plant times: "until" for "until_s"."""
        moments = {name.removesuffix("_s"): fields[name] for name in DATED if name in fields}
        limits = {name: fields.get(f"{name}_clock_s") for name in ("from", "until")}  # these do not depend on the plant
        return {
            **fields,
            **{name: self.iso(at_s) if at_s else None for name, at_s in moments.items()},
            **{name: _iso(clock_s - self.ahead_s) for name, clock_s in limits.items() if clock_s is not None},
        }

    def times(self, document: object) -> dict[str, str]:
        """The time of day of each plant time in a JSON document, by plant time."""
        times = {str(at_s): self.iso(at_s) for at_s in sorted(set(_plant_times(document)))}
        return {at_s: text for at_s, text in times.items() if text is not None}


def _pace(plant_s: Sequence[float], ours_s: Sequence[float], index: int) -> float:
    """How many plant seconds passed per real second after an anchor: more than one if the plant's clock runs fast.

    Fewer do not mean a slow clock, but time without a controller, which passed just before the next anchor.
    """
    if index + 1 >= len(plant_s) or ours_s[index + 1] <= ours_s[index]:
        return 1.0
    return max(1.0, (plant_s[index + 1] - plant_s[index]) / (ours_s[index + 1] - ours_s[index]))


def calendar_of(path: Path, journal: Journal | None = None) -> PlantCalendar:
    """The calendar of a stored journal, and of the telemetry beside it, which continues after the last event.

    Args:
        path: the path of the journal.
        journal: an open journal, if it is stored elsewhere; it is closed afterwards.

    Raises:
        BadDataError: there is no journal, or it is damaged.
    """
    from metrics.store.sqlite import SqliteStore  # noqa: PLC0415 - the report on a log does without stores
    from state.journal.journal import Journal  # noqa: PLC0415 - the same

    telemetry = path.with_name(TELEMETRY)
    times: list[tuple[float, float]] = []
    newest_s = 0.0
    written_s = math.inf
    with closing(journal or Journal(path, read_only=True)) as opened:
        with suppress(IaceError):  # without it the events are sufficient
            if telemetry.exists():
                with closing(SqliteStore(telemetry)) as store:
                    times = store.times_of_day()
                    newest = filter(None, map(store.latest, store.series("kpi.")[:1]))
                    newest_s = max((sample.at_ns for sample in newest), default=0) / 1e9
                    files = [telemetry, telemetry.with_name(f"{TELEMETRY}-wal")]
                    written_s = max(file.stat().st_mtime for file in files if file.exists())
        entries = _start_and_end(opened) if times else opened.entries()
        calendar = PlantCalendar(((entry.event, entry.wall_time) for entry in entries), times)
    # Data cannot be written before it exists: the clock runs fast.
    if (calendar.unix_s(newest_s) or 0.0) > written_s:
        calendar.note(newest_s, written_s)
    return calendar


def _start_and_end(journal: Journal) -> list[Entry]:
    """The entries that complete a daemon's stored times: a start, which names the system, and the latest ones."""
    first = list(islice(journal.entries(), 1))
    has_start = bool(first) and first[0].event.kind is EventKind.RUN_STARTED
    start = [] if has_start else list(islice(journal.latest([EventKind.RESTARTED]), 1))
    return sorted([*first, *start, *journal.entries(journal.tip.seq - LATEST_EVENTS)], key=lambda entry: entry.seq)


def _plant_times(value: object) -> Iterator[float]:
    if isinstance(value, Mapping):
        for name, child in value.items():
            if isinstance(child, float) and (name in DATED or str(name).endswith("_at_s")):
                yield child
            else:
                yield from _plant_times(child)
    elif isinstance(value, list | tuple):
        for child in value:
            yield from _plant_times(child)


def _iso(unix_s: float | None) -> str | None:
    try:
        return None if unix_s is None else iso_time(unix_s)
    except OverflowError, ValueError:  # a clock without a valid time
        return None


def _in_real_time(beginning: Event[ev.Beginning]) -> bool:
    """Whether the plant runs in real time: not if it is simulated or recorded."""
    # A daemon runs any plant in real time.
    return bool(beginning.data.get("real_time", True)) or "reason" in beginning.data
