"""Gives the requests of a past log to the model: in long intervals, but second by second where a fault begins.

This finds the faults in the log as it was written. What IACE would have done about them is decided in `daemon.py`.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from controller.backtest.logs.present_servers import PresentServers
from controller.backtest.logs.verdicts import Verdict, Verdicts, key_of
from metrics.excuses import Excuse
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.scores import AGAINST_OWN_PAST, AGAINST_PEERS, SIGN_NATS
from metrics.fleet.detector.starts import MISSED_MIN, PAUSE_S
from metrics.fleet.detector.warm_ups import WARM_UP_S
from metrics.fleet.requests.faults import Fault
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Answer, Bools, Indices, Integers, Requests, answers_of, run_starts
from metrics.observation import PerNode

INTERVAL_S = 60.0  # a longer one would dilute a short fault
REQUESTS_MIN = 2000  # of such an interval; a short log has `PARTS` squared intervals all the same
REQUESTS_MAX = 6000  # of such an interval, in the busiest service
LASTING_INTERVALS = 3.5  # for which a fault must last, so that their length does not delay its proof
PARTS = 8  # an interval in which a fault may begin is at most this part of the fault's age
WAIT_MAX_S = 120.0  # a hang whose requests wait for longer is still found, but not to the second


class _Judged(NamedTuple):
    """An interval that the model has taken in."""

    edges: Indices  # the first row of each of its seconds, and the end of the last one
    to_s: float
    ended: list[Fault]
    open_faults: list[Fault]
    showing: list[Fault]  # each with its present excuse
    was_slow: Bools


class PacedModel:
    """Judges the batches of one pass over a log, and appends what it finds to `verdicts`.

    Attributes:
        model: the daemon's. It has its own positions for the servers; all results have the log's numbers.
        warm_up_s, slower_by_ms: these settings of each server; set them before `add`.
    """

    def __init__(self, verdicts: list[Verdict]) -> None:
        self.model = RequestModel()
        self._servers = PresentServers()
        self._verdicts = Verdicts(verdicts)
        self.warm_up_s: PerNode = WARM_UP_S
        self.slower_by_ms: PerNode = 0.0
        self._first_s = math.inf
        self._judged: list[_Judged] = []  # of the current batch
        self._showing: list[Fault] = []  # before that batch
        self._earlier: RequestModel | None = None  # the model before the latest interval, if that can be divided
        self._stood_out = set[tuple[int, int]]()  # the symptoms and servers that did so in the latest long interval

    def add(self, requests: Requests, service_of: Integers) -> tuple[list[Fault], Bools]:
        """Take in the requests of some whole seconds, in the order of time.

        Returns the faults that have ended, and whether each request was clearly slow.
        """
        self._first_s = min(self._first_s, math.floor(requests.at_s[0]))
        has_requests = np.bincount(requests.server, minlength=len(service_of)) > 0
        ended = self._drop_departed(has_requests)
        self._servers.admit(has_requests)
        self._follow(service_of[self._servers.numbers])
        requests = self._servers.by_position(requests)
        self._judged, self._earlier = [], None
        for edges in _intervals(requests, self.model.group):
            self._judge(requests, edges, is_long=True)
        for interval in self._judged:
            self._verdicts.add(interval.to_s, interval.showing, [*interval.ended, *interval.open_faults])
        self._showing = self._judged[-1].showing
        ended += [fault for interval in self._judged for fault in interval.ended]
        return ended, np.concatenate([interval.was_slow for interval in self._judged])

    def open_faults(self) -> list[Fault]:
        """Return the faults that `add` has not returned yet, apart from silences."""
        return self._servers.by_number(self.model.open_faults())

    def silent(self) -> list[Fault]:
        """Return the silences that have not ended."""
        return self._servers.by_number(self.model.silent())

    def _drop_departed(self, has_requests: Bools) -> list[Fault]:
        """Remove the servers that have long been gone from the model, and return their faults."""
        model = self.model
        is_dropped = self._servers.surplus(model, has_requests)
        if not is_dropped.any():
            return []
        ended = self._servers.by_number([fault for fault in model.open_faults() if is_dropped[fault.server]])
        remaining = np.flatnonzero(~is_dropped)
        model.rearrange(remaining, model.group[remaining])
        self._servers.numbers = self._servers.numbers[remaining]
        return ended

    def _follow(self, service_of: Integers) -> None:
        """Make room for the servers that the log has named since the last batch."""
        model = self.model
        is_added = np.arange(len(service_of)) >= len(model.group)
        if is_added.any():
            model.follow(service_of)
            is_running = np.bincount(model.group, model.latest.count >= MISSED_MIN)[model.group] > 0
            model.pauses.starts.expect_start(is_added & is_running & (model.at_s - self._first_s >= PAUSE_S))

    def _judge(self, requests: Requests, edges: Indices, *, is_long: bool = False) -> None:
        """Judge an interval. If a fault may begin in it, or an excuse ends, judge it again in parts."""
        before = self.model.copy() if edges[2:].size else None
        if before is None and not is_long:
            self._judged.append(self._take_in(requests[edges[0] : edges[-1]], edges)[0])
            self._earlier = None
            return
        is_known = _known_symptoms(self.model)
        interval, seconds = self._take_in(requests[edges[0] : edges[-1]], edges)
        signs = self._bursts(is_known) if is_long else np.zeros_like(is_known)
        if before is not None:
            signs |= _signs_of_new_faults(before, self.model, is_known, seconds)
            for server in np.flatnonzero(signs[Symptom.SILENT]).tolist():
                signs[Symptom.SILENT, server] = _may_hang(self.model, server, requests[edges[-1] :])
        has_changed = before is not None and (self._has_lost_excuse(interval.showing) or self._has_warmed_up(seconds))
        if before is None or not (has_changed or signs.any()):
            self._judged.append(interval)
            self._earlier = before
            return
        parts = _parts(edges, None if has_changed else _rows_with(signs, requests, edges))
        earlier = self._earlier
        if earlier is not None and before.at_s - earlier.at_s > seconds / 2.0:
            earlier_edges = self._judged[-1].edges
            if rows := _rows_with(signs, requests, earlier_edges):  # it may have begun there
                self._judged.pop()
                parts = _parts(earlier_edges, rows) + parts
                before = earlier
        self.model, self._earlier = before, None
        later_servers = requests.server[edges[-1] :]
        are_leaving = later_servers.size > 0 and not any(
            server in later_servers for server in {*signs.nonzero()[1].tolist()}
        )
        needs_only_proof = is_long and are_leaving and not has_changed
        self._judge_parts(requests, parts, until_known=signs if needs_only_proof else None)

    def _judge_parts(self, requests: Requests, parts: list[Indices], until_known: Bools | None) -> None:
        """Judge parts one by one. Once faults show all the symptoms in `until_known`, judge the rest as one."""
        for number, part in enumerate(parts):
            if number and until_known is not None and _known_symptoms(self.model)[until_known].all():
                self._judge(requests, np.unique(np.concatenate(parts[number:])))
                return
            self._judge(requests, part)

    def _take_in(self, requests: Requests, edges: Indices) -> tuple[_Judged, float]:
        """Give an interval to the model; returns what the model says, and the length of the interval."""
        model = self.model
        first_s = float(math.floor(requests.at_s[0]))
        to_s = math.floor(requests.at_s[-1]) + 1.0
        from_s = min(model.at_s or first_s, first_s)
        ended: list[Fault] = []
        if first_s - from_s > INTERVAL_S:  # no fault begins with a pause of the whole log
            ended = model.add(from_s, first_s, requests[:0])
            from_s = first_s
        was_unknown = model.latest.count == 0
        ended += model.add(from_s, to_s, requests, self._servers.setting(self.slower_by_ms))
        self._note_members(was_unknown)
        is_warming_up = model.detector.warm_ups.is_warming_up
        showing = [
            replace(fault, excuse=Excuse.WARMING_UP)
            if is_warming_up[fault.server] and fault.kind.is_slowness
            else fault
            for fault in model.faults()
        ]
        by_number = self._servers.by_number
        interval = _Judged(edges, to_s, by_number(ended), self.open_faults(), by_number(showing), model.was_slow)
        return interval, to_s - from_s

    def _note_members(self, was_unknown: Bools) -> None:
        """Tell the detector what the daemon learns from the balancer: which servers have come and gone."""
        model = self.model
        starts = model.pauses.starts
        up_s = starts.up_s
        has_started = np.isfinite(up_s)
        is_unknown = model.latest.count == 0
        is_paused = starts.is_paused()
        is_replaced = is_paused & (np.bincount(model.group, has_started)[model.group] > 0)
        model.detector.expect_alike(was_unknown & has_started)
        model.detector.is_absent = is_unknown | is_replaced
        up_s = np.minimum(up_s, model.at_s - self._first_s)  # the daemon counts from its own start too
        model.detector.note_starts(up_s, self._servers.setting(self.warm_up_s), ~is_unknown & ~is_paused)

    def _has_lost_excuse(self, showing: list[Fault]) -> bool:
        """Whether one of these faults had an excuse before the latest interval, and has none now."""
        earlier = self._judged[-1].showing if self._judged else self._showing
        excused = {key_of(fault) for fault in earlier if fault.excuse}
        return any(key_of(fault) in excused for fault in showing if not fault.excuse)

    def _has_warmed_up(self, seconds: float) -> bool:
        """Whether a cold server has become quick. A score falls only so far in one interval, however long that is."""
        detector = self.model.detector
        is_over = detector.is_showing() & (detector.latest_nats < -SIGN_NATS)
        return seconds > PARTS and bool((is_over & detector.warm_ups.may_be_cold).any())

    def _bursts(self, is_known: Bools) -> Bools:
        """Return the symptoms that have begun to stand out. A fault may be too short to show in a long interval."""
        is_burst = self.model.detector.stands_out & ~is_known
        stood_out, self._stood_out = self._stood_out, set()
        for symptom, server in np.argwhere(is_burst).tolist():
            key = (symptom, self._servers.numbers.item(server))
            self._stood_out.add(key)
            is_burst[symptom, server] = key not in stood_out
        return is_burst


def _intervals(requests: Requests, service_of: Integers) -> Iterator[Indices]:
    """The edges of the long intervals."""
    seconds = np.floor(requests.at_s)
    edges = np.append(run_starts(seconds), len(requests))
    rows_min = min(REQUESTS_MIN, len(requests) // PARTS**2 + 1)
    busiest = np.bincount(service_of, np.bincount(requests.server, minlength=len(service_of))).max()
    rows_max = int(REQUESTS_MAX * len(requests) / busiest)
    while edges[1:].size:
        row = edges[0]
        end_row = np.clip(seconds.searchsorted(seconds[row] + INTERVAL_S), row + rows_min, row + rows_max)
        end = min(int(edges.searchsorted(end_row)), len(edges) - 1)
        yield edges[: end + 1]
        edges = edges[end:]


def _parts(edges: Indices, rows: range | None = None) -> list[Indices]:
    """Divide an interval. If only some `rows` matter, the seconds before them are one part, as are those after them."""
    seconds = len(edges) - 1
    start = int(edges.searchsorted(rows.start, "right")) - 1 if rows else 0
    end = int(edges.searchsorted(rows.stop)) if rows else seconds
    bounds = sorted({0, seconds, *(start + part * (end - start) // PARTS for part in range(PARTS + 1))})
    return [edges[first : last + 1] for first, last in pairwise(bounds)]


def _known_symptoms(model: RequestModel) -> Bools:
    """bool[len(Symptom), N], the symptoms of which a further proof changes no decision, since a fault shows them."""
    detector = model.detector
    rows, servers = np.nonzero(detector.is_showing() & detector.scores.is_proven[AGAINST_OWN_PAST])
    is_known = np.zeros((len(Symptom), len(model.group)), np.bool_)
    is_known[detector.hypotheses.symptom[rows], servers] = True
    is_known[Symptom.LATE] |= is_known[Symptom.SLOW]
    return is_known


def _signs_of_new_faults(before: RequestModel, after: RequestModel, is_known: Bools, seconds: float) -> Bools:
    """bool[len(Symptom), N], the young faults that the latest interval speaks clearly for, and silences at its end."""
    detector = after.detector
    is_known = is_known[detector.hypotheses.symptom]
    is_new = ((detector.latest_nats > SIGN_NATS) | detector.is_proven) & ~before.detector.is_proven & ~is_known
    is_young = detector.scores.age_s[AGAINST_PEERS] < PARTS * seconds
    # A fault that must last for many such intervals needs no shorter ones.
    rows, servers = np.nonzero(is_new & is_young & (detector.hypotheses.lasts_s < LASTING_INTERVALS * seconds))
    signs = np.zeros((len(Symptom), len(after.group)), np.bool_)
    signs[detector.hypotheses.symptom[rows], servers] = True
    signs[Symptom.SILENT] |= after.latest.overdue(after.at_s, after.latest.last_s > before.at_s, after.group)
    return signs


def _may_hang(model: RequestModel, server: int, later: Requests) -> bool:
    """Whether a server's silence may be a hang. It has left if the `later` requests go on without it for long."""
    if not len(later) or (later.server == server).any():
        return True
    return bool(later.at_s[-1] - model.latest.last_s[server] < WAIT_MAX_S)


def _rows_with(signs: Bools, requests: Requests, edges: Indices) -> range:
    """Return the rows of an interval from the first bad answer of a server with a sign until their last request."""
    first, end = edges[[0, -1]].tolist()
    if signs[Symptom.LATE :].any():  # no status shows slowness or silence
        return range(first, end)
    rows = first + np.flatnonzero(np.isin(requests.server[first:end], signs.nonzero()[1]))
    bad_rows = rows[answers_of(requests.status[rows]) >= Answer.REDIRECT]
    return range(bad_rows[0], rows[-1] + 1) if bad_rows.size else range(0)
