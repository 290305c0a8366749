"""Measures what a daemon costs while all of its 20 KPIs hold their limits."""

import os
import time
from pathlib import Path

from testbed.recipes.cache import Cache

# With the recipe's own three. Each has another series, so that none saves a query.
_GAUGES = (
    "connected_clients",
    "blocked_clients",
    "memory_used_bytes",
    "memory_used_peak_bytes",
    "memory_used_lua_bytes",
    "memory_used_dataset_bytes",
    "mem_fragmentation_ratio",
    "slowlog_length",
)
_COUNTERS = (
    "commands_processed_total",
    "commands_total",
    "commands_duration_seconds_total",
    "connections_received_total",
    "rejected_connections_total",
    "evicted_keys_total",
    "expired_keys_total",
    "net_input_bytes_total",
    "net_output_bytes_total",
)
START_S = 120.0  # in which the daemon loads its code, and passes its first phases


def quiet_cpu_share(directory: Path, scrape_s: int, seconds: float) -> float:
    """The share of a core that the daemon and its commands take."""
    queries = {name: f"max(redis_{name})" for name in _GAUGES}
    queries |= {name: f"sum(rate(redis_{name}[{4 * scrape_s}s]))" for name in _COUNTERS}
    with Cache(directory) as stack:
        stack.monitor(scrape_s)
        with (stack.state / "iace.toml").open("a") as file:
            for name, query in queries.items():
                file.write(f'[kpi.{name}]\nquery = "{query}"\nside = "at_most"\nhealthy = 1e12\n')
        wrapper = stack.govern().pid
        [daemon] = Path(f"/proc/{wrapper}/task/{wrapper}/children").read_text().split()
        time.sleep(START_S)
        before_s = _cpu_s(daemon)
        time.sleep(seconds)
        assert "GOVERNING" in stack.iace("status").stdout
        return (_cpu_s(daemon) - before_s) / seconds


def _cpu_s(process: str) -> float:
    """The time of a process, and of its children that have ended."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
