"""Keeps the isolations of a `History`.

An isolation is a server's moves from entering the isolated stages to leaving them, and its ending is a name for the
last one.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, cast

from controller.views.report.documents import StepFields
from controller.views.report.event_text import harm, journaled_verdict
from metrics.spared_estimate import IsolationOutcome
from state.journal.moves import ABANDONED, FAILED, Move, ServerStages, cause_of
from state.journal.records import POLICY, Intent, IntentKind
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import ISOLATED, STEPS, Stage, Trigger

SUPERSEDED = "a later isolation has replaced it"  # the `return_reason` of a lower weight that was not enough
FIRST_LOOK_S = 30.0  # after a restart, within which IACE finds what has changed while it was away


class Ending(StrEnum):
    """How an isolation ended."""

    BY_IACE = "by_iace"  # the policy readmitted the server
    INEFFECTIVE = "ineffective"  # the policy readmitted it, as the isolation had not helped
    HARMFUL = "harmful"  # the policy undid it, as users fared worse, and no verdict says that it had helped
    NEEDED = "needed"  # the policy ended it, as the service needed the server's capacity
    BY_OPERATOR = "by_operator"  # `iace restore`
    AT_BALANCER = "at_balancer"  # a person or a reload put the server back before the time limit
    WHILE_AWAY = "while_away"  # it was found back at a restart, perhaps by the work of IACE's background process
    TIME_LIMIT = "time_limit"
    TAKEN_OVER = "taken_over"  # an operator drained the server, or changed its weight
    SERVER_GONE = "server_gone"
    REPLACED = "replaced"  # by a new isolation of the same server
    FAILED = "failed"  # the balancer did not carry out the latest step
    ABANDONED = "abandoned"  # IACE gave up the latest step


_SHORTAGES = (ReturnCause.OVERLOAD, ReturnCause.PEER_LOST, ReturnCause.NEEDED, ReturnCause.PARTLY_NEEDED)
# The ending that the cause of an isolation's last move is, whatever its verdict.
_ENDINGS: Mapping[str, Ending] = {
    ReturnCause.OPERATOR: Ending.BY_OPERATOR,
    ReturnCause.TIME_LIMIT: Ending.TIME_LIMIT,
    Trigger.TAKEN_OVER: Ending.TAKEN_OVER,
    Trigger.LEFT_ALONE: Ending.TAKEN_OVER,
    Trigger.VANISHED: Ending.SERVER_GONE,
    Trigger.GIVEN_BACK: Ending.ABANDONED,
    ABANDONED: Ending.ABANDONED,
    FAILED: Ending.FAILED,
}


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
    intent: ev.IsolationIntended = field(kw_only=True)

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
    end: Move | None = None  # by which the node left the isolated stages, or began another isolation
    probation_end: Move | None = None  # by which the node left the probation after it
    harm: str | None = None  # the figures of the overload for which it was undone
    undone_at_s: float | None = None  # when that was decided
    restarted_at_s: float = -math.inf  # the latest restart of IACE before its end

    @property
    def outcome(self) -> IsolationOutcome:
        """Who has ordered it, and its verdict so far."""
        return IsolationOutcome(self.node, self.by == POLICY, self.helped, self.harm is not None)

    @property
    def ended_at_s(self) -> float | None:
        """When it ended."""
        return None if self.end is None else self.end.at_s

    @property
    def ending(self) -> Ending | None:
        """How it ended."""
        end = self.end
        if end is None:
            return None
        if end.trigger in STEPS:
            return Ending.REPLACED
        if end.cause in _ENDINGS:
            return _ENDINGS[end.cause]
        if end.trigger is Trigger.ENDED_ELSEWHERE:
            early = Ending.WHILE_AWAY if end.at_s - self.restarted_at_s <= FIRST_LOOK_S else Ending.AT_BALANCER
            return early if end.at_s < self.steps[-1].until_s else Ending.TIME_LIMIT
        if self.helped is False:
            return Ending.HARMFUL if end.cause == ReturnCause.OVERLOAD else Ending.INEFFECTIVE
        return Ending.NEEDED if end.cause in _SHORTAGES else Ending.BY_IACE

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


class Isolations:
    """The isolations that the events so far have recorded.

    Args:
        keeps_past: False to forget an isolation at its end, so that a daemon's memory does not grow.

    Attributes:
        all: oldest first, including those that had no effect; empty without `keeps_past`.
        steps: the steps of all isolations, oldest first.
    """

    def __init__(self, *, keeps_past: bool = True) -> None:
        self.all: list[Isolation] = []
        self.steps: list[Step] = []
        self._keeps_past = keeps_past
        self._verified: dict[str, Isolation] = {}  # by node, the latest isolation with a verified step
        self._pending: dict[str, Isolation] = {}  # by node, the isolation whose last step is under way

    def current(self, node: str) -> Isolation | None:
        """The isolation of a node that has not ended; None without one."""
        isolation = self._pending.get(node) or self._verified.get(node)
        return isolation if isolation is not None and isolation.end is None else None

    def apply(self, event: Event, move: Move | None, intent: Intent | None, probe: str | None) -> Isolation | None:
        """Add the next event, and return the isolation that it is about, or None.

        `intent` is the action that the event answers, and `probe` the self-test that makes its node fail.
        """
        if is_a(event, ev.IsolationIntended):
            return self._add_step(_step_of(event.data, event.at_s, probe))
        if event.kind is EventKind.RESTARTED:
            for ongoing in filter(None, map(self.current, self._verified)):
                ongoing.restarted_at_s = event.at_s
        node = event.node if intent is None else intent.node
        isolation = self._pending.get(node) or self._verified.get(node)
        if isolation is None:
            return None
        if isolation.end is None:
            _note_details(isolation, event, intent)
        if move is not None and node in self._pending:
            self._settle_step(move, event)
        elif move is not None:
            _note_move(isolation, move, event)
        current = self.current(node)
        if current is None and not self._keeps_past:
            self._verified.pop(node, None)
        return current or isolation

    def adopt(self, state: Mapping[str, Any], servers: ServerStages) -> None:
        """Continue the isolations of a snapshot, before which the events were dropped; they are not listed."""
        records = dict(state.get("nodes", {}))
        for key, intent in servers.intents.items():
            if intent.kind is IntentKind.ISOLATE:
                self._pending[intent.node] = _recorded_isolation(intent.node, records[intent.node])
                records[intent.node] = state["intents"][key].get("previous_record", {})
        for node, record in servers.stages.items():
            if record.stage in ISOLATED:
                self._verified[node] = _recorded_isolation(node, records[node])

    def _add_step(self, step: Step) -> Isolation:
        isolation = self.current(step.node)
        if isolation is not None and step.is_next_step:
            isolation.steps.append(step)
        else:
            isolation = Isolation([step])
            if self._keeps_past:
                self.all.append(isolation)
        if self._keeps_past:
            self.steps.append(step)
        self._pending[step.node] = isolation
        return isolation

    def _settle_step(self, move: Move, event: Event) -> None:
        """Note the move that ends a pending step. Until then, that step has changed nothing about earlier ones."""
        isolation = self._pending.pop(move.server)
        step = isolation.steps[-1]
        earlier = self._verified.get(move.server)
        is_verified = move.trigger in STEPS
        keeps_earlier_step = not is_verified and move.stage in ISOLATED
        if earlier is not None and move.trigger is not Trigger.STEP_FAILED:
            _supersede(earlier, step, move)
        if is_verified:
            step.verified_at_s = move.at_s
            self._verified[move.server] = isolation
            return
        step.is_abandoned = move.cause == ABANDONED
        if keeps_earlier_step or not step.is_abandoned:
            step.failure = event.reason or ""
        if keeps_earlier_step and isolation is earlier:
            isolation.steps.pop()  # only `self.steps` lists it
        else:
            isolation.end = move


def _note_move(isolation: Isolation, move: Move, event: Event) -> None:
    """Keep a move if it ends the isolation, or the probation after it."""
    if move.source in ISOLATED and move.stage not in ISOLATED:
        isolation.end = move
        if move.trigger is not Trigger.VANISHED:
            step = isolation.steps[-1]
            step.restored_at_s = move.at_s
            step.return_reason = step.return_reason if event.reason is None else event.reason
    elif move.source is Stage.PROBATION and move.stage is not Stage.PROBATION:
        isolation.probation_end = move


def _supersede(earlier: Isolation, step: Step, move: Move) -> None:
    """End the lower weight, the isolation or the probation that `step` has replaced, as of its decision."""
    move = move._replace(at_s=step.intended_at_s)
    is_same_isolation = earlier.steps[-1] is step
    previous = earlier.steps[-2] if is_same_isolation else earlier.steps[-1]
    if previous.out and previous.weight_share is not None:
        previous.restored_at_s = move.at_s
        previous.return_reason = SUPERSEDED
    if move.source is Stage.PROBATION:
        earlier.probation_end = move
    elif earlier.end is None and not is_same_isolation:
        earlier.end = move


def _note_details(isolation: Isolation, event: Event, intent: Intent | None) -> None:
    """Keep the times, reasons and verdicts that are no moves. `intent` is the action that the event answers."""
    step = isolation.steps[-1]
    verdict = journaled_verdict(event)
    if verdict is not None and (event.kind is EventKind.ISOLATION_JUDGED or isolation.helped is None):
        step.helped, step.benefit = verdict
    if event.kind is EventKind.ACTION_APPLIED and intent is not None and intent.kind is IntentKind.ISOLATE:
        step.applied_at_s = event.at_s
    elif event.kind is EventKind.RENEWAL_VERIFIED and intent is not None:
        step.until_s = intent.until_s
        step.renewals += 1
    elif is_a(event, ev.RestorationIntended):
        step.return_reason = event.reason
        if isolation.return_decided_at_s is None:
            isolation.return_decided_at_s = event.at_s
        if cause_of(event) == ReturnCause.OVERLOAD:
            isolation.harm = harm(event.data)
            isolation.undone_at_s = event.at_s


def _recorded_isolation(node: str, record: Mapping[str, Any]) -> Isolation:
    """The isolation in a snapshot. Its `NodeRecord` has some fields of the event that has begun it."""
    intent = cast("ev.IsolationIntended", {**record, "node": node})
    return Isolation([_step_of(intent, record.get("isolated_s", 0.0), None)])


def _step_of(intent: ev.IsolationIntended, at_s: float, probe: str | None) -> Step:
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
