"""Finds the servers whose bad requests are too few for a drain, since the balancer avoids them or retries hide them.

A balancer that goes by response times also starves healthy servers, and any server has a bad request now and then. So a
server is a suspect only after several bad requests, which its peers' share does not explain. A suspect is reported and
never drained: its users hardly notice it.
"""

import math
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from metrics.fleet.activity import WINDOWS_S
from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.positions import rearranged
from metrics.fleet.requests.batch import BAD_MIN
from metrics.fleet.requests.faults import milliseconds
from metrics.fleet.requests.silence import KNOWN_REQUESTS, MISSED_REQUESTS
from metrics.fleet.requests.table import UNKNOWN_CLIENT, Answer, Bools, Indices, Requests, answers_of
from metrics.fleet.statistics import sum_of_others
from metrics.number_text import percent
from metrics.observation import Floats

STARVED_SHARE = 0.25  # of the requests that its weight stands for
SPREAD_S = 5.0  # from the first bad request to the latest, so that they are no single hiccup
BY_CHANCE_S = 86_400.0  # independent bad requests make a suspect in a group at most once in this time
RARE_REQUESTS = 256  # good ones in a row, after which a server no longer fails now and then
MEMORY_S = 1800.0  # time constant of the peers' share


class Suspect(NamedTuple):
    """A server with a few bad requests.

    Attributes:
        bad, requests: since the first bad one; bad requests that overlap or end in the same reading count as one.
        took_ms: the mean duration of the bad ones if they were slow; NaN if they failed.
        peers_share: of such requests in the same time.
        is_starved: whether it gets far fewer requests than its weight stands for.
    """

    bad: int
    requests: int
    took_ms: float
    peers_share: float
    is_starved: bool

    def text(self) -> str:
        """The evidence, as a sentence without a full stop."""
        what = "failed" if math.isnan(self.took_ms) else f"were far slower than usual, at {milliseconds(self.took_ms)}"
        text = f"at least {self.bad} of its last {self.requests} requests {what} (peers {percent(self.peers_share)})"
        return f"{text}, and the balancer now avoids it" if self.is_starved else text


class _Run(IntEnum):
    """What is known of a server since the first of its bad requests."""

    BAD = 0
    TOOK_MS = 1  # the sum for the bad ones
    FIRST_S = 2  # when the first and the latest bad one ended
    LATEST_S = 3
    TRIES = 4
    TRIES_TO_LATEST = 5
    PEERS_BAD = 6
    PEERS_TRIES = 7
    IS_SUSPECT = 8


class _BadRuns:
    """The runs of one kind of bad requests. `good_max` good ones in a row end a run; it counts from `bad_min` on."""

    def __init__(self, good_max: int, bad_min: float = 2.0, *, is_slowness: bool = False) -> None:
        self._good_max, self._bad_min, self._is_slowness = good_max, bad_min, is_slowness
        self._runs: Floats = np.zeros((len(_Run), 0))
        self._usual: Floats = np.zeros((2, 0))  # fading sums of the bad requests, and of all

    def rearrange(self, positions: Indices) -> None:
        self._runs, self._usual = (rearranged(own, positions, 0.0) for own in (self._runs, self._usual))

    def add(self, length_s: float, servers: LoggedServers, tries: Floats, bad: Requests) -> None:
        runs, counts = self._runs, np.array([np.bincount(bad.server, minlength=len(tries)), tries])
        self._usual = (self._usual * math.exp(-length_s / MEMORY_S) + counts) * servers.serving
        took_ms = np.fmax(bad.took_ms, 0.0)
        is_separate = bad.at_s - took_ms / 1000.0 >= runs[_Run.LATEST_S, bad.server]
        rows = np.flatnonzero(is_separate | (runs[_Run.BAD, bad.server] == 0.0))
        hit, firsts = np.unique(bad.server[rows], return_index=True)
        rows = rows[firsts]
        runs[_Run.FIRST_S, hit] = np.where(runs[_Run.BAD, hit] > 0.0, runs[_Run.FIRST_S, hit], bad.at_s[rows])
        runs[_Run.LATEST_S, hit] = bad.at_s[rows]
        runs[_Run.BAD, hit] += 1.0
        runs[_Run.TOOK_MS, hit] += took_ms[rows]
        runs[_Run.TRIES] += tries
        runs[_Run.TRIES_TO_LATEST, hit] = runs[_Run.TRIES, hit]
        runs[[_Run.PEERS_BAD, _Run.PEERS_TRIES]] += [sum_of_others(own, servers.group) for own in counts]
        goes_on = (runs[_Run.BAD] > 0.0) & (runs[_Run.TRIES] - runs[_Run.TRIES_TO_LATEST] < self._good_max)
        runs[:, ~(goes_on & servers.serving & ~servers.partly)] = 0.0

    def suspects(
        self, servers: LoggedServers, may_be: Bools, is_starved: Bools, group_rate: Floats
    ) -> dict[int, Suspect]:
        """The suspects, which remain so until their runs end; `group_rate` has the requests a second of each group."""
        runs, suspects = self._runs, dict[int, Suspect]()
        lasts = (runs[_Run.LATEST_S] - runs[_Run.FIRST_S] >= SPREAD_S) & (runs[_Run.BAD] >= self._bad_min)
        may_be = (may_be & lasts) | (runs[_Run.IS_SUSPECT] > 0.0)
        if not may_be.any():
            return suspects
        usual_bad, usual_tries = (sum_of_others(own, servers.group) for own in self._usual)
        for server in np.flatnonzero(may_be).tolist():
            run = runs[:, server]
            meanwhile = float(run[_Run.PEERS_BAD] / max(run[_Run.PEERS_TRIES], 1.0))
            share = max((usual_bad[server] + 0.5) / (usual_tries[server] + 1.0), meanwhile)
            bad, tries = int(run[_Run.BAD]), int(run[_Run.TRIES_TO_LATEST])
            # Any request may begin a run. The binomial coefficient counts the places of the other bad ones in it.
            places = math.lgamma(tries) - math.lgamma(bad) - math.lgamma(tries - bad + 1)
            chances = math.log(max(group_rate[servers.group[server]] * BY_CHANCE_S, 1.0))
            if run[_Run.IS_SUSPECT] or chances + places + bad * math.log(share) < 0.0:
                run[_Run.IS_SUSPECT] = 1.0
                took_ms = float(run[_Run.TOOK_MS]) / bad if self._is_slowness else math.nan
                suspects[server] = Suspect(bad, int(run[_Run.TRIES]), took_ms, meanwhile, bool(is_starved[server]))
        return suspects


class Suspects:
    """The servers that may be bad.

    Attributes:
        by_index: the evidence against each.
    """

    def __init__(self) -> None:
        self.by_index: dict[int, Suspect] = {}
        self._slow = _BadRuns(KNOWN_REQUESTS, is_slowness=True)
        self._failed, self._rarely_failed = _BadRuns(KNOWN_REQUESTS), _BadRuns(RARE_REQUESTS, BAD_MIN)
        self._failed_client = np.zeros(0, np.int64)  # of each server's latest error

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server. `add` must follow."""
        for runs in (self._slow, self._failed, self._rarely_failed):
            runs.rearrange(positions)
        self._failed_client = rearranged(self._failed_client, positions, UNKNOWN_CLIENT)

    def add(
        self, length_s: float, servers: LoggedServers, requests: Requests, was_far_slower: Bools, windows: Floats
    ) -> None:
        """Take in the requests of a reading; `windows` are those of `RecentCounts`, with these requests."""
        tries = np.bincount(requests.server, minlength=len(servers.keys)).astype(np.float64)
        answer, is_starved = answers_of(requests.status), _starved(servers, windows)
        rate = np.asarray(np.bincount(servers.group, windows[-1, Tally.TRIES]) / WINDOWS_S[-1], np.float64)
        self.by_index, errors = {}, self._without_repeated(requests, answer == Answer.ERROR)
        for runs, is_bad, may_be in (
            (self._rarely_failed, errors, ~servers.keeps_clients),  # else they may be one client's
            (self._slow, was_far_slower, is_starved),
            (self._failed, (answer == Answer.ERROR) | (answer == Answer.GIVEN_UP), is_starved),
        ):
            runs.add(length_s, servers, tries, requests[is_bad])
            self.by_index |= runs.suspects(servers, may_be, is_starved, rate)

    def _without_repeated(self, requests: Requests, is_error: Bools) -> Bools:
        """The errors, without those of a client that had the server's last one, and that no peer has just served."""
        rows, counts = np.flatnonzero(is_error), is_error.copy()
        server, client = requests.server[rows], requests.client[rows].astype(np.int64)
        is_repeated = (client == self._failed_client[server]) & (client != UNKNOWN_CLIENT)
        self._failed_client[server] = client
        for own in set(server[is_repeated].tolist()):
            repeated = rows[is_repeated & (server == own)]
            counts[repeated] = (requests.server[requests.client == requests.client[repeated[0]]] != own).any()
        return counts


def _starved(servers: LoggedServers, windows: Floats) -> Bools:
    """bool[N], the servers that have lately got far fewer requests than their weights stand for."""
    weight, is_starved = servers.weight * servers.serving, np.zeros(len(servers.keys), np.bool_)
    peers_weight = sum_of_others(weight, servers.group)
    for own in windows[1:, Tally.TRIES]:
        expected = weight * sum_of_others(own, servers.group) / np.where(peers_weight > 0.0, peers_weight, np.inf)
        is_starved |= (expected >= MISSED_REQUESTS) & (own <= STARVED_SHARE * expected)
    return is_starved
