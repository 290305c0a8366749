"""Applies the events that start an action on a server, or change its stage; `replay.py` calls it.

`moves.py` moves the server, and this module then updates its other records.

The budgets must count a server from the moment in which a step may have reached it. So its `NodeRecord` shows the step
as soon as that is intended, and the `Intent` keeps the records that hold again if the step fails.
"""

from dataclasses import replace

from metrics.errors import BadDataError
from state.journal import moves, records
from state.journal.baseline_records import Baseline
from state.journal.moves import Move, ServerStages
from state.journal.records import POLICY, DurableState, IntentKind, NodeRecord
from state.journal.typed_values import from_json
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind as E
from state.machine.event_fields import is_a
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import ISOLATED, STEPS, Stage, Trigger

KINDS = moves.KINDS | {E.MAINTENANCE_INTENDED, E.PROBE_ENDED}


def apply(state: DurableState, event: Event) -> Move | None:
    """Apply an event of one of `KINDS`, and return its move if it has one; errors as for `ServerStages.apply`."""
    if is_a(event, ev.ProbeEnded):
        node = state.probes.pop(event.data["probe"]).get("node")
        return None if node is None else forget_probed(state, node, event)
    if is_a(event, ev.ActionEnd):
        action_failed(state, event)
    elif is_a(event, ev.RenewalVerified):
        renewal = state.intents[event.data["key"]]
        state.nodes[renewal.node].until_s = renewal.until_s
    try:
        move = ServerStages(state.stages, state.intents).apply(event)
    except BadDataError as refusal:
        raise BadDataError(f"an event about {event.node!r} contradicts the state: {refusal}") from None
    if move is not None and move.server in state.nodes:
        _after_move(state, move)
    if event.kind in moves.INTENTS:
        state.actions += 1
    _update_records(state, event)
    if is_a(event, ev.ReturnFigures):
        _note_limit(state, event)
    return move


def forget_probed(state: DurableState, node: str, event: Event) -> Move | None:
    """Forget the offences of a node that a probe has disturbed on purpose. The node may still be out."""
    if state.is_out(node):
        state.nodes[node].offences = 0
        return None
    state.nodes.pop(node, None)
    if state.stage_of(node) is not Stage.PROBATION:
        return None
    stages = ServerStages(state.stages, state.intents)
    return stages.move(node, Trigger.PROBATION_ENDED, event.at_s, ReturnCause.PROBE_OVER.value)


def action_failed(state: DurableState, event: Event[ev.ActionEnd]) -> None:
    """Put back the records that a failed step has replaced. Of a server that was serving, only its offences remain."""
    intent = state.intents[event.data["key"]]
    if intent.kind is not IntentKind.ISOLATE:
        return
    step = state.nodes.pop(intent.node)
    if "stage" in event.data:
        if (previous := intent.previous_record) is not None:
            state.nodes[intent.node] = replace(previous, offences=min(previous.offences, step.offences))
        if intent.previous_precaution is not None:
            state.precautions[intent.node] = intent.previous_precaution
    elif (offences := step.offences - (step.by == POLICY)) > 0:
        state.nodes[intent.node] = NodeRecord(event.at_s, offences=offences, service=step.service)


def _after_move(state: DurableState, move: Move) -> None:
    node = move.server
    record = state.nodes[node]
    is_step = move.trigger in STEPS
    ends_isolation = move.source in ISOLATED and move.stage not in ISOLATED
    ends_probation = move.source is Stage.PROBATION and move.stage is not Stage.PROBATION
    if is_step or ends_isolation or ends_probation:
        record.since_s = move.at_s
    if is_step:
        state.wells.discard(node)
        state.blocked.pop(node, None)
    if ends_isolation:
        record.flapping = False
        record.forget_figures()
    if ends_isolation and move.stage is Stage.PROBATION and node in state.spared:
        state.spared[node].back_s = move.at_s
    if move.stage not in ISOLATED and move.stage is not Stage.PROBATION:
        record.baseline = None
        if move.stage is Stage.GONE or record.offences <= 0:
            del state.nodes[node]


def _update_records(state: DurableState, event: Event) -> None:
    if is_a(event, ev.PrecautionTaken):
        state.precautions[event.data["node"]] = records.from_event(records.Precaution, event)
        state.actions += 1
    elif is_a(event, ev.PrecautionEnded):
        del state.precautions[event.data["node"]]
    elif is_a(event, ev.IsolationIntended):
        _step_intended(state, event)
    elif is_a(event, ev.MaintenanceIntended):
        _maintenance_intended(state, event)
    elif is_a(event, ev.RestorationIntended):
        _return_intended(state, event)
    elif is_a(event, ev.ProbationAdvanced) and "cause" not in event.data:  # a server that is only needed earns nothing
        state.nodes[event.data["node"]].earned_share = event.data["earned_share"]


def _step_intended(state: DurableState, event: Event[ev.IsolationIntended]) -> None:
    data = event.data
    node = data["node"]
    previous = state.nodes.get(node)
    is_offence = data["by"] == POLICY and not data.get("is_next_step") and not data.get("is_excused")
    offences = (0 if previous is None else previous.offences) + is_offence
    record = records.from_event(NodeRecord, event, offences=offences, since_s=event.at_s, isolated_s=event.at_s)
    if "baseline" in data:
        record.baseline = replace(from_json(Baseline, data["baseline"]), instead_of=data.get("instead_of"))
    elif previous is not None and data.get("is_next_step"):
        record.baseline = previous.baseline
    intent = state.intents[data["key"]]
    if state.stage_of(node) is not Stage.SERVING:
        intent.previous_record = previous
    intent.previous_precaution = state.precautions.pop(node, None)
    state.nodes[node] = record
    state.requests.pop(node, None)
    service = data.get("service")
    bucket = state if service is None else state.services.setdefault(service, records.ServiceRecord())
    bucket.tokens = data["tokens"]
    bucket.tokens_at_s = event.at_s


def _maintenance_intended(state: DurableState, event: Event[ev.MaintenanceIntended]) -> None:
    record = state.nodes.get(event.data["node"])
    if record is not None and record.baseline is not None:
        record.baseline = replace(record.baseline, sessions_moved_s=event.at_s)


def _return_intended(state: DurableState, event: Event[ev.RestorationIntended]) -> None:
    data = event.data
    node = data["node"]
    if "share" in data:
        state.spared[node].after = data["share"]
    if "earned_share" in data:
        state.nodes[node].earned_share = data["earned_share"]
    if data.get("is_withdrawn"):  # the isolation was a mistake, and does not count
        state.nodes[node].withdraw_isolation()


def _note_limit(state: DurableState, event: Event[ev.ReturnFigures]) -> None:
    """Keep the load of an overload that has given a server its requests back."""
    if "rate_limit" in event.data:
        data = event.data
        state.limits[data["cluster"]] = records.LoadLimit(data["rate_limit"], data["harm_before_s"], event.at_s)
