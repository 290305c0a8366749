"""Declares the JSON document of `iace explain --at`."""

from collections.abc import Mapping
from typing import Any, TypedDict


class EventFields(TypedDict):
    """An event of the journal with its number, times and sentence."""

    seq: int
    at: str | None
    at_s: float
    time: str
    kind: str
    text: str
    data: Mapping[str, Any]


class Explanation(TypedDict):
    """What IACE did with a server at a past time."""

    server: str
    at: str | None
    time: str
    system: str
    decision: str  # "drain", "lower_weight", "kept_in_service" or "none"
    is_at_that_time: bool  # false if nothing was wrong then, and a problem within 15 minutes is explained instead
    not_governing: EventFields | None
    event: EventFields | None
    by: str | None
    finding: Mapping[str, Any] | None
    ended: EventFields | None
    lasted_s: float | None
    dry_run: bool
    safe_mode: str
    before: list[EventFields]
    refused: list[EventFields]
    followed: list[EventFields]
    other_times: list[EventFields]


class DecisionAt(TypedDict):
    """A decision about a server, and its time by the governor's clock."""

    decision: str
    at_s: float | None


class SavedIncident(TypedDict):
    """What `--save` has written, and what a replay of it decides."""

    file: str
    servers: int
    span_s: float
    was_recorded: bool
    expected: DecisionAt
    replayed: DecisionAt
    agrees: bool
