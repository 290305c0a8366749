"""Sorts the nodes of a fleet into services and groups, and has the limits of each service."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache

import numpy as np
from numpy.typing import NDArray

from controller.balancers.kind import Member
from controller.readers.prometheus.signal_kinds import Labels, Signal, node_text
from controller.sources.nodes import NodeIndex
from controller.sources.settings import FleetSettings
from controller.sources.usual_keeper import UsualKeeper
from metrics.fleet.detector.warm_ups import WARM_UP_S
from metrics.observation import NodeId, PerNode, ServiceId, Topology

_ALL_NODES = "all"

Values = tuple[str, ...]
GroupsOfNodes = tuple[Topology, NDArray[np.int32] | None]

SettingsOf = Callable[[ServiceId], FleetSettings]


class Services:
    """The services and groups of one fleet, and the limits by which their nodes are compared.

    The service of a node comes from its balancer or, without balancers, from the labels of its series. The nodes of a
    service with the same role, and equal values of the labels in `fleet.group`, form a group. A node that has no series
    at present keeps its last group.

    Args:
        fleet: the common settings.
        settings_of: returns the settings of a service; by default the common ones.
        usual: remembers what is usual for each service; by default only until this process ends.

    Attributes:
        settings: returns the settings of a service.
        usual: the memory that all sources share.
        naming: has the name of the balancer's single service.
        labels: the labels that identify services and groups, beginning with those of the service.
        roles: the work of each node, in services whose nodes do different work; see `role_finder.py`.
        changes: how often a node's labels were changed or forgotten.
    """

    def __init__(
        self, fleet: FleetSettings, settings_of: SettingsOf | None = None, usual: UsualKeeper | None = None
    ) -> None:
        self.usual = usual or UsualKeeper()
        self.settings: SettingsOf = cache(settings_of or (lambda _: fleet))
        self.naming = fleet.naming
        self.labels = tuple(dict.fromkeys((*fleet.service_labels, *fleet.group)))
        self.roles: Mapping[NodeId, str] = {}
        self.changes = 0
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
            self.changes += 1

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
        parent_groups = _numbered([group[:-1] for group in groups])[1] if group_at else None
        self._latest, self._latest_of = (topology, parent_groups), (nodes, services)
        remaining = {node: self._values[node] for node in nodes if node in self._values}
        self.changes += len(self._values) - len(remaining)
        self._values = remaining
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

    def slower_by_s(self, signal: Signal, service: ServiceId) -> float | None:
        """The service's setting `slower_by_s` for a signal."""
        return self.settings(service).signals[signal.name].slower_by_s

    def allowed_s(self, service: ServiceId) -> float:
        """A response time that is no problem in the service now, although its last hour was quicker; else 0."""
        usual = self.usual.figures.get(service)
        return usual.allowed_ms / 1000.0 if usual else 0.0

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
