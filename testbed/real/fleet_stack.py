"""Runs fleets of web servers behind a real HAProxy, with a real Prometheus or VictoriaMetrics and with clients.

    with FleetStack(tmp_path, {"shop": ""}) as stack:
        stack.suffer(SLOW, "shop", "s3")
        config = stack.write_config("shop", tmp_path / "iace.toml")

Everything listens on free loopback ports and has a time limit. Processes are stopped by their ids, also after an
exception and after Ctrl-C.
"""

import contextlib
import json
import socket
import sys
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

from testbed.real.child_process import START_TIMEOUT_S, ChildProcess, answers, find_program
from testbed.real.fleet_load import Outcomes, read_outcomes
from testbed.real.fleet_servers import Fault, reserve_port

HERE = Path(__file__).parent
PACKAGES = {"haproxy": "haproxy", "prometheus": "prometheus", "timeout": "coreutils"}
CLEANUP_S = 30.0  # after the clients the rest has so long to be ended
REPLY_TIMEOUT_S = 60.0
SCRAPES_MIN = 3  # of every server, before a stack counts as started
KEEPS_STATE = "\n  load-server-state-from-file global"
PROMETHEUS = (
    "prometheus",
    "--config.file=prometheus.yml",
    "--storage.tsdb.path=data",
    "--log.level=warn",
    "--web.listen-address={address}",
)
VICTORIA_METRICS = (
    "victoria-metrics",
    "-promscrape.config=prometheus.yml",
    "-storageDataPath=data",
    "-loggerLevel=WARN",
    "-memory.allowedBytes=256MiB",
    "-httpListenAddr={address}",
)


def missing_packages(*, watched: bool = True) -> str:
    """The missing Debian packages; "" if all are installed. Prometheus is only needed for `watched` servers."""
    needed = {program: package for program, package in PACKAGES.items() if watched or program != "prometheus"}
    return ", ".join(package for program, package in needed.items() if find_program(program) is None)


class FleetStack:
    """Equal fleets side by side; `with` starts them, waits until all answer, and ends them.

    Args:
        directory: where their files go; short, since the path of HAProxy's socket has at most 107 bytes.
        fleets: name of each to HAProxy's options besides health checks, such as "observe layer7 on-error mark-down";
            `KEEPS_STATE` makes it keep the servers' states over a reload. The name is that of HAProxy's backend and of
            Prometheus' job as well.
        servers: how many each has; they are called s1, s2 and so on.
        rate: requests a second that each gets.
        rates: those of fleets that get another number of them.
        seconds: how long clients go on at the most; all of it is gone `CLEANUP_S` later, whatever happens.
        watched: by a Prometheus.
        scraper: the command of this Prometheus, or of a VictoriaMetrics in its place.

    Attributes:
        prometheus: its process, which can be stopped and restarted.
        prometheus_url: where it answers.
        haproxy: its process, likewise.
        socket: the path of its `stats socket`, level admin.
        fronts: name of a fleet to the address at which clients reach it.
        addresses: name of a fleet to its servers, each with its address.
        seconds: how long it lives at the most.
    """

    def __init__(
        self,
        directory: Path,
        fleets: Mapping[str, str],
        *,
        servers: int = 10,
        rate: float = 60.0,
        rates: Mapping[str, float] | None = None,
        seconds: float = 600,
        watched: bool = True,
        scraper: Sequence[str] = PROMETHEUS,
    ) -> None:
        lifetime_s = self.seconds = seconds + CLEANUP_S
        self._directory = directory
        self._fleets = fleets
        self._watched = watched
        self._running = contextlib.ExitStack()
        self._control = self._keep_port()
        self._exporter = f"127.0.0.1:{self._keep_port()}"
        self._record = directory / "load" / "outcomes"
        self.fronts = {fleet: f"127.0.0.1:{self._keep_port()}" for fleet in fleets}
        self.addresses: dict[str, dict[str, str]] = {}
        self.socket = str(directory / "haproxy" / "admin.sock")
        prometheus_address = f"127.0.0.1:{self._keep_port()}"
        self.prometheus_url = f"http://{prometheus_address}"
        sizes = [f"{fleet}={servers}" for fleet in fleets]
        rates = {**dict.fromkeys(fleets, rate), **(rates or {})}
        fronts = [f"{fleet}={address}={rates[fleet]}" for fleet, address in self.fronts.items()]
        self._servers = ChildProcess(
            [
                sys.executable,
                str(HERE / "fleet_servers.py"),
                "--port",
                str(self._control),
                "--seconds",
                f"{lifetime_s}",
                *sizes,
            ],
            directory / "servers",
            self._reads_addresses,
            lifetime_s,
        )
        self.haproxy = self._new_haproxy(lambda: answers(f"http://{self._exporter}/metrics"))
        self.prometheus = ChildProcess(
            [
                find_program(scraper[0]) or scraper[0],
                *(word.format(address=prometheus_address) for word in scraper[1:]),
            ],
            directory / "prometheus",
            lambda: answers(f"{self.prometheus_url}/-/ready"),
            lifetime_s,
        )
        options = ["--seconds", f"{seconds}", "--record", str(self._record)]
        self._load = ChildProcess(
            [sys.executable, str(HERE / "fleet_load.py"), *options, *fronts],
            directory / "load",
            lambda: (
                self._record.exists()
                and all(len(self.outcomes(fleet)) for fleet in fleets)
                and (not watched or self._is_scraped(len(fleets) * servers))
            ),
            lifetime_s,
        )

    def __enter__(self) -> Self:
        with self._running:
            if missing := missing_packages(watched=self._watched):
                raise RuntimeError(f"not installed: {missing} (Debian packages)")
            self.start(self._servers)
            fleets = [
                Backend(name, self.fronts[name], more, self.addresses[name]) for name, more in self._fleets.items()
            ]
            (self._directory / "haproxy" / "haproxy.cfg").write_text(
                haproxy_config(self._directory / "haproxy", self._exporter, fleets), encoding="utf-8"
            )
            self.start(self.haproxy)
            if self._watched:
                (self._directory / "prometheus" / "prometheus.yml").write_text(
                    prometheus_config(self.addresses, self._exporter), encoding="utf-8"
                )
                self.start(self.prometheus)
            self.start(self._load)
            self._running = self._running.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    def start(self, process: ChildProcess, timeout_s: float = START_TIMEOUT_S) -> None:
        """Start a program that ends with the stack, before those that were started earlier.

        Raises:
            RuntimeError: it does not answer in time; with the end of its output.
        """
        self._running.callback(process.stop)  # first, as it may be interrupted while it starts
        process.start(timeout_s)

    def suffer(self, fault: Fault, fleet: str | None = None, server: str | None = None) -> None:
        """Inject a fault into a server, a whole fleet, or all of them; it is active when this returns."""
        for name in [fleet] if fleet else self._fleets:
            self._order({"fleet": name, "server": server, "fault": asdict(fault)})

    def outcomes(self, fleet: str) -> Outcomes:
        """The results of its clients so far."""
        return read_outcomes(self._record, fleet)

    def ask_haproxy(self, command: str) -> str:
        """Send a command to HAProxy's runtime API and return its answer."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(REPLY_TIMEOUT_S)
            connection.connect(self.socket)
            connection.sendall(f"{command}\n".encode())
            return b"".join(iter(lambda: connection.recv(65536), b"")).decode().strip()

    def reload_haproxy(self) -> None:
        """Reload HAProxy, after saving the state of its servers for fleets that load it."""
        (self._directory / "haproxy" / "state").write_text(f"{self.ask_haproxy('show servers state')}\n", "utf-8")
        old, old_pid = self.haproxy, self._haproxy_pid()
        self.haproxy = self._new_haproxy(lambda: self._haproxy_pid() not in ("", old_pid), "-sf", old_pid)
        self.start(self.haproxy)
        old.stop()  # it would wait for idle connections

    def servers_out(self, fleet: str) -> frozenset[str]:
        """The servers to which HAProxy sends no clients, for whatever reason."""
        return frozenset(
            server["srv_name"]
            for server in self._server_states(fleet)
            if server["srv_admin_state"] != "0" or "0" in (server["srv_op_state"], server["srv_uweight"])
        )

    def kept_out(self, fleet: str) -> dict[str, str]:
        """The servers that a command keeps out of service: "maint", or "drain" by that state or a weight of 0."""
        return {
            server["srv_name"]: "maint" if server["srv_admin_state"] == "1" else "drain"
            for server in self._server_states(fleet)
            if server["srv_admin_state"] != "0" or server["srv_uweight"] == "0"
        }

    def query(self, expression: str) -> list[dict]:
        """The series that a PromQL expression gives now, each with `metric` and `value`."""
        # VictoriaMetrics hides the latest 30 s without the last two.
        parameters = urllib.parse.urlencode({"query": expression, "nocache": 1, "latency_offset": "1ms"})
        url = f"{self.prometheus_url}/api/v1/query?{parameters}"
        with urllib.request.urlopen(url, timeout=REPLY_TIMEOUT_S) as response:
            return json.load(response)["data"]["result"]

    def write_config(
        self, fleet: str, path: Path, more: str = "", *, socket: str | None = None, watched: bool = True
    ) -> Path:
        """Write a configuration with which IACE governs this fleet.

        Args:
            fleet: its name.
            path: of the file.
            more: further tables of it, in TOML.
            socket: where IACE reaches HAProxy, if not at its own socket.
            watched: by Prometheus, if there is one; otherwise IACE has HAProxy alone.
        """
        text = iace_config(fleet, self.prometheus_url if self._watched and watched else None, socket or self.socket)
        path.write_text(f"{text}\n{more}\n" if more else text, encoding="utf-8")
        return path

    def _new_haproxy(self, ready: Callable[[], bool], *options: str) -> ChildProcess:
        command = [find_program("haproxy") or "haproxy", "-db", "-f", "haproxy.cfg", *options]
        return ChildProcess(command, self._directory / "haproxy", ready, self.seconds)

    def _haproxy_pid(self) -> str:
        """The process that answers at the socket, or "" if none does, as during a reload."""
        try:
            answer = self.ask_haproxy("show info")
        except OSError:
            return ""
        return next((line.split()[1] for line in answer.splitlines() if line.startswith("Pid:")), "")

    def _server_states(self, fleet: str) -> list[dict[str, str]]:
        _, names, *rows = self.ask_haproxy(f"show servers state {fleet}").splitlines()
        return [dict(zip(names.lstrip("# ").split(), row.split(), strict=False)) for row in rows]

    def _keep_port(self) -> int:
        """Reserve a free port until the end, also while its program is stopped."""
        return self._running.enter_context(reserve_port()).getsockname()[1]

    @property
    def control_port(self) -> int:
        """Where the servers take orders, see `fleet_servers.py`."""
        return self._control

    def _order(self, order: Mapping[str, object]) -> dict[str, dict[str, str]]:
        with socket.create_connection(("127.0.0.1", self._control), REPLY_TIMEOUT_S) as connection:
            connection.sendall(json.dumps(order).encode() + b"\n")
            with connection.makefile() as replies:
                return json.loads(replies.readline())

    def _is_scraped(self, servers: int) -> bool:
        """Whether Prometheus has enough samples for a rate of all servers, from themselves and from HAProxy."""
        return all(
            len(self.query(f"count by ({label}) (count_over_time({metric}[1m]) >= {SCRAPES_MIN})")) == servers
            for metric, label in (
                ("http_request_duration_seconds_count", "instance"),
                ("haproxy_server_sessions_total", "proxy, server"),
            )
        )

    def _reads_addresses(self) -> bool:
        try:
            self.addresses = self._order({})
        except OSError:
            return False
        return True


SCRAPE_S = 1

_HAPROXY = """\
global
  stats socket {directory}/admin.sock mode 600 level admin
  server-state-file {directory}/state
  maxconn 2000
  nbthread 1
defaults
  mode http
  timeout connect 1s
  timeout client 10s
  timeout server 2s
  timeout check 10s
  option redispatch
frontend exporter
  bind {exporter}
  http-request use-service prometheus-exporter if {{ path /metrics }}
"""
_HAPROXY_FLEET = """\
frontend to-{fleet}
  bind {front}
  default_backend {fleet}
backend {fleet}
  balance roundrobin
  option httpchk GET /health
  default-server check inter 2s fall 3 rise 2 weight 100 {checks}
"""
_IACE_ALONE = """\
[plant]
kind = "fleet"

[fleet.actuator]
kind = "haproxy"
sockets = ["{socket}"]
backends = ["{fleet}"]
"""
_IACE = """\
[plant]
kind = "fleet"
url = "{prometheus}"

[fleet]
group = ["proxy"]

[fleet.signals.errors]
bad = 'haproxy_server_http_responses_total{{proxy="{fleet}",code="5xx"}}'
of = 'haproxy_server_http_responses_total{{proxy="{fleet}"}}'

# A request that a server never answers is in no count of its answers.
[fleet.signals.unanswered]
bad = 'haproxy_server_response_errors_total{{proxy="{fleet}"}}'
of = 'haproxy_server_sessions_total{{proxy="{fleet}"}}'

[fleet.signals.slow]
histogram = 'http_request_duration_seconds{{job="{fleet}"}}'

[fleet.actuator]
kind = "haproxy"
sockets = ["{socket}"]
backend = "{fleet}"
"""


@dataclass(frozen=True, slots=True)
class Backend:
    """A fleet's backend in HAProxy.

    Attributes:
        name: of the backend.
        front: the address at which clients reach it.
        more: further words for each server, after which lines of the backend may follow.
        servers: name of each to its address.
    """

    name: str
    front: str
    more: str
    servers: Mapping[str, str]


def haproxy_config(directory: Path, exporter: str, backends: Iterable[Backend]) -> str:
    """HAProxy's configuration: socket and state file in `directory`, metrics at the address `exporter`."""
    text = _HAPROXY.format(directory=directory, exporter=exporter)
    for backend in backends:
        text += _HAPROXY_FLEET.format(fleet=backend.name, front=backend.front, checks=backend.more)
        text += "".join(f"  server {name} {address}\n" for name, address in backend.servers.items())
    return text


def prometheus_config(addresses: Mapping[str, Mapping[str, str]], exporter: str) -> str:
    """The configuration of Prometheus, with a job for each fleet and one for HAProxy."""
    jobs = {**{fleet: list(servers.values()) for fleet, servers in addresses.items()}, "haproxy": [exporter]}
    config = {
        "global": {"scrape_interval": f"{SCRAPE_S}s", "scrape_timeout": "900ms"},
        "scrape_configs": [{"job_name": job, "static_configs": [{"targets": at}]} for job, at in jobs.items()],
    }
    return json.dumps(config, indent=2)  # every JSON document is YAML


def iace_config(fleet: str, prometheus: str | None, socket: str) -> str:
    """The configuration of IACE for this fleet, with HAProxy at this socket, and Prometheus at this URL if any."""
    return (_IACE if prometheus else _IACE_ALONE).format(prometheus=prometheus, socket=socket, fleet=fleet)
