"""Runs the two recipes that serve HTTP. Their clients arrive at random, whatever the answers take.

The work of a request is a sleep, so the load needs little CPU.
"""

import asyncio
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import ClassVar

import numpy as np

from testbed.real.child_process import answers
from testbed.real.real_servers import free_port
from testbed.recipes.stack import RECIPES, Stack, share_over

PATIENCE_S = 5.0  # of a client; a request that fails counts as that long

_HAPROXY = """
global
  nbthread 1
  maxconn 1000
  stats socket {socket} mode 660 level admin
defaults
  mode http
  timeout connect 2s
  timeout client 10s
  timeout server 10s
  timeout queue 2s
frontend shop
  bind 127.0.0.1:{port}
  default_backend app
frontend metrics
  bind 127.0.0.1:{metrics_port}
  http-request use-service prometheus-exporter
backend app
  server app1 {server} maxconn {maxconn}
"""
_NGINX = """
{user}
daemon off;
pid nginx.pid;
events {{ worker_connections 1000; }}
http {{
  log_format times '$status $request_time';
  access_log access.log times;
  client_body_temp_path body;
  proxy_temp_path proxy;
  fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://unix:{socket}; }}
  }}
}}
"""
_APPLICATION = """
import random, time

def application(_environment, respond):
    time.sleep(random.uniform(0.05, 0.15))
    respond("200 OK", [("Content-Length", "0")])
    return []
"""


class _WebStack(Stack):
    """A stack whose clients send `rates` requests a second: the first before the trouble, and the second in it."""

    rates: ClassVar[tuple[float, float]]

    def __init__(self, directory: Path, *, under_unit: bool = False) -> None:
        super().__init__(directory, under_unit=under_unit)
        self._requests: list[tuple[float, float]] = []  # when each began, and how long it took

    def _run_in_thread(self, main: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run a coroutine until the stack ends. With a thread for each request, clients would fall behind."""

        async def until_end() -> None:
            task = asyncio.create_task(main())
            await asyncio.to_thread(has_ended.wait)
            task.cancel()

        has_ended = threading.Event()
        thread = threading.Thread(target=lambda: asyncio.run(until_end()), daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(has_ended.set)

    async def _send_requests(self, port: int) -> None:
        dice, due_s = random.Random(0), time.monotonic()
        async with asyncio.TaskGroup() as requests:
            while True:
                requests.create_task(self._request(port))
                due_s += dice.expovariate(self.rates[self.is_troubled])
                await asyncio.sleep(due_s - time.monotonic())

    async def _request(self, port: int) -> None:
        began_s, took_s = time.time(), PATIENCE_S
        with suppress(OSError):
            async with asyncio.timeout(PATIENCE_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                with closing(writer):
                    writer.write(b"GET / HTTP/1.0\r\n\r\n")
                    if b" 200 " in (await reader.read())[:16]:
                        took_s = time.time() - began_s
        self._requests.append((began_s, took_s))

    def mean_ms(self, from_s: float, until_s: float) -> float:
        """The mean time of the requests that began in this time."""
        return float(np.mean(self._times_ms(from_s, until_s)))

    def failures(self, from_s: float, until_s: float) -> int:
        """How many of the requests that began in this time have failed; 1 if there were none at all."""
        return self._times_ms(from_s, until_s).count(1000.0 * PATIENCE_S)

    def _times_ms(self, from_s: float, until_s: float) -> list[float]:
        times_ms = [1000.0 * took_s for began_s, took_s in self._requests if from_s <= began_s < until_s]
        return times_ms or [1000.0 * PATIENCE_S]


class Proxy(_WebStack):
    """HAProxy before a server that slows down when it has too many requests at once. Its value is `maxconn`."""

    recipe = "haproxy"
    programs = ("haproxy", "socat")
    owners_value = 8
    fixed_values = (12, 16, 20, 28, 48)
    rates = (20.0, 50.0)
    WORK_S, KNEE = 0.24, 32
    MEAN_MS_MAX = 100.0 + 600.0  # clients see only the sum of both limits

    def start(self) -> None:
        server_port = free_port()
        self._run_in_thread(partial(self._serve, server_port))
        port, self._metrics_port = free_port(), free_port()
        self._socket = self.directory / self.recipe / "admin.sock"
        config = self.directory / "haproxy.cfg"
        places = {"port": port, "metrics_port": self._metrics_port, "server": f"127.0.0.1:{server_port}"}
        config.write_text(_HAPROXY.format(socket=self._socket, maxconn=self.owners_value, **places))
        self.run_governed(["haproxy", "-db", "-f", config], lambda: answers(f"http://127.0.0.1:{port}/"))
        self._run_in_thread(partial(self._send_requests, port))

    def export(self) -> int:
        return self._metrics_port

    def addresses(self) -> Mapping[str, str]:
        return {"/run/haproxy/admin.sock": str(self._socket)}

    def value(self) -> int:
        header, *rows = (line.split(",") for line in self._ask("show stat").splitlines() if line)
        return next(int(row[header.index("slim")]) for row in rows if row[1] == "app1")

    def set_value(self, value: int) -> None:
        self._ask(f"set maxconn server app/app1 {value}")

    def excess(self, from_s: float, until_s: float) -> float:
        return share_over(self.mean_ms(from_s, until_s), self.MEAN_MS_MAX)

    def _ask(self, command: str) -> str:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._socket))
            connection.sendall(f"{command}\n".encode())
            with connection.makefile() as answer:
                return answer.read()

    async def _serve(self, port: int) -> None:
        dice, running = random.Random(1), set()

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
                await reader.readuntil(b"\r\n\r\n")
                running.add(writer)
                await asyncio.sleep(self.WORK_S * dice.uniform(0.5, 1.5) * (1.0 + (len(running) / self.KNEE) ** 4))
                running.discard(writer)
                writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")

        await (await asyncio.start_server(answer, "127.0.0.1", port)).serve_forever()


class Workers(_WebStack):
    """gunicorn behind nginx. Its value is the number of workers."""

    recipe = "gunicorn"
    programs = ("nginx", "mtail", "python3")
    owners_value = 4
    fixed_values = (7, 9, 12, 20)
    rates = (20.0, 55.0)
    P95_MS_MAX = 400.0

    def start(self) -> None:
        directory, port = self.directory, free_port()
        folder = directory / self.recipe
        self.control_socket, self._pid_file, self._address = folder / "control", folder / "pid", folder / "http"
        self.settings, self.application = directory / "gunicorn.conf.py", directory / "shop.py"
        self.settings.write_text(f"workers = {self.owners_value}\n")
        self.application.write_text(_APPLICATION)
        self.start_gunicorn()
        config, user = directory / "nginx.conf", "user root root;" if os.geteuid() == 0 else ""
        config.write_text(_NGINX.format(user=user, port=port, socket=self._address))
        nginx = ["nginx", "-p", directory / "nginx", "-c", config, "-e", "error.log"]
        self.run("nginx", nginx, lambda: answers(f"http://127.0.0.1:{port}/"))
        self._run_in_thread(partial(self._send_requests, port))

    def start_gunicorn(self, *, preload: bool = True) -> None:
        options = [
            f"--config={self.settings}",
            f"--chdir={self.directory}",
            f"--pid={self._pid_file}",
            f"--bind=unix:{self._address}",
            "--backlog=100",  # a full listen queue refuses requests, as a server under lasting overload must
            f"--control-socket={self.control_socket}",
            "--control-socket-mode=0o660",
            *(["--preload"] if preload else []),
        ]
        gunicorn = Path(sys.executable).with_name("gunicorn")
        self.server = self.run_governed([gunicorn, *options, "shop:application"], self.control_socket.exists)

    def export(self) -> int:
        return self.run_mtail((RECIPES / "nginx.mtail").read_text(), self.directory / "nginx" / "access.log")

    def addresses(self) -> Mapping[str, str]:
        return {"/etc/iace": str(RECIPES), "/run/shop/gunicorn.ctl": str(self.control_socket)}

    def value(self) -> int:
        return len(Path(f"/proc/{self._master}/task/{self._master}/children").read_text().split())

    def set_value(self, value: int) -> None:
        command = [sys.executable, RECIPES / "gunicorn_workers.py", self.control_socket, str(value)]
        subprocess.run(command, check=True, capture_output=True)

    def excess(self, from_s: float, until_s: float) -> float:
        return share_over(float(np.quantile(self._times_ms(from_s, until_s), 0.95)), self.P95_MS_MAX)

    @property
    def _master(self) -> int:
        return int(self._pid_file.read_text())
