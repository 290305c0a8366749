"""Describes trials of parameters as JSON values, for `iace report` and `iace explain`."""

from collections.abc import Iterator

from controller.runtime.system_names import PROGRAM
from controller.views.answers.service_report import ReportedTrialFields
from controller.views.history.trials import Trials, TrialSummary
from controller.views.report.event_text import brief_value, changes
from controller.views.report.run_record import RunRecord


def reported_trials(trials: Trials, record: RunRecord) -> list[ReportedTrialFields]:
    """The trials, oldest first; `record` has the KPIs and the times of day."""
    return [_reported(trial, trials, record) for trial in trials.all]


def _reported(trial: TrialSummary, trials: Trials, record: RunRecord) -> ReportedTrialFields:
    measured = trial.measured or {}
    return {
        "trial": trial.trial,
        "started": record.calendar.iso(trial.started_at_s),
        "reason": trial.reason,
        "outcome": trial.outcome,
        "result": trial.rollback_reason or trial.result,
        "parameters": [
            {"name": name, "before": before, "after": trial.after[name]}
            for name, before in trial.before.items()
            if trial.after.get(name, before) != before
        ],
        "change": changes(trial.before, trial.after, PROGRAM, trials.notations),  # with the names as they are declared
        "tried": ", ".join(_tried_values(trial, trials)),
        "kpis": [
            {"name": name, "before": trial.baseline[name], "after": measured.get(name)}
            for name, kpi in record.catalogue.items()
            if kpi.limit is not None and name in trial.baseline
        ],
    }


def _tried_values(trial: TrialSummary, trials: Trials) -> Iterator[str]:
    """The range of each parameter's values, without that from before the trial."""
    for name, values in trials.moved[trial.trial].items():
        if tried := values - {trial.before.get(name)}:
            ends = dict.fromkeys(brief_value(name, value, trials.notations) for value in (min(tried), max(tried)))
            yield f"{name} {' to '.join(ends)}"
