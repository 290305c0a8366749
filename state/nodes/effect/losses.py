"""Finds the answers that users have lost to an isolation, within seconds of it.

A server may hold what no other one has: a chat room, a document, a file. Its peers then answer the requests that have
moved with 404 or an error. That needs no queue, and no peer need differ from the others, so only the *account* shows
it: the totals of what the users of the service got.

The share of lost requests before and after the isolation is compared by a G-test (`chance.py`). A Poisson likelihood
ratio (`added_errors.py`) then checks that the losses have replaced good answers. Evidence is in *nats*, the natural
logarithm of a likelihood ratio.

Source: docs/account.md.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.account import PATIENCE_S
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools
from state.governor_inputs import NodeView, ServicePart
from state.journal.baseline_records import Baseline, Share, Users
from state.nodes.evidence.added_errors import Answers
from state.nodes.evidence.chance import shares_differ

MORE_TIMES = 1.25  # factor by which the share of lost requests must grow to count as harm
DOUBT_NATS = 1.0  # evidence for another cause from which lost requests are not blamed on the isolation
FAILED_TOO = 0.25  # fraction of the server's failures from which a peer counts as faulty before the isolation
# Fraction of a window's lost share that the shortest window must show, to rule out a past burst.
LASTING_SHARE_MIN = 0.5


class Losses(NamedTuple):
    """What the users of a service got in one window.

    Attributes:
        requests: all new ones.
        useful: the answers that were neither failures nor rejections.
        rejected: the 4xx that have reached users, and the wrong answers of the peers.
        failed: the errors of the peers that have reached users; 0 where these may have another cause.
    """

    window_s: float
    requests: float
    useful: float
    rejected: float
    failed: float

    @property
    def lost(self) -> Share:
        """The requests that were rejected, or failed at a peer."""
        return Share((self.rejected + self.failed) / self.requests, self.requests)


def measure_losses(part: ServicePart, peers: Bools, window: int | None, *, counts_errors: bool) -> Losses | None:
    """Measure a window of the service; None without requests. `peers` is bool[N], whose failures count."""
    findings = part.view.findings
    account = findings.account(part.index, window)
    if account is None or not account.good + account.ongoing > 0.0:
        return None
    # Errors that the balancer has retried are in the signals, but not in the account.
    wrong = min(_bad_answers(part, peers, account.window_s, are_rejections=True), account.ongoing)
    errors = _bad_answers(part, peers, account.window_s, are_rejections=False) if counts_errors else 0.0
    return Losses(
        window_s=account.window_s,
        requests=account.good + account.ongoing + account.overdue,
        useful=account.good - account.rejected,
        rejected=account.rejected + wrong,
        failed=min(errors, account.ongoing - wrong),
    )


def with_faults(view: NodeView, peers: Bools, baseline: Baseline) -> Bools:
    """bool[N], those of these peers that failed before the isolation too, or have lost their own good answers since.

    Requests that have moved to a healthy peer, and fail there, come on top of its good answers.
    """
    has_fault = np.zeros_like(peers)
    before = baseline.symptom
    usual = baseline.peers
    if before is None or usual is None:
        return has_fault
    for index in np.flatnonzero(peers).tolist():
        tries = view.findings.server_account(index, 0)
        if tries is None or not tries.bad:
            continue
        earlier = before.peer(view.topology.nodes[index])
        had_failed = not before.is_slowness and earlier.latest_bad > FAILED_TOO * before.client_rate
        usual_good = usual.rate * (1.0 - usual.failure_share) * tries.window_s
        has_fault[index] = had_failed or Answers(tries.good, tries.bad, usual_good).nats_for_fault >= DOUBT_NATS
    return has_fault


def are_harm(before: Users, saved_s: float, losses: Losses, latest: Losses) -> bool:
    """Whether users lose more requests than before, in place of good answers, and still do so in the `latest` window.

    `saved_s` is the wait that the isolation saves the mean request. A scanner's 404 come on top of the good answers.
    """
    earlier = before.lost
    later = losses.lost
    tolerated = MORE_TIMES * earlier.share + saved_s / PATIENCE_S
    if (
        later.share <= tolerated
        or latest.lost.share < LASTING_SHARE_MIN * later.share
        or not shares_differ(earlier, later)
    ):
        return False
    added = (later.share - earlier.share) * later.requests
    return Answers(losses.useful, added, before.useful_rate * losses.window_s).nats_for_fault > -DOUBT_NATS


def _bad_answers(part: ServicePart, peers: Bools, window_s: float, *, are_rejections: bool) -> float:
    """The errors or the wrong answers of these servers in the window of this length, by the signal with the most."""
    findings = part.view.findings
    sums = [
        float(np.sum(findings.requests(signal.name, signal.windows_s.index(window_s))[0][peers]))
        for signal in findings.counts.requests
        if signal.kpi == ERROR_RATIO and not signal.is_waiting and window_s in signal.windows_s
        if signal.is_rejection == are_rejections
    ]
    return max(sums, default=0.0)
