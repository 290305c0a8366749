"""Compares IACE's claims about slowness with the clients' records, as `checks.py` does for failures.

Sources differ in what they call slow, so a claim is only untrue if it fits no sensible meaning. A request is *clearly
slow* if it is answered after more than twice the time of 99 % of the requests before anything happened.
"""

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.checks import NOTICE_S, Rule, Violation, exceeds, first_of_each_rule, has_had_time, windows
from testbed.audit.record import Claim, Record, Results
from testbed.audit.situations import BEGIN_S

SLOW_MAX = 0.1  # the default limit of `slow_ratio`
CLEAR_TIMES = 2.0
CLEAR_MIN_S = 0.1
COUNTED_MIN = 0.5  # of the clearly slow requests; a share of the time differs from a share of requests


class Usual(NamedTuple):
    """The times within which half of the requests, and 99 % of them, are answered while nothing is wrong."""

    median_s: float
    longest_s: float

    @classmethod
    def of(cls, results: Results) -> "Usual":
        """The times of these requests."""
        return cls(*np.percentile(results.took_s, [50, 99]).tolist())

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
        self._slow_before = cache(self._count)

    def least(self, claim: Claim, above_s: float) -> float:
        """The share of requests that were answered later than this throughout the time before a claim."""
        return float(self._shares(claim, self._slow_before(above_s, with_failed=False)).min())

    def most(self, claim: Claim, above_s: float) -> float:
        """The highest share in that time that took longer or failed; a server answers those whose users have left."""
        return float(self._shares(claim, self._slow_before(above_s, with_failed=True)).max())

    def _count(self, above_s: float, *, with_failed: bool) -> Floats:
        is_slow = np.where(self._record.results.has_failed, with_failed, self._took_s > above_s)
        return np.append(0.0, np.cumsum(is_slow))

    def _shares(self, claim: Claim, slow_before: Floats) -> Floats:
        first, end = np.searchsorted(self._record.results.ended_s, windows(self._record, claim, NOTICE_S), side="right")
        return (slow_before[end] - slow_before[first]) / np.maximum(end - first, 1)


def _check(record: Record, claim: Claim, clients: _Clients) -> Iterator[Violation]:
    if not has_had_time(record, claim):
        return
    share = clients.least(claim, clients.clearly_slow_s)
    truth = f"at {claim.at_s:.0f} s clients waited over {clients.clearly_slow_s:.2f} s for {share:.0%}"
    if claim.slow_ratio is not None:
        least = clients.least(claim, claim.slow_above_s) if claim.slow_above_s else COUNTED_MIN * share
        most = clients.most(claim, claim.slow_above_s or clients.median_s)
        if exceeds(least, claim.slow_ratio) or exceeds(claim.slow_ratio, most):
            yield Violation(
                Rule.SLOW_SHARE,
                f"{truth}, and IACE said {claim.slow_ratio:.0%}, not {least:.0%} to {most:.0%}",
                claim.at_s,
            )
    if not exceeds(share, SLOW_MAX) or (claim.slow_ratio is None and claim.admits_blind_spot):
        return
    if claim.is_healthy:
        yield Violation(Rule.HEALTHY_BUT_SLOW, truth, claim.at_s)
    if claim.has_nothing_to_do:
        yield Violation(Rule.NOTHING_TO_DO_BUT_SLOW, f"{truth}; the problem was: {claim.problem}", claim.at_s)
    if claim.at_s in record.resolved_s and not claim.problem:
        yield Violation(Rule.RESOLVED_BUT_SLOW, truth, claim.at_s)
