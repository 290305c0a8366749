"""Heals several programs at once: each group of parameters has trials of its own, and sees only its own KPIs.

A KPI that no parameter affects belongs to no group. It starts no search, and no trial may break it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from metrics.kpi import KpiStatus
from metrics.parameters import Parameters
from state.action import RESTART, Refusal
from state.governor_inputs import Assessed, Draft, Replied, Unmeasured
from state.healing import Activity, Change, HealingPolicy, Trials
from state.healing.governance import TrialGovernance
from state.healing.system import HealedSystem
from state.journal.records import DurableState, GroupState
from state.machine.event import Phase
from state.nodes.guards.guards import Guard


class GroupedTrials(Trials):
    """The trials of all groups. Within `Draft.in_group`, a call reaches only that group.

    Args:
        policy: has the groups, unless they are only in the `state`.
        state: may have trials of groups that an earlier configuration had. These are rolled back.
        dry_run: as for `TrialGovernance`.
    """

    def __init__(self, policy: HealingPolicy, state: DurableState, *, dry_run: bool = False) -> None:
        names = [group.name for group in policy.groups] or [""]
        self._state = state
        self._policies = {name: policy.of_group(name) for name in names}
        self._former = {"", *state.groups}.difference(names)
        self._policies |= dict.fromkeys(sorted(self._former), replace(policy, groups=(), enabled=False))
        self._groups = {
            name: TrialGovernance(HealedSystem(own), dry_run=dry_run) for name, own in self._policies.items()
        }
        affected = {kpi for group in policy.groups for kpi in group.kpis}
        self._unaffected = policy.limits.targets.keys() - affected if policy.groups else set()
        self._ticks: dict[str, Assessed] = {}  # the latest one, as each group sees it

    def count(self, tick: Assessed, *, doubted: bool = False) -> None:
        """Add the tick's KPIs."""
        self._ticks = {name: self._tick_of(name, tick) for name in self._groups if self._is_active(name)}
        for name, own_tick in self._ticks.items():
            self._groups[name].count(own_tick, doubted=doubted)

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Do nothing, since programs have no actions but trials."""

    def replied(self, draft: Draft, replied: Replied) -> None:
        """Pass the reply to the group that has sent the change."""
        name = next((name for name in self._groups if replied.key in self._keys(name)), "")
        with draft.in_group(name):
            self._groups[name].replied(draft, replied)

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trials. SAFE_MODE ends them, also if another group has caused it."""
        del tick
        for name, trials in self._each(draft):
            if draft.state.phase is Phase.SAFE_MODE:
                trials.interrupt(draft, "IACE is in SAFE_MODE")
            if name in self._ticks:
                trials.advance(draft, self._ticks[name])

    def is_silent(self, received_s: float) -> bool:
        """Whether no tick has come for too long."""
        return any(trials.is_silent(received_s) for name, trials in self._groups.items() if self._keys(name))

    def advance_unmeasured(self, draft: Draft, unmeasured: Unmeasured) -> None:
        """Take the open trials back, although no tick comes."""
        parts = {name: self._parameters_of(name, unmeasured.parameters) for name in self._groups}
        for name, trials in self._each(draft):
            trials.advance_unmeasured(draft, replace(unmeasured, parameters=parts[name]))

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin a trial in each group that needs one."""
        del tick
        if any(map(self._keys, self._former)):  # its parameters may now belong to any group
            return
        for name, trials in self._each(draft):
            if draft.state.trial is None and name not in self._former:
                trials.start(draft, self._ticks[name], forbidden_by)

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal in the selected group."""
        del tick
        own_tick = self._ticks[draft.group]
        others = (trial for trial in self._state.unverified_trials if trial is not draft.state.trial)
        names = self._policies[draft.group].known_names
        if all(names.isdisjoint(trial.previous) for trial in others):
            own_change = replace(change, parameters=change.parameters.only(names))
            self._groups[draft.group].carry_out(draft, own_tick, forbidden_by, own_change, proposal)

    def roll_back(self, draft: Draft, reason: str) -> None:
        """Return to the last good values."""
        for _, trials in self._each(draft):
            trials.roll_back(draft, reason)

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the open trials early."""
        for _, trials in self._each(draft):
            trials.interrupt(draft, reason)

    def wind_up(self) -> None:
        """Let the open trials try no further values."""
        for trials in self._groups.values():
            trials.wind_up()

    def reconcile(self, draft: Draft, now_received_s: float, cause: str = RESTART) -> None:
        """After a restart, or another `cause`, roll the open trials back."""
        for _, trials in self._each(draft):
            trials.reconcile(draft, now_received_s, cause)

    def activities(self) -> Mapping[str, Activity]:
        """What the search of each group is doing."""
        return {name: trials.activities()[""] for name, trials in self._groups.items() if name not in self._former}

    def _each(self, draft: Draft) -> Iterator[tuple[str, TrialGovernance]]:
        """Select one group after the other, unless the caller has selected one."""
        for name in [draft.group] if draft.group else list(filter(self._is_active, self._groups)):
            with draft.in_group(name):
                yield name, self._groups[name]

    def _record(self, name: str) -> DurableState | GroupState:
        """The trials of a group, while none is selected."""
        return self._state.groups.get(name, GroupState()) if name else self._state

    def _keys(self, name: str) -> list[str]:
        """The keys of the changes that a group's unverified trial has sent last."""
        record = self._record(name)
        trial = record.trial or record.failed_rollback
        return [] if trial is None else [trial.key, trial.rollback_key or ""]

    def _is_active(self, name: str) -> bool:
        return name not in self._former or bool(self._keys(name))

    def _parameters_of(self, name: str, parameters: Parameters | None) -> Parameters | None:
        """A group's parameters, and those of its trial, which an earlier configuration may have had; None for none."""
        record = self._record(name)
        trial = record.trial or record.failed_rollback
        names = self._policies[name].known_names.union(() if trial is None else trial.previous)
        return (parameters and parameters.only(names)) or None

    def _tick_of(self, name: str, tick: Assessed) -> Assessed:
        """The tick as a group sees it. Between its trials, it lacks the broken limits of no group."""
        kpis = tick.assessment.kpis
        if self._record(name).trial is None:
            hidden = {kpi for kpi in self._unaffected if kpi in kpis and kpis[kpi].status is not KpiStatus.HEALTHY}
            kpis = {kpi: verdict for kpi, verdict in kpis.items() if kpi not in hidden}
        assessment = replace(tick.assessment, kpis=kpis)
        return replace(tick, assessment=assessment, parameters=self._parameters_of(name, tick.parameters))
