"""Writes the report's files: report.json, junit.xml, report.md and kpis.png.

`report.json` follows docs/report.schema.json. Two runs with the same command line and configuration differ only in
"run_id" and "wall" there, and in the last line of report.md; junit.xml and kpis.png are equal.
"""

import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any, cast

from controller.runtime.data_dir import DAEMON, DATA_DIR, PROPOSALS, command_options
from controller.runtime.files import PRIVATE_MODE, PUBLIC_MODE, json_bytes, jsonable, write_atomically
from controller.runtime.optional_outputs import optional_output, say_on_stderr
from controller.runtime.own_files import is_replaceable, require_replaceable
from controller.views.history.trials import TrialSummary
from controller.views.report.documents import PhaseFields, ProposalSummary, RunDescription, RunReport
from controller.views.report.event_text import Vocabulary, expected, vocabulary
from controller.views.report.junit import junit_xml
from controller.views.report.run_record import RunRecord
from controller.views.report.run_summary import grouped, kpi_summary, markdown
from metrics.errors import NotLeaderError, unwritable
from metrics.store.file_lock import locked
from state.exit_codes import CheckResult, PhaseResult

SCHEMA_VERSION = 2  # adds the verdict `skipped` of a phase
FILES = ("report.json", "junit.xml", "report.md", "kpis.png")


def write(
    record: RunRecord,
    directory: Path,
    *,
    journal_tip: tuple[int, str],
    proposals: Sequence[Mapping[str, object]],
    proposals_dir: Path | None = None,
    run: int | str | None = None,
    data_dir: Path = DATA_DIR,
    say: Callable[[str], None] = say_on_stderr,
) -> list[Path]:
    """Write the files, each atomically, and return their paths. The summary and the picture are optional.

    The daemon's report is as private as its journal. A run takes no commands of operators, and a pipeline may upload
    its report as another account.

    Args:
        record: a run that has ended.
        directory: created if missing; an older report of IACE in it is replaced.
        journal_tip: sequence and hash of the journal's last event.
        proposals: the improvement proposals of the run.
        proposals_dir: directory of the complete proposals; None for the folder "proposals" beside the report.
        run: number of the run, or "govern" for the daemon; None for the latest.
        data_dir: the directory of its journal.
        say: gets a line for each optional file that has failed.

    Raises:
        NotPermittedError: the directory is not writable.
        StoreFailedError: the disk is full or failed, or one of the names belongs to a file of others.
    """
    report = document(record, journal_tip=journal_tip, proposals=proposals)
    proposals_path = str(proposals_dir or PROPOSALS)
    journal = command_options(data_dir, run)
    mode = PRIVATE_MODE if run == DAEMON else PUBLIC_MODE
    paths = write_files(directory, {"report.json": json_bytes(report), "junit.xml": junit_xml(record)}, mode)
    optional = {
        "report.md": lambda: markdown(record, report, proposals_path, journal=journal, daemon=run == DAEMON).encode(),
        "kpis.png": lambda: kpis_png(record),
    }
    return paths + write_optional_files(directory, optional, say, mode)


def write_files(directory: Path, contents: Mapping[str, bytes], mode: int = PUBLIC_MODE) -> list[Path]:
    """Write files of a report by their names, each atomically, and return their paths; errors as for `write`."""
    return [write_file(directory / name, content, "--report", mode) for name, content in contents.items()]


def write_file(path: Path, content: bytes, option: str, mode: int = PUBLIC_MODE) -> Path:
    """Write a file atomically, unless that replaces one of others; `option` names it. Errors as for `write`."""
    require_replaceable(path, option)
    with writing(path.parent, option):
        return write_atomically(path, content, mode)


def write_optional_files(
    directory: Path,
    renderers: Mapping[str, Callable[[], bytes]],
    say: Callable[[str], None] = say_on_stderr,
    mode: int = PUBLIC_MODE,
) -> list[Path]:
    """Render and write further files of a report, and return the paths of those that have not failed."""
    paths = []
    for name, render in renderers.items():
        with optional_output(directory / name, say):
            try:
                paths += write_files(directory, {name: render()}, mode)
            except Exception:
                remove_old(directory, [name])  # a daemon's earlier picture would contradict its new report
                raise
    return paths


def remove_old(directory: Path, names: Iterable[str] = FILES) -> None:
    """Remove an earlier run's report, which a pipeline would take for this run's if this one is killed.

    Files of others stay.

    Raises:
        NotPermittedError, StoreFailedError: as for `write`.
    """
    own_files = list(filter(is_replaceable, (directory / name for name in names)))
    with writing(directory):
        for path in reversed(own_files):  # the first one may be what shows that a later one is IACE's
            path.unlink(missing_ok=True)


def require_free(directory: Path, names: Iterable[str] = FILES) -> None:
    """Check before a run that its report replaces no file of others; raises `StoreFailedError`."""
    for name in names:
        require_replaceable(directory / name, "--report")


def require_writable(directory: Path, option: str = "--report") -> None:
    """Check before a run that its report can be written; errors as for `write`."""
    with writing(directory, option):
        directory.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()


@contextmanager
def reserved(directory: Path) -> Iterator[None]:
    """Keep other runs from using an existing directory, and remove the report in it.

    Raises:
        NotLeaderError: another run is using it.
        NotPermittedError, StoreFailedError: as for `write`.
    """
    with ExitStack() as stack:
        with suppress(OSError):  # some network file systems cannot lock a directory
            try:
                stack.enter_context(locked(directory))
            except BlockingIOError:
                raise NotLeaderError(f"another run uses {directory}: wait, or name another with --report") from None
        remove_old(directory)
        require_free(directory)
        yield


@contextmanager
def writing(path: Path, option: str = "--report") -> Iterator[None]:
    """Raise the errors of `write` for an `OSError`; `option` is the flag that names `path`."""
    try:
        yield
    except OSError as error:
        raise unwritable(path, error, option) from error


def kpis_png(record: RunRecord) -> bytes:
    """The picture of a run's KPIs; the drawing code is imported only at the end of a run."""
    from controller.views.report import plots  # noqa: PLC0415 - as the docstring says

    return plots.kpis_png(record)


def document(
    record: RunRecord, *, journal_tip: tuple[int, str], proposals: Sequence[Mapping[str, object]]
) -> RunReport:
    """The report as JSON values, as `iace run --format json` prints it. Raises ValueError if the run has not ended."""
    outcome = record.final_outcome()
    run: RunDescription = {
        **record.where(),
        "ticks": record.ticks,
        "dry_run": record.dry_run,
        "held_by": record.held_by,
    }
    if not record.held_by:
        del run["held_by"]
    history = record.past()
    terms = vocabulary(record.system)
    report: RunReport = {
        "schema_version": SCHEMA_VERSION,
        "run_id": record.run_id,
        "wall": {"started": record.wall_started, "duration_s": record.wall_s, "times": {}},
        "status_code": outcome.status_code,
        "judged": outcome.judged,
        "exit_code": int(outcome.code),
        "exit_name": outcome.code.name,
        "causes": outcome.causes,
        "run": run,
        "phases": [_phase(result, terms) for result in record.phases],
        "kpis": {name: kpi_summary(kpi, record.history.values.get(name, ())) for name, kpi in record.catalogue.items()},
        "anomalies": grouped(record.anomalies),
        "isolations": [
            {**isolation.as_dict(), "verified": isolation.verified} for isolation in history.isolations.steps
        ],
        "blocked": [blocked.as_dict() for blocked in history.blocked],
        "refusals": [refused.as_dict() for refused in record.refusals.values()],
        "healing": [_trial(trial) for trial in history.trials.all],
        "healed": outcome.coherent
        and (
            any(isolation.verified and isolation.probe is None for isolation in history.isolations.steps)
            or any(trial.outcome == "kept" for trial in history.trials.all)
        ),
        "proposals": [_proposal(proposal) for proposal in proposals],
        "still_isolated": [{"node": node, "until_s": until_s} for node, until_s in record.still_isolated],
        "unseen": record.unseen,
        "events": {
            "count": len(record.events),
            "by_kind": dict(sorted(Counter(recorded.event.kind.value for recorded in record.events).items())),
        },
        "journal_tip": {"seq": journal_tip[0], "hash": journal_tip[1]},
    }
    content = cast("RunReport", jsonable(report))
    content["wall"]["times"] = record.calendar.times(content)
    return content


def _check(check: CheckResult) -> dict[str, object]:
    """A check as the schema of the report has it, in which `only_reported` is called `dry_run`."""
    names = (field.name for field in fields(check))
    return {"dry_run" if name == "only_reported" else name: getattr(check, name) for name in names}


def _phase(result: PhaseResult, terms: Vocabulary) -> PhaseFields:
    return {
        "phase": result.phase,
        "meaning": terms.meaning(result.phase),
        "status": result.status,
        "verdict": result.verdict,
        "started_s": result.started_s,
        "ended_s": result.ended_s,
        "checks": [_check(check) for check in result.checks],
    }


def _trial(trial: TrialSummary) -> dict[str, object]:
    values = asdict(trial)
    values["from"], values["to"] = values.pop("before"), values.pop("after")
    return values


def _proposal(proposal: Mapping[str, Any]) -> ProposalSummary:
    return {
        "id": proposal["id"],
        "kind": proposal["kind"],
        "title": proposal["title"],
        "summary": proposal["summary"],
        "carried_out_by": proposal["carried_out_by"],
        "commands": proposal["commands"],
        "expected": expected(proposal["expectation"]) if proposal["optimisation"] else None,
    }
