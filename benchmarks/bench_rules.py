"""Measures the time and memory of `iace backtest --against rules --html` on a large fleet in a real Prometheus.

    python benchmarks/bench_rules.py                            # a day of 1,000 servers in 50 services
    python benchmarks/bench_rules.py --servers 24 --services 3 --hours 168 --html week.html

Each server exports a counter by code and a histogram. Of its requests 0.05 % fail and 2 % take over 100 ms. Once a day,
every twentieth server fails or is slow for 5 to 40 minutes. Prometheus' own CPU time is not included.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from past_prometheus import WritablePrometheus  # which also finds tests/support
from writable_prometheus import _field

PART_S = 1800  # of one write
FAULTS = (("errors", 1.0), ("errors", 0.3), ("slow", 0.8), ("errors", 0.08), ("errors", 0.6))
HISTOGRAM = "http_request_duration_seconds"


def writes(servers: int, services: int, hours: float, interval_s: int) -> Iterator[bytes]:
    """The history of the fleet until ten minutes from now, as bodies of remote writes."""
    rng = np.random.default_rng(1)
    end_s = int(time.time()) + 600
    start_s = end_s - int(hours * 3600) - 4200
    count = max(len(FAULTS), round(servers / 20 * hours / 24))
    faults = [
        (rng.integers(servers), rng.uniform(start_s + 4200, end_s - 3000), rng.uniform(300, 2400), *FAULTS[number % 5])
        for number in range(count)
    ]
    totals = np.zeros((4, 1, servers))
    for part_s in range(start_s, end_s, PART_S):
        times_s = np.arange(part_s, min(part_s + PART_S, end_s), interval_s)
        requests = rng.poisson(20 * interval_s, (len(times_s), servers))
        shares = {"errors": np.full(requests.shape, 0.0005), "slow": np.full(requests.shape, 0.02)}
        for server, from_s, length_s, kind, share in faults:
            shares[kind][(times_s > from_s) & (times_s <= from_s + length_s), server] = share
        errors, slow = (rng.binomial(requests, share) for share in shares.values())
        totals = totals[:, -1:] + np.cumsum([requests, errors, slow, rng.binomial(requests - slow, 0.7)], axis=1)
        parts = []
        for server in range(servers):
            service = f"service-{server % services + 1}"
            labels = {"instance": f"10.0.{server % services}.{server // services + 1}:8080", "job": "web"}
            every, failed, late, quick = totals[:, :, server]
            times_ms = times_s * 1000 + server * 7919 % (interval_s * 1000)
            for name, more, values in (
                ("http_requests_total", {"code": "200"}, every - failed),
                ("http_requests_total", {"code": "500"}, failed),
                (f"{HISTOGRAM}_bucket", {"le": "0.025"}, quick),
                (f"{HISTOGRAM}_bucket", {"le": "0.1"}, every - late),
                (f"{HISTOGRAM}_bucket", {"le": "+Inf"}, every),
                (f"{HISTOGRAM}_count", {}, every),
                (f"{HISTOGRAM}_sum", {}, 0.015 * quick + 0.05 * (every - late - quick) + 0.2 * late),
            ):
                parts.append(series({"__name__": name, "service": service, **labels, **more}, times_ms, values))
        yield b"".join(parts)


def series(labels: Mapping[str, str], times_ms: NDArray[np.int64], values: NDArray[np.float64]) -> bytes:
    """One series in protobuf; today's times have six bytes."""
    samples = np.empty((len(values), 18), np.uint8)
    samples[:, :3], samples[:, 11] = (0x12, 16, 0x09), 0x10
    samples[:, 3:11] = np.ascontiguousarray(values).view(np.uint8).reshape(-1, 8)
    samples[:, 12:] = times_ms[:, None] >> 7 * np.arange(6) & 0x7F
    samples[:, 12:17] |= 0x80
    pairs = (_field(0x0A, name.encode()) + _field(0x12, text.encode()) for name, text in sorted(labels.items()))
    return _field(0x0A, b"".join(_field(0x0A, pair) for pair in pairs) + samples.tobytes())


def main() -> int:
    """Print the backtest and its cost."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", type=int, default=1000)
    parser.add_argument("--services", type=int, default=50)
    parser.add_argument("--hours", type=float, default=24.0)
    parser.add_argument("--interval", type=int, default=15, help="between two scrapes, s (default 15)")
    parser.add_argument("--against", default="rules")
    parser.add_argument("--html", type=Path, help="keep the page in this file")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, WritablePrometheus(Path(folder)) as prometheus:
        for body in writes(options.servers, options.services, options.hours, options.interval):
            prometheus.write(body)
        command = [Path(sys.executable).with_name("iace"), "backtest", "--prometheus", prometheus.url]
        command += ["--last", f"{options.hours:g}h", "--against", options.against]
        began_s = time.monotonic()
        with subprocess.Popen([*command, "--html", options.html or Path(folder, "report.html")]) as process:
            _, status, usage = os.wait4(process.pid, 0)
        cpu_s, took_s = usage.ru_utime + usage.ru_stime, time.monotonic() - began_s
    print(f"\n{took_s:.0f} s, {cpu_s:.0f} s of CPU time, {usage.ru_maxrss / 1024:.0f} MB")
    return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(main())
