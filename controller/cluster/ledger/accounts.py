"""Audits the accounts of a ledger for overdrafts, repeated transactions, and balances that differ from the history."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Self

from controller.cluster.ledger.account_book import CONFIRM_S, AccountBook, Moment
from controller.cluster.ledger.amounts import UNIT, is_rounded, named, printed, units
from controller.cluster.ledger.chain_audit import FINDINGS_MAX, Entry, Transfer
from controller.cluster.ledger.seen_ids import SeenIds
from controller.cluster.ledger.snapshots import SnapshotCheck
from controller.runtime.plant import LedgerState, Plant, Wallet
from metrics.errors import PlantRefusedError

OVERDRAFT = "ledger.overdraft"
REPEATS = "ledger.repeats"
BALANCES = "ledger.balances"
SUPPLY = "ledger.supply"
ACCOUNT_CHECKS = (OVERDRAFT, REPEATS, BALANCES)
ACCOUNTS_PER_ROUND = 200  # at a ledger that answers for one account at a time

# Sums are compared like accounts, since they too may come from another moment than the history.
_STATED_SUPPLY = "the ledger says that it"
_ALL_BALANCES = "the sum of all accounts"


class AccountAudit:
    """The audit of all accounts of one history.

    Args:
        is_chain: False for a list of transactions, which has no genesis block with the opening balances.
        first_height: overdrafts and repetitions below it do not count.

    Attributes:
        book: the accounts.
        executed: the check, the height and the text of each forbidden transaction. No later entry undoes these.
        columns: the accounts to which the lists in genesis and tick blocks belong; empty if they are unknown.
        followed_from: the height from which the book has every entry.
        has_wallets: whether the ledger reports all balances in one answer; the caller sets it.
        compared: how many balances the latest comparison has read.
        no_balances: why it could not use them; "" if it could.
    """

    def __init__(self, *, is_chain: bool, first_height: int = 0) -> None:
        self.book = AccountBook(is_complete=False, may_round=not is_chain)
        self.columns: list[str] = []
        self.followed_from = 0
        self.has_wallets = False
        self.compared = 0
        self.no_balances = ""
        self._is_chain = is_chain
        self._first_height = first_height
        self._sums = AccountBook(is_complete=True)
        self._snapshots = SnapshotCheck(AccountBook(is_complete=False, may_round=not is_chain))
        self._ids = SeenIds()
        self.executed: list[tuple[str, int, str]] = []
        self._older = AccountBook(is_complete=False)  # follows a recheck from genesis while `book` lacks the start
        self._unread: list[str] = []  # in this turn through all accounts
        self._first_listed_s: float | None = None

    @property
    def is_catching_up(self) -> bool:
        """Whether the recheck is computing the balances from genesis, and must go on until it reaches the book."""
        return self._older.is_complete and self.followed_from > 0

    @property
    def entry_name(self) -> str:
        """What the ledger consists of."""
        return "block" if self._is_chain else "entry"

    def findings(self) -> dict[str, list[str]]:
        """What is wrong, by the name of the check."""
        balances = [f"the account {named(name)} {text}" for name, text in self.book.differences.items()]
        sums = [f"{name} {text}" for name, text in self._sums.differences.items()]
        findings = {OVERDRAFT: [], REPEATS: [], BALANCES: balances or self._snapshots.findings(), SUPPLY: sums}
        for check, _, text in self.executed:
            findings[check].append(text)
        return {name: texts[:FINDINGS_MAX] for name, texts in findings.items() if texts}

    def waits_since_s(self) -> float:
        """When the oldest balance that is not judged yet was reported; infinite without one."""
        return min(book.waits_since_s() for book in (self.book, self._sums, self._snapshots.sums))

    def lag(self, now_s: float, patience_s: float) -> str:
        """Why the balances and the history are too far apart in time; "" if they are not."""
        since_s = self.book.unmoved_since_s
        if since_s is not None and now_s - since_s > patience_s:
            return f"balances keep changing, but the history stays at {self.entry_name} {self.book.height:,}"
        if self.book.outdated:
            return f"the ledger reports a balance that {named(min(self.book.outdated))} held only minutes ago"
        return ""

    def name_columns(self, genesis_body: Mapping[str, Any] | None) -> None:
        """Take the names of the accounts from the genesis block, if it has them."""
        names = (genesis_body or {}).get("accounts")
        if isinstance(names, list) and all(isinstance(name, str) for name in names):
            self.columns = names

    def add(self, height: int, entry: Entry, supply: int | None) -> None:
        """Follow an entry, unless it was added before. `supply` is that after it, if the ledger states one."""
        self._check_id(height, entry)
        if height <= self.book.height:
            return
        if not self._can_follow(entry):
            entry = None
        if height > self.book.height + 1 or entry is None:
            self.forget()
            self.followed_from = height + 1 if entry is None else height
        changes = self._apply(self.book, height, entry)
        if self.has_wallets:
            self._snapshots.apply(height, changes)
        elif self._snapshots.sums.accounts:  # it would miss this entry
            self._snapshots.sums.forget()
        if supply is not None:
            stated = self._sums.accounts.get(_STATED_SUPPLY)
            change = supply * UNIT - (stated.net if stated else 0)
            self._sums.apply(height, [(_STATED_SUPPLY, change), (_ALL_BALANCES, change)] if change else ())

    def add_old(self, height: int, entry: Entry) -> None:
        """Check an entry of the recheck. One from genesis supplies the openings that the book lacks."""
        self._check_id(height, entry)
        if not self.followed_from or not self._is_chain:
            return
        if height == 0:
            self._older = AccountBook(is_complete=False)
        elif not self._older.is_complete or height <= self._older.height:
            return
        if height > self._older.height + 1 or not self._can_follow(entry):
            self._older.forget()
            return
        self._apply(self._older, height, entry)
        if self._older.is_complete and height == self.book.height:
            self._older.differences = self.book.differences
            self.book = self._older
            self.followed_from = 0
            self._older = AccountBook(is_complete=False)

    def forget(self) -> None:
        """Learn all openings anew, because an entry is missing or cannot be trusted."""
        self.book.forget()
        self.followed_from = self.book.height + 1
        self._first_listed_s = None
        self._snapshots.sums.forget()

    def retract(self, executed_before: int) -> None:
        """Keep only so many of `executed`, because the ledger has not repeated the answer that showed more."""
        del self.executed[executed_before:]
        self._ids = SeenIds()
        self._older.forget()
        self.forget()

    def compare(self, plant: Plant, state: LedgerState, moment: Moment) -> Iterator[None]:
        """Compare the reported balances and sums with the history; yields before each request."""
        if self._is_chain:
            sums = {_STATED_SUPPLY: units(state.supply), _ALL_BALANCES: units(state.balances_total)}
            self._sums.compare(sums, moment)
        if state.wallets is not None:
            self._compare_wallets(state.wallets, moment)
        else:
            yield from self._compare_next(plant, state, moment)
        self._note_overdrafts(self.book)

    def as_plain(self) -> dict[str, Any]:
        """The audit as JSON values."""
        return {
            "is_chain": self._is_chain,
            "columns": self.columns,
            "followed_from": self.followed_from,
            "executed": self.executed,
            "ids": self._ids.as_plain(),
            "book": self.book.as_plain(),
            "sums": self._sums.as_plain(),
            "snapshots": self._snapshots.sums.as_plain(),
            "older": self._older.as_plain(),
        }

    @classmethod
    def from_plain(cls, values: Mapping[str, Any], first_height: int) -> Self:
        """The audit that `as_plain` has returned, without the findings below `first_height`."""
        audit = cls(is_chain=values["is_chain"], first_height=first_height)
        audit.columns = values["columns"]
        audit.followed_from = values["followed_from"]
        audit.executed = [(name, height, text) for name, height, text in values["executed"] if height >= first_height]
        audit._ids = SeenIds(values["ids"])
        audit.book = AccountBook.from_plain(values["book"])
        audit._sums = AccountBook.from_plain(values["sums"])
        audit._snapshots = SnapshotCheck(AccountBook.from_plain(values["snapshots"]))
        audit._older = AccountBook.from_plain(values["older"])
        return audit

    def _can_follow(self, entry: Entry) -> bool:
        return len(entry) == len(self.columns) if isinstance(entry, list) else entry is not None

    def _apply(self, book: AccountBook, height: int, entry: Entry) -> Sequence[tuple[str, int]]:
        """Add an entry to a book, and return its changes."""
        book.height = height
        if entry is None:
            return ()
        if isinstance(entry, Transfer):
            changes = [(name, units(change)) for name, change in entry.changes]
            if entry.unassigned:
                book.unassigned += units(entry.unassigned)
            book.apply(height, changes, entry.id)
        elif height == 0:
            changes = []
            book.is_complete = True
            for name, balance in zip(self.columns, entry, strict=True):
                book.open(name, balance * UNIT)
        else:
            changes = [(name, gain * UNIT) for name, gain in zip(self.columns, entry, strict=True) if gain]
            book.apply(height, changes, "")
        if book.overdrafts:
            self._note_overdrafts(book)
        return changes

    def _check_id(self, height: int, entry: Entry) -> None:
        if not isinstance(entry, Transfer) or not entry.changes:
            return
        if entry.amount < 0:
            self._find(OVERDRAFT, height, f"{_described(entry)} takes tokens from its receiver")
        if (other_height := self._ids.add(entry.id, height)) is not None:
            text = f"{_described(entry)} was already executed in {self.entry_name} {min(height, other_height)}"
            self._find(REPEATS, max(height, other_height), text)

    def _note_overdrafts(self, book: AccountBook) -> None:
        for overdraft in book.overdrafts:
            payment = f"the transaction {named(overdraft.transaction)}" if overdraft.transaction else "this tick"
            text = (
                f"the account {named(overdraft.account)} paid {printed(overdraft.amount)} tokens in "
                f"{payment}, which is {printed(overdraft.missing)} more than it held"
            )
            self._find(OVERDRAFT, overdraft.height, text)
        book.overdrafts.clear()

    def _find(self, check: str, height: int, text: str) -> None:
        heights = [earlier for name, earlier, _ in self.executed if name == check]
        if height >= self._first_height and height not in heights and len(heights) < FINDINGS_MAX:
            self.executed.append((check, height, f"{self.entry_name} {height}: {text}"))

    def _compare_wallets(self, wallets: Mapping[str, Wallet], moment: Moment) -> None:
        """Compare the balances of all accounts, which are from one moment."""
        book = self.book
        balances = dict.fromkeys(book.accounts, 0)
        for name, wallet in wallets.items():
            balances[name] = units(wallet.balance)
            is_unknown = name not in book.accounts or book.accounts[name].openings is None
            if wallet.opening is not None and is_unknown and not book.is_complete and not self.followed_from:
                book.open(name, units(wallet.opening))

        def may_be_float(name: str) -> bool:
            return name not in wallets or is_rounded(wallets[name].balance)

        book.compare(balances, moment, may_be_float)
        self.compared = len(balances)
        # The first answers may lag, and so lack an account. One that appears later has started empty.
        if self._first_listed_s is None:
            self._first_listed_s = moment.now_s
        book.is_complete |= moment.now_s - self._first_listed_s >= CONFIRM_S
        if not book.unassigned:
            self._snapshots.compare(book, balances, moment, may_be_float)

    def _compare_next(self, plant: Plant, state: LedgerState, moment: Moment) -> Iterator[None]:
        """Read the accounts that are in doubt, and the next of the others."""
        book = self.book
        if not self._unread:
            self._unread = list(dict.fromkeys([*state.node_tips, *book.accounts]))
        doubtful = sorted(book.waiting | book.differences.keys())[:ACCOUNTS_PER_ROUND]
        names = dict.fromkeys([*doubtful, *self._unread[:ACCOUNTS_PER_ROUND]])
        balances = {}
        for name in names:
            yield
            with suppress(PlantRefusedError):  # a ledger may refuse the name of a node that has left
                balances[name] = units(plant.balance(name))
        del self._unread[:ACCOUNTS_PER_ROUND]
        self.compared = len(balances)
        of_nodes = [balance for name, balance in balances.items() if name in state.node_tips]
        self.no_balances = ""
        if len(of_nodes) >= min(len(state.node_tips), ACCOUNTS_PER_ROUND) and state.nodes_total and not any(of_nodes):
            self.no_balances = "GET /ledger/accounts shows no tokens at any node, although GET /ledger/tips does"
        elif not balances:
            self.no_balances = "GET /ledger/accounts shows no account"
        else:
            book.compare(balances, moment)


def _described(transfer: Transfer) -> str:
    amount = printed(units(transfer.amount))
    accounts = " to ".join(named(name) for name, _ in transfer.changes)
    return f"the transaction {named(transfer.id)} ({amount} tokens, {accounts})"
