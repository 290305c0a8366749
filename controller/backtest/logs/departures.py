"""Notes when the servers with a fault leave a past log, also if another server takes over their name later."""

from collections.abc import Iterable

import numpy as np

from controller.backtest.logs.ordering import Tries
from metrics.fleet.requests.faults import Fault
from metrics.observation import Floats

GONE_S, GONE_PAUSES = 60.0, 20.0  # a server has left after this time without a request, and so many of its usual pauses
AFTER_FAULT_S = 2.0  # for which a server may still answer after the last bad request of its shutdown


class Departures:
    """The long times without requests of each server, from the batch in which it had its first fault."""

    def __init__(self) -> None:
        self._last_s: Floats = np.zeros(0)  # NaN for a server without a fault
        self._gaps: dict[int, list[tuple[float, float]]] = {}

    def add(self, tries: Tries, faults: Iterable[Fault], servers: int) -> None:
        """Add the next tries of a log with so many servers, and the faults that are known after them."""
        self._last_s = np.pad(self._last_s, (0, servers - len(self._last_s)), constant_values=np.nan)
        for fault in faults:
            if np.isnan(self._last_s[fault.server]):
                self._last_s[fault.server] = np.inf
        is_followed = ~np.isnan(self._last_s)
        if not is_followed.any():
            return
        rows = np.flatnonzero(is_followed[tries.server])
        rows = rows[tries.server[rows].argsort(kind="stable")]
        server = tries.server[rows]
        at_s = tries.at_s[rows]
        before_s = np.where(np.diff(server, prepend=-1) != 0, self._last_s[server], np.roll(at_s, 1))
        for row in np.flatnonzero(at_s - before_s >= GONE_S).tolist():
            self._gaps.setdefault(server.item(row), []).append((before_s.item(row), at_s.item(row)))
        is_last = np.diff(server, append=-1) != 0
        self._last_s[server[is_last]] = at_s[is_last]

    def ends_with(self, fault: Fault, last_s: float, service_last_s: float) -> bool:
        """Whether a server has left right after this fault; `last_s` is the time of its last request in the log."""
        pause_s = (fault.until_s - fault.since_s) / max(fault.requests - 1, 1)
        return fault.requests > 0 and any(
            abs(from_s - fault.until_s) <= AFTER_FAULT_S + pause_s
            and until_s - from_s >= max(GONE_PAUSES * pause_s, AFTER_FAULT_S)
            for from_s, until_s in (*self._gaps.get(fault.server, ()), (last_s, service_last_s))
        )
