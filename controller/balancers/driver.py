"""Makes an `Actuator` of a driver, which only reads and writes: `plan.py` decides what is written.

A new balancer derives from `ListingDriver`. Each `deadline` is a point in monotonic time.
"""

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from operator import attrgetter
from typing import NamedTuple

from controller.balancers.kind import (
    Actuator,
    BalancerRefusedError,
    ChangedMeanwhileError,
    HeldByOthersError,
    Mark,
    Member,
    Weight,
    WeightTable,
)
from controller.balancers.plan import DrainState, Goal, Refusal, Step, plan
from metrics.errors import PlantError, PlantUnavailableError
from metrics.server_choice import ANY_SERVER, Choice

READING_MAX_S = 1.0  # a batch then reads again, so that it does not overwrite what an operator has changed since
_RETRY_S = 0.02


class Order(NamedTuple):
    """A call of `isolate` or `restore`."""

    node: str
    goal: Goal
    mark: Mark
    deadline: float

    @property
    def request(self) -> str:
        """The order as a refusal names it."""
        return f"to {'isolate' if self.goal is Goal.DRAINED else 'restore'} {self.node!r}"

    def step(self, state: DrainState, held_reason: str, *, is_ours: bool = False) -> Step:
        """The planned step for a server in this state; `HeldByOthersError` with `held_reason` if there is none."""
        step = plan(state, self.goal, is_ours=is_ours)
        if isinstance(step, Refusal):
            raise HeldByOthersError(self.request, held_reason)
        return step


class Target(NamedTuple):
    """The server of an order, as it has just been read."""

    state: DrainState
    held_reason: str  # for the operator, if others hold it
    write: Callable[[Step], None]  # returns once the step is in effect; may raise `ChangedMeanwhileError`


class Driver(Actuator):
    """Reads a server, plans, and writes; again if others have changed it meanwhile."""

    _ours: frozenset[str] = frozenset()  # as given to `nodes`, and changed by the orders since

    @abstractmethod
    def find(self, order: Order) -> Target:
        """Read the server of an order; `BalancerRefusedError` if there is none."""

    def isolate(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Drain the server, or renew its mark."""
        self._carry_out(Order(node, Goal.DRAINED, mark, time.monotonic() + deadline_s), self.find)

    def restore(self, node: str, mark: Mark, deadline_s: float) -> None:
        """End the drain of the server, and remove its mark."""
        self._carry_out(Order(node, Goal.IN_SERVICE, mark, time.monotonic() + deadline_s), self.find)

    def _carry_out(self, order: Order, find: Callable[[Order], Target]) -> None:
        other_isolated = self._ours - {order.node}
        is_ours = order.node in self._ours

        def attempt() -> None:
            target = find(order)
            step = order.step(target.state, target.held_reason, is_ours=is_ours)
            if step is Step.DRAIN:  # before the write, so that our drain is recognised even if the answer is lost
                self._ours |= {order.node}
            target.write(step)

        retry_conflicts(attempt, order.request, order.deadline)
        if order.goal is Goal.IN_SERVICE:
            self._ours = other_isolated


def retry_conflicts(attempt: Callable[[], None], request: str, deadline: float) -> None:
    """Repeat an attempt while it raises `ChangedMeanwhileError`; `PlantUnavailableError` at the deadline."""
    while True:
        with suppress(ChangedMeanwhileError):
            return attempt()
        if time.monotonic() + _RETRY_S > deadline:
            raise PlantUnavailableError(f"there was no time {request}, as others keep changing the load balancer")
        time.sleep(_RETRY_S)


class ListedServer(NamedTuple):
    """A server in the list of a `ListingDriver`."""

    address: str | None  # "host:port"
    state: DrainState
    mark: Mark | None = None
    is_healthy: bool = True  # False if its health check fails
    weight: Weight | None = None  # with its note; None if IACE cannot set it
    choice: Choice = ANY_SERVER
    is_backup: bool = False  # it gets requests only if no other server can take them

    @property
    def serves(self) -> bool:
        """Whether the server gets new requests."""
        return self.is_healthy and not self.state.is_out


class ListingDriver(Driver):
    """A driver that lists all servers of one service at once; errors as for `Actuator`."""

    weight_max = 256  # up to which weights are multiplied
    held_reason = "it was not isolated by IACE: readmit it at the load balancer"
    _servers: Mapping[str, ListedServer] = {}  # as of the latest reading or change of weights
    _listed_members: Sequence[Member] = ()
    _members_listing: object = None  # what they were made from
    _shared_until: float | None = None  # until when a batch uses `_servers`; None outside a batch

    @abstractmethod
    def read(self, deadline: float) -> Mapping[str, ListedServer]:
        """All servers by their names, in a stable order, including the drained ones."""

    @abstractmethod
    def write(self, node: str, mark: Mark | None, deadline: float) -> None:
        """Drain a server and store its mark, or without a mark readmit it and delete the mark. May be repeated."""

    def write_weights(self, weights: Mapping[str, Weight], deadline: float) -> None:
        """Set weights in this order, and store or delete the note of each; needed if `read` returns weights."""
        raise NotImplementedError

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """The servers in the order of `read`."""
        self._ours = isolated_nodes
        servers = self._list(time.monotonic() + deadline_s)
        listing = list(servers), list(servers.values()), isolated_nodes
        if listing != self._members_listing:
            members = [_member(name, server, is_ours=name in isolated_nodes) for name, server in servers.items()]
            self._listed_members = _with_backups(members) if any(member.is_backup for member in members) else members
            self._members_listing = listing
        return list(self._listed_members)

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks that the balancer has stored."""
        return {name: server.mark for name, server in self._list(time.monotonic() + deadline_s).items() if server.mark}

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights of the servers, if they have any."""
        servers = self._list(time.monotonic() + deadline_s) if nodes else self._servers
        server_weights = filter(
            None, map(attrgetter("weight"), servers.values())
        )  # this runs several times in each tick
        if not any(server_weights if nodes else map(attrgetter("note"), server_weights)):
            return ()
        weights = {
            name: replace(server.weight, serves=server.serves and not server.is_backup)
            for name, server in servers.items()
            if server.weight
        }
        held_servers = {name for name, server in servers.items() if server.state.is_held}
        return [WeightTable(weights, self.weight_max, self._set_weights, held=held_servers)]

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Let the next changes share one listing."""
        del nodes
        self._shared_until = -math.inf

    def end_batch(self, deadline_s: float) -> Mapping[str, PlantError]:
        """End that; each change has already been written."""
        del deadline_s
        self._shared_until = None
        return {}

    def find(self, order: Order) -> Target:
        """Look the server up in the list."""
        if order.goal is Goal.IN_SERVICE and self._shared_until is not None:
            self._shared_until = -math.inf  # an operator may have taken the drain over since the batch's listing
        servers = self._list(order.deadline)
        if order.node not in servers:
            raise BalancerRefusedError(
                order.request, f"there is no such node: there are {', '.join(servers) or 'none'}"
            )
        return Target(servers[order.node].state, self.held_reason, partial(self._write_step, order))

    def _list(self, deadline: float) -> Mapping[str, ListedServer]:
        if self._shared_until is None or time.monotonic() > self._shared_until:
            self._servers = self.read(deadline)
            if self._shared_until is not None:
                self._shared_until = time.monotonic() + READING_MAX_S
        return self._servers

    def _write_step(self, order: Order, step: Step) -> None:
        if step is Step.NOTHING:
            return
        is_drained = order.goal is Goal.DRAINED
        mark = order.mark if is_drained else None
        self.write(order.node, mark, order.deadline)
        server = self._servers[order.node]._replace(state=DrainState(is_drained, is_drained), mark=mark)
        self._servers = {**self._servers, order.node: server}

    def _set_weights(self, weights: Mapping[str, Weight], deadline: float) -> None:
        try:
            self.write_weights(weights, deadline)
        except ChangedMeanwhileError as error:  # the caller plans again
            raise PlantUnavailableError("the load balancer has just been changed by someone else") from error
        changed = {name: self._servers[name]._replace(weight=weight) for name, weight in weights.items()}
        self._servers = {**self._servers, **changed}


@lru_cache(maxsize=16_384)  # most servers are the same each time
def _member(name: str, server: ListedServer, *, is_ours: bool) -> Member:
    return Member(
        name=name,
        address=server.address,
        alias=None,
        admitted=not server.state.is_out,
        serving=server.serves,
        held=server.state.is_held_by_others(is_ours=is_ours),
        drained=server.state.is_isolated,
        has_weight=server.weight is not None,
        returns_by_weight=server.weight is not None and server.state.is_isolated,
        weight=float(server.weight.value) if server.weight else 1.0,
        choice=server.choice,
        is_backup=server.is_backup,
    )


def _with_backups(members: Sequence[Member]) -> list[Member]:
    """These members, whose backups wait while another one serves."""
    is_served = any(member.serving and not member.is_backup for member in members)
    is_backed_up = any(member.serving and member.is_backup for member in members)
    return [
        replace(member, waiting=is_served and member.admitted)
        if member.is_backup
        else replace(member, is_backed_up=is_backed_up and member.drained)
        for member in members
    ]
