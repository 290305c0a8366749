"""`iace govern` isolates only the faulty server of a fleet, with a real Prometheus and HAProxy.

Equal fleets run in parallel, each with its own IACE and its own fault, which no health check notices.
"""

import pytest
from governed_fleet import SideBySide

from state.machine.event import EventKind as E
from testbed.real.fleet_servers import HANGING, ONLY_ERRORS, SLOW, SOME_ERRORS

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]
BAD = "s3"
RATES = {"test_a_server_with_some_errors_is_isolated_until_it_has_recovered": 50.0}  # or 5 % of them would be none
together = SideBySide()


def is_isolated_and_returns(fleet, fault):
    """Only the server with this fault is isolated until it has recovered, and its traffic returns gradually."""
    fleet.govern()
    fleet.suffer(fault, BAD)
    fleet.until_out(BAD)
    fleet.recover()
    fleet.until_event(E.NODE_READMITTED)
    fleet.until(lambda: fleet.weight(BAD) == 100, "back with all of them")
    assert fleet.weights_set(BAD)[-2:] == ["8", "100"]  # first a tenth of its requests
    assert fleet.states() == {}
    assert set(fleet.isolated()) == {BAD}


@together.test
def test_a_slow_server_is_isolated_until_it_has_recovered(fleet):
    """A server that answers 150 ms later than its peers is drained, and restored after its back-off."""
    is_isolated_and_returns(fleet, SLOW)


@together.test
def test_a_server_with_some_errors_is_isolated_until_it_has_recovered(fleet):
    """One failed request in twenty is enough, if the peers have one in a thousand."""
    is_isolated_and_returns(fleet, SOME_ERRORS)


@together.test
def test_a_hanging_server_is_isolated_until_it_has_recovered(fleet):
    """A server that accepts requests but never answers is isolated, though its own metrics show no problem."""
    is_isolated_and_returns(fleet, HANGING)


@together.test
def test_a_failing_server_is_isolated_until_it_has_recovered(fleet):
    """A server that answers immediately, but always with 500, is isolated although it looks fast."""
    is_isolated_and_returns(fleet, ONLY_ERRORS)
