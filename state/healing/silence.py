"""Follows a step after which the KPIs have vanished, which is the worst result of a trial.

The runner takes the step back. If the KPIs return after that, the step was the cause, and no strategy goes beyond the
values before it. Otherwise the cause was something else, such as a night without requests.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median_high
from typing import NamedTuple, Self

from metrics.parameters import Parameters
from state.governor_inputs import Assessed, Draft
from state.healing import HealingPolicy
from state.journal.records import HealingRecord, VanishedKpis
from state.machine import event_fields as ev

READINGS_MIN = 3  # without a KPI, before it counts as vanished
SILENT_MIN_S = 8.0  # so that a quick restart is no loss
STEP_BACK_S = 2.0  # that the write may need
GAPS_KEPT = 9
RETURN_MAX_S = 300.0  # KPIs that return later say nothing about the step
# A restart of the system for another reason looks the same, so a first bound does not last long.
FIRST_BOUND_S = 86_400.0
REPEATED_BOUND_S = 30 * 86_400.0
KPIS_VANISHED = "kpis_vanished"  # the guard


def tolerated_s(policy: HealingPolicy) -> float:
    """For how long KPIs may be missing after a step: a system may restart in the time that it has to show a write."""
    return max(SILENT_MIN_S, policy.verify_s - STEP_BACK_S)


class Bounds(NamedTuple):
    """The values beyond which the KPIs have vanished, by the names of their parameters."""

    lowest: Mapping[str, float]
    highest: Mapping[str, float]

    @classmethod
    def in_force(cls, record: HealingRecord | None, now_s: float) -> Self:
        """The bounds that the journal has at this plant time."""
        if record is None or now_s >= (record.bounded_until_s or 0.0):
            return cls({}, {})
        return cls(record.lowest or {}, record.highest or {})

    @classmethod
    def of_step(cls, usual: Parameters, safe: Parameters, fatal: Parameters) -> Self:
        """The bounds after a step from `safe` to `fatal`. The way to the owner's values always stays open."""
        return cls(
            {name: safe[name] for name in safe if fatal[name] < min(safe[name], usual[name])},
            {name: safe[name] for name in safe if fatal[name] > max(safe[name], usual[name])},
        )

    def including(self, setting: Parameters) -> Self:
        """The bounds with room for a setting that somebody has chosen beyond them."""
        return type(self)(
            {name: min(value, setting.get(name, value)) for name, value in self.lowest.items()},
            {name: max(value, setting.get(name, value)) for name, value in self.highest.items()},
        )

    def confined(self, present: Parameters, target: Parameters) -> Parameters:
        """The setting nearest to `target` that goes no further beyond a bound than the `present` one is."""
        lowest, highest = self.including(present)
        values = {
            name: min(max(value, lowest.get(name, value)), highest.get(name, value)) for name, value in target.items()
        }
        return Parameters.of(values)

    def allow(self, setting: Mapping[str, float]) -> bool:
        """Whether a setting is within all bounds."""
        return all(
            self.lowest.get(name, value) <= value <= self.highest.get(name, value) for name, value in setting.items()
        )


class Cadence:
    """When the ticks of a system arrive, by the controller's monotonic clock; volatile."""

    def __init__(self, policy: HealingPolicy) -> None:
        self._tolerated_s = tolerated_s(policy)
        self._gaps_s: deque[float] = deque(maxlen=GAPS_KEPT)
        self._latest_s: float | None = None

    def note_tick(self, received_s: float) -> None:
        """Note a tick; those of a backlog arrive together."""
        if self._latest_s is not None and received_s > self._latest_s:
            self._gaps_s.append(received_s - self._latest_s)
        self._latest_s = received_s

    def restart(self, received_s: float) -> None:
        """Count the silence from a new connection on."""
        self._latest_s = received_s

    def silent_s(self, received_s: float) -> float:
        """The time since the latest tick, or since the first call if none has come."""
        if self._latest_s is None:
            self._latest_s = received_s
        return received_s - self._latest_s

    @property
    def tick_s(self) -> float:
        """The usual time between two ticks; 0 while that is unknown."""
        return median_high(self._gaps_s) if self._gaps_s else 0.0

    def is_silent(self, received_s: float) -> bool:
        """Whether so many ticks are missing that the KPIs count as vanished."""
        return self.silent_s(received_s) >= max(self._tolerated_s, (READINGS_MIN - 0.5) * self.tick_s)


def note_vanished(draft: Draft, trial: int, kpis: Sequence[str], bounds: Bounds) -> None:
    """Record that KPIs have vanished, and the bounds that follow if they return after the step back."""
    draft.record(
        ev.KpisVanished,
        trial=trial,
        kpis=list(kpis),
        lowest=dict(bounds.lowest),
        highest=dict(bounds.highest),
        clock_s=draft.clock_s,
    )


def review(draft: Draft, tick: Assessed, known_kpis: Mapping[str, float], policy: HealingPolicy) -> None:
    """Once vanished KPIs have returned, or have had the time to, record whether the step was the cause."""
    record = draft.state.healing
    if record is None or (vanished := record.vanished) is None:
        return
    is_overdue = _age_s(vanished, draft) > RETURN_MAX_S
    # A reload may have removed a KPI.
    have_returned = all(name in known_kpis or name not in tick.assessment.kpis for name in vanished.kpis)
    if not is_overdue and not (have_returned and tick.parameters is not None):
        return
    bounds = Bounds(vanished.lowest, vanished.highest)
    if is_overdue or not any(bounds) or not bounds.allow(tick.parameters or {}):
        draft.record(ev.SilenceReviewed, was_cause=False)
        return
    earlier = Bounds.in_force(record, draft.now_s)
    is_repeated = not (
        bounds.lowest.keys().isdisjoint(record.lowest or ()) and bounds.highest.keys().isdisjoint(record.highest or ())
    )
    for_s = REPEATED_BOUND_S if is_repeated else FIRST_BOUND_S
    draft.record(
        ev.SilenceReviewed,
        was_cause=True,
        lowest={**earlier.lowest, **bounds.lowest},
        highest={**earlier.highest, **bounds.highest},
        for_s=for_s,
        notations=policy.stored_notations,
    )


def _age_s(vanished: VanishedKpis, draft: Draft) -> float:
    """The time since the KPIs have vanished. Plant time may stand still meanwhile, so the wall clock counts too."""
    by_clock_s = 0.0 if draft.clock_s is None or vanished.clock_s is None else draft.clock_s - vanished.clock_s
    return max(draft.now_s - vanished.at_s, by_clock_s)
