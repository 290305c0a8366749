"""Checks that a history has had all balances of one answer at the same time.

Where many payments have the same amount, a stolen balance is often one that its account has held before, and so looks
like the answer of a replica that lags. All balances together do not. A weighted sum stands for them, and is followed
like a single account.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
from zlib import crc32

from controller.cluster.ledger.account_book import CONFIRM_S, AccountBook, Moment
from controller.cluster.ledger.amounts import UNIT, named, printed

_SUM = "weighted sum"
_ACCOUNTS_NAMED = 3
_ANSWERS_ASKED = 20  # for the accounts that differ
_ROUNDING = UNIT // 10**6  # smaller differences do not help to find the moment of an answer


class _Snapshot(NamedTuple):
    now_s: float
    height: int  # of the history at that time
    balances: Mapping[str, int]


class SnapshotCheck:
    """The check for one history.

    Attributes:
        sums: the book that follows the weighted sum.
    """

    def __init__(self, sums: AccountBook) -> None:
        self.sums = sums
        self._snapshots: deque[_Snapshot] = deque()  # the first one is as old as a confirmed contradiction
        self._differences = Counter[str]()  # how often the answers have suggested each

    def findings(self) -> list[str]:
        """What is wrong; nothing without a confirmed contradiction."""
        if not self.sums.differences:
            return []
        likeliest = max(self._differences, key=self._differences.__getitem__, default="")
        return [f"the balances fit no moment of the history{likeliest}"]

    def apply(self, height: int, changes: Iterable[tuple[str, int]]) -> None:
        """Add the changes of the next entry."""
        self.sums.apply(height, [(_SUM, _weighted_sum(changes))])

    def compare(
        self, book: AccountBook, balances: Mapping[str, int], moment: Moment, may_be_float: Callable[[str], bool]
    ) -> None:
        """Take in the balances of all accounts. Once their moment is known, they settle the openings in `book`."""
        weighted_sum = _weighted_sum(balances.items())
        self.sums.compare({_SUM: weighted_sum}, moment, lambda _sum: all(map(may_be_float, balances)))
        self._snapshots.append(_Snapshot(moment.now_s, book.height, balances))
        while len(self._snapshots) > 1 and moment.now_s - self._snapshots[1].now_s >= CONFIRM_S:
            self._snapshots.popleft()
        if not self.sums.differences:
            self._differences.clear()
        elif self._differences.total() < _ANSWERS_ASKED:
            # One answer can mislead: a thief who then pays as much looks like the receiver of that payment.
            self._differences.update(_nearest_moment(book, snapshot) for snapshot in self._snapshots)
        nets = {name: account.net for name, account in book.accounts.items() if len(account.openings or ()) > 1}
        earlier = self._snapshots[0].balances  # the latest ones may always be ahead of the history
        end_height = self.sums.held_until(_SUM, _weighted_sum(earlier.items()), moment) if nets else None
        if end_height is None or (book.past and end_height <= book.past[0][0]):
            return
        for height, name, net in reversed(book.past):
            if height >= end_height and name in nets:
                nets[name] = net
        for name, net in nets.items():
            book.open(name, earlier.get(name, 0) - net)


def _nearest_moment(book: AccountBook, snapshot: _Snapshot) -> str:
    """Name the accounts that differ at the moment of the history at which the fewest do."""
    accounts = book.accounts.items()
    nets = {
        name: snapshot.balances.get(name, 0) - account.openings[0]
        for name, account in accounts
        if account.openings is not None and len(account.openings) == 1
    }
    differences = {name: net - book.accounts[name].net for name, net in nets.items()}
    differences = {name: amount for name, amount in differences.items() if abs(amount) > _ROUNDING}
    nearest = dict(differences)
    nearest_height = book.height
    past = list(book.past)
    while past:
        height, name, net = past.pop()
        differences.pop(name, None)
        if name in nets and abs(nets[name] - net) > _ROUNDING:
            differences[name] = nets[name] - net
        is_whole_entry = not past or past[-1][0] != height
        rank = (len(differences), abs(height - 1 - snapshot.height))
        if is_whole_entry and rank < (len(nearest), abs(nearest_height - snapshot.height)):
            nearest = dict(differences)
            nearest_height = height - 1
    texts = [
        f"{named(name)} holds {printed(abs(amount))} tokens {'more' if amount > 0 else 'less'}"
        for name, amount in sorted(nearest.items())[:_ACCOUNTS_NAMED]
    ]
    return f": against the nearest one, {' and '.join(texts)}" if texts else ""


def _weighted_sum(amounts: Iterable[tuple[str, int]]) -> int:
    return sum((2**16 + crc32(name.encode(errors="surrogatepass")) % 2**16) * amount for name, amount in amounts)
