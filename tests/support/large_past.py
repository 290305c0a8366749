"""Makes the past of a large fleet, for a real Prometheus.

Each server exports a counter by code and a histogram. Of its requests 0.05 % fail and 2 % take over 100 ms. Once a day,
every twentieth server fails or is slow for 5 to 40 minutes.
"""

import time
from collections.abc import Iterator, Mapping

import numpy as np
from numpy.typing import NDArray

from testbed.real.writable_prometheus import _field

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
