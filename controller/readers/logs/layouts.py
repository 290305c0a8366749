"""Cuts lines into their fields: text by a template with $fields, and JSON by its keys."""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np

from controller.readers.logs.spans import COLON, COMMA, QUOTE, SPACE, WORD, Flags, Indices, Spans, Text, key_code

VARIABLE = re.compile(r"\$(?:\{(\w+)(?::(\d+))?\}|(\w+))")
# nginx has a value for each try in these.
LISTS = frozenset({"server", "server_status", "server_time", "received_bytes", "list", "forwarded"})
# These may contain the first character of what follows them.
FREE_TEXTS = frozenset({"any", "user", "cookie", "captures", "request_id"})
# A client may write anything into these.
CLIENT_TEXTS = frozenset(
    {"any", "list", "user", "cookie", "agent", "forwarded", "request_id", "host", "request", "path", "final_path"}
)
ROUNDS_MAX = 64  # values of a list, or characters that only seem to end a field
STEPS_AHEAD = 5  # whose searches one window may serve

_RECORD = re.compile(r'\{\s*"')
_PADDED = (b" |", b" ;")
_UNIT = re.compile(r"(.+)_([num]?s|days)")


class Field(NamedTuple):
    """What a value means, and the unit of a duration."""

    name: str
    unit: str = ""

    @classmethod
    def parse(cls, name: str) -> Field:
        """From a name such as `status` or `server_time_ms`."""
        match = _UNIT.fullmatch(name)
        return cls(match[1], match[2]) if match else cls(name)


class Piece(NamedTuple):
    """One field of all lines, with the texts that surround it when a line is shown."""

    field: Field
    spans: Spans
    before: str = ""
    after: str = ""


class Cut(NamedTuple):
    """The fields of some lines; they are meaningless where a line does not fit."""

    fits: Flags
    pieces: list[Piece]


@dataclass(frozen=True, slots=True)
class Step:
    """A field, and the literal that ends it; the search for that begins after `length_min` bytes."""

    field: Field
    literal: bytes
    length_min: int = 0

    @property
    def is_list(self) -> bool:
        """Whether a space may stand between the values of the field, and also ends it."""
        return self.field.name in LISTS and self.literal[:1] in b" " and not self.literal.startswith(_PADDED)

    @property
    def is_free(self) -> bool:
        """Whether the field may contain the first byte of its literal, so that only all of the literal ends it."""
        may_contain = self.field.name in FREE_TEXTS or self.literal.startswith((b'"', b",", b":", *_PADDED))
        return len(self.literal) > 1 and may_contain and not self.is_list


@dataclass(frozen=True, slots=True)
class TextLayout:
    """Lines with their fields in a fixed order.

    Attributes:
        start: the literal before the first field.
        steps: the fields. A last one without a literal takes the rest of the line.
        prefix: what syslog or a container runtime writes before the line.
        is_table: fields may stand in quotes.
        quotes: how many a line has, where a client's may be among them and the last field could take up others.
    """

    start: bytes
    steps: tuple[Step, ...]
    prefix: tuple[Step, ...] = ()
    is_table: bool = False
    quotes: int | None = None

    @classmethod
    def parse(cls, template: str, *, is_table: bool = False) -> TextLayout:
        """From a text with $field, or ${field:N} for a field with at least N bytes."""
        start, *parts = VARIABLE.split(template.rstrip(" "))
        steps: list[Step] = []
        for braced, length, name, literal in zip(*[iter(parts)] * 4, strict=True):
            step = Step(Field.parse(braced or name), literal.encode(), int(length or 0))
            if steps and not steps[-1].literal:  # nothing separates them, as in $uri$is_args$args
                previous = steps.pop()
                is_later = previous.field.name == "any" or step.field.name.endswith("path")  # as in $host$uri
                step = Step(step.field if is_later else previous.field, step.literal)
            steps.append(step)
        return cls(start.encode(), tuple(steps), is_table=is_table)

    @property
    def fields(self) -> list[Field]:
        """In the order of a line."""
        return [step.field for step in self.steps]

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines. Each field ends at the first place that may be its end."""
        text, position, fits = lines.text, lines.starts, np.ones(len(lines), np.bool_)
        for step in self.prefix:
            position = self._advance(step, lines, self._end(step, lines, position), fits)
        if self.start:
            fits &= text.has(position, self.start) & (position <= lines.ends)
            position = np.minimum(position + len(self.start), lines.ends)
        pieces: list[Piece] = []
        for index, step in enumerate(self.steps):
            if not np.count_nonzero(fits):
                return Cut(fits, [])
            if self.is_table or not step.literal or step.length_min:
                fits &= position <= lines.ends
            if self.is_table:
                spans, end = _cell(step, lines, position)
            else:
                searches = sum(
                    upcoming.literal[:1] == step.literal[:1] for upcoming in self.steps[index : index + STEPS_AHEAD]
                )
                end = self._end(step, lines, position, searches)
                spans = Spans(text, position, end)
            pieces.append(Piece(step.field, spans, "" if pieces else self.start.decode(), step.literal.decode()))
            position = self._advance(step, lines, end, fits)
        if self.quotes is not None:
            fits &= text.count(lines.starts, lines.ends, b'"') == self.quotes
        return Cut(fits & (position == lines.ends), pieces)

    def _advance(self, step: Step, lines: Spans, ends: Indices, fits: Flags) -> Indices:
        """The position after the step's literal. Where that is missing, it is beyond the line, or `fits` is cleared."""
        position = ends + len(step.literal)
        is_compared = step.is_free and not self.is_table  # by the search
        if len(step.literal) > 1 and not is_compared:
            fits &= lines.text.has(ends, step.literal, known=0 if self.is_table else 1)
        return np.minimum(position, lines.ends + 1) if len(step.literal) > WORD else position

    @staticmethod
    def _end(step: Step, lines: Spans, starts: Indices, searches: int = 1) -> Indices:
        """Where the step's literal begins. So many `searches` for its first byte follow each other, with this one."""
        text, name = lines.text, step.field.name
        if not step.literal and name in {"any", "request_id"}:
            return lines.ends
        delimiter = step.literal[:1] or b" "  # a last field is one word, so that a line with more fields does not fit
        if step.length_min:
            starts = np.minimum(starts + step.length_min, lines.ends)
        if step.literal and not step.is_list:  # often it is empty, or as short as it can be, in all lines
            expected = step.literal if step.is_free else delimiter
            if text.data.startswith(expected, starts[len(starts) // 2]) and text.has(starts, expected).all():
                return starts
        ends = text.find(starts, lines.ends, delimiter, searches)
        if not (is_list := step.is_list) and not step.is_free:
            return ends

        def goes_on(candidates: Indices) -> Flags:
            if is_list:
                is_colon = text.at(candidates, 1) == COLON
                if is_colon.any():
                    is_colon &= (text.at(candidates, 2) == SPACE) & (not step.literal.startswith(b" :"))
                return np.asarray(is_colon | (text.at(candidates - 1) == COMMA))
            return ~text.has(candidates, step.literal, known=1)

        rows = np.flatnonzero(goes_on(ends))
        for _ in range(ROUNDS_MAX):
            if not (rows := rows[ends[rows] < lines.ends[rows]]).size:
                break
            skipped = 1 + 2 * (is_list & text.has(ends[rows], b" : "))
            ends[rows] = text.search(ends[rows] + skipped, lines.ends[rows], delimiter)
            rows = rows[goes_on(ends[rows])]
        if not is_list:
            ends[rows] = lines.ends[rows]
        return ends


def _cell(step: Step, lines: Spans, starts: Indices) -> tuple[Spans, Indices]:
    """A cell of a table without its quotes and leading space, and the position of the separator after it."""
    text = lines.text
    starts = np.minimum(starts + (text.at(starts) == SPACE), lines.ends)
    is_quoted = (text.at(starts) == QUOTE) & (starts < lines.ends)
    earliest = np.minimum(starts + step.length_min, lines.ends)
    ends = text.find(earliest, lines.ends, step.literal) if step.literal else lines.ends.copy()
    rows = np.flatnonzero(is_quoted)
    ends[rows] = starts[rows] - 1
    for _ in range(ROUNDS_MAX):
        if not rows.size:
            break
        ends[rows] = text.search(ends[rows] + 2, lines.ends[rows], b'"')
        rows = rows[text.has(ends[rows], b'""') & (ends[rows] < lines.ends[rows])]
    starts = starts + is_quoted
    return Spans(text, starts, np.maximum(ends, starts)), np.minimum(ends + is_quoted, lines.ends)


class Key(NamedTuple):
    """A key of JSON at any depth.

    Attributes:
        name: without those of the objects around it.
        occurrence: counts from 0 where several objects of a record have it.
        within: for a key that few records have, the key of its object; "" at the top. None for any other key.
    """

    name: str
    occurrence: int = 0
    within: str | None = None

    @property
    def literal(self) -> bytes:
        """As it stands before its value."""
        return f'"{self.name}":'.encode()


@dataclass(frozen=True, slots=True)
class JsonLayout:
    """Lines that end with an object of JSON, with its keys in any order. A missing key or null gives an empty field."""

    keys: tuple[tuple[Field, Key], ...]

    @property
    def fields(self) -> list[Field]:
        """In the order in which they are shown."""
        return [field for field, _ in self.keys]

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines."""
        fits = lines.text.at(lines.ends - 1) == ord("}")
        if not fits.any():
            return Cut(fits, [])
        values = _values([key for _, key in self.keys if key.within is None], lines)
        for _, key in self.keys:
            if key.within is not None and key.literal in lines.text.data:
                starts = _key_starts(Key(key.within), lines) if key.within else lines.starts
                values[key] = _value_after(key, lines.text.search(starts, lines.ends, key.literal), lines)
        return Cut(fits, _as_record([(field, key.name, values[key]) for field, key in self.keys if key in values]))


@dataclass(frozen=True, slots=True)
class RecordLayout:
    """Lines that end with an object of JSON in which clients name keys, so that only a whole path finds a value.

    Python parses each record, which is several times as slow as `JsonLayout`. A path has dots between its keys. One
    such as `tries[].ip:port` gives these keys of each entry of a list, in the form of nginx' lists.
    """

    paths: tuple[tuple[Field, str], ...]

    @property
    def fields(self) -> list[Field]:
        """In the order in which they are shown."""
        return [field for field, _ in self.paths]

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines, in a text of their own."""
        records = [record_in(line) if line.endswith("}") else {} for line in lines.strings()]
        values = [_value_at(record, path).encode(errors="replace") for record in records for _, path in self.paths]
        text = Text(b"\n".join(value.replace(b"\n", b" ") for value in values), b"\n")
        cells = text.lines()
        field_spans = [
            (field, path, cells.take(np.arange(index, len(values), len(self.paths))))
            for index, (field, path) in enumerate(self.paths)
        ]
        return Cut(np.array(list(map(bool, records)), np.bool_), _as_record(field_spans))


def record_in(line: str) -> dict[str, Any]:
    """The object of JSON at the end of a line, with numbers as they are written; empty if there is none."""
    start = match.start() if (match := _RECORD.search(line)) else 0
    try:
        record: dict[str, Any] = json.loads(
            line[line.index("{", start) :], parse_float=str, parse_int=str, strict=False
        )
    except ValueError, RecursionError:
        return {}
    return record


def _value_at(record: object, path: str) -> str:
    """The text at a path of a `RecordLayout`; "" if there is none."""
    if not isinstance(record, dict):
        return ""
    if isinstance(value := record.get(path), str):
        return value
    name, is_list, keys = path.partition("[].")
    if is_list and isinstance(entries := record.get(name), list):
        return ", ".join(":".join(_value_at(entry, key) for key in keys.split(":")) for entry in entries)
    name, _, rest = path.partition(".")
    return _value_at(record.get(name), rest) if rest else ""


def _as_record(values: list[tuple[Field, str, Spans]]) -> list[Piece]:
    """Fields with the names of their keys, as pieces that are shown like a record."""
    pieces = [Piece(field, spans, f', "{name}": "', '"') for field, name, spans in values]
    pieces[0] = pieces[0]._replace(before="{" + pieces[0].before.removeprefix(", "))
    pieces[-1] = pieces[-1]._replace(after='", …}')
    return pieces


def _values(keys: list[Key], lines: Spans) -> dict[Key, Spans]:
    """The values of keys. Where three records have them in one order, each is expected where the middle one has it."""
    row, values = len(lines) // 2, {}
    samples = lines.take(np.array([0, row, -1]))
    positions = np.array([_key_starts(key, samples) for key in keys])
    order = positions[:, 1].argsort()
    is_known = np.asarray((positions < samples.ends).all(axis=1))
    if (np.diff(positions[order[is_known[order]]], axis=0) < 0).any():  # as Envoy may write them
        return {key: _value_after(key, _indexed_key_starts(key, lines), lines) for key in keys}
    reached = lines.starts
    for index in order.tolist():
        key, position = keys[index], positions.item(index, 1)
        if reached[row] <= position < lines.ends[row]:
            starts = _key_starts_after(key, lines, reached, position - reached.item(row))
        else:
            starts = _key_starts(key, lines)
        values[key] = _value_after(key, starts, lines)
        is_missing = starts == lines.ends
        reached = np.where(is_missing, reached, values[key].ends) if is_missing.any() else values[key].ends
    return values


def _key_starts(key: Key, lines: Spans) -> Indices:
    """Where a key begins in each line; the end of a line without it."""
    starts = lines.text.search(lines.starts, lines.ends, key.literal)
    for _ in range(key.occurrence):
        starts = lines.text.search(starts + 1, lines.ends, key.literal)
    return starts


def _key_starts_after(key: Key, lines: Spans, reached: Indices, distance: int) -> Indices:
    """The same for a key that usually stands at a distance after these positions."""
    starts = np.minimum(reached + distance, lines.ends)
    rows = np.flatnonzero(~lines.text.has(starts, key.literal))
    if rows.size and not key.occurrence:
        starts[rows] = match_starts = lines.text.search(reached[rows], lines.ends[rows], key.literal)
        rows = rows[match_starts == lines.ends[rows]]
    if rows.size:
        starts[rows] = _key_starts(key, lines.take(rows))
    return starts


def _indexed_key_starts(key: Key, lines: Spans) -> Indices:
    """The same from a list of all keys of the text, which takes less time than a search for each of several keys."""
    text, (quotes, codes) = lines.text, lines.text.key_ends
    starts = quotes.compress(codes == key_code(key.name.encode())) - (len(key.literal) - 2)
    if len(starts) > len(lines):  # other keys end alike, and most of them have another length
        starts = starts.compress(text.at(starts) == QUOTE)
    if not (is_named := text.has(starts, key.literal)).all():
        starts = starts.compress(is_named)
    if key.occurrence or len(starts) != len(lines) or ((starts < lines.starts) | (starts > lines.ends)).any():
        starts = np.append(starts, len(text.data)).take(starts.searchsorted(lines.starts) + key.occurrence, mode="clip")
    return starts


def _value_after(key: Key, key_starts: Indices, lines: Spans) -> Spans:
    """The value that follows a key, without quotes; of a list the first one."""
    text, starts = lines.text, np.minimum(key_starts + len(key.literal), lines.ends)
    first = text.at(starts)
    for skipped in b" [":
        if (is_skipped := first == skipped).any():
            starts += is_skipped
            first = text.at(starts)
    is_string = first == QUOTE
    starts = np.minimum(starts + is_string, lines.ends)
    ends = starts.copy()
    for rows, delimiters in ((is_string, b'"'), (~is_string & (first != ord("n")), b",}")):
        if rows.all():
            ends = text.find(starts, lines.ends, delimiters)
        elif rows.any():
            ends[rows] = text.find(starts[rows], lines.ends[rows], delimiters)
    return Spans(text, starts, ends)


class Layout(Protocol):
    """A way to cut lines into fields."""

    @property
    def fields(self) -> list[Field]:
        """In the order in which they are shown."""

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines."""


def by_name(pieces: Iterable[Piece]) -> dict[str, Piece]:
    """The first piece of each field."""
    return {piece.field.name: piece for piece in reversed(list(pieces))}
