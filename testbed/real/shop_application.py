"""A small shop for gunicorn: items from an SQLite file in the working directory, and reports that take a while.

A file `fault.json` there makes reports and orders faulty: the share `errors` of them fails at once, and the others take
`times` as long, and `late_s` more.
"""

import json
import random
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qs

LOCK_WAIT_S = 5.0
FAULT = Path("fault.json")


def application(environ, start_response):
    """Answer /health, /item, /report?seconds=N and /order?seconds=N; a locked database is an error."""
    status = "200 OK"
    body = b"ok"
    if environ["PATH_INFO"] == "/item":
        with closing(sqlite3.connect("shop.db", timeout=LOCK_WAIT_S)) as database:
            body = database.execute("select name from items").fetchone()[0].encode()
    elif environ["PATH_INFO"] in ("/report", "/order"):
        fault = json.loads(FAULT.read_text()) if FAULT.exists() else {}
        work_s = float(parse_qs(environ["QUERY_STRING"])["seconds"][0])
        if random.Random(work_s).random() < fault.get("errors", 0.0):  # the same requests in every run
            status = "500 Internal Server Error"
        else:
            time.sleep(work_s * fault.get("times", 1.0) + fault.get("late_s", 0.0))
    start_response(status, [("Content-Length", str(len(body)))])
    return [body]
