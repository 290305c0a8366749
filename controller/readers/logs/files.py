"""Reads saved access logs: files, folders and pipes, packed or not, the oldest first."""

import codecs
import heapq
import math
import os
import re
import statistics
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from io import BufferedReader, BytesIO
from itertools import chain, count, islice
from operator import itemgetter
from pathlib import Path

import numpy as np

from controller.readers.logs import holes, json_documents
from controller.readers.logs.formats import TABLE, LogOptions, new_log_beside
from controller.readers.logs.masking import printable
from controller.readers.logs.parser import LogParser
from controller.readers.logs.requests import Requests
from controller.runtime import pipes
from controller.runtime.text import DAMAGE, UNPACKED_FREE_BYTES, UNPACKED_TIMES_MAX, UNPACKERS, encoding_of, unpacked
from metrics.errors import BadDataError, NotPermittedError

BLOCK_BYTES = 1 << 22
SCOUTED_BYTES = 1 << 15  # at a time, in search of the first request
REUSED_BYTES = 30 << 20
AHEAD_BYTES = 1 << 23  # the blocks of all files that overlap in time, together
FILES_MAX, OPEN_FILES_MAX = 100_000, 500
ROTATION_S = 2.0  # that the times of a file may share with those of the next one
LOKI_BYTES_MAX = 1 << 28  # of an answer, which is sorted in memory
UNREAD_MAX = 200_000  # lines of a file before its first request

_Blocks = Generator[tuple[Requests, int]]

_OTHER_PACKERS = {b"PK\x03\x04": "unzip -p", b"LPKSHHRH": "journalctl --file"}
_PACKED = (".gz", ".bz2", ".xz", ".zst")
_LOKI_ANSWER = re.compile(rb'\s*\{\s*"status"\s*:\s*"success"\s*,\s*"data"\s*:\s*\{\s*"resultType"\s*:\s*"streams"')
_LOKI_ENTRY = re.compile(rb'\[\s*"(\d{19})"\s*,\s*("(?>[^"\\]++|\\.)*+")')
_HINT_OF_REQUESTS = re.compile(rb"HTTP/|GET|POST|[sS]tatus|_code")


class _TooLargeError(Exception):
    """Unpacking a file takes too much memory."""


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    size_bytes: int | None
    first_s: float = math.inf  # the time of its first request, if there is one near the beginning
    last_s: float = math.inf  # that of its last one, where it matters and is known
    problem: str = ""  # why it is not read
    doubt: str = ""  # what to do about a log in an unknown format, whose lines count as unread
    is_other: bool = False  # it is no log, and only happens to be in the folder
    is_empty: bool = False
    is_behind_hole: bool = False  # a pipe that has shown only zeros so far, as a truncated log does
    names_servers: bool = False


class LogFiles:
    """Some files with their first lines examined; "-" is standard input.

    Attributes:
        source: for a title.
        size_bytes: of all files as they are stored; None if one is a pipe.
        names: as for `LogParser`.
        counts: the same.

    Raises:
        BadDataError: a file cannot be read, or the format in the options is not valid.
        NotPermittedError: a file may not be read.
    """

    def __init__(self, paths: Sequence[Path], options: LogOptions | None = None, encoding: str | None = None) -> None:
        destination = "" if paths[0] == pipes.STANDARD_INPUT else new_log_beside(paths[0])
        self._options, self._encoding = replace(options or LogOptions(), destination=destination), encoding
        self._parser = LogParser(self._options)
        self.names, self.counts = self._parser.names, self._parser.counts
        self.source = _title(paths[0]) + (f" and {len(paths) - 1} more" if paths[1:] else "")
        scout = LogParser(self._options)
        self._files = sorted(
            (self._examine(*listed_file, scout) for listed_file in _listed(paths)), key=lambda file: file.first_s
        )
        if len({file.names_servers for file in self._files if file.first_s < math.inf}) > 1:
            self._files = _without_repeated([self._with_end(file, scout) for file in self._files])
        sizes = [file.size_bytes for file in self._files if not (file.problem or file.is_other)]
        self.size_bytes = None if None in sizes else sum(filter(None, sizes))

    @property
    def has_requests(self) -> bool:
        """Whether any file begins like a log of requests. A table with a row for each interval does not."""
        return any(file.first_s < math.inf or file.is_behind_hole for file in self._files)

    @property
    def is_empty(self) -> bool:
        """Whether no file has a line."""
        return all(file.is_empty for file in self._files)

    @property
    def problem(self) -> str:
        """Why no file can be read, if one is known to be a log of another kind; else ""."""
        problems = (
            f"{_title(file.path)} {file.problem or file.doubt}" for file in self._files if file.problem or file.doubt
        )
        return "" if self.has_requests else next(problems, "")

    def blocks(self, progress: Callable[[int], None] = lambda _bytes: None) -> Iterator[Requests]:
        """The requests, once. Of files that overlap in time, the one that is furthest behind gives the next block.

        `progress` gets the bytes read. Raises the errors of the class, and BadDataError if there was no request.
        """
        # Once glibc has freed so much at a time, it keeps the memory of each block for the next one. Else the system
        # provides the same pages again and again, which takes a sixth of the time.
        np.empty(REUSED_BYTES, np.uint8)
        waiting: deque[_File] = deque()
        for file in self._files:
            if file.problem or file.is_other:
                self._parser.note(f"{_title(file.path)} is left out: it {file.problem or 'is no access log'}")
            else:
                waiting.append(file)
        started: list[tuple[float, int, _Blocks]] = []  # a heap, by the time reached
        numbers, done_bytes = count(), 0

        def block_bytes() -> int:
            return min(BLOCK_BYTES, max(SCOUTED_BYTES, AHEAD_BYTES // (len(started) + 1)))

        try:
            while waiting or started:
                if waiting and (not started or (waiting[0].first_s < started[0][0] and len(started) < OPEN_FILES_MAX)):
                    file = waiting.popleft()
                    heapq.heappush(started, (file.first_s, next(numbers), self._requests(file, block_bytes)))
                reached_s, number, reader = heapq.heappop(started)
                for requests, read_bytes in islice(reader, 1):
                    reached_s = statistics.median(requests.end_s[-99:].tolist()) if len(requests) else reached_s
                    heapq.heappush(started, (reached_s, number, reader))
                    progress(done_bytes := done_bytes + read_bytes)
                    yield from filter(len, [requests])
        finally:
            for _, _, reader in started:
                reader.close()
        if not self.counts.read:
            example = "".join(
                f"; line {sample.number} is like: {sample.text}" for sample in self.counts.unread_samples[:1]
            )
            raise BadDataError(self.problem or f"{self.source} has no requests in a known format{example}")

    def _requests(self, file: _File, block_bytes: Callable[[], int]) -> _Blocks:
        """The blocks of one file, each with the stored bytes that it took."""
        name, position, has_requests, lines = _title(file.path), 0, False, 0

        def size() -> int:  # the first block is small, since files that overlap with this one are not counted yet
            return block_bytes() if position else SCOUTED_BYTES

        with _opened(file.path, SCOUTED_BYTES) as stored:
            try:
                for data in _lines(stored, self._encoding, size):
                    requests, before, position = self._parser.feed(data, name), position, stored.tell()
                    has_requests |= len(requests) > 0
                    yield requests, position - before
                    if not has_requests and (lines := lines + data.count(b"\n")) > UNREAD_MAX:
                        self._parser.note(f"{name} is left out: its first {UNREAD_MAX:,} lines have no request")
                        break
            except DAMAGE:
                if not has_requests and len(self._files) == 1:
                    raise BadDataError(f"{name} is compressed, and damaged or cut off: copy it again") from None
                self._parser.note(f"{name} is compressed, and damaged or cut off: only its beginning is read")
                self.counts.unread += 1
            yield self._parser.finish(name), stored.tell() - position

    def _examine(self, path: Path, is_named: bool, scout: LogParser) -> _File:  # noqa: FBT001 - a pair of `_listed`
        with _opened(path) as stored:
            size_bytes = os.fstat(stored.fileno()).st_size if stored.seekable() else None
            start = stored.peek(pipes.HEAD_BYTES)
            if _begins_with_hole(start):
                if stored.seekable():
                    start = _head_after_hole(stored)
                elif len(start) >= pipes.HEAD_BYTES and not path.is_char_device():
                    return _File(path, size_bytes, is_behind_hole=True)
        for mark, command in _OTHER_PACKERS.items():
            if start.startswith(mark):
                return _File(path, size_bytes, problem=f"is not text: try `{command} FILE | iace backtest --from -`")
        head, first_s, unread, with_servers = b"", math.inf, scout.counts.unread, _lines_with_servers(scout)
        with _within_memory(path), suppress(*DAMAGE, BadDataError, OSError):  # its beginning alone may look damaged
            for data in _lines(BufferedReader(BytesIO(start)), self._encoding, lambda: SCOUTED_BYTES // 4):
                if not head or _HINT_OF_REQUESTS.search(data):
                    first_s = scout.feed(data).end_s.min(initial=math.inf)
                head += data
                if first_s < math.inf or len(head) >= pipes.HEAD_BYTES:
                    break
        if first_s == math.inf:
            first_s = scout.finish().end_s.min(initial=first_s)
        scout.forget()
        if first_s < math.inf:
            return _File(path, size_bytes, float(first_s), names_servers=_lines_with_servers(scout) > with_servers)
        text = head[:SCOUTED_BYTES].decode(errors="replace")
        cause = next((cause for pattern, cause in TABLE["causes"].items() if re.search(pattern, text)), "")
        if not cause and _is_unknown_log(text, is_named=is_named):
            return _File(path, size_bytes, doubt=TABLE["unknown"]["cause"])
        is_other = not is_named and not cause and scout.counts.unread > unread
        return _File(path, size_bytes, problem=cause, is_other=is_other, is_empty=not head.strip())

    def _with_end(self, file: _File, scout: LogParser) -> _File:
        """A file with what its last lines show; a format may have been changed on the way."""
        if file.size_bytes is None or file.first_s == math.inf:
            return file
        with_servers, ends = _lines_with_servers(scout), deque[bytes](maxlen=2)
        with _opened(file.path, SCOUTED_BYTES) as stored, suppress(*DAMAGE):
            start = stored.peek(SCOUTED_BYTES)
            pieces = _lines(stored, self._encoding, lambda: SCOUTED_BYTES)
            head = next(pieces, b"")  # it may have the header of a table
            is_only_read_in_order = start.startswith(tuple(UNPACKERS)) or json_documents.DOCUMENT.match(start)
            if not is_only_read_in_order:
                stored.seek(max(stored.tell(), (file.size_bytes // SCOUTED_BYTES - 1) * SCOUTED_BYTES))
            ends.extend(pieces)
        last_s = scout.feed(b"".join([head, *ends])).end_s.max(initial=file.first_s)
        last_s = scout.finish().end_s.max(initial=last_s)
        return replace(file, last_s=float(last_s), names_servers=_lines_with_servers(scout) > with_servers)


def _begins_with_hole(start: bytes) -> bool:
    """Whether the content of a file with these first stored bytes begins with zeros."""
    with suppress(*DAMAGE, OSError):
        pieces = _all_unpacked(BufferedReader(BytesIO(start)), lambda: len(holes.HOLE))
        return next(pieces, b"").startswith(holes.HOLE)
    return False


def _head_after_hole(stored: BufferedReader) -> bytes:
    head = b""
    with suppress(*DAMAGE):
        for piece in _unpacked(stored, lambda: pipes.HEAD_BYTES):
            head += piece
            if len(head) >= pipes.HEAD_BYTES:
                break
    return head


def _is_unknown_log(text: str, *, is_named: bool) -> bool:
    """Whether a text has requests. In a folder a quarter of its lines must, since scripts and notes quote a few."""
    has_request = [bool(re.search(TABLE["unknown"]["pattern"], line)) for line in text.splitlines() if line.strip()]
    return any(has_request) and (is_named or 4 * sum(has_request) >= len(has_request))


def _lines_with_servers(parser: LogParser) -> int:
    return sum(lines for log_format, lines in parser.counts.formats.items() if log_format.names_servers)


def _without_repeated(files: Sequence[_File]) -> list[_File]:
    """With a `problem` for each log that lacks the servers, if one of the same time has them: nginx writes both."""
    better = [file for file in files if file.names_servers]

    def marked(file: _File) -> _File:
        for other in () if file.names_servers else better:
            shared_s = min(file.last_s, other.last_s) - max(file.first_s, other.first_s)
            if shared_s > min(ROTATION_S, (other.last_s - other.first_s) / 2.0):
                return replace(file, problem=f"names no servers, and {_title(other.path)} does for the same time")
        return file

    return [marked(file) if file.first_s < math.inf else file for file in files]


def _title(path: Path) -> str:
    return "standard input" if path == pipes.STANDARD_INPUT else printable(str(path), 300)


def _listed(paths: Sequence[Path]) -> list[tuple[Path, bool]]:
    """Each file once, and whether it was named itself. Of `x.1` and `x.1.gz`, which is being written, the first."""
    files: dict[str, tuple[Path, bool]] = {}
    for path in paths:
        if not path.is_dir():
            files[os.path.realpath(path)] = (path, True)
            continue
        within = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
        for file in sorted(islice(within, FILES_MAX + 1)):
            is_hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
            if (
                file.is_file()
                and not is_hidden
                and not (file.suffix in _PACKED and file.with_suffix("").exists() and file.stem[-1:].isdecimal())
            ):
                files.setdefault(os.path.realpath(file), (file, False))
        if len(files) > FILES_MAX:
            raise BadDataError(f"{_title(path)} has more than {FILES_MAX:,} files: name a folder within it")
    return list(files.values())


@contextmanager
def _within_memory(path: Path) -> Iterator[None]:
    try:
        yield
    except _TooLargeError:
        raise BadDataError(f"unpacking {_title(path)} takes more memory than IACE may use: unpack it first") from None


@contextmanager
def _opened(path: Path, head_bytes: int = pipes.HEAD_BYTES) -> Iterator[BufferedReader]:
    try:
        with _within_memory(path), pipes.opened(path, head_bytes) as file:
            yield file
    except PermissionError as error:
        remedy = "run IACE as a member of its group (often `adm`), or copy it"
        raise NotPermittedError(f"{_title(path)} may not be read: {error.strerror}; {remedy}") from error
    except OSError as error:
        raise BadDataError(f"{_title(path)} cannot be read: {error.strerror or error}") from error


def _lines(stored: BufferedReader, encoding: str | None, size: Callable[[], int]) -> Iterator[bytes]:
    """The content in pieces: unpacked, in UTF-8, and with a line for each record of a document in JSON."""
    pieces = _unpacked(stored, size)
    head = next(pieces, b"")
    encoding = encoding_of(head, encoding)
    pieces = chain([head], pieces)
    if encoding != "utf-8":
        pieces = (text.encode(errors="replace") for text in codecs.iterdecode(pieces, encoding, "replace"))
    head = next(filter(None, pieces), b"")
    if _LOKI_ANSWER.match(head):
        return _loki_lines(chain([head], pieces))
    if document := json_documents.DOCUMENT.match(head):
        return json_documents.record_lines(chain([head], pieces), document["key"])
    if b"\r" in head and b"\n" not in head:
        return (piece.replace(b"\r", b"\n") for piece in chain([head], pieces))
    return chain([head], pieces)


def _unpacked(stored: BufferedReader, size: Callable[[], int]) -> Iterator[bytes]:
    """The content without holes."""
    if stored.peek(len(holes.HOLE)).startswith(holes.HOLE):
        holes.seek_data(stored)
    yield from holes.without_holes(_within_limit(_all_unpacked(stored, size), stored))


def _within_limit(pieces: Iterator[bytes], stored: BufferedReader) -> Iterator[bytes]:
    """The pieces of a file, up to the limit of compression. The zeros before its first text have a higher one."""
    total_bytes = 0
    hole_bytes = 0
    for piece in pieces:
        if total_bytes:
            total_bytes += len(piece)
        elif piece != bytes(len(piece)):
            total_bytes = len(piece.lstrip(b"\0"))
        else:
            hole_bytes += len(piece)
        if hole_bytes > max(holes.PACKED_FREE_BYTES, holes.PACKED_TIMES_MAX * stored.tell()):
            problem = f"it unpacks to more than {holes.PACKED_TIMES_MAX:,} times its size in zero bytes"
            raise OSError(f"{problem}; if that is right, unpack it first")
        if total_bytes > max(UNPACKED_FREE_BYTES, UNPACKED_TIMES_MAX * stored.tell()):
            raise OSError(
                f"it unpacks to more than {UNPACKED_TIMES_MAX} times its size; if that is right, unpack it first"
            )
        yield piece


def _all_unpacked(stored: BufferedReader, size: Callable[[], int]) -> Iterator[bytes]:
    file = unpacked(stored)
    if file is stored:
        yield from iter(lambda: stored.read(size()), b"")
        return
    while True:
        piece = bytearray()
        try:
            while len(piece) < size() and (part := file.read1(size())):
                piece += part
        except DAMAGE:
            yield bytes(piece)  # what stands before the damage
            raise
        except MemoryError:  # xz declares the size of its dictionary
            raise _TooLargeError from None
        if not piece:
            return
        yield bytes(piece)


def _loki_lines(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """The lines in an answer of Loki's query_range, the oldest first. Loki groups them by stream, the newest first."""
    text = bytearray()
    for piece in pieces:
        text += piece
        if len(text) > LOKI_BYTES_MAX:
            raise OSError(f"it is a response from Loki with over {LOKI_BYTES_MAX >> 20} MiB; use `logcli query -o raw`")
    entries = iter(sorted(_LOKI_ENTRY.findall(text), key=itemgetter(0)))
    while some := list(islice(entries, SCOUTED_BYTES // 256)):
        yield b"".join(b'{"line":%b}\n' % line for _, line in some)
