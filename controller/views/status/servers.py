"""Describes each server as JSON, for `/api/nodes` and `/api/explain`; `server_texts.py` has its sentences."""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from controller.views.answers.common import AccountFields, NoteFields
from controller.views.answers.events import ChangeFields
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.problems import NotDoneFields
from controller.views.answers.servers import OUT_ELSEWHERE, NodeFields, NodeStanding, SignalFields
from controller.views.report.event_text import compared, why_not_reduced, why_refused
from controller.views.report.run_record import Recorded, Refused
from controller.views.status.daemon_status import EVENTS_LISTED, DaemonStatus, dated_events, lasts, subjects
from controller.views.status.obstacles import obstacles_of
from controller.views.status.records import exemption_fields, time_of_day
from controller.views.status.repairs import repair_fields
from controller.views.status.server_texts import ServerTexts
from controller.views.telemetry.counters import REASONS, fault_label
from controller.views.telemetry.server_states import STATUSES, shown_status, status_codes
from metrics.figures import Account, BlindSpot, NodeFigure
from metrics.fleet.server_load import ROUNDING_MAX_MS, request_rate, response_ms
from metrics.kpi import ERROR_RATIO
from metrics.observation import BalancerNote, NodeId
from metrics.shell_text import iace_command
from state.governor_inputs import NodeView
from state.journal.records import POLICY, NodeStatus
from state.machine.event import EventKind
from state.nodes.guards.guards import Guard
from state.status import HELD_OUT, ServerState

FORKED = "its ledger has forked: its chain differs from the cluster's"
RENEWALS = (EventKind.RENEWAL_INTENDED, EventKind.RENEWAL_VERIFIED)
UNUSED = "not in use"  # status of a waiting backup, a free slot or a server disabled by configuration


def nodes(status: DaemonStatus, among: NDArray[np.bool_] | None = None) -> list[NodeFields]:
    """Each node, the worst first. `among` restricts them to some nodes: bool[N]."""
    view = status.view
    if view is None:
        return []
    order = _worst_first(status, view)
    if among is not None:
        order = order[among[order]]
    return [node_fields(ServerTexts(status, view, index)) for index in order.tolist()]


def out_nodes(status: DaemonStatus, count_max: int | None = None) -> list[NodeFields]:
    """The nodes that are out of service, the worst first."""
    view = status.view
    if view is None:
        return []
    is_out = view.among(status.decided.in_state(ServerState.ISOLATING, ServerState.ISOLATED)) | ~view.active
    is_out &= ~view.among(status.durable.retired)
    order = _worst_first(status, view)
    return [node_fields(ServerTexts(status, view, index)) for index in order[is_out[order]][:count_max].tolist()]


def standings(status: DaemonStatus) -> list[NodeStanding]:
    """Each node without its texts, the worst first."""
    view = status.view
    if view is None:
        return []
    topology = view.topology
    statuses = [STATUSES[code] for code in status_codes(view, status.decided).tolist()]
    for index in np.flatnonzero(view.among({*status.decided.servers, *status.record.forked})).tolist():
        statuses[index] = _status_of(ServerTexts(status, view, index))
    services = topology.service_of.tolist()
    clusters = topology.cluster_of.tolist()
    is_active = view.active.tolist()
    scores = status.scores.tolist()
    return [
        {
            "node": topology.nodes[index],
            "service": topology.services[services[index]],
            "cluster": topology.clusters[clusters[index]],
            "status": statuses[index],
            "active": is_active[index],
            "gravity": _number(scores[index]),
        }
        for index in _worst_first(status, view).tolist()
    ]


def _worst_first(status: DaemonStatus, view: NodeView) -> NDArray[np.intp]:
    # A server that was bad and has no measurements since comes after the bad ones, and before the healthy ones.
    was_bad = view.among(status.decided.in_state(*HELD_OUT, ServerState.PROBATION))
    without_score = np.where(was_bad, status.policies.common.gravity_critical, -1.0)
    return np.argsort(-np.where(np.isnan(status.scores), without_score, status.scores), kind="stable")


def _status_of(texts: ServerTexts) -> str:
    if _is_only_forked(texts):
        return NodeStatus.SUSPECT.value
    return OUT_ELSEWHERE if texts.state is ServerState.OUT_ELSEWHERE else shown_status(texts.server)


def bad_nodes(status: DaemonStatus) -> list[NodeId]:
    """The nodes in service that are far worse than their peers and have their full weight, the worst first."""
    view = status.view
    if view is None:
        return []
    bad = [
        server
        for server in status.decided.servers.values()
        if server.looks_bad and server.weight_share is None and view.active[view.topology.index[server.server]]
    ]
    return [server.server for server in sorted(bad, key=lambda server: -(server.finding.score or 0.0))]


def slower_nodes(status: DaemonStatus) -> list[NodeId]:
    """The healthy nodes that are slower than their peers beyond chance, by name."""
    view = status.view
    if view is None:
        return []
    servers = (status.server(view, index) for index in np.flatnonzero(view.among(view.findings.counts.slower)).tolist())
    return sorted(server.server for server in servers if server.state is ServerState.HEALTHY)


def described(status: DaemonStatus, view: NodeView, index: int) -> NodeFields:
    """One node with `does` and `to_do`."""
    texts = ServerTexts(status, view, index)
    advice = texts.advice()
    obstacles = obstacles_of(status, texts.name)
    if _is_only_forked(texts):
        command = iace_command("isolate", texts.name, "--reason", "forked chain")
        to_do = f"Isolate it, and give it the chain of the other nodes: {command}"
        return {**node_fields(texts), "does": "proposes its isolation", "to_do": to_do, "obstacles": obstacles}
    return {**node_fields(texts), "does": advice.does, "to_do": advice.to_do, "obstacles": obstacles}


def _reason_signal(texts: ServerTexts) -> str:
    """The signal that a server's reason is about. An operator's reason is about none."""
    if not texts.isolation:
        return texts.server.finding.signal
    return fault_label(texts.isolation) if texts.isolation.get("by", POLICY) == POLICY else ""


def node_fields(texts: ServerTexts) -> NodeFields:
    """One node as in `/api/nodes`."""
    status = texts.status
    view = texts.view
    index = texts.index
    server = texts.server
    name = server.server
    findings = view.findings
    score = _number(status.scores[index])
    components = zip(findings.names, map(findings.shown, findings.signal_scores[index].tolist()), strict=True)
    exemption = status.decided.exemptions.get(name)
    is_held = view.held is not None and view.held[index]
    fields: NodeFields = {
        "node": name,
        "service": status.service_of(name),
        "cluster": texts.group,
        "gravity": score,
        "components": {
            REASONS.get(part, part): None if score is None else _number(value) for part, value in components
        },
        "signals": [_signal(figure) for figure in findings.figures(index)],
        "reason": str(texts.isolation["reason"]) if texts.isolation else texts.evidence,
        "reason_signal": _reason_signal(texts),
        "unjudged": findings.unjudged(index),
        "trusted": bool(findings.trusted[index]),
        "active": texts.is_active,
        "down": not texts.is_active and view.is_admitted(name) is True and not is_held,
        "status": _status_of(texts),
        "guard": texts.guard,
        "weight_share": server.weight_share,
        "limited_by": texts.limited_by,
        "since_s": server.since_s,
        "since": None if server.since_s is None else status.calendar.iso(server.since_s),
        "until_s": server.until_s,
        "until": None if server.until_s is None else time_of_day(status.calendar, server.until_s, server.until_clock_s),
        "offences": server.offences,
        "flapping": server.is_flapping,
        "by": server.by,
        "exemption": None if exemption is None else exemption_fields(exemption, status.calendar),
        "balancer_note": note_fields(texts.note),
        "disposable": name in view.servers.disposable,
        "not_judged": note_fields(findings.not_judged(index)),
        "why": texts.why(),
        "outlook": texts.outlook,
    }
    if status.terms.is_fleet:
        _add_figures(fields, texts)
    if (reported := findings.reported_gravity(index)) is not None:
        fields["reported_gravity"] = reported
    if _is_only_forked(texts):
        fields["why"] = FORKED
    elif name in status.record.forked:
        fields["why"] = f"{fields['why']}; {FORKED}"
    if (repair := repair_fields(server, status.terms)) is not None:
        fields["repair"] = repair
    if (stage := status.durable.stage_record(name)) is not None:
        fields["stage"] = {"name": stage.stage.value, "cause": stage.cause, "owner": stage.owner}
    if server.is_partly_out:
        fields["partly_out"] = True
    if texts.stays_out:
        fields["stays_out"] = texts.advice().does
    if texts.remaining is not None:
        fields["remaining_requests"] = account_fields(texts.remaining)
    return fields


def _add_figures(fields: NodeFields, texts: ServerTexts) -> None:
    """Add the requests, errors, response time and weight of a server behind a balancer."""
    findings = texts.view.findings
    rate = request_rate(findings, texts.index)
    lacks_data = texts.is_active and findings.missing_data_of(texts.name) is not None
    fields["requests_per_s"] = None if lacks_data and not rate.per_s else _number(round(rate.per_s, 2))
    fields["error_ratio"] = _number(round(rate.failed_share, 4))
    time_ms = response_ms(findings.counts, texts.index, ROUNDING_MAX_MS)
    fields["response_ms"] = _number(round(time_ms, 1)) if rate.per_s else None
    fields["weight"] = _weight(texts)
    finding = texts.server.finding
    signal = findings.counts.named(finding.signal)
    is_failing = texts.server.looks_bad and signal is not None and signal.kpi == ERROR_RATIO
    if is_failing and not texts.isolation and finding.own is not None and finding.own.total:
        fields["failures"] = {
            "bad": round(finding.own.bad or 0.0),
            "requests": round(finding.own.total),
            "share": finding.own.value,
        }


def _weight(texts: ServerTexts) -> float | None:
    """The part of its configured weight that a server has now; None if no balancer shows that."""
    servers = texts.view.servers
    if Guard.CAPABILITY in texts.status.decided.stopped_by:
        return None
    if not texts.is_active:
        return 0.0
    if texts.name in servers.reduced:
        return texts.server.weight_share
    return servers.probation_shares.get(texts.name) if servers.gets_part(texts.index) else 1.0


def account_fields(account: Account) -> AccountFields:
    """An account as JSON fields, without what Prometheus has extrapolated."""
    slow = account.slow_share * account.requests
    return {
        "window_s": account.window_s * account.measured_share,
        "good": round(account.good * account.measured_share),
        "bad": round(account.bad * account.measured_share),
        "slow": round(slow * account.measured_share) if math.isfinite(slow) else None,
        "waiting": round(account.waiting) if math.isfinite(account.waiting) else None,
        "blind_spot": account.blind_spot or _minor_blind_spot(account),
    }


def _minor_blind_spot(account: Account) -> BlindSpot | None:
    """Why the share of failures is only a lower bound, although IACE's decisions need not wait."""
    if not math.isnan(account.least_share):
        return BlindSpot.RELOADS
    return BlindSpot.LATE_ANSWERS if account.may_have_lost_users or account.has_long_waits else None


def _is_only_forked(texts: ServerTexts) -> bool:
    """Whether a node holds another chain, although it serves as well as its peers."""
    return texts.name in texts.status.record.forked and texts.state is ServerState.HEALTHY


def note_fields(note: BalancerNote | None) -> NoteFields | None:
    """A note as JSON fields."""
    return None if note is None else {"text": note.text, "to_do": note.to_do}


def explained(status: DaemonStatus, subject: str) -> ExplanationFields | None:
    """Why a node or cluster is, or is not, isolated, and what to do; None for an unknown subject."""
    view = status.view
    node: NodeFields | None = None
    if view is not None and subject in view.topology.index:
        node = described(status, view, view.topology.index[subject])
    elif note := status.unused.get(subject):
        node = {
            "node": subject,
            "cluster": status.service_of(subject),
            "status": UNUSED,
            "active": False,
            "why": note.text,
            "balancer_note": note_fields(note),
            "does": "watches it as soon as it gets requests",
            "to_do": note.to_do,
        }
    refusals = status.refused(subject=subject)
    events = [recorded for recorded in list(status.record.events) if subject in subjects(recorded.event)]
    if node is None and not refusals and not events and (view is None or subject not in view.topology.clusters):
        return None
    return {
        "subject": subject,
        "system": status.record.system,
        "node": node,
        "cluster": None,
        "well": subject in status.decided.confirmed,
        "blocked_by": status.decided.blocked.get(subject),
        "not_done": [_not_done(status, refused) for refused in refusals],
        "events": latest_events(status, events),
    }


def latest_events(status: DaemonStatus, events: Sequence[Recorded]) -> list[ChangeFields]:
    """The latest events as JSON values, with one renewal; after an hour of isolation the others would hide the rest."""
    renewals = [recorded.seq for recorded in events if recorded.event.kind in RENEWALS]
    superseded = set(renewals[:-1])
    return dated_events(
        [recorded for recorded in events if recorded.seq not in superseded][-EVENTS_LISTED:], status.calendar
    )


def _not_done(status: DaemonStatus, refused: Refused) -> NotDoneFields:
    """A refused action, with the guard's observed value and its limit."""
    refusal = refused.latest
    observed, limit = compared(refusal.rule, refusal.guard, refusal.observed, refusal.limit, status.calendar.text)
    fields: NotDoneFields = {
        "rule": refusal.rule,
        "guard": refusal.guard,
        "observed": _number(refusal.observed),
        "limit": _number(refusal.limit),
        "text": f"{observed}, limit {limit}",
        "because": why_refused(refusal, status.terms),
        "first_s": refused.first_s,
        "last_s": refusal.at_s,
        "count": refused.count,
        "lasts": lasts(refused, status.now_s, status.decided.confirmed),
        "first": time_of_day(status.calendar, refused.first_s),
        "last": time_of_day(status.calendar, refusal.at_s),
    }
    if refusal.no_reduction is not None:
        fields["weight_kept_because"] = why_not_reduced(refusal.no_reduction)
    return fields


def _signal(figure: NodeFigure) -> SignalFields:
    return {
        "signal": figure.signal,
        "own": _number(figure.own),
        "peers": _number(figure.peers),
        "everyone": _number(figure.everyone),
        "without": _number(figure.without),
        "text": figure.text,
        "effect": figure.effect,
    }


def _number(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
