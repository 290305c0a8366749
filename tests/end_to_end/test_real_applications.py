"""One `iace govern` governs three shops under gunicorn behind a real HAProxy, by its counters alone.

The three cases run at the same time, for about two minutes. Each has four replicas of its own.
"""

import sqlite3
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing

import pytest
from governed_fleet import READY_S

from testbed.real.fleet_governor import iace_govern
from testbed.real.gunicorn_service import WORKERS, Replica, Service
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.real_servers import need
from testbed.real.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]

SERVERS = ("web1", "web2", "web3", "web4")
RATE = 14.0  # requests a second of each shop
BUSY = 0.85  # share of the time for which the workers of the overloaded shop are busy
LEARNED_S = 65.0  # after which IACE knows the usual response times
CONFIG = '[plant]\nkind = "fleet"\n[fleet.actuator]\nkind = "haproxy"\nsockets = ["{socket}"]\nbackends = "all"\n'
# No server returns because its time is up. The deadlines are for a busy machine.
SETTINGS = {"isolation.backoff_base_s": 600, "plant.deadline_s": 10, "plant.connect_s": 30}


def overload(shop):
    """After a quiet time, half of the users ask for reports; returns the longest time that an item took then."""
    mean_s = 2 * BUSY * WORKERS * len(SERVERS) / RATE
    time.sleep(LEARNED_S)
    quiet = len(shop.answers)
    shop.path = lambda draw: draw.choice(["/item", f"/report?seconds={min(draw.expovariate(1 / mean_s), 8):.2f}"])
    time.sleep(55.0)
    shop.path = lambda _: "/item"
    return max(answer.took_s for answer in shop.answers[quiet:] if answer.path == "/item")


def hang(shop):
    """Lock the database of web2, and restart it later; returns whether it stayed drained until then."""
    replica = shop.replicas["web2"]
    time.sleep(25.0)
    with closing(sqlite3.connect(replica.database, isolation_level=None)) as database:
        database.execute("begin exclusive")
        until(lambda: shop.is_drained("web2"))
        until(lambda: shop.check("web2") == "L7TOUT")  # the check waits behind the requests from before the drain
        until(lambda: shop.check("web2") == "L7OK")
        time.sleep(8.0)
        stayed_drained = shop.is_drained("web2")
    replica.stop()
    until(lambda: shop.check("web2") == "L4CON")
    time.sleep(5.0)
    replica.start()
    until(lambda: not shop.is_drained("web2"))
    return stayed_drained


def rolling_restart(shop):
    """Stop and start each replica in turn, without telling HAProxy or IACE."""
    time.sleep(25.0)
    for server, replica in shop.replicas.items():
        replica.stop()
        until(lambda server=server: shop.check(server) == "L4CON")
        time.sleep(3.0)
        replica.start()
        until(lambda server=server: shop.check(server) == "L7OK")
        time.sleep(6.0)
    time.sleep(10.0)


# Checks wait in the same queue as requests. Those of the first two shops never let HAProxy take a server out.
CHECKS = {
    overload: "check inter 5s fall 1000",
    hang: "check inter 500 fall 1000",
    rolling_restart: "check inter 1s fall 3 rise 2",
}


@pytest.fixture(scope="module")
def outcome(tmp_path_factory):
    """Call it with a case, for its shop and its result once it has ended."""
    need("haproxy")
    directory = tmp_path_factory.mktemp("shops")
    with ExitStack() as stack:
        replicas = {
            case: {name: stack.enter_context(Replica(directory / case.__name__ / name)) for name in SERVERS}
            for case in CHECKS
        }
        backends = {
            case.__name__: {name: f"{replica.address} weight 100 {CHECKS[case]}" for name, replica in own.items()}
            for case, own in replicas.items()
        }
        haproxy = HAProxyServer(directory / "a", backends)
        config = haproxy.config.read_text().replace("\nbackend hang\n", "\nbackend hang\n  timeout check 1s\n")
        haproxy.config.write_text(config)
        stack.enter_context(haproxy)
        shops = {case: stack.enter_context(Service(haproxy, case.__name__, replicas[case], RATE)) for case in CHECKS}
        (directory / "iace.toml").write_text(CONFIG.format(socket=haproxy.socket))
        iace = iace_govern(directory / "iace.toml", 900, SETTINGS)
        stack.callback(iace.stop)
        iace.start(READY_S)
        pool = stack.enter_context(ThreadPoolExecutor(len(shops)))
        results = {case: pool.submit(case, shop) for case, shop in shops.items()}

        def ended(case):
            wait([results[case]])
            sys.stdout.write(iace.output())  # pytest shows it if the test fails
            iace.check()
            return shops[case], results[case].result()

        yield ended


def test_no_server_of_an_overloaded_service_is_drained(outcome):
    """All replicas are healthy, and requests queue at each of them in turn."""
    shop, longest_s = outcome(overload)
    assert longest_s > 1.0
    assert shop.drained == set()


def test_a_hang_is_not_taken_for_a_restart(outcome):
    """The health check of the drained replica times out and passes again; it returns only after a real restart."""
    shop, stayed_drained = outcome(hang)
    assert stayed_drained
    assert shop.drained == {"web2"}


def test_no_server_is_drained_in_a_rolling_restart(outcome):
    """Each replica refuses connections for some seconds, and HAProxy takes it out and back in."""
    shop, _ = outcome(rolling_restart)
    assert shop.drained == set()
    assert {answer.status for answer in shop.answers[-20:]} == {200}
