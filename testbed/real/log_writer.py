"""Writes the access log of a made-up nginx in real time, for a `command` that keeps its servers' state in a file.

with LogWriter(tmp_path, rate=60) as writer:
iace = iace_govern(writer.config, 100)
"""

import json
import random
import socket
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

STEP_S = 0.01
CLIENT, QUERY, COOKIE = "203.0.113.", "token=SECRET", "session=PRIVATE"  # each is followed by a number
FORMAT = (
    '$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" '
    '"$http_cookie" $msec $request_time "$upstream_addr" "$upstream_status" "$upstream_response_time"'
)
_AGENT = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/126.0 Safari/537.36"
_ROUTES = ("/", "/search", "/cart", "/items/{}", "/items/{}/reviews", "/users/{}/orders")
# The program of the `command`: a file for each server has its state and its mark.
_PROGRAM = (
    'case $1 in nodes) cat "$0"/*;; isolate) echo "$2 isolated $3" >"$0/$2";; restore) echo "$2 in" >"$0/$2";; esac'
)


class LogWriter(ExitStack):
    """Logs `rate` requests a second from `with` on, to a file or by `source` to a syslog socket.

    Attributes:
        config: a configuration file by which IACE governs these servers.
        servers: their addresses.
        failing: the servers that answer with 500.
        written: the number of lines so far.
    """

    def __init__(self, folder: Path, rate: float, servers: int = 6, source: str = "") -> None:
        super().__init__()
        self.servers = [f"10.0.0.{number + 1}:8080" for number in range(servers)]
        self.failing: set[str] = set()
        self.log, self.config, self._states = folder / "access.log", folder / "iace.toml", folder / "servers"
        self.written, self._rate, self._source = 0, rate, source
        self._stop, self._draw = threading.Event(), random.Random(1)
        self._states.mkdir()
        for server in self.servers:
            (self._states / server).write_text(f"{server} in\n")
        self.log.touch()
        command = json.dumps(["/bin/sh", "-c", _PROGRAM, str(self._states)])
        self.config.write_text(
            f'[plant]\nkind = "fleet"\n[fleet.actuator]\nkind = "command"\ncommand = {command}\nchoice = "nothing"\n'
            f"[fleet.log]\nsources = {json.dumps([source or str(self.log)])}\nformat = {json.dumps(FORMAT)}\n"
        )

    def __enter__(self) -> Self:
        thread = threading.Thread(target=self._write)
        thread.start()
        self.callback(thread.join)
        self.callback(self._stop.set)
        return self

    def isolated(self) -> list[str]:
        """The servers that IACE has isolated."""
        return [server for server in self.servers if " isolated " in (self._states / server).read_text()]

    def _write(self) -> None:
        started_s = time.monotonic()
        with self.log.open("ab", buffering=0) as file, socket.socket(type=socket.SOCK_DGRAM) as sender:
            while not self._stop.wait(STEP_S):
                serving = sorted(set(self.servers).difference(self.isolated()))
                due = range(self.written, int((time.monotonic() - started_s) * self._rate))
                now_s, local = time.time(), time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime())
                lines = [self._line(serving[number % len(serving)], now_s, local) for number in due]
                for line in lines if self._source else ():
                    sender.sendto(
                        b"<190>Jan  1 00:00:00 web nginx: " + line, ("127.0.0.1", int(self._source.split(":")[2]))
                    )
                file.write(b"" if self._source else b"".join(lines))
                self.written += len(lines)

    def _line(self, server: str, now_s: float, local: str) -> bytes:
        user, took_s = self._draw.randrange(1, 250), self._draw.lognormvariate(-4.0, 0.4)
        path, status = (
            self._draw.choice(_ROUTES).format(self._draw.randrange(10**6)),
            500 if server in self.failing else 200,
        )
        return (
            f'{CLIENT}{user} - - [{local}] "GET {path}?{QUERY}{user} HTTP/1.1" {status} 4711 '
            f'"https://shop.example/?{QUERY}" "{_AGENT}" "{COOKIE}{user}" '
            f'{now_s:.3f} {took_s:.3f} "{server}" "{status}" "{took_s:.3f}"\n'
        ).encode()
