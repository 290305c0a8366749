"""Passes over a log once, and keeps the faults that the model proves, the sums for the report, and lines as proof."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np

from controller.backtest.logs.bursts import ANSWERS
from controller.backtest.logs.ordering import Batch, Tries, in_order
from controller.backtest.logs.pacing import PacedModel
from controller.backtest.logs.past import LogPast
from controller.backtest.logs.replay import LogReplay
from controller.backtest.logs.sums import BUCKETS, buckets_of, quantile_ms, spread
from controller.backtest.logs.timeline import Timeline
from controller.backtest.logs.unknown_tries import UnknownTries
from controller.readers.logs.requests import NO_SERVER, Names, Requests as LoggedRequests
from metrics.excuses import Excuse
from metrics.fleet.requests.faults import ALL_ROUTES, Fault, FaultKind
from metrics.fleet.requests.table import NO_ROUTE, Answer, Bools, Indices, Integers, Requests, answers_of
from metrics.observation import Floats

PROOF_LINES = 3
PROOFS_MAX = 3000  # faults whose lines are kept
RULE_STEPS_MAX = 30_000  # the rules of balancers act within seconds
PAUSE_MAX_S = 10.0  # between two parts of one fault


def read_log(
    blocks: Iterable[LoggedRequests], names: Names, replays: Sequence[LogReplay], *, for_rules: bool = False
) -> LogPast:
    """Find the faults in a log for each replay, and keep those of the first. Raises what its `blocks` raise."""
    past = LogPast(names, for_rules=Timeline(1, 3, RULE_STEPS_MAX) if for_rules else None)
    reader = _Reader(past, replays)
    unknown = UnknownTries()
    for batch in in_order(unknown.counted(past.backlog.kept(blocks))):
        reader.add(batch)
        if overflow := past.backlog.take_overflow():
            for replay in replays:
                replay.advance(past, overflow)
            past.backlog.add_to_sample(overflow)
    return replace(reader.finish(), doubtful=unknown.doubtful_servers(names))


class _Reader:
    def __init__(self, past: LogPast, replays: Sequence[LogReplay]) -> None:
        self._past = past
        self._models = {replay: PacedModel(replay.verdicts) for replay in replays}
        self._service_of: Indices = np.zeros(0, np.intp)
        self._judged_s = -math.inf
        self._ended: list[Fault] = []  # in this pass over the time of the log
        self._answers: dict[tuple[int, FaultKind, float], Floats] = {}  # sums of `_answers_during`, by fault
        self._durations: dict[tuple[int, float, int], Floats] = {}  # of `_durations_during`, by server, start and route

    def add(self, batch: Batch) -> None:
        past, tries = self._past, batch.tries
        past.requests += len(tries) - int(np.count_nonzero(tries.is_retried))
        past.first_s, past.last_s = min(past.first_s, float(tries.at_s[0])), max(past.last_s, float(tries.at_s[-1]))
        past.sums.add(batch)
        if batch.is_rewound:  # the requests of each balancer are a sample of their own
            past.is_rewound = True
            self._end_pass()
            self._models = {replay: PacedModel(replay.verdicts) for replay in self._models}
            self._judged_s = -math.inf
        if not (has_server := tries.server != NO_SERVER).all():
            tries = tries[np.flatnonzero(has_server)]
        self._service_of = past.service_of()
        past.servers.add(tries, len(self._service_of))
        late = int(tries.at_s.searchsorted(self._judged_s))
        past.late += late
        if late < len(tries):
            self._judge(tries[late:], batch)

    def finish(self) -> LogPast:
        past = self._past
        past.servers.resize(len(past.names.servers))
        past.compared = np.pad(past.compared, (0, len(past.names.servers) - len(past.compared)))
        self._end_pass()
        past.faults = [self._merged(group, group) for group in _overlapping(past.faults)]
        past.faults.sort(key=lambda fault: fault.since_s)
        silences = self._paced.silent()
        past.silent = [silence.server for silence in silences if past.servers.last_s[silence.server] <= silence.since_s]
        return past

    @property
    def _paced(self) -> PacedModel:
        """The model of the first configuration."""
        return next(iter(self._models.values()))

    def _add_to_models(self, requests: Requests) -> tuple[list[Fault], Bools]:
        """Judge requests under each configuration; returns the result of the first."""
        results = []
        for replay, paced in self._models.items():
            limits = [replay.limits(service) for service in self._past.names.services]
            paced.warm_up_s = np.array([service.warm_up_s for service in limits])[self._service_of]
            slower_by_ms = np.array([service.slower_by_ms for service in limits])
            paced.slower_by_ms = slower_by_ms[self._service_of] if slower_by_ms.any() else 0.0
            results.append(paced.add(requests, self._service_of))
        return results[0]

    def _end_pass(self) -> None:
        faults, self._ended = [*self._ended, *self._paced.open_faults()], []
        # A server has no fault because its peers have become quicker.
        for group in _overlapping(fault for fault in faults if fault.excuse is not Excuse.OVERTAKEN):
            kind = min(group, key=lambda fault: fault.proven_s).kind  # each kind counts other requests as bad
            self._past.faults.append(
                self._merged(group, _with_other_requests(fault for fault in group if fault.kind is kind))
            )

    def _merged(self, faults: list[Fault], counted_faults: list[Fault]) -> Fault:
        """One fault as it was first proven, with the requests of the `counted_faults`."""
        first, proofs = min(faults, key=lambda fault: (fault.proven_s, fault.kind)), self._past.proofs
        since_s, until_s = min(fault.since_s for fault in faults), max(fault.until_s for fault in faults)
        lines = (proofs.get((fault.server, fault.kind, fault.since_s)) for fault in (first, *faults))
        proofs[first.server, first.kind, since_s] = next(filter(None, lines), [])
        requests, bad = sum(fault.requests for fault in counted_faults), sum(fault.bad for fault in counted_faults)
        # The few requests of a proof overstate the server's share, and hardly show that of its peers.
        longest = max(counted_faults, key=lambda fault: fault.bad)
        own_bad, own_requests, peers_bad, peers = self._answers.pop(
            (first.server, longest.kind, longest.since_s), np.zeros(4)
        )
        if own_requests and peers and longest.route == first.route:
            first = replace(first, share=float(own_bad / own_requests), peers_share=float(peers_bad / peers))
        first = self._with_medians(first, faults)
        share = bad / requests if requests and first.route == ALL_ROUTES else first.share
        return replace(first, since_s=since_s, until_s=until_s, requests=requests, bad=bad, share=share)

    def _with_medians(self, first: Fault, faults: list[Fault]) -> Fault:
        """A slow server's fault with the medians of its whole time; the few requests of a proof overstate them."""
        if first.kind is not FaultKind.SLOW:
            return first
        keys = ((fault.server, fault.since_s, first.route) for fault in faults)
        counts = [self._durations.pop(key) for key in keys if key in self._durations]
        longest = max(counts, key=lambda histograms: histograms[0].sum(), default=np.zeros((2, BUCKETS)))
        took_ms, peers_ms = (quantile_ms(histogram, 0.5) for histogram in longest)
        return first if took_ms is None or peers_ms is None else replace(first, took_ms=took_ms, peers_ms=peers_ms)

    def _add_durations(self, faults: Iterable[Fault], tries: Tries) -> None:
        slow = {(fault.server, fault.since_s, fault.route): fault for fault in faults if fault.kind is FaultKind.SLOW}
        if slow and len(self._durations) < PROOFS_MAX:
            is_timed = (answers_of(tries.status) < Answer.GIVEN_UP) & (tries.logged_ms >= 0.0)
            buckets = np.where(is_timed, buckets_of(tries), BUCKETS)
            for key, fault in slow.items():
                counts = _durations_during(fault, tries, buckets, self._service_of)
                self._durations[key] = self._durations.get(key, 0.0) + counts

    def _judge(self, tries: Tries, batch: Batch) -> None:
        past, service_of = self._past, self._service_of
        route = np.where(tries.route == past.names.unknown_route, np.int32(NO_ROUTE), tries.route)
        columns = tries.at_s, tries.server, route, tries.status, tries.took_ms, tries.client
        ended, was_slow = self._add_to_models(Requests(*columns, tries.resolution_ms()))  # type: ignore[arg-type]  # float32
        self._judged_s = float(tries.at_s[-1])
        self._ended += ended
        faults = [*ended, *self._paced.open_faults()]
        self._add_durations(faults, tries)
        past.bursts.add(tries, faults, len(service_of))
        past.departures.add(tries, faults, len(service_of))
        for fault in faults:
            key = fault.server, fault.kind, fault.since_s
            if fault.kind in ANSWERS and len(self._answers) < PROOFS_MAX:
                self._answers[key] = self._answers.get(key, 0.0) + _answers_during(fault, tries, service_of)
            if key not in past.proofs and len(past.proofs) < PROOFS_MAX:
                lines = (batch.masked_line(int(tries.line[row])) for row in _proof_rows(fault, tries, was_slow))
                past.proofs[key] = list(filter(None, lines))
        try_counts = np.bincount(tries.server, minlength=len(service_of))
        compared = np.minimum(try_counts, np.bincount(service_of, try_counts)[service_of] - try_counts)
        past.compared = compared + np.pad(past.compared, (0, len(try_counts) - len(past.compared)))
        if past.for_rules is not None:
            (cells,) = past.for_rules.cells(tries.at_s, [tries.server])
            failed = answers_of(tries.status) == Answer.ERROR
            for measure, counted_cells in enumerate((cells, cells[failed], cells[was_slow])):
                past.for_rules.add(0, measure, counted_cells)


def _rows_during(fault: Fault, tries: Tries, service_of: Indices) -> Indices:
    """The tries of a server and its peers in the time of a fault, and on its route."""
    rows = slice(tries.at_s.searchsorted(fault.since_s), tries.at_s.searchsorted(fault.until_s, side="right"))
    is_covered = service_of[tries.server[rows]] == service_of[fault.server]
    if fault.route != ALL_ROUTES:
        is_covered &= tries.route[rows] == fault.route
    covered: Indices = rows.start + np.flatnonzero(is_covered)
    return covered


def _durations_during(fault: Fault, tries: Tries, buckets: Integers, service_of: Indices) -> Floats:
    """float64[2, BUCKETS], the tries of a server and of its peers by duration; `BUCKETS` marks those without one."""
    covered = _rows_during(fault, tries, service_of)
    cells = buckets[covered] + (BUCKETS + 1) * (tries.server[covered] != fault.server)
    return np.bincount(cells, minlength=2 * (BUCKETS + 1)).reshape(2, -1)[:, :BUCKETS].astype(np.float64)


def _answers_during(fault: Fault, tries: Tries, service_of: Indices) -> Floats:
    """The bad and all tries of a server, then of its peers, as far as a fault of statuses covers them."""
    covered = _rows_during(fault, tries, service_of)
    is_own, is_bad = tries.server[covered] == fault.server, answers_of(tries.status[covered]) == ANSWERS[fault.kind]
    return np.array(
        [np.count_nonzero(mask) for mask in (is_own & is_bad, is_own, ~is_own & is_bad, ~is_own)], np.float64
    )


def _proof_rows(fault: Fault, tries: Tries, was_slow: Bools) -> list[int]:
    """Some bad requests up to the proof of a fault; for a silence those that ended it."""
    is_silence = fault.kind is FaultKind.SILENT
    from_s, until_s = (fault.until_s, fault.until_s + PAUSE_MAX_S) if is_silence else (fault.since_s, fault.proven_s)
    first, end = tries.at_s.searchsorted(from_s), tries.at_s.searchsorted(until_s, side="right")
    rows = first + np.flatnonzero(tries.server[first:end] == fault.server)
    if is_silence:
        return spread(rows[:PROOF_LINES], PROOF_LINES)
    if fault.route != ALL_ROUTES:
        rows = rows[tries.route[rows] == fault.route]
    if not fault.kind.is_slowness:
        return spread(rows[answers_of(tries.status[rows]) == ANSWERS[fault.kind]], PROOF_LINES)
    slow = rows[was_slow[rows]]
    return spread(slow if len(slow) >= PROOF_LINES else rows[tries.took_ms[rows] >= fault.took_ms], PROOF_LINES)


def _overlapping(faults: Iterable[Fault]) -> list[list[Fault]]:
    """The faults in groups that are one: several symptoms may be of one kind, and so is all slowness."""
    groups: list[list[Fault]] = []
    latest: dict[tuple[int, FaultKind], tuple[list[Fault], float]] = {}
    for fault in sorted(faults, key=lambda fault: fault.since_s):
        key = fault.server, FaultKind.SLOW if fault.kind.is_slowness else fault.kind
        group, until_s = latest.get(key, ([], -math.inf))
        if fault.since_s > until_s + PAUSE_MAX_S:
            groups.append(group := [])
        group.append(fault)
        latest[key] = group, max(until_s, fault.until_s)
    return groups


def _with_other_requests(faults: Iterable[Fault]) -> list[Fault]:
    """The fault with most bad requests, and others at other times, so that no request counts twice."""
    disjoint_faults: list[Fault] = []
    for fault in sorted(faults, key=lambda fault: -fault.bad):
        if all(fault.since_s > chosen.until_s or fault.until_s < chosen.since_s for chosen in disjoint_faults):
            disjoint_faults.append(fault)
    return disjoint_faults
