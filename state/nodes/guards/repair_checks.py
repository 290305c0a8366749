"""Checks whether a repair may run: one function for each guard, which `guards.py` lists in order.

Their docstrings say when a guard refuses, and make up the table in docs/reference/guards.md.

A check returns True or `Figures` to refuse. A repair runs an operator's program, such as a restart, and its *unit* is
all servers that the program affects.
"""

from state.journal.records import POLICY
from state.journal.repair_records import UNDER_WAY, WITH_PROGRAM, RepairStage
from state.nodes.guards.objection import Figures, Objection
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.isolation import Mode
from state.nodes.repair_policy.command_line import empty_placeholders, is_safe

RETRY_S = 600.0  # cool-down after a repair was given up that had cost a drain or a failed program
VERDICT_MAX_S = 45.0  # longest wait after a drain for a client's failures to show at another server


def has_unsafe_name(candidate: RepairCandidate) -> Objection:
    """The server's name or address could be taken for an option, or has a space or a character special to a shell."""
    return not all(is_safe(program, candidate.target) for program in (candidate.program, candidate.repair.evidence))


def has_empty_placeholder(candidate: RepairCandidate) -> Objection:
    """A placeholder of the program has no value for the server."""
    return bool(empty_placeholders((*candidate.program, *candidate.repair.evidence), candidate.target))


def has_no_step_left(candidate: RepairCandidate) -> Objection:
    """No step has helped against the server's present fault."""
    steps = len(candidate.repair.steps)
    return candidate.step > steps and Figures(steps, steps)


def is_left_to_operator(candidate: RepairCandidate) -> Objection:
    """An operator has drained the server or exempted it, or it stays isolated until an operator readmits it."""
    state = candidate.state
    for name in candidate.unit:
        exemption = state.exemptions.get(name)
        is_exempt = exemption is not None and exemption.holds(candidate.draft.now_s, candidate.draft.clock_s)
        is_kept_out = name in state.out_of_service() and (state.nodes[name].by != POLICY or state.nodes[name].flapping)
        if is_exempt or is_kept_out or candidate.view.is_held_by_others(name):
            return True
    return False


def serves_elsewhere(candidate: RepairCandidate) -> Objection:
    """The program is about to run, and reaches a server that is not drained. An idle service does not count."""
    if not candidate.is_under_way:
        return None
    view = candidate.view
    in_service = (node for node in candidate.others if view.is_admitted(node) or view.is_reduced(node))
    return not all(map(candidate.is_idle, in_service))


def is_left_stopped(candidate: RepairCandidate) -> Objection:
    """The server's process is gone, no repair has stopped it, and `restart_stopped` is off."""
    starts = candidate.evidence.starts
    start = starts.of(candidate.server)
    if candidate.repair.restart_stopped or (start is not None and start.repair_s is not None):
        return None
    has_no_process = candidate.server in starts.down and candidate.server in candidate.view.servers.stopped
    return has_no_process or (start is not None and start.is_stopped)


def has_not_crashed(candidate: RepairCandidate) -> Objection:
    """The server is down, but it answers its health check, or IACE has never seen it in service."""
    downtime = candidate.evidence.starts.down.get(candidate.server)
    servers = candidate.view.servers
    is_silent = candidate.server in servers.stopped | servers.hanging_check
    return downtime is not None and candidate.step == 1 and not (downtime.has_served and is_silent)


def awaits_supervisor(candidate: RepairCandidate) -> Objection:
    """The server has been down for less than `start_timeout_s`, so its supervisor may be starting it."""
    downtime = candidate.evidence.starts.down.get(candidate.server)
    if downtime is None:
        return None
    down_s = candidate.draft.now_s - downtime.since_s
    return down_s < candidate.repair.start_timeout_s and Figures(down_s, candidate.repair.start_timeout_s)


def may_be_starting(candidate: RepairCandidate) -> Objection:
    """A [start](repair.md#starting-is-not-failing) may explain the server's failures, or a neighbour is starting."""
    starts = candidate.evidence.starts
    now_s = candidate.draft.now_s
    of_others = filter(None, map(starts.of, candidate.neighbours))
    return starts.may_be_starting(candidate.server, now_s) or any(start.is_awaited(now_s) for start in of_others)


def is_still_used(candidate: RepairCandidate) -> Objection:
    """Requests still reach a drained server, as by a cookie, and a restart would make them fail."""
    view = candidate.view
    running = set(filter(candidate.evidence.starts.is_ready, candidate.unit))
    if candidate.fails_probe and candidate.is_fault_certain and not candidate.is_under_way:  # it will move the sessions
        movable = running & view.servers.with_sessions
        running -= {node for node in movable if candidate.policies.of(candidate.part_of(node)).moves_sessions}
    return any(view.findings.remaining_requests(view.topology.index[node]) is not None for node in running)


def may_follow_client(candidate: RepairCandidate) -> Objection:
    """Clients stay with their server, and [one of them](sessions.md#server-or-client) may be the cause."""
    starts = candidate.evidence.starts
    node = candidate.server
    if not candidate.view.keeps_clients(node) or not starts.is_ready(node):
        return None
    if candidate.fails_probe and candidate.is_fault_certain:
        return None
    isolation = candidate.state.nodes.get(node)
    if candidate.has_own_drain or isolation is None:  # only a drain shows whether the failures move
        return True
    if isolation.signals and node in candidate.view.servers.in_maintenance:  # its sessions may have moved just now
        return True
    has_relapsed = isolation.isolations > 1 and candidate.is_fault_certain
    return not (starts.hangs(node) or has_relapsed or candidate.step > 1)


def awaits_verdict_on_drain(candidate: RepairCandidate) -> Objection:
    """Before a further step, or where clients stay with their server: the failures may still move with the users."""
    node = candidate.server
    isolation = candidate.state.nodes.get(node)
    if isolation is None or not isolation.signals or candidate.has_own_drain:
        return None
    needs_verdict = candidate.step > 1 or (candidate.view.keeps_clients(node) and not candidate.fails_probe)
    return needs_verdict and candidate.draft.now_s - isolation.isolated_s < VERDICT_MAX_S


def was_given_up(candidate: RepairCandidate) -> Objection:
    """Its last repair was given up less than 10 minutes ago, after a program had failed or a drain was made for it."""
    record = candidate.state.repair_of(candidate.server)
    if record is None or record.stage is not RepairStage.ABANDONED:
        return None
    had_cost = record.has_worked is False or record.has_own_drain or bool(record.neighbours)
    waited_s = candidate.draft.now_s - record.since_s
    return had_cost and record.has_fault and waited_s < RETRY_S and Figures(waited_s, RETRY_S)


def is_in_deployment(candidate: RepairCandidate) -> Objection:
    """A deployment of the service is announced, or another of its servers was started within the last minute."""
    services = filter(None, (candidate.part_of(node).record(candidate.state) for node in candidate.unit))
    return any(service.deployment is not None for service in services) or candidate.is_in_rollout()


def has_shared_cause(candidate: RepairCandidate) -> Objection:
    """The fault [seems to be shared](repair.md#guards) with other servers."""
    return candidate.has_shared_cause()


def follows_other_repair(candidate: RepairCandidate) -> Objection:
    """Another repair in the service, or of a server that this one reaches, has no verdict yet."""
    return any(
        record.stage in (UNDER_WAY if node in candidate.view.topology.index else WITH_PROGRAM)
        for node, record in candidate.state.repairs.items()
        if node != candidate.server
        if record.service == candidate.part.journal_name or set(record.unit(node)).intersection(candidate.unit)
    )


def exceeds_server_repairs(candidate: RepairCandidate) -> Objection:
    """The servers that the program reaches were repaired 3 times within the last hour."""
    count = sum(candidate.runs_in_last_hour(candidate.state.repairs.get(node)) for node in candidate.unit)
    return count >= candidate.repair.server_per_hour and Figures(count, candidate.repair.server_per_hour)


def exceeds_service_repairs(candidate: RepairCandidate) -> Objection:
    """The service has had 10 repairs within the last hour."""
    count = sum(map(candidate.runs_in_last_hour, candidate.repairs_in_service().values()))
    return count >= candidate.repair.service_per_hour and Figures(count, candidate.repair.service_per_hour)


def is_repair_only_observed(candidate: RepairCandidate) -> Objection:
    """The mode of the service or of its repairs is `observe`."""
    return candidate.mode is Mode.OBSERVE


def repair_needs_approval(candidate: RepairCandidate) -> Objection:
    """The mode of the service or of its repairs is `approve`."""
    return candidate.mode is Mode.APPROVE
