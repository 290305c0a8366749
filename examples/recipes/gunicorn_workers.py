"""Prints or sets the number of gunicorn's workers, through its control socket. It needs only the standard library.

    python3 gunicorn_workers.py /run/shop/gunicorn.ctl [NUMBER]

A HUP would load the settings and the code that are on disk, and gunicorn exits if a worker cannot import them.
"""

import argparse
import json
import socket
import sys
import time
from typing import Any

PATIENCE_S = 4.0  # less than IACE's time limit for `get`


def workers(path: str, wanted: int | None) -> int:
    """Set the number if one is wanted, and return it. This may be repeated after a failure."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(PATIENCE_S)
        connection.connect(path)
        if not _ask(connection, "show config")["preload_app"]:
            sys.exit("A new worker would import the code on disk, which may be half copied: give gunicorn --preload")
        present = int(_ask(connection, "show stats")["workers_target"])
        if wanted is None or wanted == present:
            return present
        verb = "add" if wanted > present else "remove"
        return int(_ask(connection, f"worker {verb} {abs(wanted - present)}")["total"])


def _ask(connection: socket.socket, command: str) -> dict[str, Any]:
    request = json.dumps({"id": 1, "command": command}).encode()
    connection.sendall(len(request).to_bytes(4, "big") + request)
    with connection.makefile("rb") as stream:
        text = stream.read(int.from_bytes(stream.read(4), "big"))
    if not text:
        raise ConnectionError("the connection was closed")
    answer = json.loads(text)
    if answer["status"] != "ok":
        sys.exit(f"gunicorn refuses `{command}`: {answer['error']}")
    return answer["data"]


def main() -> None:
    """Try until gunicorn answers: it closes its socket whenever it starts a worker."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("socket")
    parser.add_argument("number", type=int, nargs="?")
    options = parser.parse_args()
    end_time = time.monotonic() + PATIENCE_S
    while True:
        try:
            print(workers(options.socket, options.number))
        except OSError as error:
            if time.monotonic() > end_time:
                sys.exit(f"gunicorn does not answer at {options.socket}: {error}")
            time.sleep(0.05)
        else:
            return


if __name__ == "__main__":
    main()
