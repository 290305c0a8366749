"""Runs the recipe for PgBouncer on `testbed/real/pooled_database.py`, with pgbench's own log as the record."""

from collections.abc import Mapping
from statistics import fmean

from testbed.real.pooled_database import LIMITS, Load, PooledDatabase
from testbed.recipes.stack import Stack, share_over

# Debian's exporter is too old for its PgBouncer, so mtail adds up each second's line of the log, under the usual names.
_MTAIL = r"""
counter pgbouncer_stats_queries_pooled_total
counter pgbouncer_stats_queries_duration_seconds_total
counter pgbouncer_stats_client_wait_seconds_total
/ (?P<queries>\d+) queries\/s,.* query (?P<query_us>\d+) us, wait (?P<wait_us>\d+) us/ {
  pgbouncer_stats_queries_pooled_total += $queries
  pgbouncer_stats_queries_duration_seconds_total += float($queries * $query_us) / 1000000.0
  pgbouncer_stats_client_wait_seconds_total += float($wait_us) / 1000000.0
}
"""
FAILED_MS = 5000.0  # for a time in which no transaction has ended


class Pool(Stack):
    """The trouble is four times the clients. Its value is `default_pool_size`."""

    recipe = "pgbouncer"
    programs = ("pgbouncer", "pgbench", "psql", "mtail")
    owners_value = 5
    fixed_values = (7, 9, 12, 16)
    loads = (Load(24), Load(96))

    def start(self) -> None:
        self._database = self.enter_context(PooledDatabase(self.directory))
        self._database.console("SET server_lifetime = 15")
        self.set_value(self.owners_value)
        self._database.set_load(self.loads[0])

    def begin_trouble(self) -> None:
        super().begin_trouble()
        self._database.set_load(self.loads[1])

    def export(self) -> int:
        return self.run_mtail(_MTAIL, self._database.pooler.log)

    def addresses(self) -> Mapping[str, str]:
        return {"port=6432": f"port={self._database.pooler.port}"}

    def value(self) -> int:
        return self._database.pool_size

    def set_value(self, value: int) -> None:
        self._database.console(f"SET default_pool_size = {value}")

    def excess(self, from_s: float, until_s: float) -> float:
        """Clients see only the sum of the wait and the query."""
        times_ms = self._database.transaction_times_ms(from_s, until_s)
        return share_over(fmean(times_ms or [FAILED_MS]), sum(LIMITS.values()))


class HotRows(Pool):
    """In the trouble all clients want the same few rows, so a smaller pool is better."""

    owners_value = 16
    fixed_values = (5, 6, 7, 9, 11)
    loads = (Load(40), Load(40, rows=50))
