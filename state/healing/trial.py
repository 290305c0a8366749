"""Defines the life of a trial as a table of stages and triggers, which `transitions` runs. It knows no strategy.

Most triggers are events of the journal, and `OpenTrial.record` writes one only if the table allows it. So no values are
kept that the system has not shown, and nothing but its end follows a rollback.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from typing import NamedTuple

from transitions import Machine, MachineError

from metrics.errors import InvariantBreachError
from metrics.parameters import Parameters
from state.governor_inputs import Draft
from state.journal.records import Trial
from state.machine import event_fields as ev
from state.machine.event import EventKind

SETTLED = "SETTLED"  # the latest step has had the time to act
UNSETTLED = "UNSETTLED"  # the system has turned out to respond later than that


class Stage(StrEnum):
    """Where a trial stands."""

    APPLYING = "applying"  # a step was sent, and the system has not shown it yet
    SETTLING = "settling"
    MEASURING = "measuring"
    ROLLING_BACK = "rolling_back"
    KEPT = "kept"
    ROLLED_BACK = "rolled_back"
    ROLLBACK_FAILED = "rollback_failed"


class Row(NamedTuple):
    """In each stage of `sources`, `trigger` leads to `destination`."""

    sources: tuple[Stage, ...]
    trigger: str
    destination: Stage


IN_FORCE = (Stage.SETTLING, Stage.MEASURING)
UNDECIDED = (Stage.APPLYING, *IN_FORCE)
TABLE = (
    # A system that has altered a step may move on towards the values that were written.
    Row(UNDECIDED, EventKind.TRIAL_APPLIED, Stage.SETTLING),
    Row((Stage.SETTLING,), SETTLED, Stage.MEASURING),
    Row((Stage.MEASURING,), UNSETTLED, Stage.SETTLING),
    Row(UNDECIDED, EventKind.TRIAL_STEERED, Stage.APPLYING),
    # While a step is being applied, a trial ends without a rollback only if somebody else has set other values.
    Row(UNDECIDED, EventKind.TRIAL_KEPT, Stage.KEPT),
    # A second rollback takes up the values that somebody else has set meanwhile.
    Row((*UNDECIDED, Stage.ROLLING_BACK), EventKind.ROLLBACK_INTENDED, Stage.ROLLING_BACK),
    Row((Stage.ROLLING_BACK,), EventKind.TRIAL_ROLLED_BACK, Stage.ROLLED_BACK),
    Row((Stage.ROLLING_BACK,), EventKind.ROLLBACK_FAILED, Stage.ROLLBACK_FAILED),
)


@dataclass(slots=True)
class OpenTrial:
    """The model of the machine: the journal's record of a trial, and what else is known of it; volatile."""

    journaled: Trial
    own_fall: float = 0.0  # the most by which the violation had lately fallen by itself
    stage: Stage = field(init=False)
    left: Parameters = field(init=False)  # the values before the latest step, as far as they are known
    steps: int = 1
    all_ticks: int = 0
    ticks: int = 0  # since the latest step was read back
    replaced_ticks: int = 0
    blind_ticks: int = 0  # without fresh KPIs
    unread_ticks: int = 0  # in a row, in which its values could not be read
    may_explore: bool = True
    last_shown: Parameters | None = None  # the latest step that was read back
    ending: str = ""  # why the trial ends as soon as its latest step is read back
    deadline_s: float | None = None  # by the controller's monotonic clock
    readings: int = 0  # different values that the system has shown for the latest step
    outward_step: tuple[Parameters, Parameters] | None = None  # the latest one away from the owner's values
    silencing: set[Parameters] = field(default_factory=set)  # the settings after which KPIs have vanished
    stepped_back_s: float | None = None  # when the latest of them was taken back, until the KPIs return

    def __post_init__(self) -> None:
        """Continue in the stage that the journal shows."""
        self.left = self.proposed
        if self.journaled.rollback_key is not None:
            self.stage = Stage.ROLLING_BACK
        else:
            self.stage = Stage.SETTLING if self.journaled.applied else Stage.APPLYING

    @property
    def previous(self) -> Parameters:
        """The last good values."""
        return Parameters.of(self.journaled.previous)

    @property
    def proposed(self) -> Parameters:
        """The values of the latest step."""
        return Parameters.of(self.journaled.proposed)

    def record[**P](self, draft: Draft, fields: Callable[P, ev.OfTrial], /, *values: P.args, **named: P.kwargs) -> None:
        """Move to the next stage, and journal that; `InvariantBreachError` if the table has no such row."""
        (kind,) = ev.kinds_of(fields)
        self._fire(kind)
        draft.record(fields, *values, **named)

    @property
    def number(self) -> int:
        """Its number in the journal."""
        return self.journaled.number

    def count_tick(self, settle_ticks: int) -> None:
        """Count a tick with the values of the latest step, which needs so long to act."""
        self.ticks += 1
        has_settled = self.ticks > settle_ticks
        if has_settled != (self.stage is Stage.MEASURING):
            self._fire(SETTLED if has_settled else UNSETTLED)

    def _fire(self, trigger: str) -> None:
        try:
            _machine().events[trigger].trigger(self)
        except MachineError:
            raise InvariantBreachError("facts_fit_the_state", f"{trigger} in a trial that is {self.stage}") from None


@cache
def _machine() -> Machine:
    """The one machine for all trials: it holds the table and no state."""
    machine = Machine(model=None, states=Stage, initial=Stage.APPLYING, model_attribute="stage", auto_transitions=False)
    for row in TABLE:
        machine.add_transition(str(row.trigger), list(row.sources), row.destination)
    return machine
