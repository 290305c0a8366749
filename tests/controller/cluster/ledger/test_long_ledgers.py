"""A daemon audits the newest blocks of a long chain first, and the older ones in its rounds."""

import json
from types import SimpleNamespace

import pytest

from controller.cluster.ledger import history_reader
from controller.cluster.ledger.chain_history import RECHECK_BLOCKS
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.clock import VirtualClock
from state.exit_codes import CheckStatus

TIP = 200
LAST_SKIPPED = 180


@pytest.fixture(scope="module")
def cluster():
    plant = EmbeddedPlant(10, seed=1, clock=VirtualClock())
    while plant.ledger().tip.height < TIP:
        plant.observe(1.0)
    return plant


@pytest.fixture
def ledger(cluster, monkeypatch):
    """Pages have five blocks. `read` has the heights that were served, and those in `tampered` are changed."""
    monkeypatch.setattr(history_reader, "PAGE_BLOCKS", 5)
    served = SimpleNamespace(ledger=cluster.ledger, balance=cluster.balance, read=[], tampered=set())

    def blocks(start, limit):
        page = cluster.blocks(start, limit)
        for height, block in enumerate(page, start):
            served.read.append(height)
            if height in served.tampered:
                block["body"]["received"][0] += 1
        return page

    served.blocks = blocks
    return served


def started(ledger, rules=None):
    auditor = LedgerAuditor(rules=rules, newest_first=True)
    list(auditor.audit_all(ledger, 0.0))
    return auditor


def after_restart_and_round(auditor, ledger, rules=None):
    auditor = LedgerAuditor(auditor.stored(), rules, newest_first=True)
    list(auditor.audit_round(ledger, 0.0))
    return auditor


def test_only_genesis_and_the_newest_blocks_come_before_governing(ledger):
    """Each result says which blocks it is about."""
    auditor = started(ledger)
    assert ledger.read == [0, *range(LAST_SKIPPED + 1, TIP + 1)]
    unjudged = {result.name for result in auditor.results if result.status is not CheckStatus.PASSED}
    assert unjudged == {"ledger.overdraft", "ledger.repeats", "ledger.balances"}
    assert auditor.results[0].message.endswith("(21 blocks recomputed; heights 0 and 181 to 200)")
    assert auditor.unaudited == range(1, LAST_SKIPPED + 1)


def test_damage_in_the_newest_blocks_is_found_at_once(ledger):
    """The first of them is recomputed too."""
    ledger.tampered.add(LAST_SKIPPED + 1)
    assert "ledger.roots" in started(ledger).damage


@pytest.mark.parametrize("height", [1, LAST_SKIPPED])
def test_the_rounds_audit_every_older_block_across_restarts(ledger, height):
    """Afterwards they take their usual small steps."""
    ledger.tampered.add(height)
    auditor = started(ledger)
    assert auditor.damage == {}
    for first_unaudited in (50, 100, 150):
        auditor = after_restart_and_round(auditor, ledger)
        assert auditor.unaudited == range(first_unaudited, LAST_SKIPPED + 1)
    auditor = after_restart_and_round(auditor, ledger)
    assert not auditor.unaudited
    assert auditor.damage["ledger.roots"][0].startswith(f"block {height}:")
    ledger.read.clear()
    after_restart_and_round(auditor, ledger)
    assert len(ledger.read) < RECHECK_BLOCKS


def test_a_repeated_phase_forgets_neither_progress_nor_older_damage(ledger):
    """It has not looked at the damaged block."""
    ledger.tampered.add(20)
    auditor = after_restart_and_round(started(ledger), ledger)
    list(auditor.audit_all(ledger, 0.0))
    assert (auditor.unaudited.start, "ledger.roots" in auditor.damage) == (50, True)


def test_a_note_of_format_1_continues(ledger):
    """Its audit has left out no block."""
    auditor = LedgerAuditor()
    list(auditor.audit_all(ledger, 0.0))
    note = json.loads(auditor.stored()) | {"format": 1}
    note["tip"] = max(note["hashes"])
    del note["rules"], note["unaudited_height"], note["accounts"], note["hashes"], note["start"]["skipped"]
    ledger.read.clear()
    continued = LedgerAuditor(json.dumps(note), newest_first=True)
    list(continued.audit_round(ledger, 0.0))
    assert (continued.height, continued.damage, len(continued.unaudited)) == (TIP, {}, 0)
    assert LAST_SKIPPED not in ledger.read


def test_corrected_rules_end_the_damage_that_wrong_ones_have_found(ledger):
    """All blocks are then audited again."""
    auditor = started(ledger, LedgerSettings(tick_burn=4))
    assert set(auditor.damage) == {"ledger.burn"}
    auditor = after_restart_and_round(auditor, ledger)
    assert (auditor.damage, auditor.unaudited.start) == ({}, 50)
    for _ in range(4):
        auditor = after_restart_and_round(auditor, ledger)
    assert (auditor.damage, len(auditor.unaudited)) == ({}, 0)


@pytest.mark.parametrize(("tokens", "damage"), [(0, {"ledger.emission"}), (10**9, set())])
def test_a_declared_limit_takes_the_place_of_the_caf(ledger, tokens, damage):
    """A tick block may then mint up to that limit."""
    assert set(started(ledger, LedgerSettings(tick_emission_max=tokens)).damage) == damage
