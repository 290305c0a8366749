import math
from dataclasses import replace

import numpy as np
import pytest

from qecs.cluster import Cluster
from qecs.environment import Environment
from qecs.errors import InvalidRequestError, UnknownTargetError
from qecs.faults import RULES, Fault, FaultKind

WARM_UP_TICKS = 150


def warm_cluster(nodes, seed):
    cluster = Cluster(nodes, seed=seed)
    for _ in range(WARM_UP_TICKS):
        cluster.step()
    return cluster


def targets_of(cluster, fault):
    """Indices of the nodes that a fault affects, while the cluster does not change."""
    return cluster._plan._targets(fault)


def course(nodes, seed, *, settle=40, ticks=120, **fault):
    """KPIs (and latency) after the onset of a fault without isolation, after the first `settle` ticks."""
    cluster = warm_cluster(nodes, seed)
    cluster.inject(Fault(id="f", **fault))
    snapshots = []
    for _ in range(settle + ticks):
        snapshot = cluster.step()
        commits = max(1, snapshot.signals["commits"].sum())
        snapshots.append(snapshot.kpis | {"latency": 1 + snapshot.signals["queue"].sum() / commits})
    return {name: np.array([figures[name] for figures in snapshots[settle:]]) for name in snapshots[0]}


# Mean coherence without isolation, N = 5 with 1 node and N = 50 with 5 nodes.
NODE_FAULTS = [
    ("detuned", {}, 0.87, 0.89),
    ("detuned", {"magnitude": 0.6}, 0.80, 0.86),
    ("byzantine", {}, 0.67, 0.80),
    ("stealth", {}, 0.67, 0.80),
    ("slow", {}, 0.86, 0.91),
    ("silent", {}, 0.78, 0.86),
    ("flapping", {}, 0.87, 0.91),
]


@pytest.mark.parametrize(("kind", "options", "small", "large"), NODE_FAULTS)
def test_bad_nodes_cost_coherence(kind, options, small, large):
    """Each node fault lowers coherence to the level of the model, and no run recovers on its own."""
    coherences = [course(5, seed, kind=kind, **options)["coherence"].mean() for seed in (1, 2, 4)]
    assert np.mean(coherences) == pytest.approx(small, abs=0.03)
    coherences = [course(50, seed, kind=kind, count=5, **options)["coherence"].mean() for seed in (1, 2)]
    assert np.mean(coherences) == pytest.approx(large, abs=0.025)


# Mean I_eff at N = 50 with 5 bad nodes, not isolated, within the spread between seeds.
@pytest.mark.parametrize(
    ("kind", "cost", "band"), [("silent", 0.15, 0.02), ("slow", 0.17, 0.04), ("byzantine", 0.27, 0.06)]
)
def test_bad_nodes_cost_effort(kind, cost, band):
    """Each node fault raises the cost of a commit far above its limit of 0.05."""
    assert course(50, 1, kind=kind, count=5)["action_cost"].mean() == pytest.approx(cost, abs=band)


def test_one_bad_node_in_a_thousand_hardly_shows():
    """A single byzantine node moves the coherence of 1000 by about a thousandth."""
    bad = course(1000, 1, settle=40, ticks=40, kind="byzantine")["coherence"].mean()
    cluster = warm_cluster(1000, 1)
    healthy = np.mean([cluster.step().kpis["coherence"] for _ in range(80)][40:])
    assert 0.0002 < healthy - bad < 0.003


@pytest.mark.parametrize("nodes", [50, 1000])
def test_surge(nodes):
    """A surge does not affect coherence, while latency and cost rise."""
    kpis = course(nodes, 1, settle=60, ticks=60, kind="surge")
    assert kpis["coherence"].mean() == pytest.approx(0.96, abs=0.01)
    assert 2.5 < kpis["latency"].max() < 5.0
    assert 0.03 < kpis["action_cost"].mean() < 0.11
    assert kpis["transaction_rate"].mean() == pytest.approx(1.6 * 20 * nodes, rel=0.1)


@pytest.mark.parametrize(("kind", "low", "high"), [("sensor-noise", 0.66, 0.74), ("sensor-static", 0.76, 0.86)])
def test_broken_sensors_fool_the_sensors_only(kind, low, high):
    """Sensor errors lower the reported coherence, not the real one, and service reveals them."""
    kpis = course(50, 1, kind=kind)
    assert low < kpis["coherence"].mean() < high
    disagreement = kpis["coherence_service"] - kpis["coherence"]
    assert 0.08 < disagreement.mean() < 0.28
    assert kpis["action_cost"].max() < 0.05
    assert kpis["coherence_service"].mean() > 0.9


def test_common_sensor_bias_is_invisible():
    """A bias common to all sensors turns every report and does not affect coherence."""
    cluster, biased = warm_cluster(50, 1), warm_cluster(50, 1)
    biased.inject(Fault(id="b", kind="sensor-bias"))
    for _ in range(20):
        healthy, biased_snapshot = cluster.step(), biased.step()
    turned = np.exp(1j * (biased_snapshot.signals["phase"] - healthy.signals["phase"]))
    assert turned == pytest.approx(np.full(50, np.exp(0.8j)))
    assert biased_snapshot.kpis["coherence"] == pytest.approx(healthy.kpis["coherence"])


def test_cluster_fault_pulls_one_cluster_away():
    """A detuned cluster stays coherent in itself and lowers the system's coherence."""
    cluster = warm_cluster(50, 1)
    fault = Fault(id="f", kind="cluster", cluster="cluster-02")
    assert targets_of(cluster, fault).tolist() == np.flatnonzero(cluster.cluster_of == 2).tolist()
    cluster.inject(fault)
    for _ in range(100):
        snapshot = cluster.step()
    assert snapshot.kpis["coherence"] < 0.93
    assert snapshot.kpis["action_cost"] > 0.05
    phase = snapshot.signals["phase"][cluster.cluster_of == 2]
    assert np.abs(np.exp(1j * phase).mean()) > 0.9


def test_cluster_fault_of_a_single_cluster_halves_the_commits():
    """With one cluster the fault is common to all: coherence hardly changes, commits collapse."""
    kpis = course(5, 1, kind="cluster")
    assert kpis["coherence"].mean() > 0.95
    assert 0.2 < kpis["transaction_rate"].mean() / 100 < 0.7


def test_drift_moves_the_environment_gradually():
    """A ramped drift reaches its values at its end and breaks coherence until it is cleared."""
    cluster = warm_cluster(50, 1)
    cluster.inject(Fault(id="d", kind="drift", channels={"omega": 0.15, "demand": 1.2}, ramp_ticks=60))
    environments = [(cluster.step(), cluster._plan._effects.environment)[1] for _ in range(61)]
    assert environments[0].omega == pytest.approx(0.0025)
    assert environments[29] == Environment(omega=pytest.approx(0.075), demand=pytest.approx(1.1))
    assert environments[59] == environments[60] == Environment(omega=0.15, demand=1.2)
    lowest = min(cluster.step().kpis["coherence"] for _ in range(200))
    assert lowest < 0.90
    assert cluster.clear("d")
    for _ in range(100):
        snapshot = cluster.step()
    assert snapshot.kpis["coherence"] > 0.93


def test_drifts_add_up_within_bounds():
    """Several drifts of one channel add up, but only within the range of a single one."""
    cluster = Cluster(5)
    for name in ("a", "b"):
        cluster.inject(Fault(id=name, kind="drift", channels={"kappa": 0.1, "omega": 0.1}))
    cluster.step()
    assert cluster._plan._effects.environment == Environment(kappa=0.01, omega=0.2)


def test_what_each_bad_node_reports():
    """A byzantine node shows its phase, a stealthy one an aligned phase, a silent one no participation."""
    cluster = warm_cluster(50, 1)
    for node, kind in enumerate(("byzantine", "stealth", "silent", "slow")):
        cluster.inject(Fault(id=kind, kind=kind, nodes=(f"node-{10 * node:04d}",)))
    for _ in range(30):
        snapshot = cluster.step()
    phase, signals = snapshot.signals["phase"], snapshot.signals
    own = [np.angle(np.exp(1j * phase[cluster.cluster_of == cluster.cluster_of[node]]).sum()) for node in (0, 10)]
    assert 1.4 < abs(math.remainder(phase[0] - own[0], math.tau)) < 2.6
    assert abs(math.remainder(phase[10] - own[1], math.tau)) < 0.3
    assert signals["participation"][[0, 10, 20, 30]].tolist() == [1.0, 1.0, 0.0, 0.8]
    assert (signals["invalid"][[0, 10]] > 0).all()
    assert np.delete(signals["invalid"], [0, 10]).max() == 0
    assert signals["commits"][20] == 0
    assert signals["commits"][30] <= 10
    assert signals["queue"][20] == 108


def test_flapping_comes_and_goes():
    """A flapping node is silent for 10 of every 20 ticks, starting with its onset."""
    cluster = warm_cluster(5, 1)
    cluster.inject(Fault(id="f", kind="flapping", nodes=("node-0002",)))
    silent = [cluster.step().signals["participation"][2] == 0.0 for _ in range(45)]
    assert silent == [True] * 10 + [False] * 10 + [True] * 10 + [False] * 10 + [True] * 5


@pytest.mark.parametrize("kind", ["detuned", "silent", "byzantine", "slow", "flapping", "sensor-noise"])
def test_a_fault_leaves_the_noise_of_others_alone(kind):
    """In the tick of its onset, a fault of one node does not change the random numbers of other nodes."""
    healthy, hit = warm_cluster(50, 9), warm_cluster(50, 9)
    hit.inject(Fault(id="f", kind=kind, nodes=("node-0010",)))
    healthy_signals, signals = healthy.step().signals, hit.step().signals
    # Another cluster's nodes feel a silent peer only through the system's field, hence the tolerance.
    other_nodes = np.flatnonzero(healthy.cluster_of != healthy.cluster_of[10])
    assert signals["phase"][other_nodes] == pytest.approx(healthy_signals["phase"][other_nodes], abs=0.02)
    assert (signals["arrivals"] == healthy_signals["arrivals"]).all()
    assert (signals["commits"][other_nodes] == healthy_signals["commits"][other_nodes]).mean() > 0.9


def test_duration_and_clearing():
    """A fault ends after its duration or when it is cleared, whichever is first."""
    cluster = Cluster(50)
    cluster.inject(Fault(id="a", kind="silent", nodes=("node-0001",), duration_ticks=3))
    cluster.inject(Fault(id="b", kind="silent", nodes=("node-0002",)))
    assert [fault.id for fault in cluster.faults] == ["a", "b"]
    participation = [cluster.step().signals["participation"][[1, 2]].tolist() for _ in range(5)]
    assert participation == [[0.0, 0.0]] * 3 + [[1.0, 0.0]] * 2
    assert cluster.clear("b")
    assert not cluster.clear("b")
    assert cluster.step().signals["participation"].min() == 1.0


def test_a_cleared_fault_can_return_elsewhere():
    """The same id on another node takes effect immediately, even if nothing else changed in between."""
    cluster = Cluster(50)
    cluster.inject(Fault(id="a", kind="silent", nodes=("node-0001",)))
    cluster.step()
    cluster.clear("a")
    cluster.inject(Fault(id="a", kind="silent", nodes=("node-0002",)))
    assert np.flatnonzero(cluster.step().signals["participation"] == 0).tolist() == [2]


@pytest.mark.parametrize(("nodes", "count"), [(5, 1), (50, 1), (50, 7), (1000, 32)])
def test_drawn_targets_spread_over_clusters(nodes, count):
    """Drawn targets lie in distinct clusters as long as there are enough, and follow from seed and id alone."""
    cluster = Cluster(nodes, seed=11)
    fault = Fault(id="x", kind="silent", count=count)
    targets = targets_of(cluster, fault)
    assert len(set(cluster.cluster_of[targets].tolist())) == count
    for _ in range(3):
        cluster.step()
    assert targets_of(cluster, fault).tolist() == targets.tolist()
    assert targets_of(Cluster(nodes, seed=11), fault).tolist() == targets.tolist()


@pytest.mark.parametrize(
    ("nodes", "fault", "hit"),
    [
        (50, {"kind": "silent"}, 1),
        (50, {"kind": "silent", "fraction": 0.1}, 5),
        (5, {"kind": "silent", "fraction": 0.01}, 1),
        (50, {"kind": "silent", "fraction": 1.0}, 50),
        (50, {"kind": "silent", "cluster": "cluster-00"}, 7),
        (50, {"kind": "sensor-noise"}, 50),
        (50, {"kind": "sensor-noise", "count": 2}, 2),
        (1000, {"kind": "entropy-spike"}, 20),
        (5, {"kind": "entropy-spike"}, 1),
        (50, {"kind": "surge"}, 0),
    ],
)
def test_number_of_targets(nodes, fault, hit):
    """Counts, fractions, clusters and the defaults of each kind hit as many nodes as they say."""
    assert targets_of(Cluster(nodes), Fault(id="f", **fault)).size == hit


@pytest.mark.parametrize("kind", FaultKind)
def test_round_trip(kind):
    """Every kind survives the way through JSON with all it may say."""
    rules = RULES[kind]
    more = {"channels": {"w0": 0.03}} if kind == FaultKind.DRIFT else {}
    if kind == FaultKind.MISCONFIGURED:
        more["parameters"] = {"alpha": 0.5}
    if rules.ramps:
        more["ramp_ticks"] = 5
    if not rules.lasting:
        more["duration_ticks"] = 7
    if rules.magnitude is not None:
        more["magnitude"] = rules.magnitude
    fault = Fault(id="x-1", kind=kind, **more)
    data = fault.to_dict()
    assert data == {"id": "x-1", "kind": kind.value, **more}
    assert Fault.from_dict(data) == fault


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"kind": "silent"}, "id must be 1 to 64"),
        ({"id": "a b", "kind": "silent"}, "id must be 1 to 64"),
        ({"id": "x"}, "kind must be one of detuned, "),
        ({"id": "x", "kind": ["silent"]}, "kind must be one of"),
        ({"id": "x", "kind": "quiet"}, "kind must be one of .*, not 'quiet'"),
        ({"id": "x", "kind": "silent", "nods": []}, "unknown key 'nods'"),
        ({"id": "x", "kind": "silent", "nodes": []}, "nodes must be a list of different node ids"),
        ({"id": "x", "kind": "silent", "nodes": "node-0001"}, "nodes must be a list of different node ids"),
        ({"id": "x", "kind": "silent", "nodes": ["a", "a"]}, "nodes must be a list of different node ids"),
        ({"id": "x", "kind": "silent", "count": 1, "fraction": 0.5}, "only one of count, fraction"),
        ({"id": "x", "kind": "silent", "count": 0}, "count must be a positive integer"),
        ({"id": "x", "kind": "silent", "count": True}, "count must be a positive integer"),
        ({"id": "x", "kind": "silent", "count": 2.0}, "count must be a positive integer"),
        ({"id": "x", "kind": "silent", "fraction": 0.0}, "fraction must be above 0"),
        ({"id": "x", "kind": "silent", "fraction": math.nan}, "fraction must be above 0"),
        ({"id": "x", "kind": "silent", "cluster": 3}, "cluster must be a cluster id"),
        ({"id": "x", "kind": "silent", "magnitude": 1.0}, "magnitude cannot be given for silent"),
        ({"id": "x", "kind": "silent", "ramp_ticks": 3}, "ramp_ticks cannot be given for silent"),
        ({"id": "x", "kind": "silent", "duration_ticks": -1}, "duration_ticks must be an integer from 0 to"),
        ({"id": "x", "kind": "detuned", "magnitude": 10**400}, "magnitude must be between"),
        ({"id": "x", "kind": "detuned", "magnitude": math.inf}, "magnitude must be between -3 and 3"),
        ({"id": "x", "kind": "cluster", "count": 1}, "count cannot be given for cluster"),
        ({"id": "x", "kind": "surge", "nodes": ["node-0001"]}, "nodes cannot be given for surge"),
        ({"id": "x", "kind": "drift"}, "channels .* are required for a drift"),
        ({"id": "x", "kind": "drift", "channels": {"gamma": 1.0}}, "channels must be an object with demand from"),
        (
            {"id": "x", "kind": "drift", "channels": {"omega": 7.0}},
            "channels must be .*omega from 0 to 1",
        ),
        ({"id": "x", "kind": "drift", "channels": "omega"}, "channels must be an object with"),
        ({"id": "x", "kind": "silent", "channels": {"omega": 0.1}}, "channels cannot be given for silent"),
        ({"id": "x", "kind": "inflation", "magnitude": 1.5}, "magnitude must be an integer"),
        ({"id": "x", "kind": "fork", "duration_ticks": 3}, "duration_ticks cannot be given for fork"),
    ],
)
def test_refused(data, message):
    """What a fault cannot mean is refused in words that name the key."""
    with pytest.raises(InvalidRequestError, match=message):
        Fault.from_dict(data)


def test_every_problem_is_named_at_once():
    """One refusal lists all there is to mend."""
    with pytest.raises(InvalidRequestError) as caught:
        Fault.from_dict({"kind": "silent", "count": 0, "magnitude": 1, "speed": 9})
    for part in ("'speed'", "id must", "count must", "magnitude cannot"):
        assert part in str(caught.value)


def test_refused_by_the_cluster():
    """Unknown targets, too many nodes and an id in use are refused and leave no fault behind."""
    cluster = Cluster(5)
    with pytest.raises(UnknownTargetError, match="no node 'node-0005'; there are node-0000 to node-0004"):
        cluster.inject(Fault(id="a", kind="silent", nodes=("node-0005",)))
    with pytest.raises(UnknownTargetError, match="no cluster 'cluster-01'"):
        cluster.inject(Fault(id="a", kind="cluster", cluster="cluster-01"))
    with pytest.raises(InvalidRequestError, match="expected at most 5 nodes, got 6"):
        cluster.inject(Fault(id="a", kind="silent", count=6))
    with pytest.raises(InvalidRequestError):
        cluster.inject(Fault(id="a", kind="fork"))
    assert cluster.faults == ()
    cluster.inject(Fault(id="a", kind="silent"))
    with pytest.raises(InvalidRequestError, match="'a' is already active: clear it first"):
        cluster.inject(Fault(id="a", kind="slow"))
    assert len(cluster.faults) == 1


def test_a_misconfiguration_ends_without_undoing_later_changes():
    """It sets parameters at once; when it is cleared, only those that still have its values go back."""
    cluster = Cluster(5)
    fault = Fault.from_dict({"id": "m", "kind": "misconfigured", "parameters": {"alpha": 0.0, "lambda1": 0.1}})
    assert Fault.from_dict(fault.to_dict()) == fault
    cluster.inject(fault)
    assert (cluster.parameters.alpha, cluster.parameters.lambda1) == (0.0, 0.1)
    cluster.apply(replace(cluster.parameters, alpha=0.5))
    assert cluster.clear("m")
    assert (cluster.parameters.alpha, cluster.parameters.lambda1) == (0.5, 0.3)


@pytest.mark.parametrize("parameters", [{}, {"alpha": 3}, {"beta": 1}, {"alpha": "1"}, [1]])
def test_a_misconfiguration_needs_possible_parameters(parameters):
    """Missing, unknown and impossible parameters are refused with the names of the valid ones."""
    with pytest.raises(InvalidRequestError, match="action_cost_limit"):
        Fault.from_dict({"id": "m", "kind": "misconfigured", "parameters": parameters})
