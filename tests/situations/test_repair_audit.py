"""A sample of the audit of repairs; `benchmarks/diagnostics/bench_repair_audit.py` runs any number."""

import pytest

from testbed.audit import repairs
from testbed.audit.repair_situations import STEPS, draw


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(18), marks=pytest.mark.proof), pytest.param(range(18, 108), marks=pytest.mark.night)],
    ids=str,
)
def test_repairs_do_no_harm(seeds):
    """No healthy or undrained server is restarted and no step follows a cure, while both steps do cure servers."""
    worlds = [world for world, _ in repairs.run([draw(seed) for seed in seeds])]
    assert {str(world.plan): world.violations for world in worlds if world.violations} == {}
    assert {world.runs[-1] for world in worlds if world.runs and not world.faulty} == set(STEPS)
