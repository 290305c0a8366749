"""Defines what follows a log while it is written, and the queue for lines that arrive between two readings."""

import threading
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

READ_BYTES_MAX = 16 << 20  # in one reading of a source: five seconds of 10,000 lines a second. Older lines are lost
LINE_BYTES_MAX = 1 << 16


class LogProblem(NamedTuple):
    """Why a log lacks lines. Neither text contains anything from a line."""

    text: str  # follows the name of the log and a colon
    to_do: str  # without a full stop


class LogRemedies(NamedTuple):
    """The settings of the product that writes a log, for each problem, without full stops; "" if they are unknown."""

    off: str = ""
    late: str = ""
    no_server: str = ""


@dataclass(frozen=True, slots=True)
class NewLines:
    """What a log has gained since the last reading.

    Attributes:
        streams: whole lines, by the file, socket or pod that they are from. Each may have a format of its own.
        problem: why lines are missing or were lost; None if there is no sign of that.
        lost_share: the part of the lines that is known to be lost.
        obstacle: what may keep the balancer from writing, as a remedy without a full stop; else "".
    """

    streams: Mapping[str, bytes] = field(default_factory=dict)
    problem: LogProblem | None = None
    lost_share: float = 0.0
    obstacle: str = ""


class Follower(Protocol):
    """Follows one source of lines. It never raises an error: it reports a problem, and tries again."""

    name: str  # for messages
    remedies: LogRemedies = LogRemedies()

    def report(self, problem: LogProblem) -> None:
        """Show a lasting problem where the operators of this source look for it, without waiting."""
        del problem

    def parts(self) -> Sequence[Follower]:
        """The independent logs to read instead of this one, if it has found several. They are closed with it."""
        return ()

    def read(self) -> NewLines:
        """The lines since the last call, without waiting. The first call begins to follow."""

    def close(self) -> None:
        """Stop following."""


TOO_MANY = LogProblem(
    "lines arrive faster than IACE reads them, and some were skipped",
    "Give IACE more CPU time, or log a random sample of the requests",
)


class LineQueue:
    """Lines that one thread receives and another one takes; the oldest are dropped beyond `READ_BYTES_MAX`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._parts: deque[tuple[str, bytes]] = deque()
        self._size = self._dropped = 0  # bytes

    def put(self, stream: str, lines: bytes) -> None:
        """Add whole lines."""
        with self._lock:
            self._parts.append((stream, lines))
            self._size += len(lines)
            while self._size > READ_BYTES_MAX:
                dropped = len(self._parts.popleft()[1])
                self._size, self._dropped = self._size - dropped, self._dropped + dropped

    def take(self) -> NewLines:
        """Remove all lines."""
        with self._lock:
            parts, size, dropped = self._parts, self._size, self._dropped
            self._parts, self._size, self._dropped = deque(), 0, 0
        by_stream: dict[str, list[bytes]] = {}
        for stream, lines in parts:
            by_stream.setdefault(stream, []).append(lines)
        streams = {stream: b"".join(lines) for stream, lines in by_stream.items()}
        return NewLines(streams, TOO_MANY, dropped / (size + dropped)) if dropped else NewLines(streams)


def whole_lines(data: bytes) -> tuple[bytes, bytes]:
    """The whole lines of some data, and the start of the next one, of which at most `LINE_BYTES_MAX` are kept."""
    end = data.rfind(b"\n") + 1
    return data[:end], data[end : end + LINE_BYTES_MAX]
