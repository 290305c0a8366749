"""Defines the figures behind findings: of one server, of a service, and of servers that fail together."""

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NodeFigure:
    """One signal of a node, compared with its peers.

    Attributes:
        signal: its name.
        own, peers: the node's value and that of its peers.
        share: whether these are shares of bad requests, 0 to 1; otherwise they are in the gauge's unit.
        text: both values in words.
        everyone: share of bad requests of all serving nodes of the service; NaN for a gauge.
        without: the same without this node: what clients would meet if it were out.
        kpi: the KPI that this share belongs to; "" for a gauge.
        effect: both in words, where the node makes a difference; else "".
    """

    signal: str
    own: float
    peers: float
    share: bool
    text: str
    everyone: float = math.nan
    without: float = math.nan
    kpi: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class SharedFault:
    """Servers of a fleet that fail together.

    Attributes:
        servers: how many.
        share: the share of their requests that are bad.
        meaning: what makes a request bad, worded to follow a share.
        age_s: time since the first of them was started, s; infinite where it is no release.
        older_share: the share of the older servers; NaN where it is no release.
        service: the service that they belong to.
        busy: how many servers of the service get requests; 0 where it is a release.
    """

    servers: int
    share: float
    meaning: str
    age_s: float = math.inf
    older_share: float = math.nan
    service: str = ""
    busy: int = 0

    @property
    def extent(self) -> str:
        """The failing servers of an outage: "all 8 servers", "7 of 8 servers" or "the only server"."""
        if self.busy == 1:
            return "the only server"
        return f"{f'all {self.busy}' if self.servers == self.busy else f'{self.servers} of {self.busy}'} servers"


@dataclass(frozen=True, slots=True)
class FleetFigure:
    """What the clients of a service met by one signal.

    Attributes:
        share: the share of bad requests of all serving nodes together.
        requests: how many there were.
        window_s: the time in which they were counted, s.
    """

    share: float
    requests: float
    window_s: float
