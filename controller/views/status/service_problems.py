"""Words the condition that a service has as a whole, by the table `[problems]` in `texts.toml`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from string import Formatter
from typing import Any

from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import named, texts
from controller.views.report.evidence_text import without_signal
from controller.views.status.change_texts import (
    before_condition,
    cause_text,
    changes_text,
    likeliest,
    onset_s,
    server_names,
    time_text,
)
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from controller.views.status.slowdowns import acceptance_text, more_requests_text, slowdown_text
from metrics.figures import MoreRequests, Slowdown
from metrics.fleet.service_limits import OverLimit
from metrics.kpi import ERROR_RATIO
from metrics.number_text import counted, percent, response_time_text
from metrics.observation import ServiceId
from metrics.shell_text import iace_command, shell_command
from state.nodes.changes.change import Change, ChangeKind
from state.problems.problem import Condition


@dataclass(frozen=True, slots=True)
class ServiceProblem:
    """The words for the condition of a service.

    Attributes:
        text, to_do: the problem with all details, and the advice, without full stops.
        is_shared: whether all of its servers have it, so that a change just before is the first thing to undo.
        shared_with: all services that `to_do` names, because they fail at the same time; empty for a single one.
        headline: the name of the service, the harm and the likely cause.
        does: what IACE does about it; continues "IACE ...". It is empty if there is nothing to say.
        other_changes: a sentence on the changes that the headline does not name; "" if there are none.
        further_steps: what else an operator can do.
        is_from_requests: whether it came with more requests, so that no rollback is advised.
    """

    text: str
    to_do: str
    is_shared: bool = False
    shared_with: tuple[str, ...] = ()
    headline: str = ""
    does: str = ""
    other_changes: str = ""
    further_steps: tuple[str, ...] = ()
    is_from_requests: bool = False


def service_problems(
    status: DaemonStatus, conditions: Mapping[ServiceId, Condition]
) -> dict[ServiceId, ServiceProblem]:
    """Return the words for each service. The advice names all that fail as a whole."""
    failing = tuple(sorted(name for name, condition in conditions.items() if _row(condition).get("is_shared")))
    together = failing if len(failing) > 1 else ()
    return {name: service_problem(status, condition, together) for name, condition in conditions.items()}


def service_problem(status: DaemonStatus, condition: Condition, failing: tuple[ServiceId, ...] = ()) -> ServiceProblem:
    """Return the words for one service. `failing` has the services that fail as a whole, if there are several."""
    name = condition.service
    figures = {**status.terms.words, **condition.figures, "service": name, "services": failing}
    row = _row(condition)
    slowdown: Slowdown | None = condition.figures.get("slowdown")
    more_requests: MoreRequests | None = condition.figures.get("more_requests")
    changes = before_condition(status, condition) if row.get("names_changes", True) else []
    change = None if more_requests else likeliest(changes)
    began_s = onset_s(status, condition)
    cause = "" if change is None else cause_text(status, change, began_s)
    if more_requests is not None:
        cause = more_requests_text(more_requests)
    if slowdown is None:
        harm = ", ".join(filter(None, (_fill(row["text"], figures), cause)))
        headline = f"{name}: {harm}" if name else harm
    else:
        cause = cause or f"since {time_text(status, began_s)}"
        # The response times replace the text of its case, which has other figures of the same slowness.
        slower = slowdown_text(slowdown, condition.figures["earlier_ms"], cause)
        slower += _besides(condition.figures.get("besides", ()))
        harm = f"it {slower}"
        headline = f"{name or 'the service'} {slower}"
    does = _fill(row.get("does", ""), figures)
    other_changes = changes_text(status, [other for other in changes if other is not change])
    is_shared = row.get("is_shared", False)
    advice = texts()["problems"]["more_requests"] if more_requests else row
    if more_requests or not is_shared:
        failing = ()
    to_do = _fill((texts()["problems"]["several"] if failing else advice)["to_do"], figures)
    if is_shared and change is not None:
        to_do = f"{_how_to_undo(change)}. Otherwise {to_do[0].lower()}{to_do[1:]}"
    return ServiceProblem(
        text=". ".join(filter(None, (harm, does and f"IACE {does}", other_changes))),
        to_do=to_do,
        is_shared=is_shared,
        shared_with=failing,
        headline=headline,
        does=does,
        other_changes=other_changes,
        further_steps=() if slowdown is None else (acceptance_text(name),),
        is_from_requests=more_requests is not None,
    )


def _row(condition: Condition) -> Mapping[str, Any]:
    if "case" in condition.figures:
        row: Mapping[str, Any] = texts()["problems"][condition.figures["case"]]
        return row
    return {"text": by_name()[condition.alert].sentence, "to_do": by_name()[condition.alert].to_do}


def _how_to_undo(change: Change) -> str:
    """The advice for a change that may have caused a problem of all servers."""
    if change.kind is ChangeKind.REQUESTS_CAME:
        return f"If {change.other} still works, move the requests back there"
    if change.kind.may_be_release:
        return "If that change was a release, roll it back"
    return "Bring these servers back, or add others"


def _aside(reason: str) -> str:
    """Evidence in brackets; after a colon if it has brackets itself."""
    evidence = without_signal(str(reason))
    return f": {evidence}" if "(" in evidence else f" ({evidence})"


def _limit_text(over: OverLimit) -> str:
    if over.is_share_of_time:
        text = response_time_text(over.time_ms, over.calm_ms) or f"responses are {over.meaning}"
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
    return f", and has lowered the weight of {counted(len(shares), 'server')} to {percent(max(shares))} or less"


# What a text may write after the colon of a field, besides Python's formats.
_FORMATS: Mapping[str, Callable[[Any], str]] = {
    "percent": percent,
    "names": named,
    "short": _short,
    "aside": _aside,
    "servers": server_names,
    "sorted_servers": lambda servers: named(sorted(map(_short, servers))),
    "look": lambda servers: "look" if len(servers) > 1 else "looks",
    "they": lambda servers: "they" if len(servers) > 1 else "it",
    "fail": lambda is_slow: "are slow" if is_slow else "fail",
    "fails": lambda is_slow: "is slow" if is_slow else "fails",
    "of": lambda group: f" of {group}" if group else "",
    "further": lambda has_drained: "no further server" if has_drained else "no server",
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
