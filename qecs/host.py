"""Runs the cluster in real time and guards it with a lock.

A thread steps the cluster once per interval of real time. All access to the cluster needs `lock`; what a tick published
is immutable and can be used without it. The latest ticks are kept in a ring buffer, so that polling clients miss none.

A failed tick (on a full disk, for example) stops the cluster: the host reports the failure, still answers reads, and
refuses writes, because its state may no longer match the ledger.
"""

import logging
import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Set as AbstractSet
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from threading import Event, Lock, Thread
from typing import TYPE_CHECKING, Any

from qecs.cluster import TICK_S, Cluster, Snapshot
from qecs.errors import HeldError, InvalidRequestError, KeyReusedError, NotReadyError, StaleEpochError
from qecs.faults import Fault
from qecs.parameters import Parameters
from qecs.transaction_commits import CommitExecutor

if TYPE_CHECKING:
    from flask import Blueprint


# Fences writes by epoch, and executes each write once by its idempotency key.
#
# Every writer has an epoch, a number that grows with each change of leadership. Once a higher one was seen, lower ones
# are refused, so that a deposed leader cannot act. Every write has an idempotency key. The same key with the same
# content gets the first answer again without effect; with another content it is refused. A failed write is not
# remembered and may be repeated.
#
# A controller may hold the cluster by a lease, which it has to renew. The time is measured here, by this server's
# monotonic clock, so no clocks of two machines are compared. During a lease no other controller gets one without
# requesting a takeover, and writes under higher epochs are refused too: a controller without support for leases cannot
# replace the holder by mistake.
#
# The last `KEYS_MAX` keys are remembered, and neither keys, epoch nor lease outlive the process.


LEASE_MAX_S = 3600.0
KEYS_MAX = 10_000
TEXT_LENGTH_MAX = 128
EPOCH_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Lease:
    """The claim of one controller on the cluster."""

    holder: str  # which controller; the same after a restart of it
    name: str  # for display
    epoch: int  # the number of all its writes
    ttl_s: float  # for how long it counts after it was renewed, s; 0 gives it up


class WriteGate:
    """Executes each write once, and refuses stale epochs. Not thread-safe.

    Args:
        monotonic_s: the clock that leases are timed by, s.

    Attributes:
        epoch: the highest seen.
    """

    def __init__(self, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self.epoch = 0
        self._monotonic_s = monotonic_s
        self._lease: Lease | None = None
        self._renewed_s = 0.0
        self._answers: OrderedDict[str, tuple[object, dict[str, Any]]] = OrderedDict()

    def once(self, key: object, epoch: object, content: object, act: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the answer of `act`, or the first answer if this write happened before.

        Args:
            key: idempotency key, 1 to 128 printable characters.
            epoch: of the author, an integer from 0 on.
            content: what the write is about; compared with that of the first write under this key.
            act: executes the write.

        Raises:
            InvalidRequestError: key or epoch is malformed.
            StaleEpochError: a higher epoch was seen.
            HeldError: a controller with a lower epoch holds the cluster.
            KeyReusedError: the key was used for another content.
        """
        name, number = require_text("idempotency_key", key), _require_epoch(epoch)
        self._require_fresh(number)
        if number > self.epoch:
            self._require_free()
        self.epoch = number
        if name in self._answers:
            first_content, answer = self._answers[name]
            if first_content != content:
                raise KeyReusedError(f"idempotency key {name!r} was used before for something else")
            return answer
        answer = act()
        self._answers[name] = (content, answer)
        if len(self._answers) > KEYS_MAX:
            self._answers.popitem(last=False)
        return answer

    def hold(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Grant, renew or end a lease, and return it as `holder` does.

        Args:
            data: the request: `holder`, `name`, `epoch`, `ttl_s`, and `take_over` to end another controller's lease.

        Raises:
            InvalidRequestError: a field is malformed.
            StaleEpochError: a higher epoch was seen, or another controller has had this one.
            HeldError: another controller holds the cluster, and it is not to be taken over.
        """
        require_keys(data, {"holder", "name", "epoch", "ttl_s"}, {"take_over"})
        holder, name = require_text("holder", data["holder"]), require_text("name", data["name"])
        lease = Lease(holder, name, _require_epoch(data["epoch"]), _require_seconds(data["ttl_s"], 0.0, LEASE_MAX_S))
        take_over = require_flag(data, "take_over")
        another = self._lease is not None and self._lease.holder != lease.holder
        if another and not take_over:
            self._require_free()
        self._require_fresh(lease.epoch)
        if another and lease.epoch == self.epoch:
            raise StaleEpochError(f"epoch {lease.epoch} is another controller's: choose a higher one")
        self.epoch, self._lease, self._renewed_s = lease.epoch, lease, self._monotonic_s()
        return self.holder()

    def holder(self) -> dict[str, Any]:
        """Return the cluster's present or last holder as JSON values; `controller` is None if there was none."""
        if self._lease is None:
            return {"controller": None}
        silent_s = round(self._monotonic_s() - self._renewed_s, 3)
        return {"controller": {**asdict(self._lease), "silent_s": silent_s, "holds": self._is_held()}}

    def is_abandoned(self, epoch: int) -> bool:
        """Whether the controller that held the cluster under this epoch has gone: its lease has ended."""
        lease = self._lease
        return lease is not None and (epoch < lease.epoch or (epoch == lease.epoch and not self._is_held()))

    def _is_held(self) -> bool:
        return self._lease is not None and self._monotonic_s() - self._renewed_s < self._lease.ttl_s

    def _require_fresh(self, epoch: int) -> None:
        if epoch < self.epoch:
            raise StaleEpochError(f"epoch {epoch} is stale, {self.epoch} has been seen")

    def _require_free(self) -> None:
        if self._lease is not None and self._is_held():
            raise HeldError(
                f"{self._lease.name} holds the cluster under epoch {self._lease.epoch}: stop it, or take over"
            )


def require_keys(data: Mapping[str, Any], required: AbstractSet[str], optional: AbstractSet[str] = frozenset()) -> None:
    """Raise InvalidRequestError, which names the keys, if required ones are missing or others are unknown."""
    problems = [f"missing {key!r}" for key in sorted(required - data.keys())]
    problems += [f"unknown {key!r}" for key in sorted(data.keys() - required - optional)]
    if problems:
        raise InvalidRequestError("the body is wrong: " + ", ".join(problems))


def require_text(name: str, value: object) -> str:
    """Return a short printable text. Raises InvalidRequestError if it is none."""
    if not isinstance(value, str) or not 0 < len(value) <= TEXT_LENGTH_MAX or not value.isprintable():
        raise InvalidRequestError(f"{name} must be 1 to {TEXT_LENGTH_MAX} printable characters")
    return value


def _require_seconds(value: object, least_s: float, most_s: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not least_s <= value <= most_s:
        raise InvalidRequestError(f"ttl_s must be a number of seconds from {least_s:g} to {most_s:g}")
    return float(value)


def require_flag(data: Mapping[str, Any], name: str) -> bool:
    """Return an optional flag, False by default. Raises InvalidRequestError if it is neither true nor false."""
    value = data.get(name, False)
    if not isinstance(value, bool):
        raise InvalidRequestError(f"{name} must be true or false")
    return value


def _require_epoch(epoch: object) -> int:
    if type(epoch) is not int or not 0 <= epoch <= EPOCH_MAX:
        raise InvalidRequestError(f"epoch must be an integer between 0 and {EPOCH_MAX}")
    return epoch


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

    def routes(self) -> "Blueprint":
        """Return the routes of the QECS API over this cluster, to be registered in any Flask application."""
        from qecs.routes import qecs_blueprint  # noqa: PLC0415 - only served clusters need Flask

        return qecs_blueprint(self)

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
        """Return the state of the ledger for clients; call under the lock."""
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
        ends_s = None if ttl_s is None else self.cluster.tick * TICK_S + _require_seconds(ttl_s, TTL_MIN_S, TTL_MAX_S)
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
