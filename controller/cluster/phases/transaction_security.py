"""Phase II: probes and loads the live ledger, audits it, and judges entropy and action cost."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from controller.cluster.ledger.account_book import CONFIRM_S
from controller.cluster.ledger.check_results import LEDGER_CHECKS, NO_HASHES, STATIC_WALLETS
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.cluster.ledger.replicas import BEHIND_S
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
from state.exit_codes import TAKEN_ON_TRUST, CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import ProbeEnded, ProbeIntended
from state.machine.event import Phase

SPIKE_FACTOR = 2.0  # times the limit of ΔH, which healthy clusters of 10 nodes exceed by up to two thirds
SPIKE_TICKS = 3  # with N = 5 a healthy system may have a single one
LOOK_S = 5.0  # between two looks at a balance that a run waits for
ATTEMPTS = 3  # of an audit whose ledger stops answering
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
    return _phase_result(session, checks, started_s, findings)


def ledger_alone(session: Session, auditor: LedgerAuditor | None = None) -> Ticking[PhaseResult]:
    """Run the phase without its KPIs. A ledger that cannot be audited leaves it undecided."""
    started_s = session.loop.now_s
    checks = yield from _live_ledger(session)
    audits = yield from _audits(session, auditor)
    if all(check.status is CheckStatus.SKIPPED for check in audits):
        audits = [replace(check, required=True) for check in audits]
    return _phase_result(session, [*checks, *audits], started_s)


def _phase_result(
    session: Session, checks: Sequence[CheckResult], started_s: float, findings: StandingFindings | None = None
) -> PhaseResult:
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
    auditor = auditor or LedgerAuditor(rules=session.config.ledger)
    if not is_audited(session, auditor):
        return [_skipped(name, unavailable(session)[name]) for name in LEDGER_CHECKS]
    for _ in range(ATTEMPTS - 1):
        with suppress(PlantError):
            return (yield from _audit_once(session, auditor))
        auditor.interrupt()
        yield from pause_between_looks(session)
    try:
        return (yield from _audit_once(session, auditor))
    except PlantError as error:
        return auditor.errors(error)


def _audit_once(session: Session, auditor: LedgerAuditor) -> Ticking[list[CheckResult]]:
    """The results of an audit; `PlantError` if the ledger stops answering."""
    turn_s = min(session.turn_s, PROGRESS_S) if session.info.real_time else session.turn_s
    started_s = began_s = reported_s = time.monotonic()
    for _ in auditor.audit_all(session.plant, session.loop.now_s):
        if not session.daemon and time.monotonic() - reported_s > PROGRESS_S and auditor.progress[0]:
            reported_s = time.monotonic()
            name = "blocks" if session.info.has_chain else "entries"
            session.console.say(_progress_text(*auditor.progress, name, reported_s - started_s))
        if time.monotonic() - began_s > turn_s:
            yield
            while session.loop.backlog:  # process the waiting ticks in the same turn
                yield
            began_s = time.monotonic()
    results = {result.name: result for result in auditor.results}
    later = "; the older ones follow while IACE governs" if auditor.unaudited else ""
    if session.info.has_chain:
        session.console.say(f"audited the ledger's blocks: {auditor.audited}{later}")
    else:
        limit = STATIC_WALLETS if auditor.has_static_wallets else NO_HASHES
        session.console.say(f"audited the ledger's transactions: {auditor.audited}; {limit}")
    for look, _ in enumerate(() if session.daemon else awaiting_balances(session, auditor)):
        if not look and session.info.real_time:
            session.console.say(
                f"comparing the balances for {CONFIRM_S:g} to {BEHIND_S:g} s, since they may be lagging"
            )
        yield from pause_between_looks(session)
        list(auditor.audit_round(session.plant, session.loop.now_s))
        for result in auditor.results:
            # The first pass of a chain says what was covered, and the later ones know more of the balances.
            is_same = result.status is results.get(result.name, result).status is CheckStatus.PASSED
            if not is_same or TAKEN_ON_TRUST in result.evidence or not session.info.has_chain:
                results[result.name] = result
    return list(results.values())


def is_audited(session: Session, auditor: LedgerAuditor) -> bool:
    """Whether the plant must show its ledger. One that was audited before cannot end that by hiding it."""
    return session.offers(Capability.LEDGER) or auditor.has_begun


def awaiting_balances(session: Session, auditor: LedgerAuditor) -> Iterator[None]:
    """Yield while a doubt from before now is open, or the audit is settling. After that, a doubt is a result."""
    started_s = session.loop.now_s
    while session.loop.now_s - started_s < BEHIND_S:
        if auditor.waits_since_s() > started_s and not auditor.is_settling():
            return
        yield


def pause_between_looks(session: Session) -> Ticking[None]:
    """Wait for `LOOK_S`, however often the plant ticks, unless its time stands still."""
    loop = session.loop
    started_s = loop.now_s
    yield
    while started_s < loop.now_s < started_s + LOOK_S or loop.backlog:
        yield


def _progress_text(blocks: int, total: int, name: str, elapsed_s: float) -> str:
    remaining = duration(elapsed_s * max(0, total - blocks) / blocks)
    return f"auditing the ledger: {blocks:,} of {total:,} {name}, about {remaining} to go"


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
