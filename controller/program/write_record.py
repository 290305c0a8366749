"""Keeps what IACE has written to one parameter, for whichever process goes on after a crash.

The file's lock is held while a value is read or set, and by a command that outlives its controller. So no rollback
overtakes such a command. Without room for the file, a process still knows its own writes.
"""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TypedDict

from controller.runtime.format_version import VERSION_KEY, read_document
from controller.runtime.operating_system import IS_POSIX
from controller.runtime.readmission_process import overwrite

if IS_POSIX:
    import fcntl

FILE_VERSION = 1


@dataclass(slots=True)
class UnseenWrite:
    """A write whose value has not shown yet. `replaced` is None if that could not be read."""

    value: float
    replaced: float | None
    is_step: bool
    has_succeeded: bool = False
    ended_s: float | None = None  # Unix time; None until its command is known to have ended

    @property
    def is_in_doubt(self) -> bool:
        """Whether it is a step that has failed or has lost its controller."""
        return self.is_step and not self.has_succeeded and self.value != self.replaced


class WrongUnit(TypedDict):
    """A step has `shown` as a value that is a `factor` too small, with these declared `units`."""

    shown: float
    factor: float
    units: dict[str, float]


@dataclass(slots=True)
class History:
    """The writes of one parameter.

    Attributes:
        owners_texts: how the owner has spelled values, the latest first.
        written: the text that IACE has written last.
        latest_value, step_value: those of the latest command, and of the latest step.
        before_reload: the text that the program may still run with, while the reload of `written` has not worked.
        unseen: oldest first.
        ended_s: the Unix time at which the latest command was known to have ended.
        shows_base_unit: as in `ValueTexts`.
        is_complete: False until a process has kept this history. An earlier one may have written anything.
    """

    owners_texts: list[str] = field(default_factory=list)
    written: str | None = None
    latest_value: float | None = None
    step_value: float | None = None
    before_reload: str | None = None
    unseen: list[UnseenWrite] = field(default_factory=list)
    ended_s: float = 0.0
    shows_base_unit: bool = False
    wrong_unit: WrongUnit | None = None
    is_complete: bool = False


class WriteRecord:
    """The `history` in the file at `path`; without one, only in memory.

    Attributes:
        lock: the open file, within `locked`.
    """

    def __init__(self, path: Path | None) -> None:
        self.history = History()
        self.lock: int | None = None
        self._path = path
        self._stored: dict[str, object] = {}  # as this process has last seen the file
        self._threads = threading.Lock()

    @contextmanager
    def locked(self, *, is_writing: bool = False) -> Iterator[None]:
        """Wait for any other reading or command, and load the history. Raises `NewerFormatError`.

        Only a write creates the file, since root may read in the data directory of another account.
        """
        with self._threads:
            try:
                self._open(is_writing=is_writing)
                yield
                self.save()
            finally:
                if self.lock is not None:
                    os.close(self.lock)
                    self.lock = None

    def save(self) -> None:
        """Store the history, if it has changed."""
        fields = asdict(self.history)
        if self.lock is not None and self.history.is_complete and fields != self._stored:
            with suppress(OSError):
                overwrite(self.lock, json.dumps({VERSION_KEY: FILE_VERSION, **fields}).encode())
                os.fsync(self.lock)
                self._stored = fields

    def _open(self, *, is_writing: bool) -> None:
        if self._path is None:
            return
        with suppress(OSError):
            if is_writing:
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
            self.lock = os.open(self._path, os.O_RDWR | (os.O_CREAT if is_writing else 0), 0o600)
            fcntl.flock(self.lock, fcntl.LOCK_EX)
        if (fields := read_document(self._path, FILE_VERSION)) and fields != self._stored:
            self._stored = fields
            with suppress(TypeError, KeyError):  # it is damaged
                unseen = [UnseenWrite(**write) for write in fields["unseen"]]
                self.history = replace(History(**fields), unseen=unseen)
