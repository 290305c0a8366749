"""Runs the process of `iace govern`, from the lease on its directory to its exit code.

It sets up lease, journal, daemon and API, lets the scheduler call the daemon, waits for a signal, and shuts down.
SIGHUP reloads the configuration. The shutdown takes 3 s at most: calls to the plant are aborted, and telemetry that
InfluxDB has not received stays on disk.

If several controllers share a journal, the process first waits until it leads. A standby serves `/livez`, `/readyz` and
`/metrics` itself. Every other request is answered with 503 and the leader's address in `leader`. The commands of `iace`
follow that address, so they work with any controller's API.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, replace
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import urlsplit

from controller.config.settings import Config
from controller.loop.leadership.election import (
    Database,
    LeaseRow,
    SharedJournal,
    SharedLease,
    create_tables,
    require_driver,
)
from controller.loop.leadership.journal_access import DirectoryLease, connection_name, note_place
from controller.loop.leadership.plant_lease import RENEW_S, Identity, describe_process, identify
from controller.loop.lifecycle.daemon import Daemon, GovernJob
from controller.loop.lifecycle.plant_connection import new_record
from controller.system import processes
from controller.system.clock import PROCESS_STARTED_S, SystemClock
from controller.system.data_dir import DAEMON, JOURNAL, PROPOSALS, TELEMETRY
from controller.system.files import write_atomically
from controller.system.scheduler import Job, JobScheduler
from controller.views.api.auth import FILE, ApiError, TokenFile, token_of
from controller.views.api.telemetry import Port, RequestError
from controller.views.report.progress import RunConsole
from controller.views.telemetry.counters import TICK, Meter
from controller.views.telemetry.prometheus_snapshot import snapshot
from metrics import errors
from metrics.export.snapshot import ExportSnapshot
from metrics.store.frame_stream import Telemetry
from state.exit_codes import ExitCode, code_of
from state.journal.journal import Journal

if TYPE_CHECKING:
    from controller.views.api.server import ApiServer

WAKE_S = 0.2
FILES_S = 5.0  # interval at which tokens are exchanged with other controllers
REPORT = "report"  # name of the job that writes the report
LAST_SCRAPE_S = 4.0  # time for a last scrape after an error, so that its alert names the cause


def govern(job: GovernJob, console: RunConsole) -> ExitCode:
    """Govern until a signal or an error; returns the exit code. Raises `IaceError` only before there is a journal."""
    if job.config.plant.kind == "replay":
        raise errors.ConfigInvalidError(
            "plant.kind", ["a recording cannot be governed by the daemon; use iace run or iace backtest"]
        )
    if job.config.journal.url:
        require_driver()
    with ExitStack() as stack:
        failures = stack.enter_context(processes.ThreadFailures())
        lease = stack.enter_context(DirectoryLease(job.data_dir))
        directory = job.data_dir / DAEMON
        leadership: SharedLeadership | None = None
        if job.config.journal.url:
            waited = stand_by(job, console, yielding=processes.stepped_down(), failures=failures)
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
        daemon = Daemon(job, lease, journal, console, leadership)
        # Standbys refer their clients to the port that this controller had as a standby.
        code = _live(job, daemon, console, failures, None if leadership is None else leadership.port)
    if leadership is not None and daemon.is_replaced:
        # In a new process, so that no thread of the old leader can act any more.
        processes.stand_by_again(stepped_down=bool(daemon.stepping_down))
    return code


def _live(
    job: GovernJob, daemon: Daemon, console: RunConsole, failures: processes.ThreadFailures, api_port: int | None
) -> ExitCode:
    schedule, meter, connection = job.config.schedule, daemon.connection.meter, daemon.connection
    jobs = [
        Job(TICK, meter.scheduled(daemon.tick, schedule.interval_s, connection.clock), schedule.interval_s),
        Job("lease", daemon.check_lease, RENEW_S),
        Job("files", daemon.exchange_files, FILES_S),
        Job("flush", daemon.flush, min(schedule.flush_s, job.config.store.flush_ticks * schedule.interval_s)),
        Job("housekeeping", daemon.run_housekeeping, schedule.housekeeping_s),
        # Not at the start: the report of the previous process has more content.
        Job(REPORT, lambda: daemon.write_report(job.report_dir), schedule.report_s, at_once=False),
    ]
    stopped: list[ExitCode] = []
    with processes.stopping(stopped.append):
        try:
            with ExitStack() as stack:
                api = LateApi(
                    lambda: serve_api(daemon, job.config, job.data_dir, connection.host, at=api_port), console.say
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
                    if job.reload_asked():
                        _reload(daemon, console)
                    if daemon.report_asked.is_set():
                        daemon.report_asked.clear()
                        scheduler.run_now(REPORT)
                if daemon.stepping_down:
                    time.sleep(WAKE_S)  # for the answer to the API client
                if daemon.error is not None and job.api and not job.config.journal.url:  # else a standby takes over
                    time.sleep(LAST_SCRAPE_S)
        finally:
            code = stopped[0] if stopped else ExitCode.NOT_LEADER if daemon.stepping_down else ExitCode.INTERNAL_ERROR
            daemon.stop(code, daemon.stepping_down or code.name)
    for line in () if daemon.is_replaced else connection.describe_drained():
        console.say(line)
    if daemon.error is None:
        if not daemon.stepping_down:  # else the next leader writes the report
            daemon.write_report(job.report_dir)
            console.say(f"stopped: {code.name} (exit code {int(code)})")
        return code
    code = code_of(daemon.error)
    console.say(f"{code.name}: {daemon.error}")
    if code is ExitCode.INTERNAL_ERROR:
        console.say(f"this is a bug: please report it with {processes.write(job.report_dir, [daemon.error])}")
    return code


def _reload(daemon: Daemon, console: RunConsole) -> None:
    try:
        console.say(daemon.reload(by="SIGHUP").text)
    except RequestError as error:
        console.say(f"the configuration was not reloaded: {error}")


# Starts the API of a daemon or a standby once its address is free, because protection must not wait for that.
#
# A former process may still have the port, and a virtual address may still be on another machine.


RETRY_S = 10.0


class LateApi:
    """The API of one daemon or standby.

    Args:
        serve: starts it; `AddressInUseError` if its address is not free.
        say: prints a message.
        name: what the messages call it.
    """

    def __init__(self, serve: Callable[[], ApiServer], say: Callable[[str], None], name: str = "the API") -> None:
        self._serve, self._say, self._name = serve, say, name
        self._server: ApiServer | None = None
        self._next_s = 0.0  # monotonic time of the next attempt

    @property
    def url(self) -> str | None:
        """Its address; None while it does not run."""
        return None if self._server is None else self._server.url

    def start(self) -> None:
        """Start it if it does not run yet and another attempt is due.

        Raises:
            ConfigInvalidError: it cannot be started as configured.
        """
        if self._server is not None or time.monotonic() < self._next_s:
            return
        try:
            self._server = self._serve()
        except errors.AddressInUseError as error:
            if not self._next_s:
                self._say(f"{self._name} starts once its address is free: {'; '.join(error.problems)}")
            self._next_s = time.monotonic() + RETRY_S
        else:
            self._say(f"{self._name} answers at {self._server.url}")

    def stop(self) -> None:
        """Stop it, if it runs."""
        if self._server is not None:
            self._server.stop()


def serve_api(
    port: Port, config: Config, data_dir: Path, host: object | None = None, *, at: int | None = None
) -> ApiServer:
    """Start the API of a daemon or a standby, `at` another port than the configured one.

    `host` is the cluster behind an embedded plant.
    """
    from controller.views.api.server import ApiServer  # noqa: PLC0415 - Flask and spectree, only where they serve

    server = ApiServer(port, config.api, data_dir, host)
    server.start(at)
    return server


# Copies the daemon's journal between its file and the database of `journal.url`, while no controller governs.


Copied = tuple[Path, Path, int]  # from where, to where, and how many events


def copy_to_database(config: Config, data_dir: Path) -> Copied:
    """Copy the journal of the data directory into the configured database.

    Raises:
        ConfigInvalidError: no database is configured.
        NotLeaderError: a controller governs the plant.
        BadDataError: there is no journal, it is damaged, or the database has one of the plant already.
        StoreFailedError: the database cannot be used.
    """
    with ExitStack() as stack:
        database = _database(config, data_dir, stack)
        source = stack.enter_context(closing(Journal(data_dir / DAEMON / JOURNAL, read_only=True)))
        create_tables(database)
        target = stack.enter_context(closing(_led(config, database, data_dir, stack)))
        return source.path, target.path, target.copy_from(source)


def copy_to_file(config: Config, data_dir: Path) -> Copied:
    """Copy the journal from the database to the data directory, for use alone; errors as `copy_to_database`."""
    with ExitStack() as stack:
        database = _database(config, data_dir, stack)
        source = stack.enter_context(closing(_led(config, database, data_dir, stack)))
        path = data_dir / DAEMON / JOURNAL
        target = stack.enter_context(closing(Journal(path)))
        copied = target.copy_from(source)
        note_place(path, None)
        return source.path, target.path, copied


def _database(config: Config, data_dir: Path, stack: ExitStack) -> Database:
    """The configured database, with the data directory locked."""
    if not config.journal.url:
        raise errors.ConfigInvalidError("journal.url", ["names no database: see docs/high-availability.md"])
    require_driver()
    database = stack.enter_context(closing(Database(config.journal.url, config.journal.deadline_s)))
    stack.enter_context(DirectoryLease(data_dir))
    return database


def _led(config: Config, database: Database, data_dir: Path, stack: ExitStack) -> SharedJournal:
    """The shared journal, with its lease held so that no controller writes to it meanwhile."""
    plant, lease_s = config.journal_name(), config.journal.lease_s
    name = describe_process("iace journal copy")
    lease = SharedLease(database, plant, identity=identify(data_dir), name=name, lease_s=lease_s)
    ends_s = time.monotonic() + 2 * lease_s
    if not lease.stand_by(lambda: time.monotonic() > ends_s, lambda _row: None):
        row = lease.read_row()
        raise errors.NotLeaderError(f"{row.name if row else 'another controller'} governs {plant}: stop it first")
    lease.keep(lambda: lease.at_s, lambda _lost: None)
    stack.callback(lease.release, lease.at_s)
    return SharedJournal(database.another(), plant, lease)


# Manages a daemon's leadership of its plant, if several controllers share a journal.
#
# It combines the lease, the journal, and the proposals and API tokens, which the controllers share in the database of
# their journal. The leader writes proposals; the next leader copies them into its own directory when it takes over.
# Tokens may be created and revoked at any controller, and all others know after the next exchange.
#
# If the journal's database does not answer, the result of the last append is unknown; `settle` finds it out.


_TOKENS = "tokens"
_PROPOSAL = "proposal/"
_READ = "SELECT value FROM iace_meta WHERE plant = %(plant)s AND name = %(name)s"
_NAMES = "SELECT name FROM iace_meta WHERE plant = %(plant)s AND starts_with(name, %(prefix)s)"
_EXCHANGE = """
INSERT INTO iace_meta AS known VALUES (%(plant)s, %(name)s, %(value)s)
ON CONFLICT (plant, name) DO UPDATE SET value = excluded.value WHERE known.value = %(before)s"""
_REMOVE = "DELETE FROM iace_meta WHERE plant = %(plant)s AND name = ANY(%(names)s)"


class SharedLeadership:
    """The leadership of one controller.

    Args:
        config: the configuration, with `journal.url` set.
        data_dir: of this controller, which holds its lock.
        identity, name: see `SharedLease`.
        port: port of this controller's API, which it keeps while it leads; None without an API.
    """

    def __init__(self, config: Config, data_dir: Path, *, identity: Identity, name: str, port: int | None) -> None:
        self.plant = config.journal_name()
        self._config, self._data_dir = config, data_dir
        self._proposals = data_dir / DAEMON / PROPOSALS
        self._tokens = TokenFile(data_dir / FILE)
        settings = config.journal
        self._renewals = Database(settings.url, settings.deadline_s, connection_name(self.plant, identity.name))
        self._queries = Database(settings.url, settings.deadline_s)
        self._journal: SharedJournal | None = None
        self._renewed = 0
        self.port = port
        self.lease = SharedLease(self._renewals, self.plant, identity=identity, name=name, lease_s=settings.lease_s)

    @property
    def journal(self) -> SharedJournal:
        """The journal, to write to; only while this controller leads."""
        if self._journal is None:
            raise RuntimeError("this controller does not lead")
        return self._journal

    def lead(self, stopped: Callable[[], bool], see: Callable[[LeaseRow | None], None], *, yielding: bool) -> bool:
        """Stand by until this controller leads, and open the journal; False if it was `stopped` before.

        `see` is called with the present lease at each check, and with None if the database does not answer. A
        controller that has just stepped down is `yielding`: it gives the others time to take the lead first.

        Raises:
            StoreFailedError: the database refuses.
            BadDataError: the journal cannot be used.
        """
        settings = self._config.journal
        try:
            self._proposals.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise errors.unwritable(self._proposals, error) from error
        note_place(self._data_dir / DAEMON / JOURNAL, (settings.url, self.plant, settings.deadline_s))
        while not stopped():
            try:
                create_tables(self._queries)
                break
            except errors.JournalAwayError:
                see(None)
                time.sleep(1.0)

        def report(row: LeaseRow | None) -> None:
            see(row)
            if row is not None:
                self.exchange_tokens()

        self.lease.address = self._address()
        if not self.lease.stand_by(stopped, report, yielding=yielding):
            return False
        self._journal = SharedJournal(self._queries.another(), self.plant, self.lease)
        for name in sorted(self._stored_proposals()):  # their hash shows later changes
            path, value = self._proposals / Path(name.removeprefix(_PROPOSAL)).name, self._value(name)
            if value is not None and not path.exists():
                write_atomically(path, value.encode())
        self.exchange_tokens()
        return True

    def exchange_tokens(self) -> None:
        """Merge the API tokens of all controllers; a token that was revoked at one of them is revoked everywhere.

        A failed exchange is repeated at the next call.
        """
        with suppress(errors.IaceError):
            before = self._value(_TOKENS)
            other_tokens = [token_of(entry) for entry in json.loads(before or "[]")]
            value = json.dumps([asdict(token) for token in self._tokens.learn(other_tokens)], sort_keys=True)
            if value != (before or "[]"):
                # If another controller was faster, nothing is written; the next exchange has both.
                self._execute(_EXCHANGE, name=_TOKENS, value=value, before=before)

    def exchange_files(self) -> None:
        """Exchange API tokens, and store this controller's new proposals without those that were deleted."""
        self.exchange_tokens()
        with suppress(errors.IaceError, OSError):
            local = {f"{_PROPOSAL}{path.name}": path for path in self._proposals.glob("*.json")}
            stored = self._stored_proposals()
            for name in local.keys() - stored:
                self._execute(_EXCHANGE, name=name, value=local[name].read_text(encoding="utf-8"), before=None)
            if deleted := sorted(stored - local.keys()):
                self._execute(_REMOVE, names=deleted)

    def note_outage(self) -> None:
        """Record that the journal did not answer; only a later renewal proves that it does again."""
        self._renewed = self.lease.renewed

    def answers(self) -> bool:
        """Whether the database has answered since the last outage was noted."""
        return self.lease.renewed > self._renewed

    def settle(self) -> None:
        """Find out whether an append without an answer was stored; raising the epoch prevents that it still commits.

        Raises:
            NotLeaderError, JournalAwayError: see `SharedLease.raise_epoch`.
        """
        self.lease.raise_epoch(0)
        self.journal.read_tip()

    def release(self, now_s: float) -> None:
        """Release the lease, so that another controller can take over immediately, and close everything."""
        self.exchange_files()
        with suppress(errors.IaceError):
            self.lease.release(now_s)
        self.close()

    def close(self) -> None:
        """Close the connections; the lease expires."""
        self.lease.stop()
        for connection in (self._renewals, self._queries, self._journal):
            if connection is not None:
                connection.close()

    def _address(self) -> str:
        """The address of the API for other machines; empty if it serves only this machine."""
        api = self._config.api
        if self.port is None:
            return ""
        host = api.host
        if host in ("0.0.0.0", "::"):  # noqa: S104 - compared, not bound
            host = self._queries.local_address() or ""  # on the network that the controllers share
        return api.url_at(host, self.port) if host else ""

    def _stored_proposals(self) -> set[str]:
        return {str(row[0]) for row in self._execute(_NAMES, prefix=_PROPOSAL)}

    def _value(self, name: str) -> str | None:
        rows = self._execute(_READ, name=name)
        return str(rows[0][0]) if rows else None

    def _execute(self, statement: str, **values: object) -> list[tuple[Any, ...]]:
        return self._queries.execute(statement, {"plant": self.plant, **values})


RETRY_AFTER_S = 5


class StandbyPort:
    """Implements `controller.views.api.telemetry.Port` for a standby controller."""

    def __init__(self, config: Config, now_s: Callable[[], float]) -> None:
        self.leader: LeaseRow | None = None  # the latest lease; None while the database does not answer
        self.telemetry = Telemetry()
        self.system = ""  # a standby governs nothing
        self._config, self._now_s, self._looked_s = config, now_s, now_s()
        self._meter = Meter(config)
        self._record = new_record(config, "standby", dry_run=True)
        self.catalogue = self._record.catalogue

    def see(self, row: LeaseRow | None) -> None:
        """Store the latest lease."""
        self.leader, self._looked_s = row, self._now_s()

    def metrics(self) -> ExportSnapshot:
        """The metrics, which show that this controller does not lead."""
        values = snapshot(self._meter, self._record, self._config)
        return replace(values, journal_shared=True, started_s=PROCESS_STARTED_S)

    def live(self) -> bool:
        """Whether it still checks the lease."""
        return self._now_s() - self._looked_s < 2 * self._config.journal.lease_s

    def not_ready(self) -> Sequence[str]:
        """What prevents it from taking over; empty if it could."""
        return () if self.leader is not None else ("the journal's database does not answer",)

    def refuse_request(self, why: str) -> None:
        """Do nothing: only the leader can journal refused requests."""

    def _elsewhere(self, *_: object, **__: object) -> NoReturn:
        leader = self.leader
        if leader is None or not leader.holder:
            text, fields = "this controller stands by, and none leads at the moment: ask again in a while", {}
        else:
            address = f"at {leader.address}" if leader.address else "on its own machine"
            text = f"this controller stands by; {leader.name} leads: ask it {address}"
            fields = {"leader": {"name": leader.name, "url": leader.address or None}}
        raise ApiError(HTTPStatus.SERVICE_UNAVAILABLE, text, fields=dict(fields), retry_after_s=RETRY_AFTER_S)

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - of any type
        """Refer every other query, and every command, to the leader."""
        return self._elsewhere


def stand_by(
    job: GovernJob, console: RunConsole, *, yielding: bool, failures: processes.ThreadFailures
) -> SharedLeadership | ExitCode:
    """Wait until this controller leads its plant; returns the exit code if a signal arrives first.

    Raises:
        IaceError: the journal's database or the API cannot be used as configured.
    """
    stopped: list[ExitCode] = []
    config, data_dir = job.config, job.data_dir
    port = StandbyPort(config, SystemClock().monotonic_s)
    with ExitStack() as stack:
        stack.enter_context(processes.stopping(stopped.append))
        server = LateApi(lambda: serve_api(port, config, data_dir), console.say, "the standby's API")
        stack.callback(server.stop)
        api_port = None
        if job.api:
            server.start()
            api_port = urlsplit(server.url).port if server.url else config.api.port
        leadership = SharedLeadership(
            config, data_dir, identity=identify(data_dir), name=describe_process("iace govern"), port=api_port
        )
        leader: list[str | None] = [None]

        def see(row: LeaseRow | None) -> None:
            failures.require_none()
            if job.api:
                server.start()
            port.see(row)
            name = "the journal's database does not answer" if row is None else row.name or "no controller"
            if name != leader[0]:
                leader[0] = name
                console.say(f"standing by: {name}" if row is None else f"standing by: {name} leads {leadership.plant}")

        try:
            if leadership.lead(lambda: bool(stopped), see, yielding=yielding):
                console.say(f"leading {leadership.plant}")
                return leadership
        except BaseException:
            leadership.close()
            raise
        leadership.close()
        return stopped[0]
