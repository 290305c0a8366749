"""An isolation is said to have helped only if the account shows that users have gained."""

import pytest

from state.machine.event import EventKind
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import idle


@pytest.mark.parametrize(("balance", "helped"), [("roundrobin", True), ("tuned", None)])
def test_errors_that_no_user_has_met_are_no_gain(balance, helped):
    """The drain ends the server's errors in both cases, but a tuned balancer had retried them all."""
    service = idle(20.0, balance=balance, fault="only errors", fault_s=(20.0, 90.0), length_s=90.0)
    assert GovernedQueues(service).until(EventKind.ISOLATION_JUDGED, ticks=80).data["helped"] is helped
