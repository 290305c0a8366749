"""Follows the writes of a trial until the system shows them, because some systems show a write only when it acts.

On such a system the right values prove nothing while an earlier write is still on its way, and the old values do not
prove that a write has failed. Writes are expected to show in the order in which they were sent.
"""

from collections.abc import Mapping
from dataclasses import dataclass

LATE_MAX_S = 120.0  # how long a write may take to show, unless `healing.verify_s` is longer


@dataclass(slots=True)
class _Write:
    key: str
    values: Mapping[str, float]
    first_tick_s: float | None = None  # a restarted controller does not know the system's time before its first tick
    is_accepted: bool = False
    is_unseen: bool = True  # the system's values have not changed since it was sent

    def age_s(self, now_s: float) -> float:
        """The time since the first tick after the write; the first call is that tick."""
        if self.first_tick_s is None:
            self.first_tick_s = now_s
        return now_s - self.first_tick_s


class PendingWrites:
    """The writes of one trial that the system has neither shown nor refused; volatile. Times are plant times.

    Args:
        verify_s: the time within which a prompt system shows a write.
        was_late: whether the system was late with the latest step that it has shown; None before the first.

    Attributes:
        timeout_s: how long a write stays pending.
        has_lagged: whether the system has been late with a write of this trial.
        has_given_up: whether the time of a write has run out, and nothing has shown of it.
        has_been_prompt: whether the system has shown a step at once, in this trial or as the last one before it.
        is_in_doubt: whether a write has failed, and may take effect all the same, even after a later one.
        is_steady: whether the latest tick has shown the same values as the one before.
    """

    def __init__(self, verify_s: float, *, was_late: bool | None = None) -> None:
        self.timeout_s = max(LATE_MAX_S, verify_s)
        self.has_lagged = False
        self.has_given_up = False
        self.has_been_prompt = was_late is False
        self.is_in_doubt = False
        self.is_steady = False
        self._verify_s = verify_s
        self._was_late = was_late
        self._writes: list[_Write] = []
        self._shown: Mapping[str, float] = {}
        self._after_restart: _Write | None = None  # stands for the unknown writes around a restart

    @property
    def is_late(self) -> bool:
        """Whether the system is known to show its writes late."""
        return self.has_lagged or bool(self._was_late)

    @property
    def may_land(self) -> bool:
        """Whether a write may still change the system's values.

        A prompt system has carried out a write even if the next one replaced it before any tick could show it.
        """
        is_prompt = self._was_late is False and not self.has_lagged
        return self.is_in_doubt or (not is_prompt and (bool(self._writes) or self._after_restart is not None))

    @property
    def waited_s(self) -> float:
        """The time that a write has had if it counts as failed."""
        return self.timeout_s if self.is_late or self.has_given_up else self._verify_s

    def add(self, key: str, values: Mapping[str, float]) -> None:
        """Note a write that is about to be sent."""
        self._writes.append(_Write(key, values))

    def note_restart(self) -> None:
        """Expect writes that are not known: those of the earlier controller, and the one that claims the system."""
        self._after_restart = _Write("", {})

    def note_acceptance(self, key: str) -> None:
        """Note that the system has accepted a write."""
        for write in self._writes:
            write.is_accepted |= write.key == key

    def drop(self, key: str) -> None:
        """Drop a write that cannot land any more."""
        self._writes = [write for write in self._writes if write.key != key]

    def note_read_back(self) -> None:
        """Note that a step has shown, which tells whether the system is late."""
        self._was_late = self.has_lagged
        if not self.has_lagged:
            self.has_been_prompt = True
            self._writes.clear()  # it may have been rounded to nothing

    def note_wait(self, key: str) -> None:
        """Note that a write has had the time to show on a prompt system; the system is late if it is still due."""
        self.has_lagged |= any(write.key == key and write.is_accepted for write in self._writes)

    def observe(self, shown: Mapping[str, float], now_s: float) -> None:
        """Drop the writes that have shown, or have run out of time; `shown` is empty if the values are unknown."""
        self.is_steady = shown == self._shown
        if shown and self._shown and not self.is_steady:
            self._note_change(shown, now_s)
        self._shown = shown or self._shown
        overdue = [write for write in self._writes if write.age_s(now_s) >= self.timeout_s]
        self.has_given_up |= any(write.is_unseen and write.values != shown for write in overdue)
        del self._writes[: len(overdue)]
        while self._writes and self._writes[0].values == shown:
            del self._writes[0]
        if self._after_restart is not None and self._after_restart.age_s(now_s) >= self.timeout_s:
            self._after_restart = None

    def _note_change(self, shown: Mapping[str, float], now_s: float) -> None:
        """Drop the writes before the one that has changed the system's values to these."""
        for write in self._writes:
            write.is_unseen = False
        for position, write in enumerate(self._writes):
            if write.values == shown:
                self.has_lagged |= write.age_s(now_s) > self._verify_s
                del self._writes[:position]
                return
        if not self.is_late:
            self._writes.clear()  # the system has rounded the values, or somebody has replaced them already
