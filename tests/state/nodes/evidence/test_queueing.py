"""What open requests say of spare capacity."""

import numpy as np

from state.nodes.evidence import queueing


def test_quieter_minutes_are_left_out():
    """After a rise in traffic, the history begins about at that rise."""
    rate = np.concatenate([np.full(80, 20.0), np.full(40, 60.0)])
    assert 40 <= len(rate[queueing.at_present_load(rate, 1.0)]) <= 55
    assert len(rate[queueing.at_present_load(rate[::-1], 1.0)]) == len(rate)


def test_a_longer_history_leaves_less_doubt():
    """Independent requests show no queue, and the estimate says so more firmly after two minutes."""
    open_requests = np.random.default_rng(1).poisson(10.0, 120).astype(float)
    short, long = (queueing.by_instants(np.full(n, 100.0), open_requests[:n], 10, 5.0, 1.0) for n in (10, 120))
    assert long.value < 0.3
    assert long.doubt < short.doubt / 2.0
