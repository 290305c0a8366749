"""Converts between settings in nested tables and settings by their paths."""

from collections.abc import Iterator, Mapping
from typing import Any

Nested = dict[str, Any]


def nested(values: Mapping[tuple[str, ...], object]) -> Nested:
    """Tables of settings by their path; a value replaces the table that another path needs at its place."""
    tables: Nested = {}
    for path in sorted(values, reverse=True):
        table = tables
        for part in path[:-1]:
            table = table.setdefault(part, {})
        table[path[-1]] = values[path]
    return tables


def settings_by_path(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """The settings in nested tables by their paths."""
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from settings_by_path(value, f"{prefix}{key}.")
        elif value is not None:
            yield f"{prefix}{key}", value
