"""Stores a run in virtual time in InfluxDB, dated so that it ends at the present.

Such a run lives through many minutes in a few seconds, and its length is known only at its end. So its lines wait in
memory, compressed, and get their time of day when the store is closed. A process that is killed sends nothing.
"""

import json
import time
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from metrics.store.influx import InfluxStore, InfluxTarget
from metrics.store.line_protocol import TIME_MIN_NS
from metrics.store.spool import BYTES_MAX, CLOSE_TIMEOUT_S
from metrics.store.writer import StoreAccounts

POINTS_PER_S_MIN = 5_000  # closing waits longer for many points; a server that fails ends it at once
_COMPRESSION = 1


class _Batch(NamedTuple):
    """Lines that wait for their time of day."""

    points: int
    compressed: bytes


class VirtualRunStore(InfluxStore):
    """An `InfluxStore` for times from any origin, which moves them all so that the latest one is the time of `close`.

    Args:
        target, directory, options: see `InfluxStore`.
        spool_bytes_max: also limits the lines in memory; the oldest are dropped first.
        wall_ns: the wall clock.
    """

    def __init__(
        self,
        target: InfluxTarget,
        directory: Path,
        *,
        spool_bytes_max: int = BYTES_MAX,
        wall_ns: Callable[[], int] = time.time_ns,
        **options: Any,  # noqa: ANN401 - those of the base class
    ) -> None:
        super().__init__(target, directory, spool_bytes_max=spool_bytes_max, **options)
        self._wall_ns = wall_ns
        self._batches: deque[_Batch] = deque()
        self._free_bytes = spool_bytes_max
        self._waiting_points = self._dropped_points = 0
        self._latest_ns = TIME_MIN_NS

    def put(self, lines: Sequence[str], rejected: int = 0) -> None:
        """Keep lines until `close`, and count `rejected` points; `StoreFailedError` if the store is closed."""
        super().put((), rejected)
        if not lines:
            return
        self._latest_ns = max(self._latest_ns, *(int(line.rpartition(" ")[2]) for line in lines))
        batch = _Batch(len(lines), zlib.compress(json.dumps(lines).encode(), _COMPRESSION))
        self._batches.append(batch)
        self._waiting_points += batch.points
        self._free_bytes -= len(batch.compressed)
        while self._free_bytes < 0:
            self._dropped_points += self._take_oldest().points

    def accounts(self) -> StoreAccounts:
        """Points so far by outcome; those that wait for the end of the run are buffered."""
        accounts = super().accounts()
        return replace(
            accounts,
            produced=accounts.produced + self._waiting_points + self._dropped_points,
            buffered=accounts.buffered + self._waiting_points,
            dropped=accounts.dropped + self._dropped_points,
        )

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Date and send the whole run; what the server does not take stays on disk for the next start."""
        shift_ns, sending_s = self._wall_ns() - self._latest_ns, self._waiting_points / POINTS_PER_S_MIN
        while self._batches:
            lines = json.loads(zlib.decompress(self._take_oldest().compressed))
            parts = (line.rpartition(" ") for line in lines)
            super().put([f"{values} {int(at_ns) + shift_ns}" for values, _, at_ns in parts])
            self.wait_until_stored(timeout_s)
        super().close(timeout_s + sending_s)

    def _take_oldest(self) -> _Batch:
        batch = self._batches.popleft()
        self._waiting_points -= batch.points
        self._free_bytes += len(batch.compressed)
        return batch
