"""Formats the lines of a run's verdict that say which trials have helped, and by how much.

A trial has helped if it was kept as `healed` or `improved`, and a KPI that was outside its limit has moved towards it.
A line compares the measured KPI with the model's estimate for the earlier values, or else with the baseline.
"""

from collections.abc import Iterator
from functools import partial

from controller.views.history.trials import TrialSummary
from controller.views.report.event_text import changes
from controller.views.report.run_record import RunRecord
from metrics.kpi import KPI_LABELS, KpiStatus
from metrics.number_text import quantity
from state.journal.records import ALPHA
from state.qecs.declarations import DELTA_ENTROPY_MAX, SUPPLY_KPI

TRIALS_MAX = 3


def healing_result(record: RunRecord) -> list[str]:
    """A line for each of the latest trials that helped, and one for what later trials have changed."""
    history = record.past()
    describe = partial(changes, system=record.system, notations=history.trials.notations)
    kept_trials = [trial for trial in history.trials.all if trial.outcome == "kept"]
    lines = []
    last_helpful = None
    for trial in kept_trials:
        effect = "healed" if _has_healed_supply(trial) else history.trials.effects.get(trial.trial)
        kpis = "; ".join(_better_kpis(trial, record))
        if effect and kpis:
            lines.append(f"{effect} by {describe(trial.before, trial.after)}: {kpis}")
            last_helpful = trial
    lines = lines[-TRIALS_MAX:]
    if last_helpful and (later_changes := describe(last_helpful.after, kept_trials[-1].after)):
        lines.append(f"changed since then: {later_changes}")
    return lines


def _has_healed_supply(trial: TrialSummary) -> bool:
    """Whether a trial of α has brought ΔH alone back within its limit, even if another trial has cut it short."""
    if trial.direction != ALPHA or not trial.measured or trial.baseline["violation"] > 0.0:
        return False
    return trial.baseline.get(SUPPLY_KPI, 0.0) > DELTA_ENTROPY_MAX >= trial.measured[SUPPLY_KPI]


def _better_kpis(trial: TrialSummary, record: RunRecord) -> Iterator[str]:
    """Format each KPI that was outside its limit, and has moved towards it."""
    # The search may take a program for a queue that grows for ever, far beyond any value that was measured.
    estimate = None if record.is_of_program else trial.without
    before = estimate or trial.baseline
    after = trial.measured or {}
    catalogue = record.catalogue
    own_names = [name for name, kpi in catalogue.items() if kpi.is_own]
    for name in dict.fromkeys([*KPI_LABELS, *own_names]):
        if name not in catalogue or name not in before or name not in after:
            continue
        limit = catalogue[name].limit
        if limit is None or limit.status(before[name]) is KpiStatus.HEALTHY:
            continue
        is_better = (after[name] - before[name]) * (limit.healthy - before[name]) > 0.0
        if is_better:
            before_text = quantity(before[name])
            if estimate:
                rounded = float(f"{before[name]:.3g}")
                before_text = f"an estimated {quantity(rounded)}"
            yield f"{catalogue[name].label} {quantity(after[name])} instead of {before_text}"
