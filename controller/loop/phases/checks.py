"""Defines the checks of phases I to III, which each kind of system supplies."""

from collections.abc import Callable, Collection, Mapping

from controller.loop.phases.session import Session, Ticking
from state.exit_codes import CheckStatus, PhaseResult, PhaseVerdict
from state.machine.event import Phase

Checks = Mapping[Phase, Callable[[Session], Ticking[PhaseResult]]]

CHECKED_PHASES = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)


def can_go_on_unchecked(result: PhaseResult, essential: Collection[str]) -> bool:
    """Whether a daemon's phase is undecided, but only for lack of checks that are not `essential` for governing."""
    errors = {check.name for check in result.undecided() if check.status is CheckStatus.ERROR}
    return result.verdict is PhaseVerdict.UNDECIDED and errors.isdisjoint(essential)
