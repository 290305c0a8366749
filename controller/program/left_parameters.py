"""Rolls back the trial that an ended controller has left, by the setters that it has stored."""

import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from controller.cluster.left_trial import LeftValues
from controller.config.settings import PlantSettings
from controller.program.parameters import DeclaredParameters
from controller.program.queries import Queries
from controller.program.stored_setters import from_stored
from metrics.errors import PlantUnavailableError
from metrics.parameters import Parameters
from state.action import ApplyParameters

VERIFY_S = 20.0  # a rollback is awaited so long, which allows for a scrape
POLL_S = 1.0
_REMEDY = ". These are the commands with which the trial began: if you have corrected them since, start iace govern"


def roll_back_stored(
    rollback: ApplyParameters, plant: PlantSettings, stored: Mapping[str, Any], records: Path, *, dry_run: bool
) -> LeftValues:
    """Carry out a rollback, and read it back. Values that cannot be read are only written if it `is_forced`.

    Raises:
        PlantUnavailableError: a value cannot be read, or a command has failed.
    """
    names = frozenset(rollback.changed_names)
    queries = Queries(plant) if plant.kind == "program" else None
    changed = [parameter for parameter in from_stored(stored, queries, records) if parameter.name in names]
    parameters = DeclaredParameters(changed, on_trial=lambda: names)
    try:
        present = parameters.read(VERIFY_S if dry_run else math.inf)
        if not names <= present.keys() and (dry_run or not rollback.is_forced):
            problems = "; ".join(problem.private_text for problem in parameters.problems.values())
            raise PlantUnavailableError(f"{problems}{_REMEDY}")
        present = Parameters.of({**rollback.replaces[0], **present}).only(names)
        if dry_run:
            return LeftValues(present, rollback.applied_to(present))
        try:
            parameters.roll_back(rollback, math.inf)
        except PlantUnavailableError as error:
            raise PlantUnavailableError(f"{error}{_REMEDY}") from error
        return LeftValues(present, rollback.applied_to(present), _doubt(parameters, rollback))
    finally:
        if queries is not None:
            queries.prometheus.close()


def _doubt(parameters: DeclaredParameters, rollback: ApplyParameters) -> str:
    """Why a rollback that was just written is not verified; "" once it is."""
    ends_s = time.monotonic() + VERIFY_S
    while True:
        present = parameters.read(math.inf)
        if parameters.in_doubt.failed:
            return "the command of its latest step has failed or was interrupted, and may still take effect"
        is_read = len(present) == len(parameters.declared) and not parameters.in_doubt.running
        if is_read and rollback.applied_to(present) == present:
            return ""
        if time.monotonic() >= ends_s:
            return "the program does not show that yet"
        time.sleep(POLL_S)
