"""Decides when isolated nodes return, and which records are kept of them afterwards.

A node returns once it is clean and its back-off is over. At the end of a storm, a trial or a pause many nodes may
become ready together, so one returns at a time, the healthiest first, at the rate of isolations, and none while there
are more problems than when the last node returned.

On probation a node gets only a part of its usual load, where the balancer supports weights, and more as its requests
prove good: see `probations.py`. Until it has all of them it counts as isolated for the budgets, and gets its
full load where they would not allow one more isolated node. It also gets its full load if it stays undecided for
long. The probation continues either way.

A long tick holds many requests, so with such ticks the requests decide, not the number of ticks: a probation ends once
the node is clean with its full load, and a reduced node returns as soon as the middle window shows its recovery beyond
doubt.

Source: docs/isolation.md.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from metrics.findings import ProbationResult
from metrics.observation import NodeId, Prevented
from state.action import IsolateNode, Refusal
from state.governor_inputs import Draft, NodeView, ServicePart, known, parts
from state.journal.records import POLICY, Actor, DurableState, IntentKind, NodeRecord, NodeStatus
from state.machine.event import EventKind, Phase
from state.nodes import guards, isolation, reduction, replacements
from state.nodes.benefit import NOT_EFFECTIVE, BenefitWatch
from state.nodes.benefit_verdict import beyond_chance
from state.nodes.candidate import ReturnCandidate, Turn
from state.nodes.early_returns import EarlyReturn
from state.nodes.evidence import Evidence
from state.nodes.guards import AllowedActions, Guard
from state.nodes.host_faults import HostTrial
from state.nodes.intents import restore
from state.nodes.isolation import PROBATION_TICKS, RENEW_BEFORE_S, TICK_MAX_S, IsolationPolicy, ServicePolicies
from state.nodes.repair import returns as repair_returns
from state.nodes.return_causes import ReturnCause

PROBATIONS_MAX = 2.0  # longest time on partial load, as a multiple of the shortest probation
EARNED_SHARES = {ProbationResult.RARELY_BAD: 0.5, ProbationResult.MOSTLY_GOOD: 0.5, ProbationResult.PASSED: 1.0}


class ReadmissionCandidate(NamedTuple):
    """A node that may return; sorts the healthiest first."""

    gravity: float
    offences: int
    isolated_s: float
    node: str
    reason: str
    by: Actor


class Readmission:
    """The isolated nodes of one service. Its attributes are volatile; every durable change goes through the draft.

    Args:
        policy: that of the service.
        evidence: counted for all services.
        benefit: knows whose isolation did not help.
    """

    def __init__(self, policy: IsolationPolicy, evidence: Evidence, benefit: BenefitWatch) -> None:
        self.policy = policy
        self._evidence = evidence
        self._benefit = benefit
        self._forgiven_s: dict[str, float] = {}  # for how long a node was calm when its last offence was forgiven
        self._renewed_at: dict[str, float] = {}
        self._missed_since_s: dict[str, float] = {}  # nodes with a record that are missing from the plant
        self._returned_s: float | None = None  # when the latest node returned, including manual restorations
        self._problem_count = 0  # at that time

    def restart(self) -> None:
        """Reset all counters."""
        self._forgiven_s.clear()
        self._renewed_at.clear()

    @property
    def _probation_ticks(self) -> int:
        """For how many ticks a node must be clean."""
        return isolation.lasting_ticks(self.policy.probation_ticks, self._evidence.tick_s)

    def advance(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> None:
        """Restore nodes, renew the isolation of others, and end probations."""
        ready = sorted(self._candidates(draft, part, allowed))
        # KPIs cover all services together, so they say nothing about one of several.
        problem_count = self._evidence.unhealthy_kpis if part.members is None else 0
        problem_count += int(np.count_nonzero(part.of(self._evidence.detector.looking_bad)))
        latest_s = _latest_return_s(draft, part)
        if latest_s != self._returned_s:
            self._returned_s, self._problem_count = latest_s, problem_count
        per_second, _ = self.policy.rate(int(np.count_nonzero(part.of(~part.view.not_serving()))))
        since_s = math.inf if self._returned_s is None else draft.now_s - self._returned_s
        is_due = since_s * per_second >= 1.0 - isolation.ROUNDING
        is_on_probation = since_s <= self._probation_ticks * self._evidence.tick_s
        for position, waiting in enumerate(ready):
            node = waiting.node
            turn = Turn(position, is_due, problem_count, self._problem_count if is_on_probation else None)
            refusal = guards.forbid_return(replace(self._return_of(draft, node, allowed), turn=turn))
            if refusal is None:
                restore(draft, node, waiting.reason, actor=waiting.by, **self._benefit.share(draft, part, node))
            else:
                self._postpone(draft, refusal, allowed)

    def _return_of(self, draft: Draft, node: str, allowed: AllowedActions) -> ReturnCandidate:
        """The return of a node that need not prove its health."""
        record = draft.state.nodes[node]
        if node in self._evidence.replaced:  # it was another machine that flapped
            record = replace(record, flapping=False)
        failure = self._evidence.failed_actions.waiting(node, IntentKind.RESTORE, draft.now_s)
        return ReturnCandidate(node, record, self.policy, draft.now_s, allowed.forbidden_by, failure=failure)

    def _candidates(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> Iterator[ReadmissionCandidate]:
        """The nodes that may return as soon as the rate allows it."""
        detector, in_flight = self._evidence.detector, draft.state.in_flight()
        for node, record in sorted(part.nodes(draft.state).items()):
            index = part.view.topology.index.get(node)
            if index is None:
                self._forget_if_gone(draft, node, record)
                continue
            self._missed_since_s.pop(node, None)
            if node in in_flight:
                continue
            if detector.doubted[index]:
                if record.status is NodeStatus.ISOLATED:
                    guard = allowed.suspected_by or Guard.STORM
                    self._postpone(draft, Refusal("restore", guard, node, 0.0, 0.0, draft.now_s), allowed)
                continue
            calm, waited_s = int(detector.nodes.calm[index]), draft.now_s - record.since_s
            clean = self._clean_ticks(index, waited_s)
            if node in part.view.servers.has_backup:  # it serves alone, and is judged as its group
                calm = int(detector.clusters.calm[part.view.topology.cluster_of[index]])
                calm = min(calm, int(waited_s / self._evidence.tick_s))
                clean = calm if part.view.findings.totals(int(part.view.topology.service_of[index])) else 0
            self._forgive(draft, node, record, calm)
            if record.status is NodeStatus.PROBATION:
                self._advance_probation(draft, part.view, node, clean, allowed)
            elif record.status is NodeStatus.ISOLATED:
                reason = self._return_reason(draft, node, part.view, allowed)
                if reason is not None:
                    actor = record.by if record.by != POLICY and not record.flapping else POLICY
                    gravity = _gravity(part.view, index)
                    yield ReadmissionCandidate(gravity, record.offences, record.isolated_s, node, reason, actor)

    def _advance_probation(self, draft: Draft, view: NodeView, node: str, clean: int, allowed: AllowedActions) -> None:
        """End the probation of a node that has been `clean` for enough ticks, or give it what it has earned."""
        record, index = draft.state.nodes[node], view.topology.index[node]
        probation = view.findings.probation(index) if self.policy.probation_ticks == PROBATION_TICKS else None
        may_be_bad = probation is not None and probation.result in (
            ProbationResult.DOUBTFUL,
            ProbationResult.RARELY_BAD,
        )
        has_served = clean >= self._probation_ticks or (clean > 0 and self._may_end_early(draft, view, node))
        if has_served and not may_be_bad:
            draft.record(EventKind.NODE_READMITTED, node=node)
        elif repair_returns.needs_no_proof(draft, node, view, self._probation_ticks * self._evidence.tick_s):
            draft.record(EventKind.NODE_READMITTED, node=node, reason=repair_returns.ONLY_FOR_REPAIR)
        elif node in draft.state.spared:  # it stays in service although it is bad
            draft.record(EventKind.NODE_READMITTED, node=node, reason=NOT_EFFECTIVE)
        elif probation is not None and view.servers.gets_part(index) and allowed.forbidden_by is None:
            share = EARNED_SHARES.get(probation.result, 0.0)
            if share > (record.earned_share or 0.0):
                requests = round(probation.requests)
                draft.record(EventKind.PROBATION_ADVANCED, node=node, earned_share=share, requests=requests)

    def _may_end_early(self, draft: Draft, view: NodeView, node: str) -> bool:
        """Whether ticks are long, and a node has been back for some of them, counts as recovered and has its load."""
        record, index, tick_s = draft.state.nodes[node], view.topology.index[node], self._evidence.tick_s
        if tick_s <= TICK_MAX_S or self.policy.probation_ticks != PROBATION_TICKS or node in draft.state.wells:
            return False
        is_judged_by_requests = record.weight_share is not None or view.findings.probation(index) is not None
        is_settled = draft.now_s - record.since_s >= isolation.TICKS_MIN * tick_s - isolation.ROUNDING
        return is_judged_by_requests and is_settled and not view.servers.gets_part(index)

    def _return_reason(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> str | None:
        """Why an isolated node may return; None if it stays isolated, which is recorded and renewed if necessary."""
        if node in view.servers.disposable:
            self._await_replacement(draft, node, view, allowed)
            return None
        if repair_returns.must_stay_out(draft, node, self._evidence):
            self._stay_for_repair(draft, node, allowed)
            return None
        reason = repair_returns.early_return_reason(draft, node, view, self._evidence)
        if reason is not None and guards.forbid_return(self._return_of(draft, node, allowed)) is None:
            return reason
        return self._usual_return_reason(draft, node, view, allowed)

    def _await_replacement(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> None:
        """Keep a node isolated until it is deleted, and its isolation could be judged."""
        record = draft.state.nodes[node]
        isolated_s = draft.now_s - record.isolated_s
        if node in view.servers.deleted and isolated_s >= self._benefit.min_isolation_s(record, isolated_s):
            replacements.finish(draft, node)
        else:
            self._renew_if_due(draft, node, allowed, trusted=True)

    def _usual_return_reason(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> str | None:
        """Why an isolated node may return whose isolation no repair prolongs or ends; None if it may not."""
        record = draft.state.nodes[node]
        index = view.topology.index[node]
        if record.by != POLICY and not record.flapping:
            return self._manual_return_reason(draft, node, view, allowed)
        reason_in_vain = self._benefit.was_ineffective(draft, node, record)
        if reason_in_vain is not None and allowed.forbidden_by is None:
            return reason_in_vain
        if record.is_reduced:
            return self._reduced_return_reason(draft, node, view, allowed)
        clean_min_s, isolated_s = self._probation_ticks * self._evidence.tick_s, draft.now_s - record.isolated_s
        clean_s = self._clean_ticks(index, isolated_s) * self._evidence.tick_s
        is_blind = not view.findings.sees_isolated
        trusted = is_blind or bool(view.findings.trusted[index])
        # A new process may be healthy. If it is not, its second isolation lasts for the whole back-off.
        is_new = record.offences <= 1 and view.has_restarted(index)
        candidate = replace(
            self._return_of(draft, node, allowed),
            isolated_min_s=0.0
            if is_new or repair_returns.is_repaired(draft, node)
            else self._benefit.min_isolation_s(record, isolated_s),
            is_clean=is_blind or (trusted and clean_s >= clean_min_s),
            clean_s=clean_s,
            clean_min_s=clean_min_s,
        )
        refusal = guards.forbid_return(candidate)
        if refusal is None and is_blind:
            refusal = guards.forbid_return(self._as_probation(draft, view, candidate))
        if refusal is None:
            clean_for = "" if is_blind else f"clean for {clean_s:g} s, "
            restarted = "its health check failed and passes again, " if is_new else ""
            return f"{clean_for}{restarted}was out for {isolated_s:g} s"
        draft.refuse(refusal)
        if refusal.guard != allowed.forbidden_by or allowed.static:
            self._renew_if_due(draft, node, allowed, trusted=trusted)
        return None

    def _as_probation(self, draft: Draft, view: NodeView, candidate: ReturnCandidate) -> ReturnCandidate:
        """Add what the guards must know before a server that may still be bad gets real requests."""
        node = candidate.server
        state = draft.state
        host = self._evidence.hosts.bad_host_of(node, view, state)
        probation_s = PROBATIONS_MAX * self._probation_ticks * self._evidence.tick_s
        is_delayed = bool(host) and HostTrial(host, view, state).delays(
            node, draft.now_s, backoff_s=candidate.isolated_min_s, probation_s=probation_s
        )
        if is_delayed and not repair_returns.is_repaired(draft, node):
            return replace(candidate, untried_host=host)
        part = ServicePart(view, int(view.topology.service_of[view.topology.index[node]]))
        tokens = isolation.budget_state(self.policy, state, part, assessed=0, at_s=draft.now_s).tokens
        on_probation = sum(_is_on_probation(record) and part.has(name) for name, record in state.nodes.items())
        obstacles = (item for item in view.servers.obstacles if item.prevents is Prevented.PROBATION)
        drain_obstacle = next((item.text for item in obstacles if node in item.nodes), "")
        return replace(candidate, drain_obstacle=drain_obstacle, spare_tokens=tokens - on_probation)

    def _stay_for_repair(self, draft: Draft, node: str, allowed: AllowedActions) -> None:
        """Keep a node isolated until its repair is over, however long its isolation was to last."""
        refusal = guards.forbid_return(replace(self._return_of(draft, node, allowed), is_under_repair=True))
        if refusal is not None:
            draft.note(refusal)
        self._renew_if_due(draft, node, allowed, trusted=True)

    def _reduced_return_reason(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> str | None:
        """The same for a reduced node. Without evidence it is not renewed, and returns at its time limit."""
        record, candidate = draft.state.nodes[node], self._return_of(draft, node, allowed)
        recovery, window_s = self._recovery(view, view.topology.index[node], reduction.fault_of(record))
        if not recovery.has_evidence and draft.now_s >= record.until_s:
            reason = "its time limit has passed"
        elif record.zone is not None and record.zone not in draft.state.zones:
            reason = f"requests return to {record.zone}"
        else:
            reason, isolated_min_s = "it has recovered", max(record.backoff_s, window_s)
            candidate = replace(candidate, recovery=recovery, isolated_min_s=isolated_min_s)
        refusal = guards.forbid_return(candidate)
        if refusal is None:
            return reason
        draft.refuse(refusal)
        self._renew_if_due(draft, node, allowed, trusted=recovery.has_evidence)
        return None

    def _recovery(self, view: NodeView, index: int, fault: reduction.Fault) -> tuple[reduction.Recovery, float]:
        """How far a reduced node has recovered, and the length of the window that shows it."""
        longest = reduction.recovery(view, view.among([view.topology.nodes[index]]), view.group_of(index), fault)
        counts = view.findings.counts.named(fault.signal)
        if counts is not None and self._evidence.tick_s > TICK_MAX_S and view.active[index]:
            bad, requests = (float(values[index]) for values in view.findings.requests(fault.signal))
            middle = longest._replace(requests=requests, share=bad / requests if requests else 0.0)
            is_below_fault = middle.is_proven and middle.share < fault.share
            if is_below_fault and beyond_chance(middle.share, requests, expected=fault.share):
                return middle, counts.windows_s[counts.middle]
        return longest, reduction.window_s(view, fault)

    def _clean_ticks(self, index: int, waited_s: float) -> int:
        """For how many ticks a node has been clean; after the longest back-off it is enough that it does not look bad.

        The |g| of an unusual node may never fall below the re-admission value.
        """
        counters = self._evidence.detector.nodes
        return int((counters.clean if waited_s < self.policy.backoff_max_s else counters.calm)[index])

    def _manual_return_reason(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> str | None:
        """Why a node that an operator has isolated may return: its time limit has passed; None before that.

        Load balancers do not enforce the time limit, and a plant whose clock is fast or slow ends it too early or late.
        """
        record = draft.state.nodes[node]
        left_s, plant_left_s = record.left_s(draft.now_s, draft.clock_s), record.until_s - draft.now_s
        grace_s = 0.0 if view.has_balancer else self.policy.verify_s  # for a cluster that enforces the limit
        if left_s <= -grace_s or (left_s <= 0 and plant_left_s > self.policy.verify_s):
            refusal = guards.forbid_return(self._return_of(draft, node, allowed))
            if refusal is None:
                return "its time limit has passed"
            draft.note(refusal)
        elif left_s > plant_left_s + self.policy.verify_s:
            self._renew_if_due(draft, node, allowed, trusted=True)
        return None

    def _postpone(self, draft: Draft, refusal: Refusal, allowed: AllowedActions) -> None:
        """Keep a node isolated, and renew its time limit, so that the plant does not restore all waiting nodes."""
        draft.refuse(refusal)
        node = refusal.subject
        if draft.state.nodes[node].by == POLICY or draft.state.nodes[node].flapping:
            self._renew_if_due(draft, node, allowed, trusted=True)

    def _renew_if_due(self, draft: Draft, node: str, allowed: AllowedActions, *, trusted: bool) -> None:
        record = draft.state.nodes[node]
        runs_out = draft.now_s >= record.until_s - RENEW_BEFORE_S and (trusted or allowed.static or record.flapping)
        renewed_s = draft.now_s - self._renewed_at.get(node, -math.inf)
        if not (runs_out or node in self._evidence.renewals_due) or renewed_s < self.policy.verify_s:
            return
        self._renewed_at[node] = draft.now_s  # so that a failed renewal is not retried at every tick
        guard = allowed.renewals_forbidden_by
        if guard is not None:
            draft.refuse(Refusal("renew", guard, node, draft.now_s, record.until_s, draft.now_s))
            return
        key, ttl_s = f"renew-{draft.state.actions + 1}", self.policy.time_limit_s(record.backoff_s)
        details = known(until_clock_s=record.until_clock_s, weight_share=record.weight_share)
        draft.record(EventKind.RENEWAL_INTENDED, key=key, node=node, until_s=draft.now_s + ttl_s, **details)
        draft.act(IsolateNode(key, node, ttl_s, weight_share=record.weight_share))

    def _forget_if_gone(self, draft: Draft, node: str, record: NodeRecord) -> None:
        """Drop the record of a node that has been missing for longer than the longest back-off, or was replaced."""
        if record.replaces_first is not None and node in draft.state.settled_isolations():
            replacements.finish(draft, node)
            return
        away_s = draft.now_s - self._missed_since_s.setdefault(node, draft.now_s)
        if away_s >= self.policy.backoff_max_s and record.status in (NodeStatus.HEALTHY, NodeStatus.PROBATION):
            draft.record(EventKind.NODE_FORGOTTEN, node=node)
            for memory in (self._missed_since_s, self._forgiven_s, self._renewed_at):
                memory.pop(node, None)

    def _forgive(self, draft: Draft, node: str, record: NodeRecord, calm: int) -> None:
        """Forgive an offence after enough healthy evidence; time without evidence does not count."""
        if record.status is not NodeStatus.HEALTHY or record.offences == 0:
            self._forgiven_s.pop(node, None)
            return
        calm_s, forgiven_s = calm * self._evidence.tick_s, self._forgiven_s.get(node, 0.0)
        if calm_s < forgiven_s:  # it has looked bad since
            forgiven_s = 0.0
        if calm_s - forgiven_s >= self.policy.forgive_s:
            draft.record(EventKind.OFFENCE_FORGIVEN, node=node, offences=record.offences - 1)
            forgiven_s = calm_s
        self._forgiven_s[node] = forgiven_s


def nodes_with_partial_load(
    state: DurableState, policies: ServicePolicies, view: NodeView | None, now_s: float, tick_s: float
) -> frozenset[NodeId]:
    """The nodes that get only a part of their load, including those that are being restored.

    Args:
        state: has the isolated nodes and those on probation.
        policies: have the budgets and the length of a probation.
        view: the nodes at the latest tick; None before the first one.
        now_s: plant time.
        tick_s: length of a tick in plant time.
    """
    coming = {intent.node for intent in state.intents.values() if intent.kind is IntentKind.RESTORE}
    coming -= {node for node, record in state.nodes.items() if record.is_needed}
    back = {node: record.since_s for node, record in state.nodes.items() if _is_on_probation(record)}
    if not back or view is None or state.phase in (Phase.PAUSED, Phase.SAFE_MODE):  # in which nothing is changed
        return frozenset(coming | back.keys())
    for part in parts(view, back):
        policy = policies.of(part)
        budget = isolation.budget_state(policy, state, part, assessed=len(view.topology.nodes), at_s=now_s)
        budget.tokens = math.inf
        longest_s = PROBATIONS_MAX * isolation.lasting_ticks(policy.probation_ticks, tick_s) * tick_s
        for node in sorted(part.recorded or back, key=lambda node: (-back[node], node)):
            index = view.topology.index.get(node)
            if now_s - back[node] > longest_s:
                continue
            if (
                index is None or not view.active[index]
            ):  # it fails its health check, and is on probation when it is back
                coming.add(node)
            elif guards.forbid_isolation(policy, budget, index) is None:
                budget.add_isolated(index)
                coming.add(node)
    return frozenset(coming)


def earned_shares(state: DurableState, with_partial_load: Iterable[NodeId]) -> dict[NodeId, float]:
    """The share of its usual load of each of these nodes that gets more than it did at first."""
    records = {node: state.nodes[node] for node in with_partial_load if node in state.nodes}
    return {node: own.earned_share for node, own in records.items() if own.earned_share and _is_on_probation(own)}


def _is_on_probation(record: NodeRecord) -> bool:
    """Whether a node is on probation after a drain, can be spared, and has not shown its health; a reduced node has."""
    is_unproven = record.weight_share is None and record.earned_share != 1.0
    return record.status is NodeStatus.PROBATION and is_unproven and not record.is_needed


def _latest_return_s(draft: Draft, part: ServicePart) -> float | None:
    """Plant time at which the latest node was restored that is still in flight or on probation."""
    on_the_way = [intent.at_s for intent in part.intents(draft.state) if intent.kind is IntentKind.RESTORE]
    records = part.nodes(draft.state).values()
    on_probation = [record.since_s for record in records if record.status is NodeStatus.PROBATION]
    return max(on_the_way + on_probation, default=None)


def returns_in_outage(draft: Draft, part: ServicePart) -> list[EarlyReturn]:
    """The isolated nodes that return to a service that has no node in service.

    Slow servers are better than none, so back-off, rate limit and doubts about the evidence do not apply. The best node
    returns immediately. It may be down, so if there is still no node in service at the next tick, all others follow.
    Nodes isolated by an operator stay isolated.
    """
    state, view, index = draft.state, part.view, part.view.topology.index
    records = part.nodes(state)
    returning = [intent for intent in part.intents(state) if intent.kind is IntentKind.RESTORE]
    if any(intent.reply is None for intent in returning):
        return []  # the balancer has not answered yet
    isolated = sorted(
        (_gravity(view, index[node]), record.offences, record.isolated_s, node)
        for node, record in state.settled_isolations().items()
        if part.has(node) and (record.by == POLICY or record.flapping) and not view.is_held_by_others(node)
    )
    others_follow = returning or any(record.status is NodeStatus.PROBATION for record in records.values())
    return [EarlyReturn(node, ReturnCause.OUTAGE) for *_, node in (isolated if others_follow else isolated[:1])]


def _gravity(view: NodeView, node: int) -> float:
    gravity = view.findings.shown_score(node)
    return gravity if math.isfinite(gravity) else math.inf
