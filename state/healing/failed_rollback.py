"""Repeats a rollback that has failed, until the system no longer shows a value of its trial."""

from dataclasses import replace

from metrics.parameters import Parameters
from state.governor_inputs import Draft
from state.machine import event_fields as ev

FIRST_WAIT_S = 10.0  # it doubles with each attempt
WAIT_MAX_S = 60.0
COMMAND_WAIT_MAX_S = 900.0  # a command that fails may restart the program each time


class RollbackRepeater:
    """Sends the `failed_rollback` of the durable state again; volatile. Times are by the controller's clock."""

    def __init__(self, *, runs_commands: bool) -> None:
        self._wait_max_s = COMMAND_WAIT_MAX_S if runs_commands else WAIT_MAX_S
        self._wait_s = FIRST_WAIT_S
        self._due_s: float | None = None
        self._was_accepted = False

    def note_acceptance(self) -> None:
        """Note that the system has accepted a rollback, so that no further one is written without reading it first."""
        self._was_accepted = True

    def advance(self, draft: Draft, present: Parameters | None, received_s: float) -> None:
        """End the repetitions, or make the next one when it is due; `present` is None if it cannot be read."""
        trial = draft.state.failed_rollback
        if trial is None:
            return
        key = f"rollback-{draft.state.actions + 1}"
        rollback = replace(trial.rollback(key, draft.clock_s), is_urgent=True)
        if self._due_s is None:
            self._due_s = received_s + self._wait_s
        if present is not None and rollback.applied_to(present) == present:
            draft.record(ev.RollbackCompleted, trial=trial.number)
        elif received_s >= self._due_s and draft.state.pause is None and not (present is None and self._was_accepted):
            self._wait_s = min(2.0 * self._wait_s, self._wait_max_s)
            self._due_s = received_s + self._wait_s
            draft.record(ev.RollbackRepeated, trial=trial.number, key=key, to=dict(trial.previous))
            draft.act(replace(rollback, is_forced=present is None))
