"""What open requests say of spare capacity."""

import numpy as np

from state.nodes.evidence import queueing


def test_quieter_minutes_are_left_out():
    """After a rise in traffic, the history begins about at that rise."""
    rate = np.concatenate([np.full(80, 20.0), np.full(40, 60.0)])
    assert 40 <= len(rate[queueing.at_present_load(rate, 1.0)]) <= 55
    assert len(rate[queueing.at_present_load(rate[::-1], 1.0)]) == len(rate)


def test_open_requests_vary_more_in_a_queue():
    """Independent requests have a Poisson distribution, and those in a queue a geometric one with the same mean."""
    draw = np.random.default_rng(1)
    rate = np.full(120, 100.0)
    assert queueing.from_snapshots(rate, draw.poisson(10.0, 120).astype(float), 5.0, 5) < 0.3
    assert queueing.from_snapshots(rate, draw.geometric(0.1, 120).astype(float), 5.0, 5) > 3.0
