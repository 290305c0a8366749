"""Finds the master process of a configuration in Linux' /proc, lists its workers, and makes it reload.

A file with a process id proves nothing, as the number may belong to another program by now. So a master is recognised
by its command line, and by seeing the same file under that path; an nginx in a container has its own /etc/nginx.
"""

import errno
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Self

from metrics.errors import PlantUnavailableError
from metrics.shell_text import shell_command

TICK_S = 1 / os.sysconf("SC_CLK_TCK")  # the resolution of a process's start
_PROC = Path("/proc")
_MASTER, _WORKER = "nginx: master process ", "nginx: worker process"
_OPTION = re.compile(r" -([cpge]) ?(.*?)(?= -[cpgeq]|$)")
_BUILD = re.compile(rb"configure arguments:([^\0]*)")
_LOG_BYTES = 256_000  # at the end of the error log, which are searched
_FAILURE = re.compile(r"\[emerg\] (\d+)#\d+: (.*)")
_CRASH = re.compile(r"^([\d/]+ [\d:]+) \[\w+\] (\d+)#\d+: worker process \d+ exited on signal", re.MULTILINE)
_DROP_IN = 'A service needs the lines of "Under systemd" in docs/balancers/nginx.md'
_SHOWN = 500  # characters of nginx' messages


class NotRunningError(PlantUnavailableError):
    """No nginx runs with a configuration."""


def uptime_s() -> float:
    """The time since the machine's start, which is the same for all processes and cannot be set."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(frozen=True, slots=True)
class Process:
    """A process at one time."""

    pid: int
    parent: int
    started_s: float  # as `uptime_s`
    state: str  # "R" while it computes, "T" if it is suspended
    title: str

    @classmethod
    def read(cls, pid: int) -> Self | None:
        """The process with this id; None if there is none."""
        try:
            fields = (_PROC / f"{pid}/stat").read_bytes().rpartition(b") ")[2].split()
            title = os.fsdecode((_PROC / f"{pid}/cmdline").read_bytes()).replace("\0", " ").strip()
            return cls(pid, int(fields[1]), int(fields[19]) * TICK_S, fields[0].decode(), title)
        except OSError, IndexError:
            return None

    @property
    def key(self) -> str:
        """Identifies it, although ids are used again."""
        return f"{self.pid}@{self.started_s:.2f}"

    @property
    def started_at(self) -> float:
        """Its start at the latest, as time of day in s."""
        return time.time() - uptime_s() + self.started_s + TICK_S


@dataclass(frozen=True, slots=True)
class Workers:
    """The processes of a master."""

    current: tuple[Process, ...]  # they accept connections
    old: tuple[Process, ...] = ()  # of earlier configurations; they run until their last client ends
    has_successor: bool = False  # a new master runs beside it, as during an upgrade of the program

    @property
    def keys(self) -> frozenset[str]:
        """Those of the current ones."""
        return frozenset(worker.key for worker in self.current)


@dataclass(frozen=True, slots=True)
class Master:
    """The master process of an nginx."""

    process: Process
    config: Path  # as it names it, which decides where relative paths of included files start
    prefix: Path  # where relative paths of logs start
    options: tuple[str, ...]  # those of its command line that affect the configuration
    default_log: str  # the access log of a configuration that names none

    @classmethod
    def find(cls, config: Path) -> Self:
        """The master that runs with this main file; `PlantUnavailableError` unless there is exactly one."""
        try:
            config.stat()
        except OSError as error:
            raise PlantUnavailableError(
                f"{config} cannot be read ({error.strerror}): expected nginx's main file, which `nginx -t` names"
            ) from error
        processes = {process.pid: process for process in _processes() if process.title.startswith(_MASTER)}
        masters = [cls._of(process) for process in processes.values() if process.parent not in processes]
        matches = [master for master in masters if master.runs_with(config)]
        if len(matches) > 1:
            pids = ", ".join(str(master.process.pid) for master in matches)
            raise PlantUnavailableError(f"several nginx run with {config} (processes {pids}): stop all but one")
        if not matches:
            other_configs = sorted({str(master.config) for master in masters if master.config != config})
            hint = f"; name the main file of a running one: {', '.join(other_configs[:3])}" if other_configs else ""
            if not os.access(_PROC / "1/cmdline", os.R_OK):
                raise PlantUnavailableError(
                    f"IACE sees no nginx with {config}, but other users' processes are hidden from it: start nginx, "
                    f"and run IACE as the user of its master process{hint}. {_DROP_IN}"
                )
            raise NotRunningError(
                f"no master process of nginx runs with {config}: start nginx, and run IACE as the same user, on the "
                f"same machine or in the same container{hint}"
            )
        return matches[0]

    @classmethod
    def _of(cls, process: Process) -> Self:
        options: dict[str, str] = dict(_OPTION.findall(process.title))
        build = _build_options(process)
        folder = Path("/")
        with suppress(OSError):
            folder = (_PROC / f"{process.pid}/cwd").readlink()
        prefix = folder / options.get("p", build.get("prefix", "/usr/local/nginx"))
        config = prefix / options.get("c", build.get("conf-path", "conf/nginx.conf"))
        arguments = tuple(word for name, value in options.items() for word in (f"-{name}", value))
        return cls(process, config, prefix, arguments, build.get("http-log-path", "logs/access.log"))

    def runs_with(self, config: Path) -> bool:
        """Whether this is its main file."""
        try:
            with suppress(PermissionError):  # then this user cannot signal it either
                if not config.samefile(f"{self._folder}/root{self.config.resolve()}"):
                    return False
            return config.samefile(self.config)
        except OSError:
            return False

    def now(self) -> Process | None:
        """Its present state; None after its end."""
        process = Process.read(self.process.pid)
        return process if process and (process.key, process.title) == (self.process.key, self.process.title) else None

    def workers(self) -> Workers:
        """Its processes now."""
        children = _children(self.process.pid)
        workers = [child for child in children if child.title.startswith(_WORKER)]
        current = tuple(worker for worker in workers if worker.title == _WORKER)
        # A new worker has the title of its master for a moment, but no children.
        has_successor = any(child.title.startswith(_MASTER) and _children(child.pid) for child in children)
        return Workers(current, tuple(worker for worker in workers if worker.title != _WORKER), has_successor)

    def bytes_read(self) -> int | None:
        """How much it has read since its start, which grows only with a reload; None if Linux does not tell."""
        with suppress(OSError, IndexError):
            return int((self._folder / f"task/{self.process.pid}/io").read_text().split()[1])
        return None

    def access_problem(self) -> str:
        """Why this process may not test and reload it, with the remedy; else ""."""
        try:
            (self._folder / "exe").stat()
            os.kill(self.process.pid, 0)
        except PermissionError:
            return (
                f"this user may not reload nginx (process {self.process.pid}): run IACE as the user of nginx's master "
                f"process, which is usually root. {_DROP_IN}"
            )
        except OSError:
            return "nginx has just ended: start it"
        return ""

    def test(self, ends_s: float) -> str:
        """Why nginx rejects the configuration on the disk; "" if it accepts it.

        The test runs as the master's user, since it creates missing logs and folders.

        Raises:
            PlantUnavailableError: the test does not end by the deadline, in monotonic time.
            OSError: it cannot be started.
        """
        status = (self._folder / "status").read_text(errors="replace")
        user, group = (int(re.findall(rf"^{name}:\s+(\d+)", status, re.MULTILINE)[0]) for name in ("Uid", "Gid"))
        is_other_user = user != os.geteuid()
        try:
            ended = subprocess.run(  # noqa: S603 - the program and the options of the running nginx
                ["nginx", "-t", "-q", *self.options],  # noqa: S607 - `executable` has the path
                executable=self._folder / "exe",  # the running version, even if the package was upgraded since
                cwd=self._folder / "cwd",
                user=user if is_other_user else None,
                group=group if is_other_user else None,
                extra_groups=() if is_other_user else None,
                env={name: value for name, value in os.environ.items() if not name.startswith("IACE_")},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=max(0.0, ends_s - time.monotonic()),
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise PlantUnavailableError("`nginx -t` did not end in time: raise plant.deadline_s") from error
        lines = ended.stderr.decode(errors="replace").splitlines()
        reason = next((line.partition("[emerg] ")[2] for line in lines if "[emerg] " in line), " ".join(lines))
        return (reason[:_SHOWN] or f"it ends with {ended.returncode}") if ended.returncode else ""

    def test_remedy(self) -> str:
        """What to do if files that it has loaded fail `test`, which runs with the users and mounts of IACE."""
        with suppress(OSError):
            if (self._folder / "ns/mnt").readlink() != (_PROC / "self/ns/mnt").readlink():
                return (
                    "IACE runs this test with other mounts than nginx has. If the test passes beside nginx, let IACE "
                    "write to the folders of all logs and caches (under systemd: `ReadWritePaths`), and in a container "
                    "give it nginx's user and group"
                )
        return "correct that, as each drain needs a reload"

    def reload(self) -> None:
        """Tell it to load the configuration; `OSError` if it has ended, or may not be signalled."""
        handle = None
        try:
            handle = os.pidfd_open(self.process.pid)  # so that the signal cannot reach a later process with this id
        except (OSError, AttributeError) as error:
            if isinstance(error, ProcessLookupError):  # otherwise the system has no such handles
                raise
        try:
            if self.now() is None:
                raise ProcessLookupError(errno.ESRCH, "nginx has ended")
            if handle is None:
                os.kill(self.process.pid, signal.SIGHUP)
            else:
                signal.pidfd_send_signal(handle, signal.SIGHUP)
        finally:
            if handle is not None:
                os.close(handle)

    def command(self, *arguments: str) -> str:
        """A call of this nginx, as an operator would type it."""
        options = zip(self.options[::2], self.options[1::2], strict=True)
        option_arguments = [word for option in options if option[0] != "-g" or "pid" in option[1] for word in option]
        return shell_command("nginx", *option_arguments, *arguments)

    def log_size(self) -> int:
        """The size of its error log; 0 unless that is a file."""
        with suppress(OSError):
            return (self._folder / "fd/2").stat().st_size
        return 0

    def failure(self, log_size: int) -> str:
        """Why it has rejected a reload since its error log had this size; "" if the log does not tell."""
        reasons = [text for pid, text in _FAILURE.findall(self._log(log_size)) if int(pid) == self.process.pid]
        # It tries for some seconds to listen on an address that is in use, and may succeed.
        is_trying = all(text.startswith(("bind() ", "listen() ")) for text in reasons)
        return "" if is_trying else "; ".join(dict.fromkeys(reasons))[:_SHOWN]

    def replaces_crashed(self, worker: Process) -> bool:
        """Whether the error log shows that this worker was started because another one had crashed."""
        stamps = [stamp for stamp, pid in _CRASH.findall(self._log(0)) if int(pid) == self.process.pid]
        times = (time.mktime(time.strptime(stamp, "%Y/%m/%d %H:%M:%S")) for stamp in stamps)
        return any(0 <= worker.started_at - crashed_at < 1 + 10 * TICK_S for crashed_at in times)

    def _log(self, start: int) -> str:
        """The end of its error log, to which nginx redirects its standard error."""
        path = self._folder / "fd/2"
        with suppress(OSError):
            if path.is_file():  # reading a pipe would take the lines from their reader
                with path.open("rb") as file:
                    file.seek(max(start, self.log_size() - _LOG_BYTES))
                    return file.read(_LOG_BYTES).decode(errors="replace")
        return ""

    @property
    def _folder(self) -> Path:
        return _PROC / str(self.process.pid)


def _processes() -> Iterator[Process]:
    with suppress(FileNotFoundError):
        yield from filter(None, (Process.read(int(path.name)) for path in _PROC.iterdir() if path.name.isdecimal()))


def _children(pid: int) -> list[Process]:
    try:
        pids = (_PROC / f"{pid}/task/{pid}/children").read_text().split()
    except OSError:  # not every kernel has this file
        return [process for process in _processes() if process.parent == pid]
    return [*filter(None, (Process.read(int(child)) for child in pids))]


@lru_cache(maxsize=64)
def _build_options(process: Process) -> dict[str, str]:
    """The default paths of a master, read from its program. That is not run, as any process may have such a title."""
    program_name = process.title.removeprefix(_MASTER).partition(" ")[0]
    for program in (_PROC / f"{process.pid}/exe", Path("/usr/sbin") / program_name):
        with suppress(OSError):
            if program.is_file():
                with program.open("rb") as file:
                    match = _BUILD.search(file.read(64_000_000))
                return dict(re.findall(r" --([a-z-]+)=([^\s']\S*)", os.fsdecode(match[1]) if match else ""))
    return {}
