"""Finds the balances that an account's recent changes can explain, also if they were committed in another order.

A database numbers transactions before it commits them. So a balance may have a change, and lack an earlier one.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

IN_FLIGHT_ENTRIES = 100  # of the whole ledger, which may overtake one that is not committed yet
SUBSET_CHANGES_MAX = 10  # of one account; with more, any balance between their extremes may be honest


class Trail:
    """The recent values of an account's `net`, the sum of its changes.

    Args:
        changes: the height of each change with the `net` before it, oldest first.
        net: the present one.

    Attributes:
        held_until: for each value, the height of the entry that has last ended it; infinite for the present one.
        nets: these values, ascending.
    """

    def __init__(self, changes: Sequence[tuple[int, int]], net: int) -> None:
        self._changes = changes
        self._net = net
        self.held_until: dict[int, float] = {before: height for height, before in changes} | {net: math.inf}
        self.nets = sorted(self.held_until)

    def in_flight_max(self) -> int:
        """The most by which commits in flight can move a balance away from every value of the trail."""
        amounts = self._amounts()
        turnover = [0, *accumulate(map(abs, amounts))]
        return max((turnover[end] - turnover[start - 1] for start, end in self._overtaking() if end > start), default=0)

    def can_reach(self, targets: Sequence[int], tolerance: int) -> bool:
        """Whether some order of the commits in flight gives a `net` near one of the ascending `targets`."""

        def has_target(low: int, high: int) -> bool:
            return bisect_left(targets, low - tolerance) < bisect_right(targets, high + tolerance)

        if any(has_target(net, net) for net in self.nets):
            return True
        amounts = self._amounts()
        gains = [0, *accumulate(max(amount, 0) for amount in amounts)]
        losses = [0, *accumulate(min(amount, 0) for amount in amounts)]
        for start, end in self._overtaking():
            net = self._changes[start - 1][1]
            if not has_target(net + losses[end] - losses[start], net + gains[end] - gains[start]):
                continue
            if end - start > SUBSET_CHANGES_MAX:
                return True
            sums = {net}
            for amount in amounts[start:end]:
                sums |= {total + amount for total in sums}
            if any(has_target(total, total) for total in sums):
                return True
        return False

    def step(self) -> int:
        """The greatest common divisor of the changes; 0 without any."""
        return math.gcd(*self._amounts())

    def density(self) -> float:
        """The chance that a wrong balance within the range of the trail equals one of its values."""
        step = self.step()
        return len(self.nets) / ((self.nets[-1] - self.nets[0]) // step + 1) if step else 1.0

    def collision_chance(self) -> float:
        """The chance that two different changes have the same amount."""
        pairs = len(self._changes) * (len(self._changes) - 1)
        return sum(count * (count - 1) for count in Counter(self._amounts()).values()) / pairs if pairs else 0.0

    def _amounts(self) -> list[int]:
        nets = [*(before for _, before in self._changes), self._net]
        return [after - before for before, after in pairwise(nets)]

    def _overtaking(self) -> Iterator[tuple[int, int]]:
        """For each change, the range of the later ones that may have been committed before it."""
        heights = [height for height, _ in self._changes]
        for start, height in enumerate(heights, 1):
            yield start, bisect_right(heights, height + IN_FLIGHT_ENTRIES)
