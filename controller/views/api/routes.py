"""The routes of the API: operators' commands, each with a reason, and queries on everything that the daemon knows."""

import functools
import json
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated

from flask import Response, g, request
from werkzeug.wsgi import ClosingIterator

from controller.runtime.suggestions import did_you_mean, nearest, suggestion
from controller.runtime.system_names import PROGRAM
from controller.views.alerting import alerts
from controller.views.answers.control import CommandAnswer, ErrorDetails, HealthAnswer, TokenFields
from controller.views.answers.events import AnomaliesAnswer, EventsListAnswer, JournalAnswer
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.records import ApprovalFields
from controller.views.answers.servers import ClustersAnswer, NodeFields, NodesAnswer, NodeStanding
from controller.views.answers.service_report import ProblemReportFields, ServiceReportFields
from controller.views.answers.services import ServiceFields
from controller.views.answers.status import StateFields
from controller.views.answers.telemetry import Current, History, Metric, StatusAnswer
from controller.views.api import models, routing, telemetry
from controller.views.api.auth import Access, ApiError, Rule, has_token
from controller.views.api.event_selection import Selection
from controller.views.api.port import AmbiguousNameError, BusyError, Commanded, FailedError, Port
from controller.views.api.routing import EVENTS_TYPE, JSON_TYPE, Call, Json, Routes, View
from controller.views.api.stream import FullError, StreamHub, Subscriber
from controller.views.report.event_text import refused_command, vocabulary
from metrics.export.exporter import Exporter, Scrape, wants_openmetrics
from metrics.time_text import unix_time
from state import action
from state.governor_inputs import Answer
from state.operator_commands import unknown_node

ABORT = "iace.abort"
LONG_LIVED = "iace.long_lived"
ANSWERS_MAX = 16  # that are kept
RENDER_EVERY_S = 0.25  # more frequent scrapes, which are not limited, get the same answer
SUBJECT_MAX = 200
UNKNOWN_ID = 10**18  # above every id


def add_routes(routes: Routes, port: Port, hub: StreamHub, access: Access) -> None:
    """Add all routes; `hub` is the source of the event stream."""
    _add_health(routes, port)
    _add_telemetry(routes, port, hub)
    _add_commands(routes, port)
    _add_queries(routes, port)
    _add_services(routes, port)
    _add_anomalies(routes, port)
    _add_proposals(routes, port)
    _add_events(routes, port, hub, access)


def _add_health(routes: Routes, port: Port) -> None:
    """Add liveness, readiness, metrics for Prometheus, and the API's description."""
    get = functools.partial(routes.get, tag="service")
    exporter, rendered = Exporter(), dict[bool, tuple[float, Scrape]]()

    @get("/openapi.json", rule=Rule.OPEN, media=JSON_TYPE)
    def description(_call: Call) -> Response:
        """This description (OpenAPI 3.1)."""
        return Response(json.dumps(routes.document(), separators=(",", ":")), mimetype=JSON_TYPE)

    @get("/", rule=Rule.OPEN, media="text/html")
    def root(_call: Call) -> Response:
        """This description as a web page."""
        headers = {"Content-Security-Policy": routing.CONTENT_SECURITY_POLICY}
        return Response(routing.page(routes.document()), mimetype="text/html", headers=headers)

    @get("/docs", rule=Rule.OPEN, media="text/html")
    def docs(call: Call) -> Json | Response:
        """The same page as at `/`."""
        return root(call)

    @get("/runbooks/<alert>", rule=Rule.OPEN, media="text/plain", errors=(404,))
    def runbook(call: Call) -> Response:
        """What an alert means and what to do, as Markdown; Prometheus' alerts link here."""
        name = call.path["alert"].removesuffix(".md")
        if name not in alerts.by_name():
            raise telemetry.unknown("such alert", name, alerts.by_name())
        return Response(alerts.runbook(name), mimetype="text/plain")

    @get("/livez", rule=Rule.OPEN, answer=HealthAnswer, errors=(503,))
    def livez(_call: Call) -> HealthAnswer:
        """Whether the daemon is ticking."""
        if not port.live():
            raise ApiError(503, "the daemon has stopped measuring; see its log")
        return {"status": "ok"}

    @get("/readyz", rule=Rule.OPEN, answer=HealthAnswer, errors=(503,))
    def readyz(_call: Call) -> HealthAnswer:
        """Whether the daemon is governing."""
        if missing := list(port.not_ready()):
            raise ApiError(503, f"not ready: {'; '.join(missing)}", fields={"problems": missing})
        return {"status": "ok"}

    @get(routing.METRICS, rule=Rule.SCRAPE, media="text/plain")
    def metrics(_call: Call) -> Response:
        """Everything for Prometheus, as text or as OpenMetrics."""
        accept, now_s = request.headers.get("Accept", ""), time.monotonic()
        at_s, scrape = rendered.get(wants_openmetrics(accept), (-math.inf, Scrape("", b"")))
        if now_s - at_s >= RENDER_EVERY_S:
            exporter.publish(port.metrics())
            scrape = exporter.scrape(accept)
            rendered[wants_openmetrics(accept)] = now_s, scrape
        return Response(scrape.body, content_type=scrape.content_type)


def _add_telemetry(routes: Routes, port: Port, hub: StreamHub) -> None:
    """Add current values, history, the list of metrics, health, and a stream of every tick."""
    get = functools.partial(routes.get, tag="telemetry")

    @functools.lru_cache(maxsize=ANSWERS_MAX)
    def history(metric: str, query: models.HistoryQuery, _second: int) -> bytes:
        """Equal requests within a second, as of dashboards on several screens, cost as much as one."""
        return routing.success(telemetry.history(port, metric, query)).get_data()

    @get("/api/telemetry/current", answer={"data": Annotated[Current, "The latest tick."]}, errors=(503,))
    def telemetry_current(_call: Call) -> Json:
        """The latest tick; its `system_health` is NO_DATA once it is outdated."""
        frame = port.telemetry.last
        if frame is None:
            raise ApiError(503, "nothing has been measured yet; try again", retry_after_s=1)
        return {
            "data": telemetry.current(
                frame, port.catalogue, port.calendar, port.outdated(), is_damaged=port.is_ledger_damaged()
            )
        }

    @get(
        "/api/telemetry/history/<metric_name>",
        answer=History,
        query=models.HistoryQuery,
        errors=(404, 503),
    )
    def telemetry_history(call: Call) -> Response:
        """The history of a KPI, a parameter or a node's gravity, oldest first; `step_s` is null for raw samples."""
        text = history(call.path["metric_name"], call.query, int(time.monotonic()))
        return Response(text, mimetype=JSON_TYPE)

    @get(
        "/api/telemetry/history",
        answer={"histories": Annotated[list[History], "In the order of the query."]},
        query=models.HistoriesQuery,
        errors=(404, 503),
    )
    def telemetry_histories(call: Call) -> Json:
        """The histories of several metrics, in the order of their names."""
        return {"histories": [telemetry.history(port, name, call.query) for name in call.query.metrics.split(",")]}

    @get(
        "/api/telemetry/metrics",
        answer={"metrics": Annotated[list[str] | list[Metric], "Their names, or with `detail` each KPI in full."]},
        query=models.MetricsQuery,
    )
    def telemetry_metrics(call: Call) -> Json:
        """List the metrics."""
        if call.query.detail == "1":
            return {"metrics": telemetry.described(port.catalogue)}
        return {"metrics": telemetry.metrics(port.catalogue, port.telemetry.last)}

    @get("/api/telemetry/status", answer=StatusAnswer, errors=(503,))
    def telemetry_status(_call: Call) -> StatusAnswer:
        """The state of telemetry."""
        frame = port.telemetry.last
        outdated = port.outdated()
        health = (
            telemetry.NO_DATA
            if frame is None or outdated
            else telemetry.health(frame, port.catalogue, is_damaged=port.is_ledger_damaged())
        )
        return {
            "system_status": health,
            "outdated": outdated,
            "latest_update": None if frame is None else telemetry.timestamp(frame, port.calendar),
            "history_records": telemetry.count(port),
            "subscribers": hub.subscribers,
            "subscribers_dropped": hub.dropped,
        }

    @get(
        "/api/telemetry/stream",
        media=EVENTS_TYPE,
        query=models.StreamQuery,
        headers=models.StreamHeaders,
        errors=(503,),
    )
    def telemetry_stream(call: Call) -> Response:
        """Stream every tick as a server-sent event.

        Each event's data is that of /api/telemetry/current; ids increase, also over restarts. A client that reconnects
        with Last-Event-ID gets the missed events that are still available. The stream ends when its token becomes
        invalid. If the measurements stop, the last tick is sent once more, with the `system_health` NO_DATA.
        """
        # An invalid id counts as unknown, which returns all available events.
        unknown_id = UNKNOWN_ID if "Last-Event-ID" in request.headers else None
        last_id = request.headers.get("Last-Event-ID", unknown_id, type=int)
        subscriber, count = _subscribed(hub, last_id), call.query.events
        return _stream(_first(subscriber, count) if count else subscriber, subscriber)


def _subscribed(hub: StreamHub, last_id: int | None) -> Subscriber:
    """The subscriber for this request, whose connection may stay open from now on."""
    try:
        subscriber = hub.subscribe(last_id, request.environ.get(ABORT), g.admitted)
    except FullError:
        raise ApiError(503, "too many event streams (api.streams_max); try again later", retry_after_s=10) from None
    if (long_lived := request.environ.get(LONG_LIVED)) is not None:
        long_lived()
    return subscriber


def _stream(parts: Iterable[bytes], subscriber: Subscriber) -> Response:
    body = ClosingIterator(iter(parts), subscriber.close)
    return Response(body, mimetype=EVENTS_TYPE, headers={"X-Accel-Buffering": "no"})


def _add_events(routes: Routes, port: Port, hub: StreamHub, access: Access) -> None:
    """Add the events with their reasons, as a list and as a stream, and the audit trail of tokens."""
    get = functools.partial(routes.get, tag="journal", errors=(404, 503))

    def checked(query: models.EventsQuery) -> Selection:
        if query.service and query.service not in (names := _service_names(port)) and names:
            raise _no_service(query.service, port)
        return Selection(port, query, hides_persons=not has_token(request.environ))

    @get("/api/events", answer=EventsListAnswer, query=models.EventsQuery)
    def events_list(call: Call) -> EventsListAnswer:
        """Selected events, oldest first; `next` is the `after` of the next page, null at the end."""
        selected, after = checked(call.query).page(call.query.after, call.query.limit)
        return {"events": selected, "next": after if after < port.journal_end() else None}

    @get(routing.JOURNAL_STREAM, media=EVENTS_TYPE, query=models.EventStreamQuery, headers=models.StreamHeaders)
    def events_stream(call: Call) -> Response:
        """Stream the events of /api/events: the type is the kind, the id the sequence number.

        A client that reconnects with Last-Event-ID misses none, also after a restart.
        """
        selection, end = checked(call.query), port.journal_end()
        after = request.headers.get("Last-Event-ID", call.query.after, type=int)
        start = end if after < 0 else after if after <= end else 0  # a higher id is from another journal
        subscriber = _subscribed(hub, None)
        parts = selection.stream(subscriber, start)
        return _stream(_first(parts, call.query.limit) if call.query.limit else parts, subscriber)

    @get(
        "/api/tokens",
        rule=Rule.CONTROL,
        answer={"tokens": Annotated[list[TokenFields], "The oldest first."]},
        errors=(503,),
    )
    def tokens(_call: Call) -> Json:
        """Each token with its creation, its end and its latest use."""
        return {"tokens": list(access.audit())}


def _first(parts: Iterable[bytes], count: int) -> Iterator[bytes]:
    """A limited number of a stream's events."""
    for part in parts:
        yield part
        count -= part.startswith(b"id:")
        if count == 0:
            return


COMMANDS: Mapping[str, type[action.Command]] = {
    "pause": action.Pause,
    "resume": action.Resume,
    "safe-mode/clear": action.ClearSafeMode,
    "ledger/accept": action.AcceptLedger,
    "isolate": action.Isolate,
    "restore": action.Restore,
    "repair": action.Repair,
    "exempt": action.Exempt,
    "exempt/end": action.EndExemption,
    "approve": action.Approve,
    "deployment": action.StartDeployment,
    "deployment/end": action.EndDeployment,
}


def _add_commands(routes: Routes, port: Port) -> None:
    """Add the commands of operators."""

    def control(path: str, body: type[models.ReasonBody]) -> Callable[[View], View]:
        return routes.post(f"/api/control/{path}", tag="control", body=body, errors=(409, 503))

    def add(path: str, command: type[action.Command]) -> None:
        def execute(call: Call) -> Json:
            return _ordered(port, call, command(**call.body.model_dump(exclude={"reason"})))

        execute.__name__ = "control" + re.sub("([A-Z])", r"_\1", command.__name__).lower()
        execute.__doc__ = command.__doc__
        control(path, models.body_of(command))(execute)

    for path, command in COMMANDS.items():
        add(path, command)

    @control("reload", models.ReasonBody)
    def control_reload(call: Call) -> Json:
        """Reload the configuration; an invalid one changes nothing."""
        return _result(_attempted(lambda: port.reload(by=f"{call.principal} ({call.body.reason})")))

    @control("step-down", models.ReasonBody)
    def control_step_down(call: Call) -> Json:
        """Let another controller that shares the journal lead."""
        return _result(port.step_down(by=call.principal, reason=call.body.reason))


def _ordered(port: Port, call: Call, command: action.Command) -> CommandAnswer:
    """Pass a command to the daemon and answer with its result.

    Raises:
        ApiError: 409 if it is refused, 503 if the daemon was busy, 500 if it failed during its execution.
    """
    # Two operators may choose the same key by chance, so keys are separate for each owner.
    key = None if call.key is None else f"{call.principal}:{call.key}"
    result = _attempted(lambda: port.command(command, by=call.principal, reason=call.body.reason, key=key))
    node, service = getattr(command, "node", None), getattr(command, "service", None)
    answer = result.answer
    if not answer.accepted and node is not None and not _is_among(node, names := port.names()):
        text = unknown_node(node, vocabulary(port.system).node) if answer.text == unknown_node(node) else answer.text
        answer = replace(answer, text=f"{text}{did_you_mean(nearest(node, names))}")
    if not answer.accepted and service and (names := _service_names(port)) and service not in names:
        answer = replace(answer, text=f"there is no service {service}{suggestion(service, names)}")
    return _result(answer, result)


def _is_among(node: str, names: Sequence[str]) -> bool:
    """Whether a server exists, whose name may be given with or without its service."""
    return node.rpartition("/")[2] in names or any(f"/{name}".endswith(f"/{node}") for name in names)


def _result(answer: Answer, tip: Commanded | None = None) -> CommandAnswer:
    """The answer to a command; `tip` has the journal's end after it, unless it is no event."""
    if answer.accepted:
        seq = None if tip is None else tip.seq
        tip_hash = None if tip is None else tip.hash
        result: CommandAnswer = {"text": answer.text, "repeated": answer.repeated, "seq": seq, "hash": tip_hash}
        return result if answer.proposal is None else {**result, "proposal": answer.proposal}
    fields: ErrorDetails = {}
    if answer.guard is not None:
        fields["guard"] = str(answer.guard)
    if answer.refusal is not None:
        fields["because"] = refused_command(answer.text, answer.refusal_fields())
    # A repeated key adds nothing to the journal: its latest event would be mistaken for this refusal's.
    if tip is not None and not answer.repeated:
        fields["seq"] = tip.seq
        fields["hash"] = tip.hash
    fields["repeated"] = answer.repeated
    raise ApiError(409, answer.text, fields=fields)


def _attempted[T](attempt: Callable[[], T]) -> T:
    """The result of a command, with its errors as answers."""
    try:
        return attempt()
    except AmbiguousNameError as ambiguous:
        raise ApiError(409, str(ambiguous), fields={"suggestions": list(ambiguous.candidates)}) from None
    except BusyError:
        raise ApiError(503, "the daemon is busy, and nothing was done; try again", retry_after_s=2) from None
    except FailedError as failed:
        text = f"the command failed part-way ({failed}); iace journal show lists what was done"
        raise ApiError(500, text) from failed


def _add_queries(routes: Routes, port: Port) -> None:
    """Add the controller's state, and nodes with their clusters or groups."""

    @routes.get("/api/control/state", tag="control", answer={"data": Annotated[StateFields, "The status."]})
    def control_state(_call: Call) -> Json:
        """The controller's state, the reason for a hold, and how it ends."""
        return {"data": port.state()}

    @routes.get(
        "/api/nodes",
        tag="nodes",
        answer=NodesAnswer,
        query=models.NodesQuery,
        errors=(404,),
    )
    def nodes(call: Call) -> NodesAnswer:
        """Each node with its gravity, its status and the reason, the worst first."""
        query: models.NodesQuery = call.query
        if query.service and query.service not in _service_names(port):  # an empty list would look like a healthy one
            raise _no_service(query.service, port)
        all_nodes = port.standings()
        clusters = sorted({node["cluster"] for node in all_nodes if node.get("cluster")})
        if query.cluster and clusters and query.cluster not in clusters:
            text = f"there is no cluster or group {query.cluster}{suggestion(query.cluster, clusters)}"
            raise ApiError(404, text, fields={"suggestions": nearest(query.cluster, clusters)})
        fitting = [
            node
            for node in all_nodes
            if _has_status(node, query.status)
            and query.cluster in ("", node.get("cluster"))
            and query.service in ("", node.get("service"))
        ]
        fitting.sort(key=_badness, reverse=True)
        listed = port.nodes({node["node"] for node in fitting[: query.limit]})
        return {"system": port.system, "total": len(fitting), "nodes": sorted(listed, key=_badness, reverse=True)}

    @routes.get("/api/clusters", tag="nodes", answer=ClustersAnswer)
    def clusters(_call: Call) -> ClustersAnswer:
        """Each cluster, or group of a fleet, the worst first."""
        return {"system": port.system, "clusters": list(port.clusters())}

    @routes.get(
        "/api/explain/<path:subject>",
        tag="nodes",
        answer={"data": Annotated[ExplanationFields, "The explanation."]},
        errors=(404,),
    )
    def explain(call: Call) -> Json:
        """Explain a node's or cluster's status, a KPI, an alert, a proposal's progress, or an event."""
        subject = call.path["subject"]
        try:
            explanation = port.explain(subject) if len(subject) <= SUBJECT_MAX else None
        except AmbiguousNameError as ambiguous:
            raise ApiError(404, str(ambiguous), fields={"suggestions": list(ambiguous.candidates)}) from None
        if explanation is None:
            parts = "KPI, parameter" if port.system == PROGRAM else "server, service, cluster, KPI"
            kinds = f"{parts}, alert, proposal or event"
            raise telemetry.unknown(f"such {kinds}", subject, port.names())
        return {"data": explanation}


def _add_services(routes: Routes, port: Port) -> None:
    """Add the services, the reports, and what waits for approval."""

    @routes.get(
        "/api/services",
        tag="services",
        answer={"services": Annotated[list[ServiceFields], "Those with a problem first."]},
    )
    def services(_call: Call) -> Json:
        """Each service, those with a problem first; none for a system that is no fleet of servers."""
        return {"services": port.services()}

    @routes.get(
        "/api/services/<path:service>",
        tag="services",
        answer={"data": Annotated[ServiceFields, "The service."]},
        errors=(404,),
    )
    def service(call: Call) -> Json:
        """One service with its servers that are out of service, bad or without measurements."""
        return existing(port.service(call.path["service"]), call.path["service"])

    @routes.get(
        "/api/report",
        tag="services",
        answer={"data": Annotated[ServiceReportFields, "The report."]},
        query=models.ReportQuery,
        errors=(404,),
    )
    def service_report(call: Call) -> Json:
        """The isolations in a service, and the benefit of those that only would have been made."""
        return existing(port.service_report(call.query.service, call.query.last_s), call.query.service)

    @routes.get(
        "/api/problems",
        tag="services",
        answer={"data": Annotated[ProblemReportFields, "The report."]},
        query=models.PeriodQuery,
    )
    def problem_report(call: Call) -> Json:
        """The problems that IACE has reported in a period, in all services or in a QECS cluster."""
        return {"data": port.problem_report(call.query.last_s)}

    @routes.get(
        "/api/approvals", tag="services", answer={"approvals": Annotated[list[ApprovalFields], "The oldest first."]}
    )
    def approvals(_call: Call) -> Json:
        """The isolations that wait for approval, the oldest first."""
        return {"approvals": port.approvals()}

    def existing(answer: Json | None, service: str) -> Json:
        if answer is None:
            raise _no_service(service, port)
        return {"data": answer}


def _service_names(port: Port) -> list[str]:
    """The names of the services, those with a problem first; a single one may have none."""
    return [service["service"] for service in port.services() if service["service"]]


def _no_service(name: str, port: Port) -> ApiError:
    """404 for a service that does not exist, with similar names."""
    names = _service_names(port)
    none_yet = "this system has none" if port.standings() else "no server has been measured yet, see iace status"
    text = f"there is no service {name}{suggestion(name, names) if names else f': {none_yet}'}"
    return ApiError(404, text, fields={"suggestions": nearest(name, names)})


def _has_status(node: NodeStanding, status: str) -> bool:
    """Whether a node has a status; "out" includes all nodes out of service, by whatever cause."""
    if status == models.OUT:
        return node.get("active") is False or node.get("status") in ("isolating", "isolated")
    return status in ("", node.get("status"))


def _badness(node: NodeFields | NodeStanding) -> tuple[bool, float]:
    """The sort key of nodes: those out of service first, as a node without requests may have no |g| any more."""
    gravity = node.get("gravity")
    return node.get("active") is False, -math.inf if gravity is None else float(gravity)


def _add_anomalies(routes: Routes, port: Port) -> None:
    """Add the anomalies."""

    @routes.get(
        "/api/anomalies",
        tag="telemetry",
        answer=AnomaliesAnswer,
        query=models.AnomaliesQuery,
        errors=(404,),
    )
    def anomalies(call: Call) -> AnomaliesAnswer:
        """The anomalies since the daemon's start, the newest first; none is found while `outdated` is set."""
        query: models.AnomaliesQuery = call.query
        all_anomalies = port.anomalies()
        kpi = telemetry.kpi_name(port.catalogue, query.kpi)
        # For a misspelt name, an empty list would look like a healthy one.
        kpis = {*port.catalogue, *(anomaly["kpi"] for anomaly in all_anomalies)}
        if kpi and kpi not in kpis:
            raise telemetry.unknown("such KPI", kpi, kpis, "/api/telemetry/metrics lists all")
        if query.node:
            nodes = {*port.names(), *(anomaly["node"] for anomaly in all_anomalies if anomaly["node"])}
            if query.node not in nodes:
                raise telemetry.unknown("such node", query.node, nodes, "/api/nodes lists all")
        start_s = time.time() - query.last_s
        matches = [
            anomaly
            for anomaly in all_anomalies
            if kpi in ("", anomaly["kpi"])
            and query.node in ("", anomaly["node"])
            and query.severity in ("", anomaly["severity"])
            and (not query.last_s or (anomaly["at"] is not None and unix_time(anomaly["at"]) >= start_s))
        ]
        return {"total": len(matches), "anomalies": matches[: query.limit], "outdated": port.outdated()}


def _add_proposals(routes: Routes, port: Port) -> None:
    """Add proposals and the journal."""
    post = functools.partial(routes.post, tag="proposals", body=models.ReasonBody)

    @routes.get(
        "/api/journal",
        tag="journal",
        answer=JournalAnswer,
        query=models.JournalQuery,
        errors=(503,),
    )
    def journal(call: Call) -> JournalAnswer:
        """The hash-chained journal, oldest first; `next` is the `after` of the next page, null at the end."""
        page = list(port.journal(call.query.after, call.query.limit))
        return {"events": page, "next": page[-1]["seq"] if len(page) == call.query.limit else None}

    @routes.get(
        "/api/proposals",
        tag="proposals",
        answer={"proposals": Annotated[list[ProposalFields], "The newest first."]},
        query=models.ProposalsQuery,
    )
    def proposals(call: Call) -> Json:
        """The improvement proposals, the newest first."""
        fitting = [proposal for proposal in port.proposals() if call.query.status in ("", proposal["status"])]
        return {"proposals": fitting}

    @routes.get(
        "/api/proposals/<proposal_id>",
        tag="proposals",
        answer={"proposal": Annotated[ProposalFields, "The proposal."]},
        errors=(404,),
    )
    def proposal(call: Call) -> Json:
        """One improvement proposal."""
        return {"proposal": _proposal(port.proposals(), call)}

    @post("/api/proposals", errors=(409, 503))
    def propose(call: Call) -> Json:
        """Write a report and new proposals now, before the next scheduled time."""
        return _ordered(port, call, action.Propose())

    @post("/api/trials", body=models.body_of(action.TryParameters), errors=(409, 503))
    def proposal_try(call: Call) -> Json:
        """Submit values of parameters for a trial. The proposal that the answer names gets the `outcome`."""
        return _ordered(port, call, action.TryParameters(call.body.parameters))

    def decide(call: Call, *, approve: bool) -> Json:
        decision = action.DecideProposal(_proposal(port.proposals(), call)["id"], approve)
        return _ordered(port, call, decision)

    @post("/api/proposals/<proposal_id>/approve", errors=(404, 409, 503))
    def proposal_approve(call: Call) -> Json:
        """Approve a proposal."""
        return decide(call, approve=True)

    @post("/api/proposals/<proposal_id>/reject", errors=(404, 409, 503))
    def proposal_reject(call: Call) -> Json:
        """Reject a proposal."""
        return decide(call, approve=False)


def _proposal(proposals: Sequence[ProposalFields], call: Call) -> ProposalFields:
    """The proposal that a request names."""
    by_id = {proposal["id"]: proposal for proposal in proposals}
    name = call.path["proposal_id"]
    if name not in by_id:
        raise telemetry.unknown("such proposal", name, by_id, "/api/proposals and `iace proposals list` list all")
    return by_id[name]
