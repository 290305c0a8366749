"""The program of a small process that readmits drained servers after the controller that has started it has ended.

For a QECS cluster it rolls an open trial back instead. The message names the `function` that does the work.

Until then it only reads its standard input, whose other end only the controller has. So it notices every kind of end,
including `kill -9`, and needs little memory: the modules that reach the load balancer are imported when they are
needed. The controller writes a line whenever it has drained or readmitted a server, with everything that is needed to
readmit the others; an empty line means that there are none. The process needs no journal, no configuration and no space
on the disk.

`background_process.py` starts it. It ends early if another controller takes over, if `iace release` has readmitted its
servers, or if the `check` that the message names finds nothing left to undo. It gives up on a system that is gone.
"""

import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

FILE = "balancer.json"  # in the directory of a controller's journal; names the load balancer
FILE_VERSION = 2  # version 1 mostly lacks `haproxy_cfg` in its settings
RELEASED_START = b'{"released": true'  # of such a file once nothing is left to undo
RELEASED = b'%s, "schema_version": %d}' % (RELEASED_START, FILE_VERSION)
CHECK_S = 1.0  # interval at which it checks that file, once its controller has ended
ENDING_S = 3.0  # for which a killed controller may still hold its lock, after its pipe was closed
RETRY_S = 5.0  # after a failed attempt
DOUBLINGS_MAX = 7  # of that wait, if the message says that it `backs_off`
GIVE_UP_S = 3600.0  # after the last time limit, since the load balancer seems to be gone
GONE_S = 300.0  # for which nothing listens at the system's address, before that counts as more than a restart
LOOK_S = 10.0  # between two checks of what is left, while nothing is due
LOOKS_REQUIRED = 2  # in a row, since a drain may still be under way, and a reload may hide a server for a moment


def main() -> None:
    """Wait for the controller's end, then for the time limits, and readmit the servers."""
    message = _last_message()
    if not message:
        return
    import json  # noqa: PLC0415 - as the module's docstring says

    left = json.loads(message)
    sys.path[:] = left["import_path"]
    ended_s = time.time()
    handle = -1
    with suppress(OSError):
        handle = os.open(left["file"], os.O_RDONLY)  # can still be read after the data directory is removed
        os.utime(left["file"])  # so that `iace status` knows when the controller has ended
    unlocked_s = time.monotonic() + ENDING_S
    while is_governed(left["file"]) and time.monotonic() < unlocked_s:
        time.sleep(CHECK_S / 10)
    undo = Undo(left, ended_s)
    while undo.returns and _wait_until(undo.next_s, left["file"], handle):
        undo.step(time.time())


class Undo:
    """Undoes what a controller has left when it ended at `ended_s`. All times are times of day.

    Attributes:
        returns: what is left, with the times at which it is due; empty once the process may end.
        next_s: the time of the next step.
    """

    def __init__(self, left: Mapping[str, Any], ended_s: float) -> None:
        self.returns = return_times(left, ended_s)
        self._left = left
        self._give_up_s = max(self.returns.values()) + GIVE_UP_S
        self._absent_since_s: float | None = None  # since when nothing has listened at the system's address
        self._idle_looks = 0
        self._failures = 0  # in a row
        self._schedule(ended_s, retry_s=0.0)

    def step(self, now_s: float) -> None:
        """Undo what is due, or else check whether anything is left."""
        if min(self.returns.values()) > now_s:
            self._look(now_s)
        else:
            self._attempt(now_s)
            is_gone = self._absent_since_s is not None and now_s - self._absent_since_s >= GONE_S
            if now_s >= self._give_up_s:
                self._give_up(float("inf"))
            elif is_gone or self._is_removed():
                self._give_up(now_s)  # the system may be back before a later time limit
        self._schedule(now_s, retry_s=RETRY_S * 2.0**self._failures if self._left.get("backs_off") else RETRY_S)

    def _schedule(self, now_s: float, *, retry_s: float) -> None:
        due_s = min(self.returns.values(), default=now_s)
        self.next_s = now_s + retry_s if due_s <= now_s else min(due_s, now_s + LOOK_S)

    def _look(self, now_s: float) -> None:
        """End if the servers are back, or if IACE was removed and its load balancer does not answer."""
        if "check" not in self._left:
            return
        is_undone = self._call("check", now_s)
        is_idle = self._is_removed() if is_undone is None else is_undone
        self._idle_looks = self._idle_looks + 1 if is_idle else 0
        if self._idle_looks >= LOOKS_REQUIRED:
            # This removes IACE's marks, so that an operator's next drain is not taken for one of its own.
            self.returns = dict.fromkeys(self.returns, now_s)
            self._attempt(now_s)
            self.returns = {}

    def _attempt(self, now_s: float) -> None:
        returns = self._call("function", now_s)
        self._failures = min(self._failures + 1, DOUBLINGS_MAX) if returns is None else 0
        if returns is not None:
            self.returns = dict(returns)

    def _give_up(self, until_s: float) -> None:
        """Forget what is due until a time. The data directory still has it, for `iace release` and the next start."""
        if overdue := [name for name, due_s in self.returns.items() if due_s <= until_s]:
            _log(f"gave up undoing its changes to {', '.join(overdue)}; once the system is back, run: iace release")
        self.returns = {name: due_s for name, due_s in self.returns.items() if due_s > until_s}

    def _call(self, key: str, now_s: float) -> Any:  # noqa: ANN401 - that of the function
        """Call a function that the message names; None if it fails."""
        from pkgutil import resolve_name  # noqa: PLC0415 - as the module's docstring says

        try:
            result = resolve_name(self._left[key])(self._left, self.returns)
        except Exception as error:  # noqa: BLE001 - whatever it is, such as too little memory, may be over soon
            if key == "function":
                _log(f"what IACE has left behind could not be undone: {error!r}")
            if not _is_absent(error):
                self._absent_since_s = None
            elif self._absent_since_s is None:
                self._absent_since_s = now_s
            return None
        self._absent_since_s = None
        return result

    def _is_removed(self) -> bool:
        return not os.path.exists(self._left["file"])  # noqa: PTH110 - pathlib is not imported


def _is_absent(error: BaseException | None) -> bool:
    """Whether an error comes from an address at which nothing listens. A system that hangs or refuses still exists."""
    while error is not None and not isinstance(error, ConnectionRefusedError | FileNotFoundError):
        error = error.__cause__ or error.__context__
    return error is not None


def return_times(left: Mapping[str, Any], ended_s: float) -> dict[str, float]:
    """When each server returns, as time of day, if the controller has ended at `ended_s`.

    That is its time limit, or `patience_s` after the controller's end if that is earlier. An isolation by an operator
    keeps its time limit. Servers on probation get all of their requests again after `patience_s`.
    That is also when a trial is rolled back.
    """
    latest_s = ended_s + left["patience_s"]
    if "trial" in left:
        return {"trial": latest_s}
    return {
        **dict.fromkeys(left["on_probation"], latest_s),
        **{node: min(until_s, latest_s) for node, until_s in left["isolated"].items()},
        **left["isolated_by_operators"],
    }


def _last_message() -> bytes:
    """The last complete line of standard input, read to its end."""
    message = rest = b""
    while part := os.read(0, 65536):
        *lines, rest = (rest + part).split(b"\n")
        message = lines[-1] if lines else message
    return message


def _wait_until(time_s: float, file: str, handle: int) -> bool:
    """Wait until a time of day; returns False as soon as another controller or `iace release` has taken over."""
    while not is_governed(file):
        with suppress(OSError):
            if os.pread(handle, len(RELEASED_START), 0) == RELEASED_START:
                return False
        left_s = time_s - time.time()
        if left_s <= 0:
            return True
        time.sleep(min(left_s, CHECK_S))
    return False


def is_governed(file: str | os.PathLike[str]) -> bool:
    """Whether a controller with the same data directory governs, which holds the lock on this file."""
    import fcntl  # noqa: PLC0415 - as the module's docstring says

    try:
        handle = os.open(file, os.O_RDONLY)
    except OSError:
        return False
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    finally:
        os.close(handle)
    return False


def overwrite(handle: int, content: bytes) -> None:
    """Replace the JSON in the open `FILE`, which is never empty meanwhile; a new file would not have the lock."""
    os.pwrite(handle, content.ljust(os.fstat(handle).st_size), 0)
    os.ftruncate(handle, len(content))


def _log(text: str) -> None:
    """Write to the system's log, as the terminal may belong to other programs by now."""
    import syslog  # noqa: PLC0415 - as the module's docstring says

    syslog.syslog(syslog.LOG_WARNING, f"iace: {text}")


if __name__ == "__main__":
    main()
