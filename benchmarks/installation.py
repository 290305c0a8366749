"""Runs the IACE of any checkout, and measures what it uses. It needs GNU time."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from testbed.real.child_process import ChildProcess, answers
from testbed.real.fleet_governor import GOVERNS, iace_environment

IACE = (sys.executable, "-P", "-m", "controller")


class Cost(NamedTuple):
    """What a command has used."""

    cpu_s: float
    memory_mb: float


class Installation:
    """The IACE in `checkout`, with the data directory `data` in `directory`."""

    def __init__(self, checkout: Path, directory: Path) -> None:
        self.checkout = checkout
        self.directory = directory
        self._environment = {**iace_environment({"api.port": 0}), "PYTHONPATH": str(checkout)}
        self._pid = ""
        self.output = b""  # of the latest command

    def run(self, *arguments: str) -> Cost:
        """Run a command, which must succeed."""
        # A child's peak memory is at least that of its parent, so a small process starts it.
        timed = ["time", "--format", "%U %S %M", *IACE, *arguments, "--data-dir", "data"]
        done = subprocess.run(timed, cwd=self.directory, env=self._environment, capture_output=True, check=False)
        self.output = done.stdout
        if done.returncode:
            sys.exit(f"iace {' '.join(arguments)} has failed: {done.stderr.decode()}")
        user_s, system_s, memory_kib = map(float, done.stderr.split()[-3:])
        return Cost(user_s + system_s, memory_kib * 1024 / 1e6)

    @contextmanager
    def serving(self, arguments: Sequence[str], seconds: float, ready: str = GOVERNS) -> Iterator[None]:
        """Run a command that serves HTTP, once it answers at the path `ready`."""
        command = [*IACE, *arguments, "--data-dir", "data"]
        server = ChildProcess(
            command, self.directory, lambda: bool(self.url) and answers(self.url + ready), seconds, self._environment
        )
        try:
            server.start(seconds)
            (self._pid,) = Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()
            yield
        finally:
            server.stop()

    @property
    def url(self) -> str:
        """The address at which the running command answers; "" until it has printed that."""
        output = (self.directory / "output").read_text(encoding="utf-8")
        urls = re.findall(r"(?:answers|serves|serving).* (http://[\d.:]+)", output)
        return urls[-1] if urls else ""

    def daemon_cpu_s(self) -> float:
        """The CPU time that the running daemon has used so far."""
        fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
