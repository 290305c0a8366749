"""Lets IACE size the pool of a real PgBouncer in three kinds of trouble, and compares it with each fixed size.

    python benchmarks/bench_pgbouncer.py

It needs PostgreSQL, PgBouncer and pgbench, and takes about 20 minutes. The troubles run side by side, each with its own
servers. IACE uses `examples/pgbouncer_adapter.py` and `examples/pgbouncer.toml`. The violation is by how much the KPIs
miss their limits, as the sum of shares of them, by PgBouncer's own counters.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean

import figures

from testbed.real.pooled_database import Load, PooledDatabase

# For each trouble, the owner's size, the load that suits it, and the later load.
TROUBLES = {
    "three times the clients": (5, Load(24), Load(72)),
    "queries three times as slow": (5, Load(24), Load(24, work_ms=120)),
    "all clients want the same few rows": (16, Load(40), Load(40, rows=70)),
}
FIXED_SIZES = (4, 5, 6, 7, 9, 12, 16, 24)
FIXED_S = 20.0
CALM_S = 60.0
SETTLED_MINUTES = 3


def run_trouble(name: str, minutes: int) -> tuple[object, ...]:
    """The row of one trouble."""
    usual_size, usual_load, later_load = TROUBLES[name]
    with tempfile.TemporaryDirectory() as directory, PooledDatabase(Path(directory)) as database:
        database.resize(usual_size)
        database.set_load(usual_load)
        daemon = database.govern(interval_s=1.0)
        time.sleep(CALM_S)
        database.set_load(later_load)
        by_minute = []
        for minute in range(1, minutes + 1):
            by_minute.append(database.violation(60.0))
            print(f"{name}, minute {minute}: {by_minute[-1]:.2f}, size {database.pool_size}", file=sys.stderr)
        healed_size = database.pool_size
        daemon.stop()
        fixed = {}
        for size in FIXED_SIZES:
            database.resize(size)
            time.sleep(3.0)
            fixed[size] = database.violation(FIXED_S)
    best_size = min(fixed, key=fixed.__getitem__)
    alone, possible = fixed[usual_size], fixed[usual_size] - fixed[best_size]
    gains = (alone - fmean(by_minute[-SETTLED_MINUTES:]), alone - fmean(by_minute))
    sizes = (f"{size}: {violation:.2f}" for size, violation in ((usual_size, alone), (best_size, fixed[best_size])))
    healed = f"{healed_size}: {fmean(by_minute[-SETTLED_MINUTES:]):.2f}"
    return name, *sizes, healed, *(f"{100 * gain / possible:.0f} %" for gain in gains)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=15, help="for which each trouble lasts")
    figures.add_save_option(parser)
    options = parser.parse_args()
    with ThreadPoolExecutor(len(TROUBLES)) as pool:
        rows = list(pool.map(lambda name: run_trouble(name, options.minutes), TROUBLES))
    sizes = ("the owner's size: violation", "the best fixed size", "IACE's size")
    gains = (f"share of the best gain, last {SETTLED_MINUTES} minutes", f"all {options.minutes} minutes")
    figures.publish("pgbouncer", {"troubles": [("trouble", *sizes, *gains), *rows]}, options.save)


if __name__ == "__main__":
    main()
