"""Defines what a plant reports of a ledger's transactions and balances.

Amounts are whole numbers, in the units of `controller/cluster/ledger/amounts.py`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

MAIN_ASSET = ""  # of a balance or a transaction that names none


class Posting(NamedTuple):
    """What one account gains by a transaction, or loses if the amount is negative."""

    account: str | None  # None for the outside, from which minted tokens come, and to which burned ones go
    asset: str
    amount: int


class ListedEntry(NamedTuple):
    """One entry of a ledger that is a list."""

    id: str | None  # None if it has none, or is not executed, so that its id may come again
    digest: int  # recognises it in a later answer; never 0
    postings: tuple[Posting, ...] = ()  # what it has moved
    amount: int | None = None  # as a single payment states it
    is_pending: bool = False  # whether it may still be executed
    awaited: tuple[str, ...] = ()  # the accounts that it names, if it is pending or cannot be read
    problem: str = ""  # why it cannot be read


class EntryPage(NamedTuple):
    """Consecutive entries of a list."""

    first: int  # the position of the first one; above the requested one if that is pruned
    total: int  # the length of the list at the replica that has answered
    entries: Sequence[ListedEntry]


class Wallets(NamedTuple):
    """The balances of all accounts at one moment, by `account_key`."""

    balances: dict[str, int]
    openings: Mapping[str, int]  # before the first transaction, as far as the ledger states them
    names_assets: bool = False  # whether a wallet says which asset it holds


def account_key(account: str, asset: str) -> str:
    """The name under which the audit follows what an account holds of one asset."""
    return account if asset == MAIN_ASSET else f"{account}\0{asset}"


def split_key(key: str) -> tuple[str, str]:
    """The account and the asset of an `account_key`."""
    account, _, asset = key.partition("\0")
    return account, asset
