"""Reconstructs each isolation and each trial of a run from its events.

The journal has single events; reports need the whole isolation: the node, the reason, whether it was verified, and
whether the node is back. The timeline depends only on the events, so it is the same live, in a report and from an old
journal.

Events must be in the journal's order. Inconsistent events (an answer to an unknown key) are ignored.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from controller.views.report.blocked import Blocked
from controller.views.report.event_text import benefit, harm, why_refused
from state.journal.records import EXPIRY, POLICY
from state.machine.event import Event, EventKind
from state.nodes.verification import BACK_IN_SERVICE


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
    # Only `whole_isolations` and its users need these.
    is_next_step: bool = False  # it continues the node's isolation before it
    is_abandoned: bool = False
    approved_by: str | None = None
    harm: str | None = None  # the figures by which users fared worse, so that it was undone
    undone_at_s: float | None = None

    @property
    def verified(self) -> bool:
        """Whether the plant has confirmed the isolation."""
        return self.verified_at_s is not None

    def as_dict(self) -> dict[str, Any]:
        """The isolation as JSON values, without the optional fields that have no value."""
        optional = ("helped", "benefit", "weight_share")
        internal = ("is_next_step", "is_abandoned", "approved_by", "harm", "undone_at_s")
        values = {name: value for name, value in asdict(self).items() if name not in internal}
        return {name: value for name, value in values.items() if value is not None or name not in optional}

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


def whole_isolations(events: Iterable[Event]) -> list[Isolation]:
    """The isolations that were carried out or are under way, each once however many steps it took.

    Each has the start and the reason of its first step, and the weight and the end of its last one.
    """
    isolations: list[Isolation] = []
    latest: dict[str, int] = {}  # by node, the index of its last isolation
    for step in _isolations(events):
        had_effect = step.failure is None and (step.applied_at_s is not None or not step.is_abandoned)
        if step.is_next_step and step.node in latest:
            earlier = isolations[latest[step.node]]
            start = {name: getattr(earlier, name) for name in ("intended_at_s", "reason", "by", "approved_by")}
            helped = earlier.helped if step.helped is None else step.helped
            weight_share = step.weight_share if had_effect else earlier.weight_share
            isolations[latest[step.node]] = replace(step, **start, helped=helped, weight_share=weight_share)
        elif had_effect:
            latest[step.node] = len(isolations)
            isolations.append(step)
    return isolations


def undone_isolations(events: Sequence[Event]) -> dict[str, Any]:
    """How many of the policy's isolations an operator ended within `UNDONE_WITHIN_S`, and why, as JSON values."""
    restorations: list[Mapping[str, Any]] = [own.data for own in events if own.kind is EventKind.RESTORATION_INTENDED]
    by_operators = {
        (own["node"], own["reason"]) for own in restorations if own.get("by", POLICY) not in (POLICY, EXPIRY)
    }
    isolations = [item for item in whole_isolations(events) if item.by == POLICY]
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
        open_keys = [key for key, item in isolations.items() if item.node == node and item.out]
        carried_out = [key for key in open_keys if not isolations[key].is_abandoned]
        return (carried_out or open_keys or [""])[-1]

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


_WITH_KEY = (
    EventKind.ACTION_APPLIED,
    EventKind.ACTION_ABANDONED,
    EventKind.ISOLATION_VERIFIED,
    EventKind.ISOLATION_FAILED,
)


_Changes = Mapping[EventKind, Callable[[Mapping[str, Any], float], dict[str, Any]]]
# The fields of an isolation that an event changes, by its data and time.
_CHANGES: _Changes = {
    EventKind.ACTION_APPLIED: lambda _, at_s: {"applied_at_s": at_s},
    EventKind.ACTION_ABANDONED: lambda _data, _at_s: {"is_abandoned": True},
    EventKind.ISOLATION_VERIFIED: lambda _, at_s: {"verified_at_s": at_s},
    EventKind.ISOLATION_FAILED: lambda data, _: {"failure": data["reason"]},
    EventKind.RESTORATION_INTENDED: lambda data, at_s: {"return_reason": data["reason"], **_harm_done(data, at_s)},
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


def _harm_done(data: Mapping[str, Any], at_s: float) -> dict[str, Any]:
    """The fields of an isolation that this restoration undoes because users fared worse; none for another one."""
    if "harm_after_s" not in data:
        return {}
    figures = harm(data)
    return {"helped": False, "benefit": f"made users fare worse ({figures})", "harm": figures, "undone_at_s": at_s}


def _intended(data: Mapping[str, Any], at_s: float, probe: str | None) -> Isolation:
    names = ("key", "node", "cluster", "gravity", "reason", "offence", "until_s")
    return Isolation(
        **{name: data[name] for name in names},
        components=dict(data["components"]),
        probe=probe,
        intended_at_s=at_s,
        by=data.get("by", POLICY),
        weight_share=data.get("weight_share"),
        is_next_step=bool(data.get("is_next_step")),
        approved_by=data.get("approved_by"),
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
