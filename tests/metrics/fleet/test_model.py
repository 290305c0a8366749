"""The arithmetic that all sources share, beside its definitions."""

import numpy as np

from metrics.fleet import model
from metrics.fleet.statistics import middle_of_others


def test_chance_reaches_a_limit_at_most_once_in_so_many_requests():
    """Of 200,000 requests with the usual share of errors, fewer than one in 400 starts a score that reaches ln 400."""
    is_bad = np.random.default_rng(1).random((200, 1000)) < 0.05
    scores, alarms = np.zeros(1000), 0
    for nats in model.share_nats(1.0 * is_bad, 1.0, 0.335, 0.05):
        scores = model.accumulated(scores, nats, np.inf)
        is_over = scores > model.limit_nats(400, 0.0)
        alarms, scores[is_over] = alarms + is_over.sum(), 0.0
    assert 0 < alarms < is_bad.size / 400


def test_the_median_of_the_peers_leaves_a_server_out():
    """That holds for equal values too, and a server that is no peer is compared with all of them."""
    dice = np.random.default_rng(1)
    values, is_peer, group = dice.integers(5, size=200) * 1.0, dice.random(200) < 0.7, dice.integers(60, size=200)
    others = [values[is_peer & (group == group[own]) & (np.arange(200) != own)] for own in range(200)]
    expected = [np.median(own) if own.size else np.nan for own in others]
    np.testing.assert_array_equal(np.mean(middle_of_others(values, is_peer, group), axis=0), expected)
