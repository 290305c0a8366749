"""Declares the JSON documents of `iace backtest` and `iace canary`."""

from collections.abc import Mapping, Sequence
from typing import Any, NotRequired, TypedDict

from controller.views.report.documents import AnomalyGroup
from controller.views.report.rules_document import RuleComparison


class Why(TypedDict, total=False):
    """One reason against a node: a `text`, a recorded `value`, or the `deviation` of a metric with its details."""

    kpi: str
    text: str | None
    value: float
    share: float
    deviation: float
    view: str | None
    distance: float
    since_s: float | None
    new_level: bool


class Suspect(TypedDict):
    """A node at its worst moment."""

    node: str
    g: float
    at_s: float
    why: list[Why]


class SuspectsAt(TypedDict):
    """The suspects at a time of `--at`, worst first."""

    at_s: float
    suspects: list[Suspect]


class IncidentFields(TypedDict):
    """A period in which some node looked bad, with its first suspects."""

    from_s: float
    to_s: float
    suspects: list[Suspect]


class Unseen(TypedDict):
    """A node without evidence at the end; `last_s` is null if it never had any."""

    node: str
    last_s: float | None


class DecisionFields(TypedDict):
    """An event that the governor would have journaled."""

    at_s: float
    kind: str
    subject: str
    data: Mapping[str, Any]
    why: NotRequired[list[Why]]


class Withheld(TypedDict):
    """An action that a guard refused for so many ticks, with the values of the first."""

    rule: str
    guard: str
    subject: str
    observed: float
    limit: float
    servers: int
    ticks: int
    first_s: float


class DatedAnomalies(AnomalyGroup):
    """A group of anomalies, with the plant time that its reason names."""

    since_s: float | None


class Totals(TypedDict):
    """The sums by which configurations are compared."""

    wells: int
    isolations: int
    blocked: int
    storms: int
    trials: int
    anomalies: int
    exposure_node_s: float
    collateral_node_s: float


class Tolerated(TypedDict):
    """A proven fault in a log that is no reason to drain its server."""

    node: str
    since_s: float
    until_s: float
    reason: str


class Decided(TypedDict):
    """What a configuration would have done."""

    fingerprint: str
    out_s: dict[str, float]
    incidents: list[IncidentFields]
    decisions: list[DecisionFields]
    withheld: list[Withheld]
    anomalies: list[DatedAnomalies]
    totals: Totals
    unread: NotRequired[dict[str, str]]  # the nodes with values that could not be used, each with the reason
    tolerated: NotRequired[list[Tolerated]]


class Outcome(Decided):
    """What a configuration would have done, and the nodes on which there is no verdict, each with the reason."""

    unseen: list[Unseen]
    bad_at_end: list[str]
    no_verdict: dict[str, str]


class NamedOutcome(Outcome):
    """An entry of `configurations`."""

    name: str


class Side(TypedDict):
    """One of two compared configurations."""

    name: str
    totals: Totals
    cost_node_s: float


class Comparison(TypedDict):
    """Two configurations; `verdict` is about the second."""

    sides: list[Side]
    verdict: str


class LossFields(TypedDict):
    """Rows or cells of a recording that were lost for one reason."""

    line: int
    reason: str
    rows: int
    cells: int


class RecordingFields(TypedDict):
    """The past that was read; that of a live fleet lacks the optional fields."""

    source: str
    rows: int
    metrics: Sequence[str]
    notes: Sequence[str]
    ignored: Sequence[str]
    counters: Sequence[str]
    totals: NotRequired[Sequence[str]]
    ticks: int
    first_s: float
    last_s: float
    step_s: NotRequired[float]
    nodes: int
    services: NotRequired[list[str]]
    names: NotRequired[str]
    kpis: list[str]
    evidence: str
    bad_rows: int
    bad: list[LossFields]
    used_share: float
    compared_by: NotRequired[list[str]]


class LogFinding(TypedDict):
    """A problem in a log, and what it is confined to."""

    scope: str
    is_proven: bool
    kind: str
    service: str
    server: str | None
    route: str | None
    since_s: float
    proven_s: float | None
    until_s: float
    lasts: bool
    requests: int | None
    bad: int | None
    retried: int
    text: str
    slow_above: str | None
    lines: list[str]


class RequestFigures(TypedDict):
    """The requests of some servers in a whole log."""

    requests: int
    errors: int
    rejected: int
    median_ms: float | None
    p99_ms: float | None


class LogServer(RequestFigures):
    """A server compared with its peers."""

    server: str
    service: str
    has_fault: bool
    peers: RequestFigures


class LineTotals(TypedDict):
    """What became of the lines of a log."""

    read: int
    duplicates: int
    ignored: int
    unread: int


class UnreadLineFields(TypedDict):
    """A line in no known format."""

    source: str
    number: int
    text: str


class Remedy(TypedDict):
    """What to add to the format of a log."""

    text: str
    lines: list[str]


class LogFields(TypedDict):
    """What only the backtest of an access log has."""

    answer: str  # "server", "route", "client", "everything" or "nothing"; "unknown" if the log cannot tell
    no_verdict: str | None  # why the servers cannot be judged
    requests: int
    judged_servers: int
    findings: list[LogFinding]  # the one that cost most requests comes first
    servers: list[LogServer]
    formats: list[str]
    read_as: dict[str, str | None]  # the log's field for each of "server", "service", "time" and "duration"
    advice: list[str]  # what the log cannot show
    lines: LineTotals
    unread_lines: list[UnreadLineFields]
    remedies: list[Remedy]


class Description(TypedDict):
    """A past, and the parts of the policy that cannot be applied to it."""

    recording: RecordingFields
    not_applied: list[str]
    log: NotRequired[LogFields]


class Results(Description):
    """A past, and what each configuration would have done in it."""

    at: list[SuspectsAt]
    configurations: list[NamedOutcome]


class Backtest(Results):
    """The results with the comparison of two configurations, if there are two."""

    schema_version: int
    comparison: Comparison | None


class BacktestFile(Backtest):
    """backtest.json."""

    times: dict[str, str]
    against: NotRequired[RuleComparison]


class CanaryMeasure(TypedDict):
    """One measure of both versions."""

    measure: str
    result: str
    reason: str
    unit: str
    old: float | None
    new: float | None
    limit: float | None
    requests_old: int | None
    requests_new: int | None


class Canary(TypedDict):
    """canary.json; docs/canary.schema.json describes it."""

    schema_version: int
    result: str
    exit_code: int
    headline: str
    advice: str
    causes: list[str]
    new: list[str]
    old: list[str]
    notes: list[str]
    comparisons: list[CanaryMeasure]
