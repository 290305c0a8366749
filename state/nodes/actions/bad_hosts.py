"""Finds the Kubernetes nodes whose pods are bad, and decides on their cordons. Here they are called hosts.

The rule is a heuristic. A host is bad if it has at least `SERVERS_MIN` bad pods and no healthy pod of their services,
while most pods of these services elsewhere are healthy. A healthy pod must share a revision with a bad one, which rules
out a bad release.

Replacements avoid a bad host in any case. A cordon also keeps the pods of other workloads away, so it needs a
permission, and by default an approval. The balancer gets the wanted `Placement` at every tick, and reports each cordon.

Source: docs/balancers/kubernetes.md.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import NamedTuple

from metrics.fleet.common_causes import SERVERS_MIN, Attribute
from metrics.observation import Cordon, NodeId, Placement
from state.governor_inputs import Draft, NodeView
from state.journal.records import POLICY, Actor, BadHost, DurableState
from state.machine import event_fields as ev
from state.nodes.actions import zones
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import IsolationPolicy, Mode, ServicePolicies, lasting_ticks

REMEMBERED_S = 900.0  # how long a replaced server counts against its host, since its replacement may start slowly


class ReplacedServer(NamedTuple):
    """A bad server that was deleted, and the plant time at which it was last listed."""

    host: str
    service: str
    at_s: float


def placement(state: DurableState, now_s: float, needed: frozenset[NodeId] = frozenset()) -> Placement:
    """What the balancer must know to carry out replacements and cordons."""
    cordons_s = {host: record.until_s - now_s for host, record in state.hosts.items() if record.cordoned_by}
    paused = frozenset(node for node, record in state.nodes.items() if _is_paused(state, record.service or ""))
    cordoned = frozenset(host for host, record in state.hosts.items() if record.is_cordoned)
    return Placement(frozenset(state.hosts), cordons_s, paused, cordoned, needed)


def may_cordon(state: DurableState, policy: IsolationPolicy) -> bool:
    """Whether the limit allows one more cordon."""
    return sum(record.cordoned_by is not None for record in state.hosts.values()) < policy.cordons_max


def cordon(draft: Draft, host: str, policy: IsolationPolicy, actor: Actor) -> None:
    """Start the cordon of a bad host."""
    draft.record(ev.CordonIntended, host=host, by=actor, until_s=draft.now_s + policy.bad_host_s)


def clear(draft: Draft, host: str, reason: str, *, left_alone_by: Actor | None = None) -> None:
    """Stop avoiding a host, and end its cordon. With `left_alone_by` it is not taken for bad again soon."""
    draft.record(ev.HostCleared, host=host, reason=reason)
    if left_alone_by is not None:
        zones.leave_alone(draft, host, reason, left_alone_by)


@dataclass(frozen=True)
class BadHosts:
    """The hosts of all services in one decision. The caller keeps `replaced` for the next one."""

    policies: ServicePolicies
    draft: Draft
    view: NodeView
    evidence: Evidence
    replaced: dict[NodeId, ReplacedServer]

    def settle(self) -> None:
        """Record what has become of the known bad hosts, and of their cordons."""
        draft = self.draft
        self._remember_replaced()
        for host, record in sorted(draft.state.hosts.items()):
            cordon = self._cordon_of(host)
            if record.cordoned_by and cordon is Cordon.LIFTED:
                clear(draft, host, "it was uncordoned", left_alone_by=POLICY)
            elif cordon is Cordon.BY_OTHERS:
                clear(draft, host, "an operator has cordoned or removed it", left_alone_by=POLICY)
            elif draft.now_s >= record.until_s:
                clear(draft, host, "its time limit has passed")
            elif self._has_recovered(host, record):
                clear(draft, host, "its pods are healthy again")
            elif record.cordoned_by and cordon is Cordon.OURS and not record.is_cordoned:
                draft.record(ev.CordonVerified, host=host, until_s=record.until_s)

    def propose(self) -> None:
        """Record new bad hosts, and cordon the known ones or ask for that."""
        state = self.draft.state
        for host, present in sorted(self._bad_servers.items()):
            servers = sorted({*present, *(name for name, server in self.replaced.items() if server.host == host)})
            if host and host not in state.hosts and host not in state.exemptions and self._is_cause(host, servers):
                self.draft.record(
                    ev.HostFoundBad,
                    host=host,
                    service=self.view.topology.naming.short(self._service_of(present[0])),
                    reason=f"{len(servers)} of its pods became bad, unlike their peers on other nodes",
                    until_s=self.draft.now_s + self.policies.common.bad_host_s,
                )
        for host, record in sorted(state.hosts.items()):
            is_open = not record.cordoned_by and host not in state.requests and not _is_paused(state, record.service)
            if is_open and self._cordon_of(host) is Cordon.POSSIBLE and may_cordon(state, self.policies.common):
                self._propose_cordon(host, record)

    def _remember_replaced(self) -> None:
        now_s = self.draft.now_s
        for host, servers in self._bad_servers.items():
            for name in self.view.servers.deleted.intersection(servers):
                self.replaced[name] = ReplacedServer(host, self._service_of(name), now_s)
        for name, server in list(self.replaced.items()):
            if now_s - server.at_s > REMEMBERED_S or name in self.draft.state.spared:
                del self.replaced[name]

    def _propose_cordon(self, host: str, record: BadHost) -> None:
        """Cordon a host or ask for that. One that also runs healthy pods always needs an approval."""
        policy = self.policies.common
        modes = {Mode(policy.cordon_mode), self._mode_of(self.view.topology.naming.full(record.service))}
        if modes == {Mode.ACT} and host not in map(self._host_of, self._healthy_servers):
            cordon(self.draft, host, policy, POLICY)
        elif Mode.OBSERVE not in modes:
            self.draft.record(
                ev.CordonRequested, host=host, service=record.service, reason=record.reason, until_s=record.until_s
            )

    def _is_cause(self, host: str, servers: Sequence[NodeId]) -> bool:
        """Whether the host explains these bad servers, by the rule in the module docstring."""
        if len(servers) < SERVERS_MIN:
            return False
        if set(map(self._revision_of, self._bad_servers[host])).isdisjoint(
            map(self._revision_of, self._healthy_servers)
        ):
            return False  # a bad release explains them too
        services = set(map(self._service_of, servers))
        healthy = Counter(self._host_of(peer) for peer in self._healthy_servers if self._service_of(peer) in services)
        bad = sum(self._service_of(peer) in services for peers in self._bad_servers.values() for peer in peers)
        return not healthy[host] and bad - len(self._bad_servers[host]) < healthy.total()

    def _has_recovered(self, host: str, record: BadHost) -> bool:
        """Whether a host has no bad server, and one of the affected service has been healthy for a probation."""
        topology = self.view.topology
        ticks = lasting_ticks(self.policies.common.probation_ticks, self.evidence.tick_s)
        return host not in self._bad_servers and any(
            self.evidence.detector.nodes.clean[topology.index[server]] >= ticks
            for server in self._healthy_servers
            if self._host_of(server) == host and self._service_of(server) == topology.naming.full(record.service)
        )

    @cached_property
    def _bad_servers(self) -> dict[str, list[NodeId]]:
        """The servers of each host that are confirmed to be bad, unless their errors may be those of a client."""
        state = self.draft.state
        isolated = {node for node in state.out_of_service() if state.nodes[node].by == POLICY}
        by_host = defaultdict[str, list[NodeId]](list)
        for server in sorted((state.wells | isolated) - state.spared.keys()):
            if server in self.view.topology.index and self._mode_of(self._service_of(server)) is not Mode.OBSERVE:
                by_host[self._host_of(server)].append(server)
        return dict(by_host)

    @cached_property
    def _healthy_servers(self) -> list[NodeId]:
        detector = self.evidence.detector
        is_healthy = detector.assessed_nodes & ~detector.looking_bad & ~self.view.among(self.draft.state.wells)
        return list(compress(self.view.topology.nodes, is_healthy))

    def _cordon_of(self, host: str) -> Cordon | None:
        return (self.view.servers.cordons or {}).get(host)

    def _host_of(self, server: NodeId) -> str:
        return self.view.servers.attributes.get(server, {}).get(Attribute.NODE, "")

    def _revision_of(self, server: NodeId) -> str:
        return self.view.servers.attributes.get(server, {}).get(Attribute.REVISION, "")

    def _service_of(self, server: NodeId) -> str:
        if server in self.replaced:
            return self.replaced[server].service
        topology = self.view.topology
        return topology.services[int(topology.service_of[topology.index[server]])]

    def _mode_of(self, service: str) -> Mode:
        return self.policies.of_size(service, 1).mode


def _is_paused(state: DurableState, service: str) -> bool:
    record = state.services.get(service)
    return state.pause is not None or (record is not None and record.pause is not None)
