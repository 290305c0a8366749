"""Describes the problem that a service has as a whole, from its `ServiceStatus` and the limits of its requests."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from controller.views.alerting.alerts import kpi_alert
from controller.views.report.event_text import named
from controller.views.status.change_texts import before_problem, change_text, changes_text, server_names
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.servers import bad_nodes
from controller.views.status.slowdowns import HARMFUL_MS, SlowService, slowdown_of
from metrics.export.snapshot import ServiceSample
from metrics.fleet.detector.signals import REJECTED
from metrics.fleet.service_limits import OverLimit, over_limits
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import counted, percent
from metrics.observation import ServiceId
from metrics.shell_text import iace_command, shell_command
from state.governor_inputs import NodeView
from state.machine.event import BEFORE_GOVERNING
from state.nodes.changes.change import NOTICED_S, Change, ChangeKind
from state.status import HELD_OUT, ServiceStatus

OUTAGE, WAITING, TRAFFIC_REDUCED = "IaceOutage", "IaceApprovalWaiting", "IaceTrafficReduced"
CONTAINED = "IaceCommonCauseContained"
BAD_SERVERS = "IaceGravityWell"  # a warning, for servers that differ from the best while their users are fine
_REPAIR_ONLY_SERVER = "Repair it, or let a backup or a new server take over"
_STOP_RELEASE = "Stop the deployment and roll back"
_FIND_SHARED_CAUSE = "Look for a cause that {} share: a database, the network, the load, or new code or settings"
_DRAIN_BEFORE_STOP = (
    "Take each server out of its load balancer before it stops, or let the balancer retry at another server. "
    "If nobody stops these servers, find out why they go down"
)
_CHECK_BALANCER = (
    "The balancer refused them, they timed out, or their clients gave up. "
    "Check its queue, its limits of connections, and whether the servers can take the load"
)


class Cause(Enum):
    """What is known about the cause of a service's problem."""

    SHARED = auto()  # all of its servers have it
    RELEASE = auto()  # its newest servers have it
    STOPS = auto()  # requests fail only at servers that are being stopped
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class ServiceProblem:
    """A problem of a service as a whole.

    Attributes:
        alert: the name of the alert that describes it.
        text, to_do: the problem and the advice, without full stops.
        cause: what is known about its cause.
        shared_with: all services that `to_do` names, because they fail at the same time; empty for a single one.
        is_slowness: whether it is about slow requests.
    """

    alert: str
    text: str
    to_do: str
    cause: Cause = Cause.OTHER
    shared_with: tuple[str, ...] = ()
    is_slowness: bool = False


def exceeded_limits(
    status: DaemonStatus, view: NodeView, samples: Mapping[ServiceId, ServiceSample]
) -> Mapping[ServiceId, Mapping[str, OverLimit]]:
    """The shares of bad requests that are above their limits, by service and KPI; none while IACE starts."""
    if status.phase in BEFORE_GOVERNING:
        return {}
    deploying = {name for name, sample in samples.items() if sample.deploying}
    return over_limits(view.findings, view.topology, view.active, status.record.catalogue, deploying)


def failures_problem(errors: OverLimit) -> ServiceProblem:
    """Too many failed requests, for a service whose servers give no other reason to act."""
    server = errors.main_source
    to_do = "Look at its servers: iace nodes" if server is None else _look_at(server)
    return ServiceProblem(kpi_alert(errors.kpi, "Unhealthy"), _limit_text(errors), to_do)


def service_problems(
    status: DaemonStatus,
    view: NodeView,
    samples: Mapping[ServiceId, ServiceSample],
    limits: Mapping[ServiceId, Mapping[str, OverLimit]] | None = None,
) -> dict[ServiceId, ServiceProblem]:
    """The most specific problem of each service that has one as a whole; `limits` are the `exceeded_limits`."""
    is_starting = status.phase in BEFORE_GOVERNING
    limits = exceeded_limits(status, view, samples) if limits is None else limits
    with_suspects = {status.decided.servers[name].service for name in bad_nodes(status)}
    problems = {}
    acceptances = {}
    for index, (name, sample) in enumerate(samples.items()):
        service, over = status.decided.services[name], limits.get(name, {})
        if service.failing_at_stops and ERROR_RATIO in over:
            problems[name] = _failures_at_stops(service, over)
            continue
        problem = _most_servers_bad(status, view, service, sample, over.get(ERROR_RATIO))
        if problem is None and over:
            problem = _over_limit(view, over, sample, has_suspect=name in with_suspects)
            problem = problem and replace(problem, is_slowness=ERROR_RATIO not in over)
        if not is_starting:
            problem = _storm(status, view, service, sample, is_described=problem is not None) or problem
        slow = None if is_starting else slowdown_of(status, view, index)
        if slow is not None and (problem is None or problem.is_slowness):
            problems[name] = _with_slowdown(status, name, problem, slow, has_failures=ERROR_RATIO in over)
            acceptances[name] = slow.acceptance
        elif problem is not None:
            problems[name] = _with_changes(status, problem, before_problem(status, name))
    problems |= {service: problem for _, service, problem in zone_problems(status)}
    for server, request in status.decided.requests.items():
        if request.to_backup and request.service in samples:
            text = f"its only active server is bad ({request.reason}), and waits for your decision"
            to_do = f"To let its backup take over: {iace_command('approve', server)}"
            problems[request.service] = ServiceProblem(WAITING, text, to_do)
    for name, problem in _host_problems(status):
        if name in samples and name not in with_suspects:
            problems.setdefault(name, problem)
    return _with_shared_advice(problems, acceptances)


def _with_shared_advice(
    problems: dict[ServiceId, ServiceProblem], acceptances: Mapping[ServiceId, str]
) -> dict[ServiceId, ServiceProblem]:
    """Name all services that fail as a whole in their advice, and say how to accept the slowness of each."""
    failing = tuple(sorted(name for name, problem in problems.items() if problem.cause is Cause.SHARED))
    if len(failing) > 1:
        to_do = _FIND_SHARED_CAUSE.format(f"the services {named(failing)}")
        problems |= {name: replace(problems[name], to_do=to_do, shared_with=failing) for name in failing}
    for name, acceptance in acceptances.items():
        if problems[name].cause is Cause.SHARED:
            problems[name] = replace(problems[name], to_do=f"{problems[name].to_do}. {acceptance}")
    return problems


def _failures_at_stops(service: ServiceStatus, by_kpi: Mapping[str, OverLimit]) -> ServiceProblem:
    """Too many failed requests at servers that were stopped while they got requests."""
    errors, servers = by_kpi[ERROR_RATIO], service.failing_at_stops
    text = f"{_limit_text(replace(errors, main_source=None, is_at_balancer=False, meaning='fail'))}, "
    text += f"because {server_names(servers)} went down while {'they' if len(servers) > 1 else 'it'} got requests"
    others = [_limit_text(over) for kpi, over in by_kpi.items() if kpi != ERROR_RATIO]
    return ServiceProblem(_alert_of(by_kpi), "; besides, ".join([text, *others]), _DRAIN_BEFORE_STOP, Cause.STOPS)


def _with_slowdown(
    status: DaemonStatus, service: ServiceId, problem: ServiceProblem | None, slow: SlowService, *, has_failures: bool
) -> ServiceProblem:
    """The problem of a service that is slower than usual, which may have another `problem` about slowness."""
    changes = before_problem(status, service, slow.slowdown.calm_until_s)
    first_s = slow.slowdown.calm_until_s - NOTICED_S
    at_onset = [own for own in changes if own.kind.may_be_release and own.until_s >= first_s]
    cause = max(at_onset, key=lambda change: change.kind is not ChangeKind.ANNOUNCED, default=None)
    text = slow.text("" if cause is None else change_text(status, cause))
    if problem is None:
        problem = ServiceProblem(
            slow.alert, text, _FIND_SHARED_CAUSE.format("its servers"), Cause.SHARED, is_slowness=True
        )
    else:
        is_harmless = not slow.alert or slow.slowdown.time_ms - slow.slowdown.before_ms < HARMFUL_MS
        alert = slow.alert if is_harmless and not has_failures else problem.alert
        problem = replace(problem, alert=alert, text=f"{text}; {problem.text}")
    return _with_changes(status, problem, changes, named_already=cause)


def _with_changes(
    status: DaemonStatus, problem: ServiceProblem, changes: Sequence[Change], named_already: Change | None = None
) -> ServiceProblem:
    """A problem with the changes just before it. If all servers have it, these are the first thing to undo."""
    if others := [change for change in changes if change is not named_already]:
        problem = replace(problem, text=f"{problem.text}. {changes_text(status, others)}")
    if problem.cause is not Cause.SHARED or not (undo := _how_to_undo(changes)):
        return problem
    return replace(problem, to_do=f"{undo}. Otherwise: {problem.to_do}")


def _how_to_undo(changes: Sequence[Change]) -> str:
    """The advice for changes that may have caused a problem of all servers; "" if there is none."""
    moves = [change for change in changes if change.kind in (ChangeKind.REQUESTS_CAME, ChangeKind.REQUESTS_LEFT)]
    if moves and moves[-1].kind is ChangeKind.REQUESTS_CAME:
        return f"If {moves[-1].other} still works, move the requests back there"
    if any(change.kind.may_be_release for change in changes):
        return "If that was a release, roll it back"
    return "Bring these servers back, or add others" if any(change.servers for change in changes) else ""


def _host_problems(status: DaemonStatus) -> Iterator[tuple[ServiceId, ServiceProblem]]:
    """Each bad node of Kubernetes, as a problem of the service in which it was found.

    It is only a warning: a service whose users are harmed has another problem.
    """
    for host, record in status.durable.hosts.items():
        service = status.decided.naming.full(record.service)
        text = f"the node {host} is bad ({record.reason})"
        to_do = f"Repair the node, then: {iace_command('restore', host)}"
        if host in status.decided.requests:
            to_do = f"To cordon it: {iace_command('approve', host)}"
            yield service, ServiceProblem(WAITING, f"{text}, and waits for your decision", to_do)
        elif record.is_cordoned:
            yield service, ServiceProblem(CONTAINED, f"{text}, and IACE has cordoned it", to_do)
        else:
            to_do = f"Check the node. To keep all new pods away: {shell_command('kubectl', 'cordon', host)}"
            yield service, ServiceProblem(CONTAINED, f"{text}, so replacements avoid it", to_do)


def zone_problems(status: DaemonStatus) -> Iterator[tuple[str, ServiceId, ServiceProblem]]:
    """Each bad zone that waits for approval, or that IACE moves requests away from, with its service and problem."""
    decided = status.decided
    for zone, request in decided.requests.items():
        if request.servers and request.service in decided.services:
            text = f"the zone {zone} is bad ({request.reason}), and waits for your decision"
            to_do = f"To move its requests to the other zones: {iace_command('approve', zone)}"
            yield zone, request.service, ServiceProblem(WAITING, text, to_do)
    for zone, shift in decided.zones.items():
        shares = [own.weight_share for own in decided.servers.values() if own.zone == zone and own.weight_share]
        text = f"IACE moves requests away from the zone {zone} ({shift.reason}, when it was found)"
        if shares:
            text += f": it has lowered the weight of {counted(len(shares), 'server')} to {percent(max(shares))} or less"
        to_do = "Repair the zone: its requests return once it is healthy. "
        to_do += f"To bring them back now: {iace_command('restore', zone)}"
        if shift.service in decided.services:
            yield zone, shift.service, ServiceProblem(TRAFFIC_REDUCED, text, to_do)


def _shared(alert: str, text: str) -> ServiceProblem:
    return ServiceProblem(alert, text, _FIND_SHARED_CAUSE.format("they"), Cause.SHARED)


def _most_servers_bad(
    status: DaemonStatus, view: NodeView, service: ServiceStatus, sample: ServiceSample, errors: OverLimit | None
) -> ServiceProblem | None:
    """An outage, a failing release or a bad group; `errors` says whether too many of the service's requests fail."""
    if (outage := service.outage) is not None:
        requests = f"{percent(outage.share)} of requests {outage.meaning}"
        if outage.busy == 1:
            return ServiceProblem(OUTAGE, f"its only server fails ({requests})", _REPAIR_ONLY_SERVER)
        return _shared(OUTAGE, f"{outage.extent} fail ({requests}), so IACE drains no further server")
    if (release := service.release) is not None:
        shares = f"{percent(release.share)} of requests {release.meaning}"
        text = f"the {release.servers} newest servers fail: {shares}, on older servers {percent(release.older_share)}"
        return ServiceProblem("IaceReleaseFailing", text, _STOP_RELEASE, Cause.RELEASE)
    if not service.bad_groups:
        return None
    groups = [view.topology.clusters.index(name) for name in service.bad_groups]
    has_evidence = ~(view.active & view.findings.unseen())
    measured = [group for group in groups if has_evidence[view.topology.cluster_of == group].any()]
    return _bad_group(status, view, measured[-1], sample, errors) if measured else None


def _bad_group(
    status: DaemonStatus, view: NodeView, group: int, sample: ServiceSample, errors: OverLimit | None
) -> ServiceProblem:
    topology, name = view.topology, view.topology.clusters[group]
    reason, signal = view.findings.cluster_reason(group), view.findings.cluster_signal(group)
    if name not in status.decided.groups_looking_bad and name in status.confirmations:
        # It recovers, so its worst figure of this tick may be a harmless one.
        reason, signal = status.confirmations[name].get("reason"), status.confirmations[name].get("signal", signal)
    is_slow = any(counts.name == signal and counts.kpi == SLOW_RATIO for counts in view.findings.counts.requests)
    besides = f"; besides, {_limit_text(errors)}" if errors is not None and is_slow else ""
    if sample.servers == 1:
        return ServiceProblem(
            OUTAGE, f"its only server is bad ({reason}){besides}", _REPAIR_ONLY_SERVER, is_slowness=is_slow
        )
    of_group = "" if name == sample.service or len(topology.clusters) == 1 else f" of {name}"
    isolated = status.decided.in_state(*HELD_OUT)
    has_isolated = any(status.service_of(server) == sample.service for server in isolated)
    state, which = "slow" if is_slow else "bad", "no further server" if has_isolated else "none"
    warning = kpi_alert(SLOW_RATIO, "Unhealthy") if is_slow else BAD_SERVERS
    alert = OUTAGE if errors or status.decided.services[sample.service].is_harmed else warning
    problem = _shared(alert, f"most servers{of_group} are {state}, so IACE drains {which} ({reason}){besides}")
    return replace(problem, is_slowness=is_slow)


def _over_limit(
    view: NodeView, by_kpi: Mapping[str, OverLimit], sample: ServiceSample, *, has_suspect: bool
) -> ServiceProblem | None:
    """Too many failed or slow requests; None if a single server that looks bad explains them."""
    text, worst = "; ".join(map(_limit_text, by_kpi.values())), _worst(by_kpi)
    alert = _alert_of(by_kpi)
    if sample.deploying:  # IACE isolates none of the new servers
        end = iace_command("deploy-ended", sample.service)
        to_do = f"{_STOP_RELEASE}. To let IACE drain new servers that are bad: {end}"
        return ServiceProblem(alert, f"{text}, during a deployment", to_do)
    if sample.bad or sample.waiting or sample.reduced or has_suspect:
        return None
    if worst.is_at_balancer:
        return ServiceProblem(alert, text, _CHECK_BALANCER)
    if (server := worst.main_source) is not None:
        note = view.servers.notes.get(server)
        if note is not None and view.is_partly_out(view.topology.index[server]):
            return ServiceProblem(alert, f"{text}: {note.text}", note.to_do)
        return ServiceProblem(alert, text, _look_at(server))
    has_single_cause = any(own.is_at_balancer or own.main_source is not None for own in by_kpi.values())
    return _shared(alert, text if has_single_cause else f"{text}, and no single server is the cause")


def _worst(by_kpi: Mapping[str, OverLimit]) -> OverLimit:
    return max(by_kpi.values(), key=lambda own: own.is_critical)


def _alert_of(by_kpi: Mapping[str, OverLimit]) -> str:
    worst = _worst(by_kpi)
    return kpi_alert(worst.kpi, "Critical" if worst.is_critical else "Unhealthy")


def _look_at(server: str) -> str:
    return f"Look at {server}: {iace_command('explain', server)}"


def _limit_text(over: OverLimit) -> str:
    if over.is_at_balancer:
        text = f"{percent(over.share)} of requests fail at the balancer"
    elif over.is_share_of_time:
        text = f"responses are {over.meaning} {percent(over.share)} of the time"
    else:
        text = f"{percent(over.share)} of requests {over.meaning}"
    text += f", above the limit of {percent(over.limit)}"
    return text if over.main_source is None else f"{text}, mostly at {over.main_source}"


def _storm(
    status: DaemonStatus, view: NodeView, service: ServiceStatus, sample: ServiceSample, *, is_described: bool
) -> ServiceProblem | None:
    """Too many bad servers to isolate one; None if another problem, which `is_described`, says enough."""
    # A server that is only watched may differ by design.
    servers = [name for name in service.in_storm if not view.findings.watched_because(view.topology.index[name])]
    if not servers or sample.deploying or sample.release_failing or sample.waiting:
        return None
    worst = status.decided.servers[servers[0]].finding
    # Servers that reject pass their health checks and log no errors, so operators need their names in any case.
    if (is_described or sample.bad) and worst.signal != REJECTED:
        return None
    names = [server.rpartition(SEPARATOR)[2] for server in servers]
    text = (
        f"{named(sorted(names))} {'look' if len(names) > 1 else 'looks'} bad ({names[0]}: {worst.text}). "
        f"IACE drains none of them, because too many of the {sample.servers} servers look bad at once, and the "
        "others might not take the load"
    )
    to_do = "Look for what the bad servers share, such as a release or a setting, and roll it back. "
    to_do += f"To take one out now: {iace_command('isolate', servers[0])} --reason TEXT"
    return ServiceProblem(OUTAGE if service.is_harmed or worst.signal == REJECTED else BAD_SERVERS, text, to_do)
