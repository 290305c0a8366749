"""Reads everything that a reload of nginx would load from the disk, and tells which of it has changed since a time."""

import hashlib
import os
import re
import stat
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from controller.balancers.nginx.upstreams import Upstreams
from controller.readers.nginx_config import Configuration, Directive, included_files, parse_file, read_configuration
from controller.runtime.documents import LimitError, read_file

# The directives whose last argument is a file that is read with the configuration.
_NAMES_A_FILE = re.compile(
    r"\w*ssl_(\w*certificate(_key)?|crl|dhparam|stapling_file|session_ticket_key|password_file|ech_file)"
    r"|quic_host_key|js_(import|include)|perl_require|geoip_(country|city|org)|geoip2|modsecurity_rules_file"
    r"|xml_entities|\w+_by_lua_file"
)
_PATTERN = re.compile(r"[*?\[]")
_SAME_STAMP_S = 0.05  # within which two changes of a file may get the same time stamp
_LINKS_MAX = 40

_parsed = lru_cache(maxsize=4)(parse_file)  # a changed file is needed for its digest, and again for its upstreams


class Disk:
    """The files of a configuration at one time; `OSError` or `DocumentError` if they cannot be read.

    A `previous` reading saves work if no text has changed, as when a file is read again because it was too new.

    Attributes:
        configuration: its directives.
        upstreams: its upstreams.
        upstream_files: the largest file with servers of upstreams in each folder.
        digests: of each file, including certificates, by its path. Comments and spaces do not count.
    """

    def __init__(self, main: Path, previous: Disk | None = None) -> None:
        self._read_at = time.time()
        self._versions: dict[str, tuple[int, ...]] = {}
        self.configuration = read_configuration(main, read=self._read, parse=_parsed)
        if previous is not None and previous.configuration.files == self.configuration.files:
            self.upstreams: Upstreams = previous.upstreams
        else:
            self.upstreams = Upstreams(self.configuration)
        self.upstream_files = _largest_by_folder(self.configuration)
        digests = {file: digest(text, file) for file, text in self.configuration.files.items()}
        for directive, _ in self.configuration.walk():
            if directive.arguments and _NAMES_A_FILE.fullmatch(directive.name):
                file = str(main.parent / directive.arguments[-1])
                if "$" not in file and file not in digests:  # with a variable it is read for each request
                    digests[file] = self._digest_of_data(file)
        self.digests: Mapping[str, str] = digests
        self._patterns = [pattern for pattern in self.configuration.includes if _PATTERN.search(pattern)]
        self._matches = {file for pattern in self._patterns for file in included_files(pattern)}

    def is_current(self) -> bool:
        """Whether reading it again would give the same."""
        newest_ns = max(version[0] for version in self._versions.values() if version)
        return (
            abs(self._read_at - newest_ns / 1e9) > _SAME_STAMP_S
            and all(_version(file) == version for file, version in self._versions.items())
            and self._matches <= self._versions.keys()
            and self._matches == {file for pattern in self._patterns for file in included_files(pattern)}
        )

    def changed_since(self, time_s: float) -> list[str]:
        """The files that may have changed since a time of day, or else the folders that may have lost a file.

        It uses the time of the inode's change, which `mv`, `cp -p` and `rsync` cannot set back.
        """
        files = [file for file in self.digests if _changed_at(Path(file)) > time_s]
        folders = {folder for pattern in self._patterns for folder in _folders(Path(pattern))}
        return files or sorted(folder for folder in folders if _changed_at(Path(folder)) > time_s)

    def _read(self, path: Path) -> bytes:
        self._versions[str(path)] = _version(str(path))  # first, so that a change during the reading is noticed
        if path.is_fifo():
            raise OSError(f"{path} is a pipe")
        return read_file(path)

    def _digest_of_data(self, file: str) -> str:
        try:
            return hashlib.sha256(self._read(Path(file))).hexdigest()
        except OSError, LimitError:
            return str(self._versions[file])


@lru_cache(maxsize=8)  # one reload asks several times for each changed file
def digest(text: str, file: str = "") -> str:
    """What a file means to nginx, as a checksum; `DocumentError` if its syntax is wrong."""
    return hashlib.sha256(ascii([*_words(_parsed(text, file), text)]).encode()).hexdigest()


def _largest_by_folder(configuration: Configuration) -> list[Path]:
    files = {
        directive.file
        for directive, blocks in configuration.walk()
        if directive.name == "server" and blocks and blocks[-1].name == "upstream"
    }
    by_size = map(Path, sorted(files, key=lambda file: (len(configuration.files[file]), file)))
    return list({path.parent: path for path in by_size}.values())


def _words(directives: Sequence[Directive], text: str) -> Iterator[object]:
    for directive in directives:
        yield directive.name, directive.arguments, directive.block and len(directive.block)
        if directive.name.endswith("_by_lua_block"):
            yield text[directive.spans[-1][1] : directive.end]
        yield from _words(directive.block or (), text)


def _version(file: str) -> tuple[int, ...]:
    try:
        status = os.stat(file)  # noqa: PTH116 - faster, and called for each file in each interval
    except OSError, ValueError:
        return ()
    return status.st_ctime_ns, status.st_size, status.st_ino


def _folders(pattern: Path) -> Iterator[str]:
    """The folders whose entries decide what a pattern matches."""
    for part in (pattern, *pattern.parents):
        if _PATTERN.search(part.name):
            yield from included_files(str(part.parent))


def _changed_at(path: Path, links: int = 0) -> float:
    """When a file was changed, or a link or folder on the way to it was replaced; 0 if there is no such file."""
    times = [0.0]
    for part in (path, *path.parents):
        with suppress(OSError, ValueError):
            status = part.lstat()
            if stat.S_ISLNK(status.st_mode) and links < _LINKS_MAX:
                target = part.parent.resolve() / part.readlink() / path.relative_to(part)
                return max(*times, status.st_ctime, _changed_at(target, links + 1), _moved_at(part.parent))
            if part == path or status.st_ctime_ns != status.st_mtime_ns:  # a new entry sets both times of a folder
                times.append(status.st_ctime)
    return max(times)


def _moved_at(folder: Path) -> float:
    """When a link on the way to a folder was replaced."""
    return max((part.lstat().st_ctime for part in (folder, *folder.parents) if part.is_symlink()), default=0.0)
