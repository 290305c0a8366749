"""Governs the services of an `Estate` with one daemon, in virtual time."""

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from controller.config import loader
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.detection.by_metrics import PrometheusEvidence
from controller.sources.services import Services
from metrics.store.activity_store import ActivityStore
from state.action import Readiness
from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_queues import GovernedQueues, MakeSource, merged
from testbed.simulated.logging_servers import BY_LOG
from testbed.simulated.queueing_estate import Estate, ScrapedEstate
from testbed.simulated.queueing_servers import Service
from testbed.simulated.simulated_programs import SimulatedPrograms

# The only limit that services share does not apply to a single one; see docs/services.md.
INDEPENDENT = {"isolation": {"minute_share_max": 1.0}}
HAPROXY = {"kind": "haproxy", "sockets": ["/none"], "backends": "all"}


class GovernedEstate(GovernedQueues):
    """A daemon over the services of an `Estate`."""

    def __init__(self, estate: Estate, source, *, dry_run: bool = False) -> None:
        super().__init__(Service(), source, simulate=lambda _: estate, dry_run=dry_run)
        if not dry_run:
            self.use_programs(SimulatedPrograms(lambda: estate.now_s, None, self._readiness))

    def _readiness(self, node: str) -> Readiness:
        service, server = node.split("/")
        servers = self.servers.services.get(service)
        return Readiness.UNKNOWN if servers is None else servers.readiness(server)

    def _check_journal(self, _events) -> None:
        """The state of a hundred services takes too long to compare after each decision."""


def estate_by_counters(estate: Estate, settings=INDEPENDENT, store: ActivityStore | None = None):
    """The balancer's counters as the only evidence, and the configuration."""
    config = loader.load(None, merged({"plant": {"kind": "fleet"}, "fleet": {"actuator": HAPROXY}}, settings))
    return BalancerEvidence(estate, Services(config.fleet), store, now_s=lambda: estate.now_s + 0.5), config


@contextmanager
def scraped(
    estate: Estate, signals: Mapping, settings: Mapping, scrape_s: float, connect_s: float
) -> Iterator[MakeSource]:
    """Start a Prometheus that scrapes the estate, and yield it as the only source. IACE starts at `connect_s`."""
    need("prometheus")
    with tempfile.TemporaryDirectory() as folder, WritablePrometheus(Path(folder)) as server:
        fleet = {"signals": signals, "actuator": BY_LOG["fleet"]["actuator"]}
        config = loader.load(None, merged({"plant": {"kind": "fleet", "url": server.url}, "fleet": fleet}, settings))

        def source(_):
            prometheus = ScrapedEstate(server, estate)  # IACE closes its client when it stops
            estate.scrape_every(scrape_s, prometheus)
            estate.advance_to(max(estate.now_s, connect_s))
            return PrometheusEvidence(prometheus, config.fleet), config

        yield source
