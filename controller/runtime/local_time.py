"""Tells the two passes of autumn's repeated hour apart, by the order of the times in a log or a recording."""

import math
from datetime import datetime, tzinfo

_OUT_OF_ORDER_S = 300.0  # by which a late row of the first pass may follow one of the second


def repeated_after_s(unix_s: float, zone: tzinfo | None) -> float:
    """After how many seconds the clocks of a zone show this time again; usually 0. None is this machine's zone."""
    moment = datetime.fromtimestamp(unix_s, zone)
    return float(round(moment.replace(fold=1).timestamp() - unix_s))


class LocalOrder:
    """The times of one file, row by row."""

    def __init__(self) -> None:
        self._previous_s = -math.inf
        self._is_second_pass = False

    def unix_s(self, first_s: float, repeat_s: float = 0.0) -> float:
        """Return the time of the next row, which is `first_s` in the first pass, and `repeat_s` later in the second.

        It is the second pass if the time would otherwise go back by about that much.
        """
        back_min_s = _OUT_OF_ORDER_S if self._is_second_pass else repeat_s / 2
        self._is_second_pass = back_min_s < self._previous_s - first_s < 1.5 * repeat_s
        self._previous_s = first_s + repeat_s if self._is_second_pass else first_s
        return self._previous_s
