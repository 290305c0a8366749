"""IACE's drains and moves of sessions at a real HAProxy are never mistaken for an operator's."""

import shlex
import socket
import time
import urllib.request
from contextlib import suppress
from dataclasses import replace

import pytest

from controller.balancers.haproxy import instance, servers
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.kind import HeldByOthersError, Mark
from controller.cli import main
from controller.fleet.release import LeftIsolations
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
        lines = {"s1": f"{first.address} cookie s1 check inter 1h", "s2": f"{second.address} cookie s2"}
        server = HAProxyServer(tmp_path / "h", {"shop": lines}, keep_state=getattr(request, "param", False))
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


def test_a_tracking_server_in_maintenance_hides_an_operators_command(tmp_path):
    """`disable server` changes nothing then. While it only has a weight of 0, IACE would see that command."""
    with WebServer() as web:
        backends = {"shop": {"s1": f"{web.address} track api/s1"}, "api": {"s1": f"{web.address} check"}}
        with HAProxyServer(tmp_path / "h", backends) as haproxy:
            actuator = driver(haproxy)
            actuator.isolate("s1", MARK, TIMEOUT_S)
            assert not first(actuator).hides_takeover
            actuator.move_sessions("s1", MARK, TIMEOUT_S)
            haproxy.ask("disable server shop/s1")
            assert (first(actuator).held, first(actuator).hides_takeover) == (False, True)


def test_a_drained_server_of_an_srv_record_hides_an_operators_command(haproxy, monkeypatch):
    """DNS sets its weight, so IACE uses `state drain`, and a second one changes nothing."""
    read = servers.read_servers

    def with_records(*arguments):
        return {name: replace(server, has_dns_record=True) for name, server in read(*arguments).items()}

    monkeypatch.setattr(servers, "read_servers", with_records)
    actuator = driver(haproxy)
    actuator.isolate("s1", MARK, TIMEOUT_S)
    haproxy.ask("set server shop/s1 state drain")
    assert (first(actuator).held, first(actuator).hides_takeover) == (False, True)


def new_leader(*haproxies):
    """A driver without the data directory of the one before, as it has just connected."""
    actuator = HAProxy([haproxy.socket for haproxy in haproxies], "shop")
    actuator.nodes(frozenset(), TIMEOUT_S)
    actuator.marks(TIMEOUT_S)
    return actuator


def tick(actuator, isolated):
    """What a controller does in each interval. Returns s1."""
    actuator.complete(frozenset(), TIMEOUT_S)
    actuator.keep(isolated, TIMEOUT_S)
    return actuator.nodes(isolated, TIMEOUT_S)[0]


@pytest.mark.parametrize("is_readmission", [False, True])
def test_a_new_leader_ends_a_change_that_has_reached_only_one_haproxy(haproxy, tmp_path, is_readmission):
    """The server is in service at the other one, so its isolation leaves the journal."""
    with HAProxyServer(tmp_path / "other", {"shop": {"s1": first(driver(haproxy)).address}}) as other:
        driver(haproxy).isolate("s1", MARK, TIMEOUT_S)
        if is_readmission:
            driver(other).isolate("s1", MARK, TIMEOUT_S)
            driver(other).restore("s1", MARK, TIMEOUT_S)
        else:
            other.ask(f"experimental-mode on; set var proc.iace.shop.s1 str({MARK.text})")
        leader = new_leader(haproxy, other)
        assert not tick(leader, OURS).held
        member = tick(leader, frozenset())
        assert (member.admitted, member.held) == (True, False)


@pytest.mark.parametrize("haproxy", [True], indirect=True, ids=["state file"])
@pytest.mark.parametrize("moves_sessions", [False, True])
def test_a_new_leader_recognises_the_journals_drain_after_a_reload(haproxy, moves_sessions):
    """The state file has kept the weight of 0, and the copy of the note is at the old leader."""
    if moves_sessions:
        in_maintenance(haproxy)
    else:
        driver(haproxy).isolate("s1", MARK, TIMEOUT_S)
    haproxy.reload()
    leader = new_leader(haproxy)
    member = tick(leader, OURS)
    assert (member.drained, member.held) == (True, False)
    leader.restore("s1", MARK, TIMEOUT_S)
    assert (tick(leader, frozenset()).serving, leader.servers[0].is_checked) == (True, True)


def test_a_dry_run_takes_over_no_drain(haproxy):
    """It reads the journal of a controller that has acted, and must not repeat a drain that a reload has ended."""
    driver(haproxy).isolate("s1", MARK, TIMEOUT_S)
    dry_run = new_leader(haproxy)
    dry_run.keep(OURS, TIMEOUT_S)
    haproxy.reload()
    dry_run.keep(OURS, TIMEOUT_S)
    assert first(dry_run).serving


def test_a_drain_that_the_old_leader_finishes_late_ends_at_its_time_limit(haproxy, monkeypatch):
    """The new leader has found it without effect, and removed it from the journal."""
    ask = StatsSocket.ask
    leaders = []

    def ask_late(stats_socket, command, ends_s):
        if "weight 0" in command and not leaders:
            leaders.append(new_leader(haproxy))
            tick(leaders[0], OURS)
            tick(leaders[0], frozenset())
            tick(leaders[0], frozenset())
        return ask(stats_socket, command, ends_s)

    monkeypatch.setattr(StatsSocket, "ask", ask_late)
    driver(haproxy).isolate("s1", Mark("test/isolate-1", 1, 1.0), TIMEOUT_S)
    left = LeftIsolations(leaders[0])
    left.look([tick(leaders[0], frozenset())], ())
    left.end_expired(TIMEOUT_S)
    assert tick(leaders[0], frozenset()).serving


@pytest.mark.parametrize("weight", [0, 50])
@pytest.mark.parametrize("by_reload", [False, True])
def test_the_configured_weight_outranks_the_remembered_one(tmp_path, monkeypatch, weight, by_reload):
    """The Data Plane API replaces a server without a reload, and a reload may come in the middle of a batch."""
    monkeypatch.setattr(instance, "READING_MAX_S", TIMEOUT_S)
    with WebServer() as web, HAProxyServer(tmp_path / "h", {"shop": {"s1": f"{web.address} weight 100"}}) as haproxy:
        actuator = driver(haproxy)
        actuator.isolate("s1", MARK, TIMEOUT_S)
        if by_reload:
            actuator.begin_batch(OURS)
            actuator.weights(OURS, TIMEOUT_S)
            haproxy.config.write_text(haproxy.config.read_text().replace("weight 100", f"weight {weight}"))
            haproxy.reload()
        else:
            haproxy.ask("disable server shop/s1; del server shop/s1")
            haproxy.ask(f"add server shop/s1 {web.address} weight {weight}; enable server shop/s1")
            haproxy.ask("set server shop/s1 weight 0")
        with suppress(HeldByOthersError):
            actuator.restore("s1", MARK, TIMEOUT_S)
        assert haproxy.ask("get weight shop/s1") == f"{weight} (initial {weight})"


def test_a_server_that_an_operator_has_given_a_weight_returns_with_it(tmp_path):
    """Its configured weight was 0 before the drain too."""
    with WebServer() as web, HAProxyServer(tmp_path / "h", {"shop": {"s1": f"{web.address} weight 0"}}) as haproxy:
        haproxy.ask("set server shop/s1 weight 30")
        actuator = driver(haproxy)
        actuator.isolate("s1", MARK, TIMEOUT_S)
        actuator.restore("s1", MARK, TIMEOUT_S)
        assert haproxy.ask("get weight shop/s1") == "30 (initial 0)"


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
