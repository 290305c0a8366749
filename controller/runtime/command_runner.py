"""The program of a small process that runs one command, and outlives the controller that has started it.

It reads its job from standard input, and enforces the time limit. It writes the result to standard output for its
controller, and to the file `result` for the next one. That file and the `locks` are held until the command ends.

A server that the command leaves behind inherits its output. A pipe would kill that server once nobody reads it, so the
output goes to a file without a name, which this process keeps small for as long as anything writes to it.

It imports nothing of IACE, which may be upgraded meanwhile.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

if os.name == "posix":
    import fcntl

RESULT_VERSION = 1
TAIL_BYTES = 2000  # the end of the output, which is part of the result
POLL_S = 0.05
LEFT_POLL_S = 0.5  # after the command has ended
KILL_S = 2.0  # for which a killed command is awaited
_SPOOL_BYTES = 1024 * 1024
# For each table, the column that says whether a socket listens, its value then, and the column of the inode.
_SOCKET_TABLES = {"tcp": (3, "0A", 9), "tcp6": (3, "0A", 9), "unix": (3, "00010000", 6)}


def start(
    job: Mapping[str, Any], environment: Mapping[str, str], directory: str | None = None
) -> subprocess.Popen[bytes]:
    """Start this program, whose standard output then has the result; `OSError` if that fails.

    Args:
        job: has `arguments`, `timeout_s`, and whether that limit `kills_children`. It may have a text as `input`, and
            the open files `locks`, `result` and `output`. The last gets `output_max_bytes`.
        environment: that of the command.
        directory: its working directory, if that is not ours.
    """
    process = subprocess.Popen(  # noqa: S603 - our own program
        [sys.executable, "-I", "-S", "-B", __file__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        pass_fds=[*job.get("locks", ()), *filter(None, (job.get("result"), job.get("output")))],
        env=environment,
        cwd=directory,
        start_new_session=True,
    )
    assert process.stdin is not None  # noqa: S101 - it was requested
    with process.stdin:
        process.stdin.write(json.dumps(job).encode())
    return process


def pipe_with(text: str) -> int:
    """The end of a pipe from which this text can be read. It must be short, since nobody reads it yet."""
    source, sink = os.pipe()
    os.write(sink, text.encode())
    os.close(sink)
    return source


class Output:
    """Copies the start of a command's output to a file, and remembers its end. A full disk prevents no command.

    Attributes:
        writer: for the command. It has a lock, which ends when the last process has closed it.
    """

    def __init__(self, file: int | None, max_bytes: int) -> None:
        self.tail = b""
        self.writer = subprocess.DEVNULL
        self._file = file
        self._room = max_bytes
        self._spool: int | None = None
        self._position = 0
        with suppress(OSError):
            self._spool, path = tempfile.mkstemp()
            self.writer = os.open(path, os.O_WRONLY | os.O_APPEND)
            Path(path).unlink()
            fcntl.flock(self.writer, fcntl.LOCK_EX)

    def copy(self) -> None:
        """Take in what is new."""
        if self._spool is None:
            return
        size = os.fstat(self._spool).st_size
        start = self._position if self._position <= size else 0  # `> /dev/stderr` empties a file
        if self._file is not None and self._room > 0:
            with suppress(OSError):
                self._room -= os.write(self._file, os.pread(self._spool, min(self._room, size - start), start))
        start = max(start, size - TAIL_BYTES)
        self.tail = (self.tail + os.pread(self._spool, size - start, start))[-TAIL_BYTES:]
        self._position = size
        if size > _SPOOL_BYTES:
            os.ftruncate(self._spool, 0)
            self._position = 0

    def follow(self) -> None:
        """Keep copying until no process can write any more."""
        if self._spool is None:
            return
        os.close(self.writer)
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(self._spool, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(LEFT_POLL_S)
            self.copy()
        self.copy()


def main() -> None:
    """Run the job, publish its result, and follow the remaining output."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # unlike SIG_IGN, a handler is not passed on to the command
    job = json.load(sys.stdin)
    output = Output(job.get("output"), job.get("output_max_bytes", 0))
    result = _run(job, output)
    result |= {"schema_version": RESULT_VERSION, "output_file": job.get("output_file"), "timeout_s": job["timeout_s"]}
    for lock in job.get("locks", ()):
        os.close(lock)
    for file in filter(None, (job.get("result"), sys.stdout.fileno())):
        with suppress(OSError), os.fdopen(file, "w", encoding="utf-8") as stream:
            json.dump(result, stream)
    output.follow()


def _run(job: Mapping[str, Any], output: Output) -> dict[str, object]:
    """Run a command until its own process has ended, or kill it at its time limit."""
    arguments, started_s = job["arguments"], time.monotonic()
    source = pipe_with(job.get("input", ""))
    try:
        process = subprocess.Popen(  # noqa: S603 - there is no shell, and the arguments are the owner's
            arguments, stdin=source, stdout=output.writer, stderr=output.writer, start_new_session=True
        )
    except (OSError, ValueError) as error:
        return {"error": f"{arguments[0]} cannot be started: {getattr(error, 'strerror', None) or error}"}
    while process.returncode is None and time.monotonic() - started_s < job["timeout_s"]:
        with suppress(subprocess.TimeoutExpired):
            process.wait(POLL_S)
        output.copy()
    # A restart script that ends with `exec program` has become that program.
    is_server = process.returncode is None and not job["kills_children"] and _is_listening(process.pid)
    is_killed = process.returncode is None and not is_server
    if is_killed:
        with suppress(OSError, subprocess.TimeoutExpired):
            (os.killpg if job["kills_children"] else os.kill)(process.pid, signal.SIGKILL)
            process.wait(KILL_S)
        output.copy()
    return {
        "exit_code": 0 if is_server else process.returncode,
        "is_killed": is_killed,
        "took_s": round(time.monotonic() - started_s, 1),
        "output": output.tail.decode(errors="replace").strip(),
    }


def _is_listening(process_id: int) -> bool:
    """Whether a process accepts connections, as far as Linux shows that."""
    process = Path(f"/proc/{process_id}")
    with suppress(OSError):
        files = {str(file.readlink()) for file in (process / "fd").iterdir()}
        for name, (column, listening, inode) in _SOCKET_TABLES.items():
            table = process / "net" / name
            rows = [line.split() for line in table.read_text("latin-1").splitlines()[1:]] if table.exists() else []
            if any(row[column] == listening and f"socket:[{row[inode]}]" in files for row in rows):
                return True
    return False


if __name__ == "__main__":
    main()
