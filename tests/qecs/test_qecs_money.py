"""No token appears or vanishes, whatever faults there are."""

import numpy as np
import pytest

from qecs.block import problems
from qecs.cluster import Cluster
from qecs.faults import RULES, Fault, FaultKind
from qecs.flows import EmissionInputs
from qecs.parameters import Parameters
from qecs.payments import Emission, floor_shares, wanted_emission

DRIFT = {"omega": 0.2, "omega_cluster": 0.06, "w0": 0.1, "sigma_m": 0.5, "demand": 1.5, "kappa": 3.0}
MOVING = [kind for kind in FaultKind if not RULES[kind].lasting]


def step_and_check(cluster):
    """One tick, in which every token is accounted for."""
    balances_before, supply = cluster.balances.copy(), cluster.ledger.supply
    snapshot = cluster.step()
    header = cluster.ledger.latest_tick
    assert cluster.ledger.supply == supply + header.emission - header.burn
    assert int(cluster.balances.sum()) == cluster.ledger.supply
    assert (cluster.balances >= 0).all()
    frozen = ~snapshot.signals["active"]
    assert (cluster.balances[frozen] == balances_before[frozen]).all()
    assert (snapshot.signals["commits"][frozen] == 0).all()
    assert snapshot.kpis["supply"] == supply + snapshot.kpis["emission"] - snapshot.kpis["burned"]
    return snapshot


@pytest.mark.parametrize("kind", MOVING)
@pytest.mark.parametrize("nodes", [5, 50])
def test_conservation_under_every_fault(kind, nodes, audit):
    """Supply is conserved to the token at every tick under each fault, with nodes isolated and restored at random."""
    cluster = Cluster(nodes, seed=5)
    random = np.random.default_rng(1)
    for _ in range(20):
        step_and_check(cluster)
    cluster.inject(Fault(id="f", kind=kind, channels=DRIFT if kind == FaultKind.DRIFT else {}, duration_ticks=60))
    for _ in range(100):
        node = cluster.node_ids[random.integers(nodes)]
        (cluster.isolate if random.random() < 0.5 else cluster.restore)(node)
        step_and_check(cluster)
    assert cluster.faults == ()
    assert (cluster.ledger.balances() == cluster.balances).all()
    assert audit(cluster.ledger.blocks(0, 1000)) == []


def test_conservation_with_nobody_left():
    """With every node isolated nothing commits, nothing is minted, and the cluster comes back to life."""
    cluster = Cluster(5, seed=1)
    for _ in range(30):
        step_and_check(cluster)
    for node in cluster.node_ids:
        assert cluster.isolate(node)
    for _ in range(20):
        snapshot = step_and_check(cluster)
    assert snapshot.kpis["committed"] == snapshot.kpis["emission"] == 0
    for node in cluster.node_ids:
        assert cluster.restore(node)
    for _ in range(60):
        snapshot = step_and_check(cluster)
    assert snapshot.kpis["coherence"] > 0.9
    assert snapshot.kpis["committed"] > 50


def test_changes_between_ticks_are_kept():
    """A balance changed in place between ticks, as single transactions do, is neither lost nor doubled."""
    cluster, other = Cluster(50, seed=3), Cluster(50, seed=3)
    for _ in range(10):
        cluster.step()
        other.step()
    cluster.balances[0] -= 700
    cluster.balances[1] += 700
    cluster.step()
    other.step()
    assert int(cluster.balances.sum()) == cluster.ledger.supply == other.ledger.supply


def test_inflation_is_off_by_exactly_what_was_injected(audit):
    """Counterfeit tokens are in balances and supply, and the audit says how many."""
    cluster = Cluster(50, seed=3)
    for _ in range(10):
        cluster.step()
    cluster.inject(Fault(id="i", kind="inflation", magnitude=1000))
    cluster.step()
    cluster.step()
    assert int(cluster.balances.sum()) == cluster.ledger.supply
    assert int((cluster.balances - cluster.ledger.balances()).sum()) == 1000
    blocks = cluster.ledger.blocks(0, 1000)
    (finding,) = audit(blocks)
    assert finding.startswith("block 11: supply")
    (problem,) = problems(blocks[11], blocks[10])
    assert "off by 1000" in problem


def test_tampering_and_fork_show(audit):
    """A changed body no longer matches its root, and a forked node has another latest block."""
    cluster = Cluster(50, seed=3)
    for _ in range(10):
        cluster.step()
    cluster.inject(Fault(id="f", kind="fork", nodes=("node-0007",)))
    cluster.inject(Fault(id="t", kind="tampering"))
    cluster.step()
    tips, tip_of = cluster.ledger.tips()
    assert len(tips) == 2
    assert np.flatnonzero(tip_of).tolist() == [7]
    assert {finding.partition(":")[0] for finding in audit(cluster.ledger.blocks(0, 1000))} == {"block 10"}


@pytest.mark.parametrize("nodes", [5, 50, 1000])
def test_wash_trading_shows_in_entropy_alone(nodes, audit):
    """Wash trading moves |ΔH| far above its limit within 15 ticks while money stays exact."""
    cluster = Cluster(nodes, seed=2)
    for _ in range(150):
        cluster.step()
    cluster.inject(Fault(id="w", kind="entropy-spike", duration_ticks=60))
    spikes = [step_and_check(cluster).kpis["delta_entropy"] for _ in range(15)]
    assert max(spikes) > 0.012
    assert spikes[4] > 0.002
    for _ in range(90):
        step_and_check(cluster)
    assert audit(cluster.ledger.blocks(0, 1000)) == []


def test_washers_earn_nothing_by_it():
    """Self-paid transactions attract no payments: the node only pays its fees."""
    cluster = Cluster(50, seed=2)
    for _ in range(50):
        cluster.step()
    cluster.inject(Fault(id="w", kind="entropy-spike", nodes=("node-0003",)))
    balance_before = int(cluster.balances[3])
    for _ in range(30):
        snapshot = cluster.step()
    assert snapshot.signals["commits"][3] > 250
    assert int(cluster.balances[3]) < balance_before - 30 * 250 * 5 + 50_000


def test_emission_by_hand():
    """The CAF mints 0.0103·α·ln(C/GT)/φ of the initial supply, and nothing below the target."""
    inputs = EmissionInputs(coherence_30=0.96, gas_target=0.93, supply_genesis=25_000_000, alpha=1.0, carry=0.5)
    assert wanted_emission(inputs) == pytest.approx(5053.107, abs=0.001)
    low_inputs = EmissionInputs(coherence_30=0.92, gas_target=0.93, supply_genesis=25_000_000, alpha=1.0, carry=0.5)
    assert wanted_emission(low_inputs) == 0.5
    assert floor_shares(wanted_emission(inputs), np.array([1.0, 0.0, 3.0])).tolist() == [1263, 0, 3789]


def test_what_is_not_minted_is_carried():
    """The carry is what was wanted and not minted, and the target moves a 300th of its way."""
    emission = Emission(25_000_000)
    first = emission.inputs(0.96, 1.0)
    assert (first.coherence_30, first.gas_target, first.carry) == (0.96, 0.935, 0.0)
    emission.record(first, 4000)
    second = emission.inputs(0.99, 1.0)
    assert second.carry == pytest.approx(wanted_emission(first) - 4000)
    assert second.coherence_30 == pytest.approx(0.961)
    assert second.gas_target == pytest.approx(0.935 + (0.93 - 0.935) / 300)


def test_no_gain_no_emission():
    """With α = 0 nothing is minted and the supply only burns."""
    cluster = Cluster(50, seed=1, parameters=Parameters(alpha=0.0))
    for _ in range(50):
        snapshot = step_and_check(cluster)
    assert snapshot.kpis["emission_total"] == 0
    assert cluster.ledger.supply == 25_000_000 - snapshot.kpis["burned_total"]
