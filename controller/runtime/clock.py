"""Provides the controller's time: from the machine, or from a virtual clock driven by the plant's own time.

Decisions use plant time; this clock provides the time of receipt, the duration of calls, and the time of day for
display. No decision depends on the wall clock.
"""

import os
import socket
import sys
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Protocol

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_CORRECTION_MIN_S = 2.0  # the two clocks are read one after the other
BOOT_ID_VARIABLE = "IACE_BOOT_ID"  # set by deploy/iace.service, whose sandbox hides that file


class SteadyClock:
    """The clock of one process.

    It counts from the boot of the machine, and the time of the boot is stored for later processes: thirty minutes are
    thirty minutes, even if the clock is set, the process restarts or the machine sleeps. Only after a boot is the wall
    clock used, but never for an earlier time than known to have passed.

    Some sandboxes hide the id of the boot. There a machine counts as booted if its name is another one, or if it has
    been up for less time than before.

    Args:
        previous: the `note` of an earlier process; None without one.
        least_s: a Unix time that has certainly passed.
    """

    def __init__(self, previous: str | None = None, *, least_s: float = 0.0) -> None:
        boot, _, booted_s = (previous or "").partition(" ")
        self._boot = boot_id()
        if self._boot:
            same = boot.replace("-", "") == self._boot
        else:
            host, _, up_s = boot.rpartition(":")
            same = up_s.isdigit() and host == socket.gethostname() and int(up_s) <= _since_boot_s()
        self._booted_s = float(booted_s) if same else max(time.time(), least_s) - _since_boot_s()

    @property
    def note(self) -> str:
        """Data with which a later process continues the same clock.

        Where the id of the boot is hidden it has the time since the boot, so it must be stored regularly.
        """
        boot = self._boot or f"{socket.gethostname()}:{int(_since_boot_s())}"
        return f"{boot} {self._booted_s!r}"

    def now_s(self) -> float:
        """Unix time."""
        return self._booted_s + _since_boot_s()


def correction_s(steady_s: float, wall_s: float) -> float:
    """By how many whole seconds the wall clock was set since a `SteadyClock` began; 0 if that is hardly noticeable."""
    difference_s = wall_s - steady_s
    return float(round(difference_s)) if abs(difference_s) > _CORRECTION_MIN_S else 0.0


def _since_boot_s() -> float:
    """Seconds of a clock that is never set and, on Linux, also counts while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if sys.platform == "linux" else time.monotonic()


def utc_offset_s(unix_s: float) -> float:
    """The seconds by which this machine's time zone is ahead of UTC at a Unix time; 0 for an impossible time."""
    try:
        return time.localtime(unix_s).tm_gmtoff
    except OverflowError, OSError, ValueError:
        return 0.0


def boot_id() -> str:
    """Identifies the current boot of the machine; empty if that is impossible."""
    try:
        boot_id = _BOOT_ID.read_text(encoding="ascii")
    except OSError:
        boot_id = os.environ.get(BOOT_ID_VARIABLE, "")
    return boot_id.strip().replace("-", "")  # systemd writes it without them


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def utc_ns(text: str) -> int:
    """Nanoseconds since 1970 for an ISO 8601 time, UTC without a time zone; `ValueError` for other text."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(f"{text[:40]!r} is not an ISO 8601 time: write it like 2026-01-31T12:00:00Z") from None
    aware = moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)
    return (aware - _EPOCH) // timedelta(microseconds=1) * 1000


PROCESS_STARTED_S = time.time()  # Unix time, read once, so that a clock step does not look like a restart


class Clock(Protocol):
    """A source of monotonic and wall time."""

    def monotonic_s(self) -> float:
        """Seconds from an arbitrary origin; never goes back."""

    def wall(self) -> str:
        """Wall time, ISO 8601 in UTC."""


class SystemClock:
    """The machine's clock."""

    def monotonic_s(self) -> float:
        """Seconds of the machine's monotonic clock."""
        return time.monotonic()

    def wall(self) -> str:
        """The machine's wall time."""
        return datetime.now(UTC).isoformat(timespec="milliseconds")


class VirtualClock(SystemClock):
    """A clock that stands still until it is advanced; the embedded plant advances it with every tick.

    Attributes:
        advanced_at: the machine's monotonic time at which it was last advanced, s.
    """

    def __init__(self) -> None:
        self._now_s = 0.0
        self.advanced_at = super().monotonic_s()

    def advance_to(self, now_s: float) -> None:
        """Move forward; a time in the past is ignored."""
        self._now_s = max(self._now_s, now_s)
        self.advanced_at = super().monotonic_s()

    def monotonic_s(self) -> float:
        """The virtual time, s."""
        return self._now_s


def left_s(ends_s: float) -> float:
    """The time until `ends_s` (monotonic), s; `TimeoutError` if it has passed."""
    remaining = ends_s - time.monotonic()
    if remaining <= 0.0:
        raise TimeoutError
    return remaining


def resolve(host: str, port: int, timeout_s: float) -> list[Any]:
    """The addresses of `host`. The system's resolver has no timeout, so it runs in a thread, which may be abandoned.

    Raises:
        TimeoutError: it took longer than `timeout_s`.
        OSError: the host does not exist.
    """
    addresses: list[Any] = []
    failed: list[OSError] = []

    def look_up() -> None:
        try:
            addresses.extend(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except OSError as error:
            failed.append(error)

    thread = threading.Thread(target=look_up, name="iace-resolve", daemon=True)
    thread.start()
    thread.join(timeout_s)
    if thread.is_alive():
        raise TimeoutError
    if failed:
        raise failed[0]
    return addresses
