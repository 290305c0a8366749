"""A real Prometheus that takes the samples of a simulation, whatever their times are."""

import http.client
import struct
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import lru_cache
from itertools import starmap
from pathlib import Path

import numpy as np

from metrics.observation import Floats
from testbed.real.real_servers import Daemon

_TIME_BYTES = 7  # a number in protobuf may have leading zeros, so that all samples have the same length
_SAMPLE = np.dtype([("head", "S3"), ("value", "<f8"), ("time", np.uint8, 1 + _TIME_BYTES)])


class WritablePrometheus(Daemon):
    """A Prometheus that accepts samples of any time."""

    def __init__(self, directory: Path, program: str = "prometheus") -> None:
        super().__init__("prometheus", directory, "/-/ready")
        self._executable = program
        (directory / "prometheus.yml").write_text("global: {}\n", encoding="utf-8")

    def command(self) -> list[str]:
        """What starts it."""
        return [
            self._executable,
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--storage.tsdb.retention.time=9999d",
            "--web.enable-remote-write-receiver",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]

    def write(self, body: bytes) -> None:
        """Write samples, given as the uncompressed body of a remote write."""
        # As snappy: the length, then all of it as a single literal, which is not compressed.
        packed = _varint(len(body)) + b"\xfc" + (len(body) - 1).to_bytes(4, "little") + body
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60.0)) as connection:
            connection.request("POST", "/api/v1/write", packed, {"Content-Encoding": "snappy"})
            answer = connection.getresponse()
            if answer.status >= 300:
                raise RuntimeError(f"Prometheus refused the samples: HTTP {answer.status}, {answer.read(300)!r}")


def encode_series(labels: Mapping[str, str], times_s: Floats, values: Floats) -> bytes:
    """The samples of a series as a part of the body of a remote write."""
    samples = np.empty(len(values), _SAMPLE)
    samples["head"] = bytes([0x12, _SAMPLE.itemsize - 2, 0x09])
    samples["value"] = values
    samples["time"] = _encoded_times(np.asarray(times_s, np.float64).tobytes())
    return _field(0x0A, b"".join(starmap(_label, sorted(labels.items()))) + samples.tobytes())


def encode_scrape(samples: Iterable[tuple[Mapping[str, str], float]], at_s: float) -> bytes:
    """The body of a remote write with one value of each series, all at the same time."""
    time = _encoded_times(np.array([at_s]).tobytes()).tobytes()
    return b"".join(_before_value(tuple(labels.items())) + struct.pack("<d", value) + time for labels, value in samples)


@lru_cache(maxsize=16384)
def _before_value(labels: tuple[tuple[str, str], ...]) -> bytes:
    """A series with a single sample, up to its value."""
    return encode_series(dict(labels), np.zeros(1), np.zeros(1))[: _SAMPLE["head"].itemsize - _SAMPLE.itemsize]


@lru_cache(maxsize=8)
def _encoded_times(times_s: bytes) -> np.ndarray:
    """The field of each time, which most series share."""
    times_ms = np.rint(np.frombuffer(times_s) * 1000).astype(np.int64)
    digits = times_ms[:, None] >> 7 * np.arange(_TIME_BYTES) & 0x7F
    digits[:, :-1] |= 0x80
    return np.insert(digits, 0, 0x10, axis=1).astype(np.uint8)


@lru_cache(maxsize=4096)
def _label(name: str, text: str) -> bytes:
    return _field(0x0A, _field(0x0A, name.encode()) + _field(0x12, text.encode()))


def _field(tag: int, content: bytes) -> bytes:
    """A field with a length, in the format of protobuf."""
    return bytes([tag]) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    """A number in the format of protobuf and snappy."""
    parts = bytearray()
    while number > 0x7F:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    parts.append(number)
    return bytes(parts)
