"""Keeps what a report needs of all requests of a log: sums by server, route and client, and a few lines as proof."""

import math
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.backtest.logs.ordering import Batch, Tries
from controller.backtest.logs.timeline import Timeline
from metrics.fleet.requests.table import Answer, Bools, Indices, Integers, answers_of
from metrics.observation import Floats

STEPS_MAX = 1024
CLIENT_GROUPS = 16  # clients are only counted in groups, by a hash: one group with all failures shows one client
ROUTES_MAX = 8000  # of all services together; further ones count as one for each service
BUCKETS_PER_NAT, BUCKETS, SHORTEST_MS = 80 / math.log(10), 640, 0.01  # durations in steps of 3 %, up to 15 minutes
SAMPLES, SAMPLES_AT_ENDS, SAMPLES_MAX = 4, 100, 6000  # lines for each symptom: of a batch, and in all
# A client that leaves sooner than this has changed its mind, as in a search field, and no request has failed.
OVERDUE_TIMES = 3.0  # the usual duration on its route
OVERDUE_MIN_MS = 250.0


class By(IntEnum):
    """The tables of the timeline."""

    SERVER = 0  # all tries; the key is the server plus 1, and 0 has the requests without one
    ROUTE = 1  # what clients got, also in the next tables; the key is an index into `LogSums.routes`
    CLIENT = 2  # the key is the service times `CLIENT_GROUPS`, plus the group
    NETWORK = 3  # the same for groups of the clients' networks


class Sum(IntEnum):
    """The measures of the timeline."""

    REQUESTS = 0
    FAILED = 1  # with an error, or given up when its answer was overdue
    REJECTED = 2  # with a 4xx
    UNTIMED = 3  # without a duration that can be compared
    LOG_MS = 4  # the sum of the logarithms of the other durations, each plus its resolution
    RETRIED = 5  # failed tries that no client saw


class Sample(NamedTuple):
    """A line of the log that may prove something."""

    at_s: float
    symptom: Sum  # `LOG_MS` for a slow one
    service: int
    keys: tuple[int, ...]  # in each table
    text: Callable[[], str]


class ServerSums:
    """The requests of each server in the whole log."""

    def __init__(self) -> None:
        self.answers = np.zeros((0, len(Answer)), np.int64)
        self.durations = np.zeros((0, BUCKETS), np.uint32)  # of the good answers
        self.first_s, self.last_s = np.zeros(0), np.zeros(0)

    def add(self, tries: Tries, servers: int) -> None:
        """Add tries that have a server; there are so many `servers` by now."""
        self.resize(servers)
        server, answer = tries.server.astype(np.intp), answers_of(tries.status)
        np.add.at(self.answers.reshape(-1), server * len(Answer) + answer, 1)
        np.minimum.at(self.first_s, server, tries.at_s)
        np.maximum.at(self.last_s, server, tries.at_s)
        cells = server * BUCKETS + buckets_of(tries)
        is_good = (answer <= np.uint8(Answer.NOT_MODIFIED)) & (tries.logged_ms >= 0.0)
        np.add.at(self.durations.reshape(-1), cells[is_good], np.uint32(1))

    def resize(self, servers: int) -> None:
        """Make room for so many servers."""
        if more := max(servers - len(self.answers), 0):
            self.answers = np.pad(self.answers, ((0, more), (0, 0)))
            self.durations = np.pad(self.durations, ((0, more), (0, 0)))
            self.first_s = np.append(self.first_s, np.full(more, np.inf))
            self.last_s = np.append(self.last_s, np.full(more, -np.inf))


def buckets_of(tries: Tries) -> Integers:
    """The column of `ServerSums.durations` for the duration of each try."""
    bucket = BUCKETS_PER_NAT * np.log(np.fmax(tries.logged_ms, np.float32(SHORTEST_MS)) / np.float32(SHORTEST_MS))
    buckets: Integers = np.minimum(bucket + np.float32(0.5), BUCKETS - 1).astype(np.intp)
    return buckets


def quantile_ms(durations: Integers, share: float) -> float | None:
    """A quantile of a row of `ServerSums.durations`, with two digits; None without any."""
    sums = np.cumsum(durations)
    if not sums[-1]:
        return None
    bucket = int(sums.searchsorted(share * sums[-1]))
    return float(f"{SHORTEST_MS * math.exp(bucket / BUCKETS_PER_NAT):.2g}") if bucket else 0.0


class LogSums:
    """The requests of a log over time.

    Attributes:
        timeline: by `By` and `Sum`.
        routes: the service and the route of each key of `By.ROUTE`; the route is -1 for all further ones.
        samples: lines with each symptom, from all parts of the log.
        resolution_ms: what `Sum.LOG_MS` adds to a typical duration.
    """

    def __init__(self) -> None:
        self.timeline = Timeline(len(By), len(Sum), STEPS_MAX)
        self.routes: list[tuple[int, int]] = []
        self.samples: list[Sample] = []
        self.resolution_ms = 0.0
        self._route_keys = RouteKeys(self.routes, ROUTES_MAX)

    def add(self, batch: Batch) -> None:
        """Add a batch."""
        tries, is_first = batch.tries, not self.routes
        halves = tries.client.view("<i4").reshape(-1, 2)  # the hashes of the address and of its network
        groups = [tries.service * np.int32(CLIENT_GROUPS) + (half & (CLIENT_GROUPS - 1)) for half in halves.T]
        keys = [tries.server + np.int32(1), self._route_keys.of(tries.service, tries.route), *groups]
        answer = answers_of(tries.status)
        is_timed = (answer <= np.uint8(Answer.REDIRECT)) & (tries.took_ms >= 0.0) & (tries.took_ms < np.inf)
        log_ms = np.log(np.where(is_timed, tries.took_ms + tries.resolution_ms(), np.float32(1.0))).astype(np.float64)
        if not self.resolution_ms and is_timed.any():
            self.resolution_ms = float(tries.resolution_ms()[is_timed].mean())
        is_overdue = answer == np.uint8(Answer.GIVEN_UP)
        if is_overdue.any():
            is_overdue &= ~(tries.took_ms < _overdue_from_ms(keys[By.ROUTE], log_ms, is_timed))
        marks = {
            Sum.FAILED: (answer == np.uint8(Answer.ERROR)) | is_overdue,
            Sum.REJECTED: (answer >= np.uint8(Answer.NOT_FOUND)) & (answer <= np.uint8(Answer.REJECTED)),
            Sum.UNTIMED: ~is_timed,
        }
        rows, retried = {name: np.flatnonzero(mask) for name, mask in marks.items()}, np.flatnonzero(tries.is_retried)
        for table, cells in zip(By, self.timeline.cells(tries.at_s, keys), strict=True):
            self.timeline.add(table, Sum.REQUESTS, cells)
            self.timeline.add(table, Sum.LOG_MS, cells, log_ms)
            for measure, marked_rows in rows.items():
                self.timeline.add(table, measure, cells[marked_rows])
            if table is By.SERVER:
                self.timeline.add(table, Sum.RETRIED, cells[retried])
            elif retried.size:
                for measure, amounts in {Sum.REQUESTS: np.ones_like(log_ms), Sum.LOG_MS: log_ms, **marks}.items():
                    self.timeline.add(table, measure, cells[retried], -amounts[retried].astype(np.float64))
        symptoms = {name: rows[name] for name in (Sum.FAILED, Sum.REJECTED)}
        symptoms[Sum.LOG_MS] = _slowest(keys[By.ROUTE], log_ms, is_timed)
        # Masking a line takes long. The text of two batches is kept, so that theirs are only masked if they are shown.
        is_kept = is_first or batch.is_last
        for symptom, symptom_rows in symptoms.items():
            for row in spread(symptom_rows, SAMPLES_AT_ENDS if is_kept else SAMPLES):
                service_and_keys = int(tries.service[row]), tuple(int(key[row]) for key in keys)
                text = partial(batch.masked_line, int(tries.line[row]))
                self.samples.append(
                    Sample(
                        float(tries.at_s[row]), symptom, *service_and_keys, text if is_kept else partial(str, text())
                    )
                )
        if len(self.samples) > SAMPLES_MAX:
            self.samples = self.samples[::2]


class RouteKeys:
    """Numbers pairs, such as a service and a route, in `pairs`; from `limit` on, the second part of new ones is -1."""

    def __init__(self, pairs: list[tuple[int, int]], limit: int) -> None:
        self._pairs, self._limit = pairs, limit
        self._others: dict[int, int] = {}
        self._keys = np.zeros((0, 0), np.int32)  # plus 1; only the pages that are used take memory

    def of(self, first: Integers, second: Integers) -> NDArray[np.int32]:
        """The number of each pair."""
        shape = int(first.max()) + 1, int(second.max()) + 1
        if any(needed > size for needed, size in zip(shape, self._keys.shape, strict=True)):
            old_keys = self._keys
            self._keys = np.zeros(
                [n + n // 2 if n > size else size for n, size in zip(shape, old_keys.shape, strict=True)], np.int32
            )
            self._keys[old_keys.nonzero()] = old_keys[old_keys.nonzero()]
        flat, cells = self._keys.reshape(-1), first.astype(np.intp) * self._keys.shape[1] + second
        keys = flat.take(cells)
        if not keys.all():
            new, counts = np.unique(cells[keys == 0], return_counts=True)
            for cell in new[np.argsort(-counts, kind="stable")].tolist():
                flat[cell] = self._new_key(*divmod(cell, self._keys.shape[1])) + 1
            keys = flat.take(cells)
        return np.asarray(keys - np.int32(1))

    def _new_key(self, first: int, second: int) -> int:
        if len(self._pairs) < self._limit:
            self._pairs.append((first, second))
            return len(self._pairs) - 1
        if first not in self._others:
            self._others[first] = len(self._pairs)
            self._pairs.append((first, -1))
        return self._others[first]


def spread(rows: Indices, count: int) -> list[int]:
    """At most so many of the rows, from the first to the last."""
    chosen: list[int] = rows[np.linspace(0, len(rows) - 1, min(count, len(rows))).astype(np.intp)].tolist()
    return chosen


def _overdue_from_ms(route: Integers, log_ms: Floats, is_timed: Bools) -> Floats:
    """For each row, the wait after which an answer on its route is overdue."""
    usual_ms = np.exp(np.bincount(route, log_ms) / np.maximum(np.bincount(route, is_timed), 1))
    return np.asarray(np.maximum(OVERDUE_TIMES * usual_ms, OVERDUE_MIN_MS)[route])


def _slowest(route: Integers, log_ms: Floats, is_timed: Bools) -> Indices:
    """The slowest twentieth of some of the rows, beside the others of their route."""
    rows = np.flatnonzero(is_timed)
    rows = rows[:: len(rows) // 8000 + 1]
    if not rows.size:
        return rows
    route, log_ms = route[rows], log_ms[rows]
    excess = log_ms - (np.bincount(route, log_ms) / np.maximum(np.bincount(route), 1))[route]
    return np.asarray(rows[excess >= np.sort(excess)[-1 - len(rows) // 20]])
