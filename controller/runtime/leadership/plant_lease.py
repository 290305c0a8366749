"""Manages the lease on a plant, so that only one controller at a time acts there.

The plant, or a balancer, keeps the lease (`LeaseKeeper`) and times it by its own clock, so controllers need neither a
shared disk nor synchronised clocks. A controller takes the lease before its first action, renews it, and releases it
when it stops. After a crash another controller can take over after `LEASE_S`; the restarted process itself need not
wait.

A lost lease is noticed at the next renewal, after `RENEW_S` at most. Until then the plant refuses the old epoch, if it
supports epochs; otherwise an expired lease is renewed before each action.

An owner's program usually keeps neither leases nor epochs, so its controllers also need the `MachineLocks`.
"""

import os
import socket
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Protocol

from controller.runtime.clock import boot_id
from controller.runtime.leadership.machine_lock import MachineLocks, Rival
from metrics.errors import NotLeaderError, PlantError, unwritable

FILE = "controller"


@dataclass(frozen=True, slots=True)
class Identity:
    """The name of this process, and of its predecessor; "" unless that is known to be dead."""

    name: str
    predecessor: str = ""


@cache  # a process has one name for each directory
def identify(data_dir: Path) -> Identity:
    """Name this process, which holds the lock of the data directory.

    A restarted controller need not wait for the lease of the previous process: the lock of the directory proves that it
    is dead. That is not true for a copy of the directory on a cloned machine, whose original may still run. So the
    previous name is used only if the file has the same inode and the machine was not rebooted; otherwise the lease must
    expire.

    Raises:
        NotPermittedError, StoreFailedError: the file cannot be used.
    """
    path = data_dir / FILE
    try:
        with path.open("a+", encoding="utf-8", errors="replace") as file:
            current_place = [str(os.fstat(file.fileno()).st_ino), boot_id() or "-"]
            file.seek(0)
            predecessor, *previous_place = file.read(200).split() or [""]
            name = uuid.uuid4().hex
            file.truncate(0)
            file.write(f"{' '.join([name, *current_place])}\n")
    except OSError as error:
        raise unwritable(path, error) from error
    return Identity(name, predecessor if previous_place == current_place else "")


def describe_process(command: str) -> str:
    """The display name of this process, e.g. "iace govern on east-1, process 12"."""
    host = "".join(letter for letter in socket.gethostname() if letter.isalnum() or letter in ".-")[:60]
    return f"{command} on {host or 'an unnamed host'}, process {os.getpid()}"


LEASE_S = 15.0
RENEW_S = 2.0


@dataclass(frozen=True, slots=True)
class Claim:
    """A controller's request for a lease.

    Attributes:
        holder: a unique name of this process.
        name: its display name.
        epoch: the fencing epoch of its actions.
        ttl_s: duration of the lease without a renewal, s; 0 releases it.
    """

    holder: str
    name: str
    epoch: int
    ttl_s: float


@dataclass(frozen=True, slots=True)
class Holder:
    """The controller that holds a plant.

    Attributes:
        name: its display name.
        epoch: of its actions.
        silent_s: time since its latest renewal.
        part: the requested services that it holds; "" for all.
    """

    name: str
    epoch: int
    silent_s: float
    part: str = ""

    def __str__(self) -> str:
        """The holder as text, with `silent_s` if a renewal is overdue."""
        silent = f", silent for {self.silent_s:.0f} s" if self.silent_s > 2 * RENEW_S else ""
        part = f", which governs {self.part}, but not the other services" if self.part else ""
        return f"{self.name}{silent}{part}"


class PlantHeldError(NotLeaderError):
    """Another controller governs the same system; `holder` names it, and `silent_s` is None if it is unknown."""

    def __init__(self, holder: Holder | str, advice: str = "stop it, or take over with --take-over") -> None:
        self.by = str(holder)
        self.silent_s = holder.silent_s if isinstance(holder, Holder) else None
        super().__init__(f"another controller governs the same system: {holder}; {advice}")


class LeaseKeeper(Protocol):
    """Stores the lease on a plant. Safe from any thread, also during a call to the plant."""

    def hold(self, claim: Claim, deadline_s: float, *, take_over: bool = False) -> None:
        """Take, renew or (with a `ttl_s` of 0) release a lease; `take_over` ends another controller's.

        A keeper without support for leases only compares epochs.

        Raises:
            PlantHeldError: another controller holds the plant, or has acted there under a higher epoch.
            PlantError: no intelligible answer.
        """
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


class PlantLease:
    """One controller's lease on its plant; safe from any thread.

    Args:
        keeper: stores it; None if no other controller can reach the plant, or in a dry run.
        identity, name: the `holder` and `name` of a `Claim`.
        monotonic_s: this controller's clock, s.
        deadline_s: total time of a request.
        take_over: end another controller's lease at the first attempt.
        machine_lock: excludes the other controllers of this machine; None if the keeper is enough.

    Attributes:
        refused_by: the other controller that had the lease at the latest request; "" if none had.
    """

    def __init__(
        self,
        keeper: LeaseKeeper | None,
        *,
        identity: Identity,
        name: str,
        monotonic_s: Callable[[], float],
        deadline_s: float,
        take_over: bool = False,
        machine_lock: MachineLocks | None = None,
    ) -> None:
        self._keeper = keeper
        self._machine_lock = machine_lock
        self._claim = Claim(identity.name, name, 0, LEASE_S)
        self._predecessor = identity.predecessor
        self._monotonic_s = monotonic_s
        self._deadline_s = deadline_s
        self._take_over = take_over
        self.refused_by = ""
        self._held = False
        self._renewed_s = 0.0
        self._lock = threading.Lock()

    def take(self, epoch: int) -> None:
        """Take the lease, to act with `epoch` from now on.

        Raises:
            PlantHeldError: another controller has it; nothing may be done.
            PlantError: the holder is unknown.
        """
        with self._lock:
            self._held = False
            self._claim = replace(self._claim, epoch=epoch)
            if self._machine_lock is not None:
                self._require_no(self._machine_lock.acquire(take_over=self._take_over))
            self._end_predecessor()
            self._renew(take_over=self._take_over)
            self._held, self._take_over = True, False

    def renew(self) -> None:
        """Renew the lease, if it was taken; a failed request is repeated at the next call.

        Raises:
            PlantHeldError: another controller has it now.
        """
        with self._lock:
            if self._held:
                self._try_to_renew()

    def in_doubt(self) -> str:
        """Why no action may be sent now, "" if one may: an expired lease must be renewed first.

        Raises:
            PlantHeldError: another controller has it now.
        """
        if self._machine_lock is not None and self._machine_lock.taken_by:
            self._require_no(Rival(self._machine_lock.taken_by))
        if self._monotonic_s() - self._renewed_s < LEASE_S:  # without the lock, which a slow renewal may hold
            return ""
        with self._lock:
            if not self._held or self._monotonic_s() - self._renewed_s < LEASE_S:
                return ""
            return self._try_to_renew()

    def give_up(self) -> None:
        """Release the lease, so that another controller can take it immediately, and close the connection."""
        with self._lock:
            if self._held:
                self._held = False
                self._claim = replace(self._claim, ttl_s=0.0)
                with suppress(PlantError, PlantHeldError):  # it expires, or another one has it by now
                    self._renew()
        self.close()

    def close(self) -> None:
        """Close the connection without releasing the lease at the plant, as the end of the process would."""
        with self._lock:
            if self._machine_lock is not None:
                self._machine_lock.release()
                self._machine_lock = None
            if self._keeper is not None:
                self._keeper.close()
                self._keeper = None

    def _end_predecessor(self) -> None:
        """Release the lease of the previous process in this data directory, if it still has it."""
        if self._keeper is not None and self._predecessor:
            release = replace(self._claim, holder=self._predecessor, epoch=self._claim.epoch - 1, ttl_s=0.0)
            with suppress(PlantHeldError):  # this controller's own request will be refused, too
                self._keeper.hold(release, self._deadline_s)
            self._predecessor = ""

    def _require_no(self, rival: Rival | None) -> None:
        """Raise `PlantHeldError` if another controller has the lock of this machine."""
        if rival is None:
            return
        self.refused_by = rival.name
        if rival.allows_take_over:
            raise PlantHeldError(rival.name)
        raise PlantHeldError(rival.name, "stop it; --take-over works only from its own account, or as root")

    def _try_to_renew(self) -> str:
        try:
            if self._machine_lock is not None:
                self._require_no(self._machine_lock.renew())
            self._renew()
        except PlantError as error:
            return f"it is unknown whether another controller governs the same system: {error}"
        except PlantHeldError:
            self._held = False
            raise
        return ""

    def _renew(self, *, take_over: bool = False) -> None:
        requested_s = self._monotonic_s()  # before the request: the plant's time begins later
        try:
            if self._keeper is not None:
                self._keeper.hold(self._claim, self._deadline_s, take_over=take_over)
        except PlantHeldError as held:
            self.refused_by = held.by
            if self._machine_lock is not None:  # a controller that only waits must not exclude the next one
                self._machine_lock.release()
            raise
        self._renewed_s, self.refused_by = requested_s, ""
