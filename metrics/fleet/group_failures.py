"""Finds groups that fail as a whole, which a comparison of their nodes with each other cannot show.

Three tests each give a group an *excess*, of which 1 is critical. The largest one counts.

| test | statistic |
|---|---|
| most nodes are outliers | the median excess of the nodes |
| most nodes fail their health checks | twice the share that fail |
| the group is worse than its baseline | a binomial likelihood-ratio test, with a minimum effect (`model.py`) |

The last test pools the better half of the nodes, so that a few bad ones do not count. The *baseline* is the group's
usual share of bad requests, an exponentially weighted moving average. It pauses during a failure, so a failure becomes
normal only after `BASELINE_S`.
"""

from collections.abc import Callable
from typing import NamedTuple, Self

import numpy as np

from metrics.fleet.coverage import valid_counts
from metrics.fleet.model import limit_nats, nats_against
from metrics.fleet.service_times import calm_ms_of, known_ms, mean_times
from metrics.fleet.statistics import TINY, group_limits, group_quantile
from metrics.number_text import percent, response_time_text
from metrics.observation import Bools, Fleet, Floats, Indices, RequestCounts, Topology, in_both
from metrics.small_arrays import clipped, has_any

BASELINE_S = 3600.0  # the time constant of the baseline
BASELINE_MIN_S = 600.0  # of data, before the baseline counts
CRITICAL_SHARE_DEFAULT = 0.5  # share of bad requests that is critical without a baseline
ZONE_RATIO = 4.0  # without a baseline, errors are also critical from this multiple of the best zone's share
ZONE_MARGIN = 0.1  # share that is added to that multiple
EXCESS_MAX = 10.0  # cap of a group's excess


class GroupFigures(NamedTuple):
    """The state of each group by one measure."""

    excess: Floats  # float64[M], by how much it is worse than it should be; 1 is critical
    text: Callable[[int], str]  # describes the group at an index
    signal: Callable[[int], str] = lambda _group: ""  # by which it is worse than usual; "" if that is not the measure


class _Baseline(NamedTuple):
    """The usual share of bad requests of each group by one signal, float64[M] each."""

    share: Floats
    learned_s: Floats  # the data behind it; negative before the first request
    failing_s: Floats  # for how long the group has been failing

    @classmethod
    def empty(cls, groups: int) -> Self:
        """The baseline of groups without a past."""
        return cls(share=np.zeros(groups), learned_s=np.full(groups, -1.0), failing_s=np.zeros(groups))

    @property
    def is_known(self) -> Bools:
        """Where it rests on enough data."""
        return self.learned_s >= BASELINE_MIN_S

    def updated(self, sample: _Sample, is_failing: Bools, passed_s: float) -> _Baseline:
        """Return the baseline after a sample. It is a plain mean until it has `BASELINE_S` of data."""
        has_data = sample.nodes > 0
        failing_s = self.failing_s
        is_learning = has_data
        if sample.has_bad or has_any(failing_s):
            failing_s = np.where(has_data, np.where(is_failing, failing_s + passed_s, 0.0), failing_s)
            is_learning = has_data & ~(is_failing & (failing_s < BASELINE_S))
        learned_s = np.where(has_data, np.maximum(self.learned_s, 0.0), self.learned_s) + passed_s * is_learning
        share = self.share
        if sample.has_bad or has_any(share):
            memory_s = np.minimum(learned_s, BASELINE_S)
            memory_s = np.maximum(memory_s, max(passed_s, 1e-9))
            share = share + passed_s / memory_s * is_learning * (sample.share - share)
        return _Baseline(share, learned_s, failing_s)


class _Sample(NamedTuple):
    """The requests of the better half of each group in the middle window. Arrays have an entry for each group."""

    is_counted: Bools  # bool[N], the nodes that are in service and have requests
    nodes: Indices  # the number of these
    has_bad: bool  # whether any of them has a bad request; otherwise the arrays below are 0
    bad: Floats
    total: Floats
    share: Floats


class GroupFailures:
    """Watches the groups of one fleet, tick after tick."""

    def __init__(self) -> None:
        self._groups: tuple[str, ...] = ()
        self._baselines: dict[str, _Baseline] = {}  # by signal
        self._at_s: float | None = None

    def update(self, fleet: Fleet, topology: Topology, node_excess: Floats, at_s: float) -> GroupFigures:
        """Judge every group at plant time `at_s` by its worst measure; `node_excess` is float64[N]."""
        passed_s = 0.0 if self._at_s is None else max(0.0, at_s - self._at_s)
        signals = fleet.counts.requests
        self._baselines = {counts.name: self._baseline_of(counts.name, topology) for counts in signals}
        self._at_s = at_s
        self._groups = topology.clusters
        tests = [_compare_nodes(node_excess, topology), _check_health(fleet, topology)]
        tests += [self._compare_with_baseline(counts, fleet, topology, passed_s) for counts in signals]
        excess = np.array([test.excess for test in tests])
        worst = excess.argmax(axis=0)
        return GroupFigures(
            excess.max(axis=0),
            text=lambda group: tests[worst[group]].text(group),
            signal=lambda group: tests[worst[group]].signal(group),
        )

    def _baseline_of(self, signal: str, topology: Topology) -> _Baseline:
        """The baseline of the groups of this topology; new groups have none."""
        previous = self._baselines.get(signal)
        if previous is not None and self._groups == topology.clusters:
            return previous
        baseline = _Baseline.empty(len(topology.clusters))
        if previous is not None:
            source, target = in_both(self._groups, topology.clusters)
            for values, previous_values in zip(baseline, previous, strict=True):
                values[target] = previous_values[source]
        return baseline

    def _compare_with_baseline(
        self, counts: RequestCounts, fleet: Fleet, topology: Topology, passed_s: float
    ) -> GroupFigures:
        """Test each group against its baseline, and then update that."""
        sample = _sample(counts, fleet, topology)
        baseline = self._baselines[counts.name]
        excess = self._excess(sample, counts, fleet, topology)
        self._baselines[counts.name] = baseline.updated(sample, excess > 1.0, passed_s)

        def text(group: int) -> str:
            service = topology.services[topology.service_of[np.argmax(topology.cluster_of == group)]]
            extent = " on more than half of its servers" if sample.nodes[group] > 1 else ""
            if not counts.counts_requests:
                times_ms = mean_times(fleet.counts, topology.cluster_of.astype(np.intp), len(excess)).time_ms
                times = response_time_text(known_ms(times_ms[group]), calm_ms_of(fleet.counts, service))
                return f"{counts.name}: {times or f'responses are {counts.meaning}{extent}'}"
            share_text = f"{percent(sample.share[group])} of requests {counts.meaning_in(service)}"
            usually = f", usually {percent(baseline.share[group])}" if baseline.is_known[group] else ""
            return f"{counts.name}: {share_text}{extent}{usually}"

        return GroupFigures(excess, text, lambda _group: counts.name)

    def _excess(self, sample: _Sample, counts: RequestCounts, fleet: Fleet, topology: Topology) -> Floats:
        """The least of the effect, the evidence and the number of bad requests, each as a multiple of its limit."""
        baseline = self._baselines[counts.name]
        is_known = baseline.is_known
        expected = np.where(is_known, baseline.share, 0.0)
        if not (sample.has_bad and has_any(sample.share > expected)):
            return np.zeros(len(expected))
        worse_by = group_limits(counts.worse_by, topology.cluster_of)
        tolerated = np.where(is_known, worse_by, _critical_share(sample, counts, fleet, topology))
        effect = (sample.share - expected) / tolerated
        null_share = np.maximum(expected, 1.0 / (sample.total + 2.0))  # Laplace's rule, since 0 would prove anything
        tests = sum(np.count_nonzero(other.learned_s >= 0.0) for other in self._baselines.values())
        nats_min = limit_nats(max(tests, np.count_nonzero(sample.nodes), 1))
        evidence = nats_against(sample.bad, sample.total, null_share) / nats_min
        number = sample.bad / group_limits(fleet.counts.bad_min, topology.cluster_of)
        return clipped(np.minimum.reduce([effect, evidence, number]), 0.0, EXCESS_MAX)


def _sample(counts: RequestCounts, fleet: Fleet, topology: Topology) -> _Sample:
    valid = valid_counts(counts)
    is_counted = fleet.servers.active() & valid.has_requests[counts.middle]
    groups = len(topology.clusters)
    group_of = topology.cluster_of[is_counted].astype(np.intp)
    nodes = np.bincount(group_of, minlength=groups)
    node_bad = valid.bad[counts.middle][is_counted]
    if not has_any(node_bad):
        zeros = np.zeros(groups)
        return _Sample(is_counted, nodes, has_bad=False, bad=zeros, total=zeros, share=zeros)
    node_total = valid.total[counts.middle][is_counted]
    better = _better_half(node_bad / node_total, group_of, nodes)
    bad = np.bincount(group_of[better], node_bad[better], groups).astype(np.float64)
    total = np.maximum(np.bincount(group_of[better], node_total[better], groups), TINY)
    return _Sample(is_counted, nodes, has_bad=True, bad=bad, total=total, share=bad / total)


def _critical_share(sample: _Sample, counts: RequestCounts, fleet: Fleet, topology: Topology) -> Floats:
    """The share of bad requests that is critical for each group while it has no baseline."""
    critical = np.full(len(sample.share), CRITICAL_SHARE_DEFAULT)
    if fleet.counts.wider is None or counts.warms_up:  # a distant zone may be slower by design
        return critical
    zone_of = topology.cluster_of[sample.is_counted]
    service_of = fleet.counts.wider[sample.is_counted]
    smoothed = (sample.bad + 1.0) / (sample.total + 2.0)
    best = group_quantile(smoothed[zone_of], service_of, 0.0)
    critical[zone_of] = np.minimum(CRITICAL_SHARE_DEFAULT, ZONE_RATIO * best[service_of] + ZONE_MARGIN)
    return critical


def _better_half(shares: Floats, group: Indices, sizes: Indices) -> Indices:
    """The indices of the half of each group's nodes that has the lower shares; `sizes` are those of the groups."""
    order = np.lexsort((shares, group))
    rank = np.arange(len(order)) - (sizes.cumsum() - sizes)[group[order]]  # within its group
    return np.asarray(order[rank < (sizes[group[order]] + 1) // 2])


def _compare_nodes(node_excess: Floats, topology: Topology) -> GroupFigures:
    """The median excess of each group's nodes. A single node is no majority, so its group gets 0."""
    group = topology.cluster_of
    groups = len(topology.clusters)
    sizes = np.bincount(group[~np.isnan(node_excess)], minlength=groups)
    bad = np.bincount(group[node_excess > 1.0], minlength=groups)
    excess = np.zeros(groups)
    if has_any(node_excess > 0.0):
        median = group_quantile(node_excess, group, 0.5)[group]
        excess[group] = np.where(sizes[group] > 1, np.minimum(median, EXCESS_MAX), 0.0)
    return GroupFigures(excess, lambda group: f"{bad[group]} of {sizes[group]} servers are clearly worse than the best")


def _check_health(fleet: Fleet, topology: Topology) -> GroupFigures:
    """The share of admitted nodes that fail their health checks; half of them is critical."""
    admitted = fleet.servers.admitted & ~fleet.servers.held
    groups = len(topology.clusters)
    count = np.bincount(topology.cluster_of[admitted], minlength=groups)
    down = np.bincount(topology.cluster_of[admitted & ~fleet.servers.serving], minlength=groups)
    excess = 2.0 * down / np.maximum(count, 1)
    return GroupFigures(excess, lambda group: f"{down[group]} of {count[group]} servers fail their health checks")
