"""Forecasts what requests cost their users at servers whose capacity is unknown.

A server shows its capacity only when it is nearly full, so no single estimate can be trusted. This module keeps a grid
of guesses instead. Each guess predicts the open requests of every recent window from those of the window before, and is
believed as far as it was right. A load that the servers have carried rules out the lower capacities, and a queue rules
out the higher ones. The same formula then predicts the wait under another load.

Source: docs/capacity.md.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.account import PATIENCE_S
from metrics.observation import Floats, PerNode
from state.nodes.evidence.workload import HARM_TIMES

WINDOWS_MIN = 3  # from which a trend can be told from chance
SPREADS = (0.7, 1.8)  # how much the work of requests may vary, as a multiple of its mean
UNEVENNESS = (0.15, 0.7)  # how unevenly requests may reach a server; 1 is at random
WORK_NOISE = 0.05  # the relative error with which even the right guess predicts the work
QUEUE_NOISE = 0.6  # the same for the queue
DEGREES = 6.0  # of Student's distribution, so that one odd window decides nothing
INDEPENDENCE = 0.5  # the weight of a window, since consecutive ones are alike
PATIENT_TIMES = 4.0  # users of a slow service wait for so many usual response times

_UTILISATIONS = np.arange(0.08, 1.15, 0.045)
_BUSY, _SPREAD, _UNEVEN = (grid.reshape(-1, 1) for grid in np.meshgrid(_UTILISATIONS, SPREADS, UNEVENNESS))
_MOMENTS = np.array([0.25, 1.75])[:, None, None]  # at which a wait is forecast, in multiples of the horizon
_NEGLIGIBLE = 0.01  # of the best guess's chance


class Past(NamedTuple):
    """The work of some equal servers in consecutive windows, the latest one last.

    Attributes:
        rate, open: float64[W], the requests a second and the open requests of one server.
        servers: float64[W], the number of servers of which those are the mean.
        window_s: the length of a window.
    """

    rate: Floats
    open: Floats
    servers: Floats
    window_s: float

    def comparable(self) -> Past:
        """Return it without the windows that had far fewer and yet far slower requests than the latest ones.

        No queue explains that. The requests are lighter now, as in a scan for missing pages.
        """
        rate = self.rate[-WINDOWS_MIN:].mean()
        open_requests = self.open[-WINDOWS_MIN:].mean()
        is_other = (HARM_TIMES * self.rate < rate) & (self.open / self.rate > HARM_TIMES * open_requests / rate)
        is_other[-WINDOWS_MIN:] = False
        return Past(self.rate[~is_other], self.open[~is_other], self.servers[~is_other], self.window_s)


class Guesses(NamedTuple):
    """Possible servers. Each array is float64[G, 1].

    Attributes:
        capacity: the requests a second that the server can answer.
        work_s: how long a request takes without a queue.
        variability: the factor of Kingman's formula, which is 1 for random arrivals and work.
        sharing: the number of servers that take their requests from one queue.
        chance: the probability of the guess.
        patience_s: after which users give up. A failed request costs as much as that wait.
    """

    capacity: Floats
    work_s: Floats
    variability: Floats
    sharing: Floats
    chance: Floats
    patience_s: float

    @property
    def workers(self) -> Floats:
        """The requests that the server can work on at a time."""
        return np.maximum(self.capacity * self.work_s, 1.0)

    def queue(self, rate: Floats, open_now: PerNode, after_s: PerNode) -> Floats:
        """Return the waiting requests after a time at this rate.

        Below the capacity it tends to Sakasegawa's formula (1977), and above it to a backlog that grows steadily.
        """
        workers = self.workers
        excess = np.maximum(open_now - workers, 0.0) + after_s * (rate - self.capacity)
        busy = np.minimum(rate / self.capacity, 1.0)
        by_chance = self.variability / self.sharing * busy ** np.sqrt(2.0 * workers * self.sharing + 2.0)
        return np.asarray((excess + np.sqrt(excess**2 + 4.0 * after_s * self.capacity * by_chance)) / 2.0)

    def expected_cost_s(self, rates: Floats, open_now: float, horizon_s: float) -> Floats:
        """Return what a request is expected to cost its user at each of these rates."""
        rates = np.maximum(rates, 1e-3)
        after_s = horizon_s * _MOMENTS
        served = np.minimum(rates + np.maximum(open_now - self.workers, 0.0) / after_s, self.capacity)
        took_s = self.work_s + self.queue(rates, open_now, after_s) / served
        return np.asarray(self.chance[:, 0] @ self.cost_s(took_s).mean(axis=0))

    def cost_s(self, took_s: PerNode) -> Floats:
        """Return the cost of a mean wait. Ever more users give up as it nears their patience."""
        giving_up = np.square(2.0 * took_s / self.patience_s)  # many wait twice as long as the mean
        cost_s = took_s * (1.0 + giving_up)
        cost_s = np.minimum(cost_s, 2.0 * self.patience_s)
        return np.asarray(cost_s)

    def least_capacity(self, doubt: float) -> float:
        """Return the capacity that the server has at least, except with the probability `doubt`."""
        order = np.argsort(self.capacity[:, 0])
        chances = self.chance[order, 0]
        return float(np.interp(doubt, chances.cumsum() - chances / 2.0, self.capacity[order, 0]))


def fit(past: Past, usual_rate: float, request_limit: float | None = None) -> Guesses:
    """Return the guesses that explain the past of servers that usually get `usual_rate` requests a second.

    With a `request_limit`, the balancer sends a server only so many requests at a time, and queues the others itself.
    """
    before = past.open[:-1]
    rate = past.rate[1:]
    open_requests = past.open[1:]
    servers = past.servers[1:]
    durations_s = np.sort(open_requests / rate)
    is_shared = np.equal(_UNEVEN, min(UNEVENNESS)) & bool(request_limit)  # short queues may then be one queue
    guesses = Guesses(
        capacity=usual_rate / _BUSY,
        work_s=np.full_like(_BUSY, durations_s[len(rate) // 4]),
        variability=np.where(is_shared, max(UNEVENNESS), _UNEVEN) * (0.3 + _SPREAD**2) / 2.0,
        sharing=np.where(is_shared, servers[-1], 1.0),
        chance=np.sqrt(_BUSY),
        patience_s=max(PATIENCE_S, PATIENT_TIMES * float(durations_s[0])),
    )
    served = np.minimum(rate, guesses.capacity)
    noise = _SPREAD**2 / (rate * servers * past.window_s) + WORK_NOISE**2
    longest_s = (request_limit or np.inf) / guesses.capacity
    for _ in range(2):  # the work is what the queue leaves unexplained, and the queue depends on the work
        queue = guesses.queue(rate, before, past.window_s)
        variance = (served * guesses.work_s) ** 2 * noise + WORK_NOISE**2
        variance += QUEUE_NOISE**2 * queue * (1.0 + queue) / np.sqrt(servers)
        work_s = ((open_requests - queue) * served / variance).sum(axis=1) / (served**2 / variance).sum(axis=1)
        guesses = guesses._replace(work_s=np.clip(work_s[:, None], 1.0 / guesses.capacity, longest_s))
    errors = (open_requests - queue - served * guesses.work_s) ** 2 / variance
    surprise = (DEGREES + 1.0) * np.log1p(errors / DEGREES) + np.log(variance)
    nats = -INDEPENDENCE * surprise.sum(axis=1, keepdims=True) / 2.0
    chance = guesses.chance * np.exp(nats - nats.max())
    likely = chance[:, 0] > _NEGLIGIBLE * chance.max()
    capacity, work_s, variability, sharing = (field[likely] for field in guesses[:4])
    return Guesses(capacity, work_s, variability, sharing, chance[likely] / chance[likely].sum(), guesses.patience_s)
