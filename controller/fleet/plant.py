"""Adapts servers behind a load balancer to the `Plant` protocol, with a source of evidence for their measurements.

A tick is the time of day of the evidence, divided by the source's interval, so ticks continue over restarts of either
side. The time is that of the source's own clock. The same code reads the past, for backtests.

Without an actuator no node can be isolated, and all nodes count as in service.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from controller.balancers.admission import Admission, Admissions, grouped_obstacles, with_open_requests
from controller.balancers.kind import Actuator, Mark, Member
from controller.balancers.weights import Reductions
from controller.fleet.release import LeftIsolations
from controller.readers.prometheus.prometheus_client import Prometheus, Span
from controller.runtime.plant import Plant, PlantInfo
from controller.sources.attributes import ServerAttributes
from controller.sources.detection.by_metrics import PrometheusEvidence
from controller.sources.detection.vanished_requests import VanishedRequests
from controller.sources.evidence_source import EvidenceSource, Pace
from controller.sources.settings import FleetSettings
from metrics.errors import PlantError, PlantUnavailableError, UnsupportedError
from metrics.excuses import EXCUSED, Excuse
from metrics.observation import (
    NO_COUNTS,
    NO_SERVERS,
    BalancerNote,
    Capability,
    Fleet,
    NodeId,
    Observation,
    Obstacle,
    Placement,
    Prevented,
    ServiceId,
    Topology,
    fleet_of,
)
from metrics.probe_hint import ProbeHint
from metrics.recent_requests import RecentRequests
from metrics.server_choice import ANY_SERVER, Choice

CATCH_UP_TICKS = 60  # the longest window at a scrape a second; what lies further back decides nothing any more
CATCH_UP_VALUES = 5000  # in each answer, as reading more would make a busy machine late again
PAST_VALUES_MAX = 250_000  # in all answers to a query about the past; of a larger fleet some ticks are left out

# Most servers have none of these, so a tick looks for them in one pass instead of one pass each.
_RARE_FIELDS = attrgetter(
    *("waiting", "rollback", "is_disposable", "is_replaceable", "is_deleted", "is_given_up", "goes_by_times"),
    *("has_backup", "drain_problem", "open_requests", "request_limit", "session_command", "keeps_clients"),
    *("drain_moves_clients", "returns_by_weight", "partly", "is_backup"),
)


class _Past(NamedTuple):
    """All ticks from a time of day on."""

    start_s: float
    observations: Sequence[Observation]


class FleetPlant(Plant):
    """Servers that do the same work.

    Args:
        source: provides their measurements, such as Prometheus with the configured signals.
        fleet: its settings.
        actuator: isolates nodes; None if none can be isolated.
        deadline_s: default time limit of a call, s.
        ours: returns the nodes that the journal records as isolated, verified or not. Without it, only isolations by
            this object count as ours, and none after a restart of the controller.
        monotonic_s: the clock by which the receipt of observations is timed, s.
    """

    def __init__(
        self,
        source: EvidenceSource | Prometheus,
        fleet: FleetSettings,
        actuator: Actuator | None = None,
        *,
        deadline_s: float = 2.0,
        ours: Callable[[], frozenset[NodeId]] | None = None,
        monotonic_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._source = PrometheusEvidence(source, fleet) if isinstance(source, Prometheus) else source
        self._fleet = fleet
        self._actuator = actuator
        self._left = None if actuator is None else LeftIsolations(actuator)
        self._reductions = None if actuator is None else Reductions(actuator)
        # The fields of `Servers` that the balancers report: for any tick, and for the present only.
        self._reported: Mapping[str, Any] = {}
        self._present: dict[str, Any] = {}
        self._probation_shares: dict[NodeId, float] = {}  # of their requests, which the nodes on probation get now
        self._first_share: float = getattr(fleet.actuator, "readmit_share", 0.0)
        self._returning_by_weight: frozenset[NodeId] = frozenset()  # see `Member.returns_by_weight`
        self._left_notes: Mapping[NodeId, BalancerNote] = {}
        self._drain_problems: Mapping[NodeId, str] = {}
        self._open_requests: Mapping[NodeId, int] = {}  # of the nodes that IACE has drained
        self._warm_ups_s: Mapping[NodeId, float] = {}  # of repaired nodes
        self._choices: Mapping[NodeId, Choice] = {}  # by the settings of the balancers
        self._postponed: list[Callable[[], None]] | None = None  # changes of shares; None if they need not wait
        self._deadline_s = deadline_s
        self._isolated: frozenset[NodeId] = frozenset()
        self._drained: set[NodeId] = set()  # by IACE, as the latest tick has shown
        self._precautions: dict[NodeId, float] = {}  # monotonic time at which each ends
        self._ours = ours or (lambda: self._isolated)
        self._monotonic_s = monotonic_s
        self._admissions = Admissions()
        self._attributes = ServerAttributes()
        self._vanished = VanishedRequests()
        self._info: PlantInfo | None = None
        self._last: int | None = None
        self._delay_s = 0.0
        self._next_tick_at = math.inf  # by the monotonic clock
        self._nodes = 0
        self._is_live = False
        self._renumbered = 0
        self._latest_tick = -1
        self._early_past: _Past | None = None  # between the connection and the first tick

    @property
    def info(self) -> PlantInfo:
        """The fleet's name, and whether nodes can be isolated.

        Raises:
            PlantUnavailableError: it was never connected to.
        """
        if self._info is None:
            raise PlantUnavailableError(f"{self._source.name}: the fleet is not known yet: connect first")
        return self._info

    def connect(self, deadline_s: float) -> PlantInfo:
        """Find the nodes, and check that the source has evidence of them.

        Raises:
            NotPermittedError: the source wants a token, or another one.
            PlantError: it does not answer, or what is configured does not fit what it has; every problem is listed.
        """
        ends_s = time.monotonic() + deadline_s
        members = self._members(ends_s)
        return self._follow(self._source.connect(members, ends_s), self._source.now_s(ends_s))

    def _follow(self, pace: Pace, now_s: float) -> PlantInfo:
        """Count ticks at the pace of the source."""
        self._delay_s, self._nodes, self._is_live = pace.delay_s, pace.nodes, pace.is_live
        offered = {Capability.NODES} if self._actuator is None else {Capability.NODES, Capability.ISOLATE}
        self._info = PlantInfo(
            name=self._source.name,
            system="fleet",
            capabilities=frozenset(offered),
            seed=None,
            real_time=True,
            interval_s=pace.interval_s,
            other_names=self._source.other_names,
            nodes=pace.nodes,
        )
        self._last = None
        self._early_past = None
        # Ticks never go back, not even where the interval is another one than before, or a clock was set.
        self._renumbered = max(0, self._latest_tick + 1 - self._latest(now_s))
        return self._info

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest epoch in the marks of isolations; 0 if there are none."""
        marks = () if self._left is None else self._left.read(deadline_s)
        return max((mark.epoch for mark in marks), default=0)

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first; the first call begins with the latest one.

        After a gap only the latest `CATCH_UP_TICKS` come, and fewer of a large fleet. Which nodes are in service is
        only known for now, and used for all of them. Ticks without a recent scrape of any node are skipped.

        Raises:
            PlantError: the source or a balancer does not answer, or not as expected; or there is no other tick.
        """
        self._early_past = None
        ends_s = time.monotonic() + deadline_s
        now_s = self._source.now_s(ends_s)
        source_ahead_s = now_s - self._monotonic_s()
        if pace := self._source.new_pace(now_s, lambda: self._members(ends_s), ends_s):
            self._follow(pace, now_s)
        interval_s = self.info.interval_s
        latest = self._latest(now_s)
        if not self._is_live:
            self._next_tick_at = (latest + 1) * interval_s + self._delay_s - source_ahead_s
        count = min(CATCH_UP_TICKS, max(1, CATCH_UP_VALUES // max(1, self._nodes)))
        first = latest if self._last is None else max(self._last + 1, latest + 1 - count)
        if first > latest:
            return ()
        isolated = self._ours()
        members = self._keep_drains(isolated, ends_s)
        if members is not None and not members:  # scaled to zero
            self._source.skip()
            self._last = latest
            return (self._empty_observation(latest),)
        standing = None if members is None else self._admissions.look(members, isolated, now_s, self._warm_ups_s)
        if self._left is not None and members is not None:
            self._left_notes = self._left.look(members, isolated)
            self._present = {**self._present, "obstacles": self._obstacles(members)}
        span = Span(first * interval_s, interval_s, latest + 1 - first)
        if self._last is not None and (self._is_live or first > self._last + 1):
            # Ticks that have passed unread are none, or a busy machine would seem to lose some.
            self._renumbered = self._latest_tick + 1 - (latest if self._is_live else first)
        latest_observations = self._source.latest(span, standing, ends_s)
        observations = [self._completed(observation, standing) for observation in latest_observations]
        observations[-1] = self._vanished.added_to(observations[-1])
        self._last = latest
        self._latest_tick = observations[-1].tick
        return observations

    def next_tick_in_s(self) -> float:
        """The time until the evidence of the next tick is complete; infinite for a source that is read live."""
        return self._next_tick_at - self._monotonic_s()

    def remember(self, isolated: frozenset[NodeId]) -> None:
        """Remember which isolations the caller's journal holds, as balancers do not record who drained a node."""
        self._isolated = isolated

    def note_repairs(self, warm_ups_s: Mapping[NodeId, float]) -> None:
        """Let the evidence of these nodes begin with a warm-up of this length."""
        self._warm_ups_s = warm_ups_s

    def note_placement(self, placement: Placement) -> None:
        """Tell the balancer which hosts are bad."""
        if self._actuator is not None:
            self._actuator.note_placement(placement)

    def accept_slowness(self, accepted_at: Mapping[ServiceId, float]) -> None:
        """Tell the source that the slowness of these services at these times is their new normal."""
        self._source.accept_slowness({self._fleet.naming.full(name): at_s for name, at_s in accepted_at.items()})

    def begin_batch(self, nodes: frozenset[NodeId]) -> bool:
        """Let the balancer make the changes of these nodes together, with one reading and at most one reload."""
        if self._actuator is None:
            return False
        if self._actuator.joins_changes and len(nodes) > 1:
            self._returning_by_weight -= nodes  # the steps of each probation would take further reloads
        self._weighted().begin_batch(nodes)
        self._make_postponed_changes()
        return True

    def end_batch(self) -> Mapping[NodeId, PlantError]:
        """Write the collected changes, and return the errors by node."""
        return self._weighted().end_batch(self._deadline_s)

    @contextmanager
    def joining_changes(self) -> Iterator[None]:
        """Let the changes of shares in a tick take the same reload as its actions, at a balancer that reloads."""
        if self._actuator is not None and self._actuator.joins_changes:
            self._postponed = []
        try:
            yield
        finally:
            if self._postponed:
                with suppress(PlantError), self._weighted().batch((), self._deadline_s):  # repeated in the next tick
                    self._make_postponed_changes()
            self._postponed = None

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give readmitted nodes all of their requests again, except those on probation.

        If no signal counts requests, all of them get all, because gauges cannot judge a node with a part of the load.
        """
        if self._actuator is not None and self._left is not None and self._reductions is not None:
            self._source.publish_problems()
            self._left.end_expired(deadline_s)
            on_probation = on_probation if on_probation and self._fleet.kpis else frozenset()
            self._actuator.complete(on_probation, deadline_s)
            now_s = self._monotonic_s()
            self._precautions = {node: until_s for node, until_s in self._precautions.items() if now_s < until_s}
            lowered = self._ours().union(on_probation, self._precautions)
            self._change_shares(partial(self._reductions.keep, lowered, deadline_s))

    def raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        """Give nodes on probation these shares of their requests, if that is more."""
        self._change_shares(partial(self._raise_shares, shares, deadline_s))

    def _change_shares(self, change: Callable[[], None]) -> None:
        if self._postponed is None:
            change()
        else:
            self._postponed.append(change)

    def _make_postponed_changes(self) -> None:
        while self._postponed:
            self._postponed.pop(0)()

    def _raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        due = {node: share for node, share in shares.items() if self._probation_shares.get(node, 1.0) < share}
        if not due:
            return
        with self._weighted().batch(due, deadline_s):
            for node, share in due.items():
                with suppress(PlantError):  # repeated at the next call
                    self._weighted().put_on_probation(node, share, deadline_s)
                    self._probation_shares[node] = share

    def probe_hints(self, nodes: Collection[NodeId], deadline_s: float) -> Mapping[NodeId, ProbeHint]:
        """How the balancer talks to these servers, by its configuration and its log."""
        ends_s = time.monotonic() + deadline_s
        return {
            node: self._balancer().probe_hint(node, ends_s)._replace(logged_hosts=self._source.logged_hosts(node))
            for node in nodes
        }

    def recent_requests(self, node: NodeId) -> RecentRequests | None:
        """The last requests to a server; None without any. Safe from any thread."""
        return self._source.recent_requests(node)

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The settings of services that are stored at the balancer."""
        return {} if self._actuator is None else self._actuator.service_settings()

    def past(self, span_s: float, deadline_s: float) -> Sequence[Observation]:
        """The last `span_s` seconds of ticks before the next result of `observe`; only some ticks for a large fleet.

        Raises:
            PlantError: the source does not answer, not as it should, or not all of it within `deadline_s`.
        """
        ends_s = time.monotonic() + deadline_s
        latest = self._latest(self._source.now_s(ends_s)) - 1 if self._last is None else self._last
        interval_s, latest_s = self._source.past_interval_s, latest * self.info.interval_s
        ticks = math.floor(span_s / interval_s + 1e-9)
        step = max(1, math.ceil(ticks * self._nodes / PAST_VALUES_MAX))
        first = math.floor(latest_s / interval_s) - ticks // step * step
        span = Span(first * interval_s, step * interval_s, ticks // step + 1)
        # Stored counts take seconds to judge. A start asks for them twice, and adds none before its first tick.
        is_final = self._last is None and self._is_live and span.step_s == self.info.interval_s
        if is_final and self._early_past is not None and self._early_past.start_s <= span.start_s:
            return [earlier for earlier in self._early_past.observations if earlier.plant_time_s >= span.start_s]
        observations = [*self._history(span, ends_s)]
        self._early_past = _Past(span.start_s, observations) if is_final else None
        return observations

    def history(self, from_s: float, to_s: float, step: int = 1) -> Iterator[Observation]:
        """The ticks between two times of day, s, as `observe` would have returned them; only every `step`th one.

        It is unknown which nodes were in service, so all count as in service. Each part of the past has a separate
        deadline.

        Raises:
            PlantError: the source does not answer, or not as expected.
        """
        interval_s = step * self._source.past_interval_s
        first, last = math.ceil(from_s / interval_s), math.floor(to_s / interval_s)
        return self._history(Span(first * interval_s, interval_s, max(0, last + 1 - first)))

    def _history(self, span: Span, ends_s: float = math.inf) -> Iterator[Observation]:
        members = self._members(time.monotonic() + self._deadline_s)
        for observation in self._source.past(span, members, ends_s) if span.count else ():
            yield self._completed(observation, None, is_past=True)

    def isolated(self) -> frozenset[NodeId]:
        """The nodes that are drained now, by IACE or by others."""
        members = self._members(time.monotonic() + self._deadline_s)
        if members is None:
            raise UnsupportedError(Capability.ISOLATE)
        return frozenset(member.name for member in members if member.drained)

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Send a node no new requests.

        Raises:
            HeldByOthersError: it was drained by others.
        """
        self._isolated |= {node}  # before the command, so that our isolation is recognised even if the answer is lost
        self._balancer().isolate(node, Mark(key, epoch, time.time() + ttl_s, reason), self._deadline_s)
        self._weighted().end(node, self._deadline_s)

    def replace(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Start another node, and isolate this one once that is ready; errors as for `isolate`."""
        self._isolated |= {node}
        self._balancer().replace(node, Mark(key, epoch, time.time() + ttl_s, reason), self._deadline_s)

    def move_sessions(self, node: NodeId, *, key: str, epoch: int, ttl_s: float) -> None:
        """Renew the isolation of a drained node, and close it also to the clients that stay with it.

        Raises:
            HeldByOthersError: others have changed its state since the drain.
        """
        self._balancer().move_sessions(node, Mark(key, epoch, time.time() + ttl_s), self._deadline_s)

    def reduce(
        self, node: NodeId, share: float, *, key: str, epoch: int, ttl_s: float, is_precaution: bool = False
    ) -> None:
        """Send a node `share` of its usual requests; if that `is_precaution`, `share_work` ends it after `ttl_s`.

        Raises:
            HeldByOthersError: others have changed the weights since it was reduced.
        """
        if is_precaution:
            self._precautions[node] = self._monotonic_s() + ttl_s
        else:
            self._isolated |= {node}
        self._weighted().reduce(node, share, Mark(key, epoch, time.time() + ttl_s), self._deadline_s)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """End our isolation of a node; a drained one gets a part of its requests at first, if that is possible.

        Raises:
            HeldByOthersError: others have drained it since; it is not restored.
        """
        if node not in self._weighted().on_probation():  # a repeated call must not end the probation
            self._weighted().end(node, self._deadline_s)
        if node in self._returning_by_weight and 0.0 < self._first_share < 1.0 and self._fleet.kpis:
            with suppress(PlantError):  # it then returns with all of its requests
                self._weighted().restore_on_probation(node, self._first_share, self._deadline_s)
        if node not in self._present.get("reduced", ()):  # a drain of such a node would be an operator's
            self._balancer().restore(node, Mark(key, epoch), self._deadline_s)
        self._isolated -= {node}

    def close(self) -> None:
        """Close the connections; the fleet is left as it is."""
        self._source.close()
        if self._actuator is not None:
            self._actuator.close()

    def _latest(self, now_s: float) -> int:
        """The latest tick whose evidence is complete."""
        return math.floor((now_s - self._delay_s) / self.info.interval_s)

    def _balancer(self) -> Actuator:
        if self._actuator is None:
            raise UnsupportedError(Capability.ISOLATE)
        return self._actuator

    def _weighted(self) -> Reductions:
        if self._reductions is None:
            raise UnsupportedError(Capability.ISOLATE)
        return self._reductions

    def _keep_drains(self, isolated: frozenset[NodeId], ends_s: float) -> Sequence[Member] | None:
        """Repeat the drains that a reload has ended, and return the servers.

        A reload between these two steps would look like a manual readmission. So both run again if a drain has ended.
        """
        if self._actuator is None:
            return None
        for _ in range(2):
            self._actuator.keep(isolated, max(0.0, (ends_s - time.monotonic()) / 2))
            members = self._members(ends_s) or ()
            expected = self._drained & isolated
            self._drained = {member.name for member in members if member.drained and member.name in isolated}
            if expected <= self._drained:
                break
        return members

    def _members(self, ends_s: float) -> Sequence[Member] | None:
        """The servers that are in use, of which the reduced ones get a part of their requests."""
        if self._actuator is None:
            return None
        members = self._actuator.nodes(self._ours(), max(0.0, ends_s - time.monotonic()))
        in_use = [member for member in members if not member.waiting]
        marked = [member for member in members if any(_RARE_FIELDS(member))]
        marked_in_use = [member for member in marked if not member.waiting]
        reduced, reweighted = self._weighted().shown(max(0.0, ends_s - time.monotonic()))
        if reduced:
            reduced &= self._ours() & {member.name for member in members if member.admitted}
        pods = [member for member in marked if member.is_disposable or member.is_replaceable or member.is_deleted]
        self._reported = {
            "unused": {member.name: member.note for member in marked if member.waiting and member.note},
            "rollbacks": {member.name: member.rollback for member in marked if member.rollback},
            "disposable": frozenset(pod.name for pod in pods if pod.is_disposable),
            "replaceable": frozenset(pod.name for pod in pods if pod.is_replaceable and not pod.waiting),
            "deleted": frozenset(pod.name for pod in pods if pod.is_deleted),
            "released": frozenset(pod.name for pod in pods if pod.is_released),
            "given_up": frozenset(member.name for member in marked if member.is_given_up),
            "chosen_by_times": frozenset(member.name for member in marked if member.goes_by_times),
            "chosen_by_load": frozenset(member.name for member in in_use if member.goes_by_load),
            "moving_others": frozenset(member.name for member in marked if member.drain_moves_clients),
            "adjustable": frozenset(member.name for member in members if member.has_weight)
            - self._weighted().refused(),
        }
        has_backup = frozenset(
            member.name for member in marked_in_use if member.has_backup and not member.drain_problem
        )
        self._present = {"reduced": reduced, "reweighted": reweighted, "has_backup": has_backup}
        self._drain_problems = {member.name: member.drain_problem for member in marked if member.drain_problem}
        self._open_requests = {
            member.name: member.open_requests for member in marked if member.open_requests and not member.held
        }
        troubled = [member for member in in_use if member.passes_check is False or not member.admitted]
        failing = [member for member in troubled if member.passes_check is False and not member.held]
        not_admitted = [member for member in troubled if not member.admitted]
        self._present |= {
            "addresses": {member.name: member.address for member in in_use if member.address},
            "open_requests": self._open_requests if self._actuator.reports_open_requests else None,
            "request_limits": {member.name: member.request_limit for member in marked_in_use if member.request_limit},
            "session_commands": {
                member.name: member.session_command for member in marked_in_use if member.session_command
            },
            "with_sessions": frozenset(member.name for member in not_admitted if member.keeps_sessions),
            "backups": frozenset(member.name for member in marked_in_use if member.is_backup),
            "backed_up": frozenset(member.name for member in not_admitted if member.is_backed_up),
            "hiding_takeover": frozenset(member.name for member in not_admitted if member.hides_takeover),
            "in_maintenance": frozenset(member.name for member in not_admitted if member.is_in_maintenance),
            "failing_check": frozenset(member.name for member in failing),
            "stopped": frozenset(member.name for member in failing if not member.still_runs),
            "hanging_check": frozenset(member.name for member in failing if member.check_hangs),
            "keeping_clients": frozenset(m.name for m in marked_in_use if m.keeps_clients and not m.goes_by_times),
            "losing_sessions": frozenset(member.name for member in marked_in_use if member.drain_ends_sessions),
            "cordons": self._actuator.cordons(),
            "repaired": frozenset(self._warm_ups_s),
        }
        self._choices = {member.name: member.choice for member in in_use if member.choice is not ANY_SERVER}
        self._returning_by_weight = frozenset(
            member.name for member in marked if member.returns_by_weight and not member.held
        )
        by_weights = self._weighted().on_probation()
        by_balancer = {
            member.name: self._first_share
            for member in marked_in_use
            if member.partly and member.serving and member.has_weight
        }
        self._probation_shares = by_balancer | by_weights
        self._present["probation_shares"] = dict(self._probation_shares)
        partly = reduced | by_weights.keys()
        if not partly:
            return in_use
        return [replace(member, partly=True) if member.name in partly else member for member in in_use]

    def _obstacles(self, members: Sequence[Member]) -> tuple[Obstacle, ...]:
        """What keeps IACE from acting on these servers; a balancer knows nothing of logs that the settings name."""
        problems = {member.name: member.drain_problem for member in members if member.drain_problem and member.serving}
        obstacles = [*grouped_obstacles(Prevented.DRAIN, problems), *self._balancer().obstacles()]
        if self._fleet.log.sources:
            return tuple(obstacle for obstacle in obstacles if obstacle.prevents is not Prevented.DETECTION)
        return tuple(obstacles)

    def _empty_observation(self, tick: int) -> Observation:
        """The tick of a fleet that has no node at the moment."""
        self._latest_tick = tick + self._renumbered
        return Observation(
            tick=self._latest_tick,
            plant_time_s=tick * self.info.interval_s,
            received_s=self._monotonic_s(),
            kpis={},
            topology=Topology((), ("all",), np.zeros(0, np.int32)).as_single_service(self._fleet.naming),
            fleet=Fleet(replace(NO_SERVERS, **self._reported), NO_COUNTS),
        )

    def _completed(self, observation: Observation, standing: Admission | None, *, is_past: bool = False) -> Observation:
        """An observation of the source, with its tick and with what the balancers report."""
        (fleet, topology), at_s = fleet_of(observation), observation.plant_time_s
        if fleet.counts.early_signs and not (self._actuator is not None and self._actuator.has_cheap_weights):
            fleet = fleet.with_counts(early_signs={})
        if self._warm_ups_s and standing:
            usual_s = np.broadcast_to(fleet.counts.warm_up_s, len(topology.nodes)).tolist()
            warm_ups_s = map(self._warm_ups_s.get, topology.nodes, usual_s, strict=True)
            fleet = fleet.with_counts(warm_up_s=np.fromiter(warm_ups_s, np.float64))
            # A repair is judged at the end of its own warm-up.
            cold = {node for node in self._warm_ups_s if fleet.excuses.get(node) == EXCUSED[Excuse.COLD_CACHE]}
            fleet = replace(fleet, excuses={node: excuse for node, excuse in fleet.excuses.items() if node not in cold})
        excess = self._weighted().notes(fleet.counts.requests, topology, at_s) if standing else {}
        notes = {**excess, **fleet.servers.notes, **self._left_notes}
        return replace(
            observation,
            tick=round(at_s / self.info.interval_s) + self._renumbered,
            received_s=self._monotonic_s(),
            fleet=fleet.with_servers(
                notes=with_open_requests(notes, self._open_requests if standing else {}),
                attributes={} if is_past else self._attributes.of(observation, standing.members if standing else ()),
                watched_only=self._drain_problems,
                choices={**self._choices, **fleet.servers.choices},
                not_drainable=frozenset(self._drain_problems),
                **self._reported,
                **(self._present if standing else {}),
            ),
        )
