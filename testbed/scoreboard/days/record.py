"""Keeps what was true in the life of a service, what its clients got, and what IACE said meanwhile."""

import io
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.record import Claim, Results
from testbed.scoreboard.days.lives import Episode, Life

POLL_S = 15  # between two readings of the status, which covers the requests of so many seconds


class PackedResults(bytes):
    """The records of a million requests in a few megabytes, with their times in whole milliseconds."""

    @classmethod
    def of(cls, ended_s: Floats, took_s: Floats, has_failed: np.ndarray) -> PackedResults:
        """Pack requests, which are in the order of their ends."""
        file = io.BytesIO()
        steps_ms = np.diff(np.ceil(1000.0 * ended_s), prepend=0.0).astype(np.uint32)
        np.savez_compressed(file, steps_ms, np.rint(1000.0 * took_s).astype(np.uint16), has_failed)
        return cls(file.getvalue())

    def unpacked(self) -> Results:
        """The records as the audit has them."""
        steps_ms, took_ms, has_failed = np.load(io.BytesIO(self)).values()
        ended_s = np.cumsum(steps_ms) / 1000.0
        return Results(np.column_stack([ended_s - took_ms / 1000.0, ended_s, has_failed]))


class Truth(NamedTuple):
    """A server in the simulation."""

    is_healthy: bool = True  # it has no fault
    is_up: bool = True  # it passes its health check, and is not in maintenance
    share: float = 1.0  # of its requests, which IACE leaves to it
    answers: int = 0  # since its first start
    took_s: float = 0.0  # the sum for these answers


class Shown(NamedTuple):
    """A server in `/api/nodes`, with the fields of these names."""

    status: str = "healthy"
    stage: str = "serving"
    unjudged: str | None = None
    since_s: float | None = None


class Poll(NamedTuple):
    """A service at one time, with its servers by name. While IACE does not run, it shows and claims nothing."""

    at_s: float
    truth: Mapping[str, Truth]
    shown: Mapping[str, Shown]
    claim: Claim | None  # about the backend that gets the requests


class Entry(NamedTuple):
    """An event of the journal, with the truth about its server at that time, if it has one."""

    at_s: float
    kind: str
    server: str
    text: str
    data: Mapping[str, Any]
    truth: Truth | None


class Sent(NamedTuple):
    """A message, with the fields that a webhook gets; `services` are all that it names."""

    at_s: float
    text: str
    fields: Mapping[str, Any]
    services: frozenset[str]
    further_ends: tuple[str, ...] = ()  # the other alerts that it resolves

    @property
    def is_page(self) -> bool:
        """Whether it would wake somebody."""
        return self.fields["severity"] == "critical" and self.fields["status"] != "resolved"


class StatedSpared(NamedTuple):
    """The spared requests in a report: the guess in JSON, and the range that operators read.

    `most` is infinite if the report states no upper end, or names servers for which it has no estimate.
    """

    guess: float
    least: float
    most: float
    least_failed: float = 0.0


@dataclass
class DayRecord:
    """A life with IACE.

    Attributes:
        resolutions: the status at each message that a problem is resolved.
        spared: the bad requests that `iace report` says were avoided in each trouble, with its aftermath.
        costs_s: the summed cost of the requests of each second.
    """

    life: Life
    polls: list[Poll] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)
    messages: list[Sent] = field(default_factory=list)
    resolutions: list[Claim] = field(default_factory=list)
    spared: dict[Episode, StatedSpared] = field(default_factory=dict)
    results: PackedResults = field(init=False)
    costs_s: Floats = field(init=False)

    @property
    def accepted_s(self) -> list[float]:
        """The times at which its slowness was accepted as the new normal."""
        return [entry.at_s for entry in self.entries if entry.kind == "SLOWNESS_ACCEPTED"]


class SiteRecord(NamedTuple):
    """A site with IACE: its services, all messages, IACE's starts and crashes, and the processor time."""

    days: list[DayRecord]
    messages: list[Sent]
    starts_s: list[float]
    crashes: list[str]
    processor_s: float
