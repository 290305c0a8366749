"""Describes the search of each group of parameters for Prometheus, and so for the dashboards."""

from controller.views.status.daemon_status import DaemonStatus, searches
from metrics.export.snapshot import SearchSample
from metrics.notation import PLAIN


def search_samples(status: DaemonStatus) -> list[SearchSample]:
    """One sample for each search."""
    return [
        SearchSample(
            ", ".join(search["kpis"]),
            ", ".join(_beside_owners(status, name) for name in search["parameters"]),
            search["activity"],
            search["receipt"] or "",
        )
        for search in searches(status)
    ]


def _beside_owners(status: DaemonStatus, name: str) -> str:
    if status.parameters is None or (value := status.parameters.get(name)) is None:
        return f"{name} unknown"
    trials = status.durable.unverified_trials
    before = next((trial.previous[name] for trial in trials if name in trial.previous), value)
    tuned = status.durable.tuned.get(name)
    usual = tuned.usual if tuned is not None and tuned.healed == before else before
    text = status.healing.notations.get(name, PLAIN).text
    return f"{name} = {text(value)}" + ("" if value == usual else f" (yours: {text(usual)})")
