"""Remembers how slow each service was during its problem, for the message about the end."""

from collections import Counter
from collections.abc import Collection, Mapping

from controller.views.alerting.notices import Notice
from state.problems.problem import Problem

LOOK_MAX_S = 60.0  # for which one look counts at most, since IACE may have stood by


class SlowTimes:
    """The time that each slow service has spent at each response time. A new process begins without it."""

    def __init__(self) -> None:
        self._seconds_by_key: dict[str, Counter[int]] = {}
        self._followed_s: float | None = None

    def follow(self, problems: Mapping[str, Problem], unsent: Collection[str], now_s: float) -> None:
        """Take in the present problems. An ended one is forgotten unless its key is among the `unsent`."""
        passed_s = 0 if self._followed_s is None else round(min(max(now_s - self._followed_s, 0.0), LOOK_MAX_S))
        self._followed_s = now_s
        self._seconds_by_key = {
            key: seconds for key, seconds in self._seconds_by_key.items() if key in problems or key in unsent
        }
        for key, problem in problems.items():
            for condition in problem.conditions:
                if slowdown := condition.figures.get("slowdown"):
                    self._seconds_by_key.setdefault(key, Counter())[round(slowdown.time_ms)] += passed_s

    def typical_ms(self, notice: Notice) -> float | None:
        """Return the response time of an ended problem; None unless it was seen to be slow for most of its time.

        It is the median, since the last figures of a problem are fading ones.
        """
        seconds_by_ms = self._seconds_by_key.get(notice.condition.key, Counter())
        slow_s = seconds_by_ms.total()
        if notice.ended_s is None or 2 * slow_s <= notice.ended_s - notice.since_s:
            return None
        counted_s = 0
        for time_ms, seconds in sorted(seconds_by_ms.items()):
            counted_s += seconds
            if 2 * counted_s >= slow_s:
                return time_ms
        return None
