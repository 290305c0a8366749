"""Finds what the audit of a cluster's ledger leaves for people to do."""

from collections.abc import Iterator

from controller.proposals.findings import Finding
from controller.runtime.doctor_findings import listed
from controller.views.report.event_text import sentence
from controller.views.report.run_record import RunRecord
from state.machine.event import EventKind


def ledger_findings(record: RunRecord) -> Iterator[Finding]:
    """The nodes in service that hold another chain, and the latest loss of audited blocks."""
    isolated = dict(record.still_isolated)
    if forked := [node for node in record.forked if node not in isolated]:
        yield Finding(
            kind="node",
            title=f"Isolate {listed(forked)}: the ledger has forked",
            summary=f"The chain of {listed(forked)} differs from the cluster's, so the balances there cannot be "
            "trusted. IACE does not decide which chain is right. Isolate the nodes with the wrong one, and restore "
            "their ledger.",
            subjects=tuple(f"{node} forked" for node in forked),
            nodes=tuple(forked),
            in_service=True,
            isolate_for="forked chain",
        )
    for recorded in [recorded for recorded in record.events if recorded.event.kind is EventKind.LEDGER_REPLACED][-1:]:
        yield Finding(
            kind="kpi",
            title="Check the ledger, which has lost blocks",
            summary=f"At {record.calendar.text(recorded.event.at_s)} {sentence(recorded.event)}. "
            "Unless that was intended, stop all writers, and restore the ledger from a copy.",
            subjects=(f"ledger replaced at event {recorded.seq}",),
            evidence={"moments": [{"seq": recorded.seq, "at_s": recorded.event.at_s, **recorded.event.stored}]},
        )
