"""A bad server gives up requests only as far as all users together gain."""

import numpy as np
import pytest

from state.nodes.queueing import Queue
from state.nodes.share_choice import FaultCost, GroupLoad, ShareChoice
from state.nodes.workload import Work


def next_share(*, harm_s=3.0, unmeasured_rise=1.0):
    """The best share for one of six busy servers, which has half of its requests now. Its peers take a second."""
    peers = Work(started=4.0, ended=4.0, errors=0.0, open=4.0)
    fault = FaultCost(harm_s, is_errors=True, is_total=False)
    choice = ShareChoice(GroupLoad(5, 6.0, 0.8), fault, peers, np.linspace(0.0, 0.5, 51), has_steps=True)
    return choice.best_share(Queue(20.0, 0.5, 1.0, 4.0), 1.0, 1.0, unmeasured_rise)


@pytest.mark.parametrize(("harm_s", "expected"), [(1.1, 0.5), (10.0, 0.0)])
def test_a_step_must_save_more_than_the_queue_costs(harm_s, expected):
    """A server with 1 % errors keeps its requests, and one with 90 % is drained."""
    assert next_share(harm_s=harm_s) == expected


def test_two_steps_do_not_use_the_same_reserve():
    """Requests that the previous step has moved count, although the peers' measured work lacks them."""
    assert next_share() < next_share(unmeasured_rise=1.05) < next_share(unmeasured_rise=1.1)


def test_peers_that_are_already_too_full_get_nothing_more():
    """Every share then has an endless queue, so none is better than the present one."""
    assert next_share(unmeasured_rise=2.0) == 0.5
