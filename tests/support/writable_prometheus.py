"""A real Prometheus that takes the samples of a simulation, whatever their times are."""

from __future__ import annotations

import http.client
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from real_servers import Daemon

from metrics.observation import Floats


class WritablePrometheus(Daemon):
    """A Prometheus that accepts samples of any time."""

    def __init__(self, directory: Path) -> None:
        super().__init__("prometheus", directory, "/-/ready")
        (directory / "prometheus.yml").write_text("global: {}\n", encoding="utf-8")

    def command(self) -> list[str]:
        """What starts it."""
        return [
            "prometheus",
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
    samples = [
        _field(0x12, b"\x09" + value.tobytes() + b"\x10" + _varint(round(at_s * 1000)))
        for value, at_s in zip(values, times_s.tolist(), strict=True)
    ]
    names = [
        _field(0x0A, _field(0x0A, name.encode()) + _field(0x12, text.encode())) for name, text in sorted(labels.items())
    ]
    return _field(0x0A, b"".join(names + samples))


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
