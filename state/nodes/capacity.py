"""Applies the rule of `feedback.py` to one service: measures what requests cost, and how many a bad node keeps.

Source: docs/capacity.md.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, NodeRecord, NodeStatus
from state.nodes import feedback
from state.nodes.evidence import Evidence
from state.nodes.isolation import ROUNDING, IsolationPolicy
from state.nodes.queueing import NO_QUEUE_MAX
from state.nodes.request_cost import FAR_MORE, USELESS_ERRORS, RequestCost, cost_at, failed_share
from state.nodes.workload import IDLE_MAX, MAY_QUEUE, PATIENCE_S, Work, busy_period_s

SHARE_MIN = 0.1  # of its requests; a smaller share is a drain, and a smaller step is not worth taking
COSTLY_STEP_MIN = 0.35  # the smallest step where a change of weights costs a reload
CAUGHT_UP_S = 120.0  # a node that looks bad again so soon after it has caught up was not only unlucky


class Overload(NamedTuple):
    """An isolation that costs more than it saves.

    Attributes:
        node, cluster: the isolated node, and its group.
        before_s, now_s: the cost of a request at its peers before it, and now.
        rate: the requests a second that each of them could answer.
    """

    node: NodeId
    cluster: str
    before_s: float
    now_s: float
    rate: float


@dataclass(slots=True)
class _Isolation:
    """What an isolation is judged by.

    Attributes:
        before_s: the cost of a request at the peers before it.
        part: the share of its group's requests that the node got then.
        cost: of a request at the node; None if the beginning was not observed.
        worst_s: the highest such cost so far, which would return with its full weight.
        target: the share of its requests that the node is to keep in the end, if steps lead there; else None.
        debt: the users' net loss, summed over time.
        bad_s: for how long the node has been bad since the latest step showed its effect.
    """

    before_s: float
    part: float
    cost: RequestCost | None
    worst_s: float
    target: float | None = None
    debt: float = 0.0
    bad_s: float = 0.0


class CapacityWatch:
    """The spare capacity of one service; its attributes are volatile, and its limits are in the durable state."""

    def __init__(self, policy: IsolationPolicy, evidence: Evidence) -> None:
        self.policy = policy
        self._evidence, self._workload = evidence, evidence.workload
        self._isolations: dict[NodeId, _Isolation] = {}
        self._caught_up_s: dict[NodeId, float] = {}

    @property
    def applies(self) -> bool:
        """Whether IACE acts on a fleet, and checks its capacity."""
        return self.policy.judges_benefit and self.policy.checks_capacity

    @property
    def is_in_debt(self) -> bool:
        """Whether some isolation has lately cost more than it saves."""
        return any(isolation.debt > 0.0 for isolation in self._isolations.values())

    def is_in_steps(self, node: NodeId) -> bool:
        """Whether the weight of a node is being lowered in steps."""
        return node in self._isolations and self._isolations[node].target is not None

    # Before a step.

    def share_to_keep(self, draft: Draft, view: NodeView, index: int, target: float) -> float | None:
        """The share of its requests that a node keeps for now, if it is to keep `target`; None if no step is safe."""
        node = view.topology.nodes[index]
        if not self.applies or node in view.servers.has_backup:
            return target
        is_adjustable = node in view.servers.adjustable and self.policy.reduced_share < 1.0 - SHARE_MIN
        draws_requests = self._draws_requests(view, index)
        is_adjustable = is_adjustable and not draws_requests
        share = self._lowest_share(draft, view, index)
        # Without weights there is no step between, so a drain may go as far beyond the rule as a costly step would.
        is_within_limit = not self._share_for(draft, view, index, self._limit(draft, view, index))
        tolerated = USELESS_ERRORS if draws_requests else COSTLY_STEP_MIN
        if share <= target + (tolerated if is_within_limit and not is_adjustable else SHARE_MIN / 2.0):
            return target
        present = _share(draft, view, index)
        is_step = share <= present - (SHARE_MIN if view.servers.has_cheap_weights else COSTLY_STEP_MIN)
        if node in draft.state.precautions and share <= present + SHARE_MIN:  # which becomes the first step
            share, is_step = min(share, present), True
        return math.ceil(100.0 * max(share, SHARE_MIN) - ROUNDING) / 100.0 if is_adjustable and is_step else None

    def spare_share(self, draft: Draft, view: NodeView, index: int) -> float:
        """The share of its requests that a node must keep before a fault is confirmed, so that no peer notices."""
        if not self.applies:
            return 0.0
        peers = self._peers(view, index)
        if (
            peers is None
            or self._workload.rise(_peers(view, index)) > 1.0
            or self._limit(draft, view, index) < math.inf
        ):
            return 1.0
        rate = MAY_QUEUE / max(peers.wait_s, 1e-6)
        if not self._workload.sensitivity(_peers(view, index)).may_queue:
            rate = max(rate, feedback.spare_rate(peers))
        return self._share_for(draft, view, index, rate)

    def _lowest_share(self, draft: Draft, view: NodeView, index: int) -> float:
        """The share of its requests that the rule leaves a node; the present one if none should move."""
        present, limit = _share(draft, view, index), self._limit(draft, view, index)
        peers = self._peers(view, index)
        cost = None if peers is None else self._cost(view, index, peers.wait_s)
        if self.policy.load_max is not None:  # the guard `load` knows more
            return 0.0 if cost is None else self._share_for(draft, view, index, limit)
        if peers is None or cost is None:  # the others can take over what it fails to do, and a little more
            return 1.0 - failed_share(view, index) - feedback.BLIND_STEP * np.count_nonzero(_peers(view, index))
        if self._workload.demand(view.group_of(index)) * peers.wait_s < MAY_QUEUE * _count(_peers(view, index)):
            return self._share_for(draft, view, index, limit)  # they stay idle, whatever the fault costs
        if not cost.is_total and self.is_settling(draft, view, index):
            return present
        share = self._share_for(draft, view, index, min(feedback.next_rate(peers, cost.total_s), limit))
        node = view.topology.nodes[index]
        is_first = node in view.servers.adjustable and node not in draft.state.reduced() and present > SHARE_MIN
        is_clear = cost.total_s >= FAR_MORE * peers.cost_s and not cost.is_total and peers.sensitivity < NO_QUEUE_MAX
        may_be_unlucky = not cost.is_errors and not is_clear and peers.rate * peers.wait_s >= MAY_QUEUE
        return min(present, max(share, SHARE_MIN) if is_first and may_be_unlucky else share)

    def _draws_requests(self, view: NodeView, index: int) -> bool:
        """Whether a node gets far more requests than its peers, as from `leastconn` if it fails them at once.

        A lower weight would not stop that.
        """
        work, peers = self._workload.of(index), self._workload.typical(_peers(view, index))
        if work is None or peers is None:
            return False
        return work.error_share >= USELESS_ERRORS and work.started > FAR_MORE * peers.started

    def _share_for(self, draft: Draft, view: NodeView, index: int, rate: float) -> float:
        """The share of its requests that a node keeps if each peer gets `rate` a second.

        It follows from the requests that the node gets now, since a balancer need not follow weights.
        """
        if rate == math.inf:
            return 0.0
        present, peers = _share(draft, view, index), _peers(view, index)
        rates = self._workload.rates(view.group_of(index) & view.active, peers, index, present)
        kept = float(rates[index] + rates[peers].sum()) - rate * _count(peers)
        share = present * kept / max(float(rates[index]), 1e-9)
        if present < 1.0:  # its requests may not show the latest step yet
            share = max(share, kept * (_count(peers) + 1) / max(float(rates[index] + rates[peers].sum()), 1e-9))
        return max(0.0, share)

    def _peers(self, view: NodeView, index: int) -> feedback.Peers | None:
        """A typical peer of a node; None if its work is unknown."""
        peers = _peers(view, index)
        usual, latest = self._workload.usual(peers), self._workload.typical(peers)
        if usual is None or latest is None:
            return None
        worse = latest if latest.open > IDLE_MAX and latest.harm_s > feedback.WORSE * usual.harm_s else usual
        rates = self._workload.rates(view.group_of(index) & view.active, peers, index, 0.0)
        rate = max(float(rates[peers].mean()), self._workload.carried(peers))
        healthy = peers & ~self._evidence.detector.looking_bad
        delay_s = self._evidence.tick_s + self._workload.window_s
        sensitivity = self._workload.lasting_sensitivity(view, int(view.topology.cluster_of[index]), healthy)
        return feedback.Peers(rate, worse.duration_s, worse.harm_s, sensitivity, delay_s)

    def _limit(self, draft: Draft, view: NodeView, index: int) -> float:
        """The requests a second that a node's peers may get after an overload; infinite without a recent one."""
        limit = draft.state.limits.get(_group(view, index))
        if limit is None or not 0.0 <= draft.now_s - limit.since_s < self.policy.forgive_s:
            return math.inf
        return feedback.rate_max(limit.rate, draft.now_s - limit.since_s)

    def _cost(self, view: NodeView, index: int, peers_wait_s: float) -> RequestCost | None:
        """What a request costs at a node now; None if its work is unknown."""
        isolation = self._isolations.get(view.topology.nodes[index])
        if isolation is not None and isolation.cost is not None and view.reduced[index]:
            return isolation.cost
        return cost_at(self._workload, view, index, peers_wait_s, self.policy.gravity_critical)

    def is_settling(self, draft: Draft, view: NodeView, index: int) -> bool:
        """Whether the latest action against another node of this one's group has not shown its effect yet."""
        group, position = view.group_of(index), view.topology.index
        return any(
            group[position[node]] and not self._has_settled(draft, draft.state.nodes[node].isolated_s)
            for node in (draft.state.out_of_service() & position.keys()) - {view.topology.nodes[index]}
        )

    def _has_settled(self, draft: Draft, changed_s: float) -> bool:
        return draft.now_s - changed_s >= self._workload.window_s + self._evidence.tick_s

    def begin(self, draft: Draft, view: NodeView, index: int, target: float | None) -> None:
        """Note how the service is before an isolation, or a further step of it; `target` as in `_Isolation`."""
        if not self.applies:
            return
        node, peers = view.topology.nodes[index], _peers(view, index)
        usual = self._workload.usual(peers)
        cost = None if usual is None else self._cost(view, index, usual.duration_s)
        if node in draft.state.reduced() and node in self._isolations:
            self._isolations[node].target = target
            self._isolations[node].bad_s = 0.0
        elif usual is None or cost is None:
            self._isolations.pop(node, None)
        else:
            present = _share(draft, view, index)
            rates = self._workload.rates(view.group_of(index) & view.active, peers, index, present)
            part = float(rates[index] / max(rates.sum(), 1e-9)) / max(present, SHARE_MIN)
            self._isolations[node] = _Isolation(usual.harm_s, min(part, 1.0), cost, cost.total_s, target)

    # After a step.

    def next_target(self, view: NodeView, index: int) -> float | None:
        """The share that a node is to keep in the end, if it is still bad after its latest step; else None."""
        isolation, peers = self._isolations[view.topology.nodes[index]], self._workload.usual(_peers(view, index))
        if isolation.cost is None or peers is None or isolation.debt > 0.0:
            return None
        lasting_s = peers.duration_s if isolation.cost.is_errors else float(busy_period_s(peers.duration_s)) / 2.0
        return isolation.target if isolation.bad_s > lasting_s else None

    def overloads(self, draft: Draft, part: ServicePart) -> list[Overload]:
        """Count a tick, and return the isolations and probations that must end now."""
        if not self.applies:
            return []
        view = part.view
        in_flight = draft.state.in_flight() | draft.state.held_for_repair()
        records = {
            node: record
            for node, record in part.nodes(draft.state).items()
            if part.has(node) and record.by == POLICY and record.status is not NodeStatus.HEALTHY
        }
        self._isolations = {node: isolation for node, isolation in self._isolations.items() if node in records}
        overloads = []
        for node, record in sorted(records.items()):
            index = view.topology.index[node]
            peers = self._workload.typical(_peers(view, index))
            is_withheld = not view.active[index] or view.servers.gets_part(index) or view.is_reduced(node)
            if peers is None or not is_withheld or node in in_flight or view.is_drained(node) or record.to_backup:
                continue
            isolation = self._isolations.setdefault(node, _after_restart(record, peers, view, index))
            self._workload.note_withheld(_group(view, index))
            self._follow_cost(draft, view, index, isolation, peers)
            if self._add_loss(draft, view, index, isolation, peers):
                rate = min(peers.ended, self._workload.demand(view.group_of(index)) / _count(_peers(view, index)))
                overloads.append(Overload(node, _group(view, index), isolation.before_s, peers.harm_s, rate))
                del self._isolations[node]
        return overloads

    def caught_up(self, draft: Draft, part: ServicePart) -> Iterator[NodeId]:
        """The nodes that are as quick as their peers since a step, so that a queue by chance explains their fault."""
        view = part.view
        for node, isolation in sorted(self._isolations.items()):
            if isolation.cost is None or isolation.cost.is_errors or isolation.target is None:
                continue
            index = view.topology.index[node]
            peers, work = self._workload.usual(_peers(view, index)), self._workload.of(index)
            was_unlucky = draft.now_s - self._caught_up_s.get(node, -math.inf) > CAUGHT_UP_S
            if peers is None or work is None or not view.reduced[index] or not was_unlucky:
                continue
            if work.ended and max(work.harm_s, isolation.cost.total_s) < peers.harm_s:
                self._caught_up_s[node] = draft.now_s
                yield node

    def _follow_cost(self, draft: Draft, view: NodeView, index: int, isolation: _Isolation, peers: Work) -> None:
        """Take in the requests of a node with a lower weight."""
        work, tick_s = self._workload.of(index), self._evidence.tick_s
        if isolation.cost is None or work is None or not view.reduced[index]:
            return
        isolation.cost = isolation.cost.after(work, tick_s, view, index)
        isolation.worst_s = max(isolation.worst_s, isolation.cost.total_s)
        if isolation.cost.is_errors:
            is_bad = not self._workload.lacks_errors(work, isolation.cost.failed)
        else:  # late answers from its backlog do not show how quick it is now
            is_catching_up = work.ended - work.errors > feedback.WORSE * work.started
            is_quick = bool(work.started) and work.harm_s <= feedback.WORSE * peers.harm_s
            is_bad = not is_catching_up and not is_quick
        has_settled = self._has_settled(draft, draft.state.nodes[view.topology.nodes[index]].isolated_s)
        isolation.bad_s = isolation.bad_s + tick_s if is_bad and has_settled else 0.0

    def _add_loss(self, draft: Draft, view: NodeView, index: int, isolation: _Isolation, peers: Work) -> bool:
        """Add a tick to an isolation; returns whether it has cost more than it saves, beyond chance."""
        moved = isolation.part * (1.0 - _share(draft, view, index))
        debt_max = feedback.debt_max(isolation.before_s)
        is_total = isolation.cost is not None and isolation.cost.is_total  # then users' retries look like a surge
        if not is_total and self._workload.is_surging(view.group_of(index)):  # no gain outweighs a growing queue
            moved, debt_max = 0.0, debt_max / 2.0
        if view.reduced[index] and _count(_peers(view, index)) == 1:
            peers = peers._replace(errors=0.0)  # they may be its own fault: `reduction.py` decides on these
        now_s = peers.harm_s if peers.open > IDLE_MAX else 0.0
        loss_s = feedback.net_loss_s(isolation.before_s, now_s, isolation.worst_s, moved)
        isolation.debt = max(0.0, isolation.debt + self._evidence.tick_s * loss_s)
        return isolation.debt > debt_max


def _after_restart(record: NodeRecord, peers: Work, view: NodeView, index: int) -> _Isolation:
    """An isolation whose beginning was not observed: it is judged from now on, by the harm in its record."""
    part = 1.0 / (_count(_peers(view, index)) + 1)
    return _Isolation(peers.harm_s, part, None, peers.harm_s + PATIENCE_S * (record.harm or 0.0))


def _peers(view: NodeView, index: int) -> Bools:
    """bool[N], the other nodes of a node's group that get their full share of requests."""
    partly = view.servers.partly
    peers = view.active & view.group_of(index) & ~view.reduced & (True if partly is None else ~partly)
    peers[index] = False
    return np.asarray(peers)


def _count(nodes: Bools) -> int:
    return max(1, int(np.count_nonzero(nodes)))


def _share(draft: Draft, view: NodeView, index: int) -> float:
    """The share of its usual requests that the node at this index gets now."""
    node = view.topology.nodes[index]
    record = draft.state.nodes.get(node)
    if record is not None and record.is_reduced:
        return record.weight_share or 0.0
    if node in draft.state.precautions:
        return draft.state.precautions[node].weight_share
    if view.active[index] and view.servers.gets_part(index):
        return (record and record.earned_share) or SHARE_MIN
    return 1.0 if view.active[index] else 0.0


def _group(view: NodeView, index: int) -> str:
    return view.topology.clusters[int(view.topology.cluster_of[index])]
