"""Holds the findings of a fleet at one tick: each server beside its peers, and what fails together.

`PeerFindings` keeps the arrays and forms the finding of one server on demand, so thousands cost nothing until then.

The comparison itself is in `peers.py`; this file looks up its results and formats them as text. A server's score is its
*excess*: how much worse it is than its peers, scaled so that 1 is critical. Array shapes: N servers, K signals,
M groups, S services.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.excuses import Excuse
from metrics.figures import Account, FleetFigure, NodeFigure, SharedFault
from metrics.findings import Finding, Findings, Probation, Unjudged, Verdict
from metrics.fleet import coverage
from metrics.fleet.account import Accounts
from metrics.fleet.comparison import SignalComparison
from metrics.fleet.detector.signals import response_times
from metrics.fleet.failing_nodes import failing_nodes
from metrics.fleet.group_failures import GroupFigures
from metrics.fleet.server_load import stated_times_ms, times_beside_peers
from metrics.fleet.service_totals import ServiceTotals
from metrics.fleet.shared_faults import failing_releases, outages
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import percent
from metrics.observation import (
    BalancerNote,
    Bools,
    Counts,
    Fleet,
    Floats,
    MissingData,
    ResponseTimes,
    Topology,
)
from metrics.small_arrays import has_any, indices_of

CLEAR_EFFECT = 0.001  # smallest effect of a node on the share of all requests that is mentioned


class ComparedNodes(NamedTuple):
    """Each node beside its peers, by all signals."""

    excess: Floats  # float64[N], by the worst signal; 1 is critical, and NaN means no evidence
    by_signal: Floats  # float64[N, K], the excess by each signal, counts of requests first; NaN without evidence
    comparisons: Sequence[SignalComparison]  # of each signal
    widely: Bools  # bool[N], compared with the wider group, because the node has no peers in its own


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PeerFindings(Findings):
    """The findings of a fleet. A score is the excess of a server over its peers, and 1 is critical.

    Attributes:
        samples: int32[N], the ticks in which each server had new evidence.
        topology: the servers and their groups.
        fleet: what was compared.
        nodes: the result for each server.
        proven: bool[N], servers that look bad, and whose fault is known to last.
        groups: the result for each group as a whole.
        groups_judged: bool[M], groups about which this tick has evidence.
        by_service: the requests of each service by each signal.
        accounts: what the users of each service got.
        probations: of the servers that have lately returned from a drain, by index.
    """

    critical: ClassVar[float] = 1.0
    sees_isolated: ClassVar[bool] = False
    separates_clusters: ClassVar[bool] = True

    tick: int
    trusted: Bools
    samples: NDArray[np.int32]
    names: tuple[str, ...]
    topology: Topology
    fleet: Fleet
    nodes: ComparedNodes
    proven: Bools
    groups: GroupFigures
    groups_judged: Bools
    by_service: ServiceTotals
    accounts: Accounts
    probations: Mapping[int, Probation] = field(default_factory=dict)

    @property
    def score(self) -> Floats:
        """float64[N], the excess of each server by its worst signal; NaN without evidence."""
        return self.nodes.excess

    @property
    def cluster_score(self) -> Floats:
        """float64[M], the excess of each group by its worst measure."""
        return self.groups.excess

    @property
    def signal_scores(self) -> Floats:
        """float64[N, K], the excess by each signal."""
        return self.nodes.by_signal

    @property
    def counts(self) -> Counts:
        """The counts that were compared."""
        return self.fleet.counts

    def finding(self, node: int, critical: float, /) -> Finding:
        """The finding of the server at this index, by its worst signal."""
        if not math.isfinite(self.score[node]):
            code, text = self._why_unknown(node)
            is_warming_up = code is Unjudged.STARTING and bool(self._warm_up(node))
            excuse = Excuse.WARMING_UP if is_warming_up else None
            return Finding(verdict=Verdict.NO_DATA, no_data=code, excuse=excuse, text=text)
        signal = self._worst_signal(node)
        looks_bad = self.score[node] > self.limit(critical)
        basis = self.nodes.comparisons[signal].basis(node)
        excused = self.fleet.excuses.get(self.topology.nodes[node])
        return Finding(
            verdict=Verdict.SUSPECT if looks_bad else Verdict.HEALTHY,
            score=self.shown_score(node),
            signal=self.names[signal],
            test=basis.test,
            own=basis.own,
            peers=basis.peers,
            counted=basis.counted,
            window_s=basis.window_s,
            route=basis.route,
            excuse=excused.excuse if looks_bad and excused else None,
            text=self.reason(node),
        )

    def unseen(self) -> Bools:
        """bool[N], servers that have no score, or have never had new evidence."""
        return np.asarray((~self.trusted & (self.samples == 0)) | ~np.isfinite(self.score))

    def proven_nodes(self) -> Bools:
        """bool[N], servers whose fault a sequential test has proven."""
        return self.proven

    def probation(self, node: int, /) -> Probation | None:
        """The probation of the server at this index; None unless it was seen to return lately."""
        return self.probations.get(node)

    def judged_clusters(self) -> Bools:
        """bool[M], groups with at least one server that is not drained; none if the tick is repeated."""
        return self.groups_judged

    def reason(self, node: int) -> str:
        """Describe the worst signal of the node at this index, or why there is no evidence."""
        if math.isnan(self.score[node]):
            return self._why_unknown(node)[1]
        worst = self._figure(node, self._worst_signal(node))
        return f"{worst.signal}: {worst.text}{' (compared with other groups)' if self.nodes.widely[node] else ''}"

    def cluster_reason(self, cluster: int) -> str:
        """Describe what is wrong with the group at this index."""
        return self.groups.text(cluster)

    def cluster_signal(self, cluster: int) -> str:
        """The signal by which the group at this index is worse than usual; "" if another measure is its worst."""
        return self.groups.signal(cluster)

    def watched_because(self, node: int) -> str:
        """Why only operators may isolate the node at this index; "" if the controller may."""
        return self.fleet.watched_because(self.topology.nodes[node])

    def unjudged(self, node: int) -> Unjudged | None:
        """Why the node at this index has no evidence; None if it has."""
        return self._why_unknown(node)[0] if math.isnan(self.score[node]) else None

    def not_judged(self, node: int) -> BalancerNote | None:
        """A note on the faults that no signal could show for this node, and the signal to add; None without any."""
        return self.counts.not_judged.get(self.topology.nodes[node])

    def incomparable(self) -> Bools:
        """bool[N], nodes of idle services and of those with a single node, where several are governed."""
        return coverage.incomparable(self.fleet, self.topology)

    def passed_over(self) -> Bools:
        """bool[N], nodes without evidence because their balancer prefers others, of which enough can be compared."""
        return coverage.passed_over(self.fleet, self.topology, ~self.unseen())

    def unmeasured(self) -> Bools:
        """bool[N], nodes without evidence that should have some, unless it is normal that they got no requests."""
        unseen = self.unseen()
        if not has_any(unseen):
            return unseen
        is_passed_over = coverage.passed_over(self.fleet, self.topology, ~unseen)
        return unseen & ~(self.incomparable() | coverage.idle_by_chance(self.fleet, self.topology) | is_passed_over)

    def is_quiet(self) -> bool:
        """Whether each serving node gets too few requests to be bad, even if all of them failed."""
        return coverage.quiet(self.fleet)

    def missing_data(self) -> list[MissingData]:
        """The missing data that matters: it affects all nodes, nodes without evidence, or may falsify a result."""
        if not self.counts.missing_data:
            return []
        unseen = {self.topology.nodes[index] for index in np.flatnonzero(self.unseen()).tolist()}
        items = [
            (missing, missing.nodes if missing.may_be_wrong else missing.nodes & unseen)
            for missing in self.counts.missing_data
        ]
        return [replace(missing, nodes=nodes) for missing, nodes in items if nodes or not missing.nodes]

    def figures(self, node: int) -> tuple[NodeFigure, ...]:
        """The figures of the node at this index, one for each signal with evidence."""
        signals = indices_of(np.isfinite(self.signal_scores[node])).tolist()
        return tuple(self._figure(node, signal) for signal in signals)

    def own_values(self, signal: str, /) -> Floats:
        """float64[N], each node's share of bad requests by a signal, or its gauge value; NaN without evidence."""
        return np.where(np.isnan(self.score), np.nan, self.nodes.comparisons[self.names.index(signal)].own)

    def failing_nodes(self) -> Mapping[int, float]:
        """The serving nodes that fail most of their requests, whatever their peers do; by index, with the share."""
        return failing_nodes(self.fleet)

    def requests(self, signal: str, /, window: int | None = None) -> tuple[Floats, Floats]:
        """float64[N] each: bad and all requests in the middle window or another; 0 for nodes that do not serve."""
        counts = self.counts.named(signal)
        if counts is None:
            raise KeyError(signal)
        return coverage.served(self.fleet, counts, window)

    def totals(self, service: int = 0) -> dict[str, FleetFigure]:
        """The requests of all nodes of a service together in the middle window, by signal."""
        all_bad = self.by_service.bad[service].tolist()
        all_total = self.by_service.total[service].tolist()
        return {
            counts.name: FleetFigure(bad / total, total, counts.windows_s[counts.middle])
            for counts, bad, total in zip(self.counts.requests, all_bad, all_total, strict=True)
            if total > 0.0
        }

    def shares(self) -> dict[tuple[str, str], float]:
        """The share of bad requests of all nodes together, by KPI and signal."""
        bad = self.by_service.bad.sum(axis=0)
        total = self.by_service.total.sum(axis=0)
        return {
            (counts.kpi, counts.name): float(bad[signal] / total[signal])
            for signal, counts in enumerate(self.counts.requests)
            if total[signal] > 0.0
        }

    def service_shares(self) -> dict[str, Floats]:
        """float64[S] by KPI: each service's failed and slow requests by its account."""
        shares: dict[str, Floats] = {}
        if self.accounts.windows_s:
            failed, requests = self.accounts.known
            shares[ERROR_RATIO] = failed / np.where(requests > 0.0, requests, np.nan)
        if any(counts.kpi == SLOW_RATIO for counts in self.counts.requests):
            shares[SLOW_RATIO] = self.accounts.slowness().share
        return shares

    def services_failing(self, share_max: float, /) -> Bools:
        """bool[S]: whether more than this share of a service's requests has failed or is overdue."""
        if not self.accounts.windows_s:  # as before any service has opted in
            return Findings.services_failing(self, share_max)  # `super()` fails in a dataclass with slots
        return self.accounts.above(share_max)

    def services_late(self, share_min: float, /) -> Sequence[int]:
        """The services in which at least this share of the requests is late in every window."""
        return self.accounts.late_throughout(share_min) if self.accounts.windows_s else ()

    def account(self, service: int, /, window: int | None = None) -> Account | None:
        """What the users of a service got in the middle window or another; None if nothing counts failures."""
        return self.accounts.of_service(service, window)

    def counted_slowness(self, service: int, /) -> tuple[float, float]:
        """A service's share of slow requests and all its requests in the longest window, by a log or a histogram."""
        share, samples = self.accounts.counted_slowness
        return share.item(service), samples.item(service)

    def server_account(self, node: int, /, window: int | None = None) -> Account | None:
        """The tries at the node at this index, in service or not; None if nothing counts failures."""
        return self.accounts.of_server(node, window)

    def remaining_requests(self, node: int, /) -> Account | None:
        """The requests that still reach the node at this index although it is out; None if there are none."""
        return self.accounts.remaining(node)

    def first_remaining_requests(self, node: int, /) -> Account | None:
        """The requests that have reached the node at this index in the first seconds after its drain; else None."""
        return self.accounts.first_remaining(node)

    def releases(self) -> Sequence[SharedFault]:
        """The latest release of each service whose new servers fail more than the older ones."""
        return failing_releases(self.fleet, self.topology)

    def outages(self, share_max: float) -> Sequence[SharedFault]:
        """The services of which most servers fail more than this share of their requests."""
        return outages(self.fleet, self.topology, share_max, self.accounts)

    def _worst_signal(self, node: int) -> int:
        return int(np.fmax(self.signal_scores[node], -np.inf).argmax())  # `np.nanargmax` takes ten times as long

    def _figure(self, node: int, signal: int) -> NodeFigure:
        name = self.names[signal]
        comparison = self.nodes.comparisons[signal]
        node_value = float(comparison.own[node])
        peers = float(comparison.peers[node])
        if signal >= len(self.counts.requests):
            return NodeFigure(
                name, node_value, peers, share=False, text=f"{_number(node_value)}, peers {_number(peers)}"
            )
        counts = self.counts.requests[signal]
        service = self.topology.service_of[node]
        if node in counts.descriptions:
            text = counts.descriptions[node]
        elif counts.response_times is not None:
            is_often_slow = bool(node_value > np.max(counts.worse_by))
            text = self._response_time(counts.response_times, node, is_often_slow=is_often_slow)
        else:
            meaning = counts.meaning_in(self.topology.services[service])
            text = f"{percent(node_value)} of requests {meaning}, peers {percent(peers)}"
            if counts.kpi == SLOW_RATIO and self.signal_scores[node, signal] > self.critical:
                text += times_beside_peers(self.fleet, self.topology, node)
        # A proof counts all requests since its beginning, and the share may have changed meanwhile.
        if counts.kpi == ERROR_RATIO and counts.proven is not None and counts.proven.age_s[node] > counts.windows_s[-1]:
            text += " since its fault began"
        bad = float(self.by_service.bad[service, signal])
        total = float(self.by_service.total[service, signal])
        everyone = bad / total if total else math.nan
        without = float(self.by_service.without[node, signal])
        is_clear = everyone - without >= CLEAR_EFFECT and counts.counts_requests
        effect = f"{percent(everyone)} of all requests, and {percent(without)} without it" if is_clear else ""
        return NodeFigure(
            name,
            node_value,
            peers,
            share=True,
            text=text,
            everyone=everyone,
            without=without,
            kpi=counts.kpi,
            effect=effect,
        )

    def _response_time(self, times: ResponseTimes, node: int, *, is_often_slow: bool) -> str:
        """A node's response time beside its peers'. A longer window is used unless the latest one is slow."""
        is_slow_now = bool(times.own_ms[node] > times.limit_ms[node])
        own_ms, peers_ms = stated_times_ms(self.fleet, self.topology, node, lasting=not is_slow_now)
        # The windows that have enough answers for a mean may lie before the slowness, and would contradict it.
        if math.isnan(own_ms) or (is_often_slow and own_ms <= peers_ms):
            return "often slower than usual" if is_often_slow else "too few answers for a response time"
        return f"response time {own_ms:.0f} ms" if math.isnan(peers_ms) else response_times(own_ms, peers_ms)

    def _why_unknown(self, node: int) -> tuple[Unjudged, str]:
        """Return the code and text of the first reason why the node at this index has no score."""
        name = self.topology.nodes[node]
        servers = self.fleet.servers
        counts = self.counts
        if note := servers.notes.get(name):
            return Unjudged.LEAVING if servers.serving[node] else Unjudged.OUT, note.text
        is_active = servers.admitted[node] and servers.serving[node] and not servers.held[node]
        if is_active and (lacks := self.missing_data_of(name)):
            return Unjudged.NO_ANSWERS if lacks.may_hang else Unjudged.NO_DATA, lacks.text
        has_requests, is_starved, sizes = _coverage_of(self.fleet, self.topology)
        evidence_s = float(counts.evidence_s[node])
        is_young = evidence_s < coverage.evidence_min_s(self.fleet)
        is_alone = sizes[self.topology.service_of[node]] == 1
        reasons = (
            (servers.held[node], Unjudged.OUT, "drained, not by IACE"),
            (not servers.admitted[node], Unjudged.OUT, "drained"),
            (not servers.serving[node], Unjudged.OUT, "down: its health check fails"),
            (math.isnan(evidence_s), Unjudged.NO_DATA, "its start time is unknown"),
            (is_young, Unjudged.STARTING, f"its measurements started {evidence_s:.0f} s ago"),
            (counts.requests and not has_requests[:, node].any(), Unjudged.NO_REQUESTS, "no requests"),
            (is_alone, Unjudged.ONLY_SERVER, "the only server of its service, so there is no other to compare it with"),
            (is_starved[node], Unjudged.FEW_REQUESTS, "too few requests, because its weight is lowered"),
        )
        for holds, code, reason in reasons:
            if holds:
                return code, reason
        has_data = [*has_requests[:, node], *(math.isfinite(gauge.value[node]) for gauge in counts.gauges)]
        can_lack = {signal.name for signal in counts.requests if not signal.counts_requests}
        missing = [name for name, has in zip(self.names, has_data, strict=True) if not has and name not in can_lack]
        if not missing and (warm_up := self._warm_up(node)):
            return Unjudged.STARTING, warm_up
        return Unjudged.NO_DATA, f"{', '.join(missing)}: no data" if missing else "no peers"

    def _warm_up(self, node: int) -> str:
        """Explain that slowness after a start is no fault yet; "" if the node's warm-up is over."""
        longest_s = max((counts.windows_s[-1] for counts in self.counts.requests if counts.warms_up), default=0.0)
        up_s = self.up_s(node)
        warm_up_s = float(np.broadcast_to(self.counts.warm_up_s, len(self.score))[node])
        if up_s >= warm_up_s + longest_s:
            return ""
        return f"started {up_s:.0f} s ago, and slowness does not count in the first {warm_up_s:.0f} s"


@lru_cache(maxsize=1)
def _coverage_of(fleet: Fleet, topology: Topology) -> tuple[Bools, Bools, NDArray[np.int64]]:
    """`requested` and `starved`, and the number of servers of each service; the same for each node of a tick."""
    return coverage.requested(fleet), coverage.starved(fleet), np.bincount(topology.service_of)


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000.0 else f"{value:.3g}"  # noqa: PLR2004 - from there on no fractions
