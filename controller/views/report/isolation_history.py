"""Rebuilds the isolations from the journal's events, for reports, explanations, backtests and counters.

The history depends only on the events, so it is the same live, in a report and from an old journal. Events must be in
the journal's order. One that fits no isolation, such as the answer to an unknown key, is ignored.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Self

from controller.views.report.documents import StepFields
from controller.views.report.event_text import harm, journaled_verdict, shown_kind
from state.journal.records import EXPIRY, POLICY, NodeStatus
from state.machine.event import Event, EventKind
from state.machine.server_machine import ISOLATED
from state.nodes.actions.verification import GONE

SUPERSEDED = "a later isolation has replaced it"  # the `return_reason` of a lower weight that was not enough


class Ending(StrEnum):
    """How an isolation ended."""

    BY_IACE = "by_iace"  # the policy readmitted the server
    INEFFECTIVE = "ineffective"  # the policy readmitted it, as the isolation had not helped
    HARMFUL = "harmful"  # the policy undid it, as users fared worse
    BY_OPERATOR = "by_operator"  # `iace restore`
    AT_BALANCER = "at_balancer"  # a person or a reload put the server back before the time limit
    TIME_LIMIT = "time_limit"
    TAKEN_OVER = "taken_over"  # an operator drained the server, or changed its weight
    SERVER_GONE = "server_gone"
    REPLACED = "replaced"  # by a new isolation of the same server
    FAILED = "failed"  # the balancer did not carry out the latest step
    ABANDONED = "abandoned"  # IACE gave up the latest step


@dataclass(slots=True)
class Step:
    """One drain or one lower weight of a node, from the intent to the next step or the return."""

    key: str  # idempotency key of the intent
    node: str
    cluster: str
    gravity: float  # |g| at the time of the decision
    components: Mapping[str, float]  # the parts of |g|: h, q and k, or a fleet's signals
    reason: str  # as a sentence
    offence: int  # number of the node's isolations that count as offences, this one included
    probe: str | None  # the probe that made the node fail on purpose, or None
    # intended_at_s, applied_at_s, verified_at_s, restored_at_s: plant times; None if it has not happened
    intended_at_s: float
    until_s: float  # time limit, including the latest renewal
    applied_at_s: float | None = None
    verified_at_s: float | None = None
    restored_at_s: float | None = None
    renewals: int = 0  # verified renewals of the limit
    failure: str | None = None  # why it failed, or None
    return_reason: str | None = None  # why the node was restored, or None
    by: str = POLICY  # the policy, or the operator who isolated the node
    helped: bool | None = None  # whether the service had fewer bad requests afterwards; None if this was not judged
    benefit: str | None = None  # `helped` as text, with the figures
    weight_share: float | None = None  # the share of its requests that the node kept; None if it got none
    is_next_step: bool = False  # it continues an isolation
    is_abandoned: bool = False
    intent: Mapping[str, Any] = field(default_factory=dict)  # the data of its ISOLATION_INTENDED

    @property
    def verified(self) -> bool:
        """Whether the plant has confirmed the step."""
        return self.verified_at_s is not None

    @property
    def out(self) -> bool:
        """True while the node is, or may be, isolated by this step."""
        return self.restored_at_s is None and self.failure is None

    @property
    def had_effect(self) -> bool:
        """Whether the step was carried out, or is under way."""
        return self.failure is None and (self.applied_at_s is not None or not self.is_abandoned)

    def as_dict(self) -> StepFields:
        """The step as JSON values, without the optional fields that have no value."""
        fields: StepFields = {
            "key": self.key,
            "node": self.node,
            "cluster": self.cluster,
            "gravity": self.gravity,
            "components": dict(self.components),
            "reason": self.reason,
            "offence": self.offence,
            "probe": self.probe,
            "intended_at_s": self.intended_at_s,
            "until_s": self.until_s,
            "applied_at_s": self.applied_at_s,
            "verified_at_s": self.verified_at_s,
            "restored_at_s": self.restored_at_s,
            "renewals": self.renewals,
            "failure": self.failure,
            "return_reason": self.return_reason,
            "by": self.by,
        }
        if self.helped is not None:
            fields["helped"] = self.helped
        if self.benefit is not None:
            fields["benefit"] = self.benefit
        if self.weight_share is not None:
            fields["weight_share"] = self.weight_share
        return fields


@dataclass(slots=True, eq=False)
class Isolation:
    """One isolation of one node, however many steps it took. Times are plant times, and None until they have come."""

    steps: list[Step]
    return_decided_at_s: float | None = None  # when its restoration was first decided
    ended_at_s: float | None = None
    ending: Ending | None = None
    readmitted_at_s: float | None = None  # the end of the probation after it
    harm: str | None = None  # the figures by which users fared worse, so that it was undone
    undone_at_s: float | None = None  # when that was decided

    @property
    def node(self) -> str:
        """The isolated node."""
        return self.steps[0].node

    @property
    def started_at_s(self) -> float:
        """When the first step was decided."""
        return self.steps[0].intended_at_s

    @property
    def reason(self) -> str:
        """Why the node was isolated, as a sentence."""
        return self.steps[0].reason

    @property
    def by(self) -> str:
        """The policy, or the operator who isolated the node."""
        return self.steps[0].by

    @property
    def approved_by(self) -> str | None:
        """The operator who approved the policy's decision; None if it needed no approval."""
        return self.steps[0].intent.get("approved_by")

    @property
    def had_effect(self) -> bool:
        """Whether any step was carried out, or is under way."""
        return any(step.had_effect for step in self.steps)

    @property
    def weight_share(self) -> float | None:
        """The share of its requests that the node kept in the end; None if it was drained."""
        return next((step for step in reversed(self.steps) if step.had_effect), self.steps[0]).weight_share

    @property
    def helped(self) -> bool | None:
        """The latest verdict on whether the service had fewer bad requests afterwards; None without one."""
        return next((step.helped for step in reversed(self.steps) if step.helped is not None), None)


class IsolationHistory:
    """The isolations that the events so far have recorded.

    Args:
        keeps_past: False to forget an isolation at its end, so that a daemon's memory does not grow.

    Attributes:
        isolations: oldest first, including those that had no effect; empty without `keeps_past`.
        steps: the steps of all isolations, oldest first.
    """

    def __init__(self, *, keeps_past: bool = True) -> None:
        self.isolations: list[Isolation] = []
        self.steps: list[Step] = []
        self._keeps_past = keeps_past
        self._is_empty = True
        self._latest: dict[str, Isolation] = {}  # by node
        self._in_flight: dict[str, Isolation] = {}  # by the key of a step that is not verified yet
        self._earlier: dict[str, Isolation] = {}  # by the same key, what continues if that step fails
        self._renewals: dict[str, float] = {}  # by node, the time limit that a renewal asks for
        self._returns: dict[str, Ending] = {}  # by node, the ending that a restoration will have
        self._probes: dict[str, str] = {}  # by node, the open probe that makes it fail

    @classmethod
    def of(cls, events: Iterable[Event]) -> Self:
        """The history after these events."""
        history = cls()
        for event in events:
            history.apply(event)
        return history

    def current(self, node: str) -> Isolation | None:
        """The isolation of a node that has not ended; None without one."""
        isolation = self._latest.get(node)
        return isolation if isolation is not None and isolation.ending is None else None

    def apply(self, event: Event) -> Isolation | None:
        """Add the next event; returns the isolation that it is about, or None."""
        data = event.data
        is_first = self._is_empty
        self._is_empty = False
        isolation = None
        if event.kind is EventKind.ISOLATION_INTENDED:
            isolation = self._begin_step(event)
        elif event.kind in _ANSWERS:
            # The key of a renewal or a restoration is not that of a step: if these fail, the node stays isolated.
            isolation = self._answer(event) if data.get("key") in self._in_flight else None
        elif event.kind is EventKind.PROBE_INTENDED:
            self._probes[data.get("node", "")] = data["probe"]
        elif event.kind is EventKind.PROBE_ENDED:
            self._probes = {node: probe for node, probe in self._probes.items() if probe != data["probe"]}
        elif event.kind is EventKind.SNAPSHOT and is_first:
            self._adopt(data.get("state", {}))
        elif (isolation := self._latest.get(data.get("node", ""))) is not None:
            self._continue(isolation, event)
        if isolation is not None and isolation.ending is not None and not self._keeps_past:
            self._latest.pop(isolation.node, None)
        return isolation

    def _begin_step(self, event: Event) -> Isolation:
        step = _step_of(event.data, event.at_s, self._probes.get(event.data.get("node", "")))
        isolation = self._latest.get(step.node)
        if isolation is not None:
            self._earlier[step.key] = isolation
            previous = isolation.steps[-1]
            if previous.out and previous.weight_share is not None:
                previous.restored_at_s = event.at_s
                previous.return_reason = SUPERSEDED
            if isolation.ending is None and not step.is_next_step:
                self._end(isolation, Ending.REPLACED, event.at_s)
        if isolation is not None and step.is_next_step:
            isolation.steps.append(step)
            isolation.ending = None
            isolation.ended_at_s = None
        else:
            isolation = Isolation([step])
            if self._keeps_past:
                self.isolations.append(isolation)
        if self._keeps_past:
            self.steps.append(step)
        self._latest[step.node] = isolation
        self._in_flight[step.key] = isolation
        return isolation

    def _answer(self, event: Event) -> Isolation:
        """Note what became of a step."""
        key = event.data["key"]
        isolation = self._in_flight[key]
        step = next(step for step in reversed(isolation.steps) if step.key == key)
        if event.kind is EventKind.ACTION_APPLIED:
            step.applied_at_s = event.at_s
            return isolation
        del self._in_flight[key]
        earlier = self._earlier.pop(key, None)
        if event.kind is EventKind.ISOLATION_VERIFIED:
            step.verified_at_s = event.at_s
            return isolation
        if shown_kind(event) is EventKind.ISOLATION_FAILED:
            step.failure = event.data["reason"]
        else:
            step.is_abandoned = True
        self._end(isolation, Ending.ABANDONED if step.is_abandoned else Ending.FAILED, event.at_s)
        if earlier is not None and event.data.get("stage") in ISOLATED:
            step.failure = event.data.get("reason", "")
            return self._resume(earlier, step)
        return isolation

    def _resume(self, isolation: Isolation, failed: Step) -> Isolation:
        """Continue an isolation with the step that `failed` was to replace; only `self.steps` keeps the failed one."""
        isolation.steps = [step for step in isolation.steps if step is not failed]
        isolation.steps[-1].restored_at_s = None
        isolation.steps[-1].return_reason = None
        isolation.ending = None
        isolation.ended_at_s = None
        self._latest[isolation.node] = isolation
        return isolation

    def _continue(self, isolation: Isolation, event: Event) -> None:
        """Apply an event that names the node of an isolation."""
        data = event.data
        step = isolation.steps[-1]
        if event.kind is EventKind.NODE_READMITTED and isolation.readmitted_at_s is None:
            isolation.readmitted_at_s = event.at_s
        if not step.out:
            return
        if verdict := journaled_verdict(event):
            step.helped, step.benefit = verdict
        match event.kind:
            case EventKind.RENEWAL_INTENDED:
                self._renewals[step.node] = data["until_s"]
            case EventKind.RENEWAL_VERIFIED:
                step.until_s = self._renewals.pop(step.node, step.until_s)
                step.renewals += 1
            case EventKind.RESTORATION_INTENDED:
                self._decide_return(isolation, event)
            case EventKind.RESTORATION_VERIFIED:
                step.restored_at_s = event.at_s
                self._end(isolation, self._returns.get(step.node, Ending.BY_IACE), event.at_s)
            case EventKind.ISOLATION_EXPIRED | EventKind.NODE_TAKEN_OVER:
                step.return_reason = data["reason"]
                step.restored_at_s = event.at_s
                self._end(isolation, _outside_ending(event, step), event.at_s)
            case EventKind.NODE_FORGOTTEN if isolation.ending is None:
                self._end(isolation, Ending.SERVER_GONE, event.at_s)

    def _decide_return(self, isolation: Isolation, event: Event) -> None:
        data = event.data
        step = isolation.steps[-1]
        step.return_reason = data["reason"]
        if isolation.return_decided_at_s is None:
            isolation.return_decided_at_s = event.at_s
        actor = data.get("by", POLICY)
        if "harm_after_s" in data:
            isolation.harm = harm(data)
            isolation.undone_at_s = event.at_s
            ending = Ending.HARMFUL
        elif actor == POLICY:
            ending = Ending.INEFFECTIVE if isolation.helped is False else Ending.BY_IACE
        else:
            ending = Ending.TIME_LIMIT if actor == EXPIRY else Ending.BY_OPERATOR
        self._returns[step.node] = ending

    def _end(self, isolation: Isolation, ending: Ending, at_s: float) -> None:
        isolation.ending = ending
        isolation.ended_at_s = at_s
        self._returns.pop(isolation.node, None)
        self._renewals.pop(isolation.node, None)

    def _adopt(self, state: Mapping[str, Any]) -> None:
        """Continue the isolations of a snapshot, before which the events were dropped; they are not listed."""
        keys = {intent["node"]: intent["key"] for intent in state.get("intents", {}).values()}
        for node, record in state.get("nodes", {}).items():
            if record["status"] not in (NodeStatus.ISOLATING, NodeStatus.ISOLATED):
                continue
            step = _step_of({**record, "node": node}, record.get("isolated_s", 0.0), None)
            self._latest[node] = Isolation([step])
            if record["status"] == NodeStatus.ISOLATING and node in keys:
                step.key = keys[node]
                self._in_flight[step.key] = self._latest[node]


_ANSWERS = frozenset(
    {EventKind.ACTION_APPLIED, EventKind.ACTION_ABANDONED, EventKind.ISOLATION_VERIFIED, EventKind.ISOLATION_FAILED}
)


def _step_of(intent: Mapping[str, Any], at_s: float, probe: str | None) -> Step:
    return Step(
        key=intent.get("key", ""),
        node=intent.get("node", ""),
        cluster=intent.get("cluster", ""),
        gravity=intent.get("gravity", 0.0),
        components=intent.get("components", {}),
        reason=intent.get("reason", ""),
        offence=intent.get("offence", 0),
        probe=probe,
        intended_at_s=at_s,
        until_s=intent.get("until_s", at_s),
        by=intent.get("by", POLICY),
        weight_share=intent.get("weight_share"),
        is_next_step=bool(intent.get("is_next_step")),
        intent=intent,
    )


def _outside_ending(event: Event, step: Step) -> Ending:
    """The ending of an isolation that IACE has not ended itself."""
    if event.kind is EventKind.NODE_TAKEN_OVER:
        return Ending.TAKEN_OVER
    if event.data["reason"] == GONE:  # the journal stores this reason as a code
        return Ending.SERVER_GONE
    return Ending.AT_BALANCER if event.at_s < step.until_s else Ending.TIME_LIMIT
