"""Sets what was measured under an approved proposal beside what the proposal has promised."""

from collections.abc import Mapping
from typing import Any

from controller.views.answers.proposals import MeasuredEffectFields, OutcomeFields
from state.journal.records import ProposalRecord

_MEASURED = "the mean in its trial minus the mean before it, which includes all other changes in that time"


def outcome(record: ProposalRecord, expectation: Mapping[str, Any]) -> OutcomeFields:
    """How a proposal has ended; `expectation` is empty if its file is not intact."""
    promises = {name: effect for name, effect in expectation.get("effects", {}).items() if effect is not None}
    before = record.kpis_before or {}
    after = record.kpis_after or {}
    if after:
        basis = _MEASURED
    elif record.trial is None:
        basis = "not measured: it had no trial"
    else:
        basis = "not measured: its trial has ended without a measurement"
    names = dict.fromkeys([*promises, *sorted(after)])
    effects = {name: _effect(before.get(name), after.get(name), promises.get(name, {})) for name in names}
    return {"basis": basis, "effects": effects}


def _effect(before: float | None, after: float | None, promise: Mapping[str, float | None]) -> MeasuredEffectFields:
    measured = None if before is None or after is None else after - before
    low = promise.get("low")
    high = promise.get("high")
    return {
        "before": before,
        "after": after,
        "measured": measured,
        "expected": promise.get("change"),
        "low": low,
        "high": high,
        "is_within_range": None if measured is None or low is None or high is None else low <= measured <= high,
    }
