"""Isolations must not overload the remaining servers; simulated servers with workers and queues show the price."""

from dataclasses import replace

import pytest
from benchmarked_fleets import compared
from governed_together import Run, all_governed, governs, own_result  # noqa: F401 - fixtures that pytest finds here

from controller.config import loader
from controller.views.history.history import History
from controller.views.report.event_text import lack_of_room, sentence
from controller.views.status.isolation_review import undone_isolations
from metrics.fleet.activity import ActivityEvidence
from state.journal.journal import restored
from state.machine.event import EventKind
from state.machine.return_causes import ReturnCause
from state.nodes.capacity.room import Limit
from state.nodes.capacity.tracking import CAUTION_S
from state.nodes.capacity.watch import CapacityWatch, Choice
from state.nodes.guards.candidate import Candidate
from state.nodes.guards.guards import Guard
from testbed.audit.world import World
from testbed.harm import tolerated_s
from testbed.scoreboard.cases import draw_cases
from testbed.scoreboard.references import chance_of
from testbed.scoreboard.runs import Variant, govern
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues, by_counters, merged
from testbed.simulated.queueing_servers import Client, QueueingServers, Service, SimulatedHAProxy
from testbed.simulated.random_fleets import Fleet, draw_fleet, with_random_users

pytestmark = pytest.mark.proof

SHORT = {"fault_s": (90.0, 220.0), "length_s": 200.0}
SINGLE_WORKERS = Service(seed=3, servers=10, workers=1, rate=4.0, work="wide", balance="leastconn", has_weights=False)
NEARLY_FULL = Service(324, 4, 8, 0.95, 15.0, "steady", fault="only errors", quiet_s=110.0, length_s=185.0)


@pytest.fixture
def blind_forecast(monkeypatch):
    """The rule foresees no queue before its first step, and undoes that only once requests at the peers take 2 s."""
    best_share, shortages = CapacityWatch.best_share, CapacityWatch.shortages

    def too_bold(watch, draft, view, index, lowest=0.0):
        choice = best_share(watch, draft, view, index, lowest)
        return choice if draft.state.actions else Choice(lowest, Limit.NONE)

    def only_measured(*arguments):
        return (shortage for shortage in shortages(*arguments) if shortage.facts.get("harm_after_s", 0.0) > 2.0)

    monkeypatch.setattr(CapacityWatch, "best_share", too_bold)
    monkeypatch.setattr(CapacityWatch, "shortages", only_measured)


def shares(governed):
    """The share of its requests that web1 kept after each decision against it."""
    events = governed.of(EventKind.ISOLATION_INTENDED)
    return [event.data.get("weight_share", 0.0) for event in events if event.data["node"] == "web1"]


def undone(governed):
    return [event for event in governed.of(EventKind.RESTORATION_INTENDED) if event.data.get("is_withdrawn")]


@governs(
    *(
        Run(Service(load=0.05, rate=10.0, work="steady", fault=fault, **SHORT), 110.0)
        for fault in ("30 % errors", "only errors", "0.5 s late", "hangs")
    )
)
def test_idle_peers_take_all_requests_at_once(governed):
    """Servers with hardly any open request have capacity, so the bad one is drained within seconds, without steps."""
    assert shares(governed) == [0.0]
    assert governed.drains()[0].at_s < 100.0


@governs(Run(Service(servers=10, workers=32, rate=20.0, load=0.018, work="steady", fault="0.5 s late", **SHORT), 102.0))
def test_a_far_slower_server_among_peers_without_queues_is_drained_at_once(governed):
    """No queue by chance explains it, so it needs no first step, although its peers have some requests open."""
    assert shares(governed) == [0.0]


@pytest.mark.quick
def test_in_doubt_the_weight_is_lowered_in_steps():
    """Busy servers with spare workers get the requests of a bad one in steps, which count as one isolation."""
    service = Service(workers=32, rate=20.0, load=0.2, work="steady", fault="30 % errors", **SHORT)
    governed = GovernedQueues(service).run(135.0)
    steps = shares(governed)
    assert steps == sorted(steps, reverse=True)
    assert steps[0] > steps[-1] == 0.0
    first = governed.of(EventKind.ISOLATION_INTENDED)[0].data
    assert first["added_rate"] == pytest.approx((1.0 - steps[0]) * service.rate, rel=0.3)
    assert f"room for about {first['added_rate']:.0f} more requests a second" in lack_of_room(first)
    assert governed.governor.state.nodes["web1"].offences == 1
    assert undone_isolations(History.of(governed.events))["of"] == 1


@pytest.mark.quick
def test_a_next_step_quotes_no_figures_that_look_healthy(monkeypatch):
    """With a lower weight, a server can have so few requests that they are no worse than its peers'."""
    governed = GovernedQueues(Service(workers=32, rate=20.0, load=0.2, work="steady", fault="30 % errors", **SHORT))
    while not shares(governed):
        governed.tick()
    monkeypatch.setattr(Candidate, "score", 0.0)
    first, *others = (event.data["reason"] for event in governed.run(135.0).of(EventKind.ISOLATION_INTENDED))
    assert first.endswith("peers 0 %")
    assert set(others) == {"errors: it has not recovered with its lower weight"}


@pytest.mark.quick
def test_a_weight_rises_again_within_the_same_isolation():
    """More users come than the only peer can serve, so the failing server gets a part of its requests back."""
    service = Service(servers=2, workers=8, rate=20.0, load=0.4, work="steady", fault="30 % errors", fault_s=(60, 200))
    governed = GovernedQueues(replace(service, length_s=130.0))
    governed.servers.add_client(Client(13.0, work_s=service.work_s), 100.0, 130.0)
    raised = next(event for event in governed.run().of(EventKind.ISOLATION_INTENDED) if "raised_from" in event.data)
    assert raised.data["raised_from"] < raised.data["weight_share"] < 1.0
    assert raised.data["offence"] == 1
    assert sentence(raised).startswith("raising the weight of web1")


def test_the_check_can_be_turned_off():
    """With `isolation.checks_capacity = false` the same server is drained without steps."""
    service = Service(workers=32, rate=20.0, load=0.2, work="steady", fault="30 % errors", **SHORT)
    assert shares(GovernedQueues(service, policy={"checks_capacity": False}).run(105.0)) == [0.0]


@pytest.mark.parametrize(
    ("servers", "fault", "has_weights", "expected"),
    [
        (4, "only errors", True, []),
        (6, "only errors", True, []),
        (3, "only errors", False, []),
        (4, "only errors", False, []),
        (5, "only errors", False, []),
        (6, "only errors", False, [0.0]),
        (6, "5 % errors", False, []),
        (6, "30 % errors", False, []),
        (20, "30 % errors", False, [0.0]),
        (10, "only errors", True, [0.0]),
    ],
)
def test_missing_figures_on_load_allow_a_drain_or_nothing(monkeypatch, servers, fault, has_weights, expected):
    """The peers get an eighth more at most, or a fifth for a useless server without a weight. Refusals say why."""
    monkeypatch.setattr(ActivityEvidence, "traffic", lambda _: None)
    service = Service(servers=servers, load=0.1, rate=40.0, fault=fault, has_weights=has_weights, fault_s=(30.0, 90.0))
    governed = GovernedQueues(service).run(70.0)
    assert shares(governed) == expected
    assert (Guard.CAPACITY_UNKNOWN in {refusal.guard for refusal in governed.refusals}) == (not expected)


def test_a_surge_ends_the_test_of_a_slow_server():
    """Its peers had room for its requests only at the usual load."""
    governed = GovernedQueues(Service(84058, 16, 1, 0.85, 4.0, "wide", "leastconn"), simulate=SimulatedHAProxy)
    while not governed.of(EventKind.PRECAUTION_TAKEN):
        assert governed.run(governed.servers.now_s + 1.0).servers.now_s < 200.0
    (test,) = governed.of(EventKind.PRECAUTION_TAKEN)
    governed.servers.add_client(Client(40.0, work_s=0.2), test.at_s, test.at_s + 10.0)
    assert test.data["weight_share"] < 1.0
    governed.run(test.at_s + 5.0)
    assert len(governed.of(EventKind.PRECAUTION_ENDED)) == 1
    assert {weight.value for weight in governed.servers.weights()[0].weights.values()} == {100}


@governs(Run(Service(workers=2, rate=20.0, load=0.92, work="wide", fault="5 % errors", **SHORT)))
def test_servers_that_queue_already_get_no_more_requests(governed):
    """A few errors are not worth overloading the others, whose queues show that they have no capacity left."""
    assert not governed.drains()
    assert Guard.CAPACITY in {refusal.guard for refusal in governed.refusals if refusal.subject == "web1"}


@governs(Run(NEARLY_FULL), Run(replace(NEARLY_FULL, has_weights=False)))
def test_nearly_full_servers_get_no_more_than_they_can_take(governed):
    """Steady requests hardly queue until workers are full. A server that only fails is no reason to overload them."""
    assert min(shares(governed), default=1.0) > 0.75
    assert Guard.CAPACITY in {refusal.guard for refusal in governed.refusals}


@governs(
    Run(Service(45002, 10, 2, 0.85, 4.0, "wide", "leastconn", fault="hangs"), 360.0),  # `leastconn` spares it
    Run(Service(45134, 16, 4, 0.85, 4.0, "steady", fault="5 % errors"), 360.0),  # errors bunch by chance
    Run(Service(46102, 3, 2, 0.85, 8.0, "steady", "tuned", fault="30 % errors"), 360.0),  # weights are ignored
)
def test_a_fault_that_costs_little_takes_no_server_from_busy_peers(governed):
    """The gain of a drain is that of the requests which the server still gets, at its true share of errors."""
    assert not governed.drains()
    assert "web1" in {refusal.subject for refusal in governed.refusals}


@governs(
    Run(replace(SINGLE_WORKERS, fault="five times as slow", fault_s=(90.0, 300.0), length_s=300.0)),
    Run(Service(90094, 10, 1, 0.85, 4.0, "steady", fault="30 % errors", faulty=2), has_cheap_weights=True),
)
def test_a_busy_service_with_little_to_gain_is_not_worse_off(governed):
    """Its users are judged as on the scoreboard, beside runs without IACE."""
    unaided_s = QueueingServers(governed.service).result().cost_s
    limit_s = unaided_s + tolerated_s(unaided_s, chance_of(Fleet(governed.service, 0.0)))
    assert governed.servers.result().cost_s <= limit_s


@pytest.mark.process
@pytest.mark.parametrize(
    ("fleets", "situations"),
    [
        pytest.param([2400057], [], id="a surge follows the drain"),
        pytest.param([], [500001], id="a hash loads the peers unevenly"),
        pytest.param([], [2001352], id="scrapes show the overload of a drain late"),
    ],
)
def test_peers_are_not_filled_so_far_that_a_surprise_overloads_them(need_programs, fleets, situations):
    """The service is 70 % busy, so its peers could just about do without the bad server. Users retry."""
    need_programs("prometheus")
    (case,) = draw_cases(fleets, situations)
    (run,) = govern(Variant(), [case])
    unaided_s = (World(case, is_governed=False) if situations else QueueingServers(case.service)).costs_s().sum()
    assert any(event.kind is EventKind.GRAVITY_WELL_CONFIRMED for event in run.events)
    assert run.costs_s.sum() <= unaided_s + tolerated_s(unaided_s)


def test_overloaded_peers_are_relieved_before_their_users_fare_worse():
    """A hung server is drained, and its peers turn out to be full. It returns before a slow client begins at 132 s."""
    (run,) = govern(Variant(), draw_cases([], [800091]))
    kinds = (EventKind.ISOLATION_INTENDED, EventKind.RESTORATION_INTENDED)
    drain, undoing = (event for event in run.events if event.kind in kinds)
    assert "weight_share" not in drain.data
    assert undoing.at_s - drain.at_s <= 10.0
    assert undoing.data["cause"] == ReturnCause.PARTLY_NEEDED
    assert undoing.data["earned_share"] > 0.5


def test_a_mild_fault_gets_its_second_try_only_after_a_pause():
    """A short surge undoes the isolation. The operator reads that IACE waits, and the wait ends."""
    service = Service(workers=8, rate=20.0, load=0.4, work="steady", fault="0.5 s late", fault_s=(60.0, 400.0))
    governed = GovernedQueues(replace(service, length_s=280.0))
    governed.servers.add_client(Client(100.0, work_s=service.work_s), 120.0, 130.0)
    (undo,) = undone(governed.run())
    second_try = next(event for event in governed.of(EventKind.ISOLATION_INTENDED) if event.at_s > undo.at_s)
    assert second_try.at_s - undo.at_s >= CAUTION_S
    assert Guard.CAPACITY_UNDONE in {refusal.guard for refusal in governed.refusals}


PAIR = Service(1, 2, 8, 0.2, 20.0, "steady", "leastconn", fault="only errors", fault_s=(60.0, 200.0), length_s=110.0)


@pytest.mark.quick
def test_one_of_two_that_attracts_requests_and_fails_them_is_drained():
    """`leastconn` prefers it at any weight. The second tries of its users are no surge that brings it back."""
    governed = GovernedQueues(PAIR).run()
    assert governed.servers.named["web1"].drained
    assert governed.servers.result().failed < QueueingServers(PAIR).result().failed / 3.0


def test_a_quorum_keeps_one_of_two_in_service():
    """The operator has asked for two servers, so the one that attracts the requests is not drained."""

    def with_quorum(servers):
        config = loader.load(None, merged(BY_COUNTERS, {"isolation": {"quorum": 2}}))
        return by_counters(servers)[0], config

    governed = GovernedQueues(PAIR, with_quorum).run()
    assert governed.of(EventKind.GRAVITY_WELL_CONFIRMED)
    assert not governed.drains()


def test_a_flood_of_errors_from_one_client_drains_neither_of_two():
    """Its server gets most of the requests and fails them, but gives its usual good answers."""
    governed = GovernedQueues(replace(PAIR, fault="", balance="roundrobin"))
    governed.servers.add_client(Client(100.0, status=500, server="web1"), 60.0, 110.0)
    assert not governed.run().drains()


@pytest.mark.quick
def test_a_backlog_far_beyond_the_queues_of_busy_peers_is_confirmed_early():
    """Its users wait for over twenty seconds, and those of its peers for one. No queue by chance explains that."""
    service = Service(800032, 6, 8, 0.7, 8.0, "reports", fault="five times as slow", fault_s=(90.0, 200.0))
    governed = GovernedQueues(service).run(120.0)
    assert [event.data["subject"] for event in governed.of(EventKind.GRAVITY_WELL_CONFIRMED)] == ["web1"]


@governs(Run(with_random_users(draw_fleet(800126).service), 200.0))
def test_a_precaution_does_not_overrule_a_lack_of_room(governed):
    """The fault is confirmed in a nearly full service, which then has a quiet moment."""
    assert Guard.CAPACITY in {refusal.guard for refusal in governed.refusals}
    assert not governed.of(EventKind.PRECAUTION_TAKEN)


@governs(Run(Service(48122, 4, 1, 0.5, 15.0, "reports", "tuned", fault="5 % errors", quiet_s=110.0)))
def test_errors_that_retries_hide_are_weighed_against_short_queues_at_the_others(governed):
    """Single workers keep up with 0.7 open requests each, but users would wait a quarter longer."""
    assert Guard.CAPACITY in {refusal.guard for refusal in governed.refusals if refusal.subject == "web1"}
    assert governed.servers.result().cost_s < 1.02 * QueueingServers(governed.service).result().cost_s


@governs(
    Run(
        Service(49054, 6, 2, 0.7, 10.0, "steady", "tuned", fault="hangs", fault_s=(150.0, 214.0)),
        250.0,
        has_cheap_weights=True,
    )
)
def test_late_answers_after_a_hang_lead_to_no_drain(governed):
    """The server is isolated during its hang, and is healthy once it answers the requests that it held."""
    assert governed.of(EventKind.ISOLATION_INTENDED)[-1].at_s < governed.service.fault_s[1]


@governs(Run(Service(84013, 2, 4, 0.3, 8.0, "wide", fault="hangs"), 275.0))
def test_a_hung_server_has_not_recovered_when_its_requests_time_out(governed):
    """As one of two servers it keeps a part of its weight, and its failures count as errors after 30 s."""
    assert shares(governed)
    assert ReturnCause.RECOVERED not in {event.data["cause"] for event in governed.of(EventKind.RESTORATION_INTENDED)}


@governs(Run(Service(84030, 6, 2, 0.1, 8.0, "reports", fault="five times as slow", faulty=2), has_cheap_weights=True))
def test_a_slow_server_returns_only_after_its_proof_has_ended(governed):
    """At a low weight, HAProxy's sums show neither its fault nor the end of it for most of a minute."""
    assert shares(governed) == [0.1]
    returns = [event for event in governed.of(EventKind.RESTORATION_INTENDED) if event.data["node"] == "web1"]
    assert all(event.at_s > governed.service.fault_s[1] for event in returns)


def test_no_further_step_follows_once_errors_have_stopped():
    """They end between two steps, and the windows still show them for a minute."""
    service = Service(workers=32, rate=20.0, load=0.4, work="steady", fault="30 % errors", fault_s=(90.0, 98.0))
    governed = GovernedQueues(replace(service, length_s=150.0)).run()
    assert 90.0 < governed.of(EventKind.ISOLATION_INTENDED)[-1].at_s <= service.fault_s[1] + 5.0
    assert not governed.drains()


@governs(
    Run(
        Service(49010, 4, 4, 0.5, 8.0, "steady", "tuned", fault="five times as slow", surge=1.8),
        260.0,
        has_cheap_weights=True,
    )
)
def test_a_surge_ends_a_drain_within_three_seconds(governed):
    """It begins at 250 s, and overloads the service. Each second without the slow server lengthens the queue."""
    (undoing,) = undone(governed)
    assert 0.0 < undoing.at_s - max(250.0, governed.drains()[-1].at_s) <= 3.0


@pytest.mark.usefixtures("blind_forecast")
def test_a_drain_that_overloads_the_others_is_undone():
    """The server returns within its back-off, with all of its requests, and the report names the harm."""
    service = Service(servers=3, workers=64, rate=60.0, load=0.76, work="steady", fault="only errors", **SHORT)
    governed = GovernedQueues(replace(service, has_weights=False)).run(130.0)
    (drain,), (undoing,) = governed.drains(), undone(governed)
    assert undoing.at_s - drain.at_s <= 20.0
    assert undoing.data["harm_after_s"] > 2.0 * undoing.data["harm_before_s"]
    assert not any(server.drained or server.on_probation for server in governed.servers.servers)
    assert "users fare worse" in sentence(undoing)
    assert History.of(governed.events).isolations.steps[0].helped is False
    governed.run(160.0)
    assert len(governed.drains()) == 1
    assert undoing.data["cause"] == ReturnCause.OVERLOAD
    state = restored(governed.governor.state.as_plain(), daemon=True)
    assert [limit.rate for limit in state.limits.values()] == [undoing.data["rate_limit"]]


@pytest.mark.usefixtures("blind_forecast")
def test_a_drain_that_has_overloaded_the_peers_is_not_repeated_soon():
    """The forecast has learned from their queue."""
    service = Service(
        servers=3, workers=16, rate=15.0, load=0.76, work="steady", fault="only errors", has_weights=False
    )
    governed = GovernedQueues(replace(service, fault_s=(90.0, 300.0))).run(260.0)
    assert all(drain.at_s - undone(governed)[0].at_s >= 120.0 for drain in governed.drains()[1:])
    assert undone(governed)


@governs(Run(Service(91003, 4, 1, 0.5, 8.0, quiet_s=110.0, fault="five times as slow"), has_cheap_weights=True))
def test_queues_by_chance_do_not_keep_a_slow_server_in_service(governed):
    """Single workers at half load have long queues now and then. The slow server's own queue grows without end."""
    assert governed.servers.result().cost_s < QueueingServers(governed.service).result().cost_s / 3.0


@pytest.mark.parametrize("restarts", [False, True])
def test_a_surge_brings_an_isolated_server_back(restarts):
    """Once the service needs its capacity, a slow server returns before its back-off ends, also after a restart."""
    service = Service(workers=8, rate=20.0, load=0.5, work="steady", fault="0.5 s late", surge=1.8, length_s=200.0)
    governed = GovernedQueues(replace(service, fault_s=(60.0, 220.0))).run(130.0)
    assert governed.drains()
    if restarts:
        governed.restart()
    governed.run(160.0)
    assert [140.0 < event.at_s < 155.0 for event in undone(governed)] == [True]


def test_an_unlucky_server_is_suspect_and_not_named():
    """A healthy server with a long queue gets a precaution at most, which nobody hears of."""
    governed = GovernedQueues(Service(70039, 10, 1, 0.5, 4.0, quiet_s=110.0, surge=1.8)).run(250.0)
    assert any((governed.run(at_s).latest.findings.score > 1.0).any() for at_s in range(251, 340))
    governed.run(360.0)
    assert not governed.of(EventKind.ISOLATION_INTENDED)
    assert not [event for event in governed.of(EventKind.GRAVITY_WELL_CONFIRMED) if event.data["subject"] != "all"]


@pytest.mark.process
def test_a_small_service_gets_help_through_prometheus(tmp_path):
    """`leastconn` sends nearly all requests to the one server of three that fails them at once."""
    fleet = compared(51025, tmp_path)
    assert (fleet.found, fleet.is_worse) == (1, False)
    assert (fleet.healthy_drained, fleet.healthy_lowered, fleet.healthy.named) == (0, 0, 0)


@pytest.mark.process
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(21075, id="a healthy server has a long queue"),
        pytest.param(30239, id="two servers fail at once"),
        pytest.param(45124, id="traffic surges during a fault"),
        pytest.param(49391, id="a mild fault without weights, and peers that hardly show their queues"),
    ],
)
def test_busy_fleets_that_prometheus_shows_are_not_worse_off(tmp_path, seed):
    """Its means show queues late, and for longer than they last."""
    fleet = compared(seed, tmp_path)
    assert (fleet.is_worse, fleet.healthy_drained) == (False, 0)


@pytest.mark.process
def test_a_surge_shows_in_prometheus_too(tmp_path, capsys):
    """It counts only answers. The surge begins at 500 s, and the first scrape after that brings the server back."""
    assert not compared(49257, tmp_path).is_worse
    assert "510 s RESTORATION_INTENDED web1 the other servers are too busy" in capsys.readouterr().out


@pytest.mark.process
def test_more_answers_after_the_drain_of_a_full_server_are_no_surge(need_programs):
    """Scrapes have lacked the requests that piled up there. The peers are 40 % busy, so the drain stays."""
    need_programs("prometheus")
    (run,) = govern(Variant(), draw_cases([800189], []))
    assert any(event.kind is EventKind.ISOLATION_VERIFIED for event in run.events)
    assert not any(event.data.get("is_withdrawn") for event in run.events)


@pytest.mark.process
def test_the_queue_of_a_peer_does_not_hide_errors(tmp_path):
    """Of three busy servers one fails, and another looks slow so often that many ticks are a storm."""
    fleet = compared(48175, tmp_path)
    assert (fleet.bad.suspect, fleet.bad.shown, fleet.bad.named, fleet.is_worse) == (1, 1, 1, False)
