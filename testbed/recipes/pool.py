"""Runs the recipe for PgBouncer on `testbed/real/pooled_database.py`, with pgbench's own log as the record."""

from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler
from statistics import fmean

import psycopg

from testbed.real.pooled_database import LIMITS, Load, PooledDatabase
from testbed.real.served import ServedHttp
from testbed.recipes.stack import Stack, share_over

# Debian lacks pgbouncer_exporter, so the stack publishes these columns of SHOW STATS_TOTALS as its release 0.12.1 does.
_COUNTERS = {
    "query_count": ("queries_pooled_total", 1.0),
    "query_time": ("queries_duration_seconds_total", 1e-6),
    "wait_time": ("client_wait_seconds_total", 1e-6),
}
_ROLLBACKS = "SELECT datid, datname, xact_rollback FROM pg_stat_database WHERE datname IS NOT NULL"
FAILED_MS = 5000.0  # for a time in which no transaction has ended


class Pool(Stack):
    """The trouble is four times the clients. Its value is `default_pool_size`."""

    recipe = "pgbouncer"
    programs = ("pgbouncer", "pgbench", "psql")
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
        metrics = self._metrics

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                text = metrics()
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.end_headers()
                self.wfile.write(text.encode())

        return int(self.enter_context(ServedHttp(Handler)).address.rpartition(":")[2])

    def _metrics(self) -> str:
        """The series that the recipe reads from pgbouncer_exporter and from postgres_exporter."""
        rows = self._database.console("SHOW STATS_TOTALS")
        lines = [
            f'pgbouncer_stats_totals_{name}{{database="{row["database"]}"}} {factor * int(row[column])}\n'
            for column, (name, factor) in _COUNTERS.items()
            for row in rows
        ]
        with psycopg.connect(self._database.pooler.server.url, autocommit=True) as connection:
            for number, database, count in connection.execute(_ROLLBACKS):
                lines.append(f'pg_stat_database_xact_rollback{{datid="{number}",datname="{database}"}} {count}\n')
        return "".join(lines)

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
