"""Bugs that tests plant in the governor to check that they are found: each replaces a part by a faulty one."""

from state.governor import DOUBTS, Governor
from state.governor_inputs import Draft
from state.nodes.evidence.bad_nodes import BadNodeDetector
from state.nodes.guards.guards import Guard
from state.nodes.isolation import BudgetState
from state.nodes.service_governance import ServiceGovernance

real_forbidding_guards, real_act = Governor._forbidding_guards, Draft.act
real_current_budget, real_count = ServiceGovernance.current_budget, BadNodeDetector.count
real_removal = BudgetState.removal


def plant(name, monkeypatch):
    """Plant one of the bugs for the duration of the test."""
    for target, part in BUGS[name]:
        monkeypatch.setattr(target, part)


def count_before(budget, policy, cluster, *, count):
    """Allows too many isolations, by checking the budget before the action."""
    return real_removal(budget, policy, cluster, count=count - 1)


def count_missing_as_bad(counters, value, _trusted, **_doubts):
    """Counts missing evidence as bad."""
    bad = ~(value <= 1.5)
    counters.bad[:] += bad
    counters.bad[~bad] = 0
    counters.clean[:] += ~bad
    counters.clean[bad] = 0
    counters._bad_now = bad
    return bad


def ignore_pause(governor, assessment):
    guards = real_forbidding_guards(governor, assessment)
    return () if guards[:1] == (Guard.PAUSED,) else guards


def overrule_doubts(governor, assessment):
    """Lets the policy overrule doubts about the evidence, which only an operator may do."""
    return tuple(guard for guard in real_forbidding_guards(governor, assessment) if guard not in DOUBTS.values())


def count_despite_doubts(watch, *arguments, **doubts):
    """Counts bad ticks even if the sensors are in doubt."""
    real_count(watch, *arguments, **{**doubts, "doubted": False})


def send_no_rollback(draft, action):
    if not action.key.startswith("rollback"):
        real_act(draft, action)


def ignore_drained_nodes(governance, draft, part):
    """Computes the budget from all nodes, including those that are drained or fail their health checks."""
    budget = real_current_budget(governance, draft, part)
    return BudgetState(budget.topology, budget.out, budget.assessed, budget.tokens, budget.at_s)


def require_health_check(assessment, node):
    """Treats a node that fails its health check as if it was not enabled."""
    index = assessment.topology.index.get(node)
    return None if index is None else bool(assessment.active[index])


BUGS = {
    "the budget is counted before the action": [("state.nodes.isolation.BudgetState.removal", count_before)],
    "nan counts as bad": [("state.nodes.evidence.confirmation.Confirmation.update", count_missing_as_bad)],
    "a pause is ignored": [("state.governor.Governor._forbidding_guards", ignore_pause)],
    "the policy overrules doubts": [
        ("state.governor.Governor._forbidding_guards", overrule_doubts),
        ("state.nodes.evidence.bad_nodes.BadNodeDetector.count", count_despite_doubts),
    ],
    "storms are ignored": [
        ("state.nodes.evidence.bad_nodes.suspect_nodes", lambda _policy, _nodes, bad, _, **_by: bad & ~bad)
    ],
    "doubts are not reported": [("state.governor.Governor.evidence_doubted", property(lambda _: False))],
    "failed actions stay in flight": [("state.nodes.actions.verification.ActionVerification._fail", lambda *_: None)],
    "a rollback is not sent": [("state.governor_inputs.Draft.act", send_no_rollback)],
    "drained nodes are ignored": [("state.governor_inputs.NodeView.is_held_by_others", lambda *_: False)],
    "a failed health check is a failure": [("state.governor_inputs.NodeView.is_admitted", require_health_check)],
    "nodes that are down count in the budget": [
        ("state.nodes.service_governance.ServiceGovernance.current_budget", ignore_drained_nodes)
    ],
}
