"""Gives every kind of system Phase IV, proposals, and the programs of repairs."""

# ruff: noqa: D102 - `CommonParts` says what the methods do

from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from controller.config.settings import Config
from controller.loop.controller import Controller
from controller.loop.phases.common_parts import CommonParts, Proposal, Review
from controller.loop.phases.session import Session, Ticking
from controller.loop.programs import Programs
from controller.proposals import builder, improvement
from controller.proposals.findings import GOVERN
from controller.runtime.data_dir import REPAIRS
from controller.runtime.plant import Plant
from controller.views.report.run_record import RunRecord
from state.exit_codes import Facts, PhaseResult
from state.governor_inputs import ProposalWritten, SettingsBrought
from state.journal.records import DurableState

if TYPE_CHECKING:
    from controller.recordings.recording import Recording


class SystemParts(CommonParts):
    """The common parts of the run or daemon in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._programs: Programs | None = None  # they outlast a connection

    def improve(self, session: Session, directory: Path, command: str) -> Ticking[PhaseResult]:
        return improvement.improvement(session, directory, command)

    def final_facts(self, session: Session) -> Facts:
        return improvement.final_facts(session.record, session.loop.governor, session.config, session.loop)

    def review(
        self,
        record: RunRecord,
        controller: Controller,
        config: Config,
        replayed: Callable[[float], Recording],
        **facts: object,
    ) -> Review:
        governor = controller.governor
        copy = improvement.frozen(record, governor, config, controller.loop)
        situation = improvement.current_situation(
            copy, governor, config, controller.loop, replayed, command=GOVERN, now_s=controller.time.now_s, **facts
        )
        return Review(copy, partial(improvement.new_proposals, copy, situation))

    def write_proposals(self, proposals: Sequence[Proposal], directory: Path) -> list[ProposalWritten]:
        builder.write(proposals, directory)
        return [builder.written(proposal) for proposal in proposals]

    def clear_proposals(self, directory: Path, but: Collection[str]) -> None:
        builder.clear(directory, but)

    def settings_brought(self, state: DurableState, config: Config, author: str) -> list[SettingsBrought]:
        return improvement.brought(state, config, author)

    def programs(self, plant: Plant, timeout_s: float) -> Programs:
        from controller.fleet.repair import hints, programs  # noqa: PLC0415 - most runs repair nothing

        if self._programs is None:
            self._programs = programs.RepairPrograms(self._directory / REPAIRS)
        return hints.HintedPrograms(self._programs, plant, timeout_s)
