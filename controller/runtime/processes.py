"""Runs another program with a total deadline, without a shell, and with limited output."""

import os
import selectors
import signal
import subprocess
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import IO

from controller.runtime.clock import left_s
from controller.runtime.operating_system import IS_POSIX, NEEDS_LINUX

OUTPUT_MAX_BYTES = 16 * 1024 * 1024
_CHUNK_BYTES = 65536
_POLL_S = 0.1
_groups: set[int] = set()  # process groups of programs that may have left processes behind


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of a program: its exit code, negative for a signal's number, and its output."""

    code: int
    output: str
    errors: str


class ProgramTimeoutError(TimeoutError):
    """A program has not ended in time; `output` is all that it had printed."""

    def __init__(self, output: str) -> None:
        super().__init__()
        self.output = output


def run_program(
    command: Sequence[str],
    ends_s: float,
    environment: Mapping[str, str] | None = None,
    source: IO[bytes] | int = subprocess.DEVNULL,
    *,
    withheld: Container[str] = (),
    directory: str | None = None,
    awaits_children: bool = True,
) -> Ended:
    """Run a program with these arguments and wait for its end.

    At the deadline all processes in its session are ended.

    Args:
        command: the program with its arguments.
        ends_s: the deadline, monotonic time.
        environment: additional environment variables.
        source: a file for its standard input, which is empty by default.
        withheld: the environment variables that it does not get.
        directory: its working directory, if that is not ours.
        awaits_children: whether it has only ended once the processes that it leaves behind have closed its output.

    Raises:
        ProgramTimeoutError: it ran for too long, or a subprocess kept its output open.
        ValueError: its output was longer than `OUTPUT_MAX_BYTES`.
        OSError: it cannot be started.
    """
    if not IS_POSIX:
        raise OSError(f"running another program {NEEDS_LINUX}")
    process = subprocess.Popen(  # noqa: S603 - there is no shell, and the program comes from the configuration
        command,
        stdin=source,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        env={name: value for name, value in (os.environ | dict(environment or {})).items() if name not in withheld},
        cwd=directory,
    )
    try:
        with process:
            output, errors, code = _finish(process, ends_s, awaits_children=awaits_children)
    finally:
        _collect_orphans(process.pid)
    return Ended(code, output.decode(errors="replace"), errors.decode(errors="replace"))


def _finish(process: subprocess.Popen[bytes], ends_s: float, *, awaits_children: bool) -> tuple[bytes, bytes, int]:
    """Standard output, standard error and exit code of a program; all of its session is killed if it takes too long."""
    output, errors = bytearray(), bytearray()
    try:
        _read(process, ends_s, output, errors, awaits_children=awaits_children)
        return bytes(output), bytes(errors), process.wait(left_s(ends_s))
    except BaseException as error:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        if isinstance(error, subprocess.TimeoutExpired | TimeoutError):
            raise ProgramTimeoutError((output + errors).decode(errors="replace")) from error
        raise


def _collect_orphans(group: int) -> None:
    """Collect the ended processes that programs have left behind, as the first process of a container has to.

    Otherwise each of them counts against the container's limit of processes. Elsewhere they are not our children.
    """
    _groups.add(group)
    for candidate in tuple(_groups):
        with suppress(ChildProcessError):
            while os.waitpid(-candidate, os.WNOHANG)[0]:
                pass
            continue  # one is still running: the next call looks again
        _groups.discard(candidate)


def _read(
    process: subprocess.Popen[bytes], ends_s: float, output: bytearray, errors: bytearray, *, awaits_children: bool
) -> None:
    """Read standard output and standard error to the end."""
    assert process.stdout is not None  # noqa: S101 - it was requested
    assert process.stderr is not None  # noqa: S101 - the same
    received = {process.stdout.fileno(): output, process.stderr.fileno(): errors}
    with selectors.DefaultSelector() as waiting:
        for stream in received:
            waiting.register(stream, selectors.EVENT_READ)
        while waiting.get_map():
            has_ended = not awaits_children and process.poll() is not None
            readable = waiting.select(0.0 if has_ended else min(left_s(ends_s), _POLL_S))
            if has_ended and not readable:
                return
            for ready, _ in readable:
                chunk = os.read(ready.fd, _CHUNK_BYTES)
                received[ready.fd] += chunk
                if not chunk:
                    waiting.unregister(ready.fd)
            if sum(map(len, received.values())) > OUTPUT_MAX_BYTES:
                raise ValueError(f"its output is longer than the limit of {OUTPUT_MAX_BYTES} bytes")
