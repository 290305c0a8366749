"""Applies the events that start an action on a server, or change its stage; `replay.py` calls it.

Every change of a stage is a call of `_fire`. The table in `server_machine.py` chooses the stage, and `_enter` then
updates the server's records.

The budgets must count a server from the moment in which a step may have reached it. So its `NodeRecord` shows the step
as soon as that is intended, and the `Intent` keeps the records that hold again if the step fails.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from metrics.errors import BadDataError
from state.journal import records
from state.journal.baseline_records import Baseline
from state.journal.records import OTHERS, POLICY, Actor, DurableState, Intent, IntentKind, NodeRecord, NodeStatus
from state.journal.typed_values import from_json
from state.machine.event import Event, EventKind as E
from state.machine.server_machine import ISOLATED, Stage, Trigger, next_stage


def forget_probed(state: DurableState, node: str, event: Event) -> None:
    """Forget the offences of a node that a probe has disturbed on purpose. The node may still be out."""
    if node in state.out_of_service():
        state.nodes[node].offences = 0
        return
    if state.stage_of(node) is Stage.PROBATION:
        _fire(state, node, Trigger.PROBATION_ENDED, event.at_s)
    state.nodes.pop(node, None)


def action_failed(state: DurableState, event: Event) -> None:
    """End an action that was refused, had no effect, or was given up.

    `stage` in the event names the stage that a failed step leaves. Without it the server was serving, or the event is
    from a release that dropped the earlier steps too.
    """
    intent = state.intents.pop(event.data["key"])
    is_step = intent.kind is IntentKind.ISOLATE
    is_dropped = is_step and "stage" not in event.data and state.stage_of(intent.node) is not Stage.SERVING
    if is_step:
        _withdraw_step(state, intent, event)
    _fire(state, intent.node, Trigger.LEFT_ALONE if is_dropped else Trigger.STEP_FAILED, event.at_s)


def _fire(
    state: DurableState, node: str, trigger: Trigger, at_s: float, intent: Intent | None = None, owner: Actor = POLICY
) -> None:
    """Move a server along the table. If an `intent` has led to that, it gives the cause and the owner."""
    source = state.stage_of(node)
    stage = _destination(state, node, trigger)
    if stage is None:
        return
    _enter(state, node, source, stage, at_s)
    if stage in (Stage.SERVING, Stage.GONE):
        state.stages.pop(node, None)
    elif intent is None:
        state.stages[node] = records.StageRecord(stage, trigger.value, owner)
    else:
        state.stages[node] = records.StageRecord(stage, intent.cause or trigger.value, intent.owner or owner)


def _destination(state: DurableState, node: str, trigger: Trigger) -> Stage | None:
    try:
        return next_stage(state.stage_of(node), trigger)
    except BadDataError as refused:
        raise BadDataError(f"an event about {node!r} contradicts the state: {refused}") from None


def _enter(state: DurableState, node: str, source: Stage, stage: Stage, at_s: float) -> None:
    """Update the record of a server that enters a stage."""
    record = state.nodes.get(node)
    if record is None:
        return
    if stage is Stage.GONE:
        del state.nodes[node]
        return
    if source in ISOLATED and stage not in ISOLATED:
        record.flapping = False
        record.forget_figures()
    status = records.status_in(stage)
    if record.status is not status:
        record.status = status
        record.since_s = at_s
    if stage is Stage.PROBATION and node in state.spared:
        state.spared[node].back_s = at_s
    if status is NodeStatus.HEALTHY:
        record.baseline = None
    if status is NodeStatus.HEALTHY and record.offences <= 0:
        del state.nodes[node]


def _observed(trigger: Trigger, owner: Actor) -> Callable[[DurableState, Event], None]:
    """The effect of an event that is nothing but a trigger."""
    return lambda state, event: _fire(state, event.data["node"], trigger, event.at_s, owner=owner)


def _precaution_taken(state: DurableState, event: Event) -> None:
    node = event.data["node"]
    _fire(state, node, Trigger.FIRST_SIGN, event.at_s)
    state.precautions[node] = records.from_event(records.Precaution, event)
    state.actions += 1


def _precaution_ended(state: DurableState, event: Event) -> None:
    node = event.data["node"]
    if state.stage_of(node) is Stage.PRECAUTION:  # else it was taken during a probation
        _fire(state, node, Trigger.NO_FAULT_PROVEN, event.at_s)
    del state.precautions[node]


def _add_intent(state: DurableState, event: Event, kind: IntentKind) -> Intent:
    data = event.data
    until_s = float(data.get("until_s") or 0.0)  # absent for a restoration
    intent = Intent(data["key"], kind, data["node"], event.at_s, until_s, cause=data.get("cause"), owner=data.get("by"))
    state.intents[intent.key] = intent
    state.actions += 1
    _note_limit(state, event)
    return intent


def _step_intended(state: DurableState, event: Event) -> None:
    data = event.data
    node = data["node"]
    previous = state.nodes.get(node)
    is_offence = data["by"] == POLICY and not data.get("is_next_step") and not data.get("is_excused")
    offences = (0 if previous is None else previous.offences) + is_offence
    times = {"since_s": event.at_s, "isolated_s": event.at_s}
    record = records.from_event(NodeRecord, event, status=NodeStatus.ISOLATING, offences=offences, **times)
    if "baseline" in data:
        record.baseline = replace(from_json(Baseline, data["baseline"]), instead_of=data.get("instead_of"))
    elif previous is not None and data.get("is_next_step"):
        record.baseline = previous.baseline
    _destination(state, node, record.trigger)  # refuses a step without a row before it is carried out
    intent = _add_intent(state, event, IntentKind.ISOLATE)
    if (present := state.stage_record(node)) is not None:
        state.stages[node] = present
        intent.previous_record = previous
    intent.previous_precaution = state.precautions.pop(node, None)
    state.nodes[node] = record
    state.requests.pop(node, None)
    bucket = state.services.setdefault(data["service"], records.ServiceRecord()) if "service" in data else state
    bucket.tokens = data["tokens"]
    bucket.tokens_at_s = event.at_s


def _step_verified(state: DurableState, event: Event) -> None:
    intent = state.intents.pop(event.data["key"])
    record = state.nodes[intent.node]
    _fire(state, intent.node, record.trigger, event.at_s, intent, record.by)
    state.wells.discard(intent.node)
    state.blocked.pop(intent.node, None)


def _withdraw_step(state: DurableState, intent: Intent, event: Event) -> None:
    """Put back the records that a failed step has replaced. Of a server that was serving, only its offences remain."""
    step = state.nodes.pop(intent.node)
    if "stage" in event.data:
        if (previous := intent.previous_record) is not None:
            state.nodes[intent.node] = replace(previous, offences=min(previous.offences, step.offences))
        if intent.previous_precaution is not None:
            state.precautions[intent.node] = intent.previous_precaution
    elif (offences := step.offences - (step.by == POLICY)) > 0:
        state.nodes[intent.node] = NodeRecord(NodeStatus.HEALTHY, event.at_s, offences=offences, service=step.service)


def _maintenance_intended(state: DurableState, event: Event) -> None:
    record = state.nodes.get(event.data["node"])
    if record is not None and record.baseline is not None:
        record.baseline = replace(record.baseline, sessions_moved_s=event.at_s)


def _renewal_verified(state: DurableState, event: Event) -> None:
    intent = state.intents.pop(event.data["key"])
    state.nodes[intent.node].until_s = intent.until_s


def _return_intended(state: DurableState, event: Event) -> None:
    data = event.data
    node = data["node"]
    _destination(state, node, Trigger.RETURN_VERIFIED)  # refuses a return without a row in the same way
    _add_intent(state, event, IntentKind.RESTORE)
    if "share" in data:
        state.spared[node].after = data["share"]
    if data.get("is_withdrawn"):  # the isolation was a mistake, and does not count
        state.nodes[node].offences = max(0, state.nodes[node].offences - 1)
    if "harm_after_s" in data:
        state.nodes[node].is_needed = True


def _return_verified(state: DurableState, event: Event) -> None:
    intent = state.intents.pop(event.data["key"])
    _fire(state, intent.node, Trigger.RETURN_VERIFIED, event.at_s, intent)


def _readmitted(state: DurableState, event: Event) -> None:
    _fire(state, event.data["node"], Trigger.PROBATION_ENDED, event.at_s)
    _note_limit(state, event)


def _expired(state: DurableState, event: Event) -> None:
    """An isolation has ended without a return that the governor has ordered."""
    if event.data.get("is_given_back"):
        _fire(state, event.data["node"], Trigger.GIVEN_BACK, event.at_s)
    else:
        _fire(state, event.data["node"], Trigger.ENDED_ELSEWHERE, event.at_s, owner=OTHERS)


def _taken_over(state: DurableState, event: Event) -> None:
    """A person has drained the server, or has set its weight; its earlier offences are kept."""
    trigger = Trigger.TAKEN_OVER if event.data.get("is_held") else Trigger.LEFT_ALONE
    _fire(state, event.data["node"], trigger, event.at_s, owner=OTHERS)


def _note_limit(state: DurableState, event: Event) -> None:
    """Keep the load of an overload that has ended an isolation or a probation."""
    if "rate_limit" in event.data:
        data = event.data
        state.limits[data["cluster"]] = records.LoadLimit(data["rate_limit"], data["harm_before_s"], event.at_s)


EFFECTS: Mapping[E, Callable[[DurableState, Event], object]] = {
    E.PRECAUTION_TAKEN: _precaution_taken,
    E.PRECAUTION_ENDED: _precaution_ended,
    E.ISOLATION_INTENDED: _step_intended,
    E.ISOLATION_VERIFIED: _step_verified,
    E.MAINTENANCE_INTENDED: _maintenance_intended,
    E.MAINTENANCE_VERIFIED: _observed(Trigger.SESSIONS_MOVED, POLICY),
    E.MAINTENANCE_ENDED: _observed(Trigger.SESSIONS_ADMITTED, OTHERS),
    E.POD_RELEASED: _observed(Trigger.REPLACEMENT_COMES_FIRST, POLICY),
    E.POD_EVICTED: _observed(Trigger.DELETED, POLICY),
    E.RENEWAL_INTENDED: lambda state, event: _add_intent(state, event, IntentKind.RENEW),
    E.RENEWAL_VERIFIED: _renewal_verified,
    E.RENEWAL_FAILED: action_failed,
    E.ACTION_ABANDONED: action_failed,
    E.RESTORATION_INTENDED: _return_intended,
    E.RESTORATION_VERIFIED: _return_verified,
    E.NODE_READMITTED: _readmitted,
    E.ISOLATION_EXPIRED: _expired,
    E.NODE_TAKEN_OVER: _taken_over,
    E.NODE_HANDED_BACK: _observed(Trigger.HANDED_BACK, OTHERS),
    E.NODE_FORGOTTEN: _observed(Trigger.VANISHED, OTHERS),
}
