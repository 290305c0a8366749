"""`iace govern` does not change servers that are no worse than their peers, or that were drained manually."""

import time

import pytest
from governed_fleet import SideBySide

from state.machine.event import EventKind as E
from testbed.real.fleet_servers import DOWN, HEALTHY, ONLY_ERRORS, SLOW

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]
BAD = "s3"
together = SideBySide()


@together.test
def test_if_all_servers_are_slow_none_is_isolated(fleet):
    """The cause is shared, so isolating a server would not help."""
    fleet.govern()
    fleet.suffer(SLOW)
    fleet.until_judged(30)
    assert fleet.isolated() == []


@together.test
def test_a_rolling_restart_isolates_no_server(fleet):
    """Outages one after the other, and counters that start at 0, are healthy. HAProxy notices the longer ones."""
    fleet.govern()
    for number, server in enumerate(fleet.servers):
        fleet.suffer(DOWN, server)
        time.sleep(8 if number % 4 == 0 else 2)
        fleet.suffer(HEALTHY, server)
        time.sleep(1)
    fleet.until_judged(10)
    assert fleet.isolated() == []


@together.test
def test_servers_in_maintenance_stay_there(fleet):
    """IACE never restores them, even if it had isolated them before."""
    fleet.set_state("s1", "maint")
    fleet.govern()
    fleet.suffer(ONLY_ERRORS, BAD)
    fleet.until(lambda: fleet.states() == {"s1": "maint", BAD: "drain"}, f"{BAD} out")
    fleet.recover()
    fleet.until(lambda: fleet.states() == {"s1": "maint"}, f"{BAD} in again")
    isolations = len(fleet.events(E.ISOLATION_VERIFIED))
    fleet.suffer(ONLY_ERRORS, BAD)
    fleet.until_event(E.ISOLATION_VERIFIED, isolations + 1)
    fleet.set_state(BAD, "maint")
    fleet.until_event(E.NODE_TAKEN_OVER)
    fleet.recover()
    fleet.until_judged(15)
    assert fleet.states() == {"s1": "maint", BAD: "maint"}
    assert set(fleet.isolated()) == {BAD}
    assert fleet.events(E.ISOLATION_FAILED) == []
    assert fleet.failed_actions() == []
