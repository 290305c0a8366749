"""The common contract of all plants, tested with the embedded plant and with our server over HTTP."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from controller.cluster.ledger.chain_audit import ChainAudit
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.cluster.plants.http import HttpPlant
from controller.loop.executor import ActionExecutor
from controller.runtime.clock import SystemClock, VirtualClock
from metrics.errors import PlantRefusedError
from metrics.observation import SIGNAL_NAMES, Capability
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from qecs.write_gate import WriteGate
from state.action import ApplyParameters

A, B = "node-0000", "node-0001"
NODES = 10
DEADLINE_S = 60.0  # generous, because the machine may be busy


@dataclass
class Bench:
    """A plant, with control over its time."""

    plant: Any
    host: Any

    def tick(self, ticks=1):
        """Advance by some ticks; returns the observations."""
        observations = []
        for _ in range(ticks):
            if self.plant.info.real_time:
                self.host.tick()
            observations += self.plant.observe(DEADLINE_S)
        return observations


@pytest.fixture(params=["embedded", "http"])
def bench(request, start_qecs):
    """Ten nodes in two clusters, connected, two ticks old."""
    if request.param == "embedded":
        plant = EmbeddedPlant(NODES, seed=3, clock=VirtualClock())
        bench = Bench(plant, plant.host)
    else:
        server = start_qecs(NODES, seed=3)
        bench = Bench(HttpPlant(server.url, deadline_s=DEADLINE_S), server.host)
    bench.plant.connect(DEADLINE_S)
    bench.tick(2)
    yield bench
    bench.plant.close()


@pytest.fixture
def plant(bench):
    return bench.plant


# --- description and observations --------------------------------------------------------------------------------


def test_a_plant_describes_itself(plant):
    """After connecting, its information has the system, the seed and every capability."""
    info = plant.info
    assert info == plant.connect(DEADLINE_S)
    assert info.system == "qecs 1.5"
    assert info.seed == 3
    assert info.capabilities == frozenset(Capability)
    assert (info.real_time, info.interval_s) in {(False, 0.0), (True, 1.0)}


def test_ticks_and_time_advance(bench):
    """Each tick is observed once, in order, with increasing plant time."""
    observations = bench.tick(5)
    first = observations[0].tick
    assert [item.tick for item in observations] == [first + i for i in range(5)]
    assert [item.plant_time_s for item in observations] == [float(first + i) for i in range(5)]
    received = [item.received_s for item in observations]
    assert received == sorted(received)


def test_an_observation_has_a_number_of_the_right_kind_for_every_node(bench):
    """Signals are arrays with one entry per node; counts are finite and the topology refers to clusters by index."""
    (observation,) = bench.tick()
    topology = observation.topology
    assert topology.nodes[:2] == (A, B)
    assert len(topology.nodes) == NODES
    assert topology.clusters == ("cluster-00", "cluster-01")
    assert topology.cluster_of.dtype == np.int32
    assert topology.cluster_of.tolist() == [0] * 5 + [1] * 5
    for name in SIGNAL_NAMES:
        signal = getattr(observation.signals, name)
        assert signal.shape == (NODES,)
        assert signal.dtype == (np.bool_ if name == "active" else np.float64)
        assert np.isfinite(signal).all()
    assert observation.signals.active.all()
    assert 400_000 < observation.signals.balance.mean() < 600_000


def test_the_topology_is_one_value_for_all_ticks(bench):
    """Ticks share one topology object, so that no names need to be compared."""
    first, second = bench.tick(2)
    assert first.topology is second.topology


def test_a_value_is_nan_until_its_window_is_full(bench):
    """Missing evidence is NaN; afterwards the value is plausible."""
    assert math.isnan(bench.tick()[-1].kpis["coherence"])
    last = bench.tick(60)[-1]
    assert 0.8 < last.kpis["coherence"] <= 1.0
    assert 0.0 <= last.kpis["rsi"] <= 1.0
    assert last.safe_mode is False


def test_an_observation_has_its_parameters(bench):
    """An observation has the parameters that applied in its tick."""
    assert bench.tick()[0].parameters == Parameters()


# --- isolation ----------------------------------------------------------------------------------------------------


def test_an_isolation_is_reported_immediately(bench, plant):
    """`isolated` reports it immediately, signals from the next tick on; restoring reverses both."""
    plant.isolate(A, key="k1", epoch=1, ttl_s=900.0)
    assert plant.isolated() == {A}
    assert bench.tick()[0].signals.active.tolist() == [False] + [True] * 9
    plant.restore(A, key="k2", epoch=1)
    assert plant.isolated() == frozenset()
    assert bench.tick()[0].signals.active.all()


def test_a_repeated_key_has_no_further_effect(plant):
    """A late duplicate of an isolation does not undo the restoration that came between."""
    plant.isolate(A, key="k1", epoch=1, ttl_s=900.0)
    plant.restore(A, key="k2", epoch=1)
    plant.isolate(A, key="k1", epoch=1, ttl_s=900.0)
    assert plant.isolated() == frozenset()


def test_a_reused_key_is_refused(plant):
    """A key belongs to one action."""
    plant.isolate(A, key="k1", epoch=1, ttl_s=900.0)
    with pytest.raises(PlantRefusedError, match="'k1' was used before for something else"):
        plant.restore(A, key="k1", epoch=1)
    with pytest.raises(PlantRefusedError, match="used before"):
        plant.isolate(B, key="k1", epoch=1, ttl_s=900.0)
    assert plant.isolated() == {A}


def test_an_unknown_node_is_refused_by_name(plant):
    """The refusal names the node that does not exist."""
    with pytest.raises(PlantRefusedError, match="no node 'node-9999'"):
        plant.isolate("node-9999", key="k1", epoch=1, ttl_s=900.0)
    with pytest.raises(PlantRefusedError, match=r"no node '\*'"):
        plant.isolate("*", key="k2", epoch=1, ttl_s=900.0)
    with pytest.raises(PlantRefusedError, match=r"no node '\.\./parameters'"):
        plant.restore("../parameters", key="k3", epoch=1)
    assert plant.isolated() == frozenset()


def test_a_stale_epoch_is_refused(plant):
    """After a higher epoch, a former leader cannot act; the plant reports the highest epoch."""
    assert plant.epoch_seen(DEADLINE_S) == 0
    plant.isolate(A, key="k1", epoch=7, ttl_s=900.0)
    assert plant.epoch_seen(DEADLINE_S) == 7
    with pytest.raises(PlantRefusedError, match="epoch 6 is stale, 7 has been seen"):
        plant.restore(A, key="k2", epoch=6)
    assert plant.isolated() == {A}


def test_an_isolation_expires(bench, plant):
    """After its time limit, in plant time, the node is active again."""
    plant.isolate(A, key="k1", epoch=1, ttl_s=3.0)
    observations = bench.tick(5)
    assert [bool(item.signals.active[0]) for item in observations] == [False, False, False, True, True]
    assert plant.isolated() == frozenset()


def test_a_new_key_renews_the_time_limit(bench, plant):
    """A new request for an isolated node restarts its time limit."""
    plant.isolate(A, key="k1", epoch=1, ttl_s=3.0)
    bench.tick(2)
    plant.isolate(A, key="k2", epoch=1, ttl_s=3.0)
    bench.tick(2)
    assert plant.isolated() == {A}
    bench.tick(1)
    assert plant.isolated() == frozenset()


@pytest.mark.parametrize("ttl_s", [0.0, -1.0, math.nan, math.inf, 1e12])
def test_an_invalid_time_limit_is_refused(plant, ttl_s):
    """Zero, negative, infinite and unknown limits are refused."""
    with pytest.raises(PlantRefusedError):
        plant.isolate(A, key="k1", epoch=1, ttl_s=ttl_s)
    assert plant.isolated() == frozenset()


@pytest.mark.parametrize(("key", "epoch"), [("", 1), ("k" * 200, 1), ("k", -1)])
def test_a_write_without_proper_key_and_epoch_is_refused(plant, key, epoch):
    """A write must be distinguishable from its repetition, and from a deposed leader's."""
    with pytest.raises(PlantRefusedError):
        plant.isolate(A, key=key, epoch=epoch, ttl_s=900.0)
    assert plant.isolated() == frozenset()


# --- parameters ---------------------------------------------------------------------------------------------------


def test_parameters_are_applied_and_read_back(bench, plant):
    """They apply immediately, and the next tick uses them."""
    changed = Parameters(lambda1=0.5, lambda2=0.25, alpha=1.5, action_cost_limit=0.1)
    assert plant.parameters() == Parameters()
    plant.apply(changed, key="k1", epoch=1)
    assert plant.parameters() == changed
    assert bench.tick()[0].parameters == changed


@pytest.mark.parametrize("name", PARAMETER_BOUNDS)
def test_parameters_out_of_bounds_are_refused_whole(plant, name):
    """A value above its bound changes nothing, and the refusal names it."""
    low, high = PARAMETER_BOUNDS[name]
    for value in (low - 0.5, high + 0.5, math.nan):
        with pytest.raises(PlantRefusedError):
            plant.apply(Parameters(lambda1=0.4) | {name: value}, key=f"k{value}", epoch=1)
    with pytest.raises(PlantRefusedError, match=name):
        plant.apply(Parameters() | {name: high + 0.5}, key="k", epoch=1)
    assert plant.parameters() == Parameters()


def test_an_action_keeps_the_values_that_it_does_not_replace(plant):
    """Somebody has set λ2 and α since the decision, so only λ1 goes back."""
    on_trial = Parameters(lambda1=0.5, lambda2=0.6)
    plant.apply(on_trial | {"lambda2": 0.9, "alpha": 1.05}, key="by-hand", epoch=1)
    executor = ActionExecutor(plant, SystemClock(), run_id="run", epoch=1)
    executor.carry_out(ApplyParameters("rollback-2", Parameters(), (on_trial.as_dict(),)))
    assert plant.parameters() == Parameters(lambda2=0.9, alpha=1.05)


@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.parametrize("succeeded", [False, True])
def test_a_trial_ends_with_its_controller(bench, plant, is_kept, succeeded):
    """If a controller dies during a trial, the former parameters return without its journal; kept ones stay."""
    changed, now = Parameters(lambda1=0.5), [0.0]
    bench.host.gate = WriteGate(lambda: now[0])
    bench.host.hold({"holder": "a", "name": "iace run", "epoch": 1, "ttl_s": 15.0})
    executor = ActionExecutor(plant, SystemClock(), run_id="run", epoch=1)
    for number, values in enumerate((Parameters(lambda1=0.4), changed)):
        executor.carry_out(ApplyParameters(f"apply-{number}", values), trial=True)
    if is_kept:
        executor.keep_trial()
    assert plant.parameters() == changed
    now[0] = 15.0
    if succeeded:
        bench.host.hold({"holder": "b", "name": "iace run", "epoch": 2, "ttl_s": 15.0})
    else:
        bench.tick()
    assert plant.parameters() == (changed if is_kept else Parameters())


# --- faults -------------------------------------------------------------------------------------------------------


def test_a_fault_begins_and_ends(bench, plant):
    """A silent node shows no participation until the fault is cleared; a repeated key injects nothing."""
    fault = {"id": "probe-1", "kind": "silent", "nodes": [B]}
    plant.inject(fault, key="k1", epoch=1)
    assert bench.tick()[0].signals.participation.tolist() == [1.0, 0.0] + [1.0] * 8
    plant.clear("probe-1", key="k2", epoch=1)
    assert bench.tick()[0].signals.participation.tolist() == [1.0] * 10
    plant.inject(fault, key="k1", epoch=1)
    assert bench.tick()[0].signals.participation.tolist() == [1.0] * 10


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"id": "x", "kind": "gremlins"}, "kind must be one of"),
        ({"id": "x", "kind": "silent", "nodes": ["node-9999"]}, "node-9999"),
        ({"id": "x", "kind": "silent", "count": 0}, "count must be"),
        ({"kind": "silent"}, "id must be"),
    ],
)
def test_an_impossible_fault_is_refused_with_the_reason(plant, fault, message):
    """The message names the problem of the fault."""
    with pytest.raises(PlantRefusedError, match=message):
        plant.inject(fault, key="k1", epoch=1)


def test_a_duplicate_fault_id_is_refused(plant):
    """The id of an active fault cannot be used again."""
    plant.inject({"id": "x", "kind": "silent", "nodes": [A]}, key="k1", epoch=1)
    with pytest.raises(PlantRefusedError, match="x"):
        plant.inject({"id": "x", "kind": "slow", "nodes": [B]}, key="k2", epoch=1)


# --- ledger -------------------------------------------------------------------------------------------------------


def test_the_ledger_is_consistent(bench, plant):
    """Tip, supply, balances and every node's tip agree, and the height grows with each tick."""
    state = plant.ledger()
    assert state.supply_genesis == NODES * 500_000
    assert state.balances_total == state.supply
    assert set(state.node_tips) == set(bench.tick()[0].topology.nodes)
    assert set(state.node_tips.values()) == {state.tip}
    assert plant.ledger().tip.height == state.tip.height + 1


def test_blocks_pass_the_audit_from_genesis_to_the_tip(bench, plant):
    """Read in pages, the chain is complete, and the auditor finds no problem."""
    bench.tick(5)
    plant.commit({"id": "t1", "sender": A, "receiver": "guest", "amount": 1000})
    state = plant.ledger()
    audit = ChainAudit()
    while page := plant.blocks(audit.blocks, 3):
        assert len(page) <= 3
        for block in page:
            audit.feed(block)
    assert audit.tip == (state.tip.height, state.tip.hash)
    assert audit.supply == state.supply
    assert not any(audit.findings.values())


def test_a_transaction_transfers_the_exact_amount(plant):
    """1000 tokens leave the sender, 995 arrive, 5 are burned; a later read shows it."""
    balance_before, supply = plant.balance(A), plant.ledger().supply
    answer = plant.commit({"id": "t1", "sender": A, "receiver": "guest", "amount": 1000})
    assert answer.approved
    assert (answer.http_status, answer.status) == (200, "APPROVED")
    assert (answer.body["tx_id"], answer.body["fee"]) == ("t1", 10)
    assert (plant.balance(A), plant.balance("guest")) == (balance_before - 1000, 995)
    state = plant.ledger()
    assert state.supply == supply - 5
    assert state.balances_total == state.supply


def test_an_overdraft_is_rejected_with_the_reason(plant):
    """An overdraft is refused with an answer, not an error."""
    answer = plant.commit({"id": "t1", "sender": "guest", "receiver": A, "amount": 1})
    assert (answer.http_status, answer.status, answer.approved) == (400, "REJECTED", False)
    assert answer.reason == "insufficient funds: 'guest' holds 0, needs 1"


def test_an_identical_replay_gets_the_first_answer_and_a_conflicting_one_409(plant):
    """An id executes once."""
    transaction = {"id": "t1", "sender": A, "receiver": "guest", "amount": 1000}
    first = plant.commit(transaction)
    assert plant.commit(dict(transaction)) == first
    conflict = plant.commit({**transaction, "amount": 2000})
    assert (conflict.http_status, conflict.approved) == (409, False)
    assert plant.balance("guest") == 995


@pytest.mark.parametrize("change", [{"amount": -5}, {"amount": 1.5}, {"amount": 2**70}, {"amount": "9"}, {"sender": 7}])
def test_a_malformed_transaction_is_rejected(plant, change):
    """Negative, fractional, overflowing and mistyped values are refused without a transfer."""
    balance_before = plant.balance(A)
    answer = plant.commit({"id": "t1", "sender": A, "receiver": "guest", "amount": 10, **change})
    assert (answer.http_status, answer.status) == (400, "REJECTED")
    assert plant.balance(A) == balance_before


def test_the_balance_of_an_impossible_account_is_refused(plant):
    """A missing node has no balance; a guest account without payments has 0."""
    with pytest.raises(PlantRefusedError, match="node-9999"):
        plant.balance("node-9999")
    assert plant.balance("probe/run-1/a") == 0


def test_a_fork_is_seen_in_the_nodes_tips(bench, plant):
    """Nodes on another chain report another latest block than the ledger."""
    plant.inject({"id": "f", "kind": "fork", "nodes": [A, B]}, key="k1", epoch=1)
    bench.tick()
    state = plant.ledger()
    assert {node for node, tip in state.node_tips.items() if tip != state.tip} == {A, B}


def test_an_inflated_supply_is_seen_by_the_auditor(bench, plant):
    """Tokens out of nowhere show in the recomputed chain."""
    plant.inject({"id": "f", "kind": "inflation"}, key="k1", epoch=1)
    bench.tick(2)
    audit = ChainAudit()
    for block in plant.blocks(0, 100):
        audit.feed(block)
    assert any(audit.findings.values())
