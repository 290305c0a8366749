"""Defines the policy for isolations, and counts the figures that its limits apply to.

An isolation drains a node or lowers its weight. Budgets cap the share of drained nodes, and a token bucket limits the
rate of isolations. A node stays out for a linear back-off with jitter, which grows with its *offences* (recent
isolations).

The guards in `guards.py` check the state *after* an isolation. Unknown, stale or missing evidence is filtered out
before: see `bad_nodes.py`.

Budgets limit the controller's own isolations, including those in flight or unknown, as a share of the nodes that could
serve now. Nodes that others have drained, nodes that fail their health check, and free slots of the balancer neither
use a budget nor count in the total, so every node that fails reduces the budget.

The remaining nodes must be able to take over the load of an isolated one; it is assumed to spread evenly. A node that
does not report its load counts as much as the busiest one. If half of the nodes do not report any, no node is isolated,
so that a missing metric does not disable the guard.

Source: docs/isolation.md. Checking budgets after the action avoids isolating one node too many; the storm rule follows
Kubernetes' node-lifecycle controller.
"""

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Findings
from metrics.fleet.windows import USUAL_WINDOWS_S, WINDOW_SCRAPES
from metrics.kpi import ERROR_RATIO
from metrics.observation import Floats, ServiceId, Topology
from metrics.well_defaults import GRAVITY_CRITICAL
from state.defaults import FLAP_OFFENCES, IsolationDefaults
from state.governor_inputs import ServicePart
from state.journal.records import DurableState
from state.nodes.repair_policy.policy import ProbePolicy, RepairPolicy

ROUNDING = 1e-9  # tolerance, so that a third of six nodes is two
SLOW_HARM = 0.1  # harm of a slow request, relative to a failed one
KNOWN_MIN = 0.5  # share of the serving nodes that must report their load
TICK_MAX_S = 15.0  # longest tick for which rules count ticks; with longer ticks fewer are enough
# An isolation is renewed this long before it expires, since a trial forbids renewals for some 70 s.
RENEW_BEFORE_S = 120.0
LAG_TICKS = 3  # ticks by which the measurements may lag behind the balancer's state
TICKS_MIN = 3  # fewest ticks that a rule waits for, however long a tick is
STEADY_BACKOFFS = 10  # plateau of the back-off, as a multiple of `backoff_base_s`
TRIES_PER_BACKOFF = 5  # after the plateau, this many isolations add one base to the back-off


class Mode(StrEnum):
    """What is done about a bad server of a service."""

    OBSERVE = "observe"  # it is reported
    APPROVE = "approve"  # its isolation waits for an operator's approval
    ACT = "act"  # it is isolated


@dataclass(frozen=True, slots=True)
class IsolationPolicy(IsolationDefaults):
    """The settings of `[isolation]` for one service, and what follows for it from other settings.

    Attributes:
        gravity_critical: |g| above which a node or cluster looks bad.
        flap_offences: number of isolations after which only an operator restores a node; None if IACE keeps trying.
        judges_benefit: True if isolations that do not reduce the fleet's share of bad requests are reverted. The rule
            in `capacity/` needs this, besides `checks_capacity`.
        foresees_capacity: whether that rule decides the first step even without `judges_benefit`, as in a backtest.
        load_max: highest average utilisation of the remaining nodes, as a share of their capacity; None for no limit.
        mode: what is done about a bad node.
        repair: how a bad node is repaired; None for no repairs.
        probe: how IACE probes a server before it repairs it or ends its sessions.
        may_leave_one: whether the limits are only the defaults for two nodes; see `if_weights_fail`.
        judges_cluster: whether the isolations in a QECS cluster get a verdict; False for a past, which does not react.
    """

    gravity_critical: float = GRAVITY_CRITICAL
    flap_offences: int | None = FLAP_OFFENCES
    judges_benefit: bool = False
    foresees_capacity: bool = False
    load_max: float | None = None
    mode: Mode = Mode.ACT
    repair: RepairPolicy | None = None
    probe: ProbePolicy = field(default_factory=ProbePolicy)
    may_leave_one: bool = False
    judges_cluster: bool = True

    @property
    def if_weights_fail(self) -> IsolationPolicy:
        """The limits for a node that keeps its users at any weight: one of two nodes may then be drained."""
        return replace(self, quorum=1, fraction_max=0.5, cluster_fraction_max=0.5) if self.may_leave_one else self

    def rate(self, nodes: int) -> tuple[float, float]:
        """Tokens a second, and the size of the bucket, for a plant of `nodes`."""
        scaled = self.rate_share * nodes
        return max(self.rate_per_minute, scaled) / 60.0, max(self.burst, scaled)

    def backoff_s(self, node: str, offences: int, window_s: float = 0.0, tick_s: float = 0.0) -> float:
        """Shortest isolation after the given number of offences: base × offences plus a jitter, capped.

        `window_s` is the longest window of the evidence against a drained node. If it is long, so is the time in which
        a node that is still bad serves after its return, and it takes the place of the base. A base below
        the longest of `USUAL_WINDOWS_S` was lowered on purpose, and stays.

        With long ticks that window would keep a recovered node out for long. So the first isolation lasts only for the
        window's `lasting_ticks`, and each further one at most twice as long as the one before.

        Where IACE keeps trying, the wait stays at `STEADY_BACKOFFS` for the first hours. So a server returns soon after
        a long backup, and one that stays broken for days is tried ever more rarely.
        """
        count = max(1, offences)
        if tick_s > TICK_MAX_S:
            first_s = lasting_ticks(round(WINDOW_SCRAPES[-1]), tick_s) * tick_s
            window_s = first_s * min(window_s * count / first_s, 2 ** (count - 1)) / count
        is_slow = min(window_s - ROUNDING, self.backoff_base_s) >= USUAL_WINDOWS_S[-1]
        base_s = max(self.backoff_base_s, window_s) if is_slow else self.backoff_base_s
        random_share = int.from_bytes(hashlib.sha256(f"{node}/{offences}".encode()).digest()[:8], "big") / 2**64
        wait_s = base_s * count
        if self.flap_offences is None:
            steady_s = max(STEADY_BACKOFFS * self.backoff_base_s, 2 * base_s)
            wait_s = min(wait_s, max(steady_s, wait_s / TRIES_PER_BACKOFF))
        return min(self.backoff_max_s, wait_s * (1 + self.backoff_jitter * random_share))

    def time_limit_s(self, backoff_s: float, tick_s: float) -> float:
        """The time after which an isolation expires unless it is renewed, so that it ends if the controller dies.

        A very short `ttl_s` is raised, or a renewal would be due all the time. So is one that ends within a few ticks.
        """
        renewed_after_s = max(RENEW_BEFORE_S, TICKS_MIN * tick_s)
        return max(self.ttl_s, min(backoff_s, renewed_after_s) + RENEW_BEFORE_S)

    def tokens(self, tokens: float | None, since_s: float, nodes: int) -> float:
        """Tokens in the bucket now; `tokens` is None before the first isolation, when it is full."""
        per_second, burst = self.rate(nodes)
        return burst if tokens is None else min(burst, tokens + per_second * max(0.0, since_s))


def lasting_ticks(ticks: int, tick_s: float) -> int:
    """How many ticks of length `tick_s` a rule must wait that is defined for `ticks`.

    For ticks longer than 15 s the duration counts: 60 ticks take 15 minutes, whether scrapes are 15 s or a minute
    apart.
    """
    return ticks if tick_s <= TICK_MAX_S else min(ticks, max(TICKS_MIN, math.ceil(ticks * TICK_MAX_S / tick_s)))


@dataclass(frozen=True, slots=True)
class Removal:
    """A group and its service after some nodes are drained.

    Attributes:
        policy: that of the service.
        group_size, service_size: the nodes that could serve now.
        group_out, service_out: how many of these would be drained.
        assessed, tokens: as in `BudgetState`, before the drain.
    """

    policy: IsolationPolicy
    group_size: int
    group_out: int
    service_size: int
    service_out: int
    assessed: int
    tokens: float


@dataclass(slots=True, eq=False)
class BudgetState:
    """The figures that the guards check; updated as actions are added within one tick.

    Attributes:
        topology: the plant's nodes and clusters.
        out: bool[N], drained by this controller, in flight or unknown.
        assessed: trusted active nodes in this tick.
        tokens: isolation tokens left.
        at_s: plant time.
        not_serving: bool[N], nodes that are not `out` but cannot serve; None if there are none.
        members: bool[N], the nodes of the service that the figures are about; None for all nodes.
        reduced: bool[N], nodes whose weight this controller has lowered, or is lowering; they are not `out`.
    """

    topology: Topology
    out: NDArray[np.bool_]
    assessed: int
    tokens: float
    at_s: float
    not_serving: NDArray[np.bool_] | None = None
    members: NDArray[np.bool_] | None = None
    reduced: NDArray[np.bool_] = field(default_factory=lambda: np.zeros(1, dtype=np.bool_))  # broadcasts to none

    def count(self, cluster: int | None = None) -> tuple[int, int]:
        """How many nodes of the service, or of one cluster, could serve now, and how many of these are out."""
        nodes = np.ones_like(self.out) if self.members is None else self.members
        nodes = nodes if cluster is None else self.topology.cluster_of == cluster
        can_serve = nodes if self.not_serving is None else nodes & ~self.not_serving
        return int(np.count_nonzero(can_serve)), int(np.count_nonzero(nodes & self.out))

    def removal(self, policy: IsolationPolicy, cluster: int, *, count: int) -> Removal:
        """The figures after so many further nodes of a cluster are drained."""
        total, out = self.count()
        size, cluster_out = self.count(cluster)
        return Removal(policy, size, cluster_out + count, total, out + count, self.assessed, self.tokens)

    def exchanged(self, *, returning: Sequence[int] = (), leaving: Sequence[int] = ()) -> BudgetState:
        """The same figures after some nodes have returned, and others were isolated."""
        out = self.out.copy()
        out[list(returning)] = False
        out[list(leaving)] = True
        return replace(self, out=out, assessed=self.assessed + len(returning))

    def add_isolated(self, node: int, *, is_reduced: bool = False) -> None:
        """Count the node at index `node` as drained, or as reduced, and spend a token."""
        (self.reduced if is_reduced else self.out)[node] = True
        self.tokens -= 1


def budget_state(
    policy: IsolationPolicy, state: DurableState, part: ServicePart, *, assessed: int, at_s: float
) -> BudgetState:
    """Count a service's isolated nodes, and those that could serve, from the durable state and the latest tick."""
    view = part.view
    reduced = view.among(state.reduced())
    drained = view.among(state.out_of_service()) & ~reduced
    not_serving = (view.not_serving() | (view.among(state.retired) & ~view.active)) & ~drained
    out = drained | ~(view.active | not_serving)
    budget = BudgetState(view.topology, out, assessed, 0.0, at_s, not_serving, part.members, reduced)
    tokens, tokens_at_s = state.tokens_of(part.journal_name)
    budget.tokens = policy.tokens(tokens, at_s - tokens_at_s, budget.count()[0])
    return budget


def harm(findings: Findings, node: int) -> float | None:
    """How much the requests of the node at this index suffer now, 0 to 1; None if requests are not counted.

    It is the share that fails. Slow requests do less harm, and so does a bad gauge.
    """
    harms = []
    is_on_probation = findings.probation(node) is not None
    for figure in findings.figures(node):
        if figure.kpi:
            bad, requests = (float(rates[node]) for rates in findings.latest_rates(figure.signal))
            share = bad / requests if requests else 0.0
            if is_on_probation:  # its latest requests are too few
                share = max(share, figure.own)
            harms.append(share if figure.kpi == ERROR_RATIO else SLOW_HARM * share)
    return max(harms, default=None)


def remaining_load(load: Floats, serving: NDArray[np.bool_], budget: BudgetState, node: int) -> float | None:
    """The average utilisation of the other nodes after a drain; None if too few nodes report theirs.

    Args:
        load: float64[N], utilisation of each node as a share of its capacity, NaN where unknown.
        serving: bool[N], nodes that serve now.
        budget: the isolated nodes, including those of this tick.
        node: index of the node to be drained.
    """
    known_load = load[serving & np.isfinite(load)]
    count = int(np.count_nonzero(serving))
    if len(known_load) <= KNOWN_MIN * count:
        return None
    staying = serving & ~budget.out & ~budget.reduced
    staying[node] = False
    work = float(known_load.sum()) + (count - len(known_load)) * float(known_load.max())
    return work / max(int(np.count_nonzero(staying)), 1)


class ServicePolicies:
    """The common policy, and the policies of services that have their own.

    Args:
        common: applies to a plant with a single service, and to counters of all nodes together.
        own: returns the policy of a service with so many nodes, called at every tick since it may change; None if all
            services have the common one.
    """

    def __init__(self, common: IsolationPolicy, own: Callable[[ServiceId, int], IsolationPolicy] | None = None) -> None:
        self.common = common
        self._own = own

    def of(self, part: ServicePart) -> IsolationPolicy:
        """The policy of a service."""
        return self.common if self._own is None else self.of_size(part.name, part.size)

    def of_size(self, service: ServiceId, nodes: int) -> IsolationPolicy:
        """The policy of a service with so many nodes."""
        return self.common if self._own is None else self._own(service, nodes)

    def has_too_few(self, service: ServiceId, nodes: int) -> bool:
        """Whether a service with so many nodes is too small to know which one is bad."""
        return nodes < self.of_size(service, nodes).evidence_nodes_min
