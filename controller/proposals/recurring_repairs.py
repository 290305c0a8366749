"""Finds servers that need a repair again and again: each one helps, but none removes the cause."""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from statistics import median

from controller.proposals.findings import Finding
from controller.views.report.run_record import RunRecord
from metrics.time_text import duration
from state.journal.repair_records import KEPT_S, RepairRecord

CURES_MIN = 3  # within a week, from which a fault is no accident


def recurring_findings(record: RunRecord, repairs: Mapping[str, RepairRecord], now_s: float) -> Iterator[Finding]:
    """A finding for each server whose fault has come back after every repair."""
    for server, repair in sorted(repairs.items()):
        times_s = [at_s for at_s in repair.cures_s if now_s - at_s <= KEPT_S]
        if len(times_s) < CURES_MIN:
            continue
        intervals_s = [later - earlier for earlier, later in pairwise(times_s)]
        every = duration(median(intervals_s))
        yield Finding(
            kind="node",
            title=f"Find out why {server} needs a repair every {every}",
            summary=f"{server} was repaired {len(times_s)} times since {record.calendar.text(times_s[0])}. "
            f"Each repair helped, and the fault came back, typically after {every}. Look for something that grows, "
            "such as memory, descriptors or stuck threads; repair.evidence_command can save it before the next repair.",
            subjects=(f"{server} repaired again",),
            nodes=(server,),
            in_service=True,
            evidence={"repaired_at_s": times_s, "intervals_s": intervals_s},
        )
