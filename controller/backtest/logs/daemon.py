"""Runs the daemon on one service of a past log: its evidence, its plant, its assessor and its controller.

Nothing here judges a server. Only the balancer (`balancer.py`) and the clock (`schedule.py`) are not the live ones.
"""

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import numpy as np

from controller.backtest.balancing import Balancing
from controller.backtest.logs.balancer import RecordedBalancer, RecordedLog
from controller.backtest.logs.membership import Presence
from controller.backtest.logs.schedule import Schedule
from controller.backtest.logs.verdicts import Verdict
from controller.config.policies import assessor
from controller.config.settings import Config
from controller.fleet.plant import FleetPlant
from controller.readers.logs.requests import Requests
from controller.replay.moments import Moment, Suspects
from controller.replay.settings import ReplaySettings
from controller.replay.shadow_governor import ShadowGovernor, is_settled
from controller.sources.detection.by_log import LogEvidence
from controller.sources.services import Services
from metrics.assessment import Assessment, PlantAssessor
from metrics.observation import NodeId, Observation
from state.governor_inputs import NodeView, view_nodes
from state.machine.event import Event, EventKind
from state.nodes.evidence.workload import MAY_QUEUE

DEADLINE_S = 3600.0  # no call waits for anything, and a slow machine must not change a result
OMITTED_MAX_S = 15.0  # for which only the detector may get the readings


class ServiceDaemon(ShadowGovernor):
    """The daemon of one service. It starts with the first of these `requests`, which are in the order of time."""

    def __init__(
        self, config: Config, service: str, requests: Requests, servers: Mapping[str, Presence], balancing: Balancing
    ) -> None:
        config = _following_a_log(config)
        settings = ReplaySettings.of(config)
        super().__init__(settings, new_suspects=partial(Suspects, 1, settings.gravity_critical), reacts=True)
        configured = config.fleet.actuator.balancer
        has_weights = configured is None or hasattr(configured, "readmit_share")
        self._balancer = RecordedBalancer(service, balancing, has_weights=has_weights)
        self._balancer.follow(servers)
        self._log = RecordedLog(self._balancer, requests)
        self._move_to(math.floor(requests.end_s[0]))
        self._schedule = Schedule(self._balancer.now_s)
        self._assessment: Assessment | None = None

        now_s = self._clock.monotonic_s
        self._evidence = LogEvidence(self._log, Services(config.fleet, config.fleet_of), now_s=now_s, wall_s=now_s)
        plant = _LoggedFleet(self._evidence, config.fleet, self._balancer, deadline_s=DEADLINE_S, monotonic_s=now_s)
        plant.connect(DEADLINE_S)
        self.connect(_ReportingAssessor(assessor(config), self._note_assessment), plant, DEADLINE_S)

    def extend(self, requests: Requests, servers: Mapping[str, Presence]) -> None:
        """Add further requests of the log, and what it has shown of the servers."""
        self._log.extend(requests)
        self._balancer.follow(servers)

    def run(self, until_s: float, verdicts: Sequence[Verdict], *, is_last: bool) -> None:
        """Govern until this whole second. The `verdicts` only say where to look closely."""
        self._schedule.expect(verdicts, self._balancer.servers)
        with _without_warnings():
            while (now_s := self._balancer.now_s) < until_s:
                next_s = self._schedule.next_s(now_s, self._governor.state, self._bad_servers(), self._log.next_s())
                if is_last and math.isinf(next_s) and self._assessment is not None:
                    return
                if self._assessment is not None and self._assessment.plant_time_s < now_s:
                    next_s = min(next_s, now_s + OMITTED_MAX_S)  # the omitted tick is due before the servers change
                self._move_to(min(next_s, until_s))
                if not self._may_omit_tick(until_s) or self._evidence.read_ahead():
                    self._tick()

    def _note_events(self, events: Sequence[Event]) -> None:
        super()._note_events(events)
        for event in events:
            if event.kind in (EventKind.ISOLATION_INTENDED, EventKind.RESTORATION_INTENDED):
                self._schedule.note_action(event.node, event.at_s)

    def _move_to(self, now_s: float) -> None:
        super()._move_to(float(now_s))
        self._balancer.now_s = float(now_s)

    def _may_omit_tick(self, until_s: float) -> bool:
        """Whether the governor has nothing to do now, unless the detector proves a fault."""
        now_s = self._balancer.now_s
        if self._assessment is None or self._schedule.may_queue or now_s >= until_s:
            return False
        last_s = self._assessment.plant_time_s
        # The counts of a reading belong to one list of servers, so a tick also precedes each change of that.
        has_change = self._balancer.changes_between(last_s, now_s + OMITTED_MAX_S)
        return now_s - last_s < OMITTED_MAX_S and not has_change and is_settled(self._governor.state)

    def _tick(self) -> None:
        now_s = self._balancer.now_s
        if self._assessment is not None:
            self.skip(round(now_s - self._assessment.plant_time_s) - 1)
        list(self._controller.tick())

    def _note_assessment(self, assessment: Assessment) -> None:
        now_s = self._balancer.now_s
        self._assessment = assessment
        if (view := view_nodes(self._assessment)) is not None:
            self._schedule.may_queue = _may_queue(view)
            moment = Moment(now_s, view.topology, np.zeros(len(view.active)), view.active, lambda _node: [])
            self._note_tick(assessment, moment, self._schedule.faulty(now_s))

    def _bad_servers(self) -> set[str]:
        """Return the servers in service that look bad, and have no excuse."""
        view = None if self._assessment is None else view_nodes(self._assessment)
        if view is None:
            return set()
        bad = np.flatnonzero(view.findings.above(self._settings.gravity_critical) & view.active).tolist()
        return {view.topology.nodes[index] for index in bad if not view.findings.watched_because(index)}


class _LoggedFleet(FleetPlant):
    """The servers of a past log. Each returns with all of its recorded requests, so none has a share on probation."""

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The present tick, numbered by its second, because ticks may be omitted."""
        (observation,) = super().observe(deadline_s)
        return [replace(observation, tick=round(self._monotonic_s()))]

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give every server in service all of its requests."""
        del on_probation
        super().share_work(frozenset(), deadline_s)

    def raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        """Leave the full shares as they are."""


class _ReportingAssessor(PlantAssessor):
    """Reports the whole assessment of each tick before the governor decides on it."""

    def __init__(self, fleet_assessor: PlantAssessor, report: Callable[[Assessment], None]) -> None:
        self._assessor = fleet_assessor
        self._report = report

    def assess_nodes(self, observation: Observation) -> Assessment:
        """Assess the whole tick, and report the result."""
        assessment = self._assessor.assess(observation)
        self._report(assessment)
        return assessment

    def assess(self, observation: Observation, nodes: Assessment | None = None) -> Assessment:
        """Return the result of `assess_nodes`, which is complete."""
        return nodes or self.assess_nodes(observation)


def _following_a_log(config: Config) -> Config:
    """Return the configuration of a fleet with a log as its evidence, whatever this one governs."""
    log = config.fleet.log.model_copy(update={"sources": ("recorded",)})
    changes: dict[str, object] = {"fleet": config.fleet.model_copy(update={"log": log})}
    if config.plant.kind != "fleet":
        changes |= {"plant": config.plant.model_copy(update={"kind": "fleet"}), "kpi": {}}
    return config.model_copy(update=changes)


def _may_queue(view: NodeView) -> bool:
    """Whether a typical server has at least half the open requests from which the governor looks for queues."""
    traffic = view.findings.counts.traffic
    if traffic is None or not view.active.any():
        return False
    open_requests = np.sort(np.nan_to_num(traffic.open[view.active]))
    return bool(open_requests[(len(open_requests) - 1) // 2] >= MAY_QUEUE / 2.0)


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Silence the daemon's advice to its operator, which is about the past here."""
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(before)
