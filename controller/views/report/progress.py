"""Shows the progress of a run, and its summary at the end, on standard error.

On a terminal a live view is redrawn at most eight times a second; elsewhere (a pipe, a CI log) every milestone is one
line, and a status line appears twice a minute. A daemon that governs servers prints it only if it has news. `NO_COLOR`
is honoured. If standard error is closed, the run continues without output. All text from a plant is stripped of control
characters and never parsed as markup.
"""

import contextlib
import math
import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Self, cast

from rich.console import Console, Group, RenderableType
from rich.text import Text

from controller.runtime.system_names import PROGRAM
from controller.views.report import run_summary
from controller.views.report.event_text import (
    Vocabulary,
    bad_shares,
    blind_spot_of_kpi,
    named,
    printable,
    shown_kind,
    slow_share_of,
    texts,
    visible,
    vocabulary,
)
from controller.views.report.fitted_text import FittedTable
from controller.views.report.healed_kpis import healing_result
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.rich_console import rich_console
from controller.views.report.run_record import KpiHistory, RunRecord
from controller.views.report.run_summary import limit_text, sparkline
from controller.views.report.what_happened import what_happened
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi, KpiStatus, shown
from metrics.number_text import quantity
from metrics.time_text import date_time
from state.exit_codes import CheckStatus, PhaseResult, PhaseVerdict
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, Event, EventKind, Phase
from state.machine.event_fields import is_a

if TYPE_CHECKING:
    from rich.live import Live

REDRAW_S = 1 / 8
SIGN_OF_LIFE_S = 30.0
LINES = 5


class RunConsole:
    """Shows the progress of one run; a context manager, so that the terminal is always restored.

    Args:
        catalogue: the KPIs with their current limits.
        system: the kind of governed system, `plant.kind`, which determines the vocabulary.
        stream: where to write; standard error by default.
        clock: monotonic seconds, used only to limit redrawing.
        console: a rich console to draw on instead of `stream`, for a picture of a run.
        real_time: whether the plant runs in real time: each line then starts with the time of day.
    """

    def __init__(
        self,
        catalogue: Mapping[str, Kpi],
        *,
        system: str = "",
        stream: IO[str] | None = None,
        clock: Callable[[], float] = time.monotonic,
        console: Console | None = None,
        real_time: bool = False,
    ) -> None:
        self._stream = cast("IO[str]", _ErrorIgnoringStream(sys.stderr if stream is None else stream))
        self._console = rich_console(self._stream) if console is None else console
        self._clock = clock
        self._real_time = real_time
        self._next_s = -math.inf
        self._status = RunStatus(catalogue, terms=vocabulary(system))
        self._is_program = system == PROGRAM
        self._live: Live | None = None
        self._logged_situation: object = None

    def __enter__(self) -> Self:
        if self._console.is_terminal and not self._console.is_dumb_terminal:
            from rich.live import Live  # noqa: PLC0415 - only terminals need it

            self._live = Live(
                console=self._console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False
            )
            self._live.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._stop()

    def describe(self, catalogue: Mapping[str, Kpi], system: str) -> None:
        """Show these KPIs from now on, in the terms of this system."""
        self._status.catalogue = catalogue
        self._status.terms = vocabulary(system)
        self._is_program = system == PROGRAM

    def phase_started(self, phase: Phase, ticks: int | None = None) -> None:
        """A phase, or the governing window, starts; `ticks` is its length, None if it is unknown."""
        self._status.stage, self._status.done, self._status.total = phase, 0, ticks
        terms = self._status.terms
        if self._is_program:
            if phase not in (Phase.PHASE_II, Phase.PHASE_III, Phase.PHASE_IV):  # these take no time
                self._write_milestone(
                    terms.meaning(phase) if phase is Phase.PHASE_I else f"{phase}: {terms.meaning(phase)}"
                )
        elif not terms.is_fleet:
            self._write_milestone(f"{phase}: {terms.meaning(phase)}" + (f", {ticks} ticks" if ticks else ""))
        elif phase in (Phase.PHASE_I, Phase.PHASE_III):
            self._write_milestone(terms.meaning(phase))
        elif phase not in (Phase.PHASE_II, Phase.PHASE_IV):
            self._write_milestone(f"{phase}: {terms.meaning(phase)}")
        self._redraw()

    def tick(self, history: KpiHistory, isolated: Collection[str] = ()) -> None:
        """Show the latest tick in `history`."""
        self._status.done += 1
        now_s = self._clock()
        if now_s < self._next_s:
            return
        first = self._next_s == -math.inf
        self._next_s = now_s + (SIGN_OF_LIFE_S if self._live is None else REDRAW_S)
        self._status.history, self._status.isolated = history, sorted(isolated)
        self._status.state = history.phases[-1] if history.phases else Phase.IDLE
        if self._live is None and not first and self._has_news():
            self._write_milestone(self._status_line())
        self._redraw()

    def _has_news(self) -> bool:
        """Whether a status line is due. For a fleet's daemon, a share that moves within its limits is no news."""
        status = self._status
        if status.total or not status.terms.is_fleet or status.history is None:
            return True
        standings = [
            limit.status(series[-1])
            for name in (ERROR_RATIO, SLOW_RATIO)
            if (series := status.history.values.get(name)) and (limit := status.catalogue[name].limit)
        ]
        situation = (_fleet_activity(status), status.isolated, standings)
        has_changed = situation != self._logged_situation
        self._logged_situation = situation
        return has_changed

    def phase_ended(self, result: PhaseResult) -> None:
        """Show the results of a phase's checks."""
        self._status.results[result.phase] = result
        if self._status.terms.is_fleet or self._is_program:
            for text in run_summary.check_warnings([result]):
                self.say(text)
        else:
            self._write_milestone(f"{result.phase} {result.verdict}: {checks_text(result)}")
            names_by_text: dict[str, list[str]] = {}
            for check in result.checks:
                if check.status is not CheckStatus.PASSED:
                    names_by_text.setdefault(f"{check.ending}: {check.message}", []).append(check.name)
            for text, names in names_by_text.items():
                self._write_milestone("  " + printable(f"{', '.join(names)} {text}"))
        self._redraw()

    def event(self, event: Event, wall_time: str = "", calendar: PlantCalendar | None = None) -> None:
        """Show a journaled event if it is a milestone, with its time of day if `calendar` has it."""
        is_proposal = event.kind is EventKind.PROPOSAL_WRITTEN  # for a fleet it repeats what the summary says
        is_early = is_a(event, ev.RestorationIntended) and "outage" in event.data  # without a recovery
        is_milestone = is_early or shown_kind(event).value in texts()["milestones"]
        if not is_milestone or (is_proposal and self._status.terms.is_fleet):
            return
        calendar = calendar or PlantCalendar()
        self._show(f"[{calendar.event_text(event, wall_time)}] {calendar.sentence(event)}")

    def say(self, text: str) -> None:
        """Show a message on one line; a terminal lists it among the latest events."""
        self._show(self._now() + text)

    def _show(self, text: str) -> None:
        line = printable(text)
        self._status.lines.append(line)
        self._write(line)

    def _now(self) -> str:
        return f"[{date_time(time.time())}] " if self._real_time else ""

    def finish(self, record: RunRecord, paths: Sequence[Path]) -> None:
        """Show the summary of the run, and the path of the report."""
        self._stop()
        shown_summary = summary(record, paths, is_fleet=self._status.terms.is_fleet)
        # In a pipeline's log, a line break within a command would keep people from pasting it.
        self._console.print(shown_summary, soft_wrap=not self._console.is_terminal)

    def _write_milestone(self, line: str) -> None:
        """Write a line if there is no live view, with the time of day if there is one."""
        self._write(self._now() + line)

    def _write(self, line: str) -> None:
        if self._live is None:
            self._stream.write(f"{line}\n")
            self._stream.flush()

    def _status_line(self) -> str:
        status = self._status
        if status.terms.is_fleet:
            return _fleet_status(status)
        parts = [f"{status.stage}: tick {status.done}" + (f" of {status.total}" if status.total else "")]
        if not status.total and status.state is not status.stage:  # a daemon moves on to other states
            parts = [str(status.state)]
        values = {} if status.history is None else status.history.values
        for name in shown(SHOWN, status.catalogue, values):
            series = values.get(name)
            if series and math.isfinite(series[-1]) and status.catalogue[name].limit is not None:
                value = f"{series[-1]:.3f}" if status.catalogue[name].is_known else quantity(series[-1])
                parts.append(f"{name} {value}")
        return ", ".join(parts)

    def _redraw(self) -> None:
        if self._live is not None:
            self._live.update(live_view(self._status), refresh=True)

    def _stop(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None


class _ErrorIgnoringStream:
    """A stream that ignores write errors, so that a closed standard error does not end the run."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - that of the stream
        method = getattr(self._stream, name)

        def call(*args: object) -> object:
            with contextlib.suppress(OSError, ValueError):
                return method(*args)
            return None

        return call if callable(method) else method


SHOWN = ("coherence", "gas", "rsi", "action_cost")
STAGES = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III, Phase.GOVERNING, Phase.PHASE_IV)
ROWS_MAX = 10
BAR_CHARACTERS = 24
_COURSE_TICKS = 120
# Columns of the summary that a narrow terminal leaves out, in this order, and those that never wrap.
_OPTIONAL = ("course", "time", "cluster", "undecided", "skipped", "times outside", "decided", "about", "range")
_UNWRAPPED = ("course", "time", "range")

_KPI_STYLES: Mapping[KpiStatus, str] = {
    KpiStatus.HEALTHY: "green",
    KpiStatus.WARNING: "yellow",
    KpiStatus.CRITICAL: "bold red",
    KpiStatus.UNKNOWN: "dim",
}
_VERDICT_STYLES: Mapping[PhaseVerdict, tuple[str, str]] = {
    PhaseVerdict.PASSED: ("✔", "green"),
    PhaseVerdict.SKIPPED: ("-", "dim"),
    PhaseVerdict.UNDECIDED: ("?", "yellow"),
    PhaseVerdict.FAILED: ("✘", "bold red"),
}
_STATE_STYLES: Mapping[Phase, str] = {Phase.ISOLATING: "yellow", Phase.HEALING: "magenta", Phase.SAFE_MODE: "bold red"}
_FLEET_STATES = {Phase.SAFE_MODE: "only observing (SAFE_MODE)", Phase.PAUSED: "paused"}
# By the text of a cell in the summary.
_STYLES = {str(status): style for status, style in _KPI_STYLES.items()}
_STYLES |= {str(verdict): style for verdict, (_, style) in _VERDICT_STYLES.items()}


@dataclass(slots=True)
class RunStatus:
    """The data of the live view."""

    catalogue: Mapping[str, Kpi]  # KPIs with their limits
    stage: Phase | None = None  # the current stage, None before the first
    # done, total: ticks of the stage so far, and in total; None if unknown
    done: int = 0
    total: int | None = None
    results: dict[Phase, PhaseResult] = field(default_factory=dict)  # the phases that have ended
    state: Phase = Phase.IDLE  # the controller's state
    history: KpiHistory | None = None  # the KPIs so far; None before the first tick
    isolated: Sequence[str] = ()  # the isolated nodes
    lines: deque[str] = field(default_factory=lambda: deque(maxlen=LINES))  # the latest events
    terms: Vocabulary = field(default_factory=lambda: vocabulary(""))  # the vocabulary of the governed system


def live_view(status: RunStatus) -> Text:
    """The whole live view, as one text: tables would take ten times as long at every redraw."""
    text = Text()
    if status.terms.is_fleet:
        text.append(_fleet_status(status), "bold")
    else:
        for piece, style in (*_stages(status), *_kpis(status), *_nodes(status)):
            text.append(piece, style)
    for line in status.lines:
        text.append(f"\n  {line}", "dim")
    return text


def _fleet_activity(status: RunStatus) -> str:
    stage = status.stage or Phase.PHASE_I
    is_checking = stage in BEFORE_GOVERNING and status.state is not Phase.SAFE_MODE
    return status.terms.meaning(stage) if is_checking else _FLEET_STATES.get(status.state, "watching")


def _fleet_status(status: RunStatus) -> str:
    """What IACE does, the shares of bad requests, and the servers that are out of service."""
    activity = _fleet_activity(status)
    values = {} if status.history is None else status.history.values
    latest = {name: series[-1] for name, series in values.items() if series and math.isfinite(series[-1])}
    parts = [f"{activity}, {status.done} of {status.total} measurements" if status.total else activity]
    out = [f"out of service: {printable(named(status.isolated))}"] if status.isolated else []
    shares = bad_shares(latest, slow_share_of(status.catalogue), blind_spot_of_kpi(status.catalogue))
    return "; ".join([*parts, *shares, *out])


def summary(record: RunRecord, paths: Sequence[Path], *, is_fleet: bool = False) -> RenderableType:
    """The summary at the end of a run: what happened, the verdict, what to do, and the path of the report."""
    tables = (
        *(() if record.is_of_program else (run_summary.phases,)),  # its failed checks are in the log
        run_summary.kpis,
        run_summary.anomalies,
        run_summary.isolations,
        run_summary.blocked,
        run_summary.healing,
        run_summary.proposals,
    )
    parts: list[RenderableType] = [] if is_fleet else [_table(table) for make in tables if (table := make(record)).rows]
    if outcome := record.outcome:
        verdict = f"{outcome.code.name}, exit code {int(outcome.code)}"
        verdict = verdict if outcome.judged else f"{outcome.verdict}  {verdict}"
        verdict, *causes = run_summary.fleet_result(record, outcome) if is_fleet else (verdict, *outcome.causes)
        parts += [Text(""), Text(visible(verdict), "bold green" if outcome.coherent else "bold red")]
        parts += [Text(f"  {printable(cause)}") for cause in causes]
        if not is_fleet:  # a fleet's causes already say it
            parts += [Text(printable(paragraph), "bold") for paragraph in what_happened(record)]
        parts += [Text(f"  {line}", "bold") for line in healing_result(record)]
        parts.append(Text(run_summary.advice(record, daemon=False), "dim"))
        if paths:
            names = ", ".join(path.name for path in paths)
            parts.append(Text(f"report in {paths[0].parent}: {names}"))
    return Group(*parts)


def _table(summary_: run_summary.Table) -> RenderableType:
    header, *rows = summary_.lines()
    table = FittedTable(summary_.title, optional=_OPTIONAL)
    for name in header:
        table.add_column(name, no_wrap=name in _UNWRAPPED)
    rows_max = ROWS_MAX * summary_.rows_per_entry
    for row in rows[:rows_max]:
        table.add_row(*(Text(printable(cell), _STYLES.get(cell, "")) for cell in row))
    more = [Text(f"and {len(rows) - rows_max} more, all in the report", "dim")] if len(rows) > rows_max else []
    return Group(table, *more)


def checks_text(result: PhaseResult) -> str:
    """How many of a phase's checks have passed, of those that were possible."""
    counts = result.counts()
    total = len(result.checks) - counts["skipped"]
    skipped = f", {counts['skipped']} not checked" if counts["skipped"] else ""
    return f"{counts['passed']} of {total} checks passed{skipped}" if total else "no check ran"


def _stages(status: RunStatus) -> Iterator[tuple[str, str]]:
    for stage in STAGES:
        mark, style, note = _stage(status, stage)
        yield f"\n {mark} {stage.value:<10} ", style
        if stage is status.stage and status.total:
            filled = BAR_CHARACTERS * min(status.done, status.total) // status.total
            yield "━" * filled, "green"
            yield "━" * (BAR_CHARACTERS - filled) + " ", "dim"
        yield note, "dim"


def _stage(status: RunStatus, stage: Phase) -> tuple[str, str, str]:
    result = status.results.get(stage)
    if result is not None:
        mark, style = _VERDICT_STYLES[result.verdict]
        return mark, style, checks_text(result)
    if stage is not status.stage:
        passed = status.stage in STAGES and STAGES.index(stage) < STAGES.index(status.stage)
        return ("✔", "green", "") if passed else ("·", "dim", status.terms.meaning(stage))
    ticks = f"tick {status.done}" + (f" of {status.total}" if status.total else "")
    return "▶", "bold", f"{ticks} · {status.terms.meaning(stage)}"


def _kpis(status: RunStatus) -> Iterator[tuple[str, str]]:
    values = {} if status.history is None else status.history.values
    for name in shown(SHOWN, status.catalogue, values):
        kpi, series = status.catalogue[name], values.get(name, [])
        value = series[-1] if series else math.nan
        style = _KPI_STYLES[_status(kpi, value)]
        yield f"\n   {name:<12} ", ""
        yield (f"{value:<7.3f}" if math.isfinite(value) else "unknown"), style
        yield f" {limit_text(kpi):<8} ", "dim"
        yield sparkline(series[-_COURSE_TICKS:], 40), style


def _nodes(status: RunStatus) -> Iterator[tuple[str, str]]:
    yield "\n   state        ", ""
    yield status.state.value, _STATE_STYLES.get(status.state, "bold")
    if status.isolated:
        yield f"  isolated {len(status.isolated)}: {printable(named(status.isolated))}", "yellow"


def _status(kpi: Kpi, value: float) -> KpiStatus:
    if kpi.limit is None:
        return KpiStatus.HEALTHY if math.isfinite(value) else KpiStatus.UNKNOWN
    return kpi.limit.status(value)
