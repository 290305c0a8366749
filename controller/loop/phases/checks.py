"""Chooses the checks of phases I to III. Each kind of plant loads only its own."""

from collections.abc import Callable, Mapping

from controller.config.settings import Config
from controller.loop.phases.session import Session, Ticking, initialization
from state.exit_codes import CheckStatus, PhaseResult, PhaseVerdict
from state.machine.event import Phase

Checks = Mapping[Phase, Callable[[Session], Ticking[PhaseResult]]]

CHECKED_PHASES = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)
ESSENTIAL_CHECKS = ("plant.answers", "telemetry.round_trip")  # an error here puts all measurements in doubt


def checks_of(config: Config) -> Checks:
    """The checks of the configured plant, in the order of the phases."""
    if config.plant.kind == "fleet":
        from controller.systems.fleet import phases as fleet  # noqa: PLC0415 - see the module's docstring

        return {Phase.PHASE_I: fleet.initialization, Phase.PHASE_II: fleet.transactions, Phase.PHASE_III: fleet.field}
    from controller.systems.cluster.phases.field_security import field  # noqa: PLC0415 - the same
    from controller.systems.cluster.phases.transaction_security import transactions  # noqa: PLC0415 - the same

    return {Phase.PHASE_I: initialization, Phase.PHASE_II: transactions, Phase.PHASE_III: field}


def can_go_on_unchecked(result: PhaseResult, config: Config) -> bool:
    """Whether a daemon's phase is undecided, but only for lack of checks that governing does not need.

    A fleet needs none: each of its ticks has the same doubts, and stops only what depends on them.
    """
    essential = () if config.plant.kind == "fleet" else ESSENTIAL_CHECKS
    errors = {check.name for check in result.undecided() if check.status is CheckStatus.ERROR}
    return result.verdict is PhaseVerdict.UNDECIDED and errors.isdisjoint(essential)
