"""Finds the servers that look bad by a balancer's counts, although they may have no fault."""

from collections.abc import Collection, Sequence

import numpy as np

from metrics.excuses import EXCUSED, Excuse, Excused
from metrics.fleet.activity import UNANSWERED, ActivityEvidence
from metrics.fleet.detector.signals import REJECTED
from metrics.fleet.statuses import ALWAYS_REJECTING
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, NodeId, RequestCounts

FAILURES_MIN = 5.0  # in a window, from which a server counts as failing
MOST_UNANSWERED, NEARLY_ALL = 0.5, 0.9  # shares of unanswered and of rejected requests that no single client explains

DIFFERENT, OVERTAKEN = EXCUSED[Excuse.ALWAYS_SLOWER], EXCUSED[Excuse.OVERTAKEN]
ONE_CLIENT = Excused(
    Excuse.ONE_CLIENT,
    "clients stay with their server, and only some of its requests are bad, which one client may cause; IACE can "
    "decide that from the access log (--log), or from metrics by route",
)


def excuses(
    evidence: ActivityEvidence, signals: Sequence[RequestCounts], with_own_clients: Collection[NodeId] = ()
) -> dict[NodeId, Excused]:
    """The servers that have an excuse, by the latest `signals` of the evidence. Failed requests outweigh any.

    `with_own_clients` are the servers whose clients stay with them.
    """
    overtaken = evidence.slowness.overtaken()
    if overtaken.any():
        overtaken &= _is_suspect(signals) & ~_fails(signals)
    always_slower = evidence.slowness.always_slower()
    if always_slower.any():
        always_slower &= ~_fails(signals)
    excused = dict.fromkeys(_bad_for_few(evidence, signals, with_own_clients), ONE_CLIENT)
    for servers, excuse in ((overtaken, OVERTAKEN), (always_slower, DIFFERENT)):
        excused |= {evidence.servers[server]: excuse for server in np.flatnonzero(servers).tolist()}
    return excused | always_rejecting(evidence.statuses.has_always_rejected(), signals, evidence.servers)


def always_rejecting(
    has_always: Bools, signals: Sequence[RequestCounts], servers: Sequence[NodeId]
) -> dict[NodeId, Excused]:
    """The excuses of the servers that have always rejected requests, bool[N], unless they fail by another signal."""
    if has_always.any() and (others := [counts for counts in signals if counts.name != REJECTED]):
        has_always = has_always & ~_fails(others)
    return {servers[server]: ALWAYS_REJECTING for server in np.flatnonzero(has_always).tolist()}


def _bad_for_few(
    evidence: ActivityEvidence, signals: Sequence[RequestCounts], among: Collection[NodeId]
) -> list[NodeId]:
    """The servers `among` these that look bad, although one client's requests may be the cause."""
    if not among:
        return []
    (unanswered,) = (counts for counts in signals if counts.name == UNANSWERED)
    hangs = (unanswered.bad > MOST_UNANSWERED * unanswered.of).any(axis=0) | _is_proven(unanswered)
    fails = _fails([counts for counts in signals if counts.name not in {UNANSWERED, REJECTED}])
    for rejected in (counts for counts in signals if counts.name == REJECTED):
        fails |= rejected.bad[0] > NEARLY_ALL * rejected.of[0]
    suspects = np.flatnonzero(_is_suspect(signals) & ~hangs & ~fails & ~evidence.slowness.on_trial)
    suspects = suspects[np.array([evidence.servers[server] in among for server in suspects.tolist()], np.bool_)]
    is_steady = evidence.slowness.steadily_slow(suspects)
    return [evidence.servers[server] for server, steady in zip(suspects.tolist(), is_steady, strict=True) if not steady]


def _fails(signals: Sequence[RequestCounts]) -> Bools:
    """bool[N], the servers with more failed requests than are tolerated by one of these signals."""
    fails = np.zeros(signals[0].of.shape[1], np.bool_)
    for counts in signals:
        if counts.kpi == ERROR_RATIO:
            fails |= ((counts.bad >= FAILURES_MIN) & (counts.bad > counts.worse_by * counts.of)).any(axis=0)
    return fails


def _is_suspect(signals: Sequence[RequestCounts]) -> Bools:
    """bool[N], the servers that would look bad by one of these signals beside perfect peers."""
    is_suspect = np.zeros(signals[0].of.shape[1], np.bool_)
    for counts in signals:
        is_suspect |= (counts.bad > np.maximum(counts.worse_by * counts.of, 1.0)).any(axis=0) | _is_proven(counts)
    return is_suspect


def _is_proven(counts: RequestCounts) -> Bools:
    """bool[N], the servers of which a sequential test has proven a fault by this signal."""
    return np.zeros(counts.of.shape[1], np.bool_) if counts.proven is None else counts.proven.excess > 1.0
