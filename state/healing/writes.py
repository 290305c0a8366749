"""Sends the steps and the rollback of a trial, reads them back, and tells its values from those of others.

What first shows after a step is IACE's own, however the system has rounded or capped it. A later change, or one against
the direction of the step, is somebody else's. Steps and rollbacks name the values that they replace, so that such a
change stays. A system may show its writes late, so nothing is concluded from its values while a write may still land;
see `pending_writes.py`.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from metrics.parameters import Parameters
from state.action import ApplyParameters, Reply, is_towards
from state.governor_inputs import Draft, Replied, WritesInDoubt
from state.healing import HealingPolicy
from state.healing.pending_writes import PendingWrites
from state.healing.trial import OpenTrial, Stage
from state.journal.records import HealingRecord
from state.nodes.actions.verification import Replies

PROMPT_S = 1.0  # a system is late if its ticks show the old values for so long after it has accepted a step
REPEATS_MAX = 10  # of a rollback that the system has not carried out


class Moment(NamedTuple):
    """When the system's parameters were read: by its own time, and by the controller's monotonic clock."""

    now_s: float
    received_s: float


class Writes:
    """The writes of one trial; volatile.

    Attributes:
        pending: those that the system has not shown yet.
        shown: the trial's parameters as the system has last shown them; empty if that is unknown.
        unanswered_step_back: the key of a return to the previous step, until the system has confirmed it.
        repeats_left: of a rollback, in case the change of an earlier controller arrives after it.
        is_urgent: the KPIs have vanished, so the writes must reach the system if anything can.
        alters: whether the system has rounded or capped a step.
        is_running: a command has not ended, or nothing was read since, so the values say nothing.
        may_have_landed: a failed step is no longer in doubt, and may have undone a rollback just now.
    """

    def __init__(self, policy: HealingPolicy, trial: OpenTrial, record: HealingRecord | None) -> None:
        self.pending = PendingWrites(policy.verify_s, was_late=None if record is None else record.shows_late)
        self.shown: Mapping[str, float] = {}
        self.unanswered_step_back = ""
        self.repeats_left = 0
        self.is_urgent = False
        self.alters = False
        self.is_running = False
        self.may_have_landed = False
        self._verify_s = policy.verify_s
        self._sets_singly = policy.sets_singly
        self._trial = trial
        self._replies = Replies()
        self._answered: set[str] = set()
        self._is_unreadable = False  # the latest attempt to read the parameters has failed
        # The values that have changed since the latest step, as they first showed; None for somebody else's.
        # It is None itself while no step of this connection can still be altered.
        self._first_shown: dict[str, float | None] | None = None

    def send_step(self, draft: Draft) -> None:
        """Send the latest step."""
        trial = self._trial.journaled
        replaces = (trial.previous,) if self._trial.steps == 1 else (*trial.own_settings(), self._altered)
        self._first_shown = {}
        self._send(draft, ApplyParameters(trial.key, self._trial.proposed, replaces))

    def send_rollback(self, draft: Draft) -> None:
        """Send the last good values."""
        self._send(draft, self.rollback(draft))

    def rollback(self, draft: Draft) -> ApplyParameters:
        """The action that takes the trial's own values back."""
        trial = self._trial.journaled
        action = trial.rollback(str(trial.rollback_key), draft.clock_s)
        if self._first_shown is None:
            return action
        # This connection has seen what became of the step, unless the parameters cannot be read.
        unread = action.unread if self._is_unreadable else None
        return replace(action, replaces=(*action.replaces, self._altered), unread=unread)

    def note_restart(self) -> None:
        """Expect the writes that an earlier connection may have sent."""
        trial = self._trial.journaled
        if self._sets_singly:  # the record of each parameter knows better, and `note_doubt` says what is left
            return
        if self.pending.is_late or not trial.applied:
            self.pending.note_restart()
        if not trial.applied:
            self.pending.add(trial.key, trial.proposed)

    def note_doubt(self, in_doubt: WritesInDoubt) -> None:
        """Note which writes of commands are in doubt."""
        names = self._trial.journaled.changed_names()
        has_failed = not in_doubt.failed.isdisjoint(names)
        self.is_running = not in_doubt.running.isdisjoint(names)
        self.may_have_landed |= self.pending.is_in_doubt and not has_failed
        self.pending.is_in_doubt = has_failed

    def expect(self, key: str, received_s: float) -> None:
        """Let the observations from this time on show what became of a write."""
        self._replies.add(key, received_s)
        self._answered.add(key)

    @property
    def is_sent(self) -> bool:
        """Whether this connection has sent the latest write, or has taken it over."""
        trial = self._trial.journaled
        return (trial.rollback_key or trial.key) in self._answered

    def note_reply(self, replied: Replied) -> None:
        """Note the system's reply to a write."""
        key = replied.key
        self.expect(key, replied.received_s)
        if replied.reply is Reply.APPLIED:
            # The system now has this controller's epoch, and refuses requests with an earlier one.
            self.repeats_left = 0
            self.unanswered_step_back = ""
            self.pending.note_acceptance(key)
        elif replied.reply is Reply.REFUSED:
            self.pending.drop(key)
        if replied.around_step is not None:
            # So a person's change is taken for the system's rounding only if it falls between these two readings.
            before, after = replied.around_step
            self._note_first_values(before, is_after_step=False)
            self._note_first_values(after, is_after_step=True)
            if key != (self._trial.journaled.rollback_key or key) and before != after:
                self.pending.drop(key)  # it has shown, and no tick will see it before the rollback
        if replied.reply is Reply.REFUSED and key == self._trial.journaled.key:
            # Whoever sees a step fail may make it by hand, so no later value counts as its rounding.
            shown = {} if replied.around_step is None else self._altered
            self._first_shown = {**dict.fromkeys(self._trial.proposed), **shown}

    def note_read_back(self, *, is_altered: bool) -> None:
        """Note that the latest step has shown."""
        self.alters |= is_altered
        self._first_shown = {}
        self.pending.note_read_back()

    def observe(self, moment: Moment) -> None:
        """Note which writes the parameters show, and whether the system is late with the latest step."""
        key = self._trial.journaled.key
        self._is_unreadable = not self.shown
        self.pending.observe(self.shown, moment.now_s)
        waited_s = self._replies.observed_for_s(key, *moment)
        if not self._trial.journaled.applied:
            self._note_first_values(self.shown, is_after_step=waited_s is not None)
        # A system that rounds may have rounded the step to nothing.
        if self.shown and waited_s is not None and waited_s >= PROMPT_S and not self.alters:
            self.pending.note_wait(key)

    def read_back(self, key: str, expected: Mapping[str, float], moment: Moment) -> bool | None:
        """True once the system shows `expected`, False once the time for it is over, None until then."""
        waited_s = self._replies.observed_for_s(key, *moment)
        if waited_s is None:
            return None
        if key == self.unanswered_step_back and waited_s < self._verify_s:
            return None  # the system had these values before, so the request may still arrive and undo a later one
        if self.shown and self.shown == expected:
            return True
        if self.pending.may_land and (self.shown or self.pending.is_late):
            return None
        return False if waited_s >= self._verify_s else None

    @property
    def shows_altered_step(self) -> bool:
        """Whether the system shows the latest step, but with other values than IACE has written."""
        has_moved = any(value == self.shown.get(name) for name, value in self._altered.items())
        return has_moved and self._trial.proposed != self.shown and not self._foreign_values()

    @property
    def nears_request(self) -> bool:
        """Whether all values that differ from an altered step have moved on towards those that IACE has written."""
        trial = self._trial.journaled
        if trial.requested is None or not self.shown:
            return False
        requested = trial.requested
        return all(_is_between(value, trial.proposed[name], requested[name]) for name, value in self.shown.items())

    def overtaken_values(self) -> dict[str, float]:
        """The values that somebody else has set, and that a write which is still on its way would replace."""
        return self._foreign_values() if self.pending.may_land and self.pending.is_steady else {}

    @property
    def is_changed_by_others(self) -> bool:
        """Whether the system shows a value that does not come from the latest step, or from the one before it."""
        trial = self._trial
        if trial.journaled.applied:
            return bool(self.shown) and trial.proposed != self.shown
        before = trial.last_shown
        if before is None:
            return bool(self._foreign_values())
        return any(
            value not in (before[name], trial.proposed[name], self._altered.get(name))
            for name, value in self.shown.items()
        )

    def remaining_values(self) -> dict[str, float]:
        """The parameters that still have the value of the trial's latest step, or of the step before it."""
        proposed = self._trial.proposed
        settings = (proposed, self._trial.last_shown or proposed, self._altered)
        return {name: value for name, value in self.shown.items() if any(value == own.get(name) for own in settings)}

    @property
    def _altered(self) -> dict[str, float]:
        """What the system has made of the latest step, as far as that has shown."""
        return {name: value for name, value in (self._first_shown or {}).items() if value is not None}

    def _note_first_values(self, shown: Mapping[str, float], *, is_after_step: bool) -> None:
        """Note the values that differ from those before the step for the first time, or that move on to the step's."""
        if self._first_shown is None:
            return
        before, written = self._trial.journaled.latest_step()
        for name in before.keys() & shown.keys():
            value = shown[name]
            if name not in self._first_shown and value != before[name]:
                is_own = is_after_step and is_towards(before[name], written[name], value)
                self._first_shown[name] = value if is_own else None
            elif (first := self._first_shown.get(name)) is not None and _is_between(value, first, written[name]):
                self._first_shown[name] = value

    def _foreign_values(self) -> dict[str, float]:
        """The values that come from no write of the trial."""
        trial = self._trial.journaled
        settings = (*trial.own_settings(), self._altered)
        if self._trial.stage is Stage.ROLLING_BACK or not (trial.applied or trial.superseded):
            settings += (trial.previous,)
        return {name: value for name, value in self.shown.items() if all(value != own.get(name) for own in settings)}

    def _send(self, draft: Draft, action: ApplyParameters) -> None:
        written = action.applied_to(Parameters.of(self.shown)) if self.shown else action.parameters
        self.pending.add(action.key, written.as_dict())
        is_way_back = self.is_urgent or self._trial.stage is Stage.ROLLING_BACK
        draft.act(replace(action, is_urgent=self.is_urgent, is_forced=is_way_back and self._is_unreadable))


def _is_between(value: float, one_end: float, other_end: float) -> bool:
    return min(one_end, other_end) <= value <= max(one_end, other_end)
