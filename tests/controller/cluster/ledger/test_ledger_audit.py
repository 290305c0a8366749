"""The rounds of a ledger's audit: what they read, what they find, and what they remember."""

import copy
from contextlib import closing, suppress
from dataclasses import replace

import numpy as np
import pytest

from controller.cluster.ledger.chain_history import OVERLAP_TICKS, RECHECK_BLOCKS
from controller.cluster.ledger.ledger_audit import Acceptance, LedgerAuditor
from controller.cluster.ledger.wash_trades import WashTradeDetector
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.cluster.plants.http import HttpPlant
from controller.runtime.clock import VirtualClock
from metrics.errors import PlantUnavailableError
from qecs.faults import Fault
from testbed.real.served import served_qecs

ACCEPTANCE = Acceptance("ann", "known", "2027-01-01T00:00:00Z", "", is_journaled=True)


class AuditedLedger:
    """A cluster whose ledger was audited once; `changes` alters the blocks that it serves, by height."""

    def __init__(self, ticks=120, nodes=10, **options):
        self.changes = {}
        self.blocks_read = 0
        self.now_s = 0.0
        self.start(ticks, nodes=nodes, **options)
        self.auditor = LedgerAuditor()
        list(self.auditor.audit_all(self, self.now_s))

    def start(self, ticks, nodes=10, seed=1, **options):
        self.cluster = EmbeddedPlant(nodes, seed=seed, clock=VirtualClock(), **options)
        self.tick(ticks)

    def tick(self, ticks):
        for _ in range(ticks):
            self.cluster.observe(1.0)
            self.now_s += 1.0

    def ledger(self):
        return self.cluster.ledger()

    def balance(self, account):
        return self.cluster.balance(account)

    def blocks(self, start, limit):
        blocks = self.cluster.blocks(start, limit)
        self.blocks_read += len(blocks)
        for height, block in enumerate(blocks, start):
            self.changes.get(height, copy.copy)(block)
        return blocks

    def rounds(self, count=1, ticks=10):
        """The checks with damage after so many rounds."""
        for _ in range(count):
            self.tick(ticks)
            list(self.auditor.audit_round(self, self.now_s))
        return set(self.auditor.damage)

    def restart_auditor(self):
        self.auditor = LedgerAuditor(self.auditor.stored())


def tamper(block):
    block["body"]["received"][:2] = block["body"]["received"][1::-1]


def prune(block):
    block["body"] = None


@pytest.mark.parametrize("ticks", [60, 400])
def test_a_round_reads_the_new_blocks_and_a_fixed_number_of_old_ones(ticks):
    """The length of the chain does not matter, also after a restart of the auditor."""
    ledger = AuditedLedger(ticks)
    ledger.blocks_read = 0
    assert ledger.rounds() == set()
    assert ledger.blocks_read == 10 + OVERLAP_TICKS + RECHECK_BLOCKS
    ledger.restart_auditor()
    ledger.blocks_read = 0
    assert ledger.rounds() == set()
    assert ledger.blocks_read <= 1 + 10 + OVERLAP_TICKS + RECHECK_BLOCKS


@pytest.mark.parametrize(
    ("change", "check"),
    [(tamper, "ledger.roots"), (lambda block: block["header"].update(burn=5), "ledger.burn")],
)
def test_an_old_block_that_was_changed_is_found_within_a_pass(change, check):
    """Restarts of the auditor do not set the pass back."""
    ledger = AuditedLedger()
    ledger.changes[110] = change
    for _ in range(110 // RECHECK_BLOCKS):
        assert ledger.rounds() == set()
        ledger.restart_auditor()
    assert check in ledger.rounds()
    assert ledger.auditor.damage[check][0].startswith("block 110:")


@pytest.mark.parametrize("nodes", [10, 200])
def test_the_block_that_was_just_audited_is_read_again(nodes):
    """Single transactions after it do not hide it."""
    ledger = AuditedLedger(70, nodes)
    for number in range(20):
        ledger.cluster.commit({"id": f"t{number}", "sender": "node-0001", "receiver": "guest", "amount": 100})
    list(ledger.auditor.audit_all(ledger, ledger.now_s))
    ledger.cluster.inject({"id": "fault", "kind": "tampering"}, key="fault", epoch=1)
    assert "ledger.roots" in ledger.rounds()


def test_a_pruned_chain_is_intact():
    """Old blocks without their bodies are checked by their headers."""
    assert AuditedLedger(bodies_max=8).rounds(8) == set()


@pytest.mark.parametrize(("afterwards", "damage"), [(copy.copy, set()), (prune, {"ledger.roots"})])
def test_damage_ends_with_a_whole_pass_that_shows_it_repaired(afterwards, damage):
    """Pruning the damaged block is no repair."""
    ledger = AuditedLedger()
    ledger.changes[20] = tamper
    assert ledger.rounds() == {"ledger.roots"}
    ledger.changes[20] = afterwards
    ledger.restart_auditor()
    assert ledger.rounds(3) == {"ledger.roots"}
    assert ledger.rounds(4) == damage


@pytest.mark.parametrize(("ticks", "was_lost"), [(5, False), (200, True)])
def test_a_cluster_that_starts_anew_has_lost_its_history(ticks, was_lost):
    """The damage of the old chain stays too, until an operator accepts the new one."""
    ledger = AuditedLedger()
    ledger.changes[20] = tamper
    assert ledger.rounds() == {"ledger.roots"}
    ledger.changes.clear()
    ledger.start(ticks, seed=2)
    if was_lost:
        ledger.auditor.interrupt()
    assert ledger.rounds() == {"ledger.chain", "ledger.roots"}
    ledger.restart_auditor()
    assert ledger.rounds(15) == {"ledger.chain", "ledger.roots"}
    ledger.auditor.accept(ACCEPTANCE)
    assert (ledger.rounds(3), ledger.auditor.height) == (set(), ledger.ledger().tip.height)


def test_a_simulated_cluster_may_start_anew():
    """It ends with its process, so nothing of it can be expected afterwards."""
    ledger = AuditedLedger()
    ledger.auditor = LedgerAuditor(ledger.auditor.stored(), is_simulated=True)
    ledger.start(5, seed=2)
    assert (ledger.rounds(), ledger.auditor.height) == (set(), 15)


def test_the_loss_of_a_chain_ends_when_it_is_back():
    """Nobody needs to accept anything."""
    ledger = AuditedLedger()
    original = ledger.cluster
    ledger.start(5, seed=2)
    assert ledger.rounds() == {"ledger.chain"}
    ledger.cluster = original
    assert ledger.rounds() == set()


def test_a_restart_during_a_round_damages_no_block():
    """The blocks of two chains are not compared with each other, so the only finding is the loss."""
    ledger = AuditedLedger()
    ledger.tick(10)
    audit = ledger.auditor.audit_round(ledger, ledger.now_s)
    next(audit)
    ledger.start(5, seed=2)
    with suppress(PlantUnavailableError):
        list(audit)
    assert ledger.rounds() == {"ledger.chain"}
    ledger.auditor.accept(ACCEPTANCE)
    assert ledger.rounds() == set()


def test_accepted_damage_hides_no_other():
    """The recheck passes the accepted block, also after a restart, and still finds the next."""
    ledger = AuditedLedger()
    ledger.changes[20] = tamper
    assert ledger.rounds() == {"ledger.roots"}
    ledger.auditor.accept(ACCEPTANCE)
    ledger.restart_auditor()
    assert ledger.rounds(6) == set()
    ledger.changes[30] = tamper
    ledger.rounds(6)
    assert [text.partition(":")[0] for text in ledger.auditor.damage["ledger.roots"]] == ["block 30"]


def test_another_chain_in_a_running_cluster_is_damage():
    """It is valid in itself, but not the one that was audited."""
    ledger = AuditedLedger()
    ledger.start(120, seed=2)
    assert "ledger.chain" in ledger.rounds()


def test_a_ledger_is_audited_over_http():
    """Each kind of damage is found in the next round."""
    auditor = LedgerAuditor()
    with served_qecs() as server, closing(HttpPlant(server.url, deadline_s=60.0)) as plant:
        plant.connect(60.0)
        for kind, check in (("fork", "ledger.fork"), ("inflation", "ledger.supply"), ("tampering", "ledger.roots")):
            assert check not in auditor.damage
            server.host.inject(Fault(kind, kind), None)
            server.host.tick()
            list(auditor.audit_round(plant, 0.0))
            assert check in auditor.damage


def wash_trades(*faults, change=lambda signals: signals):
    """What the detector reports in 80 ticks, in which nodes are isolated and restored."""
    plant = EmbeddedPlant(20, seed=1, clock=VirtualClock())
    detector = WashTradeDetector()
    reports = set()
    for fault in faults:
        plant.inject({"id": fault["kind"], **fault}, key=fault["kind"], epoch=1)
    for tick in range(80):
        if 30 <= tick < 36:
            plant.isolate(f"node-{tick - 30:04d}", key=f"isolate-{tick}", epoch=1, ttl_s=10.0)
        (observation,) = plant.observe(1.0)
        reports.add(detector.update(replace(observation, signals=change(observation.signals))))
    return reports - {None}


def test_wash_trades_are_named_with_their_nodes():
    """The weakest ones that the cluster knows are found."""
    (report,) = wash_trades({"kind": "entropy-spike", "magnitude": 0.1, "nodes": ["node-0012"]})
    assert "2 transactions a tick" in report
    assert report.endswith("node-0012")


def test_other_faults_and_inexact_counters_are_no_wash_trades():
    """Queues that grow, are shed or are handed over balance, and counters with noise are not judged."""
    faults = ({"kind": "surge", "magnitude": 5.0}, {"kind": "byzantine"}, {"kind": "silent"}, {"kind": "slow"})
    assert wash_trades(*faults) == set()
    noise = np.random.default_rng(1)
    assert not wash_trades(change=lambda signals: replace(signals, commits=signals.commits + noise.integers(-2, 4, 20)))


def test_a_loss_of_audited_blocks_is_reported():
    """A cluster that was only out of sight has lost nothing; one with a new ledger has, and may have fewer nodes."""
    ledger = AuditedLedger(ticks=8)
    ledger.auditor.interrupt()
    ledger.rounds(ticks=1)
    assert ledger.auditor.replacement is None
    ledger.start(1, nodes=7)
    ledger.rounds(ticks=1)
    lost = ledger.auditor.replacement
    assert (lost.audited_height, lost.height, lost.nodes_before, lost.nodes) == (9, 2, 10, 7)
