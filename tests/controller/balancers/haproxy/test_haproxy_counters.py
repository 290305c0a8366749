"""Reading the counters of a real HAProxy: what its servers did, whatever the clients, the backend or a reload."""

import contextlib
import re
import select
import socket
import socketserver
import threading
import time
import urllib.error
import urllib.request

import numpy as np
import pytest

from controller.balancers.backends import ALL, GovernedBackends
from controller.balancers.haproxy import HAProxyKind, connections, long_waits, sessions, silences
from controller.balancers.haproxy.durations import SAMPLES, total_duration_ms
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.stats import EVERY_SERVER, HAProxyCounters, parse
from metrics.errors import PlantUnavailableError
from metrics.observation import Count
from testbed.real.haproxy_server import HAProxyServer, NewestHAProxyServer, WebServer
from testbed.real.relays import ask_socket
from testbed.real.waiting import until

pytestmark = pytest.mark.process

SHOP = GovernedBackends("shop")
NAMES = ("s0", "s1", "s2")
_WATCHED = """
backend db
  mode tcp
  balance source
  server d1 127.0.0.1:1
backend queue
  mode tcp
  server q1 127.0.0.1:1
backend cache
  balance uri
  server c1 127.0.0.1:1
backend rpc
  option httpchk
  server r1 unix@{folder}/rpc.sock proto h2 check inter 50
frontend grpc-server
  bind unix@{folder}/rpc.sock proto h2
  http-request return status 200 content-type application/grpc hdr grpc-status 14
"""


@contextlib.contextmanager
def behind_haproxy(tmp_path, settings="", more=""):
    """A HAProxy with the backend "shop" of three servers; `settings` are lines of that backend, `more` further ones."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(WebServer()) for _ in NAMES]
        backend = {name: server.address for name, server in zip(NAMES, servers, strict=True)}
        haproxy = HAProxyServer(tmp_path / "h", {"shop": backend})
        text = haproxy.config.read_text().replace("  option httpchk GET /health\n", settings)
        haproxy.config.write_text(text + more)
        yield stack.enter_context(haproxy), servers


@pytest.fixture(params=[HAProxyServer, pytest.param(NewestHAProxyServer, marks=pytest.mark.proof)])
def each_version(request, monkeypatch):
    """Runs a test with the installed HAProxy, and with the newest one."""
    monkeypatch.setattr(HAProxyServer, "program", request.param.program)


def ends_s():
    return time.monotonic() + 60.0


def request(haproxy, count=30, path="/"):
    """Send requests one after the other, whatever their answer."""
    for _ in range(count):
        with contextlib.suppress(urllib.error.HTTPError):
            urllib.request.urlopen(haproxy.fronts["shop"] + path, timeout=60).close()
    until(lambda: " be=shop " not in haproxy.ask("show sess"))  # it counts a request after the client has the answer


@pytest.mark.usefixtures("each_version")
def test_requests_errors_and_durations_are_counted(tmp_path):
    """Requests, errors and durations are counted for each server since the previous reading."""
    with behind_haproxy(tmp_path) as (haproxy, servers):
        counters = HAProxyCounters([haproxy.socket], SHOP)
        assert np.isnan(counters.read(NAMES, 100.0, ends_s()).counts).all()
        servers[1].status, servers[2].delay_s = 500, 0.05
        request(haproxy)
        activity = counters.read(NAMES, 101.0, ends_s())
    assert activity.length_s == 1.0
    assert activity.counts[Count.ENDED].tolist() == [10, 10, 10]
    assert activity.counts[Count.ERRORS].tolist() == [0, 10, 0]
    assert activity.counts[Count.TOOK_MS][2] > 500 - 209  # HAProxy rounds its averages
    assert activity.counts[Count.WAITING].tolist() == [0, 0, 0]


@pytest.mark.parametrize(
    "settings",
    ["  retry-on 500\n  retries 2\n", "  retry-on 500\n  retries 2\n  option redispatch 1\n"],
    ids=["same server", "another server"],
)
def test_retries_do_not_hide_errors(tmp_path, settings):
    """Errors that `retry-on` hides from clients still count against the server."""
    with behind_haproxy(tmp_path, settings) as (haproxy, servers):
        counters = HAProxyCounters([haproxy.socket], SHOP)
        counters.read(NAMES, 100.0, ends_s())
        servers[1].status = 500
        request(haproxy)
        counts = counters.read(NAMES, 101.0, ends_s()).counts
    assert counts[Count.ERRORS, 1] == counts[Count.ENDED, 1] >= 10
    assert counts[Count.ERRORS, [0, 2]].tolist() == [0, 0]
    assert counts[Count.SERVICE_REQUESTS].sum() == 30
    assert counts[Count.SERVICE_FAILED].sum() == (0 if "redispatch" in settings else 10)


def test_statuses_and_refusals_of_haproxy_itself_are_counted(tmp_path):
    """Redirects and 4xx are counted for their server, and a 503 for lack of a server for the backend."""
    with behind_haproxy(tmp_path, "  http-request deny if { path /private }\n") as (haproxy, servers):
        counters = HAProxyCounters([haproxy.socket], SHOP)
        counters.read(NAMES, 100.0, ends_s())
        servers[1].status, servers[2].status = 304, 404
        request(haproxy)
        request(haproxy, 2, "/private")
        for name in NAMES:
            StatsSocket(haproxy.socket).ask(f"set server shop/{name} state drain", ends_s())
        request(haproxy, 5)
        counts = counters.read(NAMES, 101.0, ends_s()).counts
    assert counts[[Count.REDIRECTED, Count.REJECTED, Count.ERRORS]].tolist() == [[0, 10, 0], [0, 0, 10], [0, 0, 0]]
    assert counts[[Count.SERVICE_REQUESTS, Count.SERVICE_FAILED]].sum(axis=1).tolist() == [37, 5]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [("", ()), ("  cookie SRV insert\n", NAMES), ("  stick-table type ip size 9\n  stick on src\n", NAMES)],
    ids=["round robin", "cookie", "stick table"],
)
def test_servers_with_their_own_clients_are_recognised(tmp_path, settings, expected):
    """A stick table is not in the statistics, but its effect is."""
    with behind_haproxy(tmp_path, settings) as (haproxy, _):
        counters = HAProxyCounters([haproxy.socket], SHOP)
        request(haproxy)
        counters.read(NAMES, 100.0, ends_s())
    assert counters.with_own_clients == set(expected)


def test_counting_continues_after_a_reload(tmp_path):
    """Counters that restart after a reload do not look like errors or like a new server."""
    with behind_haproxy(tmp_path) as (haproxy, _):
        counters = HAProxyCounters([haproxy.socket], SHOP)
        request(haproxy)
        counters.read(NAMES, 100.0, ends_s())
        haproxy.reload()
        request(haproxy, 3)
        counts = counters.read(NAMES, 101.0, ends_s()).counts
        assert counts[[Count.ENDED, Count.ERRORS]].tolist() == [[1, 1, 1], [0, 0, 0]]
        assert counts[Count.SERVICE_REQUESTS].sum() == 3
        request(haproxy, 6)
        assert counters.read(NAMES, 102.0, ends_s()).counts[Count.ENDED].tolist() == [2, 2, 2]


@pytest.mark.proof
@pytest.mark.parametrize("is_fresh", [True, False])
def test_a_stats_file_adds_no_requests(tmp_path, monkeypatch, is_fresh):
    """An outdated file costs one reading."""
    monkeypatch.setattr(HAProxyServer, "program", NewestHAProxyServer.program)
    file = tmp_path / "stats"
    with behind_haproxy(tmp_path, "  guid shop\n") as (haproxy, servers):
        text = re.sub(r"server (s\d) \S+", r"\g<0> guid \1", haproxy.config.read_text())
        haproxy.config.write_text(text.replace("global\n", f"global\n  nbthread 1\n  stats-file {file}\n"))
        haproxy.reload()
        for server in servers:
            server.delay_s = 0.004
        request(haproxy, 600)
        file.write_text(haproxy.ask("dump stats-file") + "\n")
        request(haproxy, 0 if is_fresh else 30)
        counters = HAProxyCounters([haproxy.socket], SHOP)
        counters.read(NAMES, 100.0, ends_s())
        haproxy.reload()
        request(haproxy, 3)
        first = counters.read(NAMES, 101.0, ends_s()).counts
        request(haproxy, 6)
        second = counters.read(NAMES, 102.0, ends_s()).counts
        assert re.search(r"(?m)^shop,s0,(\d*,){5}203,", haproxy.ask("show stat"))
    assert first[Count.ENDED].tolist() == [int(is_fresh)] * 3
    assert second[Count.ENDED].tolist() == [2, 2, 2]


@pytest.mark.proof
@pytest.mark.parametrize("with_guid", ["shop s0 s1 s2", "shop", "s0 s1 s2", "shop s0"])
@pytest.mark.parametrize("file_kind", ["shm-stats-file", "stats-file", "outdated stats-file"])
def test_old_errors_do_not_count_again_after_a_reload(tmp_path, monkeypatch, file_kind, with_guid):
    """Each backend and server with a `guid` keeps its counters by itself. The process has other requests too."""
    monkeypatch.setattr(HAProxyServer, "program", NewestHAProxyServer.program)
    file = tmp_path / "stats"
    other = f"frontend other\n  bind unix@{tmp_path}/other.sock\n  http-request return status 200\n"
    with behind_haproxy(tmp_path, "  guid shop\n" * ("shop" in with_guid), other) as (haproxy, servers):
        text = haproxy.config.read_text().replace("global\n", f"global\n  {file_kind.split()[-1]} {file}\n")
        haproxy.config.write_text(re.sub(rf"server ({with_guid.replace(' ', '|')}) \S+", r"\g<0> guid \1", text))
        haproxy.reload()

        def answer(status, count):
            for server in servers:
                server.status = status
            request(haproxy, count)

        answer(500, 60)
        if file_kind == "outdated stats-file":
            file.write_text(haproxy.ask("dump stats-file") + "\n")
        answer(200, 6)
        counters = HAProxyCounters([haproxy.socket], SHOP)
        counters.read(NAMES, 100.0, ends_s())
        for second in range(101, 104):
            if file_kind == "stats-file":
                file.write_text(haproxy.ask("dump stats-file") + "\n")
            haproxy.reload()
            for _ in range(100):
                ask_socket(f"{tmp_path}/other.sock", b"GET / HTTP/1.0\r\n\r\n")
            answer(200, 3)
            counts = counters.read(NAMES, second, ends_s()).counts
            assert (counts[Count.ERRORS].sum(), counts[Count.SERVICE_FAILED].sum()) == (0, 0)
            assert counts[Count.SERVICE_REQUESTS].sum() <= 3
        answer(500, 3)
        counts = counters.read(NAMES, 104.0, ends_s()).counts
    assert (counts[Count.ERRORS].tolist(), counts[Count.SERVICE_FAILED].sum()) == ([1, 1, 1], 3)


def test_several_balancers_are_added_up(tmp_path):
    """Each gets a share of the requests. If one stops, the others still count, and its gap does not when it returns."""
    with behind_haproxy(tmp_path) as (first, servers):
        backend = {name: server.address for name, server in zip(NAMES, servers, strict=True)}
        with HAProxyServer(tmp_path / "second", {"shop": backend}) as second:
            counters = HAProxyCounters([first.socket, second.socket], SHOP)
            counters.read(NAMES, 100.0, ends_s())
            request(first, 3)
            request(second, 6)
            assert counters.read(NAMES, 101.0, ends_s()).counts[Count.ENDED].tolist() == [3, 3, 3]
            assert counters.missing == ()
        request(first, 3)
        assert counters.read(NAMES, 102.0, ends_s()).counts[Count.ENDED].tolist() == [1, 1, 1]
        (missing,) = counters.missing
        assert missing.name == str(second.socket)
        assert missing.text.startswith(f"{second.socket}: no HAProxy listens there")
    with pytest.raises(PlantUnavailableError, match="no HAProxy listens there"):
        counters.read(NAMES, 103.0, ends_s())


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [(("all",), False), (("all", "!shop"), False), (("all", "db"), True), (("d*",), True), ((), True)],
)
def test_servers_in_tcp_mode_are_only_drained_if_their_backend_is_named(patterns, expected):
    """A database may need more than a drain, so "all" is not enough."""
    assert GovernedBackends("db", patterns).names("db") is expected


def test_all_backends_are_read_together(tmp_path):
    """The servers that are only watched are reported, and so are the errors that HAProxy takes for good answers."""
    with behind_haproxy(tmp_path, more=_WATCHED.format(folder=tmp_path)) as (haproxy, _):
        counters = HAProxyCounters([haproxy.socket], GovernedBackends(patterns=(ALL,)))
        servers = ("shop/s0", "shop/s1", "shop/s2", "db/d1")
        counters.read(servers, 100.0, ends_s())
        request(haproxy, 3)
        activity = counters.read(servers, 101.0, ends_s())
        kind = HAProxyKind(sockets=(haproxy.socket,), backends=(ALL,))
        text = until(lambda: "gRPC" in (text := kind.check_counters(60.0)) and text)
        counters.read(servers, 102.0, ends_s())
    assert activity.counts[Count.ENDED].tolist() == [1, 1, 1, 0]
    assert set(counters.watched_only) == {"db/d1", "queue/q1"}
    assert "5 servers in 3 backends; db only watched" in text
    assert "; queue only watched: HAProxy only sees its connections" in text
    assert "cannot see these faults in cache, shop: errors in answers with HTTP status 200" in text
    assert "cannot see these faults in rpc: gRPC errors" in text
    assert "grpc_server_handled_total" in counters.not_judged["rpc/r1"].to_do


_ANSWER = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
_ANSWER += b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
_UPGRADE = b"GET / HTTP/1.1\r\nHost: shop\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
_UPGRADE += b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"


@contextlib.contextmanager
def with_connections(tmp_path, mode, *behaviours):
    """The counters of servers that answer, greet, wait, close or hang, and a function that connects to the next."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            request = b"" if self.server.behaviour == "greets" else self.request.recv(4096)
            if self.server.behaviour == "waits" and not request.endswith(b"\n\n"):
                self.request.recv(4096)
            if self.server.behaviour in ("answers", "greets", "waits"):
                self.request.sendall(_ANSWER)
            if self.server.behaviour != "closes":
                self.request.recv(4096)

    with contextlib.ExitStack() as stack:
        more = f"frontend db\n  mode {mode}\n  bind unix@{tmp_path}/db.sock\n  default_backend db\n"
        more += f"backend db\n  mode {mode}\n"
        for number, behaviour in enumerate(behaviours):
            server = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler))
            server.behaviour, server.daemon_threads = behaviour, True
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
            more += f"  server d{number} 127.0.0.1:{server.server_address[1]}\n"
        haproxy, _ = stack.enter_context(behind_haproxy(tmp_path, more=more))

        def connect(request):
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.connect(f"{tmp_path}/db.sock")
            client.sendall(request)
            return client

        yield HAProxyCounters([haproxy.socket], GovernedBackends("db")), connect


@pytest.mark.parametrize(
    ("others", "third", "row"),
    [
        ("answers", "answers", None),
        ("answers", "closes", Count.ERRORS),
        ("answers", "hangs", Count.GIVEN_UP),
        ("greets", "hangs", Count.GIVEN_UP),
        ("hangs", "hangs", None),  # as a log collector
    ],
)
@pytest.mark.usefixtures("each_version")
def test_connections_without_an_answer_count_in_tcp_mode(tmp_path, monkeypatch, others, third, row):
    """HAProxy sees neither requests nor errors there. If no server answers, the backend only receives."""
    monkeypatch.setattr(connections, "ANSWER_S", 0.0)
    monkeypatch.setattr(connections, "GREETED_MIN", 8)
    names = ("d0", "d1", "d2")
    with with_connections(tmp_path, "tcp", others, others, third) as (counters, connect):
        counters.read(names, 100.0, ends_s())
        clients = [connect(b"" if others == "greets" else b"query") for _ in range(24)]
        answered = 8 * (3 - [others, others, third].count("hangs"))
        until(lambda: len(select.select(clients, [], [], 0)[0]) == answered)
        for client in clients if third == "closes" else ():
            client.close()
        readings = [counters.read(names, 101.0, ends_s()).counts for _ in range(3)]
        while row is not None and np.sum(readings, axis=0)[row, 2] < 8:
            readings.append(counters.read(names, 102.0, ends_s()).counts)
    for bad in (Count.ERRORS, Count.GIVEN_UP):
        assert np.sum(readings, axis=0)[bad].tolist() == [0, 0, 8 if bad is row else 0]


@pytest.mark.usefixtures("each_version")
def test_a_late_answer_excuses_later_silences_in_tcp_mode(tmp_path, monkeypatch):
    """The first silence is new for the backend, and counts. It gets its answer, so the next one is only slow."""
    monkeypatch.setattr(connections, "ANSWER_S", 0.0)
    monkeypatch.setattr(silences, "START_S", 0.0)
    monkeypatch.setattr(silences, "PATIENCE_TIMES", 100.0)  # a busy machine may take long between two readings
    with with_connections(tmp_path, "tcp", "waits") as (counters, connect):

        def unanswered():
            return sum(counters.read(("d0",), 101.0, ends_s()).counts[Count.GIVEN_UP, 0] for _ in range(3))

        counters.read(("d0",), 100.0, ends_s())
        for _ in range(5):
            assert connect(b"query\n\n").recv(4096)
        assert unanswered() == 0
        client = connect(b"query\n")
        assert until(unanswered) == 1
        client.sendall(b"\n")
        assert client.recv(4096)
        connect(b"query\n")
        assert unanswered() + unanswered() == 0


@pytest.mark.usefixtures("each_version")
def test_a_websocket_is_answered_once_it_is_open(tmp_path):
    """It stays in flight for long, but it does not wait for an answer."""
    with with_connections(tmp_path, "http", "answers") as (counters, connect):
        counters.read(("d0",), 100.0, ends_s())
        assert connect(_UPGRADE).recv(4096).startswith(b"HTTP/1.1 101")
        counts = counters.read(("d0",), 101.0, ends_s()).counts
    assert (counts[Count.STARTED, 0], counts[Count.ENDED, 0]) == (1, 1)


@pytest.mark.usefixtures("each_version")
def test_the_sessions_show_which_requests_wait_for_their_answer(tmp_path):
    """A WebSocket is open as well, but its server has sent something."""
    with with_connections(tmp_path, "http", "answers", "hangs") as (counters, connect):
        assert connect(_UPGRADE).recv(4096).startswith(b"HTTP/1.1 101")
        connect(b"GET /poll HTTP/1.1\r\nHost: shop\r\n\r\n")
        haproxy = StatsSocket(counters.name)

        def listed():
            return sessions.open_sessions(haproxy, GovernedBackends("db"), ("d0", "d1"), ends_s())

        until(lambda: [session.age_s > 0 for session in listed().values()] == [True, True])
        servers = {key: session.server for key, session in listed().items()}
        sizes = sessions.transferred(haproxy, servers, ends_s())
    assert {servers[key]: size.by_server > 0 for key, size in sizes.items()} == {"d0": True, "d1": False}


@pytest.mark.proof
@pytest.mark.usefixtures("each_version")
@pytest.mark.parametrize(
    ("mode", "field"), [("http", "total=|in="), ("tcp", "total=|in="), ("http", "age="), ("http", "rtime")]
)
def test_a_missing_field_is_reported_until_it_returns(tmp_path, monkeypatch, mode, field):
    """The note that `iace status` shows names it. Without a counter, no server is drained."""
    monkeypatch.setattr(long_waits, "LOOK_EVERY_S", 0.0)
    for module in (long_waits, connections):
        monkeypatch.setattr(module, "ANSWER_S", 0.0)
    ask = StatsSocket.ask
    with with_connections(tmp_path, mode, "answers") as (counters, connect):

        def notes():
            connect(_UPGRADE).recv(4096)
            counters.read(("d0",), time.time(), ends_s())
            return [note.text for note in counters.not_judged.values() if note.is_missing_field]

        monkeypatch.setattr(StatsSocket, "ask", lambda *arguments: re.sub(field, "other", ask(*arguments)))
        (text,) = notes() or notes() or notes()
        assert re.search(field, text)
        assert bool(counters.watched_only) == (field == "rtime")
        monkeypatch.setattr(StatsSocket, "ask", ask)
        assert notes() == []


def test_answer_without_statistics_is_an_error():
    """An answer without statistics is not read as one from idle servers."""
    with pytest.raises(PlantUnavailableError, match="did not answer with its statistics"):
        parse("Name: HAProxy\nPid: 7\n", 100.0, SHOP)


@pytest.mark.parametrize("before", [0, 100, 500, 5000])
@pytest.mark.parametrize("count", [5, 60, 400])
@pytest.mark.parametrize("opened", [0, 9])
def test_durations_are_recovered_from_averages(before, count, opened):
    """HAProxy's rounding hides the sum of the durations by 0.2 s on average, however many requests there were.

    In TCP mode it divides by a number that includes open connections, here more of them at the end.
    """
    chance = np.random.default_rng(before + count)
    total, averages = 0.0, [0.0]
    took_ms = np.rint(chance.lognormal(3.0, 0.9, before + count))
    took_ms[0] += 600_000.0 * (opened > 0)  # such as a backup
    for number, duration_ms in enumerate(took_ms.tolist(), 1):
        begun = number + opened * (number > before)
        total += duration_ms - (np.ceil(total / SAMPLES) if begun > SAMPLES else 0.0)
        averages.append(np.ceil(total / min(begun, SAMPLES)))
    values = (before, before + count + opened, averages[before], averages[-1], count)
    recovered_ms = total_duration_ms(*(np.array([float(value)]) for value in values))[0]
    assert recovered_ms == pytest.approx(took_ms[before:].sum(), abs=650.0)


@pytest.mark.parametrize("threads", ["Version: 3.3.1\nNbthread: 4", "Version: 3.4.0\nNbthread: 64\nNbThreadGroups: 2"])
@pytest.mark.parametrize(("before", "is_known"), [(300, True), (600, False), (950, False), (3000, True)])
def test_averages_of_several_thread_groups_are_not_used_too_early(monkeypatch, before, is_known, threads):
    """HAProxy 3.3 publishes averages that are too high until each thread group has had 512 requests."""
    average_ms, total_ms = {}, 0.0
    for number in range(1, before + 101):  # two groups take turns, and each request takes 20 ms
        total_ms += 20.0 - (np.ceil(total_ms / SAMPLES) if number > 2 * SAMPLES else 0.0)
        average_ms[number] = np.ceil(total_ms / min(number, SAMPLES))
    requests = iter([before, before + 100])

    def answer(_, command, _ends_s):
        if command != EVERY_SERVER:
            return "# socket lvl processes"
        count = next(requests)
        info = f"{threads}\nPid: 7\nStart_time_sec: 1\n"
        return f"{info}\n# pxname,svname,type,stot,hrsp_2xx,rtime\nshop,s1,2,{count},{count},{average_ms[count]:g}\n"

    monkeypatch.setattr(StatsSocket, "ask", answer)
    counters = HAProxyCounters(["/s"], SHOP)
    counters.read(["s1"], 100.0, ends_s())
    counts = counters.read(["s1"], 101.0, ends_s()).counts[:, 0]
    assert counts[Count.ENDED] == 100
    assert counts[Count.ANSWERED] == (100 if is_known else 0)
    assert counts[Count.TOOK_MS] == pytest.approx(2000.0 if is_known else 0.0, abs=650.0)


def test_sockets_of_one_process_are_one_source(tmp_path):
    """The history stays that of the same servers if another socket of this HAProxy is configured."""
    with behind_haproxy(tmp_path) as (haproxy, _):
        counters = HAProxyCounters([haproxy.readers], SHOP)
        counters.read(NAMES, 100.0, ends_s())
        assert {haproxy.socket, haproxy.readers, haproxy.tcp} <= counters.other_names
