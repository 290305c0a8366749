"""Feeds single requests to the detector, and tracks each fault that it proves from start to end.

For each interval, `RequestModel.add` does four things:

1. It gives each bad request a *symptom*, by its status or by its duration relative to the usual one on its route.
2. It marks the bad requests that a single client may have caused (`clients.py`), and finds stops (`pauses.py`).
3. It sums the requests by server and route for the detector. That runs a CUSUM test for each hypothesis, and *proves*
   a fault once the score is high enough for long enough.
4. It opens, extends and closes a `Fault` for each proof. A fault's end is a change-point estimate: the request at which
   the cumulative sum of bad requests, less a tolerated share, peaks.
"""

import copy
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from metrics.excuses import Excuse
from metrics.fleet.detector.common_failures import FAILURES
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.hypotheses import LATE_TIMES, SLOW_TIMES, STUCK_TIMES
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.scores import AGAINST_PEERS, PROOF_NATS
from metrics.fleet.requests.clients import RepeatedClients, common_failures
from metrics.fleet.requests.faults import KINDS, Fault, FaultKind
from metrics.fleet.requests.latest import LatestRequests
from metrics.fleet.requests.pauses import Pauses
from metrics.fleet.requests.table import NO_ANSWER, Answer, Bools, ByServer, Indices, Integers, Requests, answers_of
from metrics.observation import Floats, PerNode
from metrics.small_arrays import has_any, indices_of

CLEARLY_SLOW_TIMES = 2.5  # a multiple of the peers' usual duration that few of their own requests exceed
REFUSED_MS = 1000.0  # a try that fails sooner than this without an answer counts as a refused connection
BAD_GATEWAY = 502  # some logs have this status for a try without an answer
WAITED_SHARE_MIN = 0.5  # a silence was a hang only if the next request waited for this share of it
SHOWING_TIMES = 1.4  # a fault goes on while its share of bad requests exceeds this multiple of the peers' share
SHOWING_MORE = 0.025  # the margin that is added to that limit, as a share of requests

_PAIRS_PER_REQUEST_MAX = 16  # up to this density, a table of all possible pairs is quicker than sorting
_GOOD = -1  # the symptom of a request that has none
_SYMPTOMS = np.full(len(Answer), _GOOD, np.int8)
_SYMPTOMS[Answer.REDIRECT : Answer.REJECTED + 1] = range(Symptom.REDIRECTS, Symptom.REJECTED + 1)
_SYMPTOMS[[Answer.GIVEN_UP, Answer.ERROR]] = Symptom.GIVEN_UP, Symptom.ERRORS


class _OpenFault(NamedTuple):
    """A fault that is not over."""

    fault: Fault  # it has an excuse if it has had one throughout
    later: int = 0  # requests of the server after its `until_s`
    later_bad: int = 0


class RequestModel:
    """The evidence against each server. Servers have the caller's numbers, from 0.

    Attributes:
        at_s: the end of the latest interval; 0 before the first.
        detector: has the scores.
        group: intp[N], equal for peers.
        latest: a sample of each server's requests.
        pauses: notices the starts and stops of servers.
        was_slow: for each request of the latest interval, whether it took clearly longer than the peers' do.
        was_quick: whether it got a good answer that is known not to have taken so long.
        repeated: the rows of its bad requests that a single client may have caused.
    """

    def __init__(self) -> None:
        self.detector = Detector()
        self.latest = LatestRequests()
        self.was_slow: Bools = np.zeros(0, np.bool_)
        self.was_quick: Bools = np.zeros(0, np.bool_)
        self.repeated: Indices = np.zeros(0, np.intp)
        self.pauses = Pauses()
        self._clients = RepeatedClients()
        self.group: Indices = np.zeros(0, np.intp)
        self.at_s = 0.0
        self._open: dict[tuple[int, Symptom], _OpenFault] = {}

    def copy(self) -> RequestModel:
        """Return an independent copy."""
        other = copy.copy(self)
        vars(other).update(
            {name: vars(self)[name].copy() for name in ("detector", "latest", "pauses", "_clients", "_open")}
        )
        return other

    def follow(self, group: Integers) -> None:
        """Make room for the further servers of a past log; those with equal numbers are peers."""
        self.group = np.array(group, np.intp)
        for part in (self.detector, self.latest, self.pauses, self._clients):
            part.resize(len(group))

    def rearrange(self, positions: Indices, group: Integers) -> None:
        """Reorder the servers by their previous positions, and give them these groups; -1 is a new server."""
        self.group = np.array(group, np.intp)
        self.detector.regroup(positions, self.group, service_of=self.group)
        self.latest.rearrange(positions)
        self.pauses.rearrange(positions)
        self._clients.rearrange(positions)
        moved = {old: new for new, old in enumerate(positions.tolist())}
        self._open = {
            (moved[server], symptom): state._replace(fault=replace(state.fault, server=moved[server]))
            for (server, symptom), state in self._open.items()
            if server in moved
        }

    def add(
        self, from_s: float, to_s: float, requests: Requests, tolerated_ms: PerNode = 0.0, weights: PerNode = 1.0
    ) -> list[Fault]:
        """Take in the requests of the next interval, the oldest first; returns the faults that have ended.

        `tolerated_ms` is a difference in duration that never counts, and `weights` are those at the balancer.
        """
        server, route, pair = _pairs(requests)
        symptom, took_ms = _symptoms_and_durations(requests)
        peers_ms, usual_ms = self.detector.usual_durations(self.group, server, route)
        peers_ms = peers_ms[pair]
        usual_ms = usual_ms[pair]
        beyond_ms = took_ms - (tolerated_ms[requests.server] if isinstance(tolerated_ms, np.ndarray) else tolerated_ms)
        is_slow = took_ms > SLOW_TIMES * peers_ms
        is_late = (took_ms > LATE_TIMES * usual_ms) & (beyond_ms > usual_ms)
        self.was_slow = (took_ms > CLEARLY_SLOW_TIMES * peers_ms) & (beyond_ms > peers_ms)
        self.was_quick = took_ms <= CLEARLY_SLOW_TIMES * peers_ms
        symptom[is_slow] = Symptom.SLOW
        symptom[is_late] = Symptom.LATE
        symptoms = (1 << symptom.astype(np.int16) + 1) >> 1 | is_slow << np.int16(Symptom.SLOW)  # a bit for each
        self.at_s = to_s
        by_server = ByServer.of(requests, len(self.group))
        self.latest.add(requests, by_server, symptoms)

        # A client's very long requests must not hide among the many that are a little slow.
        by_peers = np.where(took_ms > LATE_TIMES * peers_ms, np.int8(Symptom.LATE), symptom)
        is_repeated = self._clients.among(requests, by_peers, self.group, self.latest)
        failed = indices_of((symptom > _GOOD) & (symptom < FAILURES.stop))
        common = common_failures(requests, failed, self.group, self.latest)
        is_repeated[common] = True
        self.repeated = indices_of(is_repeated)
        sums = _sums(pair, symptom, took_ms, len(server))

        def without(rows: Indices) -> Floats:
            return sums - _sums(pair[rows], symptom[rows], took_ms[rows], len(server)) if rows.size else sums

        stops = self.pauses.add(from_s, to_s, requests, by_server, self.group, is_late & ~is_repeated)
        self.pauses.note_refusals(to_s, requests, by_server, (symptom == Symptom.REFUSED) & ~is_repeated)
        weights = np.where(self.latest.count > 0, weights, 0.0)
        is_stuck = (took_ms > STUCK_TIMES * usual_ms) & ~is_repeated
        may_hang = (by_server.counts == 0) & (weights > 0.0) & ~self.detector.has_left()
        scores_before = self.detector.scores.nats[AGAINST_PEERS].copy()
        self.detector.add(
            Interval(
                seconds=to_s - from_s,
                group=self.group,
                server=server,
                route=route,
                sums=without(common),
                blamable=without(self.repeated),
                knows_clients=True,
                unit_s=0.001,
                tolerated=tolerated_ms,
                weights=weights,
                is_overdue=self.latest.overdue(to_s, may_hang, self.group),
                stuck=np.bincount(requests.server[is_stuck], minlength=len(self.group)).astype(np.float64),
                stops=stops,
            )
        )
        scores = np.maximum(scores_before, self.detector.scores.nats[AGAINST_PEERS])
        return self._follow_faults(requests, by_server, symptoms, scores)

    def faults(self) -> list[Fault]:
        """The faults that the latest requests still show, the one that was proven first in front."""
        if not self._open:
            return []
        rows, servers = self.detector.is_showing().nonzero()
        showing = set(zip(servers.tolist(), self.detector.hypotheses.symptom[rows].tolist(), strict=True))
        return [
            _with_excuse(state.fault, self.detector.excuse(server, symptom))
            for (server, symptom), state in self._open.items()
            if symptom is not Symptom.SILENT and (server, symptom) in showing
        ]

    def open_faults(self) -> list[Fault]:
        """The faults that `add` has not returned yet, apart from silences."""
        return [state.fault for state in self._open.values() if state.fault.kind is not FaultKind.SILENT]

    def silent(self) -> list[Fault]:
        """The servers that answer nothing while their peers go on: they hang, or get no requests any more."""
        silences = (state.fault for state in self._open.values() if state.fault.kind is FaultKind.SILENT)
        return [replace(fault, until_s=self.at_s) for fault in silences]

    def attempt(self, server: int, hypothesis: int) -> Fault:
        """The fault that the current attempt of the hypothesis at this index shows, as if it were proven now."""
        symptom = Symptom(self.detector.hypotheses.symptom[hypothesis])
        if symptom is Symptom.SILENT:
            return Fault(server, KINDS[symptom], float(self.latest.last_s[server]), self.at_s, self.at_s)
        proof = self.detector.proof(hypothesis, server)
        fault = self.latest.described(server, symptom, self.at_s - proof.age_s, self.group)
        excuse = self.detector.excuse(server, symptom)
        if self.detector.hypotheses.by_stops[hypothesis]:
            share, peers_share = proof.shares
            stop_s = self.detector.stops.usual_s(server)
            fault = replace(fault, share=share, peers_share=peers_share, route=NO_ROUTE, stop_s=stop_s)
        return replace(fault, requests=round(proof.requests), bad=round(proof.bad), excuse=excuse)

    def acquit(self, servers: Indices) -> None:
        """Drop the evidence against these servers, for example after a drain, and keep what is usual for them."""
        if servers.size:
            self._open = {key: state for key, state in self._open.items() if key[0] not in servers}
            self.detector.acquit(servers)
            self.latest.forget(servers)
            self._clients.forget(servers)

    def _follow_faults(
        self, requests: Requests, by_server: ByServer, symptoms: Integers, scores: Floats
    ) -> list[Fault]:
        """Begin, extend and end faults by the requests of the latest interval.

        `scores` is float64[H, N], the highest in it. A fault only goes on while its score would prove it anew: with few
        requests, the detector needs minutes to rule it out.
        """
        detector = self.detector
        ended = list[Fault]()
        if not self._open and not has_any(detector.is_proven):
            return ended
        rows, servers = (indices[::-1] for indices in detector.is_proven.nonzero())  # the largest of a symptom counts
        keys = zip(servers.tolist(), detector.hypotheses.symptom[rows].tolist(), strict=True)
        proven = dict(zip(keys, rows.tolist(), strict=True))
        counts = by_server.counts.tolist()
        # Without a request, a fault that stays proven can only lose its excuse. Departed servers leave many of these.
        due = [key for key, state in self._open.items() if counts[key[0]] or key not in proven or state.fault.excuse]
        due += [(server, Symptom(symptom)) for server, symptom in sorted(proven.keys() - self._open.keys())]
        for key in due:
            server, symptom = key
            server_rows = by_server.rows(server)
            if key not in self._open:
                state = _OpenFault(self.attempt(server, proven[key]))
            elif symptom is Symptom.SILENT:
                until_s = float(requests.at_s[server_rows[0]]) if server_rows.size else self.at_s
                state = _OpenFault(replace(self._open[key].fault, until_s=until_s))
            else:
                hypotheses = proven.get(key, detector.hypotheses.symptom == symptom)
                goes_on = bool(scores[hypotheses, server].max() >= PROOF_NATS)
                state = _extended(
                    self._open[key], requests.at_s[server_rows], symptoms[server_rows] >> symptom & 1, goes_on=goes_on
                )
            if key in proven:
                excuse = detector.excuse(server, symptom) if state.fault.excuse else None
                self._open[key] = state._replace(fault=_with_excuse(state.fault, excuse))
                continue
            del self._open[key]
            waited_s = requests.took_ms[server_rows[0]] / 1000.0 if server_rows.size else 0.0
            if symptom is not Symptom.SILENT or waited_s >= WAITED_SHARE_MIN * (
                state.fault.until_s - state.fault.since_s
            ):
                ended.append(state.fault)
        return ended


def _with_excuse(fault: Fault, excuse: Excuse | None) -> Fault:
    return fault if fault.excuse is excuse else replace(fault, excuse=excuse)


def _pairs(requests: Requests) -> tuple[Indices, Indices, Indices]:
    """Return the server and the route of each pair of these that has requests, and the pair of each request."""
    routes = int(requests.route.max(initial=0)) + 1 - NO_ROUTE
    keys = requests.server.astype(np.intp) * routes + (requests.route - NO_ROUTE)
    if keys.max(initial=0) < _PAIRS_PER_REQUEST_MAX * len(keys):
        table = np.bincount(keys)
        pairs = indices_of(table > 0)
        table[pairs] = np.arange(len(pairs))
        pair = table[keys]
    else:
        pairs, pair = np.unique(keys, return_inverse=True)
    return pairs // routes, pairs % routes + NO_ROUTE, pair


def _symptoms_and_durations(requests: Requests) -> tuple[Integers, Floats]:
    """The symptom that each status shows, and the duration of each good answer; NaN if it cannot be compared."""
    answer = answers_of(requests.status)
    symptom = _SYMPTOMS.take(answer)
    has_no_answer = (requests.status == NO_ANSWER) | (requests.status == BAD_GATEWAY)
    symptom[has_no_answer & ~(requests.took_ms >= REFUSED_MS)] = Symptom.REFUSED
    is_timed = (answer == Answer.GOOD) & (requests.route != NO_ROUTE) & (requests.took_ms >= 0.0)
    return symptom, np.where(is_timed & (requests.took_ms < np.inf), requests.took_ms + requests.resolution_ms, np.nan)


def _sums(pair: Indices, symptom: Integers, took_ms: Floats, pairs: int) -> Floats:
    """float64[ROWS, pairs], as in `Interval.sums`."""
    cells = (symptom.astype(np.intp) - _GOOD) * pairs + pair
    counts = np.bincount(cells, minlength=(ROWS + 1) * pairs).reshape(ROWS + 1, pairs)
    is_timed = took_ms > 0.0
    sums = counts[1:].astype(np.float64)
    sums[Sum.REQUESTS] = counts.sum(axis=0)
    sums[Symptom.SLOW] += sums[Symptom.LATE]
    sums[Sum.TIMED] = np.bincount(pair, is_timed, pairs)
    sums[Sum.LOG_DURATION] = np.bincount(pair, np.log(np.where(is_timed, took_ms, 1.0)), pairs)
    return sums


def _extended(state: _OpenFault, at_s: Floats, is_bad: Integers, *, goes_on: bool) -> _OpenFault:
    """A fault after further requests of its server. If it `goes_on`, it lasts while they show it."""
    fault = state.fault
    if not at_s.size:
        return state
    requests = state.later + np.arange(1, len(at_s) + 1)
    bad = state.later_bad + is_bad.cumsum()
    share = min(SHOWING_TIMES * fault.peers_share + SHOWING_MORE, (fault.peers_share + fault.share) / 2.0)
    surplus = bad - (share if fault.route == NO_ROUTE else SHOWING_MORE) * requests
    last = int(surplus.argmax())
    if surplus[last] <= 0.0 or not goes_on:
        return _OpenFault(fault, int(requests[-1]), int(bad[-1]))
    counts = {"requests": fault.requests + int(requests[last]), "bad": fault.bad + int(bad[last])}
    later = int(requests[-1] - requests[last]), int(bad[-1] - bad[last])
    return _OpenFault(replace(fault, until_s=float(at_s[last]), **counts), *later)  # type: ignore[arg-type] # two fields
