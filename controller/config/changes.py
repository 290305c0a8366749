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
_OF_CONNECTION = re.compile(r"\.(query|choices|[gs]et\.\w+)$")  # how KPIs and parameters are read and written


def changed(old: Config, new: Config) -> tuple[str, ...]:
    """Paths of the settings that differ, sorted, such as "isolation.quorum"."""
    before = dict(settings_by_path(old.with_all_settings().model_dump()))
    after = dict(settings_by_path(new.with_all_settings().model_dump()))
    paths = {path for path in before.keys() | after.keys() if before.get(path) != after.get(path)}
    return tuple(sorted(paths | (_flap_limits(old) ^ _flap_limits(new))))


def fixed(path: str) -> bool:
    """Whether a change of the setting needs a restart of the daemon."""
    section, _, rest = path.partition(".")
    is_changeable = section in CHANGEABLE or path == "plant.mode"
    is_changeable &= not (section == "kpi" and rest.endswith(".side"))  # a new KPI needs new series in the stores
    is_changeable &= not (section in ("kpi", "parameters") and _OF_CONNECTION.search(rest))
    return not is_changeable or (section == "services" and ".fleet." in rest)


def _flap_limits(config: Config) -> set[str]:
    """The paths at which `flap_offences` is set. For servers, even its default value applies only if it is set."""
    configured = config.model_dump(include={"isolation", "services"}, exclude_unset=True)
    return {path for path, _ in settings_by_path(configured) if path.endswith(".flap_offences")}
