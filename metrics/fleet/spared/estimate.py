"""Estimates the failed and slow requests that IACE spares users, and those that they still get from bad servers.

The estimate is a counterfactual, made by the heuristic rules below.

Each tick, a server *lacks* the requests that its balancer would have sent it at the present load, less those that it
gets. They count with the server's share of bad requests, beyond that of its peers. The estimate decides nothing.

- A drained server gets no requests, so nobody knows when its fault ends. Half of what it lacks counts at once, and the
  other half when it looks bad again or goes down. On probation, nothing counts until then.
- Nothing counts while it fails its health check, or for errors that the balancer hides by retries.
- Requests that become slow at the busier peers are subtracted.
- A balancer that prefers idle servers would send a slow one fewer requests, and one that fails quickly more.
- Nothing counts for an operator's drain, or for one that did not help or overloaded the peers.
- A drain outlasts a restart of IACE. So the next process continues the estimate, and counts the time in between.

The JSON output has this best guess. Reports state a lower bound instead. It counts only the time between two findings
of the fault, and slow requests only where a log or a histogram counts them. No upper bound holds, since a fault may
grow during a drain, or might have overloaded the whole service.

A crash of IACE, or a downtime over `DOWNTIME_MAX_S`, loses that time and the requests that wait to be counted.

Source: docs/screens.md.
"""

import json
from dataclasses import asdict, dataclass

from metrics.findings import Findings
from metrics.fleet.spared.faults import Fault
from metrics.fleet.spared.readings import Reading, Tick
from metrics.observation import NodeId, Servers, Topology
from metrics.spared_estimate import SPARED_NOTE, IsolationOutcome, SparedEstimate
from metrics.stored_notes import read_note

STORED_VERSION = 2
DOWNTIME_MAX_S = 900.0  # after a longer downtime of IACE, the stored load and faults are out of date


@dataclass(frozen=True, slots=True)
class _Stored:
    """The note with the estimate."""

    until_s: float
    final: bool
    faults: dict[NodeId, Fault]


class SparedRequests(SparedEstimate):
    """Follows the servers that look bad or lack requests, until they have been healthy for `relapse_s`."""

    def __init__(self, relapse_s: float) -> None:
        self._relapse_s = relapse_s
        self._faults: dict[NodeId, Fault] = {}
        self._at_s: float | None = None
        self._downtime_s = 0.0  # time in which IACE did not run; the next tick counts it

    def stored(self, unix_s: float, *, is_final: bool) -> str:
        """The faults as JSON, for the next process; "" without any. `is_final` if no tick follows."""
        if not self._faults:
            return ""
        faults = {node: asdict(fault) for node, fault in self._faults.items()}
        counted_until_s = unix_s - self._downtime_s
        return json.dumps({"version": STORED_VERSION, "until_s": counted_until_s, "final": is_final, "faults": faults})

    def resume(self, text: str, unix_s: float) -> None:
        """Continue with what `stored` has returned, unless that is old; any other text is discarded."""
        formats = dict.fromkeys((1, STORED_VERSION), _Stored)  # format 1 has a further field
        stored = read_note(SPARED_NOTE, text, formats, "the estimate of spared requests starts again")
        if stored is None or unix_s - stored.until_s > DOWNTIME_MAX_S:
            return
        self._faults = stored.faults
        if stored.final:
            self._downtime_s = max(unix_s - stored.until_s, 0.0)
            return
        for fault in self._faults.values():  # the process has counted on until it crashed
            fault.forget_pending()

    def note(self, isolation: IsolationOutcome) -> None:
        """Take in the latest state of an isolation: who has ordered it, and its verdict."""
        self._faults.setdefault(isolation.node, Fault(self._at_s or 0.0)).note(isolation)

    def tick(self, at_s: float, topology: Topology, servers: Servers, findings: Findings) -> dict[str, float]:
        """Return the requests since the last tick, by series of the telemetry store."""
        tick = Tick(at_s, 0.0 if self._at_s is None else at_s - self._at_s, topology, servers, findings)
        tick.downtime_s = self._downtime_s
        self._downtime_s = 0.0
        self._at_s = at_s
        for index in (tick.is_limited | tick.looks_bad).nonzero()[0].tolist():
            node = topology.nodes[index]
            if node not in self._faults:
                self._faults[node] = Fault(at_s)
            self._faults[node].noticed_s = at_s
        points: dict[str, float] = {}
        for node, fault in list(self._faults.items()):
            if node not in topology.index or node in servers.replaced or at_s - fault.noticed_s > self._relapse_s:
                del self._faults[node]
            else:
                points |= fault.advance(Reading(tick, topology.index[node])).points(node)
        return points
