"""Reverts isolations that did not help, and keeps such nodes in service afterwards.

`benefit_verdict.py` compares the service's share of bad requests before and after an isolation. It covers a window of
time, so it is compared only after the same nodes have served for a whole window.

A node whose isolation did not help returns without waiting for its back-off. The others follow one at a time, because
the first return shows whether the verdict was right: if the share grows by the node's part, the node was the cause
after all. Otherwise these nodes, and those of their group with the same problem, are not isolated for it again until
the cause has been gone for long enough, or the longest back-off is over. The same holds for errors that only
move from node to node: see `moved_errors.py`.

Only fleets count the requests of all nodes together; for other plants this module does nothing.
"""

import math
from collections.abc import Iterator, Mapping

import numpy as np

from metrics.figures import FleetFigure
from metrics.observation import NodeId, ServiceId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, IneffectiveIsolation, IntentKind, NodeRecord, NodeStatus
from state.machine.event import EventKind
from state.nodes.benefit_verdict import ENOUGH, ExpectedEffect, Share, Verdict, by_node, healthy_share, is_cause, judge
from state.nodes.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, TICK_MAX_S, IsolationPolicy
from state.nodes.moved_errors import MovedErrors

NOT_EFFECTIVE = "isolating it did not help"
LOOKS = 3  # number of windows after a return in which it still shows whether the node is the cause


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
        self._recovered_since_s: dict[str, float] = {}  # of nodes that are kept in service
        self._healthy_before: dict[NodeId, Share] = {}  # at healthy nodes, before each isolation that is not judged yet
        self._moved_errors = MovedErrors(evidence)

    def advance(self, draft: Draft, part: ServicePart, *, has_price: bool = False) -> None:
        """Judge the isolations that can be judged, and end the protection of nodes that need none any more.

        `has_price` says that the other nodes' users pay more for an isolation than it saves; none has helped then.
        """
        self._has_price = has_price
        waiting = [node for node, record in part.nodes(draft.state).items() if record.signals]
        self._healthy_before = {node: share for node, share in self._healthy_before.items() if node in waiting}
        self._moved_errors.keep_only(part.view, waiting, draft.now_s)
        if not waiting and not part.left_in(draft.state):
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
        if quiet:
            for signal, total in totals.items():
                self._judge(draft, part, signal, total)

    def figures(self, draft: Draft, part: ServicePart, index: int) -> dict[str, object]:
        """The figures to journal with the isolation of the node at this index, to judge it later; may be empty."""
        if not self.policy.judges_benefit:
            return {}
        view, node = part.view, part.view.topology.nodes[index]
        left = draft.state.left_in.get(node)
        excluded = () if left is None else left.signals
        signals = sorted(self._signals(view, index), key=lambda signal: signal in excluded)  # judged by what is new
        worst = next((figure for figure in view.findings.figures(index) if signals[:1] == [figure.signal]), None)
        if worst is None or not np.isfinite([worst.everyone, worst.without]).all():
            return {}
        self._healthy_before[node] = healthy_share(part, worst.signal, self.policy.readmit_gravity)
        self._moved_errors.begin(view, node, worst.signal)
        return {"signals": signals, "share_before": worst.everyone, "share_without": worst.without}

    def was_ineffective(self, draft: Draft, node: str, record: NodeRecord) -> str | None:
        """Why an isolated node may return before its back-off is over; None if it may not."""
        left = draft.state.left_in.get(node)
        if left is None or record.by != POLICY or left.since_s < record.isolated_s:
            return None
        group = {name: item for name, item in draft.state.left_in.items() if item.cluster == left.cluster}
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
        left = draft.state.left_in.get(node)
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
            verdict = verdict._replace(helped=self._moved_errors.has_own_fault(source))
            self._record_verdict(draft, view, verdict, index, signal, totals[signal].share, moved_to=node)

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
            if not (verdict.helped and self._has_price):
                self._record_verdict(draft, view, verdict, view.topology.index[verdict.node], signal, since.share)

    def _record_verdict(
        self, draft: Draft, view: NodeView, verdict: Verdict, index: int, signal: str, after: float, **moved: str
    ) -> None:
        """Record a verdict by this signal; if the isolation did not help, its peers with the same problem stay, too.

        `index` is that of a node of the group that has the problem now, and `moved` names it if errors have moved.
        """
        record, cluster_of = draft.state.nodes[verdict.node], view.topology.cluster_of
        details: dict[str, object] = {}
        if moved or not verdict.helped:
            alike = self._evidence.detector.looking_bad & (cluster_of == cluster_of[index])
            peers = [peer for peer in np.flatnonzero(alike).tolist() if self._signals(view, peer)[:1] == [signal]]
            details |= {"others": [view.topology.nodes[peer] for peer in peers], **moved}
            for_s = self.policy.forgive_s if record.is_reduced else self.policy.backoff_max_s  # less is at stake
            details |= {"until_s": draft.now_s + for_s, "well_below": verdict.cause_gone_below}
        draft.record(
            EventKind.ISOLATION_JUDGED,
            node=verdict.node,
            cluster=view.topology.clusters[cluster_of[index]],
            signal=signal,
            helped=verdict.helped,
            before=record.share_before or 0.0,
            without=record.share_without or 0.0,
            after=after,
            **record.reduction,
            **details,
        )

    def _ended(
        self, draft: Draft, part: ServicePart, totals: Mapping[str, FleetFigure], *, quiet: bool
    ) -> Iterator[tuple[str, str]]:
        """The nodes that may be isolated again, each with the reason."""
        left_in, now_s, view = part.left_in(draft.state), draft.now_s, part.view
        # After a later arrival, the growth of the share may be due to that node.
        return_times_s = (left.back_s for left in left_in.values() if left.back_s is not None)
        latest_return_s = max([*return_times_s, self._changes.latest_arrival_s(self._service)])
        sources = {left.moved_from for left in left_in.values()}
        causes = [
            node
            for node, left in sorted(left_in.items())
            if quiet
            and left.back_s == latest_return_s
            and node not in sources
            and self._is_cause(view, node, left, totals.get(left.signals[0]), now_s)
        ]
        own_faults = dict(self._moved_errors.own_faults(draft, part, LOOKS * self._wait_s))
        groups = {(left_in[node].cluster, left_in[node].signals[0]): node for node in causes}
        for node, left in sorted(left_in.items()):
            total = totals.get(left.signals[0])
            if total is None or total.share > left.well_below:
                self._recovered_since_s[node] = now_s
            recovered_for_s = now_s - self._recovered_since_s.setdefault(node, now_s)
            # Nodes that returned earlier did not change the share, so they are not the cause.
            cause = node if node in causes else groups.get((left.cluster, left.signals[0]))
            if node in own_faults:
                yield node, own_faults[node]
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
