"""Translates a `ServerStatus` into `why`, `does` and `to_do`, by the table `[status]` in `texts.toml`.

This module only chooses rows. A guard without a row of its own gets that of its kind, with its text from `[reasons]`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from controller.config.sizes import PAIR
from controller.runtime.toml_text import toml_key
from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import (
    Vocabulary,
    errors_moved,
    lack_of_room,
    named,
    plain_reason,
    reduced_node,
    texts,
    why_refused,
)
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.repairs import repair_case, repair_text
from metrics.figures import FAILURES_MIN
from metrics.findings import Verdict
from metrics.fleet.common_causes import Attribute
from metrics.number_text import percent
from metrics.observation import BalancerNote, NodeId
from metrics.shell_text import iace_command, with_name
from state.governor_inputs import NodeView
from state.journal.records import POLICY
from state.journal.repair_records import UNDER_WAY
from state.machine import event_fields as ev
from state.machine.event_fields import only
from state.nodes.guards.guards import SAFETY_GUARDS, WATCHING_GUARDS, Guard, Kind
from state.nodes.isolation import Mode
from state.status import HELD_OUT, ServerState

Row = Mapping[str, Any]

# These keep a server out for longer than its back-off.
_DELAYING_RETURN = frozenset(
    {Guard.RETURN_FAILED, Guard.PROBATION_UNSAFE, Guard.HOST_TRIAL, Guard.RETURN_DEPLOYMENT, Guard.STILL_DOWN}
)


@dataclass(frozen=True, slots=True)
class Advice:
    """What IACE does about a server, and what an operator should do; `needs_action` is False if that is nothing."""

    does: str
    to_do: str
    needs_action: bool


def why_idle(status: DaemonStatus) -> str | None:
    """Why IACE as a whole takes no action; None if it acts."""
    has_only_kpis = status.assessment is not None and status.view is None and status.parameters is None
    if has_only_kpis and status.record.is_of_program:
        return "the program shows no parameters"
    if has_only_kpis and not status.terms.is_fleet:
        return "the cluster shows neither nodes nor parameters"
    if status.idleness is None:
        return None
    return str(_row("bad", status.idleness).get("reason") or plain_reason(status.idleness, status.terms))


def start_advice(servers: Sequence[NodeId]) -> str:
    """What to do about servers that fail their health checks."""
    return str(texts()["status_clauses"]["start_one" if len(servers) == 1 else "start_several"].format(named(servers)))


class ServerTexts:
    """The texts about the server at an index of the latest tick.

    Attributes:
        server: its status.
        is_active: whether it gets requests.
        evidence: its latest measurements in words; None in a QECS cluster.
        remaining: the requests that still reach it although it is out of service.
        note: what its balancer says about it, and what becomes of these requests.
        isolation: the data of the event that began its present isolation; empty without one.
    """

    def __init__(self, status: DaemonStatus, view: NodeView, index: int) -> None:
        self.status, self.view, self.index = status, view, index
        self.server = status.server(view, index)
        self.name, self.group = self.server.server, view.topology.clusters[view.topology.cluster_of[index]]
        self.is_active = bool(view.active[index])
        self.evidence = view.findings.reason(index)
        self.note: BalancerNote | None = view.balancer_note(index)
        is_held_out = self.state in HELD_OUT
        self.isolation = status.isolations.get(self.name) if is_held_out else None
        self._fields = _Fields(self)
        self.remaining = view.findings.remaining_requests(index) or view.findings.first_remaining_requests(index)
        if self.remaining is not None and self.state is ServerState.ISOLATED:
            text = self.clause("remaining")
            if self.note is None:
                self.note = BalancerNote(text, self.clause("end_remaining"))
            else:
                self.note = replace(self.note, text=f"{text}; {self.note.text}")

    @cached_property
    def state(self) -> ServerState:
        """The state that the texts are about: a confirmed server that has begun to recover is not called bad."""
        server = self.server
        if server.state is ServerState.REDUCED and not self.is_active:
            return ServerState.OUT_ELSEWHERE
        if server.state is not ServerState.BAD or server.looks_bad:
            return server.state
        return ServerState.NO_DATA if server.finding.verdict is Verdict.NO_DATA else ServerState.HEALTHY

    @property
    def fails_check(self) -> bool:
        """Whether it is out of service because of its health check, and its balancer knows no particular remedy."""
        return self.state is ServerState.OUT_ELSEWHERE and self.note is not None and self.note.fails_check

    @property
    def limited_by(self) -> str | None:
        """The limit because of which it has a lower weight instead of a drain, in words."""
        if self.state is not ServerState.REDUCED:
            return None
        if self.isolation is None:
            return None
        if "target_share" in self.isolation:
            return lack_of_room(self.isolation)
        guard = self.isolation.get("instead_of")
        return None if guard is None else plain_reason(guard, self.status.terms)

    @cached_property
    def outlook(self) -> str | None:
        """Whether IACE will isolate a server that is bad and in service, or why not; None for other servers."""
        server, state = self.server, self.state
        if state is ServerState.PROBATION:
            has_outlook = server.looks_bad and self.evidence is not None
        else:
            has_outlook = self._is_bad or (state is ServerState.HEALTHY and server.blocked_by is not None)
        if not has_outlook or self._is_untrusted:
            return None
        unconfirmed = [] if self.name in self.status.decided.confirmed else [_row("suspect")]
        rows = [*self._obstacle, *unconfirmed, _row("bad")]
        would_reduce = server.refusal is not None and server.refusal.rule == "reduce"
        clauses = ["would_reduce"] if would_reduce else []
        return self.text(_first(rows, "why")["why"]) + "".join(map(self.clause, [*clauses, *self._clauses()]))

    def why(self) -> str:
        """Why it has its state."""
        if self.outlook is not None:
            clause = "evidence" if self.server.looks_bad else "recovering"
            return self.clause(f"qecs_{clause}" if self.evidence is None else clause) + self.outlook
        state = ServerState.HEALTHY if self._is_untrusted else self.state
        row = _first([*self._cases(state), _row(state)], "why", "qecs_why")
        template = row["qecs_why"] if self.evidence is None and "qecs_why" in row else row["why"]
        return self.text(template) + "".join(map(self.clause, self._clauses()))

    def advice(self) -> Advice:
        """What IACE does about it, and what to do."""
        rows = [_with_advice(row, self.status.terms) for row in self._advice_rows()]
        to_do = _first(rows, "to_do")
        is_noted = self.state is ServerState.OUT_ELSEWHERE or self.name in self.view.servers.disposable
        needs_action = self.note.needs_action if self.note and is_noted else to_do.get("needs_action", True)
        return Advice(self.text(_first(rows, "does")["does"]), self.text(to_do["to_do"]), needs_action)

    @cached_property
    def guard(self) -> str | None:
        """The guard that keeps it in its state now, or else the safety guard that has last kept it in service."""
        return self.server.blocked_by if self.server.refusal is None else self.server.refusal.guard

    def reason(self) -> str:
        """What keeps it from being isolated, in words."""
        if row := _first(self._obstacle, "reason"):
            return self.text(row["reason"])
        refusal = self.server.refusal
        if self.status.idleness is None and refusal is not None:
            return why_refused(refusal, self.status.terms)
        return plain_reason(self.status.idleness or self.guard or "", self.status.terms)

    def text(self, template: str) -> str:
        """One of the table's texts for this server."""
        name = self.name.replace("{", "{{").replace("}", "}}")
        return with_name(template, name).format_map(self._fields)

    def clause(self, name: str) -> str:
        """One of `[status_clauses]` for this server."""
        return self.text(texts()["status_clauses"][name])

    @cached_property
    def early_return(self) -> ev.ReturnDetails:
        """The data of the event by which it got its weight back without a recovery; empty if it has not."""
        changes = reversed(self.status.changes) if self.server.was_reduced else ()
        events = only((change.event for _, change in changes), ev.RestorationIntended)
        latest = next((event.data for event in events if event.node == self.name), ev.ReturnDetails())
        return latest if latest.get("outage") else {}

    @property
    def _is_bad(self) -> bool:
        """Whether it looks bad, and has its full weight or is on probation."""
        return self.server.looks_bad and self.state in (ServerState.SUSPECT, ServerState.BAD, ServerState.PROBATION)

    @property
    def _was_worse(self) -> bool:
        """Whether its fault is confirmed, and its figures are still worse than those of its peers."""
        measurement, peers = self.server.finding.own, self.server.finding.peers
        return (
            self.server.state is ServerState.BAD
            and measurement is not None
            and peers is not None
            and measurement.value > peers.value
        )

    @property
    def _is_untrusted(self) -> bool:
        """Whether it is a node of a QECS cluster whose latest evidence is not used."""
        is_judged = self.state in (ServerState.HEALTHY, ServerState.SUSPECT, ServerState.BAD)
        return is_judged and self.evidence is None and not self.view.findings.trusted[self.index]

    def _clauses(self) -> Iterator[str]:
        """The names of the clauses that end `why`."""
        server = self.server
        if self.early_return:
            yield "weight_back_still_bad" if "still_bad" in self.early_return else "weight_back_early"
        if self.is_active and server.weight_share is None:
            if server.failing_share is not None and not server.looks_bad:
                yield "failing"
            if self.view.servers.gets_part(self.index):
                yield "partial_load"
        if self.isolation:
            yield "isolation_reason"
        if self.guard in _DELAYING_RETURN:
            yield "return_delayed"
        if self.remaining is not None:
            yield "still_reached"
        if server.session_refusal is not None:
            yield "sessions_stay"
        if self.name in self.view.servers.in_maintenance:
            yield "in_maintenance"
        if self.limited_by is not None:
            yield "limited_by"
        if repair_case(server) is not None:
            yield "repair"

    def _cases(self, state: ServerState) -> list[Row]:
        """The rows of its state that apply to it, the most specific first."""
        server, findings = self.server, self.view.findings
        match state:
            case ServerState.HEALTHY:
                cases = {
                    "untrusted": self._is_untrusted,
                    "failing": server.failing_share is not None,
                    "slower": self.name in findings.counts.slower,
                    "was_worse": self._was_worse,
                }
            case ServerState.NO_DATA:
                cases = {"known_cause": findings.missing_data_of(self.name) is not None}
            case ServerState.ISOLATED:
                cases = {
                    "deleted": self.name in self.view.servers.deleted,
                    "noted_replacement": self.name in self.view.servers.disposable and self.note is not None,
                    "disposable": self.name in self.view.servers.disposable,
                    "under_repair": server.repair is not None and server.repair.stage in UNDER_WAY,
                    "still_failing": self.remaining is not None and self.remaining.bad > FAILURES_MIN,
                    "return_failed": self.guard == Guard.RETURN_FAILED,
                    "in_deployment": self.guard == Guard.RETURN_DEPLOYMENT,
                    "still_down": self.guard == Guard.STILL_DOWN,
                    "takeover_hidden": self._hides_takeover,
                    "backup_serves": self.guard == Guard.BACKUP_SERVES,
                    "delayed": self.guard in _DELAYING_RETURN,
                    "flapping": server.is_flapping,
                    "by_operator": server.by != POLICY,
                }
            case ServerState.REDUCED:
                cases = {"noted": self.note is not None}
            case ServerState.PROBATION:
                cases = {"was_reduced": server.was_reduced}
            case ServerState.OUT_ELSEWHERE:
                is_retired = self.name in self.status.durable.retired
                cases = {"retired": is_retired, "down": self.fails_check, "noted": self.note is not None}
            case _:
                cases = {}
        return [_row(state, case) for case, applies in cases.items() if applies]

    @cached_property
    def _obstacle(self) -> list[Row]:
        """The rows for what keeps it from being isolated, ending with that of its kind; empty if nothing does."""
        guard = self.guard
        if self.status.idleness is not None:
            return [_row("bad", self.status.idleness), _row("bad", Kind.WATCHING)]
        service = self.status.decided.services[self.server.service]
        if self.state in HELD_OUT:  # its own guard is about its return
            cases = [] if service.pause is None else [str(Guard.PAUSED)]
        else:
            if guard is None and self._fails_like_peers and service.refusal is not None:
                guard = service.refusal.guard
            cases = [] if guard is None else [*self._cases_of_guard(guard), guard]
        has_too_few = service.has_too_few and self.evidence is not None and not self.server.has_backup
        if has_too_few and guard not in (Guard.VETO, Guard.MAINTENANCE):
            cases = ["too_few"]
        elif not cases and self.group in self.status.at_fault:
            cases = ["bad_group"]
        rows = [_row("bad", case) for case in cases]
        return [*rows, _row("bad", _first(rows, "kind").get("kind") or _kind(guard))] if rows else []

    def _cases_of_guard(self, guard: str) -> Iterator[str]:
        """The rows that say more than the guard's own."""
        server, decided = self.server, self.status.decided
        if guard in (Guard.VETO, Guard.MAINTENANCE):
            if self.name in decided.exemptions and decided.exemptions[self.name].owner == POLICY:
                yield "exempt_by_iace"
        elif guard == Guard.NO_HELP:
            if server.moved_errors is not None:
                yield "errors_moved"
        elif guard == Guard.APPROVAL:
            if self.name not in decided.requests:
                yield "approve_mode"
        elif guard == Guard.OBSERVE_ONLY:
            if self.view.findings.watched_because(self.index):
                yield "not_drainable" if self.name in self.view.servers.not_drainable else "watched"
            elif server.has_backup and decided.services[server.service].mode is not Mode.OBSERVE:
                yield "backup_observed"
        elif guard in SAFETY_GUARDS and guard not in (Guard.DRAIN_FAILED, Guard.BOUND_REQUESTS):
            peers = self.status.peers(self.name)
            if not all(peers.values()):
                yield "others_are_out"
            elif len(peers) == PAIR:
                yield "one_of_two"

    def _advice_rows(self) -> Iterator[Row]:
        """The rows that `does` and `to_do` are taken from, the most specific first."""
        server, state, decided = self.server, self.state, self.status.decided
        if server.has_stuck_sessions:
            yield _row("any", "stuck_sessions")
        if case := repair_case(server):
            yield _row("repair", case)
        if state is not ServerState.OUT_ELSEWHERE:
            if self.group in decided.zones:
                yield _row("any", "zone_shift")
            if server.has_backup and self.name in decided.requests:
                yield _row("any", "backup_approval")
            is_judged = self._is_bad or state is ServerState.HEALTHY or self._fails_like_peers
            if self.group in self.status.at_fault and is_judged and not server.has_backup:
                yield _row("any", "bad_group")
            if self.name in decided.exemptions and state not in (ServerState.ISOLATED, ServerState.REDUCED):
                yield _row("any", "exempt")
        if self._is_bad or (server.blocked_by is not None and state in (ServerState.HEALTHY, ServerState.NO_DATA)):
            yield from (*self._obstacle, _row("bad"))
        elif self._fails_like_peers:
            if self._is_only_observed:
                yield from self._obstacle
            yield _row("healthy", "failing")
        elif self._is_only_observed and self._is_governed:
            yield {"does": _row("bad", Kind.WATCHING)["does"]}
        yield from (*self._cases(state), _row(state))

    @property
    def stays_out(self) -> bool:
        """Whether it is drained, and waits for a person or for its peers instead of its back-off."""
        return self.state is ServerState.ISOLATED and (self._hides_takeover or self.guard == Guard.BACKUP_SERVES)

    @property
    def _hides_takeover(self) -> bool:
        return self.server.by == POLICY and self.name in self.view.servers.hiding_takeover

    @property
    def _fails_like_peers(self) -> bool:
        return self.server.failing_share is not None and self.state in (ServerState.HEALTHY, ServerState.NO_DATA)

    @property
    def _is_only_observed(self) -> bool:
        return bool(self._obstacle) and self._obstacle[-1] is _row("bad", Kind.WATCHING)

    @property
    def _is_governed(self) -> bool:
        """Whether IACE would readmit it, or isolate it again, if it were allowed to act."""
        if self.state is ServerState.ISOLATED:
            return self.server.by == POLICY and not self.server.is_flapping
        return self.state is ServerState.PROBATION


class _Fields(dict[str, object]):
    """The fields of the table's texts; each is only computed for a text that has it."""

    def __init__(self, subject: ServerTexts) -> None:
        super().__init__(subject.status.terms.words)
        self._subject = subject

    def __missing__(self, name: str) -> object:
        return _FIELDS[name](self._subject)


def _row(state: str, case: str | None = None) -> Row:
    """The row of a state, or of one of its cases; empty if there is none."""
    table: Row = texts()["status"][state]
    return table if case is None else table.get(case, {})


def _first(rows: Sequence[Row], *names: str) -> Row:
    """The first row that has one of these fields; empty if none has."""
    return next((row for row in rows if any(name in row for name in names)), {})


def _with_advice(row: Row, terms: Vocabulary) -> Row:
    """The row with the `does` and `to_do` of its alert, and of this kind of system."""
    if not terms.is_fleet and "qecs_to_do" in row:
        row = {**row, "to_do": row["qecs_to_do"]}
    if "alert" not in row:
        return row
    alert = by_name()[row["alert"]]
    return {"does": alert.does, "to_do": alert.to_do, **row}


def _kind(guard: str | None) -> Kind:
    if guard in SAFETY_GUARDS:
        return Kind.SAFETY
    return Kind.WATCHING if guard in WATCHING_GUARDS else Kind.TEMPORARY


def _from_when(subject: ServerTexts) -> str:
    """When its back-off ends; "" if it is over, since the time limit is renewed for as long as the server is bad."""
    return subject.clause("from_when") if (subject.server.earliest_return_s or 0.0) > subject.status.now_s else ""


def _by_hand(subject: ServerTexts) -> str:
    """How an operator takes it out of service: through IACE, if that can drain it."""
    return subject.clause("not_drainable" if subject.name in subject.view.servers.not_drainable else "isolate")


def _drain(subject: ServerTexts) -> str:
    """How an operator takes it out of service without IACE."""
    if not subject.status.terms.is_fleet:
        return subject.clause("qecs_drain")
    is_pod = Attribute.NODE in subject.view.servers.attributes.get(subject.name, {})
    return subject.clause("delete_pod" if is_pod else "drain")


def _move_sessions(subject: ServerTexts) -> str:
    """How an operator moves the users who stay with it."""
    has_command = subject.name in subject.view.servers.session_commands
    return subject.clause("session_command") if has_command else _drain(subject)


def _with_those_out(subject: ServerTexts) -> str:
    peers = subject.status.peers(subject.name)
    return named([subject.name, *(peer for peer, is_in_service in peers.items() if not is_in_service)])


def _reduced(subject: ServerTexts) -> str:
    note = None if subject.note is None else {"text": subject.note.text}
    return reduced_node({"weight_share": subject.server.weight_share, "balancer_note": note})


def _service(subject: ServerTexts) -> str:
    return subject.status.service_of(subject.name)


_FIELDS: Mapping[str, Callable[[Any], object]] = {
    # The server.
    "by": lambda subject: subject.server.by,
    "earliest_return": lambda subject: subject.status.calendar.text(subject.server.earliest_return_s),
    "from_when": _from_when,
    "how_often": lambda subject: subject.clause("how_often") if subject.server.isolations > 1 else "",
    "offences": lambda subject: subject.server.isolations,
    "reduced": _reduced,
    "since": lambda subject: subject.status.calendar.text(subject.server.since_s),
    # Its evidence.
    "critical": lambda subject: subject.status.policies.common.gravity_critical,
    "evidence": lambda subject: subject.evidence,
    "failing_share": lambda subject: percent(subject.server.failing_share),
    "isolation_reason": lambda subject: subject.isolation["reason"],
    "remaining": lambda subject: subject.remaining,
    "remaining_text": lambda subject: subject.clause("remaining"),
    "end_remaining": lambda subject: subject.clause("end_remaining"),
    "symptom": lambda subject: subject.view.findings.symptom(subject.index),
    "score": lambda subject: subject.view.findings.shown_score(subject.index),
    # What keeps it in its state.
    "errors_moved": lambda subject: errors_moved(*subject.server.moved_errors),
    "exemption_reason": lambda subject: subject.status.decided.exemptions[subject.name].reason,
    "exemption_until": lambda subject: subject.status.calendar.text(
        subject.status.decided.exemptions[subject.name].until_s
    ),
    "repair": lambda subject: repair_text(subject.server, subject.status.terms),
    "limited_by": lambda subject: subject.limited_by,
    "reason": ServerTexts.reason,
    "refused_share": lambda subject: percent(subject.server.refusal.observed),
    "return_reason": lambda subject: subject.early_return["reason"],
    "session_reason": lambda subject: why_refused(subject.server.session_refusal, subject.status.terms),
    "slower_figures": lambda subject: subject.view.findings.counts.slower[subject.name],
    "watched_because": lambda subject: subject.view.findings.watched_because(subject.index),
    # Its group and service.
    "group": lambda subject: subject.group,
    "servers": lambda subject: len(subject.status.peers(subject.name)),
    "service_key": lambda subject: toml_key(_service(subject)),
    "with_those_out": _with_those_out,
    # Advice.
    "by_hand": _by_hand,
    "drain": _drain,
    "end_deployment": lambda subject: iace_command("deploy-ended", _service(subject)),
    "explain_group": lambda subject: iace_command("explain", subject.group),
    "missing_data_to_do": lambda subject: subject.view.findings.missing_data_of(subject.name).to_do,
    "move_sessions": _move_sessions,
    "session_command": lambda subject: subject.view.servers.session_commands[subject.name],
    "note_to_do": lambda subject: subject.note.to_do,
    "resume": lambda subject: iace_command("resume", _service(subject)),
    "start": lambda subject: start_advice([subject.name]),
}
