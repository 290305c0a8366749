"""Changes the files of a running nginx: writes them, tests them, reloads, verifies that, and otherwise puts them back.

A change is recorded before its first file is written, so any process can put back one that was interrupted.
"""

import errno
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from controller.balancers.kind import BalancerRefusedError, DrainsBlockedError
from controller.balancers.nginx.disk import digest
from controller.balancers.nginx.loaded import RECORD, Change, LoadedConfiguration, Record, State
from controller.balancers.nginx.master import TICK_S, Workers, uptime_s
from controller.balancers.watched_file import FileChangedError, WatchedFile
from metrics.errors import PlantError, PlantUnavailableError

WINDOW_S = 60.0  # in which reloads are counted
RELOAD_S = 5.0  # after which a master that is idle and has started no workers has failed to reload
_OVERLAP_S = 0.5  # for which old workers may still accept connections; nginx waits 0.1 s before it stops them
_POLL_S = 0.01
_RETURN_RELOADS = 3  # for a return, for its end, and for the drain of another server
_OLD_WORKERS = (
    "too many old workers of nginx still wait for their clients (fleet.actuator.old_generations_max), and each reload "
    "would add more: set `worker_shutdown_timeout` in nginx, or raise the limit"
)


class Reloads:
    """The changes of one nginx.

    Args:
        loaded: follows that nginx.
        reloads_max: in `WINDOW_S`.
        old_generations_max: the number of old workers at which reloads stop, as a multiple of the current ones.
    """

    def __init__(self, loaded: LoadedConfiguration, reloads_max: int, old_generations_max: int) -> None:
        self._loaded = loaded
        self._reloads_max, self._old_generations_max = reloads_max, old_generations_max

    def remaining(self, state: State) -> int:
        """How many reloads may follow now, until the limit is reached."""
        return self._reloads_max - (len(_recent(state.record)) if state.record else 0)

    def limit(self, state: State) -> str:
        """Why no reload may take requests away from a server now; else "". Returning capacity has no limit."""
        if self.remaining(state) <= 0:
            return (
                f"IACE has reloaded nginx {self._reloads_max} times within a minute, which is the limit "
                "(fleet.actuator.reloads_max): the next drain follows within a minute"
            )
        if len(state.workers.old) >= self._old_generations_max * len(state.workers.current):
            return _OLD_WORKERS
        return ""

    def probation_limit(self, state: State) -> str:
        """Why the reload for a return might leave none for a drain; else ""."""
        if self.remaining(state) < min(_RETURN_RELOADS, self._reloads_max):
            return "IACE keeps this minute's last reloads of nginx for drains (fleet.actuator.reloads_max)"
        old, current = len(state.workers.old), len(state.workers.current)
        return _OLD_WORKERS if old and old + current >= self._old_generations_max * current else ""

    @contextmanager
    def exclusive(self, request: str, ends_s: float) -> Iterator[State]:
        """Exclude other processes of IACE, and yield the state once no reload is under way.

        Raises:
            BalancerRefusedError: a file cannot be written, also within `with`; `DrainsBlockedError` for a full disk.
            PlantUnavailableError: nginx does not run, or does not come to rest by the deadline, in monotonic time.
        """
        state = self._loaded.read()  # before the shared folder is created, which changes the folder around it
        if problem := state.master.access_problem():
            raise BalancerRefusedError(request, problem)
        try:
            with self._loaded.folder.locked(RECORD, ends_s):
                state = self._at_rest(ends_s)
                if state.record is not None:
                    self._loaded.save(state.record)
                yield state
        except ProcessLookupError as error:
            raise PlantUnavailableError("nginx has just ended: start it") from error
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                reason = state.problem or f"{error}: free some space on the disk of nginx's configuration"
                raise DrainsBlockedError(request, reason) from error
            remedy = "IACE must be able to replace the files with the upstreams, and to write beside nginx's main file"
            raise BalancerRefusedError(request, f"{error}; {remedy}") from error

    def apply(self, request: str, state: State, texts: Mapping[str, str], ends_s: float) -> None:
        """Give files these texts, within `exclusive`. nginx is not reloaded for comments.

        Raises:
            DrainsBlockedError: nginx must not be reloaded now; the files are as before.
            BalancerRefusedError: nginx rejects the change; the files are as before.
            PlantUnavailableError: the effect is unknown, or others have changed a file at the same time.
        """
        record, disk = state.record, state.disk
        if record is None or disk is None:
            raise DrainsBlockedError(request, state.problem)
        change = Change({file: disk.configuration.files[file] for file in texts}, texts)
        if all(digest(text, file) == record.digests.get(file) == disk.digests[file] for file, text in texts.items()):
            replace_files(change.before, change.after)
            return
        if state.problem:
            raise DrainsBlockedError(request, state.problem)
        record = replace(record, change=change)
        self._loaded.save(record)
        try:
            replace_files(change.before, change.after)
            reason, state = state.master.test(ends_s), self._loaded.read()
            if reason and not state.problem:  # else an edit during the test may be the cause
                raise BalancerRefusedError(request, f"`nginx -t` fails, so nothing was changed: {reason}")
            self._signal(request, state, change)
        except PlantError, OSError:
            self._put_back(record, change)
            raise
        if reason := self._finish(state, ends_s):
            raise BalancerRefusedError(request, f"nginx has not reloaded, so the change was undone: {reason}")

    def _signal(self, request: str, state: State, change: Change) -> None:
        """Reload, unless anything else has changed during the test."""
        if state.problem or state.record is None or state.disk is None:
            raise DrainsBlockedError(request, state.problem)
        if any(state.disk.configuration.files.get(file) != text for file, text in change.after.items()):
            raise PlantUnavailableError("the configuration of nginx has just been changed by someone else")
        change = replace(change, signalled_s=uptime_s(), log_size=state.master.log_size())
        record = replace(state.record, workers=tuple(sorted(state.workers.keys)), change=change)
        self._loaded.save(replace(record, reloads_s=(*_recent(record), uptime_s())))
        state.master.reload()

    def _at_rest(self, ends_s: float) -> State:
        state = self._loaded.read()
        while state.record and time.monotonic() < ends_s and _is_overlapping(state.record, state.workers):
            time.sleep(_POLL_S)
            state = self._loaded.read()
        if state.record and state.record.change:
            self._finish(state, ends_s)
            return self._loaded.read()
        return state

    def _finish(self, state: State, ends_s: float) -> str:
        """Wait for the reload of the recorded change, or put its files back; returns why nginx has not loaded it."""
        record, master = self._loaded.latest, state.master
        change = record.change
        assert change is not None  # noqa: S101 - both callers have one
        reason = "the change was interrupted"
        while change.signalled_s is not None:
            workers, process, waited_s = master.workers(), master.now(), uptime_s() - change.signalled_s
            new = tuple(worker for worker in workers.current if worker.key not in record.workers)
            has_read = record.bytes_read is None or master.bytes_read() != record.bytes_read
            is_started = has_read and any(worker.started_s + TICK_S >= change.signalled_s for worker in new)
            if is_started and (new == workers.current or waited_s > RELOAD_S):  # an old worker may hang
                self._record_reload(state, record, change, Workers(new))
                return ""
            if reason := master.failure(change.log_size) if process else "it has ended":
                break
            if process and process.state != "R" and not is_started and waited_s > RELOAD_S:
                self._put_back(record, change)
                if not self._loaded.read().problem:  # in case that it has read the change, and waits for DNS
                    master.reload()
                return f"it has started no workers within {RELOAD_S:g} s: see its error log"
            if time.monotonic() > ends_s:
                raise PlantUnavailableError(
                    "nginx has not reloaded yet. IACE undoes the change unless it does; if its reloads take that long, "
                    "raise plant.deadline_s"
                )
            time.sleep(_POLL_S)
        self._put_back(record, change)
        return reason

    def _record_reload(self, state: State, record: Record, change: Change, workers: Workers) -> None:
        digests = {**record.digests, **{file: digest(text, file) for file, text in change.after.items()}}
        upstreams = state.disk.upstreams.by_name if state.disk and state.disk.digests == digests else record.upstreams
        keys, bytes_read = tuple(sorted(workers.keys)), state.master.bytes_read()
        with suppress(OSError):  # the files are older than the workers, which proves the same
            self._loaded.save(Record(record.master, keys, bytes_read, digests, upstreams, record.reloads_s))

    def _put_back(self, record: Record, change: Change) -> None:
        """Undo a change in the files that others have not changed since; with `OSError` it stays recorded."""
        for file, text in change.before.items():
            with suppress(PlantUnavailableError, FileNotFoundError):
                replace_files({file: change.after[file]}, {file: text})
        self._loaded.save(replace(record, change=None))


class _File(WatchedFile):
    """A file of nginx, which may have any encoding."""

    errors = "surrogateescape"

    def change(self, before: str, after: str) -> None:
        if self._text != before:
            raise FileChangedError
        self._replace(after)


def replace_files(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Give files the texts `after`; `PlantUnavailableError` if one does not have its text `before`."""
    for file, text in after.items():
        try:
            _File(Path(file)).change(before[file], text)
        except FileChangedError as error:
            raise PlantUnavailableError(f"{file} has just been changed by someone else") from error


def _recent(record: Record) -> tuple[float, ...]:
    return tuple(at_s for at_s in record.reloads_s if uptime_s() - at_s < WINDOW_S)


def _is_overlapping(record: Record, workers: Workers) -> bool:
    """Whether new workers have just been started beside the recorded ones."""
    return any(
        worker.key not in record.workers and uptime_s() - worker.started_s < _OVERLAP_S for worker in workers.current
    )
