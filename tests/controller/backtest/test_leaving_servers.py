"""Tests that the work on a past log follows the servers that exist, and that no fault is lost by that."""

from dataclasses import replace

import numpy as np
from request_traffic import changed, healthy

from controller.backtest.logs import present_servers
from controller.backtest.logs.pacing import PacedModel
from metrics.fleet.requests.model import RequestModel

PERIOD_S = 300.0
FAILING_S = 8.0


def autoscaled(periods):
    """Four servers, of which the oldest fails for some seconds at the end of each period, and is then replaced."""
    requests = healthy(servers=4, rate=3.0, length_s=periods * PERIOD_S)
    is_leaving = (requests.server == 0) & (requests.at_s % PERIOD_S >= PERIOD_S - FAILING_S)
    requests = changed(requests, is_leaving, status=500)
    return replace(requests, server=requests.server + (requests.at_s // PERIOD_S).astype(int))


def test_only_the_failures_before_a_departure_are_judged_by_the_second(monkeypatch):
    """The silence of a server that never returns needs no short intervals."""
    seconds = []
    add = RequestModel.add

    def noting_seconds(model, from_s, to_s, *arguments):
        if to_s - from_s == 1.0:
            seconds.append(from_s)
        return add(model, from_s, to_s, *arguments)

    monkeypatch.setattr(RequestModel, "add", noting_seconds)
    paced = PacedModel([])
    paced.add(autoscaled(3), np.zeros(6, int))
    assert [fault.server for fault in paced.open_faults()] == [0, 1, 2]
    assert min(second % PERIOD_S for second in seconds) == PERIOD_S - FAILING_S


def test_departed_servers_leave_the_model_with_their_faults(monkeypatch):
    """Each fault keeps the number of its server, also if a dropped server returns."""
    monkeypatch.setattr(present_servers, "DEPARTED_MAX", 1)
    requests = autoscaled(10)
    requests = changed(requests, requests.server == 12, server=0)
    requests = changed(requests, (requests.server == 0) & (requests.at_s > 2950.0), status=500)
    verdicts = []
    paced = PacedModel(verdicts)
    faults = []
    for from_s, until_s in ((0.0, 1400.0), (1400.0, 2300.0), (2300.0, 3000.0)):
        batch = requests[(requests.at_s >= from_s) & (requests.at_s < until_s)]
        ended, _ = paced.add(batch, np.zeros(batch.server.max() + 1, int))
        faults += ended
    faults = sorted([*faults, *paced.open_faults()], key=lambda fault: fault.since_s)
    assert [fault.server for fault in faults] == [*range(9), 0, 9]
    assert {verdict.fault.server for verdict in verdicts} == {*range(10)}
    assert len(paced.model.group) == 9
