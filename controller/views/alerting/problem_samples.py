"""Makes the samples of `iace_problem`, on which Prometheus' rules alert, from the alerts of the open problems."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from controller.views.alerting.alerts import by_name
from controller.views.alerting.messages import LINE_MAX
from controller.views.report.event_text import named, printable
from metrics.export.snapshot import ProblemSample
from state.problems.problem import Condition, Problem, SubjectKind
from state.problems.server_conditions import BLOCKED, ISOLATED

REPORTS_MAX = 200  # limits the size of a scrape; further problems are reported when these end


@dataclass(slots=True)
class Report:
    """An alert for Prometheus. It never changes, so that Alertmanager notifies once."""

    sample: ProblemSample
    keys: list[str]  # of the problems that still have its alert


def current_reports(
    earlier: Iterable[Report],
    problems: Mapping[str, Problem],
    describe: Callable[[Sequence[Condition]], list[str]],
    now_s: float,
) -> list[Report]:
    """Return the earlier reports that still apply, and new ones. `describe` returns lines, the last with advice."""
    alerts = {(key, alert) for key, problem in problems.items() for alert in problem.alerts}
    reports = [
        Report(report.sample, [key for key in report.keys if (key, report.sample.alert) in alerts])
        for report in earlier
    ]
    reports = [report for report in reports if report.keys]
    reported = {(key, report.sample.alert) for report in reports for key in report.keys}
    by_service = {(report.sample.alert, report.sample.service): report for report in reports}
    groups = defaultdict[tuple[str, object], list[Condition]](list)
    for key, problem in sorted(problems.items()):
        condition = problem.condition
        alert = problem.alerts[-1] if problem.alerts else ""
        if (
            not alert
            or (key, alert) in reported
            or not condition.kind.is_exported
            or not problem.is_due(by_name(), now_s)
        ):
            continue
        # At a service's limit its bad servers take turns. Each of them was reported, and so was the limit.
        takes_turns = alert in (BLOCKED, ISOLATED) and alert != problem.opened_as
        if takes_turns and (shared := by_service.get((alert, condition.service))):
            shared.keys.append(key)
        else:
            groups[alert, condition.group(by_name())].append(condition)
    due = sorted(groups, key=lambda group: -by_name()[group[0]].urgency)[: REPORTS_MAX - len(reports)]
    return reports + [_report(group[0], groups[group], describe(groups[group])) for group in due]


def _report(alert: str, conditions: Sequence[Condition], description: Sequence[str]) -> Report:
    first = conditions[0]
    *lines, to_do = (printable(line)[:LINE_MAX] for line in description)
    node = first.subject if first.kind is SubjectKind.SERVER else ""
    if first.kind is SubjectKind.SERVICE and by_name()[first.alert].subject is SubjectKind.SERVER:
        node = next(iter(first.servers), "")  # a zone, or a server with a backup
    subjects = named([condition.subject for condition in conditions])
    sample = ProblemSample(alert, subjects, first.service, node, "\n".join(lines), to_do)
    return Report(sample, [condition.key for condition in conditions])
