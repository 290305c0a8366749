"""Defines the work of a kind of system that accompanies a run or a daemon, across phases and connections."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from controller.config.settings import Config
from controller.loop.loop import ProcessedTick
from controller.loop.outputs import Recorder
from controller.loop.phases.session import Session, Ticking
from controller.runtime.plant import Plant
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from metrics.export.snapshot import RepeatedChecks
from state.exit_codes import PhaseResult
from state.journal.journal import Journal
from state.journal.records import DurableState


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """What a follower may use of its run or daemon."""

    plant: Callable[[], Plant]  # returns the adapter; its calls do not count in the metrics
    journal: Journal
    record: RunRecord
    console: RunConsole
    directory: Path  # of this run or of the daemon
    data_dir: Path  # of all runs and the daemon
    release_command: str  # readmits all isolated nodes once this process has ended
    is_daemon: bool


class Follower:
    """Has a hook for each step in the life of a controller; this base class does nothing."""

    recorder: Recorder | None = None  # gets each observation, and the decisions on it

    @property
    def has_found_damage(self) -> bool:
        """Whether the system has damage that healing cannot repair, so that a run ends early."""
        return False

    def interrupt(self) -> None:
        """Note that a daemon was not connected to its plant, which may have restarted meanwhile."""

    def connecting(self, *, dry_run: bool) -> None:
        """Prepare for a new connection, before its first decision."""

    def decided(self, state: DurableState, now_s: float) -> None:
        """Learn the state after a decision, before its actions are sent."""

    def advance(self, session: Session, tick: ProcessedTick) -> None:
        """Continue after the decisions of a tick."""

    def phase_ended(self, result: PhaseResult) -> None:
        """Learn the result of a phase. That of a daemon is in the journal by then."""

    def checks(self) -> RepeatedChecks | None:
        """The present results of the checks that it repeats; None if it repeats none."""
        return None

    def acceptable_findings(self) -> str:
        """What an operator can accept of a ledger, in words; "" if there is nothing."""
        return ""

    def accept_findings(self, by: str, reason: str) -> None:
        """End these findings, once the command is in the journal."""

    def keep_alive(self) -> None:
        """Restart what it runs in the background, if that has died."""

    def reconfigure(self, config: Config) -> None:
        """Use a reloaded configuration."""

    def finish(self, session: Session) -> Ticking[None]:
        """Repeat its checks once more, so that the verdict of a run includes the last tick."""
        del session
        yield from ()

    def flush(self) -> None:
        """Write what it still holds in memory, before the lease is given up."""

    def close(self, *, all_requests: bool) -> None:
        """End after the lease was given up; `all_requests` if no node gets only a part of its requests any more."""

    def describe_isolated(self) -> Sequence[str]:
        """Say which nodes stay isolated after this process, when they return, and how to readmit them now."""
        return ()
