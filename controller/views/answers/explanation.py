"""Defines the answer of `/api/explain`, which `iace explain` shows."""

from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.common import NODE, OUTDATED, SYSTEM
from controller.views.answers.events import ChangeFields, EntryFields
from controller.views.answers.problems import AdviceFields, AlertFields, NotDoneFields, ProblemFields
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.servers import ClusterFields, NodeFields, OutFields
from controller.views.answers.service_report import ReportedTrialFields
from controller.views.answers.services import ServiceFields
from controller.views.answers.status import TunableFields
from controller.views.answers.telemetry import MetricLimits


class KpiFields(TypedDict):
    """A KPI with its value and limits."""

    name: Annotated[str, "Its name.", "coherence"]
    help: Annotated[str, "Its meaning."]
    unit: Annotated[str, "Its unit."]
    value: Annotated[float | None, "Its latest value; null: not known.", 0.96]
    status: Annotated[
        str | None, "Of that value: healthy, warning, critical or unknown; null without limits.", "healthy"
    ]
    lasting: Annotated[str | None, "The status that it had for most of its window; null without limits.", "healthy"]
    limits: Annotated[MetricLimits | None, "Null if it has none."]
    advice: NotRequired[Annotated[AdviceFields | None, "What happens outside its limits; null without limits."]]


class ParameterFields(TypedDict):
    """A parameter of a QECS cluster."""

    name: Annotated[str, "Its name.", "lambda1"]
    symbol: Annotated[str, "Its symbol in the model.", "λ1"]
    value: Annotated[float | None, "Its value; null: not known.", 0.3]
    min: Annotated[float, "The lowest allowed value."]
    max: Annotated[float, "The highest allowed value."]


class ExplainedParameterFields(TunableFields):
    """A parameter that healing may change."""

    is_on_trial: Annotated[bool, "Whether the open trial has changed it; `usual` is then the owner's value.", False]
    trials: Annotated[list[ReportedTrialFields], "Up to 5 recent trials that have changed it, oldest first."]
    held_back: Annotated[list[str], "Why IACE does not change it at present.", ["its mode is observe"]]


class TermFields(TypedDict):
    """A term of QECS, with its values now."""

    name: Annotated[str, "The term.", "HARU"]
    meaning: Annotated[str, "What it means."]
    parameters: Annotated[list[ParameterFields], "The parameters that belong to it."]
    kpis: Annotated[list[KpiFields], "The KPIs that belong to it."]
    facts: Annotated[list[str], "Its present state in sentences."]
    acts: Annotated[bool, "Whether IACE acts on it; `events` then has its latest actions."]


class RouteFields(TypedDict):
    """A route with bad requests."""

    route: Annotated[str, "The method, and the path without identifiers and query.", "GET /items/*"]
    requests: Annotated[int, "Its requests.", 15]
    bad: Annotated[int, "The bad ones.", 12]


class ExampleFields(TypedDict):
    """A bad request, without its query and its client."""

    at: Annotated[str, "When it ended.", "2026-01-31T12:00:00.000+00:00"]
    route: Annotated[str, "Its route; empty if the log has none.", "GET /items/*"]
    status: Annotated[str, 'Its status code, "no answer", "given up" or "long-lived".', "500"]
    took_ms: Annotated[float | None, "Its duration; null: not known.", 31.0]


class RecentRequestsFields(TypedDict):
    """The last requests to a server; for one that is out of service, those before that."""

    until: Annotated[str, "When the last one ended.", "2026-01-31T12:00:00.000+00:00"]
    statuses: Annotated[dict[str, int], "Their number by status code; without a log, by class.", {"200": 40, "500": 24}]
    are_connections: NotRequired[Annotated[bool, "Whether these are TCP connections, which have no status.", False]]
    bad_means: Annotated[str | None, "What happened to the bad ones; null without any, or without a log.", "failed"]
    routes: Annotated[list[RouteFields], "Up to 3 routes with most bad requests."]
    examples: Annotated[list[ExampleFields], "Up to 3 bad requests."]


class ExplanationFields(TypedDict, total=False):
    """The data on a subject; which fields it has depends on the kind of subject."""

    subject: Annotated[str, "The full name of the subject.", NODE]
    system: Annotated[str, SYSTEM, "fleet"]
    outdated: Annotated[str | None, OUTDATED, None]
    not_done: Annotated[list[NotDoneFields], "Refused actions, the latest first."]
    events: Annotated[list[ChangeFields], "Events of the subject."]
    node: Annotated[NodeFields | None, "A node, as in /api/nodes, with does and to_do."]
    address: Annotated[str, "The address of a server, if its balancers agree on one.", "10.0.0.4:8080"]
    recent_requests: Annotated[RecentRequestsFields, "The last requests to a server, by a log or by counters."]
    cluster: Annotated[ClusterFields | None, "A cluster or group.", None]
    well: Annotated[bool, "Whether it is in service, and confirmed to be bad.", False]
    blocked_by: Annotated[str | None, "The safety guard that last kept it in service; else null.", None]
    service: Annotated[ServiceFields | None, "A service, as in /api/services.", None]
    kpi: Annotated[KpiFields | None, "A KPI.", None]
    parameter: Annotated[ExplainedParameterFields | None, "A declared parameter.", None]
    alert: Annotated[AlertFields | None, "An alert.", None]
    problems: Annotated[list[ProblemFields], "Problems of a KPI or alert."]
    clusters: Annotated[list[ClusterFields], "For a KPI with a problem: up to 3 clusters that stand out.", []]
    out_nodes: Annotated[list[OutFields], "For an alert about isolations: the nodes that it concerns.", []]
    proposal: Annotated[ProposalFields | None, "A proposal, as in /api/proposals, with to_do.", None]
    term: Annotated[TermFields | None, "A term of QECS, such as HARU.", None]
    event: Annotated[EntryFields | None, "The event with this sequence number.", None]


class ShownExplanation(ExplanationFields, total=False):
    """What `iace explain` prints about a subject."""

    service_problem: Annotated[ServiceFields, "The service of a server, if it has a problem as a whole."]
