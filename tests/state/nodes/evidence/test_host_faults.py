"""The servers of a bad host are drained as one fault, and return after one of them has proven good."""

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault, on_hosts

from state.machine.event import EventKind as E

SERVICES = [f"service-{number}" for number in range(14)]
SIZE = 6
FIRST_HOST = [f"s{SIZE * number + 1}" for number in range(len(SERVICES))]
SCATTERED = [f"s{SIZE * number + number % SIZE + 1}" for number in range(len(SERVICES))]


def site(*faults, shares_processes=False):
    """Services with a server on each of six hosts. A fault is some servers, and the second until which they fail."""
    faults = [ServerFault(2, last_s, "errors", servers, 0.9) for servers, last_s in faults]
    stage = FleetStage(SIZE, services=SERVICES, faults=faults, policy={"backoff_base_s": 20, "probation_ticks": 10})
    on_hosts(stage.plant, SIZE, shares_processes=shares_processes)
    return stage


def returned(stage):
    return [event.data["node"] for event in stage.of(E.RESTORATION_INTENDED)]


@pytest.mark.parametrize(
    ("bad", "shares_processes", "drained"), [(FIRST_HOST, False, 14), (FIRST_HOST, True, 14), (SCATTERED, False, 10)]
)
def test_one_cause_counts_once_for_the_whole_site(bad, shares_processes, drained):
    """A host, or one process in many services, is one fault. As many unrelated servers exceed the limit."""
    stage = site((bad, 999), shares_processes=shares_processes)
    stage.tick(12)
    assert len(stage.plant.isolated()) == drained


def test_the_limits_of_each_service_still_hold():
    """With two bad hosts, a service of six still loses only one server."""
    stage = site((FIRST_HOST, 999), ([f"s{int(name[1:]) + 1}" for name in FIRST_HOST], 999))
    stage.tick(15)
    assert sorted(record.service for record in stage.state.nodes.values()) == sorted(SERVICES)


def test_a_bad_host_is_tried_with_one_server():
    """The others say why they wait, also after a restart."""
    stage = site((FIRST_HOST, 999))
    stage.until(E.RESTORATION_VERIFIED)
    stage.restart()
    stage.tick(10)
    (first,) = returned(stage)
    waiting = stage.shown(next(name for name in FIRST_HOST if name != first))
    assert (waiting["guard"], "its host 10.0.0.1 is bad" in waiting["why"]) == ("host_trial", True)


@pytest.mark.proof
def test_all_servers_follow_once_one_has_passed():
    """The first one has a fault of its own, so the next trial is with another one."""
    stage = site((FIRST_HOST, 15), (FIRST_HOST[:1], 999))
    stage.until(E.ISOLATION_VERIFIED)
    passed = stage.until(E.NODE_READMITTED)
    assert len(returned(stage)) <= 2 or stage.of(E.RESTORATION_INTENDED)[2].at_s >= passed.at_s
    stage.tick(3)
    assert stage.plant.isolated() <= set(FIRST_HOST[:1])


@pytest.mark.proof
def test_the_servers_of_a_host_take_turns():
    """While the host stays bad, at most one of them gets requests at any time."""
    stage = site((FIRST_HOST, 999))
    stage.tick(12)
    for _ in range(150):
        stage.tick()
        assert len(stage.plant.isolated()) >= len(FIRST_HOST) - 1
    assert len(set(returned(stage))) == len(returned(stage)) > 1
