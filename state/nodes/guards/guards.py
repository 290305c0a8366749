"""Lists the guards: every reason not to isolate, repair or readmit a server, in the order in which they are checked.

    candidate -> Guard, row by row -> an action, or the first refusal -> ServerStatus -> terminal, API, metrics

A *candidate* is an action that IACE is about to take on a server. Its *origin* says what asked for it, such as IACE's
own policy or an operator. Every guard checks every candidate, unless the guard's row exempts that origin.

To add a guard, add a row with its check to `Guard`, and a text to `[reasons]` in `texts.toml`. Checks are pure
functions. The docstring of a check says when the guard refuses, and is copied into docs/reference/guards.md.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import KW_ONLY, dataclass, replace
from enum import StrEnum
from itertools import chain
from typing import Self

import numpy as np

from metrics.assessment import Assessment
from metrics.fleet.detector.signals import problems_of
from metrics.observation import NodeId
from metrics.time_text import MINUTE_S
from state.action import ExemptionKind, Refusal
from state.journal.records import POLICY, DurableState, IntentKind
from state.machine.event import Phase
from state.nodes import isolation, reduction
from state.nodes.capacity.room import Limit
from state.nodes.effect.measured import bad_signals
from state.nodes.evidence.bad_nodes import PULLED_MAX
from state.nodes.evidence.failed_actions import FailedAction
from state.nodes.evidence.session_price import measure_sessions
from state.nodes.guards import bound_requests, capacity_steps, repair_checks
from state.nodes.guards.candidate import Candidate, Origin, ReturnCandidate
from state.nodes.guards.objection import Figures, Objection
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.isolation import ROUNDING, BudgetState, IsolationPolicy, Mode, Removal

ISOLATIONS_PER_MINUTE_MIN = 10  # the guard `minute_rate` always allows this many, across all services
REPLACEMENTS_MIN = 3  # the guard `replacements` always allows this many in a service within a back-off


class Kind(StrEnum):
    """What happens to a bad server when a guard refuses to isolate it."""

    TEMPORARY = "temporary"  # IACE waits, and checks again in the next tick
    WATCHING = "watching"  # IACE reports that it would have isolated the server
    SAFETY = "safety"  # IACE records and reports the server as blocked, and `iace run` ends with exit code 51
    LIMIT = "limit"  # IACE lowers the server's weight instead, or reports it as blocked if it cannot


@dataclass(frozen=True, slots=True)
class Conditions:
    """The state of the whole controller, which is the input of the guards that forbid all new actions.

    Attributes:
        state: the durable state.
        assessment: the result of the latest tick; None while the governed system is not connected.
        is_governing: whether the phase is one in which bad servers are isolated.
        in_storm: whether so many servers of every group look bad that a shared cause is likely.
        is_stale: whether the latest tick is too old for decisions.
        is_closing: whether a run is about to end.
        can_isolate: whether the governed system supports isolations.
        is_dry_run: whether nothing may be changed.
    """

    state: DurableState
    assessment: Assessment | None
    is_governing: bool
    in_storm: bool
    is_stale: bool
    is_closing: bool
    can_isolate: bool
    is_dry_run: bool


@dataclass(frozen=True, slots=True)
class Row:
    """One guard. Most have a single check.

    Attributes:
        name: identifies the guard in the API, metrics, the journal and `texts.toml`. It must never change.
        isolation: checks a drain or a lower weight.
        budget: checks how many servers are left after a drain.
        readmission: checks a return.
        repair: checks a repair, at its start and again before each of its programs.
        all_actions: checks the controller as a whole; it forbids isolations, returns, repairs and parameter trials.
        kind: what happens to the server if the guard refuses.
        exempt, because: the origins of isolations and repairs that it does not apply to, and why.
        note: a further sentence for the documentation.
    """

    name: str
    isolation: Callable[[Candidate], Objection] | None = None
    _: KW_ONLY
    budget: Callable[[Removal], Objection] | None = None
    readmission: Callable[[ReturnCandidate], Objection] | None = None
    repair: Callable[[RepairCandidate], Objection] | None = None
    all_actions: Callable[[Conditions], bool] | None = None
    kind: Kind = Kind.TEMPORARY
    exempt: Collection[Origin] = ()
    because: str = ""
    note: str = ""


# Checks of an isolation.


def _is_not_bad(candidate: Candidate) -> Objection:
    """An operator approves an isolation, but the server is already out of service or no longer looks bad."""
    if candidate.origin is not Origin.APPROVAL:
        return None
    evidence = candidate.situation.evidence
    index = candidate.index
    # The only active server before a backup has no peers, so it is judged as its group.
    is_bad_alone = candidate.has_backup and evidence.in_bad_cluster(candidate.view)[index]
    is_bad = evidence.detector.confirmed()[index] or is_bad_alone
    return not is_bad or _is_out(candidate) or candidate.server in candidate.state.in_flight()


def _is_in_flight(candidate: Candidate) -> Objection:
    """The last action on the server is not complete, or the server is already out."""
    is_repeated = candidate.origin is Origin.OPERATOR and _is_out(candidate)
    return is_repeated or not candidate.fits_stage or candidate.server in candidate.state.in_flight()


def _is_out(candidate: Candidate) -> bool:
    return bool(candidate.situation.budget.out[candidate.index] or not candidate.view.active[candidate.index])


def _is_vetoed(candidate: Candidate) -> Objection:
    """The server is exempt from isolation."""
    return _exemption(candidate) is ExemptionKind.VETO


def _is_in_maintenance(candidate: Candidate) -> Objection:
    """The server is under maintenance, or an operator has drained it."""
    return _exemption(candidate) is ExemptionKind.MAINTENANCE


def _exemption(candidate: Candidate) -> ExemptionKind | None:
    exemption = candidate.state.exemptions.get(candidate.server)
    draft = candidate.situation.draft
    if exemption is None or not exemption.holds(draft.now_s, draft.clock_s):
        return None
    return exemption.kind


def _is_being_deployed(candidate: Candidate) -> Objection:
    """An announced [deployment](servers.md#deployments) has started the server."""
    service = candidate.situation.part.record(candidate.state)
    if service is None or service.deployment is None:
        return None
    running_s = candidate.now_s - service.deployment.since_s
    has_started_since = candidate.up_s < running_s
    return has_started_since and Figures(candidate.up_s, running_s)


def _has_failed_to_isolate(candidate: Candidate) -> Objection:
    """The server's drain has just failed. IACE retries it after 2 s, and at least once a minute."""
    failures = candidate.situation.evidence.failed_actions
    return _retry_figures(failures.waiting(candidate.server, IntentKind.ISOLATE, candidate.now_s))


def _retry_figures(failure: FailedAction | None) -> Objection:
    return failure is not None and Figures(failure.attempts, 0.0, detail=failure.reason)


def _did_not_help(candidate: Candidate) -> Objection:
    """An isolation [did not solve](#did-it-help) the same problem before, or left users worse off."""
    is_qecs_cluster = candidate.view.work is not None  # there, the guard `needed_node` applies instead
    if not candidate.state.spared or is_qecs_cluster:
        return None
    problems = problems_of(bad_signals(candidate.view, candidate.index, candidate.policy.gravity_critical))
    is_failing = candidate.index in candidate.view.findings.failing_nodes()
    for node, earlier in candidate.state.spared.items():
        is_same_server = node == candidate.server
        # Users who have lost their answers with the server would lose them again, whatever else is wrong with it.
        is_needed = earlier.lost_share is not None and not (is_failing and is_same_server)
        applies = is_needed or problems <= problems_of(earlier.signals)
        if applies and (is_same_server or _may_stand_in_for(candidate, node)):
            return Figures(earlier.after, earlier.before)
    return None


def _may_stand_in_for(candidate: Candidate, node: NodeId) -> bool:
    """Return whether the server may look bad only because it got the requests of the peer `node`.

    Isolating that peer did not help. Its bad requests reach other servers while it is out, and remain in their
    measurements for a while after it has returned.
    """
    earlier = candidate.state.spared[node]
    evidence = candidate.situation.evidence
    if earlier.cluster != candidate.view.topology.clusters[candidate.group]:
        return False
    if earlier.back_s is None:  # a later isolation, such as an operator's, is not the one that was judged
        return node in candidate.state.out_of_service() and candidate.state.nodes[node].isolated_s <= earlier.since_s
    return candidate.now_s - earlier.back_s < reduction.settling_s(candidate.view, evidence.tick_s)


def _is_needed_by_cluster(candidate: Candidate) -> Objection:
    """A QECS node only does less work, and its cluster has done worse without it."""
    spared = candidate.state.spared.get(candidate.server)
    return spared is not None and spared.cluster_harm is not None


def _awaits_rollback(candidate: Candidate) -> Objection:
    """A late QECS cluster may still show a trial that was rolled back. Dead or cheating nodes do not wait."""
    healing = candidate.state.healing
    work = candidate.view.work
    if healing is None or work is None or candidate.now_s >= (healing.acts_until_s or 0.0):
        return None
    window = work.window(candidate.policy.confirm_ticks)
    is_honest = window.commits[:, candidate.index].any() and not window.invalid[:, candidate.index].any()
    return bool(is_honest) and Figures(candidate.now_s, healing.acts_until_s or 0.0)


def _has_outdated_proof(candidate: Candidate) -> Objection:
    """The isolation has had to wait, and the latest requests no longer show that the server is worse than its peers."""
    comparison = candidate.compared_again()
    return comparison is not None and not comparison.holds and Figures(comparison.share, comparison.peers_share)


def _is_in_bad_cluster(candidate: Candidate) -> Objection:
    """A QECS cluster is bad as a whole, so none of its nodes is the cause."""
    deviates = candidate.situation.evidence.detector.clusters.bad[candidate.group]
    return bool(deviates) and not candidate.view.findings.separates_clusters


def _is_load_unknown(candidate: Candidate) -> Objection:
    """A drain needs the [load](#load) of the servers, and half of them do not report it."""
    load = candidate.view.findings.load()
    if load is None or candidate.policy.load_max is None or not candidate.leaves_fewer:
        return None
    serving = candidate.view.active
    figures = Figures(int(np.count_nonzero(serving & np.isfinite(load))), int(np.count_nonzero(serving)))
    return isolation.remaining_load(load, serving, candidate.situation.budget, candidate.index) is None and figures


def _overloads_others(candidate: Candidate) -> Objection:
    """The other servers would be [too busy](#load) after a drain."""
    load = candidate.view.findings.load()
    limit = candidate.policy.load_max
    if load is None or limit is None or not candidate.leaves_fewer:
        return None
    remaining = isolation.remaining_load(load, candidate.view.active, candidate.situation.budget, candidate.index)
    return remaining is not None and remaining > limit and Figures(remaining, limit)


def _has_silent_peers(candidate: Candidate) -> Objection:
    """So many peers have stopped reporting requests that the server's users might fare worse with them."""
    view = candidate.view
    is_peer = view.active & view.group_of(candidate.index) & ~view.among([candidate.server])
    has_missing_data = view.among(chain.from_iterable(gap.nodes for gap in view.findings.counts.missing_data))
    silent = 0
    for peer in np.flatnonzero(is_peer & has_missing_data).tolist():
        account = view.findings.server_account(peer, 0)
        if account is not None and not account.good:
            silent += 1
    if not silent:
        return None
    # The silent peers may hang, and would get their part of the server's requests.
    harm = isolation.harm(view.findings, candidate.index)
    peers = int(np.count_nonzero(is_peer))
    return harm is not None and harm < silent / peers and Figures(silent, peers)


def _may_have_added_errors(candidate: Candidate) -> Objection:
    """Its errors [may be a client's](detection.md#a-client-is-not-a-fault), and a drain is costly or was tried."""
    situation = candidate.situation
    if situation.evidence.own_faults.is_proven(candidate.server):
        return None
    return situation.capacity.may_serve_a_broken_client(situation.draft, candidate.view, candidate.index)


def _would_end_sessions(candidate: Candidate) -> Objection:
    """The drain itself would [end sessions](sessions.md), and the conditions for that do not hold."""
    view = candidate.view
    situation = candidate.situation
    is_deleted = candidate.is_replaceable and view.keeps_clients(candidate.server)
    if candidate.reduction is not None or not (is_deleted or candidate.server in view.servers.losing_sessions):
        return None
    figures = Figures(candidate.score, candidate.policy.gravity_critical)
    if not candidate.policy.moves_sessions:
        return replace(figures, detail="and isolation.moves_sessions is off")
    if not situation.evidence.own_faults.is_certain(candidate.server):
        return replace(figures, detail="and a single client may be the cause")
    peers = view.group_of(candidate.index) & view.active & ~view.reduced & ~view.among([candidate.server])
    sessions = measure_sessions(situation.part, candidate.index, peers, situation.evidence.workload)
    if sessions is not None and sessions.saved_s(candidate.policy.session_price_s) <= 0.0:
        return replace(figures, detail="which costs them more than the fault does (isolation.session_price_s)")
    return None


def _awaits_proof(candidate: Candidate) -> Objection:
    """Clients stay with the server, and its isolation would hide [whose fault it is](sessions.md#server-or-client)."""
    traits = candidate.view.findings.counts.traits
    has_sessions = traits is not None and candidate.server in traits.with_own_clients
    if candidate.origin is not Origin.DETECTOR or not has_sessions or not candidate.policy.moves_sessions:
        return None
    return candidate.situation.evidence.own_faults.awaits_proof(candidate.view, candidate.index, candidate.now_s)


def _follows_peer(candidate: Candidate) -> Objection:
    """A peer is being isolated, so IACE first measures this server again, unless it has twice the critical score."""
    limit = PULLED_MAX * candidate.policy.gravity_critical
    return candidate.follows_peer and candidate.score <= limit and Figures(candidate.score, limit)


def _is_only_observed(candidate: Candidate) -> Objection:
    """The server or its service is [only observed](servers.md#trust-in-steps)."""
    detail = candidate.view.findings.watched_because(candidate.index) or ""
    return candidate.mode is Mode.OBSERVE and Figures(candidate.score, candidate.policy.gravity_critical, detail=detail)


def _needs_approval(candidate: Candidate) -> Objection:
    """The isolation waits for [approval](servers.md#trust-in-steps)."""
    earlier = candidate.state.nodes.get(candidate.server)
    has_switched_before = earlier is not None and earlier.to_backup and earlier.by == POLICY
    if candidate.origin is Origin.BACKUP and has_switched_before:
        # The approval of a switch to the backup lasts until the server has passed its probation.
        return candidate.mode is Mode.APPROVE and not candidate.state.is_on_probation(candidate.server)
    return candidate.mode is Mode.APPROVE


def _exceeds_minute_rate(candidate: Candidate) -> Objection:
    """More than 5 % of the servers of all services, and more than 10, would be isolated within a minute."""
    view = candidate.view
    state = candidate.state
    if len(view.topology.services) == 1:
        return None
    if state.is_on_probation(candidate.server):  # a failed probation must always be able to end
        return None
    start_time = candidate.now_s - MINUTE_S
    recent = {name for name, record in state.nodes.items() if record.by == POLICY and record.isolated_s > start_time}
    limit = max(ISOLATIONS_PER_MINUTE_MIN, candidate.policy.minute_share_max * len(view.topology.nodes))
    if len(recent) + 1 <= limit:
        return None
    # One bad host can have a server in each of 50 services. That is one fault, and counts once.
    hosts = candidate.situation.evidence.hosts
    faults = {hosts.fault_of(server, view, state) for server in recent}
    is_new = hosts.fault_of(candidate.server, view, state) not in faults
    count = len(faults) + 1
    return is_new and count > limit and Figures(count, limit)


def _exceeds_replacements(candidate: Candidate) -> Objection:
    """More than 30 % of a service's pods, and more than 3, would be replaced within a back-off."""
    if not candidate.replaces_first:
        return None
    size, out = candidate.situation.budget.count()
    limit = max(REPLACEMENTS_MIN, int(candidate.policy.fraction_max * size + ROUNDING))
    return out >= limit and Figures(out + 1, limit)


def _lacks_capacity(candidate: Candidate) -> Objection:
    """The other servers [cannot take](capacity.md) even a part of the server's requests."""
    if capacity_steps.safe_step(candidate) is not None:
        return None
    choice = capacity_steps.choice_for(candidate)
    figures = Figures(candidate.score, candidate.policy.gravity_critical)
    if choice.is_waiting:
        return replace(figures, reported_as=Guard.CAPACITY_PENDING)
    if choice.limit is Limit.UNKNOWN_LOAD:
        return replace(figures, reported_as=Guard.CAPACITY_UNKNOWN)
    if choice.limit is Limit.RECENT_UNDO:
        return replace(figures, reported_as=Guard.CAPACITY_UNDONE)
    return replace(figures, detail=choice.limit.value if choice.limit is Limit.NEARLY_FULL else "")


# Checks of the servers that are left after a drain.


def _exceeds_group_budget(removal: Removal) -> Objection:
    """More than a third of a group would be drained."""
    limit = removal.policy.cluster_fraction_max
    size = removal.group_size
    return removal.group_out > limit * size + ROUNDING and Figures(removal.group_out / max(size, 1), limit, size)


def _exceeds_service_budget(removal: Removal) -> Objection:
    """More than 30 % of a service would be drained. A service of three servers may still lose one."""
    limit = removal.policy.fraction_max
    size = removal.service_size
    return removal.service_out > limit * size + ROUNDING and Figures(removal.service_out / max(size, 1), limit, size)


def _exceeds_absolute_budget(removal: Removal) -> Objection:
    """More than a fixed number of servers would be drained."""
    limit = removal.policy.absolute_max
    return limit is not None and removal.service_out > limit and Figures(removal.service_out, limit)


def _breaks_quorum(removal: Removal) -> Objection:
    """Fewer than 3 servers of a group would stay in service, or fewer than 2 in a service of up to four."""
    remaining = removal.group_size - removal.group_out
    return remaining < removal.policy.quorum and Figures(remaining, removal.policy.quorum)


def _has_too_few_to_compare(removal: Removal) -> Objection:
    """Fewer than 5 servers can be judged; a [small service](#limits) needs fewer."""
    limit = removal.policy.evidence_nodes_min
    return removal.assessed < limit and Figures(removal.assessed, limit)


def _exceeds_rate(removal: Removal) -> Objection:
    """IACE would isolate more than 5 servers at once or per minute. Large fleets allow a quarter of the servers."""
    return removal.tokens < 1 - ROUNDING and Figures(removal.tokens, 1.0)


# Checks of a return.


def _is_under_repair(candidate: ReturnCandidate) -> Objection:
    """The server is being [repaired](repair.md)."""
    return candidate.is_under_repair


def _is_flapping(candidate: ReturnCandidate) -> Objection:
    """The server was isolated so often that only an operator can readmit it."""
    return candidate.record.flapping and Figures(candidate.record.isolations, candidate.policy.flap_offences or 0)


def _may_be_deployed(candidate: ReturnCandidate) -> Objection:
    """An announced [deployment](servers.md#deployments) may be working on the drained server."""
    return candidate.may_be_deployed


def _is_down(candidate: ReturnCandidate) -> Objection:
    """IACE's own probe shows that the drained server is down, hangs, or is still loading."""
    return candidate.is_down


def _may_be_taken_over(candidate: ReturnCandidate) -> Objection:
    """The balancer [would not show](balancers/haproxy.md#maintenance) that an operator has taken the server out too."""
    return candidate.may_be_taken_over


def _displaces_backup(candidate: ReturnCandidate) -> Objection:
    """A [backup](isolation.md#zones-and-backups) serves in place of its peers, and would lose all requests to it."""
    return candidate.displaces_backup


def _awaits_probe(candidate: ReturnCandidate) -> Objection:
    """IACE has just started, and has yet to probe the drained server."""
    return candidate.awaits_probe


def _is_not_clean(candidate: ReturnCandidate) -> Objection:
    """An isolated QECS node has not waited long enough without a visible fault."""
    return not candidate.is_clean


def _has_too_few_requests(candidate: ReturnCandidate) -> Objection:
    """A server with a lower weight has too few requests to show its recovery."""
    recovery = candidate.recovery
    return recovery is not None and not recovery.has_evidence and Figures(recovery.requests, reduction.REQUESTS_MIN)


def _is_in_shifted_zone(candidate: ReturnCandidate) -> Objection:
    """IACE has moved requests away from the server's zone, and that zone is still bad."""
    return candidate.recovery is not None and candidate.record.zone is not None


def _is_still_bad(candidate: ReturnCandidate) -> Objection:
    """A server with a lower weight has not recovered, or a drained one still fails its [sessions](sessions.md)."""
    recovery = candidate.recovery
    return recovery is not None and recovery.share > recovery.limit and Figures(recovery.share, recovery.limit)


def _is_backing_off(candidate: ReturnCandidate) -> Objection:
    """The server has not been out for its minimum time, which grows with each recent isolation."""
    isolated_s = candidate.now_s - candidate.record.isolated_s
    is_early = candidate.isolated_min_s > 0.0 and isolated_s < candidate.isolated_min_s
    return is_early and Figures(isolated_s, candidate.isolated_min_s)


def _has_failed_to_return(candidate: ReturnCandidate) -> Objection:
    """The server's readmission has just failed. IACE retries it after 2 s, and at least once a minute."""
    return _retry_figures(candidate.failure)


def _awaits_host_trial(candidate: ReturnCandidate) -> Objection:
    """The server is on a [bad host](#a-bad-host), and IACE tries another server of that host first."""
    return bool(candidate.untried_host) and Figures(0.0, 0.0, detail=candidate.untried_host)


def _could_not_end_probation(candidate: ReturnCandidate) -> Objection:
    """IACE could not drain the server again immediately, because of its balancer or the rate of isolations."""
    is_blocked = bool(candidate.drain_obstacle) or candidate.spare_tokens < 1 - ROUNDING
    return is_blocked and Figures(candidate.spare_tokens, 1.0, detail=candidate.drain_obstacle)


def _exceeds_return_rate(candidate: ReturnCandidate) -> Objection:
    """Another server returns first, or has only just returned."""
    turn = candidate.turn
    if turn is None:
        return False
    must_wait = turn.position > 0 or not turn.is_due
    return must_wait and Figures(turn.position + 1, 1.0)


def _is_worse_since_return(candidate: ReturnCandidate) -> Objection:
    """The service is worse than before the last server returned."""
    turn = candidate.turn
    if turn is None or turn.problems_before is None:
        return None
    return turn.problems > turn.problems_before and Figures(turn.problems, turn.problems_before)


# Checks of the controller as a whole.


def _is_paused(conditions: Conditions) -> bool:
    """IACE is paused."""
    return conditions.state.pause is not None


def _is_in_other_state(conditions: Conditions) -> bool:
    """IACE is starting, ending, or in SAFE_MODE."""
    return not conditions.is_governing and conditions.state.phase is not Phase.HEALING


def _is_in_storm(conditions: Conditions) -> bool:
    """55 % of the servers look bad at the same time."""
    return conditions.in_storm


def _doubts_sensors(conditions: Conditions) -> bool:
    """Transactions in a QECS cluster succeed although the reported phases rule that out, so sensors may be faulty."""
    return conditions.assessment is not None and conditions.assessment.sensors_doubted


def _is_stale(conditions: Conditions) -> bool:
    """The measurements are more than 10 s old."""
    return conditions.is_stale


def _has_open_trial(conditions: Conditions) -> bool:
    """A parameter trial is open. Nodes still return during a daemon's search."""
    return conditions.state.phase is Phase.HEALING and not conditions.is_governing and not conditions.is_dry_run


def _is_closing(conditions: Conditions) -> bool:
    """A run is about to end."""
    return conditions.is_closing


def _cannot_isolate(conditions: Conditions) -> bool:
    """The governed system does not support the action."""
    return not conditions.can_isolate


def _is_dry_run(conditions: Conditions) -> bool:
    """This is a dry run."""
    return conditions.is_dry_run


_BY_A_PERSON = (Origin.OPERATOR, Origin.APPROVAL)
_ORDERED = (Origin.OPERATOR,)
_DECIDED = "a person has decided"


class Guard(StrEnum):
    """The table of guards. The first that refuses is reported; each member equals its name as a string."""

    row: Row

    def __new__(cls, row: Row) -> Self:
        """Make the member for a row."""
        guard = str.__new__(cls, row.name)
        guard._value_ = row.name
        guard.row = row
        return guard

    # The server itself.
    NOT_BAD = Row("not_bad", _is_not_bad)
    IN_FLIGHT = Row("action_in_flight", _is_in_flight)
    VETO = Row("operator_veto", _is_vetoed)
    MAINTENANCE = Row("maintenance", _is_in_maintenance)
    DEPLOYMENT = Row("deployment", _is_being_deployed, exempt=_BY_A_PERSON, because=_DECIDED)
    DRAIN_FAILED = Row("drain_failed", _has_failed_to_isolate, kind=Kind.SAFETY, exempt=_BY_A_PERSON, because=_DECIDED)
    BOUND_REQUESTS = Row(
        "bound_requests",
        bound_requests.has_bound_requests,
        kind=Kind.SAFETY,
        exempt=(*_BY_A_PERSON, Origin.BACKUP),
        because="a person has decided, or a backup is meant to take all requests",
    )
    NO_HELP = Row(
        "no_help",
        _did_not_help,
        kind=Kind.SAFETY,
        exempt=(*_BY_A_PERSON, Origin.ZONE, Origin.BACKUP),
        because="a person has decided, or the requests go to another group",
    )
    NEEDED_NODE = Row("needed_node", _is_needed_by_cluster, kind=Kind.SAFETY, exempt=_BY_A_PERSON, because=_DECIDED)
    LATE_TRIAL = Row("late_trial", _awaits_rollback, exempt=_BY_A_PERSON, because=_DECIDED)
    OUTDATED = Row(
        "outdated_proof",
        _has_outdated_proof,
        exempt=(Origin.OPERATOR, Origin.ZONE, Origin.BACKUP, Origin.REPAIR),
        because="a person has ordered it, or the server was not judged by its peers",
    )
    CLUSTER_WELL = Row("cluster_well", _is_in_bad_cluster, exempt=_ORDERED, because=_DECIDED)

    # The rest of its service.
    BUDGET_CLUSTER = Row("budget_cluster", budget=_exceeds_group_budget, kind=Kind.LIMIT)
    BUDGET_FRACTION = Row("budget_fraction", budget=_exceeds_service_budget, kind=Kind.LIMIT)
    BUDGET_ABSOLUTE = Row("budget_absolute", budget=_exceeds_absolute_budget, kind=Kind.LIMIT)
    QUORUM = Row("quorum", budget=_breaks_quorum, kind=Kind.LIMIT)
    # Each isolation also leaves one server fewer to compare. The budgets come first, since they are the real reason.
    EVIDENCE_NODES = Row("evidence_nodes", budget=_has_too_few_to_compare, kind=Kind.SAFETY)
    REPLACEMENTS = Row("replacements", _exceeds_replacements, kind=Kind.SAFETY)
    RATE = Row("rate_limit", budget=_exceeds_rate)
    LOAD_UNKNOWN = Row("load_unknown", _is_load_unknown, kind=Kind.SAFETY)
    LOAD = Row("load", _overloads_others, kind=Kind.LIMIT)
    SILENT_PEERS = Row("silent_peers", _has_silent_peers, kind=Kind.SAFETY, exempt=_BY_A_PERSON, because=_DECIDED)
    ADDED_ERRORS = Row(
        "added_errors",
        _may_have_added_errors,
        exempt=(*_BY_A_PERSON, Origin.ZONE, Origin.BACKUP, Origin.NEXT_STEP, Origin.REPAIR),
        because="a person has decided, the requests go to another group, or the isolation or repair is under way",
    )
    AWAITS_PROOF = Row("awaits_proof", _awaits_proof, note="IACE waits for at most 20 s.")
    ENDS_SESSIONS = Row(
        "ends_sessions",
        _would_end_sessions,
        kind=Kind.LIMIT,
        exempt=(Origin.OPERATOR, Origin.BACKUP, Origin.REPAIR, Origin.SESSIONS),
        because="a person has decided, or the repair or the move of sessions has its own guards",
    )
    LOOK_AGAIN = Row("look_again", _follows_peer)

    # The health of a server that is to return.
    UNDER_REPAIR = Row("under_repair", readmission=_is_under_repair)
    FLAPPING = Row("flapping", readmission=_is_flapping)
    RETURN_DEPLOYMENT = Row("return_in_deployment", readmission=_may_be_deployed)
    STILL_DOWN = Row("still_down", readmission=_is_down)
    NOT_CLEAN = Row("not_clean", readmission=_is_not_clean)
    EVIDENCE_TICKS = Row(
        "evidence_ticks",
        readmission=_has_too_few_requests,
        note="IACE also confirms no fault of a server that was not measured in the current tick.",
    )
    ZONE_SHIFT = Row("zone_shift", readmission=_is_in_shifted_zone)
    STILL_BAD = Row("still_bad", readmission=_is_still_bad)
    BACKOFF = Row("backoff", readmission=_is_backing_off)

    # The controller, and the mode of the service. These come after the limits, so that a dry run reports a limit too.
    PAUSED = Row("paused", all_actions=_is_paused, note="Pausing one service stops automatic actions there.")
    STATE = Row("state", all_actions=_is_in_other_state)
    STORM = Row("storm", all_actions=_is_in_storm, note="This applies to each group of servers.")
    SENSORS = Row("sensors_doubted", all_actions=_doubts_sensors)
    STALE = Row("stale_evidence", all_actions=_is_stale)
    TRIAL_OPEN = Row("trial_open", all_actions=_has_open_trial)
    CLOSING = Row("window_closing", all_actions=_is_closing)
    CAPABILITY = Row("capability", all_actions=_cannot_isolate, kind=Kind.WATCHING)
    OBSERVE_ONLY = Row("observe_only", _is_only_observed, kind=Kind.WATCHING, exempt=_BY_A_PERSON, because=_DECIDED)
    DRY_RUN = Row("dry_run", all_actions=_is_dry_run, kind=Kind.WATCHING)
    APPROVAL = Row(
        "needs_approval",
        _needs_approval,
        exempt=(*_BY_A_PERSON, Origin.ZONE, Origin.NEXT_STEP, Origin.REPAIR),
        because="one approval covers a whole zone, all steps of an isolation, and the drain for a repair",
    )

    # Whether the action may start right now.
    MINUTE_RATE = Row(
        "minute_rate",
        _exceeds_minute_rate,
        exempt=(Origin.OPERATOR,),
        because="it limits the effect of errors in IACE",
        note="A [bad host](#a-bad-host) counts once, and a failed probation always ends.",
    )
    CAPACITY = Row(
        "capacity",
        _lacks_capacity,
        kind=Kind.SAFETY,
        exempt=(Origin.OPERATOR, Origin.ZONE, Origin.REPAIR, Origin.SESSIONS),
        because="a person has decided; the requests leave the group that this guard measures, a quarter at a time; or "
        "a [repair](repair.md#busy-services) or a [move of sessions](sessions.md) is worth the whole drain",
    )
    CAPACITY_UNKNOWN = Row(
        "capacity_unknown",
        kind=Kind.SAFETY,
        note="Reported in place of `capacity` if IACE has [no response times](capacity.md#what-iace-needs).",
    )
    CAPACITY_UNDONE = Row(
        "capacity_undone",
        kind=Kind.SAFETY,
        note="Reported in place of `capacity` for 90 s [after an undo](capacity.md#the-rule), if the peers have room.",
    )
    NOT_PROBED = Row("not_probed", readmission=_awaits_probe)
    CAPACITY_PENDING = Row(
        "capacity_pending",
        note="Reported in place of `capacity` while IACE measures the peers, after its start or a change of weights.",
    )
    RETURN_FAILED = Row("return_failed", readmission=_has_failed_to_return)
    PROBATION_UNSAFE = Row("probation_unsafe", readmission=_could_not_end_probation)
    TAKEOVER_HIDDEN = Row("takeover_hidden", readmission=_may_be_taken_over)
    BACKUP_SERVES = Row("backup_serves", readmission=_displaces_backup)
    HOST_TRIAL = Row("host_trial", readmission=_awaits_host_trial)
    RETURN_RATE = Row("return_rate", readmission=_exceeds_return_rate)
    WORSE = Row("worse_since_return", readmission=_is_worse_since_return)

    # A repair. The guards of the controller, above, forbid it too.
    EMPTY_PLACEHOLDER = Row("empty_placeholder", repair=repair_checks.has_empty_placeholder)
    UNSAFE_NAME = Row("unsafe_name", repair=repair_checks.has_unsafe_name)
    REPAIR_NO_HELP = Row("repair_no_help", repair=repair_checks.has_no_step_left)
    LEFT_TO_OPERATOR = Row(
        "left_to_operator", repair=repair_checks.is_left_to_operator, exempt=_ORDERED, because=_DECIDED
    )
    SERVES_ELSEWHERE = Row("serves_elsewhere", repair=repair_checks.serves_elsewhere)
    REPAIR_DEPLOYMENT = Row(
        "repair_in_deployment", repair=repair_checks.is_in_deployment, exempt=_ORDERED, because=_DECIDED
    )
    SHARED_CAUSE = Row("shared_cause", repair=repair_checks.has_shared_cause, exempt=_ORDERED, because=_DECIDED)
    REPAIR_GIVEN_UP = Row("repair_given_up", repair=repair_checks.was_given_up, exempt=_ORDERED, because=_DECIDED)
    LEFT_STOPPED = Row("left_stopped", repair=repair_checks.is_left_stopped, exempt=_ORDERED, because=_DECIDED)
    NOT_CRASHED = Row("not_crashed", repair=repair_checks.has_not_crashed, exempt=_ORDERED, because=_DECIDED)
    AWAITS_SUPERVISOR = Row(
        "awaits_supervisor", repair=repair_checks.awaits_supervisor, exempt=_ORDERED, because=_DECIDED
    )
    STARTING = Row("starting", repair=repair_checks.may_be_starting, exempt=_ORDERED, because=_DECIDED)
    STILL_USED = Row("still_used", repair=repair_checks.is_still_used, exempt=_ORDERED, because=_DECIDED)
    DRAIN_NOT_JUDGED = Row(
        "drain_not_judged", repair=repair_checks.awaits_verdict_on_drain, exempt=_ORDERED, because=_DECIDED
    )
    MAY_BE_CLIENT = Row("may_be_client", repair=repair_checks.may_follow_client, exempt=_ORDERED, because=_DECIDED)
    OTHER_REPAIR = Row("other_repair", repair=repair_checks.follows_other_repair)
    SERVER_REPAIRS = Row(
        "server_repairs", repair=repair_checks.exceeds_server_repairs, exempt=_ORDERED, because=_DECIDED
    )
    SERVICE_REPAIRS = Row(
        "service_repairs", repair=repair_checks.exceeds_service_repairs, exempt=_ORDERED, because=_DECIDED
    )
    REPAIR_OBSERVED = Row(
        "repair_observed", repair=repair_checks.is_repair_only_observed, exempt=_BY_A_PERSON, because=_DECIDED
    )
    REPAIR_APPROVAL = Row(
        "repair_approval", repair=repair_checks.repair_needs_approval, exempt=_BY_A_PERSON, because=_DECIDED
    )

    # A move of sessions. `sessions.py` applies these, and then `capacity`.
    SESSION_PRICE = Row("session_price", note="Users would gain less than their [sessions](sessions.md) are worth.")
    SESSIONS_KEPT = Row("sessions_kept", note="`moves_sessions = false` forbids moving the server's sessions.")
    FAULT_UNPROVEN = Row(
        "fault_unproven", note="Sessions stay, as [one client](sessions.md#server-or-client) may be the cause."
    )

    # This guard has no check here. `BadNodeDetector` applies it by not confirming the node.
    DRIFT = Row(
        "common_drift",
        note="A QECS node is only out of phase while [all nodes drift apart](reference/model.md#3-the-gravity-field), "
        "so [healing](qecs/governing.md#healing) comes first.",
    )


# Where one of these forbids a drain, the server may get a lower weight.
LIMIT_GUARDS = frozenset(guard for guard in Guard if guard.row.kind is Kind.LIMIT)
# These keep enough capacity in service, so they do not apply to a server that is replaced first.
SHORTAGE_GUARDS = LIMIT_GUARDS - {Guard.BUDGET_ABSOLUTE, Guard.ENDS_SESSIONS} | {
    Guard.LOAD_UNKNOWN,
    Guard.CAPACITY,
    Guard.CAPACITY_UNKNOWN,
    Guard.CAPACITY_PENDING,
}
# These limit the number of drained servers, so IACE can readmit one server to make room for a worse one.
BUDGET_GUARDS = frozenset(guard for guard in LIMIT_GUARDS if guard.row.budget is not None)
# These are not temporary: a bad server that one of them keeps in service is reported as blocked.
SAFETY_GUARDS = LIMIT_GUARDS | {guard for guard in Guard if guard.row.kind is Kind.SAFETY}
# Without these the server would be isolated: the controller only watches it.
WATCHING_GUARDS = frozenset(guard for guard in Guard if guard.row.kind is Kind.WATCHING)

_ROWS = tuple((guard, guard.row) for guard in Guard)  # an enum is slow to iterate
_RETURN_ROWS = tuple((guard, row) for guard, row in _ROWS if row.readmission or row.all_actions)
_REPAIR_ROWS = tuple((guard, row) for guard, row in _ROWS if row.repair or row.all_actions)
_BUDGET_CHECKS = tuple((guard, row.budget) for guard, row in _ROWS if row.budget)
_CONTROLLER_CHECKS = tuple((guard, row.all_actions) for guard, row in _ROWS if row.all_actions)


def stopping_guards(conditions: Conditions) -> tuple[Guard, ...]:
    """Return the guards that currently forbid all new actions."""
    return tuple(guard for guard, check in _CONTROLLER_CHECKS if check(conditions))


def refusals(candidate: Candidate, *, ignoring: Collection[Guard] = ()) -> Iterator[Refusal]:
    """Yield the refusals of an isolation in the order of the table. Guards are checked lazily."""
    removal = candidate.removal()
    for guard, row in _ROWS:
        if candidate.origin in row.exempt or guard in ignoring:
            continue
        if candidate.replaces_first and guard in SHORTAGE_GUARDS:
            continue
        # The checks of the whole controller have run once for this tick, and `stopped_by` has their result.
        objection: Objection = guard == candidate.situation.stopped_by
        if not objection and row.isolation is not None:
            objection = row.isolation(candidate)
        if not objection and row.budget is not None and removal is not None:
            objection = row.budget(removal)
        if objection:
            yield refusal_by(guard, candidate, objection)


def forbid(candidate: Candidate, *, ignoring: Collection[Guard] = ()) -> Refusal | None:
    """Return the first refusal of an isolation, or None if it may start."""
    return next(refusals(candidate, ignoring=ignoring), None)


def refusal_by(guard: Guard, candidate: Candidate, objection: Objection = None) -> Refusal:
    """Build a guard's refusal of an isolation.

    If the check gave no figures, the refusal carries the server's score and the critical score.
    """
    server = candidate.server
    now_s = candidate.now_s
    if not isinstance(objection, Figures):
        objection = Figures(candidate.score, candidate.policy.gravity_critical)
    if guard in WATCHING_GUARDS and candidate.reduction is not None:
        return Refusal("reduce", guard, server, candidate.reduction.weight_share, 1.0, now_s, detail=objection.detail)
    return _refusal("isolate", guard, server, objection, now_s)


def forbid_return(candidate: ReturnCandidate) -> Refusal | None:
    """Return the first refusal of a readmission, or None if it may start.

    If the check gave no figures, the refusal carries the server's healthy time and the required one.
    """
    for guard, row in _RETURN_ROWS:
        objection: Objection = guard == candidate.stopped_by
        if not objection and row.readmission is not None:
            objection = row.readmission(candidate)
        if objection:
            figures = objection if isinstance(objection, Figures) else Figures(candidate.clean_s, candidate.clean_min_s)
            return _refusal("restore", guard, candidate.server, figures, candidate.now_s)
    return None


def forbid_repair(candidate: RepairCandidate) -> Refusal | None:
    """Return the first refusal of a repair, or None if it may start or continue."""
    for guard, row in _REPAIR_ROWS:
        if candidate.origin in row.exempt:
            continue
        objection: Objection = guard == candidate.stopped_by
        if not objection and row.repair is not None:
            objection = row.repair(candidate)
        if objection:
            figures = objection if isinstance(objection, Figures) else Figures(0.0, 0.0)
            return _refusal("repair", guard, candidate.server, figures, candidate.draft.now_s)
    return None


def forbid_isolation(policy: IsolationPolicy, budget: BudgetState, node: int) -> Refusal | None:
    """Return the refusal of the first budget that forbids draining the node at this index, or None."""
    removal = budget.removal(policy, int(budget.topology.cluster_of[node]), count=1)
    return _forbid_removal(removal, budget.topology.nodes[node], budget.at_s)


def forbid_cluster(policy: IsolationPolicy, budget: BudgetState, cluster: int) -> Refusal | None:
    """Return the refusal of the first budget that forbids draining all remaining nodes of a cluster, or None."""
    size, out = budget.count(cluster)
    removal = budget.removal(policy, cluster, count=size - out)
    return _forbid_removal(removal, budget.topology.clusters[cluster], budget.at_s)


def _forbid_removal(removal: Removal, subject: str, at_s: float) -> Refusal | None:
    for guard, check in _BUDGET_CHECKS:
        if objection := check(removal):
            figures = objection if isinstance(objection, Figures) else Figures(0.0, 0.0)
            return _refusal("isolate", guard, subject, figures, at_s)
    return None


def _refusal(rule: str, guard: Guard, subject: str, figures: Figures, at_s: float) -> Refusal:
    name = figures.reported_as or guard
    return Refusal(rule, name, subject, figures.observed, figures.limit, at_s, figures.servers, detail=figures.detail)


@dataclass(frozen=True, slots=True)
class AllowedActions:
    """The actions that the controller's state allows in this tick.

    Attributes:
        armed: whether bad nodes are confirmed and recorded in the journal.
        forbidden_by: the guard that forbids every new action on nodes, or None.
        static: whether isolated nodes must stay isolated. Their time limits are renewed regardless of the evidence.
        suspected_by: the guard that distrusts all evidence of this tick, or None.
        renewals_forbidden_by: the guard that forbids every action, even renewals, or None.
        overruled: guards that forbid the action to the policy, but not to the operator who requests it.
        may_repair: False before governing begins, when only a test isolates nodes.
        is_dry_run: whether nothing may ever be changed.
        allows_returns: whether nodes may return in spite of `forbidden_by`.
    """

    armed: bool
    forbidden_by: Guard | None = None
    static: bool = False
    suspected_by: Guard | None = None
    renewals_forbidden_by: Guard | None = None
    overruled: tuple[Guard, ...] = ()
    may_repair: bool = True
    is_dry_run: bool = False
    allows_returns: bool = False

    @property
    def for_returns(self) -> Self:
        """What applies to the return of a node."""
        return replace(self, forbidden_by=None, static=False) if self.allows_returns else self
