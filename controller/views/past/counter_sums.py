"""Adds up the stored counters of each service's servers over time.

A week of counters takes seconds to decompress. So the whole period is read once, in coarse steps, and all long times
are answered from that overview. Only short times are read again, second by second.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from metrics.errors import IaceError
from metrics.observation import Count, Floats, Indices
from metrics.store.activity_store import ActivityStore

KINDS = (
    Count.ENDED,
    Count.ERRORS,
    Count.ANSWERED,
    Count.TOOK_MS,
    Count.REJECTED,
    Count.WAITING,  # its sum is the time that requests have waited, s
    Count.SERVICE_REQUESTS,
    Count.SERVICE_FAILED,
)
OVERVIEW_STEPS_MIN = 60  # a time with fewer steps of the overview is read again
ROWS_CACHED = 32  # the chart and the table of an incident need the same rows
_ADDRESS = re.compile(r"unix:|\w+://")  # from here on, a slash belongs to the server's name


class Sums(NamedTuple):
    """The counts in T steps that follow the Unix time `from_s`; float64[len(KINDS), T], NaN without data."""

    from_s: float
    step_s: float
    steps: int
    by_service: dict[str, Floats]

    @property
    def until_s(self) -> float:
        """The end of the last step."""
        return self.from_s + self.steps * self.step_s

    def within(self, from_s: float, until_s: float) -> Sums:
        """The steps that lie completely within that time."""
        first = max(0, math.ceil((from_s - self.from_s) / self.step_s))
        end = max(first, min(self.steps, math.floor((until_s - self.from_s) / self.step_s)))
        parts = {service: sums[:, first:end] for service, sums in self.by_service.items()}
        with_data = {service: sums for service, sums in parts.items() if not np.isnan(sums[0]).all()}
        return Sums(self.from_s + first * self.step_s, self.step_s, end - first, with_data)


def service_of_server(server: str) -> str:
    """The service in a server's name; "" where IACE governs a single one."""
    return _ADDRESS.split(server)[0].rpartition("/")[0]


class CounterSums:
    """Reads the sums from a store. If that fails, `on_error` gets the error, and the remaining steps have no data."""

    def __init__(self, store: ActivityStore, on_error: Callable[[IaceError], None]) -> None:
        self._store = store
        self._on_error = on_error
        self._overview = Sums(0.0, 1.0, 0, {})
        self._row_sums = lru_cache(ROWS_CACHED)(lambda row: row.group_sums(KINDS, _services_of(row.servers)[1]))

    def overview(self, from_s: float, until_s: float, step_s: float, on_progress: Callable[[float], None]) -> Sums:
        """Read the whole period, and keep it. `on_progress` gets the share that is done."""
        self._overview = self._read(from_s, until_s, step_s, on_progress)
        return self._overview

    def in_steps(self, from_s: float, until_s: float, step_s: float) -> Sums:
        """The sums in steps of `step_s`, or for a long time in those of the overview."""
        coarse = self._overview.within(from_s, until_s)
        return coarse if coarse.steps >= OVERVIEW_STEPS_MIN else self._read(from_s, until_s, step_s)

    def total(self, service: str, from_s: float, until_s: float) -> Floats | None:
        """float64[len(KINDS)], the counts of a service in that time, exact to the second; None without any."""
        middle = self.in_steps(from_s, until_s, 1.0)
        parts = [self._read(from_s, middle.from_s, 1.0), middle, self._read(middle.until_s, until_s, 1.0)]
        counts = [part.by_service[service] for part in parts if service in part.by_service]
        return np.asarray(np.nansum(np.hstack(counts), axis=1)) if counts else None

    def usual_wait_s(self, service: str) -> float:
        """For how long a request of a service waits at its server in the better times of the whole period."""
        counts = self._overview.by_service.get(service, np.zeros((len(KINDS), 0)))
        waited_s = counts[KINDS.index(Count.WAITING)]
        ended = counts[KINDS.index(Count.ENDED)]
        waits_s = waited_s[ended > 0.0] / ended[ended > 0.0]
        return float(np.quantile(waits_s, 0.1)) if waits_s.size else 0.0

    def _read(
        self, from_s: float, until_s: float, step_s: float, on_progress: Callable[[float], None] | None = None
    ) -> Sums:
        """Add up the whole steps in that time. A second is stored by its end."""
        first_s = (from_s // step_s + 1.0) * step_s
        steps = max(0, int((until_s + 1.0 - first_s) // step_s))
        sums: dict[str, Floats] = defaultdict(lambda: np.full((len(KINDS), steps), np.nan))
        latest_s: dict[tuple[str, ...], float] = {}  # two processes may have stored the same servers and seconds
        try:
            for row in self._store.rows(from_s, until_s + 1.0) if steps else ():
                ends_s, counts = self._row_sums(row)
                step_of = ((ends_s - first_s) // step_s).astype(np.intp)
                is_wanted = (step_of >= 0) & (step_of < steps) & (ends_s > latest_s.get(row.servers, -math.inf))
                if not is_wanted.any():
                    continue
                latest_s[row.servers] = ends_s[is_wanted].max()
                columns, first_seconds = np.unique(step_of[is_wanted], return_index=True)
                by_step = np.add.reduceat(counts[:, :, is_wanted], first_seconds, axis=2)
                for index, service in enumerate(_services_of(row.servers)[0]):
                    earlier = sums[service][:, columns]
                    sums[service][:, columns] = np.where(np.isnan(earlier), 0.0, earlier) + by_step[:, index]
                if on_progress is not None:
                    on_progress(float(columns[-1] / steps))
        except IaceError as error:
            self._on_error(error)
        return Sums(first_s - 1.0, step_s, steps, dict(sums))


@lru_cache(maxsize=4)
def _services_of(servers: tuple[str, ...]) -> tuple[list[str], Indices]:
    """The names of the services, and the index of each server's service."""
    names, service_of = np.unique([service_of_server(server) for server in servers], return_inverse=True)
    return names.tolist(), service_of
