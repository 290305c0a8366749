"""Notifies operators of problems without a Prometheus: in a chat, at a pager or any webhook, or by mail.

There is one message when a problem begins. Another one follows only if the situation changes, such as a bad server that
now harms users. An incident has one page, which later news only updates. The end has a message if the problem needed an
operator, or if a program reads them.
A fault that repeats in a pattern has one message for all its incidents; `repeats.py` decides which these are.

`Notifier` runs in its own thread, so governing never waits for a message. It reads the problems, updates their samples
for Prometheus, and sends what `notices.py` finds new through `delivery.py`. The notices are stored with the journal. So
a restart repeats nothing, and messages that could not be sent are sent later.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Protocol, Self

from controller.config.settings import NotifySettings
from controller.views.alerting.alerts import Severity, by_name
from controller.views.alerting.delivery import deliver, format_of, is_pager, obstacle, url_of
from controller.views.alerting.incident_keys import IncidentKeys
from controller.views.alerting.message_texts import Describer, beginning_lines, end_lines
from controller.views.alerting.messages import Delivery, Message, MessageFields
from controller.views.alerting.notices import DESCRIBED_MAX, Notice, Notices, Update
from controller.views.alerting.problem_samples import current_reports
from controller.views.alerting.repeats import REMINDER_S, Repeats
from controller.views.alerting.slow_times import SlowTimes
from controller.views.alerting.stored_notices import StoredNotices, read_notices
from metrics.errors import ConfigInvalidError
from metrics.export.snapshot import ProblemSample
from metrics.shell_text import iace_command
from metrics.time_text import duration, iso_time
from state.journal.repetitions import Repetition
from state.problems.problem import Condition, SubjectKind
from state.problems.tracker import Problems

POLL_S = 3.0
BURST = 5  # messages in quick succession
REFILL_S = 60.0  # after which one more may follow
RETRIES_S = (5.0, 15.0, 60.0, 300.0)
_MessageId = tuple[str, str, float]  # the key, alert and start of a problem

_log = logging.getLogger(f"iace.{__name__}")

# It has every field of a real message, so that a receiver that refuses one of them refuses the test too.
TEST = Message(
    ("This is a test of IACE", "It reports here when servers are bad, and when they are healthy again"),
    {
        "status": "problem",
        "alert": "IaceTest",
        "severity": Severity.INFO.value,
        "service": "",
        "servers": [],
        "since": iso_time(time.time()),
        "until": None,
        "dry_run": False,
    },
    opens={"IaceTest": Severity.INFO.value},
)


class Source(Describer, Protocol):
    """The daemon."""

    @property
    def problems(self) -> Problems:
        """Its problems."""

    @property
    def is_dry_run(self) -> bool:
        """Whether it changes nothing."""

    @property
    def is_standby(self) -> bool:
        """Whether another controller governs the same system, and sends the messages."""

    def journal_problems(self) -> None:
        """Journal and log the changes of the problems so far."""

    def repetitions(self) -> Sequence[Repetition]:
        """The patterns in which faults have repeated in the last weeks."""


class Notifier:
    """Sends messages about the problems, while it is entered.

    Args:
        source: the daemon.
        settings: returns the current settings.
        stored: what an earlier process has stored; None for nothing.
        store: stores a text for the next process, and returns whether it could.

    Attributes:
        failure: why messages cannot be delivered at present; "" if they can.
    """

    def __init__(
        self, source: Source, settings: Callable[[], NotifySettings], stored: str | None, store: Callable[[str], bool]
    ) -> None:
        self._source = source
        self._settings = settings
        self._store = store
        self._stored = stored or StoredNotices().text()
        self.failure = ""
        earlier = read_notices(stored)
        source.problems.resume((notice.problem for notice in earlier.notices), earlier.ends, earlier.harms)
        self._notices = Notices(earlier.notices)
        self._slow_times = SlowTimes()
        self._reports = earlier.reports
        self._repeats = Repeats(earlier.patterns)
        self._keys = IncidentKeys(earlier.incidents)
        self._destination: tuple[NotifySettings, str] | None = None  # the settings and the URL of the latest update
        self._refused: dict[_MessageId, str] = {}  # with the answers; these are not sent there again
        self._failures = Counter[_MessageId]()
        self._allowed = float(BURST)  # messages that may be sent now
        self._allowed_s = 0.0  # when that was counted
        self._attempts = 0  # failed ones in a row
        self._next_attempt_s = 0.0
        self._stopping = threading.Event()

    @property
    def reported(self) -> tuple[ProblemSample, ...]:
        """The problems for Prometheus; safe from any thread."""
        return tuple(report.sample for report in self._reports)

    def __enter__(self) -> Self:
        threading.Thread(target=self._run, name="iace-notify", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()  # what was not sent yet is sent after the next start

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            try:
                self.update(time.time())
            except Exception as error:  # noqa: BLE001 - messages must not stop governing
                if repr(error) != self.failure:
                    _log.exception("messages about problems could not be prepared")
                self.failure = repr(error)

    def update(self, now_s: float) -> None:
        """Compare the problems at Unix time `now_s` with the messages so far, and send what is new."""
        settings = self._settings()
        self._note_destination(settings)
        source = self._source
        if source.is_standby:
            return
        problems = source.problems.by_key
        self._notices.follow(problems, now_s)
        self._slow_times.follow(problems, self._notices.by_key, now_s)
        self._reports = current_reports(
            self._reports, problems, partial(beginning_lines, source, anonymous=True), now_s
        )
        notices = self._notices.by_key.values()
        if settings.is_configured:
            self._repeats.follow(source.repetitions(), now_s)
            for notice in notices:
                if notice.problem.is_present:
                    notice.is_repeat = settings.repeats == "once" and self._repeats.is_expected(notice, now_s)
            due = self._due(settings, now_s)
            if now_s >= self._next_attempt_s:
                self._send(settings, due, now_s)
                self._send_update(settings, now_s)
                self._send_pattern(settings, now_s)
            self._notices.note_harms(source.problems.harms)
        ended = [notice for notice in notices if notice.ended_s is not None]
        if settings.is_configured:  # an end that could not be sent yet is kept for the next attempt
            ended = [notice for notice in ended if not _needs_end(notice, settings)]
        self._notices.forget(ended)
        self._keys.keep_only(_possible_incidents(notices))
        source.journal_problems()
        self._save()

    def _save(self) -> None:
        ends = dict(self._source.problems.ends)
        notices = list(self._notices.by_key.values())
        patterns = self._repeats.announcements
        harms = dict(self._source.problems.harms)
        content = StoredNotices(self.failure, self._reports, ends, patterns, self._keys.tokens, notices, harms).text()
        if content != self._stored and self._store(content):
            self._stored = content

    def _note_destination(self, settings: NotifySettings) -> None:
        """Check a new destination before a problem needs it, and send there what the previous one has refused."""
        url = ""
        with suppress(ConfigInvalidError):  # `obstacle` reports it
            url = url_of(settings)
        if (settings, url) != self._destination:
            self._destination = (settings, url)
            self._attempts = 0
            self._next_attempt_s = 0.0
            self._refused = {}
            self.failure = obstacle(settings)
            if self.failure:
                _log.warning("messages about problems cannot be delivered: %s", self.failure)

    def _send(self, settings: NotifySettings, due: list[list[Notice]], now_s: float) -> None:
        """Send the messages that are due; if there are too many, the last one only counts the others."""
        self._allowed = min(BURST, self._allowed + (now_s - self._allowed_s) / REFILL_S)
        self._allowed_s = now_s
        began_s = time.monotonic()
        current = set(map(_id, self._notices.by_key.values()))
        self._refused = {key: answer for key, answer in self._refused.items() if key in current}
        self._failures = Counter({key: count for key, count in self._failures.items() if key in current})
        # A message that keeps failing lets the others go first.
        due = sorted(due, key=lambda notices: self._failures[_id(notices[0])])
        may_summarise = True
        for _ in range(BURST):
            if not due or self._allowed < 1:
                break
            has_one_left = self._allowed < 2  # noqa: PLR2004 - a message takes one
            is_summary = may_summarise and has_one_left and len(due) > 1
            groups = due if is_summary else due[:1]
            due = due[len(groups) :]
            notices = list(chain.from_iterable(groups))
            messages = [self._message(group) for group in groups[:DESCRIBED_MAX]]
            if is_summary:
                patterns = []
                in_force = self._source.describe(notices[0].condition, has_ended=True).in_force
                message = _summary(messages, len(groups), in_force)
            else:
                patterns = self._repeats.patterns_of(notices, now_s)[:DESCRIBED_MAX]
                message = self._with_patterns(messages[0], patterns, settings)
            message = self._with_further_ends(message, notices)
            if is_pager(settings):
                message = self._keys.with_keys(self._with_incidents(message, notices))
                self._save()  # if IACE stops while the pager answers, the next process must send the same keys
            delivery = deliver(settings, message)
            if delivery.delivered:
                self._note_delivery()
                self._note_sent(notices, message, now_s)
                self._repeats.note_sent(patterns, now_s)
            elif delivery.is_final and is_summary:  # each problem may be accepted by itself
                due = groups
                may_summarise = False
            elif delivery.is_final:
                self._give_up(notices, message, delivery)
            else:
                # A receiver that names a pause counts it from its answer, which may have taken seconds.
                taken_s = time.monotonic() - began_s if delivery.retry_after_s else 0.0
                self._retry_later(notices, delivery, now_s + taken_s)
                break

    def _send_pattern(self, settings: NotifySettings, now_s: float) -> None:
        """Send a new pattern that no other message states. A pager has no place for it, since it would never end."""
        if settings.repeats == "all" or not self._has_one_to_spare(now_s):
            return
        repetition = next(iter(self._repeats.unannounced(self._notices.by_key.values(), now_s)), None)
        if repetition is None or is_pager(settings):
            return
        message = _about_pattern(repetition, dry_run=self._source.is_dry_run)
        if self._send_aside(settings, message, now_s):
            self._repeats.note_sent([repetition], now_s)

    def _send_update(self, settings: NotifySettings, now_s: float) -> None:
        """Send the news for the page that has waited longest. A pager adds it to that incident, and wakes nobody."""
        update = min(self._notices.updates(now_s), key=lambda update: update.page.sent_s, default=None)
        if update is None or not self._has_one_to_spare(now_s):
            return
        message = self._about_update(update)
        if is_pager(settings):
            incident = _incident(update.notice.condition, update.page.alert)
            message = self._keys.with_keys(replace(message, opens={incident: Severity.CRITICAL.value}))
        if self._send_aside(settings, message, now_s):
            update.note_sent(now_s)

    def _has_one_to_spare(self, now_s: float) -> bool:
        return self._allowed >= 2 and now_s >= self._next_attempt_s  # noqa: PLR2004 - the last one is kept for a problem

    def _send_aside(self, settings: NotifySettings, message: Message, now_s: float) -> bool:
        """Send a message that neither begins nor ends a problem; returns False if it must be sent again."""
        delivery = deliver(settings, message)
        if delivery.delivered:
            self._note_delivery()
        elif delivery.is_final:
            self._give_up((), message, delivery)
        else:
            self._retry_later((), delivery, now_s)
        return delivery.delivered or delivery.is_final

    def _about_update(self, update: Update) -> Message:
        """Describe news under the alert and the service of their page."""
        described = self._message(update.news)
        headline, *body = described.lines
        fields: MessageFields = {
            **self._fields([update.notice], update.page.alert),
            "status": "update",
            "severity": Severity.INFO.value,
            "servers": described.fields["servers"],
            "until": None,
        }
        return Message([f"Update: {headline}", *body], fields)

    def _note_delivery(self) -> None:
        # While a problem whose message was refused lasts, the status keeps saying so.
        self.failure = next(iter(self._refused.values()), "")
        self._attempts = 0
        self._allowed -= 1

    def _give_up(self, notices: Sequence[Notice], message: Message, delivery: Delivery) -> None:
        _log.warning("the message %r was refused, and is not sent again: %s", message.subject, delivery.answer)
        self.failure = delivery.answer
        self._refused |= {_id(notice): delivery.answer for notice in notices if notice.ended_s is None}
        self._notices.forget(notice for notice in notices if notice.ended_s is not None)

    def _retry_later(self, notices: Sequence[Notice], delivery: Delivery, now_s: float) -> None:
        if delivery.answer != self.failure:
            _log.warning("a message could not be delivered, and is sent again later: %s", delivery.answer)
        self.failure = delivery.answer
        self._failures.update(map(_id, notices))
        self._next_attempt_s = now_s + max(delivery.retry_after_s, RETRIES_S[min(self._attempts, len(RETRIES_S) - 1)])
        self._attempts += 1

    def _with_patterns(self, message: Message, patterns: Sequence[Repetition], settings: NotifySettings) -> Message:
        """Add the patterns of a message's problems below its headline; to a message about an end only new ones."""
        new = [repetition for repetition in patterns if not self._repeats.is_announced(repetition)]
        stated = new if message.fields["status"] == "resolved" else patterns
        if not stated:
            return message
        headline, *body = message.lines
        lines = [f"It repeats: {repetition.text}" for repetition in stated]
        if new and settings.repeats == "once":
            lines.append(_silence_text(new[0]))
        fields: MessageFields = {**message.fields, "pattern": stated[0].pattern}
        return replace(message, lines=[headline, *lines, *body], fields=fields)

    def _with_incidents(self, message: Message, notices: Sequence[Notice]) -> Message:
        """Add what a message means for a pager. Problems with the same alert and service share an incident."""
        ended = [notice for notice in notices if notice.ended_s is not None]
        open_conditions = [notice.condition for notice in notices if notice.ended_s is None]
        opens = {
            _incident(condition, condition.alert): by_name()[condition.alert].severity.value
            for condition in open_conditions
        }
        done = {notice.condition.key for notice in ended}
        remaining_notices = [notice for key, notice in self._notices.by_key.items() if key not in done]
        return replace(message, opens=opens, closes=sorted(_possible_incidents(ended) - _incidents(remaining_notices)))

    def _with_further_ends(self, message: Message, notices: Sequence[Notice]) -> Message:
        """Add an end for each other alert and service with which a program has been told of these problems."""
        ended = [notice for notice in notices if notice.ended_s is not None]
        ends = {}
        for notice in reversed(ended):
            for alert in notice.named_alerts:
                ends[alert, notice.condition.service] = self._fields([notice], alert)
        ends.pop((message.fields.get("alert", ""), message.fields.get("service", "")), None)
        return replace(message, further_ends=list(ends.values()))

    def _due(self, settings: NotifySettings, now_s: float) -> list[list[Notice]]:
        """The problems that need a message now, those that share a message together."""
        waits = self._source.problems.waits
        may_wait = waits.end_wait_max_s > waits.end_wait_s
        beginnings = self._notices.beginnings(lambda notice: _id(notice) not in self._refused, now_s)
        ends = self._notices.ends(lambda notice: _needs_end(notice, settings), now_s, may_wait=may_wait)
        # The warning that remains of a page follows its end, so that "Resolved" is not the last word.
        return sorted(beginnings + ends, key=lambda notices: not notices[0].is_only_page)

    def _message(self, notices: Sequence[Notice]) -> Message:
        """Describe problems of the same kind, or their end. That has the alert of the first message."""
        first = notices[0]
        if first.ended_s is not None:
            alert = next(iter(first.sent_alerts), first.problem.opened_as or first.condition.alert)
            return Message(end_lines(self._source, notices, self._slow_times), self._fields(notices, alert))
        *lines, to_do = beginning_lines(self._source, [notice.condition for notice in notices])
        return Message([*lines, f"To do: {to_do}"] if to_do else lines, self._fields(notices, first.condition.alert))

    def _fields(self, notices: Sequence[Notice], alert: str) -> MessageFields:
        first = notices[0]
        servers = []
        for notice in notices:
            if notice.condition.kind is SubjectKind.SERVER:
                servers.append(notice.condition.subject)
            elif notice.condition.kind.is_measured:
                servers += notice.condition.servers
        return {
            "status": "problem" if first.ended_s is None else "resolved",
            "alert": alert,
            "severity": by_name()[alert].severity.value,
            "service": first.condition.service,
            "servers": list(dict.fromkeys(servers)),
            "since": iso_time(first.since_s),
            "until": None if first.ended_s is None else iso_time(first.ended_s),
            "dry_run": self._source.is_dry_run,
        }

    def _note_sent(self, notices: Sequence[Notice], message: Message, now_s: float) -> None:
        open_notices = [notice for notice in notices if notice.ended_s is None]
        for notice in open_notices:
            notice.note_sent(now_s)
        if message.fields["status"] == "problem":
            open_notices[0].named_alerts.append(open_notices[0].condition.alert)
        self._notices.forget(notice for notice in notices if notice.ended_s is not None)


def _id(notice: Notice) -> _MessageId:
    return notice.condition.key, notice.condition.alert, notice.since_s


def _incident(condition: Condition, alert: str) -> str:
    return f"{alert} {condition.service if condition.kind.is_exported else condition.subject}"


def _incidents(notices: Iterable[Notice]) -> set[str]:
    """The incidents that messages about these problems have opened."""
    incidents = set[str]()
    for notice in notices:
        incidents.update(_incident(notice.condition, alert) for alert in notice.sent_alerts)
    return incidents


def _possible_incidents(notices: Collection[Notice]) -> set[str]:
    """The incidents that may be open for these problems, since a message without an answer may have arrived too."""
    return _incidents(notices) | {_incident(notice.condition, notice.condition.alert) for notice in notices}


def _wants_every_end(settings: NotifySettings) -> bool:
    """Whether the end of each problem has a message; by default only where it may have to close a ticket."""
    if settings.resolved is not None:
        return settings.resolved == "all"
    with suppress(ConfigInvalidError):  # the next delivery reports it
        return not settings.command and (format_of(settings) == "json" or is_pager(settings))
    return True


def _needs_end(notice: Notice, settings: NotifySettings) -> bool:
    """Whether the end of a problem needs a message; it always does if that about its beginning was lost."""
    if not notice.sent_alerts:
        return notice.was_due and not notice.is_repeat
    return notice.needed_operator or _wants_every_end(settings)


def _about_pattern(repetition: Repetition, *, dry_run: bool) -> Message:
    service = repetition.service
    fields: MessageFields = {
        "status": "pattern",
        "pattern": repetition.pattern,
        "severity": Severity.WARNING.value,
        "service": service,
        "servers": repetition.subjects[-DESCRIBED_MAX:],
        "since": iso_time(repetition.occurrences[0].since_s),
        "until": None,
        "dry_run": dry_run,
    }
    headline = f"{service}: {repetition.text}" if service else repetition.text
    command = iace_command("report", service) if service else "iace report"
    return Message(
        [headline, _silence_text(repetition), f"To do: Remove the cause. Each time is in: {command}"], fields
    )


def _silence_text(repetition: Repetition) -> str:
    pause = duration(REMINDER_S[repetition.pattern])
    return f"IACE reports this again in {pause} if it goes on, or sooner if an incident lasts longer or is more urgent"


def _summary(messages: Sequence[Message], count: int, in_force: str = "") -> Message:
    """One message instead of too many; `in_force` is the line on an open trial, or empty."""
    more = [f"and {count - len(messages)} more"] if count > len(messages) else []
    lines = [f"{count} more problems have begun or ended:", *(message.lines[0] for message in messages), *more]
    lines += filter(None, [in_force])
    severities = (
        Severity(message.fields["severity"]) for message in messages if message.fields["status"] != "resolved"
    )
    severity = min(severities, key=list(Severity).index, default=Severity.INFO)
    fields: MessageFields = {"status": "summary", "count": count, "severity": severity.value}
    return Message([*lines, "To do: See all of them with `iace status`"], fields)
