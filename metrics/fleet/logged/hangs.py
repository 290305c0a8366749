"""Decides which of the servers that are silent in a live log hang.

A request is logged when it ends, so a server that hangs has no lines. Neither has one that gets no requests. A silence
that the model has proven is a hang only if the balancer should have sent requests, and seems to have done so:

- the balancer says that it distributes each request by weight, and the server has been in service with the same weight;
- its last try did not fail, since balancers pause a server after that;
- the file, socket or pod that had its lines goes on, and no line is known to be missing;
- its peers did not get its requests instead. A likelihood-ratio test of two Poisson rates (the conditional binomial
  test) compares their requests before and during the silence.

A hang lasts until the server answers. A server that returns from a hang must answer soon, or it still hangs.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.detector.signals import PROBATION_SHARE
from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.model import share_nats
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.requests.faults import Fault, FaultKind
from metrics.fleet.requests.latest import KNOWN_REQUESTS
from metrics.fleet.requests.table import Indices, Integers, Requests
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Floats

BEFORE_S = 30.0  # the time before a silence in which the usual requests are counted
PAUSED_S = 2.0  # a silence that begins this soon after a failed try is the balancer's reaction
LAG_S = 2.0  # how far the lines of a stream may lag behind the latest ones
# The log-likelihood ratio which shows that the peers did not get the server's requests. Many peers would hardly show
# the difference, so half of the ratio that is expected from a hang is also enough.
NOT_MOVED_NATS = 3.5
RETURN_S = 5.0  # the shortest time without an answer after which a returned server still hangs
RETURN_REQUESTS = 12.0  # the fewest requests that it should have got in that time
WAITING_S = 10.0  # how long the clients of a hung server are assumed to wait


class Hangs(PerServerArrays):
    """The servers that hang.

    Attributes:
        faults: by the index of each server that hangs.
        unexplained: the silences that may be hangs, and are not proven to be.
    """

    def __init__(self) -> None:
        self.faults: dict[int, Fault] = {}
        self.unexplained: list[Fault] = []
        self._rate: Floats = np.zeros(0)  # requests a second before its latest hang; 0 once it has answered
        self._tries: Floats = np.zeros(0)  # since it last got another share of the requests
        self._share: Floats = np.zeros(0)  # its weight; negative while it gets a part of that, 0 while it is out
        self._changed_s: Floats = np.zeros(0)  # when that last changed
        self._expected: Floats = np.zeros(0)  # the requests that it should have got since then
        self._failed_s: Floats = np.zeros(0)  # the reading with its latest failed try
        self._stream: Indices = np.zeros(0, np.intp)  # of its latest line

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        super().rearrange(positions)
        moved = enumerate(positions.tolist())
        self.faults = {new: replace(self.faults[old], server=new) for new, old in moved if old in self.faults}

    def waiting(self, servers: LoggedServers) -> Floats:
        """float64[N], the estimated requests that wait for each server that hangs."""
        waiting = np.zeros(len(self._rate))
        for server, fault in self.faults.items():
            waiting[server] = self._rate_now(server, servers) * min(fault.until_s - fault.since_s, WAITING_S)
        return waiting

    def add(self, at_s: float, servers: LoggedServers, counts: Floats, requests: Requests, streams: Integers) -> None:
        """Take in the requests of a reading, with their counts and the stream of each."""
        share = servers.weight * servers.serving * np.where(servers.partly, -PROBATION_SHARE, 1.0)
        is_changed = share != self._share
        self._share = share
        self._changed_s[is_changed] = at_s
        self._tries[is_changed] = 0.0
        self._expected[is_changed] = 0.0
        tries = counts[Tally.TRIES]
        weight = np.abs(share)
        self._tries += tries
        peers_weight = sum_of_others(weight, servers.group)
        self._expected += weight * sum_of_others(tries, servers.group) / np.where(peers_weight, peers_weight, np.inf)
        self._failed_s[counts[Tally.FAILED] > 0.0] = at_s
        self._stream[requests.server] = streams
        has_answered = tries > counts[Tally.FAILED] + counts[Tally.GIVEN_UP]
        self._rate[has_answered] = 0.0
        is_over = has_answered | ~servers.serving
        self.faults = {server: fault for server, fault in self.faults.items() if not is_over[server]}

    def interrupt(self) -> None:
        """Note that lines are missing, so that no silence proves anything until its server has had lines again."""
        self._tries[:] = self._expected[:] = 0.0
        self.unexplained = []

    def conclude(
        self,
        at_s: float,
        servers: LoggedServers,
        silences: Sequence[Fault],
        recent: RecentReadings,
        streams_s: Mapping[int, float],
    ) -> None:
        """Find new hangs among the model's `silences`. `streams_s` has the time of the latest line of each stream."""
        self.unexplained = []
        for fault in silences:
            server = fault.server
            is_explained = servers.partly[server] or self._failed_s[server] > fault.since_s - PAUSED_S
            if server in self.faults or is_explained or not servers.serving[server]:
                continue
            goes_on = streams_s.get(int(self._stream[server]), -math.inf) >= fault.until_s - LAG_S
            is_expected = self._tries[server] >= KNOWN_REQUESTS and servers.gets_turns[server]
            if goes_on and is_expected and (rate := _lost_rate(fault, servers, recent)):
                self.faults[server] = fault
                self._rate[server] = rate
            else:
                self.unexplained.append(fault)
        has_returned = (self._rate > 0.0) & (self._expected >= RETURN_REQUESTS) & (at_s - self._changed_s >= RETURN_S)
        for server in np.flatnonzero(has_returned & servers.gets_turns).tolist():
            self.faults.setdefault(server, Fault(server, FaultKind.SILENT, float(self._changed_s[server]), at_s, at_s))

    def missing(self, at_s: float, servers: LoggedServers, tries: Floats) -> Floats:
        """float64[N], the requests that are estimated to have gone to servers that hang since the last call."""
        missing = np.zeros(len(tries))
        for server, fault in self.faults.items():
            passed_s = at_s - (fault.until_s if fault.bad else fault.since_s)
            expected = self._rate_now(server, servers) * passed_s
            missing[server] = max(0.0, expected - tries[server])
            bad = fault.bad + math.ceil(expected)
            self.faults[server] = replace(fault, until_s=at_s, requests=bad, bad=bad, share=1.0, peers_share=0.0)
        return missing

    def _rate_now(self, server: int, servers: LoggedServers) -> float:
        return float(self._rate[server]) * (PROBATION_SHARE if servers.partly[server] else 1.0)


def _lost_rate(silence: Fault, servers: LoggedServers, recent: RecentReadings) -> float:
    """The requests a second that a silent server used to get; 0 if its peers may be getting them now."""
    is_peer = servers.group == servers.group[silence.server]
    is_peer[silence.server] = False
    before, before_s = recent.between(silence.since_s - BEFORE_S, silence.since_s, Tally.TRIES)
    during, during_s = recent.between(silence.since_s, math.inf, Tally.TRIES)
    if not (before[silence.server] and before[is_peer].any() and before_s and during_s):
        return 0.0
    server_before = float(before[silence.server])
    peers_before = float(before[is_peer].sum())
    # The log-likelihood ratio of the peers' requests before and since: at the same rate, or with those of the server.
    with_moved_s = (1.0 + server_before / peers_before) * during_s
    shares = during_s / (during_s + before_s), with_moved_s / (with_moved_s + before_s)
    nats, expected_nats = (
        float(share_nats(tries, tries + peers_before, *shares))
        for tries in (float(during[is_peer].sum()), peers_before * during_s / before_s)
    )
    return server_before / before_s if nats > min(NOT_MOVED_NATS, expected_nats / 2.0) else 0.0
