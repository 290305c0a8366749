"""Copies the daemon's journal between its file and the database of `journal.url`, while no controller governs."""

import time
from contextlib import ExitStack, closing
from pathlib import Path

from controller.config.settings import Config
from controller.runtime.data_dir import DAEMON, JOURNAL
from controller.runtime.leadership.election import Database, SharedLease, require_driver
from controller.runtime.leadership.journal_access import DirectoryLease, note_place
from controller.runtime.leadership.plant_lease import describe_process, identify
from controller.runtime.leadership.shared_journal import SharedJournal, create_tables
from metrics import errors
from state.journal.journal import Journal

Copied = tuple[Path, Path, int]  # from where, to where, and how many events


def copy_to_database(config: Config, data_dir: Path) -> Copied:
    """Copy the journal of the data directory into the configured database.

    Raises:
        ConfigInvalidError: no database is configured.
        NotLeaderError: a controller governs the plant.
        BadDataError: there is no journal, it is damaged, or the database has one of the plant already.
        StoreFailedError: the database cannot be used.
    """
    with ExitStack() as stack:
        database = _database(config, data_dir, stack)
        source = stack.enter_context(closing(Journal(data_dir / DAEMON / JOURNAL, read_only=True)))
        create_tables(database)
        target = stack.enter_context(closing(_open_as_leader(config, database, data_dir, stack)))
        return source.path, target.path, target.copy_from(source)


def copy_to_file(config: Config, data_dir: Path) -> Copied:
    """Copy the journal from the database to the data directory, for use alone; errors as `copy_to_database`."""
    with ExitStack() as stack:
        database = _database(config, data_dir, stack)
        source = stack.enter_context(closing(_open_as_leader(config, database, data_dir, stack)))
        path = data_dir / DAEMON / JOURNAL
        target = stack.enter_context(closing(Journal(path)))
        copied = target.copy_from(source)
        note_place(path, None)
        return source.path, target.path, copied


def _database(config: Config, data_dir: Path, stack: ExitStack) -> Database:
    """The configured database, with the data directory locked."""
    if not config.journal.url:
        raise errors.ConfigInvalidError("journal.url", ["names no database: see docs/operation.md"])
    require_driver()
    database = stack.enter_context(closing(Database(config.journal.url, config.journal.deadline_s)))
    stack.enter_context(DirectoryLease(data_dir))
    return database


def _open_as_leader(config: Config, database: Database, data_dir: Path, stack: ExitStack) -> SharedJournal:
    """The shared journal, with its lease held so that no controller writes to it meanwhile."""
    plant = config.journal_name()
    lease_s = config.journal.lease_s
    name = describe_process("iace journal copy")
    lease = SharedLease(database, plant, identity=identify(data_dir), name=name, lease_s=lease_s)
    end_time = time.monotonic() + 2 * lease_s
    if not lease.stand_by(lambda: time.monotonic() > end_time, lambda _row: None):
        row = lease.read_row()
        raise errors.NotLeaderError(f"{row.name if row else 'another controller'} governs {plant}: stop it first")
    lease.keep(lambda: lease.at_s, lambda _lost: None)
    stack.callback(lease.release, lease.at_s)
    return SharedJournal(database.another(), plant, lease)
