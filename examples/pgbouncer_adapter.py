"""Lets IACE see how long a PgBouncer's queries wait and run, and set the size of its pools.

    python examples/pgbouncer_adapter.py "host=127.0.0.1 port=6432 user=admin dbname=pgbouncer"

It needs Flask and psycopg. The user must be one of PgBouncer's `admin_users`. See docs/healing/recipes.md.
"""

import argparse
import logging
import time
from typing import Any

import psycopg
from flask import Flask, request
from psycopg.rows import dict_row

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("console", help="how to connect to PgBouncer's console")
parser.add_argument("--port", type=int, default=8600, help="on 127.0.0.1, for IACE")
parser.add_argument("--interval", type=float, default=1.0, help="the least seconds between two measurements")
options = parser.parse_args()
app = Flask(__name__)
latest: dict[str, Any] = {"timestamp": 0.0}
counters: dict[str, int] = {}


def console(command: str) -> list[dict[str, Any]]:
    """Run a command in PgBouncer's console, and return its rows."""
    with psycopg.connect(options.console, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection:
        cursor = connection.cursor(row_factory=dict_row).execute(command.encode())
        return cursor.fetchall() if cursor.description else []


def setting(key: str) -> str:
    """The present value of a setting."""
    return next(str(row["value"]) for row in console("SHOW CONFIG") if row["key"] == key)


@app.get("/field/curvature_metrics")
def kpis() -> dict[str, Any]:
    """The mean times of the queries since the last measurement. Each new timestamp is a tick for IACE."""
    if time.time() - latest["timestamp"] >= 0.9 * options.interval:
        rows = [row for row in console("SHOW STATS_TOTALS") if row["database"] != "pgbouncer"]
        totals = {name: sum(int(row[name]) for row in rows) for name in ("query_count", "wait_time", "query_time")}
        queries, wait_us, query_us = (total - counters.get(name, 0) for name, total in totals.items())
        counters.update(totals)
        latest["timestamp"] = time.time()
        latest["wait_ms"] = wait_us / queries / 1000 if queries > 0 else None  # without queries, nothing is known
        latest["query_ms"] = query_us / queries / 1000 if queries > 0 else None
    return latest


@app.get("/parameters")
def parameters() -> dict[str, Any]:
    """The size that PgBouncer really has, so that IACE sees it when somebody else changes it."""
    return {"parameters": {"default_pool_size": int(setting("default_pool_size"))}}


@app.put("/parameters")
def set_parameters() -> dict[str, Any]:
    """Set the size until PgBouncer's next reload."""
    size = int(request.get_json()["parameters"]["default_pool_size"])
    shrinks = size < int(setting("default_pool_size"))
    console(f"SET default_pool_size = {size}")
    if shrinks:  # a busy pool does not, so connections briefly close after their transaction; RECONNECT fails clients
        lifetime = setting("server_lifetime")
        console("SET server_lifetime = 0")
        time.sleep(0.3)
        console(f"SET server_lifetime = {lifetime}")
    return {}


app.add_url_rule("/system/status", view_func=dict)  # IACE requires this route, but it may be empty
logging.getLogger("werkzeug").setLevel(logging.WARNING)
app.run("127.0.0.1", options.port, threaded=False)
