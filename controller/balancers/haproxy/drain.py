"""Drains servers behind HAProxy, and restores them, over the runtime API.

It only changes servers that are fully in service, or that are drained and recorded as ours in the caller's journal.
An operator's maintenance, weight of 0 or drain is never changed, see `own_drains.py`. HAProxy has no compare-and-set,
so a weight that is set between the reading and our command is overwritten. That takes milliseconds, also in a batch.

Several balancers that share the work are treated as one: all are read before any is changed, and a server must have the
same name at all of them. If one does not answer, the others are used, and it is updated when it is back. After a reload
that forgets our drains they are repeated. A move of sessions is read back at every tick, and repeated in the same way.

All governed backends are read together, with one table for each HAProxy. If a command is refused for one server, it is
repeated at the next call, and the other servers are not affected.

HAProxy stores the marks of our isolations in variables, one for each server, if it supports them. A reload deletes the
variables, even if a state file keeps the drains. This distinguishes a reload from a manual readmission. A readmission
empties the mark, so a later drain is an operator's, even if the journal of a stopped controller still lists the server.
"""

import hashlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set as AbstractSet
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path

from controller.balancers.backends import EVERY_BACKEND, GovernedBackends
from controller.balancers.driver import Order
from controller.balancers.fan_out import FanOut
from controller.balancers.haproxy import servers as answers
from controller.balancers.haproxy.instance import Balancer
from controller.balancers.haproxy.servers import Server
from controller.balancers.kind import (
    Actuator,
    BalancerRefusedError,
    HeldByOthersError,
    Mark,
    Member,
    WeightTable,
)
from controller.balancers.plan import Goal, Step
from controller.runtime.doctor_findings import listed
from metrics.errors import ConfigInvalidError, PlantError, PlantUnavailableError
from metrics.observation import BalancerNote, Obstacle, Prevented
from metrics.probe_hint import NO_HINT, ProbeHint
from metrics.server_choice import tightest


class HAProxy(Actuator):
    """The servers of some backends, at one HAProxy or at several that share the work.

    `sockets` need `level admin`, see `StatsSocket` for their forms. `backends` may be the name of a single one.
    `files` are HAProxy's configuration, if the user names it. Raises `ConfigInvalidError` for an invalid address or
    backend.
    """

    has_cheap_weights = True
    reports_open_requests = True

    def __init__(self, sockets: Sequence[str], backends: GovernedBackends | str, files: Sequence[str] = ()) -> None:
        if not sockets:
            raise ConfigInvalidError("fleet.actuator.sockets", ["expected the path of at least one `stats socket`"])
        self._backends = GovernedBackends(backends) if isinstance(backends, str) else backends
        for setting, problem in self._backends.problems():
            raise ConfigInvalidError(f"fleet.actuator.{setting}", [problem])
        self._balancers = tuple(Balancer(address, self._backends, files) for address in dict.fromkeys(sockets))
        self._drained_by_us: frozenset[str] = frozenset()  # by the caller's journal, and by our commands since
        self._marks_to_keep: dict[str, Mark] = {}  # of the journal's drains, to repeat them after a reload
        self._may_act = False  # a dry run calls `keep` with the journal's isolations too, but never `complete`
        self._followed: frozenset[str] = frozenset()  # the isolations in the journal at the latest `keep`
        self._closed_to_keep: set[str] = set()  # those of them that were closed to their sessions
        self._fan_out = FanOut[Balancer](lambda balancer, deadline: balancer.socket.info(deadline))

    @property
    def servers(self) -> Sequence[Server]:
        """The servers at each of the balancers, as of the latest read."""
        return [server for balancer in self._balancers for server in balancer.servers.values()]

    def too_light(self) -> list[Server]:
        """Return the servers whose weight was too small for a gradual return when `nodes` was last called."""
        servers: list[Server] = []
        for balancer in self._balancers:
            servers.extend(filter(balancer.is_too_light, balancer.servers.values()))
        return servers

    def notes(self, deadline_s: float = 10.0) -> Iterator[str]:
        """What operators should know of how IACE treats some servers, as of the latest `nodes`."""
        for balancer in self._balancers:
            for note in dict.fromkeys(balancer.down_by_design.values()):
                names = [name for name, server_note in balancer.down_by_design.items() if server_note is note]
                yield f"IACE does not report {listed(names)}, which it takes for {note.text}"
            is_known = balancer.config.lines(time.monotonic() + deadline_s) is not None
            if not is_known:
                yield (
                    f"IACE cannot read the configuration of {balancer.socket.address}, so it knows neither hash types "
                    f"nor the `Host` and TLS for probes: {balancer.config.problem}"
                )
            elif balancer.config.problem:
                yield f"IACE reads the files that {balancer.socket.address} names, because {balancer.config.problem}"
            governed = {server.backend for server in balancer.servers.values()}
            if remapping := sorted(governed & balancer.routing.remapping):
                to_do = "Set `hash-type consistent`" if is_known else "Let IACE read whether its hash is consistent"
                yield f"{listed(remapping)}: a drain may move the clients of healthy servers. {to_do}"

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """The hint of the first HAProxy that answers, and has the server."""
        for balancer in self._balancers:
            if node in balancer.servers and not balancer.is_away:
                return balancer.probe_hint(node, ends_s)
        return NO_HINT

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """All servers of the backends; for a balancer that does not answer, its last maintenance states still count.

        `PlantRefusedError` if several backends may be governed and none has a server.
        """
        self._drained_by_us = isolated_nodes
        ends_s = time.monotonic() + deadline_s
        request = f"to list the servers of {self._backends}"
        answering = self._read_servers(request, ends_s)
        members = self._merged_members(answering, isolated_nodes)
        # An operator's maintenance does not end just because its balancer does not answer.
        for balancer in self._balancers:
            if not balancer.is_away:
                continue
            for name in members.keys() & balancer.servers.keys():
                if balancer.servers[name].state.is_held:
                    note = members[name].note or balancer.note(name)
                    members[name] = replace(members[name], held=True, note=note)
        if self._backends.patterns and not members:
            there_are = listed(answering[0].socket.backends(EVERY_BACKEND, ends_s)) or "none"
            raise BalancerRefusedError(
                request,
                f"HAProxy has no server there; its backends are {there_are}. Correct `fleet.actuator.backends`, or add "
                "a server",
            )
        return list(members.values())

    def obstacles(self) -> Sequence[Obstacle]:
        """The sockets that accept no changes, or do not answer."""
        obstacles = []
        for balancer in self._balancers:
            if balancer.missing_level and not balancer.is_away:
                obstacle = Obstacle(Prevented.DRAIN, balancer.missing_level, tuple(balancer.servers))
                obstacles.append(obstacle)
        for balancer, error in self._fan_out.errors.items():
            # A balancer that has never answered is taken to have the servers of the others.
            servers = tuple(balancer.servers or dict.fromkeys(server.name for server in self.servers))
            text = f"this concerns only one HAProxy, which gets its changes when it is back. {error}"
            obstacles.append(Obstacle(Prevented.DRAIN, text, servers))
        return obstacles

    def require_all(self) -> None:
        """Raise the `PlantError` of a balancer that did not answer the latest reading."""
        for error in self._fan_out.errors.values():
            raise error

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Let the next changes share one reading of each balancer."""
        for balancer in self._balancers:
            balancer.begin_batch(nodes)

    def end_batch(self, deadline_s: float) -> Mapping[str, PlantError]:
        """End the batch. Each change has already been sent, so there are no errors to return."""
        del deadline_s
        for balancer in self._balancers:
            balancer.end_batch()
        return {}

    def isolate(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Drain the server at every balancer that has it.

        Its health checks and open sessions continue, and clients with a cookie for it still reach it.
        """
        order = Order(node, Goal.DRAINED, mark, time.monotonic() + deadline_s)
        answering = self._balancers_for(order)
        everywhere = {balancer: balancer.servers[node] for balancer in self._balancers if node in balancer.servers}
        addresses = {server.address for server in everywhere.values()} - {None}
        if len(addresses) > 1:
            raise BalancerRefusedError(
                order.request,
                f"its balancers use this name for different machines: {', '.join(sorted(map(str, addresses)))}; use "
                "one name for each machine",
            )
        # An unreachable balancer may still show an old drain of ours, so do not take that for an operator's.
        steps = {
            balancer: balancer.step(order, is_ours=node in self._drained_by_us or balancer.is_away)
            for balancer in everywhere
        }
        admitted = [balancer for balancer in answering if steps[balancer] is Step.DRAIN]
        for balancer in admitted:
            if problem := balancer.drain_problem(order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._drained_by_us |= {node}  # before the command, so that our drain is recognised even if the answer is lost
        self._marks_to_keep[node] = mark
        # Every balancer counts as having missed the change until it has confirmed it, so that `keep` repeats it.
        for balancer in self._balancers:
            balancer.missed[node] = mark
        for balancer in answering:  # mark first: after a crash, nothing would end a drain that has no mark
            balancer.write_mark(node, mark, order.deadline)
        self._change(order, Balancer.drain, admitted)
        for balancer in answering:
            del balancer.missed[node]

    def move_sessions(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Close our drained server at every balancer that answers; clients with a cookie then go elsewhere."""
        order = Order(node, Goal.DRAINED, mark, time.monotonic() + deadline_s)
        answering = self._balancers_for(order)
        for balancer in answering:
            if balancer.step(order, is_ours=node in self._drained_by_us) is Step.DRAIN:
                raise HeldByOthersError(order.request, "it is back in service")
            if problem := balancer.closing_problem(node, order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._marks_to_keep[node] = mark
        for balancer in answering:
            balancer.write_mark(node, mark, order.deadline)
            if refused := balancer.close(node, order.deadline):
                raise BalancerRefusedError(order.request, f"{balancer.socket.address}: {refused}")
        self._closed_to_keep.add(node)

    def restore(self, node: str, mark: Mark, deadline_s: float) -> None:
        """End the drain at every balancer that has one."""
        order = Order(node, Goal.IN_SERVICE, mark, time.monotonic() + deadline_s)
        answering = self._balancers_for(order)
        drained = [balancer for balancer in answering if balancer.step(order) is Step.RESTORE]
        for balancer in drained:
            if problem := balancer.socket.missing_level(order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._marks_to_keep.pop(node, None)
        self._closed_to_keep.discard(node)
        for balancer in self._balancers:
            balancer.missed[node] = None
        self._change(order, Balancer.readmit, drained)
        for balancer in answering:  # mark last: after a crash, nothing would end a drain that has no mark
            balancer.write_mark(node, None, order.deadline)
            del balancer.missed[node]
        self._drained_by_us -= {node}

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks; if the balancers have different ones, those with the latest time limit."""
        ends_s = time.monotonic() + deadline_s
        latest: dict[str, Mark] = {}
        for balancer in self._read_servers(f"to list {self._backends}", ends_s):
            for name, mark in balancer.read_marks(ends_s).items():
                if not mark:
                    continue
                if name not in latest or (mark.until_s or 0.0) > (latest[name].until_s or 0.0):
                    latest[name] = mark
        return latest

    def keep(self, isolated_nodes: frozenset[str], deadline_s: float) -> None:
        """Repeat what a balancer has missed, and what a reload or a late health check has undone."""
        ends_s = time.monotonic() + deadline_s
        with suppress(PlantError):  # repeated next time
            self._inherit(isolated_nodes, ends_s)
        ended = self._marks_to_keep.keys() - isolated_nodes
        if ended:
            with suppress(PlantError):  # the previous reading counts instead
                self._read_servers("to keep nodes isolated", ends_s, ended)
        for node in ended:
            del self._marks_to_keep[node]
            # An operator has readmitted it at one balancer, which holds for all, or has taken it over.
            is_held = any(
                node in balancer.servers and balancer.servers[node].state.is_held for balancer in self._balancers
            )
            for balancer in self._balancers:
                balancer.missed.pop(node, None)
                if not is_held:
                    balancer.missed[node] = None
                elif not balancer.is_away and balancer.has_own_drain(node):
                    with suppress(PlantError):  # `complete` repeats it where the operator has taken the server out
                        balancer.hand_over(node, ends_s)
        self._closed_to_keep &= self._marks_to_keep.keys()
        nodes = set(self._marks_to_keep)
        for balancer in self._balancers:
            nodes.update(balancer.missed)

        def catch_up(balancer: Balancer, until_s: float) -> None:
            if balancer.is_behind(self._marks_to_keep, until_s):
                balancer.look("to keep nodes isolated", until_s, nodes)
                balancer.catch_up(self._marks_to_keep, until_s)
            if self._closed_to_keep:
                balancer.look("to keep sessions moved", until_s, self._closed_to_keep)
                balancer.keep_closed(self._closed_to_keep, until_s)

        if nodes:
            with suppress(PlantError):  # repeated next time; until then `nodes` shows the actual state
                self._ask_each(catch_up, ends_s)

    def _inherit(self, isolated_nodes: frozenset[str], ends_s: float) -> None:
        """Keep the journal's drains that an earlier controller has begun or was ending, perhaps at one balancer."""
        if not self._may_act:
            return
        new = isolated_nodes - self._followed - self._marks_to_keep.keys()
        for balancer in self._read_servers("to take over isolations", ends_s, new) if new else ():
            marks = balancer.inherit(new, ends_s)
            self._marks_to_keep |= marks
            self._closed_to_keep.update(node for node in marks if balancer.servers[node].is_closed)
        self._followed = isolated_nodes

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Hand drains over to operators, and end old ones that HAProxy has loaded from its state file."""
        del on_probation, renew
        self._may_act = True
        nodes: set[str] = set()
        for balancer in self._balancers:
            nodes.update(balancer.unfinished(self._drained_by_us))
        has_read_servers = any(balancer.servers for balancer in self._balancers)
        if nodes or not has_read_servers:
            ends_s = time.monotonic() + deadline_s
            with suppress(PlantError):  # retried at the next call
                for balancer in self._read_servers("to end old drains", ends_s, nodes):
                    balancer.complete(self._drained_by_us, ends_s)

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights of each backend at each balancer that answers."""
        ends_s = time.monotonic() + deadline_s
        answering = self._read_servers("to read the weights", ends_s, set(nodes)) if nodes else self._balancers
        node_names = nodes or self._maybe_noted_nodes()
        tables: list[WeightTable] = []
        for balancer in answering:
            if not balancer.is_away:
                tables.extend(balancer.weight_tables(node_names, ends_s))
        return tables

    def keep_notes_in(self, directory: Path) -> None:
        """Keep a copy of the notes on weights, which a reload deletes, and the times of ended drains."""
        for balancer in self._balancers:
            name = hashlib.sha256(balancer.socket.address.encode()).hexdigest()[:12]
            balancer.saved.keep_in(directory / f"weights-{name}.json")

    def _maybe_noted_nodes(self) -> set[str]:
        """The servers whose weight IACE may have changed at any balancer."""
        nodes: set[str] = set()
        for balancer in self._balancers:
            nodes.update(balancer.weights.maybe_noted(balancer.servers.values()))
        return nodes

    def _merged_members(self, answering: Sequence[Balancer], isolated_nodes: frozenset[str]) -> dict[str, Member]:
        """One member for each server of these balancers, by name."""
        tables = [balancer.members(isolated_nodes) for balancer in answering]
        members, *other_tables = tables  # with a single balancer, there is nothing to merge
        for name in dict.fromkeys(chain.from_iterable(other_tables)):
            member = _merged([table[name] for table in tables if name in table])
            if member.held and member.serving:
                member = replace(member, note=self._partly_out_note(name, answering))
            members[name] = member
        return members

    def _partly_out_note(self, node: str, answering: Sequence[Balancer]) -> BalancerNote:
        """The note on a server that an operator has disabled at some balancers, while others still use it."""
        servers = {
            balancer.socket.address: balancer.servers[node] for balancer in answering if node in balancer.servers
        }
        serving = [address for address, server in servers.items() if server.serving]
        out = [address for address, server in servers.items() if not server.admitted]
        command = f"disable server {self._backends.path(node)}"
        return BalancerNote(
            f"an operator has taken it out at {listed(out)}, so IACE leaves it alone, but it still gets requests "
            f"from {listed(serving)}",
            f"To let IACE govern it, put it back into service at {listed(out)}. To take it out everywhere: "
            + "; ".join(answers.shell_command(command, address) for address in serving),
        )

    def _read_servers(self, request: str, ends_s: float, nodes: AbstractSet[str] | None = None) -> Sequence[Balancer]:
        """Read these servers, or all of them, at every balancer. Return the balancers that answer.

        Raises `PlantError` if none does.
        """

        def look(balancer: Balancer, until_s: float) -> None:
            balancer.look(request, until_s, nodes)

        return self._ask_each(look, ends_s)

    def _ask_each(self, ask: Callable[[Balancer, float], None], ends_s: float) -> Sequence[Balancer]:
        try:
            return [*self._fan_out.ask_each(self._balancers, ask, ends_s)]
        finally:
            for balancer in self._balancers:
                balancer.note_answer(self._fan_out.errors.get(balancer))

    def _balancers_for(self, order: Order) -> Sequence[Balancer]:
        """Read the server of an order, and return the balancers that answer and have it."""
        answering = self._read_servers(order.request, order.deadline, {order.node})
        if not any(order.node in balancer.servers for balancer in answering):
            names = chain.from_iterable(balancer.servers for balancer in answering)
            existing = listed(dict.fromkeys(names)) or "none"
            raise BalancerRefusedError(order.request, f"no such server in {self._backends}: there are {existing}")
        return [balancer for balancer in answering if order.node in balancer.servers]

    def _change(
        self, order: Order, change: Callable[[Balancer, str, float], str], balancers: Sequence[Balancer]
    ) -> None:
        """Drain or readmit a server at these balancers in turn."""
        for number, balancer in enumerate(balancers):
            refused = change(balancer, order.node, order.deadline)
            if refused and number > 0:  # the change is done in part, so it stays among those that `keep` repeats
                raise PlantUnavailableError(
                    f"{balancer.socket.address} refused {order.request}, after other balancers had accepted it: "
                    f"{refused}"
                )
            if refused:  # nothing was done, so there is nothing to repeat
                self._marks_to_keep.pop(order.node, None)
                for other in self._balancers:
                    del other.missed[order.node]
                raise BalancerRefusedError(order.request, f"{balancer.socket.address}: {refused}")


def _merged(members: Sequence[Member]) -> Member:
    """Merge what several balancers report about the same server."""

    def agreed(values: set[str | None]) -> str | None:
        """The value on which all balancers that report one agree; None if they differ."""
        definite = values - {None}
        return definite.pop() if len(definite) == 1 else None

    checks = {member.passes_check for member in members}
    failing = [member for member in members if member.passes_check is False]
    passes_check: bool | None = not failing
    if passes_check and None in checks:  # a balancer without a result leaves it open, unless another has a failure
        passes_check = None
    limits = [member.request_limit for member in members]
    return replace(
        members[0],
        address=agreed({member.address for member in members}),
        alias=agreed({member.alias for member in members}),
        admitted=all(member.admitted for member in members),
        serving=any(member.serving for member in members),
        held=any(member.held for member in members),
        drained=all(member.drained for member in members),
        unchanged_s=min(member.unchanged_s for member in members),
        has_backup=all(member.has_backup for member in members),
        is_backup=all(member.is_backup for member in members),
        is_backed_up=all(member.is_backed_up for member in members),
        has_weight=all(member.has_weight for member in members),
        returns_by_weight=any(member.returns_by_weight for member in members),
        waiting=all(member.waiting for member in members),
        note=next((member.note for member in members if member.note), None),
        passes_check=passes_check,
        still_runs=bool(failing) and all(member.still_runs for member in failing),
        check_hangs=bool(failing) and all(member.check_hangs for member in failing),
        drain_moves_clients=any(member.drain_moves_clients for member in members),
        choice=tightest(*(member.choice for member in members)),
        keeps_sessions=any(member.keeps_sessions for member in members),
        is_in_maintenance=all(member.is_in_maintenance for member in members),
        has_own_mark=all(member.has_own_mark for member in members),
        hides_takeover=any(member.hides_takeover for member in members),
        open_requests=sum(member.open_requests for member in members),
        session_command="; ".join(member.session_command for member in members if member.session_command),
        request_limit=sum(limits) if all(limits) else 0,  # if one limit is unknown, so is their sum
        drain_problem=next((member.drain_problem for member in members if member.drain_problem), ""),
    )
