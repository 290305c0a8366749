"""Measures each open isolation of a service, lets `verdict.py` judge whether it has helped, and journals that.

`figures` takes the *baseline*, a snapshot before the isolation. `advance` compares later ticks with it. A service has
*settled* once the same servers have served for a whole window. A server whose isolation did not help is *spared*: see
`spared.py`.

Only servers behind balancers are judged here; `cluster_effect/` judges the nodes of a QECS cluster.
"""

from dataclasses import asdict, replace

import numpy as np

from metrics.figures import FAILURES_MIN
from metrics.fleet.service_times import calm_ms_of, known_ms, mean_times
from metrics.observation import Bools, NodeId, ServiceId
from state.governor_inputs import Draft, ServicePart
from state.journal.baseline_records import Baseline, Symptom
from state.journal.records import POLICY, NodeRecord
from state.machine import event_fields as ev
from state.nodes.effect import measured
from state.nodes.effect.baseline import measure_baseline, measure_symptom
from state.nodes.effect.losses import Losses, measure_losses, with_faults
from state.nodes.effect.measured import EFFECT_WINDOWS, Measured, NewBadPeer, bad_signals
from state.nodes.effect.spared import SparedServers, may_return
from state.nodes.effect.verdict import Verdict, judge
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, TICK_MAX_S, IsolationPolicy


class EffectWatch:
    """The isolations of one service. All that it knows about one of them is in the journal.

    Args:
        policy: that of the service.
        service: its name.
        evidence: counted for all services.
    """

    def __init__(self, policy: IsolationPolicy, service: ServiceId, evidence: Evidence) -> None:
        self.policy = policy
        self._service = service
        self._evidence = evidence
        self._spared = SparedServers(service, evidence)
        self._settling_s = 0.0  # time until a service has settled
        self._started_s: float | None = None  # the windows may have no requests from before this time

    def advance(self, draft: Draft, part: ServicePart) -> None:
        """Judge the isolations that can be judged, and end the protection of nodes that need none any more."""
        if self._started_s is None:
            self._started_s = draft.now_s
        self._spared.forget_ended_faults(part.view)
        baselines = _open_baselines(draft, part)
        if not baselines and not part.spared(draft.state):
            return
        window_s = max((total.window_s for total in part.view.findings.totals(part.index).values()), default=0.0)
        self._settling_s = window_s + LAG_TICKS * self._evidence.tick_s
        self._spared.advance(draft, part, self.policy, self._settling_s, is_settled=self._is_settled(draft, part))
        # Isolations are judged together, so all are measured before a verdict ends one.
        measurements = {node: self._measure(draft, part, node) for node in baselines if self._is_due(draft, part, node)}
        for node, now in measurements.items():
            verdict = judge(baselines[node], now) if now else None
            if verdict and verdict.moved_to not in draft.state.spared:
                self._record(draft, part, node, verdict)

    def figures(self, draft: Draft, part: ServicePart, index: int) -> ev.FiguresBefore:
        """The fields to journal with the first step against the node at this index; may be empty."""
        if not self.policy.judges_benefit:
            return {}
        node = part.view.topology.nodes[index]
        spared = draft.state.spared.get(node)
        excluded = () if spared is None else spared.signals
        signals = sorted(self._signals(part, index), key=lambda signal: signal in excluded)  # judged by what is new
        baseline = measure_baseline(part, index, self._evidence, draft.now_s)
        symptom = measure_symptom(part, index, signals[0], self.policy.readmit_gravity) if signals else None
        if symptom is None:
            return {"baseline": asdict(baseline)}
        if (client_rate := self._spared.errors_before_fault(node)) is not None:
            symptom = replace(symptom, client_rate=client_rate, has_own_fault=True)
        return {
            "baseline": asdict(replace(baseline, symptom=symptom)),
            "signals": signals,
            "share_before": symptom.share,
            "share_without": symptom.share_without,
        }

    def was_ineffective(self, draft: Draft, node: str, record: NodeRecord) -> bool:
        """Whether an isolated node may return before its back-off is over."""
        return may_return(draft, node, record, self._settling_s)

    def notice_others_bad(self, draft: Draft, part: ServicePart, node: str) -> None:
        """Judge a reduction that ends because the other nodes have become bad right after it."""
        baseline = _open_baselines(draft, part).get(node)
        if baseline is None or baseline.symptom is None or (now := self._measure(draft, part, node)) is None:
            return
        rates = np.array(part.view.findings.latest_rates(baseline.symptom.signal))
        latest = measured.share_of(*rates.dot(part.of(part.view.active)).tolist())
        if verdict := judge(baseline, replace(now, share_with_bad_peers=latest.share)):
            self._record(draft, part, node, verdict)

    def min_isolation_s(self, record: NodeRecord, isolated_for_s: float) -> float:
        """Shortest isolation: the back-off, or slightly longer if it is about to be judged.

        With long ticks a verdict takes many minutes, so only a repeated isolation waits for it.
        """
        quiet_s = self._evidence.changes.quiet_s(self._service)
        awaits_verdict = record.isolations > 1 or self._evidence.tick_s <= TICK_MAX_S
        if not record.signals or not awaits_verdict or quiet_s >= self._settling_s:
            return record.backoff_s
        judged_s = isolated_for_s + self._settling_s - quiet_s
        return max(record.backoff_s, min(judged_s, record.backoff_s + 2 * self._settling_s))

    def share(self, draft: Draft, part: ServicePart, node: str) -> ev.ReturnDetails:
        """The service's share of bad requests before a node returns whose isolation did not help; may be empty."""
        spared = draft.state.spared.get(node)
        total = None if spared is None else part.view.findings.totals(part.index).get(spared.signals[0])
        return {} if total is None else {"share": total.share}

    def _signals(self, part: ServicePart, index: int) -> list[str]:
        return bad_signals(part.view, index, self.policy.gravity_critical)

    def _is_settled(self, draft: Draft, part: ServicePart) -> bool:
        return self._evidence.changes.quiet_s(self._service) >= self._settling_s and not part.intents(draft.state)

    def _is_due(self, draft: Draft, part: ServicePart, node: NodeId) -> bool:
        """Whether `judge` may have anything to say. That saves measuring in most ticks."""
        view = part.view
        record = draft.state.nodes[node]
        index = view.topology.index[node]
        if _step_age_s(record, draft) <= EFFECT_WINDOWS * self._settling_s or _may_be_failover(part, record):
            return True
        is_old = record.baseline is not None and _age_s(record.baseline, draft) >= EFFECT_WINDOWS * self._settling_s
        if self._is_settled(draft, part):
            return bool(record.signals or not is_old or view.active[index] or view.findings.remaining_requests(index))
        return bool(record.signals and (is_old or part.of(self._evidence.detector.confirmed() & view.active).any()))

    def _measure(self, draft: Draft, part: ServicePart, node: NodeId) -> Measured | None:
        """Measure what an isolation is judged by; None while its signal counts no requests."""
        view = part.view
        findings = view.findings
        record = draft.state.nodes[node]
        before = record.baseline.symptom if record.baseline else None
        if record.baseline is None or before is None or before.signal not in findings.totals(part.index):
            return None
        index = view.topology.index[node]
        age_s = _age_s(record.baseline, draft)
        windows = age_s / self._settling_s if self._settling_s else 0.0
        is_settled = self._is_settled(draft, part)
        together = self._judged_together(draft, part, before.signal) if is_settled else []
        peers = part.of(view.active & ~view.reduced & ~view.among([node]))
        spread_rate, recovered_rate = measured.changes_at_peers(view, peers, before)
        bad_servers = np.flatnonzero(part.of(self._evidence.detector.looking_bad | ~peers)).tolist()
        counts = findings.counts.named(before.signal)
        at_server = findings.server_account(index)
        is_reduced_for_a_window = view.active[index] and draft.now_s - record.since_s >= self._settling_s
        return Measured(
            windows=windows,
            is_settled=is_settled,
            is_first=bool(record.signals),
            is_held=node in draft.state.held_for_repair(),
            together=together,
            total=measured.total_share(part, before.signal),
            at_healthy=measured.healthy_share(part, before.signal, self.policy.readmit_gravity, (*together, before)[0]),
            account=findings.account(part.index),
            at_server=at_server,
            remaining=at_server if is_reduced_for_a_window else findings.remaining_requests(index),
            keeps_clients=view.keeps_clients(node),
            is_own_fault=self._evidence.own_faults.is_proven(node),
            explained=sum(account.bad for account in map(findings.server_account, bad_servers) if account),
            spread_rate=spread_rate,
            recovered_rate=recovered_rate,
            wait_s=measured.mean_wait_s(part, peers),
            new_bad_peers=self._new_bad_peers(draft, part, before, min(age_s, draft.now_s - record.isolated_s)),
            losses=self._losses(part, record.baseline, peers, _step_age_s(record, draft)),
            at_failover=findings.account(part.index, 0) if _may_be_failover(part, record) else None,
            counts_requests=bool(counts and counts.counts_requests),
        )

    def _losses(self, part: ServicePart, baseline: Baseline, peers: Bools, step_age_s: float) -> list[Losses]:
        """What users have lost since a recent step, in the shortest window and in the middle one.

        Any server may begin to fail at any time. So errors only count if they show at once, at a peer without a fault.
        """
        view = part.view
        latest = view.findings.account(part.index, 0)
        if latest is None or step_age_s > EFFECT_WINDOWS * self._settling_s:
            return []
        is_at_once = step_age_s <= latest.window_s + LAG_TICKS * self._evidence.tick_s
        healthy = peers & ~with_faults(view, peers, baseline) if is_at_once else peers
        losses = [measure_losses(part, healthy, window, counts_errors=is_at_once) for window in (0, None)]
        return [window for window in losses if window] if all(losses) else []

    def _judged_together(self, draft: Draft, part: ServicePart, signal: str) -> list[Symptom]:
        """The symptoms of the isolations that wait for their first verdict by this signal, the earliest first."""
        view = part.view
        # Nodes added since may have bad requests of their own, which would hide that an isolation has helped.
        scores = view.findings.signal_scores[:, view.findings.names.index(signal)]
        is_healthy = part.of(scores < view.findings.limit(self.policy.readmit_gravity))
        healthy = {view.topology.nodes[index] for index in np.flatnonzero(is_healthy).tolist()}
        earliest_s = self._evidence.changes.latest_arrival_s(self._service, ignoring=healthy) + self._settling_s
        return [
            baseline.symptom
            for node, baseline in _open_baselines(draft, part).items()
            if baseline.symptom and baseline.symptom.signal == signal
            if draft.state.nodes[node].signals and draft.state.nodes[node].isolated_s >= earliest_s
        ]

    def _new_bad_peers(self, draft: Draft, part: ServicePart, before: Symptom, since_s: float) -> list[NewBadPeer]:
        """The servers that have become bad in the same way, if requests were last moved at most a window ago."""
        view = part.view
        signal = before.signal
        since_s = min(since_s, draft.now_s - (self._started_s or 0.0))
        if since_s > measured.window_s(view, signal):
            return []
        known_bad = [name for name in part.nodes(draft.state) if draft.state.is_withheld(name)]
        is_new = part.of(self._evidence.detector.confirmed() & view.active)
        is_new &= ~view.among([*known_bad, *draft.state.spared])
        alike = (index for index in np.flatnonzero(is_new).tolist() if self._signals(part, index)[:1] == [signal])
        return [peer for index in alike if (peer := measured.new_bad_peer(view, index, before, since_s))]

    def _record(self, draft: Draft, part: ServicePart, node: NodeId, verdict: Verdict) -> None:
        """Journal a verdict. If the cause lies outside the server, its peers with the same problem are spared too."""
        topology = part.view.topology
        record = draft.state.nodes[node]
        before = record.baseline.symptom if record.baseline else None
        if before is None:
            return
        index = topology.index[verdict.moved_to or node]
        counts = part.view.findings.counts.named(before.signal)
        is_share_of_time = counts is not None and not counts.counts_requests and verdict.window_s is None
        sparing: ev.Sparing = {}
        if verdict.moved_to or verdict.effect.helped is False:
            bad_peers = np.flatnonzero(self._evidence.detector.looking_bad & part.view.group_of(index)).tolist()
            for_s = self.policy.forgive_s if record.is_reduced else self.policy.backoff_max_s  # less is at stake
            sparing = {
                "others": [topology.nodes[i] for i in bad_peers if self._signals(part, i)[:1] == [before.signal]],
                "until_s": draft.now_s + for_s,
                "well_below": verdict.cause_gone_below,
            }
        draft.record(
            ev.IsolationJudged,
            node=node,
            cluster=topology.clusters[topology.cluster_of[index]],
            signal=before.signal,
            effect=verdict.effect.value,
            helped=verdict.effect.helped,
            before=verdict.before,
            window_s=verdict.window_s or measured.window_s(part.view, before.signal),
            without=before.share_without,
            after=verdict.after,
            moved_to=verdict.moved_to,
            is_share_of_time=is_share_of_time or None,
            **(_response_times(part) if is_share_of_time else ev.ResponseTimes()),
            weight_share=record.weight_share,
            **verdict.facts,
            **sparing,
        )


def _response_times(part: ServicePart) -> ev.ResponseTimes:
    """The response time of a service now, and in its last calm minutes, where they are known."""
    topology = part.view.topology
    times = mean_times(part.view.findings.counts, topology.service_of.astype(np.intp), len(topology.services))
    usual_ms = calm_ms_of(part.view.findings.counts, topology.services[part.index])
    return ev.ResponseTimes(service_ms=known_ms(times.time_ms[part.index]), usual_ms=usual_ms)


def did_most_work(record: NodeRecord) -> bool:
    """Whether an isolated node is known to have given most of its usual good answers until then."""
    return bool(record.baseline and record.baseline.symptom and record.baseline.symptom.did_most_work)


def _open_baselines(draft: Draft, part: ServicePart) -> dict[NodeId, Baseline]:
    """The baselines of the verified isolations that have had no final verdict, the earliest first."""
    baselines = {
        node: record.baseline
        for node, record in part.nodes(draft.state).items()
        if record.baseline and record.baseline.symptom
        if draft.state.is_isolated(node) and record.by == POLICY and part.has(node)
    }
    return dict(sorted(baselines.items(), key=lambda pair: (pair[1].at_s, pair[0])))


def _may_be_failover(part: ServicePart, record: NodeRecord) -> bool:
    """Whether most requests fail without a server whose errors the balancer had hidden."""
    symptom = record.baseline and record.baseline.symptom
    account = part.view.findings.account(part.index, 0) if symptom and symptom.was_hidden else None
    return account is not None and account.ongoing > max(FAILURES_MIN, account.good)


def _step_age_s(record: NodeRecord, draft: Draft) -> float:
    """The time since IACE has last moved requests away from a server."""
    sessions_moved_s = record.baseline and record.baseline.sessions_moved_s
    return draft.now_s - max(record.since_s, sessions_moved_s or record.since_s)


def _age_s(baseline: Baseline, draft: Draft) -> float:
    """The time since the first step; or since the sessions were moved, because clients with cookies move only then."""
    return draft.now_s - (baseline.sessions_moved_s or baseline.at_s)
