"""Trials stay as they were recorded; `tests/support/trial_records.py` records them."""

import pytest
from trial_records import DIRECTORY, SCENARIOS, record


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_trial_equals_its_record(name):
    """It takes the same steps at the same times, and ends for the same reason."""
    recorded = (DIRECTORY / f"{name}.txt").read_text(encoding="utf-8")
    assert record(name) == recorded, f"if this is intended: python tests/support/trial_records.py {name}"


def test_every_record_has_a_scenario():
    """A file without a scenario would never be checked."""
    assert {path.stem for path in DIRECTORY.iterdir()} == set(SCENARIOS)
