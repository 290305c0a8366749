"""Decides whether the settings are for an owner's program or for a QECS cluster.

Both have `plant.kind = "http"`, and only the server's answers tell them apart. So a file is valid if it suits either,
and the connection decides which rules apply.
"""

from controller.config.declaration_rules import declaration_problems
from controller.config.settings import Config
from controller.runtime.system_names import PROGRAM
from metrics.errors import ConfigInvalidError


def presumed(config: Config, former_system: str | None = None) -> Config:
    """The configuration until the server has answered; `former_system` is what it was at an earlier connection."""
    if not config.may_be_program:
        return config
    program = config.as_program()
    cluster = config.as_program(is_program=False)
    likely, other = (program, cluster) if former_system in (None, PROGRAM) else (cluster, program)
    return other if any(declaration_problems(likely)) else likely


def identified(config: Config, system: str) -> Config:
    """The configuration for the system that has answered, as `PlantInfo.system` names it.

    Raises:
        ConfigInvalidError: the declared KPIs or parameters are impossible for that kind of system.
    """
    if not config.may_be_program:
        return config
    config = config.as_program(is_program=system == PROGRAM)
    if problems := [f"{path}: {text}" for path, text in declaration_problems(config)]:
        kind = "program" if config.is_program else "QECS cluster"
        raise ConfigInvalidError(f"the configuration for the {kind} at {config.plant.url}", problems)
    return config
