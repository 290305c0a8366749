"""Keeps a fleet's last ten minutes in memory, and writes those of a service to the data directory at a decision.

Prometheus forgets, balancers have no past, and the configuration changes: without these files a wrong drain could not
be replayed the next day. They are written in a separate thread, after the action. A failure is only logged.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from controller.config.settings import Config
from controller.runtime.data_dir import INCIDENTS, history_files
from metrics.observation import Observation, ServiceId, fleet_of
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace
from state.journal.journal import Entry
from state.journal.records import POLICY
from state.machine.event import BEFORE_GOVERNING, EventKind, Phase

SPAN_S = 600.0  # of counts before a decision: as far as the detector remembers
SERVER_TICKS_MAX = 60_000  # in memory, at most some 20 MB; of a large fleet the span is shorter
WAITING_MAX = 8  # files that wait to be written; of further decisions there are none
FILES_MAX, BYTES_MAX = 200, 50 * BYTES_A_MIB
BURST_FILES = 4  # if so many wait, the writer rests before each file, because it slows down the drains that follow
FIRST_REST_S = 5.0
REST_FACTOR = 10.0  # the length of each further rest, in multiples of the CPU time for the previous file
CLOSE_S = 1.0  # for which the end of the process waits for files

_log = logging.getLogger(f"iace.{__name__}")


class Observed(NamedTuple):
    """A tick of the whole fleet, by the source's time."""

    observation: Observation
    ahead_s: float  # how far the governor's time is ahead
    is_starting: bool


@dataclass(frozen=True, slots=True)
class _Due:
    """A file that is to be written, for the event `seq`."""

    seq: int
    service: ServiceId
    config: Config
    at_balancer: Mapping[str, str]
    ticks: Sequence[Observed]
    next_tick: Observed | None = None


class IncidentRecorder:
    """Records the incidents of one run or daemon in its `directory`.

    Args:
        directory: that of the journal.
        config: the current configuration; replace the attribute at a reload.
        at_balancer: returns the settings that services have at the balancer.
    """

    def __init__(
        self, directory: Path, config: Config, at_balancer: Callable[[], Mapping[ServiceId, Mapping[str, str]]]
    ) -> None:
        self.config = config
        self._directory, self._at_balancer = directory, at_balancer
        self._has_log = config.fleet.has_log
        self._ticks: deque[Observed] = deque()
        self._decided: dict[ServiceId, _Due] = {}  # at the latest tick
        self._waiting: deque[_Due] = deque()
        self._writer: threading.Thread | None = None
        self._lock = threading.Lock()
        self._closing = threading.Event()

    def observed(self, observation: Observation, now_s: float, phase: Phase) -> None:
        """Keep a tick as the source has returned it; `now_s` is the governor's time."""
        fleet, topology = fleet_of(observation)
        counts = fleet.counts
        if counts.activity is not None:
            # A replay computes the windows again. That is impossible for logs, which are judged request by request.
            light = replace(counts, activity=None) if self._has_log else replace(counts, requests=(), traffic=None)
            observation = replace(observation, fleet=replace(fleet, counts=light))
        at_s = observation.plant_time_s
        tick = Observed(observation, now_s - at_s, phase in BEFORE_GOVERNING)
        self._release(tick)
        self._ticks.append(tick)
        ticks_max = max(1, SERVER_TICKS_MAX // max(1, len(topology.nodes)))
        while len(self._ticks) > ticks_max or self._ticks[0].observation.plant_time_s < at_s - SPAN_S:
            self._ticks.popleft()

    def decided(self, entries: Sequence[Entry]) -> None:
        """Note the events of the latest tick that find a server bad, or isolate one."""
        if not self._ticks:
            return
        fleet, topology = fleet_of(self._ticks[-1].observation)
        isolations = [entry for entry in entries if entry.event.kind is EventKind.ISOLATION_INTENDED]
        confirmations = [entry for entry in entries if entry.event.kind is EventKind.GRAVITY_WELL_CONFIRMED]
        for entry in (*isolations, *confirmations):  # isolations matter most, if there are too many
            index = topology.index.get(entry.event.subject)
            if index is None or entry.event.by not in (None, POLICY):
                continue
            service = topology.services[topology.service_of[index]]
            if service not in self._decided and len(self._decided) + len(self._waiting) < WAITING_MAX:
                balancer_settings = dict(self._at_balancer().get(service, {}))
                self._decided[service] = _Due(entry.seq, service, self.config, balancer_settings, tuple(self._ticks))
        if fleet.counts.activity is None:  # a replay of counters may need the next second as well
            self._release(None)

    def close(self) -> None:
        """Write what is due, for a limited time."""
        self._closing.set()
        self._release(None)
        if (writer := self._writer) is not None:
            writer.join(CLOSE_S)

    def _release(self, next_tick: Observed | None) -> None:
        """Hand the decisions of the latest tick to the thread that writes."""
        if not self._decided:
            return
        with self._lock:
            self._waiting.extend(replace(due, next_tick=next_tick) for due in self._decided.values())
            self._decided = {}
            if self._writer is None:
                self._writer = threading.Thread(target=self._write_all, name="iace-incidents", daemon=True)
                self._writer.start()

    def _write_all(self) -> None:
        rest_s = FIRST_REST_S
        while True:
            if len(self._waiting) >= BURST_FILES:
                self._closing.wait(rest_s)
            with self._lock:
                if not self._waiting:
                    self._writer = None
                    return
                due = self._waiting.popleft()
            start_cpu_s = time.thread_time()
            try:
                self._write(due)
            except Exception as error:  # noqa: BLE001 - governing must not end because of this
                _log.warning("the counts before event %d are not stored: %s", due.seq, error)
            rest_s = REST_FACTOR * (time.thread_time() - start_cpu_s)

    def _write(self, due: _Due) -> None:
        # Most processes never write one.
        from controller.replay.incidents.incident import Incident, write_incident  # noqa: PLC0415 - see above
        from controller.replay.incidents.settings import settings_of  # noqa: PLC0415 - the same
        from controller.replay.incidents.ticks import ticks_of  # noqa: PLC0415 - the same

        free_min_bytes = due.config.store.free_min_mib * BYTES_A_MIB
        DiskSpace(self._directory, free_min_bytes, history_files(self._directory.parent)).require()
        path = recording_path(self._directory, due.seq)
        path.parent.mkdir(exist_ok=True)
        ticks = ticks_of(due.service, due.ticks, due.next_tick)
        write_incident(path, Incident(settings=settings_of(due.config, due.service, due.at_balancer), ticks=ticks))
        _remove_oldest(path.parent)


def recording_path(directory: Path, seq: int) -> Path:
    """The file with the counts before the event `seq` of the journal in `directory`."""
    return directory / INCIDENTS / f"{seq:010}.json.gz"


def _remove_oldest(folder: Path) -> None:
    used_bytes = 0
    for count, file in enumerate(sorted(folder.glob("*.json.gz"), reverse=True)):
        used_bytes += file.stat().st_size
        if count >= FILES_MAX or (count and used_bytes > BYTES_MAX):
            file.unlink()
