"""The common contract of all leases: those of QECS and of all balancers that support them."""

import time
from contextlib import closing

import pytest

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.lease import HAProxyLeaseKeeper
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.kind import BalancerKind
from controller.balancers.kubernetes.lease import OPTED_IN, KubernetesLeaseKeeper
from controller.balancers.settings import KINDS
from controller.cluster.plants.embedded import EmbeddedLeaseKeeper
from controller.cluster.plants.http import HttpLeaseKeeper
from controller.runtime.leadership.plant_lease import Claim, PlantHeldError
from metrics.errors import PlantUnavailableError
from qecs import routes
from testbed.real.balancer_stages import STAGES
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.kubernetes_stage import KubernetesStage
from testbed.real.waiting import until

DEADLINE_S = 30.0
TTL_S = 3600.0  # longer than any test
DAEMON = Claim("a", "iace govern on east-1, process 7", 5, TTL_S)
RUN = Claim("b", "iace run on ci, process 8", 6, TTL_S)
BALANCERS = [
    STAGES[name][0] for name, kind in KINDS.items() if kind.make_lease_keeper is not BalancerKind.make_lease_keeper
]


@pytest.fixture(params=["http", "embedded", *BALANCERS])
def new_keeper(request, start_qecs, tmp_path):
    """Call it for the keeper of one more controller of the same plant."""
    if callable(request.param):
        with request.param(tmp_path) as stage:
            yield stage.keeper
        return
    server = start_qecs(10)
    yield lambda: HttpLeaseKeeper(server.url, None) if request.param == "http" else EmbeddedLeaseKeeper(server.host)


@pytest.fixture
def first(new_keeper):
    """The daemon's, which holds the plant."""
    keeper = new_keeper()
    keeper.hold(DAEMON, DEADLINE_S)
    yield keeper
    keeper.close()


@pytest.fixture
def second(new_keeper):
    keeper = new_keeper()
    yield keeper
    keeper.close()


def test_a_second_controller_is_refused_with_the_holders_name(first, second):
    """The request does not change the holder's lease."""
    with pytest.raises(PlantHeldError, match=r"iace govern on east-1,? process 7"):
        second.hold(RUN, DEADLINE_S)
    first.hold(DAEMON, DEADLINE_S)


def test_a_restarted_holder_gets_its_lease_immediately(first, second):
    """The same controller does not wait for its own lease, and its former process loses it."""
    second.hold(Claim("a", "iace govern on east-1, process 9", 6, TTL_S), DEADLINE_S)
    with pytest.raises(PlantHeldError, match=r"process 9|epoch"):
        first.hold(DAEMON, DEADLINE_S)


def test_a_released_lease_is_available_immediately(first, second):
    """Another controller gets it without waiting."""
    first.hold(Claim("a", DAEMON.name, 5, 0.0), DEADLINE_S)
    second.hold(RUN, DEADLINE_S)


def test_an_expired_lease_is_available(first, second):
    """A controller that stops renewing loses its lease, and the refusal has the new holder's name."""
    first.hold(Claim("a", DAEMON.name, 5, 1.0), DEADLINE_S)
    time.sleep(2.1)  # HAProxy counts whole seconds
    second.hold(RUN, DEADLINE_S)
    with pytest.raises(PlantHeldError, match="iace run on ci"):
        first.hold(DAEMON, DEADLINE_S)


def test_a_takeover_ends_the_other_lease(first, second):
    """The former holder notices it at its next renewal."""
    second.hold(RUN, DEADLINE_S, take_over=True)
    with pytest.raises(PlantHeldError, match="iace run on ci"):
        first.hold(DAEMON, DEADLINE_S)


def test_a_server_without_leases_uses_epochs(start_qecs, monkeypatch):
    """There is no waiting time; a controller that was replaced under a higher epoch gets an error."""
    without_leases = {route: change for route, change in routes._CHANGES.items() if route != ("PUT", "/controller")}
    monkeypatch.setattr(routes, "_CHANGES", without_leases)
    server = start_qecs(10)
    daemon, run = HttpLeaseKeeper(server.url, None), HttpLeaseKeeper(server.url, None)
    daemon.hold(DAEMON, DEADLINE_S)
    run.hold(RUN, DEADLINE_S)
    daemon.hold(DAEMON, DEADLINE_S)
    server.host.gate.once("the-run-acts", RUN.epoch, None, dict)
    with pytest.raises(PlantHeldError, match="a newer controller has acted there"):
        daemon.hold(DAEMON, DEADLINE_S)
    daemon.close()
    run.close()


def test_an_unreachable_plant_does_not_end_the_lease():
    """The error is that of an unavailable plant, so the renewal is repeated."""
    keeper = HttpLeaseKeeper("http://127.0.0.1:9", None)
    with pytest.raises(PlantUnavailableError):
        keeper.hold(DAEMON, 1.0)
    keeper.close()


def test_pods_with_other_labels_have_a_separate_lease():
    """Each of two fleets in one namespace has its own controller."""
    with KubernetesStage() as stage:
        for selector, claim in (("app=shop", DAEMON), ("app=search", RUN)):
            with closing(KubernetesLeaseKeeper(stage.api("admin"), selector)) as keeper:
                keeper.hold(claim, DEADLINE_S)


@pytest.mark.parametrize(
    "selectors", [("app=shop", "app=shop,part=web"), ("app=shop", OPTED_IN), (OPTED_IN, "part=web")]
)
def test_overlapping_selectors_share_a_lease(selectors):
    """Two controllers may select the same pods by different labels; a takeover ends the other lease."""
    with KubernetesStage() as stage:
        stage.server.pods["web-a"]["metadata"]["labels"]["part"] = "web"
        stage.server.services["shop"]["metadata"] |= {"namespace": "shop", "labels": {"iace.dev/govern": "yes"}}
        first, second = (KubernetesLeaseKeeper(stage.api("admin"), selector) for selector in selectors)
        with closing(first), closing(second):
            first.hold(DAEMON, DEADLINE_S)
            with pytest.raises(PlantHeldError, match="iace govern on east-1, process 7"):
                second.hold(RUN, DEADLINE_S)
            first.hold(DAEMON, DEADLINE_S)
            second.hold(RUN, DEADLINE_S, take_over=True)
            with pytest.raises(PlantHeldError, match="iace run on ci"):
                first.hold(DAEMON, DEADLINE_S)
            second.hold(RUN, DEADLINE_S)


@pytest.mark.proof
def test_backends_of_one_haproxy_have_separate_leases(tmp_path):
    """Two fleets behind one balancer have separate leases, however similar their names are."""
    backends = {"shop-a": {"s1": "127.0.0.1:8001"}, "shop_a": {"s1": "127.0.0.1:8002"}}
    with HAProxyServer(tmp_path / "a", backends) as server:
        HAProxyLeaseKeeper([server.socket], "shop-a").hold(DAEMON, DEADLINE_S)
        HAProxyLeaseKeeper([server.socket], "shop_a").hold(RUN, DEADLINE_S)


@pytest.mark.proof
def test_a_controller_learns_which_backends_are_governed_by_another_one(tmp_path):
    """It gets no lease if only some of its backends are free, so the message names the others."""
    backends = {name: {"s1": "127.0.0.1:8001"} for name in ("blog", "shop-cart", "shop-web")}
    with HAProxyServer(tmp_path / "a", backends) as server:
        HAProxyLeaseKeeper([server.socket], GovernedBackends(patterns=("shop-*",))).hold(DAEMON, DEADLINE_S)
        every_backend = HAProxyLeaseKeeper([server.socket], GovernedBackends(patterns=("all",)))
        with pytest.raises(PlantHeldError, match=r"shop-cart, shop-web, but not the other services"):
            every_backend.hold(RUN, DEADLINE_S)


@pytest.mark.proof
def test_one_shared_balancer_excludes_other_controllers(tmp_path):
    """A controller that lists more balancers than the holder is still refused."""
    backends = {"shop": {"s1": "127.0.0.1:8001"}}
    with HAProxyServer(tmp_path / "a", backends) as first, HAProxyServer(tmp_path / "b", backends) as other:
        HAProxyLeaseKeeper([first.socket], "shop").hold(DAEMON, DEADLINE_S)
        with pytest.raises(PlantHeldError):
            HAProxyLeaseKeeper([other.socket, first.socket], "shop").hold(RUN, DEADLINE_S)


@pytest.mark.proof
def test_a_lease_is_renewed_while_one_of_several_balancers_is_away(tmp_path, monkeypatch):
    """The holder continues with the balancers that answer, and these refuse another controller."""
    backends = {"shop": {"s1": "127.0.0.1:8001"}}
    with HAProxyServer(tmp_path / "a", backends) as first, HAProxyServer(tmp_path / "b", backends) as other:
        sockets = [other.socket, first.socket]
        holder = HAProxyLeaseKeeper(sockets, "shop")
        holder.hold(DAEMON, DEADLINE_S)
        with other.paused(monkeypatch):
            holder.hold(DAEMON, DEADLINE_S)
        other.stop()
        holder.hold(DAEMON, DEADLINE_S)
        with pytest.raises(PlantHeldError):
            HAProxyLeaseKeeper(sockets, "shop").hold(RUN, DEADLINE_S)
        other.start()
        # A probe in the background notices that it is back.
        until(lambda: holder.hold(DAEMON, DEADLINE_S) or not holder._fan_out.errors)
        with pytest.raises(PlantHeldError):
            HAProxyLeaseKeeper([other.socket], "shop").hold(RUN, DEADLINE_S)
        for balancer in (first, other):
            balancer.stop()
        with pytest.raises(PlantUnavailableError):
            holder.hold(DAEMON, DEADLINE_S)


@pytest.mark.proof
def test_a_hanging_balancer_does_not_end_the_lease_at_others(tmp_path, monkeypatch):
    """It answers the first request and then hangs; the renewal still reaches the other balancer in time."""
    backends = {"shop": {"s1": "127.0.0.1:8001"}}
    with HAProxyServer(tmp_path / "a", backends) as first, HAProxyServer(tmp_path / "b", backends) as other:
        holder, ask, written = HAProxyLeaseKeeper([other.socket, first.socket], "shop"), StatsSocket.ask, []
        holder.hold(DAEMON, DEADLINE_S)

        def hang_when_written(self, command, ends_s):
            if "set var" in command and self.address == other.socket:
                with other.paused(monkeypatch):
                    return StatsSocket.ask(self, command, ends_s)
            answer = ask(self, command, ends_s)
            written.extend([self.address] * ("set var" in command))
            return answer

        monkeypatch.setattr(StatsSocket, "ask", hang_when_written)
        holder.hold(DAEMON, DEADLINE_S)
        assert written == [first.socket]


@pytest.mark.proof
def test_a_read_only_socket_has_no_lease(tmp_path, caplog):
    """The controller continues without a lease, and its log names the cause and the consequences."""
    with HAProxyServer(tmp_path / "a", {"shop": {"s1": "127.0.0.1:8001"}}) as server:
        keeper = HAProxyLeaseKeeper([server.readers], "shop")
        keeper.hold(DAEMON, DEADLINE_S)
        keeper.hold(DAEMON, DEADLINE_S)
    (message,) = [record.getMessage() for record in caplog.records]
    assert f"{server.readers} has `level operator`; it needs `level admin`" in message
