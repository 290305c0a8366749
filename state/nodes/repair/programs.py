"""Journals the start and the end of a repair's programs.

A program runs at most once: it is journaled first (write-ahead logging), and nothing here repeats it. Its result
outlasts the controller on the same machine. A controller on another machine goes on once probes show that the server is
cured, or after the program's time limit.
"""

import json
import zlib
from typing import Unpack

from metrics.observation import NodeId
from state.action import RunProgram
from state.governor_inputs import Draft, ProgramEnded
from state.journal.records import left_s
from state.journal.repair_records import WITH_PROGRAM, Purpose, RepairStage
from state.machine import event_fields as ev
from state.nodes.evidence.start import STOP_WAIT_S
from state.nodes.evidence.start_watch import StartWatch
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.repair_policy.policy import Program

RESULT_GRACE_S = 5.0  # wait after a program's time limit until its result counts as lost
LAST_LINE_MAX = 200  # characters of a failed program's output that the journal gets; only operators may read the rest
PROGRAM_FAILED = "its program has failed"


def start_program(candidate: RepairCandidate, purpose: Purpose) -> None:
    """Record that a program is to run, and add it to the decision."""
    draft = candidate.draft
    repair = candidate.repair
    program = repair.evidence if purpose is Purpose.EVIDENCE else candidate.program
    key = f"{purpose}-{draft.state.actions + 1}"
    lost_after_s = repair.timeout_s + RESULT_GRACE_S
    start = candidate.evidence.starts.of(candidate.server)
    draft.record(
        ev.RepairProgramIntended,
        key=key,
        node=candidate.server,
        step=candidate.step,
        purpose=purpose,
        program=program[0],  # its arguments may hold a secret
        checksum=checksum(candidate.part.journal_name, program),
        until_s=draft.now_s + lost_after_s,
        until_clock_s=draft.clock_in(lost_after_s),
        was_stopped=(start is not None and start.is_stopped) or None,
        failed_probe=candidate.fails_probe or candidate.evidence.starts.hangs(candidate.server) or None,
    )
    draft.programs.append(RunProgram(key, program, *candidate.target, repair.timeout_s, repair.pass_variables))


def program_ended(draft: Draft, ended: ProgramEnded) -> None:
    """Record the result of a program, unless it has already counted as lost."""
    for node, record in draft.state.repairs.items():
        if record.key != ended.key or record.stage not in WITH_PROGRAM:
            continue
        is_repair = record.stage is RepairStage.RUNNING
        last_line = ended.output.rpartition("\n")[2][:LAST_LINE_MAX] if ended.problem else ""
        _record_end(
            draft,
            node,
            exit_code=ended.exit_code,
            took_s=ended.took_s,
            problem=ended.problem or None,
            output=last_line or None,
            output_file=ended.output_file or None,
            has_worked=None if ended.is_withheld else not ended.problem,
        )
        if ended.is_withheld:
            abandon(draft, node, ended.problem)
        elif is_repair and not ended.has_run:
            abandon(draft, node, PROGRAM_FAILED)


def checksum(service: str, program: Program) -> str:
    """Identifies a service's configured command line in the journal, and is too short to reveal a secret in it."""
    return f"{zlib.crc32(json.dumps([service, program]).encode()):08x}"


def proven_by_older_records(candidate: RepairCandidate) -> list[str]:
    """The checksums of the service's programs that have worked under a release that journaled only their steps."""
    steps = {
        record.step
        for record in candidate.repairs_in_service().values()
        if record.checksum is None and not record.problem and (record.has_worked or record.stage is RepairStage.HELPED)
    }
    service = candidate.part.journal_name
    return [checksum(service, program) for step, program in enumerate(candidate.repair.steps, 1) if step in steps]


def end_if_lost(draft: Draft, node: NodeId, starts: StartWatch) -> None:
    """Stop waiting for a program after its time limit, or if an earlier controller ran it and probes succeed."""
    record = draft.state.repairs[node]
    start = starts.of(node)
    is_inherited = record.stage is RepairStage.RUNNING and record.since_s <= starts.since_s
    has_changed = record.failed_probe or record.was_stopped or (start is not None and start.has_restarted)
    is_cured = is_inherited and has_changed and starts.answers_for_s(node, draft.now_s) >= STOP_WAIT_S
    if is_cured or left_s(record.until_s, record.until_clock_s, draft.now_s, draft.clock_s) <= 0.0:
        _record_end(draft, node, is_lost=True)


def abandon(draft: Draft, node: NodeId, reason: str, guard: str | None = None) -> None:
    """End a repair without a verdict."""
    draft.record(ev.RepairAbandoned, node=node, step=draft.state.repairs[node].step, reason=reason, guard=guard)


def _record_end(draft: Draft, node: NodeId, **result: Unpack[ev.ProgramResult]) -> None:
    record = draft.state.repairs[node]
    purpose = Purpose.REPAIR if record.stage is RepairStage.RUNNING else Purpose.EVIDENCE
    draft.record(
        ev.RepairProgramEnded,
        key=record.key,
        node=node,
        service=record.service,
        step=record.step,
        purpose=purpose,
        **result,
    )
