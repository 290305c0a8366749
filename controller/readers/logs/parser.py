"""Reads the bytes of access logs as they arrive, and recognises their formats on the way."""

import re
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress

import numpy as np

from controller.readers.logs import odd_lines, recognition
from controller.readers.logs.formats import TABLE, LogOptions, Recognised, format_problem
from controller.readers.logs.layouts import Field, JsonLayout, TextLayout
from controller.readers.logs.masking import MaskedLines, masked_text, printable
from controller.readers.logs.patterns import PatternLayout
from controller.readers.logs.requests import COLUMNS, LineCounts, Names, Outcome, Requests, UnreadLine
from controller.readers.logs.routes import Routes
from controller.readers.logs.rows import LineReader, Numbering
from controller.readers.logs.servers import SERVERS_MAX, SERVICES_MAX, Places
from controller.readers.logs.spans import Indices, Spans, Text, keys_from
from controller.readers.logs.streams import LINE_BYTES_MAX, TOO_LONG, Stream
from controller.readers.logs.tries import Columns
from controller.runtime.local_time import LocalOrder
from metrics.errors import BadDataError

__all__ = ["LogOptions", "LogParser"]

READERS_MAX = 12  # layouts at a time
SAMPLE_LINES = 100  # from which a format is recognised
TYPICAL_LINES = 14  # among which the line to begin with is chosen
SAMPLE_BYTES_MAX = 20_000  # of such a line
ATTEMPTS_MAX = 12  # to recognise a format, in one block
UNREAD_PER_ATTEMPT = 500
GUESS_LINES_MIN = 3  # of an unknown format beside a known one; a single line is rather a damaged one
CHANGED_LINES = 50  # unread ones in a row, which show that a format with servers has been replaced
KEY_BYTES = 4096  # of the beginning of a log
NOTE_MAX = 600  # characters
HEADER_WITHIN = 10  # lines
UNREAD_SAMPLES_MAX, NOTES_MAX, SHAPES_MAX = 5, 20, 2000

_IGNORED = re.compile("|".join(f"(?:{pattern})" for pattern in TABLE["lines"]["ignored"]))
_HAS_ADDRESS = re.compile(r"(?<!//)\b(?:\d+\.){3}\d+:\d|\]:\d|unix:/|://[\w.-]+:\d++(?!/)")
_MAY_BE_REQUEST = re.compile(r"HTTP/|\b(?:GET|POST)\b|^(?=.*(?:\d:\d\d:\d\d|\d{10})).*(?<![\w.])[1-5]\d\d(?![\w.])")
_SETTING = re.compile(r'\s|[]{}[-]|"?[\w.-]+"?(?::(?: |$)| ?=)|NGINX Ingress')
_NEXT_RECORD = re.compile(r'\},? ?\{ ?"')
_SPOILED = (
    "lines are left out that were cut off, or in which a client's text may stand for other fields: in HAProxy's "
    "log-format, put such texts last, or give them the flags {+Q,+E}"
)
_HAS_TIME = re.compile(r"\d:\d\d|\d{10}|\{")


@dataclass(slots=True)
class _Source:
    stream: Stream = field(default_factory=Stream)
    order: LocalOrder = field(default_factory=LocalOrder)
    lines: int = 0
    table: LineReader | None = None
    header: str = ""
    first_lines: list[str] = field(default_factory=list)  # among which a header may be
    lines_with_servers: int = 0  # that a format with servers has read
    unread_in_a_row: int = 0  # at its end
    message_end: int = -1  # the number of the line after the latest message of a program
    first_request: int | None = None  # the number of its line


class LogParser:
    """Turns bytes into requests. Its memory is bounded, and no content makes it raise an error. Not thread-safe.

    Attributes:
        names: the services, servers and routes so far.
        counts: what became of the lines so far.

    Raises:
        BadDataError: `options.format` is not valid.
    """

    def __init__(self, options: LogOptions | None = None) -> None:
        self._options = options or LogOptions()
        if problem := format_problem(self._options):
            raise BadDataError(f"the log format {printable(self._options.format, 60)!r} cannot be used: {problem}")
        self.names = Names()
        self.counts = LineCounts()
        self._numbering = Numbering(self.names, Places(self.names, self._options.services), Routes(self.names.routes))
        self._sources: dict[str, _Source] = {}
        self._readers: list[LineReader] = []
        self._unknown_shapes: dict[str, int] = {}  # how often each was examined in vain
        self._failed_attempts = self._failed_guesses = self._sources_seen = 0
        self._recent_unread: deque[str] = deque(maxlen=2 * GUESS_LINES_MIN)

    def feed(self, data: bytes, source: str = "") -> Requests:
        """The requests of the lines that end in these bytes. Each `source` has its own cut line and header."""
        if source not in self._sources:
            self._sources[source] = _Source()
            self._sources_seen += 1
        return self._read(self._sources[source].stream.lines(data), source)

    def finish(self, source: str = "") -> Requests:
        """The request in a last line without an end, if there is one. The source is forgotten."""
        requests = self._read(self._sources.setdefault(source, _Source()).stream.rest(), source)
        self.forget(source)
        return requests

    def forget(self, source: str = "") -> None:
        """Drop the cut line and the header of a source."""
        self._sources.pop(source, None)

    def note(self, text: str) -> None:
        """Add a sentence to `counts.notes`, once."""
        if text not in self.counts.notes and len(self.counts.notes) < NOTES_MAX:
            self.counts.notes.append(text)

    def _read(self, parts: Sequence[bytes | memoryview], name: str) -> Requests:
        source, block = self._sources[name], _Block(Text(*parts).lines(), self.counts)
        if not self.counts.read:  # the same log gives the same groups of clients, and nobody without it knows them
            self._numbering.client_keys = keys_from(block.lines.text.data[:KEY_BYTES])
        if source.table is None and source.lines < HEADER_WITHIN and block.left.size:
            self._find_header(source, block)
        self._improve_readers(block)
        for reader in filter(None, (source.table, *self._readers)):
            block.read_with(reader)
        for reader in self._readers:
            block.read_with(reader, is_odd=True)
        texts = self._read_others(block, source) if block.left.size else {}
        if source.first_request is None and block.last_read >= 0:
            source.first_request = source.lines + block.first_read
        self._count_left(texts, block, source, name)
        source.lines_with_servers += block.lines_with_servers
        source.unread_in_a_row = block.unread_at_end(source.unread_in_a_row)
        if block.has_spoiled:
            self.note(_SPOILED)
        if block.has_too_many:
            self.counts.has_too_many_names = True
            self.note(f"lines with more than {SERVERS_MAX:,} servers or {SERVICES_MAX:,} services are not read")
        # A layout without a request is a last resort, which would also take the lines that a better one can read.
        self._readers = [reader for reader in self._readers if not _is_last_resort(reader)]
        self._readers = sorted(self._readers, key=lambda reader: -reader.lines_read)[:READERS_MAX]
        source.lines += len(block.lines)
        return block.requests(self.names, source.order)

    def _may_guess(self, block: _Block, source: _Source) -> bool:
        """A known format is never guessed anew, or a client could have its own text read as the server.

        One that the user has not named is known once it has read most lines, and for as long as it reads any.
        """
        is_known = source.lines_with_servers + block.lines_with_servers >= len(block.left)
        return not self._options.format and (
            not is_known or block.unread_at_end(source.unread_in_a_row) >= CHANGED_LINES
        )

    def _reader(self, recognised: Recognised) -> LineReader:
        for note in recognised.notes:
            self.note(printable(note, NOTE_MAX))
        return LineReader(recognised, self._numbering, self._options)

    def _find_header(self, source: _Source, block: _Block) -> None:
        lines = [line[:SAMPLE_BYTES_MAX] for line in block.lines.take(block.left[:SAMPLE_LINES]).strings()]
        earlier = [self._options.header] if self._options.header else source.first_lines
        for index, header in enumerate([*earlier, *lines[:HEADER_WITHIN]], start=1 - len(earlier)):
            if recognised := recognition.table_with(header, lines[max(index, 0) :], self._options):
                source.table, source.header = self._reader(recognised), header
                titles = block.left[: max(index, 0)]
                block.left, self.counts.ignored = block.left[len(titles) :], self.counts.ignored + len(titles)
                return
        source.first_lines = lines[-1:]

    def _improve_readers(self, block: _Block) -> None:
        """Look for a server that appears late: as a new key of JSON, or where a guessed format only had dashes.

        Such lines fit the reader that lacks the server, so they are never left over for a new one.
        """
        for index, reader in enumerate(self._readers):
            if not reader.format.remedy or not block.left.size:
                continue
            if isinstance(reader.layout, JsonLayout):
                lines = recognition.sample_of(block.lines.take(block.left), GUESS_LINES_MIN)[::-1]
                better = recognition.recognise([line[:SAMPLE_BYTES_MAX] for line in lines], self._options, 0)
                if better and set(better.layout.fields) > set(reader.layout.fields):
                    self._readers[index] = self._reader(better)
            elif reader.recognised.is_guessed and (better := self._new_guess(reader, block)):
                outdated = {printable(note, NOTE_MAX) for note in reader.recognised.notes}
                self.counts.notes[:] = [note for note in self.counts.notes if note not in outdated]
                self._readers[index] = self._reader(better)

    def _new_guess(self, reader: LineReader, block: _Block) -> Recognised | None:
        """A format with servers for the lines of a reader, if some of them have an address with a port."""
        if reader.format.names_servers or self._failed_guesses >= ATTEMPTS_MAX:  # the addresses are those of clients
            return None
        sample = recognition.sample_of(block.lines.take(block.left), SAMPLE_LINES)
        lines = [line for line in sample if len(line) < SAMPLE_BYTES_MAX and _HAS_ADDRESS.search(line)]
        if not lines or not (fits := reader.layout.cut(recognition.spans_of(lines)).fits).any():
            return None
        better = recognition.recognise(list(compress(lines, fits)), self._options, 1)
        if better and Field("server") in better.layout.fields:
            return better
        self._failed_guesses += 1
        return None

    def _read_others(self, block: _Block, source: _Source) -> dict[int, str]:
        """Recognise the formats of the lines that no reader has taken; returns those that remain, by their indices."""
        if source.table is None and not self._readers and not self._unknown_shapes:  # saves decoding all lines
            sample = recognition.sample_of(block.lines.take(block.left), TYPICAL_LINES)
            line = recognition.line_to_begin_with([text[:SAMPLE_BYTES_MAX] for text in sample], self._options)
            if not _IGNORED.search(line):
                self._try_to_recognise(line, block, source)
        texts = dict(zip(block.left.tolist(), block.lines.take(block.left).strings(), strict=True))
        examined: set[str] = set()
        for index in list(texts) if source.table is None else ():
            if len(examined) == ATTEMPTS_MAX or self._failed_attempts > self._attempts_allowed():
                break
            if index not in texts or not _HAS_TIME.search(line := texts[index][:SAMPLE_BYTES_MAX]):
                continue
            shape = re.sub(r"[\w.:%-]+", "", line)[:200]
            if shape in examined or self._unknown_shapes.get(shape, 0) > 2 * GUESS_LINES_MIN or _IGNORED.search(line):
                continue
            examined.add(shape)
            if self._try_to_recognise(line, block, source):
                texts = {index: texts[index] for index in block.left.tolist()}
            else:
                self._failed_attempts += 1
                if len(self._unknown_shapes) >= SHAPES_MAX:
                    self._unknown_shapes.clear()
                self._unknown_shapes[shape] = self._unknown_shapes.get(shape, 0) + 1
        return texts

    def _count_left(self, texts: Mapping[int, str], block: _Block, source: _Source, name: str) -> None:
        """Count these lines of a block, by their indices, as ignored or unread."""
        for index, line in texts.items():
            if line == source.header or _is_message(line[:SAMPLE_BYTES_MAX], source.lines + index, source):
                self.counts.ignored += 1
                continue
            if any(odd_lines.is_cut_off(reader.layout, block.lines.raw(index)) for reader in self._readers):
                self.note("lines that were cut off after a long text of their client are left out")
                self.counts.ignored += 1
                continue
            self.counts.unread += self._records_in_unread(line)
            self._recent_unread.append(line[:SAMPLE_BYTES_MAX])
            if len(self.counts.unread_samples) < UNREAD_SAMPLES_MAX:
                self.counts.unread_samples.append(
                    UnreadLine(printable(name), source.lines + index + 1, masked_text(line))
                )

    def _records_in_unread(self, line: str) -> int:
        """How many lines an unread one counts for, so that a large part of a file cannot hide in a single line."""
        if line == TOO_LONG.decode().strip():
            self.note(f"lines of over {LINE_BYTES_MAX >> 20} MiB are not read, and may hold many requests: split them")
        records = 1 + len(_NEXT_RECORD.findall(line)) if line.startswith(("{", "[{")) else 1
        if records > 1:
            self.note("some unread lines hold several records, and count for each of them: give each record a line")
        return records

    def _attempts_allowed(self) -> float:
        """An attempt takes milliseconds, so a stream of ever new unknown lines gets only one now and then."""
        return 4 * ATTEMPTS_MAX + GUESS_LINES_MIN * self._sources_seen + self.counts.unread / UNREAD_PER_ATTEMPT

    def _try_to_recognise(self, line: str, block: _Block, source: _Source) -> bool:
        """Whether a new reader for this line has read any."""
        sample_lines = recognition.sample_of(block.lines.take(block.left), SAMPLE_LINES)
        lines = [
            line,
            *(sample for sample in sample_lines if sample != line and len(sample) < SAMPLE_BYTES_MAX),
            *self._recent_unread,
        ]
        alike_min = (GUESS_LINES_MIN if self.counts.read else 1) if self._may_guess(block, source) else 0
        recognised = recognition.recognise(lines, self._options, alike_min)
        if recognised is None or any(reader.layout == recognised.layout for reader in self._readers):
            return False
        is_poorer = (
            any(log_format.names_servers for log_format in self.counts.formats)
            and Field("server") not in recognised.layout.fields
        )
        if is_poorer and recognised.notes:  # rather damaged lines of the known format than a new one
            return False
        left = len(block.left)
        block.read_with(reader := self._reader(recognised))
        block.read_with(reader, is_odd=True)
        if len(block.left) < left:
            self._readers.append(reader)
        return len(block.left) < left


def _is_message(line: str, number: int, source: _Source) -> bool:
    """Whether a line is a program's message: a known one, the settings that follow it, or any text at its start."""
    is_at_start = source.first_request is not None and number < source.first_request
    goes_on = number == source.message_end and _SETTING.match(line)
    if _IGNORED.search(line) or ((is_at_start or goes_on) and not _MAY_BE_REQUEST.search(line)):
        source.message_end = number + 1
        return True
    return False


def _is_last_resort(reader: LineReader) -> bool:
    has_route = any(field.name in {"request", "path"} for field in reader.layout.fields)
    return reader.format.name == "haproxy" and isinstance(reader.layout, TextLayout) and not has_route


class _Block:
    """The lines of one call, while readers take them; `left` has the indices of the others."""

    def __init__(self, lines: Spans, counts: LineCounts) -> None:
        self.lines = lines
        self.left = np.flatnonzero(lines.lengths)
        self.has_too_many = False
        self.has_spoiled = False
        self.lines_with_servers = 0
        self.first_read = len(lines)
        self.last_read = -1
        self._counts = counts
        self._columns: list[Columns] = []
        self._repeats_s = np.zeros(len(lines))  # as in `Rows`
        self._pieces: list[tuple[Indices, MaskedLines]] = []  # of the lines that each reader was given

    def unread_at_end(self, before: int) -> int:
        """The lines after the last one that was read; with those `before` the block if it has no such line."""
        return int(np.count_nonzero(self.left > self.last_read)) + (before if self.last_read < 0 else 0)

    def read_with(self, reader: LineReader, *, is_odd: bool = False) -> None:
        if not self.left.size:
            return
        line_indices, counts = self.left, self._counts
        lines = self.lines if len(line_indices) == len(self.lines) else self.lines.take(line_indices)
        rows = reader.read_odd(lines) if is_odd else reader.read(lines)
        self.left = line_indices[rows.is_unread]
        read = len(line_indices) - len(self.left) - rows.ignored - rows.duplicates - rows.too_many
        if isinstance(reader.layout, PatternLayout) and not is_odd:  # another reader might believe such a line
            is_spoiled = reader.layout.spoiled(self.lines.take(self.left))
            self.left = self.left[~is_spoiled]
            counts.ignored += int(np.count_nonzero(is_spoiled))
            self.has_spoiled |= bool(is_spoiled.any())
        if not rows.columns:
            return
        reader.lines_read += read
        counts.formats[reader.format] = counts.formats.get(reader.format, 0) + read
        counts.read += read
        counts.unknown += int(np.count_nonzero(rows.columns["outcome"] == Outcome.UNKNOWN.value))
        self.lines_with_servers += read * reader.format.names_servers
        taken = line_indices[~rows.is_unread]
        self.first_read = min(self.first_read, int(taken[0]))
        self.last_read = max(self.last_read, int(taken[-1]))
        counts.ignored += rows.ignored
        counts.duplicates += rows.duplicates
        counts.unread += rows.too_many
        self.has_too_many |= bool(rows.too_many)
        if rows.repeats_s is not None:
            self._repeats_s[taken] = rows.repeats_s[~rows.is_unread]
        self._columns.append(rows.columns | {"line": line_indices[rows.columns["line"]]})
        self._pieces.append((line_indices, MaskedLines(lines, rows.pieces)))

    def requests(self, names: Names, local_order: LocalOrder) -> Requests:
        """All rows, in the order of their lines."""
        if len(self._columns) == 1:
            columns = self._columns[0]
        else:
            columns = {
                name: np.concatenate([np.empty(0, dtype), *(columns[name] for columns in self._columns)])
                for name, dtype in COLUMNS.items()
            }
            order = np.argsort(columns["line"], kind="stable")
            columns = {name: column[order] for name, column in columns.items()}

        # A line is written when its request ends, so the ends are in order, unlike the starts.
        if self._repeats_s.any():
            repeats_s = self._repeats_s[columns["line"]].tolist()
            columns["end_s"] = np.array(
                list(map(local_order.unix_s, columns["end_s"].tolist(), repeats_s, strict=True))
            )
        elif columns["end_s"].size:
            local_order.unix_s(float(columns["end_s"][-1]))

        cut, lines, routes = self._pieces[::-1], columns["line"], columns["route"]  # all that stays in memory

        def masked(line: int) -> str:
            for line_indices, texts in cut:  # the last reader that was given a line has taken it
                if line_indices.take(row := line_indices.searchsorted(line), mode="clip") == line:
                    return texts.line(int(row), names.routes[routes[lines.searchsorted(line)]])
            raise IndexError(line)

        return Requests(names, masked_line=masked, **columns)
