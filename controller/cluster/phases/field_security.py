"""Phase III, field security: checks that coherence is steady, the gravity field plausible, and gating effective.

Gating is tested on the plant itself: a dissonance is injected into one node, and the policy must detect the node,
isolate it and verify the isolation; then the cause is removed, the node restored, and the field must recover.
"""

import math
import statistics
from collections.abc import Mapping, Sequence

import numpy as np

from controller.cluster.phases.duration import field_ticks
from controller.cluster.phases.steadiness import threat_to_limit
from controller.cluster.phases.unchecked import unavailable
from controller.cluster.support import DISTRIBUTION, GATING
from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import Session, Ticking, caught_up, judged, ticks, until
from controller.views.report.event_text import plain_reason
from metrics.averages import median
from metrics.errors import PlantError
from metrics.kpi import KpiStatus
from metrics.observation import NodeId
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import ProbeEnded, ProbeIntended, ProbeUndone
from state.journal.records import DurableState
from state.machine.event import Phase

GRAVITY_MEDIAN_MAX = 0.45  # healthy medians are 0.18 to 0.20
WELL_SHARE_MAX = 0.01
PROBE = "dissonance"
DETECT_TICKS = 60  # a byzantine node is detected within 8 to 17 ticks
RESTORE_TICKS = 30
CLEAN_TICKS = 120
RECOVER_TICKS = 150
CALM_TICKS = 5


def field(session: Session) -> Ticking[PhaseResult]:
    """Run the phase: observe coherence and the field, then test the gating."""
    started_s = session.loop.now_s
    observed = yield from ticks(field_ticks(session))
    checks = [_stability(session, observed)] if session.expects("coherence") else []
    checks.append(_distribution(session, observed))
    unhealthy = any(check.status is CheckStatus.FAILED for check in checks) or bool(session.loop.unhealthy())
    checks = [session.may_recover(check) for check in checks]
    checks.append((yield from _gating(session, unhealthy=unhealthy)))
    yield from until(session, lambda: not session.loop.governor.state.intents, RESTORE_TICKS)
    return PhaseResult(Phase.PHASE_III, tuple(map(session.apply_acceptance, checks)), started_s, session.loop.now_s)


def _stability(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """Coherence must not threaten its limit."""
    name = "field.coherence_stability"
    if not observed:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, "the cluster publishes no coherence")
    limit = session.record.catalogue["coherence"].limit
    values = [tick.assessment.kpis["coherence"].value for tick in observed if "coherence" in tick.assessment.kpis]
    values_known = [value for value in values if math.isfinite(value)]
    if limit is None or len(values_known) < len(observed) // 2:
        text = f"coherence is known in only {len(values_known)} of {len(observed)} ticks"
        return CheckResult(name, CheckStatus.INCONCLUSIVE, text, len(values_known), len(observed), "ticks")
    spread = statistics.stdev(values_known)
    below_limit = sum(value < limit.healthy for value in values_known)
    evidence = {
        "mean": statistics.fmean(values_known),
        "min": min(values_known),
        "ticks_below": below_limit,
        "ticks": len(values_known),
    }
    text = (
        f"coherence {evidence['mean']:.3f} ± {spread:.4f}, below {limit.healthy:g} in {below_limit} of "
        f"{len(values_known)} ticks"
    )
    threat = threat_to_limit(values_known, limit.healthy)
    return judged(name, threat, f"{text}: {threat}" if threat else text, spread, None, "1", evidence)


def _distribution(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """|g| of the trusted active nodes must look like that of a healthy field."""
    name = DISTRIBUTION
    if reason := unavailable(session).get(name):
        return CheckResult(name, CheckStatus.SKIPPED, reason, required=False)
    samples = [
        tick.assessment.findings.score[tick.assessment.findings.trusted & tick.assessment.active]
        for tick in observed
        if tick.assessment.findings is not None and tick.assessment.active is not None
    ]
    gravity = np.concatenate(samples) if samples else np.empty(0)
    if not gravity.size:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, "no node gave trusted evidence")
    critical = session.config.gravity.critical
    middle, share = median(gravity), float(np.mean(gravity > critical))
    # `numpy.quantile` would load numpy's masked arrays for the next line.
    high = np.interp(0.99 * (gravity.size - 1), np.arange(gravity.size), np.sort(gravity))
    plausible = middle <= GRAVITY_MEDIAN_MAX and share <= WELL_SHARE_MAX
    expected = sum(int(tick.assessment.active.sum()) for tick in observed if tick.assessment.active is not None)
    if plausible and 2 * gravity.size < expected:
        text = f"only {gravity.size} of the nodes' {expected} measurements can be trusted"
        return CheckResult(name, CheckStatus.INCONCLUSIVE, text, required=False)
    text = f"gravity: median {middle:.2f}, 99 % {high:.2f}, above {critical:g} in {share:.2%}"
    if any(tick.observation.reported_gravity is not None for tick in observed):  # which has another unit than |g|
        text = f"gravity: median {middle:.2f}; {share:.2%} of its values are above {critical:g} or the cluster's limit"
    evidence = {"node_ticks": int(gravity.size), "max": float(gravity.max()), "share_above_critical": share}
    return judged(name, not plausible, text, middle, GRAVITY_MEDIAN_MAX, "g0", evidence)


def _gating(session: Session, *, unhealthy: bool = False) -> Ticking[CheckResult]:
    """Inject a dissonance, which must be detected, isolated, verified and undone."""
    reason = unavailable(session).get(GATING)
    if unhealthy:
        reason = "the cluster is unhealthy already: no dissonance is injected"
    if reason is not None:
        return CheckResult(GATING, CheckStatus.SKIPPED, reason, required=False, only_reported=session.dry_run)
    yield from caught_up(session)  # otherwise the next ticks would be from before the dissonance
    node = _target(session)
    if node is None:
        text = "every node is isolated, unhealthy or was isolated recently: none is left for the probe"
        return CheckResult(GATING, CheckStatus.INCONCLUSIVE, text)
    fault: dict[str, object] = {"id": PROBE, "kind": "byzantine", "nodes": [node]}
    session.loop.submit(ProbeIntended(PROBE, {"clear": PROBE, "restore": node}, node))
    try:
        session.plant.inject(fault, key=f"{session.run_id}/{PROBE}", epoch=session.loop.governor.state.epoch)
    except PlantError as error:
        session.loop.submit(ProbeEnded(PROBE, {"error": str(error)}))
        return CheckResult(GATING, CheckStatus.ERROR, f"the dissonance could not be injected: {error}")
    isolated_after = yield from until(
        session, lambda: _state(session).is_isolated(node) or _has_left(session, node), DETECT_TICKS
    )
    undone = yield from _undo(session, node)
    recovered_after = (yield from _until_healthy(("coherence", *session.config.own_kpis))) if undone else None
    session.loop.submit(ProbeEnded(PROBE, {"isolated_after_ticks": isolated_after, "recovered_after": recovered_after}))
    if _has_left(session, node):
        text = f"{node}, which had an injected dissonance, has left the plant before it could be isolated"
        return CheckResult(GATING, CheckStatus.INCONCLUSIVE, text)
    return _judge(session, node, isolated_after, undone=undone, recovered_after=recovered_after)


def _target(session: Session) -> NodeId | None:
    """The last healthy node without any record, if possible in a complete cluster."""
    topology, serving = session.loop.topology, session.serving()
    if topology is None:
        return None
    cluster_of = dict(zip(topology.nodes, topology.cluster_of.tolist(), strict=True))
    gaps = {cluster_of[node] for node in set(topology.nodes) - set(serving)}
    records = session.loop.governor.state.nodes
    fit = [node for node in reversed(serving) if node not in records and _is_clean(session, node)]
    return next((node for node in fit if cluster_of[node] not in gaps), next(iter(fit), None))


def _undo(session: Session, node: NodeId) -> Ticking[bool]:
    """Remove the cause and restore the node; True once the plant shows both, or the node has left."""
    epoch = session.loop.governor.state.epoch
    try:
        session.plant.clear(PROBE, key=f"{session.run_id}/{PROBE}-clear", epoch=epoch)
    except PlantError:
        return False
    # A pending isolation must arrive before it can be undone, and the field's averages must no longer include the
    # dissonance, or the node would be isolated again immediately.
    yield from until(session, lambda: not _state(session).has_pending_step(node), RESTORE_TICKS)
    yield from until(session, lambda: _is_clean(session, node) or _has_left(session, node), CLEAN_TICKS)
    session.loop.submit(ProbeUndone(PROBE))
    back = yield from until(
        session, lambda: not _state(session).is_out(node) or _has_left(session, node), RESTORE_TICKS
    )
    return back is not None


def _until_healthy(kpis: Sequence[str]) -> Ticking[int | None]:
    """Wait until every limit has held for several consecutive ticks; returns the number of ticks, or None."""
    healthy_ticks = 0
    for waited in range(1, RECOVER_TICKS + 1):
        observed = yield
        statuses = {verdict.status for verdict in observed.assessment.kpis.values()}
        is_measured = any(observed.assessment.kpis[name].status is not KpiStatus.UNKNOWN for name in kpis)
        is_healthy = is_measured and not statuses & {KpiStatus.WARNING, KpiStatus.CRITICAL}
        healthy_ticks = healthy_ticks + 1 if is_healthy else 0
        if healthy_ticks >= CALM_TICKS:
            return waited
    return None


def _is_clean(session: Session, node: NodeId) -> bool:
    assessment = session.loop.assessment
    if assessment is None or assessment.findings is None or assessment.topology is None:
        return False
    index = assessment.topology.index.get(node)
    if index is None:
        return False
    clean = assessment.findings.shown_score(index) < session.config.isolation.readmit_gravity
    return bool(clean and assessment.findings.trusted[index])


def _has_left(session: Session, node: NodeId) -> bool:
    topology = session.loop.topology
    return topology is not None and node not in topology.index


def _state(session: Session) -> DurableState:
    return session.loop.governor.state


def _judge(
    session: Session, node: NodeId, isolated_after: int | None, *, undone: bool, recovered_after: int | None
) -> CheckResult:
    evidence: Mapping[str, object] = {
        "node": node,
        "isolated_after_ticks": isolated_after,
        "undone": undone,
        "recovered_after_ticks": recovered_after,
    }
    problems = []
    if isolated_after is None:
        guards = sorted({str(r.guard) for _, r in session.record.refusals if r.subject == node})
        refused = f": {', and '.join(map(plain_reason, guards))}" if guards else ""
        problems.append(f"{node} was not isolated within {DETECT_TICKS} ticks{refused}")
    if not undone:
        problems.append(f"{node} was not restored")
    elif recovered_after is None:
        problems.append(f"the KPIs did not recover within {RECOVER_TICKS} ticks")
    text = "; ".join(problems) or (
        f"{node} with an injected dissonance: isolated and verified after {isolated_after} ticks, back and calm "
        f"{recovered_after} later"
    )
    return judged(GATING, problems, text, isolated_after, DETECT_TICKS, "ticks", evidence)
