"""Phase IV: corrects parameters while KPIs are outside their limits, then writes improvement proposals.

Also derives what the present state contributes to the outcome, for the end of a run and for each report of a daemon.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy, deepcopy
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from controller.config.settings import Config
from controller.loop.lifecycle.cleanup import still_isolated
from controller.loop.loop import Loop
from controller.loop.phases.session import Session, Ticking
from controller.loop.proposal_terms import RELOAD, TRIAL, ProposalFailedError
from controller.proposals.builder import propose, write, written
from controller.proposals.expected_effects import SettingsReplay, tick_s
from controller.proposals.findings import Finding, Situation
from controller.views.report.event_text import named, vocabulary
from controller.views.report.likely_cause import likely_cause
from controller.views.report.run_record import RunRecord
from controller.views.telemetry.server_states import unseen_nodes
from metrics.assessment import Assessment
from metrics.kpi import KpiStatus
from metrics.number_text import counted
from metrics.observation import Capability
from metrics.parameters import Parameters
from state.exit_codes import CheckResult, CheckStatus, Facts, PhaseResult, decide
from state.governor import Governor
from state.governor_inputs import CorrectionsClosed, CorrectionsOpened, SettingsBrought, view_nodes
from state.journal.records import OPEN, DurableState, GroupState, ProposalStatus
from state.journal.replay import DOUBTS
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, EventKind, Phase
from state.machine.event_fields import is_a
from state.nodes.guards.guards import Guard

if TYPE_CHECKING:
    from controller.recordings.recording import Recording
    from metrics.haru.plant_model import Contradiction

CORRECTION_TICKS_MAX = 300
_OUTSIDE = (KpiStatus.WARNING, KpiStatus.CRITICAL)
DELTA_TICKS = 10  # window of ΔΛ; a correction itself changes λ_opt


def improvement(session: Session, directory: Path, command: str) -> Ticking[PhaseResult]:
    """Run the phase; `directory` is for the proposals, `command` is the command line that starts such a run."""
    started_s = session.loop.now_s
    corrections = yield from _corrections(session, session.loop.unhealthy())
    checks = (corrections, _proposals(session, directory, command))
    return PhaseResult(Phase.PHASE_IV, checks, started_s, session.loop.now_s)


def _corrections(session: Session, unhealthy: tuple[str, ...]) -> Ticking[CheckResult]:
    name = "improvement.corrections"
    reason = _why_not(session, unhealthy)
    if reason is not None:
        return CheckResult(name, CheckStatus.SKIPPED, reason, required=False, only_reported=session.dry_run)
    if not unhealthy:
        return CheckResult(name, CheckStatus.PASSED, "no KPI is outside its limits: nothing to correct", 0, None)
    state = session.loop.governor.state
    first_event = len(session.record.events)
    trials_before = state.trials
    session.loop.submit(CorrectionsOpened())
    for _ in range(CORRECTION_TICKS_MAX):
        observed = yield
        healthy = not observed.assessment.unhealthy(trusted=True)
        exhausted = any(session.loop.now_s < group.exhausted_until_s for group in state.all_groups)
        if state.phase is not Phase.HEALING and (healthy or exhausted or state.phase is Phase.SAFE_MODE):
            break
    session.loop.submit(CorrectionsClosed())
    while state.open_trials:
        yield
    for _ in range(session.config.schedule.persistence_ticks + DELTA_TICKS):
        if not session.loop.unhealthy():
            break
        yield
    new = session.record.events[first_event:]
    trials_kept = sum(recorded.event.kind is EventKind.TRIAL_KEPT for recorded in new)
    refused = [str(e.event.reason) for e in new if e.event.kind is EventKind.ACTION_REFUSED]
    tried = state.trials - trials_before
    if refused:
        text = f"the plant refused a correction: {refused[0]}"
        return CheckResult(name, CheckStatus.FAILED, text, len(refused), 0, "trials", required=False)
    if not tried:
        return CheckResult(name, CheckStatus.SKIPPED, "0 corrections tried: none was due or allowed", required=False)
    text = f"{tried} corrections tried, {trials_kept} kept"
    return CheckResult(name, CheckStatus.PASSED, text, trials_kept, None, "trials")


def _why_not(session: Session, unhealthy: tuple[str, ...]) -> str | None:
    phase = session.loop.governor.state.phase
    if phase is not Phase.PHASE_IV:
        return f"nothing is changed in {phase}"
    if not unhealthy:
        return None
    if not session.offers(Capability.PARAMETERS):
        return "the plant offers no parameters"
    if not session.config.auto_apply or not session.config.healing.enabled or session.dry_run:
        return "corrections are left to operators (healing.auto_apply = false)"
    return None


def _proposals(session: Session, directory: Path, command: str) -> CheckResult:
    name = "improvement.proposal"
    loop = session.loop

    def replayed(last_s: float) -> Recording:
        from controller.recordings.plant import recorded  # noqa: PLC0415 - most runs replay nothing

        session.writer.flush(must_succeed=True)
        return recorded(session.store, "this run", last_s=last_s)

    situation = current_situation(
        session.record,
        loop.governor,
        session.config,
        loop,
        replayed,
        command=command,
        settable=session.offers(Capability.PARAMETERS),
        now_s=loop.now_s,
        journal_tip=loop.journal_tip,
    )
    try:
        proposals = propose(session.record, situation)
        paths = write(proposals, directory)
    except ProposalFailedError as error:
        return CheckResult(name, CheckStatus.FAILED, str(error))
    session.record.proposals.extend(proposals)
    for proposal in proposals:
        session.loop.submit(written(proposal))
    text = f"{counted(len(paths), 'proposal')} written"
    return CheckResult(name, CheckStatus.PASSED, text, len(paths), None, "proposals")


def current_situation(
    record: RunRecord,
    governor: Governor,
    config: Config,
    loop: Loop | None,
    replayed: Callable[[float], Recording],
    **facts: Any,  # noqa: ANN401 - fields of different types
) -> Situation:
    """The input for proposals, besides the record.

    Args:
        record: the run so far.
        governor: decides, with its durable state.
        config: the current configuration.
        loop: over the plant; None while none is connected.
        replayed: reads the telemetry of so many seconds, on which proposed settings are tested.
        facts: further fields of the situation.
    """
    assessment, parameters = (None, None) if loop is None else (loop.assessment, loop.parameters)
    state = governor.state
    return Situation(
        config=config,
        parameters=parameters,
        unhealthy=() if loop is None else _unhealthy_by_good_sensors(loop),
        environment=None if assessment is None else assessment.environment,
        contradiction=_contradiction(assessment, parameters),
        trust=state.trust,
        groups={"": GroupState(state.trial, healing=copy(state.healing)), **deepcopy(state.groups)},
        forecasts=() if assessment is None else assessment.limit_forecasts,
        under_way="a trial" if state.trial is not None else "an isolation" if state.intents else "",
        doubted=state.safe_mode_cause in DOUBTS,
        bad_sensors=() if assessment is None else assessment.bad_sensors,
        wells=sorted(state.wells),
        blocked=sorted(state.blocked),
        repairs={node: replace(repair) for node, repair in state.repairs.items()},
        rehearsal=SettingsReplay(replayed, config, nodes=record.nodes, tick_s=tick_s(record.history.plant_time_s)),
        **facts,
    )


def _unhealthy_by_good_sensors(loop: Loop) -> tuple[str, ...]:
    """The KPIs outside their limits, except those that known bad sensors explain."""
    if loop.assessment is None or not loop.assessment.bad_sensors:
        return loop.unhealthy()
    return tuple(name for name in loop.unhealthy() if name in loop.assessment.unhealthy(trusted=True))


def _contradiction(assessment: Assessment | None, parameters: Parameters | None) -> Contradiction | None:
    """What the identified environment does not explain of the present; None without one, as in a fleet."""
    if assessment is None or assessment.environment is None:
        return None
    from state.qecs.gate import contradicted  # noqa: PLC0415 - fleets do not load the model

    return contradicted(assessment, parameters)


def unjudged(assessment: Assessment | None, *, is_fleet: bool = False) -> str | None:
    """Why there is no verdict on the nodes: more than half of some cluster have no evidence; else None."""
    view = None if assessment is None else view_nodes(assessment)
    nodes = unseen_nodes(assessment)
    if view is None or not nodes:
        return None
    topology = view.topology
    clusters = len(view.topology.clusters)
    unseen = np.bincount(topology.cluster_of[[topology.index[node] for node in nodes]], minlength=clusters)
    serving = np.bincount(topology.cluster_of[view.active], minlength=clusters)
    if not (2 * unseen > serving).any():
        return None
    lack = "servers have no data" if is_fleet else "nodes have no evidence"
    return f"{len(nodes)} of {int(serving.sum())} {lack}: {named(nodes)}"


def describe_blocked(guards: Mapping[str, str], unseen: Sequence[str]) -> tuple[str, ...]:
    """The bad nodes in service, each as "subject (guard)", with the nodes whose missing evidence is the reason."""
    details: dict[str, str] = {Guard.EVIDENCE_NODES: f": no evidence of {named(unseen)}"} if unseen else {}
    return tuple(f"{subject} ({guard}{details.get(guard, '')})" for subject, guard in guards.items())


def final_facts(record: RunRecord, governor: Governor, config: Config, loop: Loop) -> Facts:
    """What the present state of the plant contributes to the outcome of a run."""
    missing = record.history.not_known(record.catalogue, config.schedule.persistence_ticks)
    is_fleet = vocabulary(record.system).is_fleet
    unit = "intervals" if is_fleet else "ticks"
    undecided = [
        f"{name} is not known at the end: " + (f"no value for {ticks} {unit}" if ticks else "most values are missing")
        for name, ticks in missing.items()
    ]
    if nodes := unjudged(loop.assessment, is_fleet=is_fleet):
        undecided.append(nodes)
    unhealthy = loop.unhealthy()
    guards = governor.blocking_guards()
    if is_fleet and governor.state.wells and loop.assessment is not None:  # with a bad server, one value is no chance
        outside = (kpi.name for kpi in loop.assessment.kpis.values() if kpi.status in _OUTSIDE)
        unhealthy = tuple(dict.fromkeys((*unhealthy, *outside)))
    return Facts(
        undecided=tuple(undecided),
        safe_mode=_failure_behind_safe_mode(governor.state),
        blocked=describe_blocked(guards, unseen_nodes(loop.assessment)),
        unhealthy=unhealthy,
        blocked_subjects=tuple(guards),
        likely_cause=likely_cause(loop.assessment, loop.parameters, governor.policy.gravity_critical),
        bad_in_service=tuple(sorted(governor.state.wells - guards.keys())),
        alarm=record.alarm,
    )


def _failure_behind_safe_mode(state: DurableState) -> str | None:
    """Why SAFE_MODE holds; None if it does not, or only waits for the result of a phase."""
    return None if state.safe_mode_cause is EventKind.PHASE_UNDECIDED else state.safe_mode


def frozen(record: RunRecord, governor: Governor, config: Config, loop: Loop | None) -> RunRecord:
    """Copy the record as it is now, with the verdict that a run would have; the copy never changes.

    `loop` is None while no plant is connected.

    A daemon never reaches Phase IV; proposals are written with each report instead. Only the latest result of each
    phase counts for the verdict.
    """
    latest = {result.phase: result for result in record.phases}
    state = governor.state
    open_phases = [state.phase] if state.phase in BEFORE_GOVERNING else []
    now_s = record.history.plant_time_s[-1] if record.history.plant_time_s else 0.0
    proposals = CheckResult("improvement.proposal", CheckStatus.PASSED, "proposals are written with each report")
    phases = (*latest.values(), PhaseResult(Phase.PHASE_IV, (proposals,), now_s, now_s))
    facts = Facts(
        undecided=("the governed system is not connected",),
        safe_mode=_failure_behind_safe_mode(state),
        blocked=governor.blocked(),
        blocked_subjects=tuple(governor.blocking_guards()),
    )
    if loop is not None:
        facts = final_facts(record, governor, config, loop)
    undecided = (*(f"{phase} is not over" for phase in open_phases), *facts.undecided)
    topology = None if loop is None else loop.topology
    drifting = (
        ()
        if loop is None or loop.assessment is None
        else [forecast.kpi for forecast in loop.assessment.limit_forecasts]
    )
    return replace(
        record,
        nodes=0 if topology is None else len(topology.nodes),
        clusters=0 if topology is None else len(topology.clusters),
        history=deepcopy(record.history),
        phases=list(phases),
        events=list(record.events),
        anomalies=list(record.anomalies),
        forecasts={kpi: dated for kpi, dated in record.forecasts.items() if kpi in drifting},
        refusals=dict(record.refusals),
        outcome=decide(replace(facts, phases=phases, undecided=undecided)),
        unseen=() if loop is None else unseen_nodes(loop.assessment),
        weak=() if loop is None or loop.assessment is None else loop.assessment.weak,
        still_isolated=still_isolated(state),
    )


def brought(state: DurableState, config: Config, author: str) -> list[SettingsBrought]:
    """Compare a configuration, loaded by `author`, with the approved and applied proposals of settings."""
    return [
        SettingsBrought(record.id, author, _lacking(record.settings, config))
        for record in state.proposals.values()
        if record.status in (ProposalStatus.APPROVED, ProposalStatus.APPLIED) and record.settings
    ]


def _lacking(settings: Mapping[str, object], config: Config) -> str:
    """The settings that differ from the proposal, e.g. "isolation.quorum is 3 and not 4"."""
    current = config.model_dump()
    texts = []
    for path, proposed in settings.items():
        section, _, name = path.partition(".")
        value = current.get(section, {}).get(name)
        if value != proposed:
            texts.append(f"{path} is {value} and not {proposed}")
    return ", ".join(texts)


def new_proposals(
    record: RunRecord, situation: Situation, earlier: Iterable[Mapping[str, Any]]
) -> list[dict[str, object]]:
    """The proposals that follow from `record`, without those that are already proposed, approved or rejected.

    Two proposals are equal if they have the same kind and subject, whatever the values. After a change of settings,
    only later evidence leads to another change of them. While a proposal with a trial is open, no other trial is
    proposed, since each is based on the current parameters.

    Args:
        record: the present record.
        situation: the further input for proposals.
        earlier: earlier proposals, which are read one at a time, since months of them take tens of megabytes.
    """
    if not record.history.plant_time_s:
        return []
    settled = (ProposalStatus.PROPOSED, ProposalStatus.APPROVED, ProposalStatus.REJECTED)
    applied_s = {
        recorded.event.data["id"]: recorded.event.at_s
        for recorded in record.events
        if is_a(recorded.event, ev.ProposalDecided) and recorded.event.data["status"] == ProposalStatus.APPLIED
    }
    already_proposed = set[tuple[str, str]]()
    since_s = dict[tuple[str, str], float]()
    trial_open = False
    for proposal in earlier:
        keys = [(str(proposal["kind"]), str(name)) for name in proposal.get("subjects", ())]
        if proposal.get("carried_out_by") == RELOAD and proposal["status"] in (
            ProposalStatus.APPLIED,
            ProposalStatus.VERIFIED,
        ):
            at_s = applied_s.get(proposal["id"], proposal.get("written_s") or 0.0)  # the event may be forgotten
            since_s |= {key: max(at_s, since_s.get(key, at_s)) for key in keys}
        if (proposal.get("expires_s") or 0.0) > situation.now_s:
            already_proposed.update(keys if proposal["status"] in settled else ())
            trial_open = trial_open or (proposal.get("carried_out_by") == TRIAL and proposal["status"] in OPEN)

    def wanted(finding: Finding) -> bool:
        return finding.kind != "none" and not finding.passing and not (finding.parameters and trial_open)

    return propose(record, replace(situation, already_proposed=frozenset(already_proposed), since_s=since_s), wanted)
