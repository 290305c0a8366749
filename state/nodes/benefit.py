"""Reverts isolations that did not help, and keeps such nodes in service afterwards.

`benefit_verdict.py` tells whether the signal for which a node was isolated has improved, and `user_gain.py` what users
got from that. An isolation has helped only if both agree. Both cover a window of time, so they are asked only after the
same nodes have served for a whole window.

A node whose isolation did not help returns without waiting for its back-off. The others follow one at a time, because
the first return shows whether the verdict was right: if the share grows by the node's part, the node was the cause
after all. Otherwise these nodes, and those of their group with the same problem, are not isolated for it again until
the cause has been gone for long enough, or the longest back-off is over. The same holds for errors that only
move from node to node: see `moved_errors.py`.

Only fleets count the requests of all nodes together; for other plants this module does nothing.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from itertools import compress

import numpy as np

from metrics.figures import FAILURES_MIN, Account, BlindSpot, FleetFigure
from metrics.kpi import ERROR_RATIO
from metrics.observation import NodeId, ServiceId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, IneffectiveIsolation, IntentKind, NodeRecord, NodeStatus
from state.machine.event import EventKind
from state.nodes import user_gain
from state.nodes.benefit_verdict import ENOUGH, ExpectedEffect, Share, Verdict, by_node, healthy_share, is_cause, judge
from state.nodes.effect.baseline import measure_baseline
from state.nodes.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, TICK_MAX_S, IsolationPolicy
from state.nodes.moved_errors import MovedErrors
from state.nodes.user_gain import Baseline, SessionMove

NOT_EFFECTIVE = "isolating it did not help"
LOOKS = 3  # number of windows after an action or a return in which a change is taken for its effect


def bad_signals(view: NodeView, index: int, critical: float) -> list[str]:
    """The signals by which a node is far worse than its peers, the worst first, and gauges last."""
    parts = view.findings.parts(index)
    figures = [figure for figure in view.findings.figures(index) if parts.get(figure.signal, 0.0) > critical]
    return [figure.signal for figure in sorted(figures, key=lambda item: (not item.share, -parts[item.signal]))]


def _ineffective(node: str, record: NodeRecord) -> Verdict:
    """The verdict that the isolation of this node did not help."""
    before, without = record.share_before or 0.0, record.share_without or 0.0
    return Verdict(node, helped=False, cause_gone_below=without + ENOUGH * (before - without))


def _total_share(part: ServicePart, signal: str, total: FleetFigure) -> Share:
    """The service's share of bad requests; without reduced nodes if the signal counts time, since theirs is as long."""
    findings = part.view.findings
    counts = findings.counts.named(signal)
    if counts is None or counts.counts_requests:
        return Share(total.share, total.requests, {})
    others = part.of(~part.view.reduced)
    bad, periods = np.array([findings.requests(signal, window) for window in (counts.middle, -1)]).dot(others).T
    # A few servers have too few seconds in the middle window to show that none is slow.
    return Share(float((bad / periods).max()) if periods[0] else math.nan, float(periods[1]), {})


class BenefitWatch:
    """The isolations of one service. Its attributes are volatile; every durable change goes through the draft.

    Args:
        policy: that of the service.
        service: its name.
        evidence: counted for all services.
    """

    def __init__(self, policy: IsolationPolicy, service: ServiceId, evidence: Evidence) -> None:
        self.policy = policy
        self._service = service
        self._evidence, self._changes = evidence, evidence.changes
        self._wait_s = 0.0  # for how long the same nodes must have served
        self._has_price = False
        self._added_wait_s = 0.0
        self._recovered_since_s: dict[str, float] = {}  # of nodes that are kept in service
        self._healthy_before: dict[NodeId, Share] = {}  # at healthy nodes, before each isolation that is not judged yet
        self._moved_errors = MovedErrors(evidence)
        self._baselines: dict[NodeId, Baseline] = {}  # of the isolations that this process has begun
        self._session_moves: dict[NodeId, SessionMove] = {}  # until their effect is known
        self._unproven: set[NodeId] = set()  # nodes that have returned only because their fault was not proven

    def advance(self, draft: Draft, part: ServicePart, *, has_price: bool = False, added_wait_s: float = 0.0) -> None:
        """Judge the isolations that can be judged, and end the protection of nodes that need none any more.

        `has_price` says that the other nodes' users pay more for an isolation than it saves; none has helped then.
        `added_wait_s` is how much longer they wait, which lowers the gain.
        """
        self._has_price = has_price
        self._added_wait_s = added_wait_s
        waiting = [node for node, record in part.nodes(draft.state).items() if record.signals]
        self._healthy_before = {node: share for node, share in self._healthy_before.items() if node in waiting}
        self._moved_errors.keep_only(part.view, waiting, draft.now_s)
        if self._baselines:
            out = {node for node in draft.state.out_of_service() if draft.state.nodes[node].by == POLICY}
            self._baselines = {node: before for node, before in self._baselines.items() if node in out}
        if not waiting and not self._baselines and not part.spared(draft.state):
            return
        totals = part.view.findings.totals(part.index)
        window_s = max((total.window_s for total in totals.values()), default=0.0)
        self._wait_s = window_s + LAG_TICKS * self._evidence.tick_s
        for index in np.flatnonzero(part.of(self._evidence.detector.confirmed() & part.view.active)).tolist():
            self._notice_moved_errors(draft, part, index, totals)
        quiet = self._changes.quiet_s(self._service) >= self._wait_s and not part.intents(draft.state)
        for node, reason in list(self._ended(draft, part, totals, quiet=quiet)):
            draft.record(EventKind.LEFT_IN_ENDED, node=node, reason=reason)
            self._recovered_since_s.pop(node, None)
            self._unproven.discard(node)
        if quiet:
            self._undo_without_gain(draft, part, totals)
            for signal, total in totals.items():
                self._judge(draft, part, signal, total)
        if not part.intents(draft.state):
            for node in waiting:
                self._undo_if_unproven(draft, part, node)

    def figures(self, draft: Draft, part: ServicePart, index: int) -> dict[str, object]:
        """The figures to journal with the isolation of the node at this index, to judge it later; may be empty."""
        if not self.policy.judges_benefit:
            return {}
        view, node = part.view, part.view.topology.nodes[index]
        left = draft.state.spared.get(node)
        excluded = () if left is None else left.signals
        signals = sorted(self._signals(view, index), key=lambda signal: signal in excluded)  # judged by what is new
        worst = next((figure for figure in view.findings.figures(index) if signals[:1] == [figure.signal]), None)
        fields: dict[str, object] = {"baseline": asdict(measure_baseline(part, index, self._evidence, draft.now_s))}
        if worst is None or not np.isfinite([worst.everyone, worst.without]).all():
            return fields
        self._healthy_before[node] = healthy_share(part, worst.signal, self.policy.readmit_gravity)
        self._moved_errors.begin(view, node, worst.signal)
        self._session_moves.pop(node, None)
        if before := user_gain.baseline(part, index, worst.signal, draft.now_s):
            self._baselines[node] = before
        return fields | {"signals": signals, "share_before": worst.everyone, "share_without": worst.without}

    def note_session_move(self, draft: Draft, part: ServicePart, node: NodeId, sessions: Account) -> None:
        """Note how the service is before the sessions of a drained node, which have these requests, are moved."""
        view = part.view
        self._moved_errors.note_session_move(node, draft.now_s)
        if (account := view.findings.account(part.index)) and (before := self._baselines.get(node)):
            is_healthy = part.of(view.active & ~view.reduced & ~self._evidence.detector.looking_bad)
            peers = frozenset(compress(view.topology.nodes, is_healthy))
            self._session_moves[node] = SessionMove(
                sessions, peers, user_gain.at_servers(view, peers, account.window_s)
            )
            self._baselines[node] = replace(before, at_s=draft.now_s)

    def did_most_work(self, node: NodeId) -> bool:
        """Whether an isolated node is known to have given most of its usual good answers until then."""
        return node in self._baselines and self._baselines[node].did_most_work

    def was_ineffective(self, draft: Draft, node: str, record: NodeRecord) -> str | None:
        """Why an isolated node may return before its back-off is over; None if it may not."""
        left = draft.state.spared.get(node)
        if left is None or record.by != POLICY or left.since_s < record.isolated_s:
            return None
        group = {name: item for name, item in draft.state.spared.items() if item.cluster == left.cluster}
        recently_returned = any(
            item.back_s is not None and draft.now_s - item.back_s < self._wait_s for item in group.values()
        )
        intents = draft.state.intents.values()
        restoring = any(intent.kind is IntentKind.RESTORE and intent.node in group for intent in intents)
        return None if recently_returned or restoring else NOT_EFFECTIVE

    def notice_others_bad(self, draft: Draft, part: ServicePart, node: str) -> None:
        """Record that a reduction did not help since the other nodes have become bad right after it."""
        record, view = draft.state.nodes[node], part.view
        if record.signals and record.signals[0] in view.findings.totals(part.index):
            signal, members = record.signals[0], part.of(view.active)
            bad, requests = (float(rates[members].sum()) for rates in view.findings.latest_rates(signal))
            after = bad / requests if requests else 0.0
            if after >= ENOUGH * (record.share_before or 0.0):
                self._record_verdict(draft, view, _ineffective(node, record), view.topology.index[node], signal, after)

    def min_isolation_s(self, record: NodeRecord, isolated_for_s: float) -> float:
        """Shortest isolation: the back-off, or slightly longer if the benefit is about to be judged.

        With long ticks a verdict takes many minutes, so only a repeated isolation waits for it.
        """
        quiet_s = self._changes.quiet_s(self._service)
        awaits_verdict = record.offences > 1 or self._evidence.tick_s <= TICK_MAX_S
        if not record.signals or not awaits_verdict or quiet_s >= self._wait_s:
            return record.backoff_s
        judged_s = isolated_for_s + self._wait_s - quiet_s
        return max(record.backoff_s, min(judged_s, record.backoff_s + 2 * self._wait_s))

    def share(self, draft: Draft, part: ServicePart, node: str) -> dict[str, float]:
        """The service's share of bad requests before a node returns whose isolation did not help; may be empty."""
        left = draft.state.spared.get(node)
        total = None if left is None else part.view.findings.totals(part.index).get(left.signals[0])
        return {} if total is None else {"share": total.share}

    def _signals(self, view: NodeView, index: int) -> list[str]:
        return bad_signals(view, index, self.policy.gravity_critical)

    def _notice_moved_errors(
        self, draft: Draft, part: ServicePart, index: int, totals: Mapping[str, FleetFigure]
    ) -> None:
        """Judge the isolation of a node if its errors have moved to the node at this index."""
        view, node = part.view, part.view.topology.nodes[index]
        signal = next(iter(self._signals(view, index)), "")
        if signal not in totals:
            return
        source = self._moved_errors.find_source(draft, view, index, signal, totals[signal].window_s)
        if source is not None:
            verdict = _ineffective(source, draft.state.nodes[source])
            if self._moved_errors.has_own_fault(source):
                verdict = verdict._replace(helped=self._has_gained(part, source) or None)
            self._record_verdict(draft, view, verdict, index, signal, totals[signal].share, moved_to=node)

    def _undo_without_gain(self, draft: Draft, part: ServicePart, totals: Mapping[str, FleetFigure]) -> None:
        """Record which isolations have cost users good answers, or have left a client's failures as they were."""
        after = part.view.findings.account(part.index)
        for node, before in sorted(self._baselines.items()):
            if not after or not part.has(node) or before.signal not in totals or node in draft.state.held_for_repair():
                continue
            if facts := self._loss(draft, part, before, after) or self._client_failures(part, node, after):
                share = totals[before.signal].share
                verdict = Verdict(node, helped=False, cause_gone_below=ENOUGH * share)
                facts["before"] = user_gain.unserved_share(before.account)
                index = part.view.topology.index[node]
                self._record_verdict(draft, part.view, verdict, index, before.signal, share, **facts)

    def _undo_if_unproven(self, draft: Draft, part: ServicePart, node: NodeId) -> None:
        """Record that an isolation did not help, if it may be a client's doing and has shown no gain in time.

        Other changes and other bad servers usually postpone a verdict. They must not keep a healthy server out.
        """
        view = part.view
        record = draft.state.nodes[node]
        before = self._baselines.get(node)
        began_s = before.at_s if before else record.isolated_s
        is_due = record.status is NodeStatus.ISOLATED and draft.now_s - began_s >= LOOKS * self._wait_s
        if not record.signals or not is_due or not part.has(node) or node in draft.state.held_for_repair():
            return
        signal = record.signals[0]
        counts = view.findings.counts.named(signal)
        total = view.findings.totals(part.index).get(signal)
        if counts is None or total is None or counts.kpi != ERROR_RATIO or not view.keeps_clients(node):
            return
        # After a restart of IACE, only the server's share of failures is known.
        may_be_healthy = before.did_most_work if before else (record.harm or 0.0) < ENOUGH
        usual_rate = total.requests / total.window_s / part.size
        failure_rate = before.failure_rate if before else (record.harm or 0.0) * usual_rate
        index = view.topology.index[node]
        peers = np.flatnonzero(part.of(view.active & ~view.among([node]))).tolist()
        at_server = view.findings.server_account(index, -1)
        at_peers = [account for peer in peers if (account := view.findings.server_account(peer))]
        if not may_be_healthy or at_server is None:
            return
        is_own_fault = self._evidence.added_errors.is_own_fault(node)
        if user_gain.failures_continue(failure_rate, at_server, at_peers, is_own_fault=is_own_fault):
            if not is_own_fault:
                self._unproven.add(node)
            self._record_verdict(draft, view, _ineffective(node, record), index, signal, total.share)

    def _loss(self, draft: Draft, part: ServicePart, before: Baseline, after: Account) -> dict[str, object]:
        """The useful answers a second before a recent action and now, if users have lost by it; else empty."""
        view = part.view
        # Where servers report their durations, these tell an overload from a fall in demand: see `capacity.py`.
        has_better_test = after.blind_spot is BlindSpot.SERVERS_ONLY and view.findings.counts.traffic is not None
        if has_better_test or draft.now_s - before.at_s > LOOKS * self._wait_s:
            return {}
        is_bad = part.of(self._evidence.detector.looking_bad | view.reduced | ~view.active)
        at_bad_servers = user_gain.at_servers(view, compress(view.topology.nodes, is_bad), after.window_s)
        if not user_gain.has_lost(before, after, max(0.0, at_bad_servers.bad - after.past)):
            return {}
        return {"good_before": before.useful_rate, "good_after": user_gain.useful_answers(after) / after.window_s}

    def _client_failures(self, part: ServicePart, node: NodeId, after: Account) -> dict[str, object]:
        """Whether a client's failures have "stayed" at an isolated node or "followed" its sessions; else empty."""
        view = part.view
        index = view.topology.index[node]
        if move := self._session_moves.pop(node, None):
            have_followed = user_gain.failures_follow(move, user_gain.at_servers(view, move.peers, after.window_s))
            return {"failures": "followed"} if have_followed else {}
        is_drained = not view.active[index]
        at_server = view.findings.remaining_requests(index) if is_drained else view.findings.server_account(index)
        if at_server is None or not after.sees_users:
            return {}
        latest = view.findings.server_account(index, 0)
        if not is_drained and latest is not None and not user_gain.has_lost_users(self._baselines[node], latest):
            return {}
        have_stayed = user_gain.failures_stay(self._baselines[node], at_server, is_drained=is_drained)
        return {"failures": "stayed"} if have_stayed else {}

    def _has_gained(self, part: ServicePart, node: NodeId) -> bool:
        """Whether the account shows that users have gained since the isolation of a node began."""
        before, after = self._baselines.get(node), part.view.findings.account(part.index)
        if before is None or after is None:
            return False
        view = part.view
        peers = list(compress(view.topology.nodes, view.among(before.peer_failure_rates) & view.active & ~view.reduced))
        if user_gain.have_peers_recovered(before, peers, user_gain.at_servers(view, peers, after.window_s)):
            return False
        at_server = user_gain.at_servers(view, [node], after.window_s)
        return user_gain.has_gained(before, after, at_server, self._added_wait_s)

    def _has_ended_most_failures(self, part: ServicePart, node: NodeId) -> bool:
        before, after = self._baselines.get(node), part.view.findings.account(part.index)
        if before is None or after is None or before.did_most_work:
            return False
        return user_gain.has_ended_most_failures(before, after)

    def _judge(self, draft: Draft, part: ServicePart, signal: str, total: FleetFigure) -> None:
        view = part.view
        isolated = sorted(
            (record.isolated_s, node, record.share_before, record.share_without)
            for node, record in part.nodes(draft.state).items()
            if record.status is NodeStatus.ISOLATED and record.signals and record.signals[0] == signal
        )
        if not isolated:
            return
        # Nodes added since may have bad requests of their own, which would hide that the isolation has helped.
        scores = view.findings.signal_scores[:, view.findings.names.index(signal)]
        is_like_peers = part.of(scores < view.findings.limit(self.policy.readmit_gravity))
        like_peers = by_node(view, is_like_peers.astype(np.float64))
        latest_return_s = self._changes.latest_arrival_s(self._service, ignoring=like_peers)
        effects = [
            ExpectedEffect(node, before, without)
            for isolated_s, node, before, without in isolated
            if node in view.topology.index
            and before is not None
            and without is not None
            and latest_return_s <= isolated_s - self._wait_s
        ]
        before = self._healthy_before.get(effects[0].node) if effects else None
        healthy = healthy_share(part, signal, self.policy.readmit_gravity, before)
        since = _total_share(part, signal, total)
        for verdict in judge(effects, since, healthy, before):
            if not verdict.helped and not self._has_ended_most_failures(part, verdict.node):
                self._record_verdict(draft, view, verdict, view.topology.index[verdict.node], signal, since.share)
            elif verdict.helped and not self._has_price:
                self._record_improvement(draft, part, verdict, signal, since.share)

    def _record_improvement(self, draft: Draft, part: ServicePart, verdict: Verdict, signal: str, share: float) -> None:
        """Record that a signal has improved to this share. That has helped only if the account shows a gain."""
        facts: dict[str, object] = {}
        account = part.view.findings.account(part.index)
        if account is not None and account.blind_spot is BlindSpot.LATE_ANSWERS:
            return  # until it is known what has become of these requests
        if account is None or not self._has_gained(part, verdict.node):
            if account is not None and account.sees_users and account.ongoing > FAILURES_MIN:
                return  # users still meet failures, which this signal may just not count
            verdict = verdict._replace(helped=None)
        elif not (before := self._baselines[verdict.node]).is_slowness:
            facts["before"] = user_gain.unserved_share(before.account)
            share = user_gain.unserved_share(account)
        self._record_verdict(draft, part.view, verdict, part.view.topology.index[verdict.node], signal, share, **facts)

    def _record_verdict(
        self, draft: Draft, view: NodeView, verdict: Verdict, index: int, signal: str, after: float, **facts: object
    ) -> None:
        """Record a verdict by this signal; if the isolation did not help, its peers with the same problem stay, too.

        `index` is that of a node of the group that has the problem now. `facts` are journaled too; of these,
        `moved_to` names that node if errors have moved.
        """
        record, cluster_of = draft.state.nodes[verdict.node], view.topology.cluster_of
        details = {"before": record.share_before or 0.0, **facts}
        if "moved_to" in facts or verdict.helped is False:
            self._baselines.pop(verdict.node, None)
            alike = self._evidence.detector.looking_bad & (cluster_of == cluster_of[index])
            peers = [peer for peer in np.flatnonzero(alike).tolist() if self._signals(view, peer)[:1] == [signal]]
            details |= {"others": [view.topology.nodes[peer] for peer in peers]}
            for_s = self.policy.forgive_s if record.is_reduced else self.policy.backoff_max_s  # less is at stake
            details |= {"until_s": draft.now_s + for_s, "well_below": verdict.cause_gone_below}
        draft.record(
            EventKind.ISOLATION_JUDGED,
            node=verdict.node,
            cluster=view.topology.clusters[cluster_of[index]],
            signal=signal,
            helped=verdict.helped,
            without=record.share_without or 0.0,
            after=after,
            **record.reduction,
            **details,
        )

    def _ended(
        self, draft: Draft, part: ServicePart, totals: Mapping[str, FleetFigure], *, quiet: bool
    ) -> Iterator[tuple[str, str]]:
        """The nodes that may be isolated again, each with the reason."""
        spared, now_s, view = part.spared(draft.state), draft.now_s, part.view
        # After a later arrival, the growth of the share may be due to that node.
        return_times_s = (left.back_s for left in spared.values() if left.back_s is not None)
        latest_return_s = max([*return_times_s, self._changes.latest_arrival_s(self._service)])
        sources = {left.moved_from for left in spared.values()}
        causes = [
            node
            for node, left in sorted(spared.items())
            if quiet
            and left.back_s == latest_return_s
            and node not in sources
            and left.good_after is None  # after harm, it is needed even if it is the cause
            and self._is_cause(view, node, left, totals.get(left.signals[0]), now_s)
        ]
        own_faults = dict(self._moved_errors.own_faults(draft, part, LOOKS * self._wait_s))
        groups = {(spared[node].cluster, spared[node].signals[0]): node for node in causes}
        for node, left in sorted(spared.items()):
            total = totals.get(left.signals[0])
            if total is None or total.share > left.well_below:
                self._recovered_since_s[node] = now_s
            recovered_for_s = now_s - self._recovered_since_s.setdefault(node, now_s)
            # Nodes that returned earlier did not change the share, so they are not the cause.
            cause = node if node in causes else groups.get((left.cluster, left.signals[0]))
            if node in own_faults:
                yield node, own_faults[node]
            elif node in self._unproven and self._evidence.added_errors.is_own_fault(node):
                yield node, f"{node} gives fewer good answers than usual, so no client has added its errors"
            elif cause == node or (cause is not None and left.back_s is None):
                yield node, f"there are more bad requests since {cause} returned"
            elif now_s >= left.until_s:
                yield node, "the longest back-off is over"
            elif recovered_for_s >= self.policy.forgive_s:
                yield node, "the cause has gone"

    def _is_cause(
        self, view: NodeView, node: str, left: IneffectiveIsolation, total: FleetFigure | None, now_s: float
    ) -> bool:
        """Whether the return of a node shows that it is the cause."""
        index = view.topology.index.get(node)
        if total is None or index is None or left.back_s is None or now_s - left.back_s > LOOKS * self._wait_s:
            return False
        figure = next((item for item in view.findings.figures(index) if item.signal == left.signals[0]), None)
        return figure is not None and is_cause(
            left.after, ExpectedEffect(node, figure.everyone, figure.without), total.requests
        )
