"""A probe tells a server that is down or loading from one that fails, if a healthy peer answers differently."""

import socketserver
import threading
from contextlib import contextmanager
from queue import SimpleQueue

import pytest

from controller.loop.repair import probes
from controller.loop.repair.probes import Probes, ask
from state.action import ProbeServer, Readiness
from testbed.real.real_servers import free_port
from testbed.real.waiting import until

GOOD, UNAVAILABLE = b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 503 Service Unavailable\r\n\r\n"


@contextmanager
def serving(answer):
    """Yields the address of a server with this answer, and the list of its requests."""
    requests = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            requests.append(self.request.recv(1000))
            self.request.sendall(answer)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", requests
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def patient_and_frequent(monkeypatch):
    monkeypatch.setattr(probes, "TIMEOUT_S", 60.0)
    monkeypatch.setattr(probes, "INTERVAL_S", 0.01)


@pytest.mark.parametrize(
    ("answer", "readiness"),
    [
        (GOOD, Readiness.ANSWERS),
        (b"HTTP/1.0 404 Not Found\r\n", Readiness.ANSWERS),
        (b"HTTP/1.1 500 Oops\r\n", Readiness.FAILS),
        (UNAVAILABLE, Readiness.LOADING),
        (b"", Readiness.LOADING),
        (b"-ERR unknown command\r\n", Readiness.UNKNOWN),
    ],
)
def test_an_answer_shows_how_far_a_server_is(answer, readiness):
    """Docker's proxy accepts a connection, and closes it while the container does not listen."""
    with serving(answer) as (address, requests):
        assert (ask(address, "/ready"), requests[0].split()[:2]) == (readiness, [b"GET", b"/ready"])


def test_without_a_path_nothing_is_sent():
    """The port alone decides."""
    with serving(b"") as (address, requests):
        assert (ask(address, ""), requests) == (Readiness.ANSWERS, [b""])
    assert ask(f"127.0.0.1:{free_port()}", "") is Readiness.REFUSES


@pytest.mark.parametrize(("of_peer", "expected"), [(GOOD, [Readiness.LOADING, Readiness.UNKNOWN]), (UNAVAILABLE, [])])
def test_a_result_counts_only_if_a_peer_has_another(of_peer, expected):
    """It is reported once, and withdrawn when the probes end."""
    reports = SimpleQueue()
    with serving(UNAVAILABLE) as (address, requests), serving(of_peer) as (peer, _):
        running = Probes(reports.put)
        running.follow({"web1": ProbeServer(address, peer, "/")})
        until(lambda: len(requests) > 2)
        running.follow({})
        assert ([reports.get(timeout=60).readiness for _ in expected], reports.empty()) == (expected, True)
