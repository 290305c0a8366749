"""The daemon: ticks the loop, runs operators' commands between ticks, and reconnects when the plant is lost.

Only one thread decides at a time: ticks and commands hold the same lock. Queries are answered from the status that was
published when the lock was last released, so that they never delay a tick.

Failures are handled here. A plant that does not answer is retried, and after a while counts as lost, which is
journaled. After a breach of an invariant the daemon enters SAFE_MODE, with its state rebuilt from the journal, which
does not contain the breach. A journal that cannot be written, or a bug, ends the daemon with its exit code; the next
start continues from the journal. The daemon also ends if another controller takes over its plant; if another one holds
the plant at the start, it waits.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from controller.config.changes import changed, fixed
from controller.config.files import DEFAULT_FILE
from controller.config.identification import presumed
from controller.config.loader import fingerprint
from controller.config.policies import assessor, retention
from controller.config.settings import Config
from controller.loop import scheduler
from controller.loop.lifecycle.daemon_queries import DaemonQueries, Measured
from controller.loop.lifecycle.older_events import OlderEvents
from controller.loop.lifecycle.phase_runner import PhaseRunner
from controller.loop.lifecycle.plant_connection import Job, PlantConnection
from controller.loop.lifecycle.resumption import CLOCK_NOTE, TRIM_TICKS, resumed_record, resumed_s, steady_clock
from controller.loop.loop import Loop
from controller.loop.plant_time import PlantTime
from controller.loop.proposal_terms import ProposalFailedError
from controller.loop.snapshots import Snapshots
from controller.runtime.clock import PROCESS_STARTED_S
from controller.runtime.data_dir import DAEMON, PROPOSALS, SERVERS, TELEMETRY, history_files
from controller.runtime.leadership.journal_access import DirectoryLease
from controller.runtime.leadership.plant_lease import RENEW_S, PlantHeldError
from controller.runtime.log import set_up_log
from controller.runtime.optional_outputs import optional_output
from controller.runtime.system_names import SYSTEM_NOTE
from controller.views.alerting.notifications import Notifier
from controller.views.alerting.stored_notices import NOTIFY_NOTE
from controller.views.answers.proposals import ProposalFields
from controller.views.api.port import COMMAND_WAIT_S, BusyError, Commanded, FailedError, RequestError
from controller.views.report import report_files
from controller.views.report.plant_calendar import RESTART_S
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import Recorded
from controller.views.status.change_texts import log_lines
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.event_index import EventIndex
from controller.views.status.searches import search_samples
from controller.views.telemetry.counters import TICK
from metrics import errors
from metrics.export.snapshot import ExportSnapshot
from metrics.observation import Capability
from metrics.recent_requests import RecentRequests
from metrics.spared_estimate import SPARED_NOTE
from metrics.store.activity_store import ActivityStore
from metrics.store.budget import HistoryBudget
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace, SqliteStore
from state import governor_inputs as inputs
from state.action import AcceptLedger, Command, Isolate, Propose, Repair, Reply, Restore
from state.exit_codes import ExitCode
from state.governor_inputs import Answer, Decision
from state.journal.journal import Journal, resume
from state.journal.snapshot import snapshot_of
from state.machine.event import Phase
from state.nodes.changes.watch import CHANGES_NOTE

if TYPE_CHECKING:
    from controller.loop.lifecycle.shared_leadership import SharedLeadership
    from controller.recordings.recording import Recording
    from state.status import Status

FILES_S = 5.0  # interval at which tokens are exchanged with other controllers
REPORT = "report"  # name of the job that writes the report
SNAPSHOT_EVENTS = 10_000
METRICS_EVERY_S = 0.25
VERIFIED_WAIT_S = 3.0  # with COMMAND_WAIT_S less than a client waits
STOP_TIMEOUT_S = 0.5  # for calls to the plant during the shutdown
UNDO_TIMEOUT_S = 1.5  # replaces STOP_TIMEOUT_S if changes of a test must be undone
LOG_CHANGES_EVERY_S = 10.0  # so that the servers of a rollout share a line

_log = logging.getLogger(f"iace.{__name__}")


def scheduled_jobs(daemon: Daemon, options: GovernJob, tick: scheduler.Job) -> list[scheduler.Job]:
    """Return the jobs that APScheduler runs, each in a thread of its own. `tick` calls `Daemon.tick`."""
    schedule = options.config.schedule
    flush_s = min(schedule.flush_s, options.config.store.flush_ticks * schedule.interval_s)
    return [
        tick,
        scheduler.Job("lease", daemon.check_lease, RENEW_S),
        scheduler.Job("files", daemon.exchange_files, FILES_S),
        scheduler.Job("flush", daemon.flush, flush_s),
        scheduler.Job("housekeeping", daemon.run_housekeeping, schedule.housekeeping_s),
        # Not at the start: the report of the previous process has more content.
        scheduler.Job(REPORT, lambda: daemon.write_report(options.report_dir), schedule.report_s, at_once=False),
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class GovernJob(Job):
    """The options of `iace govern`."""

    load_config: Callable[[], Config]  # reads the configuration again
    reload_asked: Callable[[], bool] = lambda: False  # whether a reload was requested since the last call
    api: bool = True  # whether the HTTP API is served
    config_file: Path = DEFAULT_FILE  # the file that `load_config` reads


class Daemon(DaemonQueries):
    """Governs one plant until it is stopped; implements `controller.views.api.port.Port`.

    Args:
        job: the options of the command line.
        lease: on the data directory, held by the caller.
        journal: the decisions so far, from which it continues.
        console: shows the progress.
        leadership: the leadership of a plant whose controllers share the journal; None for a local journal.
    """

    def __init__(
        self,
        job: GovernJob,
        lease: DirectoryLease,
        journal: Journal,
        console: RunConsole,
        leadership: SharedLeadership | None = None,
    ) -> None:
        self.error: BaseException | None = None  # what ended it, if something did
        self.stepping_down = ""  # who requested that another controller leads, and why; "" without a request
        self.ended = threading.Event()  # set when it has ended
        self.report_asked = threading.Event()  # set when a report is requested
        self._job = job = replace(job, config=presumed(job.config, journal.noted(SYSTEM_NOTE)))
        self._config = job.config
        self._lease = lease
        self._console = console
        self._leadership = leadership
        self._config_refused = ""  # why the latest reload was refused
        self._undecided = ""  # why nothing can be decided: the shared journal does not answer
        self._lock = threading.Lock()
        recovered = resume(journal, daemon=True, latest_count=TRIM_TICKS)
        self._snapshots = Snapshots(journal, recovered.snapshots)
        store = SqliteStore(
            job.data_dir / DAEMON / TELEMETRY, retention(job.config), keep_log=True, gathers=True, replaces_damaged=True
        )
        super().__init__(resumed_record(job, journal, recovered.latest, store), journal, job.data_dir / DAEMON)
        self._older_events = OlderEvents(journal, recovered.snapshots[0] if recovered.snapshots else 0)
        self._space, self._budget = _disk_limits(job, store)
        self._steady_clock = steady_clock(journal)
        self._time = PlantTime(resumed_s(recovered, store, job.config.catalogue()), clock=self._steady_clock.now_s)
        self.connection = PlantConnection(
            job,
            self._directory,
            journal,
            store,
            self._record,
            console,
            state=recovered.state,
            time=self._time,
            space=self._space,
        )
        self._controller = self.connection.controller
        if leadership is not None:
            self.connection.next_epoch = leadership.lease.raise_epoch
            if leadership.lease.succeeds:
                self.connection.take_over = True
                self._controller.interrupted = "another controller led before"
        self.connection.publisher.ask_for_proposals = self.report_asked.set  # they must not wait for minutes
        self._governor = self.connection.governor
        self._stored_changes = journal.noted(CHANGES_NOTE) or self._governor.watch.stored()
        self._governor.watch.resume(self._stored_changes)
        self._logged_changes = self._governor.watch.changes
        self._changes_logged_at_s = -math.inf
        self._clock = self.connection.clock
        self._meter = self.connection.meter
        self._resume_spared()
        self.telemetry = self.connection.telemetry
        self._runner: PhaseRunner | None = None
        self._started_s = self._clock.monotonic_s()
        self._unreachable = ""  # the latest error that was shown, so that it is shown once
        self._stopping = False
        self._refused_requests: dict[str, int] = {}
        self._refused_lock = threading.Lock()
        self._status = self._new_status(None)
        self._metrics_source: Status | None = None  # the governor's status that `_metrics` shows
        self._metrics: ExportSnapshot = self._snapshot()
        self._metrics_at_s = 0.0
        self.notifier = Notifier(self, lambda: self._config.notify, journal.noted(NOTIFY_NOTE), self._store_notices)
        if leadership is not None:
            leadership.lease.keep(lambda: self._time.now_s, self._fail)

    @property
    def is_replaced(self) -> bool:
        """Whether another controller leads after its end."""
        return bool(self.stepping_down) or isinstance(self.error, errors.NotLeaderError)

    @property
    def _judged(self) -> str:
        """What IACE judges without measurements."""
        return "no KPI" if self._config.is_program else "no server"

    @property
    def _loop(self) -> Loop | None:
        """The loop over the connected plant."""
        return self._controller.loop

    # Commands of the port; the queries are in `DaemonQueries`.

    def command(self, command: Command, *, by: str, reason: str, key: str | None) -> Commanded:
        """Decide on an operator's command, journal the decision, and start its execution."""
        if self._status.held_by:
            raise BusyError(f"another controller governs the same system: send the command to {self._status.held_by}")
        command = self._status.named(command)
        if isinstance(command, Restore | Repair):
            # A script may send this right after `isolate`, although only the next tick verifies the isolation.
            self._await_isolation(command.node)
        with self._locked(COMMAND_WAIT_S):
            follower = self.connection.follower
            findings = follower.acceptable_findings() if isinstance(command, AcceptLedger) else ""
            commanded = inputs.Commanded(command, by, reason, key, self._objection(command), findings=findings)
            loop = self._loop
            replies: Sequence[inputs.Replied] = ()
            if loop is None:
                decision = self._submit(commanded)
            else:
                decision, replies = loop.decide_and_act(commanded)
            answer = self._final_answer(commanded, decision, replies)
            if findings and answer.accepted and not answer.repeated:
                follower.accept_findings(by, reason)
                if self._runner is not None and self._governor.state.phase is Phase.PHASE_II:
                    self._runner.abandon()  # its audit has the former findings
            if isinstance(command, Propose):
                self.report_asked.set()
            return Commanded(answer, self._journal.tip.seq, self._journal.tip.hash)

    def _await_isolation(self, node: str) -> None:
        """Wait until a tick has verified the node's isolation, if one is under way; it cannot be undone before."""
        end_time = time.monotonic() + VERIFIED_WAIT_S
        while self._status.is_unverified(node):
            if self.ended.wait(METRICS_EVERY_S) or time.monotonic() >= end_time:
                return

    def reload(self, *, by: str) -> Answer:
        """Reload the configuration; an invalid one changes nothing and is reported."""
        new = self._changed_config()
        if new is None:
            return Answer(accepted=False, text=f"nothing was changed: {self._config_refused}")
        names = changed(self._config, new)
        with self._locked(COMMAND_WAIT_S):
            if new.is_program != self._config.is_program:
                return Answer(accepted=False, text="nothing was changed: IACE has connected meanwhile, so try again")
            if not names:
                self._match_proposed_settings(by)  # a proposal may have been approved after its settings were loaded
                return Answer(accepted=True, text="nothing has changed")
            self._config = new
            self.connection.follower.reconfigure(new)
            self._record.catalogue = new.catalogue()
            self._record.new_limits()
            if any(name.startswith("log.") for name in names):
                set_up_log(new.log.level, new.log.format)
            now_s = self.connection.plant_clock.monotonic_s()
            reloaded = inputs.ConfigReloaded(fingerprint(new), names, by, now_s)
            paced = self.connection.paced(new)
            self._controller.reload(self.connection.settings(new), assessor(paced), reloaded)
            if self._runner is not None:  # from the next tick on
                self._runner.session = replace(self._runner.session, config=paced)
            self._match_proposed_settings(by)
        notes = self._settings_problems(self.services())
        return Answer(accepted=True, text="; ".join((f"changed: {', '.join(names)}", *notes)))

    def _changed_config(self) -> Config | None:
        """Read the configuration again; None if it cannot be reloaded, with the reason in `_config_refused`."""
        try:
            new = self.connection.fitted(self._job.load_config())
        except errors.ConfigInvalidError as invalid:
            self._config_refused = str(invalid)
            return None
        need_restart = [name for name in changed(self._config, new) if fixed(name)]
        self._config_refused = f"a restart is needed for {', '.join(need_restart)}" if need_restart else ""
        return None if need_restart else new

    def step_down(self, *, by: str, reason: str) -> Answer:
        """Hand the lead over to another controller."""
        if self._leadership is None:
            text = "no other controller can lead, because the journal is not shared: see journal.url"
            return Answer(accepted=False, text=text)
        self.stepping_down = f"{by} requested that another controller leads: {reason}"
        return Answer(accepted=True, text="another controller leads within seconds, or this one again if there is none")

    def refuse_request(self, why: str) -> None:
        """Count a refused request."""
        with self._refused_lock:
            self._refused_requests[why] = self._refused_requests.get(why, 0) + 1

    def live(self) -> bool:
        """Whether the daemon is ticking, even if the plant does not answer."""
        plant = self._config.plant
        calls_s = plant.deadline_s + plant.connect_s
        timeout_s = 3 * self._config.schedule.interval_s + calls_s + plant.unavailable_s
        return not self.ended.is_set() and self._clock.monotonic_s() - self._status.updated_s < timeout_s

    # Jobs of the scheduler.

    def tick(self) -> None:
        """Observe the plant, decide and act; never raises."""
        with suppress(RequestError), self._locked(deciding=False, is_routine=True):
            began_s = self._clock.monotonic_s()
            try:
                self._advance()
            finally:
                self._meter.ticks.add(self._clock.monotonic_s() - began_s)

    def missed(self, job: str) -> None:
        """Count a job that was due while it was still running; the meter counts missed ticks itself."""
        if job != TICK:
            self._meter.ticks_missed[job] = self._meter.ticks_missed.get(job, 0) + 1

    def check_lease(self) -> None:
        """Renew the lease on the plant; stop if another controller has it, or holds the data directory."""
        if not self.ended.is_set():
            self.connection.follower.keep_alive()
        lost: errors.NotLeaderError | None = None
        if not self._lease.held():  # two of them would destroy the journal
            text = f"the lock of {self._job.data_dir} is gone: another controller may be using it"
            lost = errors.NotLeaderError(text)
        elif self.live():  # a standby may take over from a hanging daemon
            try:
                self.connection.lease.renew()
            except PlantHeldError as held:
                lost = held
        if lost is not None:
            with suppress(RequestError), self._locked():
                raise lost

    def journal_problems(self) -> None:
        """Journal and log the changes of the problems. They wait for the first connection."""
        unjournaled = self._follower.unjournaled
        if not unjournaled or not self._controller.has_started:
            return
        with suppress(RequestError), self._locked(COMMAND_WAIT_S, is_routine=True):
            if self._space.problem is not None and self._journal.is_nearly_full():
                return  # the rest is for decisions, since the daemon ends if it cannot journal one
            self._submit(inputs.ProblemsChanged(tuple(unjournaled)))
            unjournaled.clear()

    def _store_notices(self, text: str) -> bool:
        """Store the notified problems, so that another process does not repeat them; returns whether that worked."""
        # A full disk must not stop governing because of this.
        with suppress(RequestError), self._locked(COMMAND_WAIT_S, is_routine=True), suppress(errors.StoreFailedError):
            self._journal.note(NOTIFY_NOTE, text)
            return True
        return False

    def exchange_files(self) -> None:
        """Exchange tokens and proposals with the other controllers of the plant."""
        if self._leadership is not None:
            self._leadership.exchange_files()

    def flush(self) -> None:
        """Make room for buffered telemetry, and write it; no tick waits for it."""
        if not self.ended.is_set():
            self._budget.make_room()
        if self.connection.sinks is not None:
            self.connection.sinks.writer.flush()
        self._reported_period = None  # it may lack new series

    def run_housekeeping(self) -> None:
        """Journal the counts of refused requests, trim the data in memory, and take a snapshot when due."""
        if self._config_refused:
            self._changed_config()  # it may be valid again
        self._older_events.check_next()
        with self._refused_lock:
            counts = self._refused_requests
            self._refused_requests = {}
        with suppress(RequestError), self._locked(is_routine=True):
            if counts:
                self._submit(inputs.RequestsRefused(counts))
            self._record.trim(TRIM_TICKS)
            kept_max = self._config.journal.snapshots_kept
            self._snapshots.take_when_due(self._controller, after_events=SNAPSHOT_EVENTS, kept_max=kept_max)
            clock_note = self._steady_clock.note
            if clock_note != self._journal.noted(CLOCK_NOTE):
                self._journal.note(CLOCK_NOTE, clock_note)
            with suppress(errors.StoreFailedError):  # the disk may be full
                self._journal.reserve()
            self._store_changes()
            self._store_spared(is_final=False)

    def _store_changes(self) -> None:
        """Store the changes of the services, so that the next process can name them too."""
        text = self._governor.watch.stored()
        if text != self._stored_changes:
            with suppress(errors.StoreFailedError):  # a full disk must not stop governing because of this
                self._journal.note(CHANGES_NOTE, text)
                self._stored_changes = text

    def _resume_spared(self) -> None:
        """Continue the estimate of spared requests where the previous process has left it."""
        self._stored_spared = self._journal.noted(SPARED_NOTE) or ""
        self._meter.avoidable.spared.resume(self._stored_spared, self._steady_clock.now_s())
        self._store_spared(is_final=False)  # or a crash would let the next process count the same downtime again

    def _store_spared(self, *, is_final: bool) -> None:
        """Store the estimate of spared requests, so that the next process continues it."""
        text = self._meter.avoidable.spared.stored(self._steady_clock.now_s(), is_final=is_final)
        if text != self._stored_spared:
            with suppress(errors.StoreFailedError):
                self._journal.note(SPARED_NOTE, text)
                self._stored_spared = text

    def write_report(self, directory: Path) -> None:
        """Write the report and new proposals now; a failed write is reported and retried.

        A daemon that has ended makes no proposals, because it could not journal them.
        """
        try:
            self._write_report(directory)
        except errors.IaceError as error:
            self._console.say(f"the report was not written: {error}")
        except Exception as bug:  # noqa: BLE001 - see the next line
            # A report decides nothing, so governing continues without it.
            _log.exception("the report was not written")
            self._console.say(f"the report was not written, which is a bug: {type(bug).__name__}: {bug}")

    def _write_report(self, directory: Path) -> None:
        with self._lock:
            tip = (self._journal.tip.seq, self._journal.tip.hash)
            review = self.connection.common_parts.review(
                self._record,
                self._controller,
                self._config,
                self._replayed,
                journal_tip=tip,
                settable=self._runner is not None and self._runner.session.offers(Capability.PARAMETERS),
                config_file=str(self._job.config_file),
            )
        record = review.record
        record.wall_s = self._clock.monotonic_s() - self._started_s
        self.flush()
        proposals_dir = self._directory / PROPOSALS
        with optional_output("a proposal", self._console.say):
            # Proposed settings are tested on recorded telemetry, which takes a while, so the lock is not held.
            if not self.ended.is_set():
                self._store_proposals(review.new_proposals(self._each_proposal()))
        with optional_output("the report's list of proposals", self._console.say):
            record.proposals = list(map(dict, filter(_awaits_decision, self._each_proposal())))
        report_files.write(
            record,
            directory,
            journal_tip=tip,
            proposals=record.proposals,
            proposals_dir=proposals_dir,
            run=DAEMON,
            data_dir=self._job.data_dir,
            say=self._console.say,
        )

    def _replayed(self, last_s: float) -> Recording:
        """The telemetry of the last seconds, to test settings on it."""
        from controller.recordings.plant import recorded  # noqa: PLC0415 - most reports replay nothing

        with closing(self.history()) as store:
            return recorded(store, "this daemon's telemetry", last_s=last_s)

    def _store_proposals(self, new: Sequence[Mapping[str, object]]) -> None:
        failed: ProposalFailedError | None = None
        # Files are written and journaled under one lock, so that a shutdown leaves no file without its event.
        with suppress(RequestError), self._locked():
            try:
                written = self.connection.common_parts.write_proposals(new, self._directory / PROPOSALS)
            except ProposalFailedError as error:
                failed = error  # a bug in the report must not stop governing
            else:
                before = set(self._governor.state.proposals)
                for proposal in written:
                    self._submit(proposal)
                for dropped in before - self._governor.state.proposals.keys():  # the oldest closed ones
                    with suppress(OSError):
                        (self._directory / PROPOSALS / f"{dropped}.json").unlink()
        if failed is not None:
            raise failed

    def _match_proposed_settings(self, actor: str) -> None:
        """Let the governor know which approved proposals of settings the present configuration carries out."""
        for brought in self.connection.common_parts.settings_brought(self._governor.state, self._config, actor):
            self._submit(brought)

    def _recent_requests(self, node: str) -> RecentRequests | None:
        loop = self._controller.loop
        return None if loop is None else loop.plant.recent_requests(node)

    def abort_plant_calls(self) -> None:
        """Abort calls to the plant after a short time, since the daemon is stopping; safe from any thread."""
        self._stopping = True
        state = self._governor.state
        patience_s = UNDO_TIMEOUT_S if state.probes or state.open_trials else STOP_TIMEOUT_S
        timer = threading.Timer(patience_s, self.connection.give_up)
        timer.daemon = True
        timer.start()

    def stop(self, code: ExitCode, reason: str) -> None:
        """Shut down: undo the changes of tests, leave nodes isolated, and journal the end."""
        with self._lock:
            was_deposed = isinstance(self.error, errors.NotLeaderError)  # then the plant belongs to another controller
            if self._runner is not None and not was_deposed:
                self._attempt(self._runner.undo_tests)
            # After an error the state in memory may be ahead of the journal, so nothing more is written.
            if self.error is None and not self._undecided:
                self._attempt(self._store_changes)
                self._attempt(lambda: self._store_spared(is_final=True))
                self._attempt(lambda: self._submit(inputs.Stopped(int(code), reason)))
            self.ended.set()
            self._attempt(self.connection.close)
            self._attempt(self.connection.store.close)
            if self._leadership is not None:
                self._leadership.release(self._time.now_s)

    # Ticks, under the lock.

    def _advance(self) -> None:
        """Connect if necessary, and govern the plant's new ticks. Without the shared journal, only observe them."""
        if self._undecided and not self._resume_decisions():
            if self._runner is not None:
                self._runner.loop.observe_only()
            return
        if self._runner is None:
            self.connection.watch_trial()
        runner = self._runner if self._runner is not None else self._connect()
        if runner is None:
            return
        if runner.loop.governor.state.probes and runner.checks is None:
            runner.undo_probes()  # an aborted check may have left its test fault at the plant
        previous_s = self._time.now_s
        start_time = self._clock.monotonic_s()
        for tick in self._controller.tick():
            runner.advance(tick)
            self._measured = Measured(start_time, runner.loop.plant.info.interval_s)
        self._sync_calendar(is_measured=self._time.now_s > previous_s)
        if self.connection.is_pace_outdated and not self._governor.state.open_trials:
            self._disconnect("the scrape interval is known now")

    def _sync_calendar(self, *, is_measured: bool = True) -> None:
        """Adjust the conversion of plant time to wall-clock time, since plant seconds may be longer or shorter."""
        now_s = time.time()
        if is_measured:  # the latest sample is from now; an older one must keep its time
            self._record.calendar.note(self._time.now_s - RESTART_S, now_s - RESTART_S)
        self._record.calendar.ahead_s = self._steady_clock.now_s() - now_s

    def _connect(self) -> PhaseRunner | None:
        """Try to connect to the plant, if the next attempt is due."""
        if not self._controller.is_connection_due:
            return None
        try:
            self._runner = self.connection.connect(self._config)
        finally:  # the kind of system is known even if a later step of the connection fails
            self._config = self._config.as_program(is_program=self.connection.job.config.is_program)
        self._sync_calendar()
        self._match_proposed_settings("a restart")
        return self._runner

    def _suspend_decisions(self, away: errors.JournalAwayError) -> None:
        """Make no decision until the shared journal answers, since the last events may be missing in it."""
        if self._leadership is None:
            self._fail(away)
            return
        if not self._undecided:
            self._console.say(f"{away}; until it does, servers are observed, but none is isolated or restored")
        self._undecided = str(away)
        self._leadership.note_outage()
        if self._runner is not None:
            self._runner.checks = None

    def _resume_decisions(self) -> bool:
        """Continue from the end of the shared journal, once it answers again."""
        if self._leadership is None or not self._leadership.answers():
            return False
        self._leadership.settle()
        self._recover_state()
        recorded_seq = self._record.events[-1].seq if self._record.events else 0
        for entry in self._journal.entries(recorded_seq + 1):  # written, but never acknowledged
            self._record.events.append(Recorded(entry.seq, entry.hash, entry.event))
        self._console.say("the journal answers again: governing continues")
        self._undecided = ""
        self._disconnect("the journal did not answer")
        return True

    def _handle_silence(self, silence: errors.PlantError) -> None:
        """Handle a missing answer: retry, and after a while treat the plant as lost."""
        if self._stopping:
            return
        if self._runner is None:
            if str(silence) != self._unreachable:
                self._unreachable = str(silence)
                self._console.say(f"{silence}; retrying until it answers")
        elif self._controller.is_plant_silent:
            self._console.say(f"no measurements, so IACE judges {self._judged}: {silence}")
            self._runner.checks = None
            self._runner = None
            self._unreachable = str(silence)
        self._attempt(lambda: self._controller.handle_silence(silence))

    def _disconnect(self, cause: str) -> None:
        self._runner = None
        self._controller.disconnect(cause)

    def _handle_breach(self, breach: errors.InvariantBreachError) -> None:
        """Handle a breached invariant: rebuild the state from the journal, then enter SAFE_MODE."""
        _log.error("%s", breach)
        self._console.say(f"{breach}: this is a bug, so no server is isolated or restored (SAFE_MODE)")
        self._disconnect("an invariant was breached")
        self._recover_state()
        if not self._governor.state.phase.final and self._controller.has_started:
            self._submit(inputs.InvariantBroken(breach.invariant, breach.detail))

    def _recover_state(self) -> None:
        """Continue from the end of the journal."""
        self._governor.state.become(resume(self._journal, daemon=True).state)
        self._controller.configure(self.connection.settings(self._config))

    def _fail(self, error: BaseException) -> None:
        self.error = error
        self.ended.set()

    def _submit(self, stimulus: inputs.Stimulus) -> Decision:
        """Pass an input to the governor, with or without a connected plant."""
        return self._controller.submit(stimulus)

    def _final_answer(
        self, commanded: inputs.Commanded, decision: Decision, replies: Sequence[inputs.Replied]
    ) -> Answer:
        """The answer to a command, corrected if the plant has refused the action that follows from it."""
        answer = decision.answer
        if isinstance(commanded.command, Isolate | Restore | Repair):  # other commands do not depend on their actions
            for replied in replies:
                if replied.reply in (Reply.REFUSED, Reply.VOID):
                    answer = self._submit(replace(commanded, failed=replied.reason)).answer
                elif replied.reply is Reply.UNKNOWN and answer is not None:
                    answer = replace(answer, text=f"{answer.text}; that is not confirmed yet")
                elif replied.reply is Reply.DEFERRED and answer is not None:
                    answer = replace(answer, text=f"{answer.text}; that must wait: {replied.reason}")
        if answer is None:
            raise RuntimeError("a command without an answer")
        return answer

    def _attempt(self, action: Callable[[], object]) -> None:
        """Run a step of the shutdown or of error handling; a failure ends the daemon, and counts in the exit code."""
        try:
            action()
        except Exception as error:  # noqa: BLE001 - as the docstring says
            if self.error is None:
                self._fail(error)

    @contextmanager
    def _locked(self, wait_s: float = -1.0, *, deciding: bool = True, is_routine: bool = False) -> Iterator[None]:
        """Hold the lock, after waiting for at most `wait_s`, and handle the errors raised meanwhile.

        Callers that are `deciding` are refused while the shared journal does not answer. After work that `is_routine`,
        the status of the servers is reused, unless there is a new measurement or a new event.

        Raises:
            BusyError: the lock was not free in time, or the daemon cannot decide now.
            FailedError: the code under the lock has failed.
        """
        if not self._lock.acquire(timeout=wait_s):
            raise BusyError(f"the daemon has been busy for {wait_s:g} s: try again")
        try:
            if self.ended.is_set():
                raise BusyError("the daemon is stopping")
            if deciding and self._undecided:
                raise BusyError(f"nothing can be decided: {self._undecided}")
            try:
                yield
            except Exception as error:
                self._handle_error(error)
                raise FailedError(str(error)) from error
            finally:
                self._publish_status(at_once=self.ended.is_set(), is_routine=is_routine)
        finally:
            self._lock.release()

    def _handle_error(self, error: Exception) -> None:
        """Recover from an error that was raised under the lock, or else end the daemon."""
        if isinstance(error, errors.PlantError):
            self._handle_silence(error)
        elif isinstance(error, errors.InvariantBreachError):
            self._attempt(lambda: self._handle_breach(error))
        elif isinstance(error, PlantHeldError) and self._runner is None:
            # Another controller was there first, so this one waits. A daemon that loses its lease ends instead.
            if not self._status.held_by:
                self._console.say(f"waiting: {error}")
            self._controller.postpone_connection(RENEW_S)
        elif isinstance(error, errors.JournalAwayError):
            self._suspend_decisions(error)
        else:
            self._fail(error)

    # The status for queries.

    def _publish_status(self, *, at_once: bool = False, is_routine: bool = False) -> None:
        last = self._status
        self._status = self._new_status(self._status, is_routine=is_routine)
        self._governor.watch.onsets_s = self._status.onsets_s
        now_s = self._clock.monotonic_s()
        is_due = now_s - self._metrics_at_s >= METRICS_EVERY_S
        if is_due:
            self._metrics_at_s = now_s
        # Problems and metrics may lag behind the measurements, but must not contradict the journal.
        if at_once or is_due or last.tip != self._status.tip:
            self._metrics = self._snapshot()
            self._follow_problems()
        changes = self._status.decided.changes
        is_log_due = now_s - self._changes_logged_at_s >= LOG_CHANGES_EVERY_S
        if is_log_due and changes is not self._logged_changes:
            for line in log_lines(self._status, self._logged_changes):
                self._console.say(line)
            self._logged_changes = changes
            self._changes_logged_at_s = now_s

    def _new_status(self, last: DaemonStatus | None, *, is_routine: bool = False) -> DaemonStatus:
        loop = self._loop
        # Without a connection, queries show the last known state of the nodes.
        latest = last if loop is None or loop.assessment is None else loop
        tip = (self._journal.tip.seq, self._journal.tip.hash)
        assessment = None if latest is None else latest.assessment
        # Where scrapes are seconds apart, most ticks bring neither a measurement nor an event.
        is_same = last is not None and last.connected and last.assessment is assessment and last.tip == tip
        unchanged = last if is_same and is_routine and loop is not None else None
        return DaemonStatus(
            record=self._record,
            decided=self._governor.status(assessment) if unchanged is None else unchanged.decided,
            # The durable state changes by events only, and is as large as the cluster.
            durable=last.durable if last is not None and last.tip == tip else snapshot_of(self._governor.state),
            tip=tip,
            now_s=self._time.now_s,
            updated_s=self._clock.monotonic_s(),
            connected=loop is not None,
            unreachable=self._unreachable if loop is None else "",
            assessment=assessment,
            parameters=None if latest is None else latest.parameters,
            held_by=self.connection.lease.refused_by,
            undecided=self._undecided,
            no_healing=self._controller.no_healing,
            healing=self._governor.healing,
            activities=self._governor.activities,
            policies=self._governor.policies,
            only_service=self._config.only_service,
            annotations=self.connection.plant.service_settings(),
            onsets_s=self._follower.onsets_s(self.calendar),
            paged=self._follower.paged,
            earlier_index=EventIndex() if last is None else last.index,
        )

    def _snapshot(self) -> ExportSnapshot:
        was_deposed = isinstance(self.error, errors.NotLeaderError) or self.connection.lease.refused_by != ""
        is_leader = not (was_deposed or self._undecided)
        decided = self._status.decided
        earlier = self._metrics if decided is self._metrics_source else None
        self._metrics_source = decided
        return replace(
            self.connection.metrics(self._config, self._loop, leader=is_leader, status=decided, earlier=earlier),
            disk_free_bytes=self._space.free_bytes,
            disk_free_min_bytes=float(self._space.free_min_bytes),
            journal_shared=self._leadership is not None,
            config_refused=self._config_refused,
            searches=search_samples(self._status),
            started_s=PROCESS_STARTED_S,
        )


def _awaits_decision(proposal: ProposalFields) -> bool:
    """Whether an operator can still approve the proposal."""
    return proposal["status"] == "proposed" and proposal["intact"]


def _disk_limits(job: GovernJob, telemetry: SqliteStore) -> tuple[DiskSpace, HistoryBudget]:
    """The free space of the data directory, and the budget that keeps the history within it."""
    settings = job.config.store
    space = DiskSpace(job.data_dir / DAEMON, settings.free_min_mib * BYTES_A_MIB, history_files(job.data_dir))
    counts = ActivityStore(job.data_dir / SERVERS, settings.retention_s)
    size_max_bytes = None if settings.size_max_mib is None else settings.size_max_mib * BYTES_A_MIB
    return space, HistoryBudget(telemetry, counts, space, size_max_bytes)
