"""A server is judged against the peers that run beside it, whichever source shows its requests."""

import math
from dataclasses import replace

import numpy as np
import pytest
from request_traffic import changed, each_second, faults_in, healthy, hit

from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.detector.interval import ROWS, Sum, Symptom
from metrics.fleet.scraped.examination import Examination
from metrics.fleet.scraped.scrapes import Scrapes, Standing
from metrics.observation import Activity, Count

SWITCH_S = 100.0
LENGTH_S = 200.0
SCRAPE_S = 10.0
BOUNDS_S = np.array([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf])


def released(servers, *, step_s=0.0):
    """Requests whose servers are replaced from `SWITCH_S` on, one in each step. Returns which are the new ones' too."""
    requests = healthy(servers=servers, length_s=LENGTH_S, routes=2)
    is_new = requests.at_s >= SWITCH_S + step_s * requests.server
    return replace(requests, server=requests.server + servers * is_new), is_new


def per_interval(requests, seconds):
    """Yield the end of each interval, and the requests of each server in it."""
    for end_s in np.arange(seconds, LENGTH_S + 1.0, seconds):
        part = requests[slice(*requests.at_s.searchsorted([end_s - seconds, end_s]))]
        yield end_s, [part[part.server == server] for server in range(requests.server.max() + 1)]


def by_log(requests):
    model, _ = each_second(requests, until_s=LENGTH_S)
    return {fault.server for fault in model.faults()}


def by_counters(requests):
    evidence = ActivityEvidence(took_error_ms=0.0)
    names = tuple(map(str, range(requests.server.max() + 1)))
    for end_s, servers in per_interval(requests, 1.0):
        counts = np.zeros((len(Count), len(names)), np.float32)
        counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = [len(server) for server in servers]
        counts[Count.ERRORS] = [np.sum(server.status == 500) for server in servers]
        counts[Count.TOOK_MS] = [server.took_ms.sum() for server in servers]
        evidence.add(Activity(end_s, 1.0, names, counts), np.zeros(len(names), np.int32))
    return {int(difference.node) for difference in evidence.differences()}


def by_scrapes(requests):
    names = tuple(map(str, range(requests.server.max() + 1)))
    kind = Symptom.ERRORS if (requests.status == 500).any() else Symptom.SLOW
    examination = Examination(kind, names, np.zeros(len(names), np.intp), SCRAPE_S)
    always, never = np.full(len(names), math.inf), np.zeros(len(names))
    for _, servers in per_interval(requests, SCRAPE_S):
        upto = np.array([[(server.took_ms[:, None] <= 1000.0 * BOUNDS_S).sum(axis=0) for server in servers]], float)
        took_s = np.array([[server.took_ms.sum() / 1000.0 for server in servers]])
        sums = np.zeros((1, ROWS, len(names)))
        sums[0, Sum.REQUESTS] = upto[0, :, -1]
        sums[0, Symptom.ERRORS] = [np.sum(server.status == 500) for server in servers]
        scrapes = Scrapes([(name, "") for name in names], sums, upto, BOUNDS_S, took_s)
        examination.follow(scrapes)
        examination.add(scrapes, 0, Standing(always > 0.0, always, always, never, never))
    return set(examination.detector.is_showing().nonzero()[1].tolist())


each_source = pytest.mark.parametrize("blamed_by", [by_log, by_counters, by_scrapes])


@each_source
@pytest.mark.parametrize(("servers", "step_s"), [(1, 0.0), (4, 0.0), (3, 15.0)])
def test_a_slow_release_blames_no_server_once_the_old_ones_are_gone(blamed_by, servers, step_s):
    """That holds for a blue/green switch, and for a rolling release."""
    requests, is_new = released(servers, step_s=step_s)
    assert not {server for server in blamed_by(changed(requests, is_new, times=10.0)) if server >= servers}


@each_source
def test_a_server_is_not_slower_than_a_peer_that_has_left(blamed_by):
    """The only one that remains has no peer."""
    requests = healthy(servers=2, length_s=LENGTH_S)
    requests = replace(requests, server=requests.server * (requests.at_s < SWITCH_S))
    assert not blamed_by(changed(requests, hit(requests, from_s=SWITCH_S + 20.0), times=10.0))


@each_source
@pytest.mark.parametrize("fault", [{"times": 6.0}, {"status": 500}], ids=["slow", "errors"])
def test_departed_servers_do_not_hide_a_bad_new_one(blamed_by, fault):
    """One new server is as bad as all the old ones were."""
    requests, is_new = released(4)
    is_bad = (~is_new | (requests.server == 4) & (requests.at_s > SWITCH_S + 30.0)) & hit(
        requests, share=0.2 if "status" in fault else 1.0, server=range(8), from_s=0.0
    )
    assert blamed_by(changed(requests, is_bad, **fault)) == {4}


@pytest.mark.parametrize("servers", [1, 4])
def test_a_backtest_has_no_fault_for_a_slow_switch(servers):
    """That also holds for the first seconds, in which the old servers are not known to have left."""
    requests, is_new = released(servers)
    assert not faults_in(changed(requests, is_new, times=10.0))
