"""Runs the main jobs of an installed IACE, and checks their exit codes and files."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

EXAMPLE_SERVER = Path(__file__).resolve().parents[1] / "examples" / "qecs_server.py"
REPORT_FILES = ("report.json", "junit.xml", "report.md", "kpis.png")
INTERVAL = "0.1"  # seconds between the ticks of a cluster in real time
TIMEOUT_S = 600.0
TERMINATED = 143


class JobFailedError(Exception):
    """A command has not done what users expect."""


def run_all(programs: Path, directory: Path) -> None:
    """Run each job with the environment's `programs`, in a new directory."""
    for job in (_embedded_cluster, _example_server, _daemon, _backtest):
        folder = directory / job.__name__.lstrip("_")
        folder.mkdir(parents=True)
        job(programs, folder)


def run(directory: Path, *command: str | Path, exit_code: int = 0) -> str:
    """Run a command that has to end with this code, and return its output."""
    finished = subprocess.run(
        command, cwd=directory, env=_variables(), text=True, capture_output=True, check=False, timeout=TIMEOUT_S
    )
    # A picture that fails changes no exit code, so its message counts too.
    if finished.returncode != exit_code or "was not written" in finished.stderr:
        command_line = " ".join(map(str, command))
        raise JobFailedError(f"{command_line} ended with {finished.returncode}\n{finished.stdout}{finished.stderr}")
    return finished.stdout


def _embedded_cluster(programs: Path, folder: Path) -> None:
    run(folder, programs / "iace", "run", "--scenario", "byzantine-node")
    _require_files(folder / "reports", *REPORT_FILES)
    if not json.loads((folder / "reports" / "report.json").read_bytes())["isolations"]:
        raise JobFailedError("iace run has not isolated the faulty node")
    run(folder, programs / "iace", "report", "--html", "page.html")
    _require_files(folder, "page.html")


def _example_server(programs: Path, folder: Path) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    # The toy has no route for faults. Probes move its tokens.
    settings = '[plant]\nallow_probes = true\nprobe_sender = "n1"\naccept_unchecked = ["field.gating"]\n'
    (folder / "iace.toml").write_text(f"{settings}deadline_s = 30\nconnect_s = 60\n", encoding="utf-8")
    server = (programs / "python", EXAMPLE_SERVER, "--port", str(port), "--interval", INTERVAL)
    with _started(folder, *server) as process:
        _wait(process, folder, lambda: _is_listening(port))
        options = ("--url", f"http://127.0.0.1:{port}", "--interval", INTERVAL, "--ticks", "20")
        run(folder, programs / "iace", "run", *options)
    _require_files(folder / "reports", *REPORT_FILES)


def _daemon(programs: Path, folder: Path) -> None:
    with _started(folder, programs / "iace", "govern", "--no-api", "--nodes", "10", "--interval", "0.02") as process:
        _wait(process, folder, lambda: "GOVERNING" in _log(folder))
        process.send_signal(signal.SIGTERM)
        if process.wait(TIMEOUT_S) != TERMINATED:
            raise JobFailedError(f"iace govern ended with {process.returncode}\n{_log(folder)}")
    _require_files(folder / "reports", *REPORT_FILES)


def _backtest(programs: Path, folder: Path) -> None:
    lines = ["time,node,requests,errors"]
    for minute in range(40):
        for server in range(1, 7):
            errors = 600 if (server, minute >= 20) == (4, True) else 1 + minute % 3  # noqa: PLR2004 - the fault
            lines.append(f"{1_790_000_000 + 60 * minute},web-{server},{1200 + minute % 7},{errors}")
    (folder / "counters.csv").write_text("\n".join(lines), encoding="utf-8")
    options = ("--from", "counters.csv", "--fail-on-isolation", "--report", ".", "--html", "page.html")
    run(folder, programs / "iace", "backtest", *options, exit_code=1)
    _require_files(folder, "backtest.json", "junit.xml", "backtest.md", "page.html")


def _require_files(folder: Path, *names: str) -> None:
    for name in names:
        if not (folder / name).is_file() or not (folder / name).stat().st_size:
            raise JobFailedError(f"{folder / name} is missing or empty")


def _variables() -> dict[str, str]:
    """The environment without the paths and settings of the caller. Compiled modules are kept, which saves time."""
    outer = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "VIRTUAL_ENV", "IACE_", "PIP_CONSTRAINT")
    return {name: value for name, value in os.environ.items() if not name.startswith(outer)}


@contextmanager
def _started(folder: Path, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(command, cwd=folder, env=_variables(), stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def _log(folder: Path) -> str:
    return (folder / "log").read_text(encoding="utf-8")


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def _wait(process: subprocess.Popen[bytes], folder: Path, is_ready: Callable[[], bool]) -> None:
    end_time = time.monotonic() + TIMEOUT_S
    while not is_ready():
        if process.poll() is not None or time.monotonic() > end_time:
            raise JobFailedError(f"the process in {folder} has not become ready\n{_log(folder)}")
        time.sleep(0.2)
