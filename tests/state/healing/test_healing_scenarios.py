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

WARM_UP_TICKS, FAULT_TICKS, JUDGED_TICKS = 80, 240, 40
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

    trials = governed.of_kind(EventKind.TRIAL_STARTED) + governed.of_kind(EventKind.ROLLBACK_INTENDED)
    others = governed.cluster.parameters.to_dict().keys() - HEALED_BY[scenario]
    assert not outside_limits(replayed(scenario, seed, trials, HEALED_BY[scenario]))
    assert outside_limits(replayed(scenario, seed, trials, others))
