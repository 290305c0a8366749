"""Turns events into moves: what has happened to a server, why, and who did it.

This is the only place that says which trigger an event is. The durable state and all views get their moves here, so
they cannot disagree. Moves are derived from the journal, and are never stored.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from metrics.errors import BadDataError
from state.journal import earlier_releases
from state.journal.records import OTHERS, POLICY, Actor, Intent, IntentKind, StageRecord
from state.journal.typed_values import from_json
from state.machine import event_fields as ev, server_machine
from state.machine.event import Event, EventKind as E
from state.machine.event_fields import is_a
from state.machine.server_machine import Stage, Trigger

GONE = "the node no longer exists"  # the journal stores this reason as a code, so it never changes
# The causes of a move that ends an action without its effect.
FAILED = "failed"
ABANDONED = "abandoned"

INTENTS = {
    E.ISOLATION_INTENDED: IntentKind.ISOLATE,
    E.RENEWAL_INTENDED: IntentKind.RENEW,
    E.RESTORATION_INTENDED: IntentKind.RESTORE,
}
# The usual trigger of each event that needs no verification; `_trigger_of` has the exceptions.
_TRIGGERS = {
    E.PRECAUTION_TAKEN: Trigger.FIRST_SIGN,
    E.PRECAUTION_ENDED: Trigger.NO_FAULT_PROVEN,
    E.MAINTENANCE_VERIFIED: Trigger.SESSIONS_MOVED,
    E.MAINTENANCE_ENDED: Trigger.SESSIONS_ADMITTED,
    E.POD_RELEASED: Trigger.REPLACEMENT_COMES_FIRST,
    E.POD_EVICTED: Trigger.DELETED,
    E.PROBATION_ADVANCED: Trigger.NEEDED,
    E.NODE_READMITTED: Trigger.PROBATION_ENDED,
    E.ISOLATION_EXPIRED: Trigger.ENDED_ELSEWHERE,
    E.NODE_TAKEN_OVER: Trigger.TAKEN_OVER,
    E.NODE_HANDED_BACK: Trigger.HANDED_BACK,
    E.NODE_FORGOTTEN: Trigger.VANISHED,
}
KINDS = frozenset({*INTENTS, *ev.kinds_of(ev.Verification), *ev.kinds_of(ev.ActionEnd), *_TRIGGERS})


class Move(NamedTuple):
    """One row of the table in `server_machine.py`, as it has happened to a server.

    Attributes:
        at_s: plant time.
        source, stage: its stage before and after; they are equal after a failed action or a further weight.
        cause: the `Origin` of a step, the `ReturnCause` of a return, `FAILED`, `ABANDONED`, or else a `Trigger`.
        owner: the policy, an operator, or others at the governed system.
    """

    at_s: float
    server: str
    source: Stage
    trigger: Trigger
    stage: Stage
    cause: str
    owner: Actor


class ServerStages:
    """Moves servers through their stages, and changes these two dictionaries in place.

    Args:
        stages: of the servers that are not simply serving, by name.
        intents: the actions in flight, by key.
    """

    def __init__(self, stages: dict[str, StageRecord], intents: dict[str, Intent]) -> None:
        self.stages = stages
        self.intents = intents

    def apply(self, event: Event) -> Move | None:
        """Apply the next event of a complete journal, and return its move if it has one.

        Raises:
            BadDataError: the table has no row for it. An action is refused as soon as it is intended.
            KeyError: it lacks data, or ends an action that was never intended.
        """
        if is_a(event, ev.Intention):
            self._begin_action(event)
        elif is_a(event, ev.Verification):
            return self._complete_action(event)
        elif is_a(event, ev.ActionEnd) and not event.is_echo:
            return self._fail_action(event)
        elif event.kind in _TRIGGERS and is_a(event, ev.OfNode):
            return self._apply_trigger(event)
        return None

    def follow(self, event: Event) -> Move | None:
        """Apply the next event of an incomplete journal. An event has no move if it depends on missing events."""
        try:
            if is_a(event, ev.IsolationIntended):
                server = event.data["node"]
                trigger = server_machine.trigger_of_step(event.data)
                if not server_machine.allows(self._stage_of(server), trigger):
                    del self.stages[server]  # its return is among the missing events
            return self.apply(event)
        except BadDataError, KeyError:
            return None

    def load(self, snapshot: Mapping[str, Any]) -> None:
        """Add the stages and the actions from the state in a SNAPSHOT event."""
        state = earlier_releases.with_stages(snapshot)
        self.stages.update(from_json(dict[str, StageRecord], state["stages"]))
        self.intents.update(from_json(dict[str, Intent], state["intents"]))

    def move(self, server: str, trigger: Trigger, at_s: float, cause: str, owner: Actor = POLICY) -> Move:
        """Let the machine move a server; raises `BadDataError` if the table has no such row."""
        record = self.stages.get(server) or StageRecord(Stage.SERVING, cause, owner)
        source = record.stage
        server_machine.fire(record, trigger, cause=cause, owner=owner)
        if record.stage in (Stage.SERVING, Stage.GONE):  # a server without a record counts as serving
            self.stages.pop(server, None)
        else:
            self.stages[server] = record
        return Move(at_s, server, source, trigger, record.stage, cause, owner)

    def _stage_of(self, server: str) -> Stage:
        return self.stages[server].stage if server in self.stages else Stage.SERVING

    def _begin_action(self, event: Event[ev.Intention]) -> None:
        """Remember an intended action. Its server moves only once the action is verified."""
        data = event.data
        until_s = 0.0  # for a return
        if is_a(event, ev.IsolationIntended) or is_a(event, ev.RenewalIntended):
            until_s = float(event.data.get("until_s") or 0.0)
        intent = Intent(event.key, INTENTS[event.kind], data["node"], event.at_s, until_s)
        if intent.kind is IntentKind.ISOLATE:
            intent.trigger = server_machine.trigger_of_step(data)
        elif intent.kind is IntentKind.RESTORE:
            intent.trigger = Trigger.RETURN_VERIFIED
        if intent.trigger is not None:
            server_machine.next_stage(self._stage_of(intent.node), intent.trigger)  # raises without a row
            intent.cause = cause_of(event)
            intent.owner = None if event.by is None else Actor(event.by)
        self.intents[intent.key] = intent

    def _complete_action(self, event: Event) -> Move | None:
        intent = self.intents.pop(event.key)
        if intent.trigger is None:  # a renewal
            return None
        cause = intent.cause or intent.trigger.value
        return self.move(intent.node, intent.trigger, event.at_s, cause, intent.owner or POLICY)

    def _fail_action(self, event: Event[ev.ActionEnd]) -> Move:
        """End an action that was refused, had no effect, or was given up.

        `stage` in the event names the stage that a failed step leaves. Without it the server was serving, or the event
        is from a release that dropped the earlier steps too.
        """
        intent = self.intents.pop(event.data["key"])
        has_earlier_steps = intent.kind is IntentKind.ISOLATE and intent.node in self.stages
        is_dropped = has_earlier_steps and "stage" not in event.data
        is_abandoned = is_a(event, ev.ActionAbandoned) and not event.data.get("failed")
        trigger = Trigger.LEFT_ALONE if is_dropped else Trigger.STEP_FAILED
        return self.move(intent.node, trigger, event.at_s, ABANDONED if is_abandoned else FAILED)

    def _apply_trigger(self, event: Event[ev.OfNode]) -> Move | None:
        """Move a server for an event that needs no verification."""
        server = event.data["node"]
        trigger = _trigger_of(event, self._stage_of(server))
        if trigger is None:
            return None
        owner = OTHERS if trigger in server_machine.BY_OTHERS else POLICY
        return self.move(server, trigger, event.at_s, cause_of(event) or trigger.value, owner)


def cause_of(event: Event) -> str | None:
    """Return why an event moves its server, or intends to; None if only its trigger is known."""
    if event.kind is E.ISOLATION_EXPIRED and event.reason == GONE:
        return Trigger.VANISHED.value
    return (event.data.get("cause") if is_a(event, ev.Caused) else None) or earlier_releases.cause_of(event)


def _trigger_of(event: Event, stage: Stage) -> Trigger | None:
    """Return the trigger of an event that needs no verification; None if the server stays in its stage."""
    if event.kind is E.PRECAUTION_ENDED and stage is not Stage.PRECAUTION:  # it was taken during a probation
        return None
    if is_a(event, ev.ProbationAdvanced) and "cause" not in event.data:  # the server has earned its share
        return None
    if is_a(event, ev.IsolationExpired) and event.data.get("is_given_back"):
        return Trigger.GIVEN_BACK
    if is_a(event, ev.NodeTakenOver) and not event.data.get("is_held"):  # a person has only set its weight
        return Trigger.LEFT_ALONE
    return _TRIGGERS[event.kind]
