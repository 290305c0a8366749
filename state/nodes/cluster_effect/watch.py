"""Asks for the verdict on each isolation in a QECS cluster, journals it, and names the nodes that the cluster needs.

Every isolation by the policy gets a verdict. A node that only does less work is watched for as long as it is out,
because a demand peak may begin at any time. Any other node stays out, whatever that costs.

This module takes the measurements. `verdict.py` compares them with the baseline that was journaled at the isolation.
"""

from collections.abc import Iterator
from dataclasses import asdict
from functools import cache

from metrics.cluster_work import TICKS_KEPT, ClusterWork
from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.baseline_records import Baseline
from state.journal.cluster_records import ClusterBaseline, ClusterHarm
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.nodes.cluster_effect import needed_nodes, verdict
from state.nodes.cluster_effect.baseline import WORK
from state.nodes.cluster_effect.figures import (
    PERIOD_TICKS,
    PERIODS,
    RESPONSE_S,
    figures_of,
    has_other_fault,
    latest_periods,
)
from state.nodes.cluster_effect.late_work import has_finished_late
from state.nodes.cluster_effect.overload import Overload
from state.nodes.cluster_effect.verdict import ClusterVerdict, WithoutNode
from state.nodes.effect.verdict import Effect
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import IsolationPolicy, lasting_ticks

EVERY_TICKS = 5  # the ticks between two evaluations
HARM_TICKS = 10  # the ticks that a node must have been out to show a harm
WINDOW_TICKS = 30  # the ticks that it must have been out to show a gain, and the most that are averaged


class ClusterEffectWatch:
    """The isolations of one cluster. All that it knows about them is in the journal.

    Attributes:
        needs_node: whether the latest verdicts would have returned a node, but that was forbidden.
    """

    def __init__(self, policy: IsolationPolicy, evidence: Evidence) -> None:
        self.needs_node = False
        self._policy = policy
        self._evidence = evidence
        self._ticks = 0

    def advance(self, draft: Draft, view: NodeView, *, may_act: bool) -> list[NodeId]:
        """Journal verdicts and the ends of protections; returns the nodes that the caller must readmit at once."""
        self._ticks += 1
        is_due = self._ticks % EVERY_TICKS == 0 or self.needs_node
        self.needs_node = False
        if view.work is None or not is_due or not (draft.state.nodes or draft.state.spared):
            return []
        verdicts = dict(self._verdicts(draft, view, view.work))
        needed = [node for node, outcome in verdicts.items() if outcome.effect is Effect.HARMED]
        for node, outcome in verdicts.items():
            if may_act or node not in needed:  # a harm is journaled together with the return
                _record(draft, view, node, outcome)
        if not may_act:
            self.needs_node = bool(needed)
            return []
        for node, reason in list(needed_nodes.no_longer_needed(draft, view, self._evidence, self._policy)):
            draft.record(ev.LeftInEnded, node=node, reason=reason)
        return needed

    def _verdicts(self, draft: Draft, view: NodeView, work: ClusterWork) -> Iterator[tuple[NodeId, ClusterVerdict]]:
        measure = _Measurement(draft, view, work, self._evidence.tick_s)
        for node, record in sorted(ServicePart(view).settled_isolations(draft.state).items()):
            baseline = record.baseline
            if baseline is None or baseline.of_cluster is None or record.by != POLICY or node in draft.state.spared:
                continue
            index = view.topology.index[node]
            before = baseline.of_cluster
            is_first = bool(record.signals)
            if not is_first and not before.only_does_less:
                continue
            now = measure.without(index, baseline, before, is_repeated=record.offences > 1)
            if now is None:
                continue
            harm = verdict.harm(before, now)
            # An isolated node's phase is still measured, and shows a fault that was too new at its isolation.
            if harm and before.only_does_less and not self._is_out_of_step(view, work, index):
                yield node, harm
            elif is_first and (gain := verdict.gain(before, baseline.server, now)):
                yield node, gain
            elif is_first and (not now.is_responding or self._is_about_to_return(index)):
                yield node, ClusterVerdict(Effect.UNKNOWN, before.latest, now.figures)

    def _is_out_of_step(self, view: NodeView, work: ClusterWork, index: int) -> bool:
        return has_other_fault(view, work.window(1), index, self._policy.readmit_gravity)

    def _is_about_to_return(self, index: int) -> bool:
        clean_ticks_min = lasting_ticks(self._policy.probation_ticks, self._evidence.tick_s)
        return bool(self._evidence.detector.nodes.clean[index] + EVERY_TICKS >= clean_ticks_min)


class _Measurement:
    """Measures a cluster at one tick; nodes that have been out for equally long share the work."""

    def __init__(self, draft: Draft, view: NodeView, work: ClusterWork, tick_s: float) -> None:
        self._draft = draft
        self._view = view
        self._work = work
        self._response_s = RESPONSE_S + (PERIODS + 1) * PERIOD_TICKS * tick_s
        self._figures = cache(lambda ticks: figures_of(work.ticks[-ticks:]))
        self._overload = cache(lambda ticks, usual_lost_share: Overload(work.window(ticks), usual_lost_share))
        self._periods = cache(lambda: latest_periods(work))

    def without(
        self, index: int, baseline: Baseline, before: ClusterBaseline, *, is_repeated: bool
    ) -> WithoutNode | None:
        """The cluster without the node at this index; None while that has too few ticks."""
        view = self._view
        ticks_out = self._work.ticks_without(index)
        if ticks_out < HARM_TICKS:
            return None
        ticks = min(ticks_out, WINDOW_TICKS)
        overload = self._overload(ticks, before.usual_lost_share)
        # Its work has gone either to all nodes, or to those of its own cluster.
        all_peers = (view.active, view.active & view.group_of(index))
        # Late KPIs still show the previous isolation, although the node has served for a warm-up in between.
        periods_out_min = 1 if is_repeated else PERIODS
        return WithoutNode(
            figures=self._figures(ticks),
            latest=self._figures(EVERY_TICKS),
            periods=self._periods() if ticks_out >= periods_out_min * PERIOD_TICKS else (),
            is_relieved_by_node=any(overload.is_relieved_by(index, baseline, peers) for peers in all_peers),
            is_settled=ticks == WINDOW_TICKS,
            is_responding=self._draft.now_s - baseline.at_s < self._response_s,
            is_repeated=is_repeated,
            is_only_late=has_finished_late(self._work.window(TICKS_KEPT), index),
            had_trial=self._draft.state.trials > before.trials,
        )


def _record(draft: Draft, view: NodeView, node: NodeId, outcome: ClusterVerdict) -> None:
    """Journal a verdict. `before` and `after` are shares of lost work, as a fleet's are of bad requests."""
    baseline = draft.state.nodes[node].baseline
    before = outcome.before
    after = outcome.after
    kpi = outcome.kpi
    figures: ev.ClusterFigures = {"commits_before": before.commits, "commits_after": after.commits}
    if kpi is not None:
        figures |= {"kpi": kpi, "kpi_before": before.kpis[kpi], "kpi_after": after.kpis[kpi]}
    sparing: ev.Sparing = {}
    if outcome.effect is Effect.HARMED and baseline is not None:
        work = baseline.server
        kpi_to_recover = kpi if outcome.is_tentative else None
        harm = ClusterHarm(after, kpi_to_recover, work.rate * (1.0 - work.failure_share), work.failure_share)
        sparing = {"until_s": draft.now_s + needed_nodes.NEEDED_S, "well_below": 0.0, "cluster_harm": asdict(harm)}
    draft.record(
        ev.IsolationJudged,
        node=node,
        cluster=view.topology.clusters[view.topology.cluster_of[view.topology.index[node]]],
        signal=WORK,
        effect=outcome.effect.value,
        helped=outcome.effect.helped,
        before=before.lost_share,
        after=after.lost_share,
        **figures,
        **sparing,
    )
