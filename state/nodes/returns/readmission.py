"""Decides when isolated nodes return, and which records are kept of them afterwards.

The cycle is that of a circuit breaker: a node stays out for a back-off, and then gets trial traffic on probation. An
isolation is a lease, which is renewed here while the node must stay out. Time in good health forgives a node's
*offences* (recent isolations) one by one. A node is *clean* while its outlier score is below the readmission threshold.

A node returns once it is clean and its back-off is over. At the end of a storm, a trial or a pause many nodes may
become ready together, so one returns at a time, the healthiest first, at the rate of isolations, and none while there
are more problems than when the last node returned.

A return needs a cause from `return_causes.py`, and must then pass the guards. `probation.py` takes over from there.

A long tick holds many requests, so with such ticks a reduced node returns as soon as the middle window shows its
recovery for certain.

Source: docs/isolation.md.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from metrics.observation import Prevented
from state.action import IsolateNode, Refusal
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, Actor, IntentKind, NodeRecord
from state.machine import event_fields as ev
from state.machine.return_causes import ReturnCause, first_cause
from state.machine.server_machine import ISOLATED, Stage
from state.nodes import isolation, reduction
from state.nodes.actions import offences, replacements
from state.nodes.actions.intents import restore
from state.nodes.actions.sessions import recovery_by_sessions
from state.nodes.effect.watch import EffectWatch
from state.nodes.evidence.chance import beyond_chance
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.host_faults import HostTrial
from state.nodes.guards import guards
from state.nodes.guards.candidate import ReturnCandidate, Turn
from state.nodes.guards.guards import AllowedActions, Guard
from state.nodes.isolation import RENEW_BEFORE_S, TICK_MAX_S, IsolationPolicy
from state.nodes.repair import returns as repair_returns
from state.nodes.returns import return_obstacles
from state.nodes.returns.early_returns import EarlyReturn
from state.nodes.returns.probation import PROBATIONS_MAX, Probation, is_unproven


class ReadmissionCandidate(NamedTuple):
    """A node that may return. The order of the fields sorts the healthiest node first."""

    gravity: float
    offences: int  # with failed probations
    isolated_s: float
    node: str
    reason: str
    by: Actor
    cause: ReturnCause


class Readmission:
    """The isolated nodes of one service. Its attributes are volatile; every durable change goes through the draft.

    Args:
        policy: that of the service.
        evidence: counted for all services.
        benefit: knows whose isolation did not help.
    """

    def __init__(self, policy: IsolationPolicy, evidence: Evidence, benefit: EffectWatch) -> None:
        self.policy = policy
        self._evidence = evidence
        self._effects = benefit
        self._forgiven_s: dict[str, float] = {}  # for how long a node was calm when its last offence was forgiven
        self._renewed_at: dict[str, float] = {}
        self._missing_since_s: dict[str, float] = {}  # nodes with a record that are missing from the plant
        self._returned_s: float | None = None  # when the latest node returned, including manual restorations
        self._problems_at_return = 0  # bad nodes and unhealthy KPIs at that time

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
            self._returned_s = latest_s
            self._problems_at_return = problem_count
        per_second, _ = self.policy.rate(int(np.count_nonzero(part.of(~part.view.not_serving()))))
        since_s = math.inf if self._returned_s is None else draft.now_s - self._returned_s
        is_due = since_s * per_second >= 1.0 - isolation.ROUNDING
        # New problems are blamed on the latest return only for as long as a probation takes.
        is_return_recent = since_s <= self._probation_ticks * self._evidence.tick_s
        problems_before = self._problems_at_return if is_return_recent else None
        for position, waiting in enumerate(ready):
            node = waiting.node
            turn = Turn(position, is_due, problem_count, problems_before)
            refusal = guards.forbid_return(replace(self._return_candidate(draft, node, allowed), turn=turn))
            if refusal is None:
                facts = self._effects.share(draft, part, node)
                restore(draft, node, waiting.reason, waiting.by, cause=waiting.cause, **facts)
            else:
                self._postpone(draft, refusal, allowed)

    def _return_candidate(self, draft: Draft, node: str, allowed: AllowedActions) -> ReturnCandidate:
        """The return of a node that need not prove its health."""
        record = draft.state.nodes[node]
        if node in self._evidence.replaced:  # it was another machine that flapped
            record = replace(record, flapping=False)
        failure = self._evidence.failed_actions.waiting(node, IntentKind.RESTORE, draft.now_s)
        return ReturnCandidate(node, record, self.policy, draft.now_s, allowed.forbidden_by, failure=failure)

    def _candidates(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> Iterator[ReadmissionCandidate]:
        """The nodes that may return as soon as the rate allows it."""
        detector = self._evidence.detector
        in_flight = draft.state.in_flight()
        for node, record in sorted(part.nodes(draft.state).items()):
            index = part.view.topology.index.get(node)
            if index is None:
                self._forget_if_gone(draft, node, record)
                continue
            self._missing_since_s.pop(node, None)
            offences.end_flapping(draft, node, self.policy)
            if node in in_flight:
                continue
            stage = draft.state.stage_of(node)
            if detector.doubted[index]:  # a storm or faulty sensors: nothing shows whether the node is healthy
                if stage in ISOLATED:
                    guard = allowed.suspected_by or Guard.STORM
                    self._postpone(draft, Refusal("restore", guard, node, 0.0, 0.0, draft.now_s), allowed)
                continue
            calm, clean = self._healthy_ticks(part.view, node, index, draft.now_s - record.since_s)
            self._forgive_offence(draft, node, record, calm)
            if stage is Stage.PROBATION:
                probation = Probation(self.policy, draft, part.view, node, self._evidence.tick_s)
                probation.advance(clean, may_act=allowed.forbidden_by is None)
            elif stage in ISOLATED:
                ready = self._candidate_if_ready(draft, part, node, allowed)
                if ready is not None:
                    yield ready

    def _healthy_ticks(self, view: NodeView, node: str, index: int, waited_s: float) -> tuple[int, int]:
        """For how many ticks a node has not looked bad, and for how many it has been clean."""
        detector = self._evidence.detector
        if node not in view.servers.has_backup:
            return int(detector.nodes.calm[index]), self._clean_ticks(index, waited_s)
        # It serves alone, and is judged as its group. Before its return, the group's requests were the backup's.
        group_calm = int(detector.clusters.calm[view.topology.cluster_of[index]])
        calm = min(group_calm, int(waited_s / self._evidence.tick_s))
        has_totals = view.findings.totals(int(view.topology.service_of[index]))
        return calm, calm if has_totals else 0

    def _candidate_if_ready(
        self, draft: Draft, part: ServicePart, node: str, allowed: AllowedActions
    ) -> ReadmissionCandidate | None:
        """The return of an isolated node; None if it stays isolated, which is recorded and renewed if necessary."""
        view = part.view
        if node in view.servers.disposable:
            self._await_replacement(draft, node, view, allowed)
            return None
        if repair_returns.must_stay_out(draft, node, self._evidence):
            self._keep_for_repair(draft, node, allowed)
            return None
        record = draft.state.nodes[node]
        cause = first_cause(self._return_causes(draft, view, node))
        if cause is None:
            self._keep_for_operator(draft, node, allowed)
            return None
        candidate = self._with_conditions(draft, part, self._return_candidate(draft, node, allowed), cause)
        refusal = guards.forbid_return(candidate)
        # With these causes nothing has shown that the server is healthy, so IACE must be able to drain it again.
        if refusal is None and cause in (ReturnCause.RESTARTED, ReturnCause.BACKOFF_OVER):
            refusal = guards.forbid_return(self._as_probation(draft, view, candidate))
        if refusal is not None:
            self._keep_isolated(draft, view, candidate, refusal, allowed)
            return None
        isolated_s = draft.now_s - record.isolated_s
        reason = cause.row.text.format(zone=record.zone, clean_s=candidate.clean_s, isolated_s=isolated_s)
        actor = record.by if _is_by_operator(record) else POLICY
        gravity = _gravity(view, view.topology.index[node])
        return ReadmissionCandidate(gravity, record.isolations, record.isolated_s, node, reason, actor, cause)

    def _return_causes(self, draft: Draft, view: NodeView, node: str) -> Iterator[ReturnCause]:
        """The causes for which an isolated node returns if the guards agree."""
        record = draft.state.nodes[node]
        index = view.topology.index[node]
        yield from repair_returns.causes(draft, node, view, self._evidence)
        if _is_by_operator(record):
            if self._is_order_over(draft, view, record):
                yield ReturnCause.TIME_LIMIT
            return
        if self._effects.was_ineffective(draft, node, record):
            yield ReturnCause.NO_HELP
        if draft.state.stage_of(node) is Stage.REDUCED:
            if draft.now_s >= record.until_s:
                recovery, _ = self._recovery(view, index, reduction.fault_of(record))
                if not recovery.has_evidence:  # with so few requests, it could never show that it has recovered
                    yield ReturnCause.TIME_LIMIT
            if record.zone is not None and record.zone not in draft.state.zones:
                yield ReturnCause.ZONE_RETURNS
            yield ReturnCause.RECOVERED
        elif view.findings.sees_isolated:  # a QECS node is still measured, but a drained server gets no requests
            yield ReturnCause.CLEAN
        else:
            # A new process may be healthy. If it is not, its second isolation lasts for the whole back-off.
            is_new = record.isolations <= 1 and view.has_restarted(index)
            yield ReturnCause.RESTARTED if is_new else ReturnCause.BACKOFF_OVER

    def _with_conditions(
        self, draft: Draft, part: ServicePart, candidate: ReturnCandidate, cause: ReturnCause
    ) -> ReturnCandidate:
        """Add what the guards ask of a return for this cause."""
        view = part.view
        node = candidate.server
        record = candidate.record
        index = view.topology.index[node]
        if cause is ReturnCause.RECOVERED:
            recovery, window_s = self._recovery(view, index, reduction.fault_of(record))
            # Until a whole window has passed, the window still has requests from before the lower weight.
            return replace(candidate, recovery=recovery, isolated_min_s=max(record.backoff_s, window_s))
        if _is_by_operator(record) or record.is_reduced:
            return candidate
        is_probed = self.policy.repair is not None and node in view.servers.addresses
        candidate = replace(
            candidate,
            is_down=return_obstacles.is_down(draft, self._evidence, node),
            awaits_probe=is_probed and self._evidence.starts.awaits_probes(draft.now_s),
            may_be_deployed=return_obstacles.may_be_deployed(draft, part, node),
            may_be_taken_over=node in view.servers.hiding_takeover and cause is not ReturnCause.NEW_SERVER,
        )
        # A restarted server needs no back-off, and neither does a server with no reason to be isolated any more.
        if cause not in (ReturnCause.CLEAN, ReturnCause.BACKOFF_OVER):
            return candidate
        isolated_s = draft.now_s - record.isolated_s
        clean_s = self._clean_ticks(index, isolated_s) * self._evidence.tick_s
        clean_min_s = self._probation_ticks * self._evidence.tick_s
        is_repaired = repair_returns.is_repaired(draft, node)
        is_clean = cause is not ReturnCause.CLEAN or bool(view.findings.trusted[index] and clean_s >= clean_min_s)
        return replace(
            candidate,
            isolated_min_s=0.0 if is_repaired else self._effects.min_isolation_s(record, isolated_s),
            is_clean=is_clean,
            clean_s=clean_s,
            clean_min_s=clean_min_s,
            recovery=recovery_by_sessions(view, node, record, self._evidence.own_faults),
        )

    def _keep_isolated(
        self, draft: Draft, view: NodeView, candidate: ReturnCandidate, refusal: Refusal, allowed: AllowedActions
    ) -> None:
        """Record the refusal of a return, and renew the isolation unless evidence that should exist is missing."""
        node = candidate.server
        index = view.topology.index[node]
        if _is_by_operator(candidate.record):
            draft.note(refusal)
            return
        draft.refuse(refusal)
        if candidate.record.is_reduced:
            recovery = candidate.recovery
            if recovery is None:
                recovery, _ = self._recovery(view, index, reduction.fault_of(candidate.record))
            self._renew_if_due(draft, node, allowed, trusted=recovery.has_evidence)
        elif refusal.guard != allowed.forbidden_by or allowed.static:
            trusted = not view.findings.sees_isolated or bool(view.findings.trusted[index])
            self._renew_if_due(draft, node, allowed, trusted=trusted)

    def _await_replacement(self, draft: Draft, node: str, view: NodeView, allowed: AllowedActions) -> None:
        """Keep a node isolated until it is deleted, and its isolation could be judged."""
        record = draft.state.nodes[node]
        isolated_s = draft.now_s - record.isolated_s
        if node in view.servers.deleted and isolated_s >= self._effects.min_isolation_s(record, isolated_s):
            replacements.finish(draft, node)
        else:
            self._renew_if_due(draft, node, allowed, trusted=True)

    def _as_probation(self, draft: Draft, view: NodeView, candidate: ReturnCandidate) -> ReturnCandidate:
        """Add what the guards must know before a server that may still be bad gets real requests."""
        node = candidate.server
        state = draft.state
        host = self._evidence.hosts.bad_host_of(node, view, state)
        probation_s = PROBATIONS_MAX * self._probation_ticks * self._evidence.tick_s
        # Of the servers on a bad host, one returns first. The others wait until it has shown that the host is healthy.
        if host:
            trial = HostTrial(host, view, state)
            is_delayed = trial.delays(node, draft.now_s, backoff_s=candidate.isolated_min_s, probation_s=probation_s)
            if is_delayed and not repair_returns.is_repaired(draft, node):
                return replace(candidate, untried_host=host)
        part = ServicePart(view, int(view.topology.service_of[view.topology.index[node]]))
        if return_obstacles.displaces_backup(draft, part, node) and not repair_returns.is_repaired(draft, node):
            return replace(candidate, displaces_backup=True)
        tokens = isolation.budget_state(self.policy, state, part, assessed=0, at_s=draft.now_s).tokens
        # Each server that is on probation already may fail it, and then needs a token for its next drain.
        on_probation = sum(is_unproven(state, name) and part.has(name) for name in state.nodes)
        return replace(candidate, drain_obstacle=_drain_obstacle(view, node), spare_tokens=tokens - on_probation)

    def _keep_for_repair(self, draft: Draft, node: str, allowed: AllowedActions) -> None:
        """Keep a node isolated until its repair is over, however long its isolation was to last."""
        refusal = guards.forbid_return(replace(self._return_candidate(draft, node, allowed), is_under_repair=True))
        if refusal is not None:
            draft.note(refusal)
        self._renew_if_due(draft, node, allowed, trusted=True)

    def _recovery(self, view: NodeView, index: int, fault: reduction.Fault) -> tuple[reduction.Recovery, float]:
        """How far a reduced node has recovered, and the length of the window that shows it."""
        only_this_node = view.among([view.topology.nodes[index]])
        longest = reduction.recovery(view, only_this_node, view.group_of(index), fault)
        counts = view.findings.counts.named(fault.signal)
        # With rare scrapes, the longest window would keep a recovered node reduced for long.
        has_long_ticks = self._evidence.tick_s > TICK_MAX_S
        if counts is not None and has_long_ticks and view.active[index]:
            all_bad, all_requests = view.findings.requests(fault.signal)
            bad = float(all_bad[index])
            requests = float(all_requests[index])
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
        ticks = counters.clean if waited_s < self.policy.backoff_max_s else counters.calm
        return int(ticks[index])

    def _is_order_over(self, draft: Draft, view: NodeView, record: NodeRecord) -> bool:
        """Whether the time limit of an operator's isolation has passed, and the plant will not end it in time.

        Load balancers do not enforce the time limit, and a plant whose clock is slow ends it too late.
        """
        left_s = record.left_s(draft.now_s, draft.clock_s)
        grace_s = 0.0 if view.has_balancer else self.policy.verify_s  # for a cluster that enforces the limit
        is_plant_late = left_s <= 0 and record.until_s - draft.now_s > self.policy.verify_s
        return left_s <= -grace_s or is_plant_late

    def _keep_for_operator(self, draft: Draft, node: str, allowed: AllowedActions) -> None:
        """Renew an operator's isolation if a plant with a fast clock would end it too early."""
        record = draft.state.nodes[node]
        left_at_plant_s = record.until_s - draft.now_s
        if record.left_s(draft.now_s, draft.clock_s) > left_at_plant_s + self.policy.verify_s:
            self._renew_if_due(draft, node, allowed, trusted=True)

    def _postpone(self, draft: Draft, refusal: Refusal, allowed: AllowedActions) -> None:
        """Keep a node isolated, and renew its time limit, so that the plant does not restore all waiting nodes."""
        draft.refuse(refusal)
        node = refusal.subject
        if not _is_by_operator(draft.state.nodes[node]):
            self._renew_if_due(draft, node, allowed, trusted=True)

    def _renew_if_due(self, draft: Draft, node: str, allowed: AllowedActions, *, trusted: bool) -> None:
        """Extend the time limit of an isolation shortly before it ends; `trusted` if evidence supports it."""
        record = draft.state.nodes[node]
        ends_soon = draft.now_s >= record.until_s - max(RENEW_BEFORE_S, self._evidence.tick_s)
        must_last = trusted or allowed.static or record.flapping
        is_due = (ends_soon and must_last) or node in self._evidence.renewals_due
        ttl_s = self.policy.time_limit_s(record.backoff_s, self._evidence.tick_s)
        # Without evidence, the isolation is left to expire, but not before the end of its back-off.
        backoff_end_s = record.isolated_s + record.backoff_s
        if ends_soon and not is_due and record.until_s < backoff_end_s:
            is_due = True
            ttl_s = min(ttl_s, backoff_end_s + RENEW_BEFORE_S - draft.now_s)
        since_renewal_s = draft.now_s - self._renewed_at.get(node, -math.inf)
        if not is_due or since_renewal_s < self.policy.verify_s:
            return
        self._renewed_at[node] = draft.now_s  # so that a failed renewal is not retried at every tick
        guard = allowed.renewals_forbidden_by
        if guard is not None:
            draft.refuse(Refusal("renew", guard, node, draft.now_s, record.until_s, draft.now_s))
            return
        key = f"renew-{draft.state.actions + 1}"
        draft.record(
            ev.RenewalIntended,
            key=key,
            node=node,
            until_s=draft.now_s + ttl_s,
            until_clock_s=record.until_clock_s,
            weight_share=record.weight_share,
        )
        draft.act(IsolateNode(key, node, ttl_s, weight_share=record.weight_share))

    def _forget_if_gone(self, draft: Draft, node: str, record: NodeRecord) -> None:
        """Drop the record of a node that has been missing for longer than the longest back-off, or was replaced."""
        if record.replaces_first is not None and node in draft.state.settled_isolations():
            replacements.finish(draft, node)
            return
        away_s = draft.now_s - self._missing_since_s.setdefault(node, draft.now_s)
        if away_s >= self.policy.backoff_max_s and not draft.state.is_out(node):
            draft.record(ev.NodeForgotten, node=node)
            for memory in (self._missing_since_s, self._forgiven_s, self._renewed_at):
                memory.pop(node, None)

    def _forgive_offence(self, draft: Draft, node: str, record: NodeRecord, calm: int) -> None:
        """Forgive an offence after enough healthy evidence; time without evidence does not count."""
        if draft.state.is_withheld(node) or record.offences == 0:
            self._forgiven_s.pop(node, None)
            return
        calm_s = calm * self._evidence.tick_s
        forgiven_s = self._forgiven_s.get(node, 0.0)
        if calm_s < forgiven_s:  # it has looked bad since
            forgiven_s = 0.0
        if calm_s - forgiven_s >= self.policy.forgive_s:
            draft.record(ev.OffenceForgiven, node=node, offences=record.offences - 1)
            forgiven_s = calm_s
        self._forgiven_s[node] = forgiven_s


def _is_by_operator(record: NodeRecord) -> bool:
    """Whether an isolation is an operator's, and so ends by a command or at its time limit."""
    return record.by != POLICY and not record.flapping


def _drain_obstacle(view: NodeView, node: str) -> str:
    """Why the balancer could not drain the server again if it failed its probation; "" if it could."""
    for obstacle in view.servers.obstacles:
        if obstacle.prevents is Prevented.PROBATION and node in obstacle.nodes:
            return obstacle.text
    return ""


def _latest_return_s(draft: Draft, part: ServicePart) -> float | None:
    """Plant time of the latest return that is still in flight or on probation; None if there is none."""
    on_the_way = [intent.at_s for intent in part.intents(draft.state) if intent.kind is IntentKind.RESTORE]
    records = part.nodes(draft.state)
    on_probation = [record.since_s for node, record in records.items() if draft.state.is_on_probation(node)]
    return max(on_the_way + on_probation, default=None)


def returns_in_outage(draft: Draft, part: ServicePart) -> list[EarlyReturn]:
    """The isolated nodes that return to a service that has no node in service.

    Slow servers are better than none, so back-off, rate limit and doubts about the evidence do not apply. The best node
    returns immediately. It may be down, so if there is still no node in service at the next tick, all others follow.
    Nodes isolated by an operator stay isolated.
    """
    state = draft.state
    view = part.view
    index = part.view.topology.index
    records = part.nodes(state)
    returning = [intent for intent in part.intents(state) if intent.kind is IntentKind.RESTORE]
    if any(intent.reply is None for intent in returning):
        return []  # the balancer has not answered yet
    ranked = []
    for node, record in state.settled_isolations().items():
        if part.has(node) and not _is_by_operator(record) and not view.is_held_by_others(node):
            ranked.append((_gravity(view, index[node]), record.isolations, record.isolated_s, node))
    best_first = [node for *_, node in sorted(ranked)]
    has_tried_one = returning or any(map(state.is_on_probation, records))
    nodes = best_first if has_tried_one else best_first[:1]
    return [EarlyReturn(node, ReturnCause.OUTAGE) for node in nodes]


def _gravity(view: NodeView, node: int) -> float:
    """The score that orders the returns. A node without a score comes last."""
    gravity = view.findings.shown_score(node)
    return gravity if math.isfinite(gravity) else math.inf
