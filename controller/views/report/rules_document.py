"""Declares the JSON document that compares IACE with other rules: the field `against` of a backtest."""

from typing import NotRequired, TypedDict


class ServerName(TypedDict):
    """A server, with the short name of its service."""

    node: str
    service: str


class Reaction(TypedDict):
    """How soon a rule took a bad server out, and for how long within the bad period."""

    after_s: float
    out_s: float


class BadPeriod(ServerName):
    """A time in which a server was worse than its peers; `taken_out` is by the name of a rule."""

    from_s: float
    until_s: float
    requests: int
    failed: int
    slow: int
    taken_out: dict[str, Reaction]


class EjectedServer(ServerName):
    """The ejections of a server by one rule: the start and the end of each, and whether the server was healthy."""

    out_s: float
    periods: list[tuple[float, float, bool]]


class RuleFigures(TypedDict):
    """What a rule gains and costs."""

    found: int
    delay_s: float | None
    spared_failed: float
    spared_slow: float
    spared: float
    spared_range: list[float]
    ejections: int
    healthy_ejections: int
    healthy_s: float
    recovered_s: float
    out_share_max: float
    servers: list[EjectedServer]


class RuleResult(RuleFigures):
    """A rule with its figures; `origin` is "iace", "yours" or "usual"."""

    name: str
    product: str
    origin: str
    text: str


class Advice(TypedDict):
    """Better settings for a product; `settings` is null if none was found."""

    product: str
    instead_of: str
    settings: str | None
    caution: str
    spared: NotRequired[float]
    healthy: NotRequired[int]


class Avoidable(TypedDict):
    """The requests that bad servers cost users."""

    failed: float
    slow: float


class RuleComparison(TypedDict):
    """IACE, which comes first in `rules`, and other rules on the same past."""

    from_s: float
    until_s: float
    step_s: float
    servers: int
    requests: int
    avoidable: Avoidable
    counts_slow: bool
    bad_periods: list[BadPeriod]
    rules: list[RuleResult]
    advice: list[Advice]
    notes: list[str]
