"""Keeps what operators have been sent about each problem, and says which messages are due.

`state/problems/` decides when a problem begins and ends. A `Notice` only joins problems that operators see as one:
while a bad server gets requests, the problems of its service share that server's messages, and its end.

An incident has one page. Until its end is sent, whatever else is critical in that incident only updates the page. So
that end waits for no other problem. If its own goes on as a warning, a notice is split off for the end of the page.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from controller.views.alerting.alerts import Severity, by_name
from metrics.time_text import HOUR_S
from state.problems.harm import Harm
from state.problems.problem import Condition, Problem, ProblemStage, SubjectKind, is_covered
from state.problems.server_conditions import ISOLATED, OUT_LONG, OUT_LONG_S
from state.problems.service_conditions import CONTAINED, REDUCED

AFTER_EFFECT_S = 120.0  # for which a service may still look bad after a bad server has stopped getting requests
SUSPECTED_STEP_S = 10.0  # each change of a notice is written to the disk, so that time is rounded
SHARED_S = 2 * OUT_LONG_S  # for which a server's incident and the problem of its service share their messages
ENDS_APART_S = 15.0  # problems of one kind that end within this time share a message
DESCRIBED_MAX = 5  # servers or services that are described in a message; the others are only counted
UPDATE_AFTER_S = 60.0  # a page. The time doubles with each update, up to an hour
NEWS_MAX = 1000  # entries that a page remembers
_MESSAGES_BEFORE_END = 2  # after which a further drain or lower weight is no news


@dataclass(slots=True)
class Page:
    """A critical message whose end has not been sent; all times are Unix times."""

    alert: str
    sent_s: float  # its latest message
    incidents: list[str]
    news: list[str]  # what its messages have told; if that is unknown, `Notices` takes what is wrong at present
    updates: int = 0
    since_s: float = 0.0  # when its harm began, if that was later than its problem
    failed: float = 0.0  # as in `Harm`, of all its services
    slow_s: float = 0.0

    def may_be_updated(self, now_s: float) -> bool:
        """Whether its latest message is long enough ago."""
        return now_s - self.sent_s >= min(UPDATE_AFTER_S * (1 << min(self.updates, 10)), HOUR_S)


@dataclass(slots=True)
class Notice:
    """The messages about a problem; all times are Unix times."""

    problem: Problem  # the latest one of its subject
    since_s: float  # the beginning of the first one
    sent_alerts: list[str] = field(default_factory=list)  # the alerts of which a message was sent
    named_alerts: list[str] = field(default_factory=list)  # those whose message had its service in the field `service`
    was_due: bool = False  # whether a message was due, so that its end is sent even if that one was lost
    is_repeat: bool = False  # whether it needs no message so far, since it only repeats a pattern; see `repeats.py`
    suspects: list[str] = field(default_factory=list)  # of a service's problem: the bad servers that had requests in it
    suspected_s: float | None = None  # when that was last so
    shared_alerts: list[str] = field(default_factory=list)  # sent about its suspects, or about the service of a suspect
    is_back: bool = False  # whether a service's problem has returned without its suspects, and before its end was sent
    page: Page | None = None  # its latest one
    is_only_page: bool = False  # whether it is the ended page of a problem that goes on

    @property
    def condition(self) -> Condition:
        """The latest condition of its problem."""
        return self.problem.condition

    @property
    def ended_s(self) -> float | None:
        """When its problem has gone; None unless that has ended."""
        return self.problem.gone_s if self.problem.stage is ProblemStage.ENDED else None

    @property
    def news(self) -> set[str]:
        """What a page for its condition tells."""
        return set(self.condition.news or (self.condition.key,))

    @property
    def needed_operator(self) -> bool:
        """Whether a message has asked an operator to act now, or has said that a server waits for one."""
        return any(by_name()[alert].urgency for alert in self.sent_alerts)

    def note_sent(self, now_s: float) -> None:
        """Note that a message about its condition has been delivered."""
        condition = self.condition
        self.sent_alerts.append(condition.alert)
        self.is_back = False
        if condition.is_critical(by_name()):
            self.page = Page(condition.alert, now_s, list(condition.incidents), sorted(self.news), since_s=now_s)

    def split_off_page(self, page: Page, now_s: float) -> Notice:
        """Return a notice for the end of its page, and keep only the warnings. So the next harm pages again."""
        critical = {alert for alert in self.sent_alerts if by_name()[alert].severity is Severity.CRITICAL}
        condition = replace(self.condition, alert=page.alert, topic=f"{self.condition.topic} (page)")
        gone_s = self.problem.calm_s or now_s
        problem = replace(self.problem, condition=condition, stage=ProblemStage.ENDED, is_present=False, gone_s=gone_s)
        ended = Notice(
            problem,
            min(max(self.since_s, page.since_s), gone_s),
            sent_alerts=[alert for alert in self.sent_alerts if alert in critical],
            named_alerts=[alert for alert in self.named_alerts if alert in critical],
            page=page,
            is_only_page=True,
        )
        self.sent_alerts = [alert for alert in self.sent_alerts if alert not in critical]
        self.named_alerts = [alert for alert in self.named_alerts if alert not in critical]
        self.was_due = False
        self.page = None
        return ended

    def is_news(self, now_s: float) -> bool:
        """Whether its alert needs a message. A further step in a server's incident does only if it is more urgent."""
        condition = self.condition
        earlier_alerts = [*self.sent_alerts, *self.shared_alerts]
        if self.is_back:
            return True
        # `Notices` knows whether its incident has a page.
        if self.page is not None and condition.is_critical(by_name()) and condition.incidents:
            return True
        if condition.is_critical(by_name()):
            earlier_alerts = self.sent_alerts
        # A mere warning about a KPI is only logged.
        if condition.kind is SubjectKind.KPI and by_name()[condition.alert].severity is not Severity.CRITICAL:
            return False
        # While users are fine, a limit that keeps a known bad server in service is no reason to write again.
        if not condition.harms_users or condition.alert == CONTAINED:
            return not earlier_alerts
        # After a page about their service, operators want to hear that IACE has drained the bad server.
        if condition.alert in (ISOLATED, REDUCED) and len(self.shared_alerts) < _MESSAGES_BEFORE_END:
            earlier_alerts = self.sent_alerts
        # A reminder comes later if operators have had several messages.
        reminder_after_s = OUT_LONG_S * len(set(earlier_alerts) - {OUT_LONG})
        if "lasted_s" in condition.figures and now_s - self.since_s < reminder_after_s:
            return False
        return not is_covered(condition.alert, earlier_alerts, by_name())


class Update(NamedTuple):
    """A page with its notice, and the problems of its incident that have news."""

    notice: Notice
    page: Page
    news: list[Notice]

    def note_sent(self, now_s: float) -> None:
        """Note that it has been delivered, or refused for good."""
        self.page.sent_s = now_s
        self.page.updates += 1
        self.page.news = [*self.page.news, *sorted({entry for notice in self.news for entry in notice.news})][
            -NEWS_MAX:
        ]


class Notices:
    """The notices of the problems that may need a message.

    Attributes:
        by_key: each by the key of its problem.
    """

    def __init__(self, stored: Iterable[Notice] = ()) -> None:
        self.by_key = {notice.condition.key: notice for notice in stored}

    def follow(self, problems: Mapping[str, Problem], now_s: float) -> None:
        """Take in the present problems."""
        current = {key: problem for key, problem in problems.items() if problem.is_present or problem.opened_as}
        returned = {key for key, notice in self.by_key.items() if key in current and notice.ended_s is not None}
        for key, notice in self.by_key.items():
            if key not in current:
                gone_s = notice.problem.gone_s or now_s
                notice.problem = replace(notice.problem, stage=ProblemStage.ENDED, is_present=False, gone_s=gone_s)
        for key, problem in current.items():
            self.by_key.setdefault(key, Notice(problem, problem.since_s)).problem = problem
        for key in current:
            notice = self.by_key[key]
            if notice.page is not None and not notice.page.news and notice.problem.is_present:
                notice.page.news = sorted(notice.news)
            if notice.page is not None and not notice.problem.is_critical(by_name()):
                ended = notice.split_off_page(notice.page, now_s)
                self.by_key[ended.condition.key] = ended
        of_services = [notice for notice in self.by_key.values() if notice.condition.is_about_requests(by_name())]
        serving = _bad_servers_with_requests(current.values()) if of_services else {}
        for notice in of_services:
            self._join(notice, serving[notice.condition.service], now_s, has_returned=notice.condition.key in returned)

    def note_harms(self, harms: Mapping[str, Harm]) -> None:
        """Let each page have the harm of its services so far, which may have begun before its problem."""
        for notice in self.by_key.values():
            page = notice.page
            if page is None or notice.ended_s is not None:
                continue
            own = [harm for name, harm in harms.items() if SubjectKind.SERVICE.key(name) in page.incidents]
            notice.since_s = min([notice.since_s, *(harm.since_s for harm in own)])
            page.since_s = min([page.since_s, *(harm.since_s for harm in own)])
            page.failed = max(page.failed, sum(harm.failed for harm in own))
            page.slow_s = max([page.slow_s, *(harm.slow_s for harm in own)])

    def _join(self, notice: Notice, serving: list[str], now_s: float, *, has_returned: bool) -> None:
        """Let the problem of a service share the messages of the bad servers that get its requests."""
        is_present = notice.problem.is_present
        if serving and (is_present or notice.suspects):
            notice.suspected_s = now_s - now_s % SUSPECTED_STEP_S
        if serving and is_present:
            notice.suspects = list(dict.fromkeys([*serving, *notice.suspects]))[:DESCRIBED_MAX]
        is_explained = notice.suspected_s is not None and now_s - notice.suspected_s < AFTER_EFFECT_S
        if has_returned:
            notice.is_back = bool(notice.sent_alerts) and not is_explained
        suspects = self._suspects_of(notice)
        if is_present:
            notice.shared_alerts = []
            for suspect in suspects:
                if is_explained and now_s - suspect.since_s < SHARED_S:
                    notice.shared_alerts += suspect.sent_alerts
        for suspect in suspects:
            suspect.shared_alerts = list(notice.sent_alerts)

    def _suspects_of(self, notice: Notice) -> list[Notice]:
        return [self.by_key[key] for key in map(SubjectKind.SERVER.key, notice.suspects) if key in self.by_key]

    def beginnings(self, is_wanted: Callable[[Notice], bool], now_s: float) -> list[list[Notice]]:
        """Return the problems that are news; those that share a message are together."""
        pages = self._pages()
        due = {
            key: notice
            for key, notice in sorted(self.by_key.items())
            if notice.problem.is_due(by_name(), now_s) and not notice.is_repeat and notice.is_news(now_s)
            if _page_for(notice, pages) is None
        }
        groups = defaultdict[object, list[Notice]](list)
        for notice in due.values():
            if notice.condition.is_critical(by_name()) and notice.problem.joins in due:
                continue
            notice.was_due = True
            if is_wanted(notice):
                groups[notice.condition.group(by_name())].append(notice)
        return list(groups.values())

    def updates(self, now_s: float) -> list[Update]:
        """Return the pages whose incident has a new wave, a new cause, or a bad server that has had to return."""
        pages = self._pages()
        by_page = defaultdict[str, list[Notice]](list)
        for _, notice in sorted(self.by_key.items()):
            is_current = notice.problem.is_present and notice.problem.has_lasted
            if is_current and (paged := _page_for(notice, pages)) is not None and paged.ended_s is None:
                by_page[paged.condition.key].append(notice)
        updates = []
        for key, critical in by_page.items():
            page = self.by_key[key].page
            assert page is not None  # noqa: S101 - `_pages` has no others
            # While a whole service fails, its servers take turns at being the worst.
            of_services = [notice for notice in critical if notice.condition.kind is SubjectKind.SERVICE]
            news = [notice for notice in of_services or critical if not notice.news.issubset(page.news)]
            if news and page.may_be_updated(now_s):
                updates.append(
                    Update(self.by_key[key], page, [notice for notice in news if _are_alike(notice, news[0])])
                )
        return updates

    def _pages(self) -> dict[str, Notice]:
        """The notices with the page of each incident."""
        return {
            incident: notice
            for notice in self.by_key.values()
            if notice.page is not None
            for incident in notice.page.incidents
        }

    def ends(self, is_wanted: Callable[[Notice], bool], now_s: float, *, may_wait: bool) -> list[list[Notice]]:
        """Return the problems whose end is due; those that share a message are together.

        If an end `may_wait`, that of a service's warning waits for the incidents of its suspects, and theirs for a
        page that is about to end.
        """
        ending = []
        suspects = set[str]()
        awaited = {
            SubjectKind.SERVER.key(server)
            for notice in self.by_key.values()
            if may_wait and notice.page and notice.problem.gone_s is not None and not _ends_soon(notice, now_s)
            for server in notice.suspects
        }
        for key, notice in self.by_key.items():
            is_due = _ends_soon(notice, now_s) and is_wanted(notice) and key not in awaited
            if is_due and not (may_wait and self._waits_for_suspects(notice, now_s)):
                ending.append(notice)
                suspects.update(map(SubjectKind.SERVER.key, notice.suspects))
        groups = defaultdict[object, list[Notice]](list)
        # The first one gives a message its alert and its service.
        ending.sort(key=lambda notice: (notice.condition.kind is not SubjectKind.SERVICE, not notice.named_alerts))
        for notice in ending:
            condition = notice.condition
            if condition.kind is SubjectKind.SERVICE or condition.key in suspects:
                groups[SubjectKind.SERVICE].append(notice)
            elif condition.kind is SubjectKind.SERVER:
                groups[condition.kind, condition.service].append(notice)
            else:
                groups[condition.key].append(notice)
        # A group waits for its last member, which ends within seconds.
        return [group for group in groups.values() if all(notice.ended_s is not None for notice in group)]

    def _waits_for_suspects(self, notice: Notice, now_s: float) -> bool:
        is_recent = now_s - (notice.problem.gone_s or now_s) < SHARED_S
        is_open = not all(_ends_soon(suspect, now_s) for suspect in self._suspects_of(notice))
        return notice.page is None and bool(notice.sent_alerts) and is_recent and is_open

    def forget(self, notices: Iterable[Notice]) -> None:
        """Forget notices whose end was sent, or needs no message."""
        for notice in list(notices):
            del self.by_key[notice.condition.key]


def roughly(amount: float) -> float:
    """Return an amount of harm with two significant digits, which is all that its measurement gives."""
    return float(round(float(f"{amount:.2g}")))


def _page_for(notice: Notice, pages: Mapping[str, Notice]) -> Notice | None:
    """The notice whose page stands for a critical condition; None unless each of its incidents has one."""
    incidents = notice.condition.incidents
    is_covered_by_pages = notice.condition.is_critical(by_name()) and all(incident in pages for incident in incidents)
    return pages[incidents[0]] if incidents and is_covered_by_pages else None


def _are_alike(notice: Notice, other: Notice) -> bool:
    """Whether one message can describe both."""
    if not notice.condition.kind.is_measured and not other.condition.kind.is_measured:
        return True
    return notice.condition.group(by_name()) == other.condition.group(by_name())


def _ends_soon(notice: Notice, now_s: float) -> bool:
    ends_s = notice.problem.ends_s
    return notice.ended_s is not None or (ends_s is not None and ends_s <= now_s + ENDS_APART_S)


def _bad_servers_with_requests(problems: Iterable[Problem]) -> Mapping[str, list[str]]:
    """By service, the servers that are in service, and that are bad or may still be."""
    by_service = defaultdict[str, list[str]](list)
    for problem in sorted(problems, key=lambda problem: problem.condition.subject):
        is_out = any(condition.alert == ISOLATED for condition in problem.conditions)
        if problem.condition.kind is SubjectKind.SERVER and problem.gone_s is None and not is_out:
            by_service[problem.condition.service].append(problem.condition.subject)
    return by_service
