"""Runs phases I to IV once against a plant, and derives the exit code.

`execute` sets everything up, drives the lifecycle, and derives the outcome, a closed journal and a written report. An
error is an outcome like any other.

If another controller holds the plant, a run only observes and judges it, unless it takes over.
"""

import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from controller.config.identification import presumed
from controller.config.policies import retention
from controller.config.settings import Config
from controller.loop.lifecycle.cleanup import Leftover, leftovers, still_isolated
from controller.loop.lifecycle.driver import Driver
from controller.loop.lifecycle.plant_connection import Job, PlantConnection, new_record
from controller.loop.loop import Loop
from controller.loop.phases.follower import Follower
from controller.loop.phases.session import Session, Ticking, settled
from controller.loop.plant_time import PlantTime
from controller.loop.scenario import PlannedFaults
from controller.loop.system_kind import SystemKind
from controller.runtime import crash_report, signals
from controller.runtime.clock import SteadyClock
from controller.runtime.data_dir import JOURNAL, PROPOSALS, TELEMETRY, new_run, remove_old_runs, run_directory
from controller.runtime.leadership.journal_access import DirectoryLease
from controller.runtime.leadership.plant_lease import LEASE_S, RENEW_S, PlantHeldError
from controller.runtime.optional_outputs import optional_output
from controller.runtime.plant import PlantInfo
from controller.runtime.suggestions import joined
from controller.views.report import report_files
from controller.views.report.progress import RunConsole
from controller.views.report.run_summary import ROWS_MAX, would_isolate
from controller.views.telemetry.server_states import unseen_nodes
from controller.views.telemetry.sinks import prepare
from metrics import errors
from metrics.export.snapshot import ExportSnapshot
from metrics.observation import Capability
from metrics.store.sqlite import BYTES_A_MIB, SqliteStore
from state.exit_codes import CheckResult, CheckStatus, ExitCode, Facts, Outcome, PhaseResult, PhaseVerdict, decide
from state.governor_inputs import Ended, PhaseEnded, WindowClosing, WindowEnded
from state.journal.journal import Journal
from state.machine import event_fields as ev
from state.machine.event import Phase

WINDOWS_MAX = 2.0  # deadline of a run on a slow plant, as a multiple of the governing window
LEASE_ROUNDING_S = 1.5  # some plants report the age of a lease in whole seconds
WAKE_S = 0.2  # interval at which signals and the deadline are checked


@dataclass(frozen=True, slots=True)
class Finished:
    """The result of a run: its outcome, and the report as a document."""

    outcome: Outcome
    document: Mapping[str, object]


def execute(job: Job, console: RunConsole, *, fail_on_isolation: bool = False) -> Finished:
    """Run the main job; the caller must handle an `IaceError` that is raised before there is a journal.

    With `fail_on_isolation`, a run that would have isolated a node does not end with 0.
    """
    job = replace(job, config=presumed(job.config))
    job.last_scrape.require_possible()
    report_files.require_writable(job.report_dir)
    with DirectoryLease(job.data_dir), report_files.reserved(job.report_dir):
        left = leftovers(job.data_dir)
        keep = job.config.store
        remove_old_runs(job.data_dir, time.time() - keep.keep_runs_days * 86_400, keep.keep_runs_mib * BYTES_A_MIB)
        number, directory = new_run(job.data_dir)
        with (
            closing(Journal(directory / JOURNAL)) as journal,
            closing(SqliteStore(directory / TELEMETRY, retention(job.config))) as store,
        ):
            return _Run(job, console, number, journal, store, left).finish(fail_on_isolation=fail_on_isolation)


class _Run:
    """One run, from an open journal to a written report."""

    def __init__(
        self, job: Job, console: RunConsole, number: int, journal: Journal, store: SqliteStore, left: Sequence[Leftover]
    ) -> None:
        scenario = job.scenario.name if job.scenario else "none"
        ticks = job.config.schedule.ticks
        self._record = new_record(job.config, str(uuid.uuid4()), dry_run=job.dry_run, scenario=scenario, ticks=ticks)
        self._connection = PlantConnection(
            job, run_directory(job.data_dir, number), journal, store, self._record, console
        )
        self._common_parts = self._connection.common_parts
        self._job = job
        self._console = console
        self._number = number
        self._leftovers = left
        self._journal = journal
        self._started_s = self._connection.clock.monotonic_s()
        self._deadline_s = job.config.schedule.deadline_s
        self._loop: Loop | None = None
        self._session: Session | None = None
        self._driver = Driver(self._connection.clock, self._connection.meter.ticks.add)
        self._undecided_reasons: list[str] = []  # by the lifecycle so far; counts even if the run is stopped
        self._final_facts = Facts()  # what the end of the lifecycle contributes to the outcome
        self._fail_on_isolation = False

    # These three follow the kind of system, which the connection shows.

    @property
    def _config(self) -> Config:
        return self._connection.job.config

    @property
    def _system(self) -> SystemKind:
        return self._connection.system

    @property
    def _follower(self) -> Follower:
        return self._connection.follower

    def finish(self, *, fail_on_isolation: bool) -> Finished:
        """Drive the run to its end and write the report."""
        self._fail_on_isolation = fail_on_isolation
        failures: list[BaseException] = []
        connection = self._connection
        with signals.stopping(self._driver.stop, hangup=True):
            with _collecting(failures):
                self._drive()
            self._journal_outcome(failures)
            if self._loop is not None and not connection.dry_run:
                self._undo_tests(self._loop, failures)
                # No controller is left to end a probation.
                connection.plant.share_work(frozenset(), self._config.plant.deadline_s)
            with suppress(errors.IaceError):  # a failed store has been reported by now
                connection.close(all_requests=True)
            for line in self._follower.describe_isolated():
                self._console.say(line)
            return self._write_report(failures)

    def _undo_tests(self, loop: Loop, failures: Sequence[BaseException]) -> None:
        """Undo the faults and the trial of a stopped run, since there may be no later run."""
        state = loop.governor.state
        is_virtual = self._connection.plant_clock is self._connection.virtual
        was_deposed = any(isinstance(error, errors.NotLeaderError) for error in failures)
        if is_virtual or was_deposed:
            return  # a virtual plant ends with its run, and a plant that another controller holds is not ours to change
        if state.probes or state.open_trials:
            leftover = Leftover(self._number, state, self._record.plant)
            self._connection.clear_up([leftover], state.epoch, self._record.run_id)

    def _drive(self) -> None:
        """Drive the lifecycle to its end, and raise the error that ended it, if any."""
        config = self._config
        connection = self._connection
        plant = connection.plant
        prepare(config)
        if not config.may_be_program:  # no answer can change the kind, so a wrong flag needs no connection
            self._ledger_phase()
        info = plant.connect(config.plant.connect_s)
        config = connection.paced(connection.identify(config, info))
        self._record.ticks = config.schedule.ticks
        ledger_phase = self._ledger_phase()
        if not info.real_time:
            connection.plant_clock = connection.virtual
        self._require_scenario_possible(info)
        epoch = connection.controller.latest_epoch(plant, config.plant.deadline_s) + 1
        self._take_lease(epoch)
        session = self._start_session(info, epoch)
        if info.no_verdict:
            self._undecided_reasons.append(info.no_verdict)
            return
        if "deadline_s" not in config.schedule.model_fields_set:  # a plant may tick slowly
            window_s = config.schedule.ticks * info.interval_s
            self._deadline_s = max(self._deadline_s, WINDOWS_MAX * window_s)
        faults = self._system.planned_faults(session, self._job.scenario, connection.plant)
        driver = self._driver
        driver.begin(
            connection.controller,
            self._lifecycle(session, faults) if ledger_phase is None else self._audit(session, ledger_phase(session)),
            unavailable_s=info.patience_s(config.plant.unavailable_s),
            deadline_s=self._deadline_s,
            before_tick=faults.tick,
            monitor=partial(self._follower.advance, session),
        )
        if info.real_time:
            self._drive_in_real_time(driver)
        else:
            driver.run_to_end()
        if driver.error is not None:
            raise driver.error

    def _ledger_phase(self) -> Callable[[Session], Ticking[PhaseResult]] | None:
        """The checks of `--only-ledger`; None without that flag, and `ConfigInvalidError` without a ledger."""
        if not self._job.only_ledger:
            return None
        ledger_phase = self._system.ledger_phase(self._follower)
        if ledger_phase is None:
            raise errors.ConfigInvalidError("--only-ledger", ["needs a QECS cluster: name it with --url"])
        return ledger_phase

    def _drive_in_real_time(self, driver: Driver) -> None:
        from controller.loop import scheduler  # noqa: PLC0415 - a virtual run need not wait for it
        from controller.loop.lifecycle.tick_schedule import TickSchedule  # noqa: PLC0415 - it loads the scheduler

        def renew_lease() -> None:
            try:
                self._follower.keep_alive()
                self._connection.lease.renew()
            except PlantHeldError as lost:
                driver.error = lost

        interval_s = self._config.schedule.interval_s
        connection = self._connection
        ticks = TickSchedule(
            driver.tick, interval_s, connection.next_measurements_in_s, connection.meter, connection.clock
        )
        with scheduler.JobScheduler([ticks.job, scheduler.Job("lease", renew_lease, RENEW_S)]) as jobs:
            while not driver.ended.wait(min(interval_s, WAKE_S)) and not driver.stopping:
                ticks.restart_if_due(jobs.run_now)
        driver.tick()  # ends the run after a signal, since the next scheduled tick may be far away

    def _take_lease(self, epoch: int) -> None:
        """Take the lease on the plant, immediately or once that of a dead controller has expired.

        A killed run is often restarted immediately, in another directory or on another machine, so that it cannot prove
        that the holder is dead. If another controller is alive, continue as a dry run.

        Raises:
            PlantHeldError: another controller has it, and the scenario injects faults.
            PlantError: the holder is unknown.
        """
        connection = self._connection
        has_announced_wait = False
        first_s = connection.clock.monotonic_s()
        while True:
            try:
                connection.lease.take(epoch)
            except PlantHeldError as error:
                waited_s = connection.clock.monotonic_s() - first_s
                # A holder that has renewed its lease during this wait is alive.
                is_alive = error.silent_s is None or error.silent_s + LEASE_ROUNDING_S < waited_s
                has_waited_enough = waited_s > LEASE_S + LEASE_ROUNDING_S
                if not (is_alive or has_waited_enough or self._driver.signal is not None):
                    if not has_announced_wait:
                        text = f"waiting up to {LEASE_S:g} s to see whether another controller still runs: {error.by}"
                        self._console.say(text)
                    has_announced_wait = True
                    time.sleep(WAKE_S)
                    continue
                if self._job.scenario is not None and self._job.scenario.faults:
                    raise
                self._console.say(f"only observing: {error}")
                connection.dry_run = True
                self._record.dry_run = True
                self._record.held_by = error.by
                connection.controller.configure(connection.settings(self._config))
            return

    def _start_session(self, info: PlantInfo, epoch: int) -> Session:
        """Undo what earlier runs have left at this plant, and start the run."""
        connection = self._connection
        record = self._record
        record.seed = self._config.plant.seed if info.seed is None else info.seed
        self._journal.note("run_name", record.run_id if info.real_time else "run")
        record.plant = info.name
        recovering = connection.clear_up(self._leftovers, epoch, record.run_id)
        clock = SteadyClock().now_s if info.real_time else None  # so that equal virtual runs have equal journals
        connection.controller.time = PlantTime(live=info.real_time, clock=clock)
        facts: ev.Start = {"seed": record.seed, "scenario": record.scenario, "ticks": record.ticks}
        session = connection.start(self._config, info, epoch, facts, recovering=recovering)
        self._loop = session.loop
        self._session = session
        return session

    def _require_scenario_possible(self, info: PlantInfo) -> None:
        scenario = self._job.scenario
        if scenario is None or not scenario.faults:
            return
        problem = f"{scenario.name} injects faults into {info.name}"
        if Capability.FAULTS not in info.capabilities:
            problem = f"{info.name} does not support fault injection, so {scenario.name} cannot be run"
        elif self._job.dry_run and info.real_time:
            problem += ", and a dry run may not act: leave out --scenario or --dry-run"
        elif not self._config.plant.allow_fault_injection:
            problem += ": allow it with --allow-fault-injection"
        else:
            return
        raise errors.ConfigInvalidError("--scenario", [problem])

    def _lifecycle(self, session: Session, faults: PlannedFaults) -> Ticking[None]:
        """Phases I to III, the governing window, Phase IV; ends early if a phase does not pass."""
        for phase, checks in self._system.phases(self._follower).items():
            self._console.phase_started(phase)
            faults.begin(phase)
            try:
                result = yield from checks(session)
            except errors.RecordingEndedError as ended:
                self._undecided_reasons.append(f"{ended}, before {phase} was over")
                return
            if session.loop.topology is not None:
                topology = session.loop.topology
                self._record.nodes = len(topology.nodes)
                self._record.clusters = len(topology.clusters)
            self._end_phase(result)
            session.loop.submit(PhaseEnded(result))
            if result.verdict in (PhaseVerdict.FAILED, PhaseVerdict.UNDECIDED):
                if phase is Phase.PHASE_III:
                    yield from self._follower.finish(session)
                self._final_facts = self._proven_facts()
                faults.end()
                return
        if self._system.no_verdict:  # it is governed to the end nevertheless
            self._undecided_reasons.append(self._system.no_verdict)
        self._console.phase_started(Phase.GOVERNING, session.config.schedule.ticks)
        crash_report.fail_if_asked()
        faults.begin(Phase.GOVERNING)
        yield from self._govern(session)
        if not self._follower.has_found_damage:
            self._console.phase_started(Phase.PHASE_IV)
            result = yield from self._common_parts.improve(session, self._job.report_dir / PROPOSALS, self._job.command)
            self._end_phase(result)
        yield from self._follower.finish(session)
        self._final_facts = self._common_parts.final_facts(session)
        faults.end()

    def _audit(self, session: Session, checks: Ticking[PhaseResult]) -> Ticking[None]:
        """Phase II with the ledger's checks. The state machine passes through the others, which are skipped."""
        yield  # the first tick gives the plant's time
        session.loop.submit(PhaseEnded(self._skip_phase(Phase.PHASE_I)))
        self._console.phase_started(Phase.PHASE_II)
        result = yield from checks
        self._end_phase(result)
        session.loop.submit(PhaseEnded(result))
        if result.verdict not in (PhaseVerdict.FAILED, PhaseVerdict.UNDECIDED):
            session.loop.submit(PhaseEnded(self._skip_phase(Phase.PHASE_III)))
            session.loop.submit(WindowClosing())
            session.loop.submit(WindowEnded())
            self._skip_phase(Phase.PHASE_IV)
            self._final_facts = Facts(success="the ledger has passed its audit, and nothing else was checked")

    def _skip_phase(self, phase: Phase) -> PhaseResult:
        check = CheckResult("only_ledger", CheckStatus.SKIPPED, "this run audits the ledger alone", required=False)
        self._record.phases.append(PhaseResult(phase, (check,)))
        return self._record.phases[-1]

    def _end_phase(self, result: PhaseResult) -> None:
        self._record.phases.append(result)
        self._console.phase_ended(result)
        self._follower.phase_ended(result)

    def _govern(self, session: Session) -> Ticking[None]:
        """The governing window, and the time after it in which actions in flight are completed.

        Damage to the system closes the window early.
        """
        try:
            for _ in range(session.config.schedule.ticks):
                if self._follower.has_found_damage:
                    break
                yield
        except errors.RecordingEndedError as ended:
            self._console.say(f"{ended}, which ends the governing window")
        session.loop.submit(WindowClosing())
        state = session.loop.governor.state
        for _ in range(session.config.schedule.settle_max):
            is_repairing = any(repair.key for repair in state.repairs.values())
            if not state.intents and not state.open_trials and not is_repairing:
                break
            yield
        for intent in state.intents.values():
            self._undecided_reasons.append(f"{intent.kind} of {intent.node} never verified")
        if not state.open_trials and not self._follower.has_found_damage:
            yield from settled(session)
        session.loop.submit(WindowEnded())
        while state.open_trials:
            yield  # the window ends once it is rolled back
        if state.phase is Phase.GOVERNING:
            session.loop.submit(WindowEnded())

    def _journal_outcome(self, failures: list[BaseException]) -> None:
        """Close the telemetry and journal the outcome; a failure of this changes the outcome, too."""
        record = self._record
        loop = self._loop
        record.wall_s = self._connection.clock.monotonic_s() - self._started_s
        with _collecting(failures):
            if self._connection.sinks is not None:
                self._connection.sinks.writer.flush(must_succeed=True)
        if loop is not None:
            record.unseen = unseen_nodes(loop.assessment)
            record.weak = () if loop.assessment is None else loop.assessment.weak
            with _collecting(failures):
                loop.submit(Ended(self._outcome(failures)))
            record.still_isolated = still_isolated(loop.governor.state)
        record.outcome = self._outcome(failures)

    def _proven_facts(self) -> Facts:
        """What is known to be wrong with the plant when a run ends early."""
        if self._session is None:
            return Facts()
        # The early end itself explains missing values, and SAFE_MODE after a phase that has not passed.
        return replace(self._common_parts.final_facts(self._session), undecided=(), safe_mode=None)

    def _outcome(self, failures: Sequence[BaseException]) -> Outcome:
        """The outcome with the failures so far."""
        undecided = list(self._undecided_reasons)
        driver = self._driver
        if driver.overdue:
            undecided.append(f"the deadline of {self._deadline_s:g} s has passed (--deadline)")
        final = self._final_facts
        if failures or driver.signal is not None:
            final = Facts()
        elif driver.overdue:
            final = self._proven_facts()
        outcome = decide(
            replace(
                final,
                phases=tuple(self._record.phases),
                errors=tuple(failures),
                signal=driver.signal,
                undecided=(*undecided, *final.undecided),
            )
        )
        spared, reasons = would_isolate(self._record)
        if not reasons:
            return outcome
        cause = f"{spared['heading']} {joined(reasons, ROWS_MAX, '; ')}"
        if self._fail_on_isolation and outcome.coherent:
            return Outcome(ExitCode.ISOLATION_BLOCKED, (cause,))
        return replace(outcome, causes=(cause,) if outcome.coherent else (*outcome.causes, cause))

    def _write_report(self, failures: list[BaseException]) -> Finished:
        """Write the report, and a crash report for a bug. Without report.json or junit.xml, the run has failed."""
        tip = (self._journal.tip.seq, self._journal.tip.hash)
        record = self._record
        proposals = self._record.proposals
        paths: list[Path] = []
        with _collecting(failures):
            self._common_parts.clear_proposals(
                self._job.report_dir / PROPOSALS, but={str(proposal["id"]) for proposal in proposals}
            )
        record.outcome = self._outcome(failures)
        with _collecting(failures):
            paths = report_files.write(
                record,
                self._job.report_dir,
                journal_tip=tip,
                proposals=proposals,
                run=self._number,
                data_dir=self._job.data_dir,
                say=self._console.say,
            )
        outcome = self._outcome(failures)  # again, because writing the report may have failed
        record.outcome = outcome
        self._export_metrics()
        document = report_files.document(record, journal_tip=tip, proposals=proposals)
        with optional_output("the summary", self._console.say):
            self._console.finish(record, paths)
        if bugs := crash_report.bugs(failures):
            path = crash_report.write(self._job.report_dir, bugs)
            self._console.say(f"internal error, this is a bug: please report it with {path}")
        return Finished(outcome, document)

    def _export_metrics(self) -> None:
        """Export the final metrics. A stopped run has no verdict, and must not end the previous run's alert."""
        destinations = self._job.last_scrape
        if not destinations.wanted or self._driver.signal is not None:
            return
        if destinations.textfile is not None:
            with optional_output(destinations.textfile, self._console.say):
                destinations.write(*self._metrics())
        if destinations.pushgateway is not None:
            with optional_output("the Pushgateway's copy of the metrics", self._console.say):
                if failure := destinations.push(*self._metrics(), plant=self._record.plant):
                    self._console.say(f"not pushed: {failure}")

    def _metrics(self) -> tuple[ExportSnapshot, Callable[[], float]]:
        """The metrics, and the clock on which they were received."""
        return self._connection.metrics(self._config, self._loop), self._connection.plant_clock.monotonic_s


@contextmanager
def _collecting(failures: list[BaseException]) -> Iterator[None]:
    """Collect failures, which decide the exit code, so that the following steps are still done."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - as the docstring says
        failures.append(error)
