"""Counts for how many consecutive ticks each node has looked bad, or clean.

This is debouncing with hysteresis: a node looks bad above the critical score, is *calm* otherwise, and is *clean* only
below a lower score.

Only ticks with trusted evidence count. During untrusted ticks the counters keep their values, and after
`PATIENCE_TICKS` of them in a row they are reset, because "consecutive" must not span a blackout. The counters are
volatile on purpose: after a restart every node must be confirmed again.

A *suspect* tick, such as one in which most nodes look bad, freezes the counters for any time. A node that began to look
bad in such a tick needs extra ticks before its confirmation begins; its count is negative until then.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.findings import SILENT_TICKS
from metrics.observation import Bools, Floats, PerNode, in_both

PATIENCE_TICKS = SILENT_TICKS  # untrusted ticks in a row that the counters survive
PROVEN_TICKS = 3  # bad ticks credited at once to a proven fault; enough for the default confirmation


class Confirmation:
    """Counters of consecutive bad and clean ticks, vectorised over any number of subjects.

    Attributes:
        bad: int32[n], ticks in a row above the critical value; negative while extra ticks are required first.
        calm: int32[n], ticks in a row not above the critical value.
        clean: int32[n], ticks in a row below the re-admission value.
    """

    def __init__(self, subjects: int) -> None:
        self._counts: NDArray[np.int32] = np.zeros((3, subjects), dtype=np.int32)
        self.bad, self.calm, self.clean = self._counts  # its rows, which change with it
        self._blind: NDArray[np.int32] = np.zeros(subjects, dtype=np.int32)  # ticks in a row without evidence
        self._bad_now: Bools = np.zeros(subjects, dtype=np.bool_)

    def update(
        self,
        score: Floats,
        trusted: Bools,
        *,
        critical: float,
        clean_below: PerNode,
        suspect: Bools | None = None,
        proven: Bools | None = None,
    ) -> None:
        """Count one tick.

        Args:
            score: float64[n]; NaN and infinity are never trusted.
            trusted: bool[n].
            critical: the score above which a subject looks bad.
            clean_below: the re-admission value, of all subjects or of each.
            suspect: bool[n], subjects whose counters stay unchanged in this tick; None if there are none.
            proven: bool[n], subjects with a fault that is known to last. If they look bad, their count rises to
                `PROVEN_TICKS` at once. None if there are none.
        """
        is_valid = trusted & np.isfinite(score)
        is_bad = score > critical
        counts = (self._counts + 1) * np.array((is_bad, ~is_bad, score < clean_below))
        blind = np.where(is_valid, 0, self._blind + 1)
        if np.count_nonzero(blind):
            counts = np.where(is_valid, counts, np.where(blind <= PATIENCE_TICKS, self._counts, 0))
        self._bad_now = is_valid & is_bad
        if suspect is not None:
            counts = np.where(suspect, self._counts, counts)
            blind = np.where(suspect, self._blind, blind)
            self._bad_now &= ~suspect
        self._counts[:] = counts
        self._blind = blind
        if proven is not None and np.count_nonzero(proven):
            self.bad[proven & self._bad_now & (self.bad > 0) & (self.bad < PROVEN_TICKS)] = PROVEN_TICKS

    def repeat(self, ticks: int) -> None:
        """Count further ticks like the last one, for the subjects that had evidence in it."""
        self._counts += ticks * np.array((self._bad_now, self.calm > 0, self.clean > 0)) * (self._blind == 0)

    def delay_confirmation(self, subjects: NDArray[np.bool_], ticks: int) -> None:
        """Require `ticks` extra bad ticks of the given subjects before their confirmation begins."""
        self.bad[subjects] = -ticks

    def moved_to(self, before: Sequence[str], now: Sequence[str]) -> Confirmation:
        """Counters for the subjects `now` instead of `before`: remaining ones keep theirs, new ones start at 0."""
        moved = Confirmation(len(now))
        source, target = in_both(before, now)
        moved._counts[:, target] = self._counts[:, source]
        moved._blind[target] = self._blind[source]
        return moved

    def confirmed(self, ticks: int) -> NDArray[np.bool_]:
        """bool[n], bad for at least `ticks` ticks in a row including the latest; stale evidence confirms nothing."""
        confirmed: NDArray[np.bool_] = self._bad_now & (self.bad >= ticks)
        return confirmed

    def restart(self, subjects: NDArray[np.intp] | None = None) -> None:
        """Reset the counters of the given subjects, or of all; required extra ticks remain."""
        chosen = slice(None) if subjects is None else subjects
        self.bad[chosen] = np.minimum(self.bad[chosen], 0)
        self._counts[1:, chosen] = 0
        self._blind[chosen] = 0
