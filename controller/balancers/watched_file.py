"""Changes a file that a balancer reads, and that operators and other programs also write.

The file is replaced by a rename, so the balancer never reads a part of it. It is exchanged with the new file in one
step, and then compared with what was read: if an operator has saved it meanwhile, that version is put back. On file
systems that cannot exchange files, an edit in the last millisecond before the rename is lost.
"""

import ctypes
import os
import stat
from contextlib import suppress
from pathlib import Path

import yaml

from controller.balancers.kind import BalancerRefusedError, ChangedMeanwhileError
from controller.runtime.documents import read_file
from controller.runtime.files import write_atomically
from controller.runtime.operating_system import IS_POSIX

if IS_POSIX:
    import fcntl

_AT_FDCWD = -100  # these two as in Linux' renameat2(2)
_RENAME_EXCHANGE = 2
_SPARE_BYTES = 16_384  # for whole blocks, and for the entry in the folder


class FileChangedError(ChangedMeanwhileError):
    """The file was changed since it was read; nothing was written."""


class WatchedFile:
    """The content of a file at one time; `OSError` if it cannot be read, `ValueError` if it is no UTF-8 or too long."""

    errors = "strict"  # how bytes that are no UTF-8 are handled

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()
        self._content = read_file(self._path)
        self._text = self._content.decode(errors=self.errors)

    def is_current(self) -> bool:
        """Whether the file still has the same content."""
        with self._path.open("rb") as file:
            return file.read(len(self._content) + 1) == self._content

    def _replace(self, text: str) -> None:
        """Replace the file; raises `FileChangedError`, or `OSError` if it cannot be written."""
        folder = os.open(self._path.parent, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)  # `iace release` uses the same temporary file
            self._replace_locked(text.encode(errors=self.errors))
        except BlockingIOError as error:
            raise FileChangedError from error
        finally:
            os.close(folder)

    def _replace_locked(self, content: bytes) -> None:
        status = self._path.stat()
        new = write_atomically(self._path.with_name(f".{self._path.name}.iace"), content, 0o600)
        try:
            created = new.stat()
            if (created.st_uid, created.st_gid) != (status.st_uid, status.st_gid):  # the systemd unit forbids chown
                os.chown(new, status.st_uid, status.st_gid)
            _copy_attributes(self._path, new)
            new.chmod(status.st_mode & 0o7777)
            self._check_replacement(new)
            if not self.is_current():
                raise FileChangedError
            if not _exchange(new, self._path):
                new.replace(self._path)
            elif new.read_bytes() != self._content:
                if self._path.read_bytes() == content:  # otherwise they have saved it once more
                    new.replace(self._path)
                raise FileChangedError
        finally:
            new.unlink(missing_ok=True)

    def _check_replacement(self, new: Path) -> None:
        """Raise `OSError` if the file that is about to take its place must not do so."""


def _copy_attributes(source: Path, target: Path) -> None:
    """Copy the extended attributes, such as an access control list or SELinux' label, as far as that is possible."""
    with suppress(OSError, AttributeError):
        os.removexattr(target, "system.posix_acl_access")  # a new file gets the default one of its folder
    with suppress(OSError, AttributeError):
        for name in os.listxattr(source):
            with suppress(OSError):
                os.setxattr(target, name, os.getxattr(source, name))


def _exchange(first: Path, second: Path) -> bool:
    """Exchange two files atomically; returns False if the system cannot."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None)
    return rename is not None and rename(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE) == 0


def check_writable(path: Path) -> None:
    """Raise `BalancerRefusedError` if this process may not replace the file."""
    path.stat()  # a missing file is an `OSError`
    if problem := write_problem(path):
        raise BalancerRefusedError("to isolate servers", problem)


def write_problem(path: Path) -> str:
    """Why this process cannot replace the file now, with the remedy; else ""."""
    try:
        may_write = os.geteuid() in (0, path.stat().st_uid) and os.access(path.resolve().parent, os.W_OK)
        keeps_group = _can_keep_group(path)
    except OSError as error:
        return f"{path} cannot be read ({error.strerror}): restore it"
    if problem := disk_problem(path):
        return problem
    if not may_write:
        return f"IACE's user must own {path} and be able to write to its folder"
    if not keeps_group:
        return (
            f"IACE could not keep the group of {path}: give its folder that group and `chmod g+s`, or add IACE's user "
            "to the group, under systemd with `PrivateUsers=no` and `SystemCallFilter=@chown`"
        )
    return ""


def _can_keep_group(path: Path) -> bool:
    """Whether a new version of a file gets the same group by itself, or this process may set it."""
    folder = path.resolve().parent.stat()
    group = path.stat().st_gid
    if group == (folder.st_gid if folder.st_mode & stat.S_ISGID else os.getegid()):
        return True
    reader, writer = os.pipe()  # unlike a file in the folder, it does not make the balancer reload
    try:
        os.fchown(reader, -1, group)
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)
    return True


def disk_problem(path: Path) -> str:
    """Why the disk cannot take a new version of a file, with the remedy; else ""."""
    with suppress(OSError):
        folder = path.resolve().parent
        if os.statvfs(folder).f_flag & os.ST_RDONLY:
            return f"{folder} is read-only for IACE: mount it writable, or under systemd add it to `ReadWritePaths`"
        if is_disk_full(folder, path.stat().st_size):
            return f"the disk of {path} is full: free some space there"
    return ""


def is_disk_full(folder: Path, size: int = 0) -> bool:
    """Whether a new file of so many bytes would not fit; False if the file system does not tell."""
    with suppress(OSError):
        disk = os.statvfs(folder)
        is_root = os.geteuid() == 0  # who may use the reserved part
        free_bytes = disk.f_frsize * (disk.f_bfree if is_root else disk.f_bavail)
        free_files = disk.f_ffree if is_root else disk.f_favail
        return (disk.f_blocks > 0 and free_bytes < size + _SPARE_BYTES) or (disk.f_files > 0 and free_files == 0)
    return False


def below(node: yaml.Node | None, *keys: str | int) -> yaml.Node | None:
    """The value at these keys of mappings and positions in lists; None if there is none."""
    for key in keys:
        if isinstance(node, yaml.SequenceNode) and isinstance(key, int):
            node = node.value[key]
        else:
            pairs = node.value if isinstance(node, yaml.MappingNode) else ()
            node = next((value for name, value in pairs if name.value == key), None)
    return node


def end_of(node: yaml.Node) -> int:
    """Where the text of a value ends; YAML's own mark of an indented mapping or list is where the next text begins."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return int(node.end_mark.index)
