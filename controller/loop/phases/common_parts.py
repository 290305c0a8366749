"""Defines what every kind of system gets: Phase IV, proposals, and the programs of repairs.

A proposal is tested by a replay, which runs a controller itself. So these parts lie above the loop, in
`controller/common_parts.py`, and plug in as the systems do.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from controller.config.settings import Config
from controller.config.system_kinds import COMMON_PARTS
from controller.loop.controller import Controller
from controller.loop.phases.session import Session, Ticking
from controller.loop.programs import Programs
from controller.runtime.plant import Plant
from controller.views.report.run_record import RunRecord
from state.exit_codes import Facts, PhaseResult
from state.governor_inputs import ProposalWritten, SettingsBrought
from state.journal.records import DurableState

if TYPE_CHECKING:
    from controller.recordings.recording import Recording

Proposal = Mapping[str, Any]


class Review(NamedTuple):
    """A copy of a daemon's state, which can be read while the daemon continues to govern."""

    record: RunRecord  # with the verdict that a run would have
    new_proposals: Callable[[Iterable[Proposal]], Sequence[Proposal]]  # takes the earlier ones, and may be slow


class CommonParts(Protocol):
    """The parts of one run or daemon that are the same for all systems."""

    def improve(self, session: Session, directory: Path, command: str) -> Ticking[PhaseResult]:
        """Run Phase IV; `directory` is for the proposals, and `command` starts such a run."""

    def final_facts(self, session: Session) -> Facts:
        """What the plant's present state contributes to the outcome of a run."""

    def review(
        self,
        record: RunRecord,
        controller: Controller,
        config: Config,
        replayed: Callable[[float], Recording],
        **facts: object,
    ) -> Review:
        """Copy a daemon's present state; `replayed` reads so many seconds of telemetry, and proposals cite `facts`."""

    def write_proposals(self, proposals: Sequence[Proposal], directory: Path) -> list[ProposalWritten]:
        """Write proposals, and return the governor's input for each; `ProposalFailedError` if that fails."""

    def clear_proposals(self, directory: Path, but: Collection[str]) -> None:
        """Remove the proposals of earlier runs, except those with these ids."""

    def settings_brought(self, state: DurableState, config: Config, author: str) -> list[SettingsBrought]:
        """Compare a configuration with the approved proposals of settings."""

    def programs(self, plant: Plant, timeout_s: float) -> Programs:
        """Create the runner of repair programs for one connection to `plant`."""


def load_common_parts(directory: Path) -> CommonParts:
    """The parts for the run or daemon with this directory."""
    parts: CommonParts = resolve_name(COMMON_PARTS)(directory)
    return parts
