"""The comparison with the oracle uses the clusters that the manual describes."""

from types import SimpleNamespace

import pytest

from qecs.cluster import Cluster
from testbed.cluster import oracle as cluster_oracle
from testbed.cluster.faults import Case
from testbed.cluster.physics import Physics


def reference_coherence():
    cluster = Cluster(10, seed=0)
    return [cluster.step() for _ in range(30)][-1].kpis["coherence"]


def test_a_replacement_does_not_inherit_the_physics_of_a_failed_cluster(monkeypatch):
    """Otherwise their differences from the model would add up to more than 40 %."""
    coherences = {}

    def fail_a_phase(case, _ticks):
        coherences[case.seed] = reference_coherence()
        if len(coherences) == 2:
            raise InterruptedError
        return SimpleNamespace(history=SimpleNamespace(faults=[]))

    monkeypatch.setattr(cluster_oracle, "run_case", fail_a_phase)
    with pytest.raises(InterruptedError):
        cluster_oracle.contest(Case("price", "strong", "GOVERNING", 10, "run", 0), differs=True)
    with Physics.drawn(cluster_oracle.SPARE_SEEDS).in_force():
        assert coherences[cluster_oracle.SPARE_SEEDS] == reference_coherence()
