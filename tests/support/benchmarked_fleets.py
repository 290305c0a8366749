"""Runs single fleets of `benchmarks/bench_queues.py`, with IACE and without it."""

import pytest
from real_servers import need
from repository import ROOT
from writable_prometheus import WritablePrometheus

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks")
    import bench_queues


def compared(seed, directory):
    """The `bench_queues.Comparison` of the fleet with this seed."""
    need("prometheus")
    with WritablePrometheus(directory) as prometheus:
        return bench_queues.compare(seed, 0, prometheus, shows_events=True)
