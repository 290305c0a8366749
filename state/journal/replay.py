"""Applies the events of the journal to the durable state; nothing else changes it.

Events are past facts, so none is refused on grounds of policy. An event that contradicts the state (an answer to an
action that was never intended, a transition that is not in the table) means that the journal is foreign or incomplete,
and raises an error. Texts composed here are part of the state: changing one needs a new `STATE_VERSION`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from metrics.errors import BadDataError
from state.action import ExemptionKind, Reply
from state.journal import records, repair_records, server_events
from state.journal.cluster_records import ClusterHarm
from state.journal.moves import Move
from state.journal.records import (
    POLICY,
    DurableState,
    ProposalStatus,
    Trial,
    from_event,
)
from state.journal.typed_values import from_json
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind as E, Fields, Phase
from state.machine.event_fields import is_a
from state.machine.state_machine import TRIGGERS, Facts

type Effect[F: Fields] = Callable[[DurableState, Event[F]], None]

# The causes of SAFE_MODE that only doubt the evidence.
DOUBTS: frozenset[E | None] = frozenset({E.STORM_DETECTED, E.SENSORS_DOUBTED})
SELF_ENDING: frozenset[E | None] = frozenset({None, *DOUBTS})
RETRIED: frozenset[E | None] = frozenset({E.PHASE_FAILED, E.PHASE_UNDECIDED})
_EFFECTS: dict[E, Effect[Any]] = {}
COMMANDS_KEPT = 256  # a repeated command is recognised among the latest of them; clients retry within minutes


def apply(state: DurableState, event: Event, *, follows_gap: bool = False) -> Sequence[Move]:
    """Apply one event, and return the moves of servers that it records.

    If it `follows_gap`, events about other servers were left out, so the controller's phase need not allow it.

    Raises:
        BadDataError: the fact contradicts the state.
    """
    if event.is_echo:
        return ()
    if group := event.stored.get(records.HEALING_GROUP):
        with state.selected(str(group)):
            return apply(state, in_healing_group(event, ""), follows_gap=follows_gap)
    if event.kind in TRIGGERS:
        facts = Facts(
            coherent=is_a(event, ev.RunEnded) and event.data.get("exit_code") == 0,
            held=state.safe_mode is not None,
            in_flight=bool(state.intents),
            repairing=not state.open_trials,
            other_trial=any(trial is not state.trial for trial in state.open_trials),
            overruled=state.safe_mode_cause in DOUBTS and _overrules_doubts(event),
        )
        refusal = state.machine.fire(event.kind, facts)
        if refusal is not None and not follows_gap:
            raise BadDataError(f"event at {event.at_s} s contradicts the state: {refusal}")
    try:
        if event.kind in _EFFECTS:  # others only change the phase, or are informational
            _EFFECTS[event.kind](state, event)
        move = server_events.apply(state, event) if event.kind in server_events.KINDS else None
    except (KeyError, TypeError) as missing:
        raise BadDataError(f"{event.kind} at {event.at_s} s lacks data: {missing}") from None
    return () if move is None else (move,)


def replay(state: DurableState, events: Iterable[Event]) -> DurableState:
    """Apply all of `events` to `state` and return it."""
    for event in events:
        apply(state, event)
    return state


def in_healing_group(event: Event, group: str) -> Event:
    """Return an event that names this group of parameters, or none for ""."""
    data = {name: value for name, value in event.stored.items() if name != records.HEALING_GROUP}
    if group:
        data[records.HEALING_GROUP] = group
    return replace(event, data=cast("Fields", data))


def _overrules_doubts(event: Event) -> bool:
    """Whether an action is an operator's, or an urgent return."""
    return event.by not in (None, POLICY) or (is_a(event, ev.RestorationIntended) and bool(event.data.get("outage")))


def _on[F: Fields](fields: type[F]) -> Callable[[Effect[F]], Effect[F]]:
    """Declare the effect of the events with these fields."""

    def register(effect: Effect[F]) -> Effect[F]:
        _EFFECTS.update(dict.fromkeys(ev.kinds_of(fields), effect))
        return effect

    return register


@_on(ev.Beginning)
def _run_started(state: DurableState, event: Event[ev.Beginning]) -> None:
    state.epoch = int(event.data["epoch"])
    state.blocked.clear()  # other limits may apply from now on


@_on(ev.ConfigReloaded)
def _config_reloaded(state: DurableState, _event: Event) -> None:
    state.blocked.clear()


@_on(ev.GravityWellConfirmed)
def _well_confirmed(state: DurableState, event: Event[ev.GravityWellConfirmed]) -> None:
    state.wells.add(event.data["subject"])


@_on(ev.IsolationBlocked)
def _isolation_blocked(state: DurableState, event: Event[ev.IsolationBlocked]) -> None:
    state.blocked[event.data["subject"]] = str(event.data["guard"])


@_on(ev.LeftInEnded)
def _left_in_ended(state: DurableState, event: Event[ev.LeftInEnded]) -> None:
    del state.spared[event.data["node"]]


@_on(ev.NodeRetired)
def _retired(state: DurableState, event: Event[ev.NodeRetired]) -> None:
    state.retired.add(event.data["node"])


@_on(ev.RetirementEnded)
def _retirement_ended(state: DurableState, event: Event[ev.RetirementEnded]) -> None:
    state.retired.remove(event.data["node"])


@_on(ev.IsolationRequestEnded)
def _request_ended(state: DurableState, event: Event[ev.IsolationRequestEnded]) -> None:
    del state.requests[event.data["node"]]


@_on(ev.ZoneShiftEnded)
def _zone_shift_ended(state: DurableState, event: Event[ev.ZoneShiftEnded]) -> None:
    del state.zones[event.data["zone"]]


@_on(ev.GravityWellGone)
def _well_gone(state: DurableState, event: Event[ev.GravityWellGone]) -> None:
    state.wells.discard(event.data["subject"])
    state.blocked.pop(event.data["subject"], None)


def _service(state: DurableState, name: str) -> records.ServiceRecord:
    return state.services.setdefault(name, records.ServiceRecord())


@_on(ev.IsolationRequested)
def _requested(state: DurableState, event: Event[ev.IsolationRequested]) -> None:
    state.requests[event.data["node"]] = from_event(records.IsolationRequest, event, since_s=event.at_s)


@_on(ev.ZoneShiftStarted)
def _zone_shift_started(state: DurableState, event: Event[ev.ZoneShiftStarted]) -> None:
    state.zones[event.data["zone"]] = from_event(records.ZoneShift, event, since_s=event.at_s)
    state.requests.pop(event.data["zone"], None)
    state.blocked.pop(event.data["zone"], None)


@_on(ev.HostFoundBad)
def _host_found_bad(state: DurableState, event: Event[ev.HostFoundBad]) -> None:
    state.hosts[event.data["host"]] = from_event(records.BadHost, event)


@_on(ev.CordonRequested)
def _cordon_requested(state: DurableState, event: Event[ev.CordonRequested]) -> None:
    request = from_event(records.IsolationRequest, event, since_s=event.at_s, cluster="", to_cordon=True)
    state.requests[event.data["host"]] = request


@_on(ev.CordonIntended)
def _cordon_intended(state: DurableState, event: Event[ev.CordonIntended]) -> None:
    record = state.hosts[event.data["host"]]
    record.cordoned_by = records.Actor(event.data["by"])
    record.until_s = event.data["until_s"]
    state.requests.pop(event.data["host"], None)


@_on(ev.CordonVerified)
def _cordon_verified(state: DurableState, event: Event[ev.CordonVerified]) -> None:
    state.hosts[event.data["host"]].is_cordoned = True


@_on(ev.HostCleared)
def _host_cleared(state: DurableState, event: Event[ev.HostCleared]) -> None:
    del state.hosts[event.data["host"]]
    state.requests.pop(event.data["host"], None)


@_on(ev.ActionReply)
def _replied(state: DurableState, event: Event[ev.ActionReply]) -> None:
    key = event.data["key"]
    if key in state.intents:
        state.intents[key].reply = Reply(event.kind.removeprefix("ACTION_").lower())
    elif (trial := state.trial or state.failed_rollback) is None or key not in (trial.key, trial.rollback_key):
        raise KeyError(key)


@_on(ev.IsolationFailed)
def _isolation_failed(state: DurableState, event: Event[ev.IsolationFailed]) -> None:
    intent = state.intents[event.data["key"]]
    _hold(state, event, f"{intent.kind} of {intent.node} failed: {event.data['reason']}")


@_on(ev.IsolationJudged)
def _isolation_judged(state: DurableState, event: Event[ev.IsolationJudged]) -> None:
    """An isolation that did not help is not an offence, and the node is not isolated for the same reason again."""
    data, node = event.data, event.data["node"]
    record = state.nodes[node]
    signals = list(record.signals or [data["signal"]])  # it may have been judged before, and its figures forgotten
    record.forget_figures()
    spared = data.get("others", ())  # a client's errors may have moved to them, even if it has helped
    if data["helped"] is False:  # None says that no source shows whether users have gained
        record.withdraw_isolation()
        record.flapping = False
        spared = (node, *spared)
    if spared and record.baseline is not None:  # the verdict is final
        record.baseline = replace(record.baseline, symptom=None)
    for name in spared:
        source = node if name == data.get("moved_to") else None
        left = from_event(records.IneffectiveIsolation, event, signals=signals, since_s=event.at_s, moved_from=source)
        left.cluster_harm = from_json(ClusterHarm | None, data.get("cluster_harm"))
        state.spared[name] = left


@_on(ev.OffenceForgiven)
def _forgiven(state: DurableState, event: Event[ev.OffenceForgiven]) -> None:
    record = state.nodes[event.data["node"]]
    record.offences -= 1
    record.relapses = None
    if record.offences <= 0 and not state.is_withheld(event.data["node"]):
        del state.nodes[event.data["node"]]


@_on(ev.NodeFlapping)
def _flapping(state: DurableState, event: Event[ev.NodeFlapping]) -> None:
    state.nodes[event.data["node"]].flapping = True


@_on(ev.FlappingEnded)
def _flapping_ended(state: DurableState, event: Event[ev.FlappingEnded]) -> None:
    state.nodes[event.data["node"]].flapping = False


@_on(ev.RepairBlocked)
def _repair_blocked(state: DurableState, event: Event[ev.RepairBlocked]) -> None:
    if event.data.get("is_starting") and event.data["node"] in state.nodes:
        state.nodes[event.data["node"]].was_starting = True


@_on(ev.OfRepair)
def _repair_changed(state: DurableState, event: Event[ev.OfRepair]) -> None:
    repair_records.apply(state.repairs, event)
    state.actions += event.kind is E.REPAIR_PROGRAM_INTENDED
    repair_records.note_program_result(state.failed_programs, event)
    state.proven_programs.update(repair_records.proven_programs(state.repairs, event))


@_on(ev.TrialStarted)
def _trial_started(state: DurableState, event: Event[ev.TrialStarted]) -> None:
    data = event.data
    values = {"number": data["trial"], "previous": dict(data["from"]), "proposed": dict(data["to"])}
    state.trial = from_event(Trial, event, started_s=event.at_s, **values)
    if state.trial.proposal is not None:
        state.proposals[state.trial.proposal].trial = state.trial.number
    _carried_out(state, state.trial, event, ProposalStatus.APPLIED, "its values are on trial")
    state.trials += 1
    state.actions += 1
    state.trial_tokens, state.trial_tokens_at_s = data["tokens"], event.at_s
    _note_healing(state, event)
    _note_alpha(state, state.trial.previous, event)


@_on(ev.TrialSteered)
def _trial_steered(state: DurableState, event: Event[ev.TrialSteered]) -> None:
    trial = state.open_trial()
    _note_healing(state, event)
    _note_alpha(state, trial.proposed, event)
    trial.key = event.data["key"]
    trial.superseded = trial.proposed
    trial.proposed = dict(event.data["to"])
    trial.applied = False
    trial.requested = None
    trial.sent_clock_s = event.data.get("sent_clock_s")
    state.actions += 1


def _note_healing(state: DurableState, event: Event[ev.Learned]) -> None:
    """Take over the fields of the healing record that an event of a trial names."""
    if fields := event.data.get("healing"):
        state.healing = records.HealingRecord(**fields) if state.healing is None else replace(state.healing, **fields)


def _note_alpha(state: DurableState, replaced: Mapping[str, float], event: Event[ev.TrialStep]) -> None:
    """Note the time of a step that changes α, unless it goes back to the value before the trial."""
    earlier = state.open_trial().previous
    if event.data["to"].get(records.ALPHA) not in (replaced.get(records.ALPHA), earlier.get(records.ALPHA)):
        state.alpha_s = event.at_s


@_on(ev.TrialApplied)
def _trial_applied(state: DurableState, event: Event[ev.TrialApplied]) -> None:
    trial = state.open_trial()
    trial.applied, trial.applied_s = True, event.at_s
    trial.superseded = None
    if (shown := event.data.get("shown")) is not None:
        trial.requested = trial.requested or trial.proposed
        trial.proposed = dict(shown)
    if state.healing is not None:
        state.healing.changed_s = event.at_s
        state.healing.shows_late = bool(event.data.get("late"))


@_on(ev.RollbackIntended)
def _rollback_intended(state: DurableState, event: Event[ev.RollbackIntended]) -> None:
    trial = state.open_trial()
    _note_healing(state, event)
    trial.rollback_key, trial.rollback_s = event.data["key"], event.at_s
    trial.fault = records.RollbackFault(event.data["fault"])
    if event.data.get("restores_others"):
        trial.former_targets += (trial.previous,)
        trial.previous = dict(event.data["to"])
    was_refused = trial.fault is records.RollbackFault.PLANT and not trial.applied and trial.superseded is None
    if state.healing is not None and not was_refused and any(step != trial.previous for step in trial.own_settings()):
        state.healing.changed_s = event.at_s
    state.actions += 1
    # The reason is known here; the status changes only once the plant shows the old values.
    _carried_out(state, trial, event, ProposalStatus.APPLIED, _judged(trial, event))


@_on(ev.TrialKept)
def _trial_kept(state: DurableState, event: Event[ev.TrialKept]) -> None:
    trial = _close_trial(state, was_kept=True)
    data, replaced = event.data, event.data.get("replaced")
    _note_healing(state, event)
    if data.get("healed"):
        state.failed_trials = state.exhaustions = 0
        state.exhausted_until_s = 0.0
    elif trial.direction not in records.OPTIONAL_TRIALS:
        state.failed_trials += not (data.get("improved") or data.get("interrupted") or data.get("well"))
    if trial.direction in records.MODELLED and not replaced:
        state.trust = _trust_after(state.trust, kept=True)
    _note_tuned(state, trial, (data.get("remaining") or {}) if replaced else trial.proposed)
    _carried_out(state, trial, event, _status_after_keeping(event), _judged(trial, event))


def _status_after_keeping(event: Event[ev.TrialKept]) -> ProposalStatus:
    """A trial verifies its proposal if it has helped, or if the limits have held in a complete measurement."""
    data = event.data
    if data.get("replaced"):  # its values no longer apply
        return ProposalStatus.ROLLED_BACK
    if data.get("unverified"):
        return ProposalStatus.KEPT
    limits_hold = not data.get("interrupted") and (data.get("measured") or {}).get("violation") == 0.0
    has_helped = data.get("healed") or data.get("improved")
    return ProposalStatus.VERIFIED if has_helped or limits_hold else ProposalStatus.KEPT


def _note_tuned(state: DurableState, trial: Trial, values: Mapping[str, float]) -> None:
    """Remember the usual values of the `values` that a trial leaves; an approved or a cheaper one is itself usual."""
    is_healing = trial.is_search or (trial.proposal is None and trial.direction != records.IMPROVEMENT)
    for name, value in values.items():
        previous = trial.previous.get(name, value)
        if value == previous:
            continue
        earlier = state.tuned.pop(name, None)
        usual = earlier.usual if earlier is not None and earlier.healed == previous else previous
        if is_healing and value != usual:
            state.tuned[name] = records.TunedParameter(usual, value)


@_on(ev.TrialRolledBack)
def _trial_rolled_back(state: DurableState, event: Event[ev.TrialRolledBack]) -> None:
    trial = _close_trial(state, was_kept=False)
    state.failed_trials += (
        trial.fault != records.RollbackFault.NEITHER and trial.direction not in records.OPTIONAL_TRIALS
    )
    if trial.fault == records.RollbackFault.VALUES and trial.direction in records.MODELLED:
        state.trust = _trust_after(state.trust, kept=False)
    _carried_out(state, trial, event, ProposalStatus.ROLLED_BACK)


@_on(ev.RollbackFailed)
def _rollback_failed(state: DurableState, event: Event[ev.RollbackFailed]) -> None:
    _hold(state, event, f"a rollback failed: {event.data['reason']}")
    reason = f"its rollback failed: {event.data['reason']}"
    _carried_out(state, state.open_trial(), event, ProposalStatus.ROLLBACK_FAILED, reason)
    state.failed_rollback = state.trial
    state.trial = None


@_on(ev.RollbackRepeated)
def _rollback_repeated(state: DurableState, event: Event[ev.RollbackRepeated]) -> None:
    _failed_rollback(state).rollback_key = event.data["key"]
    state.actions += 1


@_on(ev.RollbackCompleted)
def _rollback_completed(state: DurableState, event: Event[ev.RollbackCompleted]) -> None:
    trial = _failed_rollback(state)
    if trial.proposal in state.proposals:
        _carried_out(state, trial, event, ProposalStatus.ROLLED_BACK, "its values no longer apply")
    state.failed_rollback = None


def _failed_rollback(state: DurableState) -> Trial:
    if state.failed_rollback is None:
        raise KeyError("a failed rollback")
    return state.failed_rollback


@_on(ev.KpisVanished)
def _kpis_vanished(state: DurableState, event: Event[ev.KpisVanished]) -> None:
    _healing_record(state).vanished = from_event(records.VanishedKpis, event, at_s=event.at_s)


@_on(ev.SilenceReviewed)
def _silence_reviewed(state: DurableState, event: Event[ev.SilenceReviewed]) -> None:
    record = _healing_record(state)
    record.vanished = None
    if event.data["was_cause"]:
        record.lowest = dict(event.data["lowest"])
        record.highest = dict(event.data["highest"])
        record.bounded_s = event.at_s
        record.bounded_until_s = event.at_s + event.data["for_s"]


def _carried_out(
    state: DurableState, trial: Trial, event: Event, status: ProposalStatus, reason: str | None = None
) -> None:
    """Update the proposal that the trial carries out; None leaves the reason unchanged."""
    if trial.proposal is not None:
        record = state.proposals[trial.proposal]
        record.move(status, event.at_s, actor=records.TRIAL, reason=record.reason if reason is None else reason)
        if is_a(event, ev.Judgement) and (measured := event.data.get("measured")):
            record.kpis_before = _means(trial.baseline)
            record.kpis_after = _means(measured)


def _means(window: Mapping[str, float]) -> dict[str, float]:
    """The figures of a trial's window, without its length and its standard errors."""
    return {name: value for name, value in window.items() if name != "ticks" and not name.endswith("_se")}


def _judged(trial: Trial, event: Event[ev.TrialVerdict]) -> str:
    """Why a trial ends, with what was measured before it and since, as far as that was journaled."""
    data = event.data
    reason, measured, comparison = str(data.get("reason", "")), data.get("measured") or {}, data.get("comparison")
    compared = "objective" if trial.direction == records.IMPROVEMENT else "violation"
    for name in ("violation", "objective"):
        if name in measured and name in trial.baseline:
            reason += f"; {name} {trial.baseline[name]:.4f} to {measured[name]:.4f}"
            reason += f" (noise alone up to {comparison['beyond']:.4f})" if comparison and name == compared else ""
    return reason


def _close_trial(state: DurableState, *, was_kept: bool) -> Trial:
    trial = state.open_trial()
    # An interrupted trial says nothing about its direction, which is then tried again.
    if trial.direction not in records.OPTIONAL_TRIALS:
        state.last_direction = trial.direction
        state.last_kept = was_kept or trial.fault == records.RollbackFault.NEITHER
    state.trial = None
    return trial


@_on(ev.HealingUndone)
def _healing_undone(state: DurableState, event: Event[ev.HealingUndone]) -> None:
    record = _healing_record(state)
    record.suspected = dict(event.data["values"])
    record.suspected_violation = event.data["violation"]
    record.changed_s = event.at_s


@_on(ev.HealingReviewed)
def _healing_reviewed(state: DurableState, event: Event[ev.HealingReviewed]) -> None:
    record = _healing_record(state)
    if event.data["was_cause"]:
        record.harmful = record.suspected
        record.reviewed_s = event.at_s
    record.suspected = None


@_on(ev.ParametersReset)
def _parameters_reset(state: DurableState, event: Event[ev.ParametersReset]) -> None:
    record = _healing_record(state)
    record.resets = event.data["resets"]
    record.reset_s = event.at_s
    for name in event.data["values"]:
        state.tuned.pop(name, None)


def _healing_record(state: DurableState) -> records.HealingRecord:
    if state.healing is None:
        raise KeyError("a trial before it")
    return state.healing


@_on(ev.HealingExhausted)
def _healing_exhausted(state: DurableState, event: Event[ev.HealingExhausted]) -> None:
    state.exhaustions, state.exhausted_until_s = event.data["exhaustions"], event.data["until_s"]
    state.failed_trials = 0
    if state.healing is not None and event.data.get("unseen"):
        state.healing.unseen_until_s = event.data["until_s"]


@_on(ev.LimitsRecovered)
def _limits_recovered(state: DurableState, _event: Event) -> None:
    state.exhaustions = 0
    state.exhausted_until_s = 0.0


@_on(ev.PhaseEnd)
def _phase_ended(state: DurableState, event: Event[ev.PhaseEnd]) -> None:
    state.phase_failures = 0 if event.kind is E.PHASE_PASSED else state.phase_failures + 1
    if state.phase_failures and state.phase is Phase.SAFE_MODE:
        if is_a(event, ev.PhaseFailed) and event.data.get("needs_operator"):
            # The cause is then the probe, which is not among the retried ones.
            reason = "the ledger has not refused a forbidden transaction, or has moved more than was sent"
            _hold(state, replace(event, kind=E.PROBE_ENDED), reason)
        else:
            _hold(state, event, f"{event.data.get('phase')} has not passed")


@_on(ev.StormDetected)
def _storm_detected(state: DurableState, event: Event[ev.StormDetected]) -> None:
    _hold(state, event, f"storm: {event.data['bad']:.0f} of {event.data['assessed']:.0f} nodes look bad at once")


@_on(ev.SensorsDoubted)
def _sensors_doubted(state: DurableState, event: Event[ev.SensorsDoubted]) -> None:
    _hold(state, event, f"sensors contradict service by {event.data['disagreement']:.3f}")


@_on(ev.InvariantBreached)
def _invariant_breached(state: DurableState, event: Event[ev.InvariantBreached]) -> None:
    _hold(state, event, f"invariant {event.data['invariant']} does not hold")


def _hold(state: DurableState, event: Event, reason: str) -> None:
    # A cause that needs an operator replaces a retried one, and any cause replaces a self-ending one; otherwise
    # the first one stays.
    current = state.safe_mode_cause
    if current in SELF_ENDING or (current in RETRIED and event.kind not in SELF_ENDING | RETRIED):
        state.safe_mode, state.safe_mode_cause, state.safe_mode_since_s = reason, event.kind, event.at_s


@_on(ev.SafeModeLeft)
def _safe_mode_left(state: DurableState, event: Event) -> None:
    state.safe_mode = state.safe_mode_cause = None
    for group in state.all_groups:
        group.failed_rollback = None  # whoever ends SAFE_MODE accepts the present values
    state.last_disturbance_s = event.at_s


@_on(ev.Resumed)
def _resumed(state: DurableState, event: Event) -> None:
    state.pause = None
    state.last_disturbance_s = event.at_s


@_on(ev.PauseRequested)
def _pause_requested(state: DurableState, event: Event[ev.PauseRequested]) -> None:
    already_paused = state.phase is Phase.PAUSED  # it is prolonged, or shortened
    state.pause = from_event(records.PauseRecord, event, since_s=event.at_s, acknowledged=already_paused)


@_on(ev.Paused)
def _paused(state: DurableState, event: Event[ev.Paused]) -> None:
    if state.pause is None:
        raise KeyError("a pause that was asked for")
    state.pause.acknowledged, state.pause.since_s = True, event.at_s


@_on(ev.SlownessAccepted)
def _slowness_accepted(state: DurableState, event: Event[ev.SlownessAccepted]) -> None:
    _service(state, event.data["service"]).accepted = from_event(records.AcceptedSlowness, event, at_s=event.at_s)


@_on(ev.ServicePaused)
def _service_paused(state: DurableState, event: Event[ev.ServicePaused]) -> None:
    pause = from_event(records.PauseRecord, event, since_s=event.at_s, acknowledged=True)
    _service(state, event.data["service"]).pause = pause


@_on(ev.ServiceResumed)
def _service_resumed(state: DurableState, event: Event[ev.ServiceResumed]) -> None:
    _service(state, event.data["service"]).pause = None


@_on(ev.DeploymentStarted)
def _deployment_started(state: DurableState, event: Event[ev.DeploymentStarted]) -> None:
    service = _service(state, event.data["service"])
    # A deployment that is extended has started servers already.
    since_s = event.at_s if service.deployment is None else service.deployment.since_s
    service.deployment = from_event(records.PauseRecord, event, since_s=since_s, acknowledged=True)


@_on(ev.DeploymentEnded)
def _deployment_ended(state: DurableState, event: Event[ev.DeploymentEnded]) -> None:
    _service(state, event.data["service"]).deployment = None


@_on(ev.Command)
def _commanded(state: DurableState, event: Event[ev.Command]) -> None:
    data = event.data
    if (key := data.get("key")) is None:
        return
    answer = {
        "asked": data.get("asked"),
        "accepted": data.get("accepted"),
        "answer": data.get("answer"),
        "guard": data.get("guard"),
    }
    if "refusal" in data:
        answer["refusal"] = data["refusal"]
    if "proposal" in data:
        answer["proposal"] = data["proposal"]
    state.commands[str(key)] = answer
    while len(state.commands) > COMMANDS_KEPT:
        del state.commands[next(iter(state.commands))]


@_on(ev.ExemptionEnded)
def _exemption_ended(state: DurableState, event: Event[ev.ExemptionEnded]) -> None:
    del state.exemptions[event.data["node"]]


@_on(ev.NodeExempted)
def _exempted(state: DurableState, event: Event[ev.NodeExempted]) -> None:
    kind = ExemptionKind(event.data["kind"])
    state.exemptions[event.data["node"]] = from_event(records.Exemption, event, kind=kind)


@_on(ev.ProposalWritten)
def _proposal_written(state: DurableState, event: Event[ev.ProposalWritten]) -> None:
    """Add a proposal; if there are too many, drop the oldest closed ones."""
    values = {"status": ProposalStatus.PROPOSED, "written_s": event.at_s, "since_s": event.at_s}
    record = from_event(records.ProposalRecord, event, previous=event.data.get("from"), **values)
    state.proposals[record.id] = record
    closed = [name for name, proposal in state.proposals.items() if proposal.over]
    for name in closed[: max(0, len(state.proposals) - records.RECORDS_KEPT)]:
        del state.proposals[name]


@_on(ev.ProposalDecided)
def _proposal_decided(state: DurableState, event: Event[ev.ProposalDecided]) -> None:
    record, status = state.proposals[event.data["id"]], ProposalStatus(event.data["status"])
    record.move(status, event.at_s, actor=event.data["by"], reason=str(event.data.get("reason", "")))


@_on(ev.ProbeIntended)
def _probe_intended(state: DurableState, event: Event[ev.ProbeIntended]) -> None:
    state.probes[event.data["probe"]] = dict(event.data)


@_on(ev.ProbeEnded)
def _probe_ended(state: DurableState, event: Event[ev.ProbeEnded]) -> None:
    state.last_disturbance_s = event.at_s


def _trust_after(trust: float, *, kept: bool) -> float:
    from metrics.haru.tuning import trust_after  # noqa: PLC0415 - a fleet has no trials, and does not load the model

    return trust_after(trust, kept=kept)
