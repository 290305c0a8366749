"""Formats trials and parameters, for `iace report` and `iace explain`."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import Group, RenderableType

from controller.commands.tables import line, plain, problem_report, section, styled, when
from metrics.notation import Notation
from metrics.number_text import counted, quantity

if TYPE_CHECKING:
    from controller.views.answers.explanation import ExplainedParameterFields
    from controller.views.answers.service_report import BeforeAfterFields, ProblemReportFields, ReportedTrialFields

TRIALS_MAX = 20  # in a report; its JSON has all
INTERRUPTIONS_MAX = 5
_MODES = {
    "act": "IACE tries other values by itself when a limit breaks",
    "approve": "IACE tries other values after your approval, but steps back towards yours without it",
    "observe": "IACE never changes it",
}


def report(document: ProblemReportFields) -> RenderableType:
    """The report on a system without services: its problems, and then its healing."""
    trials = document.get("trials") or ()
    kept = sum(trial["outcome"] == "kept" for trial in trials)
    title = f"Healing: {counted(len(trials), 'trial')}, {kept or 'none'} kept" if trials else "Healing: no trial"
    shown = f"; the latest {TRIALS_MAX} follow" if len(trials) > TRIALS_MAX else ""
    gaps = (
        plain(f"IACE did not govern from {when(gap, 'since')} until {when(gap, 'until')}")
        for gap in document["interruptions"][-INTERRUPTIONS_MAX:]
    )
    return Group(problem_report(document), *gaps, styled(title + shown, "bold"), *_trial_lines(trials[-TRIALS_MAX:]))


def parameter_lines(parameter: ExplainedParameterFields) -> Iterator[RenderableType]:
    """A parameter: its values, what IACE may do with it, why it holds back, and its latest trials."""
    text = Notation.of_json(parameter["notation"]).text
    value = "unknown" if parameter["value"] is None else text(parameter["value"])
    origin = "" if parameter["value"] is None else " (your value)"
    if parameter["usual"] is not None:
        source = "on trial" if parameter["is_on_trial"] else "set by IACE"
        origin = f" ({source}; your value is {text(parameter['usual'])})"
    yield styled(f"{parameter['name']} = {value}{origin}", "bold")
    whole = ", whole numbers" if parameter["whole"] else ""
    yield line(f"range: {text(parameter['min'])} to {text(parameter['max'])}{whole}")
    yield line(f"mode {parameter['mode']}: {_MODES[parameter['mode']]}")
    yield from section("why IACE does not change it now", parameter["held_back"])
    yield styled("its latest trials", "bold")
    yield from _trial_lines(parameter["trials"]) if parameter["trials"] else [line("none among the recent events")]


def _trial_lines(trials: Sequence[ReportedTrialFields]) -> Iterator[RenderableType]:
    for trial in trials:
        values = trial["change"] or "back at the values before it"
        outcome = trial["outcome"].replace("_", " ")
        yield line(f"trial {trial['trial']} at {when(trial, 'started')}, {outcome}: {values}")
        yield line(f"why: {trial['reason']}", indent=4)
        if trial["tried"]:
            yield line(f"tried: {trial['tried']}", indent=4)
        if trial["kpis"]:
            yield line(f"KPIs: {', '.join(map(_before_after, trial['kpis']))}", indent=4)
        if trial["result"]:
            yield line(f"result: {trial['result']}", indent=4)


def _before_after(figures: BeforeAfterFields) -> str:
    after = "not measured" if figures["after"] is None else quantity(figures["after"])
    return f"{figures['name']} {quantity(figures['before'])} → {after}"
