"""A server returns without a person, however long its fault has lasted."""

from itertools import accumulate

import pytest

from controller.config import loader
from controller.config.changes import changed
from controller.config.policies import governor_settings
from controller.views.report.event_text import sentence
from state.machine.event import EventKind as E
from state.nodes.isolation import IsolationPolicy
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues
from testbed.simulated.queueing_servers import HEALTHY, Fault, idle

QUICK = {"backoff_base_s": 4.0, "probation_ticks": 15}


def drained_for(fault, rate=8.0, **policy):
    """A service of which web1 has just been drained, and that server."""
    service = idle(60.0, servers=4, rate=rate, length_s=600.0, fault_s=(600.0, 600.0))
    governed = GovernedQueues(service, policy=policy).run(70.0)
    server = governed.servers.servers[0]
    server.fault = fault
    governed.until(E.ISOLATION_VERIFIED)
    return governed, server


def test_a_long_fault_is_one_offence_and_the_server_returns():
    """Each failed probation lengthens the wait, also across a restart of IACE."""
    governed, server = drained_for(Fault(errors=1.0), **QUICK)
    for attempt in range(6):
        governed.until(E.ISOLATION_VERIFIED)
        if attempt == 2:
            governed.restart()
    drains = [event.data for event in governed.of(E.ISOLATION_INTENDED)]
    assert {drain["offence"] for drain in drains} == {1}
    assert drains[-1]["backoff_s"] >= 7 * QUICK["backoff_base_s"]
    server.fault = HEALTHY
    governed.until(E.NODE_READMITTED)
    assert not governed.of(E.NODE_FLAPPING)


def test_a_drain_that_a_file_has_removed_is_made_again_without_counting():
    """It is no offence, and the wait does not grow."""
    governed, server = drained_for(Fault(errors=1.0))
    for _ in range(7):
        governed.tick(10)
        server.drained = False
        governed.until(E.ISOLATION_VERIFIED)
    assert governed.state.nodes["web1"].isolations == 1


def test_a_flapping_server_returns_once_the_limit_is_gone():
    """A configured limit counts every drain. An upgrade from a release with that default ends the wait."""
    governed, server = drained_for(Fault(errors=1.0), flap_offences=2, **QUICK)
    assert governed.until(E.NODE_FLAPPING).data["offences"] == 2
    server.fault = HEALTHY
    governed.restart()
    governed.tick(40)
    assert server.drained
    governed.settings = governed.settings.with_isolation(flap_offences=None)
    governed.restart()
    governed.until(E.NODE_READMITTED)
    assert len(governed.of(E.FLAPPING_ENDED)) == 1


@pytest.mark.parametrize(
    ("tables", "limit"),
    [
        ({}, None),
        ({"isolation": {"flap_offences": 6}}, 6),
        ({"services": {"shop": {"isolation": {"flap_offences": 6}}}}, 6),
    ],
)
def test_servers_have_a_limit_only_if_it_is_configured(tables, limit):
    """A reload notices it, although it equals the default of QECS nodes."""
    config = loader.load(None, BY_COUNTERS | tables, {})
    settings = governor_settings(config, dry_run=False, daemon=True)
    assert settings.own_isolation("shop", 6).flap_offences == limit
    assert bool(changed(loader.load(None, BY_COUNTERS, {}), config)) == bool(limit)


def test_qecs_nodes_keep_their_limit():
    """They wait for an operator after six isolations."""
    assert governor_settings(loader.load(None, {}, {}), dry_run=False, daemon=True).isolation.flap_offences == 6


def test_tries_become_rare_only_after_hours():
    """They are at most eleven minutes apart for seven hours, and an hour apart after a week."""
    waits_s = [IsolationPolicy(flap_offences=None).backoff_s("web1", count) for count in range(1, 400)]
    by_age_s = dict(zip(accumulate(waits_s), waits_s, strict=True))
    assert max(wait_s for age_s, wait_s in by_age_s.items() if age_s < 7 * 3600) <= 660
    assert {wait_s for age_s, wait_s in by_age_s.items() if age_s > 7 * 86400} == {3600}


def test_a_probation_waits_while_the_server_is_down():
    """The server is not called back in service, and begins with its small share however late it is up."""
    governed, server = drained_for(Fault(errors=1.0), backoff_base_s=4.0)
    server.fault = Fault(is_down=True)
    assert "back in service" not in sentence(governed.until(E.RESTORATION_VERIFIED))
    governed.tick(135)
    server.fault = HEALTHY
    governed.tick(3)
    assert server.on_probation
    assert not governed.of(E.PROBATION_ADVANCED)
    governed.until(E.NODE_READMITTED)
    assert all(event.data["requests"] for event in governed.of(E.PROBATION_ADVANCED))


def test_a_slow_server_with_little_traffic_earns_nothing():
    """Seconds without an answer do not hide its slow ones."""
    governed, _ = drained_for(Fault(times=10.0), rate=1.5)
    governed.until(E.ISOLATION_VERIFIED)
    assert not governed.of(E.PROBATION_ADVANCED)


def test_a_slow_server_does_not_pass_after_a_restart_of_iace():
    """Its probation waits until IACE knows again which durations are slow."""
    governed, _ = drained_for(Fault(times=3.0), rate=3.0)
    governed.tick(55)
    governed.restart()
    governed.tick(150)
    assert len(governed.drains()) == 2
    assert 1.0 not in [event.data["earned_share"] for event in governed.of(E.PROBATION_ADVANCED)]
    assert not governed.of(E.NODE_READMITTED)
