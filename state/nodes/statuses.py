"""Builds the status of servers and services from the journal's state and the latest tick.

A *refusal* says which guard forbids an action on a server. The refusals of the latest tick are cached. The guards are
evaluated again, without side effects, if a server was no candidate in that tick or a command has come since. Array
masks filter out the healthy servers, so these get no status object.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import lru_cache

import numpy as np

from metrics.findings import Finding, Verdict
from metrics.kpi import SLOW_RATIO
from metrics.observation import NodeId, ServiceId, ServiceNaming
from state.action import MOVE_SESSIONS, Refusal
from state.governor_inputs import Draft, NodeView
from state.journal import incidents
from state.journal.records import POLICY, DurableState, NodeRecord
from state.journal.repair_records import UNDER_WAY, FailedProgram, RepairRecord, RepairStage
from state.nodes.actions.intents import APPROVAL_MAX_S
from state.nodes.changes.watch import ServiceWatch
from state.nodes.evidence.evidence import Evidence
from state.nodes.guards.guards import AllowedActions, Guard
from state.nodes.isolation import Mode, ServicePolicies
from state.nodes.service_governance import allowed_in_service, worst_first
from state.status import RepairRequest, ServerState, ServerStatus, ServiceState, ServiceStatus, Status

Foresight = Callable[[NodeId], Refusal | None]  # what would forbid the isolation of a server now

# Only a tick can tell whether these refuse, so they hold until the next one.
_OF_THE_TICK = frozenset(
    {
        Guard.CAPACITY,
        Guard.CAPACITY_UNKNOWN,
        Guard.CAPACITY_UNDONE,
        Guard.CAPACITY_PENDING,
        Guard.LOOK_AGAIN,
        Guard.EVIDENCE_TICKS,
        Guard.DRIFT,
        Guard.STORM,
    }
)
_MAY_BE_ISOLATED = frozenset({ServerState.SUSPECT, ServerState.BAD, ServerState.PROBATION})
_BY_VERDICT = {
    Verdict.HEALTHY: ServerState.HEALTHY,
    Verdict.NO_DATA: ServerState.NO_DATA,
    Verdict.SUSPECT: ServerState.SUSPECT,
    Verdict.BAD: ServerState.SUSPECT,  # until the governor has recorded that
}


def observed_status(
    state: DurableState,
    view: NodeView | None,
    policies: ServicePolicies,
    errors_max: float,
    watch: ServiceWatch | None = None,
) -> Status:
    """The status at a tick that the governor has not decided on, and so without refusals of servers."""
    keeper = StatusKeeper(policies, None, watch)
    allowed = AllowedActions(armed=False)
    return keeper.status(Draft(state, 0.0), view, allowed, errors_max, foresee=lambda _server: None)


def with_service_name(status: Status, name: ServiceId) -> Status:
    """The status with full names where the journal has short ones; before a tick, `name` is the single service's."""
    naming = status.naming if status.services else ServiceNaming(name)
    if not naming.only:
        return status
    return replace(
        status,
        naming=naming,
        servers={key: replace(server, service=naming.full(server.service)) for key, server in status.servers.items()},
        requests={
            key: replace(request, service=naming.full(request.service)) for key, request in status.requests.items()
        },
        zones={key: replace(zone, service=naming.full(zone.service)) for key, zone in status.zones.items()},
    )


class StatusKeeper:
    """Keeps the refusals of the latest tick, and makes statuses on demand; volatile."""

    def __init__(self, policies: ServicePolicies, evidence: Evidence | None, watch: ServiceWatch | None = None) -> None:
        self._policies = policies
        self._watch = watch or ServiceWatch()
        self._detector = None if evidence is None else evidence.detector
        self._of_isolations: dict[str, Refusal] = {}  # by server or group
        self._of_returns: dict[NodeId, Refusal] = {}
        self._of_repairs: dict[NodeId, Refusal] = {}
        self._of_sessions: dict[NodeId, Refusal] = {}
        self._is_outdated = False
        self._problems: dict[ServiceId, ServiceStatus] = {}  # the latest status of services with a problem

    def keep(self, draft: Draft) -> None:
        """Keep the first refusal of each server and group in a tick's decision."""
        self._of_isolations = {}
        self._of_returns = {}
        self._is_outdated = False
        self._of_repairs = {}
        self._of_sessions = {refusal.subject: refusal for refusal in draft.noted if refusal.rule == MOVE_SESSIONS}
        for refusal in (*draft.refusals, *draft.noted):
            if refusal.rule == "restore":
                self._of_returns.setdefault(refusal.subject, refusal)
            elif refusal.rule == "repair":
                self._of_repairs.setdefault(refusal.subject, refusal)
            elif refusal.rule in ("isolate", "reduce"):
                self._of_isolations.setdefault(refusal.subject, refusal)

    def outdate(self) -> None:
        """Note that a command may have changed what the guards say."""
        self._is_outdated = True

    def status(
        self, draft: Draft, view: NodeView | None, allowed: AllowedActions, errors_max: float, foresee: Foresight
    ) -> Status:
        """All servers and services; one has an outage if most of its servers fail over `errors_max` of requests."""
        state = draft.state
        servers = {} if view is None else self._servers(draft, view, foresee)
        for server, record in state.nodes.items():
            if state.is_out(server) and server not in servers:
                finding = Finding(verdict=Verdict.NO_DATA)
                missing = ServerStatus(
                    server=server,
                    service=record.service or "",
                    state=_isolated_state(state, server),
                    finding=finding,
                    repair=_open_repair(state, server),
                )
                servers[server] = _with_record(missing, state)
        excused = frozenset[str]() if view is None else self._excused_groups(state, view)
        return Status(
            servers=servers,
            services={} if view is None else self._services(draft, view, allowed, errors_max, excused, servers),
            naming=ServiceNaming() if view is None else view.topology.naming,
            confirmed=frozenset(state.wells) - excused,
            blocked={subject: guard for subject, guard in state.blocked.items() if subject not in excused},
            groups_looking_bad=frozenset() if view is None else self._groups_looking_bad(view) - excused,
            requests={**_repair_requests(servers, view), **state.requests},
            zones=dict(state.zones),
            exemptions=dict(state.exemptions),
            failed_programs=tuple(
                failure for failure in state.failed_programs.values() if self._is_configured(failure, view)
            ),
            changes=self._watch.changes,
        )

    def _excused_groups(self, state: DurableState, view: NodeView) -> frozenset[str]:
        """The groups that are confirmed to be bad, but only because servers are stopped.

        Either their users are fine, or the requests fail only at the stopped servers. That is no outage.
        """
        watch = self._watch
        topology = view.topology
        if not (watch.short_groups_s or watch.failing_at_stops):
            return frozenset()
        at_fault = {*state.wells, *state.blocked} - topology.index.keys()
        slow_signals = _slow_signals(view)
        excused = set()
        for number, group in enumerate(topology.clusters):
            if group not in at_fault or view.findings.cluster_signal(number) in slow_signals:
                continue
            service = topology.cluster_service(number)
            is_harmless = group in watch.short_groups_s and not watch.is_harmed(view, service)
            if is_harmless or topology.services[service] in watch.failing_at_stops:
                excused.add(group)
        return frozenset(excused)

    def _is_configured(self, program: FailedProgram, view: NodeView | None) -> bool:
        """Whether the service of a program still exists, and has such a step; that is assumed before the first tick."""
        if view is None:
            return True
        service = view.topology.naming.full(program.service)
        repair = self._policies.of_size(service, 1).repair if service in view.topology.services else None
        return repair is not None and program.step <= len(repair.steps) and bool(program.step or repair.evidence)

    def _servers(self, draft: Draft, view: NodeView, foresee: Foresight) -> dict[NodeId, ServerStatus]:
        """The servers of the tick that are neither simply healthy nor simply without data, as thousands may be."""
        state = draft.state
        score = view.findings.shown_scores()
        failing = view.findings.failing_nodes()
        recorded = [*state.nodes, *state.wells, *state.blocked, *state.exemptions, *state.requests]
        recorded += [node for node, repair in state.repairs.items() if repair.stage in UNDER_WAY]
        is_notable = view.among([*recorded, *self._of_isolations, *self._of_sessions])
        is_notable |= ~view.active | (score > self._policies.common.gravity_critical)
        is_notable[list(failing)] = True
        indices = np.flatnonzero(is_notable).tolist()
        statuses = (self._server(draft, view, index, failing.get(index), foresee) for index in indices)
        return {status.server: status for status in statuses}

    def _server(
        self, draft: Draft, view: NodeView, index: int, failing_share: float | None, foresee: Foresight
    ) -> ServerStatus:
        topology = view.topology
        if self._detector is None:
            finding = view.findings.finding(index, self._policies.common.gravity_critical)
        else:
            finding = self._detector.finding(index)
        server = topology.nodes[index]
        state = _state(draft, view, index, finding)
        if draft.state.is_out(server):
            refusal = None if server in draft.state.in_flight() else self._of_returns.get(server)
        elif state in _MAY_BE_ISOLATED or server in draft.state.requests:
            refusal = self._refusal_to_isolate(server, foresee)
        else:
            refusal = self._of_isolations.get(server)
        session_refusal = self._of_sessions.get(server)
        is_bad = server in draft.state.wells and server not in draft.state.exemptions  # an operator has accepted that
        status = ServerStatus(
            server=server,
            service=topology.services[topology.service_of[index]],
            state=state,
            finding=finding,
            refusal=refusal,
            blocked_by=draft.state.blocked.get(server),
            failing_share=failing_share,
            has_backup=server in view.servers.has_backup,
            moved_errors=_moved_errors(draft.state, server),
            repair=_open_repair(draft.state, server),
            repair_refusal=self._of_repairs.get(server),
            session_refusal=session_refusal,
            has_stuck_sessions=session_refusal is not None and session_refusal.guard != Guard.SESSION_PRICE,
            is_partly_out=state is ServerState.OUT_ELSEWHERE and view.is_partly_out(index),
            has_incident=incidents.is_open(draft.state.stage_of(server), is_bad=is_bad),
        )
        return _with_record(status, draft.state) if server in draft.state.nodes else status

    def _refusal_to_isolate(self, server: NodeId, foresee: Foresight) -> Refusal | None:
        """The cached refusal while it is up to date, or else the one that the guards give now."""
        previous = self._of_isolations.get(server)
        if previous is not None and not self._is_outdated:
            return previous
        refusal = foresee(server)
        if previous is None:
            return refusal
        if refusal is None:
            return previous if previous.guard in _OF_THE_TICK else None
        return previous if refusal.guard == previous.guard else refusal

    def _services(
        self,
        draft: Draft,
        view: NodeView,
        allowed: AllowedActions,
        errors_max: float,
        excused: Collection[str],
        servers: Mapping[NodeId, ServerStatus],
    ) -> dict[ServiceId, ServiceStatus]:
        topology = view.topology
        watch = self._watch
        at_stops = watch.failing_at_stops
        outages = {fault.service: fault for fault in view.findings.outages(errors_max) if fault.service not in at_stops}
        releases = {fault.service: fault for fault in view.findings.releases() if fault.service not in at_stops}
        bad_groups = self._bad_groups(draft, view, excused)
        storms = {service: servers for service, servers in self._storms(view).items() if service not in at_stops}
        with_bad = {
            server.service
            for server in servers.values()
            if server.looks_bad or server.blocked_by or server.weight_share
        }
        notable = {*watch.idle, *at_stops, *with_bad}
        problems: dict[ServiceState, Mapping[ServiceId, object]] = {
            ServiceState.OUTAGE: outages,
            ServiceState.RELEASE_FAILING: releases,
            ServiceState.BAD_GROUP: bad_groups,
            ServiceState.STORM: storms,
        }
        states = {service: state for state in reversed(problems) for service in problems[state]}  # the first counts
        is_drained = np.zeros_like(view.active) if view.held is None else view.held & ~view.active
        sizes = np.bincount(topology.service_of[~is_drained], minlength=len(topology.services)).tolist()
        totals = np.bincount(topology.service_of, minlength=len(topology.services)).tolist()
        watched = _only_watched(view)
        statuses = {}
        for number, service in enumerate(topology.services):
            record = draft.state.services.get(topology.short_name(number))
            guard = allowed_in_service(record, allowed).forbidden_by
            mode = self._policies.of_size(service, sizes[number]).mode
            if guard in (None, Guard.DRY_RUN) and mode is Mode.OBSERVE:
                guard = Guard.OBSERVE_ONLY
            mode = Mode.OBSERVE if number in watched else mode
            has_too_few = self._policies.has_too_few(service, totals[number])
            if guard is None and record is None and service not in states and service not in notable:
                statuses[service] = _quiet_service(service, mode, has_too_few=has_too_few)
                continue
            state = states.get(service, ServiceState.HEALTHY)
            statuses[service] = ServiceStatus(
                service=service,
                state=state,
                since_s=self._since_s(service, state, draft.now_s),
                refusal=None if guard is None else Refusal("isolate", guard, service, 0.0, 0.0, draft.now_s),
                outage=outages.get(service),
                release=releases.get(service),
                bad_groups=bad_groups.get(service, {}),
                in_storm=tuple(storms.get(service, ())),
                mode=mode,
                has_too_few=has_too_few,
                pause=None if record is None else record.pause,
                deployment=None if record is None else record.deployment,
                is_harmed=(service not in states and service not in with_bad) or watch.is_harmed(view, number),
                is_idle=service in watch.idle,
                failing_at_stops=at_stops.get(service, ()),
            )
        self._problems = {service: status for service, status in statuses.items() if status.since_s is not None}
        return statuses

    def _since_s(self, service: ServiceId, state: ServiceState, now_s: float) -> float | None:
        """When the service entered this problem state; None if it is healthy."""
        if state is ServiceState.HEALTHY:
            return None
        previous = self._problems.get(service)
        return previous.since_s if previous is not None and previous.state is state else now_s

    def _groups_looking_bad(self, view: NodeView) -> frozenset[str]:
        limit = view.findings.limit(self._policies.common.gravity_critical)
        numbers = np.flatnonzero(view.findings.cluster_score > limit)
        return frozenset(view.topology.clusters[number] for number in numbers.tolist())

    def _bad_groups(
        self, draft: Draft, view: NodeView, excused: Collection[str]
    ) -> dict[ServiceId, dict[str, Refusal | None]]:
        topology = view.topology
        by_service = dict[ServiceId, dict[str, Refusal | None]]()
        at_fault = {*draft.state.wells, *draft.state.blocked}.difference(excused)
        for number, group in enumerate(topology.clusters if at_fault else ()):
            if group in at_fault:
                service = topology.services[topology.cluster_service(number)]
                by_service.setdefault(service, {})[group] = self._of_isolations.get(group)
        return by_service

    def _storms(self, view: NodeView) -> dict[ServiceId, list[NodeId]]:
        if self._detector is None:
            return {}
        topology = view.topology
        by_service = dict[ServiceId, list[NodeId]]()
        in_storm = np.flatnonzero(self._detector.looking_bad & self._detector.in_storm)
        for index in worst_first(in_storm, view.findings.score):
            by_service.setdefault(topology.services[topology.service_of[index]], []).append(topology.nodes[index])
        return by_service


def _slow_signals(view: NodeView) -> set[str]:
    return {counts.name for counts in view.findings.counts.requests if counts.kpi == SLOW_RATIO}


@lru_cache(maxsize=4096)  # most services are the same in every tick
def _quiet_service(service: ServiceId, mode: Mode, *, has_too_few: bool) -> ServiceStatus:
    return ServiceStatus(service=service, state=ServiceState.HEALTHY, mode=mode, has_too_few=has_too_few)


def _state(draft: Draft, view: NodeView, index: int, finding: Finding) -> ServerState:
    server = view.topology.nodes[index]
    if draft.state.is_out(server):
        return _isolated_state(draft.state, server)
    if not view.active[index]:
        return ServerState.OUT_ELSEWHERE
    if draft.state.is_on_probation(server):
        return ServerState.PROBATION
    group = view.topology.clusters[view.topology.cluster_of[index]]
    if server in draft.state.wells or (server in view.servers.has_backup and group in draft.state.wells):
        return ServerState.BAD
    return _BY_VERDICT[finding.verdict]


def _only_watched(view: NodeView) -> set[int]:
    """The indices of the services in which only operators may isolate any server."""
    service_of = view.topology.service_of

    def is_watched(index: int) -> bool:  # an obstacle at the balancer is no mode, and is reported as what it is
        return (
            bool(view.findings.watched_because(index)) and view.topology.nodes[index] not in view.servers.not_drainable
        )

    services, first_servers = (indices.tolist() for indices in np.unique(service_of, return_index=True))
    return {
        service
        for service, first in zip(services, first_servers, strict=True)
        if is_watched(first) and all(map(is_watched, np.flatnonzero(service_of == service).tolist()))
    }


def _isolated_state(state: DurableState, server: NodeId) -> ServerState:
    if state.nodes[server].is_reduced:
        return ServerState.REDUCED
    return ServerState.ISOLATING if state.has_pending_step(server) else ServerState.ISOLATED


def _with_record(status: ServerStatus, state: DurableState) -> ServerStatus:
    """A server's status with what the journal has about its isolations."""
    server = status.server
    record = state.nodes[server]
    status = replace(
        status,
        since_s=record.since_s,
        by=record.by,
        offences=record.offences,
        isolations=record.isolations,
        is_flapping=record.flapping,
        for_repair_of=record.for_repair_of if state.is_withheld(server) else None,
        has_backup=status.has_backup or bool(record.to_backup),
        was_reduced=state.is_on_probation(server) and record.is_reduced,
    )
    if not state.is_out(server):
        return status
    return replace(
        status,
        isolated_s=record.isolated_s,
        earliest_return_s=_earliest_return_s(record),
        until_s=record.until_s if state.is_isolated(server) else None,
        until_clock_s=record.until_clock_s,
        weight_share=record.weight_share,
        zone=record.zone,
    )


def _repair_requests(servers: Mapping[NodeId, ServerStatus], view: NodeView | None) -> dict[str, RepairRequest]:
    requests = {}
    for name, server in servers.items():
        repair = server.repair
        if view is not None and repair is not None and repair.stage is RepairStage.REQUESTED:
            group = view.topology.clusters[view.topology.cluster_of[view.topology.index[name]]]
            times_s = (repair.since_s, repair.since_s + APPROVAL_MAX_S)
            requests[name] = RepairRequest("it is bad", *times_s, repair.service, group, step=repair.step)
    return requests


def _open_repair(state: DurableState, server: NodeId) -> RepairRecord | None:
    """A copy of the server's repair, as the state changes while others read the status."""
    repair = state.repair_of(server)
    return replace(repair) if repair is not None and repair.is_open else None


def _moved_errors(state: DurableState, server: NodeId) -> tuple[NodeId, NodeId] | None:
    """The servers from and to which a client's errors have moved, if this server is one of them."""
    for target, ineffective in state.spared.items():
        if ineffective.moved_from is not None and server in (target, ineffective.moved_from):
            return ineffective.moved_from, target
    return None


def _earliest_return_s(isolation: NodeRecord) -> float | None:
    if isolation.flapping:
        return None
    return isolation.isolated_s + isolation.backoff_s if isolation.by == POLICY else isolation.until_s
