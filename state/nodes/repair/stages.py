"""Takes one repair from its start to its verdict, a stage at a time.

The guards are asked again before each program. A program is journaled before it runs, and nothing here repeats one:
if its result is lost, as when the controller is killed, the repair goes on after the program's time limit. The
program's exit code decides nothing. Only the server's trial shows whether the repair has helped.

Source: docs/repair.md.
"""

import numpy as np

from metrics.findings import TrialResult
from metrics.observation import NodeId
from metrics.time_text import duration
from state.action import RunProgram
from state.governor_inputs import Draft, ProgramEnded, ServicePart, known
from state.journal.records import POLICY, NodeStatus, left_s
from state.journal.repair_records import WITH_PROGRAM, Purpose, RepairRecord, RepairStage
from state.machine.event import EventKind
from state.nodes import guards
from state.nodes.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, IsolationPolicy, lasting_ticks
from state.nodes.repair.candidate import RepairCandidate

DRAINED_MIN_S = 3.0  # in which the balancer reports the open requests
SPREAD_S = 12.0  # in which a fault that spreads, or that moves with its clients, shows at another server
SPREAD_MAX_S = 20.0  # the same while another server has begun to look bad
GUARDS_WAIT_S = 10.0  # for which a drained server waits for a guard that has begun to refuse
CHECK_S = 3.0  # after a program, in which a health check notices that the server is down
RESULT_GRACE_S = 5.0  # after a program's time limit, before its result counts as lost
TRIAL_MAX_S = 900.0  # after the warm-up; a trial without enough requests then ends without a verdict
LOST = "its result is unknown, as the controller has changed or was restarted"
_IN_DOUBT = (TrialResult.FAILED, TrialResult.DOUBTFUL, TrialResult.RARELY_BAD)


class RepairStages:
    """Decides on the next stage of repairs; it keeps nothing itself."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence

    def advance(
        self, draft: Draft, part: ServicePart, node: NodeId, policy: IsolationPolicy, candidate: RepairCandidate | None
    ) -> None:
        """Continue the repair of `node`; `candidate` is None if the server or its step no longer exists."""
        record = draft.state.repairs[node]
        if record.stage in WITH_PROGRAM:
            if left_s(record.until_s, record.until_clock_s, draft.now_s, draft.clock_s) <= 0.0:
                _record_end(draft, node, ProgramEnded(record.key, problem=LOST))
        elif candidate is None:
            # A server may be missing at its balancer while it restarts.
            has_time = policy.repair is not None and draft.now_s - record.since_s < policy.repair.start_timeout_s
            if part.has(node) or record.stage is not RepairStage.STARTING or not has_time:
                _abandon(draft, node, "its settings have changed" if part.has(node) else "it no longer exists")
        elif record.stage is RepairStage.STARTING:
            self._await_start(candidate, record)
        elif record.stage is RepairStage.ON_TRIAL:
            self._judge(candidate, record)
        else:
            self._run_next_program(candidate, record)

    def _run_next_program(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Save the evidence or repair the server, once it is drained and the guards still agree."""
        draft = candidate.draft
        node = candidate.server
        isolation = draft.state.nodes.get(node)
        if node in draft.state.in_flight():
            return
        if isolation is None or isolation.status is not NodeStatus.ISOLATED or isolation.is_reduced:
            _abandon(draft, node, "IACE no longer has it drained")
            return
        if record.by == POLICY and candidate.view.has_restarted(candidate.index):
            _abandon(draft, node, "it was restarted meanwhile")
            return
        drained_s = draft.now_s - isolation.since_s
        if self._awaits_requests(candidate, drained_s) or self._awaits_peers(candidate, drained_s):
            return
        refusal = guards.forbid_repair(candidate)
        if refusal is None:
            saves_evidence = bool(candidate.repair.evidence) and record.stage is RepairStage.DRAINING
            _start_program(candidate, Purpose.EVIDENCE if saves_evidence else Purpose.REPAIR)
            return
        draft.note(refusal)
        if draft.now_s - record.since_s >= max(candidate.repair.requests_timeout_s, SPREAD_MAX_S) + GUARDS_WAIT_S:
            _abandon(draft, node, "a guard forbids it now", guard=refusal.guard)

    def _awaits_requests(self, candidate: RepairCandidate, drained_s: float) -> bool:
        """Whether requests may still be open at a drained server."""
        view = candidate.view
        if drained_s < max(DRAINED_MIN_S, LAG_TICKS * self._evidence.tick_s):
            return True
        open_requests = view.servers.open_requests
        may_be_open = view.has_balancer and (open_requests is None or candidate.server in open_requests)
        return may_be_open and drained_s < candidate.repair.requests_timeout_s

    def _awaits_peers(self, candidate: RepairCandidate, drained_s: float) -> bool:
        """Whether a shared cause may still show. That of a server with its own drain would have shown before it."""
        if candidate.has_own_drain:
            return False
        suspects = self._evidence.detector.looking_bad & ~candidate.view.among(candidate.state.wells)
        return drained_s < (SPREAD_MAX_S if np.count_nonzero(candidate.part.of(suspects)) else SPREAD_S)

    def _await_start(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Begin the trial once the server is up; one that stays down has not been helped."""
        draft = candidate.draft
        node = candidate.server
        waited_s = draft.now_s - record.since_s
        if node not in candidate.view.servers.failing_check and node not in self._evidence.not_listening:
            if waited_s >= CHECK_S:
                draft.record(EventKind.REPAIR_TRIAL_BEGAN, node=node, step=record.step)
        elif waited_s >= candidate.repair.start_timeout_s:
            _record_verdict(draft, node, helped=False, reason=f"the server is not up after {duration(waited_s)}")

    def _judge(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Record the verdict on a repair once the server's trial has one."""
        draft = candidate.draft
        node = candidate.server
        isolation = draft.state.nodes.get(node)
        is_isolated_again = isolation is not None and isolation.isolated_s > record.since_s
        elapsed_s = draft.now_s - record.since_s
        is_warm = elapsed_s >= candidate.repair.warm_up_s
        findings = candidate.view.findings
        # An isolated QECS node is still measured, and returns only once it is healthy.
        is_out = not candidate.view.active[candidate.index]
        is_bad_outside = findings.sees_isolated and is_out and self._evidence.detector.confirmed()[candidate.index]
        if node in draft.state.wells or (is_isolated_again and _is_by_policy(draft, node)):
            reason = findings.reason(candidate.index) or "the server is still bad"
            _record_verdict(draft, node, helped=False, reason=reason)
        elif is_bad_outside and is_warm:
            _record_verdict(draft, node, helped=False, reason="the node is still bad")
        elif self._has_passed(candidate, elapsed_s):
            _record_verdict(draft, node, helped=True, reason="it has passed its trial")
        elif is_out and (candidate.view.is_drained(node) or (isolation and _is_kept_out(draft, node, record))):
            _abandon(draft, node, "an operator keeps the server out of service, so it has no trial")
        elif elapsed_s >= candidate.repair.warm_up_s + TRIAL_MAX_S:
            _abandon(draft, node, "its trial has had no result")

    def _has_passed(self, candidate: RepairCandidate, elapsed_s: float) -> bool:
        """Whether a server has served well for a whole probation, and no warm-up hides that it is slow."""
        tick_s = self._evidence.tick_s
        ticks = lasting_ticks(candidate.policy.probation_ticks, tick_s)
        view = candidate.view
        is_clean = self._evidence.detector.nodes.clean[candidate.index] >= ticks
        if not is_clean or not view.active[candidate.index] or candidate.server in candidate.state.out_of_service():
            return False
        trial = view.findings.trial(candidate.index)
        if trial is not None:
            return trial.result not in _IN_DOUBT
        return view.findings.sees_isolated or elapsed_s >= candidate.repair.warm_up_s + ticks * tick_s


def program_ended(draft: Draft, ended: ProgramEnded) -> None:
    """Record the result of a program, unless it has already counted as lost."""
    for node, record in draft.state.repairs.items():
        if record.key != ended.key or record.stage not in WITH_PROGRAM:
            continue
        is_repair = record.stage is RepairStage.RUNNING
        _record_end(draft, node, ended)
        if ended.is_withheld:
            _abandon(draft, node, ended.problem)
        elif is_repair and not ended.has_run:
            _record_verdict(draft, node, helped=False, reason=ended.problem)


def _start_program(candidate: RepairCandidate, purpose: Purpose) -> None:
    draft = candidate.draft
    repair = candidate.repair
    program = repair.evidence if purpose is Purpose.EVIDENCE else repair.steps[candidate.step - 1]
    key = f"{purpose}-{draft.state.actions + 1}"
    lost_after_s = repair.timeout_s + RESULT_GRACE_S
    draft.record(
        EventKind.REPAIR_PROGRAM_INTENDED,
        key=key,
        node=candidate.server,
        step=candidate.step,
        purpose=purpose,
        program=program[0],  # its arguments may hold a secret
        until_s=draft.now_s + lost_after_s,
        **draft.on_clock(until=lost_after_s),
    )
    start_timeout_s = repair.start_timeout_s if purpose is Purpose.REPAIR else 0.0
    target = (candidate.server, candidate.part.name, candidate.address)
    draft.programs.append(RunProgram(key, program, *target, repair.timeout_s, start_timeout_s))


def _record_end(draft: Draft, node: NodeId, ended: ProgramEnded) -> None:
    record = draft.state.repairs[node]
    draft.record(
        EventKind.REPAIR_PROGRAM_ENDED,
        key=ended.key,
        node=node,
        step=record.step,
        purpose=Purpose.REPAIR if record.stage is RepairStage.RUNNING else Purpose.EVIDENCE,
        **known(exit_code=ended.exit_code, took_s=ended.took_s, problem=ended.problem or None),
        **known(output=ended.output or None, output_file=ended.output_file or None),
    )


def _record_verdict(draft: Draft, node: NodeId, *, helped: bool, reason: str) -> None:
    record = draft.state.repairs[node]
    draft.record(
        EventKind.REPAIR_JUDGED,
        node=node,
        service=record.service,
        step=record.step,
        steps=record.steps,
        helped=helped,
        has_fault=record.has_fault,
        reason=reason,
    )


def _abandon(draft: Draft, node: NodeId, reason: str, **facts: object) -> None:
    draft.record(EventKind.REPAIR_ABANDONED, node=node, step=draft.state.repairs[node].step, reason=reason, **facts)


def _is_by_policy(draft: Draft, node: NodeId) -> bool:
    return draft.state.nodes[node].by == POLICY


def _is_kept_out(draft: Draft, node: NodeId, record: RepairRecord) -> bool:
    """Whether an operator has isolated the server, and not only for this repair."""
    is_for_repair = record.has_own_drain and record.ends_isolation(draft.state.nodes[node].isolated_s)
    return node in draft.state.out_of_service() and not _is_by_policy(draft, node) and not is_for_repair
