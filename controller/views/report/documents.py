"""Declares the JSON document of a run, report.json."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict


class StepFields(TypedDict):
    """One drain or lower weight in a run's report or a proposal."""

    key: str
    node: str
    cluster: str
    gravity: float
    components: Mapping[str, float]
    reason: str
    offence: int
    probe: str | None
    intended_at_s: float
    until_s: float
    applied_at_s: float | None
    verified_at_s: float | None
    restored_at_s: float | None
    renewals: int
    failure: str | None
    return_reason: str | None
    by: str
    helped: NotRequired[bool]
    benefit: NotRequired[str]
    weight_share: NotRequired[float]


class VerifiedStepFields(StepFields):
    """A row of `isolations` in a run's report."""

    verified: bool


class KpiSummary(TypedDict):
    """The values of one KPI in a run; `last` is NaN if it is unknown, and null in JSON."""

    unit: str
    first: float | None
    last: float
    min: float | None
    max: float | None
    limit: Mapping[str, object] | None
    status: str | None
    ticks_outside: int


class AnomalyGroup(TypedDict):
    """The anomalies of one KPI, node and severity, with the score and the reason of the worst."""

    kpi: str
    node: str | None
    severity: str
    score: float
    reason: str
    first_s: float
    last_s: float
    count: int


class PhaseFields(TypedDict):
    """The result of one phase of a run."""

    phase: str
    meaning: str
    status: str
    verdict: str
    started_s: float
    ended_s: float
    checks: Sequence[Mapping[str, object]]


class ProposalCommand(TypedDict):
    """A command that carries out a proposal."""

    command: str
    does: str


class ProposalSummary(TypedDict):
    """A proposal in a run's report."""

    id: str
    kind: str
    title: str
    summary: str
    carried_out_by: str
    commands: Sequence[ProposalCommand]
    expected: str | None


class StillIsolated(TypedDict):
    """A node that is isolated at the end of a run."""

    node: str
    until_s: float


class EventCounts(TypedDict):
    """How many events a run has journaled."""

    count: int
    by_kind: dict[str, int]


class JournalTip(TypedDict):
    """The last event of a journal."""

    seq: int
    hash: str


class WallTimes(TypedDict):
    """The fields that differ between equal runs."""

    started: str
    duration_s: float
    times: dict[str, str]


class PlantDescription(TypedDict):
    """The system that a run has governed."""

    plant: str
    system: str
    nodes: int
    clusters: int
    seed: int
    scenario: str


class RunDescription(PlantDescription):
    """The governed system, and how the run has treated it."""

    ticks: int
    dry_run: bool
    held_by: NotRequired[str]


class RefusalGroup(TypedDict):
    """Refusals with the same reason. The values are those of the latest, and the time is that of the first."""

    rule: str
    guard: str
    subject: str
    observed: float
    limit: float
    at_s: float
    count: int


class RunReport(TypedDict):
    """report.json; docs/report.schema.json describes it. Untyped rows are the fields of a dataclass."""

    schema_version: int
    run_id: str
    wall: WallTimes
    status_code: str
    judged: bool
    exit_code: int
    exit_name: str
    causes: Sequence[str]
    run: RunDescription
    phases: list[PhaseFields]
    kpis: dict[str, KpiSummary]
    anomalies: list[AnomalyGroup]
    isolations: list[VerifiedStepFields]
    blocked: Sequence[Mapping[str, object]]
    refusals: Sequence[RefusalGroup]
    healing: Sequence[Mapping[str, object]]
    healed: bool
    proposals: list[ProposalSummary]
    still_isolated: list[StillIsolated]
    unseen: Sequence[str]
    events: EventCounts
    journal_tip: JournalTip
