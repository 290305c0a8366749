"""Supplies what earlier releases did not store, when their events and snapshots are read: stages, causes and refusals.

The events themselves stay as they were written, since their hashes cover them.
"""

import re
from collections.abc import Mapping
from typing import Any

from state.journal.records import EXPIRY, POLICY, IntentKind, NodeStatus
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import Stage, Trigger, next_stage, trigger_of_step

Json = Mapping[str, Any]

# Parts of the reasons that those releases wrote, so these never change. The first match counts.
_CAUSES_BY_REASON: Mapping[str, str] = {
    "no other node is in service": ReturnCause.OUTAGE,
    "too few of the other servers are healthy": ReturnCause.OTHERS_BAD,
    "the other servers are too busy": ReturnCause.LOAD,
    "its lower weight has no effect": ReturnCause.NO_EFFECT,
    "only one of them may be out": ReturnCause.WORSE_PEER,
    "its backup is bad too": ReturnCause.BACKUP_BAD,
    "had only queued by chance": "caught_up",  # no rule has this cause today
    "a new server has the same name": ReturnCause.NEW_SERVER,
    "only drained for a repair": ReturnCause.ONLY_FOR_REPAIR,
    "its repair has ended": ReturnCause.REPAIRED,
    "it may have finished starting": ReturnCause.MAY_HAVE_STARTED,
    "isolating it did not help": ReturnCause.NO_HELP,
    "requests return to ": ReturnCause.ZONE_RETURNS,
    "it has recovered": ReturnCause.RECOVERED,
    "clean for ": ReturnCause.CLEAN,
    "no visible fault for ": ReturnCause.CLEAN,  # the present wording of the same cause
    "its health check failed and passes again": ReturnCause.RESTARTED,
    "out for ": ReturnCause.BACKOFF_OVER,
    " is over": ReturnCause.PROBE_OVER,
}
# The fields of a step that show its `Origin`. The first one that is set counts.
_ORIGINS_BY_FIELD = {
    "for_repair_of": "repair",
    "approved_by": "approval",
    "zone": "zone",
    "is_next_step": "next_step",
    "to_backup": "backup",
}
# The answer to a refused command, which had its figures only in this sentence.
_FORBIDDEN = re.compile(
    r"guard (?P<guard>\w+) forbids it"
    r"(: (?P<observed>[\d.e+-]+), limit (?P<limit>[\d.e+-]+)( of (?P<servers>\d+) nodes)?|: (?P<advice>.+))?"
)


def former_refusal(answer: str) -> dict[str, Any] | None:
    """The refusal in an old answer: `guard`, and its figures or `advice` if it has them; None if no guard refused."""
    match = _FORBIDDEN.match(answer)
    if match is None:
        return None
    if match["limit"] is None:
        return {"guard": match["guard"], "advice": match["advice"]}
    figures = {"observed": float(match["observed"]), "limit": float(match["limit"])}
    return {"guard": match["guard"], **figures, "servers": int(match["servers"] or 0)}


def cause_of(event: Event) -> str | None:
    """The cause of a step, a return or the end of a probation that names none; None if the event does not show it."""
    if is_a(event, ev.IsolationIntended):
        return _cause_of_step(event.data)
    if event.kind is EventKind.NODE_READMITTED and "reason" not in event.data:
        return ReturnCause.PASSED.value
    if event.kind in (EventKind.RESTORATION_INTENDED, EventKind.NODE_READMITTED):
        return _cause_of_return(event.stored)
    return None


def with_stages(snapshot: Json) -> dict[str, Any]:
    """A stored state in which each server has its stage, and no record has a field that is computed from that."""
    nodes = snapshot.get("nodes", {})
    stages = {}
    for node in snapshot.get("precautions", {}):
        stages[node] = _stage(Stage.PRECAUTION, Trigger.FIRST_SIGN)
    for node, record in nodes.items():
        if stage := _implied_stage(record):
            stages[node] = stage
    intents = {}
    for key, intent in snapshot.get("intents", {}).items():
        intents[key] = _completed_intent(intent, nodes.get(intent["node"], {}))
    return {
        **snapshot,
        "nodes": {node: _without_computed_fields(record) for node, record in nodes.items()},
        "intents": intents,
        "stages": stages | snapshot.get("stages", {}),
    }


def _cause_of_step(step: Json) -> str:
    for name, origin in _ORIGINS_BY_FIELD.items():
        if step.get(name):
            return origin
    return "detector" if step.get("by", POLICY) == POLICY else "operator"


def _cause_of_return(data: Json) -> str | None:
    reason = data.get("reason", "")
    actor = data.get("by", POLICY)
    if "harm_after_s" in data:
        return ReturnCause.OVERLOAD.value
    if actor == EXPIRY or reason == "its time limit has passed":
        return ReturnCause.TIME_LIMIT.value
    if actor != POLICY:  # the reason may be that person's own text
        return ReturnCause.OPERATOR.value
    for part, cause in _CAUSES_BY_REASON.items():
        if part in reason:
            return str(cause)
    return None


def _implied_stage(record: Json) -> Json | None:
    status = NodeStatus(record.get("status", NodeStatus.HEALTHY))
    if status is NodeStatus.PROBATION:
        return _stage(Stage.PROBATION, _implied_return_cause(record))
    if status is NodeStatus.ISOLATED and (stage := next_stage(Stage.SERVING, trigger_of_step(record))):
        return _stage(stage, _cause_of_step(record), record.get("by", POLICY))
    return None


def _implied_return_cause(record: Json) -> str:
    """Of all causes of a return, only an overload has left a trace in the record."""
    return ReturnCause.OVERLOAD.value if record.get("is_needed") else Trigger.RETURN_VERIFIED.value


def _completed_intent(intent: Json, record: Json) -> Json:
    completed = dict(intent)
    if "previous_record" in intent:
        completed["previous_record"] = _without_computed_fields(intent["previous_record"])
    if "trigger" in intent:
        return completed
    if intent["kind"] == IntentKind.ISOLATE:
        completed["trigger"] = trigger_of_step(record)
        completed.setdefault("cause", _cause_of_step(record))
        completed.setdefault("owner", record.get("by", POLICY))
    elif intent["kind"] == IntentKind.RESTORE:
        completed["trigger"] = Trigger.RETURN_VERIFIED
        completed.setdefault("cause", _implied_return_cause(record))
    return completed


def _stage(stage: Stage, cause: str, owner: str = POLICY) -> Json:
    return {"stage": stage.value, "cause": str(cause), "owner": owner}


def _without_computed_fields(record: Json) -> Json:
    return {name: value for name, value in record.items() if name not in ("status", "is_needed")}
