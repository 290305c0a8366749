"""Runs the programs of repairs in the background, without a shell, and reports how each has ended.

A program writes to a file instead of a pipe. So it survives the end of IACE, and may leave behind a server that it has
started. Only at its time limit is it killed, with all processes of its group.
"""

import os
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import IO

from controller.config.repair_settings import PLACEHOLDERS
from metrics.time_text import duration
from state.action import RunProgram
from state.governor_inputs import ProgramEnded, ServerListens

OUTPUT_MAX_BYTES = 8 * 1024 * 1024  # of each program's file
JOURNAL_BYTES = 2000  # the end of the output, which the journal keeps
FILES_KEPT = 100
POLL_S = 0.1
CONNECT_TIMEOUT_S = 1.0
_PLACEHOLDER = re.compile(r"\{\{(" + "|".join(PLACEHOLDERS) + r")\}\}")

Report = ProgramEnded | ServerListens


def arguments(program: RunProgram) -> list[str]:
    """The command line: the placeholders are filled in, or else the server's name and its address are added."""
    if not any(map(_PLACEHOLDER.search, program.command)):
        return [*program.command, program.node, program.address]
    host, port = _host_and_port(program.address)
    values = {
        "name": program.node,
        "service": program.service,
        "server": program.node.removeprefix(f"{program.service}/"),
        "address": program.address,
        "host": host,
        "port": port,
    }
    return [_PLACEHOLDER.sub(lambda match: values[match[1]], word) for word in program.command]


class RepairPrograms:
    """The programs of one controller; their output is kept in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reports: SimpleQueue[Report] = SimpleQueue()

    def start(self, program: RunProgram, *, wait: bool = False) -> None:
        """Start a program, and with `wait` also wait for its end, as in virtual time; `reports` has the result."""
        thread = threading.Thread(target=self._run, args=(program,), name="iace-repair", daemon=True)
        thread.start()
        if wait:
            thread.join()

    def reports(self) -> Iterator[Report]:
        """What has happened since the last call."""
        while not self._reports.empty():
            yield self._reports.get()

    def _run(self, program: RunProgram) -> None:
        # Not every balancer has health checks. A port that IACE can reach shows as well when its server is up again.
        was_listening = program.start_timeout_s > 0.0 and _is_listening(program.address)
        try:
            output, file_name = self._output_file(program)
            with output:
                ended = replace(_execute(program, output), output=_end_of(output), output_file=file_name)
        except (OSError, ValueError) as error:
            problem = f"{program.command[0]} cannot be started: {getattr(error, 'strerror', None) or error}"
            self._reports.put(ProgramEnded(program.key, problem=problem, has_run=False))
            return
        is_down = was_listening and not _is_listening(program.address)
        self._reports.put(ServerListens(program.node, is_listening=not is_down))
        self._reports.put(ended)
        deadline = time.monotonic() + program.start_timeout_s
        while is_down and time.monotonic() < deadline:
            time.sleep(5 * POLL_S)
            if _is_listening(program.address):
                self._reports.put(ServerListens(program.node, is_listening=True))
                return

    def _output_file(self, program: RunProgram) -> tuple[IO[bytes], str]:
        """A new file for the output, and its path; a full disk prevents no repair, but leaves no file."""
        path = self._directory / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{program.key}.txt"
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)  # a dump may hold secrets
            for old in sorted(self._directory.glob("*.txt"))[:-FILES_KEPT]:
                old.unlink(missing_ok=True)
            return path.open("a+b"), str(path.absolute())
        except OSError:
            return tempfile.TemporaryFile("a+b"), ""


def _execute(program: RunProgram, output: IO[bytes]) -> ProgramEnded:
    """Run a program to its end or its time limit; `OSError` if it cannot be started."""
    started_s = time.monotonic()
    process = subprocess.Popen(  # noqa: S603 - there is no shell, and a guard has checked the server's names
        arguments(program), stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
    )
    problem = ""
    while process.poll() is None:
        time.sleep(POLL_S)
        with suppress(OSError):
            if os.fstat(output.fileno()).st_size > OUTPUT_MAX_BYTES:
                os.ftruncate(output.fileno(), OUTPUT_MAX_BYTES)
        if time.monotonic() - started_s > program.timeout_s and not problem:
            problem = f"it was killed at its time limit of {duration(program.timeout_s)}"
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
    code = process.returncode
    if code and not problem:
        problem = f"it ended with exit code {code}" if code > 0 else f"it was ended by signal {-code}"
    return ProgramEnded(program.key, code, round(time.monotonic() - started_s, 1), problem)


def _end_of(output: IO[bytes]) -> str:
    """The last lines of a program's output."""
    with suppress(OSError):
        size = os.fstat(output.fileno()).st_size
        return os.pread(output.fileno(), JOURNAL_BYTES, max(0, size - JOURNAL_BYTES)).decode(errors="replace").strip()
    return ""


def _host_and_port(address: str) -> tuple[str, str]:
    host, _, port = address.rpartition(":")
    return (host.strip("[]"), port) if host and port.isdecimal() else (address, "")


def _is_listening(address: str) -> bool:
    """Whether a server accepts connections from IACE; nothing is sent."""
    host, port = _host_and_port(address)
    with suppress(OSError, ValueError, OverflowError):
        socket.create_connection((host, int(port)), CONNECT_TIMEOUT_S).close()
        return True
    return False
