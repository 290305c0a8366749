"""Chooses the times at which the daemon reads a past log. It gets every line, whatever these times are.

A live daemon reads each second, which would take a quarter of an hour for each day of a log. So it does that only from
shortly before a fault until its action. Elsewhere the readings get longer, as they do on a very busy machine.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Set as AbstractSet
from typing import NamedTuple

from controller.backtest.logs.membership import Presence
from controller.backtest.logs.verdicts import Verdict
from controller.replay.shadow_governor import is_settled
from metrics.excuses import Excuse
from metrics.fleet.detector.warm_ups import AGE_STEP_S
from metrics.fleet.requests.faults import FaultKind
from metrics.fleet.windows import USUAL_WINDOWS_S
from state.journal.records import DurableState
from state.nodes.evidence.workload import HISTORY_TICKS, MEMORY_MAX_S

WINDOW_S = USUAL_WINDOWS_S[0]
NOISE_S = 60.0  # in which the detector learns how much durations vary from second to second
READINGS_MAX = 600  # for one server without an action; after each such number they become twice as long
UNSETTLED_PART = 1 / 4  # of the time since the latest change: the longest reading while a bad server serves
CALM_TIMES = 3.0  # the same while none does
APPROACH_PART = 1 / 2  # of the time until the next fault: the longest reading before it


class _Period(NamedTuple):
    """The time around a verdict; from `from_s` until `close_until_s` it needs readings of `step_s`."""

    server: str
    verdict: Verdict
    from_s: float
    close_until_s: float
    until_s: float
    step_s: float


class Schedule:
    """The readings of one service, from `start_s` on.

    Attributes:
        may_queue: set this while requests may wait for each other, since the governor then needs a longer history.
    """

    def __init__(self, start_s: float) -> None:
        self.may_queue = False
        self._changed_s = start_s
        self._periods: list[_Period] = []  # that have not ended
        self._membership_s: list[float] = []  # when servers join or leave
        self._acted_s: dict[str, float] = {}
        self._readings: Counter[str] = Counter()  # for each server, since the latest action on it
        self._seen_bad: set[str] = set()  # since then

    def expect(self, verdicts: Iterable[Verdict], servers: Mapping[str, Presence]) -> None:
        """Plan for these faults and servers."""
        names = {server.number: name for name, server in servers.items()}
        self._periods = [_period(names[verdict.fault.server], verdict) for verdict in verdicts]
        self._membership_s = [*{at_s for server in servers.values() for at_s in server.changes_s()}]

    def faulty(self, now_s: float) -> set[str]:
        """Return the servers that were found to be worse than their peers at this time."""
        return {period.server for period in self._periods if period.verdict.from_s <= now_s <= period.until_s}

    def note_action(self, server: str, now_s: float) -> None:
        """Note that a server now gets another share of its requests."""
        self._acted_s[server] = now_s
        self._changed_s = now_s
        self._readings[server] = 0
        self._seen_bad.discard(server)

    def next_s(self, now_s: float, state: DurableState, bad: AbstractSet[str], line_s: float) -> float:
        """Return the time of the next reading; infinite if nothing more can happen.

        `bad` are the servers in service that look bad to the daemon, and have no excuse. The log has its next
        line at `line_s`.
        """
        ended = {period.server for period in self._periods if period.until_s <= now_s}
        self._periods = [period for period in self._periods if period.until_s > now_s]
        if bad - self._seen_bad or ended & state.reduced():
            self._changed_s = now_s
            self._seen_bad |= bad
        if is_settled(state) and not (self._periods or bad):
            return math.inf
        unchanged_s = now_s - self._changed_s
        idle_s = 0.0 if bad else line_s - now_s  # only a line can prove a fault
        calm_s = max(CALM_TIMES * unchanged_s, WINDOW_S, idle_s if math.isfinite(idle_s) else 0.0)
        steps_s = [
            self._unsettled_s(now_s) if bad else calm_s,
            *(at_s - now_s for at_s in self._membership_s if at_s > now_s),
            *(max(step_s, idle_s) for step_s in self._steps_for_faults(now_s, state)),
            *_steps_for_governor(now_s, state, idle_s),
        ]
        return now_s + max(math.floor(min(steps_s)), 1)

    def _unsettled_s(self, now_s: float) -> float:
        """Return the longest reading while a bad server serves; most actions follow a change within two windows."""
        return UNSETTLED_PART * (now_s - self._changed_s - 2.0 * WINDOW_S)

    def _steps_for_faults(self, now_s: float, state: DurableState) -> Iterator[float]:
        out = state.out_of_service()
        followed = set()
        for server, verdict, usual_from_s, close_until_s, until_s, step_s in self._periods:
            from_s = usual_from_s
            if self.may_queue and not verdict.fault.excuse:
                from_s = min(from_s, math.floor(verdict.from_s) - HISTORY_TICKS - WINDOW_S)
            stretch = 2.0 ** (self._readings[server] // READINGS_MAX)
            if now_s < from_s:
                yield min(from_s - now_s, max(APPROACH_PART * (from_s - now_s), AGE_STEP_S))
                continue
            yield until_s - now_s
            if server in out:
                continue
            if now_s < close_until_s and self._acted_s.get(server, -math.inf) < verdict.fault.since_s:
                followed.add(server)
                yield stretch * step_s
            elif verdict.fault.excuse is None:
                yield self._unsettled_s(now_s)
            elif verdict.fault.excuse in (Excuse.WARMING_UP, Excuse.COLD_CACHE):
                yield AGE_STEP_S / 2.0
        self._readings.update(followed)


def _period(server: str, verdict: Verdict) -> _Period:
    fault = verdict.fault
    is_new = verdict.from_s - fault.proven_s <= NOISE_S  # else it shows again, or its excuse has changed
    began_s = math.floor(max(fault.since_s, verdict.from_s - (MEMORY_MAX_S if is_new else AGE_STEP_S)))
    until_s = math.ceil(verdict.until_s) + WINDOW_S
    if fault.excuse:
        return _Period(server, verdict, began_s + 1.0 - WINDOW_S, verdict.from_s + AGE_STEP_S, until_s, WINDOW_S)
    lead_s = NOISE_S if is_new and (fault.kind.is_slowness or fault.kind is FaultKind.SILENT) else WINDOW_S
    from_s = began_s - lead_s
    return _Period(server, verdict, from_s, verdict.from_s + MEMORY_MAX_S + NOISE_S, until_s, 1.0)


def _steps_for_governor(now_s: float, state: DurableState, idle_s: float) -> Iterator[float]:
    """Yield the time until the governor's next steps. A probation needs answers, and none comes for `idle_s`."""
    if state.intents or state.precautions:
        yield 1.0
    for node, record in state.nodes.items():
        if state.is_isolated(node) and (back_s := record.isolated_s + record.backoff_s) > now_s:
            yield math.ceil(back_s - now_s)
        elif state.is_on_probation(node):
            yield max(USUAL_WINDOWS_S[1], UNSETTLED_PART * (now_s - record.since_s), idle_s)
