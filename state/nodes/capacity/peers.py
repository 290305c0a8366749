"""Derives from the recent work of a group how many requests its users send, and what its healthy servers can take.

The demand is a moving average, less the estimated retries. To follow a surge, it rises to the highest Poisson lower
confidence bound among the means of the latest 1, 2, ... windows, or to such a mean itself if that is clearly higher.

The capacity comes from the Bayesian queueing models of `forecast.py`. They are fitted to the peers with the most
requests, which fill up first.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.account import PATIENCE_S
from metrics.observation import Bools, Floats
from state.nodes.capacity import forecast
from state.nodes.capacity.forecast import WINDOWS_MIN, Past, Posterior
from state.nodes.evidence.queueing import MORE_DEVIATIONS
from state.nodes.evidence.workload import EVEN_SHARE_MIN, Work

RETRY_SHARE = 0.3  # the share of failed requests that users are assumed to send again
DEMAND_S = 45.0  # the length of the moving average of the demand
HORIZON_S = 18.0  # how long an overload of the peers lasts until it is undone, besides two ticks to see it


class Peers(NamedTuple):
    """The forecast for the healthy servers of a group. Rates are requests a second of all of them together.

    Attributes:
        posterior: the queueing models for one of the peers that fill up first.
        part: the part of the peers' requests that it gets.
        open_now: its open requests.
        cost_now_s: what a request there costs its user, as measured.
        failed: the share of its requests that fail.
        horizon_s: how far ahead their wait is forecast.
        is_seen_promptly: whether a step takes effect at once, and the source shows its overload in seconds.
        keep_clients: whether clients stay with their server. One peer then fills up first, which looks like a fault.
    """

    posterior: Posterior
    part: float
    open_now: float
    cost_now_s: float
    failed: float
    horizon_s: float
    is_seen_promptly: bool
    keep_clients: bool

    def cost_s(self, rates: Floats) -> Floats:
        """Return what a request is expected to cost its user at each of these rates."""
        return self.posterior.expected_cost_s(self.part * rates, self.open_now, self.horizon_s)

    def capacity(self, quantile: float) -> float:
        """Return this quantile of the rate that they can answer."""
        return self.posterior.capacity_quantile(quantile) / self.part

    @property
    def probable_capacity(self) -> float:
        """The median of the estimated rate that they can answer."""
        return self.capacity(quantile=0.5)

    @property
    def show_overload_clearly(self) -> bool:
        """Whether even a small overload would show at once, and as such."""
        return self.is_seen_promptly and not self.keep_clients


class Group(NamedTuple):
    """The servers that share some requests.

    Attributes:
        past: float64[4, W, n], the fields of `Work` of all of them in consecutive windows; NaN where unknown.
        is_peer: bool[n], the healthy ones that have their full weight.
        size: how many would serve without IACE.
        elsewhere: the requests a second of those that are neither peers nor the server in question.
        request_limit: the requests that the balancer sends a peer at a time at most; None without a limit.
        is_seen_promptly, keep_clients: as in `Peers`.
    """

    past: Floats
    is_peer: Bools
    size: int
    elsewhere: float
    window_s: float
    tick_s: float
    request_limit: int | None = None
    is_seen_promptly: bool = True
    keep_clients: bool = False

    def demand(self, repeated: float) -> float:
        """Return the requests a second of users, without the second tries for a `repeated` share of errors."""
        started, _, errors, open_requests = self._recent[:, ::-1]
        is_given_up = open_requests > PATIENCE_S * started
        second_tries = np.where(is_given_up, RETRY_SHARE * started, repeated * np.minimum(errors, started))
        rates = np.nansum(started - second_tries * ~self.is_peer, axis=1)
        rates = rates[rates > 0.0] if rates.any() else np.array([1e-3])
        windows = np.arange(1, len(rates) + 1)
        means = rates.cumsum() / windows
        deviation = np.sqrt(means[-1] / windows / self.window_s)
        lower_bounds = means - MORE_DEVIATIONS * deviation
        # A surge may fill only a part of these windows, so its rate is at least their mean.
        is_surge = lower_bounds - deviation > means[-1]
        return float(max(means[-1], np.where(is_surge, means, lower_bounds).max()))

    def peers(self, demand: float) -> Peers | None:
        """Return the forecast for the peers; None until enough of their work is known."""
        is_known = self.is_peer & (self.past[0] > 0.0) & np.isfinite(self.past).all(axis=0)
        recent_rates = self._recent[0]
        is_recent = is_known[-len(recent_rates) :]
        rates = recent_rates.sum(axis=0, where=is_recent) / np.maximum(is_recent.sum(axis=0), 1)
        poisson_noise = np.sqrt(rates.max() / (len(recent_rates) * self.window_s))
        # A higher weight or a hash gives some peers more requests than the others.
        fills_first = (rates > 0.0) & (rates + poisson_noise >= EVEN_SHARE_MIN * rates.max())
        is_known &= fills_first
        servers = is_known.sum(axis=1)
        if np.count_nonzero(servers) < WINDOWS_MIN or not rates.any():
            return None
        has_data = servers > 0
        rate, ended, errors, open_requests = self.past.sum(axis=2, where=is_known)[:, has_data] / servers[has_data]
        past = Past(rate, open_requests, servers[has_data], self.window_s).comparable()
        return Peers(
            posterior=forecast.fit(past, demand / self.size, self.request_limit),
            part=float(rates[fills_first].mean() / rates.sum()),
            open_now=float(open_requests[-1]),
            cost_now_s=Work(rate[-1], ended[-1], errors[-1], open_requests[-1]).harm_s,
            failed=float(errors[-WINDOWS_MIN:].sum() / rate[-WINDOWS_MIN:].sum()),
            horizon_s=HORIZON_S + 2.0 * self.tick_s,
            is_seen_promptly=self.is_seen_promptly,
            keep_clients=self.keep_clients,
        )

    @property
    def _recent(self) -> Floats:
        return self.past[:, -max(2, round(DEMAND_S / self.window_s)) :]
