"""Stores every durable event in an append-only, gapless, hash-chained journal.

An event is acknowledged once `append` has returned: SQLite with `synchronous=FULL` has then synced it. The chain is
SHA-256 over the previous hash, sequence, epoch and the event's canonical bytes; wall time is a column beside it and not
hashed, so that equal runs give equal chains. The journal alone cannot show that its last events were cut off, so the
latest hash is also written to the report.

The durability settings differ after power cuts, not kills: with `synchronous=NORMAL` nothing is lost by `kill -9`, but
acknowledged events by a power cut.
"""

import hashlib
import json
import sqlite3
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import quote

from metrics import errors
from metrics.errors import BadDataError
from metrics.write_ahead_log import close_and_keep_log
from state.journal.earlier_releases import with_stages
from state.journal.records import STATE_VERSION, DurableState
from state.journal.replay import apply
from state.journal.typed_values import from_json, types_of
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Phase
from state.machine.event_fields import is_a
from state.machine.state_machine import PhaseMachine

REQUIRED = frozenset({"nodes", "intents", "wells", "trial", "safe_mode_cause", "pause", "exemptions"})


def restored(plain: Mapping[str, Any], *, daemon: bool) -> DurableState:
    """Restore the state from the JSON values `plain`.

    A replay from a snapshot gives the same bytes as one from the first event.

    Raises:
        BadDataError: `plain` does not have the form of `DurableState.as_plain` in this version.
    """
    if missing := REQUIRED.difference(plain):
        raise BadDataError(f"a snapshot in the journal cannot be read: it lacks {', '.join(sorted(missing))}")
    try:
        values = with_stages(plain)
        phase = Phase(values.pop("phase"))
        came_from = Phase(values.pop("came_from"))
        values["commands"] = {raw["key"]: {k: v for k, v in raw.items() if k != "key"} for raw in values["commands"]}
        values["proposals"] = {raw["id"]: raw for raw in values["proposals"]}
        values["spared"] = values.pop("left_in", {})
        types = types_of(DurableState)
        typed = {name: from_json(types[name], value) for name, value in values.items()}
        return DurableState(PhaseMachine(daemon=daemon, phase=phase, came_from=came_from), **typed)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise BadDataError(f"a snapshot in the journal cannot be read: {error!r}") from error


RESERVE_BYTES = 1024 * 1024  # more than 1,000 events


def keep_free_pages(connection: sqlite3.Connection, size: int) -> None:
    """Fill up the free pages to `size` bytes where less than half of that is left.

    SQLite uses the free pages of a file before the file grows. They must contain data once, or the file system would
    not allocate blocks for them; so they are filled, written into the file by a checkpoint, and freed. This also keeps
    the write-ahead log at its size, so that it needs no space either.
    """
    connection.execute("DROP TABLE IF EXISTS reserve")  # left by a process that was killed
    connection.commit()
    (pages,) = connection.execute("PRAGMA freelist_count").fetchone()
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    connection.execute(f"PRAGMA wal_autocheckpoint={size // page_bytes // 2}")  # before the log would have to grow
    if pages * page_bytes >= size / 2:
        return
    with connection:
        connection.execute("CREATE TABLE reserve (filler BLOB)")
        connection.execute("INSERT INTO reserve VALUES (zeroblob(?))", (size - pages * page_bytes,))
    connection.execute("PRAGMA wal_checkpoint").fetchall()
    with connection:
        connection.execute("DROP TABLE reserve")


# Raise it whenever an earlier release would misread new events or fields, as it takes a lower weight for a drain in 1.
SCHEMA_VERSION = 9
GENESIS = "0" * 64
BUSY_TIMEOUT_S = 5.0
ROWS_AT_ONCE = 1000
TAIL_BYTES = 18  # at the end of an event, by which SQLite tells most kinds apart
MARKS_MAX = 200  # that SQLite compares; it limits the length of a condition

_TABLES = """
CREATE TABLE IF NOT EXISTS journal (
    seq INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    body BLOB NOT NULL,
    previous TEXT NOT NULL,
    hash TEXT NOT NULL,
    wall_time TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value TEXT NOT NULL);
"""
_FREE_BYTES = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
_LOOK = "SELECT 1 FROM sqlite_master"


@dataclass(frozen=True, slots=True)
class Entry:
    """One event in its place in the chain, and the time of day at which it was written, which is not hashed."""

    seq: int
    epoch: int
    hash: str
    event: Event
    wall_time: str = ""

    def line(self, at: str | None = None) -> str:
        """The entry as one canonical JSON line, as `iace journal export` prints it; `at` is its time of day, if any."""
        body = json.loads(self.event.canonical())
        dated = {} if at is None else {"at": at}
        return json.dumps(
            {"seq": self.seq, "epoch": self.epoch, "hash": self.hash, **dated, **body},
            sort_keys=True,
            separators=(",", ":"),
            ensure_ascii=False,
        )


@dataclass(frozen=True, slots=True)
class Tip:
    """The end of the chain: number of events and the hash of the last."""

    seq: int
    hash: str


class Journal:
    """One journal file.

    Attributes:
        path: of the file.
        failures: number of appends that could not be written.

    Raises:
        StoreFailedError: the file cannot be read or written (full disk, damaged database).
        NotPermittedError: the operating system refuses.
        BadDataError: it has a newer schema, or is not a journal.
    """

    _has_older_schema = False  # the number is raised with the first new event

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.path = path
        self.failures = 0
        self._has_reserve = False
        self._tip = Tip(0, GENESIS)
        self._epoch = 0
        if read_only and not path.exists():
            raise BadDataError(f"no journal at {path}: name the run with --run, or the data directory with --data-dir")
        if not read_only:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise errors.unwritable(path.parent, error) from error
        with _translated(self.path):
            self._connection = _connected(path, read_only=read_only)
        try:
            self._prepare(read_only=read_only)
        except BaseException:
            self.close()
            raise

    @property
    def tip(self) -> Tip:
        """The end of the chain as far as it is acknowledged."""
        return self._tip

    @property
    def first_seq(self) -> int:
        """The number of the oldest event; above 1 once earlier ones have been pruned."""
        return self._base()[0] + 1

    def append(self, events: Sequence[Event], *, epoch: int, wall_time: str) -> list[Entry]:
        """Make all events durable, or none; they are acknowledged when this returns.

        Raises:
            StoreFailedError: nothing was written.
            InvariantBreachError: an earlier event has a higher epoch, so another controller leads; nothing was written.
        """
        if epoch < self._epoch:
            raise errors.InvariantBreachError("epochs_never_decrease", f"epoch {epoch} after epoch {self._epoch}")
        entries = []
        rows = []
        tip = self._tip
        for event in events:
            body = event.canonical()
            seq = tip.seq + 1
            digest = chained(tip.hash, seq, epoch, body)
            rows.append((seq, epoch, body, tip.hash, digest, wall_time))
            entries.append(Entry(seq, epoch, digest, event, wall_time))
            tip = Tip(seq, digest)
        if rows:
            try:
                if self._has_older_schema:
                    self.note("schema_version", str(SCHEMA_VERSION))
                    self._has_older_schema = False
                self._write(rows)
            except errors.IaceError:
                self.failures += 1
                raise
            self._tip = tip
            self._epoch = epoch
        return entries

    def entries(self, start: int = 1) -> Iterator[Entry]:
        """Yield every entry from sequence `start` on, in order, each checked against the chain.

        Raises:
            BadDataError: an entry is missing, altered or unreadable; the message names it.
        """
        return map(self._entry, self._checked_rows(start))

    def search(
        self,
        numbers: range,
        kinds: Collection[EventKind],
        marks: Collection[bytes] = (),
        is_wanted: Callable[[bytes], bool] = bool,
    ) -> Iterator[Entry]:
        """Yield the entries that have one of the `kinds`, or one of the `marks` in their canonical bytes.

        They come in the order of their `numbers`, which may descend. Those whose bytes `is_wanted` refuses are left
        out. The others are checked against their own hashes, so a search does not notice that an entry is missing.

        Raises:
            BadDataError: one of them is altered or unreadable.
        """
        endings = tuple(map(_ending, kinds))
        tails = {_ending(kind)[-TAIL_BYTES:] for kind in EventKind} - {ending[-TAIL_BYTES:] for ending in endings}
        for offset in range(0, len(numbers), ROWS_AT_ONCE):
            part = numbers[offset : offset + ROWS_AT_ONCE]
            for row in self._sifted_rows(min(part[0], part[-1]), len(part), tails, marks)[:: numbers.step]:
                seq, _, body, previous, *_ = row
                is_bytes = isinstance(body, bytes)
                is_match = is_bytes and (body.endswith(endings) or any(mark in body for mark in marks))
                if seq in part and (not is_bytes or (is_match and is_wanted(body))):
                    self._require_intact(row, previous, seq, 0)
                    yield self._entry(row)

    def latest(self, kinds: Collection[EventKind] = tuple(EventKind), before: int | None = None) -> Iterator[Entry]:
        """Yield the entries of these kinds, newest first, as `search` does."""
        return self.search(range(self._tip.seq if before is None else before - 1, self.first_seq - 1, -1), kinds)

    def first_seq_from(self, at_s: float) -> int:
        """The number of the first event at or after a plant time; one above the tip if there is none."""

        def time_of(seq: int) -> float:
            rows = self._rows(seq, 1)
            if not rows:
                raise BadDataError(f"{self.path}: event {seq} is missing")
            return self._entry(rows[0]).event.at_s

        return bisect_left(range(self._tip.seq + 1), at_s, lo=self.first_seq, key=time_of)

    def check(self, start: int, count: int) -> None:
        """Check so many entries against the chain, without parsing them; errors as for `entries`."""
        deque(islice(self._checked_rows(start), count), maxlen=0)

    def _checked_rows(self, start: int) -> Iterator[tuple[Any, ...]]:
        base, previous = self._base()
        if start > self._tip.seq:
            return
        expected = max(start, base + 1)
        epoch = 0
        if expected > base + 1:
            previous = self._hash_of(expected - 1)
        while rows := self._rows(expected):
            for row in rows:
                self._require_intact(row, previous, expected, epoch)
                _, epoch, _, _, previous, _ = row
                yield row
                expected += 1

    def _require_intact(self, row: tuple[Any, ...], previous: str, expected: int, epoch: int) -> None:
        if problem := _problem(row, previous, expected, epoch):
            raise BadDataError(f"{self.path}: event {expected} {problem}")

    def _entry(self, row: tuple[Any, ...]) -> Entry:
        seq, epoch, body, _, digest, wall_time = row
        return Entry(seq, epoch, digest, _event(self.path, seq, body), str(wall_time))

    def reserve(self, size: int = RESERVE_BYTES) -> None:
        """Keep free pages within the file, so that events can still be written when the disk is full.

        Raises:
            StoreFailedError: there is no space for them.
        """
        self._has_reserve = True
        with _translated(self.path):
            keep_free_pages(self._connection, size)

    def is_nearly_full(self) -> bool:
        """Whether most of the reserve is used up, because the disk has had no room to refill it."""
        if not self._has_reserve:
            return False
        with _translated(self.path):
            (free_bytes,) = self._connection.execute(_FREE_BYTES).fetchone()
        return bool(free_bytes < RESERVE_BYTES / 4)

    def forget_before(self, seq: int) -> int:
        """Delete the entries before `seq` and return how many; the chain stays valid.

        Raises:
            BadDataError: `seq` is not a snapshot, so the rest could not be replayed.
        """
        base, _ = self._base()
        if seq <= base + 1:
            return 0
        stored = next(iter(self._rows(seq, 1)), None)
        if stored is None or stored[0] != seq or _event(self.path, seq, stored[2]).kind is not EventKind.SNAPSHOT:
            raise BadDataError(f"{self.path}: event {seq} is not a snapshot, so the events before it are still needed")
        previous = self._hash_of(seq - 1)
        return self._drop_before(seq, f"{seq - 1}:{previous}")

    def copy_from(self, source: Journal) -> int:
        """Copy another journal whole, with its chain and notes, into this one; returns the number of events.

        Raises:
            BadDataError: this one holds events already, or the other one is damaged.
            StoreFailedError: it cannot be written; a part may have been copied.
        """
        if self._tip.seq:
            raise BadDataError(
                f"{self.path} holds {self._tip.seq} events already, and none are overwritten: move that journal away, "
                "or choose another journal.name"
            )
        count = sum(1 for _ in source.entries())  # nothing damaged is copied
        for name, value in (source.notes() | {"schema_version": str(SCHEMA_VERSION)}).items():
            self.note(name, value)
        start = source.first_seq
        while rows := source._rows(start):
            self._write(rows)
            start = rows[-1][0] + 1
            self._tip = Tip(rows[-1][0], rows[-1][4])
            self._epoch = rows[-1][1]
        return count

    # Storage: a journal that is not kept in SQLite overrides these methods, `note`, `noted` and `notes`.

    def _write(self, rows: Sequence[tuple[Any, ...]]) -> None:
        """Make rows durable, all or none."""
        with _translated(self.path), self._connection:
            self._connection.executemany("INSERT INTO journal VALUES (?, ?, ?, ?, ?, ?)", rows)

    def _drop_before(self, seq: int, base: str) -> int:
        with _translated(self.path), self._connection:
            self._connection.execute("INSERT OR REPLACE INTO meta VALUES ('base', ?)", (base,))
            return self._connection.execute("DELETE FROM journal WHERE seq < ?", (seq,)).rowcount

    def _base(self) -> tuple[int, str]:
        """Sequence and hash of the last entry that was deleted."""
        base = self.noted("base")
        if base is None:
            return 0, GENESIS
        seq, _, digest = base.partition(":")
        return int(seq), digest

    def _hash_of(self, seq: int) -> str:
        with _translated(self.path):
            row = self._connection.execute("SELECT hash FROM journal WHERE seq = ?", (seq,)).fetchone()
        if row is None:
            raise BadDataError(f"{self.path}: event {seq} is missing")
        return str(row[0])

    def _rows(self, start: int, limit: int = ROWS_AT_ONCE) -> list[tuple[Any, ...]]:
        statement = (
            "SELECT seq, epoch, body, previous, hash, wall_time FROM journal WHERE seq >= ? ORDER BY seq LIMIT ?"
        )
        with _translated(self.path):
            return self._connection.execute(statement, (start, limit)).fetchall()

    def _sifted_rows(
        self, start: int, count: int, tails: Collection[bytes], marks: Collection[bytes]
    ) -> list[tuple[Any, ...]]:
        """So many rows. It may leave out those that end with one of the `tails`, and have none of the `marks`."""
        if len(marks) > MARKS_MAX:
            return self._rows(start, count)
        conditions = [f"substr(body, -{TAIL_BYTES}) NOT IN ({', '.join('?' * len(tails))})"]
        conditions += ["instr(body, ?)"] * len(marks)
        statement = (
            "SELECT seq, epoch, body, previous, hash, wall_time FROM journal "  # noqa: S608 - placeholders only
            f"WHERE seq >= ? AND seq < ? AND ({' OR '.join(conditions)}) ORDER BY seq"
        )
        with _translated(self.path):
            return self._connection.execute(statement, (start, start + count, *tails, *marks)).fetchall()

    def note(self, name: str, value: str) -> None:
        """Store a fact about the file outside the chain (for example that its run has ended)."""
        with _translated(self.path), self._connection:
            self._connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, value))

    def noted(self, name: str) -> str | None:
        """A fact stored by `note`, or None."""
        with _translated(self.path):
            row = self._connection.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
        return None if row is None else str(row[0])

    def notes(self) -> dict[str, str]:
        """Everything that `note` has stored."""
        with _translated(self.path):
            return dict(self._connection.execute("SELECT name, value FROM meta ORDER BY name"))

    def reader(self) -> Journal:
        """The same journal, opened once more for reading; another thread may use it."""
        return Journal(self.path, read_only=True)

    def close(self) -> None:
        """Close the file; all acknowledged events are in it."""
        if self._has_reserve:
            close_and_keep_log(self._connection, self.path)
        self._connection.close()

    def _prepare(self, *, read_only: bool) -> None:
        with _translated(self.path):
            if not read_only:
                self._connection.executescript(_TABLES)
            self._check_schema(read_only=read_only)
            self._tip, self._epoch = self._read_tip()

    def _check_schema(self, *, read_only: bool) -> None:
        version = self.noted("schema_version")
        if version is None and not read_only:
            self.note("schema_version", str(SCHEMA_VERSION))
        elif version is None:
            raise BadDataError(f"{self.path} is not an IACE journal")
        elif not version.isdecimal() or int(version) > SCHEMA_VERSION:
            raise BadDataError(
                f"{self.path}: expected journal schema {SCHEMA_VERSION}, got {version}: use a newer IACE"
            )
        else:
            self._has_older_schema = int(version) < SCHEMA_VERSION

    def _read_tip(self) -> tuple[Tip, int]:
        last = "SELECT seq, hash, epoch FROM journal ORDER BY seq DESC LIMIT 1"
        row = self._connection.execute(last).fetchone()
        if row is None:
            return Tip(0, GENESIS), 0
        seq, digest, epoch = row
        # An edited epoch is reported when the entries are read.
        return Tip(seq, digest), epoch if isinstance(epoch, int) else 0


def chained(previous: str, seq: int, epoch: int, body: bytes) -> str:
    """The hash that binds an event to everything before it."""
    head = f"{previous}:{seq}:{epoch}:".encode()
    return hashlib.sha256(head + body).hexdigest()


def _ending(kind: EventKind) -> bytes:
    """The end of an event's canonical bytes, in which its kind is the last value."""
    return f'"kind":"{kind}"}}'.encode()


def _problem(row: tuple[Any, ...], previous: str, expected: int, epoch: int) -> str | None:
    seq, its_epoch, body, its_previous, digest, _ = row
    if seq != expected:
        return f"is missing; the next event is {seq}"
    if its_previous != previous:
        return "does not continue the hash chain"
    if not isinstance(body, bytes) or digest != chained(previous, expected, its_epoch, body):
        return "has been altered: its content does not match its hash"
    if its_epoch < epoch:
        return f"carries epoch {its_epoch} after epoch {epoch}"
    return None


def _event(path: Path, seq: int, body: bytes) -> Event:
    try:
        plain = json.loads(body)
        return Event(EventKind(plain["kind"]), plain["at_s"], plain["data"])
    except (ValueError, KeyError, TypeError) as error:
        raise BadDataError(f"{path}: event {seq} cannot be read by this version of IACE ({error})") from error


def _connected(path: Path, *, read_only: bool) -> sqlite3.Connection:
    if not read_only:
        return _opened(path, "mode=rwc", "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL")
    try:
        return _opened(path, "mode=ro", _LOOK)
    except sqlite3.OperationalError:
        if Path(f"{path}-wal").exists():
            raise
        # A reader creates an index beside the file. If it may not, there is no writer either, and the file can be read
        # as immutable.
        return _opened(path, "mode=ro&immutable=1", _LOOK)


def _opened(path: Path, options: str, first_words: str) -> sqlite3.Connection:
    # Quoted here, because "?" and "%" have a meaning in URIs. The thread that ticks may differ from the thread that
    # opened the journal; only one thread uses it at a time.
    address = f"file:{quote(str(path))}?{options}"
    connection = sqlite3.connect(address, uri=True, timeout=BUSY_TIMEOUT_S, check_same_thread=False)
    try:
        connection.executescript(first_words)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


@contextmanager
def _translated(path: Path) -> Iterator[None]:
    """Turn errors of the database into an `IaceError`."""
    try:
        yield
    except sqlite3.Error as error:
        message = str(error)
        if "readonly" in message or "unable to open" in message or "permission" in message.lower():
            raise errors.NotPermittedError(f"journal {path}: {message}: check its permissions") from error
        if "not a database" in message or "malformed" in message or "no such table" in message:
            raise BadDataError(f"journal {path}: {message}: restore it from a backup or move it away") from error
        raise errors.StoreFailedError(f"journal {path}: {message}: free some space or repair it") from error


@dataclass(frozen=True, slots=True)
class Recovered:
    """The result of a recovery.

    Attributes:
        state: the durable state after its last event.
        at_s: the governor's time of that event, s; None if there is none.
        snapshots: sequence numbers of the snapshots that were read, ascending.
        latest: the last entries, as many as were asked for.
    """

    state: DurableState
    at_s: float | None
    snapshots: tuple[int, ...]
    latest: Sequence[Entry] = ()


def recover(journal: Journal, *, daemon: bool) -> Recovered:
    """Replay the journal from its first remaining entry.

    Every entry is checked against the chain, and every snapshot against the state replayed from the events before it.
    An incomplete or foreign journal is refused, and the message names the event. A snapshot of another version is
    accepted if the chain is valid, because this version may replay its events differently.

    Raises:
        BadDataError: it is broken, contradicts itself, or begins in the middle without a snapshot.
    """
    return _replayed(journal, journal.entries(), daemon=daemon)


def resume(journal: Journal, *, daemon: bool, latest_count: int = 0) -> Recovered:
    """Replay the journal from its last snapshot, which gives the state of `recover` in a time that does not grow.

    Only the entries from there on are checked, and the last `latest_count`. Errors as for `recover`.
    """
    start = next((entry.seq for entry in journal.latest([EventKind.SNAPSHOT])), 1)
    latest = deque[Entry](maxlen=latest_count)

    def from_snapshot() -> Iterator[Entry]:
        for entry in journal.entries(min(start, journal.tip.seq - latest_count + 1)):
            latest.append(entry)
            if entry.seq >= start:
                yield entry

    return replace(_replayed(journal, from_snapshot(), daemon=daemon), latest=latest)


def _replayed(journal: Journal, entries: Iterable[Entry], *, daemon: bool) -> Recovered:
    state = DurableState(PhaseMachine(daemon=daemon))
    at_s = None
    snapshots = []
    for entry in entries:
        event = entry.event
        if is_a(event, ev.Snapshot):
            snapshot = restored(event.data.get("state", {}), daemon=daemon)
            same_version = event.data.get("version") == STATE_VERSION
            if same_version and at_s is not None and snapshot.snapshot() != state.snapshot():
                raise BadDataError(
                    f"{journal.path}: event {entry.seq}: the snapshot does not match the events before it"
                )
            state = snapshot
            snapshots.append(entry.seq)
        elif at_s is None and entry.seq > 1:
            raise BadDataError(
                f"{journal.path}: event {entry.seq}: expected a snapshot, because the events before it were dropped"
            )
        else:
            apply(state, event)
        at_s = event.at_s
    return Recovered(state, at_s, tuple(snapshots))
