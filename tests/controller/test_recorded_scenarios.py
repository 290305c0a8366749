"""Decisions, refusals and answers stay as they were recorded; `tests/support/scenario_records.py` records them."""

import pytest
from scenario_records import DIRECTORY, record
from scenarios import SCENARIOS


@pytest.mark.quick
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_equals_its_record(name):
    """The daemon decides and answers as it did when the scenario was recorded."""
    recorded = (DIRECTORY / f"{name}.txt").read_text(encoding="utf-8")
    assert record(SCENARIOS[name]) == recorded, f"if this is intended: python tests/support/scenario_records.py {name}"


def test_every_record_has_a_scenario():
    """A file without a scenario would never be checked."""
    assert {path.stem for path in DIRECTORY.iterdir()} == set(SCENARIOS)
