"""Defines what the plant of a fleet reads at each tick: observations of the same form from any source."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from controller.balancers.admission import Admission, all_admitted
from controller.balancers.kind import Member
from controller.readers.prometheus.prometheus_client import Span
from metrics.fleet.usual.request_mix import RoutedRequests
from metrics.observation import Counts, Fleet, Observation, PerNode, Servers, ServiceId, Topology
from metrics.recent_requests import RecentRequests


@dataclass(frozen=True, slots=True)
class Pace:
    """The timing of a source's measurements."""

    interval_s: float  # time between two ticks
    delay_s: float  # time after which the measurements of a tick are complete
    nodes: int  # number of nodes, which limits how much of the past can be read in time
    is_live: bool = False  # whether only the current tick can be read


def observe(
    at_s: float,
    topology: Topology,
    admission: Admission | None,
    started_s_ago: PerNode,
    stretch: PerNode = 1.0,
    *,
    up_s: PerNode = math.inf,
    **measured: Any,  # noqa: ANN401 - the other fields of `Counts`
) -> Observation:
    """What was `measured` of the nodes at `at_s` (time of day), with their state at the balancers.

    Args:
        at_s: when it was measured, time of day, s.
        topology: the nodes.
        admission: their state; without one, all nodes are in service.
        started_s_ago: time since the start of each node, s; infinite if no restart is known.
        stretch: ratio of a node's windows to the usual ones; above 1 if it is scraped less often.
        up_s: time since a restart that does not end the node's evidence, s.
        measured: the signals, and further fields of `Counts`.
    """
    standing = admission or all_admitted(len(topology.nodes))
    servers = Servers(
        standing.admitted,
        standing.serving,
        standing.held,
        standing.partly,
        notes=standing.notes,
        replaced=standing.replaced,
        restarted=standing.restarted,
    )
    standing_s = np.maximum(at_s - standing.since_s, 0.0)
    admitted_s = np.maximum(at_s - standing.let_in_s, 0.0)
    running_s = np.minimum(started_s_ago, up_s)
    evidence_s = np.minimum(started_s_ago, standing_s) / stretch
    counts = Counts(evidence_s=evidence_s, up_s=np.minimum(running_s, admitted_s), **measured)
    return Observation(0, at_s, 0.0, {}, topology, fleet=Fleet(servers, counts))


class EvidenceSource(Protocol):
    """Provides measurements of servers at each tick, as observations without their number.

    `members` are the balancers' servers in their order, and `admission` has their state; both are None without
    balancers. Every call raises `PlantError` if the source does not answer as expected by `ends_s` of
    `time.monotonic()`.
    """

    name: str  # for messages

    @property
    def other_names(self) -> frozenset[str]:
        """Names that earlier configurations gave to the same source."""
        return frozenset()

    @property
    def past_interval_s(self) -> float:
        """The time between two ticks of the past, s; requires a connection."""

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Check that the servers can be observed as configured."""

    def new_pace(self, now_s: float, members: Callable[[], Sequence[Member] | None], ends_s: float) -> Pace | None:
        """The pace if it has changed since the connection; `members` reads the balancers' servers."""
        del now_s, members, ends_s
        return None

    def now_s(self, ends_s: float) -> float:
        """The time of day by the source's clock, s."""

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read the ticks up to now, without those that cannot be read any more; there is at least one."""

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read earlier ticks, all of them by `ends_s`; if it is infinite, only each part has a limit."""

    def skip(self) -> None:
        """Drop what has arrived, in a tick without any servers."""
        return

    def note_requests(self, members: Sequence[Member], logged: RoutedRequests) -> None:
        """Take in the requests to these servers that a log has shown since the last call."""
        del members, logged

    def accept_slowness(self, accepted_at: Mapping[ServiceId, float]) -> None:
        """Accept the slowness that these services had at these times of day as their new normal."""
        del accepted_at

    def logged_hosts(self, node: str) -> tuple[str, ...]:
        """The host names that clients have lately requested with success from the service of a server."""
        del node
        return ()

    def recent_requests(self, node: str) -> RecentRequests | None:
        """The last requests to a server; None without any. Safe from any thread."""
        del node
        return None

    def publish_problems(self) -> None:
        """Show lasting problems at the source itself, such as in Kubernetes' Events. A dry run does not call this."""
        return

    def close(self) -> None:
        """Close the connections."""
