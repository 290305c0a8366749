"""A daemon that starts beside an idle service governs it as soon as it has requests."""

import pytest
from counted_servers import CountedFleet
from governed_fleet import FleetStage

from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import RETRY_BASE_S
from state.governor_inputs import PhaseEnded
from state.machine.event import EventKind, Phase


@pytest.mark.parametrize(("first_rate", "within_s"), [(0.0, (11, 20)), (60.0, (RETRY_BASE_S, RETRY_BASE_S + 1))])
def test_an_undecided_start_is_retried_with_the_first_requests(first_rate, within_s):
    """If there were requests all along, they were not the cause, and the usual wait applies."""
    plant = CountedFleet(5, lambda *_: (20.0, 200), rate=first_rate)
    for _ in range(10):
        plant.observe()
    stage = FleetStage(5, plant=plant, passed=())
    stage.tick(10)
    check = CheckResult("fleet.evidence", CheckStatus.INCONCLUSIVE, "")
    stage.submit(PhaseEnded(PhaseResult(Phase.PHASE_I, (check,))))
    undecided_s = stage.now_s
    stage.tick(10)
    assert stage.state.phase is Phase.SAFE_MODE
    plant.rate = 60.0
    assert within_s[0] <= stage.until(EventKind.SAFE_MODE_LEFT).at_s - undecided_s <= within_s[1]
