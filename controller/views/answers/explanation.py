"""Defines the answer of `/api/explain`, which `iace explain` shows."""

from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.common import NODE, OUTDATED, SYSTEM
from controller.views.answers.events import ChangeFields, EntryFields
from controller.views.answers.problems import AdviceFields, AlertFields, NotDoneFields, ProblemFields
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.servers import ClusterFields, NodeFields, OutFields
from controller.views.answers.services import ServiceFields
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


class TermFields(TypedDict):
    """A term of QECS, with its values now."""

    name: Annotated[str, "The term.", "HARU"]
    meaning: Annotated[str, "What it means."]
    parameters: Annotated[list[ParameterFields], "The parameters that belong to it."]
    kpis: Annotated[list[KpiFields], "The KPIs that belong to it."]
    facts: Annotated[list[str], "Its present state in sentences."]
    acts: Annotated[bool, "Whether IACE acts on it; `events` then has its latest actions."]


class ExplanationFields(TypedDict, total=False):
    """The data on a subject; which fields it has depends on the kind of subject."""

    subject: Annotated[str, "The full name of the subject.", NODE]
    system: Annotated[str, SYSTEM, "fleet"]
    outdated: Annotated[str | None, OUTDATED, None]
    not_done: Annotated[list[NotDoneFields], "Refused actions, the latest first."]
    events: Annotated[list[ChangeFields], "Events of the subject."]
    node: Annotated[NodeFields | None, "A node, as in /api/nodes, with does and to_do."]
    cluster: Annotated[ClusterFields | None, "A cluster or group.", None]
    well: Annotated[bool, "Whether it is in service, and confirmed to be bad.", False]
    blocked_by: Annotated[str | None, "The safety guard that last kept it in service; else null.", None]
    service: Annotated[ServiceFields | None, "A service, as in /api/services.", None]
    kpi: Annotated[KpiFields | None, "A KPI.", None]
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
