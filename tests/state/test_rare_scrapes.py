"""With a value a minute, a recovered server is fully back within ten minutes, and a bad one stays out."""

import json
from contextlib import closing, contextmanager
from functools import partial

import numpy as np
import pytest

from controller.cli import main
from state.machine.event import EventKind as E
from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import FAULTS, HEALTHY, Service, SimulatedHAProxy
from testbed.simulated.scraped_service import by_prometheus

START_S, FIRST_BAD_ROW, LIMIT_S = 1_772_524_800, 30, 600.0
ERRORS, LATE = "30 % errors", "0.5 s late"


def backtest(tmp_path, capsys, fault, minutes):
    """The times of each kind of decision, counted from the last bad row of a server that is bad for so many minutes."""
    draw, rows, last_bad_row = (
        np.random.default_rng(1),
        ["time,node,requests,errors,latency_ms"],
        FIRST_BAD_ROW + minutes,
    )
    for row, server in np.ndindex(last_bad_row + 20, 6):
        own = FAULTS[fault] if server == 0 and FIRST_BAD_ROW < row <= last_bad_row else HEALTHY
        requests, latency_ms = draw.poisson(300), 20.0 * draw.lognormal(0.0, 0.05) + 1000.0 * own.late_s
        errors = draw.binomial(requests, own.errors + 0.001)
        rows.append(f"{START_S + 60 * row},web-{server},{requests},{errors},{latency_ms:.1f}")
    (tmp_path / "past.csv").write_text("\n".join(rows), encoding="utf-8")
    assert main(["backtest", "--from", str(tmp_path / "past.csv"), "--format", "json"]) == 0
    decisions = json.loads(capsys.readouterr().out)["configurations"][0]["decisions"]
    end_s = START_S + 60 * last_bad_row
    return {kind: [own["at_s"] - end_s for own in decisions if own["kind"] == kind.value] for kind in E}


@pytest.mark.parametrize(("fault", "minutes"), [(ERRORS, 3), (LATE, 3), (ERRORS, 8)])
def test_a_backtest_readmits_a_recovered_server(fault, minutes, tmp_path, capsys):
    """It is drained once, even if its fault ends just before it serves again."""
    times_s = backtest(tmp_path, capsys, fault, minutes)
    assert len(times_s[E.ISOLATION_INTENDED]) == 1
    (readmitted_s,) = times_s[E.NODE_READMITTED]
    assert 0.0 < readmitted_s <= LIMIT_S


@pytest.mark.parametrize("fault", [ERRORS, LATE])
def test_a_backtest_keeps_a_bad_server_out_for_longer_each_time(fault, tmp_path, capsys):
    """None of its probations ends while the fault lasts."""
    times_s = backtest(tmp_path, capsys, fault, 40)
    first_s, second_s, third_s = np.subtract(times_s[E.RESTORATION_INTENDED][:3], times_s[E.ISOLATION_INTENDED][:3])
    assert first_s < second_s < third_s
    assert all(at_s > 0.0 for at_s in times_s[E.NODE_READMITTED])


@contextmanager
def isolated(servers, fault, tmp_path):
    """A service that a real Prometheus scrapes once a minute, at the moment when its first server is isolated."""
    need("prometheus")
    service = Service(seed=2, servers=servers, workers=200, load=0.0004, rate=3.0, work="steady", length_s=2400.0)
    with WritablePrometheus(tmp_path) as prometheus:
        source = partial(by_prometheus, prometheus, 0, 60.0)
        with closing(GovernedQueues(service, source, simulate=SimulatedHAProxy)) as governed:
            governed.run(600.0).servers.servers[0].fault = FAULTS[fault]
            while not governed.of(E.ISOLATION_INTENDED):
                assert governed.run(governed.servers.now_s + 1.0).servers.now_s < 1200.0
            yield governed


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.parametrize(("servers", "fault", "drains"), [(6, ERRORS, 1), (2, LATE, 0)], ids=["drained", "reduced"])
def test_a_recovered_server_is_fully_back(servers, fault, drains, tmp_path):
    """Its probation is over, all weights are equal, and its earlier requests do not isolate it again."""
    with isolated(servers, fault, tmp_path) as governed:
        governed.servers.servers[0].fault = HEALTHY
        governed.run(governed.servers.now_s + LIMIT_S)
        assert len(governed.of(E.NODE_READMITTED)) == 1
        assert len({own.value for own in governed.servers.weights()[0].weights.values()}) == 1
        governed.run(governed.servers.now_s + 240.0)
    assert (len(governed.of(E.ISOLATION_INTENDED)), len(governed.drains())) == (1, drains)


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.parametrize(("servers", "isolations"), [(6, 2), (2, 1)], ids=["drained", "reduced"])
def test_a_bad_server_does_not_get_its_weight_back(servers, isolations, tmp_path):
    """A drained one fails its trial, and one with a lower weight keeps it."""
    with isolated(servers, ERRORS, tmp_path) as governed:
        governed.run(governed.servers.now_s + LIMIT_S)
    assert len(governed.of(E.ISOLATION_INTENDED)) == isolations
    assert len(governed.of(E.RESTORATION_INTENDED)) == isolations - 1
    assert not governed.of(E.PROBATION_ADVANCED) + governed.of(E.NODE_READMITTED)
