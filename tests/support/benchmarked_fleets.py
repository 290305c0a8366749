"""Runs single fleets of `benchmarks/bench_queues.py`, with IACE and without it."""

from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.compared_fleets import compare


def compared(seed, directory):
    """The `Comparison` of the fleet with this seed."""
    need("prometheus")
    with WritablePrometheus(directory) as prometheus:
        return compare(seed, 0, prometheus, shows_events=True)
