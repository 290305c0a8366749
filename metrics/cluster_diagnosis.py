"""Names the likely cause of a QECS cluster's bad KPIs, in sentences for its operator.

A fault of all sensors makes all other evidence worthless, and bad nodes distort the identified environment, so no
further cause is looked for. Otherwise the plant model weighs the parts of the environment and the parameters: a part is
named if the KPIs would be much better with only that part at its usual value. Single bad sensors are named as well.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from metrics.assessment import Assessment
from metrics.haru import tuning
from metrics.haru.plant_model import Bias, Environment
from metrics.parameters import Parameters

DISAGREEMENT_NAMED = 0.015  # between sensors and service; healthy clusters stay below 0.01
COMMON_ERROR_NAMED = 0.05  # of the attempts; a bias of 0.3 rad gives that
GAIN_MIN = 0.005  # of the tuner's objective, that a named part must explain
GAIN_SHARE = 1.0 / 3.0  # of what the most important part explains
ALPHA_DISTANCE = 0.25  # from the default, from which α is named for a changing supply
NAMES_MAX = 5
REMEDIES = {  # by the part of the environment, or the parameter
    "frequency_spread": "adjust the clocks of the nodes",
    "cluster_spread": "adjust the clocks of the clusters",
    "drift": "adjust the beacon to the nodes' frequency",
    "phase_noise": "check the links between the nodes for jitter",
    "price": "make synchronisation cheaper, or raise kpi.action_cost.healthy",
    "load": "add nodes, or lower the demand",
    "balance": "give the nodes more tokens",
    "invalid": "find the source of the invalid transactions",
    "lambda1": "review λ1 and λ2",
    "action_cost_limit": "raise I_lim",
}


class _Cause(NamedTuple):
    """What is wrong, and what a person could change about it."""

    sentence: str
    remedy: str


class _Part(NamedTuple):
    """A possible cause, and the cluster as it would be without it."""

    cause: _Cause
    environment: Environment
    parameters: Parameters


def likely_cause(assessment: Assessment, parameters: Parameters | None, gravity_critical: float) -> str:
    """What explains the bad KPIs of this tick, the most important first; "" if nothing does."""
    return "; ".join(cause.sentence for cause in _causes(assessment, parameters, gravity_critical))


def remedy(assessment: Assessment, parameters: Parameters | None, gravity_critical: float) -> str:
    """What a person could change about the likely causes; "" if none is known."""
    return "; ".join(dict.fromkeys(cause.remedy for cause in _causes(assessment, parameters, gravity_critical)))


def are_phases_unreliable(assessment: Assessment) -> bool:
    """Whether even the sensors that are in use contradict the service enough to mislead the model."""
    return assessment.disagreement > DISAGREEMENT_NAMED or assessment.common_sensor_error > COMMON_ERROR_NAMED


def _causes(assessment: Assessment, parameters: Parameters | None, gravity_critical: float) -> list[_Cause]:
    if assessment.disagreement > DISAGREEMENT_NAMED:
        sentence = "the phase sensors are wrong: transactions succeed more often than the reported phases allow"
        return [_Cause(sentence, "calibrate the phase sensors")]
    causes = _causes_by_good_sensors(assessment, parameters, gravity_critical)
    if not assessment.bad_sensors:
        return causes
    sensors = "sensor" if len(assessment.bad_sensors) == 1 else "sensors"
    sentence = f"the phase {sensors} of {_subject(assessment.bad_sensors)} wrong, so IACE uses only the others"
    bad_sensors = _Cause(sentence, "calibrate the phase sensors")
    return [*causes, bad_sensors] if assessment.unhealthy(trusted=True) else [bad_sensors, *causes]


def _causes_by_good_sensors(
    assessment: Assessment, parameters: Parameters | None, gravity_critical: float
) -> list[_Cause]:
    if nodes := _bad_nodes(assessment, gravity_critical):
        return [_Cause(nodes, "repair or replace the bad nodes")]
    if assessment.common_sensor_error > COMMON_ERROR_NAMED:
        sentence = "all phase sensors seem to have the same bias, which keeps healing from identifying the environment"
        return [_Cause(sentence, "calibrate the phase sensors")]
    causes = [_Cause(text, "adjust the clocks of the clusters") for text in _bad_clusters(assessment, gravity_critical)]
    if assessment.shedding and assessment.costs is not None and assessment.costs.shed >= GAIN_MIN:
        sentence = f"{assessment.shedding} rejects more work than all other nodes together"
        causes.append(_Cause(sentence, f"check {assessment.shedding}"))
    if parameters is not None and parameters.fit_model:
        causes += () if assessment.environment is None else _by_model(assessment.environment, parameters)
        causes += [_Cause(text, "review CAF α") for text in _supply(assessment, parameters)]
    return causes


def _bad_nodes(assessment: Assessment, gravity_critical: float) -> str:
    """The gravity wells in service, except those in a bad cluster, or at the tail of a drift of all nodes."""
    findings, topology = assessment.findings, assessment.topology
    if findings is None or topology is None or assessment.active is None:
        return ""
    is_bad = assessment.active & findings.trusted & findings.above(gravity_critical)
    is_bad &= ~(findings.cluster_score > findings.limit(gravity_critical))[topology.cluster_of]
    if assessment.drifting is not None:
        is_bad &= ~assessment.drifting
    names = [topology.nodes[index] for index in np.argsort(-findings.score, kind="stable") if is_bad[index]]
    return f"{_subject(names)} {'a gravity well' if len(names) == 1 else 'gravity wells'}" if names else ""


def _bad_clusters(assessment: Assessment, gravity_critical: float) -> Iterator[str]:
    findings, topology = assessment.findings, assessment.topology
    if findings is not None and topology is not None:
        is_bad = findings.cluster_score > findings.limit(gravity_critical)
        if names := [topology.clusters[index] for index in np.flatnonzero(is_bad)]:
            yield f"{_subject(names)} out of step with the other clusters"


def _subject(names: Sequence[str]) -> str:
    """The first few names, with their verb."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{', '.join(names[:NAMES_MAX])}{more} {'is' if len(names) == 1 else 'are'}"


@lru_cache(maxsize=4)  # the environment is estimated only every few ticks
def _by_model(environment: Environment, parameters: Parameters) -> tuple[_Cause, ...]:
    environment = replace(environment, bias=Bias())
    present = tuning.outlook(environment, parameters).objective
    gains = {
        part.cause: present - tuning.outlook(part.environment, part.parameters).objective
        for part in _parts(environment, parameters)
    }
    least = max(GAIN_MIN, GAIN_SHARE * max(gains.values()))
    return tuple(cause for cause in sorted(gains, key=lambda key: -gains[key]) if gains[cause] >= least)


def _parts(environment: Environment, parameters: Parameters) -> Iterator[_Part]:
    """Each part of the environment and each parameter, with its figure and the usual one."""
    usual, defaults = Environment(), Parameters()

    def of_environment(sentence: str, *fields: str) -> _Part:
        without = replace(environment, **{name: getattr(usual, name) for name in fields})
        return _Part(_Cause(sentence, REMEDIES[fields[0]]), without, parameters)

    def of_parameters(sentence: str, *fields: str) -> _Part:
        without = parameters | defaults.only(fields)
        return _Part(_Cause(sentence, REMEDIES[fields[0]]), environment, without)

    for members, field in (("nodes", "frequency_spread"), ("clusters", "cluster_spread")):
        spread, usual_spread = (math.sqrt(getattr(conditions, field)) for conditions in (environment, usual))
        sentence = f"the natural frequencies of the {members} differ by {spread:.2f} rad/s (usual {usual_spread:.2f})"
        yield of_environment(sentence, field)
    yield of_environment(f"the common frequency is {abs(environment.drift):.2f} rad/s off the beacon", "drift")
    yield of_environment("the phases are noisier than usual", "phase_noise", "sensing_noise")
    yield of_environment(f"synchronisation costs {environment.price:.1f} times as much as usual", "price")
    demand = f"the demand is {environment.load:.0f} transactions a second for each node (usual {usual.load:.0f})"
    yield of_environment(demand, "load")
    money = f"the nodes in service have {environment.balance / usual.balance:.0%} of their usual money, and serve less"
    yield of_environment(money, "balance")
    yield of_environment(f"{environment.invalid:.1%} of the transactions are invalid", "invalid")
    couplings = f"HARU λ1 is {parameters.lambda1:.3g} and λ2 {parameters.lambda2:.3g}"
    yield of_parameters(f"{couplings} (defaults {defaults.lambda1:g} and {defaults.lambda2:g})", "lambda1", "lambda2")
    limit = f"I_lim is {parameters.action_cost_limit:.3g} (default {defaults.action_cost_limit:g})"
    yield of_parameters(f"{limit}, which withholds coupling", "action_cost_limit")


def _supply(assessment: Assessment, parameters: Parameters) -> Iterator[str]:
    """α, if it is far from its default, and the supply changes in that direction."""
    values = {name: verdict.value for name, verdict in assessment.kpis.items()}
    surplus = values.get("emission", math.nan) - values.get("burned", math.nan)
    distance = parameters.alpha - Parameters().alpha
    if abs(distance) >= ALPHA_DISTANCE and surplus * distance > 0.0:
        yield f"the supply {'grows' if surplus > 0.0 else 'shrinks'}, as CAF α is {parameters.alpha:.2f}"
