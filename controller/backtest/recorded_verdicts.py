"""Gives the rows of a recording to the detector, and adds its verdicts to the signals of each row."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np

from metrics.findings import SILENT_TICKS
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.proofs import proven_faults
from metrics.fleet.detector.references import PRESENT_REQUESTS
from metrics.fleet.detector.scores import AGAINST_PEERS
from metrics.fleet.detector.signals import PROVEN_MIN, UNPROVEN_MAX, signal_of
from metrics.fleet.detector.starts import Starts
from metrics.fleet.difference import Difference
from metrics.fleet.statistics import group_quantile
from metrics.observation import (
    Bools,
    Floats,
    GaugeValues,
    Indices,
    RequestCounts,
    SlowerServers,
)
from metrics.small_arrays import has_any


class _RowJudge:
    """A detector for servers without routes. `group` has their services, and those that `join` come later."""

    def __init__(self, symptoms: Collection[Symptom], group: Indices, step_s: float, joins: Bools) -> None:
        self._detector, nothing = Detector(symptoms), np.zeros((ROWS, len(group)))
        self._detector.resize(len(group))
        self._detector.expect_alike(joins)
        self._empty = Interval(step_s, group, np.arange(len(group)), np.full(len(group), NO_ROUTE), nothing, nothing)

    def differences(self, nodes: Sequence[str], gauge: str = "") -> list[Difference]:
        """Return what is proven of these servers, with its excuses; `gauge` names the signal if it is one."""
        if not has_any(self._detector.is_proven):
            return []
        differences = []
        for hypothesis, server in np.argwhere(self._detector.is_showing()).tolist():
            symptom = Symptom(self._detector.hypotheses.symptom[hypothesis])
            excuse = self._detector.excuse(server, symptom)
            differences.append(Difference.of(nodes[server], gauge or signal_of(symptom), excuse))
        return differences

    def _shown(self) -> list[tuple[int, int]]:
        """The servers that show a fault, and for each the hypothesis of its largest one."""
        if not has_any(self._detector.is_proven):
            return []
        is_showing = self._detector.is_showing()
        servers = np.flatnonzero(is_showing.any(axis=0))
        return [(server, int(is_showing[:, server].argmax())) for server in servers.tolist()]


class AnswerJudge(_RowJudge):
    """Judges the bad answers of some kinds."""

    def add(self, requests: Floats, bad: Mapping[Symptom, Floats]) -> None:
        """Take in the counts of a row, float64[N] each; NaN is none."""
        sums = self._empty.sums.copy()
        sums[Sum.REQUESTS] = np.fmax(requests, 0.0)
        for symptom, counts in bad.items():
            known = np.fmax(counts, 0.0)
            sums[symptom] = np.minimum(known, sums[Sum.REQUESTS])
        self._detector.add(self._empty._replace(sums=sums, blamable=sums))

    def has_fault(self) -> Bools:
        """bool[N], the servers with a proven fault that is not over."""
        return np.asarray(self._detector.is_proven.any(axis=0))

    def judged(self, counts: RequestCounts) -> RequestCounts:
        """A signal of these answers, by which only the servers with a proven fault are bad."""
        proofs = {server: self._detector.proof(row, server) for server, row in self._shown()}
        excess_max = UNPROVEN_MAX * self._detector.suspicion()
        return replace(counts, excess_max=excess_max, proven=proven_faults(counts, proofs))


class DurationJudge(_RowJudge):
    """Judges a duration in any unit, such as a mean or a quantile."""

    def __init__(self, group: Indices, step_s: float, joins: Bools, rounding: Floats, warm_up_s: Floats) -> None:
        super().__init__([Symptom.SLOW], group, step_s, joins)
        self._empty = self._empty._replace(tolerated=rounding)
        self._slow_row = np.ones((2, len(group)))  # the latest that spoke against each: its value, and the peers'
        self._warm_up_s = warm_up_s + step_s * (warm_up_s > 0.0)  # a start may be at the end of its row
        self._has_joined = ~joins
        self._missing_rows = np.zeros(len(group), np.intp)  # in a row; a server with many has been removed
        self._starts = Starts()
        self._starts.resize(len(group))
        self._starts.expect_start(joins)

    def add(self, durations: Floats, requests: Floats, bad_share: Floats) -> None:
        """Take in a row, float64[N] each. `requests` are NaN where they were not recorded.

        Bad answers may be quick or not. In doubt, those beyond the best server's took no time at a peer, and as long
        as the others at the server that is judged.
        """
        group = self._empty.group
        durations = durations + self._empty.tolerated / 2.0
        is_timed = (durations > 0.0) & (durations < np.inf) & ~(requests <= 0.0)
        good = np.ones(len(group))
        if has_any(bad_share):
            least = group_quantile(np.where(is_timed, bad_share, np.nan), group, 0.0)[group]
            good = np.fmin((1.01 - bad_share) / (1.01 - least), 1.0)
        sums = self._empty.sums.copy()
        # The noise of a row does not fall for ever with its requests, least of all that of a quantile.
        counted = np.fmin(requests, 4.0 * PRESENT_REQUESTS)
        sums[Sum.REQUESTS] = sums[Sum.TIMED] = np.maximum(counted, 1.0) * good * is_timed
        evidence = sums.copy()
        levels = np.log(np.where(is_timed, durations, 1.0))
        evidence[Sum.LOG_DURATION] = sums[Sum.TIMED] * levels
        sums[Sum.LOG_DURATION] = sums[Sum.TIMED] * (levels - np.log(good))
        self._detector.add(self._empty._replace(sums=sums, blamable=evidence))
        self._note_starts(requests, is_timed)
        row = np.array([durations, self._detector.peers_duration]) - self._empty.tolerated / 2.0
        np.copyto(self._slow_row, row, where=(self._detector.latest_nats > 0.0).any(axis=0))

    def gauge(self, name: str, durations: Floats) -> GaugeValues:
        """The latest `durations` as a signal, by which only a server with a proven fault is bad."""
        detector, slower_servers = self._detector, None
        for server, hypothesis in self._shown():
            own_duration, peers = self._slow_row[:, server]
            if not detector.warm_ups.is_warming_up[server]:
                slower_servers = slower_servers or SlowerServers(*np.zeros((4, len(durations))))
                slower_servers.excess[server] = max(
                    (own_duration - peers) / (2.0 * detector.peers_duration[server]), PROVEN_MIN
                )
                slower_servers.age_s[server] = detector.scores.age_s[AGAINST_PEERS, hypothesis, server]
                slower_servers.own[server], slower_servers.peers[server] = own_duration, peers
        tolerated = np.fmax(np.abs(durations), 1e-9) / np.maximum(UNPROVEN_MAX * detector.suspicion(), 0.01)
        return GaugeValues(name, durations, tolerated, 1.0, slower_servers)

    def _note_starts(self, requests: Floats, is_timed: Bools) -> None:
        """Follow the age of each server. A row that is missing shows no pause."""
        is_counted = np.isfinite(requests)
        self._starts.add(self._empty.seconds, np.where(is_counted, requests, is_timed), self._empty.group)
        self._has_joined |= is_timed
        self._starts.explain_pause(self._has_joined & ~is_counted)
        self._missing_rows = (self._missing_rows + 1) * ~(is_counted | is_timed)
        is_active = ~self._starts.is_paused() & (self._missing_rows <= SILENT_TICKS)
        self._detector.note_starts(self._starts.up_s, self._warm_up_s, is_active)
