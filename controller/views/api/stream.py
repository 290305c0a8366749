"""Sends each tick to the subscribers of the event stream, and waits for none of them."""

import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from metrics.store.frame_stream import Frame, Telemetry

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

    When the last frame becomes outdated, it is encoded and sent once more, so that subscribers learn of that.

    Args:
        telemetry: the source of the frames.
        encode: encodes a frame as JSON on one line.
        subscribers_max: maximum number of simultaneous subscribers.
        is_outdated: returns whether the last frame is outdated.

    Attributes:
        dropped: subscribers dropped so far for being too slow.
    """

    def __init__(
        self,
        telemetry: Telemetry,
        encode: Callable[[Frame], str],
        subscribers_max: int,
        is_outdated: Callable[[], bool] = lambda: False,
    ) -> None:
        self.closed = False
        self._is_outdated = is_outdated
        self._was_outdated = False  # at the newest event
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
            try:
                frame = self._frames.get(timeout=ADMIT_EVERY_S)
            except queue.Empty:
                frame = self._telemetry.last
            self._take(frame)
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
        is_outdated = self._is_outdated()
        if frame.tick == newest.tick and is_outdated == self._was_outdated:
            return
        self._was_outdated = is_outdated
        event_id = max(newest.id + 1, time.time_ns() // 1_000_000)
        event = Event(event_id, frame.tick, f"id: {event_id}\ndata: {self._encode(frame)}\n\n".encode())
        with self._lock:
            self._ring.append(event)
            slow = [subscriber for subscriber in self._subscribers if not subscriber.offer(event.data)]
            self._subscribers.difference_update(slow)
            self.dropped += len(slow)
        for subscriber in slow:
            subscriber.end(broken=True)
