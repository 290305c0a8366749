"""Replays a fleet's past and reports what a configuration would have done.

The real governor with the real policy processes the observations tick by tick. A node that it isolates is shown as
drained until it is restored, while its recorded values continue unchanged.

Source: docs/logs.md.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from itertools import compress
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from controller.config.policies import assessor
from controller.config.settings import Config
from controller.config.sizes import PAIR
from controller.replay.moments import Moment, RequestedSuspects, Suspects
from controller.replay.outcome import Decided, Outcome, SuspectsAt
from controller.replay.settings import ReplaySettings
from controller.replay.shadow_governor import ShadowGovernor, periods_out
from controller.runtime.suggestions import suggestion
from metrics.assessment import Assessment
from metrics.errors import BadDataError
from metrics.findings import SHOWN_CRITICAL, ProbationResult
from metrics.fleet.peer_findings import PeerFindings
from metrics.fleet.peers import PeerComparison
from metrics.observation import (
    Bools,
    Fleet,
    Floats,
    NodeId,
    Observation,
    PerNode,
    RequestCounts,
    ServiceId,
    ServiceRequests,
    Topology,
    fleet_of,
)
from state.nodes.isolation import ROUNDING, TICK_MAX_S

QUIET_MAX_S = 300.0  # for which a comparison is reused
# A live controller reads a tick when every server has been scraped, and wakes up half an interval later on average.
ACTION_LAG_TICKS = 1.5
EVIDENCE_LAG_TICKS = ACTION_LAG_TICKS + 1.0  # it sees at its next tick that a server is back


class BadNodes:
    """Records which nodes were above |g| of `reference_g` and when, the standard for all compared configurations."""

    def __init__(self, reference_g: float) -> None:
        self._reference_g = reference_g
        self._since_s: list[float] = []
        self._nodes: list[frozenset[NodeId]] = []
        self.service_of: dict[NodeId, str] = {}  # of the nodes that gave evidence: short names, as commands need them
        self.at_s: list[float] = []  # the times of the ticks with evidence of any node
        self._bad_s: dict[NodeId, list[float]] = {}
        self._measured: object = None  # which nodes gave evidence at the latest tick

    @property
    def span_s(self) -> float:
        """From the first tick with evidence to the last; 0 without any."""
        return self.at_s[-1] - self.at_s[0] if self.at_s else 0.0

    def learn(self, moment: Moment) -> None:
        """Record which nodes are bad from this moment on; times ascend."""
        topology = moment.topology
        nodes = frozenset(topology.nodes[i] for i in np.flatnonzero(moment.gravity > self._reference_g).tolist())
        if not self._nodes or nodes != self._nodes[-1]:
            self._since_s.append(moment.at_s)
            self._nodes.append(nodes)
        if (measured := (topology, moment.trusted.tobytes())) != self._measured:
            self._measured = measured
            for index in np.flatnonzero(moment.trusted).tolist():
                self.service_of[topology.nodes[index]] = topology.short_name(topology.service_of[index])
        if moment.trusted.any():
            self.at_s.append(moment.at_s)
            for node in nodes:
                self._bad_s.setdefault(node, []).append(moment.at_s)

    def at(self, at_s: float) -> frozenset[NodeId]:
        """The nodes that were bad at that time."""
        count = bisect_right(self._since_s, at_s)
        return self._nodes[count - 1] if count else frozenset()

    def is_bad_throughout(self, node: NodeId, ticks_min: int) -> bool:
        """Whether a node was bad for `ticks_min` ticks in each part of the past, and not in one period only."""
        span_s = self.span_s
        if span_s < PAST_MIN_S:
            return True
        bad_s = np.array(self._bad_s.get(node, ()))
        counts, _ = np.histogram(bad_s, PARTS, (self.at_s[0], self.at_s[-1]))
        if counts.min() < ticks_min:
            return False
        is_lasting = bad_s[-1] - bad_s[0] > STRETCH_SHARE_MAX * span_s
        return bool(is_lasting or np.diff(bad_s).max() > PAUSE_SHARE_MIN * span_s)


class FleetReplay:
    """Replays one past under several configurations, tick by tick. It stores sums and decisions, not the ticks.

    All `configs` must read the same observations. They are compared by `bad`, which this replay fills unless an earlier
    replay has done so (`is_learned`). `moments` lists the suspects at the times `at_s`.

    Comparing the servers takes most of the time. With `skips_quiet` and a single configuration, ticks at which no
    server in service can look bad reuse an earlier comparison. The isolations are the same, but anomalies of KPIs, and
    slight faults of a server that is out, may be noticed later.

    With `foresees_capacity`, the load of the peers limits the first step against a bad server, as in the daemon.
    """

    def __init__(
        self,
        configs: Sequence[Config],
        bad: BadNodes,
        *,
        at_s: Sequence[float] = (),
        is_learned: bool = False,
        skips_quiet: bool = False,
        foresees_capacity: bool = False,
    ) -> None:
        self._skips_quiet = skips_quiet and len(configs) == 1 and not at_s
        self._field = PeerComparison()
        self._unaffected: tuple[float, PeerFindings] | None = None  # the latest comparison without isolations, and when
        self._bad = bad
        self._is_learned = is_learned
        self._candidates = [
            _Candidate(config, skips_quiet=self._skips_quiet, foresees_capacity=foresees_capacity) for config in configs
        ]
        self._requests = RequestedSuspects(at_s, partial(Suspects, 1, 0.0))
        self.ticks = 0
        self.first_s = math.nan
        self._last: Observation | None = None

    def take(self, observation: Observation) -> PeerFindings:
        """Process one tick, oldest first; returns how its nodes compare without any isolation.

        Raises:
            BadDataError: it lacks fleet signals, or a time in `at_s` is too early.
        """
        now_s = observation.plant_time_s
        assessed = [candidate.assess(observation) for candidate in self._candidates]
        reading = self._without_isolations(observation, next((findings for _, findings in assessed if findings), None))
        gravity = np.where(reading.trusted, reading.shown_scores(), np.nan)
        moment = Moment(
            now_s, reading.topology, gravity, reading.trusted, lambda node: [{"text": reading.reason(node)}]
        )
        if not self._is_learned:
            self._bad.learn(moment)
        self._requests.learn(moment)
        for candidate, (assessment, _) in zip(self._candidates, assessed, strict=True):
            candidate.governor.judge(assessment, None, moment, self._bad.at(now_s))
        self.first_s = now_s if self._last is None else self.first_s
        self._last = observation
        self.ticks += 1
        return reading

    @property
    def moments(self) -> list[SuspectsAt]:
        """The suspects at the requested times, as JSON values; BadDataError if one is after the last tick."""
        return self._requests.results()

    def outcomes(self) -> list[Outcome]:
        """What each configuration would have done, as JSON values; BadDataError if there were no ticks."""
        self.latest()
        return [candidate.governor.outcome() for candidate in self._candidates]

    def _without_isolations(self, observation: Observation, findings: PeerFindings | None) -> PeerFindings:
        """How the nodes compare if none is out, unless `findings` already says so."""
        fleet, topology = fleet_of(observation)
        now_s = observation.plant_time_s
        if findings is None and self._skips_quiet and self._unaffected is not None:
            at_s, latest = self._unaffected
            if now_s - at_s < QUIET_MAX_S and topology.same_as(latest.topology):
                proven = [counts.proven.excess > 1.0 for counts in fleet.counts.requests if counts.proven is not None]
                is_over = np.any([*(is_over_limit[0] for is_over_limit in _over_limits(fleet, 1.0)), *proven], axis=0)
                if np.array_equal(is_over, latest.score > 1.0):
                    return latest
        self._unaffected = now_s, findings or self._field.update(observation)
        return self._unaffected[1]

    def latest(self) -> Observation:
        """The latest tick; BadDataError if there was none."""
        if self._last is None:
            raise BadDataError(
                "there is no data on these servers for that time: choose a longer time with --last. What "
                "a balancer counts is recorded while `iace govern` runs, in the directory of its --data-dir"
            )
        return self._last


def _over_limits(fleet: Fleet, part: PerNode) -> Iterator[Bools]:
    """bool[W, N] for each signal: where a node exceeds even perfect peers by this part of what is tolerated."""
    for counts in fleet.counts.requests:
        is_over = counts.bad >= part * np.maximum(counts.worse_by * counts.of, fleet.counts.bad_min)
        yield is_over & (fleet.counts.evidence_s >= np.array(counts.windows_s)[:, None])
    for gauge in fleet.counts.gauges:
        is_proven = gauge.lasting is not None and gauge.lasting.excess > 1.0
        yield np.array([(gauge.value - np.nanmin(gauge.value, initial=0.0) >= part * gauge.worse_by) | is_proven])


def would_be_isolated(outcome: Decided) -> dict[NodeId, str]:
    """Every node that would have been isolated, with the reason of the first time."""
    return {node: periods[0].intent["reason"] for node, periods in periods_out(outcome["decisions"]).items()}


def isolation_summary(isolated: int, nodes: int, span_s: float) -> str:
    """How many of the nodes would have been isolated in the last `span_s` seconds, as a sentence without full stop."""
    return f"in the last {span_s / 60:.0f} min {isolated} of {nodes} servers would have been isolated"


class _Candidate:
    """Replays the past under one configuration."""

    def __init__(self, config: Config, *, skips_quiet: bool, foresees_capacity: bool) -> None:
        self._assessor = assessor(config)
        self._skips_quiet = skips_quiet
        self.governor = ShadowGovernor(
            ReplaySettings.of(config),
            new_suspects=partial(Suspects, 1, config.gravity.critical),
            foresees_capacity=foresees_capacity,
        )
        self.governor.connect(self._assessor)
        self._past = self.governor.past
        self._bad_g = config.gravity.critical
        self._clean_g = config.isolation.readmit_gravity
        self._last_s = -math.inf
        self._tick_s = math.inf
        self._quiet: tuple[object, Assessment] | None = None  # the latest assessment with its `_quiet_state`, if any
        self._skipped: Observation | None = None  # the previous tick, if it was not assessed while a node was out

    def assess(self, observation: Observation) -> tuple[Assessment, PeerFindings | None]:
        """Compare the nodes of a tick; BadDataError without fleet signals. No reading if our isolations affect it."""
        fleet, topology = fleet_of(observation)
        now_s = observation.plant_time_s
        self._tick_s = min(self._tick_s, now_s - self._last_s)
        self._last_s = now_s
        drained = self._drained(topology, fleet, now_s)
        state = self._quiet_state(topology, drained) if self._skips_quiet else None
        # The receipt time is the recorded time; otherwise the assessor would never see an action take effect.
        observation = replace(observation, fleet=drained, received_s=now_s)
        if self._quiet and state == self._quiet[0] and now_s - self._quiet[1].plant_time_s < QUIET_MAX_S:
            tick = observation.tick
            assessment = replace(self._quiet[1], tick=tick, plant_time_s=now_s, received_s=now_s, anomalies=())
            self._skipped = None if drained is fleet else observation
        else:
            if self._skipped is not None:  # the probation of a returning node begins at its last tick out of service
                self._assessor.assess(self._skipped)
            assessment = self._assessor.assess(observation)
            self._skipped = None
            probations = cast("PeerFindings", assessment.findings).probations.values()
            is_quiet = state and all(probation.result is ProbationResult.PASSED for probation in probations)
            self._quiet = (state, assessment) if is_quiet else None
        return assessment, cast("PeerFindings", assessment.findings) if drained is fleet else None

    def _quiet_state(self, topology: Topology, fleet: Fleet) -> object:
        """The nodes and groups, which nodes serve, and which have evidence; None if one that serves may look bad."""
        is_proven = any(counts.proven is not None for counts in fleet.counts.requests)
        if is_proven or fleet.counts.repeated is not None or fleet.counts.missing_data or fleet.servers.reduced:
            return None
        group = topology.cluster_of.astype(np.intp)
        limits = np.full(len(group), self._bad_g / SHOWN_CRITICAL)
        readmitted = [topology.index[node] for node in self._past.readmitted_s if node in topology.index]
        present_limits = limits[readmitted]
        clean_limit = self._clean_g / SHOWN_CRITICAL
        limits[readmitted] = present_limits.clip(max=clean_limit)
        over = list(_over_limits(fleet, limits))
        evidence_masks = [np.isfinite(gauge.value) for gauge in fleet.counts.gauges]
        evidence_masks += [
            (counts.of > 0.0) & (fleet.counts.evidence_s >= np.array(counts.windows_s)[:, None])
            for counts in fleet.counts.requests
        ]
        if any((is_over & fleet.servers.serving).any() for is_over in over):
            return None
        return (
            topology.nodes,
            group.tobytes(),
            (np.vstack([fleet.servers.serving, *evidence_masks]) & fleet.servers.serving).tobytes(),
        )

    def _drained(self, topology: Topology, fleet: Fleet, now_s: float) -> Fleet:
        """The signals as they would have been for a balancer that sends nothing to the nodes that are out.

        They are the same object if no node is out, or came back within the longest window.
        """
        window_s = max((counts.windows_s[-1] for counts in fleet.counts.requests), default=math.inf)
        back = {node: at_s + EVIDENCE_LAG_TICKS * self._tick_s for node, at_s in self._past.readmitted_s.items()}
        returned = {node: at_s for node, at_s in back.items() if now_s - at_s < window_s}
        if not self._past.out_until_s and not returned:
            return fleet
        traffic_shares = np.ones(len(topology.nodes))
        shares = self._past.shares
        for node in self._past.out_until_s.keys() & topology.index.keys():
            traffic_shares[topology.index[node]] = shares.get(node, 0.0)
        is_in = traffic_shares > 0.0
        if shares:  # so that the lower weights show their effect
            fewer = (
                replace(counts, of=counts.of * traffic_shares, bad=counts.bad * traffic_shares)
                if counts.counts_requests
                else counts
                for counts in fleet.counts.requests
            )
            fleet = fleet.with_counts(requests=tuple(fewer)).with_servers(reduced=frozenset(shares))
        if self._tick_s > TICK_MAX_S:
            served_s = np.where(is_in, math.inf, 0.0)
            for node in (returned.keys() - self._past.out_until_s.keys()) & topology.index.keys():
                served_s[topology.index[node]] = now_s - self._past.readmitted_s[node]
            served_s -= ACTION_LAG_TICKS * self._tick_s
            fleet = fleet.with_counts(
                requests=tuple(_since_return(counts, served_s) for counts in fleet.counts.requests)
            )
        evidence_s = fleet.counts.evidence_s.copy()
        for node in returned.keys() & topology.index.keys():
            index = topology.index[node]
            evidence_s[index] = min(evidence_s[index], max(0.0, now_s - returned[node]))
        in_service = fleet.with_servers(admitted=fleet.servers.admitted & is_in, serving=fleet.servers.serving & is_in)
        return in_service.with_counts(evidence_s=evidence_s)


def _since_return(counts: RequestCounts, served_s: Floats) -> RequestCounts:
    """The counts with an empty shortest window for nodes that have served for less time; `served_s` is float64[N].

    A probation reads that window from the first tick on, and recorded requests during the drain must not fail it.
    """
    if not counts.counts_requests:
        return counts
    is_stale = np.zeros(counts.of.shape, np.bool_)
    is_stale[0] = served_s < counts.windows_s[0]
    return replace(counts, of=np.where(is_stale, 0.0, counts.of), bad=np.where(is_stale, 0.0, counts.bad))


def with_weights(observation: Observation) -> Observation:
    """The same tick at a balancer that has weights, as most do. Two servers get none, as either may be the bad one."""
    fleet, topology = fleet_of(observation)
    has_peers = np.bincount(topology.service_of)[topology.service_of] > PAIR
    return replace(observation, fleet=fleet.with_servers(adjustable=frozenset(compress(topology.nodes, has_peers))))


def select_service(observation: Observation, service: str | None) -> Observation:
    """The same tick with the servers of `service` only; unchanged if `service` is None or names the only service.

    Raises:
        BadDataError: there is no such service.
    """
    topology = observation.topology
    fleet = observation.fleet
    if service is None or topology is None or fleet is None or topology.services == (service,):
        return observation
    if service not in topology.services:
        names = list(filter(None, topology.services))
        raise BadDataError(f"there is no service {service}{suggestion(service, names) or '; the servers have none'}")
    chosen = np.flatnonzero(topology.service_of == topology.services.index(service))
    clusters, cluster_of = np.unique(topology.cluster_of[chosen], return_inverse=True)
    part = Topology(
        tuple(topology.nodes[index] for index in chosen.tolist()),
        tuple(topology.clusters[index] for index in clusters.tolist()),
        cluster_of.astype(np.int32),
        (service,),
    )
    return replace(observation, topology=part, fleet=_of_nodes(fleet, chosen, len(topology.nodes)))


def _of_nodes(value: Any, chosen: NDArray[np.intp], nodes: int) -> Any:  # noqa: ANN401 - a fleet, or any of its parts
    """Return `value` with only the chosen nodes. `nodes` is the number of all nodes."""
    if isinstance(value, np.ndarray):
        return value[..., chosen] if value.shape[-1:] == (nodes,) else value
    if isinstance(value, RequestCounts):  # which has texts of some nodes, each by its index
        descriptions, routes = (
            {number: texts[node] for number, node in enumerate(chosen.tolist()) if node in texts}
            for texts in (value.descriptions, value.routes)
        )
        value = replace(value, descriptions=descriptions, routes=routes)
    if isinstance(value, tuple):
        items = [_of_nodes(member, chosen, nodes) for member in value]
        return tuple(items) if type(value) is tuple else type(value)(*items)
    if is_dataclass(value) and not isinstance(value, type | ServiceRequests):  # which are by service
        changes = {field.name: _of_nodes(getattr(value, field.name), chosen, nodes) for field in fields(value)}
        return replace(value, **changes)
    return value


DIFFERENT_SHARE_MAX = 0.10  # of a service's nodes that may look different for long
PAST_MIN_S = 300.0  # a shorter past cannot separate an incident from other work, so every bad node counts
PARTS = 4  # of the past; a node that looks bad in each of them counts as different
STRETCH_SHARE_MAX = 0.8  # of the past that one incident lasts at most
PAUSE_SHARE_MIN = 1 / 12  # of the past without a bad tick, after which another period begins


@dataclass(frozen=True, slots=True)
class JudgedPast:
    """What the policy would have done."""

    isolated: dict[NodeId, str]  # the nodes that it would have isolated, each with the reason of the first time
    different: dict[NodeId, str]  # those of them that looked bad throughout the past
    nodes: int  # how many gave evidence
    ticks: int
    span_s: float
    services: Mapping[ServiceId, int]  # how many nodes of each gave evidence
    incomparable: Mapping[ServiceId, Sequence[NodeId]]  # the different nodes of each service that has too many of them

    @property
    def is_comparable(self) -> bool:
        """Whether the nodes of at least one service may be compared with each other."""
        return not self.incomparable or len(self.incomparable) < len(self.services)


def judge_past(
    past: Iterable[Observation], config: Config, progress: Callable[[int], None] = lambda _row: None
) -> JudgedPast:
    """Judge the observations of a fleet, oldest first, before IACE may act; raises BadDataError if there are none.

    Servers that the policy would have isolated and that look bad nearly all the time, or repeatedly during all of it,
    are not comparable with the others. If there are several in a service, none of its servers is isolated by comparing
    them. An incident, such as a deployment, a slow database or a few servers that fail together, covers one period and
    does not prevent IACE from starting.
    """
    times = BadNodes(config.gravity.critical)
    replay = FleetReplay([config], times)
    for row, observation in enumerate(past):  # without weights, which would make more servers count as different
        replay.take(replace(observation, fleet=fleet_of(observation)[0].with_servers(adjustable=frozenset())))
        progress(row + 1)
    isolated = would_be_isolated(replay.outcomes()[0])
    different = {
        node: reason
        for node, reason in isolated.items()
        if times.is_bad_throughout(node, config.isolation.confirm_ticks)
    }
    services = Counter(times.service_of.values())
    by_service: dict[ServiceId, list[NodeId]] = {}
    for node in different:
        by_service.setdefault(times.service_of[node], []).append(node)
    incomparable = {
        service: nodes
        for service, nodes in by_service.items()
        if len(nodes) > max(1.0, DIFFERENT_SHARE_MAX * services[service] + ROUNDING)
    }
    return JudgedPast(isolated, different, len(times.service_of), len(times.at_s), times.span_s, services, incomparable)
