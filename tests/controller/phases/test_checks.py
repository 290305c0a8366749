"""One rule decides whether a daemon goes on after a phase without a result."""

from types import SimpleNamespace

import pytest

from controller.loop.phases.checks import can_go_on_unchecked
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.machine.event import Phase


@pytest.mark.parametrize(
    ("kind", "check", "status", "goes_on"),
    [
        ("fleet", "fleet.evidence", CheckStatus.INCONCLUSIVE, True),
        ("fleet", "plant.answers", CheckStatus.ERROR, True),
        ("http", "ledger.audit", CheckStatus.SKIPPED, True),
        ("http", "plant.answers", CheckStatus.ERROR, False),
        ("http", "ledger.audit", CheckStatus.FAILED, False),
    ],
)
def test_only_a_failure_or_an_essential_check_stops_a_daemon(kind, check, status, goes_on):
    """A fleet has no essential check."""
    result = PhaseResult(Phase.PHASE_I, (CheckResult(check, status, ""),))
    assert can_go_on_unchecked(result, SimpleNamespace(plant=SimpleNamespace(kind=kind))) is goes_on
