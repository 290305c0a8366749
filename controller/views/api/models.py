"""Defines one model for each request body, query and answer of the API; the OpenAPI document is generated from them.

Requests are validated strictly: unknown fields, text instead of a number, and numbers that are not finite are refused.
Answers are described by their models and validated only in tests.

Defines the fields of the answers on state, nodes and clusters, for the OpenAPI document and its readers. Every field
may be absent, as an older daemon or another kind of plant has fewer, and there may be more: clients should use the
fields that exist. Fields ending in `_s` are the plant's seconds; other fields have the time of day.
"""

from collections.abc import Mapping
from dataclasses import MISSING, fields
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, WithJsonSchema, create_model

from metrics.time_text import unix_time
from state.action import Command, ExemptionKind
from state.machine.event import EventKind

AT = "2026-01-31T12:00:00.000+00:00"
LATER = "2026-01-31T12:15:00.000+00:00"
NODE, CLUSTER = "node-0007", "cluster-01"
SERVICE, SERVER = "shop", "shop/web-3"
NO_EVIDENCE = "out, leaving, starting, no_requests, no_answers, only_server, few_requests, no_data"
NOT_JUDGED = "Faults that none of its signals shows: text, and to_do with the signal that would; else null."
OUTDATED = "Why there are no current measurements; null while there are."
WEIGHT_SHARE = "The share of its usual requests that it gets"
BAD = "errors: 30 % of requests answered with an error, peers 0.4 %"


def about(description: str, *examples: object) -> Any:  # noqa: ANN401 - as `Field`
    """A field with its description and an example."""
    return Field(description=description or None, examples=list(examples) or None)


class OpenModel(BaseModel):
    """The base: any field may be absent, and there may be more."""

    model_config = ConfigDict(extra="allow", json_schema_extra=lambda schema: schema.pop("required", None))


class ChangeFields(OpenModel):
    """An event of the journal."""

    seq: int = about("Its sequence number, which /api/explain accepts.", 42)
    at: str | None = about("Time of day.", AT)
    text: str = about("", "isolating node-0007 of cluster-01: |g| 3.91 above 1.5 for 3 ticks")


class EventFields(ChangeFields):
    """An event of the journal, with what it concerns."""

    kind: EventKind | str = about("Later versions may add kinds.", "ISOLATION_VERIFIED")
    service: str | None = about("Null if it concerns no single service.", SERVICE)
    node: str | None = about("The server or group; null if it concerns none.", SERVER)
    by: str | None = about("policy, or the operator who caused it; null if it is no action.", "policy")
    reason: str | None = about("Why it happened, if that is known.", BAD)
    data: dict[str, Any] = about("As in /api/journal.")


class TokenFields(OpenModel):
    """A token, without its secret."""

    name: str = about("Its owner; /api/events?by=NAME lists the owner's commands.", "alice")
    role: str = about("", "operator")
    standing: str = about("valid, expired or revoked.", "valid")
    created: str = about("", AT)
    expires: str | None = about("", LATER)
    revoked: str | None = about("", LATER)
    last_used: str | None = about("Null if it was not used since the daemon's start.", AT)
    last_address: str | None = about("The client of that request.", "127.0.0.1")
    last_valid: bool | None = about("Whether the token was still valid then.")


class HeldBackFields(OpenModel):
    """An action that was refused, with the reason."""

    rule: str = about("isolate, renew, restore or heal.", "restore")
    guard: str = about("The guard that refused it.", "not_clean")
    because: str = about("The reason in words.", "healthy for 12 s of 1 min")
    subjects: list[str] = about("The nodes, clusters or KPIs concerned.", [NODE])


class ProblemFields(OpenModel):
    """A problem, with the actions taken and refused, and the remedy."""

    alert: str = about("The alert for this problem.", "IaceRsiUnhealthy")
    severity: Literal["critical", "warning", "info"] = about("", "warning")
    subject: str = about("The affected KPI or store.", "rsi")
    what: str = about("", "rsi has mostly been below its healthy limit of 0.65, latest value 0.42")
    since: str | None = about("Start, as time of day.", AT)
    at_least: bool = about("Whether it may have started earlier, before the controller's start.", False)  # noqa: FBT003 - an example
    until: str | None = about("End, if it is over.", None)
    does: str = about("What IACE does automatically.", "isolates nodes that stand out")
    did: list[ChangeFields] = about("Actions by IACE since the start.")
    does_not: str = about("What IACE does not do, and why.", "it adds no capacity")
    held_back: list[HeldBackFields] = about("Actions refused in the latest ticks.")
    before: list[ChangeFields] = about("Changes shortly before the start.")
    to_do: str = about("What the operator should do.", "Repair the nodes that stand out")
    remedies: list[str] = about("Actions with which IACE treats it; empty: it is not about servers or KPIs.")


class OutFields(OpenModel):
    """A node that is out of service."""

    node: str = about("", NODE)
    cluster: str = about("Cluster, or group of a fleet.", CLUSTER)
    status: str = about("", "isolated")
    since: str | None = about("", AT)
    until: str | None = about("End of the isolation unless it is renewed.", "2026-01-31T12:15:00.000+00:00")
    by: str | None = about("policy, or the operator who requested it.", "policy")
    why: str = about("", f"isolated by IACE: {BAD}")
    balancer_note: dict[str, str] | None = about("What its balancer says of it: text and to_do.", None)
    disposable: bool = about("Whether it is deleted when its isolation ends.", False)  # noqa: FBT003 - an example


class NodeFields(OutFields):
    """A node."""

    gravity: float | None = about("|g|; null: not known.", 3.91)
    weight_share: float | None = about(f"{WEIGHT_SHARE}, if its status is reduced; else null.", None)
    limited_by: str | None = about("If its status is reduced: the limit that prevents its isolation, in words.", None)
    guard: str | None = about("The guard that keeps it in service, or out of it; null if none does.", "backoff")
    outlook: str | None = about("If it is bad and in service: the end of `why`, on its isolation; else null.", None)
    reason_signal: str = about("The signal that `reason` is about; empty without one.", "errors")
    down: bool = about("Whether it is out of service only because its health check fails.")
    offences: int = about("Isolations by the policy that still count.", 1)
    reason: str | None = about("A description of its evidence.", "errors: 12 %")
    unjudged: str | None = about(f"Of a fleet: why there is no evidence ({NO_EVIDENCE}); else null.")
    signals: list[dict[str, Any]] = about("Of a fleet: each signal with the value of the peers.")
    not_judged: dict[str, str] | None = about(NOT_JUDGED, None)


class ClusterFields(OpenModel):
    """A cluster, or a group of a fleet."""

    cluster: str = about("", CLUSTER)
    nodes: int = about("", 8)
    out: int = about("Nodes out of service.", 1)
    bad: int = about("Nodes in service that are far worse than their peers.", 2)
    unseen: int = about("Nodes in service without evidence.", 0)
    at_fault: bool = about("Whether the cluster as a whole is the cause.", False)  # noqa: FBT003 - an example
    gravity: float | None = about("|g| of the whole; null: not known.", 0.48)
    worst_nodes: list[str] = about("", [NODE, "node-0004"])
    reason: str | None = about("The problem of the cluster as a whole.", None)


class AnomalyFields(OpenModel):
    """An unusual value, or a published figure that differs from its recomputation."""

    kpi: str = about("The figure that shows it.", "coherence")
    node: str | None = about("The node that shows it; null for the whole system.", NODE)
    severity: Literal["warning", "critical"] = about("", "warning")
    score: float | None = about("The detector's score, or the difference that was found; null if it is infinite.", 14.2)
    reason: str = about("A description with the values.")
    at: str | None = about("When it was reported.", AT)
    since: str | None = about("Since when the figure had been unusual; `at` if that is not known.", AT)


class ApprovalFields(OpenModel):
    """An isolation that waits for approval."""

    node: str = about("", SERVER)
    service: str = about("", SERVICE)
    reason: str = about("The server's problem.", BAD)
    since: str | None = about("", AT)
    until: str | None = about("When the request expires.", LATER)
    weight_share: float | None = about(f"{WEIGHT_SHARE} after the approval; absent for a drain.", 0.1)
    servers: list[str] | None = about("If `node` is a zone whose requests would be moved away: its servers.", None)


class ServiceFields(OpenModel):
    """A service: servers that do the same work."""

    service: str = about("", SERVICE)
    nodes: int = about("Its servers.", 8)
    out: int = about("Servers out of service, including those drained by others.", 1)
    reduced: int = about("Servers in service whose weight IACE has reduced.", 0)
    bad: int = about("Servers in service that are far worse than their peers.", 0)
    unseen: int = about("Servers in service without measurements.", 0)
    unjudged: str | None = about("Why its servers cannot be compared; else null.")
    not_judged: dict[str, str] | None = about(NOT_JUDGED, None)
    too_few: bool = about("Whether it has too few servers for one to be isolated.")
    mode: str = about("What is done about a bad server: observe, approve or act.")
    inactive: str | None = about("Why the mode has no effect now, as in a dry run; else null.")
    approvals: int = about("Isolations that wait for approval.", 0)
    pause: dict[str, Any] | None = about("Null, or by, reason and until.")
    deployment: dict[str, Any] | None = about("Null, or by, reason and until.")
    error_ratio: float | None = about("Share of failed requests; null: not known.")
    slow_ratio: float | None = about("Share of slow requests; null: not known.")
    slow_share_of: str | None = about("What `slow_ratio` is a share of: requests, or the time.", "requests")
    worst_nodes: list[str] = about("", [SERVER])
    bad_nodes: list[dict[str, Any]] = about("Those that still get requests: node, reason, why, weight_share, and more.")
    problem: str | None = about("Null if it is healthy.", BAD)
    alert: str | None = about("The alert for a problem of the service as a whole; else null.", "IaceOutage")
    cause: str | None = about("What its bad servers share, as in `causes` of the state; else null.", None)
    to_do: str | None = about("What the operator should do.", f"Repair {SERVER}")
    steps: list[str] = about("The same, step by step.", [f"Repair {SERVER}"])
    shared_with: list[str] = about("The services that fail together, if the first step names them.", [])


class CauseFields(OpenModel):
    """A value that bad servers share more often than chance explains."""

    attribute: str = about("Such as kubernetes_node, host, zone, version, start_time, or a label.", "kubernetes_node")
    value: str = about("", "node-17")
    text: str = about("", "5 of 6 bad servers run on node-17, none of the 40 healthy ones")
    to_do: str = about("", "Move all pods off the node: kubectl drain node-17 --ignore-daemonsets")
    servers: list[str] = about("The bad servers that have it.", [SERVER])
    services: dict[str, int] = about("How many of them each service has.", {SERVICE: 1})
    isolated: int = about("How many of them are isolated, or have a reduced weight.", 5)
    healthy: int = about("Healthy servers that have it.", 0)
    chance: float = about("Upper bound of the probability that unrelated servers share anything so clearly.", 0.001)


class ServiceReportFields(OpenModel):
    """The isolations in a service, and the benefit of those that only would have been made."""

    service: str = about("", SERVICE)
    mode: str = about("", "observe")
    unseen: int = about("Servers without measurements at present.", 0)
    unjudged: str | None = about("Why its servers cannot be compared now; else null.")
    since: str | None = about("Start of the report.", AT)
    only_observes: bool = about("Whether IACE may not act there, by the mode, a dry run or the lack of a balancer.")
    avoidable_requests: float = about("Bad requests that more isolations would have avoided.", 1240.0)
    would_isolate: list[dict[str, Any]] = about("What mode `act` would have isolated: node, from, until, requests.")
    healthy: list[str] = about("Servers in `would_isolate` whose isolation would have avoided hardly any bad requests.")
    isolated: list[dict[str, Any]] = about("Each isolation: node, at, by, reason, helped, weight_share, and any harm.")
    zones: list[dict[str, Any]] = about("Each zone that requests were moved away from: zone, at, by, reason.")
    avoided_requests: float = about("Bad requests that these isolations avoided, at each server's last rate.", 860.0)
    avoided: list[dict[str, Any]] = about("The same for each server: node, requests.")
    undone: dict[str, Any] = about("IACE's isolations that operators soon ended: times, of, within_s, reasons.")
    kept_in_service: list[dict[str, Any]] = about("Bad servers that a limit kept in service: node, at, guard, reason.")


class StateFields(OpenModel):
    """The controller's state."""

    phase: str = about("GOVERNING is normal; SAFE_MODE and PAUSED change nothing.", "GOVERNING")
    meaning: str = about("", "every server is compared with its peers")
    plant: str = about("", "http://127.0.0.1:8600")
    connected: bool = about("Whether the plant answers.", True)  # noqa: FBT003 - an example
    unreachable: str | None = about("Why the plant cannot be reached; else null.")
    outdated: str | None = about(OUTDATED, None)
    safe_mode: dict[str, Any] | None = about("Null, or reason, text, cause, since and way_out.")
    pause: dict[str, Any] | None = about("Null, or by, reason and until.")
    nodes: int | str | None = about("", 20)
    out: int | str | None = about("", 1)
    out_nodes: list[OutFields] = about("The nodes out of service, with reason and end; at most 100.")
    services: list[ServiceFields] = about("Those with a problem, pause or deployment, at most 100, or the only one.")
    service_counts: dict[str, int] | None = about("Of a fleet: total, healthy, unseen and unjudged; else null.", None)
    healthy_services: list[str] = about("The names of the healthy services of a fleet, if they are at most 40.")
    not_judged: list[dict[str, Any]] = about("Faults that no signal shows: text, to_do, services and their count.", [])
    obstacles: list[dict[str, Any]] = about("What keeps IACE from acting: prevents, text, services, servers.", [])
    slower_nodes: list[str] = about("Servers that are slower than their peers, too slightly or briefly to drain.", [])
    approvals: list[ApprovalFields] = about("Isolations that wait for approval.")
    causes: list[CauseFields] = about("What the bad servers share, the best explanation first.")
    reduced: list[dict[str, Any]] = about("Servers with a reduced weight: node, service, weight_share, zone.", [])
    zones: list[dict[str, Any]] = about("Zones that requests are moved away from: zone, service, by, reason.", [])
    settings_problems: list[str] = about("Settings of services that have no effect, with the reason.", [])
    worst_cluster: ClusterFields | None = about("Null if no cluster is conspicuous.")
    problems: list[ProblemFields] = about("All problems, the most severe first.")
    held_back: list[HeldBackFields] = about("Actions refused at present, with the reason.")
    unknown: list[str] = about("KPIs without current values.", [])
    worse_since: str | None = about("Start of the first problem.", AT)
    changes: list[ChangeFields] = about("What was done and changed since shortly before `worse_since`.")
    journal: dict[str, Any] = Field(default_factory=dict, description="The last event: seq and hash.")


class ExplanationFields(OpenModel):
    """The data on a subject."""

    subject: str = about("", NODE)
    outdated: str | None = about(OUTDATED, None)
    node: dict[str, Any] | None = about("As in /api/nodes, with does and to_do.")
    cluster: dict[str, Any] | None = about("A cluster or group.")
    service: dict[str, Any] | None = about("A service, as in /api/services.")
    kpi: dict[str, Any] | None = about("A KPI: value, limits, and whether its status persists.")
    alert: dict[str, Any] | None = about("An alert: whether it is active, does, does_not, to_do.")
    proposal: dict[str, Any] | None = about("As in /api/proposals, with to_do.")
    term: dict[str, Any] | None = about("A term of QECS, such as HARU: name, meaning, parameters, kpis, facts, acts.")
    problems: list[ProblemFields] = about("Problems of the subject.")
    not_done: list[dict[str, Any]] = about("Refused actions, each with because.")
    events: list[ChangeFields] = about("Events of the subject.")


OUT = "out"  # all nodes out of service: isolating, isolated, and drained by operators
NodeStanding = Literal[
    "", "out", "healthy", "suspect", "isolating", "isolated", "reduced", "probation", "unseen", "out, not by us"
]
AnomalySeverity = Literal["", "warning", "critical"]
ProposalStanding = Literal["", "proposed", "approved", "rejected", "expired", "applied", "verified", "rolled_back"]

DURATION_MAX_S = 31_536_000.0
EVENTS_MAX = 1000
NODES_MAX = 100_000


class Strict(BaseModel):
    """The base of all bodies and queries."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, frozen=True)


def _moment(value: str) -> str:
    if value:
        unix_time(value)
    return value


_REASON = "Recorded in the journal with your name."
Reason = Annotated[str, Field(min_length=1, max_length=500, pattern=r"\S", description=_REASON, examples=["new disk"])]
NodeName = Annotated[str, Field(min_length=1, max_length=200, examples=[NODE])]
ServiceName = Annotated[str, Field(min_length=1, max_length=200, examples=[SERVICE])]
Duration = Annotated[float, Field(gt=0, le=DURATION_MAX_S, description="Plant seconds.", examples=[3600])]
_MOMENTS = [{"type": "integer", "minimum": 0, "maximum": 999_999_999_999}, {"type": "string", "format": "date-time"}]
Moment = Annotated[str, Field(max_length=64), AfterValidator(_moment), WithJsonSchema({"anyOf": _MOMENTS})]


class ReasonBody(Strict):
    """A command that needs only a reason."""

    reason: Reason


# The arguments of commands, by name.
_ARGUMENTS: Mapping[str, Any] = {
    "node": NodeName,
    "service": ServiceName,
    "for_s": Duration,
    "in_s": Annotated[float, Field(ge=0, le=DURATION_MAX_S, description="Plant seconds from now.")],
    "kind": Annotated[ExemptionKind, Field(strict=False)],
}


def body_of(command: type[Command]) -> type[ReasonBody]:
    """The body of a command: a reason, and its arguments."""
    arguments: dict[str, Any] = {}
    for argument in fields(command):
        kind = _ARGUMENTS[argument.name]
        if argument.default is MISSING:
            arguments[argument.name] = (kind, ...)
        else:
            arguments[argument.name] = (kind if argument.default is not None else kind | None, argument.default)
    return create_model(f"{command.__name__}Body", __base__=ReasonBody, __doc__=command.__doc__, **arguments)


class HistoryQuery(Strict):
    """The requested part of a history; without `start` the last `hours` before `end` or the newest sample."""

    hours: float = Field(default=24.0, gt=0, le=100_000, description="Ignored if `start` is given.")
    start: Moment = Field(default="", description="Unix seconds, or ISO 8601.")
    end: Moment = Field(default="", description="Unix seconds, or ISO 8601; exclusive.")
    step: float = Field(default=0.0, ge=0, le=DURATION_MAX_S, description="Seconds of one aggregate; 0: automatic.")
    aggregate: Literal["mean", "min", "max", "last"] = Field(default="mean", description="Of the samples of a step.")


class HistoriesQuery(HistoryQuery):
    """Several metrics, and the requested part of their histories."""

    metrics: str = Field(
        max_length=2000, pattern=r"^[^,]+(,[^,]+){0,9}$", description="Up to 10 names, with commas.", examples=["gas"]
    )


class MetricsQuery(Strict):
    """Whether to return details besides the names."""

    detail: Literal["0", "1"] = Field(default="0", description="1 for unit, help and limits.")


class StreamQuery(Strict):
    """The number of events to send."""

    events: int = Field(default=0, ge=0, le=1_000_000, description="End after this many ticks; 0: never.")


class NodesQuery(Strict):
    """The nodes to return."""

    status: NodeStanding = Field(default="", description="Only those with this status; out: all out of service.")
    cluster: str = Field(default="", max_length=200, description="Only nodes of this cluster.")
    service: str = Field(default="", max_length=200, description="Only servers of this service.")
    limit: int = Field(default=1000, ge=1, le=NODES_MAX, description="The worst by |g|, at most this many.")


class AnomaliesQuery(Strict):
    """The anomalies to return; each filter that is given must match."""

    kpi: str = Field(default="", max_length=200, description="Only those of this KPI.")
    node: str = Field(default="", max_length=200, description="Only those of this node.")
    severity: AnomalySeverity = Field(default="", description="Only those of this severity; empty: all.")
    last_s: float = Field(default=0.0, ge=0, le=DURATION_MAX_S, description="Only those of the last seconds; 0: all.")
    limit: int = Field(default=100, ge=1, le=EVENTS_MAX, description="The newest, at most this many.")


class ReportQuery(Strict):
    """Which service, and for how long."""

    service: ServiceName
    last_s: float = Field(default=604_800.0, gt=0, le=DURATION_MAX_S, description="How much of the past, s; a week.")


class ProposalsQuery(Strict):
    """The proposals to return."""

    status: ProposalStanding = Field(default="", description="Only those with this status; empty: all.")


class JournalQuery(Strict):
    """The events to return."""

    after: int = Field(default=0, ge=0, le=2**53, description="Only events with a higher sequence number.")
    limit: int = Field(default=100, ge=1, le=EVENTS_MAX)


class EventsQuery(JournalQuery):
    """The events to return; each filter that is given must match."""

    kind: str = Field(default="", max_length=2000, description="Kinds with commas, such as ISOLATION_VERIFIED.")
    service: str = Field(default="", max_length=200, description="Only events of this service and its servers.")
    node: str = Field(default="", max_length=200, description="Only events of this server.")
    by: str = Field(default="", max_length=200, description="Only events caused by this token's owner, or by policy.")


class EventStreamQuery(EventsQuery):
    """The events to send."""

    after: int = Field(default=-1, ge=-1, le=2**53, description="Begin after this sequence number; -1: from now on.")
    limit: int = Field(default=0, ge=0, le=1_000_000, description="End after this many events; 0: never.")


class IdempotencyHeaders(BaseModel):
    """Repeating a command with the same key returns its answer, without executing it again."""

    key: str = Field(default="", alias="Idempotency-Key", max_length=128, pattern=r"^[!-~]*$")


class StreamHeaders(BaseModel):
    """The position at which to resume the stream."""

    last_id: str = Field(default="", alias="Last-Event-ID", description="The id of the last event received.")


class Answer(BaseModel):
    """The base of all answers, which may have more fields in later versions."""

    status: Literal["success"]


class Error(BaseModel):
    """The problem and the remedy."""

    status: Literal["error"]
    message: str
    guard: str | None = Field(default=None, description="What forbade a command.")
    because: str | None = Field(default=None, description="The same in words, with its figures or a way out.")
    seq: int | None = Field(default=None, description="Journal sequence of a command's refusal; null if repeated.")
    hash: str | None = Field(default=None, description="Journal hash there.")
    repeated: bool = Field(default=False, description="Whether a command had been answered under its key before.")
    problems: list[str] = Field(default=[], description="Every problem of the request, or everything that is missing.")
    owner_token_file: str | None = Field(default=None, description="Has a token for the account that runs IACE.")
    suggestions: list[str] = Field(default=[], description="Names that may have been meant.")


class Current(BaseModel):
    """One tick. Unknown values are null; all KPIs of the catalogue are included, by their own names."""

    model_config = ConfigDict(extra="allow")

    timestamp: str
    phase: str
    coherence: float | None
    gas: float | None
    rsi: float | None
    lambda_opt: float | None
    delta_lambda: float | None
    caf_emission: float | None
    gravity_well_count: float | None
    stable_clusters: float | None
    transaction_rate: float | None
    system_health: Literal["STABLE", "WARNING", "CRITICAL", "NO_DATA"]
    outdated: str | None = about(OUTDATED, None)
    tick: int
    plant_time_s: float
    parameters: dict[str, float | None]


class HistorySample(BaseModel):
    """A value and its time."""

    timestamp: str
    value: float | None


class History(BaseModel):
    """The history of one metric, oldest first; `step_s` is null for raw samples."""

    metric: str
    data: list[HistorySample]
    step_s: float | None
    aggregate: str | None


class MetricLimits(BaseModel):
    """The current limits."""

    side: Literal["at_least", "at_most"]
    healthy: float
    critical: float | None


class Metric(BaseModel):
    """One KPI."""

    name: str
    unit: str
    help: str
    window_ticks: int
    limits: MetricLimits | None


class StatusAnswer(Answer):
    """The state of telemetry."""

    system_status: Literal["STABLE", "WARNING", "CRITICAL", "NO_DATA"]
    outdated: str | None = about(OUTDATED, None)
    latest_update: str | None
    history_records: int
    subscribers: int
    subscribers_dropped: int


class CommandAnswer(Answer):
    """The effect of the command. `seq` and `hash` are the journal's end after it; null for a reload."""

    text: str
    repeated: bool
    seq: int | None
    hash: str | None


class HealthAnswer(BaseModel):
    """The service is healthy."""

    status: Literal["ok"]
