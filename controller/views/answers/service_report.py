"""Defines the answers of `/api/report` and `/api/problems`, which `iace report` shows."""

from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.common import AT, BAD, LATER, SERVER, SERVICE, WEIGHT_SHARE


class IsolationFields(TypedDict):
    """One isolation, however many steps it took."""

    node: Annotated[str, "The server.", SERVER]
    at: Annotated[str | None, "When it began.", AT]
    by: Annotated[str, "policy, or the operator who requested or approved it.", "policy"]
    reason: Annotated[str, "The server's problem.", BAD]
    helped: Annotated[bool | None, "Whether the users of the service gained; null if that is not known."]
    weight_share: Annotated[float | None, f"{WEIGHT_SHARE}; null for a drain.", None]
    harm: NotRequired[Annotated[str, "How users fared worse, if IACE undid it for that reason."]]
    undone_at: NotRequired[Annotated[str | None, "When IACE undid it.", LATER]]


class IncidentFields(TypedDict):
    """One fault of a server, from its first sign until the server has proved healthy."""

    node: Annotated[str, "The server.", SERVER]
    at: Annotated[str | None, "When it began, or first showed in the period.", AT]
    until: Annotated[str | None, "When it ended; null while it lasts.", LATER]
    isolations: Annotated[list[int], "The positions of its isolations in `isolated`.", [0]]


class ZoneShiftFields(TypedDict):
    """A zone that requests were moved away from."""

    zone: Annotated[str, "The name of its group.", "eu-west-1a"]
    at: Annotated[str | None, "When that began.", AT]
    by: Annotated[str, "policy, or the operator who approved it.", "policy"]
    reason: Annotated[str, "The zone's problem.", BAD]


class SparedRange(TypedDict):
    """Lower bounds of the spared requests, since IACE cannot see a fault end during a drain."""

    least: Annotated[int, "The failed or slow requests of the times in which the fault is known to have lasted.", 400]
    least_failed: Annotated[int, "The failed requests among `least`.", 400]


class AvoidedFields(TypedDict):
    """The bad requests that the isolations of a server have avoided."""

    node: Annotated[str, "The server.", SERVER]
    requests: Annotated[float, "An estimate of their number.", 860.0]
    spared_range: Annotated[SparedRange, "Its lower bounds."]


class UndoneReason(TypedDict):
    """A reason for which operators ended isolations."""

    reason: Annotated[str, "The reason that they gave."]
    times: Annotated[int, "How often.", 1]


class UndoneFields(TypedDict):
    """How many of IACE's isolations operators soon ended."""

    times: Annotated[int, "Isolations that they ended within `within_s`.", 1]
    of: Annotated[int, "All isolations by the policy.", 3]
    within_s: Annotated[float, "The seconds after an isolation in which its end counts."]
    reasons: Annotated[list[UndoneReason], "The most frequent first."]


class KeptFields(TypedDict):
    """A bad server that a limit kept in service."""

    node: Annotated[str, "The server.", SERVER]
    at: Annotated[str | None, "When that last happened.", AT]
    guard: Annotated[str, "The guard that refused its isolation.", "budget_cluster"]
    reason: Annotated[str, "The guard's reason in words."]


_From = TypedDict("_From", {"from": Annotated[str | None, "Since when it was bad.", AT]})


class WouldIsolateFields(_From):
    """A bad server that IACE was not allowed or able to isolate for a time."""

    node: Annotated[str, "The server.", SERVER]
    until: Annotated[str | None, "Until when it was bad and in service.", LATER]
    requests: Annotated[float, "Bad requests that its isolation would have avoided.", 1240.0]
    reason: Annotated[str | None, "The server's problem; null if it is no longer known.", BAD]
    weight_share: Annotated[float | None, "The share of its requests that it would have kept; null for a drain.", None]


class RepairStepFields(TypedDict):
    """How often one step of the repairs has helped, and for how long."""

    step: Annotated[int, "From 1 on.", 1]
    program: Annotated[str, "Its program.", "/etc/iace/restart"]
    runs: Annotated[int, "How often it ran against a fault.", 4]
    helped: Annotated[int, "Runs after which the server passed its probation.", 3]
    not_helped: Annotated[int, "Runs after which it did not; the others have no verdict.", 1]
    relapses: Annotated[int, "Runs that helped, after which the server became bad again.", 2]
    lasted_s: Annotated[float | None, "The median time until that; null without a relapse.", 10800.0]
    lasting_s: Annotated[float | None, "The median time since the runs that still help; null without any.", 5400.0]


class RequestsFields(TypedDict):
    """An estimate of the failed, or of the slow, requests that bad servers have caused."""

    with_iace: Annotated[int, "Those that users got.", 50]
    spared: Annotated[int, "Those that IACE has spared them.", 550]
    balancer_alone: Annotated[int, "Those that they would have got without IACE.", 600]


class TotalsFields(TypedDict):
    """The totals of a period."""

    incidents: Annotated[int, "The incidents of servers.", 1]
    failed: Annotated[RequestsFields, "The failed requests."]
    slow: Annotated[RequestsFields, "The slow requests."]
    spared_range: Annotated[SparedRange, "The spared requests of both kinds, as the report states them."]
    not_estimated: Annotated[list[str], "Isolated servers for which IACE cannot tell what it has spared.", []]


class RepetitionFields(TypedDict):
    """Incidents that form a pattern."""

    pattern: Annotated[str, "leaving, daily, weekly or frequent.", "frequent"]
    text: Annotated[str, "The finding in words.", "web3 has failed 18 times in 1 h"]
    nodes: Annotated[list[str], "The servers.", [SERVER]]
    incidents: Annotated[list[int], "The positions of its incidents in `incidents`.", [0]]


class ReportedProblemFields(TypedDict):
    """A problem that IACE has reported: in its log, to Prometheus, or in a message."""

    alert: Annotated[str, "The alert with which it began.", "IaceNodeIsolated"]
    alerts: Annotated[list[str], "All alerts that it has had, oldest first.", ["IaceNodeIsolated"]]
    severity: Annotated[str, "critical if any of them is, else warning.", "warning"]
    about: Annotated[str, "Its subject; empty for IACE itself.", SERVER]
    about_kind: Annotated[str, "server, service, cause, program, kpi or controller.", "server"]
    text: Annotated[str, "The problem in a sentence.", f"{SERVER} is out of service"]
    at: Annotated[str, "When it began.", AT]
    until: Annotated[str | None, "When it had gone; null unless it has ended.", LATER]


class BeforeAfterFields(TypedDict):
    """A parameter or a KPI, before a trial and with it."""

    name: Annotated[str, "Its name.", "pool_size"]
    before: Annotated[float, "Its value before the trial; of a KPI, the mean.", 5.0]
    after: Annotated[float | None, "Its value at the trial's last step; null if that was not measured.", 10.0]


class ReportedTrialFields(TypedDict):
    """A trial of parameters."""

    trial: Annotated[int, "Its number.", 1]
    started: Annotated[str | None, "When it began.", AT]
    reason: Annotated[str, "Why it began.", "wait_ms is outside its limit"]
    outcome: Annotated[str, "open, kept, rolled_back or rollback_failed.", "kept"]
    result: Annotated[str | None, "Why it was kept or rolled back; null while it is open.", None]
    parameters: Annotated[list[BeforeAfterFields], "The parameters that its last step has changed."]
    change: Annotated[str, "The same as a text, with their units.", "pool_size 5 → 10"]
    tried: Annotated[str, "The range of the values that its steps have set.", "pool_size 6 to 12"]
    kpis: Annotated[list[BeforeAfterFields], "The KPIs with a limit."]


class InterruptionFields(TypedDict):
    """A time in which IACE did not govern, so that it knows of no problem then."""

    since: Annotated[str, "When it stopped, or lost its connection.", AT]
    until: Annotated[str, "When it governed again.", LATER]


class ProblemReportFields(TypedDict):
    """The problems that IACE has reported in a period, and its trials."""

    since: Annotated[str | None, "Start of the report.", AT]
    problems: Annotated[list[ReportedProblemFields], "Oldest first."]
    trials: Annotated[list[ReportedTrialFields], "The trials of parameters that began in the period, oldest first."]
    interruptions: Annotated[list[InterruptionFields], "The times in which IACE did not govern, oldest first."]


class ServiceActions(TypedDict):
    """What IACE did in a service, and what further isolations would have gained."""

    totals: Annotated[TotalsFields, "The incidents, and the bad requests with and without IACE."]
    only_observes: Annotated[bool, "Whether IACE may not act there, by the mode, a dry run or the lack of a balancer."]
    avoided_requests: Annotated[float, "An estimate of the bad requests that the isolations avoided.", 860.0]
    avoided: Annotated[list[AvoidedFields], "`avoided_requests` by server."]
    undone: Annotated[UndoneFields, "IACE's isolations that operators soon ended."]
    kept_in_service: Annotated[list[KeptFields], "Bad servers that a limit kept in service."]
    avoidable_requests: Annotated[float, "Bad requests that more isolations would have avoided.", 1240.0]
    would_isolate: Annotated[list[WouldIsolateFields], "What mode `act` would have isolated."]
    healthy: Annotated[
        list[str], "Servers in `would_isolate` whose isolation would have avoided hardly any bad requests."
    ]
    isolated: Annotated[list[IsolationFields], "Each isolation."]
    zones: Annotated[list[ZoneShiftFields], "Each zone that requests were moved away from."]
    incidents: NotRequired[Annotated[list[IncidentFields], "Each incident, oldest first."]]
    problems: NotRequired[
        Annotated[list[ReportedProblemFields], "Those of the service, its servers, and IACE itself; oldest first."]
    ]
    repetitions: NotRequired[Annotated[list[RepetitionFields], "The patterns in which incidents repeat."]]
    repairs: NotRequired[Annotated[list[RepairStepFields], "Each step of the repairs; absent if none has run."]]


class ServiceReportFields(ServiceActions):
    """The isolations in a service, and the benefit of those that only would have been made."""

    service: Annotated[str, "Its name.", SERVICE]
    mode: Annotated[str, "What is done about a bad server: observe, approve or act.", "observe"]
    inactive: Annotated[str | None, "Why the mode has no effect now, as in a dry run; else null.", None]
    unseen: Annotated[int, "Servers without measurements at present.", 0]
    unjudged: Annotated[str | None, "Why its servers cannot be compared now; else null."]
    since: Annotated[str | None, "Start of the report.", AT]


class ShownReport(ServiceReportFields):
    """What `iace report` prints about a service."""

    problem: Annotated[str | None, "Its problem at present; null if it is healthy."]
