"""Collects the inputs of the capacity decisions for one server, from the latest tick and the journal.

`Surroundings` says which servers are its healthy peers, what work they and the server do, and what kind of fault it
has. The yes-or-no answers are threshold heuristics. Open requests under another load follow from Little's law.

*Work* is a server's started, ended and failed requests a second, and its open requests. A *share* is the part of its
usual requests that a server's weight gives it.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from metrics.findings import SHOWN_CRITICAL
from metrics.fleet.account import PATIENCE_S
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, Floats, NodeId, RequestCounts
from state.governor_inputs import Draft, NodeView
from state.journal.records import NodeRecord
from state.nodes.capacity import room
from state.nodes.capacity.forecast import WINDOWS_MIN
from state.nodes.capacity.peers import Group
from state.nodes.capacity.room import Room
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.workload import (
    EVEN_SHARE_MIN,
    HARM_TIMES,
    MEMORY_MAX_S,
    USELESS_ERRORS,
    Work,
    hanging,
    least_share,
    noticed_share,
)
from state.nodes.isolation import SLOW_HARM

PROBATION_SHARE = 0.1  # the share with which a probation begins by default


@dataclass(frozen=True)
class Surroundings:
    """The server at `index` among its peers. `leaving` is bool[N], further servers that are about to be drained."""

    draft: Draft
    view: NodeView
    evidence: Evidence
    index: int
    leaving: Bools | None = None

    @property
    def node(self) -> NodeId:
        """The server's name."""
        return self.view.topology.nodes[self.index]

    @property
    def group_name(self) -> str:
        """The name of its group."""
        return self.view.topology.clusters[int(self.view.topology.cluster_of[self.index])]

    @property
    def isolation(self) -> NodeRecord | None:
        """The record of its isolation or probation; None without one."""
        state = self.draft.state
        return state.nodes[self.node] if state.is_withheld(self.node) else None

    @cached_property
    def share(self) -> float:
        """The share of its usual requests that its weight gives it now."""
        return self._share_of(self.index)

    @cached_property
    def peers(self) -> Bools:
        """bool[N], the other servers of its group that have their full weight, and are healthy if any is.

        A suspect that gives as many good answers as the others still counts, because that is how an overload begins.
        Where clients stay with their server, so does a confirmed one: its slowness may be a client's.
        """
        view = self.view
        detector = self.evidence.detector
        workload = self.evidence.workload
        peers = self._members & view.active & ~view.reduced
        peers[self.index] = False
        for other in np.flatnonzero(peers).tolist():
            peers[other] = self._share_of(other) == 1.0
        healthy = peers & ~detector.looking_bad
        if (peers & ~healthy).any():
            is_in_doubt = ~detector.confirmed() | view.keeps_clients(self.node)
            healthy |= peers & is_in_doubt & workload.keeping_up(peers)
        return np.asarray(healthy if healthy.any() else peers)

    @cached_property
    def usual(self) -> Work | None:
        """The work of a typical peer in the last minute; None if the source has no durations."""
        return self.evidence.workload.usual(self.peers)

    def open_with(self, share: float) -> float:
        """Return the open requests of each peer if they get all but this share; infinite if that is unknown."""
        if self.usual is None:
            return np.inf
        rate = self.evidence.workload.demand(self._members) * (1.0 - share / self._size if share else 1.0)
        return self.usual.duration_s * rate / int(np.count_nonzero(self.peers))

    @cached_property
    def peers_have_carried_load(self) -> bool:
        """Whether its peers have handled, without a queue, more requests than they would get without it.

        A queue at the peers ends that, so that the forecast can undo the drain.
        """
        topology = self.view.topology
        workload = self.evidence.workload
        service = topology.service_of[self.index]
        usual = self.view.findings.counts.usual.get(topology.services[service])
        # The memory is that of a typical server of the service, which says little about a group with another role.
        if usual is None or not usual.carried_rate or not self._members[topology.service_of == service].all():
            return False
        rate = workload.busiest_rate(self.peers, self._members)
        return rate <= room.UTILISATION_MAX * usual.carried_rate and workload.above_quiet(self.peers) <= HARM_TIMES

    @cached_property
    def work(self) -> Work | None:
        """The server's latest work, in which wrong answers count as errors; None if it is unknown."""
        workload = self.evidence.workload
        work = workload.of(self.index)
        if work is None or self.usual is None:
            return None
        for counts in self._error_signals:
            if (requests := float(counts.of[0, self.index])) > 0.0:
                work = work._replace(errors=max(work.errors, work.ended * float(counts.bad[0, self.index]) / requests))
        if not workload.sees_arrivals and work.duration_s > PATIENCE_S / 4.0:  # requests pile up unseen
            due_rate = self.share * self.usual.started * (self._size - 1) / (self._size - self.share)
            work = work._replace(started=max(work.started, due_rate))
        return work

    @property
    def is_surging(self) -> bool:
        """Whether its group gets more requests than usual."""
        workload = self.evidence.workload
        return workload.has_history and workload.is_surging(self._members)

    @property
    def hangs(self) -> bool:
        """Whether it answers hardly any request."""
        return bool(hanging(self.view)[self.index])

    @property
    def only_fails(self) -> bool:
        """Whether it looks bad by its errors alone, and these are no timeouts."""
        signals = {name for name, score in self.view.findings.parts(self.index).items() if score > SHOWN_CRITICAL}
        is_quick = self.work is not None and self.work.duration_s < PATIENCE_S / 2.0
        return is_quick and signals <= {counts.name for counts in self._error_signals}

    @property
    def loses_requests(self) -> bool:
        """Whether it has errors that mostly reach its users, because the balancer does not retry them."""
        return self.only_fails and self.judged_error_share > 0.0 and 2.0 * noticed_share(self.view, self.index) > 1.0

    @property
    def attracts_requests(self) -> bool:
        """Whether it fails most requests at once, and its balancer therefore prefers it at any weight.

        `leastconn` and `least_time` do that. A client with many failing requests only adds these. So the peers must
        also have lost requests, or the server must lack good answers.
        """
        work = self.work
        peer = self.evidence.workload.typical(self.peers)
        if work is None or peer is None or self.usual is None or self.view.keeps_clients(self.node):
            return False
        is_no_client = (
            peer.started < EVEN_SHARE_MIN * self.usual.started or work.good_rate < EVEN_SHARE_MIN * peer.good_rate
        )
        return is_no_client and work.error_share >= USELESS_ERRORS and work.started > HARM_TIMES * peer.started

    @property
    def odd_peers(self) -> list[NodeId]:
        """The peers that are far slower than most others. Before any step, that is more likely a client than load."""
        peers = np.flatnonzero(self.peers).tolist()
        limit_s = HARM_TIMES**2 * self.usual.duration_s if self.usual else np.inf
        odd = [peer for peer in peers if (work := self.evidence.workload.of(peer)) and work.duration_s > limit_s]
        return [self.view.topology.nodes[peer] for peer in odd] if 2 * len(odd) < len(peers) else []

    @property
    def shows_fault(self) -> bool:
        """Whether the latest requests of a reduced server are still bad. The detector's windows show that too late."""
        signal = self.isolation and self.isolation.fault_signal
        if any(
            counts.name == signal and counts.bad[0, self.index] > 0.0 for counts in self.view.findings.counts.requests
        ):
            return True
        return self.hangs or bool(self.work and self.usual and self.work.harm_s > HARM_TIMES * self.usual.harm_s)

    @property
    def judged_error_share(self) -> float:
        """The share of errors by which it was judged, since a new fault fills only a part of the latest window."""
        shares = {figure.signal: figure.own for figure in self.view.findings.figures(self.index)}
        judged_signals = (counts for counts in self._error_signals if counts.name in shares)
        return max([0.0, *(least_share(shares[counts.name], counts.bad[-1, self.index]) for counts in judged_signals)])

    @property
    def recorded_error_share(self) -> float:
        """The share of its requests that failed before its isolation; 0 without one."""
        record = self.isolation
        harm = (record and record.harm) or 0.0
        failed = record.baseline.server.failure_share if record and record.baseline else 0.0
        return max(failed, harm if harm > SLOW_HARM else 0.0)

    def lost_peers(self, within_s: float) -> int:
        """Return by how many servers people and health checks have shrunk its service in that time."""
        topology = self.view.topology
        ignored = {*self.draft.state.out_of_service(), self.node}  # its own return makes up for no peer
        return self.evidence.changes.recent_losses(
            topology.services[topology.service_of[self.index]], within_s, ignored
        )

    def room_with_unknown_load(self, *, has_weight: bool) -> Room:
        """Return the room by the number of servers."""
        failed = 1.0 if self.hangs else max(self.judged_error_share, self.recorded_error_share)
        parts = self.view.findings.parts(self.index)
        is_only_slow = bool(parts) and max(parts, key=parts.__getitem__) not in self._failure_signals
        peers = int(np.count_nonzero(self.peers))
        return room.with_unknown_load(
            peers,
            self._missing(),
            None if is_only_slow else failed,
            has_weight=has_weight,
            keeps_clients=self.view.keeps_clients(self.node),
        )

    def may_restart_with_unknown_load(self) -> bool:
        """Whether it has so many peers that it may leave for the time of a restart."""
        return room.allows_restart_with_unknown_load(int(np.count_nonzero(self.peers)), self._missing())

    def _missing(self) -> float:
        """How many other servers its peers stand in for. A bad one counts as lost, as its users try again."""
        withheld = sum(1.0 - share if share < 1.0 else 1.0 for share in map(self._share_of, self._others))
        return withheld + self.lost_peers(MEMORY_MAX_S)

    def group(self, with_slow_clients: Collection[NodeId] = ()) -> Group:
        """Return the recent work of its group. Long requests at these peers are a client's, and show no queue."""
        workload = self.evidence.workload
        members = self._members
        even_rate = workload.demand(members) / self._size
        elsewhere = sum(
            min(self._share_of(other) * even_rate, work.started)
            for other in self._others
            if (work := workload.of(other))
        )
        names = (self.view.topology.nodes[peer] for peer in np.flatnonzero(self.peers).tolist())
        limits = [self.view.servers.request_limits.get(name, 0) for name in names]
        limit = max(limits) if all(limits) else None
        times_s = workload.window_s, self.evidence.tick_s or 1.0
        keep_clients = self.view.keeps_clients(self.node)
        # A weight moves such clients only gradually, so the overload of a step shows late.
        is_moved_gradually = keep_clients and self.node in self.view.servers.adjustable
        return Group(
            self._past(with_slow_clients),
            self.peers[members],
            self._size,
            elsewhere,
            *times_s,
            limit,
            workload.sees_arrivals and not is_moved_gradually,
            keep_clients,
        )

    def _past(self, with_slow_clients: Collection[NodeId]) -> Floats:
        """The work of the group in consecutive windows. After a restart, the baseline stands in for the first ones."""
        workload = self.evidence.workload
        members = self._members
        past = workload.windows(members)
        started, _, _, open_requests = past
        column = int(np.count_nonzero(members[: self.index]))
        if self.work and (measured_work := workload.of(self.index)) and self.work.started > measured_work.started:
            started[:, column] = np.maximum(started[:, column], self.work.started)
        by_log = workload.with_slow_clients(self.peers)[members]
        is_odd = self.view.among(with_slow_clients)[members]
        if (by_log | is_odd).any() and self.usual is not None:
            # A slow client's requests are open, but nobody waits behind them. An earlier queue of many clients counts.
            is_client = is_odd | (by_log & workload.were_prompt(members))
            open_requests[is_client] = self.usual.duration_s * started[is_client]
        baseline = self.isolation and self.isolation.baseline
        if workload.is_complete or not baseline or (peer := baseline.peers) is None or peer.open is None:
            return past
        if self.draft.now_s - baseline.at_s < len(started) * workload.window_s:
            return past
        before = np.array(Work(peer.rate, peer.rate, peer.rate * peer.failure_share, peer.open))
        earlier = np.tile(before[:, None, None], (1, 2 * WINDOWS_MIN, past.shape[2]))
        return np.concatenate([earlier, past], axis=1)

    @cached_property
    def _members(self) -> Bools:
        return self.view.group_of(self.index)

    @cached_property
    def _others(self) -> list[int]:
        """The other bad or isolated servers of its group, except those that have been replaced."""
        withheld = self.view.among(self.draft.state.out_of_service() - self.view.servers.deleted)
        is_bad_or_out = self._members & ~self.peers & (self.view.active | withheld)
        return [other for other in np.flatnonzero(is_bad_or_out).tolist() if other != self.index]

    @cached_property
    def _size(self) -> int:
        return 1 + len(self._others) + int(np.count_nonzero(self.peers))

    @property
    def _failure_signals(self) -> dict[str, RequestCounts]:
        return {counts.name: counts for counts in self.view.findings.counts.requests if counts.kpi == ERROR_RATIO}

    @property
    def _error_signals(self) -> list[RequestCounts]:
        return [counts for counts in self._failure_signals.values() if not counts.is_waiting]

    def _share_of(self, index: int) -> float:
        state = self.draft.state
        view = self.view
        node = view.topology.nodes[index]
        record = state.nodes.get(node)
        if not view.active[index] or (self.leaving is not None and self.leaving[index] and index != self.index):
            return 0.0
        if record is not None and state.is_out(node):
            return record.weight_share or 0.0
        if node in state.precautions:
            return state.precautions[node].weight_share
        if view.servers.gets_part(index):
            return (record and record.earned_share) or PROBATION_SHARE
        return 1.0
