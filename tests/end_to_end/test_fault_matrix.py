"""A seeded sample of the matrix of faults goes through the real controller; `bench_cluster.py` runs all of it."""

from dataclasses import replace

import pytest
from night import at_night

from qecs.faults import CHANNELS, FaultKind
from qecs.parameters import BOUNDS
from testbed.cluster.combinations import combined_cases, finish_combined
from testbed.cluster.faults import COMMANDS, KINDS, NO_FAULT, SIZES, STRENGTHS, Case, Time, matrix
from testbed.cluster.runs import run_case
from testbed.cluster.verdicts import Result, measure, mistakes

# CI has other runs with these kinds: the shipped scenarios in test_cli_exit_codes.py, or a test below.
REPEATED = {NO_FAULT, "byzantine", "slow", "silent", "flapping", "sensor noise", "price", "surge", "low α"}
REPEATED |= {"frequencies of nodes", "frequencies of clusters", "weak couplings", "tight I_lim"}
# Each kind once, weak and strong in turn.
EACH_KIND = [case for row, case in enumerate(matrix(1000, 1)) if row % 4 in (0, 3)]
SAMPLE = [at_night(case) if case.kind in REPEATED else case for case in EACH_KIND]
# Three of five nodes of a cluster slip, so that the two in step look like its wells.
SAMPLE.append(Case("frequencies of nodes", "strong", Time.PHASE_II.value, 10, "govern", 70023))
# A blocked cluster is the only problem left, so its alert must name the cause.
SAMPLE.append(at_night(Case("frequencies of clusters", "strong", Time.PHASE_III.value, 200, "govern", 71129)))
# All limits hold, but coherence is too low for the emission.
SAMPLE.append(Case("tight I_lim", "weak", Time.PHASE_II.value, 50, "run", 71146))
# Healing pulls a node below the critical gravity for a while. It serves as well as its peers throughout.
SAMPLE.append(Case("frequencies of nodes", "weak", Time.PHASE_I.value, 10, "govern", 73074))
# The nodes at the tail become wells and are left out of the dispersion, so that the drift seems to be over.
SAMPLE.append(Case("frequencies of nodes", "strong", Time.GOVERNING.value, 10, "govern", 74127))
DEFAULTS = {"lambda1": 0.3, "lambda2": 0.35, "alpha": 1.0, "action_cost_limit": 0.05}
NOTHING = {name: [] for name in ("causes", "raised", "broken", "outside", "failing", "warned", "delays")}
NOTHING |= {"others_failing": [], "others_serving": [], "problems": {}, "trials": 0, "unhealthy_ticks": 0}
WELL = Result(exit_code=0, targets=["node-0003"], has_fault=True, supply_change=0.0, parameters=DEFAULTS, **NOTHING)


def test_the_matrix_has_every_fault_of_the_cluster():
    """Each kind of fault, each channel of a drift and each parameter is in it, in every combination."""
    cases = list(matrix(0, 30))
    faults = [case.fault for case in cases if case.kind != NO_FAULT]
    assert {fault["kind"] for fault in faults} == set(FaultKind)
    assert {name for fault in faults for name in fault.get("channels", ())} == CHANNELS.keys() - {"demand"}  # a surge
    assert {name for fault in faults for name in fault.get("parameters", ())} == BOUNDS.keys()
    cells = {replace(case, seed=0) for case in cases if case.kind != NO_FAULT}
    assert len(cells) == len(KINDS) * len(STRENGTHS) * len(Time) * len(SIZES) * len(COMMANDS)


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        (NO_FAULT, {"has_fault": False, "raised": ["IaceAnomaly"]}),
        ("fork", {}),
        ("detuned", {"failing": ["node-0003"]}),
        ("detuned", {"others_serving": ["node-0004"]}),
        ("low α", {"supply_change": -0.02}),
        ("surge", {"outside": ["action_cost"]}),
        ("surge", {"exit_code": 20, "causes": ["demand"], "problems": {"A": ["demand"]}}),
        ("surge", {"exit_code": 50, "causes": ["action_cost"], "problems": {"A": ["demand"]}}),
        ("surge", {"exit_code": 50, "causes": ["demand"]}),
    ],
)
def test_the_judge_notices_a_wrong_ending(kind, changes):
    """A false alarm, a pass with a fault, a wrong isolation or code, and a missing sentence or alert each count."""
    case = Case(kind, "weak", Time.GOVERNING, 10, "govern", 0)
    assert len(list(mistakes(case, replace(WELL, **changes)))) == 1


@pytest.mark.proof
@pytest.mark.parametrize("case", SAMPLE, ids=str)
def test_a_fault_is_healed_or_named(case):
    """The run ends with a cluster that is well, or with the exit code, alert and sentence that name its fault."""
    assert list(mistakes(case, measure(case, run_case(case)))) == []


@pytest.mark.proof
@pytest.mark.parametrize("case", [at_night(case) if case.seed % 6 else case for case in combined_cases(0, 1)], ids=str)
def test_two_faults_and_a_fault_that_ends_are_handled(case):
    """Few transactions are lost, and nothing is left of a fault that is over."""
    finished = finish_combined(case)
    assert finished.mistakes == []
    assert finished.lost < 0.05


@pytest.mark.proof
def test_healing_begins_before_the_safe_mode_of_the_cluster():
    """Couplings so weak that the cluster would report its own safe mode are healed before that."""
    case = Case("weak couplings", "strong", Time.GOVERNING, 50, "run", 35)
    run = run_case(case)
    assert not run.history.snapshots[int(run.report["healing"][0]["started_at_s"]) - 1].safe_mode
    assert run.report["exit_code"] == 0


@pytest.mark.proof
def test_a_limit_that_withholds_all_coupling_is_healed():
    """The phases lose their lock."""
    assert run_case(Case("tight I_lim", "strong", Time.GOVERNING, 10, "govern", 30147)).report["exit_code"] == 0


@pytest.mark.proof
def test_clusters_that_lose_their_lock_are_healed():
    """The first trial at least doubles λ2."""
    report = run_case(Case("frequencies of clusters", "strong", Time.PHASE_I, 50, "govern", 30025)).report
    assert (report["healing"][0]["to"]["lambda2"] >= 0.7, report["exit_code"]) == (True, 0)


@pytest.mark.proof
def test_no_node_is_isolated_for_its_phase_while_all_phases_slip():
    """Coupling is too expensive to hold the lock, and every node is the worst in turn."""
    report = run_case(Case("price", "strong", Time.AFTER_HEALING, 10, "govern", 30135)).report
    assert (report["isolations"], report["exit_code"]) == ([], 50)


@pytest.mark.proof
def test_relief_in_a_lasting_overload_does_not_inflate():
    """α gives the nodes money to serve, and is lowered again although the demand still exceeds the capacity."""
    run = run_case(Case("surge", "strong", Time.GOVERNING, 10, "run", 8), window_ticks=550)
    supply = run.history.kpi("supply")
    assert max(trial["to"]["alpha"] for trial in run.report["healing"]) > 1.4
    assert abs(supply[-1] / supply[-100] - 1.0) < 0.004


@pytest.mark.proof
def test_parameters_return_after_a_healing():
    """Once the drift has ended, all parameters have their usual values again."""
    run = run_case(Case("silent", "weak", Time.AFTER_HEALING, 50, "govern", 112))
    assert [trial["outcome"] for trial in run.report["healing"]].count("kept") >= 2
    assert run.cluster.parameters.to_dict() == DEFAULTS


@pytest.mark.proof
def test_alpha_is_healed_completely():
    """Without preventive healing too, the supply ends level, although ΔH never stays outside its limit."""
    case = Case("low α", "strong", Time.GOVERNING, 200, "run", 39)
    assert abs(measure(case, run_case(case)).supply_change) < 0.003


@pytest.mark.proof
@pytest.mark.parametrize(("nodes", "seed"), [(200, 106), (10, 501)])
def test_chance_raises_nothing(nodes, seed):
    """In these clusters a healthy node is far out of phase for some ticks."""
    run = run_case(Case(NO_FAULT, "weak", Time.GOVERNING, nodes, "govern", seed))
    assert (run.report["isolations"], run.raised) == ([], set())
