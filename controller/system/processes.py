"""Runs another program with a total deadline, without a shell, and with limited output."""

import atexit
import json
import logging
import os
import selectors
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, NoReturn, TextIO

from controller.system.clock import left_s
from metrics.shell_text import harmless
from state.exit_codes import ExitCode, code_of

OUTPUT_MAX_BYTES = 16 * 1024 * 1024
_CHUNK_BYTES = 65536
_groups: set[int] = set()  # process groups of programs that may have left processes behind


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of a program: its exit code, negative for a signal's number, and its output."""

    code: int
    output: str
    errors: str


def run_program(
    command: Sequence[str],
    ends_s: float,
    environment: Mapping[str, str] | None = None,
    source: IO[bytes] | int = subprocess.DEVNULL,
) -> Ended:
    """Run a program with these arguments and wait for its end.

    At the deadline all processes in its session are ended.

    Args:
        command: the program with its arguments.
        ends_s: the deadline, monotonic time.
        environment: additional environment variables.
        source: a file for its standard input, which is empty by default.

    Raises:
        TimeoutError: it ran for too long, or a subprocess kept its output open.
        ValueError: its output was longer than `OUTPUT_MAX_BYTES`.
        OSError: it cannot be started.
    """
    process = subprocess.Popen(  # noqa: S603 - there is no shell, and the program comes from the configuration
        command,
        stdin=source,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        env={**os.environ, **environment} if environment else None,
    )
    try:
        with process:
            output, errors, code = _finish(process, ends_s)
    finally:
        _collect_orphans(process.pid)
    return Ended(code, output.decode(errors="replace"), errors.decode(errors="replace"))


def _finish(process: subprocess.Popen[bytes], ends_s: float) -> tuple[bytes, bytes, int]:
    """Standard output, standard error and exit code of a program; all of its session is killed if it takes too long."""
    try:
        output, errors = _read(process, ends_s)
        return output, errors, process.wait(left_s(ends_s))
    except BaseException as error:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        if isinstance(error, subprocess.TimeoutExpired):
            raise TimeoutError from error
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


def _read(process: subprocess.Popen[bytes], ends_s: float) -> tuple[bytes, bytes]:
    """Read standard output and standard error to the end."""
    assert process.stdout is not None  # noqa: S101 - it was requested
    assert process.stderr is not None  # noqa: S101 - the same
    received = {process.stdout.fileno(): bytearray(), process.stderr.fileno(): bytearray()}
    with selectors.DefaultSelector() as waiting:
        for stream in received:
            waiting.register(stream, selectors.EVENT_READ)
        while waiting.get_map():
            for ready, _ in waiting.select(left_s(ends_s)):
                chunk = os.read(ready.fd, _CHUNK_BYTES)
                received[ready.fd] += chunk
                if not chunk:
                    waiting.unregister(ready.fd)
            if sum(map(len, received.values())) > OUTPUT_MAX_BYTES:
                raise ValueError(f"its output is longer than the limit of {OUTPUT_MAX_BYTES} bytes")
    output, errors = received.values()
    return bytes(output), bytes(errors)


_STOPS = {signal.SIGINT: ExitCode.INTERRUPTED, signal.SIGTERM: ExitCode.TERMINATED}
_HANGUP = {signal.SIGHUP: ExitCode.TERMINATED}


@contextmanager
def stopping(stop: Callable[[ExitCode], None], *, hangup: bool = False) -> Iterator[None]:
    """While this is entered, SIGINT and SIGTERM request an orderly stop.

    With `hangup` so does the end of the terminal, unless the signal is ignored, as with nohup.
    """
    stops = _STOPS | (_HANGUP if hangup and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN else {})

    def handle(number: int, _frame: object) -> None:
        stop(stops[signal.Signals(number)])

    previous = {number: signal.signal(number, handle) for number in stops}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def end_at_sigterm() -> None:
    """Let SIGTERM end the process until `stopping` is entered.

    That is its default action, except for the first process of a container, which gets only signals that it handles.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(ExitCode.TERMINATED))


class ReloadSignals:
    """Handles SIGHUP for the lifetime of the process: its default action would end the process.

    A handler only sets a flag, without a lock, because it may interrupt the code that reads the flag.
    """

    def __init__(self) -> None:
        self._noted = False
        signal.signal(signal.SIGHUP, self._note)
        # At its exit the interpreter restores handlers, but not ignored signals.
        atexit.register(signal.signal, signal.SIGHUP, signal.SIG_IGN)

    def _note(self, _number: int, _frame: object) -> None:
        self._noted = True

    def take(self) -> bool:
        """Return whether a SIGHUP has come since the last call."""
        if not self._noted:
            return False
        self._noted = False
        return True


class _StandardError(logging.StreamHandler[TextIO]):
    """Writes to the current standard error, even if it was redirected."""

    def __init__(self) -> None:
        logging.Handler.__init__(self)

    @property
    def stream(self) -> TextIO:  # type: ignore[override]  # an attribute there, looked up at each call here
        """The current standard error."""
        return sys.stderr


class _Lines(logging.Formatter):
    """Plain lines with the time of day in the usual format, or objects."""

    def __init__(self, *, as_json: bool) -> None:
        super().__init__("%(levelname)s %(name)s: %(message)s")
        self._as_json = as_json

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one line."""
        from metrics.time_text import date_time, iso_time  # noqa: PLC0415 - it imports numpy, which takes a while

        if not self._as_json:
            return f"[{date_time(record.created)}] {harmless(super().format(record))}"
        fields = {"level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
        return json.dumps({"time": iso_time(record.created), **fields}, ensure_ascii=False)


def set_up_log(level: str, form: str) -> None:
    """Configure logging for this process, in the form "text" or "json"."""
    handler = _StandardError()
    handler.setFormatter(_Lines(as_json=form == "json"))
    logger = logging.getLogger("iace")
    logger.handlers[:] = [handler]
    logger.setLevel(level.upper())
    # Without a handler there, a library's call of `logging.debug` adds one, which would repeat each of our lines.
    root = logging.getLogger()
    if all(isinstance(own, _StandardError) for own in root.handlers):
        of_libraries = _StandardError()
        of_libraries.setFormatter(handler.formatter)
        of_libraries.addFilter(lambda record: record.name.partition(".")[0] != logger.name)
        root.handlers[:] = [of_libraries]
    # A tick is skipped while another one runs, and the loop processes it later: no warning needed.
    logging.getLogger("apscheduler").setLevel(logging.ERROR)


_log = logging.getLogger(f"iace.{__name__}")


DRILL = "IACE_TEST_FAIL"
TRACE_LINES_MAX = 3


def bugs(errors: Iterable[BaseException]) -> list[BaseException]:
    """The unexpected errors among `errors`."""
    return [error for error in errors if code_of(error) is ExitCode.INTERNAL_ERROR]


def write(directory: Path, errors: Iterable[BaseException]) -> str:
    """Write the tracebacks to a new file in `directory`; returns its path, or the last lines on failure."""
    traces = ["".join(traceback.format_exception(error)) for error in errors]
    path = directory / f"iace-crash-{datetime.now(UTC):%Y%m%dT%H%M%S%f}.txt"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        path.write_text("\n".join(traces), encoding="utf-8")
    except OSError:
        return " / ".join(" | ".join(trace.splitlines()[-TRACE_LINES_MAX:]) for trace in traces)
    return str(path)


def fail_if_asked() -> None:
    """Raise an internal error if the environment requests it, to test exit code 70."""
    if os.environ.get(DRILL) == "internal":
        raise RuntimeError(f"internal error requested by {DRILL}=internal, to test crash reports")


_STEPPED_DOWN = "_IACE_STEPPED_DOWN"  # an internal variable, hence the underscore


def stand_by_again(*, stepped_down: bool = False) -> NoReturn:
    """Restart with the same arguments and process id; with `stepped_down` it first lets another controller lead."""
    sys.stdout.flush()
    sys.stderr.flush()
    environment = {name: value for name, value in os.environ.items() if name != _STEPPED_DOWN}
    if stepped_down:
        environment[_STEPPED_DOWN] = "1"
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - our own command


def stepped_down() -> bool:
    """Whether the previous process has given up its leadership."""
    return bool(os.environ.get(_STEPPED_DOWN))
