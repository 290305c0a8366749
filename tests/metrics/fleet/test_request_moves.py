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


@pytest.mark.parametrize(
    ("source", "target", "other"),
    [
        ("shop1", "shop1-green", "shop2"),
        ("api-blue", "api-green", "app-blue"),
        ("Blue_shop", "Green_shop", "Blue_shoe"),
        ("api-v1", "api-v2", "web-v1"),
    ],
)
def test_requests_move_to_the_other_colour_of_the_same_service(source, target, other):
    """Another service with a similar name gains as many requests at the same time."""
    services = [source, other, target]
    moves = RequestMoves()
    for _ in range(10):
        moves.update(services, [WINDOW_S], np.array([[150.0, 0.0, 0.0]]), WINDOW_S)
    found = moves.update(services, [WINDOW_S], np.array([[0.0, 150.0, 150.0]]), WINDOW_S)
    assert found == [Move(source, target, WINDOW_S)]
