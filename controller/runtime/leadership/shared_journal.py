"""Stores the journal in a PostgreSQL database that several controllers share.

Entries, hash chain and notes are the same as in the file, with the plant's name as a further key. Every write checks
and locks the epoch of the lease in the same statement. So a write either commits before a takeover, and the new
leader reads it, or it changes nothing.
"""

import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from controller.runtime.leadership.election import Database, SharedLease
from metrics.errors import BadDataError, JournalAwayError, NotLeaderError, StoreFailedError
from state.journal.journal import GENESIS, ROWS_AT_ONCE, Journal, Tip

JOURNAL_RETRY_S = 0.1

# One message, so one transaction. IF NOT EXISTS alone fails if several controllers create a table simultaneously.
_TABLES = """
SELECT pg_advisory_xact_lock(hashtext('iace tables'));
CREATE TABLE IF NOT EXISTS iace_lease (plant text PRIMARY KEY, epoch bigint NOT NULL, beat bigint NOT NULL,
    holder text NOT NULL, name text NOT NULL, address text NOT NULL, at_s double precision NOT NULL);
CREATE TABLE IF NOT EXISTS iace_journal (plant text, seq bigint, epoch bigint NOT NULL, body bytea NOT NULL,
    previous text NOT NULL, hash text NOT NULL, wall_time text NOT NULL, PRIMARY KEY (plant, seq));
CREATE TABLE IF NOT EXISTS iace_meta (plant text, name text, value text NOT NULL, PRIMARY KEY (plant, name))"""
# Each of these writes checks and locks the lease's epoch, so that it cannot overlap with a takeover.
APPEND = """
INSERT INTO iace_journal SELECT fence.plant, new.*
  FROM (SELECT plant FROM iace_lease WHERE plant = %(plant)s AND epoch = %(ours)s FOR UPDATE) AS fence,
       unnest(%(seq)s::bigint[], %(epoch)s::bigint[], %(body)s::bytea[], %(previous)s::text[],
              %(hash)s::text[], %(wall)s::text[]) AS new
 WHERE %(tip)s::bigint = 0 OR EXISTS (SELECT 1 FROM iace_journal AS last
                                       WHERE last.plant = %(plant)s AND last.seq = %(tip)s AND last.hash = %(tip_hash)s)
ON CONFLICT DO NOTHING RETURNING seq"""
NOTE = """
INSERT INTO iace_meta SELECT fence.plant, %(name)s::text, %(value)s::text
  FROM (SELECT plant FROM iace_lease WHERE plant = %(plant)s AND epoch = %(ours)s FOR UPDATE) AS fence
ON CONFLICT (plant, name) DO UPDATE SET value = excluded.value RETURNING name"""
FORGET = """
WITH fence AS (SELECT plant FROM iace_lease WHERE plant = %(plant)s AND epoch = %(ours)s FOR UPDATE),
     noted AS (INSERT INTO iace_meta SELECT plant, 'base', %(base)s::text FROM fence
               ON CONFLICT (plant, name) DO UPDATE SET value = excluded.value),
     gone AS (DELETE FROM iace_journal WHERE plant IN (SELECT plant FROM fence) AND seq < %(seq)s RETURNING seq)
SELECT count(*) FROM gone"""
NOTED = "SELECT value FROM iace_meta WHERE plant = %(plant)s AND name = %(name)s"
NOTES = "SELECT name, value FROM iace_meta WHERE plant = %(plant)s AND strpos(name, '/') = 0 AND name <> 'tokens'"
TIP = "SELECT seq, hash, epoch FROM iace_journal WHERE plant = %(plant)s ORDER BY seq DESC LIMIT 1"
HASH = "SELECT hash FROM iace_journal WHERE plant = %(plant)s AND seq = %(seq)s"
ENTRIES = """
SELECT seq, epoch, body, previous, hash, wall_time FROM iace_journal
 WHERE plant = %(plant)s AND seq >= %(start)s ORDER BY seq LIMIT %(limit)s"""


def create_tables(database: Database) -> None:
    """Create missing tables; an administrator can create them for a user without that right.

    Raises:
        StoreFailedError: the database refuses.
        JournalAwayError: it does not answer.
    """
    if database.execute("SELECT 1 WHERE to_regclass('iace_meta') IS NOT NULL"):
        return
    try:
        database.execute(_TABLES)
    except JournalAwayError:
        raise
    except StoreFailedError as refused:
        raise StoreFailedError(f"{refused}; `iace doctor` says what the journal's tables need") from refused


class SharedJournal(Journal):
    """A plant's journal in a PostgreSQL database.

    Args:
        database: over its own connection, which is closed with the journal.
        plant: the plant's name in the database.
        lease: the lease, which is needed to write; None for a reader.

    Raises:
        BadDataError: there is none, or it has a newer schema.
        JournalAwayError: the database does not answer.
    """

    def __init__(self, database: Database, plant: str, lease: SharedLease | None = None) -> None:
        # The base class's constructor would open a file.
        self._database, self._plant, self._lease = database, plant, lease
        self.path, self.failures = Path(f"{self._database.name} {plant}"), 0
        try:
            self._prepare(read_only=lease is None)
        except BaseException:
            self.close()
            raise

    def reader(self) -> SharedJournal:
        """The same journal over a new connection, for reading."""
        return SharedJournal(self._database.another(), self._plant)

    def reserve(self, size: int = 0) -> None:
        """Do nothing: the database manages its own space."""

    def read_tip(self) -> None:
        """Read the end of the chain again, after an append without an answer.

        Only valid after the lease's epoch was raised, because an older write may otherwise still commit.
        """
        self._tip, self._epoch = self._read_tip()

    def close(self) -> None:
        """Close the connection; all acknowledged events are in the database."""
        self._database.close()

    def note(self, name: str, value: str) -> None:
        """Store a value outside the chain."""
        if not self._execute_with_retries(NOTE, {"name": name, "value": value}):
            raise self._refused()

    def noted(self, name: str) -> str | None:
        """A fact stored by `note`, or None."""
        rows = self._execute(NOTED, {"name": name})
        return str(rows[0][0]) if rows else None

    def notes(self) -> dict[str, str]:
        """Everything that `note` has stored."""
        return dict(self._execute(NOTES))

    def _prepare(self, *, read_only: bool) -> None:
        if read_only and self.noted("schema_version") is None:
            raise BadDataError(
                f"no journal of {self._plant} in {self._database.name}: see journal.url and journal.name"
            )
        self._check_schema(read_only=read_only)
        self._tip, self._epoch = self._read_tip()

    def _read_tip(self) -> tuple[Tip, int]:
        rows = self._execute(TIP)
        return (Tip(rows[0][0], rows[0][1]), rows[0][2]) if rows else (Tip(0, GENESIS), 0)

    def _write(self, rows: Sequence[tuple[Any, ...]]) -> None:
        seq, epoch, body, previous, digest, wall = (list(column) for column in zip(*rows, strict=True))
        values = {"seq": seq, "epoch": epoch, "body": body, "previous": previous, "hash": digest, "wall": wall}
        expected_tip = {"tip": self._tip.seq, "tip_hash": self._tip.hash}
        if self._execute_with_retries(APPEND, {**values, **expected_tip}):
            return
        # An earlier attempt without an answer may have written them.
        if self._stored_hash(seq[-1]) != digest[-1]:
            raise self._refused()

    def _drop_before(self, seq: int, base: str) -> int:
        return int(self._execute_with_retries(FORGET, {"seq": seq, "base": base})[0][0])

    def _hash_of(self, seq: int) -> str:
        digest = self._stored_hash(seq)
        if digest is None:
            raise BadDataError(f"{self.path}: event {seq} is missing")
        return digest

    def _stored_hash(self, seq: int) -> str | None:
        rows = self._execute(HASH, {"seq": seq})
        return str(rows[0][0]) if rows else None

    def _rows(self, start: int, limit: int = ROWS_AT_ONCE) -> list[tuple[Any, ...]]:
        return self._execute(ENTRIES, {"start": start, "limit": limit})

    def _sifted_rows(
        self, start: int, count: int, tails: Collection[bytes], marks: Collection[bytes]
    ) -> list[tuple[Any, ...]]:
        del tails, marks  # the caller sifts them again in any case
        return self._rows(start, count)

    def _execute(self, statement: str, values: dict[str, object] | None = None) -> list[tuple[Any, ...]]:
        return self._database.execute(statement, {"plant": self._plant, **(values or {})})

    def _execute_with_retries(self, statement: str, values: dict[str, object]) -> list[tuple[Any, ...]]:
        """Write with the lease's epoch; repeat it until the deadline if a broken connection left no answer."""
        if self._lease is None:
            raise StoreFailedError(f"{self.path}: opened for reading")
        ends_s = time.monotonic() + self._database.deadline_s
        while True:
            try:
                return self._execute(statement, {**values, "ours": self._lease.epoch})
            except JournalAwayError:
                if time.monotonic() + JOURNAL_RETRY_S >= ends_s:
                    raise
                time.sleep(JOURNAL_RETRY_S)

    def _refused(self) -> NotLeaderError:
        row = None if self._lease is None else self._lease.read_row()
        if row is not None and self._lease is not None and row.epoch == self._lease.epoch:
            return NotLeaderError(
                f"{self.path} no longer ends with event {self._tip.seq}, which was acknowledged: the database has lost "
                "its newest events, as after a failover to a standby that was behind; what is left counts from now on"
            )
        return NotLeaderError(f"{self.path}: another controller leads now; nothing was written")
