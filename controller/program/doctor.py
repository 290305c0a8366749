"""Checks that each KPI and parameter which a program's owner has declared can be read. It sends no write."""

import math
from collections.abc import Iterator, Mapping
from contextlib import closing

from controller.cluster.http_system import http_plant
from controller.cluster.plants.http import HttpPlant
from controller.cluster.plants.wire import InvalidAnswerError
from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.runtime.doctor_findings import remedy, require
from controller.runtime.suggestions import suggestion
from metrics.errors import IaceError, PlantError, UnsupportedError
from metrics.kpi import KpiStatus
from metrics.number_text import counted, quantity
from metrics.observation import Capability, Observation
from metrics.readings import as_reading, why_unreadable

_START = "start the program, or correct plant.url and plant.token_file"
_CORRECT = 'correct the program\'s answers; "Heal a system of your own" in the manual shows them'
_PUBLISH = "publish each as a number, or correct its name in [kpi.NAME]. A null is fine while nothing can be measured"
_SHOW = "show each as a number within its range at GET /parameters, or correct [parameters.NAME]"


def check_program(config: Config) -> str:
    """Check the program's answers; further lines name broken limits, and what healing lacks."""
    timeout_s = config.plant.connect_s
    with (
        remedy(_START, IaceError),
        remedy(_CORRECT, InvalidAnswerError, UnsupportedError),
        closing(http_plant(config, deadline_s=timeout_s)) as plant,
    ):
        info = plant.connect(timeout_s)
        (latest,) = plant.observe(timeout_s)
        parameter_problems = list(_parameter_problems(plant, config))
    kpi_problems = [f"the KPI {name} {cause}" for name, cause in latest.unreadable.items()]
    remedies = [mend for problems, mend in ((kpi_problems, _PUBLISH), (parameter_problems, _SHOW)) if problems]
    require(not remedies, "; ".join([*kpi_problems, *parameter_problems]), "; ".join(remedies))
    sizes = f"{counted(len(config.own_kpis), 'KPI')} and {counted(len(config.parameters), 'parameter')}"
    return "\n".join([f"{info.name} is a program with {sizes}, and IACE can read them all", *_advice(config, latest)])


def _parameter_problems(plant: HttpPlant, config: Config) -> Iterator[str]:
    if not config.parameters:
        return
    if Capability.PARAMETERS not in plant.info.capabilities:
        yield plant.info.no_healing or "the program offers no GET and PUT /parameters, so IACE cannot heal it"
        return
    try:
        present = plant.parameters()
    except PlantError as error:
        yield f"its parameters cannot be read: {error}"
        return
    for name, problem in healing_policy(config).problems(present).items():
        yield f"the parameter {_unread_parameter(name, plant.shown_parameters) or problem}"


def _unread_parameter(name: str, members: Mapping[str, object]) -> str:
    """Why the members of an answer have no number of this name; "" if they have one."""
    if name not in members:
        return f"{name} is missing{suggestion(name, members)}"
    return f"{name} {why_unreadable(members[name])}" if math.isnan(as_reading(members[name])) else ""


def _advice(config: Config, latest: Observation) -> Iterator[str]:
    for name, kpi in config.catalogue().items():
        if kpi.limit is not None and kpi.limit.status(latest.kpis[name]) is not KpiStatus.HEALTHY:
            yield f"Warning: {name} is {quantity(latest.kpis[name])}, outside its limit ({kpi.limit})"
    if not config.parameters:
        yield "IACE only watches the KPIs. To let it heal, declare what it may change in [parameters.NAME]"
