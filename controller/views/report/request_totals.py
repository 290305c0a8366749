"""Names the stored series with the bad requests of each server, and adds them up for a report.

`telemetry/spared_requests.py` writes them, for the servers that have an incident.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Self

from controller.views.answers.service_report import RequestsFields, TotalsFields
from controller.views.report.event_text import named
from metrics.store.rollups import NS_PER_S, Aggregate, Reader

PREFIX = "node."
ENDS = (".avoided_failed", ".avoided_slow", ".failed", ".slow")  # of the series, by the fields of `RequestTotals`
# The sum of the first two. Reports do not read it, because earlier releases also wrote it for drains that did not help.
AVOIDED_END = ".avoided"


class RequestTotals(NamedTuple):
    """The bad requests that IACE has spared users, and those that they still got from bad servers; all estimates."""

    spared_failed: float = 0.0
    spared_slow: float = 0.0
    failed: float = 0.0
    slow: float = 0.0

    @property
    def spared(self) -> float:
        """The spared requests of both kinds."""
        return self.spared_failed + self.spared_slow

    @classmethod
    def summed(cls, parts: Iterable["RequestTotals"]) -> Self:
        """The sum of these totals."""
        return cls(*map(sum, zip(*parts, strict=True)))

    def points(self, server: str) -> dict[str, float]:
        """The totals of one tick by series, without those that are 0."""
        values = zip((*ENDS, AVOIDED_END), (*self, self.spared), strict=True)
        return {f"{PREFIX}{server}{end}": value for end, value in values if value}


def totals_fields(incidents: int, by_server: Mapping[str, RequestTotals], isolated: Iterable[str]) -> TotalsFields:
    """The totals of a period. `isolated` names the servers whose isolations may have helped."""
    total = RequestTotals.summed(by_server.values())
    estimates = {server: totals.spared for server, totals in by_server.items()}
    return {
        "incidents": incidents,
        "failed": _requests_fields(total.failed, total.spared_failed),
        "slow": _requests_fields(total.slow, total.spared_slow),
        "not_estimated": sorted({server for server in isolated if not estimates.get(server)}),
    }


def totals_rows(periods: Sequence[TotalsFields]) -> list[list[str]]:
    """The table of the bad requests in these totals together, with its headings; empty if there are none."""
    rows = [["at bad servers", "with IACE", "balancer alone", "spared"]]
    for label, parts in (
        ("failed requests", [totals["failed"] for totals in periods]),
        ("slow requests", [totals["slow"] for totals in periods]),
    ):
        got = sum(part["with_iace"] for part in parts)
        spared = sum(part["spared"] for part in parts)
        if got or spared:
            rows.append([label, *(f"{count:,}" for count in (got, got + spared, spared))])
    return rows if rows[1:] else []


def totals_notes(periods: Sequence[TotalsFields]) -> Iterator[str]:
    """What limits these totals, in sentences."""
    if totals_rows(periods):
        yield "These are estimates. IACE cannot see when the fault of a drained server ends."
    if unknown := [server for totals in periods for server in totals["not_estimated"]]:
        yield f"IACE cannot tell what taking requests from {named(unknown)} has spared, and counts nothing for that."


def _requests_fields(got: float, spared: float) -> RequestsFields:
    return {"with_iace": round(got), "spared": round(spared), "balancer_alone": round(got) + round(spared)}


def stored_totals(store: Reader, server: str, from_s: float, until_s: float) -> RequestTotals:
    """The totals of a server between two plant times."""
    start_ns = round(from_s * NS_PER_S)
    length_ns = max(round((until_s - from_s) * NS_PER_S), 0) + 1

    def total(end: str) -> float:
        span = (f"{PREFIX}{server}{end}", start_ns, start_ns + length_ns, length_ns)
        means = store.aggregate(*span, Aggregate.MEAN)
        counts = store.aggregate(*span, Aggregate.COUNT) if means else []
        return sum(mean.value * count.value for mean, count in zip(means, counts, strict=False))

    return RequestTotals(*map(total, ENDS))


def servers_with_totals(series: Iterable[str]) -> list[str]:
    """The servers that have any of these series."""
    names = (name.removeprefix(PREFIX) for name in series if name.startswith(PREFIX) and name.endswith(ENDS))
    return sorted({name.rpartition(".")[0] for name in names})
