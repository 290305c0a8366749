"""Messages reach each service by its URL. A proxy on loopback answers for all hosts, so nothing leaves the machine."""

import json
import re
import socket
import subprocess
import sys
import time
from base64 import b64encode
from email import message_from_bytes
from email.utils import formatdate

import pytest
from message_servers import PAGER_KEY, MailServer, Pagers, Services, make_certificate
from problem_stage import Scripted, of_server, of_service

from controller import cli
from controller.config import loader
from controller.views.alerting import delivery as delivery_module, mail_program
from controller.views.alerting.delivery import deliver
from controller.views.alerting.messages import Message, retry_after_s
from controller.views.alerting.notifications import TEST

pytestmark = pytest.mark.process

HOSTILE = "<!channel> @here *bold* <users/all> <at>ann</at> [a](http://b)"
COMMAND = "To do: iace restore 'outbound|80||my_shop/10.0.0.3:80' --reason TEXT"
MESSAGE = Message([HOSTILE, COMMAND], {"severity": "critical"}, opens={"IaceOutage shop": "critical"})
GOOGLE_CHAT = "chat.googleapis.com/v1/spaces/AAA/messages?key=SECRET1&token=SECRET2%3D"
TEAMS = (
    "/workflows/abc/triggers/manual/paths/invoke?api-version=2016-06-01&sp=%2Ftriggers%2Fmanual%2Frun&sv=1.0&sig=SECRET"
)
TELEGRAM, PAGERDUTY = "tgram://123456789:SECRETabc/-1001", "pagerduty://SECRETroute@SECRETapi"


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    return make_certificate(tmp_path_factory.mktemp("services"))


@pytest.fixture(autouse=True)
def services(certificate, monkeypatch, tmp_path):
    with Services(*certificate) as server:
        for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
            for variable in (name, name.upper()):
                monkeypatch.setenv(variable, "" if name == "no_proxy" else server.url)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate[0]))
        monkeypatch.chdir(tmp_path)
        yield server


@pytest.fixture
def mail_server():
    with MailServer() as server:
        yield server


def settings(**notify):
    return loader.load(None, {"notify": {"timeout_s": 60, **notify}}, {}).notify


def texts(value):
    """All texts in a JSON value."""
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [value] if isinstance(value, str) else [text for item in items for text in texts(item)]


# For each URL: the request's address, the fields that the service requires, and how it gets the command.
ESCAPED = COMMAND.replace("|", "\\|").replace("_", "\\_")
ROUTES = {
    f"https://{GOOGLE_CHAT}": (GOOGLE_CHAT, {"text"}, COMMAND),
    "gchat://AAA/SECRET1/SECRET2": ("chat.googleapis.com/v1/spaces/AAA/messages?", {"text"}, COMMAND),
    f"https://prod-1.usgovtexas.logic.azure.us{TEAMS}": ("prod-1.usgovtexas", {"type", "attachments"}, COMMAND),
    "workflows://flows.example/abc/SECRET": ("flows.example/workflows/abc/", {"type", "attachments"}, "iace restore"),
    TELEGRAM: ("api.telegram.org/bot123456789:SECRETabc/sendMessage", {"chat_id", "text"}, "outbound|80||my_shop"),
    "https://ntfy.sh/SECRETtopic": ("ntfy.sh/", {"topic", "title", "message"}, COMMAND),
    "ntfy://push.example/SECRETtopic": ("push.example", {"topic", "title", "message"}, COMMAND),
    PAGERDUTY: ("events.pagerduty.com/v2/enqueue", {"routing_key", "event_action", "dedup_key", "payload"}, COMMAND),
    "https://discord.com/api/webhooks/1/SECRET?thread_id=2": (
        "discord.com/api/webhooks/1/SECRET?thread_id=2",
        {"content"},
        ESCAPED,
    ),
    f"https://flows.example/hooks/{'s' * 26}": (f"flows.example/hooks/{'s' * 26}", {"text"}, ESCAPED),
    "https://hooks.slack.com/services/T1/B1/SECRET": ("hooks.slack.com/services/T1/B1/SECRET", {"text"}, COMMAND),
    "slack://T1/B1/SECRET": ("hooks.slack.com/services/T1/B1/SECRET", {"attachments"}, "outbound|80||my_shop"),
}


@pytest.mark.parametrize("url", ROUTES)
def test_a_service_gets_a_message_by_its_url(services, url):
    """It has the service's fields and the command. Where names could mention somebody, they do not."""
    address, fields, command = ROUTES[url]
    delivery = deliver(settings(url=url), MESSAGE)
    assert delivery.delivered, delivery.answer
    (request,) = services.requests
    shown = "\n".join(texts(request.body))
    assert request.url.startswith(address)
    assert fields <= request.body.keys()
    assert "googleapis" not in address or request.body.keys() == fields  # it refuses any other field
    assert command in shown
    assert "apprise" not in shown.lower()
    if "ntfy" in url or url == PAGERDUTY or "logic.azure" in url:  # these format nothing
        assert HOSTILE in shown
    else:
        assert not [mention for mention in ("<!channel>", "<users/all>", "<at>") if mention in shown]
        assert "@here" not in shown or request.body["mrkdwn"] is False


@pytest.mark.parametrize(
    "url", [f"https://{GOOGLE_CHAT}", TELEGRAM, PAGERDUTY, "https://ann:SECRET%21@flows.example/a"]
)
def test_no_output_has_a_secret(services, url, capfd):
    """An error page may repeat the whole request."""
    services.answer = lambda request: (
        403,
        {},
        f"{request.url} {request.headers['Authorization']} SECRETroute"
        if url == PAGERDUTY
        else f"{request.url} {request.headers['Authorization']}",
    )
    assert cli.main(["notify", "--test", url]) == 1
    output = "".join(capfd.readouterr())
    assert "answered 403" in output
    assert "SECRET" not in output
    assert b64encode(b"ann:SECRET!").decode() not in output


@pytest.mark.parametrize("url", ["htps://flows.example/SECRET", "tgram://SECRET", "http://ann:SECRET/1@flows.example/"])
@pytest.mark.parametrize("command", [("config", "check"), ("notify", "--test")], ids=" ".join)
def test_a_wrong_url_is_refused(url, command, monkeypatch, capfd):
    """The message names the setting, and not its value."""
    monkeypatch.setenv("IACE_NOTIFY__URL", url)
    assert cli.main(command) == 78
    output = "".join(capfd.readouterr())
    assert "notify.url" in output
    assert "SECRET" not in output


@pytest.mark.parametrize("form", ["json", "mattermost"])
def test_a_webhook_gets_the_credentials_of_its_url(services, form):
    """They are sent for basic authentication."""
    assert deliver(settings(url=f"http://ann:p%40ss@{services.address}/hook", format=form), TEST).delivered
    assert services.requests[0].headers["Authorization"] == f"Basic {b64encode(b'ann:p@ss').decode()}"


def test_a_server_that_never_answers_ends_at_the_time_limit():
    """The message is sent again later."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        delivery = deliver(
            settings(url=f"mailto://127.0.0.1:{silent.getsockname()[1]}?from=a@example.com", timeout_s=0.2), TEST
        )
    assert (delivery.delivered, delivery.is_final) == (False, False)
    assert "no answer within 0.2 s" in delivery.answer


def test_a_long_message_keeps_its_command(services):
    """Discord takes 2,000 characters."""
    assert deliver(settings(url=f"{services.url}/a", format="discord"), Message([*["x" * 400] * 9, COMMAND])).delivered
    assert len(services.accepted[0]["content"]) <= 2000
    assert services.accepted[0]["content"].endswith(ESCAPED)


def test_the_daemon_does_not_load_apprise():
    """It takes memory and time."""
    script = "import sys, controller.loop.daemon; sys.exit('apprise' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


# Mail


def mailto(server, to="ops@example.com"):
    return settings(url=f"mailto://ann:SECRET@{server.address}?from=iace@example.com&to={to}")


def test_a_mail_goes_by_smtp(mail_server):
    """It has the usual headers, and the text as it is."""
    assert deliver(mailto(mail_server), MESSAGE).delivered
    (mail,) = mail_server.mails
    assert (mail["To"], mail["From"].addresses[0].addr_spec) == ("ops@example.com", "iace@example.com")
    assert (mail["Subject"], bool(mail["Date"])) == (f"IACE: {HOSTILE}", True)
    assert mail.get_body(("plain",)).get_content().splitlines() == [HOSTILE, COMMAND]


@pytest.mark.parametrize(
    ("refusal", "reply", "is_final"),
    [
        ("auth", "535 wrong password SECRET", False),
        ("rcpt", "450 greylisted", False),
        ("rcpt", "554 relay denied", False),
        ("rcpt to:<gone", "550 no such user", True),
        ("data", "554 spam", True),
    ],
)
def test_a_mail_is_sent_again_only_if_that_can_help(mail_server, refusal, reply, is_final):
    """It cannot if the content was refused, or if all recipients that exist have it."""
    mail_server.refusals[refusal] = reply
    delivery = deliver(mailto(mail_server, "ops@example.com,gone@example.com"), TEST)
    assert (delivery.delivered, delivery.is_final) == (False, is_final)
    assert reply[4:].removesuffix(" SECRET") in delivery.answer
    assert "SECRET" not in delivery.answer


@pytest.fixture
def sendmail(tmp_path):
    """A program that writes the mail to the file `mail`."""
    program = tmp_path / "sendmail"
    program.write_text(f"#!{sys.executable}\nimport sys\nopen({str(tmp_path / 'mail')!r}, 'w').write(sys.stdin.read())")
    program.chmod(0o755)
    return program


@pytest.mark.parametrize("sender", [["-f", "iace@example.com"], ["-fiace@example.com"]])
def test_a_program_gets_a_whole_mail(sendmail, sender):
    """The addresses come from its arguments."""
    assert deliver(settings(command=[str(sendmail), "-t", *sender, "a@example.com", "b@example.com"]), TEST).delivered
    mail = message_from_bytes(sendmail.with_name("mail").read_bytes())
    assert (mail["From"], mail["To"], bool(mail["Date"])) == ("iace@example.com", "a@example.com, b@example.com", True)


def test_sendmail_needs_a_recipient(sendmail):
    """With -t alone there is none."""
    assert "add an address" in deliver(settings(command=[str(sendmail), "-t"]), TEST).answer


def test_a_sendmail_that_the_unit_forbids_is_reported_before_a_problem(sendmail, tmp_path, monkeypatch, capsys):
    """The test in a shell succeeds with a warning, and the daemon's status has the remedy from its start."""
    helper, status = sendmail.with_name("postdrop"), tmp_path / "status"
    helper.touch()
    helper.chmod(0o2755)
    (tmp_path / "iace.toml").write_text(f"[notify]\ncommand = {json.dumps([str(sendmail), 'root'])}\n")
    assert cli.main(["notify", "--test"]) == 0
    assert "mailto://" in capsys.readouterr().err
    status.write_text("Name:\tiace\nNoNewPrivs:\t1\n")
    monkeypatch.setattr(mail_program, "_PROCESS_STATUS", status)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert "mailto://" in after(notifier([], command=[str(sendmail), "root"]), 1000).failure


# Which messages are sent again, and when


def notifier(out, notes=None, **notify):
    """The notifier of a daemon that has isolated the servers in the list `out`, each named SERVICE/SERVER.

    It begins with the last of the `notes`, and adds its own to that list.
    """
    sender = Scripted(lambda: settings(**notify), notes)
    sender.out = out
    return sender


def after(sender, *times_s):
    sender.conditions = list(map(of_server, sender.out))
    return sender.update(*times_s)


def test_the_test_has_the_fields_of_a_real_message(services):
    """So a receiver that refuses one of them refuses the test too."""
    assert cli.main(["notify", "--test", f"{services.url}/hook"]) == 0
    after(notifier(["shop/web-1"], url=f"{services.url}/hook"), 1000, 1010)
    test, real = ({name: type(value) for name, value in body.items()} for body in services.accepted)
    assert test == real


def test_teams_cannot_confirm_a_test(services, capsys):
    """Its 202 only means that the workflow will run."""
    services.answer = lambda _: (202, {}, "")
    assert cli.main(["notify", "--test", f"https://flows.example{TEAMS}"]) == 0
    assert "check that the message is in the channel" in capsys.readouterr().err


@pytest.mark.parametrize(("status", "attempts"), [(400, 1), (500, 3)])
@pytest.mark.parametrize("form", ["json", "google_chat"])
def test_a_refused_message_holds_up_no_other(services, form, status, attempts):
    """One that the server refuses for good is not repeated; the status says why it is missing."""
    services.answer = lambda request: (status if "api/" in request.body["text"] else 200, {}, "no")
    sender = after(notifier(["api/web-1", "shop/web-1"], url=services.url, format=form), 1000, 1010, 1020, 1030)
    assert ["shop/web-1" in body["text"] for body in services.accepted] == [True]
    assert len(services.requests) == 1 + attempts
    assert f"answered {status}" in sender.failure


def test_a_refused_message_goes_to_a_corrected_url(services, tmp_path):
    """Its problem still lasts."""
    services.answer = lambda request: (400 if "/old" in request.url else 200, {}, "")
    (tmp_path / "url").write_text(f"{services.url}/old?a=b")
    sender = after(notifier(["shop/web-1"], url_file=tmp_path / "url"), 1000, 1010)
    (tmp_path / "url").write_text(f"{services.url}/new?a=b")
    assert (after(sender, 1013).failure, len(services.accepted)) == ("", 1)


def test_problems_of_a_refused_summary_are_sent_one_by_one(services):
    """None of them is lost."""
    services.answer = lambda request: (400 if "count" in request.body else 200, {}, "")
    after(notifier([f"s{number}/web" for number in range(7)], url=services.url), 1000, 1010, 1013, 1080, 1150)
    assert [body["service"] for body in services.accepted] == [f"s{number}" for number in range(7)]


@pytest.mark.parametrize("form", ["json", "discord"])
def test_a_server_gets_the_pause_that_it_asks_for(services, form):
    """Nothing is sent until `Retry-After` has passed."""
    services.answer = lambda _: (200, {}, "") if services.requests else (429, {"Retry-After": 600}, "slow down")
    sender = after(notifier(["shop/web-1"], url=services.url, format=form), 1000, 1010, 1100, 1605)
    assert len(services.requests) == 1
    assert (after(sender, 1700).failure, len(services.accepted)) == ("", 1)


def test_a_pause_is_given_in_seconds_or_as_a_date():
    """Other texts ask for none, and an hour is the most."""
    now_s = float(int(time.time()))
    headers = ["7", "1.5", formatdate(now_s + 90, usegmt=True), formatdate(0, usegmt=True), "", "soon", "-1", "9" * 400]
    assert [retry_after_s(header, now_s) for header in headers] == [7, 1.5, 90, 0, 0, 0, 0, 3600]


def test_an_incident_is_resolved_when_its_last_server_is_back(services):
    """Each service has its own incident at PagerDuty."""
    out = ["shop/web-1", "shop/web-2", "api/web-1"]
    sender = after(notifier(out, url=PAGERDUTY), 1000, 1010)
    api, shop = sorted(services.accepted, key=lambda event: event["payload"]["summary"].startswith("2 servers"))
    assert (api["event_action"], shop["event_action"], shop["payload"]["severity"]) == ("trigger", "trigger", "warning")
    assert api["dedup_key"] != shop["dedup_key"]
    out.remove("shop/web-1")
    after(sender, 1020, 1100)
    assert len(services.accepted) == 2
    out.remove("shop/web-2")
    after(sender, 1110, 1200)
    assert [(event["event_action"], event["dedup_key"]) for event in services.accepted[2:]] == [
        ("resolve", shop["dedup_key"])
    ]


# Pagers

PAGERS = {
    "pagerduty": f"pagerduty://{PAGER_KEY}@api",
    "opsgenie": f"opsgenie://{PAGER_KEY}?region=eu",
    "jira": f"jira://{PAGER_KEY}",
    "splunk": f"splunk://ops@{PAGER_KEY}",
}
EVERY_PAGER = pytest.mark.parametrize("url", PAGERS.values(), ids=PAGERS)
NOTE_OF_RELEASE_2_4 = (
    '{"failure": "", "reports": [], "notices": {"shop/web-1": {"alert": "IaceNodeIsolated", "subject": "shop/web-1", '
    '"service": "shop", "since_s": 1000, "changed_s": 1000, "sent_alerts": ["IaceNodeIsolated"], "wait_s": 6.0}}}'
)


@pytest.fixture
def pagers(services, monkeypatch):
    monkeypatch.setattr(delivery_module, "TEST_OPEN_S", 0.0)
    monkeypatch.setattr("controller.views.alerting.notifications.obstacle", lambda _: "")  # it starts one more process
    services.answer = Pagers()
    return services.answer


def open_servers(pagers):
    return sorted(re.search(r"\w+/web-\d", text)[0] for text in pagers.open.values())


@pytest.mark.parametrize("url", [PAGERS["opsgenie"], PAGERS["jira"], f"{PAGERS['jira']}?priority=2"])
@pytest.mark.usefixtures("pagers")
def test_a_pager_sees_the_severity(services, url):
    """An outage is P1 and a routine drain P3, unless the URL has a priority."""
    for condition in (of_service("shop", "IaceOutage"), of_server("shop/web-1")):
        Scripted(lambda: settings(url=url), conditions=[condition]).update(1000, 1100)
    priorities = [request.body["priority"] for request in services.requests]
    assert priorities == (["P2", "P2"] if "priority" in url else ["P1", "P3"])


@EVERY_PAGER
def test_a_problem_opens_and_closes_its_own_incident(pagers, url):
    """Staging began with a copy of production's journal, on the same host. A standby closes production's incident."""
    notes = []
    after(notifier([], notes, url=url), 900)
    in_staging = ["shop/web-2"]
    staging = after(notifier(in_staging, notes.copy(), url=url), 1000, 1010)
    after(notifier(["shop/web-1", "api/web-3"], notes, url=url), 1000, 1010)
    assert open_servers(pagers) == ["api/web-3", "shop/web-1", "shop/web-2"]
    in_staging.clear()
    after(staging, 1020, 1100)
    assert open_servers(pagers) == ["api/web-3", "shop/web-1"]
    standby = after(notifier(["api/web-3"], notes, url=url), 1110, 1200)
    assert (open_servers(pagers), len(pagers.pages), standby.failure) == (["api/web-3"], 3, "")


def test_a_restart_while_the_pager_answers_opens_no_second_incident(pagers, services):
    """The next process has only the note from before that request."""
    notes = []
    left_behind = []
    services.answer = lambda request: left_behind.append(notes[-1]) or pagers(request)
    after(notifier(["shop/web-1"], notes, url=PAGERS["pagerduty"]), 1000, 1010)
    after(notifier(["shop/web-1"], left_behind[:1], url=PAGERS["pagerduty"]), 1020)
    assert (len(services.requests), len(pagers.pages)) == (2, 1)


def test_an_incident_is_closed_even_if_the_answer_to_its_start_was_lost(pagers, services):
    """The problem has ended before the next attempt."""
    out = ["shop/web-1"]
    services.answer = lambda request: (504, *pagers(request)[1:])
    sender = after(notifier(out, url=PAGERS["pagerduty"]), 1000, 1010)
    services.answer = pagers
    out.clear()
    after(sender, 1013, 1100)
    assert (len(pagers.pages), pagers.open) == (1, {})


@EVERY_PAGER
def test_a_stored_note_without_keys_repeats_no_page(pagers, url):
    """The next problem of its kind opens an incident."""
    notes = [NOTE_OF_RELEASE_2_4]
    after(notifier(["shop/web-1"], notes, url=url), 1020, 1030)
    out = []
    sender = after(notifier(out, notes, url=url), 1040, 1200)
    assert (pagers.open, pagers.pages, sender.failure) == ({}, [], "")
    out.append("shop/web-2")
    after(sender, 5000, 5010)
    assert open_servers(pagers) == ["shop/web-2"]


@EVERY_PAGER
def test_a_test_opens_an_incident_and_closes_it(pagers, url, capsys):
    """With a wrong key it fails."""
    assert cli.main(["notify", "--test", url]) == 0
    assert (len(pagers.pages), pagers.open) == (1, {})
    assert cli.main(["notify", "--test", url.replace(PAGER_KEY, "wrong")]) == 1
    assert "answered 401" in capsys.readouterr().out


def test_a_test_fails_if_its_incident_stays_open(pagers, services, capsys):
    """This key may only create alerts. The next test pages again, and one request names all responders."""
    services.answer = lambda request: (403, {}, "forbidden") if "/close" in request.url else pagers(request)
    assert [cli.main(["notify", "--test", f"opsgenie://{PAGER_KEY}/@ann/@bob"]) for _ in range(2)] == [1, 1]
    assert "cannot close it: Opsgenie answered 403" in capsys.readouterr().out
    assert [len(body["responders"]) for body in services.accepted] == [2, 2]
    assert len(pagers.open) == 2


def test_a_test_says_that_another_pager_closes_nothing(services, capsys):
    """It gets a plain message."""
    assert cli.main(["notify", "--test", f"pagertree://int_{PAGER_KEY}"]) == 0
    assert len(services.accepted) == 1
    assert "close them yourself" in capsys.readouterr().err
