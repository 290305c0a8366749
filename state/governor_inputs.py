"""Defines what the governor gets, the stimuli and the nodes of a tick, and what it returns, a decision.

Stimuli are not stored; only the events that follow from them are journaled.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.assessment import Assessment
from metrics.cluster_work import ClusterWork
from metrics.errors import BadDataError, InvariantBreachError
from metrics.findings import Findings
from metrics.observation import NO_SERVERS, BalancerNote, Capability, NodeId, Servers, ServiceId, Topology
from metrics.parameters import Parameters
from state.action import RESTART, Action, Command, Readiness, Refusal, Reply, RunProgram
from state.exit_codes import Outcome, PhaseResult
from state.journal.records import (
    Actor,
    DurableState,
    IneffectiveIsolation,
    Intent,
    NodeRecord,
    ServiceRecord,
    operator,
)
from state.journal.replay import apply, in_healing_group
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Fields
from state.machine.event_fields import new_event

EVIDENCE_MAX_S = 10.0  # plant time by which evidence may lag behind the newest received


class WritesInDoubt(NamedTuple):
    """The parameters that a command may still change, whatever their values show.

    Attributes:
        running: their command has not ended, or they have not been read since.
        failed: the command of a step has failed or lost its controller. Its value has not shown, and still may.
    """

    running: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()

    def concern(self, names: Iterable[str]) -> bool:
        """Whether one of these parameters is in doubt."""
        return not (self.running | self.failed).isdisjoint(names)


NO_DOUBT = WritesInDoubt()


@dataclass(frozen=True, slots=True)
class Stimulus:
    """What the governor reacts to."""


@dataclass(frozen=True, slots=True)
class Started(Stimulus):
    """A run begins on a plant with these capabilities; `facts` is journaled."""

    epoch: int
    capabilities: frozenset[Capability]
    facts: ev.Start


@dataclass(frozen=True, slots=True)
class Restarted(Stimulus):
    """A daemon resumes after a restart, or after the plant was lost. `facts` is journaled.

    Actions in flight are read back; observations from before `received_s` (controller's monotonic time) do not count.
    `cause` is the reason journaled for actions and trials that this interrupts.
    """

    epoch: int
    capabilities: frozenset[Capability]
    received_s: float
    facts: ev.Start
    cause: str = RESTART


@dataclass(frozen=True, slots=True)
class PlantLost(Stimulus):
    """The plant has not answered for too long."""

    reason: str


@dataclass(frozen=True, slots=True)
class Unmeasured(Stimulus):
    """No tick comes while values of a trial apply. `parameters` were read at `received_s`; None if that has failed."""

    parameters: Parameters | None
    received_s: float
    is_connected: bool = True
    in_doubt: WritesInDoubt = NO_DOUBT


@dataclass(frozen=True, slots=True)
class LedgerReplaced(Stimulus):
    """A ledger lacks blocks which were audited.

    Attributes:
        audited_height: the latest block that was audited, and is gone.
        height, nodes: the latest block of the new ledger, and the number of its nodes.
        nodes_before: the earlier number of nodes, if it is known to differ.
    """

    audited_height: int
    height: int
    nodes: int
    nodes_before: int | None = None


@dataclass(frozen=True, slots=True)
class Commanded(Stimulus):
    """An operator's command, with its author, its reason and its idempotency key, if any.

    `objection` is a reason against it that the caller has found in files. `failed` is why an accepted command could not
    be carried out; the command is then submitted again to correct its first answer. `findings` are those of the
    ledger's audit, for a command that accepts them.
    """

    command: Command
    by: str
    reason: str
    key: str | None = None
    objection: str | None = None
    failed: str | None = None
    findings: str = ""

    @property
    def actor(self) -> Actor:
        """The author, as the journal names operators."""
        return operator(self.by)


class ProblemEvent(NamedTuple):
    """A change of a problem, with its words."""

    kind: EventKind
    data: ev.OfProblem


@dataclass(frozen=True, slots=True)
class ProblemsChanged(Stimulus):
    """Problems have opened, changed or ended; see `state/problems/`."""

    events: tuple[ProblemEvent, ...]


@dataclass(frozen=True, slots=True)
class RequestsRefused(Stimulus):
    """Refused calls to the API, counted by reason."""

    counts: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class ConfigReloaded(Stimulus):
    """A new configuration was loaded; `changed` names the changed settings, `sha256` is its fingerprint.

    Counters are reset; actions in flight are read back from observations received after `received_s`.
    """

    sha256: str
    changed: tuple[str, ...]
    by: str
    received_s: float


@dataclass(frozen=True, slots=True)
class Stopped(Stimulus):
    """The daemon shuts down; isolated nodes stay isolated."""

    exit_code: int
    reason: str


@dataclass(frozen=True, slots=True)
class SnapshotDue(Stimulus):
    """A snapshot of the whole state is due; a replay can begin from it."""


@dataclass(frozen=True, slots=True)
class NodesAssessed(Stimulus):
    """The nodes of one tick, from `Assessor.assess_nodes`; `Assessed` follows with the KPIs.

    `lag_s` is the plant time by which it is older than the newest tick received: a backlog is processed tick by tick,
    and no action starts before its end.
    """

    assessment: Assessment
    lag_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Assessed(Stimulus):
    """One assessed tick of the plant; `parameters` are the plant's current ones.

    `lag_s` is as in `NodesAssessed`. `nodes_governed` is True if `NodesAssessed` was sent for the same tick; otherwise
    the nodes are governed now. `published` has the plant's figures as it has sent them, also those without a limit.
    """

    assessment: Assessment
    parameters: Parameters | None
    lag_s: float = 0.0
    nodes_governed: bool = False
    published: Mapping[str, float] = field(default_factory=dict)
    in_doubt: WritesInDoubt = NO_DOUBT
    blind: frozenset[str] = frozenset()  # the KPIs that are missing for a cause in the monitoring


@dataclass(frozen=True, slots=True)
class Replied(Stimulus):
    """The plant's reply to an action, received at the controller's monotonic time `received_s`.

    `around_step` has the plant's parameters just before and just after a step of a trial, if both could be read.
    """

    key: str
    reply: Reply
    reason: str
    received_s: float
    around_step: tuple[Parameters, Parameters] | None = None


@dataclass(frozen=True, slots=True)
class ProgramEnded(Stimulus):
    """A program of a repair has ended.

    Attributes:
        key: that of its `RunProgram`.
        exit_code, took_s: None if they are unknown.
        problem: how it has failed; "" if it has not.
        output, output_file: the end of its output, and the file with all of it.
        has_run: False if it could not be started.
        is_withheld: True if it was not started because another controller may be acting.
    """

    key: str
    exit_code: int | None = None
    took_s: float | None = None
    problem: str = ""
    output: str = ""
    output_file: str = ""
    has_run: bool = True
    is_withheld: bool = False


@dataclass(frozen=True, slots=True)
class ServerProbed(Stimulus):
    """The probes of a server have a new result."""

    node: NodeId
    readiness: Readiness


@dataclass(frozen=True, slots=True)
class PhaseEnded(Stimulus):
    """All checks of a phase are done. With `goes_on_unchecked`, the next phase begins although it is undecided."""

    result: PhaseResult
    goes_on_unchecked: bool = False


@dataclass(frozen=True, slots=True)
class ProbeIntended(Stimulus):
    """A probe is about to change the plant; `undo` says how to revert that if the controller crashes meanwhile.

    `node` is the node that it disturbs, if any; the isolation policy then applies already before GOVERNING.
    """

    probe: str
    undo: Mapping[str, object]
    node: str | None = None


@dataclass(frozen=True, slots=True)
class ProbeUndone(Stimulus):
    """The probe's change was reverted; its node, if isolated, is restored without waiting for the back-off."""

    probe: str


@dataclass(frozen=True, slots=True)
class ProbeEnded(Stimulus):
    """The probe is over, and its node is in service again."""

    probe: str
    result: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class WindowClosing(Stimulus):
    """The governing window is over: no new action starts, and those in flight are completed."""


@dataclass(frozen=True, slots=True)
class WindowEnded(Stimulus):
    """No action is in flight any more, or the wait has timed out; an open trial ends first."""


@dataclass(frozen=True, slots=True)
class CorrectionsOpened(Stimulus):
    """Phase IV may try corrections, if the settings allow it."""


@dataclass(frozen=True, slots=True)
class CorrectionsClosed(Stimulus):
    """Phase IV starts no further correction, and an open one ends."""


@dataclass(frozen=True, slots=True)
class ProposalWritten(Stimulus):
    """An improvement proposal was written to disk; its changes are journaled, so that an approval covers only those.

    Attributes:
        proposal, sha256: its id, and the hash of its document.
        expires_s: plant time after which it can no longer be decided; None for never.
        parameters: the parameters that its trial would change, with their new values; None if it needs no trial.
        previous: all parameters at the time of the proposal.
        direction: the rule that chose them, see `state.journal.records.Trial`.
        settings: maps the path of each setting to the proposed value; None if it changes no settings.
    """

    proposal: str
    sha256: str
    expires_s: float | None = None
    parameters: Mapping[str, float] | None = None
    previous: Mapping[str, float] | None = None
    direction: str = ""
    settings: Mapping[str, object] | None = None


@dataclass(frozen=True, slots=True)
class SettingsBrought(Stimulus):
    """A configuration loaded by `by` has every setting of a proposal, except those in `lacking`."""

    proposal: str
    by: str
    lacking: str = ""


@dataclass(frozen=True, slots=True)
class InvariantBroken(Stimulus):
    """An invariant was breached."""

    invariant: str
    detail: str


@dataclass(frozen=True, slots=True)
class Ended(Stimulus):
    """The run is over."""

    outcome: Outcome


@dataclass(frozen=True, slots=True, eq=False)
class NodeView:
    """The state of the nodes in one tick.

    Attributes:
        topology: the nodes, clusters and services.
        findings: how bad each node looks, and why.
        active: bool[N], nodes that serve.
        received_s: the controller's monotonic time of receipt.
        admitted: bool[N], nodes that are enabled, whether or not they pass their health check; None if equal to
            `active`.
        held: bool[N], nodes that were drained by others; None if only the controller can isolate nodes.
        replaced: names that now belong to another machine.
        servers: what else the balancers say of a fleet's nodes.
        work: what the nodes of a QECS cluster have done in the latest ticks; None for any other plant.
    """

    topology: Topology
    findings: Findings
    active: NDArray[np.bool_]
    received_s: float
    admitted: NDArray[np.bool_] | None = None
    held: NDArray[np.bool_] | None = None
    replaced: frozenset[str] = frozenset()
    servers: Servers = NO_SERVERS
    work: ClusterWork | None = None

    @property
    def has_balancer(self) -> bool:
        """Whether the nodes are behind a balancer, where others can drain them too, and no time limit is enforced."""
        return self.held is not None

    def assessed(self) -> NDArray[np.bool_]:
        """bool[N], active nodes with trusted evidence in this tick."""
        assessed: NDArray[np.bool_] = self.active & self.findings.trusted
        return assessed

    @property
    def reduced(self) -> NDArray[np.bool_]:
        """bool[N], nodes that the plant shows with a weight that this controller has lowered."""
        return self.among(self.servers.reduced)

    def among(self, nodes: Iterable[NodeId]) -> NDArray[np.bool_]:
        """bool[N], the nodes with these names."""
        index = self.topology.index
        mask = np.zeros(len(self.topology.nodes), dtype=np.bool_)
        if indices := [index[node] for node in nodes if node in index]:
            mask[indices] = True
        return mask

    def group_of(self, index: int) -> NDArray[np.bool_]:
        """bool[N], the nodes in the cluster of the node at this index."""
        return np.asarray(self.topology.cluster_of == self.topology.cluster_of[index])

    def not_serving(self) -> NDArray[np.bool_]:
        """bool[N], nodes that cannot serve although this controller has not isolated them.

        They are drained by others, fail their health check, or are free slots or disabled entries of a balancer. There
        are none if only the controller can isolate nodes.
        """
        if self.held is None:
            return np.zeros(len(self.active), dtype=np.bool_)
        return np.asarray(~self.active & (self.held if self.admitted is None else self.held | self.admitted))

    def is_admitted(self, node: str) -> bool | None:
        """Whether the plant shows `node` enabled, and not reduced; None for a missing node.

        A restored node that fails its health check gets no requests yet, but its restoration has succeeded.
        """
        index = self.topology.index.get(node)
        admitted = self.active if self.admitted is None else self.admitted
        return None if index is None else bool(admitted[index]) and not self.is_reduced(node)

    def is_reduced(self, node: str) -> bool:
        """Whether the plant shows `node` with a weight that this controller has lowered."""
        return node in self.servers.reduced

    def keeps_clients(self, node: str) -> bool:
        """Whether the clients of a server stay with it, as by a cookie or a hash."""
        traits = self.findings.counts.traits
        return node in self.servers.keeping_clients or (traits is not None and node in traits.with_own_clients)

    def has_restarted(self, index: int) -> bool:
        """Whether the node at this index has been down since this controller isolated it, and is up again."""
        return self.topology.nodes[index] in self.servers.restarted

    def balancer_note(self, index: int) -> BalancerNote | None:
        """The balancer's note on the node at this index, if it is out of service."""
        return self.servers.notes.get(self.topology.nodes[index])

    def is_partly_out(self, index: int) -> bool:
        """Whether others have taken the node at this index out, while a balancer says that it still uses it."""
        is_held = self.held is not None and bool(self.held[index])
        return is_held and self.balancer_note(index) is not None and bool(self.servers.serving[index])

    def is_held_by_others(self, node: str) -> bool:
        """Whether `node` was drained by others."""
        index = self.topology.index.get(node)
        return index is not None and self.held is not None and bool(self.held[index])


def view_nodes(assessment: Assessment) -> NodeView | None:
    """The nodes of a tick, or None for a plant that shows none."""
    if assessment.findings is None or assessment.topology is None or assessment.active is None:
        return None
    return NodeView(
        assessment.topology,
        assessment.findings,
        assessment.active,
        assessment.received_s,
        assessment.admitted,
        assessment.held,
        assessment.replaced,
        assessment.servers,
        assessment.work,
    )


@dataclass(frozen=True, slots=True, eq=False)
class ServicePart:
    """One service at one tick.

    The nodes of all services share their arrays, in which each node keeps its index: that makes many services cheap.

    Attributes:
        view: the nodes of all services.
        index: of the service in the topology.
        recorded: its nodes with a record in the durable state; None if all records belong to this service.
        members: bool[N], the nodes of the service; None if all are.
    """

    view: NodeView
    index: int = 0
    recorded: Collection[NodeId] | None = None
    members: NDArray[np.bool_] | None = field(init=False)

    def __post_init__(self) -> None:
        topology = self.view.topology
        members = None if len(topology.services) == 1 else topology.service_of == self.index
        object.__setattr__(self, "members", members)

    @property
    def name(self) -> ServiceId:
        """The service's full name."""
        return self.view.topology.services[self.index]

    @property
    def journal_name(self) -> str:
        """What events and the durable state call the service."""
        return self.view.topology.short_name(self.index)

    @property
    def size(self) -> int:
        """Number of its nodes, without those that others have drained. Nodes that are down count."""
        view = self.view
        drained = np.zeros_like(view.active) if view.held is None else view.held & ~view.active
        return int(np.count_nonzero(self.of(~drained)))

    def record(self, state: DurableState) -> ServiceRecord | None:
        """Its own record, which has its pause and its deployment; None if it has never had one."""
        return state.services.get(self.journal_name)

    def nodes(self, state: DurableState) -> Mapping[NodeId, NodeRecord]:
        """The records of its nodes."""
        if self.recorded is None:
            return state.nodes
        return {node: state.nodes[node] for node in self.recorded if node in state.nodes}

    def settled_isolations(self, state: DurableState) -> dict[NodeId, NodeRecord]:
        """The records of its nodes that the tick shows, if their isolation is verified and no action is in flight."""
        isolated = [node for node in self.nodes(state) if state.is_isolated(node)]
        busy = state.in_flight() if isolated else ()
        return {node: state.nodes[node] for node in isolated if node not in busy and self.has(node)}

    def spared(self, state: DurableState) -> Mapping[NodeId, IneffectiveIsolation]:
        """Its bad nodes that stay in service because isolating them did not help."""
        if self.recorded is None:
            return state.spared
        return {node: state.spared[node] for node in self.recorded if node in state.spared}

    def intents(self, state: DurableState) -> list[Intent]:
        """The actions in flight on its nodes."""
        intents = list(state.intents.values())
        if self.members is None or not intents:
            return intents
        names = {self.view.topology.nodes[index] for index in np.flatnonzero(self.members).tolist()}
        return [intent for intent in intents if intent.node in names]

    def has(self, node: NodeId) -> bool:
        """Whether the tick shows `node` in this service."""
        index = self.view.topology.index.get(node)
        return index is not None and int(self.view.topology.service_of[index]) == self.index

    def of(self, nodes: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """bool[N], the given nodes that belong to the service."""
        return nodes if self.members is None else nodes & self.members


def parts(view: NodeView, recorded: Iterable[NodeId], also: Iterable[int] = ()) -> list[ServicePart]:
    """The services of the recorded nodes, each with these nodes, in the order of the topology.

    Nodes that are missing in this tick belong to the first service; a single service is always included. `also` has the
    indices of further services.
    """
    topology = view.topology
    if len(topology.services) == 1:
        return [ServicePart(view)]
    nodes: dict[int, list[NodeId]] = {service: [] for service in also}
    for node in recorded:
        index = topology.index.get(node)
        nodes.setdefault(0 if index is None else int(topology.service_of[index]), []).append(node)
    return [ServicePart(view, service, nodes[service]) for service in sorted(nodes)]


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to an operator's command: accepted with what will happen, or refused with the reason.

    Attributes:
        accepted: whether the command takes effect.
        text: the answer as text.
        guard: the guard that refused it, if one did.
        repeated: True if the same idempotency key had been answered before.
        overruled: the guards that would have forbidden it to the policy.
        refusal: that of the guard, with its figures, if it forbade the command's action; else None.
        advice: what that refusal means for the operator; "" if the guard's own text says enough.
        proposal: the id of the proposal that the command has made; None if it has made none.
    """

    accepted: bool
    text: str
    guard: str | None = None
    repeated: bool = False
    overruled: tuple[str, ...] = ()
    refusal: Refusal | None = field(default=None, compare=False)
    advice: str = field(default="", compare=False)
    proposal: str | None = None

    def refusal_fields(self) -> dict[str, Any] | None:
        """The refusal and its advice as the journal stores them, with finite numbers only; None without a refusal."""
        if self.refusal is None:
            return None
        fields = {**asdict(self.refusal), "advice": self.advice}
        del fields["detail"]
        if not self.refusal.neighbour:
            del fields["neighbour"]
        return {name: field for name, field in fields.items() if not isinstance(field, float) or math.isfinite(field)}

    @classmethod
    def repeat(cls, stored: Mapping[str, Any]) -> Answer:
        """The answer that the journal has stored for an idempotency key."""
        answer = cls(bool(stored["accepted"]), str(stored["answer"]), guard=stored.get("guard"), repeated=True)
        answer = replace(answer, proposal=stored.get("proposal"))
        if "refusal" not in stored:
            return answer
        fields: dict[str, Any] = {"observed": math.nan, "limit": math.nan, **stored["refusal"]}
        advice = fields.pop("advice")
        return replace(answer, refusal=Refusal(**fields), advice=advice)


@dataclass(frozen=True, slots=True)
class Decision:
    """What has been decided but not yet done; `answer` is set for commands only.

    A decision holds events (already applied to the durable state), actions (to be carried out once the events are in
    the journal) and refusals (which actions were not taken, and why). Its programs are started like actions.
    """

    events: tuple[Event, ...] = ()
    actions: tuple[Action, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    answer: Answer | None = None
    programs: tuple[RunProgram, ...] = ()


@dataclass(slots=True)
class Draft:
    """A decision in progress; every event changes the state as soon as it is recorded.

    Attributes:
        state: the durable state, including the events recorded so far.
        now_s: plant time.
        events, actions, refusals, answer, programs: of the decision.
        clock_s: Unix time, by which the time limits of operators' commands end; None in virtual time.
        noted: further refusals that hold now; they are only shown in the status, and not counted.
        group: the group of parameters that is selected; "" if none is.
    """

    state: DurableState
    now_s: float
    events: list[Event] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    refusals: list[Refusal] = field(default_factory=list)
    answer: Answer | None = None
    clock_s: float | None = None
    noted: list[Refusal] = field(default_factory=list)
    programs: list[RunProgram] = field(default_factory=list)
    group: str = ""

    @contextmanager
    def in_group(self, group: str) -> Iterator[None]:
        """Decide for one group of parameters meanwhile: the state has its trials, and the events name it."""
        if group == self.group:
            yield
            return
        self.group = group
        try:
            with self.state.selected(group):
                yield
        finally:
            self.group = ""

    def clock_in(self, seconds: float | None) -> float | None:
        """Return the Unix time that is so many seconds from now; None in virtual time, and for None."""
        return None if self.clock_s is None or seconds is None else self.clock_s + seconds

    def record[**P](self, fields: Callable[P, Fields], /, *values: P.args, **named: P.kwargs) -> None:
        """Add an event of this moment; `fields` is the class of its kind in `event_fields.py`."""
        self.add(new_event(self.now_s, fields, *values, **named))

    def add(self, event: Event) -> None:
        """Record a fact: it changes the state immediately and is journaled before any action is carried out.

        Raises:
            InvariantBreachError: the fact is impossible in this state, so deciding on it was a bug.
        """
        try:
            apply(self.state, event)
        except BadDataError as impossible:
            raise InvariantBreachError("facts_fit_the_state", str(impossible)) from impossible
        self.events.append(in_healing_group(event, self.group))

    def act(self, action: Action) -> None:
        """Add an action, to be carried out once the events are durable."""
        self.actions.append(action)

    def refuse(self, refusal: Refusal) -> None:
        """Add a refusal: an action that is not taken, with the reason."""
        self.refusals.append(refusal)

    def note(self, refusal: Refusal) -> None:
        """Add a refusal that is only shown in the status."""
        self.noted.append(refusal)

    def finish(self) -> Decision:
        """Return the finished decision."""
        return Decision(
            tuple(self.events), tuple(self.actions), tuple(self.refusals), self.answer, tuple(self.programs)
        )
