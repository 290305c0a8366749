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
from controller.views.status.service_problems import ServiceProblem, service_problem, service_problems
from controller.views.status.service_speed import speed_fields
from controller.views.status.slowdowns import usual_fields
from controller.views.telemetry.server_states import service_samples
from metrics.export.snapshot import ServiceSample
from metrics.figures import Account
from metrics.findings import Verdict
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import BalancerNote
from state.governor_inputs import NodeView
from state.journal.records import POLICY, NodeStatus
from state.nodes.isolation import Mode
from state.problems.paging import alert_of
from state.problems.problem import Condition
from state.problems.service_conditions import APPROVAL, REDUCED
from state.problems.service_health import ServiceHealth
from state.status import ServerState, ServiceStatus

SERVERS_MAX = 3  # named with a service; `iace nodes --service` lists the others
SERVICES_NAMED = 5
DESCRIBED_MAX = 10  # servers of a service that its advice is taken from
_TREATED = (ServerState.REDUCED, ServerState.ISOLATED)


def services(status: DaemonStatus) -> list[ServiceFields]:
    """Each service, those with a problem first; empty if the plant is not a fleet."""
    view = status.view
    samples = () if view is None else service_samples(view, status.decided)
    conditions = status.service_conditions
    if view is None or conditions is None or not samples:
        return []
    health = ServiceHealth(status.decided, view, status.record.catalogue, conditions)
    problems = service_problems(status, conditions.by_service)
    incomparable = np.bincount(view.topology.service_of, view.findings.incomparable(), len(samples))
    notes = _first_notes(view)
    on_probation = defaultdict[str, list[str]](list)
    for server in status.decided.in_state(ServerState.PROBATION).values():
        on_probation[server.service].append(server.server)
    speeds = speed_fields(view)
    summaries = []
    for index, (name, sample) in enumerate(zip(view.topology.services, samples, strict=True)):
        service = status.decided.services[name]
        fields: ServiceFields = {
            **_fields(status, service, sample),
            **speeds[index],
            **usual_fields(status, view, index),
        }
        fields["on_probation"] = on_probation[name][:SERVERS_MAX]
        fields["on_probation_total"] = len(on_probation[name])
        fields["is_healthy"] = health.is_healthy(index)
        if account := view.findings.account(index):
            fields = _with_account(fields, account)
        if index in notes:
            fields = _with_note(fields, notes[index])
        notable = health.notable_servers.get(name, ())
        if name in problems:
            fields["alert"] = conditions.by_service[name].alert
            fields = _with_shared_problem(fields, status, view, notable, sample, problems[name])
            fields["alert"] = alert_of(conditions.by_service[name], conditions.harm_rates.get(name), status.paged)
        elif service.is_idle:
            fields["unjudged"] = why_unused(status, name)
        else:
            fields = _with_server_problems(fields, status, view, notable, sample, health.doubts.get(name))
        # The text of a problem of the whole service names the changes itself.
        bad_servers = () if name in problems else fields["worst_nodes"]
        fields["changes"], fields["changed"] = change_summary(status, name, bad_servers)
        if fields["problem"]:
            if conditions.is_only_slow(name):
                fields["is_only_slow"] = True
        elif incomparable[index] and not service.is_idle:
            fields["unjudged"] = "too few requests" if sample.servers > 1 else "a single server, which has no peers"
        elif sample.unmeasured == sample.servers:
            fields = {**fields, **advice_fields(["Run `iace doctor`: it says how to get measurements of its servers"])}
        summaries.append(_without_needless_comparison(fields))
    return sorted(summaries, key=_urgency)


def _without_needless_comparison(fields: ServiceFields) -> ServiceFields:
    """A service that has an earlier response time only beside a problem."""
    if not fields["problem"]:
        fields.pop("usual_ms", None)
    return fields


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


def _with_account(fields: ServiceFields, account: Account) -> ServiceFields:
    """A service with its account, and with the lower bound of its share of failures where only that is known."""
    error_ratio = fields["error_ratio"]
    if error_ratio is not None and not math.isnan(account.least_share):
        error_ratio = account.least_share or None  # a lower bound of 0 would look like health
    return {**fields, "account": account_fields(account), "error_ratio": error_ratio}


def _with_note(fields: ServiceFields, note: BalancerNote) -> ServiceFields:
    """A service with the faults that its balancer cannot see."""
    fields = {**fields, "not_judged": note_fields(note), "counts_connections": note.sees_only_connections}
    if note.sees_only_connections:
        # A connection lasts for many requests, or is reset before the first. Its duration is no user's wait.
        fields["response_ms"] = None
        fields["response_window_s"] = None
        fields.pop("usual_ms", None)
    return fields


def _share(sample: ServiceSample, kpi: str) -> float | None:
    share = sample.shares.get(kpi, math.nan)
    return None if math.isnan(share) else share


def _with_shared_problem(
    fields: ServiceFields,
    status: DaemonStatus,
    view: NodeView,
    notable: Sequence[int],
    sample: ServiceSample,
    problem: ServiceProblem,
) -> ServiceFields:
    """A service with its problem as a whole, and with what IACE has done to its `notable` servers."""
    servers = [ServerTexts(status, view, index) for index in notable[:DESCRIBED_MAX]]
    # If a whole group is bad, no server is the worst.
    worst = servers[:SERVERS_MAX] if sample.outage or sample.release_failing else []
    if fields["alert"] in (APPROVAL, REDUCED):  # the problem of a zone or a backup includes its servers
        servers = []
    treated = [server for server in servers if server.state in _TREATED][:SERVERS_MAX]
    reduced = [server for server in treated if server.state is ServerState.REDUCED]
    still_serving = [server for server in treated if _is_serving(view, server)]
    stuck = [server for server in still_serving if server.note and server.note.needs_action]
    down = [server for server in servers if server.fails_check]
    texts = [_server_text(node_fields(server), is_serving=_is_serving(view, server)) for server in treated]
    steps: Sequence[str] = [problem.to_do, *_steps([*reduced, *stuck, *down]), *problem.further_steps]
    if not problem.is_from_requests:
        steps = _with_rollback(steps, status, view, fields)
    return {
        **fields,
        "worst_nodes": [server.name for server in worst],
        "problem": "; ".join([problem.text, *texts]),
        **advice_fields(steps, problem.shared_with),
    }


def _with_server_problems(
    fields: ServiceFields,
    status: DaemonStatus,
    view: NodeView,
    notable: Sequence[int],
    sample: ServiceSample,
    doubt: Condition | None,
) -> ServiceFields:
    """A service without a problem as a whole, with its `notable` servers and the `doubt` about its users."""
    if not notable and doubt is None:
        return fields
    servers = [ServerTexts(status, view, index) for index in notable[:DESCRIBED_MAX]]
    texts = []
    for server in servers[:SERVERS_MAX]:
        node = node_fields(server)
        texts.append(_server_text(node, is_serving=_is_serving(view, server)))
        if sample.has_problem:
            fields["worst_nodes"].append(server.name)
        if node["active"]:
            fields["bad_nodes"].append(_bad_node(node))
    if len(notable) > SERVERS_MAX:
        texts.append(f"{len(notable) - SERVERS_MAX} more")
    if doubt is None or any(server.advice().needs_action for server in servers):
        steps = _with_rollback(_steps(servers), status, view, fields)
    else:  # "nothing to do" would be untrue while users may be failing
        problem = service_problem(status, doubt)
        texts.append(problem.text)
        steps = [problem.to_do]
    return {**fields, "problem": "; ".join(texts), **advice_fields(steps)}


def _is_serving(view: NodeView, server: ServerTexts) -> bool:
    return view.has_balancer and bool(view.servers.serving[server.index])


def _bad_node(node: NodeFields) -> BadNodeFields:
    return {
        "node": node["node"],
        "reason": node["reason"],
        "why": node["why"],
        # A guard still names a server that has begun to recover, and screens call one with an outlook bad.
        "outlook": None if node["status"] == NodeStatus.HEALTHY else node["outlook"],
        "weight_share": node["weight_share"],
        "limited_by": node["limited_by"],
        "balancer_note": node["balancer_note"],
        "since": node["since"],
    }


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
    # A server that has recovered must not hide a peer in the same state that still needs a person.
    for server in sorted(servers, key=lambda server: not server.advice().needs_action):
        state = ServerState.SUSPECT if server.state is ServerState.BAD else server.state
        first_of_kind.setdefault((state, server.fails_check), server)
    needs_action = {}
    for server in first_of_kind.values():
        advice = server.advice()
        needs_action[start_advice(down) if server.fails_check else advice.to_do] = advice.needs_action
    return [step for step, is_needed in needs_action.items() if is_needed] or list(needs_action)[:1]


def _with_rollback(steps: Sequence[str], status: DaemonStatus, view: NodeView, fields: ServiceFields) -> Sequence[str]:
    """The advice with the command that undoes a recent rollout, if only new servers fail, or the whole service does."""
    decided = status.decided
    rollbacks = view.servers.rollbacks
    if not rollbacks:
        return steps
    alert = fields["alert"]
    members = np.flatnonzero(view.topology.service_of == view.topology.services.index(fields["service"]))
    servers = {view.topology.nodes[index]: index for index in members.tolist()}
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
