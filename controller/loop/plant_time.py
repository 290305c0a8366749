"""Computes the time for decisions: the plant's own, continued over restarts of the plant and of the controller.

A daemon continues where its journal ended, so that down time refills no rate limit and ends no back-off. A plant that
restarts from zero, or whose clock steps back or far ahead, adds and removes no time either. No wall clock is
involved, except for time limits set by operators, which end by the wall clock.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_low

TICK_LENGTHS_KEPT = 31  # a lasting change of the tick's length applies after half as many ticks
TICK_LENGTHS_MIN = 3  # fewer are not representative: the first may include a time in which the plant stood still
JUMP_FACTOR = 10.0  # ticks longer than the usual by this factor mean that the plant's clock was set
MISSED_FACTOR = 1.5  # usual lengths that each further missed tick may add: many together take about the usual time
UNKNOWN_S_MAX = 3600.0  # maximum time that counts before the usual length is known, whatever ticks were missed

_log = logging.getLogger(f"iace.{__name__}")


class PlantTime:
    """Converts the plant's time to the governor's.

    Args:
        resumed_s: the governor's time of the first observation; None keeps the plant's own time, as in a run, which
        starts with its plant.
        live: the plant has a clock that may be set; False for a recording, which continues after gaps.
        clock: Unix time of the wall clock; None in virtual time.
    """

    def __init__(
        self, resumed_s: float | None = None, *, live: bool = True, clock: Callable[[], float | None] | None = None
    ) -> None:
        self._clock = clock
        self._now_s = resumed_s
        self._is_live = live
        self._offset_s = 0.0
        self._last: tuple[int, float] | None = None
        self._tick_lengths_s: deque[float] = deque(maxlen=TICK_LENGTHS_KEPT)

    @property
    def now_s(self) -> float:
        """The latest time returned by `at`, or the initial one."""
        return self._now_s or 0.0

    @property
    def clock_s(self) -> float | None:
        """Unix time of the wall clock; None in virtual time."""
        return None if self._clock is None else self._clock()

    def at(self, tick: int, plant_time_s: float) -> float:
        """The governor's time at the plant's tick `tick` and time `plant_time_s`; never goes back.

        A step far above the usual length of the ticks since the last one means that the clock was set: the ticks then
        count with their usual length.
        """
        if self._last is not None:
            last_tick, last_time_s = self._last
            self._offset_s -= self._clock_jump_s(max(1, tick - last_tick), plant_time_s - last_time_s)
        elif self._now_s is not None:
            # After a restart or a reconnection the time continues where it stopped, so down time ends no back-off.
            self._offset_s = self._now_s - plant_time_s
        self._last = tick, plant_time_s
        # Never less than before, not even by rounding.
        now_s = plant_time_s + self._offset_s
        self._now_s = now_s if self._now_s is None else max(self._now_s, now_s)
        return self._now_s

    def lags_s(self, ticks: Sequence[tuple[int, float]]) -> list[float]:
        """How much older than the last one each of these ticks is, given with the plant's time, oldest first.

        If the plant's clock was set back in between, so that it shows no later time, the age of earlier ticks is
        unknown: infinite. If it was set back by less than the time that has passed, ticks take at least the usual time.
        """
        lags_s = [0.0] * len(ticks)
        for i in range(len(ticks) - 2, -1, -1):
            tick, at_s = ticks[i]
            next_tick, next_s = ticks[i + 1]
            step_s = max(next_s - at_s, (next_tick - tick) * self._usual_tick_s) if next_s > at_s else math.inf
            lags_s[i] = lags_s[i + 1] + step_s
        return lags_s

    @property
    def _usual_tick_s(self) -> float:
        """The usual length of a tick; 0 while it is unknown."""
        return median_low(self._tick_lengths_s) if len(self._tick_lengths_s) >= TICK_LENGTHS_MIN else 0.0

    def _clock_jump_s(self, ticks: int, stepped_s: float) -> float:
        """The part of a step of the plant's clock over so many ticks that is not real time."""
        if stepped_s <= 0.0 or not self._is_live:
            return min(stepped_s, 0.0)  # a step back never counts, and the gaps of a recording always do
        usual_s = self._usual_tick_s
        set_ahead = stepped_s > self._longest_s(ticks)
        if usual_s or stepped_s <= UNKNOWN_S_MAX:
            self._tick_lengths_s.append(stepped_s / ticks)
        if not set_ahead:
            return 0.0
        _log.warning("%.0f s without a measurement, or the clock was set ahead: this time does not count", stepped_s)
        return stepped_s - ticks * usual_s

    def _longest_s(self, ticks: int) -> float:
        """The maximum duration of so many ticks."""
        tick_s = self._usual_tick_s or min(self._tick_lengths_s, default=math.inf)
        longest_s = (JUMP_FACTOR + MISSED_FACTOR * (ticks - 1)) * tick_s
        return longest_s if self._usual_tick_s else min(UNKNOWN_S_MAX, longest_s)

    def forget_tick_length(self) -> None:
        """Expect ticks of another length from now on."""
        self._tick_lengths_s.clear()

    def rebase(self) -> None:
        """Expect another plant, or a restarted one: the next observation follows the latest immediately."""
        self._last = None
