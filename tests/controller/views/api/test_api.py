"""The HTTP API over a socket: formats of the answers, access rights, and refusals."""

import gzip
import json
import math
import os
import re
import sqlite3
import subprocess
import sys
from html import unescape
from pathlib import Path
from types import SimpleNamespace
from typing import get_args
from unittest.mock import Mock

import fake_port
import jsonschema_rs
import pytest

from controller.config.settings import ApiSettings
from controller.views.answers.servers import OUT_ELSEWHERE
from controller.views.api.auth import PROXY_HEADERS
from controller.views.api.client import ApiClient, ApiRefusedError
from controller.views.api.models import OUT, NodeStanding, ProposalStanding
from controller.views.api.port import FailedError
from controller.views.api.routing import PATH_EXAMPLES, answer_example, body_example, curl
from controller.views.api.server import COST_S, ApiServer, create_app
from controller.views.api.tokens import FILE, OWNER_FILE, Role, TokenFile
from controller.views.telemetry.server_states import REDUCED
from metrics.errors import NotPermittedError, StoreFailedError
from metrics.store.rollups import Point, Retention
from metrics.store.sqlite import SqliteStore
from metrics.time_text import unix_time
from state.governor_inputs import Answer
from state.journal.records import NodeStatus, ProposalStatus
from state.nodes.guards.guards import Guard
from testbed.real.relays import SocketClient
from testbed.repository import ROOT

OPEN_ROUTES = ("/", "/docs", "/livez", "/openapi.json", "/readyz", "/runbooks/{alert}")
QUERIES = {
    "/api/report": "?service=shop",
    "/api/telemetry/stream": "?events=1",
    "/api/events/stream": "?after=0&limit=1",
    "/api/telemetry/history": "?metrics=gas,rsi",
}
QECS_WRITES = (
    ("POST", "/ledger/commit"),
    ("POST", "/nodes/n/isolate"),
    ("POST", "/nodes/n/restore"),
    ("PUT", "/parameters"),
    ("POST", "/faults"),
)


@pytest.fixture
def api(tmp_path, monkeypatch):
    """The API of a fake daemon with 100 ticks of history: `client`, `port`, `tokens`, `app`; `remake` changes it."""

    def remake(host=None, **settings):
        unhurried = {"rate_per_s": 1e6, "burst": 1e6, "streams_max": 8}
        server = ApiServer(port, ApiSettings(**{**unhurried, **settings}), tmp_path, host)
        server.start(0)
        apps.append(server)
        port.telemetry.publish(fake_port.frame(100))
        client = SocketClient(server)
        return SimpleNamespace(app=server._app, client=client, port=port, tokens=tokens, remake=remake)

    monkeypatch.setattr("controller.views.api.connections.REST_RATIO", 0.0)  # readers need not wait for one another
    port, tokens, apps = fake_port.FakePort(tmp_path), TokenFile(tmp_path / FILE), []
    port.fill(100)
    yield remake()
    for server in apps:
        server.stop()


@pytest.fixture
def operator(api):
    return {"Authorization": f"Bearer {api.tokens.create('ops', Role.OPERATOR)}"}


def examples(api):
    """A request for each route: the method, the route in the OpenAPI document, the path and the body."""
    document = api.client.get("/openapi.json").get_json()
    for route, methods in document["paths"].items():
        path = route + QUERIES.get(route, "")
        for name, value in {**PATH_EXAMPLES, "subject": "node-0004"}.items():
            path = path.replace(f"{{{name}}}", value)
        for method, operation in methods.items():
            yield method, route, path, body_example(document, operation) if method == "post" else None


def test_current_has_the_fields_of_dashboards(api):
    """The answer has the names, values and health of the latest tick; unknown values are null."""
    answer = api.client.get("/api/telemetry/current").get_json()
    data = answer["data"]
    assert answer["status"] == "success"
    expected = {
        "timestamp": "2026-01-01T00:01:40.000+00:00",
        "phase": "GOVERNING",
        "coherence": 0.96,
        "gas": 0.97,
        "rsi": 0.9,
        "lambda_opt": 0.5,
        "delta_lambda": 0.001,
        "caf_emission": 12.5,
        "gravity_well_count": 1.0,
        "stable_clusters": 7.0,
        "transaction_rate": 310.0,
        "system_health": "STABLE",
    }
    assert {name: data[name] for name in expected} == expected
    assert data["supply"] is None
    assert (data["parameters"], data["tick"], data["plant_time_s"]) == ({"lambda1": 0.3}, 100, 100.0)


@pytest.mark.parametrize(
    ("kpis", "health"),
    [({}, "STABLE"), ({"gas": 0.94}, "WARNING"), ({"rsi": math.nan}, "WARNING"), ({"coherence": 0.8}, "CRITICAL")],
)
def test_health_depends_on_the_limits(api, kpis, health):
    """A KPI that is unknown or outside its healthy limit is a warning, outside its critical limit it is critical."""
    api.port.telemetry.publish(fake_port.frame(101, **kpis))
    assert api.client.get("/api/telemetry/current").get_json()["data"]["system_health"] == health


def test_there_is_no_data_before_the_first_tick(tmp_path):
    """Without a tick the answer is 503 with the status NO_DATA and the time for a retry."""
    port = fake_port.FakePort(tmp_path)
    client = create_app(port, ApiSettings(), TokenFile(tmp_path / "tokens.json")).test_client()
    answer = client.get("/api/telemetry/current")
    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
    status = client.get("/api/telemetry/status").get_json()
    assert (status["system_status"], status["latest_update"], status["history_records"]) == ("NO_DATA", None, 0)


def test_a_history_has_samples_with_their_times(api):
    """The oldest sample comes first, and the newest is from the last tick."""
    answer = api.client.get("/api/telemetry/history/coherence").get_json()
    assert (answer["status"], answer["metric"], len(answer["data"])) == ("success", "coherence", 100)
    assert answer["data"][0] == {"timestamp": "2026-01-01T00:00:00.000+00:00", "value": 0.0}
    assert answer["data"][-1] == {"timestamp": "2026-01-01T00:01:39.000+00:00", "value": 0.99}


@pytest.mark.parametrize(("query", "count"), [("hours=0.5", 40), ("hours=2", 100), ("end=1767229200", 60)])
def test_a_history_keeps_its_times_after_downtime(api, query, count):
    """Samples from before an hour without a controller keep their times, and the window is one of real time."""
    api.port.times.append((59.5, fake_port.BASE_S + 3659.5))
    samples = api.client.get(f"/api/telemetry/history/coherence?{query}").get_json()["data"]
    assert len(samples) == count
    for sample in samples:
        tick = round(sample["value"] * 100)
        assert unix_time(sample["timestamp"]) == fake_port.BASE_S + tick + (3600 if tick >= 60 else 0)


@pytest.mark.parametrize(
    ("query", "values"),
    [
        ("start=1767225602&end=1767225605", [0.02, 0.03, 0.04]),
        ("start=2026-01-01T00:00:02Z&end=2026-01-01T00:00:05Z", [0.02, 0.03, 0.04]),
        ("start=1767225600&end=1767225620&step=10", [0.045, 0.145]),
        ("start=1767225600&end=1767225620&step=10&aggregate=max", [0.09, 0.19]),
        ("start=1767225600&end=1767225620&step=10&aggregate=min", [0.0, 0.1]),
        ("start=1767225600&end=1767225620&step=10&aggregate=last", [0.09, 0.19]),
        ("hours=0.001&end=1767225610", [0.07, 0.08, 0.09]),
        ("start=1767225605&end=1767225602", []),
        ("start=0001-01-01T00:00:00Z&end=1767225601", [0.0]),
        ("start=9999-01-01T00:00:00Z", []),
    ],
)
def test_a_history_has_the_requested_window_and_step(api, query, values):
    """Window, step and aggregate are as requested."""
    answer = api.client.get(f"/api/telemetry/history/coherence?{query}").get_json()
    assert [sample["value"] for sample in answer["data"]] == pytest.approx(values)


def test_a_long_history_is_aggregated(api, monkeypatch):
    """More samples than a screen can show are returned as means of longer steps, whose length is in the answer."""
    monkeypatch.setattr("controller.views.api.telemetry.SCREEN_SAMPLES", 10)
    monkeypatch.setattr("controller.views.api.telemetry.SAMPLES_MAX", 20)
    answer = api.client.get("/api/telemetry/history/coherence?start=1767225600").get_json()
    assert (len(answer["data"]), answer["step_s"], answer["aggregate"]) == (10, 10.0, "mean")
    finer = api.client.get("/api/telemetry/history/coherence?start=1767225600&step=1").get_json()
    assert (len(finer["data"]), finer["step_s"]) == (20, 5.0)


def test_a_day_is_read_from_precomputed_values(api):
    """A day at five ticks a second is read from the values of its minutes, with exact means."""
    second, store = 1_000_000_000, SqliteStore(api.port.directory / "telemetry.db", Retention(1e6, 1e7, 1e8))
    for hour in range(25):
        ticks = range(hour * 3600 * 5, (hour + 1) * 3600 * 5)
        store.write(Point("kpi.gas", tick * second // 5, float(tick // 300)) for tick in ticks)
        for _ in range(6):
            store.tidy(ticks[-1] * second // 5)
    store.close()
    read = []
    trace = sqlite3.connect

    def counted(*arguments, **options):
        connection = trace(*arguments, **options)
        connection.set_progress_handler(lambda: read.append(1), 1000)
        return connection

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("metrics.store.sqlite.sqlite3.connect", counted)
        answer = api.client.get("/api/telemetry/history/gas?hours=24").get_json()
    assert (answer["step_s"], answer["aggregate"]) == (60.0, "mean")
    assert [sample["value"] for sample in answer["data"]] == [float(minute) for minute in range(59, 1500)]
    assert len(read) < 432_000 / 1000  # thousands of steps of SQLite's machine: less than one for each sample


@pytest.mark.parametrize(
    "name", ["cs", "caf_emission", "gravity_well_count", "parameter.lambda1", "node.node-0001.gravity"]
)
def test_a_history_is_found_by_older_names(api, name):
    """Names of older clients, parameters and nodes have histories as well; one without samples is empty."""
    assert len(api.client.get(f"/api/telemetry/history/{name}").get_json()["data"]) == 100
    assert api.client.get("/api/telemetry/history/supply").get_json()["data"] == []


def test_metrics_are_listed_and_described(api):
    """The list has the names only, or also unit, help and the current limits."""
    names = api.client.get("/api/telemetry/metrics").get_json()["metrics"]
    assert {"coherence", "caf_emission", "parameter.lambda1"} <= set(names)
    detailed = api.client.get("/api/telemetry/metrics?detail=1").get_json()["metrics"]
    assert detailed[0]["limits"] == {"side": "at_least", "healthy": 0.9, "critical": 0.85}
    assert (detailed[0]["name"], detailed[0]["unit"], detailed[0]["window_ticks"]) == ("coherence", "1", 15)


def test_status_summarises_telemetry(api):
    """It has the health, the latest update, and the numbers of stored values and of subscribers."""
    assert api.client.get("/api/telemetry/status").get_json() == {
        "outdated": None,
        "status": "success",
        "system_status": "STABLE",
        "latest_update": "2026-01-01T00:01:40.000+00:00",
        "history_records": 100,
        "subscribers": 0,
        "subscribers_dropped": 0,
    }


@pytest.mark.parametrize(("service", "suggestions"), [("shpo", ["shop"]), ("other", [])])
def test_nodes_of_an_unknown_service_are_404(api, service, suggestions):
    """An empty list would look like a service without problems; the error names those that exist."""
    assert api.client.get("/api/nodes?cluster=other").status_code == 404
    answer = api.client.get(f"/api/nodes?service={service}")
    assert (answer.status_code, answer.get_json()["suggestions"]) == (404, suggestions)
    assert (suggestions or ["shop, api"])[0] in answer.get_json()["message"]
    api.port.services_answer = [{**api.port.services_answer[0], "service": ""}]  # all servers do the same work
    answer = api.client.get(f"/api/nodes?service={service}")
    assert (answer.status_code, answer.get_json()["suggestions"]) == (404, [])
    assert "this system has none" in answer.get_json()["message"]


def test_unknown_subjects_and_routes_are_404(api):
    """That applies to unknown nodes, proposals and routes; the error is in JSON, as all errors."""
    for path in ("/api/explain/nobody", "/api/explain/" + "x" * 300, "/api/proposals/p-nope", "/api/nowhere", "/api"):
        answer = api.client.get(path)
        assert (answer.status_code, answer.get_json()["status"]) == (404, "error")


@pytest.mark.usefixtures("operator")
def test_health_checks_need_no_token(api):
    """/livez and /readyz answer without a token; if the daemon is not ready, 503 has the reason."""
    assert [api.client.get(path).status_code for path in ("/livez", "/readyz")] == [200, 200]
    api.port.alive, api.port.missing = False, ["the plant is not connected"]
    assert api.client.get("/livez").status_code == 503
    answer = api.client.get("/readyz")
    assert (answer.status_code, answer.get_json()["problems"]) == (503, ["the plant is not connected"])


def test_metrics_are_prometheus_text(api):
    """Metrics are in Prometheus' text format, or in OpenMetrics on request."""
    plain = api.client.get("/metrics")
    assert plain.content_type.startswith("text/plain; version=0.0.4")
    assert 'iace_state{state="GOVERNING"} 1.0' in plain.text
    modern = api.client.get("/metrics", headers={"Accept": "application/openmetrics-text"})
    assert modern.text.endswith("# EOF\n")


def test_a_command_is_passed_to_the_daemon(api, operator):
    """The daemon gets owner, reason and key; the answer has the effect and the journal's latest event."""
    headers = {**operator, "Idempotency-Key": "k1"}
    body = {"node": "node-0001", "kind": "maintenance", "for_s": 7200, "in_s": 60, "reason": "new disk"}
    answer = api.client.post("/api/control/exempt", json=body, headers=headers)
    assert answer.get_json() == {
        "status": "success",
        "text": "it will be done",
        "repeated": False,
        "seq": 11,
        "hash": "cd" * 32,
    }
    (command,) = api.port.commands
    assert (command.by, command.reason, command.key) == ("ops", "new disk", "ops:k1")
    assert command.command == {
        "command": "exempt",
        "node": "node-0001",
        "kind": "maintenance",
        "for_s": 7200.0,
        "in_s": 60.0,
    }


def test_a_refused_command_is_409_with_its_guard(api, operator):
    """The answer names the guard that refused the command."""
    api.port.answer = Answer(accepted=False, text="guard quorum forbids it", guard=Guard.QUORUM)
    answer = api.client.post("/api/control/isolate", json={"node": "n", "reason": "r"}, headers=operator)
    assert answer.status_code == 409
    assert answer.get_json() == {
        "status": "error",
        "message": "guard quorum forbids it",
        "guard": "quorum",
        "seq": 11,
        "hash": "cd" * 32,
        "repeated": False,
    }
    api.port.answer = Answer(accepted=False, text="guard quorum forbids it", repeated=True)
    answer = api.client.post("/api/control/isolate", json={"node": "n", "reason": "r"}, headers=operator)
    assert answer.get_json() == {"status": "error", "message": "guard quorum forbids it", "repeated": True}


def test_nodes_and_proposals_can_be_filtered_by_every_status():
    """The API accepts exactly the statuses that the daemon uses."""
    assert set(get_args(NodeStanding)) == {"", OUT, *NodeStatus, REDUCED, OUT_ELSEWHERE}
    assert get_args(ProposalStanding) == ("", *ProposalStatus)


def test_a_command_that_cannot_be_executed(api, operator, monkeypatch):
    """One that waited for too long can be repeated; for one that failed part-way the journal shows what was done."""
    api.port.busy = True
    answer = api.client.post("/api/control/resume", json={"reason": "r"}, headers=operator)
    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "2")
    monkeypatch.setattr(api.port, "command", Mock(side_effect=FailedError("the disk is full")))
    answer = api.client.post("/api/control/resume", json={"reason": "r"}, headers=operator)
    assert answer.status_code == 500
    assert answer.get_json()["message"] == (
        "the command failed part-way (the disk is full); iace journal show lists what was done"
    )


@pytest.mark.parametrize("reason", [None, "", "   ", "x" * 501, 7, "\ud800"])
def test_a_command_needs_a_reason(api, operator, reason):
    """A missing, empty, blank, too long or unprintable reason is refused and counted."""
    body = {} if reason is None else {"reason": reason}
    answer = api.client.post("/api/control/resume", json=body, headers=operator)
    assert answer.status_code == (400 if reason == "\ud800" else 422)
    assert (api.port.commands, api.port.refused) == ([], {"bad request": 1})


BAD_BODIES = {
    "nothing": b"",
    "no JSON": b"{reason: 'x'}",
    "NaN": b'{"reason": "x", "for_s": NaN}',
    "Infinity": b'{"reason": "x", "for_s": Infinity}',
    "minus Infinity": b'{"reason": "x", "for_s": -Infinity}',
    "1e999": b'{"reason": "x", "for_s": 1e999}',
    "5,000 digits": b'{"reason": "x", "for_s": ' + b"9" * 5000 + b"}",
    "30 digits": b'{"reason": "x", "for_s": ' + b"9" * 30 + b"}",
    "duplicate keys": b'{"reason": "x", "for_s": 1, "for_s": 2}',
    "nested duplicate keys": b'{"reason": {"a": 1, "a": 2}, "for_s": 1}',
    "deep lists": b'{"reason": ' + b"[" * 20_000 + b"]" * 20_000 + b"}",
    "deep objects": b'{"a":' * 10_000 + b"1" + b"}" * 10_000,
    "just too deep": b'{"reason": ' + b"[" * 40 + b"]" * 40 + b"}",
    "lone surrogate": b'{"reason": "\\ud800", "for_s": 1}',
    "lone surrogate key": b'{"\\udfff": 1}',
    "not UTF-8": b'{"reason": "\xff", "for_s": 1}',
    "UTF-16": '{"reason": "x", "for_s": 1}'.encode("utf-16"),
    "byte order mark": b'\xef\xbb\xbf{"reason": "x", "for_s": 1}',
    "two documents": b'{"reason": "x", "for_s": 1}{}',
    "list": b'["reason"]',
    "text": b'"reason"',
    "null": b"null",
    "number": b"1",
    "text for a number": b'{"reason": "x", "for_s": "60"}',
    "truth for a number": b'{"reason": "x", "for_s": true}',
    "null for a number": b'{"reason": "x", "for_s": null}',
    "negative": b'{"reason": "x", "for_s": -1}',
    "zero": b'{"reason": "x", "for_s": 0}',
    "too long": b'{"reason": "x", "for_s": 1e300}',
    "unknown key": b'{"reason": "x", "for_s": 1, "force": true}',
    "number for a text": b'{"reason": 1, "for_s": 1}',
    "list for a text": b'{"reason": ["x"], "for_s": 1}',
    "nul": b'{"reason": "x", "for_s": 1}\x00',
}


@pytest.mark.parametrize("name", BAD_BODIES)
def test_invalid_json_is_refused(api, operator, name):
    """Everything but a JSON object with the right fields is answered with 400 or 422, and no command is executed."""
    answer = api.client.post(
        "/api/control/pause", data=BAD_BODIES[name], content_type="application/json", headers=operator
    )
    assert answer.status_code in (400, 422)
    assert answer.get_json()["status"] == "error"
    assert api.port.commands == []


def test_other_bodies_are_refused(api, operator):
    """A form is answered with 415, a body that is too long with 413, and an invalid key with 422."""
    form = api.client.post("/api/control/resume", data={"reason": "x"}, headers=operator)
    long = api.client.post("/api/control/resume", json={"reason": "x" * 70_000}, headers=operator)
    key = api.client.post("/api/control/resume", json={"reason": "x"}, headers={**operator, "Idempotency-Key": "a b"})
    assert [answer.status_code for answer in (form, long, key)] == [415, 413, 422]
    assert api.port.commands == []


@pytest.mark.parametrize(
    "query",
    [
        "/api/telemetry/history/coherence?hours=abc",
        "/api/telemetry/history/coherence?hours=nan",
        "/api/telemetry/history/coherence?hours=0",
        "/api/telemetry/history/coherence?step=-1",
        "/api/telemetry/history/coherence?start=yesterday",
        "/api/telemetry/history/coherence?aggregate=count",
        "/api/telemetry/history/coherence?hours=1&hours=2",
        "/api/telemetry/history/coherence?minutes=1",
        "/api/telemetry/metrics?detail=yes",
        "/api/journal?limit=0",
        "/api/journal?limit=1001",
        "/api/journal?after=-1",
        "/api/journal?after=" + "9" * 40,
        "/api/nodes?limit=1.5",
        "/api/nodes?status=bogus",
        "/api/proposals?status=nonsense",
        "/api/telemetry/stream?events=-1",
    ],
)
def test_an_invalid_query_is_422(api, query):
    """The answer describes the invalid parameter."""
    answer = api.client.get(query)
    assert answer.status_code == 422
    assert answer.get_json()["message"]


def bearers(api):
    """The authorization header of each kind of client."""
    now_s = [1_000.0]
    aged = TokenFile(api.tokens.path, clock=lambda: now_s[0])
    secrets = {
        "viewer": api.tokens.create("viewer", Role.VIEWER),
        "operator": api.tokens.create("operator", Role.OPERATOR),
        "revoked": api.tokens.create("gone", Role.OPERATOR),
        "expired": aged.create("old", Role.OPERATOR, lifetime_s=60.0),
        "wrong": "iace_" + "A" * 43,
        "endless": "x" * 5000,
    }
    api.tokens.revoke("gone")
    headers = {name: {"Authorization": f"Bearer {secret}"} for name, secret in secrets.items()}
    return {
        "none": {},
        "empty": {"Authorization": ""},
        "basic": {"Authorization": "Basic b3BzOm9wcw=="},
        "no blank": {"Authorization": f"Bearer{secrets['operator']}"},
        "cut": {"Authorization": f"Bearer {secrets['operator'][:-1]}"},
        **headers,
    }


def test_every_route_with_every_token(api):
    """Reading needs a valid token, control an operator's; all else is answered with 401 or 403, and counted."""
    requests, violations = list(examples(api)), []
    for caller, headers in bearers(api).items():
        reads = 200 if caller in ("viewer", "operator") else 401
        controls = {"operator": 200, "viewer": 403}.get(caller, 401)
        for method, route, path, body in requests:
            if method == "post":
                answers = [api.client.post(path, json=body, headers=headers)] if caller != "operator" else []
                expected = controls
            else:
                answers = [api.client.get(path, headers=headers), api.client.head(path, headers=headers)]
                scrapes = (caller, route) == ("none", "/metrics")  # from this machine
                expected = 200 if route in OPEN_ROUTES or scrapes else controls if route == "/api/tokens" else reads
            violations += [(caller, method, path) for answer in answers if answer.status_code != expected]
    assert violations == []
    assert (api.port.commands, api.port.reloads, api.port.steps_down) == ([], [], [])
    assert set(api.port.refused) == {
        "no token",
        "no bearer token",
        "unknown token",
        "expired token",
        "revoked token",
        "role not permitted",
    }


@pytest.mark.usefixtures("operator")
def test_the_account_of_the_daemon_needs_no_token(api):
    """Its commands read and control under its name. Without the file, or through a proxy, a token is needed."""
    url, file = f"http://127.0.0.1:{api.client._server.port}", api.tokens.path.with_name(OWNER_FILE)
    assert file.stat().st_mode & 0o777 == 0o600
    assert ApiClient(url).get("api", "control", "state")["data"]["phase"] == "GOVERNING"
    assert next(ApiClient(url).events())[1]["tick"] == 100
    ApiClient(url).post("api", "control", "restore", body={"node": "n", "reason": "repaired"}, key="k")
    assert api.port.commands[0].by.endswith(" (local)")
    assert "owner_token_file" not in api.client.get("/api/nodes", headers={"Via": "1.1 proxy"}).get_json()
    file.write_text(json.dumps(json.loads(file.read_text()) | {"port": 1}))  # that of another daemon
    with pytest.raises(NotPermittedError, match="The account that runs IACE needs none"):
        ApiClient(url).get("api", "nodes")


def test_tokens_have_an_audit_trail(api, operator):
    """It has the creation, the revocation and the latest use, also one that was refused, and no secret."""
    former = {"Authorization": f"Bearer {api.tokens.create('former', Role.VIEWER)}"}
    api.tokens.create("unused", Role.VIEWER)
    api.tokens.revoke("former")
    assert api.client.get("/api/nodes", headers=former).status_code == 401
    answer = api.client.get("/api/tokens", headers=operator)
    trail = [(t["name"], bool(t["revoked"]), t["last_address"], t["last_valid"]) for t in answer.get_json()["tokens"]]
    assert trail == [
        ("ops", False, "127.0.0.1", True),
        ("former", True, "127.0.0.1", False),
        ("unused", False, None, None),
    ]
    assert not any(token.sha256.encode() in answer.data for token in api.tokens.tokens())


def test_answers_are_compressed_and_not_sent_twice(api):
    """An unchanged answer is 304 without a body; a changed one has another ETag."""
    path = "/api/telemetry/history?metrics=coherence,gas"
    plain, packed = api.client.get(path), api.app.test_client().get(path, headers={"Accept-Encoding": "gzip"})
    assert [(item["metric"], len(item["data"])) for item in plain.get_json()["histories"]] == [
        ("coherence", 100),
        ("gas", 100),
    ]
    assert (packed.headers["Content-Encoding"], gzip.decompress(packed.data)) == ("gzip", plain.data)
    cached = {"If-None-Match": api.client.get("/api/nodes").headers["ETag"]}
    unchanged = api.client.get("/api/nodes", headers=cached)
    assert (unchanged.status_code, unchanged.data) == (304, b"")
    api.port.told_nodes.pop()
    assert api.client.get("/api/nodes", headers=cached).status_code == 200


@pytest.mark.usefixtures("operator")
def test_the_address_of_a_runbook_can_be_opened(api):
    """It needs no token, and leads to no other file."""
    page = api.client.get("/runbooks/IaceStorm.md")
    assert page.data == (ROOT / "docs" / "runbooks" / "IaceStorm.md").read_bytes()
    assert api.client.get("/runbooks/README.md").status_code == 404


def test_control_routes_accept_no_other_method(api, operator):
    """Other methods are answered with 405 and the allowed ones."""
    for method in ("GET", "HEAD", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"):
        answer = api.client.open("/api/control/pause", method=method, headers=operator)
        assert (answer.status_code, answer.headers["Allow"]) == (405, "POST")


def test_without_tokens_only_this_machine_may_read(api):
    """Other machines and foreign Host headers are refused, and control always needs a token."""
    get = api.client.get
    assert get("/api/nodes").status_code == 200
    assert get("/api/nodes", peer="192.0.2.7").status_code == 401
    assert get("/api/nodes", headers={"Host": "evil.example"}).status_code == 401
    assert get("/api/nodes", headers={"Host": "[::1]:8470"}).status_code == 200
    assert api.client.post("/api/control/resume", json={"reason": "r"}).status_code == 401


@pytest.mark.parametrize(
    "header", [*PROXY_HEADERS, "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "x-forwarded-server"]
)
def test_a_client_behind_a_local_proxy_is_not_local(api, header):
    """The headers of a proxy on this machine show that the client is elsewhere."""
    assert api.client.get("/api/nodes", headers={header: "192.0.2.7"}).status_code == 401


def test_anonymous_reading_can_be_configured(api):
    """`anonymous_read` allows reading for all clients, or for none without a token; control always needs one."""
    opened, shut = api.remake(anonymous_read=True).client, api.remake(anonymous_read=False).client
    assert opened.get("/api/nodes", peer="192.0.2.7").status_code == 200
    assert opened.post("/api/control/resume", json={"reason": "r"}).status_code == 401
    assert shut.get("/api/nodes").status_code == 401


def test_answers_carry_secure_headers_and_no_cors(api):
    """Every answer forbids framing, sniffing and caching; other origins get nothing."""
    for path in ("/api/nodes", "/nowhere"):
        headers = api.client.get(path, headers={"Origin": "https://evil.example"}).headers
        assert (headers["X-Content-Type-Options"], headers["X-Frame-Options"]) == ("nosniff", "DENY")
        assert headers["Content-Security-Policy"] == "default-src 'none'; frame-ancestors 'none'"
        assert headers["Cache-Control"] == "no-store"
        assert "Access-Control-Allow-Origin" not in headers
        assert "Strict-Transport-Security" not in headers


def test_cors_allows_only_configured_origins(api):
    """A configured origin may read and send preflight requests; others may not."""
    client = api.remake(cors_origins=("https://grafana.example",)).client
    origin = {"Origin": "https://grafana.example"}
    assert client.get("/api/nodes", headers=origin).headers["Access-Control-Allow-Origin"] == "https://grafana.example"
    answer = client.options("/api/nodes", headers=origin)
    assert (answer.status_code, answer.headers["Access-Control-Allow-Methods"]) == (204, "GET, POST")
    assert client.options("/api/nodes", headers={"Origin": "https://evil.example"}).status_code == 405
    assert "Access-Control-Allow-Origin" not in client.get("/api/nodes", headers={"Origin": "null"}).headers


def test_a_client_with_too_many_requests_is_limited(api, monkeypatch):
    """Above its burst a client gets 429 for a while; health checks and other clients are not affected."""
    monkeypatch.setattr("controller.views.api.server.COST_S", math.inf)  # a slow machine does not change the cost
    client = api.remake(rate_per_s=0.001, burst=3).client
    assert [client.get("/api/nodes").status_code for _ in range(4)] == [200, 200, 200, 429]
    answer = client.get("/nowhere")
    assert (answer.status_code, int(answer.headers["Retry-After"]) > 0) == (429, True)
    assert [client.get(path).status_code for path in ("/livez", "/readyz", "/metrics")] == [200, 200, 200]
    assert client.get("/openapi.json", peer="192.0.2.7").status_code == 200
    assert api.port.refused == {"rate limit": 2}
    ops, unknown = api.tokens.create("ops", Role.OPERATOR), "iace_" + "A" * 43
    answers = [client.get("/api/nodes", headers={"Authorization": f"Bearer {token}"}) for token in (ops, unknown)]
    assert [answer.status_code for answer in answers] == [200, 429]


def test_an_expensive_request_counts_as_several(api, monkeypatch):
    """A long computation uses up the client's limit with a single request."""
    client = api.remake(rate_per_s=0.001, burst=50).client

    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr("controller.views.api.server.time.thread_time", lambda: clock.now_s)

    def nodes():
        clock.now_s += 60 * COST_S
        return []

    assert client.get("/api/telemetry/metrics").status_code == 200
    monkeypatch.setattr(api.port, "standings", nodes)
    assert [client.get("/api/nodes").status_code for _ in range(2)] == [200, 429]


def test_equal_requests_within_a_second_share_an_answer(api, monkeypatch):
    """Dashboards on several screens send them; afterwards the answer is computed again."""
    clock, history = SimpleNamespace(monotonic=lambda: clock.now_s), Mock(wraps=api.port.history)
    monkeypatch.setattr("controller.views.api.routes.time", clock)
    monkeypatch.setattr(api.port, "history", history)
    for clock.now_s, count in ((0.0, 1), (0.9, 1), (1.0, 2)):
        assert api.client.get("/api/telemetry/history/coherence").status_code == 200
        assert history.call_count == count


def test_an_internal_error_reveals_nothing(api, monkeypatch, caplog):
    """A bug is answered with 500 without a traceback; the log has the traceback, but not the token."""
    secret = api.tokens.create("ops", Role.OPERATOR)

    monkeypatch.setattr(api.port, "nodes", Mock(side_effect=RuntimeError("very secret")))
    answer = api.client.get("/api/nodes", headers={"Authorization": f"Bearer {secret}"})
    assert answer.status_code == 500
    assert "secret" not in answer.text
    assert "very secret" in caplog.text
    assert secret not in caplog.text


def test_a_failed_store_is_503(api, monkeypatch):
    """The request can be repeated later, and the store's path is only in the log."""
    monkeypatch.setattr(api.port, "history", Mock(side_effect=StoreFailedError("/var/lib/telemetry.db is damaged")))
    answer = api.client.get("/api/telemetry/history/coherence")
    assert (answer.status_code, "telemetry.db" in answer.text) == (503, False)


def test_the_root_shows_the_documentation(api):
    """The root lists the routes in a browser, and for an unknown route the answer suggests a similar one."""
    assert api.client.get("/").text == api.client.get("/docs").text
    for path, message in (
        ("/api/node", "there is no such route; did you mean /api/nodes? GET /docs lists all"),
        ("/xyz", "there is no such route; GET /docs lists all"),
    ):
        answer = api.client.get(path)
        assert (answer.status_code, answer.get_json()["message"]) == (404, message)


def test_the_openapi_document_is_valid_and_complete(api):
    """/openapi.json is valid OpenAPI 3.1 and has every route; /docs loads nothing from other servers."""
    validator = pytest.importorskip("openapi_spec_validator")
    document = api.client.get("/openapi.json").get_json()
    validator.OpenAPIV31SpecValidator(document).validate()
    assert '"default": null' not in json.dumps(document)  # some code generators refuse it
    rules = {str(rule).replace("<path:", "<") for rule in api.app.url_map.iter_rules()}
    assert set(document["paths"]) == {rule.replace("<", "{").replace(">", "}") for rule in rules}
    assert all(rule.methods <= {"GET", "HEAD"} or rule.methods == {"POST"} for rule in api.app.url_map.iter_rules())
    pause = document["paths"]["/api/control/pause"]["post"]
    assert pause["security"] == [{"bearer": []}]
    assert {"200", "400", "401", "403", "409", "413", "415", "422", "429", "503"} == set(pause["responses"])
    page = api.client.get("/docs")
    assert page.headers["Content-Security-Policy"].startswith("default-src 'none'; style-src 'sha256-")
    assert all(path in page.text for path in document["paths"])
    assert "src=" not in page.text
    assert re.findall('href="([^"]*)"', page.text) == ["openapi.json"]  # relative, for a proxy that serves it at /iace/
    assert "<script" not in page.text


def test_the_documentation_has_roles_and_valid_examples(api, operator):
    """Each route has its role, an example request that is accepted, and an answer that matches its schema."""
    document = api.client.get("/openapi.json").get_json()
    page = unescape(api.client.get("/docs").text)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            assert curl(document, path, method, operation) in page
            if text := answer_example(document, operation):
                schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
                full_schema = {**schema, "components": document["components"]}
                assert list(jsonschema_rs.Draft202012Validator(full_schema).iter_errors(json.loads(text))) == [], path
                assert text in page
            if method == "post":
                concrete = path.replace("{proposal_id}", PATH_EXAMPLES["proposal_id"])
                answer = api.client.post(concrete, json=body_example(document, operation), headers=operator)
                assert answer.status_code == 200, answer.text
    for role in ("For operators.", "For viewers and operators.", "For everybody, without a token."):
        assert role in page


def test_answers_match_their_schema(api, operator):
    """Every answer to a query matches the document, field by field."""
    document = api.client.get("/openapi.json").get_json()
    for schema in document["components"]["schemas"].values():
        schema.setdefault("additionalProperties", False)  # later versions may have more fields, this one has none
    for method, route, path, _ in examples(api):
        content = document["paths"][route][method]["responses"]["200"].get("content", {})
        if method == "get" and "application/json" in content and route not in OPEN_ROUTES:
            schema = {**content["application/json"]["schema"], "components": document["components"]}
            jsonschema_rs.validate(schema, api.client.get(path, headers=operator).get_json())


@pytest.fixture
def with_plant(api, start_qecs):
    """The API with the routes of an embedded plant."""
    from qecs.routes import qecs_blueprint  # noqa: PLC0415 - with the plant, which takes a while to import

    host = start_qecs(nodes=10).host
    return SimpleNamespace(
        client=api.remake(SimpleNamespace(routes=lambda: qecs_blueprint(host))).client, api=api, host=host
    )


def test_an_embedded_plant_has_its_routes(with_plant):
    """QECS clients find their routes; /livez is the daemon's."""
    get = with_plant.client.get
    assert get("/field/curvature_metrics").get_json()["tick"] == 1
    assert set(get("/system/status").get_json()) >= {"status", "coherence", "gas", "rsi", "thresholds"}
    assert len(get("/nodes").get_json()["nodes"]) == 10
    with_plant.api.port.alive = False
    assert get("/livez").status_code == 503


@pytest.mark.parametrize(("method", "path"), QECS_WRITES)
def test_writing_to_an_embedded_plant_needs_an_operator(with_plant, method, path):
    """Its routes change nothing without an operator's token."""
    client, tokens = with_plant.client, with_plant.api.tokens
    viewer = {"Authorization": f"Bearer {tokens.create('v', Role.VIEWER)}"}
    operator = {"Authorization": f"Bearer {tokens.create('o', Role.OPERATOR)}"}
    answers = [
        client.open(path, method=method, json={}, headers=headers).status_code for headers in ({}, viewer, operator)
    ]
    assert answers[:2] == [401, 403]
    assert answers[2] in (400, 404)


DEADLINE_S = 60.0  # generous, because the machine may be busy


@pytest.mark.process
def test_a_daemon_answers_queries_and_commands(governing, tmp_path):
    """Commands are journaled with their author, and refused without a token."""
    anonymous = ApiClient(governing, deadline_s=DEADLINE_S)
    events = anonymous.events()
    _, tick = next(events)
    assert {"timestamp", "phase", "system_health", "caf_emission"} <= tick.keys()
    _, following = next(events)
    events.close()
    assert following["tick"] > tick["tick"]
    nodes = anonymous.get("api", "nodes")
    assert (nodes["total"], len(nodes["nodes"])) == (10, 10)
    node = nodes["nodes"][0]["node"]
    assert anonymous.get("api", "explain", node)["data"]["node"]["node"] == node
    (tmp_path / OWNER_FILE).unlink()  # as for another account, which cannot read it
    with pytest.raises(NotPermittedError, match="bearer token"):
        anonymous.post("api", "control", "exempt", body={"node": node, "reason": "r"}, key="k")
    operator = ApiClient(governing, TokenFile(tmp_path / FILE).create("ops", Role.OPERATOR), DEADLINE_S)
    body = {"node": node, "kind": "maintenance", "for_s": 3600.0, "reason": "new disk"}
    result = operator.post("api", "control", "exempt", body=body, key="k")
    repeated = operator.post("api", "control", "exempt", body=body, key="k")
    assert (result["repeated"], repeated["repeated"], repeated["text"]) == (False, True, result["text"])
    (command,) = [
        event for event in operator.get("api", "journal", limit=1000)["events"] if event["kind"] == "COMMANDED"
    ]
    assert (command["data"]["by"], command["data"]["reason"]) == ("ops", "new disk")
    (exemption,) = operator.get("api", "control", "state")["data"]["exemptions"]
    assert (exemption["node"], exemption["owner"]) == (node, "ops")
    with pytest.raises(ApiRefusedError, match="there is no node nobody") as refused:
        operator.post("api", "control", "isolate", body={"node": "nobody", "reason": "r"}, key="k2")
    assert refused.value.status == 409
    assert operator.get("api", "explain", str(command["seq"]))["data"]["event"]["seq"] == command["seq"]
    assert operator.get("livez") == {"status": "ok"}
    with pytest.raises(NotPermittedError, match="name a token's file with --token-file"):
        next(anonymous.events())


@pytest.mark.process
@pytest.mark.proof
def test_every_route_conforms_to_the_openapi_document(tmp_path):
    """All of schemathesis' checks pass for valid, invalid and borderline requests to every operation."""
    file = Path(__file__).with_name("api_schema.py")
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "--tb=short",
            "-p",
            "no:cacheprovider",
            "-p",
            "schemathesis",
            "-W",
            "default",
            file,
        ],
        cwd=ROOT,
        env={**os.environ, "IACE_TEST_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-20_000:]
    assert int(re.search(r"(\d+) passed", result.stdout)[1]) >= 36  # one for each operation


@pytest.mark.parametrize(
    ("query", "total", "kpis"),
    [
        ("", 2, ["coherence", "emission"]),
        ("limit=1", 2, ["coherence"]),
        ("kpi=cs", 1, ["coherence"]),
        ("kpi=caf_emission", 1, ["emission"]),
        ("node=node-0004", 1, ["coherence"]),
        ("node=node-0001", 0, []),
        ("severity=warning", 1, ["emission"]),
        ("last_s=60", 1, ["coherence"]),
    ],
)
def test_anomalies_can_be_selected(api, query, total, kpis):
    """Every filter must match, and `total` counts the matches beyond the limit as well."""
    answer = api.client.get(f"/api/anomalies?{query}").get_json()
    assert (answer["total"], [anomaly["kpi"] for anomaly in answer["anomalies"]]) == (total, kpis)


@pytest.mark.parametrize(("query", "meant"), [("kpi=coherense", "coherence"), ("node=node-00004", "node-0004")])
def test_anomalies_of_an_unknown_name_are_an_error(api, query, meant):
    """An empty list would look like a healthy system."""
    response = api.client.get(f"/api/anomalies?{query}")
    assert response.status_code == 404
    assert meant in response.get_json()["suggestions"]
