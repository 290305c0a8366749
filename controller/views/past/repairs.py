"""Summarises the results of repairs for the top of the page of `iace report --html`."""

from collections.abc import Iterable, Iterator, Mapping

from controller.views.past.events import PastEvent
from controller.views.report.event_text import failed_program_text, named
from state.journal.repair_records import FailedProgram, Purpose, note_program_result
from state.machine import event_fields as ev
from state.machine.event_fields import is_a

HELPED = "its repair helped"
NOT_HELPED = "its repair did not help"
PROGRAM_FAILED = "its repair program failed"
NO_VERDICT = "a repair has run"


def failed_programs(events: Iterable[PastEvent]) -> list[FailedProgram]:
    """The programs that have failed and have not worked since, at the end of a whole journal."""
    failed: dict[str, FailedProgram] = {}
    for past in events:
        if is_a(past.event, ev.Snapshot):  # the events before it may have been deleted
            stored = past.event.data.get("state", {}).get("failed_programs", {})
            failed = {key: FailedProgram(**fields) for key, fields in stored.items()}
        note_program_result(failed, past.event)
    return list(failed.values())


def repair_outcome(events: Iterable[PastEvent]) -> str:
    """The result of the last repair among the events of one server; "" if no program has run."""
    outcome = ""
    for past in events:
        event = past.event
        if is_a(event, ev.RepairProgramEnded) and event.data["purpose"] == Purpose.REPAIR:
            outcome = PROGRAM_FAILED if event.data.get("problem") else NO_VERDICT
        elif is_a(event, ev.RepairJudged) and (event.data["has_fault"] or not event.data["helped"]):
            outcome = HELPED if event.data["helped"] else NOT_HELPED
    return outcome


def repair_sentences(outcomes: Mapping[str, str], programs: Iterable[FailedProgram]) -> Iterator[str]:
    """Sentences on the last repair of each server, and on the programs that do not work."""
    for wanted_outcome, verb in ((NOT_HELPED, "did not help"), (HELPED, "helped")):
        if servers := [server for server, outcome in outcomes.items() if outcome == wanted_outcome]:
            yield f"The repair of {named(servers)} {verb}."
    for program in programs:
        yield f"{failed_program_text(program)}. It has not worked since."
