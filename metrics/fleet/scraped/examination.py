"""Gives the scrapes of some services to the detector, and describes the faults that it proves.

The detector (`metrics/fleet/detector/`) runs CUSUM tests (Page 1954) of each server against its peers and its own past.
A *proof* is a test that has passed its threshold. One detector judges each server on all routes together. That hides a
fault of one rare route, so a second one treats each *pair* of a server and a route as a server. Only large faults count
there, as there are many routes.

A proof outlasts a drain. But it is reported again only after a second CUSUM, over the requests since the return, has
confirmed it. An *excuse* is a reason why a proven difference may be no fault, such as a cold cache.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from metrics.excuses import Excuse
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.hypotheses import LATE_TIMES, SLOW_TIMES, STUCK_TIMES
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.proofs import Proof
from metrics.fleet.detector.recent_lags import RECENT_S
from metrics.fleet.detector.references import WEIGHT_MIN
from metrics.fleet.detector.scores import SCORE_MAX
from metrics.fleet.detector.server_state import sums_by
from metrics.fleet.histograms import Histograms
from metrics.fleet.model import PROBATION_NATS, accumulated
from metrics.fleet.scraped.scrapes import Scrapes, Standing
from metrics.fleet.statistics import TINY, group_sizes
from metrics.observation import Bools, Floats, Indices, NodeId, PerNode

MACHINE_TIMES = 5.0  # multiple of the peers' duration that slower hardware can explain
CACHE_WAIT_S = 300.0  # how long slowness on only some routes is excused as a cold cache
LARGE_EFFECT = 0.2  # threshold for a large fault on a route, a strong suspicion, and a route with notable traffic
CONFIRMED_S = 120.0  # time constant with which the confirmation of a proven fault fades
JOINED_REQUESTS = 100.0  # a server has joined late if an average server had so many requests before its first
_STUCK = ROWS  # index of an extra row of sums: the requests that took over `STUCK_TIMES` the usual duration
# For each kind, the row that the per-route detector reads, and the symptom that it tests it as. On a single route, one
# client may cause the errors. So they count like rejections: only if they replace other answers.
_ON_A_ROUTE = {Symptom.ERRORS: (Symptom.ERRORS, Symptom.REJECTED), Symptom.SLOW: (_STUCK, Symptom.LATE)}
_SHOWN_BY = {Symptom.SLOW: (Symptom.LATE,), Symptom.REJECTED: (Symptom.REDIRECTS,)}  # besides the symptom itself


class Fault(NamedTuple):
    """A proven fault of a server.

    Attributes:
        server: its number.
        symptom: how it shows.
        proof: its requests; those of the route if only that shows the fault.
        route: the route that has most of the fault; "" without one.
        route_shares: of requests with the symptom on that route, at the server and at its peers.
        excuse: why it may be no fault.
    """

    server: int
    symptom: Symptom
    proof: Proof
    route: str
    route_shares: Sequence[float]
    excuse: Excuse | None = None


class _ConfirmingDetector(Detector):
    """A detector that reports a proof only while a second CUSUM, reset at each start or return, confirms it."""

    def __init__(self, symptoms: Sequence[Symptom]) -> None:
        super().__init__(symptoms)
        self._new_nats = self.latest_nats.copy()

    def confirm(self, seconds: float, is_valid: Bools) -> None:
        """Count the latest interval for these servers, and begin anew for the others."""
        self._new_nats[self.is_proven] *= np.exp(-seconds / CONFIRMED_S)
        self._new_nats = accumulated(self._new_nats, self.latest_nats, SCORE_MAX) * is_valid

    def is_showing(self) -> Bools:
        """bool[H, N], the proven faults that are confirmed."""
        return np.asarray(super().is_showing() & (self._new_nats >= PROBATION_NATS))


class Examination:
    """Follows some servers, interval by interval.

    Args:
        kind: what to look for: `Symptom.ERRORS`, `Symptom.REJECTED` or `Symptom.SLOW`.
        nodes: the names of the N servers.
        group: intp[N], equal for peers.
        seconds: the length of an interval.

    Attributes:
        detector: judges the servers on all routes together.
        totals: float64[ROWS, N], the sums of the latest interval.
        warm_up_s: the warm-up that its latest start gives each server; infinite unless slowness is examined.
    """

    def __init__(self, kind: Symptom, nodes: Sequence[NodeId], group: Indices, seconds: float) -> None:
        self.kind = kind
        self.group = group
        self._seconds = seconds
        self.detector = _ConfirmingDetector([kind, *_SHOWN_BY.get(kind, ())])
        self.detector.regroup(np.full(len(nodes), -1), group, group)
        self.totals = np.zeros((ROWS, len(nodes)))
        self.warm_up_s: PerNode = np.inf
        self._of_routes = _ConfirmingDetector(_ON_A_ROUTE.get(kind, ())[1:])
        self._numbers = {node: number for number, node in enumerate(nodes)}
        self._routes: dict[str, int] = {}
        self._pairs: dict[tuple[int, int], int] = {}  # by the numbers of the server and the route
        self._server = self._route = self._route_group = self._columns = self._places = np.zeros(0, np.intp)
        self._latest = np.zeros((2, ROWS + 1, 0))  # the fading sums of each pair, and what they would be at its peers
        # The requests of each server so far, and those that an average one had before its first.
        self._requests, self._missed = np.zeros((2, len(nodes)))
        self._has_warm_up = np.zeros(len(nodes), np.bool_)

    def follow(self, scrapes: Scrapes) -> None:
        """Map the columns of these scrapes to servers and routes. Call it before `add`."""
        columns = [column for column, (node, _) in enumerate(scrapes.pairs) if node in self._numbers]
        pairs = (scrapes.pairs[column] for column in columns)
        keys = [(self._numbers[node], self._routes.setdefault(route, len(self._routes))) for node, route in pairs]
        self._places = np.array([self._pairs.setdefault(key, len(self._pairs)) for key in keys], np.intp)
        self._columns = np.array(columns, np.intp)
        if added := len(self._pairs) - len(self._server):
            self._server, self._route = np.array([*self._pairs], np.intp).T
            groups: dict[tuple[int, int], int] = {}
            keys = list(zip(self.group[self._server].tolist(), self._route.tolist(), strict=True))
            self._route_group = np.array([groups.setdefault(key, len(groups)) for key in keys], np.intp)
            self._latest = np.pad(self._latest, [(0, 0), (0, 0), (0, added)])
            self._of_routes.resize(len(self._pairs))

    def add(self, scrapes: Scrapes, row: int, standing: Standing) -> None:
        """Take in the interval at this index."""
        server = self._server
        detector = self.detector
        sums = np.full((ROWS + 1, len(self._server)), np.nan)
        sums[:ROWS, self._places] = scrapes.sums[row][:, self._columns]
        has_data = np.bincount(server, np.isfinite(sums[Sum.REQUESTS]), len(self.group)) > 0.0
        if not (has_data.any() or self._requests.any()):
            return
        is_valid = standing.is_active & (standing.evidence_s >= 2.0 * self._seconds)  # a scrape may be that late
        takes_part = has_data & (is_valid | (standing.is_active & (standing.evidence_s < 0.0)))
        if self.kind is Symptom.SLOW:
            takes_part &= ~self._note_starts(standing)
            self._add_durations(sums, scrapes, row, standing.tolerated_s[server])
        sums = np.where(takes_part[server] & (sums[Sum.REQUESTS] > 0.0) & np.isfinite(sums), sums, 0.0)
        suspicion = detector.suspicion()
        weights = takes_part.astype(np.float64)
        interval = Interval(self._seconds, self.group, server, self._route, sums[:ROWS], sums[:ROWS], weights=weights)
        stuck = sums_by(server, sums[_STUCK:], len(self.group))[0]
        detector.add(interval._replace(unit_s=1.0, tolerated=standing.tolerated_s, stuck=stuck))
        detector.confirm(self._seconds, is_valid)
        if self.kind in _ON_A_ROUTE and len(self._routes) > 1:
            self._judge_routes(sums, weights[server])
            self._of_routes.confirm(self._seconds, is_valid[server])
        self.totals = sums_by(server, sums[:ROWS], len(self.group))
        self._requests += (requests := self.totals[Sum.REQUESTS])
        self._missed += (
            (self._requests == 0.0) * np.bincount(self.group, requests)[self.group] / group_sizes(self.group)
        )
        peers = sums_by(self._route_group, sums, len(server))[:, self._route_group] - sums
        expected = peers * (sums[Sum.REQUESTS] / np.maximum(peers[Sum.REQUESTS], WEIGHT_MIN))
        # The sums start again when a server becomes suspect, since earlier requests would dilute its figures.
        begins = (suspicion < LARGE_EFFECT) & (detector.suspicion() >= LARGE_EFFECT)
        self._latest *= np.exp(-self._seconds / RECENT_S) * ~begins[server]
        self._latest += np.array([sums, expected]) * (peers[Sum.REQUESTS] > WEIGHT_MIN)
        quick_requests = self._latest[:, Sum.REQUESTS] - self._latest[:, Symptom.SLOW]
        quick, quick_at_peers = sums_by(server, quick_requests, len(self.group))
        detector.is_mostly_slow = 2.0 * quick < quick_at_peers
        detector.has_own_clients[:] = standing.has_own_clients

    def faults(self) -> Iterator[Fault]:
        """A fault of each server that shows any; if possible, one without an excuse.

        An excused fault is left out if the peers have only become quicker, or if most servers have always had it.
        """
        detector = self.detector
        is_showing = detector.is_showing()
        is_common = 2 * np.bincount(self.group, is_showing.any(axis=0))[self.group] > group_sizes(self.group)
        on_a_route = self._of_routes.is_showing() & self._has_large_fault()
        for server in np.union1d(is_showing.nonzero()[1], self._server[on_a_route.nonzero()[1]]).tolist():
            rows = sorted(np.flatnonzero(is_showing[:, server]), key=lambda row: -detector.hypotheses.symptom[row])
            faults = [self._of_server(server, int(row)) for row in rows]
            faults += [self._of_route(*row) for row in np.argwhere(on_a_route & (self._server == server))[:1]]
            fault = min(faults, key=lambda candidate: candidate.excuse is not None)
            is_usual = is_common[server] and fault.excuse in (Excuse.ALWAYS_SLOWER, Excuse.ALWAYS_REJECTING)
            if fault.excuse is None or not (is_usual or Excuse.OVERTAKEN in (candidate.excuse for candidate in faults)):
                yield fault

    def has_changed(self) -> Bools:
        """bool[N], the servers that are proven to have become worse, confirmed or not."""
        on_a_route = np.bincount(self._server, self._has_large_fault().any(axis=0), len(self.group)) > 0.0
        return np.asarray(on_a_route | self.detector.scores.is_proven.all(axis=0).any(axis=0))

    def has_proof(self) -> Bools:
        """bool[N], the servers that are proven to have become worse, or to be worse than their peers."""
        return np.asarray(self.has_changed() | self.detector.is_proven.any(axis=0))

    def suspicion(self) -> Floats:
        """float64[N], from 0 to 1; see `Detector.suspicion`."""
        return np.maximum(self.detector.suspicion(), self.has_changed())

    def durations_s(self) -> Floats:
        """float64[2, N], the latest typical duration of each server, and that of its peers on the same routes."""
        timed = np.bincount(self._server, self._latest[0, Sum.TIMED], len(self.group))
        return np.exp(sums_by(self._server, self._latest[:, Sum.LOG_DURATION], len(self.group)) / (timed + TINY))

    def _has_large_fault(self) -> Bools:
        """bool[H, pairs], the proofs that count on a single route."""
        return np.asarray(
            self._of_routes.scores.is_proven.all(axis=0) & (self._of_routes.hypotheses.size >= LARGE_EFFECT)
        )

    def _note_starts(self, standing: Standing) -> Bools:
        """Return bool[N], the servers that warm up."""
        self._has_warm_up = standing.warm_up_s > 0.0
        self.warm_up_s = self.detector.note_starts(standing.up_s, standing.warm_up_s, standing.is_active)
        warms_up = self.detector.warm_ups.is_warming_up
        if warms_up.any():
            self.detector.acquit(warms_up)
            self._of_routes.acquit(warms_up[self._server])
        return warms_up

    def _add_durations(self, sums: Floats, scrapes: Scrapes, row: int, tolerated_s: Floats) -> None:
        """Fill in the rows that follow from the histograms."""
        route_rows = self._places
        columns = self._columns
        histograms = Histograms.of(scrapes.upto[row, columns], scrapes.bounds_s, self._route_group[route_rows])
        durations_s = histograms.durations(scrapes.took_s[row, columns])
        requests = histograms.requests
        peers_s, usual_s = self.detector.usual_durations(self.group, self._server, self._route)[:, route_rows]
        sums[Sum.REQUESTS, route_rows] = sums[Sum.TIMED, route_rows] = requests.sum(axis=1)
        sums[Sum.LOG_DURATION, route_rows] = (requests * np.log(durations_s)).sum(axis=1)
        sums[Symptom.SLOW, route_rows] = (requests * (durations_s > SLOW_TIMES * peers_s[:, None])).sum(axis=1)
        for late, times in ((Symptom.LATE, LATE_TIMES), (_STUCK, STUCK_TIMES)):
            sums[late, route_rows] = histograms.longer_than(
                np.maximum(times * usual_s, usual_s + tolerated_s[route_rows])
            )
        if self.detector.warm_ups.is_warming_up.any():
            self._follow_warm_ups(sums[:, route_rows], peers_s, usual_s)

    def _follow_warm_ups(self, sums: Floats, peers_s: Floats, usual_s: Floats) -> None:
        """Note how slow the servers are that warm up, since their requests are kept from the detector."""
        warm_ups = self.detector.warm_ups
        server = self._server[self._places]
        lags = sums[Sum.LOG_DURATION] - sums[Sum.TIMED] * np.log([peers_s, usual_s])
        is_known = warm_ups.is_warming_up[server] & np.isfinite(lags).all(axis=0)
        timed, lag, past_lag = sums_by(server, np.where(is_known, [sums[Sum.TIMED], *lags], 0.0), len(self.group))
        warm_ups.add(0.0, timed, lag / (timed + TINY), past_lag / (timed + TINY))

    def _judge_routes(self, sums: Floats, weights: Floats) -> None:
        """Give the interval to the per-route detector, with each pair as a server."""
        source_row, symptom = _ON_A_ROUTE[self.kind]
        route_sums = np.zeros_like(sums[:ROWS])
        route_sums[[Sum.REQUESTS, symptom]] = sums[[Sum.REQUESTS, source_row]]
        pairs = np.arange(len(weights))
        no_routes = np.full(len(weights), NO_ROUTE)
        self._of_routes.add(
            Interval(self._seconds, self._route_group, pairs, no_routes, route_sums, route_sums, weights=weights)
        )

    def _of_server(self, server: int, row: int) -> Fault:
        """The fault that the hypothesis at this index shows on all routes together."""
        symptom = Symptom(self.detector.hypotheses.symptom[row])
        proof = self.detector.proof(row, server)
        latest = self._latest[..., self._server == server]
        routes = self._route[self._server == server]
        surplus = np.subtract(*latest[:, Sum.LOG_DURATION if symptom is Symptom.SLOW else symptom]).clip(min=0.0)
        worst = surplus.argmax()
        requests = latest[0, Sum.REQUESTS] + TINY
        stands_out = 2.0 * surplus[worst] > surplus.sum() * (1.0 + requests[worst] / requests.sum())
        route = [*self._routes][routes[worst]] if stands_out else ""
        on_route = latest[:, symptom, worst] / requests[worst]
        excuse = self.detector.excuse(server, symptom)
        if symptom.is_slowness:
            excuse = self._excuse_of_slowness(server, excuse, latest, proof.age_s)
        share, peers_share = proof.shares
        proof = proof._replace(overall=(share, float(np.fmin(peers_share, self._share_of_healthy(server, symptom)))))
        return Fault(server, symptom, proof, route, on_route.tolist(), excuse)

    def _share_of_healthy(self, server: int, symptom: Symptom) -> float:
        """The latest share at the healthy peers if several servers of the group have a fault; else NaN."""
        is_peer = self.group == self.group[server]
        has_fault = self.detector.is_proven.any(axis=0)
        sums = self._latest[0][:, (is_peer & ~has_fault)[self._server]].sum(axis=1)
        is_known = np.count_nonzero(is_peer & has_fault) > 1 and sums[Sum.REQUESTS] > 0.0
        return float(sums[symptom] / sums[Sum.REQUESTS]) if is_known else np.nan

    def _of_route(self, row: int, pair: int) -> Fault:
        """The fault that the hypothesis at this index shows on the route of a pair alone."""
        server = int(self._server[pair])
        proof = self._of_routes.proof(row, pair)
        symptom = Symptom.LATE if self.kind is Symptom.SLOW else self.kind
        latest = self._latest[..., self._server == server].sum(axis=2)
        shares = latest[:, symptom] / (latest[0, Sum.REQUESTS] + TINY)
        route = [*self._routes][self._route[pair]]
        return Fault(server, symptom, proof._replace(overall=tuple(shares.tolist())), route, proof.shares)

    def _excuse_of_slowness(self, server: int, excuse: Excuse | None, latest: Floats, age_s: float) -> Excuse | None:
        """The detector's excuse, corrected by the age of the server and by the pattern of its `latest` routes."""
        requests = latest[0, Sum.REQUESTS]
        lag = np.subtract(*latest[:, Sum.LOG_DURATION])
        times = self.detector.recent_lags.times()[server]
        if excuse is Excuse.ALWAYS_SLOWER and self._missed[server] >= JOINED_REQUESTS and times > MACHINE_TIMES:
            return None  # it has joined later, and may have had its fault from the start
        if excuse is not None or not self.detector.recent_lags.is_like_cold_cache()[server]:
            return excuse
        has_quick_route = ((requests >= LARGE_EFFECT * requests.mean()) & (lag < np.log(SLOW_TIMES) * requests)).any()
        is_cold = has_quick_route and len(requests) > 1 and age_s < CACHE_WAIT_S
        return Excuse.COLD_CACHE if is_cold and self._has_warm_up[server] else None
