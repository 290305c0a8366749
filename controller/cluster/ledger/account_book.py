"""Follows accounts through a ledger's history, and compares them with the balances that the ledger reports.

A reported balance has no height, and may come from a replica that is behind the history or ahead of it. So it agrees if
the account has held it recently, or holds it within the next `CONFIRM_S` seconds.

If the start of the history is unknown, so is an account's *opening* balance. The book then keeps every opening that
explains all reported balances so far, and has a contradiction once none is left.

All amounts are in the units of `amounts.py`.
"""

import math
import sys
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple, Self

from controller.cluster.ledger.amounts import printed

CONFIRM_S = 30.0  # for which a balance may be ahead of the history
AGREEMENTS_REQUIRED = 6  # in a row, before a difference counts as repaired
READINGS_MAX = 10  # of one account that wait for their verdict
PAST_CHANGES = 20_000  # by which a balance may be behind the history
STORED_CHANGES = 2000
_FLOAT_STEPS: int = 2 ** (sys.float_info.mant_dig - 1)  # a binary float is exact to one part in so many


class Moment(NamedTuple):
    """When balances are compared."""

    now_s: float
    tip_height: int  # as the ledger reports it
    overdue_height: int  # every replica should have this block by now


@dataclass(slots=True)
class Reading:
    """A reported balance that is not judged yet."""

    balance: int
    moment: Moment
    height: int  # of the history at that moment
    needed_height: int  # the history must get here before it can contradict the balance
    is_rounded: bool  # whether it may be a binary float
    held_until: dict[int, float]  # each sum of changes that may explain it, with the height at which that ended


@dataclass(slots=True)
class Account:
    """What the history says of one account."""

    openings: list[int] | None  # the possible ones, ascending; None if nothing is known
    net: int = 0  # the sum of its changes
    lowest: int = 0  # of `net` after a payment
    lowest_payment: tuple[int, str, int] | None = None  # the height, transaction and amount of that payment
    changes: int = 0  # since a balance last agreed; a ledger that computes with floats rounds at each
    highest: int = 0  # of `net`
    readings: list[Reading] = field(default_factory=list)


class Overdraft(NamedTuple):
    """A payment that an account could not cover."""

    account: str
    height: int
    transaction: str
    amount: int
    missing: int


class AccountBook:
    """The accounts of one history.

    Args:
        is_complete: whether an account that the book does not have is empty. Otherwise its balance is unknown.
        may_round: whether the ledger may compute its balances with binary floats.

    Attributes:
        height: of the latest entry that was applied.
        past: the latest changes, each with its height, its account, and the `net` before it.
        unassigned: the fees and minted tokens of which the history names no receiver. Any account may hold them.
        overdrafts: those that were found; the caller reports and clears them.
        differences: what is wrong with each account that has a confirmed contradiction.
        waiting: the accounts with a reported balance that is not judged yet.
        outdated: the accounts for which the ledger has reported a balance that they held only long ago.
        unmoved_since_s: since when balances keep changing while the history stands still; None if they do not.
    """

    def __init__(self, *, is_complete: bool, may_round: bool = False) -> None:
        self.is_complete = is_complete
        self.height = -1
        self.accounts: dict[str, Account] = {}
        self.unassigned = 0
        self.overdrafts: list[Overdraft] = []
        self.differences: dict[str, str] = {}
        self.outdated: set[str] = set()
        self.unmoved_since_s: float | None = None
        self._may_round = may_round
        self.past: deque[tuple[int, str, int]] = deque(maxlen=PAST_CHANGES)
        self._agreements: dict[str, int] = {}  # in a row, of the accounts in `differences`
        self.waiting: set[str] = set()
        self._compared_height: int | None = None
        self._moved_s = 0.0  # when that was first compared
        self._paused_until_s = -math.inf  # no balance is judged before, unless the history moves

    def waits_since_s(self) -> float:
        """When the oldest balance that is not judged yet was reported; infinite without one."""
        names = self.waiting - self.differences.keys()
        return min((self.accounts[name].readings[0].moment.now_s for name in names), default=math.inf)

    def held_until(self, name: str, balance: int, moment: Moment) -> float | None:
        """The height of the entry that has last ended this balance, infinite if it stands; None if that is unknown."""
        account = self.accounts.get(name)
        if account is None or account.openings is None or len(account.openings) > 1:
            return None
        reading = Reading(balance, moment, self.height, self.height, self._may_round, self._held_until([name])[name])
        return max(self._fitting(account, reading).values(), default=None)

    def open(self, name: str, balance: int) -> None:
        """Learn what an account has held before the first entry."""
        account = self._account(name)
        account.openings = [balance]
        self._check_cover(name, account)

    def forget(self) -> None:
        """Start again without any knowledge, because a part of the history is missing."""
        self.is_complete = False
        self.accounts.clear()
        self.unassigned = 0
        self.past.clear()
        self.waiting.clear()
        self.outdated.clear()

    def apply(self, height: int, changes: Iterable[tuple[str, int]], transaction: str | None = None) -> None:
        """Add the changes of the next entry. Without a `transaction`, they are not checked for an overdraft."""
        self.height = height
        accounts = self.accounts
        remember = self.past.append
        for name, change in changes:
            account = accounts.get(name) or self._account(name)
            remember((height, name, account.net))
            net = account.net = account.net + change
            if account.readings:
                for reading in account.readings:
                    reading.held_until[net] = math.inf
            if self._may_round:
                account.changes += 1
                account.highest = max(account.highest, net)
            if net < account.lowest and change < 0:
                account.lowest = net
                is_covered = account.openings and account.openings[0] + net >= 0
                if transaction is not None and not is_covered:
                    account.lowest_payment = (height, transaction, -change)
                    self._check_cover(name, account)
            elif not net and self._is_like_a_new_one(account) and name not in self.differences:
                del accounts[name]  # or accounts that are used once would fill the memory

    def compare(
        self, balances: Mapping[str, int], moment: Moment, may_be_float: Callable[[str], bool] = lambda _name: False
    ) -> None:
        """Take in reported balances, and judge earlier ones of the same accounts.

        `may_be_float` says whether an account's balance may be a binary float. It is slow, and asked only in doubt.
        """
        doubtful = {}
        for name, balance in balances.items():
            account = self._account(name)
            if not account.readings and account.openings == [balance - account.net]:
                self._note_agreement(name, account)
            else:
                doubtful[name] = balance
        held_until = self._held_until(doubtful)
        has_news = False
        for name, balance in doubtful.items():
            account = self.accounts[name]
            needed_height = max(self.height, moment.tip_height)
            reading = Reading(balance, moment, self.height, needed_height, may_be_float(name), held_until[name])
            is_new = all(earlier.balance != balance for earlier in account.readings)
            has_news |= is_new and account.openings is not None and not self._fitting(account, reading)
            account.readings.append(reading)
        self._wait_for_history(moment, has_news=has_news)
        self.waiting.update(doubtful)
        for name in doubtful:
            self._judge(name, self.accounts[name], moment)
        for name in balances.keys() - self.differences.keys():
            if self._is_like_a_new_one(self.accounts[name]):
                del self.accounts[name]

    def as_plain(self) -> dict[str, Any]:
        """The book as JSON values, without the balances that are not judged yet."""
        stored_fields = attrgetter("openings", "net", "lowest", "lowest_payment", "changes", "highest")
        return {
            "is_complete": self.is_complete,
            "may_round": self._may_round,
            "height": self.height,
            "unassigned": self.unassigned,
            "differences": self.differences,
            "accounts": {name: stored_fields(account) for name, account in self.accounts.items()},
            "past": list(self.past)[-STORED_CHANGES:],
        }

    @classmethod
    def from_plain(cls, values: Mapping[str, Any]) -> Self:
        """The book that `as_plain` has returned."""
        book = cls(is_complete=values["is_complete"], may_round=values["may_round"])
        book.height = values["height"]
        book.unassigned = values["unassigned"]
        book.differences = values["differences"]
        book.accounts = {name: Account(*fields) for name, fields in values["accounts"].items()}
        book.past.extend(map(tuple, values["past"]))
        return book

    def _account(self, name: str) -> Account:
        if name not in self.accounts:
            self.accounts[name] = Account([0] if self.is_complete else None)
        return self.accounts[name]

    def _is_like_a_new_one(self, account: Account) -> bool:
        return account.net == 0 and account.openings == [0] and not account.readings and not account.changes

    def _held_until(self, names: Collection[str]) -> dict[str, dict[int, float]]:
        held_until: dict[str, dict[int, float]] = defaultdict(dict)
        for height, name, net in self.past if names else ():
            if name in names:
                held_until[name][net] = height
        for name in names:
            held_until[name][self.accounts[name].net] = math.inf
        return held_until

    def _wait_for_history(self, moment: Moment, *, has_news: bool) -> None:
        """Give the history more time if its replica is behind: the tip is higher, or only the balances move."""
        if self.height != self._compared_height:
            self._compared_height = self.height
            self._moved_s = moment.now_s
            self._paused_until_s = -math.inf
        # Soon after the history has moved, balances that lag still follow it.
        is_stuck = has_news and moment.now_s - self._moved_s > CONFIRM_S / 2
        if moment.now_s >= self._paused_until_s:
            self.unmoved_since_s = moment.now_s if is_stuck else None
        if is_stuck:
            self._paused_until_s = moment.now_s + CONFIRM_S
        for name in self.waiting:
            for reading in self.accounts[name].readings:
                if moment.now_s - reading.moment.now_s < CONFIRM_S:
                    reading.needed_height = max(reading.needed_height, moment.tip_height)

    def _judge(self, name: str, account: Account, moment: Moment) -> None:
        """Judge the readings that are due. The last one is of this moment."""
        latest = account.readings[-1]
        remaining: list[Reading] = []
        for reading in account.readings:
            waited_s = moment.now_s - reading.moment.now_s
            # A ledger that ends below the audited history may have been restarted, and have other balances.
            is_in_step = self.height >= reading.needed_height and moment.tip_height >= reading.height
            is_due = waited_s >= CONFIRM_S and is_in_step and moment.now_s >= self._paused_until_s
            is_opening_known = account.openings is not None and len(account.openings) == 1
            fitting = self._fitting(account, reading) if is_due or is_opening_known else {}
            recent = [opening for opening, height in fitting.items() if height > reading.moment.overdue_height]
            if recent:
                self._accept(name, account, recent)
            elif fitting and is_due:  # before that, it may also be a new balance that happens to equal an old one
                self.outdated.add(name)
                account.openings = sorted(fitting)
            elif is_due and not self._fitting(account, latest, reading.held_until):
                self._agreements[name] = 0
                self.differences.setdefault(name, self._difference(account, latest.balance))
            elif waited_s < 2 * CONFIRM_S or not is_due:  # a single wrong answer is forgotten
                is_repetition = any(earlier.balance == reading.balance for earlier in remaining)
                if not is_repetition and len(remaining) < READINGS_MAX:
                    remaining.append(reading)
        account.readings = remaining
        if not remaining:
            self.waiting.discard(name)

    def _fitting(self, account: Account, reading: Reading, further_nets: Iterable[int] = ()) -> dict[int, float]:
        """The openings that explain a balance, each with the height until which the account then held it."""
        held_until = dict.fromkeys(further_nets, math.inf) | reading.held_until
        rounding = self._rounding(account, reading.balance, len(held_until)) if reading.is_rounded else 0
        if account.openings is None:
            openings = {reading.balance - net - self.unassigned: height for net, height in held_until.items()}
            return {opening: height for opening, height in openings.items() if opening >= -rounding - self.unassigned}
        nets = sorted(held_until)
        fitting = {}
        for opening in account.openings:
            expected = reading.balance - opening
            # An opening that was learned may be too low by the unassigned tokens as well.
            first = bisect_left(nets, expected - rounding - 2 * self.unassigned)
            matches = nets[first : bisect_left(nets, expected + rounding + 1)]
            if matches:
                net = max(matches, key=held_until.__getitem__)
                # Rounding errors become part of the opening, so that the allowance for them does not grow with age.
                fitting[opening if self.unassigned else reading.balance - net] = held_until[net]
        return fitting

    def _rounding(self, account: Account, balance: int, earlier_changes: int) -> int:
        """How far floats can have moved a balance. The one that last agreed may have lacked the `earlier_changes`."""
        if not self._may_round:
            return 0
        opening = account.openings[-1] if account.openings else abs(balance) - account.lowest
        largest = abs(opening) + account.highest + abs(balance)
        return 1 + (account.changes + earlier_changes + 1) * largest // _FLOAT_STEPS

    def _accept(self, name: str, account: Account, openings: Iterable[int]) -> None:
        self.outdated.discard(name)
        was_uncertain = account.openings is None or len(account.openings) > 1
        account.openings = sorted(openings)
        if was_uncertain:
            self._check_cover(name, account)
        if len(account.openings) == 1 or name in self.differences:
            self._note_agreement(name, account)

    def _note_agreement(self, name: str, account: Account) -> None:
        self.outdated.discard(name)
        account.changes = 0
        if name in self.differences:
            self._agreements[name] = self._agreements.get(name, 0) + 1
            if self._agreements[name] >= AGREEMENTS_REQUIRED:
                del self.differences[name], self._agreements[name]

    def _check_cover(self, name: str, account: Account) -> None:
        """Note an overdraft if even the highest possible opening does not cover the account's lowest point."""
        if account.openings is None or account.lowest_payment is None:
            return
        missing = -(account.openings[-1] + account.lowest + 2 * self.unassigned)
        if missing > 0 and missing > self._rounding(account, 0, len(self.past)):
            self.overdrafts.append(Overdraft(name, *account.lowest_payment, missing))
            account.lowest_payment = None
            account.lowest = -account.openings[-1]  # the next overdraft counts, even if it is smaller

    def _difference(self, account: Account, balance: int) -> str:
        expected = [opening + account.net for opening in account.openings or [0]]
        nearest = min(expected, key=lambda amount: abs(amount - balance))
        is_exact = account.openings is not None and len(expected) == 1
        direction = "more" if balance > nearest else "less"
        difference = f"{'' if is_exact else 'at least '}{printed(abs(balance - nearest))} {direction}"
        return f"holds {printed(balance)} tokens, which is {difference} than its history gives"
