"""An owner adds the routes of each step to the example server, and what the doctor promises happens."""

import json
import runpy
import statistics
import threading
from contextlib import closing
from pathlib import Path

import jsonschema
import pytest
from flask import request
from werkzeug.serving import make_server

from controller.cli import main
from controller.cluster.phases import monitoring
from controller.cluster.plants import parameter_reader
from controller.cluster.plants.http import HttpLeaseKeeper, HttpPlant
from controller.loop import claim
from controller.runtime.http_client import Transport
from controller.runtime.leadership import plant_lease
from metrics.errors import PlantUnavailableError
from state.exit_codes import ExitCode
from state.machine.event import EventKind, Phase
from testbed.real.governing import Governing

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "qecs_server.py"
PROMISES = ("limits", "healing", "isolation", "audit")


class Site:
    """One toy at one address; `offer` chooses its routes. It ticks whenever IACE asks for a measurement."""

    def __init__(self):
        self.example = runpy.run_path(str(EXAMPLE))
        self.toy = self.example["Toy"](seed=5)
        self.exchanges = {}  # the latest successful request and answer, by method and path
        self.server = make_server("127.0.0.1", 0, None)
        self.url = f"http://127.0.0.1:{self.server.server_port}"

    def offer(self, step):
        app = self.server.app = self.example["create_app"](self.toy, step)

        @app.before_request
        def tick():
            if request.path in ("/field/curvature_metrics", "/observations"):
                self.toy.tick()

        @app.after_request
        def record(answer):
            path = request.path
            for name in ("node", "account"):
                if name in (request.view_args or ()):
                    path = path.replace(request.view_args[name], f"{{{name}}}")
            if answer.status_code == 200 and path != "/toy":
                self.exchanges[request.method.lower(), path] = (request.get_json(silent=True), answer.json)
            return answer

    def change(self, **changes):
        assert self.server.app.test_client().post("/toy", json=changes).status_code == 200


@pytest.fixture
def site(caplog, monkeypatch):
    caplog.set_level("ERROR", "werkzeug")
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)
    monkeypatch.setattr(monitoring, "TURN_S", 3600.0)  # on a slow machine, the audit would stay behind the tip
    monkeypatch.setattr(monitoring, "RECHECK_SHARE", 0.0)  # and the recheck would get further
    monkeypatch.setenv("IACE_PLANT__CONNECT_S", "60")
    site = Site()
    thread = threading.Thread(target=site.server.serve_forever)
    thread.start()
    yield site
    site.server.shutdown()
    thread.join()


@pytest.fixture
def governed(site, tmp_path):
    governed = Governing(
        tmp_path / "data", kind="http", url=site.url, deadline_s=60.0, allow_probes=True, probe_sender="n1"
    )
    yield governed
    governed.daemon.stop(ExitCode.TERMINATED, "the test is over")
    governed.die()
    governed.lease.__exit__(None, None, None)


def alerts(governed):
    return {problem["alert"] for problem in governed.daemon.state()["problems"]}


def assert_keeps_the_contract(exchanges):
    document = json.loads((ROOT / "docs" / "qecs" / "openapi.json").read_text(encoding="utf-8"))
    for (method, path), (sent, answer) in exchanges.items():
        operation = document["paths"][path][method]
        for value, declared in ((sent, operation.get("requestBody")), (answer, operation["responses"]["200"])):
            if value is not None:
                schema = declared["content"]["application/json"]["schema"]
                jsonschema.validate(value, {**schema, "components": document["components"]})


@pytest.mark.proof
def test_each_step_does_what_the_doctor_promises(site, governed, capsys, tmp_path):
    """The toy's own state shows it. The daemon keeps its data directory, and earlier steps keep working."""
    toy = site.toy

    def climb(step):
        site.offer(step)
        capsys.readouterr()
        assert (
            main(["doctor", "--url", site.url, "--skip", "api", "--data-dir", str(tmp_path), "--format", "json"]) == 0
        )
        (text,) = [result["text"] for result in json.loads(capsys.readouterr().out) if result["name"] == "plant"]
        governed.daemon.connection.plant.close()
        governed.restart()
        return tuple(promise for promise in PROMISES if promise in text)

    def wait_until_healed():
        governed.until(lambda: "IaceGasUnhealthy" in alerts(governed))
        governed.until(lambda: governed.phase is Phase.GOVERNING and "IaceGasUnhealthy" not in alerts(governed), 1500)
        governed.ticks(30)
        assert statistics.median(tick["kpis"]["gas"] for tick in list(toy.ticks)[-30:]) >= 0.95

    assert climb("watch") == PROMISES[:1]
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    assert (alerts(governed), len(toy.ledger.blocks) > 1) == (set(), True)
    site.change(stress=3)
    governed.until(lambda: "IaceGasUnhealthy" in alerts(governed))
    assert EventKind.TRIAL_STARTED not in governed.kinds()

    assert climb("heal") == PROMISES[:2]
    wait_until_healed()

    assert climb("isolate") == PROMISES[:3]
    governed.ticks(60)
    assert not toy.isolated_until
    site.change(broken=["n3"])
    governed.until(lambda: toy.isolated_until, 40)
    assert list(toy.isolated_until) == ["n3"]
    site.change(broken=[])
    governed.until(lambda: not toy.isolated_until, 300)
    governed.ticks(100)
    toy.parameters.update(lambda1=0.3, lambda2=0.35)
    governed.ticks(120)  # the values that have healed it return before an alert is due
    assert statistics.median(tick["kpis"]["gas"] for tick in list(toy.ticks)[-30:]) >= 0.95
    assert governed.kinds().count(EventKind.ISOLATION_INTENDED) == 1

    assert climb("audit") == PROMISES
    governed.until(lambda: governed.daemon.metrics().checks.audited_height == len(toy.ledger.blocks) - 1, 40)
    assert "IaceLedgerDamaged" not in alerts(governed)
    site.change(forged=500)
    governed.until(lambda: "IaceLedgerDamaged" in alerts(governed), 60)

    assert len(site.exchanges) == 14
    assert_keeps_the_contract(site.exchanges)


@pytest.mark.proof
def test_the_last_step_passes_every_check_of_the_ledger(site, governed):
    """Afterwards a round reads only a part of the chain, although that has no tick blocks."""
    site.offer("audit")
    starts = []
    site.server.app.before_request(lambda: starts.append(request.args.get("from", type=int)))
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    assert alerts(governed) == set()
    assert [item for item in governed.daemon.state()["unchecked"] if item["check"].startswith("ledger.")] == []
    starts.clear()
    governed.ticks(25)
    assert min(start for start in starts if start is not None) > 0


@pytest.mark.parametrize("methods", [("PUT",), ("GET", "PUT")])
def test_unusable_parameters_do_not_stop_watching(site, governed, methods):
    """A server may have its own route of that name, which is read-only or has another format."""
    site.offer("heal")

    @site.server.app.before_request
    def own_route():
        if request.path == "/parameters" and request.method in methods:
            return {"theme": "dark"}, 200 if request.method == "GET" else 405
        return None

    governed.ticks(3)
    assert (governed.phase, alerts(governed)) == (Phase.PHASE_I, set())


def break_parameters(site, method, answer, step="heal"):
    """Let the route answer otherwise while `is_broken` is set; also returns the methods of its requests."""
    site.offer(step)
    is_broken, methods = threading.Event(), []
    is_broken.set()

    @site.server.app.before_request
    def broken_route():
        if request.path != "/parameters":
            return None
        methods.append(request.method)
        return answer if is_broken.is_set() and request.method == method else None

    return is_broken, methods


@pytest.mark.parametrize(("method", "status"), [("PUT", 500), ("PUT", 405), ("GET", 500)])
def test_a_broken_route_stops_only_healing(site, governed, monkeypatch, method, status):
    """The cluster is watched without any trial, and the status says why. Once the route works, healing begins."""
    monkeypatch.setattr(claim, "RETRY_S", 0.0)
    monkeypatch.setattr(parameter_reader, "WAITS_S", (0.0,))
    is_broken, _ = break_parameters(site, method, ({"message": "not supported"}, status))
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    site.change(stress=3)
    governed.until(lambda: "IaceGasUnhealthy" in alerts(governed))
    governed.ticks(70)
    assert (governed.phase, EventKind.TRIAL_STARTED in governed.kinds()) == (Phase.GOVERNING, False)
    assert f"{method} /parameters" in governed.daemon.state()["not_healed"]
    is_broken.clear()
    governed.until(lambda: EventKind.TRIAL_STARTED in governed.kinds())
    assert governed.daemon.state()["not_healed"] is None


def test_an_announced_route_that_stays_broken_does_not_stop_isolation(site, governed, monkeypatch):
    """A lost claim ends the connection, but not for ever."""
    monkeypatch.setattr("controller.loop.controller.WAITS_S", (0.0,))
    site.offer("isolate")
    site.server.app.before_request(
        lambda: ({}, 500) if (request.method, request.path) == ("PUT", "/parameters") else None
    )
    governed.ticks(claim.CONNECTIONS_MAX + 1)
    assert governed.daemon.state()["connected"]
    assert "PUT /parameters" in governed.daemon.state()["not_healed"]


@pytest.mark.parametrize("status", [404, 405, 501])
def test_an_announced_route_that_is_missing_stops_only_healing(site, governed, monkeypatch, status):
    """The first connection stays, the status says why IACE does not heal, and the route is asked again later."""
    is_broken, methods = break_parameters(site, "PUT", ({}, status), step="isolate")
    governed.ticks(5)
    assert (governed.daemon.state()["connected"], methods.count("PUT")) == (True, 1)
    assert "PUT /parameters" in governed.daemon.state()["not_healed"]
    is_broken.clear()
    monkeypatch.setattr(claim.EpochClaim, "is_retry_due", True)
    governed.ticks(1)
    assert governed.daemon.state()["not_healed"] is None


def test_without_healing_an_unannounced_route_gets_no_write(site, monkeypatch, request):
    """The owner has never offered these parameters to IACE."""
    monkeypatch.setenv("IACE_HEALING__ENABLED", "false")
    _, methods = break_parameters(site, "PUT", ({}, 500))
    governed = request.getfixturevalue("governed")
    governed.ticks(5)
    assert (set(methods), governed.daemon.state()["not_healed"]) == ({"GET"}, None)


def test_a_route_that_hangs_leaves_time_for_the_others(site, monkeypatch):
    """The cluster is connected and observed, and the route is soon asked only rarely."""
    site.offer("heal")
    timeouts = []
    send = Transport.request

    def hang(transport, method, route, *, deadline_s, **options):
        if route != "/parameters":
            return send(transport, method, route, deadline_s=deadline_s, **options)
        timeouts.append(deadline_s)
        raise PlantUnavailableError("no answer")

    monkeypatch.setattr(Transport, "request", hang)
    with closing(HttpPlant(site.url, deadline_s=100.0, monotonic_s=lambda: 0.0)) as plant:
        plant.connect(60.0)
        assert all(plant.observe(60.0) for _ in range(10))
        assert "no answer" in plant.info.no_healing
    assert len(timeouts) == 3
    assert max(timeouts) <= 30.0


def test_missing_routes_are_asked_rarely(site):
    """Renewing a lease leaves no 404 in the cluster's log. A new connection asks again, and finds a new route."""
    site.offer("watch")
    paths = []
    site.server.app.before_request(lambda: paths.append(request.path))
    with closing(HttpLeaseKeeper(site.url)) as keeper:
        for epoch, requests in ((1, 3), (2, 6)):
            for _ in range(5):
                keeper.hold(plant_lease.Claim("one", "a test", epoch, 15.0), 60.0)
            assert len(paths) == requests
