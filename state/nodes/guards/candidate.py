"""Defines candidates: changes to a server that somebody proposes, with all that the guards need to know about them.

`Candidate` is a proposed isolation, and `ReturnCandidate` a proposed readmission. They only hold data; the checks are
in `guards.py`.
"""

from dataclasses import dataclass, replace
from enum import StrEnum

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, Actor, DurableState, NodeRecord
from state.machine.server_machine import Trigger, allows
from state.nodes.capacity.watch import CapacityWatch
from state.nodes.effect.measured import bad_signals
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.failed_actions import FailedAction
from state.nodes.evidence.second_comparison import Comparison
from state.nodes.isolation import BudgetState, IsolationPolicy, Mode, Removal
from state.nodes.reduction import Recovery, Reduction


class Origin(StrEnum):
    """Who proposes an isolation."""

    DETECTOR = "detector"  # the server is confirmed to be bad
    OPERATOR = "operator"  # `iace isolate`
    APPROVAL = "approval"  # `iace approve`
    ZONE = "zone"  # requests are moved away from its zone
    BACKUP = "backup"  # it serves alone, is bad, and has a backup
    LOWER_WEIGHT = "lower weight"  # a limit forbade its drain earlier, and it is still bad
    NEXT_STEP = "next step"  # its weight is being lowered in steps
    REPAIR = "repair"  # it is drained for its repair alone
    SESSIONS = "sessions"  # its users have stayed despite a lower weight, and are to move


class Change(StrEnum):
    """How a server is isolated."""

    DRAIN = "drain"
    LOWER_WEIGHT = "lower weight"


@dataclass(frozen=True, slots=True)
class IsolationOrder:
    """Who orders an isolation, why, and for how long; by default the policy does.

    Attributes:
        actor: the policy, or an operator, whose isolation ends manually or by its time limit.
        reason: "" to take the reason from the evidence.
        for_s: duration; None for the policy's own.
        approver: the operator who approved an isolation by the policy.
        for_repair_of: the other server whose repair reaches this one; None if the server is drained for itself.
    """

    actor: Actor = POLICY
    reason: str = ""
    for_s: float | None = None
    approver: Actor | None = None
    for_repair_of: NodeId | None = None


@dataclass(frozen=True, slots=True)
class Situation:
    """One service while the governor decides on it.

    Attributes:
        policy: that of the service.
        draft: the decision so far, with the durable state and the time.
        part: its servers in the latest tick.
        evidence: what is counted over several ticks, such as which servers are confirmed to be bad.
        capacity: its spare capacity.
        budget: its isolated servers, including those of this decision.
        stopped_by: the guard that forbids every new action in it; None if none does.
    """

    policy: IsolationPolicy
    draft: Draft
    part: ServicePart
    evidence: Evidence
    capacity: CapacityWatch
    budget: BudgetState
    stopped_by: str | None


@dataclass(frozen=True, slots=True)
class Candidate:
    """A proposed isolation of one server.

    Attributes:
        situation: that of its service.
        index: of the server in the arrays of `view`.
        origin: who proposes it.
        reduction: the lower weight that it is to get; None for a drain.
        order: what is journaled about its author.
        follows_peer: whether the isolation of another server of its group is under way.
        reserved: the indices of servers that keep their place among the isolated ones, although they serve.
        replaces_first: whether it serves until its replacement is ready.
        lacks_room: whether its service may not cope without it even until a replacement has started.
    """

    situation: Situation
    index: int
    origin: Origin
    reduction: Reduction | None = None
    order: IsolationOrder = IsolationOrder()
    follows_peer: bool = False
    reserved: tuple[int, ...] = ()
    replaces_first: bool = False
    lacks_room: bool = False

    @property
    def server(self) -> NodeId:
        """The server's name."""
        return self.view.topology.nodes[self.index]

    @property
    def change(self) -> Change:
        """How it is to be isolated."""
        return Change.DRAIN if self.reduction is None else Change.LOWER_WEIGHT

    @property
    def view(self) -> NodeView:
        """All servers in the latest tick, with their measurements."""
        return self.situation.part.view

    @property
    def policy(self) -> IsolationPolicy:
        """The settings of its service."""
        return self.situation.policy

    @property
    def state(self) -> DurableState:
        """The durable state: isolated servers, exemptions, pauses and so on."""
        return self.situation.draft.state

    @property
    def now_s(self) -> float:
        """Plant time."""
        return self.situation.draft.now_s

    @property
    def unix_time_s(self) -> float | None:
        """Wall-clock time, or in a replay that of the recording; None only if a recording has no dates."""
        return self.situation.draft.clock_s

    @property
    def group(self) -> int:
        """The index of its group."""
        return int(self.view.topology.cluster_of[self.index])

    @property
    def score(self) -> float:
        """How much worse it is than its peers, on the scale of `policy.gravity_critical`."""
        return self.view.findings.shown_score(self.index)

    @property
    def up_s(self) -> float:
        """For how long it has been up; infinite if that is unknown."""
        return self.view.findings.up_s(self.index)

    @property
    def has_backup(self) -> bool:
        """Whether it serves alone, and a backup takes over if it is drained."""
        return self.server in self.view.servers.has_backup

    @property
    def is_replaceable(self) -> bool:
        """Whether another server replaces it if it is isolated."""
        return self.server in self.view.servers.replaceable

    @property
    def fits_stage(self) -> bool:
        """Whether the table of stages has this step for the server."""
        trigger = Trigger.REPLACEMENT_BEGUN if self.is_replaceable else Trigger.DRAIN_VERIFIED
        return allows(self.state.stage_of(self.server), trigger if self.reduction is None else Trigger.WEIGHT_SET)

    @property
    def mode(self) -> Mode:
        """What the policy may do about it."""
        if self.view.findings.watched_because(self.index):
            return Mode.OBSERVE
        modes = {self.policy.mode, Mode(self.policy.backup_mode) if self.origin is Origin.BACKUP else Mode.ACT}
        return next(mode for mode in (Mode.OBSERVE, Mode.APPROVE, Mode.ACT) if mode in modes)

    @property
    def leaves_fewer(self) -> bool:
        """Whether fewer servers serve afterwards; with `absolute_max = 0` not even a backup may replace one."""
        return self.change is Change.DRAIN and (not self.has_backup or self.policy.absolute_max == 0)

    def compared_again(self) -> Comparison | None:
        """Compare the server with its peers again; None unless the evidence by every bad signal is in doubt.

        A comparison that still shows the server to be worse is preferred. See `second_comparison.py`.
        """
        evidence = self.situation.evidence
        signals = bad_signals(self.view, self.index, self.policy.gravity_critical)
        results = [evidence.comparisons.compare(self.view, evidence.workload, self.index, name) for name in signals]
        comparisons = [result for result in results if result is not None]
        if len(comparisons) < len(results):
            return None
        return max(comparisons, key=lambda comparison: comparison.holds, default=None)

    def removal(self) -> Removal | None:
        """What the budgets check; None if as many servers serve afterwards."""
        if not self.leaves_fewer:
            return None
        budget = self.situation.budget.exchanged(leaving=self.reserved) if self.reserved else self.situation.budget
        removal = budget.removal(self.policy, self.group, count=1)
        if self.replaces_first:  # replaced servers still count in the size that sets how many must be judged
            return replace(removal, assessed=removal.assessed + removal.service_out - 1)
        return removal


@dataclass(frozen=True, slots=True)
class Turn:
    """The place of a server among those of its service that are ready to return.

    Attributes:
        position: 0 for the first.
        is_due: whether the rate of returns allows one now.
        problems: the bad servers and unhealthy KPIs now.
        problems_before: the same when the latest server returned; None if its probation is over.
    """

    position: int
    is_due: bool
    problems: int
    problems_before: int | None


@dataclass(frozen=True, slots=True)
class ReturnCandidate:
    """A proposed return of an isolated server. The defaults are for one that need not prove its health.

    Attributes:
        server, record: its name, and its isolation.
        policy: that of its service.
        now_s: plant time.
        stopped_by: as in `Situation`.
        isolated_min_s: how long its isolation must have lasted.
        is_clean: whether a drained server has been healthy for long enough.
        clean_s, clean_min_s: for how long it has been healthy, and must have been.
        recovery: what the requests of a reduced server show, or the failing sessions of a drained one; else None.
        turn: its place in the queue; None until it is ready to return.
        is_under_repair: whether it is out of service for a repair.
        failure: the failed readmission that delays the next attempt; None without one.
        untried_host: its bad host, if another server is tried there first; else "".
        drain_obstacle: why its balancer could not drain it again immediately; else "".
        spare_tokens: the isolations that its service's rate allows, beyond those of servers on probation.
        is_down: whether IACE's own probe shows that it does not serve.
        awaits_probe: whether its first probe may be under way.
        may_be_deployed: whether an announced deployment may be working on it.
        may_be_taken_over: whether an operator may have taken it out too, which its balancer would not show.
        displaces_backup: whether it would take all requests from a backup that serves users better than it did.
    """

    server: NodeId
    record: NodeRecord
    policy: IsolationPolicy
    now_s: float
    stopped_by: str | None
    isolated_min_s: float = 0.0
    is_clean: bool = True
    clean_s: float = 0.0
    clean_min_s: float = 0.0
    recovery: Recovery | None = None
    turn: Turn | None = None
    is_under_repair: bool = False
    failure: FailedAction | None = None
    untried_host: str = ""
    drain_obstacle: str = ""
    spare_tokens: float = 1.0
    is_down: bool = False
    awaits_probe: bool = False
    may_be_deployed: bool = False
    may_be_taken_over: bool = False
    displaces_backup: bool = False
