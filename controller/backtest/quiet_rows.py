"""Finds the rows of a recording that its replay may leave out, since no finding can follow from them.

The detector takes one row at a time, which is slow. These tests take all rows at once, and err on the safe side: a
row has a *sign* if it gives any of the detector's hypotheses nearly the evidence that a proof needs.
"""

import math
from collections.abc import Sequence

import numpy as np

from metrics.fleet.detector.hypotheses import HYPOTHESES, Hypothesis
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.references import PAST_S
from metrics.fleet.detector.scores import PROOF_NATS
from metrics.fleet.model import nats_against
from metrics.observation import Bools, Floats, Indices
from state.nodes.evidence.workload import HISTORY_TICKS

SHARE_PART = 0.4  # of a hypothesis's share of bad answers; a smaller share speaks against it
LAG_PART = 0.4  # of its logarithmic lag, for which the detector needs a half
LEARNING_S = 3.0 * PAST_S  # in which the detector replaces nearly all of a server's past
GAP_STEPS = 1.5  # from which rows are missing


class QuietRows:
    """Collects the signs in the signals of a recording. All values are float64[T, N], and `members` are peers."""

    def __init__(self, times_s: Floats, step_s: float, members: Sequence[Indices]) -> None:
        self._step_s = step_s
        self._members = members
        self._has_sign = np.diff(times_s, prepend=-math.inf) > GAP_STEPS * step_s

    def check_presence(self, has_data: Bools) -> None:
        """Look for servers that come, go or pause, since they may have been started."""
        self._has_sign[1:] |= (has_data[1:] != has_data[:-1]).any(axis=1)

    def check_answers(self, symptom: Symptom, bad: Floats, requests: Floats) -> None:
        """Look for servers with many bad answers, and for services with more than usual."""
        self.check_presence(np.isfinite(bad) & (requests > 0.0))
        bad, requests = np.fmax(bad, 0.0), np.fmax(requests, 0.0)
        for hypothesis in self._provable(symptom):
            surplus = self._summed(bad - SHARE_PART * hypothesis.size * requests, hypothesis)
            self._has_sign |= (surplus > 0.0).any(axis=1)
        if symptom is not Symptom.ERRORS:  # no KPI counts the others
            return
        for servers in self._members:
            errors, total = (counts[:, servers].sum(axis=1) for counts in (bad, requests))
            usual = np.maximum(np.median(errors / np.maximum(total, 1.0)), 1.0 / (total + 2.0))
            self._has_sign |= nats_against(np.minimum(errors, total), total, usual) > PROOF_NATS

    def check_durations(self, durations: Floats, requests: Floats) -> None:
        """Look for servers that lag behind their peers."""
        is_timed = (durations > 0.0) & (durations < math.inf) & ~(requests <= 0.0)
        self.check_presence(is_timed)
        levels = np.log(np.where(is_timed, durations, 1.0))
        for servers in self._members:
            peers = is_timed[:, servers].sum(axis=1, keepdims=True) - 1
            peers_level = (levels[:, servers].sum(axis=1, keepdims=True) - levels[:, servers]) / np.maximum(peers, 1)
            lag = (levels[:, servers] - peers_level) * (is_timed[:, servers] & (peers > 0))
            for hypothesis in self._provable(Symptom.SLOW):
                surplus = self._summed(lag - LAG_PART * math.log(hypothesis.size), hypothesis)
                self._has_sign |= (surplus > 0.0).any(axis=1)

    def keep_all(self) -> None:
        """Leave out no row, as a signal has no such test."""
        self._has_sign[:] = True

    def result(self, warm_up_s: float) -> Bools:
        """bool[T], the rows far from any sign. A replay needs the rows before one to learn what is usual."""
        rows = np.arange(len(self._has_sign))
        signs = np.append(rows[self._has_sign], math.inf)  # the first row has one
        following = signs.searchsorted(rows, "right")
        rows_until, rows_since = signs[following] - rows, rows - signs[following - 1]
        is_quiet: Bools = rows_since * self._step_s > max(warm_up_s, LEARNING_S)
        is_quiet &= (rows_until > HISTORY_TICKS) & (rows_until > LEARNING_S / self._step_s)
        is_quiet[-1] = False  # it ends the replay
        return is_quiet

    def _provable(self, symptom: Symptom) -> list[Hypothesis]:
        return [fault for fault in HYPOTHESES if fault.symptom is symptom and fault.lasts_s < math.inf]

    def _summed(self, values: Floats, hypothesis: Hypothesis) -> Floats:
        """The sums over the fewest rows that can prove a hypothesis, each at its last row."""
        rows = max(hypothesis.intervals_min, math.ceil(hypothesis.lasts_s / self._step_s))
        sums = values.cumsum(axis=0)
        sums[rows:] -= sums[:-rows].copy()
        return sums
