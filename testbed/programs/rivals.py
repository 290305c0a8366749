"""Published tuners that run a simulated program online, with all the help that an owner could give them.

Each starts only when a limit is broken, knows the KPIs' window and the program's delay, stops at the first setting that
holds the limits, and returns to its best one when its tries are used up. A setting is a point in the unit cube.
"""

import math
from collections.abc import Callable, Generator
from statistics import fmean

import numpy as np

from metrics.observation import Floats
from testbed.programs.cases import Case

TRIES = 40
REST_S = 600  # after a search that has not ended the violation

type Proposals = Generator[Floats, float]  # yields a point, and gets its violation
type Method = Callable[[Floats, float, np.random.Generator], Proposals]  # from the present point and its violation


def tpe(start: Floats, violation: float, random: np.random.Generator) -> Proposals:
    """Optuna's default sampler."""
    import optuna  # noqa: PLC0415 - only the benchmark needs it

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    space = {str(axis): optuna.distributions.FloatDistribution(0.0, 1.0) for axis in range(len(start))}
    study = optuna.create_study(
        sampler=optuna.samplers.TPESampler(seed=int(random.integers(2**31)), n_startup_trials=5)
    )
    params = dict(zip(space, start.tolist(), strict=True))
    study.add_trial(optuna.trial.create_trial(params=params, distributions=space, value=violation))
    while True:
        trial = study.ask(space)
        study.tell(trial, (yield np.array([trial.params[axis] for axis in space])))


def trust_region(radius: float) -> Method:
    """A local Gaussian process with a Matérn 5/2 kernel and a lower confidence bound (OnlineTune, arXiv:2203.14473)."""

    def kernel(first: Floats, second: Floats) -> Floats:
        distances = math.sqrt(5.0) * np.linalg.norm(first[:, None] - second[None], axis=-1) / (2.0 * radius)
        return np.asarray((1.0 + distances + distances**2 / 3.0) * np.exp(-distances))

    def method(start: Floats, violation: float, random: np.random.Generator) -> Proposals:
        points, values = [start], [violation]
        while True:
            tried, measured = np.array(points), np.array(values)
            candidates = (tried[measured.argmin()] + random.uniform(-radius, radius, (200, len(start)))).clip(0.0, 1.0)
            shared = kernel(tried, candidates)
            weights = np.linalg.solve(kernel(tried, tried) + 0.02 * np.eye(len(tried)), shared)
            mean = (measured - measured.mean()) / (measured.std() or 1.0) @ weights
            deviation = np.sqrt((1.0 - (weights * shared).sum(axis=0)).clip(0.0))
            points.append(candidates[(mean - deviation).argmin()])
            values.append((yield points[-1]))

    return method


def two_point(delta: float, rate: float) -> Method:
    """A gradient from two points in a random direction, and a step by RMSprop (SelfTune, NSDI 2023)."""

    def method(start: Floats, _violation: float, random: np.random.Generator) -> Proposals:
        centre, mean_square = start, np.zeros(len(start))
        while True:
            direction = random.standard_normal(len(start))
            direction /= np.linalg.norm(direction)
            ahead = yield (centre + delta * direction).clip(0.0, 1.0)
            behind = yield (centre - delta * direction).clip(0.0, 1.0)
            gradient = (ahead - behind) / (2.0 * delta) * direction
            mean_square = 0.9 * mean_square + 0.1 * gradient**2
            centre = (centre - rate * gradient / np.sqrt(mean_square + 1e-12)).clip(0.0, 1.0)

    return method


def tune(case: Case, method: Method, measured_s: int) -> Case:
    """Run a case under a method that measures each setting for so long, or for the KPIs' window."""
    random = np.random.default_rng(0)
    rests_until_s = 0
    while case.time_s < case.duration_s:
        violation = _measure(case, measured_s)
        if not violation or case.time_s < rests_until_s:
            continue
        best = (violation, case.values)
        proposals = method(_point(case), violation, random)
        point = next(proposals)
        for _ in range(TRIES):
            case.values = _values(case, point)
            violation = _measure(case, measured_s, case.program.responds_in_s)
            best = min(best, (violation, case.values), key=lambda result: result[0])
            if not violation or case.time_s >= case.duration_s:
                break
            point = proposals.send(violation)
        case.values = best[1]
        rests_until_s = case.time_s + REST_S * bool(best[0])
    return case


def _measure(case: Case, measured_s: int, delay_s: int = 0) -> float:
    """The violation by the readings that show only the present values."""
    first_s = case.time_s + delay_s + case.window_s
    readings = []
    while not readings or case.time_s < first_s + measured_s - case.window_s:
        reading = case.tick()
        if case.time_s >= first_s:
            readings.append(reading)
    means = {name: fmean(reading[name] for reading in readings) for name in case.limits}
    return sum(max(0.0, math.log(means[name] / limit)) for name, limit in case.limits.items())


def _point(case: Case) -> Floats:
    shares = []
    for name, limits in case.ranges.items():
        value = case.values[name]
        is_linear = limits.low <= 0
        shares.append(
            (value - limits.low) / (limits.high - limits.low)
            if is_linear
            else math.log(value / limits.low) / math.log(limits.high / limits.low)
        )
    return np.array(shares).clip(0.0, 1.0)


def _values(case: Case, point: Floats) -> dict[str, float]:
    values = {}
    for share, (name, limits) in zip(point, case.ranges.items(), strict=True):
        is_linear = limits.low <= 0
        value = (
            limits.low + share * (limits.high - limits.low)
            if is_linear
            else limits.low * (limits.high / limits.low) ** share
        )
        values[name] = float(round(value) if limits.is_whole else value)
    return values
