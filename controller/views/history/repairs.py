"""Keeps the repairs of a `History`, and says how often each step has helped, and for how long."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from controller.views.answers.service_report import RepairStepFields
from state.journal.repair_records import Purpose, RepairStage
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

OUTCOMES = (RepairStage.HELPED, RepairStage.NOT_HELPED, RepairStage.ABANDONED)


@dataclass(slots=True)
class Repair:
    """One run of a repair program against a fault. Times are plant times.

    Attributes:
        node, step, program: what was run on which server.
        ran_at_s: when.
        outcome: one of `OUTCOMES`; None before the verdict.
        relapsed_at_s: when the server was next confirmed to be bad, if the repair has helped; None if it has not been.
    """

    node: str
    step: int
    program: str
    ran_at_s: float
    outcome: RepairStage | None = None
    relapsed_at_s: float | None = None


def outcome_of(event: Event) -> RepairStage | None:
    """The outcome of the repair that an event ends; None for other events."""
    if is_a(event, ev.RepairJudged):
        return RepairStage.HELPED if event.data["helped"] else RepairStage.NOT_HELPED
    return RepairStage.ABANDONED if event.kind is EventKind.REPAIR_ABANDONED else None


class Repairs:
    """The repairs in the events so far.

    Attributes:
        all: oldest first, without those of servers that did not look bad.
    """

    def __init__(self) -> None:
        self.all: list[Repair] = []
        self._latest: dict[str, Repair] = {}
        self._has_fault: dict[str, bool] = {}

    def apply(self, event: Event) -> None:
        """Add the next event."""
        node = event.subject
        repair = self._latest.get(node)
        if is_a(event, ev.RepairStarted):
            self._has_fault[node] = event.data["has_fault"]
        elif is_a(event, ev.RepairProgramIntended) and event.data["purpose"] == Purpose.REPAIR:
            self._latest[node] = Repair(node, event.data["step"], event.data["program"], event.at_s)
            if self._has_fault.get(node, True):
                self.all.append(self._latest[node])
        elif repair is not None and repair.outcome is None:
            repair.outcome = outcome_of(event)
        elif repair is not None and event.kind is EventKind.GRAVITY_WELL_CONFIRMED:
            repair.relapsed_at_s = event.at_s
            del self._latest[node]


def step_results(repairs: Sequence[Repair], now_s: float) -> list[RepairStepFields]:
    """The results of each step, in the order of the steps."""
    results: list[RepairStepFields] = []
    for step, program in sorted({(repair.step, repair.program) for repair in repairs}):
        runs = [repair for repair in repairs if (repair.step, repair.program) == (step, program)]
        helped = [repair for repair in runs if repair.outcome is RepairStage.HELPED]
        lasted_s = [repair.relapsed_at_s - repair.ran_at_s for repair in helped if repair.relapsed_at_s is not None]
        lasting_s = [now_s - repair.ran_at_s for repair in helped if repair.relapsed_at_s is None]
        results.append(
            {
                "step": step,
                "program": program,
                "runs": len(runs),
                "helped": len(helped),
                "not_helped": sum(repair.outcome is RepairStage.NOT_HELPED for repair in runs),
                "relapses": len(lasted_s),
                "lasted_s": round(median(lasted_s), 1) if lasted_s else None,
                "lasting_s": round(median(lasting_s), 1) if lasting_s else None,
            }
        )
    return results
