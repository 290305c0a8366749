"""Checks that a history has had all balances of one answer at the same time.

Where many payments have the same amount, a stolen balance is often one that its account has held before, and so looks
like the answer of a replica that lags. All balances together do not. A weighted sum stands for them, and is followed
like a single account.
"""

from collections import ChainMap, Counter, deque
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from zlib import crc32

from controller.cluster.ledger.account_book import CONFIRM_S, AccountBook
from controller.cluster.ledger.amounts import UNIT, account_named, is_rounded, printed
from controller.cluster.ledger.readings import Moment

_SUM = "weighted sum"
_ACCOUNTS_NAMED = 3
_ANSWERS_ASKED = 20  # for the accounts that differ
_ROUNDING = UNIT // 10**6  # smaller differences do not help to find the moment of an answer
_FLOATS_TRIED = 1000  # balances that tell whether a ledger computes with floats

type _Differences = tuple[tuple[str, int], ...]  # what each account holds more than its history gives


class _Snapshot(NamedTuple):
    now_s: float
    height: int  # of the history at that time
    weighted_sum: int
    replaced: Mapping[str, int]  # the balances of the answer before, where this one has others


class SnapshotCheck:
    """The check for one history.

    Attributes:
        sums: the book that follows the weighted sum.
    """

    def __init__(self, *, is_list: bool) -> None:
        self.sums = AccountBook(is_complete=False, is_list=is_list)
        self._snapshots: deque[_Snapshot] = deque()  # the first one is as old as a confirmed contradiction
        self._suggested = Counter[_Differences]()  # how often the answers have suggested each

    def findings(self) -> list[str]:
        """What is wrong; nothing without a confirmed contradiction."""
        if not self.sums.differences:
            return []
        texts = [
            f"{account_named(name)} holds {printed(abs(amount))} tokens {'more' if amount > 0 else 'less'}"
            for differences, _ in self._suggested.most_common(1)
            for name, amount in differences[:_ACCOUNTS_NAMED]
        ]
        nearest = f": against the nearest one, {' and '.join(texts)}" if texts else ""
        return [f"the balances fit no moment of the history{nearest}"]

    def apply(self, height: int, changes: Iterable[tuple[str, int]]) -> None:
        """Add the changes of the next entry."""
        self.sums.apply(height, [(_SUM, _weighted_sum(changes))])

    def forget(self) -> None:
        """Learn the sum anew."""
        self.sums.forget()
        self._snapshots.clear()

    def pause(self) -> None:
        """Note an answer that cannot be judged as a whole."""
        self.sums.drop_readings()
        self._snapshots.clear()

    def accept(self, book: AccountBook) -> None:
        """Take the balances as right. Call it before `book` accepts its own differences."""
        for differences, _ in () if book.differences else self._suggested.most_common(1):
            for name, _ in differences:  # the nearest moment may not be the true one, so their amounts are no proof
                book.relearn(name)
        self._suggested.clear()
        self.sums.accept_differences()
        self.sums.relearn(_SUM)  # it may not have noticed all that is accepted

    def compare(
        self, book: AccountBook, balances: Mapping[str, int], replaced: Mapping[str, int] | None, moment: Moment
    ) -> None:
        """Take in the balances of all accounts. Once their moment is known, they settle the openings in `book`.

        `replaced` has those of the previous call that differ; None if there was none.
        """
        if replaced is None or not self._snapshots:
            self._snapshots.clear()
            weighted_sum = _weighted_sum(balances.items())
        else:
            changes = ((name, balances.get(name, 0) - balance) for name, balance in replaced.items())
            weighted_sum = self._snapshots[-1].weighted_sum + _weighted_sum(changes)
        self.sums.compare({_SUM: weighted_sum}, moment, lambda _sum: _are_floats(balances.values()))
        self._snapshots.append(_Snapshot(moment.now_s, book.height, weighted_sum, replaced or {}))
        while len(self._snapshots) > 1 and moment.now_s - self._snapshots[1].now_s >= CONFIRM_S:
            self._snapshots.popleft()
        if not self.sums.differences:
            self._suggested.clear()
        elif self._suggested.total() < _ANSWERS_ASKED:
            # One answer can mislead: a thief who then pays as much looks like the receiver of that payment.
            for index, snapshot in enumerate(self._snapshots):
                self._suggested[_nearest_moment(book, self._balances_at(index, balances), snapshot.height)] += 1
        self._settle_openings(book, self._balances_at(0, balances), moment)  # the latest may be ahead of the history

    def as_plain(self) -> dict[str, Any]:
        """The check as JSON values."""
        return {**self.sums.as_plain(), "suggested": self._suggested.most_common(1)}

    def restore(self, values: dict[str, Any]) -> None:
        """Continue from what `as_plain` has returned."""
        self.sums.restore(values)
        for differences, count in values.get("suggested", ()):
            self._suggested[tuple(map(tuple, differences))] = count

    def _balances_at(self, index: int, latest: Mapping[str, int]) -> Mapping[str, int]:
        """The balances of one of the snapshots."""
        later = [snapshot.replaced for snapshot in list(self._snapshots)[index + 1 :]]
        return ChainMap(*later, latest)  # type: ignore[arg-type] # it is only read

    def _settle_openings(self, book: AccountBook, balances: Mapping[str, int], moment: Moment) -> None:
        """Give the accounts with several possible openings the one that the oldest snapshot proves."""
        accounts = ((name, book.accounts.get(name)) for name in book.moved)
        nets = {name: account.net for name, account in accounts if account and len(account.openings or ()) > 1}
        end_height = self.sums.held_until(_SUM, self._snapshots[0].weighted_sum, moment) if nets else None
        if end_height is None or (book.past and end_height <= book.past[0][0]):
            return
        if sum(height == end_height for height, _, _ in self.sums.past) > 1:  # late entries share a height
            return
        for height, name, net in reversed(book.past):
            if height >= end_height and name in nets:
                nets[name] = net
        for name, net in nets.items():
            book.open(name, balances.get(name, 0) - net)


def _nearest_moment(book: AccountBook, balances: Mapping[str, int], answer_height: int) -> _Differences:
    """The accounts that differ at the moment of the history at which the fewest do.

    The sum has ruled out every moment. One that seems to fit only hides its differences in uncertain openings.
    """
    nets = {}
    differences = {}
    for name in book.unsettled().union(name for _, name, _ in book.past):
        account = book.accounts.get(name)
        if account is not None and account.openings is not None and len(account.openings) == 1:
            nets[name] = balances.get(name, 0) - account.openings[0]
            if abs(nets[name] - account.net) > _ROUNDING:
                differences[name] = nets[name] - account.net
    nearest = dict(differences)
    nearest_height = book.height
    past = list(book.past)
    while past:
        height, name, net = past.pop()
        differences.pop(name, None)
        if name in nets and abs(nets[name] - net) > _ROUNDING:
            differences[name] = nets[name] - net
        is_whole_entry = not past or past[-1][0] != height
        rank = (len(differences), abs(height - 1 - answer_height))
        if is_whole_entry and differences and rank < (len(nearest), abs(nearest_height - answer_height)):
            nearest = dict(differences)
            nearest_height = height - 1
    return tuple(sorted((nearest or _unexplained_now(book, balances)).items()))


def _unexplained_now(book: AccountBook, balances: Mapping[str, int]) -> dict[str, int]:
    """The least excess of each account whose balance is not its present one by any of its possible openings."""
    excesses = {
        name: min((balances.get(name, 0) - opening - account.net for opening in account.openings), key=abs)
        for name in book.unsettled()
        if (account := book.accounts.get(name)) is not None and account.openings and not account.slack
    }
    return {name: excess for name, excess in excesses.items() if abs(excess) > _ROUNDING}


def _are_floats(balances: Iterable[int]) -> bool:
    return all(is_rounded(balance) for balance, _ in zip(balances, range(_FLOATS_TRIED), strict=False))


def _weighted_sum(amounts: Iterable[tuple[str, int]]) -> int:
    return sum((2**16 + crc32(name.encode(errors="surrogatepass")) % 2**16) * amount for name, amount in amounts)
