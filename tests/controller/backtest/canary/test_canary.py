"""`iace canary` says whether a new version is as good as the old one, and never so without evidence."""

import itertools
import json
import random
import re
import threading
import time
from contextlib import closing
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from xml.etree import ElementTree as ET

import jsonschema
import numpy as np
import pytest

from controller.backtest.canary.data import BalancerSource, Pattern, PrometheusSource, Selection
from controller.backtest.canary.verdict import judge
from controller.cli import main
from controller.readers.prometheus.prometheus_client import Prometheus
from metrics.observation import Activity, Count
from testbed.real import real_servers
from testbed.real.waiting import until
from testbed.repository import ROOT

START_S, STEP_S, ROWS = 1_766_566_800, 15, 120
GOOD, WORSE, UNCLEAR = 0, 1, 61
ERRORS, LATENCY, RESTARTS = "error_ratio", "latency_seconds", "kube_pod_container_status_restarts_total"


@pytest.fixture
def canary(tmp_path, capsys):
    """Call it with series and options, for the exit code and the result in JSON."""

    def call(series, *options, new="web-canary"):
        path = tmp_path / "recorded.json"
        path.write_text(json.dumps({"status": "success", "data": {"resultType": "matrix", "result": series}}))
        code = main(["canary", "--from", str(path), "--new", new, "--format", "json", *options])
        return code, json.loads(capsys.readouterr().out)

    return call


def series(value, name=ERRORS, *, rows=range(ROWS), **labels):
    """A series of Prometheus; `value` is a number, which varies a little, or a function of the row."""
    noise = random.Random(str(labels))
    at = value if callable(value) else lambda _row: value * noise.uniform(0.95, 1.05)
    values = [[START_S + STEP_S * row, f"{at(row):.6g}"] for row in rows]
    return {"metric": {"__name__": name, **labels}, "values": values}


def old(value=0.002, name=ERRORS, count=5):
    """The servers of the old version."""
    return [series(value, name, pod=f"web-{number}") for number in range(count)]


def new(value=0.002, name=ERRORS, **changes):
    """The server of the new version."""
    return [series(value, name, pod="web-canary", **changes)]


def requests(pod, failed, a_row=300, codes=("200", "500")):
    """Counters of requests by status code."""
    shares = {"200": 1 - failed, "500": failed}
    return [
        series(lambda row, code=code: 7 + round(row * a_row * shares[code]), "http_requests_total", pod=pod, code=code)
        for code in codes
    ]


def requests_of_all(failed, a_row=300, new_codes=("200", "500")):
    """Those of three old servers and a new one, of whose requests this share failed."""
    of_old = [item for number in range(3) for item in requests(f"web-{number}", 0.002)]
    return [*of_old, *requests("web-canary", failed, a_row, new_codes)]


def noisy(mean, seed=1):
    """Values with as much noise as requests that come by chance."""
    noise = random.Random(seed)
    return lambda _row: noise.expovariate(1 / mean)


def at_first(value, usual, rows):
    """A value that is different in the first rows."""
    return lambda row: value if row < rows else usual


def by_status(name, label, good, bad, share):
    """Counters of an old server with few requests of the status `bad`, and of a new one with this share."""
    return [
        series(lambda row, part=part: round(row * 1000 * part), name, pod=pod, **{label: status})
        for pod, own in (("web-1", 0.002), ("web-canary", share))
        for status, part in ((good, 1 - own), (bad, own))
    ]


def only_status(name, **statuses):
    """Counters of an old and a new server, each of which answers all requests with one status."""
    ((label, values),) = statuses.items()
    pods = zip(("web-1", "web-canary"), values, strict=True)
    return [series(lambda row: row * 300, name, pod=pod, **{label: value}) for pod, value in pods]


def histogram(*shares, mean_s=0.1):
    """Histograms of an old and a new server; the new one has these shares up to 0.1, 0.25 and 0.5 s."""
    recorded = []
    for pod, own in (("web-1", (0.6, 0.99, 1, 1)), ("web-canary", (*shares, 1))):
        parts = [("bucket", share, {"le": le}) for le, share in zip(("0.1", "0.25", "0.5", "+Inf"), own, strict=True)]
        parts += [("count", 1, {}), ("sum", mean_s, {})] if mean_s else []
        recorded += [
            series(lambda row, share=share: row * 300 * share, f"duration_seconds_{part}", pod=pod, **labels)
            for part, share, labels in parts
        ]
    return recorded


def both(name, of_old, of_new):
    """A further metric of both versions, beside equal shares of errors."""
    return old() + new() + old(of_old, name) + new(of_new, name)


USUAL = {("/", "200"): 300, ("/checkout", "200"): 2, ("/users/{id}", "200"): 30, ("/healthz", "200"): 45}


def counters(of_new, of_old=USUAL, labels=("handler", "code"), name="http_requests_total", rows=range(ROWS)):
    """Counters of three old servers and a new one, from the requests in each row for each combination of labels."""
    return [
        series(
            lambda row, a_row=a_row: round(row * a_row, 3),
            name,
            pod=pod,
            rows=rows if pod == "web-canary" else range(ROWS),
            **{label: value for label, value in zip(labels, values, strict=True) if value},
        )
        for pod, own in {"web-1": of_old, "web-2": of_old, "web-3": of_old, "web-canary": of_new}.items()
        for values, a_row in own.items()
    ]


def answering(route, code):
    """The usual requests, of which all on a route get this status."""
    return {(own, code if route in (own, "*") else usual): a_row for (own, usual), a_row in USUAL.items()}


def istio(of_new):
    """Counters of Istio's proxies by the statuses of HTTP and gRPC; all calls of the old version succeed."""
    return counters(of_new, {("200", "0"): 300}, ("response_code", "grpc_response_status"), "istio_requests_total")


def timed(of_new, of_old):
    """The sums and counts of a histogram, from the requests in each row and their duration, by route."""
    parts = {"count": lambda requests, _s: requests, "sum": lambda requests, took_s: requests * took_s}
    return [
        item
        for part, value in parts.items()
        for item in counters(
            *({(route,): value(*own) for route, own in version.items()} for version in (of_new, of_old)),
            labels=("handler",),
            name=f"http_request_duration_seconds_{part}",
        )
    ]


WITHOUT_CHECKOUT = {key: a_row for key, a_row in USUAL.items() if key[0] != "/checkout"}
FAST_AND_SLOW = {"/": (200, 0.02), "/report": (100, 1.0)}
SITUATIONS = {
    "the same routes": (counters(USUAL), GOOD),
    "a tenth of the requests": (counters({key: a_row / 10 for key, a_row in USUAL.items()}), GOOD),
    "a further route": (counters({**USUAL, ("/new", "200"): 50}), GOOD),
    "a further route that redirects": (counters({**USUAL, ("/login", "302"): 5}), GOOD),
    "a scanner at the new server": (counters({**USUAL, ("/users/{id}", "404"): 15}), GOOD),
    "pages from the cache": (counters(answering("/", "304")), GOOD),
    "a route of one old server": ([*counters(USUAL), counters({}, {("/cron", "200"): 5})[0]], GOOD),
    "only probes": (counters({("/healthz", "200"): 300}), UNCLEAR),
    "only probes of another name": (counters({("/knock", "200"): 300}, {("/", "200"): 300}), UNCLEAR),
    "only health checks of gRPC": (
        counters(
            {("grpc.health.v1.Health", "Check", "OK"): 300},
            {("grpc.health.v1.Health", "Check", "OK"): 300, ("shop.Cart", "Add", "OK"): 300},
            ("grpc_service", "grpc_method", "grpc_code"),
            "grpc_server_handled_total",
        ),
        UNCLEAR,
    ),
    "probes dilute its errors": (
        counters(
            {("/", "200"): 19, ("/", "500"): 1, ("/readyz", "200"): 300}, {("/", "200"): 300, ("/readyz", "200"): 300}
        ),
        WORSE,
    ),
    "a small route gets no request": (counters(WITHOUT_CHECKOUT), UNCLEAR),
    "a small route fails": (counters(answering("/checkout", "500")), WORSE),
    "a small route is not found": (counters(answering("/checkout", "404")), WORSE),
    "a small route redirects": (counters(answering("/checkout", "302")), WORSE),
    "a small route fails, by a counter of errors": (
        counters(*[{("/",): 300, ("/pay",): 1}] * 2, ("path",), "requests_total")
        + counters({("/",): 0, ("/pay",): 1}, {("/",): 0, ("/pay",): 0}, ("path",), "errors_total"),
        WORSE,
    ),
    "everything redirects": (counters(answering("*", "307")), WORSE),
    "redirects only": (only_status("http_requests_total", code=("200", "307")), WORSE),
    "pages in place of redirects": (only_status("http_requests_total", code=("302", "200")), UNCLEAR),
    "all routes are lost": (counters({("none", "404"): 330, ("/healthz", "200"): 45}), WORSE),
    "gRPC behind Istio": (istio({("200", "0"): 300}), GOOD),
    "gRPC fails behind Istio": (istio({("200", "14"): 300}), WORSE),
    "gRPC is refused behind Istio": (istio({("200", "7"): 300}), WORSE),
    "clients give up behind Istio": (istio({("0", ""): 300}), WORSE),
    "more of a slow route": (timed({"/": (100, 0.02), "/report": (200, 1.0)}, FAST_AND_SLOW), GOOD),
    "less of a route that became slower": (timed({"/": (270, 0.02), "/report": (30, 2.0)}, FAST_AND_SLOW), WORSE),
    "half of the requests fail, then it crashes": (old() + new(0.5, rows=range(8)), WORSE),
    "the same with three counts": (
        counters({("/", "200"): 150, ("/", "500"): 150}, {("/", "200"): 300}, rows=range(3)),
        WORSE,
    ),
    "only the tail is slower": (histogram(0.8, 0.97, 0.97), WORSE),
    "a small shift across a bucket": (histogram(0.4, 0.9, 1), GOOD),
    "buckets alone": (histogram(0.6, 0.99, 1, mean_s=None), GOOD),
    "buckets alone, slower": (histogram(0.05, 0.5, 1, mean_s=None), WORSE),
    "gRPC": (by_status("grpc_server_handled_total", "grpc_code", "OK", "Internal", 0.1), WORSE),
    "the status of a histogram": (by_status("http_server_requests_seconds_count", "status", "200", "500", 0.1), WORSE),
    "pages are not found": (by_status("http_requests_total", "code", "200", "404", 0.9), WORSE),
    "a few more are not found": (by_status("http_requests_total", "code", "200", "404", 0.02), GOOD),
    "a share of successes": (both("success_rate", lambda _row: 99.9, lambda _row: 80), WORSE),
    "a ratio without requests": (both("requests_per_second", 20, 0), UNCLEAR),
    "a ratio of hardly any requests": (both("requests_per_second", 20, 0.01), UNCLEAR),
    "a ratio of enough requests": (both("requests_per_second", 20, 5), GOOD),
    "a duration of 0": (both(LATENCY, 0.1, 0), UNCLEAR),
    "down": (both("up", lambda _row: 1, at_first(1, 0, 30)), UNCLEAR),
    "new processes": (both("process_start_time_seconds", lambda _row: 1, lambda row: row // 20 * 300), WORSE),
    "bursts of errors": (old() + new(lambda row: 0.6 if row % 20 < 3 else 0.002), WORSE),
    "errors in the last seconds": (old() + new(at_first(0.002, 0.2, 118)), UNCLEAR),
    "both versions fail": (old(lambda _row: 1) + new(lambda _row: 1), UNCLEAR),
    "just crashed": (old() + new(rows=range(116)), UNCLEAR),
    "down most of the time": (old() + new(rows=[row for row in range(ROWS) if row % 20 > 14]), UNCLEAR),
    "scraped less often": (old() + new(rows=range(0, ROWS, 4)), GOOD),
    "one metric ends": (old() + new(rows=range(40)) + old(0.1, LATENCY) + new(0.1, LATENCY), UNCLEAR),
    "the old version ends": ([series(0.002, pod="web-1", rows=range(40)), *new(at_first(0.002, 0.5, 40))], UNCLEAR),
    "only the new version has errors": (old(0.1, LATENCY) + new(0.1, LATENCY) + new(0.5), UNCLEAR),
    "counters begin again": (
        requests("web-1", 0) + new(lambda row: row % 25 * 300, "http_requests_total", code="200"),
        WORSE,
    ),
    "nothing is found": (only_status("http_requests_total", code=("200", "404")), WORSE),
    "a histogram of errors only": (only_status("http_server_requests_seconds_count", status=("200", "500")), WORSE),
    "gRPC errors only": (only_status("grpc_server_handled_total", grpc_code=("OK", "Internal")), WORSE),
    "other services": (old() + new(0.08) + [series(0.2, pod=f"db-{number}") for number in range(6)], WORSE),
    "the same": (old() + new(), GOOD),
    "better": (old() + new(0), GOOD),
    "a difference that nobody notices": (old() + new(0.003), GOOD),
    "all requests fail": (old() + new(lambda _row: 1), WORSE),
    "one old server": (old(count=1) + new(0.05), WORSE),
    "one of the old servers is bad itself": ([*old(), series(0.5, pod="web-9"), *new(0.1)], WORSE),
    "slow": (old(0.1, LATENCY) + new(0.2, LATENCY), WORSE),
    "two ms slower": (old(0.01, LATENCY) + new(0.012, LATENCY), GOOD),
    "status codes": (requests_of_all(0.002), GOOD),
    "status codes of errors": (requests_of_all(0.1), WORSE),
    "errors only": (requests_of_all(1, new_codes=["500"]), WORSE),
    "hardly any requests": (requests_of_all(0, a_row=0.2), UNCLEAR),
    "no requests": (requests_of_all(0, a_row=0), UNCLEAR),
    "restarts again and again": (old() + new() + old(0, RESTARTS) + new(lambda row: row // 10, RESTARTS), WORSE),
    "one restart": (old() + new() + old(0, RESTARTS) + new(lambda row: row // 60, RESTARTS), UNCLEAR),
    "no restart": (old() + new() + old(0, RESTARTS) + new(0, RESTARTS), GOOD),
    "no restart is no evidence": (old(0, RESTARTS) + new(0, RESTARTS), UNCLEAR),
    "noise": (old(noisy(0.01)) + new(noisy(0.01, seed=2)), GOOD),
    "a common incident": ([old(at_first(0.3, 0.002, 50))[0], *new(at_first(0.3, 0.002, 50))], GOOD),
    "cold caches": (old(0.1, LATENCY) + new(at_first(0.5, 0.1, 20), LATENCY), GOOD),
    "a problem that begins late": (old() + new(at_first(0.002, 0.3, 90)), WORSE),
    "errors at the start": (old() + new(at_first(0.15, 0.002, 20)), WORSE),
    "errors in the first seconds": (old() + new(at_first(0.1, 0.002, 2)), GOOD),
    "errors that have ended": (old() + new(lambda row: 0.15 if 22 < row < 42 else 0.002), WORSE),
    "a minute of errors that the whole time outweighs": (
        old() + new(lambda row: 0.1 if 22 < row < 27 else 0.002),
        GOOD,
    ),
    "one burst of errors": (old() + new(lambda row: 1 if 22 < row < 26 else 0.002), UNCLEAR),
    "gaps": (old() + new(rows=[row for row in range(ROWS) if row % 7 and not 40 < row < 50]), GOOD),
    "crashed": (old() + new(rows=range(80)), UNCLEAR),
    "two values": (old() + new(rows=range(118, 120)), UNCLEAR),
    "the new version lacks a metric": (old() + new() + old(0.1, LATENCY), UNCLEAR),
    "only the new version has a metric": (old() + new() + new(0.1, "export_errors"), GOOD),
    "nothing that users notice": (old(0.5, "cpu_usage") + new(0.5, "cpu_usage"), UNCLEAR),
    "no new server": (old(), UNCLEAR),
    "an empty answer": ([], UNCLEAR),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_recording_shows_whether_the_new_version_is_worse(canary, situation):
    """Only evidence for a good version gives 0, and only a difference that users notice gives 1."""
    recording, expected = SITUATIONS[situation]
    code, result = canary(recording)
    assert code == expected, result["causes"]
    assert result["exit_code"] == code
    assert result["causes"]


@pytest.mark.parametrize("form", ["counters", "counters that stand still", "ratios"])
@pytest.mark.parametrize("step_s", [15, 60, 120])
@pytest.mark.parametrize("healthy_s", [0, 600, 3000])
def test_a_version_that_fails_and_then_dies_is_worse(canary, form, step_s, healthy_s):
    """Half of its requests fail for two minutes, whenever that begins and however often it is measured."""
    failing_from, last = healthy_s // step_s, (healthy_s + 120) // step_s
    rows = range(last + 600 // step_s)

    def recorded(value, name=ERRORS, rows=rows, **labels):
        values = [[START_S + step_s * row, str(value(row))] for row in rows]
        return {"metric": {"__name__": name, **labels}, "values": values}

    def counted(pod, failed_rows, end, rows):
        by_code = {"500": failed_rows, "200": lambda row: 2 * row - failed_rows(row)}
        return [
            recorded(lambda row, own=own: step_s * own(min(row, end)), "http_requests_total", rows, pod=pod, code=code)
            for code, own in by_code.items()
        ]

    own_rows = rows if form == "counters that stand still" else rows[: last + 1]
    if form == "ratios":
        recording = [recorded(lambda _row: 0.002, pod=pod) for pod in ("web-1", "web-2")]
        recording.append(recorded(lambda row: 0.5 * (failing_from < row <= last), rows=own_rows, pod="web-canary"))
    else:
        recording = [own for pod in ("web-1", "web-2") for own in counted(pod, lambda _row: 0, len(rows), rows)]
        recording += counted("web-canary", lambda row: max(row - failing_from, 0), last, own_rows)
    code, result = canary(recording)
    assert code == WORSE, result["causes"]


@pytest.mark.parametrize(("first_row", "begin"), [(0, "4 min 45 s"), (92, "22 min 45 s")])
def test_the_result_names_the_time_of_the_difference(canary, first_row, begin):
    """A constant fault is reported for all the compared time, even if its end is the clearest; a late one is not."""

    def latency(row):
        return 0.05 if row < first_row else 0.1 + (0.02 * (-1) ** (row // 5) if row < 92 else 0.0)

    _, result = canary(old(0.05, LATENCY) + new(latency, LATENCY))
    assert f"compared from {begin} to 29 min 45 s" in result["causes"][0]


@pytest.mark.parametrize(("servers", "rows"), [(3, 15), (1, 5), (9, 15)], ids=["usual", "short", "idle servers"])
def test_errors_that_stand_still_are_a_counter(servers, rows, tmp_path, capsys):
    """Errors of long ago do not hide those of the new version, and the output says how the file was read."""
    lines = ["time,node,requests,errors"]
    for row in range(rows):
        lines += [f"{START_S + 60 * row},web-{at},{500_000 + 1200 * row * (at < 3)},1000" for at in range(servers)]
        lines.append(f"{START_S + 60 * row},web-canary,{1200 * (row + 1)},{36 * (row + 1)}")
    (tmp_path / "counters.csv").write_text("\n".join(lines))
    options = ["--from", str(tmp_path / "counters.csv"), "--new", "web-canary", "--report", str(tmp_path)]
    assert main(["canary", *options]) == (WORSE if rows > 5 else UNCLEAR)
    text = capsys.readouterr().out
    assert "read as cumulative counters: errors, requests" in text
    assert bool(re.search(r"3 % with the new version, 0 % with .* from 0 s to 14 min", text)) == (rows > 5)
    assert "| restarts | 0 | 0 | 2 |" in (tmp_path / "canary.md").read_text()


@pytest.mark.parametrize(
    ("options", "expected", "note"),
    [
        ("--new version=2.1", WORSE, ""),
        ("--new version=2.10 --old version=2.1", GOOD, ""),
        ("--as service=version --new service=2.1", WORSE, ""),
        ("--new version=3", UNCLEAR, "the values of version are 2.1"),
        ("--new release=2.1", UNCLEAR, "errors, requests, version"),
    ],
)
def test_a_column_of_numbers_selects_a_version(options, expected, note, tmp_path, capsys):
    """Versions such as 2.1 and 2.10 are different names, and a selection of no server says what the file has."""
    lines = ["time,server,version,requests,errors"]
    for row in range(15):
        lines += [f"{START_S + 60 * row},web-{at},2.10,{900 + row % 3},{row % 2}" for at in range(3)]
        lines.append(f"{START_S + 60 * row},web-3,2.1,{900 + row % 3},{50 + row % 2}")
    (tmp_path / "rows.csv").write_text("\n".join(lines))
    assert main(["canary", "--from", str(tmp_path / "rows.csv"), "--format", "json", *options.split()]) == expected
    assert note in json.loads(capsys.readouterr().out)["notes"][0].replace(" and ", ", ")


@pytest.mark.parametrize(("age_s", "last", "warns"), [(60, "15m", False), (600, "15m", True), (600, "", False)])
def test_last_warns_of_a_file_that_ended_long_ago(canary, monkeypatch, age_s, last, warns):
    """--last counts back from the end of the file, which may be from before the deployment."""
    clock = SimpleNamespace(time=lambda: START_S + STEP_S * ROWS + age_s)
    monkeypatch.setattr("controller.commands.canary.time", clock)
    code, result = canary(old() + new(), *(["--last", last] if last else []))
    assert (code, any(note.startswith("warning") for note in result["notes"])) == (GOOD, warns)


def test_the_result_names_the_route_and_routes_can_be_ignored(canary):
    """A route that was renamed on purpose need not stop every release."""
    failing, missing = counters(answering("/checkout", "500")), counters(WITHOUT_CHECKOUT)
    result = canary(failing)[1]
    assert result["causes"][0].startswith("errors on /checkout: 100 % with the new version, 0 % with")
    jsonschema.validate(result, json.loads((ROOT / "docs" / "canary.schema.json").read_text()))
    assert "0 requests on /checkout" in canary(missing)[1]["causes"][0]
    assert [canary(own, "--ignore-route", "/check*")[0] for own in (failing, missing)] == [GOOD, GOOD]
    assert any(note.endswith("routes, 3xx and 4xx, sizes of answers") for note in canary(old() + new())[1]["notes"])


@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("time,node,requests,errors,4xx", "{time},{pod},{all},0,{lost}"),
        ("time,node,status_200,status_301", "{time},{pod},{good},{lost}"),
        ("time,pxname,svname,stot,econ,eresp,hrsp_3xx,hrsp_4xx,hrsp_5xx", "{time},shop,{pod},{all},0,0,0,{lost},0"),
    ],
    ids=["a column of 4xx", "a column for each status", "show stat"],
)
def test_statuses_in_the_columns_of_a_table_are_compared(header, line, tmp_path):
    """A version that answers nothing but these is worse, although it has no errors."""
    lines = [header]
    for row, pod in itertools.product(range(1, 30), ("web-1", "web-2", "web-canary")):
        every, lost = 300 * row, 300 * row if pod == "web-canary" else row
        lines.append(line.format(time=START_S + STEP_S * row, pod=pod, all=every, good=every - lost, lost=lost))
    (tmp_path / "table.csv").write_text("\n".join(lines))
    assert main(["canary", "--from", str(tmp_path / "table.csv"), "--new", "web-canary"]) == WORSE


@pytest.mark.parametrize(
    ("server", "count", "number", "result"),
    [
        (2, Count.REJECTED, 1, "good"),
        (2, Count.REJECTED, 100, "worse"),
        (2, Count.REDIRECTED, 100, "worse"),
        (0, Count.SERVICE_REJECTED, 10, "good"),
        (0, Count.SERVICE_REJECTED, 100, "unclear"),
    ],
)
def test_a_balancer_shows_the_kinds_of_answers(server, count, number, result):
    """Where it counts them only for the whole service, as Envoy may, they must be too few to be the new version's."""
    names, seconds = ("web-1", "web-2", "web-canary"), itertools.count()
    counts = np.zeros((len(Count), len(names)))
    counts[[Count.ENDED, Count.ANSWERED, Count.TOOK_MS]], counts[count, server] = 100, number
    members = [SimpleNamespace(name=name, service="shop") for name in names]
    balancer = SimpleNamespace(nodes=lambda *_: members, read=lambda *_: Activity(next(seconds), 1.0, names, counts))
    source = BalancerSource(balancer, balancer, Selection(Pattern.parse("web-canary"), None))
    for _ in range(60):
        source.collect()
    assert judge(source.versions()).result == result


def test_versions_are_selected_by_a_label(canary):
    """`version=v2` works for one row of each version, and for servers that were upgraded in place."""
    rows = [series(0.002, version="v1"), series(0.25, version="v2")]
    assert canary(rows, new="version=v2")[0] == WORSE
    halves = range(ROWS // 2), range(ROWS // 2, ROWS)
    upgraded = [
        series(0.002, pod="web-1", version=name, rows=half) for name, half in zip(("v1", "v2"), halves, strict=True)
    ]
    code, result = canary([*upgraded, series(0.002, pod="web-2", version="v1")], new="version=v2")
    assert (code, result["new"], result["old"]) == (GOOD, ["v2/web-1"], ["v1/web-1", "v1/web-2"])


@pytest.mark.parametrize("pattern", ["version=1*", '{version="10"}', "instance=10.0.0.0", "10.0.0.0"])
def test_a_pattern_selects_only_what_it_names(canary, pattern):
    """The value of a label is not looked for in names."""
    servers = [series(0.002, instance=f"10.0.0.{at}:80", version="9" if at else "10") for at in range(3)]
    code, result = canary(servers, new=pattern)
    assert (code, len(result["new"]), len(result["old"])) == (GOOD, 1, 2)


def test_servers_are_selected_by_further_names(canary):
    """A pod is found by its name also where its address names the server; --old leaves others out."""
    shares = {"web-1": 0.002, "web-2": 0.002, "db-1": 0.3, "web-canary": 0.002}
    pods = [series(share, pod=pod, instance=f"10.0.0.{at}:80") for at, (pod, share) in enumerate(shares.items())]
    code, result = canary(pods, "--old", "web-[0-9]")
    assert (code, result["new"], result["old"]) == (GOOD, ["10.0.0.3"], ["10.0.0.0", "10.0.0.1"])


def test_the_report_has_the_forms_of_pipelines(canary, tmp_path):
    """JSON follows its schema, JUnit fails for the worse measure, and the page shows both values."""
    code, result = canary(old() + new(0.25), "--report", str(tmp_path / "reports"))
    written = {path.name: path.read_text() for path in (tmp_path / "reports").iterdir()}
    assert written.keys() == {"canary.json", "canary.md", "junit.xml"}
    assert (code, json.loads(written["canary.json"])) == (WORSE, result)
    jsonschema.validate(result, json.loads((ROOT / "docs" / "canary.schema.json").read_text()))
    suites = ET.fromstring(written["junit.xml"])  # noqa: S314 - our own file
    assert {case.get("name") for case in suites.iter("testcase") if case.find("failure") is not None} == {
        ERRORS,
        "result",
    }
    assert "| error_ratio | 0.2 % | 25 % |" in written["canary.md"]


def test_github_gets_an_annotation(tmp_path, capsys, monkeypatch):
    """It is one line with the causes, in which the percent signs are escaped."""
    path = tmp_path / "recorded.json"
    path.write_text(json.dumps({"status": "success", "data": {"resultType": "matrix", "result": old() + new(0.25)}}))
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    assert main(["canary", "--from", str(path), "--new", "web-canary"]) == WORSE
    assert re.fullmatch(r"::error title=iace canary::.*%0Aerror_ratio: 25 %25 .*\n", capsys.readouterr().err)


# For each version: its job, the shares of failed and of slow requests, and after how many scrapes it restarts.
VERSIONS = {
    "old": ("shop", 0.002, 0, 10**6),
    "good": ("shop", 0.002, 0, 10**6),
    "failing": ("shop", 0.1, 0, 10**6),
    "stalling": ("shop", 0.002, 0.05, 10**6),
    "restarting": ("shop", 0.002, 0, 4),
    "blank": ("shop", 0.002, 0, 10**6),
    "unrelated": ("db", 0.3, 0, 10**6),
}
# Further versions: the status and the share of each route, and in another job the status of all calls of gRPC.
ROUTES = {"/": (200, 1), "/pay/{id}": (200, 0.004), "/healthz": (200, 1)}
WORK = {
    "before": (ROUTES, 0),
    "alike": (ROUTES, 0),
    "broken": ({**ROUTES, "/pay/{id}": (500, 0.004)}, 14),
    "idle": ({"/healthz": (200, 1)}, 0),
}


class Exporter(BaseHTTPRequestHandler):
    """The counters of a pod of each version, which has 1,000 requests for each scrape."""

    def do_GET(self):
        self.server.scrapes += 1
        lines = []
        for version, (job, failed, slow, life) in VERSIONS.items():
            count, labels = 1000 * (1 + self.server.scrapes % life), f'job="{job}",version="{version}"'
            labels += f',instance="{version}:80",pod="{job}-{version}"'
            parts = {f'http_requests_total{{{labels},code="200"}}': 1 - failed}
            parts[f'http_requests_total{{{labels},code="500"}}'] = failed
            for le, share in (("0.1", 1 - slow), ("0.5", 1 - slow), ("+Inf", 1)):
                parts[f'http_request_duration_seconds_bucket{{{labels},le="{le}"}}'] = share
            parts[f"http_request_duration_seconds_count{{{labels}}}"] = 1
            parts[f"http_request_duration_seconds_sum{{{labels}}}"] = 0.05
            parts[f"http_response_size_bytes_count{{{labels}}}"] = 1
            parts[f"http_response_size_bytes_sum{{{labels}}}"] = 0 if version == "blank" else 20_000
            lines += [f"{name} {count * share}\n" for name, share in parts.items()]
        count = 1000 * self.server.scrapes
        for version, (routes, status) in WORK.items():
            labels = f'version="{version}",instance="{version}:80"'
            for route, (code, share) in routes.items():
                own = f'job="routed",{labels},method="GET",handler="{route}",code="{code}"'
                parts = {f"count{{{own}}}": 1, f"sum{{{own}}}": 0.05}
                parts |= {f'bucket{{{own},le="{le}"}}': 1 for le in ("0.1", "+Inf")}
                lines += [
                    f"http_request_duration_seconds_{name} {count * share * part}\n" for name, part in parts.items()
                ]
            own = f'job="mesh",{labels},reporter="destination",response_code="200",grpc_response_status="{status}"'
            lines.append(f"istio_requests_total{{{own}}} {count}\n")
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write("".join(lines).encode())

    def log_message(self, *_arguments):
        pass


@pytest.fixture
def prometheus(need_programs, tmp_path):
    """The URL of a Prometheus that scrapes `VERSIONS` every second."""
    need_programs("prometheus")
    with HTTPServer(("127.0.0.1", 0), Exporter) as exporter:
        exporter.scrapes = 0
        threading.Thread(target=exporter.serve_forever, daemon=True).start()
        targets = [{"targets": [f"127.0.0.1:{exporter.server_port}"]}]
        job = {"job_name": "pods", "honor_labels": True, "static_configs": targets}
        (tmp_path / "config" / "targets").mkdir(parents=True)
        config = {"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}
        (tmp_path / "config" / "prometheus.yml").write_text(json.dumps(config))
        with real_servers.Prometheus(tmp_path / "prometheus", tmp_path / "config", {}) as server:
            until(lambda: server.query("count_over_time(up[1m]) > 5"), patience_s=120)
            yield server.url
        exporter.shutdown()


def test_prometheus_shows_what_to_compare(prometheus):
    """Errors, slowness, sizes and restarts are found without configuration; other jobs are not the old version."""
    expected = {
        "good": ("good", "errors"),
        "failing": ("worse", "errors (http_requests_total): 10 %"),
        "stalling": ("worse", "requests over 500 ms"),
        "restarting": ("worse", "restarts of the new version"),
        "blank": ("worse", "empty answers: 100 %"),
        "absent": ("unclear", "no server of the new version"),
    }

    def has_verdict(version):
        time.sleep(0.5)  # spares the processor
        verdict = judge(sources[version].versions())
        return verdict.result == expected[version][0] and expected[version][1] in verdict.causes[0]

    with closing(Prometheus(prometheus)) as client:
        of_old = Pattern("version", "old")
        sources = {name: PrometheusSource(client, Selection(Pattern("version", name), of_old)) for name in expected}
        for version in expected:
            until(partial(has_verdict, version), lambda version=version: judge(sources[version].versions()), 120)
        for pattern in ("version=good", "shop-good", "pod=shop-good"):
            versions = PrometheusSource(client, Selection(Pattern.parse(pattern), None)).versions()
            assert versions.names(new=True) == ["good:80"]
            assert set(versions.names(new=False)) == {
                "old:80",
                "failing:80",
                "stalling:80",
                "restarting:80",
                "blank:80",
            }


def test_prometheus_shows_whether_both_versions_do_the_same_work(prometheus):
    """Routes and the statuses of gRPC are read without configuration."""
    expected = {
        ("routed", "alike"): ("good", "errors"),
        ("routed", "broken"): ("worse", "errors on GET /pay/{id}: 100 %"),
        ("routed", "idle"): ("unclear", "only probes (GET /healthz)"),
        ("mesh", "alike"): ("good", "errors"),
        ("mesh", "broken"): ("worse", "errors (istio_requests_total): 100 %"),
    }

    def has_verdict(key):
        time.sleep(0.5)  # spares the processor
        verdict = judge(sources[key].versions())
        return verdict.result == expected[key][0] and expected[key][1] in " ".join(verdict.causes)

    with closing(Prometheus(prometheus)) as client:
        sources = {
            (job, name): PrometheusSource(
                client, Selection(Pattern("version", name), Pattern("version", "before")), job
            )
            for job, name in expected
        }
        for key in expected:
            until(partial(has_verdict, key), lambda key=key: judge(sources[key].versions()), 120)


def test_a_second_recording_is_refused(capsys):
    """It would replace the first one, which may be the bad one."""
    with pytest.raises(SystemExit, match="2"):
        main(["canary", "--new", "web-canary", "--from", "bad.csv", "--from", "good.csv"])
    assert "--from may be given only once" in capsys.readouterr().err


@pytest.mark.parametrize("options", [[], ["--old", "version=v1"], ["--new", "version=~2.*"], ["--new", "a=1,b=2"]])
def test_options_that_do_not_fit_are_refused(options, tmp_path, capsys):
    """One source is needed, and both versions are selected in the same way; no earlier result remains."""
    (tmp_path / "junit.xml").touch()
    source = ["--from", "recorded.json", "--report", str(tmp_path)] if options else []
    assert main(["canary", "--new", "web-canary", *source, *options]) == 2
    assert "iace canary: " in capsys.readouterr().err
    assert (tmp_path / "junit.xml").exists() == (not options)


@pytest.mark.parametrize(
    ("recording", "code", "reason"),
    [
        (old() + new(), 0, ""),
        (old() + new(lambda _row: 1), 1, "web-canary"),
        ([series(0.002, version="v1"), series(0.25, version="v2")], 61, "v1"),
        (
            [series(0.3 if end > "v" else 0.002, pod=f"shop-{end}f6d8c7b9-{end}2k4p") for end in "abcdwx"],
            1,
            "shop-wf6d8c7b9-w2k4p",
        ),
        (old() + new(rows=[119]), 61, "web-canary"),
        (istio({("200", "14"): 300}), 1, "web-canary"),
    ],
    ids=["good", "fails every request", "versions", "new pods", "a single value", "gRPC behind Istio"],
)
def test_a_backtest_fails_on_isolations(recording, code, reason, tmp_path, capsys):
    """`iace backtest --fail-on-isolation` also fails if there is no verdict on a server, and names it."""
    path = tmp_path / "recorded.json"
    path.write_text(json.dumps({"status": "success", "data": {"resultType": "matrix", "result": recording}}))
    options = ["--fail-on-isolation", "--report", str(tmp_path)]
    assert main(["backtest", "--from", str(path), *options]) == code
    output = "".join(capsys.readouterr())
    assert reason in output
    assert bool(re.search(r"times from .* out for .* in all, still bad at the end\]", output)) == (code == 1)
    assert reason in (tmp_path / "backtest.md").read_text()
    schema = json.loads((ROOT / "docs" / "backtest.schema.json").read_text())
    jsonschema.validate(json.loads((tmp_path / "backtest.json").read_text()), schema)
    assert bool(reason) == ("<failure" in (text := (tmp_path / "junit.xml").read_text()) or "<error" in text)


@pytest.mark.parametrize(
    ("before", "latest", "options", "expected"),
    [
        (0.002, 0.002, (), GOOD),
        (0.002, 0.08, (), WORSE),
        (0.002, 0.08, ("--last", "15m"), WORSE),
        (0.08, 0.002, (), WORSE),
        (0.08, 0.002, ("--last", "15m"), GOOD),
    ],
)
def test_old_rows_do_not_pass_a_release(canary, before, latest, options, expected):
    """The last 15 minutes of a day's recording are judged alone too, and with --last nothing else is."""
    day = range(5760)
    of_new = new(at_first(before, latest, len(day) - 60), rows=day)
    code, result = canary([series(0.002, pod="web-1", rows=day), *of_new], *options)
    assert code == expected, result["causes"]


def test_last_needs_a_file(capsys, tmp_path):
    """Other sources are compared from now on, so --last is refused before any is asked."""
    assert main(["canary", "--haproxy", str(tmp_path / "admin.sock"), "--new", "web-canary", "--last", "15m"]) == 2
    assert "--last works with --from" in capsys.readouterr().err
