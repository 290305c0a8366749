"""The figures from before an isolation are journaled with its first step."""

from dataclasses import replace

import pytest

from state.machine.event import EventKind
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import Service

FAILING = Service(
    servers=6, rate=10.0, load=0.05, work="steady", fault="only errors", fault_s=(20.0, 90.0), length_s=90.0
)


def test_a_restarted_controller_knows_the_load_before_the_first_step():
    """Six servers had ten requests a second each."""
    governed = GovernedQueues(FAILING)
    governed.until(EventKind.ISOLATION_VERIFIED)
    governed.restart()
    baseline = governed.state.nodes["web1"].baseline
    assert (baseline.usual_rate, baseline.peers.rate) == pytest.approx((10.0, 10.0), rel=0.25)
    assert baseline.server.failure_share > baseline.peers.failure_share == 0.0
    assert baseline.peers.open == pytest.approx(FAILING.load * FAILING.workers, rel=0.6)
    assert baseline.peer_count == 5


def test_a_cured_server_is_judged_and_returns_in_spite_of_restarts():
    """One restart precedes the verdict, and one interrupts the probation, which would otherwise last for a minute."""
    governed = GovernedQueues(replace(FAILING, fault_s=(10.0, 15.0), length_s=120.0), policy={"backoff_base_s": 20.0})
    governed.until(EventKind.ISOLATION_VERIFIED)
    governed.restart()
    assert governed.until(EventKind.ISOLATION_JUDGED, ticks=20).data["effect"] == "helped"
    governed.until(EventKind.RESTORATION_VERIFIED)
    governed.restart()
    assert [governed.until(EventKind.PROBATION_ADVANCED, ticks=22).data["earned_share"] for _ in range(2)] == [0.5, 1.0]
