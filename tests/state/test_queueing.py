"""What open requests say of spare capacity."""

import numpy as np
import pytest

from state.nodes import queueing
from state.nodes.queueing import Queue

MORE = np.array([1.0, 1.1, 4 / 3])


def test_a_single_worker_follows_the_formula():
    """A worker that is busy half of the time takes 1 / (1 - u) times its work."""
    slower = Queue(open_requests=0.5, sensitivity=1.02, rise=1.0, busy_max=0.5).slowdown(MORE)
    assert slower == pytest.approx(0.5 / (1.0 - 0.5 * MORE), rel=0.03)


def test_many_open_requests_may_hide_a_full_queue():
    """With the same low sensitivity, a few open requests leave room for a third more, and a hundred do not."""
    few, many = (Queue(count, 0.3, 1.0, 1.0).slowdown(MORE) for count in (5.0, 100.0))
    assert few[-1] < 1.5
    assert (many[1] < 1.5, many[-1]) == (True, np.inf)


def test_a_rise_above_the_quiet_level_is_a_queue():
    """Servers that take 40 % longer than when they were quiet are nearly full, whatever the sensitivity says."""
    assert Queue(20.0, 0.0, 1.4, 1.0).slowdown(MORE)[-1] == np.inf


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
