"""Decides which incidents need no message, because operators have been told the pattern that they repeat."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from controller.views.alerting.notices import Notice
from metrics.time_text import DAY_S, HOUR_S
from state.journal.incidents import RELAPSE_S
from state.journal.repetitions import WEEK_S, Occurrence, Pattern, Repetition
from state.problems.problem import SubjectKind
from state.problems.server_conditions import ISOLATED, OUT_LONG
from state.problems.service_conditions import BAD, REDUCED

REMINDER_S = {Pattern.LEAVING: DAY_S, Pattern.FREQUENT: DAY_S, Pattern.DAILY: WEEK_S, Pattern.WEEKLY: 4 * WEEK_S}
LONGER_TIMES, LONGER_BY_S = 1.5, 60.0  # an incident that outlasts the earlier ones by more is no mere repeat
FRESH_S = HOUR_S  # after its latest fault, in which a pattern is worth a message of its own
SAME_TIME_S = 10.0  # by which two processes may date a fault differently

_ROUTINE = (ISOLATED, REDUCED, BAD, OUT_LONG)  # neither critical, nor a decision that waits for a person


@dataclass(frozen=True, slots=True)
class Announcement:
    """A message about a pattern, with the latest fault of that pattern then; times are Unix times."""

    pattern: str
    server: str
    since_s: float
    sent_s: float


class Repeats:
    """The present patterns, and those of which operators know.

    Args:
        stored: the `announcements` of an earlier process.
    """

    def __init__(self, stored: Iterable[Announcement] = ()) -> None:
        self.announcements = [announcement for announcement in stored if announcement.pattern in REMINDER_S]
        self._by_service: dict[str, list[Repetition]] = {}
        self._side_effects: set[tuple[str, float]] = set()  # the server and the start of some patterns' latest faults

    def follow(self, repetitions: Iterable[Repetition], now_s: float) -> None:
        """Take the present patterns. One that was announced long ago counts as new again."""
        self._by_service = {}
        for repetition in repetitions:
            self._by_service.setdefault(repetition.service, []).append(repetition)
        self.announcements = [
            announcement
            for announcement in self.announcements
            if now_s - announcement.sent_s < REMINDER_S[Pattern(announcement.pattern)] - HOUR_S
        ]

    def note_sent(self, repetitions: Iterable[Repetition], now_s: float) -> None:
        """Note that a message has stated these patterns."""
        for repetition in repetitions:
            if not self.is_announced(repetition):
                latest = repetition.occurrences[-1]
                self.announcements.append(Announcement(repetition.pattern, latest.subject, latest.since_s, now_s))

    def is_expected(self, notice: Notice, now_s: float) -> bool:
        """Whether a server's problem so far only repeats a pattern that was announced."""
        if notice.sent_alerts or notice.condition.alert not in _ROUTINE:
            return False
        for repetition in filter(self.is_announced, self.patterns_of([notice], now_s)):
            fault = _fault_in(repetition, notice)
            earlier_s = (
                occurrence.length_s
                for occurrence in repetition.occurrences
                if occurrence is not fault and not occurrence.lasts
            )
            lasted_s = (notice.problem.gone_s or now_s) - (notice.since_s if fault is None else fault.since_s)
            if lasted_s <= LONGER_TIMES * max(earlier_s, default=0.0) + LONGER_BY_S:
                return True
        return False

    def is_announced(self, repetition: Repetition) -> bool:
        """Whether a recent message has stated this pattern."""
        return any(
            announcement.server == fault.subject and abs(announcement.since_s - fault.since_s) <= SAME_TIME_S
            for announcement in self.announcements
            if announcement.pattern == repetition.pattern
            for fault in repetition.occurrences
        )

    def patterns_of(self, notices: Sequence[Notice], now_s: float) -> list[Repetition]:
        """The patterns that these problems of servers belong to, or may belong to once their servers have left."""
        of_servers = [notice for notice in notices if notice.condition.kind is SubjectKind.SERVER]
        return [
            repetition
            for service in dict.fromkeys(notice.condition.service for notice in of_servers)
            for repetition in self._by_service.get(service, ())
            if any(_fault_in(repetition, notice) for notice in of_servers) or _may_strike_any_server(repetition, now_s)
        ]

    def unannounced(self, notices: Collection[Notice], now_s: float) -> list[Repetition]:
        """The new patterns that need a message of their own, beside these problems.

        A message about its latest server states a pattern too. Faults during another problem of their service may be
        its effect, as when a peer's requests overload a server.
        """
        subjects = {notice.condition.subject for notice in notices if not notice.is_repeat}
        due = []
        side_effects = set()
        for repetition in (repetition for repetitions in self._by_service.values() for repetition in repetitions):
            latest = repetition.occurrences[-1]
            if now_s - latest.until_s >= FRESH_S or self.is_announced(repetition):
                continue
            key = latest.subject, latest.since_s
            if not latest.has_left and (key in self._side_effects or _has_other_problem(repetition, notices)):
                side_effects.add(key)
            elif latest.has_left or latest.subject not in subjects:
                due.append(repetition)
        self._side_effects = side_effects
        return due


def _has_other_problem(repetition: Repetition, notices: Iterable[Notice]) -> bool:
    sent = (notice for notice in notices if notice.sent_alerts and notice.condition.service == repetition.service)
    return any(notice.condition.subject not in repetition.subjects for notice in sent)


def _fault_in(repetition: Repetition, notice: Notice) -> Occurrence | None:
    """The latest fault of a notice's server, if it is one of this pattern."""
    fault = next(
        (fault for fault in reversed(repetition.occurrences) if fault.subject == notice.condition.subject), None
    )
    is_current = fault is not None and (
        fault.lasts or fault.until_s >= (notice.problem.gone_s or notice.problem.changed_s) - RELAPSE_S
    )
    return fault if is_current else None


def _may_strike_any_server(repetition: Repetition, now_s: float) -> bool:
    """Whether it is a recent pattern of brief faults, which a fault joins only when it has ended."""
    is_brief = repetition.pattern in (Pattern.LEAVING, Pattern.FREQUENT) and len(repetition.subjects) > 1
    return is_brief and now_s - repetition.occurrences[-1].until_s < DAY_S
