"""Runs PostgreSQL behind PgBouncer with pgbench's clients, and the example adapter and IACE beside them.

Each transaction locks four rows, and works after each lock. Its work is a sleep, so the load needs little CPU. A small
pool makes clients wait for a connection. In a large one, transactions wait for each other's locks, and deadlock.
"""

import subprocess
import sys
import time
import tomllib
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import NamedTuple, Self

import psycopg
from psycopg.rows import dict_row

from testbed.real.child_process import ChildProcess, answers, find_program
from testbed.real.real_servers import DATABASE, Pooler, PostgresqlServer, free_port

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
DECLARATIONS = (EXAMPLES / "pgbouncer.toml").read_text()
LIMITS = {name: kpi["healthy"] for name, kpi in tomllib.loads(DECLARATIONS)["kpi"].items()}
_SCHEMA = """
CREATE TABLE accounts AS SELECT generate_series(1, 2000) AS id;
CREATE UNIQUE INDEX ON accounts (id);
CREATE FUNCTION transfer(ids int[], work_ms int) RETURNS void AS $$
DECLARE account int;
BEGIN
    FOREACH account IN ARRAY ids LOOP
        PERFORM FROM accounts WHERE id = account FOR UPDATE;
        PERFORM pg_sleep(work_ms / 1000.0 / cardinality(ids));
    END LOOP;
END $$ LANGUAGE plpgsql;
ALTER ROLE iace SET synchronous_commit = off;
ALTER ROLE iace SET deadlock_timeout = '200ms'
"""
_CLIENT = """\\set a random(1, :rows)
\\set b random(1, :rows)
\\set c random(1, :rows)
\\set d random(1, :rows)
SELECT transfer(ARRAY[:a, :b, :c, :d], :work_ms);
"""
# A script of its own, so that pgbench's log has the time of a transaction without it. Each is chosen half of the time.
_PAUSE = """\\set pause random(100, 500)
\\sleep :pause ms
"""


class Load(NamedTuple):
    """Clients that pause for 300 ms on average between their transactions."""

    clients: int = 24
    work_ms: int = 40
    rows: int = 2000


class PooledDatabase(ExitStack):
    """The servers, which run inside `with`. Its measurements are PgBouncer's own counters."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self._clients: subprocess.Popen[bytes] | None = None
        self._read_bytes = Counter[Path]()
        self._transactions: list[tuple[int, float]] = []

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            server = stack.enter_context(PostgresqlServer())
            with psycopg.connect(server.url, autocommit=True) as connection:
                connection.execute(_SCHEMA)
            self.pooler = stack.enter_context(Pooler(server))
            self.push(stack.pop_all())
        self._console_url = self.pooler.url.replace(f"dbname={DATABASE}", "dbname=pgbouncer")
        self.console("SET max_client_conn = 400")
        self.callback(self._stop_clients)
        return self

    def console(self, command: str) -> list[dict[str, object]]:
        with psycopg.connect(self._console_url, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection:
            cursor = connection.cursor(row_factory=dict_row).execute(command)
            return cursor.fetchall() if cursor.description else []

    @property
    def pool_size(self) -> int:
        return next(int(row["value"]) for row in self.console("SHOW CONFIG") if row["key"] == "default_pool_size")

    def resize(self, size: int) -> None:
        self.console(f"SET default_pool_size = {size}")
        self.console("SET server_lifetime = 0")  # a busy pool does not shrink by itself
        time.sleep(0.3)
        self.console("SET server_lifetime = 3600")

    def set_load(self, load: Load) -> None:
        self._stop_clients()
        script, pause = self.directory / "client.sql", self.directory / "pause.sql"
        script.write_text(_CLIENT)
        pause.write_text(_PAUSE)
        variables = (f"--define=rows={load.rows}", f"--define=work_ms={load.work_ms}", "--random-seed=1")
        options = (
            "--no-vacuum",
            "--time=3600",
            "--max-tries=0",
            f"--client={load.clients}",
            f"--file={script}",
            f"--file={pause}",
            "--log",
            f"--log-prefix={self.directory}/transactions",
        )
        command = [find_program("pgbench"), *options, *variables, self.pooler.url]
        with (self.directory / "clients.log").open("w") as log:
            self._clients = subprocess.Popen(command, stdout=log, stderr=log)

    def transaction_times_ms(self, from_s: float, until_s: float) -> list[float]:
        """How long the transactions took that ended between two Unix times, with their retries, by pgbench's log."""
        self._require_clients()
        for log in sorted(self.directory.glob("transactions.*")):
            with log.open("rb") as file:
                file.seek(self._read_bytes[log])
                lines, newline, _ = file.read().rpartition(b"\n")
            self._read_bytes[log] += len(lines + newline)
            for _, _, took_us, script, ended_s, *_ in map(bytes.split, lines.splitlines()):
                if script == b"0" and took_us.isdigit():
                    self._transactions.append((int(ended_s), int(took_us) / 1000))
        return [took_ms for ended_s, took_ms in self._transactions if from_s <= ended_s < until_s]

    def violation(self, seconds: float) -> float:
        """Measure for so long, and return by how much the KPIs miss their limits, as the sum of shares of them."""
        return fmean(self._violation(self.kpis(2.0)) for _ in range(max(1, round(seconds / 2.0))))

    def kpis(self, seconds: float) -> dict[str, float]:
        before = self._totals()
        time.sleep(seconds)
        queries, wait_us, query_us = (total - before[name] for name, total in self._totals().items())
        return {"wait_ms": wait_us / max(queries, 1) / 1000, "query_ms": query_us / max(queries, 1) / 1000}

    def govern(self, interval_s: float, settings: str = "") -> ChildProcess:
        """Start the adapter, and a daemon with the example's declarations; it keeps its files in `directory`."""
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        arguments = [self._console_url, f"--port={port}", f"--interval={interval_s}"]
        adapter = [sys.executable, str(EXAMPLES / "pgbouncer_adapter.py"), *arguments]
        self._start(adapter, self.directory / "adapter", f"{url}/parameters")
        api_port = free_port()
        declarations = DECLARATIONS.replace('"http://127.0.0.1:8600"', f'"{url}"\n{settings}')
        further = f"[schedule]\ninterval_s = {interval_s}\n[api]\nport = {api_port}\n"
        (self.directory / "iace.toml").write_text(declarations + further)
        daemon = [str(Path(sys.executable).with_name("iace")), "govern"]
        return self._start(daemon, self.directory, f"http://127.0.0.1:{api_port}/readyz")

    def _start(self, command: list[str], directory: Path, ready_url: str) -> ChildProcess:
        process = ChildProcess(command, directory, lambda: answers(ready_url), seconds=3600)
        self.callback(process.stop)
        process.start(timeout_s=180.0)
        return process

    def _stop_clients(self) -> None:
        if self._clients is not None:
            self._clients.terminate()
            self._clients.wait()

    def _require_clients(self) -> None:
        """A client that has given up lowers the load, which would look like healing."""
        assert self._clients is not None
        assert self._clients.poll() is None, "the clients have ended"
        assert "aborted" not in (output := (self.directory / "clients.log").read_text()), output

    def _totals(self) -> dict[str, int]:
        self._require_clients()
        rows = [row for row in self.console("SHOW STATS_TOTALS") if row["database"] == DATABASE]
        return {name: sum(int(row[name]) for row in rows) for name in ("query_count", "wait_time", "query_time")}

    @staticmethod
    def _violation(kpis: dict[str, float]) -> float:
        return sum(max(0.0, kpis[name] / limit - 1.0) for name, limit in LIMITS.items())
