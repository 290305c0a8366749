"""Says in a few lines what the trials of a run have healed, for its verdict."""

from collections.abc import Iterator

from controller.views.report.event_text import changes
from controller.views.report.run_record import RunRecord
from controller.views.report.timeline import TrialSummary
from metrics.kpi import KPI_LABELS, KpiStatus
from metrics.number_text import quantity
from state.journal.records import ALPHA
from state.machine.event import EventKind
from state.qecs.declarations import DELTA_ENTROPY_MAX, SUPPLY_KPI

TRIALS_MAX = 3


def healing_result(record: RunRecord) -> list[str]:
    """What the latest trials that helped have changed and achieved, and where later trials have left the parameters."""
    kept_trials = (recorded.event.data for recorded in record.events if recorded.event.kind is EventKind.TRIAL_KEPT)
    effects = {data["trial"]: effect for data in kept_trials for effect in ("healed", "improved") if data.get(effect)}
    history = record.timeline()
    notations = history.notations
    trials = [trial for trial in history.trials if trial.outcome == "kept"]
    effects |= {trial.trial: "healed" for trial in trials if _has_healed_supply(trial)}
    figures = {trial.trial: "; ".join(_better_kpis(trial, record)) for trial in trials}
    helpful = [trial for trial in trials if trial.trial in effects and figures[trial.trial]][-TRIALS_MAX:]
    lines = [
        f"{effects[trial.trial]} by {changes(trial.before, trial.after, record.system, notations)}: "
        f"{figures[trial.trial]}"
        for trial in helpful
    ]
    if helpful and (later := changes(helpful[-1].after, trials[-1].after, record.system, notations)):
        lines.append(f"changed since then: {later}")
    return lines


def _has_healed_supply(trial: TrialSummary) -> bool:
    """Whether a trial of α has brought ΔH alone back within its limit, even if another trial has cut it short."""
    if trial.direction != ALPHA or not trial.measured or trial.baseline["violation"] > 0.0:
        return False
    return trial.baseline.get(SUPPLY_KPI, 0.0) > DELTA_ENTROPY_MAX >= trial.measured[SUPPLY_KPI]


def _better_kpis(trial: TrialSummary, record: RunRecord) -> Iterator[str]:
    """The KPIs that would be outside their limits without the trial, and are better with it."""
    # The search may take a program for a queue that grows for ever, far beyond any value that was measured.
    estimate = None if record.is_of_program else trial.without
    without, measured, catalogue = estimate or trial.baseline, trial.measured or {}, record.catalogue
    for name in dict.fromkeys((*KPI_LABELS, *(name for name, kpi in catalogue.items() if kpi.is_own))):
        limit = catalogue[name].limit if name in catalogue.keys() & without.keys() & measured.keys() else None
        if limit is None or limit.status(without[name]) is KpiStatus.HEALTHY:
            continue
        if (measured[name] - without[name]) * (limit.healthy - without[name]) > 0.0:
            earlier = f"an estimated {quantity(float(f'{without[name]:.3g}'))}" if estimate else quantity(without[name])
            yield f"{catalogue[name].label} {quantity(measured[name])} instead of {earlier}"
