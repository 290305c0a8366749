"""Builds the status of each node, with the reason for it, for `/api/nodes` and `/api/explain`."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.config.settings import PAIR
from controller.system.text import toml_key
from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import (
    because,
    compared,
    errors_moved,
    named,
    plain_reason,
    reduced_node,
    why_refused,
)
from controller.views.report.run_record import Recorded, Refused
from controller.views.status.daemon_status import EVENTS_LISTED, DaemonStatus, dated_events, lasts, subjects
from controller.views.telemetry.counters import REASONS
from metrics.fleet.common_causes import Attribute
from metrics.fleet.failing_nodes import failing_nodes
from metrics.gravity.node_comparison import NodeFigure
from metrics.number_text import percent
from metrics.observation import BalancerNote, NodeId
from metrics.shell_text import PLACEHOLDER, iace_command, with_name
from state.action import Guard
from state.governor_inputs import NodeView
from state.journal.records import OUT, POLICY, NodeStatus
from state.machine.event import BEFORE_GOVERNING, EventKind
from state.nodes.isolation import Mode

# Explains why the controller takes no action at present, so that no answer announces one.
#
# Guards that forbid actions on a single node or KPI are not covered; they are in the refusals.


_OVERRULED = (EventKind.STORM_DETECTED, EventKind.SENSORS_DOUBTED)  # doubts that an operator may overrule
_BY_HAND = "To isolate it now: iace isolate NODE --reason TEXT"


@dataclass(frozen=True, slots=True)
class Idle:
    """Why the controller takes no action."""

    why: str  # in a sentence, without a full stop
    way_out: str = ""  # what an operator can do about a bad node meanwhile; "" for nothing


def idle(status: DaemonStatus, node: NodeId = PLACEHOLDER) -> Idle | None:  # noqa: PLR0911 - a list of cases
    """Why the controller isolates no server and changes no parameters; None if it acts. The way out is for `node`."""
    if status.held_by:
        return Idle("another controller governs")
    if status.record.dry_run:
        return Idle("this is a dry run", "To have IACE act, start it without --dry-run")
    if not status.can_isolate and status.record.system == "fleet":
        return Idle("no load balancer is configured", "To have IACE act, add your load balancer: iace init --help")
    if not status.can_isolate:
        return Idle("the governed system supports no isolations")
    if status.durable["safe_mode"] is not None:
        doubted = status.durable["safe_mode_cause"] in _OVERRULED
        return Idle(
            "it is in SAFE_MODE", _by_hand(status, node) if doubted else "The way out of SAFE_MODE: iace status"
        )
    if status.durable["pause"]:
        return Idle("an operator has paused IACE", "To end the pause: iace resume --reason TEXT")
    return Idle("it is still checking its measurements") if status.phase in BEFORE_GOVERNING else None


def _why_no_action(status: DaemonStatus, node: NodeId) -> Idle | None:  # noqa: PLR0911 - a list of cases
    """Why IACE leaves a node alone: too few servers, a pause, a deployment, an approval or the mode.

    None if it may act, or if a safety guard blocks it.
    """
    view, durable = status.view, status.durable
    if view is None or node not in view.topology.index:
        return None
    index = view.topology.index[node]
    service = view.topology.services[int(view.topology.service_of[index])]
    servers = int(np.count_nonzero(view.topology.service_of == view.topology.service_of[index]))
    record, name = durable["services"].get(service, {}), service or status.only_service
    has_backup = _has_backup(status, node)
    if status.record.system == "fleet" and status.policies.has_too_few(service, servers) and not has_backup:
        drain = f"To take it out of service now, {_manual_drain(status, node)}"
        return Idle(f"too few servers to know which one is bad ({servers})", drain)
    if node in durable["blocked"]:
        return None
    if record.get("pause"):
        return Idle("its service is paused", f"To end the pause: {iace_command('resume', name)}")
    is_out = durable["nodes"].get(node, {}).get("status") in OUT  # it readmits nodes in every mode
    deployment = None if is_out else record.get("deployment")
    if deployment and view.reading.up_s(index) < status.now_s - deployment["since_s"]:
        return Idle("a deployment has started it", f"If the deployment is over: {iace_command('deploy-ended', name)}")
    if node in durable["requests"]:
        return Idle("it waits for approval", f"To approve: {iace_command('approve', node)}")
    watched, mode = view.reading.watched_because(index), status.policies.of_size(service, servers).mode
    if has_backup and not is_out and status.policies.of_size(service, servers).backup_mode == Mode.OBSERVE:
        return Idle("isolation.backup_mode is observe", f"To let its backup take over, {_manual_drain(status, node)}")
    if is_out or (mode is Mode.ACT and not watched):
        return None
    exempt = with_name(". If it always behaves so: iace exempt NODE --for 30d", node) if watched else ""
    return Idle(watched or f"the mode of its service is {mode.value}", _by_hand(status, node) + exempt)


def _by_hand(status: DaemonStatus, node: NodeId) -> str:
    """How an operator takes a node out of service that IACE leaves in: through IACE, if that can drain it."""
    if status.view is not None and node in status.view.reading.signals.not_drainable:
        return f"If the others can do without it, {_manual_drain(status, node)}"
    return with_name(_BY_HAND, node)


def _has_backup(status: DaemonStatus, node: NodeId) -> bool:
    """Whether a node serves alone and has a backup, or was drained in favour of one."""
    is_replaced = bool(status.durable["nodes"].get(node, {}).get("to_backup"))
    return is_replaced or (status.view is not None and node in status.view.reading.signals.has_backup)


OUT_ELSEWHERE = "out, not by us"  # status of a node that others have isolated
REDUCED = "reduced"  # status of a node that keeps a share of its requests, by a lower weight
UNUSED = "not in use"  # status of a waiting backup, a free slot or a server disabled by configuration
_NO_RECORD = {"status": "healthy", "since_s": None, "until_s": None, "offences": 0, "flapping": False, "by": None}


def nodes(
    status: DaemonStatus, out_max: int | None = None, among: NDArray[np.bool_] | None = None
) -> list[dict[str, Any]]:
    """Each node, the worst first; with `out_max` only those that are out of service, at most so many.

    `among` restricts them to some nodes: bool[N].
    """
    view = status.view
    if view is None:
        return []
    order = np.argsort(-np.nan_to_num(view.reading.known_gravity(), nan=-1.0), kind="stable")
    if out_max is not None:
        records = status.durable["nodes"].items()
        recorded = {name for name, record in records if record["status"] in OUT and weight_share(record) is None}
        listed = np.fromiter((name in recorded for name in view.topology.nodes), np.bool_, len(order))
        order = order[(listed | ~view.active)[order]][:out_max]
    if among is not None:
        order = order[among[order]]
    gravities = view.reading.known_gravity()
    return [_node(status, view, index, float(gravities[index])) for index in order.tolist()]


def weight_share(record: Mapping[str, Any]) -> float | None:
    """The share of its usual requests that a node gets now; None unless IACE has lowered its weight."""
    return record.get("weight_share") if record.get("status") in OUT else None


def _node(status: DaemonStatus, view: NodeView, index: int, gravity: float) -> dict[str, Any]:
    """One node; `gravity` is NaN if it has no evidence."""
    name, reading, calendar = view.topology.nodes[index], view.reading, status.calendar
    record = status.durable["nodes"].get(name, _NO_RECORD)
    is_unseen, is_isolated, active = math.isnan(gravity), record["status"] == "isolated", bool(view.active[index])
    node_state, share = record["status"], weight_share(record)
    failed = failing_nodes(reading.signals).get(index)
    if share is not None:
        node_state = REDUCED
    elif node_state == "healthy" and is_unseen and not failed:
        node_state = NodeStatus.UNSEEN.value
    elif node_state == "healthy" and (gravity > status.policies.common.gravity_critical or failed):
        node_state = "suspect"
    exemption = status.durable["exemptions"].get(name)
    components = zip(reading.names, reading.components[index].tolist(), strict=True)
    reason = reading.reason(index)
    why = _why(status, view, index, gravity, reason)
    if failed and active and share is None and not gravity > status.policies.common.gravity_critical:
        why += f", but {percent(failed)} of its requests fail"
    if active and reading.gets_part(index) and share is None:
        why += ", with a part of its requests"
    if record["status"] in OUT and name in status.isolations and (active or share is None):
        reason = str(status.isolations[name]["reason"])
        why += f": {reason}"
    guard = status.isolations.get(name, {}).get("instead_of") if share is not None else None
    why += f"; not isolated, because {plain_reason(guard)}" if guard else ""
    return {
        "node": name,
        "service": status.service_of(name),
        "cluster": view.topology.clusters[view.topology.cluster_of[index]],
        "gravity": _number(gravity),
        "components": {REASONS.get(part, part): None if is_unseen else _number(value) for part, value in components},
        "signals": [_signal(figure) for figure in reading.figures(index)],
        "reason": reason,
        "unjudged": reading.unjudged(index),
        "trusted": bool(reading.trusted[index]),
        "active": active,
        "down": not active and view.is_admitted(name) is True and not (view.held is not None and view.held[index]),
        "status": node_state if active or node_state in OUT else OUT_ELSEWHERE,
        "weight_share": share,
        "limited_by": guard and plain_reason(guard),
        "since_s": record["since_s"],
        "since": None if record["since_s"] is None else calendar.iso(record["since_s"]),
        "until_s": record["until_s"] if is_isolated else None,
        "until": calendar.dated(record)["until"] if is_isolated else None,
        "offences": record["offences"],
        "flapping": record["flapping"],
        "by": record["by"],
        "exemption": exemption and calendar.dated(exemption),
        "balancer_note": note_fields(reading.balancer_note(index)),
        "disposable": name in reading.signals.disposable,
        "not_judged": note_fields(reading.not_judged(index)),
        "why": why,
    }


def note_fields(note: BalancerNote | None) -> dict[str, str] | None:
    """A note as JSON fields."""
    return None if note is None else {"text": note.text, "to_do": note.to_do}


def _signal(figure: NodeFigure) -> dict[str, Any]:
    shares = {name: _number(getattr(figure, name)) for name in ("own", "peers", "everyone", "without")}
    return {"signal": figure.signal, **shares, "text": figure.text, "effect": figure.effect}


def _why(  # noqa: PLR0911 - a list of cases
    status: DaemonStatus, view: NodeView, index: int, gravity: float, reason: str | None
) -> str:
    """Why a node has its status; `reason` is the sentence about its measurements, if it has one."""
    name, active = view.topology.nodes[index], bool(view.active[index])
    record = status.durable["nodes"].get(name, _NO_RECORD)
    if (share := weight_share(record)) is not None:
        node = {"weight_share": share, "balancer_note": note_fields(view.reading.balancer_note(index))}
        return reduced_node(node) if active else reason or "out of service"
    if record["status"] == "isolated" and record["by"] != POLICY:
        return f"isolated by {record['by']}"
    if record["status"] == "isolated":
        author = "IACE" if status.record.system == "fleet" else POLICY
        text = f"isolated by {author}" + (f", {record['offences']} times recently" if record["offences"] > 1 else "")
        # The time limit is renewed for as long as the node is bad.
        earliest_s = record["isolated_s"] + record["backoff_s"]
        at = f" from {status.calendar.text(earliest_s)} on" if earliest_s > status.now_s else ""
        end = f"is tried again with real requests{at}" if author == "IACE" else f"can return{at} once it is healthy"
        end = f"is deleted{at}" if name in view.reading.signals.disposable else end
        return text if record["flapping"] else f"{text}, {end}"
    limit, is_blocked = status.policies.common.gravity_critical, name in status.durable["blocked"]
    is_bad_again = reason is not None and gravity > limit
    if record["status"] == "isolating" or (record["status"] == "probation" and active and not is_bad_again):
        doing = "being isolated" if record["status"] == "isolating" else "readmitted, on probation"
        return f"{doing} since {status.calendar.text(record['since_s'])}{_early_end(status, name)}"
    if reason is not None:  # a fleet's node, without |g|
        if not active:
            return reason
        if math.isnan(gravity):
            return f"no data: {reason}"
        return f"{reason}; {_still_in(status, view, name)}" if gravity > limit or is_blocked else "like its peers"
    if not active:
        return "isolated in the cluster, not by IACE"
    if math.isnan(gravity):
        return "no evidence, or too little so far, to judge it"
    if not view.reading.trusted[index] or not math.isfinite(gravity):
        return "its evidence is not trusted and not used for decisions"
    if gravity > limit:
        return f"|g| {gravity:.2f} above {limit:g}: {_still_in(status, view, name)}"
    return f"|g| {gravity:.2f}" + (f"; {_still_in(status, view, name)}" if is_blocked else f" within {limit:g}")


def _still_in(status: DaemonStatus, view: NodeView, name: str) -> str:
    """Why a bad node is in service."""
    if obstacle := _obstacle(status, view, name):
        share = status.refused_share(name)
        would = "" if share is None else f". Otherwise it would lower its weight to {percent(share)}"
        return f"IACE leaves it in service: {obstacle}{would}{_early_end(status, name)}"
    outlook = "its isolation is pending" if name in status.durable["wells"] else "IACE isolates it if this lasts"
    return outlook + _early_end(status, name)


def _was_reduced(status: DaemonStatus, name: str) -> bool:
    """Whether a node is on probation after a lower weight."""
    record = status.durable["nodes"].get(name, {})
    return record.get("status") == NodeStatus.PROBATION and record.get("weight_share") is not None


def _early_end(status: DaemonStatus, name: str) -> str:
    """Why a node has got its weight back without a recovery, as a further clause; "" if it has not."""
    events = (item.event for _, item in reversed(status.changes)) if _was_reduced(status, name) else ()
    ends = (own.data for own in events if own.kind is EventKind.RESTORATION_INTENDED and own.data["node"] == name)
    latest = next(ends, {})
    state = "while still bad" if "still_bad" in latest else "early"
    return f"; it got its full weight back {state}: {latest['reason']}" if latest.get("outage") else ""


def _obstacle(status: DaemonStatus, view: NodeView, name: str) -> str:
    """What prevents the isolation of a node; "" if nothing does."""
    exemption, guard = status.durable["exemptions"].get(name), status.durable["blocked"].get(name)
    if idleness := idle(status):
        return idleness.why
    if exemption is not None and exemption["from_s"] <= status.now_s:
        automatic = f"{exemption['reason']}, so it is exempt until {status.calendar.text(exemption['until_s'])}"
        return automatic if exemption["owner"] == POLICY else "an operator has exempted it"
    if ineffective := _ineffective(status, name):
        return ineffective
    if guard:
        reasons = (why_refused(item.latest) for item in status.refused(subject=name) if item.latest.guard == guard)
        return next(reasons, plain_reason(guard))
    if idleness := _why_no_action(status, name):
        return idleness.why
    topology = view.topology
    is_group_bad = topology.clusters[topology.cluster_of[topology.index[name]]] in status.at_fault
    return "its group is bad as a whole" if is_group_bad else ""


def _ineffective(status: DaemonStatus, name: str) -> str:
    """Why isolating a node, or another one with the same problem, did not help; "" if that was never tried."""
    left_in = status.durable["left_in"]
    for node, item in left_in.items():
        if item.get("moved_from") and name in (node, item["moved_from"]):
            return errors_moved(item["moved_from"], node)
    return because(Guard.NO_HELP, left_in[name]["after"], left_in[name]["before"]) if name in left_in else ""


def bad_nodes(status: DaemonStatus) -> list[str]:
    """The nodes in service that are far worse than their peers and have their full weight, the worst first."""
    if status.view is None:
        return []
    gravities = np.nan_to_num(status.view.reading.known_gravity(), nan=-1.0)
    (bad,) = (status.view.active & (gravities > status.policies.common.gravity_critical)).nonzero()
    names = (status.view.topology.nodes[index] for index in bad[np.argsort(-gravities[bad], kind="stable")].tolist())
    return [name for name in names if weight_share(status.durable["nodes"].get(name, {})) is None]


def described(status: DaemonStatus, view: NodeView, index: int) -> dict[str, Any]:
    """One node with `does` and `to_do`."""
    node = _node(status, view, index, float(view.reading.known_gravity()[index]))
    return node | node_advice(status, node)


def explained(status: DaemonStatus, subject: str) -> dict[str, Any] | None:
    """Why a node or cluster is, or is not, isolated, and what to do; None for an unknown subject."""
    view, node = status.view, None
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
    events = [item for item in list(status.record.events) if subject in subjects(item.event)]
    if node is None and not refusals and not events and (view is None or subject not in view.topology.clusters):
        return None
    return {
        "subject": subject,
        "system": status.record.system,
        "node": node,
        "cluster": None,
        "well": subject in status.durable["wells"],
        "blocked_by": status.durable["blocked"].get(subject),
        "not_done": [_not_done(status, item) for item in refusals],
        "events": latest_events(status, events),
    }


def latest_events(status: DaemonStatus, events: Sequence[Recorded]) -> list[dict[str, Any]]:
    """The latest events as JSON values, with one renewal; after an hour of isolation the others would hide the rest."""
    renewals = [
        item.seq for item in events if item.event.kind in (EventKind.RENEWAL_INTENDED, EventKind.RENEWAL_VERIFIED)
    ]
    superseded = set(renewals[:-1])
    return dated_events([item for item in events if item.seq not in superseded][-EVENTS_LISTED:], status.calendar)


def _not_done(status: DaemonStatus, item: Refused) -> dict[str, Any]:
    """A refused action, with the guard's observed value and its limit."""
    refusal = item.latest
    observed, limit = compared(refusal.rule, refusal.guard, refusal.observed, refusal.limit, status.calendar.text)
    return status.calendar.dated(
        {
            "rule": refusal.rule,
            "guard": refusal.guard,
            "observed": _number(refusal.observed),
            "limit": _number(refusal.limit),
            "text": f"{observed}, limit {limit}",
            "because": why_refused(refusal),
            "first_s": item.first_s,
            "last_s": refusal.at_s,
            "count": item.count,
            "lasts": lasts(item, status.now_s, status.durable["wells"]),
        }
    )


def _number(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None


# Describes what IACE does about a server, and what an operator should do.


_ISOLATE, _RESTORE = "iace isolate NODE --reason TEXT", "iace restore NODE --reason TEXT"
_ALERTS: Mapping[str, str] = {  # status to the alert that has its advice
    "blocked": "IaceIsolationBlocked",
    NodeStatus.ISOLATED: "IaceNodeIsolated",
    REDUCED: "IaceTrafficReduced",
    NodeStatus.UNSEEN: "IaceEvidenceMissing",
}
_OTHERS: Mapping[str, tuple[str, str]] = {
    "flapping": ("keeps it isolated until an operator readmits it", f"Repair NODE, then: {_RESTORE}"),
    "disposable": (
        "lets another server replace it; it is deleted when its isolation ends",
        'Nothing, unless you need the logs of NODE: save them now. To keep bad pods: fleet.actuator.isolate = "label"',
    ),
    "exempt": ("leaves it alone, as it is exempt", "To let IACE act on it again: iace exempt NODE --end"),
    "no help": (
        "leaves it in service for now, because isolating it did not help",
        f"Look at what it shares with others, such as a database or a client. To isolate it anyway: {_ISOLATE}",
    ),
    "fails like its peers": (
        "leaves it in service, because it is not clearly worse than its peers",
        "Look for a cause that the servers share: iace status",
    ),
    NodeStatus.HEALTHY: ("watches it", "Nothing"),
    NodeStatus.SUSPECT: ("isolates it if it stays bad", f"Repair NODE. {_BY_HAND}"),
    NodeStatus.ISOLATING: ("waits until it is out of service", "Nothing yet"),
    NodeStatus.PROBATION: ("watches it, and isolates it again if it fails", "Repair NODE, unless that has been done"),
}
_TREATED = (NodeStatus.SUSPECT, NodeStatus.PROBATION, NodeStatus.ISOLATED)


def node_advice(status: DaemonStatus, node: Mapping[str, Any]) -> dict[str, str]:
    """`does` and `to_do` for a node from `nodes`."""
    name, node_state, author = str(node["node"]), node["status"], node["by"]
    if node_state == OUT_ELSEWHERE:
        usual = f"Nothing, if {name} is under maintenance. Otherwise readmit it at the load balancer"
        to_do = start_advice([name]) if fails_check(node) else (node["balancer_note"] or {}).get("to_do", usual)
        return {"does": "waits until it is back in service", "to_do": to_do}
    blocked_by = status.durable["blocked"].get(name)
    peers = status.peers(name) if blocked_by else {}
    out = [peer for peer, is_in_service in peers.items() if not is_in_service]
    idleness = idle(status, name) or _why_no_action(status, name)
    is_worse = (node["gravity"] or 0.0) > status.policies.common.gravity_critical
    if node_state == NodeStatus.PROBATION and is_worse:
        node, node_state = {**node, "status": NodeStatus.SUSPECT}, NodeStatus.SUSPECT
    case = _case(node, blocked_by)
    case = "fails like its peers" if case == NodeStatus.SUSPECT and not is_worse else case
    alert = by_name().get(_ALERTS.get(case, ""))
    does, to_do = (alert.does, alert.to_do) if alert else _OTHERS.get(case, _OTHERS[NodeStatus.HEALTHY])
    to_do = with_name(to_do, name)
    if case == "by an operator":
        does = f"keeps it isolated until the time limit that {author} has set"
        to_do = with_name(f"To readmit it now: {_RESTORE}", name)
    elif idleness is not None and node_state in _TREATED and case not in ("flapping", "exempt"):
        does = f"only observes it: {idleness.why}"
        to_do = f"Repair {name}. {idleness.way_out}".strip() if node_state == NodeStatus.SUSPECT else to_do
    elif case == REDUCED and node["balancer_note"]:
        to_do = f"Repair {name}. {node['balancer_note']['to_do']}"
    elif case == NodeStatus.PROBATION and _was_reduced(status, name):
        does = "watches it, and lowers its weight again if it fails"
    elif case == "blocked" and len(peers) == PAIR and not out:
        service = toml_key(status.service_of(name))
        to_do = f"Repair {name}, or {_manual_drain(status, name)}. If the other server can take all requests, "
        to_do += f"let IACE isolate this one: quorum = 1 in [services.{service}.isolation]"
    elif case == "blocked" and out:
        to_do = f"Repair {named([name, *out])}. IACE isolates {name} once enough others are in service. "
        to_do += f"If they can do without it now, {_manual_drain(status, name)}"
    elif node_state == NodeStatus.UNSEEN and status.view and (lacks := status.view.reading.missing_data_of(name)):
        to_do = lacks.to_do
    has_backup, is_group_bad = _has_backup(status, name), node["cluster"] in status.at_fault
    if node["cluster"] in status.durable.get("zones", {}):
        does = "moves requests away from its zone, and restores its weight once the zone is healthy"
        to_do = f"Repair the zone: {iace_command('explain', node['cluster'])}"
    elif has_backup and name in status.durable["requests"]:
        does, to_do = "waits for your decision", f"To let its backup take over: {iace_command('approve', name)}"
    elif is_group_bad and not has_backup and node_state in (NodeStatus.HEALTHY, NodeStatus.SUSPECT):
        does = "isolates no single server if a whole group is bad"
        to_do = f"Look at {node['cluster']}, which is bad as a whole: {iace_command('explain', node['cluster'])}"
    return {"does": does, "to_do": to_do}


def fails_check(node: Mapping[str, Any]) -> bool:
    """Whether a node is out of service because of its health check, and the balancer knows no particular remedy."""
    to_do = str((node["balancer_note"] or {}).get("to_do")) if node["status"] == OUT_ELSEWHERE else ""
    return to_do.startswith("Repair it;")


def start_advice(names: Sequence[str]) -> str:
    """What to do about servers that fail their health checks."""
    returns = "it when its check passes" if len(names) == 1 else "them when their checks pass"
    return f"Start or repair {named(names)}; the load balancer readmits {returns}"


def _manual_drain(status: DaemonStatus, name: str) -> str:
    """How an operator takes a server out of service."""
    is_pod = status.view is not None and Attribute.NODE in status.view.reading.signals.attributes.get(name, {})
    return "delete the pod, so that a new one replaces it" if is_pod else "drain it at the load balancer"


def _case(node: Mapping[str, Any], blocked_by: str | None) -> str:
    """The special case of a node, or else its status."""
    status = str(node["status"])
    if status == NodeStatus.ISOLATED:
        by_iace = "disposable" if node.get("disposable") else status
        return "flapping" if node["flapping"] else by_iace if node["by"] == POLICY else "by an operator"
    if status == REDUCED:
        return status
    if node["exemption"] is not None:  # it has priority over all guards
        return "exempt"
    return status if blocked_by is None else "no help" if blocked_by == Guard.NO_HELP else "blocked"
