"""Judges whether an isolation has helped users, by comparing the present with the baseline from before it.

This is a before-and-after comparison by an ordered list of rules: see `judge`. The rules combine fixed minimum effect
sizes with the binomial likelihood-ratio test and the G-test of `chance.py`. Failures and waits are weighed in seconds:
a failed request costs its user `PATIENCE_S`. An *account* counts the good and failed requests in a window.

All functions are pure. In each of them, `before` is the symptom that led to the isolation, and `now` the measurements.

A verdict names the time that its share before covers. If IACE acts sooner than that, the window includes time before
the fault: 5 % of failures, drained after 7 s of a window of 15 s, show as 2.3 %.

Source: docs/account.md.
"""

import math
from enum import StrEnum
from typing import NamedTuple, Unpack

from metrics.figures import FAILURES_MIN, Account, BlindSpot
from metrics.fleet.account import PATIENCE_S
from state.journal.baseline_records import Baseline, Share, Symptom, Users
from state.machine import event_fields as ev
from state.nodes.effect import clients
from state.nodes.effect.losses import are_harm
from state.nodes.effect.measured import (
    EFFECT_SHARE_MIN,
    EFFECT_WINDOWS,
    UNCHANGED_SHARE_MIN,
    Measured,
    rejected,
    unserved,
    useful_answers,
)
from state.nodes.evidence.chance import CHANGE_NATS_MIN, LIKELY_NATS_MIN, beyond_chance, shares_differ
from state.nodes.evidence.workload import IDLE_MAX

# Fraction of the bad requests that the isolated nodes must have had, for a spread to stand out from usual variation.
ISOLATED_PART_MIN = 1 / 3
GAIN_NATS_MIN = 2.0  # evidence that failures have become fewer: two standard deviations
GAIN_DEVIATIONS = 2.0  # a gain in time must exceed this many standard deviations of the mean wait in a window
# With fewer avoided bad requests in a window, users might have met none without the isolation either.
AVOIDED_REQUESTS_MIN = 8.0
KEPT_ANSWERS_MIN = 0.9  # users are harmed if they keep a smaller share of their good answers a second
WAIT_MARGIN = 1.15  # the wait at busy peers may be this many times as long as one window shows


class Effect(StrEnum):
    """What an isolation has done for users. The journal stores these codes."""

    HARMED = "harmed"
    CLIENT = "client"
    NO_GAIN = "no_gain"
    HELPED = "helped"
    UNKNOWN = "unknown"

    @property
    def helped(self) -> bool | None:
        """The field `helped` of events and reports. The server returns if it is False."""
        return None if self is Effect.UNKNOWN else self is Effect.HELPED


class Verdict(NamedTuple):
    """An effect with its figures.

    Attributes:
        effect: what the isolation has done.
        before, after: the service's shares of bad requests.
        cause_gone_below: the share below which a cause outside the server counts as gone.
        moved_to: the peer that has a client's bad requests now.
        facts: further fields of the event.
        window_s: the time in which `before` was counted, if that is not the window of the signal.
    """

    effect: Effect
    before: float
    after: float
    cause_gone_below: float = 0.0
    moved_to: str | None = None
    facts: ev.VerdictFigures = ev.VerdictFigures()
    window_s: float | None = None


def judge(baseline: Baseline, now: Measured) -> Verdict | None:
    """Return the first verdict that applies, or None if there is nothing new to say.

    1. HARMED: users lose more requests than before, or get fewer useful answers.
    2. CLIENT: the bad requests have moved to one peer, have followed the sessions, or stay although users leave.
    3. None: the server still gets its requests and still fails them, so the isolation has not been tried yet.
    4. HELPED: the bad requests have ended, and users pay less in failures and wait. UNKNOWN unless that is sure.
    5. NO_GAIN: healthy servers have the bad requests now, or failures that may be a client's outlast three windows.

    Only the first two can overturn an earlier HELPED or UNKNOWN. HARMED, CLIENT and NO_GAIN return the server with the
    cause `no_help`. Peers that queue do not wait for a verdict: `capacity/` returns it within seconds as `overload`.
    """
    before = baseline.symptom
    if before is None:
        return None
    harmed = (
        _judge_lost_answers(baseline, before, now) or _judge_failover(before, now) or _judge_useful_answers(before, now)
    )
    if harmed:
        return harmed
    by_client = _judge_move_to_peer(baseline, before, now) or _judge_client(baseline, before, now)
    if by_client:
        return by_client
    if not now.is_first or _is_untried(before, now):
        return None
    if _has_improved(before, now):
        return _judge_gain(baseline, before, now) or _judge_lasting_failures(before, now)
    return _judge_shared_cause(before, now) or _judge_lasting_failures(before, now)


def _judge_lost_answers(baseline: Baseline, before: Symptom, now: Measured) -> Verdict | None:
    """HARMED if the peers reject or fail the requests that have moved, so that users lose more than with the fault."""
    users = before.users
    if not users or not now.losses or now.is_held:
        return None
    saved_s = _saved_wait_s(baseline, users)
    for losses in now.losses:
        if are_harm(users, saved_s, losses, latest=now.losses[0]):
            return _verdict_by_losses(before, users, losses.lost.share, losses.useful / losses.window_s)
    return None


def _judge_failover(before: Symptom, now: Measured) -> Verdict | None:
    """HARMED if most requests fail without a server whose errors no user had met. It may have been a standby."""
    users = before.users
    account = now.at_failover
    if not users or not account or now.is_held:
        return None
    return _verdict_by_losses(before, users, account.ongoing_share, useful_answers(account) / account.window_s)


def _judge_useful_answers(before: Symptom, now: Measured) -> Verdict | None:
    """HARMED if users get fewer useful answers at the same demand, even if no error is counted.

    Servers report only what they have answered, so by their reports alone the demand is taken to be unchanged. If they
    also report durations, the rule for capacity can distinguish an overload from a fall in demand, and decides instead.
    """
    users = before.users
    account = now.account
    if not users or not account or now.is_held:
        return None
    # Before the window is filled, it mixes both times. After a few windows, a change is no effect of the isolation.
    if not now.is_settled or now.windows > EFFECT_WINDOWS:
        return None
    demand = unserved(account).requests
    # What bad or isolated servers still fail is not lost because of this isolation.
    failed_at_bad_servers = min(max(0.0, now.explained - account.past), account.ongoing + account.overdue)
    useful = useful_answers(account) + failed_at_bad_servers
    expected = users.useful_rate * account.window_s
    has_kept_answers = useful >= KEPT_ANSWERS_MIN * expected
    if has_kept_answers or not demand or account.blind_spot is BlindSpot.SILENT_SERVER:
        return None
    if account.blind_spot is BlindSpot.SERVERS_ONLY:
        has_lost = now.wait_s is None and beyond_chance(useful / (useful + expected), useful + expected, expected=0.5)
    else:
        share_before = users.useful_rate * users.window_s / users.unserved.requests
        share = useful / demand
        has_lost = share < KEPT_ANSWERS_MIN * share_before and beyond_chance(share, demand, expected=share_before)
    rates: ev.VerdictFigures = {
        "good_before": users.useful_rate,
        "good_after": useful_answers(account) / account.window_s,
    }
    return _verdict_by_account(Effect.HARMED, users, now, rates) if has_lost else None


def _judge_move_to_peer(baseline: Baseline, before: Symptom, now: Measured) -> Verdict | None:
    """CLIENT if the bad requests have moved to one peer. A server that has also failed itself stays out."""
    peer = next((peer for peer in now.new_bad_peers if clients.have_moved(before, peer)), None)
    if peer is None or not now.is_first or _is_untried(before, now):
        return None
    effect = Effect.CLIENT
    if before.has_own_fault:
        effect = Effect.HELPED if _is_sure_gain(baseline, before, now) else Effect.UNKNOWN
    verdict = _verdict_by_signal(effect, before, now.total.share, moved_rate=before.client_rate)
    return verdict._replace(moved_to=peer.name)


def _judge_client(baseline: Baseline, before: Symptom, now: Measured) -> Verdict | None:
    """CLIENT if the failures have followed the server's sessions, or have stayed with a client."""
    if not before.users or not now.account or not now.is_settled or now.is_held:
        return None
    has_moved_sessions = baseline.sessions_moved_s is not None and now.windows <= EFFECT_WINDOWS
    if has_moved_sessions and clients.are_most_failures(before, now.spread_rate, now.account.window_s):
        return _verdict_by_account(Effect.CLIENT, before.users, now, {"failures": "followed"})
    may_be_client = now.account.sees_users and not now.is_own_fault and (now.is_first or now.keeps_clients)
    if now.remaining and may_be_client and clients.have_stayed(before, baseline.usual_rate, now.remaining):
        return _verdict_by_account(Effect.CLIENT, before.users, now, {"failures": "stayed"})
    return None


def _is_untried(before: Symptom, now: Measured) -> bool:
    """Whether the server's users stay with it, and still meet its failures."""
    remaining = now.remaining
    if remaining is None or not now.keeps_clients or not clients.keeps_requests(before, remaining):
        return False
    failures_min = EFFECT_SHARE_MIN * before.failure_rate * remaining.window_s
    return remaining.bad >= failures_min > 0.0


def _has_improved(before: Symptom, now: Measured) -> bool:
    """Whether the service's share of bad requests has fallen by at least half of the server's part."""
    if before not in now.together:
        return False
    gain = before.share - now.total.share
    return gain >= EFFECT_SHARE_MIN * before.expected_gain > 0.0


def _judge_gain(baseline: Baseline, before: Symptom, now: Measured) -> Verdict | None:
    """HELPED if the account confirms an improvement, and UNKNOWN if it cannot."""
    account = now.account
    if not beyond_chance(now.total.share, now.total.requests, expected=before.share, nats_min=LIKELY_NATS_MIN):
        return None
    if account and account.blind_spot is BlindSpot.LATE_ANSWERS:
        return None  # until it is known what has become of these requests
    if not account or not before.users or not _do_users_gain(before, now, cost_s=0.0):
        # Users may still meet failures that this signal does not count. The verdict then stays open.
        still_fails = account and account.sees_users and account.ongoing > FAILURES_MIN
        return None if still_fails else Verdict(Effect.UNKNOWN, before.share, now.total.share)
    users = before.users
    # The peers may have slowed down by more than the slow server had cost.
    if before.is_slowness and _added_wait_s(baseline, now) > _saved_wait_s(baseline, users):
        return None
    effect = Effect.HELPED if _is_sure_gain(baseline, before, now) else Effect.UNKNOWN
    facts: ev.VerdictFigures = {"rejected_share": rejected(account).share} if _added_rejections(users, account) else {}
    if before.is_slowness:
        return Verdict(effect, before.share, now.total.share, facts=facts)
    return Verdict(effect, users.unserved.share, unserved(account).share, facts=facts, window_s=users.window_s)


def _is_sure_gain(baseline: Baseline, before: Symptom, now: Measured) -> bool:
    """Whether users gain more than new rejections and longer waits cost them, and more than chance could undo.

    A fault is found when it is at its worst. With light traffic, the next window may have few failures anyway, and a
    single long request may cost as much as a slightly slow server.
    """
    users = before.users
    account = now.account
    if not users or not account or not account.requests or not now.at_server:
        return False
    moved = 1.0 - _kept_part(users, now.at_server)
    cost_s = _added_wait_s(baseline, now) + PATIENCE_S * _added_rejections(users, account)
    avoids_many = moved * before.bad_rate * account.window_s >= AVOIDED_REQUESTS_MIN
    if before.is_slowness:
        by_chance_s = GAIN_DEVIATIONS * (users.wait_s or 0.0) / math.sqrt(max(users.unserved.requests, 1.0))
        # The longer wait at nearly idle peers may be chance, but then the gain is no more certain than that.
        longer_s = 0.0 if now.wait_s is None or users.wait_s is None else now.wait_s - users.wait_s
        is_quicker = moved * _saved_wait_s(baseline, users) > max(cost_s, longer_s) + by_chance_s
        is_counted_gain = now.counts_requests and avoids_many and not cost_s  # a mean hides a slow route or tail
        return (is_quicker or is_counted_gain) and _do_users_gain(before, now, cost_s)
    have_met_failures = round(users.unserved.share * users.unserved.requests) >= FAILURES_MIN
    return have_met_failures and avoids_many and _do_users_gain(before, now, cost_s)


def _added_rejections(users: Users, account: Account) -> float:
    """The share of requests that get a 4xx in addition to the earlier ones; 0 if that may be chance."""
    earlier = Share(users.rejected_share, users.unserved.requests)
    later = rejected(account)
    has_risen = later.share > earlier.share and shares_differ(earlier, later, LIKELY_NATS_MIN)
    return later.share - earlier.share if has_risen else 0.0


def _kept_part(users: Users, at_server: Account) -> float:
    """The part of its earlier requests that the server still gets."""
    return at_server.requests / max(users.server_rate * at_server.window_s, 1e-9)


def _do_users_gain(before: Symptom, now: Measured, cost_s: float) -> bool:
    """Whether the server has fewer requests, and the service fewer failures; after slowness, no more failures.

    The gain cannot exceed the failures of the requests that have left the server, and must outweigh `cost_s` a request.
    It does not count if as many failures have ended at peers that IACE has left alone.
    """
    users = before.users
    account = now.account
    if not users or not account or not now.at_server or not account.sees_users or not account.requests:
        return False
    kept_share = _kept_part(users, now.at_server)
    if kept_share >= UNCHANGED_SHARE_MIN or clients.are_most_failures(before, now.recovered_rate, account.window_s):
        return False
    earlier = users.unserved.share
    later = unserved(account).share
    if before.is_slowness:
        if later <= earlier:
            return True
        return not beyond_chance(later, account.requests, expected=earlier, nats_min=LIKELY_NATS_MIN)
    own_share = before.failure_rate * users.window_s / max(users.unserved.requests, 1e-9)
    gain_max = (1.0 - kept_share) * min(own_share, earlier)
    later = max(later, earlier - gain_max) + cost_s / PATIENCE_S
    # Failures that mostly remain are compared again in every tick, and sooner or later they dip by chance.
    nats_min = CHANGE_NATS_MIN if later > UNCHANGED_SHARE_MIN * earlier else GAIN_NATS_MIN
    return later < earlier and shares_differ(users.unserved, Share(later, account.requests), nats_min)


def _added_wait_s(baseline: Baseline, now: Measured) -> float:
    """How much longer a request may take at the other servers; 0 if that is unknown, or if they are nearly idle."""
    users = baseline.symptom.users if baseline.symptom else None
    peers = baseline.peers
    if not users or not peers or users.wait_s is None or now.wait_s is None:
        return 0.0
    rate = peers.rate + baseline.usual_rate / baseline.peer_count
    is_busy = rate * now.wait_s > IDLE_MAX  # by Little's law, this product is the number of open requests
    return max(0.0, WAIT_MARGIN * now.wait_s - users.wait_s) if is_busy else 0.0


def _saved_wait_s(baseline: Baseline, users: Users) -> float:
    """The wait that the server's slowness has added to the mean request of its service."""
    server = baseline.server
    excess_open = (server.open or 0.0) - server.rate * (users.wait_s or 0.0)
    return max(0.0, excess_open) * users.window_s / max(users.unserved.requests, 1.0)


def _judge_shared_cause(before: Symptom, now: Measured) -> Verdict | None:
    """NO_GAIN if healthy servers have taken over half of the bad requests of all isolated ones, as with a database."""
    if now.share_with_bad_peers is not None and now.share_with_bad_peers >= EFFECT_SHARE_MIN * before.share:
        return _verdict_by_signal(Effect.NO_GAIN, before, now.share_with_bad_peers)
    if before not in now.together or _has_ended_most_failures(before, now):
        return None
    first = now.together[0]
    expected = min(first.share, sum(symptom.expected_gain for symptom in now.together))
    if not _have_spread(first, now.at_healthy, expected):
        return None
    cause_gone_below = now.total.share * (1 - EFFECT_SHARE_MIN * expected / first.share)
    return Verdict(Effect.NO_GAIN, before.share, now.total.share, cause_gone_below)


def _have_spread(first: Symptom, at_healthy: Share, expected_gain: float) -> bool:
    """Whether the healthy servers have clearly more bad requests than before the `first` isolation."""
    earlier = first.at_healthy
    is_large_part = expected_gain >= ISOLATED_PART_MIN * first.share > 0.0
    has_risen = at_healthy.share - earlier.share > EFFECT_SHARE_MIN * expected_gain
    if not is_large_part or not has_risen:
        return False
    if not beyond_chance(at_healthy.share, at_healthy.requests, expected=earlier.share):
        return False
    # The earlier share is only a sample too.
    return earlier.requests > 0.0 and shares_differ(earlier, at_healthy)


def _has_ended_most_failures(before: Symptom, now: Measured) -> bool:
    """Whether the whole service has far fewer failures than a useless server had, so that they cannot have moved."""
    account = now.account
    if account is None or before.did_most_work:
        return False
    return account.ongoing + account.overdue < EFFECT_SHARE_MIN * before.failure_rate * account.window_s


def _judge_lasting_failures(before: Symptom, now: Measured) -> Verdict | None:
    """NO_GAIN if failures that may be a client's still go on after three windows.

    Other changes and other bad servers usually postpone a verdict. They must not keep a healthy server out.
    """
    if now.windows < EFFECT_WINDOWS or now.is_held or not now.account:
        return None
    # With cookies or a hash, one broken client makes its server look bad, but that still gives its usual good answers.
    may_be_client = now.keeps_clients and before.did_most_work
    if not may_be_client:
        return None
    rate = now.spread_rate
    if now.remaining and not now.is_own_fault and not clients.keeps_requests(before, now.remaining):
        rate += now.remaining.bad / now.remaining.window_s
    if not clients.are_most_failures(before, rate, now.account.window_s):
        return None
    return _verdict_by_signal(Effect.NO_GAIN, before, now.total.share, is_unproven=not now.is_own_fault)


def _verdict_by_signal(effect: Effect, before: Symptom, share: float, **facts: Unpack[ev.VerdictFigures]) -> Verdict:
    """Build a verdict that compares the shares of bad requests by the signal of the isolation."""
    cause_gone_below = before.share_without + EFFECT_SHARE_MIN * before.expected_gain
    return Verdict(effect, before.share, share, cause_gone_below, facts=facts)


def _verdict_by_losses(before: Symptom, users: Users, lost_share: float, useful_rate: float) -> Verdict:
    """Build the verdict HARMED, which compares the shares of requests that users have lost."""
    facts: ev.VerdictFigures = {"lost_share": lost_share, "good_before": users.useful_rate, "good_after": useful_rate}
    verdict = _verdict_by_signal(Effect.HARMED, before, lost_share, **facts)
    return verdict._replace(before=users.lost.share, window_s=users.window_s)


def _verdict_by_account(effect: Effect, users: Users, now: Measured, facts: ev.VerdictFigures) -> Verdict:
    """Build a verdict that compares the present share with the earlier share of failed or overdue requests."""
    share = now.total.share
    return Verdict(effect, users.unserved.share, share, EFFECT_SHARE_MIN * share, facts=facts, window_s=users.window_s)
