"""Defines the answers on what the journal records: pauses, exemptions, approvals, zones, actions and trials."""

from collections.abc import Mapping, Sequence
from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.common import AT, BAD, CLUSTER, LATER, NODE, SERVER, SERVICE, WEIGHT_SHARE


class PauseFields(TypedDict):
    """A pause, or an announced deployment."""

    by: Annotated[str, "policy, or the operator who requested it.", "alice"]
    reason: Annotated[str, "The reason that was given.", "new disk"]
    since_s: Annotated[float, "`since` in plant time."]
    until_s: Annotated[float, "`until` in plant time."]
    acknowledged: Annotated[bool, "Whether it has begun."]
    until_clock_s: NotRequired[Annotated[float | None, "`until` as Unix time, if it follows the wall clock."]]
    since: Annotated[str | None, "When it was requested.", AT]
    until: Annotated[str | None, "When it ends.", LATER]


_From = TypedDict("_From", {"from": Annotated[str | None, "When it begins.", AT]})


class ExemptionFields(_From):
    """An exemption from isolation."""

    kind: Annotated[str, "veto, or maintenance, which also ignores the measurements.", "veto"]
    owner: Annotated[str, "policy, or the operator who requested it.", "alice"]
    reason: Annotated[str, "The reason that was given.", "new disk"]
    from_s: Annotated[float, "`from` in plant time."]
    until_s: Annotated[float, "`until` in plant time."]
    from_clock_s: NotRequired[Annotated[float | None, "`from` as Unix time, if it follows the wall clock."]]
    until_clock_s: NotRequired[Annotated[float | None, "`until` as Unix time, if it follows the wall clock."]]
    until: Annotated[str | None, "When it ends.", LATER]


class ExemptNodeFields(ExemptionFields):
    """A server or zone that is exempt from isolation."""

    node: Annotated[str, "The server or zone.", NODE]


class ApprovalFields(TypedDict):
    """An isolation or a repair that waits for approval."""

    node: Annotated[str, "The server or zone.", SERVER]
    reason: Annotated[str, "The server's problem.", BAD]
    since_s: Annotated[float, "`since` in plant time."]
    until_s: Annotated[float, "`until` in plant time."]
    service: Annotated[str, "Its service.", SERVICE]
    cluster: Annotated[str, "Its group.", CLUSTER]
    weight_share: NotRequired[Annotated[float | None, f"{WEIGHT_SHARE} after the approval; absent for a drain.", 0.1]]
    servers: NotRequired[Annotated[Sequence[str] | None, "If `node` is a zone that would be left: its servers.", None]]
    to_backup: NotRequired[Annotated[bool | None, "True if it serves alone, and its backup would take over.", None]]
    to_cordon: NotRequired[Annotated[bool, "True if `node` is a Kubernetes node that would be cordoned.", False]]
    repair_step: NotRequired[Annotated[int, "If a repair waits: its step, from 1 on.", 1]]
    since: Annotated[str | None, "When it was requested.", AT]
    until: Annotated[str | None, "When the request expires.", LATER]


class ZoneFields(TypedDict):
    """A bad zone whose requests are moved to the other zones of its service."""

    zone: Annotated[str, "The name of its group.", "eu-west-1a"]
    service: Annotated[str, "Its service.", SERVICE]
    by: Annotated[str, "policy, or the operator who approved it.", "policy"]
    reason: Annotated[str, "The zone's problem.", BAD]
    since_s: Annotated[float, "`since` in plant time."]
    fault_signal: Annotated[str, "The signal by which it is bad.", "errors"]
    fault_share: Annotated[float, "Its share of bad requests by that signal, when it was found.", 0.3]
    since: Annotated[str | None, "When IACE decided to move its requests.", AT]


class IntentFields(TypedDict):
    """An action on a server whose effect has not been read back yet."""

    key: Annotated[str, "Identifies the action in the journal."]
    kind: Annotated[str, "isolate, renew or restore.", "isolate"]
    node: Annotated[str, "The server.", NODE]
    at_s: Annotated[float, "`at` in plant time."]
    until_s: Annotated[float, "`until` in plant time."]
    reply: Annotated[str | None, "The plant's reply: applied, refused, unknown or void; null before it.", "applied"]
    at: Annotated[str | None, "When it was decided.", AT]
    until: Annotated[str | None, "The time limit of the isolation; null without one.", LATER]


class TrialFields(TypedDict):
    """An open trial of a QECS cluster's parameters."""

    number: Annotated[int, "1 for the first trial.", 1]
    key: Annotated[str, "Identifies the change in the journal."]
    previous: Annotated[Mapping[str, float], "The last good parameters, which a rollback restores."]
    proposed: Annotated[Mapping[str, float], "The parameters on trial."]
    direction: Annotated[str, "The rule that proposed them.", "gray_box"]
    baseline: Annotated[Mapping[str, float], "The KPIs before the change."]
    started_s: Annotated[float, "`started` in plant time."]
    applied: Annotated[bool, "Whether the change was read back."]
    applied_s: Annotated[float, "The plant time at which it was; 0 before."]
    rollback_key: Annotated[str | None, "Identifies the rollback in the journal; null without one.", None]
    rollback_s: Annotated[float, "The plant time of the rollback; 0 without one."]
    fault: Annotated[str | None, "The cause of the rollback: values, plant or nobody; null without one.", None]
    proposal: Annotated[str | None, "The approved proposal that it carries out; else null.", None]
    started: Annotated[str | None, "When it started.", AT]
