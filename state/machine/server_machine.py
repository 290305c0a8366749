"""Defines the life cycle of a server or a QECS node as a table of stages and triggers, which `transitions` runs.

A stage is what the governed system has confirmed. A step that is under way waits in its `Intent`, so a failed step
changes nothing. Only a precaution is not read back, because it expires after some seconds. Looking bad is evidence, and
not a stage. A repair has separate stages.

The guards decide whether a step starts, and `return_causes.py` whether a server returns. `journal/moves.py` turns their
events into triggers. An event that has no row here is refused before its action is carried out.
"""

from collections import defaultdict
from collections.abc import Mapping
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from metrics.errors import BadDataError

if TYPE_CHECKING:
    from transitions import Machine


class Stage(StrEnum):
    """What IACE has done to a server. The values are stored, and never change."""

    SERVING = "serving"  # nothing
    PRECAUTION = "precaution"  # it has a lower weight for some seconds, before a fault is proven
    REDUCED = "reduced"  # it has a lower weight
    DRAINED = "drained"  # it gets no new users
    MAINTENANCE = "maintenance"  # it is closed to its sessions too
    REPLACING = "replacing"  # a pod that is marked for its eviction, and still belongs to its ReplicaSet
    RELEASED = "released"  # a pod that serves outside its ReplicaSet, until its replacement is ready or its deadline
    EVICTED = "evicted"  # a pod that is deleted, and is remembered until that has been judged
    PROBATION = "probation"  # it is back, and has yet to prove its health
    HELD = "held"  # a person has taken over its isolation
    GONE = "gone"  # IACE has forgotten it; a new server with the same name begins as SERVING


class Trigger(StrEnum):
    """What has happened to a server. The values are stored, and never change."""

    FIRST_SIGN = "first_sign"
    NO_FAULT_PROVEN = "no_fault_proven"
    WEIGHT_SET = "weight_set"  # lower or higher than before, but below the usual one
    DRAIN_VERIFIED = "drain_verified"
    REPLACEMENT_BEGUN = "replacement_begun"
    REPLACEMENT_COMES_FIRST = "replacement_comes_first"  # for the service, a disruption budget, or to avoid a bad host
    DELETED = "deleted"
    GIVEN_BACK = "given_back"  # the pod could not be evicted by its deadline, or its budget forbids all evictions
    SESSIONS_MOVED = "sessions_moved"
    SESSIONS_ADMITTED = "sessions_admitted"  # a reload or a person has made a drain of the maintenance
    STEP_FAILED = "step_failed"  # an isolation, a renewal or a return was refused, had no effect, or was given up
    RETURN_VERIFIED = "return_verified"
    ENDED_ELSEWHERE = "ended_elsewhere"  # by a person, or by the time limit that the governed system enforces
    NEEDED = "needed"  # it gets all of its requests before it has proved its health
    PROBATION_ENDED = "probation_ended"
    TAKEN_OVER = "taken_over"
    HANDED_BACK = "handed_back"
    LEFT_ALONE = "left_alone"  # a person has set its weight, or an earlier release has dropped its isolation
    VANISHED = "vanished"


class Row(NamedTuple):
    """In each stage of `sources`, `trigger` leads to `destination`; None leaves the stage unchanged."""

    sources: tuple[Stage, ...]
    trigger: Trigger
    destination: Stage | None


# Groups of stages.
WITH_REQUESTS = (Stage.SERVING, Stage.PRECAUTION, Stage.REDUCED, Stage.PROBATION)
LEAVING = (Stage.REPLACING, Stage.RELEASED)
MAY_RETURN = (Stage.REDUCED, Stage.DRAINED, Stage.MAINTENANCE, *LEAVING)
ISOLATED = (*MAY_RETURN, Stage.EVICTED)
EXISTING = tuple(stage for stage in Stage if stage is not Stage.GONE)

# The triggers of an isolation's steps, and those that do not come from IACE.
STEPS = (Trigger.WEIGHT_SET, Trigger.DRAIN_VERIFIED, Trigger.REPLACEMENT_BEGUN)
BY_OTHERS = (
    Trigger.SESSIONS_ADMITTED,
    Trigger.ENDED_ELSEWHERE,
    Trigger.TAKEN_OVER,
    Trigger.HANDED_BACK,
    Trigger.LEFT_ALONE,
    Trigger.VANISHED,
)

TABLE = (
    # The way out.
    Row((Stage.SERVING,), Trigger.FIRST_SIGN, Stage.PRECAUTION),
    Row((Stage.PRECAUTION, Stage.PROBATION), Trigger.FIRST_SIGN, None),
    Row((Stage.PRECAUTION,), Trigger.NO_FAULT_PROVEN, Stage.SERVING),
    Row((*WITH_REQUESTS, Stage.DRAINED), Trigger.WEIGHT_SET, Stage.REDUCED),
    Row(WITH_REQUESTS, Trigger.DRAIN_VERIFIED, Stage.DRAINED),
    Row(WITH_REQUESTS, Trigger.REPLACEMENT_BEGUN, Stage.REPLACING),
    Row((Stage.DRAINED,), Trigger.SESSIONS_MOVED, Stage.MAINTENANCE),
    Row(EXISTING, Trigger.STEP_FAILED, None),
    # The ends of a replacement. An evicted pod never returns, however its isolation ends.
    Row((Stage.REPLACING,), Trigger.REPLACEMENT_COMES_FIRST, Stage.RELEASED),
    Row(LEAVING, Trigger.DELETED, Stage.EVICTED),
    Row(LEAVING, Trigger.GIVEN_BACK, Stage.PROBATION),
    Row((Stage.EVICTED,), Trigger.RETURN_VERIFIED, Stage.GONE),
    Row((Stage.EVICTED,), Trigger.ENDED_ELSEWHERE, Stage.GONE),
    # The way back.
    Row(MAY_RETURN, Trigger.RETURN_VERIFIED, Stage.PROBATION),
    Row((Stage.PROBATION,), Trigger.NEEDED, Stage.PROBATION),
    Row((Stage.PROBATION,), Trigger.PROBATION_ENDED, Stage.SERVING),
    # What others do.
    Row((Stage.MAINTENANCE,), Trigger.SESSIONS_ADMITTED, Stage.DRAINED),
    Row(MAY_RETURN, Trigger.ENDED_ELSEWHERE, Stage.PROBATION),
    Row(MAY_RETURN, Trigger.TAKEN_OVER, Stage.HELD),
    Row((Stage.HELD,), Trigger.HANDED_BACK, Stage.SERVING),
    Row(EXISTING, Trigger.LEFT_ALONE, Stage.SERVING),
    Row(EXISTING, Trigger.VANISHED, Stage.GONE),
)


class Server(Protocol):
    """The model of the machine, which sets its `stage`."""

    stage: Stage

    def on_entry(self, *, cause: str, owner: str) -> None:
        """Note why it has entered its stage. A row that leaves the stage unchanged does not call this."""


def fire(server: Server, trigger: Trigger, *, cause: str, owner: str) -> None:
    """Let the machine move a server.

    Raises:
        BadDataError: the table has no such row.
    """
    from transitions import MachineError  # noqa: PLC0415 - as in `_machine`

    try:
        _machine().events[trigger].trigger(server, cause=cause, owner=owner)
    except MachineError:
        raise _no_such_row(server.stage, trigger) from None


@cache
def allows(stage: Stage, trigger: Trigger) -> bool:
    """Whether the machine would accept this trigger in this stage."""
    return trigger in _machine().get_triggers(stage.name)


@cache
def next_stage(stage: Stage, trigger: Trigger) -> Stage | None:
    """The stage that a server would enter, which may be the same one again; None if its stage would be left unchanged.

    Raises:
        BadDataError: the table has no such row.
    """
    transitions = _machine().get_transitions(trigger, source=stage.name)
    if not transitions:
        raise _no_such_row(stage, trigger)
    destination = transitions[0].dest
    return None if destination is None else Stage[str(destination)]


def trigger_of_step(step: Mapping[str, Any]) -> Trigger:
    """Return the trigger that fires when a step is verified; `step` is the data of its ISOLATION_INTENDED."""
    if step.get("weight_share") is not None:
        return Trigger.WEIGHT_SET
    if step.get("replaces_first") is not None:  # False also means a replacement: the pod leaves before that is ready
        return Trigger.REPLACEMENT_BEGUN
    return Trigger.DRAIN_VERIFIED


def mermaid() -> str:
    """The diagram as Mermaid text, without the rows that apply to every stage or change nothing."""
    labels: dict[tuple[Stage, Stage], list[str]] = defaultdict(list)
    for row in TABLE:
        if row.destination is None or row.sources == EXISTING:
            continue
        for source in row.sources:
            labels[source, row.destination].append(row.trigger.replace("_", " "))
    lines = ["stateDiagram-v2", f"    [*] --> {Stage.SERVING}"]
    for (source, destination), texts in labels.items():
        lines.append(f"    {source} --> {destination}: {'<br/>'.join(texts)}")
    return "\n".join(lines) + "\n"


def _no_such_row(stage: Stage, trigger: Trigger) -> BadDataError:
    expected = ", ".join(_machine().get_triggers(stage.name))
    return BadDataError(f"expected one of {expected} for a server in the stage {stage}, got {trigger}")


@cache
def _machine() -> Machine:
    """The one machine for all servers. None is registered with it, so healthy ones cost nothing."""
    from transitions import Machine  # noqa: PLC0415 - every command imports this module, and few move a server

    machine = Machine(model=None, states=Stage, initial=Stage.SERVING, model_attribute="stage", auto_transitions=False)
    for row in TABLE:
        after = None if row.destination is None else "on_entry"
        machine.add_transition(row.trigger.value, list(row.sources), row.destination, after=after)
    return machine
