"""Repeats the checks of phases I and II on a QECS cluster for as long as it is governed.

The checks run in rounds, after the decisions of a tick. A round waits while a node is being confirmed or isolated, and
a long one continues after the next tick. A check that fails replaces the result of the same check in its phase, so the
report and the exit code are those of that phase.
"""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from controller.cluster.ledger.check_results import AUDIT_CHECKS, summary_of
from controller.cluster.ledger.kept_audit import KeptAudit
from controller.cluster.ledger.replicas import REPLICATION
from controller.cluster.ledger.wash_trades import WashTradeDetector
from controller.cluster.phases.findings import StandingFindings
from controller.cluster.phases.transaction_security import awaiting_balances, is_audited, pause_between_looks
from controller.cluster.phases.unchecked import unchecked
from controller.loop.loop import ProcessedTick
from controller.loop.phases.follower import Follower
from controller.loop.phases.session import Session, Ticking, modules, stream
from controller.runtime.plant import Plant
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from metrics.errors import IaceError, PlantError
from metrics.export.snapshot import LEDGER_PREFIX, RepeatedChecks
from metrics.kpi import KpiStatus
from state.exit_codes import NO_RESULT, TAKEN_ON_TRUST, CheckResult, CheckStatus, PhaseResult
from state.machine.event import Phase
from state.qecs.gate import PLANT_SAFE_MIN

ROUND_TICKS = 10  # between two rounds; fewer if they take longer than `ROUND_S`
ROUND_S = 10.0
TURN_S = 0.1  # real time after which a round lets the next tick pass
RECHECK_SHARE = 0.01  # of a core, for the older blocks
FAILED_ROUNDS = 3  # in a row before a module, the stream or the replication has failed
PACED_INTERVAL_MIN_S = 0.5  # a busy machine alone delays ticks that are faster than this
WASH_TRADES_TICKS = 300  # after the last wash trade, until a daemon no longer reports them
ALARM_TICKS = 3  # of the latest `ROUND_TICKS`, in which the cluster must raise its own alarm for a daemon to report it
FINAL_ATTEMPTS = 3

MODULES = "plant.modules"
ALARM = "plant.alarm"
AUDIT = "plant.audit"
STREAM = "stream.cadence"
WASH_TRADES = "ledger.wash_trades"
OLDER_BLOCKS = "ledger.older_blocks"
_PHASE_OF = dict.fromkeys((MODULES, STREAM, REPLICATION), Phase.PHASE_I)  # the others belong to Phase II


class ClusterMonitor(Follower):
    """The repeated checks of one run or daemon.

    Args:
        plant: returns the cluster's own adapter: a module that fails says nothing about its measurements.
        record, console: get the results that change.
        audit: of the ledger.
        findings: keeps the other failed checks; None in a run.

    Attributes:
        auditor: audits the ledger, also for Phase II.
    """

    def __init__(
        self,
        plant: Callable[[], Plant],
        record: RunRecord,
        console: RunConsole,
        audit: KeptAudit,
        findings: StandingFindings | None = None,
    ) -> None:
        self.findings = findings
        self.auditor = audit.auditor
        self._audit = audit
        self._plant = plant
        self._record = record
        self._console = console
        self._store_problem = ""  # why the audit could not be stored, so that this is said once
        self._round_started_at = time.monotonic()
        self._round: Iterator[None] | None = None  # in progress
        self._ticks: list[ProcessedTick] = []  # the last one before the latest round, and those since
        self._latest: dict[str, CheckResult] = {}  # by check; empty while the cluster is out of sight
        self._failed_rounds = Counter[str]()  # in a row, by check
        earlier = {} if findings is None else findings.of_rounds
        self._failures = {name: CheckResult(name, CheckStatus.FAILED, text) for name, text in earlier.items()}
        self._unchecked: dict[str, str] = {}
        self._wash_detector = WashTradeDetector()
        self._wash_trades = self._failures.get(WASH_TRADES)
        self._ticks_since_wash = 0
        self._alarms = deque[str](maxlen=ROUND_TICKS)  # of the latest ticks; "" for one without
        self._alarm = ""  # the one that is reported
        if findings is not None:  # a run looks first whether the ledger is right again
            self._update_failures()
        self._publish_damage()

    @property
    def has_found_damage(self) -> bool:
        """Whether a check of the ledger has failed."""
        return any(name not in _PHASE_OF for name in self._failures)

    def checks(self) -> RepeatedChecks:
        """The present results, for the status and the metrics."""
        failures = {result.name: result.message for result in (*self.auditor.failures(), *self._failures.values())}
        if self.findings is not None:
            failures = self.findings.of_phases | failures
        if self._alarm:
            failures[ALARM] = self._alarm
        if unreadable := self.auditor.unreadable:
            failures[AUDIT] = unreadable
        passed = [name for name, result in self._latest.items() if result.status is CheckStatus.PASSED]
        unjudged = {name: result.message for name, result in self._latest.items() if result.status in NO_RESULT}
        reasons = {name: why for name, why in (self._unchecked | unjudged).items() if name not in (*passed, *failures)}
        if heights := self.auditor.unaudited:
            reasons[OLDER_BLOCKS] = f"IACE is still auditing the blocks from {heights[0]:,} to {heights[-1]:,}"
        elif height := self.auditor.gone_below:
            cause = "the entries before are pruned, or do not name their accounts"
            reasons[OLDER_BLOCKS] = f"IACE follows the accounts from height {height:,} on: {cause}"
        return RepeatedChecks(
            passed=tuple(name for name in passed if name not in failures),
            failures=failures,
            audited_height=self.auditor.height,
            rechecked_height=None if self.auditor.height is None else self.auditor.rechecked_height,
            unchecked=reasons,
        )

    def acceptable_findings(self) -> str:
        """What is wrong with the ledger, by its audit and by its probes."""
        others = [text for name, text in self.checks().ledger_failures.items() if name not in AUDIT_CHECKS]
        return summary_of([*self.auditor.acceptable(), *others])

    def accept_findings(self, by: str, reason: str) -> None:
        """End these findings. Those that go on, such as a fork, are made again."""
        self._audit.accept(by, reason, self.acceptable_findings())
        if self.findings is not None:
            self.findings.accept(LEDGER_PREFIX)
        self._wash_trades = None
        self._round = None
        self._latest = {name: result for name, result in self._latest.items() if name not in AUDIT_CHECKS}
        self._update_failures()
        self._publish_damage()
        self._store_when_due()

    def flush(self) -> None:
        """Store the audit. The process must go on ending if that fails."""
        self._store(self._audit.store, must_succeed=False)

    def interrupt(self) -> None:
        """Forget what has passed, because the cluster is out of sight; failures remain."""
        self.auditor.interrupt()
        self._round = None
        self._ticks = []
        self._latest = {}
        self._failed_rounds.clear()

    def advance(self, session: Session, tick: ProcessedTick) -> None:
        """Take a tick into account, and start or continue a round if one is due."""
        self._note_wash_trades(tick)
        self._note_alarm(tick)
        self._record.forked = self.auditor.forked
        self._publish_damage()
        self._audit.report(session)
        if session.loop.governor.state.phase in (Phase.PHASE_I, Phase.PHASE_II):  # they make these checks themselves
            self._round = None
            self._ticks = []
            return
        self._ticks.append(tick)
        if session.loop.backlog:
            return
        if self._round is None and self._is_due(session, tick):
            self._round = self._check(session)
        if self._round is None:
            return
        end_time = time.monotonic() + (TURN_S if session.info.real_time else math.inf)
        for _ in self._round:
            if time.monotonic() > end_time:
                return
        self._round = None

    def phase_ended(self, result: PhaseResult) -> None:
        """Keep the findings of a phase, and drop those that it has refuted."""
        if self.findings is not None:
            self.findings.note_phase(result)
        if result.phase is Phase.PHASE_II:
            self._store(self._audit.store)
        self._publish_damage()

    def finish(self, session: Session) -> Ticking[None]:
        """Check once more, up to the ledger's tip, before the verdict of a run; what does not answer is retried."""
        yield from self._check_finally(session)
        for _ in awaiting_balances(session, self.auditor):
            yield from pause_between_looks(session)
            yield from self._check_finally(session)
        self._revise_audit(session)
        self._store(self._audit.store)

    def _revise_audit(self, session: Session) -> None:
        """Let the verdict have the doubts that have come up since Phase II, and all that was taken on trust."""
        for result in map(session.apply_acceptance, self._latest.values()):
            if result.name not in AUDIT_CHECKS or result.name in self._failures:
                continue
            if result.status is CheckStatus.INCONCLUSIVE and result.required:
                self._revise([result])
            elif TAKEN_ON_TRUST in result.evidence:
                self._replace_result(result)

    def _check_finally(self, session: Session) -> Ticking[None]:
        for attempt in range(FINAL_ATTEMPTS):
            if attempt:
                yield
            self._round = None
            for _ in self._check(session):
                pass
            unanswered = [result for result in self._latest.values() if result.status is CheckStatus.ERROR]
            if not unanswered and not self._failed_rounds[MODULES]:
                return
        self._revise([result for result in unanswered if result.name not in self._failures])

    def _publish_damage(self) -> None:
        self._record.is_ledger_damaged = bool(self.checks().ledger_failures)

    def _is_due(self, session: Session, tick: ProcessedTick) -> bool:
        """Whether a round should start; it waits for up to another period while a bad node needs attention."""
        period_ticks = ROUND_TICKS
        if session.info.real_time or session.daemon:
            tick_s = session.info.interval_s or session.config.schedule.interval_s
            period_ticks = max(1, min(ROUND_TICKS, int(ROUND_S / tick_s)))
        wells = tick.assessment.kpis.get("gravity_wells")
        is_busy = bool(session.loop.governor.state.intents) or (wells is not None and wells.value > 0)
        is_busy &= self.auditor.waits_since_s() == math.inf  # a possible theft is no less urgent
        return len(self._ticks) > (2 * period_ticks if is_busy else period_ticks)

    def _check(self, session: Session) -> Iterator[None]:
        """One round; yields before each request for blocks."""
        session = replace(session, plant=self._plant())
        observed = self._ticks
        self._ticks = observed[-1:]
        results: list[CheckResult] = []
        try:
            if is_audited(session, self.auditor):
                had_unaudited = bool(self.auditor.unaudited)
                yield from self.auditor.audit_round(session.plant, session.loop.now_s, self._recheck_s(session))
                if had_unaudited and not self.auditor.unaudited:
                    self._console.say("the audit has now covered all of the ledger's older blocks")
                results += self.auditor.results
                topology = session.loop.topology
                out_of_service = set(topology.nodes).difference(session.serving()) if topology else set()
                results += self.auditor.lag(session.loop.now_s, out_of_service)
        except PlantError as error:
            results += self.auditor.errors(error)
            results.append(CheckResult(MODULES, CheckStatus.FAILED, f"ledger offline: {error}"))
        else:
            results.append(modules(session))
        if len(observed) > 1:
            is_paced = session.info.interval_s >= PACED_INTERVAL_MIN_S
            info = session.info if is_paced else replace(session.info, interval_s=0.0)
            results.append(stream(replace(session, info=info), observed))
        self._latest = {name: result for name, result in self._latest.items() if name not in AUDIT_CHECKS}
        for result in results:
            self._latest[result.name] = result
            has_failed = result.status is CheckStatus.FAILED
            self._failed_rounds[result.name] = self._failed_rounds[result.name] + 1 if has_failed else 0
        self._update_failures()
        self._unchecked = unchecked(session)
        self._store_when_due()

    def _recheck_s(self, session: Session) -> float:
        """The processor time that older blocks get in this round; none in virtual time, where runs must repeat."""
        previous = self._round_started_at
        self._round_started_at = time.monotonic()
        if not session.info.real_time and not session.daemon:
            return 0.0
        return RECHECK_SHARE * min(self._round_started_at - previous, 2 * ROUND_S)

    def _note_wash_trades(self, tick: ProcessedTick) -> None:
        self._ticks_since_wash += 1
        if text := self._wash_detector.update(tick.observation):
            self._wash_trades = self._wash_trades or CheckResult(WASH_TRADES, CheckStatus.FAILED, text)
            self._ticks_since_wash = 0
        elif self._ticks_since_wash > WASH_TRADES_TICKS:
            self._wash_trades = None

    def _note_alarm(self, tick: ProcessedTick) -> None:
        """Follow the cluster's own alarm, which may have a reason that no KPI shows."""
        state = "SAFE_MODE" if tick.observation.safe_mode else tick.observation.bad_state
        alarm = f"the cluster itself reports {state}" if state else ""
        # A KPI that explains the alarm has an alert of its own, and one incident needs no second one.
        is_explained = any(
            kpi.status is KpiStatus.CRITICAL
            or (kpi.status is KpiStatus.WARNING and kpi.value < PLANT_SAFE_MIN.get(kpi.name, -math.inf))
            for kpi in tick.assessment.kpis.values()
        )
        self._alarms.append("" if is_explained else alarm)
        raised = [text for text in self._alarms if text]
        if not raised:
            self._alarm = ""
        elif len(raised) >= ALARM_TICKS:
            self._alarm = raised[-1]
        self._record.alarm = alarm or self._alarm

    def _update_failures(self) -> None:
        """Publish the checks that have begun or ceased to fail. For a run, a damaged ledger remains so."""
        previous = self._failures
        failures = {result.name: result for result in self.auditor.failures()}
        if self._wash_trades is not None:
            failures[WASH_TRADES] = self._wash_trades
        if self.findings is None:
            failures |= {name: result for name, result in previous.items() if name not in _PHASE_OF}
        for name in _PHASE_OF:
            latest = self._latest.get(name)
            if latest is not None and self._failed_rounds[name] >= FAILED_ROUNDS:
                failures[name] = latest
            elif name in previous and (latest is None or latest.status is not CheckStatus.PASSED):
                failures[name] = previous[name]
        self._failures = failures
        new_failures = [result for name, result in failures.items() if name not in previous]
        ended = [CheckResult(name, CheckStatus.PASSED, "passes again") for name in previous if name not in failures]
        self._revise([*new_failures, *ended])

    def _revise(self, results: Sequence[CheckResult]) -> None:
        """Say these results, and put them into the record."""
        for result in results:
            phase = _PHASE_OF.get(result.name, Phase.PHASE_II)
            self._console.say(f"{phase} check {result.name} {result.ending}: {result.message}")
            self._replace_result(result)

    def _replace_result(self, result: CheckResult) -> None:
        """Replace the result of the same check in the latest result of its phase."""
        phases = self._record.phases
        phase = _PHASE_OF.get(result.name, Phase.PHASE_II)
        index = max((index for index, ended in enumerate(phases) if ended.phase is phase), default=None)
        if index is None:  # an earlier process has run the phase
            phases.append(PhaseResult(phase, (result,)))
        else:
            checks = {check.name: check for check in (*phases[index].checks, result)}
            phases[index] = replace(phases[index], checks=tuple(checks.values()))

    def _store_when_due(self) -> None:
        if self.findings is not None:
            self.findings.note_round(self._failures)
        self._store(self._audit.store_when_due)

    def _store(self, store: Callable[[], None], *, must_succeed: bool = True) -> None:
        """A run fails if it cannot store the audit. A daemon says so, governs on, and tries again in the next round."""
        try:
            store()
        except IaceError as error:
            if must_succeed and self.findings is None:
                raise
            if str(error) != self._store_problem:
                self._console.say(
                    f"the audit of the ledger is not stored, so a restart would lose its findings: {error}"
                )
            self._store_problem = str(error)
