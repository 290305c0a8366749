"""Formats problems, alerts and KPIs, each with its advice."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import RenderableType
from rich.padding import Padding

from controller.commands import tables
from controller.commands.screens.servers import out_lines
from controller.commands.tables import line, styled, when
from controller.runtime.system_names import PROGRAM
from controller.views.alerting.alerts import Severity, advice, advised, by_name, lines
from controller.views.report.event_text import Vocabulary, vocabulary
from controller.views.report.fitted_text import text_grid
from controller.views.report.terms import find as find_term
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import percent, quantity
from state.problems.problem import SubjectKind

if TYPE_CHECKING:
    from controller.views.alerting.alerts import Advised
    from controller.views.answers.explanation import ExplanationFields, KpiFields
    from controller.views.answers.problems import ProblemFields

_ANOMALIES = ("IaceAnomaly", "IaceAnomalyCritical")


def problem_lines(data: ExplanationFields) -> Iterator[RenderableType]:
    """A KPI or an alert, with its problems."""
    terms = vocabulary(data.get("system", ""))
    kpi = data.get("kpi")
    alert = data.get("alert")
    problems = data.get("problems") or ()
    if kpi:
        yield styled(f"{kpi.get('name')}: {limits_text(kpi, data.get('system', ''))}", "bold")
        yield line(str(kpi.get("help")))
    if alert:
        holds = "This is the case now." if alert.get("holds") else "This is not the case now, as far as IACE can see."
        yield styled(f"{alert.get('alert')}: {alert.get('summary')} {holds}", "bold")
    for problem in (kpi and distinct_problems(problems)) or problems:
        yield _headline(problem)
        yield advice_table(problem, terms)
    if alert and not problems:
        yield advice_table(advised(alert), terms)
    yield from out_lines(data.get("out_nodes") or (), 0, terms)
    if kpi and kpi.get("limits") and not problems:
        yield line(_without_problem(kpi))


def distinct_problems(problems: Sequence[ProblemFields]) -> list[ProblemFields]:
    """The problems that call for action, without anomalies of a KPI that is listed itself."""
    anomalies = [problem for problem in problems if problem.get("alert") in _ANOMALIES]
    subjects = {problem.get("subject") for problem in problems if problem not in anomalies}
    repeated = [problem for problem in anomalies if problem.get("subject") in subjects]
    return [problem for problem in problems if problem.get("severity") != "info" and problem not in repeated]


def is_critical_kpi(problem: ProblemFields) -> bool:
    """Whether it is about the critical limit of a KPI. Such a problem has begun when the healthy limit broke."""
    alert = by_name().get(str(problem.get("alert")))
    return (
        alert is not None
        and alert.subject is SubjectKind.KPI
        and bool(alert.kpi)
        and alert.severity is Severity.CRITICAL
    )


def advice_table(problem: Advised, terms: Vocabulary) -> RenderableType:
    """What IACE does, did and does not do, and what to do now, one below the other."""
    table = text_grid()
    for label, text in lines(problem, terms):
        if text:
            table.add_row(styled(label, "bold" if label == "to do" else "dim"), styled(text))
    return Padding.indent(table, 2)


def limits_text(kpi: KpiFields, system: str = "") -> str:
    """A KPI's value with its limits."""
    limits = kpi.get("limits")
    as_text = percent if kpi.get("name") in (ERROR_RATIO, SLOW_RATIO) and system != PROGRAM else quantity
    latest = kpi.get("value")
    value = "unknown" if latest is None else as_text(latest)
    if not limits:
        return value
    sign, critical_sign = ("≥", "<") if limits.get("side") == "at_least" else ("≤", ">")
    bound = limits.get("critical")
    critical = "" if bound is None else f", critical {critical_sign} {as_text(bound)}"
    return f"{value}; healthy {sign} {as_text(limits['healthy'])}{critical}"


def in_general(alert: str) -> list[str]:
    """The meaning of an alert and what to do about it, or that of a term of QECS; empty if it is neither."""
    rule = by_name().get(alert)
    if rule is None:
        term = find_term(alert)
        return [] if term is None else [f"{term.name}: {term.meaning}"]
    terms = vocabulary()
    return [
        f"{alert}: {rule.summary}",
        *(f"{label}: {text}" for label, text in lines(advised(advice(rule, terms)), terms)),
    ]


def _without_problem(kpi: KpiFields) -> str:
    is_outside = kpi.get("status") in ("warning", "critical")
    if kpi.get("lasting") == "healthy" and not is_outside:
        return "nothing to do: it is within its limits at present"
    if kpi.get("value") is None:
        return "there are too few values to judge it yet"
    return f"it is {'outside' if is_outside else 'within'} its limits now; IACE does not know yet whether that lasts"


def _headline(problem: ProblemFields) -> RenderableType:
    """The severity of a problem, its start and its description."""
    severity = str(problem.get("severity"))
    until = f" until {when(problem, 'until')}" if problem.get("until") else ""
    since = f"{'at least ' if problem.get('at_least') else ''}since {when(problem, 'since')}{until}"
    title = f"{severity}, unhealthy" if is_critical_kpi(problem) else severity
    style = "dim" if until else tables.SEVERITY_STYLES.get(severity, "")
    return styled(f"{title} {since}: {problem.get('what')}", style)
