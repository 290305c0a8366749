"""The gravity field: its equations, its robustness against bad signals, and what it finds in a real cluster."""

import math

import numpy as np
import pytest
from observed_plant import Plant

from metrics.gravity.node_comparison import FieldReading, GravityField
from metrics.gravity.sensor_check import SensorCrossCheck
from metrics.observation import SIGNAL_NAMES, ClusterId, NodeId, NodeSignals, Observation, Topology
from metrics.sensor_limits import DISAGREEMENT_MAX
from qecs.faults import Fault, FaultKind


def topology_of(sizes):
    """Clusters of the given sizes."""
    cluster_of = np.repeat(np.arange(len(sizes)), sizes).astype(np.int32)
    nodes = tuple(NodeId(f"n{i}") for i in range(sum(sizes)))
    return Topology(nodes, tuple(ClusterId(f"c{i}") for i in range(len(sizes))), cluster_of)


def still(topology, tick, **changes):
    """An observation of aligned, equally served nodes, with some signals replaced."""
    n = len(topology.nodes)
    signals = {name: np.zeros(n) for name in SIGNAL_NAMES} | {
        "participation": np.ones(n),
        "arrivals": np.full(n, 20.0),
        "commits": np.full(n, 20.0),
        "active": np.ones(n, dtype=np.bool_),
    }
    return Observation(tick, float(tick), 0.0, {}, topology, NodeSignals(**(signals | changes)))


def settle(field, topology, ticks, **changes) -> FieldReading:
    for tick in range(1, ticks + 1):
        reading = field.update(still(topology, tick, **changes))
    return reading


def test_aligned_nodes_have_no_gravity():
    """In perfect order removing any node gains nothing."""
    reading = settle(GravityField(), topology_of([3, 4]), 100)
    assert reading.gravity.max() < 1e-12
    assert reading.cluster_gravity.max() < 1e-12
    assert reading.unit == 0.40
    assert reading.trusted.all()


def test_components_of_one_node_out_of_phase():
    """h, q and k of a node at a right angle that commits half are what their definitions give by hand."""
    phase = np.array([math.pi / 2, 0.0, 0.0, 0.0])
    commits = np.array([10.0, 20.0, 20.0, 20.0])
    reading = settle(GravityField(), topology_of([4]), 400, phase=phase, commits=commits)
    h = 3.0 - abs(3.0 + 1.0j) * 3.0 / 4.0
    q = 1.0 * math.sqrt(3.0 / 4.0)
    k = 1.0 - 0.5
    assert reading.components[0] * reading.unit == pytest.approx([h, q, k], rel=1e-6)
    assert reading.gravity[0] == pytest.approx(math.hypot(h, q, k) / reading.unit, rel=1e-6)


def fails(field, topology, ticks, **changes):
    """|g| of node 0 in each of so many ticks, the first 100 ticks after the start, with some signals changed."""
    settle(field, topology, 100)
    later = (still(topology, tick, **changes) for tick in range(101, 101 + ticks))
    return np.array([field.update(observation).gravity[0] for observation in later])


def only_first(nodes, value, other_value):
    """A signal that differs at node 0."""
    return np.where(np.arange(nodes) == 0, value, other_value)


def test_who_stops_serving_is_a_well_in_two_ticks():
    """A node that commits nothing adds .7 a tick to S, and two thirds of it count as k, whatever its phase says."""
    field, topology = GravityField(), topology_of([7])
    gravity = fails(field, topology, 2, commits=only_first(7, 0.0, 20.0))
    first, second = 0.7, 0.7 + 0.7 - 1.0 / 40.0
    assert gravity == pytest.approx(np.array([first, second]) * 2.0 / 3.0 / 0.40)
    assert gravity[1] > 1.5
    reading = field.update(still(topology, 103, commits=only_first(7, 0.0, 20.0)))
    assert reading.components[0, :2].tolist() == [0.0, 0.0]
    np.testing.assert_allclose(np.sqrt((reading.components**2).sum(axis=1)), reading.gravity)
    assert reading.gravity[1:].max() == 0.0


@pytest.mark.parametrize("lost", ["retries", "invalid"])
def test_who_fails_at_much_of_what_it_attempts_is_a_well_though_it_catches_up(lost):
    """A node that commits what arrives, but only after as many failures, has a shortfall of a half."""
    gravity = fails(GravityField(), topology_of([7]), 8, **{lost: only_first(7, 20.0, 0.0)})
    assert gravity[0] == pytest.approx(0.2 * 2.0 / 3.0 / 0.40)
    assert (np.diff(gravity) > 0.0).all()
    assert gravity[-1] > 1.5


@pytest.mark.parametrize(("head_start_ticks", "is_found"), [(3, True), (-20, False)])
def test_in_a_drift_only_who_stood_out_before_it_counts(head_start_ticks, is_found):
    """A node that fails before a drift stays a well; service that gets worse during it must last."""
    field, topology = GravityField(), topology_of([20])
    settle(field, topology, 100)
    offsets = np.tile([0.6, -0.6], 10)
    gravity, units = [], []
    for tick in range(101, 141):
        changes = {}
        if tick > 110:
            changes["phase"] = offsets
        if tick > 110 - head_start_ticks:
            changes["commits"] = only_first(20, 0.0, 20.0)
        reading = field.update(still(topology, tick, **changes))
        gravity.append(reading.gravity[0])
        units.append(reading.spread)
    assert max(units[:10]) == 1.0
    assert units[22] > 1.0
    assert (min(gravity[10:22]) > 1.5) == is_found


@pytest.mark.parametrize("garbage", [math.nan, math.inf, -1.0, 1e300])
@pytest.mark.parametrize("lost", ["retries", "invalid"])
def test_a_shortfall_that_cannot_be_known_is_no_evidence(lost, garbage):
    """Without usable counts of what failed S stands still, for this node and for its peers."""
    field, topology = GravityField(), topology_of([7])
    counts = {"commits": only_first(7, 0.0, 20.0), lost: only_first(7, garbage, 0.0)}
    gravity = fails(field, topology, 3, **counts)
    assert gravity.max() < 0.4
    assert field.update(still(topology, 104)).gravity.max() < 0.4


def test_an_isolated_node_starts_afresh():
    """Isolation is neither service nor a shortfall: the earlier sum is reset."""
    field, topology = GravityField(), topology_of([7])
    assert fails(field, topology, 3, commits=only_first(7, 0.0, 20.0))[-1] > 1.5
    isolated = {
        "active": ~np.eye(7, dtype=bool)[0],
        "commits": only_first(7, 0.0, 20.0),
        "arrivals": only_first(7, 0, 20.0),
    }
    assert field.update(still(topology, 104, **isolated)).gravity[0] < 0.5
    assert field.update(still(topology, 105)).gravity[0] < 0.5


def test_many_failing_nodes_do_not_hide_each_other():
    """A quarter of each cluster that stops together is found completely, and no other node, in two ticks."""
    field, topology = GravityField(), topology_of([8, 8, 8, 8])
    bad = np.arange(32) % 4 == 0
    settle(field, topology, 100)
    for tick in (101, 102, 103):
        reading = field.update(still(topology, tick, commits=np.where(bad, 0.0, 20.0)))
    assert (reading.gravity > 1.5).tolist() == bad.tolist()


def test_an_isolated_node_weighs_nothing_and_is_measured_as_if_readded():
    """An isolated node far out of phase leaves its peers at 0, while its own h is that of its re-addition."""
    phase = np.array([math.pi, 0.0, 0.0, 0.0])
    active = np.array([False, True, True, True])
    reading = settle(GravityField(), topology_of([4]), 400, phase=phase, active=active)
    assert reading.gravity[1:].max() < 1e-12
    assert reading.components[0, 0] * reading.unit == pytest.approx(3.0 - 2.0 * 3.0 / 4.0, rel=1e-6)
    assert reading.trusted[0]
    assert reading.samples[0] == 400


@pytest.mark.parametrize("signal", ["phase", "participation", "arrivals", "commits"])
@pytest.mark.parametrize("garbage", [math.nan, math.inf, -math.inf, -1e300])
def test_garbage_of_one_node_poisons_nobody(signal, garbage):
    """Such a node is not trusted, its peers read as if it were absent, and it recovers immediately."""
    topology = topology_of([4])
    field = GravityField()
    reading_before = settle(field, topology, 40)
    bad = np.array(getattr(still(topology, 41).signals, signal))
    bad[2] = garbage
    during = field.update(still(topology, 41, **{signal: bad}))
    finite_phase = signal == "phase" and math.isfinite(garbage)
    clipped = signal == "participation" and math.isfinite(garbage)
    assert np.isfinite(during.gravity).all()
    assert during.trusted.tolist() == [True, True, finite_phase or clipped, True]
    if not (finite_phase or clipped):
        assert during.gravity.max() < 1e-12
        assert during.samples[2] == reading_before.samples[2]
        reading_after = field.update(still(topology, 42))
        assert reading_after.trusted.all()
        assert reading_after.gravity.max() < 1e-12


def test_evidence_is_needed_before_trust():
    """A node is trusted from its 20th tick of usable signals on, and after a long silence it starts afresh."""
    topology = topology_of([4])
    field = GravityField()
    assert not settle(field, topology, 19).trusted.any()
    assert field.update(still(topology, 20)).trusted.all()
    silent = np.array([math.nan, 0.0, 0.0, 0.0])
    for tick in range(21, 42):
        field.update(still(topology, tick, phase=silent))
    back = field.update(still(topology, 42))
    assert (back.trusted.tolist(), back.samples[0]) == ([False, True, True, True], 1)


def test_the_same_tick_again_is_no_evidence():
    """A stale observation changes no average, counts no sample and trusts no node."""
    topology = topology_of([4])
    field = GravityField()
    first = settle(field, topology, 30)
    repeated = field.update(still(topology, 30, phase=np.array([2.0, 0.0, 0.0, 0.0])))
    assert not repeated.trusted.any()
    assert repeated.samples.tolist() == first.samples.tolist()
    assert repeated.gravity == pytest.approx(first.gravity, abs=1e-12)


def test_an_earlier_tick_starts_afresh():
    """A plant that restarts with lower ticks starts without history."""
    topology = topology_of([4])
    field = GravityField()
    settle(field, topology, 30)
    assert field.update(still(topology, 1)).samples.tolist() == [1, 1, 1, 1]


def test_nodes_that_stay_keep_their_evidence():
    """When the topology changes, nodes are followed by name."""
    field = GravityField()
    settle(field, topology_of([4]), 30, phase=np.array([0.0, 0.9, 0.0, 0.0]))
    smaller = Topology((NodeId("n1"), NodeId("n0"), NodeId("new")), (ClusterId("c0"),), np.zeros(3, dtype=np.int32))
    reading = field.update(still(smaller, 31))
    assert reading.samples.tolist() == [31, 31, 1]
    assert reading.gravity[0] > 0.5 > reading.gravity[1]


@pytest.mark.parametrize("left", [0, 1, 2])
def test_small_clusters_do_not_crash(left):
    """With 0, 1 or 2 active nodes in a cluster all values are finite; a node without a peer has no evidence."""
    topology = topology_of([3, 3])
    active = np.array([i < left for i in range(3)] + [True] * 3)
    phase = np.array([0.7, -0.7, 0.3, 0.1, 0.0, 0.0])
    reading = settle(GravityField(), topology, 40, active=active, phase=phase)
    assert np.isfinite(reading.gravity).all()
    assert np.isfinite(reading.cluster_gravity).all()
    assert reading.trusted.tolist()[:3] == {0: [False] * 3, 1: [False, True, True], 2: [True] * 3}[left]


@pytest.mark.proof
@pytest.mark.parametrize(
    ("nodes", "seeds", "ticks", "median", "upper"),
    [(5, 8, 200, (0.13, 0.27), 0.95), (50, 3, 250, (0.16, 0.24), 0.85), (1000, 1, 260, (0.18, 0.22), 0.75)],
)
def test_healthy_clusters_stay_far_below_critical(nodes, seeds, ticks, median, upper):
    """Healthy |g| has the published median and 99 % quantile, and no node-tick of 3·10⁵ exceeds 1.5."""
    gravity, unstable = [], 0.0
    for seed in range(seeds):
        plant, field = Plant(nodes, seed), GravityField()
        for tick in range(100 + ticks):
            reading = field.update(plant.observe())
            if tick >= 100:
                gravity.append(reading.gravity)
                unstable = max(unstable, float(reading.cluster_gravity.max()))
    flat = np.concatenate(gravity)
    assert median[0] < np.median(flat) < median[1]
    assert np.quantile(flat, 0.99) < upper
    assert flat.max() < 1.5
    assert unstable < 1.5


@pytest.mark.proof
@pytest.mark.parametrize(
    ("kind", "latest"),
    [
        (FaultKind.BYZANTINE, 8),
        (FaultKind.SILENT, 10),
        (FaultKind.FLAPPING, 10),
        (FaultKind.STEALTH, 20),
        (FaultKind.DETUNED, 30),
        (FaultKind.SLOW, 45),
    ],
)
@pytest.mark.parametrize("nodes", [5, 50])
def test_bad_nodes_are_found(nodes, kind, latest):
    """A bad node has |g| > 1.5 for three ticks within the published delay, and no healthy one before it."""
    plant, field = Plant(nodes, 7), GravityField()
    for _ in range(100):
        field.update(plant.observe())
    bad = 3
    plant.cluster.inject(Fault("bad", kind, nodes=(plant.topology.nodes[bad],)))
    bad_ticks = np.zeros(nodes, dtype=np.int64)
    delay = 0
    while bad_ticks.max() < 3 and delay < latest:
        delay += 1
        reading = field.update(plant.observe())
        bad_ticks = np.where(reading.trusted & (reading.gravity > 1.5), bad_ticks + 1, 0)
    assert np.flatnonzero(bad_ticks >= 3).tolist() == [bad]
    assert delay >= 3


def test_a_cluster_that_drifts_away_is_found():
    """If a whole cluster is detuned, only its |g_c| exceeds 1.5, within 30 ticks."""
    plant, field = Plant(50, 1), GravityField()
    for _ in range(100):
        field.update(plant.observe())
    plant.cluster.inject(Fault("bad", FaultKind.CLUSTER, cluster=plant.topology.clusters[2]))
    for _ in range(30):
        reading = field.update(plant.observe())
    assert np.flatnonzero(reading.cluster_gravity > 1.5).tolist() == [2]


# --- the sensor cross-check: it detects corrupt sensors for as long as they are corrupt, and ignores real faults ---


WARM_UP_TICKS = 100


class Watched:
    """A reference cluster with a fault from the start, with |g| and D of each tick."""

    def __init__(self, nodes, seed, fault, ticks):
        plant, field, check = Plant(nodes, seed), GravityField(), SensorCrossCheck()
        self.disagreement, self.wells = [], []
        bad_ticks = np.zeros(nodes, dtype=np.int64)
        for tick in range(WARM_UP_TICKS + ticks):
            if tick == WARM_UP_TICKS and fault is not None:
                plant.cluster.inject(fault)
            observation = plant.observe()
            reading = field.update(observation)
            disagreement = check.update(observation, reading)
            bad_ticks = np.where(reading.trusted & (reading.gravity > 1.5), bad_ticks + 1, 0)
            if tick >= WARM_UP_TICKS:
                self.disagreement.append(disagreement)
                self.wells.append(np.flatnonzero(bad_ticks >= 3).tolist())
        self.held = [value > DISAGREEMENT_MAX for value in self.disagreement]
        self.contradictions = check.contradictions()


@pytest.mark.parametrize(("nodes", "seeds"), [(5, 6), (50, 2), (1000, 1)])
def test_sensor_noise_is_held_for_long_and_nobody_isolated(nodes, seeds):
    """Under sensor noise the hold starts within 15 ticks, lasts, and no node is confirmed bad outside it."""
    for seed in range(seeds):
        run = Watched(nodes, seed, Fault("noise", FaultKind.SENSOR_NOISE), 60)
        assert run.held.index(True) < 15
        assert sum(run.held) >= 40
        assert not any(wells and not hold for wells, hold in zip(run.wells, run.held, strict=True))


@pytest.mark.parametrize(("nodes", "seeds"), [(5, 8), (50, 2)])
def test_static_sensor_errors_isolate_nobody(nodes, seeds):
    """Constant errors are as dangerous: whenever they make a node look bad, the hold is active."""
    for seed in range(seeds):
        run = Watched(nodes, seed, Fault("static", FaultKind.SENSOR_STATIC), 80)
        assert not any(wells and not hold for wells, hold in zip(run.wells, run.held, strict=True))


REAL_FAULTS = [
    None,
    Fault("f", FaultKind.BYZANTINE, count=1),
    Fault("f", FaultKind.STEALTH, count=1),
    Fault("f", FaultKind.SILENT, count=1),
    Fault("f", FaultKind.SLOW, count=1),
    Fault("f", FaultKind.DETUNED, count=1),
    Fault("f", FaultKind.FLAPPING, count=1),
    Fault("f", FaultKind.CLUSTER, cluster="cluster-00"),
    Fault("f", FaultKind.SURGE),
    Fault("f", FaultKind.ENTROPY_SPIKE),
    Fault("f", FaultKind.DRIFT, channels={"omega": 0.15}),
    Fault("f", FaultKind.DRIFT, channels={"w0": 0.06}),
    Fault("f", FaultKind.DRIFT, channels={"sigma_m": 0.5}),
]


@pytest.mark.parametrize("nodes", [5, 50])
@pytest.mark.parametrize("fault", REAL_FAULTS, ids=lambda fault: "healthy" if fault is None else fault.kind.value)
def test_real_faults_are_never_mistaken_for_sensors(nodes, fault):
    """Whatever really goes wrong, isolation is not delayed by a single tick; only wash trading comes near the limit."""
    run = Watched(nodes, 11, fault, 80)
    washing = fault is not None and fault.kind is FaultKind.ENTROPY_SPIKE
    assert max(run.disagreement) < (0.028 if washing else 0.015)


@pytest.mark.parametrize("nodes", [5, 50])
def test_a_common_bias_is_no_reason_to_hold(nodes):
    """If all sensors have the same error, relative phases are right, and so is |g|: there is no hold."""
    run = Watched(nodes, 3, Fault("bias", FaultKind.SENSOR_BIAS), 80)
    assert not any(run.held)


def test_a_lying_node_contradicts_its_own_service():
    """A stealthy node commits far less than its reported phase allows; all others are consistent."""
    run = Watched(50, 5, Fault("lie", FaultKind.STEALTH, nodes=("node-0007",)), 40)
    other_nodes = np.delete(run.contradictions, 7)
    assert run.contradictions[7] < -0.6
    assert np.abs(other_nodes).max() < 0.05


def disagreement_after(ticks, phase, commits, retries):
    """D after so many ticks with these signals."""
    field, check, topology = GravityField(), SensorCrossCheck(), topology_of([len(phase)])
    signals = {"phase": np.array(phase), "commits": np.array(commits), "retries": np.array(retries)}
    for tick in range(1, ticks + 1):
        observation = still(topology, tick, **signals)
        value = check.update(observation, field.update(observation))
    return value


def test_unknown_before_fifteen_ticks_of_attempts():
    """Without enough attempts D is NaN, which casts no doubt on the sensors."""
    assert math.isnan(disagreement_after(14, [0.0, 0.0], [20.0, 20.0], [0.0, 0.0]))
    assert not math.isnan(disagreement_after(15, [0.0, 0.0], [20.0, 20.0], [0.0, 0.0]))
    assert math.isnan(disagreement_after(50, [0.0, 0.0], [0.0, 0.0], [0.0, 0.0]))


@pytest.mark.parametrize("garbage", [math.nan, math.inf, -math.inf, -5.0, 1e308])
@pytest.mark.parametrize("signal", ["phase", "commits", "retries"])
def test_garbage_of_one_node_changes_little(signal, garbage):
    """A node without usable signals is left out, and D stays finite and small."""
    values = {"phase": [0.0] * 4, "commits": [20.0] * 4, "retries": [0.0] * 4}
    values[signal][1] = garbage
    value = disagreement_after(30, values["phase"], values["commits"], values["retries"])
    assert math.isfinite(value)
    # A finite phase is evidence, whatever its size: cos(−5) and cos(1e308) promise less than is served.
    assert abs(value) < (0.25 if signal == "phase" and math.isfinite(garbage) else 0.01)


def test_a_plant_without_nodes_is_judged_by_what_it_publishes():
    """Without nodes D is C_svc − C as published, NaN if one is missing."""
    check = SensorCrossCheck()
    complete = Observation(1, 1.0, 0.0, {"coherence_service": 0.95, "coherence": 0.75})
    assert check.update(complete, None) == pytest.approx(0.20)
    assert math.isnan(check.update(Observation(2, 2.0, 0.0, {"coherence": 0.9}), None))
