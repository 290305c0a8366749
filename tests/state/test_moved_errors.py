"""When the server that errors have moved to has a fault of its own."""

from types import SimpleNamespace as Fields

import numpy as np
import pytest

from state.journal.records import NodeStatus
from state.nodes.moved_errors import MovedErrors


def view_of(*bad):
    """Servers s1 and s2 with so many slow requests a second, and four good ones, in a window of 5 s."""
    rates = np.array(bad), np.array(bad) + 4.0
    findings = Fields(
        names=("slow",),
        counts=Fields(named=lambda _signal: Fields(kpi="slow_ratio", windows_s=(5.0, 15.0, 60.0)), traits=None),
        latest_rates=lambda _signal: rates,
        requests=lambda _signal: (5.0 * rates[0], 5.0 * rates[1]),
    )
    topology = Fields(nodes=("s1", "s2"), index={"s1": 0, "s2": 1}, service_of=np.zeros(2, np.int32))
    return Fields(topology=topology, findings=findings)


@pytest.mark.parametrize(
    ("back_for_s", "at_second", "at_fault"),
    [(7.0, 6.0, []), (9.0, 2.0, []), (9.0, 8.0, ["s1", "s2"])],
    ids=["the window reaches before the return", "a few are late", "it keeps them"],
)
def test_both_fail_only_if_the_second_keeps_its_bad_requests(back_for_s, at_second, at_fault):
    """The first was drained before its fault had filled a window, so it alone now has 1.5 times as many."""
    moved = MovedErrors(Fields(tick_s=1.0, detector=Fields(looking_bad=np.ones(2, np.bool_))))
    moved.begin(view_of(11.0, 0.0), "s1", "slow")
    state = Fields(nodes={"s1": Fields(status=NodeStatus.ISOLATED, signals=["slow"], isolated_s=0.0)}, spared={})
    assert moved.find_source(Fields(state=state, now_s=6.0), view_of(0.0, 8.0), 1, "slow", 15.0) == "s1"

    judged = {"signals": ("slow",), "since_s": 6.0}
    spared = {"s1": Fields(moved_from=None, back_s=7.0, **judged), "s2": Fields(moved_from="s1", **judged)}
    part = Fields(view=view_of(16.5, at_second), spared=lambda _state: spared)
    faults = moved.own_faults(Fields(state=state, now_s=7.0 + back_for_s), part, 54.0)
    assert [node for node, _ in faults] == at_fault
