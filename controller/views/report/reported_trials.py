"""Describes trials of parameters as JSON values, for `iace report` and `iace explain`."""

from controller.runtime.system_names import PROGRAM
from controller.views.answers.service_report import ReportedTrialFields
from controller.views.history.trials import Trials, TrialSummary
from controller.views.report.event_text import changes
from controller.views.report.run_record import RunRecord
from metrics.notation import Notations


def reported_trials(trials: Trials, record: RunRecord) -> list[ReportedTrialFields]:
    """The trials, oldest first; `record` has the KPIs and the times of day."""
    return [_reported(trial, record, trials.notations) for trial in trials.all]


def _reported(trial: TrialSummary, record: RunRecord, notations: Notations) -> ReportedTrialFields:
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
        "change": changes(trial.before, trial.after, PROGRAM, notations),  # with the names as they are declared
        "kpis": [
            {"name": name, "before": trial.baseline[name], "after": measured.get(name)}
            for name, kpi in record.catalogue.items()
            if kpi.limit is not None and name in trial.baseline
        ],
    }
