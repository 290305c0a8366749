"""Declares the fields of each kind of event. The code that writes, replays and shows events is checked against them.

A class that is named after an `EventKind` declares that kind. Any other class is a group of fields, and stands for all
kinds that have it. A field that is not required is left out of the journal if it is None, and earlier releases may not
have written it. A name that ends in `_s` is a plant time or a duration, and one in `_clock_s` is a Unix time.

    draft.record(ev.NodeLeft, node="web1")

    if is_a(event, ev.NodeLeft):
        event.data["node"]
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NotRequired, TypedDict, TypeGuard, cast

from state.machine.event import Event, EventKind, Fields

Values = Mapping[str, float]  # of parameters, KPIs or signals, by name
Json = Mapping[str, Any]  # a record that has its own type, in its stored form


def new_event[**P](at_s: float, fields: Callable[P, Fields], /, *values: P.args, **named: P.kwargs) -> Event:
    """Return an event of the kind that `fields` declares."""
    (kind,) = kinds_of(fields)
    required = fields_of(kind).__required_keys__
    data = {name: value for name, value in fields(*values, **named).items() if value is not None or name in required}
    return Event(kind, at_s, cast("Fields", data))


def is_a[F: Fields](event: Event, fields: type[F]) -> TypeGuard[Event[F]]:
    """Return whether an event is of the kind that `fields` declares, or of one that has this group of fields."""
    return event.kind in kinds_of(fields)


def only[F: Fields](events: Iterable[Event], fields: type[F]) -> Iterator[Event[F]]:
    """Yield the events for which `is_a` holds."""
    return (event for event in events if is_a(event, fields))


def fields_of(kind: EventKind) -> Any:  # noqa: ANN401 - one of the classes below
    """Return the class that declares the fields of a kind."""
    return globals()[kind.title().replace("_", "")]


def kinds_of(fields: object) -> frozenset[EventKind]:
    """Return the kind that a class declares, or the kinds that have a group of fields."""
    return _kinds_by_class()[fields]


@cache
def _kinds_by_class() -> Mapping[object, frozenset[EventKind]]:
    kinds: dict[object, frozenset[EventKind]] = {}
    for kind in EventKind:
        for group in _with_bases(fields_of(kind)):
            kinds[group] = kinds.get(group, frozenset()) | {kind}
    return kinds


def _with_bases(fields: object) -> Iterator[object]:
    yield fields
    for base in getattr(fields, "__orig_bases__", ()):
        yield from _with_bases(base)


# The controller


class Start(TypedDict, total=False):
    """What a controller governs. Only a run has `seed`, `scenario` and `ticks`, and only a daemon a `reason`."""

    plant: str
    system: str
    real_time: bool
    config_sha256: str
    dry_run: bool
    reason: str
    journals_problems: bool
    seed: int
    scenario: str
    ticks: int


class Beginning(Start):
    """A controller has begun to govern, with this fencing epoch."""

    epoch: int


class RunStarted(Beginning):
    """The first controller of a journal has started."""


class Restarted(Beginning):
    """A controller continues after a restart, a takeover or a lost connection."""


class PlantLost(TypedDict):
    """The governed system does not answer."""

    reason: str


class PhaseEnd(TypedDict):
    """A phase has ended, with the result of each of its checks."""

    phase: str
    checks: Mapping[str, str]


class PhasePassed(PhaseEnd):
    """The next phase follows. With a `verdict`, this one was skipped or undecided."""

    verdict: NotRequired[str]


class PhaseFailed(PhaseEnd):
    """A check of a phase has failed."""

    needs_operator: NotRequired[bool]


class PhaseUndecided(PhaseEnd):
    """A check of a phase has had no result."""


class LedgerReplaced(TypedDict):
    """The ledger lacks blocks that were audited."""

    audited_height: int
    height: int
    nodes: int
    nodes_before: NotRequired[int | None]


class StormDetected(TypedDict):
    """Too many nodes look bad at once, so SAFE_MODE begins."""

    bad: int
    assessed: int
    fraction: float


class SensorsDoubted(TypedDict):
    """The sensors contradict the work that is done, so SAFE_MODE begins."""

    disagreement: float
    ticks: int


class InvariantBreached(TypedDict):
    """IACE has broken one of its own rules, so SAFE_MODE begins."""

    invariant: str
    detail: str


class SafeModeLeft(TypedDict):
    """SAFE_MODE has ended."""

    reason: str


class OfProbe(TypedDict):
    """An event about a self-test, or about a fault of a scenario."""

    probe: str


class ProbeIntended(OfProbe):
    """A self-test, or a fault of a scenario, begins."""

    undo: Json
    node: NotRequired[str | None]


class ProbeEnded(OfProbe):
    """A self-test, or a fault of a scenario, has ended."""

    result: Json


class WindowEnded(TypedDict):
    """A run has governed for all of its ticks."""


class RunEnded(TypedDict):
    """A run has its verdict."""

    exit_code: int
    name: str
    causes: Sequence[str]


class Stopped(TypedDict):
    """A controller has stopped."""

    exit_code: int
    reason: str


class Snapshot(TypedDict):
    """The whole state, so that earlier events can be deleted."""

    state: Json
    version: NotRequired[int]


# Findings


class OfNode(TypedDict):
    """An event about one server or node."""

    node: str


class Evidence(TypedDict):
    """How bad a server is, by each signal, and the `Finding` with the counts."""

    gravity: float
    components: Values
    finding: NotRequired[Json]


class GravityWellConfirmed(Evidence):
    """A server is bad, or a group: that has neither `components` nor a `finding`."""

    subject: str
    ticks: int
    reason: NotRequired[str | None]
    service: NotRequired[str | None]
    signal: NotRequired[str | None]


class GravityWellGone(TypedDict):
    """A bad server or group has recovered."""

    subject: str


class Refused(TypedDict):
    """A guard has refused an action, because `observed` is beyond its `limit`."""

    guard: str
    observed: float
    limit: float
    servers: NotRequired[int]


class IsolationBlocked(Refused):
    """A guard keeps a bad server in service."""

    subject: str
    gravity: float


class NodeLeft(OfNode):
    """The load balancer no longer lists a bad server."""


class NodeRetired(OfNode):
    """A server has joined in the place of one that is down."""

    successor: str


class RetirementEnded(OfNode):
    """The name of a retired server is in use again, or no longer listed."""


class NodeForgotten(OfNode):
    """IACE has dropped its records of a server."""

    reason: NotRequired[str]


class SlownessAccepted(TypedDict):
    """The response time of a slow service is its new normal."""

    service: str
    by: str
    measured_at_s: float
    time_ms: float
    before_ms: float


# Actions on servers. Each is intended, answered and then verified, under one idempotency `key`.


class ActionReply(TypedDict):
    """The governed system has answered an action, or has not."""

    key: str
    reason: NotRequired[str | None]


class ActionApplied(ActionReply):
    """The governed system has accepted an action."""


class ActionRefused(ActionReply):
    """The governed system has refused an action."""


class ActionUnknown(ActionReply):
    """The effect of an action is unknown."""


class ActionsSettled(TypedDict):
    """No action on a server is in flight any more."""


class Weight(TypedDict, total=False):
    """The share of its requests that a server keeps; a drained one has none."""

    weight_share: float | None


class PrecautionTaken(OfNode):
    """A server has a lower weight for some seconds, at the first sign of a fault."""

    key: str
    weight_share: float
    signal: str
    until_s: float


class PrecautionEnded(OfNode):
    """No fault was proven, so the server has its usual weight."""

    reason: NotRequired[str | None]


class Caused(TypedDict, total=False):
    """Why a server changes its stage: the `Origin` of a step, or a `ReturnCause`."""

    cause: str


class Intention(OfNode, Weight):
    """IACE is about to act on a server."""

    key: str


class LowerWeight(Weight, total=False):
    """Why a step lowers a weight; see `Reduction`."""

    fault_signal: str
    fault_share: float
    zone: str | None
    instead_of: str | None
    target_share: float | None
    added_rate: float | None
    raised_from: float | None


class FiguresBefore(TypedDict, total=False):
    """What an isolation is later judged by; see `NodeRecord`."""

    baseline: Json
    signals: Sequence[str] | None
    harm: float | None
    share_before: float | None
    share_without: float | None
    is_next_step: bool


class IsolationIntended(Intention, Caused, Evidence, LowerWeight, FiguresBefore):
    """IACE drains a server, or lowers its weight."""

    cluster: str
    until_s: float
    offence: int
    backoff_s: float
    by: str
    tokens: float
    reason: str
    service: NotRequired[str | None]
    approved_by: NotRequired[str | None]
    until_clock_s: NotRequired[float | None]
    for_repair_of: NotRequired[str | None]
    to_backup: NotRequired[bool | None]
    replaces_first: NotRequired[bool | None]
    lacks_room: NotRequired[bool | None]
    is_own_fault: NotRequired[bool | None]
    was_starting: NotRequired[bool | None]
    is_excused: NotRequired[bool | None]
    relapses: NotRequired[int | None]


class RenewalIntended(Intention):
    """IACE extends the time limit of an isolation."""

    until_s: float
    until_clock_s: NotRequired[float | None]


class ReturnFigures(TypedDict, total=False):
    """Why a server gets its requests back early. An overload has the first four."""

    harm_before_s: float
    harm_after_s: float
    cluster: str
    rate_limit: float
    earned_share: float
    still_bad: float | None
    worse: str


class ReturnDetails(ReturnFigures, total=False):
    """`outage` marks an urgent return. `share` is that of the bad requests after an isolation that has not helped."""

    outage: bool | None
    is_withdrawn: bool | None
    share: float


class RestorationIntended(Intention, Caused, ReturnDetails):
    """IACE readmits a server."""

    reason: str
    by: str


class Verification(OfNode, Weight):
    """The governed system shows the effect of an action."""

    key: str
    replaced_node: NotRequired[str | None]
    down_node: NotRequired[str | None]


class IsolationVerified(Verification):
    """A server is drained, or has its lower weight."""


class RenewalVerified(Verification):
    """An isolation has its new time limit."""


class RestorationVerified(Verification):
    """A server is readmitted."""


class ActionEnd(TypedDict):
    """An action has ended without its effect. `stage` is the one in which it leaves a server that is not serving."""

    key: str
    node: NotRequired[str]
    reason: NotRequired[str | None]
    stage: NotRequired[str | None]


class IsolationFailed(ActionEnd):
    """A drain or a return has failed. With `is_retried`, it only repeats the ACTION_ABANDONED before it."""

    is_retried: NotRequired[bool]


class RenewalFailed(ActionEnd):
    """An isolation keeps its old time limit."""


class ActionAbandoned(ActionEnd):
    """IACE has given up an action, and may try again."""

    failed: NotRequired[bool | None]


class MaintenanceIntended(OfNode):
    """IACE moves the sessions of a drained server, as `failed` of its `requests` have failed."""

    failed: int
    requests: int
    repaired: NotRequired[str | None]


class MaintenanceVerified(OfNode):
    """No session reaches a drained server any more."""


class MaintenanceEnded(OfNode):
    """Sessions can reach a drained server again."""


class PodReleased(OfNode):
    """A pod has left its ReplicaSet, so that its replacement starts first."""


class PodEvicted(OfNode):
    """A pod is deleted."""


class IsolationExpired(OfNode, Weight):
    """An isolation has ended at the governed system."""

    reason: str
    is_given_back: NotRequired[bool]


class NodeTakenOver(OfNode, Weight):
    """An operator has drained an isolated server (`is_held`), or has changed its weight."""

    reason: str
    is_held: NotRequired[bool]


class NodeHandedBack(OfNode):
    """An operator has readmitted a server that they had taken over."""


class VerdictFigures(TypedDict, total=False):
    """Further figures of a verdict on a server."""

    lost_share: float
    rejected_share: float
    good_before: float
    good_after: float
    moved_rate: float
    failures: str
    is_unproven: bool


class ClusterFigures(TypedDict, total=False):
    """Further figures of a verdict on a node of a QECS cluster."""

    commits_before: float
    commits_after: float
    kpi: str
    kpi_before: float
    kpi_after: float


class Sparing(TypedDict, total=False):
    """Until when a server and `others` stay in service, after an isolation that has not helped."""

    others: Sequence[str]
    until_s: float
    well_below: float
    cluster_harm: Json


class ResponseTimes(TypedDict, total=False):
    """The response time of a service, and that in its last calm minutes."""

    service_ms: float | None
    usual_ms: float | None


class IsolationJudged(OfNode, Weight, VerdictFigures, ClusterFigures, Sparing, ResponseTimes):
    """Whether an isolation has `helped`, by the shares of bad requests `before` and `after` it; null if unknown."""

    cluster: str
    signal: str
    helped: bool | None
    before: float
    after: float
    effect: NotRequired[str]
    window_s: NotRequired[float]
    without: NotRequired[float]
    moved_to: NotRequired[str | None]
    is_share_of_time: NotRequired[bool | None]


class LeftInEnded(OfNode):
    """A server may be isolated again, although that had not helped."""

    reason: str


class IsolationRequested(OfNode, Weight):
    """An isolation waits for approval. With `servers`, it is about a zone."""

    service: str
    cluster: str
    reason: str
    until_s: float
    servers: NotRequired[Sequence[str]]
    to_backup: NotRequired[bool | None]


class IsolationRequestEnded(OfNode):
    """An isolation no longer waits for approval."""

    reason: str


class ProbationAdvanced(OfNode, Caused, ReturnFigures):
    """A server on probation gets `earned_share` of its requests. With a `cause`, its peers need all of them."""

    requests: NotRequired[int]
    needed_because: NotRequired[str]
    reason: NotRequired[str]


class NodeReadmitted(OfNode, Caused):
    """The probation of a server has ended."""

    reason: NotRequired[str | None]


class OffenceForgiven(OfNode):
    """An earlier isolation no longer counts, and `offences` still do."""

    offences: int
    by: NotRequired[str]


class NodeFlapping(OfNode):
    """A server was isolated so often that only an operator can readmit it."""

    offences: int


class FlappingEnded(OfNode):
    """A flapping server may return by itself again."""


class ZoneShiftStarted(TypedDict):
    """IACE moves requests away from a zone."""

    zone: str
    service: str
    by: str
    reason: str
    fault_signal: str
    fault_share: float


class ZoneShiftEnded(TypedDict):
    """Requests return to a zone."""

    zone: str
    reason: str


class BadHost(TypedDict):
    """A node of Kubernetes has made the pods of a service bad."""

    host: str
    service: str
    reason: str
    until_s: float


class HostFoundBad(BadHost):
    """Replacements of pods avoid a host."""


class CordonRequested(BadHost):
    """A cordon of a host waits for approval."""


class CordonIntended(TypedDict):
    """IACE cordons a host."""

    host: str
    by: str
    until_s: float


class CordonVerified(TypedDict):
    """A host is cordoned."""

    host: str
    until_s: float


class HostCleared(TypedDict):
    """A host no longer counts as bad."""

    host: str
    reason: str


# Repairs


class OfRepair(OfNode):
    """An event that changes the record of a server's repairs."""


class PlannedRepair(OfRepair):
    """Which of its `steps` a repair is. `has_fault` is false if an operator repairs a server that looks healthy."""

    service: str
    step: int
    steps: int
    has_fault: bool
    proven_programs: NotRequired[Sequence[str] | None]


class RepairRequested(PlannedRepair):
    """A repair waits for approval."""


class RepairBlocked(OfNode, Refused):
    """A guard forbids a repair."""

    neighbour: NotRequired[str | None]
    is_starting: NotRequired[bool | None]


class RepairStarted(PlannedRepair):
    """A repair waits for the drain of its server."""

    by: str
    is_approved: bool
    address: str
    also: Sequence[str]
    has_own_drain: bool
    warm_up_s: float
    neighbours: NotRequired[Sequence[str]]
    start_timeout_s: NotRequired[float]


class OfProgram(OfRepair):
    """An event about the program that saves evidence, or about the one that repairs."""

    key: str
    step: int
    purpose: str


class RepairProgramIntended(OfProgram):
    """IACE runs a program of a repair."""

    program: str
    until_s: float
    until_clock_s: NotRequired[float | None]
    checksum: NotRequired[str]
    was_stopped: NotRequired[bool | None]
    failed_probe: NotRequired[bool | None]


class ProgramResult(TypedDict, total=False):
    """How a program has ended; `output` is its last line."""

    exit_code: int | None
    took_s: float | None
    problem: str | None
    output: str | None
    output_file: str | None
    has_worked: bool | None
    is_lost: bool


class RepairProgramEnded(OfProgram, ProgramResult):
    """A program of a repair has ended, or its result is lost."""

    service: NotRequired[str]


class RepairTrialBegan(OfRepair):
    """A server is up after its repair."""

    step: int
    has_restarted: NotRequired[bool]


class RepairJudged(OfRepair):
    """Whether a repair has `helped`."""

    service: str
    step: int
    steps: int
    helped: bool
    has_fault: bool
    reason: str
    has_restarted: NotRequired[bool | None]
    needs_person: NotRequired[bool | None]


class RepairAbandoned(OfRepair):
    """A repair has ended without a verdict."""

    step: int
    reason: str
    guard: NotRequired[str | None]


class RepairFaultEnded(OfRepair):
    """The next repair of a server begins with the first step."""


class RepairsBegan(TypedDict):
    """The state HEALING begins for repairs."""


class RepairsEnded(TypedDict):
    """The state HEALING ends for repairs."""


# Healing. Where parameters form groups, these events also name theirs as `HEALING_GROUP`.

Origin = TypedDict("Origin", {"from": Values})
KnownOrigin = TypedDict("KnownOrigin", {"from": Values | None}, total=False)


def origin(values: Values) -> Origin:
    """Return the field `from`, which cannot be a keyword argument."""
    return {"from": values}


class Notated(TypedDict, total=False):
    """The units and words of the parameters in an event, so that it can be read without the configuration."""

    notations: Json | None


class Learned(TypedDict, total=False):
    """The fields of the `HealingRecord` that an event changes."""

    healing: Json | None


class Judgement(TypedDict, total=False):
    """The KPIs in a trial, their estimate `without` it, and the comparison of the two."""

    measured: Values | None
    without: Values | None
    comparison: Json | None


class OfTrial(TypedDict):
    """An event about the trial with this number."""

    trial: int


class TrialStep(OfTrial, Origin, Notated, Learned):
    """IACE sets parameters."""

    key: str
    to: Values
    reason: str
    sent_clock_s: NotRequired[float | None]


class TrialStarted(TrialStep):
    """IACE takes the first step of a trial. `baseline` has the KPIs before it."""

    direction: str
    baseline: Values
    tokens: float
    diagnosis: NotRequired[Json]
    proposal: NotRequired[str | None]


class TrialSteered(TrialStep):
    """IACE takes a further step of a trial."""


class TrialApplied(OfTrial, Notated):
    """The system shows the values of a step, or has made `shown` of them."""

    shown: NotRequired[Values | None]
    late: NotRequired[bool | None]


class TrialVerdict(OfTrial, Judgement, Learned):
    """IACE has decided on a trial."""

    reason: str


class TrialKept(TrialVerdict):
    """The values of a trial stay, unless others have `replaced` them."""

    healed: bool
    improved: bool
    well: bool
    interrupted: bool
    replaced: bool
    unverified: NotRequired[Sequence[str] | None]
    remaining: NotRequired[Values | None]


class RollbackIntended(TrialVerdict):
    """IACE sets the last good values."""

    key: str
    to: Values
    fault: str
    restores_others: NotRequired[bool]


class TrialRolledBack(OfTrial):
    """The system shows the last good values."""

    unseen_for_s: NotRequired[float | None]


class RollbackFailed(OfTrial):
    """The system does not show the last good values, so SAFE_MODE begins."""

    reason: str


class RollbackRepeated(OfTrial):
    """IACE tries a failed rollback again."""

    key: str
    to: Values


class RollbackCompleted(OfTrial):
    """A rollback that had failed has arrived."""


class KpisVanished(OfTrial):
    """KPIs have had no values since a step."""

    kpis: Sequence[str]
    lowest: Values
    highest: Values
    clock_s: NotRequired[float | None]


class SilenceReviewed(Notated):
    """Whether a step has made KPIs vanish. If so, parameters stay within bounds for `for_s`."""

    was_cause: bool
    lowest: NotRequired[Values]
    highest: NotRequired[Values]
    for_s: NotRequired[float]


class HealingUndone(TypedDict):
    """The system is worse with these `values` than before healing, so the owner's return."""

    values: Values
    violation: float
    before: float


class HealingReviewed(TypedDict):
    """Whether the values that were undone had made the system worse."""

    was_cause: bool
    reason: str
    violation: float
    with_healing: float


class ParametersReset(Notated):
    """Something else has set the parameters back."""

    values: Values
    resets: int


class Advice(TypedDict, total=False):
    """The likely cause of KPIs that healing cannot restore, and what a person could do."""

    cause: str
    remedy: str


class HealingExhausted(Advice):
    """Healing pauses, and needs help."""

    reason: str
    failed: int
    exhaustions: int
    until_s: float
    unseen: NotRequired[bool | None]


class LimitsRecovered(TypedDict):
    """The KPIs hold their limits again after such a pause."""


class ProposalWritten(KnownOrigin):
    """There is a new proposal, whose file has this hash."""

    id: str
    sha256: str
    expires_s: float | None
    parameters: Values | None
    settings: Json | None
    direction: NotRequired[str | None]


class ProposalDecided(TypedDict):
    """A proposal has a new status."""

    id: str
    status: str
    by: str
    reason: str


# Operators


class Command(TypedDict):
    """The command that an operator has `asked` for, and its `answer`."""

    asked: Json
    by: str
    reason: str
    key: str | None
    accepted: bool
    answer: str
    guard: str | None
    refusal: NotRequired[Json | None]
    proposal: NotRequired[str | None]
    overruled: NotRequired[Sequence[str] | None]


class Commanded(Command):
    """IACE has accepted a command."""


class CommandRefused(Command):
    """IACE has refused a command."""


class RequestsRefused(TypedDict):
    """The API has refused requests, counted by reason."""

    counts: Mapping[str, int]


class ConfigReloaded(TypedDict):
    """The configuration has changed."""

    sha256: str
    changed: Sequence[str]
    by: str


class Limited(TypedDict):
    """What an operator has started for a limited time."""

    by: str
    reason: str
    until_s: float
    until_clock_s: NotRequired[float | None]


class PauseRequested(Limited):
    """An operator pauses all of IACE."""


class Paused(TypedDict):
    """All actions have ended for that pause."""


class Resumed(TypedDict):
    """That pause has ended."""

    by: str


class ServicePaused(Limited):
    """IACE leaves a service alone."""

    service: str


class ServiceResumed(TypedDict):
    """The pause of a service has ended."""

    service: str
    by: str
    reason: NotRequired[str]


class DeploymentStarted(Limited):
    """A pipeline deploys a service."""

    service: str


class DeploymentEnded(TypedDict):
    """The deployment of a service is over."""

    service: str
    by: str


class NodeExempted(OfNode):
    """IACE may not isolate a server for a time."""

    kind: str
    owner: str
    reason: str
    from_s: float
    until_s: float
    from_clock_s: NotRequired[float | None]
    until_clock_s: NotRequired[float | None]


class ExemptionEnded(OfNode):
    """IACE may isolate an exempt server again."""

    by: str


class OfProblem(TypedDict):
    """A problem that a daemon reports. It is `about` a service, a server or IACE itself."""

    problem: str
    about: str
    about_kind: str
    alert: str
    severity: str
    since_clock_s: float
    until_clock_s: NotRequired[float]
    services: NotRequired[Sequence[str]]
    text: NotRequired[str]


class ProblemOpened(OfProblem):
    """Operators are told of a problem."""


class ProblemChanged(OfProblem):
    """A problem has another alert."""


class ProblemEnded(OfProblem):
    """A problem has ended."""
