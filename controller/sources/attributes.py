"""Collects what is known about each server besides its measurements: where it runs, what it runs, and since when.

Attributes come from the balancers, from the servers' addresses, and from labels in Prometheus. They are compared if
several servers are bad, see `metrics/fleet/common_causes.py`. A label of `fleet.group` that has no other meaning is an
attribute under its own name.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from controller.balancers.kind import Member
from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Moment
from controller.readers.prometheus.signal_kinds import LOOK_S, Labels
from controller.sources.kinds.prometheus.scrape import Scrape
from controller.sources.nodes import host_of
from metrics.errors import PlantError
from metrics.fleet.common_causes import Attribute, Attributes
from metrics.observation import NodeId, Observation, fleet_of, in_both

READ_EVERY_S = 60.0
NEW_EVERY_S = 10.0  # while servers come and go

# The labels that usually have each attribute; the first in a series is used.
LABELS: Mapping[str, Sequence[str]] = {
    Attribute.NODE: ("k8s_node_name", "kubernetes_node", "kubernetes_node_name", "pod_node_name", "node_name", "node"),
    Attribute.HOST: ("host_name", "hostname", "nodename", "host", "machine"),
    Attribute.RACK: ("rack",),
    Attribute.ZONE: ("zone", "availability_zone", "az", "cloud_availability_zone", "topology_kubernetes_io_zone"),
    Attribute.REGION: ("region", "cloud_region", "datacenter", "dc"),
    Attribute.VERSION: ("version", "service_version", "app_version", "app_kubernetes_io_version"),
    Attribute.IMAGE: ("image", "container_image_tag"),
    Attribute.KERNEL: ("kernel",),
    Attribute.CPU: ("cpu_model", "host_cpu_model_name"),
    Attribute.MACHINE_TYPE: ("instance_type", "host_type"),
}
_INFO = promql.parse_selector('{__name__=~"target_info|(.+_)?build_info"}')  # of the servers themselves
_OF_HOSTS = {Attribute.KERNEL: ("node_uname_info", "release"), Attribute.CPU: ("node_cpu_info", "model_name")}
_OF_PODS = frozenset({"pod", "namespace"})  # without these, a label `node` may be any machine

_Fact = tuple[NodeId, str, str]  # a server, an attribute and its value


class LabelAttributes:
    """Reads attributes from Prometheus, and keeps them until the next reading; `group` is `fleet.group`."""

    def __init__(self, group: Sequence[str]) -> None:
        usual_labels = {label for labels in LABELS.values() for label in labels}
        self._labels = {**LABELS, **{label: (label,) for label in group if label not in usual_labels}}
        self._latest: Attributes = {}
        self._nodes: Sequence[NodeId] = ()
        self._read_s = -math.inf

    def added_to(self, observation: Observation, scrape: Scrape, moment: Moment) -> Observation:
        """The latest observation with the attributes; the earlier ones if Prometheus does not answer in time."""
        fleet, topology = fleet_of(observation)
        if abs(moment.now_s - self._read_s) >= (READ_EVERY_S if topology.nodes == self._nodes else NEW_EVERY_S):
            self._read_s, self._nodes = moment.now_s, topology.nodes
            with suppress(PlantError):
                if (latest := _unambiguous(self._read(scrape, moment))) != self._latest:  # else ticks share one
                    self._latest = latest
        return replace(observation, fleet=fleet.with_servers(attributes=self._latest))

    def _read(self, scrape: Scrape, moment: Moment) -> Iterator[_Fact]:
        signal, jobs = scrape.signals[0], promql.one_of(scrape.survey.jobs)
        names = [
            *signal.node,
            "instance",
            *sorted(_OF_PODS),
            *(name for labels in self._labels.values() for name in labels),
        ]
        names, window_s = list(dict.fromkeys(names)), scrape.survey.scraped[-1].windows_s[-1]
        measured, described, *of_hosts = moment.ask(
            promql.label_sets(signal.measure, window_s, names),
            f"count by ({promql.label_list(names)}) ({_INFO.where('job', '=~', jobs)})",
            *(
                promql.label_sets(promql.parse_selector(metric), LOOK_S, ("instance", label))
                for metric, label in _OF_HOSTS.values()
            ),
        )
        answer = scrape.nodes.series([*measured.labels, *described.labels], signal.node)
        on_host = defaultdict[str, set[NodeId]](set)
        by_form: dict[object, list[tuple[str, str]]] = {}  # most series have the same labels
        for number, position in zip(answer.series.tolist(), answer.positions.tolist(), strict=True):
            server, labels = scrape.nodes.names[position], answer.labels[number]
            if "server" not in signal.node:  # a balancer's exporter has the address of the balancer
                on_host[host_of(labels.get("instance", ""))].add(server)
            form = (*labels, *map(bool, labels.values()))
            if form not in by_form:
                by_form[form] = [*self._labels_among(labels)]
            for attribute, name in by_form[form]:
                yield server, attribute, labels[name]
        for (attribute, (_, label)), table in zip(_OF_HOSTS.items(), of_hosts, strict=True):
            for labels in table.labels:
                servers = on_host[host_of(labels.get("instance", ""))]
                yield from ((server, attribute, labels.get(label, "")) for server in servers)

    def _labels_among(self, labels: Labels) -> Iterator[tuple[str, str]]:
        """Each attribute that a series has, with the name of its label."""
        for attribute, names in self._labels.items():
            if name := next((name for name in names if labels.get(name)), None):
                is_machine = name in ("node", "node_name") and _OF_PODS.isdisjoint(labels)
                yield Attribute.HOST if is_machine else attribute, name


def _unambiguous(facts: Iterable[_Fact]) -> Attributes:
    """The attributes of each server; a label with several values, such as `host`, describes its requests instead."""
    values: dict[NodeId, dict[str, str]] = {}
    for server, attribute, value in facts:
        attributes = values.setdefault(server, {})
        attributes[attribute] = value if attributes.get(attribute, value) == value else ""
    return {
        server: {name: value for name, value in attributes.items() if value} for server, attributes in values.items()
    }


class ServerAttributes:
    """Joins the attributes from all sources."""

    def __init__(self) -> None:
        self._nodes: tuple[NodeId, ...] = ()
        self._started_s = np.zeros(0)  # of each of these, time of day, whole s; minus infinity if unknown
        self._facts: object = None  # all else that `_latest` was joined from
        self._latest: Attributes = {}
        self._sources: object = None
        self._joined_s = -math.inf

    def of(self, observation: Observation, members: Sequence[Member]) -> Attributes:
        """The attributes of each server of an observation; `members` is empty without balancers."""
        (fleet, topology), now_s = fleet_of(observation), observation.plant_time_s
        sources = topology.nodes, fleet.servers.attributes, fleet.servers.serving.tobytes()
        if sources == self._sources and abs(now_s - self._joined_s) < NEW_EVERY_S:
            return self._latest
        up_s = np.full(len(topology.nodes), np.inf) if fleet.counts.up_s is None else fleet.counts.up_s
        # The age of a server that is out of service is that of its drain, which says nothing about a cause.
        is_known = fleet.servers.serving & np.isfinite(up_s)
        previous_s = self._started_s
        if topology.nodes != self._nodes:
            source, target = in_both(self._nodes, topology.nodes)
            previous_s = np.full(len(topology.nodes), -np.inf)
            previous_s[target] = self._started_s[source]
        started_s = np.where(is_known, np.rint(now_s - up_s), previous_s)
        described = [[member.name for member in members], [member.address for member in members]]
        facts = topology.nodes, fleet.servers.attributes, described, [member.attributes for member in members]
        is_same = facts == self._facts
        changed = np.flatnonzero(started_s != previous_s).tolist() if is_same else range(len(topology.nodes))
        if changed or not is_same:
            by_name, joined = {member.name: member for member in members}, dict(self._latest if is_same else {})
            for index in changed:
                server = topology.nodes[index]
                from_labels = fleet.servers.attributes.get(server, {})
                joined[server] = _joined(server, by_name.get(server), float(started_s[index]), from_labels)
            self._latest = joined
        self._nodes, self._started_s, self._facts = topology.nodes, started_s, facts
        self._sources, self._joined_s = sources, now_s
        return self._latest


def _joined(server: NodeId, member: Member | None, started_s: float, from_labels: Labels) -> dict[str, str]:
    """The attributes of a server; `member` is None without balancers."""
    address = server if member is None else member.address or ""
    attributes: dict[str, str] = {Attribute.ADDRESS: address, Attribute.HOST: host_of(address)}
    if math.isfinite(started_s):
        attributes[Attribute.STARTED] = f"{started_s:.0f}"
    for source in (from_labels, {} if member is None else member.attributes):
        attributes |= {name: value for name, value in source.items() if value}
    return attributes
