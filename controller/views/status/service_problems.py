"""Words the condition that a service has as a whole, by the table `[problems]` in `texts.toml`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from string import Formatter
from typing import Any

from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import named, texts
from controller.views.status.change_texts import before_problem, change_text, changes_text, server_names
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.slowdowns import acceptance_text, slowdown_text
from metrics.fleet.service_limits import OverLimit
from metrics.kpi import ERROR_RATIO
from metrics.number_text import counted, percent, time_beside_usual
from metrics.observation import ServiceId
from metrics.shell_text import iace_command, shell_command
from state.nodes.changes.change import NOTICED_S, Change, ChangeKind
from state.problems.problem import Condition


@dataclass(frozen=True, slots=True)
class ServiceProblem:
    """The words for the condition of a service.

    Attributes:
        text, to_do: the problem and the advice, without full stops.
        is_shared: whether all of its servers have it, so that a change just before is the first thing to undo.
        shared_with: all services that `to_do` names, because they fail at the same time; empty for a single one.
    """

    text: str
    to_do: str
    is_shared: bool = False
    shared_with: tuple[str, ...] = ()


def service_problems(
    status: DaemonStatus, conditions: Mapping[ServiceId, Condition]
) -> dict[ServiceId, ServiceProblem]:
    """Return the words for each service. The advice names all that fail as a whole, and how to accept slowness."""
    problems = {name: service_problem(status, condition) for name, condition in conditions.items()}
    failing = tuple(sorted(name for name, problem in problems.items() if problem.is_shared))
    shared_advice = _fill(texts()["problems"]["several"]["to_do"], {"services": failing})
    for name in failing:
        if len(failing) > 1:
            problems[name] = replace(problems[name], to_do=shared_advice, shared_with=failing)
        if "slowdown" in conditions[name].figures:
            problems[name] = replace(problems[name], to_do=f"{problems[name].to_do}. {acceptance_text(name)}")
    return problems


def service_problem(status: DaemonStatus, condition: Condition) -> ServiceProblem:
    """Return the words for one service, with the changes just before its condition."""
    figures = {**status.terms.words, **condition.figures, "service": condition.service}
    if "case" in figures:
        row = texts()["problems"][figures["case"]]
    else:
        row = {"text": by_name()[condition.alert].sentence, "to_do": by_name()[condition.alert].to_do}
    text = _fill(row["text"], figures)
    slowdown = figures.get("slowdown")
    changes: Sequence[Change] = ()
    if row.get("names_changes", True):
        changes = before_problem(status, condition.service, None if slowdown is None else slowdown.calm_until_s)
    cause = None
    if slowdown is not None:
        first_s = slowdown.calm_until_s - NOTICED_S
        at_onset = [change for change in changes if change.kind.may_be_release and change.until_s >= first_s]
        cause = max(at_onset, key=lambda change: change.kind is not ChangeKind.ANNOUNCED, default=None)
        slower = slowdown_text(slowdown, figures["usual_ms"], "" if cause is None else change_text(status, cause))
        text = "; ".join(filter(None, (slower, text)))
    if other_changes := [change for change in changes if change is not cause]:
        text += f". {changes_text(status, other_changes)}"
    to_do = _fill(row["to_do"], figures)
    if row.get("is_shared") and (undo := _how_to_undo(changes)):
        to_do = f"{undo}. Otherwise: {to_do}"
    return ServiceProblem(text, to_do, row.get("is_shared", False))


def _how_to_undo(changes: Sequence[Change]) -> str:
    """The advice for changes that may have caused a problem of all servers; "" if there is none."""
    moves = [change for change in changes if change.kind in (ChangeKind.REQUESTS_CAME, ChangeKind.REQUESTS_LEFT)]
    if moves and moves[-1].kind is ChangeKind.REQUESTS_CAME:
        return f"If {moves[-1].other} still works, move the requests back there"
    if any(change.kind.may_be_release for change in changes):
        return "If that was a release, roll it back"
    return "Bring these servers back, or add others" if any(change.servers for change in changes) else ""


def _limit_text(over: OverLimit) -> str:
    if over.is_share_of_time:
        text = time_beside_usual(over.time_ms, over.usual_ms) or f"responses are {over.meaning}"
    else:
        meaning = "fail at the balancer" if over.is_at_balancer else over.meaning
        text = f"{percent(over.share)} of requests {meaning}, above the limit of {percent(over.limit)}"
    return text if over.main_source is None else f"{text}, mostly at {over.main_source}"


def _besides(limits: Iterable[OverLimit]) -> str:
    return "".join(f"; besides, {_limit_text(over)}" for over in limits)


def _short(server: str) -> str:
    return server.rpartition(SEPARATOR)[2]


def _lowered(shares: Sequence[float]) -> str:
    if not shares:
        return ""
    return f": it has lowered the weight of {counted(len(shares), 'server')} to {percent(max(shares))} or less"


# What a text may write after the colon of a field, besides Python's formats.
_FORMATS: Mapping[str, Callable[[Any], str]] = {
    "percent": percent,
    "names": named,
    "short": _short,
    "servers": server_names,
    "sorted_servers": lambda servers: named(sorted(map(_short, servers))),
    "look": lambda servers: "look" if len(servers) > 1 else "looks",
    "they": lambda servers: "they" if len(servers) > 1 else "it",
    "of": lambda group: f" of {group}" if group else "",
    "further": lambda has_drained: "no further server" if has_drained else "none",
    "lowered": _lowered,
    "limits": lambda limits: "; ".join(map(_limit_text, limits.values())),
    "failures": lambda limits: _limit_text(
        replace(limits[ERROR_RATIO], main_source=None, is_at_balancer=False, meaning="fail")
    ),
    "besides": _besides,
    "besides_failures": lambda limits: _besides(over for kpi, over in limits.items() if kpi != ERROR_RATIO),
    "cordon": partial(shell_command, "kubectl", "cordon"),
    **{name: partial(iace_command, name) for name in ("explain", "approve", "restore", "isolate", "deploy-ended")},
}


class _Formatter(Formatter):
    def format_field(self, value: object, format_spec: str) -> str:
        return _FORMATS[format_spec](value) if format_spec in _FORMATS else format(value, format_spec)


def _fill(text: str, figures: Mapping[str, object]) -> str:
    return _Formatter().vformat(text, (), figures)
