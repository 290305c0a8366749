"""Sends one message through Apprise, as a process of its own.

So the daemon never loads Apprise, a service that hangs cannot outlast the time limit, and Apprise's log, which may
contain secrets, reaches no log of IACE. Apprise only reports whether it succeeded. This process therefore also records
what the servers answer, by wrapping the HTTP and SMTP clients that Apprise uses.

It reads a `Request` from the environment, and prints an `Outcome`; both are JSON.
"""

import hashlib
import json
import logging
import os
import re
import signal
import smtplib
import socket
import ssl
import sys
from dataclasses import asdict, dataclass, field, replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NoReturn, cast
from urllib.parse import parse_qs, quote, urlsplit

from controller.runtime.endpoint import proxy_for
from metrics.tls_trust import trust_context, trusted_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from apprise import NotifyBase

VARIABLE = "IACE_APPRISE_REQUEST"  # other users can read the arguments of a process, but not its environment
_ANSWER_MAX = 4000  # characters
_KINDS = {"critical": "failure", "warning": "warning", "info": "info", "resolved": "success"}  # in Apprise's terms
# Apprise's names of the services that show text as it is and mention nobody, so that names need no change.
_LITERAL = ("NotifyEmail", "NotifyNtfy", "NotifyPagerDuty", "NotifyJSON", "NotifyXML", "NotifyForm")
_MARKDOWN = ("NotifyMattermost", "NotifyDiscord")  # they format a text that Apprise sends as plain
_PRIORITIES = {"critical": 1, "warning": 3, "info": 5}  # at Opsgenie and Jira
_SPLUNK_MAX = 20_480  # characters that it takes; Apprise assumes 400
_BLOCK = "```\n{}\n```"
_SHORT_MESSAGE_MAX = 500  # a service with a lower limit, such as SMS, gets the beginning of a text


@dataclass(frozen=True, slots=True)
class Request:
    """What to send, and where.

    Attributes:
        url: the service, in Apprise's notation.
        timeout_s: total time for sending.
        webhook, headers: where the request goes instead of the address that Apprise knows, and with which credentials.
        subject, text: the message; without a text, the URL is only checked.
        severity: that of an alert, or "resolved".
        opens, closes: as in a `Message`.
    """

    url: str
    timeout_s: float
    webhook: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    subject: str = ""
    text: str = ""
    severity: str = "info"
    opens: dict[str, str] = field(default_factory=dict)
    closes: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer of an HTTP or SMTP server; its text may contain secrets."""

    status: int
    text: str
    retry_after: str = ""
    smtp_command: str = ""  # "mail", "rcpt" or "data"; "" for HTTP


@dataclass(slots=True)
class Outcome:
    """What has happened.

    Attributes:
        service: the name of the service; "" if the URL is not valid.
        delivered: whether Apprise has succeeded.
        error: the first reason why it has not; it may contain secrets.
        replies: those to the message, and any other that reports a failure.
    """

    service: str = ""
    delivered: bool = False
    error: str = ""
    replies: list[Reply] = field(default_factory=list)


class _Ended(BaseException):
    """Ends the attempt; Apprise catches ordinary exceptions."""


class _Errors(logging.Handler):
    """Keeps the cause of Apprise's first warning."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(logging.WARNING)
        self._outcome = outcome

    def emit(self, record: logging.LogRecord) -> None:
        """Prefer the exception that Apprise is handling, which says more than its warning."""
        error = sys.exception()
        self._outcome.error = self._outcome.error or (_root_cause(error) if error else record.getMessage())


def main() -> None:
    """Carry out the request."""
    request, outcome = Request(**json.loads(os.environ.pop(VARIABLE))), Outcome()
    logging.getLogger("apprise").addHandler(_Errors(outcome))
    ssl.create_default_context = lambda *_, **__: trust_context()  # Apprise takes no context for mail, IRC or XMPP
    try:
        service = _service(request.url)
        if service is not None:
            outcome.service, outcome.error = str(service.service_name), ""
        if service is not None and request.text:
            _record_http(request, outcome)
            _record_smtp(outcome)
            _limit_time(service, request.timeout_s)
            pager = _PAGERS.get(type(service).__name__)
            outcome.delivered = pager(service, request) if pager else _send(service, request)
    except (Exception, _Ended) as error:  # noqa: BLE001 - each service has its own errors
        outcome.error = str(error) or type(error).__name__
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    sys.stdout.write(f"\n{json.dumps(asdict(outcome))}\n")


def _service(url: str) -> NotifyBase | None:
    from apprise import Apprise, AppriseAsset  # noqa: PLC0415 - the daemon imports this module for its classes

    # Without these masks, messages have pictures from Apprise's web site. A redirect could turn a POST into a GET.
    pictures = {"image_url_mask": "", "image_url_logo": "", "image_path_mask": False}
    names = {"app_id": "IACE", "app_desc": "IACE", "app_url": ""}
    settings: dict[str, Any] = {**pictures, **names, "http_redirects": False, "interpret_emojis": False}
    service: Any = Apprise.instantiate(url, asset=AppriseAsset(**settings), suppress_exceptions=False)
    if service is not None and _is(service, "NotifyMQTT"):  # it would take the system's file despite SSL_CERT_FILE
        service.ca_certs = trusted_file()
    return cast("NotifyBase | None", service)


def _is(service: NotifyBase, *names: str) -> bool:
    return any(base.__name__ in names for base in type(service).__mro__)


def _limit_time(service: NotifyBase, timeout_s: float) -> None:
    def end(*_: object) -> NoReturn:
        raise _Ended(f"there was no answer within {timeout_s:g} s")

    service.socket_connect_timeout = service.socket_read_timeout = 2 * timeout_s
    if service.request_rate_per_sec > 1:  # the seconds between two requests, despite its name
        service.request_rate_per_sec = 1.0
    signal.signal(signal.SIGALRM, end)
    signal.setitimer(signal.ITIMER_REAL, timeout_s)


def _send(service: NotifyBase, request: Request) -> bool:
    """Send the text so that names in it neither format it, nor mention anybody."""
    subject, text = request.subject if service.title_maxlen > 0 else "", request.text
    if _is(service, *_MARKDOWN):
        subject, text = "", re.sub(r"([\\`*_~|#>\[\]])", r"\\\1", text)
    if not _is(service, *_LITERAL):  # an invisible space prevents mentions
        subject, text = (re.sub(r"([@<])", "\\1\u200b", part) for part in (subject, text))
    kind = _KINDS[request.severity]
    if _is(service, "NotifyGoogleChat"):  # only a code block shows names as they are; Apprise would add backslashes
        text = _shortened(text.replace("``", "`\u200b`\u200b"), service.body_maxlen - len(_BLOCK.format("")))
        return bool(service.notify(body=_BLOCK.format(text), notify_type=kind))
    text = _shortened(text, service.body_maxlen)
    return bool(service.notify(title=subject, body=text, notify_type=kind, body_format="text", overflow="truncate"))


def _incidents(request: Request, prefix: str) -> Iterator[tuple[str, Request]]:
    """Yield the pager's id of each incident, and the request with its severity. No end can hold up a new incident.

    Args:
        request: the message.
        prefix: of the ids, if the URL names one.
    """
    ends = {key: "resolved" for key in request.closes if key not in request.opens}
    for key, severity in {**request.opens, **ends}.items():
        incident_id = f"{prefix or 'iace'}-{hashlib.sha256(key.encode(errors='replace')).hexdigest()[:32]}"
        yield incident_id, replace(request, severity=severity)


def _page_at_pagerduty(service: Any, request: Request) -> bool:  # noqa: ANN401 - Apprise's class
    service.request_rate_per_sec = 0
    service.source = "IACE" if service.source == "Apprise" else service.source
    service.details = {"host": socket.gethostname(), **service.details, "description": request.text}
    for incident_id, event in _incidents(request, service.dedup):
        service.dedup = incident_id
        service.action = "resolve" if event.severity == "resolved" else "trigger"
        if not service.notify(body=_shortened(event.text, service.body_maxlen), notify_type=_KINDS[event.severity]):
            return False
    return True


def _page_at_opsgenie(service: Any, request: Request) -> bool:  # noqa: ANN401 - Apprise's class, or that for Jira
    service.request_rate_per_sec = 0
    service.action = "new"
    service.details = {"host": socket.gethostname(), **service.details}
    # With a request for each responder, all but the first would be dropped as duplicates of its alias.
    service.batch_size = service.default_batch_size
    has_priority = "priority" in parse_qs(urlsplit(request.url).query)
    for incident_id, event in _incidents(request, service.alias):
        service.alias = incident_id
        if not has_priority:  # Apprise would send P3 for an outage and for a routine drain alike
            service.priority = _PRIORITIES.get(event.severity)
        if not (_close_alert if event.severity == "resolved" else _send)(service, event):
            return False
    return True


def _close_alert(service: Any, request: Request) -> bool:  # noqa: ANN401 - as above
    """Close the alert with the service's alias. Apprise closes only those that its own store remembers."""
    import requests  # noqa: PLC0415 - as for Apprise
    from apprise.plugins.jira import JIRA_API_LOOKUP  # noqa: PLC0415 - as above
    from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP  # noqa: PLC0415 - as above

    alerts_url = (JIRA_API_LOOKUP if _is(service, "NotifyJira") else OPSGENIE_API_LOOKUP)[service.region_name]
    try:
        response = requests.post(
            f"{alerts_url}/{quote(service.alias, safe='')}/close?identifierType=alias",
            json={"source": service.app_desc, "note": request.text},
            headers={"Authorization": f"GenieKey {service.apikey}", "User-Agent": service.app_id},
            verify=service.verify_certificate,
            timeout=service.request_timeout,
            allow_redirects=False,
        )
    except requests.RequestException as error:
        raise _Ended(_root_cause(error)) from None
    return response.status_code in (HTTPStatus.OK, HTTPStatus.ACCEPTED)


def _page_at_splunk(service: Any, request: Request) -> bool:  # noqa: ANN401 - Apprise's class
    service.request_rate_per_sec = 0
    service.body_maxlen = _SPLUNK_MAX
    opening_action = service.action
    for incident_id, event in _incidents(request, service.entity_id):
        service.entity_id = incident_id
        service.action = "recovery" if event.severity == "resolved" else opening_action
        if not _send(service, event):
            return False
    return True


# What opens and closes the incidents of a message, by the name of Apprise's class.
_PAGERS = {
    "NotifyPagerDuty": _page_at_pagerduty,
    "NotifyOpsgenie": _page_at_opsgenie,
    "NotifyJira": _page_at_opsgenie,
    "NotifySplunk": _page_at_splunk,
}


def _shortened(text: str, limit: int) -> str:
    """At most `limit` characters. The last line is kept whole, because it has a command."""
    if len(text) <= limit:
        return text
    head, _, last = text.rpartition("\n")
    room = limit - len(last) - len("…\n")
    if limit < _SHORT_MESSAGE_MAX or room <= 0:
        return f"{(head or text)[: limit - 1]}…"
    return f"{head[:room]}…\n{last}"


def _record_http(request: Request, outcome: Outcome) -> None:
    """Record the answers to requests, which also use the proxy and the authorities of IACE's other requests."""
    import requests  # noqa: PLC0415 - as for Apprise

    class Recording(requests.adapters.HTTPAdapter):
        def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:  # noqa: ANN401
            """Trust the authorities of the system."""
            host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
            trust = {"ssl_context": trust_context()}
            return host, {**pool, **trust} if verify and host["scheme"] == "https" else pool

        def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:  # noqa: ANN401
            """Keep Requests from adding its own list of authorities."""
            super().cert_verify(conn, url, verify, cert)
            if verify is True:
                conn.ca_certs = None

        def send(self, prepared: Any, *_: Any, **options: Any) -> Any:  # type: ignore[override]  # noqa: ANN401
            """Send a request, and end the attempt if the server asks for a pause."""
            prepared.url = request.webhook or prepared.url
            prepared.headers.update(request.headers)
            url = urlsplit(prepared.url)
            proxy = proxy_for(url.scheme, url.hostname or "", url.port or (443 if url.scheme == "https" else 80))
            options["proxies"] = {"all": proxy.full_url} if proxy else {}
            response = super().send(prepared, **options)
            wait = response.headers.get("Retry-After", "")
            outcome.replies.append(Reply(response.status_code, response.text[:_ANSWER_MAX], wait))
            if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
                raise _Ended
            return response

    requests.sessions.HTTPAdapter = Recording  # type: ignore[attr-defined]


def _record_smtp(outcome: Outcome) -> None:
    """Record the replies to a sender, a recipient and a mail."""

    def recording(name: str) -> Any:  # noqa: ANN401 - a method
        method = getattr(smtplib.SMTP, name)

        def record(*arguments: object, **options: object) -> tuple[int, bytes]:
            code, text = method(*arguments, **options)
            if name == "data" or code >= HTTPStatus.BAD_REQUEST:  # failures begin at 400 in SMTP too
                outcome.replies.append(Reply(code, text.decode(errors="replace"), smtp_command=name))
            return code, text

        return record

    for name in ("mail", "rcpt", "data"):
        setattr(smtplib.SMTP, name, recording(name))


def _root_cause(error: BaseException) -> str:
    """The error that the others wrap; theirs would name the URL."""
    while not isinstance(error, smtplib.SMTPException) and (cause := error.__cause__ or error.__context__):
        error = cause
    if isinstance(error, smtplib.SMTPResponseException):
        text = error.smtp_error
        return f"{error.smtp_code} {text.decode(errors='replace') if isinstance(text, bytes) else text}"
    return str(error) or type(error).__name__


if __name__ == "__main__":
    main()
