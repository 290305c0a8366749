"""With a log, a service is slow only if the same requests have become slower."""

from typing import NamedTuple

import numpy as np
import pytest

from metrics.fleet.requests.table import UPGRADED, Requests
from metrics.fleet.usual.memory import Reading, ServerTimes, UsualMemory
from metrics.fleet.usual.request_mix import RoutedRequests

ROUTES = ("GET /", "GET /export/*", "GET /health")
STEP_S = 5.0
MANY = 0  # in place of a client


class Kind(NamedTuple):
    rate: float
    took_ms: float
    route: int = 0
    client: int = MANY
    status: int = 200


VISITORS = Kind(10.0, 30.0)
CRAWLER = Kind(6.0, 1000.0, route=1, client=7)


class LoggedShop:
    """One server, whose log and counters show the same requests."""

    def __init__(self):
        self.memory = UsualMemory()
        self.now_s = 1_767_744_000.0
        self.was_slow = False
        self.services = ["shop"]
        self._draw = np.random.default_rng(1)

    def run(self, length_s, *kinds):
        """Return what is usual at the end."""
        for _ in range(round(length_s / STEP_S)):
            self.now_s += STEP_S
            counts = [round(kind.rate * STEP_S) for kind in kinds]
            _, took_ms, route, client, status = np.repeat(kinds, counts, axis=0).T
            count = len(route)
            took_ms *= self._draw.lognormal(0.0, 0.4, count)
            client = np.where(client == MANY, self._draw.integers(100, 10_000, count), client).astype(int)
            server, status = np.zeros(count, int), status.astype(int)
            requests = Requests(np.full(count, self.now_s), server, route.astype(int), status, took_ms, client)
            servers = ServerTimes(np.array([took_ms.mean()]), np.array([count / STEP_S]), np.zeros(1))
            service_of = np.array([self.services.index("shop")])
            logged = RoutedRequests(requests, ROUTES.__getitem__)
            self.memory.add(Reading(self.now_s, STEP_S, STEP_S, self.services, service_of, servers, logged=logged))
            self.was_slow |= self.memory.figures["shop"].slowdown is not None
        return self.memory.figures["shop"]


@pytest.mark.parametrize(
    ("visitors", "crawler"),
    [
        pytest.param(VISITORS, CRAWLER, id="a route of its own"),
        pytest.param(VISITORS, CRAWLER._replace(route=0), id="the visitors' route"),
        pytest.param(VISITORS, CRAWLER._replace(client=MANY), id="many addresses"),
        pytest.param(VISITORS, CRAWLER._replace(rate=0.4, took_ms=3000.0), id="few requests"),
        pytest.param(VISITORS, CRAWLER._replace(took_ms=5000.0, status=UPGRADED), id="as long as a long poll"),
        pytest.param(VISITORS._replace(client=7), CRAWLER, id="behind a proxy"),
    ],
)
def test_a_crawler_makes_no_service_slow(visitors, crawler):
    """Its pages teach nothing either, and no second counts as slow because of them."""
    shop = LoggedShop()
    before_ms = shop.run(70, visitors).time_ms
    assert shop.run(900, visitors, crawler).allowed_ms > 0.8 * crawler.took_ms
    assert shop.run(120, visitors).time_ms == pytest.approx(before_ms, rel=0.2)
    assert not shop.was_slow


def test_visitors_who_wait_for_a_crawler_are_a_slowdown():
    """It has their response time, and names the crawler's route."""
    shop = LoggedShop()
    shop.run(300, VISITORS)
    usual = shop.run(60, VISITORS._replace(took_ms=300.0), CRAWLER)
    assert usual.slowdown.time_ms == pytest.approx(10 * usual.slowdown.before_ms, rel=0.25)
    assert (usual.more_requests.route, usual.more_requests.may_be_only_slow_ones) == ("GET /export/*", False)


def test_a_slow_release_during_a_crawl_is_found():
    """The services have changed their order meanwhile."""
    shop = LoggedShop()
    shop.run(300, VISITORS)
    shop.services = ["api", "shop"]
    assert shop.run(900, VISITORS, CRAWLER).slowdown is None
    assert shop.run(60, VISITORS._replace(took_ms=200.0), CRAWLER).slowdown


@pytest.mark.parametrize(
    "later",
    [
        pytest.param([Kind(30.0, 300.0)], id="more of the same requests"),
        pytest.param([Kind(8.0, 30.0), Kind(2.0, 2000.0, route=1)], id="one of the routes"),
        pytest.param([Kind(10.0, 300.0, route=2)], id="all routes have new names"),
    ],
)
def test_slower_requests_are_a_slowdown(later):
    """No other requests excuse them."""
    shop = LoggedShop()
    shop.run(300, Kind(8.0, 30.0), Kind(2.0, 30.0, route=1))
    assert shop.run(120, *later).slowdown


def test_requests_that_have_stayed_are_compared_with_their_own_past():
    """The night had nothing but a monitor, which stays quick."""
    shop = LoggedShop()
    monitor = Kind(1.0, 5.0, route=2)
    shop.run(300, monitor)
    assert shop.run(1800, monitor, Kind(10.0, 400.0)).slowdown is None
    assert shop.run(60, monitor, Kind(10.0, 2000.0)).slowdown
