"""Ordinary ledgers pass their audit, and no theft from one is ever forgotten."""

from decimal import Decimal

import pytest
from hypothesis import given, settings, strategies as st
from ordinary_ledger import CREDIT, RULES, THEFTS, OrdinaryLedger, Watched

from controller.cluster.ledger import list_history
from controller.cluster.plants import wallet_reader
from controller.config.ledger_settings import LedgerSettings
from metrics.errors import PlantRefusedError
from state.exit_codes import TAKEN_ON_TRUST, CheckStatus

SEEDS = st.integers(0, 2**32)
PAYMENT = {"id": "extra", "sender": "owner0", "receiver": "owner1", "amount": 10, "asset": "EUR"}


@pytest.fixture(autouse=True, scope="module")
def short_tail():
    """A few minutes of a ledger then have sealed segments too."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(list_history, "TAIL_ENTRIES", 100)
        patch.setattr(list_history, "SEGMENT_ENTRIES", 50)
        yield


def watched(rules=RULES, **design):
    """A ledger with one client and no lag, whose first balances are known."""
    plain = {"owners": 10, "per_tick": 1, "clients": 1, "balance_lag": 0, "earlier_ticks": 300, "has_one_price": False}
    watch = Watched(OrdinaryLedger(1, **plain | {"has_pages": True, "states_openings": True} | design), rules)
    assert watch.rounds(4) == {}
    return watch


def words(findings):
    return set(" ".join(findings.values()).replace(",", " ").split())


@pytest.mark.proof
@given(seed=SEEDS, restart=st.integers(0, 19))
@settings(max_examples=25, deadline=None)
def test_an_honest_history_always_passes(seed, restart):
    """No round has a finding, a lag, or a required check without a result."""
    watch = Watched(OrdinaryLedger(seed, earlier_ticks=100))
    for number in range(20):
        assert (watch.run_again() if number == restart else watch.rounds()) == {}
        results = [*watch.auditor.results, *watch.auditor.lag(watch.ledger.tick)]
        assert [result for result in results if result.required and result.status is not CheckStatus.PASSED] == []


@pytest.mark.proof
@given(
    seed=SEEDS,
    theft=st.sampled_from(THEFTS),
    is_between_runs=st.booleans(),
    events=st.lists(st.sampled_from(("wait", "run again", "delete", "empty")), max_size=4),
)
@settings(max_examples=30, deadline=None)
def test_a_theft_is_found_and_stays_found(seed, theft, is_between_runs, events):
    """Neither time, nor a restart, nor the deletion of entries ends its finding."""
    watch = Watched(OrdinaryLedger(seed, earlier_ticks=100))
    ledger = watch.ledger
    assert watch.rounds(15) == {}
    culprits = set(ledger.steal(theft))
    if is_between_runs:
        watch.run_again()
    assert any(culprits & words(watch.rounds()) for _ in range(12))
    for event in events:
        if event == "delete":
            ledger.entries[:] = [entry for entry in ledger.entries[1:] if entry["id"] != "stolen"]
        elif event == "empty":
            watch.ledger = ledger = OrdinaryLedger(seed + 1, earlier_ticks=0)
            watch.plant._ledger = ledger
        assert culprits & words(watch.run_again() if event == "run again" else watch.rounds(8))


@pytest.mark.parametrize("theft", [theft for theft in THEFTS if theft != "skimmed"])
def test_an_accepted_theft_hides_no_second_one(theft):
    """That holds although no round lies between the acceptance and the next theft."""
    watch = watched()
    watch.ledger.steal(theft)
    assert watch.rounds(6)
    watch.accept()
    assert watch.run_again() == watch.rounds(6) == {}
    assert "what ann accepted" in watch.result("ledger.balances").evidence[TAKEN_ON_TRUST][-1]
    watch.ledger.balances["owner3", "EUR"] += 50_000
    watch.rounds(4)
    watch.accept()
    watch.ledger.balances["owner3", "EUR"] += 70_000
    watch.run_again()
    assert "owner3 (EUR)" in watch.rounds(4)["ledger.balances"]


@pytest.mark.parametrize("has_pages", [True, False])
@pytest.mark.parametrize("position", [0, 70, -60, -1])
@pytest.mark.parametrize("change", ["deleted", "edited"])
def test_a_changed_history_fails_until_it_is_restored(has_pages, position, change):
    """That needs no wrong balance, and no new entry."""
    watch = watched(has_pages=has_pages)
    ledger = watch.ledger
    ledger.per_tick = 0
    ledger._pending.clear()
    ledger.execute(PAYMENT)
    watch.rounds()
    original = list(ledger.entries)
    position = next(at for at in range(position % len(original), len(original)) if "status" not in original[at])
    if change == "deleted":
        del ledger.entries[position]
    else:
        ledger.entries[position] = original[position] | {"id": "edited"}
    watch.run_again()
    assert watch.rounds(4).keys() == watch.run_again().keys() == {"ledger.history"}
    ledger.entries = original
    assert watch.rounds() == {}


def test_a_server_that_starts_empty_needs_one_acceptance():
    """The new ledger then has no result until it has a transaction."""
    watch = watched()
    watch.ledger = watch.plant._ledger = OrdinaryLedger(2, earlier_ticks=0, per_tick=0)
    watch.run_again()
    assert watch.rounds(4).keys() == {"ledger.history"}
    watch.accept()
    assert watch.run_again() == {}
    assert (watch.result("ledger.overdraft").status, watch.result("ledger.overdraft").required) == (
        "inconclusive",
        True,
    )
    watch.ledger.execute(PAYMENT)
    assert (watch.rounds(5), watch.result("ledger.overdraft").status) == ({}, "passed")


def test_pruning_ends_no_finding():
    """IACE must learn the balances anew after entries that it has missed, so only an operator can end it."""
    watch = watched()
    ledger = watch.ledger
    ledger.balances["owner3", "EUR"] += 50_000
    assert "owner3" in watch.rounds(4)["ledger.balances"]
    for _ in range(50):
        ledger.step()
    oldest = len(ledger.entries)
    answer = ledger.answer
    ledger.answer = lambda path, query: answer(path, query and query | {"from": max(query["from"], oldest)})
    ledger._pending.clear()
    assert "owner3" in watch.rounds(20)["ledger.balances"]
    assert f"the history before entry {oldest}" in watch.result("ledger.balances").evidence[TAKEN_ON_TRUST]


@pytest.mark.parametrize("odd", [{"amount": "much"}, {"status": "ON_HOLD"}, {"amount": None}, {"id": None}])
def test_an_odd_entry_casts_doubt_only_on_its_own_accounts(odd):
    """They are named, others are still judged, and an acceptance lets the audit pass again."""
    watch = watched()
    ledger = watch.ledger
    ledger.execute(dict(PAYMENT))
    ledger.entries[-1] |= odd
    assert watch.rounds(6) == {}
    assert watch.result("ledger.entries").status is CheckStatus.INCONCLUSIVE
    assert "does not judge owner0, owner1" in watch.result("ledger.entries").message
    ledger.balances["owner5", "EUR"] += 50_000
    assert words(watch.rounds(4)) & {"owner0", "owner1", "owner5"} == {"owner5"}
    watch.accept()
    assert (watch.rounds(8), watch.result("ledger.entries").status) == ({}, CheckStatus.PASSED)
    ledger.balances["owner0", "EUR"] += 50_000
    assert "owner0" in watch.rounds(4)["ledger.balances"]


def test_skimming_from_a_ledger_at_rest_names_its_accounts():
    """A stuck replica would look the same, so it is no damage, and no pass."""
    watch = watched()
    watch.ledger.per_tick = 0
    watch.ledger._pending.clear()
    watch.rounds(3)
    watch.ledger.skimmed = ("owner2", "EUR")
    assert watch.rounds(15) == {}
    balances = watch.result("ledger.balances")
    (lag,) = watch.auditor.lag(watch.ledger.tick)
    assert (balances.status, balances.required, lag.status) == (CheckStatus.INCONCLUSIVE, True, CheckStatus.FAILED)
    assert all("owner2 (EUR)" in text and "skimmer (EUR)" in text for text in (balances.message, lag.message))


@pytest.mark.parametrize(
    ("entry", "checks"),
    [
        (PAYMENT | {"credited": 11}, {"ledger.supply"}),
        (PAYMENT | {"sender": None, "receiver": "mint", "credited": 11}, {"ledger.supply"}),
        (PAYMENT | {"sender": None, "receiver": "mint", "amount": 1_000_001}, {"ledger.emission"}),
        (PAYMENT | {"sender": "tab/x", "amount": CREDIT}, set()),
        (PAYMENT | {"sender": "tab/x", "amount": CREDIT + Decimal("0.01")}, {"ledger.overdraft"}),
        (PAYMENT | {"receiver": None}, set()),
        (PAYMENT | {"asset": "SILVER"}, {"ledger.overdraft"}),
        ({"id": 0, "postings": [{"account": "owner0", "asset": "EUR", "amount": -5}]}, {"ledger.supply"}),
        (
            {
                "id": 0,
                "postings": [
                    {"account": "owner0", "asset": "EUR", "amount": -5},
                    {"account": "owner0", "asset": "GOLD", "amount": 5},
                ],
            },
            {"ledger.supply"},
        ),
    ],
)
def test_each_entry_must_balance_within_the_rules(entry, checks):
    """Each asset counts by itself."""
    watch = watched(earlier_ticks=10)
    watch.ledger.execute(entry)
    assert watch.rounds(5).keys() == checks


def test_a_transaction_is_reversed_only_once():
    """The reversal may have the id of the original."""
    watch = watched(earlier_ticks=10)
    reversal = PAYMENT | {"amount": -10, "reverses": "extra"}
    watch.ledger.execute(PAYMENT)
    watch.ledger.execute(reversal)
    assert watch.rounds() == {}
    watch.ledger.execute(reversal | {"id": "again"})
    assert watch.rounds().keys() == {"ledger.repeats"}


def test_findings_follow_the_rules_of_the_next_run():
    """Declared credit ends an overdraft, and a limit applies to all that was minted."""
    watch = watched(LedgerSettings(), per_tick=0)
    watch.ledger.execute(PAYMENT | {"sender": "tab/x"})
    watch.ledger.execute(PAYMENT | {"id": "minted", "sender": None})
    assert watch.rounds().keys() == {"ledger.overdraft"}
    assert "the minting of 10 EUR" in watch.result("ledger.balances").evidence[TAKEN_ON_TRUST][-1]
    watch.rules = LedgerSettings(credit_limits={"tab/*:EUR": "unlimited"}, mint_limits={"owner*": 9})
    assert watch.run_again().keys() == {"ledger.emission"}


def test_a_ledger_beyond_the_limit_is_refused(monkeypatch):
    """The message has the route, the size and the limit."""
    monkeypatch.setattr(wallet_reader, "BALANCES_MAX", 15)
    with pytest.raises(PlantRefusedError, match="GET /wallets: it has 20 balances, and IACE audits at most 15"):
        Watched(OrdinaryLedger(1, owners=10, earlier_ticks=0))


def test_a_corrected_entry_from_before_the_audit_is_no_theft():
    """The balances of its accounts were not taken on trust meanwhile."""
    ledger = OrdinaryLedger(1, earlier_ticks=0, per_tick=0, states_openings=False, balance_lag=0)
    ledger.execute(dict(PAYMENT))
    ledger.entries[0]["amount"] = "ten"
    watch = Watched(ledger)
    assert watch.rounds(5) == {}
    ledger.entries[0]["amount"] = 10
    assert (watch.rounds(6), watch.result("ledger.entries").status) == ({}, CheckStatus.PASSED)
