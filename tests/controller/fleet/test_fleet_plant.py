"""Observing a fleet through a real Prometheus that scrapes small servers every second."""

import contextlib
import math
import time
import urllib.request

import numpy as np
import pytest

from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.kind import HeldByOthersError
from controller.fleet.plant import FleetPlant
from controller.readers.prometheus.prometheus_client import Prometheus
from controller.sources.settings import FleetSettings
from metrics.errors import PlantError, PlantUnavailableError, UnsupportedError
from metrics.observation import Capability
from testbed.real.fleet_nodes import FleetNode, watched
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.proof]

DEADLINE_S = 60.0  # generous, because the machine may be busy
ERRORS = {"bad": 'requests_total{job="shop",code=~"5.."}', "of": 'requests_total{job="shop"}'}
SLOW = {"histogram": 'took_seconds{job="shop"}'}
WAITING = {"value": 'in_flight{job="shop"}'}
SIGNALS = {"errors": ERRORS, "slow": SLOW, "waiting": WAITING}


class Fleet:
    """Four servers of the job "shop", one of the job "other", and the Prometheus that scrapes them."""

    def __init__(self, directory, stack):
        self.healthy = stack.enter_context(FleetNode(waiting=2))
        self.failing = stack.enter_context(FleetNode(errors=20, version="2"))
        self.slow = stack.enter_context(FleetNode(slow=50, version="2"))
        self.idle = stack.enter_context(FleetNode(requests=0))
        self.other = stack.enter_context(FleetNode(errors=1))
        jobs = {"shop": [self.healthy, self.failing, self.slow, self.idle], "other": [self.other]}
        self.prometheus = stack.enter_context(watched(directory, jobs))
        scraped = 'count_over_time(took_seconds_count{job="shop"}[10s]) >= 7'
        until(lambda: len(self.prometheus.query(scraped)) == len(jobs["shop"]))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("fleet"), stack)


@contextlib.contextmanager
def connected(prometheus, *, balancer=None, ours=None, **settings):
    """A connected plant, which is closed at the end."""
    fleet_settings = FleetSettings.model_validate({"signals": SIGNALS, **settings})
    plant = FleetPlant(Prometheus(prometheus.url), fleet_settings, balancer, ours=ours, deadline_s=DEADLINE_S)
    try:
        plant.connect(DEADLINE_S)
        yield plant
    finally:
        plant.close()


def latest(plant):
    """Wait for new ticks, and return the latest observation."""

    def new_observations():
        with contextlib.suppress(PlantUnavailableError):  # on a busy machine, no node may have answered the last scrape
            return plant.observe(DEADLINE_S)

    return until(new_observations)[-1]


def value_of(observation, node, values):
    """The value of a node in `values`."""
    return values[..., observation.topology.index[getattr(node, "address", node)]]


def bad_share(observation, node, counts):
    """The share of bad requests of a node in the shortest window."""
    return value_of(observation, node, counts.bad)[0] / value_of(observation, node, counts.of)[0]


def test_bad_requests_are_counted_for_each_node(fleet):
    """Errors and slow requests are counted in three windows, and an idle node has no requests."""
    with connected(fleet.prometheus) as plant:
        observation = latest(plant)
    errors, slow = observation.fleet.counts.requests
    assert errors.windows_s == (5.0, 15.0, 60.0)
    assert bad_share(observation, fleet.failing, errors) == pytest.approx(0.2, rel=0.01)
    assert bad_share(observation, fleet.slow, slow) == pytest.approx(0.5, rel=0.01)
    assert slow.meaning == "over 100 ms"
    assert np.isnan(value_of(observation, fleet.healthy, errors.bad)).all()
    assert (value_of(observation, fleet.healthy, errors.of) > 0).all()
    assert value_of(observation, fleet.idle, errors.of)[0] == 0
    assert value_of(observation, fleet.healthy, observation.fleet.counts.gauges[0].value) == 2
    assert observation.fleet.servers.admitted.all()
    assert observation.fleet.servers.serving.all()
    assert not observation.fleet.servers.held.any()


def test_ticks_follow_the_clock_of_prometheus(fleet, monkeypatch):
    """Ticks follow Prometheus' time and the scrape interval, not the local clock, and none repeats."""
    real_time = time.time
    with connected(fleet.prometheus) as plant:
        assert plant.info.interval_s == 1.0
        monkeypatch.setattr(time, "time", lambda: real_time() + 5000)
        first, second = latest(plant), latest(plant)
    assert first.tick == first.plant_time_s
    assert real_time() - 1000 < first.plant_time_s <= real_time() - 1
    assert second.tick > first.tick


def test_the_time_of_the_next_tick_is_known(fleet):
    """It is unknown before the first reading, and at most one interval away after it. Then there is a new tick."""
    with connected(fleet.prometheus) as plant:
        assert plant.next_tick_in_s() == math.inf
        last = latest(plant).tick
        assert plant.next_tick_in_s() <= plant.info.interval_s
        until(lambda: plant.next_tick_in_s() < -0.01)
        assert plant.observe(DEADLINE_S)[0].tick == last + 1


def test_missed_ticks_are_read_in_order(fleet):
    """Missed ticks are read in one call, in order."""
    with connected(fleet.prometheus) as plant:
        last = latest(plant).tick
        clock = Prometheus(fleet.prometheus.url)
        until(lambda: clock.now_s(time.monotonic() + DEADLINE_S) > last + 5)
        clock.close()
        ticks = [observation.tick for observation in plant.observe(DEADLINE_S)]
    assert ticks == list(range(last + 1, last + 1 + len(ticks)))
    assert len(ticks) >= 3


def test_history_equals_the_live_observations(fleet):
    """A backtest reads the same observations that were made live."""
    with connected(fleet.prometheus, group=["version"]) as plant:
        live = latest(plant)
        (past,) = plant.history(live.plant_time_s, live.plant_time_s + 0.5)
        span = list(plant.history(live.plant_time_s - 2, live.plant_time_s))
    assert [observation.tick for observation in span] == [live.tick - 2, live.tick - 1, live.tick]
    assert (past.tick, past.plant_time_s) == (live.tick, live.plant_time_s)
    assert past.topology.same_as(live.topology)
    for before, after in zip(live.fleet.counts.requests, past.fleet.counts.requests, strict=True):
        np.testing.assert_array_equal(before.bad, after.bad)
        np.testing.assert_array_equal(before.of, after.of)
        assert before.meaning == after.meaning
    np.testing.assert_array_equal(live.fleet.counts.evidence_s, past.fleet.counts.evidence_s)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"signals": {"errors": {**ERRORS, "of": "request_total"}}}, r"errors.of: request_total has matched no series"),
        ({"signals": {"slow": {"histogram": "nothing"}}}, "slow.histogram: nothing_count has matched no series"),
        ({"signals": {"waiting": {"value": "nothing"}}}, "waiting.value: nothing has matched no series"),
        (
            {"signals": {"errors": {**ERRORS, "bad": 'requests_total{status="500"}'}}},
            "`of` has a label 'status'",
        ),
        ({"signals": {"errors": {**ERRORS, "bad": 'requests_total{job="other"}'}}}, "'other', and `of` has none of it"),
        ({"group": ["zone"]}, "fleet.group: no series of any signal has a label 'zone'"),
        (
            {"signals": {"errors": ERRORS, "waiting": {"value": 'in_flight{job="other"}'}}},
            "and errors has others",
        ),
        ({"signals": {"waiting": {"value": 'in_flight{job=~"("}'}}}, "missing closing .*correct the selectors"),
    ],
)
def test_settings_without_matching_series_are_named(fleet, settings, expected):
    """Settings that do not match the series are reported at the connection, with the remedy."""
    with pytest.raises(PlantError, match=expected), connected(fleet.prometheus, **settings):
        pass


def test_plant_without_an_actuator_cannot_isolate(fleet):
    """Without an actuator, the plant lacks the capability and refuses every action."""
    with connected(fleet.prometheus) as plant:
        assert plant.info.capabilities == {Capability.NODES}
        assert plant.epoch_seen(DEADLINE_S) == 0
        for act in (plant.isolated, lambda: plant.isolate("a", key="k", epoch=1, ttl_s=60)):
            with pytest.raises(UnsupportedError):
                act()


def test_nodes_appear_restart_and_disappear(tmp_path):
    """A node counts from its first samples, a restart resets its evidence, and a silent node has no requests."""
    with contextlib.ExitStack() as stack:
        restarting, leaving = (stack.enter_context(FleetNode()) for _ in range(2))
        joining = FleetNode()
        prometheus = stack.enter_context(watched(tmp_path, {"shop": [restarting, leaving, joining]}))
        until(lambda: len(prometheus.query("count_over_time(took_seconds_count[10s]) >= 3")) == 2)
        plant = stack.enter_context(connected(prometheus))
        assert joining.address not in latest(plant).topology.index
        stack.enter_context(joining)
        until(lambda: joining.address in latest(plant).topology.index)

        def start_time_s(observation):
            """When the evidence of the restarting node begins."""
            return observation.plant_time_s - value_of(observation, restarting, observation.fleet.counts.evidence_s)

        before_s = start_time_s(latest(plant))
        restarting.restart()

        def observation_after_restart():
            observation = latest(plant)
            return start_time_s(observation) > before_s + 0.1 and observation

        observation = until(observation_after_restart)
        assert start_time_s(observation) == pytest.approx(restarting.started_s, abs=0.01)
        assert (value_of(observation, restarting, observation.fleet.counts.requests[0].of) >= 0).all()

        leaving.silent = True

        def observation_without_requests():
            observation = latest(plant)
            return np.isnan(value_of(observation, leaving, observation.fleet.counts.requests[0].of)[0]) and observation

        observation = until(observation_without_requests)
        assert np.isnan(value_of(observation, leaving, observation.fleet.counts.gauges[0].value))


def test_ticks_continue_after_an_outage_of_prometheus(tmp_path):
    """There is no tick while Prometheus is down or has scraped no node, and ticks continue afterwards."""
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(FleetNode())
        prometheus = stack.enter_context(watched(tmp_path, {"shop": [node]}))
        until(lambda: prometheus.query("count_over_time(took_seconds_count[10s]) >= 3"))
        plant = stack.enter_context(connected(prometheus))
        last = latest(plant).tick
        prometheus.stop()
        with pytest.raises(PlantUnavailableError, match="nothing listens there"):
            plant.observe(DEADLINE_S)
        node.silent = True
        prometheus.start()

        def error_message():
            try:
                plant.observe(DEADLINE_S)
            except PlantUnavailableError as error:
                return str(error)

        assert "has scraped no node of the fleet lately: see its page /targets" in until(error_message)
        node.silent = False
        until(lambda: prometheus.query("count_over_time(took_seconds_count[5s]) >= 5"))
        plant.connect(DEADLINE_S)
        assert latest(plant).tick > last


def test_change_of_the_scrape_interval_is_detected(tmp_path):
    """Windows and ticks follow a new scrape interval without a reconnection."""
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(FleetNode(errors=20))
        prometheus = stack.enter_context(watched(tmp_path, {"shop": [node]}))
        until(lambda: prometheus.query("count_over_time(took_seconds_count[10s]) >= 5"))
        plant = stack.enter_context(connected(prometheus))
        last = latest(plant)
        prometheus.set_scrape_interval("3s")

        def has_new_interval():
            with contextlib.suppress(PlantUnavailableError):
                plant.observe(DEADLINE_S)
            return plant.info.interval_s == 3.0

        until(has_new_interval)
        observation = latest(plant)
    assert observation.tick > last.tick
    assert observation.fleet.counts.requests[0].windows_s == (7.0, 15.0, 60.0)


def test_servers_of_a_balancer_are_joined_with_their_metrics(tmp_path):
    """Nodes have the balancer's server names, and a manually drained one is neither isolated nor restored."""
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(FleetNode()) for _ in range(3)]
        servers = {f"s{number}": f"{node.address} weight 100" for number, node in enumerate(nodes, 1)}
        backends = {"shop": servers, "blog": {"s1": nodes[0].address}}
        balancer = stack.enter_context(HAProxyServer(tmp_path / "lb", backends))
        jobs = {"shop": nodes, "haproxy": [balancer.url.removeprefix("http://")]}
        prometheus = stack.enter_context(watched(tmp_path, jobs))
        responses = "haproxy_server_http_responses_total"
        signals = {"errors": {"bad": f'{responses}{{code="5xx"}}', "of": responses}, "slow": SLOW}
        until(lambda: len(prometheus.query("count_over_time(took_seconds_count[10s]) >= 4")) == 3)
        actuator = {"kind": "haproxy", "sockets": [balancer.socket], "backend": "shop"}
        load = {"gauge": 'in_flight{job="shop"}'}
        settings = {"group": ["proxy"], "signals": signals, "load": load, "actuator": actuator}
        shop = HAProxy([balancer.socket], "shop")
        plant = stack.enter_context(connected(prometheus, balancer=shop, **settings))
        assert plant.info.capabilities == {Capability.NODES, Capability.ISOLATE}

        def observation_with_requests():
            for _ in range(30):
                urllib.request.urlopen(balancer.fronts["shop"], timeout=DEADLINE_S).close()
            observation = latest(plant)
            return observation.fleet.counts.requests[0].of[0].sum() > 20 and observation

        observation = until(observation_with_requests)
        assert (observation.topology.nodes, observation.topology.clusters) == (("s1", "s2", "s3"), ("shop",))
        assert (observation.fleet.counts.requests[1].of[0] > 0).all()
        assert observation.fleet.counts.load.tolist() == [1.0, 1.0, 1.0]
        assert observation.fleet.counts.gauges == ()  # the load is not a signal

        plant.isolate("s2", key="run/1", epoch=7, ttl_s=900)
        assert plant.epoch_seen(DEADLINE_S) == 7
        assert plant.isolated() == {"s2"}
        isolated = latest(plant)
        assert isolated.fleet.servers.admitted.tolist() == [True, False, True]
        assert not isolated.fleet.servers.held.any()
        for journal, held in ((None, True), (lambda: frozenset({"s2"}), False)):
            again = HAProxy([balancer.socket], "shop")
            with connected(prometheus, balancer=again, ours=journal, **settings) as successor:
                assert latest(successor).fleet.servers.held[1] == held
        plant.restore("s2", key="run/2", epoch=1)
        restored = latest(plant)
        assert restored.fleet.servers.admitted.all()
        evidence_from_s = restored.plant_time_s - restored.fleet.counts.evidence_s
        assert evidence_from_s[0] < isolated.plant_time_s <= evidence_from_s[1]
        balancer.ask("set server shop/s3 state maint")
        manual = latest(plant).fleet.servers
        assert [manual.admitted.tolist(), manual.held.tolist()] == [[True, True, False], [False, False, True]]
        for act in (plant.isolate, plant.restore):
            with pytest.raises(HeldByOthersError):
                act("s3", key="run/3", epoch=1, **({"ttl_s": 900} if act == plant.isolate else {}))
        assert latest(plant).fleet.servers.held[2]


def test_rarely_scraped_service_does_not_delay_others(tmp_path):
    """A rarely scraped service has new evidence in some ticks only; the others are judged every second."""
    with contextlib.ExitStack() as stack:
        shop = [stack.enter_context(FleetNode()) for _ in range(3)]
        reports = [stack.enter_context(FleetNode()), stack.enter_context(FleetNode(errors=20))]
        jobs = {"shop": shop, "reports": reports}
        prometheus = stack.enter_context(watched(tmp_path, jobs, {"reports": "3s"}))
        until(lambda: len(prometheus.query("count_over_time(requests_total[20s]) >= 4")) >= 5)
        signals = {"errors": {"bad": 'requests_total{code=~"5.."}', "of": "requests_total"}}
        plant = stack.enter_context(connected(prometheus, group=["job"], signals=signals))
        assert plant.info.interval_s == 1.0
        observations = [latest(plant)]
        while observations[-1].tick < observations[0].tick + 6:
            observations += plant.observe(DEADLINE_S)
    errors = observations[-1].fleet.counts.requests[0]
    assert bad_share(observations[-1], reports[1], errors) > 0.1
    for observation in observations:
        is_repeated = observation.fleet.counts.repeated is not None
        assert is_repeated == (observation.tick % 3 > 0)
        assert not is_repeated or (
            value_of(observation, reports[1], observation.fleet.counts.repeated)
            and not value_of(observation, shop[0], observation.fleet.counts.repeated)
        )
