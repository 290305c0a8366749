"""A web application with faults for `bench_repair.py`, and the program that restarts one of its gunicorn replicas.

    python repair_replica.py DIRECTORY NAME ADDRESS

A request waits for a back end, for 0.4 s on average. The health check touches nothing, so it stays green.
"""

import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

THREADS = 4
WORK_S = 0.4
SPREAD = 0.3  # of the logarithm of the durations
DOUBLES_S = 20.0  # in which a leak adds the usual duration once more
DISK_TIMES = 5.0
SELECT_MAX = 1024  # descriptors that `select` can handle
STOP_S = 2.0  # after which a replica that does not end is killed
STUCK, DESCRIPTORS, LEAK, DISK = FAULTS = ("stuck workers", "descriptors", "leak", "slow disk")

_to_stick = threading.Semaphore(0)
_leak_since_s: list[float] = []
_leaked: list[int] = []


def application(environ: Mapping[str, str], start_response: Callable[..., object]) -> Iterable[bytes]:
    """Answer /health and /item; /fault?N begins the fault with this index."""
    if environ["PATH_INFO"] == "/fault":
        _begin(FAULTS[int(environ["QUERY_STRING"])])
    elif environ["PATH_INFO"] == "/item":
        _work()
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]


def _begin(fault: str) -> None:
    if fault == STUCK:
        _to_stick.release(THREADS - 1)
    elif fault == DESCRIPTORS:
        _leaked.extend(os.open(os.devnull, os.O_RDONLY) for _ in range(SELECT_MAX))
    elif fault == LEAK:
        _leak_since_s.append(time.monotonic())
    else:
        Path("slow-disk").touch()  # which outlasts a restart


def _work() -> None:
    if _to_stick.acquire(blocking=False):
        threading.Event().wait()
    work_s = WORK_S * random.lognormvariate(-(SPREAD**2) / 2, SPREAD)
    work_s *= 1.0 + sum((time.monotonic() - since_s) / DOUBLES_S for since_s in _leak_since_s)
    work_s *= DISK_TIMES if Path("slow-disk").exists() else 1.0
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as back_end:
        if _leaked:  # connections that close leave low numbers free, which a real leak would soon take too
            _leaked.append(os.dup(back_end.fileno()))
        select.select([_leaked[-1] if _leaked else back_end], [], [], work_s)


def stop(folder: Path) -> None:
    """End the replica in this folder, if it runs."""
    with suppress(FileNotFoundError, ProcessLookupError):
        group = int((folder / "pid").read_text())
        os.kill(group, signal.SIGINT)
        deadline = time.monotonic() + STOP_S
        while _is_running(group) and time.monotonic() < deadline:
            time.sleep(0.05)
        os.killpg(group, signal.SIGKILL)


def start(folder: Path, address: str) -> None:
    """Start the replica in this folder, and wait until it answers."""
    command = [
        *("timeout", "1800", sys.executable, "-m", "gunicorn", f"--threads={THREADS}", f"--bind={address}"),
        *("--no-control-socket", "--graceful-timeout=1", f"--pythonpath={Path(__file__).parent}"),
        "repair_replica:application",
    ]
    with (folder / "output").open("ab") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output, start_new_session=True)
    (folder / "pid").write_text(str(process.pid))
    while not get(address, "/health"):
        if process.poll() is not None:
            raise RuntimeError(f"gunicorn has ended: see {folder / 'output'}")
        time.sleep(0.05)


def get(address: str, path: str) -> bool:
    """Whether a replica answers this request."""
    host, port = address.split(":")
    with suppress(OSError), socket.create_connection((host, int(port)), timeout=30) as connection:
        connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return b" 200 " in connection.recv(100)
    return False


def _is_running(process: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


if __name__ == "__main__":
    directory, name, server_address = sys.argv[1:]
    began_s = time.time()
    stop(Path(directory, name))
    start(Path(directory, name), server_address)
    with Path(directory, "restarts").open("a") as restarts:
        print(name, began_s, time.time(), file=restarts)
