"""Reads and changes the governed servers of one HAProxy. `drain.py` joins several that share the work."""

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence, Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Any

from controller.balancers.backends import GovernedBackends
from controller.balancers.driver import READING_MAX_S, Order
from controller.balancers.haproxy import servers as answers
from controller.balancers.haproxy.change_times import ChangeTimes
from controller.balancers.haproxy.ejections import Ejections
from controller.balancers.haproxy.loaded import LoadedConfig
from controller.balancers.haproxy.maintenance import Maintenance
from controller.balancers.haproxy.own_drains import OwnDrains
from controller.balancers.haproxy.probe_hints import ConfiguredHints
from controller.balancers.haproxy.routing import BY_COUNT, BY_RULES, Routing
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.servers import OWN_DRAIN, CheckStatus, Server, ServerStatistics
from controller.balancers.haproxy.standbys import IdleBackends, Standbys
from controller.balancers.haproxy.variables import EXPERIMENTAL_MODE, SavedNotes, ServerVariables
from controller.balancers.haproxy.weights import WEIGHT_MAX, ServerWeights
from controller.balancers.kind import (
    BalancerRefusedError,
    Mark,
    Member,
    Weight,
    WeightTable,
)
from controller.balancers.plan import Goal, Step, plan
from controller.runtime.doctor_findings import listed
from metrics.errors import PlantError, PlantUnavailableError
from metrics.observation import BalancerNote
from metrics.probe_hint import ProbeHint
from metrics.server_choice import ANY_SERVER

_SAME_S = 2.0  # two times that HAProxy reports for the same event may differ by this much
STATISTICS_S = 60.0  # how often to read the statistics, which show backups and servers that track others
DRAINING_STATISTICS_S = 5.0  # how often to read them while a drained server may have requests
HASHED_WEIGHT_MIN = 10  # the smallest weight that can be lowered without multiplying the others
_BACKUP = BalancerNote(
    "a backup server, which gets requests only if no other server can take them", "Nothing", needs_action=False
)

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(slots=True)
class _Batch:
    """What the changes of a batch have read together."""

    nodes: set[str]
    read_at: float = -math.inf  # monotonic time at which these servers were read
    has_details: bool = False  # whether the statistics and the socket's level were read


class Balancer:
    """One HAProxy and its governed servers."""

    def __init__(self, address: str, backends: GovernedBackends, files: Sequence[str] = ()) -> None:
        self.socket = StatsSocket(address)
        self.saved = SavedNotes()
        self.drains = OwnDrains(self.socket, backends, self.saved)
        self.weights = ServerWeights(self.socket, backends, self.saved, self.drains)
        self.maintenance = Maintenance(self.socket, backends, self.saved)
        self.servers: dict[str, Server] = {}  # as it had them when it last answered, with our changes since
        self._names: Mapping[str, Sequence[str]] = {}  # of the servers of each backend
        self._batch: _Batch | None = None
        self.is_away = False  # it did not answer when it was last asked
        # The latest change of each server that it has missed: the mark of an isolation, or None for a return.
        self.missed: dict[str, Mark | None] = {}
        self._drained_late: set[str] = set()  # their drains had to be repeated, so HAProxy has chosen them meanwhile
        self._backends = backends
        self._marks = ServerVariables(self.socket, "iace", backends)
        self._keeps_marks: bool | None = None  # None until one was written
        self._statistics: dict[str, ServerStatistics] = {}  # by names such as "shop/web1"
        self._statistics_at = -math.inf  # monotonic time
        self._statistics_until_s = 0.0  # monotonic time
        self._serving: Mapping[str, bool] = {}  # whether each server got requests at that reading
        self._tracking_problems: Mapping[str, str] = {}  # by the same names
        self._backups: Collection[str] = ()  # by the same names
        self._isolated_before: set[str] = set()  # by a drain or a lower weight
        self._request_limits: Mapping[str, int] = {}  # by node
        self._served_elsewhere: Mapping[str, Sequence[str]] = {}  # by address, the servers in other backends
        self._unweighted: Collection[str] = ()  # the backends that ignore weights
        self.config = LoadedConfig(self.socket, files)
        self.routing = Routing(self.socket, self.config)
        self._hints = ConfiguredHints(self.config)
        self._standbys, self._idle_backends = Standbys(backends), IdleBackends(self.socket, backends)
        self.down_by_design: Mapping[str, BalancerNote] = {}
        self.missing_level = ""  # why its socket accepts no changes
        self._change_times = ChangeTimes()
        self._ejections = Ejections()
        self._flapping: Mapping[str, Server] = {}

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Until `end_batch`, read the site once and then only check single backends. The notes are saved at the end."""
        self._batch = _Batch(set(nodes))
        self.saved.postpone()

    def end_batch(self) -> None:
        """Read before each change again."""
        self._batch = None
        self.saved.flush()

    def look(self, request: str, ends_s: float, nodes: AbstractSet[str] | None = None) -> None:
        """Read the servers of this HAProxy. `request` names the purpose in error messages.

        If `nodes` is given, only those servers are needed. Otherwise the statistics are read as well.

        Raises `PlantRefusedError` without the backend or the permission, `PlantUnavailableError` without a valid
        answer.
        """
        if self._batch is not None and nodes is not None:
            is_fresh = time.monotonic() - self._batch.read_at < READING_MAX_S
            if is_fresh and nodes <= self._batch.nodes and not self.is_away and self._are_unchanged(nodes, ends_s):
                return
            self._batch.nodes |= nodes
            nodes = self._batch.nodes
        self._read_servers(request, ends_s, nodes)
        if self._batch is not None:
            self._batch.read_at = time.monotonic()
        if nodes is None:
            self._read_details(ends_s)
            self._change_times.update(self.servers, lambda: self.socket.uptime_s(ends_s))
            self._flapping = self._ejections.flapping(self.servers)
            self.down_by_design = {
                **self._standbys.find(self.servers, self._statistics),
                **self._idle_backends.find(self.servers, self._statistics, ends_s),
            }

    def note_answer(self, error: PlantError | None) -> None:
        """Remember whether it has answered the latest question, and log a change of that."""
        if error is not None and self.servers and not self.is_away:
            _log.warning("a load balancer does not answer; it will be updated when it is back: %s", error)
        elif error is None and self.is_away:
            _log.info("%s answers again", self.socket.address)
        self.is_away = error is not None

    def members(self, isolated_nodes: frozenset[str]) -> dict[str, Member]:
        """Its servers, as of the latest read."""
        backups, with_backup = self._waiting_backups()
        all_backups = set(filter(self._is_backup, self.servers)) if self._backups else set()
        backed_up = {self.servers[name].backend for name in all_backups if self.servers[name].serving}
        waiting = (backups | answers.unused_entries(self.servers) | self.down_by_design.keys()) - isolated_nodes
        drain_problems = dict.fromkeys(map(self._backends.path, self._needed_by_rules()), BY_COUNT)
        drain_problems |= dict.fromkeys(self.routing.by_rules, BY_RULES)
        members = {}
        for name, server in {**self.servers, **self._flapping}.items():
            serves = server.serving
            has_weight = server.backend not in self._unweighted and not self.is_too_light(server)
            member = Member(
                name,
                server.address,
                server.alias,
                admitted=True,
                serving=serves,
                held=False,
                drained=False,
                unchanged_s=server.unchanged_s if name in self._flapping else self._change_times.unchanged_s(server),
                waiting=name in waiting,
                service=self._backends.service(server.backend),
                passes_check=server.passes_check,
                drain_moves_clients=server.backend in self.routing.remapping,
                drain_problem=drain_problems.get(self._backends.path(name), "") if drain_problems else "",
                has_backup=serves and server.backend in with_backup,
                is_backup=name in all_backups,
                is_backed_up=server.backend in backed_up and server.drained and name not in all_backups,
                has_weight=has_weight and not server.agent,  # an agent may set the weight
                request_limit=self._request_limits.get(name, 0),
                goes_by_load=server.backend in self.routing.by_load,
                choice=self.routing.choices.get(self._backends.path(name), ANY_SERVER),
            )
            if not serves or server.passes_check is False or name in backups or name in self.down_by_design:
                returns_by_weight = has_weight and name not in backups and self._keeps_marks is not False
                self._add_outage(member, server, in_journal=name in isolated_nodes, by_weight=returns_by_weight)
            if name in backups:
                member.note = _BACKUP
            members[name] = member
        self._drained_late &= isolated_nodes
        self._isolated_before = {name for name in self._isolated_before | isolated_nodes if name in members}
        for name in self._isolated_before:
            members[name].session_command = self._session_command(name)
        return members

    def _needed_by_rules(self) -> Iterator[str]:
        """The servers whose drain would trigger a rule with `nbsrv`, which often takes a whole site offline."""
        for backend, counts in self.routing.counts_in_rules.items():
            usable = [name for name in self._names.get(backend, ()) if self.servers[name].serving]
            active = [name for name in usable if not self._is_backup(name)]
            is_replaced = len(active) == 1 and len(usable) > 1  # `nbsrv` then counts a backup
            if len(active) in counts and not is_replaced:
                yield from active

    def _session_command(self, node: str) -> str:
        """The command by which an operator moves a server's sessions."""
        return answers.shell_command(f"disable server {self._backends.path(node)}", self.socket.address)

    def _waiting_backups(self) -> tuple[set[str], set[str]]:
        """The backups that get no requests, and the backends in which a healthy one waits for a single server."""
        if not self._backups:
            return set(), set()
        backups = set(filter(self._is_backup, self.servers))
        active = [server for name, server in self.servers.items() if name not in backups and not server.state.is_held]
        served = {server.backend for server in active if server.serving}
        sizes = Counter(server.backend for server in active)
        backups = {name for name in backups if self.servers[name].backend in served}
        with_backup = {self.servers[name].backend for name in backups if self.servers[name].serving}
        return backups, {backend for backend in with_backup if sizes[backend] == 1}

    def _add_outage(self, member: Member, server: Server, *, in_journal: bool, by_weight: bool) -> None:
        """Add to a new member why it is out of service, or about to be; `by_weight` if it could return with less."""
        name = server.name
        is_held = server.state.is_held_by_others(is_ours=in_journal)
        is_ours = server.drained and not is_held
        member.admitted = server.admitted
        member.held = is_held
        member.drained = server.drained
        member.note = self._still_served(server) if is_ours else self.note(name)
        member.still_runs = server.passes_check is False and server.check_status != CheckStatus.REFUSED
        member.check_hangs = server.passes_check is False and server.check_status in answers.TIMEOUTS
        member.returns_by_weight = is_ours and by_weight
        member.open_requests = self._open_requests(name) if is_ours else 0
        member.keeps_sessions = is_ours and not server.is_closed and not self._lacks_sessions(name)
        member.is_in_maintenance = is_ours and server.is_closed
        member.has_own_mark = server.drained and self.has_own_drain(name) and bool(server.mark)
        uses_states = server.has_dns_record or self._is_tracking(name)
        member.hides_takeover = is_ours and uses_states and server.own_bits != OWN_DRAIN

    def weight_tables(self, nodes: Collection[str], ends_s: float) -> list[WeightTable]:
        """The weights in the backends of these servers, as of the latest read."""
        chosen = {self.servers[node].backend for node in nodes if node in self.servers}
        backends = {backend: [self.servers[name] for name in self._names[backend]] for backend in chosen}
        weights = self.weights.read([server for servers in backends.values() for server in servers], ends_s)
        for name in weights:
            if self._is_backup(name):
                weights[name] = replace(weights[name], serves=False)
        return [
            WeightTable(
                {server.name: weights[server.name] for server in servers},
                WEIGHT_MAX,
                self._write_weights,
                may_multiply=any(map(self._may_multiply, servers)),
                held={server.name for server in servers if server.commanded_state.is_held},
            )
            for servers in backends.values()
        ]

    def _write_weights(self, weights: Mapping[str, Weight], deadline: float) -> None:
        self.weights.write(weights, set(filter(self.has_own_drain, weights)), deadline)
        for name, weight in weights.items():
            self._note_change(name, weight=weight.value)

    def _note_change(self, name: str, **changes: Any) -> None:  # noqa: ANN401 - any fields of `Server`
        """Apply a change of ours to the reading that a batch shares."""
        if self._batch is not None:
            self.servers[name] = replace(self.servers[name], **changes)

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """How this HAProxy talks to a server."""
        path = self._backends.path(node)
        return self._hints.of(path, ends_s, in_tcp_mode=path in self._statistics and self._statistics[path].in_tcp_mode)

    def is_too_light(self, server: Server) -> bool:
        """Whether a lower weight for a server would need multiplied weights, which its backend does not allow."""
        return server.configured < HASHED_WEIGHT_MIN and not self._may_multiply(server)

    def _may_multiply(self, server: Server) -> bool:
        return server.backend not in self.routing.hashed and not server.agent

    def step(self, order: Order, *, is_ours: bool = False) -> Step:
        """The planned step for an order at this HAProxy; `HeldByOthersError` if there is none."""
        server = self.servers[order.node]
        note = self.note(order.node)
        state = server.state if order.goal is Goal.DRAINED else server.commanded_state
        return order.step(state, f"it is {note.text}. {note.to_do}" if note else "", is_ours=is_ours)

    def _is_backup(self, node: str) -> bool:
        return self._backends.path(node) in self._backups

    def note(self, node: str) -> BalancerNote | None:
        """Why a server is out of service; None if it is not."""
        if node in self.down_by_design:
            return self.down_by_design[node]
        if node in self._flapping and self.servers[node].admitted:
            return None
        path = self._backends.path(node)
        check = self._statistics[path].check if path in self._statistics else ""
        return answers.explain_outage(self.servers[node], check, path, self.socket.address)

    def _still_served(self, server: Server) -> BalancerNote | None:
        """Which backends that IACE does not govern still send requests to a drained server; None if there are none."""
        other_paths = self._served_elsewhere.get(server.address or "")
        if not other_paths:
            return None
        command = "; ".join(f"set server {path} state drain" for path in other_paths)
        return BalancerNote(
            f"it still gets requests as {listed(other_paths)}, in a backend that IACE does not govern",
            "Drain it there as well, and readmit it there yourself: "
            f"{answers.shell_command(command, self.socket.address)}",
        )

    def drain_problem(self, ends_s: float) -> str:
        """Why no server can be drained now; "" if one can."""
        is_fresh = time.monotonic() - self._statistics_at < READING_MAX_S
        if self._batch is None or not (self._batch.has_details or is_fresh):
            self._statistics_until_s = 0.0
            self._read_details(ends_s)
        if self._batch is not None:
            self._batch.has_details = True
        return self.missing_level

    def closing_problem(self, node: str, ends_s: float) -> str:
        """Why the sessions of a drained server must not be moved now; "" if they may."""
        self._statistics_until_s = 0.0
        self._read_details(ends_s)
        return self.missing_level or self._tracking_problems.get(self._backends.path(node), "")

    def drain(self, node: str, ends_s: float) -> str:
        """Drain a server that is in service; returns HAProxy's reason for a refusal, else ""."""
        if node in self._needed_by_rules():  # after another drain of the same tick
            return BY_COUNT
        server = self.servers[node]
        self.maintenance.forget(node, ends_s)
        mark = self.missed.get(node)
        marking = [EXPERIMENTAL_MODE, self._marks.command(node, mark.text)] if mark and self._keeps_marks else []
        if server.has_dns_record:  # each answer of DNS would set its weight again
            bit = answers.DRAIN
            refused = self._set_state(node, "drain", ends_s, *marking)
        else:
            bit = OWN_DRAIN
            refused = self.drains.begin(server, ends_s, marking)
        if not refused:
            self._note_change(node, admin=server.admin | bit, own_bits=bit)
        return refused

    def close(self, node: str, ends_s: float) -> str:
        """Close a server that we have drained to its sessions; returns as `drain` does."""
        if self._closes_by_health(node):
            return self.drains.close(self.servers[node], ends_s)
        self.maintenance.begin(node, ends_s)
        return ""

    def keep_closed(self, nodes: Collection[str], ends_s: float) -> None:
        """Close those of these servers again that are drained, but open to their sessions.

        A health check that was under way sets its server up when it ends, although further checks are paused. Nothing
        like that ends maintenance, so that is left to the operator who has ended it.
        """
        for node in sorted(self.servers.keys() & nodes):
            server = self.servers[node]
            is_open = server.state.is_isolated and not server.is_closed and self._closes_by_health(node)
            if is_open and not self.closing_problem(node, ends_s):
                self.drains.close(server, ends_s)

    def _closes_by_health(self, node: str) -> bool:
        """Whether a drained server can be set down. One that tracks another has no health of its own."""
        return self.has_own_drain(node) and not self._is_tracking(node)

    def _is_tracking(self, node: str) -> bool:
        statistics = self._statistics.get(self._backends.path(node))
        return statistics is not None and bool(statistics.follows)

    def readmit(self, node: str, ends_s: float) -> str:
        """End a drain of ours; returns as `drain` does."""
        server = self.servers[node]
        refused = self.drains.end(server, ends_s) if self.has_own_drain(node) else ""
        if server.own_bits & ~OWN_DRAIN and not refused:
            refused = self._set_state(node, "ready", ends_s)
        if not refused:
            self._note_change(node, admin=server.admin & ~server.own_bits, is_closed=False)
        return refused

    def has_own_drain(self, node: str) -> bool:
        """Whether a server had IACE's weight of 0 at the latest reading."""
        return node in self.drains.notes and node in self.servers and bool(self.servers[node].admin & OWN_DRAIN)

    def hand_over(self, node: str, ends_s: float) -> None:
        """Take back our part of a drain that an operator has taken over, so that `state ready` readmits the server."""
        server = self.servers[node]
        if server.manual == OWN_DRAIN and self._set_state(node, "drain", ends_s):  # the operator is at another HAProxy
            return
        if not self.drains.end(server, ends_s):
            self.write_mark(node, None, ends_s)

    def _set_state(self, node: str, state: str, ends_s: float, *before: str) -> str:
        commands = [*before, f"set server {self._backends.path(node)} state {state}"]
        return self.socket.ask("; ".join(commands), ends_s).strip()

    def write_mark(self, node: str, mark: Mark | None, ends_s: float) -> None:
        """Set a server's mark, if this HAProxy supports variables. None empties it, and ends what a drain has left."""
        if mark is None:
            self.drains.resume_checks(self.servers[node], ends_s)
        self._keeps_marks = not self._marks.write(node, "" if mark is None else mark.text, ends_s)
        if self._keeps_marks:
            self._note_change(node, mark="" if mark is None else mark.text)
        if mark is None:
            self.maintenance.forget(node, ends_s)
            self.drains.forget(self.servers[node], ends_s)
        else:
            self.drains.renew(self.servers[node], ends_s)

    def read_marks(self, ends_s: float) -> Mapping[str, Mark | None]:
        """The marks of all servers that have had one since HAProxy was started; None for an empty one."""
        marks = {node: Mark.read(text) for node, text in self._marks.read(self.servers, ends_s).items()}
        # An operator may have readmitted a server while no IACE ran, and `complete` has to resume its checks.
        in_service = {node: self.servers[node] for node in marks if marks[node] and self.servers[node].admitted}
        self.drains.recognised(in_service, ends_s)
        return marks

    def inherit(self, nodes: Collection[str], ends_s: float) -> dict[str, Mark]:
        """Take over the drains of these isolated servers from an earlier controller, and return their marks."""
        marks = {}
        for node in self.servers.keys() & nodes:
            server = self.servers[node]
            if server.drained and (mark := Mark.read(server.mark or "")):
                marks[node] = mark
            elif not server.weight and server.mark is None and not self.weights.has_note(node, ends_s):
                self.drains.inherit(server, ends_s)
        return marks

    def is_behind(self, isolated: Collection[str], ends_s: float) -> bool:
        """Whether it has missed a change, or has lost the mark of one of these servers in a reload."""
        marked = [node for node in isolated if node in self.servers] if self._keeps_marks else []
        return bool(self.missed) or self.is_away or len(self._marks.read(marked, ends_s)) < len(marked)

    def catch_up(self, isolated: Mapping[str, Mark], ends_s: float) -> None:
        """Repeat the changes that it has missed, and the isolations that a reload has ended."""
        for node in isolated.keys() & self.servers.keys() if self._keeps_marks else ():
            if self.servers[node].mark is None:
                self.missed.setdefault(node, isolated[node])
        for node, mark in sorted(self.missed.items()):
            server = self.servers.get(node)
            if server is not None and not server.state.is_held and not self._is_unmarked_manual_drain(server, ends_s):
                step = plan(server.state, Goal.IN_SERVICE if mark is None else Goal.DRAINED, is_ours=True)
                if mark is not None:
                    self.write_mark(node, mark, ends_s)
                is_due = step in (Step.DRAIN, Step.RESTORE)
                change = self.readmit if mark is None else self.drain
                if is_due and change(node, ends_s):
                    continue  # refused, and repeated next time
                if mark is None:
                    self.write_mark(node, None, ends_s)
                elif is_due:
                    self._drained_late.add(node)
            del self.missed[node]

    def _is_unmarked_manual_drain(self, server: Server, ends_s: float) -> bool:
        """Whether an unmarked `state drain` is from after HAProxy's start; IACE's could only be from a state file."""
        is_unmarked = server.drained and server.mark is None and not server.admin & OWN_DRAIN
        if not (self._keeps_marks and is_unmarked) or self.missed[server.name] is not None:
            return False
        return server.changed_s > time.monotonic() - self.socket.uptime_s(ends_s) - _SAME_S

    def unfinished(self, isolated_nodes: frozenset[str]) -> AbstractSet[str]:
        """The servers that `complete` will change, and so has to read again."""
        return self._taken_over() | self._ended(isolated_nodes)

    def _taken_over(self) -> set[str]:
        """The servers that an operator has taken out after IACE had drained them."""
        return {node for node in self.drains.notes if self.has_own_drain(node) and not self.servers[node].drained}

    def _ended(self, isolated_nodes: frozenset[str]) -> set[str]:
        """The servers with the note of a drain that is over."""
        noted = (self.drains.notes.keys() & self.servers.keys()) - isolated_nodes
        return {node for node in noted if node in self.drains.outdated or not self.has_own_drain(node)}

    def complete(self, isolated_nodes: frozenset[str], ends_s: float) -> None:
        """Hand drains over to operators, and remove ended ones, which a state file may have brought back."""
        for node in sorted(self._taken_over()):
            self.hand_over(node, ends_s)
        for node in sorted(self._ended(isolated_nodes)):
            if not self.has_own_drain(node):
                self.write_mark(node, None, ends_s)
            elif self.servers[node].drained and not self.readmit(node, ends_s):
                self.write_mark(node, None, ends_s)
                _log.warning(
                    "%s is back in service: HAProxy had loaded an old drain of IACE from its state file; save that "
                    "file anew before each reload, with `show servers state`",
                    self._backends.path(node),
                )

    def _are_unchanged(self, nodes: Collection[str], ends_s: float) -> bool:
        """Whether nobody else has changed the backends of these servers since the reading that a batch shares."""
        for backend in {self.servers[node].backend for node in nodes if node in self.servers}:
            answer = self.socket.ask(f"show servers state {backend}", ends_s)
            try:
                present = answers.read_servers(self._backends, answer, time.monotonic())
            except ValueError, KeyError:
                return False  # the next reading says why
            expected = (self.servers[name] for name in self._names[backend])
            if {server.settable for server in present.values()} != {server.settable for server in expected}:
                return False
        return True

    def _read_servers(self, request: str, ends_s: float, nodes: AbstractSet[str] | None) -> None:
        """Read all governed servers, or only the backend of these if they have a common one."""
        backends = {self.servers[node].backend for node in nodes or () if node in self.servers}
        name = self._backends.name or (backends.pop() if len(backends) == 1 else "")
        read_s = time.monotonic()
        answer = self.socket.ask(f"show servers state {name}".rstrip(), ends_s)
        if answer.startswith("Can't find backend"):
            if name == self._backends.name:
                existing = listed(self.socket.ask("show backend", ends_s).split("\n")[1:]) or "none"
                reason = f"{self.socket.address} has no backend {name!r}: there are {existing}"
                raise BalancerRefusedError(request, reason)
            servers = {}  # it was removed
        else:
            try:
                servers = answers.read_servers(self._backends, answer, read_s)
            except (ValueError, KeyError) as error:
                raise PlantUnavailableError(
                    f"{self.socket.address}: expected HAProxy's table of servers, got {answer[:80]!r}"
                ) from error
        needed = {node: server for node, server in servers.items() if not server.weight or server.manual}
        needed |= {node: servers[node] for node in nodes or () if node in servers}
        needed |= self.drains.recognised(needed, ends_s)
        servers |= needed | self.maintenance.recognised(needed, ends_s)
        marks = self._marks.read([node for node in needed if servers[node].drained or node in (nodes or ())], ends_s)
        servers |= {node: replace(servers[node], mark=text) for node, text in marks.items()}
        elsewhere = {other: server for other, server in self.servers.items() if name and server.backend != name}
        previous_names = list(self.servers)
        self.servers = elsewhere | servers
        if list(self.servers) != previous_names:
            self._names = names = defaultdict[str, list[str]](list)
            for server in self.servers.values():
                names[server.backend].append(server.name)

    def _read_details(self, ends_s: float) -> None:
        """Read the statistics if another server is out, or every minute; more often while a drain is unfinished."""
        serving = {name: server.serving for name, server in self.servers.items()}
        if serving != self._serving or time.monotonic() > self._statistics_until_s:
            self._statistics = answers.read_statistics(self.socket, ends_s)
            self.saved.forget_departed(self._statistics, time.monotonic())
            self.missing_level = self.socket.missing_level(ends_s)
            self._tracking_problems = answers.tracking_problems(self._statistics)
            backends = answers.read_backends(self.socket, ends_s)
            self._backups = {path for path, server in self._statistics.items() if server.is_backup}
            by_node = {name: self._statistics.get(self._backends.path(name)) for name in self.servers}
            self._request_limits = {name: server.request_limit for name, server in by_node.items() if server}
            self._served_elsewhere = answers.serving_outside(self._backends, self._statistics)
            self._unweighted = {name for name, backend in backends.items() if backend.ignores_weights}
            self.routing.update(self._statistics, backends, ends_s)
            is_draining = any(server.drained and self._open_requests(name) for name, server in self.servers.items())
            is_draining |= any(map(self._lacks_sessions, self._drained_late))  # a new process may have had none yet
            self._serving = serving
            self._statistics_at = time.monotonic()
            valid_s = DRAINING_STATISTICS_S if is_draining or self.routing.lacks_requests else STATISTICS_S
            self._statistics_until_s = time.monotonic() + min(valid_s, STATISTICS_S)

    def _lacks_sessions(self, node: str) -> bool:
        """Whether requests reach a drained server only because reloads interrupt its drain."""
        statistics = self._statistics.get(self._backends.path(node))
        return node in self._drained_late and statistics is not None and statistics.requests <= statistics.chosen

    def _open_requests(self, node: str) -> int:
        statistics = self._statistics.get(self._backends.path(node))
        return 0 if statistics is None else statistics.open_requests
