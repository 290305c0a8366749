"""Stores the setters of parameters with an open trial, which ends by them whatever the settings say by then."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from controller.config.declaration_settings import ParameterSettings
from controller.program.commands import Commands
from controller.program.parameter import Parameter
from controller.program.queries import Queries


def as_stored(parameters: Sequence[Parameter]) -> dict[str, Any]:
    """The setters as JSON. Those of an earlier process may have another working directory."""
    if not parameters:
        return {}
    commands = parameters[0].commands
    return {
        "tables": {parameter.name: parameter.table.model_dump(mode="json") for parameter in parameters},
        "commands": commands._asdict(),
        "directories": {p.name: p.commands.directory for p in parameters if p.commands != commands},
    }


def from_stored(stored: Mapping[str, Any], queries: Queries | None, records: Path | None) -> list[Parameter]:
    """The parameters that `as_stored` has written; the other arguments are those of `Parameter`."""
    parameters = []
    for name, table in stored["tables"].items():
        commands = Commands(**stored["commands"])
        commands = commands._replace(directory=stored.get("directories", {}).get(name, commands.directory))
        parameters.append(Parameter(name, ParameterSettings.model_validate(table), commands, queries, records))
    return parameters
