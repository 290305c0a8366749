"""Makes the samples of `iace_problem`, on which Prometheus' rules alert, from the alerts of the open problems."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from controller.views.alerting.alerts import Severity, by_name
from controller.views.alerting.messages import LINE_MAX
from controller.views.alerting.notices import NEWS_MAX
from controller.views.report.event_text import named, printable
from metrics.export.snapshot import ProblemSample
from state.problems.controller_conditions import KPI_UNKNOWN, PROPOSAL_WAITING, STEP_SILENCED, STORM
from state.problems.problem import Condition, Problem, SubjectKind
from state.problems.server_conditions import BLOCKED, ISOLATED

# Only the controller knows whether a storm has a page already, whether a source keeps going away, which KPIs are
# declared, which proposals need an approval, and what a step has done.
_OF_CONTROLLER = (STORM, "IacePlantDown", KPI_UNKNOWN, PROPOSAL_WAITING, STEP_SILENCED)
REPORTS_MAX = 200  # limits the size of a scrape; further problems are reported when these end


@dataclass(slots=True)
class Report:
    """An alert for Prometheus. Its labels never change, so that Alertmanager notifies once."""

    sample: ProblemSample
    keys: list[str]  # of the problems that still have its alert
    news: list[str] = field(default_factory=list)  # what the texts of a page tell


def current_reports(
    earlier: Iterable[Report],
    problems: Mapping[str, Problem],
    describe: Callable[[Sequence[Condition]], list[str]],
    now_s: float,
) -> list[Report]:
    """Return the earlier reports that still apply, and new ones. `describe` returns lines, the last with advice."""
    alerts = {(key, alert) for key, problem in problems.items() for alert in problem.alerts}
    reports = [
        replace(report, keys=[key for key in report.keys if (key, report.sample.alert) in alerts]) for report in earlier
    ]
    reports = [_current(report, problems, describe) for report in reports if report.keys]
    reported = {(key, report.sample.alert) for report in reports for key in report.keys}
    by_service = {(report.sample.alert, report.sample.service): report for report in reports}
    groups = defaultdict[tuple[str, object], list[Condition]](list)
    for key, problem in sorted(problems.items()):
        condition = problem.condition
        alert = problem.alerts[-1] if problem.alerts else ""
        if (
            not alert
            or (key, alert) in reported
            or problem.joins
            or not (condition.kind.is_exported or alert in _OF_CONTROLLER)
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


def _current(
    report: Report, problems: Mapping[str, Problem], describe: Callable[[Sequence[Condition]], list[str]]
) -> Report:
    """A page with the texts of its incident's latest news. Alertmanager shows them, and notifies nobody of them."""
    if by_name()[report.sample.alert].severity is not Severity.CRITICAL:
        return report
    for key, problem in problems.items():
        condition = problem.condition
        is_member = (key in report.keys or problem.joins in report.keys) and problem.is_present
        if is_member and condition.is_critical(by_name()) and not set(condition.news).issubset(report.news):
            described = _report(condition.alert, [condition], describe([condition])).sample
            sample = replace(report.sample, description=described.description, to_do=described.to_do)
            return Report(sample, report.keys, [*report.news, *condition.news][-NEWS_MAX:])
    return report


def _report(alert: str, conditions: Sequence[Condition], description: Sequence[str]) -> Report:
    first = conditions[0]
    *lines, to_do = (printable(line)[:LINE_MAX] for line in description)
    node = first.subject if first.kind is SubjectKind.SERVER else ""
    if first.kind is SubjectKind.SERVICE and by_name()[first.alert].subject is SubjectKind.SERVER:
        node = next(iter(first.servers), "")  # a zone, or a server with a backup
    subjects = named([condition.subject for condition in conditions])
    sample = ProblemSample(alert, subjects, first.service, node, "\n".join(lines), to_do)
    news = [entry for condition in conditions for entry in condition.news]
    return Report(sample, [condition.key for condition in conditions], news)
