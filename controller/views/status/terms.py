"""Explains a term of QECS for `/api/explain`: its meaning, its values and limits now, and what IACE last did."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np

from controller.views.answers.explanation import ExplanationFields, TermFields
from controller.views.report.event_text import TRIALS, named, shown_kind, vocabulary
from controller.views.report.run_record import Recorded
from controller.views.report.terms import PARAMETER_SYMBOLS, Term
from controller.views.status.daemon_status import DaemonStatus, dated_events
from controller.views.status.problem_summary import kpi_fields
from metrics.kpi import Kpi
from metrics.number_text import percent, quantity
from metrics.parameters import PARAMETER_BOUNDS
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind as E
from state.machine.event_fields import is_a
from state.status import ServerState

EVENTS_LISTED = 4
EVENTS = {
    "wells": {
        E.GRAVITY_WELL_CONFIRMED,
        E.ISOLATION_BLOCKED,
        E.ISOLATION_VERIFIED,
        E.ISOLATION_FAILED,
        E.RESTORATION_VERIFIED,
    },
    "phases": {E.PHASE_PASSED, E.PHASE_FAILED, E.PHASE_UNDECIDED},
    "safe_mode": {E.STORM_DETECTED, E.SENSORS_DOUBTED, E.INVARIANT_BREACHED, E.ROLLBACK_FAILED, E.SAFE_MODE_LEFT},
}
NOT_FOR_FLEETS = "It belongs to QECS clusters. This daemon governs servers behind a load balancer, which have none."


def explained_term(status: DaemonStatus, term: Term, catalogue: Mapping[str, Kpi]) -> ExplanationFields:
    """The fields `term` and `events` of an explanation; `catalogue` has the KPIs with their current limits."""
    fields: TermFields = {
        "name": term.name,
        "meaning": term.meaning,
        "parameters": [],
        "kpis": [],
        "facts": [],
        "acts": False,
    }
    if vocabulary(status.record.system).is_fleet and not term.for_fleets:
        return {"term": {**fields, "facts": [NOT_FOR_FLEETS]}, "events": []}
    values = {} if status.parameters is None else status.parameters.as_dict()
    ranges = {parameter.name: (parameter.low, parameter.high) for parameter in status.healing.parameters}
    for name in term.parameters:
        low, high = ranges.get(name, PARAMETER_BOUNDS[name])
        symbol = PARAMETER_SYMBOLS[name]
        fields["parameters"].append(
            {"name": name, "symbol": symbol, "value": values.get(name), "min": low, "max": high}
        )
    fields["kpis"] = [kpi_fields(status, catalogue[name]) for name in term.kpis if name in catalogue]
    fields["facts"] = [line for name in term.facts for line in _FACTS[name](status)]
    events = list(status.record.events)
    if term.about == "trials":
        events = _latest_trial(events, term)
    else:
        events = [recorded for recorded in events if shown_kind(recorded.event) in EVENTS.get(term.about, ())][
            -EVENTS_LISTED:
        ]
    return {"term": {**fields, "acts": bool(term.about)}, "events": dated_events(events, status.calendar)}


def _latest_trial(events: Sequence[Recorded], term: Term) -> list[Recorded]:
    """The events of the latest trial that concerns a term, and a later end of healing."""
    steps = [
        (recorded.seq, recorded.event.data["trial"])
        for recorded in events
        if is_a(recorded.event, ev.TrialStep) and _concerns(recorded.event, term)
    ]
    number = steps[-1][1] if steps else -1
    since = next((seq for seq, trial in steps if trial == number), 0)
    later = [recorded for recorded in events if recorded.seq >= since]
    ends = [recorded for recorded in later if recorded.event.kind in (E.HEALING_EXHAUSTED, E.HEALING_REVIEWED)]
    kinds = TRIALS | {E.TRIAL_ROLLED_BACK}
    return [
        recorded
        for recorded in later
        if recorded.event.kind in kinds and is_a(recorded.event, ev.OfTrial) and recorded.event.data["trial"] == number
    ] + ends[-1:]


def _concerns(step: Event[ev.TrialStep], term: Term) -> bool:
    """Whether a trial has changed a parameter of the term, or was needed by the KPI that the term stands for."""
    if any(step.data["from"].get(name) != step.data["to"].get(name) for name in term.parameters):
        return True
    diagnosis = step.data.get("diagnosis", {}) if is_a(step, ev.TrialStarted) else {}
    return not {*diagnosis.get("breached", ()), *diagnosis.get("heading", ())}.isdisjoint(term.healed_kpis)


def _forecasts(status: DaemonStatus) -> Iterator[str]:
    yield from map(str, () if status.assessment is None else status.assessment.limit_forecasts)
    forecasts = {} if status.assessment is None else status.assessment.forecasts
    if not forecasts:
        yield "no forecast now: HARU needs more ticks with reliable measurements"
        return
    from metrics.haru.autoregression import HORIZON_TICKS  # noqa: PLC0415 - fleets do not load the forecasts

    for name, forecast in forecasts.items():
        interval = f"{quantity(forecast.low)} to {quantity(forecast.high)}"
        yield f"forecast of {name} in {HORIZON_TICKS} ticks: {quantity(forecast.mean)} ({interval})"


def _environment(status: DaemonStatus) -> Iterator[str]:
    environment = None if status.assessment is None else status.assessment.environment
    if environment is None:
        yield "the environment is not identified: that needs all node signals, including `phase`, for some ticks"
    else:
        from state.qecs.diagnosis import moved  # noqa: PLC0415 - fleets do not load the model

        yield f"identified environment: {', '.join(moved(environment)) or 'as in a healthy cluster'}"


def _costs(status: DaemonStatus) -> Iterator[str]:
    if status.assessment is not None and status.assessment.costs is not None:
        parts = status.assessment.costs.as_dict().items()
        yield "parts of I_eff: " + ", ".join(f"{name} {value:.4f}" for name, value in parts)


def _gravity(status: DaemonStatus) -> Iterator[str]:
    policy, view = status.policies.common, status.view
    yield f"limit: a gravity above {policy.gravity_critical:g} for {policy.confirm_ticks} ticks in a row"
    gravity = np.zeros(0) if view is None else np.where(view.active, view.findings.shown_scores(), math.nan)
    if view is None or np.isnan(gravity).all():
        yield "no node in service has enough evidence for a gravity yet"
    else:
        worst = int(np.nanargmax(gravity))
        node = view.topology.nodes[worst]
        if view.findings.reported_gravity(worst) is None:
            yield f"highest gravity in service now: {gravity[worst]:.2f}, of {node}"
        else:
            yield f"worst node in service now: {node}; {view.findings.reason(worst)}"
    isolated = status.decided.in_state(ServerState.ISOLATED)
    yield f"confirmed and in service: {named(sorted(status.at_fault)) if status.at_fault else 'none'}"
    yield f"isolated now: {named(sorted(isolated)) if isolated else 'none'}"


def _state(status: DaemonStatus) -> Iterator[str]:
    yield f"state now: {status.phase}"


def _storm(status: DaemonStatus) -> Iterator[str]:
    yield f"limit: a storm begins when {percent(status.policies.common.storm_fraction)} of the nodes look bad"


def _anomalies(status: DaemonStatus) -> Iterator[str]:
    anomalies = list(status.record.anomalies)[-EVENTS_LISTED:]
    if not anomalies:
        yield "none since the daemon has started"
    for anomaly in anomalies:
        yield f"{status.calendar.text(anomaly.at_s)}  {anomaly.severity}: {anomaly.reason}"


_FACTS: Mapping[str, Callable[[DaemonStatus], Iterator[str]]] = {
    "forecasts": _forecasts,
    "environment": _environment,
    "costs": _costs,
    "gravity": _gravity,
    "state": _state,
    "storm": _storm,
    "anomalies": _anomalies,
}
