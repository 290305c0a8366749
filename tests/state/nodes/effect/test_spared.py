"""A server whose isolation did not help may be isolated again once its return shows a fault."""

import math
from types import SimpleNamespace as Fields

import numpy as np
import pytest

from state.journal.baseline_records import Share
from state.journal.records import IneffectiveIsolation
from state.nodes.effect.spared import SparedServers, is_cause
from state.nodes.isolation import IsolationPolicy

MANY = 10_000.0


@pytest.mark.parametrize(
    ("share_out", "total", "share_without", "expected"),
    [
        (0.004, Share(0.10, MANY), 0.004, True),
        (0.10, Share(0.10, MANY), 0.004, False),
        (0.10, Share(0.18, MANY), 0.10, True),  # with a shared fault as well
        (0.10, Share(0.11, MANY), 0.055, False),
        (0.10, Share(0.16, 20.0), 0.10, False),
        (0.10, Share(0.04, MANY), 0.04, False),
        (0.10, Share(math.nan, MANY), math.nan, False),
    ],
)
def test_a_return_shows_whether_the_node_is_the_cause(share_out, total, share_without, expected):
    """A node is the cause if at least half of its bad requests return with it, by more than chance."""
    assert is_cause(share_out, total, share_without) is expected


@pytest.mark.parametrize(
    ("back_for_s", "at_second", "at_fault"),
    [(7.0, 6.0, []), (9.0, 2.0, []), (9.0, 8.0, ["s1", "s2"])],
    ids=["the window reaches before the return", "a few are late", "it keeps them"],
)
def test_both_fail_only_if_the_second_keeps_its_bad_requests(back_for_s, at_second, at_fault):
    """The first was drained before its fault had filled a window, so it alone now has 1.5 times as many."""
    findings = Fields(
        counts=Fields(named=lambda _signal: Fields(kpi="slow_ratio", windows_s=(5.0, 15.0, 60.0))),
        latest_rates=lambda _signal: (np.array([16.5, at_second]), None),
        totals=lambda _service: {},
    )
    judged = ("shop", ["slow"], 6.0, 3600.0, 0.5, 0.5, 0.25)
    spared = {
        "s1": IneffectiveIsolation(*judged, back_s=7.0),
        "s2": IneffectiveIsolation(*judged, moved_from="s1", moved_rate=11.0),
    }
    view = Fields(topology=Fields(index={"s1": 0, "s2": 1}), findings=findings)
    ended = []
    draft = Fields(state=None, now_s=7.0 + back_for_s, record=lambda _kind, node, **_: ended.append(node))
    servers = SparedServers("shop", Fields(tick_s=1.0, detector=Fields(looking_bad=np.ones(2, np.bool_))))
    servers.advance(
        draft, Fields(view=view, index=0, spared=lambda _: spared), IsolationPolicy(), 18.0, is_settled=False
    )
    assert ended == at_fault
