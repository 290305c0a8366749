"""Compares IACE's claims about slowness with the clients' records, as `checks.py` does for failures.

Sources differ in what they call slow, so a claim is only untrue if it fits no sensible meaning. A request is *clearly
slow* if it is answered after more than twice the time of 99 % of the requests before anything happened.
"""

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.checks import (
    NOTICE_S,
    WRONG_TIMES,
    Rule,
    Violation,
    exceeds,
    first_of_each_rule,
    has_had_time,
    windows,
)
from testbed.audit.record import Claim, Record, Results
from testbed.audit.situations import BEGIN_S

SLOW_MAX = 0.1  # the default limit of `slow_ratio`
CLEAR_TIMES = 2.0
CLEAR_MIN_S = 0.1
COUNTED_MIN = 0.5  # of the clearly slow requests, where IACE does not say which duration is slow


class Usual(NamedTuple):
    """The response times while nothing is wrong.

    Attributes:
        median_s, longest_s: within which half of the requests, and 99 % of them, are answered.
        means_s: the mean at the lowest load, and at the highest.
    """

    median_s: float
    longest_s: float
    means_s: tuple[float, float] = (0.0, np.inf)

    @classmethod
    def of(cls, results: Results) -> Usual:
        """The times of these requests."""
        median_s, longest_s = np.percentile(results.took_s, [50, 99]).tolist()
        mean_s = float(results.took_s.mean())
        return cls(median_s, longest_s, (mean_s, mean_s))

    @property
    def clearly_slow_s(self) -> float:
        """The time after which an answer is clearly slow."""
        return max(CLEAR_TIMES * self.longest_s, CLEAR_MIN_S)


def untrue_claims_of_speed(record: Record, usual: Usual | None = None) -> list[Violation]:
    """The first untrue claim of each kind. By default, the beginning of the situation shows what is usual."""
    clients = _Clients(record, usual or Usual.of(record.results.between(-np.inf, BEGIN_S)))
    return first_of_each_rule(violation for claim in record.claims for violation in _check(record, claim, clients))


class _Clients:
    """How long the clients have waited."""

    def __init__(self, record: Record, usual: Usual) -> None:
        self._record = record
        self._took_s = record.results.took_s
        self.median_s = usual.median_s
        self.clearly_slow_s = usual.clearly_slow_s
        self.usual_means_s = usual.means_s
        self._slow_before = cache(self._count)
        results = record.results
        service = record.situation.service
        # A server may work on a request until the balancer's timeout, although its user has left.
        self._has_left = self._took_s > 0.99 * service.patience_s
        self._waited_before = np.append(0.0, np.cumsum(np.where(self._has_left, 0.0, self._took_s)))
        self._left_before = np.append(0, np.cumsum(self._has_left))
        self._good_waited_before = np.append(0.0, np.cumsum(self._took_s * (1.0 - results.has_failed)))

    def least(self, claim: Claim, above_s: float) -> float:
        """The share of requests that were answered later than this throughout the time before a claim."""
        return float(self._shares(claim, self._slow_before(above_s, with_failed=False)).min())

    def most(self, claim: Claim, above_s: float) -> float:
        """The highest share in that time that took longer or failed; a server answers those whose users have left."""
        return float(self._shares(claim, self._slow_before(above_s, with_failed=True)).max())

    def mean_times_s(self, claim: Claim) -> tuple[float, float]:
        """The lowest and the highest mean wait in the windows that a claim's response time may cover.

        Sources differ in whether they time failed requests, so these count in the way that suits each end.
        """
        record = self._record
        starts_s, ends_s = windows(record, claim._replace(window_s=claim.response_window_s))
        first, end = np.searchsorted(record.results.ended_s, (starts_s, ends_s), side="right")
        failed, requests = record.results.ended(starts_s, ends_s)
        waited_s = self._waited_before[end] - self._waited_before[first]
        of_all_s = waited_s / np.maximum(requests, 1)
        of_good_s = (self._good_waited_before[end] - self._good_waited_before[first]) / np.maximum(requests - failed, 1)
        timeout_s = record.situation.service.timeout_s
        earlier = np.searchsorted(record.results.ended_s, starts_s - timeout_s)
        left = self._left_before[end] - self._left_before[earlier]
        with_left_s = (waited_s + left * timeout_s) / np.maximum(requests - failed + left, 1)
        return float(np.minimum(of_all_s, of_good_s).min()), float(with_left_s.max())

    def _count(self, above_s: float, *, with_failed: bool) -> Floats:
        is_slow = np.where(self._record.results.has_failed, with_failed, self._took_s > above_s)
        return np.append(0.0, np.cumsum(is_slow))

    def _shares(self, claim: Claim, slow_before: Floats) -> Floats:
        first, end = np.searchsorted(self._record.results.ended_s, windows(self._record, claim, NOTICE_S), side="right")
        return (slow_before[end] - slow_before[first]) / np.maximum(end - first, 1)


def _check(record: Record, claim: Claim, clients: _Clients) -> Iterator[Violation]:
    is_on_purpose = claim.at_s in record.slow_on_purpose_s
    yield from _check_times(claim._replace(usual_ms=None) if is_on_purpose else claim, clients)
    if not has_had_time(record, claim):
        return
    share = clients.least(claim, clients.clearly_slow_s)
    truth = f"at {claim.at_s:.0f} s clients waited over {clients.clearly_slow_s:.2f} s for {share:.0%}"
    if claim.slow_by_log is not None and exceeds(claim.slow_by_log, most := clients.most(claim, clients.median_s)):
        text = f"{truth}, and IACE counted {claim.slow_by_log:.0%}, not up to {most:.0%}"
        yield Violation(Rule.SLOW_SHARE, text, claim.at_s)
    if claim.slow_ratio is not None and not claim.is_share_of_time:
        least = clients.least(claim, claim.slow_above_s) if claim.slow_above_s else COUNTED_MIN * share
        most = clients.most(claim, claim.slow_above_s or clients.median_s)
        if exceeds(least, claim.slow_ratio) or exceeds(claim.slow_ratio, most):
            yield Violation(
                Rule.SLOW_SHARE,
                f"{truth}, and IACE said {claim.slow_ratio:.0%}, not {least:.0%} to {most:.0%}",
                claim.at_s,
            )
    if is_on_purpose or not exceeds(share, SLOW_MAX) or (claim.slow_ratio is None and claim.admits_blind_spot):
        return
    if claim.is_healthy:
        yield Violation(Rule.HEALTHY_BUT_SLOW, truth, claim.at_s)
    if claim.has_nothing_to_do:
        yield Violation(Rule.NOTHING_TO_DO_BUT_SLOW, f"{truth}; the problem was: {claim.problem}", claim.at_s)
    if claim.at_s in record.resolved_s and not claim.problem:
        yield Violation(Rule.RESOLVED_BUT_SLOW, truth, claim.at_s)


def _check_times(claim: Claim, clients: _Clients) -> Iterator[Violation]:
    """The response time of a service, and its usual one."""
    if claim.response_ms is not None:
        yield from _check_time(Rule.SERVICE_TIME, claim.at_s, claim.response_ms, clients.mean_times_s(claim))
    if claim.usual_ms is not None:
        yield from _check_time(Rule.USUAL_TIME, claim.at_s, claim.usual_ms, clients.usual_means_s)


def _check_time(rule: Rule, at_s: float, stated_ms: float, means_s: tuple[float, float]) -> Iterator[Violation]:
    lowest_ms = 1000.0 * min(means_s)
    highest_ms = 1000.0 * max(means_s)
    if not lowest_ms / WRONG_TIMES <= stated_ms <= WRONG_TIMES * highest_ms:
        text = f"at {at_s:.0f} s IACE said {stated_ms:.0f} ms, and clients had {lowest_ms:.0f} to {highest_ms:.0f} ms"
        yield Violation(rule, text, at_s)
