"""Collects in memory the data for the report, the plots and the proposals of a run.

The journal stores the events permanently; this record adds further evidence (KPI values, check results, refusals). The
loop fills it, and the end of the run reads it. Memory grows with the ticks of a run; a daemon trims it.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from controller.runtime.system_names import PROGRAM
from controller.views.history.history import History
from controller.views.report.documents import PlantDescription, RefusalGroup
from controller.views.report.plant_calendar import PlantCalendar
from metrics.assessment import Anomaly, Assessment
from metrics.kpi import Kpi
from metrics.limit_forecast import LimitForecast
from metrics.parameters import Parameters
from state.exit_codes import Outcome, PhaseResult
from state.governor import Refusal
from state.machine import event_fields as ev
from state.machine.event import Event, Phase
from state.machine.event_fields import only

UNKNOWN_TICKS = 5  # ticks without a value after which a KPI counts as unknown


@dataclass(frozen=True, slots=True)
class Recorded:
    """An event with its position in the journal's chain, and the time of day at which it was written."""

    seq: int
    hash: str
    event: Event
    wall_time: str = ""


@dataclass(frozen=True, slots=True)
class Refused:
    """Refused actions with the same reason, counted until the limits change."""

    latest: Refusal  # with the latest values
    first_s: float  # plant time of the first time
    count: int = 0  # number of refusals
    worst: float = -math.inf  # the highest observed value
    together: int = 1  # maximum number of subjects refused at the same time
    # waiting, longest: consecutive ticks, now and at most
    waiting: int = 0
    longest: int = 0

    def again(self, refusal: Refusal, simultaneous: int = 1, previous_s: float = math.inf) -> Refused:
        """Add one more refusal; `previous_s`, the plant time of the previous tick, shows whether it is consecutive."""
        waiting = self.waiting + 1 if self.count and self.latest.at_s >= previous_s else 1
        return replace(
            self,
            latest=refusal,
            count=self.count + 1,
            worst=max(self.worst, refusal.observed),
            together=max(self.together, simultaneous),
            waiting=waiting,
            longest=max(self.longest, waiting),
        )

    def as_dict(self) -> RefusalGroup:
        """For reports: the latest values, and the time of the first refusal."""
        return {
            "rule": self.latest.rule,
            "guard": self.latest.guard,
            "subject": self.latest.subject,
            "observed": self.latest.observed,
            "limit": self.latest.limit,
            "at_s": self.first_s,
            "count": self.count,
        }


@dataclass(slots=True)
class KpiHistory:
    """KPI values by tick, with the controller's state at each."""

    plant_time_s: list[float] = field(default_factory=list)  # plant time of each tick, s
    phases: list[Phase] = field(default_factory=list)  # the controller's state at each tick
    # values by KPI name, one for each tick; NaN if unknown
    values: dict[str, list[float]] = field(default_factory=dict)
    parameters: list[Parameters | None] = field(default_factory=list)  # of each tick; None if the plant has none
    harm: list[float] = field(default_factory=list)  # the gravity of the worst node in service; NaN outside a cluster

    def append(self, assessment: Assessment, phase: Phase, parameters: Parameters | None = None) -> None:
        """Add one tick."""
        self.parameters.append(parameters)
        self.harm.append(_worst_gravity(assessment))
        ticks = len(self.plant_time_s)
        self.plant_time_s.append(assessment.plant_time_s)
        self.phases.append(phase)
        for name, verdict in assessment.kpis.items():
            if name not in self.values:
                self.values[name] = [math.nan] * ticks
            self.values[name].append(verdict.value)
        for series in self.values.values():
            if len(series) == ticks:
                series.append(math.nan)

    def not_known(self, catalogue: Mapping[str, Kpi], window_ticks: int) -> dict[str, int]:
        """KPIs with a limit that have no current values, with the ticks since the last one.

        A KPI without any value is included only if the owner has declared it. A single missing value is tolerated: a
        KPI counts as unknown after `UNKNOWN_TICKS` missing values in a row, or if more than half of the `window_ticks`
        used to judge it are missing.
        """
        unknown = {}
        for name, series in self.values.items():
            kpi = catalogue.get(name)
            if kpi is None or kpi.limit is None:
                continue
            if not any(map(math.isfinite, series)):
                if kpi.is_own:
                    unknown[name] = len(series)
                continue
            missing = [not math.isfinite(value) for value in series]
            ticks_missing, window = missing[::-1].index(False), missing[-window_ticks:]
            if ticks_missing >= UNKNOWN_TICKS or 2 * sum(window) > window_ticks:
                unknown[name] = ticks_missing
        return unknown

    def trim(self, ticks_max: int) -> None:
        """Keep only the latest `ticks_max` ticks."""
        del self.plant_time_s[:-ticks_max], self.phases[:-ticks_max], self.parameters[:-ticks_max]
        for series in (self.harm, *self.values.values()):
            del series[:-ticks_max]


def _worst_gravity(assessment: Assessment) -> float:
    if assessment.work is None or assessment.findings is None:
        return math.nan
    return float(np.fmax.reduce(assessment.findings.shown_scores()[assessment.active], initial=math.nan))


@dataclass(slots=True)
class RunRecord:
    """The record of one run."""

    run_id: str  # unique, so it differs between equal runs
    # plant, system: the plant's name and the governed system
    plant: str
    system: str
    # nodes, clusters, seed, scenario, ticks: as requested; nodes and clusters are 0 for a plant without nodes
    nodes: int
    clusters: int
    seed: int
    scenario: str
    ticks: int
    dry_run: bool  # whether the run takes no actions
    catalogue: Mapping[str, Kpi]  # the KPIs with their current limits
    # wall_started, wall_s: wall-clock fields, excluded from reproducibility
    wall_started: str
    phases: list[PhaseResult] = field(default_factory=list)  # results in order
    history: KpiHistory = field(default_factory=KpiHistory)  # KPI values
    events: list[Recorded] = field(default_factory=list)  # every journaled event, in order
    anomalies: list[Anomaly] = field(default_factory=list)  # anomalies found by the detectors
    # refused actions, by reason and by the limits that applied
    refusals: dict[tuple[int, Refusal], Refused] = field(default_factory=dict)
    limits: int = 0  # counts the changes of the limits; see `new_limits`
    proposals: list[Mapping[str, object]] = field(default_factory=list)  # the improvement proposals of Phase IV
    wall_s: float = 0.0
    outcome: Outcome | None = None  # set when the run has ended
    still_isolated: tuple[tuple[str, float], ...] = ()  # nodes that are isolated at the end, with their time limits
    unseen: tuple[str, ...] = ()  # nodes without evidence at the end
    weak: tuple[str, ...] = ()  # nodes that served worse than the others at the end, but too little to be isolated
    forked: tuple[str, ...] = ()  # nodes that held another chain in the latest audit of the ledger
    is_ledger_damaged: bool = False
    alarm: str = ""  # what the cluster itself reports as wrong now, in words
    held_by: str = ""  # the other controller that governs the plant, which makes this run a dry run; "" for none
    calendar: PlantCalendar = field(default_factory=PlantCalendar)  # converts plant times to times of day
    # by KPI, its latest forecast as it was first made, with that plant time
    forecasts: dict[str, tuple[float, LimitForecast]] = field(default_factory=dict)
    _past: tuple[object, History] | None = field(default=None, repr=False, compare=False)

    @property
    def is_of_program(self) -> bool:
        """Whether the governed system is an owner's program."""
        return self.system == PROGRAM

    def add_event(self, recorded: Recorded) -> None:
        """Add an event that is in the journal."""
        self.events.append(recorded)
        self.calendar.add(recorded.event, recorded.wall_time)

    def final_outcome(self) -> Outcome:
        """The outcome; ValueError if the run has not ended."""
        if self.outcome is None:
            raise ValueError("a run without an outcome has no report")
        return self.outcome

    def past(self) -> History:
        """The history of its events. A report asks many times, so they are folded again only after a change."""
        events = list(self.events)
        span = (len(events), events[-1] if events else None)
        if self._past is None or self._past[0] != span:
            self._past = (span, History.of(recorded.event for recorded in events))
        return self._past[1]

    def reasons(self) -> dict[str, str]:
        """Each node or group that was confirmed to be bad, with the latest reason."""
        confirmations = only((recorded.event for recorded in list(self.events)), ev.GravityWellConfirmed)
        return {event.subject: str(event.reason) for event in confirmations}

    def where(self) -> PlantDescription:
        """Describe the plant of the run."""
        return {
            "plant": self.plant,
            "system": self.system,
            "nodes": self.nodes,
            "clusters": self.clusters,
            "seed": self.seed,
            "scenario": self.scenario,
        }

    def refuse(self, refusals: Iterable[Refusal]) -> None:
        """Count the refusals of one decision, grouped by reason whatever the values."""
        refusals = tuple(refusals)
        simultaneous = Counter((refusal.rule, refusal.guard) for refusal in set(refusals))
        previous_s = self.history.plant_time_s[-2] if len(self.history.plant_time_s) > 1 else math.inf
        for refusal in refusals:
            key = (self.limits, refusal)
            previous = self.refusals.get(key) or Refused(refusal, refusal.at_s)
            self.refusals[key] = previous.again(refusal, simultaneous[refusal.rule, refusal.guard], previous_s)

    def new_limits(self) -> None:
        """Count further refusals separately, because the limits have changed."""
        self.limits += 1

    def under_present_limits(self) -> list[Refused]:
        """The refusals under the current limits."""
        return [refused for (limits, _), refused in list(self.refusals.items()) if limits == self.limits]

    def trim(self, items_max: int) -> None:
        """Keep only the latest `items_max` ticks, events, anomalies and refusals, as a daemon must."""
        self.history.trim(items_max)
        del self.events[:-items_max], self.anomalies[:-items_max], self.phases[:-items_max]
        for key in list(self.refusals)[:-items_max]:
            del self.refusals[key]
