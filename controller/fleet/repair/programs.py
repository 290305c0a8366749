"""Runs the programs of repairs in the background, without a shell, and reports how each has ended.

Each program has a process of its own beside it, `command_runner.py`. So it runs to its end or its time limit whatever
happens to the controller, and the next controller finds its result.
"""

import json
import logging
import os
import subprocess
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import SimpleQueue

from controller.config.secret_variables import withheld_variables
from controller.fleet.repair.probes import Probes
from controller.runtime import command_runner
from controller.runtime.operating_system import IS_POSIX
from metrics.observation import NodeId
from metrics.time_text import duration
from state.action import ProbeServer, RunProgram
from state.governor_inputs import ProgramEnded, ServerProbed
from state.nodes.repair_policy.command_line import Target, command_line

if IS_POSIX:
    import fcntl

OUTPUT_MAX_BYTES = 8 * 1024 * 1024  # of each program's file
FILES_KEPT = 100  # of each kind
INTERRUPTED = "it was interrupted, and has left no result"

_log = logging.getLogger(f"iace.{__name__}")

Report = ProgramEnded | ServerProbed


def arguments(program: RunProgram) -> list[str]:
    """The command line of a program."""
    return list(command_line(program.command, Target(program.node, program.service, program.address)))


def without_secrets(environment: Mapping[str, str], passed: Collection[str] = ()) -> dict[str, str]:
    """The environment variables that a program gets: all but IACE's own secrets, unless these are `passed` on."""
    withheld = withheld_variables(environment, passed)
    if withheld:
        _log.info("the repair program does not get %s; see repair.pass_variables", ", ".join(withheld))
    return {name: value for name, value in environment.items() if name not in withheld}


class RepairPrograms:
    """The programs and probes of one controller; the programs' output and results are kept in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reports: SimpleQueue[Report] = SimpleQueue()
        self._probes = Probes(self._reports.put)
        self._running: set[str] = set()  # the keys of the programs that this controller waits for itself

    def start(self, program: RunProgram, *, wait: bool = False) -> None:
        """Start a program, and with `wait` also wait for its end, as in virtual time; `reports` has the result."""
        try:
            process = self._start_runner(program)
        except OSError as error:
            problem = f"{program.command[0]} cannot be started: {error.strerror or error}"
            self._reports.put(ProgramEnded(program.key, problem=problem, has_run=False))
            return
        self._running.add(program.key)
        has_ended = threading.Event()
        threading.Thread(
            target=self._await, args=(program.key, process, has_ended), name="iace-repair", daemon=True
        ).start()
        if wait:
            has_ended.wait()

    def probe(self, servers: Mapping[NodeId, ProbeServer]) -> None:
        """Probe these servers from now on, and no others; `reports` has the results."""
        self._probes.follow(servers)

    def reports(self, awaited: Collection[str] = ()) -> Iterator[Report]:
        """What has happened since the last call; `awaited` has the keys of all programs without a journaled result."""
        inherited = set(awaited) - self._running
        while not self._reports.empty():
            report = self._reports.get()
            if isinstance(report, ProgramEnded):
                inherited.discard(report.key)
            yield report
        yield from filter(None, map(self._stored_result, sorted(inherited)))

    def _start_runner(self, program: RunProgram) -> subprocess.Popen[bytes]:
        output_file = self._directory / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{program.key}.txt"
        with ExitStack() as files:
            output = self._new_file(output_file, files)
            result = self._new_file(self._result_file(program.key), files)
            job = {
                "arguments": arguments(program),
                "timeout_s": program.timeout_s,
                "kills_children": True,
                "result": result,
                "output": output,
                "output_file": "" if output is None else str(output_file.absolute()),
                "output_max_bytes": OUTPUT_MAX_BYTES,
            }
            return command_runner.start(job, without_secrets(os.environ, program.pass_variables))

    def _new_file(self, path: Path, files: ExitStack) -> int | None:
        """A locked file that only IACE's user can read; None on a full disk, which prevents no repair."""
        with suppress(OSError):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            earlier = sorted(self._directory.glob(f"*{path.suffix}"), key=os.path.getmtime)
            for old in (*earlier[:-FILES_KEPT], path):
                old.unlink(missing_ok=True)
            file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            files.callback(os.close, file)
            fcntl.flock(file, fcntl.LOCK_EX)
            return file
        return None

    def _result_file(self, key: str) -> Path:
        return self._directory / f"{key}.json"

    def _await(self, key: str, process: subprocess.Popen[bytes], has_ended: threading.Event) -> None:
        assert process.stdout is not None  # noqa: S101 - it was requested
        with process:
            self._reports.put(_parsed(key, process.stdout.read()) or ProgramEnded(key, problem=INTERRUPTED))
            self._running.discard(key)
            has_ended.set()

    def _stored_result(self, key: str) -> ProgramEnded | None:
        """The result of an earlier controller's program; None while it runs, or if it ran on another machine."""
        with suppress(OSError), self._result_file(key).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return _parsed(key, file.read(16 * command_runner.TAIL_BYTES))
        return None


def _parsed(key: str, text: bytes) -> ProgramEnded | None:
    """The result that a runner has written; None if it is that of a newer release."""
    try:
        result = json.loads(text)
        if result["schema_version"] > command_runner.RESULT_VERSION:
            return None
        if "error" in result:
            return ProgramEnded(key, problem=result["error"], has_run=False)
        code = result["exit_code"]
        problem = ""
        if result["is_killed"]:
            problem = f"it was killed at its time limit of {duration(result['timeout_s'])}"
        elif code:
            problem = f"it ended with exit code {code}" if code > 0 else f"it was ended by signal {-code}"
        return ProgramEnded(key, code, result["took_s"], problem, result["output"], result["output_file"])
    except ValueError, KeyError, TypeError:
        return ProgramEnded(key, problem=INTERRUPTED)
