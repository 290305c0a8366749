"""The requests of a service have moved if it loses them, and another one gains about as many."""

import numpy as np
import pytest

from metrics.fleet.request_moves import Move, RequestMoves

WINDOW_S = 15.0


@pytest.mark.parametrize(
    ("before", "ended", "waiting", "has_moved"),
    [
        pytest.param([150, 0], [0, 150], [0, 2], True, id="a switch of colours"),
        pytest.param([150, 0], [0, 15], [0, 135], True, id="a colour that answers few"),
        pytest.param([150, 0], [0, 15], [0, 0], False, id="too few requests"),
        pytest.param([150, 150], [0, 0], [300, 300], False, id="both hang"),
        pytest.param([150, 150], [0, 300], [150, 0], False, id="one hangs, and the other gets more"),
    ],
)
def test_waiting_requests_count(before, ended, waiting, has_moved):
    """A service has the requests that wait, although they have not ended."""
    moves = RequestMoves()
    for _ in range(10):
        moves.update(["blue", "green"], [WINDOW_S], np.array([before], float), WINDOW_S)
    found = moves.update(["blue", "green"], [WINDOW_S], np.array([ended], float), WINDOW_S, np.array(waiting, float))
    assert found == ([Move("blue", "green", WINDOW_S)] if has_moved else [])
