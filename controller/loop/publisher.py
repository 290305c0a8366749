"""Publishes every tick: values and events for the sinks, the counters, the record and the console.

Phase III makes a node fail on purpose. Anomalies from then until governing starts are not reported as
the plant's; the probe has its own events.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from controller.views.report.progress import RunConsole
from controller.views.report.run_record import Recorded, RunRecord
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.sinks import Sinks
from metrics.assessment import Assessment
from metrics.observation import NodeId, Observation
from state.action import Refusal
from state.healing import TRIAL_APPROVAL
from state.machine import event_fields as ev
from state.machine.event import Phase
from state.machine.event_fields import is_a

DISSONANCE = "dissonance"  # the probe of Phase III


@dataclass(slots=True)
class Publisher:
    """Feeds the sinks, the console, the record and the counters."""

    sinks: Sinks | None  # None before a plant was connected
    console: RunConsole
    record: RunRecord
    meter: Meter
    _is_probing: bool = False
    ask_for_proposals: Callable[[], None] = lambda: None  # when a forecast begins, or a trial needs an approval
    _forecast_kpis: frozenset[str] = frozenset()
    _latest: Assessment | None = None
    _awaiting_approval: int = 0

    def tick(self, observation: Observation, assessment: Assessment, phase: Phase) -> None:
        """Publish one tick."""
        self._is_probing = self._is_probing and phase is not Phase.GOVERNING
        if self._is_probing and assessment.anomalies:
            assessment = replace(assessment, anomalies=())
        self.meter.tick(observation, assessment)
        if self.sinks is not None:
            self.sinks.tick(observation, assessment, phase, self.meter.avoidable.points())
        self.record.history.append(assessment, phase, observation.parameters)
        self.record.anomalies.extend(assessment.anomalies)
        self.console.tick(self.record.history, _isolated_nodes(assessment))
        self._announce_forecasts(assessment)
        self._latest = assessment

    def _announce_forecasts(self, assessment: Assessment) -> None:
        """Report each forecast once, when it begins."""
        for forecast in assessment.limit_forecasts:
            if forecast.kpi not in self._forecast_kpis:
                self.record.forecasts[forecast.kpi] = (assessment.plant_time_s, forecast)
                self.console.say(f"forecast: {forecast}")
                self.ask_for_proposals()
        self._forecast_kpis = frozenset(forecast.kpi for forecast in assessment.limit_forecasts)

    def event(self, recorded: Recorded) -> None:
        """Publish an event that has just been journaled."""
        if is_a(recorded.event, ev.ProbeIntended):
            self._is_probing = self._is_probing or recorded.event.data["probe"] == DISSONANCE
        if self.sinks is not None:
            self.sinks.event(recorded)
        self.record.add_event(recorded)
        self.meter.event(recorded.event)
        if not self._proposes_nothing(recorded):
            self.console.event(recorded.event, recorded.wall_time, self.record.calendar)

    def _proposes_nothing(self, recorded: Recorded) -> bool:
        """Whether the event records the proposal to change nothing, which the console leaves out."""
        event = recorded.event
        if not is_a(event, ev.ProposalWritten):
            return False
        proposals = self.record.proposals
        return any(proposal["id"] == event.data["id"] and proposal["kind"] == "none" for proposal in proposals)

    def refuse(self, refusals: Sequence[Refusal]) -> None:
        """Count the refusals of a decision."""
        self.record.refuse(refusals)
        self.meter.avoidable.refuse(refusals)
        is_unhealthy = self._latest is not None and bool(self._latest.unhealthy())
        waiting = {refusal.subject for refusal in refusals if refusal.guard == TRIAL_APPROVAL and is_unhealthy}
        if len(waiting) > self._awaiting_approval:  # each group of parameters has a refusal of its own
            self.ask_for_proposals()
        self._awaiting_approval = len(waiting)


def _isolated_nodes(assessment: Assessment) -> list[NodeId]:
    if assessment.topology is None or assessment.active is None:
        return []
    servers = assessment.servers
    leaving = servers.disposable - servers.deleted  # they may serve until they are replaced
    inactive = (assessment.topology.nodes[index] for index in (~assessment.active).nonzero()[0])
    return [node for node in inactive if node not in leaving]
