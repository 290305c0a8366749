"""Verifies actions on nodes by reading their effect back from the plant (the balancer or cluster).

A reply does not prove an effect: only an observation received after the reply completes an action, and an unknown
result stays unknown until then. After a refusal the observation shows whether the node still exists. An effect that
is not observed in time counts as failed. The time starts with the first observation after the reply, so that an
unreachable plant does not count as ignoring actions. A deferred action has no time limit: it waits while the balancer
reports an obstacle, and is then decided again unless its effect shows.

A failed action leaves the server in its stage, and is retried: see `failed_actions.py`. Only `iace run` with a single
service enters SAFE_MODE instead, because its exit code reports the failure.
"""

from collections.abc import Mapping

from state.action import RESTART, Reply
from state.governor_inputs import Draft, NodeView
from state.journal.moves import GONE
from state.journal.records import Intent, IntentKind, NodeRecord
from state.machine import event_fields as ev
from state.machine.server_machine import Stage
from state.nodes.actions import zones
from state.nodes.evidence.failed_actions import FailedActions

REPLY_EVENTS: Mapping[Reply, type[ev.ActionReply]] = {
    Reply.APPLIED: ev.ActionApplied,
    Reply.REFUSED: ev.ActionRefused,
    Reply.UNKNOWN: ev.ActionUnknown,
    Reply.DEFERRED: ev.ActionUnknown,
    Reply.VOID: ev.ActionAbandoned,
}
_VERIFIED: Mapping[IntentKind, type[ev.Verification]] = {
    IntentKind.ISOLATE: ev.IsolationVerified,
    IntentKind.RENEW: ev.RenewalVerified,
    IntentKind.RESTORE: ev.RestorationVerified,
}
# The journal stores these reasons as codes, so they never change; `[stored_reasons]` in texts.toml words them.
BACK_IN_SERVICE = "the plant shows it in service"
DRAINED_BY_OTHERS = "the node was drained by others"
REWEIGHTED = "an operator has changed the weights"
RESTORED_BY_OTHERS = "the node was isolated, and others have restored it"


class Replies:
    """When the plant replied to each action, and since when observations can show the effect; volatile."""

    def __init__(self) -> None:
        self._replied_at: dict[str, float] = {}
        self._first_seen_s: dict[str, float] = {}

    def add(self, key: str, received_s: float) -> None:
        """Note a reply that was received at the controller's monotonic time `received_s`."""
        self._replied_at[key] = received_s
        self._first_seen_s.pop(key, None)

    def forget(self, key: str) -> None:
        """Drop an action that has ended."""
        self._replied_at.pop(key, None)
        self._first_seen_s.pop(key, None)

    def observed_for_s(self, key: str, now_s: float, received_s: float) -> float | None:
        """For how long observations could have shown the effect; None if this one is from before the reply.

        It is the shorter of the times by the plant's and by the controller's clock: neither a plant that runs faster
        than real time nor a backlog of observations must count as a failure.
        """
        replied_at = self._replied_at.get(key)
        if replied_at is None or received_s <= replied_at:
            return None
        return min(now_s - self._first_seen_s.setdefault(key, now_s), received_s - replied_at)


class ActionVerification:
    """The actions on nodes that are in flight, of which each may stay unverified for `verify_s`."""

    def __init__(self, verify_s: float, failures: FailedActions) -> None:
        self._failures = failures
        self._verify_s = verify_s
        self._replies = Replies()
        # By the key of an action: why the plant has refused it, or which obstacle it waits for.
        self._refusal_reasons: dict[str, str] = {}
        self._deferral_reasons: dict[str, str] = {}
        self._maybe_unsent: set[str] = set()  # the controller may have stopped before it sent these

    def replied(self, draft: Draft, key: str, reply: Reply, reason: str, received_s: float) -> None:
        """Handle the plant's reply; an action that was never sent ends here."""
        self._replies.add(key, received_s)
        if reply is Reply.VOID:
            stage = _kept_stage(draft, draft.state.intents[key])
            draft.record(ev.ActionAbandoned, key=key, reason=reason or None, stage=stage)
        else:
            draft.record(REPLY_EVENTS[reply], key=key, reason=reason or None)
        if reply is Reply.REFUSED:
            self._refusal_reasons[key] = reason
        elif reply is Reply.DEFERRED:
            self._deferral_reasons[key] = reason
        elif reply is Reply.VOID:
            self._forget(key)

    def reconcile(self, draft: Draft, now_received_s: float, cause: str = RESTART) -> None:
        """After a restart, or another `cause`, treat every result in flight as unknown until it is read back."""
        intents = draft.state.intents
        self._maybe_unsent = {key for key, intent in intents.items() if intent.reply in (None, Reply.UNKNOWN)}
        unanswered = [key for key, intent in intents.items() if intent.reply is None]
        for key in unanswered:
            draft.record(ev.ActionUnknown, key=key, reason=cause)
        for key in intents:
            self._replies.add(key, now_received_s)

    def settle(self, draft: Draft, view: NodeView) -> list[Intent]:
        """Complete actions whose effect is visible or overdue; returns the intents that have ended."""
        in_flight = list(draft.state.intents.values())  # a copy, since an action that ends is deleted there
        return [intent for intent in in_flight if self._settle_action(draft, view, intent)]

    def _settle_action(self, draft: Draft, view: NodeView, intent: Intent) -> bool:
        """Complete an action if its effect is visible or overdue; returns whether it has ended."""
        key = intent.key
        admitted = view.is_admitted(intent.node)
        isolates = intent.kind is IntentKind.ISOLATE
        observed_for_s = self._replies.observed_for_s(key, draft.now_s, view.received_s)
        if observed_for_s is None:
            return False
        record = draft.state.nodes[intent.node]
        is_restoration = intent.kind is IntentKind.RESTORE
        is_further_step = isolates and draft.state.stage_of(intent.node) is Stage.REDUCED
        is_shown = _is_shown(view, intent, record, is_further_step=is_further_step)
        self._defer_if_blocked(view, intent)
        # A balancer may have drained a reduced server, and only have refused to take its lower weight back.
        is_done_anyway = is_further_step and is_shown
        is_refused = intent.reply is Reply.REFUSED and key not in self._deferral_reasons and not is_done_anyway
        is_first_reduction = isolates and record.is_reduced and not is_further_step
        if view.is_held_by_others(intent.node):
            self._abandon(draft, intent, DRAINED_BY_OTHERS)  # a change by others is not a failure of the plant
        elif record.is_reduced and not is_restoration and intent.node in view.servers.reweighted:
            self._abandon(draft, intent, REWEIGHTED)
            zones.leave_alone(draft, intent.node, REWEIGHTED)
        elif intent.reply is Reply.REFUSED and is_first_reduction:
            # Some balancers show only now that they have no weights.
            self._abandon(draft, intent, self._refusal_reasons.get(key, "it was refused"))
        elif is_refused and admitted is not None:
            self._fail(draft, intent, self._refusal_reasons.get(key, "it was refused"))
        elif is_refused:
            self._abandon(draft, intent, GONE)  # a node that has left can be neither isolated nor restored
        elif is_shown:
            self._complete(draft, view, intent, record)
        elif self._is_awaited(view, intent, observed_for_s):
            return False
        elif admitted is None:
            self._abandon(draft, intent, GONE)
        elif isolates and intent.reply is Reply.APPLIED and view.held is not None:
            # The plant has applied the isolation, and others can change its nodes too. So they have undone it.
            self._abandon(draft, intent, RESTORED_BY_OTHERS)
        elif isolates and draft.now_s >= intent.until_s:
            self._abandon(draft, intent, "its time limit passed before its effect was read back")
        else:
            self._fail(draft, intent, f"it had no effect within {self._verify_s:g} s")
        return True

    def _complete(self, draft: Draft, view: NodeView, intent: Intent, record: NodeRecord) -> None:
        """Record that the plant shows the effect of an action."""
        node = intent.node
        is_replaced = node in view.servers.disposable
        # A readmitted server may still fail its health check. The balancer has done its part all the same.
        is_down = intent.kind is IntentKind.RESTORE and not view.active[view.topology.index[node]]
        draft.record(
            _VERIFIED[intent.kind],
            key=intent.key,
            node=node,
            weight_share=record.weight_share,
            replaced_node=node if is_replaced else None,
            down_node=node if is_down else None,
        )
        self._failures.forget(intent)
        self._forget(intent.key)

    def _defer_if_blocked(self, view: NodeView, intent: Intent) -> None:
        """Let a readmission wait for an obstacle. Whatever the reply was, the balancer has not failed then."""
        if intent.kind is not IntentKind.RESTORE:
            return
        obstacle = view.servers.return_obstacle(intent.node)
        if obstacle:
            self._deferral_reasons.setdefault(intent.key, obstacle.text)

    def _is_awaited(self, view: NodeView, intent: Intent, observed_for_s: float) -> bool:
        """Whether the effect of an action may still come."""
        if intent.key in self._deferral_reasons:
            return intent.node in view.servers.not_drainable or view.servers.return_obstacle(intent.node) is not None
        return observed_for_s < self._verify_s

    def _fail(self, draft: Draft, intent: Intent, reason: str) -> None:
        """End an action that the plant has refused, or that has had no effect."""
        if intent.key in self._maybe_unsent or intent.key in self._deferral_reasons:
            # The controller may have stopped before it was sent, or it had to wait, so the plant has not failed.
            self._abandon(draft, intent, self._deferral_reasons.get(intent.key, reason))
            return
        # SAFE_MODE would also stop the governing of all other servers. Only a run with one service accepts that.
        is_retried = draft.state.machine.daemon or draft.state.nodes[intent.node].has_other_services
        if is_retried and intent.kind is not IntentKind.RENEW:
            self._failures.add(intent, reason, draft.now_s)
            self._abandon(draft, intent, reason, failed=True)
            draft.record(ev.IsolationFailed, key=intent.key, node=intent.node, reason=reason, is_retried=True)
            return
        # After a failed renewal the old time limit holds, and the renewal is retried.
        kind: type[ev.ActionEnd] = ev.RenewalFailed if intent.kind is IntentKind.RENEW else ev.IsolationFailed
        draft.record(kind, key=intent.key, node=intent.node, reason=reason, stage=_kept_stage(draft, intent))
        self._forget(intent.key)

    def _abandon(self, draft: Draft, intent: Intent, reason: str, *, failed: bool | None = None) -> None:
        stage = _kept_stage(draft, intent)
        draft.record(ev.ActionAbandoned, key=intent.key, node=intent.node, reason=reason, failed=failed, stage=stage)
        self._forget(intent.key)

    def _forget(self, key: str) -> None:
        self._maybe_unsent.discard(key)
        self._refusal_reasons.pop(key, None)
        self._deferral_reasons.pop(key, None)
        self._replies.forget(key)


def _is_shown(view: NodeView, intent: Intent, record: NodeRecord, *, is_further_step: bool) -> bool:
    """Whether the plant shows the effect of an action.

    It shows neither a time limit nor how low a weight is, so a change of these needs the plant's reply too.
    """
    admitted = view.is_admitted(intent.node)
    if intent.kind is IntentKind.RESTORE:
        return admitted is True
    needs_reply = intent.kind is IntentKind.RENEW or (is_further_step and record.is_reduced)
    is_isolated = admitted is False and view.is_reduced(intent.node) == record.is_reduced
    return is_isolated and (intent.reply is Reply.APPLIED or not needs_reply)


def _kept_stage(draft: Draft, intent: Intent) -> str | None:
    """The stage in which a failed step leaves its server; None if that is serving."""
    stage = draft.state.stage_of(intent.node)
    return stage.value if intent.kind is IntentKind.ISOLATE and stage is not Stage.SERVING else None
