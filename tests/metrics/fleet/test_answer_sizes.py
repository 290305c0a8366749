"""Servers whose answers change their size are named."""

import numpy as np
import pytest

from metrics.fleet.answer_sizes import AnswerSizes

SERVERS = ("web1", "web2", "web3", "web4")


def named(page_bytes, seconds=130, rate=lambda *_: 4.5):
    """The second in which each server is first named. Answers are pages and images, and a few large downloads."""
    rng, sizes, first = np.random.default_rng(1), AnswerSizes(), {}
    for second in range(seconds):
        answers = np.array([rng.poisson(rate(server, second)) for server in SERVERS])
        sent = [
            rng.choice([page_bytes(server, second), 1500, 2e7], count, p=[0.45, 0.545, 0.005]).sum()
            for server, count in zip(SERVERS, answers, strict=True)
        ]
        sizes.add(SERVERS, np.array(sent, float), answers.astype(float))
        first = dict.fromkeys(sizes.unusual(np.zeros(4, np.int32), np.ones(4, np.bool_)), second) | first
    return first


@pytest.mark.parametrize(("usual", "broken"), [(20_000, 600), (500, 40_000)])
def test_an_error_page_is_named_within_forty_seconds(usual, broken):
    """It may be smaller or larger than the usual page."""
    first = named(lambda server, second: broken if server == "web2" and second >= 75 else usual)
    assert list(first) == ["web2"]
    assert 75 < first["web2"] < 115


@pytest.mark.parametrize(
    "page_bytes",
    [
        lambda _server, second: 600 if second >= 75 else 20_000,
        lambda server, _second: 600 if server == "web2" else 20_000,
        lambda server, second: 600 if server == "web2" and second < 75 else 20_000,
    ],
    ids=["all change", "always different", "one recovers"],
)
def test_other_changes_are_not_named(page_bytes):
    """A server must differ both from its own past and from its peers."""
    assert named(page_bytes) == {}


def test_downloads_and_a_lower_weight_are_not_named():
    """Fewer answers in a reading include fewer large ones."""
    assert named(lambda *_: 20_000, 1200) == {}
    assert named(lambda *_: 20_000, 200, lambda server, second: 10 if server == "web2" and second > 75 else 300) == {}


def test_downloads_do_not_hide_an_error_page():
    """One answer in a hundred is a download, and the past is short. Nearly all of 100 bad servers are named."""
    rng, sizes, names = np.random.default_rng(2), AnswerSizes(), tuple(map(str, range(400)))
    for second in range(125):
        server = np.repeat(np.arange(400), answers := rng.integers(3, 7, 400))
        page, kind = np.where((server % 4 == 1) & (second >= 75), 800, 16_000), rng.random(len(server))
        sent = np.select([kind < 0.45, kind < 0.55, kind < 0.99], [page, 5000, 400], 1e7)
        sizes.add(names, np.bincount(server, sent), answers.astype(float))
        unusual = sizes.unusual(np.arange(400, dtype=np.int32) // 4, np.ones(400, np.bool_))
    assert set(unusual) <= set(names[1::4])
    assert len(unusual) >= 98
