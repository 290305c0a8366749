"""Formats events as sentences, for the console, the report and the journal's listing."""

import math
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from controller.runtime.suggestions import joined
from controller.runtime.system_names import PROGRAM
from metrics.figures import BlindSpot, symptom_of
from metrics.kpi import ERROR_RATIO, KPI_LABELS, REPORTED_ERRORS, SLOW_RATIO, SLOW_TIME, Kpi
from metrics.notation import PLAIN, Notations, from_json
from metrics.number_text import counted, moment, percent, quantity, response_time_text
from metrics.time_text import date_time, duration
from state.journal.earlier_releases import former_refusal
from state.journal.moves import GONE, cause_of
from state.journal.records import EXPIRY, POLICY
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Phase
from state.machine.event_fields import is_a
from state.machine.return_causes import ReturnCause

if TYPE_CHECKING:
    from controller.views.answers.services import ServiceFields
    from controller.views.history.blocked import Blocked
    from state.action import Refusal
    from state.journal.repair_records import FailedProgram

Json = Mapping[str, Any]
_ROUNDING = 1.0015  # an answer has a third as 0.333
_UNCHANGED = 0.75  # ratio of two shares of bad requests from which they show that nothing has improved
NAMED_MAX = 10  # maximum number of names in a sentence
_NOT_A_RESULT = re.compile(r"ticks|violation|objective|delta_entropy|.*_se")  # among the figures of a trial
_OUTPUT_MAX = 200  # characters of a program's output in a sentence
TRIALS = frozenset(  # the events that tell of healing
    {
        *(EventKind.TRIAL_STARTED, EventKind.TRIAL_STEERED, EventKind.TRIAL_KEPT, EventKind.PARAMETERS_RESET),
        *(EventKind.ROLLBACK_INTENDED, EventKind.ROLLBACK_FAILED, EventKind.ROLLBACK_COMPLETED),
        *(EventKind.KPIS_VANISHED, EventKind.SILENCE_REVIEWED),
        *(EventKind.HEALING_EXHAUSTED, EventKind.HEALING_UNDONE, EventKind.HEALING_REVIEWED),
    }
)


class _Figure(float):
    """A number in the table of reasons: `{observed}`, `{observed:duration}` of seconds, or `{observed:percent}`."""

    def __format__(self, form: str) -> str:
        texts: Mapping[str, Callable[[float], str]] = {"": quantity, "duration": duration, "percent": percent}
        return texts[form](float(self)) if form in texts else format(float(self), form)


@cache
def texts() -> Mapping[str, Mapping[str, Any]]:
    """The texts for events, guards and exit codes, by kind and name."""
    return tomllib.loads(Path(__file__).with_name("texts.toml").read_text(encoding="utf-8"))


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """The terms for one kind of system.

    Events, states, exit codes, KPIs and JSON fields have the same names for every system. The accompanying text in a
    terminal, a report or a picture uses the terms of the system: a QECS cluster has clusters, gravity wells and a
    ledger, and a fleet of servers has groups and requests.
    """

    is_fleet: bool  # whether it is for servers behind a load balancer
    words: Mapping[str, str]  # that texts name in braces: a node is isolated, and a server is drained
    group: str  # one of the parts into which its nodes are divided
    gravity: str  # the name of a node's score; "" if reports have a sentence instead
    wells: str  # nodes that affect others, as the title of a list
    still_bad: str  # describes such nodes that are in service at the end
    doubted: str  # why the evidence at the end was unreliable
    source: str  # the source of its measurements
    node: str  # one of its nodes
    tunable: bool  # whether it has parameters that can be changed, and a run a seed and a scenario
    phases: Mapping[str, str]  # the meaning of states, if it differs from the general one
    sentences: Mapping[str, Any]  # the texts of events, if they differ from the general ones

    def fill(self, text: str, **fields: object) -> str:
        """Return one of IACE's texts with this system's words, and with these other fields."""
        return text.format_map({**self.words, **fields})

    def meaning(self, phase: Phase) -> str:
        """The meaning of a state."""
        return self.phases.get(phase, phase.meaning)

    def sizes(self, nodes: int, groups: int) -> str:
        """Describe the size of the plant, e.g. "8 servers in 1 group"."""
        return f"{counted(nodes, self.node)} in {counted(groups, self.group)}" if nodes else "without nodes"


@cache
def vocabulary(system: str = "") -> Vocabulary:
    """The terms for a governed system, by its name or by `plant.kind`; by default those of the journal."""
    vocabularies = texts()["vocabulary"]
    return Vocabulary(**vocabularies.get(system, vocabularies["cluster"]))


def because(guard: str, observed: float, limit: float, servers: int = 0, terms: Vocabulary | None = None) -> str:
    """Why `guard` refused an action, as the end of "not isolated: ..."; `servers` is as in a `Refusal`."""
    guard = "whole_group" if guard == "budget_cluster" and observed >= 1 else guard
    if guard == "no_help" and observed < _UNCHANGED * limit:  # the share has fallen since, for another reason
        return plain_reason(guard, terms)
    text = texts()["reasons"].get(guard, f"guard {guard} forbids it")
    figures = {"observed": _Figure(observed), "limit": _Figure(limit), "remaining": _Figure(max(0.0, limit - observed))}
    noun = "servers" if terms is None else f"{terms.node}s"
    counts = {"count": f"{percent(observed)} of the {noun}", "allowed": f"only {percent(limit)}"}
    if servers:  # an older journal has only the shares
        count = round(observed * servers)
        allowed = min(count - 1, math.floor(limit * servers * _ROUNDING))
        counts = {"count": f"{count} of {servers} {noun}", "allowed": f"only {allowed}" if allowed else "none"}
    return (terms or vocabulary()).fill(text, servers=noun, **figures, **counts)


def why_refused(refusal: Refusal | Blocked, terms: Vocabulary | None = None) -> str:
    """Explain a refusal, or why a limit has kept a server in service."""
    if detail := getattr(refusal, "detail", ""):
        return (terms or vocabulary()).fill(texts()["detailed_reasons"][refusal.guard], detail=detail)
    return because(refusal.guard, refusal.observed, refusal.limit, refusal.servers, terms)


def why_not_reduced(reason: str) -> str:
    """Explain a `NoReduction`: why a server that may not be drained gets no lower weight either."""
    return str(texts()["no_reduction"][reason])


def plain_reason(guard: str, terms: Vocabulary | None = None) -> str:
    """Explain why `guard` refuses an action, without figures."""
    text = texts()["limits"].get(guard) or texts()["reasons"].get(guard)
    with suppress(KeyError):  # the text needs figures
        if text is not None:
            return (terms or vocabulary()).fill(text)
    return f"guard {guard} forbids it"


def refused_command(answer: str, refusal: Json | None = None) -> str:
    """The answer to a command, with the reason in words instead of the name of a guard.

    `refusal` is as the journal has it; None if no guard refused, or if the answer is that of an earlier release.
    """
    refusal = refusal or former_refusal(answer)
    if refusal is None:
        return answer
    note = neighbour_note(refusal.get("neighbour", ""))
    if refusal.get("advice"):
        return note + str(refusal["advice"])
    if "observed" in refusal and "limit" in refusal:
        return note + because(refusal["guard"], refusal["observed"], refusal["limit"], refusal.get("servers", 0))
    return note + plain_reason(refusal["guard"])


def neighbour_note(neighbour: str) -> str:
    """What precedes the reason against a repair, if that reason is about another server; else ""."""
    return f"its program also reaches {neighbour}, which cannot be drained: " if neighbour else ""


def refused_action(rule: str, subjects: Sequence[str], terms: Vocabulary | None = None) -> str:
    """The refused action, as the start of a sentence that `because` ends: "node-0007 not readmitted"."""
    names = ", ".join(dict.fromkeys(name for subject in subjects for name in subject.split(",")))
    return str(
        texts()["refused"].get(rule, f"{{}} without {rule}").format(names or "servers", **(terms or vocabulary()).words)
    )


def sentence(
    event: Event, format_time: Callable[[float], str] = moment, system: str = "", terms: Vocabulary | None = None
) -> str:
    """Format an event as a sentence without time and full stop; the kind of event if its data is incomplete.

    `format_time` formats the plant times in it, as `PlantCalendar.text` does, and `system` selects the sentences.
    These have the words of the journal, unless `terms` has others.
    """
    alternatives = vocabulary(system).sentences.get(event.kind.value) or texts()["sentences"][event.kind.value]
    if isinstance(alternatives, dict):
        alternatives = alternatives.get(event.data.get("phase") if is_a(event, ev.PhaseEnd) else None, ())
    # The words for actions are the journal's, but a server stays a server.
    terms = terms or replace(vocabulary(), node=vocabulary(system or "fleet").node)
    for text in [alternatives] if isinstance(alternatives, str) else alternatives:
        with suppress(KeyError, TypeError, ValueError):  # a journal of another version may lack the data
            return str(text.format_map(_Placeholders(event, system, format_time, terms)))
    return event.kind.value.replace("_", " ").lower()


class _Placeholders(dict[str, Any]):
    """What a sentence may name: the fields of its event, the words of its system, and what is computed from these."""

    def __init__(self, event: Event, system: str, format_time: Callable[[float], str], terms: Vocabulary) -> None:
        super().__init__(event.stored, **terms.words)
        self._event = event
        self._system = system
        self._format_time = format_time
        self._terms = terms

    def __missing__(self, name: str) -> object:
        """A text of `_COMPUTED`, one that depends on the system, or `until_time` and `from_time` for display."""
        if name in _COMPUTED:
            return _COMPUTED[name](self._event.data)
        if name in _OF_ANY_EVENT:
            return _OF_ANY_EVENT[name](self._event)
        if (text := self._in_system_terms(name)) is not None:
            return text
        if name == "until":  # a pause may have no end
            return f" until {self['until_time']}" if "until_s" in self else ""
        end, _, is_time = name.partition("_")
        if is_time != "time":
            raise KeyError(name)
        # A time set by an operator is of the wall clock; an older journal has only the plant time.
        clock_s = self.get(f"{end}_clock_s")
        return self._format_time(self[f"{end}_s"]) if clock_s is None else date_time(clock_s)

    def _in_system_terms(self, name: str) -> str | None:
        event = self._event
        if name == "changed_parameters" and is_a(event, ev.TrialStep):
            return changes(event.data["from"], event.data["to"], self._system, _notations(event.data))
        if name == "measured_text" and is_a(event, ev.TrialKept):
            return _measured_text(event.data, self._system)
        if name == "guard_reason" and is_a(event, ev.Refused):
            data = event.data
            return because(data["guard"], data["observed"], data["limit"], data.get("servers", 0), self._terms)
        if name == "plain_guard_reason" and is_a(event, ev.RepairAbandoned):
            return plain_reason(_needed(event.data.get("guard")), self._terms)
        return None


def named(nodes: Sequence[str], total: int | None = None) -> str:
    """List the first nodes and the number of further ones; `total` is the number of all if `nodes` is incomplete."""
    return joined(nodes, NAMED_MAX, total=total)


def changes(
    old: Mapping[str, float], new: Mapping[str, float], system: str = "", notations: Notations | None = None
) -> str:
    """Format the difference of two sets of parameters with the names that operators know, e.g. "λ1 0.3 → 0.375"."""
    labels = {"lambda1": "λ1", "lambda2": "λ2", "alpha": "α", "action_cost_limit": "I_lim"}
    if system == PROGRAM:  # its names mean nothing
        labels = {}
    return ", ".join(
        f"{labels.get(name, name)} {brief_value(name, old[name], notations)} → "
        f"{brief_value(name, new[name], notations)}"
        for name in {**labels, **new}
        if name in old and name in new and old[name] != new[name]
    )


def brief_value(name: str, value: float, notations: Notations | None) -> str:
    """Format the value of a parameter with its unit or as its word, and a plain number with a few digits."""
    notation = (notations or {}).get(name, PLAIN)
    return quantity(value) if notation == PLAIN else notation.text(value)


def assignments(values: Mapping[str, float | str], notations: Notations | None = None) -> str:
    """Format values of parameters, e.g. "lambda1 = 0.3, memory = 64MB"."""
    return ", ".join(
        f"{name} = {value if isinstance(value, str) else (notations or {}).get(name, PLAIN).text(value)}"
        for name, value in values.items()
    )


def shown_kind(event: Event) -> EventKind:
    """The kind by which views select an event. An action that has failed is a failure, even if it is tried again."""
    if event.is_echo:
        return EventKind.ACTION_ABANDONED  # no view selects this kind, so each shows the failure once
    has_failed = is_a(event, ev.ActionAbandoned) and event.data.get("failed")
    return EventKind.ISOLATION_FAILED if has_failed else event.kind


def journaled_verdict(event: Event) -> tuple[bool | None, str] | None:
    """Whether an isolation has helped, and the text for that; None if the event has no verdict.

    An undo for an overload stands in for the verdict of an isolation that has none yet.
    """
    if is_a(event, ev.IsolationJudged):
        return event.data["helped"], benefit(event.data)
    if is_a(event, ev.RestorationIntended) and cause_of(event) == ReturnCause.OVERLOAD:
        return False, f"made users fare worse ({harm(event.data)})"
    return None


def benefit(data: ev.IsolationJudged) -> str:
    """Whether an isolation has helped, with the figures of the whole fleet, from the data of ISOLATION_JUDGED."""
    if "commits_after" in data:
        return _benefit_for_cluster(data)
    if "lost_share" in data:
        shares = f"{percent(data['lost_share'])} of its service's requests, and {percent(data['before'])} before"
        return f"did not help: after it, users got an error or a 4xx for {shares}"
    if "good_after" in data:
        rates = f"{quantity(data['good_after'])} good answers a second instead of {quantity(data['good_before'])}"
        return f"did not help: its service gave {rates}"
    if "failures" in data:
        return str(texts()["client_failures"][data["failures"]])
    if data["helped"] is not False and "moved_to" in data:
        return f"ended its own errors, but other errors moved to {data['moved_to']}: look for a client that causes them"
    return _benefit_by_shares(data)


def _benefit_by_shares(data: ev.IsolationJudged) -> str:
    """Whether an isolation has helped, with the service's shares of bad requests before it and after it."""
    share_before, share_after = percent(data["before"]), percent(data["after"])
    # The window may begin before the fault. Events of earlier releases do not name it.
    period = f"in the {duration(data['window_s'])} before" if "window_s" in data else "before"
    figures = f"{data['signal']}: {share_before} of its service's requests {period}, {share_after} after"
    if data.get("is_share_of_time"):
        # A service with few answers has no response time, and neither have the events of earlier releases.
        time = response_time_text(data.get("service_ms"), data.get("usual_ms"))
        figures = f"{data['signal']}: {f'now {time}' if time else 'by the response times of its service'}"
    if "rejected_share" in data:
        figures += f"; users now get a 4xx for {percent(data['rejected_share'])} of their requests"
    if data["helped"] is None:
        return f"has improved the servers' figures ({figures}), but IACE cannot tell whether users gained"
    if not data["helped"] and data["after"] < _UNCHANGED * data["before"]:
        figures = f"{data['signal']}: servers that were healthy have become worse"
    moved = f": {errors_moved(data['node'], peer)}" if (peer := data.get("moved_to")) else ""
    return f"{'helped' if data['helped'] else 'did not help'} ({figures}){moved}"


def _benefit_for_cluster(data: ev.IsolationJudged) -> str:
    """Whether the isolation of a QECS node has helped, with the figures that show it."""
    has_lost_more = data["after"] > data["before"]
    if "kpi" in data:
        label = KPI_LABELS.get(data["kpi"], data["kpi"])
        figures = f"{label} was {quantity(data['kpi_before'])} before, {quantity(data['kpi_after'])} after"
    elif data["helped"] is False and not has_lost_more:
        figures = f"{quantity(data['commits_before'])} commits a tick before, {quantity(data['commits_after'])} after"
    elif data["commits_before"] and data["commits_after"]:
        figures = f"{percent(data['before'])} of the cluster's work was lost before, {percent(data['after'])} after"
    else:
        figures = "the cluster shows no commits to compare"
    verdict = {True: "helped", False: "did not help", None: "has shown no clear benefit"}[data["helped"]]
    return f"{verdict} ({figures})"


def harm(data: ev.ReturnFigures) -> str:
    """What an isolation did to the users of the other servers, from the data of the restoration that undid it."""
    before, after = (f"{1000.0 * harm_s:,.0f} ms" for harm_s in (data["harm_before_s"], data["harm_after_s"]))
    return f"requests at the other servers took {after} instead of {before}, counting a failed one as 10 s"


def errors_moved(source: str, target: str) -> str:
    """Explain that draining a server has only moved its errors or slow requests to another one."""
    advice = "look for a client whose requests fail or are slow everywhere"
    return f"the bad requests moved to {target} after {source} was drained: {advice}"


def headline(service: ServiceFields) -> str:
    """How many servers of a service are in service, how many of its requests are bad, and how long they take."""
    in_service = int(service["nodes"]) - int(service["out"])
    name = f"{service['service']}: " if service["service"] else ""
    parts = [f"{name}{in_service} of {service['nodes']} servers in service"]
    parts += bad_shares(service, service.get("slow_share_of"), blind_spot(service))
    parts.append(response_time_text(service.get("response_ms"), service.get("usual_ms")))
    if slow_requests := service.get("slow_requests"):
        parts.append(f"{counted(slow_requests, 'request')} took far longer than at other servers")
    return "; ".join(filter(None, parts))


def bad_shares(values: Json, share_of: str | None = None, unseen: str | None = None) -> Iterator[str]:
    """Describe `error_ratio` if it is known, and `slow_ratio` if it is known and a share of "requests".

    A share of the time says little about what users get, so no text states it. `unseen` is the blind spot of the
    account. With one, the text says only what was measured.
    """
    errors = values.get(ERROR_RATIO)
    case = "unknown" if errors is None else "some" if errors else "none"
    if template := texts()["failures"].get(unseen or "users", {}).get(case):
        account = values.get("account")
        counts = ""
        if account is not None and errors is not None and unseen is None:
            counts = f" ({account['bad']:,} of {account['good'] + account['bad']:,})"
        yield template.format(percent(errors or 0.0)) + counts
    slow = values.get(SLOW_RATIO)
    if slow is not None and share_of == "requests":
        yield f"{percent(slow)} of requests were slow"


def blind_spot(service: ServiceFields) -> str | None:
    """Why the users of a service may have met more failures than its account has; None if they have not."""
    if service.get("counts_connections"):
        return "connections"
    account = service.get("account")
    return account["blind_spot"] if account else None


def blind_spot_of_kpi(catalogue: Mapping[str, Kpi]) -> str | None:
    """The blind spot that `error_ratio` always has with the configured sources; None if they see what users get."""
    is_reported = ERROR_RATIO in catalogue and catalogue[ERROR_RATIO].meaning == REPORTED_ERRORS.meaning
    return BlindSpot.SERVERS_ONLY if is_reported else None


def slow_share_of(catalogue: Mapping[str, Kpi]) -> str:
    """What `slow_ratio` is a share of: a balancer's counters only show in which periods the mean duration was high."""
    return "the time" if catalogue.get(SLOW_RATIO, SLOW_TIME).meaning == SLOW_TIME.meaning else "requests"


def reduced(weight_share: float) -> str:
    """The state of a server with a lower weight, to follow its name."""
    return f"gets {percent(weight_share)} of its requests"


def lack_of_room(step: ev.LowerWeight) -> str:
    """Why a server keeps the share of this step, if the room of its peers has limited it."""
    if (rate := step.get("added_rate")) is None:
        return "the load of the other servers is unknown, so they get only a little more"
    requests = f"{rate:,.0f} more requests" if round(rate) > 1 else "one more request"
    return f"the other servers have room for about {requests} a second"


def reduced_node(node: Json) -> str:
    """Describe the lower weight of a server from the API, with its balancer's note if that has little effect."""
    note = node.get("balancer_note") if node.get("active", True) else None
    share = node["weight_share"]
    return f"has {percent(share)} of its weight, but {note['text']}" if note else reduced(share)


def by_hand(author: str) -> str:
    """Name the operator who isolated a node, e.g. " by alice"; "" for the policy."""
    return "" if author == POLICY else f" by {author}"


def times(count: object) -> str:
    """Format a count: "once", "3 times"."""
    return "once" if count == 1 else f"{count:g} times" if isinstance(count, float) else f"{count} times"


def with_time(text: str, at_s: float | None, format_time: Callable[[float], str]) -> str:
    """Write the plant time `at_s` in a detector's reason as a time of day; None leaves the text as it is."""
    if at_s is None:
        return text
    return re.sub(rf"(?<![\d.]){re.escape(moment(at_s))}\b", lambda _: format_time(at_s), text)


def printable(text: str) -> str:
    """`text` on one line and without control characters: a plant's text must not control the terminal."""
    return visible(" ".join(text.split()))


def compared(
    rule: str, guard: str, observed: float, limit: float, format_time: Callable[[float], str] = moment
) -> tuple[str, str]:
    """The observed value and the limit of a guard; for some guards these are plant times."""
    text = format_time if rule == "renew" or guard in ("exhausted", "unseen_change") else quantity
    return text(observed), text(limit)


def visible(text: str) -> str:
    """`text` without control characters, like `printable`, but with all spaces, which keeps columns aligned."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else " " for character in text)


def _needed[T](value: T | None) -> T:
    """A value without which the next sentence of an event applies."""
    if value is None:
        raise KeyError
    return value


def _reason_text(event: Event) -> str:
    """The reason of an event, as the end of its sentence."""
    reason = event.reason
    return f": {texts()['stored_reasons'].get(str(reason), reason)}" if reason else ""


def _check_results(data: ev.PhaseEnd) -> str:
    """The checks of a phase that have not passed, or the number of all."""
    not_passed = [f"{name} {status}" for name, status in data["checks"].items() if status != "passed"]
    return ", ".join(not_passed) or f"{len(data['checks'])} checks"


def _fault_name(data: ev.OfProbe) -> str:
    """Name a probe of the controller, or a fault of the run's scenario."""
    scenario, _, fault = str(data["probe"]).partition("/")
    return f"fault {fault} of the scenario" if scenario == "scenario" and fault else f"self-test {data['probe']}"


def _command_text(data: ev.Command) -> str:
    """The command of an operator with its targets and durations; those of a refused command may be any text."""
    command: Json = data["asked"]
    parts = [command["command"], *(command[name] for name in ("service", "node", "proposal") if command.get(name))]
    parts += [assignments(command["parameters"])] if command.get("parameters") else []
    for name, word in (("in_s", "in"), ("for_s", "for")):
        if seconds := command.get(name):
            parts += [word, duration(seconds) if isinstance(seconds, int | float) else seconds]
    return " ".join(map(str, parts)) + (f" ({command['kind']})" if command.get("kind") else "")


def _measured_text(data: ev.TrialKept, system: str) -> str:
    """The result of a trial; KeyError if other parameters replaced it."""
    measured = _needed(None if data.get("replaced") else data.get("measured"))
    kpis = {name: value for name, value in measured.items() if not _NOT_A_RESULT.fullmatch(name)}
    if system == PROGRAM:  # its names mean nothing
        names = (name for name in measured if name in kpis or name == "delta_entropy")
        return ", ".join(f"{name} {quantity(measured[name])}" for name in names)
    return ", ".join(
        [
            *(f"{label} {kpis[name]:.3f}" for name, label in KPI_LABELS.items() if name in kpis),
            *(f"{name} {quantity(value)}" for name, value in kpis.items() if name not in KPI_LABELS),
        ]
    )


def receipt_text(receipt: Json) -> str:
    """What a search has cost and gained, as estimates."""
    cost = _percent_range(*receipt["cost"])
    gain = _percent_range(*receipt["gain"])
    steps = counted(receipt["steps"], "step")
    return f"the search's {steps} added an estimated {cost} to the violation with your values, and took off {gain}"


def _percent_range(low: float, high: float) -> str:
    """Such as "65 to 90 %", or "0 %" if both ends round alike."""
    ends = dict.fromkeys(f"{100.0 * share:.0f}" for share in (low, high))
    return f"{' to '.join(ends)} %"


def with_receipt(data: ev.TrialVerdict) -> str:
    """Why a trial has ended, and the receipt if it was a search."""
    receipt = (data.get("healing") or {}).get("receipt")
    return "; ".join(filter(None, (data.get("reason"), receipt and receipt_text(receipt))))


def bounds_text(lowest: Mapping[str, float], highest: Mapping[str, float], notations: Notations) -> str:
    """The values beyond which KPIs have vanished."""
    sides = ((lowest, "at least"), (highest, "at most"))
    return ", ".join(
        f"{name} {side} {notations.get(name, PLAIN).text(value)}"
        for values, side in sides
        for name, value in values.items()
    )


def _notations(data: ev.Notated) -> Notations:
    return from_json(data.get("notations"))


def repair_step(step: int, steps: int) -> str:
    """Name a step of a repair: "a repair" if there is only one, else "repair step 1 of 2"."""
    return "a repair" if steps == 1 else f"repair step {step} of {steps}"


def _repair_verdict(data: ev.RepairJudged) -> str:
    """Whether a repair has helped, and what follows, from the data of REPAIR_JUDGED."""
    node = data["node"]
    subject = f"the repair of {node}" if data["steps"] == 1 else f"repair step {data['step']} of {node}"
    if data["helped"]:
        doubt = ", but IACE has not seen it restart" if data.get("has_restarted") is False else ""
        return (f"{subject} helped" if data["has_fault"] else f"{node} is healthy after its repair") + doubt
    may_go_on = data["step"] < data["steps"] and not data.get("needs_person")
    then = "the next step follows" if may_go_on else f"a person has to look at {node}"
    return f"{subject} did not help ({data['reason']}), so {then}"


def failed_program_text(program: FailedProgram) -> str:
    """A sentence on a program of repairs that does not work, without a full stop."""
    name = {0: "program that saves evidence", 1: "repair program"}.get(
        program.step, f"program of repair step {program.step}"
    )
    return f"The {name} has failed for {program.node}: {program.problem}{_output_note(program.output)}"


def _program_purpose(data: ev.OfProgram) -> str:
    return f"to repair {data['node']}" if data["purpose"] == "repair" else f"to save evidence of {data['node']}"


def _output_note(output: str | None) -> str:
    """The last line of a program's output, to follow its problem."""
    last_line = (output or "").rpartition("\n")[2]
    return f" ({printable(last_line)[:_OUTPUT_MAX]})" if last_line else ""


def _person(data: ev.SlownessAccepted) -> str:
    """The author of an event; KeyError if only a time limit has passed."""
    if data["by"] == EXPIRY:
        raise KeyError("by")
    return str(data["by"])


def _owner_note(data: ev.RequestsRefused) -> str:
    """Why requests without a token may be harmless."""
    return "; `iace` on this machine first tries without a token" if "no token" in data["counts"] else ""


def _computed[F](_fields: type[F], **formats: Callable[[F], object]) -> dict[str, Callable[[Any], object]]:
    """Placeholders for the events with these fields. A KeyError in one says that the next sentence applies."""
    return formats


_OF_ANY_EVENT: Mapping[str, Callable[[Event], str]] = {
    "because": _reason_text,
    "by_hand": lambda event: by_hand(event.by or POLICY),
    "service_name": lambda event: _needed(event.service) or "the service",  # a single one has no name
}
_COMPUTED = {
    **_computed(ev.PhaseEnd, check_results=_check_results),
    **_computed(ev.OfProbe, fault_name=_fault_name),
    **_computed(
        ev.GravityWellConfirmed, symptom=lambda data: symptom_of(data["gravity"], data.get("components") or {})
    ),
    **_computed(ev.Weight, kept_share=lambda data: percent(_needed(data.get("weight_share")))),
    **_computed(
        ev.Intention, reduced_node=lambda data: _needed(None if data.get("weight_share") is None else data["node"])
    ),
    **_computed(ev.LowerWeight, raised_share=lambda data: percent(_needed(data.get("raised_from")))),
    **_computed(
        ev.ReturnFigures,
        earned_percent=lambda data: percent(data["earned_share"]),
        harm_text=harm,
        still_bad_share=lambda data: percent(_needed(data.get("still_bad"))),
    ),
    **_computed(
        ev.ActionAbandoned,
        failed_node=lambda data: data["failed"] and data["node"],
        removed_node=lambda data: _needed(data["node"] if data["reason"] == GONE else None),
    ),
    **_computed(ev.IsolationJudged, benefit_text=benefit),
    **_computed(ev.IsolationRequested, server_names=lambda data: named(data["servers"])),
    **_computed(ev.SlownessAccepted, person=_person),
    **_computed(ev.PlannedRepair, repair_step=lambda data: repair_step(data["step"], data["steps"])),
    **_computed(ev.RepairBlocked, neighbour_note=lambda data: neighbour_note(data.get("neighbour") or "")),
    **_computed(ev.OfProgram, program_purpose=_program_purpose),
    **_computed(ev.ProgramResult, output_note=lambda data: _output_note(data.get("output"))),
    **_computed(ev.RepairJudged, repair_verdict=_repair_verdict),
    **_computed(ev.TrialApplied, shown_values=lambda data: assignments(_needed(data.get("shown")), _notations(data))),
    **_computed(ev.TrialKept, kept_trial=lambda data: _needed(None if data.get("replaced") else data["trial"])),
    **_computed(ev.ParametersReset, reset_values=lambda data: assignments(data["values"], _notations(data))),
    **_computed(
        ev.SilenceReviewed,
        bounds_text=lambda data: bounds_text(data["lowest"], data["highest"], _notations(data)),
        bounds_duration=lambda data: duration(data["for_s"]),
    ),
    **_computed(
        ev.Command,
        answer_text=lambda data: refused_command(data["answer"], data.get("refusal")),
        command_text=_command_text,
    ),
    **_computed(ev.ConfigReloaded, changed_settings=lambda data: ", ".join(data["changed"])),
    **_computed(
        ev.RequestsRefused,
        owner_note=_owner_note,
        refused_requests=lambda data: ", ".join(f"{why} {times(n)}" for why, n in sorted(data["counts"].items())),
    ),
    **_computed(
        ev.OfProblem,
        about_name=lambda data: f" of {data['about']}" if data["about"] else "",
        kpi_name=lambda data: _needed(data["about"] if data["about_kind"] == "kpi" else None),
        kpi_text=lambda data: _needed(data["text"] if data["about_kind"] == "kpi" else None),
        lasted=lambda data: duration(round(data["until_clock_s"] - data["since_clock_s"])),
    ),
}


def expected(estimate: Json) -> str:
    """Format an estimate, e.g. "coherence +0.02 (+0.01 to +0.03); gray box, confidence high"."""
    if not estimate.get("estimated"):
        return str(estimate.get("basis", "not estimated"))
    effects = estimate.get("effects") or {}
    changes = ", ".join(f"{name} {_effect(effect)}" for name, effect in effects.items() if effect is not None)
    method = str(estimate.get("method", "")).replace("_", " ")
    confidence = estimate.get("confidence") or {}
    return f"{changes}; by {method}, confidence {confidence.get('level', 'unknown')}"


def lines(proposal: Json) -> Iterator[str]:
    """Describe the change, its expected effect, its verification, its rollback and its outcome."""
    entries = proposal.get("optimisation") or ()
    for entry in entries:
        if entry.get("target") != "parameter":  # the title has these, with their units
            yield f"{entry.get('name')}: {_value(entry.get('from'))} → {_value(entry.get('to'))}"
    for entry in entries[:1]:  # all changes share these
        risk = entry.get("risk") or {}
        yield f"  expected: {expected(proposal.get('expectation') or {})}"
        yield f"  risk: {risk.get('level')}, {risk.get('because')}"
        yield f"  verified by {entry.get('verification')}"
        yield f"  rolled back: {entry.get('rollback')}"
    if outcome := proposal.get("outcome"):
        yield f"outcome: {outcome['basis']}"
        for name, effect in outcome["effects"].items():
            if effect["measured"] is not None:
                yield f"  {name} {quantity(effect['before'])} → {quantity(effect['after'])}{_against_promise(effect)}"


def _against_promise(effect: Json) -> str:
    if effect["is_within_range"] is None:
        return ""
    relation = "within" if effect["is_within_range"] else "outside"
    return f" ({effect['measured']:+.3g}, {relation} the promised {effect['low']:+.3g} to {effect['high']:+.3g})"


def status_text(proposal: Json) -> str:
    """The proposal's status, with the operator and the reason."""
    status, approved_by = str(proposal.get("status", "proposed")), proposal.get("approved_by")
    if proposal.get("by"):
        status += f" by {proposal['by']}"
    if approved_by and approved_by != proposal.get("by"):
        status += f", approved by {approved_by}"
    if proposal.get("reason"):
        status += f": {proposal['reason']}"
    return status + (f" (trial {proposal['trial']})" if proposal.get("trial") else "")


def _effect(effect: Json) -> str:
    low, high = effect.get("low"), effect.get("high")
    interval = "" if low is None or high is None else f" ({low:+.3g} to {high:+.3g})"
    return f"{effect['change']:+.3g}{interval}"


def _value(value: object) -> str:
    return quantity(value) if isinstance(value, int | float) and not isinstance(value, bool) else str(value)
