"""Restores a model to its state from before the evidence became doubtful.

Contradictory evidence is detected only through averages, and by then a model has learned from it for some ticks. So
copies of the learned state are kept while it learns, and the latest sufficiently old copy replaces it.

Assumption: false evidence is doubted within `BACK_TICKS`; weaker errors, which take longer, move a model little.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

EVERY_TICKS = 10
BACK_TICKS = 30  # twice the time constant of the averages in which a doubt shows

State = TypeVar("State")


class Checkpoints(Generic[State]):
    """Copies of one model's learned state."""

    def __init__(self) -> None:
        self._kept: deque[tuple[int, State]] = deque()
        self._ticks = 0  # learned from; a gap makes nothing older

    def learned(self, copied: Callable[[], State]) -> None:
        """Count a tick that the model has learned from; `copied` gives a copy of its state, at times."""
        self._ticks += 1
        if self._ticks % EVERY_TICKS == 0:
            self._kept.append((self._ticks, copied()))
            while len(self._kept) > 1 and self._ticks - self._kept[1][0] >= BACK_TICKS:
                self._kept.popleft()

    def before_doubt(self) -> State | None:
        """The state of at least `BACK_TICKS` ago, not to be changed, or None if nothing had been learned by then."""
        while self._kept and self._ticks - self._kept[-1][0] < BACK_TICKS:
            self._kept.pop()
        if not self._kept:
            self._ticks = 0
            return None
        return self._kept[-1][1]
