"""Defines the note `notifications`, with which the next process continues the problems and their messages."""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace

from controller.views.alerting.alerts import Severity, by_name
from controller.views.alerting.notices import Notice, Page, roughly
from controller.views.alerting.problem_samples import Report
from controller.views.alerting.repeats import Announcement
from metrics.stored_notes import read_note
from state.journal.incidents import RELAPSE_S
from state.problems.cause_conditions import HELD_BACK
from state.problems.controller_conditions import LEDGER_DAMAGED, LEDGER_INCIDENT
from state.problems.harm import Harm
from state.problems.problem import Condition, Problem, ProblemStage, SubjectKind
from state.problems.tracker import RELAPSES_MAX

NOTIFY_NOTE = "notifications"
STORED_VERSION = 5
SUM_STEP_S = 5.0


@dataclass(frozen=True, slots=True)
class _Common:
    """What all formats have. `incidents` has the tokens of `IncidentKeys`; format 1 has none."""

    failure: str = ""
    reports: list[Report] = field(default_factory=list)
    ends: dict[str, float] = field(default_factory=dict)
    patterns: list[Announcement] = field(default_factory=list)
    incidents: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StoredNotices(_Common):
    """The problems that were opened, with what was sent about them."""

    notices: list[Notice] = field(default_factory=list)
    harms: dict[str, Harm] = field(default_factory=dict)

    def text(self) -> str:
        """Return the note. It leaves out what each tick brings anew, and rounds sums, so that it rarely changes."""
        notices = [_lasting(notice) for notice in self.notices if notice.problem.opened_as or notice.sent_alerts]
        harms = {name: _rounded(harm) for name, harm in self.harms.items()}
        return json.dumps({"version": STORED_VERSION, **asdict(replace(self, notices=notices, harms=harms))})


def read_notices(text: str | None) -> StoredNotices:
    """Return the note of an earlier process, without alerts that no longer exist; an empty one if it is discarded."""
    loss = "messages about open problems may be repeated, and ends may be missed"
    formats: dict[int, type[_Common]] = {1: _Former, 2: _Former} | dict.fromkeys((3, 4, STORED_VERSION), StoredNotices)
    stored = read_note(NOTIFY_NOTE, text, formats, loss)
    if isinstance(stored, _Former):
        stored = _upgraded(stored)
    if not isinstance(stored, StoredNotices):
        return StoredNotices()
    valid_notices = [notice for notice in stored.notices if _alerts_of(notice) <= by_name().keys()]
    return replace(stored, notices=[_with_ledger_incident(_with_page(notice)) for notice in valid_notices])


def _alerts_of(notice: Notice) -> set[str]:
    return {notice.condition.alert, *notice.problem.alerts, *notice.sent_alerts, *notice.shared_alerts}


def _lasting(notice: Notice) -> Notice:
    condition = replace(notice.condition, figures={}, since_s=None, news=())
    problem = replace(notice.problem, condition=condition, conditions=(), is_present=False)
    page = notice.page and replace(notice.page, failed=roughly(notice.page.failed), slow_s=roughly(notice.page.slow_s))
    return replace(notice, problem=problem, page=page)


def _rounded(harm: Harm) -> Harm:
    sum_s = harm.sum_s - harm.sum_s % SUM_STEP_S
    return replace(harm, sum_s=sum_s, failed=roughly(harm.failed), slow_s=roughly(harm.slow_s))


def _with_page(notice: Notice) -> Notice:
    """A notice of the formats up to 3, with the page that it has had."""
    alert = next((alert for alert in notice.sent_alerts if by_name()[alert].severity is Severity.CRITICAL), None)
    if alert is None or notice.page is not None:
        return notice
    page = Page(alert, notice.problem.changed_s, list(notice.condition.incidents), sorted(notice.news))
    return replace(notice, page=page, problem=replace(notice.problem, has_paged=True))


def _with_ledger_incident(notice: Notice) -> Notice:
    """A notice of the formats up to 4, where the page about a ledger has neither an incident nor its findings."""
    page = notice.page
    if page is None or page.alert != LEDGER_DAMAGED or page.incidents:
        return notice
    return replace(notice, page=replace(page, incidents=[LEDGER_INCIDENT], news=[]))


@dataclass(frozen=True, slots=True)
class _FormerNotice:
    """A problem and its messages in the formats 1 and 2. Only that of a server has no `text`."""

    alert: str
    subject: str
    service: str
    since_s: float
    changed_s: float
    text: str = ""
    sent_alerts: tuple[str, ...] = ()
    ended_s: float | None = None
    is_reported: bool = False
    servers: tuple[str, ...] = ()
    ended_after_s: float = 0.0
    is_repeat: bool = False
    suspects: tuple[str, ...] = ()
    suspected_s: float | None = None
    shared_alerts: tuple[str, ...] = ()
    pause_s: float = 0.0


@dataclass(frozen=True, slots=True)
class _Former(_Common):
    notices: dict[str, _FormerNotice] = field(default_factory=dict)


def _upgraded(former: _Former) -> StoredNotices:
    valid_notices = {key: notice for key, notice in former.notices.items() if notice.alert in by_name()}
    conditions = {key: _former_condition(key, notice) for key, notice in valid_notices.items()}
    notices = []
    for key, notice in valid_notices.items():
        reported = [report.sample.alert for report in former.reports if key in report.keys]
        if (notice.sent_alerts or notice.is_reported) and "ended" not in notice.sent_alerts:
            notices.append(_former_notice(notice, conditions[key], reported))
    new_keys = {key: condition.key for key, condition in conditions.items()}
    reports = [
        Report(report.sample, [new_keys[key] for key in report.keys if key in new_keys]) for report in former.reports
    ]
    # The key of a service has stayed, and a server's was its name.
    ends = {
        key if key.startswith(SubjectKind.SERVICE.key("")) else SubjectKind.SERVER.key(key): gone_s
        for key, gone_s in former.ends.items()
        if key not in former.notices
    }
    return StoredNotices(former.failure, reports, ends, former.patterns, former.incidents, notices)


def _former_condition(key: str, former: _FormerNotice) -> Condition:
    kind = by_name()[former.alert].subject
    topic = ""
    if not former.text:
        kind = SubjectKind.SERVER
    elif key == SubjectKind.SERVICE.key(former.subject):
        kind = SubjectKind.SERVICE
    elif kind is SubjectKind.CAUSE:
        topic = key.partition(" ")[0] + (HELD_BACK if key.endswith(HELD_BACK) else "")
    elif kind is not SubjectKind.KPI:
        topic = former.alert
    service = former.service if kind.is_measured else ""
    return Condition(kind, former.subject, former.alert, service, topic=topic, servers=former.servers)


def _former_notice(former: _FormerNotice, condition: Condition, reported: Iterable[str]) -> Notice:
    sent = list(former.sent_alerts)
    alerts = tuple(reported) or tuple(sent[-1:])
    relapses = round(former.ended_after_s // RELAPSE_S) if condition.kind is SubjectKind.SERVER else 0
    problem = Problem(
        condition,
        former.since_s,
        former.changed_s,
        ProblemStage.OPEN if former.ended_s is None else ProblemStage.RECOVERING,
        has_lasted=former.alert in (*alerts, *sent),
        alerts=alerts,
        opened_s=former.since_s,
        opened_as=next(iter((*sent, *alerts)), former.alert),
        needed_operator=any(by_name()[alert].urgency for alert in alerts if alert in by_name()),
        gone_s=former.ended_s,
        relapses=min(relapses, RELAPSES_MAX),
        longest_pause_s=former.pause_s,
    )
    return Notice(
        problem,
        former.since_s,
        sent,
        sent.copy(),
        is_repeat=former.is_repeat,
        suspects=list(former.suspects),
        suspected_s=former.suspected_s,
        shared_alerts=list(former.shared_alerts),
    )
