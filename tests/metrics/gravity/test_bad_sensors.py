"""Single bad sensors are named and left out, and the others still show the cluster as it is."""

import math
from dataclasses import replace

import numpy as np
import pytest
from observed_plant import Plant

from metrics.cluster_assessor import Assessor
from metrics.cluster_diagnosis import DISAGREEMENT_NAMED, likely_cause
from metrics.gravity.bad_sensors import BadSensors
from metrics.observation import SIGNAL_NAMES, NodeSignals, Topology
from qecs.faults import Fault

BAD = ("node-0003", "node-0011", "node-0012", "node-0024")
DRIFT = {"kind": "drift", "channels": {"omega": 0.15}}
NOISE = {"kind": "sensor-noise", "nodes": list(BAD)}


def observations(*faults, ticks=50, stuck_at=None):
    """Those of a cluster of 30 nodes with these faults, in which the `BAD` sensors may be stuck."""
    plant = Plant(30, 4)
    for fault in faults:
        plant.cluster.inject(Fault.from_dict({"id": fault["kind"], **fault}))
    for _ in range(ticks):
        observation = plant.observe()
        if stuck_at is not None:
            phase = np.where(np.isin(plant.topology.nodes, BAD), stuck_at, observation.signals.phase)
            observation = replace(observation, signals=replace(observation.signals, phase=phase))
        yield observation


def assessed(*faults, **options):
    return list(map(Assessor().assess, observations(*faults, **options)))[-1]


def named(ticks):
    """The names of the bad sensors after each tick."""
    sensors = BadSensors()
    return [sensors.update(observation) or sensors.names for observation in ticks]


@pytest.fixture(scope="module")
def with_good_sensors():
    return assessed(DRIFT)


@pytest.mark.parametrize(
    ("faults", "stuck_at", "names"),
    [
        ([NOISE], None, BAD),
        ([NOISE | {"kind": "sensor-bias", "magnitude": 2.0}], None, BAD),
        ([], 1.5, BAD),
        ([], math.nan, ()),
    ],
    ids=["noisy", "biased", "stuck", "silent"],
)
def test_the_other_sensors_show_a_drift_as_all_would(with_good_sensors, faults, stuck_at, names):
    """The KPIs and the environment are close to the true ones, and the other sensors are not doubted."""
    assessment = assessed(DRIFT, *faults, stuck_at=stuck_at)
    assert assessment.bad_sensors == names
    assert assessment.disagreement < DISAGREEMENT_NAMED
    for kpi in ("coherence", "gas"):
        assert assessment.corrected_kpis[kpi].value == pytest.approx(with_good_sensors.kpis[kpi].value, abs=0.015)
    for part in ("frequency_spread", "phase_noise"):
        assert getattr(assessment.environment, part) == pytest.approx(
            getattr(with_good_sensors.environment, part), rel=0.3
        )


def test_a_node_with_a_bad_sensor_is_judged_by_its_service():
    """Of four nodes with the same bias, only the one that really fails is a gravity well."""
    assessment = assessed(NOISE | {"kind": "sensor-bias", "magnitude": -2.0}, {"kind": "byzantine", "nodes": [BAD[0]]})
    assert np.flatnonzero(assessment.findings.gravity > 1.5).tolist() == [3]


def test_a_limit_that_only_bad_sensors_break_is_blamed_on_them():
    """The published KPI stays as it is."""
    assessment = assessed(NOISE | {"magnitude": 1.5})
    assert "gas" in set(assessment.unhealthy()) - set(assessment.unhealthy(trusted=True))
    assert likely_cause(assessment, None, 1.5).startswith(f"the phase sensors of {', '.join(BAD)} are wrong")


@pytest.mark.parametrize("kind", ["byzantine", "detuned", "slow", "flapping", "entropy-spike", "surge", "sensor-noise"])
def test_no_sensor_is_singled_out_for_another_fault(kind):
    """That includes a fault of all sensors."""
    assert not any(named(observations(DRIFT, {"kind": kind})))


def test_good_sensors_stay_trusted_if_each_attempt_succeeds_by_chance():
    """A real cluster's counts are noisier than those of the reference cluster."""
    generator = np.random.default_rng(0)

    def by_chance(observation):
        signals = observation.signals
        attempts = signals.commits + signals.retries
        commits = generator.binomial(attempts.astype(int), signals.commits / attempts).astype(float)
        return replace(observation, signals=replace(signals, commits=commits, retries=attempts - commits))

    names = named(map(by_chance, observations(NOISE, ticks=100)))
    assert set().union(*names) == set(BAD)


def test_a_repaired_sensor_is_trusted_again():
    """That takes less than a minute."""
    names = named(observations(NOISE | {"duration_ticks": 40}, ticks=100))
    assert (names[39], names[-1]) == (BAD, ())


def test_a_verdict_follows_its_node_when_another_leaves():
    """The positions of all nodes change."""
    *earlier, last = observations(NOISE)
    topology = Topology(last.topology.nodes[1:], last.topology.clusters, last.topology.cluster_of[1:])
    signals = NodeSignals(**{name: getattr(last.signals, name)[1:] for name in (*SIGNAL_NAMES, "active")})
    assert named([*earlier, replace(last, topology=topology, signals=signals)])[-1] == BAD
