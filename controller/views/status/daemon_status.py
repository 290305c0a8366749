"""Defines `DaemonStatus`, the daemon after its last turn, and describes the controller itself as JSON.

A `DaemonStatus` is never changed once it is made, so any thread can read it while the next turn runs. What it says
about servers and services is the governor's `Status`, which the other modules of this package translate.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cache, cached_property
from importlib.metadata import version
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.views.alerting.alerts import safe_mode_exit
from controller.views.answers.events import ChangeFields, EntryFields
from controller.views.answers.status import ControllerFields, SafeModeFields, SearchFields, TunableFields, WaitingFields
from controller.views.api.port import AmbiguousNameError
from controller.views.report.event_text import Vocabulary, receipt_text, vocabulary, why_refused
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_record import Recorded, Refused, RunRecord
from controller.views.status.event_index import EventIndex
from controller.views.status.records import (
    exemption_fields,
    intent_fields,
    pause_fields,
    time_of_day,
    trial_fields,
    zone_fields,
)
from controller.views.telemetry.server_states import unseen_nodes
from metrics.assessment import Assessment
from metrics.findings import Verdict
from metrics.kpi import Kpi
from metrics.observation import BalancerNote, Floats, NodeId, ServiceId
from metrics.parameters import Parameters
from state.action import Approve, Command
from state.governor_inputs import NodeView, view_nodes
from state.healing import Activity, HealingPolicy
from state.journal.journal import Entry
from state.journal.records import DurableState, ProposalRecord, ProposalStatus
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, Event, EventKind as E, Phase
from state.machine.event_fields import is_a
from state.nodes.guards.guards import WATCHING_GUARDS, Guard
from state.nodes.isolation import IsolationPolicy, ServicePolicies
from state.problems.service_conditions import ServiceConditions
from state.problems.shared_causes import SharedCause, shared_causes
from state.status import SafeMode, ServerState, ServerStatus, Status

SEPARATOR = "/"
EVENTS_LISTED = 20
UNSEEN_LISTED = 100  # names; GET /api/nodes?status=unseen has them all
_version = cache(version)  # each call would search and parse the package's metadata
_OVERRULED = (E.STORM_DETECTED, E.SENSORS_DOUBTED)  # causes of SAFE_MODE that an operator may overrule
_ABOUT = ("node", "subject", "cluster", "zone", "id", "proposal")  # fields of an event that name its subject


class Idleness(StrEnum):
    """Why IACE as a whole takes no action; each has a row under `[status.bad]` in `texts.toml`."""

    OTHER_CONTROLLER = "other_controller"
    DRY_RUN = "dry_run"
    NO_BALANCER = "no_balancer"
    CAPABILITY = "capability"
    SAFE_MODE = "safe_mode"
    DOUBTED_EVIDENCE = "doubted_evidence"  # a SAFE_MODE in which operators may act
    ALL_PAUSED = "all_paused"
    STARTING = "starting"


@dataclass(frozen=True, eq=False, kw_only=True)
class DaemonStatus:
    """The daemon's status after a tick or command, for queries.

    With several services, a server is called "service/server", or "server" if that is unique. A single service has
    its name at the balancer: with `backend = "shop"` its servers are "web-1" or "shop/web-1", and the service is
    "shop". Events and commands have its short name, see `Status.naming`.

    Attributes:
        record: the names of the plant, and the events and refusals so far, which continue after this status.
        decided: what the governor has decided about the servers and services of `assessment`.
        durable: a snapshot of the durable state, for the phase, pauses, trials and proposals of the controller itself.
        tip: sequence and hash of the journal's last event.
        now_s: the governor's time.
        updated_s: monotonic time at which this was made.
        connected: whether a plant is being governed.
        unreachable: why the latest attempt to connect has failed; "" if none has.
        assessment, parameters: of the latest tick.
        policies: the isolation policy of each service.
        held_by: the other controller that acts at the plant, so that this one does not; "" for none.
        undecided: why no decision is possible at the moment; "" if decisions are possible.
        no_healing: why the parameters of a cluster cannot be used; "" if nothing has failed.
        healing: has the declared parameters.
        activities: what the search of each group of parameters is doing.
        only_service: the balancer's single service, which users may put before the names of its servers.
        annotations: the settings of services that are stored at the balancer, as texts.
        onsets_s: the plant time at which the problem of each service has set in; none for one that begins just now.
        paged: the services with an open page.
        earlier_index: the `index` of an earlier status with the same record, so that only later events are read.
    """

    record: RunRecord
    decided: Status
    durable: DurableState
    assessment: Assessment | None
    tip: tuple[int, str] = (0, "")
    now_s: float = 0.0
    updated_s: float = 0.0
    connected: bool = True
    unreachable: str = ""
    parameters: Parameters | None = None
    policies: ServicePolicies = field(default_factory=lambda: ServicePolicies(IsolationPolicy()))
    held_by: str = ""
    undecided: str = ""
    no_healing: str = ""
    healing: HealingPolicy = field(default_factory=HealingPolicy)
    activities: Mapping[str, Activity] = field(default_factory=dict)
    only_service: str = ""
    annotations: Mapping[ServiceId, Mapping[str, str]] = field(default_factory=dict)
    onsets_s: Mapping[ServiceId, float] = field(default_factory=dict)
    paged: frozenset[ServiceId] = frozenset()
    earlier_index: EventIndex = field(default_factory=EventIndex)

    @cached_property
    def view(self) -> NodeView | None:
        """The nodes of the latest tick; None while none are known."""
        return None if self.assessment is None else view_nodes(self.assessment)

    @cached_property
    def service_conditions(self) -> ServiceConditions | None:
        """What is wrong with whole services at the latest tick; None while no nodes are known."""
        if self.view is None:
            return None
        return ServiceConditions(self.decided, self.view, self.durable, self.record.catalogue, self.confirmations)

    @cached_property
    def shared_causes(self) -> Sequence[SharedCause]:
        """What bad servers share at the latest tick."""
        return () if self.view is None else shared_causes(self.decided, self.view)

    @property
    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs with their present limits."""
        return self.record.catalogue

    @property
    def clears_storms(self) -> bool:
        """Whether the SAFE_MODE of a storm ends by itself."""
        return self.policies.common.safe_mode_auto_clear

    def unix_s(self, plant_s: float) -> float | None:
        """Return the Unix time of a plant time."""
        return self.calendar.unix_s(plant_s)

    @property
    def calendar(self) -> PlantCalendar:
        """Converts plant time to wall-clock time."""
        return self.record.calendar

    @property
    def terms(self) -> Vocabulary:
        """The words for the governed system."""
        return vocabulary(self.record.system)

    @property
    def phase(self) -> Phase:
        """The controller's state."""
        return self.durable.phase

    @cached_property
    def idleness(self) -> Idleness | None:
        """Why IACE isolates no server and changes no parameters; None if it acts."""
        stopped_by = self.decided.stopped_by
        # A plant says what it supports. A program has nothing to isolate, and is healed nevertheless.
        cannot_isolate = self.connected and Guard.CAPABILITY in stopped_by and not self.record.is_of_program
        cases = {
            Idleness.OTHER_CONTROLLER: bool(self.held_by),
            Idleness.DRY_RUN: Guard.DRY_RUN in stopped_by,
            Idleness.NO_BALANCER: cannot_isolate and self.terms.is_fleet,
            Idleness.CAPABILITY: cannot_isolate,
            Idleness.DOUBTED_EVIDENCE: self.safe_mode is not None and self.safe_mode.cause in _OVERRULED,
            Idleness.SAFE_MODE: self.safe_mode is not None,
            Idleness.ALL_PAUSED: Guard.PAUSED in stopped_by,
            Idleness.STARTING: self.phase in BEFORE_GOVERNING,
        }
        return next((case for case, applies in cases.items() if applies), None)

    @cached_property
    def safe_mode(self) -> SafeMode | None:
        """Why and since when it is in SAFE_MODE; None if it is not."""
        durable = self.durable
        if durable.safe_mode is None:
            return None
        return SafeMode(durable.safe_mode, durable.safe_mode_cause, durable.safe_mode_since_s)

    @cached_property
    def scores(self) -> Floats:
        """float64[N], the score of each node as users see it; NaN without evidence."""
        return np.zeros(0) if self.view is None else self.view.findings.shown_scores()

    def has_same_services(self, other: DaemonStatus) -> bool:
        """Whether servers and services are as in another status, with no measurement, event or command in between."""
        return self.decided is other.decided and (self.held_by, self.undecided) == (other.held_by, other.undecided)

    def server(self, view: NodeView, index: int) -> ServerStatus:
        """The status of the server at an index of the latest tick, also if it is simply healthy or without data."""
        topology = view.topology
        if (server := self.decided.servers.get(topology.nodes[index])) is not None:
            return server
        finding = view.findings.finding(index, self.policies.common.gravity_critical)
        return ServerStatus(
            server=topology.nodes[index],
            service=topology.services[topology.service_of[index]],
            state=ServerState.NO_DATA if finding.verdict is Verdict.NO_DATA else ServerState.HEALTHY,
            finding=finding,
            has_backup=topology.nodes[index] in view.servers.has_backup,
        )

    def is_unverified(self, node: NodeId) -> bool:
        """Whether the isolation of a node has begun, and no tick has shown its effect yet."""
        server = self.decided.servers.get(node)
        return server is not None and server.isolated_s is not None and server.until_s is None

    @property
    def unused(self) -> Mapping[NodeId, BalancerNote]:
        """Servers that the balancers know but do not use at present, each with the reason."""
        return {} if self.view is None else self.view.servers.unused

    @cached_property
    def index(self) -> EventIndex:
        """The latest events of the kinds that most queries need."""
        return self.earlier_index.extended(self.record.events)

    @property
    def isolations(self) -> Mapping[NodeId, ev.IsolationIntended]:
        """The data of each node's latest isolation, with its reason, since isolated nodes have no evidence any more."""
        return self.index.isolations

    @property
    def confirmations(self) -> Mapping[str, ev.GravityWellConfirmed]:
        """The data of the event that has last confirmed each server or group to be bad."""
        return self.index.confirmations

    @cached_property
    def at_fault(self) -> frozenset[str]:
        """The nodes and groups that are confirmed to be bad, and still in service."""
        return self.decided.confirmed.union(self.decided.blocked)

    @cached_property
    def changes(self) -> Sequence[tuple[float, Recorded]]:
        """The latest events that may have caused a problem, oldest first, each with its Unix time."""
        latest = self.index.changes
        times_s = [self.calendar.written_s(change.event, change.wall_time) for change in latest]
        return [(-math.inf if at_s is None else at_s, change) for at_s, change in zip(times_s, latest, strict=True)]

    def refused(self, since_s: float = -math.inf, subject: str | None = None) -> list[Refused]:
        """The refused actions since a plant time, or about a subject, the latest first."""
        refused = self._refused if subject is None else self._refused_by_subject.get(subject, ())
        return [action for action in refused if lasts(action, since_s, self.decided.confirmed)]

    @cached_property
    def _refused(self) -> Sequence[Refused]:
        return sorted(self.record.under_present_limits(), key=lambda action: -action.latest.at_s)

    @cached_property
    def _refused_by_subject(self) -> Mapping[str, Sequence[Refused]]:
        by_subject = dict[str, list[Refused]]()
        for action in self._refused:
            by_subject.setdefault(action.latest.subject, []).append(action)
        return by_subject

    def refused_share(self, node: NodeId) -> float | None:
        """The share of its requests that a server would keep if IACE were allowed to lower its weight.

        This is `observed` of its latest "reduce" refusal, which must therefore be a share for every guard.
        """
        return next(
            (action.latest.observed for action in self.refused(subject=node) if action.latest.rule == "reduce"), None
        )

    def members(self, service: ServiceId) -> NDArray[np.bool_] | None:
        """bool[N], the servers of a service; None if no server is known."""
        if self.view is None:
            return None
        members: NDArray[np.bool_] = self.view.topology.service_of == self.view.topology.services.index(service)
        return members

    def peers(self, node: NodeId) -> dict[NodeId, bool]:
        """All servers of a server's service, including itself, each with whether it is in service."""
        if self.view is None or node not in self.view.topology.index:
            return {}
        topology = self.view.topology
        indices = np.flatnonzero(topology.service_of == topology.service_of[topology.index[node]]).tolist()
        return {topology.nodes[index]: bool(self.view.active[index]) for index in indices}

    def service_of(self, node: NodeId) -> str:
        """The service of a server. For one that has left, the latest events or else its name say that."""
        if self.view is None:
            return self.decided.naming.only
        topology = self.view.topology
        if (index := topology.index.get(node)) is not None:
            return topology.services[int(topology.service_of[index])]
        if not topology.short_name(0):
            return self.decided.naming.only
        only_service = topology.services[0] if len(topology.services) == 1 else ""
        return self.index.service_of(node) or node.rpartition(SEPARATOR)[0] or only_service

    def node(self, name: str) -> NodeId:
        """The server with this name; `name` itself if there is none.

        Raises:
            AmbiguousNameError: several services have a server of that name.
        """
        if self.view is None or name in self.view.topology.index:
            return name
        nodes = {**self.view.topology.index, **self.unused}
        short = name.removeprefix(f"{self.only_service}{SEPARATOR}") if self.only_service else name
        if name in nodes or short in nodes:
            return name if name in nodes else short
        matches = [node for node in nodes if node.endswith(f"{SEPARATOR}{name}")]
        matches = matches or [node for node in self.isolations if node.endswith(f"{SEPARATOR}{name}")]  # if gone
        if len(matches) > 1:
            raise AmbiguousNameError(name, matches)
        return matches[0] if matches else name

    def named(self, command: Command) -> Command:
        """The same command with the names that the journal has; errors as for `node`."""
        names: dict[str, Any] = {}
        if isinstance(node := getattr(command, "node", None), str):
            waiting = [name for name in self.decided.requests if name.endswith(f"{SEPARATOR}{node}")]
            names["node"] = waiting[0] if isinstance(command, Approve) and len(waiting) == 1 else self.node(node)
        if isinstance(service := getattr(command, "service", None), str):
            names["service"] = self.decided.naming.short(service)
        return replace(command, **names)


def lasts(refused: Refused, at_s: float, bad: Collection[str]) -> bool:
    """Whether a refusal still applies at plant time `at_s`.

    Refusals are repeated at every tick, except if IACE only observes: then a node counts as isolated after the first.
    """
    refusal = refused.latest
    return refusal.at_s >= at_s or (
        refusal.rule in ("isolate", "reduce") and refusal.guard in WATCHING_GUARDS and refusal.subject in bad
    )


def state(status: DaemonStatus) -> ControllerFields:
    """The part of the status that describes the controller."""
    durable = status.durable
    decided = status.decided
    phase = status.phase
    calendar = status.calendar
    view = status.view
    record = status.record
    policy = status.policies.common
    unseen = unseen_nodes(status.assessment)
    has_evidence = None if view is None else view.assessed() | view.findings.passed_over()
    blind = has_evidence is not None and np.count_nonzero(has_evidence) < policy.evidence_nodes_min
    total = 0 if view is None else len(view.topology.nodes)
    refusals = Counter[tuple[str, str]]()
    for refused in status.refused():
        refusals[refused.latest.rule, refused.latest.guard] += refused.count
    return {
        "version": _version("iace"),
        "phase": phase.value,
        "phase_number": phase.number,
        "meaning": status.terms.meaning(phase),
        "came_from": durable.machine.came_from,
        "held_by": status.held_by or None,
        "undecided": status.undecided or None,
        "connected": status.connected,
        "unreachable": status.unreachable or None,
        "plant": record.plant,
        "system": record.system,
        "dry_run": record.dry_run,
        "epoch": durable.epoch,
        "tick": None if status.assessment is None else status.assessment.tick,
        "plant_time_s": status.now_s,
        "time": calendar.unix_s(status.now_s),
        "safe_mode": None if status.safe_mode is None else _safe_mode(status, status.safe_mode),
        "pause": None if durable.pause is None else pause_fields(durable.pause, calendar),
        "trial": next((trial_fields(trial, calendar) for trial in durable.open_trials), None),
        "in_flight": [intent_fields(intent, calendar) for intent in durable.intents.values()],
        "wells": sorted(decided.confirmed),
        "blocked": [
            {"subject": subject, "guard": guard, "harms_users": decided.harms_users(subject)}
            for subject, guard in sorted(decided.blocked.items())
        ],
        "reduced": [
            {"node": name, "service": status.service_of(name), "weight_share": server.weight_share, "zone": server.zone}
            for name, server in sorted(decided.in_state(ServerState.REDUCED).items())
        ],
        "zones": [zone_fields(zone, shift, calendar) for zone, shift in sorted(decided.zones.items())],
        "idle_services": [name for name, service in decided.services.items() if service.is_idle],
        "exemptions": [
            {"node": node, **exemption_fields(exemption, calendar)}
            for node, exemption in sorted(decided.exemptions.items())
        ],
        "isolation_tokens": policy.tokens(durable.tokens, status.now_s - durable.tokens_at_s, total),
        "nodes": total,
        "out": 0 if view is None else int(np.count_nonzero(~view.active & ~view.among(status.durable.retired))),
        "unseen": {
            "count": len(unseen),
            "nodes": list(unseen[:UNSEEN_LISTED]),
            "forbids": Guard.EVIDENCE_NODES.value if unseen and blind else None,
        },
        "unhealthy": [] if status.assessment is None else list(status.assessment.unhealthy()),
        "parameters": None if status.parameters is None else status.parameters.as_dict(),
        "tunables": tunables(status),
        "searches": searches(status),
        "waiting": [
            _waiting(status, proposal)
            for proposal in durable.proposals.values()
            if proposal.status == ProposalStatus.APPROVED and (proposal.parameters or proposal.settings)
        ],
        "trials": {
            "started": durable.trials,
            "failed_in_a_row": max(group.failed_trials for group in durable.all_groups),
        },
        "refusals": [
            {"rule": rule, "guard": guard, "count": refusals[rule, guard]} for rule, guard in sorted(refusals)
        ],
        "journal": {"seq": status.tip[0], "hash": status.tip[1]},
    }


def tunables(status: DaemonStatus) -> list[TunableFields]:
    """The declared parameters of a system that shows any."""
    return [] if status.parameters is None else declared_parameters(status)


def searches(status: DaemonStatus) -> list[SearchFields]:
    """The search of each group of parameters; none for a QECS cluster that has never needed one."""
    fields: list[SearchFields] = []
    for name, activity in status.activities.items():
        policy, record = status.healing.of_group(name), status.durable.record_of(name)
        receipt = record and record.receipt
        if policy.parameters and policy.enabled and (receipt or policy.limits.own):
            fields.append(
                {
                    "parameters": [parameter.name for parameter in policy.parameters],
                    "kpis": list(policy.limits.targets),
                    "activity": activity.value,
                    "receipt": receipt_text(receipt) if receipt else None,
                }
            )
    return fields


def declared_parameters(status: DaemonStatus) -> list[TunableFields]:
    """The declared parameters, with their values if the system shows them."""
    present: Mapping[str, float] = status.parameters or {}
    tuned = status.durable.tuned
    usual = {name: values.usual for name, values in tuned.items() if present.get(name) == values.healed}
    return [
        {
            "name": parameter.name,
            "value": present.get(parameter.name),
            "usual": usual.get(parameter.name),
            "min": parameter.low,
            "max": parameter.high,
            "whole": parameter.is_whole,
            "mode": parameter.mode.value,
            "notation": {
                "unit": parameter.notation.unit,
                "is_time": parameter.notation.is_time,
                "words": list(parameter.notation.words),
            },
        }
        for parameter in status.healing.parameters
    ]


def safe_mode_text(status: DaemonStatus, safe_mode: SafeMode) -> str:
    """Return the reason for SAFE_MODE in the terms of the governed system."""
    if status.terms.is_fleet and safe_mode.cause == E.STORM_DETECTED:  # in Kubernetes, a node is a machine
        storms = (change.event.data for _, change in reversed(status.changes) if is_a(change.event, ev.StormDetected))
        if storm := next(storms, None):
            return f"{storm['bad']:.0f} of {storm['assessed']:.0f} servers look bad at once"
    return safe_mode.reason


def _safe_mode(status: DaemonStatus, safe_mode: SafeMode) -> SafeModeFields:
    """SAFE_MODE as JSON values."""
    return {
        "reason": safe_mode.reason,
        "cause": safe_mode.cause,
        "since_s": safe_mode.since_s,
        "text": safe_mode_text(status, safe_mode),
        "way_out": safe_mode_exit(safe_mode.cause),
        "since": time_of_day(status.calendar, safe_mode.since_s),
    }


def dated_events(events: Iterable[Recorded | Entry], calendar: PlantCalendar) -> list[ChangeFields]:
    """Events as JSON values, each with its time of day and its sentence."""
    return [
        {
            "seq": recorded.seq,
            "at_s": recorded.event.at_s,
            "at": calendar.event_iso(recorded.event, recorded.wall_time),
            "kind": recorded.event.kind.value,
            "text": calendar.sentence(recorded.event),
        }
        for recorded in events
    ]


def entry(journal_entry: Entry, calendar: PlantCalendar) -> EntryFields:
    """A journal entry as JSON values, with its time of day and its sentence."""
    (fields,) = dated_events([journal_entry], calendar)
    return {**fields, "epoch": journal_entry.epoch, "hash": journal_entry.hash, "data": dict(journal_entry.event.data)}


def subjects(event: Event) -> set[str]:
    """The nodes, clusters and proposals that an event is about."""
    return {str(event.stored[name]) for name in _ABOUT if name in event.stored}


def _waiting(status: DaemonStatus, proposal: ProposalRecord) -> WaitingFields:
    """What an approved proposal waits for: a reload, or the guard that refused its trial at the latest tick."""
    phase = status.phase
    guard = None
    text = "the trials before it"
    if proposal.parameters is None:
        text = "a reload with its settings"
    elif refused := status.refused(status.now_s, proposal.id):
        refusal = refused[0].latest
        guard = str(refusal.guard)
        text = f"its trial: {why_refused(refusal)}"
    elif phase is not Phase.GOVERNING:
        guard = Guard.PAUSED if phase is Phase.PAUSED else Guard.STATE
        guard = (Guard.TRIAL_OPEN if phase is Phase.HEALING and status.durable.open_trials else guard).value
        text = f"its trial, which cannot begin in {phase}"
    return {"proposal": proposal.id, "waits_for": text, "guard": guard}


def not_ready(status: DaemonStatus) -> list[str]:
    """What prevents it from governing; empty when ready. Anybody may ask, so it names no address or path."""
    if status.held_by:
        return ["another controller governs the same system"]
    missing = ["nothing can be decided, because the journal does not answer"] if status.undecided else []
    missing += [] if status.connected else ["there is no connection to the governed system"]
    if status.phase in BEFORE_GOVERNING:
        missing.append("the checks at the start are not finished")
    if status.safe_mode is not None:
        missing.append("it is in SAFE_MODE")
    return missing
