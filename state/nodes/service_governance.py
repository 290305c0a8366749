"""Decides which nodes of one service are isolated, and why others are not.

Each cluster has one isolation at a time, and its other nodes are then confirmed again unless they exceed twice the
critical value, because one bad node raises the gravity of its healthy peers. Services have separate budgets and rate
limits, and are judged separately. Where a limit forbids a drain, the node gets a lower weight: see `reduction.py`.
Where the others may lack the capacity, its weight is lowered in steps: see `capacity.py`.

Source: docs/model.md sections 3 and 5, docs/isolation.md.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Floats, NodeId, ServiceId
from state.action import BUDGET_GUARDS, SAFETY_GUARDS, WATCHING_GUARDS, ExemptionKind, Guard, IsolateNode, Refusal
from state.governor_inputs import Draft, NodeView, ServicePart, known
from state.journal.records import POLICY, Actor, IntentKind, NodeStatus
from state.machine.event import EventKind
from state.nodes import isolation, reduction, zones
from state.nodes.bad_nodes import PULLED_MAX
from state.nodes.benefit import BenefitWatch, Evidence
from state.nodes.capacity import CapacityWatch
from state.nodes.isolation import AllowedActions, BudgetState, IsolationPolicy, Mode
from state.nodes.readmission import Readmission, restore
from state.nodes.reduction import Reduction, ReductionWatch

FAR_WORSE = 6.0  # times the harm; nodes that are about equally bad never take turns
TRIAL_S = 60.0  # for which a readmitted node keeps its place among the isolated ones, in case it fails again
MINUTE_S = 60.0
MINUTE_MIN = 10  # isolations in all services together that are always allowed within a minute
BACKUP_BAD = "its backup is bad too"
CAUGHT_UP = "it is as quick as its peers again: its requests had only queued by chance"
LIMITS = BUDGET_GUARDS | {Guard.LOAD}  # where one of these forbids a drain, the node may get a lower weight


@dataclass(frozen=True, slots=True)
class IsolationOrder:
    """Who orders an isolation, why, and for how long; by default the policy does.

    Attributes:
        actor: the policy, or an operator, whose isolation ends manually or by its time limit.
        reason: "" to take the reason from the evidence.
        for_s: duration; None for the policy's own.
        approver: the operator who approved an isolation by the policy.
        is_next_step: whether it continues an isolation that began with a lower weight, see `capacity.py`.
    """

    actor: Actor = POLICY
    reason: str = ""
    for_s: float | None = None
    approver: Actor | None = None
    is_next_step: bool = False


class ServiceGovernance:
    """Governs the nodes of one service. Its attributes are volatile; every durable change goes through the draft.

    Args:
        policy: that of the service.
        service: its name.
        evidence: counted for all services.
    """

    def __init__(self, policy: IsolationPolicy, service: ServiceId, evidence: Evidence) -> None:
        self.policy = policy
        self._evidence = evidence
        self._detector = evidence.detector
        # Since when a dry run counts these nodes as isolated, and whether as reduced.
        self._simulated: dict[NodeId, tuple[float, bool]] = {}
        self._reductions = ReductionWatch(policy, evidence)
        self._benefit = BenefitWatch(policy, service, evidence)
        self._capacity = CapacityWatch(policy, evidence)
        self.readmission = Readmission(policy, evidence, self._benefit)

    def change_policy(self, policy: IsolationPolicy) -> None:
        """Apply another policy, since the size of the service has changed."""
        self.policy = self._benefit.policy = self._reductions.policy = self.readmission.policy = policy
        self._capacity.policy = policy

    @property
    def has_dry_run_isolations(self) -> bool:
        """Whether a dry run counts any node as isolated."""
        return bool(self._simulated)

    def isolate(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> None:
        """Check whether earlier isolations helped, and isolate nodes that are confirmed to be bad."""
        allowed = self._allowed_in_service(draft, part, allowed)
        if allowed.forbidden_by is None and not np.count_nonzero(part.of(self._detector.suspect)):
            self._benefit.advance(draft, part, has_price=self._capacity.is_in_debt)
        # Only confirmed bad nodes are isolated. A dry run must also update its simulated isolations at every tick.
        if draft.state.wells or self._is_simulated(allowed):
            budget = self.current_budget(draft, part)
            self._isolate(draft, budget, part, allowed)
            self._refuse_clusters(draft, budget, part)
        if allowed.forbidden_by is None and not self._is_simulated(allowed):
            self._drain_reduced(draft, part, allowed)
            if draft.state.zones or self._detector.confirmed_clusters().size:
                self._shift_zones(draft, part)
                self._fail_over(draft, part)

    def zone_shifts(self, draft: Draft, part: ServicePart) -> zones.ZoneShifts:
        """What decides on the zones of the service."""
        return zones.ZoneShifts(self.policy, draft, part, self._evidence, self.current_budget(draft, part))

    def return_capacity(self, draft: Draft, part: ServicePart) -> None:
        """End the isolations and probations that cost users more than they save, and those of unlucky nodes."""
        for overload in self._capacity.overloads(draft, part):
            record = draft.state.nodes[overload.node]
            if record.status is NodeStatus.PROBATION:
                draft.record(EventKind.NODE_READMITTED, node=overload.node, reason=reduction.OTHERS_BUSY)
                continue
            if record.zone in draft.state.zones:
                zones.end(draft, record.zone, reduction.OTHERS_BUSY, left_alone_by=POLICY)
            harms = {"harm_before_s": overload.before_s, "harm_after_s": overload.now_s}
            restore(draft, overload.node, reduction.OTHERS_BUSY, POLICY, outage=True, is_withdrawn=True, **harms)
        for node in self._capacity.caught_up(draft, part):
            if node not in draft.state.in_flight():
                restore(draft, node, CAUGHT_UP, POLICY, outage=True, is_withdrawn=True)

    def end_useless_reductions(self, draft: Draft, part: ServicePart) -> None:
        """Give reduced nodes their full weight now if the others cannot take their requests, or do not get them."""
        view = part.view
        reasons = {node: self._reductions.reason_to_end(draft, part, node) for node in _reduced(draft, part)}
        for node, reason in reasons.items():
            zone = draft.state.nodes[node].zone
            if reason is None:
                continue
            if zone in draft.state.zones:
                zones.end(draft, zone, reason, left_alone_by=POLICY)
            has_others = np.count_nonzero(part.of(view.active & ~view.reduced))
            if reason == reduction.OTHERS_BAD and has_others and not self._reductions.has_settled(draft, view, node):
                self._benefit.notice_others_bad(draft, part, node)
            still_bad = reduction.remaining_fault(draft, view, node)
            restore(draft, node, reason, POLICY, outage=True, **known(still_bad=still_bad))

    def readmit(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> None:
        """Restore isolated nodes, renew the isolation of others, and end probations."""
        self.readmission.advance(draft, part, self._allowed_in_service(draft, part, allowed))

    def isolate_for_operator(
        self, draft: Draft, part: ServicePart, index: int, allowed: AllowedActions, order: IsolationOrder
    ) -> Refusal | None:
        """Carry out an isolation that an operator has ordered or approved; returns the refusal if a guard forbids."""
        view, budget = part.view, self.current_budget(draft, part)
        node, planned = view.topology.nodes[index], None
        is_out = bool(budget.out[index] or not view.active[index] or node in draft.state.in_flight())
        refusal = self._forbid_by_exemption(draft, view, index)
        if order.approver is None:
            guard = Guard.IN_FLIGHT if is_out else allowed.forbidden_by
            refusal = refusal or self._forbid_by_budgets(budget, view, index)
        else:
            is_bad = node in view.reading.signals.has_backup and self._evidence.in_bad_cluster(view)[index]
            is_bad |= self._detector.confirmed()[index]
            guard = Guard.NOT_BAD if is_out or not is_bad else None
            allowed = self._allowed_in_service(draft, part, allowed)
            refusal = refusal or self._forbid(budget, view, index, allowed)
            if not self._is_simulated(allowed):
                planned = self._reduction_instead(draft, budget, part, index, refusal, allowed)
            if refusal is None or planned is not None:
                refusal = self._forbid_by_rate(draft, view, node)
        if guard is not None:
            return self._refusal(view, index, guard, draft.now_s)
        if refusal is None:
            self._intend_isolation(draft, budget, part, index, order, planned)
        return refusal

    def _refusal(self, view: NodeView, index: int, guard: Guard, at_s: float, times: float = 1.0) -> Refusal:
        """A refusal to isolate the node at this index, with its |g|, and so many times the critical value."""
        limit = times * self.policy.gravity_critical
        return Refusal("isolate", guard, view.topology.nodes[index], float(view.reading.gravity[index]), limit, at_s)

    def current_budget(self, draft: Draft, part: ServicePart) -> BudgetState:
        """The figures that the budgets check."""
        assessed = int(
            np.count_nonzero(part.of(self._detector.assessed_nodes | (part.view.reduced & part.view.active)))
        )
        return isolation.budget_state(self.policy, draft.state, part, assessed=assessed, at_s=draft.now_s)

    def _allowed_in_service(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> AllowedActions:
        """What the controller's state and a pause of this service allow."""
        record = draft.state.services.get(part.name)
        if allowed.forbidden_by is not None or record is None or record.pause is None:
            return allowed
        return replace(allowed, forbidden_by=Guard.PAUSED, static=True)

    def _is_simulated(self, allowed: AllowedActions) -> bool:
        return allowed.forbidden_by in WATCHING_GUARDS or self.policy.mode is Mode.OBSERVE

    def _isolate(self, draft: Draft, budget: BudgetState, part: ServicePart, allowed: AllowedActions) -> None:
        view, topology, gravity = part.view, part.view.topology, part.view.reading.gravity
        on_trial = self._harm_on_trial(draft, part)
        if self._is_simulated(allowed):
            self._add_simulated(budget)
        candidates = np.flatnonzero(part.of(self._detector.confirmed() & view.active & ~budget.out & ~budget.reduced))
        waiting = {intent.node for intent in part.intents(draft.state)} | draft.state.requests.keys()
        busy = {int(topology.cluster_of[topology.index[node]]) for node in waiting if node in topology.index}
        for index in worst_first(candidates, gravity):
            node, cluster, value = topology.nodes[index], int(topology.cluster_of[index]), float(gravity[index])
            refusal = (
                self._forbid_by_operators(draft, part, index)
                or self._benefit.forbid(draft, view, index)
                or self._forbid_during_trials(budget, view, index, on_trial)
                or self._forbid(budget, view, index, allowed, busy=cluster in busy and node not in waiting)
                or self._forbid_by_mode(draft, view, index)
            )
            is_at_limit = refusal is not None and refusal.guard in BUDGET_GUARDS
            gives_way = is_at_limit and self._return_better(draft, budget, part, index, allowed)
            planned = None if gives_way else self._reduction_instead(draft, budget, part, index, refusal, allowed)
            if planned is not None and self._is_simulated(allowed):
                guard = allowed.forbidden_by or Guard.OBSERVE_ONLY
                refusal = Refusal("reduce", guard, node, planned.weight_share, 1.0, draft.now_s)
            elif planned is not None:
                refusal = self._forbid_by_mode(draft, view, index)
            elif is_at_limit and topology.clusters[cluster] in draft.state.zones:  # it waits for its step
                refusal = self._refusal(view, index, Guard.ZONE_SHIFT, draft.now_s)
            if refusal is not None and refusal.guard is Guard.DRY_RUN and self._mode(view, index) is Mode.OBSERVE:
                refusal = replace(refusal, guard=Guard.OBSERVE_ONLY)  # a daemon would not act either
            if refusal is None:
                refusal = self._isolate_within_capacity(draft, budget, part, index, planned)
            if refusal is not None:
                self._refuse(draft, refusal, value)
                if view.reading.watched_because(index):
                    continue  # it stays in service in any mode, and must not keep others from being isolated
                if refusal.guard in WATCHING_GUARDS:
                    budget.add_isolated(index, is_reduced=planned is not None)
                    self._simulated[node] = draft.now_s, planned is not None
                elif refusal.guard is Guard.APPROVAL:
                    self._request_approval(draft, part, index, planned)
                elif not gives_way:
                    continue
            busy.add(cluster)

    def _isolate_within_capacity(
        self, draft: Draft, budget: BudgetState, part: ServicePart, index: int, planned: Reduction | None
    ) -> Refusal | None:
        """Drain a node, or reduce it as `planned`; or take a step towards that. Returns a refusal if none is safe."""
        view, target = part.view, 0.0 if planned is None else planned.weight_share
        record = draft.state.nodes.get(view.topology.nodes[index])
        is_reduced = record is not None and record.is_reduced
        share = self._capacity.share_to_keep(draft, view, index, target)
        if share != target:
            fault = reduction.fault_of(record) if record and is_reduced else reduction.worst_fault(view, index)
            if share is None or fault is None:
                is_settling = self._capacity.is_settling(draft, view, index)
                return self._refusal(view, index, Guard.LOOK_AGAIN if is_settling else Guard.CAPACITY, draft.now_s)
            planned = Reduction(share, *fault, instead_of=planned and planned.instead_of)
        order = IsolationOrder(is_next_step=is_reduced and self._capacity.is_in_steps(view.topology.nodes[index]))
        self._intend_isolation(draft, budget, part, index, order, planned, None if share == target else target)
        return None

    def _reduction_instead(
        self,
        draft: Draft,
        budget: BudgetState,
        part: ServicePart,
        index: int,
        refusal: Refusal | None,
        allowed: AllowedActions,
    ) -> Reduction | None:
        """The reduction that takes the place of a drain that a limit has refused; None if there is none."""
        if refusal is None or refusal.guard not in LIMITS or allowed.forbidden_by not in (None, *WATCHING_GUARDS):
            return None
        if part.intents(draft.state) or part.view.reading.watched_because(index):
            return None
        planned = self._reductions.plan(draft, budget, part.view, index)
        return None if planned is None else planned._replace(instead_of=refusal.guard)

    def _drain_reduced(self, draft: Draft, part: ServicePart, allowed: AllowedActions) -> None:
        """Take the next step for a reduced node that is still bad, or drain it once the limits allow that."""
        view, records = part.view, part.nodes(draft.state)
        for node in _reduced(draft, part):
            if part.intents(draft.state):
                return
            index, budget = view.topology.index[node], self.current_budget(draft, part)
            if self._capacity.is_in_steps(node):
                self._take_next_step(draft, budget, part, index, allowed)
                continue
            if any(record.status is NodeStatus.PROBATION for record in records.values()):  # it may need the place
                continue
            is_bad = view.assessed()[index] and view.reading.gravity[index] > self.policy.gravity_critical
            if not is_bad or records[node].zone is not None or node in draft.state.left_in:
                continue
            refusal = self._forbid_by_operators(draft, part, index) or self._forbid(budget, view, index, allowed)
            if not (refusal or self._forbid_by_mode(draft, view, index)):
                self._isolate_within_capacity(draft, budget, part, index, None)

    def _take_next_step(
        self, draft: Draft, budget: BudgetState, part: ServicePart, index: int, allowed: AllowedActions
    ) -> None:
        """Lower a node's weight further, or drain it, if its latest step has helped."""
        view, record = part.view, draft.state.nodes[part.view.topology.nodes[index]]
        target = self._capacity.next_target(draft, view, index)
        if target is None or view.topology.nodes[index] in draft.state.left_in:
            return
        if self._forbid_by_operators(draft, part, index) or self._forbid_by_mode(draft, view, index):
            return
        if target == 0.0 and self._forbid(budget, view, index, allowed):
            target = self.policy.reduced_share
        if target < (record.weight_share or 0.0):
            planned = Reduction(target, *reduction.fault_of(record)) if target else None
            self._isolate_within_capacity(draft, budget, part, index, planned)

    def _shift_zones(self, draft: Draft, part: ServicePart) -> None:
        """Start, continue and end the shifts of bad zones."""
        view, shifts = part.view, self.zone_shifts(draft, part)
        shifts.propose()
        for index, planned in shifts.advance():
            node = view.topology.nodes[index]
            refusal = self._forbid_by_operators(draft, part, index) or self._forbid_by_rate(draft, view, node)
            if refusal is None and node not in draft.state.in_flight():
                order = IsolationOrder(reason=f"its zone {planned.zone} is bad as a whole")
                self._intend_isolation(draft, shifts.budget, part, index, order, planned)

    def _fail_over(self, draft: Draft, part: ServicePart) -> None:
        """Drain the only active node of a bad group in favour of its backup, and end that if the backup is as bad."""
        view, mode = part.view, Mode(self.policy.backup_mode)
        is_bad = part.of(self._evidence.in_bad_cluster(view))
        if part.intents(draft.state) or self.policy.absolute_max == 0:
            return
        for node, record in part.nodes(draft.state).items():
            has_settled = record.status is NodeStatus.ISOLATED and self._reductions.has_settled(draft, view, node)
            if record.to_backup and record.by == POLICY and has_settled and np.count_nonzero(is_bad & view.active):
                restore(draft, node, BACKUP_BAD)
                zones.leave_alone(draft, node, BACKUP_BAD)
        for index in np.flatnonzero(is_bad & view.among(view.reading.signals.has_backup)).tolist():
            node = view.topology.nodes[index]
            refusal = self._forbid_by_operators(draft, part, index) or self._forbid_by_rate(draft, view, node)
            if refusal is not None or mode is Mode.OBSERVE:
                continue
            earlier = draft.state.nodes.get(node)  # an approval lasts until the node has passed its probation
            is_approved = (
                earlier and earlier.to_backup and earlier.by == POLICY and earlier.status is NodeStatus.PROBATION
            )
            if Mode.APPROVE in (mode, self.policy.mode) and not is_approved:
                self._request_approval(draft, part, index, None)
            else:
                self._intend_isolation(draft, self.current_budget(draft, part), part, index, IsolationOrder())

    def _add_simulated(self, budget: BudgetState) -> None:
        """Count the nodes as isolated that a dry run would have isolated, since the budgets depend on them.

        A node returns when it is clean and a first back-off is over. The effect on other nodes is not simulated.
        """
        probation_ticks = isolation.lasting_ticks(self.policy.probation_ticks, self._evidence.tick_s)
        for node, (since_s, is_reduced) in list(self._simulated.items()):
            index = budget.topology.index.get(node)
            is_clean = index is not None and self._detector.nodes.clean[index] >= probation_ticks
            if index is None or (is_clean and budget.at_s - since_s >= self.policy.backoff_s(node, 1)):
                del self._simulated[node]
            elif not budget.out[index]:
                budget.add_isolated(index, is_reduced=is_reduced)

    def _harm_on_trial(self, draft: Draft, part: ServicePart) -> dict[int, float]:
        """The nodes on probation that have done harm before, and have not been clean for a minute since, by index."""
        index, clean_s = part.view.topology.index, self._detector.nodes.clean * self._evidence.tick_s
        return {
            index[node]: record.harm
            for node, record in part.nodes(draft.state).items()
            if record.status is NodeStatus.PROBATION
            and record.harm is not None
            and node in index
            and clean_s[index[node]] < TRIAL_S
        }

    def _forbid_during_trials(
        self, budget: BudgetState, view: NodeView, index: int, on_trial: Mapping[int, float]
    ) -> Refusal | None:
        """Refuse an isolation while a node is on trial that may have to be isolated again and does far more harm."""
        own_harm = isolation.harm(view.reading, index) if on_trial else None
        worse = [node for node, value in on_trial.items() if own_harm is not None and value >= FAR_WORSE * own_harm]
        if not worse or index in worse:
            return None
        refusal = isolation.forbid_isolation(self.policy, budget.exchanged(leaving=worse), index)
        return refusal if refusal is not None and refusal.guard in BUDGET_GUARDS else None

    def _return_better(
        self, draft: Draft, budget: BudgetState, part: ServicePart, index: int, allowed: AllowedActions
    ) -> bool:
        """Restore an isolated node that did far less harm than the one at this index does, which needs its place.

        The worse node is isolated once the other one serves, so that there are never fewer nodes than the limit allows.
        """
        view, topology, own_harm = part.view, part.view.topology, isolation.harm(part.view.reading, index)
        if own_harm is None or any(intent.kind is IntentKind.RESTORE for intent in part.intents(draft.state)):
            return False
        better = sorted(
            (record.harm, node)
            for node, record in draft.state.settled_isolations().items()
            if part.has(node) and record.by == POLICY and not record.is_reduced and not view.is_drained(node)
            if record.harm is not None and own_harm >= FAR_WORSE * record.harm
        )
        for _, node in better:
            after = budget.exchanged(returning=[topology.index[node]])
            if not (self._forbid(after, view, index, allowed) or self._forbid_by_mode(draft, view, index)):
                restore(draft, node, f"{topology.nodes[index]} is worse, and only one of them may be out")
                return True
        return False

    def _mode(self, view: NodeView, index: int) -> Mode:
        return Mode.OBSERVE if view.reading.watched_because(index) else self.policy.mode

    def _forbid_by_mode(self, draft: Draft, view: NodeView, index: int) -> Refusal | None:
        """Refuse an isolation because of the service's mode, or of the rate of all services."""
        mode = self._mode(view, index)
        if mode is Mode.ACT:
            return self._forbid_by_rate(draft, view, view.topology.nodes[index])
        guard = Guard.OBSERVE_ONLY if mode is Mode.OBSERVE else Guard.APPROVAL
        return self._refusal(view, index, guard, draft.now_s)

    def _forbid_by_rate(self, draft: Draft, view: NodeView, node: NodeId) -> Refusal | None:
        """Refuse one more isolation if the controller has isolated too many nodes of all services in this minute."""
        if len(view.topology.services) == 1:
            return None
        records = draft.state.nodes.values()
        count = sum(record.by == POLICY and draft.now_s - record.isolated_s < MINUTE_S for record in records) + 1
        limit = max(MINUTE_MIN, self.policy.minute_share_max * len(view.topology.nodes))
        return Refusal("isolate", Guard.MINUTE_RATE, node, count, limit, draft.now_s) if count > limit else None

    def _request_approval(self, draft: Draft, part: ServicePart, index: int, planned: Reduction | None) -> None:
        """Request approval of an isolation, unless it is already requested."""
        view, node = part.view, part.view.topology.nodes[index]
        if node not in draft.state.requests:
            draft.record(
                EventKind.ISOLATION_REQUESTED,
                node=node,
                service=part.name,
                cluster=view.topology.clusters[view.topology.cluster_of[index]],
                reason=_fault_text(view, index) or "",
                until_s=draft.now_s + zones.APPROVAL_MAX_S,
                **known(weight_share=planned and planned.weight_share),
                **known(to_backup=node in view.reading.signals.has_backup or None),
            )

    def _forbid_by_budgets(self, budget: BudgetState, view: NodeView, index: int) -> Refusal | None:
        """Refuse an isolation that exceeds a budget or would overload the others; this applies to operators, too."""
        if view.topology.nodes[index] in view.reading.signals.has_backup and self.policy.absolute_max != 0:
            return None  # as many nodes serve afterwards
        refusal = isolation.forbid_isolation(self.policy, budget, index)
        if refusal is not None or self.policy.load_max is None:
            return refusal
        return isolation.forbid_overload(self.policy.load_max, view.reading.load(), view.active, budget, index)

    def _forbid(
        self, budget: BudgetState, view: NodeView, index: int, allowed: AllowedActions, *, busy: bool = False
    ) -> Refusal | None:
        deviating = self._detector.clusters.bad[budget.topology.cluster_of[index]]
        if deviating and not self.policy.storm_by_cluster:
            # The whole cluster deviates, so its nodes look bad compared with others without being the cause.
            return self._refusal(view, index, Guard.CLUSTER_WELL, budget.at_s)
        refusal = self._forbid_by_budgets(budget, view, index)
        if refusal is None and busy and view.reading.gravity[index] <= PULLED_MAX * self.policy.gravity_critical:
            refusal = self._refusal(view, index, Guard.LOOK_AGAIN, budget.at_s, PULLED_MAX)
        if refusal is None and allowed.forbidden_by is not None:
            refusal = self._refusal(view, index, allowed.forbidden_by, budget.at_s)
        return refusal

    def _forbid_by_operators(self, draft: Draft, part: ServicePart, index: int) -> Refusal | None:
        """Refuse to isolate a node that is exempt, or that an announced deployment has started."""
        service, view = draft.state.services.get(part.name), part.view
        refusal = self._forbid_by_exemption(draft, view, index)
        if refusal is not None or service is None or service.deployment is None:
            return refusal
        node, up_s, running_s = (
            view.topology.nodes[index],
            view.reading.up_s(index),
            draft.now_s - service.deployment.since_s,
        )
        return Refusal("isolate", Guard.DEPLOYMENT, node, up_s, running_s, draft.now_s) if up_s < running_s else None

    def _forbid_by_exemption(self, draft: Draft, view: NodeView, index: int) -> Refusal | None:
        exemption = draft.state.exemptions.get(view.topology.nodes[index])
        if exemption is None or not exemption.holds(draft.now_s, draft.clock_s):
            return None
        guard = Guard.VETO if exemption.kind is ExemptionKind.VETO else Guard.MAINTENANCE
        return self._refusal(view, index, guard, draft.now_s)

    def _intend_isolation(
        self,
        draft: Draft,
        budget: BudgetState,
        part: ServicePart,
        index: int,
        order: IsolationOrder,
        planned: Reduction | None = None,
        target: float | None = None,
    ) -> None:
        """Start a drain, or the `planned` reduction; `target` is the share that further steps are to reach."""
        view, topology, policy, state = part.view, part.view.topology, self.policy, draft.state
        node, gravity = topology.nodes[index], float(view.reading.gravity[index])
        gravity = gravity if np.isfinite(gravity) else 0.0  # the journal holds finite numbers only
        budget.add_isolated(index, is_reduced=planned is not None)
        budget.tokens += order.is_next_step  # all steps together are one isolation
        self._evidence.renewals_due.discard(node)
        self._capacity.begin(draft, view, index, target)
        record = state.nodes.get(node)
        offence = (record.offences if record else 0) + (order.actor == POLICY and not order.is_next_step)
        parts = view.reading.parts(index)
        worst = reduction.Fault(max(parts, key=parts.__getitem__, default=""), 0.0)
        window_s = max(reduction.window_s(view, worst), isolation.WINDOW_TICKS * self._evidence.tick_s)
        backoff_s = policy.backoff_s(node, offence, window_s if planned is None else 0.0)
        ttl_s = order.for_s if order.for_s is not None else self.readmission.ttl_s(backoff_s)
        key = f"isolate-{state.actions + 1}"
        limits = {} if order.for_s is None else draft.on_clock(until=order.for_s)
        figures: dict[str, object] = {}
        own_harm = None
        if order.is_next_step and record is not None:
            figures = known(
                signals=record.signals, share_before=record.share_before, share_without=record.share_without
            )
            figures, own_harm = {**figures, "is_next_step": True}, record.harm
        elif order.actor == POLICY:
            figures, own_harm = self._benefit.figures(draft, part, index), isolation.harm(view.reading, index)
        reason = (
            order.reason
            or _fault_text(view, index)
            or f"|g| {gravity:.2f} above {policy.gravity_critical:g} for {int(self._detector.nodes.bad[index])} ticks"
        )
        draft.record(
            EventKind.ISOLATION_INTENDED,
            key=key,
            node=node,
            cluster=topology.clusters[topology.cluster_of[index]],
            gravity=gravity,
            components=parts,
            until_s=draft.now_s + ttl_s,
            offence=offence,
            backoff_s=backoff_s,
            by=order.actor,
            tokens=budget.tokens,
            reason=reason,
            **known(service=part.name or None, approved_by=order.approver, harm=own_harm),
            **({} if planned is None else known(**planned._asdict())),
            **known(to_backup=node in view.reading.signals.has_backup or None),
            **limits,
            **figures,
        )
        draft.act(IsolateNode(key, node, ttl_s, reason, None if planned is None else planned.weight_share))

    def _refuse(self, draft: Draft, refusal: Refusal, gravity: float) -> None:
        draft.refuse(refusal)
        if refusal.guard in SAFETY_GUARDS and draft.state.blocked.get(refusal.subject) != refusal.guard:
            draft.record(
                EventKind.ISOLATION_BLOCKED,
                subject=refusal.subject,
                gravity=gravity,
                guard=refusal.guard,
                observed=refusal.observed,
                limit=refusal.limit,
                servers=refusal.servers,
            )

    def _refuse_clusters(self, draft: Draft, budget: BudgetState, part: ServicePart) -> None:
        """Record why a cluster that deviates as a whole is not isolated: that would exceed the budgets."""
        topology, optional = part.view.topology, part.members
        for index in self._detector.confirmed_clusters().tolist():
            if optional is not None and not np.count_nonzero(optional & (topology.cluster_of == index)):
                continue
            refusal = isolation.forbid_cluster(self.policy, budget, index)
            if refusal is not None and refusal.subject not in draft.state.zones:
                self._refuse(draft, refusal, float(part.view.reading.cluster_gravity[index]))


def _fault_text(view: NodeView, index: int) -> str | None:
    """What is wrong with the node at this index; a single node is judged as its group."""
    if view.topology.nodes[index] in view.reading.signals.has_backup:
        return view.reading.cluster_reason(int(view.topology.cluster_of[index]))
    return view.reading.reason(index)


def _reduced(draft: Draft, part: ServicePart) -> list[NodeId]:
    """The reduced nodes of a service that the tick shows, and that have no action in flight."""
    reduced = {node for node, record in part.nodes(draft.state).items() if record.is_reduced and part.has(node)}
    return sorted(reduced - draft.state.in_flight())


def worst_first(nodes: NDArray[np.intp], gravity: Floats) -> list[int]:
    """Sort nodes, the worst first."""
    worst: list[int] = nodes[np.argsort(-gravity[nodes], kind="stable")].tolist()
    return worst
