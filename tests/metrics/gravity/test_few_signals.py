"""A cluster that reports only some signals still has its bad nodes found, and no others."""

import math

import numpy as np
import pytest

from metrics.cluster_assessor import Assessor
from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, Topology
from metrics.well_defaults import GRAVITY_CRITICAL

COUNT = 8
TOPOLOGY = Topology(tuple(f"n{index}" for index in range(COUNT)), ("cluster",), np.zeros(COUNT, np.int32))
FIRST = np.arange(COUNT) == 0


def wells(signals_at, ticks=100):
    """The indices of the nodes that were ever a well, and the last assessment."""
    assessor = Assessor()
    unknown = dict.fromkeys(SIGNAL_NAMES, np.full(COUNT, math.nan)) | {"active": np.ones(COUNT, bool)}
    indices = set()
    for tick in range(1, ticks):
        reported = {name: np.ones(COUNT) * values for name, values in signals_at(tick).items()}
        observation = Observation(tick, float(tick), float(tick), {}, TOPOLOGY, NodeSignals(**unknown | reported))
        assessment = assessor.assess(observation)
        indices.update(np.flatnonzero(assessment.findings.trusted & (assessment.findings.score > GRAVITY_CRITICAL)))
    return indices, assessment


@pytest.mark.parametrize(("lost", "expected"), [(0, set()), (4, set()), (8, {0}), (20, {0})])
def test_arrivals_and_commits_are_enough(lost, expected):
    """What needs phases is unknown then, and not bad."""
    indices, last = wells(lambda _: {"arrivals": 20, "commits": 20 - lost * FIRST})
    assert indices == expected
    assert math.isnan(last.kpis["stable_clusters"].value)
    assert not last.sensors_doubted


@pytest.mark.parametrize("rate", [1, 3, 20])
def test_chance_makes_no_well(rate):
    """Commits need not belong to the arrivals of the same tick."""
    random = np.random.default_rng(rate)
    assert not wells(lambda _: {name: random.poisson(rate, COUNT) for name in ("arrivals", "commits")}, 300)[0]


def test_commits_in_batches_make_no_well():
    """Each node commits in every fifth tick."""
    assert not wells(lambda tick: {"arrivals": 20, "commits": 100 * ((np.arange(COUNT) + tick) % 5 == 0)})[0]


def test_a_phase_counts_only_with_retries():
    """Without them, a wrong sensor would look the same."""
    signals = {"arrivals": 20, "commits": 20, "phase": 1.0 * FIRST}
    assert not wells(lambda _: signals)[0]
    assert wells(lambda _: signals | {"retries": 24 * FIRST})[0] == {0}
