"""Keeps the trials of parameters for a `History`."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from controller.views.report.event_text import with_receipt
from metrics.notation import Notations, from_json
from state.journal.records import UNDO
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a


@dataclass(frozen=True, slots=True)
class TrialSummary:
    """One parameter trial."""

    trial: int  # 1 for the first
    key: str  # idempotency key of the change
    # before, after: the parameters before and during the trial
    before: Mapping[str, float]
    after: Mapping[str, float]
    direction: str  # the tuner's rule that proposed it
    reason: str  # the reason for the trial
    # baseline, measured: means over the windows before and after; `measured` is None if the trial ended earlier
    baseline: Mapping[str, float]
    # started_at_s, applied_at_s, ended_at_s: plant times; None if it has not happened
    started_at_s: float
    measured: Mapping[str, float] | None = None
    applied_at_s: float | None = None
    ended_at_s: float | None = None
    outcome: str = "open"  # "open", "kept", "rolled_back" or "rollback_failed"
    rollback_reason: str | None = None  # why it was rolled back, or None
    # the diagnosed cause of the KPIs, with the evidence; see `state.qecs.diagnosis`
    diagnosis: Mapping[str, Any] | None = None
    steps: int = 1  # changes of the parameters; `after` has the last one
    without: Mapping[str, float] | None = None  # the model's estimate of `measured` without the trial
    result: str | None = None  # why it was kept


class Trials:
    """The trials in the events so far.

    Args:
        keeps_past: False to forget the trials that have ended whenever another one begins.

    Attributes:
        notations: how the values of their parameters are written.
        effects: "healed" or "improved", by the number of each kept trial that had such an effect.
        moved: by the number of a trial, all values that its steps have given to each parameter.
        was_undone: whether the owner's values had to return, because healing had made the system worse.
    """

    def __init__(self, *, keeps_past: bool = True) -> None:
        self._keeps_past = keeps_past
        self._by_number: dict[int, TrialSummary] = {}
        self.notations: Notations = {}
        self.effects: dict[int, str] = {}
        self.moved: dict[int, dict[str, set[float]]] = {}
        self.was_undone = False

    @property
    def all(self) -> list[TrialSummary]:
        """The trials that have begun, oldest first."""
        return list(self._by_number.values())

    @property
    def tried(self) -> list[TrialSummary]:
        """Those that have tried something, unlike a return to the owner's values."""
        return [trial for trial in self._by_number.values() if trial.direction != UNDO]

    def apply(self, event: Event) -> None:
        """Add the next event."""
        self.was_undone |= event.kind is EventKind.HEALING_UNDONE
        if is_a(event, ev.Notated) and (notations := event.data.get("notations")):
            self.notations = {**self.notations, **from_json(notations)}
        if is_a(event, ev.TrialStarted):
            self._begin(event)
        elif is_a(event, ev.OfTrial) and (trial := self._by_number.get(event.data["trial"])):
            self._by_number[trial.trial] = _after(trial, event)
        if is_a(event, ev.TrialStep):
            moved = self.moved.setdefault(event.data["trial"], {})
            for name, value in event.data["to"].items():
                if event.data["from"].get(name) != value:
                    moved.setdefault(name, set()).add(value)
        elif is_a(event, ev.TrialKept) and (event.data.get("improved") or event.data.get("healed")):
            self.effects[event.data["trial"]] = "improved" if event.data.get("improved") else "healed"

    def _begin(self, event: Event[ev.TrialStarted]) -> None:
        if not self._keeps_past:
            for number in [trial.trial for trial in self.all if trial.outcome != "open"]:
                for records in (self._by_number, self.effects, self.moved):
                    records.pop(number, None)
        data = event.data
        self._by_number[data["trial"]] = TrialSummary(
            trial=data["trial"],
            key=data["key"],
            before=dict(data["from"]),
            after=dict(data["to"]),
            direction=data["direction"],
            reason=data["reason"],
            baseline=dict(data["baseline"]),
            started_at_s=event.at_s,
            diagnosis=data.get("diagnosis"),
        )


OUTCOMES: Mapping[EventKind, str] = {
    EventKind.TRIAL_KEPT: "kept",
    EventKind.TRIAL_ROLLED_BACK: "rolled_back",
    EventKind.ROLLBACK_FAILED: "rollback_failed",
    EventKind.ROLLBACK_COMPLETED: "rolled_back",
}


def _after(trial: TrialSummary, event: Event) -> TrialSummary:
    """A trial after an event about it."""
    if event.kind in OUTCOMES:
        trial = replace(trial, outcome=OUTCOMES[event.kind], ended_at_s=event.at_s)
    if is_a(event, ev.TrialSteered):
        return replace(trial, after=dict(event.data["to"]), steps=trial.steps + 1)
    if is_a(event, ev.TrialApplied):
        return replace(
            trial, after=event.data.get("shown") or trial.after, applied_at_s=trial.applied_at_s or event.at_s
        )
    if not is_a(event, ev.TrialVerdict):
        return trial
    trial = replace(trial, measured=event.data.get("measured"), without=event.data.get("without"))
    reason = with_receipt(event.data)
    if event.kind is EventKind.TRIAL_KEPT:
        return replace(trial, result=reason or None)
    return replace(trial, rollback_reason=reason)
