"""Accepts or refuses the commands of operators.

A command passes the same guards as the policy's own decisions, except those that protect against bad evidence: an
operator may act during a storm, with doubted sensors, and in a SAFE_MODE caused by these alone. The answer and the
journal name the overruled guards.

Every command is journaled with its author, reason and answer. A repeated idempotency key gets the same answer without a
further effect; if it is reused for another command, that is refused.

A pause begins once every action has a reply or is marked unknown, an open trial is rolled back, and the changes of a
probe are undone. From then on only time limits are renewed, until an operator resumes or the pause expires.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from metrics.kpi import KpiStatus
from metrics.notation import PLAIN
from metrics.observation import ServiceId
from metrics.parameters import Parameters
from metrics.shell_text import iace_command
from metrics.time_text import duration
from state import action as cmd
from state.action import Refusal
from state.governor_inputs import Answer, Assessed, Commanded, Draft, SettingsBrought
from state.healing import Change, HealingPolicy, Trials
from state.healing.declarations import Role
from state.journal import records
from state.journal.records import POLICY, DurableState, ProposalRecord, ProposalStatus
from state.journal.repair_records import UNDER_WAY, RepairStage
from state.journal.replay import SELF_ENDING
from state.machine import event_fields as ev
from state.machine.event import Phase
from state.machine.return_causes import ReturnCause
from state.machine.state_machine import PAUSABLE
from state.nodes import slowness
from state.nodes.actions import bad_hosts, zones
from state.nodes.actions.intents import restore
from state.nodes.guards.candidate import IsolationOrder
from state.nodes.guards.guards import SAFETY_GUARDS, AllowedActions, Guard
from state.nodes.node_governance import NodeGovernance

VERIFIED_AFTER_S = 600.0  # without SAFE_MODE or a pause, after which changed settings count as verified
SUBMISSION_LIFETIME_S = 3600.0  # submitted values that guards have held back for so long are outdated
WATCHING = frozenset({Phase.GOVERNING, Phase.ISOLATING, Phase.HEALING})


class ProposalGovernance:
    """The proposals of one plant; every durable change goes through the draft, and `trials` tries them.

    An approved change of parameters passes the same guards as any other trial, waits while one of them forbids it, and
    is measured, kept or rolled back like any other. It expires when the parameters that it was based on have changed,
    and waits while the model does not expect it to help.

    Changed settings are applied by a reload. They count as verified after some time without problems, which proves only
    that they do no obvious harm. They count as rolled back if a reload or a restart loads other values.

    Volatile: the latest observation.
    """

    def __init__(self, trials: Trials, policy: HealingPolicy) -> None:
        self._trials = trials
        self._policy = policy
        self._latest: Assessed | None = None

    def objection(self, record: ProposalRecord) -> str | None:
        """Why a proposal cannot be approved now, or None."""
        return None if self._latest is None else self._outdated(record, self._latest) or _useless(record, self._latest)

    def submit(self, draft: Draft, written: Mapping[str, float | str], commanded: Commanded) -> str:
        """Record a person's values as an approved proposal, and return its id."""
        present = None if self._latest is None else self._latest.parameters
        if present is None:
            raise _RefusedError("the governed system shows no parameters at present", Guard.CAPABILITY)
        values = {name: self._value(name, value) for name, value in written.items()}
        objection = self._policy.objection(present, values)
        _check(not objection, objection)
        groups = {self._policy.group_of([name]) for name in values}
        _check(len(groups) == 1, "these parameters affect different KPIs, so try them one after the other")
        _check(present | values != present, "these values apply already")
        origin = repr((sorted(values.items()), commanded.by, draft.now_s, list(draft.state.proposals)))
        name = f"p-{hashlib.sha256(origin.encode()).hexdigest()[:12]}"
        draft.record(
            ev.ProposalWritten,
            id=name,
            sha256="",
            expires_s=draft.now_s + SUBMISSION_LIFETIME_S,
            parameters=dict(values),
            settings=None,
            direction=records.SUBMITTED,
            **ev.origin(present.as_dict()),
        )
        _decide(draft, draft.state.proposals[name], ProposalStatus.APPROVED, commanded.actor, commanded.reason)
        with draft.in_group(groups.pop()):
            if draft.state.trial is not None and draft.state.trial.proposal is None:
                self._trials.interrupt(draft, f"the values of {commanded.by} come first")
        return name

    def _value(self, name: str, written: float | str) -> float:
        try:
            return self._policy.notations.get(name, PLAIN).value(written)
        except ValueError as error:
            raise _RefusedError(f"{name}: {error}") from None

    def _group_of(self, record: ProposalRecord) -> str:
        return self._policy.group_of(record.parameters or ())

    def _outdated(self, record: ProposalRecord, tick: Assessed) -> str | None:
        """Why the parameters of a proposal can no longer be tried; None if they can."""
        if record.parameters is None or tick.parameters is None:
            return self._changed_since(record, tick)
        if objection := self._policy.objection(tick.parameters, record.parameters):
            return objection
        if record.direction == records.SUBMITTED:  # a person has chosen them, whatever applies until then
            return None
        if record.direction == records.APPROVED_SEARCH and self._limits_hold(record, tick):
            return "no limit is broken any more"
        return self._changed_since(record, tick)

    def _limits_hold(self, record: ProposalRecord, tick: Assessed) -> bool:
        """Whether all limits are known to hold. After a restart, or without values, a KPI is unknown for a while."""
        limits = self._policy.of_group(self._group_of(record)).limits
        # A system need not publish the default KPIs, but one that its owner has declared is missing.
        absent = tick.assessment.unpublished - {target.name for target in limits.own}
        verdicts = tick.assessment.trusted_kpis
        names = (limits.targets.keys() & verdicts.keys()) - absent
        return bool(names) and all(verdicts[name].persistent is KpiStatus.HEALTHY for name in names)

    def _changed_since(self, record: ProposalRecord, tick: Assessed) -> str | None:
        """Name the parameters that have changed since the proposal was made; None if none has.

        A slow parameter follows a rule of its own and does not affect the others, so it counts only if the proposal
        changes it. Those of other groups do not count either.
        """
        names = self._policy.of_group(self._group_of(record)).known_names
        current = {} if tick.parameters is None else tick.parameters.only(names).as_dict()
        slow = {parameter.name for parameter in self._policy.parameters if parameter.role is Role.SLOW}
        ignored = slow.difference(record.parameters or ())
        changed = [
            f"{name} is {current[name]:g}, was {value:g}"
            for name, value in (record.previous or {}).items()
            if current.get(name, value) != value and name not in ignored
        ]
        return f"it is based on parameters that have changed since: {', '.join(changed)}" if changed else None

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """End proposals that are overdue or based on outdated parameters; verify settings after some time."""
        state = draft.state
        self._latest = tick
        busy = {self._policy.group_of(trial.previous) for trial in state.open_trials}
        for record in list(state.proposals.values()):
            is_idle = self._group_of(record) not in busy
            if record.overdue(draft.now_s):
                _decide(draft, record, ProposalStatus.EXPIRED, records.EXPIRY, _why_overdue(record))
            elif record.status is ProposalStatus.APPLIED and record.trial is not None and not busy:
                # A snapshot of an earlier release has no final status for a trial that proved nothing.
                _decide(draft, record, ProposalStatus.KEPT, records.TRIAL, record.reason)
            elif record.open and state.is_governing and is_idle:
                reason = self._outdated(record, tick)
                if reason is not None:
                    _decide(draft, record, ProposalStatus.EXPIRED, POLICY, reason)
            elif _in_force(record) and state.phase in WATCHING:
                since_s = max(record.since_s, state.last_disturbance_s)
                if draft.now_s - since_s >= VERIFIED_AFTER_S:
                    reason = f"applied for {VERIFIED_AFTER_S:g} s without SAFE_MODE or a pause"
                    _decide(draft, record, ProposalStatus.VERIFIED, POLICY, f"{reason}; its effect was not measured")

    def settle(self, draft: Draft, loaded: SettingsBrought) -> None:
        """Record that a reload or a restart has applied approved settings, or reverted applied ones."""
        record = draft.state.proposals[loaded.proposal]
        if record.status is ProposalStatus.APPROVED and not loaded.lacking:
            _decide(draft, record, ProposalStatus.APPLIED, loaded.by, "its settings were loaded")
        elif _in_force(record) and loaded.lacking:
            _decide(draft, record, ProposalStatus.ROLLED_BACK, loaded.by, loaded.lacking)

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> bool:
        """Begin the trial of each group's oldest approved change of parameters, if no guard forbids it.

        Returns:
            whether a person's own values are waiting, so that IACE must begin no other trial.
        """
        oldest: dict[str, ProposalRecord] = {}
        for record in draft.state.proposals.values():
            if record.status is ProposalStatus.APPROVED and record.parameters is not None:
                oldest.setdefault(self._group_of(record), record)
        is_waiting = False
        for group, record in oldest.items():
            with draft.in_group(group):
                is_waiting |= self._start(draft, tick, forbidden_by, record)
        return is_waiting

    def _start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, record: ProposalRecord) -> bool:
        if tick.parameters is None or draft.state.trial is not None:
            return False
        if _useless(record, tick) is not None:
            draft.refuse(Refusal("heal", "environment_moved", record.id, 1.0, 0.0, draft.now_s))
            return False
        reason = f"proposal {record.id}, approved by {record.by}"
        change = Change(record.direction, _target(record, tick.parameters), reason)
        self._trials.carry_out(draft, tick, forbidden_by, change, record.id)
        return record.direction == records.SUBMITTED


def _why_overdue(record: ProposalRecord) -> str:
    reason = "its time limit has passed"
    if record.status is ProposalStatus.PROPOSED or record.parameters is not None:
        return reason
    if record.settings is not None:
        return f"{reason} without a reload with its settings"
    return f"{reason}; IACE cannot see whether a person has carried it out"


def _target(record: ProposalRecord, parameters: Parameters) -> Parameters:
    return parameters | (record.parameters or {})


def _in_force(record: ProposalRecord) -> bool:
    """Whether its settings are applied, and neither reverted nor verified."""
    return record.status is ProposalStatus.APPLIED and record.settings is not None


def _decide(draft: Draft, record: ProposalRecord, status: ProposalStatus, actor: str, reason: str) -> None:
    draft.record(ev.ProposalDecided, id=record.id, status=status.value, by=actor, reason=reason)


def _useless(record: ProposalRecord, tick: Assessed) -> str | None:
    """Why the model no longer expects its own proposal to help in the present environment, or None."""
    environment = tick.assessment.environment
    parameters = tick.parameters
    if record.direction != records.GRAY_BOX or environment is None or parameters is None:
        return None
    from metrics.haru.tuning import outlook  # noqa: PLC0415 - fleets do not load the model

    present, proposed = (outlook(environment, p).objective for p in (parameters, _target(record, parameters)))
    if proposed < present:
        return None
    return (
        f"the environment has changed: the model now expects an objective of {proposed:.4f}, and {present:.4f} without"
    )


PAUSE_MAX_S = 7 * 24 * 3600.0  # a longer pause is likely to be forgotten
DEPLOYMENT_MAX_S = 24 * 3600.0
ISOLATION_MAX_S = 7 * 24 * 3600.0
RESTORED_EXEMPTION_S = 600.0  # shortest exemption of a node that an operator restores without evidence of its health
EXEMPTION_MAX_S = 366 * 24 * 3600.0  # a longer exemption belongs in the configuration
NO_FINDINGS = "the audit of the ledger has no finding to accept"

# For these guards the observed value and the limit explain the refusal; for the others they do not.
_MEASURED = SAFETY_GUARDS | {Guard.RATE, Guard.MINUTE_RATE}


class _RefusedError(Exception):
    """A command is refused, by a guard if one is given."""

    def __init__(self, text: str, guard: str | None = None, refusal: Refusal | None = None, advice: str = "") -> None:
        super().__init__(text)
        self.answer = Answer(accepted=False, text=text, guard=guard, refusal=refusal, advice=advice)


def _check(holds: object, text: str, guard: str | None = None) -> None:
    """Refuse the command unless this condition holds."""
    if not holds:
        raise _RefusedError(text, guard)


def accepted_findings(findings: str) -> str:
    """The answer to the command that ends these findings of the ledger's audit."""
    return f"accepted, and no longer reported: {findings}"


def _accept_ledger(_draft: Draft, _command: cmd.AcceptLedger, commanded: Commanded, _allowed: AllowedActions) -> Answer:
    _check(commanded.findings, NO_FINDINGS)
    return _accepted(accepted_findings(commanded.findings))


class OperatorCommands:
    """Handles commands; every durable change goes through the draft.

    In a paused service no action starts, and isolated nodes stay isolated; other services are not affected. During a
    deployment, servers that it has started are not isolated, because judging a new release is up to the deployment
    pipeline.
    """

    def __init__(self, nodes: NodeGovernance, trials: Trials, proposals: ProposalGovernance) -> None:
        self._nodes = nodes
        self._trials = trials
        self._proposals = proposals
        self._handlers: dict[type, Callable[[Draft, Any, Commanded, AllowedActions], Answer]] = {
            cmd.Pause: self._pause,
            cmd.Resume: self._resume,
            cmd.StartDeployment: self._start_deployment,
            cmd.EndDeployment: self._end_deployment,
            cmd.Approve: self._approve,
            cmd.ClearSafeMode: self._clear_safe_mode,
            cmd.AcceptLedger: _accept_ledger,
            cmd.Isolate: self._isolate,
            cmd.Restore: self._restore,
            cmd.Repair: self._repair,
            cmd.Exempt: self._exempt,
            cmd.EndExemption: self._end_exemption,
            cmd.Propose: lambda *_: _accepted("a report is being written; new proposals will be listed in a moment"),
            cmd.TryParameters: self._try_parameters,
            cmd.DecideProposal: self._decide_proposal,
        }

    def take(self, draft: Draft, commanded: Commanded, allowed: AllowedActions) -> None:
        """Accept or refuse one command; the answer becomes part of the decision."""
        command = cmd.described(commanded.command)
        key = commanded.key
        previous = None if key is None or commanded.failed is not None else draft.state.commands.get(key)
        if previous is not None:
            if previous["asked"] == command:
                draft.answer = Answer.repeat(previous)
            else:
                text = f"idempotency key {key} was already used for another command"
                draft.answer = Answer(accepted=False, text=text, repeated=True)
            return
        try:
            _check(commanded.failed is None, str(commanded.failed))  # a repeated key gets this answer from now on
            answer = self._handlers[type(commanded.command)](draft, commanded.command, commanded, allowed)
        except _RefusedError as refused:
            answer = refused.answer
        fields: type[ev.Command] = ev.Commanded if answer.accepted else ev.CommandRefused
        draft.record(
            fields,
            asked=command,
            by=commanded.actor,
            reason=commanded.reason,
            key=key,
            accepted=answer.accepted,
            answer=answer.text,
            guard=answer.guard,
            refusal=answer.refusal_fields(),
            proposal=answer.proposal,
            overruled=list(answer.overruled) or None,
        )
        draft.answer = answer

    def advance(self, draft: Draft) -> None:
        """Acknowledge pauses; end pauses, deployments, exemptions and requests for approval as time passes."""
        state = draft.state
        for node, exemption in sorted(state.exemptions.items()):
            if exemption.left_s(draft.now_s, draft.clock_s) <= 0:
                draft.record(ev.ExemptionEnded, node=node, by=records.EXPIRY)
        for service, record in sorted(state.services.items()):
            if _is_over(record.pause, draft):
                draft.record(ev.ServiceResumed, service=service, by=records.EXPIRY)
            if _is_over(record.deployment, draft):
                draft.record(ev.DeploymentEnded, service=service, by=records.EXPIRY)
        for node, request in sorted(state.requests.items()):
            exempt = state.exemptions.get(node)
            reasons = (
                (
                    (request.cluster if request.to_backup else node) not in state.wells and not request.to_cordon,
                    "it has recovered or no longer exists",
                ),
                (exempt is not None and exempt.holds(draft.now_s, draft.clock_s), "it is exempt from isolation"),
                (not self._nodes.needs_approval(node), "the mode of its service has changed"),
                (draft.now_s >= request.until_s, "it was not approved in time"),
            )
            reason = next((reason for is_over, reason in reasons if is_over), None)
            if reason is not None:
                draft.record(ev.IsolationRequestEnded, node=node, reason=reason)
        self._acknowledge_pause(draft)
        if state.phase is Phase.PAUSED and _is_over(state.pause, draft):
            self._resume_governing(draft, records.EXPIRY)

    def _acknowledge_pause(self, draft: Draft) -> None:
        state = draft.state
        if state.pause is not None and state.is_repairing:
            draft.record(ev.RepairsEnded)
        can_acknowledge = state.pause is not None and not state.pause.acknowledged and state.phase in PAUSABLE
        if can_acknowledge and not (state.open_trials or state.probes) and all(i.reply for i in state.intents.values()):
            draft.record(ev.Paused)

    def _resume_governing(self, draft: Draft, actor: records.Actor) -> None:
        draft.record(ev.Resumed, by=actor)
        self._nodes.restart()

    def _pause(self, draft: Draft, command: cmd.Pause, commanded: Commanded, _allowed: AllowedActions) -> Answer:
        state = draft.state
        lasts = duration(command.for_s)
        if command.service is not None:
            self._check_service(command.service)
            _check_duration(command.for_s, PAUSE_MAX_S, "a pause")
            record = state.services.get(command.service)
            if record and (longer := _longer_pause(draft, record.pause, command, commanded)):
                return longer
            draft.record(ev.ServicePaused, service=command.service, **_limited(draft, commanded, command.for_s))
            return _accepted(f"{_named(command.service)} is paused for {lasts}; other services are not affected")
        correcting = state.phase is Phase.HEALING and state.machine.came_from is Phase.PHASE_IV
        _check(
            not correcting and state.phase in (*PAUSABLE, Phase.HEALING, Phase.PAUSED),
            f"the controller cannot be paused in {Phase.PHASE_IV if correcting else state.phase}",
        )
        _check_duration(command.for_s, PAUSE_MAX_S, "a pause")
        if longer := _longer_pause(draft, state.pause, command, commanded):
            return longer
        draft.record(ev.PauseRequested, **_limited(draft, commanded, command.for_s))
        self._trials.interrupt(draft, f"paused by {commanded.by}")
        self._acknowledge_pause(draft)
        if state.phase is Phase.PAUSED:
            return _accepted(f"paused for {lasts}: no server is isolated or readmitted meanwhile")
        return _accepted(f"no new action starts; paused for {lasts} once everything under way has ended")

    def _resume(self, draft: Draft, command: cmd.Resume, commanded: Commanded, _allowed: AllowedActions) -> Answer:
        state = draft.state
        paused = sorted(name for name, record in state.services.items() if record.pause)
        # The only service of a fleet may have no name.
        service = "" if command.service is None and not state.pause and "" in paused else command.service
        if service is not None:
            _check(service in paused, f"{_named(service)} is not paused")
            draft.record(ev.ServiceResumed, service=service, by=commanded.actor)
            return _accepted(f"{_named(service)} is no longer paused")
        advice = f"; to resume a service: {iace_command('resume', paused[0])}" if paused else ""
        _check(state.pause, f"the controller is not paused{advice}")
        _check(
            state.phase is Phase.PAUSED,
            "the pause has not begun yet: an action, trial or probe is still under way; try again in a moment",
        )
        self._resume_governing(draft, commanded.actor)
        return _accepted("the pause has ended" + (", but not SAFE_MODE" if state.phase is Phase.SAFE_MODE else ""))

    def _start_deployment(
        self, draft: Draft, command: cmd.StartDeployment, commanded: Commanded, _allowed: AllowedActions
    ) -> Answer:
        self._check_service(command.service)
        _check_duration(command.for_s, DEPLOYMENT_MAX_S, "a deployment")
        draft.record(ev.DeploymentStarted, service=command.service, **_limited(draft, commanded, command.for_s))
        subject = f"servers of {_named(command.service)} that start within the next {duration(command.for_s)}"
        return _accepted(f"{subject} are not isolated meanwhile")

    def _end_deployment(
        self, draft: Draft, command: cmd.EndDeployment, commanded: Commanded, _allowed: AllowedActions
    ) -> Answer:
        record = draft.state.services.get(command.service)
        _check(record and record.deployment, f"no deployment of {_named(command.service)} has been announced")
        draft.record(ev.DeploymentEnded, service=command.service, by=commanded.actor)
        return _accepted(f"all servers of {_named(command.service)} may be isolated again")

    def _clear_safe_mode(
        self, draft: Draft, _command: cmd.ClearSafeMode, commanded: Commanded, allowed: AllowedActions
    ) -> Answer:
        state = draft.state
        _check(state.phase is Phase.SAFE_MODE, f"the controller is in {state.phase}, not in SAFE_MODE")
        _check(not state.open_trials, "a trial is still being rolled back; try again in a moment")
        by_hand = "" if allowed.forbidden_by else "; you can still isolate and restore nodes manually"
        _check(
            allowed.suspected_by is None or state.safe_mode_cause not in SELF_ENDING,
            f"the cause of SAFE_MODE persists ({allowed.suspected_by}){by_hand}",
            allowed.suspected_by,
        )
        came_from = state.machine.came_from
        _check(came_from in PAUSABLE, f"SAFE_MODE cannot return to {came_from}")
        draft.record(ev.SafeModeLeft, reason=f"cleared by {commanded.by}: {commanded.reason}")
        self._nodes.restart()
        return _accepted("SAFE_MODE has ended")

    def _isolate(self, draft: Draft, command: cmd.Isolate, commanded: Commanded, allowed: AllowedActions) -> Answer:
        node = command.node
        for_s = command.for_s
        shortest_s = self._nodes.shortest_s
        self._check_node(node)
        _check(not self._nodes.drained_by_others(node), _drained_by_others_text(node), Guard.MAINTENANCE)
        if for_s is not None and not shortest_s <= for_s <= ISOLATION_MAX_S:
            limits = f"{duration(shortest_s)} and at most {duration(ISOLATION_MAX_S)}"
            raise _RefusedError(f"expected an isolation of at least {limits}, got {duration(for_s)}")
        overruled = self._overruled(allowed, node)
        order = IsolationOrder(actor=commanded.actor, reason=commanded.reason, for_s=for_s)
        _check_guards(self._nodes.isolate_for_operator(draft, node, allowed, order), draft.state)
        lasts = duration(draft.state.nodes[node].until_s - draft.now_s)
        return _accepted(f"{node} will be isolated for {lasts}, or until it is restored", overruled)

    def _approve(self, draft: Draft, command: cmd.Approve, commanded: Commanded, allowed: AllowedActions) -> Answer:
        node = command.node
        repair = draft.state.repairs.get(node)
        if node not in draft.state.requests and repair is not None and repair.stage is RepairStage.REQUESTED:
            return self._repair(draft, cmd.Repair(node), commanded, allowed)
        if node not in draft.state.requests:
            if slow := slowness.accept_for_person(draft, self._nodes.view, node, commanded.actor):
                before = f"instead of {slow.before_ms:,.0f} ms"
                return _accepted(f"{slow.time_ms:,.0f} ms is the new normal of {node}, {before}")
            _check(not draft.state.is_out(node), f"{node} is isolated already")
            raise _RefusedError(f"no isolation of {node} waits for approval; iace approve lists those that do")
        if draft.state.requests[node].to_cordon:
            _check_allowed(draft, "isolate", node, allowed)
            problem = "IACE has cordoned as many nodes as isolation.cordons_max allows"
            _check(self._nodes.cordon(draft, node, commanded.actor), problem)
            lasts = duration(draft.state.hosts[node].until_s - draft.now_s)
            return _accepted(f"{node} will be cordoned for {lasts}; to end that: {iace_command('restore', node)}")
        if draft.state.requests[node].servers is not None:
            _check_allowed(draft, "isolate", node, allowed)
            problem = f"{node} is no longer worse than the other zones, or they cannot take its requests"
            _check(self._nodes.leave_zone(draft, node, commanded.actor), problem, Guard.NOT_BAD)
            return _accepted(f"requests move away from {node} step by step, and return once it has recovered")
        order = IsolationOrder(approver=commanded.actor)
        _check_guards(self._nodes.isolate_for_operator(draft, node, allowed, order), draft.state)
        if (share := draft.state.nodes[node].weight_share) is not None:
            is_step = draft.state.nodes[node].target_share is not None
            then = "at first, and fewer if the others cope" if is_step else "until it has recovered"
            return _accepted(f"{node} will get {100 * share:.0f} % of its requests {then}")
        return _accepted(f"{node} will be isolated; to see when it returns: {iace_command('explain', node)}")

    def _repair(self, draft: Draft, command: cmd.Repair, commanded: Commanded, allowed: AllowedActions) -> Answer:
        node = command.node
        self._check_node(node)
        _check(not self._nodes.drained_by_others(node), _drained_by_others_text(node), Guard.MAINTENANCE)
        candidate = self._nodes.repair_candidate(draft, node, allowed)
        if candidate is None:
            raise _RefusedError(f"IACE has no program to repair {node}: set command in [repair], see docs/repair.md")
        is_replaced = node in candidate.part.view.servers.replaceable | candidate.part.view.servers.disposable
        _check(not is_replaced, f"a replacement is the repair of {node}: {iace_command('isolate', node)}")
        record = draft.state.repair_of(node)
        _check(record is None or record.stage not in UNDER_WAY, f"the repair of {node} is under way", Guard.IN_FLIGHT)
        steps = len(candidate.repair.steps)
        step = command.step if command.step is not None else candidate.step if candidate.step <= steps else 1
        _check(1 <= step <= steps, f"expected a step from 1 to {steps}, got {step}")
        is_approval = isinstance(commanded.command, cmd.Approve)
        candidate = replace(candidate, step=step)
        refusal = self._nodes.start_repair(candidate, commanded.actor, commanded.reason, is_approval=is_approval)
        _check_guards(refusal, draft.state)
        record = draft.state.repairs[node]
        stays_out = draft.state.nodes[node].by != POLICY and not record.has_own_drain
        first = "drained and " if record.has_own_drain else ""
        then = "stays isolated" if stays_out else "returns on probation"
        program = candidate.repair.steps[step - 1][0]
        reach_note = f". The program also reaches {', '.join(candidate.others)}" if candidate.others else ""
        return _accepted(f"{node} will be {first}repaired by {program}; it then {then}{reach_note}")

    def _restore(self, draft: Draft, command: cmd.Restore, commanded: Commanded, allowed: AllowedActions) -> Answer:
        node = command.node
        state = draft.state
        if node in state.hosts:
            bad_hosts.clear(draft, node, commanded.reason, left_alone_by=commanded.actor)
            return _accepted(f"{node} may get new pods again")
        _check(not self._nodes.is_deleted(node), f"{node} cannot return, because it was replaced and deleted")
        if node in state.zones:
            zones.end(draft, node, commanded.reason, left_alone_by=commanded.actor)
            return _accepted(f"the servers of {node} get all of their requests again, one after the other")
        _check(
            node not in state.in_flight(), f"an action on {node} is in flight; try again in a moment", Guard.IN_FLIGHT
        )
        if not state.is_isolated(node):
            _check(not self._nodes.drained_by_others(node), _drained_by_others_text(node), Guard.MAINTENANCE)
            exempt = state.exemptions.get(node)
            why = f" ({exempt.reason})" if exempt and exempt.owner == records.POLICY else ""
            raise _RefusedError(f"{node} is not isolated by IACE now{why}: see {iace_command('explain', node)}")
        self._check_node(node)
        guard = allowed.for_returns.forbidden_by
        _check(guard is not Guard.TRIAL_OPEN, "a trial is under way: pause, or wait for its end", guard)
        _check_allowed(draft, "restore", node, allowed.for_returns)
        overruled = self._overruled(allowed, node)
        restore(draft, node, commanded.reason, commanded.actor, cause=ReturnCause.OPERATOR)
        exemption = self._exempt_restored(draft, node, commanded)
        unless = ", unless its replacement is ready" if self._nodes.is_disposable(node) else ""
        return _accepted(f"{node} will return to service, on probation{unless}{exemption}", overruled)

    def _overruled(self, allowed: AllowedActions, node: str) -> tuple[str, ...]:
        """The guards that an operator overrules, including a storm that affects only the peers of this node."""
        node_doubts = {Guard.STORM} if self._nodes.in_storm(node) else set()
        return tuple(sorted({*allowed.overruled, *node_doubts}))

    def _exempt_restored(self, draft: Draft, node: str, commanded: Commanded) -> str:
        """Exempt a restored node without evidence of its health, so that the policy does not isolate it again.

        Returns:
            the text about it for the answer, which may be empty.
        """
        evidence = self._nodes.unhealthy_reason(node)
        if evidence is None:
            return ""
        record = draft.state.nodes[node]
        previous = draft.state.exemptions.get(node)
        if self._nodes.looks_bad(node) and record.by == POLICY and record.offences > 0:
            # The operator overrules the isolation, so it does not count as an offence.
            draft.record(ev.OffenceForgiven, node=node, offences=record.offences - 1, by=commanded.actor)
        if previous is not None:
            subject = f"the {previous.kind} of {previous.owner}"
            if previous.begins_in_s(draft.now_s, draft.clock_s) > 0:
                return f"; {evidence} and may be isolated again before {subject} begins"
            left = duration(previous.left_s(draft.now_s, draft.clock_s))
            return f"; {evidence}, and {subject} keeps it in service for {left}"
        for_s = max(RESTORED_EXEMPTION_S, self._nodes.probation_s)
        _record_exemption(draft, cmd.Exempt(node, cmd.ExemptionKind.VETO, for_s), commanded)
        exempt = f"IACE will not isolate it for {duration(for_s)}"
        return f"; {evidence}, but {exempt}. To allow it sooner: {iace_command('exempt', node, '--end')}"

    def _exempt(self, draft: Draft, command: cmd.Exempt, commanded: Commanded, _allowed: AllowedActions) -> Answer:
        node = command.node
        self._check_node(node)
        _check(
            0 < command.for_s <= EXEMPTION_MAX_S and 0 <= command.in_s <= EXEMPTION_MAX_S,
            f"expected an exemption of more than 0 s that ends within {EXEMPTION_MAX_S / 86400:g} days",
        )
        previous = draft.state.exemptions.get(node)
        if previous is not None:
            # A node has one exemption at a time, and only its owner may change how long it lasts.
            same_owner = (previous.owner, previous.kind) == (commanded.actor, command.kind)
            begins_in_s = max(0.0, previous.begins_in_s(draft.now_s, draft.clock_s))
            no_gap = command.in_s <= begins_in_s <= command.in_s + command.for_s
            left = duration(previous.left_s(draft.now_s, draft.clock_s))
            ends = f"the {previous.kind} of {previous.owner} ends in {left}"
            _check(same_owner and no_gap, f"{node} has an exemption already: {ends}; end it first")
        _record_exemption(draft, command, commanded)
        begins = f"in {duration(command.in_s)} " if command.in_s else ""
        return _accepted(f"{node} is exempt from isolation {begins}for {duration(command.for_s)} ({command.kind})")

    def _end_exemption(
        self, draft: Draft, command: cmd.EndExemption, commanded: Commanded, _allowed: AllowedActions
    ) -> Answer:
        _check(command.node in draft.state.exemptions, f"{command.node} is not exempted")
        draft.record(ev.ExemptionEnded, node=command.node, by=commanded.actor)
        return _accepted(f"{command.node} may be isolated again")

    def _try_parameters(
        self, draft: Draft, command: cmd.TryParameters, commanded: Commanded, allowed: AllowedActions
    ) -> Answer:
        _check(not allowed.is_dry_run, "this is a dry run, which changes nothing", Guard.DRY_RUN)
        name = self._proposals.submit(draft, command.parameters, commanded)
        show = iace_command("proposals show", name)
        text = f"proposal {name}: its trial begins as soon as the guards allow it; for its result: {show}"
        return Answer(accepted=True, text=text, proposal=name)

    def _decide_proposal(
        self, draft: Draft, command: cmd.DecideProposal, commanded: Commanded, _allowed: AllowedActions
    ) -> Answer:
        subject = f"proposal {command.proposal}"
        record = draft.state.proposals.get(command.proposal)
        if record is None or not record.awaits_decision(draft.now_s):
            status = "there is no proposal with that id" if record is None else f"it is {record.status_at(draft.now_s)}"
            raise _RefusedError(f"{subject} cannot be decided: {status}")
        objection = (commanded.objection or self._proposals.objection(record)) if command.approve else None
        _check(objection is None, f"{subject} cannot be approved: {objection}")
        decided = ProposalStatus.APPROVED if command.approve else ProposalStatus.REJECTED
        _decide(draft, record, decided, commanded.actor, commanded.reason)
        return _accepted(f"{subject} is {decided}" + (f"; {_next_step(record)}" if command.approve else ""))

    def _check_node(self, node: str) -> None:
        _check(self._nodes.has_node(node), unknown_node(node))

    def _check_service(self, service: ServiceId) -> None:
        problem = "there is no such service" if self._nodes.has_evidence else "no server has been measured yet"
        _check(self._nodes.has_service(service), f"{service}: {problem}")


def unknown_node(node: str, kind: str = "node") -> str:
    """The answer to a command on a node that does not exist; `kind` is what the governed system calls its nodes."""
    return f"there is no {kind} {node}"


def _check_duration(for_s: float, max_s: float, subject: str) -> None:
    limits = f"more than 0 and at most {duration(max_s)}"
    _check(0 < for_s <= max_s, f"expected {subject} of {limits}, got {duration(for_s)}")


def _check_allowed(draft: Draft, rule: str, node: str, allowed: AllowedActions) -> None:
    """Refuse the command if a guard forbids all actions."""
    if allowed.forbidden_by is not None:
        _check_guards(Refusal(rule, allowed.forbidden_by, node, 0.0, 0.0, draft.now_s), draft.state)


def _check_guards(refusal: Refusal | None, state: DurableState) -> None:
    """Refuse the command if a guard refuses its action."""
    if refusal is None:
        return
    text = f"guard {refusal.guard} forbids it"
    advice = _advice(state, refusal)
    if refusal.guard == Guard.STATE and state.phase is not Phase.SAFE_MODE:
        text = advice
    elif advice:
        text += f": {advice}"
    elif refusal.guard in _MEASURED:
        text += f": {refusal.observed:.3g}, limit {refusal.limit:.3g}"
        text += f" of {refusal.servers} nodes" if refusal.servers else ""
    raise _RefusedError(text, refusal.guard, refusal, advice)


def _longer_pause(
    draft: Draft, pause: records.PauseRecord | None, command: cmd.Pause, commanded: Commanded
) -> Answer | None:
    """The answer if another operator's pause lasts longer, which must not end earlier because of this command."""
    left_s = 0.0 if pause is None else pause.left_s(draft.now_s, draft.clock_s)
    if pause is None or pause.by == commanded.actor or left_s <= command.for_s:
        return None
    return _accepted(f"{pause.by} has already paused it for another {duration(left_s)}, so nothing changes")


def _limited(draft: Draft, commanded: Commanded, for_s: float) -> ev.Limited:
    """The fields of what an operator starts for a limited time."""
    return {
        "by": commanded.actor,
        "reason": commanded.reason,
        "until_s": draft.now_s + for_s,
        "until_clock_s": draft.clock_in(for_s),
    }


def _record_exemption(draft: Draft, command: cmd.Exempt, commanded: Commanded) -> None:
    from_s = draft.now_s + command.in_s
    draft.record(
        ev.NodeExempted,
        node=command.node,
        kind=command.kind,
        owner=commanded.actor,
        reason=commanded.reason,
        from_s=from_s,
        until_s=from_s + command.for_s,
        from_clock_s=draft.clock_in(command.in_s),
        until_clock_s=draft.clock_in(command.in_s + command.for_s),
    )


def _is_over(pause: records.PauseRecord | None, draft: Draft) -> bool:
    return pause is not None and pause.left_s(draft.now_s, draft.clock_s) <= 0


def _named(service: ServiceId) -> str:
    return service or "the service"


def _advice(state: DurableState, refusal: Refusal) -> str:
    """What a refusal means for an operator; "" if the guard's own text says enough."""
    match refusal.guard:
        case Guard.IN_FLIGHT:
            return "it is out of service already, or an earlier action on it is still in progress"
        case Guard.VETO:
            return f"end the exemption first ({iace_command('exempt', refusal.neighbour or refusal.subject, '--end')})"
        case Guard.OUTDATED:
            return "its latest requests are no longer clearly worse than those of its peers"
        case Guard.STATE if state.phase is Phase.SAFE_MODE:
            way_out = "remove the cause and clear SAFE_MODE, or wait if it ends automatically"
            return f"the controller is in SAFE_MODE ({state.safe_mode}); {way_out}"
        case Guard.STATE:
            return "IACE is still starting, and changes nothing yet; try again in a few seconds"
    return ""


def _drained_by_others_text(node: str) -> str:
    return f"{node} is out of service, but not through IACE. To see how it returns: {iace_command('explain', node)}"


def _next_step(record: ProposalRecord) -> str:
    if record.parameters is not None:
        return "its trial begins as soon as the guards allow it"
    if record.settings is not None:
        return "the next reload with its settings applies it"
    return "carry it out manually"


def _accepted(text: str, overruled: tuple[str, ...] = ()) -> Answer:
    answer_text = f"{text}; overruled: {', '.join(overruled)}" if overruled else text
    return Answer(accepted=True, text=answer_text, overruled=overruled)
