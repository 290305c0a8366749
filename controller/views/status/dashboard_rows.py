"""Words the rows of the dashboards' first screens: what is wrong now, and what IACE has lately done.

Prometheus stores each new text as a new series. So the rows are few, and their figures are renewed only once a minute.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from controller.views.alerting.alerts import by_name
from controller.views.answers.proposals import ProposalFields
from controller.views.status import problem_summary
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.event_index import ACTS
from controller.views.status.problem_texts import ShownProblem
from metrics.export.snapshot import ActionRow, StatusRow, Urgency
from metrics.shell_text import iace_command
from metrics.time_text import unix_time
from state.journal.records import ProposalStatus
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

PROBLEMS_MAX = 20
PROPOSALS_MAX = 3
ACTIONS_MAX = 20
RENEWAL_S = 60.0
_URGENCIES = {"critical": Urgency.NOW, "warning": Urgency.TODAY, "info": Urgency.NOTICE}
_ANOMALY = "IaceAnomaly"  # it asks for nothing, and has a chart of its own
_ACTIONS = ACTS - {EventKind.TRIAL_STEERED}
_FAILURES = frozenset({EventKind.ISOLATION_FAILED, EventKind.ROLLBACK_FAILED, EventKind.HEALING_EXHAUSTED})


class Rows(NamedTuple):
    """The rows, and the facts that they were made for."""

    key: object = None
    statuses: tuple[StatusRow, ...] = ()
    actions: tuple[ActionRow, ...] = ()


def current_rows(
    earlier: Rows,
    status: DaemonStatus,
    problems: Sequence[ShownProblem],
    proposals: Callable[..., Iterable[ProposalFields]],
    hide: Callable[[str], str],
) -> Rows:
    """Return the `earlier` rows, unless something has happened since, or they are due for renewal.

    Args:
        earlier: the rows of the last scrape.
        status: the present one.
        problems: those that it shows.
        proposals: reads the proposals with these ids.
        hide: removes what is personal from a text, because anybody may scrape the metrics.
    """
    problems = sorted((problem for problem in problems if problem.alert != _ANOMALY), key=_order)[:PROBLEMS_MAX]
    subjects = [(problem.alert, problem.subject, problem.servers) for problem in problems]
    key = (subjects, status.tip, status.updated_s // RENEWAL_S)
    if key == earlier.key:
        return earlier
    waiting = [name for name, record in status.durable.proposals.items() if record.status is ProposalStatus.PROPOSED]
    statuses = list(_problem_rows(status, problems))
    statuses += map(_proposal_row, proposals(*waiting[-PROPOSALS_MAX:]) if waiting else ())
    return Rows(
        key,
        tuple(
            row._replace(text=hide(row.text), to_do=hide(row.to_do), rank=f"{rank:02}")
            for rank, row in enumerate(statuses)
        ),
        tuple(row._replace(text=hide(row.text)) for row in islice(_action_rows(status), ACTIONS_MAX)),
    )


def _order(problem: ShownProblem) -> tuple[Urgency, bool, bool, float]:
    """The widest problem comes first, but a KPI last: it says that something is wrong, and the others what it is."""
    alert = by_name()[problem.alert]
    return _URGENCIES[alert.severity], bool(alert.kpi), bool(problem.servers), problem.since_s


def _problem_rows(status: DaemonStatus, problems: Sequence[ShownProblem]) -> Iterator[StatusRow]:
    for problem, fields in zip(problems, problem_summary.described(status, problems), strict=True):
        known = status.decided.services  # a group has the name of its service
        services = {name if name in known else status.service_of(name) for name in problem.servers}
        services = services or {problem.subject} & known.keys()
        service = services.pop() if len(services) == 1 else ""
        urgency = _URGENCIES[fields["severity"]]
        kpi = status.catalogue.get(problem.subject)
        text = fields["what"] if kpi is None else fields["what"].replace(kpi.name, kpi.label, 1)
        yield StatusRow(problem.alert, service, text, fields["to_do"], urgency, problem.since_s)


def _proposal_row(proposal: ProposalFields) -> StatusRow:
    to_do = iace_command("proposals show", proposal["id"])
    written = proposal["written"]
    return StatusRow(
        "", "", f"Proposal: {proposal['title']}", to_do, Urgency.NOTICE, unix_time(written) if written else 0.0
    )


def _action_rows(status: DaemonStatus) -> Iterator[ActionRow]:
    """The latest first."""
    for at_s, recorded in reversed(status.changes):
        event = recorded.event
        if event.kind in _ACTIONS and at_s > 0.0:
            service = status.service_of(event.node) if event.node else ""
            prefix = "self-test: " if recorded.seq in status.index.tests else ""
            yield ActionRow(_outcome(event), service, prefix + status.calendar.sentence(event, status.terms), at_s)


def _outcome(event: Event) -> str:
    """Whether an action has helped; "" unless the event is a verdict."""
    helped = event.data["helped"] if is_a(event, ev.IsolationJudged) or is_a(event, ev.RepairJudged) else None
    if helped or (is_a(event, ev.TrialKept) and (event.data.get("healed") or event.data.get("improved"))):
        return "helped"
    if helped is False or event.kind in (EventKind.ROLLBACK_INTENDED, EventKind.HEALING_UNDONE):
        return "no help"
    return "failed" if event.kind in _FAILURES else ""
