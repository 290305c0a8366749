"""Counts each server's logged requests by outcome, and reconstructs how many it had open at each second.

A request was open from its logged end minus its duration until that end. A *try* is one attempt at one server.
"""

from enum import IntEnum

import numpy as np

from metrics.fleet.activity import WINDOWS_S
from metrics.fleet.positions import rearranged
from metrics.fleet.requests.table import NO_ANSWER, Answer, Bools, Indices, Requests, answers_of
from metrics.observation import Floats
from metrics.small_arrays import clipped, has_any

JITTER_S = 0.5  # how early or late a reading may be
SUMMED_S = tuple(window_s - JITTER_S for window_s in WINDOWS_S)  # the readings that are younger are in each window
OPEN_DELAY_S = 10  # the time after an instant by which nearly all requests that were open then have been logged
PROMPT_MIN = 10  # quick answers in the shortest window that show that a server has no queue
PROMPT_SHARE = 0.75  # share of its requests that such a server answers quickly
_GOLDEN = (5.0**0.5 - 1.0) / 2.0  # its multiples modulo 1 spread evenly (a low-discrepancy sequence)


class Tally(IntEnum):
    """What is counted of a server's tries."""

    TRIES = 0
    ERRORS = 1  # 5xx, and tries without a valid answer
    FAILED = 2  # only the tries without a valid answer
    GIVEN_UP = 3
    REJECTED = 4  # redirects and 4xx
    SLOW = 5  # clearly slower than the peers' on the same route
    BUSY_S = 6  # the sum of all durations, but for those of WebSockets
    MISSING = 7  # the estimated requests that a silent server has got
    FAILED_BY_CLIENT = 8  # bad answers of any kind that a single client may have caused
    SLOW_BY_CLIENT = 9  # slow answers that a single client may have caused
    QUICK = 10  # good answers that were timed, and not clearly slower than the peers'
    DECLINED = 11  # 4xx after which the balancer asked another server, as for a file that this one lacks


def tally(requests: Requests, was_slow: Bools, servers: int, repeated: Indices) -> Floats:
    """float64[len(Tally), servers], the counts of these requests; `repeated` is as in `RequestModel`.

    The caller fills in the rows `MISSING`, `QUICK` and `DECLINED`.
    """
    answer = answers_of(requests.status)
    took_ms = np.fmax(requests.took_ms, 0.0)
    weights = {
        Tally.TRIES: None,
        Tally.ERRORS: answer == Answer.ERROR,
        Tally.FAILED: requests.status == NO_ANSWER,
        Tally.GIVEN_UP: answer == Answer.GIVEN_UP,
        Tally.REJECTED: (answer >= Answer.REDIRECT) & (answer <= Answer.REJECTED),
        Tally.SLOW: was_slow,
        Tally.BUSY_S: took_ms / 1000.0 * (answer != Answer.UPGRADED),
    }
    counts = np.zeros((len(Tally), servers))
    for row, weight in weights.items():
        counts[row] = np.bincount(requests.server, weight, servers)
    if not repeated.size:
        return counts
    for row, is_bad in ((Tally.FAILED_BY_CLIENT, answer != Answer.GOOD), (Tally.SLOW_BY_CLIENT, was_slow)):
        counts[row] = np.bincount(requests.server[repeated], is_bad[repeated], servers)
    return counts


def answers_promptly(counts: Floats) -> Bools:
    """bool[servers], those that answer most requests quickly and well, by the `tally` of the shortest window.

    A queue delays every client, so the slow requests of a single client are left out.
    """
    relevant_tries = counts[Tally.TRIES] - counts[Tally.SLOW_BY_CLIENT]
    return np.asarray(counts[Tally.QUICK] >= np.maximum(PROMPT_MIN, PROMPT_SHARE * relevant_tries))


class OpenRequests:
    """How many requests each server had open at single instants, which shows its queues.

    A log tells that only once those requests have ended, so the numbers are `OPEN_DELAY_S` old.
    """

    def __init__(self) -> None:
        self._open = np.zeros((OPEN_DELAY_S + 1, 0))  # by the age of the instant in seconds; NaN if it was not observed
        self._at_s = 0

    @property
    def delayed(self) -> Floats:
        """float64[N], the open requests at the latest instant that is complete; NaN if it was not observed."""
        return self._open[-1]

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._open = rearranged(self._open, positions, np.nan)

    def interrupt(self) -> None:
        """Note that lines are missing."""
        self._open[:] = np.nan

    def add(self, at_s: float, requests: Requests) -> None:
        """Take in the requests that have ended by `at_s`."""
        instants, servers = self._open.shape
        passed = min(max(int(at_s) - self._at_s, 0), instants)
        self._at_s = int(at_s)
        self._open = np.concatenate([np.zeros((passed, servers)), self._open[: instants - passed]])
        end_s = requests.at_s
        if not has_any(end_s % 1.0):  # the log has whole seconds, so spread the ends over each second
            end_s = end_s + np.arange(1, len(end_s) + 1) * _GOLDEN % 1.0
        took_s = np.fmax(requests.took_ms, 0.0) / 1000.0 * (answers_of(requests.status) != Answer.UPGRADED)
        ages = self._at_s - end_s, self._at_s - end_s + took_s
        first, end = (clipped(np.ceil(age), 0, instants).astype(np.intp) * servers + requests.server for age in ages)
        # A difference array: +1 at the latest instant of each request, and -1 past its earliest one.
        changes = np.bincount(first, minlength=(instants + 1) * servers)
        changes -= np.bincount(end, minlength=(instants + 1) * servers)
        self._open += changes.reshape(instants + 1, servers).cumsum(axis=0)[:-1]
