"""Recognises bad requests that belong to a client, and not to the isolated server.

If the balancer sends all requests of a client to one server, a broken client makes that server look bad. An isolation
does not end these requests. They move to a peer, or they stay while other users leave. In both places they come on top
of the usual good answers, whereas the failures of a faulty server take their place.

The rules are heuristics that compare request rates before and after the isolation with fixed ratios. `have_stayed` also
uses the likelihood-ratio tests of `added_errors.py` and `chance.py`.
"""

from metrics.figures import FAILURES_MIN, Account
from state.journal.baseline_records import Symptom
from state.nodes.effect.measured import EFFECT_SHARE_MIN, UNCHANGED_SHARE_MIN, NewBadPeer
from state.nodes.evidence.added_errors import Answers
from state.nodes.evidence.chance import CHANGE_NATS_MIN, LIKELY_NATS_MIN, beyond_chance

MOVED_RATIO = (0.5, 2.0)  # range of a peer's added bad requests that counts as a move, relative to the server's
PRESENT_SHARE = 0.7  # share of the time since the drain for which the peer must have had these errors
MANY_FAILURES = 2.0 * FAILURES_MIN  # fewest failures in a window that show where failures occur


def have_moved(before: Symptom, peer: NewBadPeer) -> bool:
    """Whether a healthy peer has gained about as many bad requests at once, and has kept its good answers."""
    earlier = before.peer(peer.name)
    gained = peer.bad_rate - earlier.latest_bad
    lowest, highest = MOVED_RATIO
    was_healthy = earlier.latest_total > 0.0 and earlier.latest_bad <= gained / 4
    are_as_many = lowest * peer.filled * before.client_rate <= gained <= highest * before.client_rate
    usual_good = peer.growth * (earlier.latest_total - earlier.latest_bad)
    keeps_good = peer.counts_time or peer.good_rate + gained / 2 >= usual_good
    return was_healthy and are_as_many and keeps_good and peer.present >= PRESENT_SHARE


def have_stayed(before: Symptom, usual_rate: float, remaining: Account) -> bool:
    """Whether the failures at an isolated server come on top of its usual work, or outlast the users who have left."""
    if not before.did_most_work or not keeps_failures(before, remaining):
        return False
    answers = Answers(good=remaining.good, errors=remaining.bad, expected=usual_rate * remaining.window_s)
    if answers.nats_for_fault <= -LIKELY_NATS_MIN:
        return True
    share_before = before.bad_rate / (before.bad_rate + before.good_rate)
    return not keeps_requests(before, remaining) and beyond_chance(
        remaining.share, remaining.requests, expected=share_before, nats_min=CHANGE_NATS_MIN
    )


def keeps_failures(before: Symptom, remaining: Account) -> bool:
    """Whether an isolated server still has most of its failures."""
    failures_before = before.failure_rate * remaining.window_s
    return failures_before > 0.0 and remaining.bad >= max(MANY_FAILURES, UNCHANGED_SHARE_MIN * failures_before)


def keeps_requests(before: Symptom, remaining: Account) -> bool:
    """Whether an isolated server still gets most of its requests."""
    return remaining.requests >= UNCHANGED_SHARE_MIN * (before.bad_rate + before.good_rate) * remaining.window_s


def are_most_failures(before: Symptom, rate: float, window_s: float) -> bool:
    """Whether so many failures a second are at least half of those that the server had."""
    return rate * window_s >= MANY_FAILURES and rate >= EFFECT_SHARE_MIN * before.failure_rate > 0.0
