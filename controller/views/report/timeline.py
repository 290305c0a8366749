"""Collects the isolations, the blocked nodes and the trials that the events of a run record, for reports.

Events must be in the journal's order. Inconsistent events (an answer to an unknown key) are ignored.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from controller.views.answers.service_report import KeptFields, UndoneFields
from controller.views.report.blocked import Blocked
from controller.views.report.event_text import why_refused, with_receipt
from controller.views.report.isolation_history import Ending, IsolationHistory, Step
from metrics.notation import Notations, from_json
from state.journal.records import POLICY
from state.machine.event import Event, EventKind


@dataclass(frozen=True, slots=True)
class TrialSummary:
    """One parameter trial."""

    trial: int  # 1 for the first
    key: str  # idempotency key of the change
    # before, after: the parameters before and during the trial
    before: Mapping[str, float]
    after: Mapping[str, float]
    direction: str  # the tuner's rule that proposed it
    reason: str  # the reason for the trial
    # baseline, measured: means over the windows before and after; `measured` is None if the trial ended earlier
    baseline: Mapping[str, float]
    # started_at_s, applied_at_s, ended_at_s: plant times; None if it has not happened
    started_at_s: float
    measured: Mapping[str, float] | None = None
    applied_at_s: float | None = None
    ended_at_s: float | None = None
    outcome: str = "open"  # "open", "kept", "rolled_back" or "rollback_failed"
    rollback_reason: str | None = None  # why it was rolled back, or None
    # the diagnosed cause of the KPIs, with the evidence; see `state.qecs.diagnosis`
    diagnosis: Mapping[str, Any] | None = None
    steps: int = 1  # changes of the parameters; `after` has the last one
    without: Mapping[str, float] | None = None  # the model's estimate of `measured` without the trial
    result: str | None = None  # why it was kept


@dataclass(frozen=True, slots=True)
class Timeline:
    """The isolations, blocked wells and trials of a run, each in the order of their start."""

    isolations: tuple[Step, ...]  # a run's report has a row for each step
    blocked: tuple[Blocked, ...]
    trials: tuple[TrialSummary, ...]
    notations: Notations = field(default_factory=dict)  # of the parameters in the trials


def timeline(events: Iterable[Event]) -> Timeline:
    """Build the timeline from `events`."""
    events = list(events)
    blocked = (event for event in events if event.kind is EventKind.ISOLATION_BLOCKED)
    steps = tuple(IsolationHistory.of(events).steps)
    return Timeline(steps, tuple(map(_blocked, blocked)), tuple(_trials(events)), notations_in(events))


def notations_in(events: Iterable[Event]) -> Notations:
    """How the values of the parameters in these events are written."""
    return from_json({name: fields for event in events for name, fields in event.data.get("notations", {}).items()})


UNDONE_WITHIN_S = 900.0
ONLY_LOWER_WEIGHT = "too few servers would have remained, so it only got a lower weight"
AT_BALANCER = "put back into service at the load balancer, by an operator or a reload"


def undone_isolations(history: IsolationHistory) -> UndoneFields:
    """How many of the policy's isolations an operator ended within `UNDONE_WITHIN_S`, and why, as JSON values."""
    isolations = [isolation for isolation in history.isolations if isolation.had_effect and isolation.by == POLICY]
    reasons = Counter[str]()
    for isolation in isolations:
        if isolation.ended_at_s is None or isolation.ended_at_s - isolation.started_at_s > UNDONE_WITHIN_S:
            continue
        if isolation.ending is Ending.BY_OPERATOR:
            reasons[isolation.steps[-1].return_reason or "no reason given"] += 1
        elif isolation.ending is Ending.AT_BALANCER:
            reasons[AT_BALANCER] += 1
    return {
        "times": reasons.total(),
        "of": len(isolations),
        "within_s": UNDONE_WITHIN_S,
        "reasons": [{"reason": reason, "times": times} for reason, times in reasons.most_common()],
    }


def kept_in_service(
    events: Sequence[Event], history: IsolationHistory, iso: Callable[[float], str | None]
) -> list[KeptFields]:
    """The bad servers that a limit kept in service, once for each limit, with the latest time, as JSON values."""
    blocked = (_blocked(event) for event in events if event.kind is EventKind.ISOLATION_BLOCKED)
    latest = {(block.subject, block.guard): (block.at_s, why_refused(block)) for block in blocked}
    for step in history.steps:
        if guard := step.intent.get("instead_of"):
            latest[step.node, str(guard)] = step.intended_at_s, ONLY_LOWER_WEIGHT
    return [
        {"node": node, "at": iso(at_s), "guard": guard, "reason": reason}
        for (node, guard), (at_s, reason) in latest.items()
    ]


def _blocked(event: Event) -> Blocked:
    data: Mapping[str, Any] = event.data
    figures = data["observed"], data["limit"], event.at_s, data.get("servers", 0)
    return Blocked(data["subject"], data["gravity"], str(data["guard"]), *figures)


# The fields of a trial that an event changes, by its data and time.
_TRIAL_CHANGES: Mapping[EventKind, Callable[[Mapping[str, Any], float], dict[str, Any]]] = {
    EventKind.TRIAL_KEPT: lambda data, at_s: {
        "outcome": "kept",
        "ended_at_s": at_s,
        "measured": data.get("measured"),
        "without": data.get("without"),
        "result": with_receipt(data) or None,
    },
    EventKind.ROLLBACK_INTENDED: lambda data, _: {
        "rollback_reason": with_receipt(data),
        "measured": data.get("measured"),
        "without": data.get("without"),
    },
    EventKind.TRIAL_ROLLED_BACK: lambda _, at_s: {"outcome": "rolled_back", "ended_at_s": at_s},
    EventKind.ROLLBACK_FAILED: lambda _, at_s: {"outcome": "rollback_failed", "ended_at_s": at_s},
    EventKind.ROLLBACK_COMPLETED: lambda _, at_s: {"outcome": "rolled_back", "ended_at_s": at_s},
}


def _trials(events: Iterable[Event]) -> Iterable[TrialSummary]:
    trials: dict[int, TrialSummary] = {}
    for event in events:
        data: Mapping[str, Any] = event.data
        if event.kind is EventKind.TRIAL_STARTED:
            trials[data["trial"]] = TrialSummary(
                **{name: data[name] for name in ("trial", "key", "direction", "reason")},
                before=dict(data["from"]),
                after=dict(data["to"]),
                baseline=dict(data["baseline"]),
                started_at_s=event.at_s,
                diagnosis=data.get("diagnosis"),
            )
        elif event.kind is EventKind.TRIAL_STEERED and (trial := trials.get(data["trial"])):
            trials[trial.trial] = replace(trial, after=dict(data["to"]), steps=trial.steps + 1)
        elif event.kind is EventKind.TRIAL_APPLIED and (trial := trials.get(data["trial"])):
            after = data.get("shown", trial.after)
            trials[trial.trial] = replace(trial, after=after, applied_at_s=trial.applied_at_s or event.at_s)
        elif event.kind in _TRIAL_CHANGES and data["trial"] in trials:
            trials[data["trial"]] = replace(trials[data["trial"]], **_TRIAL_CHANGES[event.kind](data, event.at_s))
    return trials.values()
