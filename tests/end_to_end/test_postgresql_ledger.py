"""A ledger in a real PostgreSQL, under pgbench's eight clients, is honest until a token is stolen."""

import json
import re
import subprocess
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import psycopg
import pytest

from controller.cli import main
from testbed.real.real_servers import BINARIES, PostgresqlServer
from testbed.real.served import ServedHttp

pytestmark = [pytest.mark.proof, pytest.mark.skipif(not BINARIES, reason="PostgreSQL is not installed")]

MANUAL = (Path(__file__).parents[2] / "docs" / "qecs" / "connecting.md").read_text(encoding="utf-8")
ADD_NUMBER, TRANSACTIONS, WALLETS = re.findall(r"```sql\n(.*?)```", MANUAL, re.DOTALL)
SPEED = 2  # of the ledger's clock
SCHEMA = """
CREATE TABLE accounts AS SELECT 'a' || n AS name, 1000000.00 AS balance FROM generate_series(1, 200) AS n;
CREATE UNIQUE INDEX ON accounts (name);
CREATE TABLE transfers (id bigserial PRIMARY KEY, sender text, receiver text, amount numeric)
"""
# Each client works between drawing an id and committing, and one transaction in ten is rolled back.
CLIENT = """\\set a random(1, 100)
\\set b random(101, 200)
\\set cents random(1, 50000)
\\set work random(0, 20)
BEGIN;
UPDATE accounts SET balance = balance - :cents / 100.0 WHERE name = 'a' || :a;
UPDATE accounts SET balance = balance + :cents / 100.0 WHERE name = 'a' || :b;
INSERT INTO transfers (sender, receiver, amount) VALUES ('a' || :a, 'a' || :b, :cents / 100.0);
\\sleep :work ms
\\if :cents % 10 = 0
ROLLBACK;
\\else
COMMIT;
\\endif
"""
# pgbench's own tables, without a number. Its only branch is in every transaction.
HISTORY_BY_ID = """
SELECT json_build_object('first', :from, 'total', (SELECT count(*) FROM pgbench_history), 'transactions', coalesce(
         json_agg(json_build_object('id', id, 'postings', json_build_array(
           json_build_object('account', 'a' || aid, 'amount', delta),
           json_build_object('account', 'branch', 'amount', -delta))) ORDER BY id), '[]'))
  FROM (SELECT * FROM pgbench_history ORDER BY id OFFSET :from LIMIT :limit) AS page
"""
PGBENCH_WALLETS = """
SELECT json_object_agg(name, json_build_object('balance', balance))
  FROM (SELECT 'a' || aid, abalance FROM pgbench_accounts WHERE abalance <> 0
         UNION ALL SELECT 'branch', -bbalance FROM pgbench_branches) AS wallets (name, balance)
"""


def serve(database, queries):
    """The routes of a cluster, whose ledger these queries read."""

    class Routes(BaseHTTPRequestHandler):
        def do_GET(self):
            url = urlsplit(self.path)
            figures = {
                "/field/curvature_metrics": {"timestamp": int(SPEED * time.time()), "cs": 0.97},
                "/system/status": {},
            }
            body = json.dumps(figures.get(url.path))
            if query := queries.get(url.path):
                for name, value in parse_qsl(url.query):
                    query = query.replace(f":{name}", str(int(value)))
                *statements, select = query.split(";")
                with psycopg.connect(database.url) as connection:
                    for statement in statements:
                        connection.execute(statement)
                    (body,) = connection.execute(f"SELECT ({select})::text").fetchone()
            self.send_response(404 if body == "null" else 200)
            self.end_headers()
            self.wfile.write(body.encode())

    return ServedHttp(Routes)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("listing", ["as the manual shows", "by id"])
def test_concurrent_commits_are_no_damage_and_a_theft_is(listing, tmp_path, monkeypatch):
    """Three runs share a data directory while the clients go on, and the smallest amount moves before the last."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IACE_PLANT__DEADLINE_S", "30")
    monkeypatch.setenv("IACE_PLANT__UNAVAILABLE_S", "60")
    with PostgresqlServer() as database, psycopg.connect(database.url, autocommit=True) as connection:
        pgbench = [BINARIES[-1] / "pgbench", database.url]
        if listing == "by id":
            subprocess.run([*pgbench, "--initialize"], check=True, capture_output=True)
            connection.execute("ALTER TABLE pgbench_history ADD id bigserial PRIMARY KEY")
            Path("iace.toml").write_text('[ledger]\ncredit_limits = { "*" = "unlimited" }\n')
            queries = {"/transactions": HISTORY_BY_ID, "/wallets": PGBENCH_WALLETS}
            theft = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = 7"
        else:
            connection.execute(f"{SCHEMA}; {ADD_NUMBER}")
            Path("client.sql").write_text(CLIENT)
            pgbench += ["--file", "client.sql"]
            queries = {"/transactions": TRANSACTIONS, "/wallets": WALLETS}
            theft = "UPDATE accounts SET balance = balance + 0.01 WHERE name = 'a7'"
        load = [*pgbench, "--no-vacuum", "--client=8", "--rate=200", "--time=500", "--random-seed=1"]
        with serve(database, queries) as server, subprocess.Popen(load, stdout=subprocess.DEVNULL) as clients:
            try:

                def audit():
                    code = main(["run", "--url", server.url, "--only-ledger", "--interval", "0.5"])
                    return code, json.loads(Path("reports/report.json").read_text())["causes"]

                table = "pgbench_history" if listing == "by id" else "transfers"
                while not connection.execute(f"SELECT count(*) > 100 FROM {table}").fetchone()[0]:  # noqa: S608
                    assert clients.poll() is None
                    time.sleep(0.1)
                for _ in range(2):
                    code, causes = audit()
                    assert code == 0, causes
                connection.execute(theft)
                code, causes = audit()
                assert (code, re.findall(r"the account (\w+)", causes[0])) == (20, ["a7"])
            finally:
                clients.terminate()
