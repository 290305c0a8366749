"""Chooses the share of its requests that a bad server keeps, so that all users together wait and fail least.

The method is one-step model predictive control. `cost_curve` predicts the mean cost of a request for each share on a
grid, with the queueing models of `forecast.py`. `best_share` takes the cheapest share that the peers have room for
(`room.py`). A penalty on every change gives hysteresis.

The choice is made anew every few seconds, so a first step, a further one and an undo are all the same decision. The
`is_…` functions are the further conditions for giving requests back. This module knows only numbers, and `watch.py`
connects it to the governor.

Source: docs/capacity.md.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats
from state.nodes.capacity.bad_server import BadServer
from state.nodes.capacity.peers import HORIZON_S, RETRY_SHARE, Group, Peers
from state.nodes.capacity.room import NOTICEABLE_RATIO, RISE_USUAL, SHARES, Limit, Room, by_forecast
from state.nodes.evidence.workload import HARM_TIMES

RISK_SHARE = 0.5  # a longer wait at the peers counts twice, up to this share of their response time
CHANGE_PENALTY = 0.1  # the penalty for changing a share, as a part of the cost of one server's requests
WITHHOLDING_PENALTY = 0.15  # the penalty for withholding a whole server, as a part of that cost
# Indices into the arrays of a `CostCurve`.
DRAIN = 0  # share 0
LOWEST_WEIGHT = 1  # the lowest share above 0
FULL = -2  # share 1
PRESENT = -1  # the share that the server has now


class CostCurve(NamedTuple):
    """The predicted costs for each share of a bad server. The arrays are for `SHARES`, and then for its present share.

    Attributes:
        costs_s: of a request in the whole group.
        peers_s: of a request at the peers.
        peers_rates: the requests a second of all peers.
        size: the number of servers in the group.
    """

    shares: Floats
    costs_s: Floats
    peers_s: Floats
    peers_rates: Floats
    peers: Peers
    size: int
    room: Room

    def added_rate(self, share: float) -> float:
        """Return the requests a second that the peers get in addition if the server keeps this share."""
        return float(np.interp(share, SHARES, self.peers_rates[:PRESENT]) - self.peers_rates[FULL])

    def cost_s(self, share: float) -> float:
        """Return the cost of a request in the whole group if the server keeps this share."""
        return float(np.interp(share, SHARES, self.costs_s[:PRESENT]))


def cost_curve(bad: BadServer, group: Group, demand: float) -> CostCurve | None:
    """Forecast the users' cost for each share of a bad server; None until its peers are known.

        cost = (server_rate * server_cost + peers_rate * (peers_cost + risk)) / demand + penalty

    A request costs its wait, and the users' patience more if it fails. The peers get all other requests of the
    `demand`, and the second tries. `risk` counts the first part of their added wait again, since the forecast may be
    wrong. `penalty` is that of withholding a server which a surge may need, and grows with the time to see that.
    """
    peers = group.peers(demand)
    if peers is None:
        return None
    patience_s = peers.posterior.patience_s
    shares = np.append(SHARES, bad.share)
    server_rates = np.minimum(bad.parts(shares) / group.size, 1.0) * demand
    wait_s = bad.wait_cost_s(server_rates, peers.posterior)

    # Users send a part of their failed requests again, also of those that they gave up. That adds to the load.
    given_up = np.clip(wait_s / patience_s - 1.0, 0.0, 1.0)
    repeated = np.maximum(bad.repeated * bad.failed, RETRY_SHARE * given_up)
    server_rates /= 1.0 - np.minimum(repeated, RETRY_SHARE) * server_rates / demand  # some second tries come back to it
    peers_rates = np.maximum(demand - group.elsewhere - server_rates * (1.0 - repeated), 0.0)
    peers_s = peers.cost_s(peers_rates)
    usual_s = peers_s[FULL]

    if bad.only_fails:  # errors are its whole fault, so a longer wait than at its peers is chance
        wait_s = np.minimum(wait_s, usual_s)
    # A failure that is sent again costs no patience, and the failures that the peers have too would stay anyway.
    failure_cost_s = patience_s * (1.0 - bad.repeated) * max(0.0, bad.failed - peers.failed)
    server_s = (1.0 - bad.failed) * wait_s + failure_cost_s
    if bad.is_spared:  # it gets its requests when the peers are busy, so these would have waited there too
        server_s -= (1.0 - bad.full_pull) * np.clip(server_s - usual_s, 0.0, 2.0 * usual_s)
    if bad.looks_bad and not bad.only_fails:  # the means may miss its fault, such as a slow route or a bad gauge
        server_s = np.maximum(server_s, NOTICEABLE_RATIO**2 * usual_s)
    penalty_s = WITHHOLDING_PENALTY * peers.horizon_s / HORIZON_S * usual_s * (1.0 - shares) / group.size
    costs_s = (server_rates * server_s + peers_rates * _with_risk_premium(peers_s, usual_s)) / demand + penalty_s
    room = by_forecast(peers, peers_rates[:PRESENT], peers_s[:PRESENT], peers_rates[PRESENT])
    return CostCurve(shares, costs_s, peers_s, peers_rates, peers, group.size, room)


def best_share(curve: CostCurve, lowest: float, *, has_weight: bool, is_cautious: bool = False) -> float:
    """Return the share from `lowest` on that costs least, including the penalty of the change.

    No gain is worth more requests than the peers have room for. The forecast knows little about loads that they have
    never had, so a small step of a weight may test for more room, if it would show at once and is likely to fit.

    IACE `is_cautious` after an undo, in a surge, and once the peers have slowed down. It then makes no test, and a
    lower share must halve the cost.

    Without a weight, a server gets all of its requests or none. With one, it is drained among busy peers only if that
    is clearly better than the lowest weight, which can be corrected and shows its recovery. If the peers have room for
    good, a drain takes the place of the lowest weight.
    """
    if curve.peers_s[FULL] > curve.peers.posterior.patience_s / 2.0:  # so many users give up that nothing is gained
        return 1.0
    shares = curve.shares
    present = float(shares[PRESENT])
    is_allowed = shares >= min(lowest, present)
    can_be_set = has_weight | (shares == 0.0) | (shares == 1.0)
    peers_can_take = _peers_can_take(curve, has_weight=has_weight, is_cautious=is_cautious)
    is_possible = is_allowed & can_be_set & peers_can_take
    is_dominated = _is_dominated(curve, has_weight=has_weight, may_drain=bool(is_possible[DRAIN]))
    is_candidate = is_possible & ~is_dominated
    is_candidate[FULL] = True  # so that there is always a result
    change_penalty_s = CHANGE_PENALTY / curve.size * curve.costs_s[PRESENT] * (shares != present)
    costs_s = np.where(is_candidate, curve.costs_s + change_penalty_s, np.inf)
    return float(shares[np.argmin(costs_s)])


def with_probable_room(curve: CostCurve) -> CostCurve:
    """Return the curve with room for a drain if the peers can probably answer all requests."""
    if curve.peers_rates[DRAIN] > curve.peers.probable_capacity:
        return curve
    return curve._replace(room=curve.room._replace(needed=0.0))


def is_overloaded(curve: CostCurve, before_s: float) -> bool:
    """Whether the peers probably get more than they can answer, and requests there cost twice their `before_s`.

    That is undone however bad the fault is. Once users give up in a queue, their second tries keep it going.
    """
    peers = curve.peers
    lacks_room = curve.shares[PRESENT] < curve.room.needed
    lacks_capacity = curve.peers_rates[PRESENT] > peers.probable_capacity
    return bool(lacks_room and lacks_capacity and peers.cost_now_s > HARM_TIMES * before_s)


def is_worth_undoing(curve: CostCurve, share: float) -> bool:
    """Whether users clearly gain if the server's share rises to `share`, which gives them its fault again.

    A queue by chance looks like the beginning of an overload. So a request at the fullest peers must already cost as
    much as it would with the full share, or a quarter of the users' patience.
    """
    peers = curve.peers
    costs_s = curve.costs_s
    has_begun = peers.cost_now_s >= min(costs_s[FULL], peers.posterior.patience_s / 4.0)
    return bool(has_begun and costs_s[PRESENT] >= (1.0 + CHANGE_PENALTY) * curve.cost_s(share))


def is_risk_without_gain(steady: CostCurve, share: float) -> bool:
    """Whether the peers get more than they have room for, although the recent forecasts prefer the higher `share`."""
    lacks_room = steady.shares[PRESENT] < steady.room.needed
    return bool(lacks_room and steady.costs_s[PRESENT] > steady.cost_s(share))


def is_worth_ending(curve: CostCurve, *, is_demand_rising: bool) -> bool:
    """Whether a drained server, or one on probation, should get more requests, which may soon be all of them.

    Its weight can be lowered again later. Until then, users must not fare far worse than now. While the demand rises,
    the forecast lags behind it, so the first sign of a shortage is enough.
    """
    present_s, full_s = curve.costs_s[[PRESENT, FULL]]
    has_clear_gain = present_s > min(NOTICEABLE_RATIO * curve.costs_s.min(), full_s)
    return is_demand_rising or bool(has_clear_gain and full_s <= HARM_TIMES * present_s)


def steady_costs_s(curves: Sequence[CostCurve]) -> Floats:
    """Return the median costs of these curves, for the shares of the last one.

    A single curve would take every lull in the traffic for room.
    """
    costs_s = np.median([earlier.costs_s[:PRESENT] for earlier in curves], axis=0)
    return np.append(costs_s, np.interp(curves[-1].shares[PRESENT], SHARES, costs_s))


def is_worth_moving(curve: CostCurve, rate: float, saved_s: float) -> bool:
    """Whether users gain if the last `rate` requests a second leave the server, and each of them saves `saved_s`."""
    # The requests a second of the peers, before and after the move.
    rates = np.maximum(curve.peers_rates[DRAIN] - np.array([rate, 0.0]), 0.0)
    peers_s = curve.peers.cost_s(rates)
    before_s, after_s = _with_risk_premium(peers_s, peers_s[0])
    if not curve.room.allows(0.0, is_reversible=False):  # moved sessions cannot be taken back
        return False
    return bool(rate * saved_s > rates[1] * (after_s - before_s))


def _peers_can_take(curve: CostCurve, *, has_weight: bool, is_cautious: bool) -> Bools:
    """For each share, whether the peers may be given the rest; see `best_share`."""
    shares = curve.shares
    has_capacity = curve.peers_rates <= curve.peers.probable_capacity
    keeps_needed_share = shares >= min(curve.room.needed, shares[PRESENT])
    has_room = (keeps_needed_share & has_capacity) if has_weight else keeps_needed_share
    if is_cautious:
        is_lower = shares < shares[PRESENT]
        return np.asarray(has_room & (_is_far_better(curve) | ~is_lower))
    # In a nearly full service, a lull would sooner or later pass for a gain.
    may_test = has_weight and curve.peers.show_overload_clearly and curve.room.limit is not Limit.NEARLY_FULL
    is_small_step = curve.peers_rates <= (1.0 + RISE_USUAL) * curve.peers_rates[PRESENT]
    is_better = (1.0 + CHANGE_PENALTY) * curve.costs_s < curve.costs_s[PRESENT]
    return np.asarray(has_room | (may_test & is_small_step & is_better & has_capacity))


def _is_dominated(curve: CostCurve, *, has_weight: bool, may_drain: bool) -> Bools:
    """For each share, whether it is a drain that gives way to the lowest weight, or the reverse."""
    is_dominated = np.zeros(len(curve.shares), np.bool_)
    has_busy_peers = not curve.room.allows(0.0, is_reversible=False)
    if has_weight and has_busy_peers:
        # The lowest weight can be corrected, and shows the server's recovery. So a drain must be clearly better.
        beats_lowest_weight = curve.costs_s[LOWEST_WEIGHT] > NOTICEABLE_RATIO * curve.costs_s[DRAIN]
        is_dominated[DRAIN] = not (beats_lowest_weight or _is_far_better(curve)[DRAIN])
    else:
        is_dominated[LOWEST_WEIGHT] = may_drain
    return is_dominated


def _is_far_better(curve: CostCurve) -> Bools:
    """For each share, whether it costs less than half as much as the full share."""
    return np.asarray(HARM_TIMES * curve.costs_s < curve.costs_s[FULL])


def _with_risk_premium(peers_s: Floats, usual_s: float) -> Floats:
    """Return the cost at the peers with the first part of their added wait counted twice, as the forecast may err."""
    return np.asarray(peers_s + np.minimum(peers_s - usual_s, RISK_SHARE * usual_s))
