"""Words the repair of a server: how far it has come, or what forbids it."""

from controller.views.answers.servers import RepairFields
from controller.views.report.event_text import repair_step, texts, why_refused
from state.journal.repair_records import UNDER_WAY, RepairStage
from state.nodes.guards import Guard
from state.status import ServerStatus


def repair_case(server: ServerStatus) -> str | None:
    """The row below `[status.repair]` in `texts.toml` that applies to a server; None if no repair concerns it."""
    repair = server.repair
    refusal = server.repair_refusal
    if server.needs_person:
        return "failed"
    if repair is not None and repair.stage is RepairStage.REQUESTED:
        return repair.stage
    if refusal is not None and refusal.guard != Guard.REPAIR_NO_HELP:
        return "refused"
    return repair.stage if repair is not None and repair.stage in UNDER_WAY else None


def repair_text(server: ServerStatus) -> str:
    """The state of a server's repair in words; "" if no repair concerns it."""
    case = repair_case(server)
    if case is None:
        return ""
    repair = server.repair
    return str(texts()["status"]["repair"][case]["text"]).format(
        step="a repair" if repair is None else repair_step(repair.step, repair.steps),
        problem=f" (its program: {repair.problem})" if repair is not None and repair.problem else "",
        reason="" if server.repair_refusal is None else why_refused(server.repair_refusal),
    )


def repair_fields(server: ServerStatus) -> RepairFields | None:
    """The repair of a server as JSON fields; None if no repair concerns it."""
    if repair_case(server) is None:
        return None
    repair = server.repair
    return {
        "stage": None if repair is None else repair.stage,
        "step": None if repair is None else repair.step,
        "guard": None if server.repair_refusal is None else server.repair_refusal.guard,
        "needs_person": server.needs_person,
        "text": repair_text(server),
    }
