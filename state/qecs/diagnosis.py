"""Describes why a trial begins, with its evidence, for the journal and for reports."""

import math
from collections.abc import Iterator

from metrics.assessment import Assessment
from metrics.haru import tuning
from metrics.haru.plant_model import Environment
from metrics.parameters import Parameters
from state.healing.strategy import Need
from state.qecs.declarations import SUPPLY_KPI, TUNABLE_KPIS
from state.qecs.gate import worst_gravity

LABELS = {
    "omega_rad_s": "spread of the nodes' frequencies",
    "omega_cluster_rad_s": "spread of the clusters' frequencies",
    "w0_rad_s": "common frequency",
    "sigma": "phase noise",
    "sigma_m": "coupling noise",
    "load_per_s": "demand per node",
    "kappa": "price of synchronisation",
}
MOVED_FACTOR = 1.5  # a part of the environment is reported if it differs from the healthy one by this factor
MOVED_MIN = 0.01  # and by this amount


def diagnose(assessment: Assessment, need: Need, parameters: Parameters | None = None) -> dict[str, object]:
    """The diagnosis as JSON values for the journal: the cause, the parameters that can help, and the evidence."""
    by_nodes = _is_fault_of_nodes(assessment, need)
    parameters_of = {**TUNABLE_KPIS, SUPPLY_KPI: ("alpha",)}
    if assessment.environment is not None and parameters and tuning.is_throttled(assessment.environment, parameters):
        parameters_of |= {name: (*names, "action_cost_limit") for name, names in TUNABLE_KPIS.items()}
    helping = set[str]().union(*(parameters_of.get(name, parameters or ()) for name in need.kpis))
    return {
        "cause": "nodes" if by_nodes else "environment" if need.kpis else "unknown",
        "breached": list(need.breached),
        "heading": list(need.heading),
        "parameters": sorted(name for name in helping if parameters is None or name in parameters),
        "costliest": _costliest(assessment, need),
        "evidence": {name: value for name, value in _evidence(assessment, need, parameters) if math.isfinite(value)},
        "moved": list(moved(assessment.environment)),
    }


def _is_fault_of_nodes(assessment: Assessment, need: Need) -> bool:
    """Whether only the cost is too high, and invalid transactions are its largest part."""
    return need.breached == ("action_cost",) and _costliest(assessment, need) == "invalid"


def _costliest(assessment: Assessment, need: Need) -> str:
    """The largest component of the action cost if its budget is exceeded, else ""."""
    if assessment.costs is None or "action_cost" not in need.breached:
        return ""
    return max(assessment.costs.as_dict().items(), key=lambda component: component[1])[0]


def _evidence(assessment: Assessment, need: Need, parameters: Parameters | None) -> Iterator[tuple[str, float]]:
    for name in dict.fromkeys((*need.kpis, *TUNABLE_KPIS)):
        if name in assessment.trusted_kpis:
            yield name, assessment.trusted_kpis[name].value
        if name in need.kpis and name in assessment.forecasts:
            yield f"{name}_forecast", assessment.forecasts[name].mean
    if TUNABLE_KPIS.keys() & set(need.kpis) and assessment.environment is not None and parameters is not None:
        untuned = tuning.outlook(assessment.environment, parameters)
        yield from ((f"{name}_untuned", getattr(untuned, name)) for name in TUNABLE_KPIS)
    if assessment.findings is not None:
        yield "gravity_max", worst_gravity(assessment)
        yield "spread", assessment.findings.spread
    if assessment.costs is not None:
        yield from ((f"cost_{name}", value) for name, value in assessment.costs.as_dict().items())
    if assessment.environment is not None:
        yield from ((f"environment_{name}", value) for name, value in _figures(assessment.environment).items())


def _figures(environment: Environment) -> dict[str, float]:
    """The identified environment in the units of docs/reference/model.md section 1."""
    return {
        "omega_rad_s": environment.frequency_spread**0.5,
        "omega_cluster_rad_s": environment.cluster_spread**0.5,
        "w0_rad_s": environment.drift,
        "sigma": environment.phase_noise**0.5,
        "sigma_m": environment.sensing_noise**0.5,
        "load_per_s": environment.load,
        "kappa": environment.price,
    }


def moved(environment: Environment | None) -> Iterator[str]:
    """What in the environment differs from a healthy one, in words."""
    usual = _figures(Environment())
    for name, value in (_figures(environment) if environment is not None else {}).items():
        low, high = sorted((abs(value), usual[name]))
        if high > MOVED_FACTOR * low and high - low > MOVED_MIN:
            yield f"{LABELS[name]} {value:.3g} (usual {usual[name]:.3g})"
