"""Gathers a daemon's latest batches of samples in one row each, until they are worth filing under their series.

The table `points` is ordered by series, so a batch of a few seconds would rewrite a page for each series: some fifty
times its own size. A gathered batch is as durable and as visible to readers. A daemon that stops files all of them, and
the next one files those that a crash has left. Every function works within the caller's transaction.
"""

import sqlite3
import zlib
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

from metrics.store.rollups import Sample

Row = tuple[int, int, float]  # the id of a series, a time in ns, and a value

# `series_ids` is a text such as ",3,5,". `samples` has the number of samples of each, then all times, then all values.
TABLE = """CREATE TABLE IF NOT EXISTS recent (
    first_ns INTEGER PRIMARY KEY,
    last_ns INTEGER NOT NULL,
    count INTEGER NOT NULL,
    series_ids TEXT NOT NULL,
    samples BLOB NOT NULL
)"""
# The file has the higher version only while samples wait here, which a reader of the lower one would miss.
SCHEMA_FILED = 2
SCHEMA_GATHERING = 3
_OF_SERIES = "instr(series_ids, ',' || :id || ',')"


class Gathered(NamedTuple):
    """The time of the oldest gathered sample, None without any, and their number."""

    first_ns: int | None
    samples: int


def add(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Add a batch that is sorted by series, and later than all stored samples."""
    series_ids, times_ns, values = zip(*rows, strict=True)
    _set_schema(connection, SCHEMA_GATHERING)
    counts = Counter(series_ids)
    packed = array("q", [*counts.values(), *times_ns]).tobytes() + array("d", values).tobytes()
    connection.execute(
        "INSERT INTO recent VALUES (?, ?, ?, ?, ?)",
        (min(times_ns), max(times_ns), len(rows), f",{','.join(map(str, counts))},", zlib.compress(packed, 1)),
    )


def gathered(connection: sqlite3.Connection) -> Gathered:
    """What waits to be filed."""
    if not _has_table(connection):
        return Gathered(None, 0)
    return Gathered(*connection.execute("SELECT min(first_ns), coalesce(sum(count), 0) FROM recent").fetchone())


def series_ids(connection: sqlite3.Connection) -> set[int]:
    """The series with gathered samples."""
    texts = connection.execute("SELECT DISTINCT series_ids FROM recent") if _has_table(connection) else ()
    return set(map(int, {number for (text,) in texts for number in text[1:-1].split(",")}))


def samples(connection: sqlite3.Connection, series_id: int, start_ns: int, end_ns: int) -> list[Sample]:
    """The samples of a series in the batches that overlap a time, in the order in which they were written."""
    return _samples_in(connection, series_id, "last_ns >= :start AND first_ns < :end", start=start_ns, end=end_ns)


def latest(connection: sqlite3.Connection, series_id: int) -> Sample | None:
    """The newest gathered sample of a series; None without one."""
    newest_batch = _samples_in(connection, series_id, "1 ORDER BY first_ns DESC LIMIT 1")
    return max(reversed(newest_batch), key=lambda sample: sample.at_ns, default=None)


def take_all(connection: sqlite3.Connection) -> Iterator[list[Row]]:
    """Remove all gathered samples, and yield them series by series."""
    if not _has_table(connection):
        return
    by_series = defaultdict[int, tuple["array[int]", "array[float]"]](lambda: (array("q"), array("d")))
    for ids, packed in connection.execute("SELECT series_ids, samples FROM recent ORDER BY first_ns").fetchall():
        numbers = ids[1:-1].split(",")
        counts, times_ns, values = _unpacked(packed, len(numbers))
        end = 0
        for number, count in zip(map(int, numbers), counts, strict=True):
            end += count
            by_series[number][0].extend(times_ns[end - count : end])
            by_series[number][1].extend(values[end - count : end])
    connection.execute("DELETE FROM recent")
    _set_schema(connection, SCHEMA_FILED)
    for series_id, (times_ns, values) in sorted(by_series.items()):
        yield list(zip(repeat(series_id), times_ns, values, strict=False))


def _samples_in(connection: sqlite3.Connection, series_id: int, condition: str, **times_ns: int) -> list[Sample]:
    if not _has_table(connection):
        return []
    statement = f"SELECT series_ids, samples FROM recent WHERE {_OF_SERIES} AND {condition}"  # noqa: S608 - constants only
    matches: list[Sample] = []
    for ids, packed in connection.execute(statement, {"id": series_id, **times_ns}).fetchall():
        counts, times, values = _unpacked(packed, ids.count(",") - 1)
        position = ids.count(",", 0, ids.index(f",{series_id},"))
        start = sum(counts[:position])
        end = start + counts[position]
        matches += map(Sample, times[start:end], values[start:end], strict=True)
    return matches


def _unpacked(packed: bytes, series_count: int) -> tuple[array[int], array[int], array[float]]:
    """The number of samples of each series, and the times and values of all."""
    try:
        content = zlib.decompress(packed)
    except (zlib.error, TypeError) as error:
        raise sqlite3.DatabaseError(f"a batch of samples is damaged: {error}") from error
    times_from = 8 * series_count
    values_from = (len(content) + times_from) // 2
    counts = array("q", content[:times_from])
    return counts, array("q", content[times_from:values_from]), array("d", content[values_from:])


def _set_schema(connection: sqlite3.Connection, version: int) -> None:
    if connection.execute("PRAGMA user_version").fetchone() != (version,):  # setting it writes a page
        connection.execute(f"PRAGMA user_version = {version}")


def _has_table(connection: sqlite3.Connection) -> bool:
    """Only a daemon creates it, so that reading changes no file."""
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'recent'").fetchone() is not None
