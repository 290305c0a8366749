"""Defines the protocol to which every governed system is adapted, its values, and wrappers around a plant.

A plant states its capabilities. Unsupported calls raise `UnsupportedError`, as the protocol's own methods do, and the
checks that need them are skipped with the reason. Every call has a total deadline and ends in an answer or in a
`PlantError`: `PlantUnavailableError` (no answer, too late, or unintelligible: the effect is unknown) or
`PlantRefusedError` (the plant answered and refused).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from inspect import signature
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar

from metrics.errors import PlantUnavailableError, UnsupportedError
from metrics.observation import Capability, NodeId, Observation, Parameters, ServiceId

if TYPE_CHECKING:
    from controller.system.clock import Clock
    from controller.views.telemetry.counters import Meter

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class CommitAnswer:
    """The plant's answer to one ledger transaction.

    Attributes:
        http_status: 200, 400 or 409 (the embedded plant answers with the same numbers).
        status: "APPROVED", "REJECTED" or another answer of the plant.
        body: the whole answer, for comparing an identical replay with the first answer.
    """

    http_status: int
    status: str
    body: Mapping[str, object]

    @property
    def approved(self) -> bool:
        """Whether the plant approved the transaction."""
        return self.http_status == 200 and self.status == "APPROVED"  # noqa: PLR2004 - HTTP OK

    @property
    def reason(self) -> str:
        """The plant's message for a refusal."""
        return str(self.body.get("reason") or self.body.get("message") or self.status)


@dataclass(frozen=True, slots=True)
class LedgerTip:
    """The end of a chain: the height of its last block and that block's hash (hex)."""

    height: int
    hash: str


@dataclass(frozen=True, slots=True)
class LedgerState:
    """The state of the ledger as the plant reports it: tip, supply, supply at genesis, and each node's tip.

    `balances_total` is the sum of all balances that the plant itself holds (nodes and other accounts).
    """

    tip: LedgerTip
    supply: int
    supply_genesis: int
    balances_total: int
    node_tips: Mapping[NodeId, LedgerTip] = field(default_factory=dict)


OBSERVE_INTERVALS = 3.0  # that one observation may take on a busy machine,
OBSERVE_MAX_S = 20.0  # but no longer than this
SILENT_TICKS = 3.0  # that a slow plant may miss, or be too busy for, before it counts as unavailable


@dataclass(frozen=True, slots=True)
class PlantInfo:
    """A plant's description of itself.

    Attributes:
        name: which adapter and which system, e.g. "embedded" or "http://127.0.0.1:8080".
        system: the governed system and its version, e.g. "qecs 1.5".
        capabilities: the calls that it supports.
        seed: the plant's seed, where it has one, else None.
        real_time: True if ticks arrive in real time; False if `observe` advances a virtual clock.
        interval_s: real seconds between the plant's ticks; 0 for a virtual one.
        other_names: earlier names of the same plant.
        nodes: how many nodes a fleet has at the connection; 0 if that is unknown.
    """

    name: str
    system: str
    capabilities: frozenset[Capability]
    seed: int | None
    real_time: bool
    interval_s: float
    other_names: frozenset[str] = frozenset()
    nodes: int = 0

    def observe_s(self, deadline_s: float = 0.0) -> float:
        """The time limit of an observation, s; at least `deadline_s`."""
        return max(deadline_s, min(OBSERVE_INTERVALS * self.interval_s, OBSERVE_MAX_S))

    def patience_s(self, unavailable_s: float) -> float:
        """The time without a new tick after which it counts as unavailable, s; at least `unavailable_s`."""
        return max(unavailable_s, SILENT_TICKS * max(self.interval_s, self.observe_s()))


class Plant(Protocol):
    """A governed system. An adapter supports the methods that it overrides; the others raise `UnsupportedError`."""

    @property
    def info(self) -> PlantInfo:
        """The plant's name, system and capabilities; known after the first successful `connect`."""
        ...

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the plant and read its capabilities."""
        del deadline_s
        raise UnsupportedError("connect")

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest fencing epoch that the plant has seen so far, 0 if none; the controller's must be higher."""
        del deadline_s
        raise UnsupportedError("epoch_seen")

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first; empty if there is no new one.

        A virtual plant advances by exactly one tick a call.
        """
        del deadline_s
        raise UnsupportedError("observe")

    def remember(self, isolated: frozenset[NodeId]) -> None:
        """Remember the nodes that the caller's journal holds isolated; called before each `observe`.

        For systems that cannot record which controller isolated a node.
        """
        del isolated

    def expect(self, isolating: frozenset[NodeId], restoring: frozenset[NodeId]) -> None:
        """Learn that calls of `isolate` and `restore` for these nodes follow now, for systems that can join them."""
        del isolating, restoring

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give every node its full share of the traffic, except readmitted nodes on probation, which get a part of it.

        Called before each `observe` by a controller that may act, for systems with adjustable shares. The next call
        repeats a failed change.
        """
        del on_probation, deadline_s

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The service settings stored in the system itself, as texts by their names in [services.NAME]."""
        return {}

    def past(self, span_s: float, deadline_s: float) -> Sequence[Observation]:
        """The ticks of the last `span_s` seconds, oldest first; empty if the system does not store them."""
        del span_s, deadline_s
        return ()

    def isolated(self) -> frozenset[NodeId]:
        """The nodes that the plant itself holds isolated, read now."""
        raise UnsupportedError(Capability.ISOLATE)

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node; the same key again has no further effect."""
        del node, key, epoch, ttl_s, reason
        raise UnsupportedError(Capability.ISOLATE)

    def reduce(self, node: NodeId, share: float, *, key: str, epoch: int, ttl_s: float) -> None:
        """Isolate a node in part: it keeps `share` of its usual requests until `restore`."""
        del node, share, key, epoch, ttl_s
        raise UnsupportedError(Capability.ISOLATE)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node; the same key again has no further effect."""
        del node, key, epoch
        raise UnsupportedError(Capability.ISOLATE)

    def parameters(self) -> Parameters:
        """The current parameters, read from the plant."""
        raise UnsupportedError(Capability.PARAMETERS)

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters; the same key again has no further effect.

        With `trial` they apply until `keep_trial` or `apply` is called. A plant that supports trials restores the
        previous ones if the controller's lease ends first.
        """
        del parameters, key, epoch, trial
        raise UnsupportedError(Capability.PARAMETERS)

    def keep_trial(self, *, key: str, epoch: int) -> None:
        """Make the parameters on trial permanent; without a trial this has no effect."""
        del key, epoch

    def inject(self, fault: Mapping[str, object], *, key: str, epoch: int) -> None:
        """Start a fault; `fault` is the JSON form that the plant's scenario files use."""
        del fault, key, epoch
        raise UnsupportedError(Capability.FAULTS)

    def clear(self, fault_id: str, *, key: str, epoch: int) -> None:
        """End a fault."""
        del fault_id, key, epoch
        raise UnsupportedError(Capability.FAULTS)

    def ledger(self) -> LedgerState:
        """Tip, supply and each node's tip, read now."""
        raise UnsupportedError(Capability.LEDGER)

    def blocks(self, start: int, limit: int) -> Sequence[Mapping[str, object]]:
        """Up to `limit` blocks from height `start` on, in the JSON form of `GET /ledger/blocks`."""
        del start, limit
        raise UnsupportedError(Capability.LEDGER)

    def commit(self, transaction: Mapping[str, object]) -> CommitAnswer:
        """Submit a transaction to the live ledger; a refusal is an answer, not an error."""
        del transaction
        raise UnsupportedError(Capability.COMMIT)

    def balance(self, account: str) -> int:
        """The balance of a node or another account, tokens."""
        del account
        raise UnsupportedError(Capability.LEDGER)

    def close(self) -> None:
        """Close the connection; the plant is left as it is."""
        ...


READING = ("connect", "epoch_seen", "observe", "past", "isolated", "parameters", "ledger", "blocks", "balance")
CHANGING = ("isolate", "reduce", "restore", "apply", "keep_trial", "inject", "clear", "commit")


class WrappedPlant(Plant):
    """Passes every call on to `plant`; subclasses override `_call` to wrap those of `READING` and `CHANGING`."""

    def __init__(self, plant: Plant) -> None:
        self._plant = plant

    def _call(self, call: Callable[[], T], deadline_s: float | None = None) -> T:
        """Make one call to the plant; `deadline_s` is None for calls without a deadline."""
        del deadline_s
        return call()

    @property
    def info(self) -> PlantInfo:
        """The plant's name, system and capabilities."""
        return self._plant.info

    def remember(self, isolated: frozenset[NodeId]) -> None:
        """Remember the nodes that the caller's journal holds isolated."""
        self._plant.remember(isolated)

    def expect(self, isolating: frozenset[NodeId], restoring: frozenset[NodeId]) -> None:
        """Learn which calls follow now; this changes nothing."""
        self._plant.expect(isolating, restoring)

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give every node its full share of the traffic, except those on probation."""
        self._plant.share_work(on_probation, deadline_s)

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The service settings stored in the system itself."""
        return self._plant.service_settings()

    def close(self) -> None:
        """Close the plant."""
        self._plant.close()


def _passed_on(name: str) -> Callable[..., object]:
    """A method that makes the same call to the wrapped plant, with the time limit that it was given, if it has one."""
    _, *parameters = signature(getattr(Plant, name)).parameters

    def call(wrapped: WrappedPlant, *args: object, **kwargs: object) -> object:
        values: dict[str, Any] = dict(zip(parameters, args, strict=False)) | kwargs
        method_call = partial(getattr(wrapped._plant, name), *args, **kwargs)  # noqa: SLF001 - this is one of its methods
        return wrapped._call(method_call, values.get("deadline_s"))  # noqa: SLF001 - the same

    return call


for _name in (*READING, *CHANGING):
    setattr(WrappedPlant, _name, _passed_on(_name))


class MeteredPlant(WrappedPlant):
    """Passes calls on to a plant and measures how long they take.

    Args:
        plant: the plant.
        meter: records the durations.
        clock: the machine's clock, also for a virtual plant.
    """

    def __init__(self, plant: Plant, meter: Meter, clock: Clock) -> None:
        super().__init__(plant)
        self._meter = meter
        self._clock = clock

    def _call(self, call: Callable[[], T], deadline_s: float | None = None) -> T:
        del deadline_s
        with self._meter.calling(self._clock):
            return call()


GRACE_S = 1.0  # adapters keep their own deadlines; this is for those that fail to


class BoundedPlant(WrappedPlant):
    """Passes calls on to a plant and ends each by its deadline, even if the adapter hangs.

    Every call runs in a worker thread. A call that has not ended `GRACE_S` after its deadline is given up as
    unavailable (its effect is unknown), and no other call is made until it ends, because two parallel calls would race
    each other. `give_up` ends the call in progress immediately and refuses further ones, so that a stopping process
    never waits for the plant.

    Args:
        plant: the plant.
        deadline_s: for calls that have no deadline.
    """

    def __init__(self, plant: Plant, deadline_s: float) -> None:
        super().__init__(plant)
        self._deadline_s = deadline_s
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        self._done = threading.Event()  # of the latest call
        self._given_up = False
        self._thread = threading.Thread(target=self._serve, name="iace-plant", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the plant, unless a call is still hanging."""
        self._work.put(None)
        if self._idle.is_set():
            self._thread.join(GRACE_S)
            self._plant.close()

    def give_up(self) -> None:
        """Stop waiting for calls; may be called from any thread."""
        self._given_up = True
        self._done.set()

    def _call(self, call: Callable[[], T], deadline_s: float | None = None) -> T:
        deadline_s = self._deadline_s if deadline_s is None else deadline_s
        if self._given_up:
            raise PlantUnavailableError("the request was not sent, because IACE is stopping")
        if not self._idle.is_set():
            raise PlantUnavailableError("an earlier request is still waiting for its answer")
        answers: SimpleQueue[tuple[T | None, BaseException | None]] = SimpleQueue()
        done = self._done = threading.Event()

        def work() -> None:
            try:
                answers.put((call(), None))
            except BaseException as error:  # noqa: BLE001 - raised again in the thread that asked
                answers.put((None, error))
            self._idle.set()
            done.set()

        self._idle.clear()
        self._work.put(work)
        if not done.wait(deadline_s + GRACE_S):
            raise PlantUnavailableError(f"there was no answer within {deadline_s + GRACE_S:g} s, the call hangs")
        if answers.empty():
            raise PlantUnavailableError("the request was given up, because IACE is stopping")
        answer, error = answers.get()
        if error is not None:
            raise error
        return answer  # type: ignore[return-value]  # without an error this is the result of the call

    def _serve(self) -> None:
        while (work := self._work.get()) is not None:
            work()


class ReadOnlyPlant(WrappedPlant):
    """Passes reading calls on to a plant, and refuses every call that would change it, for a dry run.

    Callers should not try to act in a dry run; this refuses the calls of those that do.
    """

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Do nothing: a dry run does not change the shares of the nodes."""


def _refused(name: str) -> Callable[..., NoReturn]:
    def call(*_args: object, **_kwargs: object) -> NoReturn:
        raise UnsupportedError(f"{name} to a dry run, which may not act")

    return call


for _name in CHANGING:
    setattr(ReadOnlyPlant, _name, _refused(_name))
