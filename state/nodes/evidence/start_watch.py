"""Follows which servers have stopped or started, by their health checks, their uptime, IACE's probes and a log.

A server gets a `Start`, a grace period (see `start.py`), when it is new, stopped, loading or being repaired. It loses
it after serving well for `STARTED_TICKS`. The latest results of the probes are kept here too.

Only servers behind a balancer are followed, and only those of services with repairs. Others may be probed too.
"""

import math
from collections import defaultdict, deque
from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from metrics.figures import FAILURES_MIN
from metrics.observation import NodeId
from state.action import Readiness
from state.governor_inputs import Draft, NodeView
from state.journal.repair_records import AFTER_PROGRAM_BEGAN, RepairRecord, RepairStage
from state.nodes.evidence.bad_nodes import BadNodeDetector
from state.nodes.evidence.start import Start
from state.nodes.evidence.workload import hanging, has_errors
from state.nodes.isolation import TICKS_MIN, IsolationPolicy, ServicePolicies, lasting_ticks
from state.nodes.repair_policy.policy import RepairPolicy

STARTED_TICKS = 15  # ticks that a server must serve well with its full weight to count as started
PROBE_VALID_S = 15.0  # how long a failed probe counts, since a server may fail only some requests
PROBES_KEPT = 15  # probe results kept for each server, one a tick
FIRST_PROBES_S = 3.0  # time after the controller's start in which its first probes may be under way
_NOT_READY = frozenset({Readiness.REFUSES, Readiness.LOADING})


class Downtime(NamedTuple):
    """A server that its balancer has taken out because its health check fails."""

    since_s: float
    has_served: bool  # False if IACE has never seen it in service


def policy_of(policies: ServicePolicies, view: NodeView, node: NodeId) -> IsolationPolicy:
    """The policy of a server's service. Do not read settings from it that depend on the size of the service."""
    topology = view.topology
    return policies.of_size(topology.services[topology.service_of[topology.index[node]]], 1)


def repair_policy(policies: ServicePolicies, view: NodeView, node: NodeId) -> RepairPolicy | None:
    """How a server of the tick is repaired."""
    return policy_of(policies, view, node).repair


class StartWatch:
    """The starts of the servers of all services; volatile.

    Attributes:
        down: the servers that fail their health check, and that IACE has not drained.
        since_s: the plant time from which on it has watched.
    """

    def __init__(self) -> None:
        self.down: dict[NodeId, Downtime] = {}
        self.since_s = math.inf
        self._starts: dict[NodeId, Start] = {}
        self._latest_probes: dict[NodeId, Readiness] = {}
        self._recent_probes: dict[NodeId, deque[Readiness]] = {}
        self._new_probes = defaultdict[NodeId, set[Readiness]](set)  # since the last tick
        self._failed_s: dict[NodeId, float] = {}  # when a probe last got an error
        self._answers_since_s: dict[NodeId, float] = {}  # since when all probes have been answered
        self._previous: NodeView | None = None

    def of(self, node: NodeId) -> Start | None:
        """The start of a server; None if it has served well since, or if none was seen."""
        return self._starts.get(node)

    def may_be_starting(self, node: NodeId, now_s: float) -> bool:
        """Whether a start may explain all that is wrong with a server."""
        start = self.of(node)
        return start is not None and start.explains_fault(now_s, fails_probe=self.fails_probe(node, now_s))

    def excuses_isolation(self, node: NodeId, now_s: float, isolated_s: float) -> bool:
        """Whether an isolation is no offence, as it began during a start. Repeated crashes do not extend that time."""
        start = self.of(node)
        return start is not None and isolated_s - start.first_s < start.timeout_s and self.may_be_starting(node, now_s)

    def is_ready(self, node: NodeId) -> bool:
        """Whether nothing shows that a server is down or loading."""
        start = self.of(node)
        return node not in self.down and (start is None or start.is_ready)

    def fails_probe(self, node: NodeId, now_s: float) -> bool:
        """Whether a server has lately answered a probe with an error that no start explains."""
        return now_s - self._failed_s.get(node, -math.inf) < PROBE_VALID_S

    def keeps_failing_probes(self, node: NodeId, failures: Collection[Readiness]) -> bool:
        """Whether many recent probes of a server had one of these results. Any server fails one now and then."""
        return sum(result in failures for result in self._recent_probes.get(node, ())) >= FAILURES_MIN

    def answers_for_s(self, node: NodeId, now_s: float) -> float:
        """For how long a server has answered all of its probes."""
        return now_s - self._answers_since_s.get(node, now_s)

    def hangs(self, node: NodeId) -> bool:
        """Whether a server has not answered its latest probe."""
        return self._latest_probes.get(node) in (Readiness.HANGS, Readiness.UNREACHABLE)

    def is_down_by_probe(self, node: NodeId) -> bool:
        """Whether its latest probe shows that a server does not serve. Only requests can judge a hang after a start."""
        latest = self._latest_probes.get(node)
        is_hanging = latest is Readiness.HANGS and self.of(node) is None
        return is_hanging or latest in _NOT_READY or latest is Readiness.UNREACHABLE

    def awaits_probes(self, now_s: float) -> bool:
        """Whether the controller has started so lately that its first probes may be under way."""
        return now_s - self.since_s < FIRST_PROBES_S

    def probed(self, node: NodeId, readiness: Readiness) -> None:
        """Take in the result of a probe; it counts from the next tick on."""
        self._new_probes[node].add(readiness)
        self._latest_probes[node] = readiness
        if readiness is Readiness.UNKNOWN:
            del self._latest_probes[node]

    def begin(self, node: NodeId, now_s: float, timeout_s: float) -> Start:
        """Note that a server has started; returns the start that is known already, if there is one."""
        return self._starts.setdefault(node, Start(now_s, now_s, timeout_s))

    def forget(self, node: NodeId) -> None:
        """Note that a server is not starting."""
        self._starts.pop(node, None)

    def update(
        self, draft: Draft, view: NodeView, policies: ServicePolicies, detector: BadNodeDetector, tick_s: float
    ) -> None:
        """Take in a tick."""
        now_s = draft.now_s
        self.since_s = min(self.since_s, now_s)
        if self._previous is None:
            self._resume(draft, view, policies)
        probes = self._take_probes(now_s)
        self._note_downtimes(draft, view, policies)
        repaired = self._note_repairs(draft)
        not_ready = {node for node, results in probes.items() if results & _NOT_READY}
        started = self._young(draft, view, tick_s) | not_ready | view.servers.stopped | view.replaced
        started |= {node for node in view.servers.unavailable if not _has_failed_step(draft, node)}
        for node in started - self._starts.keys():
            if node in view.topology.index and (repair := repair_policy(policies, view, node)):
                self.begin(node, now_s, repair.start_timeout_s)
        for node in list(self._starts):
            if node in view.topology.index:
                self._follow(view, node, probes[node], now_s, is_repaired=node in repaired)
            elif node in repaired:  # a server may be missing at its balancer while it restarts
                self._starts[node].has_restarted = True
            else:
                self.forget(node)
        if self._starts:
            self._note_requests(view, policies.common.gravity_critical, now_s)
            self._forget_started(draft, view, detector, tick_s)
        self._previous = view

    def _resume(self, draft: Draft, view: NodeView, policies: ServicePolicies) -> None:
        """Take over the starts that an earlier controller has seen."""
        for node, record in draft.state.nodes.items():
            is_open = record.was_starting and draft.state.is_withheld(node) and node in view.topology.index
            if is_open and (repair := repair_policy(policies, view, node)):
                self.begin(node, record.isolated_s, repair.start_timeout_s)

    def _take_probes(self, now_s: float) -> defaultdict[NodeId, set[Readiness]]:
        """The results of each server since the last tick, or else its latest one."""
        probes = self._new_probes
        self._new_probes = defaultdict(set)
        for node, readiness in self._latest_probes.items():
            probes[node].add(readiness)
            self._recent_probes.setdefault(node, deque(maxlen=PROBES_KEPT)).append(readiness)
        for node in self._recent_probes.keys() - self._latest_probes.keys():
            del self._recent_probes[node]
        self._failed_s = {node: at_s for node, at_s in self._failed_s.items() if self.fails_probe(node, now_s)}
        self._failed_s |= {node: now_s for node, results in probes.items() if Readiness.FAILS in results}
        answering = (node for node, results in probes.items() if results == {Readiness.ANSWERS})
        self._answers_since_s = {node: self._answers_since_s.get(node, now_s) for node in answering}
        return probes

    def _note_downtimes(self, draft: Draft, view: NodeView, policies: ServicePolicies) -> None:
        previous = self._previous
        down = {}
        for node in (*view.servers.failing_check, *self.down):  # a check has no result while it is in progress
            index = view.topology.index.get(node)
            if index is None or view.active[index] or not view.is_admitted(node) or view.is_held_by_others(node):
                continue
            if node in self.down:
                down[node] = self.down[node]
            elif repair_policy(policies, view, node):
                was_active = previous is not None and bool(previous.active[previous.among([node])].any())
                start = self.of(node)
                since_s = draft.now_s if start is None or start.is_ready else start.at_s
                down[node] = Downtime(since_s, was_active or node in draft.state.nodes)
        self.down = down

    def _note_repairs(self, draft: Draft) -> set[NodeId]:
        """Begin a start for each server that a repair program has reached, and return these servers."""
        repaired = set()
        for node, record in draft.state.repairs.items():
            for name in record.unit(node) if record.stage in AFTER_PROGRAM_BEGAN else ():
                repaired.add(name)
                self._note_program(name, record, draft.now_s)
        return repaired

    def _note_program(self, node: NodeId, record: RepairRecord, now_s: float) -> None:
        start = self.of(node)
        if start is None or start.repair_s != record.runs_s[-1]:
            timeout_s = record.start_timeout_s or RepairPolicy(()).start_timeout_s  # an older journal lacks it
            start = self._starts[node] = Start(now_s, now_s, timeout_s, record.runs_s[-1])
            start.has_restarted = bool(record.has_restarted)
        if record.stage is RepairStage.RUNNING:
            self._failed_s.pop(node, None)  # it may be the old process that has failed
        start.at_s = start.first_s = now_s if record.stage is RepairStage.RUNNING else record.ran_s or record.since_s

    def _young(self, draft: Draft, view: NodeView, tick_s: float) -> set[NodeId]:
        """The servers that have just begun to serve, unless they only return from a drain."""
        young_s = TICKS_MIN * tick_s
        up_s = view.findings.counts.up_s
        if up_s is None:
            return set()
        young = {view.topology.nodes[index] for index in np.flatnonzero(view.active & (up_s <= young_s)).tolist()}
        returning = set(filter(draft.state.is_withheld, draft.state.nodes))
        return young - returning

    def _follow(self, view: NodeView, node: NodeId, probes: set[Readiness], now_s: float, *, is_repaired: bool) -> None:
        """Take in what the health check and the probes say of a server that has started."""
        start = self._starts[node]
        is_stopped = Readiness.REFUSES in probes or node in view.servers.stopped or node in view.replaced
        if is_stopped and not start.is_stopped and not is_repaired:
            start.at_s = now_s
        is_away = is_stopped or not probes.isdisjoint({Readiness.LOADING, Readiness.UNREACHABLE})
        is_ready = not is_away and node not in view.servers.failing_check and node not in self.down
        start.is_stopped = is_stopped or (start.is_stopped and not is_ready)
        start.has_restarted |= is_away
        start.note_readiness(now_s, is_ready=is_ready)
        if is_away:
            self._failed_s.pop(node, None)

    def _note_requests(self, view: NodeView, critical: float, now_s: float) -> None:
        looks_bad = view.among(self._starts) & view.active & view.findings.above(critical)
        for index in np.flatnonzero(looks_bad).tolist():
            node = view.topology.nodes[index]
            may_be_loading = has_errors(view, critical)[index] and node not in view.servers.with_own_errors
            are_failures = bool(may_be_loading or hanging(view)[index])
            self._starts[node].note_bad_requests(now_s, are_failures=are_failures)

    def _forget_started(self, draft: Draft, view: NodeView, detector: BadNodeDetector, tick_s: float) -> None:
        ticks = lasting_ticks(STARTED_TICKS, tick_s)
        serves_well = (
            view.among(self._starts.keys() - draft.state.wells) & view.active & (detector.nodes.clean >= ticks)
        )
        for index in np.flatnonzero(serves_well).tolist():
            node = view.topology.nodes[index]
            start = self._starts[node]
            repair = draft.state.repair_of(node)
            is_on_probation = view.servers.gets_part(index) or (
                repair is not None and repair.stage in AFTER_PROGRAM_BEGAN
            )
            if not is_on_probation and draft.now_s - max(start.at_s, start.not_ready_s) >= ticks * tick_s:
                self.forget(node)


def _has_failed_step(draft: Draft, node: NodeId) -> bool:
    """Whether a repair has not helped against a server's present fault, so that its time to start is over."""
    record = draft.state.repair_of(node)
    return record is not None and record.failed_steps > 0
