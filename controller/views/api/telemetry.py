"""Builds the answers of the telemetry routes, in the formats of existing QECS dashboards.

Names that differ between those dashboards and IACE are translated here only. Unknown values are null, never an invented
number. Times are ISO 8601 in UTC.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from controller.system.suggestions import did_you_mean, nearest
from controller.views.api.auth import ApiError
from controller.views.report.event_text import named
from metrics.export.snapshot import ExportSnapshot
from metrics.kpi import Kpi, KpiStatus
from metrics.store.frame_stream import Frame, Telemetry
from metrics.store.rollups import HOUR_NS, MINUTE_NS, Aggregate, Sample, Store
from metrics.store.writer import NS_PER_S
from metrics.time_text import unix_time
from state.action import Command
from state.governor_inputs import Answer

if TYPE_CHECKING:
    from controller.views.api.models import HistoryQuery
    from controller.views.report.timeline import PlantCalendar


RING_TICKS = 512
QUEUE_TICKS = 64  # events; a subscriber that lags further behind is dropped
HEARTBEAT_S = 15.0
RETRY_MS = 2000
ADMIT_EVERY_S = 1.0
_GREETING = f"retry: {RETRY_MS}\n\n".encode()
HEARTBEAT = b": heartbeat\n\n"


class FullError(Exception):
    """The maximum number of subscribers is reached."""


@dataclass(frozen=True, slots=True)
class Event:
    """One tick in its encoded form; the id is a Unix time in ms, and above all earlier ones."""

    id: int
    tick: int
    data: bytes


class Subscriber:
    """One client's queue: an iterator over the bytes of its response, which `end` ends from any thread."""

    def __init__(
        self, hub: StreamHub, missed: Sequence[Event], abort: Callable[[], None] | None, admitted: Callable[[], bool]
    ) -> None:
        self.admitted = admitted
        self._hub = hub
        self._abort = abort
        self._waiting = queue.Queue[bytes](QUEUE_TICKS + len(missed) + 1)
        for data in (_GREETING, *(event.data for event in missed)):
            self._waiting.put_nowait(data)
        self._closed = False

    def offer(self, data: bytes) -> bool:
        """Queue an event; returns False if the queue is full or closed."""
        try:
            self._waiting.put_nowait(data)
        except queue.Full:
            return False
        return not self._closed

    def end(self, *, broken: bool = False) -> None:
        """End the response; if `broken`, by breaking the client's connection."""
        self._closed = True
        self.offer(b"")  # wakes the thread that waits for an event
        if broken and self._abort is not None:
            self._abort()

    def close(self) -> None:
        """Clean up after the response has ended; WSGI calls this."""
        self.end()
        self._hub.leave(self)

    def __iter__(self) -> Iterator[bytes]:
        while True:
            try:
                data = self._waiting.get(timeout=HEARTBEAT_S)
            except queue.Empty:
                data = HEARTBEAT
            if self._closed:
                return
            yield data


class StreamHub:
    """The ring buffer and the subscribers.

    One thread takes the frames from the telemetry stream, encodes each, stores the latest in a ring buffer and queues
    it for the subscribers. It waits for none of them: a subscriber whose queue is full is dropped and counted, and its
    connection is broken, which releases a thread that may be blocked writing to it. Its client reconnects with
    `Last-Event-ID` and gets the events that are still in the buffer. Once a second each subscriber's access is checked
    again: if its token was revoked or has expired, it is disconnected, with or without new ticks.

    The id of an event is the time at which it was sent, since the ticks of an embedded plant restart with the daemon: a
    client would take new events for old ones. A client with an id above the newest gets the whole buffer.

    Args:
        telemetry: the source of the frames.
        encode: encodes a frame as JSON on one line.
        subscribers_max: maximum number of simultaneous subscribers.

    Attributes:
        dropped: subscribers dropped so far for being too slow.
    """

    def __init__(self, telemetry: Telemetry, encode: Callable[[Frame], str], subscribers_max: int) -> None:
        self.closed = False
        self._telemetry = telemetry
        self._encode = encode
        self._subscribers_max = subscribers_max
        self._lock = threading.Lock()
        self._ring: deque[Event] = deque(maxlen=RING_TICKS)
        self._subscribers: set[Subscriber] = set()
        self.dropped = 0
        self._admitted_s = -math.inf
        self._frames = queue.SimpleQueue[Frame | None]()
        self._thread = threading.Thread(target=self._run, name="iace-api-stream", daemon=True)

    @property
    def subscribers(self) -> int:
        """The number of current subscribers."""
        return len(self._subscribers)

    def start(self) -> None:
        """Start taking frames, beginning with the latest."""
        self._telemetry.add(self)
        if self._telemetry.last is not None:
            self.offer(self._telemetry.last)
        self._thread.start()

    def offer(self, frame: Frame) -> None:
        """Queue a frame for the subscribers."""
        self._frames.put(frame)

    def stop(self) -> None:
        """End all responses, and take no more frames or subscribers."""
        self.closed = True
        self._frames.put(None)  # wakes the thread
        if self._thread.ident is not None:
            self._thread.join(timeout=1.0)
        with self._lock:
            for subscriber in self._subscribers:
                subscriber.end()

    def subscribe(
        self,
        last_id: int | None = None,
        abort: Callable[[], None] | None = None,
        admitted: Callable[[], bool] = lambda: True,
    ) -> Subscriber:
        """Add a subscriber, which first gets the events that it missed.

        Args:
            last_id: the last event that the client has; None for a new client, which starts with the latest.
            abort: breaks its connection.
            admitted: returns whether it may still read.

        Raises:
            FullError: there are too many subscribers.
        """
        with self._lock:
            if self.closed or len(self._subscribers) >= self._subscribers_max:
                raise FullError
            subscriber = Subscriber(self, self._missed(last_id), abort, admitted)
            self._subscribers.add(subscriber)
            return subscriber

    def leave(self, subscriber: Subscriber) -> None:
        """Remove a subscriber; a second call has no effect."""
        with self._lock:
            self._subscribers.discard(subscriber)

    def _missed(self, last_id: int | None) -> list[Event]:
        if last_id is None or not self._ring:
            return list(self._ring)[-1:]
        if last_id > self._ring[-1].id:
            return list(self._ring)
        return [event for event in self._ring if event.id > last_id]

    def _run(self) -> None:
        while not self.closed:
            with suppress(queue.Empty):
                self._take(self._frames.get(timeout=ADMIT_EVERY_S))
            if time.monotonic() - self._admitted_s >= ADMIT_EVERY_S:
                self._admit()
                self._admitted_s = time.monotonic()

    def _admit(self) -> None:
        """Disconnect subscribers without valid access."""
        with self._lock:
            present = list(self._subscribers)
        for subscriber in present:
            if not subscriber.admitted():
                self.leave(subscriber)
                subscriber.end(broken=True)

    def _take(self, frame: Frame | None) -> None:
        if frame is None:
            return
        newest = self._ring[-1] if self._ring else Event(0, -1, b"")
        if frame.tick == newest.tick:
            return
        event_id = max(newest.id + 1, time.time_ns() // 1_000_000)
        event = Event(event_id, frame.tick, f"id: {event_id}\ndata: {self._encode(frame)}\n\n".encode())
        with self._lock:
            self._ring.append(event)
            slow = [subscriber for subscriber in self._subscribers if not subscriber.offer(event.data)]
            self._subscribers.difference_update(slow)
            self.dropped += len(slow)
        for subscriber in slow:
            subscriber.end(broken=True)


COMMAND_WAIT_S = 5.0
Json = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Commanded:
    """The result of a command: the answer, and the journal's sequence number and hash after it."""

    answer: Answer
    seq: int
    hash: str


class RequestError(Exception):
    """The daemon did not execute a request."""


class BusyError(RequestError):
    """The daemon was busy for longer than a command may wait: nothing was done, try again."""


class FailedError(RequestError):
    """A command failed during its execution: the journal shows what was done."""


class AmbiguousNameError(Exception):
    """Several services have a server of that name: `candidates` are the full names."""

    def __init__(self, name: str, candidates: Sequence[str]) -> None:
        self.candidates = candidates
        super().__init__(f"{len(candidates)} services have a server {name}; name one in full: {named(candidates)}")


class Port(Protocol):
    """A running daemon, as seen from outside.

    Every method is safe from any thread and returns plain JSON values or values of the packages below. None of them
    delays a tick: queries use the state after the last tick, and a command waits until it can run between two ticks,
    for at most `COMMAND_WAIT_S`.
    """

    @property
    def telemetry(self) -> Telemetry:
        """The stream of frames, one per tick."""

    @property
    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs with their current limits."""

    @property
    def system(self) -> str:
        """The governed system, such as "qecs 1.5"; "" while it is unknown."""

    def history(self) -> Store:
        """A store to read history from, for the calling thread, which must close it."""

    def metrics(self) -> ExportSnapshot:
        """The values for /metrics, all from the same moment."""

    @property
    def calendar(self) -> PlantCalendar:
        """Converts plant times to times of day."""

    def state(self) -> Json:
        """The controller's state.

        `phase`, `phase_number`, `meaning`, `safe_mode` (null, or `reason` and `way_out`), `pause`, `trial`,
        `in_flight`, `wells`, `blocked`, `exemptions`, `isolation_tokens`, `epoch`, `plant`, `tick`, `journal` (`seq`,
        `hash`), `version`, and more; and a summary: `out_nodes`, `worst_cluster`, `problems`, `changes`.
        """

    def clusters(self) -> Sequence[Json]:
        """Each cluster, or group of a fleet, the worst first: `cluster`, `nodes`, `out`, `bad`, and more."""

    def services(self) -> Sequence[Json]:
        """Each service of a fleet, those with a problem first: `service`, `nodes`, `out`, `problem`, and more."""

    def service(self, name: str) -> Json | None:
        """One service, with its `servers` that are not healthy; None if there is none of that name."""

    def service_report(self, service: str, last_s: float) -> Json | None:
        """The isolations in a service in the last `last_s` seconds, and what further ones would have gained.

        None if there is no such service.
        """

    def approvals(self) -> Sequence[Json]:
        """The isolations that wait for approval: `node`, `service`, `reason`, `since`, `until`."""

    def names(self) -> Sequence[str]:
        """All names that `explain` accepts."""

    def nodes(self) -> Sequence[Json]:
        """Each node.

        `node`, `cluster`, `gravity` (null if unknown), `components`, `status`, `until_s` (plant time; null without a
        time limit), `offences`, `exemption`, `why` (a sentence), and more.
        """

    def explain(self, subject: str) -> Json | None:
        """Explain the status of a node, cluster or KPI, the meaning of an alert, or the reason for an event.

        `subject`, and whatever is known of it: `node`, `cluster`, `kpi`, `alert`, `problems`, `blocked_by`, `not_done`,
        `events`, or the `event`; None if nothing is known.

        Raises:
            AmbiguousNameError: several services have a server of that short name.
        """

    def journal(self, after: int, limit: int) -> Sequence[Json]:
        """Up to `limit` events with a sequence number above `after`, oldest first.

        `seq`, `hash`, `at_s`, `kind`, `text` (a sentence) and `data`.
        """

    def journal_end(self) -> int:
        """The sequence number of the latest event."""

    def service_of(self, subject: str) -> str:
        """The service of a server or group; "" if it has no name."""

    def proposals(self) -> Sequence[Json]:
        """The improvement proposals (docs/proposal.schema.json) with their `status`, the newest first."""

    def command(self, command: Command, *, by: str, reason: str, key: str | None) -> Commanded:
        """Decide on an operator's command, journal the decision, and start its execution.

        Raises:
            AmbiguousNameError: several services have a server of that short name; nothing was done.
            BusyError: the daemon was busy for too long; nothing was done.
            FailedError: the execution failed.
        """

    def reload(self, *, by: str) -> Answer:
        """Reload the configuration; an invalid one changes nothing and is reported.

        Raises:
            BusyError, FailedError: as for `command`.
        """

    def step_down(self, *, by: str, reason: str) -> Answer:
        """Let another controller of the plant lead; refused if the journal is not shared."""

    def refuse_request(self, reason: str) -> None:
        """Count a refused request; the counts go into the journal once a minute."""

    def live(self) -> bool:
        """Whether the daemon is ticking."""

    def not_ready(self) -> Sequence[str]:
        """The reasons why it cannot govern (plant, phases, journal); empty if it is ready."""


SCREEN_SAMPLES = 2_000  # about the width of a screen: the default without a step
SAMPLES_MAX = 10_000  # maximum with a step; about 600 kB of JSON
_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600)  # from a minute on, stores have precomputed values
_NAME_MAX = 200  # maximum length of a name in messages and comparisons
_NAMES = {"emission": "caf_emission", "gravity_wells": "gravity_well_count"}  # IACE's names to those of the dashboards
_OURS = {theirs: ours for ours, theirs in _NAMES.items()}
_ANNOUNCED = ("coherence", "gas", "rsi", "lambda_opt", "delta_lambda", "emission", "gravity_wells", "stable_clusters")


def timestamps(calendar: PlantCalendar, samples: Sequence[Sample]) -> list[str]:
    """The times of day of all samples of a long history, vectorised, as single calls would dominate the total time."""
    times_s = [calendar.sample_unix_s(sample.at_ns / NS_PER_S) for sample in samples]
    times_ms = np.rint(np.array(times_s, np.float64) * 1000)
    texts = np.datetime_as_string(times_ms.astype("int64").astype("datetime64[ms]"))
    return [f"{text}+00:00" for text in texts.tolist()]


def current(frame: Frame, catalogue: Mapping[str, Kpi], calendar: PlantCalendar) -> dict[str, object]:
    """One tick: the fields that dashboards read, then all others."""
    kpis = {name: _known(frame.points.get(f"kpi.{name}")) for name in catalogue}
    fields: dict[str, object] = {"timestamp": calendar.iso(frame.plant_time_s), "phase": frame.state}
    fields |= {_NAMES.get(name, name): kpis[name] for name in (*_ANNOUNCED, *kpis) if name in kpis}
    parameters = {name: value for name, value in frame.points.items() if name.startswith("parameter.")}
    return {
        **fields,
        "system_health": health(frame, catalogue),
        "tick": frame.tick,
        "plant_time_s": frame.plant_time_s,
        "parameters": {name.removeprefix("parameter."): _known(value) for name, value in parameters.items()},
    }


def health(frame: Frame, catalogue: Mapping[str, Kpi]) -> str:
    """STABLE, WARNING or CRITICAL, by the current limits; an unknown KPI is no evidence of stability."""
    statuses = {
        kpi.limit.status(frame.points.get(f"kpi.{name}", math.nan))
        for name, kpi in catalogue.items()
        if kpi.limit is not None
    }
    if KpiStatus.CRITICAL in statuses:
        return "CRITICAL"
    return "STABLE" if statuses == {KpiStatus.HEALTHY} else "WARNING"


def metrics(catalogue: Mapping[str, Kpi], last: Frame | None) -> list[str]:
    """The names that `history` accepts: KPIs and parameters; series of nodes are named `node.<id>.gravity`."""
    points = () if last is None else last.points
    return [_NAMES.get(name, name) for name in catalogue] + [name for name in points if name.startswith("parameter.")]


def described(catalogue: Mapping[str, Kpi]) -> list[dict[str, object]]:
    """Each KPI with unit, meaning, window and limits."""
    return [
        {
            "name": _NAMES.get(name, name),
            "unit": kpi.unit,
            "help": kpi.help,
            "window_ticks": kpi.window_ticks,
            "limits": kpi.limit and asdict(kpi.limit),
        }
        for name, kpi in catalogue.items()
    ]


def history(port: Port, metric: str, query: HistoryQuery) -> dict[str, object]:
    """The history of a metric.

    There are at most `SCREEN_SAMPLES` samples, or `SAMPLES_MAX` with a step: if there were more, the steps are
    lengthened, and start at round times. The answer includes their length.

    Raises:
        ApiError: 404 for an unknown metric.
        StoreFailedError, NotPermittedError: the store failed.
    """
    calendar, how = port.calendar, Aggregate(query.aggregate)
    samples, step_ns = list[Sample](), 0
    with closing(port.history()) as store:
        series = _series(port, store, metric)
        if series is None:
            names = metrics(port.catalogue, port.telemetry.last)
            raise unknown(f"metric {metric[:_NAME_MAX]!r}", metric, names, "/api/telemetry/metrics lists all")
        newest = store.latest(series)
        if newest is not None:
            start_ns, end_ns = _bounds(query, calendar, newest.at_ns)
            if query.step:
                step_ns = max(1, _shortest_ns(end_ns - start_ns, SAMPLES_MAX), round(query.step * NS_PER_S))
            elif _count(store, series, start_ns, end_ns) > SCREEN_SAMPLES:
                step_ns = _shortest_ns(end_ns - start_ns, SCREEN_SAMPLES)
                start_ns -= start_ns % step_ns
            span = series, start_ns, end_ns
            samples = store.aggregate(*span, step_ns, how) if step_ns else store.range(*span)
    times = timestamps(calendar, samples)
    return {
        "metric": metric,
        "data": [{"timestamp": at, "value": _known(value)} for at, (_, value) in zip(times, samples, strict=True)],
        "step_s": step_ns / NS_PER_S or None,
        "aggregate": how.value if step_ns else None,
    }


def unknown(subject: str, name: str, existing: Iterable[str], hint: str = "") -> ApiError:
    """404 for a name that does not exist, with similar ones; `hint` says what lists all."""
    similar = nearest(name[:_NAME_MAX], existing)
    text = f"there is no {subject}{did_you_mean(similar) or (hint and ';')} {hint}".rstrip()
    return ApiError(404, text, fields={"suggestions": similar})


def count(port: Port) -> int:
    """Number of ticks in the store: the samples of its first KPI."""
    with closing(port.history()) as store:
        series = f"kpi.{next(iter(port.catalogue))}"
        newest = store.latest(series)
        return 0 if newest is None else _count(store, series, 0, newest.at_ns + 1)


def _series(port: Port, store: Store, metric: str) -> str | None:
    """The series for a name: a KPI's own name, the name in a dashboard or an older client, or the series' own."""
    name = _OURS.get(metric, metric)
    aliases = {alias: kpi.name for kpi in port.catalogue.values() for alias in kpi.aliases}
    name = aliases.get(name, name)
    if name in port.catalogue:
        return f"kpi.{name}"
    last = port.telemetry.last
    is_series = last is not None and name in last.points
    return name if is_series or store.latest(name) is not None else None


def _bounds(query: HistoryQuery, calendar: PlantCalendar, newest_ns: int) -> tuple[int, int]:
    """The window in the store's nanoseconds, [start, end), clipped to the possible range of samples."""

    def stored_ns(unix_s: float) -> int:
        return max(0, round((calendar.plant_s(unix_s) or 0.0) * NS_PER_S))

    newest_s = calendar.sample_unix_s(newest_ns / NS_PER_S) or 0.0
    end_s = min(newest_s, unix_time(query.end)) if query.end else newest_s
    # Without `start`, the sample at the start belongs to the time before; a float of a Unix time is exact to 0.2 µs.
    start_s = unix_time(query.start) if query.start else end_s - query.hours * 3600 + 1e-6
    end_ns = stored_ns(end_s) if end_s < newest_s else newest_ns + 1
    return min(stored_ns(start_s), end_ns), end_ns


def _shortest_ns(span_ns: int, samples_max: int) -> int:
    """The shortest step with which `samples_max` samples cover a time span; from a second on a round one."""
    shortest_ns = -(-span_ns // samples_max)
    if shortest_ns <= NS_PER_S:
        return shortest_ns
    hour_ns = _STEPS_S[-1] * NS_PER_S
    fitting = (step_s * NS_PER_S for step_s in _STEPS_S if step_s * NS_PER_S >= shortest_ns)
    return next(fitting, -(-shortest_ns // hour_ns) * hour_ns)


def _count(store: Store, series: str, start_ns: int, end_ns: int) -> int:
    """Number of samples; a long span is counted from a full minute or hour on, using precomputed values."""
    span_ns = end_ns - start_ns
    if span_ns <= 0:
        return 0
    bucket_ns = HOUR_NS if span_ns > 48 * HOUR_NS else MINUTE_NS if span_ns > 10 * MINUTE_NS else 1
    start_ns -= start_ns % bucket_ns
    whole_ns = -(-(end_ns - start_ns) // bucket_ns) * bucket_ns
    return round(sum(sample.value for sample in store.aggregate(series, start_ns, end_ns, whole_ns, Aggregate.COUNT)))


def _known(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None
