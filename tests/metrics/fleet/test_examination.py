"""Verdicts on the scrapes of a service with routes."""

import math

import numpy as np
import pytest

from metrics.excuses import Excuse
from metrics.fleet.detector.interval import ROWS, Sum, Symptom
from metrics.fleet.scraped.examination import CACHE_WAIT_S, Examination
from metrics.fleet.scraped.scrapes import Scrapes, Standing

STEP_S, NODES = 15.0, tuple(f"s{number}" for number in range(6))
BOUNDS_S = np.array([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf])
ROUTES = ("/home", "/search", "/buy")
RATES, MEDIANS_S = np.array([40.0, 20.0, 1.0]), np.array([0.02, 0.06, 0.04])
ALL, SEARCH, BUY = np.ones(3), np.array([0.0, 1.0, 0.0]), np.array([0.0, 0.0, 1.0])


class Service:
    """Six servers that have been healthy for some scrapes; only the first one changes."""

    def __init__(self, kind, scrapes=12, usual_errors=0.001, **usual):
        self.examination = Examination(kind, NODES, np.zeros(len(NODES), np.intp), STEP_S)
        self._chance, self._usual_errors = np.random.default_rng(1), usual_errors
        assert not self.run(scrapes, **usual) or usual

    def run(self, scrapes, rates=RATES, share=0.0, times=1.0, peers_times=1.0, up_s=math.inf, since_s=math.inf):
        """The faults after some scrapes, in which this share of its requests fails, or takes so many times as long.

        The server was started, or has returned, so long before the first of them; it is out if that is negative.
        """
        for number in range(1, scrapes + 1):
            pairs, columns = [(node, route) for node in NODES for route in ROUTES], []
            for node in NODES:
                own = (rates, share * ALL, times) if node == NODES[0] else (RATES, 0.0 * ALL, 1.0)
                medians_s = MEDIANS_S * (1.0 if node == NODES[0] else peers_times)
                columns += [self._counts(*route, own[2]) for route in zip(*own[:2], medians_s, strict=True)]
            errors, took_s, upto = (np.array([values]) for values in zip(*columns, strict=True))
            sums = np.zeros((1, ROWS, len(pairs)))
            sums[:, Sum.REQUESTS], sums[:, Symptom.ERRORS] = upto[..., -1], errors
            own_s = np.full((2, len(NODES)), math.inf)
            own_s[:, 0] = np.array([min(since_s, up_s), up_s]) + number * STEP_S
            standing = Standing(own_s[0] > 0.0, *own_s, np.full(len(NODES), 180.0), np.zeros(len(NODES)))
            self.examination.follow(read := Scrapes(pairs, sums, upto, BOUNDS_S, took_s))
            self.examination.add(read, 0, standing)
        return {fault.server: fault for fault in self.examination.faults()}

    def _counts(self, rate, share, median_s, times):
        took_s = median_s * self._chance.lognormal(0.0, 0.5, self._chance.poisson(rate * STEP_S))
        is_hit = self._chance.random(len(took_s)) < share
        failed = is_hit | (self._chance.random(len(took_s)) < self._usual_errors * (median_s == MEDIANS_S[2]))
        took_s[is_hit] *= times
        return failed.sum(), took_s.sum(), (took_s[:, None] <= BOUNDS_S).sum(axis=0) * 1.0


@pytest.mark.parametrize(
    ("change", "route"),
    [
        pytest.param({"share": 0.06, "times": 30.0}, "", id="lost packets"),
        pytest.param({"share": 0.6 * BUY, "times": 50.0}, "/buy", id="a rare route"),
        pytest.param({"share": 0.7 * SEARCH, "times": 50.0}, "/search", id="a busy route"),
        pytest.param({"share": 1.0, "times": 3.0}, "", id="a slow server"),
    ],
)
def test_slowness_is_found_with_its_route(change, route):
    """A request that takes a second instead of 30 ms matters, even if it is one of twenty."""
    faults = Service(Symptom.SLOW).run(10, **change)
    assert [(server, fault.route, fault.excuse) for server, fault in faults.items()] == [(0, route, None)]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"share": 1.0, "times": 1.3}, id="a little slower"),
        pytest.param({"share": 0.01, "times": 30.0}, id="very few slow requests"),
        pytest.param({"rates": np.array([5.0, 80.0, 1.0])}, id="more of a slow route"),
        pytest.param({"peers_times": 0.1}, id="its peers fail at once"),
    ],
)
def test_slowness_that_is_no_fault(change):
    """None of these makes a server look bad in five minutes."""
    assert not Service(Symptom.SLOW).run(20, **change)


@pytest.mark.parametrize(("usual_errors", "rates"), [(0.001, RATES), (0.33, RATES * [1.0, 1.0, 3.0])])
def test_errors_on_a_rare_route_are_found(usual_errors, rates):
    """They count although they are 2 % of all requests, and also if that route often fails everywhere."""
    service = Service(Symptom.ERRORS, usual_errors=usual_errors, rates=rates)
    assert not service.run(4, rates=rates)
    (fault,) = service.run(12, share=BUY).values()
    assert (fault.server, fault.route, fault.excuse) == (0, "/buy", None)


def test_additional_broken_requests_of_a_client_are_no_fault():
    """The server answers as many good ones on that route as before."""
    assert not Service(Symptom.ERRORS).run(20, rates=RATES + BUY, share=0.5 * BUY)


@pytest.mark.parametrize("kind", [Symptom.ERRORS, Symptom.SLOW])
def test_one_bad_scrape_is_no_fault_and_a_fault_soon_ends(kind):
    """The bad requests of the last minutes do not count once the server answers well again."""
    service, fault = Service(kind), {"share": 0.3, "times": 30.0}
    assert not service.run(1, **fault)
    assert not service.run(4)
    assert [*service.run(8, **fault)] == [0]
    assert not service.run(2)


def test_a_server_that_was_always_slower_has_an_excuse_until_it_gets_worse():
    """Two minutes of history are enough."""
    service = Service(Symptom.SLOW, scrapes=8, share=1.0, times=4.0)
    assert service.run(8, share=1.0, times=4.0)[0].excuse is Excuse.ALWAYS_SLOWER
    assert service.run(8, share=1.0, times=20.0)[0].excuse is None


def test_a_server_that_may_have_a_cold_cache_gets_time():
    """Some of its routes take a few times as long, and others are as quick as ever."""
    service, cold = Service(Symptom.SLOW), {"share": 0.7 * SEARCH, "times": 5.0}
    assert service.run(round(CACHE_WAIT_S / STEP_S) - 2, **cold)[0].excuse is Excuse.COLD_CACHE
    assert service.run(4, **cold)[0].excuse is None


@pytest.mark.parametrize(("times", "excuse"), [(3.0, Excuse.COLD_CACHE), (10.0, None)])
def test_after_its_warm_up_a_new_server_may_only_be_a_little_slower(times, excuse):
    """During its warm-up it may be as slow as it likes."""
    service = Service(Symptom.SLOW)
    assert not service.run(11, share=1.0, times=times, up_s=0.0)
    assert service.run(8, share=1.0, times=times, up_s=180.0)[0].excuse is excuse


@pytest.mark.parametrize("times", [1.0, 10.0])
def test_after_a_drain_only_new_requests_convict(times):
    """The proof stays while the server is out, and the requests since its return confirm or end it."""
    service = Service(Symptom.SLOW)
    assert service.run(6, share=1.0, times=10.0)
    assert not service.run(6, rates=0.0 * RATES, since_s=-1000.0)
    assert service.examination.has_changed()[0]
    is_bad = bool(service.run(14, rates=0.1 * RATES, share=1.0, times=times, since_s=0.0))
    assert is_bad == service.examination.has_changed()[0] == (times > 1.0)
