"""The likely cause of bad KPIs, and nodes that are weak or hidden, in the reference cluster without a controller."""

import numpy as np
import pytest

from metrics.cluster_assessor import Assessor
from metrics.cluster_diagnosis import likely_cause
from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from metrics.weak_service import WeakServiceWatch
from metrics.well_defaults import GRAVITY_CRITICAL
from qecs.cluster import Cluster
from qecs.faults import Fault

NODE = "node-0017"


def assessments(faults, ticks):
    """The assessment of each tick after the faults have begun, with the cluster's parameters."""
    cluster, assessor = Cluster(50, seed=3), Assessor()
    topology = Topology(cluster.node_ids, cluster.cluster_ids, cluster.cluster_of)
    for tick in range(-25, ticks):
        for number, fault in enumerate(faults if tick == 0 else ()):
            cluster.inject(Fault.from_dict({"id": f"f{number}", **fault}))
        snapshot, parameters = cluster.step(), Parameters(**cluster.parameters.to_dict())
        counts = {name: np.asarray(snapshot.signals[name], np.float64) for name in SIGNAL_NAMES}
        signals = NodeSignals(**{**counts, "active": snapshot.signals["active"]})
        yield (
            assessor.assess(
                Observation(snapshot.tick, snapshot.time_s, 0.0, snapshot.kpis, topology, signals, parameters)
            ),
            parameters,
        )


@pytest.mark.parametrize(
    ("fault", "named"),
    [
        ({"kind": "byzantine", "nodes": [NODE]}, NODE),
        ({"kind": "sensor-noise"}, "the phase sensors"),
        ({"kind": "sensor-bias"}, "all phase sensors"),
        ({"kind": "drift", "channels": {"omega": 0.2}}, "the natural frequencies of the nodes"),
        ({"kind": "drift", "channels": {"kappa": 4.0}}, "synchronisation"),
        ({"kind": "surge", "magnitude": 2.0}, "the demand"),
        ({"kind": "misconfigured", "parameters": {"action_cost_limit": 0.003}}, "I_lim"),
        ({"kind": "misconfigured", "parameters": {"alpha": 0.0}}, "the supply shrinks"),
    ],
)
def test_the_fault_is_named_first(fault, named):
    """The sentence begins with the cause."""
    *_, (assessment, parameters) = assessments([fault], 40)
    assert likely_cause(assessment, parameters, GRAVITY_CRITICAL).startswith(named)


def test_a_node_that_rejects_work_is_named_although_it_is_no_well():
    """A slow node raises the cost by what it sheds, long before its gravity is critical."""
    *_, (assessment, parameters) = assessments([{"kind": "slow", "nodes": [NODE], "magnitude": 0.45}], 60)
    assert f"{NODE} rejects more work" in likely_cause(assessment, parameters, gravity_critical=100.0)


def test_strong_couplings_do_not_hide_a_detuned_node():
    """It becomes a well as it does at the usual couplings, and no other node does."""
    strong = {"kind": "misconfigured", "parameters": {"lambda1": 0.6, "lambda2": 0.7}}
    *_, (assessment, _) = assessments([strong, {"kind": "detuned", "nodes": [NODE], "magnitude": 0.45}], 90)
    assert np.flatnonzero(assessment.findings.score > GRAVITY_CRITICAL).tolist() == [assessment.topology.index[NODE]]


@pytest.mark.parametrize(("commits", "retries", "weak"), [(15.0, 0.0, ("n0",)), (16.0, 4.0, ())])
def test_a_weak_node_is_named_once(commits, retries, weak):
    """A node that leaves a quarter of its work undone gets one anomaly; one that retries a fifth gets none."""
    topology, watch = Topology(("n0", "n1", "n2"), ("c",), np.zeros(3, np.int32)), WeakServiceWatch()
    counts = {"arrivals": [20.0] * 3, "commits": [commits, 20.0, 20.0], "retries": [retries, 0.0, 0.0]}
    signals = NodeSignals(
        **{name: np.array(counts.get(name, [0.0] * 3)) for name in SIGNAL_NAMES} | {"active": np.ones(3, bool)}
    )
    anomalies = [
        watch.update(Observation(tick, tick, 0.0, {}, topology, signals), np.zeros(3, bool)) for tick in range(300)
    ]
    assert (tuple(anomaly.node for anomaly in anomalies if anomaly), watch.weak) == (weak, weak)


def test_a_bad_minute_makes_no_weak_node():
    """The least aligned nodes of a healthy cluster have such minutes again and again."""
    topology, watch = Topology(("n0", "n1", "n2"), ("c",), np.zeros(3, np.int32)), WeakServiceWatch()
    for tick in range(900):
        counts = {"arrivals": [20.0] * 3, "commits": [14.0 if tick % 300 < 60 else 17.5, 20.0, 20.0]}
        values = {name: np.array(counts.get(name, [0.0] * 3)) for name in SIGNAL_NAMES} | {"active": np.ones(3, bool)}
        assert (
            watch.update(Observation(tick, tick, 0.0, {}, topology, NodeSignals(**values)), np.zeros(3, bool)) is None
        )
