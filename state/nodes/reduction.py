"""Plans the lower weight of a bad node where a limit forbids its drain, and decides when the weight is restored.

A reduction is an isolation that keeps a share of the requests: it is journaled, verified, renewed and judged like a
drain. Unlike a drained node, a reduced one shows whether it has recovered. It is judged by its own requests here,
because they are too few for the detector.

The nodes with their full weight do most of the work, so the healthy ones among them must be at least as many as the
reduced and the other bad ones. Otherwise all share equally again. A slow answer is better than none, so
nodes that are only slow count as healthy for a node that fails.

The rules are heuristics: they compare shares of bad requests with fixed fractions of the node's share at its reduction.
A binomial likelihood-ratio test (`chance.py`) rules out chance. Signals are counted in windows of several lengths:
index 0 is the shortest, -1 the longest, and None the *middle* one.

Source: docs/isolation.md.
"""

import math
from typing import NamedTuple, cast

import numpy as np

from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, NodeId, RequestCounts
from state.action import NoReduction
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import NodeRecord, ZoneShift
from state.machine import event_fields as ev
from state.machine.return_causes import ReturnCause
from state.nodes import isolation
from state.nodes.effect.baseline import all_requests, part_of_requests
from state.nodes.evidence.chance import LIKELY_NATS_MIN, beyond_chance
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, BudgetState, IsolationPolicy

SHARE_MAX = 0.5  # largest share of its requests that a reduced node keeps; if it needs more, it is not reduced
REQUESTS_MIN = 5.0  # requests that a node must keep in the middle window, so that its health can be judged
UNCHANGED_SHARE_MIN = 0.8  # a reduction had no effect if the node keeps this fraction of its part of the requests
LOAD_MARGIN = 0.05  # headroom below `load_max`, so that a small rise does not end the reduction
BAD_TOO = 1 / 2  # fraction of the fault's share of bad requests from which another node is bad as well
CLEARLY_BETTER = 1 / 3  # fraction of that share below which the peers may take the node's requests
RECOVERED_EXCESS_MAX = 1 / 4  # fraction of that share by which a recovered node may still exceed its peers


class Fault(NamedTuple):
    """The signal by which some nodes are worse than others, and their share of bad requests by it."""

    signal: str
    share: float


class Reduction(NamedTuple):
    """What is journaled with a reduction; `NodeRecord` describes most fields.

    Attributes:
        instead_of: the guard that forbade the drain.
        added_rate: the requests a second that the peers are forecast to get in addition; None without a forecast.
        raised_from: the server's previous share, if that was lower.
    """

    weight_share: float
    fault_signal: str
    fault_share: float
    zone: str | None = None
    instead_of: str | None = None
    target_share: float | None = None
    added_rate: float | None = None
    raised_from: float | None = None

    def to_fields(self) -> ev.LowerWeight:
        """Return it as fields of the event."""
        return cast("ev.LowerWeight", self._asdict())


class Recovery(NamedTuple):
    """What the requests of reduced nodes show in the longest window.

    Attributes:
        requests: their number.
        share: of those that are bad.
        limit: the share up to which the nodes have recovered.
    """

    requests: float
    share: float
    limit: float

    @property
    def has_evidence(self) -> bool:
        """Whether there are enough requests to tell."""
        return self.requests >= REQUESTS_MIN

    @property
    def is_proven(self) -> bool:
        """Whether the nodes have recovered."""
        return self.has_evidence and not self.share > self.limit


class _Wait(NamedTuple):
    """Until when a node is not reduced again, and why."""

    until_s: float
    reason: NoReduction


class ReductionWatch:
    """The reductions in one service; its attributes are volatile."""

    def __init__(self, policy: IsolationPolicy, evidence: Evidence) -> None:
        self.policy = policy
        self._evidence = evidence
        self._detector = evidence.detector
        self._tested: dict[NodeId, float] = {}  # the time of the baseline against which each weight was tested
        self._waits: dict[NodeId, _Wait] = {}

    def plan(self, draft: Draft, budget: BudgetState, view: NodeView, index: int) -> Reduction | NoReduction:
        """How a bad node is reduced in favour of its group, or why it is not."""
        name = view.topology.nodes[index]
        if obstacle := _lasting_obstacle(self.policy, view, index):
            return obstacle
        if (wait := self._waits.get(name)) and draft.now_s < wait.until_s:
            return wait.reason
        group = view.active & ~budget.out & view.group_of(index)
        node = view.among([name])
        healthy = group & self._detector.assessed_nodes & ~self._detector.looking_bad & ~budget.reduced & ~node
        fault = find_fault(view, node, healthy)
        if fault is not None:
            healthy = healthy & ~bad_too(view, fault)
        if 2 * np.count_nonzero(healthy) < np.count_nonzero(group):
            return NoReduction.FEW_HEALTHY_PEERS
        if fault is None:
            return NoReduction.NOT_CLEARLY_WORSE
        return plan_reduction(self.policy, budget, view, index, fault)

    def has_settled(self, draft: Draft, view: NodeView, node: NodeId) -> bool:
        """Whether the measurements show the whole effect of a node's reduction."""
        return draft.now_s - draft.state.nodes[node].since_s >= settling_s(view, self._evidence.tick_s)

    def cause_to_end(self, draft: Draft, part: ServicePart, node: NodeId) -> ReturnCause | None:
        """Why a reduced node must get all of its requests now; None if it need not, or if nothing is known."""
        view = part.view
        if cause := self._others_problem(draft, part, node):
            # Until the windows have filled again, the node may seem to be the only bad one.
            self._waits[node] = _Wait(draft.now_s + settling_s(view, self._evidence.tick_s), NoReduction.JUST_ENDED)
        elif self._has_no_effect(draft, view, node):
            cause = ReturnCause.NO_EFFECT
            self._waits[node] = _Wait(draft.now_s + self.policy.backoff_max_s, NoReduction.HAD_NO_EFFECT)
        return cause

    def _has_no_effect(self, draft: Draft, view: NodeView, node: NodeId) -> bool:
        """Whether a node that may not be drained gets as many requests as before.

        That is tested once, since repeated tests would find it by chance.
        """
        record = draft.state.nodes[node]
        before = record.baseline
        if before is None or before.instead_of is None or self._tested.get(node) == before.at_s:
            return False
        part = part_of_requests(view, view.topology.index[node])
        is_due = self.has_settled(draft, view, node) and view.is_reduced(node) and _is_large(record)
        # A restarted controller has yet to fill its windows.
        has_window = draft.now_s - self._evidence.starts.since_s >= settling_s(view, self._evidence.tick_s)
        if not is_due or not has_window or part is None or before.group_part is None:
            return False
        self._tested[node] = before.at_s
        return part >= UNCHANGED_SHARE_MIN * before.group_part

    def _others_problem(self, draft: Draft, part: ServicePart, node: NodeId) -> ReturnCause | None:
        """Why the other nodes cannot carry a reduction: too few are healthy, or they are too busy; else None."""
        view = part.view
        record = draft.state.nodes[node]
        in_service = part.of(view.active)
        is_bad = bad_too(view, fault_of(record))
        if is_bad.any():
            is_bad &= ~self._far_better(view, node)
        reduced = view.among(draft.state.reduced())
        if record.zone is None:
            in_service = in_service & view.group_of(view.topology.index[node])
            not_healthy = reduced | view.among(draft.state.blocked)  # other bad nodes are about to be isolated
            not_healthy &= ~_only_slow(draft, view, fault_of(record))
        else:
            not_healthy = reduced | is_bad | self._evidence.in_bad_cluster(view)
        if np.count_nonzero(in_service & ~not_healthy & ~is_bad) < np.count_nonzero(in_service & not_healthy):
            return ReturnCause.OTHERS_BAD
        load = view.findings.load()
        loads = np.zeros(0) if load is None else load[in_service & ~reduced & np.isfinite(load)]
        return ReturnCause.LOAD if loads.size and loads.mean() > (self.policy.load_max or math.inf) else None

    def _far_better(self, view: NodeView, node: NodeId) -> Bools:
        """bool[N], the nodes whose requests cost their users far less than those of this one.

        Their share of bad requests cannot show that, if they are slow too.
        """
        workload = self._evidence.workload
        if not workload.covers(view):
            return np.zeros_like(view.active)
        harms_s = workload.harms_s()
        usual = workload.usual(view.among([node]))  # with its low weight, it may have no request open just now
        index = view.topology.index[node]
        usual_s = usual.harm_s if usual else 0.0
        own_s = np.fmax(harms_s[index], usual_s)
        return np.asarray(harms_s < CLEARLY_BETTER * own_s)


def find_fault(view: NodeView, nodes: Bools, peers: Bools) -> Fault | None:
    """The worst signal by which these nodes are clearly worse than their peers now; None without one."""
    signals = view.findings.counts.requests
    faults = []
    for counts in signals:
        latest = _share(view, counts, nodes, 0)
        share, requests = max(latest, _share(view, counts, nodes))
        # A signal of the same kind with shorter windows shows sooner that the peers have the same fault.
        alike = (other for other in signals if other.kpi == counts.kpi and other.windows_s[0] <= counts.windows_s[0])
        others_share = max(_share(view, other, peers, window)[0] for other in alike for window in (0, other.middle))
        is_known = _share(view, counts, peers)[1] > 0.0
        is_worse = is_known and latest[0] >= BAD_TOO * share and others_share < CLEARLY_BETTER * share
        is_proven = counts.proven is not None and bool((counts.proven.excess[nodes] > 1.0).all())
        if is_worse and (is_proven or beyond_chance(share, requests, expected=others_share, nats_min=LIKELY_NATS_MIN)):
            faults.append(Fault(counts.name, share))
    return max(faults, key=lambda fault: fault.share, default=None)


def worst_fault(view: NodeView, index: int) -> Fault | None:
    """The signal by which the node at this index looks worst, of those that count requests; None without one."""
    parts = view.findings.parts(index)
    figures = [figure for figure in view.findings.figures(index) if figure.share and figure.own > 0.0]
    worst = max(figures, key=lambda figure: parts[figure.signal], default=None)
    return None if worst is None else Fault(worst.signal, worst.own)


def plan_reduction(
    policy: IsolationPolicy, budget: BudgetState, view: NodeView, index: int, fault: Fault
) -> Reduction | NoReduction:
    """How the node at this index is reduced, or why that is not possible.

    It keeps `reduced_share` of its requests, and fewer if it does more harm than a slow node. It keeps more if its
    recovery could not be seen otherwise, or if the others would be too busy.
    """
    if obstacle := _lasting_obstacle(policy, view, index):
        return obstacle
    requests = float(all_requests(view)[index])
    if not requests or REQUESTS_MIN / requests > SHARE_MAX:
        return NoReduction.FEW_REQUESTS
    if budget.tokens < 1 - isolation.ROUNDING:
        return NoReduction.RATE
    harm = max(isolation.harm(view.findings, index) or 0.0, isolation.SLOW_HARM)
    deserved = policy.reduced_share * isolation.SLOW_HARM / harm
    share = max(deserved, REQUESTS_MIN / requests, _share_for_load(policy, budget, view, index))
    if share > SHARE_MAX:  # the other two shares are known to be small enough
        return NoReduction.PEERS_BUSY
    return Reduction(math.ceil(100 * share - isolation.ROUNDING) / 100, *fault)


def _lasting_obstacle(policy: IsolationPolicy, view: NodeView, index: int) -> NoReduction | None:
    """Why the settings or the balancer allow no lower weight for the node at this index; None if they do."""
    if policy.absolute_max == 0 or policy.reduced_share > SHARE_MAX:
        return NoReduction.SWITCHED_OFF
    if view.topology.nodes[index] not in view.servers.adjustable:
        return NoReduction.NOT_ADJUSTABLE
    return None


def bad_too(view: NodeView, fault: Fault) -> Bools:
    """bool[N], the nodes that have much of this fault in their latest requests."""
    is_bad = np.zeros_like(view.active)
    counts = _counts(view, fault.signal)
    if counts is None:
        return is_bad
    for window in (0, counts.middle):
        bad, total = view.findings.requests(counts.name, window)
        for index in np.flatnonzero((bad > 0.0) & (bad >= BAD_TOO * fault.share * total)).tolist():
            share = float(bad[index] / total[index])
            expected = RECOVERED_EXCESS_MAX * fault.share
            is_bad[index] |= beyond_chance(share, float(total[index]), expected=expected, nats_min=LIKELY_NATS_MIN)
    return is_bad


def _only_slow(draft: Draft, view: NodeView, fault: Fault) -> Bools:
    """bool[N], the reduced and blocked nodes that are only slow; all False unless `fault` is one of errors."""
    errors = [counts.name for counts in view.findings.counts.requests if counts.kpi == ERROR_RATIO]
    if fault.signal not in errors:
        return np.zeros_like(view.active)
    reduced = draft.state.reduced()
    failing = view.among([node for node in reduced if draft.state.nodes[node].fault_signal in errors])
    for signal in errors:
        failing = failing | bad_too(view, Fault(signal, fault.share))
    return view.among([*reduced, *draft.state.blocked]) & ~failing


def remaining_fault(draft: Draft, view: NodeView, node: NodeId) -> float | None:
    """The share of a reduced node's requests that still have its fault; None if it has recovered, or is unknown."""
    fault = fault_of(draft.state.nodes[node])
    share, _ = _share(view, _counts(view, fault.signal), view.among([node]))
    return share if share > RECOVERED_EXCESS_MAX * fault.share else None


def recovery(view: NodeView, nodes: Bools, peers: Bools, fault: Fault) -> Recovery:
    """How far reduced nodes have recovered from a fault, compared with their peers.

    A fault can change its signal. Once as many requests time out as begin, a hang only counts as errors, and a lower
    weight turns these into slow answers. So the nodes have not recovered while any signal shows them to be bad.
    Slowness lasts as long as its proof, since a few quick answers are too little for a second to count as slow.
    """

    def by_signal(counts: RequestCounts | None, fault_share: float) -> Recovery:
        share, requests = _share(view, counts, nodes & view.active, -1)
        peers_share, _ = _share(view, counts, peers & view.active & ~view.reduced, -1)
        proven = None if counts is None or counts.counts_requests else counts.proven
        if proven is not None and (proven.excess[nodes] > 1.0).any():
            share = 1.0
        return Recovery(requests, share, peers_share + RECOVERED_EXCESS_MAX * fault_share)

    counts = _counts(view, fault.signal)
    other_results = (by_signal(other, 1.0) for other in view.findings.counts.requests if other is not counts)
    still_bad = (result for result in other_results if result.has_evidence and not result.is_proven)
    return next(still_bad, by_signal(counts, fault.share))


def window_s(view: NodeView, fault: Fault) -> float:
    """The length of the longest window of the fault's signal, by which a recovery is judged; 0 for a gauge."""
    counts = _counts(view, fault.signal)
    return 0.0 if counts is None else counts.windows_s[-1]


def settling_s(view: NodeView, tick_s: float) -> float:
    """How long it takes until the middle window has only requests from after a change."""
    windows_s = (counts.windows_s[counts.middle] for counts in view.findings.counts.requests if counts.counts_requests)
    return max(windows_s, default=math.inf) + LAG_TICKS * tick_s


def fault_of(record: NodeRecord | ZoneShift) -> Fault:
    """The fault for which a node was reduced, or a zone was left."""
    return Fault(record.fault_signal or "", record.fault_share or 0.0)


def _is_large(record: NodeRecord) -> bool:
    """Whether a reduction must show in the node's requests; chance hides a small step."""
    return (record.weight_share or 0.0) <= SHARE_MAX


def _share_for_load(policy: IsolationPolicy, budget: BudgetState, view: NodeView, index: int) -> float:
    """The share of its requests that a node must keep so that the others are not too busy.

    It is 0 without a load limit or a load gauge, and 1 if too few nodes report their load.
    """
    load = view.findings.load()
    if policy.load_max is None or load is None:
        return 0.0
    limit = policy.load_max - LOAD_MARGIN
    remaining = isolation.remaining_load(load, view.active, budget, index)
    if remaining is not None and remaining <= limit:
        return 0.0
    if remaining is None or not load[index] > 0.0:
        return 1.0
    staying = np.count_nonzero(view.active & ~budget.out & ~budget.reduced) - 1
    return float((remaining - limit) * staying / load[index])


def _counts(view: NodeView, signal: str) -> RequestCounts | None:
    return next((counts for counts in view.findings.counts.requests if counts.name == signal), None)


def _share(
    view: NodeView, counts: RequestCounts | None, nodes: Bools, window: int | None = None
) -> tuple[float, float]:
    """The share of bad requests of these nodes together, 0 without any, and the number of their requests."""
    if counts is None:
        return 0.0, 0.0
    bad, total = (float(values[nodes].sum()) for values in view.findings.requests(counts.name, window))
    return bad / total if total else 0.0, total
