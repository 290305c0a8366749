"""Keeps a rehearsal, which tries the settings of production on a simulated plant, away from production."""

from collections.abc import Mapping
from typing import Any

from controller.config.tables import Nested

# The modes wait for people, and all others reach beyond the rehearsal. "*" is any name.
_OF_PRODUCTION = (
    ("plant", "mode"),
    ("services", "*", "mode"),
    ("parameters", "*", "mode"),
    ("influxdb",),
    ("notify",),
    ("journal", "url"),
    ("repair",),
    ("services", "*", "repair"),
)


def is_rehearsal(configured: Mapping[str, Any], flags: Mapping[str, Any]) -> bool:
    """Whether the flags put a simulation or a recording in the place of the plant for which the settings were made.

    A pipeline may name its real cluster by flags too, so settings without a kind are no settings for a simulation.
    """
    plant = configured.get("plant")
    configured_kind = plant.get("kind") if isinstance(plant, Mapping) else None
    kind = flags.get("plant", {}).get("kind")
    if kind == "replay":
        return configured_kind in ("http", "fleet")
    return bool(kind == "embedded" and configured_kind != kind)


def without_production(values: Mapping[str, Any], table: tuple[str, ...] = ()) -> Nested:
    """The settings without the modes, the outputs and the repair programs; `table` is their path."""
    kept: Nested = {}
    for key, value in values.items():
        path = (*table, "*" if table in (("services",), ("parameters",)) else key)
        if path not in _OF_PRODUCTION:
            kept[key] = without_production(value, path) if isinstance(value, Mapping) else value
    return kept
