"""Compares two configurations, and determines which changed settings need a restart.

Policies, limits and the log may change while the daemon governs. The plant, files and ports may not: such a change is
refused rather than silently ignored.
"""

import re

from controller.config.settings import Config
from controller.config.tables import settings_by_path

CHANGEABLE = frozenset(
    {"isolation", "repair", "services", "healing", "parameters", "gravity", "kpi", "problems", "notify", "log"}
)
_OF_CONNECTION = re.compile(
    r"\.(query|choices|units\.\w+|[gs]et\.\w+)$"
)  # how KPIs and parameters are read and written


def changed(old: Config, new: Config) -> tuple[str, ...]:
    """Paths of the settings that differ, sorted, such as "isolation.quorum"."""
    before = _by_path(old)
    after = _by_path(new)
    paths = {path for path in before.keys() | after.keys() if before.get(path) != after.get(path)}
    return tuple(sorted(paths | (_flap_limits(old) ^ _flap_limits(new))))


def fixed(path: str) -> bool:
    """Whether a change of the setting needs a restart of the daemon."""
    section, _, rest = path.partition(".")
    is_changeable = section in CHANGEABLE or path == "plant.mode"
    is_changeable &= not (section == "kpi" and rest.endswith(".side"))  # a new KPI needs new series in the stores
    is_changeable &= not _is_of_connection(path)
    return not is_changeable or (section == "services" and ".fleet." in rest)


def _by_path(config: Config) -> dict[str, object]:
    """All settings, but no defaults for reading and writing: a new parameter of an adapter changes no connection."""
    settings = dict(settings_by_path(config.with_all_settings().model_dump()))
    declared = dict(settings_by_path(config.model_dump(include={"kpi", "parameters"}, exclude_defaults=True)))
    return {path: value for path, value in settings.items() if path in declared or not _is_of_connection(path)}


def _is_of_connection(path: str) -> bool:
    return path.startswith(("kpi.", "parameters.")) and bool(_OF_CONNECTION.search(path))


def _flap_limits(config: Config) -> set[str]:
    """The paths at which `flap_offences` is set. For servers, even its default value applies only if it is set."""
    configured = config.model_dump(include={"isolation", "services"}, exclude_unset=True)
    return {path for path, _ in settings_by_path(configured) if path.endswith(".flap_offences")}
