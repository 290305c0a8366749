"""A daemon that starts beside an idle service governs it as soon as it has requests."""

import pytest

from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import RETRY_BASE_S
from state.governor_inputs import PhaseEnded
from state.machine.event import EventKind, Phase
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import Client, idle


@pytest.mark.parametrize(("is_idle", "within_s"), [(True, (11, 20)), (False, (RETRY_BASE_S, RETRY_BASE_S + 1))])
def test_an_undecided_start_is_retried_with_the_first_requests(is_idle, within_s):
    """If there were requests all along, they were not the cause, and the usual wait applies."""
    stage = GovernedQueues(idle(20, 5, length_s=1.0), passed=())
    stage.servers.add_client(Client(60.0, work_s=0.02), 31.0 if is_idle else 1.0, 40.0 + RETRY_BASE_S)
    stage.observe(10)
    stage.tick(10)
    check = CheckResult("fleet.evidence", CheckStatus.INCONCLUSIVE, "")
    stage.submit(PhaseEnded(PhaseResult(Phase.PHASE_I, (check,))))
    undecided_s = stage.now_s
    stage.tick(10)
    assert stage.state.phase is Phase.SAFE_MODE
    assert within_s[0] <= stage.until(EventKind.SAFE_MODE_LEFT).at_s - undecided_s <= within_s[1]
