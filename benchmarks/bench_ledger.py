"""Measures the processor time of one round of the ledger's audit, by the size of the cluster and of its chain.

python benchmarks/bench_ledger.py
"""

import statistics
import time

from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.loop.phases.monitoring import ROUND_TICKS
from controller.system.clock import VirtualClock

CASES = ((10, 1000), (50, 1000), (200, 1000), (200, 20_000), (2000, 1000))  # nodes and blocks
ROUNDS = 15


def round_ms(nodes: int, blocks: int) -> float:
    """The median time of a round, with the work of the embedded cluster that serves the blocks."""
    plant = EmbeddedPlant(nodes, seed=1, clock=VirtualClock())
    auditor = LedgerAuditor()
    for _ in range(blocks):
        plant.observe(1.0)
    list(auditor.audit_all(plant))
    times_s = []
    for _ in range(ROUNDS):
        for _ in range(ROUND_TICKS):
            plant.observe(1.0)
        start_s = time.process_time()
        list(auditor.audit_round(plant))
        times_s.append(time.process_time() - start_s)
    return 1000 * statistics.median(times_s)


if __name__ == "__main__":
    for size in CASES:
        print(f"{size[0]} nodes, {size[1]} blocks: {round_ms(*size):.0f} ms a round")
