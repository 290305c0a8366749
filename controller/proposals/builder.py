"""Builds the improvement proposals of Phase IV and of the daemon from what the run observed.

Each proposal is based on evidence of the same run: KPI values and their limits, which nodes were isolated, blocked or
refused and why, and the results of trials. The effect of a change is estimated by the gray box
or by a backtest of its telemetry, and the proposal names the method, or states that there is no estimate. A run without
findings gives one proposal, which says so and shows the margins.

A proposal's id is a hash of its content, and it is anchored to the journal's latest event: equal runs give equal
proposals, and a proposal cannot be passed off as another run's. The schema is docs/proposal.schema.json.
"""

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from controller.loop.proposal_terms import TRIAL, ProposalFailedError
from controller.proposals import findings, repairs
from controller.proposals.documents import ObservedFields, OptimisationFields, RehearsalFields
from controller.proposals.expected_effects import (
    Confidence,
    NotReplayedError,
    SettingsReplay,
    not_estimated,
    replayed,
)
from controller.proposals.findings import Finding, Situation
from controller.proposals.forecasts import forecast_findings
from controller.proposals.ledger import ledger_findings
from controller.proposals.recurring_repairs import recurring_findings
from controller.runtime.documents import check_json, read_file
from controller.runtime.files import jsonable, write_atomically
from controller.runtime.format_version import check_version
from controller.runtime.strict_json import parse_object
from controller.views.history.history import History
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.report_files import writing
from controller.views.report.run_record import RunRecord
from controller.views.report.run_summary import grouped, would_isolate
from metrics.errors import BadDataError
from state.governor_inputs import ProposalWritten
from state.journal.journal import Journal
from state.machine import event_fields as ev
from state.machine.event_fields import is_a

SCHEMA_VERSION = 2
LISTED_MAX = 20  # of the nodes that a summary names
SEEN_MAX = 3  # of the anomalies, isolations, refusals and trials in a proposal; the report has all
TRIAL_LIFETIME_S = 24 * 3600.0  # an environment that was identified a day ago is outdated
LIFETIME_S = 7 * 24 * 3600.0
_ID_CHARACTERS = 12
_FILE = re.compile(rf"p-[0-9a-f]{{{_ID_CHARACTERS}}}\.json")


def propose(
    record: RunRecord, situation: Situation, is_wanted: Callable[[Finding], bool] = lambda _: True
) -> list[dict[str, object]]:
    """The proposals that follow from a run, most urgent first; at least one, unless `is_wanted` rejects all.

    Args:
        record: the run so far.
        situation: the facts besides the record.
        is_wanted: whether a finding deserves a proposal.
    """
    kpi_trends = findings.trends(record)
    history = record.past()
    all_findings = list(_findings(record, history, situation)) or [
        _nothing_to_change(record, findings.margins(kpi_trends))
    ]
    observations: ObservedFields = {
        "kpis": {name: trend for name, trend in kpi_trends.items() if trend["healthy"] is not None},
        "anomalies": grouped(record.anomalies)[:SEEN_MAX],
        "isolations": [event.as_dict() for event in history.isolations.steps[-SEEN_MAX:]],
        "blocked": [isolation.as_dict() for isolation in history.blocked[-SEEN_MAX:]],
        "refusals": [
            refusal.as_dict()
            for refusal in sorted(record.refusals.values(), key=lambda refusal: -refusal.count)[:SEEN_MAX]
        ],
        "trials": [asdict(event) for event in history.trials.all[-SEEN_MAX:]],
    }
    new_findings = (
        finding
        for finding in all_findings
        if not {(finding.kind, name) for name in finding.subjects} <= situation.already_proposed
    )
    return [_proposal(finding, record, observations, situation) for finding in new_findings if is_wanted(finding)]


def encode(proposal: Mapping[str, object]) -> bytes:
    """The bytes of a proposal's file; its keys are sorted, so that a copy in any order gives the same bytes again."""
    return (json.dumps(proposal, indent=2, sort_keys=True, ensure_ascii=False, allow_nan=False) + "\n").encode()


def digest(proposal: Mapping[str, object]) -> str:
    """SHA-256 (hex) of a proposal's file, as recorded in the journal."""
    return hashlib.sha256(encode(proposal)).hexdigest()


def id_of(proposal: Mapping[str, object]) -> str:
    """The id for a proposal's content: a hash of everything but the id itself, and the commands, which contain it."""
    content = {name: value for name, value in proposal.items() if name not in ("id", "commands")}
    return f"p-{hashlib.sha256(_canonical(content)).hexdigest()[:_ID_CHARACTERS]}"


def written(proposal: Mapping[str, object]) -> ProposalWritten:
    """The input that informs the governor of a proposal on disk."""
    document = json.loads(encode(proposal))
    change, tried = document["change"], document["carried_out_by"] == TRIAL
    return ProposalWritten(
        document["id"],
        digest(proposal),
        document["expires_s"],
        parameters={name: difference["to"] for name, difference in change["parameters"].items()} if tried else None,
        previous=document["conditions"],
        direction=document["direction"] if tried else "",
        settings={path: difference["to"] for path, difference in change["settings"].items()} or None,
    )


def write(proposals: Sequence[Mapping[str, object]], directory: Path) -> list[Path]:
    """Write each proposal to `<directory>/<id>.json`, atomically, and return the paths.

    Raises:
        ProposalFailedError: a file cannot be written.
    """
    try:
        return [write_atomically(directory / f"{proposal['id']}.json", encode(proposal)) for proposal in proposals]
    except OSError as error:
        raise ProposalFailedError(f"proposals cannot be written to {directory}: {error.strerror or error}") from error


def clear(directory: Path, but: Collection[str]) -> None:
    """Remove the proposals of earlier runs from `directory`, except those with the ids in `but`; keep other files.

    Raises:
        NotPermittedError, StoreFailedError: a proposal cannot be removed.
    """
    try:
        files = [path for path in directory.iterdir() if _FILE.fullmatch(path.name) and path.stem not in but]
    except OSError:
        return  # no readable proposals; writing will report an unusable directory
    with writing(directory):
        for path in files:
            path.unlink()


def _canonical(document: Mapping[str, object]) -> bytes:
    """Sorted keys, no spaces, UTF-8."""
    return json.dumps(document, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()


def _findings(record: RunRecord, history: History, situation: Situation) -> Iterator[Finding]:
    yield from ledger_findings(record)
    yield from findings.sensor_findings(record)
    yield from findings.bad_sensor_findings(situation)
    yield from recurring_findings(record, situation.repairs, situation.now_s)
    # A node that a repair has cured each time needs no longer back-off.
    cured = {node for node, repair in situation.repairs.items() if repair.cures_s and not repair.failed_steps}
    isolations = [isolation for isolation in history.isolations.steps if isolation.node not in cured]
    yield from repairs.node_findings(record, isolations, situation)
    budgets = list(repairs.budget_findings(record, history.blocked, situation))
    yield from budgets
    yield from repairs.step_finding(record, history.trials.all, situation)
    yield from forecast_findings(record, history.trials.all, situation)
    # Bad sensors, and wells that a guard keeps in service, break every limit, which is no evidence about the limits.
    if not (budgets or situation.bad_sensors):
        yield from findings.threshold_findings(record, situation)


def _nothing_to_change(record: RunRecord, margins: Mapping[str, float]) -> Finding:
    spared, reasons = would_isolate(record)
    if reasons:
        summary = f"{spared['heading']} {'; '.join(reasons[:LISTED_MAX])}. {spared['advice']}"
        return Finding("node", "Check the bad nodes that were not isolated", summary, ("not isolated",))
    margins_text = ", ".join(f"{name} {margin:+.3g}" for name, margin in margins.items()) or "none is known"
    of_nodes = "" if record.is_of_program else "no node had to be isolated repeatedly, no budget was exhausted, and "
    return Finding(
        kind="none",
        title="Change nothing",
        summary=f"Nothing in this run calls for a change: {of_nodes}"
        f"no KPI ended outside its limits. Margins over the last ticks: {margins_text}.",
        subjects=("nothing",),
        evidence={"margins": margins},
    )


def _rehearsed(finding: Finding, rehearsal: SettingsReplay | None) -> Finding:
    """Add to a finding the backtest of its settings, or of the settings to compare with."""
    settings = {path: new for path, (_, new) in finding.settings.items()} or finding.what_if
    if not settings:
        return finding
    try:
        if rehearsal is None:
            raise NotReplayedError("there is no telemetry of this run to replay")  # noqa: TRY301 - handled as the others
        current, changed, basis = rehearsal.compare(settings)
    except NotReplayedError as skipped:
        return replace(
            finding,
            estimate=not_estimated(str(skipped)) if finding.settings else finding.estimate,
            evidence={**finding.evidence, "rehearsal": {"settings": settings, "skipped": str(skipped)}},
        )
    replay: RehearsalFields = {
        "settings": settings,
        "basis": basis,
        "in_force": current["totals"],
        "changed": changed["totals"],
    }
    if finding.instead is not None and current["totals"] == changed["totals"]:
        return replace(finding.instead, evidence={**finding.instead.evidence, "rehearsal": replay})
    estimate = replayed(current, changed, basis) if finding.settings else finding.estimate
    return replace(finding, estimate=estimate, evidence={**finding.evidence, "rehearsal": replay})


def _proposal(
    result: Finding, record: RunRecord, observations: Mapping[str, object], situation: Situation
) -> dict[str, object]:
    finding = _rehearsed(result, situation.rehearsal)
    instructions = findings.instructions_for(finding, situation.config, situation.command, situation.config_file)
    kpis = [kpi.name for kpi in record.catalogue.values() if kpi.limit is not None]
    content = {
        "schema_version": SCHEMA_VERSION,
        "kind": finding.kind,
        "title": finding.title,
        "summary": finding.summary,
        "subjects": list(finding.subjects),
        "carried_out_by": instructions.by,
        "written_s": situation.now_s,
        "expires_s": situation.now_s + (TRIAL_LIFETIME_S if instructions.by == TRIAL else LIFETIME_S),
        "change": {
            "settings": {path: {"from": old, "to": new} for path, (old, new) in finding.settings.items()},
            "parameters": {name: {"from": old, "to": new} for name, (old, new) in finding.parameters.items()},
            **({"nodes": list(finding.nodes)} if finding.nodes else {}),
        },
        "conditions": None if finding.conditions is None else finding.conditions.as_dict(),
        "direction": finding.direction,
        "optimisation": list(_vector(finding, instructions, kpis)),
        "expectation": finding.estimate.document(kpis),
        "evidence": finding.evidence,
        "seen": observations,
        "run": record.where(),
        "anchor": {"seq": situation.journal_tip[0], "hash": situation.journal_tip[1]},
    }
    document = {name: jsonable(value) for name, value in content.items()}
    name = id_of(document)
    commands = [{"command": text.replace(findings.ID, name), "does": effect} for text, effect in instructions.commands]
    return {"id": name, **document, "commands": commands}


def _vector(finding: Finding, how: findings.Instructions, kpis: Sequence[str]) -> Iterator[OptimisationFields]:
    """Every setting and parameter that would change, with the expected effect of this change alone."""
    together = replace(
        not_estimated("only the effect of all changes together is known"), confidence=Confidence("low", "see all")
    )
    for kind, changed in (("setting", finding.settings), ("parameter", finding.parameters)):
        for name, (old, new) in changed.items():
            estimate = finding.each.get(name) or (finding.estimate if len(changed) == 1 else together)
            yield {
                "target": kind,
                "name": name,
                "from": old,
                "to": new,
                "estimate": estimate.document(kpis),
                "risk": asdict(finding.risk),
                "verification": how.verification,
                "rollback": how.rollback,
            }


DECIDED = ("status", "by", "reason", "trial", "approved_by")  # the proposal's status in the journal
STANDING = (*DECIDED, "intact", "written", "expires", "outcome")  # fields that the API adds to the document


@dataclass(frozen=True, slots=True)
class Proven:
    """A proposal that is what the journal says."""

    # id, sha256: of the document
    id: str
    sha256: str
    anchor: int  # sequence number of the journal's latest event when the proposal was made
    # seq, hash: of the event that records the proposal
    seq: int
    hash: str
    at_s: float  # plant time of that event
    events: int  # length of the chain that was checked
    at: str = ""  # the time of day of that event; empty if it is unknown


class NotProvenError(BadDataError):
    """The chain is intact, but the document differs from what the journal records."""


def load(path: Path) -> dict[str, Any]:
    """Read a proposal from a file, as written or as the API returned it, and remove its status.

    Raises:
        BadDataError: the file does not exist, is not plain JSON, or has a newer format.
    """
    try:
        content = read_file(path)
        check_json(content)
        document = parse_object(content)
        json.loads(content, parse_float=_as_written)
    except (OSError, ValueError) as error:
        raise BadDataError(f"{path} is not a proposal: {error}") from error
    if isinstance(document.get("proposal"), dict):
        document = document["proposal"]
    if "id" not in document:
        raise BadDataError(f"{path} is not a proposal: it has no id")
    check_version(path, document, SCHEMA_VERSION)
    return bare(document)


def _as_written(number: str) -> None:
    """Refuse a number in another format than in our files: its last digits may have no effect on its value."""
    if repr(float(number)) != number:
        raise ValueError(f"{number} was changed, or written by another tool: expected {float(number)!r}")


def bare(document: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a proposal without its status."""
    return {name: value for name, value in document.items() if name not in STANDING}


def prove(document: Mapping[str, Any], journal: Journal) -> Proven:
    """Prove that `document` was written by the controller that wrote `journal`.

    The journal's chain must be intact; the id must match the content; the journal's event at the anchor must have the
    anchor's hash; and a later event must record a document with this id and hash. To forge a proposal one has to forge
    the journal up to its end, which contradicts reports and every copy of a hash.

    A document from the API also has a status, which is removed first; the file's bytes follow from its content.

    To check a file by hand, compare its SHA-256 with `sha256` in the journal's event PROPOSAL_WRITTEN. The file is JSON
    in UTF-8 with sorted keys, an indentation of two spaces and a final newline. Its id is `p-` and the first 12 hex
    digits of the SHA-256 of the document without `id` and `commands`, as JSON without spaces. No proposal can be
    verified after the journal has deleted its event.

    Raises:
        NotProvenError: it was not; the message names the contradiction.
        BadDataError: the journal's chain is broken; the message names the event.
    """
    name, sha256, anchor = str(document["id"]), digest(document), document.get("anchor")
    anchor = anchor if isinstance(anchor, dict) else {}
    calendar = PlantCalendar()
    record, count, anchored = None, 0, anchor.get("seq") == 0
    for entry in journal.entries():
        count += 1
        calendar.add(entry.event, entry.wall_time)
        anchored = anchored or (entry.seq == anchor.get("seq") and entry.hash == anchor.get("hash"))
        if is_a(entry.event, ev.ProposalWritten) and entry.event.data["id"] == name:
            record = entry
            journaled_sha256 = entry.event.data["sha256"]
    if id_of(document) != name:
        raise NotProvenError(f"proposal {name} was changed: its content has the id {id_of(document)}")
    if record is None:
        raise NotProvenError(f"{journal.path} contains no proposal {name}: it belongs to another run or controller")
    if journaled_sha256 != sha256:
        raise NotProvenError(
            f"proposal {name} was changed: it has SHA-256 {sha256}, event {record.seq} of the journal says "
            f"{journaled_sha256}"
        )
    if not anchored or record.seq <= int(anchor["seq"]):
        raise NotProvenError(
            f"proposal {name} is anchored at event {anchor.get('seq')}, but {journal.path} has no such event with its "
            "hash"
        )
    time_text = calendar.event_text(record.event, record.wall_time)
    return Proven(name, sha256, int(anchor["seq"]), record.seq, record.hash, record.event.at_s, count, time_text)
