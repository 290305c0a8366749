"""Words the problems that a service has as a whole."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from controller.views.alerting.alerts import kpi_alert
from controller.views.report.event_text import named
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.servers import (
    bad_nodes,
    weight_share,
)
from controller.views.status.service_report import HEALTHY_MAX
from metrics.export.snapshot import ServiceSample
from metrics.fleet.activity import REJECTED
from metrics.fleet.evidence import served
from metrics.fleet.peers import DEVIATIONS
from metrics.gravity.node_comparison import SharedFault
from metrics.kpi import ERROR_RATIO, KpiStatus, critical_errors
from metrics.number_text import counted, percent
from metrics.observation import Floats, NodeId, RequestCounts, ServiceId
from metrics.shell_text import iace_command
from state.governor_inputs import NodeView
from state.journal.records import OUT
from state.machine.event import BEFORE_GOVERNING
from state.nodes.bad_nodes import suspect_nodes

_Problem = tuple[str, str, str]  # its alert, its description, and what to do
_OUTAGE, _WAITING = "IaceOutage", "IaceApprovalWaiting"
_REPAIR_ONLY_SERVER = "Repair it, or let a backup or a new server take over"
_STOP_RELEASE = "Stop the deployment and roll back"
_STOP_DEPLOYMENT = f"{_STOP_RELEASE}. To let IACE isolate new servers that are bad: "
_CHECK_BALANCER = (
    "The balancer refused them, they timed out, or their clients gave up. "
    "Check its queue, its limits of connections, and whether the servers can take the load"
)
_FIND_SHARED_CAUSE = "Look for a cause that they share: the last release, a database, the network, the load"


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
