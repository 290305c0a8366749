"""Governing several backends of a real HAProxy."""

import re
import time

import pytest

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy import HAProxyKind
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.kind import Mark
from controller.cli import main
from metrics.errors import PlantRefusedError
from testbed.real.balancer_stages import write_config
from testbed.real.haproxy_server import HAProxyServer, WebServer

MARK = Mark("run/isolate-1", 1)
DEADLINE_S = 60.0  # generous, because the machine may be busy
NO_NODES = frozenset()
ALL = GovernedBackends(patterns=("all",))


@pytest.mark.parametrize(
    ("patterns", "governed"),
    [
        (("all",), {"shop-eu", "shop-us", "api", "a.b:c"}),
        (("shop-*",), {"shop-eu", "shop-us"}),
        (("api", "shop-?s"), {"api", "shop-us"}),
        (("all", "!shop-*"), {"api", "a.b:c"}),
        (("!api",), {"shop-eu", "shop-us", "a.b:c"}),
        (("a?b:c",), {"a.b:c"}),
        (("sho",), set()),
    ],
)
def test_patterns_select_backends(patterns, governed):
    """The PromQL conditions select the same backends, and internal backends of HAProxy are never governed."""
    backends = GovernedBackends(patterns=patterns)
    names = ["shop-eu", "shop-us", "api", "a.b:c", "<HTTPCLIENT>"]
    assert {name for name in names if name in backends} == governed
    conditions = backends.conditions
    matched = {name for name in names if re.fullmatch(conditions.get("=~", ".*"), name)}
    matched -= {name for name in names if re.fullmatch(conditions.get("!~", ""), name)}
    assert matched - {"<HTTPCLIENT>"} == governed


def test_settings_name_one_backend_or_several():
    """Either `backend` or `backends` must be set, with valid names, and the problem names the setting."""
    sockets = ("/run/haproxy/admin.sock",)
    assert HAProxyKind(sockets=sockets, backends="all").governed == ALL
    assert HAProxyKind(sockets=sockets, backend="shop").governed == GovernedBackends("shop")
    for settings, wrong in (
        ({}, "backend"),
        ({"backend": "shop", "backends": ("api",)}, "backends"),
        ({"backends": ("shop-*", "a b")}, "backends"),
        ({"backend": "a b"}, "backend"),
    ):
        assert [name for name, _ in HAProxyKind(sockets=sockets, **settings).problems()] == [wrong]


@pytest.fixture
def web():
    with WebServer() as first, WebServer() as second, WebServer() as third:
        yield [server.address for server in (first, second, third)]


@pytest.fixture
def balancer(web, tmp_path):
    """Two backends with servers of equal names, of which one server belongs to both."""
    backends = {
        "shop": {"s1": web[0], "s2": f"{web[1]} weight 100", "spare": f"{web[2]} backup"},
        "api": {"s1": web[0], "s2": f"{web[2]} weight 100"},
    }
    with HAProxyServer(tmp_path / "a", backends) as server:
        yield server


def states(actuator, isolated=NO_NODES):
    """The names of the members that serve, and of all others."""
    members = actuator.nodes(frozenset(isolated), DEADLINE_S)
    serving = {member.name for member in members if member.serving and not member.waiting}
    return serving, {member.name for member in members} - serving


def drained(balancer, backend):
    """The servers of a backend that have a weight of 0."""
    rows = (line.split() for line in balancer.ask(f"show servers state {backend}").splitlines()[2:])
    return {row[3] for row in rows if row and row[7] == "0"}


@pytest.mark.proof
def test_each_backend_is_a_service(balancer, web):
    """Server names begin with the backend, and an isolation affects this backend only."""
    actuator = HAProxy([balancer.socket], ALL)
    members = actuator.nodes(NO_NODES, DEADLINE_S)
    assert [(member.service, member.name, member.address) for member in members] == [
        ("shop", "shop/s1", web[0]),
        ("shop", "shop/s2", web[1]),
        ("shop", "shop/spare", web[2]),
        ("api", "api/s1", web[0]),
        ("api", "api/s2", web[2]),
    ]
    actuator.isolate("shop/s1", MARK, DEADLINE_S)
    assert (drained(balancer, "shop"), drained(balancer, "api")) == ({"s1"}, set())
    assert actuator.marks(DEADLINE_S) == {"shop/s1": MARK}
    assert states(actuator, {"shop/s1"}) == ({"shop/s2", "api/s1", "api/s2"}, {"shop/s1", "shop/spare"})
    assert next(member.note for member in actuator.nodes(frozenset({"shop/s1"}), DEADLINE_S)) is None  # api is governed
    actuator.restore("shop/s1", MARK, DEADLINE_S)
    assert drained(balancer, "shop") == set()


@pytest.mark.proof
def test_patterns_without_a_backend_are_refused(balancer):
    """Patterns that match no backend are an error that names the existing ones, and not an empty fleet."""
    with pytest.raises(PlantRefusedError, match=r"sho-\*.* backends are shop, api\. Correct `fleet\.actuator\."):
        HAProxy([balancer.socket], GovernedBackends(patterns=("sho-*",))).nodes(NO_NODES, DEADLINE_S)


@pytest.mark.proof
def test_backup_serves_if_its_backend_has_no_other_server(balancer):
    """A backup server takes over if its backend has no other server, whatever other backends have."""
    actuator = HAProxy([balancer.socket], ALL)
    backup = next(member for member in actuator.nodes(NO_NODES, DEADLINE_S) if member.waiting)
    assert (backup.name, "backup" in backup.note.text) == ("shop/spare", True)
    for name in ("s1", "s2"):
        balancer.ask(f"set server shop/{name} state maint")
    assert states(actuator) == ({"shop/spare", "api/s1", "api/s2"}, {"shop/s1", "shop/s2"})


@pytest.mark.proof
def test_a_drained_server_is_backed_up_while_its_backend_has_a_usable_backup(balancer):
    """Its return could take the requests from that backup."""
    actuator = HAProxy([balancer.socket], ALL)
    isolated = frozenset({"shop/s1", "api/s1"})
    for name in isolated:
        actuator.isolate(name, MARK, DEADLINE_S)
    members = actuator.nodes(isolated, DEADLINE_S)
    assert [member.name for member in members if member.is_backed_up] == ["shop/s1"]
    assert [member.name for member in members if member.is_backup] == ["shop/spare"]
    balancer.ask("set server shop/spare state maint")
    assert not any(member.is_backed_up for member in actuator.nodes(isolated, DEADLINE_S))


@pytest.mark.proof
def test_reload_adds_and_removes_backends(balancer, web):
    """A new backend is governed from the next tick, and a removed one does not affect the others."""
    actuator = HAProxy([balancer.socket], ALL)
    for name in ("shop/s1", "api/s2"):
        actuator.isolate(name, MARK, DEADLINE_S)
    config = balancer.config.read_text()
    shop = config[config.index("frontend shop") : config.index("frontend api")]
    balancer.config.write_text(f"{config.replace(shop, '')}backend new\n  server s1 {web[1]}\n")
    balancer.reload()
    isolated = frozenset({"shop/s1", "api/s2"})
    for _ in range(2):
        actuator.keep(isolated, DEADLINE_S)
        assert states(actuator, isolated) == ({"api/s1", "new/s1"}, {"api/s2"})
        actuator.complete(NO_NODES, DEADLINE_S)
        isolated = frozenset({"api/s2"})  # the journal has ended the other isolation
    actuator.isolate("new/s1", MARK, DEADLINE_S)
    assert drained(balancer, "new") == {"s1"}


@pytest.mark.proof
def test_commands_support_several_backends(balancer, tmp_path, monkeypatch, capsys):
    """`iace release` readmits the servers of all backends, and the check for `iace doctor` lists the backends."""
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path, kind="haproxy", backends="all", sockets=[balancer.socket])
    actuator = HAProxy([balancer.socket], ALL)
    for name in ("shop/s1", "api/s1"):
        actuator.isolate(name, Mark("run/isolate-1", 1, time.time() - 400), DEADLINE_S)
    assert main(["release"]) == 0
    assert drained(balancer, "shop") == drained(balancer, "api") == set()
    assert "shop/s1 is readmitted" in capsys.readouterr().out
    access = HAProxyKind(sockets=(balancer.socket,), backends=("all",)).check_access(DEADLINE_S)
    assert "level admin; backends: api, shop" in access
