"""How a real HAProxy is used: checks that select a role, idle backends, slots, rules and hashes."""

import socket
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import pytest

from controller.balancers.backends import EVERY_BACKEND
from controller.balancers.haproxy import HAProxyKind, instance
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.haproxy.loaded import LoadedConfig
from controller.balancers.haproxy.routing import BY_COUNT, BY_RULES, consistent_backends
from controller.balancers.kind import BalancerRefusedError, Mark
from controller.balancers.weights import Reductions
from metrics.server_choice import Chooser
from testbed.real import real_servers
from testbed.real.haproxy_server import HAProxyServer, WebServer
from testbed.real.waiting import until
from testbed.simulated.idle_service import FAILING, LEARNED_S, SLOW, WeightedServers, WeightedStage
from testbed.simulated.queueing_servers import Fault

pytestmark = pytest.mark.proof

MARK = Mark("run/isolate-1", 1)
DEADLINE_S = 60.0
CHECK = "check inter 200 rise 1 fall 1"


@pytest.fixture
def webs(monkeypatch):
    """Three web servers; IACE reads HAProxy's statistics at each call."""
    monkeypatch.setattr(instance, "STATISTICS_S", 0.0)
    with ExitStack() as stack:
        yield [stack.enter_context(WebServer()) for _ in range(3)]


def servers_of(webs, words=""):
    return {f"s{number}": f"{web.address} {words}" for number, web in enumerate(webs, 1)}


@contextmanager
def governed(directory, backends, *lines):
    """An HAProxy with these further lines in the backend `shop`, and an actuator for all of its backends."""
    haproxy = HAProxyServer(directory / "a", backends)
    more = "".join(f"  {line}\n" for line in lines)
    haproxy.config.write_text(haproxy.config.read_text().replace("\nbackend shop\n", f"\nbackend shop\n{more}"))
    with haproxy:
        yield haproxy, HAProxy([haproxy.socket], EVERY_BACKEND)


def members(actuator, *ours):
    return {member.name: member for member in actuator.nodes(frozenset(ours), DEADLINE_S)}


def until_in_use(actuator, serving, down=()):
    """Wait until these servers serve, those are down, and all others are not in use."""

    def in_use():
        return {name: own.serving for name, own in members(actuator).items() if not own.waiting}

    until(lambda: in_use() == dict.fromkeys(serving, True) | dict.fromkeys(down, False))


def request(url, count=1):
    for _ in range(count):
        with suppress(urllib.error.HTTPError):
            urllib.request.urlopen(url).close()


def test_standbys_are_not_in_use_until_no_primary_is_left(tmp_path, webs):
    """Servers that answer the check for a role with an error are no problem, also after a failover."""
    webs[1].healthy = webs[2].healthy = False
    with governed(tmp_path, {"shop": servers_of(webs, CHECK)}) as (haproxy, actuator):
        until_in_use(actuator, ["shop/s1"])
        assert "standby" in members(actuator)["shop/s2"].note.text
        assert "shop/s2" in HAProxyKind(sockets=(haproxy.socket,), backends="all").check_access(DEADLINE_S)
        webs[0].healthy = False
        until_in_use(actuator, [], down=["shop/s1", "shop/s2", "shop/s3"])
        webs[1].healthy = True
        until_in_use(actuator, ["shop/s2"])


def test_a_server_that_has_served_beside_others_is_no_standby(tmp_path, webs):
    """Neither is one that refuses connections; the result of each check is explained."""
    servers = servers_of(webs[:2], CHECK) | {"s3": f"127.0.0.1:{real_servers.free_port()} {CHECK}"}
    with governed(tmp_path, {"shop": servers}) as (_, actuator):
        until(lambda: [own.passes_check for own in members(actuator).values()] == [True, True, False])
        webs[1].healthy = False
        until_in_use(actuator, ["shop/s1"], down=["shop/s2", "shop/s3"])
        assert "the connection was refused" in members(actuator)["shop/s3"].note.text


def test_a_server_that_passes_the_check_of_another_backend_is_a_standby(tmp_path, webs):
    """The primary is no replica, and the replicas are no primary."""
    webs[0].healthy = False
    primary = {"s1": f"{webs[0].address} {CHECK} port {webs[1].address.rpartition(':')[2]}"}
    with governed(tmp_path, {"shop": servers_of(webs, CHECK), "primary": primary}) as (_, actuator):
        until_in_use(actuator, ["shop/s2", "shop/s3", "primary/s1"])


def test_a_stopped_backend_is_idle_until_it_gets_requests(tmp_path, webs):
    """One that stops while it is in use is down at once."""
    backends = {name: servers_of([web], CHECK) for name, web in zip(("shop", "blue", "green"), webs, strict=True)}
    with governed(tmp_path, backends) as (haproxy, actuator):
        request(haproxy.fronts["blue"])
        webs[1].healthy = webs[2].healthy = False
        until_in_use(actuator, ["shop/s1"], down=["blue/s1"])
        request(haproxy.fronts["green"])
        until_in_use(actuator, ["shop/s1"], down=["blue/s1", "green/s1"])


def test_only_a_refused_check_shows_that_a_server_has_stopped(tmp_path, webs):
    """A server whose check times out, or gets an error, still runs."""
    webs[0].healthy = False
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = {"hangs": silent.getsockname()[1], "stopped": real_servers.free_port()}
        servers = servers_of(webs[:1], CHECK) | {
            name: f"127.0.0.1:{port} check inter 1s" for name, port in ports.items()
        }
        with governed(tmp_path, {"shop": servers}, "timeout check 100") as (_, actuator):
            for name, still_runs in (("shop/s1", True), ("shop/hangs", True), ("shop/stopped", False)):
                failing = until(lambda name=name: (own := members(actuator)[name]).passes_check is False and own)
                assert (failing.still_runs, failing.check_hangs) == (still_runs, name == "shop/hangs")


def weights(haproxy):
    return [int(haproxy.ask(f"get weight shop/s{number}").split()[0]) for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("usual", "commands", "is_kept"),
    [
        (1, ["s3 state ready", "s3 weight 1"], True),
        (1, ["s3 weight 3", "s3 state ready"], True),
        (1, ["s2 weight 1"], True),
        (100, ["s3 state ready", "s1 weight 100", "s2 weight 100", "s3 weight 100"], True),
        (100, ["s1 weight 100"], False),
        (1, ["s2 weight 7"], False),
    ],
)
def test_weights_of_a_controller_do_not_end_a_reduction(tmp_path, webs, usual, commands, is_kept):
    """A controller fills a slot or repeats the usual weights; other changes are an operator's."""
    servers = servers_of(webs, f"weight {usual}")
    servers["s3"] += " disabled"
    with governed(tmp_path, {"shop": servers}) as (haproxy, actuator):
        reductions, reduced = Reductions(actuator), {"shop/s1"}
        members(actuator)
        reductions.reduce("shop/s1", 0.05, MARK, DEADLINE_S)
        members(actuator)
        assert reductions.shown(DEADLINE_S) == (reduced, set())
        haproxy.ask("; ".join(f"set server shop/{command}" for command in commands))
        members(actuator)
        assert reductions.shown(DEADLINE_S) == ((reduced, set()) if is_kept else (set(), reduced))
        reductions.keep(reduced, DEADLINE_S)
        if is_kept:
            assert 10 * weights(haproxy)[0] < min(weights(haproxy)[1:])
            reductions.end("shop/s1", DEADLINE_S)
            assert weights(haproxy) == [usual, usual, 3 if "s3 weight 3" in commands else usual]


@pytest.mark.parametrize("balanced", [0, 6])
def test_a_server_that_a_rule_selects_cannot_be_drained(tmp_path, webs, balanced):
    """If the algorithm chooses it for a few requests too, its first drain shows that."""
    with governed(tmp_path, {"shop": servers_of(webs)}, "use-server s1 if { path /git }") as (haproxy, actuator):
        request(haproxy.fronts["shop"], balanced)
        request(f"{haproxy.fronts['shop']}/git", 25)
        if balanced:
            assert not members(actuator)["shop/s1"].drain_problem
            actuator.isolate("shop/s1", MARK, DEADLINE_S)
            members(actuator, "shop/s1")
            request(f"{haproxy.fronts['shop']}/git", 25)
            members(actuator, "shop/s1")
            actuator.restore("shop/s1", MARK, DEADLINE_S)
        assert [own.drain_problem for own in members(actuator).values()] == [BY_RULES, "", ""]


@pytest.mark.parametrize(
    "condition",
    [
        "nbsrv(shop) lt 2",
        "nbsrv le 1",
        "nbsrv(shop) -m int eq 1",
        "nbsrv(shop) 0 1",
        "nbsrv(shop) 0:1",
        "str(shop),nbsrv lt 2",
        "be_name,nbsrv() lt 2",
    ],
)
def test_no_drain_triggers_a_rule_that_counts_the_servers(tmp_path, webs, condition):
    """The first of three servers may leave. A second drain would turn every client away."""
    rule = f"http-request deny if {{ {condition} }}"
    with governed(tmp_path, {"shop": servers_of(webs)}, rule) as (haproxy, actuator):
        assert not any(member.drain_problem for member in members(actuator).values())
        actuator.isolate("shop/s1", MARK, DEADLINE_S)
        with pytest.raises(BalancerRefusedError, match="nbsrv"):
            actuator.isolate("shop/s2", MARK, DEADLINE_S)
        assert [member.drain_problem for member in members(actuator, "shop/s1").values()] == ["", BY_COUNT, BY_COUNT]
        urllib.request.urlopen(haproxy.fronts["shop"]).close()


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        ("http-request set-var(txn.left) nbsrv(shop)", BY_COUNT),
        ("http-request set-var-fmt(txn.left) %[nbsrv(shop)]", BY_COUNT),
        ("http-request deny if { nbsrv(shop),mul(2) lt 5 }", BY_COUNT),
        ("http-response set-header X-Servers %[nbsrv(shop)]", ""),
        ("acl nbsrv_is_low path /nbsrv", ""),
    ],
)
def test_a_count_of_servers_that_cannot_be_evaluated_may_matter_at_any_number(tmp_path, webs, rule, problem):
    """A number that is only shown to clients triggers nothing."""
    with governed(tmp_path, {"shop": servers_of(webs)}, rule) as (_, actuator):
        assert [member.drain_problem for member in members(actuator).values()] == [problem] * 3


def test_a_server_whose_clients_stick_to_it_can_be_drained(tmp_path, webs):
    """Its drain keeps new clients away, although the others still reach it."""
    lines = "stick-table type ip size 10", "stick on src"
    with governed(tmp_path, {"shop": servers_of(webs)}, *lines) as (haproxy, actuator):
        request(haproxy.fronts["shop"])
        actuator.isolate("shop/s1", MARK, DEADLINE_S)
        members(actuator, "shop/s1")
        request(haproxy.fronts["shop"], 25)
        assert webs[0].requests == 26
        assert not members(actuator, "shop/s1")["shop/s1"].drain_problem


@pytest.mark.parametrize(
    ("lines", "moves_clients", "has_weight"),
    [
        (["balance roundrobin"], False, True),
        (["balance source"], True, False),
        (["balance source", "hash-type consistent"], False, False),
        (["balance source", "cookie id insert"], False, True),
    ],
)
def test_hashes_limit_drains_and_weights(tmp_path, webs, lines, moves_clients, has_weight):
    """A drain moves the clients of others unless the hash is consistent, and weights of 1 are not multiplied."""
    with governed(tmp_path, {"shop": servers_of(webs)}, *lines) as (_, actuator):
        member = members(actuator)["shop/s1"]
        assert (member.drain_moves_clients, member.has_weight) == (moves_clients, has_weight)


@pytest.mark.parametrize(
    ("lines", "by_config", "by_socket"),
    [
        (["stick-table type string size 10", "stick on url_param(room)"], Chooser.KEY, Chooser.UNKNOWN),
        (["stick-table type ip size 10", "stick on src"], Chooser.CLIENT, Chooser.CLIENT),
        (["stick-table type string size 10 store http_req_cnt", "http-request track-sc0 path"], *[Chooser.NOTHING] * 2),
        (["balance url_param room"], Chooser.KEY, Chooser.KEY),
    ],
)
def test_the_driver_reports_what_chooses_the_server(tmp_path, webs, monkeypatch, lines, by_config, by_socket):
    """Without the configuration, a stick table that is in use and has no addresses may hold anything."""
    with governed(tmp_path, {"shop": servers_of(webs)}, *lines) as (haproxy, actuator):
        for _ in range(25):
            urllib.request.urlopen(f"{haproxy.fronts['shop']}/?room=1").close()
        assert members(actuator)["shop/s2"].choice.chooser is by_config
        monkeypatch.setattr(LoadedConfig, "lines", lambda *_: None)
        assert members(actuator)["shop/s2"].choice.chooser is by_socket


def test_a_lower_weight_moves_no_client_of_a_healthy_server(tmp_path, webs):
    """With a consistent hash, only the weight of the bad server changes."""
    lines = "balance uri", "hash-type consistent", "http-response set-header X-Server %s"
    with governed(tmp_path, {"shop": servers_of(webs, "weight 10")}, *lines) as (haproxy, actuator):

        def server_of(client):
            with urllib.request.urlopen(f"{haproxy.fronts['shop']}/{client}") as answer:
                return answer.headers["X-Server"]

        before = [server_of(client) for client in range(60)]
        members(actuator)
        Reductions(actuator).reduce("shop/s1", 0.02, MARK, DEADLINE_S)
        assert weights(haproxy) == [1, 10, 10]
        assert {server for client, server in enumerate(before) if server_of(client) != server} == {"s1"}


def test_the_type_of_a_hash_is_inherited_from_defaults():
    """A backend has the type of the latest or the named `defaults`, unless it sets another."""
    config = (
        "defaults ring|hash-type consistent sdbm|backend a|backend b|hash-type map-based|defaults|backend c|"
        "# hash-type consistent|listen d from ring|backend e|hash-type consistent"
    )
    assert consistent_backends(config.split("|")) == {"a", "d", "e"}


@pytest.mark.parametrize(("fault", "isolated"), [(SLOW, []), (Fault(errors=0.04), []), (FAILING, ["web2"])])
def test_only_many_failures_are_worth_moving_the_clients_of_others(monkeypatch, fault, isolated):
    """Behind a hash that is not consistent, a server that is slow, or fails rarely, is only reported."""
    nodes = WeightedServers.nodes
    monkeypatch.setattr(WeightedServers, "nodes", lambda *a: [replace(m, drain_moves_clients=True) for m in nodes(*a)])
    stage = WeightedStage(6, healthy_s=LEARNED_S)
    stage.suffer(45, web2=fault)
    assert stage.isolated() == isolated
