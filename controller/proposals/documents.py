"""Declares the parts of a proposal; `make docs` brings docs/proposal.schema.json up to date with them."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from controller.views.report.documents import AnomalyGroup, RefusalGroup, StepFields


class TrendFields(TypedDict):
    """How a KPI has developed. The last five fields are None if it has no limit."""

    unit: str
    first: float
    last: float
    mean: float
    per_minute: float
    healthy: float | None
    critical: float | None
    side: str | None
    margin: float | None
    status: str | None


class ObservedFields(TypedDict):
    """What happened before a proposal was written."""

    kpis: Mapping[str, TrendFields]
    anomalies: Sequence[AnomalyGroup]
    isolations: Sequence[StepFields]
    blocked: Sequence[Mapping[str, object]]
    refusals: Sequence[RefusalGroup]
    trials: Sequence[Mapping[str, object]]


class EstimateFields(TypedDict):
    """The expected effect of a change."""

    estimated: bool
    method: str
    basis: str
    effects: Mapping[str, object]
    bias: Mapping[str, float]
    confidence: Mapping[str, str]


# One setting or parameter that would change. A class cannot have a field named `from`.
OptimisationFields = TypedDict(
    "OptimisationFields",
    {
        "target": str,
        "name": str,
        "from": object,
        "to": object,
        "estimate": EstimateFields,
        "risk": Mapping[str, str],
        "verification": str,
        "rollback": str,
    },
)


class ThresholdFields(TypedDict):
    """How often a limit was broken."""

    setting: str
    value: float
    fired_ticks: int
    ticks: int
    quantiles: NotRequired[Mapping[str, float]]


class RehearsalFields(TypedDict, total=False):
    """The totals of a replay with the old and the new settings, or why it was skipped."""

    settings: Mapping[str, object]
    skipped: str
    basis: str
    in_force: Mapping[str, object]
    changed: Mapping[str, object]


class EvidenceFields(TypedDict, total=False):
    """The data behind a finding; each kind of finding has a few of these fields."""

    margins: Mapping[str, float]
    unhealthy: Sequence[str]
    isolations: Sequence[StepFields]
    blocked: Sequence[Mapping[str, object]]
    refusals: Sequence[Mapping[str, object]]
    trials: Sequence[Mapping[str, object]]
    moments: Sequence[Mapping[str, object]]
    threshold: ThresholdFields
    rehearsal: RehearsalFields
    repaired_at_s: Sequence[float]
    intervals_s: Sequence[float]
