"""The audit of a ledger's accounts: it finds each theft, and takes neither lag nor pruning for one."""

import json
from dataclasses import replace
from decimal import Decimal

import pytest
from hypothesis import given, settings, strategies as st

from controller.cluster.ledger import account_book, chain_history, history_reader, list_history, seen_ids
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.config.ledger_settings import LedgerSettings
from metrics.errors import PlantUnavailableError
from state.exit_codes import CheckStatus
from testbed.cluster.ledger_runs import LedgerPlant, audit_ledger
from testbed.cluster.unfamiliar_ledgers import Amounts, LedgerDesign, Pruning, Shape, Theft, UnfamiliarLedger

SEEDS = st.integers(0, 2**32)
SHAPES = pytest.mark.parametrize("shape", Shape)


class Audited:
    """A ledger under audit; `edit` may change each answer, or return another."""

    def __init__(self, *, newest_first=False, **design):
        self.ledger = UnfamiliarLedger(LedgerDesign(**design))
        self.edit = lambda _path, _values: None
        answer = self.ledger.answer

        def edited(path, query):
            status, values = answer(path, query)
            values = json.loads(json.dumps(values, default=str))
            return status, self.edit(path, values) or values

        self.ledger.answer = edited
        self.plant = LedgerPlant(self.ledger)
        self.auditor = LedgerAuditor(newest_first=newest_first)
        list(self.auditor.audit_all(self.plant, 0.0))

    def rounds(self, count=1, recheck_s=0.0):
        """The findings after so many rounds of ten ticks."""
        for _ in range(count):
            for _ in range(10):
                self.ledger.step()
            list(self.auditor.audit_round(self.plant, self.ledger.tick, recheck_s))
        return self.auditor.damage

    def restart(self, rules=None):
        self.auditor = LedgerAuditor(self.auditor.stored(), rules)

    def result(self, name):
        return next(result for result in self.auditor.results if result.name == name)

    def lag(self, out_of_service=()):
        (result,) = self.auditor.lag(self.ledger.tick, out_of_service)
        return result.message if result.status is CheckStatus.FAILED else ""


@given(seed=SEEDS)
@settings(max_examples=15, deadline=None)
def test_an_honest_history_with_lag_and_pruning_always_passes(seed):
    """It has neither damage, nor lost blocks, nor a replica that is too far behind."""
    design = replace(LedgerDesign.drawn(seed, lag_max=25), theft=Theft.NONE)
    assert audit_ledger(design, ticks=300).false_findings == []


@given(seed=SEEDS, theft=st.sampled_from([theft for theft in Theft if theft is not Theft.NONE]))
@settings(max_examples=20, deadline=None)
def test_any_single_theft_is_found_within_a_minute(seed, theft):
    """Nothing is found before it."""
    verdict = audit_ledger(replace(LedgerDesign.drawn(seed), theft=theft))
    assert verdict.false_findings == []
    assert verdict.found_after_s is not None
    assert verdict.found_after_s <= 60


@SHAPES
def test_a_finding_names_the_account_the_transaction_and_the_amount(shape):
    """Decimals are exact, and a restart of the auditor loses neither the accounts nor the ids nor the findings."""
    audited = Audited(shape=shape, payments=0.0)
    ledger = audited.ledger
    ledger._pay("gift", "n0", "ann", Decimal("0.3"))
    assert audited.rounds(5) == {}
    audited.restart()
    ledger._pay("first", "ann", "n1", Decimal("0.1"))
    ledger._pay("second", "ann", "n1", Decimal("0.2"))
    assert audited.rounds() == {}
    ledger._pay("third", "ann", "n1", Decimal("0.001"))
    ledger._pay("gift", "n0", "bob", 7)
    ledger._balances["n4"] -= Decimal("0.000000000000000001")
    ledger._balances["n5"] += Decimal("0.000000000000000001")
    audited.rounds(4)
    audited.restart()
    findings = {name: " ".join(texts) for name, texts in audited.rounds().items()}
    assert findings.keys() == {"ledger.overdraft", "ledger.repeats", "ledger.balances"}
    assert "ann paid 0.001 tokens in the transaction third, which is 0.001 more" in findings["ledger.overdraft"]
    assert "the transaction gift (7 tokens, n0 to bob)" in findings["ledger.repeats"]
    assert "n4 holds 99999.999999999999999999 tokens, which is 0.000000000000000001 less" in findings["ledger.balances"]


@SHAPES
def test_a_corrected_balance_ends_its_finding(shape):
    """One answer that agrees is not enough."""
    audited = Audited(shape=shape)
    audited.rounds(16)
    audited.ledger._balances["n4"] += 12_345
    assert "ledger.balances" in audited.rounds(4)
    audited.ledger._balances["n4"] -= 12_345
    assert "ledger.balances" in audited.rounds()
    assert audited.rounds(10) == {}


def test_an_owner_can_leave_an_overdraft_behind():
    """It stays a finding until `rules_from_height` is above it."""
    audited = Audited(theft=Theft.OVERDRAFT, theft_tick=5, seed=3)
    assert audited.rounds(8).keys() == {"ledger.overdraft"}
    audited.restart(LedgerSettings(rules_from_height=audited.auditor.height))
    assert audited.auditor.damage == {}


def test_a_negative_amount_is_a_theft():
    """QECS v1.5 approves one."""
    audited = Audited(shape=Shape.ARRAY)
    audited.ledger._pay("pull", "n0", "n1", -5)
    assert "takes tokens from its receiver" in audited.rounds()["ledger.overdraft"][0]


def test_opening_balances_show_a_theft_from_before_the_audit():
    """Without them, the first balances are taken on trust."""
    audited = Audited(shape=Shape.PAGES, theft=Theft.MOVED, theft_tick=-5)
    assert audited.rounds(5) == {}

    def add_openings(path, wallets):
        for name, wallet in wallets.items() if path == "/wallets" else ():
            wallet["opening_balance"] = 100_000 if name.startswith("n") else 0

    audited.edit = add_openings
    audited.auditor = LedgerAuditor()
    assert audited.rounds(4).keys() == {"ledger.balances"}


def test_a_daemon_finds_a_theft_in_the_blocks_that_it_has_left_for_later(monkeypatch):
    """Its first pass computes the balances from genesis."""
    monkeypatch.setattr(history_reader, "PAGE_BLOCKS", 5)
    for theft, check in ((Theft.OVERDRAFT, "overdraft"), (Theft.REPETITION, "repeats"), (Theft.MOVED, "balances")):
        audited = Audited(newest_first=True, earlier_ticks=100, theft=theft, theft_tick=-90)
        assert audited.auditor.damage == {}
        assert audited.rounds(8).keys() == {f"ledger.{check}"}


def test_the_recheck_finds_a_repetition_of_an_id_that_a_restart_has_lost(monkeypatch):
    """Only the latest ids are stored."""
    monkeypatch.setattr(seen_ids, "STORED_MAX", 5)
    audited = Audited()
    audited.restart()
    audited.ledger._pay("t1", "n0", "n1", 10)
    assert "already executed in block 1" in audited.rounds()["ledger.repeats"][0]


@SHAPES
def test_the_stored_audit_does_not_grow_with_the_ledger(shape, monkeypatch):
    """Accounts that were used once are dropped."""
    monkeypatch.setattr(seen_ids, "STORED_MAX", 50)
    monkeypatch.setattr(account_book, "STORED_CHANGES", 50)
    monkeypatch.setattr(list_history, "TAIL_ENTRIES", 50)
    monkeypatch.setattr(list_history, "SEGMENT_ENTRIES", 200)
    audited = Audited(shape=shape)
    audited.rounds(4)
    sizes = []
    for count in (500, 1500):
        for number in range(count):
            audited.ledger._pay(f"in-{count}-{number}", "n0", f"once-{count}-{number}", 10)
            audited.ledger._pay(f"out-{count}-{number}", f"once-{count}-{number}", "n0", 10)
        assert audited.rounds(2) == {}
        sizes.append(len(audited.auditor.stored()))
    assert sizes[1] < 1.3 * sizes[0]


def test_a_list_says_what_it_cannot_show():
    """Its accounts pass, and no check of a chain is required."""
    audited = Audited(shape=Shape.ARRAY, amounts=Amounts.FLOATS)
    audited.rounds(4)
    chain = audited.result("ledger.chain")
    assert (chain.status, chain.required, "rewritten past" in chain.message) == (CheckStatus.SKIPPED, False, True)
    assert audited.result("ledger.balances").status is CheckStatus.PASSED


@pytest.mark.parametrize("pruning", [Pruning.LATER, Pruning.EMPTY, Pruning.GONE])
def test_the_audit_of_a_pruned_chain_says_where_it_starts(pruning):
    """That is the oldest block."""
    audited = Audited(earlier_ticks=200, pruning=pruning)
    oldest = audited.ledger._copy(60).entries - 1
    assert audited.auditor.audited.startswith(f"heights {oldest} to")
    assert (audited.auditor.gone_below, audited.result("ledger.chain").status) == (oldest, CheckStatus.PASSED)


def test_a_node_is_a_problem_only_if_it_stays_far_behind():
    """It is no damage even then, and a node that is out of service may be behind."""
    audited = Audited(node_lag=150, earlier_ticks=200)
    audited.rounds(5)
    assert (audited.lag(), "behind" in audited.result("ledger.fork").message) == ("", True)
    assert audited.rounds(10) == {}
    assert audited.lag().endswith("n2, n5")
    assert audited.lag(out_of_service={"n2", "n5"}) == ""


@pytest.mark.parametrize("behind", [-1, 1, 150])
def test_a_node_with_another_block_is_forked_at_any_height(behind):
    """One that is ahead is judged when the audit has got there."""
    audited = Audited(earlier_ticks=200)

    def fork(path, tips):
        if path == "/ledger/tips":
            tips["tips"].append({"height": tips["tips"][0]["height"] - behind, "hash": "ab" * 32})
            tips["tip_of"][3] = 1

    audited.edit = fork
    assert (audited.rounds(2).keys(), audited.auditor.forked) == ({"ledger.fork"}, ("n3",))


@SHAPES
@pytest.mark.parametrize("lags", [("history_lag", "tip_lag"), ("history_lag",), ("balance_lag",)])
def test_a_replica_that_is_stuck_is_a_problem_and_no_damage(shape, lags):
    """The problem ends when it has caught up."""
    audited = Audited(shape=shape, payments=2.0)
    audited.rounds(16)
    ledger = audited.ledger
    design = ledger.design
    for lag in range(10, 200, 10):
        ledger.design = replace(design, **dict.fromkeys(lags, lag))
        assert audited.rounds() == {}
    assert audited.lag()
    ledger.design = design
    assert (audited.rounds(4), audited.lag(), audited.auditor.replacement) == ({}, "", None)


@pytest.mark.parametrize("garbage", [{}, {"amount": "much", "header": 3}, {"header": {"height": "1"}}])
def test_a_malformed_block_is_no_damage(garbage):
    """The round has no result, and the next one goes on."""
    audited = Audited()

    def spoil(path, values):
        if path == "/ledger/blocks":
            values["blocks"][-1] = garbage

    audited.edit = spoil
    with pytest.raises(PlantUnavailableError):
        audited.rounds()
    audited.edit = lambda _path, _values: None
    assert audited.rounds(5) == {}


@pytest.mark.parametrize("garbage", [{}, 3, {"amount": "much", "header": 3}])
def test_a_malformed_entry_is_no_damage(garbage):
    """The audit does not pass while it stands, and follows the entry once it can be read."""
    audited = Audited(shape=Shape.PAGES, payments=4.0)

    def spoil(path, values):
        if path == "/transactions" and values["first"] + len(values["transactions"]) == values["total"]:
            values["transactions"][-1] = garbage

    audited.edit = spoil
    assert (audited.rounds(), audited.result("ledger.entries").status) == ({}, CheckStatus.INCONCLUSIVE)
    audited.edit = lambda _path, _values: None
    assert (audited.rounds(5), audited.result("ledger.entries").status) == ({}, CheckStatus.PASSED)


def test_a_wrong_block_that_no_second_answer_has_is_no_damage():
    """Damage takes a confirmed contradiction."""
    audited = Audited()

    def spoil_once(path, values):
        if path == "/ledger/blocks":
            values["blocks"][-1]["header"]["supply"] += 1
            audited.edit = lambda _path, _values: None

    audited.edit = spoil_once
    with pytest.raises(PlantUnavailableError, match="two different answers"):
        audited.rounds()
    assert audited.rounds(5) == {}


def test_the_recheck_uses_the_time_that_it_is_given():
    """With enough of it, one round is a whole pass."""
    audited = Audited(earlier_ticks=600)
    audited.ledger._entries[500]["body"]["entry"] += " "
    assert audited.rounds() == {}
    assert audited.auditor.rechecked_height < chain_history.RECHECK_BLOCKS
    assert audited.rounds(recheck_s=60.0).keys() == {"ledger.roots"}


def test_bodies_are_rechecked_while_the_pass_is_still_among_bare_headers():
    """They would be pruned before it got there."""
    audited = Audited(earlier_ticks=1000, pruning=Pruning.BODIES, kept_ticks=100)
    audited.ledger._entries[-20]["body"]["entry"] += " "
    assert audited.rounds(3).keys() == {"ledger.roots"}


def test_a_run_audits_the_accounts_that_a_daemon_has_left_for_later(monkeypatch):
    """It takes over the daemon's audit, which has only the newest blocks."""
    monkeypatch.setattr(history_reader, "PAGE_BLOCKS", 5)
    audited = Audited(newest_first=True, earlier_ticks=100, theft=Theft.OVERDRAFT, theft_tick=-90)
    assert audited.auditor.damage == {}
    audited.restart()
    list(audited.auditor.audit_all(audited.plant, 0.0))
    assert (audited.auditor.damage.keys(), len(audited.auditor.unaudited)) == ({"ledger.overdraft"}, 0)
