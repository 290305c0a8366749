"""Peers that are idle or have carried the load need no forecast. Unknown load allows little."""

from dataclasses import replace

import pytest

from controller.config import loader
from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.usual.periods import Periods
from state.machine.event import EventKind
from state.nodes.capacity import room
from state.nodes.guards.guards import Guard
from testbed.scoreboard.kinds import NIGHT_FAULT_S, AfterPeak
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues, by_counters, merged
from testbed.simulated.queueing_servers import Client, Fault, Service

# Each server has six requests open, and a forecast cannot tell how many workers are spare.
MANY_WORKERS = Service(workers=32, rate=20.0, load=0.2, work="steady", fault="30 % errors", fault_s=(60.0, 200.0))
IDLE_PAIR = replace(MANY_WORKERS, servers=2, workers=2, load=0.05, balance="leastconn")


def governed_with(service, **isolation):
    def source(servers):
        return by_counters(servers)[0], loader.load(None, merged(BY_COUNTERS, {"isolation": isolation}))

    return GovernedQueues(service, source)


def first_share(governed):
    """The share of its requests that the bad server keeps after the first decision against it."""
    return governed.run(59.0).until(EventKind.ISOLATION_INTENDED, 40).data.get("weight_share", 0.0)


@pytest.fixture
def carried(monkeypatch):
    """Sets the requests a second that a server has carried."""
    return lambda rate: monkeypatch.setattr(Periods, "carried_rate", lambda *_: rate)


@pytest.mark.parametrize(
    ("balance", "has_weights", "is_drained"),
    [("leastconn", True, True), ("roundrobin", False, True), ("roundrobin", True, False)],
)
def test_one_of_two_is_drained_if_its_peer_is_idle(balance, has_weights, is_drained):
    """It only gets a lower weight where that keeps users away from it."""
    service = replace(IDLE_PAIR, balance=balance, has_weights=has_weights)
    assert (first_share(governed_with(service)) == 0.0) is is_drained


@pytest.mark.parametrize("isolation", [{"quorum": 2}, {"checks_capacity": False}])
def test_settings_keep_one_of_two_in_service(isolation):
    """It gets a lower weight if a quorum is set, or if IACE would not watch its peer's load."""
    governed = governed_with(IDLE_PAIR, **isolation).run(100.0)
    assert (governed.isolated()[:1], governed.drains()) == (["web1"], [])


@pytest.mark.parametrize(
    ("servers", "rate", "is_drained"), [(4, 35, True), (4, 27, False), (2, 55, True), (2, 40, False)]
)
def test_a_carried_load_replaces_the_forecast(carried, servers, rate, is_drained):
    """The peers must get clearly fewer requests than they have answered before."""
    carried(rate)
    assert (
        first_share(governed_with(replace(MANY_WORKERS, servers=servers, balance="leastconn"))) == 0.0
    ) is is_drained


def test_a_drain_is_undone_if_the_known_room_was_wrong(carried):
    """The only peer has far less capacity than it had, and its queue shows that."""
    carried(100.0)
    service = replace(MANY_WORKERS, servers=2, workers=8, load=0.6, fault="5 % errors", has_weights=False)
    governed = governed_with(service).run(59.0)
    while not governed.drains():
        assert governed.run(governed.servers.now_s + 1.0).servers.now_s < 150.0
    assert governed.until(EventKind.RESTORATION_INTENDED, 25).data["is_withdrawn"]


@pytest.mark.proof
def test_the_peak_of_the_day_shows_the_room_at_night():
    """The forecast has long forgotten that peak."""
    service = AfterPeak(**vars(replace(MANY_WORKERS, load=0.6, fault_s=NIGHT_FAULT_S, length_s=1200.0)))
    governed = GovernedQueues(service).run(NIGHT_FAULT_S[0])
    assert "weight_share" not in governed.until(EventKind.ISOLATION_INTENDED, 40).data


def test_a_reduced_server_that_is_down_keeps_its_weight():
    """Its busy peer cannot be relieved by a weight, so IACE does not write a new one at every tick."""
    service = replace(MANY_WORKERS, servers=2, workers=8, load=0.4)
    governed = GovernedQueues(service).run(80.0)
    governed.servers.suffer(Fault(is_down=True), "web1")
    governed.servers.add_client(Client(13.0, work_s=service.work_s), 80.0, 110.0)
    assert governed.state.reduced() == {"web1"}
    steps = len(governed.run(82.0).isolated())
    assert len(governed.run(110.0).isolated()) == steps


@pytest.mark.parametrize(("peers", "missing", "needed"), [(2, 0, 1.0), (7, 0, 1.0), (19, 0, 0.0), (19, 1, 1.0)])
def test_with_unknown_load_clients_move_only_from_one_server_of_twenty(peers, missing, needed):
    """Where clients stay with their server, there is no step in between."""
    assert room.with_unknown_load(peers, missing, 1.0, has_weight=True, keeps_clients=True).needed == needed


def test_a_hash_with_unknown_load_is_only_reported(monkeypatch):
    """IACE could neither foresee nor see the overload of a peer, and says that it lacks response times."""
    monkeypatch.setattr(ActivityEvidence, "traffic", lambda _: None)
    governed = GovernedQueues(replace(MANY_WORKERS, servers=6, fault="only errors", is_sticky=True)).run(80.0)
    assert not governed.isolated()
    assert governed.governor.blocking_guards() == {"web1": Guard.CAPACITY_UNKNOWN}


def test_no_weight_is_lowered_without_response_times(monkeypatch):
    """The peers of a small service may be nearly full, and IACE would not see their overload."""
    monkeypatch.setattr(ActivityEvidence, "traffic", lambda _: None)
    governed = GovernedQueues(replace(MANY_WORKERS, servers=5, fault="only errors")).run(80.0)
    assert governed.governor.blocking_guards() == {"web1": Guard.CAPACITY_UNKNOWN}
