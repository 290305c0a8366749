"""Surrounds the controller of a run or a daemon with what a real process needs.

`PlantConnection` has the plant's adapter, the lease on it, the stores for telemetry, and the clean-up after earlier
runs. All that depends on the kind of system comes from its `SystemKind`.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from controller.config.identification import identified
from controller.config.loader import fingerprint
from controller.config.pace import paced
from controller.config.policies import assessor, governor_settings
from controller.config.settings import Config
from controller.loop.controller import LOST, Connection, Controller
from controller.loop.lifecycle import cleanup
from controller.loop.lifecycle.phase_runner import PhaseRunner
from controller.loop.lifecycle.plant_identity import PLANT_NOTE, note_plant, require_same_plant
from controller.loop.loop import Loop
from controller.loop.phases.checks import CHECKED_PHASES
from controller.loop.phases.common_parts import load_common_parts
from controller.loop.phases.follower import Surroundings
from controller.loop.phases.session import Session
from controller.loop.plant_time import PlantTime
from controller.loop.plants.factory import make_lease_keeper, make_machine_lock, make_plant
from controller.loop.plants.wrappers import BoundedPlant, MeteredPlant, ReadOnlyPlant
from controller.loop.publisher import Publisher
from controller.loop.scenario import Scenario
from controller.loop.system_kind import ServedPlant, system_of
from controller.runtime.clock import Clock, SystemClock, VirtualClock
from controller.runtime.data_dir import settle_run
from controller.runtime.leadership.plant_lease import PlantLease, describe_process, identify
from controller.runtime.plant import Plant, PlantInfo
from controller.runtime.system_names import PROGRAM
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.final_metrics import FinalMetrics
from controller.views.telemetry.prometheus_snapshot import snapshot
from controller.views.telemetry.sinks import Sinks, prepare
from metrics.errors import NotPermittedError, PlantUnavailableError
from metrics.export.snapshot import ExportSnapshot
from metrics.store.frame_stream import Telemetry
from metrics.store.sqlite import DiskSpace, SqliteStore
from state.governor import GovernorSettings
from state.journal.journal import Journal
from state.journal.records import DurableState
from state.machine import event_fields as ev
from state.status import Status

BODIES_MAX = 3600  # an hour of an embedded plant's transactions
CHECK_TURN_S = 0.5  # a longer check is interrupted for a tick and for commands


@dataclass(frozen=True, slots=True)
class Job:
    """The options of the command line."""

    config: Config  # the configuration at the start, for the kind of system that is presumed or has answered
    scenario: Scenario | None  # the faults to be injected, or None
    data_dir: Path  # of all runs and the daemon
    report_dir: Path  # directory of the report
    dry_run: bool  # assess and report, act on nothing
    last_scrape: FinalMetrics = field(default_factory=FinalMetrics)  # the outputs for a run's final metrics
    command: str = "iace run"  # starts the daemon again, or a run that acts and has its own report directory
    take_over: bool = False  # end another controller's lease on the plant; that one then stops
    release_command: str = cleanup.RELEASE_COMMAND  # readmits all drained servers once this process has ended
    only_ledger: bool = False  # a run that audits the ledger, and leaves out all else


def new_record(config: Config, run_id: str, *, dry_run: bool, **fields: object) -> RunRecord:
    """A record of a run or a daemon that has not reached its plant yet."""
    defaults = {
        "system": PROGRAM if config.is_program else "unknown",
        "nodes": 0,
        "clusters": 0,
        "scenario": "none",
        "ticks": 0,
    }
    return RunRecord(
        run_id=run_id,
        plant=config.plant.kind,
        seed=config.plant.seed,
        dry_run=dry_run,
        catalogue=config.catalogue(),
        wall_started=SystemClock().wall(),
        **defaults | fields,  # type: ignore[arg-type]  # further fields of the record
    )


class PlantConnection:
    """The plant of one controller, across reconnections.

    Args:
        job: the options of the command line.
        directory: of this run or of the daemon.
        journal, store, record, console: the outputs.
        state: the durable state from the journal; None for a run.
        time: the daemon's time; None for a run, whose time is that of its plant.
        space: decides whether telemetry may grow; None for a run.

    Attributes:
        dry_run: assess and report, act on nothing.
        telemetry, publisher: the outputs.
        clock, plant_clock: the machine's clock, and that of the plant, which may be virtual.
        controller: governs the plant.
        system, follower, common_parts: the kind of system, its work beside the loop, and what all kinds get.
        next_epoch: returns a fencing epoch above the given one.
    """

    def __init__(
        self,
        job: Job,
        directory: Path,
        journal: Journal,
        store: SqliteStore,
        record: RunRecord,
        console: RunConsole,
        *,
        state: DurableState | None = None,
        time: PlantTime | None = None,
        space: DiskSpace | None = None,
    ) -> None:
        self.job = job
        self.journal = journal
        self.store = store
        self.record = record
        self.console = console
        self.dry_run = job.dry_run
        self.take_over = job.take_over
        self.clock = SystemClock()
        self.virtual = VirtualClock()
        self.plant_clock: Clock = self.clock
        self.meter = Meter(job.config, system_of(job.config).make_spared_estimate())
        self.telemetry = Telemetry()
        self.publisher = Publisher(None, console, record, self.meter)
        self.next_epoch: Callable[[int], int] = lambda latest_epoch: latest_epoch + 1
        self._is_daemon = time is not None
        self._space = space
        self._pace: PlantInfo | None = None  # of a plant that has found out how often it is measured
        self._bounded_plant: BoundedPlant | None = None
        self.controller = Controller(
            self.settings(job.config),
            journal=journal,
            publisher=self.publisher,
            clock=self.clock,
            time=time or PlantTime(),
            state=state,
        )
        self.governor = self.controller.governor
        self.system = system_of(job.config)
        self.common_parts = load_common_parts(directory)
        self._surroundings = Surroundings(
            plant=lambda: self._bounded_plant or self._adapter,
            journal=journal,
            record=record,
            console=console,
            directory=directory,
            data_dir=job.data_dir,
            release_command=job.release_command,
            is_daemon=self._is_daemon,
        )
        self.follower = self.system.make_follower(self._surroundings)
        if job.config.is_program:
            console.describe(record.catalogue, PROGRAM)

    @cached_property
    def _adapter(self) -> Plant:
        config = self.job.config
        bodies_max = BODIES_MAX if self._is_daemon else None
        return make_plant(
            config,
            self.virtual,
            bodies_max=bodies_max,
            data_dir=self.job.data_dir,
            is_daemon=self._is_daemon,
            on_trial=self.governor.state.names_on_trial,
        )

    @cached_property
    def plant(self) -> Plant:
        """The plant's adapter; `ConfigInvalidError` if the settings are invalid."""
        plant = self._adapter
        if self._is_daemon and self.system.is_virtual:
            self.plant_clock = self.virtual
        elif self._is_daemon:
            # An adapter that hangs must not block the ticks or the shutdown.
            self._bounded_plant = BoundedPlant(plant, self.job.config.plant.deadline_s)
            plant = self._bounded_plant
        return MeteredPlant(plant, self.meter, self.clock)

    @property
    def served_plant(self) -> ServedPlant | None:
        """The simulated plant of a daemon, which other controllers can reach; else None."""
        return self.system.served_plant(self._adapter) if self._is_daemon else None

    @cached_property
    def lease(self) -> PlantLease:
        """This controller's lease on the plant; `ConfigInvalidError` if the settings are invalid."""
        config = self.job.config
        served = self.served_plant
        host = None if served is None else served.host
        name = describe_process("iace govern" if self._is_daemon else "iace run")
        return PlantLease(
            None if self.dry_run else make_lease_keeper(config, host),
            identity=identify(self.job.data_dir),
            name=name,
            monotonic_s=self.clock.monotonic_s,
            deadline_s=config.plant.deadline_s,
            take_over=self.take_over,
            machine_lock=None if self.dry_run else make_machine_lock(config, name),
        )

    def fitted(self, config: Config) -> Config:
        """A reloaded configuration, for the present kind of system; `ConfigInvalidError` if it does not suit that."""
        return identified(config, self.system.name)

    def identify(self, config: Config, info: PlantInfo) -> Config:
        """Follow the kind of system that has answered, and return `config` for it.

        Raises:
            ConfigInvalidError: the declared KPIs or parameters are impossible for that kind.
        """
        config = identified(config, info.system)
        if info.windows_s:
            self._pace = info
            self.controller.configure(self.settings(config))
        if config.is_program == self.job.config.is_program:
            return config
        self.job = replace(self.job, config=self.job.config.as_program(is_program=config.is_program))
        self.system = system_of(config)
        self.record.system = info.system
        self.record.catalogue = config.catalogue()
        self.console.describe(self.record.catalogue, info.system)
        self.meter.declare(config)
        self.controller.configure(self.settings(config))
        self.follower.flush()
        self.follower.close(all_requests=False)
        self.follower = self.system.make_follower(self._surroundings)
        return config

    @property
    def is_pace_outdated(self) -> bool:
        """Whether the connected plant has found other intervals or windows since, as after its first scrapes."""
        if self._pace is None:
            return False
        info = self.plant.info
        return (info.interval_s, info.windows_s) != (self._pace.interval_s, self._pace.windows_s)

    def paced(self, config: Config) -> Config:
        """The configuration with defaults that suit the length of the plant's ticks."""
        return config if self._pace is None else paced(config, self._pace.interval_s, self._pace.windows_s)

    def settings(self, config: Config) -> GovernorSettings:
        """The governor's settings, also those that the plant stores for its services."""
        return governor_settings(
            self.paced(config),
            dry_run=self.dry_run,
            daemon=self._is_daemon,
            repairs=True,
            at_balancer=lambda: self.plant.service_settings(),  # noqa: PLW0108 - there may be no adapter yet
        )

    @property
    def sinks(self) -> Sinks | None:
        """The destinations of telemetry, once the plant's name is known."""
        return self.publisher.sinks

    def next_measurements_in_s(self) -> float:
        """The time until the plant has new measurements; infinite if the schedule's interval is longer than its own."""
        if "plant" not in vars(self):  # it is created with the first connection
            return math.inf
        wait_s = self.plant.next_tick_in_s()
        if self._pace is not None:
            return wait_s
        is_followed = math.isfinite(wait_s) and self.job.config.schedule.interval_s <= self.plant.info.interval_s
        return wait_s if is_followed else math.inf

    def give_up(self) -> None:
        """Abort all calls to the plant."""
        if self._bounded_plant is not None:
            self._bounded_plant.give_up()

    def connect(self, config: Config) -> PhaseRunner:
        """Connect the daemon to the plant and start governing.

        Raises:
            PlantError: it does not answer, or not intelligibly.
            PlantHeldError: another controller acts there; nothing was done.
            ConfigInvalidError: a file that the sinks need cannot be used, the journal belongs to another plant, or as
                for `identify`.
        """
        is_reconnecting = self.sinks is not None
        state = self.governor.state
        if not is_reconnecting:  # later the sinks are reused, so a file of theirs that was deleted does no harm
            prepare(config)
        # After a refusal, ask for the lease first: surveying the plant at every attempt would be expensive.
        epoch = self._take_lease(config) if self.lease.refused_by else None
        info = self._connect_plant(config.plant.connect_s, is_reconnecting=is_reconnecting)
        if self.controller.has_started:
            require_same_plant(self.journal, info, self.system, self.job.data_dir)
        config = self.identify(config, info)
        note_plant(self.journal, info, self.system)
        epoch = epoch or self._take_lease(config)
        self.follower.interrupt()
        self.record.plant = info.name
        if not is_reconnecting:
            self.clear_up(cleanup.leftovers(self.job.data_dir), epoch, "govern")
        cause = self.controller.interrupted if self.controller.has_started else "start"
        facts: ev.Start = {"reason": "the plant is back" if cause == LOST else cause, "journals_problems": True}
        runner = PhaseRunner(self.start(config, info, epoch, facts), self.system, self.follower)
        runner.undo_probes()
        self.console.say(self.system.connected_text(info, epoch, state.phase))
        if state.phase not in CHECKED_PHASES:
            self.console.phase_started(state.phase)
        return runner

    def watch_trial(self) -> None:
        """Take a trial back while the daemon cannot connect, because that needs only the plant's parameters."""
        state = self.governor.state
        if not state.unverified_trials or self.lease.refused_by:
            return
        if self.journal.noted(PLANT_NOTE) == self.system.plant_name:
            self.controller.watch_trial(self.plant, self.plant_clock, self.record.run_id, self.follower.decided)

    def start(
        self, config: Config, info: PlantInfo, epoch: int, facts: ev.Start, *, recovering: bool = False
    ) -> Session:
        """Connect the controller to the plant with this fencing epoch; `facts` are journaled with the start.

        `recovering` says that changes of an earlier run were just undone at the plant.
        """
        facts = {**start_facts(config, info, dry_run=self.dry_run), **facts}
        config = self.paced(config)
        record = self.record
        is_daemon = self._is_daemon
        record.system = info.system
        name = record.run_id if is_daemon or info.real_time else "run"
        if self.publisher.sinks is None:
            self.publisher.sinks = self._new_sinks(config, info, name)
        self.follower.connecting(dry_run=self.dry_run)
        deadline_s = info.observe_s(config.plant.deadline_s)
        may_repair = not self.dry_run and (is_daemon or config.repair_steps > 0)  # a reload may add a program
        plant = ReadOnlyPlant(self.plant) if self.dry_run else self.plant
        connection = Connection(
            plant=plant,
            info=info,
            clock=self.plant_clock,
            assessor=assessor(config),
            name=name,
            epoch=epoch,
            facts=facts,
            deadline_s=deadline_s,
            patience_s=info.patience_s(config.plant.unavailable_s) if is_daemon else math.inf,  # `Driver` ends a run
            history_ticks=config.schedule.persistence_ticks,
            history_deadline_s=config.plant.connect_s,
            claims=is_daemon and info.has_epochs,
            lease=self.lease,
            programs=self.common_parts.programs(plant, deadline_s) if may_repair else None,
            recorder=self.follower.recorder,
            decided=self.follower.decided,
        )
        loop = self.controller.connect(connection)
        return Session(
            config,
            plant,
            info,
            loop,
            record,
            self.store,
            self.publisher.sinks.writer,
            self.console,
            self.dry_run,
            f"{name}/{epoch}" if is_daemon else name,  # each connection has its own prefix of idempotency keys
            recovering=recovering,
            daemon=is_daemon,
            turn_s=CHECK_TURN_S if is_daemon else math.inf,
        )

    def _new_sinks(self, config: Config, info: PlantInfo, name: str) -> Sinks:
        return Sinks(
            config,
            self.store,
            self.job.data_dir,
            plant=info.name,
            # Virtual runs that end at the present may overlap, so each needs its own name.
            run=self.record.run_id if config.influxdb.base_time is None else name,
            real_time=self._is_daemon or info.real_time,
            state=self.governor.state,
            status=self.governor.status,
            calendar=self.record.calendar if self._is_daemon else None,
            telemetry=self.telemetry,
            space=self._space,
            in_background=self._is_daemon,
        )

    def clear_up(self, runs: Iterable[cleanup.Leftover], epoch: int, name: str) -> bool:
        """Undo the changes that runs have left at this plant; returns whether there were any.

        `name` makes the idempotency keys unique. A dry run undoes nothing, and returns False.
        """
        was_changed = False
        for run in runs:
            if self.dry_run or run.plant != self.record.plant:
                why = "a dry run does not undo them" if self.dry_run else "govern that system to undo them"
                self.console.say(f"run {run.number} may have left changes at {run.plant}; {why}")
                continue
            undone = cleanup.Cleanup(self.plant, epoch, f"{name}/after-{run.number}").undo_run(run.state)
            for text in undone.messages:
                self.console.say(f"left by run {run.number}: {text}")
            if undone.complete:
                settle_run(self.job.data_dir, run.number)
            was_changed = True
        return was_changed

    def _take_lease(self, config: Config) -> int:
        """Take the lease on the plant, and return its epoch; errors as for `connect`."""
        epoch = self.next_epoch(self.controller.latest_epoch(self.plant, config.plant.deadline_s))
        self.lease.take(epoch)
        return epoch

    def _connect_plant(self, connect_s: float, *, is_reconnecting: bool) -> PlantInfo:
        """Connect. After a lost connection, a rejected token is retried, because it may be accepted again."""
        try:
            return self.plant.connect(connect_s)
        except NotPermittedError as error:
            if not is_reconnecting:
                raise
            raise PlantUnavailableError(str(error)) from error

    def metrics(
        self,
        config: Config,
        loop: Loop | None,
        *,
        leader: bool = True,
        status: Status | None = None,
        earlier: ExportSnapshot | None = None,
    ) -> ExportSnapshot:
        """The current metrics for Prometheus; `loop` is None while no plant is connected.

        Their time of receipt is on the machine's clock in a daemon, which is scraped in real time whatever its plant,
        and on `plant_clock` in a run. `status` is that of the governor, if the caller has it already, and
        `earlier` are metrics of the same status.
        """
        governor = None if loop is None and not self._is_daemon else self.governor
        assessment = None if loop is None else loop.assessment
        if status is None and governor is not None:
            status = governor.status(assessment)
        values = snapshot(
            self.meter,
            self.record,
            config,
            state=None if governor is None else governor.state,
            status=status,
            assessment=assessment,
            parameters=None if loop is None else loop.parameters,
            stores={} if self.sinks is None else self.sinks.accounts(),
            journal_events=self.journal.tip.seq,
            journal_failures=self.journal.failures,
            leader=leader,
            earlier=earlier,
        )
        if self._pace is not None and values.tick_interval_s is not None:  # or measurements would count as stale
            values = replace(values, tick_interval_s=self._pace.interval_s)
        checks = self.follower.checks()
        if checks is not None:
            # Checks that are no longer repeated must not be shown as passed.
            is_current = loop is not None and leader and values.plant_up is not False
            values = replace(values, checks=checks if is_current else replace(checks, passed=()))
        is_virtual_daemon = self._is_daemon and self.plant_clock is self.virtual
        if is_virtual_daemon and values.received_s is not None:
            return replace(values, received_s=self.virtual.advanced_at)
        return values

    def close(self, *, all_requests: bool = False) -> None:
        """Close the connection to the plant, and the stores; `StoreFailedError` if buffered data is lost.

        `all_requests` says that no server gets only a part of its requests any more.
        """
        try:
            if self.sinks is not None:
                self.sinks.close()
        finally:
            if "plant" in vars(self):  # reading the cached property would create an adapter only to close it
                self.plant.close()
            self.follower.flush()
            if "lease" in vars(self):
                self.lease.give_up()
            self.follower.close(all_requests=all_requests)


def start_facts(config: Config, info: PlantInfo, *, dry_run: bool) -> ev.Start:
    """The data with which the journal records the start of governing."""
    return {
        "plant": info.name,
        "system": info.system,
        "real_time": info.real_time,
        "config_sha256": fingerprint(config),
        "dry_run": dry_run,
    }
