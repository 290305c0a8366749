"""Decides when a problem begins, changes and ends. All times are Unix times.

A problem outlasts short recoveries, missing measurements and restarts of IACE. `_has_lasted` is the only rule for a
beginning, and `end_wait_s` the only one for an end. Of the critical problems of one incident, the first has the page,
and stays open for the others. A page ends with the last critical condition, even if its problem goes on as a warning.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from metrics.time_text import HOUR_S
from state.journal.incidents import RELAPSE_S
from state.machine.event import EventKind
from state.problems.harm import Harm
from state.problems.problem import (
    GAP_S,
    RETURN_S,
    Condition,
    Problem,
    ProblemKind,
    ProblemStage,
    SubjectKind,
    Urgency,
    Wait,
    Waits,
    is_covered,
)

RELAPSES_MAX = 3  # each one delays an end by `RELAPSE_S`
_FIXED_WAITS_S = {
    Wait.NONE: 0.0,
    Wait.BRIEF: 6.0,
    Wait.RESTART: 120.0,
    Wait.HOUR: HOUR_S,
    Wait.HARM: math.inf,
    Wait.NEVER: math.inf,
}
_PAGING_FIRST = (SubjectKind.SERVICE, SubjectKind.CAUSE, SubjectKind.SERVER)  # if several are due at the same tick


class ProblemChange(NamedTuple):
    """A problem that has opened, has got another alert, or has ended."""

    kind: EventKind
    problem: Problem


class _Sign(Enum):
    """What a tick shows of a problem."""

    LASTED = auto()  # its condition has passed its wait
    PRESENT = auto()  # it has a condition, or may still have one
    ABSENT = auto()
    STAYED_AWAY = auto()


# With any other sign, a problem keeps its stage.
_NEXT_STAGE = {
    (ProblemStage.PENDING, _Sign.LASTED): ProblemStage.OPEN,
    (ProblemStage.PENDING, _Sign.STAYED_AWAY): ProblemStage.ENDED,
    (ProblemStage.OPEN, _Sign.ABSENT): ProblemStage.RECOVERING,
    (ProblemStage.OPEN, _Sign.STAYED_AWAY): ProblemStage.ENDED,
    (ProblemStage.RECOVERING, _Sign.LASTED): ProblemStage.OPEN,
    (ProblemStage.RECOVERING, _Sign.PRESENT): ProblemStage.OPEN,
    (ProblemStage.RECOVERING, _Sign.STAYED_AWAY): ProblemStage.ENDED,
}


def end_wait_s(problem: Problem, waits: Waits) -> float:
    """Return for how long a problem must have gone before it ends. One that has come back before waits longer."""
    if problem.stage is ProblemStage.PENDING:
        return GAP_S
    after_relapses_s = min(problem.relapses, RELAPSES_MAX) * RELAPSE_S
    after_pause_s = max(2.0 * problem.longest_pause_s, RELAPSE_S) if problem.longest_pause_s else 0.0
    return max(waits.end_wait_s, min(max(after_relapses_s, after_pause_s), waits.end_wait_max_s))


class Problems:
    """All problems that have not ended.

    Args:
        kinds: the row of each alert.

    Attributes:
        by_key: the problems. It is replaced, and never changed, so any thread may read it.
        ends: when each problem or page has gone whose return would need messages again, by its key; replaced likewise.
        harms: what the users of services have accumulated, by the service; replaced likewise.
        waits: the present settings.
    """

    def __init__(self, kinds: Mapping[str, ProblemKind]) -> None:
        self._kinds = kinds
        self.by_key: Mapping[str, Problem] = {}
        self.ends: Mapping[str, float] = {}
        self.harms: Mapping[str, Harm] = {}
        self.waits = Waits()

    def resume(self, problems: Iterable[Problem], ends: Mapping[str, float], harms: Mapping[str, Harm]) -> None:
        """Continue the problems of an earlier process."""
        self.by_key = {
            problem.condition.key: problem for problem in problems if problem.stage is not ProblemStage.ENDED
        }
        self.ends = ends
        self.harms = harms

    def pages(self) -> dict[str, str]:
        """Return the key of the problem that has the open page of an incident, by that incident."""
        critical = [problem for problem in self.by_key.values() if problem.is_critical(self._kinds)]
        return {
            incident: problem.condition.key
            for problem in critical
            if not problem.joins
            for incident in problem.incidents
        }

    def advance(
        self, conditions: Sequence[Condition], unknown: Callable[[], Collection[str]], now_s: float, *, is_judging: bool
    ) -> list[ProblemChange]:
        """Take in a tick, and return what operators should learn of it.

        Args:
            conditions: all that are true; of those with one subject, the most urgent one comes last.
            unknown: returns the keys of the subjects that may be bad without having a condition.
            now_s: the time.
            is_judging: whether the servers' measurements are current. Otherwise their conditions are only shown.
        """
        if self.ends:
            self.ends = {key: gone_s for key, gone_s in self.ends.items() if now_s - gone_s < RETURN_S}
        if not conditions and not self.by_key:
            return []
        conditions_by_key = defaultdict[str, list[Condition]](list)
        reportable: dict[str, Condition] = {}
        for condition in conditions:
            conditions_by_key[condition.key].append(condition)
            is_current = is_judging or not condition.kind.is_measured
            if is_current and self._wait(condition) is not Wait.NEVER:
                reportable[condition.key] = condition
        wholes = self._wholes(reportable)
        unknown_keys = unknown() if any(problem.opened_as for problem in self.by_key.values()) else ()
        held = self._held_pages(reportable)
        problems: dict[str, Problem] = {}
        for key in dict.fromkeys((*self.by_key, *conditions_by_key)):
            problem = self.by_key.get(key) or _new_problem(conditions_by_key[key], now_s)
            problem = replace(problem, conditions=tuple(conditions_by_key.get(key, ())), is_present=key in reportable)
            if problem.is_present:
                problems[key] = self._continued(problem, reportable[key], wholes.get(key), now_s)
            elif key in held:
                problems[key] = replace(problem, gone_s=None, ends_s=None)
            else:
                problems[key] = self._without_condition(problem, unknown_keys, now_s, is_judging=is_judging)
        return self._change_stages(problems, held, now_s)

    def _wait(self, condition: Condition) -> Wait:
        return condition.wait or self._kinds[condition.alert].wait

    def _held_pages(self, reportable: Mapping[str, Condition]) -> set[str]:
        """The keys of the problems whose page stays open, because another condition of its incident is critical."""
        pages = self.pages()
        held = set[str]()
        for condition in reportable.values():
            # The page for an outage ends with that outage, although its storm takes minutes to cool down.
            is_storm = condition.kind is SubjectKind.CONTROLLER and bool(condition.servers)
            if condition.is_critical(self._kinds) and not is_storm:
                held.update(pages[incident] for incident in condition.incidents if incident in pages)
        return held

    def _wholes(self, reportable: Mapping[str, Condition]) -> dict[str, str]:
        """The key of the problem that explains a server's condition, by the key of that server."""
        opened = [problem.condition for problem in self.by_key.values() if problem.opened_as]
        # Between two storms IACE drains servers again, and that is news.
        opened = [condition for condition in opened if not condition.comes_and_goes]
        covering: dict[str, str] = {}
        for cause in (*opened, *reportable.values()):
            covering |= dict.fromkeys(cause.servers, cause.key)
        wholes = {}
        for key, condition in reportable.items():
            if condition.kind is not SubjectKind.SERVER or self._kinds[condition.alert].needs_decision:
                continue
            service = SubjectKind.SERVICE.key(condition.service)
            # What IACE has done to a server is news even while its service fails.
            is_news = self._wait(condition) is Wait.BRIEF
            is_open = key in self.by_key and self.by_key[key].opened_as
            if condition.subject in covering:
                wholes[key] = covering[condition.subject]
            elif service in reportable and not (is_news or is_open):
                wholes[key] = service
        return wholes

    def _continued(self, problem: Problem, condition: Condition, part_of: str | None, now_s: float) -> Problem:
        """The problem with its present condition, whose wait starts again if that is another one."""
        earlier = problem.condition
        pause_s = 0.0 if problem.gone_s is None else now_s - problem.gone_s
        is_pending = problem.stage is ProblemStage.PENDING
        # A pending problem whose symptoms alternate must be reported nevertheless.
        has_changed = pause_s > GAP_S if is_pending else condition.alert != earlier.alert
        has_changed |= self._wait(condition) is not self._wait(earlier)
        # Servers recover a little later than the problem that explained them, so their wait starts when that has gone.
        is_on_its_own_now = problem.part_of is not None and part_of is None
        has_changed |= is_on_its_own_now and not problem.has_lasted
        # Harm that is great only at moments must not keep putting off its warning.
        is_hovering = {self._wait(condition), self._wait(earlier)} == {Wait.USUAL, Wait.HARM} and pause_s <= GAP_S
        # Failures that join a long slowness may be a brief burst, so they get a wait of their own.
        has_worsened = earlier.is_only_slow and not condition.is_only_slow and self._wait(condition) is Wait.USUAL
        has_paused = pause_s >= self.waits.end_wait_s
        is_return = has_paused and not is_pending and _may_return(problem)
        # A zone or a host may have been bad for hours when a release makes the requests of its service fail.
        has_spread = condition.is_about_requests(self._kinds) and not earlier.is_about_requests(self._kinds)
        return replace(
            problem,
            condition=condition,
            # The clock may be set back.
            changed_s=now_s if has_changed and not is_hovering else min(problem.changed_s, now_s),
            has_lasted=problem.has_lasted and not has_changed,
            worsened_s=now_s if has_worsened else min(problem.worsened_s, now_s),
            gone_s=None,
            ends_s=None,
            relapses=max(problem.relapses, condition.relapses),
            longest_pause_s=max(problem.longest_pause_s, pause_s if is_return else 0.0, condition.pause_s),
            part_of=part_of,
            onset_s=now_s if has_paused or has_spread else problem.onset_s,
        )

    def _without_condition(
        self, problem: Problem, unknown: Collection[str], now_s: float, *, is_judging: bool
    ) -> Problem:
        """The problem at a tick that has nothing to report of it. Missing data is no recovery."""
        condition = problem.condition
        keys = [condition.key]
        if condition.kind.is_measured:
            keys += map(SubjectKind.SERVER.key, condition.servers)
        is_about_readings = bool(condition.alert) and self._kinds[condition.alert].is_about_readings
        if (condition.kind.is_measured or is_about_readings) and not is_judging:
            may_last = problem.gone_s is None  # a restart of IACE is no reason to doubt an end that was measured
        else:
            # An end that was measured for long enough keeps its date, although its message may wait for a relapse.
            is_recent = problem.gone_s is None or now_s - problem.gone_s < self.waits.end_wait_s
            may_last = is_recent and any(key in unknown for key in keys)
        if may_last and problem.opened_as:
            return replace(problem, gone_s=None, ends_s=None)
        gone_s = now_s if problem.gone_s is None else min(problem.gone_s, now_s)
        return replace(problem, gone_s=gone_s, ends_s=gone_s + end_wait_s(problem, self.waits))

    def _has_lasted(self, problem: Problem, now_s: float) -> bool:
        """Whether its condition has applied for long enough to tell operators."""
        wait_s = _FIXED_WAITS_S.get(self._wait(problem.condition), self.waits.wait_s)
        if now_s - problem.changed_s >= max(wait_s, self.waits.slow_wait_s):
            return True
        since_s = max(problem.changed_s, problem.worsened_s)
        return not problem.condition.is_only_slow and now_s - since_s >= wait_s

    def _change_stages(self, problems: dict[str, Problem], held: Collection[str], now_s: float) -> list[ProblemChange]:
        """Move each problem to its next stage. One that has lasted takes the others of its group with it."""
        waiting = {
            key: problem.condition.group(self._kinds)
            for key, problem in problems.items()
            if problem.is_present and not problem.has_lasted and problem.part_of is None
        }
        lasted = {key for key in waiting if self._has_lasted(problems[key], now_s)}
        # A service that has its page already is no reason to page early for another one.
        paged = {key for key in self.pages() if key in lasted and problems[key].condition.is_critical(self._kinds)}
        due_groups = {waiting[key] for key in lasted - paged}
        for key, group in waiting.items():
            if key in lasted or group in due_groups:
                problems[key] = replace(problems[key], has_lasted=True)
        self._join_pages(problems)
        changes = []
        for key, earlier in list(problems.items()):
            stage = _NEXT_STAGE.get((earlier.stage, _sign(earlier, now_s)), earlier.stage)
            problem = replace(earlier, stage=stage)
            if stage is ProblemStage.ENDED:
                del problems[key]
                changes += self._end(problem)
                continue
            if problem.has_paged:
                problem = self._without_calm_page(problem, now_s, is_held=key in held)
            problem = self._with_alerts(problem, now_s, is_held=key in held)
            if problem.alerts and not problem.opened_as:
                problem = self._opened(problem, now_s)
                changes.append(ProblemChange(EventKind.PROBLEM_OPENED, problem))
            elif not set(problem.alerts) <= set(earlier.alerts):
                changes.append(ProblemChange(EventKind.PROBLEM_CHANGED, problem))
            problems[key] = problem
        self.by_key = problems
        return changes

    def _join_pages(self, problems: dict[str, Problem]) -> None:
        """Let each critical problem join the page of its incidents, if these have one. Otherwise it gets that page."""
        critical = [
            problem
            for problem in problems.values()
            if problem.is_present and problem.has_lasted and problem.condition.is_critical(self._kinds)
        ]
        pages = self.pages() if critical else {}
        new_groups = set()  # servers that are reported together share their page
        for problem in sorted(critical, key=_paging_rank):
            key = problem.condition.key
            if problem.is_critical(self._kinds) and not problem.joins:
                continue
            group = problem.condition.group(self._kinds)
            page_keys = [pages.get(incident) for incident in problem.incidents]
            if (
                page_keys
                and all(page_keys)
                and not (problem.condition.kind is SubjectKind.SERVER and group in new_groups)
            ):
                problems[key] = replace(problem, joins=page_keys[0])
            else:
                problems[key] = replace(problem, joins=None)
                pages = dict.fromkeys(problem.incidents, key) | pages
                new_groups.add(group)

    def _without_calm_page(self, problem: Problem, now_s: float, *, is_held: bool) -> Problem:
        """Drop the critical alerts once nothing has been critical for a while, whatever warnings take turns."""
        condition = problem.condition
        is_imminent = self._wait(condition) is Wait.HARM
        if is_held or (problem.is_present and condition.is_critical(self._kinds) and not is_imminent):
            return replace(problem, calm_s=None)
        if not problem.is_present and problem.gone_s is None:  # missing data is no recovery
            return problem
        calm_s = now_s if problem.calm_s is None else min(problem.calm_s, now_s)
        # A problem that has gone usually ends at that moment too, so that both have one message.
        since_s = calm_s if problem.gone_s is None else problem.gone_s
        if now_s < since_s + self._alert_wait_s(problem):
            return replace(problem, calm_s=calm_s)
        self._note_page_end(problem, calm_s)
        warnings = tuple(alert for alert in problem.alerts if self._kinds[alert].urgency is not Urgency.ACT_NOW)
        return replace(problem, calm_s=calm_s, alerts=warnings, joins=None)

    def _note_page_end(self, problem: Problem, calm_s: float) -> None:
        """Remember when the harm of its incidents has ended, since another problem may have their next page."""
        if problem.is_critical(self._kinds) and not problem.joins:
            self.ends = {**self.ends, **dict.fromkeys(_page_keys(problem), calm_s)}

    def _alert_wait_s(self, problem: Problem) -> float:
        """For how long an alert outlasts its condition. Harm that has come back before will probably do so again."""
        return end_wait_s(problem, self.waits) if problem.longest_pause_s else self.waits.end_wait_s

    def _with_alerts(self, problem: Problem, now_s: float, *, is_held: bool) -> Problem:
        """Drop the alerts that have been too urgent for a while, and add the present one unless others cover it."""
        if not (problem.is_present and problem.has_lasted):
            return problem
        alert = problem.condition.alert
        urgency = self._kinds[alert].urgency
        alerts = problem.alerts
        if now_s - problem.changed_s >= self._alert_wait_s(problem) and not is_held:
            alerts = tuple(name for name in alerts if self._kinds[name].urgency <= urgency)
        if not is_covered(alert, alerts, self._kinds):
            alerts = (*alerts, alert)
        if urgency is Urgency.ACT_NOW and not (problem.is_critical(self._kinds) or problem.longest_pause_s):
            ended_s = min(self.ends.get(key, math.inf) for key in _page_keys(problem))
            problem = replace(problem, longest_pause_s=max(problem.changed_s - ended_s, 0.0))
        problem = replace(problem, alerts=alerts, needed_operator=problem.needed_operator or urgency > 0)
        if problem.is_critical(self._kinds):
            return replace(problem, has_paged=True)
        return replace(problem, joins=None)

    def _opened(self, problem: Problem, now_s: float) -> Problem:
        """The problem once operators are told. If its last one has ended lately, its end will wait longer."""
        pause_s = problem.since_s - self.ends.get(problem.condition.key, math.inf)
        longest_pause_s = max(pause_s if pause_s > 0 else problem.longest_pause_s, problem.condition.pause_s)
        return replace(problem, opened_s=now_s, opened_as=problem.condition.alert, longest_pause_s=longest_pause_s)

    def _end(self, problem: Problem) -> list[ProblemChange]:
        if not problem.opened_as:
            return []
        if problem.gone_s is not None and _may_return(problem):
            self.ends = {**self.ends, problem.condition.key: problem.gone_s}
            self._note_page_end(problem, problem.gone_s)
        return [ProblemChange(EventKind.PROBLEM_ENDED, problem)]


def _new_problem(conditions: Sequence[Condition], now_s: float) -> Problem:
    since_s = min(now_s, *(condition.since_s or now_s for condition in conditions))
    return Problem(conditions[-1], since_s, now_s)


def _page_keys(problem: Problem) -> list[str]:
    return [f"page for {incident}" for incident in problem.incidents or (problem.condition.key,)]


def _paging_rank(problem: Problem) -> int:
    kind = problem.condition.kind
    return _PAGING_FIRST.index(kind) if kind in _PAGING_FIRST else len(_PAGING_FIRST)


def _sign(problem: Problem, now_s: float) -> _Sign:
    if problem.ends_s is None:
        return _Sign.LASTED if problem.is_present and problem.has_lasted else _Sign.PRESENT
    is_only_shown = problem.stage is ProblemStage.PENDING and bool(problem.conditions)
    return _Sign.STAYED_AWAY if now_s >= problem.ends_s and not is_only_shown else _Sign.ABSENT


def _may_return(problem: Problem) -> bool:
    """Whether a return would need messages again. Routine drains that repeat are joined by their pattern instead."""
    condition = problem.condition
    if condition.kind is SubjectKind.SERVICE or condition.comes_and_goes:
        return True
    return condition.kind.is_measured and problem.needed_operator
