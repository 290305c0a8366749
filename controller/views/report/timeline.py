"""Reconstructs each isolation and each trial of a run from its events.

The journal has single events; reports need the whole isolation: the node, the reason, whether it was verified, and
whether the node is back. The timeline depends only on the events, so it is the same live, in a report and from an old
journal.

Events must be in the journal's order. Inconsistent events (an answer to an unknown key) are ignored.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from controller.system.clock import utc_ns
from controller.system.data_dir import TELEMETRY
from controller.views.report.blocked import Blocked
from controller.views.report.event_text import benefit, harm, printable, sentence, why_refused
from metrics.errors import IaceError
from metrics.number_text import UNIX_FROM_S, moment, quantity
from metrics.time_text import date_time, duration, iso_time
from state.journal.records import EXPIRY, POLICY
from state.machine.event import Event, EventKind
from state.nodes.verification import BACK_IN_SERVICE

if TYPE_CHECKING:
    from state.journal.journal import Journal


@dataclass(frozen=True, slots=True)
class Isolation:
    """One isolation of one node, from the intent to the return."""

    key: str  # idempotency key of the intent
    # node, cluster: the isolated node
    node: str
    cluster: str
    gravity: float  # |g| at the time of the decision
    components: Mapping[str, float]  # h, q and k of the gravity vector
    reason: str  # the reason, as a sentence
    offence: int  # number of the node's isolations that count as offences, this one included
    probe: str | None  # the probe that made the node fail on purpose, or None
    # intended_at_s, applied_at_s, verified_at_s, restored_at_s: plant times; None if it has not happened
    intended_at_s: float
    until_s: float  # time limit, including the latest renewal
    applied_at_s: float | None = None
    verified_at_s: float | None = None
    restored_at_s: float | None = None
    renewals: int = 0  # verified renewals of the limit
    failure: str | None = None  # why it failed, or None
    return_reason: str | None = None  # why the node was restored, or None
    by: str = POLICY  # the policy, or the operator who isolated the node
    # whether the fleet had fewer bad requests afterwards; None if this was not judged
    helped: bool | None = None
    benefit: str | None = None  # the same as text, with the figures
    weight_share: float | None = None  # the share of its requests that it kept; None if it got none

    @property
    def verified(self) -> bool:
        """Whether the plant has confirmed the isolation."""
        return self.verified_at_s is not None

    def as_dict(self) -> dict[str, Any]:
        """The isolation as JSON values, without the optional fields that have no value."""
        optional = ("helped", "benefit", "weight_share")
        return {name: value for name, value in asdict(self).items() if value is not None or name not in optional}

    @property
    def out(self) -> bool:
        """True while the node is, or may be, isolated."""
        return self.restored_at_s is None and self.failure is None


@dataclass(frozen=True, slots=True)
class TrialSummary:
    """One parameter trial."""

    trial: int  # 1 for the first
    key: str  # idempotency key of the change
    # before, after: the parameters before and during the trial
    before: Mapping[str, float]
    after: Mapping[str, float]
    direction: str  # the tuner's rule that proposed it
    reason: str  # the reason for the trial
    # baseline, measured: means over the windows before and after; `measured` is None if the trial ended earlier
    baseline: Mapping[str, float]
    # started_at_s, applied_at_s, ended_at_s: plant times; None if it has not happened
    started_at_s: float
    measured: Mapping[str, float] | None = None
    applied_at_s: float | None = None
    ended_at_s: float | None = None
    outcome: str = "open"  # "open", "kept", "rolled_back" or "rollback_failed"
    rollback_reason: str | None = None  # why it was rolled back, or None
    # the diagnosed cause of the KPIs, with the evidence; see `state.tuner`
    diagnosis: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class Timeline:
    """The isolations, blocked wells and trials of a run, each in the order of their start."""

    isolations: tuple[Isolation, ...]
    blocked: tuple[Blocked, ...]
    trials: tuple[TrialSummary, ...]


def timeline(events: Iterable[Event]) -> Timeline:
    """Build the timeline from `events`."""
    events = list(events)
    blocked = (event for event in events if event.kind is EventKind.ISOLATION_BLOCKED)
    return Timeline(tuple(_isolations(events)), tuple(map(_blocked, blocked)), tuple(_trials(events)))


SUPERSEDED = "a later isolation has replaced it"  # the `return_reason` of a lower weight that was not enough
UNDONE_WITHIN_S = 900.0
ONLY_LOWER_WEIGHT = "too few servers would have remained, so it only got a lower weight"
AT_BALANCER = "put back into service at the load balancer, by an operator or a reload"


def undone_isolations(events: Sequence[Event]) -> dict[str, Any]:
    """How many of the policy's isolations an operator ended within `UNDONE_WITHIN_S`, and why, as JSON values."""
    restorations: list[Mapping[str, Any]] = [own.data for own in events if own.kind is EventKind.RESTORATION_INTENDED]
    by_operators = {
        (own["node"], own["reason"]) for own in restorations if own.get("by", POLICY) not in (POLICY, EXPIRY)
    }
    isolations = [item for item in _isolations(events) if item.by == POLICY and item.failure is None]
    reasons = Counter[str]()
    for item in isolations:
        if item.restored_at_s is None or item.restored_at_s - item.intended_at_s > UNDONE_WITHIN_S:
            continue
        if (item.node, item.return_reason) in by_operators:
            reasons[item.return_reason or "no reason given"] += 1
        elif item.return_reason == BACK_IN_SERVICE and item.restored_at_s < item.until_s:
            reasons[AT_BALANCER] += 1
    listed = [{"reason": reason, "times": times} for reason, times in reasons.most_common()]
    return {"times": reasons.total(), "of": len(isolations), "within_s": UNDONE_WITHIN_S, "reasons": listed}


def kept_in_service(events: Sequence[Event], iso: Callable[[float], str | None]) -> list[dict[str, Any]]:
    """The bad servers that a limit kept in service, once for each limit, with the latest time, as JSON values."""
    latest = {(item.subject, item.guard): (item.at_s, why_refused(item)) for item in timeline(events).blocked}
    for event in (own for own in events if own.kind is EventKind.ISOLATION_INTENDED and own.data.get("instead_of")):
        latest[str(event.data["node"]), str(event.data["instead_of"])] = event.at_s, ONLY_LOWER_WEIGHT
    return [
        {"node": node, "at": iso(at_s), "guard": guard, "reason": reason}
        for (node, guard), (at_s, reason) in latest.items()
    ]


def _blocked(event: Event) -> Blocked:
    data: Mapping[str, Any] = event.data
    figures = data["observed"], data["limit"], event.at_s, data.get("servers", 0)
    return Blocked(data["subject"], data["gravity"], str(data["guard"]), *figures)


def _isolations(events: Iterable[Event]) -> Iterable[Isolation]:
    isolations: dict[str, Isolation] = {}
    probes: dict[str, str] = {}  # by node, the open probe that made it fail
    renewals: dict[str, float] = {}  # new time limit by key of the renewal

    def latest(node: str) -> str:
        """The key of the isolation that is not over; "" without one."""
        return next((key for key, item in reversed(isolations.items()) if item.node == node and item.out), "")

    for event in events:
        data: Mapping[str, Any] = event.data
        match event.kind:
            case EventKind.PROBE_INTENDED:
                probes[data.get("node", "")] = data["probe"]
            case EventKind.PROBE_ENDED:
                probes = {node: probe for node, probe in probes.items() if probe != data["probe"]}
            case EventKind.ISOLATION_INTENDED:
                if (key := latest(data["node"])) and isolations[key].weight_share is not None:
                    isolations[key] = replace(isolations[key], restored_at_s=event.at_s, return_reason=SUPERSEDED)
                isolations[data["key"]] = _intended(data, event.at_s, probes.get(data["node"]))
            case EventKind.RENEWAL_INTENDED:
                renewals[data["key"]] = data["until_s"]
            case EventKind.RENEWAL_VERIFIED if key := latest(data["node"]):
                until_s = renewals.get(data["key"], isolations[key].until_s)
                isolations[key] = replace(isolations[key], until_s=until_s, renewals=isolations[key].renewals + 1)
            case kind if kind in _CHANGES:
                # The key of a failed renewal or restoration is not that of an isolation: the node is still isolated.
                key = data["key"] if kind in _WITH_KEY else latest(data["node"])
                if key in isolations:
                    isolations[key] = replace(isolations[key], **_CHANGES[kind](data, event.at_s))
    return isolations.values()


_WITH_KEY = (EventKind.ACTION_APPLIED, EventKind.ISOLATION_VERIFIED, EventKind.ISOLATION_FAILED)


_Changes = Mapping[EventKind, Callable[[Mapping[str, Any], float], dict[str, Any]]]
# The fields of an isolation that an event changes, by its data and time.
_CHANGES: _Changes = {
    EventKind.ACTION_APPLIED: lambda _, at_s: {"applied_at_s": at_s},
    EventKind.ISOLATION_VERIFIED: lambda _, at_s: {"verified_at_s": at_s},
    EventKind.ISOLATION_FAILED: lambda data, _: {"failure": data["reason"]},
    EventKind.RESTORATION_INTENDED: lambda data, _: {"return_reason": data["reason"], **_harm_done(data)},
    EventKind.ISOLATION_JUDGED: lambda data, _: {"helped": data["helped"], "benefit": benefit(data)},
    EventKind.RESTORATION_VERIFIED: lambda _, at_s: {"restored_at_s": at_s},
    EventKind.ISOLATION_EXPIRED: lambda data, at_s: {"return_reason": data["reason"], "restored_at_s": at_s},
    EventKind.NODE_TAKEN_OVER: lambda data, at_s: {"return_reason": data["reason"], "restored_at_s": at_s},
}
_TRIAL_CHANGES: _Changes = {
    EventKind.TRIAL_APPLIED: lambda _, at_s: {"applied_at_s": at_s},
    EventKind.TRIAL_KEPT: lambda data, at_s: {"outcome": "kept", "ended_at_s": at_s, "measured": data.get("measured")},
    EventKind.ROLLBACK_INTENDED: lambda data, _: {
        "rollback_reason": data["reason"],
        "measured": data.get("measured"),
    },
    EventKind.TRIAL_ROLLED_BACK: lambda _, at_s: {"outcome": "rolled_back", "ended_at_s": at_s},
    EventKind.ROLLBACK_FAILED: lambda _, at_s: {"outcome": "rollback_failed", "ended_at_s": at_s},
}


def _harm_done(data: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of an isolation that this restoration undoes because users fared worse; none for another one."""
    return {"helped": False, "benefit": f"made users fare worse ({harm(data)})"} if "harm_after_s" in data else {}


def _intended(data: Mapping[str, Any], at_s: float, probe: str | None) -> Isolation:
    names = ("key", "node", "cluster", "gravity", "reason", "offence", "until_s")
    return Isolation(
        **{name: data[name] for name in names},
        components=dict(data["components"]),
        probe=probe,
        intended_at_s=at_s,
        by=data.get("by", POLICY),
        weight_share=data.get("weight_share"),
    )


def _trials(events: Iterable[Event]) -> Iterable[TrialSummary]:
    trials: dict[int, TrialSummary] = {}
    for event in events:
        data: Mapping[str, Any] = event.data
        if event.kind is EventKind.TRIAL_STARTED:
            trials[data["trial"]] = TrialSummary(
                **{name: data[name] for name in ("trial", "key", "direction", "reason")},
                before=dict(data["from"]),
                after=dict(data["to"]),
                baseline=dict(data["baseline"]),
                started_at_s=event.at_s,
                diagnosis=data.get("diagnosis"),
            )
        elif event.kind in _TRIAL_CHANGES and data["trial"] in trials:
            trials[data["trial"]] = replace(trials[data["trial"]], **_TRIAL_CHANGES[event.kind](data, event.at_s))
    return trials.values()


SLACK_S = 2.0  # the two clocks are read one after the other, and a plant's ticks arrive irregularly
ANCHORS_MAX = 20_000
RESTART_S = 0.001  # between the last sample before a restart and the first one after it, which have the same plant time

# Plant times in JSON answers and reports. `since_s` is accompanied by `since`, its time of day.
_NAMES = ("at", "since", "from", "to", "until", "first", "last", "expires", "written", "started", "ended")
DATED = tuple(f"{name}_s" for name in _NAMES)


class PlantCalendar:
    """The times of day for one journal; events are added in its order, and any thread may read.

    The journal records plant seconds, which restart with the plant, stand still while the controller is down, and may
    be longer or shorter than real ones. With each event it also records the time of day, from which this module
    interpolates. There are two exceptions. A recording has its own dates. A simulated plant has no time of day, only
    its age: "+6 min 42 s" after its start, the same in every equal run.

    Args:
        events: the journal's, each with the time of day at which it was recorded.
        times: plant seconds with their Unix times, as `anchors` returned them earlier.

    Attributes:
        ahead_s: how far the clock for pauses and exemptions is ahead of the machine's, which may be set.
        system: the governed system, whose terms `sentence` uses.
    """

    def __init__(self, events: Iterable[tuple[Event, str]] = (), times: Iterable[tuple[float, float]] = ()) -> None:
        self.ahead_s = 0.0
        self.system = ""
        self._real = True  # the plant runs in real time
        self._anchors: tuple[list[float], list[float]] = ([], [])  # plant seconds, and the corresponding Unix times
        for event, wall_time in events:
            self.add(event, wall_time)
        if times := list(times):
            times, self._anchors = sorted([*times, *self.anchors]), ([], [])
            for at_s, unix_s in times:
                self.note(at_s, unix_s)

    @classmethod
    def of_recording(cls) -> Self:
        """The calendar of a recording, whose times are Unix times, or start anywhere."""
        calendar = cls()
        calendar._real = False
        return calendar

    def add(self, event: Event, wall_time: str) -> None:
        """Add an event with the time of day at which it was recorded; "" if that is unknown."""
        if event.kind in (EventKind.RUN_STARTED, EventKind.RESTARTED):
            self._real, self.system = _in_real_time(event), str(event.data.get("system", self.system))
        with suppress(ValueError):  # it is not part of the hash, so it may have been changed
            self.note(event.at_s, utc_ns(wall_time) / 1e9)

    @property
    def anchors(self) -> list[tuple[float, float]]:
        """Plant seconds with their Unix times, from which all others follow."""
        return list(zip(*self._anchors, strict=False))  # another thread may be adding one

    def note(self, at_s: float, unix_s: float) -> None:
        """Record that the plant's second `at_s` is now."""
        plant_s, ours_s = self._anchors
        if plant_s and (at_s < plant_s[-1] or abs(ours_s[-1] + at_s - plant_s[-1] - unix_s) <= SLACK_S):
            return
        if len(plant_s) >= ANCHORS_MAX:
            plant_s, ours_s = self._anchors = (plant_s[ANCHORS_MAX // 2 :], ours_s[ANCHORS_MAX // 2 :])
        ours_s.append(unix_s)
        plant_s.append(at_s)

    def unix_s(self, at_s: float) -> float | None:
        """Unix time of the plant's second `at_s`; None if it has none."""
        if not self._real:
            return at_s if at_s >= UNIX_FROM_S else None
        plant_s, ours_s = self._anchors
        if not plant_s:
            return None
        index = max(0, bisect_right(plant_s, at_s) - 1)
        if plant_s[index] < UNIX_FROM_S <= at_s:  # a fleet's time jumps from 0 to Unix time with its first measurement
            return at_s
        pace = _pace(plant_s, ours_s, index) if at_s >= plant_s[0] else 1.0
        return ours_s[index] + (at_s - plant_s[index]) / pace

    def sample_unix_s(self, at_s: float) -> float | None:
        """The same for a stored sample: one at the plant second of a restart was taken before it."""
        unix_s = self.unix_s(at_s - RESTART_S)
        return None if unix_s is None else round(unix_s + RESTART_S, 6)

    def sample_s(self, at_s: float) -> float:
        """The plant second at which to store a new sample, so that `sample_unix_s` returns its time."""
        plant_s, _ = self._anchors
        return at_s + RESTART_S if plant_s and plant_s[-1] == at_s else at_s

    def plant_s(self, unix_s: float) -> float | None:
        """The plant's second at a Unix time; None if it has none."""
        plant_s, ours_s = self._anchors
        if not self._real or not plant_s:
            return None
        index = max(0, bisect_right(ours_s, unix_s) - 1)
        plant_time_s = plant_s[index] + (unix_s - ours_s[index]) * _pace(plant_s, ours_s, index)
        return min(plant_time_s, plant_s[index + 1]) if index + 1 < len(plant_s) else plant_time_s

    def written_s(self, event: Event, wall_time: str) -> float | None:
        """Unix time of an event, from its own record if possible; None if it has none."""
        if self._real:
            with suppress(ValueError):
                return utc_ns(wall_time) / 1e9
        return self.unix_s(event.at_s)

    def text(self, at_s: float) -> str:
        """The time for display: "2026-01-31 12:00:00Z", or "+6 min 42 s" after the start of a run in virtual time."""
        unix_s = self.unix_s(at_s)
        if unix_s is not None:
            return date_time(unix_s)
        return moment(at_s) if self._real else f"+{duration(at_s)}"

    def text_to_hash(self, at_s: float) -> str:
        """The time in a text whose hash is in the journal: for virtual time this format must never change."""
        unix_s = self.unix_s(at_s)
        return f"{quantity(at_s)} s" if unix_s is None else date_time(unix_s)

    def iso(self, at_s: float) -> str | None:
        """The time as ISO 8601 in UTC; None if there is none."""
        return _iso(self.unix_s(at_s))

    def event_iso(self, event: Event, wall_time: str) -> str | None:
        """The time of an event as ISO 8601."""
        return _iso(self.written_s(event, wall_time))

    def event_text(self, event: Event, wall_time: str) -> str:
        """The time of an event for display."""
        unix_s = self.written_s(event, wall_time)
        return self.text(event.at_s) if unix_s is None else date_time(unix_s)

    def sentence(self, event: Event) -> str:
        """An event as one line of text, with times of day."""
        return printable(sentence(event, self.text, self.system))

    def dated(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """`fields` with the time of day added to each of its plant times: "until" for "until_s"."""
        moments = {name.removesuffix("_s"): fields[name] for name in DATED if name in fields}
        limits = {name: fields.get(f"{name}_clock_s") for name in ("from", "until")}  # these do not depend on the plant
        return {
            **fields,
            **{name: self.iso(at_s) if at_s else None for name, at_s in moments.items()},
            **{name: _iso(clock_s - self.ahead_s) for name, clock_s in limits.items() if clock_s is not None},
        }

    def times(self, document: object) -> dict[str, str]:
        """The time of day of each plant time in a JSON document, by plant time."""
        times = {str(at_s): self.iso(at_s) for at_s in sorted(set(_plant_times(document)))}
        return {at_s: text for at_s, text in times.items() if text is not None}


def _pace(plant_s: Sequence[float], ours_s: Sequence[float], index: int) -> float:
    """How many plant seconds passed per real second after an anchor: more than one if the plant's clock runs fast.

    Fewer do not mean a slow clock, but time without a controller, which passed just before the next anchor.
    """
    if index + 1 >= len(plant_s) or ours_s[index + 1] <= ours_s[index]:
        return 1.0
    return max(1.0, (plant_s[index + 1] - plant_s[index]) / (ours_s[index + 1] - ours_s[index]))


def calendar_of(path: Path, journal: "Journal | None" = None) -> PlantCalendar:
    """The calendar of a stored journal, and of the telemetry beside it, which continues after the last event.

    Args:
        path: the path of the journal.
        journal: an open journal, if it is stored elsewhere; it is closed afterwards.

    Raises:
        BadDataError: there is no journal, or it is damaged.
    """
    from metrics.store.sqlite import SqliteStore  # noqa: PLC0415 - the report on a log does without stores
    from state.journal.journal import Journal  # noqa: PLC0415 - the same

    with closing(journal or Journal(path, read_only=True)) as opened:
        events = [(entry.event, entry.wall_time) for entry in opened.entries()]
    calendar, telemetry = PlantCalendar(events), path.with_name(TELEMETRY)
    with suppress(IaceError):  # without it the events are sufficient
        if telemetry.exists():
            with closing(SqliteStore(telemetry)) as store:
                calendar = PlantCalendar(events, store.times_of_day())
                newest = [sample.at_ns for name in store.series()[:1] if (sample := store.latest(name)) is not None]
                files = [telemetry, telemetry.with_name(f"{TELEMETRY}-wal")]
                written_s = max(file.stat().st_mtime for file in files if file.exists())
            newest_s = max(newest, default=0) / 1e9
            # Data cannot be written before it exists: the clock runs fast.
            if (calendar.unix_s(newest_s) or 0.0) > written_s:
                calendar.note(newest_s, written_s)
    return calendar


def _plant_times(value: object) -> Iterator[float]:
    if isinstance(value, Mapping):
        for name, item in value.items():
            if isinstance(item, float) and (name in DATED or str(name).endswith("_at_s")):
                yield item
            else:
                yield from _plant_times(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _plant_times(item)


def _iso(unix_s: float | None) -> str | None:
    try:
        return None if unix_s is None else iso_time(unix_s)
    except (OverflowError, ValueError):  # a clock without a valid time
        return None


def _in_real_time(beginning: Event) -> bool:
    """Whether the plant runs in real time: not if it is simulated or recorded."""
    # A daemon runs any plant in real time.
    return bool(beginning.data.get("real_time", True)) or "reason" in beginning.data
