"""Describes each service as JSON: its figures, what is wrong with it, and what to do."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np

from controller.views.answers.records import ApprovalFields
from controller.views.answers.servers import NodeFields
from controller.views.answers.services import BadNodeFields, NotJudgedFields, ServiceAdviceFields, ServiceFields
from controller.views.report.event_text import reduced_node, slow_share_of, vocabulary
from controller.views.status.change_texts import change_summary, why_unused
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.records import approval_fields, pause_fields
from controller.views.status.server_texts import ServerTexts, start_advice, why_idle
from controller.views.status.servers import account_fields, node_fields, note_fields
from controller.views.status.service_problems import ServiceProblem, failures_problem, service_problems
from controller.views.status.service_speed import speed_fields
from controller.views.status.slowdowns import usual_fields
from controller.views.telemetry.server_states import service_samples
from metrics.export.snapshot import ServiceSample
from metrics.figures import Account
from metrics.findings import Verdict
from metrics.fleet.service_limits import answers_too_late, has_failed_until_now, is_too_slow
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import BalancerNote
from state.governor_inputs import NodeView
from state.journal.records import POLICY, NodeStatus
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode
from state.problems.service_conditions import APPROVAL, REDUCED
from state.status import ServerState, ServerStatus, ServiceStatus

SERVERS_MAX = 3  # named with a service; `iace nodes --service` lists the others
SERVICES_NAMED = 5
DESCRIBED_MAX = 10  # servers of a service that its advice is taken from


def services(status: DaemonStatus) -> list[ServiceFields]:
    """Each service, those with a problem first; empty if the plant is not a fleet."""
    view = status.view
    all_samples = () if view is None else service_samples(view, status.decided)
    conditions = status.service_conditions
    if view is None or conditions is None or not all_samples:
        return []
    samples = dict(zip(view.topology.services, all_samples, strict=True))
    problems = service_problems(status, conditions.by_service)
    incomparable = np.bincount(view.topology.service_of, view.findings.incomparable(), len(samples))
    notes = _first_notes(view)
    with_relapse = {server.service for server in status.decided.servers.values() if _has_relapsed(server)}
    on_probation = defaultdict[str, list[str]](list)
    for server in status.decided.in_state(ServerState.PROBATION).values():
        on_probation[server.service].append(server.server)
    speeds = speed_fields(view)
    summaries = []
    for index, (name, sample) in enumerate(samples.items()):
        fields = _fields(status, status.decided.services[name], sample)
        fields["on_probation"] = on_probation[name][:SERVERS_MAX]
        fields["on_probation_total"] = len(on_probation[name])
        if account := view.findings.account(index):
            fields["account"] = account_fields(account)
        fields = {**fields, **speeds[index], **usual_fields(status, view, index)}
        if index in notes:
            fields["not_judged"] = note_fields(notes[index])
        errors = conditions.limits.get(name, {}).get(ERROR_RATIO)
        doubt = _doubt(status, view, index, account) if account else None
        if status.decided.services[name].is_idle and name not in problems:
            fields["unjudged"] = why_unused(status, name)
        elif name in problems or sample.has_problem or name in with_relapse or errors or doubt:
            members = np.flatnonzero(view.topology.service_of == index).tolist()
            if name in problems:
                fields["alert"] = conditions.by_service[name].alert
            fields = _with_problem(fields, status, view, members, sample, problems.get(name))
            failures = failures_problem(errors) if errors else doubt
            if failures and name not in problems and not _needs_action(status, view, members):
                fields = _with_failures(fields, failures)
            if fields["problem"] and conditions.is_only_slow(name):
                fields["is_only_slow"] = True
        fields["changes"], fields["changed"] = change_summary(
            status, name, () if name in problems else fields["worst_nodes"]
        )
        if not fields["problem"] and not fields["unjudged"] and incomparable[index]:
            fields["unjudged"] = "too few requests" if sample.servers > 1 else "a single server, which has no peers"
        elif not fields["problem"] and sample.unmeasured == sample.servers:
            fields = {**fields, **advice_fields(["Run `iace doctor`: it says how to get measurements of its servers"])}
        fields["is_healthy"] = _is_healthy(status, fields, account)
        summaries.append(fields)
    return sorted(summaries, key=_urgency)


def _is_healthy(status: DaemonStatus, fields: ServiceFields, account: Account | None) -> bool:
    """Whether all servers of a service are judged to be good, and its account shows that users are served."""
    if fields["problem"] or fields["unseen"] or fields["unjudged"] or account is None or not account.sees_users:
        return False
    kpi = status.record.catalogue.get(ERROR_RATIO)
    limit = None if kpi is None else kpi.alert_limit
    return limit is not None and account.share <= limit.healthy


def _first_notes(view: NodeView) -> dict[int, BalancerNote]:
    """By the index of a service, the faults that no signal shows, of its first server that has any."""
    notes, topology = view.findings.counts.not_judged, view.topology
    indices = np.flatnonzero(view.among(notes))[::-1].tolist()
    return {int(topology.service_of[index]): notes[topology.nodes[index]] for index in indices}


def advice_fields(steps: Sequence[str], shared_with: Sequence[str] = ()) -> ServiceAdviceFields:
    """The advice for a service, as one text and step by step; the first step names the services `shared_with`."""
    return {"to_do": ". Also: ".join(steps), "steps": list(steps), "shared_with": list(shared_with)}


def not_judged(all_services: Iterable[ServiceFields]) -> list[NotJudgedFields]:
    """The faults that no signal shows, each with the first services that it concerns, and their number."""
    notes: dict[str, NotJudgedFields] = {}
    for service in all_services:
        if note := service["not_judged"]:
            entry = notes.setdefault(note["text"], {**note, "services": [], "count": 0})
            if entry["count"] < SERVICES_NAMED:
                entry["services"].append(service["service"])
            entry["count"] += 1
    return list(notes.values())


def approvals(status: DaemonStatus) -> list[ApprovalFields]:
    """The isolations that wait for approval, the oldest first."""
    waiting = [approval_fields(node, request, status.calendar) for node, request in status.decided.requests.items()]
    return sorted(waiting, key=lambda request: (request["since_s"], request["node"]))


def _urgency(service: ServiceFields) -> tuple[int, str]:
    """Services that fail, with a bad server in service, with other problems, with a pause, and the others."""
    ranks = (
        service["alert"],
        service["problem"] and (service["bad"] or service["approvals"]),
        service["problem"],
        service["pause"] or service["deployment"],
    )
    return next((rank for rank, applies in enumerate(ranks) if applies), len(ranks)), service["service"]


def _fields(status: DaemonStatus, service: ServiceStatus, sample: ServiceSample) -> ServiceFields:
    """The fields of a service without a problem."""
    inactive = None if service.mode is Mode.OBSERVE else why_idle(status)  # why its mode has no effect at present
    if not status.connected and not status.held_by:
        inactive = status.unreachable or f"{vocabulary(status.record.system).source} does not answer"
    servers = status.decided.servers.values() if sample.out else ()
    partly_out = sum(server.is_partly_out and server.service == sample.service for server in servers)
    return {
        "service": sample.service,
        "nodes": sample.servers,
        "out": sample.out - partly_out,
        "bad": sample.bad,
        "reduced": sample.reduced,
        "unseen": sample.unmeasured,
        "too_few": service.has_too_few,
        "mode": sample.mode,
        "inactive": inactive,
        "approvals": sample.waiting,
        "pause": None if service.pause is None else pause_fields(service.pause, status.calendar),
        "deployment": None if service.deployment is None else pause_fields(service.deployment, status.calendar),
        "error_ratio": _share(sample, ERROR_RATIO),
        "account": None,
        "slow_ratio": _share(sample, SLOW_RATIO),
        "slow_share_of": slow_share_of(status.record.catalogue),
        "unjudged": None,
        "not_judged": None,
        "worst_nodes": [],
        "bad_nodes": [],
        "problem": None,
        "alert": None,
        "to_do": None,
        "steps": [],
        "shared_with": [],
    }


def _share(sample: ServiceSample, kpi: str) -> float | None:
    share = sample.shares.get(kpi, math.nan)
    return None if math.isnan(share) else share


def _with_problem(
    fields: ServiceFields,
    status: DaemonStatus,
    view: NodeView,
    members: Sequence[int],
    sample: ServiceSample,
    shared: ServiceProblem | None,
) -> ServiceFields:
    """A service with what is wrong, and what to do; `shared` is its problem as a whole."""
    indices = _notable_servers(status, view, members)
    servers = [ServerTexts(status, view, index) for index in indices[:DESCRIBED_MAX]]
    first = servers[:SERVERS_MAX]
    serving = {server.name for server in servers if view.has_balancer and view.servers.serving[server.index]}
    # If a whole group is bad, no server is the worst.
    has_worst = sample.has_problem and (shared is None or sample.outage or sample.release_failing)
    fields = {**fields, "worst_nodes": [server.name for server in first] if has_worst else []}
    if shared is not None:
        # The problem of a zone or a backup includes its servers.
        separate_servers = [] if fields["alert"] in (APPROVAL, REDUCED) else servers
        treated = [
            server for server in separate_servers if server.state in (ServerState.REDUCED, ServerState.ISOLATED)
        ][:SERVERS_MAX]
        reduced = [server for server in treated if server.state is ServerState.REDUCED]
        texts = [
            shared.text,
            *(_server_text(node_fields(server), is_serving=server.name in serving) for server in treated),
        ]
        stuck = [server for server in treated if server.name in serving and server.note and server.note.needs_action]
        steps = [
            shared.to_do,
            *_steps([*reduced, *stuck, *(server for server in separate_servers if server.fails_check)]),
        ]
    elif servers:
        nodes = [node_fields(server) for server in first]
        more = [f"{len(indices) - len(first)} more"] if len(indices) > len(first) else []
        texts = [*(_server_text(node, is_serving=node["node"] in serving) for node in nodes), *more]
        steps = _steps(servers)
        fields["bad_nodes"] = [_bad_node(node) for node in nodes if node["active"]]
    else:
        return fields
    shared_with = () if shared is None else shared.shared_with
    advice = advice_fields(_with_rollback(steps, status, view, members, fields["alert"]), shared_with)
    return {**fields, "problem": "; ".join(texts), **advice}


def _needs_action(status: DaemonStatus, view: NodeView, members: Sequence[int]) -> bool:
    """Whether the advice about these servers asks an operator to do anything."""
    indices = _notable_servers(status, view, members)[:DESCRIBED_MAX]
    return any(ServerTexts(status, view, index).advice().needs_action for index in indices)


def _with_failures(fields: ServiceFields, failures: ServiceProblem) -> ServiceFields:
    """A service whose users meet too many failures always has something to do. The alert is that of its bad server."""
    problem = "; ".join(filter(None, (fields["problem"], failures.text)))
    return {**fields, "problem": problem, **advice_fields([failures.to_do])}


def _doubt(status: DaemonStatus, view: NodeView, service: int, account: Account) -> ServiceProblem | None:
    """Return why users may be failing or waiting, although no failures are known to continue."""
    if account.blind_spot and answers_too_late(view.findings, service, status.record.catalogue):
        text = "many answers come so late that their users may have left"
        return ServiceProblem(text, "Look for an overload, or a queue at the load balancer")
    if account.has_unseen:
        text = "many requests are still waiting when the balancer is reloaded, so IACE cannot see whether they fail"
        to_do = "Look for an overload or a slow server: iace nodes. To see all results, let IACE read the access log"
        return ServiceProblem(text, to_do)
    if account.past and has_failed_until_now(view.findings, service, status.record.catalogue):
        text = "requests have failed until a moment ago"
        return ServiceProblem(text, "Check again in a minute that the failures have ended")
    if account.slow_share > 0.0 and is_too_slow(view.findings, service, status.record.catalogue):
        to_do = "If that lasts, look for an overload, a queue at the load balancer, or a slow server: iace nodes"
        return ServiceProblem("many of its requests are slow", to_do)
    return None


def _bad_node(node: NodeFields) -> BadNodeFields:
    return {
        "node": node["node"],
        "reason": node["reason"],
        "why": node["why"],
        "outlook": node["outlook"],
        "weight_share": node["weight_share"],
        "limited_by": node["limited_by"],
        "balancer_note": node["balancer_note"],
        "since": node["since"],
    }


def _notable_servers(status: DaemonStatus, view: NodeView, members: Sequence[int]) -> list[int]:
    """The servers of a service whose isolation waits for approval, then bad, reduced, isolated and down ones."""
    decided, ranks = status.decided, {}
    for index in members:
        server, is_active = decided.servers.get(view.topology.nodes[index]), view.active[index]
        if server is None:
            continue
        is_bad = server.server in decided.confirmed or _has_relapsed(server)
        kinds = (
            server.server in decided.requests,
            is_active and is_bad and server.weight_share is None,
            is_active and server.weight_share is not None,
            not is_active and server.state is not ServerState.OUT_ELSEWHERE,
            not is_active,
        )
        if any(kinds):
            ranks[index] = kinds.index(True)
    return sorted(ranks, key=ranks.__getitem__)


def _has_relapsed(server: ServerStatus) -> bool:
    """Whether a server has returned and looks bad. Its fault is known, so the status waits for no new confirmation."""
    after_undoing = (Guard.NO_HELP, Guard.NEEDED_NODE, Guard.CAPACITY_UNDONE)
    was_undone = server.refusal is not None and server.refusal.guard in after_undoing
    return (was_undone or server.state is ServerState.PROBATION) and server.looks_bad


def _server_text(node: NodeFields, *, is_serving: bool) -> str:
    name = node["node"].rpartition(SEPARATOR)[2]
    if node["status"] == ServerState.REDUCED:
        because = f", and is not drained because {node['limited_by']}" if node["limited_by"] else ""
        return f"{name} {reduced_node(node)} ({node['reason']}, when it was found){because}"
    if node["status"] == NodeStatus.ISOLATED and node["by"] == POLICY:
        repair = f"; {node['repair']['text']}" if "repair" in node else ""
        note = node["balancer_note"]
        reached = f"; {note['text']}" if note and ("remaining_requests" in node or is_serving) else ""
        action = "drained"
        if node["disposable"]:
            action = "being replaced" if is_serving else "replaced"
        return f"{name} is {action} by IACE ({node['reason']}, when it was found){repair}{reached}"
    if node["status"] == NodeStatus.SUSPECT:
        return f"{name} looks bad, and is not drained ({node['why']})"
    if node["status"] == NodeStatus.HEALTHY:
        return f"{name} (was bad a moment ago; now {node['why']})"
    return f"{name} ({node['why']})"


def _steps(servers: Sequence[ServerTexts]) -> list[str]:
    """What to do about the first server in each state, and about all that are down; only one step if none is needed."""
    down = [server.name for server in servers if server.fails_check]
    first_of_kind: dict[object, ServerTexts] = {}
    for server in servers:
        state = ServerState.SUSPECT if server.state is ServerState.BAD else server.state
        first_of_kind.setdefault((state, server.fails_check), server)
    needs_action = {}
    for server in first_of_kind.values():
        advice = server.advice()
        needs_action[start_advice(down) if server.fails_check else advice.to_do] = advice.needs_action
    return [step for step, is_needed in needs_action.items() if is_needed] or list(needs_action)[:1]


def _with_rollback(
    steps: Sequence[str], status: DaemonStatus, view: NodeView, members: Sequence[int], alert: str | None
) -> Sequence[str]:
    """The advice with the command that undoes a recent rollout, if only new servers fail, or the whole service does."""
    decided, rollbacks = status.decided, view.servers.rollbacks
    if not rollbacks:
        return steps
    servers = {view.topology.nodes[index]: index for index in members}
    new = servers.keys() & rollbacks.keys()
    bad = servers.keys() & decided.confirmed.union(decided.isolated_by_policy())
    suspects = bad if alert is None else new
    if not suspects or not suspects <= new:
        return steps
    command = "; ".join(sorted({rollbacks[name] for name in suspects}))
    other_new_servers = [status.server(view, servers[name]) for name in new - bad if view.active[servers[name]]]
    healthy = sum(server.finding.verdict is Verdict.HEALTHY for server in other_new_servers)
    is_most = alert is None and len(bad) >= healthy
    is_release = alert == "IaceReleaseFailing" and len(steps) == 1
    if is_release or (is_most and servers.keys().isdisjoint(decided.requests)):
        return [f"Only servers of the latest rollout are bad. Undo it: {command}"]
    if alert is None and not is_most and len(bad) == 1:
        return steps
    return [f"If this began with the latest rollout, undo it: {command}. Otherwise: {steps[0]}", *steps[1:]]
