"""Says how many of a server's requests its peers have room for. Every action that moves requests asks for this.

The peers may be filled up to `UTILISATION_MAX` of a low quantile of their estimated capacity. While their load is
unknown, a heuristic lets their requests rise only by a small share. *Room* is stated as the share of its usual requests
that the server must keep: 0 allows a drain, and 1 allows no change.

Source: docs/capacity.md.
"""

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats
from state.nodes.capacity.peers import RETRY_SHARE, Peers
from state.nodes.isolation import ROUNDING

UTILISATION_MAX = 0.9  # the share of their capacity up to which peers are given more requests
CAPACITY_QUANTILE = 0.25  # the quantile of their estimated capacity that IACE relies on
CAUTIOUS_QUANTILE = 0.1  # the quantile if IACE would see an overload late, or could not undo it
MANY_OPEN = 32.0  # a server with more open requests than this shows no queue until it is full
NOTICEABLE_RATIO = 1.25  # the ratio of two costs that users notice
RISE_MIN = 0.05  # with unknown load, the allowed rise of the peers' requests if the server fails none
RISE_USUAL = 0.12  # the allowed rise if it is only slow, or fails half of its requests
RISE_MAX = 0.2  # the allowed rise if it fails nearly all requests, or restarts
RISE_BY_FAILED_SHARE = {0.0: RISE_MIN, 0.5: RISE_USUAL, 0.9: RISE_MAX}  # interpolated linearly

SHARES = np.append(np.linspace(0.0, 0.8, 17).round(2), 1.0)  # the candidates; finer steps are lost in noise


class Limit(StrEnum):
    """What limits the room of some peers."""

    NONE = "none"  # they are idle or known to have room, or IACE does not check their capacity
    QUEUES = "queues"
    NEARLY_FULL = "nearly full"
    UNKNOWN_LOAD = "unknown load"
    RECENT_UNDO = "recent undo"  # they seem to have room, but the latest step had to be undone


class Room(NamedTuple):
    """The room of a server's peers, as shares of that server's usual requests.

    Attributes:
        limit: what limits it.
        needed: the share that the server must keep.
        needed_for_good: the same if IACE cannot take the change back.
        unnoticed: the share from which the users of the peers are not even expected to notice the change.
    """

    limit: Limit
    needed: float
    needed_for_good: float
    unnoticed: float

    def allows(self, share: float, *, is_reversible: bool) -> bool:
        """Whether the server may be left with this share. A change that IACE cannot take back needs more room."""
        return share >= (self.needed if is_reversible else self.needed_for_good)


UNLIMITED = Room(Limit.NONE, 0.0, 0.0, 0.0)


def by_forecast(peers: Peers, rates: Floats, costs_s: Floats, present_rate: float) -> Room:
    """Return the room of peers that get these rates, at these costs, if the server has each of `SHARES`."""
    for_good = _lowest_share(rates <= UTILISATION_MAX * peers.capacity(CAUTIOUS_QUANTILE))
    needed = (
        _lowest_share(rates <= UTILISATION_MAX * peers.capacity(CAPACITY_QUANTILE))
        if peers.is_seen_promptly
        else for_good
    )
    if peers.open_now > MANY_OPEN and peers.capacity(1.0 - CAPACITY_QUANTILE) > NOTICEABLE_RATIO * peers.capacity(
        CAPACITY_QUANTILE
    ):
        # Their load is as good as unknown, and only a step can show it.
        needed = min(needed, _lowest_share(rates <= (1.0 + RISE_USUAL) * present_rate))
    unnoticed = max(for_good, _lowest_share(costs_s <= NOTICEABLE_RATIO * costs_s[-1]))
    return _with_queues(needed, for_good, unnoticed)


def lasting(rooms: Sequence[Room]) -> Room:
    """Return the upper quartile of the shares that these forecasts need, so that a lull does not count as room."""
    shares = np.array([room[1:] for room in rooms])
    return _with_queues(*np.quantile(shares, 1.0 - CAPACITY_QUANTILE, axis=0, method="higher").tolist())


def with_unknown_load(
    peers: int, missing: float, failed: float | None, *, has_weight: bool, keeps_clients: bool = False
) -> Room:
    """Return the room of so many peers whose load is unknown: they may get only a little more than usual.

    They already do the work of `missing` other servers, and get the second tries of the share that has `failed` at
    this one; that is None if it is only slow, or healthy. The highest rise is only for a server without a weight,
    where the alternative is to do nothing.

    A balancer that `keeps_clients` with their server does not even out the load, so one peer fills up well before the
    others. IACE would not see that, and any step can begin it. The peers then only take a server that they hardly miss.
    """
    if keeps_clients:
        share = 0.0 if 1.0 + missing <= RISE_MIN * (peers + 1) + ROUNDING else 1.0
        return Room(Limit.UNKNOWN_LOAD, share, share, share)
    rise = RISE_USUAL
    if failed is not None:
        rise = float(np.interp(failed, list(RISE_BY_FAILED_SHARE), list(RISE_BY_FAILED_SHARE.values())))

    def needed(rise: float) -> float:
        share = (1.0 + missing - rise * peers) / (1.0 - RETRY_SHARE * (failed or 0.0))
        return float(np.clip(math.ceil(100.0 * share - ROUNDING) / 100.0, 0.0, 1.0))

    for_good = needed(min(rise, RISE_USUAL))
    return Room(Limit.UNKNOWN_LOAD, for_good if has_weight else needed(rise), for_good, needed(RISE_MIN))


def allows_restart_with_unknown_load(peers: int, missing: float) -> bool:
    """Whether so many peers may do the work of one more server while it restarts, beside that of `missing` others.

    They get the highest rise, because it is brief, and the alternative is to leave a bad server without its repair.
    """
    return 1.0 + missing <= RISE_MAX * peers + ROUNDING


def _with_queues(needed: float, needed_for_good: float, unnoticed: float) -> Room:
    return Room(Limit.NEARLY_FULL if needed == 1.0 else Limit.QUEUES, needed, needed_for_good, unnoticed)


def _lowest_share(is_enough: Bools) -> float:
    return float(SHARES[is_enough].min(initial=1.0))
