"""Defines a row of the table in tests/situations/table.py: servers, what happens to them, and what users must get."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from metrics.excuses import Excuse
from testbed.simulated.logging_servers import LoggingServers
from testbed.simulated.queueing_servers import Client, Fault, Service

ALWAYS = -math.inf  # the beginning of what has been so since IACE first saw the service


class Source(StrEnum):
    """What IACE sees of the servers."""

    COUNTERS = "counters"  # HAProxy's, every second
    LOG = "log"  # a live access log
    PROMETHEUS = "prometheus"  # the servers' own metrics, every 15 s
    TABLE = "table"  # the same as a recording, in a backtest


class Risk(StrEnum):
    """What it means if a row fails."""

    HARM = "harm"  # a healthy server is drained or blamed, users are worse off, or IACE says something untrue
    MISS = "miss"  # a bad server is found late, or not at all


class Want(StrEnum):
    """What must happen to a server. Each of the first four includes those above it."""

    DRAINED = "drained"
    RELIEVED = "relieved"  # it gets fewer requests, or none
    NAMED = "named"  # as bad, or as one that may hang or give wrong answers
    SHOWN = "shown"  # as slower than its peers, without an alert
    READMITTED = "readmitted"  # with all of its requests, after its fault has ended


class Change(NamedTuple):
    """Servers have a fault for a time; times count from the beginning of the situation."""

    fault: Fault
    servers: tuple[int, ...] = (1,)  # by their numbers
    from_s: float = 0.0
    until_s: float = math.inf


class Visit(NamedTuple):
    """A single client sends unusual requests for a time."""

    client: Client
    from_s: float = 0.0
    until_s: float = math.inf


@dataclass(frozen=True)
class Situation:
    """A row. Whatever else it wants, IACE must not drain, reduce or blame a server that is not `bad`.

    Nor may it do so to a bad one before the situation begins, or leave the users of a busy service worse off.

    Attributes:
        name: says what happens.
        risk: what a failure of `want` means. A row without `want` is about harm.
        service: the servers and their traffic.
        changes: what happens to them.
        seconds: for each source that can show it, by when `want` must be met; or for how long nothing may happen.
        bad: the numbers of the servers that an operator would call bad.
        want: what must happen to each of them.
        signal: in which the fault must be found, where the source has signals by these names.
        excuse: by source, the reason for which IACE must say that it only watches the first server.
        keeps: the numbers of the bad servers that must keep their requests, since users need them.
        limit: a sentence for the manual, if IACE does not meet `want` today.
        missed_by: the sources of which that holds; by default all.
        healthy_s: how long IACE has watched the service before. Scrapes and tables get `SCRAPED_S` at least.
        is_quick: whether `make test` has it.
        balancer: simulates a special one for the log.
    """

    name: str
    risk: Risk
    service: Service
    changes: tuple[Change | Visit, ...]
    seconds: Mapping[Source, float]
    bad: tuple[int, ...] = ()
    want: Want | None = None
    signal: str = ""
    excuse: Mapping[Source, Excuse] = field(default_factory=dict)
    keeps: tuple[int, ...] = ()
    limit: str = ""
    missed_by: tuple[Source, ...] = tuple(Source)
    healthy_s: float = 75.0
    is_quick: bool = False
    balancer: Callable[[Service], LoggingServers] = LoggingServers

    def is_missed(self, source: Source) -> bool:
        """Whether it is a known limit of this source."""
        return bool(self.limit) and source in self.missed_by
