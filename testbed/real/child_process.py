"""Starts a program, waits until it answers, and ends it by its process id.

It runs under `timeout` of coreutils, so it ends even if its parent was killed. Ctrl-C reaches only the parent, which
then stops its programs in order.
"""

import os
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

START_TIMEOUT_S = 120.0
KILL_AFTER_S = 10  # from the request to end until it is killed
TOLD_MAX = 2000  # characters of its output in an error


class ChildProcess:
    """A program that can be started and ended any number of times.

    Args:
        command: the program with its arguments.
        directory: where it runs, named after it; what it prints goes to the file `output` there, anew at each start.
        ready: says whether it answers.
        seconds: how long it may live.
        environment: its variables; ours by default.

    Attributes:
        pid: of the process group that it runs in; None while it does not run.
    """

    def __init__(
        self,
        command: Sequence[str],
        directory: Path,
        ready: Callable[[], bool],
        seconds: float,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._command = ("timeout", f"--kill-after={KILL_AFTER_S}", f"{seconds:.0f}", *command)
        self._directory = directory
        self._ready = ready
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    def start(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Start it, and wait until it answers.

        Raises:
            RuntimeError: it has ended, or does not answer in time; with the end of its output.
        """
        with (self._directory / "output").open("wb") as output:
            self._process = subprocess.Popen(
                self._command,
                cwd=self._directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        deadline_s = time.monotonic() + timeout_s
        while not self._ready():
            self.check()
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"{self._directory.name} does not answer after {timeout_s:.0f} s: {self.output()}")
            time.sleep(0.1)

    @property
    def has_failed(self) -> bool:
        """Whether it has ended although `stop` was not called."""
        process = self._process
        return process is not None and process.poll() is not None and process is self._process

    def check(self) -> None:
        """Make sure that it still runs.

        Raises:
            RuntimeError: it has ended; with its exit code and the end of its output.
        """
        if self._process is None or self._process.poll() is not None:
            code = self._process.returncode if self._process else None
            raise RuntimeError(f"{self._directory.name} has ended with {code}: {self.output()}")

    def stop(self) -> int | None:
        """Stop it and wait; return its exit code, or None if it was not running."""
        process, self._process = self._process, None
        if process is None:
            return None
        process.terminate()
        return process.wait()

    def kill(self) -> None:
        """Kill it without any cleanup, as in a crash. It can be started again."""
        process, self._process = self._process, None
        if process is not None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def output(self) -> str:
        """The end of what it has printed."""
        return (self._directory / "output").read_text(encoding="utf-8", errors="replace")[-TOLD_MAX:].strip()


def answers(url: str) -> bool:
    """Whether a GET of this URL succeeds."""
    try:
        with urllib.request.urlopen(url, timeout=10):
            return True
    except OSError:
        return False


def find_program(name: str) -> str | None:
    """The path of an installed program; some folders are searched as well that are not on everyone's PATH."""
    folders = ("/usr/sbin", "/sbin", "/usr/bin", *map(str, Path("/usr/lib/postgresql").glob("*/bin")))
    return shutil.which(name, path=":".join((os.environ.get("PATH", ""), *folders)))
