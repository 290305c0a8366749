"""Configures the real balancers of `bench_rivals.py`, and the IACE beside each.

A tuned balancer prefers servers that answer soon, tries a failed GET up to three times, and pauses servers that
fail. None repeats a POST. It has the same settings with IACE and without it.
"""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from testbed.real.child_process import ChildProcess
from testbed.real.envoy_stage import TYPES, EnvoyServer, endpoints, file_cluster
from testbed.real.fleet_governor import iace_environment
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.nginx_stage import NginxServer
from testbed.real.real_servers import Daemon
from testbed.real.rivals_traffic import TRIES_MAX, Service
from testbed.real.traefik_stage import TraefikServer

TIMEOUT_S = 5  # of a try
FAILURES_MAX, PAUSE_S = 3, 10  # of the passive checks of nginx and Traefik
COUNTERS_WARM_UP_S = 70.0  # IACE learns the usual response times from counters in a minute
LOG_WARM_UP_S, WARM_UP_S = 25.0, 5.0


class Balancer(NamedTuple):
    """A balancer that has not been started, with the arguments by which `iace govern` finds it."""

    daemon: Daemon
    arguments: Sequence[str]


@dataclass(frozen=True, slots=True)
class Setup:
    """A column of the table.

    Attributes:
        configure: writes the configuration into a directory, and sets the `front` of each service.
        has_counters: whether IACE reads its counters. Such a balancer also changes one service without touching the
            others, so one process serves several rows. A reload of nginx or Traefik would reset them all.
        is_governed: whether IACE runs beside it.
    """

    configure: Callable[[Path, Sequence[Service]], Balancer]
    has_counters: bool
    is_governed: bool

    @property
    def warm_up_s(self) -> float:
        """For how long it gets requests before the fault."""
        if not self.has_counters:  # also alone, since nginx and Traefik remember response times
            return LOG_WARM_UP_S
        return COUNTERS_WARM_UP_S if self.is_governed else WARM_UP_S


def iace_beside(balancer: Balancer, seconds: float) -> ChildProcess:
    """An `iace govern` with default settings in the folder `iace` of the balancer, and with a low priority."""
    command = ["nice", sys.executable, "-m", "controller", "govern", "--no-api", "--data-dir=data", *balancer.arguments]
    output = balancer.daemon.directory / "iace" / "output"
    return ChildProcess(
        command, output.parent, lambda: "connected" in output.read_text(), seconds, iace_environment({})
    )


def journal_of(balancer: Balancer) -> Path:
    """The journal of `iace_beside`."""
    return balancer.daemon.directory / "iace" / "data" / "govern" / "journal.db"


def _haproxy(directory: Path, services: Sequence[Service], settings: str = "balance roundrobin") -> Balancer:
    backends = {
        service.name: {address.replace(":", "-"): f"{address} weight 100 check" for address in service.addresses}
        for service in services
    }
    haproxy = HAProxyServer(directory, backends)
    common = f"  timeout server {TIMEOUT_S}s\n  http-reuse always\n  option httpchk"
    text = haproxy.config.read_text().replace("  option httpchk", f"  {settings}\n{common}")
    haproxy.config.write_text(text.replace("\nglobal\n", "\nglobal\n  nbthread 1\n  maxconn 4000\n"))
    for service in services:
        service.front = _port(haproxy.fronts[service.name])
    return Balancer(haproxy, [f"--haproxy={haproxy.socket}"])


BEST_HAPROXY = (
    "balance leastconn",
    f"retries {TRIES_MAX - 1}",
    "retry-on all-retryable-errors",
    "option redispatch 1",
    "http-request disable-l7-retry if METH_POST",
    "default-server observe layer7 error-limit 10 on-error mark-down",
)


def _best_haproxy(directory: Path, services: Sequence[Service]) -> Balancer:
    return _haproxy(directory, services, "\n  ".join(BEST_HAPROXY))


_NGINX = """\
upstream shop {{
  zone shop 128k;
  least_time header inflight;
{servers}  keepalive 32;
}}
proxy_http_version 1.1;
proxy_set_header Connection "";
proxy_read_timeout {timeout_s}s;
proxy_next_upstream error timeout http_500;
proxy_next_upstream_tries {tries};
keepalive_min_timeout 2s;
"""


def _best_nginx(directory: Path, services: Sequence[Service]) -> Balancer:
    (service,) = services
    lines = (f"  server {address} max_fails={FAILURES_MAX} fail_timeout={PAUSE_S}s;\n" for address in service.addresses)
    text = _NGINX.format(servers="".join(lines), timeout_s=TIMEOUT_S, tries=TRIES_MAX)
    nginx = NginxServer(directory, text, build="conda-forge")
    service.front = nginx.port
    return Balancer(nginx, [f"--nginx={nginx.config}"])


def _best_envoy(directory: Path, services: Sequence[Service]) -> Balancer:
    envoy = EnvoyServer(directory)
    outliers = {"max_ejection_percent": 30, "success_rate_request_volume": 50}
    predicate = {"@type": f"{TYPES}.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"}
    envoy.clusters = []
    envoy.route = {
        "retry_policy": {
            "retry_on": "5xx",
            "num_retries": TRIES_MAX - 1,
            "per_try_timeout": f"{TIMEOUT_S}s",
            "retriable_request_headers": [{"name": ":method", "string_match": {"exact": "GET"}}],
            "retry_host_predicate": [{"name": "other_server", "typed_config": predicate}],
        }
    }
    for service in services:
        file = directory / f"{service.name}.json"
        servers = endpoints(service.addresses, cluster=service.name, zones=True, load_balancing_weight=100)
        file.write_text(json.dumps(servers, indent=2))
        envoy.clusters.append(file_cluster(service.name, file, lb_policy="LEAST_REQUEST", outlier_detection=outliers))
        service.front = _port(envoy.front)
    return Balancer(envoy, [f"--envoy={envoy.url}"])


_TRAEFIK = """\
http:
  routers:
    shop: {{rule: PathPrefix(`/`), service: shop, entryPoints: [web], middlewares: [again]}}
  middlewares:
    again:
      retry: {{attempts: {tries}, status: ["500-599"]}}
  serversTransports:
    patient:
      forwardingTimeouts: {{responseHeaderTimeout: {timeout_s}s}}
  services:
    shop:
      loadBalancer:
        strategy: leasttime
        serversTransport: patient
        passiveHealthCheck: {{maxFailedAttempts: {failures}, failureWindow: {pause_s}s}}
        servers:
{servers}"""
_TRAEFIK_FOR_IACE = """\
[plant]
kind = "fleet"
[fleet.log]
sources = ["{log}"]
[fleet.actuator]
kind = "traefik"
api = "{api}"
file = "{file}"
service = "shop"
"""


class _LoggingTraefik(TraefikServer):
    def command(self) -> list[str]:
        log = [f"--accessLog.filePath={self.directory / 'access.log'}", "--accessLog.format=json"]
        return ["env", "GOMAXPROCS=1", "GOGC=400", *super().command(), *log]  # one thread, like the others


def _best_traefik(directory: Path, services: Sequence[Service]) -> Balancer:
    (service,), traefik = services, _LoggingTraefik(directory)
    servers = "".join(f"          - url: http://{address}\n" for address in service.addresses)
    traefik.file.write_text(
        _TRAEFIK.format(servers=servers, tries=TRIES_MAX, timeout_s=TIMEOUT_S, failures=FAILURES_MAX, pause_s=PAUSE_S)
    )
    config = directory / "iace.toml"
    config.write_text(_TRAEFIK_FOR_IACE.format(log=directory / "access.log", api=traefik.url, file=traefik.file))
    service.front = _port(traefik.front)
    return Balancer(traefik, [f"--config={config}"])


def _port(url: str) -> int:
    return int(url.rpartition(":")[2])


SETUPS = {
    name + suffix: Setup(configure, has_counters, is_governed=bool(suffix))
    for name, configure, has_counters in (
        ("round-robin", _haproxy, True),
        ("haproxy", _best_haproxy, True),
        ("nginx", _best_nginx, False),
        ("envoy", _best_envoy, True),
        ("traefik", _best_traefik, False),
    )
    for suffix in ("", "+iace")
}
