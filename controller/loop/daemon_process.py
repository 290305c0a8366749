"""Runs the process of `iace govern`, from the lease on its directory to its exit code.

It sets up lease, journal, daemon and API, lets the scheduler call the daemon, waits for a signal, and shuts down.
SIGHUP reloads the configuration. The shutdown takes 3 s at most: calls to the plant are aborted, and telemetry that
InfluxDB has not received stays on disk.

If several controllers share a journal, the process first waits until it leads, see `standby.py`.
"""

import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from controller.loop.daemon import REPORT, Daemon, GovernJob, scheduled_jobs
from controller.loop.lifecycle.late_api import LateApi, serve_api
from controller.loop.lifecycle.shared_leadership import SharedLeadership
from controller.loop.lifecycle.tick_schedule import TickSchedule
from controller.loop.scheduler import JobScheduler
from controller.loop.standby import stand_by
from controller.loop.system_kind import system_of
from controller.runtime import crash_report, restart, signals
from controller.runtime.data_dir import DAEMON, JOURNAL, TELEMETRY
from controller.runtime.leadership.election import require_driver
from controller.runtime.leadership.journal_access import DirectoryLease, note_place
from controller.runtime.threads import ThreadFailures
from controller.views.api.port import RequestError
from controller.views.report import report_files
from controller.views.report.progress import RunConsole
from metrics import errors
from state.exit_codes import ExitCode, code_of
from state.journal.journal import Journal

WAKE_S = 0.2
LAST_SCRAPE_S = 4.0  # time for a last scrape after an error, so that its alert names the cause


def govern(job: GovernJob, console: RunConsole) -> ExitCode:
    """Govern until a signal or an error; returns the exit code. Raises `IaceError` only before there is a journal."""
    if problem := system_of(job.config).no_daemon:
        raise errors.ConfigInvalidError("plant.kind", [problem])
    if job.config.journal.url:
        require_driver()
    with ExitStack() as stack:
        failures = stack.enter_context(ThreadFailures())
        lease = stack.enter_context(DirectoryLease(job.data_dir))
        directory = job.data_dir / DAEMON
        leadership: SharedLeadership | None = None
        if job.config.journal.url:
            waited = stand_by(job, console, yielding=restart.stepped_down(), failures=failures)
            if isinstance(waited, ExitCode):
                return waited
            leadership = waited
            stack.callback(leadership.close)
        else:
            note_place(directory / JOURNAL, None)
        journal = Journal(directory / JOURNAL) if leadership is None else leadership.journal
        stack.callback(journal.close)
        if journal.tip.seq == 0 and (directory / TELEMETRY).exists():
            console.say(
                f"{journal.path} is empty, although {directory} was in use. Servers that IACE isolated earlier may "
                "still be out of service: check your load balancer"
            )
        with suppress(errors.StoreFailedError):  # there may be no space for a larger reserve
            journal.reserve()
        journal.note("command", job.command)
        if journal.noted("run_name") is None:
            journal.note("run_name", str(uuid.uuid4()))
        try:
            report_files.require_free(job.report_dir)
        except errors.StoreFailedError as error:  # a report is no reason to leave the servers unprotected
            console.say(f"the report will be incomplete: {error}")
        daemon = Daemon(job, lease, journal, console, leadership)
        # Standbys refer their clients to the port that this controller had as a standby.
        code = _run_until_stopped(job, daemon, console, failures, None if leadership is None else leadership.port)
    if leadership is not None and daemon.is_replaced:
        # In a new process, so that no thread of the old leader can act any more.
        restart.stand_by_again(stepped_down=bool(daemon.stepping_down))
    return code


def _run_until_stopped(
    job: GovernJob, daemon: Daemon, console: RunConsole, failures: ThreadFailures, api_port: int | None
) -> ExitCode:
    """Run the scheduler and the API until a signal, a handover or an error; then stop the daemon."""
    schedule = job.config.schedule
    meter = daemon.connection.meter
    connection = daemon.connection
    ticks = TickSchedule(daemon.tick, schedule.interval_s, connection.next_measurements_in_s, meter, connection.clock)
    jobs = scheduled_jobs(daemon, job, ticks.job)
    stopped: list[ExitCode] = []
    with signals.stopping(stopped.append):
        try:
            with ExitStack() as stack:
                api = LateApi(
                    lambda: serve_api(daemon, job.config, job.data_dir, connection.served_plant, at=api_port),
                    console.say,
                )
                stack.callback(api.stop)
                stack.enter_context(daemon.notifier)
                scheduler = stack.enter_context(JobScheduler(jobs, daemon.missed))
                stack.callback(daemon.abort_plant_calls)
                while not (stopped or daemon.stepping_down or daemon.ended.wait(WAKE_S)):
                    failures.require_none()
                    if job.api:
                        api.start()
                    if not scheduler.alive:
                        raise RuntimeError("the scheduler has stopped, so no tick would ever run again")
                    ticks.restart_if_due(scheduler.run_now)
                    if job.reload_asked():
                        _reload(daemon, console)
                    if daemon.report_asked.is_set():
                        daemon.report_asked.clear()
                        scheduler.run_now(REPORT)
                if daemon.stepping_down:
                    time.sleep(WAKE_S)  # for the answer to the API client
                is_alone = not job.config.journal.url  # with a shared journal, a standby takes over instead
                if daemon.error is not None and job.api and is_alone:
                    time.sleep(LAST_SCRAPE_S)
        finally:
            code = _stop_code(stopped, daemon)
            daemon.stop(code, daemon.stepping_down or code.name)
    return _report_end(job, daemon, console, code)


def _stop_code(signal_codes: Sequence[ExitCode], daemon: Daemon) -> ExitCode:
    """The exit code for the journal: that of the first signal, of a handover, or else of an error."""
    if signal_codes:
        return signal_codes[0]
    return ExitCode.NOT_LEADER if daemon.stepping_down else ExitCode.INTERNAL_ERROR


def _report_end(job: GovernJob, daemon: Daemon, console: RunConsole, code: ExitCode) -> ExitCode:
    """Say why the daemon has ended and which nodes stay isolated; returns `code`, or that of the daemon's error."""
    if not daemon.is_replaced:
        for line in daemon.connection.follower.describe_isolated():
            console.say(line)
    if daemon.error is None:
        if not daemon.stepping_down:  # else the next leader writes the report
            daemon.write_report(job.report_dir)
            console.say(f"stopped: {code.name} (exit code {int(code)})")
        return code
    code = code_of(daemon.error)
    console.say(f"{code.name}: {daemon.error}")
    if code is ExitCode.INTERNAL_ERROR:
        console.say(f"this is a bug: please report it with {crash_report.write(job.report_dir, [daemon.error])}")
    return code


def _reload(daemon: Daemon, console: RunConsole) -> None:
    try:
        console.say(daemon.reload(by="SIGHUP").text)
    except RequestError as error:
        console.say(f"the configuration was not reloaded: {error}")
