"""The rule for busy services: move requests away from a bad server while they cost their users less at its peers.

The *cost* of a request is its wait, and `PATIENCE_S` more if it fails. A request that moves to the peers also lengthens
the waits of their other requests. Before a step, that part is estimated from how sensitive their response time is to
load. After a step it is measured, and the requests move back once the peers' users lose more than those of the bad
server gain.

Source: docs/capacity.md.
"""

import math
from typing import NamedTuple

from state.nodes.workload import IDLE_MAX

WORSE = 1.25  # ratio of two costs that counts as a difference
CAUTION = 2.0  # times the measured sensitivity, which rises with every step and is often measured too low
# Servers with L requests open that show no queue have about so many times √L workers to spare (square-root staffing).
SPARE_WORKERS = 0.6
STAKE_RISKED = 0.2  # part of the saving on a request that a step may risk as a queue, until its effect is seen
QUEUE_MAX_S = 1.0  # a longer queue at the peers is the start of a collapse, whatever it saves
NOISE, NOISE_MIN_S = 0.1, 0.02  # by which the peers' cost varies without a cause
# Requests move back once the net loss, summed over time, exceeds the first plus the earlier cost for so many seconds.
DEBT_MIN, DEBT_USUAL_S = 0.6, 1.5
BLIND_STEP = 0.12  # by which the peers' requests may grow if nothing is known of their load
LIMIT_S = 120.0  # after an overload, the peers may get `BLIND_STEP` less than was too much, and all of it after so long


class Peers(NamedTuple):
    """A typical peer of a bad server.

    Attributes:
        rate: the requests a second that it is known to handle.
        wait_s, cost_s: of a request now.
        sensitivity: see `queueing.py`.
        delay_s: after which an overload shows.
    """

    rate: float
    wait_s: float
    cost_s: float
    sensitivity: float
    delay_s: float


def next_rate(peers: Peers, own_s: float) -> float:
    """The requests a second that each peer may get next, if one costs `own_s` at the bad server; 0 for no more."""
    idle_rate = IDLE_MAX / max(peers.wait_s, 1e-6)
    amplified = 1.0 + CAUTION * peers.sensitivity
    moved_s = peers.cost_s + (amplified - 1.0) * peers.wait_s
    if own_s <= WORSE * moved_s:
        return 0.0
    gain = (own_s - moved_s) / (own_s + moved_s)
    spare = SPARE_WORKERS * math.sqrt(gain / max(peers.rate * peers.wait_s, 1e-6))
    risked = min(STAKE_RISKED * (own_s - moved_s), QUEUE_MAX_S) / peers.delay_s
    return max(peers.rate * (1.0 + (spare + risked) / amplified), idle_rate / math.sqrt(amplified))


def net_loss_s(before_s: float, now_s: float, own_s: float, moved: float) -> float:
    """What an average request loses by a move, beyond chance; negative if users gain.

    Args:
        before_s: the cost of a request at the peers before the move.
        now_s: their cost now.
        own_s: the cost at the bad server.
        moved: the share of the group's requests that have moved.
    """
    saved_s = min(moved * max(0.0, own_s - before_s), max(QUEUE_MAX_S, before_s))
    return now_s - (1.0 + NOISE) * before_s - NOISE_MIN_S - saved_s


def debt_max(before_s: float) -> float:
    """The net loss, summed over time, at which requests move back."""
    return DEBT_MIN + DEBT_USUAL_S * before_s


def rate_max(too_much: float, since_s: float) -> float:
    """The requests a second that a peer may get some time after `too_much` has overloaded it."""
    return too_much * (1.0 + BLIND_STEP * (since_s / LIMIT_S - 1.0))
