"""Seeded requests of services with and without faults, for the tests of the model and of backtests on logs."""

import heapq
from dataclasses import replace

import numpy as np

from controller.backtest.logs.pacing import PacedModel
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Requests

ONSET_S = 100.0


def healthy(seed=1, *, servers=6, rate=8.0, length_s=400.0, median_ms=20.0, spread=0.4, routes=5):
    """Requests that arrive at random, `rate` a second for each server, from 250 clients."""
    dice = np.random.default_rng(seed)
    count = int(servers * rate * length_s)
    return Requests(
        np.sort(dice.uniform(0.0, length_s, count)),
        dice.integers(servers, size=count),
        dice.integers(routes, size=count),
        np.full(count, 200),
        median_ms * dice.lognormal(0.0, spread, count),
        dice.integers(1, 251, count),
        resolution_ms=median_ms / 20,
    )


def hit(requests, *, share=1.0, server=0, from_s=ONSET_S, until_s=np.inf):
    """Which requests a fault hits; `server` may be a list."""
    is_drawn = np.random.default_rng(0).random(len(requests)) < share
    return is_drawn & np.isin(requests.server, server) & (requests.at_s >= from_s) & (requests.at_s < until_s)


def changed(requests, where, *, times=1.0, plus_ms=0.0, **columns):
    """The requests with other durations or values; a slower request ends later."""
    took_ms = np.where(where, requests.took_ms * times + plus_ms, requests.took_ms)
    values = {name: np.where(where, value, getattr(requests, name)) for name, value in columns.items()}
    result = replace(requests, at_s=requests.at_s + (took_ms - requests.took_ms) / 1000, took_ms=took_ms, **values)
    return result[result.in_order()]


def queued(seed, *, busy, workers=1, servers=4, length_s=600.0, work_ms=50.0, spread=0.5, in_turn=False, slowed=1.0):
    """Requests that wait for a free worker. From `ONSET_S` on, the work of server 0 takes `slowed` times as long."""
    rate = 1000 * busy * workers / work_ms
    requests = healthy(seed, servers=servers, rate=rate, length_s=length_s, median_ms=work_ms, spread=spread, routes=1)
    server = np.arange(len(requests)) % servers if in_turn else requests.server
    work_s = requests.took_ms / np.exp(spread**2 / 2) / 1000
    work_s[(server == 0) & (requests.at_s > ONSET_S)] *= slowed
    free_s, ends_s = [[0.0] * workers for _ in range(servers)], []
    for start_s, own, own_s in zip(requests.at_s.tolist(), server.tolist(), work_s.tolist(), strict=True):
        ends_s.append(max(start_s, free_s[own][0]) + own_s)
        heapq.heapreplace(free_s[own], ends_s[-1])
    result = replace(requests, at_s=np.array(ends_s), server=server, took_ms=1000 * (ends_s - requests.at_s))
    return result[result.in_order()]


def each_second(requests, model=None, service_of=None, until_s=None):
    """Give the requests to a model as the daemon does; returns it, and the faults that have ended."""
    model, ended = model or RequestModel(), []
    model.follow(np.zeros(requests.server.max() + 1, int) if service_of is None else service_of)
    seconds = range(int(requests.at_s[0]), int(until_s or requests.at_s[-1] + 1))
    for second in seconds:
        ended += model.add(second, second + 1.0, requests[slice(*requests.at_s.searchsorted([second, second + 1]))])
    return model, ended


def faults_in(requests, *, is_live=False, service_of=None):
    """All faults that a backtest proves, or the daemon; the first one first."""
    service_of = np.zeros(requests.server.max() + 1, int) if service_of is None else service_of
    if is_live:
        model, ended = each_second(requests, service_of=service_of)
    else:
        paced = PacedModel([])
        ended, model = paced.add(requests, service_of)[0], paced.model
    return sorted([*ended, *model.open_faults()], key=lambda fault: (fault.proven_s, fault.since_s, fault.until_s))
