"""Finds the conditions of single servers and groups in the governor's status."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from metrics.time_text import HOUR_S
from state.governor_inputs import NodeView
from state.nodes.guards.guards import Guard
from state.problems.harm import stays_bad
from state.problems.problem import Condition, Problem, SubjectKind, Wait
from state.problems.service_conditions import APPROVAL, BAD, REDUCED, ServiceConditions, is_for_service, news_of
from state.status import RepairRequest, ServerState, ServerStatus, Status

BLOCKED = "IaceIsolationBlocked"
ISOLATED = "IaceNodeIsolated"
OUT_LONG = "IaceNodeOutLong"
REPAIR_FAILED = "IaceRepairFailed"
SESSIONS_STUCK = "IaceSessionsStuck"
OUT_LONG_S = HOUR_S
_TOO_BUSY = (Guard.CAPACITY, Guard.CAPACITY_UNDONE)
_NEED_A_PERSON = (Guard.RETURN_FAILED, Guard.TAKEOVER_HIDDEN)
_SERVING = (ServerState.HEALTHY, ServerState.NO_DATA, ServerState.SUSPECT, ServerState.BAD)


def server_conditions(
    status: Status, view: NodeView, services: ServiceConditions, unix_s: Callable[[float], float | None]
) -> Iterator[Condition]:
    """Yield the conditions of each server and group, the most urgent one last. `unix_s` converts plant times."""
    for name, server in status.servers.items():
        if (index := view.topology.index.get(name)) is not None:
            since_s = None if server.since_s is None else unix_s(server.since_s)
            yield from _of_server(server, index, status, view, services, since_s)
    for name in sorted({*status.confirmed, *status.blocked} - status.servers.keys()):
        if name not in view.topology.clusters:
            continue
        service = view.topology.services[view.topology.cluster_service(view.topology.clusters.index(name))]
        condition = Condition(SubjectKind.SERVER, name, BAD, service, figures={"is_group": True}, page_as=BLOCKED)
        if not services.is_fleet:
            yield replace(condition, news=(condition.key,))
        elif name in status.blocked:  # a fleet's group is reported with its service
            yield replace(condition, alert="", wait=Wait.NEVER)


def with_reminder(condition: Condition, problems: Mapping[str, Problem], now_s: float) -> Iterator[Condition]:
    """Yield a condition, and another one if its server is still drained an hour after operators were told."""
    yield condition
    is_drained_by_iace = condition.alert == ISOLATED and condition.wait is None
    problem = problems.get(condition.key) if is_drained_by_iace else None
    if problem is not None and problem.opened_s is not None and now_s - problem.opened_s >= OUT_LONG_S:
        yield replace(condition, alert=OUT_LONG, figures={"lasted_s": now_s - problem.opened_s})


def _of_server(
    server: ServerStatus, index: int, status: Status, view: NodeView, services: ServiceConditions, since_s: float | None
) -> Iterator[Condition]:
    name = server.server
    condition = partial(Condition, SubjectKind.SERVER, name, service=server.service)
    is_active = bool(view.active[index])
    request = status.requests.get(name)
    if not server.has_stuck_sessions:
        yield from _in_service(server, status, view, services, is_active=is_active)
    if server.state is ServerState.REDUCED and is_active:
        yield condition(REDUCED, figures={"share": server.weight_share or 0.0}, since_s=since_s)
    if request is not None and not is_for_service(request) and not isinstance(request, RepairRequest):
        yield condition(APPROVAL, figures={"action": "drain"})
    if server.state in (ServerState.ISOLATING, ServerState.ISOLATED):
        drained = condition(ISOLATED, since_s=since_s, relapses=max(server.offences - 1, 0))
        yield drained
        # IACE will not readmit such a server, so operators hear that now instead of after an hour.
        if server.is_flapping or (server.refusal is not None and server.refusal.guard in _NEED_A_PERSON):
            yield replace(drained, alert=OUT_LONG, figures={"is_flapping": server.is_flapping})
    elif not is_active:
        is_held = view.held is not None and view.held[index]
        is_down = view.is_admitted(name) is True and not is_held
        out = condition(ISOLATED, wait=Wait.NEVER, figures={"is_partly_out": server.is_partly_out})
        if status.services[server.service].is_idle:  # such as the stopped colour of a pair
            yield out
        elif is_down:
            yield replace(out, wait=Wait.RESTART)
        else:  # whoever has taken it out knows that, but may forget it
            yield out
            yield replace(out, alert=OUT_LONG, wait=Wait.HOUR)
    if isinstance(request, RepairRequest):
        yield condition(APPROVAL, figures={"action": "repair"})
    if server.needs_person:
        yield condition(REPAIR_FAILED)
    if server.has_stuck_sessions:
        yield condition(BAD, page_as=SESSIONS_STUCK, news=(f"sessions at {name}",))


def _in_service(
    server: ServerStatus, status: Status, view: NodeView, services: ServiceConditions, *, is_active: bool
) -> Iterator[Condition]:
    """The condition of a server that looks bad, or that a guard has kept in service."""
    name = server.server
    is_blocked = name in status.blocked
    # A server stays confirmed for a while after it has recovered, and operators know about an exempt one.
    is_bad_now = server.looks_bad and server.weight_share is None and is_active
    is_confirmed = is_blocked or name in status.confirmed
    is_certain = is_bad_now and is_confirmed and name not in status.exemptions
    is_suspect = server.state in _SERVING and (server.looks_bad or server.failing_share is not None)
    if not (is_certain or is_suspect or is_blocked):
        return
    yield Condition(
        SubjectKind.SERVER,
        name,
        BAD if is_certain or is_suspect else "",
        server.service,
        wait=None if is_certain else Wait.NEVER,
        is_only_slow=status.blocked.get(name) in _TOO_BUSY and services.is_only_slow(server.service),
        harms_users=not is_blocked or status.harms_users(name),
        page_as=BLOCKED if is_blocked or stays_bad(server, status, view) else "",
        news=(news_of(server),),
    )
