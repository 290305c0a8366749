"""Assigns nodes to clusters, and tracks which nodes are active.

Clusters are contiguous and near-equal, so that a sum over a cluster is one `reduceat` and a gather is one `repeat`.
"""

import math
from bisect import bisect_left

import numpy as np
from numpy.typing import NDArray

from qecs.errors import InvalidRequestError, UnknownTargetError


def default_clusters(nodes: int) -> int:
    """Number of clusters for `nodes` nodes, M. Source: docs/reference/model.md section 1."""
    return max(1, min(nodes // 5, round(math.sqrt(nodes))))


class Membership:
    """Nodes, clusters and which nodes are isolated.

    Attributes:
        nodes: number of nodes, N.
        clusters: number of clusters, M.
        node_ids: "node-0000" and so on; zero-padded, so that sorted names have the order of the nodes.
        cluster_ids: "cluster-00" and so on.
        bounds: int64, shape (M + 1,): cluster c owns the nodes `bounds[c] : bounds[c + 1]`.
        sizes: int64, shape (M,): nodes of each cluster, isolated ones included.
        cluster_of: int32, shape (N,): cluster of each node.
        active: bool, shape (N,): False while isolated.
        active_of_cluster: float64, shape (M,): active nodes of each cluster, n_c.
        active_nodes: number of active nodes, n.

    Raises:
        InvalidRequestError: no node, no cluster, or more clusters than nodes.
    """

    def __init__(self, nodes: int, clusters: int | None = None) -> None:
        if nodes < 1:
            raise InvalidRequestError(f"a cluster needs at least one node, not {nodes}")
        count = default_clusters(nodes) if clusters is None else clusters
        if not 1 <= count <= nodes:
            raise InvalidRequestError(f"the number of clusters must be between 1 and {nodes} (the nodes), not {count}")
        self.nodes = nodes
        self.clusters = count
        self.node_ids = _numbered("node", nodes, digits_min=4)
        self.cluster_ids = _numbered("cluster", count, digits_min=2)
        self.bounds: NDArray[np.int64] = np.arange(count + 1, dtype=np.int64) * nodes // count
        self.sizes = np.diff(self.bounds)
        self.cluster_of = np.repeat(np.arange(count, dtype=np.int32), self.sizes)
        self.cluster_of.flags.writeable = False
        self.active = np.ones(nodes, dtype=np.bool_)
        self.active_of_cluster = self.sizes.astype(np.float64)
        self.active_nodes = nodes

    def node(self, name: str) -> int:
        """Index of a node. Raises UnknownTargetError if there is no such node; the message says which there are."""
        return _index(name, self.node_ids)

    def cluster(self, name: str) -> int:
        """Index of a cluster. Raises UnknownTargetError if there is none; the message says which there are."""
        return _index(name, self.cluster_ids)

    def set_active(self, node: int, *, active: bool) -> bool:
        """Activates or deactivates the node with index `node`; returns whether that changed anything."""
        if bool(self.active[node]) == active:
            return False
        self.active[node] = active
        change = 1 if active else -1
        self.active_of_cluster[self.cluster_of[node]] += change
        self.active_nodes += change
        return True

    def peers(self, node: int) -> NDArray[np.int64]:
        """Indices of the active nodes of the same cluster, without the node itself."""
        start, end = self.bounds[self.cluster_of[node]], self.bounds[self.cluster_of[node] + 1]
        active_nodes: NDArray[np.int64] = np.flatnonzero(self.active[start:end]) + start
        peers: NDArray[np.int64] = active_nodes[active_nodes != node]
        return peers

    def spread[T: (np.float64, np.complex128)](self, of_cluster: NDArray[T]) -> NDArray[T]:
        """Gives each node the value of its cluster: shape (M,) to shape (N,)."""
        return of_cluster.repeat(self.sizes)

    def total(self, of_node: NDArray[np.float64]) -> NDArray[np.float64]:
        """Adds up each cluster: shape (N,) to shape (M,)."""
        return np.add.reduceat(of_node, self.bounds[:-1])


def _numbered(prefix: str, count: int, *, digits_min: int) -> tuple[str, ...]:
    digits = max(digits_min, len(str(count - 1)))
    return tuple(f"{prefix}-{index:0{digits}d}" for index in range(count))


def _index(name: str, names: tuple[str, ...]) -> int:
    index = bisect_left(names, name)  # a dictionary of a million names would take more memory than all dynamics
    if names[index : index + 1] != (name,):
        kind = names[0].partition("-")[0]
        raise UnknownTargetError(f"no {kind} {name!r}; there are {names[0]} to {names[-1]}")
    return index
