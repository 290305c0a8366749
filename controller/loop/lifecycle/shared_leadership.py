"""Manages a daemon's leadership of its plant, if several controllers share a journal.

It combines the lease, the journal, and the proposals and API tokens, which the controllers share in the database of
their journal. The leader writes proposals; the next leader copies them into its own directory when it takes over.
Tokens may be created and revoked at any controller, and all others know after the next exchange.

If the journal's database does not answer, the result of the last append is unknown; `settle` finds it out.
"""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from controller.config.settings import Config
from controller.runtime.data_dir import DAEMON, JOURNAL, PROPOSALS
from controller.runtime.files import write_atomically
from controller.runtime.leadership.election import Database, LeaseRow, SharedLease
from controller.runtime.leadership.journal_access import connection_name, note_place
from controller.runtime.leadership.plant_lease import Identity
from controller.runtime.leadership.shared_journal import SharedJournal, create_tables
from controller.views.api.tokens import FILE, TokenFile, token_of
from metrics import errors

_TOKENS = "tokens"
_PROPOSAL = "proposal/"
_READ = "SELECT value FROM iace_meta WHERE plant = %(plant)s AND name = %(name)s"
_NAMES = "SELECT name FROM iace_meta WHERE plant = %(plant)s AND starts_with(name, %(prefix)s)"
_EXCHANGE = """
INSERT INTO iace_meta AS known VALUES (%(plant)s, %(name)s, %(value)s)
ON CONFLICT (plant, name) DO UPDATE SET value = excluded.value WHERE known.value = %(before)s"""
_REMOVE = "DELETE FROM iace_meta WHERE plant = %(plant)s AND name = ANY(%(names)s)"


class SharedLeadership:
    """The leadership of one controller.

    Args:
        config: the configuration, with `journal.url` set.
        data_dir: of this controller, which holds its lock.
        identity, name: see `SharedLease`.
        port: port of this controller's API, which it keeps while it leads; None without an API.
    """

    def __init__(self, config: Config, data_dir: Path, *, identity: Identity, name: str, port: int | None) -> None:
        self.plant = config.journal_name()
        self._config = config
        self._data_dir = data_dir
        self._proposals = data_dir / DAEMON / PROPOSALS
        self._tokens = TokenFile(data_dir / FILE)
        settings = config.journal
        self._renewals = Database(settings.url, settings.deadline_s, connection_name(self.plant, identity.name))
        self._queries = Database(settings.url, settings.deadline_s)
        self._journal: SharedJournal | None = None
        self._renewals_at_outage = 0
        self.port = port
        self.lease = SharedLease(self._renewals, self.plant, identity=identity, name=name, lease_s=settings.lease_s)

    @property
    def journal(self) -> SharedJournal:
        """The journal, to write to; only while this controller leads."""
        if self._journal is None:
            raise RuntimeError("this controller does not lead")
        return self._journal

    def lead(self, stopped: Callable[[], bool], see: Callable[[LeaseRow | None], None], *, yielding: bool) -> bool:
        """Stand by until this controller leads, and open the journal; False if it was `stopped` before.

        `see` is called with the present lease at each check, and with None if the database does not answer. A
        controller that has just stepped down is `yielding`: it gives the others time to take the lead first.

        Raises:
            StoreFailedError: the database refuses.
            BadDataError: the journal cannot be used.
        """
        settings = self._config.journal
        try:
            self._proposals.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise errors.unwritable(self._proposals, error) from error
        note_place(self._data_dir / DAEMON / JOURNAL, (settings.url, self.plant, settings.deadline_s))
        while not stopped():
            try:
                create_tables(self._queries)
                break
            except errors.JournalAwayError:
                see(None)
                time.sleep(1.0)

        def report(row: LeaseRow | None) -> None:
            see(row)
            if row is not None:
                self.exchange_tokens()

        self.lease.address = self._address()
        if not self.lease.stand_by(stopped, report, yielding=yielding):
            return False
        self._journal = SharedJournal(self._queries.another(), self.plant, self.lease)
        for name in sorted(self._stored_proposals()):  # their hash shows later changes
            path = self._proposals / Path(name.removeprefix(_PROPOSAL)).name
            value = self._read_value(name)
            if value is not None and not path.exists():
                write_atomically(path, value.encode())
        self.exchange_tokens()
        return True

    def exchange_tokens(self) -> None:
        """Merge the API tokens of all controllers; a token that was revoked at one of them is revoked everywhere.

        A failed exchange is repeated at the next call.
        """
        with suppress(errors.IaceError):
            before = self._read_value(_TOKENS)
            other_tokens = [token_of(entry) for entry in json.loads(before or "[]")]
            value = json.dumps([asdict(token) for token in self._tokens.learn(other_tokens)], sort_keys=True)
            if value != (before or "[]"):
                # If another controller was faster, nothing is written; the next exchange has both.
                self._execute(_EXCHANGE, name=_TOKENS, value=value, before=before)

    def exchange_files(self) -> None:
        """Exchange API tokens, and store this controller's new proposals without those that were deleted."""
        self.exchange_tokens()
        with suppress(errors.IaceError, OSError):
            local = {f"{_PROPOSAL}{path.name}": path for path in self._proposals.glob("*.json")}
            stored = self._stored_proposals()
            for name in local.keys() - stored:
                self._execute(_EXCHANGE, name=name, value=local[name].read_text(encoding="utf-8"), before=None)
            if deleted := sorted(stored - local.keys()):
                self._execute(_REMOVE, names=deleted)

    def note_outage(self) -> None:
        """Record that the journal did not answer; only a later renewal proves that it does again."""
        self._renewals_at_outage = self.lease.renewed

    def answers(self) -> bool:
        """Whether the database has answered since the last outage was noted."""
        return self.lease.renewed > self._renewals_at_outage

    def settle(self) -> None:
        """Find out whether an append without an answer was stored; raising the epoch prevents that it still commits.

        Raises:
            NotLeaderError, JournalAwayError: see `SharedLease.raise_epoch`.
        """
        self.lease.raise_epoch(0)
        self.journal.read_tip()

    def release(self, now_s: float) -> None:
        """Release the lease, so that another controller can take over immediately, and close everything."""
        self.exchange_files()
        with suppress(errors.IaceError):
            self.lease.release(now_s)
        self.close()

    def close(self) -> None:
        """Close the connections; the lease expires."""
        self.lease.stop()
        for connection in (self._renewals, self._queries, self._journal):
            if connection is not None:
                connection.close()

    def _address(self) -> str:
        """The address of the API for other machines; empty if it serves only this machine."""
        api = self._config.api
        if self.port is None:
            return ""
        host = api.host
        if host in ("0.0.0.0", "::"):  # noqa: S104 - compared, not bound
            host = self._queries.local_address() or ""  # on the network that the controllers share
        return api.url_at(host, self.port) if host else ""

    def _stored_proposals(self) -> set[str]:
        return {str(row[0]) for row in self._execute(_NAMES, prefix=_PROPOSAL)}

    def _read_value(self, name: str) -> str | None:
        rows = self._execute(_READ, name=name)
        return str(rows[0][0]) if rows else None

    def _execute(self, statement: str, **values: object) -> list[tuple[Any, ...]]:
        return self._queries.execute(statement, {"plant": self.plant, **values})
