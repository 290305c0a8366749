"""The probation of a server that returns after a drain, by requests that are counted in windows."""

import numpy as np
import pytest

from metrics.findings import Check, ProbationResult
from metrics.fleet.peers import PeerComparison
from metrics.fleet.probations import Probations
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Counted, Counts, Fleet, Observation, RequestCounts, ResponseTimes, Servers, Topology

TOPOLOGY = Topology(("web1", "web2", "web3", "web4"), ("shop",), np.zeros(4, np.int32))
EACH_SECOND, EACH_MINUTE = (1.0, (5, 15, 60)), (60.0, (2, 4, 12))  # the length of a tick, and the windows in ticks


class Returned:
    """Four servers, of which web1 was drained, by default for its errors, and returns at the next tick."""

    def __init__(self, pace=EACH_SECOND, *, fault=(20, 0), peers=(20, 0, 0), bad_min=5.0, slow_by=None):
        (self._tick_s, self._windows), self.peers, self._bad_min = pace, peers, bad_min
        self._comparison, self._probations, self._history = PeerComparison(), Probations(), []
        self._since = -np.inf
        self._slow_by = slow_by or {}
        self.restarted = frozenset()
        for _ in range(self._windows[0]):
            self.tick(20, *fault)
        for _ in range(self._windows[0] + 1):
            self.tick(0, is_drained=True)
        self._since = len(self._history)

    def tick(self, requests, errors=0, slow=0, *, is_drained=False):
        """Count these requests of web1, and return the result of its probation."""
        self._history.append(np.array([(requests, errors, slow), *[self.peers] * 3], float).T)
        of, *bad = np.stack([np.sum(self._history[-ticks:], axis=0) for ticks in self._windows], axis=1)
        windows_s, tick = tuple(self._tick_s * ticks for ticks in self._windows), len(self._history)
        signals = (
            RequestCounts("errors", "failed", ERROR_RATIO, windows_s, bad[0], of, 0.02),
            RequestCounts("slow", "slow", SLOW_RATIO, windows_s, bad[1], of, 0.1, **self._slow_by),
        )
        serves = np.array([not is_drained, True, True, True])
        evidence_s = np.array([(tick - self._since) * self._tick_s, np.inf, np.inf, np.inf])
        counts = Counts(signals, (), evidence_s, bad_min=self._bad_min)
        fleet, at_s = (
            Fleet(Servers(serves, serves, np.zeros(4, bool), restarted=self.restarted), counts),
            tick * self._tick_s,
        )
        observation = Observation(tick, at_s, at_s, {}, TOPOLOGY, fleet=fleet)
        self.findings = self._probations.update(self._comparison.update(observation), at_s)
        return None if is_drained or tick <= self._windows[0] else self.findings.probation(0).result


@pytest.mark.parametrize("pace", [EACH_SECOND, EACH_MINUTE])
def test_the_first_tick_can_fail_a_probation(pace):
    """The server is proven bad without a full window, and the finding names the test and its counts."""
    server = Returned(pace)
    assert server.tick(8, errors=6) is ProbationResult.FAILED
    finding = server.findings.finding(0, 1.5)
    assert (finding.test, finding.signal, finding.own.bad, finding.own.total) == (Check.TRIAL, "errors", 6, 8)
    assert server.findings.proven_nodes().tolist() == [True, False, False, False]


@pytest.mark.parametrize(("every", "bad_min"), [(1, 5), (4, 5), (20, 5), (1, 12)])
def test_a_broken_server_costs_bad_min_requests(every, bad_min):
    """That holds however rare its errors are, and it never passes meanwhile."""
    server = Returned(bad_min=bad_min)
    results = [server.tick(1, errors=number % every == 0) for number in range(1, every * bad_min + 1)]
    assert results.index(ProbationResult.FAILED) == len(results) - 1
    assert ProbationResult.PASSED not in results


@pytest.mark.parametrize("pace", [EACH_SECOND, EACH_MINUTE])
def test_good_requests_decide_and_not_ticks(pace):
    """Ten good requests rule out a frequent fault, and a hundred a rare one."""
    server = Returned(pace, peers=(200, 0, 0))
    results = [server.tick(requests) for requests in (2, 8, 100)]
    assert results == [ProbationResult.OPEN, ProbationResult.MOSTLY_GOOD, ProbationResult.PASSED]


@pytest.mark.parametrize(("requests", "errors", "passes_s"), [(9, 0, 45), (9, 1, None), (8, 0, None), (0, 0, None)])
def test_a_quiet_server_passes_with_a_few_good_answers(requests, errors, passes_s):
    """Time alone proves nothing."""
    server = Returned()
    results = [server.tick(requests, errors), *(server.tick(0) for _ in range(50))]
    assert next((second for second, own in enumerate(results, 1) if own is ProbationResult.PASSED), None) == passes_s


@pytest.mark.parametrize(
    ("fault", "peers", "own"),
    [((20, 0), (20, 0, 0), (0, 6)), ((0, 0), (20, 0, 0), (6, 0)), ((20, 0), (20, 12, 0), (6, 0))],
    ids=["another fault", "drained without a fault", "peers fail too"],
)
def test_only_its_own_former_fault_fails_a_probation(fault, peers, own):
    """Anything else needs the usual proof."""
    server = Returned(fault=fault)
    server.peers = peers
    assert server.tick(8, *own) is not ProbationResult.FAILED
    assert not server.findings.proven_nodes().any()


def test_healthy_servers_pass_in_a_service_with_errors():
    """One request in twenty fails at all servers."""
    chance = np.random.default_rng(1)
    for _ in range(20):
        server, results = Returned(peers=(20, 1, 0)), []
        while len(results) < 60 and ProbationResult.PASSED not in results:
            results.append(server.tick(10, chance.binomial(10, 0.05)))
        assert ProbationResult.FAILED not in results


def test_a_server_that_is_as_slow_after_a_restart_earns_no_requests():
    """It may be warming up, so it does not fail either, and it passes once it has been quick for a while."""
    server = Returned(fault=(0, 20))
    server.restarted = frozenset(TOPOLOGY.nodes[:1])
    assert {server.tick(4, slow=4) for _ in range(150)} == {ProbationResult.DOUBTFUL}
    assert [server.tick(4) for _ in range(90)][-1] is ProbationResult.PASSED


@pytest.mark.parametrize(
    ("peers_slow", "own_ms", "passes"),
    [(20, 400.0, True), (20, 1200.0, False), (0, 400.0, False)],
    ids=["as slow as its peers", "slower still", "the only slow one"],
)
def test_slow_seconds_count_only_beyond_those_of_the_peers(peers_slow, own_ms, passes):
    """The first server of a slow release passes once the others have that release too."""
    times = ResponseTimes(np.full(4, 70.0), np.full(4, own_ms), np.full(4, 400.0 if peers_slow else 40.0))
    server = Returned(fault=(0, 20), slow_by={"counted": Counted.TIME, "response_times": times})
    server.peers = (20, 0, peers_slow)
    results = [server.tick(20, slow=20) for _ in range(60)]
    assert (ProbationResult.PASSED in results) == passes
