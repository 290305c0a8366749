"""Finds, with hindsight, the times in which a fault has shown. The detector's fault also spans pauses of minutes."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator

import numpy as np

from controller.backtest.logs.ordering import Tries
from metrics.fleet.requests.faults import ALL_ROUTES, BAD_ANSWERS, Fault, FaultKind
from metrics.fleet.requests.table import Bools, answers_of
from metrics.observation import Floats

ROWS_MAX = 2_000_000  # of all servers together; later faults are not divided
PAUSE_MIN_S = 30.0
PROOF_NATS = 7.0  # for a burst or a pause, beyond the logarithm of the number of requests
USUAL_MIN = 0.01  # the share of bad requests that a pause may have in any case
SHARE_MAX = 0.9  # of bad requests that is expected in a burst, so that a single good one proves little

ANSWERS = {kind: answer for answer, kind in BAD_ANSWERS.items()}
_ROW = np.dtype([("at_s", np.float64), ("took_ms", np.float32), ("answer", np.uint8)])


class Bursts:
    """Keeps the tries of each server while it has a fault."""

    def __init__(self) -> None:
        self._rows = defaultdict[int, list[np.ndarray]](list)
        self._row_count = 0
        self._full_from_s = math.inf

    def add(self, tries: Tries, faults: Iterable[Fault], servers: int) -> None:
        """Add the next tries of a log with so many servers, and the faults that they may belong to."""
        since_s = np.full(servers, np.inf)
        for fault in faults:
            since_s[fault.server] = min(since_s[fault.server], fault.since_s)
        if np.isinf(since_s).all():
            return
        chosen = np.flatnonzero(tries.at_s >= since_s[tries.server])
        self._row_count += len(chosen)
        if self._row_count > ROWS_MAX:
            self._full_from_s = min(self._full_from_s, float(tries.at_s[0]))
            return
        chosen = chosen[tries.server[chosen].argsort(kind="stable")]
        rows = np.empty(len(chosen), _ROW)
        rows["at_s"] = tries.at_s[chosen]
        rows["took_ms"] = tries.took_ms[chosen]
        rows["answer"] = answers_of(tries.status[chosen])
        numbers, starts = np.unique(tries.server[chosen], return_index=True)
        for server, part in zip(numbers.tolist(), np.split(rows, starts[1:]), strict=False):
            self._rows[server].append(part)

    def of(self, fault: Fault) -> list[tuple[float, float]]:
        """The start and the end of each burst of a fault; its whole time if the tries show none."""
        whole_period = [(fault.since_s, fault.until_s)]
        parts = self._rows.get(fault.server)
        if not parts or fault.route != ALL_ROUTES or fault.until_s >= self._full_from_s:
            return whole_period
        if len(parts) > 1 or (np.diff(parts[0]["at_s"]) < 0.0).any():
            joined = np.concatenate(parts)
            parts[:] = [joined[joined["at_s"].argsort(kind="stable")]]
        times_s = parts[0]["at_s"]
        rows = parts[0][times_s.searchsorted(fault.since_s) : times_s.searchsorted(fault.until_s, side="right")]
        if fault.kind is FaultKind.SLOW:
            is_bad = rows["took_ms"] > math.sqrt(fault.took_ms * fault.peers_ms)
        elif fault.kind in ANSWERS:
            is_bad = rows["answer"] == ANSWERS[fault.kind]
        else:
            return whole_period
        bursts = list(_bursts(rows["at_s"], is_bad, float(np.fmax(fault.peers_share, USUAL_MIN))))
        if bursts and rows["at_s"][0] - fault.since_s > 1.0:  # it has begun in a batch that was not kept
            bursts[0] = fault.since_s, bursts[0][1]
        return bursts or whole_period


def _bursts(at_s: Floats, is_bad: Bools, usual: float) -> Iterator[tuple[float, float]]:
    """The stretches with a high share of bad requests, between pauses that chance does not explain."""
    after_bad = is_bad[1:][is_bad[:-1]]
    share = min(float(after_bad.mean()), SHARE_MAX) if after_bad.size else 0.0
    if share <= 2.0 * usual:
        return
    rise = math.log(share / usual)
    nats = np.where(is_bad, rise, math.log((1.0 - share) / (1.0 - usual))).cumsum()
    needed = PROOF_NATS + math.log(len(at_s))
    bad_rows = np.flatnonzero(is_bad)
    first_s, low = math.nan, math.inf  # the start of the present stretch, and the sum before it
    last_s, high = math.nan, -math.inf  # its end, and the sum there
    for now_s, total in zip(at_s[bad_rows].tolist(), nats[bad_rows].tolist(), strict=True):
        is_proven = high - low >= needed
        has_paused = is_proven and high - (total - rise) >= needed and now_s - last_s >= PAUSE_MIN_S
        if has_paused:
            yield first_s, last_s
        if has_paused or (not is_proven and total - rise < low):
            first_s, low, high = now_s, total - rise, -math.inf
        if total > high:
            last_s, high = now_s, total
    if high - low >= needed:
        yield first_s, last_s
