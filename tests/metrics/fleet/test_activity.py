"""Finding bad servers by what their balancer counts, in exact arithmetic."""

import re

import numpy as np
import pytest

from metrics.excuses import EXCUSED, Excuse
from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.coverage import idle_by_chance, incomparable
from metrics.fleet.detector.starts import PAUSE_S
from metrics.fleet.excused_signals import excused_signals
from metrics.fleet.peers import PeerComparison
from metrics.fleet.service_totals import fleet_shares
from metrics.observation import Activity, Count, Observation, Topology
from state.nodes.evidence.confirmation import Confirmation
from testbed.real.fleet_nodes import errors, seen, serving
from testbed.simulated.counted_servers import CountedServers
from testbed.simulated.queueing_servers import Fault, late

CONFIRM_TICKS = 3


class Watch:
    """Compares the servers at each second, as the product does."""

    def __init__(self, servers):
        self.servers = servers
        self.evidence = ActivityEvidence(took_error_ms=512.0)
        self.field = PeerComparison()
        self.topology = Topology(servers.names, ("all",), np.zeros(len(servers.names), np.int32))
        self.confirmation = Confirmation(len(servers.names))
        self.found = {}  # server to the second at which it was confirmed, and the reason
        self.reading = None

    def take(self, activities):
        for activity in activities:
            self.evidence.add(activity, self.topology.service_of)
            signals = serving(self.evidence.signals(), self.evidence.evidence_s).with_counts(
                traffic=self.evidence.traffic()
            )
            tick = round(activity.at_s)
            observation = Observation(tick, activity.at_s, activity.at_s, {}, self.topology, fleet=signals)
            self.reading = self.field.update(observation)
            self.confirmation.update(
                self.reading.score, self.reading.trusted, critical=1.0, clean_below=0.5, proven=self.reading.proven
            )
            for node in np.flatnonzero(self.confirmation.confirmed(CONFIRM_TICKS)).tolist():
                self.found.setdefault(node, (activity.at_s, self.reading.reason(node)))
        return self


def test_errors_of_a_drained_server_do_not_become_usual():
    """The next server with a few errors is found as soon as the first one was."""
    servers = CountedServers(seed=1)
    watch = Watch(servers).take(servers.seconds(120)).take(servers.seconds(8, {5: Fault(errors=1.0)}))
    watch.evidence.note_probations(drained=np.arange(10) == 5, partly=np.zeros(10, np.bool_))
    watch.take(servers.seconds(5)).take(servers.seconds(6, {3: Fault(errors=0.3)}))
    assert watch.found[3][1].startswith("errors: ")
    assert watch.reading.proven[3]


@pytest.mark.parametrize(("own_ms", "bad"), [(0.0, []), (400.0, [3])])
def test_a_server_on_probation_is_not_blamed_for_a_slowdown_of_all(own_ms, bad):
    """All servers were slow for most of its probation, and have just recovered."""
    servers = CountedServers(seed=1)
    watch, third = Watch(servers).take(servers.seconds(120)), np.arange(10) == 3
    watch.evidence.note_probations(drained=third, partly=third)
    watch.evidence.note_probations(drained=np.zeros(10, np.bool_), partly=third)
    watch.take(servers.seconds(20, dict.fromkeys(range(10), late(100.0)) | {3: late(100.0 + own_ms)}))
    watch.take(servers.seconds(12, {3: late(own_ms)}))
    assert list(watch.found) == bad


def test_a_server_that_was_always_slower_is_left_to_people():
    """Older hardware and servers for reports are no fault. One that became slower, or that fails, is a fault."""
    servers = CountedServers(seed=11)
    watch = Watch(servers).take(servers.seconds(120, {3: late(60.0)}))
    assert excused_signals(watch.evidence.differences()) == {"s3": {"slow": EXCUSED[Excuse.ALWAYS_SLOWER]}}
    watch.take(servers.seconds(30, {3: late(60.0), 5: late(60.0)}))
    assert excused_signals(watch.evidence.differences()) == {"s3": {"slow": EXCUSED[Excuse.ALWAYS_SLOWER]}}
    assert 5 in watch.found
    watch.take(servers.seconds(10, {3: Fault(errors=0.5, late_s=0.06)}))
    assert ("s3", "errors", None) in watch.evidence.differences()


def test_open_connections_are_no_unanswered_requests():
    """WebSockets and downloads that stay open after their answer are not held against a server."""
    servers = CountedServers(seed=3)
    watch, sockets = Watch(servers), np.zeros(10)
    for activity in servers.seconds(180):
        sockets += 0.3 * activity.counts[Count.ANSWERED]
        activity.counts[Count.WAITING] += sockets.round()
        watch.take([activity])
    assert watch.found == {}
    unanswered = watch.reading.requests("unanswered")[0]
    assert unanswered.sum() < 0.05 * watch.reading.requests("unanswered")[1].sum()


def test_a_slow_server_is_explained_in_milliseconds():
    """The reason names the server's response time during its fault, and that of its peers."""
    servers = CountedServers(seed=4)
    watch = Watch(servers).take(servers.seconds(120)).take(servers.seconds(20, {3: late(150.0)}))
    own_ms, peers_ms = map(int, re.search(r"response time (\d+) ms, peers (\d+) ms", watch.found[3][1]).groups())
    assert 10 < peers_ms < 40
    assert 120 < own_ms - peers_ms < 180


@pytest.mark.parametrize(("slower_ms", "is_bad"), [(150.0, False), (600.0, True)])
def test_a_service_may_tolerate_slower_servers(slower_ms, is_bad):
    """With `slower_by_s = 0.3`, only a server that is slower by more than that is bad."""
    servers = CountedServers(seed=4)
    watch = Watch(servers)
    watch.evidence.slower_by_ms = 300.0
    watch.take(servers.seconds(120)).take(servers.seconds(40, {3: late(slower_ms)}))
    assert set(watch.found) == ({3} if is_bad else set())


def test_idle_servers_are_judged_by_their_errors():
    """With too few requests for a mean duration a server still counts as observed."""
    servers = CountedServers(seed=5, rate=0.8)
    watch = Watch(servers).take(servers.seconds(90))
    assert watch.reading.trusted.sum() >= 8


def test_a_long_gap_is_no_evidence():
    """Counts of a longer time than a window say nothing of the latest seconds, so the evidence begins anew."""
    servers = CountedServers(seed=6)
    watch = Watch(servers).take(servers.seconds(70))
    (after,) = servers.seconds(1, {3: Fault(errors=1.0)})
    watch.take([Activity(after.at_s + 30.0, PAUSE_S + 1.0, after.servers, after.counts)])
    assert watch.evidence.evidence_s.tolist() == [0.0] * 10
    assert np.isnan(watch.reading.score).all()


def test_a_server_that_was_out_begins_anew():
    """Errors from before a drain do not count afterwards, even if the drain is not known."""
    servers = CountedServers(seed=8)
    watch = Watch(servers).take(servers.seconds(70)).take(servers.seconds(5, {3: Fault(errors=1.0)}))
    for activity in servers.seconds(20):
        activity.counts[:, 3] = 0.0
        watch.take([activity])
    watch.found.clear()
    assert watch.take(servers.seconds(40)).found == {}
    assert watch.evidence.evidence_s[3] == 40.0


def test_servers_keep_their_evidence_when_others_join():
    """A new server begins with nothing, whatever its place in the list, and the others go on."""
    servers = CountedServers(seed=7)
    evidence = ActivityEvidence(took_error_ms=512.0)
    service_of = np.zeros(11, np.int32)
    for activity in servers.seconds(70):
        evidence.add(activity, service_of[:10])
    before = evidence.signals()[0]
    (activity,) = servers.seconds(1)
    joined = np.concatenate([np.full((len(Count), 1), np.nan, np.float32), activity.counts], axis=1)
    evidence.add(Activity(activity.at_s, 1.0, ("new", *activity.servers), joined), service_of)
    assert evidence.evidence_s[0] == 0.0
    assert evidence.evidence_s[1] == 70.0
    after = evidence.signals()[0]
    assert after.of[-1, 0] == 0.0
    np.testing.assert_allclose(after.of[-1, 1:], before.of[-1], atol=20)


def test_a_service_with_nothing_to_compare_lacks_no_evidence():
    """Where every backend is governed some are idle or have a single server: no reason to warn of missing data."""
    counts = errors([0.0] * 6, [10.0] * 2 + [0.0] * 3 + [10.0])
    for services, expected in (([0, 0, 1, 1, 1, 2], [False] * 2 + [True] * 4), (None, [False] * 6)):
        observation = seen(counts, services=services)
        assert incomparable(observation.fleet, observation.topology).tolist() == expected


def test_an_idle_service_is_known_from_one_signal():
    """HAProxy counts no requests there, and the servers' own metrics do not exist before the first request."""
    idle, members = [10.0] * 4 + [0.0] * 4, [0] * 4 + [1] * 4
    without_series = errors([0.0] * 8, [10.0] * 4 + [np.nan] * 4, name="durations")
    for signals, expected in (((errors([0.0] * 8, idle), without_series), True), ((without_series,), False)):
        observation = seen(*signals, services=members)
        assert incomparable(observation.fleet, observation.topology).tolist() == [False] * 4 + [expected] * 4


def test_a_short_silence_of_a_quiet_server_is_no_missing_evidence():
    """With eight requests a minute servers often have none for seconds; a busy one always has some."""
    requests = [[0, 50, 50, 0, 0, 0], [100, 150, 150, 2, 2, 2], [550, 600, 600, 8, 8, 8]]
    observation = seen(errors(np.zeros((3, 6)), requests), services=[0, 0, 0, 1, 1, 1])
    assert idle_by_chance(observation.fleet, observation.topology).tolist() == [False] * 3 + [True] * 3


def test_a_server_that_no_request_reaches_lacks_evidence():
    """Its peers got 20 requests each in the last minute, so that it got none is no chance."""
    requests = np.outer([1.0, 5.0, 20.0], [0.0, 1.0, 1.0, 1.0])
    observation = seen(errors(np.zeros((3, 4)), requests))
    assert idle_by_chance(observation.fleet, observation.topology).tolist() == [False, True, True, True]


@pytest.mark.parametrize(("sees_clients_leave", "share"), [(False, 0.25), (True, 0.0)])
def test_answers_that_no_client_waits_for_are_failures(sees_clients_leave, share):
    """HAProxy counts an answer after 15 s as good, although its client has left. Envoy would have seen that."""
    servers = CountedServers(seed=1, count=4, rate=15.0)
    watch = Watch(servers).take(servers.seconds(75)).take(servers.seconds(40, {3: late(15_000.0)}))
    clients = watch.evidence.service_requests(1, sees_clients_leave=sees_clients_leave)
    assert clients.failed[1, 0] / clients.requests[1, 0] == pytest.approx(share, abs=0.02)
    assert clients.of_nodes[1, 3] >= clients.failed[1, 0]  # so all of them end with the drain of that server


def test_requests_that_the_balancer_refuses_are_failures():
    """No server has an error, and the share of failed requests is that of the whole service all the same."""
    servers, evidence = CountedServers(seed=1, count=4, rate=15.0), ActivityEvidence(took_error_ms=512.0)
    topology = Topology(servers.names, ("all",), np.zeros(4, np.int32))
    for activity in servers.seconds(20):
        activity.counts[[Count.SERVICE_REQUESTS, Count.SERVICE_FAILED, Count.SERVICE_QUEUED], 0] = 100, 19, 7
        evidence.add(activity, topology.service_of)
    clients = evidence.service_requests(1, sees_clients_leave=True)
    signals = serving(evidence.signals(), evidence.evidence_s, service_requests=clients)
    reading = PeerComparison().update(Observation(1, 1.0, 1.0, {}, topology, fleet=signals))
    assert reading.service_shares()["error_ratio"].tolist() == [0.19]
    assert fleet_shares(signals, topology)["error_ratio"] == 0.19
    assert reading.counts.service_requests.queued.tolist() == [7]


@pytest.mark.parametrize(("queued", "is_doubtful"), [(7, False), (900, True)])
def test_users_may_have_left_a_long_queue_at_the_balancer(queued, is_doubtful):
    """The servers answer a hundred requests a second, and quickly."""
    evidence = ActivityEvidence(took_error_ms=512.0)
    for activity in CountedServers(seed=1, count=4, rate=25.0).seconds(20):
        activity.counts[[Count.SERVICE_REQUESTS, Count.SERVICE_QUEUED], 0] = 100, queued
        evidence.add(activity, np.zeros(4, np.int32))
    assert evidence.service_requests(1, sees_clients_leave=False).late.any() == is_doubtful


@pytest.mark.parametrize(("failed", "is_doubtful"), [(0, False), (8, True)])
def test_long_waits_are_usual_only_while_few_requests_fail(failed, is_doubtful):
    """Each answer has taken 25 s since IACE started, so the service is slow by design or has collapsed."""
    evidence = ActivityEvidence(took_error_ms=512.0)
    counts = np.zeros((len(Count), 2), np.float32)
    counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 10
    counts[Count.TOOK_MS] = 250_000
    counts[[Count.SERVICE_REQUESTS, Count.SERVICE_FAILED], 0] = 20, failed
    for second in range(70):
        evidence.add(Activity(float(second), 1.0, ("web1", "web2"), counts), np.zeros(2, np.int32))
    assert evidence.service_requests(1, sees_clients_leave=False).late[0].any() == is_doubtful


def test_a_server_that_refused_all_connections_has_been_restarted():
    """So it may be slow for a while, also where no health check has seen the restart."""
    servers = CountedServers(seed=1)
    watch = (
        Watch(servers)
        .take(servers.seconds(10))
        .take(servers.seconds(3, {3: Fault(refuses=True)}))
        .take(servers.seconds(4))
    )
    assert watch.evidence.up_s.tolist() == [np.inf] * 3 + [4.0] + [np.inf] * 6


def test_response_times_in_texts_are_never_negative():
    """HAProxy's rounding makes the sum of a few quick requests negative at times."""
    servers = CountedServers(seed=3, count=4, rate=4.0, took_ms=3.0)
    watch = Watch(servers).take(servers.seconds(70))
    for activity in servers.seconds(6):
        activity.counts[Count.TOOK_MS, 0] = -10.0
        watch.take([activity])
    assert not re.search(r"-\d", " ".join(figure.text for node in range(4) for figure in watch.reading.figures(node)))


def test_slow_peers_are_not_described_as_quick():
    """All servers are slow, and one is far slower still."""
    servers = CountedServers(seed=4, count=4, rate=15.0)
    watch = Watch(servers).take(servers.seconds(75))
    watch.take(servers.seconds(10, {0: late(630.0), 1: late(630.0), 2: late(630.0), 3: late(3000.0)}))
    (text,) = (figure.text for figure in watch.reading.figures(3) if figure.signal == "slow")
    assert int(re.search(r"peers (?:take )?(\d+) ms", text)[1]) == pytest.approx(650, abs=30)


def test_the_first_step_of_rounding_counts_once_the_next_one_follows():
    """Three slow seconds are a proof, although the first one is hidden among quick answers. Two are none."""
    for slow_seconds, found in ((2, []), (3, [3])):
        servers = CountedServers(seed=1)
        watch = Watch(servers)
        for second, activity in enumerate(servers.seconds(135)):
            activity.counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 4.0
            activity.counts[Count.TOOK_MS] = 80.0
            activity.counts[Count.TOOK_MS, 3] += 512.0 * (125 <= second < 125 + slow_seconds)
            watch.take([activity])
        assert list(watch.found) == found


def test_each_service_has_its_own_minute_of_learning():
    """No second of a service that was added later counts as slow before then."""
    evidence = ActivityEvidence(took_error_ms=512.0)
    service_of = (np.arange(10) >= 5).astype(np.int32)
    for second, activity in enumerate(CountedServers(seed=1).seconds(110)):
        known = slice(5 if second < 70 else 10)
        evidence.add(
            Activity(activity.at_s, 1.0, activity.servers[known], activity.counts[:, known]), service_of[known]
        )
    slow = next(signal for signal in evidence.signals() if signal.name == "slow")
    assert (slow.of[0] > 0.0).tolist() == [True] * 5 + [False] * 5


def test_a_probation_with_few_very_slow_answers_fails():
    """Its answers come in one second of six, and are not taken for single long requests."""
    servers = CountedServers(seed=1)
    watch, third = Watch(servers).take(servers.seconds(120)), np.arange(10) == 3
    watch.evidence.note_probations(drained=third, partly=third)
    watch.evidence.note_probations(drained=np.zeros(10, np.bool_), partly=third)
    for second, activity in enumerate(servers.seconds(25)):
        answers = 3 * (second % 6 == 5)
        activity.counts[:, 3] = 0.0
        activity.counts[[Count.STARTED, Count.ENDED, Count.ANSWERED], 3] = answers
        activity.counts[Count.TOOK_MS, 3] = 6000.0 * answers
        watch.take([activity])
    assert list(watch.found) == [3]


def retried(activities, server, share):
    """The same seconds behind a balancer that repeats this share of a server's failed requests elsewhere."""
    for activity in activities:
        activity.counts[Count.ANSWERED, server] -= np.floor(share * activity.counts[Count.ERRORS, server])
        yield activity


@pytest.mark.parametrize(("errors", "within_s"), [(1.0, 2), (0.3, 5)])
def test_retries_do_not_delay_the_proof(errors, within_s):
    """Users only see the errors of POSTs, but the retried requests count against the server as well."""
    servers = CountedServers(seed=1, count=6, rate=8.0)
    watch = Watch(servers).take(servers.seconds(30))
    watch.take(retried(servers.seconds(within_s, {3: Fault(errors=errors)}), 3, 0.8))
    assert list(watch.found) == [3]


def test_a_restart_behind_retries_proves_nothing():
    """The balancer repeats refused connections elsewhere, and does not count them as such."""
    servers = CountedServers(seed=1, count=6, rate=8.0)
    watch = Watch(servers).take(servers.seconds(30))
    watch.take(retried(servers.seconds(2, {3: Fault(errors=1.0)}), 3, 1.0)).take(servers.seconds(10))
    assert watch.found == {}


@pytest.mark.parametrize(
    ("seconds", "fault", "signs"),
    [
        (1, {3: Fault(errors=1.0)}, {"s3": "errors"}),
        (1, {3: Fault(wrong=1.0)}, {"s3": "rejected"}),
        (1, {3: Fault(stuck=1.0)}, {"s3": "unanswered"}),
        (2, {3: late(150.0)}, {"s3": "slow"}),
        (1, {3: late(150.0)}, {}),
        (2, {3: Fault(refuses=True)}, {}),
        (2, dict.fromkeys(range(6), Fault(errors=1.0)), {}),
    ],
)
def test_a_clear_fault_of_one_server_gives_an_early_sign(seconds, fault, signs):
    """It comes before the proof. One slow second, a restart and a fault of all servers give none."""
    servers = CountedServers(seed=1, count=6, rate=8.0)
    evidence, service_of = ActivityEvidence(took_error_ms=512.0), np.zeros(6, np.int32)
    for activity in servers.seconds(70):
        evidence.add(activity, service_of)
        assert evidence.early_signs() == {}
    for activity in servers.seconds(seconds, fault):
        evidence.add(activity, service_of)
    assert evidence.early_signs() == signs


@pytest.mark.parametrize(
    ("took_ms", "errors", "queued", "share"),
    [
        pytest.param(100, 0, 20, 1.0, id="a second in the balancer's queue"),
        pytest.param(100, 0, 1, 0.0, id="a short queue"),
        pytest.param(5000, 3, 0, 1.0, id="IACE has started during an overload"),
        pytest.param(5000, 0, 0, 0.0, id="the pages always take long"),
    ],
)
def test_requests_can_be_slow_although_their_durations_are_usual(took_ms, errors, queued, share):
    """Two servers have each answered ten requests a second in the same time since the start."""
    counts = np.zeros((len(Count), 2), np.float32)
    counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 10
    counts[Count.TOOK_MS] = 10 * took_ms
    counts[Count.ERRORS] = errors
    counts[Count.SERVICE_QUEUED, 0] = queued
    evidence = ActivityEvidence(0.0, judges=False)
    for second in range(70):
        evidence.add(Activity(float(second), 1.0, ("web1", "web2"), counts), np.zeros(2, np.int32))
    users = evidence.service_requests(1, sees_clients_leave=True)
    assert users.delayed[0] / users.requests[0] == pytest.approx(share)


@pytest.mark.parametrize("rate", [2, 5])
def test_evenly_paced_requests_do_not_pile_up(rate):
    """A load generator sends in step with the readings, so each one finds a new request at the same server.

    All servers have errors, each of which might have ended a late request.
    """
    servers = CountedServers(seed=1)
    counts = np.zeros((len(Count), len(servers.names)), np.float32)
    counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = rate
    counts[Count.ERRORS] = 1.0
    counts[Count.TOOK_MS] = 22.0 * rate
    in_step = counts.copy()
    in_step[Count.WAITING, 3] = 1.0
    first = in_step.copy()
    first[Count.STARTED, 3] += 1.0
    readings = [counts] * 120 + [first] + [in_step] * 120
    activities = (Activity(float(second), 1.0, servers.names, counts) for second, counts in enumerate(readings, 1))
    assert Watch(servers).take(activities).found == {}
