"""Declares the JSON document of `iace backtest`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from controller.replay.outcome import (
    Outcome,
    SuspectsAt,
    Totals,
)
from controller.views.report.rules_document import RuleComparison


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
    """A problem in a log, and what it is confined to.

    One that has returned lists the findings that it joins in `parts`. Its period and its requests are then those of
    all, and its `server` is that of a typical one.
    """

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
    parts: NotRequired[list[LogFinding]]
    pattern: NotRequired[str]  # "leaving", "daily", "weekly" or "frequent", if `text` states one
    example: NotRequired[LogFinding]  # a typical incident of the pattern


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
