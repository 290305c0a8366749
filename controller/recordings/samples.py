"""Collects the samples of a recording while it is read, and lists the rows and cells that cannot be used."""

from array import array
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.errors import BadDataError

SAMPLE = np.dtype([("at_s", "<f8"), ("value", "<f8"), ("series", "<u4"), ("line", "<u4")])
Samples = NDArray[np.void]
Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

GRAVITY = "gravity"
SERIES_MAX = 300_000  # 10,000 nodes with 30 metrics each
SAMPLES_MAX = 200_000_000  # 4.8 GB
NOTES_MAX = LOSSES_MAX = 1000  # further ones tell the reader nothing new


class TooLargeError(BadDataError):
    """The whole recording is beyond a limit, so leaving out one of its tables does not help."""


def check_series_count(count: int) -> None:
    """Raise `TooLargeError` if a recording may not have so many series."""
    if count > SERIES_MAX:
        raise TooLargeError(f"more than {SERIES_MAX:,} series: check that the right column or label names the servers")


@dataclass(slots=True)
class Loss:
    """Rows or cells that were lost for one reason."""

    line: int  # of the first one in the file
    reason: str  # as for the first one
    rows: int = 0  # of which nothing was used
    cells: int = 0  # values that were lost from rows that were used

    def text(self) -> str:
        """The reason, with how often it applies."""
        counts = [f"{count} {unit}" for count, unit in ((self.rows, "rows"), (self.cells, "cells")) if count > 1]
        is_complete = not counts or self.reason.startswith(counts[0])
        return self.reason if is_complete else f"{self.reason} ({', '.join(counts)})"


class Series(NamedTuple):
    """The names in a file for a series: that of its metric or column, and its labels."""

    field: str
    labels: tuple[tuple[str, str], ...] = ()


class Intake:
    """A recording while it is read: its samples, with losses and notes for the user."""

    def __init__(self) -> None:
        self._samples = bytearray()  # as they were read; it grows without being copied
        self.series: dict[Series, int] = {}  # each with its index
        self._losses: dict[str, Loss] = {}  # by cause, so that a fault in every row gives one message
        self.lost = 0  # values that were not used
        self.unread_s: defaultdict[int, array[float]] = defaultdict(lambda: array("d"))  # their times, by series
        self.columns: set[str] = set()  # the names in all headers
        self.notes: list[str] = []  # how the file was read, for the user
        self.totals: list[str] = []  # the first names of series that were left out as totals
        self.rows = 0  # of the file that were used, or samples where it has no rows
        self.is_local = False  # whether times named no zone

    def number_of(self, series: Series) -> int:
        """The index of a series, by which its samples are added; raises BadDataError if there are too many series."""
        number = self.series.setdefault(series, len(self.series))
        check_series_count(len(self.series))
        return number

    def note(self, text: str) -> None:
        """Add a note on how the file was read, only once."""
        if len(self.notes) < NOTES_MAX and text not in self.notes:
            self.notes.append(text)

    def add(self, at_s: Floats, series: Integers, values: Floats, lines: Integers) -> None:
        """Add samples in any order, in arrays of one length; raises BadDataError if there are too many."""
        if len(self._samples) // SAMPLE.itemsize + len(at_s) > SAMPLES_MAX:
            raise TooLargeError(f"it has more than {SAMPLES_MAX:,} values: export a shorter time, or fewer metrics")
        samples = np.empty(len(at_s), SAMPLE)
        samples["at_s"], samples["value"], samples["series"], samples["line"] = at_s, values, series, lines
        self._samples += samples.tobytes()

    def add_series(self, series: Series, at_s: Floats, values: Floats, line: int) -> None:
        """Add samples of one series from one line; an infinite value stands for any that cannot be used."""
        usable = np.isfinite(values) & np.isfinite(at_s)
        if lost := int(np.count_nonzero(np.isinf(values) | np.isnan(at_s))):
            problem = f"{series.field} is infinite, is not a number or has no time"
            self.lose(problem, line, problem, lost, rows=0)
        count = int(np.count_nonzero(usable))
        self.rows += count
        number, is_unread = self.number_of(series), np.isinf(values) & np.isfinite(at_s)
        self.add(at_s[usable], np.full(count, number), values[usable], np.full(count, line))
        self.add_unread(at_s[is_unread], np.full(np.count_nonzero(is_unread), number))

    def add_unread(self, at_s: Floats, series: Integers) -> None:
        """Record at which times series have a value that cannot be used, and that may be a bad one."""
        for time_s, number in zip(at_s.tolist(), series.tolist(), strict=True):
            self.unread_s[number].append(time_s)

    def lose(self, kind: str, line: int, reason: str, values: int, *, rows: int = 1) -> None:
        """Record so many lost values: those of whole `rows`, or 0 if the rest of their rows is used."""
        kind = kind if kind in self._losses or len(self._losses) < LOSSES_MAX else "further"
        loss = self._losses.setdefault(kind, Loss(line, reason))
        if line < loss.line:
            loss.line, loss.reason = line, reason
        loss.rows += rows
        loss.cells += 0 if rows else values
        self.lost += values

    def losses(self) -> tuple[Loss, ...]:
        """The losses, one for each cause, by their first lines."""
        return tuple(sorted(self._losses.values(), key=lambda loss: loss.line))

    @property
    def samples(self) -> Samples:
        """The samples as they were read; none can be added while the result is in use."""
        return np.frombuffer(self._samples, SAMPLE)

    def take_samples(self) -> Samples:
        """Remove all samples, and return them by time; those of the same time keep their order."""
        samples, self._samples = self.samples, bytearray()
        if np.any(samples["at_s"][1:] < samples["at_s"][:-1]):
            order = np.argsort(samples["at_s"], kind="stable").astype(np.int32)
            for name in SAMPLE.names or ():  # one at a time takes less memory
                samples[name] = samples[name][order]
        return samples
