"""Each invariant accepts valid states and describes the problem of others."""

import pytest
from governor_stage import topology_of
from server_records import in_stage

from metrics.errors import InvariantBreachError
from metrics.parameters import Parameters
from state import invariants
from state.journal.records import DurableState, Intent, IntentKind, NodeRecord, PauseRecord, Trial
from state.machine.event import Phase
from state.machine.server_machine import Stage
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy, ServicePolicies
from state.qecs.declarations import ClusterPolicy

P = Phase
FIFTY = topology_of(50, 7)
WIDE = {"cluster_fraction_max": 1.0, "quorum": 0}
SEVERAL = ("intents_match_nodes", "several actions in flight for n0")
ISOLATE, RENEW, RESTORE = IntentKind


def state(*out, phase=Phase.GOVERNING, intents=(), others=None, **fields):
    """A state with isolated nodes, and actions in flight as pairs of their kind and node."""
    state_ = DurableState(PhaseMachine(daemon=False, phase=phase), **fields)
    for node, stage in {**dict.fromkeys(out, Stage.DRAINED), **(others or {})}.items():
        state_.nodes[node] = NodeRecord(0.0)
        state_.stages[node] = in_stage(stage)
    for number, (kind, node) in enumerate(intents):
        state_.intents[str(number)] = Intent(str(number), kind, node, 0.0, 0.0)
    return state_


def trial(**values):
    proposed = Parameters().as_dict() | values
    return Trial(1, "apply-1", Parameters().as_dict(), proposed, "both_up", {}, 0.0)


def pause(*, acknowledged):
    return PauseRecord("ada", "upgrade", 1.0, 100.0, acknowledged=acknowledged)


@pytest.mark.parametrize(
    ("state_", "policy", "problem"),
    [
        *((state(phase=phase), {}, None) for phase in Phase if phase not in (P.HEALING, P.SAFE_MODE, P.PAUSED)),
        # Budgets: missing nodes and those on probation do not count.
        (state("n8", "n9", "gone", others={"n10": Stage.PROBATION, "n11": Stage.SERVING}), {}, None),
        (state("n8", "n9", "n10"), {}, ("budgets_hold", "3 of 7 nodes of c1 out")),
        (state(*FIFTY.nodes[:15]), WIDE, None),
        (state(*FIFTY.nodes[:16]), WIDE, ("budgets_hold", "16 of 50 nodes out, allowed 0.30")),
        (state("n0", "n8"), {"absolute_max": 2}, None),
        (state("n0", "n8", "n20"), {"absolute_max": 2}, ("budgets_hold", "3 nodes out, allowed 2")),
        (state("n8"), {"quorum": 6}, None),
        (state("n8", "n9"), {"quorum": 6}, ("quorum_holds", "c1 keeps 5 nodes, quorum 6")),
        # A node counts from the intended isolation until its verified restoration.
        (
            state("n8", "n9", others={"n10": Stage.SERVING}, intents=[(ISOLATE, "n10")]),
            {},
            ("budgets_hold", "3 of 7 nodes of c1 out"),
        ),
        (state("n8", "n9", "n10", intents=[(RESTORE, "n10")]), {}, ("budgets_hold", "3 of 7 nodes of c1 out")),
        # Actions in flight.
        (state("n0", intents=[(RENEW, "n0"), (RESTORE, "n0")]), {}, SEVERAL),
        (state(stages={"n0": in_stage(Stage.DRAINED)}), {}, ("intents_match_nodes", "no record of ['n0']")),
        (state(intents=[(ISOLATE, "n0")]), {}, ("intents_match_nodes", "no record of ['n0']")),
        # Trials.
        (state(phase=P.HEALING, trial=trial(lambda1=1.0)), {}, None),
        (
            state(phase=P.HEALING, trial=trial(lambda2=1.01)),
            {},
            ("parameters_within_bounds", "lambda2 = 1.01 is outside its range of 0.01 to 1"),
        ),
        (state(phase=P.HEALING), {}, ("trial_has_its_phase", "HEALING without a trial or a repair")),
        (state(trial=trial()), {}, ("trial_has_its_phase", "a trial is open in GOVERNING")),
        # SAFE_MODE and pauses.
        (state(phase=P.SAFE_MODE), {}, ("safe_mode_has_a_reason", "SAFE_MODE without a reason")),
        (state(phase=P.SAFE_MODE, safe_mode="storm"), {}, None),
        (state(phase=P.PAUSED), {}, ("pause_is_kept", "PAUSED without an acknowledged pause")),
        (
            state(phase=P.PAUSED, pause=pause(acknowledged=False)),
            {},
            ("pause_is_kept", "PAUSED without an acknowledged pause"),
        ),
        (state(phase=P.PAUSED, pause=pause(acknowledged=True)), {}, None),
    ],
)
def test_the_first_violated_invariant_is_named(state_, policy, problem):
    """The error has the details; valid states raise none."""
    found = None
    try:
        invariants.check(state_, ServicePolicies(IsolationPolicy(**policy)), FIFTY, healing=ClusterPolicy())
    except InvariantBreachError as breach:
        found = breach.invariant, breach.detail
    assert found == problem


@pytest.mark.parametrize(("harmless", "harmful"), [((), None), (["n0"], ["n9"])])
def test_budgets_are_checked_where_nodes_are_isolated(harmless, harmful):
    """A smaller plant, a stricter policy or an isolation elsewhere breaches no budget."""
    state_ = state("n8", "n9", "n10")
    invariants.check(state_, ServicePolicies(IsolationPolicy()), FIFTY, isolated=harmless)
    with pytest.raises(InvariantBreachError, match="3 of 7 nodes of c1 out"):
        invariants.check(state_, ServicePolicies(IsolationPolicy()), FIFTY, isolated=harmful)
