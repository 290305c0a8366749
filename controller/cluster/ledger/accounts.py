"""Audits the accounts of a ledger: it follows them through the entries, and compares them with their balances."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from controller.cluster.ledger.account_book import AccountBook
from controller.cluster.ledger.amounts import UNIT, account_named, units
from controller.cluster.ledger.chain_audit import FINDINGS_MAX, Entry, Transfer
from controller.cluster.ledger.readings import Moment
from controller.cluster.ledger.snapshots import SnapshotCheck
from controller.cluster.ledger.transaction_rules import OVERDRAFT, REPEATS, SUPPLY, TransactionRules
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.ledger_values import MAIN_ASSET, ListedEntry, Posting, Wallets, account_key, split_key
from controller.runtime.plant import LedgerState, Plant
from controller.runtime.suggestions import joined
from metrics.errors import PlantRefusedError

BALANCES = "ledger.balances"
ACCOUNT_CHECKS = (OVERDRAFT, REPEATS, BALANCES)
ACCOUNTS_PER_ROUND = 200  # at a ledger that answers for one account at a time
_ACCOUNTS_NAMED = 3

# Sums are compared like accounts, since they too may come from another moment than the history.
_STATED_SUPPLY = "the ledger says that it"
_ALL_BALANCES = "the sum of all accounts"


class AccountAudit:
    """The audit of all accounts of one history.

    Args:
        rules: the owner's.
        is_chain: False for a list of transactions, which has no genesis block with the opening balances.

    Attributes:
        book: the accounts.
        transactions: judges each entry.
        columns: the accounts to which the lists in genesis and tick blocks belong; empty if they are unknown.
        followed_from: the height from which the book has every entry.
        has_entries: whether it has followed anything but a genesis block.
        has_wallets: whether the ledger reports all balances in one answer; the caller sets it.
        has_static_wallets: whether these never follow the entries, and so only are the opening balances.
        unjudged: the accounts that an unreadable entry names; the caller sets them.
        compared: how many balances the latest comparison has read.
        no_balances: why it could not use them; "" if it could.
    """

    def __init__(self, rules: LedgerSettings, *, is_chain: bool) -> None:
        self._is_chain = is_chain
        self.transactions = TransactionRules(rules, self.entry_name)
        self.book = self._new_book()
        self.columns: list[str] = []
        self.followed_from = 0
        self.has_entries = False
        self.has_wallets = False
        self.has_static_wallets = False
        self.unjudged: Collection[str] = ()
        self.compared = 0
        self.no_balances = ""
        self._sums = AccountBook(is_complete=True)
        self._snapshots = SnapshotCheck(is_list=not is_chain)
        self._older = self._new_book()  # follows a recheck from genesis while `book` lacks the start
        self._unread: list[str] = []  # in this turn through all accounts
        self._reported: dict[str, int] = {}  # the latest wallets
        self._replaced: dict[str, int] | None = None  # where those of the latest comparison differ; None before it
        # A ledger with one balance for each account may still name a currency in its transactions.
        self._has_assets = False
        self._static_assets: set[str] = set()  # those that static wallets show
        self._unknown_assets: set[str] = set()  # those that they do not, and that were paid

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
        findings = self.transactions.findings()
        differences = islice(self.book.differences.items(), FINDINGS_MAX)
        balances = [f"the account {account_named(name)} {text}" for name, text in differences]
        findings[BALANCES] = balances or self._snapshots.findings()
        findings.setdefault(SUPPLY, []).extend(f"{name} {text}" for name, text in self._sums.differences.items())
        return {name: texts for name, texts in findings.items() if texts}

    def trusted(self) -> Iterator[str]:
        """What the audit could not check, and has taken as right."""
        if self.has_static_wallets:
            yield "the wallets as opening balances"
        elif self.book.trusted:
            yield f"the first balances that IACE saw of {self.book.trusted:,} accounts"
        if self.followed_from and not self.is_catching_up:
            yield f"the history before {self.entry_name} {self.followed_from:,}"
        if self._unknown_assets:
            yield f"the payments in {', '.join(sorted(self._unknown_assets))}, which no wallet shows"
        if mints := self.transactions.unlimited_mints():
            yield mints

    def waits_since_s(self) -> float:
        """When the oldest balance that is not judged yet was reported; infinite without one."""
        return min(book.waits_since_s() for book in self._books())

    def is_settling(self) -> bool:
        """Whether the next balances may end a finding, or make the first ones exact."""
        return self.book.is_learning() or any(book.is_recovering() for book in self._books())

    def unexplained(self) -> str:
        """Name the accounts whose latest balances the history does not give; "" without any."""
        book = self.book
        latest = {name: doubt.readings[-1].balance for name, doubt in book.doubts.items()}
        if self.has_wallets:
            latest = {name: self._reported.get(name, 0) for name in book.unsettled()}
        texts = {name: book.describe(name, balance) for name, balance in latest.items() if self._is_judged(name)}
        return joined(
            [f"{account_named(name)} {texts[name]}" for name in sorted(texts) if texts[name]], _ACCOUNTS_NAMED
        )

    def lag(self, now_s: float, patience_s: float) -> str:
        """Why the balances and the history are too far apart in time; "" if they are not."""
        since_s = self.book.unmoved_since_s
        if since_s is not None and now_s - since_s > patience_s:
            return (
                f"balances keep changing while the history stays at {self.entry_name} {self.book.height:,}, so either "
                f"its replica is stuck, or tokens are being stolen: {self.unexplained()}"
            )
        if self.book.outdated:
            return f"the ledger reports a balance that {account_named(min(self.book.outdated))} held only minutes ago"
        return ""

    def name_columns(self, genesis_body: Mapping[str, Any] | None) -> None:
        """Take the names of the accounts from the genesis block, if it has them."""
        names = (genesis_body or {}).get("accounts")
        if isinstance(names, list) and all(isinstance(name, str) for name in names):
            self.columns = names

    def add(self, height: int, entry: Entry, supply: int | None) -> None:
        """Follow a block, unless it was added before. `supply` is that after it, if the ledger states one."""
        self._check_transfer(height, entry)
        if height <= self.book.height:
            return
        if not self._can_follow(entry):
            entry = None
        if height > self.book.height + 1 or entry is None:
            self.forget(height + 1 if entry is None else height)
        self.has_entries |= height > 0
        changes = self._apply(self.book, height, entry)
        if self.has_wallets:
            self._snapshots.apply(height, changes)
        elif self._snapshots.sums.accounts:  # it would miss this entry
            self._snapshots.forget()
        if supply is not None:
            stated = self._sums.accounts.get(_STATED_SUPPLY)
            change = supply * UNIT - (stated.net if stated else 0)
            self._sums.apply(height, [(_STATED_SUPPLY, change), (_ALL_BALANCES, change)] if change else ())

    def add_old(self, height: int, entry: Entry) -> None:
        """Check a block of the recheck. One from genesis supplies the openings that the book lacks."""
        self._check_transfer(height, entry)
        if not self.followed_from:
            return
        if height == 0:
            self._older = self._new_book()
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
            self._replaced = None
            self._older = self._new_book()

    def check_listed(self, position: int, entry: ListedEntry) -> None:
        """Judge a new entry of a list by itself."""
        self.has_entries |= bool(entry.postings)
        self.transactions.check_id(position, entry)
        self.transactions.check_amount(position, entry)
        self.transactions.check_postings(position, entry)

    def post(self, position: int, postings: Sequence[Posting], transaction: str | None) -> None:
        """Follow the postings of an entry of a list. An account may pay with what it gets in the same entry."""
        changes: dict[str, int] = {}
        for account, asset, amount in postings:
            self._has_assets |= asset == MAIN_ASSET
            if self.has_static_wallets and asset not in self._static_assets:
                self._unknown_assets.add(asset)
            elif account is not None:
                key = account_key(account, asset) if self._has_assets else account
                changes[key] = changes.get(key, 0) + amount
        height = max(self.book.height, position)
        judged = {key: amount for key, amount in changes.items() if self._is_judged(key)} if self.unjudged else changes
        self.book.apply(height, judged.items(), transaction or "without an id")
        if judged is not changes:
            self.book.apply(height, changes.items() - judged.items())
        self._snapshots.apply(height, changes.items())
        self.transactions.note_overdrafts(self.book.overdrafts)

    def reach(self, position: int) -> None:
        """Note that a list was followed up to here, although its last entries may have moved nothing."""
        self.book.height = self._snapshots.sums.height = max(self.book.height, position)

    def forget(self, followed_from: int) -> None:
        """Learn all openings anew, because the entries before this one are missing or cannot be trusted."""
        self.book.forget()
        self.followed_from = followed_from
        self._replaced = None
        self._snapshots.forget()

    def rewind(self) -> None:
        """Follow a chain from its start again. The findings remain until its balances agree."""
        differences = self.book.differences
        self.forget(0)
        self.book = self._new_book()
        self.book.differences = differences
        self._older = self._new_book()
        self._sums = AccountBook(is_complete=True)

    def drop_readings(self) -> None:
        """Judge none of the balances so far, because they may belong to another history."""
        for book in self._books():
            book.drop_readings()
        self._replaced = None

    def retract(self, executed_before: int) -> None:
        """Keep only so many forbidden transactions, because the ledger has not repeated the answer that showed more."""
        self.transactions.retract(executed_before)
        self._older.forget()
        self.forget(self.book.height + 1)

    def accept(self) -> None:
        """End all findings, and take the balances of the `unjudged` accounts on trust."""
        self.transactions.accept()
        self._snapshots.accept(self.book)
        self.book.accept_differences()
        self._sums.accept_differences()
        if self.unjudged:
            keys = {*self.unjudged, *self.book.accounts, *self._reported}
            for key in keys:
                if not self._is_judged(key):
                    self.book.relearn(key)
        self.unjudged = ()

    def take_wallets(self, wallets: Wallets, *, are_static: bool) -> None:
        """Take in the balances of all accounts. Call it before the new entries are followed, and `compare` after."""
        book = self.book
        if self._replaced is None:
            self._reported = wallets.balances
        else:  # few of many have changed, and only these are compared
            self._note_changes(wallets.balances, self._replaced)
        self._has_assets |= wallets.names_assets
        self.has_static_wallets = are_static
        if are_static:
            self._static_assets = {MAIN_ASSET, *(split_key(key)[1] for key in wallets.balances)}
        if book.is_complete or self.followed_from or self._is_chain:
            return
        for name, opening in (wallets.balances if are_static else wallets.openings).items():
            if name not in book.accounts or book.accounts[name].openings is None:
                book.open(name, opening)
        if are_static:
            book.is_complete = True

    def may_have_moved(self, accounts: Iterable[str]) -> set[str]:
        """Those of these accounts whose reported balances have changed, or are not explained yet."""
        if self._replaced is None:
            return set(accounts)
        return {split_key(key)[0] for key in (*self._replaced, *self.book.doubts)}.intersection(accounts)

    def compare(self, plant: Plant, state: LedgerState, moment: Moment) -> Iterator[None]:
        """Compare the reported balances and sums with the history; yields before each request."""
        if self._is_chain:
            sums = {_STATED_SUPPLY: units(state.supply), _ALL_BALANCES: units(state.balances_total)}
            self._sums.compare(sums, moment)
        if self.has_wallets:
            self._compare_wallets(moment)
        else:
            yield from self._compare_next(plant, state, moment)
        self.transactions.note_overdrafts(self.book.overdrafts)

    def as_plain(self) -> dict[str, Any]:
        """The audit as JSON values."""
        return {
            "is_chain": self._is_chain,
            "columns": self.columns,
            "followed_from": self.followed_from,
            "has_entries": self.has_entries,
            "has_assets": self._has_assets,
            "has_static_wallets": self.has_static_wallets,
            "unknown_assets": sorted(self._unknown_assets),
            **self.transactions.as_plain(),
            "book": self.book.as_plain(),
            "sums": self._sums.as_plain(),
            "snapshots": self._snapshots.as_plain(),
            "older": self._older.as_plain(),
        }

    def restore(self, values: Mapping[str, Any]) -> None:
        """Continue from what `as_plain` has returned."""
        self.columns = values["columns"]
        self.followed_from = values["followed_from"]
        self.has_entries = values.get("has_entries", values["book"]["height"] > 0)
        self._has_assets = values.get("has_assets", False)
        self.has_static_wallets = values.get("has_static_wallets", False)
        self._unknown_assets = set(values.get("unknown_assets", ()))
        self.transactions.restore(values)
        self.book.restore(values["book"])
        self._sums.restore(values["sums"])
        self._snapshots.restore(values["snapshots"])
        self._older.restore(values["older"])

    def _new_book(self) -> AccountBook:
        return AccountBook(is_complete=False, is_list=not self._is_chain, credit_limit=self.transactions.credit_limit)

    def _books(self) -> tuple[AccountBook, ...]:
        return self.book, self._sums, self._snapshots.sums

    def _is_judged(self, key: str) -> bool:
        return split_key(key)[0] not in self.unjudged

    def _can_follow(self, entry: Entry) -> bool:
        return len(entry) == len(self.columns) if isinstance(entry, list) else entry is not None

    def _apply(self, book: AccountBook, height: int, entry: Entry) -> Sequence[tuple[str, int]]:
        """Add a block to a book, and return its changes."""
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
        self.transactions.note_overdrafts(book.overdrafts)
        return changes

    def _check_transfer(self, height: int, entry: Entry) -> None:
        if isinstance(entry, Transfer):
            postings = tuple(Posting(name, MAIN_ASSET, units(change)) for name, change in entry.changes)
            listed = ListedEntry(entry.id, height, postings, units(entry.amount))
            self.transactions.check_amount(height, listed)
            self.transactions.check_id(height, listed, range(height, height + 1))

    def _note_changes(self, balances: Mapping[str, int], replaced: dict[str, int]) -> None:
        """Bring the reported balances up to date in place, so that the memory of the new answer is free again."""
        reported = self._reported
        for name in reported.keys() - balances.keys():
            replaced.setdefault(name, reported.pop(name))
        for name, balance in balances.items():
            if reported.get(name) != balance:
                replaced.setdefault(name, reported.get(name, 0))
                reported[name] = balance

    def _compare_wallets(self, moment: Moment) -> None:
        """Compare the balances of all accounts, which are from one moment."""
        book = self.book
        reported = self._reported
        replaced = self._replaced
        self._replaced = {}
        self.compared = len(reported)
        book.compare_first(reported, moment, self._is_judged)
        names = book.unsettled().union(*((reported, book.accounts) if replaced is None else (replaced,)))
        if self.unjudged:
            for name in [name for name in names if not self._is_judged(name)]:
                names.remove(name)
                book.doubts.pop(name, None)
                book.moved.add(name)
        balances = {name: reported.get(name, 0) for name in sorted(names)}
        if self.has_static_wallets:
            balances = {name: self._moved_on(name, balance) for name, balance in balances.items()}
        book.compare(balances, moment)
        if book.unassigned or self.unjudged or self.has_static_wallets:
            self._snapshots.pause()
        else:
            self._snapshots.compare(book, reported, replaced, moment)

    def _moved_on(self, name: str, balance: int) -> int:
        """What a static wallet would show if it had followed the entries. One that has changed counts as it is."""
        account = self.book.accounts.get(name)
        is_untouched = account is not None and account.openings is not None and balance in account.openings
        return balance + account.net if account is not None and is_untouched else balance

    def _compare_next(self, plant: Plant, state: LedgerState, moment: Moment) -> Iterator[None]:
        """Read the accounts that are in doubt, and the next of the others."""
        book = self.book
        if not self._unread:
            self._unread = list(dict.fromkeys([*state.node_tips, *book.accounts]))
        doubtful = sorted(book.in_doubt())[:ACCOUNTS_PER_ROUND]
        names = dict.fromkeys([*doubtful, *self._unread[:ACCOUNTS_PER_ROUND]])
        balances = {}
        for name in names:
            yield
            with suppress(PlantRefusedError):  # a ledger may refuse the name of a node that has left
                balances[name] = units(plant.balance(name))
        del self._unread[:ACCOUNTS_PER_ROUND]
        book.moved.clear()  # each account has its turn
        self.compared = len(balances)
        of_nodes = [balance for name, balance in balances.items() if name in state.node_tips]
        self.no_balances = ""
        if len(of_nodes) >= min(len(state.node_tips), ACCOUNTS_PER_ROUND) and state.nodes_total and not any(of_nodes):
            self.no_balances = "GET /ledger/accounts shows no tokens at any node, although GET /ledger/tips does"
        elif not balances:
            self.no_balances = "GET /ledger/accounts shows no account"
        else:
            book.compare(balances, moment)
