"""Accompanies the controller of a system in another process, whose parameters outlast that controller."""

from controller.cluster.left_trial import FILE, TrialProcess
from controller.config.settings import Config
from controller.loop.phases.follower import Follower, Surroundings
from controller.runtime.operating_system import IS_POSIX
from state.journal.records import DurableState


class TrialFollower(Follower):
    """Keeps a process ready that rolls an open trial back after a crash."""

    def __init__(self, config: Config, surroundings: Surroundings) -> None:
        self._config = config
        self._surroundings = surroundings
        self._trial_process: TrialProcess | None = None

    def connecting(self, *, dry_run: bool) -> None:
        """Take over from the process of an earlier controller."""
        if self._trial_process is None and not dry_run and IS_POSIX:
            surroundings = self._surroundings
            self._trial_process = TrialProcess(
                self._config,
                surroundings.directory / FILE,
                name=surroundings.record.run_id,
                command=surroundings.release_command,
                writer=surroundings.plant().writer,
            )

    def decided(self, state: DurableState, now_s: float) -> None:
        """Tell the process of the open trial."""
        del now_s
        if self._trial_process is not None:
            self._trial_process.update(state)

    def keep_alive(self) -> None:
        """Replace the process if it has died."""
        if self._trial_process is not None:
            self._trial_process.keep_alive()

    def close(self, *, all_requests: bool) -> None:
        """Let the process start its work."""
        del all_requests
        if self._trial_process is not None:
            self._trial_process.close()
