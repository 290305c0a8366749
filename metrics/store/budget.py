"""Keeps a daemon's history within its disk, by giving up the oldest and finest data before its retention is over.

It deletes nothing while there is room. The journal, what is usual, and the latest data of each kind are never given up.
The values of hours are small and cannot be replaced, so they only yield to a configured size.
"""

import logging
import math
import threading
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from metrics.errors import NotPermittedError, StoreFailedError
from metrics.store.activity_store import ActivityStore
from metrics.store.free_pages import FileUsage
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace, SqliteStore
from metrics.time_text import DAY_S, HOUR_S

PIECES_MAX = 32  # in one call, so that a long backlog delays neither new telemetry nor a shutdown
SLACK_BYTES = 16 * BYTES_A_MIB  # of free pages that a file keeps while there is room, since new rows soon fill them


_log = logging.getLogger(f"iace.{__name__}")


class _File(Protocol):
    def usage(self) -> FileUsage: ...

    def shrink(self) -> None: ...


class _Stage(NamedTuple):
    """A kind of data. `give_up` deletes its oldest piece, unless that is needed, and returns whether it did."""

    name: str
    file: _File
    give_up: Callable[[], bool]
    yields_to_disk: bool = True


class HistoryBudget:
    """Makes room for new telemetry and counts; safe to share between threads.

    Args:
        telemetry, counts: the daemon's stores.
        space: of their disk.
        size_max_bytes: for the data of both together; None for as much as the disk takes.

    Attributes:
        notice: says what is being given up, and why; "" while everything is kept for its whole retention.
    """

    def __init__(
        self, telemetry: SqliteStore, counts: ActivityStore, space: DiskSpace, size_max_bytes: int | None
    ) -> None:
        self.notice = ""
        self._telemetry = telemetry
        self._counts = counts
        self._files: tuple[_File, ...] = (telemetry, counts)
        self._space = space
        self._size_max_bytes = size_max_bytes
        self._lock = threading.Lock()
        self._logged: set[str] = set()
        samples = "samples of single ticks"
        self._stages = (
            _Stage(samples, telemetry, partial(telemetry.give_up, "points", DAY_S)),
            # A start learns from the counts of the last day how long servers take to warm up.
            _Stage("counts of single servers", counts, partial(counts.give_up, DAY_S)),
            # Proposed settings are tested on the samples of the last hour.
            _Stage(samples, telemetry, partial(telemetry.give_up, "points", HOUR_S)),
            _Stage("values of single minutes", telemetry, partial(telemetry.give_up, "minutes", DAY_S)),
            _Stage(
                "values of single hours",
                telemetry,
                partial(telemetry.give_up, "hours", 7 * DAY_S),
                yields_to_disk=False,
            ),
        )

    def make_room(self) -> None:
        """Give up old data while space is short. A store that fails is left out, and the failure is logged once."""
        with self._lock:
            self._make_room()

    def _make_room(self) -> None:
        usages = self._usages()
        for file, usage in usages.items():
            if usage.free_bytes > SLACK_BYTES or (usage.free_bytes and self._disk_shortage_bytes() > 0):
                self._attempt(file.shrink)
        helps_disk = self._would_free_enough(usages)
        for _ in range(PIECES_MAX):
            if not self._give_up_piece(usages, helps_disk=helps_disk):
                break
            usages = self._usages()
        if max(self._disk_shortage_bytes(), self._excess_bytes(usages)) < -4 * SLACK_BYTES:
            self.notice = ""

    def _would_free_enough(self, usages: dict[_File, FileUsage]) -> bool:
        """Whether the disk is short, and the fine history is large enough to mend that.

        If another program has filled the disk, months of a small history would only buy it a few seconds.
        """
        shortage_bytes = self._disk_shortage_bytes()
        if shortage_bytes <= 0:
            return False
        headroom_bytes = self._space.headroom_bytes
        enough_bytes = max(int(shortage_bytes) - headroom_bytes, headroom_bytes // 2)
        if sum(usage.used_bytes for usage in usages.values()) < enough_bytes:  # which saves counting the rows
            return False
        estimates = (
            partial(self._telemetry.expendable_bytes, "points", HOUR_S, enough_bytes),
            partial(self._telemetry.expendable_bytes, "minutes", DAY_S, enough_bytes),
            partial(self._counts.expendable_bytes, DAY_S),
        )
        return sum(self._attempt(estimate) or 0 for estimate in estimates) >= enough_bytes

    def _give_up_piece(self, usages: dict[_File, FileUsage], *, helps_disk: bool) -> bool:
        """Delete the least valuable piece if that is necessary and helps; returns whether it did."""
        is_too_large = self._excess_bytes(usages) > 0
        if not is_too_large and not (helps_disk and self._disk_shortage_bytes() > 0):
            return False
        for stage in self._stages:
            # Further free pages in a file that cannot shrink are of no use to other files.
            is_saturated = usages[stage.file].free_bytes > self._space.reusable_max_bytes
            is_of_use = is_too_large or (stage.yields_to_disk and not is_saturated)
            if is_of_use and self._attempt(stage.give_up):
                self._attempt(stage.file.shrink)
                self._announce(stage, is_too_large=is_too_large)
                return True
        return False

    def _announce(self, stage: _Stage, *, is_too_large: bool) -> None:
        cause = "The disk of the data directory is nearly full"
        remedy = "enlarge the disk"
        if is_too_large:
            cause = "The stored history has reached store.size_max_mib"
            remedy = "raise that setting"
        self.notice = (
            f"{cause}, so IACE deletes the oldest {stage.name} before their retention is over. "
            f"Governing is not affected. To keep them, {remedy}"
        )
        self._log_once(self.notice)

    def _disk_shortage_bytes(self) -> float:
        free_bytes = self._space.free_bytes
        if free_bytes is None:
            return -math.inf
        return self._space.free_min_bytes + self._space.headroom_bytes - free_bytes

    def _excess_bytes(self, usages: dict[_File, FileUsage]) -> float:
        if self._size_max_bytes is None:
            return -math.inf
        return sum(usage.used_bytes for usage in usages.values()) - self._size_max_bytes

    def _usages(self) -> dict[_File, FileUsage]:
        return {file: self._attempt(file.usage) or FileUsage() for file in self._files}

    def _attempt[Result](self, action: Callable[[], Result]) -> Result | None:
        try:
            return action()
        except (StoreFailedError, NotPermittedError) as error:
            self._log_once(f"old history cannot be deleted: {error}")
            return None

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            _log.warning("%s", text)
