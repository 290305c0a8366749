"""Defines the files of the data directory and the report directory.

A run has `<data-dir>/runs/<n>/`, never reused; the daemon has `<data-dir>/govern/`. The file "open" stays in a run's
directory until everything that the run left at its plant is undone (`cleanup.py`).
"""

import shutil
import stat
from contextlib import suppress
from pathlib import Path

from metrics.errors import BadDataError, unwritable
from metrics.shell_text import shell_command

DATA_DIR = Path(".iace")
REPORT_DIR = Path("reports")
JOURNAL = "journal.db"
TELEMETRY = "telemetry.db"
SERVERS = "servers.db"  # what balancers counted of each server, for all runs and the daemon
USUAL = "usual.db"  # what the daemon has learned to be usual for each service
AUDITS = "ledgers"  # what all runs and the daemon know of each ledger that they have audited
WRITES = "parameters"  # what all runs and the daemon have written to each parameter of a program
PROPOSALS = "proposals"
INCIDENTS = "incidents"  # the counts before decisions about servers, beside their journal
REPAIRS = "repairs"  # the output of repair programs, beside their journal
OPEN = "open"
DAEMON = "govern"
RUNS = "runs"
INFLUXDB = "influxdb"  # unsent data waits there for the next run
SHARED_JOURNAL = "shared-journal.json"  # names the database with the daemon's journal, if there is one
_PRIVATE = 0o700


def create_private(data_dir: Path) -> None:
    """Create the data directory for this account alone, since journals have operators' names and reasons.

    An existing one may have other uses, so it keeps its mode. If it is open to all, the journals' folders are closed.

    Raises:
        OSError: it cannot be created.
    """
    data_dir.mkdir(_PRIVATE, parents=True, exist_ok=True)
    if data_dir.stat().st_mode & stat.S_IXOTH:
        for folder in (data_dir / DAEMON, data_dir / RUNS):
            folder.mkdir(_PRIVATE, exist_ok=True)
            with suppress(PermissionError):  # it belongs to another account, or its file system has no modes
                folder.chmod(_PRIVATE)


def run_numbers(data_dir: Path) -> list[int]:
    """The numbers of all runs in the data directory, ascending."""
    try:
        names = [entry.name for entry in (data_dir / RUNS).iterdir()]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise unwritable(data_dir, error) from error
    return sorted(int(name) for name in names if name.isdecimal())


def run_directory(data_dir: Path, number: int) -> Path:
    """The directory of run `number`."""
    return data_dir / RUNS / str(number)


def journal_path(data_dir: Path, number: int | str | None) -> Path:
    """The journal of run `number`, of the daemon (`DAEMON`), or of the latest run, and the daemon's if there is none.

    Raises `BadDataError` if there is no such run.
    """
    numbers = run_numbers(data_dir)
    daemon = data_dir / DAEMON / JOURNAL
    if number == DAEMON or (number is None and not numbers and has_journal(daemon)):
        return daemon
    if number is None and numbers:
        number = numbers[-1]
    if number is None or number not in numbers:
        existing = (
            f"runs there: {numbers[0]} to {numbers[-1]}" if numbers else "there is none yet: start one with iace run"
        )
        missing = "no run" if number is None else f"no run {number}"
        raise BadDataError(f"{missing} under {data_dir / RUNS} ({existing})")
    return run_directory(data_dir, int(number)) / JOURNAL


def history_files(data_dir: Path) -> tuple[Path, Path]:
    """The daemon's telemetry and the balancers' counts, whose oldest data is given up when the disk is short."""
    return data_dir / DAEMON / TELEMETRY, data_dir / SERVERS


def databases_of_history(data_dir: Path) -> tuple[Path, ...]:
    """The databases without which the daemon can govern."""
    return (*history_files(data_dir), data_dir / USUAL, data_dir / INFLUXDB / "spool" / "queue.db")


def has_journal(path: Path) -> bool:
    """Whether there is a journal at this path, or a reference to one in a database."""
    return path.exists() or path.with_name(SHARED_JOURNAL).exists()


def command_options(data_dir: Path, number: int | str | None) -> str:
    """The command-line options that select this journal, quoted for a shell; no data directory for `.iace`."""
    run = () if number is None else ("--run", str(number))
    directory = () if data_dir == DATA_DIR else ("--data-dir", str(data_dir))
    return shell_command(*run, *directory)


def new_run(data_dir: Path) -> tuple[int, Path]:
    """A new run's number and directory; it counts as open until it is settled."""
    number = max(run_numbers(data_dir), default=0) + 1
    path = run_directory(data_dir, number)
    try:
        path.mkdir(parents=True)
        (path / OPEN).touch()
    except OSError as error:
        raise unwritable(path, error) from error
    return number, path


def remove_old_runs(data_dir: Path, before_s: float, bytes_max: float) -> None:
    """Remove settled runs: those written before a Unix time, and the oldest above a total size.

    In total they may also use at most half of the available space. The latest run is always kept.
    """
    sizes = {number: _size(run_directory(data_dir, number)) for number in reversed(run_numbers(data_dir))}
    if len(sizes) < 2:  # noqa: PLR2004 - only one is the latest
        return
    remaining = min(bytes_max, (shutil.disk_usage(data_dir).free + sum(sizes.values())) / 2)
    latest = max(sizes)
    for number, size in sizes.items():
        remaining -= size
        path = run_directory(data_dir, number)
        with suppress(OSError):  # the next run tries again
            # A folder without a journal may not be IACE's.
            old = (path / JOURNAL).stat().st_mtime < before_s or remaining < 0
            if old and number != latest and not (path / OPEN).exists():
                shutil.rmtree(path)


def _size(directory: Path) -> int:
    """The bytes of its files, those that are gone meanwhile left out."""
    size = 0
    with suppress(OSError):
        for file in directory.iterdir():
            size += file.stat().st_size
    return size


def settle_run(data_dir: Path, number: int) -> None:
    """Mark run `number` as settled: everything at its plant is undone."""
    path = run_directory(data_dir, number) / OPEN
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise unwritable(path, error) from error
