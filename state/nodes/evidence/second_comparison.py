"""Compares a bad server with its peers again, once its isolation has had to wait.

The detector's *proof*, its accumulated evidence against a server, fades only after many good requests. In a failing
release, the first server is proven against healthy peers, and still looks bad when these fail too. A deployment, a
pause, a limit or an approval may delay its isolation until then. So the latest windows must show that the difference is
still there.

The proof is in doubt if the server's errors have ended, or if its peers' share of bad requests has risen towards its
own. In the second case it holds only if the server is still clearly worse, by a G-test (`chance.py`), or far slower.

Source: docs/isolation.md.
"""

from operator import attrgetter
from typing import NamedTuple

import numpy as np

from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, NodeId, RequestCounts
from state.governor_inputs import NodeView
from state.journal.baseline_records import Share
from state.nodes.evidence.chance import LIKELY_NATS_MIN, shares_differ
from state.nodes.evidence.workload import HARM_TIMES, Workload

CAUGHT_UP = 1 / 3  # part of a server's lead that its peers must have made up for its proof to be in doubt
WORSE_TIMES = 1.25  # factor by which the server's share of bad requests must then exceed that of its peers
EXPECTED_MIN = 3.0  # failures that a window must be expected to have, so that having none shows the end of the fault
LONGEST_WINDOW = -1


class Comparison(NamedTuple):
    """The present shares of bad requests by one signal, and whether they still speak against the server."""

    signal: str
    share: float
    peers_share: float
    holds: bool


class _FirstSuspicion(NamedTuple):
    """When a server began to look bad, and the bad requests of its peers by each signal until then."""

    since_s: float
    peers: dict[str, Share]


class SecondComparisons:
    """Remembers the peers of each suspect as they were when it began to look bad. A restart of IACE forgets that."""

    def __init__(self) -> None:
        self._suspicions: dict[NodeId, _FirstSuspicion] = {}
        self._looked_bad_s: dict[NodeId, float] = {}
        self._now_s = 0.0  # the sum of all ticks

    def update(self, view: NodeView, looking_bad: Bools, tick_s: float) -> None:
        """Count a tick. A suspicion outlasts a short gap in its proof, and ends with an isolation."""
        self._now_s += tick_s
        signals = view.findings.counts.requests
        for index in np.flatnonzero(looking_bad).tolist():
            node = view.topology.nodes[index]
            self._looked_bad_s[node] = self._now_s
            if node not in self._suspicions:
                peers = _peers_of(view, index)
                shares = {signal.name: _share(view, signal, peers, LONGEST_WINDOW) for signal in signals}
                self._suspicions[node] = _FirstSuspicion(self._now_s, shares)
        for node, looked_bad_s in list(self._looked_bad_s.items()):
            position = view.topology.index.get(node)
            is_isolated = position is None or not view.active[position] or view.reduced[position]
            if is_isolated or all(self._now_s - looked_bad_s > signal.windows_s[-1] for signal in signals):
                del self._suspicions[node], self._looked_bad_s[node]

    def compare(self, view: NodeView, workload: Workload, index: int, name: str) -> Comparison | None:
        """Compare the server at this index by a signal; None if its proof is fresh, or nothing has changed since."""
        node = view.topology.nodes[index]
        suspicion = self._suspicions.get(node)
        signal = view.findings.counts.named(name)
        if suspicion is None or signal is None or self._now_s - suspicion.since_s < signal.windows_s[0]:
            return None
        server = view.among([node])
        peers = _peers_of(view, index)
        present = _share(view, signal, server, signal.middle)
        at_peers = max((_share(view, signal, peers, window) for window in (0, signal.middle)), key=attrgetter("share"))
        if _has_ended(view, index, signal, present):
            return Comparison(name, present.share, at_peers.share, holds=False)
        earlier = suspicion.peers.get(name, Share(0.0, 0.0))
        if not _have_caught_up(earlier, at_peers, present.share):
            return None
        windows = (_share(view, signal, server, window) for window in range(len(signal.windows_s)))
        is_worse = any(_is_clearly_above(window, at_peers) for window in windows)
        holds = is_worse or (signal.kpi != ERROR_RATIO and _is_far_slower(workload, index, peers))
        return Comparison(name, present.share, at_peers.share, holds)


def _has_ended(view: NodeView, index: int, signal: RequestCounts, present: Share) -> bool:
    """Whether a server has answered enough requests without the errors for which it looks bad."""
    if signal.kpi != ERROR_RATIO or signal.is_waiting or present.share > 0.0:
        return False
    return bool(view.findings.own_values(signal.name)[index] * present.requests >= EXPECTED_MIN)


def _have_caught_up(earlier: Share, present: Share, server_share: float) -> bool:
    """Whether the peers' share of bad requests has risen towards the server's, by more than chance."""
    if present.share - earlier.share <= CAUGHT_UP * max(server_share - earlier.share, 0.0):
        return False
    return not earlier.requests or shares_differ(earlier, present, LIKELY_NATS_MIN)


def _is_clearly_above(at_server: Share, at_peers: Share) -> bool:
    return at_server.share > WORSE_TIMES * at_peers.share and shares_differ(at_server, at_peers)


def _is_far_slower(workload: Workload, index: int, peers: Bools) -> bool:
    """Whether users wait far longer at a server. Shares of slow requests cannot show that if its peers are slow too."""
    work = workload.of(index)
    peer = workload.typical(peers)
    return work is not None and peer is not None and work.harm_s > HARM_TIMES * peer.harm_s


def _peers_of(view: NodeView, index: int) -> Bools:
    """bool[N], the servers that would get the requests of this one, whether or not they look bad."""
    return view.group_of(index) & view.active & ~view.reduced & ~view.among([view.topology.nodes[index]])


def _share(view: NodeView, signal: RequestCounts, servers: Bools, window: int) -> Share:
    bad, requests = (float(counts[servers].sum()) for counts in view.findings.requests(signal.name, window))
    return Share(bad / requests if requests else 0.0, requests)
