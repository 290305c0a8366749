"""Follows log files through their rotation.

A file is known by its inode, so it is read on after a rename, for as long as its writer still uses it. A new file is
read from its start. A file that was truncated is recognised by its last bytes, even if it has grown beyond its former
size since. A pattern may also match the copies that a rotation makes: they begin with a line that was read before.
"""

import glob
import os
import stat
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from controller.readers.logs.follower import (
    LINE_BYTES_MAX,
    READ_BYTES_MAX,
    TOO_MANY,
    Follower,
    LogProblem,
    NewLines,
    whole_lines,
)
from controller.readers.logs.holes import end_of_hole

FILES_MAX = 256  # the most recently written ones are followed
RENAMED_S = 300.0  # without a line, after which a file that has lost its name is closed
END_BYTES = 256  # before the position in a file, which must not change
_PACKED = (".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip")
_MISSING = LogProblem("there is no such file", "Correct the path, or check that the balancer writes its log there")
_NOT_A_FILE = "Name the file to which the balancer writes; for a pipe or a terminal, log to a syslog socket instead"
_UNREADABLE = "Let IACE's user read the log, on Debian by the group adm"

_Inode = tuple[int, int]


@dataclass(slots=True)
class _File:
    descriptor: int
    path: str  # at which it was opened
    active_s: float  # monotonic time at which it last had its name, or a new line
    position: int = 0
    end: bytes = b""  # before the position
    partial: bytes = b""  # a line that is still being written
    is_within_line: bool = False  # the position is in a line whose start was not read
    may_be_copy: bool = False
    is_copy: bool = False

    def seek(self, position: int) -> None:
        """Continue with the first line that begins at this position, or after it."""
        start = max(0, position - END_BYTES)
        self.position, self.partial, self.end = position, b"", os.pread(self.descriptor, position - start, start)
        self.is_within_line = self.end[-1:] not in {b"", b"\n", b"\0"}

    def unread_bytes(self) -> int:
        """How much is new; after a truncation, everything."""
        size = os.fstat(self.descriptor).st_size
        end = os.pread(self.descriptor, len(self.end), self.position - len(self.end))
        if end != self.end:
            self.seek(0)
        return max(0, size - self.position)

    def skip_hole(self, size: int) -> int:
        """Move past the zeros with which the next `size` bytes begin, and return how many bytes remain."""
        end = self.position + size
        start = end_of_hole(self.descriptor, self.position, end)
        if start > self.position:
            self.seek(start)
        return end - start

    def read(self, size: int) -> bytes:
        """The whole lines in the next `size` bytes."""
        data = os.pread(self.descriptor, size, self.position)
        self.position, self.end = self.position + len(data), (self.end + data[-END_BYTES:])[-END_BYTES:]
        if self.is_within_line:
            _, line_end, data = data.partition(b"\n")
            self.is_within_line = not line_end
        lines, self.partial = whole_lines(self.partial + data.lstrip(b"\0"))
        return lines

    def first_line(self) -> int | None:
        """The hash of its first line; None until that is complete."""
        start = end_of_hole(self.descriptor, 0, os.fstat(self.descriptor).st_size)
        head = os.pread(self.descriptor, LINE_BYTES_MAX, start)
        line, line_end, _ = head.partition(b"\n")
        return hash(line) if line_end or len(head) == LINE_BYTES_MAX else None


class FollowedFiles(Follower):
    """The file at a path, or the files that match a pattern.

    Args:
        pattern: the path, with `*`, `?` and `[]` as in a shell.
        earlier_bytes: how much of each file's existing end the first reading returns.
        monotonic_s: the clock, s.
    """

    def __init__(self, pattern: str, earlier_bytes: int = 0, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self.name = pattern
        self._earlier_bytes = earlier_bytes
        self._monotonic_s = monotonic_s
        self._files: dict[_Inode, _File] = {}
        self._first_lines: deque[int] = deque(maxlen=4 * FILES_MAX)
        self._written_paths: set[str] = set()  # at which lines have appeared, so that a new file there is no copy
        self._listed_s: float | None = None  # time of day of the latest search for files
        self._unreadable: set[_Inode] = set()

    def read(self) -> NewLines:
        """The new lines of all files, those of a renamed file before those of its successor."""
        try:
            problem = self._find_files()
            unread = {inode: self._unread_bytes(file) for inode, file in self._files.items()}
            kept_share = min(1.0, READ_BYTES_MAX / max(1, sum(unread.values())))
            streams: dict[str, bytes] = {}
            for inode, size in unread.items():
                if size and (lines := self._read_end(self._files[inode], size, int(size * kept_share))):
                    path = self._files[inode].path
                    streams[path] = streams.get(path, b"") + lines
        except OSError as error:
            self.close()  # they are opened again, and read from their ends
            return NewLines(problem=LogProblem(f"it cannot be read: {error.strerror}", "Check its disk"))
        if kept_share < 1.0:
            return NewLines(streams, TOO_MANY, 1.0 - kept_share)
        return NewLines(streams, None if streams and problem is _MISSING else problem)

    def close(self) -> None:
        """Close the files."""
        while self._files:
            os.close(self._files.popitem()[1].descriptor)
        self._listed_s, self._earlier_bytes = None, 0

    def _find_files(self) -> LogProblem | None:
        """Open new files, and close those that were rotated long ago."""
        now_s, listed_s = self._monotonic_s(), time.time()
        matches, problem = self._matches()
        unreadable = set[_Inode]()
        for path, status in matches:
            inode = status.st_dev, status.st_ino
            if inode not in self._files:
                try:
                    self._open(path, status, now_s)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    unreadable.add(inode)
                    problem = LogProblem(f"{path} cannot be read: {error.strerror}", _UNREADABLE)
            if inode in self._files:
                self._files[inode].active_s = now_s
        by_age = sorted(self._files, key=lambda inode: self._files[inode].active_s, reverse=True)
        for number, inode in enumerate(by_age):
            if now_s - self._files[inode].active_s > RENAMED_S or number >= 2 * FILES_MAX:
                os.close(self._files.pop(inode).descriptor)
        self._written_paths &= {file.path for file in self._files.values()}
        self._listed_s, self._unreadable = listed_s, unreadable
        return problem

    def _matches(self) -> tuple[list[tuple[str, os.stat_result]], LogProblem | None]:
        """The regular files with this name or pattern, behind any symbolic links."""
        is_pattern = glob.has_magic(self.name) and not os.path.lexists(self.name)
        paths = glob.glob(self.name) if is_pattern else [self.name]  # noqa: PTH207 - Path.glob takes no absolute pattern
        matches, problem = [], _MISSING
        for path in paths:
            try:
                status = os.stat(path)  # noqa: PTH116 - hundreds of paths in every tick
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError as error:
                problem = LogProblem(f"{path} cannot be read: {error.strerror}", _UNREADABLE)
                continue
            if stat.S_ISREG(status.st_mode) and not path.endswith(_PACKED):
                matches.append((path, status))
            else:
                problem = LogProblem(f"{path} is not a plain text file", _NOT_A_FILE)
        matches.sort(key=lambda match: match[1].st_mtime)
        return matches[-FILES_MAX:], None if matches else problem

    def _open(self, path: str, status: os.stat_result, now_s: float) -> None:
        """Follow a file from its start if it is new, and else from its end."""
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        opened = os.fstat(descriptor)
        inode = opened.st_dev, opened.st_ino
        if inode != (status.st_dev, status.st_ino):  # it has just been rotated
            os.close(descriptor)
            return
        file = self._files[inode] = _File(descriptor, path, now_s)
        if self._listed_s is None:
            file.seek(max(0, opened.st_size - self._earlier_bytes))
        elif inode in self._unreadable or opened.st_mtime < self._listed_s - RENAMED_S:
            file.seek(opened.st_size)
        else:
            file.may_be_copy = path != self.name and path not in self._written_paths
        if file.position and (first_line := file.first_line()) is not None:
            self._first_lines.append(first_line)

    def _unread_bytes(self, file: _File) -> int:
        """How much of a file is to be read; nothing of a copy."""
        size = file.unread_bytes()
        if size and file.position == 0:
            first_line = file.first_line()
            if first_line is None:
                return 0
            file.is_copy = file.may_be_copy and first_line in self._first_lines
            if not file.is_copy:
                self._first_lines.append(first_line)
                file.may_be_copy = False
        if size and file.is_copy:
            file.seek(file.position + size)
            return 0
        return file.skip_hole(size) if size else 0

    def _read_end(self, file: _File, size: int, tail_bytes: int) -> bytes:
        """The lines in the last `tail_bytes` of a file's `size` new bytes."""
        if tail_bytes < size:
            file.seek(file.position + size - tail_bytes)
        file.active_s = self._monotonic_s()
        if self._earlier_bytes == 0:
            self._written_paths.add(file.path)
        return file.read(tail_bytes)
