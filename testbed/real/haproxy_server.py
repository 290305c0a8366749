"""A real HAProxy for tests, and small web servers to put behind it.

    with WebServer() as web, HAProxyServer(tmp_path / "haproxy", {"shop": {"s1": web.address}}) as haproxy:
        haproxy.ask("show servers state shop")

Everything listens on free loopback ports, keeps its files in the given directory, and is stopped by its process id.
"""

import http.server
import re
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from controller.balancers.haproxy.runtime_api import StatsSocket
from testbed.real import real_servers
from testbed.real.downloads import debian_files
from testbed.real.relays import ask_socket
from testbed.real.served import ServedHttp
from testbed.real.waiting import until

LAST_REQUESTS_S = 5.0  # for which a reloaded HAProxy may finish its requests
HANGING_S = 0.2  # for which the product really waits for a suspended HAProxy
_ask = StatsSocket.ask  # also after a test has replaced it

_CONFIG = """
global
  stats socket {socket} mode 600 level admin expose-fd listeners
  stats socket {readers} mode 600 level operator
  stats socket ipv4@127.0.0.1:{tcp_port} level admin
  {state_file}
defaults
  mode http
  balance roundrobin
  timeout connect 60s
  timeout client 60s
  timeout server 60s
  timeout check 60s
  {load_state}
frontend exporter
  bind 127.0.0.1:{port}
  http-request use-service prometheus-exporter if {{ path /metrics }}
"""


class HAProxyServer(real_servers.Daemon):
    """An HAProxy; `with` starts it, waits until it answers, and ends it.

    Args:
        directory: where its files go; short, since a socket's path has at most 107 bytes.
        backends: name of a backend to its servers, each a name with an address and further words of a `server` line,
            such as "127.0.0.1:8101 check inter 100 weight 100".
        keep_state: write a state file before each reload, and load it.

    Attributes:
        url: its Prometheus exporter, at "/metrics".
        socket: the `stats socket` with level admin.
        readers: another one, with level operator.
        tcp: a third one, "ipv4@host:port", with level admin.
        config: its configuration file, which a test may change before a reload.
        fronts: name of a backend to the URL at which clients reach it.
    """

    def __init__(self, directory: Path, backends: Mapping[str, Mapping[str, str]], *, keep_state: bool = False) -> None:
        super().__init__("haproxy", directory, "/metrics")
        self.socket = str(directory / "admin.sock")
        self.readers = str(directory / "readers.sock")
        tcp_port = real_servers.free_port()
        self.tcp = f"ipv4@127.0.0.1:{tcp_port}"
        self._state = directory / "state" if keep_state else None
        self.config = directory / "haproxy.cfg"
        text = _CONFIG.format(
            socket=self.socket,
            readers=self.readers,
            tcp_port=tcp_port,
            port=self.port,
            state_file=f"server-state-file {self._state}" if self._state else "",
            load_state="load-server-state-from-file global" if self._state else "",
        )
        self.fronts = {}
        for name, servers in backends.items():
            port = real_servers.free_port()
            self.fronts[name] = f"http://127.0.0.1:{port}"
            # As in many configurations, frontend and backend have the same name.
            text += f"frontend {name}\n  bind 127.0.0.1:{port}\n  default_backend {name}\n"
            text += f"backend {name}\n  option httpchk GET /health\n"
            text += "".join(f"  server {server} {line}\n" for server, line in servers.items())
        self.config.write_text(text)

    def program(self) -> list[str]:
        """The installed HAProxy."""
        return [real_servers.binary("haproxy")]

    def command(self) -> list[str]:
        """What starts it; while one is running the new process takes over its listening sockets, with all that wait."""
        successor = ["-x", self.socket, "-sf", str(self._process.pid)] if self._process else []
        return [*self.program(), "-db", "-f", str(self.config), *successor]

    def ask(self, command: str) -> str:
        """Send a command to its runtime API and return the answer."""
        return ask_socket(self.socket, f"{command}\n".encode()).decode().strip()

    @contextmanager
    def paused(self, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        """Suspend it: until the end of `with` it accepts connections but does not answer.

        Where the product would wait for it until a deadline, the monotonic clock is advanced to that deadline instead.
        So deadlines can be generous without making the test longer.
        """
        ask = StatsSocket.ask

        def ask_briefly(stats_socket: StatsSocket, command: str, ends_s: float) -> str:
            if stats_socket.address != self.socket:
                return ask(stats_socket, command, ends_s)
            try:
                return _ask(stats_socket, command, min(ends_s, time.monotonic() + HANGING_S))
            finally:
                monotonic, skipped_s = time.monotonic, max(0.0, ends_s - time.monotonic())
                monkeypatch.setattr(time, "monotonic", lambda: monotonic() + skipped_s)

        self._process.send_signal(signal.SIGSTOP)
        until(lambda: Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(") ")[2].startswith("T"))
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(StatsSocket, "ask", ask_briefly)
                yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def reload(self, state: str = "") -> None:
        """Read `config` again: a new process takes over, as in any reload, and the old one is ended.

        Args:
            state: what the state file holds, in place of the servers' state now.
        """
        if self._state:
            self._state.write_text((state or self.ask("show servers state")) + "\n")
        old = self._process
        self.start()
        deadline = time.monotonic() + real_servers.START_TIMEOUT_S
        while not self._has_taken_over():
            if time.monotonic() > deadline:
                raise RuntimeError(f"HAProxy was not reloaded: {(self.directory / 'output').read_text()[-2000:]}")
            time.sleep(0.02)
        try:
            old.wait(LAST_REQUESTS_S)
        except subprocess.TimeoutExpired:  # it waits for idle connections
            old.terminate()
            old.wait()

    def _has_taken_over(self) -> bool:
        try:
            return f"\nPid: {self._process.pid}\n" in self.ask("show info")
        except OSError:  # the old process has just closed its socket
            return False


class NewestHAProxyServer(HAProxyServer):
    """The newest HAProxy that Debian has in any suite, with the libraries that it was built for."""

    def program(self) -> list[str]:
        # Since 3.3, a frontend cannot have the name of a backend.
        self.config.write_text(re.sub(r"(?m)^frontend (?!to-)", "frontend to-", self.config.read_text()))
        files = debian_files("haproxy", ("unstable", "experimental"), ("haproxy",), dependencies="z?lib.*")
        (loader,) = files.glob("usr/lib/*/ld-linux-*")
        return [str(loader), "--library-path", str(loader.parent), str(files / "usr/sbin/haproxy")]


class WebServer(ServedHttp):
    """A small web server at `address` ("host:port"); `with` starts it.

    Attributes:
        healthy: whether GET /health is answered with 200 or with 503.
        status: what every other request is answered with.
        delay_s: how long that takes.
        requests: how many of those it has got.
    """

    def __init__(self) -> None:
        self.healthy, self.status, self.delay_s, self.requests = True, 200, 0.0, 0
        web = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                status = (200 if web.healthy else 503) if self.path == "/health" else web.work()
                self.send_response(status)
                self.send_header("Content-Length", "0")
                self.end_headers()

        super().__init__(Handler)

    def set_healthy(self, *, healthy: bool) -> None:
        """Answer all requests with 200 or with 503 from now on."""
        self.healthy, self.status = healthy, 200 if healthy else 503

    def work(self) -> int:
        """Take one request; its status."""
        self.requests += 1
        time.sleep(self.delay_s)
        return self.status


def gets_requests(web: WebServer, count: int, *urls: str) -> bool:
    """Whether a web server gets any of so many requests to each URL."""
    before = web.requests
    for url in urls * count:
        with suppress(urllib.error.HTTPError):  # no server is enabled
            urllib.request.urlopen(url).close()
    return web.requests > before
