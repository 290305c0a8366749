"""Distributes telemetry to the run's own SQLite store, to InfluxDB if configured, and to subscribers.

One object for `iace run` and every other loop: it receives each tick and each journaled event and passes them on. It
waits only for the SQLite store, whose failures are buffered, and in a daemon not even for that. To InfluxDB goes every
KPI, parameter and node; its store spools, sends and retries in its own threads, so a slow or unreachable server neither
delays a tick nor fails a run. Its client is imported only if InfluxDB is in use, because that takes a while.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

import numpy as np

from controller.config.secrets import renewed_secret
from controller.config.settings import Config
from controller.runtime.clock import utc_ns
from controller.runtime.data_dir import INFLUXDB
from controller.runtime.endpoint import proxy_for_url
from controller.views.report.event_text import printable, sentence
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_record import Recorded
from controller.views.report.service_series import service_points
from controller.views.telemetry.prometheus_snapshot import worst_nodes
from controller.views.telemetry.server_states import STATUSES, status_codes
from metrics.assessment import Assessment
from metrics.errors import ConfigInvalidError, NotPermittedError, StoreFailedError
from metrics.observation import SIGNAL_NAMES, Observation, Topology
from metrics.store.frame_stream import Frame, Telemetry
from metrics.store.rollups import Point
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace, SqliteStore
from metrics.store.writer import NS_PER_S, StoreAccounts, StoreWriter
from state.governor_inputs import NodeView, view_nodes
from state.journal.records import DurableState
from state.machine.event import EventKind, Phase
from state.status import Status

if TYPE_CHECKING:
    from metrics.store.influx import InfluxHistory, InfluxTarget

CLOSE_S = 5.0  # for InfluxDB
DAEMON_CLOSE_S = 0.5  # the same for a daemon, which restarts soon, and sends the rest then
LATE_MAX_NS = 60 * NS_PER_S  # for ticks that have waited at the plant
JITTER_NS = 2 * NS_PER_S  # ticks arrive irregularly
_SEQ_NS_MAX = 1_000_000  # a millisecond
VIRTUAL_BATCH_TICKS = 200  # in virtual time they pass within a second, and each batch writes a page for every series

_log = logging.getLogger(f"iace.{__name__}")


class Sinks:
    """The destinations of telemetry; for the loop's thread only.

    Args:
        config: the current configuration.
        store: the run's own store; the caller closes it.
        data_dir: the directory with InfluxDB's spool, shared by all runs.
        plant, run: their names.
        real_time: whether the plant runs in real time; the data of a virtual one is sent to InfluxDB at the end.
        state: the governor's, which the sinks read.
        status: returns the governor's status at a tick.
        calendar: a daemon's times of day, which are stored with the data; None for a run, whose journal has them.
        telemetry: the stream to publish to, if it has subscribers already.
        space: returns whether the store may grow; None without a check of the disk.
        in_background: whether another thread calls `writer.flush`, so that no tick waits for the disk.

    Attributes:
        telemetry: the stream of the data in `store`, for other subscribers.
        store, writer: the run's own store, and its writer.

    Raises:
        ConfigInvalidError: a file in the configuration cannot be used.
    """

    def __init__(
        self,
        config: Config,
        store: SqliteStore,
        data_dir: Path,
        *,
        plant: str,
        run: str,
        real_time: bool,
        state: DurableState,
        status: Callable[[Assessment], Status],
        calendar: PlantCalendar | None = None,
        telemetry: Telemetry | None = None,
        space: DiskSpace | None = None,
        in_background: bool = False,
    ) -> None:
        self.telemetry = telemetry or Telemetry()
        self.store = store
        is_fixed = real_time or "flush_ticks" in config.store.model_fields_set
        batch_frames = config.store.flush_ticks if is_fixed else VIRTUAL_BATCH_TICKS
        self.writer = StoreWriter(self.telemetry, store, batch_frames=batch_frames, tidy=self._tidy, space=space)
        self._calendar = calendar
        self._in_background = in_background
        self._node_series_max = config.prometheus.node_series_max
        self._nodes: tuple[str, ...] = ()
        self._node_series = np.zeros(0, dtype=object)  # the name of each one's series
        self._influx: InfluxSink | None = None
        if config.influxdb.url is None:
            return
        try:
            self._influx = InfluxSink(
                config, data_dir, plant=plant, run=run, state=state, status=status, space=space, real_time=real_time
            )
        except (StoreFailedError, NotPermittedError) as error:
            _log.warning("nothing goes to InfluxDB: %s", error)

    def tick(
        self,
        observation: Observation,
        assessment: Assessment,
        phase: Phase,
        counters: Mapping[str, float] = MappingProxyType({}),
    ) -> None:
        """Write one tick, which started in `phase`; `counters` has further points for the local store."""
        last = self.telemetry.last
        if self.telemetry.is_interrupted and last is not None and observation.tick == last.tick:
            return  # a plant that stands still sends its last tick again at each reconnection
        points = {f"kpi.{name}": verdict.value for name, verdict in assessment.kpis.items()}
        if observation.parameters is not None:
            points |= {f"parameter.{name}": value for name, value in observation.parameters.as_dict().items()}
        if self._influx is not None:
            self._influx.tick(observation, assessment, points)
        if (node_view := view_nodes(assessment)) is not None:
            points.update(self._node_points(node_view))
        points.update(counters)
        points.update(service_points(observation, assessment))
        at_s = observation.plant_time_s if self._calendar is None else self._calendar.sample_s(observation.plant_time_s)
        frame = Frame(observation.tick, at_s, phase.value, points, assessment.unpublished, assessment.limit_forecasts)
        self.telemetry.publish(frame)
        if not self._in_background:
            self.writer.flush_when_due()

    def _node_points(self, node_view: NodeView) -> Iterator[tuple[str, float]]:
        """The series and the score of each node that is stored."""
        nodes, worst = node_view.topology.nodes, worst_nodes(node_view, self._node_series_max)
        if nodes != self._nodes:
            self._nodes, self._node_series = nodes, np.array([f"node.{node}.gravity" for node in nodes], dtype=object)
        return zip(self._node_series[worst].tolist(), node_view.findings.shown_scores()[worst].tolist(), strict=True)

    def event(self, recorded: Recorded) -> None:
        """Publish an event that has just become durable."""
        if recorded.event.kind is EventKind.PLANT_LOST:
            self.telemetry.is_interrupted = True
        if self._influx is not None:
            self._influx.event(recorded)

    def _tidy(self, now_ns: int) -> None:
        """Store the times of day, without which a restart would date earlier data anew, and roll old data up."""
        if self._calendar is not None:
            self.store.set_times_of_day(self._calendar.anchors)
        self.store.tidy(now_ns)

    def accounts(self) -> dict[str, StoreAccounts]:
        """Count the written and lost points of each store."""
        accounts = {"sqlite": self.writer.accounts()}
        if self._influx is not None:
            accounts["influxdb"] = self._influx.store.accounts()
        return accounts

    def close(self) -> None:
        """Close the sinks: the own store gets all remaining data, InfluxDB as much as possible within a few seconds.

        Raises:
            StoreFailedError: the own store failed.
            NotPermittedError: the same, because of missing permission.
        """
        try:
            self.writer.close()
        finally:
            if self._influx is not None:
                self._influx.store.close(DAEMON_CLOSE_S if self._in_background else CLOSE_S)
                if waiting := self._influx.store.accounts().buffered:
                    text = "%d points wait on disk for InfluxDB, the next run with this data directory sends them"
                    _log.warning(text, waiting)


def prepare(config: Config) -> None:
    """Check that the sinks can be opened, and do slow imports before the plant's ticks can accumulate.

    Raises:
        ConfigInvalidError: a file in the configuration cannot be used.
    """
    if config.influxdb.url is not None:
        target(config)


def target(config: Config) -> InfluxTarget:
    """The connection settings of the InfluxDB server.

    Raises:
        ConfigInvalidError: there is no server, or an unusable file.
    """
    from metrics.store.influx import InfluxTarget  # noqa: PLC0415 - see the top of this module

    settings = config.influxdb
    if settings.url is None:
        raise ConfigInvalidError("configuration", ["influxdb.url: is needed, e.g. http://127.0.0.1:8086"])
    if settings.ca_file is not None and not settings.ca_file.is_file():
        raise ConfigInvalidError(str(settings.ca_file), ["influxdb.ca_file: no such file"])
    proxy = proxy_for_url(settings.url)
    return InfluxTarget(
        url=settings.url,
        bucket=settings.bucket,
        org=settings.org,
        token=renewed_secret("influxdb.token_file", settings.token_file),
        database=settings.database,
        ca_file="" if settings.ca_file is None else str(settings.ca_file),
        timeout_s=settings.timeout_s,
        proxy="" if proxy is None else proxy.url,
        proxy_headers={} if proxy is None else proxy.headers,
    )


@contextmanager
def influx_history(config: Config, plant: str) -> Iterator[InfluxHistory]:
    """A context manager for InfluxDB's data on `plant`.

    Raises:
        ConfigInvalidError: as `target`.
        StoreFailedError: the address cannot be used.
    """
    from metrics.store.influx import InfluxClient, InfluxHistory  # noqa: PLC0415 - see the top of this module

    with closing(InfluxClient(target(config))) as client:
        yield InfluxHistory(client, plant)


class Anchor:
    """Gives ticks and events their time in nanoseconds UTC.

    With a base, both are dated by plant time alone. Without one, the plant runs in real time: an event is dated by the
    wall clock, since plant time stands still during an outage. The first tick is now, and later ones follow by plant
    seconds, so that a backlog keeps its spacing. A tick is dated now again if the plant has restarted, if its clock is
    ahead of the wall clock, or if it lags and does not catch up.

    Args:
        base_ns: nanoseconds UTC at plant time 0, or None.
        wall_ns: the wall clock.
    """

    def __init__(self, base_ns: int | None, wall_ns: Callable[[], int] = time.time_ns) -> None:
        self._base_ns = base_ns or 0
        self._is_fixed = base_ns is not None
        self._wall_ns = wall_ns
        self._lag_ns: int | None = None  # of the previous tick; None if the next one is now

    def restart(self) -> None:
        """Note a restart: plant time stood still until the next tick, which is now."""
        self._lag_ns = None

    def tick(self, plant_time_s: float) -> int:
        """The time of a tick that was just received."""
        plant_ns = round(plant_time_s * NS_PER_S)
        if not self._is_fixed:
            lag_ns = self._wall_ns() - plant_ns - self._base_ns
            if self._lag_ns is None or not 0 <= lag_ns <= LATE_MAX_NS or JITTER_NS < self._lag_ns <= lag_ns:
                self._base_ns += lag_ns
                lag_ns = 0
            self._lag_ns = lag_ns
        return self._base_ns + plant_ns

    def event(self, plant_time_s: float, seq: int) -> int:
        """The time of an event that has just happened; `seq` is its number in the journal."""
        # Events of the same time would overwrite each other.
        if self._is_fixed:
            return self._base_ns + round(plant_time_s * NS_PER_S) + seq % _SEQ_NS_MAX
        previous_ms = self._wall_ns() // _SEQ_NS_MAX - 1
        return previous_ms * _SEQ_NS_MAX + seq % _SEQ_NS_MAX


class InfluxSink:
    """Passes ticks and events to InfluxDB's store; for the loop's thread only.

    Raises:
        ConfigInvalidError: a file that `[influxdb]` names cannot be used.
        StoreFailedError: the spool cannot be used.
        NotPermittedError: the operating system forbids it.
    """

    def __init__(
        self,
        config: Config,
        data_dir: Path,
        *,
        plant: str,
        run: str,
        state: DurableState,
        status: Callable[[Assessment], Status],
        space: DiskSpace | None,
        real_time: bool = True,
    ) -> None:
        from metrics.store.influx import InfluxStore  # noqa: PLC0415 - see the top of this module
        from metrics.store.spool import Pace  # noqa: PLC0415 - the same
        from metrics.store.virtual_run import VirtualRunStore  # noqa: PLC0415 - the same

        settings = config.influxdb
        self._state, self._status = state, status
        self._clusters: dict[str, str] = {}  # of each node
        self._topology: Topology | None = None  # that `_clusters` has
        base_ns = None if settings.base_time is None else utc_ns(settings.base_time)
        ends_now = base_ns is None and not real_time
        self._anchor = Anchor(0 if ends_now else base_ns)
        self.store = (VirtualRunStore if ends_now else InfluxStore)(
            target(config),
            data_dir / INFLUXDB,
            plant=plant,
            run=run,
            cluster_of=lambda node: self._clusters.get(node, ""),
            spool_bytes_max=settings.spool_mib * BYTES_A_MIB,
            pace=Pace(batch_points=settings.batch_points, linger_s=settings.linger_s),
            space=space,
        )

    def tick(self, observation: Observation, assessment: Assessment, points: Mapping[str, float]) -> None:
        """Send one tick: `points` unchanged, and every node with |g|, all signals and its status."""
        at_ns = self._anchor.tick(observation.plant_time_s)
        self.store.write(Point(series, at_ns, value) for series, value in points.items())
        node_view = view_nodes(assessment)
        if node_view is None or observation.signals is None:
            return
        topology = node_view.topology
        if topology is not self._topology:
            self._topology = topology
            clusters = zip(topology.nodes, topology.cluster_of.tolist(), strict=True)
            self._clusters.update((node, topology.clusters[cluster]) for node, cluster in clusters)
        signals = {"gravity": node_view.findings.shown_scores()}
        signals |= {name: getattr(observation.signals, name) for name in SIGNAL_NAMES}
        node_statuses = status_codes(node_view, self._status(assessment)).tolist()
        self.store.write_nodes(signals, topology.nodes, (STATUSES[code] for code in node_statuses), at_ns)

    def event(self, recorded: Recorded) -> None:
        """Send an event that is durable."""
        event = recorded.event
        if event.kind is EventKind.RESTARTED:
            self._anchor.restart()
        self.store.write_event(
            kind=event.kind.value,
            state=self._state.phase.value,
            text=printable(sentence(event)),  # VictoriaMetrics accepts no text with a line break
            seq=recorded.seq,
            at_ns=self._anchor.event(event.at_s, recorded.seq),
        )
