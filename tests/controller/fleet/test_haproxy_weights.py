"""Weights at a real HAProxy: a part of them during probation, and reductions, which outlast reloads and crashes."""

import itertools
import time
from contextlib import suppress

import pytest
from balancer_stages import write_config
from haproxy_server import HAProxyServer
from haproxy_stage import CutRelay
from waiting import until

from controller.cli import main
from controller.fleet.balancers.haproxy import HAProxyKind
from controller.fleet.balancers.haproxy.drain import HAProxy
from controller.fleet.balancers.haproxy.probations import RENEWED_FOR_S
from controller.fleet.balancers.kind import BalancerRefusedError, Mark
from controller.fleet.balancers.weights import Reductions
from metrics.errors import PlantUnavailableError

pytestmark = pytest.mark.proof

MARK = Mark("run/isolate-1", 1)
DEADLINE_S = 60.0  # generous, because the machine may be busy
NO_NODES = frozenset()
S1 = frozenset({"s1"})
SERVERS = {"s1": "127.0.0.1:8001 weight 100", "s2": "127.0.0.1:8002 weight 100", "light": "127.0.0.1:8003"}


@pytest.fixture
def balancer(tmp_path):
    """An HAProxy with two servers of weight 100 and one of weight 1, none of which gets requests."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}) as server:
        yield server


@pytest.fixture
def shop(balancer):
    return controller(balancer)


def controller(*balancers):
    """A newly started actuator."""
    return HAProxy([balancer.socket for balancer in balancers], "shop", 0.1)


def weight(balancer, name="s1"):
    return int(balancer.ask(f"get weight shop/{name}").split()[0])


def isolate_and_restore(actuator, name="s1"):
    """Isolate a server and restore it."""
    actuator.isolate(name, MARK, DEADLINE_S)
    actuator.restore(name, MARK, DEADLINE_S)


def servers_on_partial_weight(actuator):
    return {member.name for member in actuator.nodes(NO_NODES, DEADLINE_S) if member.partly}


def test_server_on_probation_has_a_tenth_of_its_weight(balancer, shop):
    """A server on probation serves with a tenth of its weight, and is not held."""
    isolate_and_restore(shop)
    for _ in range(2):
        shop.complete(S1, DEADLINE_S)
        assert (weight(balancer), weight(balancer, "s2")) == (10, 100)
        assert servers_on_partial_weight(shop) == {"s1"}
    assert all(member.admitted and not member.held for member in shop.nodes(NO_NODES, DEADLINE_S))
    shop.complete(NO_NODES, DEADLINE_S)
    assert weight(balancer) == 100
    assert servers_on_partial_weight(shop) == set()


def test_server_isolated_on_probation_gets_its_full_weight_back(balancer, shop):
    """A server isolated during probation has its full weight, in case an operator readmits it."""
    isolate_and_restore(shop)
    shop.complete(S1, DEADLINE_S)
    shop.isolate("s1", MARK, DEADLINE_S)
    shop.complete(NO_NODES, DEADLINE_S)
    assert weight(balancer) == 100
    shop.restore("s1", MARK, DEADLINE_S)
    assert weight(balancer) == 10


def test_server_with_a_weight_of_one_has_no_probation(balancer, shop):
    """A weight of 1 cannot be reduced, so the server returns with it, and `iace doctor` names the remedy."""
    isolate_and_restore(shop, "light")
    assert weight(balancer, "light") == 1
    settings = HAProxyKind(sockets=(balancer.socket,), backend="shop")
    advice = "light would get all of their requests immediately after a readmission, because a weight of 1 cannot"
    assert advice in settings.check_access(DEADLINE_S)
    assert "immediately" not in settings.model_copy(update={"readmit_share": 1.0}).check_access(DEADLINE_S)


@pytest.mark.parametrize("algorithm", ["source", "first"])
def test_backend_that_ignores_weights(tmp_path, algorithm):
    """HAProxy refuses weights for most static algorithms, and ignores them for others."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}) as server:
        config = server.config.read_text().replace("backend shop\n", f"backend shop\n  balance {algorithm}\n")
        server.config.write_text(config)
        server.reload()
        shop = controller(server)
        isolate_and_restore(shop)
        shop.complete(S1, DEADLINE_S)
        assert weight(server) == 100
        assert servers_on_partial_weight(shop) == set()
        advice = HAProxyKind(sockets=(server.socket,), backend="shop").check_access(DEADLINE_S)
        assert ("ignore changed weights" in advice) == (algorithm == "first")  # `source` may be dynamic


@pytest.mark.parametrize("manual", [10, 50, 200])
def test_manual_weight_is_kept(balancer, shop, manual):
    """Every controller keeps a weight that an operator set before the isolation or during probation."""
    balancer.ask(f"set server shop/s1 weight {manual}")
    isolate_and_restore(shop)
    isolate_and_restore(shop, "s2")
    balancer.ask(f"set server shop/s2 weight {manual + 1}")
    both = frozenset({"s1", "s2"})
    for actuator, on_probation in itertools.product((shop, controller(balancer)), (both, NO_NODES)):
        actuator.complete(on_probation, DEADLINE_S)
        assert (weight(balancer), weight(balancer, "s2")) == (manual, manual + 1)


@pytest.mark.parametrize("ends_probation", [False, True])
def test_next_controller_completes_an_interrupted_return(balancer, tmp_path, ends_probation):
    """After a return or its end is interrupted at any request, the next controller restores the full weight."""
    for requests in itertools.count():
        first = controller(balancer)
        first.isolate("s1", MARK, DEADLINE_S)
        if ends_probation:
            first.restore("s1", MARK, DEADLINE_S)
        with CutRelay(tmp_path / f"c{requests}", balancer.socket, left := [requests]) as relay:
            interrupted = HAProxy([relay.path], "shop", 0.1)
            with suppress(PlantUnavailableError):
                if ends_probation:
                    interrupted.complete(NO_NODES, DEADLINE_S)
                else:
                    interrupted.restore("s1", MARK, DEADLINE_S)
        successor = controller(balancer)
        successor.restore("s1", MARK, DEADLINE_S)
        successor.complete(S1, DEADLINE_S)
        assert weight(balancer) in ((10, 100) if ends_probation else (10,)), f"after {requests} answers"
        successor.complete(NO_NODES, DEADLINE_S)
        assert weight(balancer) == 100, f"after {requests} answers"
        if left[0] >= 0:
            break
    assert requests > 1, "nothing was cut"


@pytest.mark.parametrize("keep_state", [False, True])
@pytest.mark.parametrize("survives", [False, True])
def test_reload_during_probation(tmp_path, keep_state, survives):
    """After a reload during probation, the same or the next controller still restores the full weight."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}, keep_state=keep_state) as server:
        shop = controller(server)
        isolate_and_restore(shop)
        shop.complete(S1, DEADLINE_S)
        server.reload()
        if not survives:
            shop = controller(server)
        shop.complete(S1, DEADLINE_S)
        assert weight(server) == (10 if keep_state or survives else 100)
        shop.complete(NO_NODES, DEADLINE_S)
        assert weight(server) == 100


@pytest.fixture
def second(tmp_path):
    """A second HAProxy in front of the same servers."""
    with HAProxyServer(tmp_path / "b", {"shop": SERVERS}) as server:
        yield server


def test_balancer_adjusts_weights_after_an_outage(balancer, second, monkeypatch):
    """A balancer that did not answer readmits the server and sets its weights later."""
    both = controller(balancer, second)
    both.isolate("s1", MARK, DEADLINE_S)
    both.complete(NO_NODES, DEADLINE_S)
    with second.paused(monkeypatch):
        both.restore("s1", MARK, DEADLINE_S)
        both.complete(S1, DEADLINE_S)
        assert weight(balancer) == 10
    # After an outage, a balancer has little time to answer until it has done so.
    until(lambda: both.keep(NO_NODES, DEADLINE_S) or both.complete(S1, DEADLINE_S) or weight(second) == 10)
    assert weight(balancer) == 10
    with second.paused(monkeypatch):
        both.complete(NO_NODES, DEADLINE_S)
        assert weight(balancer) == 100
    until(lambda: both.complete(NO_NODES, DEADLINE_S) or weight(second) == 100)


def test_release_restores_the_full_weight(balancer, tmp_path, monkeypatch, capsys):
    """`iace release` restores a server's full weight once its controller no longer renews the probation."""
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path, kind="haproxy", backend="shop", sockets=[balancer.socket])
    shop = controller(balancer)
    isolate_and_restore(shop)
    assert main(["release"]) == 0
    assert weight(balancer) == 10

    overdue_s = time.time() - 400 - RENEWED_FOR_S
    with monkeypatch.context() as earlier:
        earlier.setattr(time, "time", lambda: overdue_s)
        isolate_and_restore(shop, "s2")
    assert main(["release", "--dry-run"]) == 0
    assert weight(balancer, "s2") == 10
    shop.isolate("light", Mark("run/isolate-2", 1, time.time() - 400), DEADLINE_S)
    assert main(["release"]) == 0
    assert (weight(balancer), weight(balancer, "s2")) == (10, 100)
    output = capsys.readouterr().out
    assert "s2 would get its full share of requests again" in output
    assert "s2 gets its full share of requests again" in output
    assert "light is readmitted" in output

    shop.isolate("s2", Mark("run/isolate-3", 1, time.time() - 400), DEADLINE_S)
    assert main(["release"]) == 0  # no controller is running that could end a probation
    assert weight(balancer, "s2") == 100


def test_running_controller_renews_the_probation(shop, monkeypatch):
    """A running controller renews the time limit of a probation before it expires."""
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s)
    isolate_and_restore(shop)
    for _ in range(5):
        shop.complete(S1, DEADLINE_S)
        assert shop.partly_in(DEADLINE_S)["s1"] > now_s + RENEWED_FOR_S / 3
        now_s += RENEWED_FOR_S / 3


def reducing(directory, *balancers):
    """The reductions of a newly started controller with this data directory."""
    actuator = controller(*balancers)
    actuator.keep_notes_in(directory)
    actuator.nodes(NO_NODES, DEADLINE_S)
    return Reductions(actuator)


def weights(balancer):
    return [weight(balancer, name) for name in SERVERS]


@pytest.mark.parametrize("keep_state", [False, True])
def test_reduction_outlasts_a_reload_without_a_controller(tmp_path, keep_state):
    """The next controller continues the reduction, and restores the weights that HAProxy would have without it."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}, keep_state=keep_state) as server:
        server.ask("set server shop/s1 weight 3; set server shop/s2 weight 2")
        reducing(tmp_path, server).reduce("s1", 0.1, MARK, DEADLINE_S)
        server.reload()
        reductions = reducing(tmp_path, server)
        reductions.keep(S1, DEADLINE_S)
        assert weights(server) == ([1, 14, 7] if keep_state else [5, 100, 1])
        assert reducing(tmp_path, server).shown(DEADLINE_S) == (S1, NO_NODES)
        reductions.end("s1", DEADLINE_S)
        assert weights(server) == ([3, 2, 1] if keep_state else [100, 100, 1])


@pytest.mark.parametrize("is_manual", [False, True])
def test_old_state_file_does_not_bring_a_reduction_back(tmp_path, is_manual):
    """A weight of an ended reduction is restored after a reload, unless an operator has set the same one since."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}, keep_state=True) as server:
        reducing(tmp_path, server).reduce("s1", 0.1, MARK, DEADLINE_S)
        old_state = server.ask("show servers state")
        reducing(tmp_path, server).end("s1", DEADLINE_S)
        if is_manual:
            server.ask("set server shop/s1 weight 5")
        reducing(tmp_path, server).keep(NO_NODES, DEADLINE_S)
        server.reload(old_state)
        reducing(tmp_path, server).keep(NO_NODES, DEADLINE_S)
        assert weight(server) == (5 if is_manual else 100)


def test_next_controller_cleans_up_an_interrupted_reduction(balancer, tmp_path):
    """Wherever a reduction or its end is interrupted, all weights are as before once no journal has it."""
    for requests in itertools.count():
        with CutRelay(tmp_path / f"c{requests}", balancer.socket, left := [requests]) as relay:
            interrupted = Reductions(HAProxy([relay.path], "shop"))
            with suppress(PlantUnavailableError):
                interrupted.reduce("s1", 0.01, MARK, DEADLINE_S)
                interrupted.end("s1", DEADLINE_S)
        reducing(tmp_path / f"d{requests}", balancer).keep(NO_NODES, DEADLINE_S)
        assert weights(balancer) == [100, 100, 1], f"after {requests} answers"
        if left[0] >= 0:
            break


def test_reduction_during_the_probation_of_a_peer(balancer, shop):
    """A peer on probation ends with its configured weight, also if a reduction has multiplied it meanwhile."""
    isolate_and_restore(shop, "s2")
    Reductions(shop).reduce("s1", 0.01, MARK, DEADLINE_S)
    shop.complete(frozenset({"s2"}), DEADLINE_S)
    assert weights(balancer) == [1, 200, 2]
    Reductions(shop).end("s1", DEADLINE_S)
    shop.complete(NO_NODES, DEADLINE_S)
    assert weights(balancer) == [100, 100, 1]


def test_balancer_that_was_away_gets_the_reduction(balancer, second, monkeypatch):
    """It follows once it answers again."""
    both = controller(balancer, second)
    both.nodes(NO_NODES, DEADLINE_S)
    with second.paused(monkeypatch):
        Reductions(both).reduce("s1", 0.1, MARK, DEADLINE_S)
    until(lambda: both.nodes(S1, DEADLINE_S) and (Reductions(both).keep(S1, DEADLINE_S) or weight(second) == 5))


def test_refused_weight_leaves_nothing_behind(tmp_path):
    """HAProxy refuses weights for `balance source`, and the server then counts as having none."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}) as server:
        server.config.write_text(
            server.config.read_text().replace("\nbackend shop\n", "\nbackend shop\n  balance source\n")
        )
        server.reload()
        reductions = reducing(tmp_path, server)
        with pytest.raises(BalancerRefusedError, match="static"):
            reductions.reduce("s1", 0.1, MARK, DEADLINE_S)
        assert (reductions.refused(), reductions.marks(DEADLINE_S), weights(server)) == (S1, {}, [100, 100, 1])
