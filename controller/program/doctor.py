"""Rehearses healing: reads each KPI and parameter that a program's owner has declared. It changes nothing."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from difflib import get_close_matches

from controller.cluster.plants.http import HttpPlant
from controller.cluster.plants.wire import InvalidAnswerError
from controller.config.pace import paced
from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.program.installed_unit import unit_obstacle
from controller.program.plant import ProgramPlant
from controller.program.prometheus_kpis import PrometheusKpis
from controller.program.rehearsal import expectations, noise_of
from controller.runtime.doctor_findings import listed, remedy, require
from controller.runtime.plant import Plant
from controller.runtime.suggestions import suggestion
from metrics.errors import IaceError, PlantError, UnsupportedError
from metrics.number_text import counted
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from metrics.readings import as_reading, why_unreadable

MISSPELT_RATIO = 0.85  # of the similarity of two names; requests_total and errors_total have less
_START = "start the program or its Prometheus, or correct plant.url and plant.token_file"
_CORRECT = 'correct the program\'s answers; "Heal a program" in the manual shows them'
_PUBLISH = "publish each as a number, or correct its name in [kpi.NAME]. A null is fine while nothing can be measured"
_QUERY = "try each query in Prometheus, and correct it; NaN is fine while nothing can be measured"
_SHOW = "show each as a number within its range at GET /parameters, or correct [parameters.NAME]"
_DECLARE = "correct get, set or the range in [parameters.NAME]"


def check_program(config: Config, plant: Plant) -> str:
    """Check the program's answers; further lines say what healing will find, and what it lacks."""
    timeout_s = config.plant.connect_s
    with remedy(_START, IaceError), remedy(_CORRECT, InvalidAnswerError, UnsupportedError), closing(plant):
        info = plant.connect(timeout_s)
        source = plant.kpis if isinstance(plant, ProgramPlant) else plant
        (latest,) = source.observe(timeout_s)
        if isinstance(plant, ProgramPlant):  # a tick would not wait for slow commands
            latest = replace(latest, parameters=plant.declared.read(math.inf))
        kpi_problems = [f"the KPI {name} {cause}" for name, cause in latest.unreadable.items()]
        parameter_problems = list(_parameter_problems(plant, config, latest.parameters))
        noise: Mapping[str, float] = {}
        warnings: list[str] = []
        if isinstance(source, PrometheusKpis):
            config = paced(config, info.interval_s, info.windows_s)
            noise = noise_of(config, source, time.monotonic() + timeout_s)
            kpi_problems += _load_problems(config, source, timeout_s)
            misspelt, warnings = _unseen_selectors(config, source, latest, time.monotonic() + timeout_s)
            kpi_problems += misspelt
            warnings += _mixed_targets(config, source, time.monotonic() + timeout_s)
    remedies = (
        (kpi_problems, _QUERY if config.plant.kind == "program" else _PUBLISH),
        (parameter_problems, _DECLARE if config.has_setters else _SHOW),
    )
    problems = [*kpi_problems, *parameter_problems]
    require(not problems, "; ".join(problems), "; ".join(mend for found, mend in remedies if found))
    sizes = f"{counted(len(config.own_kpis), 'KPI')} and {counted(len(config.parameters), 'parameter')}"
    subject = "has" if config.plant.kind == "program" else "is"
    summary = f"{info.name} {subject} a program with {sizes}, and IACE can read them all"
    return "\n".join([summary, *warnings, *expectations(config, latest, noise)])


def _load_problems(config: Config, source: PrometheusKpis, timeout_s: float) -> Sequence[str]:
    if not (load := config.plant.load):
        return []
    ends_s = time.monotonic() + timeout_s
    problem = source.queries.read([load], source.queries.prometheus.now_s(ends_s), ends_s)[load].problem
    return [f"plant.load {problem}"] if problem else []


def _unseen_selectors(
    config: Config, source: PrometheusKpis, latest: Observation, ends_s: float
) -> tuple[list[str], list[str]]:
    """The problems and the warnings for selectors that count as 0, although they may be misspelt."""
    now_s, problems, warnings = source.queries.prometheus.now_s(ends_s), [], []
    for name in sorted(config.kpi.keys() - latest.unreadable.keys()):
        unseen = {}
        with suppress(PlantError):  # a day may be more than this server reads in time
            unseen = source.queries.unseen_selectors(config.kpi[name].query or "", now_s, ends_s)
        for selector, metrics in unseen.items():
            text = f"{name} reads {selector}, which has had no series for a day"
            similar = get_close_matches(selector.name, metrics, 1, MISSPELT_RATIO)
            if similar and selector.name not in metrics:
                problems.append(f"the KPI {text}: did you mean {similar[0]}?")
            else:
                warnings.append(f"Warning: {text}. That is right if there was no such event; otherwise correct it")
    return problems, warnings


def _mixed_targets(config: Config, source: PrometheusKpis, ends_s: float) -> Iterator[str]:
    """Warn of queries that read several targets, since trouble at one program would change the settings of another."""
    prometheus = source.queries.prometheus
    queries = {name: table.query for name, table in config.kpi.items()} | {"plant.load": config.plant.load}
    queries |= {f"get.query of {name}": table.get.query for name, table in config.parameters.items()}
    now_s = prometheus.now_s(ends_s)
    for name, query in queries.items():
        for selector in source.queries.parts(query).selectors if query else ():
            samples = []
            with suppress(PlantError):  # the query has a finding of its own
                samples = prometheus.send_instant(f"count by (job, instance) ({selector})", now_s, ends_s).result()
            if len(samples) > 1:
                targets = listed(sorted(sample.labels.get("instance", "no instance") for sample in samples))
                yield (
                    f"Warning: {name} mixes {len(samples)} targets ({targets}). Unless the parameters apply to all of "
                    f'them, select one in {selector}, as by instance="…"'
                )
                break


def _parameter_problems(plant: Plant, config: Config, present: Parameters | None) -> Iterator[str]:
    if isinstance(plant, ProgramPlant):
        problems = healing_policy(config).problems(present or Parameters.of({}))
        problems |= {name: problem.private_text for name, problem in plant.declared.problems.items()}
        yield from (f"the parameter {problem}" for problem in problems.values())
        for name, parameter in plant.declared.declared.items():
            if obstacle := parameter.setter.obstacle() or unit_obstacle(parameter.table.set.file):
                yield f"the parameter {name} cannot be set: {obstacle}"
    elif isinstance(plant, HttpPlant) and config.parameters:
        yield from _adapter_problems(plant, config)


def _adapter_problems(plant: HttpPlant, config: Config) -> Iterator[str]:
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
