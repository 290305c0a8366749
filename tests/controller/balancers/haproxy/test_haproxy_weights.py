"""Weights at a real HAProxy: a part of them during probation, and reductions, which outlast reloads and crashes."""

import itertools
import time
from contextlib import suppress

import pytest

from controller.balancers.haproxy import HAProxyKind
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.kind import BalancerRefusedError, HeldByOthersError, Mark
from controller.balancers.plan import PROBATION_S
from controller.balancers.weights import Reductions
from controller.cli import main
from metrics.errors import PlantRefusedError, PlantUnavailableError
from testbed.real.balancer_stages import write_config
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.haproxy_stage import CutRelay
from testbed.real.waiting import until

pytestmark = pytest.mark.proof

MARK = Mark("run/isolate-1", 1)
DEADLINE_S = 60.0  # generous, because the machine may be busy
NO_NODES = frozenset()
S1 = frozenset({"s1"})
SERVERS = {"s1": "127.0.0.1:8001 weight 100", "s2": "127.0.0.1:8002 weight 100", "light": "127.0.0.1:8003"}
TRIAL = 5  # the weight that gives s1 a tenth of its requests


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
    return HAProxy([balancer.socket for balancer in balancers], "shop")


def weight(balancer, name="s1"):
    return int(balancer.ask(f"get weight shop/{name}").split()[0])


def isolate_and_restore(actuator, name="s1"):
    """Isolate a server, and restore it as a controller does."""
    actuator.isolate(name, MARK, DEADLINE_S)
    if any(member.returns_by_weight for member in actuator.nodes(frozenset({name}), DEADLINE_S)):
        with suppress(PlantRefusedError):
            Reductions(actuator).restore_on_probation(name, 0.1, DEADLINE_S)
    actuator.restore(name, MARK, DEADLINE_S)


def tick(actuator, on_probation):
    """Do what a controller does in each interval, and return the servers on trial."""
    reductions = Reductions(actuator)
    actuator.complete(on_probation, DEADLINE_S)
    actuator.keep(NO_NODES, DEADLINE_S)
    actuator.nodes(NO_NODES, DEADLINE_S)
    reductions.keep(on_probation, DEADLINE_S)
    actuator.nodes(NO_NODES, DEADLINE_S)
    reductions.shown(DEADLINE_S)
    return reductions.on_probation().keys()


def test_server_on_probation_has_a_tenth_of_its_requests(balancer, shop):
    """A server on probation serves with a lower weight, and is not held."""
    isolate_and_restore(shop)
    for _ in range(2):
        assert tick(shop, S1) == S1
        assert weights(balancer) == [TRIAL, 100, 1]
    assert all(member.admitted and not member.held for member in shop.nodes(NO_NODES, DEADLINE_S))
    assert not tick(shop, NO_NODES)
    assert weight(balancer) == 100


def test_server_isolated_on_probation_gets_its_full_weight_back(balancer, shop):
    """A server isolated during probation returns with its full weight, also after a reload."""
    isolate_and_restore(shop)
    shop.isolate("s1", MARK, DEADLINE_S)
    Reductions(shop).end("s1", DEADLINE_S)
    balancer.reload()
    assert not tick(shop, S1)
    shop.restore("s1", MARK, DEADLINE_S)
    assert weight(balancer) == 100
    isolate_and_restore(shop)
    assert weight(balancer) == TRIAL


def test_server_in_maintenance_gets_no_trial(balancer, shop):
    """An operator has taken it over since the latest reading, so no weight changes."""
    shop.isolate("s1", MARK, DEADLINE_S)
    balancer.ask("set server shop/s1 state maint")
    with pytest.raises(HeldByOthersError):
        Reductions(shop).restore_on_probation("s1", 0.1, DEADLINE_S)
    shop.complete(NO_NODES, DEADLINE_S)
    assert weights(balancer) == [100, 100, 1]


@pytest.mark.parametrize("algorithm", ["source", "first"])
def test_backend_that_ignores_weights(tmp_path, algorithm):
    """HAProxy refuses weights for most static algorithms, and ignores them for others; `iace doctor` has the remedy."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}) as server:
        config = server.config.read_text().replace("backend shop\n", f"backend shop\n  balance {algorithm}\n")
        server.config.write_text(config)
        server.reload()
        shop = controller(server)
        for name in ("s1", "light"):
            isolate_and_restore(shop, name)
        assert not tick(shop, frozenset({"s1", "light"}))
        assert weights(server) == [100, 100, 1]
        settings = HAProxyKind(sockets=(server.socket,), backend="shop")
        advice = settings.check_access(DEADLINE_S)
        assert ("ignore changed weights" in advice) == (algorithm == "first")  # `source` may be dynamic
        assert ("light would get all of their requests immediately" in advice) == (algorithm == "source")
        assert "immediately" not in settings.model_copy(update={"readmit_share": 1.0}).check_access(DEADLINE_S)


@pytest.mark.parametrize("manual", [10, 50, 200])
def test_manual_weight_is_kept(balancer, shop, manual):
    """A weight from before the isolation returns after the trial, and every controller keeps one set during it."""
    balancer.ask(f"set server shop/s1 weight {manual}")
    isolate_and_restore(shop)
    assert weight(balancer) / weight(balancer, "s2") < 0.1 * manual / 100
    tick(shop, NO_NODES)
    isolate_and_restore(shop, "s2")
    balancer.ask(f"set server shop/s2 weight {manual + 1}")
    for actuator, on_probation in itertools.product((shop, controller(balancer)), (frozenset({"s2"}), NO_NODES)):
        tick(actuator, on_probation)
        assert weights(balancer) == [manual, manual + 1, 1]


@pytest.mark.parametrize("ends_probation", [False, True])
def test_next_controller_completes_an_interrupted_return(balancer, tmp_path, ends_probation):
    """After a return or its end is interrupted at any request, the next controller restores the full weight."""
    for requests in itertools.count():
        first = controller(balancer)
        first.isolate("s1", MARK, DEADLINE_S)
        if ends_probation:
            Reductions(first).restore_on_probation("s1", 0.1, DEADLINE_S)
        with CutRelay(tmp_path / f"c{requests}", balancer.socket, left := [requests]) as relay:
            interrupted = HAProxy([relay.path], "shop")
            with suppress(PlantUnavailableError):
                if ends_probation:
                    interrupted.complete(NO_NODES, DEADLINE_S)
                    Reductions(interrupted).keep(NO_NODES, DEADLINE_S)
                else:
                    Reductions(interrupted).restore_on_probation("s1", 0.1, DEADLINE_S)
        successor = controller(balancer)
        if any(member.returns_by_weight for member in successor.nodes(S1, DEADLINE_S)):
            Reductions(successor).restore_on_probation("s1", 0.1, DEADLINE_S)
        tick(successor, S1)
        assert weight(balancer) in ((TRIAL, 100) if ends_probation else (TRIAL,)), f"after {requests} answers"
        tick(successor, NO_NODES)
        assert weight(balancer) == 100, f"after {requests} answers"
        if left[0] >= 0:
            break
    assert requests > 1, "nothing was cut"


@pytest.mark.parametrize("keep_state", [False, True])
@pytest.mark.parametrize("survives", [False, True])
def test_reload_during_probation(tmp_path, keep_state, survives):
    """After a reload, the same or the next controller continues the trial, and then restores the default weights."""
    servers = {name: line.split()[0] for name, line in SERVERS.items()}
    with HAProxyServer(tmp_path / "a", {"shop": servers}, keep_state=keep_state) as server:
        shop = controller(server)
        shop.keep_notes_in(tmp_path)
        isolate_and_restore(shop)
        server.reload()
        if not survives:
            shop = controller(server)
            shop.keep_notes_in(tmp_path)
        tick(shop, S1)
        assert weights(server) == [1, 15, 15]
        tick(shop, NO_NODES)
        assert weights(server) == [1, 1, 1]
        server.config.write_text(server.config.read_text().replace(":8002", ":8002 weight 15"))
        server.reload()
        tick(shop, NO_NODES)
        assert weights(server) == [1, 15, 1], "a configured weight is not IACE's, although IACE had set the same"


def test_trial_of_an_earlier_release_is_continued_and_ended(tmp_path):
    """Its variable is read, and other weights stay."""
    with HAProxyServer(tmp_path / "a", {"shop": SERVERS}, keep_state=True) as server:
        for name, value in (("s1", 10), ("s2", 90)):
            note = f"set var proc.iace_weight.shop.{name} str(10/{time.time() + 900:.0f})"
            server.ask(f"experimental-mode on; {note}; set server shop/{name} weight {value}")
        shop = controller(server)
        assert tick(shop, frozenset({"s1", "s2"})) == S1
        assert "value=<>" in server.ask("get var proc.iace_weight.shop.s1")
        tick(shop, NO_NODES)
        assert weights(server) == [100, 90, 1]


@pytest.fixture
def second(tmp_path):
    """A second HAProxy in front of the same servers."""
    with HAProxyServer(tmp_path / "b", {"shop": SERVERS}) as server:
        yield server


def test_balancer_adjusts_weights_after_an_outage(balancer, second, monkeypatch):
    """A balancer that did not answer readmits the server and sets its weights later."""
    both = controller(balancer, second)
    both.isolate("s1", MARK, DEADLINE_S)
    tick(both, NO_NODES)
    with second.paused(monkeypatch):
        Reductions(both).restore_on_probation("s1", 0.1, DEADLINE_S)
        tick(both, S1)
        assert weight(balancer) == TRIAL
    # After an outage, a balancer has little time to answer until it has done so.
    until(lambda: tick(both, S1) and weight(second) == TRIAL)
    assert weight(balancer) == TRIAL
    with second.paused(monkeypatch):
        tick(both, NO_NODES)
        assert weight(balancer) == 100
    until(lambda: not tick(both, NO_NODES) and weight(second) == 100)


def test_manual_weight_at_one_balancer_ends_the_trial_at_both(balancer, second):
    """Neither the other balancer's trial nor its next step lowers the operator's weight."""
    both = controller(balancer, second)
    isolate_and_restore(both)
    second.ask("set server shop/s1 weight 50")
    reductions = Reductions(both)
    for _ in range(2):
        both.nodes(NO_NODES, DEADLINE_S)
        reductions.keep(S1, DEADLINE_S)
        reductions.put_on_probation("s1", 0.5, DEADLINE_S)
        assert (weight(balancer), weight(second)) == (100, 50)


def test_release_restores_the_full_weight(balancer, tmp_path, monkeypatch, capsys):
    """`iace release` restores a server's full weight once its controller no longer renews the probation."""
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path, kind="haproxy", backend="shop", sockets=[balancer.socket])
    shop = controller(balancer)
    isolate_and_restore(shop)
    assert main(["release"]) == 0
    assert weight(balancer) == TRIAL
    assert "nothing to release" in capsys.readouterr().out

    overdue_s = time.time() - 400 - PROBATION_S
    with monkeypatch.context() as earlier:
        earlier.setattr(time, "time", lambda: overdue_s)
        isolate_and_restore(shop, "s2")
    assert main(["release", "--dry-run"]) == 0
    assert weight(balancer, "s2") < weight(balancer, "light")
    shop.isolate("light", Mark("run/isolate-2", 1, time.time() - 400), DEADLINE_S)
    assert main(["release"]) == 0
    assert weights(balancer) == [TRIAL, 100, 1]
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
        tick(shop, S1)
        assert Reductions(shop).marks(DEADLINE_S)["s1"].until_s > now_s + PROBATION_S / 3
        now_s += PROBATION_S / 3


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
    """Both keep their shares, and end with their configured weights, also if the others were multiplied meanwhile."""
    isolate_and_restore(shop, "s2")
    Reductions(shop).reduce("s1", 0.01, MARK, DEADLINE_S)
    assert tick(shop, frozenset({"s1", "s2"})) == {"s2"}
    reduced, on_trial, light = weights(balancer)
    assert reduced < on_trial < 0.1 * light
    Reductions(shop).end("s1", DEADLINE_S)
    tick(shop, NO_NODES)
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
        for refused in (set(), S1):  # the first refusal is retried
            with pytest.raises(BalancerRefusedError, match="static"):
                reductions.reduce("s1", 0.1, MARK, DEADLINE_S)
            assert (reductions.refused(), reductions.marks(DEADLINE_S), weights(server)) == (refused, {}, [100, 100, 1])
