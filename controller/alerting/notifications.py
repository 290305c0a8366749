"""Notifies operators of problems without a Prometheus: in a chat, at any webhook, or by mail.

There is one message when a problem begins. Another one follows only if the situation changes, such as a bad server that
IACE can no longer isolate. The end has a message if the problem needed an operator, or if a program reads them.

`Notifier` runs in its own thread, so governing never waits for a message. It updates the notices of `notices.py`, also
if only Prometheus reads them, and sends what is new. The notices are stored with the journal. So a restart repeats
nothing, and messages that could not be sent are sent later.
"""

import json
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from email.message import EmailMessage
from itertools import chain
from tempfile import TemporaryFile
from typing import Self

from controller.alerting.alerts import Json, by_name
from controller.alerting.notices import DESCRIBED_MAX, LINE_MAX, Notice, Notices, Source
from controller.config.loader import secret
from controller.config.settings import NotifySettings
from controller.report.event_text import printable
from controller.system.endpoint import parse_webhook
from controller.system.http_client import NoAnswerError, Transport
from controller.system.processes import run_program
from metrics.errors import ConfigInvalidError
from metrics.export.snapshot import ProblemSample
from metrics.time_text import duration, iso_time

POLL_S = 3.0
CPU_SHARE_MAX = 0.03  # of one processor, for comparing the status
BURST, REFILL_S = 5, 60.0  # messages in quick succession, and the time after which one more may follow
RETRIES_S = (5.0, 15.0, 60.0, 300.0)
ENDS_APART_S = 15.0  # problems of one kind that end within this time share a message
_END = "ended"
_ANSWER_MAX = 200  # characters of an answer that are shown
_DISCORD_MAX = 2000  # characters of a message

_log = logging.getLogger(f"iace.{__name__}")

# Sends a single message. Names of servers and reasons of operators stay text: no chat may format them, or take them for
# a link or a mention.


@dataclass(frozen=True, slots=True)
class Message:
    """A message: its lines, and the same as JSON fields for programs."""

    lines: Sequence[str]
    fields: Json = field(default_factory=dict)

    @property
    def text(self) -> str:
        """The message as plain text."""
        return "\n".join(printable(line)[:LINE_MAX] for line in self.lines)


TEST = Message(("This is a test of IACE", "It reports here when servers are bad, and when they are healthy again"), {})


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of an attempt to send a message."""

    delivered: bool
    answer: str  # what the other side answered, without secrets


def _unformatted(text: str) -> str:
    """`text` as Markdown that shows it unchanged; an invisible space after @ and < prevents mentions."""
    return re.sub(r"([@<])", "\\1\u200b", re.sub(r"([\\`*_~|#>\[\]])", r"\\\1", text))


def _card(message: Message) -> Json:
    """An Adaptive Card. Unlike a TextBlock, a TextRun is never formatted."""
    lines = [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]} for line in message.text.split("\n")
    ]
    schema = "http://adaptivecards.io/schemas/adaptive-card.json"
    card = {"$schema": schema, "type": "AdaptiveCard", "version": "1.4", "body": lines}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "attachments": [attachment]}


def _slack(message: Message) -> Json:
    text = message.text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return {"text": text, "mrkdwn": False}


# For each format the URLs (host and path) that need it, and the body of a request.
FORMATS: Mapping[str, tuple[str, Callable[[Message], Json]]] = {
    "slack": (r"hooks\.slack(-gov)?\.com/.*", _slack),
    "discord": (
        r"([^/]+\.)?discord(app)?\.com/.*",
        lambda message: {"content": _unformatted(message.text)[:_DISCORD_MAX], "allowed_mentions": {"parse": []}},
    ),
    "teams": (r"[^/]+\.(office|logic\.azure|powerplatform)\.com/.*", _card),
    "mattermost": (r"[^/]+/(.+/)?hooks/[a-z0-9]{26}", lambda message: {"text": _unformatted(message.text)}),
    "json": (r".*", lambda message: {"text": message.text, **message.fields}),
}


def deliver(settings: NotifySettings, message: Message) -> Delivery:
    """Send a message, and say what the other side answered."""
    try:
        return _mail(settings, message) if settings.command else _post(settings, message)
    except ConfigInvalidError as error:
        return Delivery(delivered=False, answer="; ".join(error.problems))


def _url(settings: NotifySettings) -> str:
    return settings.url.get_secret_value() if settings.url else secret("notify.url_file", settings.url_file) or ""


def _format(settings: NotifySettings) -> str:
    server, route = parse_webhook(_url(settings))
    address = server.host + route.partition("?")[0]
    return settings.format or next(name for name, (pattern, _) in FORMATS.items() if re.fullmatch(pattern, address))


def _wants_every_end(settings: NotifySettings) -> bool:
    """Whether the end of each problem has a message; by default only for programs, which may have to close a ticket."""
    if settings.resolved is not None:
        return settings.resolved == "all"
    with suppress(ConfigInvalidError):  # the next delivery reports it
        return not settings.command and _format(settings) == "json"
    return True


def _post(settings: NotifySettings, message: Message) -> Delivery:
    server, route = parse_webhook(_url(settings))
    body = json.dumps(FORMATS[_format(settings)][1](message)).encode()
    try:
        with closing(Transport(server, server=server.host, address="notify.url")) as transport:
            answer = transport.request("POST", route, deadline_s=settings.timeout_s, body=body, repeatable=False)
    except NoAnswerError as error:  # its message has the whole URL
        return Delivery(delivered=False, answer=f"{server.host} did not answer: {error.cause}")
    text = answer.body.decode(errors="replace")
    for part in re.findall(r"[^/?&=]{6,}", route):  # an error page may repeat the URL
        text = text.replace(part, "…")
    text = f"{server.host} answered {answer.status}: {printable(text)[:_ANSWER_MAX]}".removesuffix(": ")
    return Delivery(answer.status // 100 == 2, text)  # noqa: PLR2004 - the statuses of success


def _mail(settings: NotifySettings, message: Message) -> Delivery:
    mail = EmailMessage()
    mail["Subject"] = f"IACE: {printable(message.lines[0])}"
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(f"{message.text}\n")
    program = settings.command[0]
    try:
        with TemporaryFile() as file:
            file.write(mail.as_bytes())
            file.seek(0)
            ended = run_program(settings.command, time.monotonic() + settings.timeout_s, source=file)
    except (OSError, ValueError) as error:
        reason = str(error) or f"it did not end within {duration(settings.timeout_s)}"
        return Delivery(delivered=False, answer=f"{program} failed: {reason}")
    output = printable(ended.errors or ended.output)[:_ANSWER_MAX]
    return Delivery(ended.code == 0, f"{program} ended with exit code {ended.code}: {output}".removesuffix(": "))


# Decides which messages are sent.


class Notifier:
    """Follows the problems, and sends messages about them, while it is entered.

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
        self._source, self._settings, self._store = source, settings, store
        self._stored, self.failure = stored or json.dumps({"failure": "", "notices": {}, "reports": []}), ""
        self._notices = Notices(source, {})
        with suppress(ValueError, TypeError, LookupError, AttributeError):  # another version may have stored it
            self._notices = Notices(source, json.loads(self._stored))
        self._latest_settings = settings()
        self._allowed, self._allowed_s = float(BURST), 0.0  # messages that may be sent now, and when that was counted
        self._attempts, self._next_attempt_s = 0, 0.0
        self._stopping = threading.Event()

    @property
    def reported(self) -> tuple[ProblemSample, ...]:
        """The problems for Prometheus; safe from any thread."""
        return tuple(report.sample for report in self._notices.reports)

    def __enter__(self) -> Self:
        threading.Thread(target=self._run, name="iace-notify", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()  # what was not sent yet is sent after the next start

    def _run(self) -> None:
        wait_s = POLL_S
        while not self._stopping.wait(wait_s):
            began_s = time.thread_time()
            try:
                self.update(time.time())
            except Exception as error:  # noqa: BLE001 - messages must not stop governing
                if repr(error) != self.failure:
                    _log.exception("messages about problems could not be prepared")
                self.failure = repr(error)
            wait_s = max(POLL_S, (time.thread_time() - began_s) / CPU_SHARE_MAX)  # longer with thousands of servers

    def update(self, now_s: float) -> None:
        """Compare the status at Unix time `now_s` with the messages so far, and send what is new."""
        settings = self._settings()
        if settings != self._latest_settings:  # they may have been corrected
            self._latest_settings, self.failure, self._attempts, self._next_attempt_s = settings, "", 0, 0.0
        state = self._source.state()
        if state["held_by"]:  # the other controller sends messages
            return
        self._notices.follow(state, now_s)
        if settings.is_configured and now_s >= self._next_attempt_s:
            self._send(settings, state, now_s)
        self._notices.by_key = {
            key: notice
            for key, notice in self._notices.by_key.items()
            if not notice.is_over(now_s) or (settings.is_configured and _needs_end(notice, settings, now_s))
        }
        notices = {key: asdict(notice) for key, notice in self._notices.by_key.items()}
        reports = [asdict(report) for report in self._notices.reports]
        content = json.dumps({"failure": self.failure, "notices": notices, "reports": reports})
        if content != self._stored and self._store(content):
            self._stored = content

    def _send(self, settings: NotifySettings, state: Json, now_s: float) -> None:
        """Send the messages that are due; if there are too many, the last one only counts the others."""
        self._allowed = min(BURST, self._allowed + (now_s - self._allowed_s) / REFILL_S)
        self._allowed_s = now_s
        due = self._due(settings, now_s)
        while due and self._allowed >= 1:
            is_last = self._allowed < 2 and len(due) > 1  # noqa: PLR2004 - the last message that is allowed now
            sent = due if is_last else due[:1]
            messages = [self._message(notices, state) for notices in sent[:DESCRIBED_MAX]]
            delivery = deliver(settings, _summary(messages, len(sent)) if is_last else messages[0])
            if not delivery.delivered:
                if delivery.answer != self.failure:
                    _log.warning("a message could not be delivered, and is sent again later: %s", delivery.answer)
                self.failure = delivery.answer
                self._next_attempt_s = now_s + RETRIES_S[min(self._attempts, len(RETRIES_S) - 1)]
                self._attempts += 1
                break
            self.failure, self._attempts, self._allowed = "", 0, self._allowed - 1
            for notice in chain.from_iterable(sent):
                notice.sent_alerts.append(notice.alert if notice.ended_s is None else _END)
            due = due[len(sent) :]

    def _due(self, settings: NotifySettings, now_s: float) -> list[list[Notice]]:
        """The problems that need a message now, those that share a message together."""

        def is_new(_key: str, notice: Notice) -> bool:
            return (
                not notice.is_covered_by(notice.sent_alerts)
                if notice.is_of_service
                else notice.alert not in notice.sent_alerts
            )

        notices, ended = self._notices.by_key, dict[tuple[str, ...], list[Notice]]()
        for notice in notices.values():
            if notice.is_over(now_s + ENDS_APART_S) and _needs_end(notice, settings, now_s):
                ended.setdefault(() if notice.is_of_service else (notice.service, notice.text), []).append(notice)
        over = [group for group in ended.values() if all(notice.is_over(now_s) for notice in group)]
        return [*([notices[key] for key in keys] for keys in self._notices.due(is_new, now_s)), *over]

    def _message(self, notices: Sequence[Notice], state: Json) -> Message:
        """Describe problems of the same kind, or their end."""
        first = notices[0]
        names = [name for notice in notices for name in (notice.servers if notice.text else [notice.subject])]
        *lines, to_do = self._notices.described(notices, state)
        fields = {
            "status": "resolved" if first.ended_s else "problem",
            "alert": first.alert,
            "severity": by_name()[first.alert].severity.value,
            "service": "" if first.is_of_controller else first.service,
            "servers": list(dict.fromkeys(names)),
            "since": iso_time(first.since_s),
            "until": None if first.ended_s is None else iso_time(first.ended_s),
            "dry_run": state["dry_run"],
        }
        return Message([*lines, f"To do: {to_do}"] if to_do else lines, fields)


def _needs_end(notice: Notice, settings: NotifySettings, now_s: float) -> bool:
    """Whether the end of a problem still needs a message; it always does if that about its beginning was lost."""
    if not notice.sent_alerts:
        return notice.has_lasted(now_s)
    return _END not in notice.sent_alerts and (notice.needed_operator or _wants_every_end(settings))


def _summary(messages: Sequence[Message], count: int) -> Message:
    """One message instead of too many."""
    more = [f"and {count - len(messages)} more"] if count > len(messages) else []
    lines = [f"{count} more problems have begun or ended:", *(message.lines[0] for message in messages), *more]
    return Message([*lines, "To do: See all of them with `iace status`"], {"status": "summary", "count": count})
