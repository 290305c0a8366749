"""Words the beginning and the end of problems, for messages and for Prometheus' alerts."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from controller.views.alerting.alerts import Wording, by_name, servers_text
from controller.views.alerting.notices import DESCRIBED_MAX, Notice, Page, roughly
from controller.views.alerting.slow_times import SlowTimes
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.servers import OUT_ELSEWHERE, NodeFields
from controller.views.answers.services import ServiceFields
from controller.views.report.event_text import Vocabulary, blind_spot, headline, named, refused_action
from controller.views.report.evidence_text import without_signal
from metrics.figures import FAILURES_MIN
from metrics.fleet.usual.periods import ALIKE_TIMES
from metrics.shell_text import iace_command
from metrics.time_text import duration
from state.journal.records import OUT, POLICY
from state.nodes.guards.guards import Guard
from state.problems.problem import Condition, SubjectKind
from state.problems.server_conditions import BLOCKED, ISOLATED, OUT_LONG
from state.problems.service_conditions import APPROVAL, BAD, REDUCED
from state.status import ServerState

EVENTS_MAX = 4  # of a server, if there was no message when its problem began
UNCONFIRMED_END = "That is what IACE has measured. It cannot see whether all users get their answers"
_NO_DATA = "there is no data about it"


@dataclass(frozen=True, slots=True)
class Description:
    """All that a message may say about the subject of a condition, as the daemon's status has it.

    Attributes:
        terms: the words for the governed system.
        wording: the sentence and the advice; empty once the problem has ended.
        explanation: why its server or group is, or is not, isolated.
        services: the first of those that it concerns.
        sentences: the latest events of its server, oldest first; only once the problem has ended.
        in_force: the open trial with its values; "" if there is none.
    """

    condition: Condition
    terms: Vocabulary
    wording: Wording
    explanation: ExplanationFields = field(default_factory=ExplanationFields)
    services: Sequence[ServiceFields] = ()
    sentences: Sequence[str] = ()
    in_force: str = ""

    @property
    def service(self) -> ServiceFields | None:
        """The service whose condition it is; None for any other subject, and if IACE no longer sees the service."""
        return next(iter(self.services), None) if self.condition.kind is SubjectKind.SERVICE else None


class Describer(Protocol):
    """The daemon. It describes a condition only when a message is due, so that a late one is current too."""

    def describe(self, condition: Condition, *, has_ended: bool = False) -> Description:
        """Return the description of a condition."""


def beginning_lines(daemon: Describer, conditions: Sequence[Condition], *, anonymous: bool = False) -> list[str]:
    """Return the lines about present conditions with one alert; the last one says what to do, or is empty.

    The first line has the subject, the harm and the likely cause, and the next one what IACE does. `anonymous` leaves
    out the names and reasons of operators.
    """
    first = conditions[0]
    descriptions = [daemon.describe(condition) for condition in conditions[:DESCRIBED_MAX]]
    services = _services(descriptions)
    more = "iace status"
    if first.kind is SubjectKind.SERVICE:
        *lines, to_do = _about_services(descriptions, conditions)
    elif first.kind is SubjectKind.SERVER:
        answers = [description.explanation for description in descriptions]
        answers = [_anonymous(answer, descriptions[0].terms) for answer in answers] if anonymous else answers
        *lines, to_do = _about_servers(descriptions[0], conditions, answers)
        lines += map(headline, services)
        more = iace_command("explain", first.subject)
    else:
        wordings = [description.wording for description in descriptions]
        lines = list(dict.fromkeys(line for wording in wordings for line in (wording.full_text, *wording.details)))
        lines += dict.fromkeys(text for service in services if (text := service.get("changed")))
        lines += map(headline, services)
        to_do = wordings[0].to_do
    if to_do and "iace " not in to_do:
        to_do += f". More: {more}"
    return [*lines, *_in_force(descriptions), to_do]


def end_lines(daemon: Describer, notices: Sequence[Notice], slow_times: SlowTimes | None = None) -> list[str]:
    """Return the lines about problems that have ended. Slowness that was accepted as a new normal is not resolved."""
    of_servers = [
        notice for notice in notices if notice.condition.kind is SubjectKind.SERVER and not notice.is_only_page
    ]
    other_notices = [
        notice for notice in notices if notice.condition.kind is not SubjectKind.SERVER or notice.is_only_page
    ]
    descriptions = {
        notice.condition.key: daemon.describe(notice.condition, has_ended=True)
        for notice in (*other_notices, *of_servers[:DESCRIBED_MAX])
    }
    accepted = {}
    recovered = []
    for notice in other_notices:
        if new_normal := _new_normal(descriptions[notice.condition.key], notice):
            accepted[new_normal] = notice
        else:
            recovered.append(notice)
    described = [(descriptions[notice.condition.key], notice) for notice in recovered[:DESCRIBED_MAX]]
    speeds = {
        notice.condition.key: text
        for description, notice in described
        if (text := _old_speed(description, notice, slow_times))
    }
    lines = []
    if recovered:
        recoveries = [
            speeds.get(notice.condition.key) or _recovery(description, notice) for description, notice in described
        ]
        title = "Resolved" if len(speeds) == len(described) else f"Resolved after {_lasted(recovered)}"
        lines.append(f"{title}: {_listed(recoveries, len(recovered))}")
    if of_servers:
        title = "Also resolved" if lines else f"Resolved after {_lasted(of_servers)}"
        lines.append(f"{title}: {named([notice.condition.subject for notice in of_servers])}")
    for notice in of_servers[:DESCRIBED_MAX]:
        description = descriptions[notice.condition.key]
        # Without a message about the beginning, the reason is needed as well.
        lines += description.sentences[-1 if notice.sent_alerts else -EVENTS_MAX :]
        lines += _still_out(description)
    if accepted:
        texts = _listed(list(accepted)[:DESCRIBED_MAX], len(accepted))
        lines.append(f"No longer reported after {_lasted(accepted.values())}: {texts}")
    lines += _harm([notice.page for notice in notices if notice.page is not None])
    lines += filter(None, (_what_remains(description) for description, _ in described))
    services = _services([descriptions[notice.condition.key] for notice in notices[:DESCRIBED_MAX]])
    reservation = [UNCONFIRMED_END] if any(map(blind_spot, services)) else []
    without_figures = [service for service in services if SubjectKind.SERVICE.key(service["service"]) not in speeds]
    return [*lines, *reservation, *map(headline, without_figures), *_in_force(descriptions.values())]


def _in_force(descriptions: Iterable[Description]) -> list[str]:
    """A line on the open trial, if there is one. Its values may be the cause of any problem, or of its end."""
    return [description.in_force for description in descriptions if description.in_force][-1:]


def _harm(pages: Iterable[Page]) -> list[str]:
    """A line on what users have suffered during these pages; none if IACE has measured nothing."""
    by_incidents = {tuple(page.incidents): page for page in pages}  # servers that were paged together have one harm
    failed = roughly(sum(page.failed for page in by_incidents.values()))
    slow_s = roughly(max((page.slow_s for page in by_incidents.values()), default=0.0))
    amounts = []
    if failed > FAILURES_MIN:
        amounts.append(f"about {failed:,.0f} failed requests")
    if slow_s:
        amounts.append(f"slow requests for about {duration(slow_s)}")
    return [f"IACE has measured {', and '.join(amounts)}"] if amounts else []


def _services(descriptions: Iterable[Description]) -> list[ServiceFields]:
    """The services that these descriptions concern, each once."""
    services = {service["service"]: service for description in descriptions for service in description.services}
    return [services[name] for name in sorted(services)]


def _about_services(descriptions: Sequence[Description], conditions: Sequence[Condition]) -> list[str]:
    """What is wrong with each service, what IACE does, and last what to do."""
    lines = []
    services_by_step = defaultdict[str, list[str]](list)
    for description in descriptions:
        condition = description.condition
        wording = description.wording
        service = description.service
        lines.append(f"Slow service: {wording.text}" if "slowdown" in condition.figures else wording.text)
        lines += [_actions(condition, wording, service), *wording.details]
        to_do = wording.to_do
        is_of_servers = "is_of_servers" in condition.figures
        if service is not None and is_of_servers:  # the status says why these servers still get requests
            lines += filter(None, [service["problem"]])
        if service is not None and (
            is_of_servers or service.get("alert")
        ):  # its advice knows of rollouts, and of the other services
            lines += filter(None, [service.get("cause")])
            to_do = next(iter(service.get("steps", ())), service["to_do"] or to_do)
        services_by_step[to_do].append(condition.subject)
    if other_services := [condition.subject for condition in conditions[1:]]:
        lines[0] += f". Also affected: {named(other_services)}"
    # A sentence that holds for several services follows the last of them.
    lines = list(dict.fromkeys(reversed(lines)))[::-1]
    if len(services_by_step) == 1:
        return [*lines, *services_by_step]
    return [*lines, ". ".join(f"For {named(names)}: {step}" for step, names in services_by_step.items())]


def _actions(condition: Condition, wording: Wording, service: ServiceFields | None) -> str:
    """What IACE has done to the servers of a service, and what it does about its problem."""
    has_zone = condition.alert == REDUCED  # its words count the servers
    servers = () if service is None or has_zone else service.get("servers", ())
    drained = [server["node"] for server in servers if server["status"] in OUT and server["by"] == POLICY]
    reduced = [server["node"] for server in servers if server["status"] == ServerState.REDUCED]
    done = [f"drained {_some(drained)}"] if drained else []
    done += [f"lowered the weight of {_some(reduced)}"] if reduced else []
    if not done:
        return f"IACE {wording.does or 'is not draining any server'}"
    return f"IACE has {', and '.join(done)}" + (f". It {wording.does}" if wording.does else "")


def _some(servers: Sequence[str]) -> str:
    """The first names without a count, since a service lists only some of its servers."""
    return named(servers[:DESCRIBED_MAX]) + (" and others" if len(servers) > DESCRIBED_MAX else "")


def _about_servers(
    description: Description, conditions: Sequence[Condition], answers: Sequence[ExplanationFields]
) -> Iterator[str]:
    """What is wrong with servers, why, what IACE does, and last what to do. `description` is that of the first."""
    terms = description.terms
    first = conditions[0]
    node = answers[0].get("node")
    subject = node or answers[0].get("cluster")
    reasons = [_reason(answer) for answer in answers]
    state = servers_text(BAD if first.alert == BLOCKED else first.alert, conditions, terms)
    is_found_bad = node is not None and _is_found_bad(node) and first.alert != OUT_LONG
    if is_found_bad:
        title = f"Bad {terms.node}" if len(conditions) == 1 else f"{len(conditions)} bad {terms.node}s, first"
        service = "" if first.subject.startswith(first.service) else f" of {first.service}"
        yield ", ".join(filter(None, (f"{title} {first.subject}{service}: {reasons[0]}", description.wording.since)))
    elif len(conditions) > 1:
        yield state
    else:  # without evidence, the reason says who or what has taken it out
        yield f"{state}{': ' if node is None or _is_found_bad(node) else ', '}{reasons[0]}"
    further = slice(1 if is_found_bad or len(conditions) == 1 else 0, None)
    for condition, reason in zip(conditions[further], reasons[further], strict=False):
        yield f"{condition.subject}: {reason}"
    does = "waits" if subject is None else subject.get("does", "waits")
    if first.alert in (BAD, BLOCKED):
        yield from _why_in_service(conditions, answers, terms) or [f"IACE {does}"]
    elif first.alert == APPROVAL:
        yield state if is_found_bad else "IACE waits for your decision"
    elif not is_found_bad:
        yield f"IACE {does}"
    elif first.alert == ISOLATED and len(conditions) == 1:
        yield f"It was {terms.words['isolated']} by IACE, which {does}"
    else:
        yield f"{state}. IACE {does}"
    yield (None if subject is None else subject.get("to_do")) or "See `iace status`"


def _why_in_service(
    conditions: Sequence[Condition], answers: Sequence[ExplanationFields], terms: Vocabulary
) -> list[str]:
    """Why IACE has not isolated bad servers; those with the same reason share a line."""
    names = [condition.subject for condition in conditions]
    refusals = [next(iter(answer.get("not_done", ())), None) for answer in answers]
    if all(refusal and refusal["guard"] == Guard.DRY_RUN for refusal in refusals):
        would_reduce = all(refusal and refusal["rule"] == "reduce" for refusal in refusals)
        action = "lower the weight of" if would_reduce else terms.words["isolate"]
        return [f"IACE would {action} {named(names)}, but this is a dry run"]
    by_refusal = defaultdict[tuple[str, str], list[str]](list)
    for name, refusal in zip(names, refusals, strict=False):
        if refusal is not None:
            by_refusal[refusal["rule"], refusal["because"]].append(name)
    return [
        f"{refused_action(rule, ['{}'], terms).format(named(refused))}: {because}"
        for (rule, because), refused in by_refusal.items()
    ]


def _is_found_bad(node: NodeFields) -> bool:
    """Whether IACE has evidence against a server. It has none if others have drained it, or if it is down."""
    if node["status"] in OUT:
        return bool(node.get("reason")) and node["by"] == POLICY
    return bool(node.get("reason")) and node.get("active", True)


def _anonymous(answer: ExplanationFields, terms: Vocabulary) -> ExplanationFields:
    """An explanation without the operator who isolated the server."""
    node = answer.get("node")
    if node is None or node["status"] not in OUT or node["by"] == POLICY:
        return answer
    to_do = f"Ask the operator, whose name is in: {iace_command('explain', node['node'])}"
    out = terms.words["isolated"]
    return {**answer, "node": {**node, "why": f"{out} by an operator", "does": f"keeps it {out}", "to_do": to_do}}


def _reason(answer: ExplanationFields) -> str:
    """What is wrong with the server or group of an explanation."""
    if node := answer.get("node"):
        return without_signal(node.get("reason") or "") if _is_found_bad(node) else node["why"]
    cluster = answer.get("cluster")
    return (cluster and cluster["reason"]) or _NO_DATA


def _still_out(description: Description) -> list[str]:
    """Say so if a server is out of service at the end of its problem, since no event records a drain by others."""
    node = description.explanation.get("node")
    if node is None or node["status"] != OUT_ELSEWHERE:
        return []
    return [f"{description.condition.subject} is out of service: {node['why']}"]


def _new_normal(description: Description, notice: Notice) -> str:
    """Say that the slowness of a service was accepted during its problem; "" if it was not."""
    condition = notice.condition
    service = description.service
    new_normal = None if service is None else service.get("new_normal")
    if new_normal is None or new_normal["since_s"] < notice.since_s:
        return ""
    return f"{condition.subject}: {new_normal['text']}".removeprefix(": ")


def _recovery(description: Description, notice: Notice) -> str:
    """What is true now that a problem has ended. A service has recovered only if nothing is left to say of it."""
    condition = description.condition
    if notice.is_only_page:
        return f"the problem of {condition.subject or 'the service'} is no longer critical"
    if condition.kind is not SubjectKind.SERVICE:
        return by_name()[condition.alert].recovery.format(subject=condition.subject, alert=condition.alert)
    name = condition.subject or "the service"
    service = description.service
    if service is None:
        return f"IACE no longer sees {name}"
    if service["problem"]:
        return f"{name} has no problem as a whole any more"
    return f"{name} has recovered"


def _old_speed(description: Description, notice: Notice, slow_times: SlowTimes | None) -> str:
    """Say how quick a service is again, and how slow it was; "" unless the figures show that."""
    slow_ms = None if slow_times is None else slow_times.typical_ms(notice)
    service = description.service
    if slow_ms is None or service is None or service["problem"]:
        return ""
    time_ms = service.get("response_ms")
    if time_ms is None or ALIKE_TIMES * time_ms > slow_ms:
        return ""
    name = notice.condition.subject or "the service"
    return f"{name} is back at {time_ms:,.0f} ms, after {_lasted([notice])} at {slow_ms:,.0f} ms"


def _what_remains(description: Description) -> str:
    """What is still wrong in a service whose problem as a whole has ended; "" if nothing is."""
    condition = description.condition
    service = description.service
    if service is None or not service["problem"]:
        return ""
    return f"What remains in {condition.subject or 'the service'}: {service['problem']}"


def _listed(texts: Sequence[str], total: int) -> str:
    return "; ".join([*texts, f"and {total - len(texts)} more"] if total > len(texts) else texts)


def _lasted(notices: Iterable[Notice]) -> str:
    spans = [(notice.since_s, notice.ended_s or notice.since_s) for notice in notices]
    return duration(max(until_s for _, until_s in spans) - min(since_s for since_s, _ in spans))
