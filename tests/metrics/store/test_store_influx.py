"""The InfluxDB store: the common contract on a real server, outages, refusals, accounts, and deadlines."""

import gzip
import json
import math
import socket
import threading
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler
from itertools import count
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
import store_contract
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st

from metrics.errors import StoreFailedError
from metrics.store.influx import InfluxClient, InfluxHistory, InfluxStore, InfluxTarget
from metrics.store.line_protocol import TIME_MAX_NS, TIME_MIN_NS, LineWriter, decode_name
from metrics.store.rollups import Aggregate, Point, Sample
from metrics.store.spool import Pace, refused_lines
from metrics.store.virtual_run import VirtualRunStore
from metrics.store.writer import StoreAccounts
from testbed.real import real_servers
from testbed.real.served import ServedHttp
from testbed.real.waiting import PATIENCE_S, sent, until

globals().update(store_contract.TESTS)

QUICK = Pace(linger_s=0.02, backoff_min_s=0.01, backoff_max_s=0.05)
SECRET = "only-the-server-may-know"  # noqa: S105 - no such server
T0 = 1_700_000_000_000_000_000
_databases = count()


@pytest.fixture
def bucket(influx_server):
    """An empty database."""
    return influx_server.create(f"db{next(_databases)}")


@pytest.fixture
def target(influx_server, bucket):
    return InfluxTarget(influx_server.url, bucket, org="iace", timeout_s=PATIENCE_S)


class ReadableStore(InfluxStore):
    """Reads what it has written, as soon as that has arrived."""

    def __init__(self, target, directory, **options):
        super().__init__(target, directory, **{"plant": "p", "run": "r", "pace": QUICK, **options})
        self._history = InfluxHistory(self._client, options.get("plant", "p"))

    def __getattr__(self, name):
        sent(self)
        return getattr(self._history, name)


@pytest.fixture
def store(target, tmp_path):
    """An empty store, for the contract."""
    with closing(ReadableStore(target, tmp_path / "influx")) as opened:
        yield opened


@pytest.fixture
def open_store(tmp_path):
    """Call it for a store in `tmp_path`/influx, closed in the end."""
    with ExitStack() as stack:

        def open_it(target, **options):
            return stack.enter_context(closing(ReadableStore(target, tmp_path / "influx", **options)))

        yield open_it


@pytest.fixture
def answering():
    """Call it with a function (method, path, body) -> (status, headers, body) for the URL of such a server."""
    with ExitStack() as stack:

        def start(answer):
            class Handler(BaseHTTPRequestHandler):
                protocol_version = "HTTP/1.1"

                def do_POST(self):
                    body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                    status, headers, content = answer(self.command, self.path, body)
                    with suppress(OSError):  # the client may have gone
                        self.send_response(status)
                        for name, value in {"Content-Length": str(len(content)), **headers}.items():
                            self.send_header(name, value)
                        self.end_headers()
                        self.wfile.write(content)

                do_GET = do_POST  # noqa: N815 - the library's name

            return stack.enter_context(ServedHttp(Handler)).url

        yield start


def points(count_, start=0, series="kpi.coherence"):
    return [Point(series, T0 + i, i / 8) for i in range(start, start + count_)]


def test_figures_and_events_become_the_documented_lines():
    """Each figure is a line in its measurement with its tags; NaN is counted as rejected."""
    writer = LineWriter("qecs", "run 1", {"n07": "c1"}.get)
    figures = {"kpi.gas": 0.5, "node.n07.gravity": 2, "parameter.alpha": 1.25, "kpi.rsi": math.nan, "other": -0.0}
    lines, rejected = writer.points(Point(series, T0, value) for series, value in figures.items())
    assert lines == [
        f"iace_kpi,plant=qecs,run=run\\ 1 gas=0.5 {T0}",
        f"iace_node,cluster=c1,node=n07,plant=qecs gravity=2.0 {T0}",
        f"iace_parameter,plant=qecs,run=run\\ 1 alpha=1.25 {T0}",
        f"iace_series,plant=qecs,run=run\\ 1,series=other value=-0.0 {T0}",
    ]
    assert rejected == 1
    event = writer.event(kind="ISOLATION_INTENDED", state="ISOLATING", text='{"node": "n07"}', seq=12, at_ns=T0)
    assert event.lines == [
        'iace_event,kind=ISOLATION_INTENDED,plant=qecs,state=ISOLATING text="{\\"node\\": \\"n07\\"}",seq=12i '
        + str(T0)
    ]


def test_whole_nodes_are_one_line_each():
    """A node's line holds all its signals that are known, and its status."""
    writer = LineWriter("p", "r", lambda _: "")
    signals = {"gravity": [0.5, math.nan], "h": [0.25, 0.75]}
    assert writer.nodes(signals, ["a", "b"], ["healthy", "isolated"], T0) == (
        [
            f'iace_node,node=a,plant=p gravity=0.5,h=0.25,status="healthy" {T0}',
            f'iace_node,node=b,plant=p h=0.75,status="isolated" {T0}',
        ],
        0,
    )
    with pytest.raises(ValueError, match="zip"):
        writer.nodes(signals, ["a"], ["healthy"], T0)


def test_figures_nodes_and_events_are_read_back_from_the_real_server(open_store, target, influx_server, bucket):
    """KPIs of one tick share a row, nodes keep cluster, signals and status, events keep their text and number."""
    store = open_store(target, cluster_of={"n 1": "c,1"}.get)
    store.write([Point("kpi.gas", T0, 0.5), Point("kpi.rsi", T0, 0.25), Point("node.n 1.gravity", T0, 3.0)])
    store.write_nodes({"h": [0.125]}, ["n 1"], ["isolated"], T0)
    store.write_event(kind="K", state="S", text='a "b"\\\nλ', seq=2**62, at_ns=T0)
    sent(store)
    (kpis,) = influx_server.query("SELECT * FROM iace_kpi", bucket)
    assert dict(zip(kpis["columns"], kpis["values"][0], strict=True)) == {
        "time": T0, "gas": 0.5, "plant": "p", "rsi": 0.25, "run": "r",
    }  # fmt: skip
    (nodes,) = influx_server.query("SELECT * FROM iace_node", bucket)
    assert dict(zip(nodes["columns"], nodes["values"][0], strict=True)) == {
        "time": T0, "cluster": "c,1", "gravity": 3, "h": 0.125, "node": "n 1", "plant": "p", "status": "isolated",
    }  # fmt: skip
    (events,) = influx_server.query("SELECT text, seq FROM iace_event", bucket)
    assert events["values"] == [[T0, 'a "b"\\\nλ', 2**62]]
    assert store.series() == ("kpi.gas", "kpi.rsi", "node.n 1.gravity", "node.n 1.h")
    assert store.accounts() == StoreAccounts(produced=5, written=5, rejected=0, dropped=0, buffered=0)


def test_other_plants_are_not_read(target, tmp_path):
    """Reading sees one plant only, across its runs."""
    with ExitStack() as stack:
        mine, later, other = (
            stack.enter_context(closing(ReadableStore(target, tmp_path / plant / run, plant=plant, run=run)))
            for plant, run in (("p", "1"), ("p", "2"), ("q", "1"))
        )
        for number, store in enumerate((mine, later, other)):
            store.write([Point("kpi.gas", T0 + number, float(number))])
            sent(store)
        assert mine.range("kpi.gas", T0, T0 + 10) == [Sample(T0, 0.0), Sample(T0 + 1, 1.0)]
        assert other.range("kpi.gas", T0, T0 + 10) == [Sample(T0 + 2, 2.0)]


def test_an_outage_loses_nothing(open_store, influx_server, target, tmp_path):
    """What is written while the database is down arrives once it is back."""
    store = open_store(target)
    store.write(points(200))
    sent(store)
    influx_server.stop()
    try:
        store.write(points(100, 200))
        until(lambda: store.failure is not None)
        assert "does not answer" in str(store.failure)
        accounts = store.accounts()
        assert (accounts.written, accounts.buffered, accounts.balanced) == (200, 100, True)
    finally:
        influx_server.start()
    until(lambda: store.accounts().buffered == 0)
    assert store.range("kpi.coherence", T0, T0 + 300) == [Sample(point.at_ns, point.value) for point in points(300)]
    assert store.failure is None
    assert refused_lines(tmp_path / "influx") == []


def test_each_refused_line_is_found_and_kept_with_its_reason(open_store, influx_server, target, bucket, tmp_path):
    """Lines with type conflicts are rejected and reported individually; the valid ones are stored."""
    client = InfluxClient(target)
    assert client.send([f"iace_kpi,plant=p,run=r gas=1i {T0}".encode(), f"iace_node,plant=p x=1i {T0}".encode()]) == []
    store = open_store(target)
    batch = [*points(500), Point("kpi.gas", T0 + 1, 0.5), *points(500, 500), Point("kpi.gas", T0 + 2, 0.25)]
    store.write(batch)
    sent(store)
    assert store.accounts() == StoreAccounts(produced=1002, written=1000, rejected=2, dropped=0, buffered=0)
    refused = refused_lines(tmp_path / "influx")
    assert sorted(line for line, _ in refused) == [
        b"iace_kpi,plant=p,run=r gas=0.25 %d" % (T0 + 2),
        b"iace_kpi,plant=p,run=r gas=0.5 %d" % (T0 + 1),
    ]
    assert all("field type conflict" in reason for _, reason in refused)
    assert {kind: count for kind, count in store.accounts().refused.items() if count} == {"type": 2}
    assert influx_server.query("SELECT count(coherence) FROM iace_kpi", bucket)[0]["values"] == [[0, 1000]]


def test_a_missing_database_is_no_refusal(open_store, influx_server):
    """Without the database all points stay in the spool, with the remedy; once it exists they arrive."""
    name = f"later{next(_databases)}"
    store = open_store(InfluxTarget(influx_server.url, name))
    store.write(points(10))
    until(lambda: store.failure is not None)
    assert f'bucket {name} answers with status 404: database not found: "{name}": check its bucket' in str(
        store.failure
    )
    influx_server.create(name)
    until(lambda: store.accounts().written == 10)


def test_the_write_route_is_found_and_remembered(answering):
    """A server without the v2 route gets the lines at /write, until an upgrade swaps the routes."""
    requests, routes = [], ["/write"]

    def answer(_method, path, _body):
        requests.append(path)
        return (204, {}, b"") if path.partition("?")[0] in routes else (404, {}, b"404 page not found")

    with closing(InfluxClient(InfluxTarget(answering(answer), "db/week"))) as client:
        assert client.send([b"m v=1 1"]) == client.send([b"m v=1 2"]) == []
        routes[:] = ["/api/v2/write"]
        assert client.send([b"m v=1 3"]) == client.send([b"m v=1 4"]) == []
        routes.clear()
        with pytest.raises(StoreFailedError, match=r"has neither .* check that influxdb\.url"):
            client.send([b"m v=1 5"])
    assert "".join("2" if "v2" in path else "1" for path in requests) == "21112221"
    assert requests[1] == "/write?db=db&precision=ns&rp=week"


def test_a_missing_bucket_is_no_missing_route(answering):
    """InfluxDB 2 explains its 404 in JSON, and is not asked at the old route."""
    requests = []

    def answer(_method, path, _body):
        requests.append(path)
        return 404, {}, b'{"code":"not found","message":"bucket b not found"}'

    client = InfluxClient(InfluxTarget(answering(answer), "b"))
    with closing(client), pytest.raises(StoreFailedError, match="bucket b not found: check its bucket"):
        client.send([b"m v=1 1"])
    assert len(requests) == 1


def test_a_user_logs_in_at_a_real_server(need_programs, tmp_path):
    """With "user:password" as the token, lines are written and read; a wrong password costs no line."""
    need_programs("influxd")
    with real_servers.InfluxServer(tmp_path, needs_login=True) as server:
        server.query(f"CREATE USER ann WITH PASSWORD '{SECRET}' WITH ALL PRIVILEGES", method="POST")
        arguments = urlencode({"q": "CREATE DATABASE iace", "u": "ann", "p": SECRET})
        urlopen(f"{server.url}/query?{arguments}", b"", timeout=PATIENCE_S).close()
        with closing(InfluxClient(InfluxTarget(server.url, "iace/autogen", token=f"ann:{SECRET}"))) as client:
            assert client.send([b"m v=1 1"]) == []
            assert client.query("SELECT v FROM m")[0]["values"] == [[1, 1]]
        client = InfluxClient(InfluxTarget(server.url, "iace", token=f"ann:not-{SECRET}"))
        with closing(client), pytest.raises(StoreFailedError, match="check its token"):
            client.send([b"m v=2 2"])


def test_a_virtual_run_ends_at_the_present(target, influx_server, bucket, tmp_path):
    """Its points keep their distances, and none is lost although they are far more than the outbox has in memory."""
    pace = Pace(batch_points=100, memory_points_max=300)
    store = VirtualRunStore(target, tmp_path, plant="p", run="r", pace=pace, wall_ns=lambda: T0)
    for start in range(0, 2000, 50):
        store.write(Point("kpi.gas", at_ns, float(at_ns)) for at_ns in range(start, start + 50))
    store.write_event(kind="K", state="S", text="a text 7", seq=1, at_ns=2000)
    assert store.accounts() == StoreAccounts(produced=2001, written=0, rejected=0, dropped=0, buffered=2001)
    store.close(PATIENCE_S)
    assert store.accounts() == StoreAccounts(produced=2001, written=2001, rejected=0, dropped=0, buffered=0)
    assert influx_server.query("SELECT text FROM iace_event", bucket)[0]["values"] == [[T0, "a text 7"]]
    stored = influx_server.query("SELECT gas FROM iace_kpi", bucket)[0]["values"]
    assert stored == [[T0 - 2000 + value, value] for value in range(2000)]


def test_a_virtual_run_keeps_its_latest_points_within_the_limit(target, influx_server, bucket, tmp_path):
    """The oldest points are dropped and counted."""
    store = VirtualRunStore(target, tmp_path, plant="p", run="r", spool_bytes_max=10_000, wall_ns=lambda: T0)
    for start in range(0, 10_000, 100):
        store.write(points(100, start))
    store.close(PATIENCE_S)
    accounts = store.accounts()
    assert (accounts.produced, accounts.written + accounts.dropped) == (10_000, 10_000)
    assert 0 < accounts.written < 10_000
    assert influx_server.query("SELECT last(coherence) FROM iace_kpi", bucket)[0]["values"] == [[T0, 9999 / 8]]


def test_unparsable_lines_are_told_apart_by_the_real_parser(target):
    """Lines that the parser cannot read are refused one by one, and their neighbours are written."""
    client = InfluxClient(target)
    refused = client.send([b"m v=1 1", b"no fields", b"m v=2 2", b"m v=oops 3", b"m v=3 9223372036854775807"])
    assert sorted((line, reason.split(":")[0][:15]) for line, reason in refused) == [
        (b"m v=3 9223372036854775807", "unable to parse"),
        (b"m v=oops 3", "unable to parse"),
        (b"no fields", "unable to parse"),
    ]
    assert [row for part in client.query("SELECT v FROM m") for row in part["values"]] == [[1, 1], [2, 2]]
    client.close()


def test_aggregates_count_their_steps_from_any_start(store):
    """Steps begin at the requested start, also before 1970."""
    store.write([Point("kpi.a", time_ns, float(time_ns)) for time_ns in (-25, -3, 4, 11, 12, 13)])
    assert store.aggregate("kpi.a", -27, 14, 10, Aggregate.COUNT) == [
        Sample(-27, 1.0), Sample(-7, 1.0), Sample(3, 3.0), Sample(13, 1.0),
    ]  # fmt: skip


def test_long_histories_are_read_whole(store):
    """A history may have more rows than the 10,000 that the server returns together."""
    store.write(points(25_000))
    sent(store)
    samples = store.range("kpi.coherence", T0, T0 + 25_000)
    assert (len(samples), samples[-1]) == (25_000, Sample(T0 + 24_999, 24_999 / 8))


def test_victoria_metrics_takes_everything(open_store, victoria_metrics):
    """Names with every awkward character arrive as they are, no row is invalid, and the values are exact."""
    invalid = victoria_metrics.counter("vm_rows_invalid_total")
    store = open_store(InfluxTarget(victoria_metrics.url, "iace"), plant="victoria")
    node = 'n "1", a=b λ \\'
    store.write([Point(f"node.{node}.gravity", T0 + i * 10**9, 0.1 + i) for i in range(5)])
    store.write_event(kind="K", state="S", text='a "quoted" text', seq=3, at_ns=T0)
    sent(store)
    (series,) = victoria_metrics.export('iace_node_gravity{plant="victoria"}')
    assert (series["metric"]["node"], series["values"]) == ('n "1", a=b λ %5C', [0.1, 1.1, 2.1, 3.1, 4.1])
    assert series["timestamps"] == [T0 // 10**6 + i * 1000 for i in range(5)]
    assert victoria_metrics.counter("vm_rows_invalid_total") == invalid
    with pytest.raises(StoreFailedError, match="VictoriaMetrics, for one, has no InfluxQL"):
        store.series()


@pytest.mark.parametrize(
    ("is_refused", "status", "reason", "refused"),
    [
        (lambda lines: b"gas=" in lines, 422, "something is wrong", [b"gas=1.0"]),
        # VictoriaMetrics refuses a whole request, in plain text, for one text with a line break in it.
        (lambda lines: b"two\nlines" in lines, 400, 'incorrect influx line "iace"', [b'text="two\nlines",seq=1i']),
        (lambda lines: lines.count(b"\n") >= 100, 413, "<html>", []),
    ],
)
def test_a_refused_batch_is_halved_until_the_bad_line_is_found(
    open_store, answering, tmp_path, is_refused, status, reason, refused
):
    """A server that names no line of a batch gets halves of it, and all other lines are written."""
    accepted = set()

    def answer(_method, _path, body):
        lines = gzip.decompress(body)
        if is_refused(lines):
            return status, {}, reason.encode()
        accepted.update(lines.split(b"\niace_"))
        return 204, {}, b""

    store = open_store(InfluxTarget(answering(answer), "b", org="o"))
    store.write([*points(300), Point("kpi.gas", T0, 1.0)])
    store.write_event(kind="K", state="S", text="two\nlines", seq=1, at_ns=T0)
    store.write(points(300, 300))
    sent(store)
    rejected = len(refused)
    assert store.accounts() == StoreAccounts(602, written=602 - rejected, rejected=rejected, dropped=0, buffered=0)
    assert [(line.split(b" ")[-2], text) for line, text in refused_lines(tmp_path / "influx")] == [
        (field, reason) for field in refused
    ]
    assert len({line.removeprefix(b"iace_") for line in accepted}) == 602 - rejected


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        (401, b'{"code":"unauthorized","message":"unauthorized access"}', "unauthorized access: check its token"),
        (403, b"", "403: no reason given: check the permissions of its token"),
        (400, b"<html>400 Bad Request</html>", "400: no reason given"),
        (400, b'{"code":"invalid","message":"Please provide either orgID or org"}', "orgID or org: check influxdb.org"),
        (400, b"the write buffer is full", "400: the write buffer is full"),
        (200, b"<html>please log in</html>", "200: no reason given: only 204 acknowledges a write"),
        (202, b"", "202"),
        (503, b'{"error":"hinted handoff queue not empty"}', "hinted handoff"),
        (302, b"", "302"),
        (500, b"\xff\xfe not UTF-8", "does not answer"),
    ],
)
def test_what_is_wrong_with_the_request_costs_no_point(open_store, answering, status, body, message):
    """Missing permissions, overload, redirections and proxies' pages keep the points for later."""
    store = open_store(InfluxTarget(answering(lambda *_: (status, {}, body)), "b", token=SECRET))
    store.write(points(10))
    until(lambda: store.failure is not None)
    assert message in str(store.failure)
    assert SECRET not in str(store.failure) + repr(store.failure) + repr(InfluxTarget("http://h", "b", token=SECRET))
    assert store.accounts() == StoreAccounts(produced=10, written=0, rejected=0, dropped=0, buffered=10)


def test_lines_that_a_server_names_are_not_searched_for(answering):
    """InfluxDB 3 names up to a hundred refused lines, has written the others, and takes a second per request."""
    requests = []

    def answer(_method, _path, body):
        lines = gzip.decompress(body).split(b"\n")
        requests.append(len(lines))
        bad = [number for number, line in enumerate(lines, 1) if b"bad" in line]
        errors_ = [
            {"line_number": number, "error_message": f"no {number}", "original_line": "m"} for number in bad[:100]
        ]
        failed = {"error": "partial write of line protocol occurred", "data": errors_}
        return (400, {}, json.dumps(failed).encode()) if bad else (204, {}, b"")

    lines = [b"m %s=1 %d" % (b"bad" if number % 10 == 3 else b"v", number) for number in range(1500)]
    client = InfluxClient(InfluxTarget(answering(answer), "b"))
    refused = client.send(lines)
    client.close()
    assert sorted(line for line, _ in refused) == sorted(line for line in lines if b"bad" in line)
    assert refused[0].reason == "no 4"
    assert requests == [1500, 1400, 1350]


def test_the_pause_that_a_server_asks_for_is_granted_within_the_bound(answering):
    """`Retry-After` is passed to the outbox."""
    client = InfluxClient(InfluxTarget(answering(lambda *_: (429, {"Retry-After": "7"}, b"")), "b"))
    with pytest.raises(StoreFailedError) as caught:
        client.send([b"m v=1 1"])
    assert caught.value.retry_after_s == 7.0
    client.close()


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        (200, b"not json", "status 200 and no usable data"),
        (200, b"[]", "no usable data"),
        (200, b"[" * 100_000, "no usable data"),
        (200, b'{"results":[{"error":"bad query"}]}', "cannot be read: bad query"),
        (401, b'{"error":"authorization failed"}', "authorization failed: check its token"),
        (200, b'{"results":[{"series":[{"columns":["time","a"],"values":[],"partial":true}]}]}', "max-row-limit"),
    ],
)
def test_answers_that_are_no_answer_are_told(answering, status, body, message):
    """Invalid answers, errors and incomplete answers are errors of the store."""
    client = InfluxClient(InfluxTarget(answering(lambda *_: (status, {}, body)), "b"))
    with pytest.raises(StoreFailedError, match=message):
        client.query("SELECT 1")
    client.close()


def test_queries_name_database_retention_policy_and_token(answering):
    """1.8's "database/policy" is split for InfluxQL, and a configured name of the database is used."""
    requests = []

    def answer(_method, path, _body):
        requests.append(path)
        return 200, {}, b'{"results":[{}]}'

    url = answering(answer)
    for target in (InfluxTarget(url, "db/week"), InfluxTarget(url + "/", "bucket", database="mapped")):
        client = InfluxClient(target)
        assert client.query("SHOW SERIES") == []
        client.close()
    expected = "q=SHOW+SERIES&epoch=ns&chunked=true"
    assert requests == [f"/query?db=db&{expected}&rp=week", f"/query?db=mapped&{expected}"]


@pytest.mark.parametrize(
    "message",
    [
        "Query would exceed file limit of 432 parquet files. Please specify a smaller time range",
        "Use a narrower time range",  # from 3.8 on
    ],
)
def test_a_server_that_wants_a_bound_in_time_gets_one(answering, message):
    """InfluxDB 3 Core reads 72 hours together; the newest sample and the names of series are found in these."""
    refused = json.dumps({"error": message}).encode()
    answer = b'{"results":[{"series":[{"name":"iace_kpi","columns":["time","last_gas"],"values":[[5,0.5]]}]}]}'
    url = answering(lambda _method, path, _body: (200, {}, answer) if "now" in path else (500, {}, refused))
    client = InfluxClient(InfluxTarget(url, "b"))
    history = InfluxHistory(client, "p")
    assert history.latest("kpi.gas") == Sample(5, 0.5)
    assert "kpi.gas" in history.series()
    with pytest.raises(StoreFailedError, match=message):
        history.range("kpi.gas", 0, 10)
    client.close()


def test_plants_without_recent_data_are_named(answering):
    """InfluxDB 3 looks at the last day only, unless the query names a time."""
    old = b'{"results":[{"series":[{"name":"iace_kpi","columns":["key","value"],"values":[["plant","old"]]}]}]}'
    url = answering(lambda _method, path, _body: (200, {}, old if "WHERE+time" in path else b'{"results":[{}]}'))
    client = InfluxClient(InfluxTarget(url, "b"))
    assert InfluxHistory(client, "p").plants() == ("old",)
    client.close()


def test_a_server_that_never_answers_holds_up_neither_writing_nor_closing(open_store, tmp_path):
    """Connections that are accepted and left alone: writes go to the disk meanwhile, and close returns in its time."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        store = open_store(InfluxTarget(url, "b", timeout_s=2.0))
        store.write(points(10))
        until(lambda: store.accounts().buffered == 10 and (tmp_path / "influx" / "spool" / "queue.db").exists())
        store.write(points(10, 10))
        store.close(timeout_s=0.2)
        assert store.accounts() == StoreAccounts(produced=20, written=0, rejected=0, dropped=0, buffered=20)
        until(lambda: not any(thread.name.startswith("iace-outbox") for thread in threading.enumerate()))


def test_a_url_that_is_none_is_refused(open_store):
    """A URL without http is refused immediately, without showing secrets in it."""
    with pytest.raises(StoreFailedError, match=r"ftp://h:1, bucket b: the URL must begin with http"):
        open_store(InfluxTarget("ftp://user:secret@h:1", "b"))


# The line protocol: how names and texts are written, and the round trip through real parsers.


AWKWARD = st.text(
    st.sampled_from("\\\",= '#%\n\r\t\0\x7fab\N{GREEK SMALL LETTER LAMDA}\N{GRINNING FACE}\u2028"), min_size=1
)
NAMES = (AWKWARD | st.text(min_size=1, max_size=40)).filter(lambda name: name != "time")
TEXTS = AWKWARD | st.text(st.characters(exclude_categories=["Cs"]), max_size=60)
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
SERIES = st.builds("{}.{}".format, st.sampled_from(["kpi", "parameter", "node.n", "other"]), NAMES)
ROUND_TRIPS = settings(
    max_examples=60,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    phases=[Phase.explicit, Phase.reuse, Phase.generate],  # shrinking asks the server far too often
)


@pytest.fixture(scope="module")
def client(influx_server):
    """A connection to a database for lines of every kind."""
    client = InfluxClient(InfluxTarget(influx_server.url, influx_server.create("lines")))
    yield client
    client.close()


def test_times_beyond_the_servers_are_rejected():
    """InfluxDB's own limits apply to the time of figures, nodes and events."""
    writer = LineWriter("p", "r", lambda _: "")
    for at_ns, rejected in ((TIME_MIN_NS, 0), (TIME_MAX_NS, 0), (TIME_MIN_NS - 1, 1), (2**63 - 1, 1)):
        assert writer.points([Point("a", at_ns, 1.0)]).rejected == rejected
        assert writer.nodes({}, ["n"], ["healthy"], at_ns).rejected == rejected
        assert writer.event(kind="K", state="S", text="", seq=1, at_ns=at_ns).rejected == rejected


@ROUND_TRIPS
@example("p", "c", dict.fromkeys(("kpi.", "kpi.time", "node.n07.time", "node..x", "node.c1.n07.gravity", "a"), 1.5), "")
@given(NAMES, NAMES, st.dictionaries(SERIES, FLOATS, min_size=1, max_size=5), TEXTS)
def test_everything_comes_back_from_the_real_server(client, plant, cluster, values, text):
    """The real parser and engine return all names, values and texts unchanged."""
    number = next(_databases)
    plant = f"{number}{plant}"  # distinguishes the examples
    writer = LineWriter(plant, "run", lambda _: cluster)
    lines = writer.points(Point(series, number, value) for series, value in values.items()).lines
    lines += writer.event(kind=cluster, state="S", text=text, seq=number, at_ns=number).lines
    assert client.send([line.encode() for line in lines]) == []
    history = InfluxHistory(client, plant)
    assert {series: history.latest(series) for series in history.series()} == {
        series: Sample(number, value) for series, value in values.items()
    }
    (events,) = client.query(f"SELECT text FROM iace_event WHERE seq = {number}")  # noqa: S608 - a number
    assert events["values"] == [[number, text]]


@ROUND_TRIPS
@given(NAMES, st.floats(-1e300, 1e300))
def test_names_and_numbers_arrive_at_victoria_metrics(victoria_metrics, node, value):
    """VictoriaMetrics accepts every row, whatever the names: it would report a problem only in a counter."""
    invalid = victoria_metrics.counter("vm_rows_invalid_total")
    run = f"run-{next(_databases)}"
    lines = LineWriter(run, "r", lambda _: "").points([Point(f"node.{node}.v", 1_700_000_000 * 10**9, value)]).lines
    client = InfluxClient(InfluxTarget(victoria_metrics.url, "iace"))
    assert client.send([line.encode() for line in lines]) == []
    client.close()
    (series,) = victoria_metrics.export(f'iace_node_v{{plant="{run}"}}')
    assert decode_name(series["metric"]["node"]) == node
    assert series["values"] == pytest.approx([value], rel=1e-12)
    assert victoria_metrics.counter("vm_rows_invalid_total") == invalid
