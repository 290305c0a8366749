"""Keeps the audit of a ledger in the data directory, where runs and the daemon continue each other's work.

A daemon with a shared journal also keeps it in a note of that journal, so that a standby has it. The newer copy counts.
"""

import gzip
import hashlib
import json
import time
import zlib
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from controller.cluster.ledger.ledger_audit import FORMAT
from controller.loop.lifecycle.plant_identity import PLANT_NOTE
from controller.runtime.data_dir import AUDITS, DAEMON, JOURNAL
from controller.runtime.files import write_atomically
from controller.runtime.format_version import VERSION_KEY, check_version
from controller.runtime.leadership.shared_journal import SharedJournal
from metrics.errors import BadDataError, unwritable
from state.journal.journal import Journal

NOTE = "ledger_audit"
_PRIVATE = 0o600


class _Copy(NamedTuple):
    stored_at: float  # Unix time
    audit: str


class AuditStore:
    """The stored audit of one plant. It is a line of JSON that describes it, followed by `LedgerAuditor.stored`.

    Args:
        data_dir: is locked by the caller.
        plant: the plant's name. Runs of several plants may share a directory.
        journal: the daemon's; None in any other process.
    """

    def __init__(self, data_dir: Path, plant: str, journal: Journal | None = None) -> None:
        self.plant = plant
        self._data_dir = data_dir
        self._journal = journal
        self._path = data_dir / AUDITS / f"{hashlib.sha256(plant.encode()).hexdigest()[:16]}.gz"

    def load(self) -> str | None:
        """The latest audit; None if there is none.

        Raises:
            BadDataError: it is damaged or has a newer format. Starting anew would forget its findings.
        """
        copies = []
        if self._path.exists():
            copies.append(self._parse(_read(self._path)))
        note = None if self._journal is None else self._journal.noted(NOTE)
        if self._journal is None and not copies:
            note = self._note_of_daemon()
        if note is not None:
            copies.append(self._parse(note))
        return max(copies, key=lambda copy: copy.stored_at).audit if copies else None

    def save(self, audit: str) -> None:
        """Replace the audit; `StoreFailedError` or `NotPermittedError` if that fails."""
        head = json.dumps({VERSION_KEY: FORMAT, "plant": self.plant, "stored_at": time.time()})
        text = f"{head}\n{audit}"
        try:
            write_atomically(self._path, gzip.compress(text.encode(), compresslevel=1), _PRIVATE)
        except OSError as error:
            raise unwritable(self._path, error) from error
        if isinstance(self._journal, SharedJournal):
            self._journal.note(NOTE, text)

    def _parse(self, text: str) -> _Copy:
        head, _, audit = text.partition("\n")
        if not audit:  # a note up to format 3 is the audit alone
            return _Copy(0.0, head)
        fields = json.loads(head)
        check_version(self._path, fields, FORMAT)
        return _Copy(fields["stored_at"], audit)

    def _note_of_daemon(self) -> str | None:
        path = self._data_dir / DAEMON / JOURNAL
        if not path.exists():
            return None
        with closing(Journal(path, read_only=True)) as journal:
            return journal.noted(NOTE) if journal.noted(PLANT_NOTE) == self.plant else None


def audited_plants(data_dir: Path) -> list[str]:
    """The plants of which the directory has an audit; errors as for `AuditStore.load`."""
    heads = (_read(path, only_head=True) for path in sorted((data_dir / AUDITS).glob("*.gz")))
    return [json.loads(head)["plant"] for head in heads]


def _read(path: Path, *, only_head: bool = False) -> str:
    try:
        with gzip.open(path, "rt", encoding="utf-8") as file:
            return file.readline() if only_head else file.read()
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise BadDataError(
            f"the audit of the ledger in {path} cannot be read ({error}): restore that file, or delete it to take the "
            "present balances on trust"
        ) from error
