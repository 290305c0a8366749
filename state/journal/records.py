"""Defines the records of the durable state: nodes, pending actions, pauses, exemptions and trials.

Times are plant seconds. A time limit set by an operator also has its end as Unix time, which takes precedence if it is
known: a plant's seconds may be longer or shorter than real ones, and stand still while the controller is down.
`DurableState` holds the records, and only `replay.py` changes them.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from enum import StrEnum
from typing import Any, NewType, Self, TypedDict

from metrics.parameters import Parameters
from state.action import ApplyParameters, ExemptionKind, Reply
from state.journal.baseline_records import Baseline
from state.journal.cluster_records import ClusterHarm
from state.journal.repair_records import OUT_OF_SERVICE, UNDER_WAY, FailedProgram, RepairRecord
from state.machine.event import Event, EventKind, Phase
from state.machine.return_causes import NEEDED_CAUSES
from state.machine.server_machine import ISOLATED, Stage, Trigger
from state.machine.state_machine import PhaseMachine

Actor = NewType("Actor", str)  # who acted, as journaled; use `operator` for persons, whose names may equal these
POLICY = Actor("policy")  # on evidence
EXPIRY = Actor("expiry")  # a time limit has passed
TRIAL = Actor("trial")  # a trial has changed its proposal's status
OTHERS = Actor("others")  # a person or a program at the governed system


def operator(name: str) -> Actor:
    """The operator of that name, made distinct from the actors above."""
    return Actor(f"operator {name}" if name in (POLICY, EXPIRY, TRIAL, OTHERS) else name)


# Directions of a trial.
SEARCH = "search"  # it finds its values by the KPIs alone
APPROVED_SEARCH = "approved_search"  # a whole search that a person has approved, from its first step on
SUBMITTED = "submitted"  # the values are a person's or an agent's
GRAY_BOX = "gray_box"
FORECAST = "forecast"  # couplings for the time when a drift would have broken a limit
ALPHA = "alpha"
IMPROVEMENT = "improvement"
RELAX = "relax"  # a search while the limits hold: towards the usual values, or towards preferred ones
RETURN = "return"  # to the usual values
UNDO = "undo"  # to the usual values too, because the cluster has done worse with those of healing
# Tried while all KPIs are healthy, so a failed trial is no failure to heal.
OPTIONAL_TRIALS = frozenset({ALPHA, FORECAST, IMPROVEMENT, RELAX, RETURN, UNDO})
MODELLED = frozenset({GRAY_BOX, IMPROVEMENT})  # proposed by the model; their results change its trust


def left_s(until_s: float, until_clock_s: float | None, now_s: float, clock_s: float | None) -> float:
    """Remaining time: by the wall clock if the end is known there, else in plant seconds."""
    return until_s - now_s if until_clock_s is None or clock_s is None else until_clock_s - clock_s


class NodeStatus(StrEnum):
    """The name of a node's stage in the API, the metrics and snapshots. It is computed, and no decision reads it.

    ISOLATING says that a step is under way. SUSPECT and UNSEEN describe the evidence about a node that serves.
    """

    HEALTHY = "healthy"
    SUSPECT = "suspect"
    ISOLATING = "isolating"
    ISOLATED = "isolated"
    PROBATION = "probation"
    UNSEEN = "unseen"


OUT = (NodeStatus.ISOLATING, NodeStatus.ISOLATED)  # a step can take effect before an observation shows it


def status_in(stage: Stage) -> NodeStatus:
    """The status of a node that has entered this stage."""
    if stage in ISOLATED:
        return NodeStatus.ISOLATED
    return NodeStatus.PROBATION if stage is Stage.PROBATION else NodeStatus.HEALTHY


@dataclass(slots=True)
class StageRecord:
    """The stage of a node that is not simply serving. Only the machine changes it.

    Attributes:
        stage: see `server_machine.py`.
        cause: the `Origin` of the step or the `ReturnCause` of the return that has led there, or else the `Trigger`.
        owner: who has brought it there.
    """

    stage: Stage
    cause: str
    owner: Actor

    def on_entry(self, *, cause: str, owner: str) -> None:
        """Note why the node has entered its stage."""
        self.cause = cause
        self.owner = Actor(owner)


class IntentKind(StrEnum):
    """The purpose of an action on a node."""

    ISOLATE = "isolate"
    RENEW = "renew"
    RESTORE = "restore"


@dataclass(slots=True)
class NodeRecord:
    """The figures of a node that is isolated, on probation or has offences. `StageRecord` says which of these holds.

    Attributes:
        since_s: plant time of its latest step, its return, or the end of its probation.
        isolated_s: plant time of its latest isolation.
        until_s: time limit of that isolation.
        offences: faults for which the policy has isolated it; they are forgiven on healthy evidence.
        relapses: failed probations that were no offence, since one was last forgiven; None without any.
        backoff_s: minimum duration of that isolation.
        by: the policy, or the operator who isolated it, whose isolation ends manually or by its time limit.
        flapping: True while it is isolated for too many offences; only an operator can restore it.
        clean_below: only in journals of earlier versions.
        until_clock_s: end of an operator's isolation, as Unix time; else None.
        signals: signals by which it was far worse than its peers; the first judges the isolation; None if
            the isolation is not judged, or has been.
        share_before, share_without: the service's share of bad requests by that signal when the isolation began, with
            and without this node.
        service: the service that it belongs to; None if there is a single one.
        harm: how much its requests suffered when it was isolated, see `state.nodes.isolation.harm`; None if unknown.
        weight_share: the share of its usual requests that it keeps, if its latest isolation is a reduction of its
            weight; None for a drain.
        fault_signal, fault_share: the signal for which it was reduced, and its share of bad requests at the time.
        target_share: the share that it is to get once its peers have room; None if their room does not limit it.
        zone: the zone with which it was reduced; None if the fault is its own.
        to_backup: True if it served alone, and was drained in favour of a backup; else None.
        earned_share: the share of its usual requests that it has earned on probation, or that its peers need of it;
            None before the first step.
        for_repair_of: the other server whose repair it was drained for; None if it was isolated for itself.
        was_starting: True if a start may have caused this isolation; else None.
        replaces_first: whether it serves until its replacement is ready; None if it gets no replacement.
        lacks_room: True if its service may not cope without it even until a replacement has started; else None.
        is_own_fault: True if its fault was proven to be no client's at its latest step; else None.
        baseline: the figures from before the first step, until its probation ends; None unless the policy judges them.
    """

    since_s: float
    isolated_s: float = 0.0
    until_s: float = 0.0
    offences: int = 0
    backoff_s: float = 0.0
    by: Actor = POLICY
    flapping: bool = False
    clean_below: float | None = None
    until_clock_s: float | None = None
    signals: Sequence[str] | None = None
    share_before: float | None = None
    share_without: float | None = None
    service: str | None = None
    harm: float | None = None
    weight_share: float | None = None
    fault_signal: str | None = None
    fault_share: float | None = None
    target_share: float | None = None
    zone: str | None = None
    to_backup: bool | None = None
    earned_share: float | None = None
    for_repair_of: str | None = None
    was_starting: bool | None = None
    replaces_first: bool | None = None
    lacks_room: bool | None = None
    baseline: Baseline | None = None
    relapses: int | None = None
    is_own_fault: bool | None = None

    @property
    def isolations(self) -> int:
        """The recent isolations by the policy, which lengthen the back-off."""
        return self.offences + (self.relapses or 0)

    @property
    def has_other_services(self) -> bool:
        """Whether other services may be governed beside its own: the journal names none for a single one."""
        return bool(self.service)

    @property
    def is_reduced(self) -> bool:
        """Whether its latest step is a lower weight, which leaves it some requests. That step may have ended."""
        return self.weight_share is not None

    def withdraw_isolation(self) -> None:
        """Count one isolation less, because the latest was a mistake."""
        if self.relapses:
            self.relapses = self.relapses - 1 or None
        else:
            self.offences = max(0, self.offences - 1)

    def forget_figures(self) -> None:
        """Note that the result of its latest isolation can no longer be judged."""
        self.signals = self.share_before = self.share_without = None

    def left_s(self, now_s: float, clock_s: float | None) -> float:
        """How long its isolation still lasts; 0 or less once it is over."""
        return left_s(self.until_s, self.until_clock_s, now_s, clock_s)


@dataclass(slots=True)
class IneffectiveIsolation:
    """A bad node that stays in service for some time because isolating it, or a peer, did not help.

    Attributes:
        cluster: its group.
        signals: the signals by which it is bad; it is isolated for any other.
        since_s, until_s: plant times.
        before, after: the whole fleet's share of bad requests by the first signal, when the isolation began and the
            latest before it ended.
        well_below: the share below which the cause counts as gone; journals have it under this name.
        back_s: when the node returned; None before that, and for a node that was never isolated.
        moved_from: the node from which the errors moved to this one when it was drained; None if they were shared.
        good_after: the good answers a second to which the isolation had lowered the service; None without such harm.
        moved_rate: the bad requests a second that moved; None if none did.
        is_unproven: True if the isolation has ended only because a client may have caused the failures.
        cluster_harm: how a QECS cluster has fared without this node; None for a server.
        lost_share: the share of requests that users lost at the other servers after the isolation, if that was the
            harm; else None.
    """

    cluster: str
    signals: Sequence[str]
    since_s: float
    until_s: float
    before: float
    after: float
    well_below: float
    back_s: float | None = None
    moved_from: str | None = None
    good_after: float | None = None
    moved_rate: float | None = None
    is_unproven: bool | None = None
    cluster_harm: ClusterHarm | None = None
    lost_share: float | None = None


@dataclass(slots=True)
class Precaution:
    """A lower weight for some seconds, at the first sign of a fault; `until_s` is plant time."""

    key: str
    weight_share: float
    until_s: float


@dataclass(slots=True)
class Intent:
    """An action on a node whose effect has not been read back yet.

    Attributes:
        trigger, cause, owner: those of the move that its verification is; None for a renewal.
        previous_record, previous_precaution: what a step has replaced; they hold again if it fails.
    """

    key: str
    kind: IntentKind
    node: str
    at_s: float
    until_s: float
    reply: Reply | None = None
    cause: str | None = None
    owner: Actor | None = None
    previous_record: NodeRecord | None = None
    previous_precaution: Precaution | None = None
    trigger: Trigger | None = None


@dataclass(slots=True)
class PauseRecord:
    """An operator's pause; `acknowledged` once it has begun."""

    by: str
    reason: str
    since_s: float
    until_s: float
    acknowledged: bool = False
    until_clock_s: float | None = None

    def left_s(self, now_s: float, clock_s: float | None) -> float:
        """How long it still lasts; 0 or less once it is over."""
        return left_s(self.until_s, self.until_clock_s, now_s, clock_s)


@dataclass(slots=True)
class AcceptedSlowness:
    """Lasting slowness of a service that a person, or the passing of a day, has made its new normal.

    Attributes:
        by: the person, or `EXPIRY`.
        at_s: the plant time of that decision.
        measured_at_s: the time of `time_ms`, by the clock of the source.
        time_ms, before_ms: the response time then, and before it became slow.
    """

    by: Actor
    at_s: float
    measured_at_s: float
    time_ms: float
    before_ms: float


@dataclass(slots=True)
class ServiceRecord:
    """The state of one service, if there are several; for a single one it is in `DurableState`.

    Attributes:
        tokens: isolation tokens left in its bucket at `tokens_at_s`; None before the first isolation.
        pause: the pause of this service.
        deployment: the rolling deployment that its pipeline has announced.
        accepted: the slowness that was last accepted as its new normal.
    """

    tokens: float | None = None
    tokens_at_s: float = 0.0
    pause: PauseRecord | None = None
    deployment: PauseRecord | None = None
    accepted: AcceptedSlowness | None = None


@dataclass(slots=True)
class LoadLimit:
    """The requests a second at each server that overloaded a group, a request's harm before, and the plant time."""

    rate: float
    harm_s: float
    since_s: float


@dataclass(slots=True)
class IsolationRequest:
    """An isolation that waits for an operator's approval.

    Attributes:
        reason: what is wrong with the node.
        since_s, until_s: plant times at which it was requested, and at which it expires.
        service, cluster: where the node belongs.
        weight_share: the share of its usual requests that it would keep; None if it would be drained.
        servers: if the request is to leave a whole zone, the nodes of that zone; else None.
        to_backup: as in `NodeRecord`.
        to_cordon: True if the request is to cordon a bad host; else None.
    """

    reason: str
    since_s: float
    until_s: float
    service: str
    cluster: str
    weight_share: float | None = None
    servers: Sequence[str] | None = None
    to_backup: bool | None = None
    to_cordon: bool | None = None


@dataclass(slots=True)
class BadHost:
    """A node of Kubernetes that gets no replacements.

    Attributes:
        service: one of the services with bad pods there.
        reason: what is wrong with it.
        until_s: plant time at which it is tried again, and its cordon ends.
        cordoned_by: the policy, or the operator who approved its cordon; None if none is wanted.
        is_cordoned: whether that cordon was read back.
    """

    service: str
    reason: str
    until_s: float
    cordoned_by: Actor | None = None
    is_cordoned: bool = False


@dataclass(slots=True)
class ZoneShift:
    """A bad zone whose requests are moved to the other zones of its service.

    Attributes:
        service: the service that it belongs to.
        by: the policy, or the operator who approved it.
        reason: what is wrong with the zone.
        since_s: plant time of the decision.
        fault_signal, fault_share: the signal by which it is bad, and its share of bad requests at the time.
    """

    service: str
    by: Actor
    reason: str
    since_s: float
    fault_signal: str
    fault_share: float


@dataclass(slots=True)
class Exemption:
    """A node's exemption from isolation, with its begin and end."""

    kind: ExemptionKind
    owner: str
    reason: str
    from_s: float
    until_s: float
    from_clock_s: float | None = None
    until_clock_s: float | None = None

    def begins_in_s(self, now_s: float, clock_s: float | None) -> float:
        """How long it is until it begins; 0 or less once it has begun."""
        return left_s(self.from_s, self.from_clock_s, now_s, clock_s)

    def left_s(self, now_s: float, clock_s: float | None) -> float:
        """How long it is until it ends; 0 or less once it is over."""
        return left_s(self.until_s, self.until_clock_s, now_s, clock_s)

    def holds(self, now_s: float, clock_s: float | None) -> bool:
        """Whether the node is exempt now."""
        return self.begins_in_s(now_s, clock_s) <= 0 < self.left_s(now_s, clock_s)


UNREAD_MAX_S = 120.0  # after a step; a value that first shows later than that may be a person's


class RollbackFault(StrEnum):
    """The cause of a rollback: the values, the plant that did not apply them, or neither."""

    VALUES = "values"
    PLANT = "plant"
    NEITHER = "nobody"


@dataclass(slots=True)
class Trial:
    """An open parameter trial.

    Attributes:
        number: 1 for the first.
        key: idempotency key of the change.
        previous: the last good parameters, which a rollback restores.
        proposed: the parameters on trial.
        direction: the rule of the tuner that proposed it.
        baseline: the KPIs before the change.
        applied: True once the change was read back.
        applied_s: plant time of that.
        rollback_key: set once a rollback is intended.
        rollback_s: plant time of that.
        fault: why it is rolled back; see `RollbackFault`.
        proposal: the approved proposal that it carries out, or None.
        superseded: the step before `proposed`, until `proposed` is read back.
        former_targets: earlier values of `previous`, which has since taken up what somebody else has set.
        requested: what IACE has written, if the plant has made `proposed` of that, as by rounding.
        sent_clock_s: Unix time of the latest step; None in virtual time.
    """

    number: int
    key: str
    previous: Mapping[str, float]
    proposed: Mapping[str, float]
    direction: str
    baseline: Mapping[str, float]
    started_s: float
    applied: bool = False
    applied_s: float = 0.0
    rollback_key: str | None = None
    rollback_s: float = 0.0
    fault: RollbackFault | None = None
    proposal: str | None = None
    superseded: Mapping[str, float] | None = None
    former_targets: tuple[Mapping[str, float], ...] = ()
    requested: Mapping[str, float] | None = None
    sent_clock_s: float | None = None

    @property
    def is_search(self) -> bool:
        """Whether the search chooses its further steps, and judges it."""
        return self.direction == APPROVED_SEARCH or (self.direction in (SEARCH, RELAX) and self.proposal is None)

    def own_settings(self) -> tuple[Mapping[str, float], ...]:
        """The settings that the plant may have because of this trial."""
        return *filter(None, (self.proposed, self.superseded, self.requested)), *self.former_targets

    def changed_names(self) -> set[str]:
        """The parameters that may have another value than before the trial."""
        settings = self.own_settings()
        return {name for name, value in self.previous.items() if any(own.get(name, value) != value for own in settings)}

    def if_readable(self, present: Parameters | None) -> Parameters | None:
        """The `present` parameters; None if one that the trial has changed is missing. Others count as they were."""
        if present is None or not self.changed_names() <= present.keys():
            return None
        return present if self.previous.keys() <= present.keys() else Parameters.of({**self.previous, **present})

    def latest_step(self) -> tuple[Mapping[str, float], Mapping[str, float]]:
        """The values before and after a step that has not been read back."""
        return self.superseded or (*self.former_targets, self.previous)[0], self.proposed

    def rollback(self, key: str, clock_s: float | None) -> ApplyParameters:
        """The action that takes the trial's own values back at this Unix time."""
        unread = self.latest_step() if not self.applied and is_recent_step(self.sent_clock_s, clock_s) else None
        return ApplyParameters(key, Parameters.of(self.previous), self.own_settings(), unread)


def is_recent_step(sent_clock_s: float | None, clock_s: float | None) -> bool:
    """Whether a step is so recent that values which nobody has read still count as its own, not as a person's."""
    return sent_clock_s is not None and clock_s is not None and clock_s - sent_clock_s <= UNREAD_MAX_S


RECORDS_KEPT = 256  # above this number the oldest closed ones are dropped; the journal keeps them


class ProposalStatus(StrEnum):
    """The status of a proposal."""

    PROPOSED = "proposed"
    APPROVED = "approved"
    REJECTED = "rejected"
    EXPIRED = "expired"
    APPLIED = "applied"
    VERIFIED = "verified"
    ROLLED_BACK = "rolled_back"
    KEPT = "kept"
    ROLLBACK_FAILED = "rollback_failed"


OPEN = frozenset({ProposalStatus.PROPOSED, ProposalStatus.APPROVED})


@dataclass(slots=True)
class ProposalRecord:
    """One proposal.

        proposed -> approved | rejected | expired    an operator decides, or the time limit passes
        approved -> applied | expired                its trial starts, or a reload applies its settings
        applied  -> verified | rolled_back           its trial succeeds or fails; its settings are kept or changed back
        applied  -> kept | rollback_failed           its values stay without proof, or cannot be taken back

    A proposal without parameters and settings is carried out manually. IACE cannot see that, so the proposal expires.

    Attributes:
        id: its id, which also names its document.
        status: its status.
        sha256: of the bytes of its document.
        since_s: plant time at which it took that status.
        written_s: plant time at which it was written.
        expires_s: plant time after which it can neither be decided nor applied; None for never.
        parameters: the parameters that its trial would change, with their new values; None if it needs no trial.
        previous: all parameters at the time of the proposal.
        direction: the rule that found the parameters, see `state.journal.records.Trial`.
        settings: maps the path of each setting to the proposed value; None if no reload carries it out.
        trial: its trial, once it has started.
        by: the source of its status: an operator, a reload, its trial, or the controller itself.
        reason: the reason, as text.
        approved_by: the operator who approved it.
        kpis_before, kpis_after: the means before its trial and in it; None until the trial has measured them.
    """

    id: str
    status: ProposalStatus
    written_s: float
    expires_s: float | None = None
    parameters: Mapping[str, float] | None = None
    previous: Mapping[str, float] | None = None
    direction: str = ""
    settings: Mapping[str, Any] | None = None
    trial: int | None = None
    by: str = ""
    reason: str = ""
    approved_by: str = ""
    sha256: str = ""
    since_s: float = 0.0
    kpis_before: Mapping[str, float] | None = None
    kpis_after: Mapping[str, float] | None = None

    def move(self, status: ProposalStatus, at_s: float, *, actor: str, reason: str) -> None:
        """Set its status, or update the reason for the present one."""
        self.status = status
        self.since_s = at_s
        self.by = actor
        self.reason = reason
        if status is ProposalStatus.APPROVED:
            self.approved_by = actor

    @property
    def open(self) -> bool:
        """Whether it may still be carried out."""
        return self.status in OPEN

    @property
    def over(self) -> bool:
        """Whether its status is final."""
        return not (self.open or self.status is ProposalStatus.APPLIED)

    def awaits_decision(self, now_s: float) -> bool:
        """Whether it may be approved or rejected."""
        return self.status_at(now_s) is ProposalStatus.PROPOSED

    def status_at(self, now_s: float) -> ProposalStatus:
        """Its status; expired if it is overdue, even before a tick has recorded that."""
        return ProposalStatus.EXPIRED if self.overdue(now_s) else self.status

    def overdue(self, now_s: float) -> bool:
        """Whether its time limit has passed before it was applied."""
        return self.open and self.expires_s is not None and now_s >= self.expires_s


ADDED = (  # to records since version 4
    "accepted",
    "clean_below",
    "kpis_before",
    "kpis_after",
    "from_clock_s",
    "until_clock_s",
    "signals",
    "share_before",
    "share_without",
    "service",
    "harm",
    "moved_from",
    "moved_rate",
    "is_unproven",
    "lost_share",
    "baseline",
    "of_cluster",
    "cluster_harm",
    "relapses",
    "weight_share",
    "fault_signal",
    "fault_share",
    "target_share",
    "zone",
    "servers",
    "to_backup",
    "to_cordon",
    "replaces_first",
    "lacks_room",
    "for_repair_of",
    "was_starting",
    "neighbours",
    "start_timeout_s",
    "ran_s",
    "has_worked",
    "has_restarted",
    "was_stopped",
    "failed_probe",
    "checksum",
    "cause",
    "owner",
    "previous_record",
    "previous_precaution",
    "trigger",
    "resets",
    "reset_s",
    "acts_until_s",
    "requested",
    "sent_clock_s",
    "remedies",
    "receipt",
    "vanished",
    "lowest",
    "highest",
    "bounded_s",
    "bounded_until_s",
)


@dataclass(frozen=True, slots=True)
class TunedParameter:
    """A parameter that healing has changed."""

    usual: float  # its value before that
    healed: float  # the value that healing has left it at


# For each KPI and parameter, the usual value and the one that has healed.
RemediesByKpi = dict[str, dict[str, list[float]]]


class Receipt(TypedDict):
    """What a search has done. Both ranges are shares of the violation that the usual values would have had."""

    steps: int
    cost: list[float]
    gain: list[float]


@dataclass(frozen=True, slots=True)
class VanishedKpis:
    """KPIs that have vanished after a step, and the bounds that follow if they return once it is taken back."""

    kpis: list[str]
    lowest: Mapping[str, float]
    highest: Mapping[str, float]
    at_s: float
    clock_s: float | None = None


@dataclass(slots=True)
class HealingRecord:
    """The cluster before IACE changed its parameters, and what all trials since have shown.

    Attributes:
        violation: the mean violation of the limits before them.
        tolerated: a violation that stays above this one undoes healing.
        changed_s: plant time at which a trial last changed a parameter; None if none has.
        delay_ticks: how late the cluster has responded to the latest search; None if that is unknown.
        debt: what the looks of the search have cost beyond its budget.
        suspected, suspected_violation: values that were undone, until it is known whether they were the cause.
        harmful, reviewed_s: values that were the cause, and the plant time at which that was found.
        shows_late: whether the cluster was late to show the latest step that was read back; None before the first.
        unseen_until_s: no trial starts before this plant time, because an accepted step has not shown and still may.
        acts_until_s: the plant time until which a late cluster may show the values of a trial that was rolled back.
        resets, reset_s: how often in a row something else has set IACE's values back, and the plant time of the last.
        remedies: the values that have healed each KPI.
        receipt: what the latest search has cost and gained.
        vanished: KPIs that have vanished after a step, until it is known whether that was the cause.
        lowest, highest: the values beyond which KPIs have vanished.
        bounded_s, bounded_until_s: the plant times from which and until which those are avoided.
    """

    violation: float
    tolerated: float
    changed_s: float | None = None
    delay_ticks: int | None = None
    debt: float = 0.0
    suspected: Mapping[str, float] | None = None
    suspected_violation: float = 0.0
    harmful: Mapping[str, float] | None = None
    reviewed_s: float = 0.0
    shows_late: bool | None = None
    unseen_until_s: float = 0.0
    resets: int | None = None
    reset_s: float | None = None
    acts_until_s: float | None = None
    remedies: RemediesByKpi | None = None
    receipt: Receipt | None = None
    vanished: VanishedKpis | None = None
    lowest: Mapping[str, float] | None = None
    highest: Mapping[str, float] | None = None
    bounded_s: float | None = None
    bounded_until_s: float | None = None


@dataclass(slots=True)
class GroupState:
    """The trials of one group of parameters. `DurableState` describes the fields, and has those of the group ""."""

    trial: Trial | None = None
    failed_rollback: Trial | None = None
    healing: HealingRecord | None = None
    failed_trials: int = 0
    exhaustions: int = 0
    exhausted_until_s: float = 0.0
    trial_tokens: float | None = None
    trial_tokens_at_s: float = 0.0
    last_direction: str = ""
    last_kept: bool = False


HEALING_GROUP = "healing_group"  # in the data of an event that concerns one of several groups
STATE_VERSION = 14  # of the fields and the effect of events; snapshots of other versions cannot be compared


@dataclass(slots=True)
class DurableState:
    """The whole durable state.

    Only `replay.apply` changes it. Moving averages and confirmation counters are not part of it: they start empty.

    Attributes:
        machine: the phase, moved along the table.
        epoch: the fencing epoch of every action.
        nodes: records of all nodes that are isolated, on probation or have offences, by name.
        intents: actions in flight, by idempotency key.
        wells: nodes and clusters in service that are confirmed to be bad.
        blocked: maps a bad node to the guard that last forbade its isolation.
        actions: number of actions intended so far; it is part of their keys.
        tokens: isolation tokens left in the bucket at `tokens_at_s`; None before the first isolation.
        trial: the open trial.
        failed_rollback: a trial whose rollback has failed, and is repeated until it works or SAFE_MODE is left.
        trials: trials started so far.
        failed_trials: in a row that were rolled back, or kept without helping, since the last exhaustion.
        trust: trust in the tuner's model: share of its largest step that a proposal may use.
        exhaustions: times in a row that healing gave up.
        exhausted_until_s: plant time until which healing stops.
        trial_tokens, trial_tokens_at_s: trials left in the bucket at that time; None before the first.
        alpha_s: plant time of the latest change of α, None before the first.
        last_direction, last_kept: what the latest closed trial tried, and whether it was kept.
        last_disturbance_s: plant time at which SAFE_MODE or a pause was left, or a probe ended.
        safe_mode: why SAFE_MODE holds, or None.
        safe_mode_cause: the kind of event that led there.
        probes: open probes with how each is undone.
        safe_mode_since_s: plant time at which SAFE_MODE began.
        phase_failures: how often in a row a phase has not passed; lengthens the wait before it is tried again.
        pause: an operator's pause, asked for or acknowledged.
        exemptions: nodes that are exempt from isolation, by name.
        commands: the latest commands by idempotency key, with their answers and the guards that refused them.
        proposals: the improvement proposals by id, the oldest first.
        spared: bad nodes that stay in service because isolating them did not help, by name.
        services: the state of each service, if there are several.
        requests: isolations that wait for an operator's approval, by node or zone.
        zones: the zones that requests are moved away from, by the names of their groups.
        precautions: the nodes that have a lower weight for some seconds without being isolated, by name.
        tuned: the parameters that healing has moved away from their usual values, by name.
        healing: what all trials are judged against; None before the first.
        repairs: the repairs of each node that has had one lately, by name.
        limits: the load that last overloaded each group of servers, by its name.
        failed_programs: the programs of repairs that have failed, and have not worked since.
        proven_programs: the checksums of the repair programs that have ever worked.
        hosts: the bad nodes of Kubernetes, by name.
        stages: the stage of each node that is not simply serving, by name; read it with `stage_of`.
        retired: the names that a QECS cluster still lists, although other nodes have taken their place.
        groups: the trials of each group of parameters, if there are several; see `selected`.
    """

    machine: PhaseMachine
    epoch: int = 0
    nodes: dict[str, NodeRecord] = field(default_factory=dict)
    intents: dict[str, Intent] = field(default_factory=dict)
    wells: set[str] = field(default_factory=set)
    blocked: dict[str, str] = field(default_factory=dict)
    actions: int = 0
    tokens: float | None = None
    tokens_at_s: float = 0.0
    trial: Trial | None = None
    trials: int = 0
    failed_trials: int = 0
    trust: float = 1.0
    exhaustions: int = 0
    exhausted_until_s: float = 0.0
    trial_tokens: float | None = None
    trial_tokens_at_s: float = 0.0
    alpha_s: float | None = None
    last_direction: str = ""
    last_kept: bool = False
    last_disturbance_s: float = 0.0
    safe_mode: str | None = None
    safe_mode_cause: EventKind | None = None
    probes: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    safe_mode_since_s: float = 0.0
    phase_failures: int = 0
    pause: PauseRecord | None = None
    exemptions: dict[str, Exemption] = field(default_factory=dict)
    commands: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    proposals: dict[str, ProposalRecord] = field(default_factory=dict)
    spared: dict[str, IneffectiveIsolation] = field(default_factory=dict)
    services: dict[str, ServiceRecord] = field(default_factory=dict)
    requests: dict[str, IsolationRequest] = field(default_factory=dict)
    zones: dict[str, ZoneShift] = field(default_factory=dict)
    precautions: dict[str, Precaution] = field(default_factory=dict)
    tuned: dict[str, TunedParameter] = field(default_factory=dict)
    repairs: dict[str, RepairRecord] = field(default_factory=dict)
    limits: dict[str, LoadLimit] = field(default_factory=dict)
    failed_programs: dict[str, FailedProgram] = field(default_factory=dict)
    hosts: dict[str, BadHost] = field(default_factory=dict)
    proven_programs: set[str] = field(default_factory=set)
    stages: dict[str, StageRecord] = field(default_factory=dict)
    healing: HealingRecord | None = None
    retired: set[str] = field(default_factory=set)
    failed_rollback: Trial | None = None
    groups: dict[str, GroupState] = field(default_factory=dict)

    @property
    def phase(self) -> Phase:
        """The present phase."""
        return self.machine.phase

    @property
    def is_repairing(self) -> bool:
        """Whether the phase is HEALING because of a repair, in which nodes are governed as usual."""
        return self.phase is Phase.HEALING and not self.open_trials

    @property
    def is_governing(self) -> bool:
        """Whether the phase is GOVERNING, or HEALING in the course of it."""
        return Phase.GOVERNING is (self.machine.came_from if self.phase is Phase.HEALING else self.phase)

    @property
    def all_groups(self) -> list[Self | GroupState]:
        """The trials of every group of parameters."""
        return [self, *self.groups.values()]

    @property
    def open_trials(self) -> list[Trial]:
        """The open trials of all groups."""
        return [group.trial for group in self.all_groups if group.trial is not None]

    @property
    def unverified_trials(self) -> list[Trial]:
        """The trials whose values may apply: the open ones, and those whose rollback has failed."""
        return [trial for group in self.all_groups if (trial := group.trial or group.failed_rollback) is not None]

    def names_on_trial(self) -> frozenset[str]:
        """The parameters that may have an unverified value."""
        return frozenset(name for trial in self.unverified_trials for name in trial.changed_names())

    @property
    def healing_records(self) -> list[HealingRecord]:
        """The records of all groups that have had a trial."""
        return [group.healing for group in self.all_groups if group.healing is not None]

    def record_of(self, group: str) -> HealingRecord | None:
        """The record of one group, while none is selected."""
        return self.groups.get(group, GroupState()).healing if group else self.healing

    @contextmanager
    def selected(self, group: str) -> Iterator[None]:
        """Let `trial` and the other fields of `GroupState` be those of a group meanwhile. It must not be nested.

        So the rules of a trial are written once, as for a system with a single group.
        """
        if not group:
            yield
            return
        record = self.groups.setdefault(group, GroupState())
        self._swap(record)
        try:
            yield
        finally:
            self._swap(record)
            if record == GroupState():  # only events may change the state
                del self.groups[group]

    def _swap(self, record: GroupState) -> None:
        for name in GroupState.__slots__:
            own = getattr(self, name)
            setattr(self, name, getattr(record, name))
            setattr(record, name, own)

    def open_trial(self) -> Trial:
        """The open trial; `KeyError` without one."""
        if self.trial is None:
            raise KeyError("an open trial")
        return self.trial

    def slow_parameter_age_s(self, now_s: float) -> float:
        """The time since a trial has last changed the slow parameter, α; infinite if none has."""
        return math.inf if self.alpha_s is None else now_s - self.alpha_s

    def become(self, other: Self) -> None:
        """Copy all fields of `other` into this object, since other objects refer to it."""
        for attribute in fields(self):
            setattr(self, attribute.name, getattr(other, attribute.name))

    def snapshot(self) -> bytes:
        """The state as canonical JSON: equal states give equal bytes."""
        return json.dumps(self.as_plain(), sort_keys=True, separators=(",", ":"), allow_nan=False).encode()

    def as_plain(self) -> dict[str, Any]:
        """The state as JSON values; `restored` is the way back."""
        values = {attribute.name: plain(getattr(self, attribute.name)) for attribute in fields(self)[1:]}
        values["left_in"] = values.pop("spared")  # its name in stored data
        for node, record in values["nodes"].items():
            record["status"] = self.status_of(node)
        for name in (
            "left_in",
            "services",
            "requests",
            "zones",
            "precautions",
            "tuned",
            "healing",
            "repairs",
            "limits",
            "failed_programs",
            "proven_programs",
            "hosts",
            "stages",
            "retired",
            "failed_rollback",
            "groups",
        ):
            if not values[name]:  # added since version 4, and omitted so that older journals give the same bytes
                del values[name]
        commands = [{"key": key, **command} for key, command in self.commands.items()]
        return {
            **values,
            "phase": self.machine.phase,
            "came_from": self.machine.came_from,
            "commands": commands,
            "proposals": list(values["proposals"].values()),
        }

    def stage_of(self, node: str) -> Stage:
        """The stage of a node. A step that is under way has not changed it yet."""
        record = self.stages.get(node)
        return Stage.SERVING if record is None else record.stage

    def stage_record(self, node: str) -> StageRecord | None:
        """The stage of a node with its cause and owner; None if it is simply serving."""
        return self.stages.get(node)

    def has_pending_step(self, node: str) -> bool:
        """Whether a drain or a lower weight of a node is intended, and has been neither verified nor given up."""
        return any(intent.node == node and intent.kind is IntentKind.ISOLATE for intent in self.intents.values())

    def is_isolated(self, node: str) -> bool:
        """Whether a node is in a stage of an isolation, and no further step is under way."""
        return self.stage_of(node) in ISOLATED and not self.has_pending_step(node)

    def is_out(self, node: str) -> bool:
        """Whether a node is isolated, or may be: a step can take effect before an observation shows it."""
        return self.stage_of(node) in ISOLATED or self.has_pending_step(node)

    def is_on_probation(self, node: str) -> bool:
        """Whether a node is on probation, and is not being isolated again."""
        return self.stage_of(node) is Stage.PROBATION and not self.has_pending_step(node)

    def is_withheld(self, node: str) -> bool:
        """Whether a node is out or on probation."""
        return self.stage_of(node) is Stage.PROBATION or self.is_out(node)

    def is_needed(self, node: str) -> bool:
        """Whether a node returns, or is on probation, for a cause that gives it all of its requests at once."""
        for intent in self.intents.values():
            if intent.node == node:
                return intent.cause in NEEDED_CAUSES
        return node in self.stages and self.stages[node].cause in NEEDED_CAUSES

    def status_of(self, node: str) -> NodeStatus:
        """The name of a node's stage in snapshots."""
        return NodeStatus.ISOLATING if self.has_pending_step(node) else status_in(self.stage_of(node))

    def tokens_of(self, service: str) -> tuple[float | None, float]:
        """The isolation tokens of a service after its latest isolation, and the plant time of that isolation."""
        if not service:
            return self.tokens, self.tokens_at_s
        record = self.services.get(service, ServiceRecord())
        return record.tokens, record.tokens_at_s

    def out_of_service(self) -> set[str]:
        """Nodes that are isolated, being isolated, or in an unknown state, including those with a reduced weight."""
        out = {node for node in self.nodes if self.stage_of(node) in ISOLATED}
        return out | {intent.node for intent in self.intents.values() if intent.kind is not IntentKind.RESTORE}

    def in_flight(self) -> set[str]:
        """Nodes with an action that has not ended."""
        return {intent.node for intent in self.intents.values()}

    def settled_isolations(self) -> dict[str, NodeRecord]:
        """The records of the nodes whose isolation is verified, and that have no action in flight."""
        busy = self.in_flight()
        return {node: record for node, record in self.nodes.items() if node not in busy and self.is_isolated(node)}

    def repair_of(self, node: str) -> RepairRecord | None:
        """The repair under way that reaches a node, or else its latest one, also under its name in another service."""
        records = (
            record
            for name, record in self.repairs.items()
            if node in (record.unit(name) if record.stage in UNDER_WAY else (name, *record.also))
        )
        return max(records, key=lambda record: (record.stage in UNDER_WAY, record.since_s), default=None)

    def under_repair(self) -> set[str]:
        """Nodes that are out of service for a repair."""
        repairs = ((node, record) for node, record in self.repairs.items() if record.stage in OUT_OF_SERVICE)
        return {name for node, record in repairs for name in record.unit(node)}

    def held_for_repair(self) -> set[str]:
        """The nodes under repair that do not even return if their peers lack capacity."""
        return {name for node, record in self.repairs.items() if record.holds_server for name in record.unit(node)}

    def reduced(self) -> set[str]:
        """Nodes that are isolated by a lower weight; the budgets of drains do not count them."""
        return {name for name, record in self.nodes.items() if record.is_reduced and self.is_out(name)}


def from_event[Record](kind: type[Record], event: Event, /, **values: Any) -> Record:  # noqa: ANN401 - of any field
    """A record with the event's data, as far as it has such fields, and these values."""
    names = kind.__dataclass_fields__  # type: ignore[attr-defined]  # all records are dataclasses
    return kind(**{name: value for name, value in event.data.items() if name in names} | values)


def plain(value: Any) -> Any:  # noqa: ANN401 - records, and what they hold
    """A record, or a container of records, as JSON values; `asdict` copies deeply and takes ten times as long.

    Fields added since version 4 are omitted if they are empty, so that older journals give the same bytes.
    """
    if isinstance(value, dict):
        return {name: plain(member) for name, member in value.items()}
    if isinstance(value, set):
        return sorted(value)
    if not hasattr(value, "__dataclass_fields__"):
        return value
    values = {name: getattr(value, name) for name in value.__slots__}
    return {
        name: asdict(member) if isinstance(member, PauseRecord) else plain(member)
        for name, member in values.items()
        if member is not None or name not in ADDED
    }
