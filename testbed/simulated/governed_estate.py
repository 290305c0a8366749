"""Governs the services of an `Estate` with one daemon, in virtual time."""

from __future__ import annotations

from controller.config import loader
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.services import Services
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_estate import Estate
from testbed.simulated.queueing_servers import Service

# The only limit that services share does not apply to a single one; see docs/services.md.
INDEPENDENT = {"isolation": {"minute_share_max": 1.0}}
HAPROXY = {"kind": "haproxy", "sockets": ["/none"], "backends": "all"}


class GovernedEstate(GovernedQueues):
    """A daemon over the services of an `Estate`."""

    def __init__(self, estate: Estate, source) -> None:
        super().__init__(Service(), source, simulate=lambda _: estate)

    def _check_journal(self, _events) -> None:
        """The state of a hundred services takes too long to compare after each decision."""


def estate_by_counters(estate: Estate, settings=INDEPENDENT):
    """The balancer's counters as the only evidence, and the configuration."""
    config = loader.load(None, {"plant": {"kind": "fleet"}, "fleet": {"actuator": HAPROXY}, **settings})
    return BalancerEvidence(estate, Services(config.fleet), now_s=lambda: estate.now_s + 0.5), config
