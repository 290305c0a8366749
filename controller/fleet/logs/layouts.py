"""Cuts lines into their fields: text by a template with $fields, and JSON by its keys."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from controller.fleet.logs.spans import COLON, COMMA, QUOTE, SPACE, WORD, Flags, Indices, Spans, key_code

VARIABLE = re.compile(r"\$(?:\{(\w+)(?::(\d+))?\}|(\w+))")
LISTS = frozenset({"server", "server_status", "server_time", "list", "forwarded"})  # nginx has a value for each try
FREE_TEXTS = frozenset({"any", "user"})  # these may contain the first character of what follows them
FALSE_ENDS_MAX = 4
ROUNDS_MAX = 64  # values of a list, or characters that only seem to end a field
STEPS_AHEAD = 5  # whose searches one window may serve

_PADDED = (b" |", b" ;")
_UNIT = re.compile(r"(.+)_([num]?s|days)")


class Field(NamedTuple):
    """What a value means, and the unit of a duration."""

    name: str
    unit: str = ""

    @classmethod
    def parse(cls, name: str) -> "Field":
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
    """

    start: bytes
    steps: tuple[Step, ...]
    prefix: tuple[Step, ...] = ()
    is_table: bool = False

    @classmethod
    def parse(cls, template: str, *, is_table: bool = False) -> "TextLayout":
        """From a text with $field, or ${field:N} for a field with at least N bytes."""
        start, *parts = VARIABLE.split(template.rstrip(" "))
        steps: list[Step] = []
        for braced, length, name, literal in zip(*[iter(parts)] * 4, strict=True):
            step = Step(Field.parse(braced or name), literal.encode(), int(length or 0))
            if steps and not steps[-1].literal:  # nothing separates them, as in $uri$is_args$args
                previous = steps.pop()
                is_later = previous.field.name == "any" or step.field.name == "path"  # as in $host$request_uri
                step = Step(step.field if is_later else previous.field, step.literal)
            steps.append(step)
        return cls(start.encode(), tuple(steps), is_table=is_table)

    @property
    def fields(self) -> list[Field]:
        """In the order of a line."""
        return [step.field for step in self.steps]

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines."""
        fits, pieces = self._cut(lines, 0)
        for false_ends in range(1, FALSE_ENDS_MAX + 1) if Field("agent") in self.fields and pieces else ():
            if not (rows := np.flatnonzero(~fits)).size:
                break
            fits[rows], others = self._cut(lines.take(rows), false_ends)
            for index, other in enumerate(others):
                spans = Spans(lines.text, pieces[index].spans.starts.copy(), pieces[index].spans.ends.copy())
                spans.starts[rows], spans.ends[rows] = other.spans.starts, other.spans.ends
                pieces[index] = other._replace(spans=spans)
        return Cut(fits, pieces)

    def _cut(self, lines: Spans, false_ends: int) -> Cut:
        """`$agent` may have quotes that are not escaped; this many of them look like its end."""
        text, position, fits = lines.text, lines.starts, np.ones(len(lines), np.bool_)
        for step in self.prefix:
            position = self._advance(step, lines, self._end(step, lines, position), fits)
        if self.start:
            fits &= text.has(position, self.start) & (position <= lines.ends)
            position = np.minimum(position + len(self.start), lines.ends)
        pieces: list[Piece] = []
        for index, step in enumerate(self.steps):
            if not np.count_nonzero(fits) and all(piece.field.name != "agent" for piece in pieces):
                return Cut(fits, [])
            if self.is_table or not step.literal or step.length_min:
                fits &= position <= lines.ends
            if self.is_table:
                spans, end = _cell(step, lines, position)
            else:
                searches = sum(own.literal[:1] == step.literal[:1] for own in self.steps[index : index + STEPS_AHEAD])
                end = self._end(step, lines, position, searches)
                for _ in range(false_ends if step.field.name == "agent" else 0):
                    end = self._end(step, lines, np.minimum(end + 1, lines.ends))
                spans = Spans(text, position, end)
            pieces.append(Piece(step.field, spans, "" if pieces else self.start.decode(), step.literal.decode()))
            position = self._advance(step, lines, end, fits)
        return Cut(fits & (position == lines.ends), pieces)

    def _advance(self, step: Step, lines: Spans, ends: Indices, fits: Flags) -> Indices:
        """The position after the step's literal. Where that is missing, it is beyond the line, or `fits` is cleared."""
        position = ends + len(step.literal)
        is_compared = step.is_free and not self.is_table and step.field.name != "agent"  # by the search
        if len(step.literal) > 1 and not is_compared:
            fits &= lines.text.has(ends, step.literal, known=0 if self.is_table else 1)
        return np.minimum(position, lines.ends + 1) if len(step.literal) > WORD else position

    @staticmethod
    def _end(step: Step, lines: Spans, starts: Indices, searches: int = 1) -> Indices:
        """Where the step's literal begins. So many `searches` for its first byte follow each other, with this one."""
        text, name = lines.text, step.field.name
        if not step.literal and name == "any":
            return lines.ends
        wanted = step.literal[:1] or b" "  # a last field is one word, so that a line with more fields does not fit
        if step.length_min:
            starts = np.minimum(starts + step.length_min, lines.ends)
        if step.literal and not step.is_list:  # often it is empty, or as short as it can be, in all lines
            expected = step.literal if step.is_free else wanted
            if text.data.startswith(expected, starts[len(starts) // 2]) and text.has(starts, expected).all():
                return starts
        ends = text.find(starts, lines.ends, wanted, searches)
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
            ends[rows] = text.search(ends[rows] + skipped, lines.ends[rows], wanted)
            rows = rows[goes_on(ends[rows])]
        if not is_list and name != "agent":  # the search for the end of an agent may go on from there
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
    """A key of JSON at any depth; `occurrence` counts from 0 where several objects of a record have it."""

    name: str
    occurrence: int = 0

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
        values = _values([key for _, key in self.keys], lines)
        pieces = [Piece(field, values[key], f', "{key.name}": "', '"') for field, key in self.keys]
        pieces[0] = pieces[0]._replace(before="{" + pieces[0].before.removeprefix(", "))
        pieces[-1] = pieces[-1]._replace(after='", …}')
        return Cut(fits, pieces)


def _values(keys: list[Key], lines: Spans) -> dict[Key, Spans]:
    """The values of keys. Where three records have them in one order, each is expected where the middle one has it."""
    row, values = len(lines) // 2, {}
    samples = lines.take(np.array([0, row, -1]))
    places = np.array([_key_starts(key, samples) for key in keys])
    order = places[:, 1].argsort()
    is_known = np.asarray((places < samples.ends).all(axis=1))
    if (np.diff(places[order[is_known[order]]], axis=0) < 0).any():  # as Envoy may write them
        return {key: _value_after(key, _indexed_key_starts(key, lines), lines) for key in keys}
    reached = lines.starts
    for index in order.tolist():
        key, place = keys[index], places.item(index, 1)
        if reached[row] <= place < lines.ends[row]:
            starts = _key_starts_after(key, lines, reached, place - reached.item(row))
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
        starts[rows] = found = lines.text.search(reached[rows], lines.ends[rows], key.literal)
        rows = rows[found == lines.ends[rows]]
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
    for rows, wanted in ((is_string, b'"'), (~is_string & (first != ord("n")), b",}")):
        if rows.all():
            ends = text.find(starts, lines.ends, wanted)
        elif rows.any():
            ends[rows] = text.find(starts[rows], lines.ends[rows], wanted)
    return Spans(text, starts, ends)


Layout = TextLayout | JsonLayout


def by_name(pieces: Iterable[Piece]) -> dict[str, Piece]:
    """The first piece of each field."""
    return {piece.field.name: piece for piece in reversed(list(pieces))}
