"""Planted bugs that the simulation must find.

Each replaces one part of the controller, or of the plant, by a faulty one; the controller itself contains none of this.
The simulation must find each of them within a simulated day.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from controller.loop.loop import Loop
from controller.loop.plant_time import PlantTime
from controller.simulation.messages import Message
from controller.simulation.world import LightAssessor, LightWorld
from metrics.assessment import Assessment
from metrics.observation import Observation
from state.action import Action
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, Decision, Draft, NodeView, Replied, ServicePart, Stimulus
from state.machine import event_fields as ev
from state.machine.event import Phase
from state.nodes.actions.intents import restore
from state.nodes.evidence.bad_nodes import BadNodeDetector
from state.nodes.guards.guards import AllowedActions
from state.nodes.isolation import IsolationPolicy
from state.nodes.service_governance import ServiceGovernance


class _UnfencedWorld(LightWorld):
    """A plant that accepts requests of a deposed leader."""

    def _fence(self, message: Message) -> None:
        self.epoch = max(self.epoch, message.epoch)


class _AcceptingAssessor(LightAssessor):
    """An assessor that treats non-finite values as very large."""

    def assess_nodes(self, observation: Observation) -> Assessment:
        """Accept every value."""
        assessment = super().assess_nodes(observation)
        if assessment.findings is None:
            return assessment
        gravity, components = (
            np.nan_to_num(values, nan=9.0, posinf=9.0)
            for values in (assessment.findings.gravity, assessment.findings.components)
        )
        return replace(assessment, findings=replace(assessment.findings, gravity=gravity, components=components))


type _Mask = NDArray[np.bool_]
type _Mistake = Callable[[_Mask, _Mask], Mapping[str, Any]]  # from the masks of active and of drained nodes


class _ConfusedAssessor(LightAssessor):
    """An assessor of a fleet that confuses the masks of its nodes."""

    def __init__(self, mistake: _Mistake) -> None:
        super().__init__()
        self._mistake = mistake

    def assess_nodes(self, observation: Observation) -> Assessment:
        """Return an assessment with wrong masks if operators can drain nodes."""
        assessment = super().assess_nodes(observation)
        if assessment.held is None or assessment.active is None:
            return assessment
        return replace(assessment, **self._mistake(assessment.active, assessment.held))


def _held_by_nobody(_active: _Mask, drained: _Mask) -> Mapping[str, Any]:
    """All isolations appear to be the controller's."""
    return {"held": np.zeros_like(drained)}


def _admitted_if_healthy(active: _Mask, _drained: _Mask) -> Mapping[str, Any]:
    """A node that fails its health check appears not to be admitted."""
    return {"admitted": active}


def _held_but_serving(active: _Mask, held: _Mask) -> Mapping[str, Any]:
    """Nodes that operators have drained appear to get requests, and do not count towards the budgets."""
    return {"active": active | held}


class _ResumingGovernor(Governor):
    """Resumes at the first tick of an acknowledged pause."""

    def step(self, stimulus: Stimulus, now_s: float, clock_s: float | None = None) -> Decision:
        """Resume before deciding."""
        if isinstance(stimulus, Assessed) and self.state.phase is Phase.PAUSED:
            draft = Draft(self.state, now_s)
            draft.record(ev.Resumed, by="nobody")
            first, decision = draft.finish(), super().step(stimulus, now_s, clock_s)
            return replace(decision, events=first.events + decision.events)
        return super().step(stimulus, now_s, clock_s)


class _PlantTimedGovernor(Governor):
    """Ends pauses and exemptions by its own clock, which stands still while it is down."""

    def step(self, stimulus: Stimulus, now_s: float, clock_s: float | None = None) -> Decision:
        """Decide."""
        del clock_s
        return super().step(stimulus, now_s, now_s)


class _WallTime(PlantTime):
    """Counts wall-clock seconds."""

    def __init__(self, resumed_s: float | None, clock: Any) -> None:
        super().__init__(resumed_s, clock=clock)
        self._machine = clock.__self__  # the simulated clock, whose method this is
        self._offset_at_start_s = self._machine.wall_offset_s

    def at(self, tick: int, plant_time_s: float) -> float:
        """The plant's time, moved by whatever the wall clock has been stepped by since the start."""
        stepped_s: float = self._machine.wall_offset_s - self._offset_at_start_s
        return super().at(tick, plant_time_s) + stepped_s


class _UncheckedLoop(Loop):
    """Checks its evidence when it decides, but not again when it acts."""

    def _void_if_stale(self, action: Action) -> Replied | None:
        del action
        return None


class _UnlimitedGovernor(Governor):
    """Readmits all nodes at the same time."""

    def configure(self, settings: GovernorSettings) -> None:
        """Replace the settings, and the policy of readmission."""
        super().configure(settings)
        governance = self._nodes._governance

        def hasty(part: ServicePart) -> tuple[ServicePart, ServiceGovernance]:
            part, service = governance(part)
            readmission = service.readmission

            def advance(draft: Draft, part: ServicePart, allowed: AllowedActions) -> None:
                for ready in list(readmission._candidates(draft, part, allowed)):
                    restore(draft, ready.node, ready.reason, actor=ready.by, cause=ready.cause)

            readmission.advance = advance  # type: ignore[method-assign]
            return part, service

        self._nodes._governance = hasty  # type: ignore[method-assign]


class _CountingGovernor(Governor):
    """Counts the ticks of a storm as evidence."""

    def configure(self, settings: GovernorSettings) -> None:
        """Replace the settings, and the confirmation of nodes."""
        super().configure(settings)
        self._nodes.evidence.detector = _CountingDetector(settings.isolation)


class _CountingDetector(BadNodeDetector):
    """Counts every tick once it is known whether it is a storm."""

    def count(self, view: NodeView | None, *excluded: frozenset[str], **doubts: Any) -> None:
        """Count every tick."""
        super().count(view, *excluded, **{**doubts, "extra_ticks": 0})
        if view is not None and self.storm is not None:
            self.nodes.bad[self.looking_bad] += 1


def _unlimited_settings(policy: IsolationPolicy, *others: Any, **options: Any) -> GovernorSettings:
    """Settings without any budget."""
    policy = replace(policy, fraction_max=1.0, cluster_fraction_max=1.0, absolute_max=None, quorum=0)
    return GovernorSettings(policy, *others, **options)


BUGS: Mapping[str, tuple[str, Any]] = {  # the part of `controller` that each bug replaces, and by what
    "stale_epoch_accepted": ("simulation.runner.LightWorld", _UnfencedWorld),
    "no_budget_check": ("simulation.process.GovernorSettings", _unlimited_settings),
    "nan_counted": ("simulation.runner.LightAssessor", _AcceptingAssessor),
    "pause_ignored": ("loop.controller.Governor", _ResumingGovernor),
    "durations_in_plant_time": ("loop.controller.Governor", _PlantTimedGovernor),
    "wall_clock_timer": ("simulation.process.PlantTime", _WallTime),
    "check_then_act": ("loop.controller.Loop", _UncheckedLoop),
    "storms_counted": ("loop.controller.Governor", _CountingGovernor),
    "unlimited_readmissions": ("loop.controller.Governor", _UnlimitedGovernor),
    "operator_drains_ignored": ("simulation.runner.LightAssessor", partial(_ConfusedAssessor, _held_by_nobody)),
    "health_check_blamed": ("simulation.runner.LightAssessor", partial(_ConfusedAssessor, _admitted_if_healthy)),
    "operator_drains_not_counted": ("simulation.runner.LightAssessor", partial(_ConfusedAssessor, _held_but_serving)),
}


def plant_bug(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Replace a part of the simulation by the faulty one of this name."""
    part, faulty = BUGS[name]
    monkeypatch.setattr(f"controller.{part}", faulty)
