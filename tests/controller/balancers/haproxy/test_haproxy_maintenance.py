"""IACE's drains and moves of sessions at a real HAProxy are never mistaken for an operator's."""

import shlex
import socket
import time
import urllib.request

import pytest

from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.kind import HeldByOthersError, Mark
from controller.cli import main
from testbed.real.haproxy_server import HAProxyServer, NewestHAProxyServer, WebServer
from testbed.real.waiting import until

pytestmark = pytest.mark.proof

OURS = frozenset({"s1"})
MARK = Mark("test/isolate-1", 1, 4e9)
TIMEOUT_S = 60.0


@pytest.fixture
def haproxy(tmp_path, request):
    """Two servers with cookies; the parameter says whether a state file outlasts reloads."""
    with WebServer() as first, WebServer() as second:
        servers = {"s1": f"{first.address} cookie s1 check inter 1h", "s2": f"{second.address} cookie s2"}
        server = HAProxyServer(tmp_path / "h", {"shop": servers}, keep_state=getattr(request, "param", False))
        server.config.write_text(server.config.read_text() + "  cookie server insert indirect\n")
        with server:
            yield server


def driver(haproxy):
    actuator = HAProxy([haproxy.socket], "shop")
    actuator.keep_notes_in(haproxy.directory)
    return actuator


def in_maintenance(haproxy):
    """A driver that has drained s1, and then moved its sessions."""
    actuator = driver(haproxy)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    assert (first(actuator).keeps_sessions, is_moved(haproxy)) == (True, False)
    actuator.move_sessions("s1", MARK, TIMEOUT_S)
    return actuator


def first(actuator):
    return actuator.nodes(OURS, TIMEOUT_S)[0]


def is_moved(haproxy):
    """Whether a user of s1 gets the cookie of another server."""
    request = urllib.request.Request(haproxy.fronts["shop"], headers={"Cookie": "server=s1"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
        return "server=s2" in answer.headers.get("Set-Cookie", "")


def test_the_command_for_a_person_moves_the_sessions(haproxy):
    """The server then counts as the person's."""
    actuator = driver(haproxy)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    assert main(shlex.split(first(actuator).session_command)[1:]) == 0
    assert (is_moved(haproxy), first(actuator).held) == (True, True)


def test_maintenance_has_the_mark_of_the_drain_and_ends_like_it(haproxy):
    """A renewal keeps it, and a process without the data directory can end it, as `iace release` does."""
    in_maintenance(haproxy).isolate("s1", MARK, TIMEOUT_S)
    other = HAProxy([haproxy.socket], "shop")
    member = first(other)
    assert (member.drained, member.held, member.is_in_maintenance, is_moved(haproxy)) == (True, False, True, True)
    assert other.marks(TIMEOUT_S) == {"s1": MARK}
    other.restore("s1", MARK, TIMEOUT_S)
    assert (first(other).serving, is_moved(haproxy)) == (True, False)
    haproxy.ask("set server shop/s1 state maint")
    assert first(driver(haproxy)).held


@pytest.mark.parametrize("kind", [HAProxyServer, NewestHAProxyServer])
@pytest.mark.parametrize("moves_sessions", [False, True])
@pytest.mark.parametrize("command", ["set server shop/s1 state drain", "disable server shop/s1"])
def test_an_operator_takes_over_with_the_usual_command(tmp_path, kind, moves_sessions, command):
    """The server stays out until the operator readmits it, and then has its weight and its health check again."""
    with WebServer() as web, kind(tmp_path / "h", {"shop": {"s1": f"{web.address} weight 7 check"}}) as haproxy:
        until(lambda: "L7OK" in haproxy.ask("show stat"))
        actuator = driver(haproxy)
        actuator.isolate("s1", MARK, TIMEOUT_S)
        if moves_sessions:
            actuator.move_sessions("s1", MARK, TIMEOUT_S)
        assert (first(actuator).drained, first(actuator).is_in_maintenance) == (True, moves_sessions)
        haproxy.ask(command)
        with pytest.raises(HeldByOthersError):
            actuator.restore("s1", MARK, TIMEOUT_S)
        actuator.complete(frozenset(), TIMEOUT_S)
        assert (first(actuator).held, first(actuator).serving) == (True, False)
        haproxy.ask("enable server shop/s1")
        assert first(actuator).serving
        assert (actuator.servers[0].weight, actuator.servers[0].is_checked) == (7, True)


@pytest.mark.parametrize("haproxy", [False, True], indirect=True, ids=["no state file", "state file"])
@pytest.mark.parametrize("option", ["weight 0", "disabled"])
def test_an_operator_takes_over_in_the_configuration(haproxy, option):
    """The reload deletes IACE's variables, and the copy of its note must not make that drain IACE's."""
    actuator = driver(haproxy)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    haproxy.config.write_text(haproxy.config.read_text().replace("cookie s1", f"cookie s1 {option}"))
    haproxy.reload()
    actuator.keep(OURS, TIMEOUT_S)
    actuator.complete(frozenset(), TIMEOUT_S)
    assert (first(actuator).held, first(actuator).serving) == (True, False)


def test_a_weight_from_an_operator_readmits_the_server(haproxy):
    """The next controller resumes its health check."""
    in_maintenance(haproxy)
    haproxy.ask("set server shop/s1 weight 3")
    restarted = driver(haproxy)
    restarted.marks(TIMEOUT_S)
    restarted.nodes(frozenset(), TIMEOUT_S)
    restarted.complete(frozenset(), TIMEOUT_S)
    assert first(restarted).serving
    assert (restarted.servers[0].weight, restarted.servers[0].is_checked) == (3, True)


@pytest.mark.parametrize("state", ["drain", "maint"])
def test_what_an_earlier_release_has_left_is_ended(haproxy, state):
    """It had set these states, with a mark and a note."""
    note = f"set var proc.iace_maintenance.shop.s1 str({time.time():.0f}); " if state == "maint" else ""
    mark = f"set var proc.iace.shop.s1 str({MARK.text})"
    haproxy.ask(f"experimental-mode on; {mark}; {note}set server shop/s1 state {state}")
    actuator = driver(haproxy)
    assert (first(actuator).drained, first(actuator).held) == (True, False)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    actuator.restore("s1", MARK, TIMEOUT_S)
    assert first(actuator).serving


@pytest.mark.parametrize("kind", [HAProxyServer, NewestHAProxyServer])
def test_a_health_check_that_was_under_way_does_not_undo_the_move(tmp_path, kind):
    """HAProxy sets the server up when that check passes, and the next tick sets it down again."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        server = f"127.0.0.1:{listener.getsockname()[1]} check inter 1s rise 1"
        with kind(tmp_path / "h", {"shop": {"s1": server}}) as haproxy, listener.accept()[0] as check:
            check.recv(4096)
            actuator = driver(haproxy)
            actuator.isolate("s1", MARK, TIMEOUT_S)
            actuator.move_sessions("s1", MARK, TIMEOUT_S)
            check.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            until(lambda: not first(actuator).is_in_maintenance)
            actuator.keep(OURS, TIMEOUT_S)
            assert (first(actuator).is_in_maintenance, actuator.servers[0].is_up) == (True, False)
            actuator.restore("s1", MARK, TIMEOUT_S)
            actuator.keep(OURS, TIMEOUT_S)
            assert (first(actuator).serving, actuator.servers[0].is_checked) == (True, True)


def test_the_sessions_of_a_tracking_server_move(tmp_path):
    """HAProxy does not let anybody set its health."""
    with WebServer() as web:
        backends = {"shop": {"s1": f"{web.address} track api/s1"}, "api": {"s1": f"{web.address} check"}}
        with HAProxyServer(tmp_path / "h", backends) as haproxy:
            actuator = driver(haproxy)
            actuator.isolate("s1", MARK, TIMEOUT_S)
            actuator.move_sessions("s1", MARK, TIMEOUT_S)
            assert (first(actuator).is_in_maintenance, first(actuator).held) == (True, False)
            actuator.restore("s1", MARK, TIMEOUT_S)
            assert first(actuator).serving


def test_the_command_prints_no_refusal_for_several_changes(haproxy):
    """HAProxy answers each with an empty line."""
    assert main(["haproxy", haproxy.socket, "set server shop/s1 state drain; set server shop/s1 state maint"]) == 0


@pytest.mark.parametrize("change", ["weight 1", "state maint"])
def test_an_operators_earlier_change_prevents_it(haproxy, change):
    """IACE neither takes a readmitted server out again, nor adopts an operator's maintenance."""
    actuator = driver(haproxy)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    haproxy.ask(f"set server shop/s1 {change}")
    with pytest.raises(HeldByOthersError):
        actuator.move_sessions("s1", MARK, TIMEOUT_S)
    assert (first(actuator).serving, first(actuator).held) == (change == "weight 1", change == "state maint")


@pytest.mark.parametrize("haproxy", [False, True], indirect=True, ids=["no state file", "state file"])
def test_the_isolation_outlasts_a_reload_and_a_restart(haproxy):
    """It stays IACE's, and its sessions stay away."""
    actuator = in_maintenance(haproxy)
    haproxy.reload()
    actuator.keep(OURS, TIMEOUT_S)
    restarted = driver(haproxy)
    member = first(restarted)
    assert (member.drained, member.held, member.keeps_sessions, is_moved(haproxy)) == (True, False, False, True)
    restarted.restore("s1", MARK, TIMEOUT_S)
    assert first(restarted).serving
