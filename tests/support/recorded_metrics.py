"""Writes the past of some servers' metrics into a real Prometheus, and runs `iace init` and backtests on it."""

import json
import math
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from controller.cli import main
from testbed.real.writable_prometheus import WritablePrometheus, encode_series

BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
STEP_S = 15.0
SPREAD = 0.4  # of the logarithm of durations


@dataclass
class Work:
    """Requests of one kind to one server; each value is per tick or constant.

    Attributes:
        rate: requests per tick.
        median_s: their median duration.
        code: the status of the answers.
        route: the value of the label `route`, "" to omit it.
    """

    rate: object
    median_s: object = 0.02
    code: str = "200"
    route: str = ""


@dataclass
class RecordedFleet:
    """Servers that are scraped every 15 s, until `late_s` ago.

    Attributes:
        directory: for the files of Prometheus.
        span_s: how long they have been watched.
        late_s: how late samples arrive.
        has_sums: whether the histograms have their `_sum`.
    """

    directory: Path
    span_s: float = 5400.0
    late_s: float = 0.0
    has_sums: bool = False
    rng: np.random.Generator = field(default_factory=lambda: np.random.default_rng(1))
    encoded: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        end_s = time.time() - self.late_s
        self.times_s = end_s - STEP_S * np.arange(round(self.span_s / STEP_S))[::-1]
        self.ago_s = end_s - self.times_s  # before the end

    def server(self, name, *work, job="shop", starts_ago_s=(), buckets=BUCKETS, **labels):
        """Add the metrics of a server, which was restarted at these times before the end."""
        own = {"instance": name, "job": job, **labels}
        begins = [int(np.searchsorted(-self.ago_s, -ago_s)) for ago_s in starts_ago_s]
        codes, durations, sums = {}, {}, {}
        for kind in work:
            requests = self.rng.poisson(np.broadcast_to(kind.rate, self.times_s.shape))
            quick = [self._share_upto(bound, kind.median_s) for bound in buckets]
            upto = np.array([np.round(requests * share) for share in quick] + [requests])
            for table, key, amounts in (
                (codes, (kind.route, kind.code), requests),
                (durations, kind.route, upto),
            ):
                table[key] = table.get(key, 0) + amounts
            if self.has_sums:
                chance = self.rng.normal(SPREAD**2 / 2, SPREAD / np.sqrt(np.maximum(requests, 1)))
                sums[kind.route] = sums.get(kind.route, 0) + requests * kind.median_s * np.exp(chance)
        for route, took_s in sums.items():
            self.series("http_request_duration_seconds_sum", {**own, **_route(route)}, _total(took_s, begins))
        for (route, code), amounts in codes.items():
            self.series("http_requests_total", {**own, **_route(route), "code": code}, _total(amounts, begins))
        for route, upto in durations.items():
            for bound, amounts in zip((*map(str, buckets), "+Inf"), upto, strict=True):
                bucket_labels = {**own, **_route(route), "le": bound}
                self.series("http_request_duration_seconds_bucket", bucket_labels, _total(amounts, begins))
            self.series("http_request_duration_seconds_count", {**own, **_route(route)}, _total(upto[-1], begins))
        started_s = np.full(len(self.times_s), self.times_s[0] - 86_400.0)
        for begin in begins:
            started_s[begin:] = self.times_s[begin]
        self.series("process_start_time_seconds", own, started_s)

    def series(self, name, labels, values):
        """Add one series, with a value for each tick; None if it was not scraped."""
        values = np.asarray(values)
        is_scraped = np.not_equal(values, None)
        labels = {"__name__": name} | {label: str(value) for label, value in labels.items()}
        self.encoded.append(encode_series(labels, self.times_s[is_scraped], values[is_scraped]))

    @contextmanager
    def serve(self):
        """Run a Prometheus with this history."""
        with WritablePrometheus(self.directory / "prometheus") as prometheus:
            prometheus.write(b"".join(self.encoded))
            yield prometheus

    @staticmethod
    def _share_upto(bound_s, median_s):
        below = np.log(bound_s / np.asarray(median_s, dtype=float)) / SPREAD
        return np.vectorize(lambda x: 0.5 * (1.0 + math.erf(x / math.sqrt(2.0))))(below)


def proposed(url, directory, capsys):
    """Write the configuration that `iace init` proposes, and return its path."""
    assert main(["init", "--prometheus", url]) == 0
    config = directory / "iace.toml"
    config.write_text(capsys.readouterr().out, encoding="utf-8")
    return config


def isolations(config, capsys, last):
    """Return the decisions to isolate a node in `iace backtest`."""
    assert main(["backtest", "--from", "prometheus", "--config", str(config), "--last", last, "--format", "json"]) == 0
    decisions = json.loads(capsys.readouterr().out)["configurations"][0]["decisions"]
    return [decision for decision in decisions if decision["kind"] == "ISOLATION_INTENDED"]


def isolated(config, capsys, last="80m"):
    """Return the nodes that `iace backtest` would isolate, each with the reason."""
    return {decision["subject"]: decision["data"]["reason"] for decision in isolations(config, capsys, last)}


def _route(route):
    return {"route": route} if route else {}


def _total(amounts, begins):
    """Sum up a counter, which restarts at 0 with each start."""
    total = np.cumsum(amounts).astype(float)
    for begin in begins:
        total[begin:] -= total[begin]
    return total
