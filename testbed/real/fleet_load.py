"""Clients that send requests at a constant rate, however slow the answers are (an open loop).

    python fleet_load.py --seconds 600 --record load.txt shop=127.0.0.1:8080=60

Requests are sent at random times, each over a separate connection. The record gets a line for each finished request:
fleet, time of day, latency in seconds, status, and the server that answered, or 0 and "-" without an answer. A request
times out after `PATIENCE_S`, so no more than about rate · `PATIENCE_S` of them are open.
"""

import argparse
import asyncio
import random
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

import numpy as np

RATE_MAX = 200.0  # requests a second, of all fleets together
SECONDS_MAX = 7200.0
PATIENCE_S = 4.0


SERVER_ERROR = 500


@dataclass(frozen=True, slots=True)
class Outcomes:
    """Finished requests, as four parallel arrays.

    Attributes:
        at_s: the time of day when each was sent, float64[n].
        latency_s: the duration of each, float64[n].
        status: the status of each answer, 0 without one, int64[n].
        server: the server that answered, "-" without an answer, str[n].
    """

    at_s: np.ndarray
    latency_s: np.ndarray
    status: np.ndarray
    server: np.ndarray

    def __len__(self) -> int:
        return len(self.at_s)

    def between(self, begin_s: float, end_s: float) -> Outcomes:
        """The requests that were sent in this time."""
        selected = (self.at_s >= begin_s) & (self.at_s < end_s)
        return Outcomes(self.at_s[selected], self.latency_s[selected], self.status[selected], self.server[selected])

    @property
    def bad(self) -> np.ndarray:
        """bool[n], requests that have failed: an error of the server, or no answer."""
        return (self.status >= SERVER_ERROR) | (self.status == 0)

    @property
    def bad_share(self) -> float:
        """The share that has failed; NaN without requests."""
        return float(self.bad.mean()) if len(self) else np.nan

    def latency_quantile_s(self, share: float) -> float:
        """The time within which this share of them had ended; NaN without requests."""
        return float(np.quantile(self.latency_s, share)) if len(self) else np.nan


def read_outcomes(record: Path, fleet: str) -> Outcomes:
    """The results of this fleet's clients so far."""
    lines = record.read_text(encoding="utf-8").splitlines(keepends=True)
    # The last line may be half written.
    rows = [line.split()[1:] for line in lines if line.startswith(f"{fleet} ") and line.endswith("\n")]
    at_s, latency_s, status, server = zip(*rows, strict=True) if rows else ((), (), (), ())
    return Outcomes(np.array(at_s, float), np.array(latency_s, float), np.array(status, int), np.array(server, str))


async def ask(address: str) -> tuple[int, str]:
    """Send a request and return the status and the server that answered."""
    host, port = address.split(":")
    loop, answer = asyncio.get_running_loop(), b""
    try:
        with socket.socket() as connection:  # asyncio's streams take more processor time
            connection.setblocking(False)  # noqa: FBT003 - it takes no keyword
            async with asyncio.timeout(PATIENCE_S):
                await loop.sock_connect(connection, (host, int(port)))
                await loop.sock_sendall(connection, b"GET / HTTP/1.1\r\nHost: fleet\r\nConnection: close\r\n\r\n")
                while part := await loop.sock_recv(connection, 4096):
                    answer += part
    except OSError:  # a timeout too
        return 0, "-"
    head, separator, _ = answer.decode().partition("\r\n\r\n")
    if not separator:
        return 0, "-"
    first_line, *fields = head.splitlines()
    server = next((field.split()[1] for field in fields if field.lower().startswith("x-server:")), "-")
    return int(first_line.split()[1]), server


async def load(fleet: str, address: str, rate: float, seconds: float, record: TextIO) -> None:
    """Send requests to one fleet at this rate, and wait for the last answers."""

    async def one() -> None:
        began_s, clock_s = time.time(), time.monotonic()
        status, server = await ask(address)
        record.write(f"{fleet} {began_s:.3f} {time.monotonic() - clock_s:.4f} {status} {server}\n")

    chance = random.Random(fleet)
    due_s = time.monotonic()
    ends_s = due_s + seconds
    async with asyncio.TaskGroup() as requests:
        while (due_s := due_s + chance.expovariate(rate)) < ends_s:
            await asyncio.sleep(due_s - time.monotonic())
            requests.create_task(one())


async def load_all(fleets: Sequence[tuple[str, str, float]], seconds: float, path: Path) -> None:
    """Send requests to all fleets in parallel, each at its rate."""
    with path.open("w", buffering=1, encoding="utf-8") as record:
        async with asyncio.TaskGroup() as loads:
            for fleet, address, rate in fleets:
                loads.create_task(load(fleet, address, rate, seconds, record))


def main() -> None:
    """Generate load on the fleets given on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, required=True, help=f"how long, at most {SECONDS_MAX:.0f}")
    parser.add_argument("--record", type=Path, required=True, help="where the outcomes go")
    parser.add_argument(
        "fleets", nargs="+", metavar="NAME=HOST:PORT=RATE", help=f"requests a second, {RATE_MAX:.0f} of all together"
    )
    options = parser.parse_args()
    fleets = [(name, address, float(rate)) for name, address, rate in (fleet.split("=") for fleet in options.fleets)]
    rates = [rate for _, _, rate in fleets]
    if not (min(rates) > 0 and sum(rates) <= RATE_MAX and 0 < options.seconds <= SECONDS_MAX):
        parser.error(f"expected at most {RATE_MAX:.0f} requests a second in all, for at most {SECONDS_MAX:.0f} s")
    asyncio.run(load_all(fleets, options.seconds, options.record))


if __name__ == "__main__":
    main()
