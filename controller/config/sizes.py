"""Fits the budgets of isolations to the size of a small service."""

from state.defaults import IsolationDefaults

PAIR = 2
SMALL = 4  # nodes up to which the usual budgets forbid every isolation
EVIDENCE_NODES_MIN = IsolationDefaults().evidence_nodes_min


def for_size(nodes: int, quorum: int | None = None) -> dict[str, float]:
    """Budgets that allow one isolation among few nodes, where the defaults allow none.

    One of two nodes gets a lower weight, unless a `quorum` of 1 is configured or `may_leave_one` allows an exception.
    """
    if nodes == PAIR and quorum == 1:
        return {"evidence_nodes_min": 2, "cluster_fraction_max": 0.5, "fraction_max": 0.5}
    if nodes <= SMALL:
        return {"quorum": 2, "evidence_nodes_min": min(max(nodes, PAIR), 3), "fraction_max": 0.34}
    # One less, so that the others are assessed while one is isolated.
    return {"evidence_nodes_min": nodes - 1} if nodes == EVIDENCE_NODES_MIN else {}


def may_leave_one(nodes: int, configured: set[str]) -> bool:
    """Whether a service has two nodes, and none of the `configured` settings says how many must stay in service."""
    return nodes == PAIR and configured.isdisjoint({"quorum", "fraction_max", "cluster_fraction_max"})
