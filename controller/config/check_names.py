"""Resolves the entries of `plant.accept_unchecked` to the checks of a QECS cluster."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

# The checks that a sound cluster can leave without a result. Those of the connection itself are always needed.
ACCEPTABLE_CHECKS = (
    *(f"kpi.{name}" for name in ("coherence", "gas", "rsi", "delta_entropy", "action_cost")),
    *(f"ledger.probe.{name}" for name in ("good", "overdraft", "replay", "conflict", "malformed")),
    *(f"ledger.{name}" for name in ("stress", "chain", "roots", "supply", "burn", "emission", "fork")),
    *(f"ledger.{name}" for name in ("overdraft", "repeats", "balances", "entries")),
    *(f"field.{name}" for name in ("coherence_stability", "gravity_distribution", "gating")),
)


def checks_named_by(patterns: Iterable[str]) -> set[str]:
    """The acceptable checks that match any of the patterns, in which `*` stands for any text."""
    return {name for pattern in patterns for name in ACCEPTABLE_CHECKS if fnmatchcase(name, pattern)}
