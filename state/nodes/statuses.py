"""Makes the status of servers and services from the governor's latest decision.

The refusals are those of the latest tick. Where a server was no candidate in it, or a command has come since, the table
of guards is asked. Healthy servers are only passed over in arrays.
"""

from collections.abc import Callable, Mapping

import numpy as np

from metrics.findings import Finding, Verdict
from metrics.observation import NodeId, ServiceId
from state.action import Refusal
from state.governor_inputs import Draft, NodeView
from state.journal.records import OUT, POLICY, NodeRecord, NodeStatus
from state.nodes.evidence import Evidence
from state.nodes.guards import AllowedActions, Guard
from state.nodes.isolation import Mode, ServicePolicies
from state.nodes.service_governance import allowed_in_service, worst_first
from state.status import ServerState, ServerStatus, ServiceState, ServiceStatus

Foresight = Callable[[NodeId], Refusal | None]  # what would forbid the isolation of a server now

# Only a tick can tell whether these refuse, so they hold until the next one.
_OF_THE_TICK = frozenset({Guard.CAPACITY, Guard.LOOK_AGAIN, Guard.EVIDENCE_TICKS, Guard.DRIFT, Guard.STORM})
_MAY_BE_ISOLATED = frozenset({ServerState.SUSPECT, ServerState.BAD, ServerState.PROBATION})
_BY_VERDICT = {
    Verdict.HEALTHY: ServerState.HEALTHY,
    Verdict.NO_DATA: ServerState.NO_DATA,
    Verdict.SUSPECT: ServerState.SUSPECT,
    Verdict.BAD: ServerState.SUSPECT,  # until the governor has recorded that
}


class StatusKeeper:
    """Keeps the refusals of the latest tick, and makes statuses on demand; volatile."""

    def __init__(self, policies: ServicePolicies, evidence: Evidence) -> None:
        self._policies = policies
        self._detector = evidence.detector
        self._of_isolations: dict[str, Refusal] = {}  # by server or group
        self._of_returns: dict[NodeId, Refusal] = {}
        self._is_outdated = False
        self._problems: dict[ServiceId, ServiceStatus] = {}  # the latest status of services with a problem

    def keep(self, draft: Draft) -> None:
        """Keep the first refusal of each server and group in a tick's decision."""
        self._of_isolations, self._of_returns, self._is_outdated = {}, {}, False
        for refusal in (*draft.refusals, *draft.noted):
            if refusal.rule == "restore":
                self._of_returns.setdefault(refusal.subject, refusal)
            elif refusal.rule in ("isolate", "reduce"):
                self._of_isolations.setdefault(refusal.subject, refusal)

    def outdate(self) -> None:
        """Note that a command may have changed what the guards say."""
        self._is_outdated = True

    def servers(self, draft: Draft, view: NodeView, foresee: Foresight) -> dict[NodeId, ServerStatus]:
        """The servers of the tick that are not simply healthy."""
        state, score = draft.state, view.reading.known_gravity()
        is_notable = view.among([*state.nodes, *state.wells, *state.exemptions, *state.requests, *self._of_isolations])
        is_notable |= ~view.active | ~(score <= self._policies.common.gravity_critical)
        statuses = (self._server(draft, view, index, foresee) for index in np.flatnonzero(is_notable).tolist())
        return {status.server: status for status in statuses}

    def _server(self, draft: Draft, view: NodeView, index: int, foresee: Foresight) -> ServerStatus:
        topology, finding = view.topology, self._detector.finding(index)
        server = topology.nodes[index]
        record, state = draft.state.nodes.get(server), _state(draft, view, index, finding)
        isolation = record if record is not None and record.status in OUT else None
        if isolation is not None:
            refusal = None if server in draft.state.in_flight() else self._of_returns.get(server)
        elif state in _MAY_BE_ISOLATED or server in draft.state.requests:
            refusal = self._refusal_to_isolate(server, foresee)
        else:
            refusal = self._of_isolations.get(server)
        has_record = record is not None and record.status is not NodeStatus.HEALTHY
        return ServerStatus(
            server=server,
            service=topology.services[topology.service_of[index]],
            state=state,
            finding=finding,
            since_s=record.since_s if record and (has_record or state is ServerState.HEALTHY) else finding.since_s,
            by=None if record is None else record.by,
            refusal=refusal,
            blocked_by=draft.state.blocked.get(server),
            earliest_return_s=None if isolation is None else _earliest_return_s(isolation),
            until_s=None if isolation is None else isolation.until_s,
            weight_share=None if isolation is None else isolation.weight_share,
            offences=0 if record is None else record.offences,
            is_flapping=record is not None and record.flapping,
        )

    def _refusal_to_isolate(self, server: NodeId, foresee: Foresight) -> Refusal | None:
        kept = self._of_isolations.get(server)
        if kept is not None and not self._is_outdated:
            return kept
        refusal = foresee(server)
        if kept is None:
            return refusal
        if refusal is None:
            return kept if kept.guard in _OF_THE_TICK else None
        return kept if refusal.guard == kept.guard else refusal

    def services(
        self, draft: Draft, view: NodeView, allowed: AllowedActions, errors_max: float
    ) -> dict[ServiceId, ServiceStatus]:
        """All services; one has an outage if most of its servers fail more than `errors_max` of their requests."""
        topology = view.topology
        outages = {fault.service: fault for fault in view.reading.outages(errors_max)}
        releases = {fault.service: fault for fault in view.reading.releases()}
        bad_groups, storms = self._bad_groups(draft, view), self._storms(view)
        problems: Mapping[ServiceState, Mapping[ServiceId, object]] = {
            ServiceState.OUTAGE: outages,
            ServiceState.RELEASE_FAILING: releases,
            ServiceState.BAD_GROUP: bad_groups,
            ServiceState.STORM: storms,
        }
        is_drained = np.zeros_like(view.active) if view.held is None else view.held & ~view.active
        sizes = np.bincount(topology.service_of[~is_drained], minlength=len(topology.services)).tolist()
        statuses = {}
        for service, size in zip(topology.services, sizes, strict=True):
            guard = allowed_in_service(draft, service, allowed).forbidden_by
            if guard in (None, Guard.DRY_RUN) and self._policies.of_size(service, size).mode is Mode.OBSERVE:
                guard = Guard.OBSERVE_ONLY
            state = next((state for state, own in problems.items() if service in own), ServiceState.HEALTHY)
            statuses[service] = ServiceStatus(
                service=service,
                state=state,
                since_s=self._since_s(service, state, draft.now_s),
                refusal=None if guard is None else Refusal("isolate", guard, service, 0.0, 0.0, draft.now_s),
                outage=outages.get(service),
                release=releases.get(service),
                bad_groups=bad_groups.get(service, {}),
                in_storm=tuple(storms.get(service, ())),
            )
        self._problems = {service: status for service, status in statuses.items() if status.since_s is not None}
        return statuses

    def _since_s(self, service: ServiceId, state: ServiceState, now_s: float) -> float | None:
        if state is ServiceState.HEALTHY:
            return None
        previous = self._problems.get(service)
        return previous.since_s if previous is not None and previous.state is state else now_s

    def _bad_groups(self, draft: Draft, view: NodeView) -> dict[ServiceId, dict[str, Refusal | None]]:
        topology, by_service = view.topology, dict[ServiceId, dict[str, Refusal | None]]()
        for number, group in enumerate(topology.clusters if draft.state.wells else ()):
            if group in draft.state.wells:
                service = topology.services[topology.cluster_service(number)]
                by_service.setdefault(service, {})[group] = self._of_isolations.get(group)
        return by_service

    def _storms(self, view: NodeView) -> dict[ServiceId, list[NodeId]]:
        topology, by_service = view.topology, dict[ServiceId, list[NodeId]]()
        in_storm = np.flatnonzero(self._detector.looking_bad & self._detector.in_storm)
        for index in worst_first(in_storm, view.reading.gravity):
            by_service.setdefault(topology.services[topology.service_of[index]], []).append(topology.nodes[index])
        return by_service


def _state(draft: Draft, view: NodeView, index: int, finding: Finding) -> ServerState:
    server = view.topology.nodes[index]
    record = draft.state.nodes.get(server)
    if record is not None and record.status in OUT:
        return ServerState.REDUCED if record.is_reduced else ServerState(record.status.value)
    if not view.active[index]:
        return ServerState.OUT_ELSEWHERE
    if record is not None and record.status is NodeStatus.PROBATION:
        return ServerState.PROBATION
    group = view.topology.clusters[view.topology.cluster_of[index]]
    if server in draft.state.wells or (server in view.reading.signals.has_backup and group in draft.state.wells):
        return ServerState.BAD
    return _BY_VERDICT[finding.verdict]


def _earliest_return_s(isolation: NodeRecord) -> float | None:
    if isolation.flapping:
        return None
    return isolation.isolated_s + isolation.backoff_s if isolation.by == POLICY else isolation.until_s
