"""Writes what Prometheus' rules repeat of `alerts.toml` and of the catalogue of KPIs.

A file of rules asks for a block with `# generated: NAME`, and ends it with `# end`. The other rules have their own
PromQL, and get only their severity and their summary from the table.
"""

import re
import textwrap
from collections.abc import Callable, Iterator, Mapping

from controller.views.alerting.alerts import Alert, Severity, by_name, wrong_side
from metrics.export.exporter import KPI_METRICS
from metrics.kpi import EVERY_KPI, OwnChange, Side, settling_kpis
from state.problems.problem import SubjectKind

RULE_FILES = "prometheus/rules/*.yml"

_BLOCK = re.compile(r"^( +)# generated: (\w+)\n.*?^ +# end$", re.MULTILINE | re.DOTALL)
_LABELS = re.compile(r"(- alert: (\w+)\n.*?severity: )[^\n]*(.*?summary: )[^\n]*", re.DOTALL)
_OWN = f'kpi!~"{"|".join(name for name, kpi in EVERY_KPI.items() if kpi.alert_limit)}"'  # selects an owner's KPIs
_RUNBOOK = "http://{{{{ $labels.instance }}}}/runbooks/{}.md"


def with_rules(text: str) -> str:
    """Return a file of rules with current blocks, severities and summaries."""

    def fill_block(match: re.Match[str]) -> str:
        indent, name = match.groups()
        return textwrap.indent("\n".join([f"# generated: {name}", *_BLOCKS[name](), "# end"]), indent)

    def fill_labels(match: re.Match[str]) -> str:
        alert = by_name()[match[2]]
        return f"{match[1]}{_quoted(alert.severity)}{match[3]}{_quoted(alert.summary)}"

    return _LABELS.sub(fill_labels, _BLOCK.sub(fill_block, text))


def _problem_rules() -> Iterator[str]:
    """The alerts on problems that the controller follows itself."""
    for alert in by_name().values():
        if not alert.subject.is_exported:
            continue
        names_no_server = alert.subject in (SubjectKind.SERVICE, SubjectKind.CAUSE)
        annotations = {
            "description": "{{ $labels.description }}",
            "to_do": "{{ $labels.to_do }}",
            "command": "iace status" if names_no_server else '{{ or $labels.command "iace status" }}',
        }
        expression = f'problem:iace_problem:held{{job="iace",alert="{alert.name}"}}'
        removed = dict.fromkeys(("alert", "command", "description", "instance", "to_do"), "")
        yield _rule(alert, expression, ("0s", "0s"), removed, annotations)


def _kpi_rules() -> Iterator[str]:
    """The alerts on the limits of a cluster's KPIs."""
    for alert in by_name().values():
        if alert.subject is not SubjectKind.KPI or not alert.kpi:
            continue
        is_critical = alert.severity is Severity.CRITICAL
        level = "critical" if is_critical else "healthy"
        kpi = EVERY_KPI.get(alert.kpi)
        breach = 'kpi_level:iace_kpi_breach:avg1m{{job="iace",{}}} > 0.5'
        if kpi is None or kpi.limit is None:
            labels = f'{_OWN},level="{level}"'
            expression = f'iace_kpi_value{{job="iace"}}\nand ignoring (level) {breach.format(labels)}'
            description = (
                '{{ $labels.kpi }} is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was outside its '
                f"{level} limit for most of the last minute."
            )
        else:
            default = kpi.limit.critical if is_critical else kpi.limit.healthy
            unit = "" if kpi.unit == "1" else f" {kpi.unit}"
            labels = f'kpi="{kpi.name}",level="{level}"'
            expression = f'{KPI_METRICS[kpi.name]}{{job="iace"}}\nand ignoring (kpi, level) {breach.format(labels)}'
            description = (
                f'{kpi.name} is {{{{ $value | printf "%.3g" }}}}{unit} at {{{{ $labels.instance }}}} and was '
                f"{wrong_side(kpi.limit)} its {level} limit for most of the last minute. The limit is the current one "
                f"there, iace_kpi_limit{{{labels}}}: {default:g}{unit} unless configured otherwise."
            )
        annotations = {"description": description, "command": f"iace explain {alert.name}"}
        yield _rule(alert, expression, ("30s", "3m" if is_critical else "2m"), {"incident": "cluster"}, annotations)


def _breach_rules() -> Iterator[str]:
    """The recording rules that compare each KPI with its limits."""
    for name, kpi in EVERY_KPI.items():
        if kpi.limit is None:
            continue
        limit = f'iace_kpi_limit{{job="iace",kpi="{name}"}}'
        if name in settling_kpis(OwnChange):
            limit = f'0 * ({limit} and ignoring (level) iace_kpi_settling{{job="iace"}} == 1)\nor {limit}'
        sign = ">" if kpi.limit.side is Side.AT_LEAST else "<"
        expression = f'{limit}\n{sign} bool ignoring (kpi, level) group_left ()\n{KPI_METRICS[name]}{{job="iace"}}'
        lines = ["- record: kpi_level:iace_kpi_breach:bool", _expression(expression), *_table("labels", {"kpi": name})]
        yield "\n".join(lines)
    own = _expression(f'iace_kpi_margin{{job="iace",{_OWN}}} < bool 0')
    yield f"- record: kpi_level:iace_kpi_breach:bool\n{own}"


def _rule(
    alert: Alert, expression: str, waits: tuple[str, str], labels: Mapping[str, str], annotations: Mapping[str, str]
) -> str:
    """An alerting rule; `waits` are those for its beginning and for its end."""
    kpi = {"kpi": alert.kpi} if alert.kpi in EVERY_KPI else {}
    lines = [
        f"- alert: {alert.name}",
        _expression(expression),
        f"  for: {waits[0]}",
        f"  keep_firing_for: {waits[1]}",
        *_table("labels", {"severity": alert.severity, "scope": alert.scope, **kpi, **labels}),
        *_table("annotations", {"summary": alert.summary, **annotations, "runbook_url": _RUNBOOK.format(alert.name)}),
    ]
    return "\n".join(lines)


def _expression(text: str) -> str:
    return f"  expr: |-\n{textwrap.indent(text, '    ')}"


def _table(title: str, values: Mapping[str, str]) -> list[str]:
    return [f"  {title}:", *(f"    {name}: {_quoted(value)}" for name, value in values.items())]


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


_BLOCKS: Mapping[str, Callable[[], Iterator[str]]] = {
    "problems": _problem_rules,
    "kpis": _kpi_rules,
    "breaches": _breach_rules,
}
