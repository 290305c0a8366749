"""Changes a program's file of settings, which keeps its owner, group, mode, attributes and links.

It is written in place: the shipped unit forbids `chown`, and a container that has mounted the file would never see a
replacement. A program that watches its file could read it meanwhile, so that one is replaced if nothing is lost by it.
"""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path

from controller.balancers.watched_file import FileChangedError, WatchedFile, disk_problem, write_problem
from controller.program.errors import ParameterError

FILE_BYTES_MAX = 1024 * 1024
_UNMAPPED = 65534  # every group looks like this one where `PrivateUsers` hides it


class OwnersFile(WatchedFile):
    """The content of such a file at one time; raises `OSError`, or `ParameterError` if it is no small file."""

    errors = "surrogateescape"  # other lines stay as they are, whatever their encoding is

    def __init__(self, path: Path) -> None:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise ParameterError(f"expected a file of at most {FILE_BYTES_MAX} bytes at {path}")
        super().__init__(path)

    @property
    def text(self) -> str:
        """All that it has."""
        return self._text

    def change(self, text: str, *, is_watched: bool) -> None:
        """Give it another text; raises `FileChangedError` or `OSError`."""
        if text == self._text:
            return
        if is_watched or not os.access(self._path, os.W_OK):
            with suppress(OSError):
                self._replace(text)
                return
        self._overwrite(text.encode(errors=self.errors))

    def _check_replacement(self, new: Path) -> None:
        status = self._path.stat()
        if status.st_nlink > 1 or status.st_gid == _UNMAPPED or _attributes(new) != _attributes(self._path):
            raise OSError(errno.ENOTSUP, "a new file would differ from it")

    def _overwrite(self, content: bytes) -> None:
        """Neither a full disk nor a crash may leave a part of a line, so there is one write into reserved room."""
        with self._path.open("r+b", buffering=0) as file:
            if file.readall() != self._content:
                raise FileChangedError
            if len(content) > len(self._content):
                file.write(b"\n" * (len(content) - len(self._content)))
            os.pwrite(file.fileno(), content.ljust(len(self._content), b"\n"), 0)
            file.truncate(len(content))
            os.fsync(file.fileno())


def write_obstacle(path: Path) -> str:
    """Why this process cannot change a file, with the remedy; "" if it can."""
    if os.access(path, os.W_OK) or not path.exists() or not write_problem(path):
        return ""
    return (
        disk_problem(path) or f"IACE's account may not write {path}: let it own the file, or give its group the right"
    )


def _attributes(path: Path) -> dict[str, bytes]:
    with suppress(AttributeError):  # only Linux has these
        return {name: os.getxattr(path, name) for name in os.listxattr(path)}
    return {}
