"""A small shop for gunicorn: items from an SQLite file in the working directory, and reports that take a while."""

import sqlite3
import time
from contextlib import closing
from urllib.parse import parse_qs

LOCK_WAIT_S = 5.0


def application(environ, start_response):
    """Answer /health, /item and /report?seconds=N; a locked database is an error."""
    body = b"ok"
    if environ["PATH_INFO"] == "/item":
        with closing(sqlite3.connect("shop.db", timeout=LOCK_WAIT_S)) as database:
            body = database.execute("select name from items").fetchone()[0].encode()
    elif environ["PATH_INFO"] == "/report":
        time.sleep(float(parse_qs(environ["QUERY_STRING"])["seconds"][0]))
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
