"""Words the beginning and the end of problems, for messages and for Prometheus' alerts."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from controller.views.alerting.alerts import Wording, by_name, servers_text
from controller.views.alerting.notices import DESCRIBED_MAX, Notice
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.services import ServiceFields
from controller.views.report.event_text import Vocabulary, blind_spot, headline, named, refused_action
from metrics.shell_text import iace_command
from metrics.time_text import duration
from state.journal.records import OUT, POLICY
from state.nodes.guards.guards import Guard
from state.problems.problem import Condition, SubjectKind
from state.problems.server_conditions import BLOCKED
from state.problems.service_conditions import APPROVAL, BAD

EVENTS_MAX = 4  # of a server, if there was no message when its problem began
UNCONFIRMED_END = "That is what IACE has measured. It cannot see whether all users get their answers"
_NO_DATA = "there is no data about it"


class Facts(Protocol):
    """What the daemon can tell about the subjects of problems."""

    @property
    def terms(self) -> Vocabulary:
        """The words for the governed system."""

    def wording(self, condition: Condition) -> Wording:
        """The sentence and the advice for a present condition."""

    def explain(self, subject: str) -> ExplanationFields | None:
        """Why a server or group is, or is not, isolated."""

    def service(self, name: str) -> ServiceFields | None:
        """A service; None if there is none of that name."""

    def service_of(self, subject: str) -> str:
        """The service of a server or group; "" if it has no name."""

    def latest_sentences(self, subject: str) -> Sequence[str]:
        """The latest events of a server, oldest first, in the words for the governed system."""


def beginning_lines(facts: Facts, conditions: Sequence[Condition], *, anonymous: bool = False) -> list[str]:
    """Return the lines about present conditions with one alert; the last one says what to do, or is empty.

    `anonymous` leaves out the names and reasons of operators.
    """
    first = conditions[0]
    services = _services(facts, conditions)
    if first.kind is SubjectKind.SERVER:
        answers = [facts.explain(condition.subject) or {} for condition in conditions[:DESCRIBED_MAX]]
        answers = [_anonymous(answer, facts.terms) for answer in answers] if anonymous else answers
        *lines, to_do = _about_servers(conditions, answers, facts.terms)
        more = iace_command("explain", first.subject)
    else:
        wordings = [_with_servers(facts, condition) for condition in conditions[:DESCRIBED_MAX]]
        lines = list(dict.fromkeys(line for wording in wordings for line in (wording.full_text, *wording.details)))
        lines += [f"and {len(conditions) - len(wordings)} more services"] if len(conditions) > len(wordings) else []
        to_do = wordings[0].to_do
        more = "iace status"
    if to_do and "iace " not in to_do:
        to_do += f". More: {more}"
    changed = [text for service in services if (text := service.get("changed"))]
    return [*lines, *changed, *map(headline, services), to_do]


def end_lines(facts: Facts, notices: Sequence[Notice]) -> list[str]:
    """Return the lines about problems that have ended. Slowness that was accepted as a new normal is not resolved."""
    of_servers = [notice for notice in notices if notice.condition.kind is SubjectKind.SERVER]
    other_notices = [notice for notice in notices if notice.condition.kind is not SubjectKind.SERVER]
    new_normals = {notice.condition.key: text for notice in other_notices if (text := _new_normal(facts, notice))}
    accepted = [notice for notice in other_notices if notice.condition.key in new_normals]
    recovered = [notice for notice in other_notices if notice.condition.key not in new_normals]
    lines = []
    if recovered:
        recoveries = _listed([_recovery(facts, notice) for notice in recovered[:DESCRIBED_MAX]], len(recovered))
        lines.append(f"Resolved after {_lasted(recovered)}: {recoveries}")
    if of_servers:
        lines.append(
            f"Resolved after {_lasted(of_servers)}: {named([notice.condition.subject for notice in of_servers])}"
        )
    for notice in of_servers[:DESCRIBED_MAX]:
        # Without a message about the beginning, the reason is needed as well.
        lines += facts.latest_sentences(notice.condition.subject)[-1 if notice.sent_alerts else -EVENTS_MAX :]
    if accepted:
        texts = _listed(list(new_normals.values())[:DESCRIBED_MAX], len(accepted))
        lines.append(f"No longer reported after {_lasted(accepted)}: {texts}")
    services = _services(facts, [notice.condition for notice in notices])
    reservation = [UNCONFIRMED_END] if any(map(blind_spot, services)) else []
    return [*lines, *reservation, *map(headline, services)]


def _services(facts: Facts, conditions: Sequence[Condition]) -> list[ServiceFields]:
    """The first services that these conditions concern."""
    measured = [condition for condition in conditions[:DESCRIBED_MAX] if condition.kind.is_measured]
    names = {condition.service for condition in measured}
    if conditions[0].kind is SubjectKind.CAUSE:
        names.update(sorted(set(map(facts.service_of, conditions[0].servers)))[:DESCRIBED_MAX])
    return list(filter(None, map(facts.service, sorted(names))))


def _with_servers(facts: Facts, condition: Condition) -> Wording:
    """The wording of a condition; for a service with what IACE has done to its servers, and what they share."""
    service = facts.service(condition.subject) if condition.kind is SubjectKind.SERVICE else None
    if service is None or not service.get("alert"):
        return facts.wording(condition)
    text = f"{condition.subject}: {service['problem']}".removeprefix(": ")
    return Wording(text, service["to_do"] or "", details=tuple(filter(None, [service.get("cause")])))


def _about_servers(
    conditions: Sequence[Condition], answers: Sequence[ExplanationFields], terms: Vocabulary
) -> Iterator[str]:
    """What is wrong with servers, why, what IACE does, and last what to do."""
    alert = conditions[0].alert
    names = [condition.subject for condition in conditions]
    refusals = [next(iter(answer.get("not_done", ())), None) for answer in answers]
    if alert == BAD and all(refusal and refusal["guard"] == Guard.DRY_RUN for refusal in refusals):
        would_reduce = all(refusal and refusal["rule"] == "reduce" for refusal in refusals)
        action = "lower the weight of" if would_reduce else terms.words["isolate"]
        yield f"IACE would {action} {named(names)}, but this is a dry run"
        refusals = []
    else:  # a further line names the limit
        yield servers_text(BAD if alert == BLOCKED else alert, conditions, terms)
    yield from (f"{name}: {_reason(answer, terms)}" for name, answer in zip(names, answers, strict=False))
    subject = answers[0].get("node") or answers[0].get("cluster")
    if alert in (BAD, BLOCKED):
        for name, refusal in zip(names, refusals, strict=False):
            if refusal is not None:
                yield f"{refused_action(refusal['rule'], ['{}'], terms).format(name)}: {refusal['because']}"
    elif alert != APPROVAL:
        yield f"IACE {'waits' if subject is None else subject.get('does', 'waits')}"
    yield (None if subject is None else subject.get("to_do")) or "See `iace status`"


def _anonymous(answer: ExplanationFields, terms: Vocabulary) -> ExplanationFields:
    """An explanation without the operator who isolated the server."""
    node = answer.get("node")
    if node is None or node["status"] not in OUT or node["by"] == POLICY:
        return answer
    to_do = f"Ask the operator, whose name is in: {iace_command('explain', node['node'])}"
    out = terms.words["isolated"]
    return {**answer, "node": {**node, "why": f"{out} by an operator", "does": f"keeps it {out}", "to_do": to_do}}


def _reason(answer: ExplanationFields, terms: Vocabulary) -> str:
    """What is wrong with the server or group of an explanation."""
    if node := answer.get("node"):
        reason = node.get("reason")
        if node["status"] in OUT:
            return f"{terms.words['isolated']} by IACE: {reason}" if reason and node["by"] == POLICY else node["why"]
        return reason or node["why"]
    cluster = answer.get("cluster")
    return (cluster and cluster["reason"]) or _NO_DATA


def _new_normal(facts: Facts, notice: Notice) -> str:
    """Say that the slowness of a service was accepted during its problem; "" if it was not."""
    condition = notice.condition
    service = facts.service(condition.subject) if condition.kind is SubjectKind.SERVICE else None
    new_normal = None if service is None else service.get("new_normal")
    if new_normal is None or new_normal["since_s"] < notice.since_s:
        return ""
    return f"{condition.subject}: {new_normal['text']}".removeprefix(": ")


def _recovery(facts: Facts, notice: Notice) -> str:
    """What is true now that a problem has ended. A service has recovered only if nothing is left to say of it."""
    condition = notice.condition
    if condition.kind is not SubjectKind.SERVICE:
        return by_name()[condition.alert].recovery.format(subject=condition.subject, alert=condition.alert)
    name = condition.subject or "the service"
    service = facts.service(condition.subject)
    if service is None:
        return f"IACE no longer sees {name}"
    if service["problem"]:
        return f"{name} has no problem as a whole any more. What remains: {service['problem']}"
    return f"{name} has recovered"


def _listed(texts: Sequence[str], total: int) -> str:
    return "; ".join([*texts, f"and {total - len(texts)} more"] if total > len(texts) else texts)


def _lasted(notices: Iterable[Notice]) -> str:
    spans = [(notice.since_s, notice.ended_s or notice.since_s) for notice in notices]
    return duration(max(until_s for _, until_s in spans) - min(since_s for since_s, _ in spans))
