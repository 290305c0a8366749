"""Tells from the settings which repairs cannot run, and which secrets their programs inherit."""

import re
import shutil
from collections.abc import Iterator, Mapping

from controller.config.repair_settings import RepairSettings
from controller.config.response_times import lacks_response_times
from controller.config.secret_variables import foreign_secrets, passed_variables
from controller.config.settings import Config

_OWN_PLACEHOLDER = re.compile(r"\{\{(?:name|address|port)\}\}")  # these differ between the processes of a host


def repair_warnings(config: Config, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a text for each thing that the owner of these repair programs would not expect."""
    tables = {"repair": config.repair}
    for service in config.services:
        settings = config.repair_of(service)
        if (settings.steps, settings.pass_variables) != (config.repair.steps, config.repair.pass_variables):
            tables[f"services.{service}.repair"] = settings
    secrets: set[str] = set()
    for name, settings in tables.items():
        if settings.steps:
            yield from (f"[{name}]: {obstacle}" for obstacle in _obstacles(config, settings))
            passed = passed_variables(settings, has_shared_journal=bool(config.journal.url))
            secrets.update(set(foreign_secrets(environment, passed)) - set(settings.pass_variables))
    if config.repair_steps:
        examples = f" (here {', '.join(sorted(secrets))})" if secrets else ""
        yield (
            f"repair programs inherit the daemon's environment, with any secrets of other programs{examples}. "
            "Start the daemon without the variables that they must not see"
        )


def _obstacles(config: Config, settings: RepairSettings) -> Iterator[str]:
    if config.plant.kind == "fleet" and config.fleet.actuator.balancer is None:
        yield "no repair can run, because IACE has no balancer at which to drain a server. Set fleet.actuator.kind"
    for program in settings.steps:
        if "{{" not in program[0] and shutil.which(program[0]) is None:
            yield f"{program[0]} cannot run, because this account cannot find it. Install it, or correct its path"
    if not lacks_response_times(config):
        return
    remedy = "Add response times, or set isolation.checks_capacity = false"
    yield f"without response times, a bad server that keeps some of its requests is not repaired. {remedy}"
    for program in settings.steps:
        command = " ".join(program)
        if "{{" in command and not _OWN_PLACEHOLDER.search(command):
            yield (
                f"{program[0]} may restart healthy servers too. Without response times, that repair cannot run "
                f"if more than one in six servers of their service would be out. {remedy}"
            )
