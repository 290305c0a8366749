"""The plant in a dry run."""

from unittest.mock import Mock

import pytest

from controller.loop.plants.wrappers import CHANGING, READING, ReadOnlyPlant
from controller.runtime.plant import Plant
from metrics.errors import UnsupportedError

PASSED_ON = {
    *(
        "info",
        "next_tick_in_s",
        "remember",
        "note_repairs",
        "note_placement",
        "accept_slowness",
        "begin_batch",
        "service_settings",
        "recent_requests",
    ),
    "close",
}


def test_a_dry_run_reads_and_changes_nothing():
    """Reading calls reach the plant with their arguments and return its answers; all others never reach it."""
    plant = Mock()
    read_only = ReadOnlyPlant(plant)
    for name in READING:
        assert getattr(read_only, name)(1.0) is getattr(plant, name).return_value
        getattr(plant, name).assert_called_once_with(1.0)
    assert read_only.info is plant.info
    assert read_only.service_settings() is plant.service_settings.return_value
    read_only.remember(frozenset())
    read_only.close()
    plant.close.assert_called_once_with()
    plant.reset_mock()
    for name in CHANGING:
        with pytest.raises(UnsupportedError, match=f"{name} to a dry run, which may not act"):
            getattr(read_only, name)("node-0001", key="k", epoch=9)
    read_only.share_work(frozenset(), 1.0)
    read_only.raise_shares({"node-0001": 0.5}, 1.0)
    assert plant.mock_calls == []


def test_every_plant_call_is_classified():
    """Every method of the interface is either read-only or an action."""
    calls = {name for name in dir(Plant) if not name.startswith("_")}
    assert calls == {*READING, *CHANGING, *PASSED_ON, "joining_changes", "share_work", "raise_shares", "writer"}
    assert ReadOnlyPlant(Mock()).writer is None
