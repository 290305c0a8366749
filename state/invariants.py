"""Checks the invariants of the durable state; each function returns None, or what is wrong.

A breach is a bug in the controller, not a finding about the plant: a run ends with an internal error, and a daemon
enters SAFE_MODE. The comment below lists all invariants, also those that other modules enforce.
"""

# The invariants. Code and tests cite their numbers, and `iace simulate` reports the names after "Simulated as".
#
#  1. Isolated, pending and unknown servers together never exceed the absolute budget, the share of all servers, or the
#     share of their group. Enforced by `budgets_hold`. Simulated as `budgets_hold`.
#  2. The remaining servers meet the quorum of each group. Enforced by `quorum_holds`. Both allow the drain of one of
#     two servers where a move of sessions may need it.
#  3. Every action is recorded durably before it is sent; there is one action for each idempotency key. Enforced by
#     `intents_match_nodes`; `controller/loop/loop.py` writes the journal first. Simulated as `one_intent_per_key`,
#     `one_effect_per_key`, `intents_precede_requests`.
#  4. Acknowledged events survive `kill -9` and a power failure. Enforced by `state/journal/journal.py`: SQLite,
#     `synchronous=FULL`.
#  5. Replaying the journal gives the same state, byte for byte. Enforced by `state/journal/replay.py`. Simulated as
#     `replay_gives_the_state`.
#  6. The journal has no gaps and an intact hash chain; otherwise the broken event is named. Enforced by
#     `state/journal/journal.py`, `iace journal verify`.
#  7. Every transition is in the table; others are refused. Enforced by `state/machine/state_machine.py`,
#     and for servers by `state/machine/server_machine.py`.
#  8. NaN, infinite, old or missing measurements never count towards an isolation. Enforced by
#     `metrics/gravity/node_comparison.py` (trusted), `state/nodes/evidence/bad_nodes.py`. Simulated as
#     `isolations_need_evidence`.
#  9. An empty set of targets never means "all". Enforced by `state/nodes/node_governance.py`.
# 10. During an operator's pause nothing new starts, and only time limits are renewed. Enforced by `pause_is_kept`,
#     `state/operator_commands.py`. Simulated as `pause_is_kept`.
# 11. An action is cancelled if its measurements are too old when it would be sent. Enforced by
#     `state/nodes/evidence/bad_nodes.py`, `controller/loop/loop.py`. Simulated as `evidence_is_fresh`.
# 12. Parameters stay within their bounds; the last good values are recorded before a trial starts; each trial has its
#     phase. Enforced by `parameters_within_bounds`, `trial_has_its_phase`. Simulated as `parameters_within_bounds`,
#     `steps_are_small`, `last_good_is_known`, `last_good_is_restored`.
# 13. If at least 55 % of the servers look bad at the same time, only operators' commands are carried out, and this tick
#     counts neither for nor against any server. If it lasts, SAFE_MODE follows, and then every server must be confirmed
#     again. Enforced by `state/nodes/evidence/doubts.py`. Simulated as `storms_are_no_evidence`.
# 14. No timer of the rules uses the wall clock. Enforced by `tests/project/test_layers.py`. Simulated as
#     `timers_ignore_clock_steps`, `time_is_monotonic`.
# 15. Rate limits and back-off survive a restart. Enforced by `state/journal/records.py`. Simulated as `rate_is_kept`,
#     `backoff_is_kept`, `offences_are_kept`.
# 16. Control routes need a valid token with the right role; refused requests change nothing and are counted. Enforced
#     by `controller/views/api/auth.py`.
# 17. The printed configuration, errors and the journal contain no secrets. Enforced by `controller/config/secrets.py`:
#     tokens are read from files.
# 18. Published points = written + dropped + buffered; a failing store never delays a decision. Enforced by
#     `metrics/store/writer.py`.
# 19. An action with an unknown result stays unknown until the governed system has been observed again. Enforced by
#     `state/nodes/actions/verification.py`.
# 20. No event has a lower epoch than an earlier one. Enforced by `state/journal/journal.py`. Simulated as
#     `stale_epochs_are_fenced`, `epochs_never_decrease`.
# 21. When faults stop, every action is settled within a time limit, and every isolation ends, is renewed with new
#     measurements, or causes an alert. Enforced by `state/nodes/actions/verification.py`. Simulated as
#     `intents_are_settled`, `everything_settles`.
# 22. SAFE_MODE always has a reason and a way out. Enforced by `safe_mode_has_a_reason`,
#     `state/machine/state_machine.py`. Simulated as `safe_mode_can_end`.
# 23. A data directory has one controller, and so has a governed system that supports leases; a second controller is
#     refused, with the name of the first. Enforced by `controller/runtime/leadership/`.
# 24. SIGTERM ends the process in time, with the journal closed and the governed system unchanged. Enforced by
#     `controller/loop/daemon.py`.
# 25. A server that was drained by others is neither isolated, renewed nor readmitted by IACE. Enforced by
#     `state/nodes/actions/verification.py`, `controller/sources/`. Simulated as `operator_drains_are_respected`.
# 26. Manual changes at a load balancer and failed health checks never lead to SAFE_MODE. Enforced by
#     `state/nodes/actions/verification.py`, `controller/loop/loop.py`. Simulated as `operator_actions_are_no_failures`.
# 27. Budgets and quorum refer to the servers that could serve now, without those that others have drained or that fail
#     their health check. Enforced by `state/nodes/isolation.py`. Simulated as `unavailable_nodes_count`.
# 28. Models do not learn from untrusted measurements, and no trial uses a model that does not match the present.
#     Enforced by `state/governor.py` (`evidence_doubted`), `state/qecs/expectations.py`. Simulated as
#     `doubted_evidence_is_not_learned`, `trials_use_a_current_model`.
# 29. In a tick, no more servers are readmitted automatically than may be isolated in that time, and at least one. If no
#     server is in service, neither this limit nor a back-off applies. Enforced by `state/nodes/returns/readmission.py`.
#     Simulated as `readmissions_are_limited`.
# 30. Events in a shared journal always have the epoch of the current lease. Enforced by
#     `controller/runtime/leadership/election.py`.
# 31. With a shared journal, only the lease assigns epochs to controllers. Enforced by
#     `controller/runtime/leadership/election.py`.
# 32. If a write to the journal gets no answer, its result is determined before the next decision. Enforced by
#     `controller/loop/lifecycle/shared_leadership.py`.
# 33. A takeover ends no pause or back-off early, and extends none by more than a renewal plus the time without a
#     leader. Enforced by `controller/runtime/leadership/election.py`.
# 34. When faults stop, exactly one controller leads. Enforced by `controller/runtime/leadership/election.py`.
# 35. No server is isolated again for a problem that isolating it has just failed to solve. Enforced by
#     `ineffective_isolations_end`, `state/nodes/effect/spared.py`.

from collections import Counter
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

from metrics.errors import InvariantBreachError
from metrics.observation import Topology
from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.journal.records import POLICY, RETURN, UNDO, DurableState
from state.machine.event import Phase
from state.nodes.isolation import ROUNDING, IsolationPolicy, ServicePolicies


def budgets_hold(
    state: DurableState, policies: ServicePolicies, topology: Topology, isolated: Collection[str] | None
) -> str | None:
    """1: the nodes that are, or may be, isolated are within the absolute, the overall and each cluster's budget."""
    out = _ours(state, topology)
    for service, count in _counted(out, topology.service_of, topology, isolated).items():
        total = int(np.count_nonzero(topology.service_of == service))
        policy = policies.of_size(topology.services[service], total).if_weights_fail
        service_text = f" of {short}" if (short := topology.short_name(service)) else ""
        if count > policy.fraction_max * total + ROUNDING:
            return f"{count} of {total} nodes{service_text} out, allowed {policy.fraction_max:.2f}"
        if policy.absolute_max is not None and count > policy.absolute_max:
            return f"{count} nodes{service_text} out, allowed {policy.absolute_max}"
    for cluster, count in _counted(out, topology.cluster_of, topology, isolated).items():
        policy = _policy_of_cluster(policies, topology, cluster)
        if count > policy.cluster_fraction_max * topology.sizes[cluster] + ROUNDING:
            return f"{count} of {topology.sizes[cluster]} nodes of {topology.clusters[cluster]} out"
    return None


def quorum_holds(
    state: DurableState, policies: ServicePolicies, topology: Topology, isolated: Collection[str] | None
) -> str | None:
    """2: every cluster with isolated nodes keeps its quorum."""
    for cluster, count in _counted(_ours(state, topology), topology.cluster_of, topology, isolated).items():
        left = int(topology.sizes[cluster]) - count
        quorum = _policy_of_cluster(policies, topology, cluster).quorum
        if left < quorum:
            return f"{topology.clusters[cluster]} keeps {left} nodes, quorum {quorum}"
    return None


def intents_match_nodes(state: DurableState) -> str | None:
    """3: at most one action is in flight for a node, and each node that is out or on probation has its record."""
    nodes = Counter(intent.node for intent in state.intents.values())
    if nodes and max(nodes.values()) > 1:
        return f"several actions in flight for {nodes.most_common(1)[0][0]}"
    withheld = set(filter(state.is_withheld, (*state.stages, *nodes)))
    missing = sorted(withheld - state.nodes.keys())
    return f"no record of {missing}" if missing else None


def parameters_within_bounds(state: DurableState, policy: HealingPolicy) -> str | None:
    """12: a step changes only declared parameters, within their ranges or back to the owner's values."""
    usual = {name: tuned.usual for name, tuned in state.tuned.items()}
    for trial in state.open_trials:
        changed = {
            name: value
            for name, value in trial.proposed.items()
            if value not in (trial.previous[name], usual.get(name))
        }
        # A reload may have narrowed the range of another group's trial, which is being rolled back.
        is_step = trial.direction not in (RETURN, UNDO) and trial.rollback_key is None
        if is_step and (objection := policy.objection(Parameters.of(trial.previous), changed)):
            return objection
    return None


def trial_has_its_phase(state: DurableState) -> str | None:
    """12: a trial is only open in HEALING, or after that led to an end or SAFE_MODE; HEALING needs one or a repair."""
    if state.is_repairing and not state.under_repair():
        return "HEALING without a trial or a repair"
    allowed_phases = (Phase.HEALING, Phase.SAFE_MODE, Phase.COHERENT_LOCK, Phase.CRITICAL_DISSONANCE)
    return f"a trial is open in {state.phase}" if state.open_trials and state.phase not in allowed_phases else None


def safe_mode_has_a_reason(state: DurableState) -> str | None:
    """22: SAFE_MODE always has a reason."""
    return "SAFE_MODE without a reason" if state.phase is Phase.SAFE_MODE and not state.safe_mode else None


def pause_is_kept(state: DurableState) -> str | None:
    """10: PAUSED implies an acknowledged pause, no open trial, and an answer to every call."""
    if state.phase is not Phase.PAUSED:
        return None
    if state.pause is None or not state.pause.acknowledged:
        return "PAUSED without an acknowledged pause"
    return "PAUSED with an open trial" if state.open_trials else None


def ineffective_isolations_end(state: DurableState) -> str | None:
    """35: the policy does not isolate a node again for a problem that its isolation did not solve."""
    for node, left in state.spared.items():
        record = state.nodes.get(node)
        isolated_again = record is not None and record.by == POLICY and record.isolated_s > left.since_s
        if isolated_again and record is not None and record.signals and set(record.signals) <= set(left.signals):
            return f"{node} was isolated again for {', '.join(record.signals)}, which had not helped"
    return None


BUDGETS = (budgets_hold, quorum_holds)
ALWAYS = (
    intents_match_nodes,
    trial_has_its_phase,
    safe_mode_has_a_reason,
    pause_is_kept,
    ineffective_isolations_end,
)


def check(
    state: DurableState,
    policies: ServicePolicies,
    topology: Topology | None,
    *,
    isolated: Collection[str] | None = None,
    healing: HealingPolicy | None = None,
) -> None:
    """Check every invariant; the budgets only if nodes are being isolated, since they limit actions.

    If `isolated` names those nodes, only their services and clusters are checked: others may exceed a budget without
    any action, because they have shrunk or the budget was reduced.

    Args:
        state: after the decision.
        policies: have the budgets.
        topology: the plant's nodes and clusters; None until the plant is observed, when no node may be isolated.
        isolated: the nodes that the decision isolates; None if any node may have been isolated.
        healing: has the declarations, if the decision takes a step of a trial; a reload may have changed them since.

    Raises:
        InvariantBreachError: an invariant does not hold.
    """
    if topology is None:
        _require("budgets_hold", f"{', '.join(isolated)} isolated before the plant was observed" if isolated else None)
    elif isolated is None or isolated:
        for budget in BUDGETS:
            _require(budget.__name__, budget(state, policies, topology, isolated))
    if healing is not None:
        _require(parameters_within_bounds.__name__, parameters_within_bounds(state, healing))
    for invariant in ALWAYS:
        _require(invariant.__name__, invariant(state))


def _require(name: str, detail: str | None) -> None:
    if detail is not None:
        raise InvariantBreachError(name, detail)


def _ours(state: DurableState, topology: Topology) -> list[int]:
    replaced = {node for node, record in state.nodes.items() if record.to_backup or record.replaces_first}
    drained = state.out_of_service() - state.reduced() - replaced
    return [topology.index[node] for node in sorted(drained) if node in topology.index]


def _counted(
    nodes: list[int], part_of: NDArray[np.int32], topology: Topology, isolated: Collection[str] | None
) -> Counter[int]:
    """How many of `nodes` are in each cluster or service; if `isolated` is given, only in those of these nodes."""
    counts = Counter(int(part_of[node]) for node in nodes)
    if isolated is None:
        return counts
    concerned = {int(part_of[topology.index[node]]) for node in isolated if node in topology.index}
    return Counter({part: count for part, count in counts.items() if part in concerned})


def _policy_of_cluster(policies: ServicePolicies, topology: Topology, cluster: int) -> IsolationPolicy:
    service = topology.cluster_service(cluster)
    size = int(np.count_nonzero(topology.service_of == service))
    return policies.of_size(topology.services[service], size).if_weights_fail
