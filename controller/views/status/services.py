"""Describes each service: its figures, what is wrong with it, and what to do."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from controller.views.alerting.alerts import ALSO
from controller.views.report.event_text import reduced_node, slow_share_of, vocabulary
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.groups import NODES_NAMED
from controller.views.status.servers import (
    REDUCED,
    described,
    fails_check,
    idle,
    note_fields,
    start_advice,
    weight_share,
)
from controller.views.status.service_problems import _STOP_RELEASE, _WAITING, _shared_problems
from controller.views.telemetry.prometheus_snapshot import service_samples
from metrics.export.snapshot import ServiceSample
from metrics.kpi import critical_errors
from metrics.shell_text import iace_command
from state.governor_inputs import NodeView
from state.journal.records import OUT, POLICY, NodeStatus
from state.nodes.isolation import Mode

SERVERS_MAX = 3  # named with a service; `iace nodes --service` lists the others
DESCRIBED_MAX = 10  # servers of a service that its advice is taken from
_BAD_NODE_FIELDS = ("node", "reason", "why", "weight_share", "limited_by", "balancer_note", "since")


def services(status: DaemonStatus) -> list[dict[str, Any]]:
    """Each service, those with a problem first; empty if the plant is not a fleet."""
    view, errors_max = status.view, critical_errors(status.record.catalogue)
    if view is None:
        return []
    samples = service_samples(
        view, status.durable, status.policies, errors_max=errors_max, only_service=status.only_service
    )
    shared = _shared_problems(status, view, samples) if samples else {}
    incomparable = np.bincount(view.topology.service_of, view.reading.incomparable(), len(samples))
    summaries = []
    for index, sample in enumerate(samples):
        name = view.topology.services[index]
        fields = _fields(status, name, sample)
        members = np.flatnonzero(view.topology.service_of == index).tolist()
        fields["not_judged"] = note_fields(next(filter(None, map(view.reading.not_judged, members)), None))
        is_group = name in shared and not (sample.outage or sample.release_failing)  # then no server is the worst
        servers = _servers(status, view, members) if sample.has_problem or name in shared else []
        worst = servers[:SERVERS_MAX] if sample.has_problem and not is_group else []
        fields["worst_nodes"] = [view.topology.nodes[server] for server in worst]
        if name in shared:
            fields |= _with_own_faults(shared[name], status, view, servers)
        elif servers:
            fields |= _single_servers(status, view, servers)
        elif incomparable[index]:
            fields["unjudged"] = "too few requests" if sample.servers > 1 else "a single server, which has no peers"
        elif sample.unmeasured == sample.servers:
            fields["to_do"] = "Run `iace doctor`: it says how to get measurements of its servers"
        if fields["problem"]:
            fields["to_do"] = _with_rollback(fields["to_do"], status, view, members, is_shared=name in shared)
        if fields["pause"] and fields["pause"]["by"] == POLICY:  # the balancer did not do what IACE requested
            fields["to_do"] = f"Find the cause with `iace doctor`, then: {iace_command('resume', fields['service'])}"
        summaries.append(fields)

    def urgency(service: Mapping[str, Any]) -> tuple[int, str]:
        """Services that fail, with a bad server in service, with other problems, with a pause, and the others."""
        if service["problem"]:
            rank = 0 if service["alert"] else 1 if service["bad"] or service["approvals"] else 2
        else:
            rank = 3 if service["pause"] or service["deployment"] else 4
        return rank, service["service"]

    return sorted(summaries, key=urgency)


def not_judged(all_services: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """The faults that no signal shows, each with the first services that it concerns, and their number."""
    notes: dict[str, dict[str, Any]] = {}
    for service in all_services:
        if note := service["not_judged"]:
            own = notes.setdefault(note["text"], {**note, "services": [], "count": 0})
            own["services"] += [service["service"]] if own["count"] < NODES_NAMED else []
            own["count"] += 1
    return list(notes.values())


def approvals(status: DaemonStatus) -> list[dict[str, Any]]:
    """The isolations that wait for approval, the oldest first."""
    requests = status.durable["requests"]
    waiting = [status.calendar.dated({"node": node, **request}) for node, request in requests.items()]
    for request in waiting:
        request["service"] = request["service"] or status.only_service
    return sorted(waiting, key=lambda request: (request["since_s"], request["node"]))


def _fields(status: DaemonStatus, name: str, sample: ServiceSample) -> dict[str, Any]:
    """The fields of every service."""
    record = status.durable["services"].get(name, {})
    shares = {kpi: sample.shares.get(kpi, math.nan) for kpi in ("error_ratio", "slow_ratio")}
    idleness = None if sample.mode == Mode.OBSERVE else idle(status)
    inactive = idleness.why if idleness else None  # why its mode has no effect at present
    if not status.connected and not status.held_by:
        inactive = status.unreachable or f"{vocabulary(status.record.system).source} does not answer"
    return {
        "service": sample.service,
        "nodes": sample.servers,
        "out": sample.out,
        "bad": sample.bad,
        "reduced": sample.reduced,
        "unseen": sample.unmeasured,
        "too_few": status.policies.has_too_few(name, sample.servers),
        "mode": sample.mode,
        "inactive": inactive,
        "approvals": sample.waiting,
        "pause": status.calendar.dated(record["pause"]) if record.get("pause") else None,
        "deployment": status.calendar.dated(record["deployment"]) if record.get("deployment") else None,
        **{kpi: None if math.isnan(share) else share for kpi, share in shares.items()},
        "slow_share_of": slow_share_of(status.record.catalogue),
        "unjudged": None,
        "not_judged": None,
        "worst_nodes": [],
        "bad_nodes": [],
        "problem": None,
        "alert": None,
        "to_do": None,
    }


def _servers(status: DaemonStatus, view: NodeView, members: Sequence[int]) -> list[int]:
    """The servers of a service whose isolation waits for approval, then bad, reduced, isolated and down ones."""
    nodes, wells = view.topology.nodes, set(status.durable["wells"])
    waiting = [server for server in members if nodes[server] in status.durable["requests"]]
    remaining = [server for server in members if server not in waiting]
    bad = [server for server in remaining if view.active[server] and nodes[server] in wells]
    records = {server: status.durable["nodes"].get(nodes[server], {}) for server in remaining}
    out = [server for server, record in records.items() if not view.active[server] or weight_share(record)]
    out.sort(key=lambda server: (not view.active[server], records[server].get("status") not in OUT))
    return [*waiting, *bad, *out]


def _with_rollback(to_do: str, status: DaemonStatus, view: NodeView, servers: Sequence[int], *, is_shared: bool) -> str:
    """The advice with the command that undoes a recent rollout, if most servers fail, or only new ones."""
    rollbacks, names = view.reading.signals.rollbacks, {view.topology.nodes[server] for server in servers}
    records = status.durable["nodes"].items()
    out = {name for name, record in records if name in names and record["status"] in OUT and record["by"] == POLICY}
    new, bad = names & rollbacks.keys(), out | names.intersection(status.durable["wells"])
    suspects = new if is_shared else bad
    if not suspects or not suspects <= new:
        return to_do
    command = "; ".join(sorted({rollbacks[name] for name in suspects}))
    is_healthy = view.active & (view.reading.known_gravity() <= status.policies.common.gravity_critical)
    is_most = not is_shared and len(bad) >= sum(is_healthy[view.topology.index[name]] for name in new - bad)
    if to_do == _STOP_RELEASE or (is_most and not names.intersection(status.durable["requests"])):
        return f"Only servers of the latest rollout are bad. Undo it: {command}"
    is_likely = is_shared or is_most or len(bad) > 1
    return f"If this began with the latest rollout, undo it: {command}. Otherwise: {to_do}" if is_likely else to_do


def _single_servers(status: DaemonStatus, view: NodeView, servers: Sequence[int]) -> dict[str, Any]:
    """The `problem` of the first servers, what `to_do` about each kind, and `bad_nodes`: those that get requests."""
    nodes = [described(status, view, server) for server in servers[:DESCRIBED_MAX]]
    texts = [_server_text(node) for node in nodes[:SERVERS_MAX]]
    more = [f"{len(servers) - len(texts)} more"] if len(servers) > len(texts) else []
    serving = [{name: node[name] for name in _BAD_NODE_FIELDS} for node in nodes[:SERVERS_MAX] if node["active"]]
    return {"problem": "; ".join([*texts, *more]), "to_do": ALSO.join(_steps(nodes)), "bad_nodes": serving}


def _with_own_faults(
    shared: Mapping[str, Any], status: DaemonStatus, view: NodeView, servers: Sequence[int]
) -> dict[str, Any]:
    """A whole service's problem, with its servers that IACE has acted on or that are down, unless a zone is bad."""
    if shared["alert"] in (_WAITING, "IaceTrafficReduced"):
        return dict(shared)
    nodes = [described(status, view, server) for server in servers[:DESCRIBED_MAX]]
    treated = [node for node in nodes if node["status"] in (REDUCED, NodeStatus.ISOLATED)][:SERVERS_MAX]
    problem = "; ".join([shared["problem"], *map(_server_text, treated)])
    steps = _steps([*(node for node in treated if node["status"] == REDUCED), *filter(fails_check, nodes)])
    return {**shared, "problem": problem, "to_do": ALSO.join([shared["to_do"], *steps])}


def _server_text(node: Mapping[str, Any]) -> str:
    name = node["node"].rpartition(SEPARATOR)[2]
    if node["status"] == REDUCED:
        because = f", and is not isolated because {node['limited_by']}" if node["limited_by"] else ""
        return f"{name} {reduced_node(node)} ({node['reason']}, when it was found){because}"
    if node["status"] == NodeStatus.ISOLATED and node["by"] == POLICY:
        return f"{name} is isolated by IACE ({node['reason']}, when it was found)"
    if node["status"] == NodeStatus.SUSPECT:
        return f"{name} looks bad, and is not isolated ({node['why']})"
    return f"{name} ({'was bad a moment ago; now ' * (node['status'] == NodeStatus.HEALTHY)}{node['why']})"


def _steps(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """What to do about the first server of each status, and about all that are down."""
    down, steps = [node["node"] for node in nodes if fails_check(node)], dict[str, str]()
    for node in nodes:
        if node["node"] in down:
            steps.setdefault("down", start_advice(down))
        else:
            steps.setdefault(node["status"], node["to_do"])
    distinct = list(dict.fromkeys(steps.values()))
    return [step for step in distinct if not step.startswith("Nothing")] or distinct[:1]
