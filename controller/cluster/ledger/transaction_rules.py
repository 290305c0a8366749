"""Judges executed transactions: each must balance, be covered, come only once, and mint no more than is allowed.

No later entry undoes such a finding. It ends when an operator accepts it, or when the owner's rules allow it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from controller.cluster.ledger.account_book import Overdraft
from controller.cluster.ledger.amounts import (
    FLOAT_STEPS,
    UNLIMITED,
    account_named,
    is_rounded,
    named,
    printed,
    to_units,
)
from controller.cluster.ledger.seen_ids import SeenIds
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.ledger_values import MAIN_ASSET, ListedEntry, account_key, split_key

OVERDRAFT = "ledger.overdraft"
REPEATS = "ledger.repeats"
SUPPLY = "ledger.supply"
EMISSION = "ledger.emission"
EXECUTED_MAX = 1000  # forbidden transactions that are kept
_ACCOUNTS_NAMED = 4


class Finding(NamedTuple):
    """A forbidden transaction."""

    check: str
    height: int
    text: str
    account: str | None = None  # that it has overdrawn
    missing: int = 0  # by which it has


class Mint(NamedTuple):
    """All that was minted to an account, and the latest entry that has done so."""

    amount: int
    height: int


class TransactionRules:
    """The forbidden transactions of one history.

    Args:
        rules: the owner's.
        entry_name: what the ledger consists of.

    Attributes:
        executed: the findings so far.
        has_seen_id: whether any transaction with an id was executed.
        limits_mints: whether the owner has limited minting.
    """

    def __init__(self, rules: LedgerSettings, entry_name: str) -> None:
        self.executed: list[Finding] = []
        self.has_seen_id = False
        self._entry_name = entry_name
        self._credit_limits = _in_units(rules.credit_limits)
        self._mint_limits = None if rules.mint_limits is None else _in_units(rules.mint_limits)
        self.limits_mints = rules.mint_limits is not None
        self._ids = SeenIds()
        self._first_height = rules.rules_from_height  # nothing before it counts
        self._accepted: set[tuple[str, int]] = set()  # checks and heights, which a recheck must not find again
        self._mints: dict[str, Mint] = {}  # by account
        self._minted = Counter[tuple[str, str]]()  # by the pattern or account that limits it, and the asset
        self._latest_mints: dict[tuple[str, str], str] = {}  # the account, likewise

    def findings(self) -> dict[str, list[str]]:
        """What is wrong, by the name of the check."""
        findings: dict[str, list[str]] = {}
        for finding in self.executed:
            findings.setdefault(finding.check, []).append(finding.text)
        if texts := self._excess_mints():
            findings[EMISSION] = texts
        return findings

    def unlimited_mints(self) -> str:
        """What was minted while the owner has set no limit; "" if nothing was."""
        if self.limits_mints or not self._mints:
            return ""
        amounts = [_amount_of(amount, asset) for (_, asset), amount in self._minted.items()]
        return f"the minting of {', '.join(amounts[:_ACCOUNTS_NAMED])}, since ledger.mint_limits is not set"

    def credit_limit(self, key: str) -> int:
        """How far an account may be negative."""
        pattern = _first_match(self._credit_limits, key)
        return 0 if pattern is None else self._credit_limits[pattern]

    def check_id(self, height: int, entry: ListedEntry, own_heights: range = range(0)) -> None:
        """Find another execution of an entry's id. One at the `own_heights` is this very entry, which is read again."""
        if entry.id is None:
            return
        self.has_seen_id = True
        other_height = self._ids.add(entry.id, height)
        if other_height is not None and other_height not in own_heights:
            text = f"{_described(entry)} was already executed in {self._entry_name} {min(height, other_height)}"
            self._find(Finding(REPEATS, max(height, other_height), text))

    def check_amount(self, height: int, entry: ListedEntry) -> None:
        """Find a payment of a negative amount."""
        if entry.amount is not None and entry.amount < 0:
            self._find(Finding(OVERDRAFT, height, f"{_described(entry)} takes tokens from its receiver"))

    def check_postings(self, height: int, entry: ListedEntry) -> None:
        """Find tokens that an entry of a list creates or loses without saying so, and count those that it mints."""
        totals = dict.fromkeys((posting.asset for posting in entry.postings), 0)
        outside = dict(totals)
        for account, asset, amount in entry.postings:
            totals[asset] += amount
            outside[asset] += amount if account is None else 0
        for asset, total in totals.items():
            amounts = [posting.amount for posting in entry.postings if posting.asset == asset] if total else []
            is_rounding = abs(total) * FLOAT_STEPS <= sum(map(abs, amounts)) and all(map(is_rounded, amounts))
            if not is_rounding:
                excess = f"{_amount_of(abs(total), asset)} {'more' if total > 0 else 'less'}"
                self._find(Finding(SUPPLY, height, f"{_described(entry)} credits {excess} than it debits"))
            if outside[asset] < 0 and height >= self._first_height:
                self._count_mint(height, entry, asset, -outside[asset])

    def note_overdrafts(self, overdrafts: list[Overdraft]) -> None:
        """Turn the overdrafts of a book into findings, and clear them."""
        for overdraft in overdrafts:
            payment = f"the transaction {named(overdraft.transaction)}" if overdraft.transaction else "this tick"
            limit = self.credit_limit(overdraft.account)
            credit = f" with its credit of {printed(limit)}" if limit else ""
            text = (
                f"the account {account_named(overdraft.account)} paid {printed(overdraft.amount)} tokens in "
                f"{payment}, which is {printed(overdraft.missing - limit)} more than it held{credit}"
            )
            self._find(Finding(OVERDRAFT, overdraft.height, text, overdraft.account, overdraft.missing))
        overdrafts.clear()

    def retract(self, executed_before: int) -> None:
        """Keep only so many of `executed`, and no id, because the ledger has not repeated its answer."""
        del self.executed[executed_before:]
        self._ids = SeenIds()

    def accept(self) -> None:
        """End all findings. The limits on minting begin anew where they were broken."""
        for group in self._excess_groups():
            self._mints = {key: mint for key, mint in self._mints.items() if self._mint_group(key) != group}
            del self._minted[group], self._latest_mints[group]
        self._accepted.update((finding.check, finding.height) for finding in self.executed)
        self.executed = []

    def as_plain(self) -> dict[str, Any]:
        """The findings, ids and mints as JSON values."""
        return {
            "executed": self.executed,
            "ids": self._ids.as_plain(),
            "accepted": sorted(self._accepted),
            "mints": self._mints,
        }

    def restore(self, values: Mapping[str, Any]) -> None:
        """Continue from what `as_plain` has returned, without the findings that the present rules allow."""
        findings = [Finding(*fields) for fields in values["executed"]]
        self.executed = [
            finding
            for finding in findings
            if finding.height >= self._first_height
            and (finding.account is None or finding.missing > self.credit_limit(finding.account))
        ]
        self._ids = SeenIds(values["ids"])
        self.has_seen_id = bool(values["ids"])
        self._accepted = set(map(tuple, values.get("accepted", ())))
        for key, (amount, height) in values.get("mints", {}).items():
            if height >= self._first_height:
                self._add_mint(key, amount, height)

    def _find(self, finding: Finding) -> None:
        height = finding.height
        if height < self._first_height or (finding.check, height) in self._accepted:
            return
        if len(self.executed) < EXECUTED_MAX and all(earlier[:2] != finding[:2] for earlier in self.executed):
            self.executed.append(finding._replace(text=f"{self._entry_name} {height}: {finding.text}"))

    def _count_mint(self, height: int, entry: ListedEntry, asset: str, minted: int) -> None:
        """Each account that gains by an entry may have got what it mints."""
        for account, posted_asset, amount in entry.postings:
            if account is not None and posted_asset == asset and amount > 0:
                self._add_mint(account_key(account, asset), min(amount, minted), height)

    def _add_mint(self, key: str, amount: int, height: int) -> None:
        earlier = self._mints.get(key)
        self._mints[key] = Mint(amount + (earlier.amount if earlier else 0), height)
        group = self._mint_group(key)
        self._minted[group] += amount
        if height >= self._mints[self._latest_mints.setdefault(group, key)].height:
            self._latest_mints[group] = key

    def _mint_group(self, key: str) -> tuple[str, str]:
        """The pattern that limits the mints to an account, or "" without one, and its asset."""
        return _first_match(self._mint_limits or {}, key) or "", split_key(key)[1]

    def _excess_groups(self) -> list[tuple[str, str]]:
        limits = self._mint_limits
        if limits is None:
            return []
        return [group for group, amount in self._minted.items() if amount > limits.get(group[0], 0)]

    def _excess_mints(self) -> list[str]:
        texts = []
        for group in self._excess_groups():
            key = self._latest_mints[group]
            mint = self._mints[key]
            rule = f"which has got {printed(mint.amount)} tokens so, but ledger.mint_limits does not name it"
            if pattern := group[0]:
                limit = printed((self._mint_limits or {})[pattern])
                rule = f"and {printed(self._minted[group])} tokens exceed the limit of {limit} for {named(pattern)}"
            texts.append(f"{self._entry_name} {mint.height} mints to {account_named(key)}, {rule}")
        return texts


def _described(entry: ListedEntry) -> str:
    accounts = [posting.account for posting in entry.postings if posting.account is not None]
    amount = entry.amount
    if amount is None:
        amount = sum(posting.amount for posting in entry.postings if posting.amount > 0)
    transaction = "a transaction without an id" if entry.id is None else f"the transaction {named(entry.id)}"
    return f"{transaction} ({printed(amount)} tokens, {' to '.join(map(named, accounts[:_ACCOUNTS_NAMED]))})"


def _amount_of(amount: int, asset: str) -> str:
    return f"{printed(amount)} {'tokens' if asset == MAIN_ASSET else named(asset)}"


def _in_units(limits: Mapping[str, float | str]) -> dict[str, int]:
    return {pattern: UNLIMITED if limit == "unlimited" else to_units(limit) for pattern, limit in limits.items()}


def _first_match(patterns: Iterable[str], key: str) -> str | None:
    account, asset = split_key(key)
    names = (account,) if asset == MAIN_ASSET else (account, f"{account}:{asset}")
    return next((pattern for pattern in patterns if any(fnmatchcase(name, pattern) for name in names)), None)
