"""Describes a fleet at one tick: each node beside its peers, and the groups, releases and services that fail together.

`PeerReading` keeps the arrays and forms the text for one node on demand, so thousands of nodes cost nothing until then.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Unjudged
from metrics.fleet import evidence
from metrics.fleet.evidence import Bools, Indices
from metrics.gravity.node_comparison import GRAVITY_CRITICAL, FieldReading, NodeFigure, SharedFault, in_both
from metrics.number_text import percent
from metrics.observation import FleetSignals, Floats, PerNode, RequestCounts, Topology

CLEAR_EFFECT = 0.001  # smallest effect of a node on the share of all requests that is mentioned


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PeerReading(FieldReading):
    """Comparison of a fleet's nodes at one tick.

    `components` has a column for each signal, counts first, and `gravity` is the worst of them; NaN without evidence.
    `samples` counts a node's ticks with evidence.

    Attributes:
        own: float64[N, K], the node's share of bad requests for each signal, or its gauge value.
        peers: float64[N, K], the share of the node's peers, or their median.
        widely: bool[N], compared with the wider group, because the node has no peers in its own.
        groups: the state of each group as a whole.
        without: float64[N, C], share of bad requests of the node's service without the node.
    """

    own: Floats
    peers: Floats
    widely: Bools
    groups: GroupFigures
    without: Floats

    def cluster_reason(self, cluster: int) -> str:
        """Describe what is wrong with the group at this index."""
        return self.groups.text(cluster)

    def reason(self, node: int) -> str:
        """Describe the worst signal of the node at this index, or why there is no evidence."""
        if math.isnan(self.gravity[node]):
            return self._why_unknown(node)[1]
        worst = self._figure(node, int(np.nanargmax(self.components[node])))
        return f"{worst.signal}: {worst.text}{' (compared with other groups)' if self.widely[node] else ''}"

    def unjudged(self, node: int) -> Unjudged | None:
        """Why the node at this index has no evidence; None if it has."""
        return self._why_unknown(node)[0] if math.isnan(self.gravity[node]) else None

    def figures(self, node: int) -> tuple[NodeFigure, ...]:
        """The figures of the node at this index, one for each signal with evidence."""
        return tuple(
            self._figure(node, signal) for signal in np.flatnonzero(np.isfinite(self.components[node])).tolist()
        )

    def requests(self, signal: str) -> tuple[Floats, Floats]:
        """float64[N] each: bad and all requests of the nodes in the middle window; 0 for those that do not serve."""
        return evidence.served(self.signals, {counts.name: counts for counts in self.signals.counts}[signal])

    def latest_rates(self, signal: str) -> tuple[Floats, Floats]:
        """float64[N] each: bad and all requests a second in the shortest window; 0 for those that do not serve."""
        counts = {counts.name: counts for counts in self.signals.counts}[signal]
        bad, total = evidence.served(self.signals, counts, window=0)
        return bad / counts.windows_s[0], total / counts.windows_s[0]

    def incomparable(self) -> Bools:
        """bool[N], nodes of idle services and of those with a single node, where several are governed."""
        return evidence.incomparable(self.signals, self.topology)

    def unmeasured(self) -> Bools:
        """bool[N], nodes without evidence that should have some, unless they got no requests by chance."""
        return FieldReading.unmeasured(self) & ~evidence.idle_by_chance(self.signals, self.topology)

    def is_quiet(self) -> bool:
        """Whether each serving node gets too few requests to be bad, even if all of them failed."""
        return evidence.quiet(self.signals)

    def releases(self) -> Sequence[SharedFault]:
        """The latest release of each service whose new servers fail more than the older ones."""
        return failing_releases(self.signals, self.topology)

    def outages(self, share_max: float) -> Sequence[SharedFault]:
        """The services of which most servers fail more than this share of their requests."""
        return outages(self.signals, self.topology, share_max)

    def _figure(self, node: int, signal: int) -> NodeFigure:
        own, peers, counts = float(self.own[node, signal]), float(self.peers[node, signal]), self.signals.counts
        if (share := signal < len(counts)) and (above_ms := counts[signal].above_ms) is not None:
            text = _response_time(counts[signal], node, float(above_ms[node]), own, peers)
        elif share:
            meaning = counts[signal].meaning_in(self.topology.services[self.topology.service_of[node]])
            text = f"{percent(own)} of requests {meaning}, peers {percent(peers)}"
            for route in filter(None, (evidence.worst_route(routes, node) for routes in counts[signal].by_route)):
                text += f", most of them on {route.name} ({percent(route.share)}, peers {percent(route.peers_share)})"
        else:
            text = f"{_number(own)}, peers {_number(peers)}"
        if not share:
            return NodeFigure(self.names[signal], own, peers, share, text)
        bad, total = self.requests_of[:, self.topology.service_of[node], signal].tolist()
        everyone, without = bad / total if total else math.nan, float(self.without[node, signal])
        clear = everyone - without >= CLEAR_EFFECT and counts[signal].above_ms is None
        effect = f"{percent(everyone)} of all requests, and {percent(without)} without it" if clear else ""
        return NodeFigure(self.names[signal], own, peers, share, text, everyone, without, counts[signal].kpi, effect)

    def _why_unknown(self, node: int) -> tuple[Unjudged, str]:
        if note := self.balancer_note(node):
            return Unjudged.LEAVING if self.signals.serving[node] else Unjudged.OUT, note.text
        signals, evidence_s = self.signals, float(self.signals.evidence_s[node])
        is_active = signals.admitted[node] and signals.serving[node] and not signals.held[node]
        if is_active and (lacks := self.missing_data_of(self.topology.nodes[node])):
            return Unjudged.NO_ANSWERS if lacks.may_hang else Unjudged.NO_DATA, lacks.text
        has_requests, is_starved, servers = _known_of(signals, self.topology)
        is_young, is_alone = evidence_s < evidence.evidence_min_s(signals), servers[self.topology.service_of[node]] == 1
        reasons = (
            (signals.held[node], Unjudged.OUT, "drained, not by IACE"),
            (not signals.admitted[node], Unjudged.OUT, "drained"),
            (not signals.serving[node], Unjudged.OUT, "down: its health check fails"),
            (math.isnan(evidence_s), Unjudged.NO_DATA, "its start time is unknown"),
            (is_young, Unjudged.STARTING, f"its measurements started {evidence_s:.0f} s ago"),
            (signals.counts and not has_requests[:, node].any(), Unjudged.NO_REQUESTS, "no requests"),
            (is_alone, Unjudged.ONLY_SERVER, "the only server of its service, so there is no other to compare it with"),
            (is_starved[node], Unjudged.FEW_REQUESTS, "too few requests, as it gets a part of them"),
        )
        for holds, code, reason in reasons:
            if holds:
                return code, reason
        has_data = [*has_requests[:, node], *(math.isfinite(gauge.value[node]) for gauge in signals.gauges)]
        can_lack = {counts.name for counts in signals.counts if counts.above_ms is not None}
        missing = [name for name, has in zip(self.names, has_data, strict=True) if not has and name not in can_lack]
        if not missing and (warm_up := self._warm_up(node)):
            return Unjudged.STARTING, warm_up
        return Unjudged.NO_DATA, f"{', '.join(missing)}: no data" if missing else "no peers"

    def _warm_up(self, node: int) -> str:
        """Explain that slowness after a start is no fault yet; "" if the node's warm-up is over."""
        longest_s = max((counts.windows_s[-1] for counts in self.signals.counts if counts.warms_up), default=0.0)
        up_s = self.up_s(node)
        warm_up_s = float(np.broadcast_to(self.signals.warm_up_s, len(self.gravity))[node])
        if up_s >= warm_up_s + longest_s:
            return ""
        return f"started {up_s:.0f} s ago, and slowness does not count in the first {warm_up_s:.0f} s"


@lru_cache(maxsize=1)
def _known_of(signals: FleetSignals, topology: Topology) -> tuple[Bools, Bools, NDArray[np.int64]]:
    """`requested` and `starved`, and the number of servers of each service; the same for each node of a tick."""
    return evidence.requested(signals), evidence.starved(signals), np.bincount(topology.service_of)


def _response_time(counts: RequestCounts, node: int, limit_ms: float, share: float, peers_share: float) -> str:
    """A node's response time beside its peers'; how often it was slow if that is unknown, or usual at the moment."""
    own_ms, peers_ms = (math.nan, math.nan) if counts.response_ms is None else counts.response_ms[:, node].tolist()
    if own_ms >= 0.0 and peers_ms >= 0.0 and (own_ms > limit_ms or share <= np.max(counts.worse_by)):
        return f"response time {own_ms:.0f} ms, peers {peers_ms:.0f} ms"
    # Beside slow peers, `peers_share` is about a higher limit.
    peers = f"take {peers_ms:.0f} ms" if peers_ms > limit_ms else percent(peers_share)
    return f"slower than {limit_ms:.0f} ms for {percent(share)} of the time, peers {peers}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000.0 else f"{value:.3g}"  # noqa: PLR2004 - from there on no fractions


# Finds groups that fail as a whole, which a comparison of their nodes with each other cannot show.
#
# A group fails if most of its nodes look bad compared with the best, if most fail their health checks, or if even its
# better half serves clearly worse than the group usually does. Until its usual share of bad requests is known, the
# limit is half of all requests, or fewer errors if another zone of the service has far fewer. The result is on the
# scale of |g|: 1.5 is critical.
#
# The usual share follows changes within an hour. A failure becomes normal only after it has lasted that long.


USUAL_S = 3600.0  # time constant of a group's usual share, and how long a failure lasts before it counts as usual
KNOWN_AFTER_S = 600.0  # of evidence before its usual share counts
UNUSUAL = 0.5  # share of bad requests that is critical before the usual share is known
OTHER_ZONE_TIMES, OTHER_ZONE_MORE = 4.0, 0.1  # the same for errors: so many times those of the best zone, plus this
EXCESS_MAX = 10.0
_TINY = 1e-300  # prevents the logarithm of 0


class GroupFigures(NamedTuple):
    """The state of each group by one measure."""

    excess: Floats  # float64[M], by how much it is worse than it should be; 1 is critical
    text: Callable[[int], str]  # describes the group at an index


class GroupFailures:
    """Watches the groups of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._groups: tuple[str, ...] = ()
        # By signal, float64[3, M]: the usual share of bad requests of each group; for how long it was learned, s, which
        # is negative before the first request; and for how long the group has been failing, s.
        self._usual: dict[str, Floats] = {}
        self._at_s: float | None = None

    def update(self, signals: FleetSignals, topology: Topology, gravity: Floats, at_s: float) -> GroupFigures:
        """Judge every group at plant time `at_s` by its worst measure; `gravity`, float64[N], compares its nodes."""
        passed_s = 0.0 if self._at_s is None else max(0.0, at_s - self._at_s)
        source, target = in_both(self._groups, topology.clusters)
        self._at_s, self._groups, previous, self._usual = at_s, topology.clusters, self._usual, {}
        measures = [_compare_nodes(gravity, topology), _check_health(signals, topology)]
        for counts in signals.counts:
            usual = np.repeat([[0.0], [-1.0], [0.0]], len(topology.clusters), axis=1)
            if counts.name in previous:
                usual[:, target] = previous[counts.name][:, source]
            self._usual[counts.name] = usual
        measures += [self._compare_with_past(counts, signals, topology, passed_s) for counts in signals.counts]
        excess = np.array([measure.excess for measure in measures])
        worst = excess.argmax(axis=0)
        return GroupFigures(excess.max(axis=0), lambda group: measures[worst[group]].text(group))

    def _compare_with_past(
        self, counts: RequestCounts, signals: FleetSignals, topology: Topology, passed_s: float
    ) -> GroupFigures:
        """Compare the better half of each group with its usual share, so that a few bad nodes do not count.

        The excess is limited by the evidence as for single nodes. A group that has just begun to fail teaches nothing.
        """
        bad, total = counts.bad[counts.middle], counts.of[counts.middle]
        able = np.flatnonzero(signals.admitted & signals.serving & ~signals.held & evidence.has_requests(bad, total))
        bad, total = np.minimum(np.fmax(bad[able], 0.0), total[able]), total[able]
        groups, group = len(topology.clusters), topology.cluster_of[able].astype(np.intp)
        order, rank, sizes = _ranked(bad / total, group, groups)
        better = order[rank < (sizes[group[order]] + 1) // 2]
        bad, total = (np.bincount(group[better], values[better], groups) for values in (bad, total))
        total, has_data = np.maximum(total, _TINY), sizes > 0
        share, good = bad / total, total - bad

        usual_share, known_s, failing_s = self._usual[counts.name]
        is_known = known_s >= KNOWN_AFTER_S
        worse_by, bad_min = (_limits(limit, topology.cluster_of) for limit in (counts.worse_by, signals.bad_min))
        unusual = np.full(groups, UNUSUAL)
        if signals.wider is not None and not counts.warms_up:  # a distant zone may be slower by design
            best = evidence.group_quantile(((bad + 1.0) / (total + 2.0))[group], signals.wider[able], 0.0)
            unusual[group] = np.minimum(UNUSUAL, OTHER_ZONE_TIMES * best[signals.wider[able]] + OTHER_ZONE_MORE)
        usual, tolerated = np.where(is_known, usual_share, 0.0), np.where(is_known, worse_by, unusual)
        expected = np.maximum(usual, 1.0 / (total + 2.0))
        nats = bad * np.log(share / expected + _TINY)
        nats += good * np.log((1.0 - share) / np.maximum(1.0 - expected, _TINY) + _TINY) * (expected < 1.0)
        known_count = sum(np.count_nonzero(own[1] >= 0.0) for own in self._usual.values())
        chance = evidence.NATS_MIN + math.log(max(known_count, np.count_nonzero(has_data), 1))
        limits = (share - usual) / tolerated, np.abs(nats) / chance, bad / bad_min
        excess = np.clip(np.minimum.reduce(limits), 0.0, EXCESS_MAX)

        failing_s = np.where(has_data, np.where(excess > 1.0, failing_s + passed_s, 0.0), failing_s)
        learning = has_data & ~((excess > 1.0) & (failing_s < USUAL_S))
        known_s = np.where(has_data, np.maximum(known_s, 0.0), known_s) + passed_s * learning
        weight = np.minimum(1.0, passed_s / np.maximum(np.minimum(known_s, USUAL_S), max(passed_s, 1e-9)))
        learned = usual_share + weight * learning * (share - usual_share)
        self._usual[counts.name] = np.array([learned, known_s, failing_s])

        def text(group: int) -> str:
            service = topology.services[topology.service_of[np.argmax(topology.cluster_of == group)]]
            share_text = f"{percent(share[group])} of requests {counts.meaning_in(service)}"
            if counts.above_ms is not None:
                share_text = f"responses are {counts.meaning} {percent(share[group])} of the time"
            usually = f", usually {percent(usual_share[group])}" if is_known[group] else ""
            where = " on more than half of its servers" if sizes[group] > 1 else ""
            return f"{counts.name}: {share_text}{where}{usually}"

        return GroupFigures(excess, text)


def _compare_nodes(gravity: Floats, topology: Topology) -> GroupFigures:
    """How bad the least bad node of the worse majority of each group is; a single node is no majority."""
    judged_nodes = np.flatnonzero(np.isfinite(gravity))
    groups, group, worst_first = (
        len(topology.clusters),
        topology.cluster_of[judged_nodes].astype(np.intp),
        -gravity[judged_nodes],
    )
    order, rank, sizes = _ranked(worst_first, group, groups)
    middle = order[(rank == sizes[group[order]] // 2) & (sizes[group[order]] > 1)]
    excess = np.zeros(groups)
    excess[group[middle]] = np.minimum(-worst_first[middle] / GRAVITY_CRITICAL, EXCESS_MAX)
    bad = np.bincount(group[-worst_first > GRAVITY_CRITICAL], minlength=groups)
    return GroupFigures(excess, lambda group: f"{bad[group]} of {sizes[group]} servers are clearly worse than the best")


def _check_health(signals: FleetSignals, topology: Topology) -> GroupFigures:
    """The share of admitted nodes that fail their health checks; half of them is critical."""
    admitted = signals.admitted & ~signals.held
    count, down = (
        np.bincount(topology.cluster_of[nodes], minlength=len(topology.clusters))
        for nodes in (admitted, admitted & ~signals.serving)
    )
    excess = 2.0 * down / np.maximum(count, 1)
    return GroupFigures(excess, lambda group: f"{down[group]} of {count[group]} servers fail their health checks")


def _ranked(values: Floats, group: Indices, groups: int) -> tuple[Indices, Indices, Indices]:
    """The nodes ordered by group and value, the rank of each of these within its group, and the groups' sizes."""
    order, sizes = np.lexsort((values, group)), np.bincount(group, minlength=groups)
    return order, np.arange(len(order)) - (np.cumsum(sizes) - sizes)[group[order]], sizes


# Finds faults of several servers that draining single ones cannot solve: an outage, or a bad release.
#
# Both are judged by the errors of the middle window, for each service. In an outage, most servers fail. In a bad
# release, most of the servers that were started last fail, clearly more often than the older ones. A single failing
# server is neither, unless its service has no other.


NEW_S = 3600.0  # a server that was started more recently belongs to the latest release
SERVERS_MIN = 2
MOST = 0.75  # share of the servers that must fail


def failing_releases(signals: FleetSignals, topology: Topology) -> list[SharedFault]:
    """The latest release of each service whose servers fail; a service without older servers has none."""
    if signals.up_s is None:
        return []
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in signals.counts:
        if counts.warms_up:
            continue  # new servers are slow for a while
        bad, total = evidence.served(signals, counts)
        new, older = (total > 0.0) & (signals.up_s < NEW_S), (total > 0.0) & (signals.up_s >= NEW_S)
        with np.errstate(invalid="ignore", divide="ignore"):
            share, usual = (by_service(bad * nodes) / by_service(total * nodes) for nodes in (new, older))
            worse = new & (bad / total - usual[topology.service_of] > counts.worse_by)
        count = by_service(new)
        failing = (
            (count >= SERVERS_MIN)
            & (by_service(older) > 0)
            & (by_service(bad * new) >= _limits(signals.bad_min, topology.service_of))
            & (by_service(worse) >= MOST * count)
        )
        for service in np.flatnonzero(failing).tolist():
            age_s = float(signals.up_s[new & (topology.service_of == service)].max())
            figures = int(count[service]), float(share[service]), counts.meaning, age_s, float(usual[service])
            faults.setdefault(service, SharedFault(*figures, service=topology.services[service]))
    return [faults[service] for service in sorted(faults)]


def outages(signals: FleetSignals, topology: Topology, share_max: float) -> list[SharedFault]:
    """The servers of each service in which most servers fail more than this share of their requests."""
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    servers = np.bincount(topology.service_of, minlength=len(topology.services))
    servers_min = np.clip(servers, 1, SERVERS_MIN)  # the only one may fail as well
    for counts in signals.counts:
        if counts.warms_up:
            continue
        bad, total = evidence.served(signals, counts)
        count, failing, failed = (by_service(values) for values in (total > 0.0, bad > share_max * total, bad))
        is_outage = (count >= servers_min) & (failed >= _limits(signals.bad_min, topology.service_of))
        for service in np.flatnonzero(is_outage & (failing >= MOST * count)).tolist():
            share = float(failed[service] / by_service(total)[service])
            figures = int(failing[service]), share, counts.meaning
            fault = SharedFault(*figures, service=topology.services[service], busy=int(count[service]))
            faults.setdefault(service, fault)
    return [faults[service] for service in sorted(faults)]


def _limits(limit: PerNode, group_of: NDArray[np.int32]) -> Floats:
    """float64[groups], a limit that is equal for all nodes of a group."""
    limits = np.ones(int(group_of.max(initial=0)) + 1)
    limits[group_of] = limit
    return limits
