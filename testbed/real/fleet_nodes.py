"""Small servers with metrics that a test controls, and a Prometheus that scrapes them every second.

    with FleetNode() as a, FleetNode(errors=2) as b, watched(tmp_path, {"shop": [a, b]}) as prometheus:
        prometheus.query("up")

A node's counters grow by fixed amounts with each scrape, so shares of requests are exact.
"""

import contextlib
import http.server
import json
import time
from dataclasses import fields, replace
from types import MappingProxyType

import numpy as np

from metrics.observation import Counts, Fleet, GaugeValues, Observation, RequestCounts, Servers, Topology
from testbed.real import real_servers
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.served import ServedHttp
from testbed.real.waiting import until

BUCKETS_S = (0.05, 0.1, 0.25)
_CONFIG = {"global": {"scrape_interval": "1s", "scrape_timeout": "900ms"}}


class FleetNode(ServedHttp):
    """A server at `address`; `with` starts it.

    Attributes:
        requests, errors, slow: how much its counters grow with each scrape; errors and slow requests are part of the
            requests. The series of errors starts with the first one.
        waiting: its gauge of requests in flight.
        version: a label on all of its series.
        labels: the target labels from service discovery, which Prometheus adds to its series.
        silent: whether it ignores scrapes.
    """

    def __init__(self, requests=100, errors=0, slow=0, waiting=1, version="1"):
        self.requests, self.errors, self.slow, self.waiting, self.version = requests, errors, slow, waiting, version
        self.silent = False
        self.labels = {}
        self.restart()
        node = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                body = node.scrape().encode() if self.path == "/metrics" and not node.silent else b""
                self.send_response(503 if node.silent else 200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                with contextlib.suppress(ConnectionError):  # Prometheus has been stopped meanwhile
                    self.wfile.write(body)

        super().__init__(Handler)

    def restart(self):
        """Reset the metrics, as after a restart of the process."""
        self.started_s, self._all, self._errors, self._slow = time.time(), 0, 0, 0

    def scrape(self):
        """Return the metrics for Prometheus."""
        self._all += self.requests
        self._errors += self.errors
        self._slow += self.slow
        version_label = f'version="{self.version}"'
        quick = self._all - self._slow
        lines = [f'requests_total{{{version_label},code="200"}} {self._all - self._errors}']
        if self._errors:
            lines.append(f'requests_total{{{version_label},code="500"}} {self._errors}')
        lines += [f'took_seconds_bucket{{{version_label},le="{bound}"}} {quick}' for bound in BUCKETS_S]
        lines += [
            f'took_seconds_bucket{{{version_label},le="+Inf"}} {self._all}',
            f"took_seconds_count{{{version_label}}} {self._all}",
        ]
        lines += [f"in_flight{{{version_label}}} {self.waiting}", f"process_start_time_seconds {self.started_s}"]
        return "\n".join(lines) + "\n"


@contextlib.contextmanager
def watched(directory, jobs, intervals=MappingProxyType({})):
    """A real Prometheus that scrapes the nodes of each job; the test is skipped if it is not installed.

    `intervals` has the scrape interval of jobs that are not scraped every second, such as "5s".
    """
    config = directory / "watch"
    (config / "targets").mkdir(parents=True)
    scrapes = [
        {
            "job_name": job,
            **(dict.fromkeys(("scrape_interval", "scrape_timeout"), intervals[job]) if job in intervals else {}),
            "static_configs": [
                {"targets": [getattr(node, "address", node)], "labels": getattr(node, "labels", {})} for node in nodes
            ],
        }
        for job, nodes in jobs.items()
    ]
    (config / "prometheus.yml").write_text(json.dumps({**_CONFIG, "scrape_configs": scrapes}))
    with real_servers.Prometheus(directory / "prometheus", config, {}) as prometheus:
        yield prometheus


WINDOWS_S = (5.0, 15.0, 60.0)


def errors(bad, total, windows_s=WINDOWS_S, **changes):
    """The errors of each node. A single row is the shortest window; longer ones then have the same rate."""
    bad, total = np.atleast_2d(np.asarray(bad, dtype=float)), np.atleast_2d(np.asarray(total, dtype=float))
    if len(bad) == 1:
        longer = np.array(windows_s)[:, None] / windows_s[0]
        bad, total = bad * longer, total * longer
    counts = RequestCounts("errors", "answered with an error", "error_ratio", windows_s, bad, total, worse_by=0.02)
    return replace(counts, **changes)


def slow(bad, total, **changes):
    description = {"name": "slow", "meaning": "longer than 100 ms", "kpi": "slow_ratio", "worse_by": 0.1}
    return errors(bad, total, **(description | changes))


def in_flight(value):
    return GaugeValues("in flight", np.asarray(value, dtype=float), worse_by=5.0, times=3.0)


def serving(requests, evidence_s, gauges=(), **counts):
    """A fleet with these counts, all of whose servers are in service."""
    return Fleet(Servers.all_serving(len(evidence_s)), Counts(tuple(requests), gauges, evidence_s, **counts))


def changed(fleet, **changes):
    """The fleet with other values in its servers or its counts."""
    of_servers = {field.name: changes.pop(field.name) for field in fields(Servers) if field.name in changes}
    return fleet.with_servers(**of_servers).with_counts(**changes)


def with_servers(assessment, **changes):
    """The assessment of a fleet whose balancers say something else."""
    fleet = assessment.findings.fleet.with_servers(**changes)
    return replace(assessment, findings=replace(assessment.findings, fleet=fleet), servers=fleet.servers)


def seen(*signals, tick=1, groups=None, clusters=None, nodes=None, services=None, **changes):
    """An observation of nodes that all serve and were not restarted recently, with these changes."""
    counts = tuple(signal for signal in signals if isinstance(signal, RequestCounts))
    gauges = tuple(signal for signal in signals if isinstance(signal, GaugeValues))
    n = counts[0].of.shape[1] if counts else len(gauges[0].value)
    cluster_of = np.zeros(n, dtype=np.int32) if groups is None else np.array(groups, dtype=np.int32)
    names = tuple(clusters or (f"group-{i}" for i in range(int(cluster_of.max()) + 1)))
    fleet = changed(
        serving(counts, np.full(n, 1e6), gauges), **{name: np.array(column) for name, column in changes.items()}
    )
    topology = Topology(tuple(nodes or (f"s{i}" for i in range(n))), names, cluster_of)
    if services is not None:
        service_of = np.array(services, dtype=np.int32)
        service_names = tuple(f"service-{i}" for i in range(int(service_of.max()) + 1))
        topology = replace(topology, services=service_names, service_of=service_of)
    return Observation(tick, float(tick), 0.0, {}, topology, fleet=fleet)


ODD_JOB = 'it\'s "odd" \\ # [x]\n\x1b[31m{y}='


class UsualNode(FleetNode):
    """A `FleetNode` with the metric names of common client libraries.

    Attributes:
        failing_scrapes: for how many further scrapes all of its requests fail.
        took_s: the duration of each request; 0 for a histogram without a sum.
    """

    failing_scrapes = 0
    took_s = 0.0

    def scrape(self):
        """The metrics for Prometheus."""
        errors = self.errors
        if self.failing_scrapes:
            self.errors, self.failing_scrapes = self.requests, self.failing_scrapes - 1
        text = super().scrape().replace("took_seconds", "http_request_duration_seconds")
        self.errors = errors
        if self.took_s:
            text += f'http_request_duration_seconds_sum{{version="{self.version}"}} {self.took_s * self._all}\n'
        return text.replace("requests_total", "http_requests_total")


class Fleets:
    """Servers of several jobs with their HAProxy and Prometheus, until the end of `with`.

    Attributes:
        shop: five nodes, the last two of version 2; `balancer` has the first four, and another one without metrics.
        prometheus: scrapes the jobs shop, pair (two nodes), odd (three nodes, with special characters in a name), trio,
        and HAProxy.
    """

    def __init__(self, directory, stack):
        def nodes(count, **settings):
            return [stack.enter_context(UsualNode(**settings)) for _ in range(count)]

        self.shop = [*nodes(3), *nodes(2, version="2")]
        self.pair, self.odd, self.trio = nodes(2, requests=50), nodes(3, requests=10), nodes(3, requests=20)
        servers = {f"s{number}": node.address for number, node in enumerate(self.shop[:4], start=1)}
        self.balancer = stack.enter_context(HAProxyServer(directory / "ha", {"web": servers | {"s5": "127.0.0.1:9"}}))
        jobs = {"shop": self.shop, "pair": self.pair, ODD_JOB: self.odd, "trio": self.trio}
        jobs["haproxy"] = [f"127.0.0.1:{self.balancer.port}"]
        self.prometheus = stack.enter_context(watched(directory, jobs))
        until(lambda: len(self.prometheus.query("count_over_time(http_requests_total[20s]) >= 8")) == 13)

    def await_scrapes(self):
        """Wait until the latest scrape of every target was answered in time; otherwise its series end there."""
        until(lambda: len(self.prometheus.query("up == 1")) == 14)
