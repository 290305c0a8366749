"""Defines an incident and its file: JSON with one tick a line, compressed if the name ends in .gz.

A tick has only the fields that differ from the tick before.
"""

import gzip
import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, get_type_hints

import numpy as np
from numpy.typing import NDArray

from controller.replay.incidents.plain import from_plain, to_plain
from controller.runtime.documents import FILE_BYTES_MAX, load_json, read_file
from controller.runtime.files import PUBLIC_MODE, write_atomically
from controller.runtime.format_version import VERSION_KEY, check_version
from controller.views.past.episodes import Decision, decision_in
from metrics.errors import BadDataError
from metrics.excuses import Excused
from metrics.observation import CounterTraits, Counts, Floats, NodeId, PerNode, Servers, Topology
from state.journal.earlier_releases import with_stages
from state.journal.records import POLICY, IneffectiveIsolation, NodeRecord, StageRecord
from state.machine import event_fields as ev
from state.machine.event import Event
from state.machine.event_fields import is_a

# Version 3 lacks what chooses the servers, 2 also the stages, and 1 also optional fields of the observations.
VERSION = 4
TOLERANCE_S = 1.0  # readings within a second are stored as their sum, so a replay may decide a second apart


@dataclass(frozen=True, slots=True, eq=False)
class CounterContext:
    """What the detector knew besides a balancer's counters.

    Attributes:
        traits: of the counters.
        since_s, started_s: float64[N], the time since which each server has evidence, and at which it was started;
            minus infinity if that was before the incident. None for all.
        wider, warm_up_s, not_comparable: as in `Counts`.
    """

    traits: CounterTraits = field(default_factory=CounterTraits)
    since_s: Floats | None = None
    started_s: Floats | None = None
    wider: NDArray[np.int32] | None = None
    warm_up_s: PerNode | None = None
    not_comparable: Mapping[NodeId, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, eq=False)
class Tick:
    """One service at one tick; it has either `activity` or `counts`.

    Attributes:
        at_s: the source's time of day.
        topology: the servers.
        servers: what the balancer said; None before IACE governed, when only the detector learns from the counts.
        ahead_s: how far the governor's time was ahead of `at_s`.
        is_starting: whether IACE was still in the checks of its start.
        activity: float32[len(Count), N], what a balancer counted in the last `length_s`; `context` belongs to it.
        counts, excuses: the windows of requests from any other source, such as Prometheus.
    """

    at_s: float
    topology: Topology
    servers: Servers | None
    ahead_s: float = 0.0
    is_starting: bool = False
    context: CounterContext = field(default_factory=CounterContext)
    length_s: float = 1.0
    activity: NDArray[np.float32] | None = None
    counts: Counts | None = None
    excuses: Mapping[NodeId, Excused] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the policy decided about a server, and when by the governor's time; `at_s` is None without a decision."""

    decision: Decision
    at_s: float | None = None

    def agrees_with(self, other: Outcome) -> bool:
        """Whether it is the same decision within `TOLERANCE_S`; one without a time agrees at any time."""
        apart_s = 0.0 if self.at_s is None or other.at_s is None else abs(self.at_s - other.at_s)
        return self.decision is other.decision and round(apart_s, 3) <= TOLERANCE_S


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Incident:
    """The counts of one service before a decision about one of its servers.

    Attributes:
        server: the server that it is about.
        time: when, for readers.
        expected: what a replay should decide.
        dry_run: whether IACE only reported.
        settings: those that decide about this service, as tables of the configuration; see `settings.py`.
        records, left_in, stages: `nodes`, `spared` and `stages` of the `DurableState` at the first tick.
        ticks: oldest first.
    """

    server: str = ""
    time: str = ""
    expected: Outcome = Outcome(Decision.NONE)
    dry_run: bool = False
    settings: Mapping[str, Any] = field(default_factory=dict)
    records: Mapping[NodeId, NodeRecord] = field(default_factory=dict)
    left_in: Mapping[NodeId, IneffectiveIsolation] = field(default_factory=dict)
    ticks: Sequence[Tick] = ()
    stages: Mapping[NodeId, StageRecord] = field(default_factory=dict)


def outcome_in(events: Iterable[Event], server: str, near_s: float | None) -> Outcome:
    """The policy's decision about a server: its isolation nearest to `near_s`, or else when it was found bad."""
    server_events = [event for event in events if event.subject == server]
    by_policy = [
        event
        for event in server_events
        if event.by in (None, POLICY) and not (is_a(event, ev.IsolationIntended) and "approved_by" in event.data)
    ]
    outcomes = [Outcome(decision_in(event), event.at_s) for event in by_policy]
    decided = [outcome for outcome in outcomes if outcome.decision is not Decision.NONE]

    def rank(outcome: Outcome) -> tuple[float, bool]:
        distance_s = 0.0 if near_s is None or outcome.at_s is None else abs(outcome.at_s - near_s)
        return max(distance_s, TOLERANCE_S), outcome.decision is Decision.KEPT_IN_SERVICE

    return min(decided, key=rank, default=Outcome(Decision.NONE))


def write_incident(path: Path, incident: Incident, mode: int = PUBLIC_MODE) -> None:
    """Write the file, whole or not at all; raises `OSError`."""
    head = {VERSION_KEY: VERSION, "expected": to_plain(incident.expected), **to_plain(replace(incident, ticks=()))}
    lines = [f"{json.dumps(name)}: {json.dumps(value)}," for name, value in head.items()]
    ticks = ",\n".join(json.dumps(tick, separators=(",", ":")) for tick in _changes(incident.ticks))
    content = "\n".join(["{", *lines, '"ticks": [', ticks, "]}", ""]).encode()
    write_atomically(path, gzip.compress(content, compresslevel=6, mtime=0) if path.suffix == ".gz" else content, mode)


def read_incident(path: Path) -> Incident:
    """Read a file; raises `BadDataError` if it is no incident, or `NewerFormatError`."""
    try:
        content = read_file(path)
        if path.suffix == ".gz":
            content = zlib.decompressobj(wbits=31).decompress(content, FILE_BYTES_MAX)
        document = load_json(content)
        check_version(path, document, VERSION)
        ticks = tuple(_whole_ticks(document.pop("ticks")))
        document.setdefault("stages", with_stages({"nodes": document.get("records", {})})["stages"])
        incident: Incident = replace(from_plain(Incident, document), ticks=ticks)
    except (AttributeError, KeyError, OSError, OverflowError, TypeError, ValueError, zlib.error) as error:
        raise BadDataError(f"{path}: expected an incident as `iace explain --save` writes it: {error}") from error
    return incident


def _changes(ticks: Iterable[Tick]) -> Iterator[dict[str, Any]]:
    """The ticks as JSON values, each without the fields that have not changed."""
    current: dict[str, Any] = {}
    for tick in ticks:
        plain = {field.name: to_plain(getattr(tick, field.name)) for field in fields(tick)}
        yield {name: value for name, value in plain.items() if name not in current or current[name] != value}
        current = plain


def _whole_ticks(changes: Iterable[Mapping[str, Any]]) -> Iterator[Tick]:
    hints = get_type_hints(Tick)
    current: dict[str, Any] = {}
    for changed in changes:
        current |= {name: from_plain(hints[name], value) for name, value in changed.items() if name in hints}
        yield Tick(**current)
