"""Decides what share of its usual requests a bad server keeps, and when its peers need it to take more again.

`room.py` says what the peers can take, and `share_choice.py` finds the best share by model predictive control.

The first of five cases that applies decides a bad server's share, and `CapacityWatch._case` names it:

| case | when | the server gets |
|---|---|---|
| idle peers | they would hardly queue, have carried that load, or capacity is not checked | the lowest share |
| gauge | `load_max` is set, so the guard `load` reads a gauge | the lowest share |
| short queue | it loses requests, and even single workers would keep up | the lowest share |
| unknown load | the peers' work is not known well enough for a forecast | what adds only a little to their load |
| forecast | otherwise | what costs all users least |

A gauge and a short queue do not apply while a change in the server's group has yet to show its effect.

Source: docs/capacity.md.
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import Stage
from state.nodes.capacity import share_choice
from state.nodes.capacity.bad_server import FAULT_HORIZON_S, BadServer
from state.nodes.capacity.peers import HORIZON_S, RETRY_SHARE
from state.nodes.capacity.room import NOTICEABLE_RATIO, SHARES, UNLIMITED, Limit, Room
from state.nodes.capacity.share_choice import CHANGE_PENALTY, FULL, PRESENT, CostCurve
from state.nodes.capacity.surroundings import Surroundings
from state.nodes.capacity.tracking import TrackedServer
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.workload import IDLE_MAX, MAY_QUEUE
from state.nodes.isolation import IsolationPolicy
from state.nodes.reduction import SHARE_MAX

STEP_MIN = float(SHARES[1])  # the smallest change of a share


class Case(Enum):
    """What decides a bad server's share; see the table above."""

    IDLE_PEERS = auto()
    GAUGE = auto()
    SHORT_QUEUE = auto()
    UNKNOWN_LOAD = auto()
    FORECAST = auto()


class Choice(NamedTuple):
    """The share of its usual requests that a bad server should have.

    Attributes:
        limit: why it is not lower.
        added_rate: the requests a second that its peers then get in addition; None without a forecast.
        is_waiting: whether it would be lower, but the latest change has yet to show its effect.
    """

    share: float
    limit: Limit
    added_rate: float | None = None
    is_waiting: bool = False


class Shortage(NamedTuple):
    """A withheld server that must get more requests, and the figures that are journaled if it returns."""

    node: NodeId
    choice: Choice
    cause: ReturnCause
    facts: ev.ReturnFigures


class CapacityWatch:
    """The spare capacity of one service; volatile. The same question has the same answer throughout a tick."""

    def __init__(self, policy: IsolationPolicy, evidence: Evidence) -> None:
        self.policy = policy
        self._evidence = evidence
        self._tracked: dict[NodeId, TrackedServer] = {}

    @property
    def applies(self) -> bool:
        """Whether IACE acts on a fleet, and checks its capacity."""
        return self.policy.judges_benefit and self.policy.checks_capacity

    def room(self, draft: Draft, view: NodeView, index: int, leaving: Bools | None = None) -> Room:
        """Return the room for the requests of a server, if the servers in `leaving` are drained too."""
        server = Surroundings(draft, view, self._evidence, index, leaving)
        if self._has_no_limit(server):
            return UNLIMITED
        if server.usual is not None:
            group = server.group()
            if curve := share_choice.cost_curve(BadServer(), group, group.demand(RETRY_SHARE)):
                return curve.room
        return self._room_without_forecast(server)

    def best_share(self, draft: Draft, view: NodeView, index: int, lowest: float = 0.0) -> Choice:
        """Return the share that a bad server should have now, if the limits allow any from `lowest` on."""
        server = Surroundings(draft, view, self._evidence, index)
        case, curve = self._case(server, lowest)
        if case is not Case.IDLE_PEERS and not self.applies and server.node in draft.state.reduced():
            return Choice(server.share, Limit.QUEUES)  # a past cannot show how the peers have taken the first step
        if curve is not None:
            return self._share_by_forecast(server, curve, lowest)
        if case is Case.UNKNOWN_LOAD:
            return self._share_with_unknown_load(server, lowest)
        return Choice(lowest, Limit.NONE)

    def is_worth_moving(self, draft: Draft, view: NodeView, index: int, rate: float, saved_s: float) -> bool:
        """Whether users gain if the last `rate` requests a second leave a server, and each of them saves `saved_s`."""
        server = Surroundings(draft, view, self._evidence, index)
        if self._has_no_limit(server) or self.policy.load_max is not None:
            return saved_s > 0.0
        if curve := self._curve(server):
            return not self._is_on_hold(server) and share_choice.is_worth_moving(curve, rate, saved_s)
        return saved_s > 0.0 and self._room_without_forecast(server).allows(0.0, is_reversible=False)

    def shortages(self, draft: Draft, part: ServicePart) -> Iterator[Shortage]:
        """Yield the servers that IACE withholds, although their service needs more of them now."""
        if not self.applies:
            return
        view = part.view
        fixed = draft.state.in_flight() | draft.state.held_for_repair() | view.servers.disposable
        for node, record in sorted(part.nodes(draft.state).items()):
            is_ours = record.by == POLICY and draft.state.is_withheld(node) and not record.to_backup
            if not is_ours or not part.has(node) or node in fixed or view.is_held_by_others(node):
                continue
            index = view.topology.index[node]
            if draft.state.stage_of(node) in (Stage.REDUCED, Stage.PROBATION) and not view.active[index]:
                continue  # it is down, so no weight gives it requests
            server = Surroundings(draft, view, self._evidence, index)
            if server.share < 1.0 and not self._has_no_limit(server) and (shortage := self._shortage(server)):
                yield shortage

    def may_leave_one(self, draft: Draft, view: NodeView, index: int) -> bool:
        """Whether one of two servers may be drained, because a lower weight would not keep users away from it.

        Unless it attracts requests, its peer must be idle or have carried that load. Where the balancer follows the
        weights, a low one gives users as much as a drain, and keeps the server at hand.
        """
        if not self.policy.may_leave_one:
            return False
        server = Surroundings(draft, view, self._evidence, index)
        if server.attracts_requests:
            return True
        follows_weight = server.node in view.servers.adjustable and server.node not in view.servers.chosen_by_load
        if follows_weight or not self.applies:
            return False
        return server.open_with(0.0) <= IDLE_MAX or server.peers_have_carried_load

    def may_serve_a_broken_client(self, draft: Draft, view: NodeView, index: int) -> bool:
        """Whether a server's errors may be a client's, and a drain to find that out is costly or was in vain."""
        node = view.topology.nodes[index]
        if not self.applies or not self._evidence.added_errors.may_be_added(node):
            return False
        record = draft.state.nodes.get(node)
        if record is not None and record.offences and not draft.state.is_isolated(node):
            return not self._evidence.own_faults.is_proven(node)
        return IDLE_MAX < Surroundings(draft, view, self._evidence, index).open_with(0.0) < np.inf

    def _case(self, server: Surroundings, lowest: float) -> tuple[Case, CostCurve | None]:
        """The case that decides the server's share, and the forecast if that is the case."""
        if self._has_no_limit(server):
            return Case.IDLE_PEERS, None
        if not self._is_on_hold(server):
            if self.policy.load_max is not None:
                return Case.GAUGE, None
            if self._needs_no_forecast(server, lowest):
                return Case.SHORT_QUEUE, None
        curve = self._curve(server)
        if curve is None:
            return Case.UNKNOWN_LOAD, None
        return Case.FORECAST, curve

    def _share_with_unknown_load(self, server: Surroundings, lowest: float) -> Choice:
        room = self._room_without_forecast(server)
        if room.needed < lowest + STEP_MIN:
            return Choice(lowest, Limit.NONE)
        # A service with so few servers that it cannot spare one may be nearly full. A lower weight would then
        # overload the peers, so it needs response times, which soon show that.
        has_response_times = server.usual is not None
        is_below_full = room.needed < 1.0 - STEP_MIN
        is_change = abs(room.needed - server.share) > STEP_MIN
        is_step = has_response_times and self._has_weight(server) and is_below_full and is_change
        return Choice(room.needed if is_step else server.share, room.limit, is_waiting=has_response_times)

    def _share_by_forecast(self, server: Surroundings, latest: CostCurve, lowest: float) -> Choice:
        has_weight = self._has_weight(server)
        tracked = self._tracked[server.node]
        curve = tracked.steady(latest)
        if server.attracts_requests:  # it fails most requests of the service, so an overload would be no worse
            curve = share_choice.with_probable_room(curve)
        limit = curve.room.limit
        was_undone = tracked.was_undone(server.draft.now_s)
        has_slowed_peers = latest.peers.cost_now_s > NOTICEABLE_RATIO * tracked.peers_before_s
        share = share_choice.best_share(curve, lowest, has_weight=has_weight)
        if share < server.share and (was_undone or has_slowed_peers):
            share = share_choice.best_share(curve, lowest, has_weight=has_weight, is_cautious=True)
            limit = Limit.RECENT_UNDO if was_undone and limit is Limit.QUEUES else limit
        if lowest < share < min(server.share, lowest + STEP_MIN):
            share = lowest
        is_waiting = share < server.share and self._is_on_hold(server)
        if is_waiting:
            share = server.share
        return Choice(share, limit, curve.added_rate(share), is_waiting)

    def _shortage(self, server: Surroundings) -> Shortage | None:
        has_lost_peer = server.lost_peers(HORIZON_S) > 0
        curve = self._curve(server)
        if curve is None:
            if has_lost_peer and self._room_without_forecast(server).needed > server.share + STEP_MIN:
                return Shortage(server.node, Choice(1.0, Limit.UNKNOWN_LOAD), ReturnCause.PEER_LOST, {})
            return None
        tracked = self._tracked[server.node]
        peer = self._evidence.workload.typical(server.peers)
        is_foreseen = has_lost_peer or curve.room.needed > server.share or server.is_surging
        is_foreseen &= server.usual is not None and server.usual.open > IDLE_MAX  # idle peers can be watched first
        facts: ev.ReturnFigures = {}
        if peer is not None and peer.harm_s > NOTICEABLE_RATIO * tracked.peers_before_s:
            cause = ReturnCause.OVERLOAD
            facts = {"harm_before_s": tracked.peers_before_s, "harm_after_s": peer.harm_s}
            facts |= {"cluster": server.group_name, "rate_limit": peer.started}
        elif self.policy.load_max is None and is_foreseen:
            cause = ReturnCause.PEER_LOST if has_lost_peer else ReturnCause.NEEDED
        else:  # a single forecast may be chance
            return None
        # Scrapes count only answers, so they cannot show how large a surge is once the peers are full.
        is_full = cause is ReturnCause.OVERLOAD and curve.room.needed > server.share
        is_unmeasured = is_full and not self._evidence.workload.sees_arrivals and server.is_surging
        # Each second of a sudden load lengthens the queue, unless the server would add no capacity anyway.
        is_sudden = has_lost_peer or (server.is_surging and not tracked.is_useless)
        is_urgent = is_sudden or not curve.peers.show_overload_clearly
        share = 1.0 if is_unmeasured else self._higher_share(server, curve, is_urgent=is_urgent)
        if share is None:
            return None
        tracked.note_undo(server.draft.now_s)
        return Shortage(server.node, Choice(share, curve.room.limit, curve.added_rate(share)), cause, facts)

    def _higher_share(self, server: Surroundings, curve: CostCurve, *, is_urgent: bool) -> float | None:
        """The share that relieves the peers of a withheld server; None if its present one is best."""
        state = server.draft.state
        tracked = self._tracked[server.node]
        has_weight = self._has_weight(server)
        share = share_choice.best_share(curve, server.share, has_weight=has_weight, is_cautious=is_urgent)
        if tracked.has_overloaded_peers:
            is_stepwise = has_weight and not is_urgent and not state.nodes[server.node].zone
            return max(share, curve.room.needed) if is_stepwise else 1.0
        is_burden = curve.peers_s[PRESENT] > (1.0 + CHANGE_PENALTY) * curve.peers_s[FULL]
        if share <= server.share or not (is_burden or curve.room.limit is Limit.NEARLY_FULL):
            return None
        is_due = is_urgent or share_choice.is_worth_undoing(curve, share)
        if share < 1.0 and state.stage_of(server.node) is Stage.REDUCED and not state.nodes[server.node].zone:
            # A step would only delay the return of a server that is recovering, unless its peers are short of room.
            if not (server.shows_fault or curve.room.unnoticed > server.share):
                return None
        elif share < 1.0:
            is_demand_rising = server.is_surging and tracked.is_demand_rising
            if not share_choice.is_worth_ending(curve, is_demand_rising=is_demand_rising):
                return None
            # The shift of a zone ends as a whole, and the forecast lags behind a sudden load.
            if is_urgent or is_demand_rising or state.nodes[server.node].zone:
                share = 1.0
        return share if is_due or share_choice.is_risk_without_gain(tracked.steady(curve), share) else None

    def _has_no_limit(self, server: Surroundings) -> bool:
        """Whether the peers are idle with all requests, have carried as many, or their capacity is not in question."""
        is_foreseen = self.policy.foresees_capacity and self.policy.checks_capacity
        if not (self.applies or is_foreseen) or server.node in server.view.servers.has_backup:
            return True
        return server.open_with(0.0) < MAY_QUEUE or server.peers_have_carried_load

    def _needs_no_forecast(self, server: Surroundings, share: float) -> bool:
        """Whether even single workers keep up if a failing server has this share. A short queue beats a failure."""
        tracked = self._tracked.get(server.node)
        was_undone = tracked is not None and tracked.was_undone(server.draft.now_s)
        return server.open_with(share) <= IDLE_MAX and server.loses_requests and not was_undone

    def _has_weight(self, server: Surroundings) -> bool:
        is_adjustable = server.node in server.view.servers.adjustable and self.policy.reduced_share <= SHARE_MAX
        return is_adjustable and not server.attracts_requests

    def _is_on_hold(self, server: Surroundings) -> bool:
        in_group = (other for other in self._tracked.values() if other.group_name == server.group_name)
        return any(other.seen_s <= server.draft.now_s < other.held_until_s for other in in_group)

    def _room_without_forecast(self, server: Surroundings) -> Room:
        if server.open_with(0.0) <= IDLE_MAX or self.policy.load_max is not None:
            return UNLIMITED
        return server.room_with_unknown_load(has_weight=self._has_weight(server))

    def _curve(self, server: Surroundings) -> CostCurve | None:
        """The forecast for a bad server; None if its load or that of its peers is unknown."""
        if server.usual is None or not self._evidence.workload.has_window:
            return None
        now_s = server.draft.now_s
        remembered_s = FAULT_HORIZON_S + self._evidence.tick_s
        self._tracked = {
            node: tracked for node, tracked in self._tracked.items() if 0.0 <= now_s - tracked.seen_s < remembered_s
        }
        if server.node not in self._tracked:
            self._tracked[server.node] = TrackedServer(server)
        return self._tracked[server.node].curve(server)
