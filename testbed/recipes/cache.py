"""Runs a Redis with clients that store what they miss. In the trouble they want four times as many keys."""

import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from testbed.real.child_process import answers
from testbed.real.real_servers import free_port
from testbed.recipes.stack import Stack, share_over

KEYS, TROUBLED_KEYS = 8_000, 32_000
POPULARITY = 0.6  # the exponent of Zipf's law
VALUE = b"x" * 1000
BATCH, EVERY_S = 100, 0.1
MISS_SHARE_MAX = 0.15


class Cache(Stack):
    """Its value is `maxmemory` in megabytes."""

    recipe = "redis"
    programs = ("redis-server", "redis-cli", "prometheus-redis-exporter")
    owners_value = 10
    fixed_values = (24, 32, 48, 64)

    def start(self) -> None:
        self._port = free_port()
        options = ["--maxmemory", f"{self.owners_value}mb", "--maxmemory-policy", "allkeys-lru", "--save", ""]
        server = ["redis-server", "--bind", "127.0.0.1", "--port", self._port, *options]
        self.server = self.run_governed(server, lambda: self.ask("ping") == "PONG")
        connection = self.enter_context(socket.create_connection(("127.0.0.1", self._port)))
        self.enter_context(suppress(BrokenPipeError))  # a test may have stopped the server
        self._stream = self.enter_context(connection.makefile("rwb"))
        self._random = np.random.default_rng(0)
        self._misses: list[tuple[float, int]] = []  # of each batch
        self._read(range(KEYS, 0, -1))  # a cache that has run for a while
        self.repeat(self._request)

    def export(self) -> int:
        port = free_port()
        flags = [f"-redis.addr=redis://127.0.0.1:{self._port}", f"-web.listen-address=127.0.0.1:{port}"]
        self.run("exporter", ["prometheus-redis-exporter", *flags], lambda: answers(f"http://127.0.0.1:{port}/"))
        return port

    def addresses(self) -> Mapping[str, str]:
        return {'"6379"': f'"{self._port}"'}

    def value(self) -> int:
        return int(self.ask("config", "get", "maxmemory").split()[-1]) // 2**20

    def set_value(self, value: int) -> None:
        assert self.ask("config", "set", "maxmemory", f"{value}mb") == "OK"

    def excess(self, from_s: float, until_s: float) -> float:
        misses = [count for at_s, count in self._misses if from_s <= at_s < until_s]
        return share_over(sum(misses) / (BATCH * len(misses)) if misses else 1.0, MISS_SHARE_MAX)

    def _request(self) -> float:
        keys = TROUBLED_KEYS if self.is_troubled else KEYS
        ranks = keys * self._random.random(BATCH) ** (1.0 / (1.0 - POPULARITY))
        try:
            self._misses.append((time.time(), self._read(ranks.astype(int))))
        except OSError, ValueError:
            self._misses.append((time.time(), BATCH))
        return EVERY_S

    def _read(self, keys) -> int:
        """Get these keys, store the missing ones, and return their number."""
        stream, missing = self._stream, []
        stream.write(b"".join(b"GET k%d\r\n" % key for key in keys))
        stream.flush()
        for key in keys:
            if (length := int(stream.readline()[1:])) < 0:
                missing.append(key)
            else:
                stream.read(length + 2)
        stream.write(b"".join(b"SET k%d %b\r\n" % (key, VALUE) for key in missing))
        stream.flush()
        for _ in missing:
            stream.readline()
        return len(missing)

    def ask(self, *words: str) -> str:
        command = ["redis-cli", "-p", str(self._port), *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
