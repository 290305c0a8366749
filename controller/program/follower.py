"""Accompanies the controller of a program."""

from controller.cluster.trial_follower import TrialFollower
from controller.config.settings import Config
from controller.loop.loop import ProcessedTick
from controller.loop.phases.follower import Surroundings
from controller.loop.phases.session import Session, unusable_parameters
from metrics.export.snapshot import RepeatedChecks


class ProgramFollower(TrialFollower):
    """Prepares the rollback after a crash, and knows which declared parameters healing cannot use at present."""

    def __init__(self, config: Config, surroundings: Surroundings) -> None:
        super().__init__(config, surroundings)
        self._unusable: dict[str, str] = {}

    def advance(self, session: Session, tick: ProcessedTick) -> None:
        """Check the parameters of the latest tick."""
        del tick
        self._unusable = unusable_parameters(session)

    def checks(self) -> RepeatedChecks:
        """The unusable parameters, for the status and the metrics."""
        return RepeatedChecks(unchecked=self._unusable)
