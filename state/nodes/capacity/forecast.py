"""Forecasts what requests cost their users at servers whose capacity is unknown.

The method is Bayesian inference on a grid of queueing models. A server shows its capacity only when it is nearly full,
so no point estimate can be trusted.

1. Prior: a grid over the utilisation, and over the variability of arrivals and of work.
2. Likelihood: each model predicts the open requests of a window from those of the window before. Its errors follow
   Student's t distribution. A load that the servers have carried rules out the lower capacities, and a queue rules out
   the higher ones.
3. Prediction: the cost under another load is the posterior mean. A quantile of the posterior bounds the capacity.

A model is a G/G/c queue in the approximation of Sakasegawa (1977), blended with a fluid model for overload.
*Work* is a request's service time. Its *cost* is its response time in seconds, plus a penalty for users who give up.

Source: docs/capacity.md.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.account import PATIENCE_S
from metrics.observation import Floats, PerNode
from state.nodes.evidence.workload import HARM_TIMES

WINDOWS_MIN = 3  # the fewest windows that can tell a trend from chance
WORK_VARIATIONS = (0.7, 1.8)  # the coefficient of variation of a request's work
ARRIVAL_VARIATIONS = (0.15, 0.7)  # how unevenly requests reach a server; 1 is a Poisson process
WORK_NOISE = 0.05  # the relative error with which even the right model predicts the work
QUEUE_NOISE = 0.6  # the relative error with which it predicts the queue
DEGREES_OF_FREEDOM = 6.0  # of Student's distribution, so that one odd window decides nothing
WINDOW_WEIGHT = 0.5  # tempers the likelihood, since consecutive windows are correlated
PATIENT_TIMES = 4.0  # users of a slow service wait for so many usual response times

_UTILISATIONS = np.arange(0.08, 1.15, 0.045)
_UTILISATION, _WORK_VARIATION, _ARRIVAL_VARIATION = (
    grid.reshape(-1, 1) for grid in np.meshgrid(_UTILISATIONS, WORK_VARIATIONS, ARRIVAL_VARIATIONS)
)
_FORECAST_TIMES = np.array([0.25, 1.75])[:, None, None]  # when a wait is forecast, in multiples of the horizon
_PROBABILITY_MIN = 0.01  # models below this fraction of the highest probability are dropped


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


class Posterior(NamedTuple):
    """The queueing models of one server, with their probabilities. Each array is float64[G, 1].

    Attributes:
        capacity: the requests a second that the server can answer.
        work_s: how long a request takes without a queue.
        variability: the factor of Kingman's formula, which is 1 for random arrivals and work.
        pooled_servers: the number of servers that take their requests from one queue.
        probability: the probability of the model.
        patience_s: after which users give up. A failed request costs as much as that wait.
    """

    capacity: Floats
    work_s: Floats
    variability: Floats
    pooled_servers: Floats
    probability: Floats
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
        stochastic_part = (
            self.variability / self.pooled_servers * busy ** np.sqrt(2.0 * workers * self.pooled_servers + 2.0)
        )
        return np.asarray((excess + np.sqrt(excess**2 + 4.0 * after_s * self.capacity * stochastic_part)) / 2.0)

    def expected_cost_s(self, rates: Floats, open_now: float, horizon_s: float) -> Floats:
        """Return what a request is expected to cost its user at each of these rates."""
        rates = np.maximum(rates, 1e-3)
        after_s = horizon_s * _FORECAST_TIMES
        served = np.minimum(rates + np.maximum(open_now - self.workers, 0.0) / after_s, self.capacity)
        took_s = self.work_s + self.queue(rates, open_now, after_s) / served
        return np.asarray(self.probability[:, 0] @ self.cost_s(took_s).mean(axis=0))

    def cost_s(self, took_s: PerNode) -> Floats:
        """Return the cost of a mean wait. Ever more users give up as it nears their patience."""
        giving_up = np.square(2.0 * took_s / self.patience_s)  # many wait twice as long as the mean
        cost_s = took_s * (1.0 + giving_up)
        cost_s = np.minimum(cost_s, 2.0 * self.patience_s)
        return np.asarray(cost_s)

    def capacity_quantile(self, quantile: float) -> float:
        """Return this quantile of the server's capacity."""
        order = np.argsort(self.capacity[:, 0])
        probabilities = self.probability[order, 0]
        return float(np.interp(quantile, probabilities.cumsum() - probabilities / 2.0, self.capacity[order, 0]))


def fit(past: Past, usual_rate: float, request_limit: float | None = None) -> Posterior:
    """Return the posterior from the past of servers that usually get `usual_rate` requests a second.

    With a `request_limit`, the balancer sends a server only so many requests at a time, and queues the others itself.
    """
    before = past.open[:-1]
    rate = past.rate[1:]
    open_requests = past.open[1:]
    servers = past.servers[1:]
    durations_s = np.sort(open_requests / rate)
    # Behind a request limit, what looks like even arrivals may be one queue for all servers.
    is_shared = np.equal(_ARRIVAL_VARIATION, min(ARRIVAL_VARIATIONS)) & bool(request_limit)
    models = Posterior(
        capacity=usual_rate / _UTILISATION,
        work_s=np.full_like(_UTILISATION, durations_s[len(rate) // 4]),
        variability=np.where(is_shared, max(ARRIVAL_VARIATIONS), _ARRIVAL_VARIATION) * (0.3 + _WORK_VARIATION**2) / 2.0,
        pooled_servers=np.where(is_shared, servers[-1], 1.0),
        probability=np.sqrt(_UTILISATION),
        patience_s=max(PATIENCE_S, PATIENT_TIMES * float(durations_s[0])),
    )
    served = np.minimum(rate, models.capacity)
    noise = _WORK_VARIATION**2 / (rate * servers * past.window_s) + WORK_NOISE**2
    longest_s = (request_limit or np.inf) / models.capacity
    # Weighted least squares for the work. It is what the queue leaves unexplained, and the queue depends on it.
    for _ in range(2):
        queue = models.queue(rate, before, past.window_s)
        variance = (served * models.work_s) ** 2 * noise + WORK_NOISE**2
        variance += QUEUE_NOISE**2 * queue * (1.0 + queue) / np.sqrt(servers)
        work_s = ((open_requests - queue) * served / variance).sum(axis=1) / (served**2 / variance).sum(axis=1)
        models = models._replace(work_s=np.clip(work_s[:, None], 1.0 / models.capacity, longest_s))
    squared_errors = (open_requests - queue - served * models.work_s) ** 2 / variance
    deviance = (DEGREES_OF_FREEDOM + 1.0) * np.log1p(squared_errors / DEGREES_OF_FREEDOM) + np.log(variance)
    log_likelihood = -WINDOW_WEIGHT * deviance.sum(axis=1, keepdims=True) / 2.0
    probability = models.probability * np.exp(log_likelihood - log_likelihood.max())
    likely = probability[:, 0] > _PROBABILITY_MIN * probability.max()
    capacity, work_s, variability, pooled_servers = (field[likely] for field in models[:4])
    return Posterior(
        capacity,
        work_s,
        variability,
        pooled_servers,
        probability[likely] / probability[likely].sum(),
        models.patience_s,
    )
