"""Marks each setting as common or advanced, and says which kind of governed system it applies to.

A new setting is advanced and applies to every kind, unless it or its table is listed here.
"""

from enum import StrEnum


class System(StrEnum):
    """The kind of governed system that a setting has an effect on."""

    ALL = "all"
    QECS = "QECS"  # simulated, real or recorded
    HEALING = "healing"  # a program, or a QECS cluster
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
    "plant.load",
    "parameters.NAME.min",
    "parameters.NAME.max",
    "parameters.NAME.affects",
    "parameters.NAME.get.command",
    "parameters.NAME.set.command",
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
        "healing.holdoff_s",
        "healing.holdoff_model_s",
        "healing.suspect_s",
        "healing.supply_tolerance",
        "healing.alpha_step",
        "healing.alpha_every_s",
        "healing.search_alpha",
        "healing.early_gain",
        "healing.improve_every_s",
        "healing.improve_gain",
        "ledger",
    ),
    System.HEALING: ("healing", "parameters", "plant.load"),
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
    return System.ALL


def mark(path: str) -> str:
    """The mark of a setting in the reference, such as "advanced" or "common, QECS"."""
    level = "common" if path in COMMON else "advanced"
    system = system_of(path)
    return level if system is System.ALL else f"{level}, {system}"
