"""Finds the nodes of a fleet in Prometheus' series.

Prometheus identifies a node as "host:port", in its label `instance`, and a balancer by the name of its server. Both
refer to the same node if their normalised addresses are equal, or if the host has only one server and one series, as
metrics often have a separate port.

A server process may belong to several services, and is a node in each of them. Metrics with its address count for all
of these nodes, and metrics with the name of a node count only for that node.
"""

import ipaddress
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from controller.balancers.kind import Member
from controller.readers.prometheus.signal_kinds import Labels, node_text
from controller.sources.settings import FleetSettings
from metrics.observation import Floats

NO_NODE = -1
_SEPARATOR = "/"
_ANSWERS_KEPT = 4  # with different series; most answers of a tick have the same ones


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
        # Each after its node labels. The many answers about a few services must not displace those about all nodes.
        self._large_answers = deque[tuple[Sequence[str], NodeSeries]](maxlen=_ANSWERS_KEPT)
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
        self._has_unique_names = len(set(self.names)) == len(self.names)

    def places(self, texts: Sequence[str], *, add: bool = False) -> NDArray[np.intp]:
        """Find the position of each node, `NO_NODE` for an unknown one.

        `texts` are the names in the series of one query, see `node_text`. With `add` new nodes get positions, unless
        there are balancers: then all nodes are known.
        """
        if len(texts) == len(self.names) and self._has_unique_names and list(texts) == self.names:
            return np.arange(len(texts))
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
        return np.repeat(series, [len(positions) for positions in nodes]), np.array(
            [at for positions in nodes for at in positions], np.intp
        )

    def series(self, series: Sequence[Labels], node_labels: Sequence[str]) -> NodeSeries:
        """The series of one answer with their nodes, which the `node_labels` identify."""
        for labels, answer in self._large_answers:
            if answer.labels is series and labels == node_labels:
                return answer
        answer = NodeSeries(series, *self.pairs(_node_texts(series, node_labels)))
        if 2 * len(series) >= len(self.names):
            self._large_answers.append((node_labels, answer))
        return answer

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
            self._large_answers.clear()
        if position != NO_NODE:
            self._places[text] = position
        return position


def _node_texts(series: Sequence[Labels], node_labels: Sequence[str]) -> list[str]:
    if len(node_labels) == 1:  # as usual; `node_text` takes ten times as long
        (label,) = node_labels
        return [labels.get(label, "") for labels in series]
    return [node_text(labels, node_labels) for labels in series]


def with_unique_nodes(
    fleet: FleetSettings, series: Sequence[Labels], members: Sequence[Member] | None
) -> FleetSettings:
    """The settings with the labels of the service in `fleet.node`, if servers of several services share a name."""
    labels = tuple(dict.fromkeys((*fleet.service_labels, *fleet.node)))
    names, full_names = ({node_text(label_set, node) for label_set in series} for node in (fleet.node, labels))
    is_complete = all(label_set.get(label) for label_set in series for label in labels)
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

    def has_several(self, nodes: int) -> NDArray[np.bool_]:
        """bool[nodes], the nodes that have more than one series."""
        return np.bincount(self.positions, minlength=nodes) > 1

    def by_node(self, values: Floats, nodes: int) -> Floats:
        """float64[T, nodes] of float64[T, series]: the sum of a node's series, NaN without any."""
        values = values.T[self.series]
        if not self.has_several(nodes).any():  # as usual; `np.add.at` takes ten times as long
            placed = np.full((nodes, values.shape[1]), np.nan)
            placed[self.positions] = values
            return placed.T
        sums, counts = np.zeros((2, nodes, values.shape[1]))
        np.add.at(sums, self.positions, np.nan_to_num(values))
        np.add.at(counts, self.positions, np.isfinite(values))
        return np.where(counts > 0.0, sums, np.nan).T

    def of(self, positions: NDArray[np.intp]) -> Sequence[Labels]:
        """The labels of the series of the nodes at these positions."""
        is_wanted = np.zeros(self.positions.max(initial=0) + 1, np.bool_)
        is_wanted[positions[(positions != NO_NODE) & (positions < len(is_wanted))]] = True
        return [self.labels[number] for number in sorted(set(self.series[is_wanted[self.positions]].tolist()))]

    @staticmethod
    def joined(answers: Sequence[NodeSeries]) -> NodeSeries:
        """Combine the series of several answers."""
        if len(answers) == 1:
            return answers[0]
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
        if servers == self._servers and [answer.labels for answer in self.answers] == [labels for labels, _ in series]:
            # The client parses labels again unless they are in use, and those of a range do not serve for an instant.
            self.answers = [
                self.index.series(labels, node) if labels and labels is not answer.labels else answer
                for answer, (labels, node) in zip(self.answers, series, strict=True)
            ]
            return
        self.index = NodeIndex(members)
        if members is None:
            texts = {node_text(label_set, node) for labels, node in series[:adding] for label_set in labels}
            self.index.places(sorted(texts), add=True)
        self.answers = [self.index.series(labels, node) for labels, node in series]
        self._servers = servers
