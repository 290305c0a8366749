"""Follows accounts through a ledger's history, and compares them with the balances that the ledger reports.

A reported balance has no height, and may come from a replica that is behind the history or ahead of it. So it agrees if
the account has held it recently, or holds it within the next `CONFIRM_S` seconds.

If the start of the history is unknown, so is an account's opening balance. The book then keeps every opening that
explains all reported balances so far, and has a contradiction once none is left.

All amounts are in the units of `amounts.py`.
"""

import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from typing import Any, NamedTuple

from controller.cluster.ledger.amounts import UNLIMITED, is_rounded, printed
from controller.cluster.ledger.readings import Account, Moment, OpeningSearch, Reading
from controller.cluster.ledger.trail import Trail

CONFIRM_S = 30.0  # for which a balance may be ahead of the history
AGREEMENTS_REQUIRED = 6  # in a row, before a difference counts as repaired
READINGS_REQUIRED = 3  # that the same opening must explain, where commits in flight could explain one of them
COINCIDENCE_MAX = 1e-7  # the chance that they fit a wrong opening; a daemon judges about 10,000 readings a day
FIRST_COINCIDENCE_MAX = 1e-3  # until a ledger first shows commits in flight, so that it risks this only once
READINGS_MAX = 13  # of one account that wait for their verdict
PAST_CHANGES = 20_000  # by which a balance may be behind the history
STORED_CHANGES = 2000


@dataclass(slots=True)
class Doubt:
    """The readings of one account that are not judged yet, and the changes that may explain them."""

    changes: list[tuple[int, int]]  # as `Trail` takes them
    readings: list[Reading] = field(default_factory=list)


class Explanation(NamedTuple):
    """What an account would be like if a balance that contradicts it were right; the fields are those of `Account`."""

    openings: list[int] | None = None
    slack: int = 0
    slack_step: int = 0


class Confirmation(NamedTuple):
    """How well the balances so far support the openings of an account with a slack."""

    balance: int = 0  # the one that has last agreed
    chance: float = 1.0  # that the openings are wrong
    agreements: int = 0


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
        is_list: whether the ledger may compute with binary floats, and commit in another order than it lists.
        credit_limit: returns how far an account may be negative.

    Attributes:
        height: of the latest entry that was applied.
        past: the latest changes, each with its height, its account, and the `net` before it.
        unassigned: the fees and minted tokens of which the history names no receiver. Any account may hold them.
        trusted: the number of accounts whose opening was learned from their reported balance.
        overdrafts: those that were found; the caller reports and clears them.
        differences: what is wrong with each account that has a confirmed contradiction.
        doubts: by account.
        moved: the accounts that have changed since a reported balance last was their present one.
        outdated: the accounts for which the ledger has reported a balance that they held only long ago.
        unmoved_since_s: since when balances keep changing while the history stands still; None if they do not.
    """

    def __init__(
        self,
        *,
        is_complete: bool,
        is_list: bool = False,
        credit_limit: Callable[[str], int] = lambda _name: UNLIMITED,
    ) -> None:
        self.is_complete = is_complete
        self.height = -1
        self.accounts: dict[str, Account] = {}
        self.past: deque[tuple[int, str, int]] = deque(maxlen=PAST_CHANGES)
        self.unassigned = 0
        self.trusted = 0
        self.overdrafts: list[Overdraft] = []
        self.differences: dict[str, str] = {}
        self.doubts: dict[str, Doubt] = {}
        self.moved: set[str] = set()
        self.outdated: set[str] = set()
        self.unmoved_since_s: float | None = None
        self._is_list = is_list
        self._credit_limit = credit_limit
        self._has_reordered = False  # whether a balance has ever been explained only by commits in flight
        self._explanations: dict[str, Explanation] = {}  # of the accounts in `differences`
        self._unverifiable: set[str] = set()  # those among them whose openings are lost, so that no repair can show
        self._agreements: dict[str, int] = {}  # in a row; 0 after a contradiction
        self._unconfirmed: dict[str, Confirmation] = {}
        self._behind_since_s: dict[str, float] = {}  # of the accounts whose balances lack entries before the start
        # The first listing of all accounts is one reading, as a `Doubt` for each would double the memory.
        self._first_reading: Reading | None = None
        self._first_balances: dict[str, int] = {}
        self._compared_height: int | None = None
        self._moved_s = 0.0  # when that was first compared
        self._paused_until_s = -math.inf  # no balance is judged before, unless the history moves

    def waits_since_s(self) -> float:
        """When the oldest balance that is not judged yet was reported; infinite without one."""
        refuted = {name for name in self.differences if self._agreements.get(name) == 0} | self._unverifiable
        times_s = [doubt.readings[0].moment.now_s for name, doubt in self.doubts.items() if name not in refuted]
        times_s += [since_s for name, since_s in self._behind_since_s.items() if name not in self.differences]
        if self._first_reading is not None:
            times_s.append(self._first_reading.moment.now_s)
        return min(times_s, default=math.inf)

    def is_recovering(self) -> bool:
        """Whether a difference is about to end, because the latest balances agree."""
        return any(self._agreements.get(name) for name in self.differences)

    def is_learning(self) -> bool:
        """Whether an account still has a slack, within which a theft would go unnoticed."""
        accounts = map(self.accounts.get, self.moved.union(self._unconfirmed))
        return any(account is not None and account.slack for account in accounts)

    def in_doubt(self) -> set[str]:
        """The accounts whose reported balances have not agreed yet."""
        return {*self.doubts, *self.differences, *self._behind_since_s}

    def unsettled(self) -> set[str]:
        """The accounts that must be compared again even if their reported balance stays the same."""
        return self.in_doubt().union(self.moved, self._unconfirmed)

    def describe(self, name: str, balance: int) -> str:
        """How a balance differs from the present one; "" if it does not."""
        account = self.accounts.get(name) or Account([0])
        expected = [opening + account.net for opening in account.openings or [0]]
        nearest = min(expected, key=lambda amount: abs(amount - balance))
        is_exact = account.openings is not None and len(expected) == 1
        return _difference(balance, balance - nearest, is_exact=is_exact) if balance != nearest else ""

    def held_until(self, name: str, balance: int, moment: Moment) -> float | None:
        """The height of the entry that has last ended this balance, infinite if it stands; None if that is unknown."""
        account = self.accounts.get(name)
        if account is None or account.openings is None or len(account.openings) > 1 or account.slack:
            return None
        trail = Trail(self._recent_changes({name})[name], account.net)
        reading = replace(self._reading(balance, moment), is_rounded=self._is_list)
        return max(self._explain(name, reading, trail).values(), default=None)

    def open(self, name: str, balance: int) -> None:
        """Learn what an account has held before the first entry."""
        account = self._account(name)
        account.openings = (balance,)
        account.slack = 0
        self._unconfirmed.pop(name, None)
        self._check_cover(name, account)

    def relearn(self, name: str) -> None:
        """Take the next reported balance of an account on trust."""
        self._account(name).openings = None
        self.doubts.pop(name, None)
        self.moved.add(name)

    def forget(self) -> None:
        """Start again without any knowledge, because a part of the history is missing. The differences remain."""
        self.is_complete = False
        self.accounts.clear()
        self.unassigned = 0
        self.trusted = 0
        self.past.clear()
        self.moved.clear()
        self._unverifiable = set(self.differences)
        self._explanations.clear()
        self._agreements.clear()
        self._unconfirmed.clear()
        self.drop_readings()

    def drop_readings(self) -> None:
        """Judge none of the balances so far."""
        self.doubts.clear()
        self.outdated.clear()
        self._behind_since_s.clear()
        self._first_reading = None
        self._first_balances = {}

    def accept_differences(self) -> None:
        """Take the balances that contradict the history as right. Any further change is a new contradiction."""
        for name in self.differences.keys() - self._unverifiable:
            self.relearn(name)
            account = self.accounts[name]
            account.openings, account.slack, account.slack_step = self._explanations.get(name, Explanation())
            self._agreements.pop(name, None)
        self.differences = {}
        self._explanations.clear()
        self._unverifiable.clear()

    def apply(self, height: int, changes: Iterable[tuple[str, int]], transaction: str | None = None) -> None:
        """Add the changes of the next entry. Without a `transaction`, they are not checked for an overdraft."""
        self.height = height
        for name, change in changes:
            if self._first_reading is not None:
                self._take_first_reading(name, self._first_reading)
            account = self.accounts.get(name) or self._account(name)
            self.past.append((height, name, account.net))
            self.moved.add(name)
            if doubt := self.doubts.get(name):
                doubt.changes.append((height, account.net))
            net = account.net = account.net + change
            if self._is_list:
                account.changes += 1
                account.highest = max(account.highest, net)
            if net < account.lowest and change < 0:
                account.lowest = net
                is_covered = account.openings and account.openings[0] + net >= 0
                if transaction is not None and not is_covered:
                    account.lowest_payment = (height, transaction, -change)
                    self._check_cover(name, account)
            elif not net:
                self._drop_if_blank(name, account)

    def compare_first(self, balances: Mapping[str, int], moment: Moment, is_judged: Callable[[str], bool]) -> None:
        """Take in the first listing of all accounts, unless the book has one. An account that it lacks was empty."""
        if self.is_complete or self._first_reading is not None:
            return
        active = {name for _, name, _ in self.past}
        self._first_reading = self._reading(0, moment)
        for name in balances.keys() | self.accounts.keys():
            account = self.accounts.get(name)
            balance = balances.get(name, 0)
            is_unknown = account is None or (account.openings is None and balance >= account.net)
            if is_unknown and balance >= 0 and name not in active and name not in self.doubts and is_judged(name):
                self._first_balances[name] = balance
        for name in active.union(balances).difference(self._first_balances):
            self._account(name)
            self.moved.add(name)

    def compare(
        self, balances: Mapping[str, int], moment: Moment, may_be_float: Callable[[int], bool] = is_rounded
    ) -> None:
        """Take in reported balances, and judge earlier ones of the same accounts.

        `may_be_float` says whether a balance may be a binary float. It is slow, and asked only in doubt.
        """
        doubtful = {}
        for name, balance in balances.items():
            if self._first_reading is not None:
                if self._first_balances.get(name) == balance:
                    continue
                self._take_first_reading(name, self._first_reading)
            account = self._account(name)
            openings = account.openings or ()
            is_settled = len(openings) == 1 and not account.slack and name not in self.doubts
            if is_settled and openings[0] + account.net == balance:
                self._agree(name, account, moment, math.inf)
                self._drop_if_blank(name, account)
            else:
                doubtful[name] = balance
        for name, changes in self._recent_changes(doubtful.keys() - self.doubts.keys()).items():
            self.doubts[name] = Doubt(changes)
        trails = {name: Trail(self.doubts[name].changes, self.accounts[name].net) for name in doubtful}
        has_news = False
        for name, balance in doubtful.items():
            account = self.accounts[name]
            readings = self.doubts[name].readings
            reading = replace(self._reading(balance, moment), is_rounded=self._is_list and may_be_float(balance))
            is_new = all(earlier.balance != balance for earlier in readings)
            if is_new and account.openings is not None and not self._explain(name, reading, trails[name]):
                has_news = True
                self._behind_since_s.pop(name, None)
            for earlier in readings:
                earlier.is_at_rest &= earlier.balance == balance
            readings.append(reading)
        self._wait_for_history(moment, has_news=has_news)
        for name, trail in trails.items():
            self._judge(name, trail, moment)
            self._drop_if_blank(name, self.accounts[name])
        if self._first_reading is not None and self._is_due(self._first_reading, moment):
            self._trust_first_listing()

    def as_plain(self) -> dict[str, Any]:
        """The book as JSON values, without the balances that are not judged yet."""
        stored_fields = attrgetter(*(attribute.name for attribute in fields(Account)))
        return {
            "is_complete": self.is_complete,
            "height": self.height,
            "unassigned": self.unassigned,
            "trusted": self.trusted,
            "has_reordered": self._has_reordered,
            "differences": self.differences,
            "explanations": self._explanations,
            "unverifiable": sorted(self._unverifiable),
            "accounts": {name: stored_fields(account) for name, account in self.accounts.items()},
            "past": list(self.past)[-STORED_CHANGES:],
        }

    def restore(self, values: dict[str, Any]) -> None:
        """Continue from what `as_plain` has returned. Its accounts are taken out of `values`, to save memory."""
        self.is_complete = values["is_complete"]
        self.height = values["height"]
        self.unassigned = values["unassigned"]
        self.trusted = values.get("trusted", 0)
        self._has_reordered = values.get("has_reordered", False)
        self.differences = values["differences"]
        self._explanations = {name: Explanation(*parts) for name, parts in values.get("explanations", {}).items()}
        self._unverifiable = set(values.get("unverifiable", ()))
        self.accounts = values.pop("accounts")
        for name, stored_fields in self.accounts.items():
            self.accounts[name] = Account(*stored_fields)
        self.past.extend(map(tuple, values["past"]))

    def _account(self, name: str) -> Account:
        if name not in self.accounts:
            self.accounts[name] = Account((0,) if self.is_complete else None)
        return self.accounts[name]

    def _drop_if_blank(self, name: str, account: Account) -> None:
        """Drop an account that is like a new one, or accounts that are used once would fill the memory."""
        if account.net or name in self.doubts or name in self.differences or self._first_reading is not None:
            return
        if self.is_complete:
            is_blank = tuple(account.openings or ()) == (0,) and not account.changes and not account.slack
        else:
            is_blank = account.openings is None and not account.lowest
        if is_blank:
            del self.accounts[name]

    def _reading(self, balance: int, moment: Moment) -> Reading:
        oldest_height = self.past[0][0] if self.past else self.height
        return Reading(balance, moment, self.height, oldest_height, max(self.height, moment.tip_height))

    def _recent_changes(self, names: Collection[str]) -> dict[str, list[tuple[int, int]]]:
        changes = defaultdict(list)
        for height, name, net in self.past if names else ():
            if name in names:
                changes[name].append((height, net))
        return {name: changes[name] for name in names}

    def _take_first_reading(self, name: str, first: Reading) -> None:
        """Give an account its own reading from the first listing, since it is about to change."""
        if name in self._first_balances or name not in self.accounts:
            balance = self._first_balances.pop(name, 0)
            self._account(name)
            reading = replace(first, balance=balance, is_rounded=self._is_list and is_rounded(balance))
            self.doubts[name] = Doubt([], [reading])

    def _trust_first_listing(self) -> None:
        """Learn the openings of the accounts that have not changed since the first listing."""
        while self._first_balances:
            name, balance = self._first_balances.popitem()
            account = self._account(name)
            gained = account.net + self.unassigned
            self.open(name, balance - gained if gained else balance)  # the same object saves memory
            account.changes = 0
            self.moved.discard(name)
            self.trusted += 1
        self._first_balances = {}
        self._first_reading = None
        self.is_complete = True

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
        readings = [reading for doubt in self.doubts.values() for reading in doubt.readings]
        for reading in (*readings, self._first_reading):
            if reading is not None and moment.now_s - reading.moment.now_s < CONFIRM_S:
                reading.needed_height = max(reading.needed_height, moment.tip_height)

    def _is_due(self, reading: Reading, moment: Moment) -> bool:
        """Whether the history has had its time to explain a reading."""
        # A ledger that ends below the audited history may have been restarted, and have other balances.
        is_in_step = self.height >= reading.needed_height and moment.tip_height >= reading.height
        return moment.now_s - reading.moment.now_s >= CONFIRM_S and is_in_step and moment.now_s >= self._paused_until_s

    def _judge(self, name: str, trail: Trail, moment: Moment) -> None:
        """Judge the readings that are due. The last one is of this moment."""
        account = self.accounts[name]
        doubt = self.doubts[name]
        remaining: list[Reading] = []
        for index, reading in enumerate(doubt.readings):
            is_due = self._is_due(reading, moment)
            is_opening_known = account.openings is not None and len(account.openings) == 1
            fitting = self._explain(name, reading, trail) if is_due or is_opening_known else {}
            recent = {opening: height for opening, height in fitting.items() if height > reading.moment.overdue_height}
            if recent:
                self._learn(name, recent, trail, reading)
                if account.slack:
                    self._confirm_openings(name, reading.balance, trail)
                self._agree(name, account, reading.moment, max(recent.values()))
            elif fitting and is_due and not account.slack and self._explain(name, doubt.readings[-1], trail):
                # Otherwise it may be a new balance that happens to equal an old one.
                self.outdated.add(name)
                self._behind_since_s.setdefault(name, reading.moment.now_s)
                account.openings = sorted(fitting)
            elif is_due and self._settle_contradiction(name, trail, doubt.readings[index:], moment):
                continue
            elif moment.now_s - reading.moment.now_s < 2 * CONFIRM_S or not is_due:
                remaining.append(reading)
            else:  # a single wrong answer is forgotten
                self._has_reordered = True
        doubt.readings = remaining[:READINGS_MAX]
        if remaining:
            del doubt.changes[: bisect_left(doubt.changes, (remaining[0].oldest_height,))]
        else:
            del self.doubts[name]

    def _settle_contradiction(self, name: str, trail: Trail, readings: Sequence[Reading], moment: Moment) -> bool:
        """Judge a due reading that fits no opening, by those from it on. Returns False if they prove nothing."""
        account = self.accounts[name]
        first, latest = readings[0], readings[-1]
        fitting = self._explain(name, latest, trail)
        if any(height > latest.moment.overdue_height or not account.slack for height in fitting.values()):
            return False
        search = OpeningSearch(account, trail, self.unassigned)
        conceivable = search.conceivable(first)
        openings = [opening for opening, height in conceivable.items() if height > first.moment.overdue_height]
        if self._is_list and any(map(search.may_be_in_flight, (first, latest))):
            if account.slack:  # it is the earlier balance that may have had commits in flight
                self._has_reordered = True
                account.openings = None
                self._learn(name, openings, trail, first)
                return True
            if not first.is_at_rest:
                openings = self._lasting_opening(search, openings, readings, moment)
        if not openings:
            return False
        self._agreements[name] = 0
        slack = trail.in_flight_max() if self._is_list and not first.is_at_rest and len(openings) > 1 else 0
        self._explanations[name] = Explanation(sorted(openings), slack, trail.step())
        text = self.describe(name, latest.balance)
        if len(openings) == 1 and account.openings is not None and len(account.openings) == 1:
            text = _difference(first.balance, openings[0] - account.openings[0], is_exact=True)
        self.differences.setdefault(name, text)
        return True

    def _lasting_opening(
        self, search: OpeningSearch, openings: list[int], readings: Sequence[Reading], moment: Moment
    ) -> list[int]:
        """The opening that explains these readings beyond chance, if there is one.

        Commits in flight move each balance by another amount, and a theft moves all by the same.
        """
        chance = search.trail.density() + (search.trail.collision_chance() if self._has_reordered else 0.0)
        candidates = len(openings)
        balances = [readings[0].balance]
        for reading in readings[1:]:
            if fitting := search.fitting(openings, reading):
                openings = list(fitting)
                balances.append(reading.balance)
            elif self._is_due(reading, moment):  # the others may be ahead of the history
                self._has_reordered = True
                return []
        coincidence = candidates * min(chance, 1.0) ** (len(set(balances)) - 1)
        is_proven = coincidence < (COINCIDENCE_MAX if self._has_reordered else FIRST_COINCIDENCE_MAX)
        return openings if is_proven and len(balances) >= READINGS_REQUIRED else []

    def _explain(self, name: str, reading: Reading, trail: Trail) -> dict[int, float]:
        account = self.accounts[name]
        credit_limit = self._credit_limit(name) if account.openings is None else 0
        return OpeningSearch(account, trail, self.unassigned).explaining(reading, credit_limit)

    def _learn(self, name: str, openings: Iterable[int], trail: Trail, reading: Reading) -> None:
        """Keep the openings that explain a reading."""
        account = self.accounts[name]
        was_uncertain = account.openings is None or len(account.openings) > 1
        if account.openings is None:
            self.trusted += not account.slack
            self._unconfirmed.pop(name, None)
        if was_uncertain and self._is_list:
            if not reading.is_at_rest:
                account.slack_step = math.gcd(account.slack_step if account.slack else 0, trail.step())
                account.slack = max(account.slack, trail.in_flight_max())
            elif account.openings is None:
                account.slack = 0
        account.openings = sorted(openings)
        if was_uncertain:
            self._check_cover(name, account)

    def _confirm_openings(self, name: str, balance: int, trail: Trail) -> None:
        """End the slack of an account once so many balances have fitted its openings that chance cannot explain it."""
        account = self.accounts[name]
        previous, chance, agreements = self._unconfirmed.get(name, Confirmation(balance))
        chance_min = COINCIDENCE_MAX ** (1 / READINGS_REQUIRED)
        if name not in self.moved:  # at rest, no commit is in flight
            chance *= chance_min
        elif balance != previous:
            chance *= min(max(trail.density() + trail.collision_chance(), chance_min), 1.0)
        self._unconfirmed[name] = Confirmation(balance, chance, agreements + 1)
        if chance < 2 * COINCIDENCE_MAX:
            account.slack = 0
            del self._unconfirmed[name]
        self._check_cover(name, account)

    def _agree(self, name: str, account: Account, moment: Moment, held_until: float) -> None:
        """Note that a reported balance is one that the account has held until this height."""
        self.outdated.discard(name)
        if held_until <= moment.start_height and not account.slack:
            self._behind_since_s.setdefault(name, moment.now_s)
        else:
            self._behind_since_s.pop(name, None)
        is_certain = account.openings is not None and len(account.openings) == 1
        if is_certain:
            account.changes = 0
            if held_until == math.inf:
                self.moved.discard(name)
        else:
            self.moved.add(name)
        if name in self.differences and name not in self._unverifiable:
            self._agreements[name] = self._agreements.get(name, 0) + 1
            if self._agreements[name] >= AGREEMENTS_REQUIRED:
                del self.differences[name], self._agreements[name]
                self._explanations.pop(name, None)

    def _check_cover(self, name: str, account: Account) -> None:
        """Note an overdraft if even the highest possible opening does not cover the account's lowest point."""
        if account.openings is None or account.lowest_payment is None:
            return
        # With a single price, a slack may never end. It excuses no overdraft if nothing hints at commits in flight.
        has_agreed = self._unconfirmed.get(name, Confirmation()).agreements >= AGREEMENTS_REQUIRED
        slack = 0 if has_agreed and not self._has_reordered else account.slack
        missing = -(account.openings[-1] + account.lowest + 2 * self.unassigned + slack)
        rounding = account.rounding(0, len(self.past)) if self._is_list and missing > 0 else 0
        if missing > 0 and missing - self._credit_limit(name) > rounding:
            self.overdrafts.append(Overdraft(name, *account.lowest_payment, missing))
            account.lowest_payment = None
            account.lowest = -account.openings[-1]  # the next overdraft counts, even if it is smaller


def _difference(balance: int, excess: int, *, is_exact: bool) -> str:
    amount = f"{'' if is_exact else 'at least '}{printed(abs(excess))} {'more' if excess > 0 else 'less'}"
    return f"holds {printed(balance)} tokens, which is {amount} than its history gives"
