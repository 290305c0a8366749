"""Phase II: probes and loads the live ledger, audits it, and judges entropy and action cost."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace

from controller.cluster.ledger.account_book import CONFIRM_S
from controller.cluster.ledger.check_results import LEDGER_CHECKS, NO_HASHES
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.cluster.phases.duration import TRANSACTIONS_TICKS, transactions_ticks
from controller.cluster.phases.findings import StandingFindings
from controller.cluster.phases.ledger_probes import LedgerProbe
from controller.cluster.phases.ledger_stress import STRESS, stress
from controller.cluster.phases.unchecked import unavailable
from controller.cluster.support import PROBE_CHECKS, has_done_harm
from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import NOT_PUBLISHED, Session, Ticking, judged, ticks
from metrics.errors import PlantError
from metrics.observation import Capability
from metrics.time_text import duration
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import ProbeEnded, ProbeIntended
from state.machine.event import Phase

SPIKE_FACTOR = 2.0  # times the limit of ΔH, which healthy clusters of 10 nodes exceed by up to two thirds
SPIKE_TICKS = 3  # with N = 5 a healthy system may have a single one
BALANCE_TICKS = 5  # between two looks at a balance that a run waits for
PROGRESS_S = 5.0  # of a long audit, after which it says how far it is, and a real cluster's ticks are read


def transactions(
    session: Session, auditor: LedgerAuditor | None = None, findings: StandingFindings | None = None
) -> Ticking[PhaseResult]:
    """Run the phase: observe entropy and cost, test and load the live ledger, then audit it."""
    started_s = session.loop.now_s
    observed = yield from ticks(transactions_ticks(session))
    checks = yield from _live_ledger(session, findings)
    checks += yield from _audits(session, auditor)
    if session.expects("delta_entropy"):
        checks.append(session.may_recover(_entropy(session, observed)))
    if session.expects("action_cost"):
        checks.append(_action_cost(session, observed))
    has_executed = any(map(has_done_harm, checks)) or bool(findings and findings.unreported_executions())
    results = tuple(map(session.apply_acceptance, checks))
    return PhaseResult(Phase.PHASE_II, results, started_s, session.loop.now_s, needs_operator=has_executed)


def _live_ledger(session: Session, findings: StandingFindings | None = None) -> Ticking[list[CheckResult]]:
    """Probes and stress test, if the plant accepts transactions and they are allowed."""
    only_commits = not session.offers(Capability.LEDGER)
    if reason := unavailable(session).get(PROBE_CHECKS[0]):
        skipped = [_skipped(name, reason) for name in PROBE_CHECKS]
        if not session.offers(Capability.COMMIT):
            return skipped
        return [replace(check, required=only_commits, only_reported=session.dry_run) for check in skipped]
    if findings is not None and (executed := findings.unreported_executions()):
        return executed
    prefix = f"probe/{session.run_id}"
    undo = {"do": "return the probe accounts' balances", "accounts": ["a", "b", "s", "stress"]}
    session.loop.submit(ProbeIntended("ledger", undo))
    # A ledger that refuses every transaction has an intact chain, so a run cannot pass by the audit alone.
    probe = LedgerProbe(session, prefix, required=only_commits or not session.daemon, findings=findings)
    checks = yield from probe.run()
    if not only_commits and session.offers(Capability.NODES) and session.info.has_chain:
        if probe.surprise:
            checks.append(_skipped(STRESS, f"not sent, since {probe.surprise}"))
        else:
            checks.append((yield from stress(session, f"{prefix}/stress")))
    try:
        probe.undo()
        undo_result: object = "not undone: the ledger moves more than is sent" if probe.has_moved_more else "undone"
    except PlantError as error:
        undo_result = f"not undone: {error}"
    session.loop.submit(ProbeEnded("ledger", {"checks": {c.name: c.status for c in checks}, "undo": undo_result}))
    return checks


def _audits(session: Session, auditor: LedgerAuditor | None = None) -> Ticking[list[CheckResult]]:
    """Audit the ledger up to its tip at the start of the audit; a long chain takes several ticks."""
    if reason := unavailable(session).get(LEDGER_CHECKS[0]):
        return [_skipped(name, reason) for name in LEDGER_CHECKS]
    auditor = auditor or LedgerAuditor(rules=session.config.ledger)
    turn_s = min(session.turn_s, PROGRESS_S) if session.info.real_time else session.turn_s
    started_s = began_s = reported_s = time.monotonic()
    try:
        for _ in auditor.audit_all(session.plant, session.loop.now_s):
            if not session.daemon and time.monotonic() - reported_s > PROGRESS_S:
                reported_s = time.monotonic()
                session.console.say(_progress_text(*auditor.progress, reported_s - started_s))
            if time.monotonic() - began_s > turn_s:
                yield
                while session.loop.backlog:  # process the waiting ticks in the same turn
                    yield
                began_s = time.monotonic()
        results = auditor.results
        audited = auditor.audited
        for _ in () if session.daemon else awaiting_balances(session, auditor):
            yield from ticks(BALANCE_TICKS)
            list(auditor.audit_round(session.plant, session.loop.now_s))
            # The first results say what was covered, and the later ones know more of the balances.
            results = [
                later if later.status is CheckStatus.FAILED or first.status is CheckStatus.INCONCLUSIVE else first
                for first, later in zip(results, auditor.results, strict=True)
            ]
    except PlantError as error:
        return [CheckResult(name, CheckStatus.ERROR, str(error)) for name in LEDGER_CHECKS]
    later = "; the older ones follow while IACE governs" if auditor.unaudited else ""
    if session.info.has_chain:
        session.console.say(f"audited the ledger's blocks: {audited}{later}")
    else:
        session.console.say(f"audited the ledger's transactions: {audited}; {NO_HASHES}")
    return results


def awaiting_balances(session: Session, auditor: LedgerAuditor) -> Iterator[None]:
    """Yield while a balance that was reported by now is not judged, so that a run does not pass with an open doubt."""
    started_s = session.loop.now_s
    while auditor.waits_since_s() <= started_s and session.loop.now_s - started_s < 2 * CONFIRM_S:
        yield


def _progress_text(blocks: int, total: int, elapsed_s: float) -> str:
    remaining = f", about {duration(elapsed_s * (total - blocks) / blocks)} to go" if blocks else ""
    return f"auditing the ledger: {blocks:,} of {total:,} blocks{remaining}"


def _entropy(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """|ΔH| may exceed its limit for a single tick or two only; a slight excess is left to governing."""
    values = _known(observed, "delta_entropy")
    limit = session.record.catalogue["delta_entropy"].limit
    if limit is None or len(values) < SPIKE_TICKS:
        return _unmeasured("kpi.delta_entropy", values)
    spikes = sum(abs(value) > limit.healthy for value in values)
    worst = max(abs(value) for value in values)
    text = f"|ΔH| at most {worst:.5f}, above {limit.healthy:g} in {spikes} of {len(values)} ticks"
    has_failed = spikes >= SPIKE_TICKS
    is_slight = sum(abs(value) > SPIKE_FACTOR * limit.healthy for value in values) < SPIKE_TICKS
    result = judged("kpi.delta_entropy", has_failed, text, worst, limit.healthy, "nat", required=False)
    return replace(result, only_reported=True) if has_failed and is_slight else result


def _action_cost(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """I_eff within its budget over the window, with its components; only reported, because healing handles it."""
    values = _known(observed, "action_cost")
    limit = session.record.catalogue["action_cost"].limit
    if limit is None or not values:
        return _unmeasured("kpi.action_cost", values)
    mean = sum(values) / len(values)
    kpis = observed[-1].observation.kpis
    parts = {name: value for name, value in kpis.items() if name.startswith("cost_") and math.isfinite(value)}
    text = f"I_eff {mean:.4f} over {len(values)} ticks, its budget is {limit.healthy:g}"
    evidence: dict[str, object] = {"components": parts}
    return judged(
        "kpi.action_cost",
        mean > limit.healthy,
        text,
        mean,
        limit.healthy,
        "1",
        evidence,
        required=False,
        only_reported=True,
    )


def _known(observed: Sequence[ProcessedTick], name: str) -> list[float]:
    values = (tick.observation.kpis.get(name, math.nan) for tick in observed)
    return [value for value in values if math.isfinite(value)]


def _unmeasured(name: str, values: Sequence[float]) -> CheckResult:
    """The result for a KPI with so few values that its check could not have failed."""
    if not values:
        return _skipped(name, NOT_PUBLISHED)
    text = f"it has a value in only {len(values)} of {TRANSACTIONS_TICKS} ticks"
    return CheckResult(name, CheckStatus.INCONCLUSIVE, text, required=False)


def _skipped(name: str, reason: str) -> CheckResult:
    return CheckResult(name, CheckStatus.SKIPPED, reason, required=False)
