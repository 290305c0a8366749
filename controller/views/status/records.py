"""Describes the records of the durable state as JSON, each time with its time of day."""

from controller.views.answers.records import (
    ApprovalFields,
    ExemptionFields,
    IntentFields,
    PauseFields,
    TrialFields,
    ZoneFields,
)
from controller.views.report.plant_calendar import PlantCalendar
from state.journal.records import Exemption, Intent, IsolationRequest, PauseRecord, Trial, ZoneShift
from state.status import RepairRequest


def time_of_day(calendar: PlantCalendar, plant_s: float | None, clock_s: float | None = None) -> str | None:
    """A plant time as ISO 8601; None for 0 or None. `clock_s` takes precedence: the Unix time set by an operator."""
    text: str | None = calendar.dated({"until_s": plant_s, "until_clock_s": clock_s})["until"]
    return text


def pause_fields(pause: PauseRecord, calendar: PlantCalendar) -> PauseFields:
    """A pause, or an announced deployment."""
    fields: PauseFields = {
        "by": pause.by,
        "reason": pause.reason,
        "since_s": pause.since_s,
        "until_s": pause.until_s,
        "acknowledged": pause.acknowledged,
        "until_clock_s": pause.until_clock_s,
        "since": time_of_day(calendar, pause.since_s),
        "until": time_of_day(calendar, pause.until_s, pause.until_clock_s),
    }
    if pause.until_clock_s is None:
        del fields["until_clock_s"]
    return fields


def exemption_fields(exemption: Exemption, calendar: PlantCalendar) -> ExemptionFields:
    """An exemption from isolation."""
    fields: ExemptionFields = {
        "kind": exemption.kind,
        "owner": exemption.owner,
        "reason": exemption.reason,
        "from_s": exemption.from_s,
        "until_s": exemption.until_s,
        "from_clock_s": exemption.from_clock_s,
        "until_clock_s": exemption.until_clock_s,
        "from": time_of_day(calendar, exemption.from_s, exemption.from_clock_s),
        "until": time_of_day(calendar, exemption.until_s, exemption.until_clock_s),
    }
    if exemption.from_clock_s is None:
        del fields["from_clock_s"]
    if exemption.until_clock_s is None:
        del fields["until_clock_s"]
    return fields


def approval_fields(node: str, request: IsolationRequest, calendar: PlantCalendar) -> ApprovalFields:
    """The isolation of a server or zone that waits for approval."""
    fields: ApprovalFields = {
        "node": node,
        "reason": request.reason,
        "since_s": request.since_s,
        "until_s": request.until_s,
        "service": request.service,
        "cluster": request.cluster,
        "weight_share": request.weight_share,
        "servers": request.servers,
        "to_backup": request.to_backup,
        "since": time_of_day(calendar, request.since_s),
        "until": time_of_day(calendar, request.until_s),
    }
    if request.weight_share is None:
        del fields["weight_share"]
    if request.servers is None:
        del fields["servers"]
    if request.to_backup is None:
        del fields["to_backup"]
    if request.to_cordon:
        fields["to_cordon"] = True
    if isinstance(request, RepairRequest):
        fields["repair_step"] = request.step
    return fields


def zone_fields(zone: str, shift: ZoneShift, calendar: PlantCalendar) -> ZoneFields:
    """A zone that requests are moved away from."""
    return {
        "zone": zone,
        "service": shift.service,
        "by": shift.by,
        "reason": shift.reason,
        "since_s": shift.since_s,
        "fault_signal": shift.fault_signal,
        "fault_share": shift.fault_share,
        "since": time_of_day(calendar, shift.since_s),
    }


def intent_fields(intent: Intent, calendar: PlantCalendar) -> IntentFields:
    """An action whose effect has not been read back yet."""
    return {
        "key": intent.key,
        "kind": intent.kind,
        "node": intent.node,
        "at_s": intent.at_s,
        "until_s": intent.until_s,
        "reply": intent.reply,
        "at": time_of_day(calendar, intent.at_s),
        "until": time_of_day(calendar, intent.until_s),
    }


def trial_fields(trial: Trial, calendar: PlantCalendar) -> TrialFields:
    """An open trial of parameters."""
    return {
        "number": trial.number,
        "key": trial.key,
        "previous": trial.previous,
        "proposed": trial.proposed,
        "direction": trial.direction,
        "baseline": trial.baseline,
        "started_s": trial.started_s,
        "applied": trial.applied,
        "applied_s": trial.applied_s,
        "rollback_key": trial.rollback_key,
        "rollback_s": trial.rollback_s,
        "fault": trial.fault,
        "proposal": trial.proposal,
        "started": time_of_day(calendar, trial.started_s),
    }
