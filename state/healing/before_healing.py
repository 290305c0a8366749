"""Judges all trials together against the system as it was before IACE changed its parameters.

If the system stays clearly worse than that, the owner's values are restored. Nothing is tried until the system has
had the time to respond. If it is better then, IACE's values were the cause, and they are avoided.

The search is exempt, since it has its own proof and budget. What must outlive a restart is in `HealingRecord`.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import dropwhile, islice
from statistics import fmean
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.action import Refusal
from state.governor_inputs import Draft
from state.healing import HealingPolicy
from state.healing.delay import Delay, response_ticks_max
from state.journal.records import DurableState, HealingRecord
from state.machine import event_fields as ev

HISTORY_TICKS = 600
WORSE_FACTOR = 1.3  # a violation is clearly larger than another one by this factor,
WORSE_EFFECTS = 3.0  # and by so many times `min_effect` more
WORSE_SHARE = 0.75  # of the ticks of a window, in which it must be so large
STILL_WORSE_TICKS = 5  # the latest of them, which must all be
PATIENT_WINDOWS = 3  # of `measure_ticks`, for values that may still be corrected
REVIEW_WINDOWS = 2  # for which the owner's values are watched, after the delay
GROWTH_WINDOWS = 3.0  # for which a fault may go on growing as it did just before the first trial
LOST_GAIN_SHARE = 0.75  # of the violation before healing; back above it, values that once helped have stopped helping
MODEL_ERROR_MAX = 2.0  # the factor by which the model may underrate the violation with the owner's values
HARMFUL_S = 86_400.0  # for which harmful values are avoided, unless the problem ends
WAS_CAUSE = "IACE's values were probably the cause, so it avoids them while the problem lasts"
WAS_NOT_CAUSE = "nothing shows that IACE's values were the cause"


class Tuning(NamedTuple):
    """The parameters of a tick, and what they would be without IACE."""

    present: Parameters
    usual: Parameters
    predicted: float | None = None  # the violation with the usual values, by the model that has steered away from them

    @property
    def is_tuned(self) -> bool:
        """Whether some of the values are IACE's."""
        return self.present != self.usual


class BeforeHealing:
    """Follows the violation of one system, and keeps its `HealingRecord`; volatile."""

    def __init__(self, policy: HealingPolicy, delay: Delay) -> None:
        self._policy = policy
        self._delay = delay
        self._violations: deque[float] = deque(maxlen=HISTORY_TICKS)
        self._tuned: deque[Parameters | None] = deque(maxlen=HISTORY_TICKS)  # None while all values are the owner's
        self._tuning = Tuning(Parameters.of({}), Parameters.of({}))
        self._unchanged_ticks = 0  # with known KPIs, since the parameters last changed
        self._ticks_since_trial = math.inf  # with known KPIs, since a trial last changed them
        self._changed_s: float | None = None
        self._healthy_ticks = 0
        self._is_problem_over = False  # since the latest trial began; its harmful values no longer count
        self._lowest = math.inf  # the least violation that the latest trial has held for a window

    def count(self, state: DurableState, tuning: Tuning | None, kpis: Mapping[str, float]) -> None:
        """Add one tick, with no tuning if the parameters are unknown, and with no KPIs if one of them is."""
        if state.healing is not None and state.healing.changed_s != self._changed_s:
            self._changed_s = state.healing.changed_s
            self._ticks_since_trial = 0
        if tuning is None or not kpis:
            return
        violation = float(self._policy.limits.violation(kpis))
        self._violations.append(violation)
        self._tuned.append(tuning.present if tuning.is_tuned else None)
        self._unchanged_ticks = self._unchanged_ticks + 1 if tuning.present == self._tuning.present else 1
        self._tuning = tuning
        self._ticks_since_trial += 1
        self._healthy_ticks = 0 if violation else self._healthy_ticks + 1
        self._is_problem_over |= self._healthy_ticks >= HISTORY_TICKS
        if state.trial is not None and state.healing is not None and self._is_at_rest(state.healing):
            self._lowest = min(self._lowest, fmean(self._latest(self._policy.measure_ticks)))

    def own_fall(self) -> float:
        """The most by which the violation has lately fallen by itself, with the present parameters."""
        means = self._window_means(self._undisturbed())
        return float(np.max(np.maximum.accumulate(means) - means))

    def harmful_values(self, state: DurableState, now_s: float) -> Parameters | None:
        """The values that have made the present problem worse."""
        record = state.healing
        if record is None or record.harmful is None or self._is_problem_over:
            return None
        return Parameters.of(record.harmful) if now_s - record.reviewed_s < HARMFUL_S else None

    def awaited_response(self, state: DurableState, now_s: float, subject: str) -> Refusal | None:
        """The refusal of a trial while the system may still respond to the latest one."""
        record, policy = state.healing, self._policy
        if record is None or record.changed_s is None:
            return None
        ticks = self._delay.ticks(record)
        if record.suspected is not None:
            ticks += policy.settle_ticks + REVIEW_WINDOWS * policy.measure_ticks
        # A restarted controller has counted no ticks, but knows the time. It must have measured a window, though.
        has_waited = now_s - record.changed_s >= self._policy.backoff_base_s + ticks
        if self._ticks_since_trial >= (min(ticks, policy.measure_ticks) if has_waited else ticks):
            return None
        guard = "late_response" if record.suspected is None else "healing_undone"
        return Refusal("heal", guard, subject, self._ticks_since_trial, ticks, now_s)

    def at_start(self, state: DurableState, now_s: float) -> dict[str, object]:
        """The fields of the record that change with the start of a trial."""
        record = state.healing
        fields: dict[str, object] = {}
        if record is not None and record.harmful is not None and self.harmful_values(state, now_s) is None:
            fields["harmful"] = None
        self._is_problem_over = False
        self._lowest = math.inf
        is_untouched = record is None or (self._has_faded(record) and not self._tuning.is_tuned)
        if is_untouched:
            fields["violation"] = fmean(self._undisturbed())
            fields["tolerated"] = self._clearly_above(self._highest_to_expect())
        return fields

    def is_worse(self, state: DurableState) -> bool:
        """Whether the system has values of IACE, and its latest ticks are worse than these may leave it."""
        if state.healing is None or not self._tuning.is_tuned:
            return False
        return fmean(self._latest(self._policy.baseline_ticks)) > self._tolerated(state.healing)

    def undo_if_worse(self, draft: Draft) -> None:
        """Record that healing must be undone, if the system has stayed clearly worse."""
        record = draft.state.healing
        if record is None or record.suspected is not None or not self.is_worse(draft.state):
            return
        ticks = self._policy.measure_ticks
        if self._tuning.predicted is not None or not (draft.state.trial is None or self._is_at_rest(record)):
            ticks *= PATIENT_WINDOWS
        tolerated = self._tolerated(record)
        latest = self._latest(ticks)
        worse_ticks = sum(violation > tolerated for violation in latest)
        tuned_ticks = sum(values is not None for values in self._acting(record, ticks))
        has_stayed_worse = min(worse_ticks, tuned_ticks) >= WORSE_SHARE * ticks
        if has_stayed_worse and min(latest[-STILL_WORSE_TICKS:]) > tolerated:
            values = self._tuning.present.as_dict()
            draft.record(ev.HealingUndone, values=values, violation=fmean(latest), before=record.violation)

    def review(self, draft: Draft) -> None:
        """Once the owner's values have had the time to act, record whether IACE's values were the cause."""
        record, ticks = draft.state.healing, self._policy.measure_ticks
        if record is None or record.suspected is None or self._tuning.is_tuned:
            return
        if self.awaited_response(draft.state, draft.now_s, "") is not None:
            return
        violation = fmean(self._latest(ticks))
        has_stayed_lower = float(self._window_means(self._latest(ticks)).max()) < record.suspected_violation
        was_cause = has_stayed_lower and record.suspected_violation > self._clearly_above(violation)
        self._is_problem_over &= not was_cause
        draft.record(
            ev.HealingReviewed,
            was_cause=was_cause,
            reason=WAS_CAUSE if was_cause else WAS_NOT_CAUSE,
            violation=violation,
            with_healing=record.suspected_violation,
        )

    def _tolerated(self, record: HealingRecord) -> float:
        """The violation that IACE's values may leave. A fault that has grown is no reason to give up steered ones."""
        predicted = MODEL_ERROR_MAX * (self._tuning.predicted or 0.0)
        return max(self._tolerated_after(record, self._lowest), self._clearly_above(predicted))

    def _tolerated_after(self, record: HealingRecord, reached: float) -> float:
        """The violation that values may leave once they have reached this one; the best setting may move again."""
        return min(record.tolerated, max(LOST_GAIN_SHARE * record.violation, self._clearly_above(reached)))

    def _acting(self, record: HealingRecord, ticks: int) -> list[Parameters | None]:
        """IACE's values that the KPIs of the latest ticks show; None for the owner's."""
        delay_ticks = record.delay_ticks or 0
        return list(islice(reversed(self._tuned), delay_ticks, delay_ticks + ticks))

    def _is_at_rest(self, record: HealingRecord) -> bool:
        """Whether the KPIs are known to have shown the same values of IACE for a whole window."""
        acting = set(self._acting(record, self._policy.measure_ticks))
        return record.delay_ticks is not None and len(acting) == 1 and None not in acting

    def _has_faded(self, record: HealingRecord) -> bool:
        """Whether the latest window no longer shows the latest trial."""
        ticks = min(self._delay.ticks(record) + self._policy.measure_ticks, response_ticks_max(self._policy))
        return self._ticks_since_trial >= ticks

    def _latest(self, ticks: int) -> list[float]:
        return list(islice(reversed(self._violations), ticks))[::-1]

    def _undisturbed(self) -> list[float]:
        """The violations with the present parameters, from the first one on."""
        fading_ticks = response_ticks_max(self._policy) if self._ticks_since_trial < math.inf else 0
        ticks = max(self._unchanged_ticks - fading_ticks, self._policy.measure_ticks)
        return _from_first(self._latest(ticks))

    def _highest_to_expect(self) -> float:
        """The violation that the system may reach by itself: its highest one, and more if that is still growing."""
        means = self._window_means(self._undisturbed())
        ticks = self._policy.baseline_ticks
        growth = max(0.0, means[-1] - means[max(0, len(means) - 1 - ticks)]) / ticks
        return float(max(means.max(), means[-1] + GROWTH_WINDOWS * self._policy.measure_ticks * growth))

    def _window_means(self, violations: list[float]) -> Floats:
        ticks = min(self._policy.baseline_ticks, len(violations))
        return np.convolve(violations, np.ones(ticks) / ticks, mode="valid")

    def _clearly_above(self, violation: float) -> float:
        return WORSE_FACTOR * violation + WORSE_EFFECTS * self._policy.min_effect


def _from_first(violations: Iterable[float]) -> list[float]:
    """The violations from the first one above 0 on; a single 0 if there is none."""
    return list(dropwhile(lambda violation: not violation, violations)) or [0.0]
