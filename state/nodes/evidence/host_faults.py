"""Treats the bad servers of one host as one fault, across all services.

A host is proven bad if its servers are bad more often than chance explains, by an exact test like Fisher's with a
Bonferroni correction: see `metrics/fleet/common_causes.py`. Its servers then count once against the limit for the whole
site, and one of them returns before the others, as a canary. `bad_hosts.py` decides on the cordons of Kubernetes nodes.

If every service has one server on each host, that proof takes three services on five hosts or more, or four services
on three or four hosts. With fewer, each server is a fault of its own.

Source: docs/isolation.md.
"""

from collections.abc import Mapping
from itertools import compress

import numpy as np

from metrics.fleet.common_causes import SERVERS_MIN, Attribute, common_causes
from metrics.observation import NodeId
from state.governor_inputs import NodeView
from state.journal.records import POLICY, DurableState, IntentKind, NodeRecord


class HostFaults:
    """The hosts that are proven bad in the latest tick. The proof is only computed if a guard asks for it."""

    def __init__(self) -> None:
        self._view: NodeView | None = None
        self._bad_hosts: frozenset[str] = frozenset()

    def fault_of(self, server: NodeId, view: NodeView, state: DurableState) -> str:
        """Name what has failed: the server's host if that is proven bad, or else its process."""
        address = view.servers.attributes.get(server, {}).get(Attribute.ADDRESS)
        return self.bad_host_of(server, view, state) or address or server

    def bad_host_of(self, server: NodeId, view: NodeView, state: DurableState) -> str:
        """Return the server's host if that is proven bad, or else ""."""
        if self._view is None or self._view.findings is not view.findings:
            self._view = view
            self._bad_hosts = _proven_bad(view, state)
        host = _host_of(server, view)
        return host if host in self._bad_hosts else ""


class HostTrial:
    """The servers that IACE has drained on one bad host, and the order in which they return."""

    def __init__(self, host: str, view: NodeView, state: DurableState) -> None:
        self._records: Mapping[NodeId, NodeRecord] = {
            server: record
            for server, record in state.nodes.items()
            if _is_for_fault(record) and record.weight_share is None and _host_of(server, view) == host
        }
        self._view = view
        self._state = state

    def delays(self, server: NodeId, now_s: float, *, backoff_s: float, probation_s: float) -> bool:
        """Return whether a server must wait until another one has shown that the host has recovered.

        Each drain on the host starts the server's `backoff_s` again. The servers take turns, because one may have a
        fault of its own. A probation that decides nothing within `probation_s` no longer delays the next one.
        """
        drained = [record for name, record in self._records.items() if self._state.is_out(name)]
        if server not in self._records or len(drained) < SERVERS_MIN:
            return False
        failed_at = max(record.isolated_s for record in drained)
        if any(self._has_passed(name) for name, record in self._records.items() if record.since_s > failed_at):
            return False
        has_had_its_turn = self._records[server].isolations > min(record.isolations for record in drained)
        wait_s = backoff_s + probation_s if has_had_its_turn else backoff_s
        return now_s - failed_at < wait_s or self._has_probation_since(now_s - probation_s)

    def _has_passed(self, server: NodeId) -> bool:
        record = self._records[server]
        index = self._view.topology.index.get(server)
        is_trusted = not self._state.is_withheld(server) or record.earned_share == 1.0
        return is_trusted and index is not None and bool(self._view.active[index]) and server not in self._state.wells

    def _has_probation_since(self, start_time: float) -> bool:
        returning = {intent.node for intent in self._state.intents.values() if intent.kind is IntentKind.RESTORE}
        return any(
            server in returning or (self._state.is_on_probation(server) and record.since_s > start_time)
            for server, record in self._records.items()
        )


def _proven_bad(view: NodeView, state: DurableState) -> frozenset[str]:
    """Return the hosts that explain the confirmed faults."""
    topology = view.topology
    treated = [name for name, record in state.nodes.items() if _is_for_fault(record) and state.is_withheld(name)]
    is_bad = view.among([*treated, *state.wells])
    if np.count_nonzero(is_bad) < SERVERS_MIN:
        return frozenset()
    is_healthy = view.assessed() & ~is_bad & np.isin(topology.service_of, topology.service_of[is_bad])
    bad = list(compress(topology.nodes, is_bad))
    servers = [*compress(topology.nodes, is_healthy), *bad]
    # A process that belongs to several services fails in all of them, which is no further evidence.
    processes = {view.servers.attributes.get(name, {}).get(Attribute.ADDRESS) or name: name for name in servers}
    service_of = {name: int(topology.service_of[topology.index[name]]) for name in processes.values()}
    hosts = {name: _host_of(name, view) for name in service_of}
    return frozenset(cause.value for cause in common_causes({Attribute.HOST: hosts}, bad, service_of))


def _is_for_fault(record: NodeRecord) -> bool:
    return record.by == POLICY and record.for_repair_of is None


def _host_of(server: NodeId, view: NodeView) -> str:
    attributes = view.servers.attributes.get(server, {})
    return attributes.get(Attribute.NODE) or attributes.get(Attribute.HOST, "")
