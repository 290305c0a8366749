"""Finds the configuration that a running HAProxy has loaded, without any access to its process.

HAProxy does not report its settings, but `show env` names its files. The same path may be another file for IACE, as
with a container or another machine. So a file counts only if HAProxy runs here, if the file is older than its process,
and if it agrees with what the socket shows. For files that the user names, the last condition is enough.
"""

import math
import platform
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from controller.balancers.haproxy.config_file import RunningSetup, differences
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.servers import (
    BackendStatistics,
    ServerStatistics,
    read_backends,
    read_statistics,
)
from controller.runtime.doctor_findings import listed
from controller.runtime.documents import LimitError, read_file

VALID_S = 10.0  # after which the files are read again, even without a reload
UPTIME_ERROR_S = 1.0  # HAProxy reports whole seconds
_NAME_IT = "Name its configuration, or a current copy, in `fleet.actuator.haproxy_cfg`"


class Statistics(NamedTuple):
    """What the socket shows of all servers, by names such as "api/web1", and of all backends."""

    servers: Mapping[str, ServerStatistics]
    backends: Mapping[str, BackendStatistics]


class _UnusableError(Exception):
    """Some files are not known to be HAProxy's configuration. The message has the remedy."""


class LoadedConfig:
    """The configuration of the HAProxy at a socket. The `configured` files and folders are tried first.

    Attributes:
        problem: why the latest `lines` could not use some files, with the remedy; else "".
    """

    def __init__(self, socket: StatsSocket, configured: Sequence[str] = ()) -> None:
        self.problem = ""
        self._socket = socket
        self._configured = [Path(name) for name in configured]
        self._lines: Sequence[str] | None = None
        self._pid = ""
        self._uptime_s = 0
        self._valid_until = -math.inf  # monotonic time

    def lines(self, ends_s: float, statistics: Statistics | None = None) -> Sequence[str] | None:
        """All its lines, or None if they are unknown; errors as for `StatsSocket.ask`.

        They stay known until the next reload, even if the files are edited or removed. A caller that has just read the
        `statistics` passes them, since a large site takes long to list its servers again.
        """
        info = self._socket.info(ends_s)
        uptime = info.get("Uptime_sec", "")
        uptime_s = int(uptime) if uptime.isdecimal() else 0
        pid = info.get("Pid", "")
        if pid != self._pid or uptime_s < self._uptime_s:
            self._lines = None
            self._valid_until = -math.inf
        self._pid = pid
        self._uptime_s = uptime_s
        may_change = self._lines is None or self._configured
        if may_change and time.monotonic() >= self._valid_until:
            self._refresh(info, time.time() - uptime_s, statistics, ends_s)
            self._valid_until = time.monotonic() + VALID_S
        return self._lines

    def _refresh(
        self, info: Mapping[str, str], started_at: float, statistics: Statistics | None, ends_s: float
    ) -> None:
        self.problem = ""
        if self._configured:
            try:
                self._lines = self._read(self._configured, math.inf, statistics, ends_s)
            except _UnusableError as error:
                self.problem = str(error)
        if self._lines is None:
            try:
                self._lines = self._find(info, started_at, statistics, ends_s)
            except _UnusableError as error:
                self.problem = self.problem or str(error)

    def _find(
        self, info: Mapping[str, str], started_at: float, statistics: Statistics | None, ends_s: float
    ) -> Sequence[str]:
        """The lines of the files that HAProxy names."""
        names = self._socket.variable("HAPROXY_CFGFILES", ends_s)
        if not names:
            raise _UnusableError(f"the socket does not name HAProxy's files. {_NAME_IT}")
        if not self._runs_here(info, ends_s):
            raise _UnusableError(f"HAProxy seems to run on another machine or in a container. {_NAME_IT}")
        paths = [Path(name) for name in names.split(";")]
        if not all(path.is_absolute() for path in paths):
            folder = self._working_directory(paths, ends_s)
            paths = [folder / path for path in paths]
        return self._read(paths, started_at + UPTIME_ERROR_S, statistics, ends_s)

    def _runs_here(self, info: Mapping[str, str], ends_s: float) -> bool:
        """Whether HAProxy has the same process id for us as for itself, or else this machine's name."""
        if pid := self._socket.answering_pid(ends_s):
            return str(pid) == self._pid or _is_haproxy(self._pid)  # a relay may answer in its place
        return platform.node() in (info.get("node"), self._socket.variable("HAPROXY_LOCALPEER", ends_s))

    def _working_directory(self, paths: Sequence[Path], ends_s: float) -> Path:
        """The folder in which HAProxy was started with these relative paths."""
        folders = [Path(self._socket.variable("PWD", ends_s) or "/")]  # systemd sets no PWD
        with suppress(OSError, ValueError):  # only an account that may trace HAProxy can read this link
            folders.insert(0, Path(f"/proc/{int(self._pid)}/cwd").readlink())
        for folder in folders:
            with suppress(OSError):
                if all((folder / path).exists() for path in paths):
                    return folder
        raise _UnusableError(f"HAProxy was started with {listed(map(str, paths))} in an unknown folder. {_NAME_IT}")

    def _read(
        self, paths: Sequence[Path], loaded_at: float, statistics: Statistics | None, ends_s: float
    ) -> Sequence[str]:
        """The lines of these files and folders, if they fit this HAProxy and have not changed since `loaded_at`."""
        names = listed(map(str, paths))
        lines: list[str] = []
        try:
            for file in _files(paths):
                lines += read_file(file).decode("utf-8-sig", "replace").split("\n")
                if file.stat().st_mtime > loaded_at:
                    raise _UnusableError(
                        f"{file} has changed since HAProxy loaded it. Reload HAProxy, or name the file in "
                        "`fleet.actuator.haproxy_cfg` to use it as it is"
                    )
        except PermissionError as error:
            remedy = "Let IACE's user read it, for example by the group haproxy"
            raise _UnusableError(f"{error.filename} may not be read. {remedy}") from error
        except (OSError, LimitError, ValueError) as error:
            raise _UnusableError(f"{names} cannot be read ({error}). {_NAME_IT}") from error
        if lines == self._lines:
            return lines
        running_setup = self._running_setup(statistics, ends_s)
        if difference := next(differences(lines, running_setup), ""):
            raise _UnusableError(f"{names} is not what this HAProxy has loaded: {difference}. {_NAME_IT}")
        return lines

    def _running_setup(self, statistics: Statistics | None, ends_s: float) -> RunningSetup:
        if statistics is None:
            statistics = Statistics(read_statistics(self._socket, ends_s), read_backends(self._socket, ends_s))
        algorithms = {name: backend.algorithm for name, backend in statistics.backends.items()}
        servers: dict[str, list[str]] = {}
        for path in statistics.servers:
            backend, _, server = path.partition("/")
            servers.setdefault(backend, []).append(server)
        sockets = [address for address in self._socket.all_addresses(ends_s) if address.startswith("/")]
        return RunningSetup(algorithms, servers, sockets)


def _is_haproxy(pid: str) -> bool:
    """Whether a process of this machine is a HAProxy; False if /proc hides it."""
    try:
        return Path(f"/proc/{int(pid)}/comm").read_bytes().startswith(b"haproxy")
    except OSError, ValueError:
        return False


def _files(paths: Iterable[Path]) -> Iterator[Path]:
    """The files that HAProxy reads for these values of `-f`, in its order."""
    for path in paths:
        if path.is_dir():
            yield from (file for file in sorted(path.iterdir()) if file.match("[!.]*.cfg") and file.is_file())
        elif path.is_file():
            yield path
        else:  # reading a pipe would wait for a writer
            raise _UnusableError(f"IACE sees no file {path}. {_NAME_IT}")
