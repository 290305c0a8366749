"""Finds the nodes of a fleet in Prometheus' series, their services and groups, and since when each is in service.

Prometheus identifies a node as "host:port", in its label `instance`, and a balancer by the name of its server. Both
refer to the same node if their normalised addresses are equal, or if the host has only one server and one series, as
metrics often have a separate port.

A server process may belong to several services, and is a node in each of them. Metrics with its address count for all
of these nodes, and metrics with the name of a node count only for that node.
"""

from __future__ import annotations

import ipaddress
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache

import numpy as np
from numpy.typing import NDArray

from controller.fleet.balancers.kind import Member
from controller.fleet.settings import FleetSettings
from controller.fleet.signal_kinds import Labels, Signal
from metrics.observation import ANSWER_S, BalancerNote, Floats, NodeId, PerNode, RequestCounts, ServiceId, Topology

"""The labels of a series, with their values."""

NO_NODE = -1
_SEPARATOR = "/"


class NodeIndex:
    """The nodes of a fleet, each with its position.

    Args:
        members: the servers that the balancers have; None without balancers, so that every node in Prometheus
            counts.
    """

    def __init__(self, members: Sequence[Member] | None = None) -> None:
        self.names: list[str] = [member.name for member in members or ()]  # of the nodes, by position
        self._is_open = members is None
        self._places: dict[str, int] = {}
        self._hosts: dict[str, int] = {}
        self._processes: dict[int, list[int]] = {}  # the nodes of each process in several services, by the first node
        for position, member in enumerate(members or ()):
            addresses = [
                normalised_address(address) for address in (member.address, member.alias) if address is not None
            ]
            first = self._places.get(addresses[0], position) if addresses else position
            if first != position:
                self._processes.setdefault(first, [first]).append(position)
            self._places[member.name] = position
            for address in addresses:
                self._places.setdefault(address, first)
            for host in {*map(_host, addresses), member.name.rpartition(_SEPARATOR)[2].lower()}:
                self._hosts[host] = first if self._hosts.get(host, first) == first else NO_NODE

    def places(self, texts: Sequence[str], *, add: bool = False) -> NDArray[np.intp]:
        """Find the position of each node, `NO_NODE` for an unknown one.

        `texts` are the names in the series of one query, see `node_text`. With `add` new nodes get positions, unless
        there are balancers: then all nodes are known.
        """
        positions = [self._places.get(text, NO_NODE) for text in texts]
        if NO_NODE in positions:
            hosts = Counter(map(host_of, set(texts)))
            for number, text in enumerate(texts):
                if positions[number] == NO_NODE and text:
                    positions[number] = self._search(text, hosts, add=add)
        return np.array(positions, dtype=np.intp)

    def pairs(self, texts: Sequence[str]) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """All pairs of a series and one of its nodes: the index of the series in `texts`, and the node's position."""
        positions = self.places(texts)
        series = np.flatnonzero(positions != NO_NODE)
        if not self._processes:
            return series, positions[series]
        numbered = zip(series.tolist(), positions[series].tolist(), strict=True)
        # A name refers to one node, and an address to all nodes of a process.
        nodes = [[at] if texts[number] == self.names[at] else self._processes.get(at, [at]) for number, at in numbered]
        return np.repeat(series, [len(own) for own in nodes]), np.array([at for own in nodes for at in own], np.intp)

    def series(self, series: Sequence[Labels], node_labels: Sequence[str]) -> NodeSeries:
        """The series of one answer with their nodes, which the `node_labels` identify."""
        return NodeSeries(series, *self.pairs([node_text(labels, node_labels) for labels in series]))

    def unknown(self, answers: Iterable[tuple[Sequence[Labels], Sequence[str]]]) -> list[str]:
        """The names of nodes without a position, sorted; each answer has its series and the labels of a node."""
        names = sorted({node_text(labels, node_labels) for series, node_labels in answers for labels in series})
        return [name for name, position in zip(names, self.places(names), strict=True) if position == NO_NODE]

    def _search(self, text: str, hosts: Mapping[str, int], *, add: bool) -> int:
        plain = normalised_address(text)
        position = self._places.get(plain, NO_NODE)
        if position == NO_NODE and hosts[_host(plain)] == 1:
            position = self._hosts.get(_host(plain), NO_NODE)
        if position == NO_NODE and add and self._is_open:
            position = len(self.names)
            self.names.append(text)
            self._places[plain] = position
        if position != NO_NODE:
            self._places[text] = position
        return position


def node_text(labels: Labels, node_labels: Sequence[str]) -> str:
    """The name of a series' node: the values of the labels that identify it; "" if it has none."""
    return _SEPARATOR.join(value for label in node_labels if (value := labels.get(label)))


def with_unique_nodes(
    fleet: FleetSettings, series: Sequence[Labels], members: Sequence[Member] | None
) -> FleetSettings:
    """The settings with the labels of the service in `fleet.node`, if servers of several services share a name."""
    labels = tuple(dict.fromkeys((*fleet.service_labels, *fleet.node)))
    names, full_names = ({node_text(own, node) for own in series} for node in (fleet.node, labels))
    is_complete = all(own.get(label) for own in series for label in labels)
    is_ambiguous = bool(fleet.node) and is_complete and len(full_names) > len(names)
    # With balancers, an address may be that of a process in several services.
    is_known = members is None or not full_names.isdisjoint(member.name for member in members)
    return fleet.model_copy(update={"node": labels}) if is_ambiguous and is_known else fleet


def host_of(address: str) -> str:
    """The host of an address, normalised."""
    return _host(normalised_address(address))


@lru_cache(maxsize=65_536)
def normalised_address(address: str) -> str:
    """Normalise an address: the host in lower case, an IPv6 address in its short form and in brackets."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or (":" in host and not host.startswith("[")):
        host, colon, port = address, "", ""
    try:
        parsed = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return f"{host.lower().removesuffix('.')}{colon}{port}"
    return f"[{parsed}]{colon}{port}" if parsed.version == 6 else f"{parsed}{colon}{port}"  # noqa: PLR2004 - IPv6


def _host(plain: str) -> str:
    """The host of a normalised address."""
    return plain if plain.endswith("]") else plain.rpartition(":")[0] or plain


@dataclass(frozen=True, slots=True, eq=False)
class NodeSeries:
    """The series in one answer, each with its nodes; a process in several services has several.

    Attributes:
        labels: of each series.
        series: intp[n], the number of the series in each pair of a series and a node.
        positions: intp[n], the position of the node in each pair.
    """

    labels: Sequence[Labels]
    series: NDArray[np.intp]
    positions: NDArray[np.intp]

    def by_node(self, values: Floats, nodes: int) -> Floats:
        """float64[T, nodes] of float64[T, series]: the sum of a node's series, NaN without any."""
        values = values.T[self.series]
        if len(np.unique(self.positions)) == len(self.positions):  # as usual; `np.add.at` takes ten times as long
            placed = np.full((nodes, values.shape[1]), np.nan)
            placed[self.positions] = values
            return placed.T
        sums, counts = np.zeros((2, nodes, values.shape[1]))
        np.add.at(sums, self.positions, np.nan_to_num(values))
        np.add.at(counts, self.positions, np.isfinite(values))
        return np.where(counts > 0.0, sums, np.nan).T

    def of(self, positions: NDArray[np.intp]) -> Sequence[Labels]:
        """The labels of the series of the nodes at these positions."""
        return [self.labels[number] for number in np.unique(self.series[np.isin(self.positions, positions)]).tolist()]

    @staticmethod
    def joined(answers: Sequence[NodeSeries]) -> NodeSeries:
        """Combine the series of several answers."""
        begins = np.cumsum([0, *(len(answer.labels) for answer in answers)])
        series = np.concatenate([answer.series + begin for answer, begin in zip(answers, begins, strict=False)])
        positions = np.concatenate([answer.positions for answer in answers])
        return NodeSeries([labels for answer in answers for labels in answer.labels], series, positions)


class NodesOfSeries:
    """The nodes in the answers of a tick.

    Attributes:
        index: the nodes with their positions.
        answers: the series of each answer.
    """

    def __init__(self) -> None:
        self.index = NodeIndex()
        self.answers: Sequence[NodeSeries] = ()
        self._servers: Sequence[tuple[str, str | None, str | None]] | None = None

    def update(
        self, series: Sequence[tuple[Sequence[Labels], Sequence[str]]], members: Sequence[Member] | None, adding: int
    ) -> None:
        """Find the nodes in the answers of another tick, unless these have the same series and servers as before.

        Args:
            series: for each answer the labels of its series, and those that identify a node.
            members: the balancers' servers; None without balancers.
            adding: without balancers, the series of this many answers, from the first on, add new nodes.
        """
        servers = None if members is None else [(member.name, member.address, member.alias) for member in members]
        if servers == self._servers and [own.labels for own in self.answers] == [labels for labels, _ in series]:
            return
        self.index = NodeIndex(members)
        if members is None:
            texts = {node_text(own, node) for labels, node in series[:adding] for own in labels}
            self.index.places(sorted(texts), add=True)
        self.answers = [self.index.series(labels, node) for labels, node in series]
        self._servers = servers


_ALL_NODES = "all"

Values = tuple[str, ...]
GroupsOfNodes = tuple[Topology, NDArray[np.int32] | None]
"""A signal, with the labels of its series."""

SettingsOf = Callable[[ServiceId], FleetSettings]
WARM_UP_S = 180.0  # if it is neither configured nor known from earlier starts


class Services:
    """The services and groups of one fleet, and the limits by which their nodes are compared.

    The service of a node comes from its balancer or, without balancers, from the labels of its series. The nodes of a
    service with the same role, and equal values of the labels in `fleet.group`, form a group. A node that has no series
    at present keeps its last group.

    Args:
        fleet: the common settings.
        settings_of: returns the settings of a service; by default the common ones.

    Attributes:
        settings: returns the settings of a service.
        naming: has the name of the balancer's single service.
        labels: the labels that identify services and groups, beginning with those of the service.
        roles: the work of each node, in services whose nodes do different work; see `role_finder.py`.
    """

    def __init__(self, fleet: FleetSettings, settings_of: SettingsOf | None = None) -> None:
        self.settings: SettingsOf = cache(settings_of or (lambda _: fleet))
        self.naming = fleet.naming
        self.labels = tuple(dict.fromkeys((*fleet.service_labels, *fleet.group)))
        self.roles: Mapping[NodeId, str] = {}
        self._service_at = range(len(fleet.service_labels))  # in `labels`
        self._group_at = [self.labels.index(label) for label in fleet.group]
        self._values: dict[str, Values] = {}  # the values of `labels` by node
        self._index = NodeIndex()
        self._topology = Topology((), (), np.zeros(0, np.int32)).as_single_service(self.naming)
        self._latest: GroupsOfNodes = (self._topology, None)
        self._latest_of: object = None  # the nodes and services of the latest groups; None if labels have changed

    def learn(self, node: str, series: Labels) -> None:
        """Update a node's labels from one of its series; labels missing there are kept."""
        previous = self._values.get(node, ("",) * len(self.labels))
        if not self.labels or previous == tuple(map(series.get, self.labels)):  # as nearly always
            return
        values = tuple(series.get(label) or old for label, old in zip(self.labels, previous, strict=True))
        if self._values.get(node) != values:
            self._values[node], self._latest_of = values, None

    def set_roles(self, roles: Mapping[NodeId, str]) -> None:
        """Compare these nodes only with those of the same role."""
        if roles != self.roles:
            self.roles, self._latest_of = roles, None

    def configured_group(self, node: NodeId) -> Values:
        """What a node shares with its peers, apart from its role: its service and its labels."""
        index = self._topology.index.get(node)
        service = "" if index is None else self._topology.short_name(self._topology.service_of[index])
        return (service, *self._values.get(node, ()))

    def of_members(self, members: Sequence[Member]) -> GroupsOfNodes:
        """The same as `topology` for the balancers' servers."""
        return self.topology([member.name for member in members], [member.service for member in members])

    def topology(self, nodes: Sequence[str], services: Sequence[ServiceId] | None = None) -> GroupsOfNodes:
        """The nodes with their groups, and for each node the next larger group.

        The larger group has the nodes of its service that differ only in the last label: int32[N], None without labels
        for groups within a service. `services` has the short name of each node's service at its balancer.
        """
        nodes = tuple(nodes)
        if self._latest_of == (nodes, services):
            return self._latest
        values = self._known_values(nodes, services or [""] * len(nodes))
        if services is not None and any(services):
            of_service: list[Values] = [(name,) if name else () for name in services]
            group_at = self._group_at if self._values else []  # there may be no labels yet
        else:
            of_service = [tuple(node_values[at] for at in self._service_at) for node_values in values]
            group_at = [at for at in self._group_at if at not in self._service_at]
        groups = [
            (*service, *filter(None, [self.roles.get(node)]), *(node_values[at] for at in group_at))
            for node, service, node_values in zip(nodes, of_service, values, strict=True)
        ]
        names, cluster_of = _numbered(groups)
        topology = Topology(nodes, tuple(group_name(name) or _ALL_NODES for name in names), cluster_of)
        if any(of_service):
            service_names, service_of = _numbered(of_service)
            topology = replace(topology, services=tuple(map(group_name, service_names)), service_of=service_of)
        else:
            topology = topology.as_single_service(self.naming)
        wider = _numbered([group[:-1] for group in groups])[1] if group_at else None
        self._latest, self._latest_of = (topology, wider), (nodes, services)
        self._values = {node: self._values[node] for node in nodes if node in self._values}
        return self._latest

    def _known_values(self, nodes: Sequence[str], services: Sequence[ServiceId]) -> list[Values]:
        """The labels of each node; one without any series joins the others of its service if these have one group."""
        values_by_service: dict[ServiceId, set[Values]] = {service: set() for service in services}
        for node, service in zip(nodes, services, strict=True):
            values_by_service[service].update([self._values[node]] if node in self._values else [])
        unknown = ("",) * len(self.labels)
        usual = {
            service: values.pop() if len(values) == 1 else unknown for service, values in values_by_service.items()
        }
        return [self._values.get(node, usual[service]) for node, service in zip(nodes, services, strict=True)]

    def follow(self, index: NodeIndex, topology: Topology) -> None:
        """Use the services in `topology`, whose nodes are in `index`, for `of_series`."""
        self._index, self._topology = index, topology

    def series_labels(self, signal: Signal) -> tuple[str, ...]:
        """The labels that identify services in the series of a signal; none if there is a single service."""
        return () if len(self._topology.services) == 1 else signal.service or signal.node

    def of_series(self, series: Sequence[Labels], signal: Signal) -> list[tuple[int, ServiceId]]:
        """All pairs of a series, by its index, and one of its services; unknown services are left out."""
        services = self._topology.services
        if len(services) == 1:
            return [(number, services[0]) for number in range(len(series))]
        if signal.service:
            names = [group_name([labels.get(label, "") for label in signal.service]) for labels in series]
            return list(enumerate(names))
        numbers, positions = self._index.pairs([node_text(labels, signal.node) for labels in series])
        service_of = dict(zip(self._topology.nodes, self._topology.service_of.tolist(), strict=True))
        nodes = [self._index.names[position] for position in positions]
        pairs = zip(numbers.tolist(), nodes, strict=True)
        return list(dict.fromkeys((number, services[service_of[node]]) for number, node in pairs if node in service_of))

    def slower_by_s(self, signal: Signal, service: ServiceId) -> float:
        """The service's setting `slower_by_s` for a signal."""
        return self.settings(service).signals[signal.name].slower_by_s

    def worse_by(self, signal: Signal, topology: Topology) -> PerNode:
        """By how much each node may be worse than its peers in a signal."""
        usual = signal.kind.worse_by
        return self.limits(topology, lambda service: self.settings(service).signals[signal.name].worse_by or usual)

    def bad_min(self, topology: Topology) -> PerNode:
        """The fewest bad requests that count against each node."""
        return self.limits(topology, lambda service: self.settings(service).bad_min)

    def warm_up_s(self, topology: Topology, measured_s: Mapping[ServiceId, float | None]) -> PerNode:
        """For how long slowness after a start is normal for each node, s: configured, measured, or `WARM_UP_S`."""

        def of_service(service: ServiceId) -> float:
            configured_s = self.settings(service).warm_up_s
            return (measured_s.get(service) or WARM_UP_S) if configured_s is None else configured_s

        return self.limits(topology, of_service)

    def limits(self, topology: Topology, value: Callable[[ServiceId], float]) -> PerNode:
        """A limit for each node, by its service."""
        values = [value(service) for service in topology.services]
        return values[0] if len(set(values)) == 1 else np.array(values, np.float64)[topology.service_of]


def group_name(values: Sequence[str]) -> str:
    """The name of the group, or service, with these values of its labels."""
    return "/".join(value or "none" for value in values)


def _numbered(groups: Sequence[Values]) -> tuple[list[Values], NDArray[np.int32]]:
    """The distinct groups in order, and the index of each group in them."""
    names = sorted(set(groups))
    numbers = {name: number for number, name in enumerate(names)}
    return names, np.array([numbers[group] for group in groups], dtype=np.int32)


PATIENCE_S = 15.0  # how long a balancer may need to take a node out: 3 checks at intervals of 5 s
MEMORY_S = 60.0  # after which a check that fails again is a new failure

Bools = NDArray[np.bool_]

# Used if the balancer gives no reason.
_HELD = BalancerNote(
    "drained at its load balancer, not by IACE",
    "Nothing, if that is intended. Otherwise put it back into service at the load balancer",
    needs_action=False,
)
_DOWN = BalancerNote(
    "down: its health check fails", "Repair it; the load balancer readmits it automatically", fails_check=True
)
_FAILING = BalancerNote(
    "its health check has begun to fail, so its load balancer may take it out",
    "Nothing yet. If the check keeps failing, repair it",
    needs_action=False,
)


@dataclass(frozen=True, slots=True, eq=False)
class Admission:
    """Which nodes are in service, bool[N] each, as in `Servers`; and since when, float64[N], time of day, s.

    `let_in_s` is the same, but minus infinity for nodes that this controller has readmitted, as they were not
    restarted. `notes` has the balancers' notes on nodes out of service. `replaced` names nodes whose address has
    changed, and `restarted` those isolated by this controller that have stopped since, and pass their health check
    again. `members` are the balancers' servers, in the order of the arrays.

    A node whose health check has just begun to fail has no evidence, because its balancer is about to take it out.
    """

    admitted: Bools
    serving: Bools
    held: Bools
    partly: Bools
    since_s: Floats
    let_in_s: Floats
    notes: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    replaced: frozenset[NodeId] = frozenset()
    restarted: frozenset[NodeId] = frozenset()
    members: Sequence[Member] = ()

    def later(self, by_s: float) -> Admission:
        """The same by a clock that is ahead by so many seconds."""
        return replace(self, since_s=self.since_s + by_s, let_in_s=self.let_in_s + by_s)


@dataclass(slots=True)
class _History:
    """What is remembered of a server; all times are times of day, s."""

    served: bool | None = None  # when last looked at
    since_s: float = -math.inf  # since when it has been in service, or out of it
    is_readmitted: bool = False  # by this controller, and without a restart
    # Its latest failure of a health check while it was in service or isolated; None without one.
    failed_s: float | None = None
    passed_s: float | None = None  # the end of that
    fails_again: bool = False  # it has passed for a short time only
    has_stopped: bool = False  # a check of that failure has found no process
    has_restarted: bool = False  # it has stopped since it was isolated, and its check passes again

    def check(self, member: Member, *, is_isolated: bool, now_s: float) -> float:
        """Take the latest health check in, and return from which time on there is evidence of the server.

        A load balancer takes a node out after several failed checks in a row. Meanwhile a node that is being restarted
        refuses all requests, and would be isolated although its balancer is about to take it out, and to readmit it
        after the restart. So there is no evidence while the balancer may need time, and none from before the end of the
        failure. A check that fails repeatedly has no influence, because the balancer may never take that node out.

        A node that `still_runs` is not being restarted: it hangs or is overloaded, and its check passes again as soon
        as it gets no requests. If its check hangs like its requests, and it has not stopped before, that is no reason
        to wait at all.
        """
        passes, still_runs = member.passes_check, member.still_runs
        passes = None if member.check_hangs and not self.has_stopped else passes
        if self.failed_s is not None and self.passed_s is not None and now_s - self.failed_s >= MEMORY_S:
            self.failed_s, self.passed_s, self.fails_again, self.has_stopped = None, None, False, False
        if passes is False and not still_runs and not self.has_stopped:  # a restart, whatever failed before
            self.failed_s, self.passed_s, self.fails_again, self.has_stopped = None, None, False, True
        is_over = bool(passes) and self.failed_s is not None and self.passed_s is None
        self.has_restarted = is_isolated and (self.has_restarted or (is_over and self.has_stopped))
        if is_over:
            self.passed_s = now_s
        if passes is False:
            self.failed_s = now_s if self.failed_s is None else self.failed_s
            self.fails_again |= self.passed_s is not None
        if self.failed_s is None or self.fails_again:
            return -math.inf
        if self.passed_s is not None:
            return self.passed_s
        return now_s if now_s - self.failed_s < PATIENCE_S else -math.inf


class Admissions:
    """Remembers since when each server of a fleet has been in service.

    The balancers know this best: a server may have left and returned between two observations, and if all servers fail,
    the last one takes all requests. What a balancer does not report is remembered here.
    """

    def __init__(self) -> None:
        self._servers: dict[str, _History] = {}
        self._addresses: dict[str, str] = {}  # also of servers that have left
        self._ours: frozenset[str] = frozenset()

    def look(self, members: Sequence[Member], ours: frozenset[str], now_s: float) -> Admission:
        """Return which nodes are in service at `now_s` (time of day); `ours` are the nodes that IACE has isolated."""
        self._servers = {member.name: self._servers.get(member.name) or _History() for member in members}
        notes, replaced = dict[NodeId, BalancerNote](), set[NodeId]()
        since_s, let_in_s = np.empty((2, len(members)))
        for number, member in enumerate(members):
            name, server, is_isolated = member.name, self._servers[member.name], member.name in ours
            if member.address is not None:
                if self._addresses.get(name, member.address) != member.address:
                    replaced.add(name)
                self._addresses[name] = member.address
            if name in replaced or server.served not in (None, member.serving):
                server.since_s = now_s
            server.served = member.serving
            server.is_readmitted |= name in self._ours and not is_isolated and not server.has_restarted
            server.is_readmitted &= name not in replaced and (member.serving or is_isolated)
            measured_from_s = server.check(member, is_isolated=is_isolated, now_s=now_s)
            in_service_s = max(server.since_s, now_s - member.unchanged_s)
            since_s[number] = max(in_service_s, measured_from_s)
            let_in_s[number] = -math.inf if server.is_readmitted else in_service_s
            if note := _note(member):
                notes[name] = note
            elif member.serving and not member.passes_check and measured_from_s == now_s:
                notes[name] = _FAILING
        self._ours = ours
        flags = [
            # An isolation that only some balancers have carried out leaves the node admitted.
            (
                member.admitted or (member.name in ours and not member.drained and not member.held),
                member.serving,
                member.held,
                member.partly,
            )
            for member in members
        ]
        admitted, serving, held, partly = np.array(flags, np.bool_).reshape(-1, 4).T
        restarted = frozenset(name for name, server in self._servers.items() if server.has_restarted)
        standing = admitted, serving, held, partly, since_s, let_in_s
        return Admission(*standing, notes, frozenset(replaced), restarted, members)


def all_admitted(nodes: Sequence[Member] | int) -> Admission:
    """The values of servers, or of a number of nodes, that have always been in service."""
    members, count = ((), nodes) if isinstance(nodes, int) else (nodes, len(nodes))
    yes, always = np.ones(count, np.bool_), np.full(count, -np.inf)
    return Admission(yes, yes, ~yes, ~yes, always, always, members=members)


def within_evidence(counts: RequestCounts, evidence_s: Floats) -> RequestCounts:
    """The counts without windows that are longer than a server's evidence."""
    is_valid = np.array(counts.windows_s)[:, None] <= evidence_s
    return replace(counts, of=np.where(is_valid, counts.of, np.nan))


def _note(member: Member) -> BalancerNote | None:
    """The note on a member that is out of service; None if it serves, or if IACE has isolated it."""
    if member.held:
        return member.note or _HELD
    return member.note if member.serving or not member.admitted else member.note or _DOWN


_SHARE_MIN = 0.1  # of the usual requests of a serving node; fewer may be health checks


def remaining_requests(
    counts: Sequence[RequestCounts], topology: Topology, admission: Admission, at_s: float
) -> Mapping[NodeId, BalancerNote]:
    """A note for each node that IACE has isolated and that still gets requests over open connections.

    `counts` are the nodes' own counters at the time `at_s`, s.
    """
    notes: dict[NodeId, BalancerNote] = {}
    # Requests that end now may be old ones that time out. So count those that began, or else those that succeeded.
    began = [signal for signal in counts if signal.name == "unanswered"]  # its windows end `ANSWER_S` ago
    for signal in began or counts:
        new = signal.of if began else signal.of - np.nan_to_num(signal.bad)
        for requests, window_s in zip(new, signal.windows_s, strict=True):  # the longest suitable window is used
            serving = requests[admission.serving]
            usual = float(np.nanmedian(serving)) if np.isfinite(serving).any() else 0.0
            # If the balancer does not report since when a node is out, a window may include earlier requests.
            isolated = ~(admission.admitted | admission.serving | admission.held) & np.isfinite(admission.since_s)
            fits = (admission.since_s + window_s + ANSWER_S * bool(began) <= at_s) & (usual > 0.0)
            for index in np.flatnonzero(isolated & fits & (requests > _SHARE_MIN * usual)).tolist():
                notes[topology.nodes[index]] = BalancerNote(
                    f"{requests[index]:.0f} requests in the last {window_s:.0f} s still reached it, over connections "
                    "that were open before, or by a cookie",
                    "Close idle connections at the server, or restart the clients that keep them open",
                )
    return notes
