"""The reference cluster under one daemon, with faults that follow each other or hit many nodes."""

import pytest
from fault_sequences import DRIFT, run_sequence
from governed_cluster import GovernedCluster
from night import at_night

from state.machine.event import EventKind


def isolated(governed):
    return [event.data["node"] for event in governed.of_kind(EventKind.ISOLATION_INTENDED)]


@pytest.mark.parametrize("seed", [0, at_night(1), at_night(3)])
def test_faults_in_a_row_cost_no_healthy_node(seed):
    """Only the faulty nodes are isolated, each once, and in the end all are back and the KPIs healthy."""
    result = run_sequence(seed)
    assert sorted(isolated(result.governed)) == sorted(result.faulty)
    assert not result.governed.cluster.isolated()
    assert not result.governed.assessment.unhealthy()


@pytest.mark.parametrize(("seed", "pause_ticks"), [(2, 150), at_night(4, 70), (12, 20), at_night(22, 70)])
def test_a_drift_after_a_byzantine_node_is_healed_without_isolations(seed, pause_ticks):
    """In these clusters the drift takes healthy nodes above the critical gravity; a trial brings them back."""
    governed = GovernedCluster(seed=seed)
    node = governed.topology.nodes[seed * 7 % 50]
    governed.run(80)
    governed.inject(kind="byzantine", nodes=[node])
    governed.run(40)
    governed.cluster.clear("byzantine")
    governed.run(pause_ticks)
    governed.inject(**DRIFT[0])
    governed.run(DRIFT[1])
    assert isolated(governed) == [node]
    assert not {"coherence", "gas", "action_cost"} & set(governed.assessment.unhealthy())


@pytest.mark.parametrize("kind", ["byzantine", "silent", "slow"])
def test_a_drift_does_not_protect_a_broken_node(kind):
    """A node that is not merely out of phase is isolated during a drift too, long before a drifting one would be."""
    governed = GovernedCluster(seed=1)
    governed.run(60)
    governed.inject(**DRIFT[0])
    governed.run(60)
    assert governed.assessment.drifting is not None
    governed.inject(kind=kind, nodes=["node-0010"])
    governed.run(70)
    assert isolated(governed) == ["node-0010"]


@pytest.mark.parametrize("seed", [0, 5])
def test_nodes_that_recover_together_return_at_the_rate_limit(seed):
    """Neither a node that stands out a little when healthy, nor the entropy that returns change, delays a return."""
    governed = GovernedCluster(seed=seed)
    governed.run(150)
    governed.inject(kind="byzantine", count=12)
    governed.run(60)
    governed.cluster.clear("byzantine")
    governed.run(170)
    returns_s = [event.at_s for event in governed.of_kind(EventKind.RESTORATION_INTENDED)]
    assert len(returns_s) == len(isolated(governed)) == 12
    assert returns_s[-1] - returns_s[0] <= 11 * 6
