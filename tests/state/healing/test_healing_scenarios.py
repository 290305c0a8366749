"""The shipped scenarios in which a trial of HARU λ, CAF α or I_eff's limit heals the reference cluster."""

from dataclasses import replace

import pytest
from governed_cluster import GovernedCluster
from night import at_night

from metrics.kpi import CATALOGUE, KpiStatus
from qecs.cluster import Cluster
from qecs.faults import Fault
from qecs.scenario import load_scenario
from state.machine.event import EventKind
from state.qecs.declarations import ClusterLimits, ClusterPolicy
from testbed.cluster.physics import Physics

WARM_UP_TICKS, FAULT_TICKS, JUDGED_TICKS = 80, 240, 40
CHANGES = (EventKind.TRIAL_STARTED, EventKind.TRIAL_STEERED, EventKind.ROLLBACK_INTENDED)
HEALED_BY = {"heal-lambda": {"lambda1", "lambda2"}, "heal-alpha": {"alpha"}, "heal-i-eff": {"action_cost_limit"}}


def outside_limits(snapshots):
    """The KPIs whose mean over the last ticks is unhealthy."""
    means = {
        name: sum(snapshot.kpis[name] for snapshot in snapshots[-JUDGED_TICKS:]) / JUDGED_TICKS
        for name in ("coherence", "gas", "action_cost", "delta_entropy")
    }
    return {name for name, mean in means.items() if CATALOGUE[name].limit.status(mean) is not KpiStatus.HEALTHY}


def replayed(scenario, seed, trials, names):
    """The snapshots of the same cluster without a controller, if only these parameters had followed the trials."""
    cluster, snapshots = Cluster(50, seed=seed), []
    changes = {event.at_s: event.data["to"] for event in trials}
    for tick in range(WARM_UP_TICKS + FAULT_TICKS):
        for planned in load_scenario(scenario).faults if tick == WARM_UP_TICKS else ():
            cluster.inject(Fault.from_dict(planned.fault))
        if tick in changes:
            cluster.apply(replace(cluster.parameters, **{name: changes[tick][name] for name in names}))
        snapshots.append(cluster.step())
    return snapshots


@pytest.mark.parametrize("seed", [0, at_night(1), at_night(2)])
@pytest.mark.parametrize("scenario", HEALED_BY)
def test_the_named_parameter_is_what_heals(scenario, seed):
    """The cluster ends healthy without an isolation; the changes of that parameter suffice, and all others do not."""
    governed = GovernedCluster(seed=seed)
    governed.run(WARM_UP_TICKS)
    for planned in load_scenario(scenario).faults:
        governed.inject(**planned.fault)
    governed.run(FAULT_TICKS)
    assert not outside_limits(governed.snapshots)
    assert not governed.of_kind(EventKind.ISOLATION_INTENDED)

    trials = [event for event in governed.events if event.kind in CHANGES]
    others = governed.cluster.parameters.to_dict().keys() - HEALED_BY[scenario]
    assert not outside_limits(replayed(scenario, seed, trials, HEALED_BY[scenario]))
    assert outside_limits(replayed(scenario, seed, trials, others))


@pytest.mark.proof
@pytest.mark.parametrize(
    ("channels", "physics"),
    [
        ({"omega": 0.26}, Physics()),
        ({"omega": 0.2}, Physics(coupling=0.6, noise=0.6, price1=1.4, delay_ticks=6)),
        ({"omega": 0.3}, Physics(coupling=1.4, noise=1.4, price2=0.6, delay_ticks=3)),
        ({"w0": 0.12}, Physics(coupling=0.8, price2=1.4, delay_ticks=6)),
    ],
)
def test_a_strong_drift_does_not_collapse_a_cluster_that_differs_from_the_model(channels, physics):
    """By the cluster's own figures, healing removes most of the violation that the same cluster has without it."""
    with physics.in_force():
        governed, alone = GovernedCluster(seed=3, healing=ClusterPolicy(preventive=False)), Cluster(50, seed=3)
        governed.run(WARM_UP_TICKS)
        governed.inject(kind="drift", channels=channels)
        governed.run(120)
        for _ in range(WARM_UP_TICKS):
            alone.step()
        alone.inject(*governed.cluster.faults)
        unhealed = [alone.step() for _ in range(120)]
    with_healing, without = (
        sum(ClusterLimits().violation(tick.kpis) for tick in ticks[-JUDGED_TICKS:])
        for ticks in (governed.snapshots, unhealed)
    )
    assert with_healing < 0.25 * without
    assert len(governed.of_kind(EventKind.TRIAL_APPLIED)) <= 10
    assert not governed.of_kind(EventKind.ROLLBACK_INTENDED)
