"""Runs the cluster in real time and guards it with a lock.

A thread steps the cluster once per interval of real time. All access to the cluster needs `lock`; what a tick published
is immutable and can be used without it. The latest ticks are kept in a ring buffer, so that polling clients miss none.

A failed tick (on a full disk, for example) stops the cluster: the host reports the failure, still answers reads, and
refuses writes, because its state may no longer match the ledger.
"""

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from threading import Event, Lock, Thread
from typing import Any

from qecs.cluster import TICK_S, Cluster, Snapshot
from qecs.errors import InvalidRequestError, NotReadyError
from qecs.faults import Fault
from qecs.parameters import Parameters
from qecs.transaction_commits import CommitExecutor
from qecs.write_gate import WriteGate, require_seconds

RING_TICKS_MAX = 512
TTL_MIN_S, TTL_MAX_S = 1e-3, 1e9
_RING_BYTES_MAX = 256 * 1024 * 1024
_TICK_BYTES_A_NODE = 73  # nine signals of eight bytes, and a flag

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(frozen=True, slots=True, eq=False)
class TickRecord:
    """One tick as clients see it."""

    snapshot: Snapshot  # what the cluster published
    parameters: Parameters  # the settings at that time
    timestamp: str  # wall-clock time of publication, ISO 8601, UTC


class ClusterHost:
    """A cluster that runs in real time and can be shared between threads.

    Args:
        cluster: from now on to be used under `lock` only.
        interval_s: real seconds between ticks.
        allow_faults: whether clients may inject faults.
        ring_ticks: past ticks that are kept for polling clients, fewer of a huge cluster; 1 if the caller takes every
            tick immediately.

    Attributes:
        lock: guards `cluster`, `desk`, `gate` and the isolations.
        desk: executes single transactions.
        gate: fences writes.
        failure: why the cluster stopped, None while it runs.

    Raises:
        InvalidRequestError: the interval is not positive.
    """

    def __init__(
        self, cluster: Cluster, *, interval_s: float = 1.0, allow_faults: bool = False, ring_ticks: int = RING_TICKS_MAX
    ) -> None:
        if not 0.0 < interval_s < math.inf:
            raise InvalidRequestError(f"the interval must be a positive number of seconds, not {interval_s}")
        self.cluster = cluster
        self.interval_s = interval_s
        self.allow_faults = allow_faults
        self.lock = Lock()
        self.desk = CommitExecutor(cluster)
        self.gate = WriteGate()
        self.failure: str | None = None
        self._limits_s: dict[str, float] = {}
        self._fault_epochs: dict[str, int] = {}  # of the controllers that have injected faults
        self._trial: tuple[Parameters, int] | None = None  # those before the trial, and the epoch of its controller
        fitting = _RING_BYTES_MAX // (_TICK_BYTES_A_NODE * len(cluster.node_ids))
        self._ring: deque[TickRecord] = deque(maxlen=max(1, min(ring_ticks, fitting)))
        self._stopping = Event()
        self._thread: Thread | None = None

    def start(self) -> None:
        """Run the cluster in a separate thread."""
        self._thread = Thread(target=self._live, name="qecs-ticks", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread after the tick in progress, and release the ledger."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        with self.lock:
            self.cluster.ledger.close()

    def tick(self) -> TickRecord:
        """Advance the cluster by one tick now and publish it."""
        with self.lock:
            parameters = self.cluster.parameters
            snapshot = self.cluster.step()
            record = TickRecord(snapshot, parameters, datetime.now(UTC).isoformat(timespec="milliseconds"))
            self._ring.append(record)
            for node in [node for node, limit_s in self._limits_s.items() if limit_s <= snapshot.time_s]:
                self.restore(node)
            self._end_abandoned_tests()
        return record

    def latest(self) -> TickRecord:
        """Return the latest tick. Raises NotReadyError if there was none yet."""
        if not self._ring:
            raise NotReadyError("there has been no tick yet")
        return self._ring[-1]

    def after(self, tick: int, limit: int) -> list[TickRecord]:
        """Return up to `limit` of the kept ticks after `tick`, oldest first; call under the lock."""
        return [record for record in self._ring if record.snapshot.tick > tick][:limit]

    def require_alive(self) -> None:
        """Refuse a write to a cluster that has stopped. Raises NotReadyError if it has."""
        if self.failure is not None:
            raise NotReadyError(f"the cluster has stopped: {self.failure}")

    def ledger_summary(self) -> dict[str, Any]:
        """Return the latest block and the supply.

        Call this under the lock.
        """
        ledger = self.cluster.ledger
        return {
            "tip": asdict(ledger.tip),
            "height": ledger.height,
            "supply": ledger.supply,
            "supply_genesis": ledger.supply_genesis,
            "supply_nodes": int(self.cluster.balances.sum()),
            "supply_guests": self.desk.guest_supply(),
            "last_tick": ledger.last_tick,
            "nodes": ledger.nodes,
            "cluster_bounds": ledger.cluster_bounds.tolist(),
        }

    def ledger_tips(self) -> dict[str, Any]:
        """Return each node's tip as an index into the distinct ones, and the ledger at the same moment."""
        tips, tip_of = self.cluster.ledger.tips()
        return {
            "ledger": self.ledger_summary(),
            "tips": [asdict(tip) for tip in tips],
            "nodes": list(self.cluster.node_ids),
            "tip_of": tip_of.tolist(),
        }

    def write(
        self, key: object, epoch: object, change: Callable[..., Any], *values: object, **options: object
    ) -> dict[str, Any]:
        """Execute one of the changes below under the lock and return its answer; errors as for `WriteGate.once`."""
        with self.lock:
            self.require_alive()
            content = (change.__name__, *values, *options.values())
            return self.gate.once(key, epoch, content, lambda: change(*values, **options))

    def hold(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Grant, renew or end a controller's lease, see `WriteGate.hold`; call under the lock.

        What a former controller left from its tests ends before the next one reads anything.
        """
        answer = self.gate.hold(data)
        self._end_abandoned_tests()
        return answer

    # Changes, called under the lock. Each returns an answer for the client.

    def inject(self, fault: Fault, epoch: int | None) -> dict[str, Any]:
        """Start a fault; one of a controller with a lease ends with that lease at the latest.

        Raises:
            InvalidRequestError, UnknownTargetError: see `Cluster.inject`.
        """
        self.cluster.inject(fault)
        self._fault_epochs.pop(fault.id, None)
        if epoch is not None:
            self._fault_epochs[fault.id] = epoch
        return self._success(fault=fault.to_dict())

    def clear(self, fault: str) -> dict[str, Any]:
        """End a fault."""
        return self._success(cleared=self.cluster.clear(fault))

    def apply(self, parameters: Parameters, epoch: int, *, trial: bool = False) -> dict[str, Any]:
        """Set the parameters.

        Args:
            parameters: used from the next tick on.
            epoch: of the controller that sets them.
            trial: return to the previous ones when the lease of that controller ends, unless `keep_trial` or another
            `apply` comes first.
        """
        previous = self._trial[0] if self._trial else self.cluster.parameters
        self.cluster.apply(parameters)
        self._trial = (previous, epoch) if trial else None
        return self._success(parameters=parameters.to_dict())

    def keep_trial(self) -> dict[str, Any]:
        """Make the parameters on trial permanent."""
        self._trial = None
        return self._success(parameters=self.cluster.parameters.to_dict())

    def isolate(self, node: str, ttl_s: float | None) -> dict[str, Any]:
        """Isolate a node.

        Args:
            node: its id.
            ttl_s: plant seconds after which it ends, None for never. The latest request counts, so that a new request
            for an isolated node renews its limit.

        Raises:
            InvalidRequestError: `ttl_s` is no positive number of seconds, or is above `TTL_MAX_S`.
            UnknownTargetError: there is no such node.
        """
        ends_s = None if ttl_s is None else self.cluster.tick * TICK_S + require_seconds(ttl_s, TTL_MIN_S, TTL_MAX_S)
        changed = self.cluster.isolate(node)
        self._limits_s.pop(node, None)
        if ends_s is not None:
            self._limits_s[node] = ends_s
        return self._success(node=node, isolated=True, changed=changed, until_s=self.limit_s(node))

    def restore(self, node: str) -> dict[str, Any]:
        """End the isolation of a node. Raises UnknownTargetError if there is no such node."""
        changed = self.cluster.restore(node)
        self._limits_s.pop(node, None)
        return self._success(node=node, isolated=False, changed=changed, until_s=None)

    def limit_s(self, node: str) -> float | None:
        """Return the plant time at which the node's isolation ends automatically, None if it does not."""
        return self._limits_s.get(node)

    def _success(self, **fields: object) -> dict[str, Any]:
        return {"status": "success", **fields, "tick": self.cluster.tick}

    def _live(self) -> None:
        next_s = time.monotonic()
        while not self._stopping.wait(max(0.0, next_s - time.monotonic())):
            try:
                self.tick()
            except Exception as error:  # noqa: BLE001 # the thread's last resort: the host must report any error
                self.failure = f"{type(error).__name__}: {error}"
                _log.exception("the cluster has stopped")
                return
            # Late ticks are not caught up, because a burst of ticks would not take seconds.
            next_s = max(next_s + self.interval_s, time.monotonic())

    def _end_abandoned_tests(self) -> None:
        """End the faults and the parameter trial of controllers whose lease has ended."""
        if self._trial is not None and self.gate.is_abandoned(self._trial[1]):
            _log.warning("a controller has gone during a trial: the parameters are those before it again")
            self.cluster.apply(self._trial[0])
            self._trial = None
        # After the trial, whose rollback may bring back a misconfiguration.
        for fault in [fault for fault, epoch in self._fault_epochs.items() if self.gate.is_abandoned(epoch)]:
            del self._fault_epochs[fault]
            self.cluster.clear(fault)
