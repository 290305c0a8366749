"""The replayed rules take out the same servers at the same times as a real HAProxy, nginx and Envoy do.

Each program has the same web servers twice: with the rule, and without any. Both get the same load. The answers without
a rule are the recording, which `iace backtest --against` replays with the program's own configuration file.
"""

import http.client
import json
import re
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from controller.cli import main
from testbed.real import real_servers
from testbed.real.haproxy_server import HAProxyServer, WebServer
from testbed.real.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.proof, pytest.mark.xdist_group("punctual")]

SERVERS = [f"web{number}" for number in range(6)]
START_S = 1_772_524_800
ROW_S = 1.0  # the scrape interval
# Rows, and rounds in each, which send a request for each server. If they are late, the rules' times are longer.
BEFORE, FAULT, AFTER, ROUNDS = 1, 6, 3, 10
V3 = "type.googleapis.com/envoy.extensions.filters"


class Failing(WebServer):
    """Fails as `pattern` says, again and again, while `is_broken`; its health check passes."""

    def __init__(self, pattern):
        super().__init__()
        self.pattern, self.is_broken, self.errors = pattern, False, 0

    def work(self):
        self.requests += 1
        fails = self.is_broken and self.pattern[self.requests % len(self.pattern)] == "x"
        self.errors += fails
        return 500 if fails else 200


class HAProxy(HAProxyServer):
    def __init__(self, directory, webs, settings):
        lines = {
            name: {server: f"{web.address} {settings if name == 'ruled' else ''}" for server, web in own.items()}
            for name, own in webs.items()
        }
        super().__init__(directory, lines)
        self.config.write_text(self.config.read_text().replace("mode http", "mode http\n  balance roundrobin"))
        self.ports = [int(url.rpartition(":")[2]) for url in self.fronts.values()]

    def out(self):
        rows = [line.split(",") for line in self.ask("show stat -1 4 -1").splitlines()[1:]]
        return {row[1] for row in rows if row[0] == "ruled" and row[17].startswith("DOWN")}


class Envoy(real_servers.Daemon):
    def __init__(self, directory, webs, settings):
        super().__init__("envoy", directory, "/ready")
        self.ports = [real_servers.free_port() for _ in webs]
        self.config = directory / "envoy.json"
        self._servers = {web.address: server for server, web in webs["ruled"].items()}
        listeners, clusters = [], []
        for port, (name, own) in zip(self.ports, webs.items(), strict=True):
            routes = [{"match": {"prefix": "/"}, "route": {"cluster": name, "timeout": "60s"}}]
            manager = {
                "@type": f"{V3}.network.http_connection_manager.v3.HttpConnectionManager",
                "stat_prefix": name,
                "route_config": {"virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]},
                "http_filters": [{"name": "router", "typed_config": {"@type": f"{V3}.http.router.v3.Router"}}],
            }
            chains = [{"filters": [{"name": "http", "typed_config": manager}]}]
            listeners.append({**address(port), "filter_chains": chains, "enable_reuse_port": False})
            endpoints = [{"endpoint": address(web.address.rpartition(":")[2])} for web in own.values()]
            assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": endpoints}]}
            clusters.append({"name": name, "connect_timeout": "60s", "load_assignment": assignment})
        clusters[0]["outlier_detection"] = {"interval": "1s", "base_ejection_time": "2s", **settings}
        resources = {"listeners": listeners, "clusters": clusters}
        self.config.write_text(json.dumps({"admin": address(self.port), "static_resources": resources}))

    def command(self):
        program = Path(sys.executable).with_name("envoy")
        return [str(program), "-c", str(self.config), "--concurrency", "1", "--disable-hot-restart"]

    def out(self):
        lines = [line.split("::") for line in self.get("/clusters").splitlines() if "failed_outlier_check" in line]
        return {self._servers[line[1]] for line in lines}


class Nginx(real_servers.Nginx):
    def __init__(self, directory, webs, settings):
        super().__init__("nginx", directory, "/")
        self.ports, self.config = [real_servers.free_port() for _ in webs], directory / "nginx.conf"
        self._webs, self._settings, self._requests = webs, settings, []

    def http(self):
        lines = [f"server {{ listen 127.0.0.1:{self.port}; return 200; }}"]
        for port, (name, own) in zip(self.ports, self._webs.items(), strict=True):
            limits, failures = self._settings if name == "ruled" else ("max_fails=0", "off")
            lines += [f"upstream {name} {{", *(f"server {web.address} {limits};" for web in own.values()), "}"]
            lines += [f"server {{ listen 127.0.0.1:{port}; proxy_next_upstream {failures};"]
            lines += [f"location / {{ proxy_pass http://{name}; }} }}"]
        return "\n".join(lines)

    def out(self):
        """The servers that got no request in three rounds, as nginx does not show their state."""
        self._requests.append({server: web.requests for server, web in self._webs["ruled"].items()})
        now, before = self._requests[-1], self._requests[-4] if len(self._requests) > 3 else {}
        return {server for server in now if now[server] == before.get(server)}


def address(port):
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": int(port)}}}


def send(port):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().status


def drive(program, webs):
    """Send the load; returns the recording, the times at which each server was out, and the longest row's length."""
    lines, out_s, longest_s, began_s = ["time,node,requests,errors"], {}, 0.0, time.monotonic()
    now_s = 0.0
    for row in range(BEFORE + FAULT + AFTER):
        row_began_s = now_s
        for web in (web for own in webs.values() for web in own.values()):
            web.is_broken = BEFORE <= row < BEFORE + FAULT
        before = {server: (web.requests, web.errors) for server, web in webs["plain"].items()}
        for number in range(1, ROUNDS + 1):
            for port in program.ports * len(SERVERS):
                send(port)
            time.sleep(max(0.0, began_s + row_began_s + number * ROW_S / ROUNDS - time.monotonic()))
            earlier_s, now_s = now_s, time.monotonic() - began_s
            for server in program.out():
                out_s.setdefault(server, []).append((earlier_s, now_s))
        longest_s = max(longest_s, now_s - row_began_s)
        for server, web in webs["plain"].items():
            requests, errors = web.requests - before[server][0], web.errors - before[server][1]
            lines.append(f"{START_S + now_s:.3f},{server},{requests},{errors}")
    return "\n".join(lines), out_s, longest_s


ONE = {"always_eject_one_host": True}
NO_RUNS = {"enforcing_consecutive_5xx": 0, "max_ejection_percent": 50}
BY_RATE = {**NO_RUNS, "success_rate_request_volume": 2}
BY_SHARE = {
    **NO_RUNS,
    "enforcing_failure_percentage": 100,
    "failure_percentage_threshold": 60,
    "failure_percentage_request_volume": 2,
}
OBSERVE = "check observe layer7"


@pytest.mark.parametrize(
    ("kind", "settings", "patterns", "expected"),
    [
        pytest.param(HAProxy, f"{OBSERVE} error-limit 2 on-error mark-down", ["x"], 1, id="mark-down"),
        pytest.param(HAProxy, f"{OBSERVE} error-limit 1 fall 2", ["x"], 1, id="fail-check"),
        pytest.param(HAProxy, f"{OBSERVE} inter 500ms on-error mark-down error-limit 30", ["x"], 0, id="checks reset"),
        pytest.param(Nginx, ("max_fails=3 fail_timeout=2s", "http_500"), ["x"], 1, id="max_fails"),
        pytest.param(Nginx, ("max_fails=1", "error timeout"), ["x"], 0, id="status 500 is no failure"),
        pytest.param(Envoy, ONE, ["x"], 1, id="consecutive 5xx"),
        pytest.param(Envoy, {}, ["x"], 0, id="one of six is over 10 %"),
        pytest.param(Envoy, BY_RATE, ["x."], 1, id="success rate"),
        pytest.param(Envoy, BY_SHARE, ["xxx.", "x......"], 1, id="failure percentage"),
    ],
)
def test_the_replay_ejects_like_the_real_program(kind, settings, patterns, expected, tmp_path_factory, capsys):
    """The same servers are out, from the same time on and for as long, up to a few scrape intervals."""
    directory = tmp_path_factory.mktemp("r")
    with ExitStack() as stack:
        webs = {
            name: {
                server: stack.enter_context(Failing([*patterns, *"......"][number]))
                for number, server in enumerate(SERVERS)
            }
            for name in ("ruled", "plain")
        }
        program = stack.enter_context(kind(directory, webs, settings))
        until(lambda: all(send(port) == 200 for port in program.ports))
        recording, real, row_s = drive(program, webs)
    (directory / "plain.csv").write_text(recording, encoding="utf-8")
    # Only the backend with the rule is compared.
    text = re.sub(r"upstream plain \{[^}]*\}", "", program.config.read_text().partition("frontend plain")[0])
    text = json.dumps(json.loads(text)["static_resources"]["clusters"][0]) if kind is Envoy else text
    (directory / "own").write_text(text, encoding="utf-8")
    arguments = ["--from", directory / "plain.csv", "--as", "compare=peers", "--against", directory / "own"]
    assert main(["backtest", *map(str, arguments), "--format", "json"]) == 0
    (rule,) = [rule for rule in json.loads(capsys.readouterr().out)["against"]["rules"] if rule["origin"] == "yours"]
    replayed = {server["node"]: server for server in rule["servers"]}
    assert replayed.keys() == real.keys()
    assert len(real) == expected
    for server, times_s in real.items():
        assert replayed[server]["periods"][0][0] - START_S == pytest.approx(times_s[0][1], abs=2 * row_s)
        assert replayed[server]["out_s"] == pytest.approx(sum(end - start for start, end in times_s), abs=3 * row_s)
