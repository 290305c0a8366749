"""Writes files for other programs atomically, and never with a value that JSON cannot represent."""

import contextlib
import json
import logging
import math
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from metrics.errors import ConfigInvalidError

PUBLIC_MODE = 0o666
PRIVATE_MODE = 0o600  # for whatever comes from the daemon's journal, which has operators' names and reasons


def write_atomically(path: Path, content: bytes, mode: int = PUBLIC_MODE) -> Path:
    """Write `content` to `path` atomically: after a crash there is the old file or the new one, never a partial one.

    Missing directories are created. The content is only ever visible to the users that `mode`, less the umask, allows,
    and that could read the file which it replaces. Returns `path`.

    Raises:
        OSError: the directory or the file cannot be written; no partial file remains.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        mode &= path.stat().st_mode | 0o600
    temporary = path.with_name(f".{path.name}.{os.getpid()}.{threading.get_ident()}.tmp")
    with contextlib.suppress(FileNotFoundError):
        temporary.unlink()  # a killed process with the same number may have left a file with another mode
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=mode)) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    return path


def jsonable(value: object) -> object:
    """`value` as plain JSON values: NaN and infinities become null, NumPy scalars numbers, unknown types text."""
    if (as_python := getattr(value, "tolist", None)) is not None:  # NumPy's, which is not imported for this alone
        value = as_python()
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): jsonable(member) for key, member in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(str(member) for member in value)
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [jsonable(member) for member in value]
    return str(value)


def json_bytes(document: Mapping[str, object]) -> bytes:
    """Encode a JSON document, indented, in UTF-8, with a final newline; `ValueError` for NaN or an infinity."""
    return (json.dumps(document, indent=2, ensure_ascii=False, allow_nan=False) + "\n").encode()


_log = logging.getLogger(f"iace.{__name__}")


class RenewedFile[T]:
    """The content of one or more files, read again when they change; any thread may call this.

    An invalid change is logged once, and the previous content remains in use: a certificate may be renewed before its
    key, and a file may be missing for a moment.

    Args:
        read: reads the files.
        paths: the files.

    Raises:
        ConfigInvalidError: the files cannot be used at the start.
    """

    def __init__(self, read: Callable[[], T], *paths: Path) -> None:
        self._read = read
        self._paths = paths
        self._versions = self._current_versions()
        self._content = read()

    def __call__(self) -> T:
        """The current content."""
        versions = self._current_versions()
        if versions != self._versions:
            self._versions = versions  # before reading, so that a later change is noticed
            try:
                self._content = self._read()
            except ConfigInvalidError as error:
                _log.error("the previous content stays in use: %s", error)
        return self._content

    def _current_versions(self) -> list[tuple[int, ...]]:
        return [_version(path) for path in self._paths]


def _version(path: Path) -> tuple[int, ...]:
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_mtime_ns, status.st_size, status.st_ino, status.st_mode


_NETWORK = re.compile(
    r"nfs\d?|cifs|smb\w*|9p|afs|ceph|glusterfs|lustre|beegfs|gpfs|fuse\.(sshfs|glusterfs|ceph\S*|s3fs|rclone)"
)
_MOUNTS = Path("/proc/self/mountinfo")


def network_file_system(directory: Path, mounts: Path = _MOUNTS) -> str | None:
    """The type of the network file system with `directory`, which need not exist; None for a local one.

    Args:
        directory: any path.
        mounts: the list of mounted file systems, as on Linux; without such a list all count as local.
    """
    try:
        lines = mounts.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return None
    kinds: dict[Path, str] = {}
    for line in lines:  # a later mount hides an earlier one at the same place
        mount, _, rest = line.partition(" - ")
        point = re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), mount.split()[4])
        kinds[Path(point)] = rest.split()[0]
    resolved = directory.resolve()
    kind = next((kinds[path] for path in (resolved, *resolved.parents) if path in kinds), "")
    return kind if _NETWORK.fullmatch(kind) else None
