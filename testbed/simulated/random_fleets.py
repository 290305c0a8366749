"""Draws services with queues, and their users, from seeds."""

import random
from dataclasses import replace
from typing import NamedTuple

from testbed.simulated.queueing_servers import FAULTS, Service

LOADS = (0.1, 0.3, 0.5, 0.7, 0.85, 0.95)
RATE_MAX = 60.0  # requests a second of a service, unless its servers would have too few to be judged
WORK_MAX_S = 1.2  # of the mean request


class Fleet(NamedTuple):
    """A service and its scrape interval, which is 0 if IACE reads the balancer's counters."""

    service: Service
    scrape_s: float

    @property
    def source(self) -> str:
        """What IACE reads."""
        return f"a scrape every {self.scrape_s:g} s" if self.scrape_s else "HAProxy's counters"

    def __str__(self) -> str:
        service = self.service
        parts = [
            self.source,
            f"{service.servers} servers with {service.workers} workers at {service.load:.0%} load",
            *(["a surge"] if service.surge > 1.0 else []),
            f"{service.work} {1000 * service.work_s:.0f} ms",
            service.balance if service.has_weights else f"{service.balance} without weights",
            f"{service.faulty} x {service.fault}" if service.fault else "no fault",
            f"patience {service.patience_s:.0f} s, {service.retry_share:.0%} retry",
        ]
        return f"seed {service.seed}: {', '.join(parts)}"


def draw_fleet(seed: int) -> Fleet:
    """The fleet of a seed: 2 to 30 servers at 10 to 95 % of their capacity, with or without a fault."""
    draw = random.Random(seed)
    servers, load = draw.choice((2, 3, 4, 4, 6, 10, 16, 30)), draw.choice(LOADS)
    rate = min(draw.choice((4.0, 8.0, 20.0)), max(4.0, RATE_MAX / servers))
    workers = draw.choice([count for count in (1, 2, 4, 8, 16, 32) if load * count / rate <= WORK_MAX_S])
    fault = draw.choice(sorted(FAULTS)) if draw.random() < 0.65 else ""
    if fault == "most workers stuck" and workers == 1:  # the only one keeps working
        fault = ""
    scrape_s = draw.choice((0.0, 0.0, 0.0, 0.0, 5.0, 15.0))
    balance = draw.choice(("roundrobin", "roundrobin", "leastconn", "tuned"))
    if balance == "tuned":  # only HAProxy's own counters show its queue, and IACE reads them by default
        scrape_s = 0.0
    stretch = 2.0 if scrape_s else 1.0  # a Prometheus needs more time to learn, and to judge
    service = Service(
        seed=seed,
        servers=servers,
        workers=workers,
        load=load,
        rate=rate,
        work=draw.choice(("steady", "wide", "reports")),
        balance=balance,
        has_weights=not scrape_s or draw.random() < 0.5,
        quiet_s=draw.choice((0.0, 110.0 * stretch)),
        fault=fault,
        faulty=2 if servers >= 6 and draw.random() < 0.2 else 1,
        fault_s=(150.0 * stretch, 350.0 * stretch),
        surge=max(1.0, 0.9 / load) if 0.5 <= load <= 0.7 and draw.random() < 0.3 else 1.0,
        length_s=420.0 * stretch,
    )
    return Fleet(service, scrape_s)


def with_random_users(service: Service) -> Service:
    """The service with a patience and a share of retries that follow from its seed. IACE assumes 10 s and 30 %."""
    draw = random.Random(f"users {service.seed}")
    return replace(service, patience_s=draw.choice((5.0, 10.0, 20.0)), retry_share=draw.choice((0.0, 0.3, 0.8)))
