"""Adds up the stored series with the bad requests of each server, for a report.

`metrics/fleet/spared/` estimates them, for the servers that have an incident.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from controller.views.answers.service_report import AvoidedFields, RequestsFields, SparedRange, TotalsFields
from controller.views.report.event_text import named
from metrics.spared_estimate import ENDS, PREFIX, RequestTotals
from metrics.store.rollups import NS_PER_S, Aggregate, Reader


def spared_range(totals: RequestTotals) -> SparedRange:
    """The lower bounds that reports state. Early releases have stored none, so theirs are 0."""
    least_failed = round(min(totals.least_failed, totals.spared_failed))
    least_slow = round(min(totals.least_slow, totals.spared_slow))
    return {"least": least_failed + least_slow, "least_failed": least_failed}


def totals_fields(incidents: int, by_server: Mapping[str, RequestTotals], isolated: Iterable[str]) -> TotalsFields:
    """The totals of a period. `isolated` names the servers from which IACE has taken requests.

    An isolation that did not help has no estimate either: its verdict covers seconds, and a busy service's queue can
    differ for minutes afterwards.
    """
    total = RequestTotals.summed(by_server.values())
    estimates = {server: totals.spared for server, totals in by_server.items()}
    return {
        "incidents": incidents,
        "failed": _requests_fields(total.failed, total.spared_failed),
        "slow": _requests_fields(total.slow, total.spared_slow),
        "spared_range": spared_range(total),
        "not_estimated": sorted({server for server in isolated if not estimates.get(server)}),
    }


def totals_rows(periods: Sequence[TotalsFields]) -> list[list[str]]:
    """The table of the bad requests in these totals together, with its headings; empty if there are none."""
    got_failed = sum(totals["failed"]["with_iace"] for totals in periods)
    got_slow = sum(totals["slow"]["with_iace"] for totals in periods)
    least = sum(totals["spared_range"]["least"] for totals in periods)
    least_failed = sum(totals["spared_range"]["least_failed"] for totals in periods)
    rows = []
    if got_failed or least_failed:
        rows.append(_row("failed requests", got_failed, least_failed))
    if got_slow or least > least_failed:
        rows.append(_row("failed or slow requests", got_failed + got_slow, least))
    return [["at bad servers", "with IACE", "balancer alone", "spared"], *rows] if rows else []


def spared_at_servers(avoided: Iterable[AvoidedFields]) -> list[str]:
    """What the isolations of each server are known to have spared users, such as "at least 200 at web3"; most first."""
    least = Counter({server["node"]: server["spared_range"]["least"] for server in avoided})
    return [f"at least {requests:,} at {node}" for node, requests in least.most_common() if requests]


def totals_notes(periods: Sequence[TotalsFields]) -> Iterator[str]:
    """What limits these totals, in sentences."""
    if totals_rows(periods):
        yield "These are estimates. IACE counts a drain only if the server has shown its fault again afterwards."
    if unknown := [server for totals in periods for server in totals["not_estimated"]]:
        yield f"IACE cannot tell what taking requests from {named(unknown)} has spared, and counts nothing for that."


def _row(label: str, got: int, spared: int) -> list[str]:
    return [label, f"{got:,}", f"at least {got + spared:,}", f"at least {spared:,}" if spared else "unknown"]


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
