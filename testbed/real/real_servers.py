"""Real servers for tests, as Debian packages them: InfluxDB, VictoriaMetrics, Prometheus, Alertmanager.

Each listens on a free loopback port, keeps its files in the given directory, and is stopped by its process id.
`stop` and `start` simulate an outage: the port and the data stay.
"""

import atexit
import http.server
import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections import deque
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import pytest

from testbed.real.child_process import find_program
from testbed.real.fleet_servers import reserve_port
from testbed.real.served import ServedHttp
from testbed.real.waiting import PATIENCE_S, until

START_TIMEOUT_S = 120.0
ANSWER_TIMEOUT_S = 60.0
RESERVED_MAX = 200
_reserved: deque[socket.socket] = deque()
atexit.register(lambda: [reserved.close() for reserved in _reserved])
STOP_TIMEOUT_S = 10.0

_INFLUXD = """
reporting-disabled = true
bind-address = "127.0.0.1:0"
[meta]
  dir = "{directory}/meta"
[data]
  dir = "{directory}/data"
  wal-dir = "{directory}/wal"
  query-log-enabled = false
[monitor]
  store-enabled = false
[http]
  bind-address = "127.0.0.1:{port}"
  log-enabled = false
  auth-enabled = {auth}
[logging]
  level = "error"
"""

_NGINX = """
{user}
daemon off;
worker_processes 1;
pid {directory}/nginx.pid;
error_log {directory}/error.log;
events {{ worker_connections 256; }}
http {{
  access_log off;
  client_body_temp_path {directory}/body;
  proxy_temp_path {directory}/proxy;
  fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi;
  scgi_temp_path {directory}/scgi;
{http}}}
"""


def free_port() -> int:
    """Return a loopback port that refuses connections until a server listens on it.

    A socket reserves it, so that no other process is assigned it before the server starts, or while it is stopped.
    """
    _reserved.append(reserve_port())
    if len(_reserved) > RESERVED_MAX:
        _reserved.popleft().close()
    return int(_reserved[-1].getsockname()[1])


class Daemon:
    """A server at `url`, ready once it answers there; `with` starts and ends it."""

    def __init__(self, name: str, directory: Path, ready_path: str) -> None:
        self.name = name
        self.directory = directory
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self._ready_url = f"{self.url}{ready_path}"
        self._process: subprocess.Popen[bytes] | None = None
        directory.mkdir(parents=True, exist_ok=True)

    def command(self) -> list[str]:
        """What starts it on `port`."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start it and wait until it answers."""
        with (self.directory / "output").open("ab") as output:
            self._process = subprocess.Popen(
                self.command(), stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.directory
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and self._process.poll() is None:
            if _answers(self._ready_url):
                return
            time.sleep(0.02)
        self.stop()
        raise RuntimeError(f"{self.name} did not start: {(self.directory / 'output').read_text()[-2000:]}")

    def stop(self) -> None:
        """End it, and wait for its end."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def get(self, path: str, **arguments: str) -> str:
        """The answer to a GET."""
        query = urllib.parse.urlencode(arguments)
        with urllib.request.urlopen(f"{self.url}{path}?{query}", timeout=ANSWER_TIMEOUT_S) as response:
            return response.read().decode()


class Nginx(Daemon):
    """An nginx; a subclass defines its `http` block."""

    def http(self) -> str:
        """The rest of the block, with a server on `port`."""
        raise NotImplementedError

    def command(self) -> list[str]:
        user = "user root root;" if os.geteuid() == 0 else ""  # its own user could not enter a private directory
        config = self.directory / "nginx.conf"
        config.write_text(_NGINX.format(user=user, directory=self.directory, http=self.http()))
        return [binary("nginx"), "-p", str(self.directory), "-c", str(config), "-e", str(self.directory / "error.log")]


class InfluxServer(Daemon):
    """InfluxDB 1.x; with `needs_login` it serves only users that it knows."""

    def __init__(self, directory: Path, *, needs_login: bool = False) -> None:
        super().__init__("influxd", directory, "/ping")
        self._auth = str(needs_login).lower()

    def command(self) -> list[str]:
        config = self.directory / "influxd.conf"
        config.write_text(_INFLUXD.format(directory=self.directory, port=self.port, auth=self._auth))
        return [binary("influxd"), "-config", str(config)]

    def deliver(self, data_directory: Path, database: str = "iace") -> None:
        """Send what a controller has left in its data directory, as its next start would.

        At its end it waits only briefly for the server.
        """
        from metrics.store.influx import InfluxStore, InfluxTarget  # noqa: PLC0415 - its client takes a while to import

        store = InfluxStore(InfluxTarget(self.url, database), data_directory / "influxdb", plant="", run="")
        until(lambda: not store.accounts().buffered)
        store.close()

    def query(self, statement: str, database: str = "", method: str = "GET") -> list[dict]:
        """The series that an InfluxQL statement gives, times in nanoseconds."""
        arguments = urllib.parse.urlencode({"q": statement, "db": database, "epoch": "ns"})
        request = urllib.request.Request(f"{self.url}/query?{arguments}", method=method)
        with urllib.request.urlopen(request, timeout=ANSWER_TIMEOUT_S) as response:
            (result,) = json.load(response)["results"]
        if "error" in result:
            raise RuntimeError(result["error"])
        return result.get("series", [])

    def create(self, database: str) -> str:
        """Create a database; its name."""
        self.query(f'CREATE DATABASE "{database}"', method="POST")
        return database


class VictoriaMetrics(Daemon):
    """VictoriaMetrics."""

    def __init__(self, directory: Path) -> None:
        super().__init__("victoria-metrics", directory, "/health")

    def command(self) -> list[str]:
        return [
            binary("victoria-metrics"),
            f"-storageDataPath={self.directory / 'data'}",
            f"-httpListenAddr=127.0.0.1:{self.port}",
            "-retentionPeriod=100y",
            "-search.latencyOffset=0s",
            "-search.disableCache",
            "-dedup.minScrapeInterval=1ms",
            "-memory.allowedBytes=512MiB",
        ]

    def flush(self) -> None:
        """Make everything that was written visible to queries."""
        self.get("/internal/force_flush")

    def counter(self, name: str) -> int:
        """Return the sum over a metric of the server, such as `vm_rows_invalid_total`."""
        lines = self.get("/metrics").splitlines()
        return sum(int(float(line.split()[-1])) for line in lines if line.startswith((f"{name} ", f"{name}{{")))

    def export(self, selector: str) -> list[dict]:
        """All series that match, each with `metric`, `values` and `timestamps` in milliseconds."""
        self.flush()
        return [json.loads(line) for line in self.get("/api/v1/export", **{"match[]": selector}).split("\n") if line]


WEBHOOKS = "http://127.0.0.1:9095"  # the placeholder in prometheus/alertmanager.yml


class Prometheus(Daemon):
    """Prometheus with a copy of a configuration folder.

    Args:
        directory: where its files go.
        config: a folder with prometheus.yml, rules and targets.
        targets: name of a file in targets/, without suffix, to the address that it names instead.
    """

    def __init__(self, directory: Path, config: Path, targets: dict[str, str]) -> None:
        super().__init__("prometheus", directory, "/-/ready")
        shutil.copytree(config, directory / "config")
        for name in ("iace", "alertmanager", "pushgateway"):
            listed = [{"targets": [targets[name]]}] if name in targets else []
            (directory / "config" / "targets" / f"{name}.yml").write_text(json.dumps(listed))

    def command(self) -> list[str]:
        return [
            binary("prometheus"),
            f"--config.file={self.directory / 'config' / 'prometheus.yml'}",
            f"--storage.tsdb.path={self.directory / 'data'}",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]

    def set_scrape_interval(self, interval: str) -> None:
        """Scrape all targets at another interval, such as "15s"; the configuration has to be JSON."""
        file = self.directory / "config" / "prometheus.yml"
        config = json.loads(file.read_text(encoding="utf-8"))
        config["global"]["scrape_interval"] = interval
        file.write_text(json.dumps(config), encoding="utf-8")
        assert self._process is not None
        self._process.send_signal(signal.SIGHUP)

    def query(self, expr: str) -> list[dict]:
        """The series that a PromQL expression gives now, each with `metric` and `value`."""
        return json.loads(self.get("/api/v1/query", query=expr))["data"]["result"]


class Alertmanager(Daemon):
    """Alertmanager.

    Args:
        directory: where its files go.
        config: its configuration.
        webhooks: where the webhooks of the configuration are instead.
    """

    def __init__(self, directory: Path, config: Path, webhooks: str = WEBHOOKS) -> None:
        super().__init__("prometheus-alertmanager", directory, "/-/ready")
        text = config.read_text(encoding="utf-8").replace(WEBHOOKS, webhooks)
        (directory / "alertmanager.yml").write_text(text, encoding="utf-8")

    def command(self) -> list[str]:
        return [
            binary("prometheus-alertmanager"),
            f"--config.file={self.directory / 'alertmanager.yml'}",
            f"--storage.path={self.directory / 'data'}",
            f"--web.listen-address=127.0.0.1:{self.port}",
            "--cluster.listen-address=",
        ]

    def alert(self, *alerts: dict[str, str]) -> None:
        """Report alerts, each by its labels, as firing."""
        body = json.dumps([{"labels": labels} for labels in alerts]).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self.url}/api/v2/alerts", data=body, headers=headers)
        with urllib.request.urlopen(request, timeout=ANSWER_TIMEOUT_S):
            pass

    def state(self, labels: dict[str, str]) -> str:
        """The state of the alert with those labels: unprocessed, active or suppressed."""
        alerts = json.loads(self.get("/api/v2/alerts"))
        (alert,) = [alert for alert in alerts if labels.items() <= alert["labels"].items()]
        return alert["status"]["state"]


class Pushgateway(Daemon):
    """Prometheus' Pushgateway."""

    def __init__(self, directory: Path) -> None:
        super().__init__("prometheus-pushgateway", directory, "/-/ready")

    def command(self) -> list[str]:
        return [binary("prometheus-pushgateway"), f"--web.listen-address=127.0.0.1:{self.port}"]

    def metrics(self) -> str:
        """The pushed metrics, as Prometheus would scrape them."""
        return self.get("/metrics")


class Webhook(ServedHttp):
    """A receiver of Alertmanager's notifications at `url`, kept in `received` with their path; `with` starts it."""

    def __init__(self) -> None:
        self.received: list[tuple[str, dict]] = []
        received = self.received

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                received.append((self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

        super().__init__(Handler)

    def alerts(self, name: str, path: str) -> list[dict]:
        """Return every alert of that name that was received at that path, in order."""
        return [
            alert
            for received_path, notification in list(self.received)
            for alert in notification["alerts"]
            if received_path == path and alert["labels"]["alertname"] == name
        ]


def need(*programs: str) -> None:
    """Skip the test, or in CI fail it, where one of these programs is not installed."""
    lacking = [program for program in programs if find_program(program) is None]
    if lacking and os.environ.get("CI") == "true":
        pytest.fail(f"CI needs {', '.join(lacking)}: add the package to .ci/packages or .ci/conda-packages")
    if lacking:
        pytest.skip(f"not installed: {', '.join(lacking)} (of Debian or conda-forge)")


def binary(program: str) -> str:
    """The path of a program that the test needs."""
    need(program)
    return str(find_program(program))


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=10) as response:
            return response.status < 300
    except OSError:
        return False


BINARIES = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
DATABASE = "iace"


class PostgresqlServer:
    """A server that is ready when `start` returns; `with` starts and ends it."""

    def __init__(self):
        self.directory, self.port = Path(tempfile.mkdtemp(prefix="iace-test-")), free_port()
        self._user = "postgres" if os.getuid() == 0 else pwd.getpwuid(os.getuid()).pw_name
        self.data = self.directory / "data"

    @property
    def url(self):
        return f"host=127.0.0.1 port={self.port} dbname={DATABASE} user=iace"

    def __enter__(self):
        if os.getuid() == 0:
            shutil.chown(self.directory, self._user)
        self._run("initdb", "-D", self.data, "-U", "iace", "--auth=trust", "--no-sync", "--encoding=UTF8", "--locale=C")
        self.start()
        self._run("createdb", "-h", "127.0.0.1", "-p", self.port, "-U", "iace", DATABASE)
        return self

    def __exit__(self, *_):
        self.halt()
        shutil.rmtree(self.directory)

    def start(self, *settings):
        """Start it, with settings such as "synchronous_standby_names=missing"."""
        options = ["listen_addresses=127.0.0.1", f"port={self.port}", "unix_socket_directories=", *settings]
        arguments = " ".join(f"-c {option}" for option in options)
        self._run("pg_ctl", "start", "-w", "-D", self.data, "-l", self.directory / "log", "-o", arguments)

    def halt(self, mode="immediate"):
        """Stop it, as a power cut does or another `mode` of pg_ctl."""
        self._run("pg_ctl", "stop", "-w", "-m", mode, "-D", self.data)

    def as_user(self):
        """Return the arguments for `subprocess` that select the user who may run servers."""
        return {"user": self._user, "group": self._user, "extra_groups": []} if os.getuid() == 0 else {}

    def _run(self, program, *arguments):
        command = [str(BINARIES[-1] / program), *map(str, arguments)]
        # Files, because the server inherits what pg_ctl writes to, and would keep a pipe open.
        with (self.directory / f"{program}.output").open("w+") as output:
            result = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd="/",
                check=False,
                timeout=PATIENCE_S,
                **self.as_user(),
            )
            output.seek(0)
            assert result.returncode == 0, f"{program}: {output.read()[-2000:]}"


class Pooler:
    """A PgBouncer in front of a server, which gives each transaction any connection; `with` starts and ends it."""

    def __init__(self, server):
        self.server, self.port = server, free_port()
        self.log = server.directory / "pooler.log"

    @property
    def url(self):
        return self.server.url.replace(f"port={self.server.port}", f"port={self.port}")

    def __enter__(self):
        settings = self.server.directory / "pooler.ini"
        settings.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.server.port} user=iace\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\nserver_login_retry = 1\nadmin_users = iace\n"
            "stats_period = 1\nlog_connections = 0\nlog_disconnections = 0\n"
        )
        settings.chmod(0o644)
        log = self.log.open("w")
        with log:
            self._process = subprocess.Popen(
                [find_program("pgbouncer"), settings], stdout=log, stderr=log, **self.server.as_user()
            )
        until(self._answers)
        return self

    def __exit__(self, *_):
        self._process.terminate()
        self._process.wait(PATIENCE_S)

    def _answers(self):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1):
            return True
        return False


@contextmanager
def small_disk(directory, size):
    """Mount a file system of this size, such as "64m"; skip the test if mounting is not permitted."""
    directory.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory], capture_output=True, text=True, check=False
    )
    if mounted.returncode:
        pytest.skip(f"no file system can be mounted here: {mounted.stderr.strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def fill(directory):
    """Use all free space; returns the file that occupies it."""
    path = directory / "taken"
    with path.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            return path


def without_root_privileges():
    """Drop root's privileges in the child process before its program starts; does nothing for other users."""
    if os.geteuid() == 0:
        import ctypes  # noqa: PLC0415 - in the child only

        drop_bounding, may_override, may_read = 24, 1, 2
        for capability in (may_override, may_read):
            ctypes.CDLL(None).prctl(drop_bounding, capability, 0, 0, 0)


MEMORY = "/dev/shm"  # noqa: S108 - each test gets its own directory below it
ROOM_BYTES = 4 << 30


def use_memory():
    """Have this process and those that it starts keep temporary files there; a given TMPDIR is left alone."""
    if "TMPDIR" not in os.environ and _is_suited(MEMORY):
        os.environ["TMPDIR"] = tempfile.tempdir = MEMORY


def _is_suited(directory):
    try:
        status = os.statvfs(directory)
    except OSError:  # only Linux has it
        return False
    runs_programs = not status.f_flag & os.ST_NOEXEC  # tests write some
    return runs_programs and status.f_bavail * status.f_frsize >= ROOM_BYTES and os.access(directory, os.W_OK)
