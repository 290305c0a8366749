"""Describes trials of parameters as JSON values, for `iace report` and `iace explain`."""

from collections.abc import Iterable

from controller.runtime.system_names import PROGRAM
from controller.views.answers.service_report import ReportedTrialFields
from controller.views.report.event_text import changes
from controller.views.report.run_record import RunRecord
from controller.views.report.timeline import TrialSummary, timeline
from metrics.notation import Notations
from state.machine.event import Event


def reported_trials(events: Iterable[Event], record: RunRecord) -> list[ReportedTrialFields]:
    """The trials that have begun in these events, oldest first; `record` has the KPIs and the times of day."""
    history = timeline(events)
    return [_reported(trial, record, history.notations) for trial in history.trials]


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
