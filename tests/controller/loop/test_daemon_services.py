"""Queries and commands of a daemon that governs several services."""

import io
import re
from dataclasses import replace

import numpy as np
import pytest
from governed_fleet import SIGNALS, GoverningFleet
from rich.console import Console
from virtual_fleet import WINDOWS_S, ServerFault, VirtualFleet

from controller.commands import tables
from controller.commands.screens.explanation import explanation as explanation_screen
from controller.commands.screens.services import one_service, overview
from controller.commands.screens.status import status as status_screen
from controller.views.api.port import AmbiguousNameError
from controller.views.status.event_index import EventIndex
from metrics.errors import PlantRefusedError
from metrics.fleet.peer_findings import PeerFindings
from metrics.observation import Capability, ServiceRequests
from state.action import Approve, Isolate, Pause, Restore, Resume, StartDeployment
from state.nodes.evidence.evidence import ServingChanges
from testbed.real.fleet_nodes import changed

BAD = ServerFault(60, 5000, "errors", ["shop/web-3", "api/web-2", "search/web-1"], share=0.3)
RECOVERING = (
    r"web-2 \(was bad a moment ago; now not clearly worse than its peers; "
    r"recent figures for errors: [\d.]+ % of requests answered with an error, peers [\d.]+ %\)"
)
MODES = {"api": {"mode": "approve"}, "search": {"mode": "observe"}}
ONLY_SHOP = {
    "fleet": {
        "signals": SIGNALS,
        "quiet_check_s": 0,
        "actuator": {"kind": "haproxy", "backend": "shop", "sockets": ["/run/haproxy.sock"]},
    }
}


@pytest.fixture
def governing(tmp_path, monkeypatch):
    """Returns a function that starts a daemon for the given services and faults."""
    made = []

    def start(*names, ticks=50, **fleet):
        made.append(GoverningFleet(tmp_path, monkeypatch, names, **fleet))
        made[-1].governing().ticks(ticks)
        return made[-1]

    yield start
    for daemon in made:
        daemon.die()
        daemon.lease.__exit__(None, None, None)


def text(view):
    console = Console(file=io.StringIO(), width=100)
    console.print(view)
    return console.file.getvalue()


def test_services_with_a_problem_come_first_and_all_fit_one_screen(governing):
    """With 300 services the status lists those with a problem, the number of others, and what to do."""
    names = [f"shop-{number:03}" for number in range(300)]
    bad = [f"{name}/web-1" for name in names[::20]]
    daemon = governing(*names, ticks=40, faults=[ServerFault(31, 5000, "errors", bad, share=0.3)]).daemon
    status = text(status_screen(daemon.state()))
    assert len(status.splitlines()) <= 30
    assert "285 services without a known problem" in status
    small = Console(file=io.StringIO(), width=80, height=24, force_terminal=True, color_system=None)
    small.print(status_screen(daemon.state()))
    assert len(small.file.getvalue().splitlines()) < 24
    assert daemon.services()[0]["worst_nodes"] == ["shop-000/web-1"]
    assert daemon.services()[15]["problem"] is None


def test_a_dozen_healthy_services_are_named(governing):
    """A new user checks that IACE knows every backend."""
    names = [f"shop-{letter}" for letter in "abcdefghijkl"]
    status = text(status_screen(governing(*names, ticks=40).daemon.state()))
    assert f"12 services without a known problem: {', '.join(names)}" in " ".join(status.split())


def test_a_service_with_too_few_counts_is_only_observed(governing):
    """Backends whose servers get different requests show this mode, whatever is configured."""
    watched = frozenset(f"shop/web-{number}" for number in range(1, 9))
    services = governing("shop", "api", ticks=5, watched_only=watched).daemon.services()
    assert {service["service"]: service["mode"] for service in services} == {"shop": "observe", "api": "act"}


@pytest.mark.parametrize("can_drain", [True, False])
def test_a_watched_server_gets_only_advice_that_works(governing, can_drain):
    """`iace isolate` is not suggested where the balancer would refuse it."""
    bad = ["shop/web-1"]
    fleet = governing(
        "shop",
        "api",
        faults=[ServerFault(20, 5000, "errors", bad, share=0.5)],
        ticks=80,
        watched_only=bad,
        not_drainable=() if can_drain else bad,
    )
    advice = fleet.daemon.explain(bad[0])["node"]["to_do"]
    assert ("iace isolate" in advice, "drain it at the load balancer" in advice) == (can_drain, not can_drain)
    assert can_drain or "iace isolate" not in text(status_screen(fleet.daemon.state()))


def test_services_that_are_slow_as_a_whole_all_have_a_problem(governing, monkeypatch):
    """Each of them is named, with the same advice only once."""
    monkeypatch.setattr(PeerFindings, "outages", lambda *_: ())  # slow requests are no outage
    servers = [f"{name}/web-{number}" for name in ("shop", "api") for number in range(1, 9)]
    fleet = governing("shop", "api", "mail", faults=[ServerFault(100, 5000, "slow", servers, share=0.9)], ticks=200)
    problems = {service["service"]: service["problem"] for service in fleet.daemon.services()}
    assert problems["mail"] is None
    assert all("most servers are slow" in problems[name] for name in ("shop", "api"))
    status = text(status_screen(fleet.daemon.state()))
    assert status.count("Look for a cause that the services api, shop share") == 1
    assert fleet.daemon.state()["service_counts"]["healthy"] == 1


def change_signals(monkeypatch, changes):
    """Let the fleet show what `changes` returns for its signals."""
    observe = VirtualFleet.observe

    def observe_changed(fleet, *arguments):
        return [replace(own, fleet=changed(own.fleet, **changes(own.fleet))) for own in observe(fleet, *arguments)]

    monkeypatch.setattr(VirtualFleet, "observe", observe_changed)


def test_a_slightly_slower_server_is_shown_without_a_problem(governing, monkeypatch):
    """It is not called "like its peers", and nobody is alerted."""
    figures = "response time 150 ms, peers 100 ms, for 2 min"
    change_signals(monkeypatch, lambda _: {"slower": {"shop/web-2": figures}})
    daemon = governing("shop", "api", ticks=40).daemon
    state = daemon.state()
    assert (state["slower_nodes"], state["problems"], state["service_counts"]["healthy"]) == (["shop/web-2"], [], 2)
    assert "iace explain shop/web-2" in text(status_screen(state))
    explanation = " ".join(text(explanation_screen(daemon.explain("shop/web-2"))).split())
    assert figures in explanation
    assert "like its peers" not in explanation


@pytest.mark.parametrize(("failing", "share", "is_named"), [([2], 0.6, True), (range(1, 9), 0.06, False)])
def test_a_server_that_has_most_errors_is_named_before_it_is_judged(governing, monkeypatch, failing, share, is_named):
    """In a crash loop it never runs for long enough to be compared. Errors of all servers have no single cause."""
    change_signals(monkeypatch, lambda own: {"evidence_s": np.where(np.arange(16) == 1, 2.0, own.counts.evidence_s)})
    faults = [ServerFault(1, 5000, "errors", [f"shop/web-{number}" for number in failing], share=share)]
    problem = governing("shop", "api", faults=faults).daemon.services()[0]["problem"]
    assert ("mostly at shop/web-2" in problem, "no single server" in problem) == (is_named, not is_named)


def test_requests_that_fail_at_the_balancer_are_a_problem(governing, monkeypatch):
    """No server has an error, as behind a circuit breaker."""
    requests = np.outer(WINDOWS_S, [100.0, 100.0])
    clients = ServiceRequests(WINDOWS_S, requests, requests * [0.19, 0.0], np.zeros(2), np.zeros((3, 2)))
    change_signals(monkeypatch, lambda _: {"service_requests": clients})
    shop, api = governing("shop", "api").daemon.services()
    assert (shop["error_ratio"], shop["alert"]) == (pytest.approx(0.19), "IaceErrorRatioCritical")
    assert api["problem"] is None


def test_services_without_measurements_are_not_called_bad(governing):
    """After a restart of the balancer its counters are empty, and what was measured before is no evidence."""
    servers = [f"shop/web-{number}" for number in range(1, 9)]
    faults = [ServerFault(100, 200, "slow", servers, share=0.9), ServerFault(201, 5000, "silent", servers)]
    fleet = governing("shop", "api", faults=faults, ticks=150)
    assert fleet.daemon.service("shop")["problem"]
    fleet.until(lambda: fleet.daemon.service("shop")["unseen"] == 8)
    assert fleet.daemon.service("shop")["problem"] is None


def test_a_dry_run_isolates_none_whatever_the_mode(governing, monkeypatch):
    """The mode has no effect then, except that it reports."""
    monkeypatch.setattr(GoverningFleet, "dry_run", True)
    fleet = governing("shop", "search", settings={"services": MODES}, ticks=5)
    assert "mode act, without effect at present: this is a dry run" in text(one_service(fleet.daemon.service("shop")))
    assert fleet.daemon.service("search")["inactive"] is None


def test_without_a_balancer_no_isolation_is_recommended(governing):
    """IACE could not carry it out; it says that it only watches, and how to change that."""
    fleet = governing("shop", "api", settings={"services": MODES}, faults=[BAD], ticks=5)
    fleet.fleet.named = replace(fleet.fleet.named, capabilities=frozenset({Capability.NODES}))
    fleet.restart()
    fleet.ticks(100)
    service = fleet.daemon.service("api")
    assert service["inactive"] == "no load balancer is configured"
    assert service["to_do"].startswith("Repair api/web-2")
    assert "iace isolate" not in fleet.daemon.explain("api/web-2")["node"]["to_do"]
    fleet.daemon.flush()
    assert [server["node"] for server in fleet.daemon.service_report("api", 3600.0)["would_isolate"]] == ["api/web-2"]


def test_a_request_for_a_server_that_recovers_is_not_recommended(governing):
    """It ends by itself soon, and an approval would be refused until then."""
    fault = ServerFault(60, 110, "errors", ["api/web-2"], share=0.3)
    fleet = governing("shop", "api", settings={"services": MODES}, faults=[fault], ticks=70)
    assert "iace approve api/web-2" in fleet.daemon.service("api")["to_do"]
    fleet.until(lambda: fleet.node("api/web-2")["status"] == "healthy")
    assert fleet.daemon.approvals()
    assert fleet.submit(Approve("api/web-2")).guard == "not_bad"
    service = fleet.daemon.service("api")
    assert re.fullmatch(RECOVERING, service["problem"])
    assert "iace approve" not in service["to_do"]
    fleet.until(lambda: not fleet.daemon.approvals())
    assert fleet.daemon.service("api")["problem"] is None


def test_an_operators_isolation_has_no_measured_reason(governing):
    """The status names the operator, and the reason as given."""
    fleet = governing("shop", "api")
    assert fleet.submit(Isolate("shop/web-4", None), reason="new disk").accepted
    fleet.ticks(3)
    assert fleet.daemon.service("shop")["problem"] == "web-4 (drained by ann: new disk)"


def test_another_balancer_can_join(governing):
    """The data directory stays that of the same servers if a balancer is added, removed or named in another order."""
    fleet = governing("shop", ticks=5)
    for name in ("/a.sock", "/b.sock, /a.sock", "/b.sock"):
        fleet.fleet.named = replace(fleet.fleet.named, name=f"fleet, {name}" if name == "/a.sock" else name)
        fleet.restart()
        fleet.ticks(1)
    fleet.fleet.named = replace(fleet.fleet.named, name="/c.sock")
    fleet.restart()
    fleet.daemon.tick()
    assert "has the history of /b.sock, not of /c.sock" in str(fleet.daemon.error)


def test_services_that_fail_come_before_isolated_servers(governing):
    """An outage must not be hidden by services in which IACE has already isolated the bad server."""
    faults = [
        ServerFault(31, 5000, "errors", [f"z/web-{n}" for n in range(1, 9)], share=0.8),
        ServerFault(31, 5000, "errors", ["a/web-1"], share=0.3),
    ]
    faults.append(ServerFault(31, 5000, "errors", ["m/web-1"], share=0.3))
    fleet = governing("a", "b", "m", "z", settings={"services": {"m": {"mode": "observe"}}}, faults=faults)
    assert [service["service"] for service in fleet.daemon.services()] == ["z", "m", "a", "b"]


def test_a_failed_isolation_concerns_only_its_server(governing):
    """The status names the cause and the way out, and other services isolate their bad servers."""
    fleet = governing("shop", "api", faults=[ServerFault(100, 5000, "errors", ["shop/web-1", "api/web-2"], share=0.3)])
    isolate = fleet.fleet.isolate

    def refuse(node, **order):
        if node.startswith("api/"):
            raise PlantRefusedError(f"to isolate {node}", "permission denied")
        isolate(node, **order)

    fleet.fleet.isolate = refuse
    fleet.ticks(60)
    status = " ".join(text(status_screen(fleet.daemon.state())).split())
    assert "its drain has failed" in status
    assert "permission denied" in status
    assert "find out why its drain fails: iace doctor" in status
    assert fleet.node("shop/web-1")["status"] == "isolated"


def test_a_service_without_requests_lacks_no_measurements(governing):
    """Many backends are idle; nobody needs to look for their metrics, but they are not healthy either.

    The healthy ones are listed too, so that a new user sees that IACE knows every backend.
    """
    fleet = governing("shop", "api", idle=["api"])
    status = text(status_screen(fleet.daemon.state()))
    assert re.search(r"shop +8 of 8 in service +no bad server; 0.4 % of requests failed", status)
    assert re.search(r"api +8 of 8 in service +not judged: too few requests", status)
    assert "to do" not in status
    assert fleet.daemon.state()["service_counts"] == {
        "total": 2,
        "healthy": 1,
        "unconfirmed": 0,
        "unseen": 0,
        "unjudged": 1,
    }
    assert "not judged: too few requests" in text(one_service(fleet.daemon.service("api")))
    assert fleet.node("api/web-1")["unjudged"] == "no_requests"
    assert "unless it should get requests" in text(explanation_screen(fleet.daemon.explain("api/web-1")))
    assert "too few requests" in text(tables.reports([fleet.daemon.service_report("api", 60.0)], 1))


@pytest.mark.parametrize(
    ("unseen", "condition"),
    [
        (0, "no bad server; 0 % of requests failed; requests take 48 ms"),
        (1, "no measurements of 1 server"),
        (8, "of 8 servers"),
    ],
)
def test_service_with_missing_measurements_is_not_called_healthy(unseen, condition):
    """Nothing is known of these servers, so they may be failing."""
    service = {"service": "shop", "nodes": 8, "out": 0, "problem": None, "unseen": unseen, "is_healthy": not unseen}
    service |= {"error_ratio": 0.0, "response_ms": 48.0}
    assert condition in " ".join(text(overview([service], {"total": 1}, 8)).split())


@pytest.mark.parametrize(("mode", "effect"), [("act", "with 2 servers IACE drains none"), ("observe", "reported")])
def test_the_mode_of_a_small_service_promises_no_isolation(mode, effect):
    """If two servers differ, IACE cannot know which one is bad, but it reports that."""
    service = {"service": "shop", "nodes": 2, "out": 0, "unseen": 0, "too_few": True, "mode": mode}
    assert effect in text(one_service(service))


def test_each_mode_shows_what_becomes_of_a_bad_server(governing):
    """It is isolated, waits for approval, or is only reported; a pause of its service delays the approval."""
    fleet = governing("shop", "api", "search", settings={"services": MODES}, faults=[BAD], ticks=100)
    names = ("service", "mode", "out", "bad", "approvals")
    figures = {tuple(service[name] for name in names) for service in fleet.daemon.services()}
    assert figures == {("shop", "act", 1, 0, 0), ("api", "approve", 0, 1, 1), ("search", "observe", 0, 1, 0)}
    assert fleet.daemon.service("api")["to_do"].endswith("iace approve api/web-2")
    (waiting,) = fleet.daemon.approvals()
    assert (waiting["node"], waiting["service"]) == ("api/web-2", "api")
    assert waiting["until"] > waiting["since"]

    def node(name):
        return fleet.daemon.explain(name)["node"]

    assert "observe" in node("search/web-1")["does"]
    assert "iace isolate search/web-1" in node("search/web-1")["to_do"]
    assert "iace approve api/web-2" in node("api/web-2")["to_do"]
    assert fleet.submit(Pause(60.0, "api")).accepted
    assert "iace resume api" in node("api/web-2")["to_do"]
    assert "iace resume api" in fleet.daemon.service("api")["to_do"]
    assert fleet.submit(Approve("web-2")).guard == "paused"
    assert "iace resume api" in fleet.submit(Resume()).text
    assert fleet.submit(Resume("api")).accepted
    assert fleet.submit(Approve("web-2")).accepted
    assert "isolated already" in fleet.submit(Approve("api/web-2")).text
    fleet.ticks(2)
    assert fleet.daemon.approvals() == []
    assert fleet.daemon.service("api")["servers"][0]["status"] == "isolated"


def test_an_approval_that_a_limit_forbids_is_not_recommended(governing):
    """Of eight servers two may be isolated; the third one can only be repaired."""
    bad = [f"api/web-{number}" for number in (2, 4, 6)]
    faults = [ServerFault(60, 5000, "errors", bad, share=0.3)]
    fleet = governing("shop", "api", settings={"services": MODES}, faults=faults, ticks=100)
    for node in bad[:2]:
        assert fleet.submit(Approve(node)).accepted
        fleet.ticks(5)
    service = fleet.daemon.service("api")
    assert "leaves it in service: 3 of 8 servers of its group would be out" in service["problem"]
    assert service["to_do"].startswith(f"Repair {bad[2]}, {bad[0]}, {bad[1]}. IACE drains {bad[2]} once")
    assert not fleet.submit(Approve(bad[2])).accepted


def test_settings_without_a_service_are_reported(governing):
    """With a misspelt name, IACE would act in a service that should only be observed."""
    fleet = governing("shop", "api", settings={"services": {"shpo": {"mode": "observe"}, "a*": {"mode": "observe"}}})
    assert "[services.shpo] has no effect: there is no such service; did you mean shop?" in text(
        status_screen(fleet.daemon.state())
    )
    for name, reported in (("shop", False), ("sho", True)):
        fleet.settings = {**fleet.settings, "services": {name: {"mode": "observe"}}}
        assert ("has no effect" in fleet.daemon.reload(by="ann").text) is reported


def test_backends_that_do_not_exist_are_reported(governing):
    """A misspelt one would not be protected; patterns that exclude backends are not checked."""
    actuator = {"kind": "haproxy", "sockets": ["/h.sock"], "backends": ["sh*", "api", "apo", "!test-*"]}
    fleet = governing("shop", "api", settings={"fleet": {**ONLY_SHOP["fleet"], "actuator": actuator}}, ticks=3)
    problems = fleet.daemon.state()["settings_problems"]
    assert problems == ["fleet.actuator.backends: there is no backend apo with servers"]


def test_invalid_annotations_are_reported(governing):
    """The operator sees why the Service is only observed; the others are governed."""
    fleet = governing("shop", "api", faults=[ServerFault(100, 5000, "errors", ["shop/web-3", "api/web-2"], share=0.3)])
    fleet.fleet.service_settings = lambda: {"shop": {"mode": "atc"}}
    fleet.ticks(50)
    assert "shop is only observed, because its annotations are invalid: mode" in text(
        status_screen(fleet.daemon.state())
    )
    assert [fleet.node(name)["status"] for name in ("shop/web-3", "api/web-2")] == ["suspect", "isolated"]


@pytest.mark.parametrize(("mode", "status"), [("observe", "suspect"), ("act", "isolated")])
def test_a_request_ends_when_the_mode_changes(governing, mode, status):
    """Nobody is asked to approve what IACE only reports, or isolates itself."""
    fleet = governing("shop", "api", settings={"services": MODES}, faults=[BAD], ticks=100)
    assert fleet.daemon.approvals()
    fleet.settings = {**fleet.settings, "services": {"api": {"mode": mode}}}
    assert fleet.daemon.reload(by="ann").accepted
    fleet.ticks(5)
    assert fleet.daemon.approvals() == []
    assert fleet.node("api/web-2")["status"] == status


def test_budgets_fit_the_servers_that_could_serve(governing):
    """Of five servers with two in maintenance one is isolated, as it would be of three."""
    held = [("shop/web-4", 3), ("shop/web-5", 3)]
    fleet = governing(
        "shop", "api", size=5, held=held, faults=[ServerFault(60, 5000, "errors", ["shop/web-1"], share=0.5)], ticks=100
    )
    assert fleet.node("shop/web-1")["status"] == "isolated"


def test_a_bad_server_of_two_is_explained(governing):
    """With a quorum and no weights IACE can do nothing about one of two servers, and says how to allow a drain."""
    faults = [ServerFault(5, 5000, "errors", ["shop/web-1"], share=0.9)]
    fleet = governing("shop", "api", size=2, settings={"isolation": {"quorum": 2}}, faults=faults, ticks=60)
    node = fleet.daemon.explain("shop/web-1")["node"]
    assert (node["status"], node["active"]) == ("suspect", True)
    assert "drain it at the load balancer" in node["to_do"]
    assert "quorum = 1 in [services.shop.isolation]" in node["to_do"]


def test_one_of_two_servers_is_isolated_if_that_is_allowed(governing):
    """In a service whose quorum is a single server, the other one takes all requests. A quorum of two forbids that."""
    settings = {"services": {"shop": {"isolation": {"quorum": 1}}, "api": {"isolation": {"quorum": 2}}}}
    bad = ["shop/web-1", "api/web-1"]
    fleet = governing(
        "shop", "api", size=2, settings=settings, faults=[ServerFault(60, 5000, "errors", bad, share=0.9)], ticks=100
    )
    assert [fleet.node(name)["status"] for name in bad] == ["isolated", "suspect"]


@pytest.mark.parametrize("name", ["shop/spare", "spare"])
def test_a_server_that_is_not_in_use_is_explained(governing, name):
    """A waiting backup or a free slot is no server of the service, but operators ask about it."""
    fleet = governing("shop", "api", unused=["shop/spare"], ticks=5)
    node = fleet.daemon.explain(name)["node"]
    assert (node["node"], node["status"], node["why"]) == ("shop/spare", "not in use", "a backup server")
    assert "shop/spare" not in [item["node"] for item in fleet.daemon.nodes()]
    assert fleet.daemon.explain("shop/other") is None


def test_a_bad_server_of_a_deployment_is_explained(governing):
    """It stays in service until the deployment is over."""
    started = [("s1", 70)]  # shop/web-1
    fleet = governing(
        "shop", "api", started=started, faults=[ServerFault(70, 5000, "errors", ["shop/web-1"], share=0.3)], ticks=20
    )
    assert fleet.submit(StartDeployment("shop", 600.0)).accepted
    fleet.ticks(60)
    node = fleet.daemon.explain("shop/web-1")["node"]
    assert "a deployment has started it" in node["why"]
    assert "iace deploy-ended shop" in node["to_do"]
    assert fleet.submit(Isolate("shop/web-1", None)).accepted
    fleet.ticks(3)
    assert "deployment" not in fleet.daemon.explain("shop/web-1")["node"]["does"]  # it is readmitted as usual


def test_the_report_has_avoidable_requests(governing):
    """It counts bad requests above the peers' share while the server was bad; isolated servers have none."""
    fleet = governing(
        "shop", "api", "search", settings={"services": MODES}, faults=[(60, 159, *BAD[2:])], held=[("api/web-8", 3)]
    )
    fleet.ticks(150)
    fleet.daemon.flush()
    observed = fleet.daemon.service_report("search", 3600.0)
    (server,) = observed["would_isolate"]
    assert server["node"] == "search/web-1"
    assert "errors" in server["reason"]
    # 10 requests/s for 100 s, of which 30 % are bad and 0.4 % at its peers; it takes some ticks to confirm that.
    assert observed["avoidable_requests"] == pytest.approx(0.296 * 10 * 97, rel=0.05)
    assert (observed["healthy"], observed["isolated"]) == ([], [])
    acted = fleet.daemon.service_report("shop", 3600.0)
    assert (acted["would_isolate"], [item["node"] for item in acted["isolated"]]) == ([], ["shop/web-3"])
    assert fleet.daemon.service_report("nowhere", 3600.0) is None
    assert "It would have drained no healthy server" in " ".join(text(tables.reports([observed], 1)).split())


@pytest.mark.proof
def test_the_report_has_avoided_requests_objections_and_limits(governing, monkeypatch):
    """A drain counts in full if the server is still bad after it; a limit keeps a second one in."""
    monkeypatch.setattr(ServingChanges, "quiet_s", lambda *_: 60.0)  # which real time would take too long to reach
    faults = [
        ServerFault(60, 5000, "errors", ["shop/web-3"], share=0.3),
        ServerFault(85, 5000, "errors", ["shop/web-4"], share=0.3),
    ]
    fleet = governing("shop", "api", settings={"isolation": {"quorum": 7}}, faults=faults, ticks=20)
    fleet.until(lambda: fleet.node("shop/web-3")["status"] == "isolated")
    fleet.ticks(30)
    fleet.submit(Restore("shop/web-3"), reason="a load test")
    fleet.until(lambda: (fleet.node("shop/web-3")["gravity"] or 0.0) > 1.5)
    fleet.ticks(1)
    fleet.daemon.flush()
    report = fleet.daemon.service_report("shop", 3600.0)
    # This fleet gives its peers no further requests, so its part is an eighth of 70 a second.
    spared = 0.296 * 70 / 8 * 31
    avoided = dict(report["avoided"][0])
    spared_range = avoided.pop("spared_range")
    assert avoided == {"node": "shop/web-3", "requests": pytest.approx(spared, rel=0.1)}
    assert spared_range["least"] <= spared
    assert report["undone"]["reasons"] == [{"reason": "a load test", "times": 1}]
    assert ("shop/web-4", "quorum") in [(item["node"], item["guard"]) for item in report["kept_in_service"]]
    assert fleet.daemon.service_report("api", 3600.0)["avoided"] == []


def test_the_report_claims_no_benefit_before_the_service_shows_one(governing):
    """Right after an isolation, only the server's own errors are known."""
    fleet = governing("shop", "api", faults=[ServerFault(60, 5000, "errors", ["shop/web-3"], share=0.3)], ticks=20)
    fleet.until(lambda: fleet.node("shop/web-3")["status"] == "isolated")
    fleet.ticks(3)
    fleet.daemon.flush()
    report = fleet.daemon.service_report("shop", 3600.0)
    assert (report["avoided_requests"], [item["helped"] for item in report["isolated"]]) == (0.0, [None])


def test_a_server_that_is_still_bad_is_not_called_healthy(governing):
    """It has had few bad requests so far, but more will follow."""
    fault = ServerFault(60, 5000, "errors", ["search/web-1"], share=0.1)
    fleet = governing("search", "api", settings={"services": MODES}, faults=[fault], ticks=20)
    fleet.until(lambda: fleet.daemon.state()["wells"])
    fleet.ticks(2)
    fleet.daemon.flush()
    report = fleet.daemon.service_report("search", 3600.0)
    assert 0 < report["avoidable_requests"] < 5
    assert report["healthy"] == []


def test_a_server_that_was_isolated_is_not_called_healthy(governing):
    """It had few avoidable requests while it waited for approval, and no longer looks bad since its drain."""
    fault = ServerFault(60, 5000, "errors", ["shop/web-1"], share=0.1)
    fleet = governing("shop", "api", settings={"services": {"shop": {"mode": "approve"}}}, faults=[fault], ticks=20)
    fleet.until(fleet.daemon.approvals)
    fleet.ticks(1)
    fleet.submit(Approve("shop/web-1"))
    fleet.until(lambda: fleet.node("shop/web-1")["status"] == "isolated")
    fleet.daemon.flush()
    report = fleet.daemon.service_report("shop", 3600.0)
    assert 0 < report["avoidable_requests"] < 5
    assert (report["healthy"], len(report["isolated"]), report["undone"]["of"]) == ([], 1, 1)
    assert (report["only_observes"], fleet.daemon.service_report("api", 3600.0)["only_observes"]) == (True, False)


def test_a_report_without_measurements_says_so(governing):
    """Missing data must not look like a service without problems."""
    faults = [ServerFault(31, 5000, "silent", [f"shop/web-{number}" for number in range(1, 9)])]
    fleet = governing("shop", "api", faults=faults, ticks=100)
    assert "no measurements of 8 servers" in text(tables.reports([fleet.daemon.service_report("shop", 60.0)], 1))
    assert "no measurements" not in text(tables.reports([fleet.daemon.service_report("api", 60.0)], 1))


def test_a_unique_short_name_is_accepted(governing):
    """Otherwise the error has the full names."""
    fleet = governing("shop", "api", faults=[ServerFault(60, 5000, "errors", ["shop/web-3"], share=0.3)])
    with pytest.raises(AmbiguousNameError, match="api/web-3") as refused:
        fleet.daemon.explain("web-3")
    assert refused.value.candidates == ["shop/web-3", "api/web-3"]
    assert fleet.daemon.explain("shop/web-3")["node"]["node"] == "shop/web-3"
    assert fleet.daemon.explain("shop")["service"]["service"] == "shop"


def test_the_only_service_is_called_by_its_backend(governing):
    """Pauses, deployments and its servers accept that name, although the journal has none for it."""
    fleet = governing("shop", settings=ONLY_SHOP)
    assert fleet.submit(Pause(60.0, "shop")).accepted
    assert not fleet.submit(Pause(60.0, "api")).accepted
    fleet.ticks(1)
    assert fleet.daemon.service("shop")["pause"]["by"] == "ann"
    assert fleet.submit(Resume("shop")).accepted
    assert fleet.submit(StartDeployment("shop", 60.0)).accepted
    assert fleet.daemon.explain("shop/web-3")["node"]["node"] == "web-3"
    assert {node["service"] for node in fleet.daemon.nodes()} == {"shop"}
    assert {event["data"].get("service", "") for event in fleet.daemon.journal(0, 1000)} == {""}


@pytest.mark.proof
@pytest.mark.parametrize(
    ("fleet", "expected"),
    [
        (
            {"faults": [ServerFault(31, 5000, "errors", ["web-3"], share=0.3)]},
            ["7 of 8", "web-3 is drained by IACE", "Repair web-3"],
        ),
        (
            {"faults": [ServerFault(31, 5000, "errors", [f"web-{number}" for number in range(1, 9)], share=0.6)]},
            ["all 8 servers fail", "drains no server while most are affected", "a database, the network"],
        ),
        (
            {"held": [("web-5", 31)]},
            ["7 of 8", "web-5 is out of service: drained, not by IACE", "if web-5 is under maintenance"],
        ),
        (
            {"faults": [ServerFault(31, 5000, "silent", [f"web-{number}" for number in range(1, 9)])]},
            ["no measurements of 8 servers", "iace doctor"],
        ),
        ({}, ["8 of 8", "no server looks bad"]),
    ],
    ids=["one bad server", "all bad", "maintenance by a colleague", "no data", "healthy"],
)
def test_a_status_says_what_is_wrong_and_what_to_do(governing, monkeypatch, fleet, expected):
    """The text uses terms of load balancing."""
    monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 0.0)
    stage = governing("shop", settings=ONLY_SHOP, ticks=60, **fleet)
    status = " ".join(text(status_screen(stage.daemon.state())).split())
    assert [phrase for phrase in expected if phrase not in status] == []
    assert [word for word in ("plant", "well", "field", "|g|") if word in status] == []


@pytest.mark.parametrize(("signal", "size", "bad"), [("rejected", 3, 2), ("rejected", 4, 3), ("errors", 3, 2)])
def test_a_status_names_the_servers_that_a_storm_keeps_in_service(governing, monkeypatch, signal, size, bad):
    """It says why they stay and what to do, also if too few of them fail for an outage."""
    observe = VirtualFleet.observe

    def with_signal(fleet, *_):
        (observation,) = observe(fleet)
        errors, slow = observation.fleet.counts.requests
        return [
            replace(observation, fleet=observation.fleet.with_counts(requests=(replace(errors, name=signal), slow)))
        ]

    monkeypatch.setattr(VirtualFleet, "observe", with_signal)
    servers = [f"web-{number + 2}" for number in range(bad)]
    stage = governing(
        "shop", settings=ONLY_SHOP, size=size, faults=[ServerFault(31, 5000, "errors", servers, share=1.0)], ticks=60
    )
    (service,) = stage.daemon.services()
    assert (service["out"], service["alert"]) == (0, "IaceOutage")
    assert set(re.findall(r"web-\d", service["problem"])) == set(servers)
    status = " ".join(text(status_screen(stage.daemon.state())).split())
    expected = [
        f"{signal}: ",
        f"too many of the {size} servers look bad",
        "roll it back",
        "iace isolate web-2 --reason",
    ]
    assert [phrase for phrase in expected if phrase not in status] == []
    assert "no server looks bad" not in status


@pytest.mark.parametrize("slow_share", [0.3, 0.98])
def test_a_service_that_is_slow_and_fails_has_both_problems(governing, monkeypatch, slow_share):
    """Slowness of all servers does not hide their errors."""
    monkeypatch.setattr(PeerFindings, "outages", lambda *_: ())  # only the virtual fleet takes slowness for an outage
    servers = [f"web-{number}" for number in range(1, 9)]
    faults = [
        ServerFault(60, 5000, "slow", servers, share=slow_share),
        ServerFault(60, 5000, "errors", servers, share=0.05),
    ]
    (service,) = governing("shop", settings=ONLY_SHOP, faults=faults, ticks=100).daemon.services()
    assert re.search(r"of requests over \d+ ms", service["problem"])
    assert "of requests answered with an error" in service["problem"]


def test_a_server_that_has_recovered_is_not_called_bad(governing):
    """Nobody should repair it. It is not called like its peers while its figures still differ from theirs."""
    fault = ServerFault(60, 130, "errors", ["api/web-2"], share=0.5)
    fleet = governing("shop", "api", settings={"services": {"api": {"mode": "observe"}}}, faults=[fault], ticks=80)
    assert "web-2 looks bad, and is not drained (errors: " in fleet.daemon.services()[0]["problem"]
    fleet.until(lambda: fleet.daemon.services()[0]["to_do"] == "Nothing")
    assert re.fullmatch(RECOVERING, fleet.daemon.services()[0]["problem"])
    fleet.until(lambda: fleet.node("api/web-2")["why"] == "like its peers")


def test_a_server_that_was_bad_is_listed_before_healthy_ones(governing):
    """It has no measurements while it is drained. Its service names it during its probation."""
    fault = ServerFault(60, 100, "errors", ["shop/web-3"], share=0.5)
    fleet = governing("shop", "api", faults=[fault])
    fleet.until(lambda: fleet.node("shop/web-3")["gravity"] is None)
    assert fleet.daemon.nodes()[0]["node"] == "shop/web-3"
    assert fleet.daemon.service("shop")["on_probation"] == []
    fleet.until(lambda: fleet.node("shop/web-3")["status"] == "probation")
    assert [fleet.daemon.service(name)["on_probation"] for name in ("shop", "api")] == [["shop/web-3"], []]
    assert [fleet.daemon.service(name)["on_probation_total"] for name in ("shop", "api")] == [1, 0]
    for unseen in (0, 1):
        shop = {**fleet.daemon.service("shop"), "unseen": unseen, "problem": None}
        assert text(overview([shop], {"total": 1}, 8)).endswith("on probation: shop/web-3\n")
    assert text(overview([{**shop, "on_probation_total": 50}], {"total": 1}, 8)).endswith("shop/web-3 and 49 more\n")


@pytest.mark.parametrize("mode", ["act", "observe"])
def test_the_report_keeps_a_server_that_has_left(governing, monkeypatch, mode):
    """Only a label has named its service, as for a pod. Its incident stays there, also after a restart."""
    pods = tuple(f"pod-{number}" for number in range(16))
    faults = [ServerFault(20, 50, "errors", ["pod-3"], share=0.5)]
    settings = {"services": {"shop": {"mode": mode}}}
    fleet = governing("shop", "api", nodes=pods, faults=faults, settings=settings, ticks=80)
    before = fleet.daemon.service_report("shop", 3600.0)
    assert before["totals"]["incidents"] == 1
    replaced = tuple("pod-new" if pod == "pod-3" else pod for pod in pods)
    fleet.fleet.restore("pod-3")  # the balancer forgets it
    monkeypatch.setattr(fleet.fleet, "_topology", replace(fleet.fleet._topology, nodes=replaced))
    fleet.ticks(3)
    monkeypatch.setattr(EventIndex, "service_of", lambda *_: None)  # as after thousands of later events
    fleet.restart()
    fleet.ticks(3)
    after = fleet.daemon.service_report("shop", 3600.0)
    assert [incident["node"] for incident in after["incidents"]] == ["pod-3"]
    assert [isolation["node"] for isolation in after["isolated"]] == (["pod-3"] if mode == "act" else [])
    assert fleet.daemon.service_report("api", 3600.0)["incidents"] == []


def test_only_so_many_services_have_series_of_their_own(governing):
    """One with a problem comes first."""
    fault = ServerFault(31, 5000, "errors", ["shop/web-1"], share=0.3)
    settings = {"prometheus": {"service_series_max": 2}, "services": {"shop": {"mode": "observe"}}}
    daemon = governing("api", "search", "shop", ticks=40, faults=[fault], settings=settings).daemon
    assert [sample.service for sample in daemon.metrics().services] == ["shop", "api"]
