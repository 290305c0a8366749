"""Computes the gravity field, which shows how much each node reduces the coherence of its cluster.

For every node three measures are computed: the coherence that its cluster would gain without it (h), the direction of
its pull (q), and how much worse it serves than its peers (k). Smoothed over 20 ticks and in units of g0, they are the
vector g; a node with |g| above a critical value is a gravity well. g0 grows with the common spread of all nodes, so
that a change of the environment does not turn healthy nodes into wells. The spread is a median absolute deviation: a
standard deviation grows with the bad nodes, and once they are over 22 % none of them is 1.9 deviations off any more.

Stronger couplings pull a detuned node closer to its peers, and would hide it. So q is scaled to the usual couplings, as
far as the peers are closer together than usual, too. If they are not, the couplings only make up for a drift.

Bad service is detected before the averages have adapted. The amount by which a node serves worse than its peers, above
an allowance and its own usual difference, is summed over the ticks (a CUSUM); two thirds of the sum replace k if they
are larger. Service is measured by commits, so bad phase sensors do not affect it. While the environment drifts, only
lasting deviations and earlier wells count.

A cluster without phases has only k. Its single ticks cannot be judged, since nothing explains a late commit there. So k
is scaled to be critical when the average is behind the peers by the same allowance, and by more than chance explains.

Assumptions: reported phases and amplitudes are true (`sensor_check.py` verifies that), and most of a node's peers are
healthy. Left out: what is done about a well, which the governor decides.

A node without usable signals is left out of every sum, keeps its averages and is not trusted in that tick. An isolated
node has weight 0 and is measured as if it had been re-added. O(N) per tick.

Source: docs/reference/model.md section 3.
"""

import math
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.averages import NORMAL_MAD, gap_weight, median
from metrics.figures import SERVICE_COMPONENT, SYMPTOMS
from metrics.findings import SILENT_TICKS, Check, Finding, Findings, Verdict
from metrics.number_text import percent
from metrics.observation import Bools, Floats, Indices, NodeSignals, Observation, ReportedGravity, Topology, in_both
from metrics.sensor_limits import COUNT_MAX
from metrics.small_arrays import clipped
from metrics.well_defaults import EVIDENCE_TICKS, GRAVITY_CRITICAL, GRAVITY_UNIT

Vectors = NDArray[np.complex128]

PRIOR_SPREAD = 0.12  # spread of q in a healthy system, towards which a small sample is shrunk
PRIOR_NODES = 20.0  # weight of that prior in nodes: the raw MAD of 5 nodes is useless
REFERENCE_SPREAD = 0.18  # spread of q up to which the unit g0 stays at its base
SHORTFALL_SHARE = 2.0 / 3.0  # of S, counted as k: keeps healthy nodes as far below the critical |g| as without S
FAILING_MIN = 0.3  # S or k from which a node is left out of the common spread
# A node that serves this share more of its work than its peers is in step, and they are not. Its |g| is limited.
BETTER_MIN = 0.15
BETTER_GRAVITY_MAX = 1.35
EQUAL_SERVICE_MAX = 0.1  # a node that usually falls behind by less than this share of its work serves as its peers do
SETTLED_SPREAD_MAX = 0.16  # spread of q above which the environment may be drifting: healthy in 99 ticks of 100
USUAL_CONTRACTION = 0.5  # λ_opt at the couplings for which g0 is calibrated, 1/s; q falls in proportion as it rises
STRENGTH_MAX = 3.2  # times that, at the upper bounds of both couplings; a larger λ_opt is invalid
TAU_TICKS = 20.0  # time constant of the averages
USUAL_TICKS = 40.0  # time constant of a node's usual shortfall
ARRIVALS_MIN = 0.5  # per tick; with fewer the ratio of commits to arrivals is meaningless
SHORTFALL_ALLOWED = 0.3  # of a tick's work: healthy nodes fall that far behind their peers in 1 tick of 50
# The share of a retry that counts as served if the node's phase explains it. By chance alone, a healthy phase is now
# and then off by a radian for some ticks. A lasting offset shows in q and h.
RETRY_CREDIT = 1.0 / 3.0
SHORTFALL_MAX = 3.0  # cap of the CUSUM, so that it falls soon after a node has recovered
CHANCE_DEVIATIONS = 4.0  # standard deviations of k by which a node without a phase must be behind its peers
_TINY = float(np.finfo(np.float64).tiny)  # keeps 0/0 at 0 where a node has no peers

COMPONENTS = ("h", "q", SERVICE_COMPONENT)


@dataclass(frozen=True, slots=True, eq=False)
class FieldReading(Findings):
    """The field at one tick.

    Attributes:
        tick: the plant's tick.
        gravity: float64[N], |g|; the last known value where a node gives no new evidence.
        components: float64[N, K]; of a QECS cluster h₊, q and k₊, each over g0; for k₊ two thirds of S where that
            counted.
        samples: int32[N], ticks of usable evidence so far; isolation does not reset it, a long gap does.
        trusted: bool[N], new evidence in this tick, and enough ticks of it in total.
        cluster_gravity: float64[M], |g_c| of each cluster within the system, in the nodes' unit: a drift that spreads
            all nodes spreads all clusters too, and must not make wells of them.
        cluster_order: float64[M], order parameter R_c of the active nodes in this tick; NaN without any.
        mean_field: z, the mean of a·e^{iθ} over the active nodes of the whole system; NaN without any.
        unit: g0 of this tick.
        spread: g0 over its base, 1 in a healthy environment; it grows when all nodes differ more than usual.
        names: names of the columns of `components`.
        silent: bool[N], no evidence for more than `SILENT_TICKS`, or too little in total; None if that is not
            tracked, and then nodes without any evidence count as silent.
        keeps_up: bool[N], nodes that serve as well as their peers, both now and on average; None if that is unknown.
        reported: the cluster's own gravity, if it is one of the components.
    """

    critical: ClassVar[float] = GRAVITY_CRITICAL
    sees_isolated: ClassVar[bool] = True
    separates_clusters: ClassVar[bool] = False

    tick: int
    gravity: Floats
    components: Floats
    samples: NDArray[np.int32]
    trusted: Bools
    cluster_gravity: Floats
    cluster_order: Floats
    mean_field: complex = complex(math.nan, math.nan)
    unit: float = 1.0
    spread: float = 1.0
    names: tuple[str, ...] = COMPONENTS
    silent: Bools | None = None
    keeps_up: Bools | None = field(default=None, kw_only=True)
    reported: ReportedGravity | None = field(default=None, kw_only=True)
    observation: Observation | None = field(default=None, kw_only=True)  # only for the figures of a symptom

    @property
    def score(self) -> Floats:
        """float64[N], |g|."""
        return self.gravity

    @property
    def cluster_score(self) -> Floats:
        """float64[M], |g_c|."""
        return self.cluster_gravity

    @property
    def signal_scores(self) -> Floats:
        """float64[N, K], the components of g."""
        return self.components

    def serving_as_peers(self) -> Bools:
        """Return bool[N], the nodes whose gravity comes from their phase alone, and costs them no work."""
        return Findings.serving_as_peers(self) if self.keeps_up is None else self.keeps_up

    def reason(self, node: int, /) -> str | None:
        """What the cluster says of the node at this index, if it calls that node bad."""
        gravity = self.reported_gravity(node)
        if self.reported is None or gravity is None:
            return None
        return f"the cluster gives it a gravity of {gravity:.4g}, above {self.reported.limit:.4g}"

    def symptom(self, node: int, /) -> str:
        """What the node at this index does. If it commits too little, that has the figures of this tick."""
        symptom = Findings.symptom(self, node)
        signals = self.observation and self.observation.signals
        topology = self.observation and self.observation.topology
        if symptom != SYMPTOMS[SERVICE_COMPONENT] or not signals or not topology:
            return symptom
        work = np.fmax(signals.commits + signals.retries + signals.invalid, np.fmax(signals.arrivals, signals.commits))
        is_peer = signals.active & (topology.cluster_of == topology.cluster_of[node]) & np.isfinite(signals.commits)
        is_peer[node] = False
        peers_share = signals.commits[is_peer].sum() / max(work[is_peer].sum(), 1.0)
        if not signals.commits[node] < peers_share * work[node]:  # a single tick may not show it
            return symptom
        return f"commits {percent(signals.commits[node] / work[node])} of its work, its peers {percent(peers_share)}"

    def reported_gravity(self, node: int, /) -> float | None:
        """The gravity that the cluster gives the node at this index itself; None unless that is above its limit."""
        if self.reported is None or not self.reported.limit < self.reported.values[node] < math.inf:
            return None
        return float(self.reported.values[node])

    def unseen(self) -> Bools:
        """bool[N], nodes without enough evidence: their |g| shows neither health nor a fault."""
        unseen: Bools = ~self.trusted & (self.samples == 0) if self.silent is None else self.silent
        return unseen | ~np.isfinite(self.gravity)

    def finding(self, node: int, critical: float, /) -> Finding:
        """The finding of the node at this index; its signal is the largest component of g."""
        if self.unseen()[node]:
            return Finding(verdict=Verdict.NO_DATA)
        gravity = float(self.gravity[node])
        parts = self.parts(node)
        return Finding(
            verdict=Verdict.SUSPECT if gravity > critical else Verdict.HEALTHY,
            score=gravity,
            signal=max(parts, key=lambda name: abs(parts[name]), default=""),
            test=Check.GRAVITY,
            text=self.reason(node) or "",
        )


class _NodeRows(NamedTuple):
    """What the field remembers of the nodes: the rows of one array, float64[N] each, which are changed in place."""

    h: Floats  # the average of what the cluster's order would gain without the node
    q: Floats  # the average direction of its pull
    commits: Floats  # on average
    arrivals: Floats  # on average
    shortfall: Floats  # S, the CUSUM of service worse than the peers': ticks of work above the allowance and `usual`
    usual: Floats  # its usual difference from the peers
    stood_out: Floats  # whether S made it a well in the last tick
    samples: Floats  # its ticks of evidence
    seen_tick: Floats  # the latest of them


_AVERAGES = slice(_NodeRows._fields.index("shortfall"))  # the rows before it


class GravityField:
    """Computes the field of one plant from successive observations.

    Args:
        g0: base unit of g.
        evidence_ticks: ticks of evidence before a node is trusted; a longer gap in its signals resets its averages.
    """

    def __init__(self, *, g0: float = GRAVITY_UNIT, evidence_ticks: int = EVIDENCE_TICKS) -> None:
        self._g0 = g0
        self._evidence_ticks = evidence_ticks
        self._topology: Topology | None = None
        self._tick = 0
        self._nodes: Floats = np.zeros((len(_NodeRows._fields), 0))
        self._clusters: Floats = np.zeros((2, 0))  # h and q of each cluster within the system
        self._sums = _ClusterSums(np.zeros(0, dtype=np.intp), 0)

    def update(self, observation: Observation, *, has_phases: bool = True) -> FieldReading | None:
        """Compute the field of one observation; None for a plant without nodes.

        After a gap of k ticks the averages move as far as k ticks with these signals would have moved them. A repeated
        tick is no new evidence: the averages stay, and no node is trusted. An earlier tick means that the plant was
        restarted, which resets the field. Nodes that join start without evidence, nodes that remain keep theirs.
        Without `has_phases`, nodes are compared by their service alone.
        """
        topology = observation.topology
        signals = observation.signals
        tick = observation.tick
        if topology is None or signals is None:
            return None
        self._follow_topology(topology, tick)
        rows = _NodeRows(*self._nodes)
        usable, vectors = _usable_vectors(signals, has_phases=has_phases)
        # An isolated node is in no sum. It is still compared with its peers, as if it were back.
        included = signals.active & usable
        totals, (peers, others_re, others_im) = self._sums(included, included, vectors.real, vectors.imag)
        all_count, all_re, all_im = np.add.reduce(totals, axis=1)

        gap = self._count_evidence(rows, usable & (peers > 0.0), tick)
        new_h, new_q = _leave_one_out(vectors, others_re + 1j * others_im, peers)
        new_values = np.array([new_h, new_q, signals.commits, signals.arrivals])
        _move_average(self._nodes[_AVERAGES], new_values, gap, TAU_TICKS)
        if has_phases:
            self._learn_shortfall(rows, signals, included, gap)
        has_nodes, fields = self._compare_clusters(totals, tick)
        self._tick = tick

        deficit, cluster_deficit = self._service_deficits(rows, included)
        is_better = deficit < -BETTER_MIN
        deficit = np.maximum(deficit, 0.0)
        is_new = rows.samples < self._evidence_ticks
        failing = (rows.shortfall >= FAILING_MIN) | (deficit >= FAILING_MIN)
        # The averages of a new node start at 0, and would make the spread look too small.
        are_all_new = np.count_nonzero(is_new) == len(is_new)
        q_spread, node_count = _robust_spread(rows.q, included if are_all_new else included & ~is_new, failing)
        spread = math.sqrt((node_count * q_spread**2 + PRIOR_NODES * PRIOR_SPREAD**2) / (node_count + PRIOR_NODES))
        unit = self._g0 * max(1.0, spread / REFERENCE_SPREAD)

        if not has_phases:
            deficit *= GRAVITY_CRITICAL * GRAVITY_UNIT / _critical_deficit(rows.arrivals)
        scaled_q = rows.q * _coupling_factor(observation, q_spread)
        components = np.array([np.maximum(rows.h, 0.0), scaled_q, deficit]) / unit
        if np.count_nonzero(is_better):
            # A node that serves clearly better than its peers is no well, however far it is from their phase.
            components[:, is_better] /= np.maximum(_lengths(components[:, is_better]) / BETTER_GRAVITY_MAX, 1.0)
        gravity = _apply_shortfall(rows, components, unit, may_be_drifting=spread > SETTLED_SPREAD_MAX)

        lost_coherence = np.maximum(self._clusters[0], 0.0)
        cluster_components = np.array([lost_coherence, self._clusters[1], cluster_deficit])
        mean_field = complex(all_re, all_im) / all_count if all_count and has_phases else complex(math.nan, math.nan)
        return FieldReading(
            tick=tick,
            gravity=gravity,
            components=components.T,
            samples=rows.samples.astype(np.int32),
            trusted=(gap > 0) & ~is_new,
            cluster_gravity=_lengths(cluster_components) / unit,
            cluster_order=np.where(has_nodes & has_phases, np.abs(fields), math.nan),
            mean_field=mean_field,
            unit=unit,
            spread=unit / self._g0,
            silent=is_new | (tick - rows.seen_tick > SILENT_TICKS),
            keeps_up=~failing & (rows.usual < EQUAL_SERVICE_MAX),
            observation=observation,
        )

    def _compare_clusters(self, totals: Floats, tick: int) -> tuple[Bools, Vectors]:
        """Update h and q of each cluster within the system.

        Args:
            totals: float64[3, M], each cluster's number of included nodes, and the two parts of their summed vectors.
            tick: the plant's tick.

        Returns:
            Which clusters have included nodes, and the mean vector of each cluster.
        """
        count, real, imaginary = totals
        has_nodes = count > 0.0
        fields: Vectors = np.divide(real + 1j * imaginary, np.maximum(count, 1.0))
        peer_count = max(int(np.count_nonzero(has_nodes)) - 1, 0)
        gap = has_nodes * (tick - self._tick if peer_count else 0)  # a cluster without a peer has no evidence
        h_and_q = np.array(_leave_one_out(fields, np.add.reduce(fields) - fields, peer_count))
        _move_average(self._clusters, h_and_q, gap, TAU_TICKS)
        return has_nodes, fields

    def _service_deficits(self, rows: _NodeRows, included: Bools) -> tuple[Floats, Floats]:
        """How much worse each node serves than its peers (negative if better), and each cluster than the others."""
        (served, work), (others_served, others_work) = self._sums(included, rows.commits, rows.arrivals)
        node_deficit = _deficit(rows.commits, rows.arrivals, others_served, others_work)
        # A cluster without any service stands out, although its nodes are all alike.
        served_elsewhere = np.add.reduce(served) - served
        work_elsewhere = np.add.reduce(work) - work
        cluster_deficit = np.maximum(_deficit(served, work, served_elsewhere, work_elsewhere), 0.0)
        return node_deficit, cluster_deficit

    def _follow_topology(self, topology: Topology, tick: int) -> None:
        """Adapt the averages to a changed topology; nodes and clusters that remain keep theirs."""
        has_restarted = tick < self._tick  # a restarted plant counts its ticks anew, and starts without history
        before = None if has_restarted else self._topology
        if before is not None and before.same_as(topology):
            return
        nodes = np.zeros((len(_NodeRows._fields), len(topology.nodes)))
        clusters = np.zeros((2, len(topology.clusters)))
        _NodeRows(*nodes).seen_tick[:] = tick - 1
        if before is None:
            self._tick = tick - 1
        else:
            source, target = in_both(before.nodes, topology.nodes)
            nodes[:, target] = self._nodes[:, source]
            source, target = in_both(before.clusters, topology.clusters)
            clusters[:, target] = self._clusters[:, source]
        self._topology = topology
        self._nodes = nodes
        self._clusters = clusters
        self._sums = _ClusterSums(topology.cluster_of, len(topology.clusters))

    def _count_evidence(self, rows: _NodeRows, comparable: Bools, tick: int) -> Indices:
        """intp[N]: ticks since the last evidence of each comparable node, 0 where this tick brings none.

        After a long gap a node starts afresh: its one new value would outweigh all the rest.
        """
        samples = rows.samples
        seen_tick = rows.seen_tick
        gap: Indices = (comparable * (tick - seen_tick)).astype(np.intp)
        is_stale = gap > self._evidence_ticks
        if np.count_nonzero(is_stale):
            self._nodes[:, is_stale] = 0.0
            gap[is_stale] = 1
        has_evidence = gap > 0
        samples += has_evidence
        seen_tick[has_evidence] = tick
        return gap

    def _learn_shortfall(self, rows: _NodeRows, signals: NodeSignals, included: Bools, gap: Indices) -> None:
        """Update the CUSUM of how much worse each node serves than the others of its cluster.

        Service is the share of a tick's work that is committed. Work is the larger of attempts and arrivals, so that
        failing, slow and idle nodes are all detected. An isolated node has no work, and returns with a sum of 0.
        Invalid counts are no evidence, neither for nor against a node.
        """
        shortfall = rows.shortfall
        usual = rows.usual
        with np.errstate(over="ignore", invalid="ignore"):  # what is not finite is left out in the next lines
            attempts = signals.commits + signals.retries + signals.invalid
            aligned = 0.5 + 0.5 * np.cos(signals.phase)
            by_phase = np.minimum(signals.retries, (1.0 - aligned * aligned * aligned) * attempts)
            credited = signals.commits + RETRY_CREDIT * by_phase
        valid = (gap > 0) & (signals.retries >= 0.0) & (signals.invalid >= 0.0) & (attempts <= COUNT_MAX)
        working = included & valid
        work = np.where(working, np.maximum(attempts, signals.arrivals), 0.0)
        served = np.where(working, np.minimum(credited, work), 0.0)
        _, (others_served, others_work) = self._sums(working, served, work)
        worse = _deficit(served, work, others_served, others_work)
        excess = worse - np.maximum(usual, 0.0) - SHORTFALL_ALLOWED
        np.copyto(shortfall, clipped(shortfall + excess, 0.0, SHORTFALL_MAX), where=valid)
        _move_average(usual, worse, gap * valid, USUAL_TICKS)
        if np.count_nonzero(signals.active) < len(usual):
            is_isolated = ~signals.active
            shortfall[is_isolated] = 0.0
            usual[is_isolated] = 0.0


class _ClusterSums:
    """Sums up to three figures of N nodes by their M clusters, all in one pass."""

    def __init__(self, cluster_of: NDArray[np.integer], clusters: int) -> None:
        self._clusters = clusters
        self._bins = cluster_of + clusters * np.arange(3)[:, np.newaxis]  # each figure has its own M bins

    def __call__(self, included: Bools, *figures: Floats | Bools) -> tuple[Floats, Floats]:
        """Sums over the included nodes of each cluster, float64[K, M], and for each node without itself, [K, N]."""
        node_figures = np.array(figures, dtype=np.float64) * included
        bins = self._bins[: len(figures)]
        bin_count = len(figures) * self._clusters
        totals = np.bincount(bins.ravel(), node_figures.ravel(), bin_count).astype(np.float64, copy=False)
        return totals.reshape(len(figures), self._clusters), totals[bins] - node_figures


def _usable_vectors(signals: NodeSignals, *, has_phases: bool) -> tuple[Bools, Vectors]:
    """The nodes with usable signals, and a·e^{iθ} of each node; that is 0 where it is unknown."""
    usable = np.ones_like(signals.active)
    for counts in (signals.arrivals, signals.commits):
        usable &= (counts >= 0.0) & (counts <= COUNT_MAX)  # NaN fails every comparison
    if not has_phases:
        return usable, np.zeros(len(usable), np.complex128)
    usable &= np.isfinite(signals.phase) & np.isfinite(signals.participation)
    amplitude = clipped(signals.participation, 0.0, 1.0)
    phase = signals.phase
    if np.count_nonzero(usable) < len(usable):
        amplitude = np.where(usable, amplitude, 0.0)
        phase = np.where(usable, phase, 0.0)
    return usable, amplitude * np.exp(1j * phase)


def _apply_shortfall(rows: _NodeRows, components: Floats, unit: float, *, may_be_drifting: bool) -> Floats:
    """Return |g| of each node. Where its summed shortfall is larger, that replaces its `components`, in place.

    The averages adapt over 20 ticks, while the sum makes a node that stops serving a well in two.
    """
    by_averages = _lengths(components)
    by_shortfall = rows.shortfall * (SHORTFALL_SHARE / unit)
    if may_be_drifting:
        # A node that failed before the drift stays a well. Service that gets worse during it must last.
        by_shortfall *= rows.stood_out
    rows.stood_out[:] = by_shortfall >= np.maximum(by_averages, GRAVITY_CRITICAL)
    is_sudden = by_shortfall > by_averages
    if np.count_nonzero(is_sudden):
        components[:2, is_sudden] = 0.0
        components[2, is_sudden] = by_shortfall[is_sudden]
    return np.maximum(by_averages, by_shortfall)


def _critical_deficit(arrivals: Floats) -> Floats:
    """The k from which a node without a phase is a well; `arrivals` is its average in a tick."""
    by_chance = CHANCE_DEVIATIONS / np.sqrt(TAU_TICKS * np.maximum(arrivals, ARRIVALS_MIN))
    return np.asarray(np.maximum(by_chance, SHORTFALL_ALLOWED))


def _lengths(columns: Floats) -> Floats:
    """The Euclidean length of each column."""
    lengths: Floats = np.sqrt(np.add.reduce(columns * columns))
    return lengths


def _leave_one_out(vectors: Vectors, peer_sums: Vectors, peers: Floats | int) -> tuple[Floats, Floats]:
    """The components h and q of members, each with a number of peers; `peer_sums` is the sum of their vectors."""
    share = peers / (peers + 1.0)
    length = np.abs(peer_sums)
    h = length - np.abs(peer_sums + vectors) * share
    q = (vectors * peer_sums.conj()).imag / np.maximum(length, _TINY) * np.sqrt(share)
    return h, q


def _deficit(served: Floats, work: Floats, others_served: Floats, others_work: Floats) -> Floats:
    """How far the served share of the work is below the others'; 0 where either has hardly any work."""
    comparable = (work >= ARRIVALS_MIN) & (others_work >= ARRIVALS_MIN)
    peers_served = np.minimum(others_served / np.maximum(others_work, ARRIVALS_MIN), 1.0)
    served_share = np.minimum(served / np.maximum(work, ARRIVALS_MIN), 1.0)
    return np.where(comparable, peers_served - served_share, 0.0)


def _move_average(average: Floats, value: Floats, gap: Indices, tau_ticks: float) -> None:
    """Move an average towards the new value, in place, as `gap` ticks would. With a gap of 0 the value may be NaN."""
    if np.count_nonzero(gap != 1):
        average += (1.0 - (1.0 - 1.0 / tau_ticks) ** gap) * (np.where(gap > 0, value, average) - average)
    else:
        average += gap_weight(1, tau_ticks) * (value - average)


def _robust_spread(q: Floats, included: Bools, failing: Bools) -> tuple[float, int]:
    """The robust spread of q over the counted nodes, and their number.

    Nodes that clearly serve worse than their peers are left out, unless they are half of all: many equally bad ones
    would otherwise widen the unit until none of them stood out.
    """
    if 2 * np.count_nonzero(failing) < np.count_nonzero(included):
        included = included & ~failing
    distances = np.abs(q[included])
    spread = NORMAL_MAD * median(distances) if len(distances) else 0.0
    return spread, len(distances)


def _coupling_factor(observation: Observation, spread: float) -> float:
    """By how much q would be larger at the usual couplings, at least 1; `spread` is that of q."""
    strength = observation.kpis.get("lambda_opt", math.nan) / USUAL_CONTRACTION
    if not 1.0 < strength <= STRENGTH_MAX:  # also if it is unknown
        return 1.0
    return max(1.0, min(strength, SETTLED_SPREAD_MAX / max(spread, _TINY)))
