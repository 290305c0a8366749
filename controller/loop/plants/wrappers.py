"""Wraps a plant to time its calls, to bound them, or to block all changes in a dry run."""

import threading
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from inspect import signature
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn

from controller.runtime.plant import ParameterWriter, Plant, PlantInfo
from metrics.errors import PlantUnavailableError, UnsupportedError
from metrics.observation import NodeId, Placement, ServiceId
from metrics.recent_requests import RecentRequests

if TYPE_CHECKING:
    from controller.runtime.clock import Clock
    from controller.views.telemetry.counters import Meter


READING = (
    "connect",
    "epoch_seen",
    "observe",
    "past",
    "isolated",
    "parameters",
    "ledger",
    "blocks",
    "entries",
    "wallets",
    "balance",
    "probe_hints",
)
CHANGING = (
    "isolate",
    "replace",
    "move_sessions",
    "reduce",
    "restore",
    "end_batch",
    "apply",
    "keep_trial",
    "inject",
    "clear",
    "commit",
)


class WrappedPlant(Plant):
    """Passes every call on to `plant`; subclasses override `_call` to wrap those of `READING` and `CHANGING`."""

    def __init__(self, plant: Plant) -> None:
        self._plant = plant

    def _call[T](self, name: str, call: Callable[[], T], deadline_s: float | None = None) -> T:
        """Call the plant's method `name`; `deadline_s` is None for calls without a deadline."""
        del name, deadline_s
        return call()

    @property
    def info(self) -> PlantInfo:
        """The plant's name, system and capabilities."""
        return self._plant.info

    @property
    def writer(self) -> ParameterWriter | None:
        """What sets the parameters in the background."""
        return self._plant.writer

    def next_tick_in_s(self) -> float:
        """The time until `observe` has a new tick."""
        return self._plant.next_tick_in_s()

    def remember(self, isolated: frozenset[NodeId]) -> None:
        """Remember the nodes that the caller's journal holds isolated."""
        self._plant.remember(isolated)

    def note_repairs(self, warm_ups_s: Mapping[NodeId, float]) -> None:
        """Learn which nodes are repaired; this changes nothing."""
        self._plant.note_repairs(warm_ups_s)

    def note_placement(self, placement: Placement) -> None:
        """Learn which hosts are bad; this changes nothing."""
        self._plant.note_placement(placement)

    def accept_slowness(self, accepted_at: Mapping[str, float]) -> None:
        """Learn which slowness has been accepted; this changes no server."""
        self._plant.accept_slowness(accepted_at)

    def recent_requests(self, node: NodeId) -> RecentRequests | None:
        """The last requests to a server; None without any. Safe from any thread."""
        return self._plant.recent_requests(node)

    def begin_batch(self, nodes: frozenset[NodeId]) -> bool:
        """Learn which calls follow now; this changes nothing."""
        return self._plant.begin_batch(nodes)

    def joining_changes(self) -> AbstractContextManager[None]:
        """Enclose a tick; this only delays changes."""
        return self._plant.joining_changes()

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give every node its full share of the traffic, except those on probation."""
        self._plant.share_work(on_probation, deadline_s)

    def raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        """Give nodes on probation these shares of their usual traffic."""
        self._plant.raise_shares(shares, deadline_s)

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The service settings stored in the system itself."""
        return self._plant.service_settings()

    def close(self) -> None:
        """Close the plant."""
        self._plant.close()


def _forwarding_method(name: str) -> Callable[..., object]:
    """Create a method that forwards the call `name` to the wrapped plant, through `_call` and with its deadline."""
    _, *parameters = signature(getattr(Plant, name), annotation_format=Format.STRING).parameters
    position = parameters.index("deadline_s") if "deadline_s" in parameters else len(parameters)

    def call(wrapped: WrappedPlant, *args: Any, **kwargs: Any) -> object:  # noqa: ANN401 - those of any method
        deadline_s = args[position] if position < len(args) else kwargs.get("deadline_s")
        method_call = partial(getattr(wrapped._plant, name), *args, **kwargs)  # noqa: SLF001 - this is one of its methods
        return wrapped._call(name, method_call, deadline_s)  # noqa: SLF001 - the same

    return call


for _name in (*READING, *CHANGING):
    setattr(WrappedPlant, _name, _forwarding_method(_name))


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

    def _call[T](self, name: str, call: Callable[[], T], deadline_s: float | None = None) -> T:
        del name, deadline_s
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

    def _call[T](self, name: str, call: Callable[[], T], deadline_s: float | None = None) -> T:
        deadline_s = self._deadline_s if deadline_s is None else deadline_s
        if self._given_up:
            raise PlantUnavailableError("the request was not sent, because IACE is stopping")
        if not self._idle.is_set():
            raise PlantUnavailableError("an earlier request is still waiting for its answer")
        answers: SimpleQueue[tuple[T | None, BaseException | None]] = SimpleQueue()
        done = threading.Event()
        self._done = done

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
            raise PlantUnavailableError(
                f"the call `{name}` to the governed system got no answer within {deadline_s + GRACE_S:g} s: "
                "check whether that system or this machine is overloaded"
            )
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

    @property
    def writer(self) -> None:
        """None, since a dry run sets no parameter."""

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Do nothing: a dry run does not change the shares of the nodes."""

    def raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        """Do nothing: a dry run does not raise the shares of nodes on probation."""


def _refusing_method(name: str) -> Callable[..., NoReturn]:
    """Create a method that refuses the call `name`."""

    def call(*_args: object, **_kwargs: object) -> NoReturn:
        raise UnsupportedError(f"{name} to a dry run, which may not act")

    return call


for _name in CHANGING:
    setattr(ReadOnlyPlant, _name, _refusing_method(_name))
