"""Finds groups that fail as a whole, which a comparison of their nodes with each other cannot show.

A group fails if most of its nodes look bad compared with the best, if most fail their health checks, or if even its
better half serves clearly worse than the group usually does. Until its usual share of bad requests is known, the
limit is half of all requests, or fewer errors if another zone of the service has far fewer. An excess of 1 is
critical.

The usual share follows changes within an hour. A failure becomes normal only after it has lasted that long.

Two such faults of a service get a name, by the errors of the middle window. In an *outage*, most servers fail. In a
*failing release*, most of the servers that were started last fail, clearly more often than the older ones. A single
failing server is neither, unless its service has no other.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from metrics.figures import SharedFault
from metrics.fleet.account import Accounts
from metrics.fleet.coverage import served, valid_counts
from metrics.fleet.model import limit_nats, nats_against
from metrics.fleet.service_times import calm_ms_of, known_ms, mean_times
from metrics.fleet.statistics import TINY, group_limits, group_quantile
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import percent, response_time_text
from metrics.observation import Fleet, Floats, Indices, RequestCounts, Topology, in_both
from metrics.small_arrays import clipped, has_any

USUAL_S = 3600.0  # time constant of a group's usual share, and how long a failure lasts before it counts as usual
KNOWN_AFTER_S = 600.0  # of evidence before its usual share counts
UNUSUAL = 0.5  # share of bad requests that is critical before the usual share is known
OTHER_ZONE_TIMES, OTHER_ZONE_MORE = 4.0, 0.1  # the same for errors: so many times those of the best zone, plus this
EXCESS_MAX = 10.0
NEW_S = 3600.0  # a server that was started more recently belongs to the latest release
SERVERS_MIN = 2
MOST = 0.75  # share of the servers that must fail


class GroupFigures(NamedTuple):
    """The state of each group by one measure."""

    excess: Floats  # float64[M], by how much it is worse than it should be; 1 is critical
    text: Callable[[int], str]  # describes the group at an index
    signal: Callable[[int], str] = lambda _group: ""  # by which it is worse than usual; "" if that is not the measure


class _Past(NamedTuple):
    """What is known of the past of each group by one signal, float64[M] each."""

    usual_share: Floats  # of bad requests
    known_s: Floats  # for how long that was learned; negative before the first request
    failing_s: Floats  # for how long the group has been failing


class GroupFailures:
    """Watches the groups of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._groups: tuple[str, ...] = ()
        self._pasts: dict[str, _Past] = {}  # by signal
        self._at_s: float | None = None

    def update(self, fleet: Fleet, topology: Topology, node_excess: Floats, at_s: float) -> GroupFigures:
        """Judge every group at plant time `at_s` by its worst measure; `node_excess` is float64[N]."""
        passed_s = 0.0 if self._at_s is None else max(0.0, at_s - self._at_s)
        self._pasts = {counts.name: self._past_of(counts.name, topology) for counts in fleet.counts.requests}
        self._at_s, self._groups = at_s, topology.clusters
        measures = [_compare_nodes(node_excess, topology), _check_health(fleet, topology)]
        measures += [self._compare_with_past(counts, fleet, topology, passed_s) for counts in fleet.counts.requests]
        excess = np.array([measure.excess for measure in measures])
        worst = excess.argmax(axis=0)
        return GroupFigures(
            excess.max(axis=0),
            text=lambda group: measures[worst[group]].text(group),
            signal=lambda group: measures[worst[group]].signal(group),
        )

    def _past_of(self, signal: str, topology: Topology) -> _Past:
        """The past of the groups of this topology; new groups have none."""
        previous, groups = self._pasts.get(signal), len(topology.clusters)
        if previous is not None and self._groups == topology.clusters:
            return previous
        past = _Past(usual_share=np.zeros(groups), known_s=np.full(groups, -1.0), failing_s=np.zeros(groups))
        if previous is not None:
            source, target = in_both(self._groups, topology.clusters)
            for values, previous_values in zip(past, previous, strict=True):
                values[target] = previous_values[source]
        return past

    def _compare_with_past(
        self, counts: RequestCounts, fleet: Fleet, topology: Topology, passed_s: float
    ) -> GroupFigures:
        """Compare the better half of each group with its usual share, so that a few bad nodes do not count.

        The excess is limited by the evidence as for single nodes. A group that has just begun to fail teaches nothing.
        """
        valid = valid_counts(counts)
        eligible = fleet.servers.active() & valid.has_requests[counts.middle]
        bad = valid.bad[counts.middle][eligible]
        groups, group = len(topology.clusters), topology.cluster_of[eligible].astype(np.intp)
        sizes = np.bincount(group, minlength=groups)
        has_data = sizes > 0
        share = np.zeros(groups)
        if has_bad := has_any(bad):
            total = valid.total[counts.middle][eligible]
            better = _better_half(bad / total, group, sizes)
            bad, total = (np.bincount(group[better], values[better], groups) for values in (bad, total))
            total = np.maximum(total, TINY)
            share = bad / total

        usual_share, known_s, failing_s = self._pasts[counts.name]
        is_known = known_s >= KNOWN_AFTER_S
        usual, excess = np.where(is_known, usual_share, 0.0), np.zeros(groups)
        if has_bad and has_any(share > usual):
            worse_by, bad_min = (
                group_limits(limit, topology.cluster_of) for limit in (counts.worse_by, fleet.counts.bad_min)
            )
            unusual = np.full(groups, UNUSUAL)
            if fleet.counts.wider is not None and not counts.warms_up:  # a distant zone may be slower by design
                wider_group = fleet.counts.wider[eligible]
                best = group_quantile(((bad + 1.0) / (total + 2.0))[group], wider_group, 0.0)
                unusual[group] = np.minimum(UNUSUAL, OTHER_ZONE_TIMES * best[wider_group] + OTHER_ZONE_MORE)
            nats = nats_against(np.asarray(bad, np.float64), total, np.maximum(usual, 1.0 / (total + 2.0)))
            known_count = sum(np.count_nonzero(past.known_s >= 0.0) for past in self._pasts.values())
            chance = limit_nats(max(known_count, np.count_nonzero(has_data), 1))
            limits = (share - usual) / np.where(is_known, worse_by, unusual), nats / chance, bad / bad_min
            excess = clipped(np.minimum.reduce(limits), 0.0, EXCESS_MAX)

        learning = has_data
        if has_bad or has_any(failing_s):
            failing_s = np.where(has_data, np.where(excess > 1.0, failing_s + passed_s, 0.0), failing_s)
            learning = has_data & ~((excess > 1.0) & (failing_s < USUAL_S))
        known_s = np.where(has_data, np.maximum(known_s, 0.0), known_s) + passed_s * learning
        learned = usual_share
        if has_bad or has_any(usual_share):
            weight = np.minimum(1.0, passed_s / np.maximum(np.minimum(known_s, USUAL_S), max(passed_s, 1e-9)))
            learned = usual_share + weight * learning * (share - usual_share)
        self._pasts[counts.name] = _Past(learned, known_s, failing_s)

        def text(group: int) -> str:
            service = topology.services[topology.service_of[np.argmax(topology.cluster_of == group)]]
            extent = " on more than half of its servers" if sizes[group] > 1 else ""
            if not counts.counts_requests:
                time_ms = mean_times(fleet.counts, topology.cluster_of.astype(np.intp), groups).time_ms[group]
                times = response_time_text(known_ms(time_ms), calm_ms_of(fleet.counts, service))
                return f"{counts.name}: {times or f'responses are {counts.meaning}{extent}'}"
            share_text = f"{percent(share[group])} of requests {counts.meaning_in(service)}"
            usually = f", usually {percent(usual_share[group])}" if is_known[group] else ""
            return f"{counts.name}: {share_text}{extent}{usually}"

        return GroupFigures(excess, text, lambda _group: counts.name)


def failing_releases(fleet: Fleet, topology: Topology) -> list[SharedFault]:
    """The latest release of each service whose servers fail; a service without older servers has none."""
    if fleet.counts.up_s is None:
        return []
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue  # new servers are slow for a while
        bad, total = served(fleet, counts)
        new = (total > 0.0) & (fleet.counts.up_s < NEW_S)
        if not has_any(bad[new]):
            continue
        older = (total > 0.0) & (fleet.counts.up_s >= NEW_S)
        with np.errstate(invalid="ignore", divide="ignore"):
            share, usual = (by_service(bad * nodes) / by_service(total * nodes) for nodes in (new, older))
            worse = new & (bad / total - usual[topology.service_of] > counts.worse_by)
        count = by_service(new)
        failing = (
            (count >= SERVERS_MIN)
            & (by_service(older) > 0)
            & (by_service(bad * new) >= group_limits(fleet.counts.bad_min, topology.service_of))
            & (by_service(worse) >= MOST * count)
        )
        for service in np.flatnonzero(failing).tolist():
            age_s = float(fleet.counts.up_s[new & (topology.service_of == service)].max())
            figures = int(count[service]), float(share[service]), counts.meaning, age_s, float(usual[service])
            faults.setdefault(service, SharedFault(*figures, service=topology.services[service]))
    return [faults[service] for service in sorted(faults)]


def outages(fleet: Fleet, topology: Topology, share_max: float, accounts: Accounts | None = None) -> list[SharedFault]:
    """The servers of each service in which most servers fail more than this share of their requests.

    The reported share of failures is that of the service's account, which counts a retried request once.
    """
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue
        bad, total = served(fleet, counts)
        is_failing = bad > share_max * total
        if not has_any(is_failing):
            continue
        count, failing, failed = (by_service(values) for values in (total > 0.0, is_failing, bad))
        servers_min = np.clip(by_service(), 1, SERVERS_MIN)  # the only one may fail as well
        is_outage = (count >= servers_min) & (failed >= group_limits(fleet.counts.bad_min, topology.service_of))
        for service in np.flatnonzero(is_outage & (failing >= MOST * count)).tolist():
            share = float(failed[service] / by_service(total)[service])
            account = accounts.of_service(service) if accounts and counts.kpi == ERROR_RATIO else None
            if account is not None and account.sees_users and account.requests:
                share = account.share
            figures = int(failing[service]), share, counts.meaning
            name = topology.services[service]
            fault = SharedFault(*figures, service=name, busy=int(count[service]), is_slow=counts.kpi == SLOW_RATIO)
            faults.setdefault(service, fault)
    return [faults[service] for service in sorted(faults)]


def _better_half(shares: Floats, group: Indices, sizes: Indices) -> Indices:
    """The indices of the half of each group's nodes that has the lower shares; `sizes` are those of the groups."""
    order = np.lexsort((shares, group))
    rank = np.arange(len(order)) - (sizes.cumsum() - sizes)[group[order]]  # within its group
    return np.asarray(order[rank < (sizes[group[order]] + 1) // 2])


def _compare_nodes(node_excess: Floats, topology: Topology) -> GroupFigures:
    """How bad the least bad node of the worse majority of each group is; a single node is no majority."""
    group, groups = topology.cluster_of, len(topology.clusters)
    sizes, bad = (np.bincount(group[nodes], minlength=groups) for nodes in (~np.isnan(node_excess), node_excess > 1.0))
    excess = np.zeros(groups)
    if has_any(node_excess > 0.0):
        median = group_quantile(node_excess, group, 0.5)[group]
        excess[group] = np.where(sizes[group] > 1, np.minimum(median, EXCESS_MAX), 0.0)
    return GroupFigures(excess, lambda group: f"{bad[group]} of {sizes[group]} servers are clearly worse than the best")


def _check_health(fleet: Fleet, topology: Topology) -> GroupFigures:
    """The share of admitted nodes that fail their health checks; half of them is critical."""
    admitted = fleet.servers.admitted & ~fleet.servers.held
    count, down = (
        np.bincount(topology.cluster_of[nodes], minlength=len(topology.clusters))
        for nodes in (admitted, admitted & ~fleet.servers.serving)
    )
    excess = 2.0 * down / np.maximum(count, 1)
    return GroupFigures(excess, lambda group: f"{down[group]} of {count[group]} servers fail their health checks")
