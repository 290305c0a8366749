"""Judges an isolation by the account of its service: have users gained, lost, or only kept their failures?

Each function compares the present with a `Baseline` from before the action. `benefit.py` records the verdicts.

Source: docs/account.md.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from metrics.figures import FAILURES_MIN, Account, BlindSpot
from metrics.fleet.model import nats_between
from metrics.kpi import ERROR_RATIO
from metrics.observation import NodeId
from state.governor_inputs import NodeView, ServicePart
from state.nodes.benefit_verdict import CHANGE_NATS_MIN, ENOUGH, LIKELY_NATS_MIN, beyond_chance
from state.nodes.workload import PATIENCE_S

GAIN_NATS_MIN = 2.0  # evidence that failures have become fewer: two standard deviations
KEPT_MIN = 0.9  # of the good answers a second; fewer are harm
UNCHANGED = 0.7  # of a server's requests or failures a second; if it still has more, its isolation has left them there
USERS_KEPT_MAX = 0.5  # of a server's good answers a second; with more, its balancer may be ignoring a lower weight
USUAL_WORK = 0.85  # of a peer's good answers; a server that gives as many has its failures on top of its usual work


@dataclass(frozen=True, slots=True, kw_only=True)
class Baseline:
    """A service just before the isolation of one of its servers; rates are per second.

    Attributes:
        at_s: plant time.
        signal: the signal by which the server was bad.
        is_slowness: whether that signal counts slow requests, and not failed ones.
        account: that of the service.
        request_rate: all requests of the server.
        failure_rate, good_rate: the server's requests since its fault began, which may be later than the window.
        peer_good_rate: the good answers of a typical peer.
        peer_failure_rates: the failures of each peer that had any.
    """

    at_s: float
    signal: str
    is_slowness: bool
    account: Account
    request_rate: float
    failure_rate: float
    good_rate: float
    peer_good_rate: float
    peer_failure_rates: Mapping[NodeId, float] = field(default_factory=dict)

    @property
    def did_most_work(self) -> bool:
        """Whether the server still gave at least half as many good answers as a peer."""
        return self.good_rate >= ENOUGH * self.peer_good_rate

    @property
    def useful_rate(self) -> float:
        """The useful answers of the service, as they were once the fault had begun."""
        account = self.account
        still_to_fail = max(0.0, self.failure_rate * account.window_s - account.ongoing)
        return max(0.0, useful_answers(account) - still_to_fail) / account.window_s


@dataclass(frozen=True, slots=True)
class SessionMove:
    """A service just before the sessions of a drained server were moved.

    Attributes:
        sessions: the requests of these sessions.
        peers: the servers that were healthy.
        at_peers: their requests.
    """

    sessions: Account
    peers: frozenset[NodeId]
    at_peers: Account


def baseline(part: ServicePart, index: int, signal: str, now_s: float) -> Baseline | None:
    """The baseline for the server at this index; None if nothing counts failures, or the signal is a gauge."""
    findings = part.view.findings
    account = findings.account(part.index)
    counts = findings.counts.named(signal)
    at_server = findings.server_account(index)
    if account is None or counts is None or at_server is None:
        return None
    is_slowness = counts.kpi != ERROR_RATIO
    bad, requests = (values / counts.windows_s[counts.middle] for values in findings.requests(signal))
    latest_bad, latest_requests = (float(rates[index]) for rates in findings.latest_rates(signal))
    share = float(np.fmax(findings.own_values(signal)[index], latest_bad / max(latest_requests, 1e-9)))
    rate = max(latest_requests, float(requests[index]))
    peers = part.view.active & part.view.group_of(index)
    peers[index] = False
    failing_peers = [] if is_slowness else np.flatnonzero(peers & (bad > 0.0)).tolist()
    return Baseline(
        at_s=now_s,
        signal=signal,
        is_slowness=is_slowness,
        account=account,
        request_rate=at_server.requests / at_server.window_s,
        failure_rate=0.0 if is_slowness else share * rate,
        good_rate=(1.0 - share) * rate,
        peer_good_rate=float(np.median((requests - bad)[peers])) if peers.any() else math.inf,
        peer_failure_rates={part.view.topology.nodes[peer]: float(bad[peer]) for peer in failing_peers},
    )


def has_gained(before: Baseline, after: Account, at_server: Account, longer_s: float = 0.0) -> bool:
    """Whether the server has fewer requests, and the service fewer failures; after slowness, no more failures.

    The gain cannot exceed the failures of the requests that have left the server. It must outweigh that requests now
    take `longer_s` more.
    """
    usual_requests = before.request_rate * at_server.window_s
    is_relieved = at_server.requests < UNCHANGED * usual_requests
    if not after.sees_users or not after.requests or not is_relieved:
        return False
    earlier, later = unserved_share(before.account), unserved_share(after)
    if before.is_slowness:
        return later <= earlier or not beyond_chance(later, after.requests, expected=earlier, nats_min=LIKELY_NATS_MIN)
    requests_before = _demand(before.account)
    own_share = before.failure_rate * before.account.window_s / max(requests_before, 1e-9)
    moved_share = 1.0 - at_server.requests / usual_requests
    later = max(later, earlier - moved_share * min(own_share, earlier)) + longer_s / PATIENCE_S
    if later >= earlier:
        return False
    # The earlier share is a sample too, and a fault is found when its failures bunch by chance.
    nats = nats_between(earlier * requests_before, requests_before, later * after.requests, after.requests)
    # Failures that mostly remain are compared again in every tick, and sooner or later they dip by chance.
    return bool(nats >= (CHANGE_NATS_MIN if later > UNCHANGED * earlier else GAIN_NATS_MIN))


def have_peers_recovered(before: Baseline, peers: Iterable[NodeId], at_peers: Account) -> bool:
    """Whether as many failures have ended at these peers, which IACE has left alone. That points to a shared cause."""
    ended = sum(before.peer_failure_rates[peer] for peer in peers) * at_peers.window_s - at_peers.bad
    return ended >= max(2.0 * FAILURES_MIN, ENOUGH * before.failure_rate * at_peers.window_s)


def has_ended_most_failures(before: Baseline, after: Account) -> bool:
    """Whether the whole service has far fewer failures than the server had, so that they cannot just have moved."""
    return after.ongoing + after.overdue < ENOUGH * before.failure_rate * after.window_s


def has_lost(before: Baseline, after: Account, explained: float) -> bool:
    """Whether users get fewer useful answers at the same demand, even if no error is counted.

    `explained` are the failures of servers that are bad themselves. Servers report only what they have answered, so by
    their reports alone the demand is taken to be unchanged.
    """
    useful = useful_answers(after) + min(explained, after.ongoing + after.overdue)
    expected = before.useful_rate * after.window_s
    if useful >= KEPT_MIN * expected or not _demand(after) or after.blind_spot is BlindSpot.SILENT_SERVER:
        return False
    if after.blind_spot is BlindSpot.SERVERS_ONLY:
        return beyond_chance(useful / (useful + expected), useful + expected, expected=0.5)
    share, expected_share = useful / _demand(after), expected / _demand(before.account)
    return share < KEPT_MIN * expected_share and beyond_chance(share, _demand(after), expected=expected_share)


def has_lost_users(before: Baseline, latest: Account) -> bool:
    """Whether a lower weight keeps most users away from a server now. Only then can its failures point to a client."""
    return latest.good < USERS_KEPT_MAX * before.good_rate * latest.window_s


def failures_stay(before: Baseline, at_server: Account, *, is_drained: bool) -> bool:
    """Whether an isolated server keeps its failures because they belong to a client that stays with it.

    The failures of a faulty server become fewer with its requests, and have taken the place of good answers.
    """
    if before.is_slowness or not before.did_most_work:
        return False
    if at_server.bad < max(2.0 * FAILURES_MIN, UNCHANGED * before.failure_rate * at_server.window_s):
        return False
    if is_drained and before.good_rate >= USUAL_WORK * before.peer_good_rate:
        return True
    share_before = before.failure_rate / (before.failure_rate + before.good_rate)
    has_fewer_good = at_server.good < UNCHANGED * before.good_rate * at_server.window_s
    return has_fewer_good and beyond_chance(
        at_server.share, at_server.requests, expected=share_before, nats_min=CHANGE_NATS_MIN
    )


def failures_follow(move: SessionMove, at_peers: Account) -> bool:
    """Whether the failures of some sessions have moved with them to the healthy servers."""
    added_rate = at_peers.bad / at_peers.window_s - move.at_peers.bad / move.at_peers.window_s
    if added_rate < ENOUGH * move.sessions.bad / move.sessions.window_s or not move.at_peers.requests:
        return False
    return beyond_chance(at_peers.share, at_peers.requests, expected=move.at_peers.share, nats_min=CHANGE_NATS_MIN)


def failures_continue(
    failure_rate: float, at_server: Account, at_peers: Sequence[Account], *, is_own_fault: bool
) -> bool:
    """Whether servers that may be healthy still have at least half of the failures of an isolated server.

    The failures of a server that has lost good answers are its own fault, and do not count. An isolated server has
    fewer anyway, so `is_own_fault` says whether it had lost them with its full weight.
    """
    if not at_peers:
        return False
    usual_rate = statistics.fmean(account.good / account.window_s for account in (at_server, *at_peers))
    working = [account for account in at_peers if account.good >= ENOUGH * usual_rate * account.window_s]
    if not is_own_fault or at_server.good >= USUAL_WORK * usual_rate * at_server.window_s:
        working.append(at_server)
    has_many = sum(account.bad for account in working) >= 2.0 * FAILURES_MIN
    return has_many and sum(account.bad / account.window_s for account in working) >= ENOUGH * failure_rate


def at_servers(view: NodeView, nodes: Iterable[NodeId], window_s: float) -> Account:
    """The tries at some servers together in the middle window, which has this length."""
    accounts = list(filter(None, map(view.findings.server_account, np.flatnonzero(view.among(nodes)).tolist())))
    return Account(
        window_s=window_s,
        good=sum(account.good for account in accounts),
        bad=sum(account.bad for account in accounts),
    )


def useful_answers(account: Account) -> float:
    """The answers that are neither failures nor rejections."""
    return account.good - account.rejected


def unserved_share(account: Account) -> float:
    """The share of new requests that fail or are overdue; 0 without requests."""
    return (account.ongoing + account.overdue) / max(_demand(account), 1e-9)


def _demand(account: Account) -> float:
    return account.good + account.ongoing + account.overdue
