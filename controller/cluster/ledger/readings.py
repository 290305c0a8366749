"""Finds the opening balances that explain what a ledger reports of one account. It keeps no state.

An *opening* is what the account has held before the first entry. It explains a reported balance if the two differ by a
sum of changes that the account has had recently. All amounts are in the units of `amounts.py`.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from controller.cluster.ledger.amounts import FLOAT_STEPS
from controller.cluster.ledger.trail import Trail


class Moment(NamedTuple):
    """When balances are compared."""

    now_s: float
    tip_height: int  # as the ledger reports it
    overdue_height: int  # every replica should have this block by now
    start_height: int = -1  # the tip when this process began; a run waits until the balances have got there


@dataclass(slots=True)
class Reading:
    """A reported balance that is not judged yet."""

    balance: int
    moment: Moment
    height: int  # of the history at that moment
    oldest_height: int  # of the earliest change that the balance may lack
    needed_height: int  # the history must get here before it can contradict the balance
    is_rounded: bool = False  # whether it may be a binary float
    is_at_rest: bool = True  # whether all balances since have been the same; no commit is in flight until it is due


@dataclass(slots=True)
class Account:
    """What the history says of one account."""

    openings: Sequence[int] | None  # the possible ones, ascending; None if nothing is known
    net: int = 0  # the sum of its changes
    lowest: int = 0  # of `net` after a payment
    lowest_payment: tuple[int, str, int] | None = None  # the height, transaction and amount of that payment
    changes: int = 0  # since a balance last agreed; a ledger that computes with floats rounds at each
    highest: int = 0  # of `net`
    slack: int = 0  # by which the openings may be off, if they were learned while commits were in flight
    slack_step: int = 0  # that error is a multiple of it

    def rounding(self, balance: int, earlier_changes: int) -> int:
        """How far floats can have moved a balance. The one that last agreed may have lacked the `earlier_changes`."""
        opening = self.openings[-1] if self.openings else abs(balance) - self.lowest
        largest = abs(opening) + max(self.highest, -self.lowest) + abs(balance)
        return 1 + (self.changes + earlier_changes + 1) * largest // FLOAT_STEPS


class OpeningSearch(NamedTuple):
    """One account at one moment. A method that finds openings maps each to the height until which it fits."""

    account: Account
    trail: Trail
    unassigned: int  # tokens that any account may hold, see `AccountBook`

    def explaining(self, reading: Reading, credit_limit: int) -> dict[int, float]:
        """The account's openings that explain a reading; if it has none yet, all within its credit that do."""
        if self.account.openings is not None:
            return self.fitting(self.account.openings, reading)
        lowest = -credit_limit - self._allowance(reading) - self.unassigned
        return {opening: height for opening, height in self.conceivable(reading).items() if opening >= lowest}

    def conceivable(self, reading: Reading) -> dict[int, float]:
        """All openings that would explain a reading."""
        return {reading.balance - net - self.unassigned: height for net, height in self.trail.held_until.items()}

    def fitting(self, openings: Iterable[int], reading: Reading) -> dict[int, float]:
        """Those of these openings that explain a reading."""
        nets = self.trail.nets
        held_until = self.trail.held_until
        allowance = self._allowance(reading)
        fitting = {}
        for opening in openings:
            expected = reading.balance - opening
            # An opening that was learned may be too low by the unassigned tokens as well.
            first = bisect_left(nets, expected - allowance - 2 * self.unassigned)
            matches = nets[first : bisect_left(nets, expected + allowance + 1)]
            if matches:
                net = max(matches, key=held_until.__getitem__)
                # Rounding errors become part of the opening, so that the allowance for them does not grow with age.
                fitting[opening if self.unassigned else reading.balance - net] = held_until[net]
        return fitting

    def may_be_in_flight(self, reading: Reading) -> bool:
        """Whether another order of the latest commits would explain a reading."""
        account = self.account
        allowance = self._allowance(reading)
        targets = [reading.balance - opening for opening in reversed(account.openings or ())]
        # In any order, the changes add up to a multiple of what divides them all.
        if step := math.gcd(self.trail.step(), account.slack_step if account.slack else 0):
            targets = [target for target in targets if (target - account.net + allowance) % step <= 2 * allowance]
        return self.trail.can_reach(targets, account.slack + allowance)

    def _allowance(self, reading: Reading) -> int:
        return self.account.rounding(reading.balance, len(self.trail.nets)) if reading.is_rounded else 0
