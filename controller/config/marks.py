"""Marks each setting as common or advanced, and says which kind of governed system it applies to.

A new setting is advanced and applies to both kinds, unless it or its table is listed here.
"""

from enum import StrEnum


class System(StrEnum):
    """The kind of governed system that a setting has an effect on."""

    BOTH = "both"
    QECS = "QECS"  # simulated, real or recorded
    SERVERS = "servers"  # `plant.kind = "fleet"`


# The settings that most installations need, in the order of the reference.
COMMON = (
    "plant.kind",
    "plant.url",
    "plant.mode",
    "isolation.fraction_max",
    "repair.command",
    "notify.url",
    "api.host",
    "influxdb.url",
    "journal.url",
    "plant.allow_probes",
    "healing.auto_apply",
    "fleet.actuator.kind",
    "fleet.group",
    "services.NAME.mode",
)

# Settings, and whole tables, by their paths.
ONLY_FOR = {
    System.QECS: (
        "plant.recording",
        "plant.recording_as",
        "plant.nodes",
        "plant.clusters",
        "plant.seed",
        "plant.allow_probes",
        "plant.allow_fault_injection",
        "plant.probe_sender",
        "plant.probe_fields",
        "gravity.unit",
        "gravity.evidence_ticks",
        "gravity.warm_up_s",
        "isolation.doubt_ticks",
        "healing",
        "parameters",
        "plant.load",
        "ledger",
    ),
    System.SERVERS: (
        "fleet",
        "services",
        "isolation.minute_share_max",
        "isolation.reduced_share",
        "isolation.checks_capacity",
        "isolation.takes_precautions",
        "isolation.moves_sessions",
        "isolation.session_price_s",
        "isolation.keys_may_move",
        "isolation.routes_by_key",
        "isolation.zone_mode",
        "isolation.backup_mode",
        "isolation.cordon_mode",
        "isolation.cordons_max",
        "isolation.bad_host_s",
        "prometheus.service_series_max",
    ),
}


def system_of(path: str) -> System:
    """The kind of system that a setting or a table, such as "healing.step", applies to."""
    for system, paths in ONLY_FOR.items():
        if path in paths or path.partition(".")[0] in paths:
            return system
    return System.BOTH


def mark(path: str) -> str:
    """The mark of a setting in the reference, such as "advanced" or "common, QECS"."""
    level, system = "common" if path in COMMON else "advanced", system_of(path)
    return level if system is System.BOTH else f"{level}, {system}"
