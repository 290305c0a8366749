"""Answers queries to the daemon from its latest published status, so that no query delays a tick.

The daemon replaces that status as a whole and never changes it, so any thread may read it at any time. Commands are in
`daemon.py`.
"""

import hashlib
import json
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import lru_cache
from itertools import compress, islice
from pathlib import Path
from typing import NamedTuple

from controller.config.service_texts import annotation_problem
from controller.config.settings import Config, ProblemSettings, unused
from controller.loop.lifecycle.older_events import OlderEvents
from controller.loop.problem_follower import ProblemFollower
from controller.loop.proposal_terms import MANUAL, RELOAD, TRIAL
from controller.runtime.clock import SystemClock
from controller.runtime.data_dir import PROPOSALS, TELEMETRY, databases_of_history
from controller.views.alerting.alerts import Wording, by_name
from controller.views.alerting.message_texts import Description
from controller.views.alerting.notices import DESCRIBED_MAX
from controller.views.alerting.notifications import Notifier
from controller.views.alerting.patterns import JournalPatterns
from controller.views.answers.events import AnomalyFields, EntryFields
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.records import ApprovalFields
from controller.views.answers.servers import ClusterFields, NodeFields, NodeStanding
from controller.views.answers.service_report import ProblemReportFields, ServiceReportFields
from controller.views.answers.services import ServiceCountsFields, ServiceFields
from controller.views.answers.status import StateFields
from controller.views.api.personal_texts import PersonalTexts
from controller.views.report import terms
from controller.views.report.event_text import Vocabulary, changes, vocabulary
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_record import RunRecord
from controller.views.status import (
    anomalies,
    cause_texts,
    daemon_status,
    groups,
    obstacles,
    outdated,
    problem_summary,
    problem_texts,
    servers,
    services,
)
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.dashboard_rows import Rows, current_rows
from controller.views.status.in_force import in_force
from controller.views.status.parameters import explained_parameter
from controller.views.status.proposal_outcome import outcome
from controller.views.status.recent_requests import recent_requests_fields
from controller.views.status.records import time_of_day
from controller.views.status.reported_period import ReportedPeriod
from controller.views.status.service_report import service_report
from controller.views.status.terms import explained_term
from metrics.errors import IaceError
from metrics.export.snapshot import ExportSnapshot
from metrics.kpi import Kpi
from metrics.notation import Notations
from metrics.parameters import PARAMETER_BOUNDS
from metrics.recent_requests import RecentRequests
from metrics.shell_text import iace_command
from metrics.store import damaged_files
from metrics.store.budget import HistoryBudget
from metrics.store.frame_stream import Telemetry
from metrics.store.sqlite import DiskSpace, SqliteStore
from metrics.time_text import duration, iso_time
from state.action import Command, DecideProposal
from state.journal.journal import Journal
from state.journal.records import SUBMITTED, NodeStatus, ProposalRecord, ProposalStatus
from state.journal.repetitions import Repetition
from state.machine.event import Event
from state.problems.problem import Condition, SubjectKind, Waits
from state.problems.tracker import Problems

_log = logging.getLogger(f"iace.{__name__}")

SERVERS_LISTED = 20  # with a service; GET /api/nodes has them all
FEW_SERVICES = 8  # the state has all of them, also those that are healthy
SERVICES_LISTED = 100  # in the state; GET /api/services has them all
HEALTHY_LISTED = 40  # a number of healthy services up to which the state names them
LATE_INTERVALS = 2.0  # after so many intervals between measurements, and `LATE_S` more, the status says that it is late
LATE_S = 2.0


class Measured(NamedTuple):
    """The latest tick that has brought new measurements."""

    start_time: float  # monotonic
    interval_s: float  # after which the plant has the next ones


class _CachedServices(NamedTuple):
    """The services at the latest query, and the status that they describe."""

    status: DaemonStatus
    services: Sequence[ServiceFields]


class DaemonQueries(ABC):
    """Implements the queries of `controller.views.api.port.Port`.

    Args:
        record: the events and KPIs so far.
        journal: the decisions.
        directory: contains journal, telemetry and proposals.

    The daemon sets `_status` and `_metrics` after every tick and command, `_config` at every reload, and the other
    attributes without a default once.
    """

    _status: DaemonStatus
    _metrics: ExportSnapshot
    _space: DiskSpace
    _budget: HistoryBudget
    _older_events: OlderEvents
    telemetry: Telemetry  # the stream of frames, one per tick
    _config: Config
    notifier: Notifier
    _measured: Measured | None = None
    _reported_period: ReportedPeriod | None = None  # `iace report` asks for one service after the other
    _cached_services: _CachedServices | None = None
    _rows = Rows()

    def __init__(self, record: RunRecord, journal: Journal, directory: Path) -> None:
        self._record = record
        self._journal = journal
        self._directory = directory
        self._follower = ProblemFollower()
        self._patterns = JournalPatterns()
        self._personal_texts = PersonalTexts()

    @property
    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs with their current limits."""
        return self._record.catalogue

    @property
    def system(self) -> str:
        """The governed system; "" until the plant was reached."""
        return self._record.system

    def history(self) -> SqliteStore:
        """A store to read history from."""
        return SqliteStore(self._directory / TELEMETRY)

    def metrics(self) -> ExportSnapshot:
        """The values for /metrics, all from the same moment."""
        metrics = self._metrics
        reported = self.notifier.reported
        if not metrics.leader:
            return metrics
        try:
            self._rows = current_rows(self._rows, self._status, self._follower.shown(), self._each_proposal, self._hide)
        except Exception:  # noqa: BLE001 - a bug in these words must not cost the metrics that alerts need
            _log.exception("the rows of the dashboards could not be worded")
        rows = self._rows
        return replace(
            metrics, problems=reported, problems_open=len(reported), statuses=rows.statuses, actions=rows.actions
        )

    def _hide(self, text: str) -> str:
        return str(self.personal_texts().hidden_in(text))

    @property
    def calendar(self) -> PlantCalendar:
        """Converts plant times to times of day."""
        return self._record.calendar

    @abstractmethod
    def live(self) -> bool:
        """Whether the daemon is ticking, even if the plant does not answer."""

    def is_ledger_damaged(self) -> bool:
        """Whether the audit of the ledger has found damage."""
        return self._status.record.is_ledger_damaged

    def outdated(self) -> str | None:
        """Why there are no current measurements; None if the latest tick is current."""
        return self._interruption() or self._lateness()

    def _lateness(self) -> str | None:
        """Say how old the measurements are, if the next ones are overdue."""
        interval_s = self._metrics.tick_interval_s
        if interval_s is None or self._measured is None:  # without a schedule, no tick is due
            return None
        age_s = SystemClock().monotonic_s() - self._measured.start_time
        if age_s <= LATE_INTERVALS * max(interval_s, self._measured.interval_s) + LATE_S:
            return None
        return f"the latest measurements are {duration(age_s)} old, because IACE is busy or their source answers late"

    def _interruption(self) -> str | None:
        """Why measuring has not begun, or has stopped; None while it continues."""
        status = self._status
        source = vocabulary(self.system).source
        if status.held_by:
            return f"another controller governs the same system: {status.held_by}"
        if self.telemetry.last is None:
            return status.unreachable or "nothing has been measured yet"
        # While the shared journal is away, the loss of the plant is no event.
        if not status.connected:
            return status.unreachable or f"{source} does not answer"
        if self.telemetry.is_interrupted:
            return f"{source} answers, but has no new measurements"
        if self._metrics.tick_interval_s is not None and not self.live():  # without a schedule, no tick is due
            return "the daemon has stopped measuring; see its log"
        return None

    def anomalies(self) -> Sequence[AnomalyFields]:
        """The anomalies since the start, the newest first."""
        return [anomalies.described(anomaly, self.calendar) for anomaly in self._record.anomalies[::-1]]

    def state(self) -> StateFields:
        """The controller's state, with isolated nodes, problems and recent changes."""
        status = self._status
        all_services = self.services()
        notable = list(filter(_is_notable, all_services))
        counts, healthy = _count_services(all_services)
        replaced_files = damaged_files.notices(*databases_of_history(self._directory.parent))
        store_problems = (self._budget.notice, self._older_events.damage, *replaced_files)
        fields: StateFields = {
            **daemon_status.state(status),
            **problem_summary.summary(status, self._follower.shown()),
            "services": list(all_services) if len(all_services) <= FEW_SERVICES else notable[:SERVICES_LISTED],
            "service_counts": counts if all_services else None,
            "healthy_services": healthy if len(healthy) <= HEALTHY_LISTED else [],
            "unchecked": [{"check": name, "reason": why} for name, why in self._metrics.checks.unchecked.items()],
            "not_judged": services.not_judged(all_services),
            "obstacles": obstacles.obstacles(status),
            "slower_nodes": servers.slower_nodes(status),
            "causes": list(cause_texts.causes(status)),
            "approvals": services.approvals(status),
            "settings_problems": [*self._settings_problems(all_services), *filter(None, store_problems)],
            "not_healed": status.no_healing or None,
            "outdated": self.outdated(),
            "is_late": False,
        }
        self._apply_age(fields, status)
        return fields

    def _apply_age(self, fields: StateFields, status: DaemonStatus) -> None:
        """Correct the fields of the state that depend on the age of the latest tick."""
        frame = self.telemetry.last
        fields["is_late"] = fields["outdated"] is not None and self._interruption() is None
        if frame is not None:
            fields["time"] = status.calendar.sample_unix_s(frame.plant_time_s)
        if fields["outdated"] is None:
            return
        view = status.view
        if view is not None:
            # Without current measurements nothing may be called healthy, so every server in service has no data.
            names = list(compress(view.topology.nodes, view.active))
            fields["unseen"] = {"count": len(names), "nodes": names[: daemon_status.UNSEEN_LISTED], "forbids": None}
            fields["unknown"] = list(self.catalogue)

    def _settings_problems(self, all_services: Sequence[ServiceFields]) -> list[str]:
        """The settings without an effect: undeliverable messages, tables for no service, and invalid annotations."""
        messages = []
        if failure := self.notifier.failure:
            messages.append(f"Messages about problems cannot be delivered: {failure}. See `iace doctor`")
        names = [service["service"] for service in all_services]
        if not names:  # while no service is known, every table would seem unused
            return messages
        messages += unused(self._config.services, self._config.backends, names)
        annotations = self._status.annotations
        for name in filter(annotations.get, names):
            if problem := annotation_problem(name, annotations[name]):
                messages.append(problem)
        return messages

    def clusters(self) -> Sequence[ClusterFields]:
        """Each cluster or group, the worst first."""
        clusters = groups.clusters(self._status)
        return list(map(outdated.cluster, clusters)) if self.outdated() else clusters

    def services(self) -> Sequence[ServiceFields]:
        """Each service, those with a problem first."""
        status = self._status
        cached = self._cached_services
        if cached is None or not status.has_same_services(cached.status):
            causes = cause_texts.causes(status)
            all_services = [cause_texts.with_cause(service, causes) for service in services.services(status)]
            cached = _CachedServices(status, all_services)
            self._cached_services = cached
        return list(map(outdated.service, cached.services)) if self.outdated() else cached.services

    def _find_service(self, name: str) -> ServiceFields | None:
        for service in self.services():
            if service["service"] == name:
                return service
        return None

    def service(self, name: str) -> ServiceFields | None:
        """One service, with its servers that are not healthy."""
        if name not in self._status.decided.services:  # `explain` asks for any subject, and there may be thousands
            return None
        service = self._find_service(name)
        if service is None:
            return None
        members = self._as_known_now(servers.nodes(self._status, among=self._status.members(name)))
        listed = [server for server in members if server["status"] != NodeStatus.HEALTHY]
        return {**service, "servers": listed[:SERVERS_LISTED], "obstacles": obstacles.obstacles_in(self._status, name)}

    def service_report(self, service: str, last_s: float) -> ServiceReportFields | None:
        """The isolations in a service in the last `last_s` seconds, and what further ones would have gained."""
        status = self._status
        present = self._find_service(service)
        if present is None:
            return None
        with closing(self.history()) as store:
            period = self._period(status, last_s, store)
            actions = service_report(status, service, store, period)
        return {
            "service": present["service"],
            "mode": present["mode"],
            "inactive": present["inactive"],
            "unseen": present["unseen"],
            "unjudged": present["unjudged"],
            "since": period.since,
            **actions,
        }

    def problem_report(self, last_s: float) -> ProblemReportFields:
        """The problems that were reported, and the trials, in the last `last_s` seconds."""
        with closing(self.history()) as store:
            period = self._period(self._status, last_s, store)
        problems = [problem.to_json() for problem in period.problems]
        return {
            "since": period.since,
            "problems": problems,
            "trials": period.trials,
            "interruptions": [{"since": iso_time(start), "until": iso_time(end)} for start, end in period.gaps],
        }

    def _period(self, status: DaemonStatus, last_s: float, store: SqliteStore) -> ReportedPeriod:
        period = self._reported_period
        if period is None or not period.answers(status, last_s):
            with closing(self._journal.reader()) as journal:
                period = ReportedPeriod(status, last_s, journal, store, self.problems.by_key.values())
            self._reported_period = period
        return period

    def approvals(self) -> Sequence[ApprovalFields]:
        """The isolations that wait for approval."""
        return services.approvals(self._status)

    def names(self) -> Sequence[str]:
        """All names that `explain` accepts."""
        topology = None if self._status.view is None else self._status.view.topology
        node_names = () if topology is None else (*topology.services, *topology.clusters, *topology.nodes)
        proposals = self._status.durable.proposals
        field_terms = terms.terms() if vocabulary(self.system).gravity else ()
        parameters = (parameter.name for parameter in self._status.healing.parameters if self.terms.tunable)
        return [*node_names, *self.catalogue, *parameters, *by_name(), *proposals, *field_terms]

    def _follow_problems(self) -> None:
        """Let the problems follow the latest status."""
        try:
            self.problems.waits = _waits(self._config.problems)
            self._follower.follow(self._status, self._metrics, time.time())
        except Exception:  # noqa: BLE001 - a bug in what is only reported must not stop governing
            _log.exception("the current problems could not be determined")

    @property
    def problems(self) -> Problems:
        """The problems that have not ended."""
        return self._follower.tracker

    @property
    def terms(self) -> Vocabulary:
        """The words for the governed system."""
        return self._status.terms

    @property
    def is_dry_run(self) -> bool:
        """Whether it changes nothing."""
        return self._record.dry_run

    @property
    def is_standby(self) -> bool:
        """Whether another controller governs the same system."""
        return bool(self._status.held_by)

    def describe(self, condition: Condition, *, has_ended: bool = False) -> Description:
        """Return all that a message may say about the subject of a condition."""
        wording = Wording("", "") if has_ended else problem_texts.wording(self._status, [condition])
        names = {condition.service} if condition.kind.is_measured else set()
        if condition.kind is SubjectKind.CAUSE:
            names.update(sorted(set(map(self.service_of, condition.servers)))[:DESCRIBED_MAX])
        concerned = list(filter(None, map(self.service, sorted(names))))
        description = Description(condition, self.terms, wording, services=concerned, in_force=in_force(self._status))
        if condition.kind is not SubjectKind.SERVER:
            return description
        sentences = self._latest_sentences(condition.subject) if has_ended else ()
        return replace(description, explanation=self.explain(condition.subject) or {}, sentences=sentences)

    def _latest_sentences(self, subject: str) -> Sequence[str]:
        """The latest events of a server, oldest first, in the words for the governed system."""
        events = []
        for recorded in list(self._record.events):
            event = recorded.event
            if subject in daemon_status.subjects(event) and event.kind not in servers.RENEWALS:
                events.append(event)
        return [self.calendar.sentence(event, self.terms) for event in events[-daemon_status.EVENTS_LISTED :]]

    def nodes(self, names: Collection[str] | None = None) -> Sequence[NodeFields]:
        """All nodes or those with these names, the worst first."""
        status = self._status
        among = None if names is None or status.view is None else status.view.among(names)
        return self._as_known_now(servers.nodes(status, among))

    def standings(self) -> Sequence[NodeStanding]:
        """Each node without its texts, the worst first."""
        nodes = servers.standings(self._status)
        return nodes if self.outdated() is None else list(map(outdated.standing, nodes))

    def _as_known_now(self, nodes: Sequence[NodeFields]) -> Sequence[NodeFields]:
        """The nodes as given; if the latest tick is outdated, none of them is called healthy."""
        reason = self.outdated()
        return nodes if reason is None else [outdated.node(node, reason) for node in nodes]

    def out_nodes(self) -> Sequence[NodeFields]:
        """All servers that are out of service."""
        return servers.out_nodes(self._status)

    def repetitions(self) -> Sequence[Repetition]:
        """The patterns in which faults have repeated in the last weeks. Only the notifier's thread may ask."""
        status = self._status
        if status.view is None:  # the services are not known yet
            return ()
        if self._patterns.seq < self._journal.tip.seq:
            # Messages must go on if the journal cannot be read.
            with suppress(IaceError), closing(self._journal.reader()) as journal:
                self._patterns.follow(journal, status.now_s)
        return self._patterns.at(status.now_s, status.service_of, status.calendar.unix_s)

    def explain(self, subject: str) -> ExplanationFields | None:
        """Explain the status of a node, cluster, KPI, parameter, proposal or service, an alert, a term, or an event."""
        status = self._status
        service = self.service(subject)
        if service is None:
            subject = status.node(subject)
        common: ExplanationFields = {"subject": subject, "system": status.record.system}
        answer = self._explain_server(status, subject)
        if cluster := groups.explained_cluster(status, subject):
            answer["cluster"] = cluster
        if kpi := self._find_kpi(subject):
            answer |= problem_summary.explained_kpi(status, kpi, self._follower.shown())
        if subject in by_name():
            answer |= self._explain_alert(status, subject)
        for proposal in self._each_proposal(subject):
            answer["proposal"] = {**proposal, "to_do": _proposal_to_do(proposal)}
        if service is not None:
            related = [recorded for recorded in list(self._record.events) if _is_about(recorded.event, subject, status)]
            answer |= {"service": service, "events": servers.latest_events(status, related)}
        answer |= self._explain_parameter_or_term(status, subject, is_explained=bool(answer))
        answer = answer or self._explain_problem(status, subject)
        if answer:
            reason = self.outdated()
            fields: ExplanationFields = {**common, "outdated": reason, "not_done": [], "events": [], **answer}
            return fields if reason is None else outdated.explanation(fields, reason)
        # No other subject is a number, so that is the number of an event.
        event = self._find_event(int(subject)) if subject.isdecimal() else None
        return None if event is None else {**common, "subject": str(event["seq"]), "event": event}

    def _explain_alert(self, status: DaemonStatus, alert: str) -> ExplanationFields:
        return problem_summary.explained_alert(status, alert, self._follower.shown(), self._follower.over)

    def _explain_problem(self, status: DaemonStatus, subject: str) -> ExplanationFields:
        """Explain the alert of a problem with this subject, such as a failed check; empty without one."""
        problems = (*self._follower.shown(), *self._follower.over)
        alert = next((problem.alert for problem in problems if problem.subject == subject), None)
        return {} if alert is None else self._explain_alert(status, alert)

    def _explain_parameter_or_term(self, status: DaemonStatus, name: str, *, is_explained: bool) -> ExplanationFields:
        """The part of an explanation that concerns a declared parameter or a term of QECS; empty if it is neither."""
        term = terms.find(name)
        if term is not None and status.record.is_of_program and not term.for_fleets:
            term = None
        # The terms of a QECS cluster explain its own four parameters.
        may_be_declared = status.record.is_of_program or (status.terms.tunable and name not in PARAMETER_BOUNDS)
        if may_be_declared and (parameter := explained_parameter(status, name)):
            return {"parameter": parameter}
        if term is None or is_explained:  # a server may have the name of a term
            return {}
        return explained_term(status, term, self.catalogue)

    def _explain_server(self, status: DaemonStatus, name: str) -> ExplanationFields:
        """The part of an explanation that concerns a server; empty if none has this name."""
        answer: ExplanationFields = servers.explained(status, name) or {}
        for cause in cause_texts.causes(status):
            if name not in cause["servers"] or name in status.decided.requests:
                continue
            if node := answer["node"]:
                node["to_do"] = f"{cause['text']}. {cause['to_do']}"
        address = None if status.view is None else status.view.servers.addresses.get(name)
        if address:
            answer["address"] = address
        recent = self._recent_requests(name) if answer.get("node") else None
        if recent:
            answer["recent_requests"] = recent_requests_fields(recent)
        return answer

    def _find_kpi(self, name: str) -> Kpi | None:
        for kpi in self.catalogue.values():
            if name in (kpi.name, *kpi.aliases):
                return kpi
        return None

    def _find_event(self, seq: int) -> EntryFields | None:
        """The event with this sequence number; None if the journal does not have it."""
        entries = self.journal(seq - 1, 1) if seq else ()
        # Old events are deleted at snapshots, so the next entry may be a later one.
        return entries[0] if entries and entries[0]["seq"] == seq else None

    def _recent_requests(self, node: str) -> RecentRequests | None:
        """The last requests to a server, which only a connected plant knows."""
        del node
        return None

    def journal(self, after: int, limit: int) -> Sequence[EntryFields]:
        """Up to `limit` events with a sequence number above `after`, oldest first."""
        calendar = self._record.calendar
        with closing(self._journal.reader()) as journal:
            return [daemon_status.entry(recorded, calendar) for recorded in islice(journal.entries(after + 1), limit)]

    def journal_end(self) -> int:
        """The sequence number of the latest event."""
        return self._status.tip[0]

    def personal_texts(self) -> PersonalTexts:
        """The names and reasons of operators, up to the latest event."""
        texts = self._personal_texts
        if texts.seq < self._journal.tip.seq and not self._status.undecided:
            with suppress(IaceError), closing(self._journal.reader()) as journal:
                texts.follow(journal)
        if texts.seq < self._journal.tip.seq:  # the status must also be available while the journal is not
            texts.learn(recorded.event for recorded in list(self._record.events))
            texts.learn_fields(self._status.durable.as_plain())
        return texts

    def service_of(self, subject: str) -> str:
        """The service of a server or group; "" if it has no name."""
        is_service = self._status.view is not None and subject in self._status.view.topology.services
        return subject if is_service else self._status.service_of(subject)

    def proposals(self) -> Sequence[ProposalFields]:
        """The improvement proposals with their status, the newest first."""
        return list(self._each_proposal())

    def _each_proposal(self, *only: str) -> Iterator[ProposalFields]:
        """The proposals, or `only` some; one at a time, since months of them together take tens of megabytes.

        If a file was changed or deleted, the proposal has only the fields from the journal, and is not `intact`.
        """
        status = self._status
        for record in reversed(status.durable.proposals.values()):
            if not only or record.id in only:
                content, damage = _read_proposal_file(record, self._directory / PROPOSALS)
                document: ProposalFields = (
                    json.loads(content)
                    if content
                    else _proposal_from_journal(record, damage, self.system, self._status.healing.notations)
                )
                if record.over and record.approved_by:
                    document["outcome"] = outcome(record, document.get("expectation", {}))
                yield {
                    **document,
                    "status": record.status,
                    "by": record.by,
                    "reason": record.reason,
                    "trial": record.trial,
                    "approved_by": record.approved_by,
                    "intact": damage is None,
                    "expires": time_of_day(status.calendar, document.get("expires_s")),
                    "written": time_of_day(status.calendar, document.get("written_s")),
                }

    def _objection(self, command: Command) -> str | None:
        """Why a proposal cannot be approved because of its file, which must not have changed since it was written."""
        if not isinstance(command, DecideProposal):
            return None
        record = self._status.durable.proposals.get(command.proposal)
        if record is None:
            return None
        _, damage = _read_proposal_file(record, self._directory / PROPOSALS)
        return damage

    def not_ready(self) -> Sequence[str]:
        """What prevents it from governing, or soon will; empty when ready."""
        reasons = list(daemon_status.not_ready(self._status))
        has_measured = self.telemetry.last is not None
        if has_measured and not reasons and (interruption := self._interruption()):
            reasons.append(interruption)
        if self._space.problem is not None:
            reasons.append("the disk of the data directory is nearly full")
        return reasons


@lru_cache(maxsize=1)
def _waits(settings: ProblemSettings) -> Waits:
    return Waits(**settings.model_dump())


def _is_notable(service: ServiceFields) -> bool:
    """Whether the state lists the service even if there are many."""
    return bool(service["problem"] or service["pause"] or service["deployment"])


def _count_services(all_services: Sequence[ServiceFields]) -> tuple[ServiceCountsFields, list[str]]:
    """Count the services without a problem by their status, and name the healthy ones."""
    quiet = [service for service in all_services if not service["problem"]]
    assessed = [service for service in quiet if not service["unseen"] and not service["unjudged"]]
    healthy = [service["service"] for service in assessed if service["is_healthy"]]
    counts: ServiceCountsFields = {
        "total": len(all_services),
        "healthy": len(healthy),
        "unconfirmed": len(assessed) - len(healthy),
        "unseen": sum(bool(service["unseen"]) for service in quiet),
        "unjudged": sum(bool(service["unjudged"]) for service in quiet),
    }
    return counts, healthy


def _is_about(event: Event, service: str, status: DaemonStatus) -> bool:
    """Whether an event concerns a service or one of its servers."""
    if event.service is not None:
        return status.decided.naming.full(event.service) == service
    return bool(event.subject) and status.service_of(event.subject) == service


def _proposal_to_do(proposal: ProposalFields) -> str:
    """The next step for an operator."""
    name = proposal["id"]
    if proposal["status"] == ProposalStatus.PROPOSED:
        approve = iace_command("proposals approve", name, "--reason", "TEXT")
        return f"Read it: {iace_command('proposals show', name)}. Then: {approve}, or reject"
    if proposal["status"] == ProposalStatus.APPROVED and proposal.get("carried_out_by") == MANUAL:
        return f"Carry it out: {iace_command('proposals show', name)}"
    if proposal["status"] == ProposalStatus.ROLLBACK_FAILED:
        return "Check the cluster's parameters, because the proposal's values may still apply"
    return "Nothing"


def _read_proposal_file(record: ProposalRecord, directory: Path) -> tuple[bytes, str | None]:
    """The bytes of a proposal's intact file, or why there are none. Submitted values need no file."""
    if record.direction == SUBMITTED:
        return b"", None
    try:
        content = (directory / f"{record.id}.json").read_bytes()
    except OSError:
        return b"", "its file is gone"
    is_same = hashlib.sha256(content).hexdigest() == record.sha256
    return (content, None) if is_same else (b"", "its file has been changed since it was written")


def _proposal_from_journal(
    record: ProposalRecord, damage: str | None, system: str, notations: Notations
) -> ProposalFields:
    """A proposal with only the facts in the journal, because it has no file or a changed one."""
    settings = record.settings or {}
    parameters = record.parameters or {}
    previous = record.previous or {}
    if damage is None:
        title = f"Try {changes(previous, parameters, system, notations)}"
        summary = f"Submitted by {record.approved_by}. IACE keeps the values if they help, or if the limits hold."
    else:
        title = damage[0].upper() + damage[1:]
        summary = f"{title}: these are the facts in the journal. It cannot be approved."
    if parameters:
        carried_out_by = TRIAL
    elif settings:
        carried_out_by = RELOAD
    else:
        carried_out_by = MANUAL
    return {
        "id": record.id,
        "kind": "unknown" if damage else "parameters",
        "title": title,
        "summary": summary,
        "carried_out_by": carried_out_by,
        "written_s": record.written_s,
        "expires_s": record.expires_s,
        "change": {
            "settings": {path: {"from": None, "to": value} for path, value in settings.items()},
            "parameters": {name: {"from": previous.get(name), "to": value} for name, value in parameters.items()},
        },
    }
