"""A message begins with the service, the harm and the likely cause. Then come what IACE does, and one thing to do."""

from dataclasses import replace

import pytest
from problem_stage import Scripted, of_server, of_service

from controller.config import loader
from controller.views.alerting import notifications
from controller.views.alerting.message_texts import beginning_lines
from controller.views.alerting.messages import Delivery
from controller.views.report.event_text import texts
from controller.views.status.service_problems import service_problem, service_problems
from metrics.figures import MoreRequests, SharedFault, Slowdown
from metrics.time_text import DAY_S, time_of_day
from state.nodes.changes.change import Change, ChangeKind
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.queueing_servers import HEALTHY, idle
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import MIDNIGHT_S, VirtualDaemon, virtual_machine

CALM_S = MIDNIGHT_S + 12 * 3600.0 + 44 * 60.0
SERVERS = ("shop/web1", "shop/web2", "shop/web3", "shop/web4")
SLOWDOWN = Slowdown(CALM_S + 300.0, 289.0, CALM_S + 20.0, 48.0, CALM_S)
CRAWL = MoreRequests(5.1, 8.2, "GET /export/*")
ROLLING = Change(ChangeKind.RESTARTED, CALM_S, CALM_S + 40.0, SERVERS, 4, is_rolling=True)
SLOW = "shop takes 289 ms instead of 48 ms, "


@pytest.fixture(scope="module")
def healthy_status(tmp_path_factory):
    """That of a daemon with the services shop and api."""
    servers = Backends(idle(20, servers=4, rate=4.0, length_s=100.0, faulty=0), "shop")
    servers.add_server("api1", "api", HEALTHY)
    with (
        virtual_machine(lambda: servers.now_s, RuntimeApi([servers]), print),
        VirtualDaemon(tmp_path_factory.mktemp("data"), {}) as daemon,
    ):
        for second in range(1, 15):
            servers.advance_to(float(second))
            daemon.run_jobs(second)
        return daemon.port._status


def with_changes(status, *changes):
    return replace(status, now_s=CALM_S + 300.0, decided=replace(status.decided, changes={"shop": changes}))


def slow(name="shop", slowdown=SLOWDOWN, case="slowdown", **figures):
    return of_service(name, figures={"case": case, "slowdown": slowdown, "earlier_ms": 48.0, **figures})


def moved(change, by_s):
    return replace(change, from_s=change.from_s + by_s, until_s=change.until_s + by_s)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (ROLLING, "since a rolling restart at 12:44 UTC"),
        (moved(ROLLING, -300.0), "4 min after a rolling restart at 12:39 UTC"),
        (replace(ROLLING, is_rolling=False), "since web1, web2, web3, web4 were restarted at 12:44 UTC"),
        (moved(ROLLING, -3600.0), None),
        (moved(ROLLING, 45.0), None),
        (replace(ROLLING, servers=SERVERS[:1], count=1, is_rolling=False), None),
        (replace(ROLLING, repaired=SERVERS), None),
        (Change(ChangeKind.REQUESTS_LEFT, CALM_S, CALM_S, other="api"), None),
    ],
    ids=["at once", "earlier", "together", "long before", "later", "one of four", "repairs", "fewer requests"],
)
def test_only_a_related_change_from_just_before_is_the_cause(healthy_status, change, cause):
    """Without one, the first line says since when the service is slow, and no rollback is advised."""
    problem = service_problem(with_changes(healthy_status, change), slow())
    assert problem.headline == SLOW + (cause or "since 12:44 UTC")
    assert ("roll it back" in problem.to_do, problem.other_changes) == (cause is not None, "")


@pytest.mark.parametrize(
    "case",
    [
        *("slowdown", "slow_group", "only_server_bad", "deploying", "at_balancer"),
        *("partly_out", "one_source", "over_limit", "no_single_cause"),
    ],
)
def test_more_requests_are_no_reason_for_a_rollback(healthy_status, case):
    """A release at the same time is still named."""
    condition = slow(more_requests=CRAWL, case=case, group="", has_drained=False)
    problem = service_problem(with_changes(healthy_status, ROLLING), condition, ("api", "shop"))
    assert problem.headline == SLOW + "since its requests rose from 5 to 8 a second, for GET /export/*"
    assert problem.to_do == texts()["problems"]["more_requests"]["to_do"]
    assert "a rolling restart at 12:44 UTC" in problem.text


def test_a_route_stays_text(healthy_status):
    """Clients choose it, so it is neither a format nor a control sequence, and it is cut."""
    more = MoreRequests(0.2, 0.4, "GET /{service}\x1b[2J\n" + "x" * 500)
    headline = service_problem(healthy_status, slow(more_requests=more)).headline
    assert "from 0.2 to 0.4 a second, for GET /{service} [2J x" in headline
    assert len(headline) < 200


def test_a_change_of_a_service_comes_before_a_cause_that_services_share(healthy_status):
    """The other service has only the shared advice."""
    problems = service_problems(with_changes(healthy_status, ROLLING), {name: slow(name) for name in ("api", "shop")})
    assert problems["api"].to_do.startswith("Look for a cause that the services api, shop share")
    assert problems["shop"].to_do.startswith("If that change was a release, roll it back. Otherwise look for a cause")


def test_slow_servers_are_not_said_to_fail(healthy_status):
    """No request has failed."""
    outage = SharedFault(4, 0.9, "over 100 ms", busy=4, is_slow=True)
    problem = service_problem(healthy_status, of_service("shop", figures={"case": "outage", "outage": outage}))
    assert problem.headline == "shop: all 4 servers are slow (90 % of requests over 100 ms)"


def test_a_time_has_its_date_unless_that_is_today():
    """It always has its zone."""
    assert time_of_day(CALM_S, CALM_S + 60.0) == "12:44 UTC"
    assert time_of_day(CALM_S, MIDNIGHT_S + DAY_S) == "2026-01-07 12:44 UTC"


@pytest.fixture
def daemon(monkeypatch):
    """One with prescribed conditions, whose messages are in `sent`."""
    sent = []
    accepted = Delivery(delivered=True, answer="200")
    monkeypatch.setattr(notifications, "deliver", lambda _, message: sent.append(message) or accepted)
    settings = loader.load(None, {"notify": {"url": "http://webhook.invalid/"}}, {}).notify
    scripted = Scripted(lambda: settings)
    scripted.sent = sent
    return scripted


def test_a_bad_server_is_named_with_its_harm(daemon):
    """The next line says what IACE did."""
    first, second, *_ = beginning_lines(daemon, [of_server("shop/web1")])
    assert (first, second) == ("Bad server shop/web1: 30 % failed", "It was drained by IACE, which waits")


def test_each_service_of_a_message_has_its_own_advice(daemon):
    """The first line names both, and only the first step of each is sent."""
    for name, step in (("api", "Add servers"), ("shop", "Roll back")):
        daemon.services[name] = {"alert": "IaceOutage", "to_do": f"{step}. Also: Wait", "steps": [step, "Wait"]}
    daemon.services["shop"]["servers"] = [{"node": "shop/web1", "status": "isolated", "by": "policy"}]
    first, *lines, to_do = beginning_lines(daemon, [slow("api"), slow("shop")])
    assert (first.startswith("Slow service: api"), first.endswith("Also affected: shop")) == (True, True)
    assert "IACE has drained shop/web1" in lines
    assert to_do == "For api: Add servers. For shop: Roll back. More: iace status"


@pytest.mark.parametrize(
    ("slow_for_s", "time_ms", "headline"),
    [
        (120, 89.0, "Resolved: shop is back at 89 ms, after 2 min at 690 ms"),
        (120, None, "Resolved after 2 min: shop has recovered"),
        (30, 89.0, "Resolved after 2 min: shop has recovered"),
    ],
    ids=["with figures", "no response time", "mostly failures"],
)
def test_the_end_of_slowness_has_the_figures_that_iace_knows(daemon, slow_for_s, time_ms, headline):
    """The fading ones of its last seconds do not count."""
    daemon.services["shop"] = {"response_ms": time_ms}
    for second in range(0, 200, 5):
        slowdown = replace(SLOWDOWN, time_ms=690.0 if second < 100 else 135.0)
        condition = slow(slowdown=slowdown) if second < slow_for_s else of_service("shop")
        daemon.conditions = [condition] if second < 120 else []
        daemon.update(1000 + second)
    assert daemon.sent[-1].lines[0] == headline
