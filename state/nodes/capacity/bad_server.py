"""Estimates what a bad server does to its users, and how many requests each weight brings it.

Exponentially weighted moving averages track its open requests, good answers and errors. Its wait is forecast with the
peers' queueing models (`forecast.py`), but with a longer service time. Little's law gives that time: busy workers
divided by good answers a second. A *cost* is a user's wait in seconds, plus a penalty for those who give up.
"""

import math
from dataclasses import dataclass

import numpy as np

from metrics.fleet.account import PATIENCE_S
from metrics.observation import Floats
from state.nodes.capacity.forecast import Posterior
from state.nodes.capacity.peers import RETRY_SHARE
from state.nodes.evidence.workload import EVEN_SHARE_MIN, Work

FAULT_HORIZON_S = 80.0  # how long a fault is expected to last
REQUESTS_KEPT = 30.0  # the memory of the averages of its work, in requests
ERRORS_KEPT = 6.0  # the memory of the average of its error share, in errors
PULL_MIN = 0.1  # the lowest `pull`: `leastconn` may send it no request for a while, but will again


@dataclass(slots=True)
class BadServer:
    """What is known of a bad server. The figures of its work are exponentially weighted moving averages.

    Attributes:
        share: the share of its usual requests that its weight should give it now.
        open, good, failed: its open requests, its good answers a second, and its share of errors.
        open_now: its latest open requests.
        pull: its requests in multiples of what `share` should give it. `leastconn` and cookies make that differ.
        full_pull: the same with its full weight.
        noticed: the share of its errors that the balancer does not retry.
        worst_s: the longest wait that it has shown or was heading for. No action is assumed to save more.
        looks_bad: whether the detector sees its fault now, which may be one that these figures do not show.
        only_fails: whether errors are its whole fault, so that any longer wait than at its peers is chance.
    """

    share: float = 1.0
    open: float = 0.0
    good: float = 1.0
    failed: float = 0.0
    open_now: float = 0.0
    pull: float = 1.0
    full_pull: float = 1.0
    noticed: float = 1.0
    worst_s: float = 0.0
    looks_bad: bool = True
    only_fails: bool = False

    @property
    def repeated(self) -> float:
        """The share of its errors that the balancer or the users send again."""
        return 1.0 - self.noticed * (1.0 - RETRY_SHARE)

    @property
    def is_spared(self) -> bool:
        """Whether it answers, but gets fewer requests than its full weight should give it, as under `leastconn`."""
        return self.full_pull < EVEN_SHARE_MIN and self.good > 0.0

    def learn(self, work: Work, due_rate: float | None, passed_s: float) -> None:
        """Take in its latest work. Its share should give it `due_rate`, which is None until a new weight shows."""
        weight = 1.0 - math.exp(-passed_s * max(work.started, work.ended, 1.0) / REQUESTS_KEPT)
        self.open += weight * (work.open - self.open)
        self.good += weight * (work.good_rate - self.good)
        if due_rate:
            self.pull += weight * (max(work.started / due_rate, PULL_MIN) - self.pull)
            self.full_pull = self.pull if self.share == 1.0 else self.full_pull
        if work.duration_s < PATIENCE_S / 2.0 and passed_s < math.inf:  # later errors are timeouts in its queue
            expected_errors = passed_s * work.ended * max(self.failed, work.error_share / ERRORS_KEPT)
            self.failed += (1.0 - math.exp(-expected_errors / ERRORS_KEPT)) * (work.error_share - self.failed)

    def learn_worst_wait(self, work: Work, length_s: float) -> None:
        """Take in its mean work in the last `length_s`. A lower weight hides how bad it is with all of its requests."""
        poisson_noise = math.sqrt(2.0 * work.open + 2.0) / length_s
        piling_up = max(0.0, work.started - work.ended - poisson_noise) / max(work.ended, 1e-3)
        wait_s = work.duration_s + FAULT_HORIZON_S / 2.0 * piling_up
        self.worst_s = wait_s if self.share == 1.0 else max(self.worst_s, wait_s)

    def note_hang(self) -> None:
        """Take in that it answers nothing."""
        self.good = 0.0
        self.open = max(self.open, 1.0)
        self.worst_s = math.inf

    def parts(self, shares: Floats) -> Floats:
        """Return its requests at these shares, in multiples of what each server gets if all get the same."""
        present = self.pull * self.share
        return np.asarray(np.interp(shares, (0.0, self.share, 1.0), (0.0, present, max(present, self.full_pull))))

    def wait_cost_s(self, rates: Floats, peer: Posterior) -> Floats:
        """Return the cost of the wait at these rates. It counts as a `peer` that needs longer for each request."""
        work_s = np.maximum(np.minimum(self.open, peer.workers) / max(self.good, 1e-3), peer.work_s)
        slower = peer._replace(capacity=peer.workers / work_s, work_s=work_s, pooled_servers=np.ones_like(work_s))
        expected_s = slower.expected_cost_s(rates * (1.0 - self.failed), self.open_now, FAULT_HORIZON_S)
        return np.asarray(np.minimum(expected_s, peer.cost_s(self.worst_s)))
