"""Defines a strategy: it proposes a trial, chooses its further steps, and says what it knows about the result.

A strategy writes nothing and decides nothing. `runner.py` applies its values under the same rules as all others, and
`verdict.py` judges them. A kind of system lists its strategies, the most urgent first; see `system.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from metrics.assessment import Assessment
from metrics.parameters import Parameters
from state.governor_inputs import Assessed
from state.healing import Change
from state.healing.silence import Bounds
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim
from state.healing.window import Figures
from state.journal.records import DurableState
from state.machine.event import Event


@dataclass(frozen=True, slots=True)
class Need:
    """Why a trial is needed.

    Attributes:
        breached: KPIs outside their limits.
        heading: KPIs close to their limits, or forecast to leave them.
        modelled: a model of the system explains it.
        proposal: the approved proposal that asks for it.
        is_by_model: whether a model, if there is one, chooses the values.
    """

    breached: tuple[str, ...] = ()
    heading: tuple[str, ...] = ()
    modelled: bool = False
    proposal: str | None = None
    is_by_model: bool = True

    @property
    def kpis(self) -> tuple[str, ...]:
        """All KPIs that need it."""
        return *self.breached, *self.heading

    @property
    def subject(self) -> str:
        """What needs it, for refusals."""
        return self.proposal or ",".join(self.kpis)


class Situation(NamedTuple):
    """One tick in which the system shows its parameters; `need` is None while no KPI of the violation needs a trial."""

    state: DurableState
    tick: Assessed
    present: Parameters
    need: Need | None

    @property
    def assessment(self) -> Assessment:
        """The verdict on the tick."""
        return self.tick.assessment

    @property
    def now_s(self) -> float:
        """The system time of the tick."""
        return self.tick.assessment.plant_time_s


class Outlook(NamedTuple):
    """What a proposal for a person is based on.

    Attributes:
        attempts: the searches that have begun or ended at the present values.
        model: what has been identified of the system, if its kind has a model.
    """

    present: Parameters
    unhealthy: Sequence[str]
    attempts: int
    bounds: Bounds
    model: object | None = None


class Plan(NamedTuple):
    """A change, and why it is needed. The change is None if the KPIs need one, but no setting is better."""

    change: Change | None
    need: Need


class Step(NamedTuple):
    """The next values of a trial; None if it should be rolled back."""

    parameters: Parameters | None
    reason: str


class Strategy:
    """The base of all strategies. By itself it tries fixed values, and compares them with the time before."""

    directions: ClassVar[tuple[str, ...]] = ()  # under which the journal stores its trials
    is_optional: ClassVar[bool] = False  # its trials give way if a limit needs another one
    is_by_model: ClassVar[bool] = True  # a model, if there is one, has chosen its approved values, and must still fit
    has_long_baseline: ClassVar[bool] = False  # as long as the window after it, to tell a slight gain from noise
    rests_on_baseline: ClassVar[bool] = True  # it has no other estimate of the KPIs without its trial
    takes_steps: ClassVar[bool] = False  # further ones after the first
    is_early: ClassVar[bool] = False  # it acts while a fault still grows, and needs no earlier ticks
    measures_delay: ClassVar[bool] = False  # so it knows best when a step has acted, and when its trial can be judged
    is_final: ClassVar[bool] = False  # it restores the owner's values, which are neither measured nor rolled back

    def follows(self, direction: str, proposal: str | None) -> bool:
        """Whether a trial is one of its own."""
        del proposal
        return direction in self.directions

    def propose(self, situation: Situation) -> Plan | None:
        """The first step of a trial; None leaves the situation to the next strategy."""
        del situation
        return None

    def suggest(self, outlook: Outlook) -> Change | None:
        """The first step of a trial that a person could approve; None leaves that to the next strategy."""
        del outlook
        return None

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """The next step of its trial, or None to stay."""
        del trial, situation
        return None

    @property
    def is_finished(self) -> bool:
        """Whether its trial has reached the last setting, and can be judged."""
        return True

    @property
    def corrects_itself(self) -> bool:
        """Whether it would take a harmful step back by itself, so that its trial need not be stopped early."""
        return False

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """Whether it knows that the system would now do worse with the values from before the trial."""
        del trial
        return False

    def may_breach(self, kpi: str) -> bool:
        """Whether it may break a limit that held without its trial, because its model knows no lesser breach."""
        del kpi
        return False

    def figures_without(self, trial: OpenTrial, measured: Figures) -> dict[str, float] | None:
        """The figures that the system would have now without the trial; None if it cannot estimate them."""
        del trial, measured
        return None

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """What its trial is to achieve, and what it knows about that besides the measurement."""
        del trial, state
        return Claim()

    def findings(self, trial: OpenTrial) -> Mapping[str, object]:
        """The fields of the healing record that it has found out so far."""
        del trial
        return {}

    def note_refusal(self, setting: Parameters) -> None:
        """Note a setting of any trial that cannot be set."""
        del setting

    def note(self, event: Event, state: DurableState) -> None:
        """Note an event of any trial; `state` has it already."""
        del event, state
