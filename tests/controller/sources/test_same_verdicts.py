"""The same traffic gets the same verdict from every source, in a service of 9 ms, of 90 ms and of 9 s."""

import io
import json
import math
import time
from contextlib import redirect_stdout
from dataclasses import fields, replace
from itertools import product

import numpy as np
import pytest
from recorded_metrics import STEP_S, RecordedFleet
from request_traffic import changed, faults_in, healthy, hit

from controller.balancers.haproxy.durations import SAMPLES, total_duration_ms
from controller.cli import main
from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.excused_signals import excused_signals
from metrics.fleet.peers import PeerComparison
from metrics.fleet.requests.table import Requests
from metrics.observation import Activity, Count, Observation, Topology
from state.nodes.evidence.confirmation import PROVEN_TICKS, Confirmation
from testbed.real.fleet_nodes import serving
from testbed.real.real_servers import need

pytestmark = [pytest.mark.process, pytest.mark.proof]

SERVERS, RATE, FAULT_S, LENGTH_S = 5, 12.0, 420, 960
MEDIANS_MS = (9.0, 90.0, 9000.0)
# Which requests a fault hits, what it does to them, and whether the first server is then bad.
FAULTS = {
    "none": ({}, {}, False),
    "a fifth slower": ({}, {"times": 1.2}, False),
    "all three times as slow": ({"server": range(SERVERS)}, {"times": 3.0}, False),
    "twice as slow": ({}, {"times": 2.0}, True),
    "five times as slow": ({}, {"times": 5.0}, True),
    "a slow tail": ({"share": 0.2}, {"times": 10.0}, True),
    "10 % errors": ({"share": 0.1}, {"status": 500}, True),
    "only 404": ({}, {"status": 404}, True),
}
SERVICES = list(product(FAULTS, MEDIANS_MS))
SERVICE_OF = np.arange(len(SERVICES) * SERVERS, dtype=np.int32) // SERVERS
NAMES = tuple(f"web-{number}" for number in range(len(SERVICE_OF)))
BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, math.inf)
CODES = (200, 404, 500)
CONFIG = """
[plant]
kind = "fleet"
url = "{url}"
[schedule]
interval_s = 15
[fleet]
group = ["job"]
[fleet.signals.errors]
bad = 'requests_total{{code=~"5.."}}'
of = 'requests_total{{job!=""}}'
[fleet.signals.slow]
histogram = 'took_seconds{{job!=""}}'
"""


def traffic(seed):
    """The requests of all services in the order of their ends, with durations in whole milliseconds."""
    parts = []
    for number, (fault, median_ms) in enumerate(SERVICES):
        own = healthy([seed, number], servers=SERVERS, rate=RATE, length_s=LENGTH_S, median_ms=median_ms, routes=1)
        where, change, _ = FAULTS[fault]
        is_hit = hit(own, from_s=FAULT_S, **where)  # by the times at which requests begin
        own = changed(replace(own, at_s=own.at_s + own.took_ms / 1000), is_hit, **change)
        parts.append(replace(own, server=own.server + number * SERVERS, took_ms=np.rint(own.took_ms)))
    columns = [field.name for field in fields(Requests)][:6]
    requests = Requests(*(np.concatenate([getattr(own, name) for own in parts]) for name in columns), resolution_ms=1.0)
    return requests[requests.in_order()]


def sums(requests, step_s, weights=None, at_s=None):
    """float64[steps, servers], the requests that ended in each step, or the sum of their weights."""
    cells = ((requests.at_s if at_s is None else at_s) // step_s).astype(int) * len(NAMES) + requests.server
    size = int(LENGTH_S // step_s) * len(NAMES)
    return np.bincount(np.maximum(cells, 0), weights, size)[:size].reshape(-1, len(NAMES)).astype(float)


def backtest(*options):
    """The servers that a backtest would isolate if their peers had room. In the slowest services these are busy."""
    with redirect_stdout(io.StringIO()) as output:
        assert main(["backtest", *map(str, options), "--format", "json"]) == 0
    (outcome,) = json.loads(output.getvalue())["configurations"]
    servers = {decision["subject"] for decision in outcome["decisions"] if decision["kind"] == "ISOLATION_INTENDED"}
    servers |= {refusal["subject"] for refusal in outcome["withheld"] if refusal["guard"] == "capacity"}
    return {NAMES.index(server.split("/")[-1]) for server in servers}


def by_single_requests(requests, _directory):
    return {fault.server for fault in faults_in(requests[requests.at_s < LENGTH_S], service_of=SERVICE_OF)}


def by_table(requests, directory):
    counts, took_ms = [sums(requests, STEP_S, requests.status == code) for code in CODES], requests.took_ms
    total, lines = sum(counts), ["time,service,node,requests,errors,status_404,latency_ms"]
    means_ms = sums(requests, STEP_S, took_ms) / np.maximum(total, 1.0)
    for at in np.ndindex(total.shape):
        mean_ms = f"{means_ms[at]:.2f}" if total[at] else ""
        cells = f"s{SERVICE_OF[at[1]]},{NAMES[at[1]]},{total[at]},{counts[2][at]},{counts[1][at]},{mean_ms}"
        lines.append(f"{1_772_524_800 + STEP_S * at[0]:.0f},{cells}")
    (directory / "table.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    return backtest("--from", directory / "table.csv")


def by_histograms(requests, directory):
    need("prometheus")
    took_s, fleet = requests.took_ms / 1000, RecordedFleet(directory, LENGTH_S, late_s=time.time() % STEP_S + 1.0)
    series = [("requests_total", {"code": code}, requests.status == code) for code in CODES]
    series += [("took_seconds_bucket", {"le": str(le).replace("inf", "+Inf")}, took_s <= le) for le in BUCKETS_S]
    for metric, labels, weights in [*series, ("took_seconds_sum", {}, took_s), ("took_seconds_count", {}, None)]:
        for name, service, totals in zip(NAMES, SERVICE_OF, sums(requests, STEP_S, weights).cumsum(0).T, strict=True):
            fleet.series(metric, {"job": f"s{service}", "instance": name, **labels}, totals)
    with fleet.serve() as prometheus:
        (directory / "iace.toml").write_text(CONFIG.format(url=prometheus.url), encoding="utf-8")
        return backtest("--from", "prometheus", "--config", directory / "iace.toml", "--last", f"{LENGTH_S}s")


def haproxy_counts(requests):
    """float32[seconds, len(Count), servers], with the durations as they follow from HAProxy's rounded averages."""
    number, sum_ms, rises_ms = [0] * len(NAMES), [0] * len(NAMES), []
    for server, took_ms in zip(requests.server.tolist(), requests.took_ms.tolist(), strict=True):
        number[server] += 1
        rises_ms.append(took_ms - math.ceil(sum_ms[server] / SAMPLES) * (number[server] > SAMPLES))
        sum_ms[server] += rises_ms[-1]
    counts, ended = np.zeros((len(Count), LENGTH_S, len(NAMES)), np.float32), sums(requests, 1.0)
    counts[Count.STARTED] = sums(requests, 1.0, at_s=requests.at_s - requests.took_ms / 1000)
    counts[[Count.ENDED, Count.ANSWERED]] = ended
    counts[Count.WAITING] = np.maximum((counts[Count.STARTED] - ended).cumsum(axis=0), 0.0)
    counts[[Count.REJECTED, Count.ERRORS]] = [sums(requests, 1.0, requests.status == code) for code in CODES[1:]]
    total = ended.cumsum(axis=0)
    average_ms = np.ceil(sums(requests, 1.0, rises_ms).cumsum(axis=0) / np.clip(total, 1, SAMPLES))
    counts[Count.TOOK_MS, 1:] = total_duration_ms(total[:-1], total[1:], average_ms[:-1], average_ms[1:])
    return counts.swapaxes(0, 1)


def by_counters(requests, _directory):
    evidence, comparison, confirmation = ActivityEvidence(SAMPLES), PeerComparison(), Confirmation(len(NAMES))
    services, found = tuple(f"s{number}" for number in range(len(SERVICES))), set()
    topology = Topology(NAMES, services, SERVICE_OF, services, SERVICE_OF)
    for second, counts in list(enumerate(haproxy_counts(requests)))[FAULT_S - 90 :]:
        evidence.add(Activity(second, 1.0, NAMES, counts), SERVICE_OF)
        fleet = serving(evidence.signals(), evidence.evidence_s)
        findings = comparison.update(Observation(second, second, second, {}, topology, fleet=fleet))
        confirmation.update(findings.score, findings.trusted, critical=1.0, clean_below=0.5, proven=findings.proven)
        excused = excused_signals(evidence.differences())
        found |= {own for own in np.flatnonzero(confirmation.confirmed(PROVEN_TICKS)) if NAMES[own] not in excused}
    return found


@pytest.fixture(scope="module")
def requests():
    return traffic(seed=1)


@pytest.mark.parametrize("source", [by_counters, by_histograms, by_table, by_single_requests])
def test_every_source_gives_the_same_verdict_at_every_scale(source, requests, tmp_path):
    """Exactly the servers with a fault are bad, within nine minutes."""
    found = {(*SERVICES[server // SERVERS], int(server % SERVERS)) for server in source(requests, tmp_path)}
    assert found == {(fault, median_ms, 0) for fault, median_ms in SERVICES if FAULTS[fault][-1]}
