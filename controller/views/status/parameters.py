"""Explains a declared parameter for `/api/explain`: its values, its trials, and why IACE leaves it alone."""

from collections.abc import Iterator

from controller.views.answers.explanation import ExplainedParameterFields
from controller.views.answers.status import TunableFields
from controller.views.report.event_text import why_refused
from controller.views.report.reported_trials import reported_trials
from controller.views.status.daemon_status import DaemonStatus, declared_parameters
from controller.views.status.problem_summary import HELD_BACK_S
from controller.views.status.server_texts import why_idle
from state.journal.records import Trial
from state.nodes.isolation import Mode

TRIALS_LISTED = 5


def explained_parameter(status: DaemonStatus, name: str) -> ExplainedParameterFields | None:
    """The parameter with this name; None if healing has no such parameter."""
    fields = next((fields for fields in declared_parameters(status) if fields["name"] == name), None)
    if fields is None:
        return None
    past = status.record.past().trials
    trials = [trial for trial in reported_trials(past, status.record) if name in past.moved[trial["trial"]]]
    trial = _open_trial(status, name)
    is_on_trial = trial is not None and name in past.moved.get(trial.number, ())
    if trial is not None and is_on_trial and fields["usual"] is None:
        tuned = status.durable.tuned.get(name)
        previous = trial.previous.get(name)
        fields["usual"] = tuned.usual if tuned is not None and tuned.healed == previous else previous
    return {
        **fields,
        "is_on_trial": is_on_trial,
        "trials": trials[-TRIALS_LISTED:],
        "held_back": [] if is_on_trial else list(dict.fromkeys(_held_back(status, fields))),
    }


def _open_trial(status: DaemonStatus, name: str) -> Trial | None:
    """The trial of the parameter's group that is open, or whose rollback has failed."""
    group_of = status.healing.group_of
    trials = status.durable.unverified_trials
    return next((trial for trial in trials if group_of(trial.previous) == group_of([name])), None)


def _held_back(status: DaemonStatus, fields: TunableFields) -> Iterator[str]:
    """Why IACE does not change a parameter at present."""
    if not status.healing.enabled:
        yield "healing is switched off (healing.enabled)"
    if reason := status.no_healing or why_idle(status):
        yield reason
    if status.parameters is not None and (problem := status.healing.problems(status.parameters).get(fields["name"])):
        yield problem
    if fields["mode"] == Mode.OBSERVE:
        yield "its mode is observe"
    refusals = [refused.latest for refused in status.refused(status.now_s - HELD_BACK_S)]
    yield from (why_refused(refusal, status.terms) for refusal in refusals if refusal.rule == "heal")
    if (trial := _open_trial(status, fields["name"])) is not None:
        yield f"trial {trial.number} is open, and has not changed it so far"
    elif status.assessment is not None and not status.assessment.unhealthy():
        yield "no KPI stays outside its limit"
