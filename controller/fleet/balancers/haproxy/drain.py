"""Drains servers behind HAProxy, and restores them, over the runtime API.

It only changes servers that are fully in service, or that are drained and recorded as ours in the caller's journal.
An operator's maintenance, weight of 0 or drain is never changed. HAProxy has no compare-and-set, so a manual change in
the milliseconds between reading and our command is overwritten.

Several balancers that share the work are treated as one: all are read before any is changed, and a server must have the
same name at all of them. If one does not answer, the others are used, and it is updated when it is back. After a reload
that forgets our drains they are repeated.

All governed backends are read together, with one table for each HAProxy. If a command is refused for one server, it is
repeated at the next call, and the other servers are not affected.

HAProxy stores the marks of our isolations in variables, one for each server, if it supports them. A reload deletes the
variables, even if a state file keeps the drains. This distinguishes a reload from a manual readmission. A readmission
empties the mark, so a later drain is an operator's, even if the journal of a stopped controller still lists the server.
"""

import hashlib
import logging
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set as AbstractSet
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from controller.fleet.balancers.backends import EVERY_BACKEND, GovernedBackends
from controller.fleet.balancers.driver import Order
from controller.fleet.balancers.fan_out import ask_each
from controller.fleet.balancers.haproxy import servers as answers
from controller.fleet.balancers.haproxy.ejections import Ejections
from controller.fleet.balancers.haproxy.maintenance import Maintenance
from controller.fleet.balancers.haproxy.probe_hints import ConfiguredHints
from controller.fleet.balancers.haproxy.routing import BY_RULES, Routing
from controller.fleet.balancers.haproxy.runtime_api import StatsSocket
from controller.fleet.balancers.haproxy.servers import CheckStatus, Server, ServerStatistics
from controller.fleet.balancers.haproxy.standbys import IdleBackends, Standbys
from controller.fleet.balancers.haproxy.variables import SavedNotes, ServerVariables
from controller.fleet.balancers.haproxy.weights import WEIGHT_MAX, ServerWeights
from controller.fleet.balancers.kind import Actuator, BalancerRefusedError, HeldByOthersError, Mark, Member, WeightTable
from controller.fleet.balancers.plan import Goal, Step, plan
from controller.system.doctor_findings import listed
from metrics.errors import ConfigInvalidError, PlantError, PlantUnavailableError
from metrics.observation import BalancerNote, Obstacle, Prevented
from metrics.probe_hint import NO_HINT, ProbeHint

_SLACK_S = 5.0  # HAProxy reports whole seconds, and answers may be late
_SAME_S = 2.0  # two times that HAProxy reports for the same event may differ by this much
_TIMEOUTS = (CheckStatus.NO_CONNECTION, CheckStatus.NO_ANSWER)
DRAINS_SAVED = 10  # this many drains of each server are remembered, to recognise them in an old state file
AGENT_S = 600.0  # a server with an agent-check that is back this soon after a drain is not drained again
STATISTICS_S = 60.0  # how often to read the statistics, which show backups and servers that track others
DRAINING_STATISTICS_S = 5.0  # how often to read them while a drained server has open requests
HASHED_WEIGHT_MIN = 10  # the smallest weight that can be lowered without multiplying the others
AWAY_S = 0.3  # the timeout for a balancer that did not answer last time, so that it does not delay the others
_BACKUP = BalancerNote(
    "a backup server, which gets requests only if no other server can take them", "Nothing", needs_action=False
)
_AGENT_REMEDY = (
    "it returned although IACE had drained it: its agent-check answers `ready`, which ends every drain; let the agent "
    "answer `up` or a weight instead"
)

_log = logging.getLogger(f"iace.{__name__}")


class Balancer:
    """One HAProxy and its governed servers; `readmit_share` as for `HAProxy`."""

    def __init__(self, address: str, backends: GovernedBackends, readmit_share: float) -> None:
        self.socket = StatsSocket(address)
        self.saved = SavedNotes()
        self.weights = ServerWeights(self.socket, backends, self.saved)
        self.maintenance = Maintenance(self.socket, backends, self.saved)
        self._former_share: float | None = readmit_share  # None once the probations of an earlier release were read
        self.servers: Mapping[str, Server] = {}  # as it had them when it last answered
        self.is_away = False  # it did not answer when it was last asked
        # The latest change of each server that it has missed: the mark of an isolation, or None for a return.
        self.missed: dict[str, Mark | None] = {}
        # Names of servers whose latest isolation here was by IACE, and of those with an ended drain that HAProxy has
        # loaded from an old state file.
        self._once_ours: set[str] = set()
        self._old_drains: set[str] = set()
        self._drained_s: dict[str, float] = {}  # monotonic time of our latest drain of a server, until it returns
        self._unsaved: dict[str, str] = {}  # what identifies each of our drains, until it has ended
        self._backends = backends
        self._marks = ServerVariables(self.socket, "iace", backends)
        self._keeps_marks: bool | None = None  # None until one was written
        self._statistics: Mapping[str, ServerStatistics] = {}  # by names such as "shop/web1"
        self._statistics_until_s = 0.0  # monotonic time
        self._serving: Mapping[str, bool] = {}  # whether each server got requests at that reading
        self._drain_problems: Mapping[str, str] = {}  # by the same names
        self._unweighted: Collection[str] = ()  # the backends that ignore weights
        self.routing = Routing(self.socket)
        self._hints = ConfiguredHints(self.socket)
        self._standbys, self._idle_backends = Standbys(backends), IdleBackends(self.socket, backends)
        self.down_by_design: Mapping[str, BalancerNote] = {}
        self.missing_level = ""  # why its socket accepts no changes
        self._ejections = Ejections()
        self._flapping: Mapping[str, Server] = {}

    def look(self, request: str, ends_s: float, nodes: AbstractSet[str] | None = None) -> None:
        """Read the servers of this HAProxy. `request` names the purpose in error messages.

        If `nodes` is given, only those servers are needed. Otherwise the statistics are read as well.

        Raises `PlantRefusedError` without the backend or the permission, `PlantUnavailableError` without a valid
        answer.
        """
        if self.is_away:
            ends_s = min(ends_s, time.monotonic() + AWAY_S)
        try:
            before = self.servers
            self._read_servers(request, ends_s, nodes)
            self._find_old_drains(before, ends_s)
            if nodes is None:
                self._read_details(ends_s)
                self._flapping = self._ejections.flapping(self.servers)
                self.down_by_design = {
                    **self._standbys.find(self.servers, self._statistics),
                    **self._idle_backends.find(self.servers, self._statistics, ends_s),
                }
        except PlantUnavailableError as error:
            if self.servers and not self.is_away:
                _log.warning("a load balancer does not answer; it will be updated when it is back: %s", error)
            self.is_away = True
            raise
        if self.is_away:
            _log.info("%s answers again", self.socket.address)
        self.is_away = False

    def members(self, ours: frozenset[str]) -> dict[str, Member]:
        """Its servers, as of the latest read."""
        paths = {name: self._backends.path(name) for name in self.servers}
        backups = set(filter(self._is_backup, self.servers))
        active = [server for name, server in self.servers.items() if name not in backups and not server.state.is_held]
        served = {server.backend for server in active if server.serving}
        sizes = Counter(server.backend for server in active)
        backups = {name for name in backups if self.servers[name].backend in served}
        with_backup = {self.servers[name].backend for name in backups if self.servers[name].serving}
        waiting = (backups | answers.unused_entries(self.servers) | self.down_by_design.keys()) - ours
        members = {}
        for name, server in {**self.servers, **self._flapping}.items():
            is_held = server.state.is_held_by_others(is_ours=name in ours)
            is_ours = server.drained and not is_held
            if is_held and name not in self._old_drains:
                self._once_ours.discard(name)
            has_weight = server.backend not in self._unweighted and not self.is_too_light(server)
            by_rules = BY_RULES if paths[name] in self.routing.by_rules else ""
            members[name] = Member(
                name,
                server.address,
                server.alias,
                admitted=server.admitted,
                serving=server.serving,
                held=is_held,
                drained=server.drained,
                unchanged_s=server.unchanged_s,
                waiting=name in waiting,
                note=_BACKUP if name in backups else self._still_served(server) if is_ours else self.note(name),
                service=self._backends.service(server.backend),
                passes_check=server.passes_check,
                still_runs=server.passes_check is False and server.check_status != CheckStatus.REFUSED,
                check_hangs=server.passes_check is False and server.check_status in _TIMEOUTS,
                drain_moves_clients=server.backend in self.routing.remapping,
                drain_problem=self._drain_problems.get(paths[name], by_rules),
                has_backup=server.serving and server.backend in with_backup and sizes[server.backend] == 1,
                has_weight=has_weight and not server.agent,  # an agent may set the weight
                returns_by_weight=is_ours and has_weight and name not in backups and self._keeps_marks is not False,
                open_requests=self._open_requests(name) if is_ours else 0,
                keeps_sessions=is_ours and server.own_bit == answers.DRAIN,
                is_in_maintenance=is_ours and server.own_bit == answers.MAINTENANCE,
            )
        return members

    def weight_tables(self, nodes: Collection[str], ends_s: float) -> list[WeightTable]:
        """The weights in the backends of these servers, as of the latest read."""
        chosen = {self.servers[node].backend for node in nodes if node in self.servers}
        backends: dict[str, list[Server]] = {backend: [] for backend in chosen}
        for server in self.servers.values() if chosen else ():
            backends.get(server.backend, []).append(server)
        weights = self.weights.read([server for servers in backends.values() for server in servers], ends_s)
        for name in weights:
            if self._is_backup(name):
                weights[name] = replace(weights[name], serves=False)
        return [
            WeightTable(
                {server.name: weights[server.name] for server in servers},
                WEIGHT_MAX,
                self.weights.write,
                may_multiply=any(map(self._may_multiply, servers)),
                held={server.name for server in servers if server.commanded_state.is_held},
            )
            for servers in backends.values()
        ]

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
        statistics = self._statistics.get(self._backends.path(node))
        return statistics is not None and statistics.is_backup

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
        others = [
            path
            for path, other in self._statistics.items()
            if other.address == server.address
            and other.can_serve
            and not other.is_drained
            and path.partition("/")[0] not in self._backends
        ]
        if not others:
            return None
        command = "; ".join(f"set server {path} state drain" for path in others)
        return BalancerNote(
            f"it still gets requests as {listed(others)}, in a backend that IACE does not govern",
            "Drain it there as well, and readmit it there yourself: "
            f"{answers.shell_command(command, self.socket.address)}",
        )

    def drain_problem(self, node: str, ends_s: float) -> str:
        """Why a server that is in service must not be drained now; "" if it may."""
        is_back = self.servers[node].agent and time.monotonic() < self._drained_s.get(node, -math.inf) + AGENT_S
        if is_back and self.servers[node].mark is not None:  # otherwise a reload has ended the drain
            return _AGENT_REMEDY
        self._statistics_until_s = 0.0
        self._read_details(ends_s)
        return self._drain_problems.get(self._backends.path(node), "")

    def set_state(self, server: str, state: str, ends_s: float) -> str:
        """Set a server's state, "drain" or "ready"; returns HAProxy's reason for a refusal, else ""."""
        if state == "drain":
            self.maintenance.forget(server, ends_s)
        refused = self.socket.ask(f"set server {self._backends.path(server)} state {state}", ends_s)
        self._drained_s.pop(server, None)
        if state == "drain" and not refused:
            self._drained_s[server] = time.monotonic()
            oldest = min(self.servers.values(), key=lambda own: (own.name == server, own.changed_s))
            self._unsaved[server] = f"{time.time():.1f},{time.monotonic() - oldest.changed_s:.1f},{oldest.name}"
        return refused

    def write_mark(self, server: str, mark: Mark | None, ends_s: float) -> None:
        """Set a server's mark, with None an empty one, if this HAProxy supports variables."""
        self._once_ours.add(server)
        self._keeps_marks = not self._marks.write(server, "" if mark is None else mark.text, ends_s)
        if mark is None:
            self.maintenance.forget(server, ends_s)
        if mark is None and server in self._unsaved:
            key = f"drains of {self._backends.path(server)}"
            drains = [*self.saved.get(key, "").split(), self._unsaved.pop(server)]
            self.saved.save(key, " ".join(drains[-DRAINS_SAVED:]))

    def read_marks(self, ends_s: float) -> Mapping[str, Mark | None]:
        """The marks of all servers that have had one since HAProxy was started; None for an empty one."""
        marks = {server: Mark.read(text) for server, text in self._marks.read(self.servers, ends_s).items()}
        self._once_ours |= marks.keys()
        return marks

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
                if is_due and self.set_state(node, "ready" if mark is None else "drain", ends_s):
                    continue  # refused, and repeated next time
                if mark is None:
                    self.write_mark(node, None, ends_s)
            del self.missed[node]

    def _is_unmarked_manual_drain(self, server: Server, ends_s: float) -> bool:
        """Whether a drain without a mark was made since HAProxy's start; only a state file keeps IACE's without one."""
        if not (self._keeps_marks and server.drained and server.mark is None) or self.missed[server.name] is not None:
            return False
        return server.changed_s > time.monotonic() - self.socket.uptime_s(ends_s) - _SAME_S

    def unfinished(self) -> AbstractSet[str]:
        """The servers that `complete` has to read again: those with an old drain or a changed weight."""
        changed = {name for name, server in self.servers.items() if server.weight != server.configured}
        return changed | (self._old_drains & self._once_ours)

    def complete(self, on_probation: Collection[str], ours: frozenset[str], ends_s: float) -> None:
        """End old drains that a state file has brought back, unless in `ours`. Find an earlier release's probations."""
        for server in sorted(self._old_drains & self._once_ours - ours):
            if not self.set_state(server, "ready", ends_s):
                _log.warning(
                    "%s is back in service: HAProxy had loaded an old drain of IACE from its state file; write it "
                    "before each reload, as docs/balancers/haproxy.md shows",
                    self._backends.path(server),
                )
        if self._former_share is not None:
            returned = self.servers.keys() & on_probation
            for name in returned - self._marks.read(returned, ends_s).keys():  # so HAProxy was reloaded since
                self.weights.recover_former_probation(self.servers[name], self._former_share, ends_s)
            self._former_share = None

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
        needed = {node: server for node, server in servers.items() if server.manual or node in (nodes or ())}
        servers |= self.maintenance.recognised(needed, ends_s)
        marks = self._marks.read(
            [node for node, own in servers.items() if own.drained or node in (nodes or ())], ends_s
        )
        servers |= {node: replace(servers[node], mark=text) for node, text in marks.items()}
        elsewhere = {other: server for other, server in self.servers.items() if name and server.backend != name}
        self.servers = elsewhere | servers

    def _find_old_drains(self, before: Mapping[str, Server], ends_s: float) -> None:
        """Find the drains that had ended, and that HAProxy has loaded from an old state file.

        HAProxy loads its `server-state-file` at every start, however old it is. The file contains for how long each
        server had been unchanged, so its age delays the latest change of all servers by the same time. A drain had
        ended if the server was in service at our last reading, `before`, and either the file is older than that reading
        or the server has changed since the drain. HAProxy 3.0 does not count drains as changes.
        """
        drained = {name for name, server in self.servers.items() if server.drained}
        returned = set(filter(self._is_saved_drain, drained - before.keys()))
        self._old_drains, self._once_ours = (self._old_drains & drained) | returned, self._once_ours | returned
        new = [name for name in drained & before.keys() if before[name].admitted]
        if not new:
            return
        started_s = time.monotonic() - self.socket.uptime_s(ends_s)
        delays_s = [
            server.changed_s - before[name].changed_s
            for name, server in self.servers.items()
            if name in before and server.changed_s < before[name].read_s - _SLACK_S  # later changes are no evidence
        ]
        file_age_s = max([0.0, *delays_s])
        for name in new:
            server, previous = self.servers[name], before[name]
            is_from_file = previous.read_s < started_s and server.changed_s < started_s
            is_old_file = started_s - file_age_s < previous.read_s - _SLACK_S
            has_changed_since = server.changed_s - file_age_s < previous.changed_s - _SLACK_S
            if is_from_file and (is_old_file or has_changed_since):
                self._old_drains.add(name)

    def _is_saved_drain(self, name: str) -> bool:
        """Whether a drain from before this controller's start is one that IACE has made and ended.

        A state file delays all changes by its age, so it keeps the time between the drain and the latest change of
        another server. That time identifies the drain, if HAProxy counts it as a change.
        """
        server = self.servers[name]
        for drain in self.saved.get(f"drains of {self._backends.path(name)}", "").split():
            with suppress(ValueError, KeyError):
                drained_at, later_by_s, other = drain.split(",")
                is_delayed = time.time() - server.unchanged_s > float(drained_at) + _SLACK_S
                is_same = abs(server.changed_s - self.servers[other].changed_s - float(later_by_s)) <= _SAME_S
                if server.mark is None and is_delayed and is_same and float(later_by_s) > _SLACK_S:
                    return True
        return False

    def _read_details(self, ends_s: float) -> None:
        """Read the statistics if another server is out, or every minute; more often while a drain is unfinished."""
        serving = {name: server.serving for name, server in self.servers.items()}
        if serving != self._serving or time.monotonic() > self._statistics_until_s:
            self._statistics = answers.read_statistics(self.socket, ends_s)
            self.missing_level = self.socket.missing_level(ends_s)
            self._drain_problems = answers.drain_problems(self._statistics)
            backends = answers.read_backends(self.socket, ends_s)
            self._unweighted = {name for name, backend in backends.items() if backend.ignores_weights}
            self.routing.update(self._statistics, backends, ends_s)
            is_draining = any(server.drained and self._open_requests(name) for name, server in self.servers.items())
            self._serving = serving
            self._statistics_until_s = time.monotonic() + (DRAINING_STATISTICS_S if is_draining else STATISTICS_S)

    def _open_requests(self, node: str) -> int:
        statistics = self._statistics.get(self._backends.path(node))
        return 0 if statistics is None else statistics.open_requests


class HAProxy(Actuator):
    """The servers of some backends, at one HAProxy or at several that share the work.

    `sockets` need `level admin`, see `StatsSocket` for their forms. `backends` may be the name of a single one.
    `readmit_share` serves to recognise the probations of earlier releases. Raises `ConfigInvalidError` for an invalid
    address or backend.
    """

    has_cheap_weights = True
    reports_open_requests = True

    def __init__(self, sockets: Sequence[str], backends: GovernedBackends | str, readmit_share: float = 1.0) -> None:
        if not sockets:
            raise ConfigInvalidError("fleet.actuator.sockets", ["expected the path of at least one `stats socket`"])
        self._backends = GovernedBackends(backends) if isinstance(backends, str) else backends
        for setting, problem in self._backends.problems():
            raise ConfigInvalidError(f"fleet.actuator.{setting}", [problem])
        self._balancers = tuple(Balancer(address, self._backends, readmit_share) for address in dict.fromkeys(sockets))
        self._ours: frozenset[str] = frozenset()
        self._isolated: dict[str, Mark] = {}  # the nodes that this object has isolated

    @property
    def servers(self) -> Sequence[Server]:
        """The servers at each of the balancers, as of the latest read."""
        return [server for balancer in self._balancers for server in balancer.servers.values()]

    def too_light(self) -> list[Server]:
        """Return the servers whose weight was too small for a gradual return when `nodes` was last called."""
        return [
            server
            for balancer in self._balancers
            for server in balancer.servers.values()
            if balancer.is_too_light(server)
        ]

    def notes(self) -> Iterator[str]:
        """What operators should know of how IACE treats some servers, as of the latest `nodes`."""
        for balancer in self._balancers:
            for note in dict.fromkeys(balancer.down_by_design.values()):
                names = [name for name, own in balancer.down_by_design.items() if own is note]
                yield f"IACE does not report {listed(names)}, which it takes for {note.text}"
            governed = {server.backend for server in balancer.servers.values()}
            if remapping := sorted(governed & balancer.routing.remapping):
                yield (
                    f"{listed(remapping)}: a drain may move the clients of healthy servers, so IACE only drains "
                    "servers that fail. Set `hash-type consistent`, and let IACE read HAProxy's configuration"
                )

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """The hint of the first HAProxy that answers, and has the server."""
        balancers = (balancer for balancer in self._balancers if node in balancer.servers and not balancer.is_away)
        return next((balancer.probe_hint(node, ends_s) for balancer in balancers), NO_HINT)

    def nodes(self, ours: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """All servers of the backends; for a balancer that does not answer, its last maintenance states still count.

        `PlantRefusedError` if several backends may be governed and none has a server.
        """
        self._ours, ends_s = ours, time.monotonic() + deadline_s
        request = f"to list the servers of {self._backends}"
        answering = self._look(request, ends_s)
        members, *other_lists = (balancer.members(ours) for balancer in answering)
        for name in dict.fromkeys(name for other in other_lists for name in other):
            members[name] = _merged([table[name] for table in (members, *other_lists) if name in table])
        for balancer in self._balancers:
            for name in members.keys() & balancer.servers.keys() if balancer.is_away else ():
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
        """The sockets that accept no changes."""
        refusing = (balancer for balancer in self._balancers if balancer.missing_level)
        return [Obstacle(Prevented.DRAIN, balancer.missing_level, tuple(balancer.servers)) for balancer in refusing]

    def isolate(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Drain the server at every balancer that has it.

        Its health checks and open sessions continue, and clients with a cookie for it still reach it.
        """
        order = Order(node, Goal.DRAINED, mark, time.monotonic() + deadline_s)
        answering = self._find(order)
        everywhere = {balancer: balancer.servers[node] for balancer in self._balancers if node in balancer.servers}
        if len(addresses := {server.address for server in everywhere.values()} - {None}) > 1:
            raise BalancerRefusedError(
                order.request,
                f"its balancers use this name for different machines: {', '.join(sorted(map(str, addresses)))}; use "
                "one name for each machine",
            )
        # An unreachable balancer may still show an old drain of ours, so do not take that for an operator's.
        steps = {
            balancer: balancer.step(order, is_ours=node in self._ours or balancer.is_away) for balancer in everywhere
        }
        admitted = [balancer for balancer in answering if steps[balancer] is Step.DRAIN]
        for balancer in admitted:
            if problem := balancer.socket.missing_level(order.deadline) or balancer.drain_problem(node, order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._ours |= {node}  # before the command, so that our drain is recognised even if the answer is lost
        self._isolated[node] = mark
        for balancer in self._balancers:
            balancer.missed[node] = mark
        for balancer in answering:  # mark first: after a crash, nothing would end a drain that has no mark
            balancer.write_mark(node, mark, order.deadline)
        self._set(order, "drain", admitted)
        for balancer in answering:
            del balancer.missed[node]

    def move_sessions(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Turn our drain into maintenance at every balancer that answers; clients with a cookie then go elsewhere."""
        order = Order(node, Goal.DRAINED, mark, time.monotonic() + deadline_s)
        answering = self._find(order)
        for balancer in answering:
            if balancer.step(order, is_ours=node in self._ours) is Step.DRAIN:
                raise HeldByOthersError(order.request, "it is back in service")
            if problem := balancer.socket.missing_level(order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._isolated[node] = mark
        for balancer in answering:
            balancer.write_mark(node, mark, order.deadline)
            balancer.maintenance.begin(node, order.deadline)

    def restore(self, node: str, mark: Mark, deadline_s: float) -> None:
        """End the drain at every balancer that has one."""
        order = Order(node, Goal.IN_SERVICE, mark, time.monotonic() + deadline_s)
        answering = self._find(order)
        drained = [balancer for balancer in answering if balancer.step(order) is Step.RESTORE]
        for balancer in drained:
            if problem := balancer.socket.missing_level(order.deadline):
                raise BalancerRefusedError(order.request, problem)
        self._isolated.pop(node, None)
        for balancer in self._balancers:
            balancer.missed[node] = None
        self._set(order, "ready", drained)
        for balancer in answering:
            balancer.write_mark(node, None, order.deadline)
            del balancer.missed[node]
        self._ours -= {node}

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks; if the balancers have different ones, those with the latest time limit."""
        ends_s = time.monotonic() + deadline_s
        latest: dict[str, Mark] = {}
        for balancer in self._look(f"to list {self._backends}", ends_s):
            for name, mark in balancer.read_marks(ends_s).items():
                if mark and (name not in latest or (mark.until_s or 0.0) > (latest[name].until_s or 0.0)):
                    latest[name] = mark
        return latest

    def keep(self, ours: frozenset[str], deadline_s: float) -> None:
        """Repeat drains that a reload has ended, and changes that a balancer has missed."""
        for node in self._isolated.keys() - ours:
            del self._isolated[node]
            # An operator has readmitted it at one balancer, which holds for all, or has taken it over.
            is_held = any(
                node in balancer.servers and balancer.servers[node].state.is_held for balancer in self._balancers
            )
            for balancer in self._balancers:
                balancer.missed.pop(node, None)
                if not is_held:
                    balancer.missed[node] = None
        nodes = self._isolated.keys() | {node for balancer in self._balancers for node in balancer.missed}
        if nodes:
            ends_s = time.monotonic() + deadline_s
            with suppress(PlantError):  # repeated next time; until then `nodes` shows the actual state
                for balancer in self._look("to keep nodes isolated", ends_s, nodes):
                    balancer.catch_up(self._isolated, ends_s)

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """End old drains of ours that HAProxy has loaded from its state file."""
        del renew
        nodes = {node for balancer in self._balancers for node in balancer.unfinished()}
        if nodes or not all(balancer.servers for balancer in self._balancers):
            ends_s = time.monotonic() + deadline_s
            with suppress(PlantError):  # retried at the next call
                for balancer in self._look("to end old drains", ends_s, nodes):
                    balancer.complete(on_probation, self._ours, ends_s)

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights of each backend at each balancer that answers."""
        ends_s = time.monotonic() + deadline_s
        answering = self._look("to read the weights", ends_s, set(nodes)) if nodes else self._balancers
        noted = {
            name for own in self._balancers for name in own.servers if own.weights.may_have_note(own.servers[name])
        }
        return [table for own in answering if not own.is_away for table in own.weight_tables({*nodes, *noted}, ends_s)]

    def keep_notes_in(self, directory: Path) -> None:
        """Keep a copy of the notes on weights, which a reload deletes, and the times of ended drains."""
        for balancer in self._balancers:
            name = hashlib.sha256(balancer.socket.address.encode()).hexdigest()[:12]
            balancer.saved.keep_in(directory / f"weights-{name}.json")

    def _look(self, request: str, ends_s: float, nodes: AbstractSet[str] | None = None) -> Sequence[Balancer]:
        """Read these servers, or all of them, at every balancer. Return the balancers that answer.

        Raises `PlantRefusedError` if one refuses, and `PlantUnavailableError` if none answers, or one never has.
        """

        def look(balancer: Balancer, until_s: float) -> None:
            balancer.look(request, until_s, nodes)

        return [*ask_each(self._balancers, look, ends_s, lambda balancer: bool(balancer.servers))]

    def _find(self, order: Order) -> Sequence[Balancer]:
        """Read the server of an order, and return the balancers that answer and have it."""
        answering = self._look(order.request, order.deadline, {order.node})
        if not any(order.node in balancer.servers for balancer in answering):
            existing = listed(dict.fromkeys(name for balancer in answering for name in balancer.servers)) or "none"
            raise BalancerRefusedError(order.request, f"no such server in {self._backends}: there are {existing}")
        return [balancer for balancer in answering if order.node in balancer.servers]

    def _set(self, order: Order, state: str, balancers: Sequence[Balancer]) -> None:
        for number, balancer in enumerate(balancers):
            refused = balancer.set_state(order.node, state, order.deadline)
            if refused and number:
                raise PlantUnavailableError(
                    f"{balancer.socket.address} refused {order.request}, after other balancers had accepted it: "
                    f"{refused}"
                )
            if refused:  # nothing was done, so there is nothing to repeat
                self._isolated.pop(order.node, None)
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
        has_weight=all(member.has_weight for member in members),
        returns_by_weight=any(member.returns_by_weight for member in members),
        waiting=all(member.waiting for member in members),
        note=next((member.note for member in members if member.note), None),
        passes_check=False if False in checks else None if None in checks else True,
        still_runs=False in checks and all(own.still_runs for own in members if own.passes_check is False),
        check_hangs=False in checks and all(own.check_hangs for own in members if own.passes_check is False),
        drain_moves_clients=any(member.drain_moves_clients for member in members),
        keeps_sessions=any(member.keeps_sessions for member in members),
        is_in_maintenance=all(member.is_in_maintenance for member in members),
        open_requests=sum(member.open_requests for member in members),
        drain_problem=next((member.drain_problem for member in members if member.drain_problem), ""),
    )
