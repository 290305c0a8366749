"""Tests the stated error rate of the sequential test for a few errors, and how many errors it needs."""

import numpy as np
import pytest

from metrics.fleet.activity import ONLY_ERRORS, SOME_ERRORS
from metrics.fleet.sequential import CHANCE_EVERY_S, SequentialTest

PEERS = 10
BAD_MIN = 5


class Fleets:
    """Many fleets of ten servers, tested at the same time."""

    def __init__(self, fleets, rate, hypothesis=SOME_ERRORS):
        self.servers = fleets * PEERS
        self._rate, self._at_s, self._rng = rate, 0.0, np.random.default_rng(44)
        self._group = np.arange(self.servers, dtype=np.int32) // PEERS
        self._test = SequentialTest(hypothesis)
        self._test.rearrange(np.full(self.servers, -1))

    def second(self, error_share):
        """The errors of each server in the next second, and whether its fault is proven."""
        self._at_s += 1.0
        requests = self._rng.poisson(self._rate, self.servers)
        errors = self._rng.binomial(requests, error_share)
        self._test.add(self._at_s, 1.0, errors.astype(float), requests.astype(float), self._group)
        faults = self._test.faults
        return errors, np.zeros(self.servers, bool) if faults is None else (faults.excess > 1) & (faults.bad >= BAD_MIN)


@pytest.mark.proof
@pytest.mark.parametrize(("rate", "error_share"), [(5.5, 0.001), (5.5, 0.01), (1.0, 0.005), (20.0, 0.002)])
def test_chance_proves_a_fault_at_most_as_often_as_stated(rate, error_share):
    """In 10,000 server-hours, at most ten healthy servers have a proven fault."""
    fleets, seconds = Fleets(1000, rate), 3600
    accused = np.zeros(fleets.servers, bool)
    for _ in range(seconds):
        accused |= fleets.second(error_share)[1]
    assert accused.sum() <= fleets.servers * seconds / CHANCE_EVERY_S


def test_five_percent_errors_are_proven_with_the_fifth_error():
    """At 5.5 requests a second, the median time until the proof is hardly longer than that until the fifth error."""
    fleets = Fleets(400, 5.5)
    for _ in range(300):
        fleets.second(0.001)
    shares = np.where(np.arange(fleets.servers) % PEERS, 0.001, 0.05)
    errors, proven = np.moveaxis(np.array([fleets.second(shares) for _ in range(120)])[..., ::PEERS], 1, 0)
    proof_s, fifth_s = np.median(proven.argmax(axis=0)), np.median((errors.cumsum(axis=0) >= BAD_MIN).argmax(axis=0))
    assert proven.any(axis=0).all()
    assert proof_s <= fifth_s + 1


@pytest.mark.parametrize("hypothesis", [SOME_ERRORS, ONLY_ERRORS], ids=["some errors", "only errors"])
@pytest.mark.parametrize("error_share", [0.02, 0.05, 0.3])
def test_errors_of_all_servers_hardly_ever_prove_a_fault_of_one(error_share, hypothesis):
    """If all servers fail alike for two minutes, at most one fleet in a hundred has a server with a proven fault."""
    fleets = Fleets(300, 5.5, hypothesis)
    for _ in range(300):
        fleets.second(0.001)
    accused = np.any([fleets.second(error_share)[1] for _ in range(120)], axis=0)
    assert accused.reshape(-1, PEERS).any(axis=1).mean() <= 0.01
