import math
from types import SimpleNamespace

import numpy as np
import pytest

from qecs.cluster import Cluster
from qecs.dynamics import limited_gains
from qecs.environment import Environment
from qecs.errors import InvalidRequestError, ScenarioError, UnknownTargetError
from qecs.faults import Fault
from qecs.kpis import WINDOW_TICKS, KpiTracker, Totals, objective
from qecs.membership import default_clusters
from qecs.noise import SEED_MAX, Noise
from qecs.parameters import Parameters
from qecs.payments import _poisson
from qecs.scenario import PHASES, load_scenario, shipped

WARM_UP_TICKS = 150


def run(nodes, seed, ticks):
    """KPIs of the ticks after the warm-up, one array each."""
    cluster = Cluster(nodes, seed=seed)
    snapshots = [cluster.step() for _ in range(WARM_UP_TICKS + ticks)][WARM_UP_TICKS:]
    return {name: np.array([snapshot.kpis[name] for snapshot in snapshots]) for name in snapshots[0].kpis}


def pooled(nodes, seeds, ticks):
    runs = [run(nodes, seed, ticks) for seed in seeds]
    return {name: np.concatenate([figures[name] for figures in runs]) for name in runs[0]}


# Nodes: seeds, ticks, mean and band of each KPI, and the 99.9 % quantile of |ΔH|, of a healthy cluster.
KPIS = ("coherence", "gas", "rsi", "action_cost", "delta_lambda")
HEALTHY = {
    5: (range(1, 7), 300, (0.974, 0.974, 0.887, 0.026, 0.0019), (0.005, 0.005, 0.03, 0.006, 0.0006), 0.0045),
    50: (range(1, 5), 300, (0.962, 0.974, 0.943, 0.025, 0.0007), (0.007, 0.002, 0.02, 0.004, 0.0003), 0.0009),
    1000: (range(1, 3), 200, (0.963, 0.970, 0.986, 0.0215, 0.0002), (0.003, 0.001, 0.005, 0.0005, 0.0001), 0.0003),
}


@pytest.mark.parametrize("nodes", HEALTHY)
def test_healthy_figures(nodes):
    """A healthy cluster has the figures of the model, at every size."""
    seeds, ticks, means, bands, entropy_max = HEALTHY[nodes]
    figures = pooled(nodes, seeds, ticks)
    for name, mean, band in zip(KPIS, means, bands, strict=True):
        assert figures[name].mean() == pytest.approx(mean, abs=band), name
    assert np.quantile(figures["delta_entropy"], 0.999) < entropy_max
    # Coherence seen through service never exceeds the sensors' by more than noise.
    assert (figures["coherence_service"] - figures["coherence"]).max() < 0.002


@pytest.mark.parametrize("nodes", [50, 1000])
def test_healthy_never_breaches(nodes):
    """From 50 nodes on no tick of a healthy cluster has a KPI out of its limits."""
    figures = pooled(nodes, HEALTHY[nodes][0], HEALTHY[nodes][1])
    assert figures["coherence"].min() >= 0.90
    assert figures["gas"].min() >= 0.95
    assert figures["rsi"].min() >= 0.65
    assert figures["action_cost"].max() <= 0.05
    assert figures["delta_lambda"].max() <= 0.01


def test_supply_is_nearly_steady():
    """Emission and burn balance: 500 healthy ticks change the supply by less than 2 %."""
    figures = run(50, 3, 500)
    assert figures["supply"].min() > 0.98 * 25_000_000
    assert figures["supply"].max() < 1.02 * 25_000_000


def test_gains_at_the_default():
    """Without a binding limit K1 = λ1, K2 = 0.6 λ2 and Q = κ (0.20 λ1 + 0.50 λ2)."""
    gains = limited_gains(Parameters(), Environment(), load_per_node=20.0)
    assert gains.k1 == pytest.approx(0.30)
    assert gains.k2 == pytest.approx(0.21)
    assert gains.effort == pytest.approx(0.235)


def test_effort_is_limited_to_its_share_of_the_load():
    """A price above the limit scales the coupling down until the effort is 5 % of the offered load."""
    gains = limited_gains(Parameters(), Environment(kappa=10.0), load_per_node=20.0)
    assert gains.effort == pytest.approx(1.0)
    assert gains.k1 == pytest.approx(0.30 / 2.35)
    assert gains.k2 == pytest.approx(0.21 / 2.35)


@pytest.mark.parametrize(
    ("nodes", "clusters"), [(1, 1), (5, 1), (9, 1), (10, 2), (50, 7), (1000, 32), (1_000_000, 1000)]
)
def test_number_of_clusters(nodes, clusters):
    """The default number of clusters follows max(1, min(⌊N/5⌋, round √N))."""
    assert default_clusters(nodes) == clusters


@pytest.mark.parametrize("rate", [3.0, 7.0, 20.0, 45.0])
def test_arrivals_are_poisson(rate):
    """Arrivals by inversion have the probabilities of the Poisson distribution, to half a percent in all."""
    size = 400_000
    normal = np.random.default_rng(1).standard_normal(size)
    arrivals = _poisson(np.full(size, rate), normal).astype(int)
    counts = np.arange(150)
    exact = np.exp(counts * math.log(rate) - rate - np.array([math.lgamma(count + 1.0) for count in counts]))
    distance = 0.5 * np.abs(np.bincount(arrivals, minlength=150) / size - exact).sum()
    assert distance < 0.005
    assert arrivals.mean() == pytest.approx(rate, rel=0.002)
    assert arrivals.var() == pytest.approx(rate, rel=0.02)


@pytest.mark.parametrize("seed", [-1, SEED_MAX + 1])
def test_seed_out_of_range(seed):
    """A seed that no key can hold is refused."""
    with pytest.raises(InvalidRequestError, match="seed must be between 0 and 2"):
        Noise(seed)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"lambda1": 0.001}, "lambda1 must be between 0.01 and 1.0, not 0.001"),
        ({"lambda2": 1.5}, "lambda2 must be between"),
        ({"alpha": -0.1}, "alpha must be between 0.0 and 2.0"),
        ({"action_cost_limit": 0.0}, "action_cost_limit must be between"),
        ({"alpha": math.nan}, "alpha must be between"),
        ({"alpha": math.inf}, "alpha must be between"),
        ({"alpha": True}, "alpha must be a number, not True"),
        ({"alpha": "1"}, "alpha must be a number, not '1'"),
        ({"alpha": 10**400}, "alpha must be between"),
        ({"lambda3": 0.1}, "unknown lambda3"),
        ({"lambda1": 5, "lambda2": 5}, "lambda1 .*; lambda2 "),
    ],
)
def test_parameters_refused(values, message):
    """Parameters out of bounds, of the wrong type or unknown are refused, all of them named."""
    with pytest.raises(InvalidRequestError, match=message):
        Parameters.from_dict(values)


def test_parameters_round_trip():
    """Parameters can be converted to JSON and back, with defaults for missing ones."""
    parameters = Parameters(lambda1=0.4, alpha=0.0)
    assert Parameters.from_dict(parameters.to_dict()) == parameters
    assert Parameters.from_dict({"lambda1": 0.4}) == Parameters(lambda1=0.4)


def test_stronger_coupling_costs_more_and_holds_better():
    """Raising λ1 and λ2 raises both coherence and effort."""
    weak, strong = Cluster(50, seed=2), Cluster(50, seed=2, parameters=Parameters(lambda1=0.6, lambda2=0.7))
    for _ in range(150):
        low, high = weak.step().kpis, strong.step().kpis
    assert high["coherence"] > low["coherence"]
    assert high["cost_effort"] == pytest.approx(2 * low["cost_effort"])


def totals(**changed):
    values = {
        "coherence": 0.96,
        "gas": 0.97,
        "contraction": 0.5,
        "effort": 10.0,
        "commits": 1000,
        "retries": 100,
        "shed": 2,
        "invalid": 1,
        "entropy": 0.99,
    }
    return Totals(**(values | changed))


def feed(tracker, ticks, **changed):
    tick = SimpleNamespace(emission=5000, burn=5005, inputs=SimpleNamespace(gas_target=0.93))
    ledger = SimpleNamespace(emission=7, burned=8, committed=9, supply=25_000_000, latest_tick=tick)
    for _ in range(ticks):
        figures = tracker.update(totals(**changed), ledger, Parameters())
    return figures


def test_steady_input_by_hand():
    """With constant totals every figure is what its formula says."""
    figures = feed(KpiTracker(), 60)
    assert figures["coherence"] == pytest.approx(0.96)
    assert figures["action_cost"] == pytest.approx((10.0 + 15.0 + 2.0 + 1.0) / 1000.0)
    assert figures["cost_retry"] == pytest.approx(15.0)
    assert figures["lambda_opt"] == pytest.approx(0.5)
    assert figures["delta_lambda"] == pytest.approx(0.0)
    assert figures["rsi"] == pytest.approx(1.0)
    assert figures["coherence_service"] == pytest.approx(2 * ((1000 / 1100) / 0.995) ** (1 / 3) - 1)
    assert figures["transaction_rate"] == pytest.approx(1000.0)
    assert figures["governing_law"] == pytest.approx(0.028)
    assert (figures["emission_total"], figures["burned_total"], figures["committed_total"]) == (7, 8, 9)


@pytest.mark.parametrize("name", sorted(WINDOW_TICKS))
def test_undefined_until_the_window_has_filled(name):
    """A figure is NaN up to the tick before its window has filled, and a number from then on."""
    tracker = KpiTracker()
    if WINDOW_TICKS[name] > 1:
        assert math.isnan(feed(tracker, WINDOW_TICKS[name] - 1)[name])
    assert math.isfinite(feed(tracker, 1)[name])


def test_rsi_by_hand():
    """RSI takes spread and trend of the last 60 raw values of C."""
    tracker = KpiTracker()
    feed(tracker, 30, coherence=0.96)
    figures = feed(tracker, 30, coherence=0.94)
    assert figures["rsi"] == pytest.approx(1 - (0.01 + 0.02) / 0.20)
    feed(tracker, 30, coherence=0.3)
    assert feed(tracker, 1, coherence=0.1)["rsi"] == 0.0


def test_no_commits_no_cost():
    """A cost per commit is undefined without commits, and service then shows no coherence."""
    figures = feed(KpiTracker(), 20, commits=0, retries=0)
    assert math.isnan(figures["action_cost"])
    assert figures["coherence_service"] == pytest.approx(-1.0)


def test_objective_weighs_what_is_out_of_limits():
    """J adds cost, unsteadiness and what coherence and GAS lack."""
    figures = {"action_cost": 0.03, "delta_lambda": 0.002, "delta_entropy": 0.001, "coherence": 0.85, "gas": 0.94}
    assert objective(figures) == pytest.approx(0.03 + 0.002 + 0.005 + 0.05 + 0.01)
    assert objective(figures | {"coherence": 0.95, "gas": 0.97}) == pytest.approx(0.037)


SHIPPED = tuple(shipped())  # docs/reference/scenarios.md has a row for each


def test_shipped_scenarios():
    """Each scenario that is shipped has a sentence of description."""
    assert all(description.endswith(".") for description in shipped().values())


@pytest.mark.parametrize("name", SHIPPED)
@pytest.mark.parametrize("nodes", [5, 50, 1000])
def test_every_shipped_scenario_works_at_every_size(name, nodes):
    """Each shipped scenario can be injected into clusters of every size and lived with."""
    cluster = Cluster(nodes, seed=1)
    for _ in range(5):
        cluster.step()
    for planned in load_scenario(name).faults:
        assert planned.phase in PHASES
        cluster.inject(Fault.from_dict(planned.fault))
    for _ in range(5):
        cluster.step()


@pytest.mark.parametrize("name", SHIPPED)
def test_when_shipped_faults_begin(name):
    """Faults begin 60 ticks into GOVERNING, those of the ledger with Phase II."""
    on_ledger = name in {"ledger-tampering", "ledger-fork", "supply-inflation", "entropy-spike"}
    expected = ("PHASE_II", 0) if on_ledger else ("GOVERNING", 60)
    assert {(planned.phase, planned.after_ticks) for planned in load_scenario(name).faults} <= {expected}
    assert len(load_scenario(name).faults) == {"healthy": 0, "heal-alpha": 2, "heal-i-eff": 2}.get(name, 1)


def test_a_shipped_scenario_in_full():
    """The shipped drift says what the model says."""
    (planned,) = load_scenario("frequency-drift").faults
    assert planned.fault == {"id": "drift-1", "kind": "drift", "channels": {"omega": 0.15}, "ramp_ticks": 60}


def test_own_file(tmp_path):
    """A user's file takes its name from the file, numbers its faults, and may say when each begins."""
    path = tmp_path / "mine.toml"
    path.write_text(
        """
        description = "Mine."
        [[fault]]
        kind = "silent"
        nodes = ["node-0001"]
        phase = "PHASE_III"
        after_ticks = 5
        [[fault]]
        id = "late"
        kind = "slow"
        """
    )
    scenario = load_scenario(str(path))
    assert (scenario.name, scenario.description) == ("mine", "Mine.")
    first, second = scenario.faults
    assert (first.phase, first.after_ticks) == ("PHASE_III", 5)
    assert first.fault == {"id": "silent-1", "kind": "silent", "nodes": ["node-0001"]}
    assert (second.phase, second.after_ticks, second.fault["id"]) == ("GOVERNING", 60, "late")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("byzantine", r"no scenario 'byzantine' \(did you mean 'byzantine-node'\?\); shipped are byzantine-node, "),
        ("zzz", "no scenario 'zzz'; shipped are"),
        ("", "no scenario ''"),
        ("nowhere/mine.toml", "no scenario file 'nowhere/mine.toml'; shipped scenarios are"),
        ("../healthy", "no scenario file"),
        ("/", "no scenario file"),
    ],
)
def test_unknown(name, message):
    """An unknown scenario is answered with the nearest name and all there are."""
    with pytest.raises(UnknownTargetError, match=message):
        load_scenario(name)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("faults = []", "unknown key 'faults'"),
        ("name = 3", "name must be a string, not 3"),
        ("fault = 3", r"fault must be given as \[\[fault\]\] tables"),
        ("fault = [1]", r"fault must be given as \[\[fault\]\] tables"),
        ("[[fault]]\nkind = 'quiet'", "fault 1: kind must be one of"),
        ("[[fault]]\nkind = 'silent'\nphase = 'PHASE_V'", "fault 1: phase must be one of PHASE_I, .*, not 'PHASE_V'"),
        ("[[fault]]\nkind = 'silent'\nphase = ['x']", "fault 1: phase must be one of"),
        ("[[fault]]\nkind = 'silent'\nafter_ticks = -1", "fault 1: after_ticks must be an integer from 0 to"),
        ("[[fault]]\nkind = 'silent'\nafter_ticks = true", "fault 1: after_ticks must be an integer from 0 to"),
        ("[[fault]]\nkind = 'silent'\nid = 'a'\n" * 2, "several faults have the id 'a'"),
        ("[[fault]]\nkind = 'silent'\nid = 7", "fault 1: id must be"),
        ("# nothing yet\n", "is empty: expected a name, and a"),
        ("kind = ", "not a TOML file"),
        ("x = " + "[" * 10_000, "not a TOML file"),
    ],
)
def test_wrong_file(tmp_path, text, message):
    """A file that cannot be meant is refused with its path and the key of each problem."""
    path = tmp_path / "mine.toml"
    path.write_text(text)
    with pytest.raises(ScenarioError, match=message) as caught:
        load_scenario(str(path))
    assert str(path) in str(caught.value)


def test_every_problem_of_a_file_at_once(tmp_path):
    """One error names everything that is wrong in a file."""
    path = tmp_path / "mine.toml"
    path.write_text("color = 1\n[[fault]]\nkind = 'silent'\ncount = 0\n[[fault]]\nkind = 'slow'\nmagnitude = 7")
    with pytest.raises(ScenarioError) as caught:
        load_scenario(str(path))
    for part in ("'color'", "fault 1: count", "fault 2: magnitude"):
        assert part in str(caught.value)


def test_file_that_is_no_text(tmp_path):
    """A file that is not UTF-8 is refused, not guessed at."""
    path = tmp_path / "mine.toml"
    path.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ScenarioError, match="cannot be read"):
        load_scenario(str(path))
