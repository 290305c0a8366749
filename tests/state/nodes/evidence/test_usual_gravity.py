"""A node's return is judged against its own |g| before the fault."""

import pytest
from governor_stage import governing

from state.machine.event import EventKind


@pytest.mark.parametrize(
    ("before", "after", "returns"),
    [(0.2, 0.7, True), (0.2, 0.9, False), (0.75, 0.9, True), (0.75, 1.3, False), (1.4, 1.3, False)],
)
def test_a_node_returns_at_its_own_level(before, after, returns):
    """A node may stand out as it did when it was healthy, but never nearly as much as a gravity well."""
    stage = governing(12, 2)
    stage.gravity[0] = before
    stage.tick(120)
    stage.gravity[0] = 1.4  # the onset of the fault does not count as its level
    stage.tick(25)
    stage.gravity[0] = 3.0
    stage.tick(10)
    assert "n0" in stage.plant.out
    stage.gravity[0] = after
    stage.tick(140)
    assert ("n0" not in stage.plant.out) is returns
    assert any(event.kind is EventKind.NODE_READMITTED for event in stage.events) is returns
