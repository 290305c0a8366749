"""Lets a real Prometheus scrape one simulated service."""

from collections.abc import Iterator

import numpy as np

from controller.config import loader
from controller.config.settings import Config
from controller.readers.prometheus.prometheus_client import Prometheus
from controller.sources.detection.by_metrics import PrometheusEvidence
from controller.sources.evidence_source import EvidenceSource
from testbed.real.writable_prometheus import WritablePrometheus, encode_series
from testbed.simulated.queueing_servers import BUCKETS_S, QueueingServers

FROM_S = 1_767_600_000.0  # Prometheus' time of day at the start of the first fleet


class ScrapingPrometheus(Prometheus):
    """A client whose clock is that of a simulated service, and which writes the servers' metrics as that advances."""

    def __init__(self, server: WritablePrometheus, servers: QueueingServers, job: str, origin_s: float) -> None:
        super().__init__(server.url)
        self._server, self._servers, self._job, self._origin_s = server, servers, job, origin_s
        self._scraped_s = -1.0

    def now_s(self, ends_s: float) -> float:
        """The simulated time of day; scrapes the servers if that has advanced."""
        del ends_s
        now_s = self._origin_s + self._servers.now_s
        if now_s > self._scraped_s:
            self._scraped_s, at_s = now_s, np.array([now_s - 0.2])
            self._server.write(
                b"".join(encode_series(labels, at_s, np.array([value], float)) for labels, value in self._samples())
            )
        return now_s

    def _samples(self) -> Iterator[tuple[dict[str, str], float]]:
        for server in self._servers.servers:
            target, upto = {"job": self._job, "instance": f"{server.name}:80"}, np.cumsum(server.by_bucket).tolist()
            yield {**target, "__name__": "requests_total", "code": "200"}, upto[-1] - server.errors
            yield {**target, "__name__": "requests_total", "code": "500"}, server.errors
            yield {**target, "__name__": "duration_seconds_count"}, upto[-1]
            yield {**target, "__name__": "duration_seconds_sum"}, server.took_s
            for bound, requests in zip((*map(str, BUCKETS_S), "+Inf"), upto, strict=True):
                yield {**target, "__name__": "duration_seconds_bucket", "le": bound}, requests


def by_prometheus(
    server: WritablePrometheus, number: int, scrape_s: float, servers: QueueingServers
) -> tuple[EvidenceSource, Config]:
    """The servers' metrics as the only evidence, after two minutes or six scrapes; later fleets have higher numbers."""
    job = f"fleet{number}"
    prometheus = ScrapingPrometheus(server, servers, job, FROM_S + 1800.0 * number)
    for at_s in np.arange(scrape_s, max(120.0, 6.0 * scrape_s) + 1.0, scrape_s).tolist():
        servers.advance_to(at_s)
        prometheus.now_s(0.0)
    signals = {
        "errors": {"bad": f'requests_total{{job="{job}",code="500"}}', "of": f'requests_total{{job="{job}"}}'},
        "slow": {"histogram": f'duration_seconds{{job="{job}"}}'},
    }
    config = loader.load(None, {"plant": {"kind": "fleet", "url": server.url}, "fleet": {"signals": signals}})
    return PrometheusEvidence(prometheus, config.fleet), config
