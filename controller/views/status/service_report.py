"""Summarises the isolations of one service, and what further isolations would have gained.

The journal has the isolations with their benefit, and why servers were judged bad. The telemetry has the bad requests
at servers that IACE had to leave in service, as in a dry run or while it waited (`AvoidableRequests`), and the
estimates of `SparedRequests`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from controller.runtime.clock import utc_offset_s
from controller.views.answers.service_report import (
    IncidentFields,
    IsolationFields,
    ServiceActions,
    WouldIsolateFields,
    ZoneShiftFields,
)
from controller.views.history.history import History
from controller.views.history.isolations import Isolation
from controller.views.history.repairs import step_results
from controller.views.report.request_totals import servers_with_totals, spared_range, stored_totals, totals_fields
from controller.views.status.daemon_status import DaemonStatus, Idleness
from controller.views.status.isolation_review import kept_in_service, undone_isolations
from controller.views.status.reported_period import ReportedPeriod
from controller.views.telemetry.counters import SERIES_END
from metrics.spared_estimate import PREFIX
from metrics.store.rollups import Aggregate, Reader
from metrics.store.writer import NS_PER_S
from state.journal.incidents import ServerIncident
from state.journal.repetitions import repetitions_in
from state.machine import event_fields as ev
from state.machine.event import Event
from state.nodes.isolation import Mode

HEALTHY_MAX = 5.0  # with fewer avoidable bad requests an isolation counts as needless, as for `fleet.bad_min`
STEP_S = 60.0
_NOT_ALLOWED = (Idleness.DRY_RUN, Idleness.NO_BALANCER, Idleness.CAPABILITY, Idleness.OTHER_CONTROLLER)

Samples = list[tuple[float, float]]  # the plant time of a minute, and its requests


def service_report(status: DaemonStatus, service: str, store: Reader, period: ReportedPeriod) -> ServiceActions:
    """The report on a service, from the telemetry and the events of a period."""
    iso = status.calendar.iso
    from_s = period.from_s
    series = period.series.get(service, [])
    history = period.histories.get(service) or History()
    isolations = [isolation for isolation in history.isolations.all if isolation.had_effect]
    incidents = history.incidents.all
    totals = {node: stored_totals(store, node, from_s, status.now_s) for node in servers_with_totals(series)}
    avoided = {node: round(total.spared, 1) for node, total in totals.items()}
    repetitions = repetitions_in(incidents, lambda _: service, status.calendar.unix_s, status.now_s, utc_offset_s)
    samples = _samples_by_server(store, series, from_s, status.now_s)
    would_isolate = _would_isolate(status, samples, history)
    known_bad = status.decided.confirmed.union(isolation.node for isolation in history.isolations.all)
    report: ServiceActions = {
        "totals": totals_fields(len(incidents), totals, (isolation.node for isolation in isolations)),
        "only_observes": status.decided.services[service].mode is not Mode.ACT or status.idleness in _NOT_ALLOWED,
        "avoided_requests": round(sum(avoided.values()), 1),
        "avoided": [
            {"node": node, "requests": requests, "spared_range": spared_range(totals[node])}
            for node, requests in avoided.items()
            if requests
        ],
        "undone": undone_isolations(history),
        "kept_in_service": kept_in_service(history, iso),
        "avoidable_requests": round(sum(server["requests"] for server in would_isolate), 1),
        "would_isolate": would_isolate,
        "healthy": [
            server["node"]
            for server in would_isolate
            if server["requests"] < HEALTHY_MAX and server["node"] not in known_bad
        ],
        "isolated": [_isolation_fields(isolation, iso) for isolation in isolations],
        "zones": _zone_shifts(status, service, period.zone_shifts),
        "incidents": [_incident_fields(incident, isolations, iso) for incident in incidents],
        "problems": [
            problem.to_json() for problem in period.problems if problem.concerns(status.decided.naming.short(service))
        ],
        "repetitions": [
            {
                "pattern": repetition.pattern.value,
                "text": repetition.text,
                "nodes": repetition.subjects,
                "incidents": repetition.indices,
            }
            for repetition in repetitions
        ],
    }
    if repairs := history.repairs.all:
        report["repairs"] = step_results(repairs, status.now_s)
    return report


def _zone_shifts(
    status: DaemonStatus, service: str, events: Iterable[Event[ev.ZoneShiftStarted]]
) -> list[ZoneShiftFields]:
    """The zones that the requests of a service were moved away from."""
    zones: list[ZoneShiftFields] = []
    for event in events:
        data = event.data
        if status.decided.naming.full(data["service"]) == service:
            at = status.calendar.iso(event.at_s)
            zones.append({"zone": data["zone"], "at": at, "by": data["by"], "reason": data["reason"]})
    return zones


def _would_isolate(
    status: DaemonStatus, samples_by_server: Iterable[tuple[str, Samples]], history: History
) -> list[WouldIsolateFields]:
    """The bad servers that stayed in service for a time, those with the most avoidable requests first."""
    reasons = {subject: events[-1].reason for subject, events in history.confirmations.items()}
    found_s = {subject: events[0].at_s for subject, events in history.confirmations.items()}
    servers: list[WouldIsolateFields] = []
    for node, samples in samples_by_server:
        if not samples:
            continue
        begin_s = found_s[node] if 0.0 < found_s.get(node, 0.0) - samples[0][0] < STEP_S else samples[0][0]
        servers.append(
            {
                "node": node,
                "from": status.calendar.iso(begin_s),
                "until": status.calendar.iso(min(status.now_s, samples[-1][0] + STEP_S)),
                "requests": _total(samples),
                "reason": reasons.get(node),
                "weight_share": status.refused_share(node),
            }
        )
    return sorted(servers, key=lambda server: -server["requests"])


def _incident_fields(
    incident: ServerIncident, isolations: Sequence[Isolation], iso: Callable[[float], str | None]
) -> IncidentFields:
    return {
        "node": incident.server,
        "at": iso(incident.start.at_s),
        "until": None if incident.end is None else iso(incident.end.at_s),
        "isolations": [
            index
            for index, isolation in enumerate(isolations)
            if incident.covers(isolation.node, isolation.started_at_s)
        ],
    }


def _isolation_fields(isolation: Isolation, iso: Callable[[float], str | None]) -> IsolationFields:
    fields: IsolationFields = {
        "node": isolation.node,
        "at": iso(isolation.started_at_s),
        "by": isolation.approved_by or isolation.by,
        "reason": isolation.reason,
        "helped": isolation.helped,
        "weight_share": isolation.weight_share,
    }
    if isolation.harm is not None and isolation.undone_at_s is not None:
        fields["harm"] = isolation.harm
        fields["undone_at"] = iso(isolation.undone_at_s)
    return fields


def _samples_by_server(
    store: Reader, names: Iterable[str], from_s: float, to_s: float
) -> Iterator[tuple[str, Samples]]:
    """The servers that have avoidable requests among these series, each with its samples."""
    for series in names:
        if series.endswith(SERIES_END):
            yield series.removeprefix(PREFIX).removesuffix(SERIES_END), _requests(store, series, from_s, to_s)


def _total(samples: Samples) -> float:
    return round(sum(requests for _, requests in samples), 1)


def _requests(store: Reader, series: str, from_s: float, to_s: float) -> Samples:
    """The avoidable requests of a server in each minute with samples, with the minute's plant time."""
    span = (series, round(from_s * NS_PER_S), round(to_s * NS_PER_S) + 1, round(STEP_S * NS_PER_S))
    means, counts = store.aggregate(*span, Aggregate.MEAN), store.aggregate(*span, Aggregate.COUNT)
    return [(mean.at_ns / NS_PER_S, mean.value * count.value) for mean, count in zip(means, counts, strict=True)]
