"""Says what healing will find: which KPIs are outside their limits, how noisy they are, and how long a step takes."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress

import numpy as np

from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.program.prometheus_kpis import PrometheusKpis
from controller.readers.prometheus.prometheus_client import Span
from controller.views.report.event_text import assignments
from metrics.errors import PlantError
from metrics.kpi import KpiStatus
from metrics.number_text import quantity
from metrics.observation import Observation
from metrics.time_text import duration
from state.healing import HealingPolicy
from state.healing.strategies.search.blocks import BLOCK_S

NOISE_WINDOWS = 20  # of the latest past
DIFFERENCES_MIN = 3
STEP_EFFECT = 0.2  # what a useful step typically does to a KPI, as a share
CLEAR_ERRORS = 2.0  # standard errors, from which an effect shows
LONG_WINDOW_S = 120.0


def noise_of(config: Config, source: PrometheusKpis, ends_s: float) -> dict[str, float]:
    """By what share each KPI has lately moved by itself from one window to the next; none with too short a past."""
    prometheus, noise = source.queries.prometheus, {}
    now_s = prometheus.now_s(ends_s)
    for target in healing_policy(config).limits.own:
        step_s = max(BLOCK_S, target.window_s)
        span = Span(now_s - (NOISE_WINDOWS - 1) * step_s, step_s, NOISE_WINDOWS)
        with suppress(PlantError):  # the present value has a finding of its own
            [table] = prometheus.ask([config.kpi[target.name].query or ""], span, ends_s)
            levels = np.array([target.level(value) for value in table.values[:, :1].ravel()])
            differences = np.abs(np.diff(levels))
            if len(differences := differences[np.isfinite(differences)]) >= DIFFERENCES_MIN:
                # The median ignores a single change of the load. Its factor gives the deviation of normal noise.
                noise[target.name] = float(np.median(differences)) * 1.4826 / math.sqrt(2.0)
    return noise


def expectations(config: Config, latest: Observation, noise: Mapping[str, float]) -> Iterator[str]:
    """Sentences on the KPIs at the `latest` tick, and on the search of each group of parameters."""
    policy = healing_policy(config)
    for name, kpi in config.catalogue().items():
        value = latest.kpis[name]
        if kpi.limit is not None and kpi.limit.status(value) is not KpiStatus.HEALTHY:
            yield f"Warning: {name} is {quantity(value)}, outside its limit ({kpi.limit}){_noise(name, noise)}"
        elif config.plant.kind == "program":
            yield f"{name} is {quantity(value)}, within its limit ({kpi.limit}){_noise(name, noise)}"
    if not config.parameters:
        yield "IACE only watches the KPIs. To let it heal, declare what it may change in [parameters.NAME]"
        return
    if config.plant.kind == "program":
        for group in policy.groups or [None]:
            yield _step(policy if group is None else policy.of_group(group.name), latest, noise)
    for name, table in config.parameters.items():
        if table.set.file and not table.set.reload:
            yield f"Warning: {name} has no set.reload, so it changes only if the program watches its file"
    for target in policy.limits.own:
        if target.window_s > LONG_WINDOW_S:
            yield f"A shorter window than {duration(target.window_s)} for {target.name} would make healing quicker"
        if policy.groups and not any(target.name in group.kpis for group in policy.groups):
            yield f"No parameter affects {target.name}, so it starts no search, and no trial may break it"


def _noise(name: str, noise: Mapping[str, float]) -> str:
    return f", with a noise of {100.0 * noise[name]:.0f} %" if name in noise else ""


def _step(policy: HealingPolicy, latest: Observation, noise: Mapping[str, float]) -> str:
    """How long the search needs to judge a step: its response, and the windows that bring it out of the noise."""
    targets = policy.limits.own
    block_s = max([BLOCK_S, *(target.window_s for target in targets)])
    worst = max((noise[target.name] for target in targets if target.name in noise), default=None)
    blocks = max(1, math.ceil(2.0 * (CLEAR_ERRORS * (worst or 0.0) / STEP_EFFECT) ** 2))
    response_s = max(parameter.responds_in_s or 0.0 for parameter in policy.parameters)
    values = assignments(latest.parameters.only(policy.known_names) if latest.parameters else {}, policy.notations)
    basis = "if it changes a KPI by a fifth" if worst is not None else "or longer: the noise is not known yet"
    return f"From {values}, a step takes about {duration(response_s + blocks * block_s)} to judge, {basis}"
