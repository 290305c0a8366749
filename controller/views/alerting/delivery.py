"""Sends a message where `[notify]` says: through Apprise, to a webhook, or to a mail program.

Names of servers and reasons of operators stay text: no chat may format them, or take them for a link or a mention.
The URL is a secret, so no answer contains a part of it.
"""

import json
import re
import sys
import time
import uuid
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import asdict, replace
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

from controller.config.secrets import secret
from controller.config.settings import NotifySettings
from controller.runtime.endpoint import Webhook, is_service_url, webhook_of
from controller.runtime.http_client import NoAnswerError, Transport
from controller.runtime.processes import run_program
from controller.views.alerting import apprise_process, mail_program
from controller.views.alerting.apprise_process import Outcome, Reply, Request
from controller.views.alerting.messages import Delivery, Message, is_refusal, retry_after_s
from controller.views.report.event_text import printable
from metrics.errors import ConfigInvalidError

_ANSWER_MAX = 200  # characters of an answer that are shown
_SECRET_MIN = 6  # shorter parts of a URL, such as "hooks", are no secrets
_START_S = 30.0  # for loading Apprise on a busy machine
_TEXT_MAX = 6000  # characters; a variable of the environment holds 128 KiB
_SMTP_PERMANENT = 500  # and higher codes
TEST_OPEN_S = 3.0  # a pager processes requests after it has answered them, so an early end could overtake the start

# The pagers at which each problem has its own incident, with the severity of a test: the lowest that always opens one.
_PAGERS: Mapping[str, str] = {
    "pagerduty://": "info",
    "opsgenie://": "info",
    "jira://": "info",
    "splunk://": "critical",
    "victorops://": "critical",
}
# These have incidents too, but get plain messages.
_OTHER_PAGERS = re.compile(r"(firehydrant|goalerts?|ilert|incidentio|opsimates?|pagertree|signl4|spike|squadcast)://")

# The format of a webhook by its host and path; the first match counts.
_RECOGNISED: Mapping[str, str] = {
    "slack": r"hooks\.slack(-gov)?\.com/.*",
    "discord": r"([^/]+\.)?discord(app)?\.com/.*",
    # The hosts of Workflows differ in each of Microsoft's clouds, but the path does not.
    "teams": r"[^/]+\.(office\.com|office365\.us|logic\.azure\.\w+|powerplatform\.com)/.*"
    r"|.*/workflows/[^/]+/triggers/[^/]+/paths/invoke/?",
    "google_chat": r"[^/]+/v1/spaces/[^/]+/messages/?",
    "mattermost": r"[^/]+/(.+/)?hooks/[a-z0-9]{26}",
    "ntfy": r"ntfy\.sh/.+",
    "json": r".*",
}
# Apprise writes these formats. The URLs only select its service; the request goes to the webhook.
_BY_APPRISE: Mapping[str, str] = {
    "discord": "discord://0/token",
    "google_chat": "gchat://space/key/token",
    "mattermost": "mmost://localhost/token",
}


def _card(message: Message) -> Mapping[str, object]:
    """An Adaptive Card. Apprise uses a TextBlock, which formats names; a TextRun is never formatted."""
    lines = [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]} for line in message.text.split("\n")
    ]
    schema = "http://adaptivecards.io/schemas/adaptive-card.json"
    card = {"$schema": schema, "type": "AdaptiveCard", "version": "1.4", "body": lines}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "attachments": [attachment]}


def _slack(message: Message) -> Mapping[str, object]:
    """Apprise sends only an attachment, but workflows and other chats with Slack's format read the field `text`."""
    text = message.text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return {"text": text, "mrkdwn": False}


# The body of a request in the formats that Apprise does not write alike.
FORMATS: Mapping[str, Callable[[Message], Mapping[str, object]]] = {
    "slack": _slack,
    "teams": _card,
    "json": lambda message: {"text": message.text, **message.fields},
}


def deliver(settings: NotifySettings, message: Message) -> Delivery:
    """Send a message, and say what the other side answered."""
    if settings.command:
        return mail_program.send(settings.command, message, settings.timeout_s)
    try:
        url = url_of(settings)
        form = format_of(settings)
        if form == "json":
            return _post_with_ends(message, url, settings.timeout_s)
        if form in FORMATS:
            return _post(webhook_of(url), FORMATS[form](message), url, settings.timeout_s)
        return _through_apprise(_with_message(_request(settings), message), url)
    except ConfigInvalidError as error:
        return Delivery(delivered=False, answer="; ".join(error.problems))


def _post_with_ends(message: Message, url: str, timeout_s: float) -> Delivery:
    """Post a message to a program, and then its further ends, so that each alert that it has got is resolved."""
    for fields in (message.fields, *message.further_ends):
        delivery = _post(webhook_of(url), FORMATS["json"](replace(message, fields=fields)), url, timeout_s)
        if not delivery.delivered:
            break
    return delivery


def deliver_test(settings: NotifySettings, message: Message) -> Delivery:
    """Send a test. At a pager it opens a new incident, and closes it again."""
    if not is_pager(settings):
        return deliver(settings, message)
    key = uuid.uuid4().hex
    opening = deliver(settings, replace(message, opens={key: _PAGERS[format_of(settings)]}))
    if not opening.delivered:
        return opening
    time.sleep(TEST_OPEN_S)
    closing = deliver(settings, replace(message, opens={}, closes=[key]))
    if not closing.delivered:
        return replace(closing, answer=f"The test's incident is open, but IACE cannot close it: {closing.answer}")
    return opening


def is_pager(settings: NotifySettings) -> bool:
    """Whether IACE opens and closes incidents at the receiver."""
    with suppress(ConfigInvalidError):  # the next delivery reports it
        return not settings.command and format_of(settings) in _PAGERS
    return False


def check_url(settings: NotifySettings) -> None:
    """Raise `ConfigInvalidError` if `notify.url` is neither a webhook nor valid for Apprise; nothing is sent."""
    url = settings.url.get_secret_value() if settings.url else ""
    if is_service_url(url):
        with suppress(OSError, ValueError):  # says nothing about the URL
            _run(_request(settings), url)


def obstacle(settings: NotifySettings) -> str:
    """Why this process can deliver no message, as far as that is known without sending one; else ""."""
    if settings.command or not settings.is_configured:
        return mail_program.obstacle(settings.command)
    try:
        url = url_of(settings)
        if format_of(settings) not in FORMATS:
            with suppress(OSError, ValueError):  # the first message reports it
                _run(_request(settings), url)
    except ConfigInvalidError as error:
        return "; ".join(error.problems)
    return ""


def caveat(settings: NotifySettings) -> str:
    """Why a successful test does not prove that messages arrive; "" if it does."""
    if settings.command:
        return mail_program.caveat(settings.command)
    if format_of(settings) in ("teams", "workflow://", "workflows://"):
        return "Teams answers before its workflow runs: check that the message is in the channel"
    if is_pager(settings):
        return "The test has opened an incident and closed it. A pager answers before it acts: check that it shows both"
    if _OTHER_PAGERS.fullmatch(format_of(settings)):
        return "IACE cannot match an end to the incidents at this pager: close them yourself, or use Alertmanager"
    return ""


def url_of(settings: NotifySettings) -> str:
    """The URL; raises `ConfigInvalidError` if its file cannot be read."""
    return settings.url.get_secret_value() if settings.url else secret("notify.url_file", settings.url_file) or ""


def format_of(settings: NotifySettings) -> str:
    """The format of a webhook, or the start of another URL, such as "mailto://"; may raise `ConfigInvalidError`."""
    url = url_of(settings)
    if is_service_url(url):
        return f"{url.partition('://')[0].lower()}://"
    webhook = webhook_of(url)
    address = webhook.server.host + webhook.route.partition("?")[0]
    return settings.format or next(name for name, pattern in _RECOGNISED.items() if re.fullmatch(pattern, address))


def _post(webhook: Webhook, body: Mapping[str, object], url: str, timeout_s: float) -> Delivery:
    host, content = webhook.server.host, json.dumps(body).encode()
    try:
        with closing(Transport(webhook.server, server=host, address="notify.url")) as transport:
            answer = transport.request(
                "POST", webhook.route, deadline_s=timeout_s, body=content, repeatable=False, headers=webhook.headers
            )
    except NoAnswerError as error:  # its message has the whole URL
        return Delivery(delivered=False, answer=f"{host} did not answer: {error.cause}")
    reply = Reply(answer.status, answer.body.decode(errors="replace"), answer.headers.get("retry-after", ""))
    return _delivery(Outcome(host, _is_success(reply), replies=[reply]), url)


def _request(settings: NotifySettings) -> Request:
    """Where Apprise sends messages."""
    url = url_of(settings)
    if is_service_url(url) or (form := format_of(settings)) not in _BY_APPRISE:
        return Request(url, settings.timeout_s)
    webhook = webhook_of(url)
    return Request(_BY_APPRISE[form], settings.timeout_s, webhook.url, dict(webhook.headers))


def _with_message(request: Request, message: Message) -> Request:
    is_resolved = message.fields.get("status") == "resolved"
    severity = "resolved" if is_resolved else message.fields.get("severity", "info")
    text = message.text if len(message.text) <= _TEXT_MAX else message.text[:_TEXT_MAX].rpartition("\n")[0]
    incidents: dict[str, Any] = {"opens": dict(message.opens), "closes": list(message.closes)}
    return Request(**asdict(replace(request, subject=message.subject, text=text, severity=severity)) | incidents)


def _through_apprise(request: Request, url: str) -> Delivery:
    try:
        outcome = _run(request, url)
    except (OSError, ValueError) as error:
        return Delivery(delivered=False, answer=f"Apprise could not be run: {error or 'it took too long'}")
    if request.webhook:  # any 2xx is a success, as for other webhooks
        outcome.service = webhook_of(url).server.host
        outcome.delivered = bool(outcome.replies) and all(map(_is_success, outcome.replies))
    return _delivery(outcome, url)


def _run(request: Request, url: str) -> Outcome:
    """Run Apprise. Raises `ConfigInvalidError` if it refuses the URL, `OSError` or `ValueError` if it cannot run."""
    command = (sys.executable, "-P", "-m", apprise_process.__name__)
    variables = {apprise_process.VARIABLE: json.dumps(asdict(request))}
    ended = run_program(command, time.monotonic() + _START_S + request.timeout_s, variables)
    if ended.code:
        raise ValueError(f"it ended with exit code {ended.code}")
    fields = json.loads(ended.output.splitlines()[-1])
    outcome = Outcome(**fields | {"replies": [Reply(**reply) for reply in fields["replies"]]})
    if not outcome.service:
        expected = "it must begin with http:// or https://, or be an Apprise URL (docs/monitoring.md), which says"
        raise ConfigInvalidError("notify.url", [f"{expected}: {_without_secrets(outcome.error, url) or 'not valid'}"])
    return outcome


def _delivery(outcome: Outcome, url: str) -> Delivery:
    """What the replies mean for the message."""
    failures = [reply for reply in outcome.replies if not _is_success(reply)]
    replies = outcome.replies[-1:] if outcome.delivered else failures[:1]
    if replies:
        answer = f"{outcome.service} answered {replies[0].status}: {_without_secrets(replies[0].text, url)}"
    elif outcome.delivered:
        answer = f"{outcome.service} has accepted the message"
    else:
        answer = f"{outcome.service} did not get the message: {_without_secrets(outcome.error, url)}"
    # If some recipients have the message and the others do not exist, sending it again would only repeat it.
    is_partial = len(failures) < len(outcome.replies) and all(map(_is_permanent, failures))
    is_final = not outcome.delivered and bool(failures) and (is_partial or all(map(_refuses_message, failures)))
    wait_s = max((retry_after_s(reply.retry_after, time.time()) for reply in failures), default=0.0)
    return Delivery(outcome.delivered, answer.removesuffix(": "), is_final, wait_s)


def _is_success(reply: Reply) -> bool:
    return HTTPStatus.OK <= reply.status < HTTPStatus.MULTIPLE_CHOICES  # the same in SMTP


def _is_permanent(reply: Reply) -> bool:
    if reply.smtp_command:
        return reply.status >= _SMTP_PERMANENT
    return is_refusal(reply.status) or reply.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)


def _refuses_message(reply: Reply) -> bool:
    return reply.smtp_command == "data" and _is_permanent(reply) if reply.smtp_command else is_refusal(reply.status)


def _without_secrets(text: str, url: str) -> str:
    """The beginning of an answer, without the parts of the URL that an error page may repeat."""
    address = url.partition("://")[2]
    secrets = re.findall(r"(?:^[^/@:]*:|[?&](?:pass|password|token|key)=)([^@&/]+)(?=@|&|$)", address)
    if not is_service_url(url):  # its host is no secret
        webhook = webhook_of(url)
        secrets, address = [*secrets, *(value.split()[-1] for value in webhook.headers.values())], webhook.route
    parts = re.findall(r"[^/?&=]+", address) + re.findall(r"[^/?&=:@,]+", address)
    secrets += [part for part in parts if len(part) >= _SECRET_MIN]
    for part in sorted({*secrets, *map(unquote, secrets)}, key=len, reverse=True):
        text = re.sub(re.escape(part), "…", text, flags=re.IGNORECASE)
    return printable(text)[:_ANSWER_MAX]
