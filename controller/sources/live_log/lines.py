"""Reads the new requests of all live logs, and says what is missing from them.

Lines may be lost, late, or in no known format. A few of them are only reported. If they are many, the others are no
evidence either, since they may be the ones that went well, or the ones that did not. Each log stands for itself.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from controller.readers.logs.follower import TOO_MANY, Follower, LogProblem, LogRemedies, NewLines
from controller.readers.logs.formats import networks_in
from controller.readers.logs.parser import LogOptions, LogParser
from controller.readers.logs.requests import LineCounts, Requests
from controller.readers.logs.servers import SERVERS_MAX
from controller.sources.live_log.pacing import Pacer
from metrics.number_text import percent
from metrics.small_arrays import has_all
from metrics.time_text import duration

FLUSH_S = 10.0  # for which Envoy holds lines back by default
LATE_S = FLUSH_S + 5.0  # after the end of its request, from which a line does not count
ZONE_S, ZONE_MAX_S, SUMMER_S = 900.0, 26 * 3600.0, 3600.0  # time zones differ by multiples of the first
AHEAD_S = 2.0  # by which a line may be from the future before its writer's clock is taken to be ahead
REMEMBERED_S = 15.0  # for which a problem is reported, and over which lines are counted
REPORTED_SHARE, BLINDING_SHARE, LINES_MIN = 0.01, 0.1, 3  # of lines that are lost, late or unread
QUIET_S, QUIET_LINES = 10.0, 100.0  # without a line, in which so many were to be expected
FIRST_LINE_S = 15.0
LATEST_S = 2.5  # in which missing lines make a gap
STREAMS_MAX = 1024
LINES_MAX = 60_000  # in one reading; short lines in no known format cost far more than their bytes

_FLUSH_ENVOY = "Start Envoy with `--file-flush-interval-msec 1000`"
# How the writer of each format stops holding lines back.
_FLUSH = {"nginx": "Let nginx log without `buffer=`, or with `flush=1s`", "envoy": _FLUSH_ENVOY, "istio": _FLUSH_ENVOY}
_FLUSH_ANY = "Let the balancer write its log at least once a second"
_SYNCHRONISE = "Synchronise the clocks of IACE and the balancer"
_UNREAD = "Set fleet.log.format; `iace doctor` shows such lines"
_BUSY = "Nothing, unless this repeats. Then find out what delays IACE, such as a lack of processor time"
_QUIET = "Nothing, if there are no requests. Otherwise check that the balancer still writes this log"


class Block(NamedTuple):
    """The new requests of one file, socket or pod, which has the number `stream`, in the log with the name `log`."""

    log: str
    stream: int
    requests: Requests


@dataclass(frozen=True, slots=True)
class LogReading:
    """What the logs have gained.

    Attributes:
        blocks: the requests that came in time, by IACE's clock, of the logs without a gap.
        problems: by the name of each log that lacks lines, or has lately.
        incomplete: the logs in which a line is known to be missing now.
        gaps: the logs in which so many are missing that the others are no evidence.
    """

    blocks: Sequence[Block]
    problems: Mapping[str, LogProblem]
    incomplete: frozenset[str] = frozenset()
    gaps: frozenset[str] = frozenset()


class _Lines(NamedTuple):
    """The lines of one reading."""

    at_s: float
    total: float
    lost: float
    late: float
    unread: float
    skipped: float = 0.0  # the late ones that IACE may have read too late


class LiveLog:
    """One source of lines, with its format; "" to recognise it. `BadDataError` for an invalid format.

    `destination` and `proxies` are as in `LogOptions`, and `haproxy_formats` returns the present value of that field.

    Attributes:
        name: of the source.
        problem: why it lacks lines, or has lately.
        is_whole: whether no line of the latest reading is known to be missing.
        obstacle: as in `NewLines`.
    """

    def __init__(
        self,
        follower: Follower,
        log_format: str = "",
        destination: str = "",
        proxies: Sequence[str] = (),
        haproxy_formats: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        self.name = follower.name
        self.problem: LogProblem | None = None
        self.is_whole = True
        self.obstacle = ""
        self._held_s = 0.0  # the age at which the first of the latest lines has arrived
        self._follower = follower
        self._settings = log_format, destination, proxies, haproxy_formats
        self._haproxy_formats = haproxy_formats
        self._parts: dict[Follower, LiveLog] = {}
        self._options = LogOptions(format=log_format, destination=destination, proxies=networks_in(proxies))
        self._parser = LogParser(self._options)
        self._offsets_s: dict[str, float | None] = {}  # that the times of each stream lack, once that is known
        self._pacers = defaultdict[str, Pacer](Pacer)
        self._latest: deque[_Lines] = deque()
        self._lost: tuple[float, LogProblem] | None = None  # the latest problem of the follower that cost lines
        self._late_s = 0.0  # the delay of the latest late line
        self._started_s: float | None = None
        self._read_s = -math.inf  # the latest reading
        self._line_s: float | None = None  # the latest reading with a line
        self._rate = 0.0  # lines a second until then

    @property
    def counts(self) -> LineCounts:
        """What became of all lines so far."""
        return self._parser.counts

    @property
    def remedies(self) -> LogRemedies:
        """The settings of its writer, as far as that is known."""
        return self._follower.remedies

    def parts(self) -> list[LiveLog]:
        """The independent logs of this source: those of its gateways, or only itself."""
        self._parts = {part: self._parts.get(part) or LiveLog(part, *self._settings) for part in self._follower.parts()}
        return list(self._parts.values()) or [self]

    def report(self, problem: LogProblem) -> None:
        """Show a lasting problem at the source, if that is possible."""
        self._follower.report(problem)

    def earlier(self) -> dict[str, Requests]:
        """The next requests by stream, however old they are. The first call begins to follow."""
        self._renew_parser()
        new = _limited(self._follower.read())
        self.problem, self.obstacle = new.problem, new.obstacle
        return {stream: self._parser.feed(data, source=stream) for stream, data in new.streams.items()}

    def read(self, now_s: float) -> dict[str, Requests]:
        """The new requests that have come in time, by stream. `now_s` is the time of day by this machine's clock."""
        self._renew_parser()
        new, counts = _limited(self._follower.read()), self._parser.counts
        read_before, unread_before, late = counts.read, counts.unread, 0
        streams = {}
        for stream, data in new.streams.items():
            if len(requests := self._parser.feed(data, source=stream)):
                streams[stream] = self._in_time(stream, requests, now_s)
                late += int(np.count_nonzero(~requests.is_retried) - np.count_nonzero(~streams[stream].is_retried))
        if oldest_s := [float(requests.end_s.min()) for requests in streams.values() if len(requests)]:
            self._held_s = now_s - min(oldest_s)
        counts = self._parser.counts
        unread = counts.unread - unread_before
        arrived = counts.read - read_before + unread
        lost = max(arrived, 1) * new.lost_share / max(1.0 - new.lost_share, 1e-6)
        # After a start or a pause of IACE, old lines say nothing about their writer.
        skipped = late if now_s - self._read_s > LATE_S - FLUSH_S else 0
        if skipped >= LINES_MIN and self._started_s is not None:
            self._lost = now_s, LogProblem("IACE has read some of its lines too late to use them", _BUSY)
        self._read_s = now_s
        self._count(_Lines(now_s, arrived + lost, lost, late, unread, skipped))
        if new.problem is not None and arrived:
            self._lost = now_s, new.problem
        self.is_whole = new.problem is None and late + unread <= REPORTED_SHARE * arrived
        self.obstacle = new.obstacle
        self.problem = new.problem or self._problem(now_s)
        due = {stream: self._pacers[stream].due(streams.get(stream), now_s) for stream in {**self._pacers, **streams}}
        return {stream: requests for stream, requests in due.items() if requests is not None}

    def lines_missing(self, from_s: float) -> tuple[float, float]:
        """The lines that are known to be missing since then, and all lines."""
        latest = [lines for lines in self._latest if lines.at_s > from_s]
        return sum(lines.lost + lines.late + lines.unread for lines in latest), sum(lines.total for lines in latest)

    def has_gap(self, now_s: float) -> bool:
        """Whether so many of its latest lines are missing that the others are no evidence."""
        missing, total = self.lines_missing(now_s - LATEST_S)
        return missing >= max(LINES_MIN, BLINDING_SHARE * total)

    def close(self) -> None:
        """Stop following."""
        self._follower.close()

    def _renew_parser(self) -> None:
        """Begin anew after a reload with other formats, and before the names of all pods and files become too many."""
        formats = () if self._haproxy_formats is None else tuple(self._haproxy_formats())
        is_full = 2 * len(self._parser.names.servers) > SERVERS_MAX or len(self._offsets_s) >= STREAMS_MAX
        if is_full or formats != self._options.haproxy_formats:
            self._options = replace(self._options, haproxy_formats=formats)
            self._parser = LogParser(self._options)
            self._offsets_s = {}
            self._pacers.clear()

    def _in_time(self, stream: str, requests: Requests, now_s: float) -> Requests:
        """The requests that are not late, with the times of this machine."""
        lag_s, offset_s = now_s - float(requests.end_s.max()), self._offsets_s.get(stream)
        zone_s = round(lag_s / ZONE_S) * ZONE_S
        # Some logs have local times without a zone. It is learned from the first lines, and changes only in summer.
        is_zone = abs(zone_s) <= ZONE_MAX_S and (offset_s is None or abs(zone_s - offset_s) in {0.0, SUMMER_S})
        if (is_zone or zone_s == 0.0) and -AHEAD_S <= lag_s - zone_s <= LATE_S:
            offset_s = zone_s
        elif lag_s - (offset_s or 0.0) < -AHEAD_S:
            # The median, since one line with a wrong time must not make all others late.
            offset_s = min(offset_s or 0.0, float(math.floor(now_s - np.median(requests.end_s))))
        self._offsets_s[stream] = offset_s
        end_s = np.minimum(requests.end_s + (offset_s or 0.0), now_s)
        is_in_time, requests = end_s >= now_s - LATE_S, replace(requests, end_s=end_s)
        if has_all(is_in_time):
            return requests
        self._late_s = now_s - float(np.median(end_s[~is_in_time]))
        return requests.take(is_in_time)

    def _count(self, lines: _Lines) -> None:
        self._started_s = lines.at_s if self._started_s is None else self._started_s
        self._latest.append(lines)
        while self._latest[0].at_s <= lines.at_s - REMEMBERED_S:
            self._latest.popleft()
        if lines.total > lines.unread:  # a gateway prints other lines even if its access log is off
            self._line_s, self._rate = lines.at_s, sum(batch.total for batch in self._latest) / REMEMBERED_S

    def _problem(self, now_s: float) -> LogProblem | None:
        """The most important problem of the latest lines."""
        formats = self._parser.counts.formats
        if formats and not any(log_format.names_servers for log_format in formats):
            to_do = self.remedies.no_server or "Add that to the format, as `iace doctor` shows"
            return LogProblem("its lines do not name the server", to_do)
        _, total, _, late, unread, skipped = map(sum, zip(*self._latest, strict=True))
        enough = max(LINES_MIN, REPORTED_SHARE * total)
        if unread >= enough:
            return LogProblem(f"{percent(unread / total)} of its lines are in no known format", self._if_off(_UNREAD))
        if late - skipped >= enough:
            flush = next((_FLUSH[log_format.name] for log_format in formats if log_format.name in _FLUSH), _FLUSH_ANY)
            text = f"{percent(late / total)} of its lines arrive {duration(self._late_s)} late"
            return LogProblem(text, f"{self.remedies.late or flush}. {_SYNCHRONISE}")
        if self._lost is not None and now_s - self._lost[0] < REMEMBERED_S:
            return self._lost[1]
        if self._line_s is None:
            is_due = now_s - (self._started_s or now_s) >= FIRST_LINE_S
            to_do = self.obstacle or self._if_off(_QUIET)
            return LogProblem("no line has arrived since IACE started", to_do) if is_due else None
        quiet_s = now_s - self._line_s
        is_quiet = quiet_s >= QUIET_S + self._held_s and self._rate * min(quiet_s, 4 * REMEMBERED_S) >= QUIET_LINES
        return LogProblem("lines have stopped arriving", self._if_off(_QUIET)) if is_quiet else None

    def _if_off(self, to_do: str) -> str:
        """A remedy, followed by the setting that turns the access log on if that is known."""
        return f"{to_do}. The access log may be off. {self.remedies.off}" if self.remedies.off else to_do


def _limited(new: NewLines) -> NewLines:
    """The latest `LINES_MAX` of these lines, the same part of each stream."""
    counts = {stream: data.count(b"\n") for stream, data in new.streams.items()}
    if (kept_share := LINES_MAX / max(1, sum(counts.values()))) >= 1.0:
        return new
    streams = {
        stream: data[len(data.rsplit(b"\n", int(counts[stream] * kept_share) + 1)[0]) + 1 :]
        for stream, data in new.streams.items()
    }
    return NewLines(streams, TOO_MANY, 1.0 - kept_share * (1.0 - new.lost_share))


class LiveLogs:
    """All logs of a balancer; `sources` are those that the settings or the balancer name."""

    def __init__(self, logs: Sequence[LiveLog]) -> None:
        self.sources = logs
        self._streams: dict[tuple[str, str], int] = {}

    @property
    def logs(self) -> list[LiveLog]:
        """The logs that are read now."""
        return [log for source in self.sources for log in source.parts()]

    def earlier(self) -> list[Block]:
        """Begin to follow; returns the existing requests that the followers were asked for."""
        return [block for log in self.logs for block in self._blocks(log, log.earlier())]

    def read(self, now_s: float) -> LogReading:
        """The new requests. `now_s` is the time of day by this machine's clock."""
        logs = self.logs
        blocks = [block for log in logs for block in self._blocks(log, log.read(now_s))]
        gaps = frozenset(log.name for log in logs if log.has_gap(now_s))
        return LogReading(
            [block for block in blocks if block.log not in gaps],
            {log.name: log.problem for log in logs if log.problem is not None},
            incomplete=gaps.union(log.name for log in logs if not log.is_whole),
            gaps=gaps,
        )

    def close(self) -> None:
        """Stop following."""
        for log in self.sources:
            log.close()

    def _blocks(self, log: LiveLog, streams: Mapping[str, Requests]) -> list[Block]:
        if len(self._streams) >= STREAMS_MAX:
            self._streams.clear()
        return [
            Block(log.name, self._streams.setdefault((log.name, stream), len(self._streams)), requests)
            for stream, requests in streams.items()
            if len(requests)
        ]
