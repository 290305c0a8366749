"""Problems as Prometheus gets them, and messages about them, sent to a local webhook."""

import json
import re
import sys
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest
from governed_fleet import SIGNALS, GoverningFleet
from hypothesis import example, given, settings as hypothesis_settings, strategies as st
from problem_stage import Scripted, of_server, of_service
from virtual_fleet import ServerFault, with_weights

from controller import cli
from controller.config import loader as configuration
from controller.views.alerting import notifications
from controller.views.alerting.alerts import by_name
from controller.views.alerting.delivery import deliver
from controller.views.alerting.messages import Delivery, Message
from controller.views.alerting.notifications import TEST
from controller.views.api.server import create_app
from controller.views.api.tokens import FILE, Role, TokenFile
from metrics.shell_text import iace_command
from state.action import Isolate, Restore, StartDeployment
from state.journal.repetitions import Occurrence, Symptom, find_repetitions
from state.problems.problem import Condition, SubjectKind, Wait, Waits
from testbed.real.served import ServedHttp

NIGHT_S = 1_796_263_200  # 02:00 UTC
PATH = "/services/T0001/SECRET"
HOSTILE = "<!channel> @here *bold* <@7> [a](http://b)"


class Webhook(ServedHttp):
    """Keeps the bodies that it accepts; with another `status` than 200 it refuses them, and repeats the URL."""

    def __init__(self):
        self.status, self.bodies = 200, []
        webhook = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                webhook.bodies += [body] if webhook.status == 200 else []
                self.send_response(webhook.status)
                self.end_headers()
                self.wfile.write(f"Cannot POST {self.path}".encode() if webhook.status != 200 else b"ok")

        super().__init__(Handler)

    @property
    def messages(self):
        """The bodies without the further ends, which only a program gets."""
        pairs = zip([{}, *self.bodies], self.bodies, strict=False)
        return [body for before, body in pairs if body["status"] != "resolved" or body["text"] != before.get("text")]

    def unresolved(self):
        """The alerts and services that a program would still take to be open."""
        latest = {(body["alert"], body["service"]): body["status"] for body in self.bodies if "alert" in body}
        return [identity for identity, status in latest.items() if status != "resolved"]

    def settings(self, **others):
        return configuration.load(None, {"notify": {"url": self.url + PATH, **others}}, {}).notify


@pytest.fixture
def webhook():
    with Webhook() as server:
        yield server


DRAINED = of_server("shop/web-1")
STEPS = {
    "drained": [DRAINED],
    "reduced": [of_server("shop/web-1", "IaceTrafficReduced", figures={"share": 0.1})],
    "blocked": [of_server("shop/web-1", "IaceIsolationBlocked")],
    "probation": [],
    "healthy": [],
}


def test_a_server_has_one_message_when_it_is_isolated_and_one_when_it_is_well(
    tmp_path, monkeypatch, webhook, problem_clock
):
    """They say what users notice, and what to do. A restart in between repeats nothing."""
    settings = {"isolation": {"probation_ticks": 5}, "notify": {"url": webhook.url + PATH}}
    fleet = GoverningFleet(
        tmp_path, monkeypatch, settings=settings, faults=[ServerFault(31, 36, "errors", ["web-3"], share=0.3)]
    )
    fleet.governing().until(lambda: fleet.node("web-3")["status"] == "isolated")
    problem_clock.notify(fleet.daemon, 1000, 1010, 1020)
    fleet.restart()
    fleet.ticks(8)
    assert fleet.submit(Restore("web-3")).accepted
    fleet.until(lambda: fleet.node("web-3")["status"] == "healthy")
    problem_clock.notify(fleet.daemon, 1100, 1170, 1180)
    begun, ended = webhook.bodies
    assert (begun["status"], begun["servers"], ended["status"]) == ("problem", ["web-3"], "resolved")
    assert re.match(
        r"Bad server web-3: 30 % of requests answered with an error.*\nIt was drained by IACE", begun["text"]
    )
    assert "7 of 8 servers in service" in begun["text"]
    assert "iace restore web-3" in begun["text"]
    assert "SECRET" not in f"{fleet.journal.notes()}{fleet.daemon.state()}"
    fleet.die()
    fleet.lease.__exit__(None, None, None)


def test_a_fault_of_an_hour_has_three_messages(webhook):
    """They are its start, one reminder and its end, whatever steps IACE takes in between."""
    daemon = Scripted(webhook.settings)
    for second in range(0, 4400, 5):
        step = ("reduced", "drained", "drained", "probation")[second // 100 % 4] if second < 4200 else "healthy"
        daemon.conditions = STEPS[step]
        daemon.unproven = ["shop/web-1"] * (second < 4200)
        daemon.update(1000 + second)
    begun, reminder, ended = webhook.messages
    assert (begun["alert"], reminder["alert"], ended["status"]) == ("IaceTrafficReduced", "IaceNodeOutLong", "resolved")
    assert "still out of service after 1 h" in reminder["text"]
    assert (ended["alert"], webhook.unresolved()) == (begun["alert"], [])


def test_a_server_that_fails_between_passed_probations_has_one_incident(webhook):
    """After its second offence, its end is announced only when it has been healthy for five minutes."""
    daemon = Scripted(webhook.settings)
    for second in range(0, 1500, 5):
        daemon.conditions = [replace(DRAINED, relapses=1)] * (second % 300 < 100 and second < 1000)
        daemon.update(1000 + second)
    assert [body["status"] for body in webhook.bodies] == ["problem", "resolved"]


def test_a_gap_in_the_data_does_not_lengthen_an_incident_that_has_ended(webhook):
    """The message waits for a relapse, and dates the end at the recovery."""
    daemon = Scripted(webhook.settings)
    for second in range(0, 1500, 5):
        daemon.conditions = [replace(DRAINED, relapses=2)] * (second < 100)
        daemon.unproven = [DRAINED.subject] * (second in (300, 550))
        daemon.update(1000 + second)
    assert "after 1 min 40 s" in webhook.bodies[-1]["text"]


def test_a_server_that_keeps_relapsing_must_stay_healthy_for_longer(webhook):
    """Its pauses grow from three to twelve minutes, and none of them is announced as its end."""
    starts_s = (0, 200, 480, 1000, 1820)
    daemon = Scripted(webhook.settings)
    for second in range(0, 3000, 10):
        offences = sum(start_s <= second for start_s in starts_s)
        length_s = 100 if offences > 1 else 170
        daemon.conditions = [replace(DRAINED, relapses=offences - 1)] * (second - starts_s[offences - 1] < length_s)
        daemon.update(1000 + second)
    assert [body["status"] for body in webhook.bodies] == ["problem", "resolved"]


def test_a_known_server_that_a_guard_keeps_in_service_is_news_once_users_are_harmed(webhook):
    """Until then it needs no second message, so that its incident has three."""
    harmless = [of_server("shop/web-1", "IaceGravityWell", harms_users=False)]
    daemon = Scripted(webhook.settings)
    sent = {}
    for second in range(0, 300, 5):
        daemon.conditions = [DRAINED] if second < 50 else harmless if second < 200 else STEPS["blocked"]
        daemon.update(1000 + second)
        sent.setdefault(webhook.bodies[-1]["alert"] if webhook.bodies else None, second)
    assert sent == {None: 0, "IaceNodeIsolated": 10, "IaceIsolationBlocked": 230}


def test_a_restart_does_not_reopen_a_problem_that_has_ended(webhook):
    """IACE stops before it announces the end, and judges nothing at first when it is back a day later."""
    before = Scripted(webhook.settings, conditions=[DRAINED]).update(1000, 1010)
    before.conditions = []
    after = Scripted(webhook.settings, before.update(1100).notes)
    after.is_judging = False
    after.update(87_400)
    assert webhook.bodies[-1]["text"].startswith("Resolved after 1 min 40 s")


def test_a_drain_right_after_a_slow_start_is_announced(webhook, monkeypatch):
    """The first look at an old journal takes ten seconds of the processor. No pause makes up for that."""
    clock = SimpleNamespace(now_s=0.0)
    clock.time = clock.monotonic = clock.thread_time = lambda: clock.now_s
    monkeypatch.setattr(notifications, "time", clock)
    daemon = Scripted(webhook.settings, Scripted(webhook.settings).update(0).notes)

    def read_journal():
        clock.now_s = max(clock.now_s, 13.0)
        return ()

    def wait(seconds):
        clock.now_s += seconds
        daemon.problems.advance([DRAINED] if clock.now_s > 13 else [], set, clock.now_s, is_judging=True)
        return clock.now_s > 60

    daemon.repetitions = read_journal
    daemon.notifier._stopping = SimpleNamespace(wait=wait)
    daemon.notifier._run()
    assert [(body["status"], body["servers"]) for body in webhook.bodies] == [("problem", ["shop/web-1"])]


def test_accepted_slowness_is_not_called_resolved(webhook):
    """The message about its end states the new normal."""
    daemon = Scripted(webhook.settings, conditions=[of_service("shop", "IaceSlowRatioUnhealthy")]).update(1000, 1040)
    daemon.conditions = []
    daemon.services["shop"] = {"new_normal": {"since_s": 1050, "text": "400 ms is its new normal"}}
    daemon.update(1060, 1130)
    assert webhook.bodies[-1]["text"].startswith("No longer reported after 1 min: shop: 400 ms is its new normal")


@pytest.mark.parametrize(
    "alerts",
    [
        ("IaceOutage", "IaceErrorRatioCritical"),
        ("IaceSlowRatioUnhealthy", "IaceOutage"),
        ("IaceErrorRatioUnhealthy", "IaceOutage", "IaceErrorRatioCritical", "IaceSlowRatioUnhealthy"),
    ],
    ids=" ".join,
)
def test_a_problem_ends_under_the_alert_with_which_it_began(webhook, alerts):
    """A program also gets an end for each later alert that it was sent. The end states the recovery."""
    daemon = Scripted(webhook.settings)
    for second in range(0, 100 * len(alerts) + 100, 10):
        daemon.conditions = [of_service("shop", alert) for alert in alerts[second // 100 :][:1]]
        daemon.update(1000 + second)
    ended = webhook.messages[-1]
    assert (ended["status"], ended["alert"], ended["since"]) == ("resolved", alerts[0], webhook.bodies[0]["since"])
    assert re.match(r"Resolved after [^:]+: shop has recovered\n", ended["text"])
    assert (webhook.unresolved(), daemon.changes[-1].problem.opened_as) == ([], alerts[0])


@pytest.mark.parametrize("afterwards", [[], ["IaceErrorRatioUnhealthy"]], ids=["it pauses", "it is less urgent"])
def test_a_problem_that_changes_right_after_it_has_opened_is_sent(webhook, afterwards):
    """The notifier looks some seconds later than the tick that has opened it."""
    daemon = Scripted(webhook.settings)
    for now_s in (1000, 1030):
        daemon.problems.advance([of_service("shop", figures={"case": "outage"})], set, now_s, is_judging=True)
    daemon.conditions = [of_service("shop", alert) for alert in afterwards]
    daemon.update(1032)
    assert [body["status"] for body in webhook.bodies] == ["problem"]
    assert [sample.alert for sample in daemon.notifier.reported] == ["IaceOutage"]


def test_services_that_began_in_one_message_end_under_their_own_names(webhook):
    """The end of the second one does not close what a program knows under the name of the first."""
    daemon = Scripted(webhook.settings, conditions=[of_service("api"), of_service("shop")]).update(1000, 1030)
    daemon.conditions = [of_service("api")]
    daemon.update(1100, 1200)
    assert (len(webhook.bodies), webhook.unresolved()) == (2, [("IaceOutage", "api")])


def messages_by_night(webhook, lengths_s, **settings):
    """The number of messages in each night, with a restart of IACE before each."""
    faults, notes, counts = [], [], []
    for night, length_s in enumerate(lengths_s):
        since_s = NIGHT_S + night * 86_400
        daemon = Scripted(lambda: webhook.settings(**settings), notes)
        for second in range(0, length_s + 100, 20):
            lasts = second < length_s
            daemon.conditions = [DRAINED] * lasts
            faults[night:] = [
                Occurrence("shop/web-1", "shop", Symptom.SLOW, since_s, since_s + min(second, length_s), lasts)
            ]
            daemon.repetitions = lambda now_s=since_s + second: find_repetitions(faults, now_s)
            daemon.update(since_s + second)
        counts.append(len(webhook.bodies))
        webhook.bodies.clear()
    return counts


@pytest.mark.parametrize(
    ("lengths_s", "settings", "expected"),
    [
        ([100] * 11, {}, [2, 2, 2, 0, 0, 0, 0, 0, 0, 2, 0]),
        ([100, 100, 100, 140, 400], {}, [2, 2, 2, 0, 2]),
        ([100] * 4, {"repeats": "all"}, [2, 2, 2, 2]),
    ],
    ids=["a reminder after a week", "a longer night", "all repeats"],
)
def test_a_known_pattern_has_no_messages(webhook, lengths_s, settings, expected):
    """Neither the beginning of its incident has one, nor the end."""
    assert messages_by_night(webhook, lengths_s, **settings) == expected


def harmed_service(webhook, step_at, is_failing_at):
    """The messages about a server that is "blocked", "reduced", "drained" or "healthy", and about its service."""
    daemon = Scripted(webhook.settings)
    for second in range(0, 4400, 10):
        step = step_at(second) if second < 4000 else "healthy"
        daemon.conditions = STEPS[step] + [of_service("shop")] * is_failing_at(second)
        daemon.unproven = ["shop/web-1"] * (step != "healthy")
        daemon.update(1000 + second)
    assert webhook.unresolved() == []
    messages = [body for body in webhook.messages if body["status"] != "update"]
    assert len(webhook.messages) - len(messages) <= 2
    return [body["alert"] if body["status"] == "problem" else "resolved" for body in messages]


def in_turn(*steps):
    return lambda second: steps[second // 150 % len(steps)]


@pytest.mark.parametrize(
    ("step_at", "is_failing_at", "expected"),
    [
        (in_turn("reduced"), lambda second: 100 < second < 150, "IaceTrafficReduced IaceOutage resolved resolved"),
        (
            in_turn("reduced", "blocked"),
            lambda second: second < 3600 and second % 500 > 400,
            "IaceTrafficReduced IaceIsolationBlocked resolved IaceOutage resolved resolved",
        ),
        (
            in_turn("blocked", "reduced"),
            lambda second: second < 3600 and second % 200 < 60,
            "IaceOutage IaceTrafficReduced resolved IaceOutage resolved",
        ),
    ],
    ids=["once", "after a page", "from the start"],
)
def test_a_bad_server_that_keeps_harming_its_service_pages_at_most_twice(webhook, step_at, is_failing_at, expected):
    """The service's problem comes and goes with the same fault. The second page stays open between the waves."""
    assert harmed_service(webhook, step_at, is_failing_at) == expected.split()
    assert any("shop/web-1" in body["text"] for body in webhook.bodies if body["status"] == "resolved")


def test_an_outage_while_the_bad_server_is_drained_is_news(webhook):
    """Neither page waits for the end of that server's problem."""
    alerts = harmed_service(
        webhook, lambda second: "reduced" if second < 200 else "drained", lambda second: second // 100 in (1, 20)
    )
    pages = ["IaceOutage", "resolved"] * 2
    assert alerts == ["IaceTrafficReduced", *pages, "resolved"]


def open_pages(webhook):
    return [alert for alert, _ in webhook.unresolved() if by_name()[alert].severity == "critical"]


WARNINGS = ("IaceErrorRatioUnhealthy", "IaceSlowRatioUnhealthy")
SERVICE_STEPS = {
    "fine": lambda _: [],
    "outage": lambda _: [of_service("shop")],
    "warning": lambda _: [of_service("shop", WARNINGS[0])],
    "warnings in turn": lambda second: [of_service("shop", WARNINGS[second // 40 % 2])],
}
# A service has no mere warning while one of its servers harms it.
PHASES = st.tuples(st.sampled_from(sorted(STEPS)), st.sampled_from(sorted(SERVICE_STEPS)), st.booleans()).filter(
    lambda phase: phase[0] != "blocked" or phase[1] in ("fine", "outage")
)


@hypothesis_settings(max_examples=30, deadline=None, derandomize=True)
@given(phases=st.lists(PHASES, min_size=2, max_size=6))
@example(phases=[("reduced", "outage", False), ("drained", "fine", False), ("drained", "outage", False)])
@example(phases=[("blocked", "fine", False), ("drained", "fine", True), ("drained", "outage", False)])
@example(phases=[("healthy", "outage", False), ("healthy", "warnings in turn", False), ("healthy", "outage", True)])
def test_a_receiver_has_one_open_page_exactly_while_users_are_harmed(phases):
    """Each phase of 40 minutes has a state of a server, one of its service, and perhaps a restart of IACE."""
    with Webhook() as webhook:
        notify = webhook.settings()
        daemon = Scripted(lambda: notify)
        was_harmed = False
        pages = 0
        for number, (server, service, restarts) in enumerate([*phases, ("healthy", "fine", False)]):
            daemon = Scripted(lambda: notify, daemon.notes) if restarts else daemon
            is_harmed = server == "blocked" or service == "outage"
            pages += is_harmed and not was_harmed
            was_harmed = is_harmed
            for second in (*range(0, 200, 10), 1000, 2390):
                daemon.conditions = STEPS[server] + SERVICE_STEPS[service](second)
                daemon.update(1000 + 2400 * number + second)
                assert second < 150 or len(open_pages(webhook)) == is_harmed
    assert sum((body["status"], body["severity"]) == ("problem", "critical") for body in webhook.bodies) == pages
    assert webhook.unresolved() == []


def service_messages(webhook, problem_at, length_s, restart_at=None, waits=None):
    """The second and the status of each message about a service whose servers are all in service."""
    daemon = Scripted(webhook.settings, waits=waits)
    sent = []
    for second in range(0, length_s, 10):
        if second == restart_at:
            daemon = Scripted(webhook.settings, daemon.notes)
        problem = problem_at(second)
        daemon.conditions = [of_service("shop", is_only_slow=problem == "slow")] * bool(problem)
        daemon.update(1000 + second)
        sent += [(second, body["status"]) for body in webhook.bodies[len(sent) :]]
    return sent


@pytest.mark.parametrize(
    ("problem_at", "reported_at"),
    [
        (lambda second: "failing" * (second < 150), [30]),
        (lambda second: "slow" * (second < 150), []),
        (lambda second: "slow" * (second < 300), [180]),
        (lambda second: "slow" if second < 100 else "failing" * (second < 200), [130]),
        (lambda second: "slow" if second < 100 else "failing" * (second < 110), []),
    ],
    ids=["failures", "a passing queue", "lasting slowness", "a queue, then failures", "a queue with a few failures"],
)
def test_mere_slowness_is_reported_after_three_minutes(webhook, problem_at, reported_at):
    """The queues of a busy service come and go by chance. Failures are reported after 30 s."""
    sent = service_messages(webhook, problem_at, 600)
    assert [second for second, status in sent if status == "problem"] == reported_at


@pytest.mark.parametrize("restart_at", [None, 500, 1500])
def test_a_problem_that_comes_and_goes_is_reported_twice(webhook, restart_at):
    """After its first return, its end waits for twice the pause. IACE remembers that when it restarts."""
    sent = service_messages(
        webhook, lambda second: "failing" * (second < 3600 and second % 600 < 200), 5000, restart_at
    )
    assert sent == [(30, "problem"), (260, "resolved"), (630, "problem"), (4000, "resolved")]


def test_a_drain_between_two_storms_has_its_message(webhook):
    """A storm that is kept open for its return no longer stands for the servers that it had."""
    storm = Condition(SubjectKind.CONTROLLER, "", "IaceStorm", servers=("shop/web1",), comes_and_goes=True)
    daemon = Scripted(webhook.settings)
    for second in range(600):
        is_storm = second < 100 or 400 <= second < 500
        daemon.conditions = [storm] * is_storm + [of_server("shop/web1")] * (second >= 510)
        daemon.update(1000.0 + second)
    sent = [(body["alert"], body["status"]) for body in webhook.messages]
    storms = [("IaceStorm", "problem"), ("IaceStorm", "resolved"), ("IaceStorm", "problem")]
    assert sent == [*storms, ("IaceNodeIsolated", "problem")]


def test_a_problem_that_is_back_after_half_an_hour_is_a_new_one(webhook):
    """Its end waits for a minute, like the first one."""
    sent = service_messages(webhook, lambda second: "failing" * (second % 2400 < 200), 3000)
    assert sent == [(30, "problem"), (260, "resolved"), (2430, "problem"), (2660, "resolved")]


def test_the_waits_of_release_2_3_can_be_set(webhook):
    """Slowness is reported after 30 s, and a problem that has come back ends after a minute too."""
    settings = configuration.load(None, {"problems": {"slow_wait_s": 30, "end_wait_max_s": 0}}, {}).problems
    waits = Waits(**settings.model_dump())
    sent = service_messages(webhook, lambda second: "slow" * (second % 600 < 200), 1200, waits=waits)
    assert sent == [(30, "problem"), (260, "resolved"), (630, "problem"), (860, "resolved")]
    assert Waits(**configuration.load(None, {}, {}).problems.model_dump()) == Waits()


@pytest.mark.parametrize(("calm_s", "pages"), [(40, 1), (600, 2), (3000, 2)])
def test_harm_after_a_long_warning_pages_again(webhook, calm_s, pages):
    """Its problem has never ended, but its page has."""
    daemon = Scripted(webhook.settings)
    for second in range(0, calm_s + 200, 20):
        is_calm = 100 <= second < 100 + calm_s
        harm = of_service("shop", news=(f"wave {int(second > 100)}",))
        daemon.conditions = [of_service("shop", "IaceSlowRatioUnhealthy") if is_calm else harm]
        daemon.update(1000 + second)
    statuses = [body["status"] for body in webhook.bodies if body["alert"] == "IaceOutage"]
    assert statuses == (["problem", "update"] if pages == 1 else ["problem", "resolved", "problem"])


def test_a_calm_page_of_format_4_ends_after_an_upgrade(webhook):
    """Its end says that the problem is not over."""
    before = Scripted(webhook.settings, conditions=[of_service("shop")]).update(1000, 1040)
    note = json.loads(before.notes[-1]) | {"version": 4}
    (notice,) = note["notices"]
    del notice["is_only_page"], notice["page"]["since_s"], notice["problem"]["calm_s"]
    notice["page"] |= {"critical_s": 900.0, "is_forgotten": True}
    notice["problem"]["alerts"] = [WARNINGS[0]]
    Scripted(webhook.settings, [json.dumps(note)], [of_service("shop", WARNINGS[0])]).update(5000)
    assert open_pages(webhook) == []
    assert "the problem of shop is no longer critical" in webhook.bodies[1]["text"]


@pytest.mark.parametrize("earlier", [[], [DRAINED]], ids=["a new problem", "after a drain"])
def test_harm_that_is_great_at_moments_gets_its_warning(webhook, earlier):
    """The page that is imminent again and again does not put it off."""
    daemon = Scripted(webhook.settings, conditions=earlier).update(980, 990)
    for second in range(0, 60, 5):
        imminent = of_server("shop/web-1", "IaceIsolationBlocked", wait=Wait.HARM)
        daemon.conditions = [imminent if second % 10 else of_server("shop/web-1", "IaceGravityWell")]
        daemon.update(1000 + second)
    assert [body["alert"] for body in webhook.bodies][len(earlier) :] == ["IaceGravityWell"]


def of_cluster(alert, subject=""):
    kind = by_name()[alert].subject
    return Condition(kind, subject, alert, topic="" if subject else alert, concerns=("",))


def test_the_drift_of_a_cluster_has_one_page(webhook):
    """A further limit updates it, and so does the end of healing. It is resolved when the last of them has gone."""
    steps = [of_cluster("IaceCoherenceCritical", "coherence"), of_cluster("IaceGasCritical", "gas")]
    steps.append(of_cluster("IaceHealingExhausted"))
    daemon = Scripted(webhook.settings)
    for second in range(0, 1200, 10):
        daemon.conditions = [step for number, step in enumerate(steps) if 0 <= second - 200 * number < 500]
        daemon.update(1000 + second)
    sent = [(body["status"], body["severity"], body["alert"]) for body in webhook.bodies]
    statuses = [("problem", "critical"), ("update", "info"), ("update", "info"), ("resolved", "critical")]
    assert sent == [(*status, "IaceCoherenceCritical") for status in statuses]
    assert webhook.bodies[-1]["text"].startswith("Resolved after 15 min")


def test_healing_that_has_given_up_pages(webhook):
    """No limit needs to be critical for that."""
    Scripted(webhook.settings, conditions=[of_cluster("IaceHealingExhausted")]).update(1000, 1040)
    assert [(body["alert"], body["severity"]) for body in webhook.bodies] == [("IaceHealingExhausted", "critical")]


def test_a_forced_return_updates_the_incident_at_a_pager(monkeypatch):
    """The update has the key of the page, so it wakes nobody again."""
    sent = []
    accepted = Delivery(delivered=True, answer="200")
    monkeypatch.setattr(notifications, "deliver", lambda _, message: sent.append(message) or accepted)
    monkeypatch.setattr(notifications, "obstacle", lambda _: "")
    settings = configuration.load(None, {"notify": {"url": "pagerduty://key@api"}}, {}).notify
    daemon = Scripted(lambda: settings)
    for second in range(0, 300, 10):
        blocked = of_server("shop/web-1", "IaceIsolationBlocked", news=(f"after {int(second > 100)} isolations",))
        daemon.conditions = [DRAINED if 100 <= second < 140 else blocked]
        daemon.update(1000 + second)
    page, update = sent
    assert (update.fields["status"], update.opens) == ("update", page.opens)


def test_a_summary_of_ends_pages_nobody():
    """Its severity is that of the problems that begin."""
    ended = Message(["Resolved"], {"status": "resolved", "severity": "critical"})
    assert notifications._summary([ended, ended], 2).fields["severity"] == "info"


def all_of(service):
    return [f"{service}/web-{number}" for number in range(1, 9)]


def reports(fleet, seconds):
    """Govern for a while; returns each report with the seconds at which it began and ended."""
    spans = {}
    by_labels = {}  # the texts of a page follow its news, and Alertmanager still takes it for the same alert
    for second in range(3, seconds, 3):
        fleet.ticks(3)
        fleet.clock.notify(fleet.daemon, 1000 + second)
        for sample in fleet.daemon.metrics().problems:
            first = by_labels.setdefault((sample.alert, sample.about, sample.service, sample.node), sample)
            spans.setdefault(first, [second, second])[1] = second
    return spans


@pytest.fixture
def night(tmp_path, monkeypatch, webhook, problem_clock):
    """Starts a daemon for the services shop and api, with faults whose seconds count from its start, 30 s ago."""
    started = []

    def start(isolation=(), signals=SIGNALS, notify=(), **faults):
        settings = {"isolation": {"probation_ticks": 20, **dict(isolation)}}
        settings["notify"] = {"url": webhook.url + PATH, **dict(notify)}
        settings["fleet"] = {"signals": signals, "quiet_check_s": 0}
        started.append(GoverningFleet(tmp_path, monkeypatch, ("shop", "api"), settings, **faults))
        started[0].clock = problem_clock
        return started[0].governing()

    yield start
    started[0].die()
    started[0].lease.__exit__(None, None, None)


ROLLOUT = [(name, 40 + 10 * number, 48 + 10 * number) for number, name in enumerate(all_of("shop"))]
BOTH = all_of("shop") + all_of("api")
EVENTS = {  # what happens, and each report: its alert, what it is about, and a part of its texts
    "maintenance": ({"held": [("shop/web-5", 40)]}, []),
    "rollout": ({"held": ROLLOUT}, []),
    "all fail for 3 s": ({"faults": [ServerFault(40, 42, "errors", BOTH, share=1.0)]}, []),
    "a slow service": (
        {"faults": [ServerFault(40, 110, "slow", all_of("api"), share=0.95)]},
        [("IaceOutage", "api", "api: all 8 servers are slow")],
    ),
    "both services slow": (
        {"faults": [ServerFault(40, 110, "slow", BOTH, share=0.95)]},
        [("IaceOutage", "api, shop", "a cause that the services api, shop share")],
    ),
    "twice the limit": (
        {"faults": [ServerFault(40, 130, "errors", all_of("api"), share=0.04)]},
        [("IaceErrorRatioUnhealthy", "api", "api: 4 % of requests answered with an error, above the limit of 2 %")],
    ),
    "still bad at its return": (
        {"faults": [ServerFault(40, 90, "errors", ["api/web-2"], share=0.5)], "isolation": {"backoff_base_s": 25}},
        [("IaceNodeIsolated", "api/web-2", "with an error, peers 0")],
    ),
    "recovered while it was held back": (
        {"faults": [ServerFault(40, 52, "errors", ["api/web-2"], share=0.9)], "isolation": {"quorum": 8}},
        [],
    ),
    "at the limit": (
        {"faults": [ServerFault(40, 110, "errors", ["api/web-2"], share=0.9)], "isolation": {"quorum": 8}},
        [("IaceIsolationBlocked", "api/web-2", "iace explain")],
    ),
    "at the limit, while users are fine": (
        {"faults": [ServerFault(40, 110, "errors", ["api/web-2"], share=0.12)], "isolation": {"quorum": 8}},
        [("IaceGravityWell", "api/web-2", "isolation.quorum")],
    ),
}


@pytest.mark.parametrize("event", EVENTS)
def test_one_problem_is_one_alert_and_one_message(night, webhook, event):
    """Both end after the problem has, and nothing follows. What operators know of, or what passes, has neither."""
    happening, expected = EVENTS[event]
    spans = reports(night(**happening), 240)
    assert [(sample.alert, sample.about) for sample in spans] == [(alert, about) for alert, about, _ in expected]
    for (sample, (_, ended_s)), (_, _, text) in zip(spans.items(), expected, strict=True):
        assert text in f"{sample.description} {sample.to_do}"
        # A service's figures are in its first line, and a server's message ends with those of its service.
        assert re.search("servers in service; " if sample.node else r"\A.*% of requests", sample.description)
        assert ("drained by IACE" in sample.description) == (sample.alert == "IaceNodeIsolated")
        assert happening["faults"][0][1] - 30 < ended_s < 237
    assert [body["status"] for body in webhook.bodies] == ["problem", "resolved"] * len(expected)


@pytest.mark.proof
def test_a_daemon_sees_a_fault_of_an_hour_through(night, webhook):
    """The server returns by itself, after three messages."""
    fleet = night(faults=[ServerFault(40, 3640, "errors", ["api/web-2"], share=0.5)])
    assert [sample.alert for sample in reports(fleet, 4500)] == ["IaceNodeIsolated", "IaceNodeOutLong"]
    assert [body["status"] for body in webhook.messages] == ["problem", "problem", "resolved"]
    assert fleet.node("api/web-2")["status"] == "healthy"


def test_servers_that_take_turns_at_the_limit_are_reported_once(night):
    """There is one alert for the isolation and one for the limit, whichever is out. A warning precedes the page."""
    faults = [
        ServerFault(40, 900, "errors", ["api/web-1"], share=0.9),
        ServerFault(55, 900, "errors", ["api/web-2"], share=0.5),
    ]
    fleet = night({"quorum": 7}, faults=faults)
    alerts = [sample.alert for sample in reports(fleet, 180)]
    assert fleet.kinds().count("ISOLATION_VERIFIED") > 1
    assert alerts == ["IaceNodeIsolated", "IaceGravityWell", "IaceIsolationBlocked"]


def test_a_server_that_waits_for_a_person_says_so_and_outlasts_a_restart(night):
    """The alerts are the same right after the start, so Alertmanager neither resolves nor repeats them."""
    fleet = night(
        {"flap_offences": 2, "backoff_base_s": 20}, faults=[ServerFault(40, 900, "errors", ["api/web-2"], share=0.5)]
    )
    isolated, waiting = reports(fleet, 90)
    assert (isolated.alert, waiting.alert) == ("IaceNodeIsolated", "IaceNodeOutLong")
    assert "until a person acts" in waiting.description
    assert "iace restore api/web-2" in waiting.to_do
    fleet.restart()
    fleet.clock.notify(fleet.daemon, 2000)
    assert fleet.daemon.metrics().problems == (isolated, waiting)
    fleet.clock.notify(fleet.daemon, 2100)  # without a tick, so it has not connected
    *earlier, unconnected = fleet.daemon.metrics().problems
    assert (earlier, unconnected.alert) == ([isolated, waiting], "IacePlantDown")


def test_a_lower_weight_is_a_state_of_its_own(night, webhook, tmp_path, monkeypatch):
    """The alert, the metrics and the API say which share the server gets, and none calls it out of service."""
    monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 0.0)  # or a scrape may lack the latest ticks
    fleet = night({"quorum": 8}, faults=[ServerFault(40, 900, "errors", ["api/web-2"], share=0.9)])
    with_weights(fleet.fleet, BOTH)
    (sample,) = reports(fleet, 30)
    assert (sample.alert, sample.node) == ("IaceTrafficReduced", "api/web-2")
    assert re.match(r"Bad server api/web-2: .* an error.*\napi/web-2 gets \d+ % of its requests", sample.description)
    assert [body["alert"] for body in webhook.bodies] == ["IaceTrafficReduced"]
    client = create_app(fleet.daemon, fleet.load().api, TokenFile(tmp_path / FILE)).test_client()
    scrape = client.get("/metrics").text
    (node,) = client.get("/api/nodes?status=reduced").json["nodes"]
    assert 0.0 < node["weight_share"] <= 0.1
    assert f'iace_node_weight_ratio{{cluster="api",node="api/web-2",service="api"}} {node["weight_share"]}' in scrape
    for series in ('iace_nodes{status="reduced"}', 'iace_service_reduced{service="api"}', "iace_reductions_total"):
        assert f"{series} 1.0" in scrape
    assert not re.search(
        r'^iace_(node_out|nodes\{status="isolated|service_(out|bad)|isolations_t)\S* 1', scrape, re.MULTILINE
    )
    assert client.get("/api/nodes?status=out").json["total"] == 0


def test_problems_and_metrics_show_an_isolation_at_once(night, monkeypatch):
    """They do not wait for their next refresh, so they agree with the list of servers."""
    monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 3600.0)
    fleet = night(faults=[ServerFault(40, 900, "errors", ["api/web-2"], share=0.9)])
    fleet.until(lambda: fleet.node("api/web-2")["status"] == "isolated")
    assert "IaceNodeIsolated" in [problem["alert"] for problem in fleet.daemon.state()["problems"]]
    assert fleet.daemon.metrics().nodes["isolated"] == 1


def test_errors_during_a_deployment_have_a_remedy(night):
    """Each new server fails for 10 s, and none is isolated meanwhile."""
    faults = [
        ServerFault(40 + 10 * number, 49 + 10 * number, "errors", [name], share=0.24)
        for number, name in enumerate(all_of("shop"))
    ]
    fleet = night(faults=faults, started={f"s{number + 1}": 40 + 10 * number for number in range(8)})
    assert fleet.submit(StartDeployment("shop", 900.0)).accepted
    fleet.ticks(80)
    shop = fleet.daemon.services()[0]
    assert (shop["alert"], shop["out"]) == ("IaceErrorRatioUnhealthy", 0)
    assert "roll back" in shop["to_do"]


def test_a_first_isolation_can_be_counted(night):
    """`increase()` needs a counter's 0 before its first step, also for signals that are not in the configuration."""
    fleet = night(signals={"errors": SIGNALS["errors"]})
    fleet.ticks(3)
    assert fleet.daemon.metrics().isolations == {"errors": 0, "slow": 0, "operator": 0}


def with_attributes(fleet, **attributes):
    """Give each server of a virtual fleet attributes, each by a function of its name."""
    observe, values = fleet.fleet.observe, {}
    for server in BOTH:
        values[server] = {name: value(server) for name, value in attributes.items()}
    fleet.fleet.observe = lambda *_: [
        replace(own, fleet=own.fleet.with_servers(attributes=values)) for own in observe()
    ]
    return fleet


ODD_NAMES = ["web3", "outbound|8080||shop/10.0.0.3:80", "it's  NODE\x1b[31m"]


@pytest.mark.parametrize("name", ODD_NAMES)
def test_a_name_says_nothing_about_the_service_and_stays_one_word(night, webhook, name):
    """The alert and the message have the server's real service, and every command on it is quoted."""
    nodes = tuple(name if server == "api/web-2" else server for server in BOTH)
    fleet = night(faults=[ServerFault(40, 900, "errors", [name], share=0.9)], nodes=nodes)
    (sample,) = reports(fleet, 30)
    (body,) = webhook.bodies
    assert (sample.service, body["service"], body["servers"]) == ("api", "api", [name])
    assert sample.command == iace_command("explain", name)
    explained, problems = fleet.daemon.explain(name)["node"], fleet.daemon.state()["problems"]
    for text in (body["text"], sample.to_do, explained["to_do"], problems[0]["to_do"]):
        assert iace_command("restore", name, "--reason", "TEXT") in text


ON_NODE_17 = ["api/web-1", "api/web-2", "shop/web-1", "shop/web-2"]


def test_servers_on_a_bad_node_have_one_alert(night, webhook):
    """It names the node and the command, and lasts until all are back. Other problems have their own alerts."""
    faults = [
        ServerFault(40, 80, "errors", ON_NODE_17, share=0.5),
        ServerFault(40, 80, "errors", ["shop/web-5"], share=0.9),
    ]
    faults.append(ServerFault(55, 110, "slow", BOTH, share=0.95))
    fleet = night({"fraction_max": 0.4}, faults=faults)
    with_attributes(fleet, kubernetes_node=lambda name: "node-17" if name in ON_NODE_17 else f"node-{name[-1]}")
    spans = reports(fleet, 330)
    assert sorted(sample.about for sample in spans) == ["api, shop", "node-17", "shop/web-5"]
    (shared,) = [sample for sample in spans if sample.about == "node-17"]
    assert shared.description.startswith("4 of 5 bad servers run on node-17, none of the 11 healthy ones: api/web-1")
    assert "kubectl drain node-17" in shared.to_do
    assert 110 < spans[shared][1] < 327
    messages = [(body["status"], body["servers"]) for body in webhook.bodies if "CommonCause" in body["alert"]]
    assert messages == [("problem", ON_NODE_17), ("resolved", messages[1][1])]


@pytest.mark.parametrize(
    ("quorum", "share", "severity"),
    [(2, 0.5, "warning"), (7, 0.9, "critical"), (8, 0.06, "warning")],
    ids=["all are isolated", "some still fail requests", "few requests fail"],
)
def test_a_common_cause_is_critical_only_if_users_are_harmed(night, webhook, quorum, share, severity):
    """The warning names the cause as well."""
    fleet = night({"fraction_max": 0.4, "quorum": quorum}, faults=[ServerFault(40, 900, "errors", ON_NODE_17, share)])
    with_attributes(fleet, kubernetes_node=lambda name: "node-17" if name in ON_NODE_17 else f"node-{name[-1]}")
    reports(fleet, 90)
    assert min(body["severity"] for body in webhook.bodies) == severity
    assert all("node-17" in body["text"] for body in webhook.bodies)


@pytest.mark.parametrize(
    ("notify", "quorum", "messages"),
    [({"format": "slack"}, 2, 1), ({"format": "slack"}, 8, 2), ({"format": "slack", "resolved": "all"}, 2, 2)],
)
def test_a_chat_hears_of_an_end_if_the_problem_needed_an_operator(night, webhook, notify, quorum, messages):
    """With a quorum of 8 the bad server stays in service; otherwise IACE isolates and readmits it by itself."""
    fleet = night({"quorum": quorum}, notify=notify, faults=[ServerFault(40, 90, "errors", ["api/web-2"], share=0.9)])
    reports(fleet, 240)
    assert (len(webhook.bodies), fleet.daemon.metrics().problems) == (messages, ())


def test_events_name_the_operator_and_metrics_do_not(night, tmp_path):
    """A verified isolation has the author and the reason of its decision, in the list and in the stream."""
    fleet = night()
    assert fleet.submit(Isolate("api/web-2"), reason="INC-7").accepted
    (sample,) = reports(fleet, 15)
    assert "drained by an operator" in sample.description
    assert not {"ann", "INC-7"} & set(re.findall(r"[\w-]+", str(sample)))
    tokens = TokenFile(tmp_path / FILE)
    client = create_app(fleet.daemon, fleet.load().api, tokens).test_client()
    query = "kind=ISOLATION_VERIFIED&service=api&node=web-2&by=ann"
    assert client.get(f"/api/events?{query}").json["events"] == []  # or the filter would reveal the name
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {tokens.create('ops', Role.OPERATOR)}"
    (event,) = client.get(f"/api/events?{query}").json["events"]
    assert (event["node"], event["service"], event["by"]) == ("api/web-2", "api", "ann")
    assert "INC-7" in event["reason"]
    with client.get(f"/api/events/stream?{query}&limit=1", headers={"Last-Event-ID": event["seq"] - 1}) as stream:
        seq, kind, data = stream.text.split("\n\n")[1].splitlines()
    assert (seq, kind, json.loads(data[6:])) == (f"id: {event['seq']}", "event: ISOLATION_VERIFIED", event)
    assert client.get("/api/events?kind=ISOLATION_VERIFIED&service=shop").json["events"] == []
    assert [client.get(f"/api/events?{wrong}").status_code for wrong in ("kind=ISOLATED", "service=ap")] == [404, 404]


def test_messages_wait_for_a_webhook_that_refuses_them(webhook):
    """The cause is shown without the secret URL, and another process sends what is missing."""
    webhook.status = 404
    first = Scripted(webhook.settings, conditions=[DRAINED]).update(1000, 1010)
    assert first.failure == "127.0.0.1 answered 404: Cannot POST /…/T0001/…"
    webhook.status = 200
    second = Scripted(webhook.settings, first.notes).update(1020, 1090, 1100)
    assert [body["status"] for body in webhook.bodies] == ["resolved"]
    assert [name for name, value in json.loads(second.notes[-1]).items() if value] == ["version"]


def test_a_backup_that_waits_for_approval_has_one_message(webhook):
    """It is a problem of its service, and names the server that an operator must approve."""
    waiting = of_service("shop", "IaceApprovalWaiting", servers=("shop/web1",))
    daemon = Scripted(webhook.settings, conditions=[waiting, of_server("shop/web1", "IaceGravityWell")])
    to_do = "iace approve shop/web1"
    daemon.services["shop"] = {"alert": "IaceApprovalWaiting", "problem": "it is bad", "to_do": to_do}
    daemon.update(1000, 1010, 1050)
    assert [(body["servers"], to_do in body["text"]) for body in webhook.bodies] == [(["shop/web1"], True)]


def test_many_problems_share_a_message(webhook):
    """The fifth message counts the others, and then there is none for a while."""
    Scripted(webhook.settings, conditions=[of_server(f"shop-{number}/web-1") for number in range(30)]).update(
        1000, 1010, 1020
    )
    assert [body["status"] for body in webhook.bodies] == ["problem"] * 4 + ["summary"]
    assert webhook.bodies[-1]["count"] == 26


@pytest.mark.parametrize(
    ("form", "shown"),
    [
        ("slack", "&lt;!channel&gt; @here *bold* &lt;@7&gt; [a](http://b)"),  # with "mrkdwn": false
        ("mattermost", "<\u200b!channel\\> @\u200bhere \\*bold\\* <\u200b@\u200b7\\> \\[a\\](http://b)"),
        ("discord", "<\u200b!channel\\> @\u200bhere \\*bold\\* <\u200b@\u200b7\\> \\[a\\](http://b)"),
        ("teams", HOSTILE),  # in a TextRun, which is never formatted
        ("json", HOSTILE),
    ],
)
def test_chats_show_text_as_it_is(webhook, form, shown):
    """Names of servers and reasons of operators mention nobody, and have no links."""
    assert deliver(webhook.settings(format=form), Message([HOSTILE])).delivered
    (body,) = webhook.bodies
    card = body.get("attachments", [{"content": {"body": [{"inlines": [{}]}]}}])[0]["content"]["body"][0]["inlines"][0]
    assert (body.get("text") or body.get("content") or card["text"]) == shown
    assert body.get("mrkdwn") == {"slack": False}.get(form)


def test_a_program_gets_a_mail(tmp_path):
    """It reads the message from its standard input, like sendmail."""
    script = f"import sys; open({str(tmp_path / 'mail')!r}, 'w').write(sys.stdin.read()); sys.exit('no such user')"
    settings = configuration.load(None, {"notify": {"command": [sys.executable, "-c", script]}}, {}).notify
    assert deliver(settings, TEST).answer.endswith("ended with exit code 1: no such user")
    assert "Subject: IACE: This is a test of IACE\n" in (tmp_path / "mail").read_text()


def test_the_command_prints_the_answer_and_the_configuration_hides_the_webhook(webhook, capsys, monkeypatch):
    """What `iace config show` prints can be shared."""
    assert cli.main(["notify", "--test", webhook.url + PATH]) == 0
    assert capsys.readouterr().out == "127.0.0.1 answered 200: ok\n"
    monkeypatch.setenv("IACE_NOTIFY__URL", webhook.url + PATH)
    assert cli.main(["config", "show"]) == 0
    assert "# url is set, and secret" in capsys.readouterr().out
