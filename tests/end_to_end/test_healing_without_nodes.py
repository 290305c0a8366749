"""`iace run` and `iace govern` heal a reference cluster that shows too little for the model, and report it truly."""

from statistics import fmean

import pytest

from metrics.observation import SIGNAL_NAMES
from testbed.cluster.faults import Case
from testbed.cluster.oracle import violation
from testbed.cluster.runs import ROUTE_KPIS, V15_KPIS, run_case, showing_only

pytestmark = pytest.mark.proof


@pytest.mark.parametrize(
    ("command", "kpis", "signals"),
    [
        ("run", ROUTE_KPIS, ()),
        ("govern", V15_KPIS, ()),
        ("run", ROUTE_KPIS, ("active", "arrivals", "commits", "phase", "participation")),
        ("run", V15_KPIS, SIGNAL_NAMES),
    ],
)
def test_weak_couplings_are_healed(command, kpis, signals):
    """A daemon's alert ends. A run's report has the search, which was kept."""
    with showing_only(kpis, signals):
        run = run_case(Case("weak couplings", "strong", "GOVERNING", 30, command, 4), 400)
    assert violation(run.history.snapshots[-1].kpis) == 0.0
    if command == "govern":
        assert "IaceGasCritical" in run.raised - run.problems.keys()
        return
    kept = {trial["direction"] for trial in run.report["healing"] if trial["outcome"] == "kept"}
    assert kept - {"relax"} == {"search"}


@pytest.mark.parametrize("fault", ["frequencies of nodes", "common frequency"])
def test_a_collapse_gets_stronger_couplings(fault):
    """Its KPIs swing too much to show what a small step does."""
    with showing_only(ROUTE_KPIS):
        run = run_case(Case(fault, "strong", "GOVERNING", 20, "run", 1), 400)
    assert fmean(violation(snapshot.kpis) for snapshot in run.history.snapshots[-200:]) < 0.2


def test_a_draining_supply_is_healed_by_alpha_alone():
    """The cluster shows neither its emission nor its burn. α is near 0, and gets one step within `alpha_every_s`."""
    with showing_only(ROUTE_KPIS):
        run = run_case(Case("low α", "strong", "GOVERNING", 50, "run", 2), 400)
    parameters = run.cluster.parameters
    assert (parameters.lambda1, parameters.lambda2, parameters.alpha) == (0.3, 0.35, pytest.approx(0.53, abs=0.01))
    assert [trial["outcome"] for trial in run.report["healing"]] == ["kept"]
    assert run.history.snapshots[-1].kpis["delta_entropy"] < 0.002
