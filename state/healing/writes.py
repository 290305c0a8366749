"""Sends the steps and the rollback of a trial, reads them back, and tells its values from those of others.

Steps and rollbacks name the values that they replace, so that a concurrent manual change stays. A system may show its
writes late, so nothing is concluded from its values while a write may still land; see `pending_writes.py`.
"""

from collections.abc import Mapping

from metrics.parameters import Parameters
from state.action import ApplyParameters, Reply
from state.governor_inputs import Assessed, Draft
from state.healing import HealingPolicy
from state.healing.pending_writes import PendingWrites
from state.healing.trial import OpenTrial, Stage
from state.journal.records import HealingRecord
from state.nodes.actions.verification import Replies

PROMPT_S = 1.0  # a system is late if its ticks show the old values for so long after it has accepted a step
ROUNDING_SHARE = 0.02  # of a value, by which the system may round it
REPEATS_MAX = 10  # of a rollback that the system has not carried out


class Writes:
    """The writes of one trial; volatile.

    Attributes:
        pending: those that the system has not shown yet.
        replies: when each was answered.
        shown: the trial's parameters as the system has last shown them; empty if that is unknown.
        unanswered_step_back: the key of a return to the previous step, until the system has confirmed it.
        repeats_left: of a rollback, in case the change of an earlier controller arrives after it.
    """

    def __init__(self, policy: HealingPolicy, trial: OpenTrial, record: HealingRecord | None) -> None:
        self.pending = PendingWrites(policy.verify_s, was_late=None if record is None else record.shows_late)
        self.replies = Replies()
        self.shown: Mapping[str, float] = {}
        self.unanswered_step_back = ""
        self.repeats_left = 0
        self._verify_s = policy.verify_s
        self._trial = trial
        self._altered: tuple[Mapping[str, float], ...] = ()  # what the system has made of the first step

    def send_step(self, draft: Draft) -> None:
        """Send the latest step."""
        trial = self._trial.journaled
        replaces = (trial.previous,) if self._trial.steps == 1 else trial.own_settings()
        self._send(draft, ApplyParameters(trial.key, self._trial.proposed, replaces))

    def send_rollback(self, draft: Draft) -> None:
        """Send the last good values."""
        self._send(draft, self.rollback)

    @property
    def rollback(self) -> ApplyParameters:
        """The action that takes the trial's own values back."""
        trial = self._trial.journaled
        return ApplyParameters(str(trial.rollback_key), self._trial.previous, (*trial.own_settings(), *self._altered))

    def note_restart(self) -> None:
        """Expect the writes that an earlier connection may have sent."""
        trial = self._trial.journaled
        if self.pending.is_late or not trial.applied:
            self.pending.note_restart()
        if not trial.applied:
            self.pending.add(trial.key, trial.proposed)

    def note_reply(self, key: str, reply: Reply, received_s: float) -> None:
        """Note the system's reply to a write."""
        self.replies.add(key, received_s)
        if reply is Reply.APPLIED:
            # The system now has this controller's epoch, and refuses requests with an earlier one.
            self.repeats_left = 0
            self.unanswered_step_back = ""
            self.pending.note_acceptance(key)
        elif reply is Reply.REFUSED:
            self.pending.note_refusal(key)

    def observe(self, tick: Assessed, now_s: float) -> None:
        """Note which writes a tick shows, and whether the system is late with the latest step."""
        key = self._trial.journaled.key
        self.pending.observe(self.shown, now_s)
        waited_s = self.replies.observed_for_s(key, now_s, tick.assessment.received_s)
        if self.shown and waited_s is not None and waited_s >= PROMPT_S:
            self.pending.note_wait(key)

    def read_back(self, key: str, expected: Mapping[str, float], tick: Assessed, now_s: float) -> bool | None:
        """True once the system shows `expected`, False once the time for it is over, None until then."""
        waited_s = self.replies.observed_for_s(key, now_s, tick.assessment.received_s)
        if waited_s is None:
            return None
        if key == self.unanswered_step_back and waited_s < self._verify_s:
            return None  # the system had these values before, so the request may still arrive and undo a later one
        if self.shown and self.shown == expected:
            return True
        if self.pending.may_land and (self.shown or self.pending.is_late):
            return None
        return False if waited_s >= self._verify_s else None

    def note_unseen_step(self) -> None:
        """Let the rollback also replace the present values, since the system may have rounded the first step."""
        if self._trial.steps == 1 and self.shown:
            self._altered = (self.shown,)

    def overtaken_values(self) -> dict[str, float]:
        """The values that somebody else has set, and that a write which is still on its way would replace."""
        trial = self._trial.journaled
        if not (self.pending.may_land and self.pending.is_steady):
            return {}
        has_shown_step = trial.applied or trial.superseded is not None
        if not has_shown_step:
            return self._values_far_from_step()
        settings = trial.own_settings()
        if self._trial.stage is Stage.ROLLING_BACK:
            settings += (trial.previous,)
        return {name: value for name, value in self.shown.items() if all(value != own[name] for own in settings)}

    @property
    def is_changed_by_others(self) -> bool:
        """Whether the system shows a value that does not come from the trial."""
        if (last_shown := self._trial.last_shown) is not None:
            return bool(self.shown) and last_shown != self.shown
        return bool(self._values_far_from_step())

    def remaining_values(self) -> dict[str, float]:
        """The parameters that still have the value of the trial's latest step, or of the step before it."""
        proposed = self._trial.proposed
        last_shown = self._trial.last_shown or proposed
        return {name: value for name, value in self.shown.items() if value in (proposed[name], last_shown[name])}

    def _send(self, draft: Draft, action: ApplyParameters) -> None:
        written = action.applied_to(Parameters.of(self.shown)) if self.shown else action.parameters
        self.pending.add(action.key, written.as_dict())
        draft.act(action)

    def _values_far_from_step(self) -> dict[str, float]:
        """The values that somebody else must have set, as long as no step has been read back.

        A value that is very near the step does not count, because the system itself may have rounded it.
        """
        trial = self._trial.journaled
        before = trial.former_targets[0] if trial.former_targets else trial.previous
        settings = (*trial.own_settings(), trial.previous)
        values = {}
        for name, value in self.shown.items():
            step_size = abs(before[name] - trial.proposed[name])
            is_far_from_step = abs(value - trial.proposed[name]) > min(step_size, ROUNDING_SHARE * abs(value))
            if is_far_from_step and all(value != setting[name] for setting in settings):
                values[name] = value
        return values
