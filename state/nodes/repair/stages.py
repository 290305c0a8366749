"""Takes one repair from its start to its verdict, a stage at a time.

It is a state machine over `RepairStage`: wait for the drain, run the evidence program if there is one, run the repair
program, wait for the server to start, and judge it on probation. A *step* is one of the configured repair programs,
which are tried in order.

The guards are asked again before each program. Only the probation shows whether the repair has helped. A further
step may follow if the program has worked and the server was seen to restart, or if a program that has worked before
fails at a server that is still bad. Otherwise a person has to look.

Source: docs/repair.md.
"""

import numpy as np

from metrics.findings import ProbationResult
from metrics.observation import NodeId
from metrics.time_text import duration
from state.action import Refusal
from state.governor_inputs import Draft, ServicePart
from state.journal.records import POLICY
from state.journal.repair_records import WITH_PROGRAM, Purpose, RepairRecord, RepairStage
from state.machine import event_fields as ev
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.start import STOP_WAIT_S
from state.nodes.guards import guards
from state.nodes.guards.candidate import Origin
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.isolation import LAG_TICKS, IsolationPolicy, lasting_ticks
from state.nodes.repair.drains import UnitDrains
from state.nodes.repair.programs import PROGRAM_FAILED, abandon, end_if_lost, start_program

DRAINED_MIN_S = 3.0  # shortest wait after a drain, so that the balancer can report the open requests
SPREAD_S = 12.0  # wait for a fault that spreads, or moves with its clients, to show at another server
SPREAD_MAX_S = 20.0  # that wait if another server has begun to look bad
GUARDS_WAIT_S = 10.0  # further wait for a guard that has begun to refuse, before the repair is given up
CHECK_S = 3.0  # wait after a program, so that a health check can notice that the server is down
STOP_WAIT_MAX_S = 45.0  # wait for the old process to stop while it still fails its probes; else `STOP_WAIT_S`
PROBATION_MAX_S = 900.0  # time after the warm-up at which an undecided probation ends without a verdict
_IN_DOUBT = (ProbationResult.FAILED, ProbationResult.DOUBTFUL, ProbationResult.RARELY_BAD)


class RepairStages:
    """Decides on the next stage of repairs; it keeps nothing itself."""

    def __init__(self, evidence: Evidence, drains: UnitDrains) -> None:
        self._drains = drains
        self._evidence = evidence

    def advance(
        self, draft: Draft, part: ServicePart, node: NodeId, policy: IsolationPolicy, candidate: RepairCandidate | None
    ) -> None:
        """Continue the repair of `node`; `candidate` is None if the server or its step no longer exists."""
        record = draft.state.repairs[node]
        if record.stage in WITH_PROGRAM:
            end_if_lost(draft, node, self._evidence.starts)
        elif candidate is None:
            # A server may be missing at its balancer while it restarts.
            has_time = policy.repair is not None and draft.now_s - record.since_s < policy.repair.start_timeout_s
            if part.has(node) or record.stage is not RepairStage.STARTING or not has_time:
                abandon(draft, node, "its settings have changed" if part.has(node) else "it no longer exists")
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
        if candidate.address != record.address:
            self._evidence.starts.begin(node, draft.now_s, candidate.repair.start_timeout_s)
            abandon(draft, node, "its name now belongs to another address")
            return
        if draft.state.in_flight().intersection(record.unit(node)):
            return
        if isolation is None or not draft.state.is_isolated(node) or isolation.is_reduced:
            abandon(draft, node, "IACE no longer has it drained")
            return
        if record.by == POLICY and candidate.view.has_restarted(candidate.index):
            abandon(draft, node, "it was restarted meanwhile")
            return
        drained = draft.state.out_of_service().intersection(record.unit(node))
        drained_s = draft.now_s - max(draft.state.nodes[name].since_s for name in drained)
        if self._awaits_requests(candidate, drained_s) or self._awaits_peers(candidate, drained_s):
            return
        refusal = guards.forbid_repair(candidate)
        if refusal is None:
            saves_evidence = bool(candidate.repair.evidence) and record.stage is RepairStage.DRAINING
            start_program(candidate, Purpose.EVIDENCE if saves_evidence else Purpose.REPAIR)
            return
        self._await_guard(candidate, record, refusal)

    def _await_guard(self, candidate: RepairCandidate, record: RepairRecord, refusal: Refusal) -> None:
        """Wait a little for a guard that has begun to refuse, and then give the repair up."""
        draft = candidate.draft
        draft.note(refusal)
        if refusal.guard is guards.Guard.STILL_USED and candidate.fails_probe and candidate.is_fault_certain:
            self._drains.move_sessions(candidate)
        patience_s = max(candidate.repair.requests_timeout_s, SPREAD_MAX_S) + GUARDS_WAIT_S
        if refusal.guard is guards.Guard.STARTING or draft.now_s - record.since_s >= patience_s:
            abandon(draft, candidate.server, "a guard forbids it now", guard=refusal.guard)

    def _awaits_requests(self, candidate: RepairCandidate, drained_s: float) -> bool:
        """Whether requests may still be open at the drained servers, or the first probes are still under way."""
        view = candidate.view
        if view.has_balancer and self._evidence.starts.awaits_probes(candidate.draft.now_s):
            return True
        if drained_s < max(DRAINED_MIN_S, LAG_TICKS * self._evidence.tick_s):
            return True
        open_requests = view.servers.open_requests
        may_be_open = view.has_balancer and (open_requests is None or bool(open_requests.keys() & candidate.unit))
        return may_be_open and drained_s < candidate.repair.requests_timeout_s

    def _awaits_peers(self, candidate: RepairCandidate, drained_s: float) -> bool:
        """Whether to wait for a shared cause to show at the peers. Before a drain for the repair alone, it had time."""
        if candidate.has_own_drain:  # it only waits to see whether clients still reach it
            is_sticky = any(map(candidate.view.keeps_clients, candidate.unit))
            return is_sticky and candidate.origin is not Origin.OPERATOR and drained_s < SPREAD_S
        suspects = self._evidence.detector.looking_bad & ~candidate.view.among(candidate.state.wells)
        return drained_s < (SPREAD_MAX_S if np.count_nonzero(candidate.part.of(suspects)) else SPREAD_S)

    def _await_start(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Begin the probation once the server is up; one that stays down has not been helped."""
        draft = candidate.draft
        node = candidate.server
        starts = self._evidence.starts
        waited_s = draft.now_s - record.since_s
        if not starts.is_ready(node):
            if waited_s >= candidate.repair.start_timeout_s:
                self._record_failure(candidate, f"the server is not up after {duration(waited_s)}")
            return
        has_restarted = self._has_restarted(candidate)
        is_still_bad = candidate.fails_probe or starts.hangs(node)
        wait_s = CHECK_S
        if not has_restarted:
            wait_s = STOP_WAIT_MAX_S if is_still_bad else STOP_WAIT_S
        if waited_s < wait_s:
            return
        has_done_nothing = record.has_worked is False and not has_restarted
        if has_done_nothing and not _may_skip_failed_program(candidate, record):
            for name in filter(starts.is_ready, record.unit(node)):
                starts.forget(name)
            abandon(draft, node, PROGRAM_FAILED)
        elif has_done_nothing and is_still_bad:
            self._record_failure(candidate, "the server still fails its probes")
        else:
            draft.record(ev.RepairTrialBegan, node=node, step=record.step, has_restarted=has_restarted)

    def _has_restarted(self, candidate: RepairCandidate) -> bool:
        """Whether the server was seen to stop, or to come up if it had stopped before. A QECS node shows neither."""
        record = candidate.state.repairs[candidate.server]
        if not candidate.view.has_balancer:
            return record.has_worked is not False
        if record.was_stopped:
            return self._evidence.starts.is_ready(candidate.server)
        start = self._evidence.starts.of(candidate.server)
        return start is not None and start.has_restarted

    def _judge(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Record the verdict on a repair once the server's probation has one."""
        draft = candidate.draft
        node = candidate.server
        elapsed_s = draft.now_s - record.since_s
        is_out = not candidate.view.active[candidate.index]
        if fault := self._remaining_fault(candidate, record):
            self._record_failure(candidate, fault)
        elif self._has_passed(candidate, elapsed_s):
            self._record_recovery(candidate, record)
        elif is_out and (candidate.view.is_held_by_others(node) or _is_kept_out(draft, node, record)):
            abandon(draft, node, "an operator keeps the server out of service, so it has no trial")
        elif elapsed_s >= max(candidate.repair.warm_up_s, candidate.repair.start_timeout_s) + PROBATION_MAX_S:
            abandon(draft, node, "its trial has had no result")

    def _remaining_fault(self, candidate: RepairCandidate, record: RepairRecord) -> str | None:
        """What is wrong with a server on probation; None if nothing is, or if a start or a client may explain it."""
        draft = candidate.draft
        node = candidate.server
        findings = candidate.view.findings
        if self._evidence.starts.may_be_starting(node, draft.now_s) or (
            node in draft.state.spared and not candidate.fails_probe
        ):
            return None
        if node in self._evidence.starts.down:
            return "the server is down"
        isolation = draft.state.nodes[node] if node in draft.state.out_of_service() else None
        is_isolated_again = isolation is not None and isolation.by == POLICY and isolation.isolated_s > record.since_s
        if node in draft.state.wells or is_isolated_again:
            return (
                candidate.view.active[candidate.index] and findings.reason(candidate.index)
            ) or "the server is still bad"
        # An isolated QECS node is still measured, and returns only once it is healthy.
        is_bad_outside = findings.sees_isolated and self._evidence.detector.confirmed()[candidate.index]
        is_warm = draft.now_s - record.since_s >= candidate.repair.warm_up_s
        return "the node is still bad" if is_bad_outside and is_warm else None

    def _record_recovery(self, candidate: RepairCandidate, record: RepairRecord) -> None:
        """Record that a step has helped, unless the server has recovered by itself."""
        draft = candidate.draft
        node = candidate.server
        has_restarted = self._has_restarted(candidate)
        if record.has_worked is False and not has_restarted:
            abandon(draft, node, PROGRAM_FAILED)
        else:
            _record_verdict(draft, node, helped=True, reason="it has passed its trial", has_restarted=has_restarted)

    def _record_failure(self, candidate: RepairCandidate, fault: str) -> None:
        """Record that a step has not helped, and whether the next one may follow."""
        node = candidate.server
        record = candidate.state.repairs[node]
        doubt = doubt_about_step(has_worked=record.has_worked, has_restarted=self._has_restarted(candidate))
        reason = f"{fault}; {doubt}" if doubt else fault
        needs_person = bool(doubt) and not _may_skip_failed_program(candidate, record)
        _record_verdict(candidate.draft, node, helped=False, reason=reason, needs_person=needs_person or None)
        for name in filter(self._evidence.starts.is_ready, (node, *record.also)):
            self._evidence.starts.forget(name)

    def _has_passed(self, candidate: RepairCandidate, elapsed_s: float) -> bool:
        """Whether a server has served well for a whole probation, and no warm-up hides that it is slow."""
        tick_s = self._evidence.tick_s
        ticks = lasting_ticks(candidate.policy.probation_ticks, tick_s)
        view = candidate.view
        is_clean = self._evidence.detector.nodes.clean[candidate.index] >= ticks
        if not is_clean or not view.active[candidate.index] or candidate.server in candidate.state.out_of_service():
            return False
        probation = view.findings.probation(candidate.index)
        if probation is not None:
            return probation.result not in _IN_DOUBT
        return view.findings.sees_isolated or elapsed_s >= candidate.repair.warm_up_s + ticks * tick_s


def doubt_about_step(*, has_worked: bool | None, has_restarted: bool) -> str:
    """Why a step that has not helped is no reason for a stronger one; "" if it is one."""
    if has_worked is None:
        return "the result of its program is unknown"
    if not has_worked:
        return PROGRAM_FAILED
    return "" if has_restarted else "IACE has not seen it restart"


def _may_skip_failed_program(candidate: RepairCandidate, record: RepairRecord) -> bool:
    """Whether a program has failed that has worked before, as ssh does at a bad host, and a further step exists."""
    is_proven = record.checksum in candidate.state.proven_programs
    return record.has_worked is False and is_proven and record.has_fault and record.step < record.steps


def _record_verdict(
    draft: Draft,
    node: NodeId,
    *,
    helped: bool,
    reason: str,
    has_restarted: bool | None = None,
    needs_person: bool | None = None,
) -> None:
    record = draft.state.repairs[node]
    draft.record(
        ev.RepairJudged,
        node=node,
        service=record.service,
        step=record.step,
        steps=record.steps,
        helped=helped,
        has_fault=record.has_fault,
        reason=reason,
        has_restarted=has_restarted,
        needs_person=needs_person,
    )


def _is_kept_out(draft: Draft, node: NodeId, record: RepairRecord) -> bool:
    """Whether an operator has isolated the server, and not only for this repair."""
    if node not in draft.state.out_of_service():
        return False
    isolation = draft.state.nodes[node]
    return isolation.by != POLICY and not (record.has_own_drain and record.ends_isolation(isolation.isolated_s))
