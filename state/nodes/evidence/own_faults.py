"""Proves that a fault is a server's own, so that no single client costs other users their sessions.

| proof | why one client does not explain it | enough for what cannot be undone |
|---|---|---|
| a log shows the fault at many clients | they are many | yes |
| the server answers IACE's probes with errors | no client has sent these requests | if it keeps doing so |
| good answers are missing, as in a hang | a broken client only adds requests | if neither users nor probes get any |

The last proof is a one-sided binomial likelihood-ratio test of the server's part of its group's good answers against
its usual part. It misleads if a busy client had sent many of the good requests before it broke. So by itself it only
supports steps that IACE can take back.

Sessions that have moved stay at their new servers, and may overload these. So after a move, only errors and probes
count against the peers, and their waits do not.

An isolated server gives fewer good answers anyway, so the last proof needs its full weight. A proof lasts until the
server has passed its probation.

Source: docs/sessions.md.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from metrics.figures import FAILURES_MIN, Account
from metrics.fleet.model import nats_against
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, NodeId
from state.action import Readiness
from state.governor_inputs import Draft, NodeView
from state.nodes.evidence.added_errors import PROOF_NATS, AddedErrors
from state.nodes.evidence.session_price import CONFIDENCE_DEVIATIONS
from state.nodes.evidence.start_watch import StartWatch
from state.nodes.evidence.workload import has_errors

LARGE_SHARE = 0.4  # share of failed requests from which missing good answers show within seconds
PROOF_WAIT_S = 20.0  # longest delay of such a server's isolation, to wait for that proof
UNEVEN_S = 600.0  # how long after an isolation a server has fewer sessions than its peers
_NO_ANSWER = frozenset({Readiness.HANGS, Readiness.LOADING, Readiness.REFUSES, Readiness.UNREACHABLE})


@dataclass(frozen=True, slots=True)
class _Suspicion:
    """A server that looks bad with its full weight.

    Attributes:
        since_s: the plant time at which that began.
        usual_ratio: its good answers before, as a multiple of a peer's; None if it is new.
    """

    since_s: float
    usual_ratio: float | None


class OwnFaults:
    """Tracks which faults are *proven* to be the server's own, and which are *certain*: enough to end sessions.

    An isolated server cannot give its proof again, so the journal keeps it.
    """

    def __init__(self, starts: StartWatch, added_errors: AddedErrors) -> None:
        self._starts = starts
        self._added_errors = added_errors
        self._proven: set[NodeId] = set()
        self._certain: set[NodeId] = set()
        self._isolated_at: dict[NodeId, float] = {}  # the latest plant time, while that is recent
        self._emptied_at: dict[NodeId, float] = {}  # the same for maintenance
        self._suspicions: dict[NodeId, _Suspicion] = {}

    def is_proven(self, node: NodeId) -> bool:
        """Whether the present fault of a server is proven to be its own."""
        return node in self._proven

    def is_certain(self, node: NodeId) -> bool:
        """Whether that proof is enough for a step that cannot be undone, such as the end of the server's sessions."""
        return node in self._certain

    def awaits_proof(self, view: NodeView, index: int, now_s: float) -> bool:
        """Whether to delay an isolation, because it would hide missing good answers that may show in seconds."""
        suspicion = self._suspicions.get(view.topology.nodes[index])
        return suspicion is not None and now_s - suspicion.since_s < PROOF_WAIT_S and _may_be_large(view, index)

    def update(self, draft: Draft, view: NodeView, looks_bad: Bools, critical: float) -> None:
        """Take in a tick, in which some servers look bad by exceeding the `critical` score."""
        records = draft.state.nodes
        withheld = set(filter(draft.state.is_withheld, records))
        suspects = {view.topology.nodes[index] for index in np.flatnonzero(looks_bad).tolist()}
        suspects |= {node for node in withheld if records[node].for_repair_of is None} | draft.state.wells
        suspects = {node for node in suspects - view.replaced if node in view.topology.index}
        self._proven &= suspects
        self._certain &= suspects
        self._certain |= suspects & view.servers.in_maintenance
        self._certain |= {node for node in suspects if self._starts.keeps_failing_probes(node, {Readiness.FAILS})}
        self._proven |= {node for node in suspects & withheld if records[node].is_own_fault}
        self._proven |= {node for node in suspects if self._starts.fails_probe(node, draft.now_s)}
        self._isolated_at = _recent(self._isolated_at, withheld, draft.now_s)
        self._emptied_at = _recent(self._emptied_at, view.servers.in_maintenance, draft.now_s)
        suspects = {node for node in suspects - self._certain if not self._may_be_crowded(view, node, critical)}
        self._certain |= suspects & view.servers.hitting_many_clients
        self._certain |= {node for node in suspects & self._proven if self._answers_nobody(view, node)}
        self._proven |= self._certain
        earlier = self._suspicions
        self._suspicions = {}
        for node in suspects - self._proven - withheld:
            index = view.topology.index[node]
            if not view.active[index] or not view.keeps_clients(node):
                continue
            peers = view.group_of(index) & view.active & ~view.reduced & ~looks_bad & ~view.among([node])
            served_s = min(view.findings.counts.evidence_s[index], draft.now_s - self._isolated_at.get(node, -np.inf))
            suspicion = earlier.get(node) or _Suspicion(draft.now_s, _usual_ratio(view, index, peers, served_s))
            # Short windows count only at first, since one of them would sooner or later have few answers by chance.
            windows = (0, None, -1) if draft.now_s - suspicion.since_s < PROOF_WAIT_S else (-1,)
            lacks_answers = any(
                _lacks_answers(view, index, peers, suspicion.usual_ratio, window)
                for window in windows
                if _fails_many(view.findings.server_account(index, window), served_s)
            )
            if lacks_answers or (node not in self._isolated_at and self._added_errors.is_own_fault(node)):
                self._proven.add(node)
            else:
                self._suspicions[node] = suspicion

    def _answers_nobody(self, view: NodeView, node: NodeId) -> bool:
        """Whether a server answers neither probes nor users. One that a client only keeps busy still answers some."""
        if not self._starts.keeps_failing_probes(node, _NO_ANSWER):
            return False
        account = view.findings.server_account(view.topology.index[node], 0)
        return account is not None and account.good < 1.0

    def _may_be_crowded(self, view: NodeView, node: NodeId, critical: float) -> bool:
        """Whether a server has got the sessions of a peer, and has no errors that would show a fault."""
        index = view.topology.index[node]
        has_got_sessions = (view.among(self._emptied_at.keys() - {node}) & view.group_of(index)).any()
        return bool(has_got_sessions and not has_errors(view, critical)[index])


def _recent(times_s: Mapping[NodeId, float], present: Iterable[NodeId], now_s: float) -> dict[NodeId, float]:
    """The times within `UNEVEN_S`, and `now_s` for the `present` servers."""
    return {node: at_s for node, at_s in times_s.items() if now_s - at_s < UNEVEN_S} | dict.fromkeys(present, now_s)


def _may_be_large(view: NodeView, index: int) -> bool:
    """Whether a server may have failed `LARGE_SHARE` of its requests since its fault began, which are few at first."""
    for counts in view.findings.counts.requests:
        if counts.kpi == ERROR_RATIO and counts.proven is not None and counts.proven.bad[index] > 0.0:
            share = counts.proven.share[index]
            if share * (1.0 + CONFIDENCE_DEVIATIONS / np.sqrt(counts.proven.bad[index])) >= LARGE_SHARE:
                return True
    return False


def _usual_ratio(view: NodeView, index: int, peers: Bools, served_s: float) -> float | None:
    """The good answers of a server before the middle window, as a multiple of a peer's; 1 if none are known.

    It is None for a server that has had its full weight only for a short `served_s`, and so may have few users.
    """
    longest = view.findings.server_account(index, -1)
    if longest is None or served_s < min(longest.window_s, view.findings.counts.evidence_s[peers].max(initial=0.0)):
        return None
    server = view.among([view.topology.nodes[index]])
    at_server, at_peers = (_good(view, nodes, -1) - _good(view, nodes, None) for nodes in (server, peers))
    return at_server * int(np.count_nonzero(peers)) / at_peers if min(at_server, at_peers) >= FAILURES_MIN else 1.0


def _fails_many(account: Account | None, served_s: float) -> bool:
    """Whether a large share has failed in a window in which the server had its full weight."""
    return account is not None and account.window_s <= served_s and account.share >= LARGE_SHARE


def _lacks_answers(view: NodeView, index: int, peers: Bools, usual_ratio: float | None, window: int | None) -> bool:
    """Whether a server gives fewer good answers than usual beyond chance. Without a usual ratio, it must give none."""
    good = _good(view, view.among([view.topology.nodes[index]]), window)
    total = good + _good(view, peers, window)
    if usual_ratio is None and good:
        return False
    usual_part = 1.0 / (1.0 + np.count_nonzero(peers) / (usual_ratio or 1.0))
    has_fewer = good < (1.0 - LARGE_SHARE / 2.0) * usual_part * total  # second tries may make up for half
    return bool(has_fewer and nats_against(good, total, usual_part) >= PROOF_NATS)


def _good(view: NodeView, servers: Bools, window: int | None) -> float:
    """The good answers of these servers in a window. Late ones count too, since one client can delay all others."""
    signals = (counts for counts in view.findings.counts.requests if counts.kpi == ERROR_RATIO)
    answers = [
        view.findings.requests(counts.name, window)
        for counts in signals
        if not counts.is_waiting and not counts.is_scraped
    ]
    total = max((float(ended[servers].sum()) for _, ended in answers), default=0.0)
    return max(0.0, total - sum(float(bad[servers].sum()) for bad, _ in answers))
