"""Defines the record of a server's repairs, and the effect of each event of a repair on it.

    requested ─▶ draining ─▶ saving evidence ─▶ ready ─▶ running ─▶ starting ─▶ on trial ─▶ helped | not helped

A repair is *abandoned* if it ends without a verdict. `state/nodes/repair/` decides on these events.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

KEPT_S = 7 * 24 * 3600.0  # for which past repairs count towards a proposal
RUNS_KEPT = 100  # of each server


class RepairStage(StrEnum):
    """How far the latest repair of a server has come."""

    REQUESTED = "requested"  # it waits for approval
    DRAINING = "draining"  # it waits for the drain, and for the end of open requests
    SAVING_EVIDENCE = "saving_evidence"
    READY = "ready"  # the evidence is saved
    RUNNING = "running"
    STARTING = "starting"  # the program has ended, and the server is not up yet
    ON_TRIAL = "on_trial"
    HELPED = "helped"
    NOT_HELPED = "not_helped"
    ABANDONED = "abandoned"


class Purpose(StrEnum):
    """What a program of a repair is for."""

    EVIDENCE = "evidence"
    REPAIR = "repair"


WITH_PROGRAM = frozenset({RepairStage.SAVING_EVIDENCE, RepairStage.RUNNING})
OUT_OF_SERVICE = WITH_PROGRAM | {RepairStage.DRAINING, RepairStage.READY, RepairStage.STARTING}
UNDER_WAY = OUT_OF_SERVICE | {RepairStage.ON_TRIAL}
AFTER_PROGRAM_BEGAN = frozenset({RepairStage.RUNNING, RepairStage.STARTING, RepairStage.ON_TRIAL})


@dataclass(slots=True)
class RepairRecord:
    """The repairs of one server. Times are plant seconds.

    Attributes:
        service: as the journal names it.
        stage, since_s: of the latest repair, and when that stage began.
        started_s: when the latest repair began.
        step, steps: its step, from 1 on, and how many are configured.
        failed_steps: the steps up to this one have not helped against the present fault, or are left to a person.
        by: the policy, or the operator who has ordered or approved it.
        is_approved: whether that operator has only approved it.
        has_fault: False if an operator repairs a server that did not look bad.
        address: the server's; "" if it is unknown.
        also: the names of the same process in other services.
        has_own_drain: whether the server is drained for the repair alone.
        warm_up_s: for how long it may be slow afterwards.
        key: of the running program.
        until_s, until_clock_s: when the result of that program counts as lost; the latter is Unix time.
        problem: how the latest repair program has failed; "" if it has not.
        runs_s: when the latest repair programs were started, oldest first.
        cures_s: the same for repairs that have ended a fault.
        neighbours: the other processes that its command reaches. This and the next fields are None in older journals.
        start_timeout_s: how long the servers may take to start.
        ran_s: when the repair program ended.
        has_worked: whether it ended without a problem; None if that is unknown.
        has_restarted: whether the server was seen to restart before its trial.
        was_stopped: True if it had stopped before the repair program ran.
        failed_probe: True if it failed its probes at that time.
        checksum: of the repair program's configured command line.
    """

    service: str
    stage: RepairStage
    since_s: float
    started_s: float = 0.0
    step: int = 1
    steps: int = 1
    failed_steps: int = 0
    by: str = ""
    is_approved: bool = False
    has_fault: bool = True
    address: str = ""
    also: Sequence[str] = ()
    has_own_drain: bool = False
    warm_up_s: float = 0.0
    key: str = ""
    until_s: float = 0.0
    until_clock_s: float | None = None
    problem: str = ""
    runs_s: Sequence[float] = ()
    cures_s: Sequence[float] = ()
    neighbours: Sequence[str] | None = None
    start_timeout_s: float | None = None
    ran_s: float | None = None
    has_worked: bool | None = None
    has_restarted: bool | None = None
    was_stopped: bool | None = None
    failed_probe: bool | None = None
    checksum: str | None = None

    def unit(self, node: str) -> tuple[str, ...]:
        """All servers that the repair of `node` reaches, beginning with itself."""
        return (node, *self.also, *(self.neighbours or ()))

    @property
    def is_exhausted(self) -> bool:
        """Whether the last step has not helped against the present fault."""
        return self.failed_steps >= self.steps

    @property
    def is_open(self) -> bool:
        """Whether a further event is to follow: it is under way or requested, or its fault has not ended."""
        return self.stage in UNDER_WAY or self.stage is RepairStage.REQUESTED or self.failed_steps > 0

    @property
    def holds_server(self) -> bool:
        """Whether the server must stay out of service, even if its peers lack capacity."""
        return self.stage in OUT_OF_SERVICE and (self.has_own_drain or self.stage is not RepairStage.DRAINING)

    def ends_isolation(self, isolated_s: float) -> bool:
        """Whether the isolation that began at `isolated_s` needs no back-off, since the repair is over."""
        is_over = self.stage is RepairStage.ON_TRIAL or (self.has_own_drain and self.stage not in UNDER_WAY)
        return is_over and isolated_s <= self.started_s


@dataclass(frozen=True, slots=True)
class FailedProgram:
    """A program of a service's repairs that has failed, and has not worked since.

    Attributes:
        service: as the journal names it.
        step: from 1 on; 0 for the program that saves evidence.
        node, problem, output: of its latest run: the server, how it has failed, and its last line.
        since_s: when it first failed.
    """

    service: str
    step: int
    node: str
    problem: str
    output: str
    since_s: float


Repairs = dict[str, RepairRecord]  # by server


def apply(repairs: Repairs, event: Event[ev.OfRepair]) -> None:
    """Update the record of the event's server; `KeyError` if that needs an earlier event."""
    if is_a(event, ev.RepairRequested):
        _requested(repairs, event)
    elif is_a(event, ev.RepairStarted):
        _started(repairs, event)
    elif is_a(event, ev.RepairProgramIntended):
        _program_intended(repairs, event)
    elif is_a(event, ev.RepairProgramEnded):
        _program_ended(repairs, event)
    elif is_a(event, ev.RepairTrialBegan):
        _trial_began(repairs, event)
    elif is_a(event, ev.RepairJudged):
        _judged(repairs, event)
    elif is_a(event, ev.RepairAbandoned):
        _move(repairs[event.node], RepairStage.ABANDONED, event)
    elif is_a(event, ev.RepairFaultEnded):
        repairs[event.node].failed_steps = 0


def note_program_result(failed: dict[str, FailedProgram], event: Event) -> None:
    """Add a program that has failed to `failed`, or remove one that has worked; other events change nothing."""
    if not is_a(event, ev.RepairProgramEnded) or "has_worked" not in event.data:
        return
    data = event.data
    step = data["step"] if data["purpose"] == Purpose.REPAIR else 0
    key = f"{step}/{data['service']}"
    earlier = failed.pop(key, None)
    if not data["has_worked"]:
        since_s = event.at_s if earlier is None else earlier.since_s
        failed[key] = FailedProgram(
            data["service"], step, data["node"], data["problem"] or "", data.get("output") or "", since_s
        )


def proven_programs(repairs: Repairs, event: Event[ev.OfRepair]) -> Sequence[str]:
    """The checksums of the repair programs that are known to have worked, by an event that `repairs` includes."""
    record = repairs[event.data["node"]]
    if record.has_worked and record.checksum is not None and event.kind is EventKind.REPAIR_PROGRAM_ENDED:
        return [record.checksum]
    return (event.data.get("proven_programs") or ()) if is_a(event, ev.PlannedRepair) else ()


def _requested(repairs: Repairs, event: Event[ev.PlannedRepair]) -> None:
    record = repairs.setdefault(event.data["node"], RepairRecord("", RepairStage.REQUESTED, event.at_s))
    _move(record, RepairStage.REQUESTED, event)
    record.service = event.data["service"]
    record.step = event.data["step"]
    record.steps = event.data["steps"]
    record.has_fault = event.data["has_fault"]
    record.has_own_drain = False


def _started(repairs: Repairs, event: Event[ev.RepairStarted]) -> None:
    for node in [node for node, record in repairs.items() if event.at_s - record.since_s > KEPT_S]:
        if not repairs[node].is_open:
            del repairs[node]
    _requested(repairs, event)
    record = repairs[event.data["node"]]
    record.stage = RepairStage.DRAINING
    record.started_s = event.at_s
    record.by = event.data["by"]
    record.is_approved = event.data["is_approved"]
    record.address = event.data["address"]
    record.also = list(event.data["also"])
    record.has_own_drain = event.data["has_own_drain"]
    record.warm_up_s = event.data["warm_up_s"]
    record.problem = ""
    record.neighbours = event.data.get("neighbours")
    record.start_timeout_s = event.data.get("start_timeout_s")
    record.ran_s = record.has_worked = record.has_restarted = None


def _program_intended(repairs: Repairs, event: Event[ev.RepairProgramIntended]) -> None:
    record = repairs[event.data["node"]]
    is_repair = event.data["purpose"] == Purpose.REPAIR
    _move(record, RepairStage.RUNNING if is_repair else RepairStage.SAVING_EVIDENCE, event)
    record.key = event.data["key"]
    record.until_s = event.data["until_s"]
    record.until_clock_s = event.data.get("until_clock_s")
    if is_repair:
        record.runs_s = [*record.runs_s, event.at_s][-RUNS_KEPT:]
        record.was_stopped = event.data.get("was_stopped")
        record.failed_probe = event.data.get("failed_probe")
        record.checksum = event.data.get("checksum")


def _program_ended(repairs: Repairs, event: Event[ev.RepairProgramEnded]) -> None:
    record = repairs[event.data["node"]]
    is_repair = event.data["purpose"] == Purpose.REPAIR
    _move(record, RepairStage.STARTING if is_repair else RepairStage.READY, event)
    record.key = ""
    if is_repair:
        record.problem = event.data.get("problem") or ""
        record.has_worked = event.data.get("has_worked")
        record.ran_s = None if record.start_timeout_s is None else event.at_s


def _trial_began(repairs: Repairs, event: Event[ev.RepairTrialBegan]) -> None:
    record = repairs[event.data["node"]]
    _move(record, RepairStage.ON_TRIAL, event)
    record.has_restarted = event.data.get("has_restarted")


def _judged(repairs: Repairs, event: Event[ev.RepairJudged]) -> None:
    record = repairs[event.data["node"]]
    helped = event.data["helped"]
    _move(record, RepairStage.HELPED if helped else RepairStage.NOT_HELPED, event)
    last_step = record.steps if event.data.get("needs_person") else record.step
    record.failed_steps = 0 if helped else max(record.failed_steps, last_step)
    if helped and record.has_fault:
        record.cures_s = [*record.cures_s, record.started_s][-RUNS_KEPT:]


def _move(record: RepairRecord, stage: RepairStage, event: Event) -> None:
    record.stage = stage
    record.since_s = event.at_s
