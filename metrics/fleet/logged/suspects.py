"""Finds the servers whose bad requests are too few for a drain, since the balancer avoids them or retries hide them.

The detector suspects them, but has no proof. A suspect is reported and never drained: its users hardly notice it.

A heuristic selects two kinds among the detector's suspects: a server with a low but steady rate of errors, and a
*starved* server with failed or late requests. A starved server gets far fewer requests than its weight should give it.
"""

import math
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.scores import AGAINST_PEERS
from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.requests.faults import milliseconds
from metrics.fleet.requests.latest import KNOWN_REQUESTS
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Bools
from metrics.fleet.statistics import sum_of_others
from metrics.number_text import percent
from metrics.observation import Floats
from metrics.small_arrays import has_any

STARVED_SHARE = 0.25  # a server is starved with at most this share of the requests that its weight should give it
SPREAD_S = 5.0  # how long the evidence against a starved server must have grown, so that it is no single hiccup
RARE_MIN = 5  # the fewest errors for which a low rate of errors is reported
# The symptoms for which a starved server is reported.
_OF_STARVED = (Symptom.ERRORS, Symptom.REFUSED, Symptom.GIVEN_UP, Symptom.LATE)


class Suspect(NamedTuple):
    """A server with a few bad requests.

    Attributes:
        bad, requests: since the first bad one.
        took_ms: the median duration of the bad ones if they were slow; NaN if they failed.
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
        symptom = (
            "failed" if math.isnan(self.took_ms) else f"were far slower than usual, at {milliseconds(self.took_ms)}"
        )
        text = f"at least {self.bad} of its last {self.requests} requests {symptom} (peers {percent(self.peers_share)})"
        return f"{text}, and the balancer now avoids it" if self.is_starved else text


def suspects(model: RequestModel, servers: LoggedServers, windows: Floats) -> dict[int, Suspect]:
    """The suspects by index. `windows` are those of `LogJudge`."""
    detector = model.detector
    by_index = dict[int, Suspect]()
    is_suspect = detector.is_suspect & ~detector.is_proven & servers.serving & ~servers.partly
    if not has_any(is_suspect):
        return by_index
    is_starved = _starved(servers, windows)
    for hypothesis, index in np.argwhere(is_suspect).tolist():
        symptom = Symptom(detector.hypotheses.symptom[hypothesis])
        attempt = AGAINST_PEERS, hypothesis, index
        if math.isinf(detector.hypotheses.lasts_s[hypothesis, 0]):
            may_be = detector.scores.bad[attempt] >= RARE_MIN and not servers.keeps_clients[index]
        else:
            may_be = is_starved[index] and symptom in _OF_STARVED and detector.scores.shown_s[attempt] > SPREAD_S
        if may_be and index not in by_index:
            fault = model.attempt(index, hypothesis)
            took_ms = fault.took_ms if symptom.is_slowness else math.nan
            by_index[index] = Suspect(fault.bad, fault.requests, took_ms, fault.peers_share, bool(is_starved[index]))
    return by_index


def _starved(servers: LoggedServers, windows: Floats) -> Bools:
    """bool[N], the servers that have lately got far fewer requests than their weights stand for."""
    weight = servers.weight * servers.serving
    is_starved = np.zeros(len(servers.keys), np.bool_)
    peers_weight = sum_of_others(weight, servers.group)
    for tries in windows[1:, Tally.TRIES]:
        expected = weight * sum_of_others(tries, servers.group) / np.where(peers_weight > 0.0, peers_weight, np.inf)
        is_starved |= (expected >= KNOWN_REQUESTS) & (tries <= STARVED_SHARE * expected)
    return is_starved
