"""Heals a system by changing its parameters. This module has the settings, and the interface to the governor.

`declarations.py` has the KPIs and the parameters. `system.py` asks the strategies for a trial, and `governance.py`
begins it. `runner.py` takes it through the stages of `trial.py`, and `verdict.py` judges it. `before_healing.py` judges
all trials together. `groups.py` does all that for each of several programs. They are loaded only for a system
that has parameters, and know no particular kind of system.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Self

from metrics.notation import PLAIN, Notation, as_json
from metrics.parameters import Parameters
from state.action import Refusal
from state.defaults import HealingDefaults
from state.governor_inputs import Assessed, Draft, Replied, Unmeasured
from state.healing.declarations import Group, Limits, Role, Tunable
from state.machine import event_fields as ev
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode

HOUR_S = 3600.0
DELAY_MAX_S = 180.0  # before a step begins to show, unless the owner knows better
TRIAL_APPROVAL = "trial_approval"  # the guard of a trial that only a person may begin


class Activity(StrEnum):
    """What the search is doing."""

    WAITING = "waiting for measurements"
    WATCHING = "watching the limits"
    CONFIRMING = "waiting to see whether a breach lasts"
    TRYING = "trying other values"
    MEASURING = "measuring its best values"
    SAVING_UP = "resting, since its budget is spent"
    RESTING = "resting, with a limit broken"
    AWAITING_APPROVAL = "waiting for your approval"


@dataclass(frozen=True, slots=True)
class HealingPolicy(HealingDefaults):
    """The settings of `[healing]`, which `controller/config/settings.py` describes, and the declarations."""

    load: str = ""
    limits: Limits = field(default_factory=Limits)
    parameters: tuple[Tunable, ...] = ()
    groups: tuple[Group, ...] = ()  # only if there are several
    delay_factor: float = 1.0  # on the longest delay that the search allows for
    response_ticks: int = 0  # after which any step has shown; 0 if that follows from `settle_ticks`
    is_scraped: bool = False  # whether the KPIs come from a Prometheus, whose silence says nothing of the system
    sets_singly: bool = False  # whether each parameter has a command or a file of its own

    def group_of(self, names: Iterable[str]) -> str:
        """The name of the first group with one of these parameters; "" if there are not several groups."""
        names = set(names)
        return next((group.name for group in self.groups if not group.parameters.isdisjoint(names)), "")

    def of_group(self, name: str) -> Self:
        """The policy for a group's parameters. It has the group's KPIs, and those that no parameter affects."""
        others = [group for group in self.groups if group.name != name]
        if len(others) == len(self.groups):
            return self
        kpis = (kpi for kpi in self.limits.own if not any(kpi.name in group.kpis for group in others))
        parameters = (parameter for parameter in self.parameters if self.group_of([parameter.name]) == name)
        return replace(self, limits=Limits(tuple(kpis)), parameters=tuple(parameters), groups=())

    @property
    def notations(self) -> dict[str, Notation]:
        """How the values of the parameters are written, unless that is as plain numbers."""
        return {parameter.name: parameter.notation for parameter in self.parameters if parameter.notation != PLAIN}

    @property
    def stored_notations(self) -> ev.Json | None:
        """The notations for an event with values, so that the journal can be read without the configuration."""
        return as_json(self.notations) if self.notations else None

    @property
    def known_names(self) -> set[str]:
        """The parameters that IACE reads."""
        return {parameter.name for parameter in self.parameters}

    def names(self, role: Role) -> list[str]:
        """The names of the parameters with this role."""
        return [parameter.name for parameter in self.parameters if parameter.role is role]

    def movable(self, present: Parameters) -> list[Tunable]:
        """The parameters that IACE may change unasked. A value outside its range is somebody's choice, and stays."""
        acting = (parameter for parameter in self.parameters if parameter.mode is Mode.ACT)
        return [parameter for parameter in acting if not parameter.problem(present.get(parameter.name))]

    def problems(self, present: Parameters) -> dict[str, str]:
        """Why healing cannot use a declared parameter, by its name."""
        texts = {parameter.name: parameter.problem(present.get(parameter.name)) for parameter in self.parameters}
        return {name: text for name, text in texts.items() if text}

    def unobserved(self, present: Parameters) -> Parameters:
        """The parameters that may go back to the owner's values; that needs no approval."""
        return present.only([parameter.name for parameter in self.parameters if parameter.mode is not Mode.OBSERVE])

    def objection(self, present: Parameters, values: Mapping[str, float]) -> str:
        """Why not even a person may have these values tried; "" if they may."""
        declared = {parameter.name: parameter for parameter in self.parameters}
        for name, value in values.items():
            if name not in declared:
                return f"{name} is no declared parameter; there are {', '.join(declared)}"
            if declared[name].mode is Mode.OBSERVE:
                return f'IACE only observes {name}; to allow trials, set its mode to "approve"'
            if problem := declared[name].problem(value if name in present else None):
                return problem
        return ""

    def confined(self, present: Parameters, target: Parameters) -> Parameters:
        """The setting nearest to `target` that IACE may set unasked."""
        return present | {
            parameter.name: parameter.clamped(target[parameter.name]) for parameter in self.movable(present)
        }

    def with_approval(self) -> Self:
        """The policy of a trial that a person has approved."""
        approved = (
            replace(parameter, mode=Mode.ACT) if parameter.mode is Mode.APPROVE else parameter
            for parameter in self.parameters
        )
        return replace(self, parameters=tuple(approved))

    def backoff_s(self, exhaustions: int) -> float:
        """Length of healing's pause after so many consecutive series of failed trials."""
        doublings = min(max(exhaustions, 1) - 1, 60)
        return min(self.backoff_max_s, self.backoff_base_s * 2.0**doublings)

    def tokens(self, left: float | None, since_s: float) -> float:
        """Trials that are allowed now; `left` is None before the first, when the bucket is full."""
        return self.burst if left is None else min(self.burst, left + self.per_hour / HOUR_S * max(0.0, since_s))


@dataclass(frozen=True, slots=True)
class Change:
    """A change worth a trial: the rule or direction it comes from, and the reason."""

    direction: str
    parameters: Parameters
    reason: str


class Trials:
    """The trials of a system without parameters: there are none. `TrialGovernance` has those of any other system."""

    def count(self, tick: Assessed, *, doubted: bool = False) -> None:
        """Add the tick's KPIs; `doubted` ones are unknown."""

    def replied(self, draft: Draft, replied: Replied) -> None:
        """Handle the system's reply to a change of parameters."""

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trial by one tick."""

    def is_silent(self, received_s: float) -> bool:
        """Whether no tick has come for too long, at this time of the controller's monotonic clock."""
        del received_s
        return False

    def advance_unmeasured(self, draft: Draft, unmeasured: Unmeasured) -> None:
        """Take the open trial back, or repeat a failed rollback, although no tick comes."""

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin the trial that the first strategy proposes, if no guard forbids it."""

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal once no guard forbids it."""

    def roll_back(self, draft: Draft, reason: str) -> None:
        """Return to the last good values, if a trial is open."""

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the open trial early: keep its values if the earlier ones would be worse, and otherwise roll it back."""

    def wind_up(self) -> None:
        """Let the open trial try no further values, because its time will soon be over."""

    def make_way(self, draft: Draft) -> None:
        """End the open trial for an operator's command, if its values can stay."""

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note which other actions were refused in this tick, because those that only wait come before healing."""

    def reconcile(self, draft: Draft, now_received_s: float, cause: str) -> None:
        """After a restart, or another `cause`, roll an open trial back."""

    def activities(self) -> Mapping[str, Activity]:
        """What the search is doing, by the name of each group of parameters."""
        return {}
