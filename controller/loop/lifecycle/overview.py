"""Summarises the state of services and clusters for operators: what is wrong with each, and what to do."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from controller.loop.lifecycle.daemon_status import SEPARATOR, DaemonStatus
from controller.loop.lifecycle.node_status import (
    REDUCED,
    bad_nodes,
    described,
    fails_check,
    idle,
    note_fields,
    start_advice,
    weight_share,
)
from controller.views.alerting.alerts import ALSO, kpi_alert, shared_cause
from controller.views.report.event_text import harm, named, reduced_node, slow_share_of, vocabulary
from controller.views.report.timeline import kept_in_service, undone_isolations
from controller.views.telemetry.counters import AVOIDED_END, SERIES_END
from controller.views.telemetry.prometheus_snapshot import service_samples
from metrics.export.snapshot import ServiceSample
from metrics.fleet.activity import REJECTED
from metrics.fleet.evidence import served
from metrics.fleet.peers import DEVIATIONS
from metrics.gravity.node_comparison import SharedFault
from metrics.kpi import ERROR_RATIO, KpiStatus, critical_errors
from metrics.number_text import counted, percent
from metrics.observation import Floats, NodeId, RequestCounts, ServiceId
from metrics.shell_text import iace_command
from metrics.store.rollups import Aggregate, Reader
from metrics.store.writer import NS_PER_S
from state.governor_inputs import NodeView
from state.journal.records import OUT, POLICY, NodeStatus
from state.machine.event import BEFORE_GOVERNING, Event, EventKind
from state.nodes.bad_nodes import suspect_nodes
from state.nodes.isolation import Mode

NODES_NAMED = 5


def clusters(status: DaemonStatus) -> list[dict[str, Any]]:
    """Each cluster, the worst first; empty for a plant without nodes.

    Clusters that are bad as a whole come first, then those with the largest share of bad or isolated nodes. The others
    are sorted by |g| of the cluster or of its worst node.
    """
    view = status.view
    if view is None:
        return []
    described = [_cluster(status, view, number) for number in range(len(view.topology.clusters))]
    return sorted(described, key=_badness)


def explained_cluster(status: DaemonStatus, name: str) -> dict[str, Any] | None:
    """A cluster as `clusters` describes it, with `does`, `does_not` and `to_do`; None if there is none of that name."""
    all_clusters = clusters(status)
    cluster = next((item for item in all_clusters if item["cluster"] == name), None)
    if cluster is None:
        return None
    advice = {"does": "watches it", "does_not": "", "to_do": "Nothing"}
    zones = {zone: problem for zone, _, problem in _zones(status, status.view)} if status.view else {}
    if name in zones:
        alert, _, advice["to_do"] = zones[name]
        advice["does"] = "waits for your decision" if alert == _WAITING else "moves its requests to the other zones"
    elif cluster["at_fault"]:
        advice["does_not"] = "it isolates no single server if a whole group is bad"
        advice["to_do"] = shared_cause([item["cluster"] for item in all_clusters if item["at_fault"]])
    elif cluster["stands_out"]:
        idleness = idle(status)
        does = "isolates servers that are clearly worse than their peers"
        advice["does"] = does if idleness is None else f"only observes it: {idleness.why}"
        worst = cluster["worst_nodes"]
        advice["to_do"] = f"Look at {', '.join(worst)}: {iace_command('explain', worst[0])}"
    return {**cluster, **advice}


def _cluster(status: DaemonStatus, view: NodeView, number: int) -> dict[str, Any]:
    reading, name = view.reading, view.topology.clusters[number]
    members = np.flatnonzero(view.topology.cluster_of == number)
    active, gravity = view.active[members], reading.known_gravity()[members]
    bad = active & (np.nan_to_num(gravity, nan=0.0) > status.policies.common.gravity_critical)
    unseen = active & np.isnan(gravity)
    notable = ~active | bad | unseen
    # Isolated nodes first, then the worst; healthy nodes are not named.
    order = np.lexsort((-np.nan_to_num(gravity, nan=-1.0), active))
    worst_first = members[order][notable[order]]
    figure = float(reading.cluster_gravity[number])
    at_fault = name in status.at_fault
    counts = {"out": ~active, "bad": bad, "unseen": unseen}
    node_counts = {kind: int(np.count_nonzero(mask)) for kind, mask in counts.items()}
    return {
        "cluster": name,
        "nodes": len(members),
        **node_counts,
        "at_fault": at_fault,
        "gravity": figure if math.isfinite(figure) else None,
        "limit": status.policies.common.gravity_critical,
        "worst_nodes": [view.topology.nodes[index] for index in worst_first[:NODES_NAMED].tolist()],
        "worst_gravity": None if np.isnan(gravity).all() else float(np.nanmax(gravity)),
        "reason": reading.cluster_reason(number),
        "stands_out": at_fault or any(node_counts.values()),
    }


def _badness(cluster: Mapping[str, Any]) -> tuple[bool, float, float, float, str]:
    """Sort key of a cluster; the worst has the lowest."""
    size = max(1, cluster["nodes"])
    bad_share = (cluster["bad"] + cluster["out"]) / size
    gravity = max(cluster["gravity"] or 0.0, cluster["worst_gravity"] or 0.0)
    return not cluster["at_fault"], -bad_share, -cluster["unseen"] / size, -gravity, cluster["cluster"]


SERVERS_MAX = 3  # named with a service; `iace nodes --service` lists the others
DESCRIBED_MAX = 10  # servers of a service that its advice is taken from
_Problem = tuple[str, str, str]  # its alert, its description, and what to do
_BAD_NODE_FIELDS = ("node", "reason", "why", "weight_share", "limited_by", "balancer_note", "since")
_OUTAGE, _WAITING = "IaceOutage", "IaceApprovalWaiting"
_REPAIR_ONLY_SERVER = "Repair it, or let a backup or a new server take over"
_STOP_RELEASE = "Stop the deployment and roll back"
_STOP_DEPLOYMENT = f"{_STOP_RELEASE}. To let IACE isolate new servers that are bad: "
_CHECK_BALANCER = (
    "The balancer refused them, they timed out, or their clients gave up. "
    "Check its queue, its limits of connections, and whether the servers can take the load"
)
_FIND_SHARED_CAUSE = "Look for a cause that they share: the last release, a database, the network, the load"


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


def _shared_problems(
    status: DaemonStatus, view: NodeView, samples: Sequence[ServiceSample]
) -> dict[ServiceId, dict[str, Any]]:
    """`alert`, `problem` and `to_do` of each service that has a problem as a whole; the most specific one counts."""
    reading, by_name = view.reading, dict(zip(view.topology.services, samples, strict=True))
    suspects = {status.service_of(node) for node in bad_nodes(status)}  # also those that are not confirmed yet
    problems = {}
    over_limit = {} if status.phase in BEFORE_GOVERNING else _over_limit(status, view, samples)
    for name, by_kpi in over_limit.items():
        sample, text = by_name[name], "; ".join(text for _, text, _ in by_kpi.values())
        alert, _, to_do = max(by_kpi.values(), key=lambda problem: problem[0].endswith("Critical"))
        if sample.deploying:  # IACE isolates none of the new servers
            end = iace_command("deploy-ended", sample.service)
            problems[name] = alert, f"{text}, during a deployment", _STOP_DEPLOYMENT + end
        elif not (sample.bad or sample.waiting or sample.reduced or sample.service in suspects):
            is_shared = all(advice == _FIND_SHARED_CAUSE for *_, advice in by_kpi.values())
            problems[name] = alert, f"{text}, and no single server is the cause" if is_shared else text, to_do
    for name, group in _bad_groups(status, view).items():
        problems[name] = _group(status, view, group, by_name[name], over_limit.get(name, {}).get(ERROR_RATIO))
    problems |= {fault.service: _release(fault) for fault in reading.releases()}
    problems |= {fault.service: _outage(fault) for fault in reading.outages(critical_errors(status.record.catalogue))}
    for name, servers in _bad_in_storm(status, view).items():
        sample = by_name[name]
        is_described = name in problems or sample.bad
        # Servers that reject pass their health checks and log no errors, so operators need their names in any case.
        is_rejecting = reading.names[int(np.nanargmax(reading.components[servers[0]]))] == REJECTED
        if (is_rejecting or not is_described) and not (sample.deploying or sample.release_failing or sample.waiting):
            problems[name] = _storm(view, servers, sample)
    problems |= {service: problem for _, service, problem in _zones(status, view)}
    for node, request in status.durable["requests"].items():
        if request.get("to_backup") and request["service"] in by_name:
            text = f"its only active server is bad ({request['reason']}), and waits for your decision"
            to_do = f"To let its backup take over: {iace_command('approve', node)}"
            problems[request["service"]] = _WAITING, text, to_do
    failing = sorted(name for name, (_, _, to_do) in problems.items() if to_do == _FIND_SHARED_CAUSE)
    common = _FIND_SHARED_CAUSE.replace("they", f"the services {named(failing)}")
    return {
        name: {"alert": alert, "problem": text, "to_do": common if len(failing) > 1 and name in failing else to_do}
        for name, (alert, text, to_do) in problems.items()
    }


def _over_limit(
    status: DaemonStatus, view: NodeView, samples: Sequence[ServiceSample]
) -> dict[ServiceId, dict[str, _Problem]]:
    """The shares of failed or slow requests above their limits, now and in the longest window, by service and KPI.

    During a deployment less evidence is needed, and from only one of the windows, since a bad release must be stopped.
    """
    is_deploying = np.array([bool(sample.deploying) for sample in samples])
    topology, signals = view.topology, view.reading.signals
    problems: dict[ServiceId, dict[str, _Problem]] = {}
    for counts in signals.counts:
        kpi = status.record.catalogue.get(counts.kpi)
        # Means over long periods show slight changes, and still do so long after their end.
        is_slight = counts.above_ms is not None and counts.windows_s[0] > signals.counts[0].windows_s[0]
        if kpi is None or kpi.alert_limit is None or is_slight:
            continue
        bad, total, all_bad, all_total = (
            np.bincount(topology.service_of, requests * view.active, len(topology.services)).astype(np.float64)
            for window in (counts.middle, -1)
            for requests in served(signals, counts, window)
        )
        limit = kpi.alert_limit
        recent, overall = (_excess(*requests, limit.healthy) for requests in ((bad, total), (all_bad, all_total)))
        is_above = (overall > DEVIATIONS) & (bad > limit.healthy * total)
        is_above |= is_deploying & (counts.above_ms is None) & (np.maximum(recent, overall) > 1.0) & (bad > 0.0)
        for index in np.flatnonzero(is_above).tolist():
            name, share = topology.services[index], float(bad[index] / total[index])
            share = share if share > limit.healthy else float(all_bad[index] / all_total[index])
            is_critical = limit.status(share) is KpiStatus.CRITICAL
            alert = kpi_alert(kpi.name, "Critical" if is_critical else "Unhealthy")
            text = f"{percent(share)} of requests {counts.meaning_in(name)}"
            text = text if counts.above_ms is None else f"responses are {counts.meaning} {percent(share)} of the time"
            text += f", above the limit of {percent(limit.healthy)}"
            to_do = _FIND_SHARED_CAUSE
            if (node := _main_source(view, counts, index, limit.healthy)) is not None:
                text, to_do = f"{text}, mostly at {node}", f"Look at {node}: {iace_command('explain', node)}"
            by_kpi = problems.setdefault(name, {})
            if is_critical or kpi.name not in by_kpi:
                by_kpi[kpi.name] = alert, text, to_do
    for name, problem in _failed_at_balancer(status, view):
        problems.setdefault(name, {}).setdefault(ERROR_RATIO, problem)
    return problems


def _main_source(view: NodeView, counts: RequestCounts, service: int, share_max: float) -> NodeId | None:
    """The server that has most bad requests of a service, if the others together stay within the limit."""
    is_member = view.topology.service_of == service
    bad, total = (requests * is_member for requests in served(view.reading.signals, counts, -1))
    worst = int(bad.argmax())
    others_bad, others = bad.sum() - bad[worst], total.sum() - total[worst]
    are_others_fine = others > 0.0 and _excess(others_bad, others, share_max) <= DEVIATIONS
    is_main = are_others_fine and bad[worst] > others_bad and bad[worst] * others > 2.0 * others_bad * total[worst]
    return view.topology.nodes[worst] if is_main else None


def _failed_at_balancer(status: DaemonStatus, view: NodeView) -> Iterator[tuple[ServiceId, _Problem]]:
    """The services whose clients see too many failures, by the balancer's count of whole services."""
    clients, kpi = view.reading.signals.service_requests, status.record.catalogue.get(ERROR_RATIO)
    if clients is None or kpi is None or (limit := kpi.alert_limit) is None:
        return
    failed, requests = clients.failed[clients.middle], clients.requests[clients.middle]
    is_above = _excess(clients.failed[-1], clients.requests[-1], limit.healthy) > DEVIATIONS
    # The errors of servers have their own texts, and stay in the windows when these servers are out.
    is_above &= failed - clients.of_servers[clients.middle] > limit.healthy * requests
    for index in np.flatnonzero(is_above).tolist():
        share = float(failed[index] / requests[index])
        alert = kpi_alert(ERROR_RATIO, "Critical" if limit.status(share) is KpiStatus.CRITICAL else "Unhealthy")
        text = f"{percent(share)} of requests fail at the balancer, above the limit of {percent(limit.healthy)}"
        yield view.topology.services[index], (alert, text, _CHECK_BALANCER)


def _excess(bad: Floats, total: Floats, share: float) -> Floats:
    """By how many standard deviations the bad requests exceed this share of all; 0 if there are hardly any."""
    return np.where(bad > HEALTHY_MAX, (bad - share * total) / np.sqrt(np.maximum(share * total, 1e-9)), 0.0)


def _zones(status: DaemonStatus, view: NodeView) -> Iterator[tuple[str, ServiceId, _Problem]]:
    """Each bad zone that waits for approval, or that IACE moves requests away from, with its service and problem."""
    durable, services = status.durable, view.topology.services
    for zone, request in durable["requests"].items():
        if request.get("servers") and request["service"] in services:
            text = f"the zone {zone} is bad ({request['reason']}), and waits for your decision"
            to_do = f"To move its requests to the other zones: {iace_command('approve', zone)}"
            yield zone, request["service"], (_WAITING, text, to_do)
    for zone, shift in durable.get("zones", {}).items():
        shares = [weight_share(record) for record in durable["nodes"].values() if record.get("zone") == zone]
        lowered = [share for share in shares if share is not None]
        text = f"IACE moves requests away from the zone {zone} ({shift['reason']}, when it was found)"
        if lowered:
            text += (
                f": it has lowered the weight of {counted(len(lowered), 'server')} to {percent(max(lowered))} or less"
            )
        to_do = "Repair the zone: its requests return once it is healthy. "
        to_do += f"To bring them back now: {iace_command('restore', zone)}"
        if shift["service"] in services:
            yield zone, shift["service"], ("IaceTrafficReduced", text, to_do)


def _bad_groups(status: DaemonStatus, view: NodeView) -> dict[ServiceId, int]:
    """The index of a group that is bad as a whole, for each service that has one with measurements."""
    topology = view.topology
    has_evidence = np.bincount(topology.cluster_of, ~(view.active & view.reading.unseen()), len(topology.clusters)) > 0
    return {
        topology.services[topology.cluster_service(number)]: number
        for number, name in enumerate(topology.clusters)
        if has_evidence[number] and name in status.at_fault
    }


def _group(
    status: DaemonStatus, view: NodeView, group: int, sample: ServiceSample, errors: _Problem | None
) -> _Problem:
    """The problem of a group that is bad as a whole; `errors` is that of its service, if too many requests fail."""
    reason, name = view.reading.cluster_reason(group), view.topology.clusters[group]
    if view.reading.cluster_gravity[group] <= status.policies.common.gravity_critical:
        # It recovers, so its worst figure of this tick may be a harmless one.
        reason = status.record.reasons().get(name, reason)
    state = "slow" if str(reason).partition(":")[0].endswith("slow") else "bad"  # the reason begins with its signal
    also = f"; besides, {errors[1]}" if errors and state == "slow" else ""
    if sample.servers == 1:
        return _OUTAGE, f"its only server is bad ({reason}){also}", _REPAIR_ONLY_SERVER
    of_group = "" if name == sample.service or len(view.topology.clusters) == 1 else f" of {name}"
    records = (record for node, record in status.durable["nodes"].items() if status.service_of(node) == sample.service)
    which = "no further server" if any(record["status"] in OUT for record in records) else "none"
    return _OUTAGE, f"most servers{of_group} are {state}, so IACE isolates {which} ({reason}){also}", _FIND_SHARED_CAUSE


def _bad_in_storm(status: DaemonStatus, view: NodeView) -> dict[ServiceId, list[int]]:
    """The servers of each service that look bad but are not confirmed, as too many do; the worst first."""
    if status.phase in BEFORE_GOVERNING:
        return {}
    topology, gravity, policy = view.topology, view.reading.gravity, status.policies.common
    assessed = view.assessed()
    is_bad = assessed & (gravity > policy.gravity_critical)
    servers = np.flatnonzero(is_bad & suspect_nodes(policy, topology, is_bad, assessed)).tolist()
    by_service: dict[ServiceId, list[int]] = {}
    for server in sorted(servers, key=lambda server: -gravity[server]):
        if not view.reading.watched_because(server):  # it may differ by design
            by_service.setdefault(topology.services[topology.service_of[server]], []).append(server)
    return by_service


def _storm(view: NodeView, servers: Sequence[int], sample: ServiceSample) -> _Problem:
    """The problem of a service that has too many bad servers to isolate one; `servers` begins with the worst."""
    nodes = [view.topology.nodes[server] for server in servers]
    names = [node.rpartition(SEPARATOR)[2] for node in nodes]
    text = (
        f"{named(sorted(names))} {'look' if len(names) > 1 else 'looks'} bad "
        f"({names[0]}: {view.reading.reason(servers[0])}). IACE isolates none of them, because too many of the "
        f"{sample.servers} servers look bad at once, and the others might not take the load"
    )
    to_do = "Look for what the bad servers share, such as a release or a setting, and roll it back. "
    to_do += f"To take one out now: {iace_command('isolate', nodes[0])} --reason TEXT"
    return _OUTAGE, text, to_do


def _outage(fault: SharedFault) -> _Problem:
    requests = f"{percent(fault.share)} of requests {fault.meaning}"
    if fault.busy == 1:
        return _OUTAGE, f"its only server fails ({requests})", _REPAIR_ONLY_SERVER
    return _OUTAGE, f"{fault.extent} fail ({requests}), so IACE isolates no further server", _FIND_SHARED_CAUSE


def _release(fault: SharedFault) -> _Problem:
    shares = f"{percent(fault.share)} of requests {fault.meaning}, on older servers {percent(fault.older_share)}"
    text = f"the {fault.servers} newest servers fail: {shares}"
    return "IaceReleaseFailing", text, _STOP_RELEASE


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


# Summarises the isolations of one service, and what further isolations would have gained.
#
# The journal has the isolations with their benefit, and why servers were judged bad. The telemetry has the bad requests
# at servers that were not isolated only because of the service's mode or a dry run (`AvoidableRequests`).


HEALTHY_MAX = 5.0  # with fewer avoidable bad requests a server counts as healthy, as for `fleet.bad_min`
STEP_S = 60.0
_PREFIX = "node."


def service_report(
    status: DaemonStatus, service: str, store: Reader, events: Iterable[Event], from_s: float
) -> dict[str, Any]:
    """The report on a service since plant time `from_s`, from the telemetry and the events since then."""
    iso, reasons, isolated = status.calendar.iso, dict[str, str](), list[dict[str, Any]]()
    own_events, zones, found_s = [], [], dict[str, float]()
    groups = set(status.view.topology.clusters).difference(status.view.topology.nodes) if status.view else ()
    for event in events:
        data, node = event.data, str(event.data.get("node") or event.data.get("subject") or "")
        if event.kind is EventKind.ZONE_SHIFT_STARTED and (data["service"] or status.only_service) == service:
            zones.append({"zone": data["zone"], "at": iso(event.at_s), "by": data["by"], "reason": data["reason"]})
        if status.service_of(node) != service or node in groups:
            continue
        own_events.append(event)
        latest = [isolation for isolation in isolated if isolation["node"] == node][-1:]
        if event.kind is EventKind.GRAVITY_WELL_CONFIRMED:
            reasons[node] = str(data["reason"])
            found_s.setdefault(node, event.at_s)
        elif event.kind is EventKind.ISOLATION_INTENDED and data.get("is_next_step") and latest:
            latest[0]["weight_share"] = data.get("weight_share")
        elif event.kind is EventKind.ISOLATION_INTENDED:
            author = data.get("approved_by") or data.get("by", POLICY)
            isolation = {"node": node, "at": iso(event.at_s), "by": author, "reason": data.get("reason")}
            isolated.append({**isolation, "helped": None, "weight_share": data.get("weight_share")})
        elif event.kind is EventKind.ISOLATION_JUDGED and latest:
            latest[0]["helped"] = data["helped"]
        elif event.kind is EventKind.RESTORATION_INTENDED and "harm_after_s" in data and latest:
            latest[0] |= {"helped": False, "harm": harm(data), "undone_at": iso(event.at_s)}
    would_isolate, avoided = list[dict[str, Any]](), dict[str, float]()
    # Only the service as a whole shows a benefit, and none is claimed for a server whose isolation has done harm.
    helped = {own["node"] for own in isolated if own["helped"]} - {own["node"] for own in isolated if "harm" in own}
    for series in store.series():
        node, dot, kind = series.removeprefix(_PREFIX).rpartition(".")
        if dot + kind not in (SERIES_END, AVOIDED_END) or status.service_of(node) != service:
            continue
        samples = _requests(store, series, from_s, status.now_s)
        requests = round(sum(requests for _, requests in samples), 1)
        if dot + kind == AVOIDED_END and node in helped:
            avoided[node] = requests
        elif dot + kind == SERIES_END and samples:
            begin_s = found_s[node] if 0.0 < found_s.get(node, 0.0) - samples[0][0] < STEP_S else samples[0][0]
            times = {"from": iso(begin_s), "until": iso(min(status.now_s, samples[-1][0] + STEP_S))}
            details = {"requests": requests, "reason": reasons.get(node), "weight_share": status.refused_share(node)}
            would_isolate.append({"node": node, **times, **details})
    would_isolate.sort(key=lambda server: -server["requests"])
    return {
        "avoided_requests": round(sum(avoided.values()), 1),
        "avoided": [{"node": node, "requests": requests} for node, requests in avoided.items() if requests],
        "undone": undone_isolations(own_events),
        "kept_in_service": kept_in_service(own_events, iso),
        "avoidable_requests": round(sum(server["requests"] for server in would_isolate), 1),
        "would_isolate": would_isolate,
        "healthy": [
            server["node"]
            for server in would_isolate
            if server["requests"] < HEALTHY_MAX and server["node"] not in status.durable["wells"]
        ],
        "isolated": isolated,
        "zones": zones,
    }


def _requests(store: Reader, series: str, from_s: float, to_s: float) -> list[tuple[float, float]]:
    """The avoidable requests of a server in each minute with samples, with the minute's plant time."""
    span = (series, round(from_s * NS_PER_S), round(to_s * NS_PER_S) + 1, round(STEP_S * NS_PER_S))
    means, counts = store.aggregate(*span, Aggregate.MEAN), store.aggregate(*span, Aggregate.COUNT)
    return [(mean.at_ns / NS_PER_S, mean.value * count.value) for mean, count in zip(means, counts, strict=True)]
