"""Isolates and restores servers of a Traefik service in the file that Traefik's file provider watches.

An isolated server leaves the list of servers: its lines become comments, after a line with the mark of the isolation.
So isolations survive restarts of Traefik and IACE. Setting a weight of 0 instead would be dangerous: Traefik 3.7 hangs
forever once only servers with that weight are left. Isolations of earlier releases of IACE, which set it, are still
recognised.

After each change of its configuration, Traefik sends requests to all servers, including those that fail their health
check, until the next check (https://github.com/traefik/traefik/pull/13223). So each change also takes these servers out
of the list, and IACE returns them when they pass the same check.
"""

import json
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence, Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import quote, urlsplit

import yaml

from controller.balancers.admission import grouped_obstacles
from controller.balancers.driver import Driver, Order, Target
from controller.balancers.kind import (
    BalancerRefusedError,
    Mark,
    Member,
    Weight,
    WeightNote,
    WeightTable,
)
from controller.balancers.plan import DrainState, Goal, Step
from controller.balancers.traefik import choice, health_check
from controller.balancers.watched_file import FileChangedError, WatchedFile, below, end_of, write_problem
from controller.runtime.documents import DocumentError, LimitError, check_yaml, load_json, load_yaml, read_file
from controller.runtime.endpoint import parse_endpoint
from controller.runtime.http_client import Transport
from metrics.errors import PlantError, PlantUnavailableError
from metrics.observation import BalancerNote, Obstacle, Prevented
from metrics.probe_hint import NO_HINT, ProbeHint
from metrics.server_choice import Choice, Chooser, tightest

DOWN_S = 900.0  # time limit of a server that fails its health check, as long as an isolation by default
WEIGHT_MAX = 10_000  # up to which weights are multiplied
_POLL_S = 0.1
_SHOWN_BYTES = 200
_CHECKS_AT_ONCE = 16
_NO_STATUS = "Traefik's API lacks `serverStatus`, so failed health checks go unnoticed; check the service's router"
_NO_WEIGHTS: Mapping[str, Weight] = MappingProxyType({})
_COMMENTED_OUT = BalancerNote(
    "commented out in Traefik's file, not by IACE", "If the work on it is finished: remove the `#|` from its lines"
)


@dataclass(frozen=True, slots=True)
class _Service:
    """A service as it is in the file, and as Traefik has loaded it; servers by their "host:port"."""

    file: ServiceFile
    weights: Mapping[str, int]
    down: frozenset[str]  # the servers that fail their health check
    health_check: Mapping[str, Any]  # its settings; empty without one
    strategy: str  # by which it chooses a server; Traefik 2, which would reject a file with weights, reports none
    is_sticky: bool
    choice: Choice
    has_fallback: bool

    @property
    def has_weights(self) -> bool:
        return self.strategy == "wrr"


@dataclass(slots=True)
class _Batch:
    """The changes that share one write of the file, and the reading on which they were planned."""

    service: _Service | None = None
    absences: dict[str, Absence | None] = field(default_factory=dict)
    weights: dict[str, Weight] = field(default_factory=dict)


class Traefik(Driver):
    """The servers of one service in a YAML file; `ConfigInvalidError` if the API's address cannot be one."""

    removes_stale_marks = True

    def __init__(self, api: str, file: Path, service: str) -> None:
        endpoint = parse_endpoint(api, "fleet.actuator.api")
        self._transport = Transport(endpoint, server="Traefik", address="fleet.actuator.api")
        self._path = file
        self._service = service
        self._route = f"/api/http/services/{quote(service, safe='')}@file"
        self._file: ServiceFile | None = None
        self._edit_problem = ""  # why the present file cannot be used, while Traefik still has the previous one
        self._without_status: list[str] = []  # servers with a health check, whose result Traefik does not report
        # Whether `complete` is called regularly, so that servers can wait outside the list for their health check.
        self._is_daemon = False
        self._batch: _Batch | None = None
        self._routes = choice.Routes()
        self._routes_until = 0.0  # monotonic time

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """The servers in the order of the file."""
        self._ours = isolated_nodes
        service = self._look(time.monotonic() + deadline_s)
        return [
            _member(name, server, service, ours=name in isolated_nodes) for name, server in service.file.servers.items()
        ]

    def obstacles(self) -> Sequence[Obstacle]:
        """Why the file cannot be changed, and what Traefik does not report."""
        problem = self._edit_problem or write_problem(self._path)
        servers = list(self._file.servers) if self._file and problem else []
        return [
            *grouped_obstacles(Prevented.READMISSION, {name: problem for name in servers if name in self._ours}),
            *grouped_obstacles(Prevented.DRAIN, {name: problem for name in servers if name not in self._ours}),
            *grouped_obstacles(Prevented.DETECTION, dict.fromkeys(self._without_status, _NO_STATUS)),
        ]

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """The hint in the server's URL and the service's health check."""
        service = self._look(ends_s)
        server = service.file.servers.get(node)
        return NO_HINT if server is None else health_check.probe_hint(server.url, service.health_check)

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Collect the next changes for one write, since Traefik loads a file only every two seconds."""
        del nodes
        self._batch = _Batch()

    def end_batch(self, deadline_s: float) -> Mapping[str, PlantError]:
        """Write the collected changes, and wait until Traefik has loaded them."""
        batch = self._batch or _Batch()
        self._batch = None
        names = [*(batch.absences.keys() | batch.weights.keys())]
        if batch.service is None or not names:
            return {}
        deadline = time.monotonic() + deadline_s
        request = f"to change {', '.join(sorted(names))}"
        try:
            self._change(request, batch.service, batch.absences, deadline, batch.weights)
            for name in names:
                self._wait_until_loaded(name, request, deadline)
        except FileChangedError:
            return dict.fromkeys(names, PlantUnavailableError(f"{self._path} has just been changed by someone else"))
        except PlantError as error:
            return dict.fromkeys(names, error)
        return {}

    def find(self, order: Order) -> Target:
        """Read the server, once Traefik has loaded what the file says about it."""
        service = self._wait_until_loaded(order.node, order.request, order.deadline)
        reason = f"it is commented out or has the weight 0 in {self._path}, not by IACE; change that to readmit it"
        return Target(service.file.servers[order.node].state, reason, partial(self._write, order, service))

    def _write(self, order: Order, service: _Service, step: Step) -> None:
        """Take the server out of the list, or return its lines as they were.

        A drain lets its open requests continue; clients with a sticky cookie change servers.
        """
        node, goal, mark, deadline = order
        if step is not Step.NOTHING:
            absence = Absence(mark) if goal is Goal.DRAINED else self._after_return(node, mark, service, deadline)
            self._change(order.request, service, {node: absence}, deadline)
            self._wait_until_loaded(node, order.request, deadline)

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks of isolations in the file."""
        del deadline_s
        return self._marks_of(down=False)

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Return servers to the list that pass their health check again, or whose time limit has passed.

        Without `renew` all of them return but those `on_probation`.
        """
        self._is_daemon = renew
        ends_s, now_s = time.monotonic() + deadline_s, time.time()
        with suppress(PlantError, FileChangedError):  # repeated at the next call
            if not (limits_s := self.partly_in(deadline_s)):
                return
            service = self._look(ends_s)
            changes: dict[str, Absence | None] = dict.fromkeys(limits_s.keys() - on_probation)
            if renew:
                changes = dict.fromkeys(_passing(limits_s, service, ends_s))
                late = {name for name, until_s in limits_s.items() if until_s < now_s + DOWN_S / 2} - changes.keys()
                if late and self._can_check(service, ends_s):
                    changes |= dict.fromkeys(late, _down(Mark("", 0)))
                else:
                    changes |= dict.fromkeys(name for name in late if limits_s[name] < now_s)
            if changes:
                self._change("to return servers that pass their health check", service, changes, ends_s)

    def partly_in(self, deadline_s: float) -> Mapping[str, float]:
        """The servers that wait outside the list until they pass their health check, each with its time limit."""
        del deadline_s
        return {name: mark.until_s or 0.0 for name, mark in self._marks_of(down=True).items()}

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights in the file, including those of servers that are not in the list."""
        file = self._look(time.monotonic() + deadline_s).file if nodes else self._file
        if file is None or not (nodes or any(_NOTED_WEIGHT.search(server.lines) for server in file.servers.values())):
            return ()
        weights = {name: server.weight for name, server in file.servers.items()}
        if self._batch is not None:
            weights |= self._batch.weights
            for name, absence in self._batch.absences.items():
                weights[name] = replace(weights[name], serves=absence is None)
        held_servers = {name for name, server in file.servers.items() if server.state.is_held}
        return [WeightTable(weights, WEIGHT_MAX, partial(self._set_weights, file), held=held_servers)]

    def _set_weights(self, file: ServiceFile, weights: Mapping[str, Weight], deadline: float) -> None:
        service = self._look(deadline)
        returning = [name for name, weight in weights.items() if weight.serves and file.servers[name].state.is_isolated]
        if service.file is file:
            absences = {name: self._after_return(name, Mark("", 0), service, deadline) for name in returning}
            with suppress(FileChangedError):
                self._change("to set weights", service, absences, deadline, weights)
                for name in weights:
                    self._wait_until_loaded(name, "to set weights", deadline)
                return
        raise PlantUnavailableError(f"{self._path} has just been changed by someone else")

    def _after_return(self, node: str, mark: Mark, service: _Service, ends_s: float) -> Absence | None:
        """None for a server that may return to the list now; else it first has to pass its health check."""
        is_down = self._is_daemon and not _passing([node], service, ends_s) and self._can_check(service, ends_s)
        return _down(mark) if is_down else None

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()

    def _look(self, ends_s: float) -> _Service:
        """The current state of the service, or the one that a batch has read."""
        if self._batch is None:
            return self._read_service(ends_s)
        self._batch.service = self._batch.service or self._read_service(ends_s)
        return self._batch.service

    def _read_service(self, ends_s: float) -> _Service:
        deadline_s = max(0.0, ends_s - time.monotonic())
        answer = self._transport.request("GET", self._route, deadline_s=deadline_s, repeatable=True)
        try:
            document = load_json(answer.body)
            balancer, status = document["loadBalancer"], document.get("serverStatus") or {}
            weights = {address_of(server["url"]): server.get("weight", 1) for server in balancer.get("servers") or ()}
            lacks_status = balancer.get("healthCheck") and document.get("usedBy") and not status
            self._without_status = list(weights) if lacks_status else []
            routes = self._read_routes(ends_s)
            return _Service(
                self._read(weights.keys()),
                weights,
                frozenset(address_of(url) for url, state in status.items() if state == "DOWN"),
                balancer.get("healthCheck") or {},
                balancer.get("strategy") or "",
                balancer.get("sticky") is not None,
                tightest(choice.balancer_choice(balancer), routes.choice),
                routes.has_fallback,
            )
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise PlantUnavailableError(
                f"Traefik answered GET {self._route} with HTTP {answer.status} and {answer.body[:_SHOWN_BYTES]!r}: "
                "expected its API with this service of the file provider; see fleet.actuator.api and "
                "fleet.actuator.service"
            ) from error

    def _read_routes(self, ends_s: float) -> choice.Routes:
        now_s = time.monotonic()
        if now_s >= self._routes_until:
            self._routes = choice.read_routes(self._transport, self._service, max(0.0, ends_s - now_s))
            is_unknown = self._routes.choice.chooser is Chooser.UNKNOWN
            self._routes_until = now_s + (choice.RETRY_S if is_unknown else choice.VALID_S)
        return self._routes

    def _wait_until_loaded(self, node: str, request: str, ends_s: float) -> _Service:
        """Wait until Traefik has loaded what the file says about a server."""
        service = self._look(ends_s)
        while True:
            if node not in service.file.servers:
                names = ", ".join(service.file.servers)
                raise BalancerRefusedError(request, f"{self._path} has no such server: there are {names}")
            if service.weights.get(node) == service.file.servers[node].listed_weight:
                return service
            if time.monotonic() + _POLL_S > ends_s:
                raise PlantUnavailableError(
                    f"Traefik has not loaded the change of {node} in {self._path} yet: see its log, and give it more "
                    "time with plant.deadline_s"
                )
            time.sleep(_POLL_S)
            service = self._read_service(ends_s)

    def _change(
        self,
        request: str,
        service: _Service,
        absences: Mapping[str, Absence | None],
        ends_s: float,
        weights: Mapping[str, Weight] = _NO_WEIGHTS,
    ) -> None:
        """Change the file; `FileChangedError` if others have changed it at the same time.

        If this changes the list of servers or their weights, those that are down leave it.
        """
        if self._edit_problem:
            raise BalancerRefusedError(request, self._edit_problem)
        if self._batch is not None:
            self._batch.absences |= absences
            self._batch.weights |= weights
            return
        servers = service.file.servers
        staying = {name for name, server in servers.items() if server.listed_weight} - absences.keys()
        is_other_list = any(
            (absence is None) != (servers[name].listed_weight is not None) for name, absence in absences.items()
        ) or any(weight.value != servers[name].weight.value for name, weight in weights.items())
        returning = [name for name, absence in absences.items() if absence is None]
        if is_other_list and staying & service.down and self._can_check(service, ends_s, returning):
            mark = next((absence.mark for absence in absences.values() if absence and absence.mark), Mark("", 0))
            absences = {**dict.fromkeys(staying & service.down, _down(mark)), **absences}
        try:
            service.file.change(absences, weights)
        except (OSError, ValueError) as error:
            raise BalancerRefusedError(request, str(error)) from error

    def _can_check(self, service: _Service, ends_s: float, returning: Collection[str] = ()) -> bool:
        """Whether IACE can reach the health check: at least one server in service or `returning` has to pass it."""
        loaded = service.weights.keys() - service.down
        up = [*returning, *(name for name in service.file.servers if name in loaded)]
        return self._is_daemon and bool(_passing(up[:_CHECKS_AT_ONCE], service, ends_s))

    def _marks_of(self, *, down: bool) -> dict[str, Mark]:
        """The marks of servers that IACE has isolated, or that wait until they pass their health check."""
        absences = {name: server.absence for name, server in self._read().servers.items()}
        return {
            name: absence.mark
            for name, absence in absences.items()
            if absence and absence.mark and absence.is_down == down
        }

    def _read(self, loaded: AbstractSet[str] | None = None) -> ServiceFile:
        """The file, or its previous version during an edit, as long as Traefik has `loaded` the servers of that."""
        try:
            if self._file is None or not self._file.is_current():
                self._file = ServiceFile(self._path, self._service)
            self._edit_problem = ""
        except (OSError, ValueError) as error:
            if self._file is None or loaded != self._file.listed:
                raise PlantUnavailableError(f"the servers of Traefik cannot be read: {error}") from error
            self._edit_problem = str(error)
        return self._file


def _down(mark: Mark) -> Absence:
    """The state of a server that is down; `mark` is that of the action for which it leaves the list."""
    return Absence(Mark(mark.key or "health-check", mark.epoch, time.time() + DOWN_S), is_down=True)


def _member(name: str, server: Server, service: _Service, *, ours: bool) -> Member:
    weight = service.weights.get(name, 0)
    return Member(
        name=name,
        address=name,
        alias=None,
        admitted=min(server.listed_weight or 0, weight) > 0 or (server.absence is not None and server.absence.is_down),
        serving=weight > 0 and name not in service.down,
        held=server.state.is_held_by_others(is_ours=ours),
        drained=server.state.is_isolated and weight == 0,
        is_backed_up=service.has_fallback and server.state.is_isolated,
        has_weight=service.has_weights,
        returns_by_weight=service.has_weights and server.state.is_isolated,
        goes_by_times=service.strategy == "leasttime",
        goes_by_load=service.strategy == "p2c",
        choice=service.choice,
        drain_ends_sessions=service.is_sticky,
        turns=weight if service.strategy in ("", "wrr") and not service.is_sticky else 0.0,
        note=_COMMENTED_OUT if server.state.is_held and server.listed_weight is None else None,
    )


def _passing(names: Collection[str], service: _Service, ends_s: float) -> list[str]:
    """Those of the servers that pass the service's health check now, by a request of IACE."""
    check = service.health_check
    if not names or not check.get("path") or check.get("mode", "http") != "http":
        return []

    def passes(name: str) -> bool:
        return health_check.passes(service.file.servers[name].url, check, ends_s)

    with ThreadPoolExecutor(_CHECKS_AT_ONCE) as pool:
        return [name for name, is_passing in zip(names, pool.map(passes, names), strict=True) if is_passing]


_UNTIL_HEALTHY = " until its health check passes"
_MARK = re.compile(rf" *# (?P<mark>iace/\S+)(?P<down>{_UNTIL_HEALTHY})?[ \t\r]*\n")
_ABSENT = re.compile(rf"^(?:{_MARK.pattern})?(?P<lines> *#\|-.*(?:\n *#\|(?!-).*)*\n?)", re.MULTILINE)
_EMPTY = " []"
_COMMENT = re.compile(r"^( *)#\|", re.MULTILINE)
_WEIGHT = re.compile(r"^(?P<start> *(?:- +)?)(?P<before>weight:.*\S)[ \t]*(?=\r?$)", re.MULTILINE)
# A weight that IACE has set, with its note, and with the previous line if there was one.
_NOTED_WEIGHT = re.compile(
    r"^(?P<start> *(?:- +)?)(?P<now>weight: *\d+) *# iace-weight (?P<note>\S+)(?: # (?P<before>.*\S))?[ \t]*"
    r"(?P<end>\r?\n|\Z)",
    re.MULTILINE,
)
# How earlier releases of IACE isolated a server: by its weight, with the previous line, if any, as a comment.
_ZERO_WEIGHT = re.compile(
    r"^(?P<start> *(?:- +)?)weight: 0 *# (?P<mark>iace/\S+)(?: # (?P<before>.*\S))?\s*?(?P<end>\n|\Z)", re.MULTILINE
)


@dataclass(frozen=True, slots=True)
class Absence:
    """Why a server is not in the list."""

    mark: Mark | None  # None if an operator has commented it out
    is_down: bool = False  # it returns when it passes its health check


@dataclass(frozen=True, slots=True)
class Server:
    """A server in the file."""

    url: str
    begin: int  # where its lines begin in the file, with the line of its mark
    end: int
    lines: str  # as they are in the list, or will be
    listed_weight: int | None  # its share of the requests, compared with others; None if it is not in the list
    absence: Absence | None = None

    @property
    def state(self) -> DrainState:
        """The state of its drain; a server that only waits for its health check is in service."""
        if self.absence is None or self.absence.is_down:
            return DrainState(is_out=self.absence is None and self.listed_weight == 0, is_marked=False)
        return DrainState(is_out=True, is_marked=self.absence.mark is not None)

    @property
    def weight(self) -> Weight:
        """The weight in its lines."""
        match = _NOTED_WEIGHT.search(self.lines)
        value = int(load_yaml(self.lines)[0].get("weight", 1)) if self.listed_weight is None else self.listed_weight
        return Weight(value, match and WeightNote.read(match["note"]), serves=self.absence is None)

    def with_weight(self, weight: Weight) -> Server:
        """The same server with another weight and its note; without a note its lines are as before IACE's change."""
        lines, present = self.lines, self.weight
        if match := _NOTED_WEIGHT.search(lines):
            line = match["before"] if present.note and present.note.weight == present.value else match["now"]
            lines = (
                lines[: match.start()]
                + (f"{match['start']}{line}{match['end']}" if line else "")
                + lines[match.end() :]
            )
        if weight.note is None:
            return replace(self, lines=lines)
        line = f"weight: {weight.value} # iace-weight {weight.note.text}"
        if _WEIGHT.search(lines):
            return replace(
                self, lines=_WEIGHT.sub(lambda old: f"{old['start']}{line} # {old['before']}", lines, count=1)
            )
        newline = "\r\n" if "\r\n" in lines else "\n"
        indent = " " * (len(lines) - len(lines.lstrip(" -")))
        return replace(self, lines=f"{lines.removesuffix(newline)}{newline}{indent}{line}{newline}")


class ServiceFile(WatchedFile):
    """The servers of one service, as they were when the file was read.

    Raises `OSError` if it cannot be read, and `ValueError` with the reason if it has no servers that could be changed.

    A server that is not in the list stays at its place as a comment:

        # iace/2026-12-22T08:15:00Z/3/govern/isolate-7
        #|- url: http://10.0.0.2:8080
        #|  weight: 2

    If an operator deletes the first line, the server is no longer isolated by IACE. Everything else in the file stays
    unchanged, byte for byte. A change is refused if it would have any other effect on the content, and repeated if the
    file was saved in the meantime.
    """

    def __init__(self, path: Path, service: str) -> None:
        super().__init__(path)
        self._service = service
        servers = sorted(self._read(), key=lambda named_server: named_server[1].begin)
        self.servers: Mapping[str, Server] = dict(servers)  # each by its "host:port"

    @property
    def listed(self) -> AbstractSet[str]:
        """The servers that are in the list."""
        return {name for name, server in self.servers.items() if server.listed_weight is not None}

    def change(self, absences: Mapping[str, Absence | None], weights: Mapping[str, Weight] = _NO_WEIGHTS) -> None:
        """Take servers out of the list, each with the reason, or return them to it with None, and set weights.

        Raises `FileChangedError`, and `OSError` or `ValueError` if the file cannot be changed in this way.
        """
        text = self._text
        for name, server in reversed(list(self.servers.items())):
            if name in absences or name in weights:
                changed = server.with_weight(weights[name]) if name in weights else server
                text = text[: server.begin] + _written(changed, absences.get(name, server.absence)) + text[server.end :]
        listed = (self.listed - absences.keys()) | {name for name, absence in absences.items() if absence is None}
        # Traefik refuses some files in which nothing follows the key of the list.
        text = text[: self._list_at] + _EMPTY * (not listed) + text[self._list_at :].removeprefix(_EMPTY)
        if text != self._text:
            self._write(text, {*absences, *weights})

    def _read(self) -> Iterator[tuple[str, Server]]:
        lists = _server_lists(self._text)
        if self._service not in lists:
            raise ValueError(f"{self._path} has no service {self._service!r} with servers")
        self._list_at, servers = lists[self._service]
        names = set()
        for node in servers.value if isinstance(servers, yaml.SequenceNode) else ():
            name, server = self._listed(node)
            if name in names:
                raise ValueError(f"{self._path} has the server {name} twice")
            names.add(name)
            yield name, server
        end = min((start for start, _ in lists.values() if start > self._list_at), default=len(self._text))
        for match in _ABSENT.finditer(self._text, self._list_at, end):
            name, server = _absent(match)
            if name not in names:  # otherwise an operator has added it again
                names.add(name)
                yield name, server
        if not names:
            raise ValueError(f"{self._path} has no service {self._service!r} with servers")

    def _listed(self, node: yaml.Node) -> tuple[str, Server]:
        """A server in the list."""
        url, weight = below(node, "url"), below(node, "weight")
        begin = self._text.rfind("\n", 0, node.start_mark.index) + 1
        is_plain = all(part is None or isinstance(part, yaml.ScalarNode) for part in (url, weight))
        if (
            url is None
            or not is_plain
            or getattr(node, "flow_style", None)
            or self._text[begin : node.start_mark.index].strip() != "-"
        ):
            raise ValueError(f"{self._path}: expected each server on separate lines, beginning with `- url: `")
        end = self._text.find("\n", end_of(node)) + 1 or len(self._text)
        lines = self._text[begin:end]
        before = self._text.rfind("\n", 0, max(0, begin - 1)) + 1
        if _MARK.fullmatch(self._text, before, begin):  # an operator has returned it, and left the mark
            begin = before
        server = Server(url.value, begin, end, lines, 1 if weight is None else int(weight.value))
        drained = _ZERO_WEIGHT.search(lines)
        if drained and (mark := Mark.read(drained["mark"])):
            previous = f"{drained['start']}{drained['before']}{drained['end']}" if drained["before"] else ""
            lines = lines[: drained.start()] + previous + lines[drained.end() :]
            server = replace(server, lines=lines, absence=Absence(mark))
        return address_of(url.value), server

    def _write(self, text: str, changed: Collection[str]) -> None:
        try:
            has_other_effect = self._others(self._text, changed) != self._others(text, changed)
        except DocumentError:
            has_other_effect = True
        if has_other_effect:
            names = ", ".join(changed)
            raise ValueError(f"{self._path}: {names} cannot be changed alone: write the servers without references")
        self._replace(text)

    def _others(self, text: str, changed: Collection[str]) -> Any:  # noqa: ANN401 - any document
        """What the text says, without the changed servers of this service."""
        # A copy in which references are replaced by their values.
        document = json.loads(json.dumps(load_yaml(text), default=str))
        balancer = document["http"]["services"][self._service]["loadBalancer"]
        servers = balancer["servers"] or ()
        balancer["servers"] = [server for server in servers if address_of(server["url"]) not in changed]
        return document


def service_names(path: Path) -> list[str]:
    """The services in a file that have servers; `OSError` or `ValueError` if it cannot be read."""
    return list(_server_lists(read_file(path).decode()))


def address_of(url: str) -> str:
    """The "host:port" of a URL, an IPv6 host in brackets."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _server_lists(text: str) -> dict[str, tuple[int, yaml.Node]]:
    """The list of servers of each service, with the position behind the colon before it."""
    try:
        check_yaml(text)
        services = below(yaml.compose(text, yaml.SafeLoader), "http", "services")
    except LimitError:
        raise
    except (DocumentError, yaml.YAMLError) as error:
        raise ValueError(f"expected plain YAML, without templates or an unfinished edit: {error}") from error
    lists = {}
    for name, service in services.value if isinstance(services, yaml.MappingNode) else ():
        balancer = below(service, "loadBalancer")
        for key, servers in balancer.value if isinstance(balancer, yaml.MappingNode) else ():
            if key.value == "servers" and isinstance(name.value, str):
                lists[name.value] = (text.index(":", key.end_mark.index) + 1, servers)
    return lists


def _absent(match: re.Match[str]) -> tuple[str, Server]:
    """A server whose lines are comments."""
    lines = _COMMENT.sub(r"\1", match["lines"])
    try:
        url = load_yaml(lines)[0]["url"]
        name = address_of(url)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ValueError(f"expected a server in the comment {lines!r}: correct or delete it") from error
    mark = Mark.read(match["mark"] or "")
    absence = Absence(mark, is_down=mark is not None and match["down"] is not None)
    return name, Server(url, match.start(), match.end(), lines, None, absence)


def _written(server: Server, absence: Absence | None) -> str:
    """The lines of a server in this state."""
    if absence is None:
        return server.lines
    indent = " " * (len(server.lines) - len(server.lines.lstrip(" ")))
    lines = re.sub(rf"^( {{0,{len(indent)}}})(?!\Z)", r"\1#|", server.lines, flags=re.MULTILINE)
    mark = "" if absence.mark is None else f"{indent}# {absence.mark.text}{_UNTIL_HEALTHY * absence.is_down}\n"
    return mark + lines
