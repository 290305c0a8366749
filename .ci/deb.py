"""Does the Debian package install, watch a HAProxy, upgrade and go, in a clean root directory?

The root directory is a copy of this machine's, in memory, with its own processes and network; nothing outside changes.
It needs root, Debian's haproxy, and `make deb` before.
"""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
INSIDE = "--inside"
CONFIG, DATA, PROGRAM = Path("/etc/iace/iace.toml"), Path("/var/lib/iace"), Path("/opt/iace/bin/iace")
TIMER = Path("/etc/systemd/system/timers.target.wants/iace-release.timer")
STATUS_S = 60.0  # within which every backend shows
_HAPROXY = """\
global
  stats socket /run/haproxy/admin.sock mode 660 group haproxy level admin
defaults
  mode http
  timeout connect 1s
  timeout client 5s
  timeout server 5s
frontend servers
  bind 127.0.0.1:9001-9003
  http-request return status 200
frontend clients
  bind 127.0.0.1:9000
  use_backend api if { path /api }
  default_backend shop
"""


def main() -> int:
    """Enter the copy, and run the checks there."""
    if INSIDE in sys.argv:
        check(Path(sys.argv[-1]))
        return 0
    if subprocess.run(["/usr/bin/unshare", "--mount", "--net", "true"], capture_output=True, check=False).returncode:
        print("deb: not checked, as no root directory can be mounted here")
        return 0
    package = max((ROOT / "dist").glob("iace_*.deb"), key=lambda path: path.stat().st_mtime)
    with tempfile.TemporaryDirectory(prefix="iace-root-") as directory:
        # tmpfs holds condition changes; the processes inside end with the first one.
        script = f"""
        set -e
        mount -t tmpfs none {directory}
        mkdir {directory}/changes {directory}/work {directory}/root
        mount -t overlay none -o lowerdir=/,upperdir={directory}/changes,workdir={directory}/work {directory}/root
        mount -t proc none {directory}/root/proc
        mount --rbind /dev {directory}/root/dev
        mount -t tmpfs none {directory}/root/run
        cp {package} {directory}/root/package.deb
        ip link set lo up
        exec chroot {directory}/root {sys.executable} {Path(__file__).resolve()} {INSIDE} /package.deb
        """
        private = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")
        return subprocess.run([*private, "sh", "-c", script], check=False).returncode


def check(package: Path) -> None:
    """Install an older package, watch a HAProxy with it, upgrade, and remove it."""
    _install(_older(package))
    require("haproxy" in _output("id", "-nG", "iace"), "the user iace is in the group haproxy")
    require(TIMER.is_symlink(), "the timer that readmits servers after IACE's end is enabled")
    authorities = "import os, ssl; print(os.path.realpath(ssl.get_default_verify_paths().cafile))"
    require(_output("/opt/iace/bin/python", "-c", authorities).startswith("/etc/ssl/"), "it trusts the machine's CAs")
    with contextlib.ExitStack() as stack:
        _start_haproxy(stack)
        service = _start_service(stack)
        until(lambda: "shop" in _output("iace", "status"), "iace status shows the backends", STATUS_S)
        print(_output("iace", "status"))
        token = _output(*_as_service(), "iace", "token", "create", "test", "--role", "operator").strip()
        isolate = ("env", f"IACE_TOKEN={token}", "iace", "isolate", "shop/s1", "--for", "10s")

        def is_drained() -> bool:  # it refuses while it is starting
            _output(*isolate)
            return _is_drained()

        until(is_drained, "a server can be drained", 60.0)
        service.kill()
        release = (*_as_service(), *_command("iace-release.service"))
        until(lambda: _output(*release) and not _is_drained(), "the timer's service readmits it after kill -9", 120.0)
    CONFIG.write_text(CONFIG.read_text(encoding="utf-8").replace('"observe"', '"approve"'), encoding="utf-8")
    journal = DATA / ".iace/govern/journal.db"
    require(journal.exists(), "it has a journal")
    _install(package)
    require('"approve"' in CONFIG.read_text(encoding="utf-8"), "an upgrade keeps the settings")
    require(journal.exists(), "an upgrade keeps the journal")
    require(_output("iace", "config", "check") != "", "the new version reads them")
    _run("dpkg", "--remove", "iace")
    require(journal.exists() and CONFIG.exists() and not PROGRAM.exists(), "the data outlives the program")
    _run("dpkg", "--purge", "iace")
    require(not DATA.exists() and not CONFIG.exists() and not TIMER.is_symlink(), "nothing outlives a purge")


def require(holds: object, condition: str) -> None:
    """Say that this holds, or end."""
    if not holds:
        raise SystemExit(f"deb: not so: {condition}")
    print(f"deb: {condition}", flush=True)


def until(holds: Callable[[], object], condition: str, seconds: float) -> None:
    """Wait for it."""
    ends_s = time.monotonic() + seconds
    while not holds() and time.monotonic() < ends_s:
        time.sleep(1.0)
    require(holds(), condition)


def _older(package: Path) -> Path:
    """The same package with a lower version."""
    tree = package.with_name("older")
    _run("dpkg-deb", "--raw-extract", package, tree)
    control = tree / "DEBIAN/control"
    lines = control.read_text(encoding="utf-8").splitlines()
    lines = ["Version: 0.1" if line.startswith("Version:") else line for line in lines]
    control.write_text("\n".join(lines) + "\n", encoding="utf-8")
    _run("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, package.with_name("older.deb"))
    shutil.rmtree(tree)
    return package.with_name("older.deb")


def _install(package: Path) -> None:
    _run("apt-get", "install", "--yes", "--no-install-recommends", "--allow-downgrades", package)


def _start_haproxy(stack: contextlib.ExitStack) -> None:
    """Start HAProxy as Debian has it, with two backends and clients."""
    Path("/run/haproxy").mkdir()
    config = Path("/run/haproxy/test.cfg")
    text = _HAPROXY
    for backend in ("shop", "api"):
        servers = "".join(f"  server s{number} 127.0.0.1:900{number} check\n" for number in (1, 2, 3))
        text += f"backend {backend}\n{servers}"
    config.write_text(text, encoding="utf-8")
    stack.enter_context(_running("haproxy", "-db", "-f", str(config)))
    clients = "import time, urllib.request as u\nwhile 1: u.urlopen('http://127.0.0.1:9000/').read(); time.sleep(0.05)"
    until(_answers, "HAProxy answers", 10.0)
    stack.enter_context(_running(sys.executable, "-c", clients))


def _answers() -> bool:
    try:
        with urllib.request.urlopen("http://127.0.0.1:9000/", timeout=1) as answer:
            return bool(answer.status)
    except OSError:
        return False


def _is_drained() -> bool:
    """Whether HAProxy sends shop/s1 no requests."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect("/run/haproxy/admin.sock")
        connection.sendall(b"show servers state shop\n")
        answer = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
    state = next(line.split() for line in answer.splitlines() if " s1 " in line)
    return state[7] == "0"  # srv_uweight


def _start_service(stack: contextlib.ExitStack) -> subprocess.Popen[bytes]:
    """Start what the unit starts, as its user: there is no systemd here."""
    DATA.mkdir(mode=0o750)
    shutil.chown(DATA, "iace", "iace")
    return stack.enter_context(_running(*_as_service(), *_command("iace.service"), directory=DATA))


def _command(unit: str) -> list[str]:
    """The command that a unit starts."""
    text = Path("/lib/systemd/system", unit).read_text(encoding="utf-8")
    return next(line.partition("=")[2] for line in text.splitlines() if line.startswith("ExecStart=")).split()


def _as_service() -> tuple[str, ...]:
    """Runs a command as the service's user, in its directory."""
    return "setpriv", "--reuid=iace", "--regid=iace", "--init-groups", "env", "--chdir", str(DATA)


@contextlib.contextmanager
def _running(*command: str, directory: Path = Path("/")) -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(command, cwd=directory)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def _run(*command: str | Path) -> None:
    finished = subprocess.run(command, text=True, capture_output=True, check=False, env=_environment())
    if finished.returncode:
        raise SystemExit(f"deb: {' '.join(map(str, command))} failed:\n{finished.stdout}{finished.stderr}")


def _output(*command: str) -> str:
    return subprocess.run(command, text=True, capture_output=True, check=False, env=_environment()).stdout


def _environment() -> dict[str, str]:
    return {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive", "HOME": os.environ["HOME"]}


if __name__ == "__main__":
    sys.exit(main())
