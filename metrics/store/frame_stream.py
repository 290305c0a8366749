"""Publishes the telemetry of every tick to subscribers, none of which can delay the control loop.

The store's writer and the API's event stream subscribe. One thread publishes, any number subscribe.
"""

import math
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from metrics.limit_forecast import LimitForecast


@dataclass(frozen=True, slots=True, eq=False)
class Frame:
    """The telemetry of one tick.

    Attributes:
        tick: the plant's tick.
        plant_time_s: the plant's time, s.
        state: the governor's state.
        points: series name to value, such as "kpi.coherence", "parameter.lambda1", "node.<id>.gravity"; may be NaN.
        unpublished: the KPIs that the plant does not have.
        forecasts: the KPIs that drift towards their limits.
    """

    tick: int
    plant_time_s: float
    state: str
    points: Mapping[str, float]
    unpublished: frozenset[str] = frozenset()
    forecasts: tuple[LimitForecast, ...] = ()

    def __post_init__(self) -> None:
        if not math.isfinite(self.plant_time_s):
            raise ValueError(f"tick {self.tick}: plant_time_s must be finite, not {self.plant_time_s}")


class Subscriber(Protocol):
    """Receives the frames."""

    closed: bool

    def offer(self, frame: Frame) -> None:
        """Queue a frame without waiting."""
        ...


class Telemetry:
    """The publishing end of the stream.

    Attributes:
        last: the newest frame, None before the first.
        is_interrupted: whether the plant was lost after that frame.
    """

    def __init__(self) -> None:
        self.last: Frame | None = None
        self.is_interrupted = False
        self._lock = threading.Lock()
        self._subscribers: tuple[Subscriber, ...] = ()

    def publish(self, frame: Frame) -> None:
        """Give `frame` to every subscriber, without waiting."""
        self.last = frame
        self.is_interrupted = False
        for subscriber in self._subscribers:
            if not subscriber.closed:
                subscriber.offer(frame)

    def add(self, subscriber: Subscriber) -> None:
        """Add a subscriber, from the next frame on; removes closed ones."""
        with self._lock:
            self._subscribers = (*(existing for existing in self._subscribers if not existing.closed), subscriber)
