"""Sends lines to InfluxDB, which may be slow or away, without blocking the loop, and accounts for every point.

    put() ── memory ── thread "store" ── queue on disk ── thread "send" ── server

`put` only appends to a list. One thread writes the list into an SQLite table, where it survives the process and a power
cut; another sends from there in batches, and waits longer after each failure. There are two threads, so that a server
that hangs does not delay writes to disk. A process that is killed loses what is in memory: the last `linger_s` or less.

A row of the table holds lines that wait, or one line that the server refused, with its reason. Both kinds are bounded:
the oldest are dropped and counted, but never those that are being sent. A batch whose answer was lost is sent again,
which changes nothing in InfluxDB. Left out: the content of lines, and the interpretation of the server's answer.
"""

import json
import logging
import re
import sqlite3
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from zlib_ng import zlib_ng

from metrics.errors import IaceError, NotPermittedError, StoreDamagedError, StoreFailedError
from metrics.store.damaged_files import set_aside
from metrics.store.file_lock import locked
from metrics.store.sqlite import DiskSpace, errors_explained, open_database, require_intact
from metrics.store.writer import StoreAccounts

_log = logging.getLogger(f"iace.{__name__}")

BYTES_MAX = 256 * 2**20  # an hour of 4,000 series a second, compressed
REFUSED_BYTES_MAX = 8 * 2**20
CLOSE_TIMEOUT_S = 5.0
_BYTES_WHEN_FULL = 4 * 2**20  # enough to go on sending
_POINTS_WHEN_BEHIND = 50_000
_COMPRESSION = 2  # line protocol shrinks to a fifth; higher levels gain little and take much longer
_SEPARATOR = b"\xff"  # between lines: a line may contain a newline, but never this byte
_SET_UP = (
    "PRAGMA journal_mode = WAL",
    "PRAGMA journal_size_limit = 4194304",
    "PRAGMA synchronous = FULL",
    "CREATE TABLE IF NOT EXISTS records (id INTEGER PRIMARY KEY AUTOINCREMENT, points INTEGER, record BLOB)",
)
_UPGRADES = ((),)  # version 1 has the column `reason`, which a file without a version may have or lack
_INSERT = "INSERT INTO records (points, record, reason) VALUES (?, ?, ?)"
_OLDEST = "SELECT id, points, length(record) FROM records WHERE reason IS NULL AND id > ? ORDER BY id LIMIT 1"
_DROP_REFUSED = """DELETE FROM records WHERE id IN (SELECT id FROM
    (SELECT id, sum(length(record) + length(reason)) OVER (ORDER BY id DESC) AS size FROM records WHERE reason NOTNULL)
    WHERE size > ?)"""

# Kinds of reasons with the servers' messages, few enough for a label; the first match counts.
KINDS: Mapping[str, re.Pattern[str]] = {
    "type": re.compile(r"type conflict|column type", re.IGNORECASE),
    "retention": re.compile(r"retention", re.IGNORECASE),
    "size": re.compile(r"too large|too long", re.IGNORECASE),
    "syntax": re.compile(r"pars(e|ing)|influx line|no fields", re.IGNORECASE),
    "other": re.compile(""),
}


class Refused(NamedTuple):
    """A line that a server refused, and its reason."""

    line: bytes
    reason: str


type Send = Callable[[Sequence[bytes]], Sequence[Refused]]
"""Sends lines, and returns those that were refused permanently.

It raises `StoreFailedError` if the same lines should be sent again later, with `retry_after_s` if the server asked for
a pause.
"""


@dataclass(frozen=True, slots=True)
class Pace:
    """Batch size, delays and back-off of the outbox.

    Attributes:
        batch_points: lines in a request; servers are fastest between 5,000 and 10,000. While more than that waits,
            up to 50,000 are sent together: InfluxDB 3 answers once a second, whatever is in a request.
        linger_s: longest time that lines wait in memory for a full batch.
        memory_points_max: bound on the lines in memory, reached only if the disk fails.
        backoff_min_s: wait after a first failure; doubled after each further one.
        backoff_max_s: longest wait.
    """

    batch_points: int = 5_000
    linger_s: float = 1.0
    memory_points_max: int = 200_000
    backoff_min_s: float = 0.5
    backoff_max_s: float = 30.0

    def pause_s(self, failures: int, retry_after_s: float = 0.0) -> float:
        """The wait after so many failures in a row; the server may ask for a longer one, up to `backoff_max_s`."""
        return min(self.backoff_max_s, max(retry_after_s, self.backoff_min_s * 2.0 ** min(failures - 1, 30)))


class Outbox:
    """The queue in `directory`, which is created if missing, and its threads.

    Args:
        directory: used by nothing else; one process at a time.
        send: sends lines.
        pace: batch size, delays and back-off.
        bytes_max: limit for the waiting lines on disk, compressed.
        space: returns whether the disk is nearly full: the queue does not grow then, and drops the oldest instead.

    Attributes:
        failure: the current error of the server or the disk; None without one.

    Raises:
        StoreFailedError: the directory or the queue cannot be used.
        NotPermittedError: the operating system forbids it.
    """

    def __init__(
        self,
        directory: Path,
        send: Send,
        pace: Pace | None = None,
        *,
        bytes_max: int = BYTES_MAX,
        space: DiskSpace | None = None,
    ) -> None:
        self._path = _path(directory)
        self._send = send
        self._pace = pace or Pace()
        self._bytes_max = bytes_max
        self._space = space
        self._memory: deque[Sequence[str]] = deque()
        self._being_stored = 0  # points that have left that list, and may return to it if the disk fails
        self._sending_to = 0  # id of the newest row that is being sent
        self._stored = False  # nothing more will be written to disk
        self._deadline_s: float | None = None  # monotonic; nothing is sent after it; None until `close`
        self._disk_failure: IaceError | None = None
        self._send_failure: IaceError | None = None
        self._using_disk = threading.Lock()
        self._changed = threading.Condition()  # guards the counts
        with ExitStack() as files, errors_explained(self._path):
            self._path.parent.mkdir(0o700, parents=True, exist_ok=True)  # events name operators
            files.enter_context(locked(self._path.parent / "lock"))
            try:
                with errors_explained(self._path), closing(_opened(self._path)) as database:
                    require_intact(database, self._path)  # a damaged page would hold up all later lines
            except StoreDamagedError as damage:
                set_aside(self._path, damage)
            self._database = files.enter_context(closing(_opened(self._path)))
            sums = "SELECT ifnull(sum(points), 0), ifnull(sum(length(record)), 0) FROM records WHERE reason IS NULL"
            waiting, self._size = self._database.execute(sums).fetchone()
            if not waiting:
                self._database.execute("VACUUM")  # gives the disk back after an outage
            self._files = files.pop_all()
        self._points = Counter(produced=waiting, disk=waiting)  # and written, rejected, memory; the others are dropped
        self._refused = Counter(dict.fromkeys(KINDS, 0))
        self._storing = threading.Thread(target=self._store_until_closed, name="iace-outbox-store", daemon=True)
        self._sending = threading.Thread(target=self._send_until_closed, name="iace-outbox-send", daemon=True)
        self._storing.start()
        self._sending.start()

    @property
    def failure(self) -> IaceError | None:
        """The current error of the server or the disk; None without one."""
        return self._send_failure or self._disk_failure

    def put(self, lines: Sequence[str], rejected: int = 0) -> None:
        """Queue lines without waiting, and count `rejected` points, which could not be encoded.

        Raises:
            StoreFailedError: the outbox is closed.
        """
        if self._deadline_s is not None:
            raise StoreFailedError("the outbox is closed")
        with self._changed:
            self._memory.append(lines)
            self._points.update(produced=len(lines) + rejected, rejected=rejected, memory=len(lines))
            self._shed()
            if self._points["memory"] >= self._pace.batch_points:
                self._changed.notify_all()

    def accounts(self) -> StoreAccounts:
        """Points so far by outcome."""
        with self._changed:
            produced, written, rejected = (self._points[name] for name in ("produced", "written", "rejected"))
            buffered = self._points["memory"] + self._points["disk"]
            dropped = produced - written - rejected - buffered
            return StoreAccounts(produced, written, rejected, dropped, buffered, dict(self._refused))

    def wait_until_stored(self, timeout_s: float) -> None:
        """Wait while a full batch is in memory, so that a producer that is faster than the disk loses nothing."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._points["memory"] < self._pace.batch_points or self._disk_failure is not None, timeout_s
            )

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Send what can be sent within `timeout_s`, and leave the rest on disk; may be called twice.

        A request still in progress continues in a daemon thread, which does not keep the process alive.
        """
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            self._deadline_s = min(self._deadline_s or deadline_s, deadline_s)
            self._changed.notify_all()
        for thread in (self._storing, self._sending):
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def _count(self, **changes: int) -> None:
        with self._changed:
            self._points.update(changes)
            self._changed.notify_all()

    def _shed(self) -> None:
        """Drop the oldest lines in memory while there are too many, not counting those on their way to the disk."""
        while self._points["memory"] - self._being_stored > self._pace.memory_points_max and self._memory:
            self._points["memory"] -= len(self._memory.popleft())

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with errors_explained(self._path), self._database as database:
            database.execute("BEGIN IMMEDIATE")
            yield database

    def _store_until_closed(self) -> None:
        """Write the lines in memory to disk, until the outbox is closed."""
        closed = False
        while not closed:
            with self._changed:
                self._changed.wait_for(self._batch_is_due, self._pace.linger_s)
                closed = self._deadline_s is not None
                parts, self._memory = self._memory, deque()
                self._being_stored = sum(map(len, parts))
            try:
                self._store([line for part in parts for line in part])
                self._disk_failure = None
            except (StoreFailedError, NotPermittedError) as error:
                if self._disk_failure is None:
                    _log.warning("telemetry stays in memory, the disk failed: %s", error)
                with self._changed:
                    self._disk_failure = error
                    self._being_stored = 0
                    self._memory.extendleft(reversed(parts))
                    self._shed()
        if lost := self._points["memory"]:
            _log.error("%d points are lost, the disk failed: %s", lost, self._disk_failure)
        self._stored = True
        self._count(memory=-lost)

    def _batch_is_due(self) -> bool:
        due = self._points["memory"] >= self._pace.batch_points
        return self._deadline_s is not None or (due and self._disk_failure is None)

    def _store(self, lines: Sequence[str]) -> None:
        """Append lines to the queue, and drop the oldest if it is full."""
        if not lines:
            return
        step = self._pace.batch_points
        parts = [lines[start : start + step] for start in range(0, len(lines), step)]
        joined = (_SEPARATOR.join(line.encode("utf-8", "replace") for line in part) for part in parts)
        rows = [
            (len(part), zlib_ng.compress(text, _COMPRESSION), None) for part, text in zip(parts, joined, strict=True)
        ]
        with self._using_disk:
            bytes_max = self._bytes_max
            if self._space is not None and self._space.problem is not None:
                bytes_max = min(bytes_max, max(self._size, _BYTES_WHEN_FULL))
            size, points = self._size + sum(len(record) for _, record, _ in rows), len(lines)
            with self._transaction() as database:
                database.executemany(_INSERT, rows)
                while size > bytes_max and (oldest := database.execute(_OLDEST, (self._sending_to,)).fetchone()):
                    database.execute("DELETE FROM records WHERE id = ?", oldest[:1])
                    points, size = points - oldest[1], size - oldest[2]
            self._size = size
            with self._changed:
                self._being_stored = 0
                self._count(memory=-len(lines), disk=points)

    def _send_until_closed(self) -> None:
        """Send what is on disk, until the outbox is closed and nothing is left, or its time is over."""
        failures = 0
        while self._may_send():
            try:
                self._send_oldest()
                failures, self._send_failure = 0, None
            except Exception as error:  # noqa: BLE001 - a bug here must neither end the thread nor be hidden
                failures += 1
                failure = error if isinstance(error, IaceError) else StoreFailedError(f"internal error: {error!r}")
                if self._send_failure is None:
                    _log.warning("telemetry is buffered on disk: %s", error, exc_info=failure is not error)
                self._send_failure = failure
                pause_s = self._pace.pause_s(failures, getattr(error, "retry_after_s", 0.0))
                with self._changed:
                    if self._changed.wait_for(lambda: self._deadline_s is not None, pause_s):
                        break
        self._storing.join()  # it may still write to the disk
        self._files.close()

    def _may_send(self) -> bool:
        """Wait for lines on disk; False once the outbox is closed and has none, or its time is over."""
        with self._changed:
            self._changed.wait_for(lambda: self._points["disk"] > 0 or self._stored)
            return self._points["disk"] > 0 and (self._deadline_s is None or time.monotonic() < self._deadline_s)

    def _send_oldest(self) -> None:
        """Send a batch of the oldest lines, at least one row, and keep those that are refused.

        A quarter of the bound is sent at most, so that newer lines have room meanwhile.
        """
        full = self._pace.batch_points
        lines_max = max(full, _POINTS_WHEN_BEHIND) if self._points["disk"] > full else full
        lines: list[bytes] = []
        last = points = size = 0
        with self._using_disk, errors_explained(self._path):
            rows = self._database.execute("SELECT id, points, record FROM records WHERE reason IS NULL ORDER BY id")
            for number, count, record in rows:
                if last and (points + count > lines_max or size + len(record) > self._bytes_max // 4):
                    break
                last, points, size = number, points + count, size + len(record)
                with suppress(zlib_ng.error):  # type: ignore[arg-type] # damaged
                    lines += zlib_ng.decompress(record).split(_SEPARATOR)
            rows.close()
            self._sending_to = last
        try:
            refused = self._send(lines) if lines else ()
            with self._using_disk:
                with self._transaction() as database:
                    database.execute("DELETE FROM records WHERE reason IS NULL AND id <= ?", (last,))
                    _keep(database, refused)
                self._size -= size
                self._refused.update(map(kind_of, (line.reason for line in refused)))
                self._count(disk=-points, written=len(lines) - len(refused), rejected=len(refused))
        finally:
            self._sending_to = 0
        if refused:
            _log.warning("%d points were refused, the first: %s", len(refused), refused[0].reason)


def kind_of(reason: str) -> str:
    """The kind of a server's reason, one of `KINDS`."""
    return next(kind for kind, pattern in KINDS.items() if pattern.search(reason))


def refused_lines(directory: Path) -> list[Refused]:
    """The lines that the server refused, oldest first, in an outbox's directory, which another process may use."""
    if not _is_used(directory):
        return []
    with errors_explained(_path(directory)), closing(_opened(_path(directory))) as database:
        rows = database.execute("SELECT record, reason FROM records WHERE reason NOTNULL ORDER BY id")
        return [Refused(*row) for row in rows]


def resend(directory: Path, send: Send) -> tuple[int, Sequence[Refused]]:
    """Send those lines again; return how many were written, and those that stay because they were refused again."""
    if not _is_used(directory):
        return 0, ()
    with errors_explained(_path(directory)), closing(_opened(_path(directory))) as database:
        rows = database.execute("SELECT id, record FROM records WHERE reason NOTNULL ORDER BY id").fetchall()
        refused = send([line for _, line in rows]) if rows else ()
        with database:
            database.execute("BEGIN IMMEDIATE")
            database.executemany("DELETE FROM records WHERE id = ?", [row[:1] for row in rows])
            _keep(database, refused)
    return len(rows) - len(refused), refused


def _is_used(directory: Path) -> bool:
    """Whether there may be lines, also those of earlier releases."""
    return _path(directory).exists() or any(directory.glob("refused.jsonl*"))


def _path(directory: Path) -> Path:
    return directory / "spool" / "queue.db"


def _opened(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(parents=True, exist_ok=True)
    database = open_database(path, 0, _UPGRADES, _SET_UP)
    with suppress(sqlite3.OperationalError):  # the column exists already, except in files of an earlier release
        database.execute("ALTER TABLE records ADD COLUMN reason TEXT")
    database.execute("CREATE INDEX IF NOT EXISTS reasons ON records (reason)")
    _take_over(database, path.parent)
    return database


def _take_over(database: sqlite3.Connection, folder: Path) -> None:
    """Take over the lines that earlier releases stored in files; what they had sent already is sent again.

    Refused lines are JSON objects. Waiting lines follow a magic number, 4 bytes for their length, 4 for their number,
    and a checksum.
    """
    refused = sorted(folder.parent.glob("refused.jsonl*"), key=lambda path: path.stat().st_mtime_ns)
    waiting = sorted(folder.glob("*.segment"))
    with database:
        database.execute("BEGIN IMMEDIATE")
        for entry in (entry for path in refused for entry in path.read_bytes().splitlines()):
            with suppress(ValueError, LookupError, TypeError, AttributeError):  # torn by a power cut
                fields = json.loads(entry)
                _keep(database, [Refused(fields["line"].encode(), fields["reason"])])
        for row in (row for path in waiting for row in path.read_bytes().split(b"\xffIac")[1:]):
            with suppress(zlib_ng.error):  # type: ignore[arg-type] # torn or damaged
                points = zlib_ng.decompress(row[12:]).count(_SEPARATOR) + 1
                database.execute(_INSERT, (points, row[12:], None))
    for path in (*refused, *waiting):
        path.unlink()


def _keep(database: sqlite3.Connection, refused: Sequence[Refused]) -> None:
    """Store refused lines, and drop the oldest above their limit."""
    if refused:
        database.executemany("INSERT INTO records (points, record, reason) VALUES (1, ?, ?)", refused)
        database.execute(_DROP_REFUSED, (REFUSED_BYTES_MAX,))
