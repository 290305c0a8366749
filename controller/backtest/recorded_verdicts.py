"""Gives the rows of a recording to the detector, and adds its verdicts to the signals of each row."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np

from controller.backtest.excuses import accepted
from controller.fleet.services import WARM_UP_S
from metrics.excuses import Excused
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.proofs import proven_faults
from metrics.fleet.detector.references import PRESENT_REQUESTS
from metrics.fleet.detector.scores import AGAINST_PEERS
from metrics.fleet.detector.signals import PROVEN_MIN, UNPROVEN_MAX
from metrics.fleet.detector.starts import MISSED_MIN, PAUSE_S
from metrics.fleet.statistics import group_quantile
from metrics.observation import (
    Bools,
    Floats,
    GaugeValues,
    Indices,
    RequestCounts,
    SlowerServers,
)


class _RowJudge:
    """A detector for servers without routes. `group` has their services, and those that `join` come later."""

    def __init__(self, symptoms: Collection[Symptom], group: Indices, step_s: float, joins: Bools) -> None:
        self._detector, nothing = Detector(symptoms), np.zeros((ROWS, len(group)))
        self._detector.resize(len(group))
        self._detector.expect_alike(joins)
        self._empty = Interval(step_s, group, np.arange(len(group)), np.full(len(group), NO_ROUTE), nothing, nothing)

    def _shown(self) -> list[tuple[int, int]]:
        """The servers that show a fault, and for each the hypothesis of its largest one."""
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
            sums[symptom] = np.minimum(np.fmax(counts, 0.0), sums[Sum.REQUESTS])
        self._detector.add(self._empty._replace(sums=sums, evidence=sums))

    def has_fault(self) -> Bools:
        """bool[N], the servers with a proven fault that is not over."""
        return np.asarray(self._detector.is_proven.any(axis=0))

    def judged(self, counts: RequestCounts) -> RequestCounts:
        """A signal of these answers, by which only the servers with a proven fault are bad."""
        proofs = {server: self._detector.proof(row, server) for server, row in self._shown()}
        excess_max = UNPROVEN_MAX * self._detector.suspicion()
        return replace(counts, excess_max=excess_max, proven=proven_faults(counts, proofs))

    def excuses(self, nodes: Sequence[str]) -> dict[str, Excused]:
        """Those of the servers that show a fault."""
        symptoms = [Symptom(symptom) for symptom in self._detector.hypotheses.symptom]
        excuses = {nodes[server]: self._detector.excuse(server, symptoms[row]) for server, row in self._shown()}
        return {node: excused for node, excuse in excuses.items() if (excused := accepted(excuse))}


class DurationJudge(_RowJudge):
    """Judges a duration in any unit, such as a mean or a quantile."""

    def __init__(self, group: Indices, step_s: float, joins: Bools, rounding: Floats) -> None:
        super().__init__([Symptom.SLOW], group, step_s, joins)
        self._empty = self._empty._replace(tolerated=rounding)
        self._slow_row = np.ones((2, len(group)))  # the latest that spoke against each: its value, and the peers'
        self._up_s = np.full(len(group), np.inf)  # since each server has joined, or has ended a pause
        self._warms_up = np.zeros_like(joins)
        self._pause_s = np.where(joins, np.inf, 0.0)
        self._missed = self._pause_s.copy()  # the requests of a usual server in that pause

    def add(self, durations: Floats, requests: Floats, bad_share: Floats) -> None:
        """Take in a row, float64[N] each. `requests` are NaN where they were not recorded.

        Bad answers may be quick or not. In doubt, those beyond the best server's took no time at a peer, and as long
        as the others at the server that is judged.
        """
        group, durations = self._empty.group, durations + self._empty.tolerated / 2.0
        is_timed = (durations > 0.0) & (durations < np.inf) & ~(requests <= 0.0)
        self._note_starts(requests, is_timed)
        good = np.ones(len(group))
        if bad_share.any():
            least = group_quantile(np.where(is_timed, bad_share, np.nan), group, 0.0)[group]
            good = np.fmin((1.01 - bad_share) / (1.01 - least), 1.0)
        sums = self._empty.sums.copy()
        # The noise of a row does not fall for ever with its requests, least of all that of a quantile.
        sums[Sum.REQUESTS] = sums[Sum.TIMED] = np.fmin(requests, 4.0 * PRESENT_REQUESTS).clip(min=1.0) * good * is_timed
        evidence, levels = sums.copy(), np.log(np.where(is_timed, durations, 1.0))
        evidence[Sum.LOG_DURATION] = sums[Sum.TIMED] * levels
        sums[Sum.LOG_DURATION] = sums[Sum.TIMED] * (levels - np.log(good))
        self._detector.add(self._empty._replace(sums=sums, evidence=evidence))
        row = np.array([durations, self._detector.peers_duration]) - self._empty.tolerated / 2.0
        np.copyto(self._slow_row, row, where=(self._detector.evidence > 0.0).any(axis=0))

    def gauge(self, name: str, durations: Floats) -> GaugeValues:
        """The latest `durations` as a signal, by which only a server with a proven fault and no excuse is bad."""
        detector, lasting = self._detector, None
        for server, hypothesis in self._shown():
            own, peers = self._slow_row[:, server]
            if not accepted(detector.excuse(server, Symptom.SLOW)) and not self._warms_up[server]:
                lasting = lasting or SlowerServers(*np.zeros((4, len(durations))))
                lasting.excess[server] = max((own - peers) / (2.0 * detector.peers_duration[server]), PROVEN_MIN)
                lasting.age_s[server] = detector.scores.age_s[AGAINST_PEERS, hypothesis, server]
                lasting.own[server], lasting.peers[server] = own, peers
        tolerated = np.fmax(np.abs(durations), 1e-9) / np.maximum(UNPROVEN_MAX * detector.suspicion(), 0.01)
        return GaugeValues(name, durations, tolerated, 1.0, lasting)

    def _note_starts(self, requests: Floats, is_timed: Bools) -> None:
        """Follow the age of each server. A row that is missing shows no pause."""
        group, step_s = self._empty.group, self._empty.seconds
        has_started = is_timed & (self._pause_s >= PAUSE_S) & (self._missed >= MISSED_MIN)
        self._up_s = np.where(has_started, 0.0, self._up_s) + step_s
        self._pause_s[is_timed] = self._missed[is_timed] = 0.0
        if (is_idle := requests == 0.0).any():
            self._pause_s[is_idle] += step_s
            self._missed[is_idle] += group_quantile(requests, group, 0.5)[group[is_idle]]
        self._warms_up = self._detector.note_starts(self._up_s, WARM_UP_S + step_s, np.isfinite(self._pause_s))
